//! Single runs of the cluster simulator. `tests/suites/simulator.rs` has the long ones.

use std::env;

use vswitch_tests::simulator::{Report, SECOND, Setup, run};

/// Runs the seed `SIM_SEED` and prints its events, or runs a fixed seed.
#[test]
fn one_seed() {
    let seed = env::var("SIM_SEED").ok().map(|seed| seed.parse().expect("a number"));
    let report = run(Setup { verbose: seed.is_some(), ..Setup::new(seed.unwrap_or(1)) });
    println!("{:?}", report.unwrap_or_else(|violation| panic!("{violation}")));
}

#[test]
fn a_seed_is_replayed_exactly() {
    let setup = Setup { duration: 3 * SECOND, ..Setup::new(7) };
    let runs: Vec<Report> = (0..2).map(|_| run(setup).unwrap_or_else(|v| panic!("{v}"))).collect();
    assert_eq!(runs[0], runs[1]);
    let other = run(Setup { duration: 3 * SECOND, ..Setup::new(8) }).unwrap_or_else(|v| panic!("{v}"));
    assert_ne!(runs[0].trace, other.trace);
}
