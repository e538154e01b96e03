//! Decides whether a translated connection is *offloaded*, so that its packets bypass the host's network stack.
//!
//! A connection that is not offloaded keeps its addresses. The worker sends the container's packets through a raw socket, and receives the
//! remote end's through the reservation ([`strays`](super::strays)). Every packet then passes the host's firewall and routing, and the
//! connection stalls, resumes or is reset when one of the host's own would be.
//!
//! A connection is offloaded only while both of these hold:
//!
//! 1. The host is plain and so is the connection's route ([`Translator::obstacle`]).
//! 2. The firewall passes its packets. Either the ruleset cannot drop established connections at all, or one packet in each direction has
//!    passed it since it last changed. The handshake supplies these for a new connection, and a keepalive probe for an idle one.

use std::io::ErrorKind;
use std::time::{Duration, Instant};

use vswitch_datapath::frame::headers::PROTOCOL_TCP;
use vswitch_fastpath::nat::Connection;
use vswitch_fastpath::nat::policy::Assessment;
use vswitch_proto::api::SocketReason;

use super::super::{After, Io, TxContext};
use super::{State, TranslatedFlow, Translator};

/// Time for which a connection waits for its address of this host. It often comes back with the network that had it.
const ADDRESS_AWAITED_FOR: Duration = Duration::from_secs(10);

/// Minimum interval between two updates of a conntrack entry. Most connections end before the first one.
const TRACK_EVERY: Duration = Duration::from_secs(1);

/// Timeout of the conntrack entry.
const TRACKED_FOR: Duration = Duration::from_secs(120);

/// Number of keepalive probes after a change of the firewall, and the pause between them. Linux answers at most two a second.
const PROBES: u8 = 3;
const PROBE_PAUSE: Duration = Duration::from_millis(600);

#[derive(Debug, Clone, Copy)]
pub(super) enum Direction {
    Outbound,
    Inbound,
}

/// The state of a connection's conntrack entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Entry {
    /// Conntrack has seen only the packets that passed the host.
    Untouched,
    /// An earlier process maintained the entry, which may have expired since.
    Inherited,
    UpdatedAt(Instant),
    /// The entry was deleted, or the firewall began to track connections only later. It treats the next packet as a new connection.
    Missing,
    /// The host's NAT has given the addresses to another connection.
    Taken,
}

#[derive(Debug)]
pub(super) struct Offload {
    /// The state in the kernel.
    is_offloaded: bool,
    /// Why the host or the route is not plain.
    obstacle: Option<SocketReason>,
    /// The version of the firewall against which the connection was last checked.
    firewall_generation: Option<u64>,
    /// For each [`Direction`], whether a packet has yet to pass the firewall.
    is_unverified: [bool; 2],
    /// Received packets are ignored until the queue has been drained under this generation of the firewall.
    counts_from_generation: u64,
    probes_left: u8,
    probed_at: Option<Instant>,
    entry: Entry,
    address_missing_since: Option<Instant>,
}

impl Offload {
    /// Returns the state of a connection that an earlier process has left, which is yet to be checked.
    pub(super) fn inherited(is_offloaded: bool) -> Offload {
        Offload {
            is_offloaded,
            obstacle: None,
            firewall_generation: None,
            is_unverified: [!is_offloaded; 2],
            counts_from_generation: 0,
            probes_left: 0,
            probed_at: None,
            // One that was not offloaded may have lost its entry to a ban.
            entry: if is_offloaded { Entry::Inherited } else { Entry::Untouched },
            address_missing_since: None,
        }
    }

    /// Returns why the connection is not offloaded, or `None` if it is.
    pub(super) fn reason(&self) -> Option<SocketReason> {
        self.obstacle.or(self.is_unverified.contains(&true).then_some(SocketReason::Blocked))
    }

    /// Whether the container was asked for a packet that is to become a keepalive probe. Only the container knows the flow label and the
    /// timestamps that the remote end expects.
    pub(super) fn is_probing(&self) -> bool {
        self.probed_at.is_some() && self.is_unverified.contains(&true)
    }

    /// Returns the time of the next probe, if there will be one.
    pub(super) fn next_probe_at(&self) -> Option<Instant> {
        self.probed_at.filter(|_| self.probes_left > 0 && self.is_probing()).map(|at| at + PROBE_PAUSE)
    }

