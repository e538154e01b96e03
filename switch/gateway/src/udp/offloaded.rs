//! Offloads busy UDP flows to kernel NAT ([`vswitch_fastpath::nat::datagrams`]). A flow is the traffic between a
//! container's port and a remote peer. The host socket stays open, and handles all datagrams that the eBPF programs cannot.
//!
//! At first, only inbound datagrams are offloaded. If one arrives that way, it proves that the host's NAT does not rewrite the
//! flow's addresses. Outbound datagrams are then offloaded too.

use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use vswitch_datapath::frame::headers::PROTOCOL_UDP;
use vswitch_datapath::gateway::dns;
use vswitch_datapath::gateway::egress::{Service, reach};
use vswitch_fastpath::nat::datagrams::OFFLOAD_LIFETIME;
use vswitch_fastpath::nat::{Connection, Sent, Translation};
use vswitch_proto::api::SocketReason;
use vswitch_proto::id::PortId;
use vswitch_sys::udp::Received;

use super::{CachedRoute, UdpMapping, peer};
use crate::datagram_socket::DatagramSocket;
use crate::offload::routes::UplinkRoute;
use crate::offload::{Offload, has_same_addresses, not_ready};
use crate::{Context, Flow, FlowKey, FlowTuple, Gateway, Io};

/// Number of datagrams that must be exchanged with a peer within `BUSY_WITHIN` before the flow is offloaded.
const BUSY_DATAGRAMS: usize = 32;
/// Time window in which a peer's datagrams are counted to decide whether to offload its flow.
const BUSY_WITHIN: Duration = Duration::from_secs(5);

/// Minimum age of a flow before it is offloaded. Conntrack applies its long UDP timeout only to flows older than 2 s. The extra
/// time allows for datagrams that were waiting in the socket.
const REMEMBERED_FROM: Duration = Duration::from_millis(2500);

/// Maximum number of offloaded flows per UDP port of a container.
const OFFLOADED_MAX: usize = 32;
/// Maximum number of peers per UDP port that are tracked as candidates for offloading.
const CANDIDATES_MAX: usize = 8;

/// Idle timeout of an offloaded UDP flow.
const IDLE_MAX: Duration = Duration::from_secs(60);
/// Offloading stops if the peer sends nothing for this long while the container is sending.
const SILENCE_MAX: Duration = Duration::from_secs(15);

/// Time to wait before offloading a flow again after a failure.
const PAUSE: Duration = Duration::from_secs(60);

/// Interval between checks of a newly offloaded flow, while the worker waits for its first inbound datagram.
const FIRST_CHECK: Duration = Duration::from_millis(20);
/// Maximum time to wait for the first inbound datagram of a newly offloaded flow. If none arrives, offloading has failed.
const FIRST_DATAGRAM_TIMEOUT: Duration = Duration::from_secs(1);
/// Normal interval between checks of an offloaded flow.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum time for a datagram to get through the host's network stack. After this time it is considered lost.
const TRANSIT_MAX: Duration = Duration::from_millis(500);

/// Index of the container's datagrams in the per-direction arrays.
const SENT: usize = 0;
/// Index of the remote peer's datagrams in the per-direction arrays.
const RECEIVED: usize = 1;

/// The offloaded flows, and the candidates for offloading, of one UDP port of a container.
#[derive(Debug, Default)]
pub(crate) struct OffloadedFlows {
    candidates: Vec<Candidate>,
    open: Vec<OffloadedFlow>,
    /// Why the last attempt to offload a flow failed.
    obstacle: Option<SocketReason>,
}

/// A remote peer whose traffic is counted to decide whether to offload its flow.
#[derive(Debug)]
struct Candidate {
    /// The container's own address.
    container: SocketAddr,
    route: CachedRoute,
    /// Number of datagrams in both directions since `since`.
    count: usize,
    /// Start of the counting window. It lies in the future while the peer is backing off after a failed offload.
    since: Instant,
    /// The [`epoch`](vswitch_fastpath::nat::Nat::epoch) of the host's routes and firewall during the counting window.
    epoch: u64,
    /// Time at which the socket last received a datagram from the peer. This proves that the host's firewall accepts the flow.
    received_at: Option<Instant>,
}

