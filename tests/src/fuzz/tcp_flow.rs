//! Fuzzes the gateway's TCP state machine with arbitrary sequences of segments, host socket events and pauses.

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use vswitch_datapath::frame::Frame;
use vswitch_datapath::frame::packet::Envelope;
use vswitch_datapath::gateway::tcp::segment::{SYN, Segment, Seq, TcpAddresses};
use vswitch_datapath::gateway::tcp::{Action, Drained, Machine, Taken};
use vswitch_proto::id::MacAddr;

/// Number of input bytes per operation: its kind and its arguments.
const OPERATION_BYTES: usize = 8;

/// Maximum number of steps after an operation. The worst case is filling the largest window with 48 bytes per step.
const STEPS_MAX: usize = 100_000;

const MSS: u16 = 1460;

/// The simulated host socket, with its queue lengths and its state.
struct FlowWorld {
    now: Instant,
    queue: u32,
    has_ended: bool,
    is_broken: bool,
    is_shut: bool,
    is_held: bool,
    /// Highest right edge of any window that the container has advertised, relative to the initial sequence number.
    window_end: u64,
    first: Seq,
    /// Number of bytes from the socket that were sent to the container at least once.
    copied: u64,
    /// Number of bytes that were removed from the queue.
    removed: u64,
}

/// Opens a flow and performs one operation for every eight bytes of input.
pub fn tcp_flow(data: &[u8]) {
    let (operations, _) = data.as_chunks::<OPERATION_BYTES>();
    let Some(([kind, a, b, c, d, e, ..], operations)) = operations.split_first() else { return };
    let first = Seq(u32::from_le_bytes([*a, *b, *c, *d]));
    let now = Instant::now();
    let mut world = FlowWorld {
        now,
        queue: 0,
        has_ended: false,
        is_broken: false,
        is_shut: false,
        is_held: false,
        window_end: 0,
        first,
        copied: 0,
        removed: 0,
    };
    let mut machine = if kind & 1 == 0 {
        let syn = Segment { seq: Seq(first.0 ^ 0x5555), flags: SYN, scale: Some(*e), ..Segment::default() };
        // Clamp the window scale, as the parser does.
        let syn = Segment { scale: syn.scale.map(|scale| scale.min(14)), window: 1000, ..syn };
        world.window_end = 1001;
        Machine::from_container(&syn, first, MSS, now)
    } else {
        Machine::to_container(first, MSS, now)
    };
    for operation in operations {
        if !world.run(&mut machine) {
            return;
        }
        world.operate(&mut machine, operation);
    }
    world.run(&mut machine);
}

impl FlowWorld {
    fn operate(&mut self, machine: &mut Machine, &[kind, a, b, c, d, e, f, g]: &[u8; OPERATION_BYTES]) {
        let (first, second) = (u16::from_le_bytes([a, b]), u16::from_le_bytes([c, d]));
        match kind % 8 {
            // Use sequence numbers that are either close to the expected ones or arbitrary.
            0..=2 => {
                let (seq, ack) = machine.position();
                let near = |seq: Seq, by: u16| Seq(seq.0.wrapping_add_signed(by.cast_signed().into()));
                let far = |seq: Seq, by: u16| Seq(seq.0.wrapping_add(u32::from(by) << 16));
                let (seq, ack) = if kind % 8 == 2 {
                    (far(seq, first), far(ack, second))
                } else {
                    (near(seq, first), near(ack, second))
                };
                let segment = Segment { seq, ack, flags: e, window: u16::from(f) << 8, ..Segment::default() };
                self.take(machine, &segment, usize::from(g) * 100);
            }
            3 if !self.has_ended => {
                self.queue = (self.queue + u32::from(first) * 16).min(8 << 20);
                machine.note_readable(false, false);
            }
            4 => {
                self.has_ended = true;
                self.is_broken |= a == 0;
                machine.note_readable(true, self.is_broken);
            }
            5 => {
                self.now += Duration::from_millis(u64::from(first) << (c % 16));
                machine.expire(self.now);
            }
            6 if self.is_held => {
                self.is_held = false;
                machine.release(self.now);
            }
            _ if a == 0 => machine.fail(),
            _ => machine.connected(),
        }
    }

