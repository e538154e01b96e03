//! An emulated internet link with delay, a rate, a drop-tail queue, random loss and an MTU, for kernels without netem.
//!
//! A thread carries frames between two TAPs. It shares no code with vswitch's own impairments, so it can serve as the
//! reference in comparisons with other tunnels.

use std::collections::VecDeque;
use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, ppoll};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use vswitch_sys::netns::NetNs;
use vswitch_sys::{lock, tun};

const ETHERNET_HEADER_BYTES: usize = 14;

/// Shortest sleep of the thread, so that a busy link works in batches.
const TICK: Duration = Duration::from_micros(500);

/// Longest sleep of the thread, after which it notices that the link was dropped.
const IDLE_SLEEP: Duration = Duration::from_millis(100);

/// Properties of one direction of a link.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Conditions {
    pub delay: Duration,
    /// Rate of IP packets, including their headers.
    pub bits_per_s: u64,
    /// Longest time that a packet waits for the rate. Packets that would wait longer are dropped.
    pub queue: Duration,
    /// Probability that a packet is lost.
    pub loss: f64,
    /// Determines which packets are lost, counted from the time at which the conditions were set.
    pub seed: u64,
    /// Larger IP packets vanish without an ICMP error.
    pub mtu: usize,
}

impl Conditions {
    /// Returns one direction of a link without loss, whose queue is as long as its round trip.
    pub fn new(megabits_per_s: f64, round_trip_ms: u64) -> Conditions {
        let round_trip = Duration::from_millis(round_trip_ms);
        let bits_per_s = (megabits_per_s * 1e6) as u64;
        Conditions { delay: round_trip / 2, bits_per_s, queue: round_trip, loss: 0.0, seed: 0, mtu: 1500 }
    }
}

/// Counters of one direction of a link.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counters {
    /// Number of packets offered to the link, including dropped ones.
    pub packets: u64,
    /// Total size of those packets, without Ethernet headers.
    pub bytes: u64,
    /// Number of packets dropped because the queue was full.
    pub overflowed: u64,
    /// Number of packets lost at random or because of their size.
    pub lost: u64,
}

/// A link between two TAPs. Dropping it removes both. Pairs of values list the upstream direction first, which leads from the
/// near TAP to the far one.
pub struct InternetLink {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

struct Shared {
    directions: Mutex<[Direction; 2]>,
    is_stopped: AtomicBool,
}

impl InternetLink {
    /// Creates both TAPs in `ns`. The caller sets them up, and may move them to other namespaces.
    ///
    /// # Errors
    /// Fails if a TAP cannot be created.
    pub fn new(ns: &NetNs, near: &str, far: &str, conditions: Conditions) -> io::Result<InternetLink> {
        let taps = ns.run(|| io::Result::Ok([open_tap(near)?, open_tap(far)?]))??;
        let directions = Mutex::new([Direction::new(conditions), Direction::new(conditions)]);
        let shared = Arc::new(Shared { directions, is_stopped: AtomicBool::new(false) });
        let carried = Arc::clone(&shared);
        Ok(InternetLink { shared, thread: Some(thread::spawn(move || carry(&taps, &carried))) })
    }

    /// Changes the conditions. Packets that are already on their way are not affected.
    pub fn set(&self, upstream: Conditions, downstream: Conditions) {
        for (direction, conditions) in lock(&self.shared.directions).iter_mut().zip([upstream, downstream]) {
            (direction.conditions, direction.random) = (conditions, StdRng::seed_from_u64(conditions.seed));
        }
    }

    pub fn counters(&self) -> [Counters; 2] {
        lock(&self.shared.directions).each_ref().map(|direction| direction.counters)
    }
}

impl Drop for InternetLink {
    fn drop(&mut self) {
        self.shared.is_stopped.store(true, Ordering::Relaxed);
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

struct Direction {
    conditions: Conditions,
    random: StdRng,
    counters: Counters,
    /// Time at which the queue will be empty.
    idle_at: Instant,
    /// Frames on their way, each with its time of arrival.
    frames: VecDeque<(Instant, Vec<u8>)>,
}

impl Direction {
    fn new(conditions: Conditions) -> Direction {
        let (random, idle_at) = (StdRng::seed_from_u64(conditions.seed), Instant::now());
        Direction { conditions, random, counters: Counters::default(), idle_at, frames: VecDeque::new() }
    }

    fn offer(&mut self, frame: &[u8], now: Instant) {
        let Conditions { delay, bits_per_s, queue, loss, mtu, .. } = self.conditions;
        let bytes = frame.len().saturating_sub(ETHERNET_HEADER_BYTES);
        self.counters.packets += 1;
        self.counters.bytes += bytes as u64;
        if bytes > mtu || self.random.random_bool(loss) {
            self.counters.lost += 1;
        } else if self.idle_at > now + queue {
            self.counters.overflowed += 1;
        } else {
            let transmission = Duration::from_nanos(bytes as u64 * 8_000_000_000 / bits_per_s);
            self.idle_at = self.idle_at.max(now) + transmission;
            self.frames.push_back((self.idle_at + delay, frame.to_vec()));
        }
    }
}

/// Opens a TAP without offloads, so that the kernel hands over frames of wire size with complete checksums.
fn open_tap(name: &str) -> io::Result<File> {
    let tap =
        OpenOptions::new().read(true).write(true).custom_flags(libc::O_NONBLOCK).open("/dev/net/tun")?;
    let mut padded = [0; tun::NAME_BYTES];
    padded[..name.len()].copy_from_slice(name.as_bytes());
    tun::set_iff(&tap, &padded, libc::IFF_TAP | libc::IFF_NO_PI)?;
    Ok(tap)
}

fn carry(taps: &[File; 2], shared: &Shared) {
    let mut buffer = vec![0; 1 << 16];
    while !shared.is_stopped.load(Ordering::Relaxed) {
        let mut sleep = IDLE_SLEEP;
        for (index, direction) in lock(&shared.directions).iter_mut().enumerate() {
            let (mut from, mut to, now) = (&taps[index], &taps[1 - index], Instant::now());
            for _ in 0..1024 {
                match from.read(&mut buffer) {
                    Ok(bytes) => direction.offer(&buffer[..bytes], now),
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                    // The TAP was deleted along with its namespace.
                    Err(_) => return,
                }
            }
            while let Some((arrival, frame)) = direction.frames.front() {
                if *arrival > now {
                    sleep = sleep.min(*arrival - now);
                    break;
                }
                // A TAP that is down refuses frames, like an unplugged cable.
                let _ = to.write(frame);
                direction.frames.pop_front();
            }
        }
        if sleep < TICK {
            thread::sleep(TICK);
        } else {
            let mut watched = taps.each_ref().map(|tap| PollFd::new(tap.as_fd(), PollFlags::POLLIN));
            let _ = ppoll(&mut watched, Some(sleep.into()), None);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_fills_the_queue_and_leaves_at_the_rate() {
        // At 12 Mbit/s, a full packet takes 1 ms.
        let mut direction = Direction::new(Conditions::new(12.0, 20));
        let now = Instant::now();
        (0..30).for_each(|_| direction.offer(&[0; 1514], now));
        direction.offer(&[0; 1515], now);
        let arrivals: Vec<u128> = direction.frames.iter().map(|(at, _)| (*at - now).as_millis()).collect();
        assert_eq!(arrivals, Vec::from_iter(11..=31));
        assert_eq!(direction.counters, Counters { packets: 31, bytes: 46_501, overflowed: 9, lost: 1 });
    }
}
