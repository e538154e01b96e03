//! Docker's addresses and replicas through restarts, reboots and absent peers.
//!
//! `ADDRESS_SEED=n` selects the seed of the random test. `make soak` runs many.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::os::fd::AsRawFd;
use std::time::Instant;

use anyhow::ensure;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use vswitch_tests::Host;
use vswitch_tests::cluster::daemon;
use vswitch_tests::docker::Docker;
use vswitch_tests::wait::eventually;

use super::*;

vswitch_needs::needs!(Root);

const CREATE: [&str; 4] = ["network", "create", "--driver=vswitch", "--ipam-driver=vswitch"];

fn create_shared(docker: &Docker, name: &str, options: &[&str]) {
    docker.does(&[&CREATE, options, &[&format!("--opt=vswitch.network={name}"), name]].concat());
}

/// Returns the IPv4 address of each running container in a network.
fn addresses(docker: &Docker, network: &str) -> BTreeMap<String, String> {
    let entry = |member: &String| {
        let fields: Vec<&str> = member.split([' ', '/']).collect();
        (fields[0].into(), fields[1].into())
    };
    docker.members(network).iter().map(entry).collect()
}

fn used(docker: &Docker, network: &str) -> BTreeSet<String> {
    addresses(docker, network).into_values().collect()
}

/// Starts a machine with a new boot ID, and with the files of its previous boot if there was one.
fn boot(cluster: &Cluster, index: usize, host: Host, disk: Option<File>, has_line: bool) -> Docker {
    if let Some(disk) = disk {
        let files = format!("/proc/{}/fd/{}", std::process::id(), disk.as_raw_fd());
        Host::real().sh(&format!("cp -a {files}/docker {files}/vswitch {}", host.path("/tmp").display()));
    }
    host.sh(
        "cat /proc/sys/kernel/random/uuid >/run/id; mount --bind /run/id /proc/sys/kernel/random/boot_id",
    );
    cluster.fabric().sh(&format!("ip link delete port{index} 2>/dev/null || true"));
    cluster.connect(index, &host);
    cluster.set_cable(index, has_line);
    Docker::beside(daemon(host, index, &["--docker-plugin", "--log-level=debug"]))
}

/// Turns a machine off, and returns its `/tmp`, which holds the data of both daemons.
fn turn_off(mut docker: Docker, is_clean: bool) -> File {
    let disk = File::open(docker.path("/tmp")).unwrap();
    if is_clean {
        docker.stop_engine();
        assert_eq!(docker.term(), 0);
    }
    docker.cut_power();
    disk
}

#[test]
fn all_containers_return_when_a_host_boots_before_its_line() {
    let mut cluster = voter_and_learner(&["--docker-plugin"]);
    let docker = Docker::beside(cluster.labs.remove(1));
    create_shared(&docker, "net", &["--subnet=10.5.0.0/24"]);
    create_shared(&docker, "small", &["--subnet=10.6.0.0/26", "--ipv6", "--subnet=fd06::/64"]);
    (0..10).for_each(|number| _ = docker.starts(&format!("c{number}"), &["--restart=always", "--net=net"]));
    docker.starts("fixed", &["--restart=always", "--net=net", "--ip=10.5.0.12"]);
    docker.starts("plain", &["--restart=always", "--net=small"]);
    docker.starts("both", &["--restart=always", "--net=small", "--ip=10.6.0.9", "--ip6=fd06::9"]);
    create_shared(&docker, "dual", &["--subnet=10.7.0.0/24", "--ipv6", "--subnet=fd07::/64"]);
    docker.starts("six", &["--restart=always", "--net=dual", "--ip6=fd07::66"]);
    docker.wait_for_spares(2);
    let before = [used(&docker, "net"), used(&docker, "small")];

    let docker = boot(&cluster, 1, Host::new(), Some(turn_off(docker, true)), false);
    assert_eq!([used(&docker, "net"), used(&docker, "small")], before);
    docker.wait_for_ping("c0", "10.5.0.12");
    docker.assert_pings("plain", "fd06::9");
    docker.assert_pings("six", "fd07::1");

    docker.does(&["create", "-it", "--name=late", "--net=net", "--ip=10.5.0.99", "busybox"]);
    assert_ne!(docker.docker(&["start", "late"]).code, 0);
    let finding = "did not start, because it needed 10.5.0.99 in network net";
    wait_for_finding(&docker, finding, true);
    cluster.set_cable(1, true);
    docker.does(&["start", "late"]);
    wait_for_finding(&docker, finding, false);
    cluster.labs[0].run_idle("far", &["--net=net", "--net=small", "--net=dual"]);
    for target in ["c9", "fixed", "plain", "six", "fd07::66", "fd06::9"] {
        cluster.labs[0].wait_until_reaches("far", target);
    }
}

