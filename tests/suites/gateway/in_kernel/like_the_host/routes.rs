//! Changes to the host's routes and interfaces.

use std::net::{IpAddr, SocketAddr, TcpListener};

use vswitch_tests::Host;
use vswitch_tests::netns::inside;
use vswitch_tests::outside::{ROUTER, SERVER};
use vswitch_tests::wait::{eventually, wait_until};

use super::super::{exchange_some, path_to, reason_to, site};
use super::New::{Fails, Hangs, Works};
use super::Open::{Flows, OnlyReceives, OnlySends};
use super::{Attempt, Case, Comparison, start_connecting, wait_for_info};
use crate::gateway::clients_in_kernel::add_second_way;
use crate::gateway::datagrams_in_kernel::counted;
use crate::gateway::load::repeated;
use crate::gateway::site::{Site, connect, exchange, patient};

const PASSES: Case =
    Case { change: "", undo: "", open: Flows, outbound: Works, inbound: Works, reasons: &[""] };

const NO_ROUTE: Case =
    Case { open: OnlyReceives, outbound: Fails, inbound: Hangs, reasons: &["route"], ..PASSES };

/// Adds a second link, `w1`, between the host and the router, with IPv4 and IPv6. Disables reverse path filtering on both.
fn add_second_link(site: &Site) {
    add_second_way(site);
    site.lab.sh("ip address add 2001:db8:3::2/64 dev w1 nodad");
    site.outside.router().sh("ip address add 2001:db8:3::1/64 dev second nodad");
    for host in [&*site.lab, site.outside.router()] {
        host.sh("for file in /proc/sys/net/ipv4/conf/*/rp_filter; do echo 0 > $file; done");
    }
}

#[test]
fn a_blackhole_route_to_a_neighbor_stops_connections() {
    let site = site();
    let router = site.outside.router().path("/proc/1/ns/net");
    site.lab.sh("for file in /proc/sys/net/ipv4/conf/*/rp_filter; do echo 0 > $file; done");
    // Add static neighbor entries, because the blackhole route keeps the host from answering the router's ARP and ND requests.
    let mac = site.lab.sh("cat /sys/class/net/w0/address");
    for own in vswitch_tests::outside::address(0) {
        site.outside.router().sh(&format!("ip neigh replace {own} dev lan nud permanent lladdr {mac}"));
    }
    Comparison::with(site, router, &ROUTER).run(&[
        Case {
            change: "ip route add blackhole 198.51.100.1; ip route add blackhole 2001:db8:1::1",
            undo: "ip route del blackhole 198.51.100.1; ip route del blackhole 2001:db8:1::1",
            ..NO_ROUTE
        },
        Case {
            change: "ip rule add pref 9 to 198.51.100.1 prohibit; ip -6 rule add pref 9 to 2001:db8:1::1 prohibit",
            undo: "ip rule del pref 9; ip -6 rule del pref 9",
            ..NO_ROUTE
        },
    ]);
}

#[test]
fn connections_follow_a_vpn() {
    let comparison = Comparison::new();
    comparison.site.lab.sh("for file in /proc/sys/net/ipv4/conf/*/rp_filter; do echo 0 > $file; done
        ip tuntap add dev vpn0 mode tun; ip link set vpn0 up");
    let into_vpn = Case { open: OnlyReceives, outbound: Hangs, inbound: Hangs, ..PASSES };
    comparison.run(&[
        Case {
            change: "ip route add 203.0.113.0/24 dev vpn0; ip route add 2001:db8:2::/64 dev vpn0",
            undo: "ip route del 203.0.113.0/24; ip route del 2001:db8:2::/64",
            reasons: &["interface vpn0"],
            ..into_vpn
        },
        // These are the routing rules that wg-quick sets up.
        Case {
            change: "for ip in -4 -6; do ip $ip route add default dev vpn0 table 7
                ip $ip rule add pref 8 table main suppress_prefixlength 0; ip $ip rule add pref 9 not fwmark 7 table 7; done",
            undo: "for ip in -4 -6; do ip $ip rule del pref 9; ip $ip rule del pref 8; done",
            reasons: &["ip rule"],
            ..into_vpn
        },
    ]);
}

#[test]
fn connections_follow_the_default_route_to_an_unused_link() {
    let comparison = Comparison::new();
    add_second_link(&comparison.site);
    let pairs = comparison.offloaded_pairs();
    comparison
        .site
        .lab
        .sh("ip route replace default via 192.0.2.1; ip -6 route replace default via 2001:db8:3::1");
    comparison.site.outside.router().sh("nft 'table inet t { chain c { type filter hook forward priority 0;
        iifname lan meta l4proto tcp drop; }; }'");
    // The remote end's packets still arrive on the first link.
    pairs.into_iter().for_each(super::Pair::finish);
    comparison.attempts().into_iter().for_each(|attempt| attempt.accept().finish());
}

