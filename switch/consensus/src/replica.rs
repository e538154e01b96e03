//! Local state of this node: the networks and containers that involve no other node.
//!
//! The state is stored in a [`Group`] with a single voter. Proposals are synchronous: each is applied in one ready cycle, with
//! one sync.
//!
//! # Failures
//! After a failed write, for example on a full disk, the entry may or may not have reached the disk. The replica reopens the
//! store to find out. If the store contains the entry, the proposal is applied and succeeds. Otherwise it fails with no effect. A
//! recovered entry is durable even though its sync failed, because opening the store rewrites the last record.
//!
//! While the store cannot be opened, the state remains readable and proposals fail. Each new proposal tries to reopen the store.
//! The same applies if the disk is already full or read-only at startup.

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

/// Snapshot policy of the local log. It keeps no trailing entries, because there are no followers.
const LIMITS: SnapshotPolicy =
    SnapshotPolicy { entries: 1024, worth_percent: 50, bytes: 8 << 20, trailing: 0 };

pub struct Replica {
    group: Group<State>,
    /// Maximum protocol level of commands; see [`Replica::set_level`].
    level: u8,
    /// The last failure that was logged since the last successful proposal.
    logged_failure: Option<String>,
}

#[derive(Debug, thiserror::Error)]
pub enum ProposeError {
    #[error(transparent)]
    Rejected(#[from] Rejected),
    #[error(
        "the request is {0} bytes, which exceeds the limit of {COMMAND_BYTES_MAX} bytes: make it smaller"
    )]
    TooLarge(usize),
    #[error(transparent)]
    Level(NotProposed),
    #[error("the change was not stored; try again after this problem is fixed: {0}")]
    NotStored(#[source] Failure),
    #[error(
        "the change may or may not be stored; check the result or try again after this problem is fixed: {0}"
    )]
    Uncertain(#[source] Failure),
    #[error("the change was not stored because the store is unavailable: {0}")]
    Unavailable(#[source] OpenError),
}

impl ProposeError {
    /// Returns what is wrong with the store, or `None` if the command itself was refused.
    pub fn store_failure(&self) -> Option<String> {
        match self {
            ProposeError::NotStored(failure) | ProposeError::Uncertain(failure) => Some(failure.to_string()),
            ProposeError::Unavailable(error) => Some(error.to_string()),
            ProposeError::Rejected(_) | ProposeError::TooLarge(_) | ProposeError::Level(_) => None,
        }
    }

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
    fn new(group: Group<State>) -> Replica {
        Replica { group, level: stored::newest(), logged_failure: None }
    }

    /// Opens the store at `path`, or creates one.
    pub fn open(path: &Path) -> Result<Replica, OpenError> {
        match create(path, NodeId(1), InitialLog::founder(&State::new())) {
            Ok(()) | Err(OpenError::Exists(_)) => {}
            Err(error) => return Err(error),
        }

        match Replica::with(Store::at(path), LIMITS) {
            Err(cause @ OpenError::Unwritable { .. }) => {
                let settings = Settings { snapshot_policy: LIMITS, ..Settings::new(1) };
                let (group, _) = Group::open_unwritable(path, settings, cause)?;
                let mut replica = Replica::new(group);
                // Discard the group's report of this failure, so that it is not attributed to the next proposal.
                replica.run();
                Ok(replica)
            }
            opened => opened,
        }
    }

    pub(super) fn with(store: Store, snapshot_policy: SnapshotPolicy) -> Result<Replica, OpenError> {
        let settings = Settings { snapshot_policy, ..Settings::new(1) };
        let mut replica = Replica::new(Group::open(store, settings)?);
        replica.lead()?;
        Ok(replica)
    }

    /// Returns the node's local state as of the last proposal. To detect changes, compare the `Arc` after every proposal, even a
    /// failed one, because an earlier proposal whose result was uncertain may have taken effect during it.
    pub fn state(&self) -> &Arc<State> {
        self.group.machine()
    }

    #[cfg(test)]
    pub(super) fn group(&self) -> &Group<State> {
        &self.group
    }

    /// Sets the maximum [protocol level](vswitch_proto::stored) that commands may use. By default, all levels are allowed. The
    /// daemon passes the cluster's level, so that any older vswitchd that can run in the cluster can also read this node's local
    /// state.
    pub fn set_level(&mut self, level: u8) {
        self.level = level;
    }

    /// Reopens the store if a failure has closed it.
    pub fn ensure_open(&mut self) -> Result<(), ProposeError> {
        if self.group.role() != RaftRole::Leader {
            self.reopen().map_err(ProposeError::Unavailable)?;
        }
        Ok(())
    }

    /// Persists and applies `envelope`, and returns the result.
    pub fn propose(&mut self, envelope: &Envelope) -> Result<Applied, ProposeError> {
        self.ensure_open()?;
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
            // These errors cannot occur on a sole voter that is the leader and has no pending proposals.
            Err(
                NotProposed::NotLeader { .. }
                | NotProposed::Busy
                | NotProposed::Down
                | NotProposed::LostChanges,
            ) => {
                return Err(ProposeError::NotStored(Failure::Panicked));
            }
        }

        let failure = self.run();
        if failure.is_none() {
            self.logged_failure = None;
        }
        match (self.outcome(envelope), failure) {
            (Some(outcome), _) => Ok(outcome?),
            (None, failure) => self.settle(envelope, failure.unwrap_or(Failure::Panicked)),
        }
    }

    fn outcome(&self, envelope: &Envelope) -> Option<Result<Applied, Rejected>> {
        StateMachine::outcome(self.state().as_ref(), &envelope.request_id)
    }

    /// Determines the result of a proposal after a failed write, by reopening the log and checking whether the entry reached the
    /// disk.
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

    /// Becomes the leader, which commits and applies all entries in the log.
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
        if let Some(message) = failure.as_ref().map(Failure::to_string)
            && self.logged_failure.as_ref() != Some(&message)
        {
            tracing::warn!("the local store failed: {message}");
            self.logged_failure = Some(message);
        }
        failure
    }
}
