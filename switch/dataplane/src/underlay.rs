//! The underlay: the UDP sockets that carry encapsulated frames between hosts. This module treats their payload as opaque.
//!
//! # Theory of operation
//! [`Receiver`] sockets share the VXLAN port (SO_REUSEPORT, socket(7)). The kernel assigns each flow to one receiver, and each
//! receiver is read by one worker, so a flow stays in order. Packets are sent from separate sockets, each bound to its own source
//! port between 64512 and 65023. Each worker has [`LANES`] of these sockets, and the flow hash selects one. This lets routers and
//! receiving hosts spread flows across links and queues (RFC 7348 section 5) while keeping each flow in order. Any thread may send.
//! Only packets that cross a NAT are sent from the receivers, because the router has a mapping only for their port.
//!
//! If the kernel supports it, several datagrams of equal length are sent in one call (UDP_SEGMENT) and received in one call
//! (UDP_GRO). If a send fails because the device cannot segment (EIO, EINVAL), the datagrams are resent with one sendmmsg(2)
//! call. If that succeeds, segmentation is paused for the next [`PAUSE_SENDS`] sends to that endpoint. If it also fails,
//! segmentation was not the cause and stays enabled.
//!
//! # Packet sizes
//! The Don't Fragment bit is set, because tunnel endpoints must not fragment (RFC 7348 section 4.3). Sending a packet that
//! exceeds the path MTU fails with EMSGSIZE. Sent packets have an outer UDP checksum, and received packets are accepted without
//! one (section 4.1).
//!
//! # Limits
//! Each socket buffer is [`BUFFER_BYTES`] bytes, or as large as the kernel allows. When a buffer is full, sends fail with EAGAIN,
//! and received packets are dropped and counted ([`Underlay::overflows`]). A [`Batch`] has [`BATCH_MESSAGES`] slots.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroUsize;
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use nix::errno::Errno;
use nix::sys::socket::sockopt::{Ipv6V6Only, RcvBuf, RcvBufForce, ReusePort, SndBuf, SndBufForce};
use nix::sys::socket::{AddressFamily, SockFlag, SockType, SockaddrStorage, bind, setsockopt, socket};

use vswitch_datapath::encryption::{Plaintext, Target};
use vswitch_datapath::frame::Datagrams;
use vswitch_datapath::frame::ecn::Ecn;
use vswitch_proto::wire::vxlan::SOURCE_PORTS_END;
use vswitch_sys::ring::SharedFd;
use vswitch_sys::udp::{self, Received};

/// Range of UDP source ports. It is near the top of the dynamic range (RFC 6335 section 6), where conflicts with published ports
/// are least likely.
pub const SOURCE_PORTS: Range<u16> = 64_512..SOURCE_PORTS_END;

/// Number of source ports that each worker uses. More ports spread flows better, but make the batches smaller.
pub const LANES: usize = 8;

/// Requested size of each socket's buffer, in bytes.
pub const BUFFER_BYTES: usize = 8 << 20;

/// Maximum number of messages received in one call.
pub const BATCH_MESSAGES: usize = udp::RECEIVED_MAX;

/// Size of a batch slot, in bytes. It fits the longest message that the kernel can coalesce.
const SLOT_BYTES: usize = 1 << 16;

/// Alignment of a [`Batch`]'s slots. The kernel copies large messages from page-aligned memory. On AMD Zen 3, that copy is
/// 15 times slower if the destination starts 1 to 31 bytes into a page, as large allocations do.
const SLOT_ALIGNMENT: usize = 4096;

/// Number of sends to a tunnel endpoint for which UDP GSO is disabled after a GSO send has failed.
pub const PAUSE_SENDS: u32 = 1024;

/// Size of the hash table that records for which tunnel endpoints UDP GSO is paused. Endpoints that collide share an entry, which
/// only affects performance. The size is prime so that regularly spaced addresses spread evenly.
const PAUSES: usize = 251;

/// Settings for [`Underlay::open`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnderlayConfig {
    /// Local address of this host's tunnel endpoint. Behind a NAT, other hosts know it by another address.
    pub vtep: IpAddr,
    /// UDP port of all tunnel endpoints.
    pub port: u16,
    /// Number of sending sockets, and therefore of source ports. At most [`UnderlayConfig::SOCKETS_MAX`].
    pub sockets: NonZeroUsize,
    /// Number of receiving sockets, divided evenly among the workers.
    pub receivers: usize,
    /// Whether to send several datagrams per call (UDP GSO), if the kernel supports it.
    pub gso: bool,
    /// Whether to receive several datagrams per message (UDP GRO), if the kernel supports it.
    pub gro: bool,
}

