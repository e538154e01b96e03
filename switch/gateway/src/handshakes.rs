//! Tracks the outbound TCP connections that are still in the handshake, both proxied and offloaded.
//!
//! A container sends nothing when a program gives up connecting. The only sign is that the SYN is no longer retransmitted, so the
//! attempts are ordered by their last SYN. Evicting an attempt that is only backing off does little harm, because its next SYN starts
//! it again.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use vswitch_datapath::tables::Map;
use vswitch_proto::id::PortId;

use crate::{FlowKey, FlowTuple};

/// Maximum number of outbound connections per container that are still in the handshake.
const PER_PORT_MAX: usize = 1024;

/// Time without a SYN after which an attempt may be evicted. Younger attempts must stay, or none of a load tester's attempts would
/// last until its answer arrives.
pub(crate) const ABANDONED_AFTER: Duration = Duration::from_secs(5);

/// The time of an attempt's last SYN, and its flow.
type Attempt = (Instant, FlowKey);

#[derive(Debug, Default)]
pub(crate) struct Handshakes {
    by_tuple: Map<FlowTuple, Attempt>,
    by_port: Map<PortId, BTreeSet<Attempt>>,
}

impl Handshakes {
    /// Whether a container may begin another handshake.
    pub fn has_capacity(&self, port: PortId) -> bool {
        self.by_port.get(&port).is_none_or(|attempts| attempts.len() < PER_PORT_MAX)
    }

    pub fn begin(&mut self, tuple: FlowTuple, key: FlowKey, now: Instant) {
        self.end(&tuple);
        self.by_tuple.insert(tuple, (now, key));
        self.by_port.entry(tuple.port).or_default().insert((now, key));
    }

    /// Records a SYN, which shows that the container is still waiting if the SYN belongs to a known attempt.
    pub fn record_syn(&mut self, tuple: FlowTuple, now: Instant) {
        if let Some(&(_, key)) = self.by_tuple.get(&tuple) {
            self.begin(tuple, key, now);
        }
    }

    /// Stops tracking a connection whose handshake has completed or failed.
    pub fn end(&mut self, tuple: &FlowTuple) {
        let Some(attempt) = self.by_tuple.remove(tuple) else { return };
        let Some(attempts) = self.by_port.get_mut(&tuple.port) else { return };

        attempts.remove(&attempt);
        if attempts.is_empty() {
            self.by_port.remove(&tuple.port);
        }
    }

    /// Returns the container's attempt whose last SYN is oldest, if it may be evicted.
    pub fn abandoned(&self, port: PortId, now: Instant) -> Option<FlowKey> {
        let &(last_syn_at, key) = self.by_port.get(&port)?.first()?;
        (now.saturating_duration_since(last_syn_at) > ABANDONED_AFTER).then_some(key)
    }
}

#[cfg(test)]
mod tests {
    use slotmap::KeyData;
    use vswitch_datapath::frame::headers::PROTOCOL_TCP;

    use super::*;

    const PORT: PortId = PortId(1);

    fn tuple(number: u16) -> FlowTuple {
        let container = ([10, 0, 0, 2], number).into();
        FlowTuple { port: PORT, protocol: PROTOCOL_TCP, container, remote: Some(([192, 0, 2, 1], 80).into()) }
    }

    fn key(number: u16) -> FlowKey {
        KeyData::from_ffi(number.into()).into()
    }

    /// Begins one attempt in each millisecond, until the limit is reached.
    fn full(start: Instant) -> Handshakes {
        let mut handshakes = Handshakes::default();
        for number in 0..PER_PORT_MAX as u16 {
            assert!(handshakes.has_capacity(PORT));
            handshakes.begin(tuple(number), key(number), start + Duration::from_millis(number.into()));
        }
        assert!(!handshakes.has_capacity(PORT));
        handshakes
    }

    #[test]
    fn recent_attempts_are_not_evicted() {
        let start = Instant::now();
        let handshakes = full(start);
        assert_eq!(handshakes.abandoned(PORT, start + ABANDONED_AFTER), None);
    }

    #[test]
    fn the_attempt_with_the_oldest_syn_is_evicted_first() {
        let start = Instant::now();
        let mut handshakes = full(start);
        let later = start + 2 * ABANDONED_AFTER;
        assert_eq!(handshakes.abandoned(PORT, later), Some(key(0)));

        handshakes.record_syn(tuple(0), later);
        assert!(!handshakes.has_capacity(PORT));
        assert_eq!(handshakes.abandoned(PORT, later), Some(key(1)));

        (1..PER_PORT_MAX as u16).for_each(|number| handshakes.end(&tuple(number)));
        assert!(handshakes.has_capacity(PORT));
        assert_eq!(handshakes.abandoned(PORT, later), None);
    }

    #[test]
    fn containers_do_not_affect_each_other() {
        let start = Instant::now();
        let handshakes = full(start);
        assert!(handshakes.has_capacity(PortId(2)));
        assert_eq!(handshakes.abandoned(PortId(2), start + 2 * ABANDONED_AFTER), None);
    }
}
