//! Tests that each check in the program is necessary: if it is omitted, a forbidden frame takes the fast path.

use std::sync::Arc;

use vswitch_datapath::forward::{Fdb, FdbConfig, Ingress, Verdict};
use vswitch_datapath::tables::{Outside, Port};
use vswitch_proto::id::PortId;
use vswitch_sys::bpf::{Instruction, Program, ProgramKind};

use super::fabric::{Fabric, port, tables};
use super::frames::{allows, ethernet, fragment_header, ipv4, ipv6, ports};
use super::mutation::Check;
use crate::{FastPath, HOST_GUARD, PortEntry};

const TCP: u8 = 6;
const UDP: u8 = 17;
const ICMPV6: u8 = 58;

/// The tests send from port 1 to port 2. A third port provides the addresses to spoof.
const SENDER: u32 = 1;
const RECEIVER: u32 = 2;

pub(super) fn all() -> [Port; 3] {
    [1, 2, 3].map(|id| port(id, 100, 1500))
}

fn from_ipv4(protocol: u8, rest: &[u8]) -> Vec<u8> {
    let [sender, receiver, _] = all();
    let header = ipv4(sender.ipv4.unwrap(), receiver.ipv4.unwrap(), protocol);
    ethernet(receiver.mac, sender.mac, 0x0800, &[&header, rest].concat())
}

fn from_ipv6(next_header: u8, rest: &[u8]) -> Vec<u8> {
    let [sender, receiver, _] = all();
    let header = ipv6(sender.ipv6.unwrap(), receiver.ipv6.unwrap(), next_header, rest.len());
    ethernet(receiver.mac, sender.mac, 0x86dd, &[&header, rest].concat())
}

/// Builds a neighbor advertisement for the address of the third port.
fn advertisement() -> Vec<u8> {
    [&[136, 0, 0, 0, 0, 0, 0, 0][..], &all()[2].ipv6.unwrap().octets()].concat()
}

fn ipv4_fragment(flags_and_offset: u16, data: &[u8]) -> Vec<u8> {
    let mut frame = from_ipv4(UDP, data);
    frame[20..22].copy_from_slice(&flags_and_offset.to_be_bytes());
    frame
}

fn ipv6_fragment(protocol: u8, offset: u16, data: &[u8]) -> Vec<u8> {
    from_ipv6(44, &[&fragment_header(protocol, offset, true), data].concat())
}

/// Builds an empty first fragment. The padding after it looks like a harmless header.
fn padded_first_fragment(protocol: u8) -> Vec<u8> {
    [ipv6_fragment(protocol, 0, &[]), vec![128; 8]].concat()
}

/// Returns named fragments, each with whether it takes the fast path.
pub(super) fn fragments() -> Vec<(&'static str, Vec<u8>, bool)> {
    let atomic = [fragment_header(ICMPV6, 0, false), advertisement()].concat();
    let behind_options = [vec![ICMPV6, 0, 1, 4, 0, 0, 0, 0], advertisement()].concat();
    let mut truncated = ipv6_fragment(UDP, 0, &ports(53));
    truncated.truncate(14 + 40 + 8 + 4);
    let mut spoofed_ipv4 = ipv4_fragment(1, &[0; 8]);
    spoofed_ipv4[26..30].copy_from_slice(&all()[2].ipv4.unwrap().octets());
    let mut spoofed_ipv6 = ipv6_fragment(UDP, 8, &[0; 8]);
    spoofed_ipv6[22..38].copy_from_slice(&all()[2].ipv6.unwrap().octets());

    vec![
        ("the last byte", ipv4_fragment(185, &[0]), true),
        ("payload that looks like DHCP", ipv4_fragment(0x2001, &ports(68)), true),
        ("DHCP", ipv4_fragment(0x2000, &ports(68)), false),
        ("DHCP with all flags", ipv4_fragment(0xe000, &ports(68)), false),
        ("half of the ports", ipv4_fragment(0x2000, &[0, 67]), false),
        ("a spoofed later fragment", spoofed_ipv4, false),
        ("UDP over IPv6", ipv6_fragment(UDP, 0, &ports(53)), true),
        ("ping over IPv6", ipv6_fragment(ICMPV6, 0, &[128; 8]), true),
        ("payload that looks like DHCPv6", ipv6_fragment(UDP, 8, &ports(546)), true),
        ("payload that looks like an advertisement", ipv6_fragment(ICMPV6, 8, &advertisement()), true),
        ("DHCPv6", ipv6_fragment(UDP, 0, &ports(546)), false),
        ("an advertisement", ipv6_fragment(ICMPV6, 0, &advertisement()), false),
        ("an advertisement with reserved bits", ipv6_fragment(ICMPV6, 6, &advertisement()), false),
        ("an advertisement in an atomic fragment", from_ipv6(44, &atomic), false),
        ("an advertisement behind two fragment headers", ipv6_fragment(44, 0, &atomic), false),
        ("an advertisement behind options", ipv6_fragment(60, 0, &behind_options), false),
        ("padding in place of ICMPv6", padded_first_fragment(ICMPV6), false),
        ("padding in place of UDP", padded_first_fragment(UDP), false),
        ("half of a UDP header", truncated, false),
        ("a spoofed later fragment over IPv6", spoofed_ipv6, false),
    ]
}

