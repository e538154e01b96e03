use proptest::prelude::*;

use super::*;
use crate::frame::headers::PROTOCOL_UDP;

/// Returns a frame of `bytes` bytes, with its virtio-net header. `number` is stored at the end.
fn frame(protocol: u8, port: u8, is_fragment: bool, bytes: usize, number: u32) -> Vec<u8> {
    let more_fragments = if is_fragment { 0x20 } else { 0 };
    let ip = [0x45, 0, 0, 0, 0, 0, more_fragments, 0, 64, protocol, 0, 0, 10, 0, 0, 1, 10, 0, 0, 2];
    let mut raw = [&[0; vnet_hdr::HEADER_BYTES][..], &[2; 12], &[8, 0], &ip, &[0, port, 0, 9]].concat();
    raw.resize(vnet_hdr::HEADER_BYTES + bytes - 4, 0);
    raw.extend(number.to_be_bytes());
    raw
}

/// A backlog that is driven the way a worker drives it.
struct Port {
    backlog: Backlog,
    chunks: Chunks,
    now: Instant,
    round: u64,
    forwarded: Vec<Vec<u8>>,
}

impl Port {
    #[expect(clippy::disallowed_methods, reason = "only differences between times matter")]
    fn new() -> Port {
        let (backlog, chunks) = (Backlog::default(), Chunks::default());
        Port { backlog, chunks, now: Instant::now(), round: 0, forwarded: Vec::new() }
    }

    /// Returns a port that holds the frames of bulk flows.
    fn with_light_flow() -> Port {
        let mut port = Port::new();
        port.backlog.light_flow_seen_at = Some(port.now);
        port
    }

    /// Reads a frame, in a round of its own.
    fn read(&mut self, raw: &[u8]) -> Decision {
        self.round += 1;
        self.read_in_same_round(raw)
    }

    fn read_in_same_round(&mut self, raw: &[u8]) -> Decision {
        let flow = self.backlog.measure(raw, self.now);
        let decision = self.backlog.decide(flow, &self.chunks);
        if decision == Decision::Shrink {
            self.backlog
                .shrink(raw.len(), self.round, &mut self.chunks, |raw| self.forwarded.push(raw.to_vec()));
        }
        match decision {
            Decision::Drop => {}
            Decision::Forward | Decision::Shrink if self.backlog.may_overtake(flow) => {
                self.forwarded.push(raw.to_vec());
            }
            _ => self.backlog.hold(raw, flow, self.round, &mut self.chunks),
        }
        decision
    }

    /// Reads a frame `count` times, and returns the last decision.
    fn read_many(&mut self, raw: &[u8], count: usize) -> Decision {
        (1..count).for_each(|_| _ = self.read(raw));
        self.forwarded.clear();
        self.read(raw)
    }

    fn release(&mut self, count: usize) {
        self.round += 1;
        for _ in 0..count {
            self.backlog.release(self.round, &mut self.chunks, |raw| self.forwarded.push(raw.to_vec()));
        }
    }
}

#[test]
fn a_port_is_busy_while_its_queue_does_not_empty() {
    let (mut backlog, round) = (Backlog::default(), Cost { units: QUANTUM, outputs: 0 });
    backlog.charge(Cost::READ, || panic!("checked too early"));
    for _ in 0..BUSY_CHECKS {
        assert!(!backlog.is_busy());
        backlog.charge(round, || true);
    }
    assert!(backlog.is_busy());
    backlog.charge(round, || false);
    assert!(!backlog.is_busy());
}

#[test]
fn short_bursts_do_not_make_a_port_busy() {
    let mut backlog = Backlog::default();
    for _ in 0..2 * BUSY_CHECKS {
        backlog.charge(Cost { units: QUANTUM, outputs: 0 }, || true);
        assert!(backlog.is_behind() && !backlog.is_busy());
        backlog.end_round(|| false);
        assert!(!backlog.is_behind());
    }
}

#[test]
fn a_flood_is_held_only_beside_a_light_flow_and_loses_only_its_own_frames() {
    let mut port = Port::new();
    let flood = frame(PROTOCOL_UDP, 1, false, 64, 0);
    assert_eq!(port.read_many(&flood, FRAMES_MAX), Decision::Forward);
    assert!(port.backlog.is_empty());
    port.read(&frame(PROTOCOL_UDP, 2, false, 64, 0));
    assert_eq!(port.read_many(&flood, FRAMES_MAX), Decision::Hold);
    assert_eq!(port.read_many(&flood, 1000), Decision::Drop);
    assert_eq!(port.backlog.frames.len(), FRAMES_MAX);
    assert_eq!(port.read(&frame(PROTOCOL_UDP, 2, false, 64, 0)), Decision::Forward);
}

