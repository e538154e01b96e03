//! Checks that a peer answers by UDP, and chooses the path to it. Only echo replies count as evidence.
//!
//! Each *candidate* gets echo requests, at an interval that follows the peer's [`Pace`]. Frames take the best candidate that answers:
//!
//! 1. The *usual path* leads from many source ports to the peer's advertised address, so that several workers share the flows.
//! 2. A *single-port path* leaves from the port on which this node receives, and so passes NAT and stateful firewalls. It leads to the
//!    advertised address, or to the source of the peer's requests.
//! 3. A relay. A nearer one is better than a distant one.
//!
//! A worse kind of path becomes a candidate when the better kinds have not answered for two seconds. The better kinds are still probed.
//! The NAT flags only suggest which candidates to try: a path that carries frames stays until it fails, or until a better one answers.
//! The exception is a peer that offers another address in a key exchange, because it has closed its former socket.
//!
//! A node behind NAT keeps its router's mappings open only towards the relays. Its pairs with all other nodes are *sparse*: they always
//! have the relays as candidates, and cost almost nothing while they are idle. The first frames for the node behind NAT then take a
//! relay, until that node has opened a direct path.

use std::cmp::Reverse;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use vswitch_proto::id::NodeId;

use super::activity::Pace;
use super::backoff::Backoff;
use super::path::{ECHO_DELAY_MAX, ROUTINE_ECHO_DELAY};
use super::relay::{RELAYS_MAX, Relay};
use super::table::Target;

/// Maximum number of candidates: two paths to the offered address, a source address, the relays, and the path in use.
pub(super) const CANDIDATES_MAX: usize = 4 + RELAYS_MAX;

/// Interval between requests while frames go unanswered.
pub(super) const UNANSWERED_INTERVAL: Duration = Duration::from_secs(2);
/// Interval between requests while frames are answered.
const ACTIVE_INTERVAL: Duration = Duration::from_secs(10);
/// Interval between the requests that keep a router's mapping open. Some routers forget a mapping after 30 seconds.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(25);
/// Interval between the other requests to an idle peer.
pub(super) const IDLE_INTERVAL: Duration = Duration::from_secs(120);
/// Interval between the requests to a dormant peer.
pub(super) const DORMANT_INTERVAL: Duration = Duration::from_secs(3600);
/// Time without a reply after which the next kind of path is tried too. That path is then ready when the current one has failed.
const FALLBACK_DELAY: Duration = Duration::from_secs(2);
/// Time for which a pair keeps its single-port path after a node has stopped being behind NAT. Its firewall may be open only briefly.
const PROBATION: Duration = Duration::from_secs(600);
/// Difference in round-trip time that never justifies a change of the relay.
const NEARER_MIN: Duration = Duration::from_millis(5);
/// Time for which a request may go unanswered before its candidate has failed.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(4);
/// Time without a reply after which an address is forgotten, because it may belong to another machine by then.
const FORGET_TIMEOUT: Duration = Duration::from_secs(60);

/// Flag in the sequence numbers of these requests, which distinguishes them from those of MTU discovery.
pub(super) const CANDIDATE_FLAG: u64 = 1 << 63;

/// The addresses that may lead to a peer.
#[derive(Debug, Clone, Copy)]
pub(super) struct Ways<'a> {
    pub(super) peer: NodeId,
    pub(super) is_peer_behind_nat: bool,
    pub(super) is_behind_nat: bool,
    pub(super) is_sparse: bool,
    pub(super) is_peer_relay: bool,
    pub(super) relays: &'a [Relay],
}

impl Ways<'_> {
    fn crosses_nat(&self) -> bool {
        self.is_behind_nat || self.is_peer_behind_nat
    }
}

/// How this node learned of a candidate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Origin {
    /// The address in the key exchange of a reachable peer. It is used if no candidate answers.
    Public,
    /// The address in the key exchange of a peer behind NAT. It answers only if both nodes share a private network.
    Private,
    /// The source address of a request from the peer. Anyone can forge it, so it is used only after it has answered.
    Source,
    /// A relay. It is used only if no direct path answers.
    Relay(NodeId),
}

