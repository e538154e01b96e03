//! Checks that a peer answers by UDP, and chooses the path to it.
//!
//! Each *candidate* gets echo requests, at an interval that follows the peer's [`Pace`]. Frames take the best candidate that answers.
//! A direct path is better than any relay, and a nearer relay is better than a distant one.
//!
//! A node behind NAT keeps its router's mappings open only towards the relays. Its pairs with all other nodes are *sparse*: they always
//! have the relays as candidates, and cost almost nothing while they are idle. The first frames for the node behind NAT then take a
//! relay, until that node has opened a direct path. Other pairs try the relays only while no direct path answers.

use std::cmp::Reverse;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use vswitch_proto::id::NodeId;

use super::activity::Pace;
use super::backoff::Backoff;
use super::path::{ECHO_DELAY_MAX, ROUTINE_ECHO_DELAY};
use super::relay::{RELAYS_MAX, Relay};
use super::table::Target;

/// Maximum number of candidates: the offered address, two source addresses and the relays.
pub(super) const CANDIDATES_MAX: usize = 3 + RELAYS_MAX;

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
/// Time without a direct path after which a pair that is not sparse tries the relays.
const RELAY_DELAY: Duration = Duration::from_secs(2);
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
    pub(super) relays: &'a [Relay],
}

/// How this node learned of a candidate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Origin {
    /// The address in the key exchange of a reachable peer. It is used even if it does not answer.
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
}

impl Candidate {
    fn relay(&self) -> Option<NodeId> {
        if let Origin::Relay(node) = self.origin { Some(node) } else { None }
    }

    fn is_usable(&self) -> bool {
        matches!(self.state, PathState::Working { .. } | PathState::Probing { .. })
    }

    /// Returns the time of the next request.
    fn due(&self, pace: Pace) -> Instant {
        let interval = match (pace, self.origin, self.is_usable()) {
            // A private address that does not answer probably belongs to another machine.
            (Pace::Active, ..) | (Pace::Unanswered, Origin::Private, false) => ACTIVE_INTERVAL,
            (Pace::Unanswered, ..) => UNANSWERED_INTERVAL,
            // Only the node that opened a mapping refreshes it. Relayed packets use the mappings towards the relay.
            (Pace::Idle, Origin::Public, _) | (_, Origin::Private, true) => KEEPALIVE_INTERVAL,
            (Pace::Idle, ..) => IDLE_INTERVAL,
            (Pace::Dormant, ..) => DORMANT_INTERVAL,
        };
        match self.state {
            PathState::Working { answered_at } => answered_at + interval,
            PathState::Unconfirmed { .. } | PathState::Probing { .. } => self.timer.due(ECHO_DELAY_MAX),
            PathState::Failed { .. } => self.timer.due(interval),
        }
    }

