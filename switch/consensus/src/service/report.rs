//! Cluster reports for the operator: status, nodes, protocol levels, state digests and health.
//!
//! Each node tracks its own [`Problems`](crate::problems::Problems) and returns them on request. A health report therefore
//! includes the problems of all nodes that respond in time, and lists the nodes that do not respond.
#![forbid(unsafe_code)]

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use vswitch_proto::api::{
    ClusterHash, ClusterHealth, ClusterLevels, ClusterStatus, Membership, Node, NodeHash, NodeLevels,
    NodeState, Problem, ProblemArea, Severity, SnapshotSummary,
};
use vswitch_proto::command::{Role, SharedChange};
use vswitch_proto::id::{Name, NodeId};
use vswitch_proto::stored::Leveled as _;
use vswitch_state::Rejected;
use vswitch_state::shared::Shared;

use super::authority::rotation_waits_for;
use super::cluster_thread::View;
use super::error::{ClusterError, Effect};
use super::manage::LAG_MAX;
use super::member::Member;
use super::node_report::{Cause, ParsedReport};
use super::{ClusterHandle, CommitTimes, snapshot};
use crate::identity::SLACK_MS;
use crate::lock;
use crate::problems::Source;
use crate::transport::wire::{NodeReport, Progress, Request, Response};
use crate::transport::{CallError, utc};

const CALL_TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum time that a cluster-wide report waits for a quorum. Including the queries to the nodes, a report takes less than five
/// seconds.
const READ_TIMEOUT: Duration = Duration::from_secs(3);
/// Remaining certificate lifetime below which a problem is reported. A certificate is normally renewed much earlier.
const EXPIRY_WARNING_MS: u64 = 14 * 24 * 60 * 60 * 1000;
const SLOW_SYNC: Duration = Duration::from_millis(100);
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);
/// Time to wait for a frame on the idle connection of a node that the leader cannot reach.
const FRAME_WAIT: Duration = Duration::from_millis(300);
/// How long a connection problem is reported after it last occurred. Connections are retried every second.
const PROBLEM_SHOWN: Duration = Duration::from_secs(30);
/// Clock skew between two nodes above which a problem is reported. Certificates tolerate a skew of one day.
const SKEW_MS: u64 = 60 * 60 * 1000;
/// How long a problem is reported after a learner sends a message that only voters may send. This gives an operator time to
/// investigate.
const VIOLATION_SHOWN: Duration = Duration::from_secs(60 * 60);

pub fn inspect(bytes: &[u8]) -> Result<SnapshotSummary, ClusterError> {
    Ok(snapshot::read(bytes)?.summary())
}

impl ClusterHandle {
    /// Returns this node's cluster status. If `stale` is true, the status is not confirmed with a quorum.
    pub async fn status(&self, stale: bool) -> ClusterStatus {
        let Ok(member) = self.member() else { return without_member(self.damage()) };
        let confirmed = if stale { None } else { Some(member.read().await.is_ok()) };
        let view = member.view();
        let lost_changes = member.lost_changes(&view);
        let View { state, status, failure, .. } = view;
        let identity = member.identity();
        let fenced = member.fenced();
        let unconfirmed_rejection = member.unconfirmed_rejection();

        // A learner remembers a leader that it has lost. The view may not show yet that the leader has just answered the read.
        let has_leader = confirmed == Some(true) || member.has_leader();
        let leader = if has_leader { status.leader } else { None };

        let reason = if let Some(refusal) = &fenced {
            Some(refusal.to_string())
        } else if lost_changes.is_some() {
            lost_changes
        } else if let Some(failure) = failure {
            Some(failure.to_string())
        } else if unconfirmed_rejection.is_some() {
            unconfirmed_rejection
        } else if leader.is_none() {
            Some(member.no_quorum(Effect::None).to_string())
        } else {
            None
        };

        ClusterStatus {
            membership: if fenced.is_some() { Membership::Fenced } else { Membership::Member },
            reason,
            cluster: Some(identity.cluster),
            node: Some(member.node),
            role: state.node(member.node).map(|node| node.role),
            leader,
            leader_name: leader.and_then(|leader| Some(state.node(leader)?.info.name.clone())),
            term: status.term,
            committed: status.committed,
            applied: status.applied,
            voters: status.members.voters.clone(),
            learners: status.members.learners.clone(),
            confirmed,
            certificate_expires_at_ms: Some(identity.issued.expires_at_ms),
            rotation_waits_for: rotation_waits_for(&state),
        }
    }

