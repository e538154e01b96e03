//! The hosts' uplinks and firewalls, which are the same for Linux and for vswitch.
//!
//! Each uplink is a cable to the router of an [`Outside`]. The nodes of an overlay network also share a link of their own.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::process::Command;

use vswitch_tests::Host;
use vswitch_tests::lan::netns;
use vswitch_tests::netns::{PATIENT_NEIGHBOR_S, set_neighbor_patience};
use vswitch_tests::outside::SERVER;
use vswitch_tests::process::Output;
use vswitch_tests::wait::wait_until;

use super::scenario::HostChange;

/// Accepts replies, the ports of the scenarios, and everything from the host's other interfaces.
pub const FIREWALL: &str = r#"
table inet filter {
    chain input {
        type filter hook input priority 0; policy drop;
        ct state established,related accept
        iifname != "w*" accept
        meta l4proto { icmp, ipv6-icmp } accept
        meta l4proto { tcp, udp } th dport 7000-7999 accept
    }
}"#;

/// The uplinks of one host. The last one has the default routes.
pub struct Uplinks {
    node: usize,
    links: Vec<Uplink>,
    /// Number of subnets that the host has had.
    subnets: u8,
    /// The interface that is down.
    down: Option<String>,
}

struct Uplink {
    /// The name of the interface, both on the host and on the router.
    name: String,
    /// The numbers of the IPv4 and the IPv6 subnet.
    subnets: [u8; 2],
}

/// The last part of the router's and the host's address in a subnet.
const ROUTER: u8 = 1;
const HOST: u8 = 2;

fn address(is_ipv6: bool, subnet: u8, last: u8) -> IpAddr {
    if is_ipv6 {
        return Ipv6Addr::new(0x2001, 0xdb8, 0x100 + u16::from(subnet), 0, 0, 0, 0, last.into()).into();
    }
    Ipv4Addr::new(198, 18, subnet, last).into()
}

fn add_address(interface: &str, address: IpAddr) -> String {
    match address {
        IpAddr::V4(_) => format!("ip address replace {address}/24 dev {interface}\n"),
        IpAddr::V6(_) => format!("ip address replace {address}/64 dev {interface} nodad\n"),
    }
}

fn ip_command(is_ipv6: bool) -> &'static str {
    if is_ipv6 { "ip -6" } else { "ip -4" }
}

/// Makes the router drop all packets from and to an address, as a provider does.
fn withdraw(address: IpAddr, router: &Host) {
    let ip = ip_command(address.is_ipv6());
    router.sh(&format!("{ip} rule add from {address} blackhole; {ip} rule add to {address} blackhole"));
}

pub fn load_rules(host: &Host, rules: &str) {
    let script = format!("flush ruleset\n{rules}\n");
    host.run_with_input(&["nft", "-f", "-"], script.as_bytes()).succeeded(rules);
}

impl Uplinks {
    pub fn connect(node: usize, host: &Host, router: &Host) -> Uplinks {
        host.sh("cd /proc/sys/net; echo 0 >ipv6/conf/default/accept_dad
                 echo 0 >ipv4/conf/all/rp_filter; echo 0 >ipv4/conf/default/rp_filter");
        let mut uplinks = Uplinks { node, links: Vec::new(), subnets: 0, down: None };
        uplinks.add(host, router);
        uplinks
    }

    /// Returns the address from which the host reaches external servers.
    pub fn address(&self, is_ipv6: bool) -> IpAddr {
        address(is_ipv6, self.current().subnets[usize::from(is_ipv6)], HOST)
    }

    pub fn begin(&mut self, change: HostChange, host: &Host, router: &Host) {
        match change {
            HostChange::NewIpv4Address => self.renumber(false, host, router),
            HostChange::NewIpv6Prefix => self.renumber(true, host, router),
            HostChange::AdditionalUplink => self.add(host, router),
            HostChange::ReplacedUplink => {
                for is_ipv6 in [false, true] {
                    withdraw(self.address(is_ipv6), router);
                }
                host.sh(&format!("ip link del {}", self.links.pop().unwrap().name));
                self.add(host, router);
            }
            HostChange::UplinkDown => {
                host.sh(&format!("ip link set {} down", self.current().name));
                self.down = Some(self.current().name.clone());
            }
            HostChange::UnderlayDown => _ = host.sh("ip link set u0 down"),
            HostChange::FirewallReload => {}
        }
    }

    pub fn end(&mut self, change: HostChange, host: &Host) {
        match change {
            HostChange::UplinkDown => {
                self.down = None;
                self.configure(host);
            }
            HostChange::UnderlayDown => _ = host.sh("ip link set u0 up"),
            _ => {}
        }
    }

    fn current(&self) -> &Uplink {
        self.links.last().unwrap()
    }

    fn new_subnet(&mut self) -> u8 {
        self.subnets += 1;
        100 * self.node as u8 + self.subnets
    }

    fn add(&mut self, host: &Host, router: &Host) {
        let subnet = self.new_subnet();
        let name = format!("w{subnet}");
        let mut command = Command::new("ip");
        command.args(["link", "add", &name, "netns", &router.pid().to_string()]);
        command.args(["type", "veth", "peer", "name", &name, "netns", &host.pid().to_string()]);
        Output::of(command, b"").succeeded("connecting an uplink");
        set_neighbor_patience(&netns(router), PATIENT_NEIGHBOR_S);

        let addresses = [false, true].map(|is_ipv6| add_address(&name, address(is_ipv6, subnet, ROUTER)));
        router.sh(&format!("{}ip link set {name} up", addresses.concat()));
        self.links.push(Uplink { name, subnets: [subnet; 2] });
        self.configure(host);
    }

    /// Moves the current uplink to a new subnet.
    fn renumber(&mut self, is_ipv6: bool, host: &Host, router: &Host) {
        withdraw(self.address(is_ipv6), router);
        let subnet = self.new_subnet();
        self.links.last_mut().unwrap().subnets[usize::from(is_ipv6)] = subnet;

        let name = &self.current().name;
        router.sh(&add_address(name, address(is_ipv6, subnet, ROUTER)));
        host.sh(&format!("{} address flush dev {name} scope global", ip_command(is_ipv6)));
        self.configure(host);
    }

    /// Adds the addresses and the default routes that the interfaces lack, as a network manager does.
    fn configure(&self, host: &Host) {
        let mut script = String::new();
        for Uplink { name, subnets } in
            self.links.iter().filter(|link| self.down.as_ref() != Some(&link.name))
        {
            script += &format!("ip link set {name} up\n");
            for (is_ipv6, subnet) in [false, true].into_iter().zip(*subnets) {
                script += &add_address(name, address(is_ipv6, subnet, HOST));
                if *name == self.current().name {
                    script += &format!("ip route replace default via {}\n", address(is_ipv6, subnet, ROUTER));
                }
            }
        }
        host.sh(&script);
    }
}

pub fn wait_for_uplink(host: &Host) {
    for server in SERVER {
        let ping = || host.run(&["busybox", "ping", "-c1", "-W1", &server.to_string()]);
        wait_until("the host reaches the external server", ping, |output| output.code == 0);
    }
}
