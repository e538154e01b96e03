//! Overlay networks through real tunnels: between two of our data planes, with the kernel's vxlan device, and
//! with Open vSwitch.

use std::io::IoSlice;
use std::net::UdpSocket;
use std::time::Duration;

use anyhow::ensure;
use vswitch_datapath::forward::DropReason;
use vswitch_dataplane::counters::Totals;
use vswitch_proto::id::MacAddr;
use vswitch_proto::wire::checksum::Sum;
use vswitch_sys::udp;
use vswitch_tests::engines::engines;
use vswitch_tests::overlay::{CABLE, Cable, INTERFACE, Kind, Offloads, PORT, Pair, path};
use vswitch_tests::packet::{Packet, frame, holds};
use vswitch_tests::wait::{eventually, wait_until};

/// Size of a transfer in bytes.
const TRANSFER: usize = 100 << 20;

const IPV4: Cable = Cable { is_ipv6: false, offloads: true };
const IPV6: Cable = Cable { is_ipv6: true, offloads: true };
const WITH_UDP_CHECKSUMS: Kind = Kind::Kernel { udp_checksums: true };
const WITHOUT_UDP_CHECKSUMS: Kind = Kind::Kernel { udp_checksums: false };
const OURS: Kind = Kind::Ours(Offloads::ALL);
const OURS_STATIC: Kind = Kind::OursStatic(Offloads::ALL);

/// Sends pings and transfers data in both directions and IP versions.
fn exercise(pair: &Pair, bytes: usize) {
    for from in [0, 1] {
        pair.ping(from, false);
        pair.ping(from, true);
    }
    pair.transfer(0, false, bytes);
    pair.transfer(1, false, bytes);
    pair.transfer(0, true, bytes);
    pair.transfer(1, true, bytes);
    println!("{}", pair.drops());
}

fn totals(pair: &Pair, host: usize) -> Totals {
    pair.dataplane(host).totals()
}

/// Checks that most datagrams were sent with segmentation offload.
fn assert_segmented(pair: &Pair, host: usize) {
    let tunnel = totals(pair, host).tunnel;
    assert_eq!(tunnel.refused_sends, 0, "{tunnel:?}");
    assert!(tunnel.segmented_sends > 100 && tunnel.tx_datagrams > 10 * tunnel.segmented_sends, "{tunnel:?}");
}

/// Checks that the segments delivered to the container were merged into large frames.
fn assert_joined(pair: &Pair, host: usize) {
    let port = pair.dataplane(host).port_counters(PORT).expect("it is attached");
    assert!(port.tx_bytes > 10 * 1450 * port.tx_frames / 2, "{port:?}");
}

#[test]
fn two_of_our_hosts_exchange_frames() {
    for cable in [IPV4, IPV6] {
        let pair = Pair::new(cable, [OURS, OURS]);
        exercise(&pair, TRANSFER);
        for host in [0, 1] {
            assert_segmented(&pair, host);
            assert_joined(&pair, host);
            assert!(totals(&pair, host).tunnel.coalesced_frames > 100);
            let flooded = totals(&pair, host).traffic.flooded_frames;
            // Only IPv6 multicast and announcements are flooded. The switch answers ARP and ND requests itself.
            assert!(flooded < 40, "{flooded} frames were flooded");
        }
    }
}

#[test]
fn our_host_and_the_kernel_exchange_frames() {
    let pair = Pair::new(IPV4, [OURS_STATIC, WITH_UDP_CHECKSUMS]);
    exercise(&pair, TRANSFER);
    assert_segmented(&pair, 0);
    // The kernel does not segment frames for a receiver on the same machine.
    assert_joined(&pair, 0);
    exercise(&Pair::new(IPV4, [WITHOUT_UDP_CHECKSUMS, OURS_STATIC]), TRANSFER / 4);
}

#[test]
fn our_host_and_the_kernel_exchange_frames_over_ipv6() {
    let pair = Pair::new(IPV6, [WITH_UDP_CHECKSUMS, OURS_STATIC]);
    exercise(&pair, TRANSFER);
    assert_segmented(&pair, 1);
    assert_joined(&pair, 1);
}

#[test]
fn our_host_and_the_kernel_exchange_frames_over_a_cable_without_offloads() {
    for (cable, kernel) in
        [(IPV4, WITH_UDP_CHECKSUMS), (IPV4, WITHOUT_UDP_CHECKSUMS), (IPV6, WITH_UDP_CHECKSUMS)]
    {
        let cable = Cable { offloads: false, ..cable };
        exercise(&Pair::new(cable, [OURS_STATIC, kernel]), TRANSFER / 4);
    }
}

#[test]
fn our_host_and_open_vswitch_exchange_frames() {
    // Open vSwitch reads its end of the cable with a packet socket, which accepts no frames longer than a
    // packet.
    for cable in [Cable { offloads: false, ..IPV4 }, Cable { offloads: false, ..IPV6 }] {
        let pair = Pair::new(cable, [OURS_STATIC, Kind::Ovs]);
        exercise(&pair, TRANSFER);
    }
}

