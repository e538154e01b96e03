//! Real traffic between containers: TCP and UDP, with and without offloads, while ports come and go.

use std::ops::Range;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

use vswitch_tests::engines::engines;
use vswitch_tests::netns::{PATIENT_NEIGHBOR_S, set_neighbor_patience};
use vswitch_tests::pattern::{self, Pattern};
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Endpoint, Host, Lab};

/// Size of a TCP transfer in bytes.
const TRANSFER: usize = 50 << 20;

/// Payload size in bytes of a TCP segment over Ethernet without offloads.
const SEGMENT: usize = 1448;

/// Starts the containers a and b in a network with IPv4 and IPv6.
fn two_containers(arguments: &[&str]) -> Lab {
    let lab = Lab::with(Host::new(), arguments);
    lab.ok(&["network", "create", "--ipv6", "--subnet=10.3.0.0/24", "--subnet=fd00:3::/64", "net"]);
    lab.run_idle("a", &["--net=net"]);
    lab.run_idle("b", &["--net=net"]);
    lab
}

/// Sends `bytes` from one container to another over TCP and compares them.
fn transfer(lab: &Lab, from: &str, to: &str, v6: bool, bytes: usize) {
    Endpoint::new(lab, from, "net").transfer(Endpoint::new(lab, to, "net"), v6, bytes);
}

/// Transfers data in both directions and IP versions. Returns the number of frames that the switch received
/// for one transfer over IPv4.
fn transfers(lab: &Lab) -> u64 {
    let before = lab.stats().traffic.rx_frames;
    transfer(lab, "a", "b", false, TRANSFER);
    let frames = lab.stats().traffic.rx_frames - before;
    transfer(lab, "b", "a", true, TRANSFER);
    frames
}

#[test]
fn tcp_passes_in_few_long_frames() {
    for workers in ["1", "2"] {
        let lab = two_containers(&["--workers", workers]);
        assert_eq!(lab.stats().workers.to_string(), workers);
        let frames = transfers(&lab);
        // The count includes acknowledgments. A frame of up to 64 KB is read at once.
        assert!(frames < (TRANSFER / SEGMENT / 4) as u64, "{frames} frames");
    }
}

#[test]
fn each_engine_moves_traffic() {
    for engine in engines() {
        let engine = engine.to_string();
        let lab = two_containers(&["--workers", "2", "--engine", &engine]);
        transfers(&lab);
        echo(&lab, false, (1..=1472).step_by(61));
        assert_eq!(lab.stats().engine, engine);
    }
}

/// The containers' kernels create a VXLAN tunnel.
#[test]
fn tunnels_between_containers_stay_intact() {
    let lab = two_containers(&["--workers", "2"]);
    let [a, b] = ["a", "b"].map(|name| Endpoint::new(&lab, name, "net"));
    for (own, other, nested) in [(a, b, "10.77.0.1/24"), (b, a, "10.77.0.2/24")] {
        let (local, remote) = (own.ip(false), other.ip(false));
        let tunnel =
            format!("link add nest type vxlan id 77 local {local} remote {remote} dstport 4789 dev eth0");
        for arguments in [tunnel.as_str(), &format!("address add {nested} dev nest"), "link set nest up"] {
            let output = own.socket(|| Command::new("ip").args(arguments.split(' ')).output());
            assert!(output.status.success(), "ip {arguments}: {output:?}");
        }
    }
    for (from, to, nested) in [(a, b, [10, 77, 0, 2]), (b, a, [10, 77, 0, 1])] {
        let (sender, receiver) = from.connect(to, nested.into());
        pattern::transfer(sender, receiver, TRANSFER / 4);
    }
}

/// Size in bytes of a transfer in `make soak`.
const LONG_TRANSFER: usize = 200 << 20;

#[test]
#[ignore = "minutes: make soak"]
fn soak_one_host() {
    for engine in engines() {
        let engine = engine.to_string();
        let lab = two_containers(&["--workers", "2", "--engine", &engine]);
        for v6 in [false, true] {
            transfer(&lab, "a", "b", v6, LONG_TRANSFER);
            transfer(&lab, "b", "a", v6, LONG_TRANSFER);
            echo(&lab, v6, 0..=65_507);
        }
        assert_eq!(lab.stats().engine, engine);
    }
}