impl UnderlayConfig {
    /// Default number of sending sockets.
    pub const SOCKETS: NonZeroUsize = NonZeroUsize::new(32).expect("32 is not 0");
    /// Maximum number of sending sockets.
    pub const SOCKETS_MAX: usize = 128;

    /// Returns the number of sending sockets that gives each worker its own.
    pub fn sockets_for(workers: usize) -> NonZeroUsize {
        NonZeroUsize::new((workers * LANES).min(UnderlayConfig::SOCKETS_MAX))
            .unwrap_or(UnderlayConfig::SOCKETS)
    }
}

/// The open sockets of this host's tunnel endpoint.
#[derive(Debug)]
pub struct Underlay {
    config: UnderlayConfig,
    senders: Box<[OwnedFd]>,
    receivers: Box<[Receiver]>,
    has_gso: bool,
    has_gro: bool,
    /// Number of sends left until UDP GSO is tried again, indexed by a hash of the tunnel endpoint (see `pause_of`).
    pauses: [AtomicU32; PAUSES],
}

/// An error from opening the underlay.
#[derive(Debug, thiserror::Error)]
pub enum UnderlayError {
    #[error("at most {max} sending sockets are supported for tunnels", max = UnderlayConfig::SOCKETS_MAX)]
    TooMany,
    #[error(
        "UDP port {port} on {vtep} is in use; stop the other VXLAN device or daemon, or start vswitchd on all nodes with \
         a different `--vxlan-port`"
    )]
    InUse { vtep: IpAddr, port: u16 },
    #[error(
        "{0} is not an address of this host; set `--vtep` to the address that other hosts use to reach it, \
         or use `--advertise` behind a NAT"
    )]
    NotOurs(IpAddr),
    #[error("no free UDP source port on {0} between 64512 and 65023; stop the programs that use these ports")]
    NoSourcePort(IpAddr),
    #[error("cannot set up a UDP socket on {vtep}: {source}")]
    Socket { vtep: IpAddr, source: io::Error },
}

/// Result of a send.
#[derive(Debug)]
pub struct Sent {
    /// Number of datagrams sent successfully, counted from the first.
    pub datagrams: usize,
    /// The error that stopped the remaining datagrams from being sent.
    pub error: Option<io::Error>,
    pub how: How,
}

/// How a group of datagrams was sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum How {
    /// In one call, segmented by the kernel or the device.
    AtOnce,
    OneByOne,
    /// Individually, after a segmented send failed.
    Refused,
}

impl Underlay {
    /// Opens the sockets in the network namespace of the calling thread.
    pub fn open(config: UnderlayConfig) -> Result<Underlay, UnderlayError> {
        if config.sockets.get() > UnderlayConfig::SOCKETS_MAX {
            return Err(UnderlayError::TooMany);
        }
        if config.receivers > 0 {
            refuse_shared_port(&config)?;
        }

        let mut ports = SOURCE_PORTS;
        let receivers = (0..config.receivers).map(|_| open_receiver(&config));
        let (receivers, coalescing): (Vec<Receiver>, Vec<bool>) =
            receivers.collect::<Result<Vec<_>, _>>()?.into_iter().unzip();
        let senders: Box<[OwnedFd]> =
            (0..config.sockets.get()).map(|_| open_sender(&config, &mut ports)).collect::<Result<_, _>>()?;

        Ok(Underlay {
            has_gso: config.gso && senders.iter().all(udp::can_segment),
            has_gro: coalescing.iter().all(|&coalesces| coalesces),
            config,
            senders,
            receivers: receivers.into(),
            pauses: [const { AtomicU32::new(0) }; PAUSES],
        })
    }

    /// Returns the settings that the underlay was opened with.
    pub fn config(&self) -> &UnderlayConfig {
        &self.config
    }

    /// Whether UDP GSO is in use, which requires that it was requested and that the kernel supports it.
    pub fn has_gso(&self) -> bool {
        self.has_gso
    }

    /// Whether UDP GRO is in use, which requires that it was requested and that the kernel supports it.
    pub fn has_gro(&self) -> bool {
        self.has_gro
    }

    /// Returns the number of packets dropped because a receive buffer was full, since the underlay was opened.
    pub fn overflows(&self) -> u64 {
        // Reading the counter cannot fail on an open socket.
        self.receivers
            .iter()
            .filter_map(|receiver| udp::memory(receiver.0.as_fd()).ok())
            .map(|memory| u64::from(memory.dropped))
            .sum()
    }

