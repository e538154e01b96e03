//! Datagrams that the kernel translates, beside the socket of their port: those between a container and a remote end that exchange many
//! ([`vswitch_fastpath::nat::datagrams`]). Whatever does not fit is still for the socket.
//!
//! At first the kernel translates only the answers. When one has come in this way, the ends of the packets are the same on the wire as
//! here, so no rule of this host's NAT changes them. From then on it also translates what the container sends.

use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use vswitch_datapath::frame::headers::PROTOCOL_UDP;
use vswitch_datapath::gateway::clients::ClientAddresses;
use vswitch_datapath::gateway::dns;
use vswitch_datapath::gateway::egress::{Service, reach};
use vswitch_fastpath::nat::datagrams::LEASE;
use vswitch_fastpath::nat::{Connection, Sent, Translation};
use vswitch_proto::api::SocketReason;
use vswitch_proto::id::PortId;
use vswitch_sys::udp::Received;

use super::super::datagram_socket::DatagramSocket;
use super::super::translated_tcp::{UplinkRoute, not_ready};
use super::super::{Flow, FlowKey, FlowTuple, Io, TxContext, Uplink};
use super::{CachedRoute, UdpMapping, peer};

/// Number of datagrams to a remote end from which on a shortcut is worth its price, and the time within which they have to leave.
const MANY: usize = 32;
const MANY_WITHIN: Duration = Duration::from_secs(5);

/// Age of a flow from which on each datagram has connection tracking remember it for minutes. That is 2 s, and datagrams wait for their
/// socket.
const REMEMBERED_FROM: Duration = Duration::from_millis(2500);

/// Most shortcuts of a port, and most remote ends without one whose datagrams are counted.
const SHORTCUTS_MAX: usize = 32;
const CANDIDATES_MAX: usize = 8;

/// Time for which one may be idle, and for which the remote end may be silent while the container sends.
const IDLE_MAX: Duration = Duration::from_secs(60);
const SILENCE_MAX: Duration = Duration::from_secs(15);

/// Time for which a remote end gets none after one has failed.
const PAUSE: Duration = Duration::from_secs(60);

/// Time between two looks at a shortcut: at first, while an answer may come soon, and later.
const FIRST_LOOK: Duration = Duration::from_millis(20);
const FIRST_LOOKS_FOR: Duration = Duration::from_secs(1);
const LOOK: Duration = Duration::from_secs(1);

/// Longest time for which a datagram is on its way through this host.
const ON_WAY_MAX: Duration = Duration::from_millis(500);

/// Positions in all pairs here: the container's datagrams, and those of the remote end.
const SENT: usize = 0;
const RECEIVED: usize = 1;

/// The shortcuts of one port of a container.
#[derive(Debug, Default)]
pub(super) struct Shortcuts {
    candidates: Vec<Candidate>,
    open: Vec<Shortcut>,
    /// Why the last one that was due could not be opened.
    obstacle: Option<SocketReason>,
}

/// A remote end without a shortcut.
#[derive(Debug)]
struct Candidate {
    /// The container's own address.
    container: SocketAddr,
    route: CachedRoute,
    /// Datagrams in both directions since `since`.
    count: usize,
    /// Time since which they count; in the future if an earlier shortcut has failed.
    since: Instant,
    /// Epoch of this host's routes and rules since then, see [`epoch`](vswitch_fastpath::nat::Nat::epoch).
    epoch: u64,
    /// When the socket has got the last one of its datagrams: this host's firewall lets them pass.
    received_at: Option<Instant>,
}

#[derive(Debug)]
struct Shortcut {
    /// The remote end, for which it was opened.
    candidate: Candidate,
    translation: Translation,
    /// Datagrams beside the socket until the last look.
    sent: [Sent; 2],
    by_socket: [BySocket; 2],
    renewed_at: Instant,
    /// Whether the container's datagrams are translated, too.
    is_complete: bool,
    /// Time of the last look at which there were new datagrams of each.
    active_at: [Instant; 2],
}

/// Datagrams of one direction that take the way by the socket, one at each turn.
#[derive(Debug, Default)]
struct BySocket {
    /// Whether any have passed since the last look.
    have_passed: bool,
    /// Time of the first look at which the one that had its turn was missing.
    missing_since: Option<Instant>,
}

