//! One member of a Raft group, with its state machine and its write-ahead log.
//!
//! # Theory of operation
//! A [`Group`] has no sockets, clock or threads. The caller advances time with [`Group::tick`] and delivers messages with
//! [`Group::step`]. All output comes from [`Group::ready`], which runs one *ready cycle* (a *turn* in identifiers): it persists,
//! sends and applies whatever is pending. The caller repeats it while [`Group::has_ready`] is true. The same code runs a cluster
//! member, the single-voter log of a standalone node, and every node in the simulator.
//!
//! The `raft` crate implements the protocol, with these options:
//!
//! - Pre-vote: a node that returns from a partition does not disrupt the group.
//! - Check-quorum: a leader steps down if it does not hear from a quorum.
//! - ReadIndex reads: a quorum confirms each read, so reads do not depend on clocks.
//!
//! # Idle learners and slow links
//! A learner that has the whole log gets a heartbeat only every 25 election timeouts. It holds no
//! elections, so nothing depends on more. Silence between it and the leader is therefore normal, and each considers the other
//! unreachable only once a message has gone unanswered. Timeouts grow with the [round trips](Group::set_round_trip) to the members.
//!
//! # Guarantees
//! 1. Each result in [`Output::applied`] belongs to a command that is durable on a quorum and applied on this node.
//! 2. A request in [`Output::lost`] may or may not be applied. Retry it on the current leader with the same request ID. The state
//!    machine remembers recent requests and never applies one twice.
//! 3. After a read in [`Output::reads`] succeeds, [`Group::machine`] includes every change that any node acknowledged before
//!    [`Group::read`] was called. A read that a new leader drops is retried until it times out.
//! 4. No message acknowledges anything that is not on disk. When a write fails, the node stops sending and drops its pending
//!    messages. After a delay, it reopens its store and resumes as a follower from the persisted state. If the disk is full, it
//!    first waits for space, because the leader would otherwise send the same entries over and over. The only voter resumes anyway,
//!    since smaller changes may still fit.
//!
//! # Pitfalls
//! - A node that loses its data directory must rejoin with a new node ID. With the old ID, it could vote twice in a term or be
//!   missing entries that it had acknowledged.
//! - Proposals are matched by request ID. Queue positions are meaningless after a leader change.
//! - This module does not forward proposals or leadership transfers to the leader. The caller's own protocol does that, and
//!   reports the leader to the client.
//!
//! # Submodules
//! A [`Group`] consists of the Raft node and its log (`raft_node`), the state machine and the membership (`applied_state`),
//! `proposals`, `reads`, `peers` and `timers`. `ready` implements the ready cycle, `membership` the rules for membership changes,
//! `liveness` the detection of unreachable members, `message_check` the validation of messages, and `lost_entries` the detection of
//! a leader that was restored from a backup, with the help of `fingerprint`.

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;

use vswitch_proto::id::NodeId;
use vswitch_proto::peer::{Body, COMMAND_BYTES_MAX, Members, Message};
use vswitch_proto::stored::Leveled as _;

use crate::incarnations::LogPosition;
use crate::log::{OpenError, Store};
use crate::state_machine::{StateMachine, Unreadable, encode};

mod applied_state;
mod convert;
mod fingerprint;
mod liveness;
mod log_cache;
mod lost_entries;
mod membership;
mod message_check;
mod outcome;
mod peers;
mod proposals;
mod raft_node;
mod reads;
mod ready;
mod status;
#[cfg(test)]
mod tests;
mod timers;

use applied_state::AppliedState;
pub use membership::NotChanged;
pub use message_check::{InvalidMessage, Sender, SenderRole};
pub use outcome::{Dropped, Failure, NotProposed, Output, RaftRole, ReadLost};
use peers::Peers;
use proposals::Proposals;
use raft_node::RaftNode;
use reads::Reads;
pub use status::{PeerStatus, Status};
use timers::Timers;

