//! The kinds of flows, and the table that holds them.

use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::sys::epoll::{Epoll, EpollEvent, EpollFlags};
use slotmap::{Key as _, SlotMap, new_key_type};
use vswitch_datapath::forward::ClientClaim;
use vswitch_datapath::frame::packet::Envelope;
use vswitch_datapath::gateway::tcp::segment::TcpAddresses;
use vswitch_datapath::tables::Map;
use vswitch_proto::api::SocketReason;
use vswitch_proto::id::{MacAddr, PortId};

use crate::echo::EchoMapping;
use crate::flow_io::Io;
use crate::mappings::MappingUsage;
use crate::offload::Offload;
use crate::offload::tcp::OffloadedConnection;
use crate::port_counts::PortCounts;
use crate::resolver::{Lookup, Stream};
use crate::tcp::ProxiedConnection;
use crate::tcp::ending::Draining;
use crate::tcp::published::PublishedTcpPort;
use crate::udp::UdpMapping;

/// Number of flows per page of a flow listing. The worker forwards no frames while it builds a page.
const PAGE_FLOWS: usize = 512;

/// Maximum number of flows per container.
pub(crate) const FLOWS_PER_PORT_MAX: usize = 16_384;

new_key_type! {
    /// Identifies a flow within a worker. Keys are never reused.
    pub struct FlowKey;
}

/// The addresses that identify a flow, as seen by its container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct FlowTuple {
    pub(crate) port: PortId,
    pub(crate) protocol: u8,
    pub(crate) container: SocketAddr,
    /// The remote address, or `None` for an endpoint-independent NAT mapping, which is used for all remote addresses.
    pub(crate) remote: Option<SocketAddr>,
}

impl FlowTuple {
    /// Returns the addresses for TCP segments from the gateway to the flow's container, or `None` if there is no remote address.
    pub fn tcp_addresses(&self, gateway: MacAddr, container: MacAddr) -> Option<TcpAddresses> {
        let remote = self.remote?;
        let envelope = Envelope { gateway, container, source: remote.ip(), destination: self.container.ip() };
        Some(TcpAddresses { envelope, source_port: remote.port(), destination_port: self.container.port() })
    }
}

/// The switch port and MAC address of a flow's container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ContainerSide {
    pub(crate) port: PortId,
    pub(crate) mac: MacAddr,
}

/// Description of a flow.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FlowInfo {
    pub port: PortId,
    /// IP protocol number.
    pub protocol: u8,
    pub container: SocketAddr,
    /// The remote address, or `None` for an endpoint-independent NAT mapping, which is used for all remote addresses.
    pub remote: Option<SocketAddr>,
    /// Local address of the host socket.
    pub host: Option<SocketAddr>,
    /// Why the flow is proxied through a host socket, or `None` if it is offloaded to the kernel.
    pub socket_reason: Option<SocketReason>,
    pub state: &'static str,
    /// Payload bytes sent by the container.
    pub sent_bytes: u64,
    /// Payload bytes received by the container.
    pub received_bytes: u64,
    pub age: Duration,
    /// Time since the last packet in either direction.
    pub idle: Duration,
}

/// One page of a worker's flow list.
#[derive(Default)]
pub struct FlowPage {
    pub flows: Vec<FlowInfo>,
    /// Key of the last flow on this page, or `None` if there are no more flows.
    pub last: Option<FlowKey>,
}

/// Whether to keep or remove a flow after it has been served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum After {
    Keep,
    End,
}

/// A flow in the NAT gateway: a host socket and the state that links it to a container.
pub(crate) enum Flow {
    Proxied(Box<ProxiedConnection>),
    Offloaded(Box<OffloadedConnection>),
    Draining(Box<Draining>),
    Udp(Box<UdpMapping>),
    Echo(Box<EchoMapping>),
    /// A published TCP port.
    Listen(Box<PublishedTcpPort>),
    Lookup(Box<Lookup>),
    Stream(Box<Stream>),
}

