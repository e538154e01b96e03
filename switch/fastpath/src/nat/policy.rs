//! The parts of the host's configuration that decide whether a flow may bypass the host's network stack.

use std::net::SocketAddr;
use std::sync::Arc;

use vswitch_proto::api::SocketReason;

use super::{Nat, lock};

/// A firewall rule or other host setting that prevents offloading, because the eBPF programs would bypass it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Obstacle {
    pub reason: SocketReason,
    /// Names the rule or table, for `vswitchctl info`.
    pub description: String,
}

/// Describes whether and how the host's configuration allows offloading the flows of one IP version and transport protocol.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Assessment {
    /// The reason why every packet must pass through the host's network stack, or `None` if flows may be offloaded.
    pub obstacle: Option<Obstacle>,
    /// Whether the firewall may drop packets of an established flow, so that each flow must be probed before it is offloaded.
    pub may_drop: bool,
    /// Whether any firewall rule matches on the conntrack state.
    pub is_stateful: bool,
    /// Whether the firewall has a NAT chain.
    pub has_nat: bool,
    /// Whether an iptables-legacy table is loaded. Its rules are not read.
    pub has_legacy_table: bool,
}

/// A snapshot of the host's firewall, routing rules, IPsec policies and tc filters.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostPolicy {
    /// Whether and how TCP connections can be offloaded, for IPv4 (index 0) and IPv6 (index 1).
    pub tcp: [Assessment; 2],
    pub udp: [Assessment; 2],
    /// A counter that changes whenever the firewall changes, even if the assessments stay the same.
    pub firewall_generation: u64,
    /// Whether a routing rule matches on ports.
    pub has_port_rules: bool,
    /// Indexes of the external interfaces on which other software has an ingress tc filter.
    pub filtered_uplinks: Vec<u32>,
}

impl HostPolicy {
    /// Returns the assessment for TCP connections with this remote address.
    pub fn for_tcp(&self, remote: SocketAddr) -> &Assessment {
        &self.tcp[usize::from(remote.is_ipv6())]
    }

    /// Returns the assessment for UDP flows with this remote address.
    pub fn for_udp(&self, remote: SocketAddr) -> &Assessment {
        &self.udp[usize::from(remote.is_ipv6())]
    }
}

impl Nat {
    /// Returns the latest snapshot of the host's configuration.
    pub fn policy(&self) -> Arc<HostPolicy> {
        Arc::clone(&lock(&self.0.policy))
    }

    /// Replaces the snapshot and starts a new [epoch](Nat::epoch).
    pub fn set_policy(&self, policy: HostPolicy) {
        *lock(&self.0.policy) = Arc::new(policy);
        self.end_datagrams();
    }
}
