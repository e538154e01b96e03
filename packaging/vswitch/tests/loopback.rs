//! End-to-end tests that need no privileges: real daemons on loopback addresses switch frames between stream sockets.
//!
//! They are in this package because `cargo test` builds a package's programs only if it has integration tests.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::io::{Read, Write};
use std::net::{Ipv4Addr, UdpSocket};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex};
use std::{process, thread};

use tempfile::TempDir;
use vswitch_proto::id::MacAddr;
use vswitch_tests::Host;
use vswitch_tests::ctl::assert_says;
use vswitch_tests::packet::{frame, holds};
use vswitch_tests::process::{Output, Process};
use vswitch_tests::wait::{DEADLINE, wait_until};

/// UDP port for VXLAN. The standard port may be in use on all addresses of this machine, and so may the standard cluster port.
const VXLAN_PORT: u16 = 14789;
const CLUSTER_PORT: u16 = 17946;

const ETHERTYPE: u16 = 0x88b5;
const UNKNOWN_MAC: MacAddr = MacAddr([2, 0, 0, 0, 0xb, 0xb]);

/// Returns one of four loopback addresses that belong to this process. A pid has at most 22 bits.
fn address(number: u32) -> Ipv4Addr {
    Ipv4Addr::from(127 << 24 | process::id() << 2 | number)
}

struct Node {
    daemon: Option<Process>,
    number: u32,
    directory: TempDir,
}

impl Node {
    fn new(number: u32) -> Node {
        // TMPDIR may be too long for the path of a socket.
        let mut node = Node { daemon: None, number, directory: TempDir::new_in("/tmp").unwrap() };
        node.start();
        node
    }

    fn start(&mut self) {
        let (directory, number) = (self.directory.path().display(), self.number);
        let flags = format!(
            "--config=/dev/null --rootless=off --ports=tap --gateway=sockets --bypass-host-firewall \
             --data-dir={directory}/data --socket={directory}/api.sock --node-name=host{number} --listen={}:{CLUSTER_PORT} --vxlan-port={VXLAN_PORT}",
            address(number)
        );
        let command: Vec<&str> =
            [env!("CARGO_BIN_EXE_vswitchd")].into_iter().chain(flags.split(' ')).collect();
        self.daemon = Some(Process::spawn(&Host::real(), &command));
        self.wait_for("info", "");
    }

    fn kill(&mut self) {
        self.daemon = None;
    }

    fn ctl(&self, line: &str) -> Output {
        let socket = format!("unix://{}/api.sock", self.directory.path().display());
        let command = [env!("CARGO_BIN_EXE_vswitchctl"), "-H", &socket].into_iter().chain(line.split(' '));
        Host::real().run(&command.collect::<Vec<_>>())
    }

    /// Runs a command that must succeed, and repeats it while the cluster has no quorum.
    fn ok(&self, line: &str) -> String {
        wait_until(line, || self.ctl(line), |output| output.code != 5).succeeded(line).trim().to_owned()
    }

    fn wait_for(&self, line: &str, text: &str) {
        wait_until(line, || self.ctl(line), |output| output.code == 0 && output.stdout.contains(text));
    }

    fn create_overlay(&self, name: &str, options: &str) {
        // An attempt that timed out during an election may still have created the network.
        let create = || self.ctl(format!("network create -d overlay {name} {options}").trim());
        wait_until("the network exists", create, |output| [0, 4].contains(&output.code));
    }

    fn add_guest(&self, name: &str, network: &str) -> Guest {
        self.wait_for("network ls", network);
        self.ok(&format!("vm add --stream --name {name} --network {network}"));
        self.connect(name, network)
    }

    fn connect(&self, name: &str, network: &str) -> Guest {
        let inspect =
            |field| format!("inspect -f {{{{.NetworkSettings.Networks.{network}.{field}}}}} {name}");
        self.wait_for(&inspect("Socket.Status"), "waiting");
        let socket = UnixStream::connect(self.ok(&inspect("Socket.Path"))).unwrap();
        self.wait_for(&inspect("Socket.Status"), "running");
        let received = Arc::new(Mutex::new(Vec::new()));
        let (mut reader, sink) = (socket.try_clone().unwrap(), Arc::clone(&received));
        thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok(count @ 1..) = reader.read(&mut buffer) {
                sink.lock().unwrap().extend_from_slice(&buffer[..count]);
            }
        });
        Guest { socket, mac: self.ok(&inspect("MacAddress")).parse().unwrap(), received }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(daemon) = self.daemon.as_ref().filter(|_| thread::panicking()) {
            eprintln!("log of host{}:\n{}", self.number, daemon.output());
        }
    }
}

fn cluster<const N: usize>() -> [Node; N] {
    let nodes: [Node; N] = std::array::from_fn(|number| Node::new(number as u32));
    nodes[0].ok("cluster init");
    let token = nodes[0].ok("cluster token show -q");
    for node in &nodes[1..] {
        node.ok(&format!("cluster join --token {token} {}:{CLUSTER_PORT}", address(0)));
    }
    nodes
}

struct Guest {
    socket: UnixStream,
    mac: MacAddr,
    received: Arc<Mutex<Vec<u8>>>,
}

impl Guest {
    fn send_from(&self, source: MacAddr, destination: MacAddr, text: &str) {
        let frame = frame(destination, source, ETHERTYPE, text.as_bytes());
        (&self.socket).write_all(&[&(frame.len() as u32).to_be_bytes()[..], &frame].concat()).unwrap();
    }

    fn send(&self, destination: MacAddr, text: &str) {
        self.send_from(self.mac, destination, text);
    }

