//! A client and a server, connected either by vswitch or by its equivalent in the kernel.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::Range;

use nix::sched::sched_getcpu;
use vswitch_needs::Need;
use vswitch_tests::cluster::{self, address, address_v6};
use vswitch_tests::lab::FABRIC;
use vswitch_tests::lan::netns;
use vswitch_tests::netns::{PATIENT_NEIGHBOR_S, set_neighbor_patience};
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Cluster, Host, Lab, rootless};

use super::end::{Counters, End};
use super::scenario::Link;

/// The server's port numbers.
pub const PORTS: Range<u16> = 7000..7016;

/// Keeps br_netfilter, if it is loaded, away from a machine's bridges. It drops TCP segments that have IPv6 extension headers.
pub const PLAIN_BRIDGES: &str =
    "for file in /proc/sys/net/bridge/bridge-nf-call-*; do [ ! -e $file ] || echo 0 >$file; done";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Topology {
    /// Two containers on one host. The reference is a Linux bridge.
    Bridge,
    /// Two containers on one host. The reference is a veth pair.
    Wire,
    /// Containers on two hosts. The reference is Linux VXLAN.
    Overlay,
    /// An overlay network with encryption, which has the same reference.
    Encrypted,
    /// A container and an external server. The reference is masquerading with nftables.
    Gateway,
    /// An external client and a container. The reference is destination NAT with nftables.
    Published,
    /// A container and a machine on its host's LAN. The reference is macvlan.
    Lan,
    /// A container, and its host as a client in the same network. The reference is a Linux bridge.
    AttachedHost,
}

/// How the daemons run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// With eBPF programs and kernel NAT.
    Root,
    /// With nftables rules within a host, and with TAPs in overlay networks.
    Rootless,
    /// With TAPs and one worker.
    Taps,
    /// With TAPs and four workers.
    FourQueues,
}

/// One way in which vswitch carries traffic.
#[derive(Debug, Clone, Copy)]
pub struct Path {
    pub name: &'static str,
    pub topology: Topology,
    pub mode: Mode,
}

pub struct Site {
    pub client: End,
    pub server: End,
    /// Whether the gateway moves long-lived UDP flows into the kernel.
    pub offloads_udp: bool,
    topology: Topology,
    /// The machines without a daemon.
    _hosts: Vec<Host>,
    cluster: Cluster,
}

impl Topology {
    pub fn has_nat(self) -> bool {
        matches!(self, Topology::Gateway | Topology::Published)
    }

    pub fn has_tunnel(self) -> bool {
        matches!(self, Topology::Overlay | Topology::Encrypted)
    }

    fn has_container_as_server(self) -> bool {
        matches!(self, Topology::Published | Topology::AttachedHost)
    }

    fn is_within_host(self) -> bool {
        matches!(self, Topology::Bridge | Topology::Wire | Topology::AttachedHost)
    }

    /// Returns the host index of each container.
    fn container_hosts(self) -> &'static [usize] {
        match self {
            Topology::Bridge | Topology::Wire => &[0, 0],
            Topology::Overlay | Topology::Encrypted => &[0, 1],
            Topology::Gateway | Topology::Published | Topology::Lan | Topology::AttachedHost => &[0],
        }
    }

    fn container_addresses(self, number: usize) -> [IpAddr; 2] {
        let subnet = if self == Topology::Lan { 8 } else { 9 };
        let last = 200 + number as u8;
        let ipv6 = Ipv6Addr::new(0xfd00 + u16::from(subnet), 0, 0, 0, 0, 0, 0, last.into());
        [Ipv4Addr::new(10, subnet, 0, last).into(), ipv6.into()]
    }
}

impl Mode {
    pub fn arguments(self) -> [&'static str; 2] {
        match self {
            Mode::Root => ["--ports=veth", "--workers=1"],
            Mode::Rootless => ["--ports=auto", "--workers=1"],
            Mode::Taps => ["--ports=tap", "--workers=1"],
            Mode::FourQueues => ["--ports=tap", "--workers=4"],
        }
    }
}

impl Path {
    pub fn has_taps(self) -> bool {
        match self.mode {
            Mode::Root => false,
            Mode::Rootless => self.topology.has_tunnel(),
            Mode::Taps | Mode::FourQueues => true,
        }
    }

    pub fn has_kernel_nat(self) -> bool {
        self.topology.has_nat() && self.mode == Mode::Root
    }
}

