//! Decapsulation of VXLAN packets, and the flow hash that selects the outer source port.

use std::hash::{BuildHasher, Hasher};

use foldhash::quality::FixedState;
use vswitch_proto::id::Vni;
use vswitch_proto::wire::checksum::Sum;
use vswitch_proto::wire::ethernet::{ETHERTYPE_IPV6, HEADER_BYTES};
use vswitch_proto::wire::vnet_hdr::{F_NEEDS_CSUM, GSO_TCPV4, GSO_TCPV6, GSO_UDP_L4, VnetHdr};
use vswitch_proto::wire::vxlan::Vxlan;

use super::gso::{TCP_CWR, TCP_FLAGS_AT};
use crate::drops::DropReason;
use crate::frame::headers::{
    Headers, PROTOCOL_TCP, PROTOCOL_UDP, UDP_HEADER_BYTES, VLAN_TAG_BYTES, network_header, tcp_header_bytes,
};
use crate::frame::{Frame, TCP_CHECKSUM_AT, UDP_CHECKSUM_AT};

/// Extracts the inner frame from a VXLAN datagram, and performs the checks that need no tables.
///
/// VLAN tags are not checked here, because whether they are allowed depends on the sender. The frame has no offload metadata, so
/// its checksum is treated as complete.
#[inline]
pub fn decapsulate(datagram: &[u8]) -> Result<(Vni, Frame<'_>), DropReason> {
    let packet = Vxlan::parse(datagram).map_err(|_| DropReason::BadVxlan)?;
    let frame = Frame::complete(packet.inner).map_err(|_| DropReason::BadVxlan)?;
    let vni = packet.vni.ok_or(DropReason::UnknownVni)?;
    Ok((vni, frame))
}

/// Returns the virtio-net header for delivering a decapsulated frame, whose checksum has not been verified, to a port with this
/// MTU. The header is empty unless the frame's checksum is partial.
///
/// On a virtual underlay, the sending kernel offloads the inner TCP or UDP checksum, but no physical NIC completes it. A UDP
/// socket cannot report this, so the checksum is treated as partial if it equals the sum of the pseudo-header. This is harmless
/// if a complete checksum happens to have that value, because completing it again changes nothing. A corrupt packet is as
/// unlikely to have that value as to pass checksum verification.
#[inline]
pub fn unfinished(frame: &Frame<'_>, mtu: usize) -> VnetHdr {
    let bytes = frame.bytes();
    let Some(vnet) = partial_checksum(bytes) else { return VnetHdr::default() };
    let transport = &bytes[vnet.csum_start.into()..];
    match tcp_header_bytes(transport) {
        Some(header_bytes) if vnet.csum_offset == TCP_CHECKSUM_AT => {
            let (headers, payload) = bytes.split_at(usize::from(vnet.csum_start) + header_bytes);
            uncut_tcp(vnet, headers, payload.len(), mtu)
        }
        _ => vnet,
    }
}

/// Adds GSO information to the virtio-net header of a TCP segment with a partial checksum.
///
/// A kernel that leaves the checksum partial also leaves TSO frames unsegmented, and their segment size is lost. A frame that
/// exceeds the MTU is therefore given the largest segment size that fits.
pub(super) fn uncut_tcp(vnet: VnetHdr, headers: &[u8], payload_bytes: usize, mtu: usize) -> VnetHdr {
    let Some((ethertype, network_at)) = network_header(headers) else { return vnet };
    // As in `Frame::packet_bytes`, only the second VLAN tag counts against the MTU.
    let second_tag_bytes = (network_at - HEADER_BYTES).saturating_sub(VLAN_TAG_BYTES);
    let header_bytes = headers.len() - network_at + second_tag_bytes;

    let gso_type = if ethertype == ETHERTYPE_IPV6 { GSO_TCPV6 } else { GSO_TCPV4 };
    let flags_at = usize::from(vnet.csum_start) + TCP_FLAGS_AT;
    match u16::try_from(mtu.saturating_sub(header_bytes)) {
        Ok(gso_size) if gso_size > 0 && header_bytes + payload_bytes > mtu => VnetHdr {
            gso_type,
            ecn: headers.get(flags_at).is_some_and(|flags| flags & TCP_CWR != 0),
            hdr_len: headers.len() as u16,
            gso_size,
            ..vnet
        },
        _ => vnet,
    }
}

