//! Parses and builds the IP packets that a container exchanges with external hosts.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use vswitch_proto::id::MacAddr;
use vswitch_proto::wire::checksum::Sum;
use vswitch_proto::wire::{ethernet, vnet_hdr};

use crate::frame::Frame;
use crate::frame::headers::{Headers, IPV4_HEADER_BYTES_MIN, IPV6_HEADER_BYTES};

pub const PROTOCOL_ICMP: u8 = 1;
pub const PROTOCOL_ICMPV6: u8 = 58;
pub(crate) const PROTOCOL_FRAGMENT: u8 = 44;

/// The default TTL or hop limit (RFC 1700). Packets to containers are sent with this value.
pub const HOPS: u8 = 64;

#[derive(Debug, Clone, Copy)]
pub struct Packet<'a> {
    /// MAC address of the container's interface.
    pub mac: MacAddr,
    pub source: IpAddr,
    pub destination: IpAddr,
    /// IANA protocol number of `transport`.
    pub protocol: u8,
    /// Time to live (IPv4) or hop limit (IPv6).
    pub hops: u8,
    /// The whole packet, starting at its IP header.
    pub bytes: &'a [u8],
    /// The transport header and payload, or the part of them that is in this fragment.
    pub transport: &'a [u8],
    pub fragment: Option<Fragment>,
    /// Number of payload bytes per segment, if this is a GSO packet.
    pub segment_bytes: Option<u16>,
    /// Whether the transport checksum is partial, covering only the pseudo-header.
    pub has_partial_checksum: bool,
    /// Whether the packet may be fragmented when it is forwarded. This is true if it arrived in fragments, or is IPv4 without
    /// Don't Fragment.
    pub may_fragment: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fragment {
    pub id: u32,
    /// Byte offset of the fragment within the payload of the original packet.
    pub offset: usize,
    pub more: bool,
}

