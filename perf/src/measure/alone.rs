//! Measurements that apply only to vswitch: the time to connect a container, and scaling with ports and MAC addresses.

use std::time::Duration;

use anyhow::{Context, ensure};
use tempfile::TempDir;

use super::rate::{self, Load};
use crate::closeness::Taking;
use crate::lab::Lab;
use crate::lab::process::{Process, SHORT};
use crate::machine::{kernel_memory_kib, process_cpu_s, process_rss_kib};
use crate::metric::Metric;
use crate::peers::vswitch::Daemon;
use crate::peers::{PeerKind, Setting, Station, TAP, VETH};
use crate::probe::ping::{FirstAnswer, monotonic_s};
use crate::results::{Key, Samples, Suite};
use crate::stop::{self, Stopped};

const CONNECT_REPEATS: usize = 20;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const PORTS: usize = 500;
/// Number of ports over which the creation time is averaged.
const PORTS_STEP: usize = 100;
/// Duration of the idle CPU usage measurement.
const IDLE: Duration = Duration::from_secs(5);
const PORT_SIZES: [usize; 4] = [2, 16, 128, 512];
const MAC_SIZES: [u32; 4] = [1, 100, 10_000, 100_000];
const RATE_SECONDS: f64 = super::SAMPLE.as_secs_f64();
/// Number of samples at each size.
const RATE_REPEATS: usize = 3;

/// A vswitch-only measurement, which starts its own daemon and namespaces.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Alone {
    Connect,
    Ports,
    PortScale,
    MacScale,
}

impl Alone {
    pub fn of_suite(suite: Suite) -> &'static [Alone] {
        match suite {
            Suite::Quick => &[Alone::Connect, Alone::Ports],
            Suite::Full => &[Alone::Connect, Alone::Ports, Alone::PortScale, Alone::MacScale],
        }
    }

    pub const fn title(self) -> &'static str {
        match self {
            Alone::Connect => "connect to first answer",
            Alone::Ports => "500 ports",
            Alone::PortScale => "port scale",
            Alone::MacScale => "address scale",
        }
    }

    /// Takes the measurement. Connection time and per-port cost are measured for each variant in `vswitches`.
    pub fn take(self, vswitches: &[PeerKind], setting: &Setting, taking: &mut Taking) -> anyhow::Result<()> {
        let samples = &mut taking.samples;
        match self {
            Alone::Connect => vswitches.iter().try_for_each(|&kind| connect(kind, setting, samples)),
            Alone::Ports => vswitches.iter().try_for_each(|&kind| ports(kind, setting, samples)),
            Alone::PortScale => port_scale(setting, taking),
            Alone::MacScale => mac_scale(setting, taking),
        }
    }
}

/// A daemon, and the namespaces that it can adopt as containers.
struct Bench {
    daemon: Daemon,
    adopted: usize,
    // Fields are dropped in this order: the daemon, the namespaces, the files.
    lab: Lab,
    _dir: TempDir,
}

impl Bench {
    fn new(containers: usize, setting: &Setting, args: &[&str]) -> anyhow::Result<Bench> {
        let dir = tempfile::Builder::new().prefix("vswitch-perf-").tempdir()?;
        let lab = Lab::new(containers + 1, dir.path())?;
        let host = &lab.namespaces[containers];
        let daemon = Daemon::with_network(host, dir.path(), setting, args, &[])?;
        Ok(Bench { daemon, adopted: 0, lab, _dir: dir })
    }

    /// Adopts namespaces until there are `count` containers.
    fn grow_to(&mut self, count: usize) -> anyhow::Result<()> {
        while self.adopted < count {
            let name = format!("c{}", self.adopted);
            self.daemon.control().adopt(&self.lab.namespaces[self.adopted], &name, &[])?;
            self.adopted += 1;
        }
        Ok(())
    }

    fn station(&self, index: usize) -> anyhow::Result<Station> {
        Station::of(&self.lab.namespaces[index])
    }

    fn cpu_s(&self) -> anyhow::Result<f64> {
        process_cpu_s(self.daemon.process.pid())
    }

    fn rss_kib(&self) -> anyhow::Result<f64> {
        Ok(process_rss_kib(self.daemon.process.pid())? as f64)
    }
}

fn add_at(samples: &mut Samples, metric: Metric, at: usize, value: f64) {
    samples.add_at(Key { metric, peer: PeerKind::Vswitch, at: Some(at as u64) }, value);
}