impl Site {
    pub fn linux(topology: Topology, mut link: Link) -> Site {
        // A card's GRO would create the GSO frames that `linux_network` keeps away from the VXLAN device.
        link.has_network_cards &= !topology.has_tunnel();
        let cluster = Cluster::without_daemons();
        let hosts = plug_hosts(&cluster, topology, link);

        let mut containers = Vec::new();
        for (number, &index) in topology.container_hosts().iter().enumerate() {
            let host = &hosts[index];
            host.sh(&format!(
                "{PLAIN_BRIDGES}\nip netns add c{number}\n{}",
                linux_network(topology, number, link.mtu)
            ));

            let netns = host.path(format!("/run/netns/c{number}"));
            let container = End::new(&netns, "eth0", topology.container_addresses(number));
            add_addresses(&container);
            containers.push(container);
        }

        // These are the interfaces behind the containers' qdiscs.
        for (number, &index) in topology.container_hosts().iter().enumerate() {
            match topology {
                Topology::Lan => continue,
                Topology::Wire => hosts[index]
                    .sh(&format!("ip netns exec c{number} sh -c '{}'", receive_on_this_cpu("eth0"))),
                _ => hosts[index].sh(&receive_on_this_cpu(&format!("v{number}"))),
            };
        }

        if topology.has_nat() {
            add_linux_nat(&hosts[0], containers[0].addresses);
        }
        if topology == Topology::AttachedHost {
            let mtu = link.mtu;
            hosts[0]
                .sh(&format!("ip link add v1 up mtu {mtu} master br0 type veth peer name eth0 mtu {mtu}"));
            containers.push(End::new(&netns(&hosts[0]), "eth0", topology.container_addresses(1)));
            add_addresses(&containers[1]);
        }
        Site::new(topology, containers, hosts, cluster)
    }

    pub fn vswitch(path: Path, link: Link) -> Site {
        let topology = path.topology;
        let mut cluster = Cluster::without_daemons();
        let mut hosts = plug_hosts(&cluster, topology, link);
        cluster.labs.push(start_daemon(hosts.remove(0), 0, path.mode));
        if topology.has_tunnel() {
            cluster.labs.push(start_daemon(hosts.remove(0), 1, path.mode));
            cluster.join_all();
        }

        create_network(&cluster.labs[0], topology, link.mtu);
        let mut containers = Vec::new();
        for (number, &index) in topology.container_hosts().iter().enumerate() {
            containers.push(start_container(&cluster.labs[index], topology, number));
            if topology.has_tunnel() {
                cluster.wait_until_equal();
            }
        }

        if topology == Topology::AttachedHost {
            containers.push(attach_host(&cluster.labs[0]));
        }

        let expected = if path.has_taps() { "tap" } else { "fast" };
        for lab in &cluster.labs {
            let paths = || lab.ok(&["port", "ls", "--format={{.path}}"]);
            wait_until("the ports use the path under test", paths, |paths| {
                paths.lines().all(|path| path == expected)
            });
        }
        if path.has_kernel_nat() {
            wait_until(
                "the gateway can offload",
                || cluster.labs[0].port("c0").gateway,
                |path| path == "kernel",
            );
        }
        if topology == Topology::Overlay && path.mode == Mode::Root {
            for lab in &cluster.labs {
                prepare_vxlan_device(lab, link);
            }
        }
        Site { offloads_udp: path.has_kernel_nat(), ..Site::new(topology, containers, hosts, cluster) }
    }

    /// Waits until the client reaches the server. If there is only one container, the last host is the other end.
    fn new(topology: Topology, mut ends: Vec<End>, hosts: Vec<Host>, cluster: Cluster) -> Site {
        if ends.len() == 1 {
            ends.push(End::new(&netns(hosts.last().unwrap()), "u0", host_addresses(1)));
        }
        for target in ends[1].addresses {
            let ping = || ends[0].run(&format!("busybox ping -c1 -W1 {target}"));
            wait_until("the ends reach each other", ping, |output| output.code == 0);
        }

        if topology.has_container_as_server() {
            ends.reverse();
        }
        let client = ends.remove(0);
        let server = ends.remove(0);
        Site { client, server, offloads_udp: false, topology, _hosts: hosts, cluster }
    }

    /// Returns the address at which the client reaches the server.
    pub fn target(&self, is_ipv6: bool) -> IpAddr {
        match self.topology {
            Topology::Published => host_addresses(0)[usize::from(is_ipv6)],
            _ => self.server.address(is_ipv6),
        }
    }

