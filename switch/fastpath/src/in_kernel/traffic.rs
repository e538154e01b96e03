//! Tests that send real traffic between network namespaces.

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};

use vswitch_dataplane::tap::{Tap, TapConfig};
use vswitch_proto::wire::checksum::Sum;
use vswitch_proto::wire::vnet_hdr;
use vswitch_sys::netns::NetNs;

use super::fabric::{Container, Fabric, port, run};
use super::frames::{ethernet, ipv4, ports};
use super::mutation::Check;
use crate::{FastPath, PortEntry};

const TCP: u8 = 6;
const UDP: u8 = 17;

/// Creates a fabric with two containers in the same network.
pub(super) fn pair(without: Option<Check>) -> Fabric {
    let mut fabric = Fabric::without(without);
    [1, 2].into_iter().for_each(|id| fabric.add(id, port(id, 100, 1500)));
    fabric
}

/// Transfers `bytes` bytes over TCP.
pub(super) fn transfer(from: &Container, to: &Container, ip: IpAddr, bytes: usize) {
    let listener = to.ns.run(|| TcpListener::bind((ip, 0)).unwrap()).unwrap();
    let address: SocketAddr = listener.local_addr().unwrap();
    let content = |n: usize| (n / 7) as u8;
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut stream = from.ns.run(|| TcpStream::connect(address).unwrap()).unwrap();
            stream.write_all(&(0..bytes).map(content).collect::<Vec<u8>>()).unwrap();
        });
        let mut received = Vec::new();
        listener.accept().unwrap().0.read_to_end(&mut received).unwrap();
        assert_eq!(received.len(), bytes);
        assert!(received.iter().enumerate().all(|(n, byte)| *byte == content(n)));
    });
}

#[test]
fn registered_endpoints_reach_each_other() {
    const BYTES: usize = 20_000_000;
    let fabric = pair(None);
    let [first, second] = &fabric.containers[..] else { unreachable!() };
    for (n, ip) in [IpAddr::V4(second.ipv4()), IpAddr::V6(second.ipv6())].into_iter().enumerate() {
        transfer(first, second, ip, BYTES);
        let [sent, received] = [first, second].map(|at| fabric.fast.counts(at.id).unwrap().unwrap());
        assert!(sent.sent_bytes as usize > (n + 1) * BYTES, "{sent:?}");
        assert_eq!((sent.sent_frames, sent.sent_bytes), (received.received_frames, received.received_bytes));
        assert_eq!((sent.received_frames, sent.received_bytes), (received.sent_frames, received.sent_bytes));
    }
    // Only ARP and neighbor discovery replies take the slow path.
    assert!(fabric.slow_frames() < 20, "{} frames took the slow path", fabric.slow_frames());
}

#[test]
fn frames_may_be_longer_than_64_kib() {
    let fabric = pair(None);
    let [first, second] = &fabric.containers[..] else { unreachable!() };
    run(&first.ns, "ip link set eth0 gso_max_size 196608");
    transfer(first, second, second.ipv6().into(), 200_000_000);
    let counts = fabric.fast.counts(first.id).unwrap().unwrap();
    let mean = counts.sent_bytes / counts.sent_frames;
    assert!(mean > 65_536, "{mean} bytes in a frame");
    assert!(fabric.slow_frames() < 20, "{} frames took the slow path", fabric.slow_frames());
}

#[test]
fn diverted_replies_take_the_slow_path() {
    let fabric = pair(None);
    let [first, second] = &fabric.containers[..] else { unreachable!() };
    let diverted = fabric.fast.diverted_replies();
    for ip in [IpAddr::V4(second.ipv4()), IpAddr::V6(second.ipv6())] {
        let client_ip = if ip.is_ipv4() { first.ipv4().into() } else { IpAddr::V6(first.ipv6()) };
        let listener = second.ns.run(|| TcpListener::bind((ip, 0)).unwrap()).unwrap();
        let server = listener.local_addr().unwrap();
        let mut client = first.ns.run(|| TcpStream::connect(server).unwrap()).unwrap();
        let (mut answering, seen) = listener.accept().unwrap();
        assert_eq!(seen.ip(), client_ip);
        let mut slow_of = |is_diverted| {
            diverted.set(first.port.vni, server, seen, is_diverted).unwrap();
            let before = fabric.slow_frames();
            (0..50).for_each(|_| {
                answering.write_all(&[1; 100]).unwrap();
                client.read_exact(&mut [0; 100]).unwrap();
            });
            fabric.slow_frames() - before
        };
        assert!(slow_of(true) >= 50);
        assert!(slow_of(false) < 10);
    }
}