    fn has_received(&self, text: &str) -> bool {
        holds(&self.received.lock().unwrap(), text.as_bytes())
    }

    fn wait_for(&self, text: &str) {
        wait_until(text, || self.has_received(text), |has_arrived| *has_arrived);
    }

    /// Sends `text` until it arrives. By then, the switch has also handled this guest's earlier frames.
    fn reach(&self, other: &Guest, text: &str) {
        wait_until(text, || self.send(other.mac, text), |()| other.has_received(text));
    }
}

#[test]
fn unicast_reaches_one_guest_and_broadcast_reaches_all() {
    let node = Node::new(0);
    let [a, b, c] = ["a", "b", "c"].map(|name| node.add_guest(name, "bridge"));
    a.reach(&b, "unicast");
    a.send(MacAddr::BROADCAST, "broadcast");
    b.wait_for("broadcast");
    c.wait_for("broadcast");
    assert!(!c.has_received("unicast") && !a.has_received("broadcast"));
}

#[test]
fn unknown_address_is_flooded_until_it_is_learned() {
    let node = Node::new(0);
    node.ok("network create -o vswitch.port-security=off open");
    let [a, b, c] = ["a", "b", "c"].map(|name| node.add_guest(name, "open"));
    a.send(UNKNOWN_MAC, "flooded");
    b.wait_for("flooded");
    c.wait_for("flooded");
    b.send_from(UNKNOWN_MAC, a.mac, "reply");
    node.wait_for("fdb show", &UNKNOWN_MAC.to_string());
    a.send(UNKNOWN_MAC, "learned");
    b.wait_for("learned");
    a.reach(&c, "afterward");
    assert!(!c.has_received("learned"));
}

#[test]
fn frames_stay_in_their_network() {
    let node = Node::new(0);
    node.ok("network create other");
    let [a, b] = ["a", "b"].map(|name| node.add_guest(name, "bridge"));
    let [c, d] = ["c", "d"].map(|name| node.add_guest(name, "other"));
    a.send(c.mac, "private unicast");
    a.send(MacAddr::BROADCAST, "private broadcast");
    b.wait_for("private broadcast");
    d.reach(&c, "afterward");
    assert!(!c.has_received("private"));
}

#[test]
fn frame_with_another_guests_source_address_is_dropped() {
    let node = Node::new(0);
    let [a, b, c] = ["a", "b", "c"].map(|name| node.add_guest(name, "bridge"));
    a.send_from(c.mac, b.mac, "spoofed");
    a.reach(&b, "genuine");
    assert!(!b.has_received("spoofed"));
}

#[test]
fn network_cannot_be_removed_while_it_has_a_guest() {
    let node = Node::new(0);
    node.ok("network create red");
    let _guest = node.add_guest("alice", "red");
    assert_says(&node.ctl("network rm red").stderr, &["alice"]);
    node.ok("rm -f alice");
    node.ok("network rm red");
    assert_eq!(node.ctl("network inspect red").code, 3);
}

#[test]
fn guests_reconnect_after_the_daemon_is_killed() {
    let mut node = Node::new(0);
    node.ok("network create red");
    let macs = ["a", "b"].map(|name| node.add_guest(name, "red").mac);
    node.kill();
    node.start();
    let [a, b] = ["a", "b"].map(|name| node.connect(name, "red"));
    assert_eq!([a.mac, b.mac], macs);
    a.reach(&b, "after the restart");
}

fn exchange_frames_between_hosts(options: &str) {
    let [one, two] = cluster();
    one.create_overlay("blue", options);
    let (a, b) = (one.add_guest("a", "blue"), two.add_guest("b", "blue"));
    a.reach(&b, "request");
    b.reach(&a, "reply");
}

#[test]
fn overlay_network_connects_two_hosts() {
    exchange_frames_between_hosts("");
}

#[test]
fn encrypted_network_connects_two_hosts() {
    exchange_frames_between_hosts("-o encrypted");
}

#[test]
fn remote_endpoint_receives_standard_vxlan() {
    let remote = UdpSocket::bind((address(1), VXLAN_PORT)).unwrap();
    remote.set_read_timeout(Some(DEADLINE)).unwrap();
    let [node] = cluster();
    node.create_overlay("blue", &format!("-o vxlan.id=4242 -o vxlan.remote={}", address(1)));
    let guest = node.add_guest("a", "blue");
    guest.send(MacAddr::BROADCAST, "encapsulated");
    let mut packet = [0; 2048];
    while !holds(&packet, b"encapsulated") {
        remote.recv(&mut packet).unwrap();
    }
    assert_eq!(packet[..8], [0x08, 0, 0, 0, 0x00, 0x10, 0x92, 0]);
    assert!(packet[8..].starts_with(&frame(MacAddr::BROADCAST, guest.mac, ETHERTYPE, b"encapsulated")));
}

#[test]
fn cluster_survives_the_failure_of_its_leader() {
    let mut nodes: [Node; 3] = cluster();
    nodes.iter().for_each(|node| node.wait_for("node ls --format {{.Role}}", "voter\nvoter\nvoter"));
    let leader = nodes[0].ok("cluster status --format {{.leader_name}}");
    nodes.sort_by_key(|node| format!("host{}", node.number) != leader);
    let [leader, one, two] = &mut nodes;
    leader.kill();
    one.create_overlay("blue", "");
    let (a, b) = (one.add_guest("a", "blue"), two.add_guest("b", "blue"));
    a.reach(&b, "with a new leader");
    leader.start();
    leader.add_guest("c", "blue").reach(&a, "from the old leader");
}
