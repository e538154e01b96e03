//! Handling of process exits and of the container's exit.
//!
//! 1. [`reap`] reaps exited processes, and sends the remaining output and the exit code of each to its clients.
//! 2. When init exits, the container has exited. [`conclude`] removes its cgroup and writes `exit.json`, and only then notifies
//!    the waiting clients, which include the daemon (`Shim::wait`).
//! 3. [`linger`] keeps the shim alive until its clients have received all output.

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
use super::{is_stop_request, notes, output, print_error};
use crate::protocol::{Answer, KILLED};
use crate::{cgroup, files};

/// Reaps all exited processes. Returns the container's exit status if init has exited.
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

/// Delivers the remaining output and the exit code of a reaped task.
fn end_task(shim: &mut Supervisor, id: u64, exit_code: i32) -> Exit {
    // The channel may still contain the error from a program that could not be executed.
    while shim.tasks[&id].has_channel() && notes::take(shim, id) {}
    let mut task = shim.tasks.remove(&id).expect("the caller found it");
    for (stream, bytes) in task.read_rest() {
        output::deliver(shim, id, stream, bytes);
    }
    let error = task.failure.map(|exit| exit.error).unwrap_or_default();
    let exit = Exit { exit_code, error };
    // Only an exec task has a client with the same ID.
    if let Some(client) = shim.clients.get_mut(&id) {
        client.end(&exit);
    }
    exit
}

/// Records the container's exit, then reports it to all clients.
pub(super) fn conclude(shim: &mut Supervisor, exit: &Exit) {
    // Remove the cgroup before any client can restart the container.
    cgroup::remove(&shim.launch.id);

    if !exit.error.is_empty() {
        shim.log_line(&exit.error);
    }
    if let Err(error) = files::write_exit(&shim.launch.dir, &shim.status, exit) {
        print_error(format_args!("cannot write exit.json: {error}"));
    }
    if let Err(error) = fs::remove_file(files::socket_path()) {
        print_error(format_args!("cannot remove shim.sock: {error}"));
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
            // The exec process was killed along with the container.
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

/// Flushes queued output to the remaining clients. Returns when every client has received its output, disconnected or timed out,
/// or when a stop request arrives. The foreground client and exec clients have no timeout.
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

/// Kills a container whose launch failed, and removes its `shim.sock` and `shim.json`.
pub(super) fn abandon(shim: &Supervisor) {
    shim.tasks.values().for_each(Task::kill);
    for name in ["shim.sock", "shim.json"] {
        // If this fails, the file is removed later with the container's directory.
        let _ = fs::remove_file(name);
    }
}
