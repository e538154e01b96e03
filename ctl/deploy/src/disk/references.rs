//! Checks the other files that an image names: backing files, data files and VMDK extents.
//!
//! Their contents become part of the guest's disk, so a downloaded image could otherwise give its guest any file that the user can
//! read. QEMU connects to a server as soon as it opens a backing file that is a URL. The images of a chain are therefore opened one
//! at a time, without their backing files.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::error::{DiskError, at};
use super::image::check_file_type;
use super::qmp::Qmp;

/// Checks that an image uses only visible, regular files that are directly in its own folder.
pub async fn check_references(qemu: &str, path: &str) -> Result<(), DiskError> {
    check_file_type(path)?;
    let image = fs::canonicalize(path).map_err(at(path))?;
    let failed = |reason| DiskError::Image(path.into(), reason);
    let check = |file: &str| match is_allowed(&image, file) {
        Ok(true) => Ok(()),
        Ok(false) => Err(DiskError::ForeignFile(path.into(), file.into())),
        Err(error) => Err(failed(format!("cannot open {file:?}: {error}"))),
    };

    let mut layer = json!({"file": {"filename": path}, "backing": null});
    let mut seen = BTreeSet::<PathBuf>::new();
    loop {
        let mut qmp =
            Qmp::start(qemu, format!("json:{layer}").as_ref(), "readonly=on").await.map_err(failed)?;
        let nodes = qmp.call("query-named-block-nodes", json!({})).await.map_err(failed)?;

        let mut top = &Value::Null;
        for node in nodes.as_array().into_iter().flatten() {
            if node["node-name"] == "disk" {
                top = &node["image"];
            } else if node["file"] != path {
                check(node["file"].as_str().unwrap_or_default())?;
            }
        }

        let Some(name) = top["backing-filename"].as_str() else { return Ok(()) };
        let backing = top["full-backing-filename"].as_str().unwrap_or(name);
        check(backing)?;
        if !seen.insert(fs::canonicalize(backing).map_err(at(backing))?) {
            return Err(failed("its backing files form a loop".into()));
        }

        layer = json!({"file": {"filename": backing}, "backing": null});
        if let Some(format) = top.get("backing-filename-format") {
            layer["driver"] = format.clone();
        }
    }
}

/// Returns whether the image with the canonical path `image` may use a `file`, which is named as QEMU reports it.
fn is_allowed(image: &Path, file: &str) -> std::io::Result<bool> {
    // Any other name selects one of QEMU's protocols. QEMU replaces bytes that are not UTF-8, so that name is not the real one.
    if !file.starts_with('/') || file.contains(char::REPLACEMENT_CHARACTER) {
        return Ok(false);
    }

    let file = fs::canonicalize(file)?;
    let is_hidden = file.file_name().is_none_or(|name| name.as_encoded_bytes().starts_with(b"."));
    Ok(file.parent() == image.parent() && file.is_file() && !is_hidden)
}