impl<'a> Packet<'a> {
    /// Parses the IP header of a frame. Returns `None` if the frame has a VLAN tag or the header is invalid.
    pub fn parse(frame: &Frame<'a>) -> Option<Packet<'a>> {
        let headers = Headers::parse(frame.bytes()).filter(|_| !frame.is_tagged())?;
        let packet = frame.bytes().get(headers.network_at..)?;
        let bytes = packet.get(..headers.packet_bytes(frame.bytes())).filter(|_| !frame.vnet().is_gso());
        // In a GSO packet, the length field may be zero or the length of one segment.
        let bytes = bytes.or_else(|| frame.vnet().is_gso().then_some(packet))?;

        let mut transport = bytes.get(headers.transport_at - headers.network_at..)?;
        let mut protocol = headers.protocol;
        let mut fragment = None;
        let mut may_fragment = false;
        let (source, destination, hops);
        if headers.is_ipv6 {
            let header = bytes.first_chunk::<IPV6_HEADER_BYTES>()?;
            let address = |at: usize| Some(Ipv6Addr::from(*header.get(at..)?.first_chunk::<16>()?));
            (source, destination, hops) = (address(8)?.into(), address(24)?.into(), header[7]);

            if protocol == PROTOCOL_FRAGMENT {
                // RFC 8200 section 4.5.
                let (extension, rest) = transport.split_first_chunk::<8>()?;
                let place = u16::from_be_bytes([extension[2], extension[3]]);
                let id = u32::from_be_bytes([extension[4], extension[5], extension[6], extension[7]]);
                fragment = Some(Fragment { id, offset: usize::from(place & !7), more: place & 1 != 0 });
                (protocol, transport) = (extension[0], rest);
            }
        } else {
            let header = bytes.first_chunk::<IPV4_HEADER_BYTES_MIN>()?;
            let options_end = headers.transport_at - headers.network_at;
            let is_intact = Sum::default().bytes(&bytes[..options_end]).is_intact();
            if !is_intact || has_source_route(&bytes[IPV4_HEADER_BYTES_MIN..options_end]) {
                return None;
            }

            let address = |at: usize| Some(Ipv4Addr::from(*header.get(at..)?.first_chunk::<4>()?));
            (source, destination, hops) = (address(12)?.into(), address(16)?.into(), header[8]);

            let place = u16::from_be_bytes([header[6], header[7]]);
            let offset = usize::from(place & 0x1fff) * 8;
            let more = place & 0x2000 != 0;
            may_fragment = place & 0x4000 == 0;
            if offset != 0 || more {
                let id = u32::from(u16::from_be_bytes([header[4], header[5]]));
                fragment = Some(Fragment { id, offset, more });
            }
        }

        Some(Packet {
            mac: frame.ethernet().source(),
            source,
            destination,
            protocol,
            hops,
            bytes,
            transport,
            fragment,
            segment_bytes: frame.vnet().is_gso().then_some(frame.vnet().gso_size),
            has_partial_checksum: frame.vnet().needs_csum(),
            may_fragment: may_fragment || fragment.is_some(),
        })
    }

    /// Reconstructs a packet that a container sent earlier, so that an ICMP error can quote it. `answer` holds the addresses of
    /// the reply direction, and `transport` is the start of the packet's transport message.
    ///
    /// # Panics
    /// Panics if `room` is too small to hold the message at [`Envelope::transport_at`].
    pub fn recall(answer: &Envelope, protocol: u8, transport: &[u8], room: &'a mut [u8]) -> Packet<'a> {
        room[answer.transport_at()..][..transport.len()].copy_from_slice(transport);
        Packet::restore(answer, protocol, HOPS, transport.len(), room)
    }

    /// Prepends an IP header to a transport message that a container sent. The message must be in `room` at the offset
    /// [`Envelope::transport_at`]. `answer` holds the addresses of the reply direction.
    pub(crate) fn restore(
        answer: &Envelope,
        protocol: u8,
        hops: u8,
        transport_bytes: usize,
        room: &'a mut [u8],
    ) -> Packet<'a> {
        let &Envelope { gateway, container, source, destination } = answer;
        let ends =
            Envelope { gateway: container, container: gateway, source: destination, destination: source };
        let transport_at = ends.transport_at();
        ends.write(room, protocol, hops, transport_bytes);

        let room = &room[..transport_at + transport_bytes];
        Packet {
            mac: container,
            source: destination,
            destination: source,
            protocol,
            hops,
            bytes: &room[vnet_hdr::HEADER_BYTES + ethernet::HEADER_BYTES..],
            transport: &room[transport_at..],
            fragment: None,
            segment_bytes: None,
            has_partial_checksum: false,
            may_fragment: false,
        }
    }

    /// Returns whether the transport checksum is valid. A partial checksum counts as valid, because such a packet has never
    /// crossed a physical link.
    pub fn is_intact(&self) -> bool {
        self.has_partial_checksum
            || self.pseudo_header(self.protocol, self.transport.len()).bytes(self.transport).is_intact()
    }

    fn pseudo_header(&self, protocol: u8, bytes: usize) -> Sum {
        pseudo_header(self.source, self.destination, protocol, bytes)
    }
}

/// Returns whether IPv4 options (RFC 791 section 3.1) contain a source route or are malformed. Such packets must be dropped (RFC
/// 7126 sections 4.3 and 4.4).
fn has_source_route(mut options: &[u8]) -> bool {
    const END: u8 = 0;
    const NO_OPERATION: u8 = 1;
    const LOOSE: u8 = 131;
    const STRICT: u8 = 137;

    loop {
        options = match options {
            [] | [END, ..] => return false,
            [NO_OPERATION, rest @ ..] => rest,
            [LOOSE | STRICT, ..] => return true,
            [_, length, ..] if *length >= 2 && usize::from(*length) <= options.len() => {
                &options[usize::from(*length)..]
            }
            _ => return true,
        };
    }
}

/// Returns the sum of the pseudo-header for a transport message of `bytes` bytes.
pub fn pseudo_header(source: IpAddr, destination: IpAddr, protocol: u8, bytes: usize) -> Sum {
    let mut addresses = [0; 32];
    let length = match (source, destination) {
        (IpAddr::V6(source), IpAddr::V6(destination)) => {
            addresses[..16].copy_from_slice(&source.octets());
            addresses[16..].copy_from_slice(&destination.octets());
            32
        }
        (IpAddr::V4(source), IpAddr::V4(destination)) => {
            addresses[..4].copy_from_slice(&source.octets());
            addresses[4..8].copy_from_slice(&destination.octets());
            8
        }
        // A packet never mixes IPv4 and IPv6 addresses.
        _ => 0,
    };
    Sum::pseudo_header(&addresses[..length], protocol, bytes)
}

/// The MAC and IP addresses of a packet from the gateway to a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Envelope {
    /// MAC address of the network's gateway.
    pub gateway: MacAddr,
    /// MAC address of the container's interface.
    pub container: MacAddr,
    pub source: IpAddr,
    pub destination: IpAddr,
}

