//! Replicated state: state machines, a write-ahead log, and Raft consensus between nodes.
//!
//! # Theory of operation
//! A proposal is committed once a quorum of the group has appended and synced it to the log. Every member then applies it to its
//! state machine, and the proposer receives the result. An acknowledged change therefore survives a crash. On startup, a node
//! loads its last snapshot and replays the entries after it. Snapshots replace old entries, which limits the size of the log.
//!
//! The log determines the order of commands, and `apply` determines their results, so rejected proposals are logged too. The
//! state machine remembers each result, including rejections, by request ID. The same log thus produces a byte-identical state on
//! every node. A request skips the log only if its result is already remembered.
//!
//! This crate runs two Raft groups. The local group has this node as its only voter and is driven by [`Replica`]. It stores
//! the networks that involve no other node. The shared group spans all hosts of a cluster.
//!
//! Modules in reading order:
//!
//! 1. [`group`]: one member of a Raft group, without sockets or clocks.
//! 2. `state_machine`: the replicated state.
//! 3. `log` and `journal`: the write-ahead log. [`side_file`] stores the small files beside it.
//! 4. `replica`: a group with a single voter.
//! 5. `identity`, `token`, `join_proof`, `voter_proof` and `incarnations`: certificates, join tokens and peer authentication.
//! 6. `transport`: connections between nodes.
//! 7. [`service`]: the daemon's interface to the cluster.
#![forbid(unsafe_code)]
// These macros panic if the write fails, as it does on a full disk.
#![cfg_attr(not(test), deny(clippy::print_stderr, clippy::print_stdout))]

use vswitch_sys::lock;

#[cfg(test)]
mod golden_tests;
pub mod group;
mod identity;
mod incarnations;
mod join_proof;
mod journal;
pub mod key_exchange;
mod log;
pub mod observer;
pub mod problems;
mod replica;
pub mod service;
pub mod side_file;
mod state_machine;
pub mod testing;
#[cfg(test)]
mod tests;
mod token;
mod transport;
mod voter_proof;

pub use group::{
    Dropped, Failure, Group, InvalidMessage, NotProposed, Output, RaftRole, ReadLost, Sender, SenderRole,
    Settings, SnapshotPolicy,
};
pub use journal::Storage;
pub use log::{InitialLog, OpenError, Store, initialise, is_unwritable};
pub use replica::{ProposeError, Replica};
pub use state_machine::{StateMachine, Unreadable};
pub use transport::LinkError;

/// Returns the version of this vswitchd, as sent to other nodes and recorded in files.
pub fn version() -> &'static str {
    if vswitch_proto::stored::newest() > vswitch_proto::stored::NEWEST {
        // This build is simulating the next version for an upgrade test; see `stored::pretend`.
        concat!(env!("CARGO_PKG_VERSION"), "+next")
    } else {
        env!("CARGO_PKG_VERSION")
    }
}
