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
//!
//! For a port with several [replicas](super::replicas), the opposite applies. The socket accepts clients without a probe, because
//! another replica may serve them. A connection uses kernel NAT only after a probe, because the container's reset would reach the
//! client directly.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use nix::sys::epoll::EpollFlags;
use vswitch_datapath::budget::Cost;
use vswitch_datapath::forward::DropReason;
use vswitch_datapath::gateway::tcp::segment::{ACK, RST, SYN, Segment, Seq, TcpAddresses};
use vswitch_datapath::tables::Map;
use vswitch_fastpath::Unsupported;
use vswitch_fastpath::first_packets::{FirstPacket, HeldSyns, Hold, UNTAGGED_SYN};

use crate::flow_io::HELD_SYNS;
use crate::offload::tcp::inbound;
use crate::offload::tcp::inbound::ClientSyn;
use crate::tcp::published::{Listeners, ReservedAddresses};
use crate::{Context, Flow, FlowKey, FlowTuple, Gateway, Io};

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
pub(crate) struct Prober {
    pub(super) held: HeldSyns,
    /// The flows of the listening sockets, by socket cookie.
    listeners: Map<u64, FlowKey>,
    probes: Map<FlowTuple, Probe>,
}

/// A probe SYN that was sent to the container on behalf of a client.
pub(super) struct Probe {
    listener: FlowKey,
    addresses: TcpAddresses,
    syn: FirstPacket,
    /// Whether the client uses kernel NAT if the container accepts the probe.
    offloads: bool,
    seq: Seq,
    expires_at: Instant,
    /// Whether the probe was resent because the container still had an older connection with the same addresses.
    is_repeated: bool,
    reserved: ReservedAddresses,
}

/// Decides, for one listening socket, which client SYNs are held until the container has answered a probe.
#[derive(Debug)]
pub(crate) struct ProbeState {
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

impl ProbeState {
    pub fn new(cookie: u64, has_server: bool, now: Instant) -> ProbeState {
        ProbeState {
            cookie,
            has_server,
            window: (now, 0),
            awaited: None,
            loses_released: false,
            probes_until: None,
        }
    }

    pub fn has_server(&self) -> bool {
        self.has_server
    }

    pub fn register(&self, key: FlowKey, listeners: &mut Listeners) {
        if let Some(prober) = &mut listeners.prober {
            prober.listeners.insert(self.cookie, key);
        }
    }

    pub fn unregister(&self, listeners: &mut Listeners) {
        if let Some(prober) = &mut listeners.prober
            && let Some(key) = prober.listeners.remove(&self.cookie)
        {
            prober.probes.retain(|_, probe| probe.listener != key);
        }
    }

    /// Returns which client SYNs the listening socket's filter should hold and pass to the worker, or `None` if no client needs a
    /// probe. `offloads` is true if the worker also needs the SYNs that are eligible for kernel NAT.
    pub fn hold(&self, offloads: bool, now: Instant) -> Option<Hold> {
        if !self.has_server {
            return Some(Hold::All);
        }
        let holds_local = !self.loses_released && self.busy_until(now).is_none();
        holds_local.then_some(if offloads { Hold::LocalAndTagged } else { Hold::Local })
    }

    fn busy_until(&self, now: Instant) -> Option<Instant> {
        let (start, count) = self.window;
        Some(start + WINDOW).filter(|end| count >= HELD_PER_WINDOW && now < *end)
    }

    /// Returns the next time at which the worker must update the probing state of the listening socket, even if the socket has no
    /// events.
    pub fn deadline(&self, now: Instant) -> Option<Instant> {
        let times = [self.busy_until(now), self.awaited.map(|(_, at)| at), self.probes_until];
        times.into_iter().flatten().filter(|at| *at > now).min()
    }

    /// Removes the probes that have expired.
    pub fn expire_probes(&mut self, listeners: &mut Listeners, now: Instant) {
        if self.probes_until.take_if(|until| *until <= now).is_some()
            && let Some(prober) = &mut listeners.prober
        {
            prober.probes.retain(|_, probe| now < probe.expires_at);
        }
    }

    fn record_probe(&mut self, now: Instant) {
        let (start, count) = self.window;
        self.window = if now < start + WINDOW { (start, count + 1) } else { (now, 1) };
        self.probes_until = Some(now + PROBE_TIMEOUT);
    }

    pub fn record_accepted(&mut self, client: SocketAddr) {
        self.awaited.take_if(|(awaited, _)| *awaited == client);
    }

