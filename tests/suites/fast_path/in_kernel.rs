//! Containers with veth interfaces, whose traffic the kernel forwards.

use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::ensure;
use vswitch_tests::footprint::Footprint;
use vswitch_tests::lab::FABRIC;
use vswitch_tests::netns::inside;
use vswitch_tests::pattern::Pattern;
use vswitch_tests::pinging::Pinging;
use vswitch_tests::process::Process;
use vswitch_tests::wait::{DEADLINE, eventually, wait_until};
use vswitch_tests::{Cluster, Host, Lab};

macro_rules! with_and_without_root {
    ($($name:ident,)*) => {
        mod as_root {
            $(#[test] fn $name() { super::$name("veth"); })*
        }
        with_rootless_wires!($($name,)*);
    };
}

pub mod direct_wires;
mod restarts;
pub mod rootless;
mod traced;
mod wires;
mod xdp;

/// Number of pings that must be answered while no daemon is running.
const ALONE: usize = 100;

fn lab(ports: &str) -> Lab {
    Lab::with_ports(ports)
}

fn path(lab: &Lab, container: &str) -> String {
    lab.port(container).path
}

/// A connection between two containers that carries data until it is stopped.
struct Stream<'a> {
    is_over: &'a AtomicBool,
    sender: thread::ScopedJoinHandle<'a, u64>,
    receiver: thread::ScopedJoinHandle<'a, u64>,
}

impl<'a> Stream<'a> {
    fn start<'env>(
        scope: &'a thread::Scope<'a, 'env>,
        lab: &Lab,
        (from, to): (&str, &str),
        address: &str,
        is_over: &'a AtomicBool,
    ) -> Stream<'a> {
        let address = SocketAddr::new(address.parse().expect("it is an address"), 0);
        let listener = inside(&lab.netns(to), || TcpListener::bind(address)).expect("it is the container's");
        let target = listener.local_addr().expect("it is bound");
        let mut out = inside(&lab.netns(from), || TcpStream::connect(target)).expect("it listens");
        let (mut into, _) = listener.accept().expect("a client has connected");
        into.set_read_timeout(Some(DEADLINE)).expect("it can be set");
        out.set_write_timeout(Some(DEADLINE)).expect("it can be set");
        let sender = scope.spawn(move || {
            let (mut pattern, mut block, mut sent) = (Pattern(3), vec![0; 1 << 16], 0);
            // Send one more megabyte at the end, to show that the connection still works.
            let mut last_blocks = 0..16;
            while !is_over.load(Ordering::Relaxed) || last_blocks.next().is_some() {
                pattern.fill(&mut block);
                out.write_all(&block).expect("the connection goes on");
                sent += block.len() as u64;
            }
            sent
        });
        let receiver = scope.spawn(move || {
            let (mut pattern, mut block, mut expected) = (Pattern(3), vec![0; 1 << 16], vec![0; 1 << 16]);
            let mut received = 0;
            loop {
                match into.read_exact(&mut block) {
                    Ok(()) => {}
                    Err(error) if error.kind() == ErrorKind::UnexpectedEof => return received,
                    Err(error) => panic!("after {received} bytes: {error}"),
                }
                pattern.fill(&mut expected);
                assert!(block == expected, "what follows {received} bytes is not what was sent");
                received += block.len() as u64;
            }
        });
        Stream { is_over, sender, receiver }
    }

    /// Closes the connection and checks that all bytes have arrived.
    fn end(self) {
        self.is_over.store(true, Ordering::Relaxed);
        let sent = self.sender.join().expect("the sender has not panicked");
        let received = self.receiver.join().expect("the receiver has not panicked");
        assert_eq!(sent, received);
    }
}

with_and_without_root!(the_kernel_forwards_while_the_daemon_stands_still, a_crash_and_a_restart_lose_nothing,);

fn the_kernel_forwards_while_the_daemon_stands_still(ports: &str) {
    let lab = lab(ports);
    lab.run_idle("a", &[]);
    lab.run_idle("b", &[]);
    lab.assert_reaches("a", "b");
    lab.assert_reaches("a", "172.17.0.1");
    assert_eq!((path(&lab, "a"), path(&lab, "b")), ("fast".into(), "fast".into()));
    let before = lab.port("a").counters;
    let pinging = Pinging::start(&lab, "a", &lab.address("b", "bridge"));
    lab.pause();
    pinging.wait_for_more(ALONE);
    lab.resume();
    assert_eq!(pinging.losses(), 0);
    let after = lab.port("a").counters;
    assert!(after.rx_frames - before.rx_frames >= ALONE as u64, "{before:?} {after:?}");
    assert!(after.tx_frames - before.tx_frames >= ALONE as u64, "{before:?} {after:?}");
}

