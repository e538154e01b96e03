//! The guarantees of a removal that returns while the kernel is still deleting interfaces, and `rm` of several containers.

use std::fs::{self, File};
use std::net::{TcpListener, TcpStream, UdpSocket};

use serde_json::json;
use vswitch_proto::id::MacAddr;
use vswitch_sys::netns::NetNs;
use vswitch_tests::lab::{DATA_DIR, FABRIC, HOLD_DELETIONS};
use vswitch_tests::netns::inside;
use vswitch_tests::packet::{ETHERTYPE, Packet, frame, holds};
use vswitch_tests::process::Process;
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Endpoint, Lab};

mod several;

with_each_interface!(removals_hold_while_deletions_are_pending,);
with_rootless_wires!(removals_hold_while_deletions_are_pending,);

/// Number of deletions that vswitchd runs in the background.
const DELETIONS_MAX: usize = 32;

/// The flags of a container and of its successor.
const IDENTITY: &[&str] = &["--net=net", "--ip=10.7.0.9", "--mac-address=02:00:00:00:00:09", "-p=8080:80"];

const BROADCAST: MacAddr = MacAddr([0xff; 6]);

fn removals_hold_while_deletions_are_pending(ports: &str) {
    let mut lab = Lab::with_ports(ports);
    lab.restart_with_held_deletions();
    lab.ok(&["network", "create", "--subnet=10.7.0.0/24", "net"]);
    lab.run_idle("peer", &["--net=net"]);

    a_successor_takes_over_at_once(&lab);
    a_container_starts_again_at_once(&lab);
    a_lab_comes_up_again_at_once(&lab);
    visible_interfaces_are_gone_on_return(&lab);
    a_crash_leaves_nothing(&mut lab);
    a_stop_does_not_hang_on_a_deletion(&mut lab);
}

/// Blocks the deletion of interfaces until it is dropped.
struct Hold<'a>(&'a Lab);

impl Hold<'_> {
    fn new(lab: &Lab) -> Hold<'_> {
        lab.sh(&format!("install -m 0666 /dev/null {HOLD_DELETIONS}"));
        Hold(lab)
    }

    fn wait_for_deletions(&self, count: usize) {
        let blocked = || fs::read(self.0.path(HOLD_DELETIONS)).unwrap().len();
        wait_until("the deletions have begun", blocked, |blocked| *blocked >= count);
    }
}

impl Drop for Hold<'_> {
    fn drop(&mut self) {
        _ = fs::remove_file(self.0.path(HOLD_DELETIONS));
    }
}

/// Keeps a container's network namespace alive after its exit, as a process that has entered it would.
fn enter(lab: &Lab, container: &str) -> NetNs {
    NetNs::from_file(File::open(lab.netns(container)).unwrap()).unwrap()
}

/// Returns the names of a namespace's interfaces.
fn interfaces(namespace: &NetNs) -> Vec<String> {
    let table = namespace.run(|| fs::read_to_string("/proc/thread-self/net/dev")).unwrap().unwrap();
    table.lines().filter_map(|line| Some(line.split_once(':')?.0.trim().to_owned())).collect()
}

fn has_eth0(namespace: &NetNs) -> bool {
    interfaces(namespace).contains(&"eth0".into())
}

/// Returns the interfaces in the fabric that belong to none of the daemon's ports.
fn leftovers(lab: &Lab) -> Vec<String> {
    let rootless = format!("/proc/{}/root{DATA_DIR}/wires.netns", lab.daemon_pid());
    let fabric = [FABRIC, &rootless].into_iter().find_map(|pin| NetNs::open(&lab.path(pin)).ok());
    let ports: Vec<u32> = lab.ports().iter().map(|port| port.id.0).collect();

    let mut names: Vec<String> = fabric.iter().flat_map(interfaces).collect();
    names.retain(|name| {
        let port = name.strip_prefix(['v', 't']).and_then(|number| number.parse().ok());
        port.is_some_and(|port| !ports.contains(&port))
    });
    names
}

fn wait_for_no_leftovers(lab: &Lab) {
    wait_until("the fabric has only the interfaces of ports", || leftovers(lab), Vec::is_empty);
}

/// A container's sockets, which outlive it.
struct Sockets {
    mac: MacAddr,
    udp: UdpSocket,
    sender: Packet,
    receiver: Packet,
}

impl Sockets {
    fn open(lab: &Lab, container: &str) -> Sockets {
        let endpoint = Endpoint::new(lab, container, "net");
        let ip = endpoint.ip(false);
        Sockets {
            mac: lab.mac(container, "net"),
            udp: endpoint.socket(|| UdpSocket::bind((ip, 5000))),
            sender: Packet::open(&endpoint.netns(), "eth0"),
            receiver: Packet::open(&endpoint.netns(), "eth0"),
        }
    }

