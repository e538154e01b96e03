//! NAT mappings for the connectionless protocols, UDP and ICMP echo. When a container has too many mappings, its least recently
//! used mapping is evicted.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use vswitch_datapath::budget::Cost;
use vswitch_datapath::forward::DropReason;
use vswitch_datapath::gateway::dns;
use vswitch_datapath::tables::Map;
use vswitch_proto::api::{GatewayCounter, SocketReason};
use vswitch_proto::id::PortId;

use crate::handshakes::ABANDONED_AFTER;
use crate::{After, Context, Flow, FlowInfo, FlowKey, FlowTuple, Gateway, Io};

/// Maximum number of mappings per container.
const MAPPINGS_PER_PORT_MAX: usize = 2048;

/// Maximum number of mappings per worker. Each mapping uses a host port, and by default the host has only 28,232 ephemeral ports.
const MAPPINGS_MAX: usize = 8192;

/// Number of NAT mappings at the front of the eviction queue that are searched for the least recently used mapping.
const CANDIDATES: usize = 32;

/// Idle timeout of a mapping that has received no reply (RFC 4787 section 4.3, RFC 5508 section 3.2).
const TIMEOUT: Duration = Duration::from_secs(120);

/// Idle timeout of a mapping that has carried traffic in both directions.
const TIMEOUT_ANSWERED: Duration = Duration::from_secs(300);

/// Idle timeout of a mapping that has only sent DNS queries. RFC 4787 allows a shorter timeout for such ports. A resolver waits a
/// few seconds at most, and uses a new port for each query.
const TIMEOUT_QUERIES: Duration = Duration::from_secs(30);

/// Usage statistics of a mapping.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MappingUsage {
    pub(crate) began: Instant,
    pub(crate) last: Instant,
    pub(crate) sent_bytes: u64,
    pub(crate) received_bytes: u64,
    pub(crate) is_answered: bool,
    /// Whether the mapping has sent to any port other than the DNS port.
    has_other_peers: bool,
}

impl MappingUsage {
    pub fn new(now: Instant) -> MappingUsage {
        MappingUsage {
            began: now,
            last: now,
            sent_bytes: 0,
            received_bytes: 0,
            is_answered: false,
            has_other_peers: false,
        }
    }

    /// Records a destination port that the mapping sends to.
    pub fn record_peer_port(&mut self, port: u16) {
        self.has_other_peers |= port != dns::PORT;
    }

    pub fn send(&mut self, bytes: usize, now: Instant) {
        self.last = now;
        self.sent_bytes += bytes as u64;
    }

    pub fn receive(&mut self, bytes: usize, now: Instant) {
        (self.last, self.is_answered) = (now, true);
        self.received_bytes += bytes as u64;
    }

    /// Whether the mapping has never had a reply, and has not been used for some seconds.
    fn is_abandoned(&self, now: Instant) -> bool {
        !self.is_answered && now.saturating_duration_since(self.last) > ABANDONED_AFTER
    }

    /// Returns the time at which the mapping expires if it stays idle.
    fn ends_at(&self) -> Instant {
        self.last
            + match (self.has_other_peers, self.is_answered) {
                (false, _) => TIMEOUT_QUERIES,
                (true, false) => TIMEOUT,
                (true, true) => TIMEOUT_ANSWERED,
            }
    }

    /// Handles the mapping's timer: ends the mapping if it has expired, and sets the timer again otherwise.
    pub fn expire(&self, key: FlowKey, io: &mut Io, now: Instant) -> After {
        if now >= self.ends_at() {
            return After::End;
        }
        io.scheduler.wake_at(key, self.ends_at());
        After::Keep
    }

    pub fn info(
        &self,
        tuple: FlowTuple,
        host: Option<SocketAddr>,
        socket_reason: Option<SocketReason>,
        now: Instant,
    ) -> FlowInfo {
        FlowInfo {
            port: tuple.port,
            protocol: tuple.protocol,
            container: tuple.container,
            remote: tuple.remote,
            host,
            socket_reason,
            state: if self.is_answered { "answered" } else { "unanswered" },
            sent_bytes: self.sent_bytes,
            received_bytes: self.received_bytes,
            age: now.saturating_duration_since(self.began),
            idle: now.saturating_duration_since(self.last),
        }
    }
}

