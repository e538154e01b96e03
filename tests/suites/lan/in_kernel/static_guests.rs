//! Guests whose addresses on the LAN are not leased, and so come from their seeds.

use serde_json::{Value, json};
use vswitch_tests::ctl::assert_says;
use vswitch_tests::lan::Lan;
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Host, Lab, guest};

use super::create;
use super::dhcp::apply_seed;

/// Runs a virtual machine that never boots, and returns the command's warnings.
fn run(lab: &Lab, arguments: &[&str]) -> String {
    lab.sh("truncate -s 1M /tmp/a.img");
    let output =
        lab.ctl(&[&["vm", "run", "--no-kvm", "-m16m", "--name=vm"], arguments, &["--", "-S"]].concat());
    assert_eq!(output.code, 0, "{output:?}");
    output.stderr
}

fn seed(lab: &Lab, name: &str) -> Value {
    serde_json::from_slice(
        &std::fs::read(lab.file("vm", &format!("/run/vswitch-guest/seed/{name}"))).unwrap(),
    )
    .unwrap()
}

#[test]
fn a_guest_gets_its_fixed_address_with_the_routes_and_dns_servers_of_the_lan() {
    if !guest::is_available() {
        return;
    }
    let stand_in = Host::with_services();
    let mut lan = Lan::new();
    let routes = "--dhcp-option=121,0.0.0.0/0,10.8.0.254,10.9.0.0/16,10.8.0.9,10.7.0.0/16,0.0.0.0";
    lan.serve_with("10.8.0.100,10.8.0.149", &["--dhcp-option=6,10.8.0.2", "--domain=home.test", routes]);
    lan.add_host(&[]);
    let lab = lan.host(0);
    create(lab, &["-o", "parent=u0", "lan"]);
    assert_eq!(run(lab, &["--network=lan", "--ip=10.8.0.53", "/tmp/a.img"]), "");
    assert_says(&lab.ok(&["vm", "ls"]), &["10.8.0.53"]);

    let networkd = apply_seed(&lan, &stand_in);
    let show = "ip -4 -brief address show eth0; ip -4 route; cat /run/systemd/netif/state || true";
    let expected = [
        " 10.8.0.53/24",
        "default via 10.8.0.254",
        "10.9.0.0/16 via 10.8.0.9",
        "10.7.0.0/16 dev eth0",
        "DNS=10.8.0.2",
        "DOMAINS=lan home.test",
    ];
    let look = || (stand_in.sh(show), networkd.output());
    wait_until("the guest is configured", look, |(shown, _)| {
        expected.iter().all(|part| shown.contains(part))
    });
}

#[test]
fn a_new_guest_gets_its_addresses_from_a_range_and_an_earlier_one_keeps_its_identity() {
    if !guest::is_available() {
        return;
    }
    let mut lan = Lan::new();
    lan.add_host(&[]);
    let lab = lan.host(0);
    let ipv6 = ["--ipv6", "--subnet=fd08::/64", "--gateway=fd08::fe"];
    create(lab, &[&super::RANGE[..], &ipv6, &["-o", "parent=u0", "lan"]].concat());
    assert_eq!(run(lab, &["--network=lan", "/tmp/a.img"]), "");

    let eth0 = &seed(lab, "network-config")["ethernets"]["eth0"];
    let ipv6 = lab.endpoint("vm", "lan").global_ipv6_address;
    assert_eq!(eth0["addresses"], json!([format!("{}/24", lab.address("vm", "lan")), format!("{ipv6}/64")]));
    assert_eq!(
        eth0["routes"],
        json!([{"to": "0.0.0.0/0", "via": "10.8.0.254"}, {"to": "::/0", "via": "fd08::fe"}])
    );
    assert_eq!([&eth0["dhcp4"], &eth0["dhcp6"]], [false; 2]);

    let first = seed(lab, "meta-data");
    lab.ok(&["restart", "-t0", "vm"]);
    assert_eq!(seed(lab, "meta-data"), first);

    // Version 1.0.0-rc.1 stored the same description, except for this key.
    let directory = &lab.inspect("vm").config.labels["vm.directory"];
    lab.ok(&["stop", "-t0", "vm"]);
    lab.http("DELETE", "/v1/containers/vm", "");
    lab.sh(&format!("sed -i s/takes_static_addresses/unknown/ {directory}/disk/vm.json"));
    assert_says(&run(lab, &["--network=lan", directory]), &["router", "reserve"]);
    let eth0 = &seed(lab, "network-config")["ethernets"]["eth0"];
    assert_eq!((&eth0["dhcp4"], eth0.get("addresses")), (&json!(true), None));
}

mod previous_version {
    use vswitch_tests::cluster::daemon;

    use super::*;
    use crate::previous_version::{Version, copy_previous_programs, replace_programs};

    #[test]
    #[ignore = "make test-upgrade builds the earlier programs and runs this test"]
    fn a_guest_with_a_fixed_address_keeps_its_instance_id() {
        let mut lan = Lan::new();
        let host = lan.plug(0);
        copy_previous_programs(&host);
        replace_programs(&host, Version::Previous);
        lan.cluster.labs.push(daemon(host, 0, &[]));

        let lab = &mut lan.cluster.labs[0];
        create(lab, &["-o", "parent=u0", "lan"]);
        run(lab, &["--network=lan", "--ip=10.8.0.53", "/tmp/a.img"]);
        let before = seed(lab, "meta-data");

        replace_programs(lab, Version::Current);
        assert_eq!(lab.term(), 0);
        lab.start();
        lab.ok(&["restart", "-t0", "vm"]);
        assert_eq!(seed(lab, "meta-data"), before);
    }

    #[test]
    #[ignore = "make test-upgrade builds the earlier programs and runs this test"]
    fn a_new_guest_gets_its_fixed_address_once_the_daemon_has_restarted() {
        let mut lan = Lan::new();
        let host = lan.plug(0);
        copy_previous_programs(&host);
        replace_programs(&host, Version::Previous);
        lan.cluster.labs.push(daemon(host, 0, &[]));

        let lab = &mut lan.cluster.labs[0];
        replace_programs(lab, Version::Current);
        create(lab, &["-o", "parent=u0", "lan"]);
        let warnings = run(lab, &["--network=lan", "--ip=10.8.0.53", "/tmp/a.img"]);
        assert_says(&warnings, &["by DHCP", "restart vswitchd"]);

        assert_eq!(lab.term(), 0);
        lab.start();
        lab.ok(&["restart", "-t0", "vm"]);
        assert_eq!(seed(lab, "network-config")["ethernets"]["eth0"]["addresses"], json!(["10.8.0.53/24"]));
    }
}
