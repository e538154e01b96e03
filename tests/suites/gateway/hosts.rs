//! Single-stack hosts, hosts whose configuration changes under traffic, and clusters of several hosts.

use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::{Context, ensure};
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use vswitch_tests::ctl::assert_says;
use vswitch_tests::lan::netns;
use vswitch_tests::netns::inside;
use vswitch_tests::outside::{PAGE, ROUTER, SERVER, address};
use vswitch_tests::wait::{eventually, wait_until};
use vswitch_tests::{Lab, Outside};

use super::client_addresses::{DUMMY, SECOND_DUMMY};
use super::requests::{urls, wait_for_client};
use super::site::{Site, cluster, exchange, patient, wait_for_addresses};

#[test]
fn a_host_with_one_ip_version_answers_at_once_for_the_other() {
    let site = Site::new();
    let _server = site.outside.serve_page();
    for (missing, present) in [(1, 0), (0, 1)] {
        let version = if missing == 0 { "-4" } else { "-6" };
        site.lab.sh(&format!("ip {version} route del default"));
        let error = site.connect("c", (SERVER[missing], 80)).expect_err("there is no route");
        let expected = [ErrorKind::NetworkUnreachable, ErrorKind::HostUnreachable];
        assert!(expected.contains(&error.kind()), "{error}");
        let mut stream = site.connect("c", (SERVER[present], 80)).unwrap();
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n").unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        assert!(answer.ends_with(PAGE), "{answer}");
        let router = ROUTER[missing];
        site.lab.sh(&format!("ip {version} route add default via {router}"));
        assert!(site.connect("c", (SERVER[missing], 80)).is_ok());
    }
}

#[test]
fn a_host_changes_its_address_and_its_route() {
    let site = Site::new();
    let server = site.outside.serve_page();
    let (inner, outer) = site.pair("c", SERVER[0]);
    // New connections use the new address, and existing connections keep the old one.
    site.lab.sh("ip address add 198.51.100.99/24 dev w0");
    site.lab.sh("ip route replace default via 198.51.100.1 src 198.51.100.99");
    assert_eq!(site.fetch("c", &urls()[0]), PAGE);
    server.wait_for("[::ffff:198.51.100.99]:");
    exchange(&inner, &outer, 1 << 20);
    // Connections fail while the interface is down, and work again once it is up.
    site.lab.sh("ip link set w0 down");
    assert!(site.connect("c", (SERVER[0], 80)).is_err_and(|e| e.raw_os_error().is_some()));
    site.lab.sh("ip link set w0 up; ip route replace default via 198.51.100.1");
    assert_eq!(site.fetch("c", &urls()[0]), PAGE);
}

#[test]
fn a_container_leaves_by_its_own_host() {
    let (outside, cluster) = cluster(2);
    let server = outside.serve_page();
    for (index, lab) in cluster.labs.iter().enumerate() {
        lab.run_idle("c", &["--net=net"]);
        wait_for_addresses(lab, "c");
        for url in urls() {
            let page = lab.exec_ok("c", &["busybox", "wget", "-q", "-O", "-", &url]);
            assert_eq!(page, PAGE, "{url} from host {index}");
        }
        wait_for_client(&server, index as u8);
    }
}

const CLUSTER_PORT: &str = "published=8080,target=80,mode=cluster";

/// Starts a container with the alias `web` and a cluster-wide published port, and listens inside it.
fn serve(lab: &Lab, name: &str) -> Vec<TcpListener> {
    lab.run_idle(name, &["--net=net", "--network-alias=web", "-p", CLUSTER_PORT]);
    wait_for_addresses(lab, name);
    let settings = lab.endpoint(name, "net");
    let addresses = [settings.ip_address, settings.global_ipv6_address];
    let listen = |text: String| {
        let ip: IpAddr = text.parse().expect("it is an address");
        inside(&lab.netns(name), || TcpListener::bind((ip, 80))).expect("the port is free")
    };
    addresses.map(listen).into()
}

