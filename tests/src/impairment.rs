//! Checks link impairment with pings, regardless of which runtime created the container.

use std::collections::BTreeSet;
use std::time::Instant;

use anyhow::ensure;
use vswitch_datapath::link::{Emulation, FrameMemory, ImpairmentQueue};
use vswitch_proto::api::Impaired;
use vswitch_proto::command::Impairment;

use crate::wait::{eventually, wait_until};
use crate::{Host, Lab};

mod mesh;

pub use mesh::Mesh;

/// Returns which of the first `frames` frames are lost at a loss rate of 20% with this seed.
pub fn lost(seed: u64, frames: u32) -> BTreeSet<u32> {
    let now = Instant::now();
    let impairment = Impairment { loss_ppm: 200_000, seed, ..Impairment::default() };
    let (mut queue, mut memory) =
        (ImpairmentQueue::new(Emulation::constant(impairment, now), now), FrameMemory::new(1 << 20));
    (0..frames).filter(|_| queue.take(&[0; 60], now, &mut memory).is_err()).collect()
}

/// Returns the shortest round trip in the output of BusyBox's ping, in milliseconds.
fn least_ms(output: &str) -> f64 {
    let times = output.split("min/avg/max = ").nth(1).unwrap_or_default();
    let least = times.split('/').next().and_then(|least| least.parse().ok());
    least.unwrap_or_else(|| panic!("no ping was answered: {output}"))
}

/// Returns the shorter of two round trips from a container to an address, in milliseconds.
pub fn round_trip_ms(lab: &Lab, container: &str, address: &str) -> f64 {
    least_ms(&lab.exec_ok(container, &["busybox", "ping", "-c", "2", "-i", "0.05", "-W", "30", address]))
}

/// Impairs a link such as `c1:eth0`, checks the effect on pings, and removes the impairment. No other link on the machine may be
/// impaired. `ping` must run busybox ping in the container with the given options and return its output.
///
/// # Panics
/// If a reply arrives too early, or the lost frames differ from those that the seed predicts.
pub fn assert_impairs(host: &Host, link: &str, ping: &dyn Fn(&[&str]) -> String) {
    const PINGS: u64 = 50;
    // Resolve the neighbor entries first.
    ping(&["-c", "1"]);
    // The container engine may not have reported the container's name yet.
    host.ok_again(&["impair", "set", link, "--delay=40ms"]);
    let output = ping(&["-c", "3", "-i", "0.1", "-W", "30"]);
    assert!(least_ms(&output) >= 40.0, "{link}: {output}");
    for seed in [42, 43] {
        host.ok(&["impair", "set", link, "--loss=20%", &format!("--seed={seed}")]);
        ping(&["-c", &PINGS.to_string(), "-i", "0.01"]);
        eventually("all are sent, and the right ones lost", || {
            let list = host.ok(&["impair", "ls", "--format=json"]);
            let row: Impaired = serde_json::from_str(&list)?;
            // Other frames may pass between the pings.
            let expected = lost(seed, u32::try_from(row.stats.frames)?).len() as u64;
            ensure!(row.stats.frames >= PINGS && row.stats.lost == expected, "{expected} of {row:?}");
            ensure!(row.asked == format!("loss 20%, seed {seed}"), "{row:?}");
            ensure!(format!("{}:{}", row.container, row.interface) == link, "{row:?}");
            Ok(())
        });
    }
    host.ok(&["impair", "rm", link]);
    assert_eq!(host.ok(&["impair", "ls", "-q"]), "");
    ping(&["-c", "1"]);
}

/// Cuts a link such as `c1:eth0` off from a container, and checks that this lasts through `restart`. `reaches` must send one ping
/// from the link's container to the other, and return whether it was answered.
///
/// # Panics
/// If a ping passes the partition, or none passes after its removal.
pub fn assert_partitions(host: &Host, link: &str, to: &str, reaches: &dyn Fn() -> bool, restart: &dyn Fn()) {
    let assert_cut_off = || {
        eventually("the rule drops the ping", || {
            ensure!(!reaches(), "the ping was answered");
            let row: Impaired = serde_json::from_str(&host.ok(&["impair", "ls", "--format=json"]))?;
            ensure!(row.stats.lost > 0 && row.stats.released == 0, "{row:?}");
            Ok(())
        });
    };

    host.ok_again(&["impair", "set", link, "--to", to, "--loss=100%"]);
    assert_cut_off();
    restart();
    assert_cut_off();

    host.ok(&["impair", "rm", link, "--to", to]);
    wait_until("the partition has ended", reaches, |is_answered| *is_answered);
}