    /// Returns the receiving sockets.
    pub fn receivers(&self) -> &[Receiver] {
        &self.receivers
    }

    /// Sends datagrams to a tunnel endpoint. Datagrams with the same `flow` hash stay in order. `ecn` is the ECN field of the
    /// outer header.
    pub fn send(&self, to: IpAddr, flow: u32, ecn: Ecn, datagrams: &Datagrams<'_>) -> Sent {
        let address = SocketAddr::new(to, self.config.port);
        self.send_to(Target { address, crosses_nat: false, relayed_to: None }, flow, ecn, datagrams)
    }

    /// Like [`Underlay::send`], for a destination that may use a different port than this host.
    pub fn send_to(&self, target: Target, flow: u32, ecn: Ecn, datagrams: &Datagrams<'_>) -> Sent {
        let socket = match self.receivers.len() {
            count if target.crosses_nat && count > 0 => self.receivers[flow as usize % count].0.as_fd(),
            _ => self.senders[flow as usize % self.senders.len()].as_fd(),
        };
        let to = target.address;
        let pause = &self.pauses[pause_of(to.ip())];
        let count = datagrams.count();
        let all_or_none = |result: io::Result<()>, how| {
            let datagrams = if result.is_ok() { count } else { 0 };
            Sent { datagrams, error: result.err(), how }
        };

        if count == 1 {
            return all_or_none(udp::send_as(socket, ecn as u8, to, datagrams.slices(), None), How::OneByOne);
        }

        let mut how = How::OneByOne;
        if self.may_segment(pause) {
            // A datagram is at most 65,507 bytes, so the cast is safe.
            let segment_bytes = Some(datagrams.bytes_each() as u16);
            let result = udp::send_as(socket, ecn as u8, to, datagrams.slices(), segment_bytes);
            if !result.as_ref().is_err_and(is_refusal) {
                return all_or_none(result, How::AtOnce);
            }
            how = How::Refused;
        }

        let (datagrams, error) = send_one_by_one(socket, ecn, to, datagrams);
        if how == How::Refused && error.is_none() {
            pause.store(PAUSE_SENDS, Ordering::Relaxed);
        }
        Sent { datagrams, error, how }
    }

    /// Whether to use UDP GSO for this send. If GSO is paused for the endpoint, this also decrements the `pause` counter.
    /// Concurrent threads may miscount, which is harmless.
    fn may_segment(&self, pause: &AtomicU32) -> bool {
        let sends = pause.load(Ordering::Relaxed);
        if self.has_gso && sends > 0 {
            pause.store(sends - 1, Ordering::Relaxed);
        }
        self.has_gso && sends == 0
    }
}

/// Returns the index of a tunnel endpoint's entry in `Underlay::pauses`.
fn pause_of(to: IpAddr) -> usize {
    let bits: u64 = match to {
        IpAddr::V4(to) => to.to_bits().into(),
        IpAddr::V6(to) => (to.to_bits() >> 64) as u64 ^ to.to_bits() as u64,
    };
    (bits % PAUSES as u64) as usize
}

/// A receiving socket bound to the VXLAN port.
#[derive(Debug)]
pub struct Receiver(SharedFd);

impl Receiver {
    /// Receives up to `messages` messages into the batch, replacing its contents.
    ///
    /// # Errors
    /// `WouldBlock` if no message is waiting, or an error caused by an earlier send, such as ECONNREFUSED.
    pub fn receive(&self, batch: &mut Batch, messages: usize) -> io::Result<()> {
        batch.count = 0;
        batch.messages.clear();
        batch.limit = messages.clamp(1, BATCH_MESSAGES);
        let received = &mut batch.received[..batch.limit];
        batch.count = udp::receive(self.0.as_fd(), &mut batch.buffer[batch.start..], SLOT_BYTES, received)?;
        batch.messages.extend(received[..batch.count].iter().enumerate().map(|(slot, message)| Message {
            source: message.source.ip(),
            range: slot * SLOT_BYTES..slot * SLOT_BYTES + message.bytes,
            segment_bytes: message.segment_bytes,
            ecn: Ecn::of(message.traffic_class),
        }));
        Ok(())
    }

    /// Returns the shared descriptor, for use by an I/O engine.
    pub fn descriptor(&self) -> &SharedFd {
        &self.0
    }

    /// Reads how full the socket's buffer is.
    pub fn fill(&self) -> io::Result<Fill> {
        let memory = udp::memory(self.0.as_fd())?;
        Ok(Fill { bytes: memory.received_bytes, of: memory.buffer_bytes })
    }
}

