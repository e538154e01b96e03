//! The state of a port that all workers share.

use std::io::{self, IoSlice};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use vswitch_datapath::forward::DropReason;
use vswitch_datapath::held_acks::{HeldAcks, Segment};
use vswitch_datapath::link::{Emulation, LinkSettings};
use vswitch_proto::command::{Direction, ImpairmentRule};
use vswitch_sys::lock;

use super::device::Device;
use super::handoff::Handoff;
use super::inbound_frames::Inbox;
use super::meter::Meter;
use super::port_config::{PortConfig, RuleId};
use super::raw_frame::{RawFrame, beginning};
use crate::counters::PortCells;

/// A port's device and counters, shared by all workers.
#[derive(Debug)]
pub(super) struct PortLink {
    pub(super) device: Device,
    pub(super) cells: Arc<PortCells>,
    /// Index of the worker that owns the port. It reads one of the queues.
    pub(super) worker: usize,
    pub(super) queues: Box<[Queue]>,
    pub(super) to_container: Meter,
    from_container: Meter,
    pub(super) is_tunnel: bool,
    pub(super) handoff: Handoff,
    pub(super) handoff_drops: AtomicU64,
    /// Whether the port has an inbound impairment, so that the frames for it go to the inbox of its worker.
    pub(super) uses_inbox: AtomicBool,
    pub(super) inbox: Arc<Inbox>,
    pub(super) inbox_drops: AtomicU64,
    is_down: AtomicBool,
    complete_checksums: bool,
    /// Whether the kernel splits GSO frames and completes their checksums on the way to the container.
    pub(super) splits_in_kernel: AtomicBool,
    /// The port's rules, whose schedules can begin and end partitions.
    pub(super) rules: Mutex<Vec<(RuleId, Emulation)>>,
}

/// One of the queues from which a port's frames are read.
#[derive(Debug)]
pub(super) struct Queue {
    /// Index of the worker that reads the queue.
    pub(super) worker: usize,
    acks: QueueAcks,
}

/// The held ACKs for one queue of a port.
#[derive(Debug, Default)]
struct QueueAcks {
    held: Mutex<HeldAcks>,
    /// A copy of [`HeldAcks::is_holding`] that can be read without the lock.
    is_holding: AtomicBool,
}

impl PortLink {
    /// Creates the state of a port that `worker` owns. The device must not have more queues than there are `workers`.
    pub(super) fn new(
        device: Device,
        cells: Arc<PortCells>,
        worker: usize,
        workers: usize,
        inbox: Arc<Inbox>,
        config: &PortConfig,
    ) -> PortLink {
        // The kernel picks the same queue for both directions of a connection. In this order, one worker usually reads both.
        let mut readers: Vec<usize> = (worker..).take(device.queues()).map(|index| index % workers).collect();
        readers.sort_unstable();

        let link = PortLink {
            queues: readers.into_iter().map(|worker| Queue { worker, acks: QueueAcks::default() }).collect(),
            device,
            cells,
            worker,
            to_container: Meter::new(None),
            from_container: Meter::new(None),
            is_tunnel: config.is_tunnel,
            handoff: Handoff::default(),
            handoff_drops: AtomicU64::default(),
            uses_inbox: AtomicBool::new(config.impairments.inbound.is_some()),
            inbox,
            inbox_drops: AtomicU64::default(),
            is_down: AtomicBool::default(),
            complete_checksums: config.complete_checksums,
            splits_in_kernel: AtomicBool::default(),
            rules: Mutex::default(),
        };

        link.set(&config.link);
        if let Device::Vm(vm) = &link.device {
            vm.set_carrier(!config.link.is_down);
        }
        link
    }

    /// Returns the index of the queue that a worker reads.
    pub(super) fn queue_of(&self, worker: usize) -> Option<usize> {
        self.queues.iter().position(|queue| queue.worker == worker)
    }

    /// Whether the port has frames that its owner has not seen yet.
    pub(super) fn has_unread_frames(&self) -> bool {
        (0..self.queues.len()).any(|queue| self.device.has_unread_frames(queue)) || !self.handoff.is_empty()
    }

    /// Whether one of the port's rules loses every packet at this time.
    pub(super) fn loses_all(&self, rule: &ImpairmentRule, now: Instant) -> bool {
        lock(&self.rules).iter().any(|(id, emulation)| id.is_of(rule) && emulation.loses_all_at(now))
    }

    pub(super) fn is_impaired(&self) -> bool {
        self.handoff.takes_all() || self.uses_inbox.load(Ordering::Relaxed)
    }

