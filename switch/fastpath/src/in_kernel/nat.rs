//! Tests that the kernel translates exactly the connections that a worker has added.

use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::time::Duration;

use nix::sys::socket::{MsgFlags, send};
use nix::time::{ClockId, clock_gettime};
use vswitch_proto::id::{MacAddr, PortId};
use vswitch_proto::wire::checksum::Sum;
use vswitch_sys::bpf::{Program, TestInput, TestOutput};
use vswitch_sys::packet::{PacketSocket, VNET_BYTES};

use super::fabric::{Fabric, port, run};
use super::frames::{ethernet, ipv4, ipv6};
use super::mutation::Check;
use crate::filter::{self, Place};
use crate::layout::Settings;
use crate::nat::{Connection, HostInterface, Nat, Sent, Translation, Uplink};
use crate::{FastPath, LOOPBACK, ONLY_ANSWERS, PortEntry};

mod errors;

const TCP: u8 = 6;
const UDP: u8 = 17;
const ACK: u8 = 16;
const SYN: u8 = 2;
const FIN: u8 = 1;
const RST: u8 = 4;

const GATEWAY: MacAddr = MacAddr([2, 0, 0, 0, 0, 9]);
/// MAC address of the interface that receives the frames of a BPF test run.
const NONE: MacAddr = MacAddr::ZERO;
const UPLINK: u32 = 77;
const UPLINK_MAC: MacAddr = MacAddr([2, 0, 0, 0, 0, 7]);

/// TC_ACT_REDIRECT and TC_ACT_UNSPEC.
const REDIRECTED: u32 = 7;
const NOT_OURS: u32 = u32::MAX;

fn address(text: &str) -> SocketAddr {
    text.parse().unwrap()
}

/// Builds a TCP segment with complete checksums.
fn segment(
    to: MacAddr,
    from: MacAddr,
    [source, destination]: [SocketAddr; 2],
    flags: u8,
    payload: &[u8],
) -> Vec<u8> {
    let ports = [source.port().to_be_bytes(), destination.port().to_be_bytes()].concat();
    let mut tcp = [&ports[..], &[0, 0, 0, 5, 0, 0, 0, 6, 0x50, flags, 1, 0, 0, 0, 0, 0], payload].concat();
    let (addresses, ethertype, mut packet) = match (source.ip(), destination.ip()) {
        (IpAddr::V4(source), IpAddr::V4(destination)) => {
            ([source.octets(), destination.octets()].concat(), 0x0800, ipv4(source, destination, TCP))
        }
        (IpAddr::V6(source), IpAddr::V6(destination)) => (
            [source.octets(), destination.octets()].concat(),
            0x86dd,
            ipv6(source, destination, TCP, tcp.len()),
        ),
        _ => unreachable!(),
    };
    let checksum = Sum::pseudo_header(&addresses, TCP, tcp.len()).bytes(&tcp).checksum();
    tcp[16..18].copy_from_slice(&checksum.to_be_bytes());
    if source.is_ipv4() {
        let bytes = (packet.len() + tcp.len()) as u16;
        packet[2..4].copy_from_slice(&bytes.to_be_bytes());
        let checksum = Sum::default().bytes(&packet).checksum();
        packet[10..12].copy_from_slice(&checksum.to_be_bytes());
    }
    ethernet(to, from, ethertype, &[packet, tcp].concat())
}

/// A test fabric with port 1 and one NAT connection over IPv4 or IPv6.
struct Site {
    fabric: Fabric,
    connection: Connection,
    translation: Translation,
    from_uplink: Program,
}