#[test]
fn tcp_is_held_only_beside_a_light_flow() {
    let mut port = Port::new();
    let stream = frame(PROTOCOL_TCP, 1, false, 1500, 0);
    assert_eq!(
        port.read_many(&stream, 2000),
        Decision::Forward,
        "a flow is not light just because it is new"
    );
    let mut syn = frame(PROTOCOL_TCP, 3, false, 54, 0);
    syn[vnet_hdr::HEADER_BYTES + 46] = 0x50;
    for starting in [syn, frame(PROTOCOL_TCP, 3, false, 1500, 0)] {
        port.read(&starting);
        assert_eq!(port.read_many(&stream, 2000), Decision::Forward, "another stream is only starting");
    }
    port.read(&frame(PROTOCOL_UDP, 2, false, 64, 0));
    assert_eq!(port.read_many(&stream, 2000), Decision::Hold);
    port.now += LIGHT_FLOW_TIMEOUT;
    assert_eq!(port.read(&stream), Decision::Shrink);
    assert_eq!(port.read_many(&stream, 2000), Decision::Forward);
    assert_eq!(port.chunks.used, 0);
}

#[test]
fn a_backlog_empties_during_a_flood_after_the_light_flow_has_ended() {
    let mut port = Port::with_light_flow();
    let flood = frame(PROTOCOL_UDP, 1, false, 64, 0);
    assert_eq!(port.read_many(&flood, 1000), Decision::Hold);
    port.now += LIGHT_FLOW_TIMEOUT;
    for _ in 0..30 {
        port.round += 1;
        (0..64).for_each(|_| _ = port.read_in_same_round(&flood));
    }
    assert!(port.backlog.is_empty());
}

#[test]
fn tcp_is_not_dropped_at_either_limit() {
    for (bytes, count) in [(100, 2 * FRAMES_MAX), (65_000, 1500)] {
        let mut port = Port::new();
        port.read(&frame(PROTOCOL_UDP, 2, false, 64, 0));
        let stream = frame(PROTOCOL_TCP, 1, false, bytes, 0);
        let decisions: Vec<Decision> = (0..count).map(|_| port.read_many(&stream, 1)).collect();
        assert!(decisions.contains(&Decision::Shrink) && !decisions.contains(&Decision::Drop));
        assert!(port.backlog.frames.len() <= FRAMES_MAX && port.chunks.used <= CHUNKS_MAX + 1);
        port.backlog.discard(&mut port.chunks);
        assert_eq!(port.chunks.used, 0);
    }
}

#[test]
fn large_frames_behind_small_ones_stay_within_the_memory_limit() {
    let mut port = Port::with_light_flow();
    port.read_many(&frame(PROTOCOL_UDP, 1, false, 64, 0), FRAMES_MAX / 2);
    let large = frame(PROTOCOL_UDP, 1, false, 65_000, 0);
    for _ in 0..1500 {
        port.read_many(&large, 1);
        assert!(port.chunks.used <= CHUNKS_MAX + 1);
    }
}

#[test]
fn a_frame_is_not_released_in_the_round_that_read_it() {
    let mut port = Port::with_light_flow();
    assert_eq!(port.read(&frame(PROTOCOL_UDP, 1, false, 60_000, 0)), Decision::Hold);
    assert_eq!(port.backlog.release(port.round, &mut port.chunks, <[u8]>::len), None);
    assert_eq!(port.backlog.release(port.round + 1, &mut port.chunks, <[u8]>::len), Some(60_012));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn each_flow_arrives_complete_and_in_order(
        steps in prop::collection::vec(
            (0..6_u8, prop::bool::weighted(0.02), prop::sample::select(vec![64, 1500, 65_000]), 0..2_usize, 0..30_u64),
            0..600,
        ),
    ) {
        let (mut port, mut sent) = (Port::with_light_flow(), Vec::new());
        for (number, (flow, is_fragment, bytes, releases, pause_ms)) in (0..).zip(steps) {
            let protocol = if flow % 2 == 0 { PROTOCOL_TCP } else { PROTOCOL_UDP };
            sent.push(frame(protocol, flow, is_fragment, if flow < 2 { 64 } else { bytes }, number));
            port.read(&sent[sent.len() - 1]);
            port.release(releases);
            port.now += Duration::from_millis(pause_ms);
        }
        port.release(sent.len());
        prop_assert!(port.backlog.is_empty() && port.chunks.used == 0);
        // A stable sort keeps the order within each flow.
        let by_port = |raw: &Vec<u8>| raw[vnet_hdr::HEADER_BYTES + 35];
        sent.sort_by_key(by_port);
        port.forwarded.sort_by_key(by_port);
        prop_assert!(sent == port.forwarded);
    }
}
