//! Measures the rates that an emulated link reaches and how evenly its packets arrive, in turn with htb on a veth pair.

use std::io::IoSliceMut;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use anyhow::Context;
use nix::sys::socket::{
    AddressFamily, ControlMessageOwned, MsgFlags, SockFlag, SockProtocol, SockType, recvmsg, setsockopt,
    socket, sockopt,
};
use nix::sys::time::{TimeSpec, TimeVal};
use vswitch_tests::Lab;
use vswitch_tests::netns::inside;

use super::validation::{FRAME_BYTES, SEGMENT_BYTES, bytes_per_s};
use super::{median, shown};
use crate::report::publish;
use crate::report::table::Table;

const RATES_MBIT: [u32; 7] = [100, 500, 1_000, 1_500, 2_500, 4_000, 6_000];

/// Share of a rate that TCP must reach, without a warning, for the emulation to count as faithful.
const FAITHFUL: f64 = 0.98;

const TIMING_RATES_MBIT: [u32; 2] = [100, 300];

/// Number of consecutive packets whose arrival times are compared with one ideal line. It exceeds a burst of htb.
const TIMING_PACKETS: usize = 50;

/// Creates a veth pair without offloads between the namespaces `n1` and `n2`.
const VETH_PAIR: &str = "
ip netns add n1; ip netns add n2
ip link add eth0 netns n1 type veth peer eth0 netns n2
for n in 1 2; do
    ip netns exec n$n ethtool -K eth0 tx off >/dev/null
    ip -n n$n address add 10.0.0.$n/24 dev eth0
    ip -n n$n link set eth0 up
done
";

#[derive(Clone, Copy)]
enum Shaper {
    /// vswitch, on this interface.
    Vswitch(&'static str),
    /// htb, with a burst size and the maximum number of segments in a frame.
    Htb { burst: &'static str, segments: u32 },
}

/// The rounds of one case at one rate.
#[derive(Default)]
struct Samples {
    shares: Vec<f64>,
    warnings: usize,
}

impl Samples {
    fn has_warned(&self) -> bool {
        2 * self.warnings >= self.shares.len()
    }

    fn is_faithful(&self) -> bool {
        !self.has_warned() && median(&self.shares).is_ok_and(|share| share >= FAITHFUL)
    }

    fn cell(&self) -> String {
        shown(&self.shares) + if self.has_warned() { ", warned" } else { "" }
    }
}

struct Case<'a> {
    lab: &'a Lab,
    title: &'static str,
    shaper: Shaper,
    ends: [PathBuf; 2],
}

impl Case<'_> {
    /// Runs one TCP stream at a rate, and returns the share of the rate that it reaches.
    fn share(&self, mbit: u32) -> anyhow::Result<f64> {
        match self.shaper {
            Shaper::Vswitch(interface) => self.lab.ok(&["impair", "set", interface, &format!("--rate={mbit}mbit")]),
            Shaper::Htb { burst, segments } => self.lab.sh(&format!(
                "tc -n n1 qdisc delete dev eth0 root 2>/dev/null || true
                 ip -n n1 link set eth0 gso_max_segs {segments}
                 tc -n n1 qdisc add dev eth0 root handle 1: htb default 1
                 tc -n n1 class add dev eth0 parent 1: classid 1:1 htb rate {mbit}mbit burst {burst} cburst {burst} quantum 1514"
            )),
        };

        let bytes =
            bytes_per_s(&self.ends, 0, "cubic", [Duration::from_millis(500), Duration::from_secs(1)])?;
        Ok(bytes * FRAME_BYTES / SEGMENT_BYTES * 8.0 / (f64::from(mbit) * 1e6))
    }

    /// Removes vswitch's impairment, and returns its warning, if it had one.
    fn take_warning(&self) -> Option<String> {
        let Shaper::Vswitch(interface) = self.shaper else { return None };
        let warning = self.lab.ctl(&["impair", "ls", "--format={{.warning}}"]).stdout;
        self.lab.ok(&["impair", "rm", interface]);
        Some(warning.trim().to_owned()).filter(|warning| !warning.is_empty())
    }