impl Site {
    fn without(check: Option<Check>, is_ipv6: bool) -> Site {
        let mut fabric = Fabric::without(check);
        let port = port(1, 100, 1500);
        fabric.add(1, port);
        fabric.fast.set_translated([PortId(1)].into());
        let nat = fabric.fast.nat();
        nat.set_open(true);
        let [container, remote, host] = if is_ipv6 {
            [
                SocketAddr::new(port.ipv6.unwrap().into(), 4000),
                address("[2001:db8::1]:80"),
                address("[2001:db8::2]:5000"),
            ]
        } else {
            [
                SocketAddr::new(port.ipv4.unwrap().into(), 4000),
                address("192.0.2.1:80"),
                address("198.51.100.7:5000"),
            ]
        };
        let connection = Connection {
            port: PortId(1),
            container,
            remote,
            host,
            container_mac: port.mac,
            gateway_mac: GATEWAY,
            // Frames of a test run arrive on this interface.
            uplink: LOOPBACK,
            mtu: 1400,
            is_published: is_ipv6,
            is_udp: false,
        };
        let translation = nat.add(connection).unwrap();
        let settings = Settings { nat_link: LOOPBACK, ..Settings::default() };
        let from_uplink = fabric.fast.load_without(check, "from_uplink", settings);
        Site { fabric, connection, translation, from_uplink }
    }

    /// Runs the program on a frame from the container. Returns `None` if the frame goes to a worker.
    fn send(&self, frame: &[u8]) -> Option<TestOutput> {
        self.send_segments(frame, 0)
    }

    /// Like [`Site::send`], but for a GSO frame with `gso_size` payload bytes per segment.
    fn send_segments(&self, frame: &[u8], gso_size: u32) -> Option<TestOutput> {
        let interface = self.fabric.fast.ports[&PortId(1)].interfaces.host_end;
        let input = TestInput { interface, gso_size, repeat: 1, ..TestInput::default() };
        let run = || self.fabric.fast.from_container.run(frame, input).unwrap();
        let output = self.fabric.ns.run(run).unwrap();
        assert_eq!(output.result, REDIRECTED);
        (output.mark != 0).then_some(output)
    }

    /// Runs the program on an inbound frame. Returns `None` if the frame is left to the host.
    fn receive(&self, frame: &[u8]) -> Option<TestOutput> {
        let input = TestInput { interface: LOOPBACK, repeat: 1, ..TestInput::default() };
        let output = self.fabric.ns.run(|| self.from_uplink.run(frame, input).unwrap()).unwrap();
        (output.result != NOT_OURS).then_some(output)
    }

    /// Returns whether `to_container`, with the given check omitted, delivers the frame to the container.
    fn enters(&self, without: Option<Check>, frame: &[u8]) -> bool {
        let fast = &self.fabric.fast;
        let program = fast.load_without(without, "to_container", Settings::default());
        let mark = fast.ports[&PortId(1)].interfaces.host_end;
        let input = TestInput { interface: LOOPBACK, mark, repeat: 1, ..TestInput::default() };
        self.fabric.ns.run(|| program.run(frame, input).unwrap()).unwrap().result == REDIRECTED
    }

    /// Creates a veth pair whose near end has the address [`UPLINK_MAC`] and the inbound NAT program. Returns a socket on the far
    /// end.
    fn plug(&mut self) -> PacketSocket {
        let ns = &self.fabric.ns;
        run(ns, &format!("ip link add near address {UPLINK_MAC} mtu 9000 type veth peer name wire mtu 9000"));
        run(ns, "ip link set near up");
        run(ns, "ip link set wire up");
        let index = |name: &str| ns.run(|| nix::net::if_::if_nametoindex(name)).unwrap().unwrap();
        let near = index("near");
        ns.run(|| filter::attach(&self.from_uplink, near, Place::ONLY)).unwrap().unwrap();
        self.translation.set_route(near, self.connection.mtu).unwrap();
        PacketSocket::open(ns, index("wire"), 1 << 20).unwrap()
    }

    /// Builds a segment from the container to the remote peer.
    fn outgoing(&self, flags: u8, payload: &[u8]) -> Vec<u8> {
        let Connection { container, remote, container_mac, .. } = self.connection;
        segment(GATEWAY, container_mac, [container, remote], flags, payload)
    }

    /// Builds a segment from the remote peer to this host.
    fn incoming(&self, flags: u8, payload: &[u8]) -> Vec<u8> {
        segment(NONE, GATEWAY, [self.connection.remote, self.connection.host], flags, payload)
    }
}

