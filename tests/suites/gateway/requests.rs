//! Typical requests from containers to external hosts.

use vswitch_tests::name_server::NameServer;
use vswitch_tests::outside::{PAGE, SERVER, address};
use vswitch_tests::process::Process;

use super::site::Site;

/// Waits until the server has printed requests from both addresses of a machine.
pub fn wait_for_client(server: &Process, index: u8) {
    let [v4, v6] = address(index);
    server.wait_for(&format!("[::ffff:{v4}]:"));
    server.wait_for(&format!("[{v6}]:"));
}

/// Returns the IPv4 and IPv6 URLs of the external host's web page.
pub fn urls() -> [String; 2] {
    [format!("http://{}/", SERVER[0]), format!("http://[{}]/", SERVER[1])]
}

/// Returns the host settings that other gateways change: forwarding, interfaces, rules and routes. It omits `vswitch0`, which the
/// daemon creates in the background during startup.
fn settings(site: &Site) -> String {
    site.lab.sh("grep -H . /proc/sys/net/ipv4/ip_forward /proc/sys/net/ipv4/conf/*/forwarding \
             /proc/sys/net/ipv6/conf/*/forwarding | grep -v /vswitch0/
         ip -o link | sed '/: vswitch0@/d; s/ qdisc.*//'
         ip rule; ip route show table all; ip -6 route show table all
         if command -v nft >/dev/null; then nft list ruleset; fi
         cat /proc/net/ip_tables_names 2>/dev/null || true")
}

#[test]
fn a_page_is_fetched_from_the_machines_own_address() {
    let site = Site::with(&[]);
    let before = settings(&site);
    assert!(before.contains("ip_forward:0"), "{before}");
    site.run("c", &["--net=net"]);
    let (server, names) = (site.outside.serve_page(), NameServer::start(&site.outside, SERVER[0]));
    names.add("some.host.example", &SERVER);
    for url in urls() {
        assert_eq!(site.fetch("c", &url), PAGE, "{url}");
    }
    wait_for_client(&server, 0);
    assert_eq!(site.fetch("c", "http://some.host.example/"), PAGE);
    assert_eq!(settings(&site), before);
}

#[test]
fn every_network_has_a_way_out() {
    let site = Site::with(&[]);
    let _server = site.outside.serve_page();
    site.lab.ok(&["network", "create", "-o", "com.docker.network.driver.mtu=1280", "small"]);
    site.lab.ok(&["network", "create", "-o", "com.docker.network.driver.mtu=9000", "big"]);
    for network in ["bridge", "net", "small", "big"] {
        site.run(network, &["--net", network]);
        assert_eq!(site.fetch(network, &urls()[0]), PAGE, "{network}");
    }
    // A container can use any of its networks for outbound traffic, whichever one it is disconnected from.
    site.run("c", &["--net=small"]);
    site.lab.ok(&["network", "connect", "net", "c"]);
    site.lab.ok(&["network", "connect", "big", "c"]);
    for network in ["small", "net", "big"] {
        assert_eq!(site.fetch("c", &urls()[0]), PAGE, "before it leaves {network}");
        site.lab.ok(&["network", "disconnect", network, "c"]);
    }
}
