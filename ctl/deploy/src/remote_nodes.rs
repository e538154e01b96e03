//! Each host's record of the lab nodes that run on other hosts.
//!
//! Without it, vswitchd would take the name of such a node, for example `b` or `c1`, for the start of a local container's ID. The
//! record is a file, because the other hosts may be unreachable during an experiment.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use vswitch_cli::failure::Failure;
use vswitch_cli::private_file;
use vswitch_lab::{HostName, Lab};

/// Name of the file in a lab's state directory, which holds [`RemoteNodes`] as JSON.
const FILE: &str = "remote-nodes.json";

/// The host of each remote node, by the node's name.
pub type RemoteNodes = BTreeMap<String, String>;

/// Returns the nodes that do not run on `host`. `first_host` is the name of the host on which the user runs `lab up`.
pub fn seen_from(lab: &Lab, host: Option<&HostName>, first_host: &str) -> RemoteNodes {
    let remote = lab.nodes.values().filter(|node| node.kind.is_own() && node.host.as_ref() != host);
    remote
        .map(|node| (node.name.clone(), node.host.as_ref().map_or(first_host, HostName::as_str).into()))
        .collect()
}

/// Replaces the record in a lab's state directory. The caller must hold the lab's lock.
pub fn store(directory: &Path, nodes: &RemoteNodes) -> Result<(), Failure> {
    let path = directory.join(FILE);
    if nodes.is_empty() {
        // Most labs have no such file.
        let _ = fs::remove_file(path);
        return Ok(());
    }

    private_file::write(&path, &serde_json::to_vec(nodes).expect("it is plain data"))
}

/// Returns the lab and the host of a remote node in any of the user's labs. `labs` contains their state directories.
pub fn find(labs: &Path, node: &str) -> Option<(String, String)> {
    fs::read_dir(labs).ok()?.flatten().find_map(|lab| {
        let record = fs::read(lab.path().join(FILE)).ok()?;
        let host = serde_json::from_slice::<RemoteNodes>(&record).ok()?.remove(node)?;
        Some((lab.file_name().into_string().ok()?, host))
    })
}