#[test]
fn packets_get_the_other_address_in_both_directions() {
    for is_ipv6 in [false, true] {
        let site = Site::without(None, is_ipv6);
        let Connection { container, remote, host, container_mac, .. } = site.connection;
        let sent = site.send(&site.outgoing(ACK, b"question")).expect("it leaves");
        assert_eq!(sent.frame, segment(GATEWAY, container_mac, [host, remote], ACK, b"question"));
        assert_eq!(sent.mark, LOOPBACK);
        let received = site.receive(&site.incoming(ACK | FIN, b"an answer")).expect("it arrives");
        let expected = segment(container_mac, GATEWAY, [remote, container], ACK | FIN, b"an answer");
        assert_eq!(received.frame, expected);
        assert_eq!(received.mark, site.fabric.fast.ports[&PortId(1)].interfaces.host_end);
        let [own, other] = site.translation.sent().unwrap();
        let expected = Sent { packets: 1, bytes: 8, acknowledged: 6, ..Sent::default() };
        assert_eq!(own, expected);
        // The sequence number is 5, and the FIN counts as one byte.
        assert_eq!(other, Sent { bytes: 9, finished_at: Some(5 + 9 + 1), ..expected });
        site.receive(&site.incoming(RST, b"")).expect("it arrives");
        assert_eq!(site.translation.sent().unwrap()[1].reset_at, Some(5));
    }
}

#[test]
fn a_worker_s_update_keeps_a_fin_that_arrived_meanwhile() {
    let site = Site::without(None, false);
    site.receive(&site.incoming(ACK, b"first")).expect("it arrives");
    let [_, before] = site.translation.sent().unwrap();
    site.receive(&site.incoming(ACK | FIN, b"")).expect("it arrives");
    site.translation.update_received(before, Sent { bytes: 100, ..before }).unwrap();
    let [_, after] = site.translation.sent().unwrap();
    assert_eq!(after, Sent { packets: 2, bytes: 100, finished_at: Some(5 + 1), ..before });
}

#[test]
fn a_connection_that_is_not_offloaded_is_left_to_worker_and_host() {
    for is_ipv6 in [false, true] {
        let site = Site::without(None, is_ipv6);
        let passes = || {
            [site.send(&site.outgoing(ACK, b"")).is_some(), site.receive(&site.incoming(ACK, b"")).is_some()]
        };
        site.translation.set_offloaded(false).unwrap();
        assert!(!site.translation.was_seen_on_uplink());
        assert_eq!(passes(), [false; 2]);
        assert!(site.translation.was_seen_on_uplink());
        // The received segment is not counted, because it has not passed the firewall yet.
        assert_eq!(site.translation.sent().unwrap().map(|sent| sent.packets), [1, 0]);
        site.translation.set_offloaded(true).unwrap();
        assert_eq!(passes(), [true; 2]);
    }
}

#[test]
fn datagrams_leave_without_a_flow_label() {
    let site = Site::without(None, true);
    let connection = of_datagrams(&site);
    let nat = site.fabric.fast.nat();
    nat.add_datagrams(connection, nat.epoch()).unwrap().complete().unwrap();
    let mut frame =
        datagram(GATEWAY, connection.container_mac, [connection.container, connection.remote], true);
    frame[14..18].copy_from_slice(&[0x6b, 0x81, 0x23, 0x45]);
    assert_eq!(site.send(&frame).expect("it leaves").frame[14..18], [0x6b, 0x80, 0, 0]);
}

