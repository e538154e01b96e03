//! The handover of the VXLAN port between the kernel's device and the workers' sockets.

vswitch_needs::needs!(Root);

use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;

use nix::sys::socket::{self, AddressFamily, SockFlag, SockType, SockaddrIn, sockopt};
use vswitch_tests::cluster::{PORT, address, address_v6};
use vswitch_tests::ctl::assert_says;
use vswitch_tests::endpoint::Endpoint;
use vswitch_tests::lab::FABRIC;
use vswitch_tests::lan::netns;
use vswitch_tests::netns::inside;
use vswitch_tests::pinging::Pinging;
use vswitch_tests::wait::{DEADLINE, eventually, wait_until};
use vswitch_tests::{Cluster, Lab, pattern};

use super::words;
use crate::forged_payloads::Peer;

const FOR_GUESTS: &str = "workers (only virtual machines have joined";
const FOR_CONTAINERS: &str = "the kernel (a container or the host has joined";

/// Both ends of a TCP connection, which stays open during a handover.
struct Connection([TcpStream; 2]);

impl Connection {
    /// Connects from one network namespace to `target`, which leads to `port` in the other.
    fn open(client: &Path, target: SocketAddr, server: &Path, port: u16) -> Connection {
        let listener = inside(server, || TcpListener::bind((Ipv4Addr::UNSPECIFIED, port))).unwrap();
        let near = eventually("the client connects", || Ok(inside(client, || TcpStream::connect(target))?));
        let ends = [near, listener.accept().unwrap().0];
        for end in &ends {
            end.set_read_timeout(Some(DEADLINE)).unwrap();
        }
        Connection(ends)
    }

    fn between(client: &Peer, server: &Peer) -> Connection {
        Connection::open(&client.netns, (server.ip, 80).into(), &server.netns, 80)
    }

    fn assert_works(&self) {
        const BYTES: usize = 30_000;
        let [near, far] = &self.0;
        for (mut sender, mut receiver) in [(near, far), (far, near)] {
            std::thread::scope(|scope| {
                scope.spawn(move || pattern::Pattern(1).send(&mut sender, BYTES).unwrap());
                pattern::Pattern(1).receive(&mut receiver, BYTES).unwrap();
            });
        }
    }
}

fn assert_received_by(lab: &Lab, receiver: &str) {
    assert_says(&lab.ok(&["info"]), &[&format!("VXLAN Received By: {receiver}")]);
}

/// Returns who has received VXLAN so far, according to the log.
fn logged_receivers(lab: &Lab) -> Vec<&'static str> {
    let receiver = |line: &str| {
        ["kernel", "workers"].into_iter().find(|name| line.contains(&format!("the {name} receive")))
    };
    lab.log().lines().filter_map(receiver).collect()
}

fn wait_for_logged_receivers(lab: &Lab, expected: &[&str]) {
    wait_until("the log names the receivers", || logged_receivers(lab), |found| found == expected);
}

/// Restarts the daemon after a crash and after a clean stop. It must choose the same receiver at once.
fn assert_restarts_keep(lab: &mut Lab, receiver: &str) {
    lab.kill9();
    let before = logged_receivers(lab);
    lab.start();
    assert_eq!(lab.term(), 0);
    lab.start();
    wait_for_logged_receivers(lab, &[&before[..], &[receiver; 2]].concat());
}

fn has_device(lab: &Lab) -> bool {
    let links = lab.sh(&format!("nsenter --net={FABRIC} ip -brief link"));
    links.contains("vxlan") || links.contains("worker")
}

/// Binds the VXLAN port on the loopback address, in the only way that gets past the daemon's reservation.
fn share_port_as_root() -> OwnedFd {
    let rival =
        socket::socket(AddressFamily::Inet, SockType::Datagram, SockFlag::SOCK_CLOEXEC, None).unwrap();
    socket::setsockopt(&rival, sockopt::ReusePort, &true).unwrap();
    socket::bind(rival.as_raw_fd(), &SockaddrIn::new(127, 0, 0, 1, 4789)).unwrap();
    rival
}

fn cluster_over_ipv6() -> Cluster {
    let mut cluster = Cluster::without_daemons();
    for index in 0..2 {
        let listen = format!("--listen=[{}]:{PORT}", address_v6(index));
        let name = format!("--node-name=host{index}");
        cluster.labs.push(Lab::with(cluster.plug(index), &[&listen, &name, "--workers=2"]));
    }

    cluster.labs[0].ok(&words("cluster init"));
    cluster
        .join_by(1, &vswitch_tests::cluster::join_request_to((address_v6(0), PORT).into(), &cluster.token()));
    cluster.wait_until_settled();
    cluster
}

