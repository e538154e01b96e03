//! Mixed traffic on two joined hosts while containers come and go: nothing leaks, no port is lost, no flow is
//! reordered, and every lost datagram is counted by the switch or the kernel.
//!
//! `make soak SECONDS=n` sets the duration; in `make test-all` it is short.

use std::collections::BTreeMap;
use std::env;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, Scope, ScopedJoinHandle};
use std::time::{Duration, Instant};

use anyhow::ensure;
use vswitch_dataplane::worker::EngineKind;
use vswitch_tests::engines::engines;
use vswitch_tests::flows::{Flow, Sent};
use vswitch_tests::pattern::{self, Pattern};
use vswitch_tests::pinging::Pinging;
use vswitch_tests::wait::eventually;
use vswitch_tests::{Cluster, Endpoint, Lab};

const NETWORK: &str = "net";

/// Permanent containers and their hosts.
const RESIDENTS: [(&str, usize); 3] = [("a", 0), ("b", 0), ("c", 1)];

/// Number of bytes that each TCP connection transfers before a new one is opened.
const CONNECTION: usize = 32 << 20;

/// Number of short-lived containers ("guests") in the warm-up, after which all one-time allocations are done.
const WARM_UP_GUESTS: usize = 5;

/// Maximum memory growth in KiB. It allows for the last 4,096 events, remembered requests, the log, and 8 MiB of buffers for each
/// of two workers. Without the buffers, the measured growth is 11 MiB over the first 5,000 guests and none over the next 8,500.
const GROWTH_KIB_MAX: u64 = 28 << 10;

/// Number of guests after which the daemons' memory use has stopped growing.
const SETTLED_GUESTS: usize = 5000;

/// Number of guests between two samples of the daemons' resources.
const SAMPLE_GUESTS: usize = 50;

/// Normal fluctuation of resident memory in KiB.
const NOISE_KIB: u64 = 1024;

fn seconds() -> u64 {
    env::var("SOAK_SECONDS").map_or(600, |seconds| seconds.parse().expect("a number of seconds"))
}

const SHORT: Duration = Duration::from_secs(8);

#[test]
fn mixed_traffic_with_epoll_is_accounted_for() {
    soak(EngineKind::Epoll, SHORT);
}

#[test]
fn mixed_traffic_with_uring_is_accounted_for() {
    soak(EngineKind::Uring, SHORT);
}

#[test]
#[ignore = "minutes: make soak"]
fn soak_traffic_with_epoll() {
    soak(EngineKind::Epoll, Duration::from_secs(seconds()));
}

#[test]
#[ignore = "minutes: make soak"]
fn soak_traffic_with_uring() {
    soak(EngineKind::Uring, Duration::from_secs(seconds()));
}

fn soak(engine: EngineKind, duration: Duration) {
    if !engines().contains(&engine) {
        return;
    }
    let engine = engine.to_string();
    let cluster = Cluster::with(2, &["--workers=2", "--engine", &engine]);
    cluster.join_all();
    let create =
        ["network", "create", "-d", "overlay", "--ipv6", "--subnet=10.9.0.0/24", "--subnet=fd09::/64"];
    cluster.labs[0].ok(&[&create[..], &[NETWORK]].concat());
    for (name, host) in RESIDENTS {
        cluster.labs[host].run_idle(name, &["--net=net"]);
    }
    for (name, host) in RESIDENTS {
        RESIDENTS.iter().for_each(|(other, _)| {
            cluster.labs[host].wait_until_reaches(name, &resident(&cluster, other).ip(false).to_string());
        });
    }
    let before = Account::of(&cluster);
    let outcome = traffic(&cluster, duration);
    assert!(outcome.bytes > 0 && outcome.guests > 0, "{outcome:?}");
    check_ledgers(&cluster);
    let lost = outcome.lost();
    let dropped = Account::of(&cluster).since(&before);
    println!("{outcome:?}; lost {lost}, of which accounted for: {dropped:?}");
    // The kernel counts one drop per packet, even if GRO had merged several datagrams into it. In these flows a packet holds at
    // most two datagrams, because only the last datagram may be shorter than the others.
    let put_together = dropped.overflows();
    assert!(
        lost <= dropped.total() + put_together,
        "lost {lost}, but the counters know of {dropped:?}; {outcome:?}"
    );
    for (host, lab) in cluster.labs.iter().enumerate() {
        let residents = RESIDENTS.iter().filter(|(_, on)| *on == host).count();
        eventually(&format!("host {host} has the ports of its residents"), || {
            let stats = lab.stats();
            ensure!((stats.ports as usize, stats.workers) == (residents, 2), "{stats:?}");
            ensure!(stats.engine == engine, "{stats:?}");
            Ok(())
        });
    }
    for (name, host) in RESIDENTS {
        for (other, _) in RESIDENTS {
            cluster.labs[host].assert_reaches(name, &resident(&cluster, other).ip(false).to_string());
        }
    }
}