impl BySocket {
    /// Whether the one that had its turn has passed, so that it is the next one's.
    fn has_passed(&mut self, has_taken_turn: bool, now: Instant) -> bool {
        let have_passed = std::mem::take(&mut self.have_passed);
        let is_missing = has_taken_turn && !have_passed;
        self.missing_since = self.missing_since.or(Some(now)).filter(|_| is_missing);
        has_taken_turn && have_passed
    }

    /// Whether it is lost. This host's firewall may drop the flow by now.
    fn is_lost(&self, now: Instant) -> bool {
        self.missing_since.is_some_and(|since| now.saturating_duration_since(since) >= ON_WAY_MAX)
    }
}

/// Outcome of a look at a shortcut.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fate {
    Stays,
    /// The next one may begin at once.
    Ends,
    /// The next one would fail, too.
    Fails,
}

impl Candidate {
    fn is_old(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.since) > MANY_WITHIN
    }

    fn add(&mut self, count: usize, now: Instant, epoch: u64) {
        if self.is_old(now) || self.epoch != epoch {
            (self.count, self.since) = (0, self.since.max(now));
            (self.epoch, self.received_at) = (epoch, None);
        }
        self.count += count;
    }

    /// Whether the container's datagrams leave from the address that the remote end has sent to.
    fn answers_from(&self, local: Option<IpAddr>) -> bool {
        self.route.from.is_none() || self.route.from == local
    }

    /// Whether it shall have a shortcut, now that the socket has got one of its datagrams.
    fn is_due(&self, now: Instant) -> bool {
        self.count >= MANY
            && self.received_at == Some(now)
            && now.saturating_duration_since(self.since) >= REMEMBERED_FROM
    }
}

impl Shortcuts {
    /// Why the socket carries all datagrams; `None` if the kernel carries some.
    pub(super) fn socket_reason(&self) -> Option<SocketReason> {
        let is_used = |shortcut: &Shortcut| shortcut.is_complete && !shortcut.translation.has_ended();
        let are_used = self.open.iter().any(is_used);
        (!are_used).then(|| self.obstacle.unwrap_or(SocketReason::FewDatagrams))
    }

    /// Whether there is one to this remote end.
    pub(super) fn has(&self, remote: SocketAddr) -> bool {
        self.open.iter().any(|shortcut| shortcut.candidate.route.to == remote)
    }

    fn find(&mut self, remote: SocketAddr) -> Option<&mut Shortcut> {
        self.open.iter_mut().find(|shortcut| shortcut.candidate.route.to == remote)
    }

    fn find_candidate(&mut self, remote: SocketAddr) -> Option<&mut Candidate> {
        self.candidates.iter_mut().find(|candidate| candidate.route.to == remote)
    }

