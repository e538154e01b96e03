//! Cluster-wide ports of Docker containers.

use std::collections::BTreeSet;

use vswitch_tests::{Cluster, Lab};

use super::hosts::{CREATE, engines};
use super::*;

/// The network flag of a container that publishes its web server on port 8080 of all nodes.
const PUBLISHED: &str = "--net=name=blue,driver-opt=vswitch.publish=8080:80";

/// Starts a web server that responds with its name.
pub fn serve(docker: &Docker, name: &str, flags: &[&str]) {
    let named = format!("--name={name}");
    let run = ["run", "-d", "--stop-signal=KILL", &named, "--hostname", name];
    docker.does(&[&run, flags, &["busybox", "httpd", "-f", "-h", "/etc"]].concat());
}

/// Waits until exactly these servers answer an external client at a port of both nodes. An empty name stands for a failure.
pub fn wait_for_servers(cluster: &Cluster, port: u16, names: &[&str]) {
    for node in ["10.8.0.1", "10.8.0.2"] {
        let url = format!("http://{node}:{port}/hostname?[1-8]");
        let fetch =
            || cluster.fabric().run(&["curl", "-s", "--fail-early", "-m", "5", "-w", ",", &url]).stdout;
        wait_until(&format!("{names:?} answer at {url}"), fetch, |answers| {
            answers.split_terminator(',').map(str::trim).collect::<BTreeSet<_>>().iter().eq(names)
        });
    }
}

fn wait_for_reason(lab: &Lab, container: &str, reason: &str) {
    wait_until(reason, || lab.ctl(&["inspect", container]).stdout, |shown| shown.contains(reason));
}

#[test]
fn an_endpoint_option_publishes_ports_on_all_nodes() {
    let (mut hosts, cluster) = engines(&[], 2);
    cluster.fabric().sh("ip address add 10.8.0.254/24 dev bridge0");
    let [one, two] = &mut hosts[..] else { panic!("there are two") };
    one.does(&CREATE);
    two.does(&CREATE);
    let replica = format!("{PUBLISHED},alias=site");
    serve(one, "web", &[&replica, "-p", "9090:80", "--restart=always"]);
    wait_for_servers(&cluster, 8080, &["web"]);
    assert_eq!(one.sh("curl -s http://10.8.0.1:9090/hostname"), "web\n");
    assert_eq!(
        one.says("{{len .NetworkSettings.Ports}}", "web"),
        "0",
        "the manual says that Traefik finds no ports"
    );
    invalid_and_taken_ports_are_refused(two);

    // The default route and port 9090 move to Docker's bridge.
    one.does(&["network", "create", "--subnet=10.6.0.0/24", "a"]);
    one.does(&["network", "connect", "a", "web"]);
    assert_says(&one.within("web", &["ip", "route"]), &["default via 10.6.0.1"]);
    wait_for_servers(&cluster, 8080, &["web"]);
    wait_until("nothing differs", || one.ctl(&["verify"]), |verified| verified.code == 0);

    serve(two, "replica", &[&replica]);
    wait_for_servers(&cluster, 8080, &["replica", "web"]);
    two.does(&["stop", "replica"]);
    let before = one.started("web");
    one.kill9_engine();
    one.start_engine();
    one.wait_for_restart("web", &before);

    // A container without the alias waits for the port, even across a restart of the daemon.
    wait_for_servers(&cluster, 8080, &["web"]);
    serve(two, "other", &[PUBLISHED]);
    wait_for_reason(two, "other", "port 8080 is published by container web");
    two.kill9();
    two.start();
    wait_for_servers(&cluster, 8080, &["web"]);
    one.does(&["stop", "web"]);
    wait_for_servers(&cluster, 8080, &["other"]);
    two.does(&["network", "disconnect", "blue", "other"]);
    wait_for_servers(&cluster, 8080, &[""]);

    serve(two, "twice", &[PUBLISHED, "-p", "8080:80"]);
    wait_for_reason(two, "twice", "keep it only in vswitch.publish");
}

fn invalid_and_taken_ports_are_refused(docker: &Docker) {
    docker.does(&["network", "create", "-d", "vswitch", "local"]);
    let _program = docker.occupy("7070");
    for (network, ports, reason) in [
        ("blue", "80", "one host port for each container port"),
        ("blue", "published=8080;target=81", "port 8080 is published by container web on node host0"),
        ("blue", "53:53/udp 7070:80", "port 7070 is in use"),
        ("local", "8081:80", "needs an overlay network"),
    ] {
        let flag = format!("--net=name={network},driver-opt=vswitch.publish={ports}");
        assert_says(&docker.refuses(&["run", "--rm", &flag, "busybox", "true"]), &[reason]);
    }
    docker.wait_until_nothing_is_left();
}

