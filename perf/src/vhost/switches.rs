//! Sets up each switch with two vhost-user ports, and connects testpmd to them.

use std::net::Ipv4Addr;
use std::path::Path;
use std::time::Duration;

use tempfile::TempDir;
use vswitch_proto::id::MacAddr;
use vswitch_tests::dpdk::Dpdk;

use super::Case;
use super::testpmd::{self, Frames, Generator};
use crate::lab::process::{self, Process, SHORT};
use crate::lab::{Lab, Netns};
use crate::peers::Setting;
use crate::peers::ovs::Ovs;
use crate::peers::vswitch::{self, Daemon, NETWORK};

/// The addresses of the two guests, which are in the subnet of [`NETWORK`].
pub const GUESTS: [(MacAddr, Ipv4Addr); 2] = [
    (MacAddr([2, 0, 0, 0, 0, 2]), Ipv4Addr::new(10, 99, 0, 2)),
    (MacAddr([2, 0, 0, 0, 0, 3]), Ipv4Addr::new(10, 99, 0, 3)),
];

const WITHOUT_HARDWARE: [&str; 2] = ["--no-pci", "--no-huge"];
const OVS_PROGRAM: &str = "usr/lib/openvswitch-switch-dpdk/ovs-vswitchd-dpdk";
/// Maximum number of attempts to pass a first frame, while the switch is still starting its ports.
const ATTEMPTS_MAX: usize = 5;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Switch {
    /// vswitch with one worker and otherwise its defaults, including port security
    Vswitch,
    /// Open vSwitch with DPDK, as a learning switch with one polling thread
    Ovs,
    /// DPDK's vhost driver in testpmd, which copies frames between two ports without switching
    Dpdk,
}

impl Switch {
    pub fn title(self) -> &'static str {
        match self {
            Switch::Vswitch => "vswitch",
            Switch::Ovs => "Open vSwitch with DPDK",
            Switch::Dpdk => "DPDK vhost driver",
        }
    }
}

/// The programs and CPUs that every switch is set up with.
#[derive(Debug)]
pub struct Setup {
    pub setting: Setting,
    pub dpdk: Dpdk,
    /// The CPUs of the generator and of the switch.
    pub cpus: [usize; 2],
}

/// A switch and its generator. The switch is suspended, except during [`Rig::circulate`].
#[derive(Debug)]
pub struct Rig {
    pub switch: Switch,
    pub version: Option<String>,
    // The fields are dropped in this order.
    generator: Generator,
    process: Process,
    _database: Option<Process>,
    _lab: Lab,
    _dir: TempDir,
}

/// A switch that is ready for the generator.
struct Started {
    process: Process,
    database: Option<Process>,
    version: Option<String>,
    /// The DPDK options that connect testpmd to the switch's ports.
    options: Vec<String>,
}

impl Rig {
    pub fn start(switch: Switch, setup: &Setup) -> anyhow::Result<Rig> {
        let dir = tempfile::Builder::new().prefix("vswitch-perf").tempdir()?;
        let lab = Lab::new(1, dir.path())?;
        let host = &lab.namespaces[0];
        let Started { process, database, version, options } = match switch {
            Switch::Vswitch => start_vswitch(host, dir.path(), setup),
            Switch::Ovs => start_ovs(host, dir.path(), setup),
            Switch::Dpdk => start_dpdk(host, dir.path(), setup),
        }?;
        let generator = Generator::start(host, dir.path(), setup, options)?;
        let mut rig = Rig { switch, version, generator, process, _database: database, _lab: lab, _dir: dir };
        rig.process.suspend()?;
        let frames = [0, 1].map(|from| Case::Small.frames(from));
        if (1..ATTEMPTS_MAX).all(|_| rig.circulate(&frames, Duration::ZERO).is_err()) {
            rig.circulate(&frames, Duration::ZERO)?;
        }
        Ok(rig)
    }