fn a_crash_and_a_restart_lose_nothing(ports: &str) {
    let mut lab = lab(ports);
    lab.run_idle("a", &[]);
    lab.run_idle("b", &[]);
    lab.assert_reaches("a", "b");
    lab.assert_reaches("b", "a");
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        let stream = Stream::start(scope, &lab, ("a", "b"), &lab.address("b", "bridge"), &is_over);
        let pinging = Pinging::start(&lab, "b", &lab.address("a", "bridge"));
        for _ in 0..2 {
            lab.kill9();
            pinging.wait_for_more(ALONE);
            lab.start();
            pinging.wait_for_more(ALONE);
        }
        lab.term();
        pinging.wait_for_more(ALONE);
        lab.start();
        pinging.wait_for_more(ALONE);
        assert_eq!(pinging.losses(), 0, "{}", lab.log());
        stream.end();
    });
    assert_eq!(path(&lab, "a"), "fast");
    // The slow path works too.
    lab.assert_reaches("a", "172.17.0.1");
    lab.run_idle("c", &[]);
    lab.assert_reaches("a", "c");
    lab.assert_reaches("c", "b");
}

#[test]
fn hosts_exchange_frames_without_their_daemons() {
    let mut cluster = Cluster::with(2, &["--ports", "veth"]);
    cluster.join_all();
    let (one, two) = cluster.start_pair();
    let address = two.address("b", "net");
    one.wait_until_reaches("a", &address);
    let tunnel = |lab: &Lab| lab.stats().tunnel;
    let before = [tunnel(one), tunnel(two)];
    let pinging = Pinging::start(one, "a", &address);
    cluster.labs.iter().for_each(Lab::pause);
    pinging.wait_for_more(ALONE);
    cluster.labs.iter().for_each(Lab::resume);
    assert_eq!(pinging.losses(), 0);
    for (lab, before) in cluster.labs.iter().zip(before) {
        let now = tunnel(lab);
        assert!(now.tx_datagrams >= before.tx_datagrams + ALONE as u64, "{before:?} {now:?}");
        assert!(now.rx_datagrams >= before.rx_datagrams + ALONE as u64, "{before:?} {now:?}");
        assert!(lab.ok(&["info"]).contains("VXLAN Received By: the kernel"), "{}", lab.ok(&["info"]));
    }
    // The tunnel keeps working after the daemon is killed, until the next daemon takes it over.
    let pinging = Pinging::start(&cluster.labs[0], "a", &address);
    cluster.labs[1].kill9();
    pinging.wait_for_more(ALONE);
    cluster.labs[1].start();
    pinging.wait_for_more(2 * ALONE);
    assert_eq!(pinging.losses(), 0, "{}", cluster.labs[1].log());
}

#[test]
fn a_network_may_have_longer_frames() {
    let lab = lab("veth");
    lab.ok(&["network", "create", "-o", "vswitch.big-tcp=on", "big"]);
    lab.run_idle("a", &["--net=big"]);
    assert!(
        lab.exec_ok("a", &["ip", "-details", "link", "show", "dev", "eth0"])
            .contains(" gso_max_size 196608 ")
    );
    lab.fails(&["network", "create", "-o", "vswitch.big-tcp=maybe", "bad"], 2);
}

#[test]
fn workers_forward_where_offloads_are_switched_off() {
    let lab = Lab::with(Host::new(), &["--no-uso"]);
    lab.run_idle("a", &[]);
    assert_eq!(path(&lab, "a"), "tap");
    assert!(lab.ok(&["info"]).contains("Ports: tap (offloads are switched off"), "{}", lab.ok(&["info"]));
}

