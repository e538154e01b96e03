use proptest::prelude::*;

use super::*;

/// Builds a frame of the given length that contains `number`.
fn frame(number: usize, bytes: usize) -> Vec<u8> {
    let mut raw = vec![0; vnet_hdr::HEADER_BYTES + bytes.max(ethernet::HEADER_BYTES + 8)];
    let end = raw.len();
    raw[end - 8..].copy_from_slice(&(number as u64).to_le_bytes());
    raw
}

/// Sends `count` frames, one per millisecond, and returns the numbers of the lost frames.
fn lost(impairment: Impairment, count: usize) -> Vec<usize> {
    let (mut now, mut memory) = (Instant::now(), FrameMemory::new(1 << 30));
    let mut queue = ImpairmentQueue::new(impairment, now);
    let mut lost = Vec::new();
    for number in 0..count {
        now += Duration::from_millis(1);
        if queue.take(&frame(number, 100), now, &mut memory) == Err(DropReason::ImpairLoss) {
            lost.push(number);
        }
        queue.clear(&mut memory);
    }
    lost
}

/// An exact model of the simulated line. Times are in nanoseconds multiplied by the rate, which avoids rounding.
struct Line {
    bits_per_s: u128,
    free_at: u128,
}

impl Line {
    /// Returns the time in nanoseconds at which a frame finishes sending, or `None` if the backlog is too long.
    fn send(&mut self, bytes: usize, now_ns: u64) -> Option<u64> {
        if self.bits_per_s == 0 {
            return Some(now_ns);
        }
        let now = u128::from(now_ns) * self.bits_per_s;
        let wait_ns = (self.free_at / self.bits_per_s).saturating_sub(now_ns.into());
        if wait_ns > 50_000_000 && wait_ns > 8 * 65_536 * 1_000_000_000 / self.bits_per_s {
            return None;
        }
        self.free_at = self.free_at.max(now) + 8 * bytes as u128 * 1_000_000_000;
        Some((self.free_at / self.bits_per_s) as u64)
    }
}

prop_compose! {
    fn impairments()(
        delay_us in 0..100_000_u64,
        jitter in 0..=100_u64,
        loss_ppm in prop_oneof![Just(0), 0..=1_000_000_u32],
        corruption_ppm in prop_oneof![Just(0), 0..=1_000_000_u32],
        bits_per_s in prop_oneof![Just(0), 1_000..10_000_000_000_u64],
        seed: u64,
    ) -> Impairment {
        let jitter_us = delay_us * jitter / 100;
        Impairment { delay_us, jitter_us, loss_ppm, corruption_ppm, bits_per_s, seed, ..Impairment::default() }
    }
}

proptest! {
    /// Each frame is either lost according to its number, dropped because the backlog is full, or released in order and on time
    /// with at most one bit changed.
    #[test]
    fn a_queue_does_what_its_parts_do(
        impairment in impairments(),
        frames in prop::collection::vec((0..20_000_000_u64, 0..3_000_usize), 1..200),
    ) {
        let begin = Instant::now();
        let mut memory = FrameMemory::new(1 << 30);
        let mut queue = ImpairmentQueue::new(impairment, begin);
        let mut line = Line { bits_per_s: impairment.bits_per_s.into(), free_at: 0 };
        let only_loss = Impairment { loss_ppm: impairment.loss_ppm, seed: impairment.seed, ..Impairment::default() };
        let lost = lost(only_loss, frames.len());
        let (mut now_ns, mut expected) = (0, Vec::new());
        for (number, (gap_ns, bytes)) in frames.into_iter().enumerate() {
            now_ns += gap_ns;
            let raw = frame(number, bytes);
            let taken = queue.take(&raw, begin + Duration::from_nanos(now_ns), &mut memory);
            if lost.contains(&number) {
                prop_assert_eq!(taken, Err(DropReason::ImpairLoss));
                continue;
            }
            match line.send(raw.len() - vnet_hdr::HEADER_BYTES, now_ns) {
                None => prop_assert_eq!(taken, Err(DropReason::ImpairQueue)),
                Some(sent_ns) => expected.push((raw, taken.unwrap(), begin + Duration::from_nanos(sent_ns))),
            }
        }
        let (delay, jitter) =
            (Duration::from_micros(impairment.delay_us), Duration::from_micros(impairment.jitter_us));
        let (mut last, mut latest) = (begin, begin);
        for (raw, is_corrupt, sent_at) in expected {
            let held = queue.first().unwrap();
            let changed: u32 = held.raw.iter().zip(&raw).map(|(a, b)| (a ^ b).count_ones()).sum();
            prop_assert_eq!((held.raw.len(), changed, held.sent_at), (raw.len(), is_corrupt.into(), sent_at));
            prop_assert!(held.release_at >= last && held.release_at >= sent_at + delay - jitter);
            latest = latest.max(sent_at + delay + jitter);
            prop_assert!(held.release_at <= latest);
            last = held.release_at;
            queue.remove_first(&mut memory);
        }
        prop_assert_eq!(queue.first(), None);
    }

    /// The total memory of all queues is limited, and all of it can be reused.
    #[test]
    fn memory_is_bounded(frames in prop::collection::vec((0..3_usize, 0..65_000_usize), 1..300)) {
        const PIECES: usize = 10;
        let now = Instant::now();
        let mut memory = FrameMemory::new(PIECES * PIECE_BYTES);
        let delay = Impairment { delay_us: 1_000, ..Impairment::default() };
        let mut queues = [(); 3].map(|()| ImpairmentQueue::new(delay, now));
        for (number, (queue, bytes)) in frames.into_iter().enumerate() {
            let taken = queues[queue].take(&frame(number, bytes), now, &mut memory);
            let used: usize = queues.iter().map(|queue| queue.pieces.len()).sum();
            prop_assert_eq!(used + memory.left + memory.spare.len(), PIECES);
            prop_assert!(taken.is_ok() || memory.left + memory.spare.len() == 0);
            if number % 5 == 0 {
                queues[queue].remove_first(&mut memory);
            }
        }
        queues.iter_mut().for_each(|queue| queue.clear(&mut memory));
        prop_assert_eq!(memory.left + memory.spare.len(), PIECES);
        prop_assert!(memory.spare.len() <= SPARE_MAX);
    }
}