/// Number of election timeouts after which a pending read fails.
const READ_TIMEOUTS: u64 = 4;
/// Number of election timeouts after which an unacknowledged snapshot is resent.
const SNAPSHOT_TIMEOUTS: u64 = 4;
/// Minimum interval, in election timeouts, between two occasions on which a learner's message raises this node's Raft term. All
/// learners share this limit.
const RAISE_TIMEOUTS: u64 = 64;

#[derive(Debug, Clone, Copy)]
pub struct Settings {
    /// Random seed, chosen each time the node starts. It randomizes election timeouts, and distinguishes new ReadIndex requests
    /// from requests that were sent before a restart.
    pub seed: u64,
    /// Minimum election timeout, in ticks. The maximum is twice this value.
    pub election_ticks: usize,
    pub heartbeat_ticks: usize,
    pub snapshot_policy: SnapshotPolicy,
}

impl Settings {
    pub fn new(seed: u64) -> Settings {
        Settings { seed, election_ticks: 10, heartbeat_ticks: 2, snapshot_policy: SnapshotPolicy::default() }
    }
}

/// Policy that determines when the log is compacted into a snapshot and how many entries are kept.
#[derive(Debug, Clone, Copy)]
pub struct SnapshotPolicy {
    /// Number of log entries since the last snapshot that triggers a new snapshot. The entries must also reach the minimum total
    /// size that `worth_percent` sets.
    pub entries: u64,
    /// Minimum total size of the log entries since the last snapshot, as a percentage of that snapshot's size. Until the entries
    /// reach this size, their number alone triggers no new snapshot. A large state is therefore written less often.
    pub worth_percent: u64,
    /// Total size of new log entries, in bytes, that triggers a snapshot regardless of the other thresholds.
    pub bytes: u64,
    /// Number of log entries to keep even though the snapshot covers them, so that slightly lagging followers can catch up from
    /// the log.
    pub trailing: u64,
}

impl Default for SnapshotPolicy {
    fn default() -> SnapshotPolicy {
        SnapshotPolicy { entries: 1024, worth_percent: 50, bytes: 8 << 20, trailing: 512 }
    }
}

/// One member of a Raft group. See the module documentation.
pub struct Group<M: StateMachine> {
    node: NodeId,
    settings: Settings,
    store: Store,
    /// The running Raft node. It is `None` after a failure, until the store is reopened.
    raft: Option<RaftNode>,
    state: AppliedState<M>,
    proposals: Proposals,
    reads: Reads,
    peers: Peers,
    timers: Timers,
    /// Log index and decoded state machine of a snapshot that was received from the leader.
    received: Option<(u64, M)>,
    /// Rejections of candidates and leaders, and fingerprints, to be sent in the next ready cycle.
    outbox: Vec<Message>,
    output: Output<M::Outcome>,
    /// Size of a write that failed because the disk is full or read-only, until there is space for it.
    missing_bytes: Option<usize>,
    is_muted: bool,
    /// Nodes that have committed entries that this node has lost.
    witnesses: BTreeSet<NodeId>,
    /// Whether this node has committed entries that a leader has lost.
    is_witness: bool,
    /// Term of the last candidate whose vote request advanced the commit index. A pre-vote does so without raising this node's term.
    commit_known_in_term: u64,
}

impl<M: StateMachine> Group<M> {
    /// Opens the store and applies the entries that are known to be committed. No messages are sent.
    pub fn open(store: Store, settings: Settings) -> Result<Group<M>, OpenError> {
        let (log, recovered) = store.open()?;
        let state = AppliedState::recover(&recovered, &store)?;
        let node = recovered.node;
        let raft = RaftNode::start(log, recovered, state.index(), state.members(), &settings);

        let mut group = Group {
            node,
            settings,
            raft: Some(raft.ok_or_else(|| store.corrupt())?),
            store,
            state,
            proposals: Proposals::default(),
            reads: Reads::new(node, settings.seed),
            peers: Peers::default(),
            timers: Timers::new(&settings),
            received: None,
            outbox: Vec::new(),
            output: Output::default(),
            missing_bytes: None,
            is_muted: false,
            witnesses: BTreeSet::new(),
            is_witness: false,
            commit_known_in_term: 0,
        };

        // Apply committed entries first, in particular before this node can vote.
        while group.has_ready() {
            if let Some(failure) = group.ready(|_| {}).failure {
                return Err(group.open_error(failure));
            }
        }
        Ok(group)
    }

