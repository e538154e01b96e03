//! Decides whether a learner is behind NAT, so that the result of its join is not final.
//!
//! The flag says that the node accepts no TCP connections, and only evidence about TCP changes it. Encrypted paths survive a change. VXLAN
//! does not, so the flag is not set while the node [uses VXLAN](VxlanUse).
//!
//! - A node clears the flag once every voter has connected to its current address. [`InboundProbes`] schedules those connections.
//! - A node sets the flag if it reaches the leader, but the leader cannot reach it. After a move, it asks the relays at once.
//! - A node that has cleared the flag sets it again as soon as the evidence no longer holds: if the node moves, or if no relay can connect
//!   to it. The leader would not notice a firewall, which lets established connections pass.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use vswitch_proto::id::{Name, NodeId};
use vswitch_proto::wire::encapsulation::Encapsulation;

use super::PeerTable;
use crate::{Network, Shared, View};

/// Interval between polls.
pub const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Time without a leader after which a learner suspects that it cannot be reached.
pub const LEADERLESS_TIMEOUT: Duration = Duration::from_secs(20);
/// Number of failed checks in a row after which the flag is set. After the first, an outage in both directions may just have ended.
const FAILURES_MAX: u32 = 2;
/// Pause after a failed check, or after one without a leader.
const REPEAT_PAUSE: Duration = Duration::from_secs(10);
/// Usual pause between two checks or probes.
const PAUSE: Duration = Duration::from_secs(30);
/// Pause between the checks and probes that cost a TLS handshake, after the first [`RECENT`].
const LATE_PAUSE: Duration = Duration::from_secs(300);
const RECENT: Duration = Duration::from_secs(3600);

/// A use of VXLAN on this node, which setting the flag would end.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum VxlanUse {
    /// The daemon has not read its containers yet.
    #[default]
    Unknown,
    Unused,
    /// A container is connected to an unencrypted network.
    Container {
        container: Name,
        network: Name,
    },
    /// An interface of this node connects an unencrypted network to a LAN.
    Lan {
        network: Name,
    },
    /// This node passes the clients of cluster-wide ports to other nodes in an unencrypted network.
    Ports,
}

impl VxlanUse {
    /// Reads the local endpoints. The cluster's leases would not do: without a leader, they include those of stopped containers, and lack
    /// the borrowed ones.
    pub fn find(view: View<'_>, table: &PeerTable) -> VxlanUse {
        let is_unencrypted = |network: &&Network| network.encapsulation() == Some(Encapsulation::Vxlan);
        let networks = view.local.overlays().filter_map(|id| view.shared.network(id));
        for network in networks.filter(is_unencrypted) {
            let mut endpoints = view.local.endpoints_in(&network.id);
            if let Some(container) = endpoints.find_map(|endpoint| view.local.container(&endpoint.container))
            {
                return VxlanUse::Container {
                    container: container.name.clone(),
                    network: network.name.clone(),
                };
            }
        }

        let mut unencrypted = view.shared.networks().filter(is_unencrypted);
        if let Some(network) = unencrypted.find(|network| view.lan_port(network).is_some()) {
            return VxlanUse::Lan { network: network.name.clone() };
        }

        if table.relays_ports_in_vxlan() { VxlanUse::Ports } else { VxlanUse::Unused }
    }
}

/// A learner's circumstances.
#[derive(Debug, Clone)]
pub struct Facts {
    pub me: NodeId,
    /// The flag as this node has stored it. The cluster's state follows it.
    pub is_behind_nat: bool,
    pub address: SocketAddr,
    pub has_leader: bool,
    /// Whether this node's settings allow it to set the flag.
    pub may_set: bool,
    pub vxlan_use: VxlanUse,
    /// When each node last opened a connection to probe this node.
    pub probed_at: BTreeMap<NodeId, Instant>,
}

/// A task for the owner of a [`NatFlag`]. The result of a check goes to [`NatFlag::observe_check`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Check whether a voter is the leader, and says that it cannot reach this node.
    AskLeader,
    /// Check whether the relays answer, but cannot connect to this node.
    AskRelays,
    /// Store the flag, and ask the leader to record it.
    Set,
    /// Ask the leader again to record the stored flag.
    Announce,
    Clear,
}

#[derive(Debug)]
pub struct NatFlag {
    /// The flag and the address at the last poll.
    last: Option<(bool, SocketAddr)>,
    /// Time at which one of them changed. Older evidence does not count.
    changed_at: Instant,
    /// The address for which this node last cleared the flag.
    cleared_for: Option<SocketAddr>,
    /// Whether the check that follows a move has been made for the current address.
    has_checked_move: bool,
    led_at: Instant,
    checked_at: Instant,
    failures: u32,
}

impl NatFlag {
    pub fn new(now: Instant) -> NatFlag {
        NatFlag {
            last: None,
            changed_at: now,
            cleared_for: None,
            has_checked_move: false,
            led_at: now,
            checked_at: now,
            failures: 0,
        }
    }

    /// Whether this node has had no leader for [`LEADERLESS_TIMEOUT`].
    pub fn is_leaderless(&self, now: Instant) -> bool {
        now > self.led_at + LEADERLESS_TIMEOUT
    }

    /// Whether the checks have shown that this node needs the flag. That stays so while its [`VxlanUse`] keeps it from setting the flag.
    pub fn is_needed(&self) -> bool {
        self.failures >= FAILURES_MAX
    }

    pub fn observe_check(&mut self, now: Instant, is_unreachable: bool) {
        self.checked_at = now;
        self.failures = if is_unreachable { self.failures.saturating_add(1) } else { 0 };
    }