#[test]
fn other_packets_are_not_translated() {
    let site = Site::without(None, false);
    let Connection { container, remote, host, container_mac, .. } = site.connection;
    let elsewhere = |address: SocketAddr| SocketAddr::new(address.ip(), address.port() + 1);
    let to = |ends| segment(GATEWAY, container_mac, ends, ACK, b"");
    assert!(site.send(&to([container, remote])).is_some());
    assert_eq!(site.send(&to([elsewhere(container), remote])), None);
    assert_eq!(site.send(&to([container, elsewhere(remote)])), None);
    assert_eq!(site.send(&to([container, SocketAddr::new(host.ip(), remote.port())])), None);
    assert_eq!(site.send(&site.outgoing(SYN, b"")), None);
    let from = |ends| segment(NONE, GATEWAY, ends, ACK, b"");
    assert!(site.receive(&from([remote, host])).is_some());
    assert_eq!(site.receive(&from([elsewhere(remote), host])), None);
    assert_eq!(site.receive(&from([remote, elsewhere(host)])), None);
    assert_eq!(site.receive(&site.incoming(SYN, b"")), None);
    let mut fragment = from([remote, host]);
    fragment[20] = 0x20;
    assert_eq!(site.receive(&fragment), None);
    site.translation.remove().unwrap();
    assert_eq!(
        site.fabric.fast.nat().add(Connection { port: PortId(2), ..site.connection }).unwrap_err().kind(),
        std::io::ErrorKind::NotFound
    );
}

/// Some drivers put only the Ethernet header in the linear part of the buffer. The kernel does the same for long packets from a
/// packet socket.
#[test]
fn scattered_headers_are_found() {
    for is_ipv6 in [false, true] {
        let mut site = Site::without(None, is_ipv6);
        let wire = site.plug();
        let ends = [site.connection.remote, site.connection.host];
        let frame = segment(UPLINK_MAC, GATEWAY, ends, ACK, &[7; 8000]);
        let raw = [&[0; VNET_BYTES][..], &frame].concat();
        send(wire.as_raw_fd(), &raw, MsgFlags::empty()).unwrap();
        assert_eq!(site.translation.sent().unwrap()[1].bytes, 8000);
    }
}

/// Builds a UDP packet with either a complete checksum or no checksum.
fn datagram(
    to: MacAddr,
    from: MacAddr,
    [source, destination]: [SocketAddr; 2],
    has_checksum: bool,
) -> Vec<u8> {
    let ports = [source.port().to_be_bytes(), destination.port().to_be_bytes()].concat();
    let mut udp = [&ports[..], &[0, 12, 0, 0], b"data"].concat();
    let (addresses, ethertype, mut packet) = match (source.ip(), destination.ip()) {
        (IpAddr::V4(source), IpAddr::V4(destination)) => {
            ([source.octets(), destination.octets()].concat(), 0x0800, ipv4(source, destination, UDP))
        }
        (IpAddr::V6(source), IpAddr::V6(destination)) => {
            let mut packet = ipv6(source, destination, UDP, udp.len());
            packet[7] = 64;
            ([source.octets(), destination.octets()].concat(), 0x86dd, packet)
        }
        _ => unreachable!(),
    };
    if has_checksum {
        let checksum = Sum::pseudo_header(&addresses, UDP, udp.len()).bytes(&udp).checksum();
        udp[6..8].copy_from_slice(&checksum.to_be_bytes());
    }
    if source.is_ipv4() {
        packet[2..4].copy_from_slice(&32u16.to_be_bytes());
        packet[10..12].fill(0);
        let checksum = Sum::default().bytes(&packet).checksum();
        packet[10..12].copy_from_slice(&checksum.to_be_bytes());
    }
    ethernet(to, from, ethertype, &[packet, udp].concat())
}

/// Returns a UDP variant of the site's connection, whose inbound packets arrive on the interface of a BPF test run.
fn of_datagrams(site: &Site) -> Connection {
    Connection { is_udp: true, is_published: false, ..site.connection }
}