/// The state of a candidate, with the time at which it began to wait for a reply or got one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PathState {
    /// The candidate is new, and has not answered yet.
    Unconfirmed { since: Instant },
    /// The latest request was answered.
    Working { answered_at: Instant },
    /// The candidate was working, and a request awaits its reply.
    Probing { since: Instant },
    /// No request was answered within [`ANSWER_TIMEOUT`].
    Failed { since: Instant },
}

#[derive(Debug, Clone, Copy)]
struct Candidate {
    /// Sequence number of all requests to this candidate. Newer candidates have higher numbers.
    sequence: u64,
    origin: Origin,
    target: Target,
    state: PathState,
    /// Timer for repeating an unanswered request.
    timer: Backoff,
    /// Time of the first unanswered request.
    asked_at: Option<Instant>,
    /// The last two round-trip times. A lost request inflates one of them.
    round_trips: [Duration; 2],
    /// Whether the candidate remains only because frames take it.
    is_retired: bool,
    /// Whether the next poll sends a request, whatever the timer says.
    is_prompted: bool,
}

impl Candidate {
    fn is_usual(&self) -> bool {
        !self.target.crosses_nat
    }

    fn has_failed(&self) -> bool {
        matches!(self.state, PathState::Failed { .. })
    }

    fn relay(&self) -> Option<NodeId> {
        if let Origin::Relay(node) = self.origin { Some(node) } else { None }
    }

    fn is_usable(&self) -> bool {
        matches!(self.state, PathState::Working { .. } | PathState::Probing { .. })
    }

    /// Returns the time of the next request.
    fn due(&self, pace: Pace, interval_max: Duration) -> Instant {
        let interval = match (pace, self.origin, self.is_usable()) {
            // Each node must notice the loss of its relay by itself, even if it only answers frames.
            (Pace::Active, Origin::Relay(_), true) => UNANSWERED_INTERVAL,
            // A private address that does not answer probably belongs to another machine.
            (Pace::Active, ..) | (Pace::Unanswered, Origin::Private, false) => ACTIVE_INTERVAL,
            (Pace::Unanswered, ..) => UNANSWERED_INTERVAL,
            // Only the node that opened a mapping refreshes it. Relayed packets use the mappings towards the relay.
            (Pace::Idle, Origin::Public, _) | (_, Origin::Private, true) => KEEPALIVE_INTERVAL,
            (Pace::Idle, ..) => IDLE_INTERVAL,
            (Pace::Dormant, ..) => DORMANT_INTERVAL,
        };
        let interval = interval.min(interval_max);

        match self.state {
            PathState::Working { answered_at } => answered_at + interval,
            PathState::Unconfirmed { .. } | PathState::Probing { .. } => self.timer.due(ECHO_DELAY_MAX),
            PathState::Failed { .. } => self.timer.due(interval),
        }
    }

    /// Advances the state. `reply` is the arrival time of a new reply.
    fn advance(&mut self, now: Instant, reply: Option<Instant>) {
        if let Some(arrival) = reply
            && let Some(asked_at) = self.asked_at.take()
        {
            self.round_trips = [arrival.saturating_duration_since(asked_at), self.round_trips[0]];
        }

        self.state = match self.state {
            // After a pause of this node, an old reply must not postpone the keepalive that opens its router again.
            _ if let Some(arrival) = reply => {
                PathState::Working { answered_at: now.min(arrival + ECHO_DELAY_MAX) }
            }
            PathState::Unconfirmed { since } | PathState::Probing { since }
                if now >= since + ANSWER_TIMEOUT =>
            {
                PathState::Failed { since }
            }
            unchanged => unchanged,
        };
    }

    /// Records that a request is sent.
    fn ask(&mut self, now: Instant) {
        if matches!(self.state, PathState::Working { .. }) {
            self.check(now);
            self.timer.postpone_at_least(now, ROUTINE_ECHO_DELAY);
        } else {
            self.timer.postpone(now);
        }
        self.asked_at.get_or_insert(now);
        self.is_prompted = false;
    }

