//! Setup that a forked process performs before `execve`. It applies to the container's init process and to exec
//! processes. The mount builder starts in the same way, but executes nothing.
//!
//! Apart from its standard streams, the process has one file descriptor: the channel to the shim. It reports its progress with
//! [`Note`]s, and a successful `execve` closes the channel. If the shim dies, the channel closes and the process exits.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::sched::{CloneFlags, setns};
use nix::sys::prctl;
use nix::sys::signal::Signal;
use nix::sys::stat::{Mode, fstat, umask};
use nix::unistd::{chdir, chroot, dup2_stdin, setsid};
use vswitch_proto::api::Exit;

use super::program::Program;
use super::{mounts, namespaces, sysctls, user_changes};
use crate::cgroup;
use crate::launch::Launch;
use crate::protocol::{NO_ROOT, NOT_EXECUTABLE, NOTE_BYTES_MAX, Note, START};
use vswitch_sys::userns::UserNs;
use vswitch_sys::{process, pty};

/// Maximum length of an error or warning, in characters.
const LINE_CHARS_MAX: usize = 1000;

/// Sets up the calling process as PID 1 of a container and executes its program. `stdio` are pipes or /dev/null, and are replaced
/// if the container has a terminal. With a user namespace, the mounts come from [`run_mount_builder`].
pub(crate) fn run_init(
    launch: &Launch,
    program: Program,
    has_user_namespace: bool,
    stdio: [OwnedFd; 3],
    channel: OwnedFd,
) -> ! {
    run(stdio, channel, |channel| {
        if let Some(warning) = user_changes::user_changes_warning(&launch.spec) {
            report(channel, &Note::Warning(warning), None);
        }

        if let Some(group) = &launch.cgroup {
            cgroup::enter(group).map_err(cannot("enter the cgroup"))?;
        }
        namespaces::create(launch).map_err(cannot("create the namespaces"))?;

        if has_user_namespace {
            leave_host_files().map_err(cannot("leave the host's files"))?;
            report(channel, &Note::Ready, None);
            enter_built_mounts(channel).map_err(cannot("enter the mount namespace"))?;
        } else {
            build_mounts(launch, None, channel)?;
        }

        if !launch.host_network && launch.network_of.is_none() {
            sysctls::apply_defaults();
        }

        let terminal = open_terminal(&program, None, channel)?;
        wait_for_start(channel);

        namespaces::isolate_cgroups();
        sysctls::apply(&launch.spec.settings.sysctls).map_err(setup_failed)?;
        Err(become_program(program, has_user_namespace, terminal))
    })
}

/// Builds the mounts of the container whose init process is `init_pid`, and then waits to be killed.
pub(crate) fn run_mount_builder(launch: &Launch, init_pid: i32, stdio: [OwnedFd; 3], channel: OwnedFd) -> ! {
    run(stdio, channel, |channel| {
        let users =
            namespaces::join_as_builder(init_pid).map_err(cannot("join the namespaces of the container"))?;
        build_mounts(launch, Some(&users), channel)?;
        report(channel, &Note::Ready, None);
        wait_for_start(channel);
        process::exit_now(NOT_EXECUTABLE)
    })
}

fn build_mounts(launch: &Launch, users: Option<&UserNs>, channel: &OwnedFd) -> Result<(), Exit> {
    // With the shim's umask, new mount points would be accessible only to root.
    umask(Mode::from_bits_truncate(0o022));
    let mut warn = |line: String| report(channel, &Note::Warning(one_short_line(&line)), None);
    mounts::build(launch, users, &mut warn).map_err(|error| Exit {
        exit_code: if error.is_root() { NO_ROOT } else { NOT_EXECUTABLE },
        error: error.to_string(),
    })
}

/// Changes the root to a directory in which nothing can be created. Otherwise, a mount point below /proc/1/root or /proc/1/cwd would
/// lead the mount builder to the host's files.
fn leave_host_files() -> io::Result<()> {
    chroot("/proc/self/fdinfo")?;
    Ok(chdir("/")?)
}

/// Enters the mount namespace that the shim sends, which also changes the working directory to its root.
fn enter_built_mounts(channel: &OwnedFd) -> io::Result<()> {
    let (_, mounts) = process::receive_message(channel, &mut [0])?;
    setns(mounts.ok_or(io::ErrorKind::UnexpectedEof)?, CloneFlags::CLONE_NEWNS)?;
    Ok(prctl::set_dumpable(true)?)
}