    pub async fn nodes(&self) -> Result<Vec<Node>, ClusterError> {
        let member = self.member()?;
        Ok(member.nodes_with_reports(member.ask_progress().await).await.0)
    }

    pub async fn levels(&self) -> Result<ClusterLevels, ClusterError> {
        let state = self.member()?.read().await?;

        let node = |node: &vswitch_state::shared::Node| NodeLevels {
            id: node.id,
            name: node.info.name.clone(),
            version: node.info.version.clone(),
            oldest: node.info.levels.oldest,
            newest: node.info.levels.newest,
        };
        let nodes: Vec<NodeLevels> = state.nodes().map(node).collect();

        let newest = nodes.iter().map(|node| node.newest);
        let level = state.level();
        Ok(ClusterLevels {
            level,
            possible: newest.clone().min().unwrap_or(level),
            newest: newest.max().unwrap_or(level),
            nodes,
        })
    }

    /// Collects a digest of the cluster state from each node, so that the copies can be compared. Each node first applies at
    /// least the log entries that this node has applied.
    pub async fn hash(&self) -> Result<ClusterHash, ClusterError> {
        let member = self.member()?;
        let begin = Instant::now();
        member.read_within(READ_TIMEOUT).await?;
        let timeout = CALL_TIMEOUT.saturating_sub(begin.elapsed());

        let view = member.view();
        let at_least = view.status.applied;

        let mut asked = tokio::task::JoinSet::new();
        for node in view.state.nodes() {
            let member = member.clone();
            let id = node.id;
            let name = node.info.name.clone();
            asked.spawn(async move {
                let answer = member.ask_digest(id, at_least, timeout).await;
                let (applied, digest, error) = match answer {
                    Ok((applied, digest)) => (Some(applied), Some(hex::encode(digest)), None),
                    Err(error) => (None, None, Some(error)),
                };
                NodeHash { node: id, name, applied, digest, error }
            });
        }

        let mut nodes = asked.join_all().await;
        nodes.sort_by_key(|node| node.node);
        let first = nodes.first().and_then(|node| node.digest.clone());
        let is_equal = first.is_some() && nodes.iter().all(|node| node.digest == first);
        Ok(ClusterHash { is_equal, nodes })
    }

    /// Returns the median duration of this node's recent log syncs, if there were any.
    pub fn sync_median(&self) -> Option<Duration> {
        self.member().ok()?.view().sync_times.median()
    }

    /// Returns the latency histogram of the commits that this node has handled as the leader. Returns `None` if the node is not
    /// in a cluster.
    pub fn commit_times(&self) -> Option<CommitTimes> {
        Some(self.member().ok()?.view().commit_times)
    }

    /// Returns a snapshot file of the cluster state that includes every change acknowledged before this call. If the
    /// voters have lost changes, no quorum can confirm this node's state, which is then saved as it is.
    pub async fn save_snapshot(&self) -> Result<Vec<u8>, ClusterError> {
        let member = self.member()?;
        if let Err(error) = member.read().await
            && !member.has_cluster_lost_changes().await
        {
            return Err(error);
        }

        let view = member.view();
        let cluster = member.identity().cluster;
        let now_ms = (member.config.clock)();
        Ok(snapshot::write(&view.state, cluster, view.status.applied, now_ms))
    }
}