/// The eviction queues for the mappings of all containers.
#[derive(Debug, Default)]
pub(crate) struct Mappings {
    queues: Map<PortId, MappingQueue>,
    count: usize,
}

/// The mappings of one container.
#[derive(Debug, Default)]
struct MappingQueue {
    count: usize,
    /// Keys in the order in which they are considered for eviction. May include keys of removed mappings.
    order: VecDeque<FlowKey>,
}

impl Mappings {
    /// Returns the container that must lose a NAT mapping before the container on `port` can get a new one. This is `port` itself
    /// if it is at its own limit, or the container with the most mappings if the worker is at its limit. Returns `None` if
    /// neither limit is reached.
    fn port_to_evict(&self, port: PortId) -> Option<PortId> {
        if self.queues.get(&port).is_some_and(|queue| queue.count >= MAPPINGS_PER_PORT_MAX) {
            return Some(port);
        }
        let largest = || self.queues.iter().max_by_key(|(_, queue)| queue.count).map(|(port, _)| *port);
        if self.count >= MAPPINGS_MAX { largest() } else { None }
    }

    fn add(&mut self, port: PortId, key: FlowKey, last_use: impl Fn(FlowKey) -> Option<Instant>) {
        let queue = self.queues.entry(port).or_default();
        // Each time a key is added, check whether two old keys are stale. This keeps the queue at most twice as long as
        // necessary.
        for _ in 0..2 {
            if let Some(key) = queue.order.pop_front().filter(|key| last_use(*key).is_some()) {
                queue.order.push_back(key);
            }
        }
        queue.order.push_back(key);
        queue.count += 1;
        self.count += 1;
    }

    /// Records that one of a container's mappings was removed.
    pub fn remove(&mut self, port: PortId) {
        let Some(queue) = self.queues.get_mut(&port) else { return };
        queue.count -= 1;
        self.count -= 1;
        if queue.count == 0 {
            self.queues.remove(&port);
        }
    }

    /// Returns the least recently used mapping among the first few in the container's queue.
    fn least_used(&mut self, port: PortId, last_use: impl Fn(FlowKey) -> Option<Instant>) -> Option<FlowKey> {
        let order = &mut self.queues.get_mut(&port)?.order;
        let in_turn = (0..order.len()).filter_map(|_| {
            let key = order.pop_front()?;
            let used = last_use(key)?;
            order.push_back(key);
            Some((used, key))
        });
        in_turn.take(CANDIDATES).min_by_key(|(used, _)| *used).map(|(_, key)| key)
    }
}

impl Gateway {
    /// Adds a mapping, and evicts another mapping if a limit is reached.
    pub(crate) fn add_mapping(&mut self, cx: &Context<'_>, flow: Flow) -> Result<FlowKey, DropReason> {
        let tuple = flow.tuple();
        while let Some(port) = self.mappings.port_to_evict(tuple.port) {
            let flows = &self.flows;
            let last_use = |key| flows.get(key).and_then(Flow::last_use);
            let Some(key) = self.mappings.least_used(port, last_use) else {
                return Err(DropReason::EgressFlows);
            };
            self.remove(key);
            self.io.count(GatewayCounter::DisplacedFlows, 1);
        }

        let key = self.add(flow)?;
        let flows = &self.flows;
        self.mappings.add(tuple.port, key, |key| flows.get(key).and_then(Flow::last_use));
        self.io.scheduler.wake_at(key, cx.now + TIMEOUT_QUERIES);

        // Charge for opening a socket and possibly closing another.
        self.io.cost += Cost::REQUEST;
        Ok(key)
    }

