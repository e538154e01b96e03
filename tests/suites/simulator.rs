//! The cluster in the simulator: many seeds, and injected bugs that must be detected.
//!
//! `SIM_SEED=n cargo test -p vswitch-tests --test quick one_seed -- --nocapture` runs one seed and prints
//! its events. For a run with a restored node, use `--test suites restored_nodes`. `make soak` runs for `SECONDS`.

use std::env;
use std::time::{Duration, Instant};

use vswitch_tests::simulator::{Bug, Report, SECOND, Setup, grow, run, run_with_restore};

/// Number of seeds per test.
const SEEDS: u64 = 24;

fn run_seeds(seeds: impl Iterator<Item = u64>) {
    let mut all = Report::default();
    for (nth, seed) in seeds.enumerate() {
        let report = run(Setup::new(seed)).unwrap_or_else(|violation| panic!("{violation}"));
        println!("seed {seed}: {report:?}");
        all.add(&report);
        if nth as u64 + 1 == SEEDS {
            assert_eq!(all.missing(), [""; 0], "missing events: {all:?}");
        }
    }
}

#[test]
fn many_seeds_keep_all_promises() {
    run_seeds(100..100 + SEEDS);
}

#[test]
fn restored_nodes_are_harmless_or_reported() {
    let replayed = env::var("SIM_SEED").ok().map(|seed| seed.parse::<u64>().expect("a number"));
    let mut all = Report::default();
    for seed in replayed.map_or(1..=2 * SEEDS, |seed| seed..=seed) {
        let report = run_with_restore(Setup { verbose: replayed.is_some(), ..Setup::new(seed) });
        all.add(&report.unwrap_or_else(|violation| panic!("{violation}")));
    }
    println!("{all:?}");
    let roles = ["restored learners", "restored voters", "restored only voters"];
    for event in roles.into_iter().chain(["losses reported", "old copies rejected", "harmless restores"]) {
        assert!(replayed.is_some() || all.counts.contains_key(event), "no {event}: {all:?}");
    }
}

/// With this seed, a restored voter becomes the leader. Only a learner rejects it as an old copy, and then falls behind.
#[test]
fn a_learner_that_rejects_a_restored_leader_has_lost_nothing() {
    let report = run_with_restore(Setup::new(6185)).unwrap_or_else(|violation| panic!("{violation}"));
    assert!(report.counts.contains_key("old copies rejected"), "{report:?}");
    assert!(report.counts.contains_key("learners left behind"), "{report:?}");
}

/// Runs consecutive seeds for `SOAK_SECONDS`, or forever if that is not set. The first seed is `SIM_SEED`, or a random one.
#[test]
#[ignore = "minutes: make soak"]
fn soak_simulator() {
    let number = |name| env::var(name).ok().map(|value| value.parse::<u64>().expect("a number"));
    let first = number("SIM_SEED").unwrap_or_else(|| rand::random::<u32>().into());
    let (start, end) = (Instant::now(), number("SOAK_SECONDS").map(Duration::from_secs));
    let restore = |seed: &u64| {
        run_with_restore(Setup::new(*seed))
            .unwrap_or_else(|violation| panic!("with a restored node: {violation}"));
    };
    run_seeds((first..).take_while(|_| end.is_none_or(|end| start.elapsed() < end)).inspect(restore));
}

fn is_found(bug: Bug) {
    let found = (1..=30).find_map(|seed| {
        let setup = Setup { duration: 5 * SECOND, bug: Some(bug), ..Setup::new(seed) };
        run(setup).err()
    });
    let violation = found.expect("a planted bug must be found");
    println!("{bug:?}: {violation}");
}

/// Generates one test per injected bug.
macro_rules! bugs {
    ($($test:ident: $bug:ident,)+) => {
        $(#[test]
        fn $test() {
            is_found(Bug::$bug);
        })+
    };
}

bugs! {
    an_answer_before_it_is_durable_is_found: AnswersBeforePersist,
    a_stale_read_is_found: StaleReads,
    a_retry_applied_twice_is_found: AppliesRetries,
    a_disk_that_lies_is_found: LyingDisks,
    a_disk_of_old_is_found: OldDisks,
    a_machine_that_leaves_something_out_is_found: SkipsAnEntry,
    a_wiped_node_under_its_old_number_is_found: WipedUnderOldNumber,
}

/// Traffic grows at most linearly with the number of hosts, and changes reach all hosts without delay.
#[test]
fn two_hundred_hosts_learn_changes_without_delay() {
    let small = grow(10, 50).unwrap_or_else(|error| panic!("{error}"));
    let large = grow(200, 50).unwrap_or_else(|error| panic!("{error}"));
    println!("{small:?}\n{large:?}");
    assert_eq!(large.endpoints, 200 * 50 + 50);
    assert!(large.slowest < SECOND, "simulated time: {large:?}");
    assert!(large.messages_per_change < 25 * small.messages_per_change);
    assert!(large.bytes_per_change < 25 * small.bytes_per_change);
}
