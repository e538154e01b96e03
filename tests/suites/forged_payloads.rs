//! Payloads that look like VXLAN packets of another network. Offloads merge and split packets on the way, and a host that split one
//! at the wrong place would deliver such a payload to that network.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::path::PathBuf;
use std::thread;

use etherparse::PacketBuilder;
use nix::sys::socket::{setsockopt, sockopt};
use vswitch_proto::id::MacAddr;
use vswitch_tests::lan::netns;
use vswitch_tests::netns::inside;
use vswitch_tests::wait::{DEADLINE, eventually};
use vswitch_tests::{Cluster, Host, Lab, cluster};

use crate::combination::guest::Card;

const VNI: u32 = 5000;
const VICTIM_PORT: u16 = 9;

/// Length of a forged packet. It is prime, so in a stream of such packets, segments of any size soon start with one of them.
const FORGED_BYTES: usize = 59;

/// Length of the VXLAN, Ethernet, IPv4 and UDP headers.
const HEADER_BYTES: usize = 50;

/// A container or a guest with one interface.
pub struct Peer {
    pub netns: PathBuf,
    pub ip: Ipv4Addr,
    mac: MacAddr,
    guest: Option<(Card, Host)>,
}

/// Adds a peer to a host, given its name and its network.
type AddPeer = fn(&Lab, &str, &str) -> Peer;

impl Peer {
    pub const KINDS: [(&str, AddPeer); 2] = [("container", Peer::container), ("guest", Peer::guest)];

    fn container(lab: &Lab, name: &str, network: &str) -> Peer {
        lab.run_idle(name, &["--net", network]);
        let port = lab.port(name);
        Peer { netns: lab.netns(name), ip: port.ipv4.unwrap(), mac: port.mac, guest: None }
    }

    fn guest(lab: &Lab, name: &str, network: &str) -> Peer {
        lab.ok(&["vm", "add", "--stream", "--name", name, "--net", network]);
        let (port, guest) = (lab.port(name), Host::new());
        let (ip, mac, mtu) = (port.ipv4.unwrap(), port.mac, port.mtu);
        let card =
            Card::plug(&netns(&guest), "eth0", lab.path(lab.endpoint(name, network).socket.unwrap().path));
        guest.sh(&format!(
            "echo 1 >/proc/sys/net/ipv6/conf/eth0/disable_ipv6
             ip link set eth0 address {mac} mtu {mtu} up; ip address add {ip}/16 dev eth0"
        ));
        Peer { netns: netns(&guest), ip, mac, guest: Some((card, guest)) }
    }

    fn udp(&self, port: u16) -> UdpSocket {
        let socket = inside(&self.netns, || UdpSocket::bind((self.ip, port))).unwrap();
        socket.set_read_timeout(Some(DEADLINE)).unwrap();
        socket
    }
}

/// Builds the VXLAN packet that carries a datagram between two peers.
fn encapsulated(from: &Peer, to: &Peer, text: &[u8; FORGED_BYTES - HEADER_BYTES]) -> Vec<u8> {
    let mut packet = [[8, 0, 0, 0], (VNI << 8).to_be_bytes()].concat();
    let headers = PacketBuilder::ethernet2(from.mac.0, to.mac.0).ipv4(from.ip.octets(), to.ip.octets(), 64);
    headers.udp(VICTIM_PORT, VICTIM_PORT).write(&mut packet, text).unwrap();
    packet
}

fn receive(socket: &UdpSocket) -> Vec<u8> {
    let mut buffer = [0; 2000];
    let bytes = socket.recv(&mut buffer).expect("a datagram arrives");
    buffer[..bytes].into()
}

fn send_by_tcp(from: &Peer, to: &Peer, data: &[u8]) {
    let listener = inside(&to.netns, || TcpListener::bind((to.ip, 0))).unwrap();
    let target = listener.local_addr().unwrap();
    let mut sender =
        eventually("the peers connect", || Ok(inside(&from.netns, || TcpStream::connect(target))?));
    let (mut receiver, mut received) = (listener.accept().unwrap().0, vec![0; data.len()]);
    receiver.set_read_timeout(Some(DEADLINE)).unwrap();
    thread::scope(|scope| {
        scope.spawn(|| sender.write_all(data).unwrap());
        receiver.read_exact(&mut received).unwrap();
    });
    assert!(received == data, "the data was damaged");
}

/// Sends forged packets as TCP and UDP payload from the first host to the second, between containers and between guests.
pub fn assert_payloads_stay_in_their_network(cluster: &Cluster) {
    const SEGMENT_BYTES: usize = 20 * FORGED_BYTES;
    let labs = &cluster.labs;
    labs[0].ok(&["network", "create", "-d", "overlay", "-o", &format!("vxlan.id={VNI}"), "victims"]);
    labs[0].ok(&["network", "create", "-d", "overlay", "forgers"]);
    let [a, b] = [0, 1].map(|n| Peer::container(&labs[n], &format!("victim{n}"), "victims"));
    let (victim, forged) = (b.udp(VICTIM_PORT), encapsulated(&a, &b, b"a forgery"));
    // The same packet arrives if the host itself sends it, which also shows that the forgery is well-formed.
    let host = inside(&netns(&labs[0]), || UdpSocket::bind("0.0.0.0:0")).unwrap();
    let assert_nothing_crossed = |what: String| {
        host.send_to(&encapsulated(&a, &b, b"from host"), (cluster::address(1), 4789)).unwrap();
        assert_eq!(String::from_utf8_lossy(&receive(&victim)), "from host", "{what} crossed networks");
    };
    for (kind, add) in Peer::KINDS {
        let [from, to] = [0, 1].map(|n| add(&labs[n], &format!("{kind}{n}"), "forgers"));
        send_by_tcp(&from, &to, &forged.repeat(15_000));
        assert_nothing_crossed(format!("a {kind}'s TCP payload"));
        // A guest's card has no offloads.
        if from.guest.is_some() {
            continue;
        }

        // If this GSO frame is split after encapsulation, each piece but the first starts with a forged packet.
        let payload = &forged.repeat(100)[HEADER_BYTES..];
        let (sender, receiver) = (from.udp(0), to.udp(0));
        setsockopt(&sender, sockopt::UdpGsoSegment, &(SEGMENT_BYTES as i32)).unwrap();
        sender.send_to(payload, receiver.local_addr().unwrap()).unwrap();
        assert_nothing_crossed(format!("a {kind}'s UDP payload"));
        let bytes: usize = payload.chunks(SEGMENT_BYTES).map(|_| receive(&receiver).len()).sum();
        assert_eq!(bytes, payload.len());
    }
}

/// The sender has the fast path if possible. `ports` determines whether the receiver uses sockets or the kernel's VXLAN device.
fn check(ports: &str, has_cards: bool) {
    let mut cluster = Cluster::without_daemons();
    for (index, ports) in ["auto", ports].into_iter().enumerate() {
        let host = cluster.plug(index);
        if has_cards {
            cluster.imitate_network_card(index, &host);
        }
        cluster.labs.push(cluster::daemon(host, index, &["--ports", ports]));
    }
    cluster.join_all();
    assert_payloads_stay_in_their_network(&cluster);
}

fn stay_in_their_network_on_a_virtual_link(ports: &str) {
    check(ports, false);
}

fn stay_in_their_network_with_gro(ports: &str) {
    check(ports, true);
}

with_each_interface!(stay_in_their_network_on_a_virtual_link, stay_in_their_network_with_gro,);