#[test]
fn as_many_frames_are_lost_as_asked_for_and_a_seed_names_them() {
    let loss = |loss_ppm, seed| lost(Impairment { loss_ppm, seed, ..Impairment::default() }, 100_000);
    for (ppm, frames) in
        [(0, 0..=0), (5_000, 430..=570), (100_000, 9_700..=10_300), (1_000_000, 100_000..=100_000)]
    {
        let count = loss(ppm, 42).len();
        assert!(frames.contains(&count), "{count} of 100,000 with {ppm} ppm");
    }
    assert_eq!(loss(100_000, 7), loss(100_000, 7));
    assert_ne!(loss(100_000, 7), loss(100_000, 8));
}

#[test]
fn one_queue_has_a_bound_of_its_own() {
    let now = Instant::now();
    let mut memory = FrameMemory::new(1 << 30);
    let delay = Impairment { delay_us: 1_000, ..Impairment::default() };
    let mut queue = ImpairmentQueue::new(delay, now);
    let held = (0..10_000).take_while(|number| queue.take(&frame(*number, 65_000), now, &mut memory).is_ok());
    assert_eq!(held.count(), 4 * PIECES_MAX);
}

#[test]
fn a_delay_does_not_limit_the_throughput() {
    let (begin, mut memory) = (Instant::now(), FrameMemory::new(1 << 30));
    let delay = Impairment { delay_us: 5_000, ..Impairment::default() };
    let mut queue = ImpairmentQueue::new(delay, begin);
    for number in 0..50_000 {
        // 10 Gbit/s: more than 4,000 frames are in flight.
        let now = begin + Duration::from_nanos(1_211 * number as u64);
        while queue.first().is_some_and(|held| held.release_at <= now) {
            queue.remove_first(&mut memory);
        }
        assert_eq!(queue.take(&frame(number, 1_514), now, &mut memory), Ok(false), "frame {number}");
    }
}

#[test]
fn frames_without_a_checksum_of_their_own_are_not_changed() {
    let mut raw = frame(0, 100);
    raw[0] = vnet_hdr::F_NEEDS_CSUM;
    assert!(!corrupt(&mut raw, u64::MAX) && !corrupt(&mut [0; vnet_hdr::HEADER_BYTES + 14], 0));
    raw[0] = vnet_hdr::F_DATA_VALID;
    assert!(corrupt(&mut raw, u64::MAX) && raw[0] == 0);
}

#[test]
fn a_limit_replaces_the_default_queue() {
    for (delay_us, bits_per_s, limit_frames, expected) in
        [(0, 1_000_000, 5, 5), (0, 1_000_000, 900, 900), (1_000, 0, 7, 7), (0, 0, 7, 1_000)]
    {
        let (now, mut memory) = (Instant::now(), FrameMemory::new(1 << 30));
        let impairment = Impairment { delay_us, bits_per_s, limit_frames, ..Impairment::default() };
        let mut queue = ImpairmentQueue::new(impairment, now);
        for _ in 0..2 {
            let taken = (0..1_000).filter(|n| queue.take(&frame(*n, 1_500), now, &mut memory).is_ok());
            assert_eq!(taken.count(), expected, "{impairment}");
            queue.remove_first(&mut memory);
            assert_eq!(queue.take(&frame(0, 100), now, &mut memory), Ok(false));
            queue.clear(&mut memory);
        }
    }
}
