//! Tests in which the version of the Docker engine makes no difference.

use anyhow::ensure;
use vswitch_tests::Cluster;
use vswitch_tests::capture::{FILE, capture, end, tally, tcp_data};
use vswitch_tests::ctl::assert_says;
use vswitch_tests::docker::Docker;
use vswitch_tests::impairment::{assert_impairs, assert_partitions};
use vswitch_tests::wait::{eventually, wait_until};

#[path = "dns_servers.rs"]
mod dns_servers;
#[path = "exited.rs"]
mod exited;
#[path = "protocol.rs"]
mod protocol;

#[test]
fn fifteen_containers_start_at_once() {
    start_at_once(15);
}

#[test]
#[ignore = "a minute: make soak"]
fn soak_fifty_containers_start_at_once() {
    start_at_once(50);
}

fn start_at_once(count: usize) {
    let docker = Docker::new();
    docker.does(&["network", "create", "-d", "vswitch", "net"]);
    std::thread::scope(|scope| {
        for i in 1..=count {
            let (docker, name) = (&docker, format!("--name=c{i}"));
            scope.spawn(move || docker.does(&["run", "-d", "--net=net", &name, "busybox", "sleep", "1000"]));
        }
    });
    let members = docker.members("net");
    assert_eq!(members.len(), count, "{members:?}");
    let mut addresses: Vec<&str> = members.iter().filter_map(|m| m.split(' ').nth(1)).collect();
    addresses.sort_unstable();
    addresses.dedup();
    assert_eq!(addresses.len(), count, "{members:?}");
    for i in [2, count / 3, count] {
        docker.assert_pings("c1", &format!("c{i}"));
    }
    let names = || docker.ok(&["ps", "--format={{.Names}}"]);
    wait_until("all containers have their names", names, |names| {
        names.lines().filter(|name| name.starts_with('c')).count() == count
    });
    docker.sh("docker ps -aq | xargs docker rm -f >/dev/null");
    // The network is not removed, because Docker 20.10 sometimes keeps counting an endpoint after containers exit simultaneously,
    // even though all plugin calls succeeded.
    docker.wait_until_nothing_is_left();
}

#[test]
fn the_host_is_not_listed_after_docker_has_removed_its_last_network() {
    let docker = Docker::new();
    docker.does(&["network", "create", "-d", "vswitch", "net"]);
    docker.ok_again(&["network", "connect", "net", "host"]);
    assert_ne!(docker.ok(&["ps", "-aq"]), "");

    docker.does(&["network", "rm", "net"]);
    assert_eq!(docker.ok(&["ps", "-aq"]), "");
}

#[test]
fn what_a_lost_engine_has_left_can_be_removed() {
    let mut cluster = Cluster::with(1, &["--docker-plugin", "--docker-grace-s=600"]);
    cluster.join_all();
    let mut docker = Docker::beside(cluster.labs.remove(0));
    protocol::the_same_call_twice_on_a_shared_network(&docker);
    docker.does(&["network", "create", "-d", "vswitch", "net"]);
    docker.ok(&["network", "create", "-d", "overlay", "--subnet=10.5.0.0/24", "blue"]);
    let (network, addresses) = ("--opt=vswitch.network=blue", "--ipam-opt=vswitch.network=blue");
    docker.does(&["network", "create", "-d", "vswitch", "--ipam-driver=vswitch", network, addresses, "blue"]);
    for (container, network) in [("c1", "--net=net"), ("c2", "--net=net"), ("c3", "--net=blue")] {
        docker.starts(container, &[network]);
        docker.ok_again(&["inspect", container]);
    }
    docker.ok_again(&["network", "inspect", "net"]);
    docker.lose_engine();
    assert_says(&docker.ctl(&["network", "rm", "net"]).stderr, &["rm -f"]);
    let refused = || docker.ctl(&["network", "rm", "blue"]).stderr;
    wait_until("the cluster knows its container", refused, |told| told.contains("c3 on node host0"));
    // The daemon considers Docker Engine lost once it has been unreachable for a while.
    for container in ["c1", "c3"] {
        docker.ok_again(&["rm", "-f", container]);
    }
    for network in ["net", "blue"] {
        docker.ok_again(&["network", "rm", "-f", network]);
    }
    docker.wait_until_nothing_is_left();
}

