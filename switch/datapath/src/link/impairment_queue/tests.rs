use proptest::prelude::*;
use vswitch_proto::id::FileDigest;
use vswitch_proto::wire::ethernet;

use super::*;
use model::Model;

mod model;

const MS: Duration = Duration::from_millis(1);

/// Builds an IPv6 frame of the given length, which ends with three copies of `number`.
fn frame(number: usize, bytes: usize, supports_ecn: bool) -> Vec<u8> {
    let mut raw = vec![0; vnet_hdr::HEADER_BYTES + bytes.max(ethernet::HEADER_BYTES + 40)];
    raw[vnet_hdr::HEADER_BYTES + 12..][..4].copy_from_slice(&[0x86, 0xdd, 0x60, u8::from(supports_ecn) << 5]);
    let end = raw.len();
    raw[end - 12..].copy_from_slice(&(number as u32).to_le_bytes().repeat(3));
    raw
}

/// Reads a frame's number, even if one bit is corrupt.
fn number_of(raw: &[u8]) -> usize {
    let [a, b, c] =
        [12, 8, 4].map(|back| u32::from_le_bytes(raw[raw.len() - back..][..4].try_into().unwrap()));
    (a & b | a & c | b & c) as usize
}

/// Builds an impairment from the words of a schedule's line.
fn settings(words: &str) -> Impairment {
    let mut impairment = Impairment { seed: 7, ..Impairment::default() };
    let words: Vec<&str> = words.split_whitespace().collect();
    words.chunks(2).for_each(|pair| impairment.set(pair[0], pair[1]).unwrap());
    impairment
}

/// A queue with a caller that is always on time.
struct Link {
    queue: ImpairmentQueue,
    memory: FrameMemory,
    start: Instant,
    now: Instant,
    sent: usize,
    /// The forwarded frames, each with its time since the start.
    received: Vec<(Duration, Vec<u8>)>,
}

impl Link {
    fn new(impairment: Impairment) -> Link {
        let start = Instant::now();
        let queue = ImpairmentQueue::new(Emulation::constant(impairment, start), start);
        Link { queue, memory: FrameMemory::new(1 << 30), start, now: start, sent: 0, received: Vec::new() }
    }

    fn set(&mut self, impairment: Impairment) {
        self.queue.set(Emulation::constant(impairment, self.now), self.now);
    }

    fn send(&mut self, count: usize, bytes: usize, gap: Duration) {
        for _ in 0..count {
            let _ = self.queue.take(&frame(self.sent, bytes, false), self.now, &mut self.memory);
            self.sent += 1;
            self.wait(gap);
        }
    }

    fn wait(&mut self, time: Duration) {
        let end = self.now + time;
        while let Some(deadline) = self.queue.deadline().filter(|deadline| *deadline <= end) {
            self.now = self.now.max(deadline);
            let time = self.now - self.start;
            self.queue.release(self.now, &mut self.memory, |raw, outcome| {
                self.received.extend(outcome.map(|()| (time, raw.to_vec())));
            });
        }
        self.now = end;
    }

    fn numbers(&self) -> Vec<usize> {
        self.received.iter().map(|(_, raw)| number_of(raw)).collect()
    }
}

#[derive(Debug, Clone)]
enum Step {
    Send {
        count: usize,
        bytes: usize,
        supports_ecn: bool,
        gap_us: u64,
    },
    /// Time passes, and the caller either serves each deadline or is late.
    Wait {
        us: u64,
        is_on_time: bool,
    },
    Set(Box<Setting>),
}

/// A duration in milliseconds, the complete settings for that time, and whether the line is stopped.
type ScheduleStep = (u64, Impairment, bool);

#[derive(Debug, Clone)]
struct Setting {
    impairment: Impairment,
    /// The steps, and whether they repeat.
    schedule: Option<(Vec<ScheduleStep>, bool)>,
    trace_ms: Option<Vec<u64>>,
    age_ms: u64,
}

