//! Reconnection to existing containers after the daemon restarts.

use std::io;
use std::path::Path;
use std::time::Duration;

use super::handle::{Shim, end_orphan};
use super::rpc::{ShimError, call};
use crate::files;
use crate::protocol::{Answer, Request, Status};
use vswitch_proto::api::Exit;
use vswitch_sys::liveness::Liveness;

/// Timeout for the status request to a shim.
const RECONNECT_MAX: Duration = Duration::from_secs(2);

/// State in which a restarted daemon finds a previously started container.
#[derive(Debug)]
pub enum Found {
    Running(Shim),
    Exited(Exit),
    /// The container died together with its shim, in a crash or a host reboot.
    Gone,
    /// The container's state cannot be determined right now, for the given reason. The container must be left untouched until its
    /// state is known.
    Unknown(String),
}

/// Determines the state of the container in `dir`. If `shim.json` identifies a live shim, no request is sent to it, so a stopped
/// shim causes no delay.
pub async fn reconnect(dir: &Path) -> Found {
    let found = match files::read_status(dir) {
        Ok(Some(status)) if status.shim_start_ticks != 0 => find(dir, status),
        Ok(_) => Ok(None),
        Err(error) => Err(error),
    };
    match found {
        Ok(Some(found)) => found,
        Ok(None) => find_by_request(dir).await,
        // The kernel has no pidfd support (before Linux 5.3).
        Err(error) if error.kind() == io::ErrorKind::Unsupported => find_by_request(dir).await,
        Err(error) => Found::Unknown(error.to_string()),
    }
}

/// Looks up the shim process. Returns `None` if no process in the current boot has the recorded PID and start time.
fn find(dir: &Path, status: Status) -> io::Result<Option<Found>> {
    // Check exit.json first. It is valid even if the shim's PID was reused, and a shim outlives its container while clients are
    // still receiving output.
    if let Some(exit) = files::read_exit(dir)? {
        return Ok(Some(Found::Exited(exit)));
    }
    let process = status.open_shim()?;
    Ok(process.map(|process| Found::Running(Shim::with(dir, status, Some(process)))))
}

/// Determines a container's state with a status request. This is needed if `shim.json` is missing or has no start time, or if the
/// shim runs in a child PID namespace, whose PIDs are meaningless here.
async fn find_by_request(dir: &Path) -> Found {
    let unknown = |error: &dyn std::fmt::Display| Found::Unknown(error.to_string());
    match call(dir, &Request::Status, 0, Some(RECONNECT_MAX)).await {
        Ok(Answer::Status(status)) => Found::Running(Shim::new(dir, status)),
        Ok(Answer::Exited(exit)) => Found::Exited(exit),
        Err(ShimError::NotRunning) => report_dead(dir).unwrap_or_else(|error| unknown(&error)),
        Ok(_) => unknown(&ShimError::Protocol),
        Err(error) => match files::read_status(dir) {
            // Trust shim.json as long as the container's init process is running.
            Ok(Some(status)) if status.init_liveness() == Liveness::Alive => {
                Found::Running(Shim::new(dir, status))
            }
            _ => unknown(&error),
        },
    }
}

fn report_dead(dir: &Path) -> io::Result<Found> {
    match files::read_exit(dir)? {
        Some(exit) => Ok(Found::Exited(exit)),
        None => {
            end_orphan(dir)?;
            Ok(Found::Gone)
        }
    }
}

/// Returns whether the container in `dir` last ran before the host's most recent boot.
pub fn ran_before_boot(dir: &Path) -> bool {
    files::read_status(dir).is_ok_and(|status| status.is_some_and(|status| status.is_of_earlier_boot()))
}

/// Returns whether the last run of the container in `dir` was stopped by a host shutdown.
pub fn was_stopped_at_shutdown(dir: &Path) -> bool {
    let status = files::read_status(dir).ok().flatten();
    status.is_some_and(|status| status.stopped_by_host && status.is_of_earlier_boot())
}

/// Returns the PIDs of the running shims. `containers` is the parent of the container directories. All shims share one user
/// namespace.
pub fn running_shims(containers: &Path) -> impl Iterator<Item = i32> + use<> {
    std::fs::read_dir(containers).into_iter().flatten().flatten().filter_map(|entry| {
        let status = files::read_status(&entry.path()).ok()??;
        (status.shim_liveness() == Liveness::Alive).then_some(status.shim_pid)
    })
}