    pub fn poll(&mut self, now: Instant, shared: &Shared, facts: &Facts) -> Option<Action> {
        let current = (facts.is_behind_nat, facts.address);
        if self.last.replace(current).is_some_and(|last| last != current) {
            self.changed_at = now;
            self.has_checked_move = false;
            self.failures = 0;
        }
        if facts.has_leader {
            if self.is_leaderless(now) {
                self.failures = 0;
            }
            self.led_at = now;
        }

        if facts.is_behind_nat {
            self.poll_while_set(now, shared, facts)
        } else {
            self.poll_while_clear(now, shared, facts)
        }
    }

    fn poll_while_set(&mut self, now: Instant, shared: &Shared, facts: &Facts) -> Option<Action> {
        let is_valid = |at: &Instant| *at >= self.changed_at && now < *at + 2 * LATE_PAUSE;
        if shared.voters().all(|voter| facts.probed_at.get(&voter.id).is_some_and(is_valid)) {
            self.cleared_for = Some(facts.address);
            self.checked_at = now;
            return Some(Action::Clear);
        }

        // The daemon may have stopped after it stored the flag, and before the leader recorded it.
        let is_unrecorded = !shared.node(facts.me)?.info.is_behind_nat;
        if is_unrecorded && self.is_leaderless(now) && now >= self.checked_at + LEADERLESS_TIMEOUT {
            self.checked_at = now;
            return Some(Action::Announce);
        }
        None
    }

    fn poll_while_clear(&mut self, now: Instant, shared: &Shared, facts: &Facts) -> Option<Action> {
        let uses_vxlan = facts.vxlan_use != VxlanUse::Unused;
        if (!facts.may_set || uses_vxlan) && self.cleared_for.is_some() {
            // A move says nothing about the time when this obstacle ends.
            self.cleared_for = Some(facts.address);
        }
        if !facts.may_set {
            self.failures = 0;
            return None;
        }

        let has_moved = self.cleared_for.take_if(|address| *address != facts.address).is_some();
        if !uses_vxlan && (has_moved || self.is_needed()) {
            self.failures = 0;
            return Some(Action::Set);
        }

        // The leader has not delivered the new address, which counts as the first failed check. This also works after a restart.
        let is_unrecorded = shared.node(facts.me)?.info.address != facts.address;
        if is_unrecorded && !self.has_checked_move {
            self.has_checked_move = true;
            self.failures = FAILURES_MAX - 1;
            return Some(Action::AskRelays);
        }

        let (check, pause) = if self.is_leaderless(now) {
            (Action::AskLeader, LEADERLESS_TIMEOUT)
        } else if self.failures == 0 && (self.cleared_for.is_none() || uses_vxlan) {
            return None;
        } else if now < self.changed_at + RECENT {
            (Action::AskRelays, PAUSE)
        } else {
            (Action::AskRelays, LATE_PAUSE)
        };
        let pause = if self.failures > 0 { REPEAT_PAUSE } else { pause };
        if now >= self.checked_at + pause { Some(check) } else { None }
    }
}

/// A voter's schedule for connecting to the nodes behind NAT.
///
/// It includes only the nodes whose connections are not translated, because only a firewall can be hiding those. The address of
/// any other node is private. Packets for it would leave on the voter's uplink, or reach the node through a VPN that was not meant for them.
#[derive(Debug, Default)]
pub struct InboundProbes(BTreeMap<(NodeId, SocketAddr), Schedule>);

#[derive(Debug)]
struct Schedule {
    first_at: Instant,
    last_at: Instant,
    has_succeeded: bool,
}

impl InboundProbes {
    /// Returns the nodes to probe. `sources` has the source address of each node's standby connection, which shows that the node runs.
    pub fn poll(
        &mut self,
        now: Instant,
        shared: &Shared,
        sources: &BTreeMap<NodeId, IpAddr>,
    ) -> Vec<(NodeId, SocketAddr)> {
        self.0.retain(|(node, address), _| {
            shared.node(*node).is_some_and(|node| node.info.is_behind_nat && node.info.address == *address)
        });

        let mut due = Vec::new();
        for node in shared.nodes().filter(|node| node.info.is_behind_nat) {
            if !sources.get(&node.id).is_some_and(|source| is_untranslated(*source, node.info.address.ip())) {
                continue;
            }

            let key = (node.id, node.info.address);
            let schedule =
                self.0.entry(key).or_insert(Schedule { first_at: now, last_at: now, has_succeeded: false });

            let age = schedule.last_at - schedule.first_at;
            let pause = if age >= RECENT && schedule.has_succeeded { LATE_PAUSE } else { PAUSE.min(age) };
            if now >= schedule.last_at + pause {
                schedule.last_at = now;
                due.push(key);
            }
        }
        due
    }

    pub fn observe(&mut self, node: NodeId, address: SocketAddr, has_succeeded: bool) {
        if let Some(schedule) = self.0.get_mut(&(node, address)) {
            schedule.has_succeeded = has_succeeded;
        }
    }
}

/// Returns whether a connection from `source` can have left the node with the `advertised` address without translation.
fn is_untranslated(source: IpAddr, advertised: IpAddr) -> bool {
    match (source, advertised) {
        // Hosts prefer a temporary address in the same /64 as the source (RFC 8981).
        (IpAddr::V6(source), IpAddr::V6(advertised)) => source.segments()[..4] == advertised.segments()[..4],
        _ => source == advertised,
    }
}
