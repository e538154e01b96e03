//! The three hosts, whose privileges, port type and addresses vary with the seed, and which have one to three workers.
//! They share one LAN, which has a router and a DHCP server.

use std::fmt;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use vswitch_tests::cluster::{PORT, address, address_v6};
use vswitch_tests::lan::{Lan, ROUTER};
use vswitch_tests::{Host, Lab, rootless};

/// Index of a host.
pub type HostId = usize;

pub const HOSTS: [HostId; 3] = [0, 1, 2];

/// Index of a machine on the LAN that has no daemon. It is the hosts' DNS server and the client of published ports.
pub const OUTSIDER: usize = 8;

/// The hosts whose links behave like network cards. The other host's link carries GSO frames whole, as between virtual machines.
const WITH_NETWORK_CARD: [HostId; 2] = [0, 1];

/// How a host holds the address of its node. Except with `Single`, the kernel prefers another source address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Addressing {
    Single,
    /// The interface has two addresses.
    Second,
    /// The address is public and on `lo`, and the other hosts have a route to it.
    Loopback,
    /// The interface also has a temporary IPv6 address (RFC 8981).
    Temporary,
}

#[derive(Debug, Clone, Copy)]
pub struct Variant {
    /// Whether containers get veth interfaces with eBPF programs instead of TAPs.
    pub has_veth: bool,
    /// Whether an unprivileged user runs the daemon. Only the wires within such a host have veth interfaces.
    pub is_rootless: bool,
    pub addressing: Addressing,
}

#[derive(Debug, Clone, Copy)]
pub struct Hosts {
    /// Whether the nodes use IPv6 between each other.
    pub is_ipv6: bool,
    pub variants: [Variant; 3],
}

/// Whether the test runs outside a user namespace, so that the daemons can load eBPF programs.
pub fn is_real_root() -> bool {
    fs::read_to_string("/proc/self/uid_map").unwrap().split_whitespace().eq(["0", "0", "4294967295"])
}

/// Returns the first address of a machine's interface on the LAN.
pub fn lan_address(machine: usize, is_ipv6: bool) -> IpAddr {
    if is_ipv6 { address_v6(machine).into() } else { address(machine).into() }
}

impl Hosts {
    /// If `prefers_rootless` is set, the hosts without eBPF programs have rootless daemons.
    pub fn choose(random: &mut StdRng, can_use_veth: bool, prefers_rootless: bool) -> Hosts {
        let is_ipv6 = random.random();
        let all = [Addressing::Single, Addressing::Second, Addressing::Loopback, Addressing::Temporary];
        let possible = if is_ipv6 { &all[..] } else { &all[..3] };
        let variants = HOSTS.map(|_| {
            let has_veth = random.random_bool(0.7) && can_use_veth;
            let is_rootless = prefers_rootless && !has_veth;
            Variant { has_veth, is_rootless, addressing: *possible.choose(random).unwrap() }
        });
        Hosts { is_ipv6, variants }
    }

    /// Returns the address on which a node listens for the other nodes.
    pub fn node_address(&self, host: HostId) -> SocketAddr {
        let number = host as u8 + 1;
        let ip = match (self.variants[host].addressing, self.is_ipv6) {
            (Addressing::Second, false) => Ipv4Addr::new(10, 8, 0, 10 + number).into(),
            (Addressing::Loopback, false) => Ipv4Addr::new(203, 0, 113, number).into(),
            (Addressing::Loopback, true) => Ipv6Addr::new(0x2001, 0xdb8, 9, 0, 0, 0, 0, number.into()).into(),
            _ => lan_address(host, self.is_ipv6),
        };
        SocketAddr::new(ip, PORT)
    }

    pub fn is_public(&self, host: HostId) -> bool {
        self.variants[host].addressing == Addressing::Loopback
    }

    /// Returns the shell commands that give a host its variant's addresses, and its routes to the other nodes.
    fn setup_script(&self, host: HostId) -> String {
        let node = self.node_address(host).ip();
        let mut script = match (self.variants[host].addressing, self.is_ipv6) {
            (Addressing::Single, _) => String::new(),
            // The kernel prefers the first IPv4 address, but the latest IPv6 address.
            (Addressing::Second, false) => format!("ip address add {node}/24 dev u0\n"),
            (Addressing::Second, true) => format!("ip address add fd08::1{}/64 dev u0\n", host + 1),
            (Addressing::Loopback, _) => format!("ip address add {node} dev lo\n"),
            (Addressing::Temporary, _) => format!(
                "echo 2 >/proc/sys/net/ipv6/conf/u0/use_tempaddr\nip address change {node}/64 dev u0 mngtmpaddr\n"
            ),
        };
        for other in HOSTS.into_iter().filter(|other| *other != host) {
            if self.variants[other].addressing == Addressing::Loopback {
                let (node, next_hop) = (self.node_address(other).ip(), lan_address(other, self.is_ipv6));
                script += &format!("ip route add {node} via {next_hop}\n");
            }
        }
        script
    }

    /// Connects the hosts to the LAN and starts their daemons.
    pub fn start(&self, lan: &mut Lan) {
        for host in HOSTS {
            let machine = plug(lan, host);
            if WITH_NETWORK_CARD.contains(&host) {
                lan.cluster.imitate_network_card(host, &machine);
            }
            machine.sh(&self.setup_script(host));
            // The first `ip netns add` mounts /run/netns, which must not count as a leak.
            machine.sh("ip netns add first; ip netns delete first");
            // The checks expect an ICMP error from every closed UDP port.
            machine.sh("echo 0 >/proc/sys/net/ipv4/icmp_ratemask");
            let ports = match self.variants[host] {
                Variant { is_rootless: true, .. } => {
                    rootless::run_daemons_as_user(&machine);
                    "auto"
                }
                Variant { has_veth: true, .. } => "veth",
                _ => "tap",
            };
            let arguments = [
                format!("--listen={}", self.node_address(host)),
                format!("--node-name=host{host}"),
                format!("--ports={ports}"),
                format!("--workers={}", host + 1),
                format!("--bip={}/24", super::model::ipv4(host, 1)),
            ];
            lan.cluster.labs.push(Lab::with(machine, &arguments.each_ref().map(String::as_str)));
        }
    }
}

/// Makes a host treat the cluster's ports as a NAT would, or stops that. Its other traffic is not affected.
pub fn set_nat(host: &Host, is_on: bool) {
    host.sh("nft 'add table inet router; delete table inet router'");
    if is_on {
        host.sh(&format!(
            "nft 'table inet router {{
                 chain in {{ type filter hook input priority 0; th dport {PORT} ct state new drop; }}
                 chain out {{ type nat hook postrouting priority 100; udp sport {PORT} masquerade to :20000-29999; }}
             }}'"
        ));
    }
}

/// Connects a new machine to the LAN. It ignores router advertisements, so it has only the addresses that the test gives it.
pub fn plug(lan: &Lan, index: usize) -> Host {
    let machine = Host::new();
    machine.sh("cd /proc/sys/net/ipv6/conf/default; echo 0 >accept_ra; echo 0 >accept_dad");
    lan.cluster.connect(index, &machine);
    machine.sh(&format!(
        "ip route add default via {ROUTER}
         echo nameserver {} >/tmp/resolv.conf; mount --bind /tmp/resolv.conf /etc/resolv.conf",
        address(OUTSIDER)
    ));
    machine
}

impl fmt::Display for Hosts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let line = |host| format!("host{host} at {}: {:?}", self.node_address(host), self.variants[host]);
        f.write_str(&HOSTS.map(line).join("\n"))
    }
}
