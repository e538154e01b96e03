//! Tests the gateway's DHCP server, router advertisements and DHCPv6 server without a daemon. Each request passes the forwarding
//! decision with strict port security, and tshark dissects the reply.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Instant;

use etherparse::{Icmpv6Type, PacketBuilder};
use vswitch_datapath::forward::{DropReason, Fdb, FdbConfig, Ingress, Verdict, decide};
use vswitch_datapath::frame::{BUFFER_BYTES, Frame};
use vswitch_datapath::gateway::{self, guest};
use vswitch_datapath::tables::{Gateway, Guest, Network, Port, Role, Tables};
use vswitch_proto::id::{MacAddr, PortId, Vni};
use vswitch_proto::security::PortSecurity;
use vswitch_proto::wire::vnet_hdr::{self, F_NEEDS_CSUM, VnetHdr};
use vswitch_tests::Host;
use vswitch_tests::capture::dissect;
use vswitch_tests::lan::netns;
use vswitch_tests::packet::Packet;
use vswitch_tests::wait::wait_until;

/// The last byte of each member's addresses. For the ports, it is also the port's ID.
const GATEWAY: u8 = 1;
const VM: u8 = 2;
const CONTAINER: u8 = 3;

const VNI: Vni = Vni::new(7).unwrap();
const NONE: Ipv4Addr = Ipv4Addr::UNSPECIFIED;
const GATEWAY_LINK_LOCAL: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0xff, 0xfe00, 1);

const DISCOVER: &[u8] = &[53, 1, 1];
const REQUEST: &[u8] = &[53, 1, 3];

const CLIENT_DUID: &[u8] = &[0, 1, 0, 10, 0, 3, 0, 1, 2, 0, 0, 0, 0, VM];
const SERVER_DUID: &[u8] = &[0, 2, 0, 10, 0, 3, 0, 1, 2, 0, 0, 0, 0, GATEWAY];

fn mac(n: u8) -> [u8; 6] {
    [2, 0, 0, 0, 0, n]
}

fn ipv4(n: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 1, 0, n)
}

fn ipv6(n: u8) -> Ipv6Addr {
    Ipv6Addr::new(0xfd01, 0, 0, 0, 0, 0, 0, n.into())
}

fn tables(change: impl FnOnce(&mut Network, &mut Guest)) -> Tables {
    let mut tables = Tables::default();
    let gateway =
        Gateway { mac: MacAddr(mac(GATEWAY)), ipv4: Some(ipv4(GATEWAY)), ipv6: Some(ipv6(GATEWAY)) };
    let mut network =
        Network { gateway: Some(gateway), security: PortSecurity::Strict, ..Network::default() };
    network.names.network = "lab".into();
    network.names.subnets = vec!["10.1.0.0/20".parse().unwrap(), "fd01::/80".parse().unwrap()];
    for n in [VM, CONTAINER] {
        let (id, mac) = (PortId(n.into()), MacAddr(mac(n)));
        let port =
            Port { role: Role::Endpoint, vni: VNI, mac, mtu: 1450, ipv4: Some(ipv4(n)), ipv6: Some(ipv6(n)) };
        tables.ports.insert(id, port);
        network.ports.push(id);
        network.endpoints.insert(mac, id);
        network.neighbors.extend([(ipv4(n).into(), mac), (ipv6(n).into(), mac)]);
    }
    let mut guest =
        Guest { host_name: "r1".into(), has_default_ipv4: true, has_default_ipv6: true, ..Guest::default() };
    change(&mut network, &mut guest);
    tables.networks.insert(VNI, Arc::new(network));
    tables.guests.insert(PortId(VM.into()), Arc::new(guest));
    tables
}

fn plain() -> Tables {
    tables(|_, _| ())
}

/// Returns the verdict for a frame from a port, and the gateway's reply without its virtio-net header.
fn send_frame(tables: &Tables, from: u8, frame: &Frame<'_>) -> (Verdict, Option<Vec<u8>>) {
    let fdb = Fdb::new(FdbConfig { capacity: 16, ..FdbConfig::default() });
    let decision = decide(tables, &fdb, frame, Ingress::Port(PortId(from.into())), Instant::now());
    let mut reply = vec![0xee; BUFFER_BYTES];
    let entry = decision.entry.filter(|_| decision.verdict == Verdict::Gateway);
    let length = entry.and_then(|entry| gateway::answer_port(tables, &entry, frame, &mut reply));
    let reply = length.map(|length| reply[..length].strip_prefix(&[0; vnet_hdr::HEADER_BYTES]).unwrap());
    (decision.verdict, reply.map(<[u8]>::to_vec))
}