#[test]
fn datagrams_are_translated_once_there_was_an_answer() {
    for is_ipv6 in [false, true] {
        let site = Site::without(None, is_ipv6);
        let connection = of_datagrams(&site);
        let Connection { container, remote, host, container_mac, .. } = connection;
        let outgoing = |has_checksum| datagram(GATEWAY, container_mac, [container, remote], has_checksum);
        let incoming = |has_checksum| datagram(NONE, GATEWAY, [remote, host], has_checksum);
        assert_eq!(
            (site.send(&outgoing(true)), site.receive(&incoming(true))),
            (None, None),
            "it is for TCP"
        );
        let nat = site.fabric.fast.nat();
        let translation = nat.add_datagrams(connection, nat.epoch()).unwrap();
        assert_eq!(site.send(&outgoing(true)), None);
        for has_checksum in [true, is_ipv6] {
            let received = site.receive(&incoming(has_checksum)).expect("it arrives");
            let expected = datagram(container_mac, GATEWAY, [remote, container], has_checksum);
            assert_eq!(received.frame, expected);
        }
        translation.complete().unwrap();
        for has_checksum in [true, is_ipv6] {
            let sent = site.send(&outgoing(has_checksum)).expect("it leaves");
            assert_eq!(sent.frame, datagram(GATEWAY, container_mac, [host, remote], has_checksum));
        }
        let expected = Sent { packets: 2, bytes: 8, ..Sent::default() };
        assert_eq!(translation.sent().unwrap(), [expected; 2]);
        // Packets from other peers are not translated.
        let stranger = SocketAddr::new(remote.ip(), remote.port() + 1);
        assert_eq!(site.receive(&datagram(NONE, GATEWAY, [stranger, host], true)), None);
        assert_eq!(site.send(&datagram(GATEWAY, container_mac, [container, stranger], true)), None);
        translation.remove().unwrap();
        assert_eq!((site.send(&outgoing(true)), site.receive(&incoming(true))), (None, None));
    }
}

#[test]
fn one_datagram_of_each_direction_takes_the_slow_way_at_its_turn() {
    let site = Site::without(None, false);
    let connection = of_datagrams(&site);
    let Connection { container, remote, host, container_mac, .. } = connection;
    let nat = site.fabric.fast.nat();
    let translation = nat.add_datagrams(connection, nat.epoch()).unwrap();
    translation.complete().unwrap();
    let send = || site.send(&datagram(GATEWAY, container_mac, [container, remote], true)).is_some();
    let receive = || site.receive(&datagram(NONE, GATEWAY, [remote, host], true)).is_some();
    let have_taken_turns = || translation.sent().unwrap().map(|sent| sent.has_sent_keepalive);
    translation.set_times(0, u64::MAX);
    assert_eq!([receive(), receive(), receive()], [false, true, true]);
    assert_eq!(have_taken_turns(), [false, true]);
    assert_eq!([send(), send(), send()], [false, true, true]);
    assert_eq!(have_taken_turns(), [true, true]);
    translation.renew([true, false]).unwrap();
    assert_eq!(have_taken_turns(), [false, true]);
    // If the worker does not renew the offload, all packets take the slow path.
    translation.set_times(u64::MAX, 0);
    assert_eq!([send(), send(), receive(), receive()], [false; 4]);
}

#[test]
fn a_turn_waits_a_moment_for_a_packet_of_one_datagram() {
    let site = Site::without(None, false);
    let connection = of_datagrams(&site);
    let nat = site.fabric.fast.nat();
    let translation = nat.add_datagrams(connection, nat.epoch()).unwrap();
    translation.complete().unwrap();
    let frame = datagram(GATEWAY, connection.container_mac, [connection.container, connection.remote], true);
    let send = |gso_size| site.send_segments(&frame, gso_size).is_some();
    let now = Duration::from(clock_gettime(ClockId::CLOCK_MONOTONIC).unwrap()).as_nanos() as u64;
    translation.set_times(now, u64::MAX);
    assert_eq!([send(1000), send(0), send(0)], [true, false, true]);
    translation.set_times(0, u64::MAX);
    assert_eq!([send(1000), send(1000)], [false, true]);
}

#[test]
fn datagrams_take_the_slow_way_once_routes_have_changed() {
    let site = Site::without(None, false);
    let connection = of_datagrams(&site);
    let Connection { container, remote, host, container_mac, .. } = connection;
    let nat = site.fabric.fast.nat();
    let epoch = nat.epoch();
    let translation = nat.add_datagrams(connection, epoch).unwrap();
    translation.complete().unwrap();
    let is_fast = || {
        let sent = site.send(&datagram(GATEWAY, container_mac, [container, remote], true));
        [sent, site.receive(&datagram(NONE, GATEWAY, [remote, host], true))].map(|found| found.is_some())
    };
    assert_eq!(is_fast(), [true; 2]);
    nat.end_datagrams();
    assert_eq!((is_fast(), translation.has_ended()), ([false; 2], true));
    assert!(translation.complete().is_err() && nat.add_datagrams(connection, epoch).is_err());
    let next = nat.add_datagrams(connection, nat.epoch()).unwrap();
    next.complete().unwrap();
    // Removing the old translation does not affect the new one.
    translation.remove().unwrap();
    assert_eq!(is_fast(), [true; 2]);
    // TCP connections are not affected.
    assert!(site.send(&site.outgoing(ACK, b"")).is_some());
}

