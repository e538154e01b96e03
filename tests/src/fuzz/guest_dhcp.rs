//! The gateway's DHCP and DHCPv6 servers and its router advertisements, against a guest that sends arbitrary frames.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv4Net};
use smoltcp::phy::ChecksumCapabilities;
use smoltcp::wire::{Icmpv6Packet, Icmpv6Repr, NdiscRepr};
use vswitch_datapath::frame::Frame;
use vswitch_datapath::frame::packet::Packet;
use vswitch_datapath::gateway::{answer, answer_port};
use vswitch_datapath::tables::{EntryPoint, Gateway, Guest, Ingress, Network, Port, Role, Tables};
use vswitch_proto::id::{MacAddr, PortId, Vni};
use vswitch_proto::security::Servers;
use vswitch_proto::wire::vnet_hdr::VnetHdr;

use super::packets::{Sent, UDP, repaired};

const PORT: PortId = PortId(1);
const GUEST_MAC: MacAddr = MacAddr([2, 0, 10, 0, 0, 2]);
const GUEST_IPV4: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 2);
const GUEST_IPV6: Ipv6Addr = Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, 2);
const GATEWAY_MAC: MacAddr = MacAddr([2, 0, 10, 0, 0, 1]);
const GATEWAY_IPV4: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 1);
const GATEWAY_IPV6: Ipv6Addr = Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, 1);
const ROUTER: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 3);

/// Passes a frame to the gateway. A reply must be well-formed, fit the client's limit, match the request, and lease no other address
/// than the port's.
///
/// The first four bytes are the `Settings`. The fifth selects the fields that are not `repaired`. The frame follows, with its
/// virtio-net header.
pub fn guest_dhcp(data: &[u8]) {
    let Some((&[flags, name_bytes, domain_bytes, routes, keep], raw)) = data.split_first_chunk() else {
        return;
    };
    let raw = repaired(raw, keep);
    let Ok(request) = Frame::parse(&raw) else { return };
    let settings = Settings::new(flags, name_bytes, domain_bytes, routes);
    let tables = settings.tables();
    let entry = EntryPoint::find(&tables, Ingress::Port(PORT)).expect("the port exists");

    let mut reply = vec![0xee; raw.len() + 1400];
    // The target `forward_path` checks the replies that containers get too.
    if answer(entry.network, &request, &mut reply).is_some() {
        return;
    }
    let Some(length) = answer_port(&tables, &entry, &request, &mut reply) else { return };
    let reply = &reply[..length];
    assert_eq!(request.ethernet().source(), GUEST_MAC);

    // A worker reuses its buffer, whose earlier content must not reach the guest.
    let mut exact = vec![0x11; length];
    assert_eq!(answer_port(&tables, &entry, &request, &mut exact), Some(length));
    assert_eq!(exact, reply);
    assert_eq!(answer_port(&tables, &entry, &request, &mut exact[1..]), None);

    let reply = Frame::parse(reply).expect("the gateway writes frames");
    assert_eq!(*reply.vnet(), VnetHdr::default());
    assert_eq!(reply.ethernet().source(), GATEWAY_MAC);
    assert!(reply.ethernet().destination() == GUEST_MAC || reply.ethernet().destination().is_multicast());

    let sent = Sent::parse(reply.ethernet().payload());
    if sent.protocol != UDP {
        return check_icmpv6(&settings, &sent);
    }

    assert!(!settings.servers.dhcp, "the network has its own server");
    let asked = Packet::parse(&request).expect("it got a reply").transport;
    let asked = &asked[8..u16::from_be_bytes([asked[4], asked[5]]).into()];
    if sent.source.is_ipv4() {
        check_dhcp(&settings, asked, &sent);
    } else {
        check_dhcpv6(asked, &sent);
    }
}

/// The settings of the guest and its network.
struct Settings {
    guest: Guest,
    domain: String,
    servers: Servers,
    mtu: u32,
    has_ipv4: bool,
    has_ipv6: bool,
    routes: Vec<Ipv4Net>,
}

