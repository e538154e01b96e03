//! The associations with one peer, and the timers that confirm, renew and remove them.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use vswitch_proto::id::NodeId;
use vswitch_proto::wire::encrypted::{Echo, KeyIndex, ReplyTo};

use super::activity::{Activity, Pace};
use super::association::{Association, Cipher, ECHO_PACKET_BYTES, Exchange, Limits, Local, Role};
use super::backoff::Backoff;
use super::path::{Attempt, ECHO_DELAY_MAX, Path};
use super::reach::{DORMANT_INTERVAL, IDLE_INTERVAL, Reach, UNANSWERED_INTERVAL, Ways};
use super::relay::Relay;
use super::table::Target;

/// Maximum number of associations with one peer.
pub(super) const ASSOCIATIONS_MAX: usize = 4;
/// Time for which the caller tries to confirm an association before it calls again.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);
/// Time without a working path after which the peer is reported and called again.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time without an echo reply after which the peer is called if the check was requested; see [`Peer::check_path`].
const CHECK_TIMEOUT: Duration = Duration::from_millis(250);
/// Time after which an association that neither node sends with is removed. It exceeds [`IDLE_INTERVAL`] by more than it takes to
/// notice silence, so a peer that still sends with a removed association has already noticed that it needs a new one. For a sparse
/// pair, [`DORMANT_INTERVAL`] is added.
const UNUSED_TIMEOUT: Duration = Duration::from_secs(150);
/// Maximum delay before a call is repeated while there are frames for the peer.
const CALL_DELAY_MAX: Duration = Duration::from_secs(5);
/// Maximum delay before a failed call to an idle peer is repeated.
const IDLE_CALL_DELAY_MAX: Duration = Duration::from_secs(30);
/// Maximum delay before a call within an idle sparse pair is repeated. Such a call usually opens a connection through a relay.
const RELAYED_CALL_DELAY_MAX: Duration = Duration::from_secs(600);

/// Time for which a former relay keeps forwarding, and keeps its direct paths. Other nodes may learn of the change later.
pub(super) const HANDOVER_TIME: Duration = Duration::from_secs(120);
/// Time without a working path after which the path is [lost](PathStatus::Lost). It bridges a change of the candidates.
const LOSS_DELAY: Duration = Duration::from_secs(1);
/// Time after the first call within which a peer must have answered by UDP.
const FIRST_ANSWER_TIMEOUT: Duration = Duration::from_secs(7);

/// Whether packets of one protocol reach a peer, and how.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum PathStatus {
    /// There is no evidence.
    #[default]
    Unknown,
    Direct,
    /// Packets pass through this relay.
    Relayed(NodeId),
    Lost,
}

/// Summary of whether encrypted frames can be exchanged with a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerState {
    /// No key exchange has succeeded, or its keys have expired.
    NoKeys,
    /// There are keys, but the peer does not answer by UDP.
    NoAnswer,
    /// Packets pass in both directions.
    Established,
}

/// The state of encryption with one peer, for diagnostics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerStatus {
    pub node: NodeId,
    pub state: PeerState,
    /// Reason why the latest call failed, until a key exchange succeeds.
    pub call_error: Option<String>,
    /// The peer's UDP address, if there are keys.
    pub address: Option<SocketAddr>,
    /// The node that relays the packets to the peer, if any.
    pub relay: Option<NodeId>,
    pub cipher: Option<Cipher>,
    /// Time of the peer's latest echo reply, which proves that UDP passes in both directions.
    pub answered_at: Option<Instant>,
    /// Time of the latest key exchange, which proves that the peer was running.
    pub exchanged_at: Option<Instant>,
    /// Size of the largest outer IP packet that reaches the peer, if that is less than the interface's MTU.
    pub path_mtu: Option<u32>,
    /// Whether a check of the path is still running, so that `path_mtu` may be about to change.
    pub is_checking: bool,
    /// Number of successful key exchanges with the peer.
    pub exchanges: u64,
}

/// An association with the timers that only the control plane needs.
#[derive(Debug)]
struct Entry {
    association: Arc<Association>,
    /// The last time at which this node sent with the association or received a packet of it.
    used_at: Instant,
    /// Timer for confirming the association.
    timer: Backoff,
}

impl Entry {
    fn awaits_confirmation(&self, now: Instant) -> bool {
        !self.association.is_confirmed() && now < self.association.created_at + CONFIRM_TIMEOUT
    }
}