    /// Reads the state from the log at `path`, which cannot be written because of `cause`. The group is down until its store can
    /// be reopened, as after a failed write. Also returns the position of the log.
    pub(crate) fn open_unwritable(
        path: &Path,
        settings: Settings,
        cause: OpenError,
    ) -> Result<(Group<M>, LogPosition), OpenError> {
        let mut group = Group::open(Store::read_only(path), settings)?;
        let position = group.log_position();
        group.store = Store::at(path);
        group.fail(cause.into());
        Ok((group, position))
    }

    pub(crate) fn open_error(&self, failure: Failure) -> OpenError {
        match failure {
            Failure::Open(error) => error,
            Failure::Entry(Unreadable::Newer(found)) => self.store.newer(found),
            Failure::Entry(Unreadable::Damaged) | Failure::Panicked => self.store.corrupt(),
            Failure::Write(error) => self.store.unwritable(error),
        }
    }

    /// Reopens the store after a failure. [`Group::tick`] calls this automatically.
    pub fn reopen(&mut self) -> Result<(), OpenError> {
        // Drop the old handle first: it is unusable and holds the file lock.
        self.raft = None;
        let (log, recovered) = self.store.open()?;

        // Keep the applied state, even if the commit index on disk is older.
        let (index, term) = self.state.last();
        if recovered.term_at(index) != Some(term) {
            self.state = AppliedState::recover(&recovered, &self.store)?;
            self.output.advanced = true;
            self.output.members_changed = true;
        }

        let raft = RaftNode::start(log, recovered, self.state.index(), self.state.members(), &self.settings);
        self.raft = Some(raft.ok_or_else(|| self.store.corrupt())?);
        Ok(())
    }

    pub fn node(&self) -> NodeId {
        self.node
    }

    /// Returns the state machine as of the last applied entry. It is linearizable only after a successful [`Group::read`].
    pub fn machine(&self) -> &Arc<M> {
        self.state.machine()
    }

    /// Returns the index of the last entry applied to [`Group::machine`].
    pub fn applied(&self) -> u64 {
        self.state.index()
    }

    pub fn members(&self) -> &Members {
        self.state.members()
    }

    pub fn role(&self) -> RaftRole {
        self.raft.as_ref().map_or(RaftRole::Down, RaftNode::role)
    }

    pub fn leader(&self) -> Option<NodeId> {
        self.raft.as_ref()?.leader()
    }

    pub fn log_position(&self) -> LogPosition {
        self.raft.as_ref().map(RaftNode::position).unwrap_or_default()
    }

    #[cfg(test)]
    pub(crate) fn since_snapshot(&self) -> (u64, u64) {
        self.state.since_snapshot()
    }

    /// Advances the group's logical clock by one tick.
    pub fn tick(&mut self) {
        self.timers.advance();
        let is_down = self.raft.is_none();
        if self.timers.may_reopen() {
            self.retry_disk();
        }
        if is_down {
            return;
        }

        self.catch_panic(|group| {
            group.probe_leader();
            let stretch = group.election_stretch();
            let Group { raft: Some(raft), timers, .. } = group else { return };
            if raft.is_leader() || (timers.may_stand() && !group.is_muted && !group.is_witness) {
                raft.tick(timers, stretch);
            }

            raft.tick_commit();
            raft.retry_snapshots(timers.now(), timers.timeouts(SNAPSHOT_TIMEOUTS));

            let overdue = group.reads.take_overdue(timers.now(), timers.timeouts(READ_TIMEOUTS * stretch));
            group.output.reads.extend(overdue);
            for context in group.reads.repeat(timers.now(), 2 * group.settings.heartbeat_ticks as u64) {
                raft.read_index(context);
            }
        });
    }

