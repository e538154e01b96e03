//! Measures the accuracy of link impairment, compared with VDE's `wirefilter`, and the latency of 100 impaired links at once.
//!
//! A vswitch wire connects two network namespaces. Two other namespaces are connected through two VDE switches with `wirefilter`
//! between them. In each round, every setting is measured on both links in turn. Delay is measured with pings on an otherwise
//! idle machine, minus the round-trip time without impairment. For vswitch, that baseline uses the slow path, as impaired traffic
//! does. [`validation`] adds the comparison with published results.

use std::net::UdpSocket;
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use vswitch_tests::netns::inside;
use vswitch_tests::{Host, Lab};

use crate::lab::find_program;
use crate::report::publish;
use crate::report::table::Table;
use crate::stats::{Summary, quantile};

mod rates;
mod rules;
mod validation;

#[derive(Debug, Clone, clap::Args)]
pub struct Impairments {
    /// Number of rounds; each round takes every measurement once
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Number of links to impair at the same time
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(2..=250))]
    links: u32,
    /// Directory in which the results are stored for `publish`
    #[arg(long, default_value = "bench-out")]
    out: PathBuf,
}

/// An impairment setting to apply to a link.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Asked {
    DelayMs(u32),
    RateMbit(u32),
    LossPercent(u32),
}

/// Maximum allowed difference between the configured delay and the median measured delay.
const DELAY_TOLERANCE_MS: f64 = 0.2;

/// Maximum allowed difference between the configured rate and the median measured rate, as a fraction of the configured rate.
const RATE_TOLERANCE: f64 = 0.02;

/// Maximum time that `lab up` may take per node, which equals 50 nodes per minute.
const NODE_START_MAX: Duration = Duration::from_millis(1200);

const ASKED: [Asked; 8] = [
    Asked::DelayMs(1),
    Asked::DelayMs(10),
    Asked::DelayMs(100),
    Asked::RateMbit(1),
    Asked::RateMbit(10),
    Asked::RateMbit(100),
    Asked::LossPercent(1),
    Asked::LossPercent(10),
];

impl Asked {
    fn title(self) -> String {
        match self {
            Asked::DelayMs(ms) => format!("delay {ms} ms"),
            Asked::RateMbit(mbit) => format!("rate {mbit} Mbit/s"),
            Asked::LossPercent(percent) => format!("loss {percent}%"),
        }
    }

    /// Whether the median of the measured values is within the tolerance.
    fn is_met(self, achieved: &[f64]) -> bool {
        let (asked, tolerance) = match self {
            Asked::DelayMs(ms) => (f64::from(ms), DELAY_TOLERANCE_MS),
            Asked::RateMbit(mbit) => (f64::from(mbit), f64::from(mbit) * RATE_TOLERANCE),
            Asked::LossPercent(_) => return true,
        };
        Summary::of(achieved).is_some_and(|summary| (summary.median - asked).abs() <= tolerance)
    }
}

/// The two ends of a link, with the addresses 192.0.2.1 and 192.0.2.2.
struct Link {
    name: &'static str,
    lab: Lab,
    /// Paths of the two network namespaces on the simulated machine.
    ends: [String; 2],
}

/// Script that starts two VDE switches, each with an interface in its own namespace.
const MAKE_VDE: &str = "
mkdir -p /run/netns
for n in 1 2; do
    ip netns add end$n
    ip netns exec end$n vde_switch -s /run/vde$n -tap eth1 -d -p /run/vde$n.pid </dev/null
    timeout 10 sh -c \"until ip -n end$n link show eth1; do sleep 0.05; done\" >/dev/null 2>&1
    ip -n end$n address add 192.0.2.$n/24 dev eth1
    ip -n end$n link set eth1 up
done
";

/// Script that restarts `wirefilter` with the settings given as arguments.
const SET_WIREFILTER: &str = "
if [ -e /run/wire.pid ]; then
    pid=$(cat /run/wire.pid)
    kill $pid
    while kill -0 $pid 2>/dev/null; do sleep 0.01; done