#[derive(Debug)]
struct OffloadedFlow {
    /// The remote peer of this offloaded flow.
    candidate: Candidate,
    translation: Translation,
    /// Traffic that bypassed the socket in each direction, as of the last check.
    sent: [Sent; 2],
    samples: [Samples; 2],
    renewed_at: Instant,
    /// Whether outbound datagrams are offloaded too, in addition to inbound datagrams.
    is_complete: bool,
    /// For each direction, the time of the last check that found new datagrams.
    active_at: [Instant; 2],
}

/// Tracks whether sample datagrams get through the host's firewall, in one direction. The eBPF programs periodically leave one
/// datagram of an offloaded flow to the host socket, so that the firewall and conntrack keep seeing the flow.
#[derive(Debug, Default)]
struct Samples {
    /// Whether any datagram has gone through the socket since the last check.
    have_passed: bool,
    /// Time of the first check at which the expected sample datagram had not arrived.
    missing_since: Option<Instant>,
}

impl Samples {
    /// Whether the datagram that the eBPF programs left to the host socket as a sample has got through the firewall. If so, the
    /// next sample can be scheduled.
    fn has_passed(&mut self, has_sent_keepalive: bool, now: Instant) -> bool {
        let have_passed = std::mem::take(&mut self.have_passed);
        let is_missing = has_sent_keepalive && !have_passed;
        self.missing_since = self.missing_since.or(Some(now)).filter(|_| is_missing);
        has_sent_keepalive && have_passed
    }

    /// Whether the sample datagram is overdue, which suggests that the host's firewall has started to drop the flow.
    fn is_lost(&self, now: Instant) -> bool {
        self.missing_since.is_some_and(|since| now.saturating_duration_since(since) >= TRANSIT_MAX)
    }
}

/// Result of the periodic check of an offloaded UDP flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CheckResult {
    Keep,
    /// Stop offloading the flow. It may be offloaded again immediately.
    Stop,
    /// Stop offloading the flow and back off, because another attempt would also fail.
    BackOff,
}

impl Candidate {
    fn is_old(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.since) > BUSY_WITHIN
    }

    fn add(&mut self, count: usize, now: Instant, epoch: u64) {
        if self.is_old(now) || self.epoch != epoch {
            (self.count, self.since) = (0, self.since.max(now));
            (self.epoch, self.received_at) = (epoch, None);
        }
        self.count += count;
    }

    /// Whether the container's replies to this peer can leave from `local`, the host address that the peer sent its datagram to.
    /// This is true unless the cached route specifies a different source address.
    fn answers_from(&self, local: Option<IpAddr>) -> bool {
        self.route.from.is_none() || self.route.from == local
    }

    /// Whether the flow should be offloaded now. This requires that the socket has just received a datagram from the peer.
    fn is_due(&self, now: Instant) -> bool {
        self.count >= BUSY_DATAGRAMS
            && self.received_at == Some(now)
            && now.saturating_duration_since(self.since) >= REMEMBERED_FROM
    }
}

impl OffloadedFlows {
    /// Returns why all datagrams are proxied, or `None` if at least one flow is offloaded.
    pub fn socket_reason(&self) -> Option<SocketReason> {
        let is_used = |flow: &OffloadedFlow| flow.is_complete && !flow.translation.has_ended();
        let are_used = self.open.iter().any(is_used);
        (!are_used).then(|| self.obstacle.unwrap_or(SocketReason::FewDatagrams))
    }

    /// Whether the flow to this peer is offloaded.
    pub fn has(&self, remote: SocketAddr) -> bool {
        self.open.iter().any(|flow| flow.candidate.route.to == remote)
    }

