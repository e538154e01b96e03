//! Samples of recently dropped frames, kept by each worker for troubleshooting.
//!
//! A worker can drop millions of frames per second, so it records only a few for each drop reason. The control plane renews this
//! allowance every second. Once the allowance is used up, a drop costs only one extra memory read. Samples are protected by a
//! lock, but a worker skips the sample rather than wait for the lock.

use std::net::IpAddr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering::Relaxed};
use std::time::SystemTime;

use vswitch_proto::id::PortId;

use vswitch_datapath::forward::DropReason;
use vswitch_sys::lock;

/// Maximum number of drop samples kept per worker.
const SAMPLES_MAX: usize = 256;

/// Number of frames that each worker records per drop reason and second.
const EACH_SECOND: u8 = 4;

/// Number of bytes kept from the start of a frame: enough for Ethernet with two VLAN tags, IPv6 and a TCP header.
const BYTES_MAX: usize = 82;

/// Where a frame was dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DropPlace {
    /// The frame was dropped on ingress from this port.
    From(PortId),
    /// The frame was dropped on ingress from this tunnel endpoint of another host.
    FromHost(IpAddr),
    /// The frame was dropped on egress to this port.
    To(PortId),
    /// The frame was dropped on egress to this tunnel endpoint of another host.
    ToHost(IpAddr),
}

/// A dropped frame.
#[derive(Debug, Clone, Copy)]
pub struct DropSample {
    /// Sequence number. Later drops have higher numbers.
    pub number: u64,
    pub at: SystemTime,
    pub reason: DropReason,
    pub place: DropPlace,
    /// Length of the whole frame; 0 if it is not known.
    pub frame_bytes: u32,
    bytes: [u8; BYTES_MAX],
    length: u8,
}

impl DropSample {
    /// Returns the first bytes of the frame, or an empty slice if they were not available.
    pub fn bytes(&self) -> &[u8] {
        &self.bytes[..self.length.into()]
    }
}

/// The data of a dropped frame that is available for a drop sample. The default value has no data.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct FramePrefix<'a> {
    /// The first bytes of the frame.
    pub(crate) bytes: &'a [u8],
    /// Length of the whole frame.
    pub(crate) frame_bytes: usize,
}

impl<'a> From<&'a [u8]> for FramePrefix<'a> {
    /// Wraps a complete, contiguous frame.
    fn from(frame: &'a [u8]) -> FramePrefix<'a> {
        FramePrefix { bytes: frame, frame_bytes: frame.len() }
    }
}

/// The samples of dropped frames that all workers have recorded.
#[derive(Debug)]
pub(crate) struct DropSamples {
    workers: Box<[WorkerSamples]>,
    last: AtomicU64,
}

#[derive(Debug)]
#[repr(align(64))]
struct WorkerSamples {
    allowance: [AtomicU8; DropReason::COUNT],
    /// Ring buffer of drop samples. It is preallocated, so recording a drop never allocates.
    ring: Mutex<Ring>,
}

#[derive(Debug)]
struct Ring {
    samples: Box<[Option<DropSample>]>,
    next: usize,
}

impl DropSamples {
    pub(crate) fn new(workers: usize) -> DropSamples {
        let worker = |_| WorkerSamples {
            allowance: [const { AtomicU8::new(EACH_SECOND) }; DropReason::COUNT],
            ring: Mutex::new(Ring { samples: vec![None; SAMPLES_MAX].into(), next: 0 }),
        };
        DropSamples { workers: (0..workers).map(worker).collect(), last: AtomicU64::new(0) }
    }

    /// Records a dropped frame, unless the worker has reached its per-second sample limit for this drop reason.
    #[inline]
    pub(crate) fn record(&self, worker: usize, reason: DropReason, place: DropPlace, frame: FramePrefix<'_>) {
        let allowance = &self.workers[worker].allowance[usize::from(reason)];
        // Only this worker decrements its count of remaining samples.
        if let Some(left) = allowance.load(Relaxed).checked_sub(1) {
            allowance.store(left, Relaxed);
            self.write(worker, reason, place, frame);
        }
    }

    #[cold]
    fn write(&self, worker: usize, reason: DropReason, place: DropPlace, frame: FramePrefix<'_>) {
        let Ok(mut ring) = self.workers[worker].ring.try_lock() else { return };
        let mut bytes = [0; BYTES_MAX];
        let length = frame.bytes.len().min(BYTES_MAX);
        bytes[..length].copy_from_slice(&frame.bytes[..length]);
        let number = self.last.fetch_add(1, Relaxed) + 1;
        let next = ring.next;
        let at = SystemTime::now();
        let frame_bytes = frame.frame_bytes as u32;
        let length = length as u8;
        ring.samples[next] = Some(DropSample { number, at, reason, place, frame_bytes, bytes, length });
        ring.next = (next + 1) % SAMPLES_MAX;
    }

    /// Resets the per-second sample limits of all workers.
    pub(crate) fn renew(&self) {
        let all = self.workers.iter().flat_map(|worker| &worker.allowance);
        all.for_each(|allowance| allowance.store(EACH_SECOND, Relaxed));
    }

    /// Discards the samples of frames that were dropped because this host did not know the tunnel endpoint `vtep`.
    pub(crate) fn forget_unknown_vtep(&self, vtep: IpAddr) {
        let outdated = (DropReason::UnknownVtep, DropPlace::FromHost(vtep));
        for worker in &self.workers {
            let mut ring = lock(&worker.ring);
            for slot in &mut ring.samples {
                slot.take_if(|sample| (sample.reason, sample.place) == outdated);
            }
        }
    }

    /// Returns the drop samples with sequence numbers above `after`, in order. Returns all samples if `after` is higher than any
    /// number issued so far, which happens after a restart.
    pub(crate) fn after(&self, after: u64) -> Vec<DropSample> {
        // Leave samples that are being written concurrently for the next call. Otherwise this call could return a later sample
        // and miss an earlier one.
        let last = self.last.load(Relaxed);
        let after = if after > last { 0 } else { after };
        let mut found: Vec<DropSample> = Vec::new();
        for worker in &self.workers {
            let ring = lock(&worker.ring);
            found.extend(
                ring.samples.iter().flatten().filter(|sample| sample.number > after && sample.number <= last),
            );
        }
        found.sort_unstable_by_key(|sample| sample.number);
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_few_frames_are_sampled_for_each_reason() {
        let samples = DropSamples::new(2);
        let (place, frame) = (DropPlace::From(PortId(7)), [7; 200]);
        for worker in [0, 1, 0] {
            (0..100).for_each(|_| samples.record(worker, DropReason::Runt, place, frame[..].into()));
        }
        samples.record(0, DropReason::Hairpin, DropPlace::To(PortId(1)), FramePrefix::default());
        let found = samples.after(0);
        assert_eq!(found.len(), 2 * usize::from(EACH_SECOND) + 1);
        assert!(found.is_sorted_by_key(|sample| sample.number));
        assert_eq!((found[0].place, found[0].bytes()), (place, &[7; BYTES_MAX][..]));
        assert_eq!(found[0].frame_bytes, 200);
        let last = found.last().unwrap();
        assert_eq!((last.reason, last.bytes().len()), (DropReason::Hairpin, 0));
        assert!(samples.after(last.number).is_empty());

        for _ in 0..SAMPLES_MAX {
            samples.renew();
            (0..100).for_each(|_| samples.record(1, DropReason::Runt, place, FramePrefix::default()));
        }
        assert_eq!(samples.after(last.number).len(), SAMPLES_MAX, "the latest ones of one worker are kept");
    }
}
