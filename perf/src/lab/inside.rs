//! Hidden commands that run in child processes: `inside` enters a namespace and executes another program,
//! `hold` creates namespaces and keeps them open.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::prctl;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::Signal;
use nix::unistd::{Pid, setpgid, setsid};
use vswitch_sys::mount::{Tree, mount_new};
use vswitch_sys::netns::NetNs;

/// Directory in which vswitchd mounts the namespace of its fast path.
const RUN: &str = "/run";

/// File with the nice value of this process's session, such as `/autogroup-7 nice 0`.
const AUTOGROUP: &str = "/proc/self/autogroup";

/// The session in which a program runs. With autogroups (sched(7)), each session is a group for the scheduler.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Session {
    Own,
    /// The benchmark's session.
    Shared,
}

#[derive(Debug, clap::Args)]
pub struct Inside {
    #[arg(long)]
    netns: Option<PathBuf>,
    #[arg(long)]
    own_run: bool,
    #[arg(long)]
    shared_session: bool,
    #[arg(last = true, required = true)]
    command: Vec<std::ffi::OsString>,
}

/// Executes the command in place of this process; returns only on error.
pub fn become_command(args: Inside) -> anyhow::Result<()> {
    prctl::set_pdeathsig(Signal::SIGKILL)?;
    // Leave the terminal's process group, so that Ctrl-C reaches only the parent, which stops its children in order.
    if args.shared_session {
        setpgid(Pid::this(), Pid::this())?;
    } else {
        start_session()?;
    }

    crate::stop::unblock()?;
    if let Some(netns) = &args.netns {
        setns(NetNs::open(netns)?, CloneFlags::CLONE_NEWNET).context("cannot enter the namespace")?;
    }
    if args.own_run {
        make_own_run().with_context(|| format!("cannot create a private {RUN}"))?;
    }
    let program = &args.command[0];
    let error = Command::new(program).args(&args.command[1..]).exec();
    Err(error).with_context(|| format!("cannot run {}", program.to_string_lossy()))
}

/// Starts a new session with the priority of the current one. With autogroups (sched(7)), the scheduler divides the CPU time
/// between sessions, and a new session would start with a nice value of 0.
fn start_session() -> anyhow::Result<()> {
    // The file is missing if the kernel has no autogroups.
    let autogroup = fs::read_to_string(AUTOGROUP).unwrap_or_default();
    setsid()?;

    if let Some((_, nice)) = autogroup.trim().split_once(" nice ")
        && nice != "0"
    {
        // Root in a user namespace may lack the permission, and can measure without it.
        drop(fs::write(AUTOGROUP, nice));
    }
    Ok(())
}

/// Gives this process a private mount namespace and a private [`RUN`], which disappear when it and its children exit. The host's
/// subdirectories stay visible, because programs read files such as the DNS configuration from them.
fn make_own_run() -> anyhow::Result<()> {
    let none: Option<&str> = None;
    unshare(CloneFlags::CLONE_NEWNS)?;
    // Let unmounts on the host propagate into this namespace.
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_SLAVE, none)?;

    let mut directories = Vec::new();
    for entry in fs::read_dir(RUN)? {
        let path = entry?.path();
        if path.is_dir() {
            directories.push((Tree::of_all(&path)?, path));
        }
    }

    mount_new("tmpfs", Path::new(RUN), MsFlags::MS_NOSUID | MsFlags::MS_NODEV, "mode=755")?;
    for (directory, path) in directories {
        fs::create_dir(&path)?;
        directory.attach(&path)?;
    }

    Ok(())
}

/// Creates network namespaces, prints the numbers of their file descriptors, and keeps them open until stdin
/// is closed.
pub fn hold(count: usize) -> anyhow::Result<()> {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard)?;

    let mut held = Vec::with_capacity(count);
    for _ in 0..count {
        unshare(CloneFlags::CLONE_NEWNET).context("cannot create a network namespace")?;
        // Neighbor discovery would distort the frame counts.
        super::set_sysctl("net/ipv6/conf/all/disable_ipv6", "1")?;
        super::set_sysctl("net/ipv6/conf/default/disable_ipv6", "1")?;
        held.push(File::open("/proc/thread-self/ns/net")?);
    }

    let fds: Vec<String> = held.iter().map(|file| file.as_raw_fd().to_string()).collect();
    let mut stdout = std::io::stdout();
    writeln!(stdout, "held {}", fds.join(" "))?;
    stdout.flush()?;

    // Nothing is ever written to stdin, so this returns when the parent exits.
    std::io::stdin().read_to_end(&mut Vec::new())?;
    Ok(())
}