/// Fill level of a socket's receive buffer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Fill {
    /// Memory used by unread packets, in bytes.
    pub bytes: u32,
    /// Capacity of the buffer, in bytes.
    pub of: u32,
}

/// The messages returned by one receive call.
#[derive(Debug)]
pub struct Batch {
    buffer: Box<[u8]>,
    /// Offset of the first slot in `buffer`.
    start: usize,
    received: [Received; BATCH_MESSAGES],
    /// The received messages. Decryption may leave none or several in a slot.
    messages: Vec<Message>,
    /// Maximum number of messages that the last receive call requested.
    limit: usize,
    count: usize,
}

impl Default for Batch {
    fn default() -> Batch {
        let buffer: Box<[u8]> = vec![0; BATCH_MESSAGES * SLOT_BYTES + SLOT_ALIGNMENT].into();
        let start = buffer.as_ptr().addr().wrapping_neg() % SLOT_ALIGNMENT;
        Batch {
            buffer,
            start,
            received: [Received::NOTHING; BATCH_MESSAGES],
            messages: Vec::with_capacity(BATCH_MESSAGES),
            limit: BATCH_MESSAGES,
            count: 0,
        }
    }
}

impl Batch {
    /// Returns the buffer that holds the data of all [`Batch::messages`].
    pub fn buffer(&self) -> &[u8] {
        &self.buffer[self.start..]
    }

    /// Whether the last receive call returned as many messages as it requested.
    pub fn is_full(&self) -> bool {
        self.count == self.limit
    }

    /// Number of messages that the last receive call returned.
    pub fn len(&self) -> usize {
        self.count
    }

    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Iterates over the messages, oldest first.
    pub fn messages(&self) -> impl Iterator<Item = Message> + '_ {
        self.messages.iter().cloned()
    }

    /// Replaces each message with the plaintexts that `decrypt` leaves in it. `decrypt` is called with the source address, the ECN
    /// field, the data that is still encrypted and the length of each coalesced datagram.
    pub fn decrypt(
        &mut self,
        mut decrypt: impl FnMut(SocketAddr, Ecn, &mut [u8], Option<usize>) -> Option<Plaintext>,
    ) {
        self.messages.clear();
        for (slot, message) in self.received[..self.count].iter().enumerate() {
            let mut at = slot * SLOT_BYTES;
            let end = slot * SLOT_BYTES + message.bytes;
            let ecn = Ecn::of(message.traffic_class);
            while let Some(Plaintext { vtep, bytes, segment_bytes, rest }) =
                decrypt(message.source, ecn, &mut self.buffer[self.start..][at..end], message.segment_bytes)
            {
                self.messages.push(Message { source: vtep, range: at..at + bytes, segment_bytes, ecn });
                at += rest;
                if at == end {
                    break;
                }
            }
        }
    }

    /// Mutable version of [`Batch::buffer`].
    pub fn buffer_mut(&mut self) -> &mut [u8] {
        &mut self.buffer[self.start..]
    }
}

/// A received message: one UDP datagram, or several that the kernel coalesced.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Message {
    /// Address of the sending endpoint.
    pub source: IpAddr,
    /// Position in the batch's buffer.
    pub range: Range<usize>,
    /// Length of each coalesced datagram except the last, in bytes. If the sender is on the same machine, the message may instead
    /// be a single datagram that contains a GSO frame, and this is the frame's segment size. Only the payload shows which case
    /// applies.
    pub segment_bytes: Option<usize>,
    /// ECN field of the outer header. The kernel coalesces only packets with the same ECN value.
    pub ecn: Ecn,
}

impl Message {
    /// Iterates over the positions of the datagrams in the batch's buffer.
    pub fn datagrams(&self) -> impl Iterator<Item = Range<usize>> + use<> {
        let Range { start, end } = self.range;
        let step = self.segment_bytes.unwrap_or(end - start).max(1);
        (start..end.max(start + 1)).step_by(step).map(move |at| at..end.min(at + step))
    }
}

/// Whether an error means that the device or the kernel cannot segment.
fn is_refusal(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EIO | libc::EINVAL))
}

