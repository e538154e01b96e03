//! Deterministic state machines that Raft groups replicate, and the encoding of their commands.

use serde::Serialize;
use serde::de::DeserializeOwned;
use vswitch_proto::command::{Envelope, SharedChange, SharedEnvelope};
use vswitch_proto::id::RequestId;
use vswitch_proto::stored::{self, Leveled, Levels};

use vswitch_state::shared::{Shared, SharedApplied};
use vswitch_state::{Applied, Rejected, SnapshotError, State};

/// Deterministic state machine: the same commands produce the same state on every node.
///
/// The state includes the results of recent requests, so a retried request is applied only once and always gets the same result.
pub trait StateMachine: Clone + Default {
    /// Command type. A command must contain every random number and timestamp that it depends on.
    type Command: Serialize + DeserializeOwned + Leveled;
    type Outcome: Clone;

    fn request(command: &Self::Command) -> RequestId;

    fn apply(&mut self, command: &Self::Command) -> Self::Outcome;

    /// Returns the result of a request, if it is still remembered.
    fn outcome(&self, request: &RequestId) -> Option<Self::Outcome>;

    /// Returns the lowest [protocol level](vswitch_proto::stored) that a vswitchd must support to decode the output of
    /// [`StateMachine::to_bytes`].
    fn level(&self) -> u8;

    /// Returns the highest protocol level that a command may use in this state. A command of a higher level is allowed only after
    /// another command has raised the state's level.
    fn allowed_level(&self) -> u8 {
        self.level()
    }

    /// Returns whether a command assigns addresses or subnets. A leader that has lost committed entries refuses such commands,
    /// because it does not know which addresses are in use.
    fn assigns_addresses(_command: &Self::Command) -> bool {
        false
    }

    /// Encodes the state canonically, so that equal states produce identical bytes.
    fn to_bytes(&self) -> Vec<u8>;

    fn from_bytes(bytes: &[u8]) -> Result<Self, Unreadable>;
}

/// Reason why a command or snapshot cannot be decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Unreadable {
    #[error(
        "the data has protocol level {0}, but this vswitchd supports {own}: use the newer vswitchd that wrote it",
        own = Levels::own()
    )]
    Newer(u8),
    #[error("the data is damaged")]
    Damaged,
}

impl From<SnapshotError> for Unreadable {
    fn from(error: SnapshotError) -> Unreadable {
        match error {
            SnapshotError::Newer(found) => Unreadable::Newer(found),
            // The store's format was already checked, so these errors indicate corruption.
            SnapshotError::Older(_)
            | SnapshotError::Foreign
            | SnapshotError::Malformed
            | SnapshotError::Inconsistent(_) => Unreadable::Damaged,
        }
    }
}

/// Encodes a command, prefixed with one byte that holds its protocol level.
pub(super) fn encode<C: Serialize + Leveled>(command: &C) -> Vec<u8> {
    postcard::to_vec(&(command.level(), command)).expect("plain data into memory can always be encoded")
}

/// Decodes a command of any protocol level that this build supports.
pub(super) fn decode<C: DeserializeOwned>(bytes: &[u8]) -> Result<C, Unreadable> {
    match bytes.split_first() {
        Some((&level, body)) if Levels::own().include(level) => match postcard::take_from_bytes(body) {
            Ok((command, [])) => Ok(command),
            _ => Err(Unreadable::Damaged),
        },
        Some((&found, _)) if found > stored::newest() => Err(Unreadable::Newer(found)),
        _ => Err(Unreadable::Damaged),
    }
}

pub(super) fn assigns_addresses(change: &SharedChange) -> bool {
    use SharedChange::{AddSpares, CreateNetwork, Occupy, Reserve};
    matches!(change, Reserve(_) | Occupy(_) | AddSpares { .. } | CreateNetwork(_))
}

macro_rules! state_machine {
    ($machine:ident, $command:ty, $applied:ty $(, $more:item)?) => {
        impl StateMachine for $machine {
            type Command = $command;
            type Outcome = Result<$applied, Rejected>;

            fn request(envelope: &$command) -> RequestId {
                envelope.request_id
            }

            fn apply(&mut self, envelope: &$command) -> Self::Outcome {
                $machine::apply(self, envelope)
            }

            fn outcome(&self, request: &RequestId) -> Option<Self::Outcome> {
                let outcome = $machine::outcome(self, request);
                outcome.map(|outcome| outcome.cloned().map_err(Clone::clone))
            }

            fn level(&self) -> u8 {
                $machine::level(self)
            }

            fn to_bytes(&self) -> Vec<u8> {
                $machine::to_bytes(self)
            }

            fn from_bytes(bytes: &[u8]) -> Result<$machine, Unreadable> {
                $machine::from_bytes(bytes).map_err(Unreadable::from)
            }

            $($more)?
        }
    };
}
state_machine!(
    Shared,
    SharedEnvelope,
    SharedApplied,
    fn assigns_addresses(envelope: &SharedEnvelope) -> bool {
        assigns_addresses(&envelope.command.change)
    }
);
state_machine!(
    State,
    Envelope,
    Applied,
    /// Allows every protocol level, because [`Replica::set_level`](super::Replica::set_level) enforces the limit instead.
    fn allowed_level(&self) -> u8 {
        stored::newest()
    }
);
