//! Crashes of Docker Engine or of the daemon.

use super::*;

/// Starts two containers on a vswitch network, which reach each other.
fn pair(docker: &Docker) {
    docker.does(&["network", "create", "-d", "vswitch", "net"]);
    docker.starts("c1", &["--net=net"]);
    docker.starts("c2", &["--net=net"]);
    docker.assert_pings("c1", "c2");
}

/// Complete output of `docker network inspect`.
fn inspected(docker: &Docker, network: &str) -> Value {
    serde_json::from_str(&docker.does(&["network", "inspect", network])).expect("docker prints JSON")
}

/// Stops the daemon with SIGKILL and with SIGTERM, and checks that the next daemon takes over the containers' interfaces.
fn outlives_a_daemon(docker: &mut Docker) {
    pair(docker);
    let before = inspected(docker, "net");
    let address = docker.says("{{.NetworkSettings.Networks.net.IPAddress}}", "c2");
    for killed in [true, false] {
        if killed {
            docker.kill9();
        } else {
            assert_eq!(docker.term(), 0);
        }
        docker.start();
        docker.wait_for_ping("c1", &address);
        docker.assert_pings("c2", "c1");
        assert_eq!(inspected(docker, "net"), before);
        let ports = || docker.ok(&["port", "ls", "--format={{.container}} {{.up}}"]);
        wait_until("all ports are up", ports, |ports| ports.lines().count() == 2 && !ports.contains("false"));
    }
    // A container that exits while the daemon is down is not confused with another container. Docker retries its teardown calls
    // until the daemon responds.
    let process = docker.path(format!("/proc/{}", docker.pid("c2")));
    docker.kill9();
    let mut removal = docker.spawns(&["rm", "-f", "c2"]);
    wait_until("c2 exits", || process.exists(), |exists| !exists);
    docker.starts("alone", &[]);
    docker.start();
    assert_eq!(removal.wait(), 0, "{}", removal.output());
    docker.starts("c3", &["--net=net"]);
    docker.wait_for_ping("c3", "c1");
    docker.does(&["network", "disconnect", "net", "c1"]);
    docker.removes_all("net");
}

#[test]
fn containers_outlive_a_daemon_that_is_killed() {
    // Use a long grace period, so that orphaned resources are freed because they are needed and not because they expired.
    let mut docker = Docker::with(&["--docker-grace-s=600"]);
    tell(&mut docker, outlives_a_daemon);
    tell(&mut docker, containers_that_end_without_a_daemon_leave_nothing_in_the_way);
    tell(&mut docker, interfaces_that_are_gone_from_containers_are_made_again);
}

/// Docker has a private mount namespace, as with snap, in a container, or with `PrivateMounts=`. The daemon cannot open the paths
/// that Docker reports, so it finds the containers through their processes.
#[test]
fn containers_of_an_engine_with_its_own_mounts_outlive_a_daemon_that_is_killed() {
    let mut docker = Docker::with_own_mounts(&[]);
    docker.does(&["network", "create", "-d", "vswitch", "--subnet=10.7.0.0/24", "other"]);
    docker.starts("hidden", &["--net=other"]);
    let path = docker.says("{{.NetworkSettings.SandboxKey}}", "hidden");
    assert_ne!(docker.run(&["nsenter", &format!("--net={path}"), "true"]).code, 0, "its mounts are seen");
    let diagnose = || docker.ctl(&["doctor"]).stdout;
    wait_until("doctor tells it", diagnose, |told| {
        told.contains("Docker Engine runs in its own mount namespace") && told.contains("PrivateMounts=no")
    });
    wait_until("nothing differs", || docker.ctl(&["verify"]), |verified| verified.code == 0);
    docker.does(&["rm", "-f", "hidden"]);
    docker.does(&["network", "rm", "other"]);
    outlives_a_daemon(&mut docker);
}