    fn verify_again(&mut self, generation: u64, probes: u8) {
        (self.is_unverified, self.counts_from_generation) = ([true; 2], generation);
        (self.probes_left, self.probed_at) = (probes, None);
    }
}

impl TranslatedFlow {
    /// Prepares for a handshake. To be called before the first packet is passed on.
    pub(super) fn begin_handshake(&mut self, translator: &mut Translator) {
        let remote = self.translation.connection().remote;
        let policy = translator.policy();
        let assessment = policy.for_tcp(remote);
        self.offload = Offload {
            obstacle: assessment.obstacle.as_ref().map(|obstacle| obstacle.reason),
            firewall_generation: Some(policy.firewall_generation),
            is_unverified: [assessment.may_drop; 2],
            entry: Entry::Untouched,
            ..Offload::inherited(self.offload.is_offloaded)
        };
        self.apply_offload();
    }

    /// Checks the connection against the host's current routes and firewall. It ends only if the worker cannot carry it either.
    pub(super) fn check_host(&mut self, io: &mut Io, tx: &TxContext<'_>) -> After {
        let Some(translator) = &mut io.translator else { return After::Keep };
        let Connection { remote, uplink, .. } = *self.translation.connection();
        if self.follow_route(translator, tx) == After::End {
            return After::End;
        }
        let policy = translator.policy();
        let (generation, may_drop) = (policy.firewall_generation, policy.for_tcp(remote).may_drop);
        // Rules can match on the interface.
        let is_changed = self.offload.firewall_generation.replace(generation) != Some(generation)
            || self.translation.connection().uplink != uplink;
        let is_due = match self.offload.entry {
            Entry::UpdatedAt(at) => tx.now >= at + TRACK_EVERY,
            _ => tx.now >= self.opened_at + TRACK_EVERY,
        };
        if is_changed || is_due || self.offload.obstacle.is_some() {
            self.update_entry(translator, tx.now);
        }
        match self.offload.entry {
            Entry::Taken => return After::End,
            Entry::Missing if is_changed => self.verify_as_new(generation),
            _ if is_changed && may_drop => self.offload.verify_again(generation, PROBES),
            _ if is_changed => self.offload.is_unverified = [false; 2],
            _ => {}
        }
        self.apply_offload();
        self.probe(io, tx);
        After::Keep
    }

    /// Looks up the route, and notes whether the programs can use it.
    fn follow_route(&mut self, translator: &mut Translator, tx: &TxContext<'_>) -> After {
        let Connection { host, remote, uplink, .. } = *self.translation.connection();
        if !tx.tables.outside.is_host(host.ip()) {
            self.offload.obstacle = Some(SocketReason::Route);
            let since = *self.offload.address_missing_since.get_or_insert(tx.now);
            let is_replaced = tx.now >= since + ADDRESS_AWAITED_FOR && translator.reaches(remote, tx.now);
            return if is_replaced { After::End } else { After::Keep };
        }
        self.offload.address_missing_since = None;
        let route = translator.find_route(PROTOCOL_TCP, [host, remote], tx.now);
        self.offload.obstacle =
            match route.map(|route| (route, translator.obstacle(PROTOCOL_TCP, remote, route))) {
                // The kernel ignores the ports of a raw socket's packets when it applies routing rules and IPsec policies.
                Err(SocketReason::PortRule) | Ok((_, Some(SocketReason::Ipsec))) => return After::End,
                Err(SocketReason::NotReady) => self.offload.obstacle,
                Err(reason) => Some(reason),
                // After a restart, the old program stays attached until we replace it.
                Ok((route, Some(SocketReason::NotReady))) if route.uplink == uplink => self.offload.obstacle,
                Ok((_, obstacle)) => obstacle,
            };
        if let Ok(route) = route {
            if self.offload.obstacle.is_some() {
                self.apply_offload();
            }
            // After an error, the next check tries again.
            let _ = self.translation.set_way(route.uplink, route.mtu);
        }
        After::Keep
    }

    /// Makes sure that conntrack accepts a packet that is about to pass the host, although it has missed earlier ones.
    pub(super) fn require_entry(&mut self, translator: &mut Translator, now: Instant) {
        if matches!(self.offload.entry, Entry::Untouched | Entry::Inherited) {
            self.update_entry(translator, now);
        }
    }

