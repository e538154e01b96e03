//! The reference: a Linux bridge with nftables NAT on each node, and VXLAN between the nodes.

use std::fmt::Write;
use std::path::PathBuf;

use vswitch_tests::Host;
use vswitch_tests::cluster::address;

use super::machines::{FIREWALL, load_rules};
use super::scenario::{Route, Scenario};
use super::site::{container_addresses, gateway_addresses};
use crate::like_linux::site::PLAIN_BRIDGES;

pub struct Bridges<'a> {
    scenario: &'a Scenario,
    pub hosts: Vec<Host>,
}

impl<'a> Bridges<'a> {
    pub fn new(scenario: &'a Scenario, hosts: Vec<Host>) -> Bridges<'a> {
        let bridges = Bridges { scenario, hosts };
        for (node, host) in bridges.hosts.iter().enumerate() {
            let [ipv4, ipv6] = gateway_addresses(node);
            // The idle port keeps the bridge's carrier on while no container runs.
            host.sh(&format!(
                "{PLAIN_BRIDGES}
                 echo 1 >/proc/sys/net/ipv4/ip_forward; echo 1 >/proc/sys/net/ipv6/conf/all/forwarding
                 ip link add br0 up address 02:00:00:00:00:1{node} type bridge mcast_snooping 0
                 ip link add idle0 up master br0 type veth peer name idle1; ip link set idle1 up
                 ip address add {ipv4}/24 dev br0; ip address add {ipv6}/64 dev br0 nodad"
            ));
            if scenario.nodes() == 2 {
                let remote = address(1 - node);
                host.sh(&format!(
                    "ip link add vx0 up mtu 1400 master br0 type vxlan id 1 dstport 4789 remote {remote}"
                ));
            }
            bridges.load_rules(node);
        }
        bridges
    }

    pub fn load_rules(&self, node: usize) {
        let mut published = String::new();
        for container in 0..2 {
            let [ipv4, ipv6] = container_addresses(container);
            for flow in self.scenario.published_flows(container) {
                if flow.route == Route::Relayed || self.scenario.node_of(container) == node {
                    let is_port = format!("fib daddr type local {} dport {}", flow.protocol(), flow.port);
                    writeln!(published, "{is_port} dnat ip to {ipv4}\n{is_port} dnat ip6 to {ipv6}").unwrap();
                }
            }
        }

        // As in Docker Swarm, a client of a container on the other node is masqueraded, so that the replies return to this node.
        let mut relayed = String::new();
        if self.scenario.nodes() == 2 {
            let [ipv4, ipv6] = container_addresses(1 - node);
            relayed = format!(
                "ip daddr {ipv4} ct status dnat masquerade; ip6 daddr {ipv6} ct status dnat masquerade;"
            );
        }

        let firewall = if self.scenario.has_firewall { FIREWALL } else { "" };
        let rules = format!(
            r#"table inet nat {{
                chain published {{
                    {published}
                }}
                chain inbound {{ type nat hook prerouting priority -100; jump published; }}
                chain local {{ type nat hook output priority -100; jump published; }}
                chain outbound {{ type nat hook postrouting priority 100; iifname br0 oifname "w*" masquerade; {relayed} }}
            }}
            {firewall}"#
        );
        load_rules(&self.hosts[node], &rules);
    }

    /// Connects a container, and returns the path of its network namespace.
    pub fn start(&self, container: usize, mac: &str) -> PathBuf {
        let node = self.scenario.node_of(container);
        let [ipv4, ipv6] = container_addresses(container);
        let [gateway_ipv4, gateway_ipv6] = gateway_addresses(node);
        self.hosts[node].sh(&format!(
            "ip netns add c{container}
             ip link add v{container} up mtu 1400 master br0 type veth peer name eth0 mtu 1400 address {mac} netns c{container}
             ip netns exec c{container} sh -ec 'echo 0 >/proc/sys/net/ipv6/conf/eth0/accept_dad
                 ip link set lo up; ip link set eth0 up
                 ip address add {ipv4}/24 dev eth0; ip address add {ipv6}/64 dev eth0 nodad
                 ip route add default via {gateway_ipv4}; ip route add default via {gateway_ipv6}'"
        ));

        // Docker announces a container's addresses, which has the same effect as this.
        for host in &self.hosts {
            host.sh("ip neighbor flush dev br0; ip -all netns exec ip neighbor flush dev eth0");
        }
        self.hosts[node].path(format!("/run/netns/c{container}"))
    }

    pub fn stop(&self, container: usize) {
        self.hosts[self.scenario.node_of(container)]
            .sh(&format!("ip link del v{container}; ip netns del c{container}"));
    }
}
