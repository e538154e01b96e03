//! Measures how much a container or API client at full load slows down others.
//!
//! The round-trip time and throughput of other containers are measured during each attack. The baseline is the same measurement
//! while a container sends ordinary TCP traffic. Real daemons run in simulated machines built from namespaces, as in the test
//! suites. The attacker and its target share one network, and the measured containers are in another. For API attacks, the
//! latency of a second client is also measured. The baseline there is a client that sends the same requests one at a time and
//! reads every response.

use std::io::{ErrorKind, Read, Write};
use std::net::UdpSocket;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use vswitch_client::{Call, blocking::Client};
use vswitch_proto::api::Network;
use vswitch_tests::attack::{Attack, Attacker, Parties};
use vswitch_tests::client_attack::{ATTACK, ClientAttack, KINDS, ONE};
use vswitch_tests::wait::eventually;
use vswitch_tests::{Cluster, Endpoint, Host, Lab};

use crate::report::table::Table;
use crate::stats::quantile;

/// Delay before each measurement, so that the attacker has used up its burst allowance.
const WARM_UP: Duration = Duration::from_secs(2);

/// Time after which a missing response counts as lost.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Delay between two requests.
const PAUSE: Duration = Duration::from_micros(200);

#[derive(Debug, Clone, clap::Args)]
pub struct Fairness {
    /// Duration of each round-trip and throughput measurement, in seconds
    #[arg(long, value_name = "S", default_value_t = 3.0)]
    seconds: f64,
    /// Run only attacks whose names contain this; may be repeated [default: all]
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
}

impl Fairness {
    fn is_wanted(&self, attack: &str) -> bool {
        let is_part = |part: &String| attack.to_lowercase().contains(&part.to_lowercase());
        self.only.is_empty() || self.only.iter().any(is_part)
    }
}

/// Latency and throughput that other containers and clients achieved under a load.
#[derive(Debug, Clone, Copy)]
struct Share {
    p50_us: f64,
    p99_us: f64,
    asked: usize,
    lost: usize,
    gbit_s: f64,
    /// API latency of another client, if it was measured.
    calls: Option<Calls>,
}

/// Columns of the tables.
const HEAD: [&str; 11] = [
    "load",
    "p50 us",
    "p99 us",
    "lost",
    "Gbit/s",
    "call p50 us",
    "call p99 us",
    "p99 ratio",
    "throughput ratio",
    "call p99 ratio",
    "",
];

impl Share {
    /// Returns the table row and whether the result meets the goals. Ratios are relative to the `regular` baseline.
    fn row(self, load: &str, regular: Option<Share>) -> ([String; 11], bool) {
        let ratio = |of: Option<f64>, to: Option<f64>| of.zip(to).map(|(of, to)| of / to);
        let call_p99 = |share: Share| share.calls.map(|calls| calls.p99_us);
        let p99 = ratio(Some(self.p99_us), regular.map(|regular| regular.p99_us));
        let throughput = ratio(Some(self.gbit_s), regular.map(|regular| regular.gbit_s));
        let call = ratio(call_p99(self), regular.and_then(call_p99));

        let is_slow = [p99, call].into_iter().flatten().any(|ratio| ratio > 3.0);
        let is_within = regular.is_none() || !is_slow && throughput >= Some(0.5) && self.lost == 0;

        let number = |number: Option<f64>, decimals: usize| {
            number.map_or_else(String::new, |number| format!("{number:.decimals$}"))
        };
        let row = [
            load.to_owned(),
            number(Some(self.p50_us), 0),
            number(Some(self.p99_us), 0),
            format!("{}/{}", self.lost, self.asked),
            number(Some(self.gbit_s), 2),
            number(self.calls.map(|calls| calls.p50_us), 0),
            number(call_p99(self), 0),
            number(p99, 2),
            number(throughput, 2),
            number(call, 2),
            String::from(if is_within { "" } else { "goal missed" }),
        ];
        (row, is_within)
    }
}

