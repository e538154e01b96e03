//! UDP and ICMP between containers and external hosts.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, UdpSocket};

use anyhow::ensure;
use vswitch_tests::ctl::assert_says;
use vswitch_tests::outside::{OTHER_SERVER, ROUTER, SERVER, address};
use vswitch_tests::pattern::Pattern;
use vswitch_tests::wait::{DEADLINE, eventually};

use super::site::{GATEWAY, Site};

/// Returns the wildcard socket address for the IP version of `like`.
pub fn any(like: IpAddr) -> SocketAddr {
    let text = if like.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    text.parse().expect("it is an address")
}

/// Creates a UDP socket with a read timeout on the external host.
fn far(site: &Site, at: IpAddr) -> (UdpSocket, SocketAddr) {
    let socket = site.outside.bind((at, 0));
    socket.set_read_timeout(Some(DEADLINE)).expect("it is not zero");
    let bound = socket.local_addr().expect("it is bound");
    (socket, bound)
}

#[test]
fn datagrams_of_every_size_arrive_whole_or_in_fragments() {
    let site = Site::new();
    for server in SERVER {
        let (far, to) = far(&site, server);
        let near = site.bind("c", any(server));
        let (mut pattern, mut data, mut buffer) = (Pattern(3), vec![0; 65_535], vec![0; 65_535]);
        let largest = if server.is_ipv4() { 65_507 } else { 65_527 };
        for size in (0..=1472).step_by(61).chain([1472, 1473, 2000, 8192, 30_000, 65_000, largest]) {
            pattern.fill(&mut data[..size]);
            near.send_to(&data[..size], to).unwrap_or_else(|e| panic!("{size}: {e}"));
            let (bytes, from) = far.recv_from(&mut buffer).unwrap_or_else(|e| panic!("{size} is lost: {e}"));
            assert!(buffer[..bytes] == data[..size], "{size} has changed");
            assert!(address(0).contains(&from.ip()), "{from}");
            far.send_to(&buffer[..bytes], from).unwrap_or_else(|e| panic!("{size}: {e}"));
            let (bytes, from) =
                near.recv_from(&mut buffer).unwrap_or_else(|e| panic!("{size} is lost on its way back: {e}"));
            assert!(from == to && buffer[..bytes] == data[..size], "{size} has changed on its way back");
        }
    }
}

/// STUN (RFC 8489) only works if all peers see the same source address and port.
#[test]
fn all_peers_see_the_same_source() {
    let site = Site::new();
    for (server, other) in SERVER.into_iter().zip(OTHER_SERVER) {
        let near = site.bind("c", any(server));
        let peers = [far(&site, server), far(&site, server), far(&site, other)];
        let mut buffer = [0; 100];
        let mut sources = Vec::new();
        for (peer, to) in &peers {
            near.send_to(b"who am I", to).unwrap();
            sources.push(peer.recv_from(&mut buffer).unwrap().1);
        }
        assert!(sources.iter().all(|source| *source == sources[0]), "{sources:?}");
        for (peer, to) in peers.iter().rev() {
            peer.send_to(b"you", sources[0]).unwrap();
            assert_eq!(near.recv_from(&mut buffer).unwrap(), (3, *to));
        }
        // A second socket in the container gets a different host port.
        let second = site.bind("c", any(server));
        second.send_to(b"who am I", peers[0].1).unwrap();
        assert_ne!(peers[0].0.recv_from(&mut buffer).unwrap().1, sources[0]);
        // A closed port is reported.
        second.connect((server, 9)).unwrap();
        second.send(b"is anybody there").unwrap();
        assert_eq!(second.recv(&mut buffer).unwrap_err().kind(), ErrorKind::ConnectionRefused, "{server}");
    }
}

#[test]
fn pings_leave_and_come_back_and_a_trace_begins_with_the_gateway() {
    let site = Site::new();
    for to in [SERVER, OTHER_SERVER, ROUTER].concat() {
        for size in ["56", "1400", "5000"] {
            let to = to.to_string();
            let command = ["busybox", "ping", "-c", "3", "-i", "0.1", "-W", "20", "-s", size, &to];
            assert_says(&site.lab.exec_ok("c", &command), &["3 packets transmitted, 3 packets received"]);
        }
    }
    for (index, command) in [&["traceroute"][..], &["traceroute6"], &["traceroute", "-I"]].iter().enumerate()
    {
        let (server, gateway) = (SERVER[index % 2].to_string(), GATEWAY[index % 2]);
        let trace = [&["busybox"], *command, &["-n", "-q", "3", "-w", "5", "-m", "5", &server]].concat();
        eventually("the trace is complete", || {
            let output = site.lab.exec_ok("c", &trace);
            let hops: Vec<&str> = output.lines().skip(1).collect();
            let names = |hop: &str, ip: &str| hop.split_whitespace().any(|word| word == ip);
            ensure!(names(hops[0], gateway), "{output}");
            ensure!(hops.last().is_some_and(|last| names(last, &server)), "{output}");
            Ok(())
        });
    }
}