impl Envelope {
    /// Returns the offset of the transport header, which follows the virtio-net, Ethernet and IP headers.
    pub fn transport_at(&self) -> usize {
        let ip = if self.destination.is_ipv4() { IPV4_HEADER_BYTES_MIN } else { IPV6_HEADER_BYTES };
        vnet_hdr::HEADER_BYTES + ethernet::HEADER_BYTES + ip
    }

    /// Writes the Ethernet and IP headers for a transport message of `transport_bytes` bytes. The caller must write the
    /// virtio-net header that precedes them.
    ///
    /// # Panics
    /// Panics if `room` is shorter than [`Self::transport_at`].
    pub fn write(&self, room: &mut [u8], protocol: u8, hops: u8, transport_bytes: usize) {
        let ethernet = &mut room[vnet_hdr::HEADER_BYTES..self.transport_at()];
        ethernet[..6].copy_from_slice(&self.container.0);
        ethernet[6..12].copy_from_slice(&self.gateway.0);
        let (header, ip) = ethernet.split_at_mut(ethernet::HEADER_BYTES);
        ip.fill(0);

        match (self.source, self.destination) {
            (IpAddr::V4(source), IpAddr::V4(destination)) => {
                header[12..].copy_from_slice(&ethernet::ETHERTYPE_IPV4.to_be_bytes());
                ip[0] = 0x45;
                let bytes = IPV4_HEADER_BYTES_MIN + transport_bytes;
                ip[2..4].copy_from_slice(&(bytes as u16).to_be_bytes());
                // Set Don't Fragment, which allows the IP ID to be zero (RFC 6864 section 4.1).
                ip[6] = 0x40;
                (ip[8], ip[9]) = (hops, protocol);
                ip[12..16].copy_from_slice(&source.octets());
                ip[16..20].copy_from_slice(&destination.octets());
                let checksum = Sum::default().bytes(ip).checksum();
                ip[10..12].copy_from_slice(&checksum.to_be_bytes());
            }
            (source, destination) => {
                let octets = |ip: IpAddr| match ip {
                    IpAddr::V4(ip) => ip.to_ipv6_mapped().octets(),
                    IpAddr::V6(ip) => ip.octets(),
                };

                header[12..].copy_from_slice(&ethernet::ETHERTYPE_IPV6.to_be_bytes());
                ip[0] = 0x60;
                ip[4..6].copy_from_slice(&(transport_bytes as u16).to_be_bytes());
                (ip[6], ip[7]) = (protocol, hops);
                ip[8..24].copy_from_slice(&octets(source));
                ip[24..40].copy_from_slice(&octets(destination));
            }
        }
    }

    pub fn pseudo_header(&self, protocol: u8, bytes: usize) -> Sum {
        pseudo_header(self.source, self.destination, protocol, bytes)
    }
}
