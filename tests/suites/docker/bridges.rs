//! The projects on Docker's bridges are as isolated from a vswitch network as from another bridge.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use vswitch_tests::ctl::assert_says;
use vswitch_tests::docker::Docker;
use vswitch_tests::name_server::NameServer;
use vswitch_tests::netns::inside;
use vswitch_tests::outside::{address, set_name_servers};
use vswitch_tests::wait::{eventually, wait_until};
use vswitch_tests::{Lab, Outside};

use crate::combination::probes::resolve;

/// Time to wait for a connection that must not succeed.
const SILENCE: Duration = Duration::from_millis(500);

const DATABASE: Ipv4Addr = Ipv4Addr::new(10, 6, 0, 9);

fn connects(docker: &Docker, container: &str, to: SocketAddr) -> bool {
    inside(&docker.netns_of(container), || TcpStream::connect_timeout(&to, SILENCE)).is_ok()
}

fn assert_connects(docker: &Docker, container: &str, to: impl Into<SocketAddr>) {
    let to = to.into();
    wait_until(
        &format!("{container} connects to {to}"),
        || connects(docker, container, to),
        |is_open| *is_open,
    );
}

fn listen(docker: &Docker, container: &str, port: u16) -> TcpListener {
    inside(&docker.netns_of(container), || TcpListener::bind((Ipv4Addr::UNSPECIFIED, port))).unwrap()
}

#[test]
fn unpublished_ports_on_dockers_bridges_are_closed() {
    let outside = Outside::new();
    let mut docker = Docker::beside(Lab::with(outside.machine(), &["--docker-plugin"]));
    docker.sh("docker network create -d vswitch --subnet=10.5.0.0/24 blue
         docker network create --subnet=10.6.0.0/24 project
         docker network create other");
    docker.starts("db", &["--net=project", "--ip=10.6.0.9", "-p", "8080:80"]);
    docker.starts("old", &[]);
    docker.starts("control", &["--net=other"]);
    docker.starts("app", &["--net=blue", "-p", "9090:80"]);

    let _servers = [("db", 80), ("db", 5432), ("old", 5432), ("app", 80)]
        .map(|(name, port)| listen(&docker, name, port));
    let _on_host = inside(&docker.path("/proc/1/ns/net"), || TcpListener::bind("0.0.0.0:7000")).unwrap();
    let datagrams = inside(&docker.netns_of("db"), || UdpSocket::bind((DATABASE, 5432))).unwrap();
    datagrams.set_nonblocking(true).unwrap();
    let old: Ipv4Addr = docker.says("{{.NetworkSettings.Networks.bridge.IPAddress}}", "old").parse().unwrap();

    for container in ["control", "app"] {
        assert_connects(&docker, container, (address(0)[0], 8080));
        assert_connects(&docker, container, (address(0)[0], 9090));
        assert_connects(&docker, container, ([10, 6, 0, 1], 7000));

        let socket = inside(&docker.netns_of(container), || UdpSocket::bind("0.0.0.0:0")).unwrap();
        socket.send_to(b"forbidden", (DATABASE, 5432)).unwrap();
        for server in [DATABASE, old] {
            assert!(!connects(&docker, container, (server, 5432).into()), "{container} reaches {server}");
        }
        assert_ne!(docker.docker(&["exec", container, "ping", "-c1", "-W1", "10.6.0.9"]).code, 0);
        assert!(datagrams.recv(&mut [0; 20]).is_err(), "{container}");
    }

    let line = r#"egress-allow = ["10.6.0.0/24"]"#;
    docker.wait_for_log(line);
    assert_says(&docker.ok(&["drops"]), &["egress_docker_bridge", "egress-allow"]);
    docker.ok_again(&["inspect", "app"]);
    let trace = docker.ctl(&["trace", "app", "10.6.0.9", "--tcp=5432"]).stdout;
    assert_says(&trace.replace('\n', " "), &["dropped: egress_docker_bridge", line]);
    assert_eq!(docker.log().matches(line).count(), 1);

    the_hosts_dns_server_on_a_bridge_is_reachable(&docker);

    docker.sh(&format!("mkdir -p /etc/vswitch; echo '{line}' >/etc/vswitch/vswitchd.toml"));
    assert_eq!(docker.term(), 0);
    docker.start();
    assert_connects(&docker, "app", (DATABASE, 5432));
    assert!(!connects(&docker, "app", (old, 5432).into()));
}

fn the_hosts_dns_server_on_a_bridge_is_reachable(docker: &Docker) {
    let server = NameServer::start_within(&docker.netns_of("db"), DATABASE.into());
    server.add("www.example.com", &[[192, 0, 2, 80].into()]);
    set_name_servers(docker, &[DATABASE.into()]);

    let ask = || resolve(&docker.netns_of("app"), DATABASE.into(), "www.example.com", false);
    assert_eq!(eventually("the server responds", ask).len(), 1);
    assert!(!connects(docker, "app", (DATABASE, 5432).into()));
}