    fn take(&mut self, machine: &mut Machine, segment: &Segment, payload_bytes: usize) {
        let offered = u64::from(segment.ack.since(self.first)) + (u64::from(segment.window) << 14);
        self.window_end = self.window_end.max(offered);
        let (before, _) = machine.position();
        let parts = payload_bytes.div_ceil(MSS.into()).max(1);
        match machine.take(segment, payload_bytes, parts, self.now) {
            Taken::Payload(range) => {
                assert!(range.start <= range.end && range.end <= payload_bytes, "{range:?}");
                if !range.is_empty() {
                    assert!(!self.is_shut, "data after the end");
                    assert_eq!(segment.seq + range.start as u32, before, "a gap, or bytes twice");
                    self.is_held |= payload_bytes.is_multiple_of(300);
                    machine.accept(range.len(), self.is_held);
                }
            }
            Taken::Refused(refusal) => write(&refusal, 0),
            // The real caller would start a new flow here.
            Taken::Renewed => machine.fail(),
        }
    }

    /// Runs the state machine until it has to wait. Returns false when the flow has ended.
    fn run(&mut self, machine: &mut Machine) -> bool {
        for _ in 0..STEPS_MAX {
            match machine.next(self.now) {
                Action::Wait => return true,
                Action::Write(segment) => write(&segment, 0),
                Action::Copy { segment, offset, bytes } => self.copy(machine, segment, (offset, bytes)),
                Action::Discard(bytes) => {
                    assert!(0 < bytes && bytes <= self.queue, "{bytes} of {} bytes", self.queue);
                    self.queue -= bytes;
                    self.removed += u64::from(bytes);
                    assert!(self.removed <= self.copied, "a byte that the container never got");
                }
                Action::Shut => {
                    assert!(!self.is_shut && !self.is_held);
                    self.is_shut = true;
                }
                Action::CheckPeer(_) if !self.is_broken => machine.peer_responded(),
                Action::CheckPeer(_) | Action::Close => {}
                Action::End { .. } => return false,
            }
        }
        panic!("it never waits: {machine:?}");
    }

    fn copy(&mut self, machine: &mut Machine, mut segment: Segment, (offset, bytes): (u32, u32)) {
        assert!(bytes > 0);
        match self.queue.saturating_sub(offset).min(bytes) {
            0 if self.is_broken => machine.drain(Drained::Error),
            0 if self.has_ended => machine.drain(Drained::End),
            0 => machine.drain(Drained::Empty),
            copied => {
                machine.copied(&mut segment, copied as usize, copied < bytes, self.now);
                write(&segment, copied as usize);
                self.copied = self.copied.max(self.removed + u64::from(offset + copied));
                // The SYN consumes the first sequence number.
                assert!(self.copied < self.window_end, "more than the container takes");
            }
        }
    }
}

/// Builds the frame that would be sent to the container, and checks that it is valid.
fn write(segment: &Segment, payload_bytes: usize) {
    let (source, destination) = (Ipv4Addr::new(192, 0, 2, 7).into(), Ipv4Addr::new(172, 17, 0, 2).into());
    let envelope = Envelope { gateway: MacAddr([2; 6]), container: MacAddr([4; 6]), source, destination };
    let addresses = TcpAddresses { envelope, source_port: 80, destination_port: 40_000 };
    let mut raw = vec![0; addresses.payload_at(segment) + payload_bytes];
    addresses.write(segment, payload_bytes, MSS, &mut raw);
    assert!(Frame::parse(&raw).is_ok(), "a TAP would refuse it: {segment:?}");
}
