//! Sets up vswitch as a user would, by starting vswitchd and running vswitchctl commands.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::anyhow;
use vswitch_client::{Call, blocking::Client};
use vswitch_proto::api::Stats;

use super::{Parts, Setting, TIMEOUT, Unavailable, container, host, user};
use crate::lab::process::{self, Process, SHORT};
use crate::lab::{Lab, Netns};

/// Name of the network for all containers. Its subnet holds about 65,000 addresses.
pub const NETWORK: &str = "bench";

/// Name of a daemon's socket in its directory.
pub(super) const SOCKET: &str = "vswitchd.sock";

/// A running vswitchd, with its data in a temporary directory.
#[derive(Debug)]
pub struct Daemon {
    pub process: Process,
    control: Control,
}

/// Access to a daemon through its socket.
#[derive(Debug, Clone)]
pub struct Control {
    host: Netns,
    program: PathBuf,
    socket: PathBuf,
}

impl Daemon {
    /// Starts vswitchd with additional arguments in the namespace `host`.
    pub fn start(host: &Netns, dir: &Path, setting: &Setting, args: &[&str]) -> anyhow::Result<Daemon> {
        let words = daemon(dir, setting)?;
        let mut command = host.command_with_own_run(&words[0], setting.session);
        command.args(&words[1..]).args(args);
        Daemon::run(command, host, dir, setting)
    }

    /// Appends the data directory and socket flags to `command`, starts it, and waits until vswitchd responds.
    pub fn run(mut command: Command, host: &Netns, dir: &Path, setting: &Setting) -> anyhow::Result<Daemon> {
        let control = Control {
            host: host.clone(),
            program: own_program("vswitchctl", setting)?,
            socket: dir.join(SOCKET),
        };
        command.arg("--data-dir").arg(dir.join("data")).arg("--socket").arg(&control.socket);
        // Ignore the system's configuration file.
        command.args(["--config", "/dev/null"]);

        let mut process = Process::start("vswitchd", command, dir)?;
        process::wait_until("vswitchd to respond", TIMEOUT, || {
            process.check_running()?;
            if !control.socket.exists() {
                return Ok(None);
            }
            Ok(control.ctl(&["version"]).ok())
        })?;

        Ok(Daemon { process, control })
    }

    /// Starts vswitchd and creates [`NETWORK`] with these options.
    pub fn with_network(
        host: &Netns,
        dir: &Path,
        setting: &Setting,
        args: &[&str],
        options: &[&str],
    ) -> anyhow::Result<Daemon> {
        let daemon = Daemon::start(host, dir, setting, args)?;
        let create = ["network", "create", "--subnet", "10.99.0.0/16"];
        let ipv6: &[&str] = if setting.has_ipv6 { &["--ipv6", "--subnet", "fd99::/64"] } else { &[] };
        daemon.control.ctl(&[&create[..], ipv6, options, &[NETWORK]].concat())?;
        Ok(daemon)
    }

    pub fn control(&self) -> &Control {
        &self.control
    }
}

impl Control {
    /// Runs vswitchctl and returns its output.
    pub fn ctl(&self, args: &[&str]) -> anyhow::Result<String> {
        process::run(self.command(args), TIMEOUT + SHORT)
    }

    /// Builds a vswitchctl command for this daemon.
    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = self.host.command(&self.program);
        command.arg("-H").arg(format!("unix://{}", self.socket.display())).args(args);
        command
    }

    /// Returns a client for the daemon's API.
    pub fn client(&self) -> anyhow::Result<Client> {
        Ok(Client::new(&self.socket)?)
    }

    /// Number of learned and static addresses in the forwarding database.
    pub fn known_addresses(&self) -> anyhow::Result<u64> {
        let stats: Stats = self.client()?.fetch(Call::get(&["stats"]))?;
        Ok(stats.fdb_entries)
    }

    /// Connects a benchmark container to [`NETWORK`].
    pub fn connect(
        &self,
        lab: &mut Lab,
        index: usize,
        name: &str,
        setting: &Setting,
        options: &[&str],
    ) -> anyhow::Result<()> {
        self.add_container(lab, index, name, setting, &[&["--net", NETWORK], options].concat())
    }

    /// Turns a namespace of the lab into a container. A rootless daemon cannot adopt the existing namespace, so it runs a new
    /// container instead.
    pub fn add_container(
        &self,
        lab: &mut Lab,
        index: usize,
        name: &str,
        setting: &Setting,
        options: &[&str],
    ) -> anyhow::Result<()> {
        if !setting.is_rootless {
            let path = container(lab, index).path().display().to_string();
            return self.ctl(&[&["adopt", "--netns", &path, "--name", name], options].concat()).map(drop);
        }
        // A container outlives its daemon, so its command waits for the end of the lab.
        let volume = format!("--volume={}:/tmp/lock:ro", lab.lock_file().display());
        self.ctl(
            &[&["run", "-d", "--name", name, &volume], options, &["--", "flock", "/tmp/lock", "true"]]
                .concat(),
        )?;
        let pid = self.ctl(&["inspect", "--format", "{{.State.Pid}}", name])?;
        lab.namespaces[index] = Netns::of_process(pid.trim().parse()?);
        Ok(())
    }

    /// Adopts a namespace as a container with the given name and extra flags, and connects it to [`NETWORK`].
    pub fn adopt(&self, netns: &Netns, name: &str, options: &[&str]) -> anyhow::Result<()> {
        let path = netns.path().display().to_string();
        self.ctl(&[&["adopt", "--netns", &path, "--name", name, "--net", NETWORK][..], options].concat())?;
        Ok(())
    }
}

/// Returns the command line that runs vswitchd.
pub(super) fn daemon(dir: &Path, setting: &Setting) -> anyhow::Result<Vec<OsString>> {
    let program = own_program("vswitchd", setting)?;
    if setting.is_rootless { user::words(dir, &program) } else { Ok(vec![program.into()]) }
}

pub(super) fn set_up(
    lab: &mut Lab,
    dir: &Path,
    setting: &Setting,
    args: &[&str],
    options: &[&str],
) -> anyhow::Result<Parts> {
    let version = version(host(lab, 0), setting)?;
    let daemon = Daemon::with_network(host(lab, 0), dir, setting, args, options)?;
    for (index, name) in ["a", "b"].into_iter().enumerate() {
        daemon.control.connect(lab, index, name, setting, &[])?;
    }
    Ok(Parts { version, switch: vec![daemon.process], helpers: Vec::new() })
}

/// Version that vswitchd reports.
pub fn version(host: &Netns, setting: &Setting) -> anyhow::Result<Option<String>> {
    host.version(&own_program("vswitchd", setting)?)
}

pub(super) fn own_program(name: &str, setting: &Setting) -> anyhow::Result<PathBuf> {
    let path = setting.bin_dir.join(name);
    if path.is_file() {
        return Ok(path);
    }
    let dir = setting.bin_dir.display();
    Err(anyhow!(Unavailable(format!(
        "{name} is not in {dir}: build it, or give its directory with --bin-dir"
    ))))
}
