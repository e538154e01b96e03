//! Checks that a restriction which a user gives to Docker is either obeyed or refused, and that no refusal stops an existing project.

use std::net::{IpAddr, SocketAddr, TcpStream};
use std::path::PathBuf;
use std::time::Duration;

use vswitch_tests::docker29::{self, Plugin};
use vswitch_tests::name_server::NameServer;
use vswitch_tests::netns::inside;
use vswitch_tests::outside::{Outside, SERVER, own_configuration, set_name_servers};
use vswitch_tests::{Cluster, Host, Lab};

use super::options::{compose, composes};
use super::*;
use crate::combination::probes::resolve;

const WEB: &str = "project-web-1";

const GATEWAY: [u8; 4] = [10, 5, 0, 1];

const NAME_OPTION: &str = "com.docker.network.endpoint.ifname";

/// Returns a Compose file with one service in this network.
fn project(network: &Value) -> String {
    let web =
        json!({"image": "busybox", "container_name": WEB, "command": "sleep 1000", "stop_signal": "SIGKILL"});
    json!({"services": {"web": web}, "networks": {"default": network}}).to_string()
}

/// Returns Compose's settings for the shared network `blue`.
fn shared(options: &[(&str, &str)]) -> Value {
    let ipam = json!({"driver": "vswitch", "config": [{"subnet": "10.5.0.0/24"}]});
    let mut network = json!({"driver": "vswitch", "driver_opts": {"vswitch.network": "blue"}, "ipam": ipam});
    for (option, value) in options {
        network["driver_opts"][option] = json!(value);
    }
    network
}

/// Runs `docker compose up`, which must fail, and returns its message.
fn refused(docker: &Docker, file: &str) -> String {
    docker.sh("mkdir -p /tmp/project");
    std::fs::write(docker.path("/tmp/project/docker-compose.yml"), file).unwrap();
    if docker.docker(&["compose", "version"]).code != 0 {
        let output = docker.run(&["sh", "-c", "cd /tmp/project; docker-compose up -d"]);
        assert_ne!(output.code, 0, "{output:?}");
        return output.stderr;
    }

    docker.refuses(&["compose", "--project-directory=/tmp/project", "up", "-d"])
}

fn words(command: &str) -> Vec<&str> {
    command.split_whitespace().collect()
}

fn netns(docker: &Docker) -> PathBuf {
    docker.path(format!("/proc/{}/ns/net", docker.pid(WEB)))
}

fn wait_for_finding(docker: &Docker, finding: &str) {
    wait_until(
        "doctor reports the mistake",
        || docker.ctl(&["doctor"]).stdout,
        |report| report.contains(finding),
    );
}

#[test]
fn a_network_is_refused_if_its_file_has_lost_a_permission() {
    let docker = Docker::new();
    for (option, value) in [
        ("vswitch.egress.loopback", "on"),
        ("vswitch.egress.allow", "169.254.0.0/16"),
        ("vswitch.servers", "dhcp"),
        ("vswitch.port-security", "off"),
    ] {
        let permissive = project(&shared(&[(option, value)]));
        composes(&docker, &permissive);
        compose(&docker, "down");

        let message = refused(&docker, &project(&shared(&[])));
        assert_says(&message, &[&format!("add -o {option}={value} ")]);
        composes(&docker, &permissive);
        compose(&docker, "down");
        docker.ok_again(&words(remedy(&message))[1..]);
    }

    // A restriction need not be repeated.
    composes(&docker, &project(&shared(&[("vswitch.port-security", "strict"), ("vswitch.egress", "off")])));
    compose(&docker, "down");
    composes(&docker, &project(&shared(&[])));
}

