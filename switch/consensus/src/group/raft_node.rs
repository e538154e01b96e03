//! This node's instance of the Raft protocol, together with its write-ahead log.
//!
//! # Persisting the commit index
//! Committed entries are stored on a quorum, so they stay committed even if a node loses its commit index. A new commit index
//! alone therefore triggers no sync, which would double the cost of each change on every node. The index is written with the next
//! entries, on the next tick if there are no entries, and on shutdown. A node that crashes and restarts while there is no leader
//! is missing at most the changes of its last tick.
//!
//! Membership changes are the exception. A restarted node must know the current configuration, or it could campaign under an old
//! one. So **once this node knows that a membership change is committed, it persists a commit index that covers the change**
//! before it notifies other nodes or applies the change.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};

use raft::eraftpb::{Entry as RaftEntry, HardState as RaftHardState, Message as RaftMessage, MessageType};
use raft::{
    Config, LightReady, Progress, ProgressState, RaftState, RawNode, ReadOnlyOption, Ready, SnapshotStatus,
    StateRole,
};
use slog::Logger;
use vswitch_proto::id::NodeId;
use vswitch_proto::peer::{Entry, Members, MembershipChange, Message, Snapshot};

use super::convert::{
    change_to_raft, encode_change, entry_from_raft, entry_to_raft, members_from_raft, members_to_raft,
    snapshot_to_raft, to_raft, without_protobuf,
};
use super::log_cache::LogCache;
use super::proposals::UNCOMMITTED_BYTES_MAX;
use super::timers::Timers;
use super::{RaftRole, Settings};
use crate::incarnations::LogPosition;
use crate::log::{Checkpoint, HardState, Log, LogUpdate, Recovered};

pub(super) struct RaftNode {
    raw: RawNode<LogCache>,
    log: Log,
    /// Term, vote and commit index on disk.
    persisted: HardState,
    /// Term, vote and commit index in memory. A term or vote is sent to other nodes only after it is persisted.
    current: HardState,
    /// Commit index that was on disk at the last tick.
    commit_at_tick: u64,
    /// Whether the next ready cycle must persist the commit index, even if there are no new entries.
    commit_is_due: bool,
    /// Tick at which a snapshot was last created for a follower.
    offered_at: Option<u64>,
    /// Followers that are waiting for a snapshot, with the tick at which each started waiting.
    receivers: BTreeMap<NodeId, u64>,
}

impl RaftNode {
    /// Starts the Raft node from a recovered log. `applied` is the index of the last entry applied to the state machine. Returns
    /// `None` if the `raft` crate finds the log inconsistent.
    pub(super) fn start(
        log: Log,
        recovered: Recovered,
        applied: u64,
        members: &Members,
        settings: &Settings,
    ) -> Option<RaftNode> {
        let persisted = recovered.hard;
        let current = HardState { commit: persisted.commit.max(applied), ..persisted };
        let hard = RaftHardState {
            term: current.term,
            vote: current.vote,
            commit: current.commit,
            ..RaftHardState::default()
        };
        let initial = RaftState::new(hard, members_to_raft(members));
        let entries = recovered.entries.into_iter().map(entry_to_raft).collect();

        let config = Config {
            id: recovered.node.0,
            election_tick: settings.election_ticks,
            heartbeat_tick: settings.heartbeat_ticks,
            applied,
            max_size_per_msg: 64 << 10,
            max_inflight_msgs: 256,
            check_quorum: true,
            pre_vote: true,
            read_only_option: ReadOnlyOption::Safe,
            // If a follower's progress changes between two appends, the `raft` crate's batching merges non-consecutive entries
            // into one message. `RaftNode::propose` does the batching instead.
            batch_append: false,
            max_uncommitted_size: UNCOMMITTED_BYTES_MAX as u64,
            ..Config::default()
        };

        let storage = LogCache::new(initial, recovered.base, entries);
        let logger = Logger::root(slog::Discard, slog::o!());
        let started = catch_unwind(AssertUnwindSafe(|| RawNode::new(&config, storage, &logger)));
        Some(RaftNode {
            raw: started.ok()?.ok()?,
            log,
            persisted,
            current,
            commit_at_tick: persisted.commit,
            commit_is_due: false,
            offered_at: None,
            receivers: BTreeMap::new(),
        })
    }

