//! Wires between veth interfaces.

use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::ensure;
use vswitch_proto::api::{Impaired, Trace};
use vswitch_proto::id::MacAddr;
use vswitch_tests::netns::inside;
use vswitch_tests::packet::{ETHERTYPE, Packet, frame, holds};
use vswitch_tests::pattern;
use vswitch_tests::pinging::Pinging;
use vswitch_tests::wait::{eventually, wait_until};
use vswitch_tests::{Cluster, Lab};

use super::{ALONE, Stream, lab, path};

/// Address of the end that is connected second.
const SECOND: &str = "192.0.2.2";

/// Starts two containers that are connected by a wire on `eth1`.
fn wired(options: &[&str]) -> Lab {
    let lab = lab("veth");
    lab.ok(&[&["network", "create", "--wire"], options, &["r1-r2"]].concat());
    connect(&lab, "r1", 1);
    connect(&lab, "r2", 2);
    lab
}

/// Starts a container at an end of the wire.
fn connect(lab: &Lab, name: &str, n: u8) {
    lab.run_idle(name, &["--net=name=r1-r2,interface=eth1"]);
    lab.exec_ok(name, &["ip", "address", "add", &format!("192.0.2.{n}/24"), "dev", "eth1"]);
}

fn paths(lab: &Lab) -> [String; 2] {
    ["r1", "r2"].map(|name| path(lab, name))
}

/// Opens a packet socket on one end of the wire.
fn end(lab: &Lab, container: &str) -> Packet {
    Packet::open(&lab.netns(container), "eth1")
}

/// Builds a broadcast frame that contains `words`.
fn told(words: &str) -> Vec<u8> {
    frame(MacAddr::BROADCAST, MacAddr([2, 0, 0, 0, 0, 7]), ETHERTYPE, words.as_bytes())
}

/// Resends a frame until it arrives, because an interface may need a moment after its carrier returns. Returns all frames that
/// have arrived.
fn wait_until_passes(out: &Packet, into: &Packet, words: &str) -> Vec<Vec<u8>> {
    let mut arrived = Vec::new();
    eventually(words, || {
        out.send(&told(words))?;
        arrived.extend(into.drain());
        ensure!(arrived.iter().any(|frame| holds(frame, words.as_bytes())));
        Ok(())
    });
    arrived
}

#[test]
fn the_kernel_passes_frames_on_and_counts_them() {
    let lab = wired(&[]);
    assert_eq!(paths(&lab), ["fast", "fast"]);
    for packet in [&["r1", SECOND][..], &["r1", "--frame=0180c200000e02000000000188cc0000"]] {
        let trace = lab.ok(&[&["trace", "--format=json"], packet].concat());
        let trace: Trace = serde_json::from_str(&trace).expect("it is a trace");
        let step = trace.steps.iter().find(|step| step.step == "path").expect("it has a path");
        assert_eq!(step.result, "fast: the kernel forwards it");
    }
    let (out, into) = (end(&lab, "r1"), end(&lab, "r2"));
    let counted = || (lab.port("r1").counters, lab.port("r2").counters, lab.stats().traffic);
    let before = counted();
    lab.pause();
    (0..ALONE).for_each(|_| out.send(&told("<no worker>")).expect("it is sent"));
    wait_until_passes(&out, &into, "<the last one>");
    lab.resume();
    let (r1, r2, all) = counted();
    assert!(r1.rx_frames > before.0.rx_frames + ALONE as u64, "{before:?} {r1:?}");
    assert!(r2.tx_frames > before.1.tx_frames + ALONE as u64, "{before:?} {r2:?}");
    assert!(all.rx_frames > before.2.rx_frames + ALONE as u64, "{before:?} {all:?}");
}

#[test]
fn a_crash_loses_nothing_in_a_wire() {
    let mut lab = wired(&[]);
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        let stream = Stream::start(scope, &lab, ("r1", "r2"), SECOND, &is_over);
        let pinging = Pinging::start(&lab, "r1", SECOND);
        for _ in 0..2 {
            lab.kill9();
            pinging.wait_for_more(ALONE);
            lab.start();
            pinging.wait_for_more(ALONE);
        }
        assert_eq!(pinging.losses(), 0, "{}", lab.log());
        stream.end();
    });
    assert_eq!(paths(&lab), ["fast", "fast"]);
}

#[test]
fn hosts_exchange_a_wires_frames_without_their_daemons() {
    const BYTES: usize = 1 << 22;
    let cluster = Cluster::with(2, &["--ports", "veth"]);
    cluster.join_all();
    let [one, two] = &cluster.labs[..] else { panic!("there are two") };
    one.ok(&["network", "create", "--wire", "-d", "overlay", "r1-r2"]);
    cluster.wait_until_equal();
    connect(one, "r1", 1);
    connect(two, "r2", 2);
    let (out, into) = (end(one, "r1"), end(two, "r2"));
    wait_until_passes(&out, &into, "<both hosts know the wire>");
    assert_eq!([path(one, "r1"), path(two, "r2")], ["fast", "fast"]);
    let [sender, receiver] = [one.netns("r1"), two.netns("r2")];
    let counted = || [one.stats().tunnel.tx_datagrams, two.stats().tunnel.rx_datagrams];
    let before = counted();
    cluster.labs.iter().for_each(Lab::pause);
    (0..ALONE).for_each(|_| out.send(&told("<no worker>")).expect("it is sent"));
    wait_until_passes(&out, &into, "<the last one>");
    let listener = inside(&receiver, || TcpListener::bind((SECOND, 0))).expect("it is the container's");
    let address = listener.local_addr().expect("it is bound");
    let sender = inside(&sender, || TcpStream::connect(address)).expect("it listens");
    let (receiver, _) = listener.accept().expect("a client has connected");
    pattern::transfer(sender, receiver, BYTES);
    cluster.labs.iter().for_each(Lab::resume);
    let now = counted();
    assert!(now.iter().zip(before).all(|(now, before)| *now > before + ALONE as u64), "{before:?} {now:?}");
}