#[test]
fn interfaces_are_replaced_under_a_connection() {
    let mut lab = lab("tap");
    lab.run_idle("a", &[]);
    lab.run_idle("b", &[]);
    lab.assert_reaches("a", "b");
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        let stream = Stream::start(scope, &lab, ("a", "b"), &lab.address("b", "bridge"), &is_over);
        for (ports, expected) in [("veth", "fast"), ("tap", "tap")] {
            lab.term();
            lab.start_with(&["--ports", ports]);
            assert_ne!(path(&lab, "a"), expected);
            assert_eq!(lab.ok(&["port", "migrate", "a"]), "a\n");
            assert_eq!(lab.ok(&["port", "migrate"]), "b\n");
            assert_eq!((path(&lab, "a").as_str(), path(&lab, "b").as_str()), (expected, expected));
            lab.assert_reaches("a", "b");
        }
        stream.end();
    });
}

#[test]
fn the_interface_of_the_host_is_replaced_too() {
    let mut lab = lab("tap");
    lab.run_idle("a", &[]);
    lab.ok(&["network", "connect", "bridge", "host"]);
    let (routes, address) = (lab.sh("ip route"), lab.address("a", "bridge"));
    for ports in ["veth", "tap"] {
        lab.term();
        lab.start_with(&["--ports", ports]);
        assert_eq!(lab.ok(&["port", "migrate"]).lines().count(), 2);
        assert_eq!(lab.sh("ip route"), routes);
        lab.sh(&format!("busybox ping -c 1 -W 5 {address}"));
    }
}

#[test]
fn interfaces_that_a_crash_has_left_are_removed() {
    let mut lab = lab("veth");
    let before = Footprint::of(&lab);
    // Ignore the link to the host, which the daemon creates in the background during startup.
    let links =
        |lab: &Lab| lab.sh(&format!("nsenter --net={FABRIC} ip -o link | grep -v crossing")).lines().count();
    let none = links(&lab);
    for name in ["a", "b", "c"] {
        lab.run_idle(name, &[]);
    }
    assert_eq!(links(&lab), none + 6);
    let pid = lab.inspect("c").state.pid;
    lab.kill9();
    lab.sh(&format!("kill -KILL {pid}"));
    wait_until("the process is gone", || lab.path(format!("/proc/{pid}/ns/net")).exists(), |exists| !exists);
    lab.start();
    lab.wait_until_exited("c");
    lab.assert_reaches("a", "b");
    wait_until("the interfaces of c are removed", || links(&lab), |now| *now == none + 4);
    lab.ok(&["rm", "-f", "a", "b", "c"]);
    wait_until("all interfaces are removed", || links(&lab), |now| *now == none);
    lab.wait_for_footprint(&before);
    // The fabric namespace is removed when the daemon exits with no containers left.
    assert_eq!(lab.term(), 0);
    assert!(!lab.path(FABRIC).exists());
}

/// Returns the number of eBPF maps and programs that the daemon holds.
fn kernel_objects(lab: &Lab) -> usize {
    let descriptors = fs::read_dir(lab.path(format!("/proc/{}/fd", lab.daemon_pid()))).expect("it runs");
    let targets = descriptors.filter_map(|entry| fs::read_link(entry.ok()?.path()).ok());
    targets.filter(|target| target.to_string_lossy().starts_with("anon_inode:bpf")).count()
}

#[test]
fn connects_under_traffic_leave_nothing() {
    let lab = lab("veth");
    lab.ok(&["network", "create", "--subnet=10.7.0.0/24", "net"]);
    lab.run_idle("a", &["--net=net"]);
    lab.run_idle("b", &[]);
    let links = || lab.sh(&format!("nsenter --net={FABRIC} ip -o link | grep -v crossing")).lines().count();
    let reconnect = || {
        lab.ok(&["network", "connect", "--ip=10.7.0.9", "net", "b"]);
        lab.ok(&["network", "disconnect", "net", "b"]);
    };
    reconnect();
    // The gateway's eBPF programs are loaded in the background during startup.
    let gateway = || lab.ok(&["info", "--format={{.DataPlane.Gateway}}"]);
    wait_until("the kernel carries connections to the outside", gateway, |gateway| gateway == "kernel\n");
    let footprint = Footprint::of(&lab);
    let before = (links(), kernel_objects(&lab));
    assert!(before.1 > 0, "the daemon holds its program");
    let socket = inside(&lab.netns("a"), || UdpSocket::bind("10.7.0.2:0")).expect("it is the container's");
    let running = Arc::new(());
    let runs = Arc::downgrade(&running);
    thread::scope(|scope| {
        scope.spawn(|| {
            while runs.strong_count() > 0 {
                // The send may fail while no container has the address.
                let _ = socket.send_to(&[0; 100], "10.7.0.9:9");
                thread::sleep(Duration::from_micros(100));
            }
        });
        let _running = running;
        (0..50).for_each(|_| reconnect());
    });
    lab.wait_for_footprint(&footprint);
    assert_eq!((links(), kernel_objects(&lab)), before);
    lab.ok(&["network", "connect", "--ip=10.7.0.9", "net", "b"]);
    lab.assert_reaches("a", "b");
}