    fn retry_disk(&mut self) {
        if let Some(bytes) = self.missing_bytes {
            if self.store.has_room(bytes) {
                self.missing_bytes = None;
            } else {
                self.timers.delay_reopening();
            }
        }

        if self.raft.is_none()
            && (self.missing_bytes.is_none() || self.is_only_voter())
            && let Err(error) = self.reopen()
        {
            self.fail(error.into());
        }
    }

    /// Returns whether the cause of the last [`Failure`] persists.
    pub fn is_failing(&self) -> bool {
        self.raft.is_none() || self.missing_bytes.is_some()
    }

    pub fn step(&mut self, sender: impl Into<Sender>, message: Message) -> Result<(), Dropped> {
        let sender = sender.into();
        if message.from != sender.node {
            return Err(Dropped::Forged { sender: sender.node, from: message.from });
        }
        if message.to != self.node {
            return Err(Dropped::Misdirected { to: message.to, here: self.node });
        }

        let Some(raft) = &self.raft else { return Err(Dropped::Down) };
        let is_member = self.state.members().all().any(|id| id == sender.node);
        if is_member && sender.node != self.node && lost_entries::is_from_witness(&message, raft) {
            self.add_witness(sender.node);
            return Err(Dropped::LostEntries);
        }

        message_check::claims(&message, raft)?;
        if self.is_muted {
            return Err(Dropped::Muted);
        }

        let now = self.timers.now();
        let term = raft.term();
        let role = SenderRole::of(sender, self.state.members());
        message_check::permission(sender.node, role, &message.body)?;
        let ahead = message.term.saturating_sub(term);
        if role == SenderRole::Learner
            && ahead > 0
            && !self.peers.raise_term(ahead, now, self.timers.timeouts(RAISE_TIMEOUTS))
        {
            return Err(Dropped::Ahead { node: sender.node, terms: ahead });
        }

        self.check_leader(&message)?;

        // Record acknowledgments only from the current term. This node may have had a different role in another term.
        if is_member && message.term == term {
            self.peers.note_acknowledged(&message);
            self.outbox.extend(self.raft.as_ref().and_then(|raft| fingerprint::in_reply_to(&message, raft)));
        }

        match &message.body {
            Body::Append { entries, .. } => message_check::commands::<M>(entries)?,
            Body::Snapshot(snapshot) => {
                self.received = Some((snapshot.index, M::from_bytes(&snapshot.machine)?));
            }
            _ => {}
        }

        // A node sends these requests even if it receives nothing, so they do not show that it can be reached.
        if is_member && !matches!(message.body, Body::Vote { .. } | Body::ReadIndex { .. }) {
            self.peers.note_heard(sender.node, now);
        }

        if self.refuses_vote(&message) {
            return Ok(());
        }

        let is_vote_request = matches!(message.body, Body::Vote { .. });
        let sender_term = message.term;
        let committed = self.raft.as_ref().map(RaftNode::committed);
        self.with_raft(|raft| raft.step(message));
        if is_vote_request && self.raft.as_ref().map(RaftNode::committed) > committed {
            self.commit_known_in_term = sender_term;
        }
        Ok(())
    }