/// Containers exit while the daemon is down. They exit concurrently, because Docker retries each of three teardown calls for
/// 15 seconds. They are in separate networks, because Docker 20.10 may otherwise miscount a network's endpoints.
fn containers_that_end_without_a_daemon_leave_nothing_in_the_way(docker: &mut Docker) {
    let create = ["network", "create", "-d", "vswitch", "--subnet=10.7.0.0/24", "removed"];
    docker.does(&create);
    docker.does(&["network", "create", "-d", "vswitch", "--subnet=10.8.0.0/24", "killed"]);
    docker.starts("c1", &["--net=removed", "-p", "8080:80"]);
    docker.starts("c2", &["--net=killed"]);
    start_with_a_rule(docker);
    docker.kill9();
    let engine: &Docker = docker;
    let ends: [&[&str]; 3] = [&["rm", "-f", "c1"], &["kill", "c2"], &["kill", "sender"]];
    std::thread::scope(|scope| {
        for end in ends {
            scope.spawn(move || engine.does(end));
        }
        // Docker still lists the network, but cannot use it.
        let run = ["run", "--rm", "--net=removed", "busybox", "true"];
        assert_says(&engine.refuses(&run), &["vswitch"]);
    });
    docker.start();

    a_rule_moves_from_the_leftover_endpoint(docker);

    // The port, an address and a subnet are requested again.
    let run = ["run", "-d", "--name=next", "--net=killed", "-p", "8080:80", "busybox", "sh", "-c"];
    let serve = "mkdir /srv; echo next >/srv/index.html; exec httpd -f -p 80 -h /srv";
    docker.does(&[&run[..], &[serve]].concat());
    let page = || docker.run(&["busybox", "wget", "-q", "-O", "-", "http://127.0.0.1:8080/"]);
    wait_until("the port leads to the next container", page, |page| page.stdout == "next\n");
    docker.does(&["rm", "c2"]);
    docker.does(&["network", "rm", "removed"]);
    docker.does(&create);
    docker.starts("c3", &["--net=removed"]);
    docker.assert_pings("c3", "10.7.0.1");
    let networks = docker.ok(&["network", "ls", "--format={{.Name}}"]);
    assert_eq!(networks.lines().count(), 5, "{networks}");
    docker.clears();
}

/// Starts a container with a partition. It gets a lower address at its next start, so its old endpoint is not in the way.
fn start_with_a_rule(docker: &Docker) {
    docker.does(&["network", "create", "-d", "vswitch", "--subnet=10.9.0.0/24", "cut"]);
    docker.starts("lower", &["--net=cut"]);
    docker.starts("sender", &["--net=cut"]);
    docker.does(&["rm", "-f", "lower"]);
    docker.ok_again(&["impair", "set", "sender", "--to=10.9.0.1", "--loss=100%"]);
}

fn a_rule_moves_from_the_leftover_endpoint(docker: &Docker) {
    docker.does(&["start", "sender"]);
    assert_eq!(docker.says("{{.NetworkSettings.Networks.cut.IPAddress}}", "sender").trim(), "10.9.0.2");
    let ping = || docker.docker(&["exec", "sender", "ping", "-c1", "-W1", "10.9.0.1"]);
    wait_until("the partition applies again", ping, |ping| ping.code != 0);

    docker.ok(&["impair", "rm", "sender", "--to=10.9.0.1"]);
    docker.assert_pings("sender", "10.9.0.1");
    docker.does(&["rm", "-f", "sender"]);
    docker.does(&["network", "rm", "cut"]);
}

