//! Refuses the clients of a published TCP port on which the container does not listen.
//!
//! The host's kernel completes the handshake of a listening socket by itself, so a client would be accepted first and reset when the
//! container refuses. Programs such as `wait-for-it` would then take the service for ready. To prevent that, an eBPF filter on the socket
//! hands the client's SYN to the worker ([`HeldSyns`]), which sends the container a SYN from the address that the connection would have:
//!
//! - If the container refuses with a reset or an ICMP error, the client gets the same.
//! - If it accepts, the worker resets this probe, which the server never sees, and passes the client's SYN back to the socket through
//!   the loopback interface.
//! - If it does not answer, the client gets no answer either.
//!
//! A SYN that is passed back goes through the host's firewall twice. Therefore clients on other hosts are only held until the container
//! has accepted one, and again after it has refused one. Clients on this host are also held in between, unless they are many.
//!
//! Connections that the kernel translates need no probe, since the container answers their SYNs itself. Without the privileges for eBPF
//! and raw sockets, no client is held.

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

/// Maximum number of SYNs that are handled before other flows have their turn.
const BURST: usize = 16;

/// Maximum number of a worker's probes that wait for an answer. Beyond that, sockets accept their clients unscreened.
const PROBES_MAX: usize = 1024;

/// Time after which an unanswered probe is forgotten. A client that retransmits its SYN causes another one.
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);

/// Maximum number of this host's clients that are held within [`WINDOW`] while the port has a server.
const HELD_PER_WINDOW: u32 = 16;
const WINDOW: Duration = Duration::from_secs(1);

/// Time within which the socket accepts a client on this host after its SYN was passed back. It is shorter than the second after which
/// the client retransmits.
const ACCEPTED_WITHIN: Duration = Duration::from_millis(300);

/// The state that all listening sockets of a worker share.
pub(in super::super) struct Screener {
    held: HeldSyns,
    /// Listening sockets by their cookies.
    listeners: Map<u64, FlowKey>,
    probes: Map<FlowTuple, Probe>,
}

/// A SYN that the container has been sent in place of a client's.
struct Probe {
    listener: FlowKey,
    addresses: TcpAddresses,
    /// The client's SYN, from its IP header on.
    packet: Vec<u8>,
    seq: Seq,
    expires_at: Instant,
    /// Whether it was sent a second time, because the container remembered an older connection.
    is_repeated: bool,
    _reserved: ReservedEnds,
}

/// Decides which clients of one listening socket are held.
#[derive(Debug)]
pub(super) struct Screening {
    cookie: u64,
    /// Whether the container accepted the last client about which anything is known.
    has_server: bool,
    /// Start of the present [`WINDOW`], and the number of probes in it.
    window: (Instant, u32),
    /// A client on this host whose SYN was passed back, and the time by which the socket should have accepted it.
    awaited: Option<(SocketAddr, Instant)>,
    /// Whether such a SYN was lost, as happens if the host's NAT has changed it. Holding further ones would delay each by a second.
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

    /// The clients to hold. `translates`: the worker also takes the SYNs of connections that the kernel can translate.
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

    /// The next time at which the socket has to be served without an event.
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

    /// Notes that all waiting clients were accepted.
    pub(super) fn note_empty_backlog(&mut self, now: Instant) {
        self.loses_released |= self.awaited.take_if(|(_, at)| *at <= now).is_some();
    }
}

impl Io {
    /// Prepares the screening of clients, if this process has the privileges.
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
                tracing::debug!(%error, "published ports accept clients before their containers do");
            }
        }
    }

    /// Forgets the probe with these ends, if there is one.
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

/// Handles SYNs that sockets have handed over. Returns whether there may be more.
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

/// Asks the container whether it accepts a client. `None` if the socket is to accept the client without that.
fn begin_probe(uplink: &mut Uplink, tx: &TxContext<'_>, listener: FlowKey, held: &FirstPacket) -> Option<()> {
    let ClientSyn { client, host, segment, .. } = ClientSyn::parse(&held.packet)?;
    let (Flow::Listen(port), io) = uplink.flow(listener)? else { return None };
    if port.screening.has_server && !tx.tables.outside.is_host(client.ip()) {
        return None;
    }
    // Its filter or its timer may have to change.
    io.reschedule(listener, EpollFlags::empty());
    let probes = &mut io.screener.as_mut()?.probes;
    if probes.len() >= PROBES_MAX {
        probes.retain(|_, probe| tx.now < probe.expires_at);
    }
    if probes.len() >= PROBES_MAX {
        // The kernel's SYN cookies cope better with a flood.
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

/// Handles a container's segment that belongs to no flow. Returns whether it answers a probe.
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
        // The reset has made the container forget an older connection with the same ends.
        uplink.io.send_probe(tx, tuple, Probe { is_repeated: true, ..probe });
        return true;
    }
    let client = ClientSyn::parse(&probe.packet).map(|syn| syn.client);
    if let Some((Flow::Listen(port), io)) = uplink.flow(probe.listener) {
        port.screening.has_server = true;
        let local = client.filter(|client| tx.tables.outside.is_host(client.ip()));
        port.screening.awaited = port.screening.awaited.or(local.zip(Some(tx.now + ACCEPTED_WITHIN)));
        // The next client must not be held because of the old filter.
        port.renew_filter(io, tx.now);
        io.reschedule(probe.listener, EpollFlags::empty());
    }
    uplink.io.release_syn(&mut probe.packet);
    true
}

/// Ends the probe that a container has refused with an ICMP error. Returns the address that the client connects to, and the client's.
pub(in super::super) fn take_error(uplink: &mut Uplink, tuple: &FlowTuple) -> Option<[SocketAddr; 2]> {
    let probe = uplink.io.take_probe(tuple)?;
    note_refusal(uplink, probe.listener);
    ClientSyn::parse(&probe.packet).map(|syn| [syn.host, syn.client])
}

/// Notes that the container has refused a client of a listening socket, which holds all clients from now on.
pub(in super::super) fn note_refusal(uplink: &mut Uplink, listener: FlowKey) {
    if let Some((Flow::Listen(port), io)) = uplink.flow(listener) {
        (port.screening.has_server, port.screening.loses_released) = (false, false);
        port.renew_filter(io, Instant::now());
    }
}
