//! The resources that the flows of all protocols share. State that only one protocol needs is in that protocol's module.

use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;

use nix::sys::epoll::{Epoll, EpollEvent, EpollFlags};
use vswitch_datapath::budget::Cost;
use vswitch_datapath::cells::Cells;
use vswitch_datapath::forward::Fdb;
use vswitch_datapath::gateway::icmp::IcmpRateLimit;
use vswitch_datapath::tables::Map;
use vswitch_proto::api::{GatewayCounter, GatewayStats};
use vswitch_proto::id::PortId;
use vswitch_sys::ip::PacketSender;

use crate::hairpin::HairpinTable;
use crate::handshakes::Handshakes;
use crate::host_link::HostAccess;
use crate::scheduler::FlowScheduler;

/// Epoll token of the timers. Flow keys never collide with this token or the two below.
pub(crate) const TIMER: u64 = 0;
/// Epoll token of the queue of kernel NAT packets that socket filters pass to the worker, such as client SYNs.
pub(crate) const FIRST_PACKETS: u64 = 1;
/// Epoll token of the queue of client SYNs that are held while the container is probed.
pub(crate) const HELD_SYNS: u64 = 2;

/// The gateway counters of one worker.
#[derive(Debug, Default)]
#[repr(align(64))]
pub struct GatewayCells(pub Cells<GatewayCounter, { GatewayStats::COUNT }>);

/// The resources shared by all flows of a worker.
pub(crate) struct Io {
    pub(crate) epoll: Epoll,
    pub(crate) scheduler: FlowScheduler,
    /// Buffer for one frame with its virtio-net header.
    pub(crate) buffer: Box<[u8]>,
    /// Processing cost accumulated during the current call into the gateway.
    pub(crate) cost: Cost,
    pub(crate) counters: Arc<GatewayCells>,
    pub(crate) handshakes: Handshakes,
    /// Per-container rate limits for ICMP errors.
    pub(crate) icmp_limits: Map<PortId, IcmpRateLimit>,
    pub(crate) raw_sender: Option<PacketSender>,
    /// IP identification for the next fragmented packet to a container.
    pub(crate) next_id: u32,
    pub(crate) hairpins: Arc<HairpinTable>,
    /// The link for flows to the host itself. If `None`, they use the loopback interface.
    pub(crate) host_link: Option<HostAccess>,
    /// The forwarding database, which also tracks the clients that connect through other nodes.
    pub(crate) fdb: Arc<Fdb>,
}

impl Io {
    /// Adds a timer or a packet queue to the epoll set, under one of the fixed tokens.
    pub fn poll(&self, fd: impl AsFd, token: u64) -> io::Result<()> {
        Ok(self.epoll.add(fd, EpollEvent::new(EpollFlags::EPOLLIN | EpollFlags::EPOLLET, token))?)
    }

    pub fn count(&self, counter: GatewayCounter, n: u64) {
        self.counters.0.add(counter, n);
    }

    /// Counts datagrams that a container sent.
    pub fn count_sent(&self, datagrams: usize, bytes: usize) {
        self.count(GatewayCounter::SentDatagrams, datagrams as u64);
        self.count(GatewayCounter::SentBytes, bytes as u64);
    }

    /// Counts datagrams that a container received.
    pub fn count_received(&self, datagrams: usize, bytes: usize) {
        self.count(GatewayCounter::ReceivedDatagrams, datagrams as u64);
        self.count(GatewayCounter::ReceivedBytes, bytes as u64);
    }
}