    pub(super) fn role(&self) -> RaftRole {
        match self.raw.raft.state {
            StateRole::Leader => RaftRole::Leader,
            StateRole::Follower => RaftRole::Follower,
            StateRole::Candidate | StateRole::PreCandidate => RaftRole::Candidate,
        }
    }

    pub(super) fn is_leader(&self) -> bool {
        self.role() == RaftRole::Leader
    }

    pub(super) fn leader(&self) -> Option<NodeId> {
        let leader = self.raw.raft.leader_id;
        if leader == 0 { None } else { Some(NodeId(leader)) }
    }

    pub(super) fn term(&self) -> u64 {
        self.raw.raft.term
    }

    pub(super) fn position(&self) -> LogPosition {
        LogPosition { term: self.term(), last: self.last_index() }
    }

    pub(super) fn first_index(&self) -> u64 {
        self.raw.raft.raft_log.first_index()
    }

    pub(super) fn last_index(&self) -> u64 {
        self.raw.raft.raft_log.last_index()
    }

    pub(super) fn committed(&self) -> u64 {
        self.raw.raft.raft_log.committed
    }

    /// Returns the term of the entry at `index`, or 0 if the entry is not in memory.
    pub(super) fn term_at(&self, index: u64) -> u64 {
        self.raw.store().term_at(index)
    }

    /// Returns the term of the entry at `index`, unless the entry is missing or was compacted. The entry need not be on disk yet.
    pub(super) fn known_term(&self, index: u64) -> Option<u64> {
        self.raw.raft.raft_log.term(index).ok().filter(|term| *term != 0)
    }

    /// Returns the entry at `index`, if it is on disk and was not compacted.
    pub(super) fn entry(&self, index: u64) -> Option<Entry> {
        let cache = self.raw.store();
        let last_stored = self.raw.raft.raft_log.persisted.min(cache.last());
        if !(self.first_index()..=last_stored).contains(&index) {
            return None;
        }
        cache.after(index - 1).next().map(entry_from_raft)
    }

    /// Returns the replication progress of another member. Only the leader tracks progress.
    pub(super) fn progress(&self, node: NodeId) -> Option<&Progress> {
        if self.is_leader() { self.raw.raft.prs().get(node.0) } else { None }
    }

    /// Advances the election and heartbeat timers by one tick. The election timer runs `stretch` times slower.
    pub(super) fn tick(&mut self, timers: &mut Timers, stretch: u64) {
        let raft = &mut self.raw.raft;
        // The `raft` crate would use the thread-local RNG, but simulator runs must be reproducible.
        let timeout = timers.election_timeout((raft.term, raft.state, raft.leader_id));
        raft.set_randomized_election_timeout(timeout);
        self.raw.tick();

        if !self.is_leader() && self.raw.raft.election_elapsed == 0 {
            timers.redraw_election_timeout();
        }
        if !timers.now().is_multiple_of(stretch) {
            self.raw.raft.election_elapsed = self.raw.raft.election_elapsed.saturating_sub(1);
        }
    }

    /// Starts an election. The `raft` crate ignores the call when it does not apply, for example on the leader.
    pub(super) fn campaign(&mut self) {
        _ = self.raw.campaign();
    }

    /// Processes a message from another member. Errors are ignored, because they only mean that the message is stale.
    pub(super) fn step(&mut self, message: Message) {
        _ = self.raw.step(to_raft(message));
    }

    /// Becomes a follower. Unsent messages are dropped, as if the network had lost them.
    pub(super) fn step_down(&mut self) {
        let raft = &mut self.raw.raft;
        if raft.state != StateRole::Follower {
            raft.msgs.clear();
            raft.become_follower(raft.term, 0);
        }
    }

    /// Becomes a follower without a leader in `term`, which must not be below the current term.
    pub(super) fn forget_leader(&mut self, term: u64) {
        self.step_down();
        self.raw.raft.become_follower(term, 0);
    }

    pub(super) fn transfer_leader(&mut self, to: NodeId) {
        self.raw.transfer_leader(to.0);
    }

