//! Containers that disable IPv6 in a dual-stack network.

use vswitch_needs::Need;

use super::cluster_ports::serve;
use super::hosts::engines;
use super::*;
use crate::combination::probes::resolve;

const DISABLE_IPV6: &str = "--sysctl=net.ipv6.conf.all.disable_ipv6=1";

/// Whether the engine notices that a container has disabled IPv6. If it does not, the test counts as skipped.
fn is_supported(docker: &Docker) -> bool {
    docker.version() >= 28 || Need::Missing("Docker 28").check()
}

fn create_network(docker: &Docker, flags: &[&str]) {
    let create = ["network", "create", "-d=vswitch", "--subnet=10.5.0.0/24", "--ipv6", "--subnet=fd05::/64"];
    docker.does(&[&create, flags, &["net"]].concat());
    docker.starts("client", &["--net=net"]);
}

/// Checks that neither Docker's resolver address nor the gateway has an AAAA record for `web`.
fn assert_no_aaaa_record(docker: &Docker) {
    let namespace = docker.path(format!("/proc/{}/ns/net", docker.pid("client")));
    for server in [[127, 0, 0, 11], [10, 5, 0, 1]] {
        let lookup =
            |name, is_ipv6| eventually("DNS responds", || resolve(&namespace, server.into(), name, is_ipv6));
        wait_until("web has an A record", || lookup("web", false), |found| found.len() == 1);
        wait_until("client has an AAAA record", || lookup("client", true), |found| !found.is_empty());
        assert_eq!(lookup("web", true), [].into());
    }
}

fn assert_ipv6_is_off(docker: &Docker) {
    assert_eq!(docker.within("web", &["ip", "-6", "address"]), "");
    assert!(!docker.within("web", &["ip", "-6", "route"]).contains("via"));
    assert_no_aaaa_record(docker);
    wait_for_ipv6_client(docker, 8080);
    wait_until("nothing differs", || docker.ctl(&["verify"]), |verified| verified.code == 0);
    assert!(!docker.ok(&["inspect", "web"]).contains("no-ipv6"));
}

fn wait_for_ipv6_client(docker: &Docker, port: u16) {
    let url = format!("http://[::1]:{port}/hostname");
    wait_until(&url, || docker.run(&["curl", "-s", "-m", "5", &url]), |page| page.stdout == "web\n");
}

#[test]
fn ipv6_stays_off_in_a_single_host_network() {
    let docker = Docker::new();
    if !is_supported(&docker) {
        return;
    }
    for ipam in ["--ipam-driver=default", "--ipam-driver=vswitch"] {
        create_network(&docker, &[ipam]);
        serve(&docker, "web", &["--net=net", "-p=8080:80", DISABLE_IPV6]);
        assert_ipv6_is_off(&docker);

        docker.sh(&format!("nsenter -t {} -n ip link delete eth0", docker.pid("web")));
        wait_for_ipv6_client(&docker, 8080);
        assert_ipv6_is_off(&docker);

        docker.starts("next", &["--net=net"]);
        docker.assert_pings("next", "fd05::1");
        docker.clears();
    }
}

#[test]
fn ipv6_stays_off_in_a_shared_network() {
    let (mut hosts, _cluster) = engines(&[], 2);
    let [one, two] = &mut hosts[..] else { panic!("there are two") };
    if !is_supported(one) {
        return;
    }
    for host in [&*one, &*two] {
        create_network(host, &["--ipam-driver=vswitch", "--opt=vswitch.network=net"]);
    }
    serve(one, "web", &["--net=name=net,driver-opt=vswitch.publish=9090:80", "-p=8080:80", DISABLE_IPV6]);
    assert_ipv6_is_off(one);
    assert_no_aaaa_record(two);
    wait_for_ipv6_client(two, 9090);

    one.kill9();
    one.start();
    assert_ipv6_is_off(one);

    // The next container takes over the lease, with both addresses.
    one.does(&["rm", "-f", "web"]);
    one.starts("next", &["--net=net"]);
    let lookup = || two.run_beside(two.pid("client"), &["nslookup", "-type=aaaa", "next."]).stdout;
    wait_until("the container has an AAAA record", lookup, |found| found.contains("fd05::"));
    one.assert_pings("next", "fd05::1");
}