impl Flow {
    pub fn tuple(&self) -> FlowTuple {
        match self {
            Flow::Proxied(flow) => flow.tuple,
            Flow::Offloaded(flow) => flow.tuple,
            Flow::Draining(flow) => flow.tuple,
            Flow::Udp(flow) => flow.tuple,
            Flow::Echo(flow) => flow.tuple,
            Flow::Listen(flow) => flow.tuple,
            Flow::Lookup(flow) => flow.tuple,
            Flow::Stream(flow) => flow.tuple,
        }
    }

    /// Whether the flow is included in the gateway's flow counters.
    pub fn is_counted(&self) -> bool {
        !matches!(self, Flow::Listen(_) | Flow::Draining(_))
    }

    /// Whether the flow is a closed TCP connection, which a new connection with the same addresses may replace.
    pub fn is_closed(&self) -> bool {
        match self {
            Flow::Proxied(flow) => flow.is_closed(),
            Flow::Offloaded(flow) => flow.is_closed(),
            _ => false,
        }
    }

    /// Returns the flow's eviction rank, or `None` if it may not be evicted. The rank consists of whether the connection is still
    /// open and when it was last active. The lowest rank is evicted first.
    pub fn eviction_rank(&self, now: Instant) -> Option<(bool, Instant)> {
        match self {
            Flow::Proxied(flow) => flow.eviction_rank(now),
            Flow::Offloaded(flow) => flow.eviction_rank(now),
            _ => None,
        }
    }

    /// Registers the flow's sockets with `epoll`.
    fn poll(&self, key: FlowKey, epoll: &Epoll) -> nix::Result<()> {
        let add = |socket: BorrowedFd<'_>, events| {
            let mut event = EpollEvent::new(events | EpollFlags::EPOLLET, key.data().as_ffi());
            match epoll.add(socket, event) {
                // The daemon keeps its own descriptor for each published socket. The epoll set can therefore still contain a
                // closed duplicate that had the same descriptor number.
                Err(Errno::EEXIST) => epoll.modify(socket, &mut event),
                added => added,
            }
        };

        let stream = EpollFlags::EPOLLIN | EpollFlags::EPOLLOUT | EpollFlags::EPOLLRDHUP;
        match self {
            Flow::Proxied(flow) => flow.socket.as_ref().map_or(Ok(()), |socket| add(socket.as_fd(), stream)),
            // The reservation socket receives no data.
            Flow::Offloaded(_) => Ok(()),
            Flow::Draining(flow) => add(flow.remainder.socket.as_fd(), stream),
            // Do not poll for EPOLLOUT, which would fire for every datagram sent.
            Flow::Udp(flow) => {
                flow.sockets.iter().try_for_each(|socket| add(socket.as_fd(), EpollFlags::EPOLLIN))
            }
            Flow::Echo(flow) => add(flow.socket.as_fd(), EpollFlags::EPOLLIN),
            Flow::Listen(flow) => add(flow.listener.as_fd(), EpollFlags::EPOLLIN),
            Flow::Lookup(flow) => add(flow.socket.as_fd(), EpollFlags::EPOLLIN),
            Flow::Stream(flow) => add(flow.socket.as_fd(), stream),
        }
    }

    /// Closes the flow's sockets.
    pub fn close(self, io: &mut Io, offload: &mut Offload) {
        if let (Flow::Offloaded(flow), Some(kernel)) = (self, &mut offload.kernel) {
            flow.close(io, kernel);
        }
    }

    /// Returns the time of last use for UDP and echo mappings, which are evicted in LRU order. Returns `None` for other flows.
    pub fn last_use(&self) -> Option<Instant> {
        self.usage().map(|usage| usage.last)
    }

    /// Returns the usage of a UDP or echo mapping that can expire.
    pub fn usage(&self) -> Option<&MappingUsage> {
        match self {
            Flow::Proxied(_)
            | Flow::Offloaded(_)
            | Flow::Draining(_)
            | Flow::Listen(_)
            | Flow::Lookup(_)
            | Flow::Stream(_) => None,
            Flow::Udp(flow) => flow.usage(),
            Flow::Echo(flow) => Some(&flow.usage),
        }
    }

    fn info(&self, now: Instant) -> Option<FlowInfo> {
        match self {
            Flow::Proxied(flow) => Some(flow.info(now)),
            Flow::Offloaded(flow) => Some(flow.info(now)),
            Flow::Udp(flow) => Some(flow.info(now)),
            Flow::Echo(flow) => Some(flow.info(now)),
            Flow::Draining(_) | Flow::Listen(_) | Flow::Lookup(_) | Flow::Stream(_) => None,
        }
    }
}