fi
wirefilter --daemon --pidfile /run/wire.pid -v /run/vde1:/run/vde2 \"$@\" </dev/null
until [ -s /run/wire.pid ]; do sleep 0.01; done
";

impl Link {
    fn of_vswitch() -> Link {
        let lab = Lab::with(Host::new(), &[]);
        lab.ok(&["network", "create", "--wire", "-o", "vswitch.fastpath=off", "wire"]);
        let ends = ["1", "2"].map(|n| {
            lab.run_idle(&format!("end{n}"), &["--net=name=wire,interface=eth1"]);
            lab.exec_ok(
                &format!("end{n}"),
                &["ip", "address", "add", &format!("192.0.2.{n}/24"), "dev", "eth1"],
            );
            format!("/proc/{}/ns/net", lab.inspect(&format!("end{n}")).state.pid)
        });
        Link { name: "vswitch", lab, ends }
    }

    fn of_wirefilter() -> Link {
        let lab = Lab::without_daemon(Host::new(), &[]);
        lab.sh(MAKE_VDE);
        Link { name: "wirefilter", lab, ends: ["end1", "end2"].map(|name| format!("/run/netns/{name}")) }
    }

    /// Impairs the traffic that the first end sends, or removes the impairment if `asked` is `None`.
    fn set(&self, asked: Option<Asked>) -> anyhow::Result<()> {
        if self.name == "wirefilter" {
            let flags = asked.map(|asked| match asked {
                Asked::DelayMs(ms) => ("-d", format!("LR{ms}")),
                Asked::RateMbit(mbit) => ("-b", format!("LR{}", mbit * 125_000)),
                Asked::LossPercent(percent) => ("-l", format!("LR{percent}")),
            });
            let flags = flags.iter().flat_map(|(flag, value)| [*flag, value.as_str()]);
            let words: Vec<&str> = ["sh", "-ec", SET_WIREFILTER, "sh"].into_iter().chain(flags).collect();
            let set = self.lab.run(&words);
            ensure!(set.code == 0, "wirefilter: {set:?}");
        } else if let Some(asked) = asked {
            let flag = match asked {
                Asked::DelayMs(ms) => format!("--delay={ms}ms"),
                Asked::RateMbit(mbit) => format!("--rate={mbit}mbit"),
                Asked::LossPercent(percent) => format!("--loss={percent}%"),
            };
            self.lab.ok(&["impair", "set", "end1:eth1", &flag]);
        } else {
            self.lab.ctl(&["impair", "rm", "end1:eth1"]);
        }

        // Send a few pings so that each end learns the other's MAC address. Some may be lost.
        self.round_trips_ms(5, "0.05").map(drop)
    }

    /// Pings the second end from the first, and returns the round-trip times.
    fn round_trips_ms(&self, count: u32, interval: &str) -> anyhow::Result<Vec<f64>> {
        let net = format!("--net={}", self.ends[0]);
        let count = count.to_string();
        let ping = ["nsenter", &net, "busybox", "ping", "-i", interval, "-c", &count, "192.0.2.2"];
        let times = times_ms(&self.lab.run(&ping).stdout);
        ensure!(!times.is_empty(), "{}: no ping reply was received", self.name);
        Ok(times)
    }

    /// Applies the setting, and returns the measured delay, rate or loss in the setting's unit.
    fn measure(&self, asked: Asked) -> anyhow::Result<f64> {
        match asked {
            Asked::DelayMs(_) => {
                self.set(None)?;
                let without = median(&self.round_trips_ms(50, "0.01")?)?;
                self.set(Some(asked))?;
                Ok(median(&self.round_trips_ms(50, "0.01")?)? - without)
            }
            Asked::RateMbit(mbit) => {
                self.set(Some(asked))?;

                // Send at 1.5 times the rate limit.
                let sent =
                    Sending { bytes: 1400, per_s: f64::from(mbit) * 1.5e6 / (1442.0 * 8.0), seconds: 2.0 };
                let arrived = self.send(sent)?;

                let first = arrived.first().context("no packets arrived")?;
                let last = arrived.last();
                let seconds = last.context("no packets arrived")?.duration_since(*first).as_secs_f64();
                // Each frame has 42 bytes of headers. The first frame only starts the clock.
                Ok((arrived.len() - 1) as f64 * 1442.0 * 8.0 / seconds / 1e6)
            }
            Asked::LossPercent(_) => {
                self.set(Some(asked))?;
                let sent = Sending { bytes: 100, per_s: 5000.0, seconds: 2.0 };
                Ok(100.0 * (1.0 - self.send(sent)?.len() as f64 / sent.count() as f64))
            }
        }
    }