#[test]
fn without_a_check_a_datagram_is_translated_that_must_not_be() {
    for check in [Check::Ttl, Check::Uplink, Check::Expiry, Check::Keepalive] {
        for without in [None, Some(check)] {
            let site = Site::without(without, false);
            let uplink = if check == Check::Uplink { UPLINK } else { LOOPBACK };
            let connection = Connection { uplink, ..of_datagrams(&site) };
            let Connection { container, remote, host, container_mac, .. } = connection;
            let nat = site.fabric.fast.nat();
            let translation = nat.add_datagrams(connection, nat.epoch()).unwrap();
            translation.complete().unwrap();
            match check {
                Check::Expiry => translation.set_times(u64::MAX, 0),
                Check::Keepalive => translation.set_times(0, u64::MAX),
                _ => {}
            }
            let mut outgoing = datagram(GATEWAY, container_mac, [container, remote], true);
            if check == Check::Ttl {
                // Decrement the TTL and adjust the checksum.
                outgoing[22] -= 1;
                outgoing[24] += 1;
            }
            let is_fast = if check == Check::Uplink {
                site.receive(&datagram(NONE, GATEWAY, [remote, host], true)).is_some()
            } else {
                site.send(&outgoing).is_some()
            };
            assert_eq!(is_fast, without.is_some(), "{check:?}, without {without:?}");
        }
    }
}

/// Each check is necessary: if it is omitted, a forbidden frame is translated.
#[test]
fn without_a_check_a_packet_leaves_that_must_not() {
    for check in [Check::FlowKey, Check::Gateway, Check::PathMtu] {
        for without in [None, Some(check)] {
            let site = Site::without(without, false);
            let Connection { container, remote, container_mac, .. } = site.connection;
            let frame = match check {
                // The flow map points to the slot of another connection.
                Check::FlowKey => {
                    let other = SocketAddr::new(remote.ip(), 443);
                    let ends = crate::layout::FlowKey::new(1, container, other);
                    site.fabric.fast.maps.add_flow(ends, site.translation.slot()).unwrap();
                    segment(GATEWAY, container_mac, [container, other], ACK, b"")
                }
                Check::Gateway => {
                    segment(MacAddr([2, 0, 0, 0, 0, 8]), container_mac, [container, remote], ACK, b"")
                }
                _ => site.outgoing(ACK, &[0; 1400]),
            };
            assert_eq!(site.send(&frame).is_some(), without.is_some(), "{check:?}, without {without:?}");
        }
    }
}

#[test]
fn without_a_check_a_packet_arrives_that_must_not() {
    for check in [Check::PacketType, Check::Options, Check::Uplink] {
        for without in [None, Some(check)] {
            let mut site = Site::without(without, false);
            let mut frame = site.incoming(ACK, b"");
            if check == Check::PacketType {
                // The frame is addressed to another machine.
                frame[..6].copy_from_slice(&UPLINK_MAC.0);
            } else if check == Check::Uplink {
                site.translation.set_route(UPLINK, 1400).unwrap();
            } else {
                // Four bytes of IP options imitate the ports.
                frame[14] = 0x46;
            }
            assert_eq!(site.receive(&frame).is_some(), without.is_some(), "{check:?}, without {without:?}");
        }
    }
}

