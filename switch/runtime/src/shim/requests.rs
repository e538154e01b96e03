//! Handling of frames from a shim's clients, which carry requests and process input.

use vswitch_proto::api::Exec;
use vswitch_proto::api::stream::Frame;

use super::client::Role;
use super::supervisor::{INIT, Supervisor};
use super::task::{Forked, Task};
use crate::container::program::Program;
use crate::container::{init, namespaces};
use crate::protocol::{Answer, Request};
use vswitch_sys::process;

pub(super) fn handle_frames(shim: &mut Supervisor, id: u64) {
    while let Some(client) = shim.clients.get_mut(&id) {
        if client.role == Role::Closing {
            return;
        }
        match client.next_frame() {
            Ok(Some(frame)) => on_frame(shim, id, frame),
            Ok(None) => return,
            Err(error) => shim.refuse(id, &error.to_string()),
        }
    }
}

fn on_frame(shim: &mut Supervisor, id: u64, frame: Frame) {
    let role = shim.clients[&id].role;
    let (Some(task), takes_stdin) = (match role {
        Role::Attached { .. } => (shim.tasks.get_mut(&INIT), shim.launch.spec.open_stdin),
        Role::Exec { stdin } => (shim.tasks.get_mut(&id), stdin),
        _ => (None, false),
    }) else {
        return match frame {
            Frame::Request(json) if role == Role::New => on_request(shim, id, &json),
            // Ignore input for a process that has just exited.
            _ if matches!(role, Role::Attached { .. } | Role::Exec { .. }) => {}
            _ => shim.refuse(id, "unexpected frame on the connection to the shim"),
        };
    };

    match frame {
        Frame::Stdin(data) if takes_stdin => task.type_in(&data),
        Frame::Stdin(_) => {}
        Frame::StdinClosed => close_input(shim, id),
        Frame::Resize { rows, columns } => task.resize(rows, columns),
        Frame::Detach if matches!(role, Role::Exec { .. }) => {
            task.detach();
            shim.release_detached(id);
        }
        // A client that is attached to the container itself detaches by closing its connection.
        Frame::Detach => {}
        _ => shim.refuse(id, "unexpected frame on the connection to the shim"),
    }
}

/// Closes the standard input of a client's process. The container's standard input stays open while other clients are attached.
pub(super) fn close_input(shim: &mut Supervisor, id: u64) {
    let Some(task) = shim.task_of(id) else { return };
    if task == INIT && shim.attached().count() > 1 {
        return;
    }
    if let Some(task) = shim.tasks.get_mut(&task) {
        task.close_input();
    }
}

fn on_request(shim: &mut Supervisor, id: u64, json: &[u8]) {
    let request = match serde_json::from_slice(json) {
        Ok(request) => request,
        Err(error) => return shim.refuse(id, &format!("invalid shim request: {error}")),
    };

    let answer = match request {
        Request::Exec(request) => return exec(shim, id, &request, None),
        Request::ExecIn { exec: request, rows, columns } => {
            return exec(shim, id, &request, Some((rows, columns)));
        }
        Request::Attach => return attach(shim, id, false),
        Request::AttachForeground => return attach(shim, id, true),
        Request::Follow => return follow(shim, id),
        Request::Start => return start(shim, id),
        // `exit::conclude` sends the response.
        Request::Wait => return set_role(shim, id, Role::Waiting),
        Request::Status => Answer::Status(shim.status.clone()),
        Request::Signal(number) => signal_init(shim.init(), number),
        Request::Resize { rows, columns } => {
            shim.init().resize(rows, columns);
            Answer::Done
        }
        Request::SignalExec { exec, signal } => signal_exec(running_exec(shim, exec), signal),
        Request::HangUp { exec } => {
            if let Some(task) = running_exec(shim, exec) {
                task.hang_up();
            }
            Answer::Done
        }
    };

    shim.conclude_client(id, &answer);
}

fn set_role(shim: &mut Supervisor, id: u64, role: Role) {
    if let Some(client) = shim.clients.get_mut(&id) {
        client.role = role;
    }
}

fn running_exec(shim: &Supervisor, exec: u64) -> Option<&Task> {
    shim.tasks.get(&exec).filter(|_| exec != INIT)
}

/// Instructs init to execute the command. `notes::take` sends the response once the command is running.
fn start(shim: &mut Supervisor, id: u64) {
    let init = shim.init();
    if init.runs() {
        return shim.conclude_client(id, &Answer::Done);
    }
    match init.start() {
        Err(error) => {
            shim.conclude_client(id, &Answer::Refused(format!("cannot start the container: {error}")));
        }
        Ok(()) => set_role(shim, id, Role::Starting),
    }
}