    fn find(&mut self, remote: SocketAddr) -> Option<&mut OffloadedFlow> {
        self.open.iter_mut().find(|flow| flow.candidate.route.to == remote)
    }

    fn find_candidate(&mut self, remote: SocketAddr) -> Option<&mut Candidate> {
        self.candidates.iter_mut().find(|candidate| candidate.route.to == remote)
    }

    /// Records `count` datagrams that the socket sent for the container.
    fn send(&mut self, container: SocketAddr, route: &CachedRoute, count: usize, now: Instant, epoch: u64) {
        if let Some(flow) = self.find(route.to) {
            flow.samples[SENT].have_passed = true;
        } else if let Some(candidate) = self.find_candidate(route.to) {
            candidate.add(count, now, epoch);
            (candidate.container, candidate.route) = (container, *route);
        } else {
            // Evict only expired candidates. Otherwise, with many peers, no candidate would be tracked long enough to be
            // offloaded.
            if self.candidates.len() == CANDIDATES_MAX {
                self.candidates.retain(|candidate| !candidate.is_old(now));
            }

            if self.candidates.len() < CANDIDATES_MAX {
                let route = *route;
                let candidate = Candidate { container, route, count, since: now, epoch, received_at: None };
                self.candidates.push(candidate);
            }
        }
    }

    /// Records `count` datagrams that the socket received.
    pub fn receive(&mut self, message: &Received, count: usize, now: Instant, epoch: u64) {
        let &Received { source, local, .. } = message;
        if let Some(flow) = self.find(source) {
            flow.samples[RECEIVED].have_passed = true;
            if !flow.candidate.answers_from(local) {
                // The client has switched to another address of this host, and expects replies from that address.
                self.end_to(source, now);
            }
        } else if let Some(candidate) = self.find_candidate(source)
            && candidate.answers_from(local)
        {
            candidate.add(count, now, epoch);
            candidate.received_at = Some(now);
        }
    }

    /// Removes and returns a candidate that is ready to be offloaded.
    fn next_due(&mut self, now: Instant) -> Option<Candidate> {
        let at = self.candidates.iter().position(|candidate| candidate.is_due(now))?;
        (self.open.len() < OFFLOADED_MAX).then(|| self.candidates.remove(at))
    }

    /// Postpones offloading a peer's flow until `until`.
    fn postpone(&mut self, candidate: Candidate, until: Instant) {
        self.candidates.truncate(CANDIDATES_MAX - 1);
        self.candidates.push(Candidate { count: 0, since: until, received_at: None, ..candidate });
    }

    fn end(&mut self, flow: OffloadedFlow, result: CheckResult, now: Instant) {
        // Errors cannot be handled here.
        let _ = flow.translation.remove();
        if result == CheckResult::BackOff {
            self.postpone(flow.candidate, now + PAUSE);
        }
    }

    /// Stops offloading the flow to this peer, if it is offloaded.
    pub(super) fn end_to(&mut self, remote: SocketAddr, now: Instant) {
        if let Some(at) = self.open.iter().position(|flow| flow.candidate.route.to == remote) {
            let flow = self.open.swap_remove(at);
            self.end(flow, CheckResult::Stop, now);
        }
    }
}

impl UdpMapping {
    /// Records that the socket sent `count` datagrams for the container over this route.
    pub(super) fn record_sent(
        &mut self,
        container: SocketAddr,
        route: &CachedRoute,
        count: usize,
        offload: &Offload,
        now: Instant,
    ) {
        // DNS is never offloaded, because each query gets only a single response.
        if route.to == route.seen
            && route.to.port() != dns::PORT
            && let Some(nat) = offload.nat().filter(|nat| nat.is_open())
        {
            self.offloaded.send(container, route, count, now, nat.epoch());
        }
    }