impl Setting {
    fn emulation(&self, now: Instant) -> Emulation {
        let schedule = self.schedule.as_ref().map(|(steps, repeats)| {
            let (mut text, mut ms) = (String::new(), 0);
            for (duration_ms, step, is_stopped) in steps {
                let percent = |ppm: u32| f64::from(ppm) / 1e4;
                text += &format!(
                    "{ms}ms delay {}us jitter {}us loss {} loss-burst {} corruption {} duplicate {} reorder {} rate {} limit {}",
                    step.delay_us,
                    step.jitter_us,
                    percent(step.loss_ppm),
                    step.loss_burst_milliframes / 1000,
                    percent(step.corruption_ppm),
                    percent(step.duplicate_ppm),
                    percent(step.reorder_ppm),
                    step.bits_per_s,
                    step.limit_frames,
                );
                text += &match step.queue_frames {
                    0 => format!(" queue {}b", step.queue_bytes),
                    frames => format!(" queue {frames}"),
                };
                text += if *is_stopped { " rate 0.0mbit\n" } else { "\n" };
                ms += duration_ms;
            }
            text += &if *repeats { format!("{ms}ms repeat") } else { String::new() };
            let initial = Impairment { schedule: Some(FileDigest([0; 32])), ..self.impairment };
            Arc::new(Schedule::parse(text.as_bytes(), &initial).unwrap())
        });
        let lines = |times: &Vec<u64>| times.iter().map(|ms| format!("{ms}\n")).collect::<String>();
        let trace =
            self.trace_ms.as_ref().map(|times| Arc::new(Trace::parse(lines(times).as_bytes()).unwrap()));
        Emulation {
            impairment: self.impairment,
            schedule,
            trace,
            start: now - Duration::from_millis(self.age_ms),
        }
    }
}

prop_compose! {
    fn impairments()(
        (delay_us, jitter_percent, jitter_reorders) in (prop_oneof![Just(0), 0..60_000_u64], prop_oneof![Just(0), 0..=100_u64], any::<bool>()),
        percents in prop::array::uniform4(prop_oneof![3 => Just(0), 3 => 0..=50_u32, 1 => Just(100)]),
        burst in prop_oneof![Just(0), 1..9_u32],
        bits_per_s in prop_oneof![1 => Just(0), 4 => 100_000..20_000_000_u64, 1 => 1_000..1_000_000_000_000_u64],
        limit_frames in prop_oneof![2 => Just(0), 1 => 1..60_u32],
        (queue_frames, queue_bytes) in prop_oneof![2 => Just((0, 0)), 1 => (1..60_u32, Just(0)), 1 => (Just(0), 1..60_000_u32)],
        codel in prop::option::of((100..6_000_u64, 1_000..30_000_u64)),
        seed: u64,
    ) -> Impairment {
        let [loss_ppm, corruption_ppm, duplicate_ppm, reorder_ppm] = percents.map(|percent| percent * 10_000);
        let (codel_target_us, codel_interval_us) = codel.unwrap_or_default();
        Impairment {
            delay_us,
            jitter_us: delay_us * jitter_percent / 100,
            jitter_reorders,
            loss_ppm,
            loss_burst_milliframes: burst * 1000,
            corruption_ppm,
            duplicate_ppm,
            reorder_ppm,
            bits_per_s,
            limit_frames,
            queue_frames,
            queue_bytes,
            codel_target_us,
            codel_interval_us,
            seed,
            ..Impairment::default()
        }
    }
}