#[test]
fn a_container_cannot_be_in_networks_with_overlapping_subnets() {
    let docker = Docker::new();
    docker.ok(&["network", "create", "--subnet=10.7.0.0/24", "ours"]);
    docker.does(&["network", "create", "-d", "vswitch", "--subnet=10.7.0.0/16", "theirs"]);
    docker.ok_again(&["network", "inspect", "theirs"]);
    docker.run_idle("running", &["--net=ours"]);
    docker.ok(&["create", "--name=created", "--net=ours"]);
    docker.sh("ip netns add space");
    for command in [
        &["network", "connect", "theirs", "running"][..],
        &["network", "connect", "theirs", "created"],
        &["run", "--net=ours", "--net=theirs", "--", "true"],
        &["adopt", "--netns=/run/netns/space", "--net=ours", "--net=theirs", "--name=adopted"],
    ] {
        let parts = ["network ours (10.7.0.0/24) and network theirs (10.7.0.0/16)", "--subnet"];
        assert_says(&docker.fails(command, 4), &parts);
    }
    assert!(docker.inspect_network("theirs").containers.is_empty());
}

#[test]
fn containers_of_an_engine_are_captured_and_impaired() {
    let mut docker = Docker::new();
    a_capture_has_what_a_container_with_less_processor_time_sends(&docker);
    a_container_is_impaired_by_its_name(&docker);
    whatever_is_listed_can_be_removed(&docker);
    a_partition_outlasts_the_engine(&mut docker);
}

fn a_capture_has_what_a_container_with_less_processor_time_sends(docker: &Docker) {
    // The container has its own cgroup, so it does not compete for CPU time with the low-priority capture.
    docker.does(&["network", "create", "-d", "vswitch", "net"]);
    let serve = "mkdir /srv; seq 100000 139999 >/srv/index.html; dd if=/dev/zero of=/srv/zeros bs=1M count=60
                 exec httpd -f -p 80 -h /srv";
    docker.does(&["run", "-d", "--name=web", "--net=net", "--cpus=0.5", "busybox", "sh", "-c", serve]);
    docker.starts("client", &["--net=net"]);
    let address = docker.says("{{.NetworkSettings.Networks.net.IPAddress}}", "web");
    let url = |file: &str| format!("http://{address}/{file}");
    eventually("the server answers", || {
        let answer = docker.docker(&["exec", "client", "wget", "-q", "-O", "/dev/null", &url("")]);
        ensure!(answer.code == 0, "{answer:?}");
        Ok(())
    });
    // The daemon learns the container's name only after the container has started.
    docker.ok_again(&["inspect", "web"]);

    let running = capture(docker, &["web"]);
    let page = docker.within("client", &["wget", "-q", "-O", "-", &url("")]);
    let told = end(running);
    assert_eq!(tally(&told).1, 0, "{told}");
    let content = tcp_data(&docker.path(FILE), "tcp.srcport == 80");
    assert!(content.trim_ascii_end().ends_with(page.as_bytes()), "{} of {}", content.len(), page.len());

    let sent = || {
        let count = docker.within("web", &["cat", "/sys/class/net/eth0/statistics/tx_packets"]);
        count.parse::<usize>().expect("it is a number")
    };
    let mut running = capture(docker, &["web"]);
    running.signal("STOP");
    let before = sent();
    docker.within("client", &["wget", "-q", "-O", "/dev/null", &url("zeros")]);
    let sent = sent() - before;
    running.signal("INT");
    running.resume();
    assert_eq!(running.wait(), 0, "{}", running.output());
    let (captured, lost) = tally(&running.output());
    assert!(lost > 0 && captured + lost >= sent, "{}, {sent} were sent", running.output());
}