fn without_member(damage: Option<String>) -> ClusterStatus {
    ClusterStatus {
        membership: if damage.is_some() { Membership::Fenced } else { Membership::Alone },
        reason: damage,
        cluster: None,
        node: None,
        role: None,
        leader: None,
        leader_name: None,
        term: 0,
        committed: 0,
        applied: 0,
        voters: Vec::new(),
        learners: Vec::new(),
        confirmed: None,
        certificate_expires_at_ms: None,
        rotation_waits_for: None,
    }
}

impl Member {
    /// Queries the leader for the replication progress of all nodes. Returns `None` if no leader is reachable.
    async fn ask_progress(self: &Arc<Member>) -> Option<Progress> {
        if let Some(progress) = self.progress() {
            return Some(progress);
        }

        let begin = Instant::now();
        if let Some(Response::Progress(progress)) = self.ask_leader(Request::Progress, CALL_TIMEOUT).await {
            return Some(progress);
        }

        // There may be a leader that this node does not know, because the leader cannot reach this node.
        let timeout = REPORT_TIMEOUT.min(CALL_TIMEOUT.saturating_sub(begin.elapsed()));
        let mut asked = JoinSet::new();
        for voter in self.state().voters().map(|node| node.id).filter(|id| *id != self.node) {
            let member = self.clone();
            asked.spawn(async move { member.call(voter, Request::Progress, timeout).await });
        }
        while let Some(answer) = asked.join_next().await {
            if let Ok(Ok(Response::Progress(progress))) = answer {
                return Some(progress);
            }
        }
        None
    }

    fn connects_from(&self, node: NodeId) -> Option<IpAddr> {
        self.transport()?.connects_from(node)
    }

    /// Whether this node has its address, its port and a valid certificate.
    fn can_take_part(&self) -> bool {
        let lacks_address = self.config.problems.has(ProblemArea::Cluster);
        !lacks_address && self.transport().is_some() && !self.has_expired()
    }