    /// Offloads a UDP flow if it has been busy recently and the host socket has just received a datagram from its peer.
    pub(super) fn try_offload(&mut self, key: FlowKey, io: &mut Io, offload: &mut Offload, cx: &Context<'_>) {
        let Some(candidate) = self.offloaded.next_due(cx.now) else { return };
        let opened = self.add_translation(&candidate, io, offload, cx);
        self.offloaded.obstacle = opened.as_ref().err().copied();
        let Ok(translation) = opened else {
            // Retry later. The external interface may have its eBPF program by then.
            return self.offloaded.postpone(candidate, cx.now + BUSY_WITHIN);
        };

        self.offloaded.open.push(OffloadedFlow {
            candidate,
            translation,
            sent: Default::default(),
            samples: Default::default(),
            renewed_at: cx.now,
            is_complete: false,
            active_at: [cx.now; 2],
        });
        io.scheduler.wake_at(key, cx.now + FIRST_CHECK);
    }

    /// Installs a translation in the kernel for inbound datagrams from a peer.
    ///
    /// # Errors
    /// The reason why the flow must stay proxied.
    fn add_translation(
        &self,
        candidate: &Candidate,
        io: &Io,
        offload: &mut Offload,
        cx: &Context<'_>,
    ) -> Result<Translation, SocketReason> {
        let &Candidate { container, route, epoch, .. } = candidate;
        let kernel = offload.open(io).ok_or(SocketReason::NotReady)?;
        let (port, network) = cx.tables.port(self.tuple.port).ok_or(SocketReason::NotReady)?;
        let gateway = network.gateway.ok_or(SocketReason::NotReady)?;

        let remote = route.to;
        kernel.check(cx, self.tuple.port, remote)?;
        // The eBPF programs deliver datagrams only to the port's own MAC address.
        if self.published.is_none() && port.mac != self.mac {
            return Err(SocketReason::Mac);
        }

        let own = route.from.map_or_else(|| own_address(remote), Ok).map_err(not_ready)?;
        let host = SocketAddr::new(own, self.sockets[route.socket].port());
        if kernel.is_taken(PROTOCOL_UDP, [host, remote], cx.now) {
            return Err(SocketReason::HostNat);
        }

        let is_published = self.published.is_some();
        let UplinkRoute { uplink, mtu, .. } = kernel.route(PROTOCOL_UDP, [host, remote], cx.now)?;
        let connection = Connection {
            port: self.tuple.port,
            container,
            remote,
            host,
            container_mac: port.mac,
            gateway_mac: gateway.mac,
            uplink,
            mtu,
            is_published,
            is_udp: true,
        };
        kernel.nat.add_datagrams(connection, epoch).map_err(not_ready)
    }

    pub fn has_offloaded_flows(&self) -> bool {
        !self.offloaded.open.is_empty()
    }

    /// Runs the periodic check of all offloaded flows, and stops offloading those that are idle or no longer allowed.
    pub(super) fn check_all(&mut self, key: FlowKey, io: &mut Io, offload: &mut Offload, cx: &Context<'_>) {
        for mut flow in std::mem::take(&mut self.offloaded.open) {
            self.count(&mut flow, io, cx.now);
            let result = self.check_flow(&mut flow, offload, cx);
            if result == CheckResult::Keep {
                let pause = if flow.is_complete { CHECK_INTERVAL } else { FIRST_CHECK };
                io.scheduler.wake_at(key, cx.now + pause);
                self.offloaded.open.push(flow);
            } else {
                // The flow continues through the socket.
                self.offloaded.end(flow, result, cx.now);
            }
        }
    }

    /// Updates the counters with an offloaded flow's traffic since the last check.
    fn count(&mut self, flow: &mut OffloadedFlow, io: &Io, now: Instant) {
        let Ok(sent) = flow.translation.sent() else { return };
        let before = std::mem::replace(&mut flow.sent, sent);
        let new = |at: usize| {
            let count = sent[at].packets.saturating_sub(before[at].packets);
            (count as usize, sent[at].bytes.saturating_sub(before[at].bytes) as usize)
        };

        let (count, bytes) = new(SENT);
        if count > 0 {
            self.usage.send(bytes, now);
            io.count_sent(count, bytes);
            flow.active_at[SENT] = now;
        }

        let (count, bytes) = new(RECEIVED);
        if count > 0 {
            self.usage.receive(bytes, now);
            io.count_received(count, bytes);
            flow.active_at[RECEIVED] = now;
        }
    }