    /// Records that the accept queue is empty. If a reinjected SYN has not produced a connection by its deadline, it is
    /// considered lost.
    pub fn record_empty_backlog(&mut self, now: Instant) {
        self.loses_released |= self.awaited.take_if(|(_, at)| *at <= now).is_some();
    }
}

impl Listeners {
    /// Sets up the probing of containers before published ports accept a client, if this process has the required privileges.
    pub fn open_prober(&mut self, io: &mut Io) {
        if self.prober.is_some() || io.raw_sender().is_none() {
            return;
        }
        let opened = HeldSyns::open()
            .and_then(|held| io.poll(&held, HELD_SYNS).map(|()| held).map_err(Unsupported::from));
        match opened {
            Ok(held) => {
                self.prober = Some(Prober { held, listeners: Map::default(), probes: Map::default() });
            }
            Err(error) => {
                tracing::debug!(%error, "published ports will accept clients even if the container is not listening");
            }
        }
    }

    pub(super) fn remove_probe(&mut self, tuple: &FlowTuple) -> Option<Probe> {
        self.prober.as_mut()?.probes.remove(tuple)
    }

    fn send_probe(&mut self, io: &mut Io, cx: &Context<'_>, tuple: FlowTuple, probe: Probe) {
        let syn = Segment { seq: probe.seq, flags: SYN, window: u16::MAX, ..Segment::default() };
        io.write_segment(cx, tuple.port, &probe.addresses, &syn);
        if let Some(prober) = &mut self.prober {
            prober.probes.insert(tuple, probe);
        }
    }
}

/// Handles the SYNs that listening sockets have held. Returns whether more may be waiting.
pub(crate) fn serve(gateway: &mut Gateway, cx: &Context<'_>, round: u64) -> bool {
    for _ in 0..BURST {
        let Some(prober) = &mut gateway.listeners.prober else { return false };
        let Some(mut syn) = prober.held.take() else { return false };
        let listener = prober.listeners.get(&syn.socket).copied();
        gateway.io.cost = Cost::REQUEST;
        let is_offloaded = syn.interface != UNTAGGED_SYN && offload_client(gateway, cx, &syn);
        if !is_offloaded && listener.and_then(|key| begin_probe(gateway, cx, key, &syn, false)).is_none() {
            gateway.io.release_syn(&mut syn.packet);
        }
        if let Some(flow) = listener.and_then(|key| gateway.flows.get(key)) {
            gateway.io.scheduler.charge(flow.tuple().port, gateway.io.cost, round);
        }
    }
    true
}

/// Sets up kernel NAT for a client, after a probe if its port has other replicas. Returns false if the listening socket must accept
/// the client instead.
pub(crate) fn offload_client(gateway: &mut Gateway, cx: &Context<'_>, syn: &FirstPacket) -> bool {
    let listener = gateway.listeners.prober.as_ref().and_then(|prober| prober.listeners.get(&syn.socket));
    let Some(&listener) = listener.filter(|listener| has_replica(gateway, **listener)) else {
        return inbound::offload_client(gateway, cx, syn);
    };
    let is_probed = begin_probe(gateway, cx, listener, syn, true).is_some();
    if !is_probed {
        inbound::pause(gateway, listener, None, cx.now);
    }
    is_probed
}

fn has_replica(gateway: &Gateway, listener: FlowKey) -> bool {
    matches!(gateway.flows.get(listener), Some(Flow::Listen(port)) if port.has_replica(&gateway.listeners))
}

/// Sends a probe to find out whether the container accepts a client. Returns `None` if the socket should accept the client
/// without a probe.
fn begin_probe(
    gateway: &mut Gateway,
    cx: &Context<'_>,
    listener: FlowKey,
    held: &FirstPacket,
    offloads: bool,
) -> Option<()> {
    let ClientSyn { client, host, segment, .. } = ClientSyn::parse(&held.packet)?;
    let Flow::Listen(port) = gateway.flows.get_mut(listener)? else { return None };
    if !offloads && port.probing.has_server && !cx.tables.outside.is_host(client.ip()) {
        return None;
    }

    // The listener's filter or timer may need an update.
    if !offloads || port.probing.probes_until.is_none() {
        gateway.io.scheduler.schedule(listener, EpollFlags::empty());
    }

    if !offloads && port.has_replica(&gateway.listeners) {
        return None;
    }
    if gateway.listeners.replicas.prefers_other(port.listens_at, port.tuple.port, None, cx.tables) {
        return None;
    }

    let probes = &mut gateway.listeners.prober.as_mut()?.probes;
    if probes.len() >= PROBES_MAX {
        probes.retain(|_, probe| cx.now < probe.expires_at);
    }
    if probes.len() >= PROBES_MAX {
        // This looks like a SYN flood, which the kernel's SYN cookies handle better.
        port.probing.has_server = true;
        return None;
    }

    port.probing.record_probe(cx.now);
    let mut ends = port.addresses_for(client, || Some(host), &gateway.io, cx)?;
    // The client has retransmitted its SYN, so the container does not answer.
    if offloads && gateway.listeners.remove_probe(&ends.tuple()).is_some() {
        return None;
    }

    let reserved = ends.reserve(gateway, cx).ok()?;
    let tuple = reserved.tuple;
    let probe = Probe {
        listener,
        addresses: ends.addresses,
        syn: held.clone(),
        offloads,
        seq: segment.seq,
        expires_at: cx.now + PROBE_TIMEOUT,
        is_repeated: false,
        reserved,
    };

    gateway.listeners.send_probe(&mut gateway.io, cx, tuple, probe);
    Some(())
}

/// Handles a segment from a container that matches no flow. Returns whether it was the response to a probe.
pub(crate) fn handle_response(
    gateway: &mut Gateway,
    cx: &Context<'_>,
    tuple: FlowTuple,
    answer: &Segment,
) -> bool {
    if !answer.has(ACK) {
        return false;
    }

    let Some(mut probe) = gateway.listeners.remove_probe(&tuple) else { return false };
    let is_for_probe = answer.ack == probe.seq + 1;
    if is_for_probe && answer.has(RST) {
        if let Some(refused) = handle_refusal(gateway, probe) {
            gateway.io.refuse_syn(&refused.packet);
        }
        return true;
    }

    if let Some(reset) = answer.refusal(0) {
        gateway.io.write_segment(cx, tuple.port, &probe.addresses, &reset);
    }
    if !is_for_probe && !probe.is_repeated {
        // The container still had an older connection with the same addresses. The reset has cleared it, so probe again.
        gateway.listeners.send_probe(&mut gateway.io, cx, tuple, Probe { is_repeated: true, ..probe });
        return true;
    }

    if probe.offloads {
        // The connection reserves its addresses itself.
        drop(probe.reserved);
        if !inbound::offload_client(gateway, cx, &probe.syn) {
            gateway.io.release_syn(&mut probe.syn.packet);
        }
        return true;
    }

    let client = ClientSyn::parse(&probe.syn.packet).map(|syn| syn.client);
    if let Some(Flow::Listen(port)) = gateway.flows.get_mut(probe.listener) {
        port.probing.has_server = true;
        let local = client.filter(|client| cx.tables.outside.is_host(client.ip()));
        port.probing.awaited = port.probing.awaited.or(local.zip(Some(cx.now + ACCEPTED_WITHIN)));
        // Update the filter now, so that the next client is not held unnecessarily.
        port.renew_filter(&gateway.listeners, &gateway.offload, cx.now);
        gateway.io.scheduler.schedule(probe.listener, EpollFlags::empty());
    }

    gateway.io.release_syn(&mut probe.syn.packet);
    true
}

/// Removes a probe that the container refused with an ICMP error. If the error must be forwarded, returns the host address that the
/// client connected to, and the client's address.
pub(crate) fn handle_error(
    gateway: &mut Gateway,
    tuple: &FlowTuple,
) -> Result<Option<[SocketAddr; 2]>, DropReason> {
    let probe = gateway.listeners.remove_probe(tuple).ok_or(DropReason::EgressUnknown)?;
    let refused = handle_refusal(gateway, probe);
    Ok(refused.and_then(|refused| ClientSyn::parse(&refused.packet).map(|syn| [syn.host, syn.client])))
}

/// Lets the listening socket accept the client of a refused probe, if another replica may serve it. Otherwise, returns the client's
/// SYN, which the caller must refuse.
fn handle_refusal(gateway: &mut Gateway, mut probe: Probe) -> Option<FirstPacket> {
    record_refusal(gateway, probe.listener);
    if !has_replica(gateway, probe.listener) {
        return Some(probe.syn);
    }
    inbound::pause(gateway, probe.listener, None, Instant::now());
    gateway.io.release_syn(&mut probe.syn.packet);
    None
}

/// Records that the container refused a client. Until the container accepts a probe, the SYNs of all new clients are held.
pub(crate) fn record_refusal(gateway: &mut Gateway, listener: FlowKey) {
    if let Some(Flow::Listen(port)) = gateway.flows.get_mut(listener) {
        (port.probing.has_server, port.probing.loses_released) = (false, false);
        port.renew_filter(&gateway.listeners, &gateway.offload, Instant::now());
    }
}