/// Returns whether another streaming client is allowed. If the limit is reached, disconnects the client with an error.
fn has_room_for_stream(shim: &mut Supervisor, id: u64) -> bool {
    let streams = shim.clients.values().filter(|client| client.is_stream()).count();
    let bound = shim.bounds.streams;
    if streams >= bound {
        let line =
            format!("{bound} clients are already attached to the container or following its log: close one");
        shim.refuse(id, &line);
    }
    streams < bound
}

fn attach(shim: &mut Supervisor, id: u64, foreground: bool) {
    if !has_room_for_stream(shim, id) {
        return;
    }
    let is_taken = shim.attached().any(|client| client.role == Role::Attached { foreground: true });
    if let Some(client) = shim.clients.get_mut(&id) {
        client.answer(&Answer::Done);
        client.role = Role::Attached { foreground: foreground && !is_taken };
    }
}

fn follow(shim: &mut Supervisor, id: u64) {
    if !has_room_for_stream(shim, id) {
        return;
    }
    if let Some(client) = shim.clients.get_mut(&id) {
        client.role = Role::Following;
        // Send an initial notification to cover appends between the client's first read and this request.
        client.send(&Frame::Answer(Vec::new()));
    }
}

/// Runs an additional command in the container. `size` is the terminal size in rows and columns.
fn exec(shim: &mut Supervisor, id: u64, request: &Exec, size: Option<(u16, u16)>) {
    let result = check_exec(shim).and_then(|()| {
        let program = Program::of_exec(request, &shim.launch.spec, &shim.launch.hostname);
        match Task::fork(request.tty, request.stdin, || namespaces::fork_exec(shim.status.init_pid)) {
            Ok(Forked::Child { stdio, channel }) => {
                init::run_exec(program, size, shim.status.init_pid, stdio, channel)
            }
            Ok(Forked::Shim(task)) => task.do_not_wait_for_notes().map(|()| *task),
            Err(error) => Err(error),
        }
        .map_err(|error| format!("cannot run a command in the container: {error}"))
    });

    let Some(client) = shim.clients.get_mut(&id) else { return };
    match result {
        Err(line) => client.conclude(&Answer::Refused(line)),
        Ok(task) => {
            client.answer(&Answer::Executing(id));
            client.role = Role::Exec { stdin: request.stdin };
            shim.tasks.insert(id, task);
        }
    }
}

/// Checks that the container is started and that the exec limits are not reached. Returns a one-line error message otherwise.
fn check_exec(shim: &Supervisor) -> Result<(), String> {
    let left = shim.tasks.values().filter(|task| task.is_left).count();
    // Execs that have exited still count while their clients are receiving output.
    let ended = shim.clients.values().filter(|client| client.is_receiving_the_rest()).count();

    if !shim.status.started {
        return Err("the container has not been started".into());
    }
    if shim.tasks.len() - left + ended > shim.bounds.execs {
        return Err(format!(
            "{} exec commands are already running in the container: stop one",
            shim.bounds.execs
        ));
    }
    if left >= shim.bounds.left_execs {
        return Err(format!(
            "{left} exec commands are still running in the container without a client: stop one"
        ));
    }

    Ok(())
}

/// Sends a signal to init. Until the command is running, PID 1 ignores every signal except SIGKILL. During that time, a
/// terminating signal is therefore converted to SIGKILL, and other signals are deferred until the command runs.
fn signal_init(init: &mut Task, number: i32) -> Answer {
    if let Err(refused) = check_signal(number) {
        return refused;
    }
    let ends = [libc::SIGHUP, libc::SIGINT, libc::SIGQUIT, libc::SIGTERM, libc::SIGKILL].contains(&number);
    if !init.runs() && !ends {
        init.signal_when_it_runs(number);
        return Answer::Done;
    }
    let number = if init.runs() { number } else { libc::SIGKILL };
    match process::send_signal(init.pid, number) {
        Ok(()) => Answer::Done,
        Err(error) => Answer::Refused(format!("cannot send signal {number}: {error}")),
    }
}

/// Sends a signal to an exec. `task` is `None` if the exec has exited.
fn signal_exec(task: Option<&Task>, number: i32) -> Answer {
    if let Err(refused) = check_signal(number) {
        return refused;
    }
    match task.map(|task| task.signal(number)) {
        None => Answer::Refused("the command has already exited".into()),
        Some(Ok(())) => Answer::Done,
        Some(Err(error)) => Answer::Refused(format!("cannot send signal {number}: {error}")),
    }
}

fn check_signal(number: i32) -> Result<(), Answer> {
    if (1..=64).contains(&number) {
        return Ok(());
    }
    Err(Answer::Refused(format!("{number} is not a valid signal: specify a number from 1 to 64")))
}