    /// Returns the advice for a missing quorum. A recovery discards the other nodes, so it is suggested only if no other cause is
    /// known.
    fn quorum_advice(
        &self,
        nodes: &[Node],
        reports: &BTreeMap<NodeId, ParsedReport>,
        is_clock: bool,
    ) -> &'static str {
        let is_running =
            |node: &&Node| reports.contains_key(&node.id) || self.connects_from(node.id).is_some();
        let voters = || nodes.iter().filter(|node| node.role == Role::Voter);
        if !self.can_take_part() {
            "this node cannot take part: fix its problems, which are described below"
        } else if reports.values().any(|report| report.has(Cause::LostChanges)) {
            "a voter was restored from a backup: repair the cluster as described below"
        } else if self.unconfirmed_rejection().is_some() {
            "this node may no longer be a member, as described below"
        } else if self.outdated.recent().keys().any(|node| self.is_voter(*node)) {
            "some of them run an old vswitchd: upgrade it as described below"
        } else if is_clock {
            "nodes reject each other's certificates: correct the clocks as described below"
        } else if voters().filter(is_running).count() > voters().count() / 2 {
            "no leader reaches this node, although enough voters are running: check the nodes' addresses, and that their TCP \
             port is open"
        } else {
            "too few respond: check this host's network connection, and bring the missing nodes back online; only if they \
             are permanently lost, run `vswitchctl cluster recover --force-new-cluster` with --lost or --keep-tokens"
        }
    }

    /// Returns a message if the leader, or this node in its absence, cannot reach `node`. `has_report` is whether `node` has just
    /// answered this node.
    fn unreachable(&self, node: &Node, has_report: bool, has_leader: bool) -> Option<String> {
        let Node { name, address, .. } = node;
        let port = address.port();
        let source = if has_report { None } else { self.connects_from(node.id) };

        match (node.state, source) {
            (NodeState::Ready, _) | (NodeState::Unknown, None) => None,
            _ if node.is_behind_nat => Some(format!(
                "node {name} does not answer: it is behind NAT, so check that it is running and can connect to the TCP port of the \
                 leader"
            )),
            (_, Some(source)) => {
                let moved = if source == address.ip() {
                    String::new()
                } else {
                    format!(
                        "if its address has changed, restart its vswitchd with `--listen {source}`; otherwise "
                    )
                };
                Some(format!(
                    "node {name} does not answer at {address}, although it is running and connects from {source}: {moved}open TCP port \
                     {port} in the firewalls on and in front of that host"
                ))
            }
            // This node's own report has the cause, and its current address.
            (NodeState::Down, None) if node.is_self && self.config.problems.has(Source::NatFlag) => None,
            (NodeState::Down, None) if node.is_self => Some(format!(
                "the leader gets no answer from this node at {address}: open TCP port {port} in the firewalls on and in front of \
                 this host or, if its address has changed, restart vswitchd with `--listen`"
            )),
            (NodeState::Down, None) if has_leader => Some(silent(name)),
            // Removing the node would need a quorum.
            (NodeState::Down, None) => Some(format!(
                "node {name} does not answer at {address}: start its vswitchd, or check the network between the two hosts"
            )),
        }
    }

    fn list(&self, progress: Option<&Progress>) -> Vec<Node> {
        let View { state, .. } = self.view();
        let mut leases = std::collections::BTreeMap::<NodeId, u64>::new();
        for lease in state.leases() {
            *leases.entry(lease.node).or_default() += 1;
        }

        let node = |node: &vswitch_state::shared::Node| {
            let known =
                progress.and_then(|progress| progress.nodes.iter().find(|known| known.node == node.id));
            let state = match known {
                None => NodeState::Unknown,
                Some(known) if known.is_reachable => NodeState::Ready,
                Some(_) => NodeState::Down,
            };
            let lag = match (progress, known) {
                (Some(progress), Some(known)) => Some(progress.last.saturating_sub(known.matched)),
                _ => None,
            };

            Node {
                id: node.id,
                name: node.info.name.clone(),
                address: node.info.address,
                vtep: node.info.vtep,
                is_behind_nat: node.info.is_behind_nat,
                relay: None,
                role: node.role,
                wanted: node.wanted,
                is_leader: progress.is_some_and(|progress| progress.leader == node.id),
                is_self: node.id == self.node,
                state,
                silent_ms: known.and_then(|known| known.silent_ms),
                lag,
                version: node.info.version.clone(),
                joined_at_ms: node.joined_at_ms,
                leases: leases.get(&node.id).copied().unwrap_or(0),
                problems: Vec::new(),
            }
        };
        state.nodes().map(node).collect()
    }

    async fn ask_digest(
        self: Arc<Member>,
        node: NodeId,
        at_least: u64,
        timeout: Duration,
    ) -> Result<(u64, [u8; 32]), String> {
        let answer = if node == self.node {
            Ok(self.digest(at_least).await)
        } else {
            self.call(node, Request::Digest { at_least }, timeout).await
        };
        match answer {
            Ok(Response::Digest { index, digest }) => Ok((index, digest)),
            Ok(_) => Err(CallError::TimedOut(node).to_string()),
            Err(error) => Err(error.to_string()),
        }
    }
}

/// Nodes to which connections fail for one known reason. Each entry holds the text that follows the node's name in the message, and
/// the time of the last connection attempt.
#[derive(Default)]
pub(super) struct ConnectionProblems(Mutex<BTreeMap<NodeId, (Arc<str>, Instant)>>);

impl ConnectionProblems {
    pub(super) fn note(&self, node: NodeId, reason: Arc<str>) {
        if lock(&self.0).insert(node, (reason.clone(), Instant::now())).is_none() {
            tracing::error!("node {}{reason}", node.0);
        }
    }

