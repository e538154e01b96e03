//! Compares TCP on impaired wires with published models, checks that a trace is followed, and finds the highest rate that this
//! machine emulates faithfully. The daemon has no privileges, and the wires are those of a lab, with an MTU of 1500.

use std::fs;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream, UdpSocket};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, ensure};
use nix::sys::socket::{setsockopt, sockopt};
use vswitch_proto::api::Impaired;
use vswitch_tests::netns::inside;
use vswitch_tests::{Host, Lab};

use super::{median, rates, shown};
use crate::report::publish;
use crate::report::table::Table;

/// TCP payload and total size of a full frame.
pub(super) const SEGMENT_BYTES: f64 = 1448.0;
pub(super) const FRAME_BYTES: f64 = 1514.0;

/// A TCP flow whose mean window a model predicts.
struct Flow {
    title: &'static str,
    algorithm: &'static str,
    round_trip_ms: u32,
    /// One packet in this many is lost.
    loss_period: u32,
    /// vswitch loses packets at random, so periodic losses come from an nftables rule at the receiver.
    is_periodic: bool,
}

const FLOWS: [Flow; 4] = [
    Flow {
        title: "Reno, 1% random loss, 40 ms",
        algorithm: "reno",
        round_trip_ms: 40,
        loss_period: 100,
        is_periodic: false,
    },
    Flow {
        title: "Reno, 0.1% random loss, 20 ms",
        algorithm: "reno",
        round_trip_ms: 20,
        loss_period: 1_000,
        is_periodic: false,
    },
    Flow {
        title: "CUBIC, 0.01% periodic loss, 100 ms",
        algorithm: "cubic",
        round_trip_ms: 100,
        loss_period: 10_000,
        is_periodic: true,
    },
    Flow {
        title: "CUBIC, 0.01% random loss, 100 ms",
        algorithm: "cubic",
        round_trip_ms: 100,
        loss_period: 10_000,
        is_periodic: false,
    },
];

/// The packet with which periodic losses begin. It ends slow start at the peak of CUBIC's steady cycle, which CUBIC would otherwise
/// approach for many minutes.
const FIRST_LOSS: u32 = 190;

/// Time for the flows to leave slow start behind, and time for which they are measured.
const FLOW_TIMES: [Duration; 2] = [Duration::from_secs(20), Duration::from_secs(60)];

/// The packets per millisecond in each second of the trace.
const TRACE: [usize; 8] = [1, 4, 2, 5, 1, 3, 5, 2];

/// Two emulated paths of Pantheon (Yan et al., 2018): the mean rate in Mbit/s, the one-way delay in ms and the queue in packets.
const PANTHEON_PATHS: [(f64, u32, u32); 2] = [(12.0, 30, 6), (77.72, 51, 94)];

/// In an ordinary user's lab, this program is root. This script gives the daemon another ID, so that it runs in rootless mode.
const RUN_AS_USER: &str = r#"
mkdir -p /run/build /run/user /run/vswitch
mount --bind /mnt /run/build
printf '#!/bin/sh\nHOME=/tmp XDG_RUNTIME_DIR=/run/user exec unshare --map-user=1000 --map-group=1000 /run/build/vswitchd "$@"\n' >/run/vswitchd
chmod +x /run/vswitchd
mount --bind /run/vswitchd /mnt/vswitchd
"#;

impl Flow {
    /// Returns the mean window in segments: that of Mathis et al. (1997) for Reno, and that of RFC 9438 section 5.1 for CUBIC.
    fn predicted_window(&self) -> f64 {
        const C: f64 = 0.4;
        const BETA: f64 = 0.7;
        let period = f64::from(self.loss_period);
        match self.algorithm {
            "reno" => (1.5 * period).sqrt(),
            _ => {
                (C * (3.0 + BETA) / (4.0 * (1.0 - BETA))).powf(0.25)
                    * (self.round_trip_s() * period).powf(0.75)
            }
        }
    }

    fn round_trip_s(&self) -> f64 {
        f64::from(self.round_trip_ms) / 1e3
    }
}