/// Returns the vswitchd flag that selects the interface type for `kind`.
fn interfaces_of(kind: PeerKind) -> &'static [&'static str] {
    if kind == PeerKind::VswitchVeth { &VETH } else { &TAP }
}

/// Measures the time from `network connect` to the container's first ping reply on the new network.
fn connect(kind: PeerKind, setting: &Setting, samples: &mut Samples) -> anyhow::Result<()> {
    const SECOND: &str = "second";
    let mut bench = Bench::new(2, setting, interfaces_of(kind))?;
    bench.grow_to(2)?;

    let control = bench.daemon.control().clone();
    control.ctl(&["network", "create", "--subnet", "10.98.0.0/16", SECOND])?;
    control.ctl(&["network", "connect", SECOND, "c1"])?;

    let other = Station::of_interface(&bench.lab.namespaces[1], "eth1")?;
    let from = &bench.lab.namespaces[0];
    for _ in 0..CONNECT_REPEATS {
        let mut command = from.rig();
        command.args(["ping", "--first", "--to", &other.ip.to_string()]);
        command.args(["--seconds", &CONNECT_TIMEOUT.as_secs_f64().to_string()]);
        let pings = Process::start("the ping probe", command, bench._dir.path())?;

        let start_s = monotonic_s()?;
        control.ctl(&["network", "connect", SECOND, "c0"])?;

        let text = pings.finish(CONNECT_TIMEOUT + SHORT)?;
        let first: FirstAnswer =
            serde_json::from_str(&text).context("cannot parse the report of the ping probe")?;
        // Reject a reply that arrived through the first network's gateway.
        ensure!(first.at_s > start_s, "{} replied before the network was connected", other.ip);

        samples.add(kind, Metric::Connect, (first.at_s - start_s) * 1e3);
        control.ctl(&["network", "disconnect", SECOND, "c0"])?;
    }

    Ok(())
}

fn ports(kind: PeerKind, setting: &Setting, samples: &mut Samples) -> anyhow::Result<()> {
    let mut bench = Bench::new(PORTS, setting, interfaces_of(kind))?;
    let before_kib = bench.rss_kib()?;
    let before_kernel_kib = kernel_memory_kib()?;

    for count in (PORTS_STEP..=PORTS).step_by(PORTS_STEP) {
        let start_s = monotonic_s()?;
        bench.grow_to(count)?;
        let elapsed_ms = (monotonic_s()? - start_s) * 1e3;

        let mut add =
            |metric, value| samples.add_at(Key { metric, peer: kind, at: Some(count as u64) }, value);
        add(Metric::PortCreate, elapsed_ms / PORTS_STEP as f64);

        let switch_kib = bench.rss_kib()? - before_kib;
        let kernel_kib = kernel_memory_kib()? - before_kernel_kib;
        add(Metric::PortMemory, switch_kib / count as f64);
        add(Metric::PortMemoryAll, (switch_kib + kernel_kib) / count as f64);
    }

    let before_s = bench.cpu_s()?;
    stop::sleep(IDLE)?;
    let idle_percent = (bench.cpu_s()? - before_s) / IDLE.as_secs_f64() * 100.0;
    samples.add_at(Key { metric: Metric::PortsIdle, peer: kind, at: Some(PORTS as u64) }, idle_percent);

    let first = bench.station(0)?;
    let last = bench.station(PORTS - 1)?;
    first.reach(&last, CONNECT_TIMEOUT).context("the first and the last port cannot reach each other")
}

/// Setup for one size in a scaling measurement, with its own daemon.
struct Stage {
    size: usize,
    bench: Bench,
    from: Station,
    to: Vec<Station>,
}

/// Measures every size in every round, so that drift in the machine's speed affects all sizes equally.
///
/// A size that fails is skipped in later rounds, and the first error is returned at the end.
fn in_rounds(
    stages: impl Iterator<Item = anyhow::Result<Stage>>,
    taking: &mut Taking,
    measure: impl Fn(&Stage, &mut Samples) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut failure = None;
    let mut note = |error: anyhow::Error| {
        if error.is::<Stopped>() {
            return Err(error);
        }
        failure.get_or_insert(error);
        Ok(())
    };

    let mut left = Vec::new();
    for stage in stages {
        match stage {
            Ok(stage) => left.push(stage),
            Err(error) => note(error)?,
        }
    }

    for _ in 0..RATE_REPEATS {
        for stage in std::mem::take(&mut left) {
            match taking.take(|samples| measure(&stage, samples)) {
                Ok(()) => left.push(stage),
                Err(error) => note(error)?,
            }
        }
    }

    failure.map_or(Ok(()), Err)
}

