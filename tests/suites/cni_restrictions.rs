//! Checks that the CNI plugin obeys the settings that restrict or redirect traffic, as the reference plugin `bridge` does.

vswitch_needs::needs!(Root, Installed("/usr/lib/cni/bridge"));

use serde_json::{Value, json};
use vswitch_tests::cni::Pod;
use vswitch_tests::ctl::assert_says;
use vswitch_tests::outside::{Outside, SERVER};
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Host, Lab};

/// Returns a pod whose addresses and routes come from `host-local`, which does not support the newest CNI version.
fn delegating(host: &Host, name: &str, subnets: &[&str], routes: &Value) -> Pod {
    let ranges: Vec<Value> = subnets.iter().map(|subnet| json!([{ "subnet": subnet }])).collect();
    let ipam = json!({ "type": "host-local", "dataDir": "/tmp/leases", "ranges": ranges, "routes": routes });
    let config = json!({ "cniVersion": "1.0.0", "name": name, "type": "vswitch", "ipam": ipam });
    Pod { config, ..Pod::new(host, name) }
}

fn on_bridge(pod: Pod) -> Pod {
    Pod { plugin: "bridge".into(), ..pod.with("type", json!("bridge")) }
}

fn pings(lab: &Lab, pod: &Pod, address: &str) -> bool {
    let netns = format!("--net={}", pod.netns);
    lab.run(&["nsenter", &netns, "busybox", "ping", "-c", "1", "-W", "1", address]).code == 0
}

fn next_hops(lab: &Lab, pod: &Pod) -> Vec<String> {
    let routes = pod.run(lab, "sh -ec 'ip route show default; ip -6 route show default'");
    routes.lines().map(|route| route.split(' ').nth(2).unwrap().into()).collect()
}

#[test]
fn a_network_without_masquerading_has_no_outbound_access() {
    let outside = Outside::new();
    let lab = Lab::with(outside.machine(), &[]);
    let server = SERVER[0].to_string();

    let open = Pod::new(&lab, "open").with("ipMasq", json!(true));
    open.does(&lab, "ADD");
    wait_until("the pod reaches the server", || pings(&lab, &open, &server), |reaches| *reaches);

    let routes = json!([{ "dst": "0.0.0.0/0" }]);
    let bridged =
        on_bridge(delegating(&lab, "bridged", &["10.6.0.0/24"], &routes)).with("isGateway", json!(true));
    for pod in [bridged, delegating(&lab, "closed", &["10.7.0.0/24"], &routes)] {
        pod.with("ipMasq", json!(false)).does(&lab, "ADD");
        assert!(!pings(&lab, &pod, &server), "{}", pod.id);
    }
    assert_eq!(lab.inspect_network("closed").options["vswitch.egress"], "off");

    // The network exists, so its pods keep starting as before.
    let later = Pod::new(&lab, "later").with("ipMasq", json!(false));
    later.does(&lab, "ADD");
    wait_until("the pod reaches the server", || pings(&lab, &later, &server), |reaches| *reaches);
}

#[test]
fn a_default_route_keeps_its_next_hop() {
    let mut lab = Lab::new();
    let routes = |n: u8| json!([{ "dst": "0.0.0.0/0", "gw": format!("10.{n}.0.9") }, { "dst": "::/0", "gw": format!("fd0{n}::9") }]);
    let bridged = on_bridge(delegating(&lab, "bridged", &["10.6.0.0/24", "fd06::/64"], &routes(6)));
    bridged.does(&lab, "ADD");
    assert_eq!(next_hops(&lab, &bridged), ["10.6.0.9", "fd06::9"]);

    let pod = delegating(&lab, "pod", &["10.7.0.0/24", "fd07::/64"], &routes(7));
    let added = pod.does(&lab, "ADD");
    assert_eq!(added["routes"], routes(7));
    assert_eq!(next_hops(&lab, &pod), ["10.7.0.9", "fd07::9"]);
    pod.with("prevResult", added).does(&lab, "CHECK");

    let router = Pod::new(&lab, "router").with("name", json!("pod")).with("subnet", json!(null));
    router.with("args", json!({ "cni": { "ips": ["10.7.0.9"] } })).does(&lab, "ADD");
    router.run(&lab, "ip address add 192.0.2.7/32 dev lo");
    wait_until("the router answers", || pings(&lab, &pod, "192.0.2.7"), |reaches| *reaches);

    // Neither a second network nor a recreated interface brings the gateway back.
    let second = Pod { interface: "net1".into(), config: Pod::new(&lab, "unused").config, ..pod.clone() };
    second.does(&lab, "ADD");
    assert_eq!(next_hops(&lab, &pod), ["10.7.0.9", "fd07::9"]);
    second.does(&lab, "DEL");

    lab.kill9();
    pod.run(&lab, "ip link del eth0");
    lab.start();
    wait_until("the routes are back", || next_hops(&lab, &pod), |hops| *hops == ["10.7.0.9", "fd07::9"]);
}

