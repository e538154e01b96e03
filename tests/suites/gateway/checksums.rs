//! Networks with `vswitch.checksums=on`, for programs that read raw frames, such as software routers.

use std::net::IpAddr;

use vswitch_tests::capture::{GOOD, dissect};
use vswitch_tests::outside::SERVER;
use vswitch_tests::packet::Packet;
use vswitch_tests::wait::DEADLINE;

use super::site::{Site, connect, exchange, patient};

/// Maximum frame length on an interface with an MTU of 1500.
const FRAME_BYTES_MAX: usize = 1514;

/// Checks that all frames to container `a` have complete checksums, whoever sent them.
fn frames_are_complete(arguments: &[&str]) {
    let site = Site::with(arguments);
    let subnets = ["--ipv6", "--subnet=10.4.0.0/24", "--subnet=fd04::/64"];
    site.lab.ok(&[&["network", "create", "-o", "vswitch.checksums=on"], &subnets[..], &["raw"]].concat());
    site.run("a", &["--net=raw", "--ip=10.4.0.7", "--ip6=fd04::7"]);
    site.run("b", &["--net=raw"]);
    let raw = Packet::open(&site.lab.netns("a"), "eth0");
    for (index, own) in ["10.4.0.7", "fd04::7"].into_iter().enumerate() {
        let own: IpAddr = own.parse().unwrap();
        let (inner, outer) = site.pair("a", SERVER[index]);
        exchange(&inner, &outer, 1 << 20);
        let far = site.outside.bind((SERVER[index], 0));
        far.set_read_timeout(Some(DEADLINE)).unwrap();
        let near = site.bind("a", (own, 0));
        near.send_to(b"a question", far.local_addr().unwrap()).unwrap();
        let (_, from) = far.recv_from(&mut [0; 10]).unwrap();
        far.send_to(b"an answer", from).unwrap();
        assert_eq!(near.recv(&mut [0; 100]).unwrap(), 9);
        let listener = site.listen("a", (own, 0));
        let client = connect(&site.lab.netns("b"), listener.local_addr().unwrap()).unwrap();
        exchange(&client, &patient(listener.accept().unwrap().0), 1 << 20);
    }
    let to_a = site.lab.exec_ok("a", &["cat", "/sys/class/net/eth0/address"]);
    let to_a: Vec<u8> = to_a.trim().split(':').map(|byte| u8::from_str_radix(byte, 16).unwrap()).collect();
    let mut frames = raw.drain();
    frames.retain(|frame| frame.starts_with(&to_a));
    let longest = frames.iter().map(Vec::len).max();
    assert!(longest.is_some_and(|bytes| bytes <= FRAME_BYTES_MAX), "{longest:?}");
    let fields = ["ip.checksum.status", "tcp.checksum.status", "udp.checksum.status"];
    let rows = dissect(&frames, &fields);
    for (number, row) in rows.iter().enumerate() {
        assert!(row.iter().flatten().all(|status| status == GOOD), "frame {number}: {row:?}");
    }
    let with_tcp = rows.iter().filter(|row| !row[1].is_empty()).count();
    let with_udp = rows.iter().filter(|row| !row[2].is_empty()).count();
    assert!(with_tcp > 1000 && with_udp >= 2, "{with_tcp} segments and {with_udp} datagrams");
}

#[test]
fn frames_are_complete_where_a_network_asks_for_it() {
    frames_are_complete(&[]);
}

#[test]
fn frames_are_complete_without_a_fast_path() {
    frames_are_complete(&["--ports=tap"]);
}