/// Sets up a switch with `size` ports, of which the first two exchange frames.
fn two_of(size: usize, setting: &Setting) -> anyhow::Result<Stage> {
    let mut bench = Bench::new(size, setting, &TAP)?;
    bench.grow_to(size)?;
    let from = bench.station(0)?;
    let to = bench.station(1)?;
    from.reach(&to, CONNECT_TIMEOUT)?;
    Ok(Stage { size, bench, from, to: vec![to] })
}

/// Measures traffic between two ports while all others are idle.
fn port_scale(setting: &Setting, taking: &mut Taking) -> anyhow::Result<()> {
    let stages = PORT_SIZES.iter().map(|&size| two_of(size, setting));
    in_rounds(stages, taking, |stage, samples| {
        let (rate, cpu) = rate_and_cpu(stage, Vec::new())?;
        add_at(samples, Metric::PortsRate, stage.size, rate);
        add_at(samples, Metric::PortsCpu, stage.size, cpu);
        Ok(())
    })
}

/// Measures the frame rate to many MAC addresses, which are spread over enough ports to stay within the per-port limit.
fn mac_scale(setting: &Setting, taking: &mut Taking) -> anyhow::Result<()> {
    let stages = MAC_SIZES.iter().map(|&size| taught(size, setting));
    in_rounds(stages, taking, |stage, samples| {
        let extra = vec![String::from("--destinations"), stage.size.to_string()];
        let (rate, cpu) = rate_and_cpu(stage, extra)?;
        add_at(samples, Metric::MacsRate, stage.size, rate);
        add_at(samples, Metric::MacsCpu, stage.size, cpu);
        Ok(())
    })
}

/// Sets up a switch that has learned `size` addresses.
fn taught(size: u32, setting: &Setting) -> anyhow::Result<Stage> {
    // Prevent aging while other sizes are measured.
    const ARGS: [&str; 6] = [TAP[0], TAP[1], "--fdb-capacity", "131072", "--fdb-ageing-s", "86400"];
    let ports = size.div_ceil(MACS_PER_PORT) as usize;
    let mut bench = Bench::new(1 + ports, setting, &ARGS)?;
    bench.grow_to(1 + ports)?;
    let from = bench.station(0)?;
    let to = (1..=ports).map(|at| bench.station(at)).collect::<anyhow::Result<Vec<Station>>>()?;
    for (port, receiver) in to.iter().enumerate() {
        let first = port as u32 * MACS_PER_PORT;
        teach(receiver, &from, first..size.min(first + MACS_PER_PORT))?;
    }
    let known = bench.daemon.control().known_addresses()?;
    ensure!(known >= u64::from(size), "the switch knows only {known} of {size} addresses");
    Ok(Stage { size: size as usize, bench, from, to })
}

/// Number of addresses behind one port, below vswitch's default limit.
const MACS_PER_PORT: u32 = 4000;
/// Frame rate low enough for the switch to learn every source address.
const TEACHING_RATE: f64 = 20_000.0;

/// Makes the switch learn a range of MAC addresses by sending two frames from each.
fn teach(from: &Station, to: &Station, addresses: std::ops::Range<u32>) -> anyhow::Result<()> {
    let count = addresses.len();
    let load = Load {
        seconds: 0.01 + count as f64 * 2.0 / TEACHING_RATE,
        frames_per_s: Some(TEACHING_RATE),
        extra: ["--sources", &count.to_string(), "--number-from", &addresses.start.to_string()]
            .map(str::to_owned)
            .to_vec(),
    };
    rate::send(from, to, &load)?;
    Ok(())
}

/// Returns the received rate in million frames per second, and the switch's CPU seconds per million
/// frames.
fn rate_and_cpu(stage: &Stage, extra: Vec<String>) -> anyhow::Result<(f64, f64)> {
    let before_s = stage.bench.cpu_s()?;
    let load = Load { seconds: RATE_SECONDS, frames_per_s: None, extra };
    let arrived = rate::send_to_any(&stage.from, &stage.to, &load)?;
    let used_s = stage.bench.cpu_s()? - before_s;
    Ok((arrived.frames_per_s() / 1e6, used_s / (arrived.received as f64 / 1e6)))
}