#[test]
fn every_host_publishes_a_port_of_the_cluster() {
    let (outside, cluster) = cluster(2);
    let listeners = serve(&cluster.labs[0], "one");
    for host in 0..2 {
        for (listener, to) in listeners.iter().zip(address(host)) {
            let client = eventually("the host publishes the port", || Ok(outside.dial((to, 8080).into())?));
            let (server, from) = listener.accept().unwrap();
            assert_eq!(from, client.local_addr().unwrap(), "through host {host}");
            exchange(&patient(client), &patient(server), 8 << 20);
        }
    }
    // A container that connects to the port on its own host keeps its source address, whether the server runs on that host or
    // another.
    for (host, lab) in cluster.labs.iter().enumerate() {
        lab.run_idle("client", &["--net=net"]);
        wait_for_addresses(lab, "client");
        for (listener, to) in listeners.iter().zip(address(host as u8)) {
            let client = super::site::connect(&lab.netns("client"), (to, 8080).into()).unwrap();
            let (server, from) = listener.accept().unwrap();
            assert_eq!(from, client.local_addr().unwrap(), "a container of host {host}");
            exchange(&client, &patient(server), 8 << 20);
        }
    }
    // New connections are spread over all containers of the alias, wherever they run.
    let others = serve(&cluster.labs[1], "two");
    for to in address(0) {
        let all: Vec<&TcpListener> = listeners.iter().chain(&others).collect();
        all.iter().for_each(|listener| listener.set_nonblocking(true).unwrap());
        let mut counts = [0; 2];
        eventually("both containers have clients", || {
            let _client = outside.dial((to, 8080).into())?;
            for (index, listener) in all.iter().enumerate() {
                counts[index / 2] += usize::from(listener.accept().is_ok());
            }
            ensure!(counts.iter().all(|count| *count > 0), "{counts:?}");
            Ok(())
        });
    }
    // The port is free when the last container is gone.
    for (lab, name) in cluster.labs.iter().zip(["one", "two"]) {
        lab.ok(&["rm", "-f", name]);
    }
    wait_until("it is closed", || outside.dial((address(0)[0], 8080).into()).is_ok(), |is_there| !is_there);
}

#[test]
fn datagrams_of_any_length_pass_a_port_of_the_cluster() {
    let (outside, cluster) = cluster(2);
    let lab = &cluster.labs[0];
    lab.run_idle("c", &["--net=net", "-p", "published=8080,target=53,protocol=udp,mode=cluster"]);
    wait_for_addresses(lab, "c");
    let settings = lab.endpoint("c", "net");
    let own = [settings.ip_address, settings.global_ipv6_address];
    let mut buffer = [0; 65_536];
    for host in 0..2 {
        for ((own, to), from) in own.iter().zip(address(host)).zip(SERVER) {
            let own: IpAddr = own.parse().expect("it is an address");
            let server = inside(&lab.netns("c"), || UdpSocket::bind((own, 53))).expect("the port is free");
            let client = outside.bind((from, 0));
            for socket in [&server, &client] {
                socket.set_read_timeout(Some(Duration::from_secs(1))).expect("it is not zero");
            }
            for size in [1, 1400, 8000, 60_000] {
                eventually("a datagram and its answer arrive", || {
                    client.send_to(&vec![7; size], (to, 8080))?;
                    let (bytes, seen) = server.recv_from(&mut buffer)?;
                    ensure!((bytes, seen) == (size, client.local_addr()?), "{bytes} bytes of {seen}");
                    server.send_to(&buffer[..size], seen)?;
                    let answer = client.recv_from(&mut buffer)?;
                    ensure!(answer == (size, (to, 8080).into()), "{answer:?}");
                    Ok(())
                });
            }
        }
    }
}

