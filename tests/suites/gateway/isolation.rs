//! The gateway leads only to external networks, never into another vswitch network or to services that are private to the host.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};

use etherparse::{IpFragOffset, IpHeaders, IpNumber, Ipv4Header, PacketBuilder};
use vswitch_proto::id::MacAddr;
use vswitch_tests::cluster::address as host_address;
use vswitch_tests::name_server::NameServer;
use vswitch_tests::netns::inside;
use vswitch_tests::outside::{SERVER, address};
use vswitch_tests::packet::{Packet, holds};
use vswitch_tests::wait::wait_until;

use super::datagrams::any;
use super::site::{Site, cluster, wait_for_addresses};

/// Port on which every forbidden destination has a service.
const PORT: u16 = 9000;

/// Sockets that must not receive anything.
struct Forbidden {
    listeners: Vec<TcpListener>,
    sockets: Vec<UdpSocket>,
}

impl Forbidden {
    /// Listens for TCP and UDP within a namespace, at all of its addresses.
    fn within(netns: &std::path::Path) -> Forbidden {
        let at = SocketAddr::from((Ipv6Addr::UNSPECIFIED, PORT));
        let (listener, socket) =
            inside(netns, || (TcpListener::bind(at).unwrap(), UdpSocket::bind(at).unwrap()));
        listener.set_nonblocking(true).unwrap();
        socket.set_nonblocking(true).unwrap();
        Forbidden { listeners: vec![listener], sockets: vec![socket] }
    }

    fn assert_unvisited(&self, what: &str) {
        for listener in &self.listeners {
            assert_eq!(listener.accept().unwrap_err().kind(), ErrorKind::WouldBlock, "{what}");
        }
        for socket in &self.sockets {
            assert_eq!(socket.recv(&mut [0; 100]).unwrap_err().kind(), ErrorKind::WouldBlock, "{what}");
        }
    }
}

/// Sends raw frames from a container to the gateway.
struct Sender {
    socket: Packet,
    mac: MacAddr,
    ip: Ipv4Addr,
    ipv6: Ipv6Addr,
    gateway: MacAddr,
}

impl Sender {
    fn new(site: &Site, container: &str) -> Sender {
        let settings = site.lab.endpoint(container, "net");
        let ip = settings.gateway.parse::<Ipv4Addr>().unwrap().octets();
        Sender {
            socket: Packet::open(&site.lab.netns(container), "eth0"),
            mac: settings.mac_address.parse().unwrap(),
            ip: settings.ip_address.parse().unwrap(),
            ipv6: settings.global_ipv6_address.parse().unwrap(),
            gateway: MacAddr([2, 0x42, ip[0], ip[1], ip[2], ip[3]]),
        }
    }

    /// Sends a SYN and a datagram to an address that the container's kernel would not send to the gateway.
    fn send_to(&self, to: IpAddr) {
        let packet = || {
            let ethernet = PacketBuilder::ethernet2(self.mac.0, self.gateway.0);
            match to {
                IpAddr::V4(to) => ethernet.ipv4(self.ip.octets(), to.octets(), 64),
                IpAddr::V6(to) => ethernet.ipv6(self.ipv6.octets(), to.octets(), 64),
            }
        };
        let (mut syn, mut datagram) = (Vec::new(), Vec::new());
        packet().tcp(40_000, PORT, 1, 64_000).syn().write(&mut syn, &[]).unwrap();
        packet().udp(40_000, PORT).write(&mut datagram, b"let me in").unwrap();
        self.socket.send(&syn).unwrap();
        self.socket.send(&datagram).unwrap();
    }

    /// Sends an IPv4 packet with this header and payload.
    fn send_ipv4(&self, header: Ipv4Header, payload: &[u8]) {
        let mut frame = Vec::new();
        let ethernet = PacketBuilder::ethernet2(self.mac.0, self.gateway.0);
        let protocol = header.protocol;
        ethernet
            .ip(IpHeaders::Ipv4(header, Default::default()))
            .write(&mut frame, protocol, payload)
            .unwrap();
        self.socket.send(&frame).unwrap();
    }

