//! Recovery from packets that a container's rate limit drops on their way to the gateway.

use std::net::{Shutdown, TcpStream};
use std::thread;
use std::time::Instant;

use vswitch_tests::outside::{SERVER, address};
use vswitch_tests::pattern::Pattern;
use vswitch_tests::wait::DEADLINE;

use super::site::{Site, patient};

/// Returns how many losses the container `c` has recovered from with SACK and without SACK.
fn recoveries(site: &Site) -> [u64; 2] {
    let text = site.lab.exec_ok("c", &["grep", "^TcpExt", "/proc/net/netstat"]);
    let (names, values) = text.split_once('\n').expect("there are two lines");
    ["TCPSackRecovery", "TCPRenoRecovery"].map(|wanted| {
        let found = names.split_whitespace().zip(values.split_whitespace()).find(|(name, _)| *name == wanted);
        found.expect("the kernel has this counter").1.parse().expect("it is a number")
    })
}

/// Sends from the container until it has recovered from a loss. Returns whether it recovered with SACK and whether it recovered
/// without.
fn upload(site: &Site, mut from: &TcpStream, mut to: &TcpStream) -> [bool; 2] {
    let before = recoveries(site);
    let start = Instant::now();
    // A small buffer leaves little to drain at the end.
    rustix::net::sockopt::set_socket_send_buffer_size(from, 128 << 10).expect("it is a socket");
    thread::scope(|scope| {
        let receiving = scope.spawn(move || Pattern(1).receive_to_end(&mut to).expect("it arrives intact"));
        let sending =
            Pattern(1).send_while(&mut from, || start.elapsed() < DEADLINE && recoveries(site) == before);
        from.shutdown(Shutdown::Write).expect("it is connected");
        assert_eq!(sending.expect("it is sent"), receiving.join().expect("it does not panic"));
    });
    let after = recoveries(site);
    [0, 1].map(|index| after[index] > before[index])
}

/// Without SACK, a sender retransmits only one segment per round trip, runs into timeouts, and stays far below its rate limit.
#[test]
fn a_limited_container_repairs_losses_as_it_does_towards_a_neighbour() {
    let site = Site::with(&[]);
    site.run("c", &["--net=net", "--rate=2mbit", "-p", "8080:80"]);
    site.run("neighbour", &["--net=net"]);
    let listener = site.listen("neighbour", (site.address("neighbour", SERVER[0]), 80));
    let inner = site.connect("c", listener.local_addr().unwrap()).unwrap();
    let expected = upload(&site, &inner, &patient(listener.accept().unwrap().0));
    assert_eq!(expected, [true, false]);

    let (inner, outer) = site.pair("c", SERVER[0]);
    assert_eq!(upload(&site, &inner, &outer), expected, "to a server");

    let host = address(0)[1];
    let listener = site.listen("c", (site.address("c", host), 80));
    let client = patient(site.outside.dial((host, 8080).into()).unwrap());
    assert_eq!(upload(&site, &patient(listener.accept().unwrap().0), &client), expected, "to a client");
}
