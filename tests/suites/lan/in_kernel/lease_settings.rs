//! Routes and search domains from DHCP leases, compared with those that dhclient configures.

use std::collections::BTreeSet;

use vswitch_tests::Lab;
use vswitch_tests::ctl::assert_says;
use vswitch_tests::dhcp::{self, Program, Server};
use vswitch_tests::docker::Docker;
use vswitch_tests::lan::Lan;
use vswitch_tests::wait::wait_until;

use super::servers::without_server;
use super::{RANGE, create, pod};

const RANGE_OF_SERVER: &str = "10.8.0.100,10.8.0.149";
const SHOW: &str = "ip -4 route; grep ^search /etc/resolv.conf";

/// A default gateway behind an on-link route, and routes that the kernel refuses: unreachable, repeated, and to the own subnet.
const ODD_ROUTES: &str = "dhcp-option=121,10.7.0.0/24,0.0.0.0,0.0.0.0/0,10.7.0.1,10.20.0.0/16,10.8.0.7,10.20.0.0/16,10.8.0.8,\
                          10.21.0.0/16,10.6.0.1,10.22.0.0/16,10.8.0.255,10.8.0.0/24,0.0.0.0";

/// Returns the lines that [`SHOW`] prints, without interface names, metrics and the final dots of domains.
fn normalized(shown: &str) -> BTreeSet<String> {
    let line =
        |line: &str| line.split(" dev ").next().unwrap().replace(". ", " ").trim_end_matches('.').into();
    shown.lines().map(line).collect()
}

fn assert_like_dhclient(program: Program, options: &str, sample: &str) {
    if !dhcp::is_available() {
        return;
    }
    let mut lan = without_server();
    let server = Server::with_options(lan.router(), program, 100, options);
    let reference = lan.plug(5);
    dhcp::configure_with_dhclient(&reference);
    let expected = normalized(&reference.sh(SHOW));
    assert!(expected.contains(sample), "{expected:?}");
    let check = |lab: &Lab| {
        for container in ["fixed", "a"] {
            assert_eq!(normalized(&lab.exec_ok(container, &["sh", "-c", SHOW])), expected, "{container}");
        }
    };
    let lab = lan.host(0);
    create(lab, &["-o", "parent=u0", "lan"]);
    lab.run_idle("fixed", &["--net=lan", "--ip=10.8.0.53", "--dns=10.8.0.9"]);
    lab.run_idle("a", &["--net=lan"]);
    let pod = pod(lab, "pod");
    pod.does(lab, "ADD");
    assert!(
        normalized(&pod.run(lab, "ip -4 route"))
            .iter()
            .eq(expected.iter().filter(|line| !line.starts_with("search")))
    );
    check(lab);
    lab.ok(&["verify"]);

    drop(server);
    lan.cluster.labs[0].kill9();
    lan.cluster.labs[0].start();
    check(lan.host(0));
    lan.host(0).ok(&["restart", "-t", "0", "fixed", "a"]);
    check(lan.host(0));
}

#[test]
fn a_lease_without_a_router_gives_no_default_route() {
    let options = "no-ping\ndhcp-option=3\ndhcp-option=121,10.20.0.0/16,10.8.0.7\ndhcp-option=15,home.test";
    assert_like_dhclient(Program::Dnsmasq, options, "10.20.0.0/16 via 10.8.0.7");
}

#[test]
fn classless_routes_replace_the_router() {
    let options =
        format!("no-ping\n{ODD_ROUTES}\ndhcp-option=15,home.test\ndhcp-option=119,a.lab.test,b.lab.test");
    assert_like_dhclient(Program::Dnsmasq, &options, "default via 10.7.0.1");
}

#[test]
fn a_long_list_of_routes_arrives_whole() {
    let routes: String = (0..50).map(|n| format!("180a14{n:02x}0a080007")).collect();
    let options = format!(
        r#", {{"code": 121, "csv-format": false, "data": "{routes}0000000000"}}, {{"code": 119, "data": "a.test, b.test"}}"#
    );
    assert_like_dhclient(Program::Kea, &options, "10.20.49.0/24 via 10.8.0.7");
}

