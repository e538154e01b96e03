//! State of this node alone: its own networks and containers, which need no other node.
//!
//! It is a [`Group`] with one voter. Proposals are synchronous: one turn of the protocol, with one sync, applies
//! each.
//!
//! # Failures
//! After a failed write, for example on a full disk, it is unknown whether the entry reached the disk. So the store
//! is opened again. If it contains the entry, the proposal is applied and answered; otherwise it has failed without
//! effect. As long as the store cannot be opened, proposals fail, the state stays readable, and the next proposal
//! tries again. An entry that is found is durable although its sync failed: opening writes the last record again.

use std::path::Path;
use std::sync::Arc;

use vswitch_proto::api::ErrorKind;
use vswitch_proto::command::Envelope;
use vswitch_proto::id::NodeId;
use vswitch_proto::peer::COMMAND_BYTES_MAX;
use vswitch_proto::stored::{self, Leveled as _};

use super::group::{Failure, Group, NotProposed, RaftRole, Settings, SnapshotPolicy};
use super::log::{InitialLog, OpenError, Store, create};
use super::state_machine::StateMachine;
use vswitch_state::{Applied, Rejected, State};

/// Snapshot policy without trailing entries, since there are no followers.
const LIMITS: SnapshotPolicy =
    SnapshotPolicy { entries: 1024, worth_percent: 50, bytes: 8 << 20, trailing: 0 };

pub struct Replica {
    group: Group<State>,
    /// See [`Replica::set_level`].
    level: u8,
}

#[derive(Debug, thiserror::Error)]
pub enum ProposeError {
    #[error(transparent)]
    Rejected(#[from] Rejected),
    #[error("a request of {0} bytes is over the limit of {COMMAND_BYTES_MAX}: make it smaller")]
    TooLarge(usize),
    #[error(transparent)]
    Level(NotProposed),
    #[error("the change was not stored: {0}, then try again")]
    NotStored(#[source] Failure),
    #[error("the change may or may not be stored: {0}, then look or try again")]
    Uncertain(#[source] Failure),
    #[error("the change was not stored, the store is out of reach: {0}")]
    Unavailable(#[source] OpenError),
}

impl ProposeError {
    pub fn kind(&self) -> ErrorKind {
        match self {
            ProposeError::Rejected(rejected) => rejected.kind(),
            ProposeError::TooLarge(_) => ErrorKind::Invalid,
            ProposeError::Level(refused) => refused.kind(),
            ProposeError::NotStored(_) | ProposeError::Uncertain(_) | ProposeError::Unavailable(_) => {
                ErrorKind::Failed
            }
        }
    }
}

impl Replica {
    /// Opens the store at `path`, or creates one.
    pub fn open(path: &Path) -> Result<Replica, OpenError> {
        match create(path, NodeId(1), InitialLog::founder(&State::new())) {
            Ok(()) | Err(OpenError::Exists(_)) => {}
            Err(error) => return Err(error),
        }
        Replica::with(Store::at(path), LIMITS)
    }

    pub(super) fn with(store: Store, snapshot_policy: SnapshotPolicy) -> Result<Replica, OpenError> {
        let settings = Settings { snapshot_policy, ..Settings::new(1) };
        let mut replica = Replica { group: Group::open(store, settings)?, level: stored::newest() };
        replica.lead()?;
        Ok(replica)
    }

    /// State after the last proposal. To detect changes, compare the `Arc` after every proposal, also after a failed
    /// one: an earlier proposal with an uncertain outcome may take effect with a later one.
    pub fn state(&self) -> &Arc<State> {
        self.group.machine()
    }

    #[cfg(test)]
    pub(super) fn group(&self) -> &Group<State> {
        &self.group
    }

    /// Limits commands to a [level](vswitch_proto::stored): that of the cluster that the node is in, so that the node can
    /// go back to an earlier version as long as the others can. Without a limit, commands may have any level.
    pub fn set_level(&mut self, level: u8) {
        self.level = level;
    }

    /// Makes `envelope` durable, applies it, and says what came of it.
    pub fn propose(&mut self, envelope: &Envelope) -> Result<Applied, ProposeError> {
        if self.group.role() != RaftRole::Leader {
            self.reopen().map_err(ProposeError::Unavailable)?;
        }
        if let Some(outcome) = self.outcome(envelope) {
            return Ok(outcome?);
        }
        let needed = envelope.level();
        let allowed = self.level;
        if needed > allowed {
            return Err(ProposeError::Level(NotProposed::Level { needed, allowed }));
        }
        match self.group.propose(envelope) {
            Ok(()) => {}
            Err(NotProposed::TooLarge(bytes)) => return Err(ProposeError::TooLarge(bytes)),
            Err(refused @ NotProposed::Level { .. }) => return Err(ProposeError::Level(refused)),
            // None of the others is said by an only voter that leads and has nothing under way.
            Err(NotProposed::NotLeader { .. } | NotProposed::Busy | NotProposed::Down) => {
                return Err(ProposeError::NotStored(Failure::Panicked));
            }
        }
        let failure = self.run();
        match (self.outcome(envelope), failure) {
            (Some(outcome), _) => Ok(outcome?),
            (None, failure) => self.settle(envelope, failure.unwrap_or(Failure::Panicked)),
        }
    }

    /// Replaces the log by a snapshot of the state. A failure is logged, and the next proposal opens the store again.
    pub fn compact(&mut self) {
        self.group.compact_now();
    }

    fn outcome(&self, envelope: &Envelope) -> Option<Result<Applied, Rejected>> {
        StateMachine::outcome(self.state().as_ref(), &envelope.request_id)
    }

    /// After a failed append: finds out whether the entry is on the disk all the same.
    fn settle(&mut self, envelope: &Envelope, failure: Failure) -> Result<Applied, ProposeError> {
        if self.reopen().is_err() {
            return Err(ProposeError::Uncertain(failure));
        }
        match self.outcome(envelope) {
            Some(outcome) => Ok(outcome?),
            None => Err(ProposeError::NotStored(failure)),
        }
    }

    fn reopen(&mut self) -> Result<(), OpenError> {
        self.group.reopen()?;
        self.lead()
    }

    /// Becomes the leader, which commits and applies whatever is in the log.
    fn lead(&mut self) -> Result<(), OpenError> {
        self.group.campaign();
        match self.run() {
            Some(failure) => Err(self.group.open_error(failure)),
            None => Ok(()),
        }
    }

    fn run(&mut self) -> Option<Failure> {
        let mut failure = None;
        while self.group.has_ready() {
            let output = self.group.ready(|_| {});
            failure = failure.or(output.failure);
        }
        failure
    }
}

#[cfg(test)]
mod tests {
    use vswitch_proto::command::Command;
    use vswitch_proto::id::{NetworkId, RequestId};

    use super::*;

    #[test]
    fn nothing_is_left_to_replay_after_a_compaction() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let mut replica = Replica::open(&path).unwrap();
        let command = Command::NoteNetwork { network: NetworkId([7; 32]), name: "blue".parse().unwrap() };
        replica.propose(&Envelope { request_id: RequestId([1; 16]), at_ms: 0, command }).unwrap();
        assert_ne!(replica.group().since_snapshot().1, 0);
        replica.compact();
        assert_eq!(replica.group().since_snapshot().1, 0);
        let state = Arc::clone(replica.state());
        drop(replica);
        assert_eq!(*Replica::open(&path).unwrap().state(), state);
    }
}