#[test]
fn an_impairment_or_a_failed_link_takes_effect_in_a_wire_under_traffic() {
    const LOST: u64 = 20;
    let lab = wired(&[]);
    let pinging = Pinging::start(&lab, "r2", "192.0.2.1");
    let (out, into) = (end(&lab, "r1"), end(&lab, "r2"));
    lab.ok(&["impair", "set", "r1:eth1", "--delay=50ms"]);
    assert_eq!(
        paths(&lab),
        ["slow: the link is impaired", "slow: the other end is impaired or rate-limited"]
    );
    let began = Instant::now();
    out.send(&told("<late>")).expect("it is sent");
    into.drain_until(b"<late>");
    assert!(began.elapsed() >= Duration::from_millis(50), "{:?}", began.elapsed());

    lab.ok(&["impair", "set", "r1:eth1", "--loss=100%"]);
    (0..LOST).for_each(|_| out.send(&told("<lost>")).expect("it is sent"));
    let lost = || lab.http("GET", "/v1/impairments", "").parsed::<Vec<Impaired>>()[0].stats.lost;
    wait_until("all are lost", lost, |lost| *lost >= LOST);
    lab.ok(&["impair", "rm", "r1:eth1"]);
    assert_eq!(paths(&lab), ["fast", "fast"]);
    let mut arrived = wait_until_passes(&out, &into, "<whole again>");

    lab.ok(&["link", "down", "r2:eth1"]);
    assert_eq!(paths(&lab), ["slow: the link is down"; 2]);
    // Without a carrier, the kernel may refuse to send the frame.
    (0..LOST).for_each(|_| drop(out.send(&told("<cut>"))));
    arrived.extend(into.drain());
    lab.ok(&["link", "up", "r2:eth1"]);
    arrived.extend(wait_until_passes(&out, &into, "<up again>"));
    arrived.extend(into.drain());
    let astray = |frame: &Vec<u8>| holds(frame, b"<lost>") || holds(frame, b"<cut>");
    assert!(!arrived.iter().any(astray));
    pinging.wait_for_more(3);
    assert_eq!(paths(&lab), ["fast", "fast"]);
}

#[test]
fn workers_pass_a_wires_frames_where_they_are_asked_to() {
    for (option, expected) in [
        ("vswitch.rate=1gbit", "slow: the link has a rate limit"),
        ("vswitch.fastpath=off", "slow: a network option disables the fast path"),
        ("vswitch.checksums=on", "slow: a network option disables the fast path"),
    ] {
        let lab = wired(&["-o", option]);
        assert_eq!(paths(&lab), [expected; 2]);
        wait_until_passes(&end(&lab, "r1"), &end(&lab, "r2"), option);
    }
}

#[test]
fn an_end_that_moves_to_another_wire_leaves_the_first_ones_frames_behind() {
    const OF_FIRST: &[u8] = b"<of the first wire>";
    let lab = lab("veth");
    for (wire, end) in [("first", "r1"), ("second", "r3")] {
        lab.ok(&["network", "create", "--wire", wire]);
        lab.run_idle(end, &[&format!("--net=name={wire},interface=eth1")]);
    }
    lab.run_idle("r2", &[]);
    let (sender, other) = (end(&lab, "r1"), end(&lab, "r3"));
    let running = Arc::new(());
    let runs = Arc::downgrade(&running);
    thread::scope(|scope| {
        scope.spawn(|| {
            while runs.strong_count() > 0 {
                // The send may fail while the wire has no other end.
                let _ = sender.send(&told("<of the first wire>"));
                thread::sleep(Duration::from_micros(50));
            }
        });
        let _running = running;
        for _ in 0..20 {
            lab.ok(&["network", "connect", "--interface=eth1", "first", "r2"]);
            end(&lab, "r2").drain_until(OF_FIRST);
            lab.ok(&["network", "disconnect", "first", "r2"]);
            lab.ok(&["network", "connect", "--interface=eth1", "second", "r2"]);
            let moved = end(&lab, "r2");
            let mut seen = Vec::new();
            eventually("the second wire passes frames", || {
                other.send(&told("<of the second wire>"))?;
                seen.extend(moved.drain());
                ensure!(seen.iter().any(|frame| holds(frame, b"<of the second wire>")));
                Ok(())
            });
            assert!(!seen.iter().any(|frame| holds(frame, OF_FIRST)));
            lab.ok(&["network", "disconnect", "second", "r2"]);
        }
    });
    assert!(!other.drain().iter().any(|frame| holds(frame, OF_FIRST)));
}