#[test]
fn containers_return_to_networks_without_spare_addresses() {
    let mut cluster = voter_and_learner(&["--docker-plugin"]);
    let mut docker = Docker::beside(cluster.labs.remove(1));
    create_shared(&docker, "small", &["--subnet=10.6.0.0/26", "--ipv6", "--subnet=fd06::/64"]);
    docker.ok(&["network", "create", "-d", "overlay", "--wire", "wire"]);
    docker.does(&[
        "network",
        "create",
        "-d=vswitch",
        "--ipam-driver=null",
        "-o=vswitch.network=wire",
        "wire",
    ]);
    cluster.labs[0].run_idle("far", &["--net=wire", "--net=small"]);
    docker.starts("router", &["--restart=always", "--net=wire"]);
    docker.starts("six", &["--restart=always", "--net=small", "--ip6=fd06::66"]);
    docker.starts("seven", &["--restart=always", "--net=small", "--ip6=fd06::77"]);
    docker.starts("plain", &["--restart=always", "--net=small"]);
    for is_clean in [true, false] {
        if !is_clean {
            // The power cut interrupts a start, which has taken the only idle address.
            docker.does(&["stop", "-t0", "plain"]);
            let request = r#"{"PoolID": "local/10.6.0.0/26",
                              "Options": {"com.docker.network.endpoint.macaddress": "02:00:00:00:00:77"}}"#;
            assert!(docker.call("/IpamDriver.RequestAddress", request)["Address"].is_string());
        }
        docker = boot(&cluster, 1, Host::new(), Some(turn_off(docker, is_clean)), false);
        assert_eq!((used(&docker, "small").len(), docker.members("wire").len()), (3, 1));
        docker.assert_pings("plain", "fd06::77");
        docker.assert_pings("plain", "fd06::66");
        cluster.set_cable(1, true);
        for target in used(&docker, "small").iter().map(String::as_str).chain(["fd06::66", "fd06::77"]) {
            cluster.labs[0].wait_until_reaches("far", target);
        }
        let carrier = || cluster.labs[0].exec_ok("far", &["cat", "/sys/class/net/eth0/carrier"]);
        vswitch_tests::wait::wait_until("the wire has both ends", carrier, |carrier| carrier == "1\n");
    }
}

#[test]
fn restarts_do_not_move_addresses() {
    let mut docker = Docker::new();
    create_shared(&docker, "shared", &["--subnet=10.5.0.0/24"]);
    docker.does(&[&CREATE[..], &["--subnet=10.6.0.0/24", "local"]].concat());
    for (name, host) in [("low", 3), ("high", 12)] {
        docker.starts(name, &["--restart=always", "--net=shared", &format!("--ip=10.5.0.{host}")]);
        docker.does(&["network", "connect", &format!("--ip=10.6.0.{host}"), "local", name]);
    }
    docker.does(&["stop", "-t0", "low"]);
    for name in ["ca", "cb", "cc", "cd", "ce"] {
        docker.starts(name, &["--restart=always", "--net=shared"]);
        docker.does(&["network", "connect", "local", name]);
    }
    docker.does(&["start", "low"]);
    let networks = ["shared", "local"];
    let before = networks.map(|network| used(&docker, network));
    for _ in 0..2 {
        docker.stop_engine();
        docker.start_engine();
        assert_eq!(networks.map(|network| used(&docker, network)), before);
    }
    docker.does(&["rm", "-f", "ca"]);
    let before = networks.map(|network| addresses(&docker, network));
    docker.does(&["restart", "-t0", "cd", "cb"]);
    assert_eq!(networks.map(|network| addresses(&docker, network)), before);
}

