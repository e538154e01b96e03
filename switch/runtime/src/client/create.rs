//! Container creation: the daemon spawns the container's shim and waits for its startup report.

use std::io;
use std::path::PathBuf;
use std::process::Stdio;

use tokio::io::AsyncReadExt;
use tokio::process::Command;

use super::executable::{ShimExecutable, ShimMissing, find_shim};
use super::handle::Shim;
use super::rpc::{ANSWER_MAX, ShimError, call};
use crate::launch::Launch;
use crate::protocol::{Report, Request};
use vswitch_sys::limits;

/// Maximum size of a shim's startup report, in bytes.
const REPORT_BYTES_MAX: u64 = 64 << 10;

#[derive(Debug, thiserror::Error)]
pub enum LaunchError {
    #[error("the container is already running: stop it first")]
    Running,
    #[error(transparent)]
    NoShim(#[from] ShimMissing),
    #[error("cannot run the shim {}: {source}", exe.display())]
    Spawn { exe: PathBuf, source: io::Error },
    /// The shim reported an error.
    #[error("{line}")]
    Refused { line: String },
    /// The shim reported that the container's root directory cannot be used.
    #[error("{line}")]
    NoRoot { line: String },
    #[error("the container's shim exited without reporting a status: see {}", .0.display())]
    Silent(PathBuf),
    #[error("cannot determine whether the container is already running: {0}")]
    Unknown(ShimError),
}

/// Starts the shim of a [prepared](crate::files::prepare) container. Returns once the init process has set up its namespaces and
/// is waiting to be started. If the call fails or its future is dropped, no process, mount or namespace is left behind.
pub async fn create(launch: &Launch) -> Result<Shim, LaunchError> {
    create_with(find_shim()?, launch).await
}

pub async fn create_with(shim: &ShimExecutable, launch: &Launch) -> Result<Shim, LaunchError> {
    match call(&launch.dir, &Request::Status, 0, Some(ANSWER_MAX)).await {
        Err(ShimError::NotRunning) => {}
        Ok(_) | Err(ShimError::Refused { .. } | ShimError::Protocol) => return Err(LaunchError::Running),
        Err(error) => return Err(LaunchError::Unknown(error)),
    }

    let spawned = |source| LaunchError::Spawn { exe: shim.path().into(), source };
    let mut command = Command::new(shim.path_for_child());
    command.arg0("vswitch-shim").arg(&launch.dir).env_clear();
    command.args(limits::inherited_descriptors().map(|limit| limit.to_string()));
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut child = command.spawn().map_err(spawned)?;

    let mut output = child.stdout.take().expect("it is piped").take(REPORT_BYTES_MAX);
    let mut report = Vec::new();
    output.read_to_end(&mut report).await.map_err(spawned)?;
    // The spawned process exits as soon as it has forked the shim.
    child.wait().await.map_err(spawned)?;

    match serde_json::from_slice(&report) {
        Ok(Report::Ready { status, warning }) => Ok(Shim::new(&launch.dir, status).with_warning(warning)),
        Ok(Report::Failed(line)) => Err(LaunchError::Refused { line }),
        Ok(Report::NoRoot(line)) => Err(LaunchError::NoRoot { line }),
        Err(_) => Err(LaunchError::Silent(launch.dir.join("shim.err"))),
    }
}
