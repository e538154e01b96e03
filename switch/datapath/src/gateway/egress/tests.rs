//! Tests the egress policy with tables of addresses, and against a simple model that uses linear searches.

use std::sync::Arc;

use proptest::prelude::*;
use vswitch_proto::id::{MacAddr, PortId, Vni};

use super::*;
use crate::forward::Ingress;
use crate::tables::{Gateway, Names, Port, Prefixes, Role};

const PORT: PortId = PortId(1);
const CLUSTER_PORT: u16 = 7946;
const VXLAN_PORT: u16 = 4789;

fn net(text: &str) -> IpNet {
    text.parse().unwrap_or_else(|_| ip(text).into())
}

fn nets(texts: &[&str]) -> Vec<IpNet> {
    texts.iter().copied().map(net).collect()
}

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn outside() -> Outside {
    Outside {
        subnets: nets(&["10.0.0.0/24", "10.0.1.0/24", "172.17.0.0/16", "fd00:1::/64"]).into_iter().collect(),
        deny: nets(&["203.0.113.0/24"]).into_iter().collect(),
        host: nets(&["192.168.5.5", "192.168.6.6", "2001:db8::5"]).into_iter().collect(),
        peers: nets(&["192.168.5.9"]).into_iter().collect(),
        own_ports: vec![CLUSTER_PORT, VXLAN_PORT],
        vxlan_port: VXLAN_PORT,
        ipv4: Some(Ipv4Addr::new(192, 168, 5, 5)),
        ipv6: Some("2001:db8::5".parse().unwrap()),
        ..Outside::default()
    }
}

fn tables(outside: Outside, egress: Egress) -> Tables {
    let vni = Vni::new(1).unwrap();
    let network = Network {
        gateway: Some(Gateway {
            mac: MacAddr([2, 0, 0, 0, 0, 1]),
            ipv4: Some(Ipv4Addr::new(10, 0, 0, 1)),
            ipv6: Some("fd00:1::1".parse().unwrap()),
        }),
        names: Names { subnets: nets(&["10.0.0.0/24", "fd00:1::/64"]), ..Names::default() },
        egress,
        ..Network::default()
    };
    let port = Port {
        role: Role::Endpoint,
        vni,
        mac: MacAddr([2, 0, 0, 0, 0, 2]),
        mtu: 1500,
        ipv4: Some(Ipv4Addr::new(10, 0, 0, 2)),
        ipv6: None,
    };
    Tables {
        networks: [(vni, Arc::new(network))].into_iter().collect(),
        ports: [(PORT, port)].into_iter().collect(),
        outside: Arc::new(outside),
        ..Tables::default()
    }
}

fn reach_in(tables: &Tables, destination: IpAddr, port: u16) -> Result<IpAddr, DropReason> {
    let (_, network) = tables.port(PORT).unwrap();
    reach(tables, network, destination, Service::Tcp(port))
}

/// Applies the policy to port 80 of a destination, in a network with the given allow and deny lists.
fn listed(allow: &[&str], deny: &[&str], destination: &str) -> Result<IpAddr, DropReason> {
    let egress = Egress::new(false, false, &nets(allow), &nets(deny));
    reach_in(&tables(outside(), egress), ip(destination), 80)
}