    /// Circulates frames through the switch, and returns the frames per second. Returns an error if a frame is lost or damaged.
    pub fn circulate(&mut self, frames: &Frames, duration: Duration) -> anyhow::Result<f64> {
        self.generator.load(frames)?;
        self.process.resume();
        let rate = self.generator.circulate(duration)?;
        let arrived = self.generator.unload(frames);
        self.process.suspend()?;
        arrived.map(|()| rate)
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        // A suspended switch could neither reply to the exiting generator nor exit itself.
        self.process.resume();
    }
}

fn start_vswitch(host: &Netns, dir: &Path, setup: &Setup) -> anyhow::Result<Started> {
    let args = ["--workers", "1", "--pin-cpus", &setup.cpus[1].to_string()];
    let daemon = Daemon::with_network(host, dir, &setup.setting, &args, &[])?;
    for (name, (mac, ip)) in ["a", "b"].into_iter().zip(GUESTS) {
        let (mac, ip) = (mac.to_string(), ip.to_string());
        daemon.control().ctl(&[
            "vm",
            "add",
            "--name",
            name,
            "--net",
            NETWORK,
            "--mac-address",
            &mac,
            "--ip",
            &ip,
        ])?;
    }
    let options = daemon.control().ctl(&["vm", "options", "--format", "dpdk", "a", "b"])?;
    let options = options.split_whitespace().map(String::from).collect();
    let version = vswitch::version(host, &setup.setting)?;
    Ok(Started { process: daemon.process, database: None, version, options })
}

fn start_ovs(host: &Netns, dir: &Path, setup: &Setup) -> anyhow::Result<Started> {
    let ovs = Ovs::new(host, dir)?;
    let database = ovs.start_database()?;
    let extra = [setup.dpdk.options(&[])?.join(" "), WITHOUT_HARDWARE.join(" ")].join(" ");
    let settings = [
        "dpdk-init=true".to_owned(),
        format!("dpdk-extra={extra} --legacy-mem -m 1536 -l {}", setup.cpus[0]),
        format!("pmd-cpu-mask={:x}{}", 1 << (setup.cpus[1] % 4), "0".repeat(setup.cpus[1] / 4)),
        "per-port-memory=true".to_owned(),
    ];
    ovs.vsctl(&["--no-wait", "init"])?;
    for setting in settings {
        ovs.vsctl(&["--no-wait", "set", "Open_vSwitch", ".", &format!("other_config:{setting}")])?;
    }
    let words = setup.dpdk.command(OVS_PROGRAM, dir);
    let command = |args: &[&str]| {
        let mut command = ovs.command(Path::new(&words[0]));
        command.args(&words[1..]).args(args);
        command
    };
    let version = process::run(command(&["--version"]), SHORT)?.lines().collect::<Vec<_>>().join(", ");
    let mut process = Process::start("ovs-vswitchd", command(&[&ovs.socket(), "--disable-system"]), dir)?;
    ovs.add_bridge(&mut process)?;
    for port in ["port0", "port1"] {
        ovs.vsctl(&["add-port", "br0", port, "--", "set", "interface", port, "type=dpdkvhostuser"])?;
    }
    Ok(Started { process, database: Some(database), version: Some(version), options: virtio_options(dir) })
}

fn start_dpdk(host: &Netns, dir: &Path, setup: &Setup) -> anyhow::Result<Started> {
    let devices = (0..2).map(|n| format!("--vdev=net_vhost{n},iface={}/port{n}", dir.display()));
    let options: Vec<String> = WITHOUT_HARDWARE.map(String::from).into_iter().chain(devices).collect();
    let mut process = testpmd::start(host, dir, setup, setup.cpus[1], &["net_vhost"], &options)?;
    testpmd::run(&mut process, &["start"])?;
    Ok(Started { process, database: None, version: None, options: virtio_options(dir) })
}

/// Returns options like those of `vswitchctl vm options`, for the sockets `port0` and `port1` in `dir`.
fn virtio_options(dir: &Path) -> Vec<String> {
    let device = |n: usize| {
        format!(
            "--vdev=net_virtio_user{n},path={}/port{n},mac={},queue_size=1024",
            dir.display(),
            GUESTS[n].0
        )
    };
    WITHOUT_HARDWARE.map(String::from).into_iter().chain([0, 1].map(device)).collect()
}