fn a_container_is_impaired_by_its_name(docker: &Docker) {
    docker.does(&["network", "create", "-d", "vswitch", "--subnet=10.7.0.0/24", "lossy"]);
    docker.starts("near", &["--net=lossy"]);
    docker.starts("away", &["--net=lossy", "--ip=10.7.0.9"]);
    docker.assert_pings("near", "10.7.0.9");
    let ping = |options: &[&str]| docker.within("near", &[&["ping"], options, &["10.7.0.9"]].concat());
    assert_impairs(docker, "near:eth0", &ping);

    let reaches = || docker.docker(&["exec", "near", "ping", "-c1", "-W1", "10.7.0.9"]).code == 0;
    assert_partitions(docker, "near:eth0", "away", &reaches, &|| {
        docker.does(&["restart", "-t0", "near", "away"]);
    });
}

fn whatever_is_listed_can_be_removed(docker: &Docker) {
    let listed = || docker.ok(&["impair", "ls", "-q"]);
    let wait_for_list = |expected: &str| {
        wait_until(&format!("the list is {expected:?}"), listed, |list| list == expected);
    };
    let partition =
        || docker.ok_again(&["impair", "set", "near:lossy", "near:back", "--to=away", "--loss=100%"]);
    let remove_all = || docker.sh("/mnt/vswitchctl impair rm $(/mnt/vswitchctl impair ls -q)");
    let both = "near:back\nnear:lossy\n";

    docker.does(&["network", "create", "-d", "vswitch", "--subnet=10.8.0.0/24", "back"]);
    docker.does(&["network", "connect", "--ip=10.8.0.9", "back", "away"]);
    docker.does(&["network", "connect", "back", "near"]);
    let networks = || docker.ok(&["ps", "--format={{.Networks}}"]);
    wait_until("both endpoints have their names", networks, |list| {
        list.lines().filter(|line| line.contains("back") && line.contains("lossy")).count() == 2
    });
    docker.ok(&["impair", "set", "near", "--to=away", "--loss=100%"]);
    assert_eq!(listed(), both);
    remove_all();
    assert_eq!(listed(), "");

    // The rules of a stopped or disconnected container are listed, because they apply again.
    partition();
    docker.does(&["network", "disconnect", "back", "near"]);
    wait_for_list("near:back\nnear:eth0\n");
    docker.does(&["stop", "-t0", "near"]);
    wait_for_list(both);
    assert_says(&docker.ctl(&["impair", "ls"]).stderr, &["near:back to away: the container is stopped"]);
    assert_says(&docker.fails(&["impair", "set", "near:back", "--delay=1ms"], 3), &["start or connect"]);
    remove_all();
    docker.does(&["network", "connect", "back", "near"]);
    docker.does(&["start", "near"]);
    docker.ok_again(&["impair", "set", "near:lossy", "near:back", "--delay=0ms"]);
    assert_eq!(listed(), "");
    docker.assert_pings("near", "10.7.0.9");
    docker.assert_pings("near", "10.8.0.9");

    partition();
    docker.does(&["rm", "-f", "near"]);
    wait_for_list("");
}

fn a_partition_outlasts_the_engine(docker: &mut Docker) {
    docker.starts("sender", &["--net=lossy"]);
    docker.ok_again(&["impair", "set", "sender", "--to=away", "--loss=100%"]);
    let assert_cut_off = |docker: &Docker| {
        eventually("the rule drops the ping", || {
            let ping = docker.docker(&["exec", "sender", "ping", "-c1", "-W1", "10.7.0.9"]);
            let rows =
                docker.ok(&["impair", "ls", "--format={{.container}} {{.to}} {{if .lost}}drops{{end}}"]);
            ensure!(ping.code != 0 && rows == "sender [away] drops\n", "{ping:?}, {rows}");
            Ok(())
        });
    };

    docker.does(&["stop", "-t0", "sender"]);
    docker.does(&["kill", "web", "client", "away"]);
    docker.stop_engine();
    docker.start_engine();
    docker.does(&["start", "away", "sender"]);
    assert_cut_off(docker);

    docker.ok(&["impair", "rm", "sender", "--to=away"]);
    docker.assert_pings("sender", "10.7.0.9");
}