#[test]
fn containers_that_stop_and_start_in_order_keep_their_addresses() {
    let mut docker = Docker::new();
    create_shared(&docker, "shared", &["--subnet=10.5.0.0/24"]);
    docker.does(&[&CREATE[..], &["--subnet=10.6.0.0/24", "local"]].concat());
    for name in ["ca", "cb"] {
        docker.starts(name, &["--net=shared"]);
        docker.does(&["network", "connect", "local", name]);
    }
    let networks = ["shared", "local"];
    let before = networks.map(|network| addresses(&docker, network));

    for restarts_daemon in [false, true] {
        docker.does(&["stop", "-t0", "ca"]);
        docker.does(&["stop", "-t0", "cb"]);
        if restarts_daemon {
            assert_eq!(docker.term(), 0);
            docker.start();
        }
        docker.does(&["start", "ca"]);
        docker.does(&["start", "cb"]);
        assert_eq!(networks.map(|network| addresses(&docker, network)), before, "restart: {restarts_daemon}");
    }

    // A container that restarts alone does not take a lower address that was free before.
    docker.does(&["stop", "-t0", "ca"]);
    assert_eq!(docker.term(), 0);
    docker.start();
    docker.does(&["restart", "-t0", "cb"]);
    for (network, before) in networks.into_iter().zip(before) {
        assert_eq!(addresses(&docker, network)["cb"], before["cb"]);
    }
}

/// Waits until vswitchd knows a container's name. It notices the removal only of containers that it has identified.
fn wait_until_identified(docker: &Docker, network: &str, name: &str) {
    eventually(&format!("vswitchd identifies {name}"), || {
        let shown = docker.ctl(&["network", "inspect", network]).stdout;
        ensure!(shown.contains(&format!("\"{name}\"")), "{shown}");
        Ok(())
    });
}

#[test]
fn a_recreated_container_keeps_its_address_after_a_one_off_container() {
    let docker = Docker::new();
    create_shared(&docker, "shared", &["--subnet=10.5.0.0/24"]);
    docker.does(&[&CREATE[..], &["--subnet=10.6.0.0/24", "local"]].concat());

    for network in ["shared", "local"] {
        let option = format!("--net={network}");
        docker.starts("web", &[&option]);
        wait_until_identified(&docker, network, "web");
        let before = addresses(&docker, network);

        // Both take an address. The first may exit before vswitchd identifies it, and the second never runs.
        for (command, code) in [("true", 0), ("missing-program", 127)] {
            assert_eq!(docker.docker(&["run", "--rm", &option, "busybox", command]).code, code);
            docker.does(&["rm", "-f", "web"]);
            docker.starts("web", &[&option]);
            wait_until_identified(&docker, network, "web");
            assert_eq!(addresses(&docker, network), before, "after {command}");
        }

        docker.does(&["rm", "-f", "web"]);
    }
}

#[test]
fn a_recreated_container_keeps_its_address_while_a_later_one_is_stopped() {
    let docker = Docker::new();
    create_shared(&docker, "shared", &["--subnet=10.5.0.0/24"]);
    docker.does(&[&CREATE[..], &["--subnet=10.6.0.0/24", "local"]].concat());

    for network in ["shared", "local"] {
        let option = format!("--net={network}");
        docker.starts("web", &[&option]);
        docker.starts("worker", &[&option]);
        wait_until_identified(&docker, network, "web");
        wait_until_identified(&docker, network, "worker");
        let before = addresses(&docker, network);

        docker.does(&["stop", "-t0", "worker"]);
        docker.does(&["rm", "-f", "web"]);
        docker.starts("web", &[&option]);
        docker.does(&["start", "worker"]);
        assert_eq!(addresses(&docker, network), before);

        docker.does(&["rm", "-f", "web", "worker"]);
    }
}

with_each_interface! { a_container_that_lost_its_address_gets_another, }

