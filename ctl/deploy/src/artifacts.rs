//! The directory `clab-LAB` beside the topology file, where scripts written for containerlab expect to find the lab's inventory.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::{Path, PathBuf};

use serde_json::Value;
use vswitch_cli::client::Client;
use vswitch_cli::failure::{FAILED, Failure, warn};
use vswitch_cli::private_file;
use vswitch_lab::export::{self, Addresses};
use vswitch_lab::{Lab, Node};
use vswitch_proto::id::Name;

use crate::discovery::NodeStatus;

const TOPOLOGY_DATA: &str = "topology-data.json";

fn path(lab: &Name, directory: impl AsRef<Path>) -> PathBuf {
    directory.as_ref().join(format!("clab-{lab}"))
}

fn failed(verb: &str, path: &Path, error: &io::Error) -> Failure {
    Failure::new(FAILED, format_args!("cannot {verb} {}: {error}", path.display()))
}

/// Creates the lab's directory if it is missing, and refuses a symbolic link in its place. The new directory has the owner of its
/// parent, so that a user who ran `sudo vswitchctl` can remove it.
fn create(directory: &Path) -> io::Result<()> {
    match fs::create_dir(directory) {
        Ok(()) => {
            let parent = directory.join("..").metadata()?;
            // Only root may give a directory away.
            let _ = lchown(directory, Some(parent.uid()), Some(parent.gid()));
            Ok(())
        }
        Err(error) if error.kind() == ErrorKind::AlreadyExists && directory.symlink_metadata()?.is_dir() => {
            Ok(())
        }
        Err(error) => Err(error),
    }
}

/// Whether the source of a bind mount is the lab's directory or the node's directory in it, which `lab up` creates.
pub fn is_generated(lab: &Lab, node: &Node, source: &str) -> bool {
    let directory = path(&lab.name, "");
    Path::new(source).ends_with(&directory) || Path::new(source).ends_with(directory.join(&node.name))
}

/// Creates the lab's directory and those of its nodes, as far as nodes mount them. `directory` contains the topology file.
pub fn create_bound_directories(lab: &Lab, directory: &str) -> Result<(), Failure> {
    for node in lab.nodes.values() {
        for source in
            node.binds.iter().map(|bind| &bind.source).filter(|source| is_generated(lab, node, source))
        {
            if Path::new(source).starts_with(directory) {
                let created = create(&path(&lab.name, directory)).and_then(|()| fs::create_dir_all(source));
                created.map_err(|error| failed("create", source.as_ref(), &error))?;
            }
            crate::file::check_path(&node.name, source)?;
        }
    }
    Ok(())
}

/// Writes the Ansible inventory, its `ssh-config` and `topology-data.json`. `directory` contains the topology file.
pub async fn write(
    client: &Client,
    lab: &Lab,
    directory: &str,
    statuses: &[NodeStatus],
) -> Result<(), Failure> {
    let of_node = |status: &NodeStatus| {
        let [ipv4, ipv6] = [&status.ipv4_address, &status.ipv6_address].map(String::clone);
        (
            status.node.clone(),
            Addresses { ipv4, ipv6, prefix_lengths: status.prefix_lengths, ssh_arguments: None },
        )
    };
    let mut addresses: BTreeMap<_, _> = statuses.iter().map(of_node).collect();

    let directory = path(&lab.name, directory);
    create(&directory).map_err(|error| failed("create", &directory, &error))?;

    let config = directory.join("ssh-config");
    let mut entries = String::new();
    for node in lab.nodes.values().filter(|node| node.extras.vm.is_some() && node.host.is_none()) {
        let Some(found) = addresses.get_mut(&node.name).filter(|found| !found.ipv4.is_empty()) else {
            continue;
        };

        // Ansible connects to the address.
        match crate::vm::ssh_config(client, node.container.as_str(), Some(&found.ipv4)).await {
            Ok(entry) => entries += &entry,
            Err(failure) => warn(failure),
        }
        found.ssh_arguments = shlex::try_join(["-F", &config.to_string_lossy()]).ok();
    }
    if !entries.is_empty() {
        private_file::write_public(&config, entries.as_bytes())?;
    }

    for (name, text) in [
        ("ansible-inventory.yml", export::ansible_inventory(lab, &addresses)),
        (TOPOLOGY_DATA, export::topology_data(lab, &addresses, &directory.display().to_string())),
    ] {
        private_file::write_public(&directory.join(name), text.as_bytes())?;
    }
    Ok(())
}

/// Returns whether a lab has been up from this `directory`, as far as its files show.
pub fn exist(lab: &Name, directory: &Path) -> bool {
    path(lab, directory).join(TOPOLOGY_DATA).exists()
}

/// Reads from `topology-data.json` what each interface of a node is linked to, as a container and its interface. `file` is the
/// topology file. Returns `None` if the data is not on this host.
pub fn peers(lab: &str, file: &str, node: &str) -> Option<BTreeMap<String, (String, String)>> {
    let directory = Path::new(file).parent().filter(|directory| directory.is_absolute())?;
    let text = fs::read(path(&lab.parse().ok()?, directory).join(TOPOLOGY_DATA)).ok()?;
    let data: Value = serde_json::from_slice(&text).ok()?;
    let peer = |(own, other): (&Value, &Value)| {
        let container = data["nodes"][other["node"].as_str()?]["longname"].as_str()?;
        Some((own["interface"].as_str()?.into(), (container.into(), other["interface"].as_str()?.into())))
    };
    let links = data["links"].as_array()?.iter().map(|link| &link["endpoints"]);
    let ends = links.flat_map(|ends| [(&ends["a"], &ends["z"]), (&ends["z"], &ends["a"])]);
    Some(ends.filter(|(own, _)| own["node"] == node).filter_map(peer).collect())
}

/// Removes the directory of the lab whose topology file is `file`, with everything in it.
pub async fn remove(client: &Client, lab: &Name, file: &str) -> Result<(), Failure> {
    crate::node_files::remove(client, &path(lab, Path::new(file).parent().unwrap_or(Path::new("/")))).await
}