/// Results of the traffic.
#[derive(Debug, Default)]
struct Outcome {
    /// Sent and received datagrams for each receiver of a flow.
    flows: Vec<(Sent, u64)>,
    /// Bytes transferred over TCP and compared.
    bytes: u64,
    lost_echoes: usize,
    guests: usize,
}

impl Outcome {
    fn lost(&self) -> u64 {
        let of_flows: u64 =
            self.flows.iter().map(|(sent, received)| sent.datagrams - sent.refused - received).sum();
        of_flows + self.lost_echoes as u64
    }
}

/// Flows from one container to others, as a broadcast if there are several.
const FLOWS: [(&str, &[&str]); 4] = [("a", &["b"]), ("a", &["c"]), ("c", &["b"]), ("a", &["b", "c"])];

/// TCP streams over both IP versions, on one host and between the two.
const STREAMS: [(&str, &str, bool); 4] =
    [("a", "b", false), ("b", "a", true), ("a", "c", false), ("c", "a", true)];

fn traffic(cluster: &Cluster, duration: Duration) -> Outcome {
    let (stop, bytes) = (&AtomicBool::new(false), &AtomicU64::new(0));
    let flows: Vec<Flow> = FLOWS.iter().map(|(_, to)| Flow::new(to.len(), 8 / to.len())).collect();
    let pings = [("a", "b"), ("b", "c")].map(|(from, to)| {
        Pinging::start(&cluster.labs[host_of(from)], from, &resident(cluster, to).ip(false).to_string())
    });
    let mut outcome = Outcome::default();
    thread::scope(|scope| {
        let handles: Vec<Handles<'_>> = FLOWS
            .iter()
            .zip(&flows)
            .map(|((from, to), flow)| start_flow(scope, cluster, flow, (from, to)))
            .collect();
        for (from, to, v6) in STREAMS {
            scope.spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    bytes.fetch_add(connection(cluster, from, to, v6, stop), Ordering::Relaxed);
                }
            });
        }
        // The traffic is stopped even if the guests fail.
        let guests = catch_unwind(AssertUnwindSafe(|| guests(cluster, duration)));
        stop.store(true, Ordering::Relaxed);
        flows.iter().for_each(Flow::stop);
        outcome.guests = guests.unwrap_or_else(|panic| resume_unwind(panic));
        for (sender, receivers) in handles {
            let sent = sender.join().expect("the sender does not panic");
            for receiver in receivers {
                outcome.flows.push((sent, receiver.join().expect("nothing is out of order")));
            }
        }
    });
    for ping in pings {
        ping.wait_for_more(3);
        outcome.lost_echoes += ping.losses();
    }
    outcome.bytes = bytes.load(Ordering::Relaxed);
    outcome
}

type Handles<'scope> = (ScopedJoinHandle<'scope, Sent>, Vec<ScopedJoinHandle<'scope, u64>>);

fn start_flow<'scope, 'env>(
    scope: &'scope Scope<'scope, 'env>,
    cluster: &Cluster,
    flow: &'env Flow,
    (from, to): (&str, &[&str]),
) -> Handles<'scope> {
    // Each flow has its own port, the same at all receivers.
    let receivers: Vec<UdpSocket> = to
        .iter()
        .scan(0, |port, name| {
            let any = SocketAddr::from((Ipv4Addr::UNSPECIFIED, *port));
            let socket = resident(cluster, name).socket(|| UdpSocket::bind(any));
            *port = socket.local_addr().expect("it is bound").port();
            Some(socket)
        })
        .collect();
    let port = receivers[0].local_addr().expect("it is bound").port();
    let destination = match to {
        [name] => resident(cluster, name).ip(false),
        _ => IpAddr::from([10, 9, 0, 255]),
    };
    let sender = resident(cluster, from).socket(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)));
    sender.set_broadcast(true).expect("it can be set");
    let receiving = receivers.into_iter().map(|socket| scope.spawn(move || flow.receive(&socket))).collect();
    (scope.spawn(move || flow.send(&sender, (destination, port).into())), receiving)
}

/// Runs one connection until it has transferred enough or is stopped. Returns the number of bytes, which were
/// all compared.
fn connection(cluster: &Cluster, from: &str, to: &str, v6: bool, stop: &AtomicBool) -> u64 {
    let (from, to) = (resident(cluster, from), resident(cluster, to));
    let (mut sender, mut receiver) = from.connect(to, to.ip(v6));
    thread::scope(|scope| {
        scope.spawn(move || {
            let mut blocks = 0..CONNECTION / pattern::BLOCK;
            let is_running = || !stop.load(Ordering::Relaxed) && blocks.next().is_some();
            Pattern(1).send_while(&mut sender, is_running).expect("the other side accepts it")
        });
        Pattern(1).receive_to_end(&mut receiver).expect("whole blocks, and the end") as u64
    })
}