fn a_container_that_lost_its_address_gets_another(ports: &str) {
    let mut cluster = voter_and_learner(&["--docker-plugin", &format!("--ports={ports}")]);
    let (docker, voter) = (Docker::beside(cluster.labs.remove(1)), &cluster.labs[0]);
    create_shared(&docker, "net", &["--subnet=10.5.0.0/24"]);
    docker.starts("web", &["--net=net"]);
    docker.does(&["stop", "-t0", "web"]);
    wait_for_leases(&docker, 0);
    cluster.set_cable(1, false);
    docker.does(&["start", "web"]);
    voter.run_idle("taker", &["--net=net", "--ip=10.5.0.2"]);
    cluster.set_cable(1, true);
    let finding = "container web: another container took 10.5.0.2";
    wait_for_finding(&docker, finding, true);
    voter.wait_until_reaches("taker", "web");
    let shown = docker.within("web", &["sh", "-c", "ip -o address; ip route"]);
    assert_says(&shown, &["10.5.0.3/24", "default via 10.5.0.1 dev eth0"]);
    assert!(!shown.contains("10.5.0.2/"), "{shown}");
    docker.does(&["restart", "-t0", "web"]);
    assert_eq!(addresses(&docker, "net")["web"], "10.5.0.3");
    wait_for_finding(&docker, finding, false);
    docker.removes_all("net");
    wait_for_leases(voter, 1);
}

#[derive(Debug, Clone, Copy)]
enum Step {
    Reboot { is_clean: bool },
    Restart,
    Recreate,
    RunOnce,
}

const SERVICES: [&str; 3] = ["one", "two", "fixed"];

/// Returns a host's fixed address, which lies among those that the cluster assigns first.
fn fixed_address(host: usize) -> String {
    format!("10.5.0.{}", 3 + 2 * host)
}

fn compose(docker: &Docker, host: usize, arguments: &str) {
    let service = |name: &str| {
        let options = match name {
            "fixed" => format!("ipv4_address: {}", fixed_address(host)),
            "two" => "aliases: [site], driver_opts: {vswitch.publish: '8080:80 8080:80/udp'}".into(),
            _ => String::new(),
        };
        format!(
            "{name}: {{image: busybox, container_name: {name}, hostname: host{host}, command: httpd -f -h /etc, restart: always, \
             stop_signal: SIGKILL, networks: {{net: {{{options}}}}}}}"
        )
    };
    let file = format!(
        "{{services: {{{}}}, networks: {{net: {{external: true}}}}}}",
        SERVICES.map(service).join(", ")
    );
    std::fs::write(docker.path("/tmp/compose.yaml"), file).unwrap();
    let command = format!("compose -f /tmp/compose.yaml {arguments}");
    docker.does(&command.split(' ').collect::<Vec<_>>());
}

/// Waits until the names and the shared port of a host lead to the replicas on exactly these hosts, given with their numbers.
fn wait_for_replicas(docker: &Docker, serving: &[(usize, &Docker)]) {
    let hostnames: BTreeSet<String> = serving.iter().map(|(at, _)| format!("host{at}")).collect();
    let replicas: Vec<_> = serving.iter().map(|(_, host)| addresses(host, "net")).collect();
    let client = docker.pid("one");
    eventually(&format!("only the replicas on {hostnames:?} get clients"), || {
        let answers =
            docker.run(&["curl", "-sS", "--fail-early", "-m", "5", "http://127.0.0.1:8080/hostname?[1-6]"]);
        let servers: BTreeSet<String> = answers.stdout.lines().map(String::from).collect();
        ensure!(answers.code == 0 && servers == hostnames, "{answers:?}");
        // A TCP client would be passed on to another replica, but each UDP socket leads to one replica.
        let sockets = docker.sh("ss -Hlun4 sport 8080");
        ensure!(sockets.lines().count() == serving.len(), "the UDP sockets are {sockets}");
        for service in SERVICES {
            let answer = docker.run_beside(client, &["nslookup", "-type=a", service]).stdout;
            let found: BTreeSet<&str> =
                answer.split_whitespace().filter(|word| word.starts_with("10.5.")).collect();
            let expected: BTreeSet<&str> = replicas.iter().map(|of_host| &*of_host[service]).collect();
            ensure!(found == expected, "{answer}");
        }
        Ok(())
    });
}

