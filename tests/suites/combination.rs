//! The combination test: three real daemons get random commands over all features, mixed with faults.
//!
//! A seed determines the hosts and a script of several rounds. Each round has commands, a fault with more commands during it, and
//! then the healing. After the healing, the system must agree with a simple model. In the last but one round, one host leaves by
//! force and is locked out. It then is behind NAT, needs a relay to reach a voter, and sees the cluster lose its quorum. In the last round,
//! two hosts are behind NAT, and their relay fails. Then everything is removed.
//!
//! | module | content |
//! | --- | --- |
//! | [`hosts`] | the variants of hosts, and how to set them up |
//! | [`model`] | the networks and containers that must exist, and who must reach whom |
//! | [`commands`] | each command's preconditions, its effect on the model, and its command line |
//! | [`faults`] | signals and partitions |
//! | [`script`] | the generator, which turns a seed into steps without looking at the system |
//! | [`coverage`] | the features that a script uses |
//! | [`world`] | the real machines, on which the steps run |
//! | [`guest`] | the network card of a guest on a stream socket |
//! | [`rig`] | a wire to an interface with AF_XDP |
//! | [`vm`] | a real guest of `vm run` |
//! | [`probes`] | servers and clients in the containers' namespaces |
//! | [`checks`] | the comparison of the world with the model |
//!
//! After each round, every acknowledged change must be present, no address may be held twice, and interfaces that no command touched
//! must be unchanged. Exactly the right pairs must reach each other with packets of the full MTU, names and published ports must work,
//! and nothing from an encrypted network may be visible between the hosts. `verify` and `doctor` must report nothing.
//! A container must have no power over the fabric. While a host is down, the others must avoid its replicas.
//!
//! To add a feature, record it in the model, add a [`commands::Command`], give it a weight in [`script`], and check its promises
//! in [`checks`]. The compiler lists the other places. `docs/testing.md` explains how to replay a seed.

use std::collections::BTreeSet;
use std::env;
use std::time::{Duration, Instant};

use faults::Fault;
use script::{Script, Step};
use world::World;

mod checks;
mod commands;
mod coverage;
mod faults;
pub mod guest;
mod hosts;
mod model;
pub mod probes;
mod rig;
mod script;
mod vm;
mod world;

/// Seeds that `make test-all` runs. The second one has rootless daemons.
const FIXED_SEEDS: [u64; 2] = [37_888, 67];

/// Environment variable that replaces the first fixed seed, or sets the first seed of the soak test.
const SEED_VARIABLE: &str = "COMBINATION_SEED";

fn number_from(variable: &str) -> Option<u64> {
    env::var(variable)
        .ok()
        .map(|value| value.parse().unwrap_or_else(|_| panic!("{variable} is not a number")))
}

/// The steps that have begun. They are printed again if the test fails.
struct Transcript {
    seed: u64,
    lines: Vec<String>,
}

impl Transcript {
    fn add(&mut self, line: String) {
        println!("{line}");
        self.lines.push(line);
    }
}

impl Drop for Transcript {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let Transcript { seed, lines } = self;
            eprintln!("--- the last of these steps failed\n{}", lines.join("\n"));
            eprintln!(
                "--- to replay: {SEED_VARIABLE}={seed} cargo test --workspace --test suites combination::all"
            );
        }
    }
}

fn run(seed: u64) {
    let script = Script::generate(seed, hosts::is_real_root());
    // The transcript is dropped last, so that it is printed after the daemons' logs.
    let mut transcript = Transcript { seed, lines: Vec::new() };
    transcript.add(format!("seed {seed}\n{}", script.hosts));
    let mut world = World::start(script.hosts);
    let killed = script.steps.iter().find_map(|step| match step {
        Step::Inject(Fault::Kill(host)) => Some(*host),
        _ => None,
    });
    world.vm = killed.and_then(|host| vm::Vm::boot(host, world.lab(host)));
    let start = Instant::now();
    for step in &script.steps {
        transcript.add(format!("{:6.1} s  {}", start.elapsed().as_secs_f32(), step.describe(&world.model)));
        world.perform(step);
    }
    transcript.add("check that nothing is left".into());
    if let Some((host, rig)) = world.rig.take() {
        rig.remove(world.lab(host));
    }
    if let Some(vm) = &world.vm {
        vm::Vm::remove(world.lab(vm.host));
    }
    checks::nothing_is_left(&world);
}

#[test]
fn all_features_work_together() {
    run(number_from(SEED_VARIABLE).unwrap_or(FIXED_SEEDS[0]));
}

#[test]
fn rootless_daemons_work_with_the_others() {
    vswitch_needs::Need::Root.require();
    run(FIXED_SEEDS[1]);
}

/// A change to the generator changes what the fixed seeds do, so this test searches for a new seed if necessary. The search takes a
/// few minutes.
#[test]
fn the_fixed_seeds_use_every_feature() {
    let features = |seed| coverage::features(&Script::generate(seed, true));
    let (rootless, others): (BTreeSet<String>, _) =
        (0..20).flat_map(features).partition(|feature| feature.starts_with("rootless"));
    for (fixed, all) in FIXED_SEEDS.into_iter().zip([others, rootless]) {
        let missing = |seed| all.difference(&features(seed)).cloned().collect::<Vec<_>>();
        if !missing(fixed).is_empty() {
            let seeds = (fixed % 2..100_000).step_by(2);
            let complete = seeds.clone().find(|seed| missing(*seed).is_empty());
            let best = complete.or_else(|| seeds.min_by_key(|seed| missing(*seed).len())).unwrap();
            panic!(
                "seed {fixed} lacks {:?}; try seed {best}, which lacks {:?}",
                missing(fixed),
                missing(best)
            );
        }
    }
}

/// Runs consecutive seeds for `SOAK_SECONDS`, starting with a random one.
#[test]
#[ignore = "minutes: make soak"]
fn soak_new_seeds() {
    let first = number_from(SEED_VARIABLE).unwrap_or_else(|| rand::random::<u32>().into());
    let (start, duration) = (Instant::now(), Duration::from_secs(number_from("SOAK_SECONDS").unwrap_or(600)));
    (first..).take_while(|_| start.elapsed() < duration).for_each(run);
}
