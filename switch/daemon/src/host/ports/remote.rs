//! Keeps containers on other nodes from taking the ports of this host's own programs, by [blocking](crate::shared::blocked_ports)
//! those ports.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;

use vswitch_proto::api::{Error, ErrorKind, PUBLISHED_MAX};
use vswitch_proto::command::{Protocol, PublishMode, PublishedPort};
use vswitch_state::PortIndex;

use super::process::{Owner, listeners, socket_owners};
use super::{UNKNOWN, open};
use crate::host::docker_user;
use crate::shared::waits::Wanted;
use crate::shared::{Daemon, error};

/// Blocks each of a remote container's ports that another program is listening on. A failure to bind would not reveal every such
/// program, because one that sets `SO_REUSEPORT` would share its clients with the container.
pub fn block_used(daemon: &Daemon, ports: &[PublishedPort]) {
    let already_open = daemon.host_ports.published.cluster_ports();
    let is_unchecked = |port: &&PublishedPort| {
        !already_open.contains(&port.host_key())
            && daemon.host_ports.blocked.holder(port.protocol, port.host_port).is_none()
    };
    let unchecked: Vec<&PublishedPort> = ports.iter().filter(is_unchecked).collect();
    for ((protocol, number), holder) in find_holders(daemon, &unchecked) {
        daemon.host_ports.blocked.block(protocol, number, holder);
    }

    if let Err(error) = daemon.host_ports.blocked.save() {
        tracing::warn!(%error, "cannot store the list of blocked ports; will retry");
    }
}

/// Describes the program or local container that has each of these ports, by protocol and number. Free ports are left out.
fn find_holders(daemon: &Daemon, ports: &[&PublishedPort]) -> BTreeMap<(Protocol, u16), String> {
    let mut holders = BTreeMap::new();
    if ports.is_empty() {
        return holders;
    }

    let wanted = PortIndex::of(ports.iter().copied());
    for container in daemon.state().containers() {
        for own in container.ports.iter().filter(|own| own.mode == PublishMode::Host) {
            if wanted.get(own.host_key()).any(|port| own.overlaps(port)) {
                holders.entry(own.host_key()).or_insert_with(|| format!("container {}", container.name));
            }
        }
    }

    let mut sockets = Vec::new();
    for protocol in ports.iter().map(|port| port.protocol).collect::<BTreeSet<_>>() {
        sockets.extend(listeners(protocol).into_iter().map(|(number, inode)| ((protocol, number), inode)));
    }
    sockets.retain(|(key, _)| wanted.get(*key).next().is_some() && !holders.contains_key(key));

    let owners = socket_owners(sockets.iter().map(|(_, inode)| inode.as_str()).collect());
    let is_in_use = |port: &&PublishedPort| {
        open(daemon, port, None).is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse)
    };
    for (key, inode) in &sockets {
        let holder = match owners.get(inode.as_str()) {
            Some(Owner::Other(process)) => process.as_str(),
            // The socket may be one of the previous daemon, which the kernel has not closed yet. Such a socket can be shared.
            None if wanted.get(*key).any(is_in_use) => UNKNOWN,
            Some(Owner::Daemon) | None => continue,
        };
        holders.entry(*key).or_insert_with(|| holder.to_owned());
    }
    holders
}

/// Returns the reason why this node does not open a port, if the port is blocked.
pub fn blocked_reason(daemon: &Daemon, port: &PublishedPort) -> Option<String> {
    let holder = daemon.host_ports.blocked.holder(port.protocol, port.host_port)?;
    let port = format!("{}/{}", port.host_port, port.protocol);
    Some(format!(
        "port {port} is blocked, because {holder} was using it: publish another port, or free this one and run `vswitchctl port \
         retry {port}` on node {}",
        daemon.cluster.name()
    ))
}

/// Returns the reason why this node does not open one of these ports for a remote container. The node may not have learned of the
/// container yet. A node that declines all such ports says so only if it `is_named` by one of them.
pub fn refusal(daemon: &Daemon, ports: &[(Protocol, u16)], is_named: bool) -> Option<String> {
    if !daemon.config.opens_remote_ports {
        return is_named.then(|| "its vswitchd runs with --no-cluster-ports".into());
    }
    let ports = ports.iter().take(PUBLISHED_MAX).map(|(protocol, number)| cluster_port(*protocol, *number));
    let ports: Vec<PublishedPort> = ports.collect();
    block_used(daemon, &ports);
    ports.iter().find_map(|port| blocked_reason(daemon, port)).or_else(|| docker_user::refusal(daemon))
}

fn cluster_port(protocol: Protocol, host_port: u16) -> PublishedPort {
    let host_ip = Ipv4Addr::UNSPECIFIED.into();
    PublishedPort {
        protocol,
        host_ip,
        host_port,
        container_port: 0,
        mode: PublishMode::Cluster,
        nodes: Vec::new(),
    }
}

/// Unblocks a port, and starts to open it for the containers that publish it.
///
/// # Errors
/// Fails if the port is not blocked, or is still in use.
pub fn retry(daemon: &Daemon, protocol: Protocol, number: u16) -> Result<(), Error> {
    let Some(before) = daemon.host_ports.blocked.holder(protocol, number) else {
        let message = format!(
            "port {number}/{protocol} is not blocked on this node: `vswitchctl cluster health` names the node"
        );
        return Err(error(ErrorKind::NotFound, message));
    };

    if let Some((_, holder)) = find_holders(daemon, &[&cluster_port(protocol, number)]).pop_first() {
        let message = format!("port {number}/{protocol} is still in use by {holder}: stop it first");
        return Err(error(ErrorKind::Conflict, message));
    }

    daemon.host_ports.blocked.unblock(protocol, number);
    if let Err(failure) = daemon.host_ports.blocked.save() {
        daemon.host_ports.blocked.block(protocol, number, before);
        return Err(error(ErrorKind::Failed, format!("cannot store the list of blocked ports: {failure}")));
    }

    daemon.waits.retry_now(|wanted| matches!(wanted, Wanted::Published(_)));
    Ok(())
}
