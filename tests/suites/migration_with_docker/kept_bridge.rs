//! Follows the page's first layout on two hosts whose firewalls and routing rules restrict the project.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use vswitch_tests::docker::Docker;
use vswitch_tests::name_server::NameServer;
use vswitch_tests::outside::{OTHER_SERVER, Outside, ROUTER, SERVER, address, set_name_servers};
use vswitch_tests::pages::{Page, Step};
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Host, Lab};

use super::{assert_blocked, assert_connects, listen, netns_of, section, write_file};

/// The page's project with a database. Debian 13's machine has no nginx, so busybox is the server.
const PROJECT: &str = r#"
name: shop
services:
  web: {image: busybox, command: httpd -f -p 80, stop_signal: SIGKILL, ports: ["8000:80"]}
  db: {image: busybox, command: httpd -f -p 5432, stop_signal: SIGKILL}
"#;

const WEB: &str = "shop-web-1";
const DB: &str = "shop-db-1";

const COPY_RULES: &str = "Copy your DOCKER-USER rules";

/// A destination that the containers may reach. The router is also the only client that the hosts admit.
const ALLOWED: SocketAddr = SocketAddr::new(ROUTER[0], 443);

/// Destinations that the containers must not reach, each with its IPv4 and IPv6 address and a port. In this order, they are forbidden by
/// a firewall rule for the bridge's subnet, by one for its interface, and by a routing rule.
const FORBIDDEN: [([IpAddr; 2], u16); 3] = [(SERVER, 445), (SERVER, 22), (OTHER_SERVER, 445)];

/// The first host has the current Docker. The second one has Debian 13's Docker 26 and Compose 2.26, which ignore `gw_priority`.
#[test]
fn every_rule_still_applies_and_containers_find_each_other() {
    let outside = Outside::new();
    let _services =
        [listen(&router(&outside), 443), listen(&outside.netns(), 445), listen(&outside.netns(), 22)];
    let name_server = NameServer::start_within(&router(&outside), ROUTER[0]);
    name_server.add("example.org", &SERVER[..1]);

    let hosts =
        [start(&outside, 0, Host::with_newer_docker()), start(&outside, 1, Host::with_docker_and_ufw())];
    join(&hosts);
    for (index, host) in (0..).zip(&hosts) {
        add_rules(host);
        assert_rules_apply(&outside, index, host);
    }

    for (index, host) in (0..).zip(&hosts) {
        follow(host, &steps("Keep the bridge"));
        assert_rules_apply(&outside, index, host);
        assert_no_way_out(host, "10.5.1.1");
        assert!(host.does(&["port", WEB]).contains(":8000"));
        assert_resolves(host, "example.org", &SERVER[..1]);
    }
    names_lead_to_the_documented_containers(&hosts);

    // The first step of this section is the original rule, which the hosts have already.
    for host in &hosts {
        follow(host, &steps(COPY_RULES)[1..]);
    }
    follow(&hosts[0], &steps("Add a cluster-wide port"));
    for (index, host) in (0..).zip(&hosts) {
        assert_serves(&outside, SocketAddr::new(address(index)[0], 8080));
        assert_rules_apply(&outside, index, host);
    }
    assert_no_way_out(&hosts[0], "10.5.2.1");
}

fn router(outside: &Outside) -> PathBuf {
    outside.router().path("/proc/1/ns/net")
}

