//! The state machine and the group membership as of the last applied log entry.

use std::sync::Arc;

use vswitch_proto::id::RequestId;
use vswitch_proto::peer::{Members, Payload, Snapshot};
use vswitch_proto::stored;

use super::SnapshotPolicy;
use crate::log::{OpenError, Recovered, Store};
use crate::state_machine::{StateMachine, Unreadable, decode};

pub(super) struct AppliedState<M> {
    machine: Arc<M>,
    /// Index and term of the last applied log entry.
    last: (u64, u64),
    members: Members,
    /// Log index of the last applied membership change, or of a snapshot that includes it.
    members_index: u64,
    snapshot_index: u64,
    /// Size of the encoded state machine in the last snapshot.
    snapshot_bytes: u64,
    /// Approximate size of the log entries written since the last snapshot, including overwritten entries.
    log_bytes: u64,
}

impl<M: StateMachine> AppliedState<M> {
    /// Restores the state machine and the membership from the snapshot in a newly opened write-ahead log. Fails if the snapshot
    /// or a logged command cannot be decoded.
    pub(super) fn recover(recovered: &Recovered, store: &Store) -> Result<AppliedState<M>, OpenError> {
        let unreadable = |error| match error {
            Unreadable::Newer(found) => store.newer(found),
            Unreadable::Damaged => store.corrupt(),
        };

        for entry in &recovered.entries {
            if let Payload::Command(bytes) = &entry.payload {
                decode::<M::Command>(bytes).map_err(unreadable)?;
            }
        }

        let state = match &recovered.snapshot {
            Some(snapshot) => {
                AppliedState::restore(snapshot, M::from_bytes(&snapshot.machine).map_err(unreadable)?)
            }
            None => {
                let members = Members::default();
                AppliedState::restore(
                    &Snapshot { index: 0, term: 0, members, machine: Vec::new() },
                    M::default(),
                )
            }
        };
        Ok(AppliedState { log_bytes: recovered.bytes, ..state })
    }

    /// Builds the state from a snapshot and its already decoded state machine.
    pub(super) fn restore(snapshot: &Snapshot, machine: M) -> AppliedState<M> {
        AppliedState {
            machine: Arc::new(machine),
            last: (snapshot.index, snapshot.term),
            members: snapshot.members.clone(),
            members_index: snapshot.index,
            snapshot_index: snapshot.index,
            snapshot_bytes: snapshot.machine.len() as u64,
            log_bytes: 0,
        }
    }

    pub(super) fn machine(&self) -> &Arc<M> {
        &self.machine
    }

    pub(super) fn level(&self) -> u8 {
        self.machine.level()
    }

    pub(super) fn last(&self) -> (u64, u64) {
        self.last
    }

    pub(super) fn index(&self) -> u64 {
        self.last.0
    }

    pub(super) fn members(&self) -> &Members {
        &self.members
    }

    pub(super) fn members_index(&self) -> u64 {
        self.members_index
    }

    pub(super) fn apply(&mut self, command: &[u8]) -> Result<(RequestId, M::Outcome), Unreadable> {
        let command: M::Command = decode(command)?;
        let machine = Arc::make_mut(&mut self.machine);
        let outcome = machine.apply(&command);

        // A newer vswitchd raised the protocol level, and this node was downgraded afterward. The node must not apply entries at
        // a protocol level that it does not support.
        if machine.level() > stored::newest() {
            return Err(Unreadable::Newer(machine.level()));
        }
        Ok((M::request(&command), outcome))
    }

    /// Applies a membership change. `members` is `None` if the change was rejected.
    pub(super) fn change_members(&mut self, index: u64, members: Option<Members>) {
        if let Some(members) = members {
            self.members = members;
        }
        self.members_index = index;
    }

    pub(super) fn advance(&mut self, index: u64, term: u64) {
        self.last = (index, term);
    }

    pub(super) fn snapshot(&self) -> Snapshot {
        let (index, term) = self.last;
        Snapshot { index, term, members: self.members.clone(), machine: self.machine.to_bytes() }
    }

    pub(super) fn is_snapshot_due(&self, policy: &SnapshotPolicy) -> bool {
        let entries = self.index() - self.snapshot_index;
        let is_worth_it = self.log_bytes >= self.snapshot_bytes.saturating_mul(policy.worth_percent) / 100;
        let is_due = (entries >= policy.entries && is_worth_it) || self.log_bytes >= policy.bytes;
        // A joining node has no state machine until it receives its first snapshot.
        is_due && self.index() > 0
    }

    /// Records that the log was compacted up to this snapshot.
    pub(super) fn note_snapshot(&mut self, snapshot: &Snapshot) {
        self.snapshot_index = snapshot.index;
        self.snapshot_bytes = snapshot.machine.len() as u64;
        self.log_bytes = 0;
    }

    pub(super) fn note_written(&mut self, bytes: u64) {
        self.log_bytes += bytes;
    }

    /// Returns the index of the last snapshot and the size of the log entries after it.
    #[cfg(test)]
    pub(super) fn since_snapshot(&self) -> (u64, u64) {
        (self.snapshot_index, self.log_bytes)
    }
}
