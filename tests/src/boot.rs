//! A machine that loses power and reboots. Its behavior is reproducible from a seed.
//!
//! Only the disk survives a power cut. It holds the daemon's data directory as it was at the moment all processes were killed.
//! Everything else is new after a boot: the boot ID, pids, mounts, namespaces and interfaces. The pids from the previous boot are
//! reused by [unrelated processes](../bin/strangers.rs), which the daemon must not kill.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::Value;
use tempfile::TempDir;

use crate::lab::DATA_DIR;
use crate::process::Process;
use crate::{Host, Lab};

pub mod runtimes;

/// Maximum number of pids that a machine uses up during boot, before the daemon starts.
const FIRST_PIDS: u32 = 20_000;

/// Data directory of a rootless daemon, relative to the disk. The daemon creates it.
pub const USERS_DATA: &str = "home/data";

/// A machine with a disk.
pub struct Machine {
    pub random: StdRng,
    disk: TempDir,
    arguments: Vec<String>,
    running: Option<Running>,
    /// Logs of the daemons before the last boot.
    past: String,
}

struct Running {
    strangers: Option<Process>,
    /// The machine and its daemon. This field is dropped last, after the other processes on the machine have exited.
    lab: Lab,
}

/// Handle for cutting a machine's power while the machine is in use.
#[derive(Debug, Clone)]
pub struct Power {
    first_process: Pid,
    is_off: Arc<AtomicBool>,
}

impl Power {
    /// Kills all processes at once, without a signal that they could handle.
    pub fn cut(&self) {
        self.is_off.store(true, Ordering::SeqCst);
        // When pid 1 dies, the kernel kills all other processes.
        kill(self.first_process, Signal::SIGKILL).expect("the machine runs");
    }

    /// Whether the power was cut, which may explain why a command failed.
    pub fn is_off(&self) -> bool {
        self.is_off.load(Ordering::SeqCst)
    }
}

impl Machine {
    /// Boots a new machine without starting a daemon. Daemons that are started later get `arguments`.
    pub fn new(seed: u64, arguments: &[&str]) -> Machine {
        // The test machine shares this directory with the real machine.
        let disk = tempfile::Builder::new().prefix("vswitch-boot-").tempdir_in("/var/tmp");
        let arguments = arguments.iter().map(|&argument| argument.into()).collect();
        let mut machine = Machine {
            random: StdRng::seed_from_u64(seed),
            disk: disk.expect("/var/tmp is writable"),
            arguments,
            running: None,
            past: String::new(),
        };
        machine.boot();
        machine
    }

    /// Returns the machine, including its daemon if one was started.
    pub fn lab(&mut self) -> &mut Lab {
        &mut self.running.as_mut().expect("the machine runs").lab
    }

    /// Returns a handle for cutting the power. It is valid until the next boot.
    pub fn power(&mut self) -> Power {
        Power { first_process: Pid::from_raw(self.lab().pid() as i32), is_off: Arc::default() }
    }

    /// Cuts the power if it is still on, and boots the machine again.
    pub fn reboot(&mut self) {
        if let Some(mut running) = self.running.take() {
            running.lab.cut_power();
            if let Some(strangers) = &mut running.strangers {
                strangers.wait();
            }
            self.past.push_str(&running.lab.log());
            self.past.push_str("--- power cut\n");
        }
        self.boot();
    }

    fn boot(&mut self) {
        let host = Host::new();
        let data = self.disk("data").display().to_string();
        let boot_id: u128 = self.random.random();
        let digits = format!("{boot_id:032x}");
        let parts = [&digits[..8], &digits[8..12], &digits[12..16], &digits[16..20], &digits[20..]];
        let links = self.random.random_range(1..20);
        host.sh(&format!(
            "mkdir {DATA_DIR}; mount --bind {data} {DATA_DIR}
             echo {} >/run/boot_id; mount --bind /run/boot_id /proc/sys/kernel/random/boot_id
             for link in $(seq {links}); do
                 echo link add early$link type veth peer name other; echo link del early$link
             done | ip -batch -",
            parts.join("-")
        ));
        let mut former = former_processes(&self.disk("data"));
        former.extend(former_processes(&self.disk.path().join(USERS_DATA)));
        let strangers = (!former.is_empty()).then(|| {
            let ids: Vec<String> = former.iter().map(u32::to_string).collect();
            let strangers = [&["/mnt/strangers"][..], &ids.iter().map(String::as_str).collect::<Vec<_>>()];
            let strangers = Process::spawn(&host, &strangers.concat());
            strangers.wait_for("all are here");
            strangers
        });
        let last = self.random.random_range(1000..FIRST_PIDS);
        host.sh(&format!("echo {last} >/proc/sys/kernel/ns_last_pid"));
        let arguments: Vec<&str> = self.arguments.iter().map(String::as_str).collect();
        self.running = Some(Running { strangers, lab: Lab::without_daemon(host, &arguments) });
    }

    /// Checks that none of the processes that reuse a pid from the previous boot was killed.
    ///
    /// # Panics
    /// If such a process was killed.
    pub fn assert_strangers_live(&mut self) {
        let running = self.running.as_mut().expect("the machine runs");
        if let Some(strangers) = &mut running.strangers {
            let ended = strangers.try_wait();
            assert_eq!(ended, None, "a stranger's process was killed: {}", strangers.output());
        }
    }

    /// Returns the path of a directory on the disk, and creates the directory if needed. The path is the same inside the machine.
    pub fn disk(&self, name: &str) -> PathBuf {
        let path = self.disk.path().join(name);
        fs::create_dir_all(&path).expect("the disk is writable");
        path
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("--- logs of vswitchd before the last boot\n{}", self.past);
        }
    }
}

/// Returns the pids that are recorded on the disk: those of daemons, containers and shims.
fn former_processes(disk: &Path) -> BTreeSet<u32> {
    let directories = fs::read_dir(disk.join("containers")).into_iter().flatten().flatten();
    let statuses = directories.filter_map(|entry| fs::read(entry.path().join("shim.json")).ok());
    let statuses = statuses.filter_map(|json| serde_json::from_slice::<Value>(&json).ok());
    let pids =
        |status: Value| ["shim_pid", "init_pid"].map(|key| status[key].as_u64().unwrap_or_default() as u32);
    let daemon = fs::read_to_string(disk.join("lock")).ok().and_then(|pid| pid.trim().parse().ok());
    let all = statuses.flat_map(pids).chain(daemon);
    // The lowest pids are already in use.
    all.filter(|pid| *pid > 300).collect()
}