    /// Decides whether a flow stays offloaded, once its counters have been updated. If it does, this renews the translation when
    /// due and schedules the next sample datagrams.
    fn check_flow(&self, flow: &mut OffloadedFlow, offload: &mut Offload, cx: &Context<'_>) -> CheckResult {
        let [sent_at, received_at] = flow.active_at;
        let silence = cx.now.saturating_duration_since(received_at);
        let idle = cx.now.saturating_duration_since(sent_at.max(received_at));
        if flow.translation.has_ended()
            || idle >= IDLE_MAX
            || !self.is_allowed(flow.translation.connection(), offload, cx)
        {
            return CheckResult::Stop;
        }

        if idle < silence && silence >= SILENCE_MAX {
            // The peer has gone silent. A port-based rule on the host may route the socket's datagrams differently than the
            // offloaded datagrams.
            return CheckResult::BackOff;
        }

        if !flow.is_complete {
            if flow.sent[RECEIVED].packets == 0 {
                let is_overdue = silence >= FIRST_DATAGRAM_TIMEOUT;
                return if is_overdue { CheckResult::BackOff } else { CheckResult::Keep };
            }

            // Wait until the container's port is drained, so that offloaded datagrams do not overtake queued frames.
            if !cx.switch.has_unread_frames(self.tuple.port) {
                if flow.translation.complete().is_err() {
                    return CheckResult::Stop;
                }
                flow.is_complete = true;
            }
        }

        let turns =
            [SENT, RECEIVED].map(|at| flow.samples[at].has_passed(flow.sent[at].has_sent_keepalive, cx.now));
        if flow.samples.iter().any(|samples| samples.is_lost(cx.now)) {
            return CheckResult::Stop;
        }
        if turns == [false; 2] && cx.now.saturating_duration_since(flow.renewed_at) < OFFLOAD_LIFETIME / 3 {
            return CheckResult::Keep;
        }

        flow.renewed_at = cx.now;
        // Look up the route again, because its MTU can change without notification. A different interface may need a different
        // source address.
        let interface = flow.translation.connection().uplink;
        let is_renewed = offload.kernel.as_mut().is_some_and(|kernel| {
            kernel.follow_route(&mut flow.translation, cx.now).is_ok()
                && flow.translation.connection().uplink == interface
                && flow.translation.renew(turns).is_ok()
        });
        if is_renewed { CheckResult::Keep } else { CheckResult::Stop }
    }

    /// Whether the current network rules and host configuration still allow this offloaded flow.
    fn is_allowed(&self, connection: &Connection, offload: &Offload, cx: &Context<'_>) -> bool {
        let Connection { remote, is_published, .. } = *connection;
        let Some((_, network)) = cx.tables.port(self.tuple.port) else { return false };
        has_same_addresses(connection, cx.tables)
            && (is_published
                || reach(cx.tables, network, remote.ip(), Service::Udp(remote.port())) == Ok(remote.ip()))
            && offload.kernel.as_ref().is_some_and(|kernel| kernel.check(cx, self.tuple.port, remote).is_ok())
    }

    /// Stops offloading all flows of this mapping, so that all datagrams use the socket again.
    pub fn stop_offloading_all(&mut self, io: &Io, now: Instant) {
        for mut flow in std::mem::take(&mut self.offloaded.open) {
            self.count(&mut flow, io, now);
            self.offloaded.end(flow, CheckResult::Stop, now);
        }
    }
}

