//! An isolated machine with the programs of one build.
//!
//! The machines are those of the tests, because containers and engines outlive their daemons, but not a machine's PID namespace.
//! Their files are in memory. On a disk, the varying time of each sync would hide the cost of the code.

use std::fs;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, ensure};
use vswitch_tests::{Host, http};

use super::settle::settle;
use crate::builds::programs::Programs;
use crate::lab::process::{self, Process, SHORT};
use crate::peers::user::USER;
use crate::stop;

/// The directory of the build's programs on the machine.
const PROGRAMS: &str = "/mnt";

/// The home, runtime and working directory of all commands.
pub const HOME: &str = "/tmp/bench";

const SOCKET: &str = "/tmp/bench/vswitchd.sock";

const PATH: &str = "/mnt:/usr/sbin:/usr/bin:/sbin:/bin";

/// Script that prepares the directories, and makes /dev/net/tun accessible to all users, as most distributions do.
const PREPARE: &str = "
chmod 0755 /run
mount -t tmpfs -o mode=755 none /mnt
mknod -m 0666 /mnt/tun c 10 200
mount --bind /mnt/tun /dev/net/tun
mkdir /tmp/bench
";

/// Script that gives a machine an address and a default route, which leads nowhere.
const ADD_UPLINK: &str = "
ip link add u0 type veth peer name u1
ip address add 192.168.99.1/24 dev u0
ip link set u0 up
ip link set u1 up
ip route add default via 192.168.99.2
";

/// A machine, whose processes are killed when it is dropped.
pub struct Machine {
    // The daemon must be reaped before the host can exit.
    daemon: Option<Process>,
    pub host: Host,
    pub is_rootless: bool,
}

/// Fails unless the program that creates machines was built.
pub fn check_harness() -> anyhow::Result<()> {
    let program = std::env::current_exe()?.with_file_name("host-init");
    ensure!(
        program.is_file(),
        "{} is missing: build it with `cargo build --release -p vswitch-tests --bins`",
        program.display()
    );
    Ok(())
}

impl Machine {
    /// Installs new copies of the programs on `host`. If `is_rootless` is set, an ordinary user runs all commands.
    pub fn new(host: Host, programs: &Programs, is_rootless: bool) -> anyhow::Result<Machine> {
        host.sh(PREPARE);
        if is_rootless {
            host.sh(&format!("chown {USER}:{USER} {HOME}"));
        }
        programs.copy_into(&host.path(PROGRAMS))?;

        Ok(Machine { daemon: None, host, is_rootless })
    }

    /// Like [`Machine::new`], for a machine that has no link to others.
    pub fn standalone(host: Host, programs: &Programs, is_rootless: bool) -> anyhow::Result<Machine> {
        host.sh(ADD_UPLINK);
        Machine::new(host, programs, is_rootless)
    }

    /// Starts vswitchd, and returns the milliseconds until it serves a request.
    pub fn start_daemon(&mut self, flags: &[&str]) -> anyhow::Result<f64> {
        let data_dir = format!("--data-dir={HOME}/data");
        let words = [&["vswitchd", "--config=/dev/null", "--socket", SOCKET, &data_dir], flags].concat();
        let socket = self.host.path(SOCKET);

        let start = Instant::now();
        let mut daemon = self.spawn(&words)?;
        process::wait_until("vswitchd to respond", SHORT, || {
            daemon.check_running()?;
            let answer = http::Request::new("GET", "/v1/networks").send(&socket);
            Ok(answer.is_ok_and(|answer| answer.status == 200).then_some(()))
        })?;
        let elapsed_ms = start.elapsed().as_secs_f64() * 1e3;

        self.daemon = Some(daemon);
        Ok(elapsed_ms)
    }

    /// Stops vswitchd with SIGTERM. Its containers keep running.
    pub fn stop_daemon(&mut self) {
        self.daemon = None;
    }

    pub fn daemon_pid(&self) -> Option<u32> {
        self.daemon.as_ref().map(Process::pid)
    }

    /// Waits until the daemon has finished its work in the background.
    pub fn settle(&self) -> anyhow::Result<()> {
        settle(self.daemon_pid().as_slice())
    }

    /// Runs vswitchctl, and returns its output.
    pub fn ctl(&self, args: &[&str]) -> anyhow::Result<String> {
        self.run(&[&["vswitchctl", "--host", SOCKET], args].concat())
    }

    /// Runs a command, which must succeed, and returns its output.
    pub fn run(&self, words: &[&str]) -> anyhow::Result<String> {
        stop::check()?;

        let output = self.host.output(self.command(words), b"");
        let message = process::last_line(&output.stderr);
        ensure!(output.code == 0, "`{}` failed with status {}: {message}", words.join(" "), output.code);
        Ok(output.stdout)
    }

    /// Starts a command in the background.
    pub fn spawn(&self, words: &[&str]) -> anyhow::Result<Process> {
        // The benchmark blocks SIGTERM, and the process would inherit that.
        let mut command = self.command(&[&["env", "--default-signal"], words].concat());
        // Ctrl-C must reach only the benchmark.
        command.process_group(0);
        Process::start_with(words[0], command, &self.host.path("/tmp"), |command| self.host.spawn(command))
    }

    pub fn write(&self, name: &str, text: &str) -> anyhow::Result<()> {
        let path = self.host.path(Path::new(HOME).join(name));
        fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))
    }

    fn command(&self, words: &[&str]) -> Command {
        let mut command = Command::new(words[0]);
        command.args(&words[1..]).current_dir(HOME);
        command.env_clear().envs([("PATH", PATH), ("HOME", HOME), ("XDG_RUNTIME_DIR", HOME)]);
        if self.is_rootless {
            command.uid(USER).gid(USER);
        }
        command
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        // This is faster than the daemon's own shutdown.
        self.host.cut_power();
    }
}