    fn header(&self, to: Ipv4Addr, payload: usize) -> Ipv4Header {
        Ipv4Header::new(payload as u16, 64, IpNumber::UDP, self.ip.octets(), to.octets()).unwrap()
    }
}

/// Waits until the gateway has refused this many more frames.
fn wait_for_refusals(site: &Site, before: u64, more: u64, what: &str) {
    wait_until(&format!("{what} is refused"), || site.refused() - before, |count| *count >= more);
}

/// Starts the container `d` in another network. It must never receive anything from `c`.
fn with_another_network(arguments: &[&str]) -> (Site, Forbidden, [IpAddr; 2]) {
    let site = Site::with(arguments);
    site.run("c", &["--net=net"]);
    site.lab.ok(&["network", "create", "--ipv6", "--subnet=10.4.0.0/24", "--subnet=fd04::/64", "other"]);
    site.run("d", &["--net=other"]);
    let forbidden = Forbidden::within(&site.lab.netns("d"));
    (site, forbidden, ["10.4.0.2", "fd04::2"].map(|text| text.parse().unwrap()))
}

#[test]
fn containers_of_other_networks_are_not_reached() {
    let (site, forbidden, addresses) = with_another_network(&[]);
    let names = NameServer::start(&site.outside, SERVER[0]);
    names.add("inside.example", &addresses);
    for to in addresses {
        let before = site.dropped("egress_isolated");
        let error = site.connect("c", (to, PORT)).expect_err("it is another network");
        assert_ne!(error.kind(), ErrorKind::TimedOut, "{to}");
        site.wait_for_drops("egress_isolated", before);
        // Send one unfragmented and one fragmented datagram.
        let socket = site.bind("c", any(to));
        for size in [10, 5000] {
            let before = site.refused();
            socket.send_to(&vec![7; size], (to, PORT)).unwrap();
            wait_for_refusals(&site, before, 1, "a datagram");
        }
        assert_eq!(site.lab.ping_in_vain("c", &to.to_string()).received, 0);
    }
    // A DNS name that resolves to the other network does not help.
    let fetched = site.lab.exec("c", &["busybox", "wget", "-q", "http://inside.example:9000/"]);
    assert_ne!(fetched.code, 0);
    assert!(!names.asked("inside.example").is_empty());
    // The other network's gateway and its unused addresses are not reachable either.
    for gateway in ["10.4.0.1", "fd04::1", "10.4.0.77"] {
        assert!(site.connect("c", (gateway.parse::<IpAddr>().unwrap(), PORT)).is_err(), "{gateway}");
    }
    forbidden.assert_unvisited("another network");
}

#[test]
fn packets_that_no_kernel_sends() {
    let (site, forbidden, [v4, v6]) = with_another_network(&[]);
    let host = Forbidden::within(&site.netns());
    let sender = Sender::new(&site, "c");
    let IpAddr::V4(other) = v4 else { panic!("{v4} is IPv4") };
    let IpAddr::V4(machine) = address(0)[0] else { panic!("it is IPv4") };
    for to in [
        v4,
        v6,
        Ipv4Addr::LOCALHOST.into(),
        Ipv4Addr::new(127, 8, 8, 8).into(),
        Ipv4Addr::UNSPECIFIED.into(),
        Ipv4Addr::BROADCAST.into(),
        Ipv4Addr::new(10, 4, 0, 255).into(),
        Ipv6Addr::LOCALHOST.into(),
        Ipv6Addr::UNSPECIFIED.into(),
        other.to_ipv6_mapped().into(),
        other.to_ipv6_compatible().into(),
        Ipv4Addr::LOCALHOST.to_ipv6_mapped().into(),
        machine.to_ipv6_mapped().into(),
    ] {
        let before = site.refused();
        sender.send_to(to);
        wait_for_refusals(&site, before, 2, &to.to_string());
        forbidden.assert_unvisited(&to.to_string());
        host.assert_unvisited(&to.to_string());
    }
    // Try loose source routing (RFC 791 section 3.1) through an allowed address.
    let datagram = [&40_000_u16.to_be_bytes()[..], &PORT.to_be_bytes(), &[0, 12, 0, 0], b"hop!"].concat();
    let IpAddr::V4(server) = SERVER[0] else { panic!("it is IPv4") };
    let mut header = sender.header(server, datagram.len());
    header.options = [&[131, 7, 4][..], &other.octets(), &[0]].concat().as_slice().try_into().unwrap();
    let before = site.refused();
    sender.send_ipv4(header, &datagram);
    wait_for_refusals(&site, before, 1, "a source route");
    // A fragment whose first part went to an allowed address.
    let mut first = sender.header(server, 8);
    (first.identification, first.more_fragments) = (77, true);
    let mut second = sender.header(other, 4);
    (second.identification, second.fragment_offset) = (77, IpFragOffset::try_new(1).unwrap());
    sender.send_ipv4(first, &datagram[..8]);
    sender.send_ipv4(second, &datagram[8..]);
    // Neither packet can be reassembled. Once this next packet is rejected, the fragments have been processed.
    let before = site.refused();
    sender.send_to(v4);
    wait_for_refusals(&site, before, 2, "a packet after the fragments");
    forbidden.assert_unvisited("crafted packets");
    host.assert_unvisited("crafted packets");
}