/// Measures and prints the effect of every attack, and returns whether all results meet the goals.
pub fn run(args: &Fairness) -> anyhow::Result<bool> {
    let lab = Lab::with(Host::new(), &[]);
    create_networks(&lab, &[]);
    let place = |name, network| Endpoint::run(&lab, name, network);
    let attackers = (place("a1", "a"), place("a2", "a"));
    let others = (place("b1", "b"), place("b2", "b"));
    let mut is_fair = measure_all("One host", args, attackers, others)?;
    is_fair &= measure_clients(args, &lab, others)?;
    drop(lab);

    let cluster = Cluster::joined(2);
    let [one, two] = &cluster.labs[..] else { anyhow::bail!("the cluster does not have two machines") };
    create_networks(one, &["-d", "overlay"]);
    let attackers = (Endpoint::run(one, "a1", "a"), Endpoint::run(two, "a2", "a"));
    let others = (Endpoint::run(one, "b1", "b"), Endpoint::run(two, "b2", "b"));
    for (from, to) in [attackers, others] {
        eventually("both hosts know the containers", || {
            ensure!(from.lab.ping(from.container, &to.ip(false).to_string()).received == 1, "no ping reply");
            Ok(())
        });
    }
    Ok(measure_all("Two hosts", args, attackers, others)? && is_fair)
}

fn create_networks(lab: &Lab, options: &[&str]) {
    for (network, subnet, v6) in [("a", "10.1.0.0/24", "fd01::/64"), ("b", "10.2.0.0/24", "fd02::/64")] {
        let create = ["network", "create", "--ipv6", "--subnet", subnet, "--subnet", v6];
        lab.ok(&[&create[..], options, &[network]].concat());
    }
}

fn measure_all(
    title: &str,
    args: &Fairness,
    attackers: (Endpoint<'_>, Endpoint<'_>),
    others: (Endpoint<'_>, Endpoint<'_>),
) -> anyhow::Result<bool> {
    println!("{title}: round trips and throughput of other containers during each attack");
    let mut table = Table::new(HEAD);

    let parties = Parties::of(attackers.0, attackers.1);
    let beside = |attack: Option<Attack>| {
        let start = |attack| Attacker::start(attack, &parties, &attackers.0.netns(), &attackers.1.netns());
        let _attacker = attack.map(start);
        thread::sleep(WARM_UP);
        measure(args, others)
    };

    table.push(beside(None)?.row("none", None).0);
    let regular = beside(Some(Attack::Tcp))?;
    table.push(regular.row("regular TCP", None).0);

    let mut is_fair = true;
    for attack in Attack::ALL {
        let name = format!("{attack:?}");
        if args.is_wanted(&name) {
            let (row, is_within) = beside(Some(attack))?.row(&name, Some(regular));
            table.push(row);
            is_fair &= is_within;
        }
    }

    println!("{}", table.to_terminal());
    Ok(is_fair)
}

/// Measures API calls of another client, and traffic between containers, while one API client is at full load.
fn measure_clients(args: &Fairness, lab: &Lab, others: (Endpoint<'_>, Endpoint<'_>)) -> anyhow::Result<bool> {
    println!("Container traffic and API latency while one API client is at full load");
    lab.ok(&["run", "-d", "--name", "loud", "--net", "none", "yes"]);
    let mut table = Table::new(HEAD);

    let beside = |kind: &str, threads| -> anyhow::Result<Share> {
        let _attack = ClientAttack::start(lab, kind, "loud", threads);
        thread::sleep(WARM_UP);
        Ok(Share { calls: Some(Calls::measure(args, lab)?), ..measure(args, others)? })
    };

    let mut is_fair = true;
    for kind in KINDS.into_iter().filter(|kind| args.is_wanted(kind)) {
        let regular = beside(kind, ONE)?;
        table.push(regular.row(&format!("{kind}, one at a time"), None).0);
        let (row, is_within) = beside(kind, ATTACK)?.row(kind, Some(regular));
        table.push(row);
        is_fair &= is_within;
    }

    println!("{}", table.to_terminal());
    Ok(is_fair)
}

/// Latency of API calls.
#[derive(Debug, Clone, Copy)]
struct Calls {
    p50_us: f64,
    p99_us: f64,
}

