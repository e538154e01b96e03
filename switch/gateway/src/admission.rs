//! Admission of new flows. Each container has a flow limit, and closed, idle or abandoned connections are evicted to make
//! space.

use std::time::{Duration, Instant};

use vswitch_datapath::forward::DropReason;
use vswitch_datapath::tables::Map;
use vswitch_proto::api::GatewayCounter;
use vswitch_proto::id::PortId;

use crate::flow::FLOWS_PER_PORT_MAX;
use crate::gateway::CLOSED_AT_ONCE;
use crate::{Flow, FlowKey, Gateway};

/// Time to wait after an unsuccessful search for evictable flows before searching again for the same container. A search scans
/// all flows.
const SEARCH_PAUSE: Duration = Duration::from_millis(200);

/// Number of connections evicted at once when a flow limit is reached, unless more must be evicted to make space. The number is
/// small because the kernel caches only a few freed entries for reuse by new connections.
const EVICTED_AT_ONCE: usize = 8;

/// Cached candidates for eviction.
#[derive(Debug, Default)]
pub(crate) struct EvictionCandidates {
    /// Eviction candidates from the last search, keyed by the container that was searched, or by `None` for a search of all
    /// containers. The last flow in each list is evicted first.
    keys: Map<Option<PortId>, Vec<FlowKey>>,
    /// For each container, the last time that a search found no candidate.
    exhausted: Map<PortId, Instant>,
}

impl EvictionCandidates {
    pub fn remove_port(&mut self, port: PortId) {
        self.keys.remove(&Some(port));
        self.exhausted.remove(&port);
    }
}

impl Gateway {
    /// Checks whether a container may open another flow. At the limit, it first tries to evict closed or idle connections, and then
    /// the container's abandoned connection attempts and mappings.
    pub(crate) fn admit(&mut self, port: PortId) -> Result<(), DropReason> {
        if self.flows.has_capacity(port) {
            return Ok(());
        }

        let now = Instant::now();
        self.evict(port, now);
        for _ in 0..CLOSED_AT_ONCE {
            if self.flows.has_capacity(port) {
                break;
            }
            if !self.end_abandoned_handshake(port, now) && !self.evict_abandoned_mapping(port, now) {
                break;
            }
        }
        if self.flows.has_capacity(port) { Ok(()) } else { Err(DropReason::EgressFlows) }
    }

    /// Checks whether a container may begin another outbound TCP connection.
    pub(crate) fn admit_handshake(&mut self, port: PortId, now: Instant) -> Result<(), DropReason> {
        self.admit(port)?;

        let is_admitted = self.io.handshakes.has_capacity(port) || self.end_abandoned_handshake(port, now);
        if is_admitted { Ok(()) } else { Err(DropReason::EgressFlows) }
    }

    /// Evicts the container's longest-abandoned connection attempt, without telling the container. If that attempt turns out to be
    /// answered, it stays and only stops counting as a handshake. Returns whether there was such an attempt.
    fn end_abandoned_handshake(&mut self, port: PortId, now: Instant) -> bool {
        let Some(key) = self.io.handshakes.abandoned(port, now) else { return false };
        let is_opening = match (self.flows.get_mut(key), &mut self.offload.kernel) {
            (Some(Flow::Proxied(flow)), _) => flow.update_handshake(&mut self.io),
            (Some(Flow::Offloaded(flow)), Some(kernel)) => flow.update_handshake(&mut self.io, kernel),
            _ => return false,
        };

        if is_opening {
            self.remove(key);
            self.io.count(GatewayCounter::DisplacedFlows, 1);
        }
        true
    }

    /// Evicts connections to make space for a container. If the container is at its own limit, only its own connections are
    /// evicted. Otherwise, any container's connections can be evicted.
    fn evict(&mut self, port: PortId, now: Instant) {
        let exhausted = self.eviction.exhausted.get(&port);
        if exhausted.is_some_and(|at| now.saturating_duration_since(*at) < SEARCH_PAUSE) {
            return;
        }
        let is_own = self.flows.counts.get(port) >= FLOWS_PER_PORT_MAX;
        let of = is_own.then_some(port);
        if self.evict_candidates(port, of, now) {
            return;
        }
        let found = self.find_candidates(of, now);
        self.eviction.keys.insert(of, found);
        if !self.evict_candidates(port, of, now) {
            self.eviction.exhausted.insert(port, now);
        }
    }

    /// Evicts some candidates from the last search to make space for `port`. Returns whether any were evicted.
    fn evict_candidates(&mut self, port: PortId, of: Option<PortId>, now: Instant) -> bool {
        let mut count = 0;
        while (count < EVICTED_AT_ONCE || count < CLOSED_AT_ONCE && !self.flows.has_capacity(port))
            && let Some(key) = self.eviction.keys.get_mut(&of).and_then(Vec::pop)
        {
            // The connection may have been removed or reopened since the search.
            if self.flows.get(key).is_some_and(|flow| flow.eviction_rank(now).is_some()) {
                self.retire(key);
                count += 1;
            }
        }
        self.io.count(GatewayCounter::DisplacedFlows, count as u64);
        count > 0
    }

    /// Lists the connections that may be evicted, in reverse order of eviction. The list holds all closed connections or, if
    /// there are none, a few idle connections.
    fn find_candidates(&self, of: Option<PortId>, now: Instant) -> Vec<FlowKey> {
        let found = self.flows.iter().filter_map(|(key, flow)| {
            let is_wanted = of.is_none_or(|port| flow.tuple().port == port);
            Some((flow.eviction_rank(now).filter(|_| is_wanted)?, key))
        });
        let mut found: Vec<((bool, Instant), FlowKey)> = found.collect();
        found.sort_unstable_by(|a, b| b.cmp(a));
        let open = found.iter().take_while(|((is_open, _), _)| *is_open).count();
        // Return only a few idle connections, because the next search may find closed connections, which should be evicted first.
        let first = if open < found.len() { open } else { open.saturating_sub(CLOSED_AT_ONCE) };
        found.into_iter().skip(first).map(|(_, key)| key).collect()
    }
}