#[test]
fn endpoints_that_an_engine_has_forgotten_are_removed() {
    let mut docker = Docker::with(&["--docker-grace-s=2"]);
    pair(&docker);
    docker.does(&["network", "create", "-d", "vswitch", "--ipam-driver=vswitch", "other"]);
    let events = vswitch_tests::http::Request::new("GET", "/v1/events").events(&docker.socket());
    let mut events = events.expect("there are events");
    docker.lose_engine();
    docker.start_engine();
    let mut reclaimed: Vec<String> = Vec::new();
    while reclaimed.len() < 5 {
        let event = events.until(|event| event.kind == "docker").pop().expect("until returns the last one");
        assert_eq!(event.action, "reclaim");
        reclaimed.push(event.attributes["what"].clone());
    }
    reclaimed.sort();
    assert_eq!(reclaimed, ["endpoint", "endpoint", "network", "network", "pool"]);
    docker.wait_until_nothing_is_left();
    docker.wait_for_log("removed an orphaned object that Docker Engine no longer lists");
    let networks = docker.ok(&["network", "ls", "--format={{.Name}}"]);
    assert_eq!(networks.lines().count(), 3, "{networks}");
}

#[test]
fn running_containers_of_a_second_engine_keep_their_networks() {
    let mut docker = Docker::new();
    for (name, subnet) in [("net", "--subnet=10.7.0.0/24"), ("empty", "--subnet=10.8.0.0/24")] {
        docker.does(&["network", "create", "-d", "vswitch", "--ipam-driver=vswitch", subnet, name]);
    }
    docker.starts("c1", &["--net=net"]);
    docker.starts("c2", &["--net=net"]);
    // Its own network namespace keeps the second engine from removing the first engine's bridge.
    let second = "unshare --net dockerd --data-root=/tmp/second --exec-root=/run/second --pidfile=/run/second.pid \
                  --host=unix:///run/second.sock --storage-driver=vfs --iptables=false --bridge=none";
    let second =
        vswitch_tests::process::Process::spawn(&docker, &second.split_whitespace().collect::<Vec<_>>());
    second.wait_for("API listen on");
    docker.term();
    docker.start_with(&["--docker-plugin", "--docker-host=unix:///run/second.sock", "--docker-grace-s=2"]);
    // The pool of the empty network is the last object that is removed.
    let is_removal = |line: &str| line.contains("removed an orphaned") && line.contains("10.8.0.0/24");
    wait_until("the grace period ends", || docker.log(), |log| log.lines().any(is_removal));
    let same = [
        "--host=unix:///run/second.sock",
        "network",
        "create",
        "-d",
        "vswitch",
        "--subnet=10.7.0.0/24",
        "same",
    ];
    assert_says(&docker.refuses(&same), &["overlaps"]);
    assert_eq!(docker.log().matches("removed an orphaned").count(), 2, "only the empty network and its pool");
    docker.wait_for_ping("c2", "c1");
}

#[test]
fn an_engine_that_has_lost_all_gets_its_subnets_again() {
    let mut docker = Docker::with(&["--docker-grace-s=600"]);
    pair(&docker);
    docker.ok_again(&["network", "inspect", "net"]);
    docker.run_idle("guest", &["--net=net"]);
    let lost = docker.says("{{.Id}}", "net");
    let events = vswitch_tests::http::Request::new("GET", "/v1/events").events(&docker.socket());
    let mut events = events.expect("there are events");
    docker.lose_engine();
    docker.start_engine();
    docker.imports_image();
    // The daemon waits before it removes the network, because Docker does not list a network while creating it.
    let made = || docker.docker(&["network", "create", "-d", "vswitch", "--subnet=172.18.0.0/16", "net"]);
    wait_until("the subnet is free", made, |made| made.code == 0);
    let reclaimed = events.until(|event| {
        event.kind == "docker" && event.action == "reclaim" && event.attributes["what"] == "network"
    });
    assert_eq!(reclaimed.last().map(|event| event.id.as_str()), Some(lost.as_str()));
    docker.starts("c1", &["--net=net"]);
    docker.starts("c2", &["--net=net"]);
    docker.assert_pings("c1", "c2");
    // The network is removed just as if Docker had removed it.
    assert!(docker.inspect("guest").network_settings.networks.is_empty());
    docker.does(&["rm", "-f", "c1", "c2"]);
    docker.does(&["network", "rm", "net"]);
    docker.ok(&["rm", "-f", "guest"]);
    docker.wait_until_nothing_is_left();
}