#[derive(Debug)]
pub(super) struct Peer {
    pub(super) vtep: IpAddr,
    pub(super) is_wanted: bool,
    pub(super) is_behind_nat: bool,
    /// Whether the pair was [sparse](super::reach) at the last poll.
    is_sparse: bool,
    /// The last time at which the pair had keys and was not sparse.
    dense_at: Option<Instant>,
    /// The address that replaces the one in the peer's key offers.
    pub(super) redirect: Option<SocketAddr>,
    /// Source address of the latest direct request.
    pub(super) source: Option<SocketAddr>,
    /// See [`Keyring::watch`](super::Keyring::watch).
    pub(super) watch_interval: Option<Duration>,
    /// Time before which the peer is called only if it is needed.
    pub(super) first_call_at: Instant,
    pub(super) path: Path,
    pub(super) reach: Reach,
    pub(super) activity: Activity,
    /// The pace of calls as of the last poll.
    pace: Pace,
    /// Whether frames were sent recently, as of the last poll.
    has_frames: bool,
    /// The pace of echo requests as of the last poll, which is at least that of calls.
    echo_pace: Pace,
    /// The unanswered call to the peer, and the time at which it is given up.
    pub(super) call: Option<(Exchange, Instant)>,
    /// Number of calls that failed since the last successful exchange.
    pub(super) failed_calls: u32,
    call_timer: Backoff,
    call_error: Option<String>,
    /// The associations, oldest first.
    entries: Vec<Entry>,
    /// The association that the workers sent with at the last poll, and the time since which they have done so.
    current: Option<(Arc<Association>, Instant)>,
    exchanges: u64,
    exchanged_at: Option<Instant>,
    /// Time of the latest requested check of the path, until a key exchange succeeds.
    checked_at: Option<Instant>,
}

impl Peer {
    pub(super) fn new(now: Instant, vtep: IpAddr, interface_mtu: u32) -> Peer {
        Peer {
            vtep,
            is_wanted: false,
            is_behind_nat: false,
            is_sparse: false,
            dense_at: None,
            redirect: None,
            source: None,
            watch_interval: None,
            first_call_at: now,
            reach: Reach::new(now),
            activity: Activity::default(),
            pace: Pace::Idle,
            has_frames: false,
            echo_pace: Pace::Idle,
            path: Path::new(now, interface_mtu),
            call: None,
            failed_calls: 0,
            call_timer: Backoff::starting_at(now),
            call_error: None,
            entries: Vec::new(),
            current: None,
            exchanges: 0,
            exchanged_at: None,
            checked_at: None,
        }
    }

    /// Starts over after this node has moved. A [handover](HANDOVER_TIME) continues, because the peer relies on it.
    pub(super) fn reset(&mut self, now: Instant, interface_mtu: u32) {
        *self = Peer { dense_at: self.dense_at, ..Peer::new(now, self.vtep, interface_mtu) };
    }

    /// Iterates over the associations, oldest first.
    pub(super) fn associations(&self) -> impl DoubleEndedIterator<Item = &Arc<Association>> {
        self.entries.iter().map(|entry| &entry.association)
    }

    pub(super) fn uses(&self, index: KeyIndex) -> bool {
        self.associations().any(|association| association.index == index)
            || self.call.as_ref().is_some_and(|(exchange, _)| exchange.offer.index == index)
    }

    /// Adds an association. If there are too many, removes the one that the peer is least likely to send with.
    pub(super) fn install(&mut self, now: Instant, mut association: Association) {
        association.address = self.redirect.unwrap_or(association.address);
        if self.entries.last().is_some_and(|newest| newest.association.address != association.address) {
            self.reach.note_move(now);
        }

        self.observe(now);
        if self.entries.len() == ASSOCIATIONS_MAX {
            let unconfirmed = self.associations().filter(|association| !association.is_confirmed()).count();
            // Two confirmed associations are kept, since the nodes may send with different ones. Among the unconfirmed ones, the
            // peer can be sending only with one that this node called for. New ones stay, or simultaneous calls would undo each other.
            let rank = |entry: &Entry| {
                let is_confirmed = entry.association.is_confirmed();
                let may_be_confirmed_by_peer = !is_confirmed && entry.association.role == Role::Caller;
                (
                    self.is_current(entry),
                    is_confirmed == (unconfirmed >= 2),
                    entry.awaits_confirmation(now),
                    may_be_confirmed_by_peer,
                    entry.used_at,
                )
            };
            let lowest = (0..ASSOCIATIONS_MAX).min_by_key(|&at| rank(&self.entries[at]));
            self.entries.remove(lowest.expect("the range is not empty"));
        }

        if association.role == Role::Caller {
            self.call_timer.postpone_at_least(now, CONFIRM_TIMEOUT);
        }
        self.entries.push(Entry {
            association: Arc::new(association),
            used_at: now,
            timer: Backoff::starting_at(now),
        });

        (self.failed_calls, self.call_error) = (0, None);
        self.exchanges += 1;
        (self.exchanged_at, self.checked_at) = (Some(now), None);
    }