impl Settings {
    fn new(flags: u8, name_bytes: u8, domain_bytes: u8, routes: u8) -> Settings {
        let guest = Guest {
            host_name: "h".repeat(name_bytes.into()).into(),
            has_default_ipv4: flags & 1 == 0,
            has_default_ipv6: flags & 1 == 0,
            ..Guest::default()
        };
        let mut domain = "network.".repeat(32);
        domain.truncate(domain_bytes.into());
        let routes =
            (0..routes).map(|nth| Ipv4Net::new_assert([nth; 4].into(), 1 + nth.wrapping_mul(7) % 32).trunc());

        Settings {
            guest,
            domain,
            servers: Servers { dhcp: flags & 2 != 0, router: flags & 4 != 0 },
            has_ipv4: flags & 8 == 0,
            has_ipv6: flags & 16 == 0,
            mtu: [1500, 576, 1280, 9000, 65_521, 68, 700, 1000][usize::from(flags >> 5)],
            routes: routes.collect(),
        }
    }

    fn tables(&self) -> Tables {
        let vni = Vni::new(1).expect("not 0");
        let gateway = Gateway { mac: GATEWAY_MAC, ipv4: Some(GATEWAY_IPV4), ipv6: Some(GATEWAY_IPV6) };
        let mut network = Network { gateway: Some(gateway), servers: self.servers, ..Network::default() };
        network.routes = self.routes.iter().map(|prefix| ((*prefix).into(), ROUTER.into())).collect();
        network.names.network = self.domain.as_str().into();
        network.names.subnets.push(IpNet::new_assert(GUEST_IPV4.into(), 24).trunc());
        network.names.subnets.push(IpNet::new_assert(GUEST_IPV6.into(), 64).trunc());

        let ipv4 = self.has_ipv4.then_some(GUEST_IPV4);
        let ipv6 = self.has_ipv6.then_some(GUEST_IPV6);
        let mut tables = Tables::default();
        tables.networks.insert(vni, network.into());
        tables
            .ports
            .insert(PORT, Port { role: Role::Endpoint, vni, mac: GUEST_MAC, mtu: self.mtu, ipv4, ipv6 });
        tables.guests.insert(PORT, self.guest.clone().into());
        tables
    }
}

fn check_icmpv6(settings: &Settings, sent: &Sent<'_>) {
    let (IpAddr::V6(from), IpAddr::V6(to)) = (sent.source, sent.destination) else {
        panic!("it is not IPv6")
    };
    assert_eq!(from, GATEWAY_MAC.to_link_local());

    let message = Icmpv6Packet::new_checked(sent.message).expect("it is complete");
    match Icmpv6Repr::parse(&from, &to, &message, &ChecksumCapabilities::default()).expect("it is valid") {
        Icmpv6Repr::Ndisc(NdiscRepr::RouterAdvert { mtu, router_lifetime, .. }) => {
            assert!(!settings.servers.router, "the network has its own router");
            assert_eq!(mtu, Some(settings.mtu));
            assert_eq!(router_lifetime.secs() > 0, settings.guest.has_default_ipv6);
        }
        Icmpv6Repr::Ndisc(NdiscRepr::NeighborAdvert { target_addr, .. }) => assert_eq!(target_addr, from),
        other => assert!(matches!(other, Icmpv6Repr::EchoReply { .. }), "{other:?}"),
    }
}

/// Options as pairs of code and value.
type Options<'a> = Vec<(u16, &'a [u8])>;

fn find<'a>(options: &Options<'a>, wanted: u16) -> Option<&'a [u8]> {
    options.iter().find(|(code, _)| *code == wanted).map(|(_, value)| *value)
}

