//! A container that gives up many connection attempts, as a BitTorrent client does.

vswitch_needs::needs!(Root);

use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::ensure;
use vswitch_datapath::forward::DropReason;
use vswitch_tests::ctl::assert_says;
use vswitch_tests::netns::inside;
use vswitch_tests::outside::{SERVER, SILENT};
use vswitch_tests::wait::{eventually, wait_until};

use super::crowds::begin;
use super::in_kernel::{self, flows};
use super::site::{Site, exchange};

/// Maximum number of a container's connections that wait for a reply.
const ATTEMPTS_MAX: usize = 1024;

/// Returns the path of each attempt to reach a silent peer.
fn attempts(site: &Site) -> Vec<String> {
    let is_silent = |remote: SocketAddr| remote.ip() == SILENT[0];
    flows(site).into_iter().filter(|flow| flow.remote.is_some_and(is_silent)).map(|flow| flow.path).collect()
}

/// Abandons attempts until a limit is reached, and checks that a live server is then reachable. Returns the paths of the attempts.
fn abandon_and_connect(site: &Site) -> Vec<String> {
    // The host must not give up before the test does.
    site.lab.sh("echo 10 >/proc/sys/net/ipv4/tcp_syn_retries");
    let netns = site.lab.netns("c");
    let (inner, outer) = site.pair("c", SERVER[0]);

    let mut ports = 1024..;
    let abandon_some = || {
        let peers: Vec<SocketAddr> = ports.by_ref().take(128).map(|port| (SILENT[0], port).into()).collect();
        inside(&netns, || peers.iter().for_each(|peer| drop(begin(*peer))));
        site.dropped("egress_flows") + site.lab.stats().gateway.displaced_flows
    };
    wait_until("the limit is reached", abandon_some, |refused_or_evicted| *refused_or_evicted > 0);
    let paths = attempts(site);

    let listener = site.outside.listen((SERVER[0], 0));
    let server = listener.local_addr().unwrap();
    eventually("the live server is reachable", || {
        let connected = inside(&netns, || TcpStream::connect_timeout(&server, Duration::from_millis(200)));
        ensure!(connected.is_ok(), "{connected:?}");
        Ok(())
    });

    assert!(site.lab.stats().gateway.displaced_flows > 0);
    assert!(attempts(site).len() > paths.len() / 2, "attempts are evicted only when their space is needed");
    // The oldest connection is established, so it was not evicted.
    exchange(&inner, &outer, 1000);
    paths
}

#[test]
fn abandoned_proxied_attempts_make_room() {
    let site = Site::with(&["--gateway=sockets"]);
    site.run("c", &["--net=net"]);
    assert_eq!(abandon_and_connect(&site), ["socket"; ATTEMPTS_MAX]);
    assert_says(DropReason::EgressFlows.remedy(), &["1,024 pending connections, are fixed"]);
}

#[test]
fn abandoned_offloaded_attempts_make_room() {
    assert_eq!(abandon_and_connect(&in_kernel::site()), ["kernel"; ATTEMPTS_MAX]);
}

#[test]
fn abandoned_attempts_make_room_when_file_descriptors_are_scarce() {
    let mut site = Site::with(&["--gateway=sockets", "--workers=1"]);
    site.lab.term();
    site.lab.limit_descriptors(1024);
    site.lab.start();
    site.run("c", &["--net=net"]);
    assert!(abandon_and_connect(&site).len() < ATTEMPTS_MAX);
}
