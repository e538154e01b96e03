//! Port security on a LAN: what containers may send, and which addresses they get.

use std::net::{Ipv4Addr, Ipv6Addr};

use vswitch_proto::id::MacAddr;
use vswitch_tests::cluster::{address, address_v6};
use vswitch_tests::endpoint::Endpoint;
use vswitch_tests::lan::{Lan, ROUTER, exchange, mac_of, netns};
use vswitch_tests::packet::{
    ETHERTYPE, Packet, frame, holds, kernel_corrects_checksum_offsets, with_partial_checksum,
};
use vswitch_tests::wait::wait_until;

use super::{RANGE, create, packet, refuses, tagged, wait_for_doctor};

/// Builds a broadcast ARP request.
fn arp(mac: MacAddr, sender: Ipv4Addr, target: Ipv4Addr) -> Vec<u8> {
    let message =
        [&[0, 1, 8, 0, 6, 4, 0, 1][..], &mac.0, &sender.octets(), &[0; 6], &target.octets()].concat();
    frame(MacAddr::BROADCAST, mac, 0x0806, &message)
}

#[test]
fn containers_never_take_the_addresses_of_other_machines() {
    let mut lan = Lan::new();
    (0..2).for_each(|_| lan.add_host(&[]));
    lan.cluster.join_all();
    let lab = lan.host(0);
    lan.router().sh("ip address add 10.8.0.192/24 dev bridge0");
    let cable = Packet::open(&netns(lan.router()), "port0");
    for security in ["off", "registered"] {
        let option = format!("vswitch.port-security={security}");
        create(lab, &[RANGE[0], RANGE[1], "-o", "parent=u0", "-o", &option, "lan"]);
        let a = Endpoint::run(lab, "a", "lan");
        let (own, mac) = (Ipv4Addr::new(10, 8, 0, 193), lab.mac("a", "lan"));
        assert_eq!(a.ip(false), own);
        let announcement =
            [&[0, 1, 8, 0, 6, 4, 0, 1][..], &mac.0, &own.octets(), &[0; 6], &own.octets()].concat();
        cable.drain_until(&announcement);

        let socket = Packet::open(&a.netns(), "eth0");
        let nested = MacAddr([2, 0, 0, 0, 9, 9]);
        for forbidden in [ROUTER, address(0), address(1)] {
            socket.send(&packet(mac, forbidden, 4789, b"<forbidden>")).unwrap();
            let claim =
                [&[0, 1, 8, 0, 6, 4, 0, 2][..], &mac.0, &forbidden.octets(), &[0; 10], b"<forbidden>"]
                    .concat();
            socket.send(&frame(MacAddr::BROADCAST, mac, 0x0806, &claim)).unwrap();
        }
        socket.send(&tagged(packet(mac, own, 9, b"<forbidden>"), 42)).unwrap();
        socket.send(&packet(mac_of(lab, "u0"), own, 9, b"<forbidden>")).unwrap();
        socket.send(&packet(mac, own, 68, b"<dhcp>")).unwrap();
        socket.send(&packet(nested, own, 9, b"<nested>")).unwrap();
        // This frame has an unregistered source address, so it follows the others through the worker.
        socket.send(&packet(mac, Ipv4Addr::new(10, 8, 0, 77), 9, b"<last>")).unwrap();
        let arrived = cable.drain_until(b"<last>");
        let has = |marker: &[u8]| arrived.iter().any(|frame| holds(frame, marker));
        assert_eq!(
            [has(b"<forbidden>"), has(b"<dhcp>"), has(b"<nested>")],
            [false, security == "off", security == "off"]
        );
        if security == "off" {
            // The host's frames for other machines are copied to the switch, but must not reach the container.
            let host = Packet::open(&netns(lab), "u0");
            for (to, marker) in [(MacAddr([2; 6]), &b"<private>"[..]), (MacAddr::BROADCAST, b"<public>")] {
                host.send(&frame(to, mac_of(lab, "u0"), ETHERTYPE, marker)).unwrap();
            }
            assert!(!socket.drain_until(b"<public>").iter().any(|frame| holds(frame, b"<private>")));
            Packet::open(&netns(lan.router()), "bridge0")
                .send(&frame(nested, MacAddr([2, 0, 0, 0, 0, 0xfe]), ETHERTYPE, b"<back>"))
                .unwrap();
            socket.drain_until(b"<back>");
            lab.ok(&["rm", "-f", "a"]);
            lab.ok(&["network", "rm", "lan"]);
        }
    }
    for (ip, text) in [
        ("10.8.0.1", "this host"),
        ("10.8.0.2", "another node"),
        ("10.8.0.192", "already has"),
        ("10.8.0.254", "10.8.0.254"),
    ] {
        refuses(lab, &format!("run -d --net lan --ip {ip} sleep 1000"), text);
    }
    refuses(
        lab,
        &format!("run -d --net lan --mac-address {} sleep 1000", mac_of(lan.host(1), "u0")),
        "10.8.0.2",
    );
}

