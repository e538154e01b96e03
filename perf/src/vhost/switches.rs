//! Sets up each switch with two vhost-user ports, and connects testpmd to them.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use tempfile::TempDir;
use vswitch_proto::id::MacAddr;
use vswitch_tests::dpdk::Dpdk;

use super::testpmd::{self, Frames, Generator};
use super::{Case, hosts};
use crate::lab::process::{self, Process, SHORT};
use crate::lab::{Lab, Netns};
use crate::machine;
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
const OVS_MEMORY_MIB: u64 = 1536;
/// Maximum number of attempts to pass a first frame, while the switch is still starting its ports.
const ATTEMPTS_MAX: usize = 5;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Switch {
    /// vswitch with one worker and otherwise its defaults, including port security
    Vswitch,
    /// Open vSwitch with DPDK, as a learning switch with one polling thread, packed rings, and huge pages if any are reserved
    Ovs,
    /// DPDK's vhost driver in testpmd, which copies frames between two ports without switching
    Dpdk,
    /// vswitch on two hosts with an overlay network
    Vxlan,
    /// vxlan with `--ports tap`
    VxlanTap,
    /// vxlan in rootless mode
    VxlanRootless,
    /// vxlan with the programs of --before
    VxlanBefore,
    /// vxlan-rootless with the programs of --before
    VxlanRootlessBefore,
    /// vswitch on two hosts with an encrypted network
    Encrypted,
    /// encrypted in rootless mode
    EncryptedRootless,
    /// encrypted with the programs of --before
    EncryptedBefore,
    /// Open vSwitch with DPDK on two hosts, with VXLAN through AF_XDP
    OvsVxlan,
    /// vswitch on two hosts, each with a wire from its guest to its interface
    Wire,
    /// wire with AF_XDP
    WireXdp,
    /// Open vSwitch with DPDK on two hosts, each with a bridge of its guest and its interface, through AF_XDP
    OvsWire,
}

impl Switch {
    pub fn title(self) -> &'static str {
        match self {
            Switch::Vswitch => "vswitch",
            Switch::Ovs => "Open vSwitch with DPDK",
            Switch::Dpdk => "DPDK vhost driver",
            Switch::Vxlan => "VXLAN",
            Switch::VxlanTap => "VXLAN with `--ports tap`",
            Switch::VxlanRootless => "Rootless VXLAN",
            Switch::VxlanBefore => "VXLAN of the other version",
            Switch::VxlanRootlessBefore => "Rootless VXLAN of the other version",
            Switch::Encrypted => "Encrypted",
            Switch::EncryptedRootless => "Rootless encrypted",
            Switch::EncryptedBefore => "Encrypted of the other version",
            Switch::OvsVxlan => "Open vSwitch with VXLAN",
            Switch::Wire => "Wire to an interface",
            Switch::WireXdp => "Wire with AF_XDP",
            Switch::OvsWire => "Open vSwitch without a tunnel",
        }
    }

    pub fn is_before(self) -> bool {
        matches!(self, Switch::VxlanBefore | Switch::VxlanRootlessBefore | Switch::EncryptedBefore)
    }

    /// Whether the switch uses its CPU even when it is idle.
    fn polls(self) -> bool {
        matches!(self, Switch::Ovs | Switch::Dpdk | Switch::OvsVxlan | Switch::OvsWire)
    }
}

/// The programs and CPUs that every switch is set up with.
#[derive(Debug)]
pub struct Setup {
    pub setting: Setting,
    /// The setting with another version's programs, if any.
    pub before: Option<Setting>,
    pub dpdk: Dpdk,
    /// The CPUs of the generator and of the switch.
    pub cpus: [usize; 2],
}

/// A switch and its generator. A switch that polls is suspended, except during [`Rig::circulate`].
#[derive(Debug)]
pub struct Rig {
    pub switch: Switch,
    pub version: Option<String>,
    // The fields are dropped in this order.
    generator: Generator,
    processes: Vec<Process>,
    _database: Option<Process>,
    _lab: Lab,
    _dir: TempDir,
}

/// A switch that is ready for the generator.
pub struct Started {
    pub processes: Vec<Process>,
    pub database: Option<Process>,
    pub version: Option<String>,
    /// The DPDK options that connect testpmd to the switch's ports.
    pub options: Vec<String>,
}

impl Rig {
    pub fn start(switch: Switch, setup: &Setup) -> anyhow::Result<Rig> {
        let dir = tempfile::Builder::new().prefix("vswitch-perf").tempdir()?;
        let lab = Lab::new(2, dir.path())?;
        let host = &lab.namespaces[0];
        let Started { processes, database, version, options } = match switch {
            Switch::Vswitch => start_vswitch(host, dir.path(), setup),
            Switch::Ovs | Switch::OvsVxlan | Switch::OvsWire => start_ovs(switch, host, dir.path(), setup),
            Switch::Dpdk => start_dpdk(host, dir.path(), setup),
            _ => hosts::start_vswitch(switch, &lab, dir.path(), setup),
        }?;

        let generator = Generator::start(host, dir.path(), setup, options)?;
        let mut rig =
            Rig { switch, version, generator, processes, _database: database, _lab: lab, _dir: dir };

        let frames = [0, 1].map(|from| Case::Small.frames(from));
        if (1..ATTEMPTS_MAX).all(|_| rig.circulate(&frames, Duration::ZERO).is_err()) {
            rig.circulate(&frames, Duration::ZERO)?;
        }

        Ok(rig)
    }