#[test]
fn reserved_addresses_are_never_reached() {
    for (reason, destinations) in [
        (
            DropReason::EgressReserved,
            &[
                "0.0.0.0",
                "0.1.2.3",
                "127.0.0.1",
                "127.86.83.87",
                "224.0.0.251",
                "239.255.255.255",
                "255.255.255.255",
                "::",
                "::1",
                "::127.0.0.1",
                "::8.8.8.8",
                "::ffff:127.0.0.1",
                "::ffff:8.8.8.8",
                "::ffff:0:127.0.0.1",
                "fe80::1",
                "ff02::1",
                "192.0.0.8",
                "100:0:0:1::8",
                "192.0.0.64",
                "192.0.0.127",
                "fd76:7377:6974::3e",
                "64:ff9b::127.0.0.1",
                "64:ff9b:1::127.0.0.1",
                "2002:7f00:1::1",
                "2001:0:7f00:1::",
                // The Teredo client address is 127.0.0.1 with its bits inverted.
                "2001:0:808:808::80ff:fffe",
                "2001:db8:1:2:0:5efe:127.0.0.1",
                "2001:db8:1:2:200:5efe:127.0.0.1",
            ][..],
        ),
        (
            DropReason::EgressIsolated,
            &[
                "10.0.1.2",
                "10.0.0.2",
                "10.0.1.1",
                "172.17.255.255",
                "fd00:1::2",
                "64:ff9b::10.0.1.2",
                "2002:a00:102::",
            ],
        ),
        (
            DropReason::EgressDenied,
            &[
                "203.0.113.7",
                "64:ff9b::203.0.113.7",
                "169.254.169.254",
                "169.254.1.1",
                "100.100.100.200",
                "168.63.129.16",
                "fd00:ec2::254",
                "fd20:ce::254",
                "64:ff9b::169.254.169.254",
                "2001:0:808:808::5601:5601",
            ],
        ),
    ] {
        for destination in destinations {
            assert_eq!(listed(&[], &[], destination), Err(reason), "{destination}");
        }
    }
    for destination in ["8.8.8.8", "10.0.2.1", "192.168.5.5", "2001:db8::1", "64:ff9b::8.8.8.8", "fd00::1"] {
        assert_eq!(listed(&[], &[], destination), Ok(ip(destination)));
    }
}

#[test]
fn the_ports_of_vswitchd_are_refused_on_every_node() {
    let tables = tables(outside(), Egress::default());
    for destination in ["10.0.0.1", "fd00:1::1", "192.168.5.5", "192.168.6.6", "192.168.5.9", "2001:db8::5"] {
        assert_eq!(reach_in(&tables, ip(destination), CLUSTER_PORT), Err(DropReason::EgressReserved));
        assert_eq!(reach_in(&tables, ip(destination), VXLAN_PORT), Err(DropReason::EgressReserved));
        assert!(reach_in(&tables, ip(destination), 80).is_ok(), "{destination}");
    }
    assert!(reach_in(&tables, ip("8.8.8.8"), CLUSTER_PORT).is_ok(), "others may use the number");
}

#[test]
fn datagrams_to_tunnel_endpoints_are_refused_at_every_address() {
    let (tables, egress) =
        (tables(outside(), Egress::default()), Egress::new(false, false, &nets(&["8.8.8.8"]), &[]));
    // A node may have addresses that it does not publish.
    for destination in ["8.8.8.8", "192.168.5.77", "2001:db8::77", "10.0.0.1", "64:ff9b::8.8.8.8"] {
        let to = |service| reach(&tables, tables.port(PORT).unwrap().1, ip(destination), service);
        assert_eq!(to(Service::Udp(VXLAN_PORT)), Err(DropReason::EgressReserved), "{destination}");
        assert!(to(Service::Udp(VXLAN_PORT + 1)).is_ok(), "{destination}");
    }
    let other = self::tables(Outside { vxlan_port: VXLAN_PORT + 1, ..outside() }, Egress::default());
    for port in [VXLAN_PORT, VXLAN_PORT + 1] {
        let reached = reach(&other, other.port(PORT).unwrap().1, ip("8.8.8.8"), Service::Udp(port));
        assert_eq!(
            reached,
            Err(DropReason::EgressReserved),
            "another daemon of this host may have the usual port"
        );
    }
    let allowed = self::tables(outside(), egress);
    let network = allowed.port(PORT).unwrap().1;
    let reached = reach(&allowed, network, ip("8.8.8.8"), Service::Udp(VXLAN_PORT));
    assert_eq!(reached, Err(DropReason::EgressReserved), "no list opens it");
    let reached = reach(&allowed, network, ip("8.8.8.8"), Service::Tcp(VXLAN_PORT));
    assert!(reached.is_ok(), "only datagrams are frames");
}