#[test]
fn nodes_and_networks_of_the_cluster_are_not_reached() {
    let (_outside, cluster) = cluster(2);
    let [one, two] = &cluster.labs[..] else { panic!("there are two") };
    one.ok(&["network", "create", "-d", "overlay", "--subnet=10.4.0.0/24", "-o", "vxlan.id=5004", "there"]);
    cluster.wait_until_equal();
    one.run_idle("c", &["--net=net"]);
    two.run_idle("d", &["--net=there"]);
    two.ok(&["network", "create", "--subnet=10.5.0.0/24", "local"]);
    two.run_idle("e", &["--net=local"]);
    for (lab, name) in [(one, "c"), (two, "d"), (two, "e")] {
        wait_for_addresses(lab, name);
    }
    let forbidden = ["d", "e"].map(|name| Forbidden::within(&two.netns(name)));
    let connect = |ip: IpAddr, port| super::site::connect(&one.netns("c"), (ip, port).into());
    let now = || one.inspect_network("there").containers.len();
    wait_until("the first host knows the container of the second", now, |now| *now == 1);
    // Each host listens on the cluster port, but only on the network between the hosts.
    let hosts = [0, 1].map(|index| IpAddr::from(host_address(index)));
    for (ip, port) in [("10.4.0.2".parse().unwrap(), PORT), (hosts[0], 7946), (hosts[1], 7946)] {
        assert!(connect(ip, port).is_err(), "{ip}:{port}");
    }
    // The tunnels trust frames from the other hosts' addresses, so a container must not be able to send VXLAN packets through
    // NAT.
    let mac = two.mac("d", "there");
    let mut frame = vec![8, 0, 0, 0, 0, 0x13, 0x8c, 0];
    let ethernet = PacketBuilder::ethernet2([2, 0x42, 10, 4, 0, 1], mac.0);
    let datagram = ethernet.ipv4([203, 0, 113, 80], [10, 4, 0, 2], 64).udp(40_000, PORT);
    datagram.write(&mut frame, b"through the tunnel").unwrap();
    let listening = Packet::open(&two.netns("d"), "eth0");
    let socket = inside(&one.netns("c"), || UdpSocket::bind("0.0.0.0:0").unwrap());
    let refused = || {
        let drops = one.stats().drops;
        drops.iter().filter(|(reason, _)| reason.starts_with("egress_")).map(|(_, n)| n).sum::<u64>()
    };
    for host in hosts {
        let before = refused();
        socket.send_to(&frame, (host, 4789)).unwrap();
        wait_until("the tunnel cannot be reached", refused, |now| *now > before);
    }
    assert!(!listening.drain().iter().any(|frame| holds(frame, b"through the tunnel")));
    forbidden.iter().for_each(|forbidden| forbidden.assert_unvisited("another host's networks"));
}