#[test]
fn a_slow_port_is_reached_by_the_switch() {
    let mut fabric = pair(None);
    let (id, port) = (fabric.containers[1].id, fabric.containers[1].port);
    fabric
        .fast
        .set_ports(&[(id, PortEntry { port, is_slow: true, host_guard: 0, other_end: None, has_lan: false })])
        .unwrap();
    let [first, second] = &fabric.containers[..] else { unreachable!() };
    transfer(first, second, second.ipv4().into(), 1_000_000);
    assert_eq!(fabric.fast.totals().unwrap().sent_frames, 0);
    assert!(fabric.slow_frames() > 20);
}

#[test]
fn traffic_continues_after_the_process_ends() {
    let Fabric { ns, fast, containers, switch } = pair(None);
    let [first, second] = &containers[..] else { unreachable!() };
    transfer(first, second, second.ipv4().into(), 1000);
    let ports: Vec<_> = fast.ports().collect();
    let before = fast.totals().unwrap();
    drop(fast);
    drop(switch);
    transfer(first, second, second.ipv4().into(), 1_000_000);

    let mut fast = FastPath::load(&ns).unwrap();
    assert_eq!(fast.ports().collect::<Vec<_>>(), ports);
    assert!(fast.totals().unwrap().sent_bytes > before.sent_bytes + 1_000_000);
    for (id, interfaces, entry) in ports {
        fast.attach_port(id, interfaces).unwrap();
        fast.set_ports(&[(id, entry.unwrap())]).unwrap();
    }
    transfer(first, second, second.ipv4().into(), 1_000_000);
}

/// Number of frames that a container's interface received.
pub(super) fn received(container: &Container) -> u64 {
    let read = || std::fs::read_to_string("/proc/thread-self/net/dev").unwrap();
    let text = container.ns.run(read).unwrap();
    let line = text.lines().find_map(|line| line.trim().strip_prefix("eth0:")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

#[test]
fn nothing_reaches_a_removed_port() {
    let mut fabric = pair(None);
    let (id, interfaces, entry) = fabric.fast.ports().nth(1).unwrap();
    let Fabric { fast, containers, .. } = &mut fabric;
    let [first, second] = &containers[..] else { unreachable!() };
    let socket = first.ns.run(|| UdpSocket::bind((first.ipv4(), 0)).unwrap()).unwrap();
    let running = Arc::new(());
    let runs = Arc::downgrade(&running);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while runs.strong_count() > 0 {
                let _ = socket.send_to(&[0; 100], (second.ipv4(), 9));
            }
        });
        let _running = running;
        for _ in 0..200 {
            let before = received(second);
            eventually("a frame arrives", || received(second) > before + 10);
            fast.remove_ports(&[id]).unwrap();
            let at_answer = received(second);
            std::thread::sleep(Duration::from_millis(2));
            assert_eq!(received(second), at_answer);
            fast.attach_port(id, interfaces).unwrap();
            fast.set_ports(&[(id, entry.unwrap())]).unwrap();
        }
    });
}