#[test]
fn the_gateway_stands_for_this_host() {
    let at = |outside, loopback, gateway| {
        let tables = tables(outside, Egress::new(false, loopback, &[], &[]));
        let reached = reach_in(&tables, ip(gateway), 80);
        assert_eq!(reach_in(&tables, ip(gateway), CLUSTER_PORT).ok(), None);
        reached
    };
    assert_eq!(at(outside(), false, "10.0.0.1"), Ok(ip("192.168.5.5")));
    assert_eq!(at(outside(), false, "fd00:1::1"), Ok(ip("2001:db8::5")));
    assert_eq!(at(outside(), true, "10.0.0.1"), Ok(ip("127.0.0.1")));
    assert_eq!(at(outside(), true, "fd00:1::1"), Ok(ip("::1")));
    let alone = || Outside { ipv4: None, ipv6: None, host: Prefixes::default(), ..outside() };
    assert_eq!(at(alone(), false, "10.0.0.1"), Ok(ANY_LISTENER.into()));
    assert_eq!(source_for(ANY_LISTENER.into()), Some(ANY_LISTENER.into()));
    assert_eq!(source_for(ip("192.168.5.5")), None);
    assert_eq!(at(alone(), false, "fd00:1::1"), Err(DropReason::EgressUnreachable));
}

#[test]
fn allow_and_deny_lists_restrict_destinations() {
    let denied = Err(DropReason::EgressDenied);
    assert_eq!(listed(&["8.8.0.0/16"], &[], "8.8.8.8"), Ok(ip("8.8.8.8")));
    assert_eq!(listed(&["8.8.0.0/16"], &[], "8.9.8.8"), denied);
    assert_eq!(listed(&["8.8.0.0/16"], &[], "2001:db8::1"), denied);
    assert_eq!(listed(&["8.8.0.0/16"], &["8.8.8.0/24"], "8.8.8.8"), denied);
    assert_eq!(listed(&[], &["8.8.8.0/24"], "64:ff9b::8.8.8.8"), denied);
    assert_eq!(listed(&["203.0.113.0/24"], &[], "203.0.113.7"), denied, "the daemon's list holds");
    // The host's services can be allowed by the gateway's address or by the host's address.
    assert_eq!(listed(&["8.8.8.8"], &[], "10.0.0.1"), denied);
    assert_eq!(listed(&["10.0.0.1"], &[], "10.0.0.1"), Ok(ip("192.168.5.5")));
    assert_eq!(listed(&["192.168.5.5"], &[], "10.0.0.1"), Ok(ip("192.168.5.5")));
    assert_eq!(listed(&[], &["192.168.5.5"], "10.0.0.1"), denied);
    assert_eq!(listed(&[], &["10.0.0.1"], "10.0.0.1"), denied);
}

#[test]
fn metadata_service_needs_an_entry_of_its_own() {
    let denied = Err(DropReason::EgressDenied);
    let service = "169.254.169.254";
    assert_eq!(listed(&["0.0.0.0/0"], &[], service), denied);
    assert_eq!(listed(&["0.0.0.0/0", service], &[], service), Ok(ip(service)));
    assert_eq!(listed(&["0.0.0.0/0", service], &[], "169.254.169.253"), denied);
    assert_eq!(listed(&["169.254.0.0/16"], &["169.254.169.254"], service), denied);
    assert_eq!(listed(&["fd00:ec2::/32"], &[], "fd00:ec2::254"), Ok(ip("fd00:ec2::254")));
    // An allow list cannot unblock any other reserved address.
    assert_eq!(listed(&["127.0.0.1"], &[], "127.0.0.1"), Err(DropReason::EgressReserved));
    assert_eq!(listed(&["10.0.1.2"], &[], "10.0.1.2"), Err(DropReason::EgressIsolated));
}

