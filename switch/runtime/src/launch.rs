//! Container configuration that the daemon writes and the shim reads.

use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use vswitch_proto::command::{LabSpec, Settings};
use vswitch_proto::id::ContainerId;

use vswitch_sys::process;

/// Default number of seconds between the stop signal and SIGKILL.
const STOP_TIMEOUT_S: u32 = 10;

/// Returns the signal that stops a container, and the time it has to exit before it is killed.
pub fn stop_settings(settings: &Settings) -> (i32, Duration) {
    let timeout_s = settings.stop_timeout_s.unwrap_or(STOP_TIMEOUT_S);
    (settings.stop_signal.unwrap_or(libc::SIGTERM), Duration::from_secs(timeout_s.into()))
}

/// Configuration from which a shim creates a container. It is stored in `config.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Launch {
    pub id: ContainerId,
    /// Absolute path of the container's directory.
    pub dir: PathBuf,
    pub spec: LabSpec,
    pub hostname: String,
    /// Whether the container uses the host's network namespace.
    pub host_network: bool,
    /// Host directories to hide from the container. The daemon passes its data directory. They appear empty in the container, and
    /// a custom root directory must not contain them.
    pub hidden: Vec<PathBuf>,
    /// Directory that contains `hosts`, `hostname` and `resolv.conf`. It equals `dir` unless the container shares another
    /// container's network, in which case it is that container's directory.
    pub files: PathBuf,
    pub network_of: Option<NetworkOwner>,
    /// Path of the cgroup that enforces the container's resource limits.
    pub cgroup: Option<PathBuf>,
}

/// Init process of another container whose network namespace this container shares.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkOwner {
    pub init_pid: i32,
    /// Start time of the process, in clock ticks since boot. Together with the PID, it identifies the process.
    pub init_start_ticks: u64,
}

impl NetworkOwner {
    /// Opens one of the process's namespaces, by its name in /proc/PID/ns.
    ///
    /// # Errors
    /// Fails if the process has exited or its PID was reused.
    pub(crate) fn open(&self, kind: &str) -> io::Result<File> {
        let namespace = File::open(format!("/proc/{}/ns/{kind}", self.init_pid))?;
        match process::start_ticks(self.init_pid) {
            Some(ticks) if ticks == self.init_start_ticks => Ok(namespace),
            _ => Err(io::Error::other(
                "cannot share the network of a container that has exited: start that container first",
            )),
        }
    }
}