/// If the response to an endpoint call comes too late, Docker discards the endpoint and creates a new one when the container is
/// started again. Such orphaned endpoints must not occupy the ends of a wire.
fn a_wire_has_room_in_place_of_ends_that_the_engine_does_not_have(docker: &Docker) {
    let wire = creates_wire(docker, "r1-r2");
    for endpoint in ["1", "2"] {
        let made = creates_endpoint(docker, &wire, endpoint);
        assert!(made["Interface"]["MacAddress"].is_string(), "{made}");
    }
    docker.starts_when_free("r1", &["--net=r1-r2"]);
    docker.starts("r2", &["--net=r1-r2"]);
    docker.removes_all("r1-r2");
}

#[test]
fn an_engine_keeps_what_it_has() {
    let mut docker = Docker::with(&["--docker-grace-s=600"]);
    tell(&docker, a_wire_has_room_in_place_of_ends_that_the_engine_does_not_have);
    tell(&docker, nothing_is_taken_from_a_container_that_the_engine_has);
    tell(&mut docker, networks_of_an_engine_stay_while_it_restarts);
}

/// Checks that even a forced removal of the network fails, with an error that contains `part`.
fn keeps_network(docker: &Docker, part: &str) -> anyhow::Result<()> {
    let refused = docker.ctl(&["network", "rm", "-f", "net"]);
    ensure!(refused.code != 0 && refused.stderr.contains(part), "{refused:?}");
    Ok(())
}

fn nothing_is_taken_from_a_container_that_the_engine_has(docker: &Docker) {
    pair(docker);
    docker.ok_again(&["network", "inspect", "net"]);
    eventually("the engine has the network", || keeps_network(docker, "docker network rm"));
    for (command, told) in [
        (&["rm", "-f", "c1"][..], "use docker rm -f c1"),
        (&["rm", "c1"], "belongs to Docker"),
        (&["stop", "c1"], "use docker"),
        (&["network", "disconnect", "-f", "net", "c1"], "belongs to Docker"),
    ] {
        let refused = docker.ctl(command);
        assert!(refused.code != 0 && refused.stderr.contains(told), "{command:?}: {refused:?}");
    }
    docker.assert_pings("c1", "c2");
    docker.removes_all("net");
}

fn networks_of_an_engine_stay_while_it_restarts(docker: &mut Docker) {
    docker.does(&["network", "create", "-d", "vswitch", "net"]);
    docker.ok_again(&["network", "inspect", "net"]);
    docker.kill9_engine();
    eventually("the engine is reported as unavailable", || keeps_network(docker, "try again"));
    keeps_network(docker, "try again").expect("it may come back");
    docker.start_engine();
    eventually("it has the network", || keeps_network(docker, "use docker network rm"));
    // A daemon that does not run the plugin queries the engine.
    docker.term();
    docker.start_with(&["--log-level=debug"]);
    eventually("the engine has the network", || keeps_network(docker, "use docker network rm"));
    docker.kill9_engine();
    eventually("it may come back", || keeps_network(docker, "try again"));
}

#[test]
fn an_engine_may_start_first() {
    let mut docker = Docker::new();
    pair(&docker);
    docker.term();
    docker.kill9_engine();
    docker.start_engine();
    // Docker still has the network, and retries reaching the daemon for a few seconds.
    let mut start = docker.spawns(&["start", "c1", "c2"]);
    wait_until("the daemon is missed", || docker.engine_log(), |log| log.contains("retrying in 1s"));
    docker.start();
    assert_eq!(start.wait(), 0, "{}", start.output());
    docker.assert_pings("c1", "c2");
}

