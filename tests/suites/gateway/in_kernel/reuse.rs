//! New connections that reuse the addresses and ports, or the socket, of a closed connection.

use std::io::{Read, Write};
use std::{fs, thread};

use vswitch_proto::api::Flow;
use vswitch_tests::netns::inside;
use vswitch_tests::outside::SERVER;
use vswitch_tests::wait::wait_until;

use super::{connect_from, connect_within, exchange_some, flows, forge, path_to, site, wait_until_ready};
use crate::gateway::load::repeated;
use crate::gateway::site::{Site, patient, reset};

/// Maximum number of flows for a single container, which is a quarter of the daemon's file descriptors.
const FLOWS: u16 = 128;

/// Like [`site`], but with a low limit on flows.
fn small_site() -> Site {
    let mut site = Site::with(&["--workers=1", "--gateway=auto"]);
    site.lab.term();
    site.lab.limit_descriptors((4 * FLOWS).into());
    site.lab.start();
    site.run("c", &["--net=net"]);
    // The tests pick source ports below this range, so that they cannot collide with the container's closed connections.
    let set_range = || fs::write("/proc/sys/net/ipv4/ip_local_port_range", "50000 60000");
    inside(&site.lab.netns("c"), set_range).expect("root may set it");
    wait_until_ready(&site);
    site
}

/// Each port is reused right after its previous connection was evicted, before the cleanup has finished.
#[test]
fn ends_are_used_again_just_after_their_connection_has_given_way() {
    const PORTS: u16 = FLOWS + 2;
    const CONNECTIONS: u16 = 1500;
    let site = small_site();
    let netns = site.lab.netns("c");
    let listener = site.outside.listen((SERVER[0], 0));
    let to = listener.local_addr().unwrap();
    let before = site.lab.stats().gateway.translated_flows;
    let mut with_own_port = 0;
    for number in 0..CONNECTIONS {
        let port = 40_000 + number % PORTS;
        let mut inner = connect_within(&netns, port, to);
        let (outer, from) = listener.accept().unwrap();
        with_own_port += u16::from(from.port() == port);
        inner.write_all(&number.to_be_bytes()).unwrap();
        let mut outer = patient(outer);
        let mut seen = [0; 2];
        outer.read_exact(&mut seen).unwrap();
        assert_eq!(seen, number.to_be_bytes());
        reset(inner);
        assert!(outer.read(&mut seen).is_err(), "the reset arrives");
    }
    assert_eq!(repeated(&netns), 0);
    // A connection is proxied through a socket if it arrives at the very moment that its predecessor is being cleaned up.
    let translated = site.lab.stats().gateway.translated_flows - before;
    let most = CONNECTIONS - 40;
    assert!(translated >= most.into() && with_own_port >= most, "{translated}, {with_own_port}");
}

/// A container may not have more flows than remain free for the others, so many closed connections must be evicted at once.
#[test]
fn closed_connections_make_room_after_another_container_has_taken_some() {
    let site = small_site();
    site.run("d", &["--net=net"]);
    let [c, d] = ["c", "d"].map(|name| site.lab.netns(name));
    let listener = site.outside.listen((SERVER[0], 0));
    let to = listener.local_addr().unwrap();
    let open = |netns, port| (connect_within(netns, port, to), listener.accept().unwrap());
    (0..FLOWS - 8).for_each(|number| reset(open(&c, 40_000 + number).0));
    let _others: Vec<_> = (0..FLOWS / 2).map(|number| open(&d, 41_000 + number)).collect();
    let _next = open(&c, 42_000);
    assert_eq!((repeated(&c), site.dropped("egress_flows")), (0, 0));
}

/// The daemon treats a packet on a connection's host socket as a sign that replies bypass the eBPF programs.
#[test]
fn a_packet_for_the_last_connection_of_a_socket_does_not_count_against_the_next_one() {
    const PORT: u16 = 43_210;
    const SYN: u8 = 2;
    let site = site();
    let netns = site.lab.netns("c");
    let listener = site.outside.listen((SERVER[0], 0));
    let to = listener.local_addr().unwrap();
    let first = connect_from(&site, PORT, to);
    let (outer, from) = listener.accept().unwrap();
    exchange_some(&first, &patient(outer.try_clone().unwrap()));
    reset(first);
    let is_open = |flow: &Flow| flow.remote == Some(to) && flow.state != "closed";
    wait_until("the connection is over", || flows(&site), |flows| !flows.iter().any(is_open));
    forge(&site, [to, from], 0, SYN);

    // The next connection gets no reply for a while.
    site.outside.set_cut(true);
    let before = repeated(&netns);
    thread::scope(|scope| {
        let waiting = scope.spawn(|| connect_within(&netns, PORT, to));
        wait_until("the first packet is sent again", || repeated(&netns), |count| *count > before);
        site.outside.set_cut(false);
        let inner = waiting.join().unwrap();
        exchange_some(&inner, &patient(listener.accept().unwrap().0));
        assert_eq!(path_to(&site, to), "kernel");
    });
}
