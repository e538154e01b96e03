//! Messages on a shim's socket, and messages between a shim and the processes that it forks.
//!
//! On the socket, the client's first [`Frame`](vswitch_proto::api::stream::Frame) is a `Request`, and the shim's first frame is
//! an `Answer`. After `attach` and `exec`, stream frames flow in both directions until the shim sends `Exit` or `Error`. Each
//! request uses its own connection.

use serde::{Deserialize, Serialize};
use vswitch_proto::api::{Exec, Exit};

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Request {
    Status,
    /// Starts the container's command. The shim responds once the command is running or has failed to start.
    Start,
    Signal(i32),
    Resize {
        rows: u16,
        columns: u16,
    },
    /// Waits for the container to exit.
    Wait,
    /// Streams the container's future output to the client and accepts input. A client that does not read is disconnected.
    Attach,
    /// Attaches as the foreground client. If this client reads slowly, the container's output blocks without a timeout. If there
    /// already is a foreground client, this behaves like `Attach`.
    AttachForeground,
    /// Subscribes to log appends. The shim sends an empty `Answer` whenever the log grows, and may combine several appends into
    /// one notification.
    Follow,
    Exec(Exec),
    /// Runs a command like `Exec`, with an initial terminal size.
    ExecIn {
        exec: Exec,
        rows: u16,
        columns: u16,
    },
    SignalExec {
        exec: u64,
        signal: i32,
    },
    /// Reports that the client of an exec has disconnected permanently, as opposed to being interrupted by a daemon restart. The
    /// exec's process group receives SIGHUP, unless the client had detached.
    HangUp {
        exec: u64,
    },
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Answer {
    Done,
    /// Response to `exec`, with the exec ID to use in `signal_exec` and `hang_up`.
    Executing(u64),
    Status(Status),
    /// Exit status of the container. It is the response to `wait`, and to `start` if the command could not be executed.
    Exited(Exit),
    Refused(String),
}

/// Identity and state of a container's shim and init processes. It is also stored in `shim.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Status {
    pub(super) shim_pid: i32,
    /// Start time of the shim, in clock ticks since boot, or 0 if it could not be read.
    pub(super) shim_start_ticks: u64,
    /// Version of the request protocol that the shim supports; see [`VERSION`].
    pub(super) protocol: u32,
    pub(super) init_pid: i32,
    /// Start time of the init process, in clock ticks since boot.
    pub(super) init_start_ticks: u64,
    /// Boot ID of the host when this status was recorded. Files of version 0.1.0 lack it.
    #[serde(default)]
    pub(super) boot_id: Option<u128>,
    pub(super) started: bool,
    /// Whether the shim received a signal to stop the container, as happens when the host shuts down.
    #[serde(default)]
    pub(super) stopped_by_host: bool,
}

/// The [`Status::protocol`] of this shim. Raise it with a new request, because running containers keep their shims in an upgrade.
pub(super) const VERSION: u32 = 2;

/// Startup report that the shim writes to its standard output for the process that launched it.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Report {
    Ready {
        status: Status,
        /// A warning for the client that has asked for the container.
        warning: Option<String>,
    },
    Failed(String),
    /// The requested root directory cannot be used.
    NoRoot(String),
}

/// Message from a forked process to the shim, sent as one packet on their channel. The channel closes when the process executes
/// its program.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Note {
    /// A non-essential part of the container could not be set up.
    Warning(String),
    /// The namespaces are ready. If the process has a terminal, the message carries the master file descriptor.
    Ready,
    /// Setup failed, and the process exits with this status.
    Failed(Exit),
}

pub(super) const NOTE_BYTES_MAX: usize = 8 << 10;

/// Message with which the shim instructs init to execute the command.
pub(super) const START: &[u8] = b"start";

/// Exit code when the program does not exist, as in a shell.
pub(super) const NOT_FOUND: i32 = 127;
/// Exit code when the program cannot be executed or its environment cannot be set up, as in a shell.
pub(super) const NOT_EXECUTABLE: i32 = 126;
/// Exit code of init when the root directory cannot be used.
pub(super) const NO_ROOT: i32 = 125;
/// Exit code after SIGKILL: 128 + 9.
pub(super) const KILLED: i32 = 137;