    pub(super) fn is_transferring(&self) -> bool {
        self.raw.raft.lead_transferee.is_some()
    }

    pub(super) fn report_unreachable(&mut self, node: NodeId) {
        self.raw.report_unreachable(node.0);
    }

    pub(super) fn read_index(&mut self, context: Vec<u8>) {
        self.raw.read_index(context);
    }

    /// Returns the encoded size of the proposals that are appended but not yet committed.
    pub(super) fn uncommitted_bytes(&self) -> usize {
        self.raw.raft.uncommitted_size()
    }

    /// Appends commands as one batch, so that each follower receives a single message. Returns whether this node is still the
    /// leader.
    pub(super) fn propose(&mut self, commands: impl Iterator<Item = Vec<u8>>) -> bool {
        let entry = |command: Vec<u8>| RaftEntry { data: command.into(), ..RaftEntry::default() };
        let mut message = RaftMessage { from: self.raw.raft.id, ..RaftMessage::default() };
        message.set_msg_type(MessageType::MsgPropose);
        message.set_entries(commands.map(entry).collect::<Vec<_>>().into());
        self.raw.step(message).is_ok()
    }

    pub(super) fn has_pending_change(&self) -> bool {
        self.raw.raft.has_pending_conf()
    }

    /// Proposes a membership change. An empty change leaves the joint configuration.
    pub(super) fn propose_change(&mut self, change: &MembershipChange) -> bool {
        self.raw.propose_conf_change(encode_change(change), change_to_raft(change)).is_ok()
    }

    /// Applies a committed membership change and returns the new membership. Returns `None` if the change is invalid, for example
    /// because it was proposed twice across a leader change. Every node rejects the same changes.
    pub(super) fn apply_change(&mut self, change: &MembershipChange) -> Option<Members> {
        let members = self.raw.apply_conf_change(&change_to_raft(change)).ok();
        // A newly added node would ignore the cached snapshot, which does not list it as a member.
        self.withdraw_snapshot();
        members.map(|members| members_from_raft(&members))
    }

    // --- ready cycle; see `ready` ---

    /// Returns whether a ready cycle is needed, either for the protocol or to persist the commit index.
    pub(super) fn has_work(&self) -> bool {
        self.has_ready() || self.commit_is_due
    }

    pub(super) fn is_persisted(&self) -> bool {
        self.current == self.persisted
    }

    pub(super) fn is_term_persisted(&self) -> bool {
        self.current.term == self.persisted.term
    }

    pub(super) fn has_ready(&self) -> bool {
        self.raw.has_ready()
    }

    pub(super) fn ready(&mut self) -> Ready {
        let ready = self.raw.ready();
        if let Some(hard) = ready.hs() {
            self.current = HardState { term: hard.term, vote: hard.vote, commit: hard.commit };
        }
        ready
    }

    /// Notifies the `raft` crate that everything in `ready` is persisted.
    pub(super) fn advance(&mut self, ready: Ready) -> LightReady {
        let light = self.raw.advance_append(ready);
        if let Some(commit) = light.commit_index() {
            self.current.commit = commit;
        }
        light
    }

    /// Notifies the `raft` crate that all committed entries it returned are applied.
    pub(super) fn advance_apply(&mut self) {
        self.raw.advance_apply();
    }

    /// Writes new log entries and an optional snapshot to disk as one record, together with the term, vote and commit index. If
    /// there is neither a snapshot nor an entry, it writes only if `must_persist` returns true. `level` is the protocol level of
    /// the state machine. Returns the number of bytes appended to the log, which is 0 if nothing was written or a snapshot
    /// replaced the log.
    pub(super) fn persist(
        &mut self,
        snapshot: Option<&Snapshot>,
        entries: Vec<RaftEntry>,
        level: u8,
    ) -> std::io::Result<u64> {
        if snapshot.is_none() && entries.is_empty() && !self.must_persist() {
            return Ok(0);
        }

        let own_entries: Vec<_> = entries.iter().map(entry_from_raft).collect();
        let written = if let Some(snapshot) = snapshot {
            let base = (snapshot.index, snapshot.term);
            let hard = self.current;
            let snapshot = Some(Cow::Borrowed(snapshot));
            self.log.restart(&Checkpoint { hard, snapshot, base, entries: own_entries.into() }, level)?;
            self.raw.mut_store().reset(base);
            0
        } else {
            let hard = if self.current == self.persisted { None } else { Some(self.current) };
            self.log.persist(&LogUpdate { hard, entries: own_entries.into() }, level)?
        };

        self.persisted = self.current;
        self.raw.mut_store().append(entries.into_iter().map(without_protobuf).collect());
        Ok(written)
    }

