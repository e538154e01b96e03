//! Messages on a shim's socket, and between a shim and the processes it forks.
//!
//! On the socket a client's first [`Frame`](vswitch_proto::api::stream::Frame) is a `Request`; the shim's first is
//! an `Answer`. After `attach` and `exec`, stream frames go both ways, the last one being `Exit` or `Error`. Every
//! other request has a connection of its own.

use serde::{Deserialize, Serialize};
use vswitch_proto::api::{Exec, Exit};

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Request {
    Status,
    /// Runs the command. Answered once it runs, or has failed to run.
    Start,
    Signal(i32),
    Resize {
        rows: u16,
        columns: u16,
    },
    /// Answered when the container has ended.
    Wait,
    /// Delivers output from now on, and takes input. A client that does not read is dropped.
    Attach,
    /// `Attach` for the foreground client: output waits for it without a time limit. One at a time; a further one is
    /// attached as by `Attach`.
    AttachForeground,
    /// Delivers an empty `Answer` whenever the log has grown; one may stand for several appends.
    Follow,
    Exec(Exec),
    /// `Exec` whose terminal has this size from the beginning.
    ExecIn {
        exec: Exec,
        rows: u16,
        columns: u16,
    },
    SignalExec {
        exec: u64,
        signal: i32,
    },
    /// Reports that the client of an exec has gone and will not return, unlike one whose daemon restarts. The process
    /// group gets SIGHUP, unless the client detached from it.
    HangUp {
        exec: u64,
    },
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Answer {
    Done,
    /// Answer to `exec`: its number, for `signal_exec` and `hang_up`.
    Executing(u64),
    Status(Status),
    /// Answer to `start` when the command could not be run, and to `wait`.
    Exited(Exit),
    Refused(String),
}

/// Identity and state of a container's processes; also the content of `shim.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Status {
    pub(super) shim_pid: i32,
    /// Start time of the shim, clock ticks since boot. 0 if it could not be read.
    pub(super) shim_start_ticks: u64,
    /// Version of the requests that the shim knows, such as [`SIZES`].
    pub(super) protocol: u32,
    pub(super) init_pid: i32,
    /// Start time of init, clock ticks since boot.
    pub(super) init_start_ticks: u64,
    /// Identifier of the host's boot in which all this is true. `None` from older shims.
    #[serde(default)]
    pub(super) boot_id: Option<u128>,
    pub(super) started: bool,
    /// The shim was asked by a signal to stop the container, as happens when the host shuts down.
    #[serde(default)]
    pub(super) stopped_by_host: bool,
}

/// The first [`Status::protocol`] with `exec_in`, and with requests of more than 64 KiB.
pub(super) const SIZES: u32 = 2;

/// The result of a launch, written by the shim to the standard output that its launcher reads.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Report {
    Ready(Status),
    Failed(String),
    /// The requested root directory cannot be used.
    NoRoot(String),
}

/// A message from a forked process to the shim, one datagram. The end of the channel means that the program runs.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Note {
    /// A part of the container that is not essential is missing.
    Warning(String),
    /// The namespaces exist. Carries the master of the terminal, when there is one.
    Ready,
    /// The process ends with this.
    Failed(Exit),
}

pub(super) const NOTE_BYTES_MAX: usize = 8 << 10;

/// Message from the shim to init: run the command.
pub(super) const START: &[u8] = b"start";

/// Exit code when the program does not exist, as in a shell.
pub(super) const NOT_FOUND: i32 = 127;
/// Exit code when the program or its surroundings cannot be set up, as in a shell.
pub(super) const NOT_EXECUTABLE: i32 = 126;
/// Exit code of init when the root directory cannot be used.
pub(super) const NO_ROOT: i32 = 125;
/// Exit code after SIGKILL: 128 + 9.
pub(super) const KILLED: i32 = 137;
