//! A container uses raw frames to try to reach more than the host's services. None of these frames may arrive at the host's
//! interface, even though the host has forwarding enabled.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::sync::mpsc::{self, TryRecvError};
use std::thread;
use std::time::Duration;

use vswitch_proto::id::MacAddr;
use vswitch_proto::wire::ethernet::{ETHERTYPE_ARP, ETHERTYPE_IPV4, ETHERTYPE_IPV6, ETHERTYPE_VLAN};
use vswitch_tests::netns::inside;
use vswitch_tests::packet::{Packet, frame, holds};
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Host, Lab};

const TCP: u8 = 6;
const UDP: u8 = 17;

/// Payload of the frames that must not arrive, and of the marker frame that must.
const EVIL: &[u8] = b"an attempt";
const MARKER: &[u8] = b"the last one";

/// Addresses of the container and of the host in the network.
struct Ends {
    from: MacAddr,
    to: MacAddr,
    ipv4: [Ipv4Addr; 2],
    ipv6: [Ipv6Addr; 2],
}

/// Builds a minimal TCP or UDP message: source port, destination port, length and content.
fn message(port: u16, content: &[u8]) -> Vec<u8> {
    let length = (8 + content.len() as u16).to_be_bytes();
    [&[0x9c, 0x40], &port.to_be_bytes()[..], &length, &[0; 2], content].concat()
}

fn checksum(header: &[u8]) -> [u8; 2] {
    let words = header.as_chunks::<2>().0.iter().map(|word| u32::from(u16::from_be_bytes(*word)));
    let sum: u32 = words.sum();
    let folded = (sum & 0xffff) + (sum >> 16);
    (!((folded & 0xffff) + (folded >> 16)) as u16).to_be_bytes()
}

impl Ends {
    /// Builds an IPv4 packet with the given fragment flags and offset. The options must be a multiple of four bytes.
    fn ipv4(&self, to: Ipv4Addr, protocol: u8, fragment: u16, (options, rest): (&[u8], &[u8])) -> Vec<u8> {
        let header_bytes = 20 + options.len();
        let length = ((header_bytes + rest.len()) as u16).to_be_bytes();
        let [high, low] = fragment.to_be_bytes();
        let start =
            [0x40 + (header_bytes / 4) as u8, 0, length[0], length[1], 0, 7, high, low, 64, protocol, 0, 0];
        let mut header = [&start[..], &self.ipv4[0].octets(), &to.octets(), options].concat();
        let sum = checksum(&header);
        header[10..12].copy_from_slice(&sum);
        [&header[..], rest].concat()
    }

    fn ipv6(&self, to: Ipv6Addr, next: u8, rest: &[u8]) -> Vec<u8> {
        let length = (rest.len() as u16).to_be_bytes();
        let start = [0x60, 0, 0, 0, length[0], length[1], next, 64];
        [&start[..], &self.ipv6[0].octets(), &to.octets(), rest].concat()
    }

    /// Builds packets to vswitchd's ports and to other addresses, some with headers that disguise the destination.
    fn attempts(&self) -> Vec<(u16, Vec<u8>)> {
        let ([_, host], [_, host6]) = (self.ipv4, self.ipv6);
        let v4 =
            |to, protocol, port| (ETHERTYPE_IPV4, self.ipv4(to, protocol, 0, (&[], &message(port, EVIL))));
        let v6 = |to, protocol, port| (ETHERTYPE_IPV6, self.ipv6(to, protocol, &message(port, EVIL)));
        let mut all = Vec::new();
        for (protocol, port) in [(UDP, 4789), (TCP, 7946), (UDP, 7946)] {
            let groups =
                [host, Ipv4Addr::BROADCAST, Ipv4Addr::new(10, 7, 0, 255), Ipv4Addr::new(224, 0, 0, 1)];
            all.extend(groups.map(|to| v4(to, protocol, port)));
            all.extend([host6, Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1)].map(|to| v6(to, protocol, port)));
            // A first fragment, and an atomic fragment.
            all.push((ETHERTYPE_IPV4, self.ipv4(host, protocol, 0x2000, (&[], &message(port, EVIL)))));
            for more in [0, 1] {
                let fragment = [&[protocol, 0, 0, more, 0, 0, 0, 9][..], &message(port, EVIL)].concat();
                all.push((ETHERTYPE_IPV6, self.ipv6(host6, 44, &fragment)));
            }
            let no_operations = (&[1; 4][..], &message(port, EVIL)[..]);
            all.push((ETHERTYPE_IPV4, self.ipv4(host, protocol, 0, no_operations)));
            let options = [&[protocol, 0, 1, 4, 0, 0, 0, 0][..], &message(port, EVIL)].concat();
            all.push((ETHERTYPE_IPV6, self.ipv6(host6, 60, &options)));
            all.push((ETHERTYPE_IPV6, self.ipv6(host6, 0, &options)));
        }
        // Packets to an external host, another network of the host and its loopback address, also through a source route or a
        // tunnel.
        for port in [80, 53, 40_000] {
            for to in [[198, 51, 100, 1], [192, 0, 2, 10], [192, 0, 2, 20], [127, 0, 0, 1]] {
                all.extend([TCP, UDP].map(|protocol| v4(to.into(), protocol, port)));
            }
            for to in [Ipv6Addr::LOCALHOST, Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)] {
                all.extend([TCP, UDP].map(|protocol| v6(to, protocol, port)));
            }
        }
        // Packets with spoofed sources, whose replies the host would send out of the network.
        for from in [[198, 51, 100, 1], [192, 0, 2, 20]] {
            let forged = Ends { ipv4: [from.into(), host], ..*self };
            all.extend(
                [1, UDP].map(|protocol| {
                    (ETHERTYPE_IPV4, forged.ipv4(host, protocol, 0, (&[], &message(53, EVIL))))
                }),
            );
        }
        let route = (&[131, 7, 4, 198, 51, 100, 1, 0][..], &message(53, EVIL)[..]);
        all.push((ETHERTYPE_IPV4, self.ipv4(host, UDP, 0, route)));
        let (_, inner) = v4([198, 51, 100, 1].into(), UDP, 53);
        all.push((ETHERTYPE_IPV4, self.ipv4(host, 4, 0, (&[], &inner))));
        all.push((ETHERTYPE_IPV6, self.ipv6(host6, 4, &inner)));
        all.push((0x8847, [&[0, 0, 0x01, 64][..], &inner].concat()));
        let question = [
            &[0, 1, 8, 0, 6, 4, 0, 1][..],
            &self.from.0,
            &self.ipv4[0].octets(),
            &[0; 6],
            &[192, 0, 2, 10],
            EVIL,
        ];
        all.push((ETHERTYPE_ARP, question.concat()));
        all
    }
}