    pub(super) fn clear(&self, node: NodeId) {
        lock(&self.0).remove(&node);
    }

    fn recent(&self) -> BTreeMap<NodeId, Arc<str>> {
        let problems = lock(&self.0);
        let recent = problems.iter().filter(|(_, (_, last))| last.elapsed() < PROBLEM_SHOWN);
        recent.map(|(node, (reason, _))| (*node, reason.clone())).collect()
    }
}

/// One of the problems in [`ClusterHealth`].
#[derive(Debug)]
pub enum HealthProblem {
    /// A node cannot be reached, because it does not answer, is too old, or a clock is wrong.
    Unreachable {
        node: Name,
        message: String,
    },
    Other(String),
}

impl HealthProblem {
    pub fn message(&self) -> &str {
        match self {
            HealthProblem::Unreachable { message, .. } | HealthProblem::Other(message) => message,
        }
    }
}

impl ClusterHandle {
    pub async fn health(&self) -> Result<ClusterHealth, ClusterError> {
        let mut health = self.health_with_problems().await?.0;
        report_nodes(&mut health);
        Ok(health)
    }

    /// Returns the cluster's health, and its problems in a form that callers can match on. The problems that the nodes report about
    /// themselves are only in [`ClusterHealth::nodes`].
    pub async fn health_with_problems(&self) -> Result<(ClusterHealth, Vec<HealthProblem>), ClusterError> {
        let member = self.member()?;
        let (read, mut progress) = tokio::join!(member.read_within(READ_TIMEOUT), member.ask_progress());
        let mut known = progress.iter().flat_map(|progress| &progress.nodes);
        if read.is_ok() && !known.any(|known| known.node == member.node && known.is_reachable) {
            // Query again: no leader reached this node at first, but one has done so during the linearizable read.
            progress = member.ask_progress().await;
        }

        let view = member.view();
        let has_leader = progress.is_some();
        let (mut nodes, reports) = member.nodes_with_reports(progress).await;
        if !has_leader && matches!(read, Err(ClusterError::NoQuorum { .. })) && member.can_take_part() {
            judge_voters(&mut nodes, &reports);
        }

        let voters = view.status.members.voters.len() as u64;
        let reachable_voters =
            view.status.members.voters.iter().filter(|id| is_ready(&nodes, **id)).count() as u64;

        let identity = member.identity();
        let transport = member.transport();
        let counters = transport.as_ref().map(|transport| transport.counters());
        let mut health = ClusterHealth {
            has_quorum: read.is_ok(),
            voters,
            reachable_voters,
            failure_tolerance: if has_leader { reachable_voters.saturating_sub(voters / 2 + 1) } else { 0 },
            nodes,
            sync_median_us: view.sync_times.median().map(micros),
            sync_max_us: view.sync_times.max().map(micros),
            certificate_expires_at_ms: Some(identity.issued.expires_at_ms),
            messages_dropped: counters.map_or(0, |counters| counters.dropped.load(Ordering::Relaxed)),
            connections_refused: counters.map_or(0, |counters| counters.refused.load(Ordering::Relaxed)),
            encryption: None,
            problems: Vec::new(),
            warnings: Vec::new(),
        };

        let clocks = member.clock_problems(&reports);
        let mut found = Vec::new();
        match read {
            Ok(_) => {}
            Err(ClusterError::NoQuorum { voters, needed, .. }) => {
                let advice = member.quorum_advice(&health.nodes, &reports, !clocks.is_empty());
                found.push(HealthProblem::Other(format!(
                    "no quorum: {needed} of {voters} voters must agree, but {advice}"
                )));
            }
            Err(other) => found.push(HealthProblem::Other(other.to_string())),
        }
        found.extend(clocks);
        found.extend(unreachable_nodes(&member, &view, &health, &reports, has_leader));
        found.extend(problems(&member, &view).into_iter().map(HealthProblem::Other));

        health.warnings.extend(health.nodes.iter().filter_map(catching_up));
        health.warnings.extend(other_versions(&member.config.version, &health.nodes));
        health.warnings.extend(upgrade_left(&view.state));
        health.problems = found.iter().map(|problem| problem.message().to_owned()).collect();
        Ok((health, found))
    }
}