/// Sends datagrams without segmentation. Returns the number sent, and the error that stopped the rest.
fn send_one_by_one(
    socket: BorrowedFd<'_>,
    ecn: Ecn,
    to: SocketAddr,
    datagrams: &Datagrams<'_>,
) -> (usize, Option<io::Error>) {
    let mut sent = 0;
    while sent < datagrams.count() {
        match udp::send_each(socket, ecn as u8, to, datagrams.each().skip(sent)) {
            Ok(0) => return (sent, Some(io::ErrorKind::WriteZero.into())),
            Ok(more) => sent += more,
            Err(error) => return (sent, Some(error)),
        }
    }
    (sent, None)
}

/// Fails if another process already uses the VXLAN port. Without this check, our SO_REUSEPORT sockets could share the port with
/// that process and receive some of its packets.
fn refuse_shared_port(config: &UnderlayConfig) -> Result<(), UnderlayError> {
    let probe = new_socket(config)?;
    bind_to(&probe, config.vtep, config.port).map_err(|errno| bind_error(config, errno))
}

/// Opens a receiving socket. Also returns whether UDP GRO is enabled on it.
fn open_receiver(config: &UnderlayConfig) -> Result<(Receiver, bool), UnderlayError> {
    let failed = |errno: Errno| socket_error(config, errno.into());
    let fd = new_socket(config)?;
    prepare_sending(config, &fd)?;
    if setsockopt(&fd, RcvBufForce, &BUFFER_BYTES).is_err() {
        setsockopt(&fd, RcvBuf, &BUFFER_BYTES).map_err(failed)?;
    }
    if config.vtep.is_ipv6() {
        udp::accept_zero_checksums_v6(&fd).map_err(|source| socket_error(config, source))?;
    }
    udp::report_traffic_classes(&fd, config.vtep.is_ipv6()).map_err(|source| socket_error(config, source))?;
    let coalesces = config.gro && udp::coalesce_received(&fd).is_ok();
    setsockopt(&fd, ReusePort, &true).map_err(failed)?;
    bind_to(&fd, config.vtep, config.port).map_err(|errno| bind_error(config, errno))?;
    Ok((Receiver(Arc::new(fd)), coalesces))
}

fn prepare_sending(config: &UnderlayConfig, fd: &OwnedFd) -> Result<(), UnderlayError> {
    if setsockopt(fd, SndBufForce, &BUFFER_BYTES).is_err() {
        setsockopt(fd, SndBuf, &BUFFER_BYTES).map_err(|errno| socket_error(config, errno.into()))?;
    }
    let forbid = if config.vtep.is_ipv6() { udp::forbid_fragments_v6 } else { udp::forbid_fragments_v4 };
    forbid(fd).map_err(|source| socket_error(config, source))
}

fn open_sender(config: &UnderlayConfig, ports: &mut Range<u16>) -> Result<OwnedFd, UnderlayError> {
    let failed = |errno: Errno| socket_error(config, errno.into());
    let fd = new_socket(config)?;
    prepare_sending(config, &fd)?;
    // These sockets only send and are never read, so give them the smallest possible receive buffer.
    setsockopt(&fd, RcvBuf, &0).map_err(failed)?;
    for port in ports {
        match bind_to(&fd, config.vtep, port) {
            Ok(()) => return Ok(fd),
            Err(Errno::EADDRINUSE) => {}
            Err(errno) => return Err(bind_error(config, errno)),
        }
    }
    Err(UnderlayError::NoSourcePort(config.vtep))
}

fn new_socket(config: &UnderlayConfig) -> Result<OwnedFd, UnderlayError> {
    let failed = |errno: Errno| socket_error(config, errno.into());
    let family = if config.vtep.is_ipv6() { AddressFamily::Inet6 } else { AddressFamily::Inet };
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let fd = socket(family, SockType::Datagram, flags, None).map_err(failed)?;
    if config.vtep.is_ipv6() {
        setsockopt(&fd, Ipv6V6Only, &true).map_err(failed)?;
    }
    Ok(fd)
}

fn bind_to(fd: &OwnedFd, vtep: IpAddr, port: u16) -> nix::Result<()> {
    bind(fd.as_raw_fd(), &SockaddrStorage::from(SocketAddr::new(vtep, port)))
}

fn bind_error(config: &UnderlayConfig, errno: Errno) -> UnderlayError {
    match errno {
        Errno::EADDRINUSE => UnderlayError::InUse { vtep: config.vtep, port: config.port },
        Errno::EADDRNOTAVAIL => UnderlayError::NotOurs(config.vtep),
        other => socket_error(config, other.into()),
    }
}

fn socket_error(config: &UnderlayConfig, source: io::Error) -> UnderlayError {
    UnderlayError::Socket { vtep: config.vtep, source }
}

#[cfg(test)]
pub(crate) mod tests;
