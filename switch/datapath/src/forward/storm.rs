//! Storm control: limits the rate of flooded frames from each port and each remote host. Frames to the gateway have a separate
//! limit.
//!
//! Each broadcast, multicast or unknown unicast frame costs one token. So does each ARP request or neighbor solicitation that the
//! switch answers. Frames to a known receiver cost nothing. The number of receivers is ignored here, because workers separately
//! charge a port for each copy that they write.
//!
//! The token bucket uses virtual scheduling (the generic cell rate algorithm, ITU-T I.371 annex A). Each bucket stores one
//! timestamp instead of a token count that needs refilling.
//!
//! # Limits
//! There is one bucket per ingress port, and one per network and tunnel endpoint. All workers share them, because several may
//! read the same port. When the map grows, the buckets of removed ports and the full buckets of tunnel endpoints are deleted.

use std::collections::HashMap;
use std::num::NonZeroU32;
use std::time::{Duration, Instant};

use vswitch_proto::id::Vni;

use super::decide::{Budget, Decision};
use super::verdict::Verdict;
use crate::drops::DropReason;
use crate::tables::{Location, Tables};

/// Rate limit for frames from one port or tunnel endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StormLimit {
    pub frames_per_s: NonZeroU32,
    /// Maximum number of frames in a burst after an idle period.
    pub burst: NonZeroU32,
}

impl Default for StormLimit {
    /// Returns a limit of 20,000 frames per second, with a burst of the same size. That is far more than a container needs to
    /// resolve hundreds of neighbors, and less than a loop or a flooding tool sends.
    fn default() -> StormLimit {
        const FRAMES: NonZeroU32 = NonZeroU32::new(20_000).expect("20,000 is not 0");
        StormLimit { frames_per_s: FRAMES, burst: FRAMES }
    }
}

/// The storm control limits. See the module documentation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ForwardConfig {
    /// Rate limit for flooded frames, and for ARP requests and neighbor solicitations that the switch answers. It applies
    /// separately to each port, and to each tunnel endpoint in each network.
    pub storm: Option<StormLimit>,
    /// Limit on frames to the gateway, per port.
    pub gateway: Option<StormLimit>,
}

impl Default for ForwardConfig {
    fn default() -> ForwardConfig {
        ForwardConfig { storm: Some(StormLimit::default()), gateway: Some(StormLimit::default()) }
    }
}

/// The token buckets of all ports and tunnel endpoints.
#[derive(Debug)]
pub(super) struct StormControl {
    storm: Buckets,
    gateway: Buckets,
}

impl StormControl {
    pub(super) fn new(config: ForwardConfig) -> StormControl {
        StormControl { storm: Buckets::new(config.storm), gateway: Buckets::new(config.gateway) }
    }

    /// Takes a token from the sender's bucket if the frame is subject to a rate limit. If the bucket is empty, the verdict
    /// becomes a drop.
    #[inline]
    pub(super) fn charge(&mut self, tables: &Tables, decision: &mut Decision<'_>, now: Instant) {
        let (Some(budget), Some(entry)) = (decision.charge, &decision.entry) else { return };
        let (buckets, reason) = match budget {
            Budget::Storm => (&mut self.storm, DropReason::StormControl),
            Budget::Gateway => (&mut self.gateway, DropReason::GatewayLimit),
        };
        if !buckets.admit(tables, (entry.vni, entry.location()), now) {
            decision.verdict = Verdict::Drop(reason);
        }
    }
}

/// Ratio of a tunnel endpoint's rate limit to a port's rate limit. The remote host already limits each of its containers, so one
/// container cannot use up the limit of its whole host.
const TUNNEL_PORTS: u32 = 4;

#[derive(Debug)]
struct Buckets {
    limit: Option<StormLimit>,
    /// Time at which each bucket is full again. A missing entry means that the bucket is full.
    full_at: HashMap<(Vni, Location), Instant>,
    /// Size of `full_at` that triggers the next cleanup of unneeded buckets.
    tidy_at: usize,
}

const TIDY_AT_MIN: usize = 64;

impl Buckets {
    fn new(limit: Option<StormLimit>) -> Buckets {
        Buckets { limit, full_at: HashMap::new(), tidy_at: TIDY_AT_MIN }
    }

