//! Tests ICMP errors for NAT connections. The programs forward an error to the container whose packet it quotes, and leave all
//! other errors to the host.

use std::net::{IpAddr, SocketAddr};

use vswitch_proto::id::MacAddr;
use vswitch_proto::wire::checksum::Sum;

use super::super::frames::{ethernet, ipv4, ipv6};
use super::{ACK, GATEWAY, NONE, Site, TCP, segment};
use crate::in_kernel::mutation::Check;
use crate::nat::Connection;

const ICMP: u8 = 1;
const ICMPV6: u8 = 58;

/// Offset of the IP packet in a frame.
const IP: usize = 14;

/// Builds an ICMP "packet too big" error with complete checksums, quoting a segment between the addresses in `about`.
fn error([to_mac, from_mac]: [MacAddr; 2], [from, to]: [IpAddr; 2], about: [SocketAddr; 2]) -> Vec<u8> {
    let quoted = &segment(NONE, NONE, about, ACK, b"")[IP..];
    match (from, to) {
        (IpAddr::V4(from), IpAddr::V4(to)) => {
            let mut message = [&[3, 4, 0, 0, 0, 0, 5, 0], quoted].concat();
            let checksum = Sum::default().bytes(&message).checksum();
            message[2..4].copy_from_slice(&checksum.to_be_bytes());
            let mut header = ipv4(from, to, ICMP);
            let checksum = Sum::default().bytes(&header).checksum();
            header[10..12].copy_from_slice(&checksum.to_be_bytes());
            ethernet(to_mac, from_mac, 0x0800, &[header, message].concat())
        }
        (IpAddr::V6(from), IpAddr::V6(to)) => {
            let mut message = [&[2, 0, 0, 0, 0, 0, 5, 0], quoted].concat();
            let ends = [from.octets(), to.octets()].concat();
            let checksum = Sum::pseudo_header(&ends, ICMPV6, message.len()).bytes(&message).checksum();
            message[2..4].copy_from_slice(&checksum.to_be_bytes());
            let header = ipv6(from, to, ICMPV6, message.len());
            ethernet(to_mac, from_mac, 0x86dd, &[header, message].concat())
        }
        _ => unreachable!(),
    }
}

/// Returns whether the checksum of an ICMP message is correct.
fn is_intact(frame: &[u8]) -> bool {
    let (pseudo_header, message) = if frame[12..IP] == [0x86, 0xdd] {
        (Sum::pseudo_header(&frame[22..54], ICMPV6, frame.len() - 54), &frame[54..])
    } else {
        (Sum::default(), &frame[34..])
    };
    pseudo_header.bytes(message).is_intact()
}

/// Returns copies of a frame, each with a different bit flipped after the Ethernet header.
fn changed(frame: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    (8 * IP..8 * frame.len()).map(move |bit| {
        let mut changed = frame.to_vec();
        changed[bit / 8] ^= 1 << (bit % 8);
        changed
    })
}

/// Returns whether an inbound frame is an ICMP error for the connection's container. This is the reference model for the
/// programs.
fn is_for_container(frame: &[u8], connection: &Connection) -> bool {
    let &Connection { remote, host, .. } = connection;
    let header_bytes = if host.is_ipv4() { 20 } else { 40 };
    let packet = &frame[IP..];
    // The message needs eight bytes of ICMP header and eight bytes of the quoted segment.
    if packet.len() < 2 * (header_bytes + 8) {
        return false;
    }
    let (outer, message) = packet.split_at(header_bytes);
    let (quoted, tcp) = message[8..].split_at(header_bytes);
    let ports = [host.port().to_be_bytes(), remote.port().to_be_bytes()].concat();
    let is_about_connection = match (host.ip(), remote.ip()) {
        (IpAddr::V4(host), IpAddr::V4(remote)) => {
            let is_whole = outer[0] == 0x45 && outer[6] & 0x3f == 0 && outer[7] == 0;
            is_whole
                && outer[9] == ICMP
                && outer[16..] == host.octets()
                && [3, 11].contains(&message[0])
                && (quoted[0], quoted[9]) == (0x45, TCP)
                && quoted[12..] == [host.octets(), remote.octets()].concat()
        }
        (IpAddr::V6(host), IpAddr::V6(remote)) => {
            outer[6] == ICMPV6
                && outer[24..] == host.octets()
                && message[0] <= 4
                && quoted[6] == TCP
                && quoted[8..] == [host.octets(), remote.octets()].concat()
        }
        _ => false,
    };
    is_about_connection && tcp.starts_with(&ports)
}

#[test]
fn errors_find_the_container() {
    for is_ipv6 in [false, true] {
        let site = Site::without(None, is_ipv6);
        let Connection { container, remote, host, container_mac, .. } = site.connection;
        let about =
            |to: MacAddr, own: SocketAddr| error([to, GATEWAY], [remote.ip(), own.ip()], [own, remote]);
        let received = site.receive(&about(NONE, host)).expect("it arrives");
        // The quoted TCP checksum is not updated. It cannot be verified anyway, because errors quote only part of the packet.
        let mut expected = about(container_mac, container);
        let (checksum, sum) = if is_ipv6 { (118, 56) } else { (78, 36) };
        expected[checksum..checksum + 2].copy_from_slice(&received.frame[checksum..checksum + 2]);
        expected[sum..sum + 2].copy_from_slice(&received.frame[sum..sum + 2]);
        assert_eq!(received.frame, expected);
        assert!(is_intact(&received.frame), "{:02x?}", received.frame);
        // An error about a packet that no container sent is left to the host.
        assert_eq!(site.receive(&about(NONE, SocketAddr::new(host.ip(), 5001))), None);
    }
}

#[test]
fn the_container_gets_those_changed_and_cut_errors_that_the_model_gives_it() {
    for is_ipv6 in [false, true] {
        let site = Site::without(None, is_ipv6);
        let Connection { remote, host, .. } = site.connection;
        let whole = error([NONE, GATEWAY], [remote.ip(), host.ip()], [host, remote]);
        // The kernel refuses a test run on a frame without an IP header.
        let cut = (IP + 40..=whole.len()).map(|bytes| whole[..bytes].to_vec());
        for frame in changed(&whole).chain(cut) {
            let received = site.receive(&frame);
            assert_eq!(received.is_some(), is_for_container(&frame, &site.connection), "{frame:02x?}");
            if let Some(received) = received {
                assert_eq!(is_intact(&received.frame), is_intact(&frame), "{frame:02x?}");
            }
        }
    }
}

#[test]
fn errors_of_a_container_are_for_a_worker() {
    for is_ipv6 in [false, true] {
        let site = Site::without(None, is_ipv6);
        let Connection { container, remote, container_mac, .. } = site.connection;
        let own = error([GATEWAY, container_mac], [container.ip(), remote.ip()], [remote, container]);
        for frame in changed(&own) {
            assert_eq!(site.send(&frame), None, "{frame:02x?}");
        }
    }
}

/// The host may have other addresses, whose connections do not belong to the container.
#[test]
fn without_its_check_an_error_for_another_address_reaches_the_container() {
    for without in [None, Some(Check::ErrorReceiver)] {
        let site = Site::without(without, false);
        let Connection { remote, host, .. } = site.connection;
        let other = IpAddr::from([198, 51, 100, 8]);
        let frame = error([NONE, GATEWAY], [remote.ip(), other], [host, remote]);
        assert_eq!(site.receive(&frame).is_some(), without.is_some(), "{without:?}");
    }
}