/// A web server that responds at `/cgi-bin/client` with the client's address.
pub const ADDRESS_SERVER: &str = r#"
mkdir -p /tmp/www/cgi-bin
printf '#!/bin/sh\necho "Content-Type: text/plain"; echo; echo $REMOTE_ADDR' >/tmp/www/cgi-bin/client
chmod +x /tmp/www/cgi-bin/client
exec httpd -f -p 0.0.0.0:80 -h /tmp/www
"#;

/// Returns the addresses under which the server sees an external client that connects to each of the two nodes.
pub fn client_addresses(cluster: &Cluster) -> [String; 2] {
    ["10.8.0.1", "10.8.0.2"].map(|node| {
        let url = format!("http://{node}:8080/cgi-bin/client");
        let fetch = || cluster.fabric().run(&["curl", "-fs", "-m", "5", &url]);
        wait_until(&format!("{url} answers"), fetch, |page| page.code == 0).stdout.trim().into()
    })
}

#[test]
fn a_service_without_host_ports_sees_the_clients_address() {
    let (mut hosts, cluster) = engines(&[], 2);
    cluster.fabric().sh("ip address add 10.8.0.254/24 dev bridge0");
    let docker = &mut hosts[0];
    docker.does(&CREATE);
    docker.does(&["run", "-d", "--name=web", PUBLISHED, "busybox", "sh", "-c", ADDRESS_SERVER]);
    assert_eq!(client_addresses(&cluster), ["10.8.0.254"; 2]);

    docker.kill9();
    docker.start();
    assert_eq!(client_addresses(&cluster), ["10.8.0.254"; 2]);

    // The first network takes the default route, and the second one has the client's subnet.
    docker.does(&["network", "create", "--subnet=10.6.0.0/24", "a"]);
    let without_host_address = "--opt=com.docker.network.bridge.inhibit_ipv4=true";
    docker.does(&["network", "create", "--subnet=10.8.0.128/25", without_host_address, "lan"]);
    for network in ["a", "lan"] {
        for (verb, address) in [("connect", "192.0.0.8"), ("disconnect", "10.8.0.254")] {
            docker.does(&["network", verb, network, "web"]);
            wait_until(
                &format!("{verb} {network}"),
                || client_addresses(&cluster),
                |seen| *seen == [address; 2],
            );
        }
    }

    // Another vswitch network takes the default route and the host ports, whose IPv6 clients need the usual dummy address.
    docker.does(&["rm", "-f", "web"]);
    docker.does(&["network", "create", "-d", "vswitch", "ahead"]);
    let run = ["run", "-d", "--name=both", "--net=name=ahead,gw-priority=1", PUBLISHED, "-p", "9090:80"];
    if docker.version() >= 28 {
        docker.does(&[&run[..], &["busybox", "sh", "-c", ADDRESS_SERVER]].concat());
        assert_eq!(client_addresses(&cluster), ["192.0.0.7"; 2]);
        docker.sh("ip address add 2001:db8::1/128 dev lo");
        assert_eq!(docker.sh("curl -fs -m 30 http://[2001:db8::1]:9090/cgi-bin/client"), "192.0.0.8\n");
    }
}

#[test]
fn a_service_that_routes_through_another_container_stays_reachable() {
    let (hosts, cluster) = engines(&[], 2);
    cluster.fabric().sh("ip address add 10.8.0.254/24 dev bridge0");
    let docker = &hosts[0];
    docker.does(&CREATE);
    docker.does(&[
        "run",
        "-d",
        "--name=web",
        "--cap-add=NET_ADMIN",
        PUBLISHED,
        "busybox",
        "sh",
        "-c",
        ADDRESS_SERVER,
    ]);

    for destination in ["default", "10.8.0.0/24"] {
        for (router, address) in [("10.0.0.200", "192.0.0.8"), ("10.0.0.1", "10.8.0.254")] {
            docker.within("web", &["ip", "route", "replace", destination, "via", router]);
            let route = format!("{destination} via {router}");
            wait_until(&route, || client_addresses(&cluster), |seen| *seen == [address; 2]);
        }
    }
}
