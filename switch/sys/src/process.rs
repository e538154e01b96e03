//! Process management: fork, exec, signals, privileges, and identifying a process despite PID reuse.

use std::ffi::CString;
use std::fs;
use std::io;
use std::os::fd::OwnedFd;

use nix::unistd::{dup2_stderr, dup2_stdin, dup2_stdout};

use crate::text;

pub use credentials::{
    capability, clock_ticks_per_s, drop_from_bounding_set, keep_capabilities, set_domain_name,
};
pub use fork::{exit_now, fork, fork_after, only_these, run_in_child};
pub use loopback::{interface_up, loopback_up};
pub use message::{receive_message, send_message};
pub use signals::{reset_signals, send_signal};
pub use supervisor::fork_supervised;

mod credentials;
mod fork;
mod loopback;
mod message;
mod signals;
mod supervisor;

/// Makes a terminal the standard input, output and error of this process.
pub fn terminal_as_stdio(terminal: &OwnedFd) -> io::Result<()> {
    dup2_stdin(terminal)?;
    dup2_stdout(terminal)?;
    Ok(dup2_stderr(terminal)?)
}

/// Replaces this process with `program` (execve(2)). If `program` contains no slash, it is searched for in `path`. Returns only
/// on error.
///
/// As in a shell, the search continues past a file that is not executable. If no executable file is found
/// later, the error is EACCES.
pub fn exec(program: &[u8], arguments: &[CString], environment: &[CString], path: &[u8]) -> nix::Error {
    if program.contains(&b'/') {
        return exec_file(program.into(), arguments, environment);
    }
    let mut found = nix::Error::ENOENT;
    for directory in path.split(|byte| *byte == b':') {
        let directory = if directory.is_empty() { b"." } else { directory };
        match exec_file([directory, b"/", program].concat(), arguments, environment) {
            nix::Error::ENOENT | nix::Error::ENOTDIR => {}
            nix::Error::EACCES => found = nix::Error::EACCES,
            other => return other,
        }
    }
    found
}

fn exec_file(file: Vec<u8>, arguments: &[CString], environment: &[CString]) -> nix::Error {
    let Ok(file) = CString::new(file) else { return nix::Error::ENOENT };
    match nix::unistd::execve(&file, arguments, environment) {
        Ok(never) => match never {},
        Err(error) => error,
    }
}

/// Returns the start time of a process in clock ticks since boot (field 22 of `proc_pid_stat(5)`), or `None` if the process does
/// not exist. The start time and the PID together identify a process.
pub fn start_ticks(pid: i32) -> Option<u64> {
    stat_field(pid, 22)?.parse().ok()
}

/// Returns the session ID of a process (field 6 of `proc_pid_stat(5)`), or `None` if the process does not exist.
pub fn session(pid: i32) -> Option<i32> {
    stat_field(pid, 6)?.parse().ok()
}

/// Returns whether a process is stopped by a signal or a tracer (field 3 of `proc_pid_stat(5)`).
pub fn is_stopped(pid: i32) -> bool {
    stat_field(pid, 3).is_some_and(|state| ["T", "t"].contains(&state.as_str()))
}

/// Returns field `number` of `proc_pid_stat(5)`. `number` must be at least 3.
fn stat_field(pid: i32, number: usize) -> Option<String> {
    let stat = text::read(format!("/proc/{pid}/stat")).ok()?;
    // The command name in parentheses may contain any character. Field 3 is the first field after it.
    let (_, fields) = stat.rsplit_once(") ")?;
    fields.split(' ').nth(number.checked_sub(3)?).map(str::to_owned)
}

/// Lowers the calling thread's priority, so that it runs mainly when CPUs are idle (setpriority(2)).
pub fn lower_priority() -> io::Result<()> {
    /// Nice value that gives a thread about a tenth of the normal CPU share.
    const NICE: i32 = 10;
    // On Linux, this affects only the calling thread.
    Ok(rustix::process::setpriority_process(None, NICE)?)
}

/// Returns this process's soft limit on open file descriptors (`proc_pid_limits(5)`).
pub fn descriptors_max() -> u64 {
    let limits = fs::read_to_string("/proc/self/limits").unwrap_or_default();
    let line = limits.lines().find_map(|line| line.strip_prefix("Max open files"));
    // A non-numeric value means "unlimited".
    line.and_then(|rest| rest.split_whitespace().next()?.parse().ok()).unwrap_or(u64::MAX)
}

pub fn descriptors() -> u64 {
    fs::read_dir("/proc/self/fd").map_or(0, |entries| entries.count() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_process_has_a_session_and_a_limit() {
        assert_eq!(
            session(std::process::id() as i32),
            nix::unistd::getsid(None).ok().map(nix::unistd::Pid::as_raw)
        );
        assert_eq!(session(-1), None);
        assert!(descriptors_max() > 10 && descriptors() > 0);
    }

    #[test]
    fn this_process_has_started_and_pid_minus_one_has_not() {
        let me = start_ticks(std::process::id() as i32);
        assert!(me.is_some_and(|ticks| ticks > 0), "{me:?}");
        assert_eq!(me, start_ticks(std::process::id() as i32));
        assert_eq!(start_ticks(-1), None);
    }

    #[test]
    fn a_process_may_have_any_name() {
        let name = CString::new(*b"caf\xe9").unwrap();
        std::thread::scope(|scope| {
            let named = scope.spawn(move || {
                nix::sys::prctl::set_name(&name).unwrap();
                start_ticks(nix::unistd::gettid().as_raw())
            });
            assert!(named.join().unwrap().is_some());
        });
    }

    #[test]
    fn a_process_with_threads_does_not_fork() {
        let waiting = std::sync::Barrier::new(2);
        std::thread::scope(|scope| {
            scope.spawn(|| waiting.wait());
            assert!(fork().is_err());
            assert!(fork_supervised().is_err());
            waiting.wait();
        });
    }

    #[test]
    fn a_message_brings_a_descriptor_along() {
        let (ours, theirs) = std::os::unix::net::UnixDatagram::pair().unwrap();
        let file: OwnedFd = fs::File::open("/dev/null").unwrap().into();
        send_message(&ours, b"with", Some(&file)).unwrap();
        send_message(&ours, b"without", None).unwrap();
        let mut buffer = [0; 16];
        let (length, received) = receive_message(&theirs, &mut buffer).unwrap();
        assert_eq!(&buffer[..length], b"with");
        assert!(fs::File::from(received.unwrap()).metadata().is_ok());
        let (length, received) = receive_message(&theirs, &mut buffer).unwrap();
        assert_eq!(&buffer[..length], b"without");
        assert!(received.is_none());
    }

    #[test]
    fn capabilities_that_the_kernel_does_not_know_are_not_dropped() {
        vswitch_needs::Need::Namespaces.require();
        assert!(!drop_from_bounding_set(63).unwrap());
        assert!(!drop_from_bounding_set(64).unwrap());
        assert!(clock_ticks_per_s() >= 1);
    }
}
