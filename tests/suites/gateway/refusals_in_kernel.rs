//! A client that a container refuses gets the same error as it would from a server on the host itself.
//!
//! This needs raw sockets and an eBPF filter, so it applies when the daemon runs as root, in either gateway mode.

vswitch_needs::needs!(Root);

use std::fs;
use std::io::{ErrorKind, Read};
use std::net::{IpAddr, SocketAddr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use vswitch_tests::Host;
use vswitch_tests::netns::inside;
use vswitch_tests::outside::{SERVER, address};
use vswitch_tests::pattern::Pattern;
use vswitch_tests::wait::{DEADLINE, eventually, wait_until};

use super::site::{Site, cluster, connect, exchange, patient, stop_listening, wait_for_addresses};

/// Port of the server on the host itself, and the published port.
const OWN: u16 = 9090;
const PUBLISHED: u16 = 8080;

const LOOPBACK: [&str; 2] = ["127.0.0.1", "::1"];

/// A client's network namespace, and the address of the host that it uses.
type Client = (PathBuf, IpAddr);

/// Returns clients on the external host, on the host's loopback interface and on the host's own address, for IPv4 and IPv6.
fn clients(site: &Site) -> Vec<Client> {
    let distant = address(0).map(|host| (site.outside.netns(), host));
    let loopback = LOOPBACK.map(|ip| (site.netns(), ip.parse().expect("it is an address")));
    [distant, loopback, address(0).map(|host| (site.netns(), host))].concat()
}

/// Returns the errno with which `connect` fails, or 0 on success.
fn tcp_error((netns, host): &Client, port: u16) -> i32 {
    connect(netns, (*host, port).into()).map_or_else(|error| error.raw_os_error().unwrap_or(-1), |_| 0)
}

/// Returns the errno that a connected UDP socket gets instead of a reply. The datagram is resent periodically.
fn udp_error((netns, host): &Client, port: u16) -> i32 {
    let any = if host.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    let socket = inside(netns, || UdpSocket::bind(any)).expect("there is a port");
    socket.connect((*host, port)).expect("there is a route");
    send_until_error(&socket)
}

fn send_until_error(socket: &UdpSocket) -> i32 {
    socket.set_read_timeout(Some(Duration::from_secs(1))).expect("it is not zero");
    eventually("the sender gets an error", || {
        let error = socket.send(b"hello").and_then(|_| socket.recv(&mut [0])).err();
        let error =
            error.filter(|error| !matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted));
        error.and_then(|error| error.raw_os_error()).ok_or(anyhow::anyhow!("{socket:?} has none"))
    })
}

fn run_in(netns: &Path, script: &str) {
    let output =
        inside(netns, || Command::new("sh").args(["-ec", script]).output()).expect("there is a shell");
    assert!(output.status.success(), "{script}: {output:?}");
}

/// Disables the ICMP rate limit in a namespace.
fn lift_icmp_limit(netns: &Path) {
    for name in ["ipv4/icmp_ratelimit", "ipv6/icmp/ratelimit"] {
        inside(netns, || fs::write(format!("/proc/sys/net/{name}"), "0")).expect("the sysctl can be set");
    }
}

#[test]
fn a_tcp_port_is_closed_until_its_server_listens() {
    let site = Site::with(&[]);
    let mut clients = clients(&site);
    let is_starting = AtomicBool::new(true);
    thread::scope(|scope| {
        // These clients poll the port as `wait-for-it` does, starting before the container exists.
        for client in [&clients[0], &clients[2]] {
            scope.spawn(|| {
                while is_starting.load(Ordering::Relaxed) {
                    assert_eq!(tcp_error(client, PUBLISHED), libc::ECONNREFUSED, "{:?}", client.1);
                    thread::sleep(Duration::from_millis(5));
                }
            });
        }
        let started =
            site.lab.ctl(&["run", "-d", "--name=web", "--net=net", "-p", "8080:80", "--", "sleep", "1000"]);
        is_starting.store(false, Ordering::Relaxed);
        assert_eq!(started.code, 0, "{started:?}");
    });
    site.run("neighbour", &["--net=net"]);
    clients.extend(address(0).map(|host| (site.lab.netns("neighbour"), host)));
    for client in &clients {
        assert_eq!(
            [OWN, PUBLISHED].map(|port| tcp_error(client, port)),
            [libc::ECONNREFUSED; 2],
            "{client:?}"
        );
    }
    // Once the server listens, no client is refused, and the server sees only real client connections.
    let listener = site.listen("web", (IpAddr::from([0_u16; 8]), 80));
    for (netns, host) in &clients {
        let client = connect(netns, (*host, PUBLISHED).into()).unwrap();
        exchange(&client, &patient(listener.accept().unwrap().0), 1000);
    }
    listener.set_nonblocking(true).unwrap();
    assert_eq!(listener.accept().unwrap_err().kind(), ErrorKind::WouldBlock);
}

