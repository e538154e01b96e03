//! Runs the fuzz functions over the committed corpus and over a bounded number of its mutations.
//!
//! The mutations depend on a fixed seed, so that a run is repeatable. A failure prints the seed and the
//! input.

use std::fmt::Write as _;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use vswitch_tests::fuzz;

const SEED: u64 = 0x7673_7769_7463_6800;
const MUTATIONS: usize = 4000;
const QUICK_MUTATIONS: usize = 1000;
/// Maximum length of a mutated input. Inputs from the corpus are not truncated.
const INPUT_BYTES_MAX: usize = 4096;

/// Guard that prints the input if it is dropped during a panic.
struct Shown<'a>(u64, &'a str, &'a [u8]);

impl Drop for Shown<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let mut hex = String::new();
            self.2.iter().for_each(|byte| _ = write!(hex, "{byte:02x}"));
            eprintln!("seed {:#x}, {}, input {hex}", self.0, self.1);
        }
    }
}

fn corpus(target: &str) -> Vec<(String, Vec<u8>)> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/corpus").join(target);
    let mut files: Vec<(String, Vec<u8>)> = fs::read_dir(&folder)
        .unwrap()
        .map(|entry| entry.unwrap())
        .map(|entry| (entry.file_name().into_string().unwrap(), fs::read(entry.path()).unwrap()))
        .collect();
    files.sort();
    assert!(!files.is_empty(), "{} is empty", folder.display());
    files
}

fn mutate(random: &mut StdRng, files: &[(String, Vec<u8>)]) -> Vec<u8> {
    let pick = |random: &mut StdRng| files.choose(random).map(|file| file.1.clone()).unwrap_or_default();
    let mut input = pick(random);
    for _ in 0..random.random_range(1..6) {
        let at = random.random_range(0..=input.len());
        match random.random_range(0..6) {
            0 if at < input.len() => input[at] ^= 1 << random.random_range(0..8),
            1 if at < input.len() => input[at] = random.random(),
            2 => input.truncate(at),
            3 => input.insert(at, random.random()),
            4 => {
                let other = pick(random);
                let from = random.random_range(0..=other.len());
                input.truncate(at);
                input.extend_from_slice(&other[from..]);
            }
            _ => {
                let end = (at + random.random_range(0..64)).min(input.len());
                input.extend_from_within(at..end);
            }
        }
    }
    input.truncate(INPUT_BYTES_MAX);
    input
}

fn run(target: &str, check: fn(&[u8])) {
    println!("seed {SEED:#x}");
    let files = corpus(target);
    for (name, input) in &files {
        let _shown = Shown(SEED, name, input);
        check(input);
    }
    let count = if vswitch_needs::Need::FullRun.is_met() { MUTATIONS } else { QUICK_MUTATIONS };
    // Each input of this target simulates minutes of a cluster's life.
    let count = if target == "encrypted_paths" { count / 200 } else { count };
    (0..count).zip(mutations(SEED, &files)).for_each(|(number, input)| {
        let label = format!("mutation {number}");
        let _shown = Shown(SEED, &label, &input);
        check(&input);
    });
}

/// Returns an endless sequence of corpus mutations that depends only on the seed.
fn mutations(seed: u64, files: &[(String, Vec<u8>)]) -> impl Iterator<Item = Vec<u8>> {
    let mut random = StdRng::seed_from_u64(seed);
    std::iter::repeat_with(move || mutate(&mut random, files))
}

/// Generates one test per fuzz function, and a list of all fuzz functions.
macro_rules! targets {
    ($($target:ident),+) => {
        const TARGETS: &[(&str, fn(&[u8]))] = &[$((stringify!($target), fuzz::$target)),+];

        $(#[test]
        fn $target() {
            run(stringify!($target), fuzz::$target);
        })+
    };
}

targets!(
    forward_path,
    burst,
    api_decoding,
    stream_decoding,
    docker_calls,
    dhcp,
    dns,
    gso,
    tcp_flow,
    template,
    vxlan,
    encrypted,
    encrypted_paths,
    vhost_user,
    virtqueue,
    cluster_port,
    guest_dhcp,
    stream_socket,
    icmp_and_fragments
);

/// Checks new mutations in every run, and gives each fuzz function an equal share of the time.
#[test]
#[ignore = "minutes: make soak"]
fn soak_mutations() {
    let seconds = std::env::var("SOAK_SECONDS").map_or(600, |text| text.parse().expect("it is a number"));
    let seed = rand::random();
    for (target, check) in TARGETS {
        let (end, files) =
            (Instant::now() + Duration::from_secs(seconds) / TARGETS.len() as u32, corpus(target));
        let mut count = 0_u64;
        for input in mutations(seed, &files) {
            let label = format!("mutation {count} of {target}");
            let _shown = Shown(seed, &label, &input);
            check(&input);
            count += 1;
            if Instant::now() > end {
                break;
            }
        }
        println!("{target}: {count} inputs");
    }
}
