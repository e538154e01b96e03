//! The names of Compose services while they start, move and run on several hosts.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::{fs, thread};

use vswitch_needs::Need;
use vswitch_tests::Cluster;
use vswitch_tests::pages::machine::NGINX_IMAGE;

use super::hosts::{CREATE, engines};
use super::options::{compose, composes};
use super::*;
use crate::combination::probes::resolve;

/// Returns the IPv4 addresses that a container gets for a name.
fn lookup(docker: &Docker, container: &str, name: &str) -> BTreeSet<IpAddr> {
    let namespace = docker.path(format!("/proc/{}/ns/net", docker.pid(container)));
    resolve(&namespace, [127, 0, 0, 11].into(), name, false).unwrap_or_default()
}

fn address_of(docker: &Docker, container: &str) -> IpAddr {
    docker.says("{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}", container).parse().unwrap()
}

/// Imports the image `nginx`. Returns `false`, and counts the test as skipped, if the machine has no nginx.
fn import_nginx(docker: &Docker) -> bool {
    if docker.run(&["test", "-x", "/usr/sbin/nginx"]).code != 0 {
        return Need::Missing("nginx beside this version of Docker").check();
    }
    docker.sh(NGINX_IMAGE);
    true
}

/// Starts nginx in the network `blue`, with these directives in its only `server` block.
fn start_nginx(docker: &Docker, name: &str, server: &str) {
    fs::write(docker.path("/tmp/nginx.conf"), format!("events {{}} http {{ server {{ {server} }} }}"))
        .unwrap();
    let volume = "--volume=/tmp/nginx.conf:/etc/nginx/nginx.conf";
    docker.does(&["run", "-d", "--net=blue", &format!("--name={name}"), volume, "nginx"]);
}

/// Runs a replica of `api` whose first command looks up that name. Returns its own address and those in the response.
fn first_response(docker: &Docker) -> (IpAddr, BTreeSet<IpAddr>) {
    let script = "nslookup -type=a api.; hostname -i";
    let output =
        docker.does(&["run", "--rm", "--net=blue", "--network-alias=api", "busybox", "sh", "-c", script]);
    let mut addresses = output
        .split_whitespace()
        .filter(|word| word.starts_with("10.0.0."))
        .map(|word| word.parse().unwrap());
    (addresses.next_back().unwrap(), addresses.collect())
}

#[test]
fn the_first_query_of_a_replica_includes_its_own_address() {
    check_first_queries(8);
}

#[test]
#[ignore = "minutes: make soak"]
fn soak_the_first_query_of_a_replica_includes_its_own_address() {
    check_first_queries(100);
}

fn check_first_queries(starts: u32) {
    let (hosts, _cluster) = engines(&[], 2);
    let [one, two] = &hosts[..] else { panic!("there are two") };
    one.does(&CREATE);
    two.does(&CREATE);
    one.starts("far", &["--net=blue", "--network-alias=api"]);

    thread::scope(|scope| {
        let replicas = scope.spawn(|| {
            for start in 1..=starts {
                let (own, found) = first_response(two);
                assert!(found.contains(&own), "start {start}: {own} is not in {found:?}");
            }
        });
        // Other containers keep the engine, the daemon and the cluster busy.
        while !replicas.is_finished() {
            two.does(&["run", "--rm", "--net=blue", "busybox", "true"]);
        }
    });
}

#[test]
fn a_service_moves_from_a_failed_host_without_a_quorum() {
    let (mut hosts, cluster) = engines(&[], 2);
    a_service_moves(&mut hosts, &cluster, 1);
}

/// Two followers exchange no Raft messages, so neither notices that the other has failed.
#[test]
fn a_service_moves_from_a_failed_follower_to_another() {
    let mut cluster = Cluster::with(3, &["--docker-plugin"]);
    cluster.join_all();
    let mut hosts: Vec<_> = cluster.labs.drain(1..).map(Docker::beside).collect();
    a_service_moves(&mut hosts, &cluster, 2);
}