#[test]
fn a_network_that_becomes_internal_has_no_way_out() {
    let outside = Outside::new();
    let name_server = NameServer::start(&outside, SERVER[0]);
    name_server.add("example.org", &SERVER[..1]);
    let _service = outside.listen((SERVER[0], 443));
    let receiver = outside.bind((SERVER[0], 443));
    receiver.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
    let docker = Docker::beside(Lab::with(outside.machine(), &["--docker-plugin"]));

    // Returns whether TCP, UDP, ping and DNS get out of the container.
    let ways_out = || {
        let netns = netns(&docker);
        let service = SocketAddr::new(SERVER[0], 443);
        let tcp = inside(&netns, || TcpStream::connect_timeout(&service, Duration::from_secs(2))).is_ok();
        let sent = inside(&netns, || std::net::UdpSocket::bind("0.0.0.0:0")?.send_to(b"?", service));
        let udp = sent.is_ok() && receiver.recv(&mut [0]).is_ok();
        let ping =
            docker.run_beside(docker.pid(WEB), &["ping", "-c", "1", "-W", "1", &SERVER[0].to_string()]);
        let dns = [IpAddr::from(GATEWAY), SERVER[0]]
            .map(|server| resolve(&netns, server, "example.org", false).is_ok_and(|found| !found.is_empty()));
        [tcp, udp, ping.code == 0, dns.contains(&true)]
    };

    let bridge = json!({"ipam": {"config": [{"subnet": "10.5.0.0/24"}]}});
    // The oldest engine runs without firewall rules, so its bridges never have a way out.
    let networks = if docker.version() >= 26 { vec![bridge, shared(&[])] } else { vec![shared(&[])] };
    for mut network in networks {
        composes(&docker, &project(&network));
        wait_until("the container has a way out", ways_out, |found| *found == [true; 4]);
        compose(&docker, "down");

        network["internal"] = json!(true);
        composes(&docker, &project(&network));
        docker.within(WEB, &words("ip route add default via 10.5.0.1"));
        assert_eq!(ways_out(), [false; 4], "{network}");
        compose(&docker, "down");
    }

    // The network's other containers keep their access, and remain reachable.
    docker.run_idle("other", &["--net=blue"]);
    compose(&docker, "up -d");
    docker.assert_reaches("other", &SERVER[0].to_string());
    docker.wait_for_ping(WEB, "other");
}

#[test]
fn a_local_network_is_not_mistaken_for_the_shared_one_of_its_name() {
    const FINDING: &str = "exists only on this host, and is not the cluster's shared network";
    let mut cluster = Cluster::with(2, &["--docker-plugin"]);
    cluster.join_all();
    let mut docker = Docker::beside(cluster.labs.remove(0));
    let _name_server = hosts::serve_names(std::slice::from_ref(&docker), &cluster);
    let other = &cluster.labs[0];

    let run = |network| ["run", "--rm", "--net", network, "busybox", "true"];
    docker.does(&words("network create -d vswitch used"));
    docker.does(&run("used"));
    for (index, name) in ["used", "old", "composed", "bridged"].into_iter().enumerate() {
        other.ok_again(&[
            "network",
            "create",
            "-d",
            "overlay",
            &format!("--subnet=10.20.{index}.0/24"),
            name,
        ]);
    }
    wait_for_finding(&docker, &format!("Docker network used {FINDING}"));

    // These may belong to projects that already run.
    docker.does(&run("used"));
    docker.does(&words("network create -d vswitch old"));
    assert_eq!(docker.term(), 0);
    docker.start();
    docker.does(&run("old"));
    composes(&docker, &project(&json!({"name": "composed", "driver": "vswitch"})));
    for name in ["used", "old", "composed"] {
        wait_for_finding(&docker, &format!("Docker network {name} {FINDING}"));
    }

    docker.does(&words("network create bridged"));
    docker.does(&run("bridged"));

    docker.ok_again(&words("network create -d overlay --ipv6 -o vswitch.servers=dhcp blue"));
    docker.run_idle("far", &["--net=blue"]);
    docker.does(&words("network create -d vswitch blue"));
    docker.refuses(&run("blue"));
    let message = docker.refuses(&run("blue"));
    assert_says(&message, &[FINDING]);

    docker.sh(remedy(&message));
    docker.starts("near", &["--net=blue"]);
    docker.wait_for_ping("near", "far");
}