    /// Sends a datagram, which may take the fast path, and a broadcast, which a worker forwards.
    fn send(&self, to: &Sockets, marker: &str) {
        // The interface of a removed container may refuse the frames.
        _ = self.udp.send_to(format!("{marker} unicast").as_bytes(), to.udp.local_addr().unwrap());
        _ = self.sender.send(&frame(
            BROADCAST,
            self.mac,
            ETHERTYPE,
            format!("{marker} broadcast").as_bytes(),
        ));
    }

    /// Waits for both frames of [`Sockets::send`], and returns them with all earlier frames.
    fn receive(&self, marker: &str) -> Vec<Vec<u8>> {
        let mut frames = Vec::new();
        for kind in ["unicast", "broadcast"] {
            let marker = format!("{marker} {kind}");
            if !has(&frames, &marker) {
                frames.extend(self.receiver.drain_until(marker.as_bytes()));
            }
        }
        frames
    }
}

fn has(frames: &[Vec<u8>], marker: &str) -> bool {
    frames.iter().any(|frame| holds(frame, marker.as_bytes()))
}

fn a_successor_takes_over_at_once(lab: &Lab) {
    lab.run_idle("web", IDENTITY);
    let namespace = enter(lab, "web");
    let old = Sockets::open(lab, "web");
    let peer = Sockets::open(lab, "peer");
    old.send(&peer, "<from the old one>");
    peer.receive("<from the old one>");
    peer.send(&old, "<for the old one>");
    old.receive("<for the old one>");

    let hold = Hold::new(lab);
    lab.ok(&["rm", "-f", "web"]);
    old.send(&peer, "<forbidden>");
    peer.send(&old, "<secret>");
    lab.run_idle("web", IDENTITY);
    let new = Sockets::open(lab, "web");
    old.send(&peer, "<forbidden>");
    new.send(&peer, "<from the new one>");
    assert!(!has(&peer.receive("<from the new one>"), "<forbidden>"));
    peer.send(&new, "<secret>");
    new.receive("<secret>");
    assert!(!has(&old.receiver.drain(), "<secret>"));

    let listener = Endpoint::new(lab, "web", "net").socket(|| TcpListener::bind("0.0.0.0:80"));
    let _client = inside(&lab.path("/proc/1/ns/net"), || TcpStream::connect("127.0.0.1:8080")).unwrap();
    listener.set_nonblocking(true).unwrap();
    wait_until("the published port leads to the successor", || listener.accept().ok(), Option::is_some);

    assert!(has_eth0(&namespace), "all of this happened before the deletion");
    drop(hold);
    wait_until("the old interface is deleted", || has_eth0(&namespace), |has| !has);
    lab.assert_reaches("peer", "web");
}

fn a_container_starts_again_at_once(lab: &Lab) {
    let namespace = enter(lab, "web");
    let hold = Hold::new(lab);
    lab.ok(&["restart", "-t=0", "web"]);
    lab.ok(&["run", "--rm", "--net=net", "true"]);
    hold.wait_for_deletions(2);
    lab.assert_reaches("peer", "web");
    lab.ok(&["verify"]);

    drop(hold);
    wait_until("the old interface is deleted", || has_eth0(&namespace), |has| !has);
    wait_for_no_leftovers(lab);
    lab.assert_reaches("peer", "web");
}

fn write_topology(lab: &Lab, links: &[[&str; 2]]) {
    let links: Vec<_> = links.iter().map(|ends| json!({"endpoints": ends})).collect();
    let file = json!({"name": "x", "topology": {"nodes": {"a": {}, "b": {}}, "links": links}});
    fs::write(lab.path("/tmp/x.clab.yml"), file.to_string()).unwrap();
}

fn a_lab_comes_up_again_at_once(lab: &Lab) {
    write_topology(lab, &[["a:eth1", "b:eth1"], ["a:eth2", "b:eth2"]]);
    lab.ok(&["lab", "up", "/tmp/x.clab.yml"]);
    let namespace = enter(lab, "clab-x-a");
    let hold = Hold::new(lab);
    lab.ok(&["lab", "down", "/tmp/x.clab.yml"]);
    lab.ok(&["lab", "up", "/tmp/x.clab.yml"]);
    assert!(has_eth0(&namespace));

    drop(hold);
    let is_empty = |names: &Vec<String>| !names.iter().any(|name| name.starts_with("eth"));
    wait_until("the old interfaces are deleted", || interfaces(&namespace), is_empty);
    let [a, b] = ["clab-x-a", "clab-x-b"].map(|node| Packet::open(&lab.netns(node), "eth2"));
    a.send(&frame(BROADCAST, MacAddr([2, 0, 0, 0, 0, 1]), ETHERTYPE, b"<over the new link>")).unwrap();
    b.drain_until(b"<over the new link>");
    lab.ok(&["lab", "down", "/tmp/x.clab.yml"]);
    wait_for_no_leftovers(lab);
}