#[test]
fn engines_and_containers_that_are_killed_leave_nothing_in_the_way() {
    let mut docker = Docker::with(&["--docker-grace-s=2"]);
    tell(&mut docker, an_engine_that_is_killed_finds_its_networks_and_brings_back_what_always_restarts);
    tell(&docker, a_container_that_is_killed_while_it_starts_leaves_nothing);
    drop(docker);
    let mut docker = Docker::with_own_mounts(&["--docker-grace-s=2"]);
    tell(&mut docker, an_engine_that_is_killed_finds_its_networks_and_brings_back_what_always_restarts);
}

/// Creates a wire, and returns its ID.
fn creates_wire(docker: &Docker, name: &str) -> String {
    docker.does(&["network", "create", "-d", "vswitch", "--ipam-driver=null", "-o", "vswitch.wire=on", name])
}

/// Calls the plugin for an endpoint that the engine does not know.
fn creates_endpoint(docker: &Docker, network: &str, endpoint: &str) -> Value {
    let interface = json!({"Address": "", "AddressIPv6": "", "MacAddress": ""});
    let request = json!({"NetworkID": network, "EndpointID": endpoint.repeat(64), "Interface": interface});
    docker.call("/NetworkDriver.CreateEndpoint", &request.to_string())
}

fn an_engine_that_is_killed_finds_its_networks_and_brings_back_what_always_restarts(docker: &mut Docker) {
    docker.does(&["network", "create", "-d", "vswitch", "net"]);
    let wire = creates_wire(docker, "r1-r2");
    let before = ["c1", "c2"].map(|container| {
        docker.starts(container, &["--net=net", "--restart=always"]);
        docker.does(&["network", "connect", "r1-r2", container]);
        docker.started(container)
    });
    docker.starts("c3", &["--net=net"]);
    let format = "{{.Id}} {{(index .IPAM.Config 0).Subnet}}";
    let network = docker.says(format, "net");
    docker.kill9_engine();
    // The containers keep running and keep their endpoints.
    let refused = creates_endpoint(docker, &wire, "3");
    assert_says(refused["Err"].as_str().unwrap_or_default(), &["is a wire, and both of its ends are in use"]);
    docker.start_engine();
    docker.wait_for_restart("c1", &before[0]);
    docker.wait_for_restart("c2", &before[1]);
    docker.assert_pings("c1", "c2");
    // The engine connects a container to its networks in any order.
    let carriers = || docker.within("c1", &["sh", "-c", "cat /sys/class/net/eth[01]/carrier"]);
    wait_until("both ends of the wire are back", carriers, |carriers| carriers == "1\n1");
    assert_eq!(docker.says(format, "net"), network);
    // The engine kills other containers, which it can no longer monitor; they can be started again.
    docker.does(&["start", "c3"]);
    docker.assert_pings("c1", "c3");
    docker.removes_all("net");
    docker.does(&["network", "rm", "r1-r2"]);
}

/// Uses the boot order of the installed units, in which Docker starts first and vswitchd last.
#[test]
fn calls_of_an_engine_that_starts_first_wait_in_the_socket() {
    let mut docker = Docker::activated(&[]);
    let mut first = docker.spawns(&["network", "create", "-d", "vswitch", "net"]);
    docker.wait_for_caller();
    docker.start();
    assert_eq!(first.wait(), 0, "{}", first.output());
    docker.starts("c1", &["--net=net", "--restart=always"]);
    docker.starts("c2", &["--net=net", "--restart=always"]);
    docker.assert_pings("c1", "c2");
    let before = ["c1", "c2"].map(|container| docker.started(container));

    assert_eq!(docker.term(), 0);
    docker.kill9_engine();
    docker.spawn_engine();
    docker.wait_for_caller();
    docker.start();
    docker.wait_for_engine();
    docker.wait_for_restart("c1", &before[0]);
    docker.wait_for_restart("c2", &before[1]);
    docker.assert_pings("c1", "c2");
    docker.assert_pings("c2", "172.18.0.1");
}

