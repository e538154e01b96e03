//! Room for further flows: each container has a bound, and connections that are over or idle give way.

use std::time::{Duration, Instant};

use vswitch_datapath::forward::DropReason;
use vswitch_datapath::forward::tables::Map;
use vswitch_proto::api::GatewayCounter;
use vswitch_proto::id::PortId;

use super::{CLOSED_AT_ONCE, FlowKey, Uplink};

/// Most flows of one container.
const FLOWS_PER_PORT_MAX: u32 = 16_384;

/// Time for which idle flows are not looked for again, after a container has found none that could give way to its own. A search
/// looks at all flows.
const SEARCH_PAUSE: Duration = Duration::from_millis(200);

/// Number of connections that give way at once, if that makes room. It is small so that the kernel can reuse their memory for the next
/// connections: it caches only a few freed entries.
const DISPLACED_AT_ONCE: usize = 8;

/// Connections that may give way to others.
#[derive(Debug, Default)]
pub(super) struct Displaceable {
    /// Keys that the last search among a container's connections has found, the next one last; `None`: among all.
    keys: Map<Option<PortId>, Vec<FlowKey>>,
    /// Time at which a search found none, for each container.
    exhausted: Map<PortId, Instant>,
}

impl Displaceable {
    pub(super) fn forget(&mut self, port: PortId) {
        self.keys.remove(&Some(port));
        self.exhausted.remove(&port);
    }
}

impl Uplink {
    /// Checks whether a container may have another flow, and ends idle ones if not.
    pub(super) fn admit(&mut self, port: PortId) -> Result<(), DropReason> {
        if !self.has_room(port) {
            self.displace(port, Instant::now());
        }
        if self.has_room(port) { Ok(()) } else { Err(DropReason::EgressFlows) }
    }

    fn has_room(&self, port: PortId) -> bool {
        let count = self.counts.get(&port).copied().unwrap_or(0);
        // No container may have more than what is left for the others.
        let left = self.flows_max.saturating_sub(self.flows.len());
        count < FLOWS_PER_PORT_MAX && (count as usize) < left
    }

    /// Ends connections that may give way to one of a container: its own, or any if the worker has too many.
    fn displace(&mut self, port: PortId, now: Instant) {
        let exhausted = self.displaceable.exhausted.get(&port);
        if exhausted.is_some_and(|at| now.saturating_duration_since(*at) < SEARCH_PAUSE) {
            return;
        }
        let is_own = self.counts.get(&port).is_some_and(|count| *count >= FLOWS_PER_PORT_MAX);
        let of = is_own.then_some(port);
        if self.displace_found(port, of, now) {
            return;
        }
        let found = self.find_displaceable(of, now);
        self.displaceable.keys.insert(of, found);
        if !self.displace_found(port, of, now) {
            self.displaceable.exhausted.insert(port, now);
        }
    }

    /// Ends some of the connections that the last search has found, to make room for `port`. Returns whether there was one.
    fn displace_found(&mut self, port: PortId, of: Option<PortId>, now: Instant) -> bool {
        let mut count = 0;
        while (count < DISPLACED_AT_ONCE || count < CLOSED_AT_ONCE && !self.has_room(port))
            && let Some(key) = self.displaceable.keys.get_mut(&of).and_then(Vec::pop)
        {
            // Since then it may have ended, or begun anew.
            if self.flows.get(key).is_some_and(|flow| flow.yields(now).is_some()) {
                self.retire(key);
                count += 1;
            }
        }
        self.io.cells().add(GatewayCounter::DisplacedFlows, count as u64);
        count > 0
    }

    /// Connections that may give way, the next one last: all that are over; if there are none, some that are
    /// idle.
    fn find_displaceable(&self, of: Option<PortId>, now: Instant) -> Vec<FlowKey> {
        let found = self.flows.iter().filter_map(|(key, flow)| {
            let is_wanted = of.is_none_or(|port| flow.tuple().port == port);
            Some((flow.yields(now).filter(|_| is_wanted)?, key))
        });
        let mut found: Vec<((bool, Instant), FlowKey)> = found.collect();
        found.sort_unstable_by(|a, b| b.cmp(a));
        let open = found.iter().take_while(|((is_open, _), _)| *is_open).count();
        // The next search may find closed ones, which go first.
        let first = if open < found.len() { open } else { open.saturating_sub(CLOSED_AT_ONCE) };
        found.into_iter().skip(first).map(|(_, key)| key).collect()
    }
}