    /// Takes a token from the bucket of a port or tunnel endpoint. Returns false if the bucket is empty.
    fn admit(&mut self, tables: &Tables, from: (Vni, Location), now: Instant) -> bool {
        let Some(limit) = self.limit else { return true };
        let ports = if matches!(from.1, Location::Vtep(_)) { TUNNEL_PORTS } else { 1 };
        let interval = Duration::from_secs(1) / limit.frames_per_s.get() / ports;
        let debt_max = interval * limit.burst.get().saturating_mul(ports).saturating_sub(1);

        if self.full_at.len() >= self.tidy_at {
            self.delete_useless(tables, now);
        }

        let full_at = self.full_at.entry(from).or_insert(now);
        let begin = (*full_at).max(now);
        if begin - now > debt_max {
            return false;
        }

        *full_at = begin + interval;
        true
    }

    fn delete_useless(&mut self, tables: &Tables, now: Instant) {
        self.full_at.retain(|(_, location), full_at| match location {
            Location::Port(port) => tables.ports.contains_key(port),
            Location::Vtep(_) => *full_at > now,
        });
        self.tidy_at = TIDY_AT_MIN.max(2 * self.full_at.len());
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use vswitch_proto::id::PortId;

    use super::*;
    use crate::forward::tests::{instant, network, tables};

    fn limit(frames_per_s: u32, burst: u32) -> Option<StormLimit> {
        let positive = |n| NonZeroU32::new(n).unwrap();
        Some(StormLimit { frames_per_s: positive(frames_per_s), burst: positive(burst) })
    }

    fn vni() -> Vni {
        Vni::new(1).unwrap()
    }

    fn at(port: u32) -> (Vni, Location) {
        (vni(), Location::Port(PortId(port)))
    }

    #[test]
    fn a_bucket_empties_and_fills_by_time() {
        let tables = tables(&[network(1, &[1, 2])]);
        let (mut storm, t0) = (Buckets::new(limit(10, 3)), instant());
        let mut admitted = |port, ms| storm.admit(&tables, at(port), t0 + Duration::from_millis(ms));
        assert_eq!([(); 4].map(|()| admitted(1, 0)), [true, true, true, false]);
        assert!(admitted(2, 0), "the other port has its own");
        assert!(!admitted(1, 99));
        assert!(admitted(1, 100));
        assert!(!admitted(1, 100));
        assert_eq!([(); 4].map(|()| admitted(1, 60_000)), [true, true, true, false]);
    }

    #[test]
    fn no_limit_admits_all() {
        let mut storm = Buckets::new(None);
        assert!((0..100_000).all(|_| storm.admit(&Tables::default(), at(1), instant())));
        assert!(storm.full_at.is_empty());
    }

    #[test]
    fn buckets_of_gone_ports_are_dropped() {
        let tables = tables(&[network(1, &[1, 2])]);
        let (mut storm, t0) = (Buckets::new(limit(10, 3)), instant());
        for id in 0..10_000 {
            storm.admit(&tables, at(id), t0);
            assert!(storm.full_at.len() <= TIDY_AT_MIN);
        }
        // The buckets of remaining ports are not refilled by the cleanup.
        (0..3).for_each(|_| _ = storm.admit(&tables, at(2), t0));
        (20_000..20_100).for_each(|id| _ = storm.admit(&tables, at(id), t0));
        assert!(!storm.admit(&tables, at(2), t0));
    }

    #[test]
    fn full_buckets_of_tunnel_endpoints_are_dropped() {
        let tables = Tables::default();
        let (mut storm, t0) = (Buckets::new(limit(10, 3)), instant());
        let vtep = |n: u32| (vni(), Location::Vtep(Ipv4Addr::from(n).into()));
        (0..3 * TUNNEL_PORTS).for_each(|_| _ = storm.admit(&tables, vtep(0), t0));
        let mut later = t0;
        for n in 1..1000 {
            storm.admit(&tables, vtep(n), later);
            later += Duration::from_micros(10);
        }
        assert!(!storm.admit(&tables, vtep(0), later), "its debt is kept");
        later += Duration::from_secs(1);
        (1000..3000).for_each(|n| {
            storm.admit(&tables, vtep(n), later);
            later += Duration::from_millis(10);
        });
        assert!(storm.full_at.len() <= TIDY_AT_MIN, "{} buckets", storm.full_at.len());
    }
}
