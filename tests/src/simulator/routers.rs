//! Learners behind NAT, and the checks of an idle cluster.
//!
//! A router holds one mapping for each peer of its node. When it forgets a mapping, messages vanish in both directions until the
//! node behind it connects again, and each sender learns of the loss only after a timeout. Raft's messages never pass a relay,
//! because a node behind NAT is never the leader. Losing a server therefore means here that it crashes or is cut off.

use std::collections::BTreeMap;

use rand::RngExt as _;
use rand::seq::IteratorRandom as _;
use vswitch_consensus::Group;
use vswitch_proto::id::NodeId;

use super::history::ClientRequest;
use super::subject::Subject;
use super::world::{Event, World};
use super::{MILLISECOND, SECOND, Time};

/// Times of the transport. The simulator's ticks are ten times as fast as the daemon's, and so are these.
const SILENCE_TIMEOUT: Time = 400 * MILLISECOND;
const RECONNECT_MAX: Time = 3 * SECOND;
/// Longest time between two heartbeats to an idle learner, on the slowest clock.
const IDLE_HEARTBEAT_MAX: Time = 3400 * MILLISECOND;

pub struct Router {
    /// Time without a message after which the router forgets a mapping.
    mapping_timeout: Time,
    /// Time of the last message with each peer. A time in the future is that at which the node will have connected again.
    used_at: BTreeMap<NodeId, Time>,
}

impl World {
    pub fn put_behind_router(&mut self, node: NodeId) {
        self.count("nodes behind NAT");
        let mapping_timeout = self.rng.random_range(100..4000) * MILLISECOND;
        self.routers.insert(node, Router { mapping_timeout, used_at: BTreeMap::new() });
    }

    /// Gives a router a new address, which breaks all connections through it.
    pub fn readdress_router(&mut self) {
        let Some(router) = self.routers.values_mut().choose(&mut self.rng) else { return };
        router.used_at.values_mut().for_each(|at| *at = self.now + self.rng.random_range(1..RECONNECT_MAX));
        self.count("new addresses");
    }

    /// Returns whether a message passes the routers between two nodes. If not, the sender's transport reports it later.
    pub fn passes_routers(&mut self, from: NodeId, to: NodeId) -> bool {
        let (home, peer) = if self.routers.contains_key(&from) { (from, to) } else { (to, from) };
        let Some(router) = self.routers.get_mut(&home) else { return true };
        let used_at = router.used_at.entry(peer).or_insert(self.now);
        let has_expired = !self.healing && *used_at + router.mapping_timeout < self.now;
        if has_expired {
            *used_at = self.now + self.rng.random_range(1..RECONNECT_MAX);
        }
        let passes = *used_at <= self.now;
        *used_at = self.now.max(*used_at);
        self.count_many("expired mappings", has_expired.into());
        if !passes {
            self.plan(SILENCE_TIMEOUT, Event::Undelivered { from, to });
        }
        passes
    }

    /// Checks that idle learners get few messages, remain reachable, learn a change at once, and are missed when they vanish.
    pub fn check_idle_learners(&mut self) -> Result<(), String> {
        self.cancel_pending_faults();
        // Connections are reestablished and unanswered messages repeated within this time.
        self.until(self.now + RECONNECT_MAX + IDLE_HEARTBEAT_MAX)?;
        let Some(leader) = self.leader() else { return Err("an idle cluster has no leader".into()) };
        let mut learners = self.running(leader)?.members().learners.clone();
        learners.retain(|node| self.running(*node).is_ok());
        self.count_many("idle learners", learners.len() as u64);
        self.messages_to.clear();
        for _ in 0..IDLE_HEARTBEAT_MAX / (100 * MILLISECOND) {
            self.until(self.now + 100 * MILLISECOND)?;
            for &learner in &learners {
                if !self.reaches(leader, learner)? || !self.reaches(learner, leader)? {
                    return Err(format!("the idle learner {} and its leader miss each other", learner.0));
                }
            }
        }
        // The learner's own clock may be faster, so that it asks before the heartbeat is due.
        // A removed voter that has missed its removal keeps asking for votes. Real nodes refuse its connections.
        let members = self.running(leader)?.members();
        for (learner, senders) in self.messages_to.iter().filter(|(to, _)| learners.contains(to)) {
            if members.all().filter_map(|member| senders.get(&member)).sum::<u64>() > 4 {
                return Err(format!("the idle learner {} got too many messages: {senders:?}", learner.0));
            }
        }
        let before = self.running(leader)?.applied();
        self.ask(0, ClientRequest::RotateToken);
        while self.running(leader)?.applied() == before {
            self.until(self.now + 10 * MILLISECOND)?;
        }
        self.until(self.now + 50 * MILLISECOND)?;
        for &learner in &learners {
            if self.running(learner)?.applied() == before {
                return Err(format!("a change does not reach the idle learner {} at once", learner.0));
            }
            self.blocked.extend([(leader, learner), (learner, leader)]);
        }
        self.until(self.now + IDLE_HEARTBEAT_MAX + SECOND)?;
        for &learner in &learners {
            if self.reaches(leader, learner)? || self.reaches(learner, leader)? {
                return Err(format!("the learner {} is cut off, but counts as reachable", learner.0));
            }
        }
        Ok(())
    }

    pub fn running(&self, node: NodeId) -> Result<&Group<Subject>, String> {
        let group = self.hosts.get(&node).and_then(|host| host.group.as_ref());
        group.ok_or_else(|| format!("node {} is down", node.0))
    }

    fn reaches(&self, from: NodeId, to: NodeId) -> Result<bool, String> {
        Ok(self.running(from)?.status().peers.iter().any(|peer| peer.node == to && peer.is_reachable))
    }
}