pub(super) fn eventually(what: &str, mut is_so: impl FnMut() -> bool) {
    let end = Instant::now() + Duration::from_secs(30);
    while !is_so() {
        assert!(Instant::now() < end, "{what}");
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// Sends a frame through the first container's interface, and returns whether it took the fast path. The frame is injected
/// through a TAP and a bridge in the container, so that it can request any offload.
pub(super) fn is_fast(fabric: &Fabric, vnet: [u8; 10], tag: &[u8], protocol: u8, payload: &[u8]) -> bool {
    let [first, second] = &fabric.containers[..] else { unreachable!() };
    let tap = Tap::open(&first.ns, "x0", TapConfig::default()).unwrap();
    run(&first.ns, "ip link add br0 type bridge");
    for interface in ["x0", "eth0"] {
        run(&first.ns, &format!("ip link set {interface} master br0 up"));
    }
    run(&first.ns, "ip link set br0 up");
    // The kernel can take a second to report a new carrier, and the bridge drops the port's frames until then.
    eventually("both ports of the bridge forward", || {
        run(&first.ns, "ip -details link show master br0").matches("state forwarding").count() == 2
    });
    let packet = [&ipv4(first.ipv4(), second.ipv4(), protocol), payload].concat();
    let mut frame = ethernet(second.port.mac, first.port.mac, 0x0800, &packet);
    // The bridge drops packets with an invalid IP header.
    frame[16..18].copy_from_slice(&(packet.len() as u16).to_be_bytes());
    let checksum = Sum::default().bytes(&frame[14..34]).checksum();
    frame[24..26].copy_from_slice(&checksum.to_be_bytes());
    frame.splice(12..12, tag.iter().copied());
    let header = [&vnet[..], &[0; 2]].concat();
    assert_eq!(header.len(), vnet_hdr::HEADER_BYTES);
    // The wire also carries frames from the container's own kernel, such as ARP replies. They are shorter than the test frame.
    let fast_bytes = || fabric.fast.counts(first.id).unwrap().unwrap().sent_bytes;
    let wanted = fast_bytes() + packet.len() as u64;
    let slow_frames = fabric.slow_frames();
    tap.write(&[header, frame].concat()).unwrap();
    eventually("the frame arrives", || fast_bytes() >= wanted || fabric.slow_frames() != slow_frames);
    fast_bytes() >= wanted
}

/// Builds a virtio-net header for GSO segments of the given size.
pub(super) fn segments(kind: u8, size: u16, checksum_at: u8) -> [u8; 10] {
    let [low, high] = size.to_le_bytes();
    [vnet_hdr::F_NEEDS_CSUM, kind, 0, 0, low, high, 34, 0, checksum_at, 0]
}

#[test]
fn segments_and_tags_are_checked() {
    let tcp = [&[0, 1, 0, 80, 0, 0, 0, 1, 0, 0, 0, 1, 0x50, 0x10, 1, 0, 0, 0, 0, 0][..], &[0; 6000]].concat();
    let udp = |bytes: usize| {
        let [high, low] = (bytes as u16 + 8).to_be_bytes();
        [&[0, 1, 0, 53, high, low, 0, 0][..], &vec![0; bytes]].concat()
    };
    let tcp_segments = |size| segments(vnet_hdr::GSO_TCPV4, size, 16);
    let udp_segments = |size| segments(vnet_hdr::GSO_UDP_L4, size, 6);
    // TAPs support UDP segmentation offload since Linux 6.2.
    let tap = Tap::open(&NetNs::create().unwrap(), "x0", TapConfig::default()).unwrap();
    let has_datagrams = tap.granted().uso();
    assert!(is_fast(&pair(None), tcp_segments(1460), &[], TCP, &tcp));
    assert!(!has_datagrams || is_fast(&pair(None), udp_segments(1472), &[], UDP, &udp(6000)));
    assert!(is_fast(&pair(None), tcp_segments(8), &[], TCP, &tcp));
    assert!(!has_datagrams || is_fast(&pair(None), udp_segments(1), &[], UDP, &udp(64)));

    // Newer kernels raise a segment size of 4 to 8, so this frame is long enough to have too many segments with either size.
    let long = [&tcp[..], &[0; 12_000]].concat();
    for (check, vnet, tag, protocol, payload) in [
        (Check::Segments, tcp_segments(1461), &[][..], TCP, &tcp),
        (Check::Segments, udp_segments(1473), &[], UDP, &udp(6000)),
        (Check::SegmentCount, tcp_segments(4), &[], TCP, &long),
        (Check::Tag, [0; 10], &[0x81, 0, 0, 5], UDP, &ports(53)),
    ] {
        if vnet[1] == vnet_hdr::GSO_UDP_L4 && !has_datagrams {
            continue;
        }
        assert!(!is_fast(&pair(None), vnet, tag, protocol, payload), "{check:?}");
        assert!(is_fast(&pair(Some(check)), vnet, tag, protocol, payload), "without {check:?}");
    }
}
