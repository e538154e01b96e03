//! `vswitchd private`: the daemon that serves one `vswitchctl impair run`.
//!
//! It keeps its files in a tmpfs of its own, so that none can be left behind, and stops when its standard input is closed. It prints two
//! lines: the ID of a thread that stays in the program's network namespace, and, once it is ready, its process ID.

use std::io::{self, Write};
use std::path::Path;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::Parser;
use nix::mount::MsFlags;
use nix::sys::signal::{SigSet, Signal, kill};
use nix::unistd::{getpid, gettid, setsid};
use vswitch_runtime::{PRIVATE_SOCKET, PrivateNetwork};
use vswitch_sys::netns::NetNs;
use vswitch_sys::{mount, process};

use crate::config::{Arguments, Config};
use crate::{apparmor, rootless, serve};

const FLAGS: [&str; 9] = [
    "--data-dir=/tmp/vswitch-private",
    "--ports=tap",
    "--gateway=sockets",
    "--workers=1",
    "--fdb-capacity=64",
    "--no-dns-proxy",
    "--log-level=error",
    // The program cannot reach real hosts in these subnets, so they are as small as possible.
    "--default-address-pool=base=10.127.255.0/24,size=30",
    // The program is one of the host's own, so Docker's bridges need no protection from it.
    "--egress-allow=0.0.0.0/0",
];

/// Time after which the daemon exits even if its shutdown hangs.
const EXIT_TIMEOUT: Duration = Duration::from_secs(15);

/// Runs the daemon, and then ends the processes that it has served. The caller has cleared the environment.
pub fn run(commit: &'static str) -> anyhow::Result<()> {
    // The terminal's signals are for the program.
    setsid().context("cannot start a session")?;
    SigSet::from(Signal::SIGXFSZ).thread_set_mask()?;

    rootless::enter_private()?;
    apparmor::leave_profile();
    mount::mount_new("tmpfs", Path::new("/tmp"), MsFlags::MS_NOSUID | MsFlags::MS_NODEV, "mode=700")
        .context("cannot mount a tmpfs on /tmp")?;

    let arguments =
        Arguments::try_parse_from(["vswitchd", "--socket", PRIVATE_SOCKET].into_iter().chain(FLAGS))?;
    let config = Config::load(arguments, None, "private", 1)?;
    // Like a rootless daemon, it adds no interface to the host and does not talk to the system's service manager.
    let config = Config { commit, is_detached: true, is_of_user: true, follows_host_name: false, ..config };
    serve::start_log(&config);

    let thread = spawn_resident(NetNs::create()?)?;
    let network = PrivateNetwork::of_thread(thread)?;
    writeln!(io::stdout(), "{thread}")?;

    let served = serve::run(config);
    network.end_processes();
    served
}

/// Starts the thread that stays in `namespace`, and returns its ID.
fn spawn_resident(namespace: NetNs) -> anyhow::Result<u32> {
    let id = namespace.id();
    let (sender, entered) = mpsc::channel();
    thread::Builder::new().spawn(move || {
        namespace.run(move || {
            let _ = sender.send(gettid().as_raw().cast_unsigned());
            stop_at_end_of_input();
        })
    })?;
    let thread = entered.recv().context("cannot enter the program's network namespace")?;

    // In a foreign /proc, the ID names another process, and all processes in that one's network would be ended with the program.
    ensure!(
        NetNs::of_pid(thread).is_ok_and(|found| found.id() == id),
        "/proc belongs to another PID namespace; mount a new one, for example with unshare --mount-proc"
    );
    Ok(thread)
}

fn stop_at_end_of_input() {
    // An error also means that the command is gone.
    let _ = io::copy(&mut io::stdin(), &mut io::sink());
    // An orderly shutdown passes the data that the gateway still holds to the kernel.
    let _ = kill(getpid(), Signal::SIGTERM);

    thread::sleep(EXIT_TIMEOUT);
    process::exit_now(1);
}
