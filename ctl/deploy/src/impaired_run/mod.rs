//! `vswitchctl impair run`: runs the user's own program behind an impaired link.
//!
//! ```text
//! vswitchctl ─┬─ the program ══ TAP ══╗
//!             └─ vswitchd private <═══╝ ──> sockets of the host
//! ```
//!
//! `daemon` starts the private vswitchd, `link` configures it through the ordinary API, and `children` waits for both processes.
//! `delivery` then waits for the program's last data. If either vswitchctl or vswitchd is killed, the other one ends all processes in the
//! program's network.

mod children;
mod daemon;
mod delivery;
mod link;
mod proxies;

use std::net::Ipv4Addr;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::ExitStatus;

use vswitch_cli::failure::{Failure, complain, warn};
use vswitch_proto::command::{Impairment, independent_seed};
use vswitch_runtime::{PrivateNetwork, SpawnError, die_of};

use crate::ImpairmentFiles;
use crate::run::{not_started, user_command};
use children::{Children, Event};
use daemon::Daemon;
use link::Link;

pub use daemon::daemon_program;

/// Exit code for a failure of this command rather than of its program, as in env(1) and timeout(1).
const LINK_FAILED: u8 = 125;

/// A program, and the link to put it behind.
#[derive(Debug)]
pub struct ImpairedRun {
    /// The impairment of what the program sends. A seed of 0 is replaced by one that is derived from `seed`.
    pub uplink: Option<Impairment>,
    /// Like `uplink`, for what the program receives.
    pub downlink: Option<Impairment>,
    pub seed: u64,
    pub files: ImpairmentFiles,
    /// The program and its arguments. It must not be empty.
    pub command: Vec<String>,
}

/// Runs the program, and returns its exit code. If a signal has killed the program, the same signal kills this process.
pub async fn run_impaired(mut run: ImpairedRun) -> Result<u8, Failure> {
    let mut uses_seed = false;
    for (index, direction) in [&mut run.uplink, &mut run.downlink].into_iter().enumerate() {
        if let Some(impairment) = direction.as_mut().filter(|impairment| impairment.seed == 0) {
            impairment.seed = independent_seed(run.seed, index);
            uses_seed |= impairment.uses_seed();
        }
    }

    let children = Children::new().map_err(failed)?;
    let (daemon, network) = Daemon::start()?;
    if uses_seed {
        complain(format_args!("seed {}", run.seed));
    }

    let ended = supervise(run, &daemon, &network, &children).await;
    daemon.stop();
    children.reap();

    let status = ended?;
    let Some(signal) = status.signal() else { return Ok(status.code().unwrap_or_default() as u8) };
    die_of(signal);
    Ok(128 + signal as u8)
}

async fn supervise(
    run: ImpairedRun,
    daemon: &Daemon,
    network: &PrivateNetwork,
    children: &Children,
) -> Result<ExitStatus, Failure> {
    let link = Link::connect(network, run.uplink, run.downlink, run.files).await.map_err(failed)?;

    children.catch_signals().map_err(failed)?;
    let ended = run_program(&run.command, link.gateway, daemon, network, children);
    let leftovers = network.end_processes();
    let mut status = ended?;
    if !leftovers.is_empty() {
        warn(format_args!("ended what the program left running: {}", leftovers.join(", ")));
    }

    // Whoever has killed the program does not want to wait for its data.
    if status.signal().is_none()
        && let Some(signal) = delivery::wait(&link, network, children).await.map_err(|_| daemon.lost())?
    {
        status = ExitStatus::from_raw(signal);
    }

    link.report().await.map_err(|_| daemon.lost())?;
    Ok(status)
}

fn run_program(
    words: &[String],
    gateway: Ipv4Addr,
    daemon: &Daemon,
    network: &PrivateNetwork,
    children: &Children,
) -> Result<ExitStatus, Failure> {
    let mut command = user_command(words);
    command.envs(proxies::through(gateway, |name| std::env::var(name).ok()));

    let exec = || children.restore_signals().err().unwrap_or_else(|| command.exec());
    let program = network.spawn(gateway, warn, exec).map_err(|error| match error {
        SpawnError::Program(error) => not_started(&words[0], &error),
        SpawnError::Network(_) => failed(error),
    })?;

    match children.wait(program, daemon.pid()).map_err(failed)? {
        Event::ProgramExited(status) => Ok(status),
        Event::DaemonExited => Err(daemon.lost()),
    }
}

fn failed(reason: impl std::fmt::Display) -> Failure {
    Failure::new(LINK_FAILED, reason)
}