fn a_container_that_is_killed_while_it_starts_leaves_nothing(docker: &Docker) {
    docker.does(&["network", "create", "-d", "vswitch", "net"]);
    // The containers are killed at different stages of their start.
    docker.sh("for i in 1 2 3 4 5 6; do \
           docker run -d --net=net --name=v$i busybox sleep 1000 >/dev/null 2>&1 & \
           sleep 0.$i; docker rm -f v$i >/dev/null 2>&1 || true; \
         done; wait; docker ps -aq | xargs -r docker rm -f >/dev/null");
    docker.wait_until_nothing_is_left();
    docker.does(&["network", "rm", "net"]);
}

/// Addresses and default route of a Docker container, with the names of their interfaces.
fn addresses_and_route(docker: &Docker, container: &str) -> String {
    let pid = docker.pid(container);
    docker.sh(&format!(
        "nsenter --net=/proc/{pid}/ns/net sh -c \"ip -4 -o addr show scope global; ip route show default\" |
            sed -E 's/.* (eth[0-9]+) +inet ([^ ]+).*/\\1 \\2/; s/(default.* dev eth[0-9]+).*/\\1/' | sort"
    ))
}

fn interfaces_that_are_gone_from_containers_are_made_again(docker: &mut Docker) {
    pair(docker);
    docker.does(&["network", "create", "-d", "vswitch", "--subnet=10.9.0.0/24", "other"]);
    docker.does(&["network", "connect", "other", "c1"]);
    let before = addresses_and_route(docker, "c1");
    assert_eq!(before.lines().count(), 3, "{before}");
    let is_whole = |docker: &Docker| {
        wait_until(
            "the interfaces are as before",
            || addresses_and_route(docker, "c1"),
            |now| *now == before,
        );
        docker.wait_for_ping("c2", "c1");
        docker.wait_for_ping("c1", "10.9.0.1");
    };
    let pid = docker.pid("c1");
    docker.sh(&format!("nsenter --net=/proc/{pid}/ns/net sh -ec 'ip link del eth0; ip link del eth1'"));
    is_whole(docker);
    // Simulate a daemon whose private mount namespace was destroyed when it exited.
    docker.kill9();
    docker.sh("umount /run/vswitchd-tmp-vswitch.netns");
    let left = || addresses_and_route(docker, "c1");
    wait_until("the interfaces end with their other ends", left, String::is_empty);
    docker.start();
    is_whole(docker);
    // Docker treats the recreated interfaces as its own.
    docker.does(&["network", "disconnect", "other", "c1"]);
    docker.does(&["restart", "-t0", "c1"]);
    docker.assert_pings("c2", "c1");
    a_recreated_interface_leaves_the_default_route_to_dockers_bridge(docker);
    docker.does(&["rm", "-f", "c1", "c2"]);
    docker.does(&["network", "rm", "net", "other", "a-bridge", "six"]);
    docker.wait_until_nothing_is_left();
}

fn a_recreated_interface_leaves_the_default_route_to_dockers_bridge(docker: &Docker) {
    docker.does(&["network", "create", "--ipv6", "--subnet=fd07::/64", "a-bridge"]);
    docker.does(&["network", "create", "-d", "vswitch", "--ipv6", "--subnet=fd09::/64", "six"]);
    for network in ["a-bridge", "six"] {
        docker.does(&["network", "connect", network, "c2"]);
    }
    let pid = docker.pid("c2");
    let ip = |arguments: &str| docker.sh(&format!("nsenter --net=/proc/{pid}/ns/net ip {arguments}"));
    let before = ip("route get 2001:db8::1");
    assert!(before.contains("via fd07::1 dev eth1"), "{before}");
    ip("link del eth2");
    wait_until("the interface is back", || ip("-6 route show default"), |routes| routes.contains("fd09::1"));
    assert_eq!(ip("route get 2001:db8::1"), before);
}