/// Parses DHCP options (RFC 2132 section 2). Also returns whether they have an end option that only padding follows.
fn dhcp_options(mut bytes: &[u8]) -> (Options<'_>, bool) {
    let mut options = Vec::new();
    loop {
        match *bytes {
            [0, ..] => bytes = &bytes[1..],
            [255, ref padding @ ..] => return (options, padding.iter().all(|byte| *byte == 0)),
            [code, length, ref rest @ ..] if usize::from(length) <= rest.len() => {
                options.push((code.into(), &rest[..length.into()]));
                bytes = &rest[length.into()..];
            }
            _ => return (options, false),
        }
    }
}

/// Returns the options of a DHCP reply, including those in the fields `file` and `sname` (RFC 3396 section 5).
fn reply_options(reply: &[u8]) -> Options<'_> {
    let (mut options, is_terminated) = dhcp_options(&reply[240..]);
    assert!(is_terminated);

    let overload = find(&options, 52).map_or(0, |value| value[0]);
    for (bit, field) in [(1, &reply[108..236]), (2, &reply[44..108])] {
        let (further, is_terminated) = dhcp_options(field);
        assert!(if overload & bit == 0 { field.iter().all(|byte| *byte == 0) } else { is_terminated });
        options.extend(further);
    }
    options
}

fn check_dhcp(settings: &Settings, request: &[u8], sent: &Sent<'_>) {
    let (udp, reply) = sent.message.split_at(8);
    assert_eq!((sent.source, &udp[..4]), (GATEWAY_IPV4.into(), &[0, 67, 0, 68][..]));
    assert_eq!((&reply[..4], &reply[236..240]), (&[2, 1, 6, 0][..], &[99, 130, 83, 99][..]));
    assert_eq!((&reply[4..8], &reply[28..34]), (&request[4..8], &GUEST_MAC.0[..]));
    assert_eq!(request[28..34], GUEST_MAC.0);

    let (asked, _) = dhcp_options(&request[240..]);
    let accepted = find(&asked, 57).and_then(|value| value.try_into().ok()).map_or(0, u16::from_be_bytes);
    let packet_bytes_max = u32::from(accepted).min(settings.mtu).max(576) as usize;
    assert!(reply.len() >= 300 && 20 + 8 + reply.len() <= packet_bytes_max);

    let options = reply_options(reply);
    assert_eq!(find(&options, 54), Some(&GATEWAY_IPV4.octets()[..]));
    assert!(find(&options, 61).is_none_or(|id| find(&asked, 61) == Some(id)));

    let is_own = find(&asked, 50).unwrap_or(&request[12..16]) == GUEST_IPV4.octets();
    let (kind, leased) = match find(&asked, 53) {
        Some([1]) => (2, GUEST_IPV4),
        Some([3]) if is_own => (5, GUEST_IPV4),
        Some([3]) => (6, Ipv4Addr::UNSPECIFIED),
        Some([8]) => (5, Ipv4Addr::UNSPECIFIED),
        other => panic!("a message of type {other:?} got a reply"),
    };
    assert_eq!((find(&options, 53), &reply[16..20]), (Some(&[kind][..]), &leased.octets()[..]));
    assert_eq!(find(&options, 51).is_some(), leased == GUEST_IPV4);

    // An address is useless without these settings, so other options must not displace them.
    if kind != 6 {
        let gateway = &GATEWAY_IPV4.octets()[..];
        assert_eq!(find(&options, 1), Some(&[255, 255, 255, 0][..]));
        assert_eq!(find(&options, 3), settings.guest.has_default_ipv4.then_some(gateway));
        assert_eq!(find(&options, 6), Some(gateway));
        assert_eq!(find(&options, 26), Some(&(settings.mtu as u16).to_be_bytes()[..]));
        check_routes(settings, &options);
    }
}

