//! Names across hosts through Docker's resolver address, without `--dns`.

use std::net::{IpAddr, UdpSocket};
use std::time::Duration;

use vswitch_tests::name_server::NameServer;
use vswitch_tests::netns::inside;
use vswitch_tests::outside::{own_configuration, set_name_servers};

use super::*;
use crate::combination::probes::resolve;

/// Runs a script with the host's programs in a container's network namespace, with Docker's resolver as the DNS server.
fn in_network_of(docker: &Docker, container: &str, script: &str) -> String {
    docker.sh(&format!(
        "echo nameserver 127.0.0.11 >/tmp/resolv.conf
         nsenter -t {} -n unshare -m sh -ec 'mount --bind /tmp/resolv.conf /etc/resolv.conf; {script}'",
        docker.pid(container)
    ))
}

/// Returns the sorted addresses that glibc finds for a name, first over UDP and then over TCP.
fn addresses(docker: &Docker, container: &str, name: &str) -> [String; 2] {
    addresses_for_user(docker, container, 0, name)
}

fn addresses_for_user(docker: &Docker, container: &str, uid: u32, name: &str) -> [String; 2] {
    ["", "use-vc"].map(|option| {
        let script = format!(
            "RES_OPTIONS={option} setpriv --reuid={uid} getent -s dns ahostsv4 {name} | cut -d \" \" -f 1 | sort -u | xargs"
        );
        in_network_of(docker, container, &script).trim().into()
    })
}

/// Returns whether a single-label name has an address.
fn resolves(socket: &UdpSocket, name: &str) -> bool {
    let header = [7, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0, name.len() as u8];
    socket.send(&[&header, name.as_bytes(), &[0, 0, 1, 0, 1]].concat()).expect("the query is sent");
    let mut response = [0; 512];
    socket.recv(&mut response).expect("a response arrives");
    assert_eq!(response[..2], header[..2]);
    response[7] > 0
}

#[test]
fn names_resolve_across_hosts_without_a_dns_flag() {
    let (mut hosts, _cluster) = hosts::engines(&[], 2);
    let [one, two] = &mut hosts[..] else { panic!("there are two") };
    vswitch_needs::Need::Installed("nft").require();
    // Every version of Docker queries a loopback server from the host, where no gateway sees the query.
    let loopback = IpAddr::from([127, 0, 0, 53]);
    own_configuration(one);
    set_name_servers(one, &[loopback]);
    let server = NameServer::start_within(&one.path("/proc/1/ns/net"), loopback);
    server.add("www.example.com", &[IpAddr::from([192, 0, 2, 80])]);
    for host in [&*one, &*two] {
        for (name, subnet, internal) in [("blue", "10.5.0.0/24", false), ("red", "10.6.0.0/24", true)] {
            let flags = format!(
                "--ipam-driver vswitch -o vswitch.network={name} --subnet {subnet} --internal={internal}"
            );
            host.does(&format!("network create -d vswitch {flags} {name}").split(' ').collect::<Vec<_>>());
        }
    }
    one.does(&["network", "create", "--subnet=10.7.0.0/24", "plain"]);
    one.starts("bridged", &["--net=plain", "--ip=10.7.0.9"]);
    two.starts("hidden", &["--net=red", "--ip=10.6.0.9"]);
    two.starts("far", &["--net=blue", "--ip=10.5.0.9", "--network-alias=web"]);
    one.starts("near", &["--net=blue", "--ip=10.5.0.8", "--network-alias=web"]);
    one.does(&["network", "connect", "plain", "near"]);
    wait_until(
        "an alias has the addresses of both hosts",
        || addresses(one, "near", "web"),
        |found| *found == ["10.5.0.8 10.5.0.9"; 2],
    );
    let known_to_docker = [("near", "10.5.0.8"), ("bridged", "10.7.0.9"), ("www.example.com", "192.0.2.80")];
    for (name, address) in [("far", "10.5.0.9"), ("far.blue", "10.5.0.9"), ("hidden", ""), ("hidden.red", "")]
        .iter()
        .chain(&known_to_docker)
    {
        assert_eq!(addresses(one, "near", name), [*address; 2], "{name}");
    }
    assert_says(
        &in_network_of(one, "near", "getent -s dns hosts 10.5.0.9 10.5.0.8"),
        &["far.blue", "near.blue"],
    );
    assert!(server.asked("far").is_empty());
    assert!(!one.sh("nft list tables").contains("vswitch"));

    for (network, name, address) in [("--net=blue", "far", "10.5.0.9"), ("--net=red", "hidden", "10.6.0.9")] {
        let first_query = one.does(&["run", "--rm", network, "busybox", "nslookup", "-type=a", name]);
        assert_says(&first_query, &[address]);
    }
    links_and_priorities_apply_from_the_first_query(one, two);
    links_apply_before_docker_describes_them(one);
    docker_answers_while_the_daemon_is_down(one, &known_to_docker);
}

