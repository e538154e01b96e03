//! The local state and its log, with the commands that have taken effect but could not be written yet.
//!
//! A full or read-only disk cannot keep a process from exiting. A command that records such a fact is *deferred*: it is applied to
//! the state in memory, so that the daemon acts on it as usual, and is written as soon as that is possible.
//!
//! # Invariants
//! - The deferred commands are written in order, and before any later command. The log thus replays to the state in memory.
//! - Deferred commands are lost if the daemon exits first. Defer only what recovery finds again, or tell the client.
//! - Their number is bounded, because each ends or undoes something that only a stored command can create.

use std::collections::VecDeque;
use std::sync::Arc;

use vswitch_consensus::{ProposeError, Replica};
use vswitch_proto::command::Envelope;
use vswitch_state::{Applied, Rejected, State};

pub(super) struct Store {
    pub(super) replica: Replica,
    deferred: VecDeque<Envelope>,
    /// The replica's state with the deferred commands applied, if there are any.
    ahead: Option<Arc<State>>,
}

impl Store {
    pub(super) fn new(replica: Replica) -> Store {
        Store { replica, deferred: VecDeque::new(), ahead: None }
    }

    /// Returns the current state, which includes the deferred commands.
    pub(super) fn state(&self) -> Arc<State> {
        Arc::clone(self.ahead.as_ref().unwrap_or(self.replica.state()))
    }

    /// Writes the deferred commands, and then writes and applies `envelope`. Blocks.
    pub(super) fn propose(&mut self, envelope: &Envelope) -> Result<Applied, ProposeError> {
        match self.flush() {
            Ok(()) => self.replica.propose(envelope),
            // Only the fate of the deferred command is uncertain.
            Err(ProposeError::Uncertain(failure)) => Err(ProposeError::NotStored(failure)),
            Err(error) => Err(error),
        }
    }

    /// Applies a command that could not be written, and keeps it for [`Store::flush`].
    pub(super) fn defer(&mut self, envelope: Envelope) -> Result<Applied, Rejected> {
        let mut state = State::clone(&self.state());
        let applied = state.apply(&envelope)?;

        self.ahead = Some(Arc::new(state));
        self.deferred.push_back(envelope);
        Ok(applied)
    }

    /// Writes the deferred commands. Fails only if the store cannot be written. Blocks.
    pub(super) fn flush(&mut self) -> Result<(), ProposeError> {
        self.replica.ensure_open()?;

        // A command keeps its request ID, so it is not applied twice if a failed write has reached the disk after all.
        while let Some(envelope) = self.deferred.front() {
            match self.replica.propose(envelope) {
                Ok(_) => {}
                Err(error) if error.store_failure().is_some() => return Err(error),
                Err(error) => tracing::warn!(%error, "a change that waited for the disk no longer applies"),
            }
            self.deferred.pop_front();
        }

        self.ahead = None;
        Ok(())
    }
}