    /// Starts a check of the path. If the peer does not reply promptly, it is called, which shows whether it is running at all.
    pub(super) fn check_path(&mut self, now: Instant) {
        self.path.check(now);
        self.reach.check(now);
        self.activity.sent.frames.set();
        self.checked_at = Some(now);
    }

    /// Ends the delay after failed calls.
    pub(super) fn allow_call(&mut self, now: Instant) {
        self.call_timer = Backoff::starting_at(now);
    }

    /// Whether there are frames for the peer, but no path to it.
    pub(super) fn is_stalled(&self) -> bool {
        self.has_frames && self.reach.silent_since.is_some()
    }

    pub(super) fn fail_call(&mut self, now: Instant, reason: String) {
        (self.call, self.call_error) = (None, Some(reason));
        self.failed_calls = self.failed_calls.saturating_add(1);
        self.call_timer.postpone(now);
    }

    fn is_current(&self, entry: &Entry) -> bool {
        self.current.as_ref().is_some_and(|(current, _)| Arc::ptr_eq(current, &entry.association))
    }

    /// Reads what the workers have received, and notices if they have switched to another association.
    fn observe(&mut self, now: Instant) {
        for at in 0..self.entries.len() {
            let has_received = self.entries[at].association.take_has_received();
            if has_received {
                self.activity.received_at = Some(now);
            }
            if self.entries[at].association.has_received_frames.take() {
                self.activity.frames_received_at = Some(now);
            }
            if has_received || self.is_current(&self.entries[at]) {
                self.entries[at].used_at = now;
            }
        }

        match self.entries.iter().rfind(|entry| entry.association.is_confirmed()) {
            Some(newest) if self.is_current(newest) => {}
            Some(newest) => {
                self.current = Some((Arc::clone(&newest.association), now));
                if self.reach.silent_since.is_none() {
                    self.allow_call(now);
                }
                self.reach.check(now);
            }
            None => self.current = None,
        }
    }

    /// Runs the timers, and passes the echo requests that are due to `send`. Returns whether the workers need a new table.
    pub(super) fn poll(
        &mut self,
        now: Instant,
        ways: Ways<'_>,
        pace_min: Pace,
        mut send: impl FnMut(Target, Vec<u8>),
    ) -> bool {
        let before = self.published();
        self.entries.retain(|entry| now < entry.association.expires_at);
        self.observe(now);
        self.remove_unused(now, ways.is_sparse);

        if !ways.is_sparse && self.current.is_some() {
            self.dense_at = Some(now);
        }
        if self.call.as_ref().is_some_and(|(_, deadline)| now >= *deadline) {
            self.fail_call(now, "the key exchange timed out".into());
        }

        let traffic = self.activity.poll(now);
        self.has_frames = traffic > Pace::Idle;
        self.pace = traffic.max(pace_min);
        // A packet from a silent peer suggests that the path works again.
        let is_back = self.reach.silent_since.is_some()
            && self.activity.received_at.is_some_and(|at| now < at + UNANSWERED_INTERVAL);
        self.echo_pace = if is_back { Pace::Unanswered } else { self.pace };
        let requests = self.find_path(now, ways);

        let mut request = |association: &Association, target: Target, is_probe, sequence, bytes| {
            let reply_to = if target.crosses_nat { ReplyTo::Source } else { ReplyTo::Offered };
            let echo = Echo { is_reply: false, is_probe, sequence, reply_to };
            let mut packet = vec![0; bytes];
            if association.encrypt_echo(now, echo, &mut packet).is_some() {
                target.mark(&mut packet);
                send(target, packet);
            }
        };
        for association in self.probed_association().into_iter().chain(self.unconfirmed_association(now)) {
            for &(target, sequence) in &requests {
                request(association, target, false, sequence, ECHO_PACKET_BYTES);
            }
        }

        let may_be_hidden = ways.is_behind_nat
            || !ways.is_peer_behind_nat
                && self.reach.working_target().is_some_and(|target| target.crosses_nat);
        let is_due =
            |entry: &&mut Entry| entry.awaits_confirmation(now) && now >= entry.timer.due(ECHO_DELAY_MAX);
        for entry in self.entries.iter_mut().filter(is_due) {
            // The responder sends nothing, since the caller may not have the keys yet. Its timer only schedules the next poll. Behind
            // NAT or a firewall, it only waits a moment, because the caller may not know where to send.
            let Entry { association, timer, .. } = entry;
            timer.postpone(now);
            if association.role == Role::Caller || may_be_hidden && now > association.created_at {
                self.reach
                    .candidates()
                    .for_each(|target| request(association, target, false, 0, ECHO_PACKET_BYTES));
            }
        }

        let last_reply =
            |is_probe| self.associations().map(|each| each.last_reply(is_probe)).max().unwrap_or(0);
        let answered = last_reply(false);
        let answered_probe = last_reply(true);
        self.path.is_in_use |= self.activity.sent.large_packets.take();
        if let Some(target) = self.reach.working_target()
            && let Some(current) = self.probed_association().cloned()
            && let Some(Attempt { sequence, probe_bytes }) =
                self.path.poll(now, self.pace, answered, answered_probe)
        {
            let ip_and_udp_bytes = if target.address.is_ipv6() { 48 } else { 28 };
            request(&current, target, true, sequence, probe_bytes as usize - ip_and_udp_bytes);
            // GRO on the way may merge the first small request with the probe, so that both are lost. A short packet ends a merge.
            (0..2).for_each(|_| request(&current, target, false, sequence, ECHO_PACKET_BYTES));
        }
        before != self.published()
    }

