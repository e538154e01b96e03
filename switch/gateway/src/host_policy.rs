//! Decides whether the host is *plain*, which means that flows can bypass its network stack and still behave as if they used host
//! sockets.
//!
//! The decision uses an allow list. Any configuration that is not known to be harmless is an [`Obstacle`], and the affected flows
//! are proxied through host sockets. Workers check the route of each flow separately.

use std::io;
use std::os::fd::OwnedFd;

use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket};
use vswitch_fastpath::has_foreign_filter;
use vswitch_fastpath::nat::policy::{Assessment, HostPolicy, Obstacle};
use vswitch_proto::api::SocketReason;
use vswitch_proto::command::Protocol;
use vswitch_sys::ip::Routes;

use ruleset::Ruleset;

pub mod docker_user;
mod nftables;
mod routing;
mod ruleset;
#[cfg(test)]
mod tests;

pub use routing::{Diversion, describe_routes, rule_diverting};

/// Reads the firewall and routing configuration of the calling thread's network namespace. The firewall is expensive to read, so
/// its assessment is cached.
#[derive(Debug)]
pub struct Inspector {
    /// Results of analyzing the nftables ruleset for TCP and UDP, each for IPv4 and IPv6.
    firewall: [[Assessment; 2]; 2],
    generation: u64,
    has_read_failed: bool,
    routes: Option<Routes>,
}

impl Inspector {
    /// Creates an inspector. It has no firewall information until [`Inspector::read_firewall`] is called.
    pub fn open() -> Inspector {
        Inspector {
            firewall: Default::default(),
            generation: 0,
            has_read_failed: false,
            routes: Routes::open().ok(),
        }
    }

    /// Reads the firewall rules and increments the firewall generation.
    pub fn read_firewall(&mut self) {
        let ruleset = nftables::read();
        self.firewall = assess_firewall(&ruleset);
        self.has_read_failed = ruleset.is_err();
        self.generation += 1;
    }

    /// Whether the last attempt to read the firewall failed and should be retried.
    pub fn has_read_failed(&self) -> bool {
        self.has_read_failed
    }

    /// Builds the host policy from the cached firewall assessment and the current routing rules, IPsec policies and tc filters.
    /// `uplinks` are the indexes of the host's external interfaces.
    pub fn policy(&self, uplinks: &[u32]) -> HostPolicy {
        let [mut tcp, mut udp] = self.firewall.clone();
        let has_ipsec = self.routes.as_ref().is_some_and(Routes::has_policies);
        let mut has_port_rules = false;

        for is_ipv6 in [false, true] {
            let rules = routing::rules(is_ipv6);
            has_port_rules |= rules.iter().flatten().any(|rule| rule.matches_ports);

            let legacy_obstacle = legacy_table(is_ipv6);
            let has_legacy_table = legacy_obstacle.is_some();
            let obstacle = match &rules {
                _ if has_ipsec => Some(obstacle(SocketReason::Ipsec, "the host has IPsec policies".into())),
                Ok(rules) => rules.iter().find_map(routing::Rule::obstacle).or(legacy_obstacle),
                Err(error) => {
                    Some(obstacle(SocketReason::Rule, format!("cannot read the ip rules: {error}")))
                }
            };

            for assessment in [&mut tcp, &mut udp].map(|both| &mut both[usize::from(is_ipv6)]) {
                assessment.obstacle = obstacle.clone().or(assessment.obstacle.take());
                assessment.has_legacy_table = has_legacy_table;
            }
        }

        let is_filtered = |uplink: &u32| has_foreign_filter(*uplink).unwrap_or(true);
        let filtered_uplinks = uplinks.iter().copied().filter(is_filtered).collect();
        HostPolicy { tcp, udp, firewall_generation: self.generation, has_port_rules, filtered_uplinks }
    }
}

fn obstacle(reason: SocketReason, description: String) -> Obstacle {
    Obstacle { reason, description }
}

fn assess_firewall(ruleset: &io::Result<Ruleset>) -> [[Assessment; 2]; 2] {
    let assess = |protocol, is_ipv6| match ruleset {
        Ok(ruleset) => ruleset.assess(protocol, is_ipv6),
        Err(error) => Assessment {
            obstacle: Some(obstacle(SocketReason::Firewall, format!("cannot read the firewall: {error}"))),
            may_drop: true,
            is_stateful: true,
            has_nat: true,
            ..Assessment::default()
        },
    };
    [Protocol::Tcp, Protocol::Udp].map(|protocol| [false, true].map(|is_ipv6| assess(protocol, is_ipv6)))
}

/// Returns a reason not to offload flows if an iptables-legacy table is loaded. The kernel does not announce changes to these
/// tables, so a new rule would not reach offloaded flows in time.
fn legacy_table(is_ipv6: bool) -> Option<Obstacle> {
    let ip = if is_ipv6 { "ip6" } else { "ip" };
    // The file is missing unless the kernel module is loaded.
    let names = std::fs::read_to_string(format!("/proc/thread-self/net/{ip}_tables_names")).ok()?;
    let table = names.lines().next()?;
    Some(obstacle(SocketReason::Firewall, format!("{ip}tables-legacy has the table {table}")))
}

fn open_netlink(protocol: SockProtocol) -> io::Result<OwnedFd> {
    Ok(socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, protocol)?)
}