    fn check(&mut self, now: Instant) {
        self.timer = Backoff::starting_at(now);
        self.asked_at.take_if(|asked_at| now >= *asked_at + ECHO_DELAY_MAX);
        if matches!(self.state, PathState::Working { .. }) {
            self.state = PathState::Probing { since: now };
        }
    }
}

#[derive(Debug)]
pub(super) struct Reach {
    candidates: Vec<Candidate>,
    /// The path for frames. It stays for a while after all candidates have failed.
    chosen: Option<Candidate>,
    last_sequence: u64,
    /// Time at which the latest reply was noticed.
    pub(super) answered_at: Option<Instant>,
    /// Time since which no candidate is usable, or `None` if one is.
    pub(super) silent_since: Option<Instant>,
    /// Time since which the usual path has owed a reply.
    usual_unanswered_since: Option<Instant>,
    /// Time since which all direct paths have owed a reply.
    direct_unanswered_since: Option<Instant>,
    /// End of the [`PROBATION`].
    probation_until: Instant,
    /// Upper limit of the interval between requests, whatever the pace.
    pub(super) interval_max: Duration,
}

impl Reach {
    pub(super) fn new(now: Instant) -> Reach {
        Reach {
            candidates: Vec::new(),
            chosen: None,
            last_sequence: CANDIDATE_FLAG,
            answered_at: None,
            silent_since: Some(now),
            usual_unanswered_since: None,
            direct_unanswered_since: None,
            probation_until: now,
            interval_max: Duration::MAX,
        }
    }

    pub(super) fn target(&self) -> Option<Target> {
        self.chosen.map(|chosen| chosen.target)
    }

    /// Returns the path for frames, if it answers.
    pub(super) fn working_target(&self) -> Option<Target> {
        self.target().filter(|_| self.silent_since.is_none())
    }

    pub(super) fn relay(&self) -> Option<NodeId> {
        self.chosen.filter(|_| self.silent_since.is_none())?.relay()
    }

    pub(super) fn has_working_relay(&self) -> bool {
        self.candidates.iter().any(|known| known.relay().is_some() && known.is_usable() && !known.is_retired)
    }

    pub(super) fn candidates(&self) -> impl Iterator<Item = Target> {
        self.candidates.iter().map(|candidate| candidate.target)
    }

    pub(super) fn due(&self, pace: Pace) -> Option<Instant> {
        self.candidates.iter().map(|candidate| candidate.due(pace, self.interval_max)).min()
    }

    /// Makes a request to each candidate due at once.
    pub(super) fn check(&mut self, now: Instant) {
        self.candidates.iter_mut().for_each(|candidate| candidate.check(now));
    }

    /// Forgets the direct paths to a peer that has offered another address, and tries all kinds of direct paths to that address at once.
    pub(super) fn note_move(&mut self, now: Instant) {
        self.candidates.retain(|known| known.relay().is_some());
        self.chosen.take_if(|chosen| chosen.relay().is_none());
        self.usual_unanswered_since = now.checked_sub(FALLBACK_DELAY);
    }

    fn add(&mut self, now: Instant, origin: Origin, target: Target) {
        if let Some(known) = self.candidates.iter_mut().find(|known| known.target == target) {
            known.origin = origin;
            known.is_retired = false;
            return;
        }

        self.last_sequence += 1;
        self.candidates.push(Candidate {
            sequence: self.last_sequence,
            origin,
            target,
            state: PathState::Unconfirmed { since: now },
            timer: Backoff::starting_at(now),
            asked_at: None,
            round_trips: [Duration::MAX; 2],
            is_retired: false,
            is_prompted: false,
        });
    }

