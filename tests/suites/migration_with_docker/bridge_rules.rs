//! Checks that a host refuses the networks and ports that would bypass its rules for Docker's bridges, unless they have run before.

use std::fs;
use std::net::SocketAddr;

use vswitch_consensus::side_file::list;
use vswitch_tests::ctl::{assert_says, remedy};
use vswitch_tests::lab::DATA_DIR;
use vswitch_tests::outside::{SERVER, address};
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Host, Lab};

use super::{Server, assert_blocked, assert_connects, listen, write_file};

const PROJECT: &str = r#"
name: shop
services:
  web: {image: busybox, command: httpd -f -p 80, stop_signal: SIGKILL, ports: ["8000:80"]}
networks:
  default: {driver: vswitch}
"#;

const SHARED: &str = "--ipam-driver=vswitch --subnet=10.5.0.0/24 -o vswitch.network=shared shared";

/// The rules that fail2ban adds for its first ban, here of a machine that the tests do not use.
const BAN: &str = "iptables -N f2b-web; iptables -A f2b-web -s 192.0.2.66 -j REJECT
    iptables -I DOCKER-USER -p tcp -j f2b-web";

/// Keeps the external host from the containers on bridges.
const DENY_CLIENT: &str =
    "iptables -I DOCKER-USER -p tcp -m conntrack --ctstate DNAT -s 203.0.113.80 -j DROP";

const COPY_RULES: &str = "iptables -N VSWITCH-USER
    iptables -A VSWITCH-USER -p tcp --dport 8000 -s 203.0.113.80 -j DROP
    iptables -I INPUT ! -i lo -j VSWITCH-USER";

const BYPASSED: &str = "iptables chain DOCKER-USER can drop packets";

fn create(flags: &str) -> Vec<&str> {
    ["network", "create", "-d", "vswitch"].into_iter().chain(flags.split_whitespace()).collect()
}

fn port(number: u16) -> SocketAddr {
    SocketAddr::new(address(0)[0], number)
}

fn router(server: &Server) -> std::path::PathBuf {
    server.outside.router().path("/proc/1/ns/net")
}

fn compose(server: &Server, verb: &str) {
    write_file(&server.docker, "/root/compose.yaml", PROJECT);
    server.docker.sh(&format!("docker compose --project-directory=/root {verb} 2>&1"));
}

/// Restricts the ports on bridges, and checks that the rule works there.
fn deny_client(server: &Server) {
    let _old = listen(&server.start("old", &["-p", "7000:80"]), 80);
    server.docker.sh(DENY_CLIENT);
    assert_connects(&router(server), port(7000));
    assert_blocked(&server.outside.netns(), port(7000));
}

#[test]
fn the_first_network_is_refused_until_the_rules_of_docker_user_are_copied() {
    let mut server = Server::without_networks("{}");
    deny_client(&server);

    // These networks have no way out through the host, so they neither are refused nor count as the first.
    server.docker.sh("ip link add lan0 type veth peer name lan1; ip link set lan0 up; ip link set lan1 up");
    for flags in [
        "--internal inner",
        "--ipam-driver=null bare",
        "--ipam-driver=null -o vswitch.wire=on wire",
        "--subnet=10.30.0.0/24 -o parent=lan0 lan",
    ] {
        server.docker.does(&create(flags));
    }
    server.start("inner", &["--net=inner"]);
    assert_eq!(server.docker.term(), 0);
    server.docker.start();

    for flags in ["blue", SHARED] {
        assert_says(
            &server.docker.refuses(&create(flags)),
            &[BYPASSED, "VSWITCH-USER", "egress-deny", "internal"],
        );
    }
    assert_ne!(server.docker.ctl(&["network", "inspect", "shared"]).code, 0);

    server.docker.sh(COPY_RULES);
    compose(&server, "up -d");
    assert_connects(&router(&server), port(8000));
    assert_blocked(&server.outside.netns(), port(8000));
}

#[test]
fn a_project_that_has_run_starts_despite_a_later_ban() {
    let mut server = Server::without_networks("{}");
    server.docker.sh("ufw allow 8000/tcp; ufw --force enable");
    compose(&server, "up -d");
    server.docker.sh(BAN);

    for is_upgrade in [false, true] {
        compose(&server, "down");
        server.docker.kill9();
        if is_upgrade {
            // Older versions do not write this file.
            fs::remove_file(server.docker.path(DATA_DIR).join(list::DOCKER_HOST.name)).unwrap();
        }
        server.docker.start();

        compose(&server, "up -d");
        assert_connects(&server.outside.netns(), port(8000));
        assert_says(&server.doctor(), &[BYPASSED, "port 8000/tcp"]);
    }
}

#[test]
fn a_network_that_an_older_version_has_accepted_counts_as_the_first() {
    let mut server = Server::without_networks("{}");
    let file = server.docker.path(DATA_DIR).join(list::DOCKER_HOST.name);
    let before = fs::read(&file).unwrap();
    compose(&server, "up -d");
    server.docker.sh(BAN);

    // An older version leaves the file as it is.
    server.docker.kill9();
    fs::write(&file, before).unwrap();
    server.docker.start();

    compose(&server, "down");
    compose(&server, "up -d");
    assert_connects(&server.outside.netns(), port(8000));
}