#[test]
fn streams_between_three_containers_pass_at_once() {
    let lab = two_containers(&["--workers", "2"]);
    lab.run_idle("c", &["--net=net"]);
    thread::scope(|scope| {
        for (from, to, v6) in
            [("a", "b", false), ("b", "a", true), ("b", "c", false), ("c", "a", true), ("a", "c", true)]
        {
            let lab = &lab;
            scope.spawn(move || transfer(lab, from, to, v6, TRANSFER / 4));
        }
    });
}

#[test]
fn transfers_while_ports_come_and_go() {
    let lab = two_containers(&["--workers", "2"]);
    let (done, changes) = (AtomicBool::new(false), AtomicUsize::new(0));
    thread::scope(|scope| {
        scope.spawn(|| {
            while !done.load(Ordering::Relaxed) {
                lab.run_idle("guest", &["--net=net"]);
                lab.ok(&["network", "connect", "bridge", "guest"]);
                lab.ok(&["network", "disconnect", "net", "guest"]);
                lab.ok(&["rm", "-f", "guest"]);
                changes.fetch_add(1, Ordering::Relaxed);
            }
        });
        while changes.load(Ordering::Relaxed) < 3 {
            transfer(&lab, "a", "b", false, TRANSFER / 2);
        }
        done.store(true, Ordering::Relaxed);
    });
    transfer(&lab, "b", "a", false, TRANSFER / 10);
}

/// Sends datagrams of these sizes from a to b and back, and compares them.
fn echo(lab: &Lab, v6: bool, sizes: impl Iterator<Item = usize>) {
    let [client, server] = ["a", "b"].map(|name| Endpoint::new(lab, name, "net").udp(v6));
    let target = server.local_addr().expect("it is bound");
    let (mut pattern, mut data, mut buffer) = (Pattern(3), vec![0; 65_535], vec![0; 65_535]);
    for size in sizes {
        pattern.fill(&mut data[..size]);
        client.send_to(&data[..size], target).unwrap_or_else(|e| panic!("{size}: {e}"));
        let (bytes, from) = server.recv_from(&mut buffer).unwrap_or_else(|e| panic!("{size} is lost: {e}"));
        assert!(buffer[..bytes] == data[..size], "{size} has changed");
        server.send_to(&buffer[..bytes], from).unwrap_or_else(|e| panic!("{size}: {e}"));
        let bytes =
            client.recv(&mut buffer).unwrap_or_else(|e| panic!("{size} is lost on its way back: {e}"));
        assert!(buffer[..bytes] == data[..size], "{size} has changed on its way back");
    }
}

#[test]
fn datagrams_of_every_size_are_echoed() {
    for arguments in [&["--workers", "2"][..], &["--no-tso", "--no-uso"]] {
        let lab = two_containers(arguments);
        echo(&lab, false, 0..=1472);
        echo(&lab, true, 0..=1452);
        // The sender fragments these datagrams (RFC 791 section 3.2, RFC 8200 section 4.5).
        for v6 in [false, true] {
            echo(&lab, v6, [1473, 2000, 8192, 30_000, 65_000, if v6 { 65_527 } else { 65_507 }].into_iter());
        }
    }
}

#[test]
fn sixty_adopted_namespaces_on_one_network_reach_each_other() {
    let lab = Lab::with(Host::new(), &["--workers", "2"]);
    lab.ok(&["network", "create", "--subnet=10.3.0.0/24", "net"]);
    lab.sh("for i in $(seq 60); do ip netns add n$i; done");
    for i in 1..=60 {
        lab.ok(&["adopt", "--netns", &format!("/run/netns/n{i}"), "--name", &format!("n{i}"), "--net=net"]);
    }
    assert_eq!(lab.inspect_network("net").containers.len(), 60);
    assert_eq!(lab.stats().ports, 60);
    // n1 has 10.3.0.2.
    for (name, first, last) in [("n1", 3, 61), ("n60", 2, 60)] {
        set_neighbor_patience(&lab.path(format!("/run/netns/{name}")), PATIENT_NEIGHBOR_S);
        let ping = format!("ip netns exec {name} busybox ping -q -c 1 -W 30 10.3.0.$i >/dev/null");
        lab.sh(&format!("for i in $(seq {first} {last}); do {ping}; done"));
    }
    let names: Vec<_> = (1..=60).map(|i| format!("n{i}")).collect();
    lab.ok(&[vec!["rm", "-f"], names.iter().map(String::as_str).collect()].concat());
    wait_until("no port is left", || lab.stats().ports, |now| *now == 0);
    let links = lab.sh("for i in $(seq 60); do ip -n n$i -o link; done");
    assert!(!links.contains("eth0"), "{links}");
}

