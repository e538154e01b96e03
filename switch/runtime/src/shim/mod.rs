//! The shim (`vswitch-shim DIR`), a small process that supervises one container. This module starts the shim, and `event_loop`
//! runs it.
//!
//! # Rules
//!
//! 1. The shim is single-threaded, because it forks.
//! 2. The shim blocks only in `poll`. Forking, the setup before the event loop and the cleanup after it take a bounded time.
//! 3. Output is written to the log first, and then sent to the attached clients, each of which has a bounded queue.
//! 4. The *foreground client* (`run` without `-d`, or an interactive `attach`) and an exec's own client never lose output. While
//!    their queue is full, the shim stops reading and the process blocks. They receive all output and the exit code even after
//!    the container has exited.
//! 5. Any other attached client is a *background client*. It is disconnected with an `Error` frame if it does not keep up. Until
//!    then, it may block the container for a small fraction of the time; see `output`.
//! 6. Input is queued until the process reads it. The shim stops reading from clients while the input queue is full.
//! 7. A client receives only the output produced after it attaches. Earlier output is not replayed.
//! 8. `StdinClosed` closes the container's standard input only if the sender is the only attached client and the input is not a
//!    terminal. Detaching has no effect on the container.
//! 9. Each kind of client has its own limit, so streaming clients cannot lock out a signal or wait request; see `bounds`.
//! 10. When an exec's connection closes, the shim hangs up the exec's terminal. An exec without a terminal is not affected,
//!     because a daemon restart also closes the connection. The daemon sends `hang_up` when a client has disconnected
//!     permanently.
//!
//! SIGTERM and [`STOP_REQUEST`] stop the container in the same way as `vswitchctl stop`: init receives the stop signal, followed
//! by SIGKILL after the stop timeout. The shim does this itself, because the daemon may already have exited when the host shuts
//! down.

mod bounds;
mod client;
mod event_loop;
mod exit;
mod notes;
mod output;
mod requests;
mod supervisor;
mod task;

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::process::ExitCode;
use std::time::SystemTime;

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::prctl;
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd, siginfo};
use nix::sys::stat::{Mode, umask};
use nix::unistd::{chdir, setsid};
use vswitch_proto::api::Exit;

use crate::container::program::Program;
use crate::container::{init, namespaces, privileges};
use crate::files;
use crate::launch::Launch;
use crate::log::{self, Stream};
use crate::protocol::{NO_ROOT, Note, Report, Status, VERSION};
use event_loop::EventLoop;
use supervisor::Supervisor;
use task::{Forked, Task};
use vswitch_sys::netns::boot_id;
use vswitch_sys::userns::UserNs;
use vswitch_sys::{limits, process};

/// Signal that requests a shim to stop its container. It is intended for senders that signal an entire cgroup, such as systemd.
/// Processes ignore SIGURG by default, so the container sees only its configured stop signal.
pub const STOP_REQUEST: Signal = Signal::SIGURG;

fn is_stop_request(signal: &siginfo) -> bool {
    [Signal::SIGTERM, STOP_REQUEST].iter().any(|request| *request as u32 == signal.ssi_signo)
}

#[derive(Debug, thiserror::Error)]
enum SetupError {
    #[error("cannot {step}: {source}")]
    Step { step: &'static str, source: io::Error },
    /// The init process reported an error.
    #[error("{}", .0.error)]
    Init(Exit),
    #[error("the daemon stopped waiting before the container was ready")]
    Abandoned,
    #[error("the container's init process exited before it was ready")]
    InitEnded,
}

trait Step<T> {
    fn step(self, step: &'static str) -> Result<T, SetupError>;
}

impl<T, E: Into<io::Error>> Step<T> for Result<T, E> {
    fn step(self, step: &'static str) -> Result<T, SetupError> {
        self.map_err(|source| SetupError::Step { step, source: source.into() })
    }
}

/// Forks the shim for the container in `dir`. The parent returns immediately. The child reports the result of the launch on
/// standard output, and returns when the container has exited. The calling process must be single-threaded.
///
/// `inherited` is the soft `RLIMIT_NOFILE` for the container's processes. It defaults to the current limit.
pub fn main(dir: &Path, inherited: Option<u64>) -> ExitCode {
    // The kernel derives the process name from the executable's path, which may be /proc/self/fd/N. The name is cosmetic, so
    // errors are ignored.
    let _ = prctl::set_name(c"vswitch-shim");
    limits::raise_descriptors(inherited);

    match process::fork() {
        Ok(Some(_)) => return ExitCode::SUCCESS,
        Ok(None) => {}
        Err(source) => {
            return fail(&mut io::stdout(), &SetupError::Step { step: "fork the shim", source });
        }
    }

    match detach(dir) {
        Err(error) => fail(&mut io::stdout(), &error),
        Ok(report) => supervise(dir, report),
    }
}

fn supervise(dir: &Path, mut report: File) -> ExitCode {
    let (event_loop, warning) = match set_up(dir, &report) {
        Ok(created) => created,
        Err(error) => return fail(&mut report, &error),
    };

    let ready = Report::Ready { status: event_loop.shim.status.clone(), warning };
    if write_report(&mut report, &ready).is_err() {
        // The launcher has exited, so no daemon knows about this container.
        exit::abandon(&event_loop.shim);
        return ExitCode::FAILURE;
    }
    drop(report);

    match event_loop.run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            print_error(format_args!("the shim failed: {error}"));
            ExitCode::FAILURE
        }
    }
}

