//! Home routers, which masquerade their private network with nftables and accept no connections from outside.

use std::process::Command;

use crate::cluster::address;
use crate::{Cluster, Host};

/// A router with the outer interface `u0`, and the bridge `lan` with the address 192.168.`subnet`.1.
pub struct Router {
    pub host: Host,
    subnet: u8,
}

impl Router {
    /// Creates a router whose public address is that of the machine `index`. `flags` are those of the `masquerade` statement.
    pub fn new(cluster: &Cluster, index: usize, subnet: u8, flags: &str) -> Router {
        Router::on(cluster.plug(index), subnet, flags)
    }

    /// Creates a second router in this router's private network, as behind a provider's NAT.
    pub fn add_router(&self, subnet: u8) -> Router {
        Router::on(self.add_host(2), subnet, "")
    }

    /// Makes a router of a machine that is connected already.
    pub fn on(host: Host, subnet: u8, flags: &str) -> Router {
        host.sh(&format!(
            "ip link add lan type bridge forward_delay 0; ip address add 192.168.{subnet}.1/24 dev lan; ip link set lan up
             echo 1 >/proc/sys/net/ipv4/ip_forward
             nft 'table ip home {{
                 chain out {{ type nat hook postrouting priority 100; oifname u0 masquerade {flags}; }}
                 chain own {{ type filter hook input priority 0; iifname u0 meta l4proto {{ tcp, udp }} drop; }}
                 chain through {{ type filter hook forward priority 0; iifname u0 ct state != {{ established, related }} drop; }}
             }}'"
        ));
        Router { host, subnet }
    }

    /// Creates a machine whose address ends with `number`.
    pub fn add_host(&self, number: u8) -> Host {
        let host = Host::new();
        self.connect(&host, number);
        host
    }

    /// Connects a machine to the private network. It loses its previous network, like a laptop that changes to another Wi-Fi.
    pub fn connect(&self, host: &Host, number: u8) {
        let subnet = self.subnet;
        host.sh("ip link delete u0 2>/dev/null || true");
        let cable = format!(
            "link add port{number} netns {} type veth peer name u0 netns {}",
            self.host.pid(),
            host.pid()
        );
        assert!(Command::new("ip").args(cable.split(' ')).status().is_ok_and(|status| status.success()));
        self.host.sh(&format!("ip link set port{number} master lan up"));
        host.sh(&format!(
            "ip address add 192.168.{subnet}.{number}/24 dev u0; ip link set u0 up
             ip route add default via 192.168.{subnet}.1"
        ));
    }

    /// Makes the router forget a UDP mapping after this time without a packet.
    pub fn set_mapping_timeout(&self, seconds: u32) {
        self.host.sh(&format!(
            "cd /proc/sys/net/netfilter; echo {seconds} | tee nf_conntrack_udp_timeout nf_conntrack_udp_timeout_stream"
        ));
    }

    /// Gives the router the public address of the machine `index`. It forgets all mappings, even if the address is the same.
    pub fn reconnect(&self, index: usize) {
        self.host.sh(&format!(
            "ip link set u0 down; ip -4 address flush dev u0; ip address add {}/24 dev u0; ip link set u0 up",
            address(index)
        ));
    }
}