/// Runs short-lived containers, which communicate and change networks, on both hosts alternately. Checks that
/// memory and descriptors of the daemons do not grow. Returns the number of containers.
fn guests(cluster: &Cluster, duration: Duration) -> usize {
    let start = Instant::now();
    let mut count = 0;
    let mut first: Vec<Holding> = Vec::new();
    let mut samples = Vec::new();
    while start.elapsed() < duration || count < 1 {
        guest(cluster, count % 2);
        count += 1;
        if count > WARM_UP_GUESTS {
            check_holdings(cluster, &first, count);
        } else {
            // Connections open and close, so use the highest count seen during the warm-up.
            let before = std::mem::replace(&mut first, holdings(cluster));
            first.iter_mut().zip(before).for_each(|(now, before)| now.extend(before));
        }
        if count.is_multiple_of(SAMPLE_GUESTS) {
            samples.push(holdings(cluster));
        }
    }
    check_slopes(&samples);
    count
}

/// Checks, in a sufficiently long run, that memory grows much less in the second half than in the first; a
/// leak would grow equally in both.
fn check_slopes(samples: &[Vec<Holding>]) {
    let half = samples.len() / 2;
    if half * SAMPLE_GUESTS < SETTLED_GUESTS {
        return println!("{} samples are too few to compare the halves", samples.len());
    }
    let (begin, middle, end) = (&samples[0], &samples[half], &samples[samples.len() - 1]);
    for (host, ((begin, middle), end)) in begin.iter().zip(middle).zip(end).enumerate() {
        let first = middle.rss_kib.saturating_sub(begin.rss_kib);
        let second = end.rss_kib.saturating_sub(middle.rss_kib);
        println!("host {host}: {first} KiB in the first half, {second} KiB in the second");
        assert!(second <= first / 4 + NOISE_KIB, "host {host}: {begin:?}, {middle:?}, {end:?}");
    }
}

fn guest(cluster: &Cluster, host: usize) {
    let lab = &cluster.labs[host];
    lab.run_idle("guest", &["--net=net"]);
    reaches(lab, &resident(cluster, "a").ip(false));
    lab.ok(&["network", "connect", "bridge", "guest"]);
    lab.ok(&["network", "disconnect", NETWORK, "guest"]);
    lab.ok(&["network", "connect", NETWORK, "guest"]);
    reaches(lab, &resident(cluster, "c").ip(false));
    lab.ok(&["rm", "-f", "guest"]);
}

/// Checks that the address replies. Pings may be lost like any datagram of the flows.
fn reaches(lab: &Lab, address: &IpAddr) {
    lab.wait_until_reaches("guest", &address.to_string());
}

/// Resources that a daemon uses.
#[derive(Debug, Clone, Copy)]
struct Holding {
    descriptors: usize,
    rss_kib: u64,
}

fn holdings(cluster: &Cluster) -> Vec<Holding> {
    cluster.labs.iter().map(Holding::of).collect()
}

impl Holding {
    fn extend(&mut self, other: Holding) {
        self.descriptors = self.descriptors.max(other.descriptors);
        self.rss_kib = self.rss_kib.max(other.rss_kib);
    }

    fn of(lab: &Lab) -> Holding {
        let process = lab.path(format!("/proc/{}", lab.daemon_pid()));
        let descriptors = fs::read_dir(process.join("fd")).expect("the daemon runs").count();
        let status = fs::read_to_string(process.join("status")).expect("the daemon runs");
        let rss = status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.strip_suffix(" kB"));
        let rss_kib = rss.and_then(|kib| kib.trim().parse().ok()).expect("it has memory");
        Holding { descriptors, rss_kib }
    }
}

fn check_holdings(cluster: &Cluster, first: &[Holding], guests: usize) {
    for (host, (lab, first)) in cluster.labs.iter().zip(first).enumerate() {
        // A connection to the API or to the other host may be open temporarily.
        eventually(&format!("descriptors of host {host} after {guests} guests"), || {
            let now = Holding::of(lab);
            ensure!(now.descriptors <= first.descriptors, "{first:?}, now {now:?}");
            Ok(())
        });
        let now = Holding::of(lab);
        if guests.is_multiple_of(SAMPLE_GUESTS) {
            println!("host {host} after {guests} guests: {now:?}");
        }
        assert!(now.rss_kib <= first.rss_kib + GROWTH_KIB_MAX, "host {host}: {first:?}, now {now:?}");
    }
}