#[test]
fn the_workers_receive_for_guests_until_a_container_joins() {
    let mut cluster = cluster_over_ipv6();
    let [one, two] = &mut cluster.labs[..] else { panic!("there are two") };
    one.ok(&words("network create -d overlay --ipv6 plain"));
    one.ok(&words("network create -d overlay -o encrypted secret"));
    one.run_idle("elsewhere", &["--net=bridge", "--net=secret"]);
    two.run_idle("web", &["--net=plain", "-p", "published=8080,target=80,mode=cluster"]);
    let relay = |one: &Lab, two: &Lab| {
        Connection::open(&netns(one), (address(0), 8080).into(), &two.netns("web"), 80)
    };
    let relayed = relay(one, two);
    assert_received_by(one, "the kernel (no virtual machine");

    let guests = [Peer::guest(one, "near", "plain"), Peer::guest(two, "far", "plain")];
    let between_guests = Connection::between(&guests[0], &guests[1]);
    assert_received_by(one, FOR_GUESTS);
    assert_received_by(two, FOR_CONTAINERS);
    assert!(!has_device(one));
    between_guests.assert_works();
    relayed.assert_works();

    assert_restarts_keep(one, "workers");
    between_guests.assert_works();

    let relayed = relay(one, two);
    let first = Endpoint::run(one, "first", "plain");
    assert_received_by(one, FOR_CONTAINERS);
    between_guests.assert_works();
    relayed.assert_works();
    wait_for_logged_receivers(one, &["kernel", "workers", "workers", "workers", "kernel"]);

    // With the daemon stopped, only the fast path forwards.
    let web = Endpoint::new(two, "web", "plain");
    let (sender, receiver) = first.connect(web, web.ip(true));
    one.pause();
    pattern::transfer(sender, receiver, 100_000);
    one.resume();

    let pinging = Pinging::start(one, "first", &two.address("web", "plain"));
    assert_restarts_keep(one, "kernel");
    pinging.wait_for_more(5);
    assert_eq!(pinging.losses(), 0);

    // Only a restart, which pauses the guests anyway, returns to the sockets.
    one.ok_again(&words("rm -f first"));
    one.ok_again(&words("vm add --name later --net plain"));
    assert_received_by(one, FOR_CONTAINERS);
    assert_restarts_keep(one, "workers");
    assert!(!has_device(one));
    between_guests.assert_works();
}

#[test]
fn the_workers_keep_receiving_if_the_device_cannot_start() {
    let mut cluster = Cluster::joined(2);
    let [one, two] = &mut cluster.labs[..] else { panic!("there are two") };
    one.ok(&words("network create -d overlay plain"));
    let guests = [Peer::guest(one, "near", "plain"), Peer::guest(two, "far", "plain")];
    let between_guests = Connection::between(&guests[0], &guests[1]);

    // The device needs the port on all addresses, so the daemon reserves them.
    assert_received_by(one, FOR_GUESTS);
    for other in ["127.0.0.1:4789", "[::1]:4789"] {
        let refusal = inside(&netns(one), || UdpSocket::bind(other)).unwrap_err();
        assert_eq!(refusal.kind(), ErrorKind::AddrInUse, "{other}");
    }

    // With a rival, the device fails only after the sockets have released the port.
    let rival = inside(&netns(one), share_port_as_root);
    one.run_idle("first", &["--net=plain"]);
    assert_received_by(one, "workers (the VXLAN device cannot bind UDP port 4789");
    assert!(!has_device(one));
    between_guests.assert_works();
    one.wait_until_reaches("first", &guests[1].ip.to_string());

    drop(rival);
    assert_restarts_keep(one, "kernel");

    // This failure comes while the device is built, before the sockets close.
    two.sh(&format!("nsenter --net={FABRIC} ip link add worker0 type bridge"));
    two.ok_again(&words("network connect plain host"));
    assert_received_by(two, "workers (");
    assert_says(&two.ok(&words("info --format {{.DataPlane.TunnelsReason}}")), &["worker0"]);
    two.sh(&format!("nsenter --net={FABRIC} ip link delete worker0"));
    assert!(!has_device(two));
    between_guests.assert_works();
}