/// Runs every kind of step once with and once without a quorum in each round, in random order and on random hosts.
fn run(seed: u64, rounds: usize) {
    println!("ADDRESS_SEED={seed}");
    let (mut random, cluster) = (StdRng::seed_from_u64(seed), Cluster::without_daemons());
    let mut hosts: Vec<Docker> =
        (0..2).map(|at| boot(&cluster, at, Host::with_newer_docker(), None, true)).collect();
    hosts[0].ok(&["cluster", "init"]);
    // A learner's absence leaves the other host with a quorum.
    let role = ["learner", "voter"][seed as usize % 2];
    let token = hosts[0].ok(&["cluster", "token", "show", "--role", role, "-q"]);
    hosts[1].ok(&["cluster", "join", "--token", token.trim(), "10.8.0.1"]);
    for (at, docker) in hosts.iter().enumerate() {
        docker.does(&[&CREATE[..], &["--opt=vswitch.network=net", "--subnet=10.5.0.0/24", "net"]].concat());
        compose(docker, at, "up -d fixed");
    }
    hosts.iter().enumerate().for_each(|(at, docker)| compose(docker, at, "up -d"));
    hosts[usize::from(role == "learner")..].iter().for_each(|docker| docker.wait_for_spares(1));

    let mut owners = BTreeMap::new();
    let mut steps = [
        Step::Reboot { is_clean: true },
        Step::Reboot { is_clean: false },
        Step::Restart,
        Step::Recreate,
        Step::RunOnce,
    ];
    for has_line in [false, true].repeat(rounds) {
        steps.shuffle(&mut random);
        for step in steps {
            let (at, service) = (random.random_range(0..2), SERVICES[random.random_range(0..3)]);
            println!("host{at}, {service}: {step:?}, with a line: {has_line}");
            let before = addresses(&hosts[at], "net");
            // A host that reboots has a quorum until it is off, unless an earlier step has cut the line.
            if !matches!(step, Step::Reboot { .. }) {
                cluster.set_cable(at, has_line);
            }
            match step {
                Step::Reboot { is_clean } => {
                    let disk = turn_off(hosts.remove(at), is_clean);
                    wait_for_replicas(&hosts[0], &[(1 - at, &hosts[0])]);
                    hosts.insert(at, boot(&cluster, at, Host::with_newer_docker(), Some(disk), has_line));
                }
                Step::Restart => compose(&hosts[at], at, &format!("restart {service}")),
                Step::Recreate => compose(&hosts[at], at, &format!("up -d --force-recreate {service}")),
                Step::RunOnce => compose(&hosts[at], at, "run --rm -T one true"),
            }
            let after = addresses(&hosts[at], "net");
            assert!(after.keys().eq(before.keys()), "only {after:?} run");
            assert!(matches!(step, Step::Reboot { .. }) || after == before, "{before:?} became {after:?}");
            assert_eq!(after["fixed"], fixed_address(at));
            hosts[at].wait_for_ping("one", &after["two"]);
            for address in before.into_values().chain(after.into_values()) {
                assert_eq!(*owners.entry(address).or_insert(at), at, "an address moved to the other host");
            }
            let both: Vec<_> = hosts.iter().enumerate().collect();
            for (at, docker) in &both {
                wait_for_replicas(docker, if has_line { &both } else { &both[*at..=*at] });
            }
        }
        (0..2).for_each(|at| cluster.set_cable(at, true));
        for at in 0..2 {
            used(&hosts[1 - at], "net").iter().for_each(|address| hosts[at].wait_for_ping("two", address));
            wait_for_leases(&hosts[at], 2 * SERVICES.len());
        }
    }
}

fn number(variable: &str) -> Option<u64> {
    Some(std::env::var(variable).ok()?.parse().expect("a number"))
}

#[test]
fn containers_outlive_random_reboots_and_absent_peers() {
    run(number("ADDRESS_SEED").unwrap_or(1), 1);
}

#[test]
#[ignore = "minutes: make soak"]
fn soak_addresses() {
    let (start, seconds) = (Instant::now(), number("SOAK_SECONDS").unwrap_or(600));
    let seeds = number("ADDRESS_SEED").unwrap_or_else(|| rand::random::<u32>().into())..;
    seeds.take_while(|_| start.elapsed().as_secs() < seconds).for_each(|seed| run(seed, 3));
}