    /// Updates the candidates. `offered` is the address in the peer's key exchange, and `source` that of a new request from the peer.
    pub(super) fn update(
        &mut self,
        now: Instant,
        ways: Ways<'_>,
        pace: Pace,
        offered: SocketAddr,
        source: Option<SocketAddr>,
    ) {
        if ways.crosses_nat() {
            self.probation_until = now + PROBATION;
        }

        let mut wanted = self.configured(now, ways, offered);
        if self.needs_single_port(now) {
            if let Some(source) = source {
                self.note_request(now, source);
            }
            // The router of a dormant peer is about to forget its mapping.
            if ways.is_behind_nat || pace != Pace::Dormant {
                self.add_sources(now, source, &mut wanted);
            }
        }

        self.remove_unwanted(now, ways, pace, &wanted);
        for (origin, target) in wanted {
            self.add(now, origin, target);
        }
    }

    fn needs_single_port(&self, now: Instant) -> bool {
        now < self.probation_until || is_overdue(now, self.usual_unanswered_since)
    }

    /// Returns the candidates that follow from the offered address and from the relays.
    fn configured(&self, now: Instant, ways: Ways<'_>, offered: SocketAddr) -> Vec<(Origin, Target)> {
        let mut wanted = Vec::new();
        if !ways.crosses_nat() {
            wanted.push((Origin::Public, Target::plain(offered)));
        }

        if ways.is_peer_behind_nat && ways.is_behind_nat {
            wanted.push((Origin::Private, single_port(offered)));
        }
        // From these requests, a relay learns the source address of the packets that it must forward.
        if !ways.is_peer_behind_nat && (ways.is_peer_relay || self.needs_single_port(now)) {
            wanted.push((Origin::Public, single_port(offered)));
        }

        if ways.is_sparse || is_overdue(now, self.direct_unanswered_since) {
            let relays = ways.relays.iter().filter(|relay| relay.node != ways.peer);
            wanted.extend(relays.map(|relay| (Origin::Relay(relay.node), relay.target_for(ways.peer))));
        }
        wanted
    }

    /// Handles a request that came directly from the peer's receiving port.
    fn note_request(&mut self, now: Instant, source: SocketAddr) {
        // The request has opened the peer's firewall for this path.
        for known in &mut self.candidates {
            known.is_prompted |= known.has_failed() && known.target == single_port(source);
        }

        // A request from another address than the one in use may mean that the peer has returned to an earlier address.
        let is_unexpected = self.working_target().is_some_and(|target| source != target.address);
        if is_unexpected && self.answered_at.is_some_and(|at| now >= at + ACTIVE_INTERVAL) {
            self.check(now);
        }
    }

    /// Adds the latest source address, and the one that frames take.
    fn add_sources(&self, now: Instant, source: Option<SocketAddr>, wanted: &mut Vec<(Origin, Target)>) {
        let latest = source.map(single_port);
        let is_new = latest.is_some_and(|latest| self.candidates().all(|known| known != latest));

        let earlier = self.candidates.iter().filter(|known| match (known.origin, known.state) {
            (Origin::Source, PathState::Failed { since }) if now >= since + FORGET_TIMEOUT => false,
            (Origin::Source, _) => !is_new || Some(known.target) == self.target(),
            _ => false,
        });
        for target in earlier.map(|known| known.target).chain(latest) {
            if wanted.iter().all(|(_, listed)| *listed != target) {
                wanted.push((Origin::Source, target));
            }
        }
    }

    /// Removes the candidates that are not wanted. One that carries frames is only retired.
    fn remove_unwanted(&mut self, now: Instant, ways: Ways<'_>, pace: Pace, wanted: &[(Origin, Target)]) {
        let in_use = self.working_target().filter(|_| pace != Pace::Dormant);
        let mut needs_check = false;

        self.candidates.retain_mut(|known| {
            if wanted.iter().any(|(_, target)| *target == known.target) {
                return true;
            }

            let stays = Some(known.target) == in_use;
            // If this node has lost one relay, the peer may have lost the others.
            let is_lost_relay = ways.is_sparse && known.relay().is_some();
            needs_check |= !known.is_retired && (stays || is_lost_relay);
            known.is_retired = true;
            stays
        });

        if needs_check {
            self.check(now);
        }
    }

