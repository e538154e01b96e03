//! This process's limit on open file descriptors (`RLIMIT_NOFILE`).
//!
//! A service manager starts processes with a high hard limit, but with a soft limit of 1024 for the sake of programs that still
//! use select(2); see getrlimit(2). [`raise_descriptors`] raises the soft limit to the hard limit. Before executing another
//! program, a process restores the original soft limit with [`restore_descriptors`].

use std::io;
use std::sync::OnceLock;

use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// Highest value to which the soft limit on open file descriptors is raised, because file descriptor tables consume kernel
/// memory.
const DESCRIPTORS_MAX: u64 = 1 << 20;

/// Original soft limit on open file descriptors, which is passed on to the programs that this process executes.
static INHERITED: OnceLock<u64> = OnceLock::new();

/// Raises the soft limit on open file descriptors to the hard limit. Returns the new soft limit, or 0 if it is unknown.
///
/// `inherited` is saved as the original soft limit, for [`restore_descriptors`] and [`inherited_descriptors`]. If it is `None`,
/// the current soft limit is saved.
pub fn raise_descriptors(inherited: Option<u64>) -> u64 {
    let Ok((soft, hard)) = getrlimit(Resource::RLIMIT_NOFILE) else { return 0 };
    INHERITED.get_or_init(|| inherited.unwrap_or(soft));
    let wanted = hard.min(DESCRIPTORS_MAX);
    // On failure, the limit stays unchanged.
    if wanted > soft && setrlimit(Resource::RLIMIT_NOFILE, wanted, hard).is_ok() { wanted } else { soft }
}

/// Returns the current soft limit on open file descriptors, or `u64::MAX` if it is unknown.
pub fn descriptors() -> u64 {
    getrlimit(Resource::RLIMIT_NOFILE).map_or(u64::MAX, |(soft, _)| soft)
}

/// Returns the original soft limit that [`raise_descriptors`] saved, or `None` if that function has not been called.
pub fn inherited_descriptors() -> Option<u64> {
    INHERITED.get().copied()
}

/// Restores the original soft limit that [`raise_descriptors`] saved.
pub fn restore_descriptors() -> io::Result<()> {
    let Some(inherited) = inherited_descriptors() else { return Ok(()) };
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    Ok(setrlimit(Resource::RLIMIT_NOFILE, inherited.min(hard), hard)?)
}