/// Two nodes with many wires between them. On wire `n`, their interfaces `eth{n}` have the addresses 10.0.n.1 and 10.0.n.2.
struct Wires {
    lab: Lab,
    ends: [PathBuf; 2],
}

impl Wires {
    fn new(count: usize) -> anyhow::Result<Wires> {
        let lab = if vswitch_sys::features::is_in_user_namespace() {
            let host = Host::new();
            host.sh(RUN_AS_USER);
            Lab::with(host, &["--socket=/run/vswitch/vswitchd.sock"])
        } else {
            Lab::with_ports("rootless")
        };

        let node = |end: u8| {
            let exec: Vec<String> =
                (0..count).map(|n| format!("ip address add 10.0.{n}.{end}/24 dev eth{n}")).collect();
            format!("{{network-mode: none, exec: [{}]}}", exec.join(", "))
        };
        let links: Vec<String> =
            (0..count).map(|n| format!("{{endpoints: ['a:eth{n}', 'b:eth{n}'], mtu: 1500}}")).collect();
        let text = format!(
            "name: v\ntopology:\n  nodes: {{a: {}, b: {}}}\n  links: [{}]\n",
            node(1),
            node(2),
            links.join(", ")
        );

        fs::write(lab.path("/tmp/v.clab.yml"), text)?;
        lab.ok(&["lab", "up", "/tmp/v.clab.yml"]);
        eprintln!("without an impairment, the path of the wires is: {}", lab.port("clab-v-a").path);
        Ok(Wires { ends: ["clab-v-a", "clab-v-b"].map(|node| lab.netns(node)), lab })
    }

    fn impair(&self, wire: usize, flags: &[&str]) {
        self.lab.ok(&[&["impair", "set", &format!("a:eth{wire}")], flags].concat());
    }

    /// Returns the state of the first wire.
    fn impaired(&self) -> anyhow::Result<Impaired> {
        Ok(serde_json::from_str(
            self.lab.ok(&["impair", "ls", "--format=json"]).lines().next().unwrap_or_default(),
        )?)
    }

    /// Runs all flows at once, `rounds` times each and each on its own wire. Returns their mean windows.
    fn windows(&self, rounds: usize) -> anyhow::Result<Vec<f64>> {
        let flows: Vec<(usize, &Flow)> =
            FLOWS.iter().flat_map(|flow| vec![flow; rounds]).enumerate().collect();
        for &(wire, Flow { round_trip_ms, loss_period, is_periodic, .. }) in &flows {
            let percent = if *is_periodic { 0.0 } else { 100.0 / f64::from(*loss_period) };
            self.impair(wire, &[&format!("--delay={round_trip_ms}ms"), &format!("--loss={percent}")]);
            if *is_periodic {
                let rule = format!(
                    "iifname eth{wire} meta length 1500 numgen inc mod {loss_period} == {FIRST_LOSS} drop"
                );
                let rules = format!(
                    "add table ip v; add chain ip v in {{ type filter hook input priority 0; }}; add rule ip v in {rule}"
                );
                self.lab.exec_ok("clab-v-b", &["nft", &rules]);
            }
        }

        let window = |&(wire, flow): &(usize, &Flow)| {
            Ok(bytes_per_s(&self.ends, wire, flow.algorithm, FLOW_TIMES)? * flow.round_trip_s()
                / SEGMENT_BYTES)
        };
        thread::scope(|scope| {
            let threads: Vec<_> = flows.iter().map(|flow| scope.spawn(move || window(flow))).collect();
            threads.into_iter().map(|thread| thread.join().ok().context("a flow panicked")?).collect()
        })
    }