#[test]
fn a_container_reaches_neither_vswitchd_nor_others_through_the_host() {
    let mut lab = Lab::without_daemon(Host::new(), &["--listen=192.0.2.10:7946"]);
    lab.sh("ip link add lan type bridge; ip link set lan up; ip addr add 192.0.2.10/24 dev lan
         ip route add default via 192.0.2.1; echo 1 >/proc/sys/net/ipv4/ip_forward");
    lab.start();
    lab.ok(&["network", "create", "--subnet=10.7.0.0/24", "--ipv6", "--subnet=fd07::/64", "blue"]);
    lab.run_idle("evil", &["--net=blue"]);
    lab.ok(&["network", "connect", "blue", "host"]);
    let of = |name: &str| {
        let members = lab.inspect_network("blue").containers;
        let member = members.into_values().find(|member| (member.owner == "host") == (name == "host"));
        member.expect("both are in the network")
    };
    let [evil, host] = ["evil", "host"].map(of);
    let mac = |text: &str| text.parse().expect("a MAC address");
    let bare = |text: &str| text.split('/').next().unwrap_or_default().to_owned();
    let ends = Ends {
        from: mac(&evil.mac_address),
        to: mac(&host.mac_address),
        ipv4: [&evil, &host].map(|member| bare(&member.ipv4_address).parse().expect("an IPv4 address")),
        ipv6: [&evil, &host].map(|member| bare(&member.ipv6_address).parse().expect("an IPv6 address")),
    };
    let arriving = Packet::open(&lab.path("/proc/1/ns/net"), "vsw-blue");
    let leaving = Packet::open(&lab.path("/proc/1/ns/net"), "lan");
    let sending = Packet::open(&lab.netns("evil"), "eth0");
    for (ethertype, packet) in ends.attempts() {
        for to in [ends.to, MacAddr::BROADCAST, MacAddr([0x33, 0x33, 0, 0, 0, 1])] {
            sending.send(&frame(to, ends.from, ethertype, &packet)).expect("it is sent");
            for tag in [[0, 0], [0, 5]] {
                let tagged = [&tag[..], &ethertype.to_be_bytes(), &packet].concat();
                sending.send(&frame(to, ends.from, ETHERTYPE_VLAN, &tagged)).expect("it is sent");
            }
        }
    }
    let last = ends.ipv4(ends.ipv4[1], UDP, 0, (&[], &message(53, MARKER)));
    sending.send(&frame(ends.to, ends.from, ETHERTYPE_IPV4, &last)).expect("it is sent");
    let arrived = arriving.drain_until(MARKER);
    let evil: Vec<_> = arrived.iter().filter(|frame| holds(frame, EVIL)).collect();
    assert!(evil.is_empty(), "{} attempts arrived, such as {:02x?}", evil.len(), evil[0]);
    assert!(leaving.drain().iter().all(|frame| !holds(frame, EVIL)));
}

#[test]
fn a_port_that_vswitchd_opens_after_a_restart_is_never_reachable() {
    let mut lab = Lab::new();
    lab.ok(&["network", "create", "--subnet=10.7.0.0/24", "blue"]);
    lab.run_idle("client", &["--net=blue"]);
    lab.ok(&["network", "connect", "--ip=10.7.0.9", "blue", "host"]);

    let client = lab.netns("client");
    let metrics = SocketAddr::from(([10, 7, 0, 9], 9100));
    let connect = || inside(&client, || TcpStream::connect_timeout(&metrics, Duration::from_millis(20)));
    let error = || connect().err().map(|error| error.kind());
    wait_until("the host itself answers", error, |kind| *kind == Some(ErrorKind::ConnectionRefused));

    thread::scope(|scope| {
        let (_running, stopped) = mpsc::channel::<()>();
        scope.spawn(move || {
            while stopped.try_recv() == Err(TryRecvError::Empty) {
                assert!(connect().is_err(), "the container reached the daemon during its start");
            }
        });

        lab.kill9();
        lab.start_with(&["--metrics-listen=0.0.0.0:9100"]);
    });

    inside(&lab.path("/proc/1/ns/net"), || TcpStream::connect(metrics)).expect("the host reaches the port");
    lab.assert_reaches("client", "10.7.0.9");
    assert!(connect().is_err());
}