#[test]
fn entries_that_would_be_without_effect_are_known() {
    for never in [
        "127.0.0.0/8",
        "127.0.0.1",
        "0.0.0.0/8",
        "224.0.0.0/4",
        "::1",
        "::ffff:0:0/96",
        "ff02::/16",
        "fe80::/10",
    ] {
        assert!(is_never_reached(&net(never)), "{never}");
    }
    for other in
        ["0.0.0.0/0", "0.0.0.0/1", "::/0", "::/1", "169.254.0.0/16", "10.0.0.0/8", "fe00::/8", "64:ff9b::/96"]
    {
        assert!(!is_never_reached(&net(other)), "{other}");
    }
}

#[test]
fn a_network_without_a_way_out_does_not_reach_this_host_either() {
    let tables = tables(outside(), Egress::new(true, true, &[], &[]));
    for destination in ["8.8.8.8", "10.0.0.1", "10.0.1.2"] {
        assert_eq!(reach_in(&tables, ip(destination), 80), Err(DropReason::EgressOff));
    }
}

#[test]
fn docker_bridges_are_blocked_except_for_the_host_and_its_dns_servers() {
    let docker_bridges = nets(&["192.168.6.0/24", "203.0.113.0/24"]).into_iter().collect();
    let outside = Outside { docker_bridges, docker_name_servers: vec![ip("192.168.6.53")], ..outside() };
    // A network's allow list may come from another host, so it opens nothing.
    let tables = tables(outside, Egress::new(false, false, &nets(&["0.0.0.0/0", "192.168.6.2"]), &[]));
    let (_, network) = tables.port(PORT).unwrap();

    for (to, service, refusal) in [
        ("192.168.6.2", Service::Tcp(80), Some(DropReason::EgressDockerBridge)),
        ("192.168.6.2", Service::Udp(53), Some(DropReason::EgressDockerBridge)),
        ("192.168.6.53", Service::Echo, Some(DropReason::EgressDockerBridge)),
        ("192.168.6.53", Service::Tcp(80), Some(DropReason::EgressDockerBridge)),
        ("192.168.6.53", Service::Tcp(53), None),
        ("192.168.6.53", Service::Udp(53), None),
        ("192.168.6.6", Service::Tcp(80), None),
        ("203.0.113.2", Service::Tcp(80), Some(DropReason::EgressDenied)),
    ] {
        assert_eq!(reach(&tables, network, ip(to), service).err(), refusal, "{to} {service:?}");
    }
    assert!(may_reply(&tables, network, (ip("192.168.6.2"), 40_000).into()));
    assert!(!may_reply(&tables, network, (ip("203.0.113.2"), 40_000).into()));
}

#[test]
fn sources_are_of_the_own_network() {
    let tables = tables(outside(), Egress::default());
    let entry = EntryPoint::find(&tables, Ingress::Port(PORT)).unwrap();
    for source in ["10.0.0.2", "10.0.0.77", "fd00:1::2"] {
        assert_eq!(check_source(&entry, ip(source)), Ok(()));
    }
    for source in ["10.0.1.2", "8.8.8.8", "192.168.5.5", "10.0.0.0", "10.0.0.255", "0.0.0.0", "fe80::1", "::"]
    {
        assert_eq!(check_source(&entry, ip(source)), Err(DropReason::EgressSource), "{source}");
    }
}

/// Generates prefixes of any length, mostly from a few base addresses so that they overlap.
fn prefix() -> impl Strategy<Value = IpNet> {
    let ipv4 = (0..64u32, 24..=32u8)
        .prop_map(|(low, length)| IpNet::new(Ipv4Addr::from_bits(0x0909_0900 | low).into(), length).unwrap());
    let ipv6 = (0..64u128, 120..=128u8)
        .prop_map(|(low, length)| IpNet::new(Ipv6Addr::from_bits((9 << 120) | low).into(), length).unwrap());
    prop_oneof![ipv4, ipv6]
}

