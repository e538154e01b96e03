//! A guest's disk: a qcow2 overlay that holds the guest's changes to a read-only image.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use serde_json::json;
use tokio::time::{sleep, timeout};
use vswitch_cli::failure::{CONFLICT, FAILED, Failure};
use vswitch_cli::private_file;
use vswitch_lab::digest;
use vswitch_lab::hosts::normalize;

use super::keys;
use super::qmp::Qmp;
use crate::directory::failed;

/// Maximum time for QEMU to read an image and to create its overlay.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Interval between checks whether QEMU has created the overlay.
const POLL: Duration = Duration::from_millis(10);

pub struct Disk {
    pub overlay: PathBuf,
    /// The [version](version_of) of the image when the overlay was created.
    pub image_version: String,
    /// The files that QEMU opens for the image: the image itself, its backing files, and data files such as VMDK extents.
    pub image_files: Vec<String>,
}

impl Disk {
    /// Returns the disk for an image in a virtual machine's directory, and creates it if it does not exist.
    pub async fn open(image: &str, directory: &Path) -> Result<Disk, Failure> {
        let overlay = overlay_of(image, directory);
        if !overlay.exists() {
            keys::forget_host_key(directory);
            private_file::write(&overlay.with_extension("version"), version_of(image)?.as_bytes())?;
        }
        let image_version = recorded_version(image, &overlay)?;
        let prepared = timeout(TIMEOUT, prepare(image, &overlay)).await;
        let image_files =
            prepared.unwrap_or_else(|_| Err("QEMU does not respond".into())).map_err(|reason| {
                Failure::new(FAILED, format_args!("cannot create a disk from the image {image}: {reason}"))
            })?;
        Ok(Disk { overlay, image_version, image_files })
    }

    /// Checks that [`Disk::open`] would accept the image for an existing disk.
    pub fn check(image: &str, directory: &Path) -> Result<(), Failure> {
        let overlay = overlay_of(image, directory);
        if overlay.exists() { recorded_version(image, &overlay).map(drop) } else { Ok(()) }
    }
}

/// Returns whether it is certain that no QEMU uses a disk in a virtual machine's directory. QEMU locks the files that it has open.
pub fn is_unlocked(directory: &Path) -> bool {
    let has_no_lock = |file: File| {
        let mut lock =
            libc::flock { l_type: libc::F_WRLCK as _, l_whence: 0, l_start: 0, l_len: 0, l_pid: 0 };
        fcntl(file, FcntlArg::F_OFD_GETLK(&mut lock)).is_ok() && i32::from(lock.l_type) == libc::F_UNLCK
    };
    let Ok(mut entries) = fs::read_dir(directory) else { return false };
    entries.all(|entry| entry.and_then(|entry| File::open(entry.path())).is_ok_and(has_no_lock))
}

/// A node whose `disk` key changes gets a new overlay, and finds its old one if the key changes back.
fn overlay_of(image: &str, directory: &Path) -> PathBuf {
    directory.join(format!("{}.qcow2", digest(normalize(image).as_bytes())))
}

/// Returns the version of the image that an overlay was created for, unless the image has changed.
fn recorded_version(image: &str, overlay: &Path) -> Result<String, Failure> {
    let record = overlay.with_extension("version");
    let version = fs::read_to_string(&record).map_err(|error| failed(&record, &error))?;
    check_image(image, &version, &format!("by deleting {}", overlay.display()))?;
    Ok(version)
}

/// Returns a text that changes when an image is modified.
fn version_of(image: &str) -> Result<String, Failure> {
    let found = fs::metadata(image).map_err(|error| failed(image.as_ref(), &error))?;
    // The time of a block device changes at each boot.
    Ok(if found.is_file() { format!("{}-{}", found.len(), found.mtime()) } else { "device".into() })
}

/// Checks that an image is still the one that its overlay was created for. With any other, the guest's disk would be corrupt.
/// `remedy` says how to discard the disk.
pub fn check_image(image: &str, version: &str, remedy: &str) -> Result<(), Failure> {
    if version_of(image)? == version {
        return Ok(());
    }
    let message = format!(
        "the image {image} has changed since the guest's disk was created from it; restore the image with its modification time, \
         or discard the disk {remedy}"
    );
    Err(Failure::new(CONFLICT, message))
}

/// Creates an image's overlay if it does not exist, and returns the files of the image.
async fn prepare(image: &str, overlay: &Path) -> Result<Vec<String>, String> {
    let drive = format!("file={},if=none,readonly=on", image.replace(',', ",,"));
    let mut qmp = Qmp::start(&["-drive", &drive]).await?;
    let nodes = qmp.call("query-named-block-nodes", json!({})).await?;
    let files = nodes.as_array().into_iter().flatten().filter_map(|node| node["file"].as_str());
    let files = files.map(String::from).collect();
    if overlay.exists() {
        qmp.quit().await;
        return Ok(files);
    }
    let drives = qmp.call("query-block", json!({})).await?;
    let found = &drives[0]["inserted"]["image"];
    let draft = overlay.with_extension("new");
    File::create(&draft).map_err(|error| failed(&draft, &error).to_string())?;
    let filename = draft.display().to_string();
    qmp.call("blockdev-add", json!({"driver": "file", "node-name": "overlay", "filename": filename})).await?;
    let options = json!({
        "driver": "qcow2",
        "file": "overlay",
        "size": found["virtual-size"],
        "backing-file": normalize(image),
        "backing-fmt": found["format"],
    });
    qmp.call("blockdev-create", json!({"job-id": "create", "options": options})).await?;
    loop {
        let jobs = qmp.call("query-jobs", json!({})).await?;
        match jobs[0]["error"].as_str() {
            Some(error) => return Err(error.into()),
            None if jobs[0]["status"] == "concluded" => break,
            None => sleep(POLL).await,
        }
    }
    qmp.quit().await;
    let saved =
        File::open(&draft).and_then(|file| file.sync_all()).and_then(|()| fs::rename(&draft, overlay));
    saved.map(|()| files).map_err(|error| failed(overlay, &error).to_string())
}
