//! Queues that pass the SYNs of clients of published ports from the host's listening sockets to a worker.
//!
//! A published port has a real listening socket, so the host's firewall treats its clients like those of any other service. A
//! socket filter then queues the SYN for the worker and hides it from the socket. See `bpf/sockets.h`.
//!
//! The queue also carries segments of NAT connections that have passed through the host's network stack.

use std::os::fd::{AsFd, BorrowedFd};

use vswitch_sys::bpf::{LoadError, Program, RecordQueue};
use zerocopy::FromBytes;

use crate::layout::{RecordHeader, Settings};
use crate::{Unsupported, program};

/// Value that replaces the interface index for a SYN whose connection cannot use kernel NAT.
pub const UNTAGGED_SYN: u32 = u32::MAX;

/// TTL or hop limit that marks a SYN as reinjected by a worker, so that the socket filter does not queue it again. If a client's
/// original SYN happens to have this value, the listening socket accepts the connection before the container is contacted.
pub const RELEASED_TTL: u8 = 199;

/// Size in bytes of the queue of SYNs that wait for a worker, enough for a few thousand. When the queue is full, the listening
/// sockets reply to clients directly.
const SYN_QUEUE_BYTES: u32 = 1 << 18;

/// Size in bytes of the queue from the socket filters to a worker, enough for 16 TCP segments of the maximum size. TCP
/// retransmits any segments that do not fit.
const QUEUE_BYTES: u32 = 1 << 20;

/// One worker's packet queue, and the socket filters that fill it.
#[derive(Debug)]
pub struct FirstPackets {
    queue: RecordQueue,
    of_listeners: Program,
    of_clients: Program,
    of_containers: Program,
}

/// A packet that a socket filter has queued for the worker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Received {
    First(FirstPacket),
    /// A TCP segment of a NAT connection. `socket` is the cookie of the socket that reserves the connection's addresses and
    /// ports.
    Segment {
        socket: u64,
        bytes: Vec<u8>,
    },
}

/// The SYN of a client of a published port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FirstPacket {
    /// Cookie of the socket that received the SYN. See [`vswitch_sys::tcp::cookie`].
    pub socket: u64,
    /// Index of the interface that the SYN arrived on, or [`UNTAGGED_SYN`].
    pub interface: u32,
    /// The packet, starting at its IP header. The IP header has no options.
    pub packet: Vec<u8>,
}

/// Loads a socket filter that drops every packet.
///
/// # Errors
/// Fails in the same cases as [`FirstPackets::open`].
pub fn silence() -> Result<Program, Unsupported> {
    Ok(program::load("filter_everything", "vswitch_silence", &[], &Settings::default())?)
}

/// Loads a socket filter that fills `queue`. Without `hold`, it queues only SYNs whose connections can use kernel NAT.
fn load_filter(
    function: &str,
    name: &'static str,
    queue: &RecordQueue,
    hold: Option<Hold>,
) -> Result<Program, LoadError> {
    let settings = Settings { hold: hold.map_or(0, |hold| hold as u32), ..Settings::default() };
    program::load(function, name, &[("worker_queue", queue.map())], &settings)
}

impl FirstPackets {
    /// Creates the queue and loads the socket filters.
    ///
    /// # Errors
    /// Fails if the kernel lacks support or this process lacks the privileges.
    pub fn open() -> Result<FirstPackets, Unsupported> {
        let queue = RecordQueue::create("vswitch_first", QUEUE_BYTES)?;
        let of_listeners = load_filter("filter_listener", "vswitch_listen", &queue, None)?;
        let of_clients = load_filter("filter_inbound_reservation", "vswitch_client", &queue, None)?;
        let of_containers = load_filter("filter_outbound_reservation", "vswitch_kept", &queue, None)?;
        Ok(FirstPackets { queue, of_listeners, of_clients, of_containers })
    }

    /// Returns the socket filter for the listening sockets of published ports. If the filter does not queue a SYN for a worker,
    /// the socket handles that SYN as usual.
    pub fn of_listeners(&self) -> &Program {
        &self.of_listeners
    }

    /// Returns the filter for a socket that only reserves the addresses and ports of an inbound connection.
    pub fn of_clients(&self) -> &Program {
        &self.of_clients
    }

    /// Returns the filter for a socket that only reserves the addresses and ports of an outbound connection.
    pub fn of_containers(&self) -> &Program {
        &self.of_containers
    }

    /// Returns the next queued packet. The queue's file descriptor signals new packets only after this method has returned
    /// `None`.
    pub fn take(&mut self) -> Option<Received> {
        take(&mut self.queue)
    }
}

fn take(queue: &mut RecordQueue) -> Option<Received> {
    loop {
        let record = queue.take()?;
        if let Ok((RecordHeader { socket, length, interface }, rest)) =
            RecordHeader::read_from_prefix(&record)
            && let Some(packet) = rest.get(..length as usize).map(<[u8]>::to_vec)
        {
            return Some(match interface {
                0 => Received::Segment { socket, bytes: packet },
                _ => Received::First(FirstPacket { socket, interface, packet }),
            });
        }
    }
}

impl AsFd for FirstPackets {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.queue.as_fd()
    }
}

/// Selects the clients whose SYNs are queued for the worker instead of being answered by the listening socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hold {
    All = 1,
    /// Clients on this host.
    Local,
    /// Clients on this host, and clients whose connections can use kernel NAT.
    LocalAndTagged,
}

/// One worker's queue of client SYNs that are held back from the listening sockets, and the socket filters that fill the queue.
/// Unlike [`FirstPackets`], it is also used without the fast path.
#[derive(Debug)]
pub struct HeldSyns {
    queue: RecordQueue,
    all: Program,
    local: Program,
    local_and_sealed: Program,
}

impl HeldSyns {
    /// Creates the queue and loads the socket filters.
    ///
    /// # Errors
    /// Fails in the same cases as [`FirstPackets::open`].
    pub fn open() -> Result<HeldSyns, Unsupported> {
        let queue = RecordQueue::create("vswitch_held", SYN_QUEUE_BYTES)?;
        let load = |hold| load_filter("filter_listener", "vswitch_hold", &queue, Some(hold));
        let all = load(Hold::All)?;
        let local = load(Hold::Local)?;
        let local_and_sealed = load(Hold::LocalAndTagged)?;
        Ok(HeldSyns { queue, all, local, local_and_sealed })
    }

    /// Returns the socket filter that holds the SYNs of the selected clients.
    pub fn filter(&self, hold: Hold) -> &Program {
        match hold {
            Hold::All => &self.all,
            Hold::Local => &self.local,
            Hold::LocalAndTagged => &self.local_and_sealed,
        }
    }

    /// Returns the next queued SYN. The queue's file descriptor signals new SYNs only after this method has returned `None`.
    pub fn take(&mut self) -> Option<FirstPacket> {
        loop {
            if let Received::First(syn) = take(&mut self.queue)? {
                return Some(syn);
            }
        }
    }
}

impl AsFd for HeldSyns {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.queue.as_fd()
    }
}