    /// Saturates a link that follows [`TRACE`]. Returns the delivered bytes relative to the trace, in the second that differs most.
    fn worst_second_of_trace(&self) -> anyhow::Result<f64> {
        let trace: String =
            (0..1000 * TRACE.len()).map(|ms| format!("{}\n", ms + 1).repeat(TRACE[ms / 1000])).collect();
        fs::write(self.lab.path("/tmp/trace"), trace)?;

        let sender = inside(&self.ends[0], || UdpSocket::bind("0.0.0.0:0"))?;
        let receiver = inside(&self.ends[1], || UdpSocket::bind("0.0.0.0:7"))?;
        receiver.set_read_timeout(Some(Duration::from_secs(1)))?;

        self.impair(0, &["--trace=/tmp/trace"]);
        let set_at = UNIX_EPOCH + Duration::from_millis(self.impaired()?.impairment.set_at_ms);
        let second = || SystemTime::now().duration_since(set_at).unwrap_or_default().as_secs() as usize;

        // The first second is incomplete, so it is measured when the trace repeats.
        let mut frames = [0; TRACE.len() + 1];
        thread::scope(|scope| {
            scope.spawn(|| {
                while second() <= TRACE.len() {
                    (0..12).for_each(|_| _ = sender.send_to(&[0; 1472], "10.0.0.2:7"));
                    thread::sleep(Duration::from_millis(1));
                }
            });
            while receiver.recv(&mut [0; 1472]).is_ok() {
                frames.get_mut(second()).into_iter().for_each(|frames| *frames += 1);
            }
        });

        let ratios = (1..=TRACE.len())
            .map(|second| f64::from(frames[second]) / (1000 * TRACE[second % TRACE.len()]) as f64);
        Ok(ratios.fold(
            1.0,
            |worst, ratio| if (ratio - 1.0).abs() > (worst - 1.0_f64).abs() { ratio } else { worst },
        ))
    }

    /// Sends full-size datagrams over a path of Pantheon, at a share of its rate. Returns the received rate relative to the path's, and
    /// the share of the datagrams that arrived.
    fn udp_on_path(&self, (mbit, delay_ms, queue): (f64, u32, u32), load: f64) -> anyhow::Result<(f64, f64)> {
        const TRACE_SECONDS: f64 = 3.0;
        let per_s = mbit * 1e6 / (1500.0 * 8.0);
        let opportunities = (per_s * TRACE_SECONDS).round() as u32;
        let trace: String =
            (1..=opportunities).map(|n| format!("{}\n", (f64::from(n) * 1e3 / per_s).round())).collect();
        fs::write(self.lab.path("/tmp/trace"), trace)?;

        let sender = inside(&self.ends[0], || UdpSocket::bind("0.0.0.0:0"))?;
        let receiver = inside(&self.ends[1], || UdpSocket::bind("0.0.0.0:7"))?;
        receiver.set_read_timeout(Some(Duration::from_millis(500)))?;
        setsockopt(&receiver, sockopt::RcvBuf, &(4 << 20))?;
        self.impair(
            0,
            &["--trace=/tmp/trace", &format!("--delay={delay_ms}ms"), &format!("--queue={queue}")],
        );

        let gap = Duration::from_secs_f64(1.0 / (per_s * load));
        let mut arrivals = Vec::new();
        thread::scope(|scope| {
            scope.spawn(|| {
                let mut due = Instant::now();
                for _ in 0..opportunities {
                    thread::sleep(due.saturating_duration_since(Instant::now()));
                    let _ = sender.send_to(&[0; 1472], "10.0.0.2:7");
                    // A sender that was held up must not catch up in one burst, which would exceed the rate.
                    due = (due + gap).max(Instant::now() - gap);
                }
            });
            while receiver.recv(&mut [0; 1472]).is_ok() {
                arrivals.push(Instant::now());
            }
        });

        let [first, .., last] = arrivals[..] else { anyhow::bail!("no datagrams arrived") };
        let rate = (arrivals.len() - 1) as f64 / (last - first).as_secs_f64();
        Ok((rate / per_s, arrivals.len() as f64 / f64::from(opportunities)))
    }