/// Prints a line to standard error, which is `shim.err` in a running shim. The line is lost if the disk is full or read-only.
pub fn print_error(line: std::fmt::Arguments<'_>) {
    let _ = writeln!(io::stderr(), "{line}");
}

fn fail(report: &mut dyn Write, error: &SetupError) -> ExitCode {
    let line = error.to_string();
    let failed = match error {
        SetupError::Init(exit) if exit.exit_code == NO_ROOT => Report::NoRoot(line),
        _ => Report::Failed(line),
    };
    // This fails only if the launcher has exited.
    let _ = write_report(report, &failed);
    ExitCode::FAILURE
}

fn write_report(to: &mut dyn Write, report: &Report) -> io::Result<()> {
    to.write_all(&serde_json::to_vec(report).expect("a report is plain data"))?;
    to.flush()
}

/// Starts a new session and closes the file descriptors inherited from the launcher. Returns the original standard output.
fn detach(dir: &Path) -> Result<File, SetupError> {
    setsid().step("create a session")?;
    chdir(dir).step("enter the container's directory")?;
    umask(Mode::from_bits_truncate(0o077));
    let null = || File::options().read(true).write(true).open("/dev/null").map(OwnedFd::from);
    let stdio = [
        null().step("open /dev/null")?,
        null().step("open /dev/null")?,
        files::error_file(dir).step("open shim.err")?.into(),
    ];
    let report = io::stdout().as_fd().try_clone_to_owned().step("duplicate standard output")?;
    process::only_these(stdio, report).map(File::from).step("close inherited file descriptors")
}

/// Creates the container up to the point where init waits to be started. Also returns a warning for the client. On error,
/// nothing is left behind.
fn set_up(dir: &Path, report: &File) -> Result<(EventLoop, Option<String>), SetupError> {
    let launch = files::read_config(dir).step("read config.json")?;
    let mut log = log::Writer::open(dir, launch.spec.settings.log).step("open the log")?;
    let signals = watch_signals().step("watch for signals")?;

    privileges::raise_limits(&launch.spec.settings.ulimits);
    let users = namespaces::user_namespace(&launch).step("set up the container's user namespace")?;
    let warning = users.warning(&launch.spec);

    let listener = listen(dir).step("listen on shim.sock")?;
    listener.set_nonblocking(true).step("listen on shim.sock")?;

    match fork_init(&launch, users.nested(), &mut log, report) {
        Ok((init, status)) => {
            Ok((EventLoop::new(Supervisor::new(launch, status, log, init), listener, signals), warning))
        }
        Err(error) => {
            // If this fails, the file is removed later with the container's directory.
            let _ = fs::remove_file(files::socket_path());
            Err(error)
        }
    }
}

/// Binds the shim's socket from within the socket's directory, because the full path may be too long for a socket address.
fn listen(dir: &Path) -> io::Result<UnixListener> {
    let path = files::socket_path();
    chdir(path.parent().unwrap_or(dir))?;
    let listener = UnixListener::bind(path.file_name().unwrap_or_default());
    chdir(dir)?;
    listener
}

fn watch_signals() -> io::Result<SignalFd> {
    let mut watched = SigSet::empty();
    watched.add(Signal::SIGCHLD);
    watched.add(Signal::SIGTERM);
    watched.add(STOP_REQUEST);
    let mut blocked = watched;
    blocked.add(Signal::SIGHUP);
    blocked.add(Signal::SIGINT);
    // A log that reaches RLIMIT_FSIZE must not kill the shim.
    blocked.add(Signal::SIGXFSZ);
    blocked.thread_block()?;
    Ok(SignalFd::with_flags(&watched, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)?)
}