/// Decapsulates a message that contains a single unsegmented UDP GSO (USO) frame, although the kernel reports it as several
/// datagrams. Returns `None` for any other message.
///
/// On a virtual underlay, the sending kernel leaves USO frames unsegmented, and a socket with UDP_GRO reports the inner segment
/// size as the outer one. In such a message, the first inner packet has a partial checksum, and its IP length covers exactly the
/// whole message.
///
/// A false IP length must not cause later datagrams to be treated as payload. Cluster nodes never send a false length
/// ([`super::gso`] drops such packets). A static remote might, but it puts a VXLAN header in front of each datagram. A message is
/// therefore treated as several datagrams if a VXLAN header appears where the second datagram would start. If a USO frame's
/// payload matches those 40 header bits by chance, the frame is lost. The two cases cannot be told apart if a container crafts its
/// payload, so the VXLAN device of a cluster node segments USO frames before it encapsulates them.
#[inline]
pub fn uncut(message: &[u8], segment_bytes: usize) -> Option<(Vni, Frame<'_>, VnetHdr)> {
    let gso_size = u16::try_from(segment_bytes).ok()?;
    if message.get(segment_bytes..).is_some_and(begins_with_header) {
        return None;
    }

    let (vni, frame) = decapsulate(message).ok()?;
    let vnet = partial_checksum(frame.bytes())?;
    let headers = Headers::parse(frame.bytes())?;

    let is_whole = headers.packet_bytes(frame.bytes()) == frame.bytes().len() - headers.network_at;
    let header_bytes = headers.transport_at + UDP_HEADER_BYTES;
    let is_udp = headers.protocol == PROTOCOL_UDP && message.len() > segment_bytes;
    if !is_whole || !is_udp || frame.bytes().len() <= header_bytes {
        return None;
    }

    let vnet = VnetHdr { gso_type: GSO_UDP_L4, gso_size, hdr_len: header_bytes as u16, ..vnet };
    Some((vni, frame, vnet))
}

/// Returns whether the bytes start with a VXLAN header with any VNI. Senders set the reserved bits to zero (RFC 7348 section 5).
fn begins_with_header(bytes: &[u8]) -> bool {
    matches!(bytes, [8, 0, 0, 0, _, _, _, 0, ..])
}

fn partial_checksum(frame: &[u8]) -> Option<VnetHdr> {
    let headers = Headers::parse(frame).filter(|headers| !headers.is_fragment(frame))?;
    let csum_offset = match headers.protocol {
        PROTOCOL_TCP => TCP_CHECKSUM_AT,
        PROTOCOL_UDP => UDP_CHECKSUM_AT,
        _ => return None,
    };

    let end = headers.network_at + headers.packet_bytes(frame);
    let transport = frame.get(headers.transport_at..end)?;
    let field = transport.get(csum_offset.into()..)?.first_chunk::<2>()?;

    let sum = Sum::pseudo_header(headers.addresses(frame), headers.protocol, transport.len());
    if *field != sum.folded().to_be_bytes() {
        return None;
    }

    let csum_start = headers.transport_at as u16;
    Some(VnetHdr { flags: F_NEEDS_CSUM, csum_start, csum_offset, ..VnetHdr::default() })
}

/// Hashes a frame's flow, using its IP addresses, protocol and ports. Fragments are hashed without ports, because only the first
/// fragment has them. Non-IP frames are hashed by their Ethernet header.
///
/// As in the kernel's own tunnels, fragmented and unfragmented packets of one UDP flow therefore get different hashes, and may be
/// reordered.
///
/// The hash is not keyed, because a sender that provokes collisions only puts its own flows on the same source port.
#[inline]
pub fn flow_hash(frame: &[u8]) -> u32 {
    let mut hasher = FixedState::default().build_hasher();
    match Headers::parse(frame) {
        Some(headers) => {
            hasher.write_u8(headers.protocol);
            hasher.write(headers.addresses(frame));
            let ports = match frame.get(headers.transport_at..headers.transport_at + 4) {
                Some(ports) if has_ports(&headers, frame) => ports,
                _ => &[],
            };
            hasher.write(ports);
        }
        None => hasher.write(frame.get(..HEADER_BYTES).unwrap_or(frame)),
    }
    hasher.finish() as u32
}