fn send(tables: &Tables, from: u8, frame: &[u8]) -> (Verdict, Option<Vec<u8>>) {
    send_frame(tables, from, &Frame::complete(frame).unwrap())
}

fn reply(tables: &Tables, frame: &[u8]) -> Vec<u8> {
    let (verdict, reply) = send(tables, VM, frame);
    reply.unwrap_or_else(|| panic!("no reply, and the verdict is {verdict:?}"))
}

fn dhcp_message(from: u8, current: Ipv4Addr, options: &[&[u8]]) -> Vec<u8> {
    let head = [1, 1, 6, 0, 0xca, 0xfe, 0xf0, 0x0d, 0, 0, 0, 0];
    let cookie = [99, 130, 83, 99];
    [&head[..], &current.octets(), &[0; 12], &mac(from), &[0; 202], &cookie, &options.concat(), &[255]]
        .concat()
}

/// Builds a broadcast frame, or a unicast frame to the gateway if the client has an address.
fn dhcp_frame(from: u8, current: Ipv4Addr, message: &[u8]) -> Vec<u8> {
    let (to_mac, to) =
        if current == NONE { ([0xff; 6], Ipv4Addr::BROADCAST) } else { (mac(GATEWAY), ipv4(GATEWAY)) };
    let builder = PacketBuilder::ethernet2(mac(from), to_mac).ipv4(current.octets(), to.octets(), 64);
    let mut frame = Vec::new();
    builder.udp(68, 67).write(&mut frame, message).unwrap();
    frame
}

fn dhcp(from: u8, current: Ipv4Addr, options: &[&[u8]]) -> Vec<u8> {
    dhcp_frame(from, current, &dhcp_message(from, current, options))
}

/// Builds a multicast frame from a port's link-local address.
fn multicast(from: u8, to: &str, kind: Option<u8>, message: &[u8]) -> Vec<u8> {
    let source = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0xff, 0xfe00, from.into()).octets();
    let to @ [.., a, b, c, d] = to.parse::<Ipv6Addr>().unwrap().octets();
    let builder = PacketBuilder::ethernet2(mac(from), [0x33, 0x33, a, b, c, d]).ipv6(source, to, 255);
    let mut frame = Vec::new();
    match kind {
        Some(type_u8) => {
            let kind = Icmpv6Type::Unknown { type_u8, code_u8: 0, bytes5to8: [0; 4] };
            builder.icmpv6(kind).write(&mut frame, message).unwrap();
        }
        None => builder.udp(546, 547).write(&mut frame, message).unwrap(),
    }
    frame
}

fn router_solicitation(from: u8) -> Vec<u8> {
    multicast(from, "ff02::2", Some(133), &[])
}

fn link_local_solicitation(from: u8) -> Vec<u8> {
    multicast(from, "ff02::1:ff00:1", Some(135), &GATEWAY_LINK_LOCAL.octets())
}

fn dhcpv6(from: u8, kind: u8, options: &[&[u8]]) -> Vec<u8> {
    multicast(from, "ff02::1:2", None, &[&[kind, 0xab, 0xcd, 0xef], &options.concat()[..]].concat())
}

/// Builds an identity association (3 for addresses, 25 for prefixes) that holds the addresses of these members.
fn association(code: u8, id: u8, held: &[u8]) -> Vec<u8> {
    let held = held.iter().flat_map(|n| [&[0, 5, 0, 24], &ipv6(*n).octets()[..], &[0; 8]].concat());
    let value: Vec<u8> = [0, 0, 0, id].into_iter().chain([0; 8]).chain(held).collect();
    [&[0, code, 0, value.len() as u8], &value[..]].concat()
}

