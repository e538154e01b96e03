//! Refuses clients of a published TCP port while the container is not listening on it.
//!
//! The host's kernel completes the handshake for a listening socket on its own. A client would therefore be accepted first, and
//! reset only when the container refuses the connection. Programs such as `wait-for-it` would wrongly conclude that the service
//! is ready. To prevent this, an eBPF socket filter *holds* the client's SYN and passes it to the worker ([`HeldSyns`]). The
//! worker then sends the container a probe SYN from the address that the connection would use:
//!
//! - If the container refuses with a reset or an ICMP error, the client gets the same response.
//! - If the container accepts, the worker resets the probe connection, which the server application never sees. It then passes
//!   the client's SYN back to the socket through the loopback interface.
//! - If the container does not respond, the client gets no response either.
//!
//! A SYN that is passed back traverses the host's firewall twice. For this reason, remote clients are held only until the
//! container accepts a connection, and again after it refuses one. Clients on this host are always held, unless they connect at a
//! high rate.
//!
//! Connections that use kernel NAT need no probe, because the container answers their SYNs itself. Without the privileges for
//! eBPF and raw sockets, no client is held.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use nix::sys::epoll::{EpollEvent, EpollFlags};
use vswitch_datapath::forward::tables::Map;
use vswitch_datapath::gateway::tcp::segment::{ACK, RST, SYN, Segment, Seq, TcpAddresses};
use vswitch_fastpath::Unsupported;
use vswitch_fastpath::first_packets::{FirstPacket, HeldSyns, Hold, UNSEALED};
use vswitch_sys::bpf::Program;

use super::super::super::share::Cost;
use super::super::translated_tcp::clients::{self, ClientSyn};
use super::super::{Flow, FlowKey, FlowTuple, HELD_SYNS, Io, TxContext, Uplink};
use super::ReservedEnds;

/// Maximum number of SYNs handled before other flows are served.
const BURST: usize = 16;

/// Maximum number of unanswered probe SYNs per worker. Above this limit, listening sockets accept clients without first probing
/// the container.
const PROBES_MAX: usize = 1024;

/// Time after which an unanswered probe expires. If the client retransmits its SYN, a new probe is sent.
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);

/// Maximum number of SYNs from clients on this host that are held for a probe per [`WINDOW`], while the container is listening.
const HELD_PER_WINDOW: u32 = 16;
const WINDOW: Duration = Duration::from_secs(1);

/// Time within which the listening socket is expected to accept a local client after the worker has reinjected the client's SYN.
/// It is shorter than the client's one-second retransmission timeout.
const ACCEPTED_WITHIN: Duration = Duration::from_millis(300);

/// The worker-wide state for probing containers before their published TCP ports accept a client.
pub(in super::super) struct Screener {
    held: HeldSyns,
    /// The flows of the listening sockets, by socket cookie.
    listeners: Map<u64, FlowKey>,
    probes: Map<FlowTuple, Probe>,
}

/// A probe SYN that was sent to the container on behalf of a client.
struct Probe {
    listener: FlowKey,
    addresses: TcpAddresses,
    /// The client's SYN, starting at its IP header.
    packet: Vec<u8>,
    seq: Seq,
    expires_at: Instant,
    /// Whether the probe was resent because the container still had an older connection with the same addresses.
    is_repeated: bool,
    _reserved: ReservedEnds,
}

/// Decides, for one listening socket, which client SYNs are held until the container has answered a probe.
#[derive(Debug)]
pub(super) struct Screening {
    cookie: u64,
    /// Whether the container accepted the most recent connection attempt with a known outcome.
    has_server: bool,
    /// Start of the current [`WINDOW`], and the number of probes sent in it.
    window: (Instant, u32),
    /// A local client whose SYN the worker has reinjected, and the time by which the listening socket should have accepted it.
    awaited: Option<(SocketAddr, Instant)>,
    /// Whether a reinjected SYN failed to reach the listening socket, which happens if the host's NAT rewrites it. Holding the
    /// SYNs of further local clients would then delay each connection by a second.
    loses_released: bool,
    /// Time at which the last probe expires.
    probes_until: Option<Instant>,
}

impl Screener {
    pub(super) fn filter(&self, hold: Hold) -> &Program {
        self.held.filter(hold)
    }
}

impl Screening {
    pub(super) fn new(cookie: u64, has_server: bool, now: Instant) -> Screening {
        Screening {
            cookie,
            has_server,
            window: (now, 0),
            awaited: None,
            loses_released: false,
            probes_until: None,
        }
    }

    pub(super) fn has_server(&self) -> bool {
        self.has_server
    }