#[test]
fn a_rule_for_udp_does_not_concern_tcp() {
    Comparison::new().run(&[Case {
        change: "ip route add default via 198.51.100.1 table 7; ip rule add ipproto udp table 7",
        undo: "true",
        ..PASSES
    }]);
}

#[test]
fn the_reverse_path_filter_applies() {
    let site = site();
    add_second_link(&site);
    let netns = site.outside.netns();
    Comparison::with(site, netns, &SERVER[..1]).run(&[Case {
        change: "echo 1 > /proc/sys/net/ipv4/conf/w0/rp_filter; ip route add 203.0.113.80 via 192.0.2.1",
        undo: "echo 0 > /proc/sys/net/ipv4/conf/w0/rp_filter",
        open: OnlySends,
        inbound: Hangs,
        reasons: &["", "kernel was not ready"],
        ..PASSES
    }]);
}

#[test]
fn connections_work_over_several_next_hops() {
    let comparison = Comparison::new();
    let site = &comparison.site;
    add_second_link(site);
    comparison.run(&[Case {
        change: "ip route replace default nexthop via 198.51.100.1 nexthop via 192.0.2.1
            ip -6 route replace default nexthop via 2001:db8:1::1 nexthop via 2001:db8:3::1",
        undo: "true",
        reasons: &["route"],
        ..PASSES
    }]);
    wait_for_info(site, "the IPv6 default route has several next hops");
    for _ in 0..20 {
        for pair in comparison.attempts().into_iter().map(Attempt::accept) {
            exchange_some(&pair.near, &pair.far);
        }
    }
}