prop_compose! {
    fn any_setting()(
        mut impairment in impairments(),
        mut schedule in prop::option::weighted(0.3, (prop::collection::vec((1..30_u64, impairments(), prop::bool::weighted(0.3)), 1..4), any::<bool>())),
        mut trace_ms in prop::option::weighted(0.25, prop::collection::vec(0..25_u64, 1..20)),
        age_ms in 0..100_u64,
    ) -> Setting {
        if let Some(times) = &mut trace_ms {
            times.push(1);
            times.sort_unstable();
            impairment.bits_per_s = 0;
            schedule.iter_mut().flat_map(|(steps, _)| steps).for_each(|(_, step, _)| step.bits_per_s = 0);
        }
        Setting { impairment, schedule, trace_ms, age_ms }
    }
}

fn steps() -> impl Strategy<Value = Step> {
    let bytes = prop_oneof![Just(1514), 0..3_000_usize];
    prop_oneof![
        4 => (1..60_usize, bytes, any::<bool>(), prop_oneof![Just(0), 0..2_000_u64])
            .prop_map(|(count, bytes, supports_ecn, gap_us)| Step::Send { count, bytes, supports_ecn, gap_us }),
        3 => (0..80_000_u64, any::<bool>()).prop_map(|(us, is_on_time)| Step::Wait { us, is_on_time }),
        1 => any_setting().prop_map(|setting| Step::Set(Box::new(setting))),
    ]
}

/// Drives the queue and the model side by side.
struct Comparison {
    link: Link,
    model: Model,
    /// Number of frames that were sent or duplicated, minus those that were counted as dropped or were forwarded.
    unaccounted: i64,
}

impl Comparison {
    /// Takes all due frames from the queue. They must be those that have left the model, with the same contents.
    fn release(&mut self, is_on_time: bool) {
        let Link { queue, memory, now, .. } = &mut self.link;
        let mut released = Vec::new();
        while queue
            .release(*now, memory, |raw, outcome| released.extend(outcome.map(|()| raw.to_vec())))
            .is_some()
        {}
        self.model.run_until(*now);
        let expected = std::mem::take(&mut self.model.delivered);
        let numbers: Vec<usize> = released.iter().map(|raw| number_of(raw)).collect();
        assert_eq!(numbers, expected.iter().map(|(_, raw)| number_of(raw)).collect::<Vec<_>>());
        assert!(released.iter().eq(expected.iter().map(|(_, raw)| raw)), "the contents differ");
        assert!(!is_on_time || expected.iter().all(|(at, _)| at == now), "a deadline was too late");
        self.unaccounted -= released.len() as i64;

        let stats = queue.stats();
        let backlog = self.model.backlog();
        assert_eq!((stats.backlog_frames, stats.backlog_bytes), (backlog.len() as u64, backlog.iter().sum()));
    }

    fn wait(&mut self, time: Duration, is_on_time: bool) {
        let end = self.link.now + time;
        while let Some(deadline) =
            self.link.queue.deadline().filter(|deadline| is_on_time && *deadline <= end)
        {
            self.link.now = self.link.now.max(deadline);
            self.release(true);
        }
        self.link.now = end;
        self.release(is_on_time);
    }

    /// Ends a round of the experiment, and compares its counters.
    fn count(&mut self) {
        let counts = |stats: ImpairmentStats| {
            [
                stats.frames,
                stats.duplicated,
                stats.lost,
                stats.overflowed,
                stats.codel_dropped,
                stats.codel_marked,
                stats.corrupted,
            ]
        };
        let found = counts(self.link.queue.stats());
        assert_eq!(found, counts(self.model.stats));
        self.unaccounted += (found[0] + found[1]) as i64 - (found[2] + found[3] + found[4]) as i64;
    }

    fn step(&mut self, step: Step) {
        match step {
            Step::Send { count, bytes, supports_ecn, gap_us } => {
                for _ in 0..count {
                    let Link { queue, memory, now, sent, .. } = &mut self.link;
                    let raw = frame(*sent, bytes, supports_ecn);
                    *sent += 1;
                    assert_eq!(queue.take(&raw, *now, memory), self.model.take(&raw, *now));
                    self.wait(Duration::from_micros(gap_us), true);
                }
            }
            Step::Wait { us, is_on_time } => self.wait(Duration::from_micros(us), is_on_time),
            Step::Set(setting) => {
                self.count();
                self.link.queue.set(setting.emulation(self.link.now), self.link.now);
                self.model.set(*setting, self.link.now);
                self.release(true);
            }
        }
    }
}

