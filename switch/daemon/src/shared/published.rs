//! Holds the sockets of each container's published ports.
//!
//! The sockets stay open here for as long as the container publishes the ports. The data plane accepts connections on duplicates
//! of them. A port therefore stays bound while it moves to another interface of its container.

use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use vswitch_gateway::Listener;
use vswitch_proto::command::{Protocol, PublishMode, PublishedPort};
use vswitch_proto::id::{ContainerId, Name, PortId};
use vswitch_state::PortIndex;
use vswitch_sys::lock;

#[derive(Debug, Clone)]
pub struct BoundPort {
    pub port: PublishedPort,
    pub socket: Arc<Listener>,
}

#[derive(Debug, Clone)]
pub struct Open {
    /// The switch port that the sockets forward to.
    pub to: PortId,
    pub sockets: Vec<BoundPort>,
    pub is_given: bool,
    /// The reason why a published port could not be opened, or `None` if all are open.
    pub problem: Option<String>,
}

#[derive(Debug, Default)]
pub struct Published {
    sockets: Mutex<Sockets>,
    /// Listening sockets that have outlived their containers. This lock is taken before that of `sockets`.
    pub spares: Mutex<Vec<BoundPort>>,
}

#[derive(Debug, Default)]
struct Sockets {
    open: HashMap<ContainerId, Open>,
    /// Number of sockets in `open` for each protocol, mode and host address.
    counts: HashMap<SocketKey, usize>,
    /// Sockets that were bound for changes which are not committed yet.
    reserved: HashMap<ContainerId, (Name, PortIndex<BoundPort>)>,
}

type SocketKey = (Protocol, PublishMode, SocketAddr);

fn socket_key(port: &PublishedPort) -> SocketKey {
    (port.protocol, port.mode, port.host())
}

/// Guard for host ports that were bound for a container before its change is committed. Dropping the guard closes any sockets
/// that have not been handed over to the container.
#[derive(Debug)]
pub struct Reserved {
    published: Arc<Published>,
    container: ContainerId,
    ports: Vec<PublishedPort>,
}

impl Reserved {
    pub fn ports(&self) -> Vec<PublishedPort> {
        self.ports.clone()
    }
}

impl Drop for Reserved {
    fn drop(&mut self) {
        lock(&self.published.sockets).reserved.remove(&self.container);
    }
}

impl Published {
    /// Reserves sockets for a container until they are [taken](Published::take_reserved). The ports in `elsewhere` are meant only for
    /// other nodes.
    pub fn reserve(
        self: &Arc<Published>,
        container: ContainerId,
        name: Name,
        sockets: Vec<BoundPort>,
        elsewhere: Vec<PublishedPort>,
    ) -> Reserved {
        let ports = sockets.iter().map(|bound| bound.port.clone()).chain(elsewhere).collect();
        let sockets = sockets.into_iter().map(|bound| (bound.port.host_key(), bound)).collect();
        lock(&self.sockets).reserved.insert(container, (name, sockets));
        Reserved { published: Arc::clone(self), container, ports }
    }

    pub fn take_reserved(&self, container: &ContainerId) -> Vec<BoundPort> {
        lock(&self.sockets)
            .reserved
            .remove(container)
            .map(|(_, sockets)| sockets.into_items().collect())
            .unwrap_or_default()
    }

    /// Returns the name of another container that has reserved a port which conflicts with `wanted`.
    pub fn reserved_for(&self, container: &ContainerId, wanted: &PublishedPort) -> Option<Name> {
        let sockets = lock(&self.sockets);
        let mut others = sockets.reserved.iter().filter(|(id, _)| *id != container).map(|(_, other)| other);
        let is_shared =
            |port: &PublishedPort| [port.mode, wanted.mode] == [PublishMode::Cluster, PublishMode::Cluster];
        let needs = |sockets: &PortIndex<BoundPort>| {
            sockets.get(wanted.host_key()).any(|bound| bound.port.overlaps(wanted) && !is_shared(&bound.port))
        };
        others.find(|(_, sockets)| needs(sockets)).map(|(name, _)| name.clone())
    }

    pub fn open(&self, container: &ContainerId) -> Option<Open> {
        lock(&self.sockets).open.get(container).cloned()
    }

    /// Returns the sockets of all containers.
    pub fn all_open(&self) -> Vec<(ContainerId, BoundPort)> {
        let sockets = lock(&self.sockets);
        let open = sockets.open.iter();
        open.flat_map(|(id, open)| open.sockets.iter().map(|bound| (*id, bound.clone()))).collect()
    }

    /// Replaces a container's sockets, or closes them if `open` is `None`.
    pub fn set_open(&self, container: ContainerId, open: Option<Open>) {
        let mut sockets = lock(&self.sockets);
        for bound in open.iter().flat_map(|open| &open.sockets) {
            *sockets.counts.entry(socket_key(&bound.port)).or_default() += 1;
        }

        let before = match open {
            Some(open) => sockets.open.insert(container, open),
            None => sockets.open.remove(&container),
        };
        for bound in before.iter().flat_map(|open| &open.sockets) {
            let key = socket_key(&bound.port);
            let count = sockets.counts.get_mut(&key).expect("each open socket is counted");
            *count -= 1;
            if *count == 0 {
                sockets.counts.remove(&key);
            }
        }
    }

    /// Returns the protocol and number of each cluster-wide port that has a socket.
    pub fn cluster_ports(&self) -> BTreeSet<(Protocol, u16)> {
        let sockets = lock(&self.sockets);
        let ports = sockets.open.values().flat_map(|open| &open.sockets).map(|bound| &bound.port);
        ports
            .filter(|port| port.mode == PublishMode::Cluster)
            .map(|port| (port.protocol, port.host_port))
            .collect()
    }

    /// Whether a container has a socket with the protocol, mode and host address of `port`.
    pub fn has_socket_like(&self, port: &PublishedPort) -> bool {
        lock(&self.sockets).counts.contains_key(&socket_key(port))
    }

    /// Returns the containers that have UDP sockets, each with the switch port that the sockets forward to.
    pub fn with_udp_ports(&self) -> Vec<(ContainerId, PortId)> {
        let sockets = lock(&self.sockets);
        let has_udp = |open: &Open| open.sockets.iter().any(|bound| bound.port.protocol == Protocol::Udp);
        sockets.open.iter().filter(|(_, open)| has_udp(open)).map(|(id, open)| (*id, open.to)).collect()
    }

    pub fn leading_to(&self, port: PortId) -> Option<Open> {
        lock(&self.sockets).open.values().find(|open| open.to == port).cloned()
    }

    /// Returns the reason why a container's port could not be opened, if its sockets forward to `to`.
    pub fn problem(&self, container: &ContainerId, to: PortId) -> Option<String> {
        lock(&self.sockets).open.get(container).filter(|open| open.to == to)?.problem.clone()
    }

    /// Returns the reasons why published ports could not be opened, sorted alphabetically, each with its container.
    pub fn problems(&self) -> Vec<(String, ContainerId)> {
        let sockets = lock(&self.sockets);
        let mut problems: Vec<_> =
            sockets.open.iter().filter_map(|(id, open)| Some((open.problem.clone()?, *id))).collect();
        problems.sort();
        problems
    }
}

pub fn duplicate(socket: &Listener) -> std::io::Result<Listener> {
    Ok(match socket {
        Listener::Tcp(listener) => Listener::Tcp(listener.try_clone()?),
        Listener::Udp(socket) => Listener::Udp(socket.try_clone()?),
    })
}