/// Checks the frames against lists of the form `FIELD=VALUE,VALUE FIELD=`, in which an empty value means that the field is absent.
/// `common` applies to every frame. tshark must also have no complaints, such as a bad checksum or a malformed option.
fn assert_fields(common: &str, cases: &[(Vec<u8>, &str)]) {
    let expected = |own: &str| -> Vec<(String, String)> {
        let pairs = common.split_whitespace().chain(own.split_whitespace()).chain(["_ws.expert.message="]);
        pairs.map(|pair| pair.split_once('=').unwrap()).map(|(a, b)| (a.into(), b.into())).collect()
    };
    let mut fields: Vec<String> = cases.iter().flat_map(|case| expected(case.1)).map(|pair| pair.0).collect();
    fields.sort();
    fields.dedup();
    let frames: Vec<Vec<u8>> = cases.iter().map(|case| case.0.clone()).collect();
    let rows = dissect(&frames, &fields.iter().map(String::as_str).collect::<Vec<_>>());
    let mut wrong = Vec::new();
    for (n, (row, (_, own))) in rows.iter().zip(cases).enumerate() {
        for (field, value) in expected(own) {
            let found = row[fields.binary_search(&field).unwrap()].join(",");
            if found != value {
                wrong.push(format!("case {n}: {field} is {found:?} instead of {value:?}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

fn route(prefix: &str, router: IpAddr) -> impl FnOnce(&mut Network) {
    move |network| network.routes.push((prefix.parse().unwrap(), router))
}

#[test]
fn dhcp_offers_renews_and_refuses() {
    let plain = plain();
    let mut broadcast = dhcp_message(VM, NONE, &[DISCOVER]);
    broadcast[10] = 0x80;
    let cases = [
        (
            reply(&plain, &dhcp(VM, NONE, &[&[0, 0], DISCOVER, &[50, 4, 10, 1, 0, 9], &[61, 3, 0, b'i', b'd']])),
            "dhcp.option.dhcp=2 eth.dst=02:00:00:00:00:02 ip.dst=10.1.0.2 dhcp.ip.your=10.1.0.2 dhcp.ip.client=0.0.0.0
             dhcp.option.subnet_mask=255.255.240.0 dhcp.option.router=10.1.0.1 dhcp.option.domain_name_server=10.1.0.1
             dhcp.option.hostname=r1 dhcp.option.domain_name=lab dhcp.option.interface_mtu=1450 udp.length=308
             dhcp.option.ip_address_lease_time=3600 dhcp.option.classless_static_route= dhcp.client_id.undef=id",
        ),
        (
            reply(&plain, &dhcp_frame(VM, NONE, &broadcast)),
            "dhcp.option.dhcp=2 eth.dst=ff:ff:ff:ff:ff:ff ip.dst=255.255.255.255 dhcp.flags=0x8000",
        ),
        (
            reply(&plain, &dhcp(VM, NONE, &[REQUEST, &[50, 4, 10, 1, 0, VM], &[54, 4, 10, 1, 0, GATEWAY]])),
            "dhcp.option.dhcp=5 dhcp.ip.your=10.1.0.2 dhcp.option.ip_address_lease_time=3600",
        ),
        (
            reply(&plain, &dhcp(VM, ipv4(VM), &[REQUEST])),
            "dhcp.option.dhcp=5 ip.dst=10.1.0.2 dhcp.ip.client=10.1.0.2 dhcp.ip.your=10.1.0.2
             dhcp.option.ip_address_lease_time=3600",
        ),
        (
            reply(&plain, &dhcp(VM, NONE, &[REQUEST, &[50, 4, 10, 0, 2, 15]])),
            "dhcp.option.dhcp=6 ip.dst=255.255.255.255 dhcp.ip.your=0.0.0.0 dhcp.option.ip_address_lease_time=
             dhcp.option.router=",
        ),
        (
            reply(&plain, &dhcp(VM, ipv4(VM), &[&[53, 1, 8]])),
            "dhcp.option.dhcp=5 ip.dst=10.1.0.2 dhcp.ip.your=0.0.0.0 dhcp.option.ip_address_lease_time=
             dhcp.option.domain_name_server=10.1.0.1",
        ),
    ];
    let common = "eth.src=02:00:00:00:00:01 ip.src=10.1.0.1 udp.port=67,68 udp.checksum.status=1 dhcp.type=2
                  dhcp.id=0xcafef00d dhcp.hw.mac_addr=02:00:00:00:00:02 dhcp.option.dhcp_server_id=10.1.0.1";
    assert_fields(common, &cases);
}

#[test]
fn dhcp_routes_include_the_default_route_and_fit_the_client() {
    let routed = |has_default_ipv4| {
        tables(|network, guest| {
            guest.has_default_ipv4 = has_default_ipv4;
            route("192.168.128.0/17", ipv4(CONTAINER).into())(network);
            route("172.16.0.0/12", ipv4(VM).into())(network);
            route("fd09::/64", ipv6(CONTAINER).into())(network);
        })
    };
    let many = tables(|network, _| {
        (0..64).for_each(|n| route(&format!("10.9.0.{n}/32"), ipv4(CONTAINER).into())(network));
    });
    let routes: String = (0..64).map(|n| format!(",200a0900{n:02x}0a010003")).collect();
    let all = format!("dhcp.option.classless_static_route=000a010001{routes}");
    let discover = dhcp(VM, NONE, &[DISCOVER]);
    let cases = [
        (
            reply(&routed(true), &discover),
            "dhcp.option.router=10.1.0.1 dhcp.option.classless_static_route=000a010001,11c0a8800a010003",
        ),
        (
            reply(&routed(false), &discover),
            "dhcp.option.router= dhcp.option.classless_static_route=11c0a8800a010003",
        ),
        (reply(&many, &dhcp(VM, NONE, &[DISCOVER, &[57, 2, 4, 0x4c]])), all.as_str()),
    ];
    assert_fields("dhcp.option.dhcp=2", &cases);
}

#[test]
fn dhclient_gets_40_routes_in_576_bytes() {
    if !vswitch_tests::dhcp::is_available() {
        return;
    }
    for (count, expected) in [(40, 40), (64, 43)] {
        let tables = tables(|network, guest| {
            guest.host_name = "a".repeat(37).into();
            (0..count).for_each(|n| route(&format!("10.9.0.{n}/32"), ipv4(CONTAINER).into())(network));
        });
        let host = Host::new();
        host.sh(
            "ip link add u0 address 02:00:00:00:00:02 up type veth peer name gateway; ip link set gateway up",
        );
        let socket = Packet::open(&netns(&host), "gateway");
        std::thread::scope(|scope| {
            let client = scope.spawn(|| vswitch_tests::dhcp::configure_with_dhclient(&host));
            let serve = || {
                for reply in socket.drain().iter().filter_map(|frame| send(&tables, VM, frame).1) {
                    assert!(reply.len() <= 14 + 576);
                    socket.send(&reply).unwrap();
                }
                client.is_finished()
            };
            wait_until("dhclient is done", serve, |is_done| *is_done);
        });
        let routes: String = (0..expected).map(|n| format!("10.9.0.{n} via 10.1.0.3\n")).collect();
        assert_eq!(
            host.sh("ip route | grep via | cut -d ' ' -f 1-3"),
            format!("default via 10.1.0.1\n{routes}")
        );
    }
}

#[test]
fn router_advertisements_lead_to_dhcpv6_and_the_link_local_address() {
    let solicited = reply(&plain(), &router_solicitation(VM));
    let mut raw = [0xee; guest::ADVERTISEMENT_BYTES];
    let length = guest::advertisement(&plain(), PortId(VM.into()), &mut raw).unwrap();
    assert_eq!(raw[vnet_hdr::HEADER_BYTES..length], solicited);
    assert_eq!(guest::advertisement(&plain(), PortId(CONTAINER.into()), &mut raw), None);
    let other_routers = tables(|network, _| network.servers.router = true);
    assert_eq!(guest::advertisement(&other_routers, PortId(VM.into()), &mut raw), None);

    let internal = tables(|_, guest| guest.has_default_ipv6 = false);
    let cases = [
        (
            solicited,
            "icmpv6.type=134 ipv6.dst=ff02::1 icmpv6.nd.ra.flag=0xc0 icmpv6.nd.ra.router_lifetime=9000 icmpv6.opt.mtu=1450
             icmpv6.opt.prefix=fd01:: icmpv6.opt.prefix.length=80 icmpv6.opt.prefix.flag=0x80",
        ),
        (reply(&internal, &router_solicitation(VM)), "icmpv6.nd.ra.router_lifetime=0 icmpv6.opt.prefix=fd01::"),
        (
            reply(&plain(), &link_local_solicitation(VM)),
            "icmpv6.type=136 icmpv6.nd.na.target_address=fe80::ff:fe00:1 icmpv6.nd.na.flag=0xe0000000",
        ),
    ];
    let common = "eth.dst=02:00:00:00:00:02 ipv6.src=fe80::ff:fe00:1 ipv6.hlim=255 icmpv6.checksum.status=1
                  icmpv6.opt.linkaddr=02:00:00:00:00:01";
    assert_fields(common, &cases);
}

#[test]
fn a_second_card_gets_routes_to_the_dummy_addresses() {
    let tables = tables(|_, guest| {
        (guest.has_default_ipv4, guest.has_default_ipv6) = (false, false);
        guest.dummy_routes = vec!["192.0.0.8".parse().unwrap(), "100:0:0:1::8".parse().unwrap()];
    });
    let mut raw = [0; guest::ADVERTISEMENT_BYTES];
    assert_eq!(guest::advertisement(&tables, PortId(VM.into()), &mut raw), Some(raw.len()));

    let offer = reply(&tables, &dhcp(VM, NONE, &[DISCOVER]));
    assert_fields("dhcp.option.router=", &[(offer, "dhcp.option.classless_static_route=20c00000080a010001")]);

    let fields = "icmpv6.opt.prefix=fd01::,100:0:0:1::8 icmpv6.opt.prefix.length=80,128 icmpv6.opt.route_lifetime=9000";
    assert_fields("icmpv6.checksum.status=1", &[(reply(&tables, &router_solicitation(VM)), fields)]);
}

#[test]
fn dhcpv6_assigns_renews_and_confirms() {
    // tshark warns about a search domain with only one label.
    let tables = tables(|network, _| network.names.network = "lab.test".into());
    let ask = |kind, options: &[&[u8]]| reply(&tables, &dhcpv6(VM, kind, &[CLIENT_DUID, &options.concat()]));
    let (empty, own, stale) = (association(3, 1, &[]), association(3, 1, &[VM]), association(3, 1, &[9]));
    let cases = [
        (
            ask(1, &[&empty]),
            "dhcpv6.msgtype=2 dhcpv6.option_preference=255 dhcpv6.iaid=00000001 dhcpv6.iaid.t1=1800 dhcpv6.iaid.t2=2880
             dhcpv6.iaaddr.ip=fd01::2 dhcpv6.iaaddr.valid_lifetime=3600 dhcpv6.dns_server=fd01::1
             dhcpv6.search_list_entry=lab.test. dhcpv6.status_code=",
        ),
        (ask(1, &[&empty, &[0, 14, 0, 0]]), "dhcpv6.msgtype=7 dhcpv6.option.type=2,1,14,3,5,23,24"),
        (
            ask(3, &[SERVER_DUID, &association(25, 3, &[]), &stale, &association(3, 2, &[]), &[0, 39, 0, 1, 0]]),
            "dhcpv6.msgtype=7 dhcpv6.iaaddr.ip=fd01::2 dhcpv6.status_code=6,2 dhcpv6.client_domain=r1.lab.test.
             dhcpv6.client_fqdn_flags=0x03",
        ),
        (ask(5, &[SERVER_DUID, &own]), "dhcpv6.msgtype=7 dhcpv6.iaaddr.ip=fd01::2"),
        (ask(6, &[&stale]), "dhcpv6.iaaddr.ip=fd01::2,fd01::9 dhcpv6.iaaddr.valid_lifetime=3600,0"),
        (ask(4, &[&own]), "dhcpv6.msgtype=7 dhcpv6.status_code=0"),
        (ask(4, &[&stale]), "dhcpv6.msgtype=7 dhcpv6.status_code=4"),
        (ask(8, &[SERVER_DUID, &own]), "dhcpv6.status_code=0 dhcpv6.iaaddr.ip="),
        (ask(11, &[]), "dhcpv6.msgtype=7 dhcpv6.iaaddr.ip= dhcpv6.dns_server=fd01::1"),
    ];
    let common = "ipv6.src=fe80::ff:fe00:1 ipv6.dst=fe80::ff:fe00:2 udp.port=547,546 udp.checksum.status=1
                  dhcpv6.xid=0xabcdef dhcpv6.duid.bytes=00030001020000000001,00030001020000000002";
    assert_fields(common, &cases);
}

/// Returns a DHCP broadcast, a DHCP renewal, a DHCPv6 solicitation, a router solicitation and a neighbor solicitation.
fn requests(from: u8) -> [Vec<u8>; 5] {
    [
        dhcp(from, NONE, &[DISCOVER, &[57, 2, 5, 0xdc], &[61, 2, 0, 1]]),
        dhcp(from, ipv4(from), &[REQUEST]),
        dhcpv6(from, 1, &[CLIENT_DUID, &association(3, 1, &[9]), &[0, 39, 0, 1, 0]]),
        router_solicitation(from),
        link_local_solicitation(from),
    ]
}

#[test]
fn only_virtual_machines_are_served_and_only_without_other_servers() {
    use Verdict::{Flood, Gateway, Nat};
    let verdicts = |tables: &Tables, from| {
        let sent = requests(from).map(|request| send(tables, from, &request));
        assert!(sent.iter().all(|(verdict, reply)| reply.is_some() == (*verdict == Gateway)));
        sent.map(|(verdict, _)| verdict)
    };
    assert_eq!(verdicts(&plain(), VM), [Gateway; 5]);
    assert_eq!(verdicts(&plain(), CONTAINER), [Flood, Nat, Flood, Flood, Flood]);
    let isolated = tables(|network, _| network.is_isolated = true);
    let dropped = Verdict::Drop(DropReason::Isolated);
    assert_eq!(verdicts(&isolated, VM), [Gateway; 5]);
    assert_eq!(verdicts(&isolated, CONTAINER), [dropped, Nat, dropped, dropped, dropped]);
    let with_dhcp = tables(|network, _| network.servers.dhcp = true);
    assert_eq!(verdicts(&with_dhcp, VM), [Flood, Nat, Flood, Gateway, Gateway]);
    let with_router = tables(|network, _| network.servers.router = true);
    assert_eq!(verdicts(&with_router, VM), [Gateway, Gateway, Gateway, Flood, Gateway]);
    let open = tables(|network, _| network.security = PortSecurity::Registered);
    assert_eq!(send(&open, VM, &dhcp(9, NONE, &[DISCOVER])), (Flood, None), "a host behind the guest");

    let mut relayed = dhcp_message(VM, NONE, &[DISCOVER]);
    relayed[24] = 10;
    let ignored = [
        dhcp_frame(VM, NONE, &relayed),
        dhcp_frame(VM, NONE, &dhcp_message(CONTAINER, NONE, &[DISCOVER])),
        dhcp(VM, NONE, &[REQUEST, &[50, 4, 10, 1, 0, 9], &[54, 4, 10, 1, 0, CONTAINER]]),
        dhcp(VM, ipv4(VM), &[&[53, 1, 7]]),
        dhcpv6(VM, 1, &[&association(3, 1, &[])]),
        dhcpv6(VM, 3, &[CLIENT_DUID, &[0, 2, 0, 4, 0, 3, 0, 1]]),
        dhcpv6(VM, 4, &[CLIENT_DUID, &association(3, 1, &[])]),
        dhcpv6(VM, 1, &[CLIENT_DUID, &association(3, 1, &[]).repeat(80)]),
    ];
    for (n, request) in ignored.iter().enumerate() {
        assert_eq!(send(&plain(), VM, request), (Gateway, None), "request {n}");
    }
}

#[test]
fn damaged_requests_never_cause_a_panic() {
    let tables = plain();
    let mut replies = 0;
    for request in requests(VM) {
        // With a partial checksum, the damage reaches the parsers.
        let (csum_start, csum_offset) = (if request[12] == 8 { 34 } else { 54 }, 6);
        let vnet = VnetHdr { flags: F_NEEDS_CSUM, csum_start, csum_offset, ..VnetHdr::default() };
        let raw = [&vnet.to_bytes()[..], &request].concat();
        for at in vnet_hdr::HEADER_BYTES..raw.len() {
            for value in [0, 1, raw[at].wrapping_sub(1), raw[at].wrapping_add(1), 0xff] {
                let damaged = [&raw[..at], &[value], &raw[at + 1..]].concat();
                let Ok(frame) = Frame::parse(&damaged) else { continue };
                replies += usize::from(send_frame(&tables, VM, &frame).1.is_some());
            }
        }
    }
    assert!(replies > 2000, "only {replies} requests were answered");
}