#[test]
fn datagrams_of_all_sizes_reach_the_kernel() {
    let pair = Pair::new(IPV6, [OURS_STATIC, WITH_UDP_CHECKSUMS]);
    for v6 in [false, true] {
        pair.ping(0, v6);
        let packet = IPV6.mtu() as usize - if v6 { 48 } else { 28 };
        // The containers' kernels fragment datagrams that are larger than `packet`.
        let sizes = [0, 1, 2, 18, 19, 511, 1000, packet - 1, packet, packet + 1, 9000, 30_001, 65_507];
        pair.datagrams(0, v6, sizes);
        pair.datagrams(1, v6, sizes);
    }
}

#[test]
fn datagrams_that_were_sent_at_once() {
    let cables = [IPV4, IPV6, Cable { offloads: false, ..IPV4 }];
    let kinds = [[OURS_STATIC, WITH_UDP_CHECKSUMS], [WITHOUT_UDP_CHECKSUMS, OURS_STATIC]];
    for (cable, kinds) in cables.into_iter().flat_map(|cable| kinds.map(|kinds| (cable, kinds))) {
        let pair = Pair::new(cable, kinds);
        for (from, v6) in [(0, false), (0, true), (1, false), (1, true)] {
            pair.ping(from, v6);
            pair.segments(from, v6);
        }
    }
}

/// Time after which a datagram counts as late, and may be lost.
const LATE: Duration = Duration::from_secs(1);

/// Sends numbered datagrams in batches that fit into a socket buffer, and checks their order. Some loss is tolerated, because the
/// kernel drops packets when other tests fill its queues (`net.core.netdev_max_backlog`).
fn numbered_datagrams(pair: &Pair, from: usize, v6: bool) {
    const DATAGRAMS: u32 = 10_000;
    const WINDOW: u32 = 50;
    let (sender, receiver) = (pair.udp(from, v6), pair.udp(1 - from, v6));
    receiver.set_read_timeout(Some(LATE)).expect("it can be set");
    let to = receiver.local_addr().expect("it is bound");
    let (mut next, mut arrived) = (0, 0);
    for first in (0..DATAGRAMS).step_by(WINDOW as usize) {
        for n in first..first + WINDOW {
            sender.send_to(&n.to_ne_bytes(), to).expect("the kernel accepts it");
        }
        let mut bytes = [0; 4];
        while next < first + WINDOW && receiver.recv(&mut bytes).is_ok() {
            let n = u32::from_ne_bytes(bytes);
            assert!(n >= next, "datagram {n} comes after {}, from {to}", next - 1);
            (next, arrived) = (n + 1, arrived + 1);
        }
    }
    assert!(arrived >= DATAGRAMS / 10 * 9, "{arrived} datagrams have arrived; {}", pair.drops());
}

/// Runs several concurrent flows, with two workers on either side.
#[test]
fn each_flow_stays_in_order() {
    for engine in engines() {
        let pair = &Pair::with_engine(IPV4, [OURS, OURS], Some(engine));
        let flows = [(0, false), (0, true), (1, false), (1, true), (0, false), (1, false)];
        // Resolve the neighbors first, because after resolution the kernel sends queued datagrams concurrently with new ones.
        flows.iter().for_each(|&(from, v6)| pair.ping(from, v6));
        std::thread::scope(|scope| {
            for (from, v6) in flows {
                scope.spawn(move || numbered_datagrams(pair, from, v6));
            }
        });
    }
}

#[test]
fn strangers_are_dropped_and_counted() {
    let pair = Pair::new(IPV4, [OURS, OURS]);
    pair.ping(0, false);
    let header = [8, 0, 0, 0, 0, 0x10, 1, 0];
    let inner = [&[0xff; 6][..], &[2, 0, 0, 0, 0, 9], &[0x88, 0xb5], &[0; 46]].concat();
    let known = [&header[..], &inner].concat();
    let changed = |at: usize, value: &[u8]| {
        let mut bytes = known.clone();
        bytes[at..at + value.len()].copy_from_slice(value);
        bytes
    };
    let to = (pair.cable.vtep(1), 4789);
    let dropped = |reason| totals(&pair, 1).dropped(reason);
    let expect = |from: &str, packet: &[u8], reason: DropReason| {
        let bind = || UdpSocket::bind((from, 0)).expect("it is an address of the host");
        let socket = pair.hosts[0].run(bind).expect("a namespace can be entered");
        let before = dropped(reason);
        eventually(reason.name(), || {
            socket.send_to(packet, to)?;
            ensure!(dropped(reason) > before, "{}", pair.drops());
            Ok(())
        });
    };
    vswitch_tests::overlay::sh(&pair.hosts[0], &format!("ip address add 10.8.0.66/24 dev {CABLE}"));
    let own = pair.cable.vtep(0).to_string();
    expect("10.8.0.66", &known, DropReason::UnknownVtep);
    expect(&own, &changed(6, &[2]), DropReason::UnknownVni);
    expect(&own, &changed(0, &[0]), DropReason::BadVxlan);
    expect(&own, &known[..20], DropReason::BadVxlan);
    expect(&own, &[], DropReason::BadVxlan);
    expect(&own, &changed(14, &[1]), DropReason::BadSource);
    // Reserved bits are ignored, and a node of the cluster may send tagged frames.
    let socket = pair.hosts[0].run(|| UdpSocket::bind((&*own, 0)).expect("its own")).expect("entered");
    for packet in [changed(7, &[0xff]), changed(20, &[0x81, 0])] {
        let before = totals(&pair, 1).traffic.flooded_frames;
        eventually("it is flooded", || {
            socket.send_to(&packet, to)?;
            ensure!(totals(&pair, 1).traffic.flooded_frames > before, "{}", pair.drops());
            Ok(())
        });
    }
    pair.ping(0, false);
}