    /// Circulates frames through the switch, and returns the frames per second. Returns an error if a frame is lost or damaged.
    pub fn circulate(&mut self, frames: &Frames, duration: Duration) -> anyhow::Result<f64> {
        self.processes.iter_mut().try_for_each(Process::suspend)?;
        self.generator.load(frames)?;
        self.processes.iter_mut().for_each(|process| process.resume());
        let rate = self.generator.circulate(duration)?;
        let arrived = self.generator.unload(frames);
        if self.switch.polls() {
            self.processes.iter_mut().try_for_each(Process::suspend)?;
        }
        arrived.map(|()| rate)
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        // A suspended switch could neither reply to the exiting generator nor exit itself.
        self.processes.iter_mut().for_each(|process| process.resume());
    }
}

fn start_vswitch(host: &Netns, dir: &Path, setup: &Setup) -> anyhow::Result<Started> {
    let args = ["--workers", "1", "--pin-cpus", &setup.cpus[1].to_string()];
    let daemon = Daemon::with_network(host, dir, &setup.setting, &args, &[])?;
    let options = add_guests([&daemon, &daemon], true)?;
    let version = vswitch::version(host, &setup.setting)?;
    Ok(Started { processes: vec![daemon.process], database: None, version, options })
}

/// Adds one guest to each daemon, and returns the DPDK options that connect to them.
pub fn add_guests(daemons: [&Daemon; 2], has_addresses: bool) -> anyhow::Result<Vec<String>> {
    Ok(virtio_options(add_guest_sockets(daemons, has_addresses)?, ""))
}

/// Adds one guest to each daemon, and returns the paths of their vhost-user sockets.
pub fn add_guest_sockets(daemons: [&Daemon; 2], has_addresses: bool) -> anyhow::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for ((name, (mac, ip)), daemon) in ["a", "b"].into_iter().zip(GUESTS).zip(daemons) {
        let mac = format!("--mac-address={mac}");
        let ip = format!("--ip={ip}");
        let add = ["vm", "add", "--name", name, "--net", NETWORK, &mac, &ip];
        daemon.control().ctl(&add[..add.len() - usize::from(!has_addresses)])?;
        let options = daemon.control().ctl(&["vm", "options", "--format", "dpdk", name])?;
        let path = options.split([',', ' ']).find_map(|option| option.strip_prefix("path="));
        paths.push(PathBuf::from(path.context("`vm options` names no socket")?));
    }
    Ok(paths)
}

fn start_ovs(switch: Switch, host: &Netns, dir: &Path, setup: &Setup) -> anyhow::Result<Started> {
    let ovs = Ovs::new(host, dir)?;
    let database = ovs.start_database()?;

    let has_huge_pages = machine::free_huge_pages_mib()? >= OVS_MEMORY_MIB;
    let memory = if has_huge_pages { "--in-memory --iova-mode=va" } else { "--no-huge --legacy-mem" };
    let extra = setup.dpdk.options(&[])?.join(" ");
    let settings = [
        "dpdk-init=true".to_owned(),
        format!("dpdk-extra={extra} --no-pci {memory} -m {OVS_MEMORY_MIB} -l {}", setup.cpus[0]),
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
    let version = format!("{version}, {} huge pages", if has_huge_pages { "with" } else { "without" });

    let control = format!("--unixctl={}/control", dir.display());
    let mut command = command(&[&ovs.socket(), "--disable-system", "--disable-system-route", &control]);
    command
        .env("LIBXDP_OBJECT_PATH", setup.dpdk.libraries("usr/lib").join("bpf"))
        .env("LIBXDP_SKIP_DISPATCHER", "1");
    let mut process = Process::start("ovs-vswitchd", command, dir)?;

    ovs.add_bridge(&mut process)?;
    if switch == Switch::Ovs {
        (0..2).try_for_each(|n| ovs.add_port("br0", &format!("port{n}"), "type=dpdkvhostuser"))?;
    } else {
        hosts::configure_ovs(&ovs, host, switch == Switch::OvsVxlan)?;
    }

    let options = virtio_options(sockets(dir), ",packed_vq=1");
    Ok(Started { processes: vec![process], database: Some(database), version: Some(version), options })
}

fn start_dpdk(host: &Netns, dir: &Path, setup: &Setup) -> anyhow::Result<Started> {
    let devices = (0..2).map(|n| format!("--vdev=net_vhost{n},iface={}/port{n}", dir.display()));
    let options: Vec<String> = WITHOUT_HARDWARE.map(String::from).into_iter().chain(devices).collect();
    let mut process = testpmd::start(host, dir, setup, setup.cpus[1], &["net_vhost"], &options)?;
    testpmd::run(&mut process, &["start"])?;
    Ok(Started {
        processes: vec![process],
        database: None,
        version: None,
        options: virtio_options(sockets(dir), ""),
    })
}

fn sockets(dir: &Path) -> Vec<PathBuf> {
    vec![dir.join("port0"), dir.join("port1")]
}

/// Returns options like those of `vswitchctl vm options`, for the sockets of the two guests. `more` is appended to each device.
fn virtio_options(sockets: Vec<PathBuf>, more: &str) -> Vec<String> {
    let device = |(n, path): (usize, PathBuf)| {
        format!("--vdev=net_virtio_user{n},path={},mac={},queue_size=1024{more}", path.display(), GUESTS[n].0)
    };
    WITHOUT_HARDWARE
        .map(String::from)
        .into_iter()
        .chain(sockets.into_iter().enumerate().map(device))
        .collect()
}
