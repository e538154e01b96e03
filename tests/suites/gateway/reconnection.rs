//! The source port of a published UDP port's datagrams while its container changes networks. A peer such as WireGuard would follow the
//! container to any other port.

use std::net::{Ipv4Addr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use vswitch_tests::ctl::assert_says;
use vswitch_tests::docker::Docker;
use vswitch_tests::netns::inside;
use vswitch_tests::outside::SERVER;
use vswitch_tests::wait::{DEADLINE, eventually};
use vswitch_tests::{Lab, Outside};

use super::site::Site;
use crate::encryption::SetOnDrop;

const PUBLISHED: u16 = 51820;

/// Starts a container with a published UDP port. Returns its socket for that port, and the socket of an external peer.
fn start(site: &Site) -> (UdpSocket, UdpSocket) {
    site.run("vpn", &["--net=net", &format!("--publish={PUBLISHED}:{PUBLISHED}/udp")]);
    let peer = site.outside.bind((SERVER[0], 0));
    peer.set_read_timeout(Some(DEADLINE)).unwrap();
    (site.bind("vpn", (Ipv4Addr::UNSPECIFIED, PUBLISHED)), peer)
}

fn while_sending(socket: &UdpSocket, peer: &UdpSocket, steps: impl FnOnce()) {
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop = SetOnDrop(&is_over);
        scope.spawn(|| {
            while !is_over.load(Ordering::Relaxed) {
                // Sending fails while the container has no route.
                _ = socket.send_to(b"tick", peer.local_addr().unwrap());
                thread::sleep(Duration::from_micros(200));
            }
        });
        steps();
    });
}

/// Checks the datagrams in the peer's queue, and then waits for one more.
fn assert_source_port(peer: &UdpSocket, after: &str) {
    let check = || {
        let (_, from) = peer.recv_from(&mut [0; 16]).ok()?;
        assert_eq!(from.port(), PUBLISHED, "after {after}");
        Some(())
    };

    peer.set_nonblocking(true).unwrap();
    while check().is_some() {}
    peer.set_nonblocking(false).unwrap();
    check().expect("datagrams arrive");
}

#[test]
fn a_published_port_keeps_its_source_port() {
    let site = Site::with(&[]);
    let (socket, peer) = start(&site);
    site.lab.ok(&["network", "create", "other"]);

    while_sending(&socket, &peer, || {
        let steps = [
            ("disconnect", "net"),
            ("connect", "net"),
            ("connect", "other"),
            ("disconnect", "net"),
            ("connect", "net"),
            ("disconnect", "other"),
        ];
        for (index, (verb, network)) in steps.into_iter().cycle().take(5 * steps.len()).enumerate() {
            site.lab.ok(&["network", verb, network, "vpn"]);
            if index % steps.len() != 0 {
                assert_source_port(&peer, &format!("`{verb} {network}`, step {index}"));
            }
        }
    });
}

#[test]
fn a_published_port_keeps_its_source_port_after_docker_network_connect() {
    let outside = Outside::new();
    let docker = Docker::beside(Lab::with(outside.machine(), &["--docker-plugin"]));
    for network in ["a", "b"] {
        docker.does(&["network", "create", "-d", "vswitch", network]);
    }
    docker.starts("vpn", &["--net=b", &format!("--publish={PUBLISHED}:{PUBLISHED}/udp")]);

    let peer = outside.bind((SERVER[0], 0));
    peer.set_read_timeout(Some(DEADLINE)).unwrap();
    let netns = docker.path(format!("/proc/{}/ns/net", docker.pid("vpn")));
    let socket = inside(&netns, || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, PUBLISHED))).unwrap();
    docker.does(&["network", "disconnect", "b", "vpn"]);

    // Docker moves the default route and the ports to the network whose name sorts first.
    while_sending(&socket, &peer, || {
        for network in ["b", "a"] {
            docker.does(&["network", "connect", network, "vpn"]);
            assert_source_port(&peer, &format!("`docker network connect {network}`"));
        }
    });
}

#[test]
fn datagrams_do_not_wait_for_a_port_that_cannot_be_published() {
    let site = Site::with(&[]);
    let (socket, peer) = start(&site);
    site.lab.ok(&["network", "disconnect", "net", "vpn"]);

    let take_port = || Ok(inside(&site.netns(), || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, PUBLISHED)))?);
    let _holder = eventually("the port is released", take_port);
    assert_says(
        &site.lab.ctl(&["network", "connect", "net", "vpn"]).stderr,
        &["are not published", "in use"],
    );

    socket.send_to(b"only", peer.local_addr().unwrap()).unwrap();
    let (_, from) = peer.recv_from(&mut [0; 16]).expect("the first datagram arrives");
    assert_ne!(from.port(), PUBLISHED);
}
