//! The two records of a lab's link addresses on this host.
//!
//! vswitchd has the list of all addresses, for `lab inspect` and for the rules that name a node. With `routes: auto`, the lab's directory
//! also has the hosts file, which all nodes mount.

use std::fs::{self, File, Permissions};
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use vswitch_cli::client::{Call, Client};
use vswitch_cli::failure::{FAILED, Failure};
use vswitch_lab::labels;
use vswitch_proto::api::{ContainerSummary, NodeAddresses};
use vswitch_proto::command::Destination;

use crate::directory::failed;
use crate::discovery::NodeStatus;
use crate::names::{label, name_in_rules};
use crate::query::containers_named;

/// Time for which a rewrite of the hosts file waits for its readers.
const READERS_WAIT: Duration = Duration::from_millis(100);

async fn fetch(client: &Client, lab: &str) -> Result<Vec<NodeAddresses>, Failure> {
    match client.fetch(Call::get(&["labs", lab, "addresses"])).await {
        // Version 1.0.0-rc.1 of vswitchd has no such list.
        Err(failure) if failure.is_not_found() => Ok(Vec::new()),
        found => found,
    }
}

pub async fn store(client: &Client, lab: &str, nodes: &[NodeAddresses]) -> Result<(), Failure> {
    match client.perform(Call::put(&["labs", lab, "addresses"]).body(&nodes)).await {
        Err(failure) if failure.is_not_found() => Err(Failure::new(
            FAILED,
            "the running vswitchd is too old for ipv4, ipv6 and routes; upgrade and restart it, or remove those keys",
        )),
        stored => stored,
    }
}

/// Adds addresses to the list. The old ones stay until the nodes have lost them, or they would evade a partition.
pub async fn extend(client: &Client, lab: &str, mut nodes: Vec<NodeAddresses>) -> Result<(), Failure> {
    for mut old in fetch(client, lab).await? {
        match nodes.iter_mut().find(|new| new.container == old.container) {
            Some(new) => {
                old.addresses.retain(|address| !new.addresses.contains(address));
                new.addresses.extend(old.addresses);
            }
            None => nodes.push(old),
        }
    }
    store(client, lab, &nodes).await
}

/// Gives the nodes their addresses from the list. Returns whether the list has any.
pub async fn add_to(client: &Client, lab: &str, statuses: &mut [NodeStatus]) -> Result<bool, Failure> {
    let nodes = fetch(client, lab).await?;
    for status in statuses {
        if let Some(own) = nodes.iter().find(|own| own.node == status.node) {
            status.link_addresses = own.addresses.iter().map(|own| own.address.to_string()).collect();
        }
    }
    Ok(!nodes.is_empty())
}

/// Replaces the names of nodes on other hosts with the names of their containers, if they have addresses in the sender's lab.
pub async fn resolve_remote_destinations(
    client: &Client,
    all: &[ContainerSummary],
    sender: &str,
    mut to: Vec<Destination>,
) -> Result<Vec<Destination>, Failure> {
    let sender = all.iter().find(|container| container.names == sender);
    let lab = sender.map_or("", |sender| label(sender, labels::LAB));
    let is_local = |name: &str| all.iter().any(|container| name_in_rules(container) == name);
    if lab.is_empty() || to.iter().filter_map(Destination::name).all(|name| is_local(name.as_str())) {
        return Ok(to);
    }

    let nodes = fetch(client, lab).await?;
    for destination in &mut to {
        if let Destination::Container(name) = destination
            && !is_local(name.as_str())
            && let Some(remote) = nodes.iter().find(|remote| remote.node == name.as_str())
        {
            *name = remote.container.clone();
        }
    }
    Ok(to)
}

/// Returns the address that a node's name has in the lab's hosts file, if the container `sender` uses that file.
pub async fn address_in_hosts_file(client: &Client, sender: &str, node: &str) -> Option<IpAddr> {
    // The command's own request reports a daemon that does not answer.
    let candidates = containers_named(client, sender).await.ok()?;
    let sender = candidates.iter().find(|container| container.names == sender)?;
    if !sender.labels.contains_key(labels::HOSTS_FILE) {
        return None;
    }

    let nodes = fetch(client, label(sender, labels::LAB)).await.ok()?;
    let found = nodes.iter().find(|found| found.node == node)?;
    found.addresses.iter().map(|own| own.address.addr()).find(IpAddr::is_ipv4)
}

#[derive(Debug)]
pub struct HostsFile {
    directory: PathBuf,
}

impl HostsFile {
    /// `lab_directory` is the lab's state directory.
    pub fn of(lab_directory: &Path) -> HostsFile {
        HostsFile { directory: lab_directory.join("etc") }
    }

    fn path(&self) -> PathBuf {
        self.directory.join("hosts")
    }

    /// Returns the label of a node that has the file. It is for `trace` and for `lab run`, which another user may call.
    pub fn label(&self) -> (String, String) {
        (labels::HOSTS_FILE.into(), self.path().display().to_string())
    }

    /// Returns the flags of `run` that give a node the file.
    pub fn flags(&self) -> [String; 2] {
        let (key, path) = self.label();
        [format!("--volume={path}:/etc/hosts:ro"), format!("--label={key}={path}")]
    }

    /// Rewrites the file in place, because running nodes have mounted it.
    pub fn write(&self, text: &str) -> Result<(), Failure> {
        let write = || -> io::Result<()> {
            fs::create_dir_all(&self.directory)?;
            File::options().create(true).append(true).open(self.path())?;
            fs::set_permissions(self.path(), Permissions::from_mode(0o644))?;
            vswitch_runtime::files::write_hosts(&self.directory, text, READERS_WAIT).map(drop)
        };
        write().map_err(|error| failed(&self.path(), &error))
    }

    pub fn remove(&self) {
        // Most labs have no such file.
        let _ = fs::remove_dir_all(&self.directory);
    }
}