    /// Advances the state. `reply` is the arrival time of a new reply. Returns whether a request is due.
    fn poll(&mut self, now: Instant, pace: Pace, reply: Option<Instant>) -> bool {
        if let Some(arrival) = reply
            && let Some(asked_at) = self.asked_at.take()
        {
            self.round_trips = [arrival.saturating_duration_since(asked_at), self.round_trips[0]];
        }
        self.state = match self.state {
            _ if reply.is_some() => PathState::Working { answered_at: now },
            PathState::Unconfirmed { since } | PathState::Probing { since }
                if now >= since + ANSWER_TIMEOUT =>
            {
                PathState::Failed { since }
            }
            unchanged => unchanged,
        };
        if now < self.due(pace) {
            return false;
        }
        if matches!(self.state, PathState::Working { .. }) {
            self.check(now);
            self.timer.postpone_at_least(now, ROUTINE_ECHO_DELAY);
        } else {
            self.timer.postpone(now);
        }
        self.asked_at.get_or_insert(now);
        true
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
    /// Time since which no direct candidate is usable, or `None` if one is.
    indirect_since: Option<Instant>,
}

impl Reach {
    pub(super) fn new(now: Instant) -> Reach {
        Reach {
            candidates: Vec::new(),
            chosen: None,
            last_sequence: CANDIDATE_FLAG,
            answered_at: None,
            silent_since: Some(now),
            indirect_since: Some(now),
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
        self.chosen?.relay()
    }

    fn relay_count(&self) -> usize {
        self.candidates.iter().filter_map(Candidate::relay).count()
    }

    pub(super) fn has_working_relay(&self) -> bool {
        self.candidates.iter().any(|known| known.relay().is_some() && known.is_usable())
    }

    pub(super) fn candidates(&self) -> impl Iterator<Item = Target> {
        self.candidates.iter().map(|candidate| candidate.target)
    }

    pub(super) fn due(&self, pace: Pace) -> Option<Instant> {
        self.candidates.iter().map(|candidate| candidate.due(pace)).min()
    }

    /// Makes a request to each candidate due at once.
    pub(super) fn check(&mut self, now: Instant) {
        self.candidates.iter_mut().for_each(|candidate| candidate.check(now));
    }

    fn add(&mut self, now: Instant, origin: Origin, target: Target) {
        if self.candidates().all(|known| known != target) {
            self.last_sequence += 1;
            let (state, timer) = (PathState::Unconfirmed { since: now }, Backoff::starting_at(now));
            let (sequence, round_trips) = (self.last_sequence, [Duration::MAX; 2]);
            self.candidates.push(Candidate {
                sequence,
                origin,
                target,
                state,
                timer,
                asked_at: None,
                round_trips,
            });
        }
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
        let crosses_nat = ways.is_behind_nat || ways.is_peer_behind_nat;
        let direct = |address| Target { address, crosses_nat, relayed_to: None };
        let origin = match (ways.is_behind_nat, ways.is_peer_behind_nat) {
            (_, false) => Some(Origin::Public),
            (true, true) => Some(Origin::Private),
            (false, true) => None,
        };
        // The peer's router is about to forget its mapping.
        let keeps_sources = crosses_nat && (ways.is_behind_nat || pace != Pace::Dormant);
        let source = source.filter(|_| crosses_nat);
        let needs_relays =
            ways.is_sparse || self.indirect_since.is_some_and(|since| now >= since + RELAY_DELAY);
        let relays = ways.relays.iter().filter(|relay| needs_relays && relay.node != ways.peer);
        let relayed = relays.map(|relay| (Origin::Relay(relay.node), relay.target_for(ways.peer)));
        let configured = origin.map(|origin| (origin, direct(offered))).into_iter().chain(relayed);
        // A request from another address than the one in use may mean that the peer has returned to an earlier address.
        if source.zip(self.working_target()).is_some_and(|(source, target)| source != target.address)
            && self.answered_at.is_some_and(|at| now >= at + ACTIVE_INTERVAL)
        {
            self.check(now);
        }
        let source = source
            .map(direct)
            .filter(|source| keeps_sources && self.candidates().all(|known| known != *source));
        self.chosen.take_if(|chosen| chosen.relay().is_none() && chosen.target.crosses_nat != crosses_nat);
        let (in_use, relay_count) = (self.target(), self.relay_count());
        self.candidates.retain(|known| match (known.origin, known.state) {
            (Origin::Source, PathState::Failed { since }) if now >= since + FORGET_TIMEOUT => false,
            (Origin::Source, _) => {
                let is_replaced = source.is_some() && Some(known.target) != in_use;
                keeps_sources && !is_replaced && configured.clone().all(|(_, target)| target != known.target)
            }
            _ => configured.clone().any(|each| each == (known.origin, known.target)),
        });
        // The peer may have lost the remaining relays.
        if ways.is_sparse && self.relay_count() < relay_count {
            self.check(now);
        }
        for (origin, target) in configured.chain(source.map(|source| (Origin::Source, source))) {
            self.add(now, origin, target);
        }
    }

    /// Takes the sequence numbers and arrival times of the new replies, and chooses the path. Returns the requests to send.
    pub(super) fn poll(
        &mut self,
        now: Instant,
        pace: Pace,
        replies: &[(u64, Instant)],
    ) -> Vec<(Target, u64)> {
        let mut requests = Vec::new();
        for candidate in &mut self.candidates {
            let reply = replies.iter().find(|(sequence, _)| *sequence == candidate.sequence);
            if reply.is_some() {
                self.answered_at = Some(now);
            }
            if candidate.poll(now, pace, reply.map(|(_, arrival)| *arrival)) {
                requests.push((candidate.target, candidate.sequence));
            }
        }
        // A change of the relay reorders frames, so the new one must be clearly nearer.
        let distance = |known: &Candidate| {
            let round_trip = known.round_trips[0].min(known.round_trips[1]);
            let bonus = if Some(known.target) == self.target() {
                round_trip / 4 + NEARER_MIN
            } else {
                Duration::ZERO
            };
            known.relay().map(|_| (round_trip.saturating_sub(bonus), Some(known.target) != self.target()))
        };
        // Of two direct paths, the newer one is more likely to last.
        let usable = self.candidates.iter().filter(|known| known.is_usable());
        let best = usable.min_by_key(|known| (distance(known), Reverse(known.sequence)));
        self.indirect_since =
            best.is_none_or(|best| best.relay().is_some()).then(|| self.indirect_since.unwrap_or(now));
        self.silent_since = best.is_none().then(|| self.silent_since.unwrap_or(now));
        let public = self.candidates.iter().find(|known| known.origin == Origin::Public);
        let last =
            self.chosen.filter(|_| self.silent_since.is_some_and(|since| now < since + FORGET_TIMEOUT));
        self.chosen = best.or(public).copied().or(last);
        requests
    }
}