#[test]
fn a_mark_leads_to_a_second_router_on_the_same_link() {
    let comparison = Comparison::new();
    let site = &comparison.site;
    site.outside.router().sh("ip link add other link lan address 02:00:00:00:00:02 up type macvlan
        ip address add 198.51.100.2/32 dev other
        for file in /proc/sys/net/ipv4/conf/*/rp_filter; do echo 0 > $file; done");
    site.lab.sh("for router in 198.51.100.2 2001:db8:1::2; do
            ip neigh add $router dev w0 lladdr 02:00:00:00:00:02; ip route add default via $router table 7
        done
        ip rule add pref 9 fwmark 7 table 7; ip -6 rule add pref 9 fwmark 7 table 7");
    let pairs = comparison.offloaded_pairs();
    site.lab.sh("nft 'table inet t { chain c { type route hook output priority mangle; meta l4proto tcp meta mark set 7; }; }'");
    site.outside.router().sh("nft 'table inet t { chain c { type filter hook forward priority 0;
        iifname lan meta l4proto tcp drop; }; }'");
    wait_for_info(site, "sockets: nftables rule inet t c handle 2 uses meta set");
    pairs.into_iter().for_each(super::Pair::finish);
    comparison.attempts().into_iter().for_each(|attempt| attempt.accept().finish());
}

/// Simulates a cloud machine with two interfaces, each of which accepts only its own address.
#[test]
fn clients_of_a_second_address_are_answered_by_its_own_table() {
    let site = site();
    add_second_link(&site);
    site.lab.sh("ip link set w0 mtu 1460; ip link set w1 mtu 1460
        ip route add default via 192.0.2.1 table 2; ip rule add pref 9 from 192.0.2.2 table 2");
    site.outside.router().sh("nft 'table ip t { chain c { type filter hook forward priority 0;
        iifname lan ip saddr 192.0.2.2 drop; }; }'");
    site.run("web", &["--net=net", "-p", "8080:80"]);
    wait_for_info(&site, "ip rule 9 selects table 2");
    for port in [8081, 8080] {
        let refused = site.outside.dial(([192, 0, 2, 2], port).into()).unwrap_err();
        assert_eq!(refused.kind(), std::io::ErrorKind::ConnectionRefused, "{port}");
    }
    let own = inside(&site.netns(), || TcpListener::bind("0.0.0.0:8081")).unwrap();
    for (listener, port) in [(own, 8081), (site.listen("web", ([0; 4], 80)), 8080)] {
        for host in [[192, 0, 2, 2], [198, 51, 100, 10], [192, 0, 2, 2]] {
            let client = patient(site.outside.dial((host, port).into()).unwrap());
            exchange(&client, &patient(listener.accept().unwrap().0), 300_000);
        }
    }
}

#[test]
fn connections_pass_a_download_shaper() {
    let comparison = Comparison::new();
    comparison.site.lab.sh("ip link add shaper up type ifb");
    comparison.run(&[Case {
        // The daemon may add its own qdisc again in between.
        change: "until tc qdisc add dev w0 handle ffff: ingress; do tc qdisc del dev w0 clsact; done
            tc filter add dev w0 parent ffff: prio 1 u32 match u32 0 0 action mirred egress redirect dev shaper",
        undo: "true",
        reasons: &["tc filter"],
        ..PASSES
    }]);
    wait_for_info(&comparison.site, "w0 has another program's ingress tc filter");
}

#[test]
fn the_daemon_restores_its_own_interface() {
    let comparison = Comparison::new();
    comparison.site.lab.sh("ip netns add elsewhere");
    comparison.run(
        &["ip link set vswitch0 down", "ip link del vswitch0", "ip link set vswitch0 netns elsewhere"]
            .map(|change| Case { change, undo: "true", ..PASSES }),
    );
}

/// The router hashes the flow label to choose between two servers with the same address.
#[test]
fn a_connection_to_an_anycast_address_stays_with_its_server() {
    let (site, second) = (site(), Host::new());
    let anycast: SocketAddr = "[2001:db8:9::1]:7000".parse().unwrap();
    let (router, own) = (site.outside.router().pid().to_string(), second.pid().to_string());
    let cable =
        ["link", "add", "second", "netns", &router, "type", "veth", "peer", "name", "w0", "netns", &own];
    assert!(std::process::Command::new("ip").args(cable).status().unwrap().success());
    site.outside.router().sh("ip link set second up; ip address add 2001:db8:4::1/64 dev second nodad
        ip route add 2001:db8:9::1 nexthop via 2001:db8:2::50 nexthop via 2001:db8:4::2");
    second.sh("ip link set w0 up; ip address add 2001:db8:4::2/64 dev w0 nodad; ip route add default via 2001:db8:4::1");
    let listeners = [site.outside.distant(), &second].map(|server| {
        server.sh("ip address add 2001:db8:9::1 dev lo nodad");
        let listener = inside(&server.path("/proc/1/ns/net"), || TcpListener::bind(anycast)).unwrap();
        listener.set_nonblocking(true).unwrap();
        listener
    });
    let mut served = [0; 2];
    let mut open = |netns: &std::path::Path| {
        let client = connect(netns, anycast).unwrap();
        let accept = || (0..2).find_map(|index| Some((index, listeners[index].accept().ok()?.0)));
        let (index, server) =
            eventually("a server accepts it", || accept().ok_or(anyhow::anyhow!("no client")));
        served[index] += 1;
        let server = patient(server);
        exchange_some(&client, &server);
        (client, server)
    };
    let subjects = [site.netns(), site.lab.netns("c")];
    // Linux picks a new flow label when it retransmits, which breaks the host's own connections to such an address, too.
    for netns in &subjects {
        inside(netns, || std::fs::write("/proc/sys/net/core/txrehash", "0")).unwrap();
    }
    let pairs: Vec<_> = subjects.iter().flat_map(|netns| [netns; 40]).map(|netns| open(netns)).collect();
    assert!(served.iter().all(|count| *count > 0), "{served:?}");
    assert_eq!(path_to(&site, anycast), "kernel");
    // The probes that follow a firewall change must carry the same flow label.
    site.lab.sh("nft 'table ip6 t { chain c { type filter hook output priority 0; tcp dport 7000 counter; tcp dport 9 drop; }; }'");
    wait_until("they are probed", || counted(&site, "ip6 t c"), |count| *count >= 40);
    pairs.iter().for_each(|(client, server)| exchange_some(client, server));
}

#[test]
fn connections_to_dead_neighbors_delay_no_other_container() {
    let site = site();
    site.lab.ok(&["network", "create", "other"]);
    site.run("monitor", &["--net=other"]);
    site.lab.sh("ip address add 198.18.0.1/22 dev w0; echo 30 > /proc/sys/net/ipv4/neigh/w0/mcast_solicit");
    let dead = |index: u16| {
        SocketAddr::new(IpAddr::from([198, 18, 1 + (index / 200) as u8, 1 + (index % 200) as u8]), 80)
    };
    let monitor = site.lab.netns("monitor");
    let _attempts: Vec<_> = (0..400).map(|index| start_connecting(&monitor, dead(index)).unwrap()).collect();
    let netns = site.lab.netns("c");
    let before = repeated(&netns);
    let (inner, outer) = site.pair("c", SERVER[0]);
    exchange_some(&inner, &outer);
    assert_eq!((repeated(&netns), reason_to(&site, outer.local_addr().unwrap())), (before, String::new()));
}
