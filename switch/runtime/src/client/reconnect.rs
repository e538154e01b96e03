//! Finding a container again after a restart of the daemon.

use std::io;
use std::path::Path;
use std::time::Duration;

use super::handle::{Shim, end_orphan};
use super::rpc::{ShimError, call};
use crate::files;
use crate::protocol::{Answer, Request, Status};
use vswitch_proto::api::Exit;
use vswitch_sys::liveness::Liveness;

/// Time limit of the status request.
const RECONNECT_MAX: Duration = Duration::from_secs(2);

/// The remains of a container that an earlier daemon started.
#[derive(Debug)]
pub enum Found {
    Running(Shim),
    Exited(Exit),
    /// It ended together with its shim, by a crash or a restart of the host.
    Gone,
    /// Undecidable for now, with the reason. The container must be left as it is until it is decidable.
    Unknown(String),
}

/// Finds the container whose directory is `dir`. A living shim that `shim.json` identifies gets no request, so that a
/// stopped one delays nothing.
pub async fn reconnect(dir: &Path) -> Found {
    let found = match files::read_status(dir) {
        Ok(Some(status)) if status.shim_start_ticks != 0 => find(dir, status),
        Ok(_) => Ok(None),
        Err(error) => Err(error),
    };
    match found {
        Ok(Some(found)) => found,
        Ok(None) => find_by_request(dir).await,
        // A kernel without pidfds, before Linux 5.3.
        Err(error) if error.kind() == io::ErrorKind::Unsupported => find_by_request(dir).await,
        Err(error) => Found::Unknown(error.to_string()),
    }
}

/// Looks for the shim's process; `None` when there is none of this boot with this pid and start time.
fn find(dir: &Path, status: Status) -> io::Result<Option<Found>> {
    // First, since it holds whichever process has the shim's pid by now. After the container's end its shim lives on while clients
    // still receive output.
    if let Some(exit) = files::read_exit(dir)? {
        return Ok(Some(Found::Exited(exit)));
    }
    let process = status.open_shim(dir)?.filter(|process| process.liveness() != Liveness::Dead);
    Ok(process.map(|process| Found::Running(Shim::with(dir, status, Some(process)))))
}

/// Sends a status request: for a shim without a `shim.json` or a start time in it, and for one in a pid namespace
/// below this one, whose pids mean nothing here.
async fn find_by_request(dir: &Path) -> Found {
    let unknown = |error: &dyn std::fmt::Display| Found::Unknown(error.to_string());
    match call(dir, &Request::Status, 0, Some(RECONNECT_MAX)).await {
        Ok(Answer::Status(status)) => Found::Running(Shim::new(dir, status)),
        Ok(Answer::Exited(exit)) => Found::Exited(exit),
        Err(ShimError::NotRunning) => report_dead(dir).unwrap_or_else(|error| unknown(&error)),
        Ok(_) => unknown(&ShimError::Protocol),
        Err(error) => match files::read_status(dir) {
            // The files are trusted while its first process runs.
            Ok(Some(status)) if status.init_liveness(dir) == Liveness::Alive => {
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

/// Whether the last run of the container whose directory is `dir` was before the host's present boot.
pub fn ran_before_boot(dir: &Path) -> bool {
    files::read_status(dir).is_ok_and(|status| status.is_some_and(|status| status.is_of_earlier_boot()))
}

/// Whether the last run of the container whose directory is `dir` was stopped by a shutdown of the host.
pub fn was_stopped_at_shutdown(dir: &Path) -> bool {
    let status = files::read_status(dir).ok().flatten();
    status.is_some_and(|status| status.stopped_by_host && status.is_of_earlier_boot())
}

/// Process id of a shim that runs; `containers` has the directories of the containers. All shims are in one user namespace.
pub fn find_running(containers: &Path) -> Option<i32> {
    let directories = std::fs::read_dir(containers).ok()?.flatten();
    let mut shims = directories.filter_map(|entry| {
        let status = files::read_status(&entry.path()).ok()??;
        (status.shim_liveness(&entry.path()) == Liveness::Alive).then_some(status.shim_pid)
    });
    shims.next()
}
