//! The end of a process of the container, and the end of the container.
//!
//! 1. [`reap`] collects ended processes. Each one's last output and exit code go to its clients.
//! 2. With init the container has ended: [`conclude`] removes its control group, writes `exit.json`, and only then
//!    answers the waiting clients. The daemon is one of them (`Shim::wait`).
//! 3. [`linger`] keeps the shim alive while clients still receive output.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::fd::AsFd;
use std::time::Instant;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signalfd::SignalFd;
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use vswitch_proto::api::Exit;

use super::client::{Client, POLL_INTERVAL, Role};
use super::supervisor::{INIT, Supervisor};
use super::task::Task;
use super::{is_stop_request, notes, output};
use crate::protocol::{Answer, KILLED};
use crate::{cgroup, files};

/// Reaps all ended processes. Returns the container's exit code once init has ended.
pub(super) fn reap(shim: &mut Supervisor) -> io::Result<Option<Exit>> {
    let mut ended = None;
    loop {
        let (pid, code) = match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
            Ok(WaitStatus::Exited(pid, code)) => (pid, code),
            Ok(WaitStatus::Signaled(pid, signal, _)) => (pid, 128 + signal as i32),
            Ok(WaitStatus::StillAlive) | Err(nix::Error::ECHILD) => return Ok(ended),
            Ok(_) | Err(nix::Error::EINTR) => continue,
            Err(error) => return Err(error.into()),
        };
        let Some(id) = shim.tasks.iter().find(|(_, task)| task.pid == pid).map(|(id, _)| *id) else {
            continue;
        };
        let exit = end_task(shim, id, code);
        if id == INIT {
            ended = Some(exit);
        }
    }
}

/// Delivers the last output of a reaped task, and its exit code.
fn end_task(shim: &mut Supervisor, id: u64, exit_code: i32) -> Exit {
    // The channel may still hold the error of a program that could not be run.
    while shim.tasks[&id].has_channel() && notes::take(shim, id) {}
    let mut task = shim.tasks.remove(&id).expect("the caller found it");
    for (stream, bytes) in task.read_rest() {
        output::deliver(shim, id, stream, bytes);
    }
    let error = task.failure.map(|exit| exit.error).unwrap_or_default();
    let exit = Exit { exit_code, error };
    // Only an exec has a client of the same id.
    if let Some(client) = shim.clients.get_mut(&id) {
        client.end(&exit);
    }
    exit
}

/// Records the end of the container, then reports it to all clients.
pub(super) fn conclude(shim: &mut Supervisor, exit: &Exit) {
    // Before any client can start the container again.
    cgroup::remove(&shim.launch.id);
    if !exit.error.is_empty() {
        shim.log_line(&exit.error);
    }
    if let Err(error) = files::write_exit(&shim.launch.dir, exit) {
        eprintln!("cannot write exit.json: {error}");
    }
    if let Err(error) = fs::remove_file("shim.sock") {
        eprintln!("cannot remove shim.sock: {error}");
    }
    let now = Instant::now();
    for client in shim.clients.values_mut() {
        match client.role {
            Role::Attached { foreground } => {
                client.end(exit);
                if !foreground {
                    client.close_soon(now);
                }
            }
            // Its process was killed with the container.
            Role::Exec { .. } => client.end(&Exit { exit_code: KILLED, error: String::new() }),
            Role::Following => client.close_soon(now),
            Role::Closing => {}
            Role::New | Role::Starting | Role::Waiting => {
                client.conclude(&Answer::Exited(exit.clone()));
                client.close_soon(now);
            }
        }
    }
}

/// Sends queued output to the clients, all of which are closing. Returns when each has received it, has gone, or is
/// late (there is no time limit for the foreground client and those of execs), and on a request to stop.
pub(super) fn linger(mut clients: BTreeMap<u64, Client>, signals: &SignalFd) -> io::Result<()> {
    loop {
        let now = Instant::now();
        clients.retain(|_, client| client.flush().is_ok() && !client.is_done(now));
        if clients.is_empty() {
            return Ok(());
        }
        let mut fds = vec![PollFd::new(signals.as_fd(), PollFlags::POLLIN)];
        fds.extend(clients.values().map(|client| PollFd::new(client.interest(false).0, PollFlags::POLLOUT)));
        let timeout = if clients.values().any(Client::has_deadline) {
            PollTimeout::try_from(POLL_INTERVAL).expect("it is short")
        } else {
            PollTimeout::NONE
        };
        match poll(&mut fds, timeout) {
            Ok(_) | Err(nix::Error::EINTR) => {}
            Err(error) => return Err(error.into()),
        }
        while let Some(signal) = signals.read_signal()? {
            if is_stop_request(&signal) {
                return Ok(());
            }
        }
    }
}

/// Kills a container whose launch failed, and removes the files that announce it.
pub(super) fn abandon(shim: &Supervisor) {
    shim.tasks.values().for_each(Task::kill);
    for name in ["shim.sock", "shim.json"] {
        // A file that cannot be removed is removed with the container's directory.
        let _ = fs::remove_file(name);
    }
}
