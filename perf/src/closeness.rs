//! Measures the latency of moving a cache line between CPUs, to detect unreliable samples.
//!
//! A frame passes through the CPUs of the sender, the switch and the receiver. When a hypervisor moves virtual CPUs to cores that
//! share no cache, the CPUs are *apart*. The latency then rises severalfold, and every switch loses about half of its throughput,
//! for seconds or minutes. The latency is therefore measured before and after each sample. If the CPUs moved apart during a
//! sample, the sample is repeated regardless of its value. If they are apart before a sample, the benchmark waits for a limited
//! time, then takes the sample anyway and counts it.
//!
//! On a physical machine the latency hardly changes, and no sample is repeated.

use std::hint::spin_loop;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::unistd::Pid;

use crate::results::{Apart, Samples};
use crate::stop;

/// Maximum number of neighboring CPU pairs to measure.
const PAIRS_MAX: usize = 8;
/// Number of cache line round trips per batch. Only the fastest batch is used, because other processes may interrupt a batch.
const PASSES: u32 = 128;
/// Duration of one measurement, long enough for an idle CPU to reach its full clock speed.
const LOOK: Duration = Duration::from_millis(20);
/// Timeout for both threads to be scheduled.
const TIMEOUT: Duration = Duration::from_millis(200);
/// Sentinel value that tells the replying thread to stop.
const END: u32 = u32::MAX;

/// CPUs count as apart if their latency exceeds the lowest observed latency by this factor. Typical values are 13 to 36 ns with a
/// shared cache, and 150 to 190 ns without one.
const APART: f64 = 4.0;
/// Maximum number of times that one sample is repeated.
const RETAKES: usize = 2;
/// Maximum time to wait before one sample for the CPUs to share a cache again.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// Maximum total time per run to wait for the CPUs to share a cache again.
const WAITS_MAX: Duration = Duration::from_secs(20);
const LOOK_AGAIN: Duration = Duration::from_millis(500);

/// Function that measures the latency between CPUs in nanoseconds, or returns `None` if it cannot.
type Probe = Box<dyn FnMut() -> Option<f64>>;

/// Samples of a run, with the inter-CPU latencies measured before and after each.
pub struct Taking {
    pub samples: Samples,
    probe: Probe,
    nearest_ns: f64,
    farthest_ns: f64,
    retaken: u32,
    /// Inter-CPU latency during each sample that was kept.
    kept_ns: Vec<f64>,
    waited: Duration,
}

impl Taking {
    pub fn new() -> Taking {
        let cpus = cpus();
        Taking::with(Box::new(move || farthest(&cpus)))
    }

    fn with(probe: Probe) -> Taking {
        Taking {
            samples: Samples::default(),
            probe,
            nearest_ns: f64::INFINITY,
            farthest_ns: 0.0,
            retaken: 0,
            kept_ns: Vec::new(),
            waited: Duration::ZERO,
        }
    }

    /// Summarizes the measured latencies, using the run's lowest latency as the baseline.
    pub fn apart(&self) -> Apart {
        if self.nearest_ns.is_infinite() {
            return Apart::default();
        }
        let kept = self.kept_ns.iter().filter(|&&ns| self.is_apart(ns)).count() as u32;
        Apart { near_ns: self.nearest_ns, far_ns: self.farthest_ns, retaken: self.retaken, kept }
    }

    /// Takes a sample, and repeats it (at most [`RETAKES`] times) if the CPUs moved apart meanwhile.
    pub fn take(&mut self, mut take: impl FnMut(&mut Samples) -> anyhow::Result<()>) -> anyhow::Result<()> {
        let mut retakes = 0;
        loop {
            let before = self.wait()?;
            let mut taken = Samples::default();
            take(&mut taken)?;
            let after = self.look();

            if !self.is_apart(before) && self.is_apart(after) && retakes < RETAKES {
                retakes += 1;
                self.retaken += 1;
                eprintln!("the hypervisor moved the CPUs to cores that share no cache; repeating the sample");
                continue;
            }

            self.kept_ns.push(before.max(after));
            self.samples.append(taken);
            return Ok(());
        }
    }

    /// Waits until the CPUs share a cache or the time limit is reached, and returns the last latency.
    fn wait(&mut self) -> anyhow::Result<f64> {
        let begin = Instant::now();
        let mut seen = self.look();
        while self.is_apart(seen) && begin.elapsed() < WAIT_MAX && self.waited + begin.elapsed() < WAITS_MAX {
            stop::sleep(LOOK_AGAIN)?;
            seen = self.look();
        }
        self.waited += begin.elapsed();
        Ok(seen)
    }

    /// Measures the current latency. Returns 0, which counts as a shared cache, if the measurement fails.
    fn look(&mut self) -> f64 {
        let Some(ns) = (self.probe)() else { return 0.0 };
        self.nearest_ns = self.nearest_ns.min(ns);
        self.farthest_ns = self.farthest_ns.max(ns);
        ns
    }

    fn is_apart(&self, ns: f64) -> bool {
        ns > self.nearest_ns * APART
    }
}

/// CPUs on which this process may run, at most `PAIRS_MAX + 1`.
pub fn cpus() -> Vec<usize> {
    let Ok(allowed) = sched_getaffinity(Pid::from_raw(0)) else { return Vec::new() };
    let cpus = (0..CpuSet::count()).filter(|&cpu| allowed.is_set(cpu) == Ok(true));
    cpus.take(PAIRS_MAX + 1).collect()
}