/// Runs a command, which must not return before `deletions` deletions have begun and are allowed to finish.
fn assert_waits(lab: &Lab, args: &[&str], deletions: usize) {
    let hold = Hold::new(lab);
    let mut command = Process::spawn(lab, &[&["vswitchctl"], args].concat());
    hold.wait_for_deletions(deletions);
    // Other changes go on meanwhile.
    lab.ok(&["run", "--rm", "--net=none", "true"]);
    assert_eq!(command.try_wait(), None, "{args:?} did not wait: {}", command.output());

    drop(hold);
    assert_eq!(command.wait(), 0, "{}", command.output());
}

fn visible_interfaces_are_gone_on_return(lab: &Lab) {
    let namespace = enter(lab, "web");
    assert_waits(lab, &["network", "disconnect", "net", "web"], 1);
    assert!(!has_eth0(&namespace));

    lab.ok(&["network", "connect", "net", "web"]);
    lab.run_idle("sharing", &["--net=container:web"]);
    let pid = lab.inspect("sharing").state.pid.to_string();
    assert_waits(lab, &["rm", "-f", "web"], 1);
    assert!(!has_eth0(&namespace));

    lab.ok(&["adopt", "--pid", &pid, "--name=adopted", "--net=net"]);
    assert!(has_eth0(&namespace));
    assert_waits(lab, &["rm", "-f", "adopted"], 1);
    assert!(!has_eth0(&namespace));
    lab.ok(&["rm", "-f", "sharing"]);
}

/// Removes a container, ends the daemon with `end` while the deletion is blocked, and starts another daemon.
fn interrupt_deletion(lab: &mut Lab, end: fn(&mut Lab)) {
    lab.run_idle("old", &["--net=net", "--net=bridge"]);
    let namespace = enter(lab, "old");
    let hold = Hold::new(lab);
    lab.ok(&["rm", "-f", "old"]);
    hold.wait_for_deletions(1);
    std::mem::forget(hold);
    end(lab);
    fs::remove_file(lab.path(HOLD_DELETIONS)).unwrap();

    lab.start();
    assert_eq!(leftovers(lab), [""; 0]);
    let is_empty = |names: &Vec<String>| !names.iter().any(|name| name.starts_with("eth"));
    wait_until("the old interfaces are deleted", || interfaces(&namespace), is_empty);
    lab.assert_reaches("peer", "10.7.0.1");
    lab.ok(&["verify"]);
}

fn a_crash_leaves_nothing(lab: &mut Lab) {
    interrupt_deletion(lab, Lab::kill9);
}

fn a_stop_does_not_hang_on_a_deletion(lab: &mut Lab) {
    lab.restart_with_held_deletions();
    interrupt_deletion(lab, |lab| assert_eq!(lab.term(), 0));
    assert!(lab.log().contains("some interfaces are not deleted yet"));
}

/// Each TAP needs a deletion of its own.
#[test]
fn a_removal_waits_when_too_many_deletions_are_pending() {
    let mut lab = Lab::with_ports("tap");
    lab.restart_with_held_deletions();
    let names: Vec<String> = (0..=DELETIONS_MAX).map(|number| format!("n{number}")).collect();
    for (number, name) in names.iter().enumerate() {
        let body = json!({"name": name, "pools": [{"subnet": format!("10.7.{number}.0/24")}]});
        assert_eq!(lab.http("POST", "/v1/networks", &body.to_string()).status, 201);
    }
    lab.run_idle("many", &names.iter().flat_map(|name| ["--net", name]).collect::<Vec<_>>());

    assert_waits(&lab, &["rm", "-f", "many"], DELETIONS_MAX + 1);
}

mod as_root {
    use super::*;

    vswitch_needs::needs!(Root);

    /// The host's end of a link has a name that the next `lab up` needs, and a parent interface belongs to the host.
    #[test]
    fn lab_down_waits_for_the_interfaces_of_the_host() {
        let mut lab = Lab::with_ports("veth");
        lab.restart_with_held_deletions();
        lab.sh("ip link add up0 up type veth peer name up1; ip link set up1 up");
        let host = NetNs::open(&lab.path("/proc/1/ns/net")).unwrap();
        write_topology(&lab, &[["a:eth1", "host:to-a"], ["b:eth1", "macvlan:up0"]]);
        let filters = || lab.sh("tc filter show dev up0 ingress");

        for _ in 0..2 {
            lab.ok(&["lab", "up", "/tmp/x.clab.yml"]);
            assert!(interfaces(&host).contains(&"to-a".into()) && filters().contains("vswitch_lan"));
            // One deletion for each node, and one for the host.
            assert_waits(&lab, &["lab", "down", "/tmp/x.clab.yml"], 3);
            assert!(!interfaces(&host).contains(&"to-a".into()) && !filters().contains("vswitch_lan"));
        }
    }
}