    /// Returns whether the Raft state must be written to disk even without new log entries. This is the case if the term or the
    /// vote has changed, or if a membership change was committed since the last write.
    fn must_persist(&self) -> bool {
        let RaftNode { raw, persisted, current, .. } = self;
        (current.term, current.vote) != (persisted.term, persisted.vote)
            || raw.store().has_change_between(persisted.commit, current.commit)
    }

    /// Called on each tick to schedule a write of the commit index if the value on disk is outdated. No write is scheduled if the
    /// value on disk has advanced since the last tick, which happens when log entries are written.
    pub(super) fn tick_commit(&mut self) {
        self.commit_is_due = self.current != self.persisted && self.persisted.commit == self.commit_at_tick;
        self.commit_at_tick = self.persisted.commit;
    }

    /// Writes the commit index to disk if `tick_commit` has scheduled a write or `now` is true. Returns the number of bytes
    /// appended to the log.
    pub(super) fn persist_commit(&mut self, now: bool, level: u8) -> std::io::Result<u64> {
        let is_due = std::mem::take(&mut self.commit_is_due) || now;
        if !is_due || self.current == self.persisted {
            return Ok(0);
        }

        let written =
            self.log.persist(&LogUpdate { hard: Some(self.current), entries: Cow::default() }, level)?;
        self.persisted = self.current;
        Ok(written)
    }

    /// Compacts the log into a snapshot of the applied state, keeping up to `trailing` entries before the snapshot.
    pub(super) fn compact(&mut self, snapshot: &Snapshot, trailing: u64, level: u8) -> std::io::Result<()> {
        let cache = self.raw.store();
        let base = snapshot.index.saturating_sub(trailing).max(cache.first() - 1);
        let entries: Vec<_> = cache.after(base).map(entry_from_raft).collect();
        let hard = self.current;
        let base = (base, cache.term_at(base));
        let checkpoint =
            Checkpoint { hard, snapshot: Some(Cow::Borrowed(snapshot)), base, entries: entries.into() };

        self.log.restart(&checkpoint, level)?;
        self.persisted = self.current;
        self.raw.mut_store().compact(base.0);
        Ok(())
    }

    /// Creates and caches a snapshot when a follower needs one. Discards the cached snapshot once it is older than `timeout`
    /// ticks and no follower is waiting for it.
    pub(super) fn offer_snapshot(&mut self, now: u64, timeout: u64, make: impl FnOnce() -> Snapshot) {
        if self.raw.store().take_wanted() {
            self.offered_at = Some(now);
            self.raw.mut_store().offer(Some(snapshot_to_raft(make())));
        } else if self.offered_at.is_some_and(|at| now - at > timeout)
            && self.waiting_for_snapshot().is_empty()
        {
            self.withdraw_snapshot();
        }
    }

    fn withdraw_snapshot(&mut self) {
        self.offered_at = None;
        self.raw.mut_store().offer(None);
    }

    fn waiting_for_snapshot(&self) -> BTreeSet<NodeId> {
        let waiting =
            self.raw.raft.prs().iter().filter(|(_, progress)| progress.state == ProgressState::Snapshot);
        waiting.map(|(id, _)| NodeId(*id)).collect()
    }

    /// Marks snapshots that were not acknowledged within `timeout` as failed, so that they are resent. The transport does not
    /// report lost snapshots.
    pub(super) fn retry_snapshots(&mut self, now: u64, timeout: u64) {
        let waiting = self.waiting_for_snapshot();
        self.receivers.retain(|id, _| waiting.contains(id));
        for id in waiting {
            let since = *self.receivers.entry(id).or_insert(now);
            if now - since >= timeout {
                self.raw.report_snapshot(id.0, SnapshotStatus::Failure);
            }
        }
    }
}
