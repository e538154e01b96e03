//! Keeps the listening socket of a replica that has gone open, for as long as other replicas serve its cluster-wide TCP port.
//!
//! Closing the socket would reset the clients in its backlog, and those that are in the middle of their handshake. The gateway
//! passes the clients of such a *spare* socket to the remaining replicas, until a new replica takes the socket over.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use vswitch_gateway::{Publication, SPARE_PORT};
use vswitch_proto::command::{Protocol, PublishMode, PublishedPort};
use vswitch_proto::id::ContainerId;
use vswitch_sys::lock;

use crate::handover::{self, SocketUse};
use crate::shared::Daemon;
use crate::shared::published::{BoundPort, Open, duplicate};

/// Whether a TCP port may have several replicas.
pub(super) fn is_shareable(port: &PublishedPort) -> bool {
    (port.protocol, port.mode) == (Protocol::Tcp, PublishMode::Cluster)
}

/// Records a container's sockets. Those that it no longer has become spares, and the spares of ports without replicas are closed.
pub(super) fn set_open(daemon: &Daemon, container: ContainerId, open: Option<Open>) {
    let mut spares = lock(&daemon.host_ports.published.spares);
    let kept = open.as_ref().map_or(&[][..], |open| &open.sockets);
    let kept: BTreeSet<_> = kept.iter().map(|new| Arc::as_ptr(&new.socket)).collect();
    let mut released =
        daemon.host_ports.published.open(&container).map(|open| open.sockets).unwrap_or_default();
    released.retain(|old| is_shareable(&old.port) && !kept.contains(&Arc::as_ptr(&old.socket)));

    daemon.host_ports.published.set_open(container, open);
    let is_served = |spare: &BoundPort| daemon.host_ports.published.has_socket_like(&spare.port);
    let before = spares.len();
    spares.retain(is_served);
    released.retain(is_served);

    if spares.len() != before || !released.is_empty() {
        spares.extend(released);
        hand_over(daemon, &spares);
    }
}

/// Takes a spare socket for each port of a new replica that has one.
pub(super) fn take(daemon: &Daemon, ports: &[&PublishedPort]) -> Vec<BoundPort> {
    let shareable = ports.iter().filter(|port| is_shareable(port));
    let mut wanted: BTreeMap<SocketAddr, &PublishedPort> =
        shareable.map(|port| (port.host(), *port)).collect();

    let mut spares = lock(&daemon.host_ports.published.spares);
    let mut taken = Vec::new();
    spares.retain(|spare| {
        let Some(port) = wanted.remove(&spare.port.host()) else { return true };
        taken.push(BoundPort { port: port.clone(), socket: Arc::clone(&spare.socket) });
        false
    });

    if !taken.is_empty() {
        hand_over(daemon, &spares);
    }
    taken
}

/// Turns the previous daemon's unclaimed sockets into spares if their ports still have replicas, and closes the others.
pub fn adopt_inherited(daemon: &Daemon) {
    let mut spares = lock(&daemon.host_ports.published.spares);
    let before = spares.len();
    for (SocketUse { protocol, mode, address, .. }, socket) in handover::take_sockets() {
        let port = PublishedPort {
            protocol,
            host_ip: address.ip(),
            host_port: address.port(),
            container_port: 0,
            mode,
            nodes: Vec::new(),
        };
        if is_shareable(&port) && daemon.host_ports.published.has_socket_like(&port) {
            spares.push(BoundPort { port, socket: Arc::new(socket) });
        }
    }

    if spares.len() != before {
        hand_over(daemon, &spares);
    }
}

fn hand_over(daemon: &Daemon, spares: &[BoundPort]) {
    let publication = |spare: &BoundPort| {
        Ok(Publication { listener: duplicate(&spare.socket)?, container_port: spare.port.container_port })
    };
    let publish = || -> anyhow::Result<()> {
        let publications = spares.iter().map(publication).collect::<std::io::Result<_>>()?;
        Ok(daemon.dataplane.publish_ports(SPARE_PORT, publications)?)
    };
    if let Err(error) = publish() {
        tracing::warn!(%error, "some clients of a shared port may get no response; restart one of its containers");
    }
}
