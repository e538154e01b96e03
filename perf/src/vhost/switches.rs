//! Sets up each switch with its vhost-user ports, and connects the guests to them.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use anyhow::Context;
use tempfile::TempDir;
use vswitch_proto::id::MacAddr;
use vswitch_tests::dpdk::Dpdk;

use super::testpmd::{self, Generator, WARM_UP};
use super::{Case, hosts};
use crate::guests::{Format, Guests};
use crate::lab::process::{self, Process, SHORT};
use crate::lab::{Lab, Netns};
use crate::peers::Setting;
use crate::peers::ovs::Ovs;
use crate::peers::vswitch::{self, Daemon, NETWORK};
use crate::{closeness, machine};

/// The addresses of the guests, which are in the subnet of [`NETWORK`]. Most switches have only the first two.
pub const GUESTS: [(MacAddr, Ipv4Addr); 4] = [
    (MacAddr([2, 0, 0, 0, 0, 2]), Ipv4Addr::new(10, 99, 0, 2)),
    (MacAddr([2, 0, 0, 0, 0, 3]), Ipv4Addr::new(10, 99, 0, 3)),
    (MacAddr([2, 0, 0, 0, 0, 4]), Ipv4Addr::new(10, 99, 0, 4)),
    (MacAddr([2, 0, 0, 0, 0, 5]), Ipv4Addr::new(10, 99, 0, 5)),
];