    /// Returns the median spread of arrival times around those of an ideal line, in microseconds.
    fn spread_us(&self, mbit: u32) -> anyhow::Result<f64> {
        let (share, arrivals) = thread::scope(|scope| {
            let stream = scope.spawn(|| self.share(mbit));
            let arrivals = arrivals(&self.ends[1]);
            (stream.join(), arrivals)
        });
        share.ok().context("the stream panicked")??;
        self.take_warning();

        let packet_us = FRAME_BYTES * 8.0 / f64::from(mbit);
        median(
            &arrivals?
                .as_chunks::<TIMING_PACKETS>()
                .0
                .iter()
                .map(|times| spread_us(times, packet_us))
                .collect::<Vec<f64>>(),
        )
    }
}

/// Returns the kernel's timestamps of the full-size TCP segments that arrive in a namespace, until none has come for a while.
fn arrivals(netns: &Path) -> anyhow::Result<Vec<Duration>> {
    let open = || socket(AddressFamily::Inet, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::Tcp);
    let socket = inside(netns, open)?;
    setsockopt(&socket, sockopt::ReceiveTimestampns, &true)?;
    setsockopt(&socket, sockopt::RcvBuf, &(16 << 20))?;
    setsockopt(&socket, sockopt::ReceiveTimeout, &TimeVal::new(1, 0))?;

    let mut times = Vec::new();
    let mut control = nix::cmsg_space!(TimeSpec);
    while let Ok(message) = recvmsg::<()>(
        socket.as_raw_fd(),
        &mut [IoSliceMut::new(&mut [0])],
        Some(&mut control),
        MsgFlags::MSG_TRUNC,
    ) {
        if let Some(ControlMessageOwned::ScmTimestampns(time)) = message.cmsgs()?.next() {
            times.extend(std::iter::repeat_n(Duration::from(time), message.bytes / SEGMENT_BYTES as usize));
        }
    }
    Ok(times)
}

/// Returns the range of the differences between arrival times and those of a line that takes `packet_us` for each packet.
fn spread_us(times: &[Duration], packet_us: f64) -> f64 {
    let offsets = times
        .iter()
        .enumerate()
        .map(|(number, time)| time.saturating_sub(times[0]).as_secs_f64() * 1e6 - number as f64 * packet_us);
    offsets.clone().fold(f64::MIN, f64::max) - offsets.fold(f64::MAX, f64::min)
}

fn cases<'a>(lab: &'a Lab, lab_ends: &[PathBuf; 2]) -> [Case<'a>; 4] {
    lab.sh(VETH_PAIR);
    let veth = ["n1", "n2"].map(|name| lab.path(format!("/run/netns/{name}")));

    lab.ok(&["network", "create", "--wire", "-o", "com.docker.network.driver.mtu=1500", "wire"]);
    let wire = [("w1", "10.0.0.1/24"), ("w2", "10.0.0.2/24")].map(|(name, address)| {
        lab.run_idle(name, &["--net=wire"]);
        lab.exec_ok(name, &["ip", "address", "add", address, "dev", "eth0"]);
        lab.netns(name)
    });

    [
        ("Lab link", Shaper::Vswitch("a:eth0"), lab_ends.clone()),
        ("Ordinary wire", Shaper::Vswitch("w1:eth0"), wire),
        ("htb, bursts of 64 KB", Shaper::Htb { burst: "64k", segments: 65_535 }, veth.clone()),
        ("htb, single packets", Shaper::Htb { burst: "3000", segments: 1 }, veth),
    ]
    .map(|(title, shaper, ends)| Case { lab, title, shaper, ends })
}

