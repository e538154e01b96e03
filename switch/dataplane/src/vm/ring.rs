//! One direction of a vhost-user connection: a virtqueue, its interrupt, and the virtio-net headers of its frames.

use std::io::{self, IoSlice};
use std::sync::Arc;

use vswitch_datapath::budget::{Cost, Readiness};
use vswitch_datapath::vhost_user::Features;
use vswitch_proto::wire::vnet_hdr::{F_NEEDS_CSUM, HEADER_BYTES};
use vswitch_sys::vhost::{Notifier, RingError, Virtqueue};

use super::close_reason::CloseReason;
use super::{Burst, SendError};

/// Length of the header's fields that describe offloads. The remaining field counts receive buffers.
const OFFLOAD_BYTES: usize = 10;

/// A burst ends once its frames have had this many descriptors. Each of them can cause a page fault.
const BURST_DESCRIPTORS_MAX: usize = 256;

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
        let available = self.queue.refresh().map_err(|error| self.explain(error))?;
        if available == 0 {
            return Ok(Readiness::Drained);
        }

        if std::mem::take(&mut self.wants_kicks) {
            self.queue.set_kicks(false);
        }

        let mut descriptors = 0;
        while descriptors < BURST_DESCRIPTORS_MAX
            && let Some(slot) = burst.slot()
            && let Some(bytes) = self.take(slot, &mut descriptors).map_err(|error| self.explain(error))?
        {
            burst.push(bytes);
        }

        burst.cost = Cost::descriptors(descriptors);
        self.publish()?;
        Ok(Readiness::Ready)
    }

    /// Copies the next frame into `slot` with a header of 12 bytes, and returns the length of both.
    #[inline(always)]
    fn take(&mut self, slot: &mut [u8], descriptors: &mut usize) -> Result<Option<usize>, RingError> {
        let header_bytes = self.features.header_bytes();
        if !self.features.sends_offloads() {
            slot[..HEADER_BYTES].fill(0);
            return Ok(self
                .queue
                .take(header_bytes, &mut slot[HEADER_BYTES..], descriptors)?
                .map(|bytes| HEADER_BYTES + bytes));
        }

        let missing = HEADER_BYTES - header_bytes;
        let Some(bytes) = self.queue.take(0, &mut slot[missing..], descriptors)? else { return Ok(None) };
        if missing > 0 {
            slot.copy_within(missing..HEADER_BYTES, 0);
        }

        // Only a device may claim that a checksum has been verified.
        slot[0] &= F_NEEDS_CSUM;
        slot[OFFLOAD_BYTES..HEADER_BYTES].fill(0);
        Ok(Some(missing + bytes))
    }

    /// Enables kicks, and then checks for frames that the guest sent while kicks were disabled.
    pub(super) fn prepare_to_sleep(&mut self) -> Result<Readiness, CloseReason> {
        self.wants_kicks = true;
        self.queue.set_kicks(true);
        let available = self.queue.refresh().map_err(|error| self.explain(error))?;
        self.queue.check_memory()?;
        Ok(Readiness::Drained.or_ready_if(available > 0))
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
