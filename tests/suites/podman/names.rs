//! Podman's bridges beside vswitch networks.

use std::net::IpAddr;
use std::path::Path;

use vswitch_needs::Need;
use vswitch_tests::host::DEBIAN13_AARDVARK;
use vswitch_tests::name_server::NameServer;
use vswitch_tests::outside::{own_configuration, set_name_servers};
use vswitch_tests::podman::Podman;
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Host, Lab};

/// Returns the address that glibc finds for each name in a container's network namespace, if it asks only this server.
fn addresses(podman: &Podman, pid: &str, server: &str, option: &str, names: &str) -> String {
    podman.sh(&format!(
        "printf 'search dns.podman\\nnameserver {server}\\noptions {option}\\n' >/tmp/resolv.conf
         nsenter -t {pid} -n unshare -m sh -ec 'mount --bind /tmp/resolv.conf /etc/resolv.conf
             for name in {names}; do getent -s dns ahostsv4 $name | head -n 1 | cut -d \" \" -f 1 | grep . || echo none; done | xargs'"
    ))
}

#[test]
fn a_container_resolves_the_names_of_a_bridge_and_of_a_shared_network() {
    if !Need::Installed(DEBIAN13_AARDVARK).check() {
        return;
    }
    let host = Host::with_root(Path::new(DEBIAN13_AARDVARK));
    let loopback = IpAddr::from([127, 0, 0, 53]);
    own_configuration(&host);
    set_name_servers(&host, &[loopback]);
    let upstream = NameServer::start_within(&host.path("/proc/1/ns/net"), loopback);
    upstream.add("www.example.com", &[IpAddr::from([192, 0, 2, 80])]);
    let mut podman = Podman::beside(Lab::with(host, &[]), true);
    podman.does(&[
        "network",
        "create",
        "-d",
        "vswitch",
        "-o",
        "vswitch.network=blue",
        "--subnet=10.5.0.0/24",
        "blue",
    ]);
    podman.run_idle("far", &["--net=blue", "--ip=10.5.0.9", "--network-alias=api"]);
    for (bridge, prefix, internal) in
        [("inner", "10.8.0", "--internal=true"), ("plain", "10.7.0", "--internal=false")]
    {
        podman.does(&["network", "create", internal, &format!("--subnet={prefix}.0/24"), bridge]);
        let database = format!("--network={bridge}:alias=db,alias=api,ip={prefix}.9");
        podman.serves(&format!("{bridge}-db"), &[&database]);
        // Like nginx, this container needs the names at once.
        let at_once = format!("nslookup -type=a far. {prefix}.1 && nslookup -type=a db. 10.5.0.1");
        let output = podman.run_container(&["--rm", "--network=blue", "--network", bridge], &at_once);
        assert!(output.code == 0 && output.stdout.contains(&format!("{prefix}.9")), "{output:?}");
        // nginx uses no search domain.
        let in_both = format!("nslookup -type=a api. {prefix}.1");
        let output = podman.run_container(&["--rm", "--network=blue", "--network", bridge], &in_both);
        assert!(output.stdout.contains(&format!("{prefix}.9")), "{output:?}");
    }

    podman.serves("proxy", &["--network=blue"]);
    let pid = podman.does(&["inspect", "--format={{.State.Pid}}", "proxy"]);
    let names = "far db api www.example.com missing";
    let wait_for = |podman: &Podman, server: &str, expected: &str| {
        let found = || addresses(podman, &pid, server, "timeout:1", names);
        wait_until(&format!("{server} has the answers {expected}"), found, |found| found.trim() == expected);
        assert_eq!(addresses(podman, &pid, server, "use-vc", names).trim(), expected, "{server}");
    };
    for (bridge, prefix) in [("inner", "10.8.0"), ("plain", "10.7.0")] {
        podman.does(&["network", "connect", bridge, "proxy"]);
        let (server, all) =
            (format!("{prefix}.1"), format!("10.5.0.9 {prefix}.9 {prefix}.9 192.0.2.80 none"));
        wait_for(&podman, &server, &all);
        wait_for(&podman, "10.5.0.1", &all);
        if bridge == "plain" {
            podman.kill9();
            wait_for(&podman, &server, "none 10.7.0.9 10.7.0.9 192.0.2.80 none");
            podman.start();
            wait_for(&podman, &server, &all);
        }
        podman.does(&["network", "disconnect", bridge, "proxy"]);
        wait_for(&podman, "10.5.0.1", "10.5.0.9 none 10.5.0.9 192.0.2.80 none");
    }
    assert!(!podman.log().contains("cannot redirect"), "{}", podman.log());
}

#[test]
fn podman_ignores_the_dns_flag_but_not_a_mounted_file() {
    let Some(podman) = Podman::with_netavark() else { return };
    podman.creates_network("blue", "10.5.0.0/24");
    podman.sh("echo nameserver 10.5.0.53 >/tmp/resolv.conf");

    for (flag, server) in
        [("--dns=10.5.0.53", "10.5.0.1"), ("--volume=/tmp/resolv.conf:/etc/resolv.conf", "10.5.0.53")]
    {
        let output =
            podman.run_container(&["--rm", "--network=blue", flag], "grep nameserver /etc/resolv.conf");
        assert_eq!(output.succeeded(flag), format!("nameserver {server}\n"));
    }
}