fn is_ready(nodes: &[Node], id: NodeId) -> bool {
    nodes.iter().any(|node| node.id == id && node.state == NodeState::Ready)
}

/// Returns the name of a node, or its ID if the cluster state does not list it.
fn name_or_id(state: &Shared, id: NodeId) -> String {
    match state.node(id) {
        Some(node) => node.info.name.to_string(),
        None => id.0.to_string(),
    }
}

/// Sets the state of each voter according to whether it has just answered this node, for lack of a leader that would know.
fn judge_voters(nodes: &mut [Node], reports: &BTreeMap<NodeId, ParsedReport>) {
    for voter in nodes.iter_mut().filter(|node| node.role == Role::Voter) {
        voter.state = if reports.contains_key(&voter.id) { NodeState::Ready } else { NodeState::Down };
    }
}

fn silent(name: &Name) -> String {
    format!(
        "node {name} does not answer: restart it, or run `vswitchctl node rm --force {name}` with --lost or --keep-tokens"
    )
}

/// Copies each node's problems into the cluster-wide lists of problems and warnings, prefixed with the node's name.
fn report_nodes(health: &mut ClusterHealth) {
    let ClusterHealth { nodes, problems, warnings, .. } = health;
    for node in nodes {
        for problem in &node.problems {
            let line = format!("node {}: {}", node.name, problem.message);
            match problem.severity {
                Severity::Error => problems.push(line),
                Severity::Warning => warnings.push(line),
            }
        }
    }
}

fn micros(duration: Duration) -> u64 {
    duration.as_micros() as u64
}

fn unreachable_nodes(
    member: &Member,
    view: &View,
    health: &ClusterHealth,
    reports: &BTreeMap<NodeId, ParsedReport>,
    has_leader: bool,
) -> Vec<HealthProblem> {
    // A node that is down for a known reason is reported separately.
    let clocks = member.clocks.recent();
    let is_explained = |node: &Node| {
        clocks.contains_key(&node.id)
            || view.status.witnesses.contains(&node.id)
            || reports
                .get(&node.id)
                .is_some_and(|report| report.has(Cause::LostChanges) || report.has(Cause::UnusableLog))
    };

    let outdated = member.outdated.recent();
    let mut problems = Vec::new();
    for node in health.nodes.iter().filter(|node| !is_explained(node)) {
        let message = match outdated.get(&node.id) {
            Some(reason) => Some(format!("node {}{reason}", node.name)),
            None => member.unreachable(node, reports.contains_key(&node.id), has_leader),
        };
        if let Some(message) = message {
            problems.push(HealthProblem::Unreachable { node: node.name.clone(), message });
        }
    }
    problems
}

fn problems(member: &Member, view: &View) -> Vec<String> {
    let mut problems = Vec::new();
    if let Some(waiting) = rotation_waits_for(&view.state) {
        let names: Vec<&str> = waiting.iter().map(Name::as_str).collect();
        problems.push(format!(
            "the rotation of the cluster's certificate authority is waiting for {}: start the nodes that are down, or run \
             `vswitchctl cluster ca rotate --finish` and join them again",
            names.join(", ")
        ));
    }

    let now_ms = (member.config.clock)();
    let expires = member.identity().issued.expires_at_ms;
    if (now_ms..now_ms + EXPIRY_WARNING_MS).contains(&expires) {
        problems.push(
            "this node's certificate expires soon: check its clock and its connection to the leader".into(),
        );
    }

    if view.sync_times.median().is_some_and(|median| median > SLOW_SYNC) {
        problems.push("this node's disk is slow, which delays changes to the cluster".into());
    }
    problems
}

