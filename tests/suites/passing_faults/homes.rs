//! A rented server and the private addresses of its homes, to which another VPN may lead.

use std::net::UdpSocket;

use vswitch_tests::ctl::assert_says;
use vswitch_tests::nat::Router;
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Endpoint, Lab};

use super::site::Network::Secret;
use super::site::{STATEFUL, Site};
use crate::encryption::filter_input;
use crate::home_routers::wait_for_traffic;

/// The address of the first home's node.
const HOME: &str = "192.168.1.10:7946";

/// Creates a server with the dual-stack network `dual`, and the router of a home.
fn server_and_router() -> (Site, Router) {
    let site = Site::new(0);
    site.add_uplink(0);
    let create =
        "network create -d overlay -o encrypted --ipv6 --subnet=10.50.3.0/24 --subnet=fd50:3::/64 dual";
    site.lab(0).ok(&create.split(' ').collect::<Vec<_>>());

    let router = Router::new(&site.cluster, 10, 1, "");
    (site, router)
}

/// Gives the server a route into the first home's LAN, with an MTU that is too small for IPv6 inside a tunnel.
fn add_vpn(server: &Lab, router: &Router) {
    let cable = format!(
        "link add vpn netns {} mtu 1280 type veth peer name vpn netns {} mtu 1280",
        server.pid(),
        router.host.pid()
    );
    assert!(std::process::Command::new("ip").args(cable.split(' ')).status().unwrap().success());
    router.host.sh("ip address add 100.64.0.2/24 dev vpn; ip link set vpn up");
    server.sh("ip address add 100.64.0.1/24 dev vpn; ip link set vpn up; ip route add 192.168.1.0/24 via 100.64.0.2");
}

/// Starts a container in `dual` on the server and on the first home, and returns an IPv6 socket in each.
fn ipv6_sockets(site: &Site, name: &str) -> [UdpSocket; 2] {
    [0, 1].map(|host| Endpoint::run(site.lab(host), &format!("{name}{host}"), "dual").udp(true))
}

/// Restarts the server, and returns once it has probed the nodes behind NAT. The evidence is a node whose firewall has been opened.
fn restart_and_wait_for_probes(site: &mut Site) {
    let witness = site.cluster.labs.len();
    let host = site.cluster.plug(witness);
    filter_input(&host, STATEFUL);
    site.join(host);

    site.restart(0);
    site.cluster.wait_until_settled();

    filter_input(site.lab(witness), "");
    site.wait_for_address(witness, &format!("10.8.0.{}:7946", witness + 1), &[]);
}

/// Follows the manual's steps for a home that has become an ordinary node.
fn put_home_behind_nat(site: &mut Site) {
    filter_input(site.lab(1), "tcp dport 7946 drop;");
    site.wait_for_address(1, "behind NAT", &[]);
    filter_input(site.lab(1), "");

    site.restart(0);
    site.cluster.wait_until_settled();
    wait_for_traffic(&ipv6_sockets(site, "after"), "the change by hand");
    assert_eq!(site.shown_address(0, 1), "behind NAT");
}

#[test]
fn a_server_sends_nothing_to_the_private_addresses_of_its_homes() {
    let (mut site, router) = server_and_router();
    let others = [2, 3].map(|subnet| Router::new(&site.cluster, 10 + usize::from(subnet), subnet, "random"));
    site.join_all([&router, &others[0], &others[1]].map(|router| router.add_host(10)));
    let sockets = ipv6_sockets(&site, "before");
    wait_for_traffic(&sockets, "the start");

    // The leader's last attempt to call a joining node outlasts the join.
    let attempts = || site.lab(0).run(&["ss", "-Htn", "dst", "192.168.0.0/16"]);
    wait_until("the server stops calling", attempts, |shown| shown.code == 0 && shown.stdout.is_empty());

    add_vpn(site.lab(0), &router);
    site.lab(0).sh(
        "nft 'table ip watch { chain out { type filter hook postrouting priority 0; ip daddr 192.168.0.0/16 counter; }; }'",
    );
    restart_and_wait_for_probes(&mut site);

    assert_says(&site.lab(0).run(&["nft", "list", "table", "ip", "watch"]).stdout, &["counter packets 0 "]);
    assert_eq!(site.shown_address(0, 1), "behind NAT");
    wait_for_traffic(&sockets, "the restart");
    wait_for_traffic(&ipv6_sockets(&site, "after"), "the start of new containers");

    // The manual's way to make such a node an ordinary one.
    let home = site.lab(1);
    home.ok(&["rm", "-f", "before1", "after1"]);
    home.ok_again(&["cluster", "leave"]);
    site.cluster.join(1);
    site.wait_for_address(1, HOME, &[]);
}

#[test]
fn a_route_that_is_too_small_for_ipv6_is_named_and_can_be_given_up() {
    let (mut site, router) = server_and_router();
    add_vpn(site.lab(0), &router);
    site.join(router.add_host(10));
    assert_eq!(site.shown_address(0, 1), HOME);
    wait_for_traffic(&[0, 1].map(|host| site.run_replica(host, Secret)), "the start");

    let route = "raise the MTU of the route to 192.168.1.10 through vpn";
    let refusal = site.lab(0).fails(&["run", "-d", "--net=dual", "sleep", "1"], 1);
    assert_says(&refusal, &["an MTU of 1198 bytes", "IPv6", route]);
    wait_until(route, || site.lab(0).ctl(&["doctor"]).stdout, |shown| shown.contains(route));

    put_home_behind_nat(&mut site);
}