/// Checks that TCP and UDP port 8080 of both hosts reach a container's sockets, over IPv4 and IPv6. `seen` has the
/// addresses that the container must see instead of the client's for connections through the second host.
fn assert_answers_everywhere(
    outside: &Outside,
    listener: &TcpListener,
    server: &UdpSocket,
    seen: [Option<&str>; 2],
) {
    let mut buffer = [0; 8000];
    for host in 0..2 {
        for ((to, from), seen) in address(host).into_iter().zip(SERVER).zip(seen) {
            // The first connections may still reach the port's previous network.
            let (client, accepted) = eventually(&format!("{to} relays connections from {seen:?}"), || {
                let dial = || TcpStream::connect_timeout(&(to, 8080).into(), Duration::from_secs(2));
                let client = inside(&netns(outside.distant()), dial)?;
                let own = client.local_addr()?;
                // The container sees the client's own port, which tells this connection from earlier attempts.
                let mut waiting = std::iter::from_fn(|| listener.accept().ok());
                let (accepted, peer) =
                    waiting.find(|(_, peer)| peer.port() == own.port()).context("no client")?;
                let expected = seen.map_or(Ok(own.ip()), str::parse)?;
                ensure!(host == 0 || peer.ip().to_canonical() == expected, "{peer}");
                Ok((client, accepted))
            });
            exchange(&patient(client), &patient(accepted), 300_000);
            let client = outside.bind((from, 0));
            for socket in [server, &client] {
                socket.set_read_timeout(Some(Duration::from_secs(1))).expect("it is not zero");
            }
            eventually(&format!("{to} relays a fragmented datagram and its answer"), || {
                client.send_to(&[7; 8000], (to, 8080))?;
                let (bytes, peer) = server.recv_from(&mut buffer)?;
                server.send_to(&buffer[..bytes], peer)?;
                ensure!(client.recv_from(&mut buffer)? == (8000, (to, 8080).into()) && buffer == [7; 8000]);
                Ok(())
            });
        }
    }
}

#[test]
fn a_port_of_the_cluster_answers_whatever_networks_its_container_has() {
    let (outside, cluster) = cluster(2);
    let lab = &cluster.labs[0];
    let command = |text: &str| lab.ok_again(&text.split(' ').collect::<Vec<_>>());
    command("network create --ipv6 --subnet=10.4.0.0/24 --subnet=fd04::/64 local");
    command("network create -d overlay --internal closed");
    command("network create --wire cable");
    command("network create -d overlay -o encrypted --subnet=10.5.0.0/24 secret");
    let udp = format!("{CLUSTER_PORT},protocol=udp");
    lab.run_idle(
        "c",
        &["--net=cable", "--net=closed", "--net=local", "--net=net", "-p", CLUSTER_PORT, "-p", &udp],
    );
    let listener = inside(&lab.netns("c"), || TcpListener::bind("[::]:80")).unwrap();
    set_socket_timeout(&listener, Timeout::Recv, Some(Duration::from_secs(2))).unwrap();
    let server = inside(&lab.netns("c"), || UdpSocket::bind("[::]:80")).unwrap();
    let real = [None; 2];
    for (changes, seen) in [
        (&[][..], SECOND_DUMMY.map(Some)),
        (&["disconnect local"], real),
        // The new network takes the place of the bridge network, and has no IPv6.
        (&["connect secret"], [None, Some(DUMMY[0])]),
        (
            &["disconnect secret", "connect local", "disconnect net", "connect secret"],
            [Some(SECOND_DUMMY[0]); 2],
        ),
        (&["disconnect local", "connect net"], real),
    ] {
        changes.iter().for_each(|change| drop(command(&format!("network {change} c"))));
        assert_answers_everywhere(&outside, &listener, &server, seen);
    }
    lab.ok(&["verify"]);

    let words = |command: &str| lab.ctl(&[command]).stdout.split_whitespace().collect::<Vec<_>>().join(" ");
    lab.exec_ok("c", &["ip", "route", "add", "default", "dev", "eth0"]);
    wait_until(
        "doctor reports the route",
        || words("doctor"),
        |shown| shown.contains("default route does not use eth2"),
    );
    ["disconnect net", "disconnect secret", "connect local"]
        .iter()
        .for_each(|change| drop(command(&format!("network {change} c"))));
    assert_says(
        &words("verify"),
        &["c: its cluster-wide port 8080/tcp is not published", "no overlay network"],
    );
    command("port add c 8081:81");
}
