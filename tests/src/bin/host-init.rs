//! Creates the machine that a test runs on: a set of namespaces with its own pid 1.
//!
//! Without arguments, this program creates the namespaces, runs itself again as pid 1 in them, and waits for that process. Once
//! the machine is up, pid 1 prints its pid as seen from outside. It then reaps orphans until its standard input is closed.
//!
//! The test harness holds the other end of that pipe. However the test ends, the pipe is closed. Pid 1 then kills all processes
//! on the machine and exits, and the kernel frees its namespaces.
//!
//! If the environment variable HOST_ROOT is set, the machine uses that directory as its root file system, without modifying it.

use std::ffi::OsStr;
use std::fs;
use std::os::fd::AsFd;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Command, ExitCode};

use anyhow::{Context, ensure};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::{Pid, pivot_root};
use vswitch_sys::process::loopback_up;

const CONTROL_GROUPS: &str = "/sys/fs/cgroup";

fn main() -> ExitCode {
    let is_init = std::env::args().nth(1).as_deref() == Some("init");
    match if is_init { init() } else { unshare_and_wait() } {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("host-init: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn unshare_and_wait() -> anyhow::Result<()> {
    unshare(
        CloneFlags::CLONE_NEWNET
            | CloneFlags::CLONE_NEWNS
            | CloneFlags::CLONE_NEWPID
            | CloneFlags::CLONE_NEWUTS
            | CloneFlags::CLONE_NEWIPC,
    )
    .context("cannot make namespaces")?;
    let status = Command::new(std::env::current_exe()?).arg("init").status()?;
    // The harness may have killed pid 1 to simulate a power cut.
    ensure!(status.success() || status.signal() == Some(Signal::SIGKILL as i32), "pid 1 ended with {status}");
    Ok(())
}

fn init() -> anyhow::Result<()> {
    ensure!(std::process::id() == 1, "the argument `init` is only for pid 1 of a new machine");
    // The old /proc still shows pids as seen from outside.
    let pid = fs::read_link("/proc/self")?;
    mounts().context("cannot mount")?;
    nix::unistd::sethostname("lab").context("cannot set the host name")?;
    loopback_up().context("lo does not come up")?;
    println!("{}", pid.display());
    reap_until_stdin_ends()?;
    // The kernel would kill the remaining processes too, but their CPU time would not count toward the test's.
    let _ = kill(Pid::from_raw(-1), Signal::SIGKILL);
    while waitpid(None, None).is_ok() {}
    Ok(())
}

const NONE: Option<&Path> = None;

/// Directory that contains the configuration file of the system-wide daemon.
const SETTINGS: &str = "/etc/vswitch";

/// Changes the root directory to a writable overlay of `root`.
fn enter(root: &Path) -> anyhow::Result<()> {
    mount(Some("tmpfs"), "/tmp", Some("tmpfs"), MsFlags::empty(), NONE).context("/tmp")?;
    let [upper, work, merged] = ["/tmp/upper", "/tmp/work", "/tmp/merged"].map(Path::new);
    for directory in [upper, work, merged] {
        fs::create_dir(directory)?;
    }
    let layers = format!("lowerdir={},upperdir=/tmp/upper,workdir=/tmp/work", root.display());
    mount(Some("overlay"), merged, Some("overlay"), MsFlags::empty(), Some(layers.as_str()))
        .with_context(|| format!("the files below {}", root.display()))?;
    for shared in ["dev", "sys", "mnt"] {
        let (from, to) = (Path::new("/").join(shared), merged.join(shared));
        mount(Some(&from), &to, NONE, MsFlags::MS_BIND | MsFlags::MS_REC, NONE).context(shared)?;
    }
    std::env::set_current_dir(merged)?;
    pivot_root(".", "run")?;
    std::env::set_current_dir("/")?;
    Ok(umount2("/run", MntFlags::MNT_DETACH)?)
}

/// Mounts the machine's file systems. The directory with the binaries is mounted on /mnt, because the checkout may be under /tmp.
fn mounts() -> anyhow::Result<()> {
    let executable = std::env::current_exe()?;
    let binaries = executable.parent().context("no directory")?;
    let none = NONE;
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).context("/")?;
    mount(Some(binaries), "/mnt", none, MsFlags::MS_BIND, none).context("/mnt")?;
    let other = std::env::var_os("HOST_ROOT");
    if let Some(root) = &other {
        enter(Path::new(root))?;
    }
    let private = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    let fresh = |kind: &str, target: &'static str| {
        let source = Some(OsStr::new(kind));
        mount(source, target, source, private, none).context(target)
    };
    fresh("proc", "/proc")?;
    fresh("tmpfs", "/run")?;
    fresh("tmpfs", "/tmp")?;
    // Hide the configuration of the real machine's daemon from the tests.
    if other.is_none() && Path::new(SETTINGS).exists() {
        fresh("tmpfs", SETTINGS)?;
    }
    // Container engines need the cgroups, which are mounted under /sys and shared with the real machine.
    let (kept, bind) = ("/run/cgroup", MsFlags::MS_BIND | MsFlags::MS_REC);
    fs::create_dir(kept)?;
    mount(Some(CONTROL_GROUPS), kept, none, bind, none).context(kept)?;
    fresh("sysfs", "/sys")?;
    mount(Some(kept), CONTROL_GROUPS, none, bind, none).context(CONTROL_GROUPS)?;
    umount2(kept, MntFlags::MNT_DETACH)?;
    fs::remove_dir(kept)?;
    Ok(())
}

fn reap_until_stdin_ends() -> anyhow::Result<()> {
    let stdin = std::io::stdin();
    let mut watched = SigSet::empty();
    watched.add(Signal::SIGCHLD);
    watched.thread_block()?;
    let ended = SignalFd::with_flags(&watched, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)?;
    loop {
        // One SIGCHLD may stand for several processes, and some may have exited before the signal was being watched.
        while let Ok(status) = waitpid(Pid::from_raw(-1), Some(WaitPidFlag::WNOHANG)) {
            if status == WaitStatus::StillAlive {
                break;
            }
        }
        let mut fds =
            [PollFd::new(stdin.as_fd(), PollFlags::POLLIN), PollFd::new(ended.as_fd(), PollFlags::POLLIN)];
        poll(&mut fds, PollTimeout::NONE)?;
        if fds[0].revents().is_some_and(|events| !events.is_empty()) {
            return Ok(());
        }
        while ended.read_signal()?.is_some() {}
    }
}
