//! The conditions under which the rules forward a frame in a switched network. They correspond to `may_send` in `bpf/checks.h`, with
//! one exception: nftables cannot recognize a GSO frame or read its segment size, so the rules leave the MTU to the veth driver. Like
//! a Linux bridge, the driver accepts all GSO frames, and packets that exceed the MTU by no more than a VLAN tag.
//!
//! One flow takes one path: some rule must accept each valid frame of an eligible flow, whatever its length and payload.
//!
//! A field that the frame is too short for ends the rule, like a failed comparison.

use vswitch_datapath::frame::headers::{PROTOCOL_TCP, PROTOCOL_UDP};
use vswitch_datapath::tables::Port;
use vswitch_sys::nftables::Expression::{
    self, Equal, Greater, Key, KeyField, Load, LoadLength, NotEqual, NotIn, ToBigEndian,
};
use vswitch_sys::nftables::{Field, Header};

use super::diverted;

const DESTINATION_MAC: Field = Field { header: Header::Link, offset: 0, bytes: 6 };
const SOURCE_MAC: Field = Field { offset: 6, ..DESTINATION_MAC };
/// Shows a VLAN tag that is in the frame's metadata. Linux 6.5 omits that tag from a field that starts earlier.
const ETHERTYPE: Field = Field { header: Header::Link, offset: 12, bytes: 2 };

const IPV4: &[u8] = &[0x08, 0x00];
const IPV6: &[u8] = &[0x86, 0xdd];
/// IPv4, IPv6, ARP, and both kinds of VLAN tag.
const INSPECTED_ETHERTYPES: [&[u8]; 5] = [IPV4, IPV6, &[0x08, 0x06], &[0x81, 0x00], &[0x88, 0xa8]];

const IPV4_VERSION_AND_LENGTH: Field = network(0, 1);
const IPV4_FLAGS_AND_OFFSET: Field = network(6, 2);
const IPV4_PROTOCOL: Field = network(9, 1);
const IPV4_SOURCE: Field = network(12, 4);
const IPV4_PAYLOAD_AT: u32 = 20;
const IPV6_PAYLOAD_LENGTH: Field = network(4, 2);
const IPV6_NEXT_HEADER: Field = network(6, 1);
const IPV6_SOURCE: Field = network(8, 16);
const IPV6_PAYLOAD_AT: u32 = 40;

/// The values of [`IPV4_FLAGS_AND_OFFSET`] in which the offset is zero.
const IPV4_ZERO_OFFSETS: [&[u8]; 8] =
    [&[0, 0], &[0x20, 0], &[0x40, 0], &[0x60, 0], &[0x80, 0], &[0xa0, 0], &[0xc0, 0], &[0xe0, 0]];

/// Matches a TCP segment with the Don't Fragment flag.
const WHOLE_IPV4_TCP: [Expression<'_>; 6] = [
    Load(IPV4_PROTOCOL),
    Equal(&[PROTOCOL_TCP]),
    Load(IPV4_FLAGS_AND_OFFSET),
    Equal(&[0x40, 0]),
    Load(ETHERTYPE),
    Equal(IPV4),
];

/// The IPv6 fragment header (RFC 8200 section 4.5).
const FRAGMENT: u8 = 44;
const FRAGMENT_NEXT_HEADER: Field = network(IPV6_PAYLOAD_AT, 1);
/// The flags are the lowest three bits.
const FRAGMENT_OFFSET_AND_FLAGS: Field = network(IPV6_PAYLOAD_AT + 2, 2);
const FRAGMENT_DATA_AT: u32 = IPV6_PAYLOAD_AT + 8;
const FRAGMENT_ICMP_TYPE: Field = network(FRAGMENT_DATA_AT, 1);

const DHCP_CLIENT_PORT: [u8; 2] = 68_u16.to_be_bytes();
const DHCPV6_CLIENT_PORT: [u8; 2] = 546_u16.to_be_bytes();
const HOP_BY_HOP: u8 = 0;
const ICMPV6: u8 = 58;
/// The ICMPv6 types of neighbor discovery (RFC 4861 section 4).
const NEIGHBOR_DISCOVERY: [&[u8]; 5] = [&[133], &[134], &[135], &[136], &[137]];
/// The start of the hop-by-hop header of BIG TCP: TCP follows, and the only option is the jumbo payload length (RFC 2675).
const JUMBO_HEADER_START: &[u8] = &[PROTOCOL_TCP, 0, 0xc2, 4];
const JUMBO_HEADER_BYTES: u32 = 8;
const IP_PACKET_BYTES_MAX: [u8; 4] = 65_535_u32.to_be_bytes();

const fn network(offset: u32, bytes: u32) -> Field {
    Field { header: Header::Network, offset, bytes }
}

/// Where a rule sends the frames that meet its conditions.
pub(super) enum Target {
    /// The conditions end with the receiver's key.
    Receiver,
    Worker,
}