    /// Sends UDP packets from the first end to the second, and returns their arrival times.
    fn send(&self, sending: Sending) -> anyhow::Result<Vec<Instant>> {
        let open = |end: usize| {
            let path: PathBuf = self.lab.path(&self.ends[end]);
            inside(&path, || UdpSocket::bind(("0.0.0.0", if end == 1 { 7007 } else { 0 })))
        };
        let from = open(0)?;
        let to = open(1)?;
        to.set_read_timeout(Some(Duration::from_millis(500)))?;

        thread::scope(|scope| {
            let receiver = scope.spawn(|| {
                let mut arrived = Vec::new();
                while to.recv(&mut [0; 2048]).is_ok() {
                    arrived.push(Instant::now());
                }
                arrived
            });

            let start = Instant::now();
            let data = vec![0; sending.bytes];
            for n in 0..sending.count() {
                let due = start + Duration::from_secs_f64(f64::from(n) / sending.per_s);
                thread::sleep(due.saturating_duration_since(Instant::now()));
                // A packet that does not fit in the send queue counts as lost.
                let _ = from.send_to(&data, ("192.0.2.2", 7007));
            }

            receiver.join().map_err(|_| anyhow::anyhow!("the receiver thread panicked"))
        })
    }
}

/// Parameters of a constant-rate stream of UDP packets.
#[derive(Debug, Clone, Copy)]
struct Sending {
    bytes: usize,
    per_s: f64,
    seconds: f64,
}

impl Sending {
    fn count(self) -> u32 {
        (self.per_s * self.seconds) as u32
    }
}

/// Parses the round-trip times from the output of `ping`.
fn times_ms(output: &str) -> Vec<f64> {
    let times = output.split("time=").skip(1).filter_map(|rest| rest.split(' ').next()?.parse().ok());
    times.collect()
}

fn median(samples: &[f64]) -> anyhow::Result<f64> {
    Ok(Summary::of(samples).context("there are no samples")?.median)
}

/// Formats the median and the spread.
fn shown(samples: &[f64]) -> String {
    Summary::of(samples).map_or_else(String::new, |summary| {
        let (low, high) = summary.spread();
        format!("{:.2} ({low:.2}-{high:.2})", summary.median)
    })
}

/// Takes all measurements, and prints and saves their tables.
///
/// # Errors
/// Fails if a measurement fails, or if vswitch's results are out of tolerance.
pub fn run(args: &Impairments) -> anyhow::Result<()> {
    let validated = validation::run(args.rounds as usize, &args.out);
    publish::save(&rules::measure(args.rounds as usize)?, &args.out, "impairment-rules")?;
    compare(args).and(validated)
}

fn compare(args: &Impairments) -> anyhow::Result<()> {
    let mut links = vec![Link::of_vswitch()];
    let has_vde = ["wirefilter", "vde_switch"].iter().all(|name| find_program(name).is_some());
    if has_vde {
        links.push(Link::of_wirefilter());
    } else {
        eprintln!("skipping wirefilter: run `packaging/setup bench`, or install the vde2 package");
    }

    let mut samples = vec![vec![Vec::new(); links.len()]; ASKED.len()];
    for round in 0..args.rounds as usize {
        eprintln!("round {} of {}", round + 1, args.rounds);
        for (asked, samples) in ASKED.iter().zip(&mut samples) {
            for at in (0..links.len()).map(|at| (at + round) % links.len()) {
                samples[at].push(links[at].measure(*asked)?);
            }
        }
    }

    let mut table =
        Table::new(["Setting".to_owned()].into_iter().chain(links.iter().map(|link| link.name.into())));
    for (asked, samples) in ASKED.iter().zip(&samples) {
        table.push([asked.title()].into_iter().chain(samples.iter().map(|samples| shown(samples))));
    }
    drop(links);

    publish::save(&table, &args.out, "impairments")?;
    publish::save(&many(args.links)?, &args.out, "impaired-links")?;

    let of_vswitch = ASKED.iter().zip(samples.iter().map(|of_links| &of_links[0]));
    let missed = of_vswitch.filter(|(asked, achieved)| !asked.is_met(achieved));
    let missed: Vec<String> = missed.map(|(asked, _)| asked.title()).collect();
    ensure!(missed.is_empty(), "vswitch is out of tolerance for these settings: {}", missed.join(", "));
    Ok(())
}