fn fork_init(
    launch: &Launch,
    users: Option<&UserNs>,
    log: &mut log::Writer,
    report: &File,
) -> Result<(Task, Status), SetupError> {
    let program = Program::of_container(&launch.spec, &launch.hostname);
    let forked = Task::fork(launch.spec.tty, launch.spec.open_stdin, || namespaces::fork_init(launch, users))
        .step("fork the container's init process")?;
    let mut task = match forked {
        Forked::Shim(task) => *task,
        Forked::Child { stdio, channel } => init::run_init(launch, program, users.is_some(), stdio, channel),
    };

    let mut ready = wait_until_ready(&mut task, log, report);
    if users.is_some() {
        ready = ready.and_then(|()| build_mounts(&mut task, launch, log, report));
    }

    match ready.and_then(|()| status_of(&task, launch)) {
        Ok(status) => Ok((task, status)),
        Err(error) => {
            task.kill();
            Err(error)
        }
    }
}

/// Runs the mount builder, and waits until init has entered its mount namespace.
fn build_mounts(
    init: &mut Task,
    launch: &Launch,
    log: &mut log::Writer,
    report: &File,
) -> Result<(), SetupError> {
    let init_pid = init.pid.as_raw();
    let mut builder =
        match Task::fork(false, false, || namespaces::fork_exec(init_pid)).step("fork the mount builder")? {
            Forked::Shim(task) => *task,
            Forked::Child { stdio, channel } => init::run_mount_builder(launch, init_pid, stdio, channel),
        };
    let mounts = wait_until_ready(&mut builder, log, report)
        .and_then(|()| namespaces::open(builder.pid.as_raw(), "mnt").step("open the mount namespace"));
    let sent =
        mounts.and_then(|mounts| init.send_mounts(mounts).step("send to the container's init process"));
    builder.kill();
    sent?;

    wait_until_ready(init, log, report)
}

/// Waits until a task is ready. It may hang while accessing its root file system, so the launcher can abort the wait by closing
/// its end of `report`.
fn wait_until_ready(task: &mut Task, log: &mut log::Writer, report: &File) -> Result<(), SetupError> {
    loop {
        if !wait_for_note(task, report).step("wait for the container's init process")? {
            return Err(SetupError::Abandoned);
        }

        match task.next_note().step("receive from the container's init process")? {
            Some(Note::Ready) => {
                return task.do_not_wait_for_notes().step("receive from the container's init process");
            }
            Some(Note::Warning(line)) => {
                log.append(Stream::Stderr, format!("vswitch: {line}\n").as_bytes(), SystemTime::now());
            }
            Some(Note::Failed(exit)) => return Err(SetupError::Init(exit)),
            None => return Err(SetupError::InitEnded),
        }
    }
}

/// Waits for a status message from init. Returns false if the launcher has closed its end of `report`.
fn wait_for_note(task: &Task, report: &File) -> io::Result<bool> {
    let Some(channel) = task.channel() else { return Ok(true) };
    loop {
        // POLLERR, which indicates that the reader has closed the pipe, is reported even without being requested.
        let mut polled =
            [PollFd::new(channel, PollFlags::POLLIN), PollFd::new(report.as_fd(), PollFlags::empty())];
        match poll(&mut polled, PollTimeout::NONE) {
            Err(Errno::EINTR) => {}
            Err(error) => return Err(error.into()),
            Ok(_) => {
                return Ok(polled[1].revents().is_none_or(|events| !events.contains(PollFlags::POLLERR)));
            }
        }
    }
}

fn status_of(task: &Task, launch: &Launch) -> Result<Status, SetupError> {
    let init_pid = task.pid.as_raw();
    let shim_pid = std::process::id() as i32;
    let status = Status {
        shim_pid,
        shim_start_ticks: process::start_ticks(shim_pid).unwrap_or(0),
        protocol: VERSION,
        init_pid,
        init_start_ticks: process::start_ticks(init_pid).ok_or(SetupError::InitEnded)?,
        boot_id: boot_id().ok(),
        started: false,
        stopped_by_host: false,
    };

    files::write_status(&launch.dir, &status).step("write shim.json")?;
    files::reserve_exit(&launch.dir);
    Ok(status)
}