/// Returns the number of queues that the daemon reads of a container's TAP.
fn queues(lab: &Lab, container: &str, interface: &str) -> usize {
    let link = lab.ok(&["exec", container, "ip", "-d", "link", "show", interface]);
    link.split_once("numqueues ").map_or(1, |(_, rest)| rest[..1].parse().unwrap())
}

/// Sends numbered datagrams in many flows, with replies in between, and checks that each flow arrives complete and in order.
fn flows_stay_in_order(lab: &Lab, meanwhile: impl FnOnce() + Send) {
    const FLOWS: usize = 32;
    const WINDOW: u32 = 50;
    let (a, b) = (Endpoint::new(lab, "a", "net"), Endpoint::new(lab, "b", "net"));
    let flows: Vec<_> = (0..FLOWS).map(|n| (a.udp(n % 2 == 0), b.udp(n % 2 == 0))).collect();
    let exchange = |numbers: Range<u32>| {
        for (client, server) in &flows {
            for number in numbers.clone() {
                client.send_to(&number.to_be_bytes(), server.local_addr().unwrap()).unwrap();
                // A reply that is written through the wrong queue would move the flow.
                if number % WINDOW == WINDOW / 2 {
                    server.send_to(b"", client.local_addr().unwrap()).unwrap();
                }
            }
        }
        for (_, server) in &flows {
            for expected in numbers.clone() {
                let mut number = [0; 4];
                server.recv(&mut number).expect("no datagram is lost");
                assert_eq!(u32::from_be_bytes(number), expected);
            }
        }
    };
    // Resolve the neighbors first.
    exchange(0..1);
    thread::scope(|scope| {
        let other = scope.spawn(meanwhile);
        let rounds = (1..).take_while(|round| *round < 10 || !other.is_finished());
        rounds.for_each(|round| exchange(round * WINDOW..(round + 1) * WINDOW));
    });
}

#[test]
fn several_workers_read_a_tap_without_reordering_its_flows() {
    let lab = two_containers(&["--ports=tap", "--workers=4"]);
    lab.ok(&["network", "create", "--wire", "cable"]);
    lab.ok(&["network", "connect", "cable", "a"]);
    assert_eq!(["eth0", "eth1"].map(|interface| queues(&lab, "a", interface)), [4, 1]);
    flows_stay_in_order(&lab, || {
        for _ in 0..5 {
            lab.ok(&["impair", "set", "--delay=2ms", "a:net"]);
            lab.ok(&["impair", "rm", "a:net"]);
        }
    });

    // An impairment gets the frames of all queues.
    lab.ok(&["impair", "set", "--loss=100%", "a:net"]);
    let (a, receiver) = (Endpoint::new(&lab, "a", "net"), Endpoint::new(&lab, "b", "net").udp(false));
    let before = lab.dropped("impair_loss");
    (0..64).for_each(|_| _ = a.udp(false).send_to(b"lost", receiver.local_addr().unwrap()).unwrap());
    wait_until("the frames are dropped", || lab.dropped("impair_loss"), |count| *count >= before + 64);
    receiver.set_nonblocking(true).unwrap();
    assert!(receiver.recv(&mut [0; 4]).is_err());
}

#[test]
fn running_containers_keep_working_when_the_number_of_workers_changes() {
    let mut lab = Lab::with(Host::new(), &["--ports=tap"]);
    lab.ok(&["network", "create", "--ipv6", "--subnet=10.3.0.0/24", "--subnet=fd00:3::/64", "net"]);
    for (container, workers) in [("a", "VSWITCH_WORKERS=1"), ("b", "VSWITCH_WORKERS=6")] {
        lab.term();
        lab.start_with_environment(&[workers]);
        lab.run_idle(container, &["--net=net"]);
    }
    assert_eq!(["a", "b"].map(|container| queues(&lab, container, "eth0")), [1, 4]);
    for workers in [1, 2] {
        lab.kill9();
        lab.start_with_environment(&[&format!("VSWITCH_WORKERS={workers}")]);
        assert_eq!(["a", "b"].map(|container| queues(&lab, container, "eth0")), [1, workers]);
        flows_stay_in_order(&lab, || ());
        transfer(&lab, "b", "a", false, TRANSFER / 10);
    }
    lab.ok(&["network", "disconnect", "net", "b"]);
    assert!(!lab.ok(&["exec", "b", "ip", "link"]).contains("eth0"));
}
