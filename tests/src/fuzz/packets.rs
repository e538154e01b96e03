//! Repairs the lengths and checksums of mutated frames, and checks those of the switch's packets. etherparse computes all sums.

use std::net::IpAddr;

use etherparse::checksum::Sum16BitWords;
use etherparse::{NetSlice, SlicedPacket, TransportSlice};
use vswitch_datapath::frame::headers::Headers;
use vswitch_proto::wire::vnet_hdr::HEADER_BYTES;

pub(super) const ICMP: u8 = 1;
pub(super) const TCP: u8 = 6;
pub(super) const UDP: u8 = 17;
pub(super) const ICMPV6: u8 = 58;

/// Returns a copy of a frame and its virtio-net header with correct lengths and checksums. Bits 0 to 3 of `keep` leave the IP length,
/// the IPv4 checksum, the UDP length and the transport checksum unchanged.
pub(super) fn repaired(raw: &[u8], keep: u8) -> Vec<u8> {
    let mut raw = raw.to_vec();
    if let Some(frame) = raw.get_mut(HEADER_BYTES..)
        && let Some(headers) = Headers::parse(frame)
    {
        repair(frame, &headers, keep);
    }
    raw
}

fn repair(frame: &mut [u8], headers: &Headers, keep: u8) {
    let [source, destination] = headers.ends(frame);
    let is_fragment = headers.is_fragment(frame);
    let (ip, transport) = frame[headers.network_at..].split_at_mut(headers.transport_at - headers.network_at);
    let packet_bytes = ip.len() + transport.len();
    if keep & 1 == 0 && headers.is_ipv6 {
        put(ip, 4, (packet_bytes - 40) as u16);
    } else if keep & 1 == 0 {
        put(ip, 2, packet_bytes as u16);
    }
    if keep & 2 == 0 && !headers.is_ipv6 {
        put(ip, 10, 0);
        put(ip, 10, checksum(ip));
    }

    let checksum_at = match headers.protocol {
        _ if is_fragment => return,
        UDP => 6,
        ICMP | ICMPV6 => 2,
        _ => return,
    };
    if keep & 4 == 0 && headers.protocol == UDP {
        put(transport, 4, transport.len() as u16);
    }
    if keep & 8 == 0 {
        put(transport, checksum_at, 0);
        put(transport, checksum_at, transport_checksum(source, destination, headers.protocol, transport));
    }
}

fn put(bytes: &mut [u8], at: usize, value: u16) {
    if let Some(field) = bytes.get_mut(at..at + 2) {
        field.copy_from_slice(&value.to_be_bytes());
    }
}

fn checksum(bytes: &[u8]) -> u16 {
    Sum16BitWords::new().add_slice(bytes).ones_complement().to_be()
}

/// Returns the checksum of a transport message, which is 0 if the message contains a correct one.
pub(super) fn transport_checksum(source: IpAddr, destination: IpAddr, protocol: u8, message: &[u8]) -> u16 {
    if protocol == ICMP {
        return checksum(message);
    }

    let length = (message.len() as u32).to_be_bytes();
    checksum(&[&octets(source)[..], &octets(destination), &length, &[0, protocol], message].concat())
}

fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    }
}

/// A UDP or ICMP packet that the switch has written.
pub(super) struct Sent<'a> {
    pub(super) source: IpAddr,
    pub(super) destination: IpAddr,
    pub(super) protocol: u8,
    /// The transport header and its payload.
    pub(super) message: &'a [u8],
}

impl<'a> Sent<'a> {
    /// Parses an IP packet. Panics if a length or a checksum is wrong.
    pub(super) fn parse(packet: &'a [u8]) -> Sent<'a> {
        let sliced = SlicedPacket::from_ip(packet).expect("the switch writes valid packets");
        let (source, destination) = match &sliced.net {
            Some(NetSlice::Ipv4(ip)) => {
                assert_eq!(checksum(ip.header().slice()), 0, "the IPv4 checksum is wrong");
                (ip.header().source_addr().into(), ip.header().destination_addr().into())
            }
            Some(NetSlice::Ipv6(ip)) => {
                (ip.header().source_addr().into(), ip.header().destination_addr().into())
            }
            other => panic!("{other:?} is not IP"),
        };
        let (protocol, message) = match &sliced.transport {
            Some(TransportSlice::Udp(udp)) if udp.checksum() != 0 => (UDP, udp.slice()),
            Some(TransportSlice::Icmpv4(icmp)) => (ICMP, icmp.slice()),
            Some(TransportSlice::Icmpv6(icmp)) => (ICMPV6, icmp.slice()),
            other => panic!("{other:?} is neither ICMP nor UDP with a checksum"),
        };

        assert_eq!(message.as_ptr_range().end, packet.as_ptr_range().end, "bytes follow the message");
        assert_eq!(transport_checksum(source, destination, protocol, message), 0, "the checksum is wrong");
        Sent { source, destination, protocol, message }
    }
}
