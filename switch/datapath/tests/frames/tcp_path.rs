//! Tests the gateway's TCP sender on long paths in virtual time, against a receiver that sends selective acknowledgments.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use proptest::prelude::*;
use vswitch_datapath::gateway::tcp::segment::{ACK, SYN, SackBlocks, Segment, Seq};
use vswitch_datapath::gateway::tcp::{Action, Drained, Machine};

use crate::tcp_world::Dice;

const MSS: u32 = 1378;

/// The sequence number of the first byte. The numbers wrap around early.
const FIRST: Seq = Seq(u32::MAX - 50_000);

/// Pause between two rounds of the worker, which is the resolution of its timers.
const STEP: Duration = Duration::from_millis(2);

#[derive(Debug, Clone, Copy, Default)]
struct Path {
    /// Rate of the payload.
    megabits_per_s: u32,
    round_trip_ms: u64,
    queue_ms: u64,
    lost_per_mille: u32,
    /// Maximum additional delay of a packet, which reorders packets.
    jitter_ms: u32,
    /// Additional delay of every 50th packet.
    late_ms: u64,
    /// Whether every 20th packet arrives twice.
    duplicates: bool,
    /// Round trip of the handshake, if the path has changed since then.
    handshake: Option<Duration>,
}

#[derive(Debug, Default)]
struct Report {
    elapsed: Duration,
    sent: u32,
    dropped: u32,
}

/// A receiver that tracks offsets in the stream.
#[derive(Default)]
struct Receiver {
    next: u32,
    /// Ranges after a gap, with the most recently extended one first.
    ranges: Vec<(u32, u32)>,
}

impl Receiver {
    fn receive(&mut self, mut start: u32, mut end: u32) -> Segment {
        let mut sack = SackBlocks::default();
        if start < end
            && (end <= self.next || self.ranges.iter().any(|range| range.0 < start && end <= range.1))
        {
            sack.add((FIRST + start, FIRST + end));
        }
        self.ranges.retain(|&(other_start, other_end)| {
            let touches = other_start <= end && start <= other_end;
            if touches {
                (start, end) = (start.min(other_start), end.max(other_end));
            }
            !touches
        });
        if start <= self.next {
            self.next = self.next.max(end);
        } else {
            self.ranges.insert(0, (start, end));
        }
        self.ranges.iter().take(3).for_each(|(start, end)| sack.add((FIRST + *start, FIRST + *end)));
        Segment {
            seq: Seq(1),
            ack: FIRST + self.next,
            flags: ACK,
            window: 40_000,
            sack,
            ..Segment::default()
        }
    }
}

/// Opens a connection whose handshake takes one round trip. Returns the sender and the time at which the handshake ends.
fn open(round_trip: Duration) -> (Machine, Instant) {
    let start = Instant::now();
    let mut machine = Machine::to_container(Seq(FIRST.0 - 1), MSS as u16, start);
    machine.next(start);
    let options = Segment { mss: Some(MSS as u16), scale: Some(7), permits_sack: true, ..Segment::default() };
    machine.take(
        &Segment { ack: FIRST, flags: SYN | ACK, window: u16::MAX, ..options },
        0,
        1,
        start + round_trip,
    );
    (machine, start + round_trip)
}

/// Sends `total` bytes over a path.
fn send(path: Path, total: u32, seed: u64) -> Report {
    let round_trip = Duration::from_millis(path.round_trip_ms);
    let (mut machine, start) = open(path.handshake.unwrap_or(round_trip));
    let (mut receiver, mut report, mut dice) = (Receiver::default(), Report::default(), Dice(seed));
    // The ranges on their way, by the time at which their ACK returns.
    let mut in_flight: BTreeMap<(Instant, u32), (u32, u32)> = BTreeMap::new();
    let (mut idle_at, mut discarded) = (start, 0);
    machine.note_readable(false, false);
    while discarded < total {
        let now = start + report.elapsed;
        while let Some(entry) = in_flight.first_entry().filter(|entry| entry.key().0 <= now) {
            let (first, end) = entry.remove();
            for _ in 0..=u32::from(path.duplicates && (first / MSS).is_multiple_of(20)) {
                machine.take(&receiver.receive(first, end), 0, 1, now);
            }
        }
        if machine.deadline().is_some_and(|deadline| deadline <= now) {
            machine.expire(now);
        }
        loop {
            let (mut segment, first, bytes) = match machine.next(now) {
                Action::Wait => break,
                Action::Copy { segment, offset, bytes } => (segment, discarded + offset, bytes),
                Action::Discard(bytes) => {
                    discarded += bytes;
                    assert!(discarded <= receiver.next, "undelivered data is discarded");
                    continue;
                }
                Action::End { .. } => panic!("the connection ended: {report:?}"),
                _ => continue,
            };
            assert_eq!(segment.seq, FIRST + first);
            let end = total.min(first + bytes);
            if end == first {
                machine.drain(Drained::Empty);
                continue;
            }
            machine.copied(&mut segment, (end - first) as usize, end - first < bytes, now);
            for at in (first..end).step_by(MSS as usize) {
                report.sent += 1;
                let is_full = idle_at > now + Duration::from_millis(path.queue_ms);
                if is_full || dice.below(1000) < path.lost_per_mille {
                    report.dropped += 1;
                    continue;
                }
                idle_at = idle_at.max(now) + Duration::from_micros(8) * MSS / path.megabits_per_s;
                let late_ms = if report.sent % 50 == 0 { path.late_ms } else { 0 };
                let jitter = Duration::from_millis(u64::from(dice.below(path.jitter_ms + 1)) + late_ms);
                in_flight.insert((idle_at + round_trip + jitter, report.sent), (at, end.min(at + MSS)));
            }
        }
        report.elapsed += STEP;
        assert!(report.elapsed.as_secs() < 3600, "{report:?} {machine:?}");
    }
    report
}