proptest! {
    #[test]
    fn every_frame_is_released_on_time_or_counted(first in any_setting(), steps in prop::collection::vec(steps(), 1..30)) {
        let link = Link::new(Impairment::default());
        let mut comparison = Comparison { model: Model::new(link.now), link, unaccounted: 0 };
        let none = Setting { impairment: Impairment::default(), schedule: None, trace_ms: None, age_ms: 0 };
        for step in [Step::Set(Box::new(first))].into_iter().chain(steps).chain([Step::Set(Box::new(none))]) {
            comparison.step(step);
        }
        comparison.count();
        prop_assert_eq!((comparison.unaccounted, comparison.link.queue.deadline()), (0, None));
        prop_assert!(comparison.link.queue.store.is_empty());
    }

    /// The gaps give anything from light traffic to a saturated link.
    #[test]
    fn the_figures_are_those_that_the_receiver_measures(
        setting in any_setting(),
        bytes in 60..1_515_usize,
        gap_us in prop_oneof![0..100_u64, 100..2_000_u64],
    ) {
        const FRAMES: usize = 200;
        let gap = Duration::from_micros(gap_us);
        let mut link = Link::new(Impairment::default());
        link.queue.set(setting.emulation(link.now), link.now);
        link.send(FRAMES, bytes, gap);
        link.wait(200 * MS);
        link.queue.advance(link.now);
        link.wait(Duration::ZERO);

        let stats = link.queue.stats();
        let received = &link.received;
        let dropped = stats.lost + stats.overflowed + stats.codel_dropped;
        let held = stats.backlog_frames + link.queue.delayed.len() as u64;
        prop_assert_eq!((stats.frames, stats.released), (FRAMES as u64, received.len() as u64));
        prop_assert_eq!(stats.frames + stats.duplicated, stats.released + dropped + held);

        let latency: Duration = received.iter().map(|(at, raw)| *at - gap * number_of(raw) as u32).sum();
        prop_assert_eq!(Duration::from_nanos(stats.queuing_ns + stats.delay_ns), latency);

        let corrupted = received.iter().filter(|(_, raw)| *raw != frame(number_of(raw), bytes, false)).count() as u64;
        prop_assert!((corrupted..=corrupted + stats.codel_dropped + held).contains(&stats.corrupted));

        if let [(first, _), .., (last, _)] = &received[..] {
            let bits = (8 * bytes * (received.len() - 1)) as u128;
            let rate = (bits * 1_000_000_000).checked_div((*last - *first).as_nanos());
            prop_assert_eq!(stats.bits_per_s().map(u128::from), rate);
        }
    }
}

#[test]
fn a_pause_in_the_traffic_does_not_lower_the_rate() {
    let mut link = Link::new(settings("rate 8mbit"));
    for _ in 0..3 {
        link.send(50, 1_000, Duration::ZERO);
        link.wait(1_000 * MS);
    }
    assert_eq!(link.queue.stats().bits_per_s(), Some(8_000_000));
}

#[test]
fn a_short_queue_carries_the_rate_where_a_short_limit_does_not() {
    for (words, kbit, cap) in
        [("delay 30ms queue 6", 12_100..12_120, None), ("delay 30ms limit 6", 2_300..2_400, Some(2_422_400))]
    {
        let setting =
            Setting { impairment: settings(words), schedule: None, trace_ms: Some(vec![1]), age_ms: 0 };
        let mut link = Link::new(Impairment::default());
        let emulation = setting.emulation(link.now);
        assert_eq!(emulation.capped_rate(1500).map(|(_, cap)| cap), cap);

        link.queue.set(emulation, link.now);
        link.send(10_000, 1_514, Duration::from_micros(850));
        let found = link.queue.stats().bits_per_s().unwrap() / 1000;
        assert!(kbit.contains(&found), "{words}: {found}");
    }
}