#[test]
fn a_tcp_port_is_closed_again_when_its_server_stops() {
    let site = Site::with(&[]);
    site.run("web", &["--net=net", "-p", "8080-8081:80-81"]);
    let clients = clients(&site);
    for (port, client) in [(0, &clients[2]), (1, &clients[0])] {
        let listener = site.listen("web", ([0; 4], 80 + port));
        let _open = connect(&client.0, (client.1, PUBLISHED + port).into()).unwrap();
        let _served = listener.accept().unwrap();
        stop_listening(listener);
        // With userspace NAT, the first external client after the server stops may be accepted and then reset.
        if client.0 != site.netns()
            && let Ok(mut accepted) = connect(&client.0, (client.1, PUBLISHED + port).into())
        {
            assert_eq!(accepted.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
        }
        assert_eq!(tcp_error(client, PUBLISHED + port), libc::ECONNREFUSED, "{client:?}");
    }
}

/// The host's NAT cannot follow a SYN that is passed back to the socket, so these clients depend on their own retransmission.
#[test]
fn clients_that_the_host_redirects_are_refused_and_served() {
    let site = Site::with(&[]);
    site.run("web", &["--net=net", "-p", "8080:80"]);
    site.lab.sh("nft add table inet t
        for hook in prerouting output; do
            nft \"add chain inet t $hook { type nat hook $hook priority -100; }\"
            nft add rule inet t $hook tcp dport 80 redirect to :8080
        done");
    let clients = &clients(&site)[..4];
    for client in clients {
        assert_eq!(tcp_error(client, 80), libc::ECONNREFUSED, "{client:?}");
    }
    let listener = site.listen("web", (IpAddr::from([0_u16; 8]), 80));
    for (netns, host) in clients.iter().chain(clients) {
        let client = connect(netns, (*host, 80).into()).unwrap();
        exchange(&client, &patient(listener.accept().unwrap().0), 1000);
    }
}

#[test]
fn the_firewall_of_a_container_rejects_clients_as_the_hosts_does() {
    let site = Site::with(&[]);
    site.run("web", &["--net=net", "-p", "8080:80", "-p", "8080:80/udp"]);
    site.lab.ok(&["network", "create", "--ipv6", "--subnet=10.4.0.0/24", "--subnet=fd04::/64", "other"]);
    site.run("stranger", &["--net=other"]);
    let mut clients = clients(&site);
    clients.extend(address(0).map(|host| (site.lab.netns("stranger"), host)));
    let servers = [(site.netns(), OWN), (site.lab.netns("web"), 80)];
    servers.iter().for_each(|(netns, _)| lift_icmp_limit(netns));
    for client in &clients {
        let errors = [OWN, PUBLISHED].map(|port| udp_error(client, port));
        assert_eq!(errors, [libc::ECONNREFUSED; 2], "a closed UDP port, {client:?}");
    }
    let _sockets = servers.each_ref().map(|(netns, port)| {
        let at = SocketAddr::from(([0_u16; 8], *port));
        inside(netns, || (TcpListener::bind(at).unwrap(), UdpSocket::bind(at).unwrap()))
    });
    for verdict in ["reject", "reject with icmpx admin-prohibited"] {
        for (netns, port) in &servers {
            let chain = "add chain inet t incoming { type filter hook input priority 0; }; flush chain inet t incoming";
            let rule =
                format!("add rule inet t incoming meta l4proto {{ tcp, udp }} th dport {port} {verdict}");
            run_in(netns, &format!("nft 'add table inet t; {chain}; {rule}'"));
        }
        for client in &clients {
            let [own, published] =
                [OWN, PUBLISHED].map(|port| [tcp_error(client, port), udp_error(client, port)]);
            assert!(own.iter().all(|error| *error > 0), "{own:?}");
            assert_eq!(published, own, "{verdict}, {client:?}");
        }
    }
    assert_eq!(site.dropped("egress_invalid"), 0);
}

#[test]
fn a_sender_of_datagrams_learns_that_its_peer_is_gone() {
    let site = Site::with(&[]);
    site.run("web", &["--net=net", "-p", "8080:80/udp"]);
    for (far, host) in SERVER.into_iter().zip(address(0)) {
        let own = site.address("web", host);
        let on_host = |port| inside(&site.netns(), || UdpSocket::bind((host, port))).unwrap();
        // A client on the host or in the container closes its socket.
        for near in [on_host(0), site.bind("web", (own, 0))] {
            let server = site.outside.bind((far, 0));
            near.send_to(b"hello", server.local_addr().unwrap()).unwrap();
            assert_eq!(answer_after_closing(&server, near), libc::ECONNREFUSED);
        }
        // A client on the external host closes its socket.
        for (server, port) in [(on_host(OWN), OWN), (site.bind("web", (own, 80)), PUBLISHED)] {
            let client = site.outside.bind((far, 0));
            client.send_to(b"hello", (host, port)).unwrap();
            assert_eq!(answer_after_closing(&server, client), libc::ECONNREFUSED);
        }
    }
}

/// Receives a client's datagram, closes the client, and returns the errno that the server gets when it replies.
fn answer_after_closing(server: &UdpSocket, client: UdpSocket) -> i32 {
    server.set_read_timeout(Some(DEADLINE)).expect("it is not zero");
    let (_, from) = server.recv_from(&mut [0; 16]).expect("it arrives");
    drop(client);
    server.connect(from).expect("there is a route");
    send_until_error(server)
}

/// The server behind the container advertises a large MSS, so an upload only works if the container's ICMP errors reach the
/// client.
#[test]
fn a_container_that_forwards_reports_its_smaller_mtu() {
    let site = Site::with(&[]);
    site.run("router", &["--net=net", "-p", "8080:80"]);
    let (router, behind) = (site.lab.netns("router"), Host::new());
    run_in(
        &router,
        &format!(
            "ip link add inner mtu 1300 type veth peer name w0 mtu 1500 netns {}
            ip address add 10.9.0.1/24 dev inner
            ip link set inner up
            echo 1 >/proc/sys/net/ipv4/ip_forward
            nft 'add table ip t; add chain ip t p {{ type nat hook prerouting priority -100; }}'
            nft add rule ip t p tcp dport 80 dnat to 10.9.0.2",
            behind.pid()
        ),
    );
    behind.sh("ip address add 10.9.0.2/24 dev w0; ip link set w0 up; ip route add default via 10.9.0.1");
    let listener = inside(&behind.path("/proc/1/ns/net"), || TcpListener::bind("10.9.0.2:80")).unwrap();
    let mut client = patient(site.outside.dial((address(0)[0], PUBLISHED).into()).unwrap());
    let mut server = patient(listener.accept().unwrap().0);
    thread::scope(|scope| {
        scope.spawn(|| Pattern(1).send(&mut client, 1 << 20).unwrap());
        Pattern(1).receive(&mut server, 1 << 20).unwrap();
    });
}

#[test]
fn a_container_refuses_the_clients_of_other_nodes() {
    let (outside, cluster) = cluster(2);
    let [lab, other] = [0, 1].map(|index| &cluster.labs[index]);
    let [tcp, udp] =
        ["tcp", "udp"].map(|name| format!("published={PUBLISHED},target=80,protocol={name},mode=cluster"));
    lab.run_idle("web", &["--net=net", "-p", &tcp, "-p", &udp]);
    wait_for_addresses(lab, "web");
    let sockets = || other.sh(&format!("ss -Hlntu sport = {PUBLISHED}")).lines().count();
    wait_until("the other node publishes the port", sockets, |count| *count == 4);
    let distant = address(1).map(|host| (outside.netns(), host));
    let loopback = LOOPBACK.map(|ip| (other.path("/proc/1/ns/net"), ip.parse().unwrap()));
    lift_icmp_limit(&lab.netns("web"));
    let reject = "nft 'add table inet t; add chain inet t incoming { type filter hook input priority 0; }
        add rule inet t incoming tcp dport 80 reject'";
    for script in ["true", reject] {
        run_in(&lab.netns("web"), script);
        for client in distant.iter().chain(&loopback) {
            let [own, published] =
                [OWN, PUBLISHED].map(|port| [tcp_error(client, port), udp_error(client, port)]);
            assert_eq!(published, own, "{script}, {client:?}");
        }
    }
}
