//! Caches port information that only the kernel has: how many frames from a container overflowed the queue to its worker or
//! exceeded the port's MTU, and whether the container has set the interface down.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use super::Daemon;
use crate::fabric::{Pairs, PortReading};
use vswitch_netlink as netlink;
use vswitch_proto::id::{MacAddr, PortId};
use vswitch_sys::lock;

/// Maximum number of TAPs whose counters are read per call. Each read has to enter the container's namespace.
const READ_AT_ONCE: usize = 256;

/// How long the counters and link state read from an interface are cached.
const SHARED: Duration = Duration::from_millis(200);

#[derive(Debug, Default)]
pub struct PortReadings(Mutex<LastReadings>);

#[derive(Debug)]
struct LastReadings {
    ports: BTreeMap<PortId, PortReading>,
    /// Number of frames lost on ports that have since been removed.
    lost_earlier: u64,
    /// Number of oversized frames on ports that have since been removed, or whose interfaces have been replaced.
    oversized_earlier: u64,
    /// The first port of the next batch of interfaces to read.
    next: PortId,
    read_at: Option<Instant>,
}

impl Default for LastReadings {
    fn default() -> LastReadings {
        LastReadings {
            ports: BTreeMap::new(),
            lost_earlier: 0,
            oversized_earlier: 0,
            next: PortId(0),
            read_at: None,
        }
    }
}

impl PortReadings {
    /// Reads the lost frame count and link state of each given switch port, unless the cached values are recent. One call reads
    /// at most `READ_AT_ONCE` TAPs, and the next call continues with the rest. Blocks briefly.
    pub fn read(&self, daemon: &Daemon, ports: &BTreeMap<PortId, MacAddr>) {
        self.read_by(Instant::now(), ports, |first| {
            let mut found = daemon.pairs().map(Pairs::read_ports).unwrap_or_default();
            found.retain(|(port, _)| ports.contains_key(port));

            let all = ports.range(first..).chain(ports.range(..first)).map(|(port, mac)| (*port, *mac));
            let taps = all.filter(|(port, _)| daemon.veth_port(*port).is_none());
            let taps: Vec<(PortId, MacAddr)> = taps.take(READ_AT_ONCE).collect();
            let next = taps.last().map_or(PortId(0), |(port, _)| PortId(port.0 + 1));

            found.extend(taps.into_iter().filter_map(|(port, mac)| {
                let readings = netlink::link_readings(&daemon.dataplane.locate(port)?).ok()?;
                let tap = readings.iter().find(|tap| tap.link.is_tap && tap.link.mac == Some(mac))?;
                Some((
                    port,
                    PortReading {
                        lost_frames: tap.lost_frames,
                        is_down: !tap.link.up,
                        ..PortReading::default()
                    },
                ))
            }));

            (found, next)
        });
    }

    /// Updates the cache by calling `read_batch`, which reads one batch of interfaces. `read_batch` takes the first port of the
    /// batch, and returns the readings and the first port of the next batch.
    fn read_by(
        &self,
        now: Instant,
        ports: &BTreeMap<PortId, MacAddr>,
        read_batch: impl FnOnce(PortId) -> (Vec<(PortId, PortReading)>, PortId),
    ) {
        // Hold the lock throughout. Otherwise the slower of two concurrent readers could store older values, and counters must
        // never decrease. The second reader uses the cached result.
        let mut known = lock(&self.0);
        if known.read_at.is_some_and(|read_at| now.saturating_duration_since(read_at) < SHARED) {
            return;
        }

        let (found, next) = read_batch(known.next);
        known.read_at = Some(now);
        known.next = next;

        for (port, reading) in found {
            let before = known.ports.insert(port, reading).unwrap_or_default().oversized_frames;
            if reading.oversized_frames < before {
                known.oversized_earlier += before;
            }
        }

        let gone: Vec<PortId> =
            known.ports.keys().filter(|port| !ports.contains_key(port)).copied().collect();
        for port in gone {
            let last = known.ports.remove(&port).unwrap_or_default();
            known.lost_earlier += last.lost_frames;
            known.oversized_earlier += last.oversized_frames;
        }
    }

    pub fn of(&self, port: PortId) -> PortReading {
        lock(&self.0).ports.get(&port).copied().unwrap_or_default()
    }

    /// Returns the number of lost frames on all ports, including removed ones.
    pub fn lost_frames(&self) -> u64 {
        let known = lock(&self.0);
        known.lost_earlier + known.ports.values().map(|reading| reading.lost_frames).sum::<u64>()
    }

    /// Returns the number of oversized frames that the kernel dropped on all ports, including removed ones.
    pub fn oversized_frames(&self) -> u64 {
        let known = lock(&self.0);
        known.oversized_earlier + known.ports.values().map(|reading| reading.oversized_frames).sum::<u64>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reader_soon_after_another_shares_the_reading() {
        let (readings, begun) = (PortReadings::default(), Instant::now());
        let lost = |lost_frames| PortReading { lost_frames, ..PortReading::default() };
        let both = [PortId(1), PortId(2)].map(|port| (port, MacAddr::BROADCAST)).into();
        readings.read_by(begun, &both, |first| {
            assert_eq!(first, PortId(0));
            (vec![(PortId(1), lost(5)), (PortId(2), lost(3))], PortId(2))
        });
        readings.read_by(begun + SHARED / 2, &both, |_| panic!("it was just read"));
        assert_eq!((readings.of(PortId(1)), readings.lost_frames()), (lost(5), 8));
        let left = [(PortId(2), MacAddr::BROADCAST)].into();
        readings.read_by(begun + SHARED, &left, |first| {
            assert_eq!(first, PortId(2));
            (vec![(PortId(2), lost(4))], PortId(0))
        });
        assert_eq!(
            (readings.of(PortId(1)), readings.lost_frames()),
            (lost(0), 9),
            "losses outlive their port"
        );
    }
}