#[test]
fn a_container_cannot_claim_the_link_local_address_of_the_router() {
    let mut lan = Lan::new();
    lan.add_host(&[]);
    let lab = lan.host(0);
    let next_hop = || lab.sh("ip -6 route show default").split(' ').nth(2)?.parse::<Ipv6Addr>().ok();
    let router = wait_until("the router has advertised itself", next_hop, Option::is_some).unwrap();
    assert!(router.is_unicast_link_local(), "{router}");
    for (servers, is_allowed) in [("dhcp", false), ("router", true)] {
        let option = format!("vswitch.servers={servers}");
        create(lab, &[RANGE[0], RANGE[1], "-o", "parent=u0", "-o", &option, "lan"]);
        let a = Endpoint::run(lab, "a", "lan");
        let (cable, socket) = (Packet::open(&netns(lan.router()), "port0"), Packet::open(&a.netns(), "eth0"));
        let advertise = |ip: Ipv6Addr| {
            let header = [&[0x60, 0, 0, 0, 0, 24, 58, 255][..], &ip.octets(), &[0xff, 2], &[0; 13], &[1]];
            let packet = [&header.concat()[..], &[136, 0, 0, 0, 0x20, 0, 0, 0], &ip.octets()].concat();
            let frame = frame(MacAddr([0x33, 0x33, 0, 0, 0, 1]), lab.mac("a", "lan"), 0x86dd, &packet);
            socket.send(&frame).unwrap();
            frame
        };
        let is_forwarded = || {
            let (claim, last) = (advertise(router), advertise("fe80::77".parse().unwrap()));
            cable.drain_until(&last).contains(&claim)
        };
        // The daemon reads the host's routes periodically.
        wait_until(&option, is_forwarded, |found| *found == is_allowed);
        // While all of its addresses are tentative, the container would connect from ::1.
        let usable = || lab.exec_ok("a", &["ip", "-6", "address", "show", "-tentative"]);
        wait_until("the container has an address from SLAAC", usable, |shown| shown.contains("inet6 fd08:"));
        exchange(&a.netns(), &netns(lan.router()), "fd08::fe".parse().unwrap());
        lab.ok(&["rm", "-f", "a"]);
        lab.ok(&["network", "rm", "lan"]);
    }
}

#[test]
fn a_container_defends_its_address_and_conflicts_are_reported() {
    let mut lan = Lan::new();
    lan.add_host(&[]);
    let lab = lan.host(0);
    let (own, other) = (Ipv4Addr::new(10, 8, 0, 192), MacAddr([2; 6]));
    for (conflicts, security) in [(1, "off"), (2, "registered")] {
        let option = format!("vswitch.port-security={security}");
        create(lab, &[RANGE[0], RANGE[1], "-o", "parent=u0", "-o", &option, "lan"]);
        let a = Endpoint::run(lab, "a", "lan");
        exchange(&netns(lan.router()), &a.netns(), own.into());
        let (cable, inside) = (Packet::open(&netns(lan.router()), "port0"), Packet::open(&a.netns(), "eth0"));
        let (claim, probe) = (arp(other, own, own), arp(other, Ipv4Addr::UNSPECIFIED, own));
        [&claim, &probe].into_iter().for_each(|frame| cable.send(frame).unwrap());
        assert!(!inside.drain_until(&probe).contains(&claim), "{security}");
        cable.drain_until(&[&[0, 2][..], &lab.mac("a", "lan").0, &own.octets(), &other.0].concat());
        assert_eq!(lab.dropped("address_conflict"), conflicts);
        wait_for_doctor(lab, &["address_conflict from the LAN on u0", "10.8.0.192", "another address"], true);
        lab.ok(&["rm", "-f", "a"]);
        lab.ok(&["network", "rm", "lan"]);
    }
}