/// Pings over all links of a ring topology at once, first without delay and then with 10 ms of delay per link.
fn many(count: u32) -> anyhow::Result<Table> {
    let lab = Lab::new();
    let node = |n: u32| {
        let before = (n + count - 1) % count;
        let exec = format!("[ip addr add 10.0.{n}.1/24 dev right, ip addr add 10.0.{before}.2/24 dev left]");
        format!("    n{n}: {{network-mode: none, exec: {exec}}}\n")
    };
    let link = |n: u32| format!("    - endpoints: ['n{n}:right', 'n{}:left']\n", (n + 1) % count);
    let nodes: String = (0..count).map(node).collect();
    let links: String = (0..count).map(link).collect();
    std::fs::write(
        lab.path("/tmp/ring.clab.yml"),
        format!("name: ring\ntopology:\n  nodes:\n{nodes}  links:\n{links}"),
    )?;

    let start = Instant::now();
    lab.ok(&["lab", "up", "/tmp/ring.clab.yml"]);
    let took = start.elapsed();
    eprintln!("{count} nodes with {count} links are up after {:.1} s", took.as_secs_f64());
    ensure!(took <= NODE_START_MAX * count, "lab up exceeded its time limit");

    let name = |n: u32| format!("clab-ring-n{n}");
    let namespaces: Vec<String> = (0..count).map(|n| lab.inspect(&name(n)).state.pid.to_string()).collect();
    let script = format!(
        "n=0; for pid in {}; do nsenter --net=/proc/$pid/ns/net busybox ping -q -c 1 10.0.$n.2 >/dev/null
         nsenter --net=/proc/$pid/ns/net busybox ping -i 0.2 -c 50 10.0.$n.2 >/tmp/ping.$n &
         n=$((n + 1)); done; wait; cat /tmp/ping.*",
        namespaces.join(" ")
    );

    let mut table = Table::new([
        format!("Ping on {count} links"),
        "Median".into(),
        "99th percentile".into(),
        "Lost".into(),
    ]);
    for delay in [None, Some("--delay=10ms")] {
        for n in (0..count).filter(|_| delay.is_some()) {
            lab.ok(&["impair", "set", &format!("{}:right", name(n)), delay.unwrap_or_default()]);
        }

        let mut times = times_ms(&lab.sh(&script));
        times.sort_by(f64::total_cmp);
        let at = |q: f64| quantile(&times, q).map_or_else(String::new, |ms| format!("{ms:.2} ms"));
        let lost = (count * 50) as usize - times.len();
        table.push([delay.map_or("no delay", |_| "delay 10 ms").into(), at(0.5), at(0.99), lost.to_string()]);
    }

    Ok(table)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn medians_have_tolerances() {
        assert!(Asked::DelayMs(10).is_met(&[10.19, 9.0, 11.0]));
        assert!(!Asked::DelayMs(10).is_met(&[10.21, 9.0, 11.0]));
        assert!(Asked::RateMbit(100).is_met(&[98.1]) && !Asked::RateMbit(100).is_met(&[97.9]));
    }

    #[test]
    fn times_of_pings_are_read() {
        let output = "64 bytes from 192.0.2.2: seq=0 ttl=64 time=10.377 ms\n64 bytes from 192.0.2.2: seq=1 ttl=64 time=9.1 ms\n";
        assert_eq!(times_ms(output), [10.377, 9.1]);
    }
}