/// Drop reasons that cannot apply to datagrams between the permanent containers, whose interfaces never go away.
const OF_GUESTS: [&str; 2] = ["no_receiver", "tap_gone"];

const TUNNEL_OVERFLOWS: &str = "tunnel overflows";

/// Dropped datagrams, by counter.
#[derive(Debug, Clone)]
struct Account(BTreeMap<String, u64>);

impl Account {
    fn of(cluster: &Cluster) -> Account {
        let mut drops = BTreeMap::new();
        for (host, lab) in cluster.labs.iter().enumerate() {
            let stats = lab.stats();
            for (reason, count) in stats.drops.into_iter().filter(|(r, _)| !OF_GUESTS.contains(&r.as_str())) {
                drops.insert(format!("host {host}: {reason}"), count);
            }
            drops.insert(format!("host {host}: {TUNNEL_OVERFLOWS}"), stats.tunnel.rx_overflows);
            drops.insert(format!("host {host}: interfaces"), interface_drops(&lab.path("/proc/1/net/dev")));
        }
        drops.insert("fabric: interfaces".into(), interface_drops(&cluster.fabric().path("/proc/1/net/dev")));
        for (name, host) in RESIDENTS {
            let lab = &cluster.labs[host];
            let net = lab.path(format!("/proc/{}/net", lab.inspect(name).state.pid));
            drops.insert(format!("{name}: interfaces"), interface_drops(&net.join("dev")));
            drops.insert(format!("{name}: sockets"), full_sockets(&net.join("snmp")));
        }
        Account(drops)
    }

    /// Returns the counters that have increased since `before`, with their increase.
    fn since(&self, before: &Account) -> Account {
        let added = self.0.iter().map(|(who, now)| (who.clone(), now - before.0[who]));
        Account(added.filter(|(_, count)| *count > 0).collect())
    }

    fn total(&self) -> u64 {
        self.0.values().sum()
    }

    /// Packets dropped because a tunnel's receive buffer was full.
    fn overflows(&self) -> u64 {
        self.0.iter().filter(|(who, _)| who.ends_with(TUNNEL_OVERFLOWS)).map(|(_, count)| count).sum()
    }
}

/// Rows of /proc/net/dev: bytes, packets, errors, drops, ... in both directions.
fn interfaces(dev: &Path) -> BTreeMap<String, Vec<u64>> {
    let text = fs::read_to_string(dev).unwrap_or_else(|e| panic!("{}: {e}", dev.display()));
    let rows = text.lines().filter_map(|line| line.split_once(':'));
    let numbers = |row: &str| row.split_whitespace().filter_map(|word| word.parse().ok()).collect();
    rows.map(|(name, row)| (name.trim().into(), numbers(row))).collect()
}

fn interface_drops(dev: &Path) -> u64 {
    interfaces(dev).values().map(|row| row[3] + row[11]).sum()
}

/// Datagrams dropped because a socket's buffer was full, from /proc/net/snmp: a line of names, then one of
/// numbers.
fn full_sockets(snmp: &Path) -> u64 {
    let text = fs::read_to_string(snmp).unwrap_or_else(|e| panic!("{}: {e}", snmp.display()));
    let mut lines = text.lines().filter_map(|line| line.strip_prefix("Udp: "));
    let (names, numbers) = (lines.next().expect("names"), lines.next().expect("numbers"));
    let mut pairs = names.split(' ').zip(numbers.split(' '));
    let (_, count) = pairs.find(|(name, _)| *name == "RcvbufErrors").expect("the kernel counts them");
    count.parse().expect("a number")
}

/// Checks that the switch's counters of each port equal the kernel's counters of the interface in the
/// container.
fn check_ledgers(cluster: &Cluster) {
    for (name, host) in RESIDENTS {
        let lab = &cluster.labs[host];
        let dev = lab.path(format!("/proc/{}/net/dev", lab.inspect(name).state.pid));
        eventually(&format!("the counters of {name} agree"), || {
            let port = lab.port(name);
            let row = &interfaces(&dev)["eth0"];
            let (switch, kernel) = ((port.counters.rx_frames, port.counters.tx_frames), (row[9], row[1]));
            ensure!(port.up && switch == kernel, "{port:?}; the kernel says {kernel:?}");
            Ok(())
        });
    }
}

/// Returns the endpoint of a permanent container in the shared network.
fn resident<'a>(cluster: &'a Cluster, container: &'a str) -> Endpoint<'a> {
    Endpoint::new(&cluster.labs[host_of(container)], container, NETWORK)
}

fn host_of(container: &str) -> usize {
    RESIDENTS.iter().find(|(name, _)| *name == container).expect("it is a resident").1
}
