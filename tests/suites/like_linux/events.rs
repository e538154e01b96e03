//! Flows fare as well on vswitch as on Linux when something happens to a daemon, a host or a container.
//!
//! A seed determines a [`Scenario`]. The test opens its flows on a Linux bridge with NAT and on vswitch, applies its events to both,
//! and then lets the old flows finish while it tries new ones. These rules must hold:
//!
//! 1. A stream arrives whole, or both ends get an error. It never ends cleanly after a part, and nobody waits for a connection that is
//!    gone.
//! 2. Once the events are over, a new flow works, and so does an old UDP socket that keeps sending. A published UDP port never sends
//!    from another port.
//! 3. A restarted daemon behaves like one that kept running.
//! 4. What the gateway remembers expires, and abandoned flows never block live ones.
//!
//! Linux loses some connections too, so each end of a flow only needs an [`Outcome`] that is as good as its outcome on Linux. A busy
//! machine can make Linux achieve less, but vswitch always has until the deadline.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::thread;
use std::time::{Duration, Instant};

use vswitch_tests::wait::{DEADLINE, wait_until};

use super::{SEED_VARIABLE, differences, number_from};
use allowances::Case;
use scenario::{Kind, Scenario, Step};
use site::Site;
use traffic::{Outcome, Traffic};

pub mod allowances;
mod datagrams;
mod linux;
mod machines;
mod scenario;
mod site;
mod streams;
pub mod traffic;
mod vswitch;

/// Environment variable that replaces the deadline for vswitch, in seconds.
const PATIENCE_VARIABLE: &str = "LINUX_PATIENCE";

/// Time after which a flow counts as stuck on Linux. The duration of the events is added, because TCP backs off during them.
const LINUX_TIME: Duration = Duration::from_secs(2);

/// Time after which the gateway normally has offloaded a busy UDP flow. The comparison holds either way.
const UDP_OFFLOAD_TIME: Duration = Duration::from_secs(3);

/// Interval between two comparisons of the outcomes.
const PAUSE: Duration = Duration::from_millis(100);

