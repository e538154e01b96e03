//! The ready cycle, which persists, sends and applies the pending output of the Raft protocol.
//!
//! The contract of `raft::RawNode::ready` prescribes the order. The step numbers also appear in the code:
//!
//! 1. Send the messages that do not depend on this node's disk. Only the leader has such messages. The only voter
//!    becomes the leader before its term is on disk, and could repeat that term after a crash, so its first messages wait for step 7.
//! 2. Apply a received snapshot, which was decoded on arrival.
//! 3. Record the responses to ReadIndex requests.
//! 4. Apply committed entries, which are already on disk.
//! 5. Append new entries.
//! 6. Persist the term, the vote and, if necessary, the commit index (see `raft_node`), in one record with steps 2 and 5.
//! 7. Send the messages that depend on the persisted data: acknowledgments and votes.
//! 8. Notify the `raft` crate that the data is persisted, which may commit more entries.
//! 9. Persist the new commit index if necessary, send new messages, and apply the newly committed entries.
//! 10. Notify the `raft` crate that the entries are applied.
//!
//! A failed write aborts the cycle: no further messages are sent and no further entries are applied.

use std::panic::{AssertUnwindSafe, catch_unwind};

use raft::eraftpb::{Entry as RaftEntry, EntryType, Message as RaftMessage};
use vswitch_proto::peer::{Body, Message, Snapshot};

use super::applied_state::AppliedState;
use super::convert::{change_of, from_raft, snapshot_from_raft};
use super::raft_node::RaftNode;
use super::{Failure, Group, Output, fingerprint};
use crate::log::is_unwritable;
use crate::state_machine::StateMachine;

impl<M: StateMachine> Group<M> {
    pub fn has_ready(&self) -> bool {
        let has_work = match &self.raft {
            Some(raft) => {
                raft.has_work()
                    || self.proposals.has_queued()
                    || self.reads.can_start()
                    || !self.outbox.is_empty()
            }
            None => !self.reads.is_empty(),
        };
        has_work || !self.output.is_empty()
    }

    /// Runs one ready cycle. Each message is passed to `send` as soon as it is safe to send.
    pub fn ready(&mut self, mut send: impl FnMut(Message)) -> Output<M::Outcome> {
        self.drop_stale_proposals();
        self.append_proposals();
        self.catch_panic(Group::start_reads);

        // A member must get its fingerprint before further entries. Rejections wait until their term is on disk.
        let is_fingerprint = |message: &mut Message| matches!(message.body, Body::ReadIndexAnswer { .. });
        self.outbox.extract_if(.., is_fingerprint).for_each(&mut send);

        if self.raft.as_ref().is_some_and(RaftNode::has_ready) {
            match catch_unwind(AssertUnwindSafe(|| self.turn(&mut send))) {
                Ok(Ok(())) => {}
                Ok(Err(failure)) => self.fail(failure),
                Err(_) => self.fail(Failure::Panicked),
            }
        }
        self.outbox.drain(..).for_each(&mut send);

        self.catch_panic(|group| {
            group.leave_joint_membership();
            group.offer_snapshot();
            group.drop_stale_proposals();
        });

        if let Err(failure) = self.persist_commit(false).and_then(|()| self.compact_when_due()) {
            self.fail(failure);
        }

        self.output.reads.extend(self.reads.take_done(self.state.index()));
        std::mem::take(&mut self.output)
    }

    fn turn(&mut self, send: &mut impl FnMut(Message)) -> Result<(), Failure> {
        let Some(raft) = self.raft.as_mut() else { return Ok(()) };
        let mut ready = raft.ready();

        // 1
        if raft.is_term_persisted() {
            self.dispatch(ready.take_messages(), send);
        }

        // 2
        let snapshot =
            if ready.snapshot().is_empty() { None } else { Some(snapshot_from_raft(ready.snapshot())) };
        if let Some(snapshot) = &snapshot {
            self.restore(snapshot)?;
        }

        // 3
        for state in ready.take_read_states() {
            self.reads.answer(&state.request_ctx, state.index);
        }

        // 4
        self.apply(ready.take_committed_entries())?;

        // 5, 6
        self.persist(snapshot.as_ref(), ready.take_entries())?;

        // 7
        self.dispatch(ready.take_messages(), send);
        self.dispatch(ready.take_persisted_messages(), send);

        // 8
        let Some(raft) = self.raft.as_mut() else { return Ok(()) };
        let mut light = raft.advance(ready);

        // 9
        self.persist(None, Vec::new())?;
        self.dispatch(light.take_messages(), send);
        self.apply(light.take_committed_entries())?;

        // 10
        if let Some(raft) = self.raft.as_mut() {
            raft.advance_apply();
        }
        Ok(())
    }