#[test]
fn any_next_hop_and_the_dns_servers_of_an_ipam_plugin_are_used() {
    let lab = Lab::new();
    lab.sh("echo nameserver 192.0.2.53 >/tmp/resolv.conf");
    for (name, subnet, next_hop) in
        [("usual", "10.6.0.0/24", "10.6.0.1"), ("distant", "10.7.0.0/24", "192.0.2.1")]
    {
        let mut pod = delegating(&lab, name, &[subnet], &json!([{ "dst": "0.0.0.0/0", "gw": next_hop }]));
        pod.config["ipam"]["resolvConf"] = json!("/tmp/resolv.conf");

        assert_says(&pod.does(&lab, "ADD")["dns"].to_string(), &["192.0.2.53"]);
        assert_eq!(next_hops(&lab, &pod), [next_hop]);
    }
}

/// Returns a pod in the network `nNUMBER`, whose default routes lead to the addresses that end in `host`.
fn routed(lab: &Lab, id: &str, number: u8, host: u8) -> Pod {
    let routes = json!([
        { "dst": "0.0.0.0/0", "gw": format!("10.{number}.0.{host}") },
        { "dst": "::/0", "gw": format!("fd0{number}::{host}") },
    ]);
    let subnets = [format!("10.{number}.0.0/24"), format!("fd0{number}::/64")];
    delegating(lab, id, &[&subnets[0], &subnets[1]], &routes).with("name", json!(format!("n{number}")))
}

#[test]
fn a_later_interface_ranks_behind_the_default_routes_of_the_first() {
    let mut lab = Lab::new();
    let later = routed(&lab, "later", 8, 9).config;
    let cases = [
        (routed(&lab, "routed", 7, 9), ["10.7.0.9", "fd07::9"]),
        (Pod::new(&lab, "plain").with("subnet6", json!("fd05::/64")), ["10.5.0.1", "fd05::1"]),
        (on_bridge(routed(&lab, "bridged", 6, 9)), ["10.6.0.9", "fd06::9"]),
    ];

    for (pod, [ipv4, ipv6]) in cases {
        let both = [ipv4, "10.8.0.9", ipv6, "fd08::9"];
        let second =
            Pod { plugin: "vswitch".into(), interface: "net1".into(), config: later.clone(), ..pod.clone() };
        pod.does(&lab, "ADD");
        let added = second.does(&lab, "ADD");
        assert_eq!(next_hops(&lab, &pod), both);
        second.with("prevResult", added).does(&lab, "CHECK");

        if pod.plugin == "vswitch" {
            lab.kill9();
            pod.run(&lab, "ip link del eth0");
            lab.start();
            wait_until("the routes are back", || next_hops(&lab, &pod), |hops| *hops == both);
        }

        second.does(&lab, "DEL");
        assert_eq!(next_hops(&lab, &pod), [ipv4, ipv6]);
    }
}

#[test]
fn a_pod_is_not_its_own_next_hop() {
    let lab = Lab::new();
    let router = routed(&lab, "router", 7, 2);
    assert_says(&router.does(&lab, "ADD")["ips"].to_string(), &["10.7.0.2/24", "fd07::2/64"]);
    assert_eq!(next_hops(&lab, &router), ["10.7.0.1", "fd07::1"]);
}

#[test]
fn a_next_hop_with_any_priority_replaces_the_gateway() {
    let lab = Lab::new();
    for (number, priority, metric) in [(6, 600, 600), (7, 512, 511)] {
        let name = format!("n{number}");
        let next_hop = format!("10.{number}.0.9");
        let pod = Pod::new(&lab, &name).with("name", json!(name)).with("subnet", json!(null));

        // Debian's IPAM plugins are too old to pass a priority on.
        let result = json!({
            "cniVersion": "1.1.0",
            "ips": [{ "address": format!("10.{number}.0.2/24"), "gateway": format!("10.{number}.0.1") }],
            "routes": [{ "dst": "0.0.0.0/0", "gw": next_hop, "priority": priority }],
        });
        let script = format!("#!/bin/sh\ncat >/dev/null; echo '{result}'\n");
        std::fs::write(lab.path("/tmp/script"), script).unwrap();
        lab.sh("install /tmp/script /tmp/cni-bin/fixed");

        pod.with("ipam", json!({ "type": "fixed" })).does(&lab, "ADD");
        assert_eq!(next_hops(&lab, &pod), [next_hop]);
        assert_says(&pod.run(&lab, "ip route show default"), &[&format!("metric {metric}")]);
    }
}