/// Reopens the host sockets for a container's UDP flows that a previous daemon process had offloaded. The sockets use the same
/// UDP ports as before, so remote peers see no change.
pub(crate) fn take_over(gateway: &mut Gateway, cx: &Context<'_>, port: PortId) {
    for translation in gateway.offload.nat().map(|nat| nat.take_over_datagrams(port)).unwrap_or_default() {
        let Connection { container, remote, host, container_mac, is_published, .. } =
            *translation.connection();
        let _ = translation.remove();

        let tuple = FlowTuple { port, protocol: PROTOCOL_UDP, container, remote: None };
        if !is_published && gateway.flows.find(&tuple).is_none() {
            // If this fails, the container's next datagram opens a new socket.
            let Ok(socket) = DatagramSocket::open_udp(container.is_ipv6(), [host.port()]) else { continue };
            let mapping = UdpMapping::new(tuple, container_mac, vec![socket], cx.now);
            let _ = gateway.add_mapping(cx, Flow::Udp(Box::new(mapping)));
        }

        if let Some((_, Flow::Udp(mapping))) = gateway.flows.find(&tuple) {
            mapping.peers.add(peer(cx, remote));
            mapping.usage.record_peer_port(remote.port());
        }
    }
}

/// Returns the source address that the host uses to reach `remote`.
pub(crate) fn own_address(remote: SocketAddr) -> io::Result<IpAddr> {
    let any: SocketAddr = if remote.is_ipv4() { ([0; 4], 0).into() } else { ([0u16; 8], 0).into() };
    let socket = UdpSocket::bind(any)?;
    socket.connect(remote)?;
    Ok(socket.local_addr()?.ip())
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const ADDRESSES: [IpAddr; 2] =
        [IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), IpAddr::V4(Ipv4Addr::new(192, 0, 2, 2))];

    /// A simulated UDP port that exchanges one datagram with a single peer at each step.
    struct Exchange {
        offloaded: OffloadedFlows,
        route: CachedRoute,
        now: Instant,
    }

    impl Exchange {
        const STEP: Duration = Duration::from_millis(50);

        fn new() -> Exchange {
            let (now, to) = (Instant::now(), SocketAddr::from(([203, 0, 113, 1], 4500)));
            let route = CachedRoute { seen: to, from: Some(ADDRESSES[0]), to, socket: 0, until: now };
            Exchange { offloaded: OffloadedFlows::default(), route, now }
        }

        fn send(&mut self, epoch: u64) {
            self.now += Self::STEP;
            self.offloaded.send(([10, 0, 0, 2], 4500).into(), &self.route, 1, self.now, epoch);
        }

        /// Returns the number of steps until the flow is ready to be offloaded, or `None` if `most` steps are not enough. The
        /// peer sends to `local`.
        fn steps(&mut self, most: u32, epoch: u64, local: IpAddr) -> Option<u32> {
            let message = Received { source: self.route.to, local: Some(local), ..Received::NOTHING };
            (1..=most).find(|_| {
                self.send(epoch);
                self.offloaded.receive(&message, 1, self.now, epoch);
                self.offloaded.next_due(self.now).is_some()
            })
        }
    }

    /// Number of steps until conntrack applies its long timeout to a flow.
    const REMEMBERED: u32 = 51;

    #[test]
    fn offloading_is_due_when_a_datagram_arrives_that_tracking_remembers() {
        let mut exchange = Exchange::new();
        for _ in 0..200 {
            exchange.send(0);
            assert!(exchange.offloaded.next_due(exchange.now).is_none());
        }
        assert_eq!(Exchange::new().steps(200, 0, ADDRESSES[0]), Some(REMEMBERED));
    }

    #[test]
    fn datagrams_count_anew_when_rules_have_changed() {
        let mut exchange = Exchange::new();
        assert_eq!(exchange.steps(REMEMBERED - 1, 0, ADDRESSES[0]), None);
        assert_eq!(exchange.steps(200, 1, ADDRESSES[0]), Some(REMEMBERED));
    }

    #[test]
    fn a_client_that_is_answered_from_another_address_is_not_offloaded() {
        assert_eq!(Exchange::new().steps(200, 0, ADDRESSES[1]), None);
    }
}
