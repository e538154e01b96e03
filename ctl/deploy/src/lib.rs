//! Deploys labs: runs the plans that `vswitch_lab` computes, on one host or on several.
//!
//! `up` and `down` implement the commands that make changes, and `query` those that do not. `file` finds the topology file, and
//! `directory` locks the lab. `watch` is the background process that restores restarted nodes, which it detects with `records`.
//! `outcome` decides whether `lab up` has succeeded. `artifacts` writes the files that other tools read. `ownership` decides which disks a lab may boot and delete.
//! `run` starts the user's own program in a node's network, and `names` lets other commands accept the names of nodes.
//! `impaired_run` starts such a program behind an impaired link, without a lab.
//!
//! Each host of a lab runs an `agent`. On that host, `discovery` finds what already exists, `create` and `remove` run the steps
//! of each stage, `container` runs commands in nodes, and `engine` calls `docker` and `podman`. `vm` runs QEMU on a `disk`.
//! The `coordinator` sends requests to all agents. It reaches other hosts over ssh through `remote`, and `transfer` copies files to
//! them. Both sides import their messages from `protocol`, which imports neither side.
#![forbid(unsafe_code)]

mod absent_nodes;
mod agent;
mod artifacts;
mod background;
mod container;
mod coordinator;
mod copies;
mod create;
mod directory;
mod discovery;
mod disk;
mod disk_owner;
mod down;
mod engine;
mod engine_env;
mod engine_exec;
mod file;
mod hosts;
mod impaired_run;
mod impairment_files;
pub mod impairments;
mod json_lines;
mod kept_impairments;
mod link_addresses;
mod names;
mod node_files;
mod other_daemons;
mod outcome;
mod ownership;
mod partitions;
mod protocol;
mod query;
mod records;
mod remote;
mod remote_nodes;
mod remove;
mod revisions;
mod run;
mod shared_names;
mod stages;
mod transfer;
mod up;
pub mod vm;
mod watch;

pub use absent_nodes::AbsentNodes;
pub use agent::serve;
pub use discovery::NodeStatus;
pub use down::down;
pub use engine::{Engine, Runtime};
pub use engine_exec::engine_exec_advice;
pub use file::LabFile;
pub use impaired_run::{ImpairedRun, daemon_program, run_impaired};
pub use impairment_files::{ImpairmentFiles, upload_impairment_file};
pub use link_addresses::{address_in_hosts_file, resolve_remote_destinations};
pub use names::{
    containers, name_in_rules, refuse_node_as_id, resolve_destinations, resolve_either_end, resolve_links,
    resolve_node,
};
pub use query::{LabRow, Selector, inspect, list, locate, restart_problems};
pub use remote::{decode, exec as exec_over_ssh};
pub use run::run;
pub use up::{UpOptions, up};
pub use watch::watch;

use vswitch_cli::failure::{FAILED, Failure};

/// Converts the arguments of `vswitchctl run` to a request. Nodes without an image are described by such arguments.
pub type RunParser = fn(Vec<String>) -> Result<vswitch_proto::api::Run, Failure>;

/// Prefixes a failure's message with the name of the object that it concerns.
fn about(what: &str, failure: &Failure) -> Failure {
    Failure::new(failure.code().max(FAILED), format_args!("{what}: {failure}"))
}

/// Returns how long to wait for a request that creates or removes a node with its links. vswitchd has a deadline for each link.
fn node_timeout(links: usize) -> Option<std::time::Duration> {
    vswitch_cli::client::ANSWER_TIMEOUT.checked_mul(u32::try_from(links + 1).ok()?)
}