/// Moves `api` from the second host, whose index in the cluster is `failing`, to the first.
fn a_service_moves(hosts: &mut [Docker], cluster: &Cluster, failing: usize) {
    let [one, two] = hosts else { panic!("there are two") };
    if !import_nginx(one) {
        return;
    }
    one.does(&CREATE);
    two.does(&CREATE);
    one.starts("client", &["--net=blue"]);
    two.starts("api", &["--net=blue"]);
    let old = address_of(two, "api");
    wait_until("the name resolves", || lookup(one, "client", "api"), |found| found.contains(&old));
    one.wait_for_spares(1);

    cluster.set_cable(failing, false);
    two.cut_power();
    wait_until("the host is down", || one.ctl(&["cluster", "health"]), |health| health.code != 0);

    let (own, found) = first_response(one);
    assert_eq!(found, [own].into());

    start_nginx(one, "api", "listen api:80; return 200 moved;");
    let url = format!("http://{}/", address_of(one, "api"));
    eventually("nginx responds", || {
        assert_ne!(one.pid("api"), 0, "{:?}", one.docker(&["logs", "api"]));
        let page = one.run_beside(one.pid("client"), &["wget", "-qO-", &url]);
        ensure!(page.stdout == "moved", "{page:?}");
        Ok(())
    });
}

/// Returns the `networks` section of the README's Compose file.
fn readme_networks() -> &'static str {
    let readme = include_str!("../../../README.md");
    readme[readme.find("\nnetworks:\n").unwrap()..].split_once("```").unwrap().0
}

/// Returns the `services` section of a project with `db` and `web`. `web` gets the additional `settings`.
fn services(settings: &str) -> String {
    let idle = "image: busybox, command: sleep 100000, stop_signal: SIGKILL";
    format!("services: {{db: {{{idle}}}, web: {{{idle}, {settings}}}}}")
}

/// Returns the name of a service's container.
fn container_of(docker: &Docker, service: &str) -> String {
    docker.does(&[
        "ps",
        "--format={{.Names}}",
        &format!("--filter=label=com.docker.compose.service={service}"),
    ])
}

#[test]
fn a_link_leads_only_to_the_container_that_compose_linked() {
    let (hosts, cluster) = engines(&[], 2);
    let _names = hosts::serve_names(&hosts, &cluster);
    for host in &hosts {
        composes(host, &(services("links: [db]") + readme_networks()));
    }
    let web = container_of(&hosts[0], "web");
    let db = container_of(&hosts[0], "db");

    for host in &hosts {
        wait_until("the databases are replicas", || lookup(host, &db, "db"), |found| found.len() == 2);
        assert_eq!(lookup(host, &web, "db"), [address_of(host, &db)].into());
    }

    compose(&hosts[0], "stop db");
    // A container without the link still finds the other host's database.
    hosts[0].starts("later", &["--net", &hosts[0].says("{{.HostConfig.NetworkMode}}", &web)]);
    wait_until("one database is left", || lookup(&hosts[0], "later", "db"), |found| found.len() == 1);
    assert_eq!(lookup(&hosts[0], &web, "db"), [].into());

    hosts[0].does(&["start", &db]);
    assert_eq!(lookup(&hosts[0], &web, "db"), [address_of(&hosts[0], &db)].into());
}

#[test]
fn local_and_remote_clients_have_the_same_reverse_domain() {
    let (hosts, _cluster) = engines(&[], 2);
    for host in &hosts {
        composes(host, &(services("") + readme_networks()));
    }
    let web = container_of(&hosts[0], "web");
    let db = container_of(&hosts[0], "db");
    let name = format!("{web}.blue");
    let clients =
        wait_until("both clients resolve", || lookup(&hosts[0], &db, &name), |found| found.len() == 2);

    for client in clients {
        assert_says(&hosts[0].within(&db, &["nslookup", &client.to_string()]), &[&format!("name = {name}")]);
    }
}

