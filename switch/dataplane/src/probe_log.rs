//! Records the [probes](vswitch_datapath::frame::probe) received from other nodes.

use std::collections::{HashMap, VecDeque};
use std::net::IpAddr;
use std::sync::Mutex;

use vswitch_datapath::frame::probe::Probe;
use vswitch_sys::lock;

/// Maximum number of probes recorded per source address. This is enough for several probe runs, even from a few nodes behind one
/// NAT. The limit is per source because any host can send probes, and one host must not evict the records of others.
const PER_SOURCE_MAX: usize = 64;

/// Maximum number of source addresses for which probes are recorded.
const SOURCES_MAX: usize = 1024;

/// A record of a received probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReceivedProbe {
    pub probe: Probe,
    /// Source address of the UDP packet. It is the unspecified address if the packet was not addressed to this host's tunnel
    /// endpoint.
    pub from: IpAddr,
    /// Length of the longest frame received for this probe.
    pub frame_bytes: usize,
}

/// The probes received by all workers. Probes are rare, so the workers share one lock.
#[derive(Debug, Default)]
pub(crate) struct ProbeLog(Mutex<HashMap<IpAddr, VecDeque<ReceivedProbe>>>);

impl ProbeLog {
    pub(crate) fn record(&self, received: ReceivedProbe) {
        let mut sources = lock(&self.0);
        if sources.len() == SOURCES_MAX && !sources.contains_key(&received.from) {
            let any = sources.keys().next().copied();
            if let Some(any) = any {
                sources.remove(&any);
            }
        }

        let log = sources.entry(received.from).or_default();
        if let Some(known) = log.iter_mut().find(|known| known.probe == received.probe) {
            known.frame_bytes = known.frame_bytes.max(received.frame_bytes);
            return;
        }

        if log.len() == PER_SOURCE_MAX {
            log.pop_front();
        }
        log.push_back(received);
    }

    /// Removes the probes of the probe run `run`, and returns their source addresses.
    pub(crate) fn take_sources(&self, run: u64) -> Vec<IpAddr> {
        let mut sources = lock(&self.0);
        let mut taken = Vec::new();
        for (source, log) in sources.iter_mut() {
            let before = log.len();
            log.retain(|received| received.probe.run_id != run);
            if log.len() < before {
                taken.push(*source);
            }
        }
        taken
    }

    /// Returns the received probes that belong to the probe run `run`.
    pub(crate) fn of(&self, run: u64) -> Vec<ReceivedProbe> {
        let sources = lock(&self.0);
        sources.values().flatten().filter(|received| received.probe.run_id == run).copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use vswitch_proto::id::NodeId;

    use super::*;

    fn received(source: u32, run_id: u64, frame_bytes: usize) -> ReceivedProbe {
        let probe = Probe { run_id, sender: NodeId(1), is_by_device: false };
        ReceivedProbe { probe, from: Ipv4Addr::from_bits(source).into(), frame_bytes }
    }

    #[test]
    fn the_longest_probe_of_a_run_is_kept() {
        let log = ProbeLog::default();
        [100, 1400, 576].into_iter().for_each(|frame_bytes| log.record(received(1, 7, frame_bytes)));
        assert_eq!((log.of(7), log.of(8)), (vec![received(1, 7, 1400)], vec![]));
    }

    #[test]
    fn a_source_evicts_only_its_own_probes() {
        let log = ProbeLog::default();
        log.record(received(1, 7, 100));
        log.record(received(2, 7, 100));
        (100..100 + PER_SOURCE_MAX as u64).for_each(|run_id| log.record(received(2, run_id, 100)));
        assert_eq!(log.of(7), [received(1, 7, 100)]);
        (0..2 * SOURCES_MAX as u32).for_each(|source| log.record(received(source, 8, 100)));
        assert_eq!(log.of(8).len(), SOURCES_MAX);
    }
}
