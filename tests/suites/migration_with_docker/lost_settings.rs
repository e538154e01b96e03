//! Shows the settings for Docker's bridges that a vswitch network ignores, and applies the remedies from the page's table.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, UdpSocket};

use nix::sys::socket::{getsockopt, sockopt};
use vswitch_tests::netns::inside;
use vswitch_tests::outside::{OTHER_SERVER, SERVER, address};
use vswitch_tests::wait::DEADLINE;

use super::{Server, assert_blocked, assert_connects, inline_code, listen, section, write_file};

const HEADING: &str = "Differences from the bridge";

const DOCKER_SETTINGS: &str = r#"{"userland-proxy": false}"#;

/// Options of `docker network create` for the page's shared network.
const SHARED: &str =
    "-d vswitch --ipam-driver=vswitch --subnet=10.5.0.0/24 -o vswitch.network=shared -o encrypted=true";

/// Bytes that WireGuard adds to a packet.
const WIREGUARD_HEADERS: usize = 32;

/// Bytes of the IPv6 and UDP headers, for which WireGuard's MTU also leaves room.
const OUTER_HEADERS: usize = 48;

#[test]
fn each_lost_setting_has_a_remedy() {
    let mut server = Server::with_docker_settings(DOCKER_SETTINGS);
    server.docker.sh(&format!("docker network create {SHARED} shared"));

    ipv6_clients_are_accepted(&server);

    server.docker.does(&["network", "create", "project"]);
    server.start("old", &["--net=project"]);
    server.start("moved", &["--net=shared"]);
    a_tunnel_needs_a_smaller_mtu(&server);
    outbound_rules_are_bypassed(&mut server);
}

/// Connects from the external host, and returns the client address that the container sees.
fn seen_client(server: &Server, listener: &TcpListener, to: SocketAddr) -> IpAddr {
    let _client = server.outside.dial(to).unwrap();
    listener.accept().unwrap().1.ip().to_canonical()
}

fn ipv6_clients_are_accepted(server: &Server) {
    let client = server.outside.netns();
    let [ipv4, ipv6] = address(0).map(|ip| SocketAddr::new(ip, 25));
    let start = |options: &[&str]| {
        server.docker.removes_containers();
        listen(&server.start("mail", options), 25)
    };

    let on_bridge = start(&["-p", "25:25"]);
    assert_eq!(seen_client(server, &on_bridge, ipv4), SERVER[0]);
    assert_blocked(&client, ipv6);

    let moved = start(&["--net=shared", "-p", "25:25"]);
    assert_eq!(seen_client(server, &moved, ipv6), IpAddr::from([192, 0, 0, 8]));

    let corrected = start(&["--net=shared", "-p", &inline_code(HEADING, ":25:25")]);
    assert_eq!(seen_client(server, &corrected, ipv4), SERVER[0]);
    assert_blocked(&client, ipv6);
}

fn a_tunnel_needs_a_smaller_mtu(server: &Server) {
    let section = section(HEADING);
    let (_, rest) = section.split_once("for WireGuard to ").unwrap();
    let tunnel_mtu: usize = rest.split('.').next().unwrap().parse().unwrap();

    let peer = server.outside.bind((SERVER[0], 0));
    peer.set_read_timeout(Some(DEADLINE)).unwrap();
    let tunnel = inside(&server.netns("moved"), || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))).unwrap();
    tunnel.connect(peer.local_addr().unwrap()).unwrap();

    let largest = tunnel_mtu + WIREGUARD_HEADERS;
    assert_eq!(getsockopt(&tunnel, sockopt::IpMtu).unwrap() as usize, largest + OUTER_HEADERS);
    tunnel.send(&vec![0; largest]).unwrap();
    assert_eq!(peer.recv(&mut [0; 1500]).unwrap(), largest);
}

fn outbound_rules_are_bypassed(server: &mut Server) {
    let _services = listen(&server.outside.netns(), 445);
    let nas = SocketAddr::new(OTHER_SERVER[0], 445);
    let allowed = SocketAddr::new(SERVER[0], 445);
    let assert_confined = |server: &Server, container: &str| {
        assert_connects(&server.netns(container), allowed);
        assert_blocked(&server.netns(container), nas);
    };

    server.docker.sh(&format!("iptables -I DOCKER-USER -d {} -j REJECT", nas.ip()));
    assert_confined(server, "old");
    assert_connects(&server.netns("moved"), nas);

    // The remedy for a new network.
    let option = format!("{}={}", inline_code(HEADING, "egress.deny"), nas.ip());
    server.docker.does(&["network", "create", "-d", "vswitch", "-o", &option, "confined"]);
    server.start("confined", &["--net=confined"]);
    assert_confined(server, "confined");

    // The remedy for a network that exists already.
    let setting = format!("{} = [\"{}\"]\n", inline_code(HEADING, "egress-deny"), nas.ip());
    write_file(&server.docker, "/etc/vswitch/vswitchd.toml", &setting);
    assert_eq!(server.docker.term(), 0);
    server.docker.start();
    assert_confined(server, "moved");
}