    /// Notes datagrams that the socket has sent for the container's address.
    fn send(&mut self, container: SocketAddr, route: &CachedRoute, count: usize, now: Instant, epoch: u64) {
        if let Some(shortcut) = self.find(route.to) {
            shortcut.by_socket[SENT].have_passed = true;
        } else if let Some(candidate) = self.find_candidate(route.to) {
            candidate.add(count, now, epoch);
            (candidate.container, candidate.route) = (container, *route);
        } else {
            // Those that are counted keep their place, or none of many remote ends would ever get a shortcut.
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

    /// Notes `count` datagrams that the socket has received.
    pub(super) fn receive(&mut self, message: &Received, count: usize, now: Instant, epoch: u64) {
        let &Received { source, local, .. } = message;
        if let Some(shortcut) = self.find(source) {
            shortcut.by_socket[RECEIVED].have_passed = true;
            if !shortcut.candidate.answers_from(local) {
                // The client uses another address of this host now, and expects answers from there.
                self.end_to(source, now);
            }
        } else if let Some(candidate) = self.find_candidate(source)
            && candidate.answers_from(local)
        {
            candidate.add(count, now, epoch);
            candidate.received_at = Some(now);
        }
    }

    /// Takes a remote end that shall have a shortcut.
    fn next_due(&mut self, now: Instant) -> Option<Candidate> {
        let at = self.candidates.iter().position(|candidate| candidate.is_due(now))?;
        (self.open.len() < SHORTCUTS_MAX).then(|| self.candidates.remove(at))
    }

    /// Lets a remote end wait for its next shortcut.
    fn put_off(&mut self, candidate: Candidate, until: Instant) {
        self.candidates.truncate(CANDIDATES_MAX - 1);
        self.candidates.push(Candidate { count: 0, since: until, received_at: None, ..candidate });
    }

    fn end(&mut self, shortcut: Shortcut, fate: Fate, now: Instant) {
        // Nothing can be done about an error.
        let _ = shortcut.translation.remove();
        if fate == Fate::Fails {
            self.put_off(shortcut.candidate, now + PAUSE);
        }
    }

    /// Ends the shortcut to a remote end, if there is one.
    fn end_to(&mut self, remote: SocketAddr, now: Instant) {
        if let Some(at) = self.open.iter().position(|shortcut| shortcut.candidate.route.to == remote) {
            let shortcut = self.open.swap_remove(at);
            self.end(shortcut, Fate::Ends, now);
        }
    }
}

impl UdpMapping {
    /// Notes that the socket has sent `count` datagrams of the container's address by this route.
    pub(super) fn note_sent(
        &mut self,
        container: SocketAddr,
        route: &CachedRoute,
        count: usize,
        io: &Io,
        now: Instant,
    ) {
        // Answers to queries come one by one.
        if route.to == route.seen
            && route.to.port() != dns::PORT
            && let Some(nat) = io.nat().filter(|nat| nat.is_open())
        {
            self.shortcuts.send(container, route, count, now, nat.epoch());
        }
    }

    /// Opens a shortcut to a remote end whose datagrams the socket has just received, if there were many lately.
    pub(super) fn shorten(&mut self, key: FlowKey, io: &mut Io, tx: &TxContext<'_>) {
        let Some(candidate) = self.shortcuts.next_due(tx.now) else { return };
        let opened = self.open_shortcut(&candidate, io, tx);
        self.shortcuts.obstacle = opened.as_ref().err().copied();
        let Ok(translation) = opened else {
            // The interface to there may be prepared by then.
            return self.shortcuts.put_off(candidate, tx.now + MANY_WITHIN);
        };
        self.shortcuts.open.push(Shortcut {
            candidate,
            translation,
            sent: Default::default(),
            by_socket: Default::default(),
            renewed_at: tx.now,
            is_complete: false,
            active_at: [tx.now; 2],
        });
        io.wake_at(key, tx.now + FIRST_LOOK);
    }

    /// Has the kernel translate the answers of a remote end.
    ///
    /// # Errors
    /// The reason why the socket has to carry all datagrams.
    fn open_shortcut(
        &self,
        candidate: &Candidate,
        io: &mut Io,
        tx: &TxContext<'_>,
    ) -> Result<Translation, SocketReason> {
        let &Candidate { container, route, epoch, .. } = candidate;
        io.open_translator();
        let translator = io.translator.as_mut().ok_or(SocketReason::NotReady)?;
        let (port, network) = tx.tables.port(self.tuple.port).ok_or(SocketReason::NotReady)?;
        let gateway = network.gateway.ok_or(SocketReason::NotReady)?;
        let remote = route.to;
        translator.check(tx, self.tuple.port, remote)?;
        // The kernel's programs give datagrams to no other MAC address.
        if self.published.is_none() && port.mac != self.mac {
            return Err(SocketReason::Mac);
        }
        let own = route.from.map_or_else(|| own_address(remote), Ok).map_err(not_ready)?;
        let host = SocketAddr::new(own, self.sockets[route.socket].port());
        if translator.is_taken(PROTOCOL_UDP, [host, remote], tx.now) {
            return Err(SocketReason::HostNat);
        }
        let is_published = self.published.is_some();
        let UplinkRoute { uplink, mtu, .. } = translator.route(PROTOCOL_UDP, [host, remote], tx.now)?;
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
        translator.nat().add_datagrams(connection, epoch).map_err(not_ready)
    }

    pub(in super::super) fn has_shortcuts(&self) -> bool {
        !self.shortcuts.open.is_empty()
    }

    /// Looks which shortcuts are used, and ends those that are not, or that rules forbid.
    pub(super) fn look_at_shortcuts(&mut self, key: FlowKey, io: &mut Io, tx: &TxContext<'_>) {
        for mut shortcut in std::mem::take(&mut self.shortcuts.open) {
            self.count(&mut shortcut, io, tx.now);
            let fate = self.judge(&mut shortcut, io, tx);
            if fate == Fate::Stays {
                io.wake_at(key, tx.now + if shortcut.is_complete { LOOK } else { FIRST_LOOK });
                self.shortcuts.open.push(shortcut);
            } else {
                // The socket goes on.
                self.shortcuts.end(shortcut, fate, tx.now);
            }
        }
    }

    /// Notes the use of a shortcut since the last look.
    fn count(&mut self, shortcut: &mut Shortcut, io: &Io, now: Instant) {
        let Ok(sent) = shortcut.translation.sent() else { return };
        let before = std::mem::replace(&mut shortcut.sent, sent);
        let new = |at: usize| {
            let count = sent[at].packets.saturating_sub(before[at].packets);
            (count as usize, sent[at].bytes.saturating_sub(before[at].bytes) as usize)
        };
        let (count, bytes) = new(SENT);
        if count > 0 {
            self.usage.send(bytes, now);
            io.count_sent(count, bytes);
            shortcut.active_at[SENT] = now;
        }
        let (count, bytes) = new(RECEIVED);
        if count > 0 {
            self.usage.receive(bytes, now);
            io.count_received(count, bytes);
            shortcut.active_at[RECEIVED] = now;
        }
    }

    /// Judges a shortcut whose use was noted, and gives the next turns by the socket.
    fn judge(&self, shortcut: &mut Shortcut, io: &mut Io, tx: &TxContext<'_>) -> Fate {
        let [sent_at, received_at] = shortcut.active_at;
        let silence = tx.now.saturating_duration_since(received_at);
        let idle = tx.now.saturating_duration_since(sent_at.max(received_at));
        if shortcut.translation.has_ended()
            || idle >= IDLE_MAX
            || !self.is_allowed(shortcut.translation.connection(), io, tx)
        {
            return Fate::Ends;
        }
        if idle < silence && silence >= SILENCE_MAX {
            // The socket's datagrams may take another way, by a rule of this host for their ports.
            return Fate::Fails;
        }
        if !shortcut.is_complete {
            if shortcut.sent[RECEIVED].packets == 0 {
                return if silence < FIRST_LOOKS_FOR { Fate::Stays } else { Fate::Fails };
            }
            // What the container sends next would overtake frames that wait.
            if !has_waiting_frames(self.tuple.port, tx) {
                if shortcut.translation.complete().is_err() {
                    return Fate::Ends;
                }
                shortcut.is_complete = true;
            }
        }
        let turns = [SENT, RECEIVED]
            .map(|at| shortcut.by_socket[at].has_passed(shortcut.sent[at].has_taken_turn, tx.now));
        if shortcut.by_socket.iter().any(|by_socket| by_socket.is_lost(tx.now)) {
            return Fate::Ends;
        }
        if turns == [false; 2] && tx.now.saturating_duration_since(shortcut.renewed_at) < LEASE / 3 {
            return Fate::Stays;
        }
        shortcut.renewed_at = tx.now;
        // The MTU of the route changes without an event. Another interface may need another address.
        let uplink = shortcut.translation.connection().uplink;
        let is_renewed = io.translator.as_mut().is_some_and(|translator| {
            translator.follow_route(&mut shortcut.translation, tx.now).is_ok()
                && shortcut.translation.connection().uplink == uplink
                && shortcut.translation.renew(turns).is_ok()
        });
        if is_renewed { Fate::Stays } else { Fate::Ends }
    }

    /// Whether rules, and the host, still allow a shortcut as it is.
    fn is_allowed(&self, connection: &Connection, io: &mut Io, tx: &TxContext<'_>) -> bool {
        let Connection { container, remote, gateway_mac, container_mac, is_published, .. } = *connection;
        let Some((port, network)) = tx.tables.port(self.tuple.port) else { return false };
        let has_gateway = network.gateway.is_some_and(|gateway| gateway.mac == gateway_mac);
        let is_reached = if is_published {
            let seen = ClientAddresses { client: remote.ip(), container: container.ip() };
            ClientAddresses::new(remote.ip(), self.tuple.port, tx.tables) == Some(seen)
        } else {
            reach(tx.tables, network, remote.ip(), Service::Udp(remote.port())) == Ok(remote.ip())
        };
        has_gateway
            && port.mac == container_mac
            && is_reached
            && io
                .translator
                .as_mut()
                .is_some_and(|translator| translator.check(tx, self.tuple.port, remote).is_ok())
    }

    /// Ends the shortcut to a remote end that this host may not or cannot send to.
    pub(super) fn refuse(&mut self, remote: SocketAddr, now: Instant) {
        self.shortcuts.end_to(remote, now);
    }

    /// Has the socket send and receive all again.
    pub(in super::super) fn end_shortcuts(&mut self, io: &Io, now: Instant) {
        for mut shortcut in std::mem::take(&mut self.shortcuts.open) {
            self.count(&mut shortcut, io, now);
            self.shortcuts.end(shortcut, Fate::Ends, now);
        }
    }
}

/// Opens the sockets of a port's datagrams anew that passed beside those of an earlier process. Remote ends see the same port.
pub(in super::super) fn take_over(uplink: &mut Uplink, tx: &TxContext<'_>, port: PortId) {
    for translation in uplink.io.nat().map(|nat| nat.take_over_datagrams(port)).unwrap_or_default() {
        let Connection { container, remote, host, container_mac, is_published, .. } =
            *translation.connection();
        let _ = translation.remove();
        let tuple = FlowTuple { port, protocol: PROTOCOL_UDP, container, remote: None };
        if !is_published && uplink.find(&tuple).is_none() {
            // Without a socket, the container's next datagram opens one.
            let Ok(socket) = DatagramSocket::open_udp(container.is_ipv6(), [host.port()]) else { continue };
            let mapping = UdpMapping::new(tuple, container_mac, vec![socket], tx.now);
            let _ = uplink.add_mapping(tx, tuple, Flow::Udp(Box::new(mapping)));
        }
        if let Some((_, Flow::Udp(mapping), _)) = uplink.find(&tuple) {
            mapping.peers.add(peer(tx, remote));
            mapping.usage.note_peer_port(remote.port());
        }
    }
}

/// Whether a worker has yet to read frames of a container.
fn has_waiting_frames(port: PortId, tx: &TxContext<'_>) -> bool {
    let Some(link) = tx.output.get(port) else { return false };
    let mut polled = [PollFd::new(link.tap.as_fd(), PollFlags::POLLIN)];
    poll(&mut polled, PollTimeout::ZERO).is_ok_and(|ready| ready > 0)
}

/// Address of this host from which it sends to another one.
pub(super) fn own_address(remote: SocketAddr) -> io::Result<IpAddr> {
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

    /// A port whose container exchanges a datagram with one remote end at each step.
    struct Exchange {
        shortcuts: Shortcuts,
        route: CachedRoute,
        now: Instant,
    }

    impl Exchange {
        const STEP: Duration = Duration::from_millis(50);

        fn new() -> Exchange {
            let (now, to) = (Instant::now(), SocketAddr::from(([203, 0, 113, 1], 4500)));
            let route = CachedRoute { seen: to, from: Some(ADDRESSES[0]), to, socket: 0, until: now };
            Exchange { shortcuts: Shortcuts::default(), route, now }
        }

        fn send(&mut self, epoch: u64) {
            self.now += Self::STEP;
            self.shortcuts.send(([10, 0, 0, 2], 4500).into(), &self.route, 1, self.now, epoch);
        }

        /// Returns the number of steps until a shortcut is due, if these are enough. The remote end sends to `local`.
        fn steps(&mut self, most: u32, epoch: u64, local: IpAddr) -> Option<u32> {
            let message = Received { source: self.route.to, local: Some(local), ..Received::NOTHING };
            (1..=most).find(|_| {
                self.send(epoch);
                self.shortcuts.receive(&message, 1, self.now, epoch);
                self.shortcuts.next_due(self.now).is_some()
            })
        }
    }

    /// Steps until connection tracking remembers a flow for minutes.
    const REMEMBERED: u32 = 51;

    #[test]
    fn a_shortcut_is_due_when_a_datagram_arrives_that_tracking_remembers() {
        let mut exchange = Exchange::new();
        for _ in 0..200 {
            exchange.send(0);
            assert!(exchange.shortcuts.next_due(exchange.now).is_none());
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
    fn a_client_that_is_answered_from_another_address_gets_no_shortcut() {
        assert_eq!(Exchange::new().steps(200, 0, ADDRESSES[1]), None);
    }
}