/// Checks that the classless routes (RFC 3442) are the first ones of the network, after the default route.
fn check_routes(settings: &Settings, options: &Options<'_>) {
    let default = settings.guest.has_default_ipv4.then_some((Ipv4Net::default(), GATEWAY_IPV4));
    let mut expected = default.into_iter().chain(settings.routes.iter().map(|prefix| (*prefix, ROUTER)));
    for &(_, mut value) in options.iter().filter(|(code, _)| *code == 121) {
        while !value.is_empty() {
            let (prefix, router) = expected.next().expect("the network has this many routes");
            let significant = &prefix.addr().octets()[..prefix.prefix_len().div_ceil(8).into()];
            let route = [&[prefix.prefix_len()], significant, &router.octets()].concat();
            value = value.strip_prefix(&route[..]).expect("it is the next route");
        }
    }
}

/// Parses DHCPv6 options (RFC 8415 section 21.1). Also returns whether they fill `bytes` exactly.
fn dhcpv6_options(mut bytes: &[u8]) -> (Options<'_>, bool) {
    let mut options = Vec::new();
    while let &[a, b, c, d, ref rest @ ..] = bytes
        && let Some((value, rest)) = rest.split_at_checked(u16::from_be_bytes([c, d]).into())
    {
        options.push((u16::from_be_bytes([a, b]), value));
        bytes = rest;
    }
    (options, bytes.is_empty())
}

fn check_dhcpv6(request: &[u8], sent: &Sent<'_>) {
    let (udp, reply) = sent.message.split_at(8);
    assert_eq!((sent.source, &udp[..4]), (GATEWAY_MAC.to_link_local().into(), &[2, 0x23, 2, 0x22][..]));
    assert!(!sent.destination.is_multicast() && 40 + sent.message.len() <= 1280);

    let (asked, _) = dhcpv6_options(&request[4..]);
    let (options, is_complete) = dhcpv6_options(&reply[4..]);
    let is_offer = request[0] == 1 && find(&asked, 14).is_none();
    assert!(is_complete);
    assert_eq!((reply[0], &reply[1..4]), (if is_offer { 2 } else { 7 }, &request[1..4]));
    assert_eq!(find(&options, 1), find(&asked, 1));
    assert_eq!(find(&options, 2), Some(&[&[0, 3, 0, 1], &GATEWAY_MAC.0[..]].concat()[..]));
    assert!(find(&asked, 2).is_none_or(|server| find(&options, 2) == Some(server)));

    // Solicit, Request, Renew and Rebind get a reply for each association, and the port's address once.
    let is_leasing = matches!(request[0], 1 | 3 | 5 | 6);
    assert_eq!(associations(&options), if is_leasing { associations(&asked) } else { Vec::new() });
    let expected = (is_leasing && find(&asked, 3).is_some()).then_some(GUEST_IPV6.octets());
    assert_eq!(leased_addresses(&options), expected.as_slice());

    for name in [find(&options, 24), find(&options, 39).map(|value| &value[1..])].into_iter().flatten() {
        check_name(name);
    }
}

/// Returns the kind and the ID of each identity association.
fn associations<'a>(options: &Options<'a>) -> Options<'a> {
    options
        .iter()
        .filter(|(code, _)| matches!(code, 3 | 25))
        .map(|(code, value)| (*code, &value[..4]))
        .collect()
}

/// Returns the addresses whose lifetime is not zero.
fn leased_addresses<'a>(options: &Options<'a>) -> Vec<&'a [u8]> {
    let mut addresses = Vec::new();
    for (_, association) in options.iter().filter(|(code, _)| matches!(code, 3 | 25)) {
        let (nested, is_complete) = dhcpv6_options(&association[12..]);
        assert!(is_complete);
        let leased = nested.into_iter().filter(|(code, value)| *code == 5 && value[16..24] != [0; 8]);
        addresses.extend(leased.map(|(_, value)| &value[..16]));
    }
    addresses
}

/// Checks the labels of a domain name (RFC 1035 section 3.1).
fn check_name(mut name: &[u8]) {
    while let &[length @ 1..=63, ref rest @ ..] = name {
        name = &rest[length.into()..];
    }
    assert_eq!(name, [0]);
}