    pub(super) fn register(&self, key: FlowKey, io: &mut Io) {
        if let Some(screener) = &mut io.screener {
            screener.listeners.insert(self.cookie, key);
        }
    }

    pub(super) fn leave(&self, io: &mut Io) {
        if let Some(screener) = &mut io.screener
            && let Some(key) = screener.listeners.remove(&self.cookie)
        {
            screener.probes.retain(|_, probe| probe.listener != key);
        }
    }

    /// Returns which client SYNs the listening socket's filter should hold and pass to the worker, or `None` if no client needs a
    /// probe. `translates` is true if the worker also needs the SYNs that are eligible for kernel NAT.
    pub(super) fn hold(&self, translates: bool, now: Instant) -> Option<Hold> {
        if !self.has_server {
            return Some(Hold::All);
        }
        let holds_local = !self.loses_released && self.busy_until(now).is_none();
        holds_local.then_some(if translates { Hold::LocalAndSealed } else { Hold::Local })
    }

    fn busy_until(&self, now: Instant) -> Option<Instant> {
        let (start, count) = self.window;
        Some(start + WINDOW).filter(|end| count >= HELD_PER_WINDOW && now < *end)
    }

    /// Returns the next time at which the worker must update the probing state of the listening socket, even if the socket has no
    /// events.
    pub(super) fn deadline(&self, now: Instant) -> Option<Instant> {
        let times = [self.busy_until(now), self.awaited.map(|(_, at)| at), self.probes_until];
        times.into_iter().flatten().filter(|at| *at > now).min()
    }

    /// Removes the probes that have expired.
    pub(super) fn expire_probes(&mut self, io: &mut Io, now: Instant) {
        if self.probes_until.take_if(|until| *until <= now).is_some()
            && let Some(screener) = &mut io.screener
        {
            screener.probes.retain(|_, probe| now < probe.expires_at);
        }
    }

    fn note_probe(&mut self, now: Instant) {
        let (start, count) = self.window;
        self.window = if now < start + WINDOW { (start, count + 1) } else { (now, 1) };
        self.probes_until = Some(now + PROBE_TIMEOUT);
    }

    pub(super) fn note_accepted(&mut self, client: SocketAddr) {
        self.awaited.take_if(|(awaited, _)| *awaited == client);
    }

    /// Records that the accept queue is empty. If a reinjected SYN has not produced a connection by its deadline, it is
    /// considered lost.
    pub(super) fn note_empty_backlog(&mut self, now: Instant) {
        self.loses_released |= self.awaited.take_if(|(_, at)| *at <= now).is_some();
    }
}

impl Io {
    /// Sets up the probing of containers before published ports accept a client, if this process has the required privileges.
    pub(super) fn open_screener(&mut self) {
        if self.screener.is_some() || self.raw_sender().is_none() {
            return;
        }
        let event = EpollEvent::new(EpollFlags::EPOLLIN | EpollFlags::EPOLLET, HELD_SYNS);
        let opened = HeldSyns::open().and_then(|held| {
            let added = self.epoll.add(&held, event).map_err(std::io::Error::from);
            added.map(|()| held).map_err(Unsupported::from)
        });
        match opened {
            Ok(held) => {
                self.screener = Some(Screener { held, listeners: Map::default(), probes: Map::default() });
            }
            Err(error) => {
                tracing::debug!(%error, "published ports will accept clients even if the container is not listening");
            }
        }
    }

    /// Cancels the probe with this flow tuple, if there is one.
    pub(super) fn cancel_probe(&mut self, tuple: &FlowTuple) {
        self.take_probe(tuple);
    }

    fn take_probe(&mut self, tuple: &FlowTuple) -> Option<Probe> {
        self.screener.as_mut()?.probes.remove(tuple)
    }

    fn send_probe(&mut self, tx: &TxContext<'_>, tuple: FlowTuple, probe: Probe) {
        let syn = Segment { seq: probe.seq, flags: SYN, window: u16::MAX, ..Segment::default() };
        self.write_segment(tx, tuple.port, &probe.addresses, &syn);
        if let Some(screener) = &mut self.screener {
            screener.probes.insert(tuple, probe);
        }
    }
}