#[test]
fn random_impairments_have_their_rates() {
    let run = |words: &str| {
        let mut link = Link::new(settings(words));
        link.send(50_000, 60, MS);
        link.wait(100 * MS);
        link
    };
    let is_near = |found: f64, expected: f64| (found / expected - 1.0).abs() < 0.1;
    for (words, lost, mean_burst) in [
        ("loss 2%", 1_000.0, 1.02),
        ("loss 10% loss-burst 4", 5_000.0, 4.0),
        ("loss 30% loss-burst 1", 15_000.0, 1.0),
    ] {
        let link = run(words);
        let bursts = link.numbers().windows(2).filter(|pair| pair[1] > pair[0] + 1).count();
        let found = link.queue.stats().lost as f64;
        assert!(
            is_near(found, lost) && is_near(found / bursts as f64, mean_burst),
            "{words}: {found} in {bursts}"
        );
    }
    let link = run("duplicate 5% corruption 10%");
    let ImpairmentStats { duplicated, corrupted, .. } = link.queue.stats();
    assert!(
        is_near(duplicated as f64, 2_500.0) && is_near(corrupted as f64, 5_250.0),
        "{duplicated} {corrupted}"
    );
    let flipped = |raw: &Vec<u8>| {
        raw.iter().zip(frame(number_of(raw), 60, false)).map(|(a, b)| (a ^ b).count_ones()).sum::<u32>()
    };
    assert_eq!(link.received.iter().map(|(_, raw)| u64::from(flipped(raw))).sum::<u64>(), corrupted);

    let link = run("delay 10ms reorder 25%");
    let at_once = link.received.iter().filter(|(at, raw)| *at == MS * number_of(raw) as u32).count();
    assert!(is_near(at_once as f64, 12_500.0), "{at_once}");
}

#[test]
fn a_seed_loses_the_frames_that_it_lost_in_earlier_versions() {
    let mut link =
        Link::new(Impairment { seed: 42, ..settings("loss 20% duplicate 50% delay 1ms jitter 1ms") });
    link.send(30, 60, 2 * MS);
    let lost: Vec<usize> = (0..30).filter(|number| !link.numbers().contains(number)).collect();
    assert_eq!(lost, [1, 4, 6, 9, 13, 18, 19, 20, 23]);
}

#[test]
fn jitter_keeps_its_mean_only_if_it_may_reorder() {
    for (jitter_reorders, mean_ms) in [(false, 73..77), (true, 49..51)] {
        let mut link = Link::new(Impairment { jitter_reorders, ..settings("delay 50ms jitter 40ms") });
        link.send(5_000, 100, 2 * MS);
        let found = link.queue.stats().mean_delay_us().unwrap() / 1000;
        assert!(mean_ms.contains(&found) && link.numbers().is_sorted() != jitter_reorders, "{found}");
    }
}

#[test]
fn new_settings_act_on_the_frames_that_are_waiting() {
    for old in ["rate 100kbit", "rate 1kbit", "delay 60s"] {
        let mut link = Link::new(settings(old));
        link.send(100, 1_500, Duration::ZERO);
        link.set(settings("rate 100mbit delay 1ms"));
        link.send(10, 1_500, MS);
        link.wait(MS);
        let stats = link.queue.stats();
        assert_eq!((stats.frames, stats.released, link.queue.deadline()), (10, 10, None), "{old}");
        assert!(link.numbers().is_sorted() && link.received.len() > 50, "{old}");
    }
    let mut link = Link::new(settings("rate 100mbit"));
    link.send(400, 1_500, Duration::ZERO);
    link.set(settings("rate 1mbit"));
    link.wait(600 * MS);
    assert_eq!((link.received.len(), link.queue.stats().overflowed), (45, 355), "64 KiB are left");
}