#[test]
fn the_settings_of_the_user_and_the_router_of_the_host_override_the_lease() {
    let mut lan = without_server();
    let given =
        [RANGE[0], "--ipam-driver=dhcp", "--gateway=10.8.0.9", "--opt=vswitch.route=10.20.0.0/16=10.8.0.10"];
    for (option, arguments, expected) in [
        (ODD_ROUTES, &given[..], "10.7.0.0/24\n10.20.0.0/16 via 10.8.0.10\ndefault via 10.8.0.9"),
        ("dhcp-option=3,10.8.0.7", &[], "default via 10.8.0.254"),
    ] {
        lan.serve_with(RANGE_OF_SERVER, &[&format!("--{option}"), "--domain=home.test"]);
        let lab = lan.host(0);
        create(lab, &[arguments, &["-o", "parent=u0", "lan"]].concat());
        let shown = lab.ok(&["run", "--rm", "--net=lan", "--dns-search=own.test", "--", "sh", "-c", SHOW]);
        assert_eq!(normalized(&shown), normalized(&format!("{expected}\n10.8.0.0/24\nsearch own.test")));
        lab.ok_again(&["network", "rm", "lan"]);
    }
}

#[test]
fn a_leased_route_cannot_divert_the_traffic_of_another_network() {
    let mut lan = without_server();
    let routes = "--dhcp-option=121,10.30.0.0/25,10.8.0.7,10.30.0.128/25,0.0.0.0,10.30.0.0/16,10.8.0.7";
    lan.serve_with(RANGE_OF_SERVER, &[routes]);
    let lab = lan.host(0);
    lab.ok(&["network", "create", "--internal", "--subnet=10.30.0.0/24", "private"]);
    create(lab, &["-o", "parent=u0", "lan"]);
    lab.run_idle("a", &["--net=lan"]);
    lab.ok(&["network", "connect", "private", "a"]);
    let routes = normalized(&lab.exec_ok("a", &["ip", "-4", "route", "show", "root", "10.30.0.0/16"]));
    assert_eq!(routes, normalized("10.30.0.0/24\n10.30.0.0/16 via 10.8.0.7"));
}

#[test]
fn containers_get_the_leased_routes_and_the_mtu_of_the_parent_with_docker() {
    let mut lan = Lan::new();
    let docker = Docker::beside(Lab::with(lan.plug(0), &["--docker-plugin"]));
    docker.does(&[
        "network",
        "create",
        "-d",
        "vswitch",
        "--ipam-driver=null",
        "-o",
        "parent=u0",
        "-o",
        "vswitch.dhcp=on",
        "lan",
    ]);
    docker.starts("web", &["--net=lan"]);
    for (option, mtu, expected) in [
        ("dhcp-option=3", "1400", "10.8.0.0/24"),
        (ODD_ROUTES, "1500", "10.8.0.0/24\n10.7.0.0/24\n10.20.0.0/16 via 10.8.0.7\ndefault via 10.7.0.1"),
    ] {
        lan.serve_with(RANGE_OF_SERVER, &[&format!("--{option}"), "--dhcp-authoritative"]);
        docker.sh(&format!("ip link set u0 mtu {mtu}"));
        let read_mtu = || docker.within("web", &["cat", "/sys/class/net/eth0/mtu"]);
        wait_until("the running container follows", read_mtu, |found| found.trim() == mtu);
        docker.does(&["restart", "-t", "0", "web"]);
        assert_says(&read_mtu(), &[mtu]);
        assert_eq!(normalized(&docker.within("web", &["ip", "route"])), normalized(expected));
    }
    docker.does(&["network", "create", "-d", "vswitch", "--subnet=10.20.1.0/24", "overlapped"]);
    docker.does(&["restart", "-t", "0", "web"]);
    docker.does(&["network", "connect", "overlapped", "web"]);
    docker.does(&["rm", "-f", "web"]);
}
