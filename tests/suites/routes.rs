//! Subnets that overlap with routes of the host, for example of a VPN, do not prevent the creation of
//! networks.

use vswitch_tests::cluster::Cluster;
use vswitch_tests::ctl::assert_says;
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Host, Lab};

/// Creates a machine whose VPN has these routes.
fn with_vpn(routes: &[&str]) -> Host {
    let host = Host::new();
    host.sh("ip tuntap add vpn0 mode tun && ip addr add 192.0.2.1/24 dev vpn0 && ip link set vpn0 up");
    for route in routes {
        host.sh(&format!("ip route add {route} dev vpn0"));
    }
    host
}

const EVERYTHING: &[&str] = &["0.0.0.0/1", "128.0.0.0/1"];
const PRIVATE: &[&str] = &["10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16"];

fn subnet(lab: &Lab, network: &str) -> String {
    lab.inspect_network(network).ipam.config[0].subnet.clone()
}

#[test]
fn a_taken_subnet_is_named_when_another_one_is_chosen_automatically() {
    let lab = Lab::new();
    lab.ok(&["network", "create", "--subnet=10.99.0.0/24", "--ipv6", "--subnet=fd00:99::/64", "first"]);
    for subnet in ["10.99.0.0/24", "fd00:99::/64"] {
        let refusal = lab.fails(&["network", "create", "--ipv6", "--subnet", subnet, "second"], 4);
        assert_says(&refusal, &[subnet, "of network first"]);
    }
}

#[test]
fn the_daemon_starts_beside_a_vpn_and_makes_networks() {
    for routes in [EVERYTHING, PRIVATE] {
        let mut lab = Lab::with(with_vpn(routes), &[]);
        assert_eq!(subnet(&lab, "bridge"), "172.17.0.0/16");
        lab.wait_for_log("overlaps with the route");
        let chosen = lab.ctl(&["network", "create", "chosen"]);
        assert_eq!((chosen.code, subnet(&lab, "chosen").as_str()), (0, "172.18.0.0/16"), "{chosen:?}");
        let asked = lab.ctl(&["network", "create", "--subnet=10.99.0.0/24", "asked"]);
        assert_eq!((asked.code, asked.stderr.lines().count()), (0, 1), "{asked:?}");
        let warning = "warning: subnet 10.99.0.0/24 overlaps with the route";
        assert!(asked.stderr.contains(warning), "{asked:?}");
        // An overlap with another of our own networks is still an error.
        assert_says(
            &lab.fails(&["network", "create", "--subnet=10.99.0.0/16", "wider"], 4),
            &["overlaps with 10.99.0.0/24 of network asked"],
        );
        for network in ["bridge", "chosen", "asked"] {
            let names = ["one", "two"].map(|name| format!("{name}-{network}"));
            names.iter().for_each(|name| drop(lab.run_idle(name, &[&format!("--net={network}")])));
            lab.assert_reaches(&names[0], &names[1]);
        }
        assert_eq!(lab.term(), 0);
        lab.start();
        assert_eq!(subnet(&lab, "chosen"), "172.18.0.0/16");
    }
}

#[test]
fn ipv6_networks_are_made_beside_a_vpn() {
    for routes in [&["fd00::/8"][..], &["::/1", "8000::/1"]] {
        let host = with_vpn(&[]);
        routes.iter().for_each(|route| drop(host.sh(&format!("ip -6 route add {route} dev vpn0"))));
        let lab = Lab::with(host, &["--listen=192.0.2.1"]);
        for (driver, name) in [("bridge", "local"), ("overlay", "global")] {
            let created = lab.ctl(&["network", "create", "--ipv6", "-d", driver, name]);
            assert!(created.code == 0 && created.stderr.contains("overlaps with the route"), "{created:?}");
        }
        let names = ["one", "two"];
        names.iter().for_each(|name| drop(lab.run_idle(name, &["--net=global"])));
        let two = lab.inspect("two").network_settings.networks["global"].global_ipv6_address.clone();
        assert!(two.starts_with("fd"), "{two}");
        lab.assert_reaches("one", &two);
    }
}

#[test]
fn a_route_of_the_hosts_own_is_passed_over() {
    let lab = Lab::with(with_vpn(&["0.0.0.0/1", "128.0.0.0/1", "172.17.40.0/24", "172.18.0.0/16"]), &[]);
    assert_eq!(subnet(&lab, "bridge"), "172.19.0.0/16");
    let lab = Lab::with(with_vpn(&["172.17.40.0/24"]), &[]);
    assert_eq!(subnet(&lab, "bridge"), "172.18.0.0/16");
    assert!(!lab.log().contains("overlaps with the route"), "{}", lab.log());
}