#[test]
fn the_sender_fills_a_path_and_repeats_only_what_was_lost() {
    for (megabits_per_s, round_trip_ms, queue_ms) in
        [(100, 30, 30), (12, 200, 100), (30, 250, 250), (1, 40, 700)]
    {
        let path = Path { megabits_per_s, round_trip_ms, queue_ms, ..Path::default() };
        // The path needs 40 seconds for this data.
        let total = megabits_per_s * 5_000_000;
        let report = send(path, total, 1);
        assert!(report.elapsed < Duration::from_secs(43), "{path:?} {report:?}");
        assert!(report.dropped < report.sent / 50, "{path:?} {report:?}");
        assert!(report.sent - report.dropped < total / MSS + 10, "{path:?} {report:?}");
    }
}

#[test]
fn random_losses_cost_no_more_than_with_reno() {
    let path =
        Path { megabits_per_s: 50, round_trip_ms: 80, queue_ms: 80, lost_per_mille: 1, ..Path::default() };
    let report = send(path, 200_000_000, 1);
    // Reno sends 1.22 / sqrt(loss) = 38.6 segments per round trip, which takes 301 seconds.
    assert!(report.elapsed < Duration::from_secs(301), "{report:?}");
}

#[test]
fn late_packets_do_not_slow_the_sender() {
    let path = Path { megabits_per_s: 100, round_trip_ms: 200, queue_ms: 200, ..Path::default() };
    let punctual = send(path, 2_000_000, 1);
    // The first is within the initial margin. For the others, the margin must grow and the reduction must be undone.
    for (late_ms, needless_max, seconds_max) in [(40, 0, 2.2), (70, 3, 3.0), (130, 6, 3.6)] {
        let report = send(Path { late_ms, ..path }, 2_000_000, 1);
        assert!(report.sent <= punctual.sent + needless_max, "{late_ms}: {report:?} {punctual:?}");
        assert!(report.elapsed.as_secs_f64() < seconds_max, "{late_ms}: {report:?} {punctual:?}");
    }
}

#[test]
fn duplicates_do_not_undo_the_reaction_to_losses() {
    let path =
        Path { megabits_per_s: 100, round_trip_ms: 50, queue_ms: 50, lost_per_mille: 10, ..Path::default() };
    let [plain, doubled] = [false, true].map(|duplicates| send(Path { duplicates, ..path }, 10_000_000, 1));
    assert!(doubled.elapsed > plain.elapsed * 3 / 4, "{doubled:?} {plain:?}");
}

#[test]
fn the_sender_adapts_when_the_round_trip_outgrows_the_timeout() {
    for round_trip_ms in [300, 900] {
        let handshake = Some(Duration::from_micros(100));
        let path = Path { megabits_per_s: 1000, round_trip_ms, queue_ms: 100, handshake, ..Path::default() };
        let report = send(path, 3_000_000, 1);
        assert!(report.elapsed < 20 * Duration::from_millis(round_trip_ms), "{report:?}");
    }
}

#[test]
fn a_request_of_ten_segments_takes_one_round_trip() {
    let path = Path { megabits_per_s: 1000, round_trip_ms: 200, queue_ms: 100, ..Path::default() };
    assert!(send(path, 10 * MSS, 1).elapsed < Duration::from_millis(210));
}

#[test]
fn the_receive_window_follows_the_path() {
    for (round_trip_ms, expected) in [(1, 1 << 20), (250, 0xffff << 7)] {
        let round_trip = Duration::from_millis(round_trip_ms);
        let (mut machine, mut now) = open(round_trip);
        let mut window = 0;
        for _ in 0..12 {
            while let Action::Write(ack) = machine.next(now) {
                window = usize::from(ack.window) << 7;
            }
            now += round_trip;
            let data = Segment { seq: machine.position().0, ack: FIRST, flags: ACK, ..Segment::default() };
            machine.take(&data, window, 1, now);
            machine.accept(window, false);
            machine.peer_responded();
        }
        assert_eq!(window, expected);
    }
}

#[test]
fn keepalive_probes_back_off_and_do_not_count_as_activity() {
    let (mut machine, start) = open(Duration::from_millis(30));
    machine.enable_keepalive();
    let mut probes = Vec::new();
    while machine.next(start) != Action::Wait {}
    for _ in 0..7 {
        let now = machine.deadline().unwrap();
        machine.expire(now);
        assert!(matches!(machine.next(now), Action::Write(probe) if probe.seq + 1 == FIRST));
        machine.take(&Receiver::default().receive(0, 0), 0, 1, now);
        probes.push((now - start).as_secs());
    }
    assert_eq!((probes, machine.active_at()), (vec![3, 6, 12, 24, 48, 96, 156], start));
    let now = start + Duration::from_secs(600);
    machine.note_readable(true, false);
    machine.drain(Drained::End);
    machine.next(now);
    assert!(!machine.may_yield(now), "the connection has only just been half-closed");
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn all_data_arrives_over_any_path(
        seed: u64,
        (megabits_per_s, round_trip_ms, queue_ms) in (1u32..100, 0u64..400, 1u64..400),
        (lost_per_mille, jitter_ms) in (0u32..100, 0u32..30),
        total in 1u32..500_000,
    ) {
        send(Path { megabits_per_s, round_trip_ms, queue_ms, lost_per_mille, jitter_ms, ..Path::default() }, total, seed);
    }
}