    /// Evicts one of the container's abandoned mappings, to make space for any kind of flow. Returns whether it found one.
    pub(crate) fn evict_abandoned_mapping(&mut self, port: PortId, now: Instant) -> bool {
        let flows = &self.flows;
        let usage = |key| flows.get(key).and_then(Flow::usage);
        // All other mappings count as just used, so that an abandoned one is preferred.
        let rank = |key| usage(key).map(|usage| if usage.is_abandoned(now) { usage.last } else { now });
        let Some(key) = self.mappings.least_used(port, rank) else { return false };
        if !usage(key).is_some_and(|usage| usage.is_abandoned(now)) {
            return false;
        }

        self.remove(key);
        self.io.count(GatewayCounter::DisplacedFlows, 1);
        true
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use slotmap::SlotMap;

    use super::*;

    /// A minimal stand-in for the NAT gateway: mappings and their times of last use.
    struct TestGateway {
        mappings: Mappings,
        flows: SlotMap<FlowKey, (PortId, Instant)>,
        now: Instant,
    }

    impl TestGateway {
        fn new() -> TestGateway {
            TestGateway { mappings: Mappings::default(), flows: SlotMap::with_key(), now: Instant::now() }
        }

        /// Adds a mapping for a port. Returns its key, and the port whose mapping was evicted, if any.
        fn add(&mut self, port: u32) -> (FlowKey, Option<PortId>) {
            self.now += Duration::from_millis(1);
            let flows = &self.flows;
            let last_use = |key| flows.get(key).map(|(_, last)| *last);
            let port_to_evict = self.mappings.port_to_evict(PortId(port));
            let given =
                port_to_evict.and_then(|port_to_evict| self.mappings.least_used(port_to_evict, last_use));
            given.into_iter().for_each(|key| self.remove(key));
            let key = self.flows.insert((PortId(port), self.now));
            let flows = &self.flows;
            self.mappings.add(PortId(port), key, |key| flows.get(key).map(|(_, last)| *last));
            (key, port_to_evict)
        }

        fn remove(&mut self, key: FlowKey) {
            let (port, _) = self.flows.remove(key).unwrap();
            self.mappings.remove(port);
        }

        fn counts(&self) -> HashMap<PortId, usize> {
            let mut counts = HashMap::new();
            self.flows.values().for_each(|(port, _)| *counts.entry(*port).or_default() += 1);
            counts
        }
    }

    #[test]
    fn full_container_loses_its_least_used_mapping() {
        let mut gateway = TestGateway::new();
        let (used, _) = gateway.add(1);
        for _ in 0..3 * MAPPINGS_PER_PORT_MAX {
            gateway.now += Duration::from_millis(1);
            gateway.flows[used].1 = gateway.now;
            gateway.add(1);
        }
        assert_eq!(gateway.flows.len(), MAPPINGS_PER_PORT_MAX);
        assert!(gateway.flows.contains_key(used));
    }

    #[test]
    fn container_with_few_mappings_keeps_them() {
        let mut gateway = TestGateway::new();
        let few: Vec<FlowKey> = (0..10).map(|_| gateway.add(99).0).collect();
        let ports = 1..=8;
        for port in ports.clone().cycle().take(30_000) {
            let (_, port_to_evict) = gateway.add(port);
            assert_ne!(port_to_evict, Some(PortId(99)));
        }
        assert_eq!(gateway.flows.len(), MAPPINGS_MAX);
        assert!(few.iter().all(|key| gateway.flows.contains_key(*key)));
        let counts = gateway.counts();
        assert!(ports.into_iter().all(|port| counts[&PortId(port)] > 1000), "{counts:?}");
    }

    #[test]
    fn ended_mapping_frees_its_place() {
        let mut gateway = TestGateway::new();
        let (kept, _) = gateway.add(1);
        for _ in 0..10_000 {
            let (key, _) = gateway.add(1);
            gateway.remove(key);
        }
        assert!(gateway.mappings.queues[&PortId(1)].order.len() < 10);
        gateway.remove(kept);
        assert_eq!((gateway.mappings.queues.len(), gateway.mappings.count), (0, 0));
    }

    #[test]
    fn a_mapping_lives_as_long_as_answers_may_take() {
        let now = Instant::now();
        for (ports, unanswered, answered) in [(&[53][..], 30, 30), (&[123], 120, 300), (&[53, 443], 120, 300)]
        {
            let mut usage = MappingUsage::new(now);
            ports.iter().for_each(|port| usage.record_peer_port(*port));
            usage.send(10, now);
            assert_eq!(usage.ends_at(), now + Duration::from_secs(unanswered), "{ports:?}");
            usage.receive(10, now + Duration::from_secs(1));
            assert_eq!(usage.ends_at(), now + Duration::from_secs(answered + 1), "{ports:?}");
        }
    }
}
