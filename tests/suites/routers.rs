//! Containers that forward packets between networks, and the routes that lead through them.

use vswitch_tests::Lab;
use vswitch_tests::wait::wait_until;

/// Creates two networks, each with a route to the other through the container `router`.
fn lab(options: &[&str]) -> Lab {
    let lab = Lab::new();
    for (name, own, other) in [("left", 1, 9), ("right", 9, 1)] {
        let subnets = [format!("--subnet=10.{own}.0.0/16"), format!("--subnet=fd0{own}::/64")];
        let routes = [format!("10.{other}.0.0/16=10.{own}.0.7"), format!("fd0{other}::/64=fd0{own}::7")];
        let create = ["network", "create", "--ipv6", &subnets[0], &subnets[1], "--route", &routes[0]];
        lab.ok(&[&create[..], &["--route", &routes[1]], options, &[name]].concat());
    }
    let forwarding = ["--sysctl=net.ipv4.ip_forward=1", "--sysctl=net.ipv6.conf.all.forwarding=1"];
    lab.run_idle("router", &[&forwarding[..], &["--net=left", "--ip=10.1.0.7", "--ip6=fd01::7"]].concat());
    lab.ok(&["network", "connect", "--ip=10.9.0.7", "--ip6=fd09::7", "right", "router"]);
    lab.run_idle("a", &["--net=left"]);
    lab.run_idle("b", &["--net=right"]);
    lab
}

#[test]
fn networks_are_joined_by_a_container() {
    for options in [&[][..], &["-o", "vswitch.port-security=strict"]] {
        let mut lab = lab(options);
        let to = lab.endpoint("b", "right");
        lab.assert_reaches("a", &to.ip_address);
        let ping = || lab.exec("a", &["busybox", "ping6", "-c", "1", "-W", "1", &to.global_ipv6_address]);
        wait_until("it is reached by IPv6", ping, |ping| ping.code == 0);
        if options.is_empty() {
            continue;
        }
        // The router gets no route through itself, and a container in both networks reaches them directly.
        let routes = |container: &str| lab.exec_ok(container, &["ip", "route"]);
        assert!(!routes("router").contains(" via 10.1.0.7"), "{}", routes("router"));
        lab.ok(&["network", "connect", "right", "a"]);
        assert!(routes("a").contains("10.9.0.0/16 via 10.1.0.7 dev eth0"), "{}", routes("a"));
        assert!(lab.exec_ok("a", &["ip", "route", "get", &to.ip_address]).contains("dev eth1"));
        lab.ok(&["restart", "-t=0", "b"]);
        lab.kill9();
        lab.start();
        lab.assert_reaches("b", "10.1.0.7");
    }
}

#[test]
fn routes_that_lead_nowhere_are_refused() {
    let lab = Lab::new();
    let create = ["network", "create", "--subnet=10.1.0.0/16", "net"];
    for (route, told) in [
        ("10.9.0.0/16=10.2.0.7", "the gateway 10.2.0.7 is not in a subnet of the network"),
        ("0.0.0.0/0=10.1.0.7", "0.0.0.0/0 is the default route"),
        ("10.1.2.0/24=10.1.0.7", "overlaps with the network's own subnet"),
    ] {
        assert!(lab.fails(&[&create[..], &["--route", route]].concat(), 2).contains(told));
    }
    let twice = ["--route=10.9.0.0/16=10.1.0.7", "-o", "vswitch.route=10.9.0.0/16=10.1.0.8"];
    assert!(lab.fails(&[&create[..], &twice].concat(), 2).contains("two routes to 10.9.0.0/16"));
}
