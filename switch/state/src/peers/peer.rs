//! One row of the table: when a peer's paths are probed, and what follows from the results.

use std::time::{Duration, Instant};

use vswitch_datapath::encryption::{Keyring, PathStatus};
use vswitch_proto::id::NodeId;
use vswitch_proto::wire::encapsulation::Encapsulation::{self, Encrypted, Vxlan};

use super::control::{Answer, Queries, ReplicaStatus};
use super::interest::Interest;
use super::running::RunningCheck;
use super::vxlan::VxlanProbe;
use super::{Action, Hints, Reason};
use crate::replicas::Outages;

/// Interval between probes while there may be clients.
const BUSY_INTERVAL: Duration = Duration::from_secs(2);
/// Interval between the checks of a negative verdict.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between probes on an idle node, which may be on a metered line.
const IDLE_INTERVAL: Duration = Duration::from_secs(30);
/// Age at which an idle node checks a negative verdict only every [`IDLE_INTERVAL`].
const OLD_VERDICT: Duration = Duration::from_secs(600);
/// Time for which a hint has an effect.
const HINT_DURATION: Duration = Duration::from_secs(5);
/// Maximum time for which the replicas of a node that has returned wait for the node to say which of them still exist.
const RETURN_TIMEOUT: Duration = Duration::from_secs(2);

/// The verdict about a path for frames.
#[derive(Debug, Clone, Copy, Default)]
struct Verdict {
    status: PathStatus,
    /// Time at which the path stopped being lost, until its replicas get clients again.
    returned_at: Option<Instant>,
}

impl Verdict {
    fn withholds(self) -> bool {
        self.status == PathStatus::Lost || self.returned_at.is_some()
    }
}

#[derive(Debug, Default)]
pub(super) struct Peer {
    interest: Interest,
    verdicts: [Verdict; Encapsulation::ALL.len()],
    vxlan: VxlanProbe,
    /// Whether the peer is known to return VXLAN echo requests.
    returns_echoes: bool,
    queries: Queries,
    running_check: RunningCheck,
    /// Time of the latest negative verdict.
    failed_at: Option<Instant>,
    /// Time of the latest sign that the peer may have failed or returned.
    suspected_at: Option<Instant>,
    /// Time of the latest sign of clients that justifies frequent probes of this peer.
    busy_at: Option<Instant>,
    /// Time of the latest sign of any client on this node.
    active_at: Option<Instant>,
}

fn is_recent(now: Instant, hint: Option<Instant>) -> bool {
    hint.is_some_and(|at| now < at + HINT_DURATION)
}

impl Peer {
    pub(super) fn lost(now: Instant) -> Peer {
        Peer {
            verdicts: Encapsulation::ALL.map(|_| Verdict { status: PathStatus::Lost, returned_at: None }),
            vxlan: VxlanProbe::silent(),
            queries: Queries::lost(),
            failed_at: Some(now),
            ..Peer::default()
        }
    }

    pub(super) fn configure(&mut self, now: Instant, interest: Interest) {
        let has_new_replica =
            interest.replicas.iter().any(|(id, replica)| self.interest.replicas.get(id) != Some(replica));
        let has_new_port = interest.shares_ports
            && (!self.interest.shares_ports || !interest.services.is_subset(&self.interest.services));
        if has_new_replica || has_new_port {
            self.suspected_at = Some(now);
            self.queries.is_needed = true;
        }

        let ReplicaStatus { gone, unhealthy } = &mut self.queries.replicas;
        gone.retain(|id| interest.replicas.contains_key(id));
        unhealthy.retain(|id| interest.replicas.contains_key(id));

        // The only container of a port is assumed to be ready, so that it keeps the clients when a second one starts.
        if interest.shares_ports {
            self.queries.covered.retain(|id| interest.services.contains(id));
        } else {
            self.queries.covered.clone_from(&interest.services);
        }

        if !interest.kinds.contains(&Vxlan) {
            self.vxlan = VxlanProbe::default();
        }
        if !interest.needs.contains(&Vxlan) {
            self.vxlan.observe_running(false);
        }
        self.interest = interest;
    }

    pub(super) fn observe_vxlan_reply(&mut self, now: Instant) {
        self.vxlan.observe_reply(now);
        self.returns_echoes = true;
    }

    pub(super) fn observe_answer(&mut self, now: Instant, answer: Option<Answer>) {
        let Some(Answer { mut replicas, returns_echoes, .. }) = answer else {
            self.queries.observe(now, None);
            return;
        };

        // The silence of a node that was still starting says nothing about the path.
        if returns_echoes
            && !self.returns_echoes
            && self.vxlan.is_silent()
            && self.path(Vxlan) != PathStatus::Lost
        {
            self.vxlan = VxlanProbe::default();
        }
        self.returns_echoes = returns_echoes;

        replicas.gone.retain(|id| self.interest.replicas.contains_key(id));
        replicas
            .unhealthy
            .retain(|id| self.interest.replicas.contains_key(id) && self.interest.services.contains(id));
        if replicas != self.queries.replicas {
            self.failed_at = Some(now);
        }
        self.queries.observe(now, Some(replicas));
    }