    /// Keeps the conntrack entry in the state that it would have for a connection of the host itself.
    fn update_entry(&mut self, translator: &mut Translator, now: Instant) {
        let connection = *self.translation.connection();
        let Connection { host, remote, .. } = connection;
        let policy = translator.policy();
        let Assessment { is_stateful, has_nat, .. } = *policy.for_tcp(remote);
        let generation = policy.firewall_generation;
        // A retransmitted SYN must not count as established.
        if self.translation.sent().is_ok_and(|[_, remote]| remote.packets == 0) {
            return;
        }
        let tracking = if is_stateful { Some(&mut translator.tracking) } else { translator.tracking(now) };
        let Some(tracking) = tracking else { return };
        // Creating an entry would let the connection skip the rules for new connections. Without such rules, only NAT needs an entry.
        let may_create = if is_stateful { self.offload.entry == Entry::Inherited } else { has_nat };
        let updated = tracking.establish(client_and_server(&connection), TRACKED_FOR, may_create);
        self.offload.entry = match updated.map_err(|error| error.kind()) {
            Ok(()) => Entry::UpdatedAt(now),
            Err(ErrorKind::AlreadyExists) => Entry::Taken,
            Err(ErrorKind::NotFound) if tracking.is_translated(PROTOCOL_TCP, [host, remote]) => Entry::Taken,
            Err(ErrorKind::NotFound) if !is_stateful => Entry::Untouched,
            Err(ErrorKind::NotFound) => {
                if self.offload.entry != Entry::Missing {
                    self.verify_as_new(generation);
                }
                Entry::Missing
            }
            Err(_) => self.offload.entry,
        };
    }

    /// Lets the firewall judge a connection that conntrack does not know. A client gets no probe, which the firewall would take for a
    /// connection of the host to that client.
    fn verify_as_new(&mut self, generation: u64) {
        let probes = if self.is_published() { 0 } else { PROBES };
        self.offload.verify_again(generation, probes);
    }

    /// Deletes the conntrack entry of a closed connection, with which the next one between the same ends would count as established.
    /// Returns whether such an entry existed while the firewall is stateful.
    pub(super) fn delete_entry(&mut self, translator: &mut Translator) -> bool {
        if !matches!(self.offload.entry, Entry::UpdatedAt(_)) {
            return false;
        }
        self.offload.entry = Entry::Untouched;
        let connection = self.translation.connection();
        // After an error, the entry expires by itself.
        let is_deleted = translator.tracking.delete(client_and_server(connection)).is_ok();
        is_deleted && translator.policy().for_tcp(connection.remote).is_stateful
    }

    /// Asks the container for a packet if a probe is due, see [`Offload::is_probing`].
    fn probe(&mut self, io: &mut Io, tx: &TxContext<'_>) {
        let offload = &mut self.offload;
        let is_due = offload.probed_at.is_none_or(|at| tx.now >= at + PROBE_PAUSE);
        if is_due
            && offload.probes_left > 0
            && offload.reason() == Some(SocketReason::Blocked)
            && State::of(&self.sent) != State::Connecting
        {
            (offload.probes_left, offload.probed_at) = (offload.probes_left - 1, Some(tx.now));
            self.write_question(&self.sent, io, tx);
        }
    }

    /// Notes that a packet other than the first has passed the host's firewall.
    pub(super) fn note_passed(&mut self, direction: Direction, translator: &mut Translator, now: Instant) {
        let may_be_outdated = matches!(direction, Direction::Inbound)
            && translator.drained_generation < self.offload.counts_from_generation;
        if may_be_outdated || !std::mem::take(&mut self.offload.is_unverified[direction as usize]) {
            return;
        }
        if self.offload.reason().is_none() && !matches!(self.offload.entry, Entry::UpdatedAt(_)) {
            self.update_entry(translator, now);
        }
        self.apply_offload();
    }

    fn apply_offload(&mut self) {
        let is_offloaded = self.offload.reason().is_none();
        if is_offloaded != self.offload.is_offloaded && self.translation.set_offloaded(is_offloaded).is_ok() {
            self.offload.is_offloaded = is_offloaded;
        }
    }
}

/// Returns the ends of a connection on the wire, starting with the one that opened it.
fn client_and_server(connection: &Connection) -> [std::net::SocketAddr; 2] {
    let Connection { host, remote, is_published, .. } = *connection;
    if is_published { [remote, host] } else { [host, remote] }
}