fn near(address: u32) -> [IpAddr; 2] {
    [
        Ipv4Addr::from_bits(0x0909_0900 | address).into(),
        Ipv6Addr::from_bits((9 << 120) | u128::from(address)).into(),
    ]
}

/// Returns the IPv6 addresses that embed an IPv4 address and lead to it.
fn forms(ip: Ipv4Addr) -> [Ipv6Addr; 12] {
    let bits = u128::from(ip.to_bits());
    let [a, b, c, d] = ip.octets().map(u128::from);
    let nat64 = |prefix: &str| prefix.parse::<Ipv6Addr>().unwrap().to_bits();
    let site = nat64("64:ff9b:1::");
    [
        ip.to_ipv6_mapped(),
        Ipv6Addr::from_bits(bits),
        Ipv6Addr::from_bits(0xffff << 48 | bits),
        Ipv6Addr::from_bits(nat64("64:ff9b::") | bits),
        Ipv6Addr::from_bits(site | bits),
        // With prefixes of 48, 56 and 64 bits, the embedded address skips the reserved zero octet.
        Ipv6Addr::from_bits(site | a << 72 | b << 64 | c << 48 | d << 40),
        Ipv6Addr::from_bits(site | a << 64 | b << 48 | c << 40 | d << 32),
        Ipv6Addr::from_bits(site | bits << 24),
        Ipv6Addr::from_bits(0x2002 << 112 | bits << 80 | 1),
        Ipv6Addr::from_bits(0x2001 << 112 | bits << 64),
        Ipv6Addr::from_bits(0x2001 << 112 | 0x0808_0808 << 64 | u128::from(!ip.to_bits())),
        Ipv6Addr::from_bits(0x2a00 << 112 | 0x5efe << 32 | bits),
    ]
}

proptest! {
    #[test]
    fn sets_of_prefixes_are_their_union(list in prop::collection::vec(prefix(), 0..12)) {
        let set: Prefixes = list.iter().copied().collect();
        prop_assert_eq!(set.is_empty(), list.is_empty());
        for address in (0..256).flat_map(near) {
            prop_assert_eq!(set.contains(address), list.iter().any(|net| net.contains(&address)), "{}", address);
        }
    }

    #[test]
    fn forbidden_address_is_refused_in_every_spelling(
        place in prop::sample::select(&["127.0.0.0/8", "169.254.0.0/16", "224.0.0.0/4", "10.0.1.0/24", "203.0.113.0/24"][..]),
        random in any::<u32>(),
    ) {
        let IpNet::V4(place) = net(place) else { unreachable!("all are IPv4") };
        let ip = Ipv4Addr::from_bits(place.network().to_bits() | random & place.hostmask().to_bits());
        let tables = tables(outside(), Egress::default());
        prop_assert!(reach_in(&tables, ip.into(), 80).is_err());
        for form in forms(ip) {
            prop_assert!(reach_in(&tables, form.into(), 80).is_err(), "{} for {}", form, ip);
        }
    }

    #[test]
    fn rules_are_those_of_the_model(
        subnets in prop::collection::vec(prefix(), 0..3),
        host_deny in prop::collection::vec(prefix(), 0..2),
        allow in prop::collection::vec(prefix(), 0..3),
        deny in prop::collection::vec(prefix(), 0..2),
    ) {
        let outside = Outside {
            subnets: subnets.iter().copied().collect(),
            deny: host_deny.iter().copied().collect(),
            ..Outside::default()
        };
        let tables = tables(outside, Egress::new(false, false, &allow, &deny));
        for address in (0..64).flat_map(near) {
            let has = |list: &[IpNet]| list.iter().any(|net| net.contains(&address));
            let expected = if has(&subnets) {
                Err(DropReason::EgressIsolated)
            } else if has(&host_deny) || has(&deny) || !allow.is_empty() && !has(&allow) {
                Err(DropReason::EgressDenied)
            } else {
                Ok(address)
            };
            prop_assert_eq!(reach_in(&tables, address, 80), expected, "{}", address);
        }
    }
}