/// Returns a sending port and a frame that only this check keeps off the fast path, or `None` if the check is tested elsewhere.
fn case(check: Check) -> Option<(Port, Vec<u8>)> {
    let [sender, receiver, other] = all();
    let frame = match check {
        Check::SourceMac => {
            let mut frame = from_ipv4(TCP, &ports(80));
            frame[6..12].copy_from_slice(&other.mac.0);
            frame
        }
        Check::Hairpin => {
            let mut frame = from_ipv4(TCP, &ports(80));
            frame[..6].copy_from_slice(&sender.mac.0);
            frame
        }
        // An ARP packet that claims the address of the third port.
        Check::EtherType => {
            let claimed = [&sender.mac.0[..], &other.ipv4.unwrap().octets()].concat();
            let arp = [&[0, 1, 8, 0, 6, 4, 0, 2][..], &claimed, &[0; 40]].concat();
            ethernet(receiver.mac, sender.mac, 0x0806, &arp)
        }
        // The destination port follows four bytes of IP options.
        Check::Options => {
            let mut frame = from_ipv4(UDP, &[&[1; 4][..], &ports(68)].concat());
            frame[14] = 0x46;
            frame
        }
        Check::SourceIp => {
            let mut frame = from_ipv4(TCP, &ports(80));
            frame[26..30].copy_from_slice(&other.ipv4.unwrap().octets());
            frame
        }
        Check::Dhcp => from_ipv4(UDP, &ports(68)),
        Check::NeighborDiscovery => from_ipv6(ICMPV6, &advertisement()),
        // An IPv6 destination options header.
        Check::Extensions => from_ipv6(60, &[&[ICMPV6, 0, 1, 4, 0, 0, 0, 0][..], &advertisement()].concat()),
        Check::FirstFragment => padded_first_fragment(ICMPV6),
        Check::Mtu => from_ipv4(TCP, &vec![0; 1500 - 20 + 1]),
        Check::Tag | Check::Segments | Check::SegmentCount | Check::Vtep | Check::Host => return None,
        Check::LanSource | Check::LanReceiver => return None,
        // These checks apply only to NAT.
        Check::FlowKey | Check::Gateway | Check::PathMtu => return None,
        Check::Ttl | Check::Uplink | Check::Expiry | Check::Keepalive => return None,
        Check::PacketType | Check::ReceiverMac | Check::ErrorReceiver => return None,
    };
    Some((sender, frame))
}

/// Runs the program with one check omitted. Returns its verdict, and whether `decide` forwards the frame to the same port.
fn outcome(without: Option<Check>, sender: Port, frame: &[u8]) -> (Option<Verdict>, bool) {
    let mut fabric = Fabric::without(without);
    let [_, receiver, other] = all();
    fabric.add(SENDER, sender);
    fabric.add(RECEIVER, receiver);
    let to = fabric.ns.run(|| fabric.fast.test(PortId(SENDER), frame)).unwrap();
    let all = [(SENDER, sender), (RECEIVER, receiver), (3, other)].map(|(id, port)| (PortId(id), port));
    let fdb = Fdb::new(FdbConfig::default());
    (to, to.is_some_and(|to| allows(&tables(&all), &fdb, Ingress::Port(PortId(SENDER)), frame, to)))
}

