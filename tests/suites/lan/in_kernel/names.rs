//! The DNS servers of a LAN container that joins and leaves a network with a gateway.

use vswitch_tests::lan::Lan;
use vswitch_tests::outside::{own_configuration, set_resolv_conf};

use super::{RANGE, create};

#[test]
fn a_lan_container_asks_a_gateway_while_it_has_one() {
    let mut lan = Lan::new();
    lan.add_host(&[]);
    let lab = lan.host(0);
    own_configuration(lab);
    set_resolv_conf(lab, "nameserver 10.8.0.254\nnameserver 10.8.0.253\n");
    create(lab, &[&RANGE[..], &["--gateway=10.8.0.254", "-o", "parent=u0", "lan"]].concat());
    lab.ok(&["network", "create", "--subnet=10.3.0.0/24", "net"]);
    for replica in ["one", "two"] {
        lab.run_idle(replica, &["--net=net", "--network-alias=site"]);
    }
    lab.run_idle("plain", &["--net=lan", "--dns-search=home.test"]);
    lab.run_idle("edited", &["--net=lan"]);
    lab.exec_ok("edited", &["sh", "-c", "echo nameserver 10.8.0.9 >/etc/resolv.conf"]);

    // The file that a container started with is recognized by the next daemon.
    lan.cluster.labs[0].kill9();
    lan.cluster.labs[0].start();
    let lab = lan.host(0);
    let file = |container| lab.exec_ok(container, &["cat", "/etc/resolv.conf"]);
    let before = file("plain");
    assert!(before.contains("nameserver 10.8.0.254\nnameserver 10.8.0.253\n"), "{before}");

    lab.ok(&["network", "connect", "net", "plain"]);
    let servers = lab.exec_ok("plain", &["grep", "^nameserver", "/etc/resolv.conf"]);
    assert_eq!(servers, "nameserver 10.3.0.1\n");
    let found = lab.exec_ok("plain", &["getent", "ahostsv4", "site"]);
    assert!(found.contains("10.3.0.2 ") && found.contains("10.3.0.3 "), "{found}");

    lab.ok(&["network", "disconnect", "net", "plain"]);
    assert_eq!(file("plain"), before);

    lab.ok(&["network", "connect", "net", "edited"]);
    assert_eq!(file("edited"), "nameserver 10.8.0.9\n");
}