/// Returns a warning if a node responds but is far behind the leader.
fn catching_up(node: &Node) -> Option<String> {
    let lag = node.lag?;
    if node.state != NodeState::Ready || lag <= LAG_MAX {
        return None;
    }

    Some(format!(
        "node {} is catching up with {lag} changes: if this takes long, check its network connection and its disk",
        node.name
    ))
}

/// Returns a warning for each node that runs a different version. Mixed versions are not an error, because hosts are upgraded one
/// at a time.
fn other_versions(own: &str, nodes: &[Node]) -> Vec<String> {
    let warning = |node: &Node| {
        format!(
            "node {} runs vswitchd {}, but this node runs {own}: upgrade the older node; see `vswitchctl cluster upgrade`",
            node.name, node.version
        )
    };
    nodes.iter().filter(|node| !node.is_self && node.version != own).map(warning).collect()
}

/// Returns a warning if an upgrade is unfinished: all nodes run the new version, but the cluster still uses the old protocol
/// level.
fn upgrade_left(state: &Shared) -> Option<String> {
    let level = state.level();
    let common = state.nodes().map(|node| node.info.levels.newest).min()?;
    if common <= level {
        return None;
    }

    Some(format!(
        "every node supports protocol level {common}, but the cluster is at level {level}: run `vswitchctl cluster \
         upgrade --commit` once you are sure that no node will be downgraded"
    ))
}

impl Member {
    pub(super) fn report(&self) -> NodeReport {
        let mut problems = self.node_problems();
        problems.extend(self.config.problems.list());
        let level = self.state().level();
        // If older nodes might not know the problem's area, report the problem under the `Cluster` area.
        for problem in problems.iter_mut().filter(|problem| problem.level() > level) {
            problem.area = ProblemArea::Cluster;
        }
        NodeReport { at_ms: (self.config.clock)(), problems }.bounded()
    }

    pub(super) fn node_problems(&self) -> Vec<Problem> {
        let view = self.view();
        let mut messages =
            self.duplicates.problems(view.status.only_voter(), |node| name_or_id(&view.state, node));
        messages.extend(self.lost_changes(&view));
        messages.extend(self.unconfirmed_rejection());
        messages.extend(self.withheld_endpoint());
        messages.extend(self.config.problems.message(Source::NatFlag));
        messages.extend(self.config.problems.message(Source::StartCount));
        messages.extend(view.failure.as_deref().map(String::from));

        for (node, violation) in view.violations.iter() {
            if violation.last.elapsed() < VIOLATION_SHOWN && view.state.node(*node).is_some() {
                messages.push(format!(
                    "node {0}, a learner, sent {1} messages that only a voter may send (most recently {2}); they were \
                     rejected, but its certificate may be compromised: inspect that host, or run `vswitchctl node rm \
                     --lost {0}`",
                    name_or_id(&view.state, *node),
                    violation.count,
                    violation.message
                ));
            }
        }

        let problem =
            |severity, message| Problem { area: ProblemArea::Cluster, kind: None, severity, message };
        let mut problems: Vec<Problem> =
            messages.into_iter().map(|message| problem(Severity::Error, message)).collect();

        let update = SharedChange::UpdateNode { node: self.node, info: self.info() };
        if let Err(taken @ (Rejected::NodeAddressTaken { .. } | Rejected::VtepTaken { .. })) =
            view.state.foresee(self.node, &update)
        {
            problems.push(problem(Severity::Error, taken.to_string()));
        }

        if let Some(other) = self.namesake(&view.state) {
            let message = format!(
                "this node keeps the name {} in the cluster, because node {} is already named {}: change the --node-name or \
                 hostname of one of them",
                name_or_id(&view.state, self.node),
                other.id.0,
                other.info.name
            );
            problems.push(problem(Severity::Warning, message));
        }
        problems
    }

