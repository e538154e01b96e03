//! The end of the files that were [copied](crate::transfer) from another host. Nodes can write to their copies, which are then the
//! only place that holds their results.
//!
//! # Invariants
//! - Copies are deleted only if all of them are as they were received, or on `lab down --cleanup`.
//! - The copies are set aside with a single rename, which needs no free space and no access to what the nodes wrote.

use std::fs;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use vswitch_cli::client::Client;
use vswitch_cli::failure::{Failure, complain};
use vswitch_cli::private_file;

use crate::directory::{Directory, failed};
use crate::disk::children;
use crate::node_files;
use crate::transfer::Received;

/// Name of the file, at the top of the copies, that holds the `lab.file` label of their lab.
const OWNER: &str = ".lab-file";

/// Start of the name of a directory with copies that were set aside. A number follows.
const SAVED: &str = "saved-";

/// Selects the copies that `lab down --cleanup` deletes. Topology files in different folders can have the same `name`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Cleanup {
    /// The `lab.file` label of the lab, or `None` if the user gave only its name.
    pub file: Option<String>,
}

impl Cleanup {
    fn covers(&self, copies: &Path) -> bool {
        match (&self.file, fs::read_to_string(copies.join(OWNER))) {
            (Some(file), Ok(owner)) => *file == owner,
            _ => true,
        }
    }
}

/// Records the `lab.file` label of the lab that the copies belong to, if there are any.
pub fn record_owner(directory: &Directory, file: &str) -> Result<(), Failure> {
    if !directory.files().exists() {
        return Ok(());
    }
    private_file::write(&directory.files().join(OWNER), file.as_bytes())
}

/// Removes the copies of a lab that has no nodes left on this host, or sets them aside if nodes have changed them.
pub async fn release(
    client: &Client,
    directory: &Directory,
    cleanup: Option<&Cleanup>,
) -> Result<(), Failure> {
    let is_unwanted = |copies: &Path| cleanup.is_some_and(|cleanup| cleanup.covers(copies));

    let is_saved = |path: &PathBuf| {
        path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(SAVED.as_bytes()))
    };
    for saved in children(directory.path()).filter(is_saved).filter(|saved| is_unwanted(saved)) {
        node_files::remove(client, &saved).await?;
        complain(format_args!("deleted the saved files in {}", saved.display()));
    }

    let files = directory.files();
    let mut changed = Received::load(&directory.copied()).changed_sources(&files);
    changed.retain(|source| source != Path::new(OWNER));
    if changed.is_empty() || is_unwanted(&files) {
        node_files::remove(client, &files).await?;
    } else {
        set_aside(directory, &changed)?;
    }

    // The digests are useless without the files.
    let _ = fs::remove_file(directory.copied());
    Ok(())
}

fn set_aside(directory: &Directory, changed: &[PathBuf]) -> Result<(), Failure> {
    let mut names = (1_u64..).map(|number| directory.path().join(format!("{SAVED}{number}")));
    let saved = names.find(|path| !path.exists()).expect("some number is unused");
    fs::rename(directory.files(), &saved).map_err(|error| failed(&saved, &error))?;

    for source in changed {
        complain(format_args!(
            "a node has changed its copy of /{}, which is saved in {}",
            source.display(),
            saved.join(source).display()
        ));
    }
    Ok(())
}
