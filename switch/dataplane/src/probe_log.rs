//! Records the [probes](vswitch_datapath::frame::probe) received from other nodes.

use std::collections::{HashMap, VecDeque};
use std::net::IpAddr;
use std::sync::{Mutex, PoisonError};

use vswitch_datapath::frame::probe::Probe;

/// Maximum number of probes recorded per source address. This is enough for several probe runs, even from a few nodes behind one
/// NAT. The limit is per source because any host can send probes, and one host must not evict the records of others.
const NOTES_MAX: usize = 64;

/// Maximum number of source addresses for which probes are recorded.
const SOURCES_MAX: usize = 1024;

/// A record of a received probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProbeNote {
    pub probe: Probe,
    /// Source address of the UDP packet. It is the unspecified address if the packet was not addressed to this host's tunnel
    /// endpoint.
    pub from: IpAddr,
    /// Length of the longest frame received for this probe.
    pub frame_bytes: usize,
}

/// The probes received by all workers. Probes are rare, so the workers share one lock.
#[derive(Debug, Default)]
pub(crate) struct ProbeNotes(Mutex<HashMap<IpAddr, VecDeque<ProbeNote>>>);

impl ProbeNotes {
    pub(crate) fn note(&self, note: ProbeNote) {
        let mut sources = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if sources.len() == SOURCES_MAX && !sources.contains_key(&note.from) {
            let any = sources.keys().next().copied();
            if let Some(any) = any {
                sources.remove(&any);
            }
        }
        let notes = sources.entry(note.from).or_default();
        if let Some(known) = notes.iter_mut().find(|known| known.probe == note.probe) {
            known.frame_bytes = known.frame_bytes.max(note.frame_bytes);
            return;
        }
        if notes.len() == NOTES_MAX {
            notes.pop_front();
        }
        notes.push_back(note);
    }

    /// Returns the received probes that belong to the probe run `trial`.
    pub(crate) fn of(&self, trial: u64) -> Vec<ProbeNote> {
        let sources = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        sources.values().flatten().filter(|note| note.probe.trial == trial).copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use vswitch_proto::id::NodeId;

    use super::*;

    fn note(source: u32, trial: u64, frame_bytes: usize) -> ProbeNote {
        let probe = Probe { trial, sender: NodeId(1), is_by_device: false };
        ProbeNote { probe, from: Ipv4Addr::from_bits(source).into(), frame_bytes }
    }

    #[test]
    fn the_longest_probe_of_a_trial_is_kept() {
        let notes = ProbeNotes::default();
        [100, 1400, 576].into_iter().for_each(|frame_bytes| notes.note(note(1, 7, frame_bytes)));
        assert_eq!((notes.of(7), notes.of(8)), (vec![note(1, 7, 1400)], vec![]));
    }

    #[test]
    fn a_stranger_displaces_only_its_own_probes() {
        let notes = ProbeNotes::default();
        notes.note(note(1, 7, 100));
        notes.note(note(2, 7, 100));
        (100..100 + NOTES_MAX as u64).for_each(|trial| notes.note(note(2, trial, 100)));
        assert_eq!(notes.of(7), [note(1, 7, 100)]);
        (0..2 * SOURCES_MAX as u32).for_each(|source| notes.note(note(source, 8, 100)));
        assert_eq!(notes.of(8).len(), SOURCES_MAX);
    }
}