    pub(super) fn observe_running(&mut self, answer: Option<Answer>) {
        self.running_check.observe(answer.is_some());
        if let Some(Answer { returns_echoes, lacks_vxlan, .. }) = answer {
            self.vxlan.observe_running(returns_echoes && !lacks_vxlan && self.needs(Vxlan));
        } else if self.running_check.is_peer_off() {
            self.vxlan.observe_running(false);
        }
    }

    pub(super) fn probe_vxlan(&mut self, now: Instant) {
        self.suspected_at = Some(now);
        self.vxlan.hurry();
        self.queries.is_needed |= !self.returns_echoes;
    }

    pub(super) fn vxlan_reached_at(&self) -> Option<Instant> {
        if self.returns_echoes { self.vxlan.answered_at } else { self.queries.answered_at }
    }

    /// Notes what has changed since the last poll. `has_traffic` is whether encrypted frames go to the peer.
    pub(super) fn take_hints(
        &mut self,
        now: Instant,
        node: NodeId,
        before: &Hints,
        hints: &Hints,
        has_traffic: bool,
    ) {
        let is_heard = hints.heard.contains(&node);
        if is_heard != before.heard.contains(&node) || hints.has_leader != before.has_leader {
            self.suspected_at = Some(now);
        }

        let is_sending = hints.sent_frames != before.sent_frames;
        let is_active = is_sending || hints.local_frames != before.local_frames;
        if is_active {
            self.active_at = Some(now);
        }

        // Traffic that stays elsewhere must not cost a node behind NAT anything. A voter's line is not metered.
        let is_busy = if self.interest.is_peer_behind_nat {
            false
        } else if self.interest.crosses_nat {
            is_sending
        } else {
            is_active || self.interest.are_both_voters && !is_heard
        };
        if is_busy || has_traffic {
            self.busy_at = Some(now);
        }
    }

    pub(super) fn poll(
        &mut self,
        now: Instant,
        node: NodeId,
        has_leader: bool,
        keyring: &mut Keyring,
        actions: &mut Vec<Action>,
    ) {
        if self.vxlan.poll(now, self.probe_interval(now, Vxlan)) {
            actions.push(Action::ProbeVxlan(node));
        }
        self.conclude(now, Vxlan, self.vxlan_status());
        if self.running_check.poll(now, self.needs(Vxlan) && self.vxlan.is_silent()) {
            actions.push(Action::CheckRunning(node));
        }

        // A new keyring has no evidence yet, so the earlier verdict stands.
        let encrypted = match keyring.path(now, node) {
            PathStatus::Unknown => self.path(Encrypted),
            known => known,
        };
        self.conclude(now, Encrypted, encrypted);
        if keyring.watch(node, self.probe_interval(now, Encrypted)) {
            actions.push(Action::PollKeyring);
        }

        if self.queries.poll(now, self.query_interval(now), &self.interest.services) {
            let known = self.interest.replicas.iter().map(|(id, (mac, _))| (*id, *mac));
            let leases = if has_leader { None } else { Some(known.collect()) };
            actions.push(Action::Query { node, leases });
        }
    }

    fn vxlan_status(&self) -> PathStatus {
        if !self.vxlan.is_silent() {
            return if self.vxlan.answered_at.is_some() { PathStatus::Direct } else { PathStatus::Unknown };
        }
        if self.returns_echoes || self.queries.is_lost() { PathStatus::Lost } else { PathStatus::Unknown }
    }

    fn conclude(&mut self, now: Instant, kind: Encapsulation, status: PathStatus) {
        let verdict = &mut self.verdicts[kind as usize];
        if !self.interest.kinds.contains(&kind) {
            *verdict = Verdict::default();
            return;
        }

        let was_lost = verdict.status == PathStatus::Lost;
        let is_lost = status == PathStatus::Lost;
        verdict.status = status;
        if is_lost && !was_lost {
            self.failed_at = Some(now);
        }

        // The node may have rebooted, and lost its containers.
        if was_lost && !is_lost && self.interest.has_replicas_in(kind) {
            verdict.returned_at = Some(now);
            self.suspected_at = Some(now);
            self.queries.is_needed = true;
        }
        verdict.returned_at.take_if(|at| self.queries.is_settled() || now >= *at + RETURN_TIMEOUT);
    }

