//! One direction of a vhost-user connection: a virtqueue, its interrupt, and the virtio-net headers of its frames.

use std::io::{self, IoSlice};
use std::sync::Arc;

use vswitch_datapath::budget::{Cost, Readiness};
use vswitch_datapath::vhost_user::Features;
use vswitch_proto::wire::vnet_hdr::{F_NEEDS_CSUM, HEADER_BYTES};
use vswitch_sys::vhost::{Notifier, RingError, Virtqueue};

use super::burst::FULL_BYTES;
use super::close_reason::CloseReason;
use super::{Burst, Frames, SendError};

/// Length of the header's fields that describe offloads. The remaining field counts receive buffers.
const OFFLOAD_BYTES: usize = 10;

/// A burst ends once its frames have had this many descriptors. Each of them can cause a page fault.
const BURST_DESCRIPTORS_MAX: usize = 256;

/// How a guest's virtio-net header becomes the header of 12 bytes that the switch uses.
#[derive(Clone, Copy)]
struct HeaderFormat {
    /// Number of bytes that are not copied from the guest. The header of a guest without offloads has no meaning.
    skipped: usize,
    /// The offset in a slot to which the other bytes are copied, so that the frame follows the switch's header.
    offset: usize,
}

impl HeaderFormat {
    #[inline]
    fn new(features: Features) -> HeaderFormat {
        if features.sends_offloads() {
            HeaderFormat { skipped: 0, offset: HEADER_BYTES - features.header_bytes() }
        } else {
            HeaderFormat { skipped: features.header_bytes(), offset: HEADER_BYTES }
        }
    }

    /// Completes the header in a slot that a frame was copied to.
    #[inline(always)]
    fn normalize(self, slot: &mut [u8]) {
        if self.offset == HEADER_BYTES {
            return slot[..HEADER_BYTES].fill(0);
        }

        if self.offset > 0 {
            slot.copy_within(self.offset..HEADER_BYTES, 0);
        }

        // Only a device may claim that a checksum has been verified.
        slot[0] &= F_NEEDS_CSUM;
        slot[OFFLOAD_BYTES..HEADER_BYTES].fill(0);
    }
}

#[derive(Debug)]
pub(super) struct Ring {
    queue: Virtqueue,
    /// The eventfd that interrupts the guest, or `None` if the guest only polls.
    call: Option<Arc<Notifier>>,
    features: Features,
    wants_kicks: bool,
}

impl Ring {
    /// Starts a ring with kicks disabled. The guest is interrupted once, because an interrupt may have been lost with the previous
    /// connection.
    pub(super) fn start(
        mut queue: Virtqueue,
        call: Option<Arc<Notifier>>,
        features: Features,
    ) -> Result<Ring, CloseReason> {
        queue.set_kicks(false);
        let ring = Ring { queue, call, features, wants_kicks: false };
        ring.interrupt()?;
        Ok(ring)
    }

    /// Returns all processed buffers to the guest, and returns the ring's final position.
    pub(super) fn stop(mut self) -> u16 {
        // The ring is no longer used, so a failure has no consequences.
        let _ = self.publish();
        self.queue.position()
    }

    /// Copies frames from the guest into `burst`, and returns their buffers to the guest.
    #[inline]
    pub(super) fn receive(&mut self, burst: &mut Burst) -> Result<Readiness, CloseReason> {
        let available = self.queue.refresh_for(Burst::FRAMES_MAX).map_err(|error| self.explain(error))?;
        if available == 0 {
            return Ok(Readiness::Drained);
        }

        if std::mem::take(&mut self.wants_kicks) {
            self.queue.set_kicks(false);
        }

        let format = HeaderFormat::new(self.features);
        self.take_batch(format, burst);

        let mut descriptors = 0;
        while descriptors < BURST_DESCRIPTORS_MAX
            && let Some(slot) = burst.slot()
        {
            let taken = self.queue.take(format.skipped, &mut slot[format.offset..], &mut descriptors);
            let Some(bytes) = taken.map_err(|error| self.explain(error))? else { break };
            format.normalize(slot);
            burst.push(format.offset + bytes);
        }

        burst.cost = Cost::descriptors(descriptors);
        self.publish()?;
        Ok(Readiness::Ready)
    }

    /// Adds frames to `burst` as long as each has a single buffer.
    #[inline(never)]
    fn take_batch(&mut self, format: HeaderFormat, burst: &mut Burst) {
        self.queue.take_batch(FULL_BYTES, format.skipped, |frame| {
            let Some(slot) = burst.slot() else { return false };
            let bytes = frame.copy_to(&mut slot[format.offset..]);
            format.normalize(slot);
            burst.push(format.offset + bytes);
            true
        });
    }

    /// Enables kicks, and then checks for frames that the guest sent while kicks were disabled.
    pub(super) fn prepare_to_sleep(&mut self) -> Result<Readiness, CloseReason> {
        self.wants_kicks = true;
        self.queue.set_kicks(true);
        let available = self.queue.refresh().map_err(|error| self.explain(error))?;
        self.queue.check_memory()?;
        Ok(Readiness::Drained.or_ready_if(available > 0))
    }

    /// Copies frames into the guest's receive buffers until one needs [`Ring::send`], and returns their number.
    #[inline(never)]
    pub(super) fn send_batch<'f>(&mut self, frames: impl Frames<'f>) -> Result<usize, CloseReason> {
        let features = self.features;
        if features.header_bytes() != HEADER_BYTES {
            return Ok(0);
        }

        self.queue.check_memory()?;
        let count = frames.len();
        let accepted = frames.map_while(|(header, frame)| Some((features.header_for(header)?, frame)));
        self.queue.put_batch(count, accepted).map_err(|error| self.explain(error).into())
    }

    /// Copies a frame, which consists of `start` and `rest`, into the guest's receive buffers.
    #[inline(always)]
    pub(super) fn send(
        &mut self,
        header: &[u8; HEADER_BYTES],
        start: &[u8],
        rest: &[IoSlice<'_>],
    ) -> Result<Result<(), SendError>, CloseReason> {
        self.queue.check_memory()?;
        let features = self.features;
        let Some(header) = features.header_for(header) else { return Ok(Err(SendError::Offload)) };
        match self.queue.put(header, features.header_bytes(), start, rest, features.merges_buffers()) {
            Ok(true) => Ok(Ok(())),
            Ok(false) => Ok(Err(SendError::Full)),
            Err(error) => Err(self.explain(error).into()),
        }
    }

    /// Returns the processed buffers to the guest, and interrupts it if it has asked for that.
    #[inline]
    pub(super) fn publish(&mut self) -> Result<(), CloseReason> {
        let wants_interrupt = self.queue.publish();
        self.queue.check_memory()?;
        if wants_interrupt { self.interrupt() } else { Ok(()) }
    }

    fn interrupt(&self) -> Result<(), CloseReason> {
        match self.call.as_ref().map(|call| call.notify()) {
            None | Some(Ok(())) => Ok(()),
            Some(Err(error)) if error.kind() == io::ErrorKind::Interrupted => Err(CloseReason::Blocked),
            Some(Err(error)) => Err(error.into()),
        }
    }

    /// Returns the cause of an error. Lost memory reads as zeroes, which can look like any other violation.
    #[cold]
    fn explain(&self, error: RingError) -> RingError {
        self.queue.check_memory().err().unwrap_or(error)
    }
}