#[test]
fn a_frame_takes_its_full_time_if_an_outage_without_a_rate_interrupts_it() {
    let steps = vec![(10, settings(""), true), (10, settings("rate 1mbit"), false)];
    let schedule = Some((steps, true));
    let setting = Setting { impairment: settings(""), schedule, trace_ms: None, age_ms: 0 };
    let mut link = Link::new(Impairment::default());
    link.queue.set(setting.emulation(link.now), link.now);

    // Each frame takes 8 ms, and the line works for the second half of every 20 ms.
    link.send(4, 1_000, Duration::ZERO);
    link.wait(100 * MS);

    let times: Vec<Duration> = link.received.iter().map(|(time, _)| *time).collect();
    assert_eq!(times, [18, 36, 54, 72].map(Duration::from_millis));
}

#[test]
fn a_limit_replaces_the_default_queue() {
    for (words, expected) in [
        ("rate 1mbit limit 5", 5),
        ("rate 1mbit limit 900", 900),
        ("delay 1ms limit 7", 7),
        ("limit 7", 1_000),
    ] {
        let mut link = Link::new(settings(words));
        link.send(1_000, 1_500, Duration::ZERO);
        link.wait(Duration::from_secs(60));
        assert_eq!(link.received.len(), expected, "{words}");
    }
}

#[test]
fn a_delay_does_not_limit_the_throughput() {
    let mut link = Link::new(settings("delay 5ms"));
    // 10 Gbit/s: more than 4,000 frames are in flight.
    link.send(20_000, 1_514, Duration::from_nanos(1_211));
    assert_eq!(link.queue.stats().overflowed, 0);
}

#[test]
fn codel_drops_at_the_times_of_its_control_law() {
    let mut impairment = settings("rate 8mbit");
    impairment.use_codel(None, None);
    let mut link = Link::new(impairment);
    // Each frame takes one millisecond, so the sixth is the first that has waited for the target.
    link.send(900, 1_000, Duration::ZERO);
    link.wait(400 * MS);
    let pairs = link.received.windows(2).filter(|pair| number_of(&pair[1].1) > number_of(&pair[0].1) + 1);
    let drops_ms: Vec<u128> = pairs.map(|pair| pair[0].0.as_millis()).collect();
    // The gaps are 100 ms divided by the square roots of 1, 2, 3 and 4.
    assert_eq!(drops_ms, [105, 205, 276, 334, 384]);
}

#[test]
fn frames_with_a_partial_checksum_are_not_corrupted() {
    let corrupt = |raw: &mut [u8]| Chance::of_frame(1, 0).corrupt(&settings("corruption 100%"), raw);
    let mut raw = frame(0, 100, false);
    raw[0] = vnet_hdr::F_NEEDS_CSUM;
    assert!(!corrupt(&mut raw) && !corrupt(&mut [0; vnet_hdr::HEADER_BYTES + 14]));
    raw[0] = vnet_hdr::F_DATA_VALID;
    assert!(corrupt(&mut raw) && raw[0] == 0);
}

#[test]
fn frames_count_as_late_if_the_caller_falls_behind() {
    let mut link = Link::new(settings("delay 10ms"));
    link.send(5, 100, MS);
    link.now += 20 * MS;
    link.wait(MS);
    let ImpairmentStats { late, late_ns, late_max_ns, .. } = link.queue.stats();
    assert_eq!((late, late_ns, late_max_ns), (5, 65_000_000, 15_000_000));
    link.queue.set_behind_since(Some(link.now));
    link.send(10, 100, MS);
    link.queue.set_behind_since(None);
    link.send(10, 100, 10 * MS);
    assert_eq!(link.queue.stats().late, 5 + 7);
}