const WITHOUT_HARDWARE: [&str; 2] = ["--no-pci", "--no-huge"];
const OVS_PROGRAM: &str = "usr/lib/openvswitch-switch-dpdk/ovs-vswitchd-dpdk";
const OVS_MEMORY_MIB: u64 = 1536;
/// Maximum number of attempts to pass a first frame, while the switch is still starting its ports.
const ATTEMPTS_MAX: usize = 5;
/// Largest [`crate::guests::Flood::late_share`] at which the switch still counts as the limit.
const LATE_SHARE_MAX: f64 = 0.25;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Switch {
    /// vswitch with one worker and otherwise its defaults, including port security
    Vswitch,
    /// Open vSwitch with DPDK, as a learning switch with one polling thread, packed rings, and huge pages if any are reserved
    Ovs,
    /// DPDK's vhost driver in testpmd, which copies frames between two ports without switching
    Dpdk,
    /// vswitch with four light guests, each of which sends to the three others
    FourGuests,
    /// ovs with the same four guests
    OvsFourGuests,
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
            Switch::FourGuests => "vswitch, four guests",
            Switch::OvsFourGuests => "Open vSwitch, four guests",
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

    /// Whether the switch is measured in this case. The light guests send only small frames.
    pub fn has(self, case: Case) -> bool {
        !self.has_four_guests() || matches!(case, Case::Small | Case::SmallFlows)
    }

    fn has_four_guests(self) -> bool {
        matches!(self, Switch::FourGuests | Switch::OvsFourGuests)
    }

    fn guests(self) -> usize {
        if self.has_four_guests() { 4 } else { 2 }
    }

    fn is_ovs(self) -> bool {
        matches!(self, Switch::Ovs | Switch::OvsFourGuests | Switch::OvsVxlan | Switch::OvsWire)
    }

    /// Returns the format of the guests' rings.
    fn format(self) -> Format {
        if self.is_ovs() { Format::Packed } else { Format::Split }
    }

    /// Whether the switch uses its CPU even when it is idle.
    fn polls(self) -> bool {
        self.is_ovs() || self == Switch::Dpdk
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

/// A switch and its guests. A switch that polls is suspended, except during [`Rig::sample`].
pub struct Rig {
    pub switch: Switch,
    pub version: Option<String>,
    // The fields are dropped in this order.
    load: Load,
    processes: Vec<Process>,
    _database: Option<Process>,
    _lab: Lab,
    _dir: TempDir,
}

/// The program that plays the guests.
enum Load {
    Testpmd(Generator),
    Light { guests: Guests, cpu: usize },
}

/// A switch that is ready for its guests.
pub struct Started {
    pub processes: Vec<Process>,
    pub database: Option<Process>,
    pub version: Option<String>,
    /// The vhost-user socket of each guest.
    pub sockets: Vec<PathBuf>,
}

impl Rig {
    pub fn start(switch: Switch, setup: &Setup) -> anyhow::Result<Rig> {
        let dir = tempfile::Builder::new().prefix("vswitch-perf").tempdir()?;
        // Two hosts, and a container for each.
        let lab = Lab::new(2, dir.path())?;
        let host = &lab.namespaces[0];
        let Started { processes, database, version, sockets } = match switch {
            Switch::Vswitch | Switch::FourGuests => start_vswitch(switch, host, dir.path(), setup),
            Switch::Dpdk => start_dpdk(host, dir.path(), setup),
            _ if switch.is_ovs() => start_ovs(switch, host, dir.path(), setup),
            _ => hosts::start_vswitch(switch, &lab, dir.path(), setup),
        }?;

        let load = if switch.has_four_guests() {
            Load::Light { guests: Guests::connect(&sockets, switch.format())?, cpu: setup.cpus[0] }
        } else {
            Load::Testpmd(Generator::start(
                host,
                dir.path(),
                setup,
                virtio_options(sockets, switch.format()),
            )?)
        };
        if switch == Switch::OvsFourGuests {
            wait_for_ovs_ports(&Ovs::new(host, dir.path())?, switch.guests())?;
        }

        let mut rig = Rig { switch, version, load, processes, _database: database, _lab: lab, _dir: dir };

        // The light guests cannot start over after a lost frame.
        let attempts = if switch.has_four_guests() { 1 } else { ATTEMPTS_MAX };
        if (1..attempts).all(|_| rig.sample(Case::Small, Duration::ZERO).is_err()) {
            rig.sample(Case::Small, Duration::ZERO)?;
        }

        Ok(rig)
    }

    /// Sends frames through the switch, and returns the frames per second. Returns an error if a frame is lost or damaged.
    pub fn sample(&mut self, case: Case, duration: Duration) -> anyhow::Result<f64> {
        let rate = match &mut self.load {
            Load::Testpmd(generator) => circulate(generator, &mut self.processes, case, duration),
            Load::Light { guests, cpu } => {
                self.processes.iter().for_each(Process::resume);
                flood(guests, *cpu, case, duration)
            }
        };

        if self.switch.polls() {
            self.processes.iter_mut().try_for_each(Process::suspend)?;
        }
        rate
    }
}

/// Takes a sample with testpmd, and returns the frames per second.
fn circulate(
    generator: &mut Generator,
    switch: &mut [Process],
    case: Case,
    duration: Duration,
) -> anyhow::Result<f64> {
    let frames = [case.frames(0), case.frames(1)];
    switch.iter_mut().try_for_each(Process::suspend)?;
    generator.load(&frames)?;
    switch.iter().for_each(Process::resume);

    let rate = generator.circulate(duration)?;
    generator.unload(&frames)?;
    Ok(rate)
}

/// Takes a sample with the light guests on a CPU of their own, and returns the frames per second.
fn flood(guests: &mut Guests, cpu: usize, case: Case, duration: Duration) -> anyhow::Result<f64> {
    guests.set_flows(if case == Case::SmallFlows { 1000 } else { 1 });

    let take = || {
        closeness::bind(cpu)?;
        guests.flood(WARM_UP)?;
        guests.flood(duration)
    };
    let flood = thread::scope(|scope| scope.spawn(take).join().expect("the guests do not panic"))?;

    if flood.late_share > LATE_SHARE_MAX {
        eprintln!(
            "warning: the guests may have limited the rate; {:.0}% of their frames found an empty ring",
            100.0 * flood.late_share
        );
    }
    Ok(flood.frames_per_s)
}

impl Drop for Rig {
    fn drop(&mut self) {
        // A suspended switch could neither reply to the exiting generator nor exit itself.
        self.processes.iter_mut().for_each(|process| process.resume());
    }
}

fn start_vswitch(switch: Switch, host: &Netns, dir: &Path, setup: &Setup) -> anyhow::Result<Started> {
    let args = ["--workers", "1", "--pin-cpus", &setup.cpus[1].to_string()];
    let daemon = Daemon::with_network(host, dir, &setup.setting, &args, &[])?;
    let sockets = add_guest_sockets(&vec![&daemon; switch.guests()], true)?;
    let version = vswitch::version(host, &setup.setting)?;
    Ok(Started { processes: vec![daemon.process], database: None, version, sockets })
}

/// Adds one guest to each daemon, and returns the paths of their vhost-user sockets.
pub fn add_guest_sockets(daemons: &[&Daemon], has_addresses: bool) -> anyhow::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for ((name, (mac, ip)), daemon) in ["a", "b", "c", "d"].into_iter().zip(GUESTS).zip(daemons) {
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
    if matches!(switch, Switch::Ovs | Switch::OvsFourGuests) {
        for (n, (mac, _)) in GUESTS[..switch.guests()].iter().enumerate() {
            ovs.add_port("br0", &format!("port{n}"), "type=dpdkvhostuser")?;
            // A flooded frame would reach the wrong guests.
            ovs.appctl(&format!("fdb/add br0 port{n} 0 {mac}"))?;
        }
    } else {
        hosts::configure_ovs(&ovs, host, switch == Switch::OvsVxlan)?;
    }

    let sockets = sockets(dir, switch.guests());
    Ok(Started { processes: vec![process], database: Some(database), version: Some(version), sockets })
}

/// Waits until Open vSwitch has started the ports of connected guests. Until then, it drops the frames for them.
fn wait_for_ovs_ports(ovs: &Ovs<'_>, count: usize) -> anyhow::Result<()> {
    for n in 0..count {
        ovs.vsctl(&["wait-until", "interface", &format!("port{n}"), "link_state=up"])?;
    }
    Ok(())
}

fn start_dpdk(host: &Netns, dir: &Path, setup: &Setup) -> anyhow::Result<Started> {
    let devices = (0..2).map(|n| format!("--vdev=net_vhost{n},iface={}/port{n}", dir.display()));
    let options: Vec<String> = WITHOUT_HARDWARE.map(String::from).into_iter().chain(devices).collect();
    let mut process = testpmd::start(host, dir, setup, setup.cpus[1], &["net_vhost"], &options)?;
    testpmd::run(&mut process, &["start"])?;
    Ok(Started { processes: vec![process], database: None, version: None, sockets: sockets(dir, 2) })
}

fn sockets(dir: &Path, count: usize) -> Vec<PathBuf> {
    Vec::from_iter((0..count).map(|n| dir.join(format!("port{n}"))))
}

/// Returns options like those of `vswitchctl vm options`, for the sockets of the two guests.
fn virtio_options(sockets: Vec<PathBuf>, format: Format) -> Vec<String> {
    let more = if format == Format::Packed { ",packed_vq=1" } else { "" };
    let device = |(n, path): (usize, PathBuf)| {
        format!("--vdev=net_virtio_user{n},path={},mac={},queue_size=1024{more}", path.display(), GUESTS[n].0)
    };
    WITHOUT_HARDWARE
        .map(String::from)
        .into_iter()
        .chain(sockets.into_iter().enumerate().map(device))
        .collect()
}
