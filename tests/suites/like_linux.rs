//! A program cannot tell vswitch from the kernel's own networking.
//!
//! A seed determines a [`Scenario`]. Each of its steps runs once on the kernel's equivalent of a network and once on vswitch, and the
//! two [`Record`]s must be equal, except for the intended [`differences`].
//!
//! No step depends on timing: a burst is smaller than every queue on its path, and is received before the next one is sent. The test
//! and its daemons share one CPU. The kernel then keeps all packets in order, and a frame that takes a detour through a worker is
//! overtaken by the rest of its burst.
//!
//! Nothing happens to the hosts in these scenarios. Those of [`events`] restart daemons and containers, and change the hosts.

vswitch_needs::needs!(Root, Installed("tc"), Installed("ethtool"));

use std::time::{Duration, Instant};
use std::{env, thread};

use nix::sched::{CpuSet, sched_getcpu, sched_setaffinity};
use nix::unistd::Pid;
use vswitch_tests::wait::DEADLINE;

use record::Record;
use scenario::{Protocol, Scenario, Step};
use site::{Mode, Path, Site, Topology};

mod commands;
mod datagrams;
mod differences;
mod end;
mod events;
mod record;
mod scenario;
mod site;
mod socket;
mod streams;

/// Seeds of `make test-all`. The paths alternate between them, so a topology with several paths gets both link settings.
const FIXED_SEEDS: [u64; 2] = [0, 1];

/// Number of steps for each seed.
const STEPS: usize = 60;

/// Environment variable that replaces the fixed seeds, or sets the first seed of the soak test.
const SEED_VARIABLE: &str = "LINUX_SEED";