#[test]
fn workers_forward_where_they_are_asked_to() {
    let lab = lab("veth");
    lab.ok(&["network", "create", "-o", "vswitch.fastpath=off", "slow"]);
    lab.run_idle("a", &["--net=slow"]);
    lab.run_idle("b", &["--net=slow"]);
    lab.assert_reaches("a", "b");
    assert_eq!(path(&lab, "a"), "slow: a network option disables the fast path");
    let pinging = Pinging::start(&lab, "a", &lab.address("b", "slow"));
    lab.pause();
    thread::sleep(Duration::from_millis(200));
    lab.resume();
    pinging.wait_for_more(3);
    lab.fails(&["network", "create", "-o", "vswitch.fastpath=maybe", "bad"], 2);
}

#[test]
fn an_interface_stays_what_it_is_until_its_container_starts_again() {
    let mut lab = lab("tap");
    lab.run_idle("a", &[]);
    lab.run_idle("b", &[]);
    assert_eq!(path(&lab, "a"), "tap");
    lab.term();
    lab.start_with(&["--ports", "veth"]);
    lab.run_idle("c", &[]);
    assert_eq!((path(&lab, "a"), path(&lab, "c")), ("tap".into(), "fast".into()));
    lab.assert_reaches("a", "b");
    lab.assert_reaches("a", "c");
    lab.assert_reaches("c", "a");
    lab.ok(&["restart", "-t=0", "a"]);
    assert_eq!(path(&lab, "a"), "fast");
    lab.assert_reaches("a", "b");
    lab.assert_reaches("c", "a");
    // Switch back to TAP ports.
    lab.term();
    lab.start_with(&["--ports", "tap"]);
    assert_eq!(path(&lab, "a"), "fast");
    lab.assert_reaches("a", "c");
    lab.ok(&["restart", "-t=0", "a"]);
    assert_eq!(path(&lab, "a"), "tap");
    lab.assert_reaches("a", "c");
}

#[test]
fn data_directories_with_similar_names_share_nothing() {
    let host = Host::new();
    let socket = |name: &str| format!("unix:///run/{name}.sock");
    let start = |name: &str, dir: &str| {
        let path = format!("/run/{name}.sock");
        let daemon = ["vswitchd", "--ports=veth", "--data-dir", dir, "--socket", &path];
        let daemon = Process::spawn(&host, &daemon);
        eventually("the daemon answers", || {
            let listed = host.ctl(&["-H", &socket(name), "ps"]);
            ensure!(listed.code == 0, "{listed:?} {}", daemon.output());
            Ok(())
        });
        daemon
    };
    let kill = |mut daemon: Process| {
        daemon.signal("KILL");
        daemon.wait();
    };
    let run = |name: &str, container: &str| {
        let run = ["-H", &socket(name), "run", "-d", "--name", container, "--", "sleep", "100000"];
        host.ok(&run);
    };
    let index = |name: &str| {
        let link = ["-H", &socket(name), "exec", "a", "ip", "-o", "link", "show", "eth0"];
        host.ok(&link).split(':').next().expect("a line has an index").to_owned()
    };
    let reaches = |name: &str| {
        let ping = ["-H", &socket(name), "exec", "a", "busybox", "ping", "-c1", "-W30", "10.112.0.3"];
        assert_eq!(host.ctl(&ping).code, 0, "the containers of {name} reach each other");
    };
    let one = start("one", "/tmp/a-b");
    ["a", "b"].iter().for_each(|container| run("one", container));
    let before = index("one");
    kill(one);
    let two = start("two", "/tmp/a/b");
    ["a", "b"].iter().for_each(|container| run("two", container));
    let one = start("one", "/tmp/a-b");
    assert_eq!(index("one"), before, "its interface is the one of before");
    ["one", "two"].into_iter().for_each(reaches);
    kill(two);
    let _two = start("two", "/tmp/a/b");
    kill(one);
    let _one = start("one", "/tmp/a-b");
    ["one", "two"].into_iter().for_each(reaches);
}