/// Handles the SYNs that listening sockets have held. Returns whether more may be waiting.
pub(in super::super) fn serve(uplink: &mut Uplink, tx: &TxContext<'_>, round: u64) -> bool {
    for _ in 0..BURST {
        let Some(screener) = &mut uplink.io.screener else { return false };
        let Some(mut syn) = screener.held.take() else { return false };
        let listener = screener.listeners.get(&syn.socket).copied();
        uplink.io.cost = Cost::ASKED;
        let is_translated = syn.interface != UNSEALED && clients::translate_client(uplink, tx, &syn);
        if !is_translated && listener.and_then(|key| begin_probe(uplink, tx, key, &syn)).is_none() {
            uplink.io.release_syn(&mut syn.packet);
        }
        if let Some(flow) = listener.and_then(|key| uplink.flows.get(key)) {
            uplink.io.scheduler.charge(flow.tuple().port, uplink.io.cost, round);
        }
    }
    true
}

/// Sends a probe to find out whether the container accepts a client. Returns `None` if the socket should accept the client
/// without a probe.
fn begin_probe(uplink: &mut Uplink, tx: &TxContext<'_>, listener: FlowKey, held: &FirstPacket) -> Option<()> {
    let ClientSyn { client, host, segment, .. } = ClientSyn::parse(&held.packet)?;
    let (Flow::Listen(port), io) = uplink.flow(listener)? else { return None };
    if port.screening.has_server && !tx.tables.outside.is_host(client.ip()) {
        return None;
    }
    // The listener's filter or timer may need an update.
    io.reschedule(listener, EpollFlags::empty());
    let probes = &mut io.screener.as_mut()?.probes;
    if probes.len() >= PROBES_MAX {
        probes.retain(|_, probe| tx.now < probe.expires_at);
    }
    if probes.len() >= PROBES_MAX {
        // This looks like a SYN flood, which the kernel's SYN cookies handle better.
        port.screening.has_server = true;
        return None;
    }
    port.screening.note_probe(tx.now);
    let mut ends = port.ends_of(client, || Some(host), io, tx)?;
    let reserved = ends.reserve(uplink, tx).ok()?;
    let tuple = reserved.tuple;
    let probe = Probe {
        listener,
        addresses: ends.addresses,
        packet: held.packet.clone(),
        seq: segment.seq,
        expires_at: tx.now + PROBE_TIMEOUT,
        is_repeated: false,
        _reserved: reserved,
    };
    uplink.io.send_probe(tx, tuple, probe);
    Some(())
}

/// Handles a segment from a container that matches no flow. Returns whether it was the response to a probe.
pub(in super::super) fn take_answer(
    uplink: &mut Uplink,
    tx: &TxContext<'_>,
    tuple: FlowTuple,
    answer: &Segment,
) -> bool {
    if !answer.has(ACK) {
        return false;
    }
    let Some(mut probe) = uplink.io.take_probe(&tuple) else { return false };
    let is_for_probe = answer.ack == probe.seq + 1;
    if is_for_probe && answer.has(RST) {
        note_refusal(uplink, probe.listener);
        uplink.io.refuse_syn(&probe.packet);
        return true;
    }
    if let Some(reset) = answer.refusal(0) {
        uplink.io.write_segment(tx, tuple.port, &probe.addresses, &reset);
    }
    if !is_for_probe && !probe.is_repeated {
        // The container still had an older connection with the same addresses. The reset has cleared it, so probe again.
        uplink.io.send_probe(tx, tuple, Probe { is_repeated: true, ..probe });
        return true;
    }
    let client = ClientSyn::parse(&probe.packet).map(|syn| syn.client);
    if let Some((Flow::Listen(port), io)) = uplink.flow(probe.listener) {
        port.screening.has_server = true;
        let local = client.filter(|client| tx.tables.outside.is_host(client.ip()));
        port.screening.awaited = port.screening.awaited.or(local.zip(Some(tx.now + ACCEPTED_WITHIN)));
        // Update the filter now, so that the next client is not held unnecessarily.
        port.renew_filter(io, tx.now);
        io.reschedule(probe.listener, EpollFlags::empty());
    }
    uplink.io.release_syn(&mut probe.packet);
    true
}

/// Removes a probe that the container refused with an ICMP error. Returns the host address that the client connected to, and the
/// client's address.
pub(in super::super) fn take_error(uplink: &mut Uplink, tuple: &FlowTuple) -> Option<[SocketAddr; 2]> {
    let probe = uplink.io.take_probe(tuple)?;
    note_refusal(uplink, probe.listener);
    ClientSyn::parse(&probe.packet).map(|syn| [syn.host, syn.client])
}

/// Records that the container refused a client. Until the container accepts a probe, the SYNs of all new clients are held.
pub(in super::super) fn note_refusal(uplink: &mut Uplink, listener: FlowKey) {
    if let Some((Flow::Listen(port), io)) = uplink.flow(listener) {
        (port.screening.has_server, port.screening.loses_released) = (false, false);
        port.renew_filter(io, Instant::now());
    }
}