#[test]
fn the_manuals_nginx_finds_other_hosts_after_a_daemon_restart() {
    let (mut hosts, _cluster) = engines(&[], 2);
    let [one, two] = &mut hosts[..] else { panic!("there are two") };
    if !import_nginx(one) {
        return;
    }
    for (host, name) in [(&*one, "near"), (&*two, "far")] {
        host.does(&CREATE);
        cluster_ports::serve(host, name, &["--net=blue", "--network-alias=web"]);
    }
    let manual = include_str!("../../../docs/docker.md");
    let example = manual.split_once("```nginx\n").unwrap().1.split_once("```").unwrap().0;
    start_nginx(one, "proxy", &format!("{example} location /ready {{ return 200 ready; }}"));
    wait_until("nginx listens", || fetch_from_proxy(one, "ready"), |page| page == "ready");

    // This request makes nginx cache the response of Docker's resolver.
    assert_eq!(one.term(), 0);
    wait_until("Docker answers", || lookup(one, "proxy", "web"), |found| found.len() == 1);
    fetch_from_proxy(one, "hostname");
    one.start();

    one.does(&["stop", "near"]);
    wait_until("the other host serves", || fetch_from_proxy(one, "hostname"), |page| page == "far\n");
}

fn fetch_from_proxy(docker: &Docker, path: &str) -> String {
    docker.docker(&["exec", "proxy", "curl", "-s", "-m", "3", &format!("http://127.0.0.1/{path}")]).stdout
}

#[test]
fn doctor_reports_the_aliases_that_compose_drops_in_a_move() {
    let docker = Docker::new();
    if docker.version() < 28 && !Need::Missing("a Compose that recreates changed networks").check() {
        return;
    }
    let doctor = || docker.ctl(&["doctor"]).stdout;
    let finding = "the name db does not lead to Docker container project-db-1";
    composes(&docker, &services(""));

    // Compose keeps the containers if the network keeps its name.
    composes(&docker, &(services("") + &readme_networks().replace("name: blue", "")));
    let report = wait_until("doctor names the container", doctor, |report| report.contains(finding));
    assert_says(&report, &["docker compose up -d --force-recreate"]);
    assert_eq!(docker.log().matches(finding).count(), 1);

    compose(&docker, "up -d --force-recreate");
    docker.assert_pings("project-web-1", "db");
    wait_until("the finding is gone", doctor, |report| !report.contains("without its aliases"));

    // These endpoints are not meant to have the alias.
    docker.does(&["network", "create", "-d", "vswitch", "extra"]);
    docker.does(&["network", "connect", "extra", "project-db-1"]);
    compose(&docker, "run -d --name=job web");
    wait_until("the job is known", || docker.ok(&["ps"]), |listed| listed.contains("job"));
    assert!(!doctor().contains("without its aliases"));
}

#[test]
fn doctor_expects_no_alias_for_a_service_with_a_network_mode() {
    let docker = Docker::new();
    docker.does(&["network", "create", "-d", "vswitch", "extra"]);
    composes(&docker, &services("network_mode: extra"));
    let db = container_of(&docker, "db");
    docker.does(&["network", "connect", "extra", &db]);

    // A container's first query waits until the daemon knows its aliases.
    docker.assert_pings(&container_of(&docker, "web"), &db);
    wait_until("both are known", || docker.ok(&["ps"]), |listed| listed.contains(&db));
    assert!(!docker.ctl(&["doctor"]).stdout.contains("without its aliases"));
    assert!(!docker.log().contains("without its aliases"));
}

#[test]
fn both_ways_to_move_a_project_keep_its_names() {
    let docker = Docker::new();
    for is_stopped_first in [true, false] {
        composes(&docker, &services("volumes: [/data]"));
        let web = container_of(&docker, "web");
        docker.within(&web, &["touch", "/data/kept"]);
        if is_stopped_first {
            compose(&docker, "down");
        }

        let file = services("volumes: [/data]") + readme_networks();
        fs::write(docker.path("/tmp/project/docker-compose.yml"), file).unwrap();
        compose(&docker, if is_stopped_first { "up -d" } else { "up -d --force-recreate" });

        assert_says(&docker.within(&web, &["ping", "-c", "1", "db"]), &["10.5.0."]);
        assert_eq!(docker.within(&web, &["ls", "/data"]), if is_stopped_first { "" } else { "kept" });
        compose(&docker, "down");
    }
}