#[test]
fn pools_and_the_bridge_address_are_the_operators_to_choose() {
    let flags = [
        "--bip=10.200.0.1/24",
        "--default-address-pool=base=10.210.0.0/23,size=24",
        "--default-address-pool=base=fd00:210::/48,size=64",
    ];
    let lab = Lab::with(Host::new(), &flags);
    let bridge = lab.inspect_network("bridge").ipam;
    assert_eq!(
        (bridge.config[0].subnet.as_str(), bridge.config[0].gateway.as_str()),
        ("10.200.0.0/24", "10.200.0.1")
    );
    lab.run_idle("c", &[]);
    assert_eq!(lab.address("c", "bridge"), "10.200.0.2");
    lab.assert_reaches("c", "10.200.0.1");
    for (name, expected) in [("a", "10.210.0.0/24"), ("b", "10.210.1.0/24")] {
        lab.ok(&["network", "create", name]);
        assert_eq!(subnet(&lab, name), expected);
    }
    assert_says(&lab.fails(&["network", "create", "more"], 4), &["give a --subnet"]);
    lab.ok(&["network", "rm", "a"]);
    lab.ok(&["network", "create", "--ipv6", "six"]);
    let subnets: Vec<String> =
        lab.inspect_network("six").ipam.config.iter().map(|config| config.subnet.clone()).collect();
    assert_eq!(subnets, ["10.210.0.0/24", "fd00:210::/64"]);
}

/// Simulates installing Docker after the default network was assigned 172.17.0.0/16, so that Docker's route overlaps with it.
#[test]
fn the_advice_for_an_overlap_with_the_default_network_works() {
    let mut lab = Lab::with_idle(&["c"]);
    lab.run_idle("fixed", &["--ip=172.17.0.9"]);
    lab.sh("ip link add docker0 type bridge; ip addr add 172.17.0.1/16 dev docker0; ip link set docker0 up");
    let told = wait_until("info has advice", || lab.ctl(&["info"]).stderr, |told| told.contains("--bip"));
    let bip = told.split('`').find(|part| part.starts_with("--bip ")).unwrap().replace(' ', "=");
    assert_eq!(bip, "--bip=172.18.0.1/16");
    let restart = |lab: &mut Lab, arguments: &[&str]| {
        assert_eq!(lab.term(), 0);
        lab.start_with(arguments);
        (subnet(lab, "bridge"), lab.ctl(&["info"]).stderr)
    };
    // The change is blocked first by running containers, and then by a static address.
    for step in [&["stop", "-t0", "c", "fixed"][..], &["network", "disconnect", "bridge", "fixed"]] {
        let (subnet, told) = restart(&mut lab, &[&bip]);
        assert_eq!(subnet, "172.17.0.0/16");
        assert_says(&told, &["--bip 172.18.0.1/16 has no effect yet", "stop the containers"]);
        lab.ok(step);
    }
    for arguments in [&[bip.as_str()][..], &[]] {
        let (subnet, told) = restart(&mut lab, arguments);
        assert!(subnet == "172.18.0.0/16" && !told.contains("--bip"), "{subnet}: {told}");
    }
    lab.ok(&["start", "c"]);
    assert_eq!(lab.address("c", "bridge"), "172.18.0.2");
    lab.assert_reaches("c", "172.18.0.1");
    lab.ok(&["network", "create", "--subnet=10.9.0.0/24", "other"]);
    assert_says(&restart(&mut lab, &["--bip=10.9.0.1/16"]).1, &["overlaps with network other"]);
}

#[test]
fn overlay_networks_are_made_beside_a_vpn() {
    let cluster = Cluster::joined(2);
    for lab in &cluster.labs {
        for route in ["0.0.0.0/1", "128.0.0.0/1", "10.0.0.0/9"] {
            lab.sh(&format!("ip route add {route} dev lo"));
        }
    }
    let lab = &cluster.labs[0];
    lab.ok(&["network", "create", "-d", "overlay", "chosen"]);
    assert_eq!(subnet(lab, "chosen"), "10.0.0.0/24");
    let asked = lab.ctl(&["network", "create", "-d", "overlay", "--subnet=10.99.0.0/24", "asked"]);
    assert!(asked.code == 0 && asked.stderr.contains("overlaps with the route"), "{asked:?}");
    assert_says(
        &lab.fails(&["network", "create", "-d", "overlay", "--subnet=172.17.0.0/24", "local"], 4),
        &["overlaps with 172.17.0.0/16 of network bridge"],
    );
    assert_says(
        &lab.fails(&["network", "create", "--subnet=10.99.0.0/16", "other"], 4),
        &["overlaps with 10.99.0.0/24 of network asked"],
    );
}