/// Prints and saves both tables. Returns the share of 1 Gbit/s that the lab's link reaches.
pub(super) fn run(lab: &Lab, lab_ends: &[PathBuf; 2], rounds: usize, out: &Path) -> anyhow::Result<f64> {
    let cases = cases(lab, lab_ends);
    let new_table = |title| Table::new([title].into_iter().chain(cases.iter().map(|case| case.title)));

    // Each round has all rates. A disturbance of some seconds would otherwise affect every sample of one rate.
    let mut samples: [[Samples; 4]; RATES_MBIT.len()] = Default::default();
    for _ in 0..rounds {
        for (mbit, of_cases) in RATES_MBIT.into_iter().zip(&mut samples) {
            for (case, samples) in cases.iter().zip(of_cases) {
                samples.shares.push(case.share(mbit)?);
                if let Some(warning) = case.take_warning() {
                    eprintln!("{}, {mbit} Mbit/s: {warning}", case.title);
                    samples.warnings += 1;
                }
            }
        }
    }

    let mut table = new_table("Rate");
    for (mbit, of_cases) in RATES_MBIT.into_iter().zip(&samples) {
        table.push([format!("{mbit} Mbit/s")].into_iter().chain(of_cases.iter().map(Samples::cell)));
    }
    let highest = (0..cases.len())
        .map(|case| highest_faithful_rate(samples.each_ref().map(|of_cases| of_cases[case].is_faithful())));
    table.push(["Highest faithful rate".into()].into_iter().chain(highest));
    publish::save(&table, out, "emulated-rates")?;

    let mut table = new_table("Spread of arrival times, ms");
    for mbit in TIMING_RATES_MBIT {
        let mut spreads_ms: [Vec<f64>; 4] = Default::default();
        for (index, case) in (0..rounds).flat_map(|_| cases.iter().enumerate()) {
            spreads_ms[index].push(case.spread_us(mbit)? / 1e3);
        }
        table.push(
            [format!("{mbit} Mbit/s")].into_iter().chain(spreads_ms.iter().map(|spreads| shown(spreads))),
        );
    }
    publish::save(&table, out, "emulated-timing")?;

    let gigabit = RATES_MBIT.iter().position(|mbit| *mbit == 1_000).expect("1 Gbit/s is one of the rates");
    median(&samples[gigabit][0].shares)
}

/// Names the highest faithful rate, and any lower rates that are not faithful.
fn highest_faithful_rate(are_faithful: [bool; RATES_MBIT.len()]) -> String {
    let Some(highest) = are_faithful.iter().rposition(|is_faithful| *is_faithful) else {
        return "none".into();
    };
    let exceptions = (0..highest).filter(|at| !are_faithful[*at]).map(|at| RATES_MBIT[at].to_string());
    let exceptions = Vec::from_iter(exceptions);

    if exceptions.is_empty() {
        return format!("{} Mbit/s", RATES_MBIT[highest]);
    }
    let verb = if exceptions.len() == 1 { "was" } else { "were" };
    format!("{} Mbit/s ({} Mbit/s {verb} not faithful)", RATES_MBIT[highest], exceptions.join(" and "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_highest_faithful_rate_names_lower_rates_that_are_not_faithful() {
        let of = |marks: &[u8; 7]| highest_faithful_rate(marks.map(|mark| mark == b'y'));
        assert_eq!(of(b"yyyy---"), "1500 Mbit/s");
        assert_eq!(of(b"-y-y---"), "1500 Mbit/s (100 and 1000 Mbit/s were not faithful)");
        assert_eq!(of(b"-yyy---"), "1500 Mbit/s (100 Mbit/s was not faithful)");
        assert_eq!(of(b"-------"), "none");
    }

    #[test]
    fn a_burst_has_a_spread_and_an_even_line_has_none() {
        let spread = |times: [u64; 4]| spread_us(&times.map(Duration::from_micros), 100.0).round() as u64;
        assert_eq!([[7, 107, 207, 307], [7, 127, 207, 307], [7, 7, 7, 7]].map(spread), [0, 20, 300]);
    }
}