    /// Like [`Device::send`], but may hold the frame if it is an ACK.
    #[inline]
    pub(super) fn send(&self, pieces: &[IoSlice<'_>], queue: Option<usize>) -> io::Result<usize> {
        if self.holds_acks() && self.intercept(pieces, queue) {
            return Ok(pieces.iter().map(|piece| piece.len()).sum());
        }
        self.device.send(pieces, queue)
    }

    #[inline]
    pub(super) fn holds_acks(&self) -> bool {
        self.queues.iter().any(|queue| queue.acks.is_holding.load(Ordering::Relaxed))
    }

    /// Holds a frame for this port and returns true, or releases the ACKs that it must not overtake. `only` restricts this to one
    /// queue.
    fn intercept(&self, pieces: &[IoSlice<'_>], only: Option<usize>) -> bool {
        let Some(segment) = Segment::parse(beginning(pieces)) else { return false };
        let mut is_held = false;
        for queue in (0..self.queues.len()).filter(|queue| only.is_none_or(|only| only == *queue)) {
            if !is_held && self.queues[queue].acks.is_holding.load(Ordering::Relaxed) {
                self.with_acks(queue, |held, write| is_held = held.intercept(segment, pieces, write));
            }
        }
        is_held
    }

    /// Calls `work` with a queue's held ACKs and the function that writes one, and returns whether ACKs are being held afterward.
    pub(super) fn with_acks(
        &self,
        queue: usize,
        work: impl FnOnce(&mut HeldAcks, &mut dyn FnMut(&[u8])),
    ) -> bool {
        let QueueAcks { held, is_holding } = &self.queues[queue].acks;
        let mut held = lock(held);
        // The ACK was counted when it was held. A write fails only if the interface is down or gone.
        work(&mut held, &mut |ack| _ = self.device.send(&[IoSlice::new(ack)], Some(queue)));
        is_holding.store(held.is_holding(), Ordering::Relaxed);
        held.is_holding()
    }

    /// Whether a frame of this length from the container is within the port's rate limit.
    pub(super) fn accepts(&self, bytes: u64) -> bool {
        self.from_container.admits(|| bytes)
    }

    /// Whether [`PortLink::accepts`] is true for every frame.
    pub(super) fn accepts_all(&self) -> bool {
        self.from_container.is_unlimited()
    }

    /// Replaces the rate limits and the link state. All frames are dropped while the link is down.
    pub(super) fn set(&self, LinkSettings { rates, is_down, .. }: &LinkSettings) {
        self.is_down.store(*is_down, Ordering::Relaxed);
        for (meter, rate) in
            [(&self.to_container, rates.to_container), (&self.from_container, rates.from_container)]
        {
            if *is_down { meter.close() } else { meter.set(rate) }
        }
    }

    /// Returns the drop reason for a frame that the port's rate limiter rejected.
    pub(super) fn refusal(&self) -> DropReason {
        if self.is_down() { DropReason::LinkDown } else { DropReason::RateLimit }
    }

    pub(super) fn is_down(&self) -> bool {
        self.is_down.load(Ordering::Relaxed)
    }

    /// Returns the number of frames that were lost before they could reach an impairment, given those that the TAP has dropped.
    pub(super) fn missed_frames(&self, direction: Direction, tap_drops: u64) -> u64 {
        match direction {
            Direction::Outbound => tap_drops + self.handoff_drops.load(Ordering::Relaxed),
            Direction::Inbound => self.inbox_drops.load(Ordering::Relaxed),
        }
    }

    /// Whether TCP segments from an impaired link may be written as one frame. `were_split` says that they were sent as one.
    pub(super) fn accepts_merged(&self, were_split: bool) -> bool {
        // A rate limit and an inbound impairment judge each packet. Only a TAP needs a system call for each write.
        if !self.to_container.is_unlimited()
            || self.uses_inbox.load(Ordering::Relaxed)
            || !matches!(self.device, Device::Tap(_))
        {
            return false;
        }
        if self.complete_checksums { self.splits_in_kernel.load(Ordering::Relaxed) } else { were_split }
    }

    /// Whether a frame can be written to the port as it was read.
    #[inline]
    pub(super) fn accepts_unchanged(&self, raw: RawFrame<'_>) -> bool {
        if self.uses_inbox.load(Ordering::Relaxed) {
            return false;
        }
        !self.complete_checksums || raw.has_empty_header()
    }

    /// Whether frames for the port must be single packets with complete checksums.
    #[inline]
    pub(super) fn needs_packets(&self) -> bool {
        self.complete_checksums || self.uses_inbox.load(Ordering::Relaxed)
    }
}