#[test]
fn without_a_check_a_frame_is_fast_that_must_not_be() {
    for &check in Check::ALL {
        let Some((sender, frame)) = case(check) else { continue };
        assert_eq!(outcome(None, sender, &frame), (None, false), "{check:?}");
        let (to, is_allowed) = outcome(Some(check), sender, &frame);
        assert!(
            to.is_some() && !is_allowed,
            "without {check:?} the frame goes to {to:?}, allowed: {is_allowed}"
        );
    }
}

#[test]
fn ordinary_frames_are_fast() {
    let [sender, ..] = all();
    let echo = [[128, 0].as_slice(), &[0; 30]].concat();
    let mut fragment = from_ipv4(UDP, &[0; 40]);
    fragment[20] = 0x20;
    for (name, frame) in [
        ("TCP", from_ipv4(TCP, &ports(80))),
        ("UDP", from_ipv4(UDP, &ports(53))),
        ("ping", from_ipv4(1, &[8, 0, 0, 0, 0, 0, 0, 0])),
        ("fragment", fragment),
        ("the largest packet", from_ipv4(TCP, &vec![0; 1480])),
        ("TCP over IPv6", from_ipv6(TCP, &ports(80))),
        ("UDP over IPv6", from_ipv6(UDP, &ports(53))),
        ("ping over IPv6", from_ipv6(ICMPV6, &echo)),
    ] {
        assert_eq!(outcome(None, sender, &frame), (Some(Verdict::Port(PortId(RECEIVER))), true), "{name}");
    }
}

#[test]
fn forbidden_fragments_go_to_a_worker() {
    let [sender, ..] = all();
    for (name, frame, is_fast) in fragments() {
        let (to, is_allowed) = outcome(None, sender, &frame);
        assert_eq!((to.is_some(), is_allowed), (is_fast, is_fast), "{name}");
    }
}

#[test]
fn the_host_gets_by_the_fast_path_what_decide_would_give_it() {
    let [sender, receiver, other] = all();
    let to_other = |mut frame: Vec<u8>, at: usize, address: &[u8]| {
        frame[at..at + address.len()].copy_from_slice(address);
        frame
    };
    let fragment =
        |protocol, port, offset: u8| to_other(from_ipv4(protocol, &ports(port)), 20, &[0x20, offset / 8]);
    let fragment6 = |protocol, port, offset| {
        from_ipv6(44, &[fragment_header(protocol, offset, true), ports(port)].concat())
    };
    // The last value is whether a worker would allow the frame.
    for (name, frame, is_fast, is_allowed) in [
        ("an answer", from_ipv4(TCP, &ports(40_000)), true, true),
        ("an answer over IPv6", from_ipv6(TCP, &ports(40_000)), true, true),
        ("a service", from_ipv4(TCP, &ports(80)), true, true),
        ("below the cluster", from_ipv4(TCP, &ports(7945)), true, true),
        ("above the cluster", from_ipv4(TCP, &ports(7947)), true, true),
        ("the highest port", from_ipv4(UDP, &ports(65_535)), true, true),
        ("the cluster", from_ipv4(TCP, &ports(7946)), false, false),
        ("a tunnel", from_ipv4(UDP, &ports(4789)), false, false),
        ("a tunnel over IPv6", from_ipv6(UDP, &ports(4789)), false, false),
        ("another protocol", from_ipv4(4, &ports(40_000)), false, false),
        ("a first fragment", fragment(UDP, 9000, 0), true, true),
        ("a first fragment for a tunnel", fragment(UDP, 4789, 0), false, false),
        ("a first fragment for the cluster", fragment(TCP, 7946, 0), false, false),
        ("a later fragment", fragment(UDP, 4789, 8), true, true),
        ("a later fragment of another protocol", fragment(4, 9000, 8), false, true),
        ("a first IPv6 fragment", fragment6(UDP, 9000, 0), true, true),
        ("a first IPv6 fragment for a tunnel", fragment6(UDP, 4789, 0), false, false),
        ("a first IPv6 fragment for the cluster", fragment6(TCP, 7946, 0), false, false),
        ("a later IPv6 fragment", fragment6(UDP, 4789, 8), true, true),
        ("elsewhere", to_other(from_ipv4(TCP, &ports(40_000)), 30, &[192, 0, 2, 1]), false, false),
        ("elsewhere over IPv6", to_other(from_ipv6(TCP, &ports(40_000)), 38, &[0x20, 1]), false, false),
        ("another EtherType", ethernet(receiver.mac, sender.mac, 0x8847, &[0; 60]), false, false),
    ] {
        for without in [None, Some(Check::Host)] {
            let mut fabric = Fabric::without(without);
            fabric.add(SENDER, sender);
            fabric.add(RECEIVER, receiver);
            let ports = [(SENDER, sender), (RECEIVER, receiver), (3, other)];
            let mut tables = tables(&ports.map(|(id, port)| (PortId(id), port)));
            let own_ports = vec![7946];
            tables.outside = Outside { own_ports, vxlan_port: 4789, ..Outside::default() }.into();
            let network = tables.networks.get_mut(&receiver.vni).unwrap();
            Arc::make_mut(network).host = Some(PortId(RECEIVER));
            tables.ports.get_mut(&PortId(RECEIVER)).unwrap().role = vswitch_datapath::tables::Role::Host;
            let entry = PortEntry {
                port: receiver,
                is_slow: false,
                host_guard: HOST_GUARD,
                other_end: None,
                has_lan: false,
            };
            fabric.fast.set_open_host_ports(&tables.outside).unwrap();
            fabric.fast.set_ports(&[(PortId(RECEIVER), entry)]).unwrap();
            let to = fabric.ns.run(|| fabric.fast.test(PortId(SENDER), &frame)).unwrap();
            assert_eq!(to.is_some(), is_fast || without.is_some(), "{name}, without {without:?}");
            let fdb = Fdb::new(FdbConfig::default());
            let expected = Verdict::Port(PortId(RECEIVER));
            let allowed = allows(&tables, &fdb, Ingress::Port(PortId(SENDER)), &frame, expected);
            assert_eq!(allowed, is_allowed, "{name}");
        }
    }
}