    /// Returns the interval between the probes of a path for frames, or `None` if the table needs none.
    fn probe_interval(&self, now: Instant, kind: Encapsulation) -> Option<Duration> {
        if !self.interest.kinds.contains(&kind) {
            return None;
        }
        if is_recent(now, self.suspected_at) {
            return Some(BUSY_INTERVAL);
        }

        let is_lost = self.path(kind) == PathStatus::Lost;
        if !self.interest.has_replicas_in(kind) {
            let is_needed = is_lost || self.needs(Vxlan);
            return match kind {
                Vxlan if self.is_vxlan_blocked() => Some(self.retry_interval(now, false)),
                Vxlan if is_needed => Some(IDLE_INTERVAL),
                // The keyring checks its lost paths by itself.
                Vxlan | Encrypted => None,
            };
        }

        if is_recent(now, self.busy_at) {
            Some(BUSY_INTERVAL)
        } else if is_lost {
            Some(self.retry_interval(now, is_recent(now, self.active_at)))
        } else if self.interest.shares_ports || !self.interest.crosses_nat {
            Some(IDLE_INTERVAL)
        } else {
            None
        }
    }

    /// Returns the interval between the queries about replicas, or `None` if none are needed.
    fn query_interval(&self, now: Instant) -> Option<Duration> {
        // Only a query can tell a lost VXLAN path from a peer that has just started.
        let for_echoes = if self.vxlan.is_late() && !self.returns_echoes {
            self.probe_interval(now, Vxlan)
        } else if self.vxlan.is_silent() {
            Some(IDLE_INTERVAL)
        } else {
            None
        };

        let for_replicas =
            if self.interest.replicas.values().all(|(_, kind)| self.path(*kind) == PathStatus::Lost) {
                None
            } else if is_recent(now, self.busy_at) || is_recent(now, self.suspected_at) {
                Some(BUSY_INTERVAL)
            } else if self.queries.replicas != ReplicaStatus::default() {
                // Unlike probes on a lost path, these queries cross the peer's line.
                let is_urgent = is_recent(now, self.active_at) && !self.interest.is_peer_behind_nat;
                Some(self.retry_interval(now, is_urgent))
            } else if self.interest.shares_ports && !self.interest.crosses_nat {
                Some(IDLE_INTERVAL)
            } else {
                None
            };

        for_echoes.into_iter().chain(for_replicas).min()
    }

    fn retry_interval(&self, now: Instant, is_urgent: bool) -> Duration {
        let is_new = self.failed_at.is_some_and(|at| now < at + OLD_VERDICT);
        if is_new || is_urgent { RETRY_INTERVAL } else { IDLE_INTERVAL }
    }

    /// Whether a decision waits for the answer to a query.
    pub(super) fn awaits_answer(&self) -> bool {
        self.queries.covered != self.interest.services
            || self.verdicts.iter().any(|verdict| verdict.returned_at.is_some())
    }

    pub(super) fn is_watched(&self, now: Instant) -> bool {
        let is_suspected = self.interest.kinds.contains(&Vxlan) && is_recent(now, self.suspected_at);
        !self.interest.replicas.is_empty()
            || self.interest.has_vxlan_ports
            || is_suspected
            || self.vxlan.is_undecided()
    }

    pub(super) fn needs(&self, kind: Encapsulation) -> bool {
        self.interest.needs.contains(&kind)
    }

    pub(super) fn crosses_nat(&self) -> bool {
        self.interest.crosses_nat
    }

    pub(super) fn is_vxlan_blocked(&self) -> bool {
        self.vxlan.is_blocked()
    }

    fn path(&self, kind: Encapsulation) -> PathStatus {
        self.verdicts[kind as usize].status
    }

    pub(super) fn serves_ports_in_vxlan(&self) -> bool {
        // A node that has just started gives no evidence, and a laptop that has left the LAN must not wait for any.
        self.interest.has_vxlan_ports && !self.vxlan.is_silent()
    }

    pub(super) fn add_outages(&self, node: NodeId, outages: &mut Outages) {
        let lost = Encapsulation::ALL.into_iter().filter(|kind| self.verdicts[*kind as usize].withholds());
        outages.paths.extend(lost.map(|kind| (node, kind)));

        let ReplicaStatus { gone, unhealthy } = &self.queries.replicas;
        outages.leases.extend(gone.iter().map(|id| (node, *id)));
        outages.ready.extend(self.queries.covered.difference(unhealthy));
    }

    pub(super) fn reasons(&self) -> impl Iterator<Item = Reason> {
        self.interest.replicas.iter().filter_map(|(id, (_, kind))| {
            if self.verdicts[*kind as usize].withholds() {
                Some(Reason::Lost(*kind))
            } else if self.queries.replicas.gone.contains(id) {
                Some(Reason::Gone)
            } else {
                None
            }
        })
    }
}