    /// Returns two rows for each path of Pantheon: with UDP above its rate, and below it.
    fn pantheon_rows(&self, rounds: usize) -> anyhow::Result<Vec<[String; 3]>> {
        let mut rows = Vec::new();
        for path @ (mbit, delay_ms, queue) in PANTHEON_PATHS {
            let mut rates = Vec::new();
            let mut lost_percents = Vec::new();
            for _ in 0..rounds {
                rates.push(self.udp_on_path(path, 1.2)?.0);
                lost_percents.push(100.0 * (1.0 - self.udp_on_path(path, 0.9)?.1));
            }

            let title = format!("Pantheon, {delay_ms} ms, {queue} packets");
            rows.push([format!("{title}, UDP at 120%"), format!("{mbit} Mbit/s"), shown(&rates)]);
            rows.push([
                format!("{title}, UDP at 90%"),
                "no loss".into(),
                format!("{}% lost", shown(&lost_percents)),
            ]);
        }
        Ok(rows)
    }
}

/// Returns the throughput of one TCP stream on a wire, after a time to warm up.
pub(super) fn bytes_per_s(
    ends: &[PathBuf; 2],
    wire: usize,
    algorithm: &str,
    times: [Duration; 2],
) -> anyhow::Result<f64> {
    let listener = inside(&ends[1], || TcpListener::bind(format!("10.0.{wire}.2:0")))?;
    let address = listener.local_addr()?;
    let sender = inside(&ends[0], || TcpStream::connect(address))?;
    setsockopt(&sender, sockopt::TcpCongestion, &algorithm.into())
        .with_context(|| format!("cannot select {algorithm}"))?;
    stream_bytes_per_s(sender, listener.accept()?.0, times)
}

pub(super) fn stream_bytes_per_s(
    sender: TcpStream,
    mut receiver: TcpStream,
    [warm_up, time]: [Duration; 2],
) -> anyhow::Result<f64> {
    receiver.set_read_timeout(Some(Duration::from_secs(30)))?;

    let mut buffer = vec![0; 1 << 18];
    let mut receive = |time: Duration| {
        let start = Instant::now();
        let mut bytes = 0;
        while start.elapsed() < time {
            bytes += receiver.read(&mut buffer)?;
        }
        anyhow::Ok(bytes as f64 / start.elapsed().as_secs_f64())
    };

    thread::scope(|scope| {
        scope.spawn(|| {
            let block = vec![0; 1 << 18];
            while (&sender).write_all(&block).is_ok() {}
        });

        let measured = receive(warm_up).and_then(|_| receive(time));
        sender.shutdown(Shutdown::Both)?;
        measured
    })
}

/// Takes all measurements, and prints and saves their tables.
///
/// # Errors
/// Fails if a measurement fails, a trace is missed by more than 2%, or a rate of 1 Gbit/s by more than 10%.
pub fn run(rounds: usize, out: &Path) -> anyhow::Result<()> {
    let wires = Wires::new(FLOWS.len() * rounds)?;
    eprintln!("measuring rates");
    let at_gigabit = rates::run(&wires.lab, &wires.ends, rounds, out)?;

    eprintln!("measuring a trace");
    let trace = (0..rounds).map(|_| wires.worst_second_of_trace()).collect::<anyhow::Result<Vec<f64>>>()?;
    let pantheon = wires.pantheon_rows(rounds)?;

    eprintln!("measuring TCP's windows");
    let mut table = Table::new(["Case", "Predicted", "Measured to predicted"]);
    for (flow, windows) in FLOWS.iter().zip(wires.windows(rounds)?.chunks(rounds)) {
        let ratios: Vec<f64> = windows.iter().map(|window| window / flow.predicted_window()).collect();
        table.push([flow.title.into(), format!("{:.1} segments", flow.predicted_window()), shown(&ratios)]);
    }
    table.push(["Trace, worst second".into(), "12 to 60 Mbit/s".into(), shown(&trace)]);
    pantheon.into_iter().for_each(|row| table.push(row));
    publish::save(&table, out, "validation")?;

    ensure!(
        (median(&trace)? - 1.0).abs() <= 0.02,
        "the delivered bytes differ from the trace by more than 2%"
    );
    ensure!(at_gigabit >= 0.9, "TCP reaches only {at_gigabit:.2} of a rate of 1 Gbit/s");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn predictions_match_the_table_in_rfc_9438() {
        assert_eq!(FLOWS.map(|flow| flow.predicted_window() as u32), [12, 38, 187, 187]);
    }
}