/// Tests explicit congestion notification through the tunnel (RFC 6040).
#[test]
fn marks_of_routers_reach_the_container() {
    const WITHOUT: u8 = 0;
    const CAPABLE: u8 = 2;
    const MARKED: u8 = 3;
    let pair = Pair::new(IPV4, [OURS, OURS]);
    pair.ping(0, false);
    let capture = Packet::open(&path(&pair.containers[1]), INTERFACE);
    let bind = || UdpSocket::bind((pair.cable.vtep(0), 0)).expect("it is an address of the host");
    let socket = pair.hosts[0].run(bind).expect("a namespace can be entered");
    // Build an IP packet with a protocol number reserved for experiments (RFC 3692).
    let packet = |ecn: u8, text: &[u8; 8]| {
        let mut header = [0x45, ecn, 0, 28, 0, 0, 0, 0, 64, 253, 0, 0, 192, 0, 2, 1, 192, 0, 2, 2];
        let checksum = Sum::default().bytes(&header).checksum();
        header[10..12].copy_from_slice(&checksum.to_be_bytes());
        [&header[..], text].concat()
    };
    let send = |outer: u8, inner: u8, text: &[u8; 8]| {
        let inner = frame(MacAddr([0xff; 6]), MacAddr([2, 0, 0, 0, 0, 9]), 0x0800, &packet(inner, text));
        let datagram = [&b"\x08\0\0\0\0\x10\x01\0"[..], &inner].concat();
        udp::send_as(&socket, outer, (pair.cable.vtep(1), 4789).into(), &[IoSlice::new(&datagram)], None)
    };
    for (outer, inner, expected, text) in [
        (WITHOUT, WITHOUT, WITHOUT, b"no mark."),
        (WITHOUT, CAPABLE, CAPABLE, b"none yet"),
        (MARKED, CAPABLE, MARKED, b"a mark.."),
    ] {
        send(outer, inner, text).unwrap();
        let frames = capture.drain_until(text);
        assert!(frames.iter().any(|frame| holds(frame, &packet(expected, text))), "{frames:x?}");
    }
    let dropped = || totals(&pair, 1).dropped(DropReason::TunnelCongested);
    assert_eq!(dropped(), 0);
    send(MARKED, WITHOUT, b"too late").unwrap();
    wait_until("a mark that no end would see is a loss", dropped, |count| *count == 1);
}

#[test]
fn the_underlay_comes_and_goes() {
    let pair = Pair::new(IPV4, [OURS, OURS]);
    pair.ping(0, false);
    for _ in 0..3 {
        pair.dataplane(1).set_underlay(None).expect("the workers follow");
        let before = totals(&pair, 1).dropped(DropReason::UnderlayAbsent);
        let socket = pair.udp(1, false);
        eventually("the loss is counted", || {
            socket.send_to(b"anybody?", pair.socket(0, false, 9))?;
            ensure!(totals(&pair, 1).dropped(DropReason::UnderlayAbsent) > before, "{}", pair.drops());
            Ok(())
        });
        let again = pair.underlay(1, Offloads::ALL);
        pair.dataplane(1).set_underlay(Some(again)).expect("the workers follow");
        pair.ping(0, false);
        pair.transfer(1, false, 1 << 20);
    }
    // During a transfer, only packets in flight are lost.
    std::thread::scope(|scope| {
        let flow = scope.spawn(|| pair.transfer(0, false, TRANSFER / 4));
        while !flow.is_finished() {
            pair.dataplane(1).set_underlay(None).expect("the workers follow");
            let again = pair.underlay(1, Offloads::ALL);
            pair.dataplane(1).set_underlay(Some(again)).expect("the workers follow");
            std::thread::sleep(std::time::Duration::from_millis(300));
        }
    });
    assert!(pair.dataplane(1).port_counters(PORT).is_some());
}

#[test]
fn frames_that_do_not_fit_the_cable_are_counted() {
    let pair = Pair::new(IPV4, [OURS, OURS]);
    pair.ping(0, false);
    vswitch_tests::overlay::sh(&pair.hosts[0], &format!("ip link set {CABLE} mtu 1400"));
    let socket = pair.udp(0, false);
    eventually("the loss is counted", || {
        socket.send_to(&[0; 1400], pair.socket(1, false, 9))?;
        ensure!(totals(&pair, 0).dropped(DropReason::TunnelTooBig) > 0, "{}", pair.drops());
        Ok(())
    });
    pair.ping(0, false);
}