fn has_ports(headers: &Headers, frame: &[u8]) -> bool {
    const SCTP: u8 = 132;
    matches!(headers.protocol, PROTOCOL_TCP | PROTOCOL_UDP | SCTP) && !headers.is_fragment(frame)
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    fn ipv4(protocol: u8, fragment: [u8; 2], source: u8, ports: [u8; 4]) -> Vec<u8> {
        let ip = [0x45, 0, 0, 28, 0, 0, fragment[0], fragment[1], 64, protocol, 0, 0, 10, 0, 0, source];
        [&[2; 12][..], &[8, 0], &ip, &[10, 0, 0, 2], &ports, &[0; 4]].concat()
    }

    const DF: [u8; 2] = [0x40, 0];

    #[test]
    fn flow_hash_covers_addresses_protocol_and_ports() {
        let flow = flow_hash(&ipv4(6, DF, 1, [1, 2, 3, 4]));
        let mut same = ipv4(6, DF, 1, [1, 2, 3, 4]);
        same.extend([7; 100]);
        same[18] = 99;
        assert_eq!(flow_hash(&same), flow, "identification and payload are not looked at");
        for other in
            [ipv4(17, DF, 1, [1, 2, 3, 4]), ipv4(6, DF, 3, [1, 2, 3, 4]), ipv4(6, DF, 1, [1, 2, 3, 5])]
        {
            assert_ne!(flow_hash(&other), flow);
        }
        let ping = |id| flow_hash(&ipv4(1, DF, 1, [8, 0, id, id]));
        assert_eq!(ping(1), ping(2), "ICMP has no ports");
    }

    #[test]
    fn fragments_of_a_packet_have_one_flow_hash() {
        let first = flow_hash(&ipv4(17, [0x20, 0], 1, [1, 2, 3, 4]));
        assert_eq!(flow_hash(&ipv4(17, [0x20, 1], 1, [9, 9, 9, 9])), first);
        assert_eq!(flow_hash(&ipv4(17, [0, 7], 1, [8, 8, 8, 8])), first);
    }

    #[test]
    fn flow_hashes_spread_over_source_ports() {
        for sockets in [16, 64] {
            let ports = 0..1000u16;
            let used: Vec<u32> = ports
                .map(|port| {
                    let [a, b] = port.to_be_bytes();
                    flow_hash(&ipv4(6, DF, 1, [a, b, 0, 80])) % sockets
                })
                .collect();
            assert_eq!(used.iter().collect::<HashSet<_>>().len(), sockets as usize);
            let busiest = (0..sockets).map(|i| used.iter().filter(|&&n| n == i).count()).max().unwrap();
            assert!(busiest < 3 * 1000 / sockets as usize, "{busiest} of 1000 flows on one of {sockets}");
        }
        let arp = |last| flow_hash(&[&[0xff; 6][..], &[2, 0, 0, 0, 0, last], &[8, 6, 0, 1]].concat());
        assert_ne!(arp(1), arp(2));
    }

    #[test]
    fn invalid_vxlan_header_is_refused() {
        let header = [8, 0, 0, 0, 0, 0x10, 0, 0];
        let inner = [&[2; 12][..], &[8, 0, 1, 2, 3]].concat();
        let datagram = [&header[..], &inner].concat();
        let (vni, frame) = decapsulate(&datagram).unwrap();
        assert_eq!((vni.get(), frame.bytes()), (4096, &inner[..]));

        let change = |at: usize, byte| {
            let mut datagram = datagram.clone();
            datagram[at] = byte;
            decapsulate(&datagram).map(|_| ())
        };
        assert_eq!(change(0, 0), Err(DropReason::BadVxlan), "no I flag");
        assert_eq!(change(5, 0), Err(DropReason::UnknownVni), "VNI 0");
        assert_eq!(change(20, 0x81), Ok(()), "a tag, of which the tables know whether it may pass");
        assert_eq!(change(7, 0xff), Ok(()), "reserved");
        for length in 0..8 + 14 {
            assert_eq!(decapsulate(&datagram[..length]).map(|_| ()), Err(DropReason::BadVxlan), "{length}");
        }
    }

    #[test]
    fn partial_inner_checksum_is_recognized() {
        let mut frame = ipv4(17, DF, 1, [0x30, 0x39, 0, 53]);
        frame[38..40].copy_from_slice(&[0, 8]);
        let vnet = |frame: &[u8]| unfinished(&Frame::complete(frame).unwrap(), 1450);
        assert_eq!(vnet(&frame), VnetHdr::default(), "none at all");
        // 0a00 + 0001 + 0a00 + 0002 + 0011 + 0008
        frame[40..42].copy_from_slice(&[0x14, 0x1c]);
        let partial = VnetHdr { flags: F_NEEDS_CSUM, csum_start: 34, csum_offset: 6, ..VnetHdr::default() };
        assert_eq!(vnet(&frame), partial);
        frame.extend([0; 18]);
        assert_eq!(vnet(&frame), partial, "padding");
        for (at, value) in [(41, 0x1d), (23, 1), (20, 0x20), (17, 27), (17, 200), (14, 0x60)] {
            let mut other = frame.clone();
            other[at] = value;
            assert_eq!(vnet(&other), VnetHdr::default(), "byte {at}");
        }
        (14..42).for_each(|n| assert_eq!(vnet(&frame[..n]), VnetHdr::default()));
    }

    /// Builds an IPv4 TCP segment with a partial checksum and the given payload length.
    fn uncut_segment(flags: u8, payload_bytes: usize) -> Vec<u8> {
        let mut frame = ipv4(6, DF, 1, [0x30, 0x39, 0, 80]);
        frame.resize(34 + 20 + payload_bytes, 7);
        frame[34 + 12] = 0x50;
        frame[34 + TCP_FLAGS_AT] = flags;
        frame[16..18].copy_from_slice(&(40 + payload_bytes as u16).to_be_bytes());
        let partial = Sum::pseudo_header(&frame[26..34], PROTOCOL_TCP, 20 + payload_bytes).folded();
        frame[50..52].copy_from_slice(&partial.to_be_bytes());
        frame
    }

    #[test]
    fn tcp_that_a_kernel_did_not_cut_is_cut_by_the_mtu() {
        for flags in [0x10, 0x10 | TCP_CWR] {
            let frame = uncut_segment(flags, 9000);
            let vnet = unfinished(&Frame::complete(&frame).unwrap(), 1450);
            let expected = VnetHdr {
                flags: F_NEEDS_CSUM,
                gso_type: GSO_TCPV4,
                ecn: flags & TCP_CWR != 0,
                hdr_len: 54,
                gso_size: 1410,
                csum_start: 34,
                csum_offset: 16,
            };
            assert_eq!(vnet, expected);
            assert!(Frame::parse(&[&vnet.to_bytes(), &frame[..]].concat()).is_ok());
        }
        for (tags, gso_size) in [(&[0x81, 0, 0, 5][..], 1410), (&[0x88, 0xa8, 0, 6, 0x81, 0, 0, 5], 1406)] {
            let frame = uncut_segment(0x10, 9000);
            let frame = [&frame[..12], tags, &frame[12..]].concat();
            let vnet = unfinished(&Frame::complete(&frame).unwrap(), 1450);
            assert_eq!((vnet.gso_type, vnet.gso_size), (GSO_TCPV4, gso_size));
            let raw = [&vnet.to_bytes(), &frame[..]].concat();
            assert_eq!(Frame::parse(&raw).unwrap().packet_bytes(), 1450, "as long as the MTU allows");
        }
        let fits = unfinished(&Frame::complete(&uncut_segment(0x10, 1410)).unwrap(), 1450);
        assert_eq!((fits.needs_csum(), fits.is_gso()), (true, false));
    }

    #[test]
    fn udp_that_a_kernel_did_not_cut_is_one_frame() {
        let mut frame = ipv4(17, DF, 1, [0x30, 0x39, 0, 53]);
        frame.resize(34 + 8 + 3000, 7);
        frame[16..18].copy_from_slice(&3028u16.to_be_bytes());
        frame[38..40].copy_from_slice(&3008u16.to_be_bytes());
        let partial = Sum::pseudo_header(&frame[26..34], PROTOCOL_UDP, 3008).folded();
        frame[40..42].copy_from_slice(&partial.to_be_bytes());
        let message = [&[8, 0, 0, 0, 0, 0x10, 0, 0], &frame[..]].concat();

        let (vni, inner, vnet) = uncut(&message, 1000).unwrap();
        assert_eq!((vni.get(), inner.bytes()), (4096, &frame[..]));
        assert_eq!((vnet.gso_type, vnet.gso_size, vnet.csum_start), (GSO_UDP_L4, 1000, 34));
        assert!(Frame::parse(&[&vnet.to_bytes(), &frame[..]].concat()).is_ok());

        let is_uncut = |message: &[u8], segment_bytes| uncut(message, segment_bytes).is_some();
        assert!(!is_uncut(&message, message.len()), "one datagram");
        assert!(!is_uncut(&message[..message.len() - 1], 1000) && !is_uncut(&message, 1 << 16));
        let mut checked = message.clone();
        checked[8 + 40] ^= 1;
        assert!(!is_uncut(&checked, 1000), "a finished checksum");
        let longer = [&message[..], &[0]].concat();
        assert!(!is_uncut(&longer, 1000), "something follows");
        // The first of several datagrams states a length that covers the later ones, which are in the same or another network.
        for vni in [0x10, 0x11] {
            let mut forged = message.clone();
            forged[1000..1008].copy_from_slice(&[8, 0, 0, 0, 0, vni, 0, 0]);
            assert!(!is_uncut(&forged, 1000), "network {vni}00");
            assert!(is_uncut(&forged, 999) && is_uncut(&forged, 1001), "it is payload elsewhere");
        }
    }
}