    /// Proposes a command if this node is the leader. A later ready cycle reports the result.
    pub fn propose(&mut self, command: &M::Command) -> Result<(), NotProposed> {
        let Some(raft) = &self.raft else { return Err(NotProposed::Down) };
        if !raft.is_leader() {
            return Err(NotProposed::NotLeader { leader: raft.leader() });
        }

        let request = M::request(command);
        if let Some(outcome) = self.state.machine().outcome(&request) {
            self.output.applied.push((request, outcome));
            return Ok(());
        }

        let uncommitted = raft.uncommitted_bytes();
        let is_transferring = raft.is_transferring();
        self.drop_stale_proposals();
        if self.proposals.contains(&request) {
            return Ok(());
        }

        if M::assigns_addresses(command) {
            self.check_may_assign_addresses()?;
        }

        let needed = command.level();
        let allowed = self.state.machine().allowed_level();
        if needed > allowed {
            return Err(NotProposed::Level { needed, allowed });
        }

        let bytes = encode(command);
        if bytes.len() > COMMAND_BYTES_MAX {
            return Err(NotProposed::TooLarge(bytes.len()));
        }
        if is_transferring || !self.proposals.has_room(bytes.len(), uncommitted) {
            return Err(NotProposed::Busy);
        }

        self.proposals.add(request, bytes);
        Ok(())
    }

    fn append_proposals(&mut self) {
        if !self.proposals.has_queued() {
            return;
        }

        let (requests, commands) = self.proposals.take_queue();
        let mut is_taken = false;
        self.with_raft(|raft| is_taken = raft.propose(commands.into_iter()));
        if !is_taken {
            for request in &requests {
                self.proposals.remove(request);
            }
            self.output.lost.extend(requests);
        }
    }

    fn drop_stale_proposals(&mut self) {
        let term = match &self.raft {
            Some(raft) if raft.is_leader() => raft.term(),
            _ => 0,
        };
        self.output.lost.extend(self.proposals.enter_term(term));
    }

    /// Starts a linearizable read. `token` appears in [`Output::reads`] once [`Group::machine`] includes every change that was
    /// acknowledged before this call. Any member may read. Returns false if too many reads are pending.
    #[must_use]
    pub fn read(&mut self, token: u64) -> bool {
        self.reads.add(token)
    }

    fn start_reads(&mut self) {
        let Some(raft) = self.raft.as_mut() else {
            self.output.reads.extend(self.reads.fail_all());
            return;
        };
        if let Some(context) = self.reads.start(self.timers.now()) {
            raft.read_index(context);
        }
    }

    pub fn campaign(&mut self) {
        if !self.is_muted {
            self.with_raft(RaftNode::campaign);
        }
    }

    /// Transfers leadership to a voter whose log is up to date. Does nothing unless this node is the leader.
    pub fn transfer_leader(&mut self, to: NodeId) {
        if self.role() == RaftRole::Leader && to != self.node {
            self.with_raft(|raft| raft.transfer_leader(to));
        }
    }

    /// Reports that the transport could not deliver a message to `node`.
    pub fn report_unreachable(&mut self, node: NodeId) {
        self.peers.note_undelivered(node, self.timers.now());
        self.with_raft(|raft| raft.report_unreachable(node));
    }

    /// Mutes or unmutes this node. A muted node does not vote, acknowledge entries or act as leader. A node is muted when other
    /// nodes detect it as a duplicate, or when its log is missing entries that it had acknowledged.
    pub fn set_muted(&mut self, is_muted: bool) {
        let was_muted = std::mem::replace(&mut self.is_muted, is_muted);
        if is_muted && !was_muted {
            self.with_raft(RaftNode::step_down);
        }
    }

    /// Runs a protocol step and catches panics, so that a panic stops this member rather than the process.
    fn catch_panic(&mut self, run: impl FnOnce(&mut Group<M>)) {
        if catch_unwind(AssertUnwindSafe(|| run(self))).is_err() {
            self.fail(Failure::Panicked);
        }
    }

    fn with_raft(&mut self, run: impl FnOnce(&mut RaftNode)) {
        self.catch_panic(|group| {
            if let Some(raft) = group.raft.as_mut() {
                run(raft);
            }
        });
    }

    fn fail(&mut self, failure: Failure) {
        self.raft = None;
        self.received = None;
        self.outbox.clear();
        self.output.lost.extend(self.proposals.give_up());
        self.output.reads.extend(self.reads.fail_all());
        self.timers.back_off();
        self.output.failure = Some(failure);
    }
}