/// Highest latency among pairs of neighboring CPUs, in nanoseconds.
fn farthest(cpus: &[usize]) -> Option<f64> {
    let pairs: Option<Vec<f64>> = cpus.windows(2).map(|pair| pass_ns(pair[0], pair[1])).collect();
    pairs?.into_iter().reduce(f64::max)
}

/// Latency of a cache line from one CPU to the other, in nanoseconds.
fn pass_ns(one: usize, other: usize) -> Option<f64> {
    let line = AtomicU32::new(0);
    let deadline = Instant::now() + TIMEOUT;

    thread::scope(|scope| {
        scope.spawn(|| {
            if bind(other).is_ok() {
                answer(&line, deadline);
            }
        });
        let fastest = scope.spawn(|| {
            let fastest = bind(one).ok().and_then(|()| ask(&line, deadline));
            line.store(END, Ordering::Release);
            fastest
        });

        let fastest = fastest.join().expect("the thread does not panic")?;
        Some(fastest.as_secs_f64() * 1e9 / f64::from(PASSES * 2))
    })
}

/// Writes odd numbers to the cache line, waits for the even reply to each, and returns the duration of the fastest batch.
fn ask(line: &AtomicU32, deadline: Instant) -> Option<Duration> {
    let end = Instant::now() + LOOK;
    let mut number = 1;
    let mut fastest = Duration::MAX;
    while Instant::now() < end {
        let begin = Instant::now();
        for _ in 0..PASSES {
            line.store(number, Ordering::Release);
            see(line, deadline, |seen| seen == number + 1)?;
            number += 2;
        }
        fastest = fastest.min(begin.elapsed());
    }
    Some(fastest)
}

fn answer(line: &AtomicU32, deadline: Instant) {
    while let Some(number) = see(line, deadline, |seen| seen % 2 == 1)
        && number != END
    {
        // The other thread may have stored `END` meanwhile; it must not be overwritten.
        let _ = line.compare_exchange(number, number + 1, Ordering::AcqRel, Ordering::Relaxed);
    }
}

/// Spins until the cache line holds a number that satisfies `is_it`. Returns `None` at the deadline.
fn see(line: &AtomicU32, deadline: Instant, is_it: impl Fn(u32) -> bool) -> Option<u32> {
    let mut spins = 0u32;
    loop {
        let number = line.load(Ordering::Acquire);
        if is_it(number) {
            return Some(number);
        }
        spin_loop();
        spins = spins.wrapping_add(1);
        if spins.is_multiple_of(1024) && Instant::now() > deadline {
            return None;
        }
    }
}

/// Pins the calling thread to one CPU.
pub fn bind(cpu: usize) -> nix::Result<()> {
    let mut only = CpuSet::new();
    only.set(cpu)?;
    sched_setaffinity(Pid::from_raw(0), &only)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes one sample with the given simulated latencies, and returns the number of attempts. The last latency repeats
    /// indefinitely.
    fn taken(seen: &'static [f64]) -> (Taking, usize) {
        let mut looks = seen.iter();
        let mut last = seen[0];
        let mut taking = Taking::with(Box::new(move || {
            last = looks.next().copied().unwrap_or(last);
            Some(last)
        }));
        taking.waited = WAITS_MAX;
        let mut times = 0;
        let take = |_: &mut Samples| {
            times += 1;
            Ok(())
        };
        taking.take(take).unwrap();
        (taking, times)
    }

    #[test]
    fn a_line_takes_some_time_between_processors() {
        // On a busy machine the measurement may time out.
        if let Some(ns) = farthest(&cpus()) {
            assert!(ns > 1.0, "{ns} ns");
        }
        assert_eq!(farthest(&[0]), None);
    }

    #[test]
    fn samples_that_end_apart_are_taken_again_but_not_for_ever() {
        let (taking, times) = taken(&[30.0, 160.0, 31.0, 35.0]);
        assert_eq!((times, taking.apart()), (2, Apart { near_ns: 30.0, far_ns: 160.0, retaken: 1, kept: 0 }));
        let (taking, times) = taken(&[30.0, 160.0, 31.0, 160.0, 30.0, 160.0]);
        assert_eq!((times, taking.apart().retaken, taking.apart().kept), (3, 2, 1));
    }

    #[test]
    fn samples_that_begin_apart_are_kept_and_counted() {
        let (mut taking, times) = taken(&[160.0, 160.0, 30.0, 30.0]);
        assert_eq!((times, taking.apart().kept), (1, 0), "no lower latency was measured");
        taking.take(|_| Ok(())).unwrap();
        assert_eq!(taking.apart(), Apart { near_ns: 30.0, far_ns: 160.0, retaken: 0, kept: 1 });
        // After `WAITS_MAX` of waiting in total, later samples do not wait.
        let (taking, times) = taken(&[30.0, 160.0, 160.0, 30.0]);
        assert_eq!((times, taking.apart().retaken, taking.apart().kept), (2, 1, 1));
    }

    #[test]
    fn where_nothing_is_seen_nothing_is_said() {
        let mut taking = Taking::with(Box::new(|| None));
        taking.take(|_| Ok(())).unwrap();
        assert_eq!(taking.apart(), Apart::default());
    }
}
