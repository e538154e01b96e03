//! Simulates clusters of many hosts: real Raft groups, simulated links with a latency of one millisecond, and
//! simulated time.

use vswitch_tests::simulator::{Growth, MILLISECOND, grow};

use crate::metric::Metric;
use crate::peers::PeerKind;
use crate::results::{Key, Samples, Suite};
use crate::stop;

const ENDPOINTS_EACH: usize = 50;
/// Maximum number of endpoints in a cluster. Each host keeps a snapshot of them in memory.
const ENDPOINTS_MAX: usize = 10_240;

pub fn measure(suite: Suite, samples: &mut Samples) -> anyhow::Result<()> {
    let sizes: &[usize] = match suite {
        Suite::Quick => &[10, 50, 200, 1024],
        Suite::Full => &[10, 25, 50, 100, 200, 1024],
    };

    eprintln!("growth: simulated hosts");
    for hosts in sizes {
        stop::check()?;
        eprintln!("growth: {hosts} hosts");
        let Growth {
            messages_per_change,
            bytes_per_change,
            idle_messages_per_second,
            idle_bytes_per_second,
            slowest,
            snapshot_bytes,
            ..
        } = grow(*hosts, ENDPOINTS_EACH.min(ENDPOINTS_MAX / hosts))?;

        let mut add = |metric, value: f64| {
            samples.add_at(Key { metric, peer: PeerKind::Vswitch, at: Some(*hosts as u64) }, value);
        };
        add(Metric::Slowest, slowest as f64 / MILLISECOND as f64);
        add(Metric::MessagesPerChange, messages_per_change as f64);
        add(Metric::BytesPerChange, bytes_per_change as f64 / 1024.0);
        add(Metric::IdleMessages, idle_messages_per_second as f64);
        add(Metric::IdleBytes, idle_bytes_per_second as f64 / 1024.0);
        add(Metric::StateBytes, snapshot_bytes as f64 / 1024.0);
    }

    Ok(())
}