    /// Sends the messages that originate from this node, and drops all others. The `raft` crate on a follower forwards another
    /// node's ReadIndex request under that node's ID. When such a request is dropped, the original sender retries.
    fn dispatch(&mut self, messages: Vec<RaftMessage>, send: &mut impl FnMut(Message)) {
        for message in messages.into_iter().filter_map(from_raft) {
            if message.from == self.node && self.admit(&message) {
                let raft = self.raft.as_ref();
                if let Some(fingerprint) = raft.and_then(|raft| fingerprint::before(&message, raft)) {
                    send(fingerprint);
                }

                send(message);
            }
        }
    }

    fn restore(&mut self, snapshot: &Snapshot) -> Result<(), Failure> {
        let machine = match self.received.take() {
            Some((index, machine)) if index == snapshot.index => machine,
            _ => M::from_bytes(&snapshot.machine).map_err(Failure::Entry)?,
        };
        self.state = AppliedState::restore(snapshot, machine);
        self.output.advanced = true;
        self.output.members_changed = true;
        Ok(())
    }

    fn apply(&mut self, entries: Vec<RaftEntry>) -> Result<(), Failure> {
        for entry in entries {
            match entry.get_entry_type() {
                EntryType::EntryNormal if entry.data.is_empty() => {}
                EntryType::EntryNormal => {
                    let (request, outcome) = self.state.apply(&entry.data).map_err(Failure::Entry)?;
                    self.output.advanced = true;
                    if self.proposals.remove(&request) {
                        self.output.applied.push((request, outcome));
                    }
                }
                EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => {
                    self.apply_change(entry.index, &change_of(&entry));
                }
            }
            self.state.advance(entry.index, entry.term);
        }
        Ok(())
    }

    fn persist(&mut self, snapshot: Option<&Snapshot>, entries: Vec<RaftEntry>) -> Result<(), Failure> {
        let Some(raft) = self.raft.as_mut() else { return Ok(()) };
        let bytes = snapshot.map_or(0, |snapshot| snapshot.machine.len())
            + entries.iter().map(|entry| entry.data.len()).sum::<usize>();
        let written = raft.persist(snapshot, entries, self.state.level());
        self.note_write(written, bytes)
    }

    /// Records the result of an attempt to write about `bytes` to the log.
    fn note_write(&mut self, written: std::io::Result<u64>, bytes: usize) -> Result<(), Failure> {
        if written.as_ref().is_err_and(is_unwritable) {
            self.missing_bytes = Some(bytes);
        }
        self.state.note_written(written?);
        Ok(())
    }

    /// Persists the commit index on shutdown, so that the node restarts with everything that it had applied.
    pub fn close(&mut self) {
        if let Err(failure) = self.persist_commit(true) {
            self.fail(failure);
        }
    }

    fn persist_commit(&mut self, now: bool) -> Result<(), Failure> {
        let Some(raft) = self.raft.as_mut() else { return Ok(()) };
        let written = raft.persist_commit(now, self.state.level());
        self.note_write(written, 0)
    }

    fn offer_snapshot(&mut self) {
        let Some(raft) = self.raft.as_mut() else { return };
        raft.offer_snapshot(self.timers.now(), self.timers.timeouts(1), || self.state.snapshot());
    }

    fn compact_when_due(&mut self) -> Result<(), Failure> {
        if self.state.is_snapshot_due(&self.settings.snapshot_policy) { self.compact() } else { Ok(()) }
    }

    fn compact(&mut self) -> Result<(), Failure> {
        let policy = &self.settings.snapshot_policy;
        let Some(raft) = self.raft.as_mut() else { return Ok(()) };
        let snapshot = self.state.snapshot();
        let compacted = raft.compact(&snapshot, policy.trailing, self.state.level());

        // A snapshot needs new space, whereas entries usually fit into preallocated space. On a full disk, skip this snapshot, or
        // it would fail every later change too, including those that free space.
        if compacted.as_ref().err().is_none_or(is_unwritable) {
            self.state.note_snapshot(&snapshot);
        }
        Ok(compacted?)
    }
}
