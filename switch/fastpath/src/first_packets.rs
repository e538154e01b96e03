//! First packets of the clients of published ports, on their way from the sockets of this host to a worker.
//!
//! The socket listens, so the host's firewall judges a client as that of any service. Its filter then hands the packet over and has
//! the socket not answer; see `program/first_packet.rs`.
//!
//! By the same queue come segments of translated connections that have passed the host's network stack.

use std::os::fd::{AsFd, BorrowedFd};

use vswitch_sys::bpf::{Instruction, Program, ProgramKind, RecordQueue};

use crate::program::{holding_filter, listener_filter, no_packet_filter, reservation_filter};
use crate::{LICENSE, Unsupported};

/// A record: the number of the socket, the length of the packet, the interface that it came by, and the packet. A segment has no interface,
/// and no IP header.
pub(crate) const LENGTH_AT: usize = 8;
pub(crate) const INTERFACE_AT: usize = LENGTH_AT + 4;
pub(crate) const PACKET_AT: usize = INTERFACE_AT + 4;
/// Longest first packet, and the length of its record.
pub(crate) const PACKET_BYTES_MAX: usize = 100;
pub(crate) const RECORD_BYTES: usize = (PACKET_AT + PACKET_BYTES_MAX).next_multiple_of(8);

/// Value in place of the interface index for a SYN whose connection the kernel cannot translate.
pub const UNSEALED: u32 = u32::MAX;

/// TTL or hop limit that marks a SYN which a worker passes back to the socket, so that it is not held again. A client whose SYN arrives
/// with this value is merely accepted before the container is asked.
pub const RELEASED_HOPS: u8 = 199;

/// Room for some thousand SYNs. The listening sockets answer further clients themselves.
const SYN_QUEUE_BYTES: u32 = 1 << 18;

/// Room for 16 of the largest segments. Lost segments are retransmitted.
const QUEUE_BYTES: u32 = 1 << 20;

/// The queue of one worker, and the filters that fill it.
#[derive(Debug)]
pub struct FirstPackets {
    queue: RecordQueue,
    of_listeners: Program,
    of_clients: Program,
    of_containers: Program,
}

/// A packet that a socket has handed over.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Received {
    First(FirstPacket),
    /// A segment of a connection, by the number of the socket that keeps its ends.
    Segment {
        socket: u64,
        bytes: Vec<u8>,
    },
}

/// The first packet of a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FirstPacket {
    /// The number of the socket that has got it, see [`vswitch_sys::tcp::cookie`].
    pub socket: u64,
    /// Index of the interface that it came by, or [`UNSEALED`].
    pub interface: u32,
    /// The packet from its IP header on, which has no options.
    pub packet: Vec<u8>,
}

/// Loads the filter of a socket that gets no packet at all.
///
/// # Errors
/// Those of [`FirstPackets::open`].
pub fn silence() -> Result<Program, Unsupported> {
    Ok(Program::load_as(ProgramKind::SocketFilter, "vswitch_silence", LICENSE, &no_packet_filter(), &[])?)
}

impl FirstPackets {
    /// # Errors
    /// When the kernel does not support it, or the rights of this process do not allow it.
    pub fn open() -> Result<FirstPackets, Unsupported> {
        let queue = RecordQueue::create("vswitch_first", QUEUE_BYTES)?;
        let load = |name, filter: &[Instruction]| {
            Program::load_as(ProgramKind::SocketFilter, name, LICENSE, filter, &[queue.map()])
        };
        let of_listeners = load("vswitch_listen", &listener_filter())?;
        let of_clients = load("vswitch_client", &reservation_filter(true))?;
        let of_containers = load("vswitch_kept", &reservation_filter(false))?;
        Ok(FirstPackets { queue, of_listeners, of_clients, of_containers })
    }

    /// The filter of a listening socket, which serves all clients that no worker can.
    pub fn of_listeners(&self) -> &Program {
        &self.of_listeners
    }

    /// The filter of a socket that only keeps the ends of a client's connection.
    pub fn of_clients(&self) -> &Program {
        &self.of_clients
    }

    /// The filter of a socket that only keeps the ends of a connection that a container has begun.
    pub fn of_containers(&self) -> &Program {
        &self.of_containers
    }

    /// The next packet. The descriptor has an event for later ones only after this has returned `None`.
    pub fn take(&mut self) -> Option<Received> {
        take(&mut self.queue)
    }
}

fn take(queue: &mut RecordQueue) -> Option<Received> {
    loop {
        let record = queue.take()?;
        let number = |at: usize| Some(u32::from_ne_bytes(*record.get(at..)?.first_chunk()?));
        let packet = number(LENGTH_AT).and_then(|length| record.get(PACKET_AT..)?.get(..length as usize));
        if let (Some(socket), Some(interface), Some(packet)) =
            (record.first_chunk(), number(INTERFACE_AT), packet)
        {
            let socket = u64::from_ne_bytes(*socket);
            let packet = packet.to_vec();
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

/// The clients whose SYNs a listening socket hands to the worker instead of answering them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hold {
    All,
    /// Clients on this host.
    Local,
    /// Clients on this host, and clients whose connections the kernel can translate.
    LocalAndSealed,
}

/// One worker's queue of held SYNs, and the filters that fill it. Unlike [`FirstPackets`], it is also used without the fast path.
#[derive(Debug)]
pub struct HeldSyns {
    queue: RecordQueue,
    all: Program,
    local: Program,
    local_and_sealed: Program,
}

impl HeldSyns {
    /// # Errors
    /// Those of [`FirstPackets::open`].
    pub fn open() -> Result<HeldSyns, Unsupported> {
        let queue = RecordQueue::create("vswitch_held", SYN_QUEUE_BYTES)?;
        let load = |hold| {
            let filter = holding_filter(hold);
            Program::load_as(ProgramKind::SocketFilter, "vswitch_hold", LICENSE, &filter, &[queue.map()])
        };
        let (all, local) = (load(Hold::All)?, load(Hold::Local)?);
        let local_and_sealed = load(Hold::LocalAndSealed)?;
        Ok(HeldSyns { queue, all, local, local_and_sealed })
    }

    /// The socket filter that holds these clients.
    pub fn filter(&self, hold: Hold) -> &Program {
        match hold {
            Hold::All => &self.all,
            Hold::Local => &self.local,
            Hold::LocalAndSealed => &self.local_and_sealed,
        }
    }

    /// The next SYN. The descriptor signals later ones only after this has returned `None`.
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
