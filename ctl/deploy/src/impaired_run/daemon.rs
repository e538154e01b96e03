//! Starts and stops the private vswitchd. `switch/daemon/src/private.rs` is the other side.

use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::unistd::Pid;
use vswitch_cli::failure::Failure;
use vswitch_runtime::{PRIVATE_DAEMON, PrivateNetwork};

use super::failed;

/// Maximum number of bytes that are read from the end of the daemon's log.
const LOG_BYTES_MAX: u64 = 4096;

/// Returns the vswitchd that is installed beside this program, or else its name, to be looked up in the `PATH`.
pub fn daemon_program() -> PathBuf {
    let beside = std::env::current_exe().ok().map(|path| path.with_file_name("vswitchd"));
    beside.filter(|path| path.exists()).unwrap_or_else(|| "vswitchd".into())
}

pub struct Daemon {
    /// The daemon stops when its standard input is closed, however this process ends.
    process: Child,
    /// The daemon's standard error. Unlike a pipe, it cannot fill up.
    log: File,
}

impl Daemon {
    /// Starts the daemon and waits until it is ready. Also returns the network namespace that it has created for the program.
    pub fn start() -> Result<(Daemon, PrivateNetwork), Failure> {
        let program = daemon_program();
        let mut daemon = Daemon::spawn(Command::new(&program)).map_err(|error| {
            failed(format_args!("cannot run {}: {error}; install vswitchd on this host", program.display()))
        })?;

        let output = daemon.process.stdout.take().expect("it was piped");
        let lines: Vec<String> = BufReader::new(output).lines().map_while(Result::ok).take(2).collect();
        let thread = match &lines[..] {
            [thread, _ready] => thread.parse().ok(),
            _ => None,
        };

        let failure = match thread.map(PrivateNetwork::of_thread) {
            Some(Ok(network)) => return Ok((daemon, network)),
            Some(Err(error)) => failed(error),
            None => {
                failed(daemon.last_error().unwrap_or_else(|| "vswitchd has exited during its start".into()))
            }
        };
        daemon.stop();
        Err(failure)
    }

    fn spawn(mut command: Command) -> io::Result<Daemon> {
        let log = File::from(memfd_create("vswitchd.log", MFdFlags::MFD_CLOEXEC)?);

        // The environment may have settings for another vswitchd, or the sockets of a service manager.
        command.arg(PRIVATE_DAEMON).env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        let process =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(log.try_clone()?).spawn()?;
        Ok(Daemon { process, log })
    }

    pub fn pid(&self) -> Pid {
        Pid::from_raw(self.process.id().cast_signed())
    }

    /// Returns the failure of a run whose daemon has exited too early.
    pub fn lost(&self) -> Failure {
        let reason = self.last_error().unwrap_or_else(|| "it was killed".into());
        failed(format_args!(
            "the program has lost its link, because the private vswitchd has exited: {reason}"
        ))
    }

    fn last_error(&self) -> Option<String> {
        let mut end = vec![0; LOG_BYTES_MAX as usize];
        let start = self.log.metadata().ok()?.len().saturating_sub(LOG_BYTES_MAX);
        let length = self.log.read_at(&mut end, start).ok()?;

        let text = String::from_utf8_lossy(&end[..length]);
        text.lines().last().map(|line| line.trim_start_matches("vswitchd: ").to_owned())
    }

    /// Stops the daemon, and waits until it has exited.
    pub fn stop(mut self) {
        // `wait` closes the standard input first. It fails if the daemon has already been reaped.
        let _ = self.process.wait();
    }
}