/// Tagged packets must not be translated, because another VLAN may use the same addresses.
#[test]
fn without_its_check_a_tagged_packet_arrives() {
    for without in [None, Some(Check::Tag)] {
        let mut site = Site::without(without, false);
        let wire = site.plug();
        let ends = [site.connection.remote, site.connection.host];
        let plain = segment(UPLINK_MAC, GATEWAY, ends, ACK, b"");
        let frame = [&plain[..12], &[0x81, 0, 0, 5], &plain[12..]].concat();
        send(wire.as_raw_fd(), &[&[0; VNET_BYTES][..], &frame].concat(), MsgFlags::empty()).unwrap();
        assert_eq!(site.translation.sent().unwrap()[1].packets, u64::from(without.is_some()), "{without:?}");
    }
}

/// An interface may have been reassigned to a port that does not own the connection.
#[test]
fn without_its_check_a_packet_reaches_another_container() {
    for without in [None, Some(Check::ReceiverMac)] {
        let site = Site::without(None, false);
        let Connection { container, remote, container_mac, .. } = site.connection;
        let enters = |to| site.enters(without, &segment(to, GATEWAY, [remote, container], ACK, b""));
        assert!(enters(container_mac));
        assert_eq!(enters(UPLINK_MAC), without.is_some(), "{without:?}");
    }
}

/// Covers the state of a port while a worker impairs the container's outbound traffic.
#[test]
fn answers_reach_a_slow_port_and_its_end_is_noted() {
    for is_ipv6 in [false, true] {
        let mut site = Site::without(None, is_ipv6);
        let Connection { container, remote, container_mac, .. } = site.connection;
        let answer = segment(container_mac, GATEWAY, [remote, container], ACK, b"");
        let entry = PortEntry {
            port: port(1, 100, 1500),
            is_slow: true,
            host_guard: ONLY_ANSWERS,
            other_end: None,
            has_lan: false,
        };
        site.fabric.fast.set_ports(&[(PortId(1), entry)]).unwrap();
        assert_eq!(site.send(&site.outgoing(ACK | FIN, b"question")), None, "a worker forwards it");
        let noted =
            Sent { packets: 1, bytes: 8, acknowledged: 6, finished_at: Some(5 + 8 + 1), ..Sent::default() };
        assert_eq!(site.translation.sent().unwrap()[0], noted);
        assert!(site.enters(None, &answer));

        site.fabric.fast.set_ports(&[(PortId(1), PortEntry { host_guard: 0, ..entry })]).unwrap();
        assert_eq!(site.send(&site.outgoing(ACK, b"question")), None);
        assert_eq!(site.translation.sent().unwrap()[0], noted);
        assert!(!site.enters(None, &answer));
    }
}

#[test]
fn a_slot_is_used_again_after_a_pause() {
    let site = Site::without(None, false);
    let nat = site.fabric.fast.nat();
    let slot = site.translation.slot();
    site.translation.remove().unwrap();
    let next = nat.add(site.connection).unwrap();
    assert_ne!(next.slot(), slot);
    nat.recycle().unwrap();
    next.remove().unwrap();
    assert_eq!(nat.add(site.connection).unwrap().slot(), slot);
}

#[test]
fn a_disabled_connection_passes_nothing_and_keeps_its_ends_until_it_is_dropped() {
    for is_ipv6 in [false, true] {
        let mut site = Site::without(None, is_ipv6);
        let nat = site.fabric.fast.nat();
        let passes = |site: &Site| {
            [site.send(&site.outgoing(ACK, b"")).is_some(), site.receive(&site.incoming(ACK, b"")).is_some()]
        };
        assert_eq!(passes(&site), [true; 2]);
        let disabled = replace_translation(&mut site).disable().unwrap();
        assert_eq!(passes(&site), [false; 2]);
        assert_eq!(nat.add(site.connection).unwrap_err().kind(), std::io::ErrorKind::AlreadyExists);
        drop(disabled);
        let mut next = nat.add(site.connection).unwrap();
        assert_eq!(passes(&site), [true; 2]);

        // A stopped translation has released its flow keys to other connections.
        next.stop().unwrap();
        let disabled = next.disable().unwrap();
        let _last = nat.add(site.connection).unwrap();
        drop(disabled);
        assert_eq!(passes(&site), [true; 2]);
    }
}