    /// Returns the end in which commands run.
    pub fn container(&self) -> &End {
        if self.topology.has_container_as_server() { &self.server } else { &self.client }
    }

    pub fn counters(&self) -> Counters {
        let mut counters = Counters::default();
        self.client.add_counters_to(&mut counters);
        self.server.add_counters_to(&mut counters);
        counters
    }

    /// Returns the reasons for which the daemons have dropped frames, with their counts.
    pub fn drops(&self) -> Vec<(String, u64)> {
        let drops = self.cluster.labs.iter().flat_map(|lab| lab.stats().drops);
        drops.filter(|(_, count)| *count > 0).collect()
    }
}

fn host_addresses(index: usize) -> [IpAddr; 2] {
    [address(index).into(), address_v6(index).into()]
}

fn plug_hosts(cluster: &Cluster, topology: Topology, link: Link) -> Vec<Host> {
    cluster.fabric().sh(PLAIN_BRIDGES);
    let mut hosts = vec![cluster.plug(0)];
    if topology.is_within_host() {
        return hosts;
    }

    // A promiscuous bridge forwards copies, which belong to no socket, like frames on a real cable. GRO would otherwise treat the
    // frames with and without a socket as two flows.
    cluster.fabric().sh("ip link set bridge0 promisc on");
    hosts.push(cluster.plug(1));
    hosts[0].sh(&format!(
        "ip route add default via {}; ip route add default via {}",
        address(1),
        address_v6(1)
    ));
    for (index, host) in hosts.iter().enumerate() {
        set_neighbor_patience(&netns(host), PATIENT_NEIGHBOR_S);
        if link.has_network_cards {
            cluster.imitate_network_card(index, host);
            host.sh(&receive_on_this_cpu("u0"));
        }
    }
    hosts
}

/// Returns a command that makes the kernel process the packets from these interfaces on the calling thread's CPU (RPS).
///
/// The kernel's timers run on any CPU. If one sends a packet, such as a router solicitation, that CPU also empties the qdisc or the
/// card's ring. The scenario's packets would then wait in its backlog, and later ones would overtake them.
fn receive_on_this_cpu(interfaces: &str) -> String {
    let cpu = sched_getcpu().unwrap();
    let mask = format!("{:x}{}", 1_u32 << (cpu % 32), ",00000000".repeat(cpu / 32));
    format!("for file in /sys/class/net/{interfaces}/queues/rx-*/rps_cpus; do echo {mask} >$file; done")
}

fn add_addresses(container: &End) {
    let [ipv4, ipv6] = container.addresses;
    for command in [
        format!("ip address add {ipv4}/24 dev eth0"),
        format!("ip address add {ipv6}/64 dev eth0 nodad"),
        "ip link set eth0 up".into(),
        "ip link set lo up".into(),
    ] {
        container.run(&command).succeeded(&command);
    }
}

/// Returns the script that connects a container of the reference.
fn linux_network(topology: Topology, number: usize, mtu: usize) -> String {
    let bridge = "ip link add br0 up type bridge mcast_snooping 0";
    let peer = format!("type veth peer name eth0 mtu {mtu} netns c{number}");
    let port = format!("ip link add v{number} up mtu {mtu} master br0 {peer}");
    match (topology, number) {
        (Topology::Wire, 0) => format!("ip link add eth0 mtu {mtu} {peer}"),
        (Topology::Wire, _) => "ip link set eth0 netns c1".into(),
        (Topology::Lan, _) => "ip link add link u0 name eth0 netns c0 type macvlan mode bridge".into(),
        (Topology::Overlay | Topology::Encrypted, _) => {
            let vxlan = format!("type vxlan id 1 dstport 4789 remote {}", address(1 - number));
            // Newer kernels drop a GSO frame with IP options if they bridge it after decapsulation. With GRO, the device
            // has separate queues for shared and unshared buffers, which overtake each other.
            let offloads = "ethtool -K vx0 tso off gro off";
            format!("{bridge}; {port}; ip link add vx0 up mtu {mtu} master br0 {vxlan}; {offloads}")
        }
        (Topology::Bridge, 1) => port,
        (Topology::Bridge | Topology::Gateway | Topology::Published | Topology::AttachedHost, _) => {
            format!("{bridge}; {port}")
        }
    }
}

