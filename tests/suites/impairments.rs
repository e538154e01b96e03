//! Link impairment and link failures. The tests check that no frame arrives early, but set no upper limit on delay.

use std::collections::BTreeSet;
use std::net::{SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::ensure;
use nix::sys::socket::{setsockopt, sockopt};
use vswitch_proto::api::Impaired;
use vswitch_tests::ctl::assert_says;
use vswitch_tests::endpoint::Endpoint;
use vswitch_tests::impairment::lost;
use vswitch_tests::wait::{eventually, wait_until};
use vswitch_tests::{Host, Lab};

with_each_interface!(
    no_frame_is_early,
    a_seed_says_which_frames_are_lost,
    a_rate_is_that_of_a_line,
    changed_frames_are_noticed,
    senders_share_an_inbound_impairment,
    a_link_fails_and_works_again,
    impairments_outlive_the_daemon_and_the_process,
);

with_rootless_wires!(
    no_frame_is_early,
    a_seed_says_which_frames_are_lost,
    a_link_fails_and_works_again,
    impairments_outlive_the_daemon_and_the_process,
);

/// Two containers in one network, whose daemon uses a given interface type.
struct Pair {
    lab: Lab,
}

impl Pair {
    fn new(ports: &str) -> Pair {
        let lab = Lab::with_ports(ports);
        lab.ok(&["network", "create", "net"]);
        for name in ["a", "b"] {
            lab.run_idle(name, &["--net=net"]);
        }
        lab.assert_reaches("a", "b");
        Pair { lab }
    }

    fn end(&self, container: &'static str) -> Endpoint<'_> {
        Endpoint::new(&self.lab, container, "net")
    }

    fn impair(&self, options: &[&str]) {
        self.lab.ok(&[&["impair", "set", "a:eth0"], options].concat());
    }

    /// Returns the only impaired interface.
    fn impaired(&self) -> Impaired {
        let mut all: Vec<Impaired> = self.lab.http("GET", "/v1/impairments?inbound=true", "").parsed();
        assert_eq!(all.len(), 1, "{all:?}");
        all.remove(0)
    }

    /// Returns UDP sockets in a container and its peer, and the peer's address. It adds static neighbor entries, so no ARP is
    /// needed.
    fn sockets(&self, from: &'static str, to: &'static str) -> (UdpSocket, UdpSocket, SocketAddr) {
        for (own, other) in [(from, to), (to, from)] {
            let (ip, mac) = (self.lab.address(other, "net"), self.lab.mac(other, "net"));
            inside(&self.lab, own, &format!("ip neigh replace {ip} lladdr {mac} dev eth0 nud permanent"));
        }
        let (sender, receiver) = (self.end(from).udp(false), self.end(to).udp(false));
        let address = receiver.local_addr().unwrap();
        (sender, receiver, address)
    }
}

/// Runs one of the machine's programs in a container's network namespace.
fn inside(lab: &Lab, container: &str, command: &str) -> String {
    let pid = lab.inspect(container).state.pid;
    lab.sh(&format!("nsenter --net=/proc/{pid}/ns/net {command}"))
}

/// Sends a burst of `count` datagrams of `bytes` bytes each.
fn send(sender: &UdpSocket, to: SocketAddr, count: usize, bytes: usize) {
    for _ in 0..count {
        sender.send_to(&vec![7; bytes], to).unwrap();
    }
}

/// Sends a datagram, and returns how long it took to arrive.
fn passage((sender, receiver, to): &(UdpSocket, UdpSocket, SocketAddr), bytes: usize) -> Duration {
    let began = Instant::now();
    sender.send_to(&vec![7; bytes], to).unwrap();
    assert_eq!(receiver.recv(&mut [0; 2000]).unwrap(), bytes);
    began.elapsed()
}

fn no_frame_is_early(ports: &str) {
    let pair = Pair::new(ports);
    let forth = pair.sockets("a", "b");
    pair.impair(&["--delay=30ms", "--jitter=10ms"]);
    for bytes in 0..30 {
        let took = passage(&forth, bytes);
        assert!(took >= Duration::from_millis(20), "{took:?}");
    }
    pair.impair(&["--delay=40ms"]);
    for bytes in 0..10 {
        let took = passage(&forth, bytes);
        assert!(took >= Duration::from_millis(40), "{took:?}");
    }
    // The reverse direction is not delayed, because it belongs to the other container's interface.
    let back = pair.sockets("b", "a");
    passage(&back, 9);
    let shown = pair.impaired();
    assert_eq!((shown.asked.as_str(), shown.up, shown.stats.lost), ("delay 40ms", true, 0));
    assert!(shown.stats.mean_delay_us().unwrap() >= 40_000, "{shown:?}");
    let list = pair.lab.ok(&["impair", "ls"]);
    assert_says(&list, &["a:eth0", "net", "delay 40ms", "ACHIEVED"]);
    let paths = if ports == "tap" { ["tap", "tap"] } else { ["slow: the link is impaired", "fast"] };
    assert_eq!(["a", "b"].map(|name| pair.lab.port(name).path), paths);

    // TCP transfers still use GSO frames, and arrive intact.
    pair.end("a").transfer(pair.end("b"), false, 1 << 20);
    pair.lab.ok(&["impair", "rm", "a:eth0"]);
    assert_eq!(pair.lab.ok(&["impair", "ls", "-q"]), "");
    pair.end("a").transfer(pair.end("b"), false, 1 << 20);
}

/// Number of datagrams that the loss tests send.
const DATAGRAMS: u32 = 300;

/// Sends numbered datagrams, and returns the numbers of those that were lost.
fn missing(pair: &Pair, (sender, receiver, to): &(UdpSocket, UdpSocket, SocketAddr)) -> BTreeSet<u32> {
    // The datagrams are read only at the end, and the default buffer may hold as few as 222.
    setsockopt(receiver, sockopt::RcvBuf, &(1 << 20)).unwrap();
    for number in 0..DATAGRAMS {
        sender.send_to(&number.to_le_bytes(), to).unwrap();
    }
    let stats = || pair.impaired().stats;
    let stats =
        wait_until("all are passed on", stats, |stats| stats.released + stats.lost >= u64::from(DATAGRAMS));
    let mut missing: BTreeSet<u32> = (0..DATAGRAMS).collect();
    for _ in 0..stats.released {
        let mut number = [0; 4];
        receiver.recv(&mut number).unwrap();
        missing.remove(&u32::from_le_bytes(number));
    }
    missing
}

fn a_seed_says_which_frames_are_lost(ports: &str) {
    let pair = Pair::new(ports);
    let sockets = pair.sockets("a", "b");
    for seed in [42, 43, 42] {
        pair.impair(&["--loss=20%", &format!("--seed={seed}")]);
        let missing = missing(&pair, &sockets);
        assert!(missing.len() > 30 && missing == lost(seed, DATAGRAMS), "{missing:?}");
    }
    let others = lost(43, DATAGRAMS).len() as u64;
    assert_eq!(pair.lab.dropped("impair_loss"), pair.impaired().stats.lost * 2 + others);
}

fn a_rate_is_that_of_a_line(ports: &str) {
    const PAYLOAD: usize = 1000;
    /// Size of a frame in bits, including its headers.
    const FRAME_BITS: u32 = 8 * (PAYLOAD as u32 + 14 + 20 + 8);
    let pair = Pair::new(ports);
    let (sender, receiver, to) = pair.sockets("a", "b");
    pair.impair(&["--rate=1mbit"]);
    let began = Instant::now();
    send(&sender, to, 40, PAYLOAD);
    for number in 1..=40 {
        receiver.recv(&mut [0; 2000]).unwrap();
        let (took, least) = (began.elapsed(), Duration::from_micros(u64::from(number * FRAME_BITS)));
        assert!(took >= least, "frame {number} after {took:?}, a line takes {least:?}");
    }
    let shown = pair.impaired();
    assert!(shown.achieved.starts_with("rate ") && shown.stats.queued_bits > 0, "{shown:?}");

    // With a rate limit, each frame is a single packet, even for TCP.
    pair.impair(&["--rate=50mbit"]);
    let before = pair.lab.port("a").counters;
    pair.end("a").transfer(pair.end("b"), false, 1 << 20);
    let after = pair.lab.port("a").counters;
    let (frames, bytes) = (after.rx_frames - before.rx_frames, after.rx_bytes - before.rx_bytes);
    assert!(bytes / frames <= 1514, "{bytes} bytes in {frames} frames");

    // Frames that overflow the queue of a slow link are dropped and counted.
    pair.impair(&["--rate=10kbit"]);
    send(&sender, to, 200, PAYLOAD);
    wait_until("frames are dropped", || pair.impaired().stats, |stats| stats.overflowed > 100);
    assert!(pair.lab.dropped("impair_queue") > 100);
}

fn changed_frames_are_noticed(ports: &str) {
    let pair = Pair::new(ports);
    let (sender, receiver, to) = pair.sockets("a", "b");
    pair.impair(&["--corruption=100%"]);
    send(&sender, to, 50, 1000);
    wait_until("all are passed on", || pair.impaired().stats, |stats| stats.released >= 50);
    assert_eq!(pair.impaired().stats.corrupted, 50);
    pair.lab.ok(&["impair", "rm", "a:eth0"]);
    sender.send_to(b"whole", to).unwrap();
    // The receiver has discarded all the corrupted datagrams.
    let mut first = [0; 2000];
    let bytes = receiver.recv(&mut first).unwrap();
    assert_eq!(&first[..bytes], b"whole");
}

fn senders_share_an_inbound_impairment(ports: &str) {
    let mut pair = Pair { lab: Lab::with(Host::new(), &["--ports", ports, "--workers=2"]) };
    pair.lab.ok(&["network", "create", "net"]);
    ["a", "b", "c"].iter().for_each(|name| _ = pair.lab.run_idle(name, &["--net=net"]));
    pair.lab.ok(&["impair", "set", "a:eth0/in", "--rate=1mbit", "--delay=20ms"]);
    pair.lab.kill9();
    pair.lab.start();
    // The two senders have different workers. Each frame takes 8 ms.
    let senders = ["b", "c"].map(|from| pair.sockets(from, "a"));
    let began = Instant::now();
    senders.iter().for_each(|(sender, _, to)| send(sender, *to, 20, 958));
    senders
        .iter()
        .for_each(|(_, receiver, _)| (0..20).for_each(|_| _ = receiver.recv(&mut [0; 1000]).unwrap()));
    assert!(began.elapsed() >= Duration::from_millis(40 * 8 + 20));
    let shown = pair.impaired();
    assert_eq!(
        pair.lab.http("GET", "/v1/impairments", "").parsed::<Vec<Impaired>>(),
        [],
        "inbound impairments are listed only on request"
    );
    assert!(shown.inbound && shown.stats.released >= 40, "{shown:?}");

    pair.lab.ok(&["impair", "set", "a:net/in", "--loss=2%", "--corruption=1%", "--duplicate=1%"]);
    pair.end("b").transfer(pair.end("a"), false, 1 << 20);
    let stats = pair.impaired().stats;
    assert!(stats.frames > 700 && stats.lost > 0, "each packet counts: {stats:?}");
    pair.lab.ok(&["impair", "set", "a:eth0/in", "--loss=100%"]);
    passage(&pair.sockets("a", "b"), 100);
    assert_says(&pair.lab.fails(&["impair", "rm", "a:eth0"], 3), &["a:eth0 is not impaired"]);
    pair.lab.ok(&["impair", "rm", "a:eth0/in"]);
    passage(&senders[0], 100);
}

/// Waits until the carrier of a container's interface matches `has_carrier`.
fn wait_for_carrier(lab: &Lab, container: &str, has_carrier: bool) {
    let shown = || inside(lab, container, "ip -o link show dev eth0");
    wait_until(&format!("the carrier of {container} is {has_carrier}"), shown, |link| {
        link.contains("NO-CARRIER") != has_carrier
    });
}

fn a_link_fails_and_works_again(ports: &str) {
    let mut pair = Pair::new(ports);
    let address = ["a", "b"].map(|name| pair.lab.address(name, "net"));
    pair.lab.ok(&["link", "down", "a:eth0"]);
    assert_eq!(pair.impaired().asked, "link down");
    let without_carrier = |lab: &Lab| lab.ok(&["port", "ls"]).matches(" no carrier\n").count();
    assert_eq!(without_carrier(&pair.lab), 1);
    for round in 0..3 {
        wait_for_carrier(&pair.lab, "a", false);
        wait_for_carrier(&pair.lab, "b", true);
        pair.lab.assert_cannot_reach("b", &address[0]);
        match round {
            0 => {
                pair.lab.kill9();
                pair.lab.start();
            }
            1 => drop(pair.lab.ok(&["restart", "-t=0", "a"])),
            _ => {}
        }
    }
    assert!(pair.lab.dropped("link_down") > 0);
    pair.lab.ok(&["link", "up", "a:net"]);
    wait_for_carrier(&pair.lab, "a", true);
    pair.lab.wait_until_reaches("a", &address[1]);
    pair.lab.wait_until_reaches("b", &address[0]);
    assert_eq!(pair.lab.ok(&["impair", "ls", "-q"]), "");
    assert_eq!(without_carrier(&pair.lab), 0);
}

fn impairments_outlive_the_daemon_and_the_process(ports: &str) {
    let mut pair = Pair::new(ports);
    pair.impair(&["--delay=30ms"]);
    for round in 0..3 {
        let took = passage(&pair.sockets("a", "b"), 100);
        assert!(took >= Duration::from_millis(30), "{took:?} in round {round}");
        match round {
            0 => {
                pair.lab.kill9();
                pair.lab.start();
            }
            _ => drop(pair.lab.ok(&["restart", "-t=0", "a"])),
        }
    }
    pair.lab.ok(&["stop", "-t=0", "a"]);
    assert_eq!(pair.lab.ok(&["impair", "ls", "-q"]), "a:net\n");
    pair.lab.ok(&["impair", "rm", "a:net"]);
}

#[test]
fn errors_name_what_is_wrong() {
    let lab = Lab::with_idle(&["c"]);
    let set = |options: &[&str], code, parts: &[&str]| {
        assert_says(&lab.fails(&[&["impair", "set", "c:eth0"], options].concat(), code), parts);
    };
    set(&[], 2, &["no impairment specified"]);
    set(&["--queue", "10"], 2, &["a queue needs a bottleneck", "give a rate"]);
    set(&["--codel"], 2, &["CoDel needs a bottleneck", "give a rate"]);
    set(&["--delay=70s"], 2, &["invalid delay 70s", "the maximum is 60s"]);
    set(&["--delay=50"], 2, &["'50'", "--delay", "such as 50ms"]);
    set(&["--delay=5ms", "--jitter=6ms"], 2, &["invalid jitter 6ms", "the maximum is 5ms"]);
    set(&["--loss=101%"], 2, &["'101%'", "from 0% to 100%"]);
    set(&["--rate=100"], 2, &["'100'", "less than 1kbit"]);
    set(&["--loss=1%", "--seed=0"], 2, &["--seed", "1.."]);
    assert_says(&lab.fails(&["impair", "set", "c", "--loss=1%"], 2), &["such as c1:eth0"]);
    assert_says(
        &lab.fails(&["link", "down", "c:eth7"], 3),
        &["no interface or network \"eth7\"", "it has eth0"],
    );
    assert_says(&lab.fails(&["link", "down", "x:eth0"], 3), &["x"]);
    assert_says(&lab.fails(&["impair", "rm", "c:eth0"], 3), &["c:eth0 is not impaired"]);
    lab.run_idle("h", &["--net=host"]);
    assert_says(&lab.fails(&["link", "down", "h:host"], 4), &["vswitch did not create the interface"]);
}

#[test]
fn impairments_are_listed_in_every_format() {
    let lab = Lab::with_idle(&["c"]);
    assert_eq!(lab.ok(&["impair", "set", "c:bridge", "--delay=5ms"]), "c:bridge\n");
    let formats = ["{{.container}} {{.delay_us}}", "json"];
    let [text, json] = formats.map(|format| lab.ok(&["impair", "ls", "--format", format]));
    assert_eq!(text, "c 5000\n");
    assert_eq!(serde_json::from_str::<Impaired>(&json).unwrap().impairment.delay_us, 5_000);
    eventually("an event tells it", || {
        let events = lab.ok(&["events", "--since=1h", "--until=0s", "--filter=event=update"]);
        ensure!(events.contains("container update"), "{events}");
        Ok(())
    });
}

#[test]
fn a_limit_drops_the_excess_and_zeros_remove_the_impairment() {
    let mut lab = Lab::new();
    let link = "{endpoints: ['a:eth1', 'b:eth1'], netem: [{delay: 60s, limit: 9}]}";
    let nodes = "{a: {exec: [ip address add 192.0.2.1/24 dev eth1]}, b: {}}";
    std::fs::write(
        lab.path("/tmp/x.clab.yml"),
        format!("{{name: x, topology: {{nodes: {nodes}, links: [{link}]}}}}"),
    )
    .unwrap();
    lab.ok(&["lab", "up", "--strict", "/tmp"]);
    assert_says(&lab.ok(&["impair", "ls"]), &["delay 60s, limit 9"]);
    lab.ok(&["impair", "set", "a:eth1", "--delay=60s", "--limit=3"]);
    lab.kill9();
    lab.start();
    lab.exec("a", &["busybox", "ping", "-c10", "-i0.01", "-W1", "192.0.2.255"]);
    let overflowed = || lab.ok(&["impair", "ls", "--format={{.overflowed}}"]).trim().parse::<u32>().unwrap();
    wait_until("the queue overflows", overflowed, |frames| *frames >= 7);
    for _ in 0..2 {
        lab.ok(&["impair", "set", "a:eth1", "--delay=0ms", "--loss=0%", "--limit=3", "--seed=1"]);
        assert_eq!(lab.ok(&["impair", "ls", "--format={{.delay_us}} {{.source}}"]), "0 user\n");
    }

    // The zeros only override the file's settings.
    lab.ok(&["impair", "rm", "a:eth1"]);
    assert_says(&lab.ok(&["impair", "ls"]), &["delay 60s, limit 9"]);
    lab.ok(&["impair", "set", "b:eth1", "--delay=1s"]);
    lab.ok(&["impair", "set", "b:eth1", "--delay=0ms", "--loss=0%", "--limit=3", "--seed=1"]);
    assert_eq!(lab.ok(&["impair", "ls", "-q"]), "");
}