/// Returns the site's translation, and replaces it with one that has different addresses or ports.
fn replace_translation(site: &mut Site) -> Translation {
    let remote = SocketAddr::new(site.connection.remote.ip(), 443);
    let other = site.fabric.fast.nat().add(Connection { remote, ..site.connection }).unwrap();
    std::mem::replace(&mut site.translation, other)
}

#[test]
fn the_next_process_frees_the_ends_of_a_disabled_connection() {
    let mut site = Site::without(None, false);
    let disabled = replace_translation(&mut site).disable().unwrap();
    let next = Nat::load(Arc::clone(&site.fabric.fast.maps)).unwrap();
    let taken: Vec<_> = next.take_over(PortId(1)).iter().map(Translation::slot).collect();
    assert_eq!(taken, [site.translation.slot()]);
    assert!(site.fabric.fast.nat().add(site.connection).is_ok());
    drop(disabled);
}

#[test]
fn the_next_process_takes_connections_over() {
    let Site { fabric, connection, translation, .. } = Site::without(None, true);
    let Fabric { ns, fast, containers: _containers, .. } = fabric;
    let slot = translation.slot();
    drop((translation, fast));
    let fast = FastPath::load(&ns).unwrap();
    assert!(fast.nat().take_over(PortId(2)).is_empty());
    assert_eq!(take_over(&fast), [(connection, slot)]);
}

/// Takes over the connections of port 1, and returns them with their slots.
fn take_over(fast: &FastPath) -> Vec<(Connection, u32)> {
    let taken = fast.nat().take_over(PortId(1));
    taken.iter().map(|taken| (*taken.connection(), taken.slot())).collect()
}

/// Simulates an upgrade that changes the layout of either the NAT maps or all other maps. The new daemon finds only the group
/// whose layout is unchanged.
#[test]
fn maps_of_another_layout_are_made_anew() {
    for has_connections in [true, false] {
        let Site { fabric, connection, translation, .. } = Site::without(None, false);
        let Fabric { ns, fast, containers: _containers, .. } = fabric;
        let ports: Vec<_> = fast.ports().collect();
        let slot = translation.slot();
        let function = if has_connections { "from_uplink" } else { "from_container_without_nat" };
        let program = fast.load_without(None, function, Settings::default());
        ns.run(|| filter::attach(&program, LOOPBACK, Place::ONLY)).unwrap().unwrap();
        drop((translation, fast, program));
        let fast = FastPath::load(&ns).unwrap();
        assert_eq!(fast.has_inherited_connections(), has_connections);
        let expected =
            if has_connections { (vec![(connection, slot)], Vec::new()) } else { (Vec::new(), ports) };
        assert_eq!((take_over(&fast), fast.ports().collect::<Vec<_>>()), expected);
    }
}

#[test]
fn connections_wait_for_interfaces_that_can_serve() {
    let nat = Fabric::without(None).fast.nat();
    let interface = |index, is_suitable, is_usual| HostInterface { index, is_suitable, is_usual };
    let state = |index| nat.uplink(index);
    // Interface 10 appears after the interfaces were listed.
    assert_eq!([7, 10].map(state), [Uplink::Asked; 2]);
    nat.choose_uplinks(&[interface(7, false, true), interface(8, true, true), interface(9, true, false)]);
    assert_eq!(nat.uplinks(), [8]);
    assert_eq!([7, 10].map(state), [Uplink::Unsuitable, Uplink::Asked]);
    [8, 10].into_iter().for_each(|index| nat.set_uplink(index, Uplink::Ready));
    assert!(!nat.lacks_uplink());
    nat.choose_uplinks(&[interface(7, true, false), interface(8, false, true)]);
    assert_eq!(nat.uplinks(), [7]);
    assert_eq!([7, 8].map(state), [Uplink::Awaited, Uplink::Unsuitable]);
    // Attaching is retried once, because other software may have just removed the interface's qdisc.
    nat.set_uplink(7, Uplink::Ready);
    for expected in [Uplink::Awaited, Uplink::Unsuitable] {
        nat.miss_uplink(7);
        assert_eq!(state(7), expected);
    }
}