    /// Returns the values that the workers' table depends on.
    fn published(&self) -> impl PartialEq + use<> {
        (self.entries.len(), self.path.reduced_mtu(), self.reach.target(), self.source)
    }

    /// Whether a relay keeps the path to the peer open.
    pub(super) fn may_rest(&self, now: Instant) -> bool {
        let is_handing_over = self.dense_at.is_some_and(|at| now < at + HANDOVER_TIME);
        !is_handing_over && self.current.is_some() && self.reach.has_working_relay()
    }

    fn remove_unused(&mut self, now: Instant, is_sparse: bool) {
        if std::mem::replace(&mut self.is_sparse, is_sparse) != is_sparse {
            self.entries.iter_mut().for_each(|entry| entry.used_at = now);
        }
        let timeout = UNUSED_TIMEOUT + if is_sparse { DORMANT_INTERVAL } else { Duration::ZERO };
        self.entries.retain(|entry| now < entry.used_at + timeout);
    }

    /// Returns the association with which the paths are probed.
    fn probed_association(&self) -> Option<&Arc<Association>> {
        self.current.as_ref().filter(|_| self.is_wanted).map(|(current, _)| current)
    }

    /// Returns the newest association if an outage has kept it from being confirmed. After a restart, the peer has no other.
    fn unconfirmed_association(&self, now: Instant) -> Option<&Arc<Association>> {
        let newest = self.entries.last().filter(|_| self.is_wanted && self.reach.silent_since.is_some())?;
        Some(&newest.association)
            .filter(|association| !association.is_confirmed() && !newest.awaits_confirmation(now))
    }

    /// Passes the received echo packets to `reach`. Returns the requests that are due.
    fn find_path(&mut self, now: Instant, ways: Ways<'_>) -> Vec<(Target, u64)> {
        let before = self.reach.working_target();
        let mut replies = Vec::new();
        let mut source = None;
        for entry in &self.entries {
            let echoes = std::mem::take(&mut *entry.association.echoes());
            replies.extend(echoes.replies.into_iter().flatten());
            source = echoes.source.or(source);
        }
        self.source = source.or(self.source);

        if let Some(newest) = self.entries.last() {
            self.reach.update(now, ways, self.echo_pace, newest.association.address, source);
        }

        let requests = self.reach.poll(now, self.echo_pace, &replies);
        if self.reach.working_target().is_some_and(|target| Some(target) != before) {
            self.path.check(now);
            self.allow_call(now);
        }
        requests
    }