#[test]
pub fn an_offloaded_checksum_cannot_overwrite_checked_headers() {
    let is_corrected = kernel_corrects_checksum_offsets();
    let mut lan = Lan::new();
    lan.add_host(&[]);
    let lab = lan.host(0);
    create(lab, &[RANGE[0], RANGE[1], "-o", "parent=u0", "-o", "vswitch.servers=dhcp", "lan"]);
    let a = Endpoint::run(lab, "a", "lan");
    exchange(&a.netns(), &netns(lan.router()), ROUTER.into());
    let (cable, socket) = (Packet::open(&netns(lan.router()), "port0"), Packet::open(&a.netns(), "eth0"));
    socket.expect_vnet_headers();
    let udp = |port, marker| packet(lab.mac("a", "lan"), [10, 8, 0, 192].into(), port, marker);

    // These checksums would replace the port numbers. Only older kernels also let a checksum replace an address.
    let misplaced = udp(9, b"<misplaced>");
    for offset in [0, 2] {
        socket.send(&with_partial_checksum(34, offset, &misplaced)).unwrap();
        if is_corrected {
            assert!(cable.drain_until(b"<misplaced>").contains(&misplaced));
        }
    }
    let expected = if is_corrected { 0 } else { 2 };
    wait_until("uncorrected frames are dropped", || lab.dropped("bad_vnet_hdr"), |count| *count == expected);

    // The second frame is a DHCP reply, which this network allows.
    for (port, marker) in [(9, &b"<plain>"[..]), (68, b"<dhcp>")] {
        socket.send(&with_partial_checksum(34, 6, &udp(port, marker))).unwrap();
        let arrived = cable.drain_until(marker);
        assert!(!arrived.iter().any(|frame| holds(frame, b"<misplaced>")));
        assert!(arrived.contains(&udp(port, marker)));
    }
}

#[test]
fn containers_never_get_the_ipv6_address_of_their_host_or_its_routers() {
    let mut lan = Lan::new();
    lan.add_host(&[]);
    lan.cluster.join_all();
    let lab = lan.host(0);
    lab.sh(&format!("ip address replace {}/64 dev u0 nodad", address_v6(0)));
    // The first free addresses belong to routers, although neither is the network's gateway.
    lab.sh("ip -6 route add default metric 5000 nexthop via fd08::2 nexthop via fd08::3");
    lan.cluster.labs[0].kill9();
    lan.cluster.labs[0].start();
    lan.cluster.wait_until_settled();
    let lab = lan.host(0);
    for scope in ["--scope=local", "--scope=swarm"] {
        let ipv6 = ["--ipv6", "--subnet=fd08::/64", "--gateway=fd08::fe"];
        create(lab, &[&RANGE[..], &ipv6, &[scope, "-o", "parent=u0", "lan"]].concat());
        refuses(lab, &format!("run -d --net lan --ip6 {} sleep 1000", address_v6(0)), "this host");
        let a = Endpoint::run(lab, "a", "lan");
        assert_eq!(a.ip(true).to_string(), "fd08::4");
        for other in [netns(lan.router()), netns(lab)] {
            exchange(&other, &a.netns(), a.ip(true));
        }
        lab.ok(&["rm", "-f", "a"]);
        lab.ok_again(&["network", "rm", "lan"]);
    }
}
