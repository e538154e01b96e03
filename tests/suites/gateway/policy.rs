//! Egress policy: which networks may send outbound traffic, and to which destinations.

use std::io::ErrorKind;
use std::net::IpAddr;

use vswitch_tests::outside::{OTHER_SERVER, SERVER};

use super::site::{GATEWAY, Site};

/// Creates a network, and a container with the same name in it.
fn network(site: &Site, name: &str, options: &[&str]) {
    site.lab.ok(&[&["network", "create"], options, &[name]].concat());
    site.run(name, &["--net", name]);
}

/// Checks that a container cannot connect, and that the reason is counted.
fn assert_refused(site: &Site, container: &str, to: (IpAddr, u16), reason: &str) {
    let before = site.dropped(reason);
    let error = site.connect(container, to).expect_err("it is forbidden");
    assert_ne!(error.kind(), ErrorKind::TimedOut, "{container} to {to:?}");
    site.wait_for_drops(reason, before);
}

#[test]
fn networks_without_a_way_out_reach_nothing() {
    let site = Site::with(&[]);
    let _server = site.outside.serve_page();
    network(&site, "off", &["-o", "vswitch.egress=off"]);
    network(&site, "internal", &["--internal", "--subnet=10.4.0.0/24"]);
    assert_refused(&site, "off", (SERVER[0], 80), "egress_off");
    let error = site.connect("internal", (SERVER[0], 80)).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NetworkUnreachable);
    // Adding a default route in the container does not help.
    site.lab.exec_ok("internal", &["ip", "route", "add", "default", "via", "10.4.0.1"]);
    assert_refused(&site, "internal", (SERVER[0], 80), "egress_off");
    // Traffic within the network is not affected.
    for name in ["off", "internal"] {
        let second = format!("{name}-2");
        site.run(&second, &["--net", name]);
        site.lab.assert_reaches(&second, name);
    }
}

#[test]
fn rules_hold_for_every_protocol() {
    let site = Site::with(&["--egress-deny=203.0.113.80/32,2001:db8:2::50/128"]);
    let _server = site.outside.serve_page();
    site.run("c", &["--net=net"]);
    let deny = "vswitch.egress.deny=203.0.113.81,2001:db8:2::/64";
    network(&site, "limited", &["--ipv6", "-o", deny]);
    for (server, other) in SERVER.into_iter().zip(OTHER_SERVER) {
        assert_refused(&site, "c", (server, 80), "egress_denied");
        assert!(site.connect("c", (other, 80)).is_ok());
        // A network's rules apply in addition to the daemon's rules.
        for to in [server, other] {
            assert_refused(&site, "limited", (to, 80), "egress_denied");
        }
        let far = site.outside.bind((server, 0));
        far.set_nonblocking(true).unwrap();
        let near = site.bind("c", super::datagrams::any(server));
        let before = site.dropped("egress_denied");
        near.send_to(b"forbidden", far.local_addr().unwrap()).unwrap();
        site.wait_for_drops("egress_denied", before);
        assert_eq!(far.recv(&mut [0; 10]).unwrap_err().kind(), ErrorKind::WouldBlock);
        assert_eq!(site.lab.ping_in_vain("c", &server.to_string()).received, 0);
        site.lab.assert_reaches("c", &other.to_string());
        site.lab.assert_reaches("c", GATEWAY[usize::from(server.is_ipv6())]);
    }
}