    /// Returns the time from which the peer should be called, or `None` if it is not wanted or is being called.
    pub(super) fn call_due(&self, limits: &Limits, local: &Local, node: NodeId) -> Option<Instant> {
        if !self.is_wanted || self.call.is_some() {
            return None;
        }
        let earliest = self.call_timer.due(match self.pace {
            Pace::Dormant => RELAYED_CALL_DELAY_MAX,
            Pace::Idle if self.is_sparse => RELAYED_CALL_DELAY_MAX,
            Pace::Idle if self.call_error.is_some() => IDLE_CALL_DELAY_MAX,
            Pace::Idle => IDLE_INTERVAL,
            Pace::Active | Pace::Unanswered => CALL_DELAY_MAX,
        });
        if self.current.is_none() && self.reach.answered_at.is_none() && !self.is_needed() {
            return Some(earliest.max(self.first_call_at));
        }

        let Some((current, since)) =
            self.current.as_ref().filter(|(current, _)| current.sent_bytes() < limits.renew_bytes)
        else {
            return Some(earliest);
        };
        // One node waits slightly longer, so that a routine renewal takes one call instead of two.
        let delay = if local.node < node { Duration::ZERO } else { limits.renew_after / 64 };
        let age = if self.pace == Pace::Dormant { limits.age_max / 2 } else { limits.renew_after };
        let renewal = current.created_at + age + delay;
        let silence = self.reach.silent_since.map(|silent_since| silent_since.max(*since) + SILENCE_TIMEOUT);
        let unanswered_check = self.checked_at.filter(|at| at > since && Some(*at) > self.reach.answered_at);
        let reasons = silence.into_iter().chain(unanswered_check.map(|at| at + CHECK_TIMEOUT));
        Some(reasons.fold(renewal, Instant::min).max(earliest))
    }

    /// Returns the time at which the next echo request is due or the next reply is expected.
    pub(super) fn echo_due(&self, now: Instant) -> Option<Instant> {
        let unconfirmed = self.entries.iter().filter(|entry| entry.awaits_confirmation(now));
        let probes =
            [self.reach.due(self.echo_pace), self.reach.working_target().map(|_| self.path.due(self.pace))];
        let probes = probes.into_iter().flatten().filter(|_| self.probed_association().is_some());
        unconfirmed.map(|entry| entry.timer.due(ECHO_DELAY_MAX)).chain(probes).min()
    }

    pub(super) fn has_traffic(&self) -> bool {
        self.has_frames
    }

    /// Whether frames or a decision about replicas depend on the path to the peer.
    pub(super) fn is_needed(&self) -> bool {
        self.has_frames || self.watch_interval.is_some()
    }

    pub(super) fn path_status(&self, now: Instant) -> PathStatus {
        let Some(silent_since) = self.reach.silent_since else {
            return self.reach.relay().map_or(PathStatus::Direct, PathStatus::Relayed);
        };

        let lost_at = match self.reach.answered_at {
            Some(_) => silent_since + LOSS_DELAY,
            None => self.first_call_at + FIRST_ANSWER_TIMEOUT,
        };
        if now >= lost_at { PathStatus::Lost } else { PathStatus::Unknown }
    }

    /// Describes the peer as a relay, if it answers directly.
    pub(super) fn as_relay(&self, node: NodeId) -> Option<Relay> {
        let target = self.reach.working_target().filter(|target| target.relayed_to.is_none())?;
        Some(Relay { node, address: target.address })
    }

    pub(super) fn status(&self, now: Instant, node: NodeId) -> PeerStatus {
        let answered_at = self.reach.answered_at;
        let is_silent = self.reach.silent_since.is_some_and(|since| now >= since + SILENCE_TIMEOUT);
        let current = self.current.as_ref().map(|(current, _)| current);
        let shown = current.or(self.associations().next_back());
        let state = match (shown, current.and(answered_at)) {
            (None, _) => PeerState::NoKeys,
            (_, Some(_)) if !is_silent => PeerState::Established,
            _ => PeerState::NoAnswer,
        };

        PeerStatus {
            node,
            state,
            call_error: self.call_error.clone(),
            address: shown.map(|association| association.address),
            relay: self.reach.relay(),
            cipher: shown.map(|association| association.cipher),
            answered_at,
            exchanged_at: self.exchanged_at,
            path_mtu: self.path.reduced_mtu(),
            is_checking: self.path.is_checking(),
            exchanges: self.exchanges,
        }
    }

    /// Removes all associations, and abandons the unanswered call.
    pub(super) fn clear(&mut self, now: Instant) {
        self.entries.clear();
        (self.current, self.call, self.call_timer) = (None, None, Backoff::starting_at(now));
    }
}