    /// Takes the sequence numbers and arrival times of the new replies, and chooses the path. Returns the requests to send.
    pub(super) fn poll(
        &mut self,
        now: Instant,
        pace: Pace,
        replies: &[(u64, Instant)],
    ) -> Vec<(Target, u64)> {
        for candidate in &mut self.candidates {
            let reply = replies.iter().find(|(sequence, _)| *sequence == candidate.sequence);
            if reply.is_some() {
                self.answered_at = Some(now);
            }
            candidate.advance(now, reply.map(|(_, arrival)| *arrival));
        }

        let was_silent = self.silent_since.is_some();
        self.choose(now);
        // The first path that answers after an outage need not be the best one.
        let has_returned = was_silent && self.silent_since.is_none();

        let mut requests = Vec::new();
        for candidate in &mut self.candidates {
            candidate.is_prompted |= has_returned && candidate.has_failed();
            if candidate.is_prompted || now >= candidate.due(pace, self.interval_max) {
                candidate.ask(now);
                requests.push((candidate.target, candidate.sequence));
            }
        }

        self.usual_unanswered_since =
            self.unanswered_since(now, self.usual_unanswered_since, Candidate::is_usual);
        self.direct_unanswered_since =
            self.unanswered_since(now, self.direct_unanswered_since, |known| known.relay().is_none());
        requests
    }

    /// Returns the time since which none of the selected candidates has answered. `before` is the previous result.
    fn unanswered_since(
        &self,
        now: Instant,
        before: Option<Instant>,
        is_selected: fn(&Candidate) -> bool,
    ) -> Option<Instant> {
        let mut selected = self.candidates.iter().filter(|known| is_selected(known));
        if selected.any(|known| matches!(known.state, PathState::Working { .. })) {
            return None;
        }
        before.or(Some(now))
    }

    fn choose(&mut self, now: Instant) {
        // Of two equal paths, the newer one is more likely to last.
        let usable = self.candidates.iter().filter(|known| known.is_usable());
        if let Some(best) = usable.min_by_key(|known| (self.rank(now, known), Reverse(known.sequence))) {
            self.chosen = Some(*best);
            self.silent_since = None;
            return;
        }

        // Frames take the path that is most likely to return, so that they need not wait for the next reply.
        let silent_since = *self.silent_since.get_or_insert(now);
        let public =
            self.candidates.iter().filter(|known| known.origin == Origin::Public && !known.is_retired);
        let public = public.max_by_key(|known| known.is_usual()).copied();
        let last = self.chosen.filter(|_| now < silent_since + FORGET_TIMEOUT);
        let relayed = self.candidates.iter().find(|known| known.relay().is_some()).copied();
        self.chosen = public.or(last).or(relayed);
    }

    fn rank(&self, now: Instant, known: &Candidate) -> Rank {
        let is_in_use = Some(known.target) == self.working_target();
        if known.is_usual() {
            return if is_in_use || now >= self.probation_until { Rank::Usual } else { Rank::OnProbation };
        }
        if known.relay().is_none() {
            return Rank::SinglePort;
        }
        if known.is_retired {
            return Rank::RetiredRelay;
        }

        // A change of the relay reorders frames, so the new one must be clearly nearer.
        let mut distance = known.round_trips[0].min(known.round_trips[1]);
        if is_in_use {
            distance = distance.saturating_sub(distance / 4 + NEARER_MIN);
        }
        Rank::Relayed { distance, is_change: !is_in_use }
    }
}

/// The order of preference among the candidates that answer, best first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Usual,
    SinglePort,
    /// The usual path during the [`PROBATION`].
    OnProbation,
    Relayed {
        distance: Duration,
        is_change: bool,
    },
    RetiredRelay,
}

fn single_port(address: SocketAddr) -> Target {
    Target { address, crosses_nat: true, relayed_to: None }
}

fn is_overdue(now: Instant, unanswered_since: Option<Instant>) -> bool {
    unanswered_since.is_some_and(|since| now >= since + FALLBACK_DELAY)
}