macro_rules! fixed_seeds {
    ($($name:ident: $seed:literal,)*) => {
        const FIXED_SEEDS: &[u64] = &[$($seed),*];

        $(#[test] fn $name() { assert!(passes($seed)); })*
    };
}

fixed_seeds! {
    seed_786: 786,
    seed_111: 111,
    seed_403: 403,
    seed_2226: 2226,
    seed_412: 412,
    seed_256: 256,
    seed_13: 13,
    seed_903: 903,
    seed_32: 32,
    seed_151: 151,
    seed_2336044896: 2_336_044_896,
}

#[test]
fn the_fixed_seeds_cover_every_dimension() {
    let scenarios: Vec<Scenario> = FIXED_SEEDS.iter().map(|&seed| Scenario::new(seed)).collect();
    let covered: BTreeSet<String> = scenarios.iter().flat_map(Scenario::features).collect();

    for seed in 0..1000 {
        let missing: Vec<String> = Scenario::new(seed).features().difference(&covered).cloned().collect();
        assert!(missing.is_empty(), "no fixed seed has {missing:?}; seed {seed} does");
    }
}

#[test]
#[ignore = "needs LINUX_SEED"]
fn replay() {
    assert!(passes(number_from(SEED_VARIABLE).expect("LINUX_SEED names the scenario")));
}

/// Runs new seeds for `SOAK_SECONDS`.
#[test]
#[ignore = "minutes: make soak"]
fn soak_new_seeds() {
    let first = number_from(SEED_VARIABLE).unwrap_or_else(|| rand::random::<u32>().into());
    let end = Instant::now() + Duration::from_secs(number_from("SOAK_SECONDS").unwrap_or(600));

    let mut failed = Vec::new();
    let mut seed = first;
    while Instant::now() < end {
        if !passes(seed) {
            failed.push(seed);
        }
        seed += 1;
    }
    println!("{} scenarios ran, starting with seed {first}", seed - first);
    assert!(failed.is_empty(), "these seeds failed as shown above: {failed:?}");
}

fn passes(seed: u64) -> bool {
    let has_passed = thread::spawn(move || compare(&Scenario::new(seed))).join().is_ok();
    if !has_passed {
        let replay = format!("{SEED_VARIABLE}={seed} cargo test like_linux::events::replay -- --ignored");
        eprintln!("{}\nseed {seed} failed as shown above; to replay: {replay}", Scenario::new(seed));
    }
    has_passed
}

fn compare(scenario: &Scenario) {
    let mut sites = [Site::linux(scenario), Site::vswitch(scenario)];
    let traffic = sites.each_ref().map(|site| {
        site.abandon_datagrams();
        Traffic::open(site)
    });
    for (site, traffic) in sites.iter().zip(&traffic) {
        let unprepared = || {
            // Abandoned flows count against the gateway's limits for some seconds.
            if scenario.abandoning.is_some() {
                traffic.retry(site, false);
            }
            traffic.unprepared()
        };
        wait_until("the flows are open", unprepared, Vec::is_empty);
        site.abandon_connections();
    }
    if scenario.has_kernel_nat() {
        thread::sleep(UDP_OFFLOAD_TIME);
    }
    let offloaded = sites[1].daemons().offloaded_ports();

    let start = Instant::now();
    for &step in &scenario.steps {
        if let Step::Wait(time) = step {
            thread::sleep(time);
        }
        for (site, traffic) in sites.iter_mut().zip(&traffic) {
            site.perform(step, traffic);
        }
    }
    sites.iter().for_each(Site::wait_for_uplinks);

    let lag = check_flows(&sites, &traffic, &offloaded, LINUX_TIME + start.elapsed());
    drop(traffic);
    sites[1].daemons().check_for_traces();
    println!("seed {} matches, {lag:.1?} after Linux", scenario.seed);
}

fn patience() -> Duration {
    number_from(PATIENCE_VARIABLE).map_or(DEADLINE, Duration::from_secs)
}

/// Continues the old flows and opens new ones. Waits until vswitch has achieved what Linux has, and returns how much longer it took.
fn check_flows(
    sites: &[Site<'_>; 2],
    traffic: &[Traffic; 2],
    offloaded: &[u16],
    linux_time: Duration,
) -> Duration {
    let scenario = sites[0].scenario;
    for (site, traffic) in sites.iter().zip(traffic) {
        traffic.proceed(site);
    }

    let start = Instant::now();
    let mut lag = Duration::ZERO;
    loop {
        thread::sleep(PAUSE);
        for (site, traffic) in sites.iter().zip(traffic) {
            traffic.retry(site, true);
        }

        let mut report = String::new();
        let mut is_linux_done = true;

        for ((flow, linux), (_, vswitch)) in traffic[0].outcomes().into_iter().zip(traffic[1].outcomes()) {
            assert!(!linux.contains(&Outcome::Truncated), "Linux itself truncates {flow}");
            if linux.contains(&Outcome::Waiting) {
                // A new flow that failed on Linux too would prove nothing.
                is_linux_done &= !flow.is_new && start.elapsed() > linux_time;
                assert!(!flow.is_new || start.elapsed() < DEADLINE, "Linux itself fails to carry {flow}");
            }
            assert!(!vswitch.contains(&Outcome::Truncated), "vswitch truncates {flow}: {vswitch:?}");

            let is_offloaded = matches!(flow.kind, Kind::Tcp(_)) && offloaded.contains(&flow.port);
            let required = differences::required_outcomes(&Case { scenario, flow, is_offloaded }, linux);
            if vswitch[0] < required[0] || vswitch[1] < required[1] {
                let outcomes = format!("Linux {linux:?}, required {required:?}, vswitch {vswitch:?}");
                writeln!(report, "  {flow}, offloaded: {is_offloaded}: {outcomes}").unwrap();
            }
        }

        if report.is_empty() && is_linux_done {
            return lag;
        }
        if !report.is_empty() {
            lag += PAUSE;
            let is_late = start.elapsed() > linux_time + patience();
            assert!(!is_late, "the [client, server] of these flows fare worse than on Linux:\n{report}");
        }
    }
}