/// Returns a fabric in which the receiver is the host, with no open port numbers yet.
fn fabric_with_host() -> Fabric {
    let [sender, receiver, _] = all();
    let mut fabric = Fabric::without(None);
    fabric.add(SENDER, sender);
    fabric.add(RECEIVER, receiver);
    let entry =
        PortEntry { port: receiver, is_slow: false, host_guard: HOST_GUARD, other_end: None, has_lan: false };
    fabric.fast.set_ports(&[(PortId(RECEIVER), entry)]).unwrap();
    fabric
}

#[test]
fn big_tcp_reaches_only_the_open_ports_of_the_host() {
    let mut fabric = fabric_with_host();
    fabric.fast.set_open_host_ports(&Outside { own_ports: vec![7946], ..Outside::default() }).unwrap();

    for (port, gso_size, is_fast) in [(80, 1000, true), (7946, 1000, false), (80, 0, false)] {
        let jumbo_header = vec![TCP, 0, 0xc2, 4, 0, 2, 0, 0];
        let frame = from_ipv6(0, &[jumbo_header, ports(port), vec![0; 100]].concat());
        let to = fabric.ns.run(|| fabric.fast.test_segments(PortId(SENDER), &frame, gso_size)).unwrap();
        assert_eq!(to.is_some(), is_fast, "port {port}, segments of {gso_size} bytes");
    }
}

#[test]
fn the_next_daemon_inherits_the_open_host_ports_and_can_close_them() {
    let mut fabric = fabric_with_host();
    let is_open = |fast: &FastPath, port| {
        let frame = from_ipv4(TCP, &ports(port));
        fabric.ns.run(|| fast.test(PortId(SENDER), &frame)).unwrap().is_some()
    };
    assert!(!is_open(&fabric.fast, 7000));
    fabric.fast.set_open_host_ports(&Outside::default()).unwrap();

    let mut next = FastPath::load(&fabric.ns).unwrap();
    assert!(is_open(&fabric.fast, 7000));
    next.close_host_ports(&[7000]).unwrap();
    assert!(!is_open(&fabric.fast, 7000));
    assert!(is_open(&fabric.fast, 7001));
}

#[test]
fn a_refused_program_has_a_reason() {
    let exit_without_result = [Instruction { code: 0x95, ..Instruction::default() }];
    let error = Program::load(ProgramKind::Classifier, "broken", c"MIT", &exit_without_result)
        .unwrap_err()
        .to_string();
    assert!(error.contains("R0 !read_ok") && error.lines().count() == 1, "{error}");
}