    /// Lists the nodes with their problems, and returns their reports too.
    async fn nodes_with_reports(
        self: &Arc<Member>,
        progress: Option<Progress>,
    ) -> (Vec<Node>, BTreeMap<NodeId, ParsedReport>) {
        let mut nodes = self.list(progress.as_ref());
        let mut reports = BTreeMap::from([(self.node, ParsedReport::new(self.report()))]);

        let mut expects_frame = false;
        for node in &nodes {
            if node.state == NodeState::Down
                && let Some(transport) = self.transport()
            {
                expects_frame |= transport.ask_for_frame(node.id);
            }
        }
        if expects_frame {
            sleep(FRAME_WAIT).await;
        }

        let mut asked = JoinSet::new();
        for node in nodes.iter().filter(|node| !node.is_self && self.may_answer(node)) {
            let member = self.clone();
            let id = node.id;
            asked.spawn(async move { (id, member.call(id, Request::NodeReport, REPORT_TIMEOUT).await) });
        }

        for (id, answer) in asked.join_all().await {
            // Nodes that are busy are listed without a report.
            if let Ok(Response::NodeReport(told)) = answer {
                reports.insert(id, ParsedReport::new(told));
            }
        }

        for node in &mut nodes {
            if let Some(report) = reports.get(&node.id) {
                node.problems.extend_from_slice(&report.problems);
            }
        }
        (nodes, reports)
    }

    /// Returns whether `node` may be running, so that it is worth asking for its report.
    fn may_answer(&self, node: &Node) -> bool {
        node.state == NodeState::Ready
            || (node.state == NodeState::Unknown && node.role == Role::Voter)
            || self.connects_from(node.id).is_some()
    }

    /// Returns a message for each clock problem: a clock that is outside a certificate's validity period, or another node's clock
    /// that differs too much from this host's clock.
    fn clock_problems(&self, reports: &BTreeMap<NodeId, ParsedReport>) -> Vec<HealthProblem> {
        let state = self.state();
        let now_ms = (self.config.clock)();
        let issued = self.identity().issued.clone();

        let mut problems = Vec::new();
        let from = issued.issued_at_ms.saturating_sub(SLACK_MS);
        let until = issued.expires_at_ms;
        if now_ms >= until
            && let Some(reason) = self.config.problems.message(Source::Renewal)
        {
            problems.push(HealthProblem::Other(format!(
                "this node's certificate expired at {} and cannot be renewed: {reason}; this host's clock shows {}; if that is \
                 right and the problem persists, run `vswitchctl node rm --force --keep-tokens {}` on a voter and `vswitchctl \
                 cluster leave --force` on this node, then join it again",
                utc(until / 1000),
                utc(now_ms / 1000),
                name_or_id(&state, self.node)
            )));
        } else if !(from..until).contains(&now_ms) {
            problems.push(HealthProblem::Other(format!(
                "this host's clock shows {}, but this node's certificate is valid from {} until {}: correct the clock; if \
                 the clock is right, the certificate is renewed automatically",
                utc(now_ms / 1000),
                utc(from / 1000),
                utc(until / 1000)
            )));
        }

        for (node, reason) in self.clocks.recent() {
            let name = name_or_id(&state, node);
            let message = format!("node {name}{reason}; this host's clock shows {}", utc(now_ms / 1000));
            problems.push(match state.node(node) {
                Some(node) => HealthProblem::Unreachable { node: node.info.name.clone(), message },
                None => HealthProblem::Other(message),
            });
        }

        for (node, reports) in reports {
            if reports.at_ms.abs_diff(now_ms) > SKEW_MS {
                problems.push(HealthProblem::Other(format!(
                    "the clock of node {} shows {}, but this host's clock shows {}: correct the wrong clock; certificates \
                     tolerate a difference of at most one day",
                    name_or_id(&state, *node),
                    utc(reports.at_ms / 1000),
                    utc(now_ms / 1000)
                )));
            }
        }
        problems
    }
}