/// When a host boots, Docker starts containers before it serves its API.
fn links_apply_before_docker_describes_them(one: &mut Docker) {
    one.starts("linked", &["--net=blue", "--link=near:api"]);
    let namespace = one.path(format!("/proc/{}/ns/net", one.pid("linked")));
    one.kill9();
    one.sh("mv /run/docker.sock /run/hidden.sock");
    one.start();
    let resolve = |name| resolve(&namespace, [127, 0, 0, 11].into(), name, false).unwrap_or_default();
    wait_until("the proxy runs", || resolve("far"), |found| *found == [[10, 5, 0, 9].into()].into());
    assert_eq!(resolve("api"), [[10, 5, 0, 8].into()].into());
    assert_eq!(resolve("web").len(), 2, "a name keeps its replica on the other host");
    one.sh("mv /run/hidden.sock /run/docker.sock");
    one.does(&["rm", "-f", "linked"]);
}

fn links_and_priorities_apply_from_the_first_query(one: &Docker, two: &Docker) {
    two.starts("other-api", &["--net=blue", "--ip=10.5.0.20", "--network-alias=api"]);
    one.does(&["network", "create", "--subnet=10.4.0.0/24", "app"]);
    one.starts("own-api", &["--net=app", "--ip=10.4.0.20", "--network-alias=api"]);
    wait_until("the name is known", || addresses(one, "near", "api"), |found| *found == ["10.5.0.20"; 2]);
    let first_query = |options: &[&str]| {
        one.does(&[&["run", "--rm"], options, &["busybox", "nslookup", "-type=a", "api"]].concat())
    };
    // The target of a link may be on either host.
    assert_says(&first_query(&["--net=blue", "--link=near:api"]), &["10.5.0.8"]);
    assert_says(&first_query(&["--net=blue", "--link=far:api"]), &["10.5.0.9"]);

    let ambiguous = || -> String {
        one.ctl(&["doctor"])
            .stdout
            .split_inclusive('\n')
            .filter(|line| line.contains("means different"))
            .collect()
    };
    if one.version() >= 28 {
        assert_says(&first_query(&["--net=name=app,gw-priority=1", "--net=blue"]), &["10.4.0.20"]);
        one.starts("decided", &["--net=name=app,gw-priority=1", "--net=blue"]);
        assert_eq!(addresses(one, "decided", "api"), ["10.4.0.20"; 2]);
        assert_eq!(ambiguous(), "");
    }
    // `web` is the same service in both networks.
    one.does(&["network", "connect", "--alias=web", "app", "near"]);
    assert_eq!(addresses(one, "near", "api"), ["10.5.0.20"; 2]);
    assert_eq!(addresses(one, "near", "api.app"), ["10.4.0.20"; 2]);
    let report = wait_until("doctor reports the name", ambiguous, |report| !report.is_empty());
    assert_says(
        &report,
        &["name api means different containers in networks blue and app", "near", "api.app"],
    );
    assert_eq!(report.lines().count(), 1, "{report}");
    one.does(&["network", "disconnect", "app", "near"]);
}