/// Starts Docker, vswitchd and the project on a machine.
fn start(outside: &Outside, index: u8, host: Host) -> Docker {
    outside.plug(&host, index);
    set_name_servers(&host, &ROUTER[..1]);
    // Docker's own proxy would accept IPv6 clients without passing `DOCKER-USER`, even before the move.
    write_file(&host, "/etc/docker/daemon.json", r#"{"userland-proxy": false}"#);
    write_file(&host, "/root/compose.yaml", PROJECT);

    let docker = Docker::beside(Lab::with(host, &["--docker-plugin", &format!("--node-name=host{index}")]));
    compose(&docker, "up -d");
    docker
}

fn compose(host: &Docker, arguments: &str) {
    let command = format!("compose --project-directory=/root {arguments}");
    host.does(&Vec::from_iter(command.split_whitespace()));
}

fn join([first, second]: &[Docker; 2]) {
    let leader = address(0)[0].to_string();
    first.ok(&["cluster", "init", "--advertise-addr", &leader]);
    let token = first.ok_again(&["cluster", "token", "show", "-q", "--role=learner"]);
    second.ok_again(&["cluster", "join", "--token", token.trim(), &leader]);
}

/// Returns the files of a section and its commands for `host1`, with the router as the admitted client.
fn steps(heading: &str) -> Vec<Step> {
    let mut steps = Page::read(&section(heading).replace("10.8.0.2", &ROUTER[0].to_string())).steps;
    steps.retain(|step| !matches!(step, Step::Type(typed) if typed.host != "host1"));
    steps
}

/// Performs steps of the page. `db` joins the same networks as `web`, but gets no cluster-wide port.
fn follow(host: &Docker, steps: &[Step]) {
    for step in steps {
        match step {
            Step::Type(typed) => match typed.command.strip_prefix("docker compose ") {
                Some(arguments) => compose(host, arguments),
                None => _ = host.sh(&typed.command),
            },
            Step::Write { path, content, .. } => {
                let (services, networks) = content.split_once("\nnetworks:").unwrap();
                let web = services.strip_prefix("services:").unwrap();
                let db = web.replace("web:", "db:").replace(r#"vswitch.publish: "8080:80""#, "");
                write_file(host, &format!("/root/{path}"), &format!("{services}{db}\nnetworks:{networks}"));
            }
        }
    }
}

fn add_rules(host: &Docker) {
    follow(host, &steps(COPY_RULES)[..1]);

    let subnet = host.says("{{(index .IPAM.Config 0).Subnet}}", "shop_default");
    let interface = format!("br-{}", &host.says("{{.Id}}", "shop_default")[..12]);
    host.sh(&format!(
        "iptables -I DOCKER-USER -s {subnet} -d {nas} -p tcp --dport 445 -j REJECT
         iptables -I DOCKER-USER -i {interface} -p tcp --dport 22 -j REJECT
         ip rule add from {subnet} to {behind_vpn} prohibit",
        nas = SERVER[0],
        behind_vpn = OTHER_SERVER[0],
    ));
}

fn forbidden() -> impl Iterator<Item = SocketAddr> {
    FORBIDDEN.into_iter().flat_map(|(addresses, port)| addresses.map(|ip| SocketAddr::new(ip, port)))
}

/// Checks that the admitted client gets a response from `web`, whose directory has no start page.
fn assert_serves(outside: &Outside, port: SocketAddr) {
    let url = format!("http://{port}/");
    let fetch = || outside.router().run(&["curl", "-s", "--noproxy", "*", "--max-time", "5", &url]).stdout;
    wait_until(&format!("{port} responds"), fetch, |page| page.contains("404 Not Found"));
}

fn assert_rules_apply(outside: &Outside, index: u8, host: &Docker) {
    assert_serves(outside, SocketAddr::new(address(index)[0], 8000));
    for ip in address(index) {
        assert_blocked(&outside.netns(), (ip, 8000).into());
        assert_blocked(&outside.netns(), (ip, 8080).into());
    }

    let web = netns_of(host, WEB);
    assert_connects(&web, ALLOWED);
    for to in forbidden() {
        assert_connects(&host.path("/proc/1/ns/net"), to);
        assert_blocked(&web, to);
    }
}

/// Checks that a container gains nothing by routing through the gateway of a shared network.
fn assert_no_way_out(host: &Docker, gateway: &str) {
    host.within(WEB, &["ip", "route", "add", "203.0.113.0/24", "via", gateway]);
    for to in forbidden() {
        assert_blocked(&netns_of(host, WEB), to);
    }
    host.within(WEB, &["ip", "route", "del", "203.0.113.0/24"]);
}

/// Waits until a name has exactly these IPv4 addresses for `web`.
#[track_caller]
fn assert_resolves(host: &Docker, name: &str, expected: &[IpAddr]) {
    let look_up = || -> BTreeSet<IpAddr> {
        let output = host.run_beside(host.pid(WEB), &["nslookup", "-type=a", &format!("{name}.")]);
        output.stdout.lines().filter_map(|line| line.strip_prefix("Address: ")?.parse().ok()).collect()
    };
    let expected = BTreeSet::from_iter(expected.iter().copied());
    wait_until(&format!("{name} leads to {expected:?}"), look_up, |found| *found == expected);
}

/// Checks the table in the section "Service names".
fn names_lead_to_the_documented_containers(hosts: &[Docker; 2]) {
    let db_in = |network: &str| -> [IpAddr; 2] {
        let format = format!("{{{{.NetworkSettings.Networks.{network}.IPAddress}}}}");
        hosts.each_ref().map(|host| host.says(&format, DB).parse().unwrap())
    };
    let local = db_in("shop_default");
    let shared = db_in("backend");

    for (index, host) in hosts.iter().enumerate() {
        assert_resolves(host, "db", &[local[index]]);
        assert_resolves(host, "db.shop_default", &[local[index]]);
        assert_resolves(host, "db.backend", &shared);
        assert_connects(&netns_of(host, WEB), (shared[1 - index], 5432).into());
    }

    for (index, host) in hosts.iter().enumerate() {
        let remote = db_in("backend")[1 - index];
        host.does(&["stop", DB]);
        assert_resolves(host, "db", &[remote]);
        assert_resolves(host, "db.shop_default", &[]);
        host.does(&["start", DB]);
    }
}