#[test]
fn an_earlier_rule_can_exempt_a_subnet() {
    let server = Server::without_networks("{}");
    let docker = &server.docker;
    docker.sh("ip rule add from 10.0.0.0/8 lookup 100 priority 100; ip -6 rule add from fd00::/8 lookup 100 priority 100");

    // None of these rules sends all packets of just this subnet to the main table first.
    for rule in [
        "from 10.4.0.0/24 lookup main priority 101",
        "from 10.4.0.0/25 lookup main priority 50",
        "from 10.4.0.0/24 lookup main suppress_prefixlength 0 priority 51",
        "from 10.4.0.0/24 to 192.0.2.0/24 lookup main priority 52",
        "from 10.4.0.0/24 fwmark 7 lookup main priority 53",
        "not from 10.4.0.0/24 lookup main priority 54",
        "from all lookup main priority 55",
    ] {
        docker.sh(&format!("ip rule add {rule}"));
    }

    let command = create("--subnet=10.4.0.0/24 --ipv6 --subnet=fd04::/64 direct");
    for exemption in ["ip rule add from 10.4.0.0/24", "ip -6 rule add from fd04::/64"] {
        let refusal = docker.refuses(&command);
        assert_eq!(remedy(&refusal), format!("{exemption} lookup main priority 99"));
        docker.sh(remedy(&refusal));
    }
    docker.does(&command);
}

#[test]
fn stock_firewalld_causes_no_refusal() {
    let mut server = Server::without_networks("{}");
    let docker = &mut server.docker;
    docker.stop_engine();
    docker.sh(
        "mkdir /run/dbus; dbus-daemon --system --fork >/dev/null 2>&1; firewalld --nopid >/dev/null 2>&1",
    );
    wait_until("firewalld runs", || docker.run(&["firewall-cmd", "--state"]), |output| output.code == 0);
    docker.start_engine();

    // Docker reloads firewalld at its first start, which would close the port again.
    docker.sh("firewall-cmd --add-port=8000/tcp");
    compose(&server, "up -d");
    assert_connects(&server.outside.netns(), port(8000));
}

#[test]
fn a_network_is_refused_if_an_ip_rule_diverts_its_subnet() {
    let server = Server::new();
    let docker = &server.docker;
    let _service = server.outside.listen((SERVER[0], 443));
    docker.does(&["network", "create", "--subnet=10.5.7.0/24", "project"]);
    let old = server.start("old", &["--net=project"]);
    assert_connects(&old, (SERVER[0], 443).into());

    // The table stands for a VPN that is down.
    docker.sh("ip route add unreachable default table 200; ip rule add from 10.5.0.0/16 lookup 200 priority 100
        ip -6 rule add from fd05::/64 prohibit priority 101
        ip rule add from 10.6.0.0/16 lookup main; ip rule add fwmark 7 lookup 200; ip rule add to 10.6.0.0/16 lookup 200");
    assert_blocked(&old, (SERVER[0], 443).into());

    for (flags, rule) in [
        ("--subnet=10.5.0.0/24 local", "ip rule 100 (from 10.5.0.0/16)"),
        (SHARED, "ip rule 100 (from 10.5.0.0/16)"),
        ("--subnet=10.7.0.0/24 --ipv6 --subnet=fd05::/64 both", "ip -6 rule 101 (from fd05::/64)"),
    ] {
        assert_says(&docker.refuses(&create(flags)), &[rule, "keep Docker's bridge", "another subnet"]);
    }

    docker.ok(&["network", "create", "-d", "overlay", "--internal", "--subnet=10.5.0.0/24", "shared"]);
    for flags in [
        SHARED,
        "--subnet=10.5.1.0/24 --internal inner",
        "--subnet=10.5.2.0/24 -o vswitch.egress=off closed",
        "--subnet=10.6.0.0/24 other",
    ] {
        docker.does(&create(flags));
    }
}

#[test]
fn a_cluster_wide_port_is_withheld_until_the_rules_of_docker_user_are_copied() {
    let mut server = Server::without_networks("{}");
    deny_client(&server);

    let host = Host::new();
    server.outside.connect(&host, 1);
    let other = Lab::with(host, &["--node-name=other"]);
    let leader = address(1)[0].to_string();
    other.ok(&["cluster", "init", "--advertise-addr", &leader]);
    let token = other.ok_again(&["cluster", "token", "show", "-q", "--role=learner"]);
    server.docker.ok_again(&["cluster", "join", "--token", token.trim(), &leader]);

    other.ok_again(&["network", "create", "-d", "overlay", "blue"]);
    other.run_idle("web", &["--net=blue", "-p", "published=8000,target=80,mode=cluster"]);
    let _web = listen(&other.netns("web"), 80);
    let report =
        wait_until("doctor reports the port", || server.doctor(), |report| report.contains(BYPASSED));
    assert_says(&report, &["web is not reachable at 0.0.0.0:8000", "VSWITCH-USER"]);
    assert_connects(&server.outside.netns(), (address(1)[0], 8000).into());
    for ip in address(0) {
        assert_blocked(&server.outside.netns(), (ip, 8000).into());
    }

    server.docker.sh(COPY_RULES);
    assert_connects(&router(&server), port(8000));
    assert_blocked(&server.outside.netns(), port(8000));

    // From now on, rules without a copy cause only a warning.
    assert_eq!(server.docker.term(), 0);
    server.docker.sh("iptables -F INPUT");
    server.docker.start();
    assert_connects(&router(&server), port(8000));
    assert_says(&server.doctor(), &[BYPASSED, "port 8000/tcp of container web"]);
    assert!(!server.docker.path(DATA_DIR).join(list::BLOCKED_PORTS.name).exists());
}