fn docker_answers_while_the_daemon_is_down(one: &mut Docker, known_to_docker: &[(&str, &str)]) {
    // Like nginx, this client keeps its socket. Port 53 is free for a server in the container.
    let namespace = one.path(format!("/proc/{}/ns/net", one.pid("near")));
    let [client, _server] = inside(&namespace, || {
        ["0.0.0.0:0", "0.0.0.0:53"].map(|at| UdpSocket::bind(at).expect("the port is free"))
    });
    client.connect("127.0.0.11:53").expect("loopback is up");
    client.set_read_timeout(Some(Duration::from_secs(60))).expect("the timeout is valid");
    assert!(resolves(&client, "far"));
    one.kill9();
    wait_until(
        "the table is gone",
        || in_network_of(one, "near", "nft list tables"),
        |tables| !tables.contains("vswitch"),
    );
    assert!(resolves(&client, "bridged") && !resolves(&client, "far"));
    for (name, address) in known_to_docker.iter().chain(&[("web", "10.5.0.8")]) {
        assert_eq!(addresses(one, "near", name), [*address; 2], "{name}");
    }

    let change_table = |one: &Docker, verb: &str| {
        let json = json!({ "nftables": [{ verb: { "table": { "family": "ip", "name": "vswitch " } } }] });
        std::fs::write(one.path("/tmp/table.json"), json.to_string()).expect("the machine has a /tmp");
        in_network_of(one, "near", "nft -j -f /tmp/table.json");
    };
    change_table(one, "add");
    one.start();
    let doctor = || one.ctl(&["doctor"]).stdout;
    wait_until("doctor reports the container", doctor, |report| {
        report.contains("near may not resolve names")
    });
    change_table(one, "delete");
    wait_until("the name resolves again", || resolves(&client, "far"), |found| *found);

    // A container may replace its firewall, with either backend. This also removes the rules of Docker's resolver.
    in_network_of(
        one,
        "near",
        "nft flush ruleset; iptables-legacy -t nat -F
         for chain in INPUT OUTPUT; do
             iptables-legacy -A $chain -m conntrack --ctstate ESTABLISHED -j ACCEPT
             iptables-legacy -A $chain ! -d 127.0.0.11 -j DROP
         done",
    );
    assert_eq!(addresses(one, "near", "far"), ["10.5.0.9"; 2]);
    one.does(&["network", "disconnect", "blue", "near"]);
    wait_until(
        "the table is gone",
        || in_network_of(one, "near", "nft list tables"),
        |tables| !tables.contains("vswitch"),
    );
}

/// Scripts that a container may run on its own firewall. Each of them leaves DNS working for user 1000 on a bridge.
const FIREWALLS: [&str; 5] = [
    "iptables-nft-save >/tmp/rules; iptables-nft -t nat -F; iptables-nft -t nat -X; iptables-nft-restore </tmp/rules",
    "nft list ruleset >/tmp/rules; nft flush ruleset; nft -f /tmp/rules",
    "iptables-nft -A OUTPUT -m conntrack --ctstate ESTABLISHED -j ACCEPT
     iptables-nft -A OUTPUT -m conntrack --ctorigdstport 53 -j ACCEPT
     iptables-nft -A OUTPUT -j DROP",
    "iptables-nft -R OUTPUT 2 -m owner --uid-owner 1000 -j ACCEPT",
    "nft \"table ip hops { chain out { type filter hook output priority -150; ip ttl set 64; }; }\"",
];

#[test]
fn the_firewall_of_a_container_works_as_on_a_bridge() {
    let mut docker = Docker::new();
    vswitch_needs::Need::Installed("nft").require();
    docker.does(&["network", "create", "--subnet=10.7.0.0/24", "plain"]);
    docker.does(&["network", "create", "-d", "vswitch", "--subnet=10.5.0.0/24", "blue"]);
    let inspected = || docker.ctl(&["network", "inspect", "blue"]).code;
    wait_until("vswitchd knows the network's name", inspected, |code| *code == 0);
    docker.run_idle("guest", &["--net=blue", "--ip=10.5.0.9"]);
    docker.starts("bridged", &["--net=plain", "--ip=10.7.0.9"]);
    docker.starts("both", &["--net=plain"]);
    docker.does(&["network", "connect", "blue", "both"]);
    let tables =
        |docker: &Docker| in_network_of(docker, "both", "nft list tables").matches("vswitch").count();
    wait_until("the proxy runs", || tables(&docker), |count| *count == 1);
    for script in FIREWALLS {
        for container in ["bridged", "both"] {
            in_network_of(&docker, container, script);
            assert_eq!(
                addresses_for_user(&docker, container, 1000, "bridged"),
                ["10.7.0.9"; 2],
                "{container}: {script}"
            );
        }
        assert_eq!(addresses_for_user(&docker, "both", 1000, "guest"), ["10.5.0.9"; 2], "{script}");
        assert_eq!(tables(&docker), 1, "{script}");
    }
    let by_root = "RES_OPTIONS=attempts:1 getent -s dns ahostsv4 bridged guest || echo denied";
    assert_eq!(in_network_of(&docker, "both", by_root), "denied\n");

    docker.kill9();
    assert_eq!(addresses_for_user(&docker, "both", 1000, "bridged"), ["10.7.0.9"; 2]);
    docker.start_with_environment(&["VSWITCH_NO_DNS_PROXY=true"]);
    docker.starts("later", &["--net=blue", "--dns=10.5.0.1"]);
    assert_says(&docker.within("later", &["nslookup", "-type=a", "guest"]), &["10.5.0.9"]);
    assert!(!in_network_of(&docker, "later", "nft list tables").contains("vswitch"));
    assert_eq!(tables(&docker), 0);
}