#[test]
fn a_network_option_in_the_wrong_place_is_refused_in_a_new_project() {
    let docker = Docker::new();
    own_configuration(&docker);
    set_name_servers(&docker, &[[127, 0, 0, 1].into()]);

    let create =
        "network create -d vswitch --ipam-driver=vswitch -o vswitch.network=blue --ipam-opt encrypted=true";
    for subnet in ["--subnet=10.5.0.0/24", "--ipam-opt vswitch.network=blue"] {
        assert_says(&docker.refuses(&words(&format!("{create} {subnet} blue"))), &["-o encrypted=true"]);
        assert_ne!(docker.ctl(&["network", "inspect", "blue"]).code, 0);
    }
    assert_says(
        &docker.fails(&words("network create -d overlay --ipam-opt encrypted=true blue"), 2),
        &["-o encrypted=true"],
    );

    // Docker's own IPAM driver does not pass its options on.
    let isolation = "com.docker.network.bridge.enable_icc=false";
    docker.does(&["network", "create", "-d", "vswitch", "--ipam-opt", isolation, "local"]);
    assert_says(&docker.refuses(&words("run --rm --net=local busybox true")), &[&format!("-o {isolation}")]);

    let mut file: Value = serde_json::from_str(&project(&shared(&[]))).unwrap();
    file["services"]["web"]["networks"] = json!({"default": {"driver_opts": {"encrypted": "true"}}});
    assert_says(&refused(&docker, &file.to_string()), &["-o encrypted=true"]);
    compose(&docker, "down");

    // The shared network exists now, like that of a project which is recreated at every boot.
    composes(&docker, &file.to_string());
    docker.wait_for_log("encrypted has no effect as an option of a container's connection");
    compose(&docker, "down");

    let label = "--label=com.docker.compose.project=shop";
    docker.does(&words(&format!("{create} --subnet=10.5.0.0/24 {label} shop")));
    docker.does(&words("run --rm --net=shop busybox true"));
    wait_for_finding(
        &docker,
        "encrypted has no effect as an option of the IPAM driver of Docker network shop",
    );
}

/// The engines of the tests discard the name, so the plugin's response is checked directly.
#[test]
fn a_requested_interface_name_is_returned_to_docker() {
    let lab = Lab::with(Host::new(), &["--docker-plugin"]);
    let plugin = Plugin::of(&lab);
    plugin.create_network("net", &json!({}), &[["LocalDefault", "10.5.0.0/24", "10.5.0.1/24"]]);
    for (endpoint, address, name, expected) in [
        ("a", "10.5.0.2/24", "uplink", json!("uplink")),
        ("b", "10.5.0.3/24", "much-too-long-for-linux", json!(null)),
    ] {
        plugin.create_endpoint("net", endpoint, [address, ""], &json!({NAME_OPTION: name}));
        let sandbox = format!("/run/docker/netns/{endpoint}");
        let join = json!({"NetworkID": docker29::id("net"), "EndpointID": docker29::id(endpoint), "SandboxKey": sandbox});
        assert_eq!(plugin.call("NetworkDriver.Join", &join)["InterfaceName"]["DstName"], expected);
    }
}

#[test]
fn a_container_with_an_interface_name_works_with_any_engine() {
    let docker = Docker::new();
    docker.does(&words("network create -d vswitch --subnet=10.5.0.0/24 net"));
    docker.starts("web", &[&format!("--net=name=net,driver-opt={NAME_OPTION}=uplink")]);
    docker.assert_pings("web", "10.5.0.1");
    wait_until("nothing differs", || docker.ctl(&["verify"]), |shown| shown.code == 0);

    docker.within("web", &["sh", "-c", "ip link del uplink || ip link del eth0"]);
    docker.wait_for_ping("web", "10.5.0.1");
    assert_says(&docker.within("web", &words("ip route")), &["default via 10.5.0.1 dev uplink"]);
    docker.removes_all("net");
}
