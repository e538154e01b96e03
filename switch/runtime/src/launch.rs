//! The description of a container that the daemon writes and the shim reads.

use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use vswitch_proto::command::{LabSpec, Settings};
use vswitch_proto::id::ContainerId;

use vswitch_sys::process;

/// Seconds between the stop signal and SIGKILL, for a container without a setting of its own.
const STOP_TIMEOUT_S: u32 = 10;

/// Returns the signal that stops a container, and the time it has to exit before it is killed.
pub fn stop_settings(settings: &Settings) -> (i32, Duration) {
    let timeout_s = settings.stop_timeout_s.unwrap_or(STOP_TIMEOUT_S);
    (settings.stop_signal.unwrap_or(libc::SIGTERM), Duration::from_secs(timeout_s.into()))
}

/// A container as its shim makes it: the content of `config.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Launch {
    pub id: ContainerId,
    /// The container's directory, absolute.
    pub dir: PathBuf,
    pub spec: LabSpec,
    pub hostname: String,
    /// No network namespace of its own.
    pub host_network: bool,
    /// Directories of the host that are empty in the container, and that its own root may not contain: the daemon's
    /// data directory.
    pub hidden: Vec<PathBuf>,
    /// The directory of `hosts`, `hostname` and `resolv.conf`: `dir`, or that of the container whose network is shared.
    pub files: PathBuf,
    pub network_of: Option<NetworkOwner>,
    /// The control group with the container's limits.
    pub cgroup: Option<PathBuf>,
}

/// The first process of another container, whose network namespace a container shares.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkOwner {
    pub init_pid: i32,
    /// Start time, clock ticks since boot; identifies the process together with its pid.
    pub init_start_ticks: u64,
}

impl NetworkOwner {
    /// Opens the network namespace.
    ///
    /// # Errors
    /// When the process has ended, or its pid belongs to another one.
    pub(crate) fn open(&self) -> io::Result<File> {
        let namespace = File::open(format!("/proc/{}/ns/net", self.init_pid))?;
        match process::start_ticks(self.init_pid) {
            Some(ticks) if ticks == self.init_start_ticks => Ok(namespace),
            _ => {
                Err(io::Error::other("the container whose network is shared has ended: start that one first"))
            }
        }
    }
}