impl Calls {
    /// Measures the latency of sequential API calls, and fails if any call fails.
    fn measure(args: &Fairness, lab: &Lab) -> anyhow::Result<Calls> {
        let client = Client::new(lab.socket())?;
        let mut times = Vec::new();
        let begin = Instant::now();
        while begin.elapsed() < Duration::from_secs_f64(args.seconds) {
            let asked = Instant::now();
            let call = Call::get(&["networks"]);
            client.fetch::<Vec<Network>>(call).context("an API call from the measured client failed")?;
            times.push(asked.elapsed().as_secs_f64() * 1e6);
            thread::sleep(PAUSE);
        }
        times.sort_by(f64::total_cmp);
        let at = |q| quantile(&times, q).context("no call was made");
        Ok(Calls { p50_us: at(0.5)?, p99_us: at(0.99)? })
    }
}

fn measure(args: &Fairness, others: (Endpoint<'_>, Endpoint<'_>)) -> anyhow::Result<Share> {
    let duration = Duration::from_secs_f64(args.seconds);
    let (mut round_trips, lost) = round_trips(others, duration)?;
    round_trips.sort_by(f64::total_cmp);
    let at = |q| quantile(&round_trips, q).context("no response was received");
    Ok(Share {
        p50_us: at(0.5)?,
        p99_us: at(0.99)?,
        asked: round_trips.len() + lost,
        lost,
        gbit_s: stream(others, duration)?,
        calls: None,
    })
}

/// Returns the round-trip times in microseconds, and the number of requests that got no response.
fn round_trips(
    (from, to): (Endpoint<'_>, Endpoint<'_>),
    duration: Duration,
) -> anyhow::Result<(Vec<f64>, usize)> {
    let client = from.udp(false);
    let server = to.udp(false);
    client.connect(server.local_addr()?)?;
    client.set_read_timeout(Some(TIMEOUT))?;
    server.set_read_timeout(Some(TIMEOUT))?;

    let done = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            let mut buffer = [0; 64];
            while !done.load(Ordering::Relaxed) {
                if let Ok((bytes, asker)) = server.recv_from(&mut buffer) {
                    // A reply that cannot be sent counts as lost.
                    let _ = server.send_to(&buffer[..bytes], asker);
                }
            }
        });

        let measured = ask(&client, duration);
        done.store(true, Ordering::Relaxed);
        measured
    })
}

fn ask(client: &UdpSocket, duration: Duration) -> anyhow::Result<(Vec<f64>, usize)> {
    let mut round_trips = Vec::new();
    let mut lost = 0;
    let begin = Instant::now();
    let mut buffer = [0; 64];

    for number in 0_u64.. {
        if begin.elapsed() > duration {
            break;
        }

        let asked = Instant::now();
        client.send(&number.to_be_bytes())?;
        loop {
            match client.recv(&mut buffer) {
                Ok(bytes) if buffer[..bytes] == number.to_be_bytes() => {
                    round_trips.push(asked.elapsed().as_secs_f64() * 1e6);
                    break;
                }
                // Late response to an earlier request.
                Ok(_) => {}
                Err(e) if matches!(e.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                    lost += 1;
                    break;
                }
                Err(e) => return Err(e.into()),
            }
        }

        thread::sleep(PAUSE);
    }

    Ok((round_trips, lost))
}

/// Measures the throughput of one TCP stream in Gbit/s.
pub fn stream((from, to): (Endpoint<'_>, Endpoint<'_>), duration: Duration) -> anyhow::Result<f64> {
    let (mut sender, mut receiver) = from.connect(to, to.ip(false));
    receiver.set_read_timeout(Some(duration))?;

    thread::scope(|scope| {
        // The sender stops when the receiver closes the connection.
        scope.spawn(move || while sender.write(&[7; 1 << 16]).is_ok() {});

        let mut buffer = vec![0; 1 << 18];
        let mut received = 0;
        let begin = Instant::now();
        while begin.elapsed() < duration {
            received += match receiver.read(&mut buffer) {
                Ok(bytes) => bytes,
                Err(e) if matches!(e.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => 0,
                Err(e) => return Err(e.into()),
            };
        }

        let gbit_s = received as f64 * 8e-9 / begin.elapsed().as_secs_f64();
        drop(receiver);
        Ok(gbit_s)
    })
}