fn add_linux_nat(host: &Host, [ipv4, ipv6]: [IpAddr; 2]) {
    Need::Installed("nft").require();
    let is_published =
        format!("iif u0 meta l4proto {{ tcp, udp }} th dport {}-{}", PORTS.start, PORTS.end - 1);
    host.sh(&format!(
        "ip address add 10.9.0.1/24 dev br0; ip address add fd09::1/64 dev br0 nodad
         ip -n c0 route add default via 10.9.0.1; ip -n c0 route add default via fd09::1
         echo 1 >/proc/sys/net/ipv4/ip_forward; echo 1 >/proc/sys/net/ipv6/conf/all/forwarding
         nft 'add table inet nat
              add chain inet nat outbound {{ type nat hook postrouting priority 100; }}
              add rule inet nat outbound oif u0 masquerade
              add chain inet nat inbound {{ type nat hook prerouting priority -100; }}
              add rule inet nat inbound {is_published} dnat ip to {ipv4}
              add rule inet nat inbound {is_published} dnat ip6 to {ipv6}'"
    ));
}

fn start_daemon(host: Host, index: usize, mode: Mode) -> Lab {
    // Otherwise, the daemon adds this qdisc during the first flow, and the kernel drops packets meanwhile (docs/gateway.md).
    host.sh("tc qdisc add dev u0 clsact");
    if mode == Mode::Rootless {
        rootless::run_daemons_as_user(&host);
    }
    let [ports, workers] = mode.arguments();
    cluster::daemon(host, index, &[ports, workers, super::differences::NO_STORM_CONTROL])
}

fn create_network(lab: &Lab, topology: Topology, mtu: usize) {
    let subnets = "--subnet=10.9.0.0/24 --ipv6 --subnet=fd09::/64";
    let options = match topology {
        Topology::Bridge | Topology::Gateway | Topology::Published | Topology::AttachedHost => subnets.into(),
        Topology::Wire => "--wire".into(),
        Topology::Overlay => format!("-d overlay -o encrypted=false {subnets}"),
        Topology::Encrypted => format!("-d overlay -o encrypted=true {subnets}"),
        Topology::Lan => {
            "-d macvlan -o parent=u0 --subnet=10.8.0.0/24 --ip-range=10.8.0.192/27 --gateway=10.8.0.2 \
                          --ipv6 --subnet=fd08::/64 --ip-range=fd08::c0/123 --gateway=fd08::2"
                .into()
        }
    };
    let command = format!("network create {options} -o com.docker.network.driver.mtu={mtu} net");
    lab.ok_again(&command.split(' ').collect::<Vec<_>>());
}

fn prepare_vxlan_device(lab: &Lab, link: Link) {
    let info = || lab.ok(&["info"]);
    wait_until("the kernel receives VXLAN", info, |info| info.contains("Received By: the kernel"));

    // A plain veth link passes on the sender's buffers without copying them, and some are clones of those that TCP keeps for
    // retransmission. Clones bypass a VXLAN device's GRO queue and can overtake other segments, so turn GRO off, as `linux_network` does.
    if !link.has_network_cards {
        lab.sh(&format!("nsenter --net={FABRIC} ethtool -K vxlan4789 gro off"));
    }
}

fn attach_host(lab: &Lab) -> End {
    let [ipv4, ipv6] = Topology::AttachedHost.container_addresses(1);
    lab.ok(&["network", "connect", &format!("--ip={ipv4}"), &format!("--ip6={ipv6}"), "net", "host"]);
    End::new(&netns(lab), "vsw-net", [ipv4, ipv6])
}

fn start_container(lab: &Lab, topology: Topology, number: usize) -> End {
    let addresses = topology.container_addresses(number);
    let mut options = vec!["--net=net".to_owned()];
    if topology != Topology::Wire {
        options.extend([format!("--ip={}", addresses[0]), format!("--ip6={}", addresses[1])]);
    }
    if topology == Topology::Published {
        let ports = format!("{}-{}", PORTS.start, PORTS.end - 1);
        options.extend(["tcp", "udp"].map(|protocol| format!("-p={ports}:{ports}/{protocol}")));
    }

    let name = format!("c{number}");
    lab.run_idle(&name, &options.iter().map(String::as_str).collect::<Vec<_>>());
    let container = End::new(&lab.netns(&name), "eth0", addresses);
    if topology == Topology::Wire {
        add_addresses(&container);
    }
    container
}
