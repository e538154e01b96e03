//! Checks of the code that reads and writes ICMP errors and the packets that they quote.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use etherparse::{Ipv4HeaderSlice, Ipv6FragmentHeaderSlice};
use smoltcp::wire::Ipv6Packet;
use vswitch_datapath::frame::Frame;
use vswitch_datapath::frame::packet::Packet;
use vswitch_datapath::gateway::icmp::{self, ContainerError, Problem, Quote, ROOM_BYTES};
use vswitch_proto::id::MacAddr;

use super::packets::{ICMP, ICMPV6, Sent, TCP, UDP, transport_checksum};

const GATEWAY: MacAddr = MacAddr([2, 0, 0, 0, 0, 1]);

/// Reads a packet as an ICMP error, and writes an error about it.
pub(super) fn check(packet: &Packet<'_>) {
    let is_whole = packet.fragment.is_none() && packet.segment_bytes.is_none();
    let quote = packet.transport.get(8..).and_then(|quoted| parse_quote(quoted, packet.source.is_ipv6()));
    let quote = quote.filter(|quote| is_whole && is_error(packet) && quote.source.ip() == packet.destination);
    assert_eq!(Quote::parse(packet), quote);

    let error = ContainerError::parse(packet);
    let is_relayed = quote.is_some()
        && !matches!(packet.transport[0], 4 | 12)
        && (packet.has_partial_checksum
            || transport_checksum(packet.source, packet.destination, packet.protocol, packet.transport) == 0);
    let expected = if is_relayed { quote } else { None };
    assert_eq!(error.map(|error| error.quote), expected);

    if let Some(error) = error {
        check_translation(&error, false);
        check_translation(&error, true);
    }

    check_error_about(packet);
}

fn is_error(packet: &Packet<'_>) -> bool {
    match (packet.source, packet.protocol) {
        (IpAddr::V4(_), ICMP) => matches!(packet.transport.first(), Some(3 | 11 | 12)),
        (IpAddr::V6(_), ICMPV6) => matches!(packet.transport.first(), Some(1..=4)),
        _ => false,
    }
}

/// Parses a quoted TCP or UDP packet with the headers of etherparse and smoltcp.
fn parse_quote(quoted: &[u8], is_ipv6: bool) -> Option<Quote<'_>> {
    let (source, destination): (IpAddr, IpAddr);
    let mut protocol;
    let mut transport;
    if is_ipv6 {
        transport = quoted.get(40..)?;
        let header = Ipv6Packet::new_unchecked(quoted);
        source = header.src_addr().into();
        destination = header.dst_addr().into();
        protocol = u8::from(header.next_header());
        if protocol == 44 {
            let fragment = Ipv6FragmentHeaderSlice::from_slice(transport).ok();
            protocol = fragment.filter(|fragment| fragment.fragment_offset().value() == 0)?.next_header().0;
            transport = &transport[8..];
        }
    } else {
        let header = Ipv4HeaderSlice::from_slice(quoted).ok();
        let header = header.filter(|header| header.fragments_offset().value() == 0)?;
        source = header.source_addr().into();
        destination = header.destination_addr().into();
        protocol = header.protocol().0;
        transport = &quoted[header.slice().len()..];
    }

    let &[a, b, c, d, ..] = transport.first_chunk::<8>()?;
    let source = SocketAddr::new(source, u16::from_be_bytes([a, b]));
    let destination = SocketAddr::new(destination, u16::from_be_bytes([c, d]));
    matches!(protocol, TCP | UDP).then_some(Quote { protocol, source, destination, transport })
}

fn address(last: u8, is_ipv6: bool) -> IpAddr {
    if is_ipv6 {
        Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, last.into()).into()
    } else {
        Ipv4Addr::new(192, 0, 2, last).into()
    }
}

/// Returns the maximum length of an IP packet with an ICMP error.
fn error_bytes_max(is_ipv6: bool) -> usize {
    if is_ipv6 { 1280 } else { 576 }
}

/// Checks the error that a remote peer gets. It must quote the peer's own packet, and must not report a tiny MTU.
fn check_translation(error: &ContainerError<'_>, is_ipv6: bool) {
    let host = SocketAddr::new(address(1, is_ipv6), 8080);
    let remote = SocketAddr::new(address(2, is_ipv6), 40000);
    let is_too_big = matches!(error.problem, Problem::TooBig { .. });
    let mut room = [0xee; ROOM_BYTES];
    let packet = error.translate(host, remote, &mut room);
    assert_eq!(packet.is_none(), is_too_big && is_ipv6 != error.quote.source.is_ipv6());
    let Some(packet) = packet else { return };

    let sent = Sent::parse(packet);
    assert!(packet.len() <= error_bytes_max(is_ipv6));
    assert_eq!((sent.source, sent.destination), (host.ip(), remote.ip()));

    let &[kind, code, _, _, a, b, c, d] = sent.message.first_chunk().expect("it has a header");
    let mtu = u32::from_be_bytes([a, b, c, d]) as usize;
    assert_eq!(is_too_big, if is_ipv6 { kind == 2 } else { (kind, code) == (3, 4) });
    assert!(if is_too_big { mtu >= error_bytes_max(is_ipv6) } else { mtu == 0 });

    let quote = parse_quote(&sent.message[8..], is_ipv6).expect("it quotes TCP or UDP");
    assert_eq!((quote.protocol, quote.source, quote.destination), (error.quote.protocol, remote, host));
    assert!(error.quote.transport[4..].starts_with(&quote.transport[4..]));
}

/// Checks the gateway's error about a packet. It must quote as much as fits, and must not trigger an error itself.
fn check_error_about(packet: &Packet<'_>) {
    let is_ipv6 = packet.source.is_ipv6();
    let reporter = address(1, is_ipv6);
    let mut room = [0xee; ROOM_BYTES];
    let Some(length) = icmp::error(packet, GATEWAY, reporter, Problem::Prohibited, &mut room) else { return };
    assert!(!is_error(packet) && packet.fragment.is_none_or(|fragment| fragment.offset == 0));
    assert!(
        !packet.source.is_unspecified()
            && !packet.source.is_multicast()
            && !packet.destination.is_multicast()
    );

    let frame = Frame::parse(&room[..length]).expect("the gateway writes frames");
    assert_eq!((frame.ethernet().source(), frame.ethernet().destination()), (GATEWAY, packet.mac));
    let ip = frame.ethernet().payload();
    let sent = Sent::parse(ip);
    assert_eq!((sent.source, sent.destination), (reporter, packet.source));

    let quoted = &sent.message[8..];
    assert!(packet.bytes.starts_with(quoted) && ip.len() <= error_bytes_max(is_ipv6));
    assert!(quoted == packet.bytes || ip.len() == error_bytes_max(is_ipv6));

    let error = Packet::parse(&frame).expect("it is IP");
    assert_eq!(icmp::error(&error, GATEWAY, reporter, Problem::Prohibited, &mut [0; ROOM_BYTES]), None);
}