/// The flows of a worker, indexed by key and by address tuple.
pub(crate) struct FlowTable {
    flows: SlotMap<FlowKey, Flow>,
    keys: Map<FlowTuple, FlowKey>,
    /// Number of flows of each container.
    pub(crate) counts: PortCounts,
    /// Client addresses reserved for inbound connections. The reservation prevents a client that connects through another node
    /// from appearing to the container with the same address and port.
    claims: Map<FlowTuple, ClientClaim>,
    flows_max: usize,
}

impl FlowTable {
    pub fn new(flows_max: usize) -> FlowTable {
        let (flows, keys, counts, claims) = Default::default();
        FlowTable { flows, keys, counts, claims, flows_max }
    }

    /// Whether a container may open another flow. It must have fewer flows than the worker has left, which keeps capacity for
    /// other containers.
    pub fn has_capacity(&self, port: PortId) -> bool {
        self.counts.get(port) < FLOWS_PER_PORT_MAX.min(self.flows_max.saturating_sub(self.flows.len()))
    }

    /// Adds a flow and registers its sockets with `epoll`.
    pub fn insert(&mut self, flow: Flow, epoll: &Epoll) -> nix::Result<FlowKey> {
        let tuple = flow.tuple();
        let key = self.flows.insert(flow);
        self.flows[key].poll(key, epoll).inspect_err(|_| _ = self.flows.remove(key))?;
        self.counts.add(tuple.port, 1);
        self.keys.insert(tuple, key);
        Ok(key)
    }

    pub fn remove(&mut self, key: FlowKey) -> Option<Flow> {
        let flow = self.flows.remove(key)?;
        let tuple = flow.tuple();
        self.keys.remove(&tuple);
        self.claims.remove(&tuple);
        self.counts.subtract(tuple.port, 1);
        Some(flow)
    }

    /// Keeps a client's address reserved until the flow with this tuple is removed.
    pub fn keep_claim(&mut self, tuple: FlowTuple, claim: Option<ClientClaim>) {
        self.claims.extend(claim.map(|claim| (tuple, claim)));
    }

    pub fn get(&self, key: FlowKey) -> Option<&Flow> {
        self.flows.get(key)
    }

    pub fn get_mut(&mut self, key: FlowKey) -> Option<&mut Flow> {
        self.flows.get_mut(key)
    }

    /// Looks up a flow by its address tuple.
    pub fn find(&mut self, tuple: &FlowTuple) -> Option<(FlowKey, &mut Flow)> {
        let key = *self.keys.get(tuple)?;
        Some((key, self.flows.get_mut(key)?))
    }

    pub fn iter(&self) -> impl Iterator<Item = (FlowKey, &Flow)> {
        self.flows.iter()
    }

    pub fn keys_where(&self, matches: impl Fn(&Flow) -> bool) -> Vec<FlowKey> {
        self.iter().filter(|(_, flow)| matches(flow)).map(|(key, _)| key).collect()
    }

    /// Returns the page of flows that follows the key `after`, in key order.
    pub fn page(&self, after: Option<FlowKey>, now: Instant) -> FlowPage {
        let rest = self.iter().skip_while(|(key, _)| after.is_some_and(|after| *key <= after));
        let mut page = FlowPage::default();
        for (key, flow) in rest.take(PAGE_FLOWS) {
            page.flows.extend(flow.info(now));
            page.last = Some(key);
        }
        page
    }
}
