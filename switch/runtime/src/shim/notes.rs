//! Handling of the status messages that a forked process sends before it executes its program.

use std::io;

use super::client::Role;
use super::print_error;
use super::supervisor::{INIT, Supervisor};
use crate::protocol::{Answer, Note};

/// Handles the next [`Note`] from a task. Returns false if no note is available or the channel is closed.
pub(super) fn take(shim: &mut Supervisor, id: u64) -> bool {
    let Some(task) = shim.tasks.get_mut(&id) else { return false };
    match task.next_note() {
        Ok(Some(Note::Failed(exit))) => task.failure = Some(exit),
        Ok(Some(Note::Ready)) => task.write_input(),
        Ok(Some(Note::Warning(line))) => shim.log_line(&line),
        Ok(None) => {
            if id == INIT && task.is_start_requested {
                on_started(shim);
            }
            shim.release_detached(id);
            return false;
        }
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => return false,
        Err(error) => {
            print_error(format_args!("invalid message from a process of this container: {error}"));
        }
    }

    true
}

/// Responds to the clients that are waiting for the start, once init has executed the command or failed to do so.
fn on_started(shim: &mut Supervisor) {
    let failure = shim.tasks[&INIT].failure.clone();
    if failure.is_none() {
        shim.status.started = true;
        shim.write_status();
    }
    let answer = failure.map_or(Answer::Done, Answer::Exited);
    for client in shim.clients.values_mut().filter(|client| client.role == Role::Starting) {
        client.conclude(&answer);
    }
}