macro_rules! paths {
    ($($name:ident: $topology:ident $mode:ident,)*) => {
        const PATHS: &[Path] =
            &[$(Path { name: stringify!($name), topology: Topology::$topology, mode: Mode::$mode }),*];

        $(#[test] fn $name() { run_fixed_seed(path(stringify!($name))); })*
    };
}

paths! {
    bridge_as_root: Bridge Root,
    bridge_without_root: Bridge Rootless,
    bridge_with_taps: Bridge Taps,
    bridge_with_four_queues: Bridge FourQueues,
    wire_as_root: Wire Root,
    wire_without_root: Wire Rootless,
    wire_with_taps: Wire Taps,
    wire_with_four_workers: Wire FourQueues,
    overlay_as_root: Overlay Root,
    overlay_without_root: Overlay Rootless,
    overlay_with_four_queues: Overlay FourQueues,
    encrypted_as_root: Encrypted Root,
    encrypted_with_four_queues: Encrypted FourQueues,
    gateway_as_root: Gateway Root,
    gateway_without_root: Gateway Rootless,
    gateway_with_four_queues: Gateway FourQueues,
    published_as_root: Published Root,
    published_without_root: Published Rootless,
    published_with_four_queues: Published FourQueues,
    lan_as_root: Lan Root,
    attached_host_as_root: AttachedHost Root,
}

/// Covers the daemon's VXLAN device with GRO on. The fixed seed of `overlay_as_root` has a plain link, where the test turns it off.
#[test]
fn overlay_as_root_with_network_cards() {
    run(path("overlay_as_root"), FIXED_SEEDS[1], STEPS);
}

fn path(name: &str) -> Path {
    *PATHS.iter().find(|path| path.name == name).unwrap()
}

fn number_from(variable: &str) -> Option<u64> {
    let value = env::var(variable).ok()?;
    Some(value.parse().unwrap_or_else(|_| panic!("{variable} is not a number")))
}

/// Returns whether this run lists all steps that differ, instead of stopping at the first one.
fn is_survey() -> bool {
    env::var_os("LINUX_SURVEY").is_some()
}

/// Returns the time after which a packet counts as lost.
fn patience() -> Duration {
    if is_survey() { Duration::from_secs(1) } else { DEADLINE }
}

fn run_fixed_seed(path: Path) {
    let position = PATHS.iter().position(|other| other.name == path.name).unwrap();
    let seed = number_from(SEED_VARIABLE).unwrap_or(FIXED_SEEDS[position % FIXED_SEEDS.len()]);
    run(path, seed, STEPS);
}

/// Compares the paths that depend most on the kernel's version, with few enough steps for an emulated machine.
pub fn kernel_paths_match() {
    for name in ["bridge_as_root", "bridge_without_root"] {
        run(path(name), FIXED_SEEDS[0], STEPS / 3);
    }
}

/// Compares one scenario in a thread that stays on one CPU, as do all processes that it starts.
fn run(path: Path, seed: u64, steps: usize) {
    let comparison = thread::spawn(move || {
        let mut cpus = CpuSet::new();
        cpus.set(sched_getcpu().unwrap()).unwrap();
        sched_setaffinity(Pid::from_raw(0), &cpus).unwrap();
        compare(path, seed, steps);
    });

    let replay = format!("{SEED_VARIABLE}={seed} cargo test like_linux::{}", path.name);
    assert!(comparison.join().is_ok(), "seed {seed} failed as shown above; to replay: {replay}");
}

fn compare(path: Path, seed: u64, steps: usize) {
    let mut scenario = Scenario::new(seed, path.topology);
    let linux = Site::linux(path.topology, scenario.link);
    let vswitch = Site::vswitch(path, scenario.link);

    let mut differing_steps = 0;
    for number in 0..steps {
        let mut step = scenario.next_step();
        differences::adapt_step(path, &mut step);

        let [expected, actual] = [&linux, &vswitch].map(|site| {
            let mut record = perform(site, &step);
            differences::adapt_record(path, &step.flow, &mut record);
            record
        });
        assert!(!expected.has_timed_out, "step {number} fails on Linux itself: {step}\n{expected:?}");

        if let Some(difference) = expected.first_difference(&actual) {
            let orders = format!(
                "  messages that arrived next on Linux: {:?}, on vswitch: {:?}",
                expected.order_from_difference(&actual, &step.flow),
                actual.order_from_difference(&expected, &step.flow)
            );
            let report = format!("{}, seed {seed}, step {number}: {difference}\n{orders}\n{step}", path.name);
            assert!(is_survey(), "{report}\ndrops: {:?}", vswitch.drops());
            println!("{report}");
            differing_steps += 1;
        }
    }
    assert_eq!(differing_steps, 0, "drops: {:?}", vswitch.drops());
}

fn perform(site: &Site, step: &Step) -> Record {
    let mut record = Record::default();
    let before = site.counters();
    commands::run(site.container(), &step.commands_before, &mut record);

    let result = match step.flow.protocol {
        Protocol::Tcp => streams::run(site, &step.flow, &mut record),
        _ => datagrams::run(site, &step.flow, &mut record),
    };
    record.note("the flow", result);

    commands::run(site.container(), &step.commands_after, &mut record);
    let after = site.counters();
    record.failed_reassemblies = after.failed_reassemblies - before.failed_reassemblies;
    record.out_of_order_segments = after.out_of_order_segments - before.out_of_order_segments;
    record
}

/// Runs a new seed on each path in turn, for `SOAK_SECONDS`.
#[test]
#[ignore = "minutes: make soak"]
fn soak_new_seeds() {
    let first = number_from(SEED_VARIABLE).unwrap_or_else(|| rand::random::<u32>().into());
    let end = Instant::now() + Duration::from_secs(number_from("SOAK_SECONDS").unwrap_or(600));

    let mut seed = first;
    while Instant::now() < end {
        // The link settings repeat every few seeds, so each round starts with another path.
        let round = seed as usize / PATHS.len();
        run(PATHS[(seed as usize + round) % PATHS.len()], seed, STEPS);
        seed += 1;
    }
    println!("{} scenarios matched, starting with seed {first}", seed - first);
}