/// Calls `insert` with the start of each rule for a port's frames. The rule for the most common frames comes last, and each rule
/// starts with the cheapest way to tell that it does not apply.
pub(super) fn for_each(port: &Port, mut insert: impl FnMut(&[Expression<'_>], Target)) {
    let vni = port.vni.get().to_ne_bytes();
    let own_ipv4 = port.ipv4.map_or([0; 4], |ip| ip.octets());
    let own_ipv6 = port.ipv6.map_or([0; 16], |ip| ip.octets());

    let ipv4 = vec![
        Load(IPV4_VERSION_AND_LENGTH),
        Equal(&[0x45]),
        Load(IPV4_SOURCE),
        Equal(&own_ipv4),
        Load(ETHERTYPE),
        Equal(IPV4),
    ];
    let ipv6 = |next_header| {
        let start = [Load(IPV6_NEXT_HEADER), Equal(next_header)];
        [&start[..], &[Load(ETHERTYPE), Equal(IPV6), Load(IPV6_SOURCE), Equal(&own_ipv6)]].concat()
    };

    let none_of = |field, values: [&'static [u8]; 5]| [&[Load(field)][..], &values.map(NotEqual)].concat();
    let not_to_port = |at, number| vec![Load(network(at + 2, 2)), NotEqual(number)];
    let not_diverted = |at| vec![Key(&vni), KeyField(network(at, 4)), NotIn(diverted::SET)];
    let is_big_tcp = vec![
        Load(network(IPV6_PAYLOAD_AT, 4)),
        Equal(JUMBO_HEADER_START),
        LoadLength,
        ToBigEndian,
        Greater(&IP_PACKET_BYTES_MAX),
    ];

    let fragment = ipv6(&[FRAGMENT]);
    let rare = [
        vec![none_of(ETHERTYPE, INSPECTED_ETHERTYPES)],
        vec![vec![Load(IPV4_PROTOCOL), NotEqual(&[PROTOCOL_UDP]), NotEqual(&[PROTOCOL_TCP])], ipv4.clone()],
        vec![later_ipv4_fragment(), ipv4.clone()],
        vec![fragment.clone(), later_fragment(&[PROTOCOL_TCP])],
        vec![fragment.clone(), first_fragment(&[PROTOCOL_TCP]), not_diverted(FRAGMENT_DATA_AT)],
        vec![fragment.clone(), later_fragment(&[ICMPV6])],
        vec![fragment.clone(), first_fragment(&[ICMPV6]), none_of(FRAGMENT_ICMP_TYPE, NEIGHBOR_DISCOVERY)],
        vec![fragment.clone(), later_fragment(&[PROTOCOL_UDP])],
        vec![fragment, first_fragment(&[PROTOCOL_UDP]), not_to_port(FRAGMENT_DATA_AT, &DHCPV6_CLIENT_PORT)],
        vec![ipv6(&[ICMPV6]), none_of(network(IPV6_PAYLOAD_AT, 1), NEIGHBOR_DISCOVERY)],
        vec![ipv6(&[HOP_BY_HOP]), is_big_tcp, not_diverted(IPV6_PAYLOAD_AT + JUMBO_HEADER_BYTES)],
    ];

    let common = [
        vec![ipv6(&[PROTOCOL_UDP]), not_to_port(IPV6_PAYLOAD_AT, &DHCPV6_CLIENT_PORT)],
        vec![
            vec![Load(IPV4_PROTOCOL), Equal(&[PROTOCOL_UDP])],
            ipv4.clone(),
            not_to_port(IPV4_PAYLOAD_AT, &DHCP_CLIENT_PORT),
        ],
        vec![ipv6(&[PROTOCOL_TCP]), not_diverted(IPV6_PAYLOAD_AT)],
        vec![ipv4, vec![Load(IPV4_PROTOCOL), NotEqual(&[PROTOCOL_UDP])], not_diverted(IPV4_PAYLOAD_AT)],
    ];

    let mut end = vec![Load(SOURCE_MAC), Equal(&port.mac.0), Load(DESTINATION_MAC), NotEqual(&port.mac.0)];
    end.extend([Key(&vni), KeyField(DESTINATION_MAC)]);
    for protocol in rare {
        insert(&[protocol.concat(), end.clone()].concat(), Target::Receiver);
    }

    // Whole TCP segments that the common rules have left, such as those for the gateway, match none of the rare ones.
    insert(&[Load(IPV6_NEXT_HEADER), Equal(&[PROTOCOL_TCP]), Load(ETHERTYPE), Equal(IPV6)], Target::Worker);
    insert(&WHOLE_IPV4_TCP, Target::Worker);

    for protocol in common {
        insert(&[protocol.concat(), end.clone()].concat(), Target::Receiver);
    }
}

/// Matches an IPv4 fragment with a nonzero offset. It needs no inspection, because it starts after the port numbers, and its
/// datagram cannot be reassembled without the first fragment.
fn later_ipv4_fragment<'a>() -> Vec<Expression<'a>> {
    let mut conditions = vec![Load(IPV4_FLAGS_AND_OFFSET)];
    conditions.extend(IPV4_ZERO_OFFSETS.map(NotEqual));
    conditions
}

/// Matches an IPv6 fragment of this protocol that has a nonzero offset and at least one byte of data.
fn later_fragment(protocol: &[u8]) -> Vec<Expression<'_>> {
    let has_protocol = [Load(FRAGMENT_NEXT_HEADER), Equal(protocol)];
    let has_offset = [Load(FRAGMENT_OFFSET_AND_FLAGS), Greater(&[0, 7])];
    let has_data = [Load(IPV6_PAYLOAD_LENGTH), Greater(&[0, 8])];
    [has_protocol, has_offset, has_data].concat()
}

/// Matches an IPv6 fragment of this protocol that has eight bytes of data, both in the frame and according to its header. A shorter
/// first fragment could hide the port numbers or the ICMPv6 type (RFC 7112). Later fragments may match too, which is harmless.
fn first_fragment(protocol: &[u8]) -> Vec<Expression<'_>> {
    let mut conditions = vec![Load(FRAGMENT_NEXT_HEADER), Equal(protocol)];
    conditions.extend([Load(IPV6_PAYLOAD_LENGTH), Greater(&[0, 15]), Load(network(FRAGMENT_DATA_AT, 8))]);
    conditions
}