/// Joins the container whose init process is `init_pid` and executes `program`. `size` is the terminal size in rows and columns.
pub(crate) fn run_exec(
    program: Program,
    size: Option<(u16, u16)>,
    init_pid: i32,
    stdio: [OwnedFd; 3],
    channel: OwnedFd,
) -> ! {
    run(stdio, channel, |channel| {
        cgroup::enter_that_of(init_pid).map_err(cannot("enter the container's cgroup"))?;
        let has_user_namespace =
            namespaces::join(init_pid).map_err(cannot("join the namespaces of the container"))?;
        let terminal = open_terminal(&program, size, channel)?;
        Err(become_program(program, has_user_namespace, terminal))
    })
}

/// Performs the setup that is common to init and exec processes, then calls `body`, which returns only on error.
fn run(
    stdio: [OwnedFd; 3],
    channel: OwnedFd,
    body: impl FnOnce(&OwnedFd) -> Result<std::convert::Infallible, Exit>,
) -> ! {
    let Ok(channel) = process::only_these(stdio, channel) else { process::exit_now(NOT_EXECUTABLE) };
    let born = prctl::set_pdeathsig(Signal::SIGKILL).and_then(|()| setsid());
    let result =
        born.map_err(io::Error::from).map_err(cannot("create a session")).and_then(|_| body(&channel));
    let Err(Exit { exit_code, error }) = result;
    report(&channel, &Note::Failed(Exit { exit_code, error: one_short_line(&error) }), None);
    process::exit_now(exit_code)
}

/// Opens a pseudoterminal in the container's /dev/pts and sends the master to the shim. `size` is in rows and columns.
fn open_terminal(
    program: &Program,
    size: Option<(u16, u16)>,
    channel: &OwnedFd,
) -> Result<Option<OwnedFd>, Exit> {
    if !program.tty {
        report(channel, &Note::Ready, None);
        return Ok(None);
    }
    let (master, terminal) = pty::open().map_err(cannot("open a terminal"))?;
    if let Some((rows, columns)) = size {
        pty::set_size(&master, rows, columns).map_err(cannot("set the size of the terminal"))?;
    }
    report(channel, &Note::Ready, Some(&master));
    Ok(Some(terminal))
}

fn wait_for_start(channel: &OwnedFd) {
    let mut word = [0; START.len()];
    match process::receive_message(channel, &mut word) {
        Ok((length, _)) if word[..length] == *START => {}
        // The shim has exited or has abandoned this container.
        _ => process::exit_now(NOT_EXECUTABLE),
    }
}

fn become_program(program: Program, has_user_namespace: bool, terminal: Option<OwnedFd>) -> Exit {
    let streams = match terminal {
        Some(terminal) => use_terminal(&terminal).map_err(cannot("use the terminal")),
        None => reopen_null_input().map_err(cannot("open /dev/null")),
    };
    match streams {
        Ok(()) => program.run(has_user_namespace),
        Err(exit) => exit,
    }
}

fn use_terminal(terminal: &OwnedFd) -> io::Result<()> {
    pty::take_control(terminal)?;
    process::terminal_as_stdio(terminal)
}

/// Replaces the host's /dev/null as standard input with the container's, whose mount is read-only. Otherwise, `chown app /dev/stdin`
/// would change the host's device.
fn reopen_null_input() -> io::Result<()> {
    let input = fstat(io::stdin())?;
    if input.st_mode & libc::S_IFMT != libc::S_IFCHR {
        return Ok(());
    }

    // The container may have removed or replaced its device. A pipe without a writer also reads as empty.
    let null = Path::new("/dev/null");
    if null.metadata().is_ok_and(|found| found.rdev() == input.st_rdev) {
        return Ok(dup2_stdin(File::options().read(true).write(true).open(null)?)?);
    }
    Ok(dup2_stdin(io::pipe()?.0)?)
}

/// Sends a status message to the shim. Errors are ignored, because this process exits anyway if the shim has died.
fn report(channel: &OwnedFd, note: &Note, fd: Option<&OwnedFd>) {
    let message = serde_json::to_vec(note).expect("a note is plain data");
    debug_assert!(message.len() <= NOTE_BYTES_MAX, "notes hold one short line");
    let _ = process::send_message(channel, &message, fd);
}

/// Replaces control characters, which may come from a command name, and truncates the text. The result fits in a [`Note`] even if
/// JSON escapes every character.
fn one_short_line(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { '\u{fffd}' } else { c }).take(LINE_CHARS_MAX).collect()
}

fn cannot(step: &'static str) -> impl Fn(io::Error) -> Exit {
    move |error| setup_failed(format!("cannot {step}: {error}"))
}

fn setup_failed(error: String) -> Exit {
    Exit { exit_code: NOT_EXECUTABLE, error }
}
