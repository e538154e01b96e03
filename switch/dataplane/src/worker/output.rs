//! The switch's egress stage. [`Output`] writes frames to ports and counts the results. `tunnel_output` sends frames to other hosts.

use std::cell::{Cell, RefCell};
use std::io::{self, IoSlice};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use arc_swap::ArcSwap;
use vswitch_datapath::budget::Cost;
use vswitch_datapath::encryption::{KeyTable, SendBuffer};
use vswitch_datapath::forward::DropReason;
use vswitch_datapath::forward::gso::Segmenter;
use vswitch_datapath::forward::send_queue::SendQueue;
use vswitch_datapath::frame::ecn::Ecn;
use vswitch_datapath::frame::probe::Probe;
use vswitch_datapath::frame::{Datagrams, Frame};
use vswitch_datapath::tables::{Map, Tables};
use vswitch_proto::id::{PortId, Vni};
use vswitch_proto::wire::encapsulation::Encapsulation;
use vswitch_proto::wire::{vnet_hdr, vxlan};

use super::device::Device;
use super::inbound_frames::Pushed;
use super::port_link::PortLink;
use super::raw_frame::{RawFrame, beginning, frame_bytes, gather};
use crate::counters::{Counters, PortCell, WorkerCells};
use crate::drop_samples::{DropPlace, FramePrefix};
use crate::probe_log::ReceivedProbe;
use crate::underlay::Underlay;
use crate::vm::Frames;

/// Maximum number of I/O slices in a frame written with complete checksums: one for the virtio-net header, plus the slices of an
/// encapsulated frame.
const PIECES_MAX: usize = 8;

/// Placeholder VNI for frames that go through the segmenter only to complete their checksums. Their VXLAN header is discarded.
const ANY_NETWORK: Vni = Vni::new(1).expect("1 is a VNI");

/// The egress state of one thread, which is either a worker or the control plane.
#[derive(Debug)]
pub(super) struct Output {
    /// Index of the thread's counters.
    pub(super) thread: usize,
    counters: Arc<Counters>,
    links: Map<PortId, Arc<PortLink>>,
    /// The underlay of each encapsulation.
    underlays: [Option<Arc<Underlay>>; Encapsulation::ALL.len()],
    pub(super) keys: Arc<ArcSwap<KeyTable>>,
    pub(super) send_buffer: RefCell<SendBuffer>,
    pub(super) segmenter: RefCell<Segmenter>,
    /// The packets for other hosts that wait for the end of the round.
    pub(super) queue: RefCell<SendQueue>,
    /// IP identification of the next datagram that is fragmented to fit a tunnel.
    pub(super) fragment_id: Cell<u32>,
    /// Buffer for assembling a frame from several slices.
    pub(super) buffer: RefCell<Vec<u8>>,
    /// The ports whose devices this thread has sent frames to and must flush.
    unflushed: RefCell<Vec<PortId>>,
}

impl Output {
    pub(super) fn new(thread: usize, counters: Arc<Counters>, keys: Arc<ArcSwap<KeyTable>>) -> Output {
        Output {
            thread,
            counters,
            links: Map::default(),
            underlays: Default::default(),
            keys,
            send_buffer: RefCell::default(),
            segmenter: RefCell::default(),
            queue: RefCell::default(),
            // The gateway numbers its own fragments from zero.
            fragment_id: Cell::new(1 << 15),
            buffer: RefCell::default(),
            unflushed: RefCell::default(),
        }
    }

    pub(super) fn underlay(&self, encapsulation: Encapsulation) -> Option<&Arc<Underlay>> {
        self.underlays[encapsulation as usize].as_ref()
    }

    pub(super) fn set_underlay(&mut self, encapsulation: Encapsulation, underlay: Option<Arc<Underlay>>) {
        self.underlays[encapsulation as usize] = underlay;
    }

    pub(super) fn attach(&mut self, port: PortId, link: Arc<PortLink>) {
        self.links.insert(port, link);
    }

    pub(super) fn detach(&mut self, port: PortId) -> Option<Arc<PortLink>> {
        self.links.remove(&port)
    }

    pub(super) fn get(&self, port: PortId) -> Option<&Arc<PortLink>> {
        self.links.get(&port)
    }

    pub(super) fn links(&self) -> impl Iterator<Item = (PortId, &PortLink)> {
        self.links.iter().map(|(port, link)| (*port, &**link))
    }

    pub(super) fn cells(&self) -> &WorkerCells {
        self.counters.of_worker(self.thread)
    }

    /// Records a sample of a dropped frame for troubleshooting.
    pub(super) fn sample_drop<'f>(
        &self,
        reason: DropReason,
        place: DropPlace,
        frame: impl Into<FramePrefix<'f>>,
    ) {
        self.counters.drop_samples.record(self.thread, reason, place, frame.into());
    }

    pub(super) fn cell_of<'a>(&self, link: &'a PortLink) -> &'a PortCell {
        link.cells.of_worker(self.thread)
    }

    /// Writes a frame to a port. The frame is gathered from `pieces`, which start with the virtio-net header.
    pub(super) fn emit(&self, to: PortId, pieces: &[IoSlice<'_>]) -> Cost {
        self.emit_through(to, pieces, None)
    }

    /// Like [`Output::emit`]. See [`Device::send`] for `queue`.
    pub(super) fn emit_through(&self, to: PortId, pieces: &[IoSlice<'_>], queue: Option<usize>) -> Cost {
        let bytes = pieces.iter().map(|piece| piece.len()).sum();
        let frame = FramePrefix { bytes: beginning(pieces), frame_bytes: frame_bytes(bytes) as usize };
        match self.admit(to, bytes, frame) {
            Some(link) if link.needs_packets() => return self.write_completed(to, link, pieces, frame),
            Some(link) => match link.send(pieces, queue) {
                Err(e) if needs_completion(&e) => return self.write_completed(to, link, pieces, frame),
                result => self.count_written(to, link, result, frame),
            },
            None => {}
        }
        Cost::written(bytes)
    }

    /// Writes an unmodified frame to a port. The I/O engine may defer the write, and then reports the result through
    /// [`Output::written`].
    pub(super) fn emit_raw(&self, to: PortId, raw: RawFrame<'_>) -> Cost {
        let bytes = raw.bytes().len();
        let frame = FramePrefix::from(raw.frame());
        let complete = |link| self.write_completed(to, link, &[IoSlice::new(raw.bytes())], frame);
        match self.admit(to, bytes, frame) {
            Some(link) if !link.accepts_unchanged(raw) => {
                link.device.finish_writes(raw);
                return complete(link);
            }
            Some(link) if link.holds_acks() => {
                link.device.finish_writes(raw);
                self.count_written(to, link, link.send(&[IoSlice::new(raw.bytes())], None), frame);
            }
            Some(link) => match link.device.send_raw(to, raw) {
                Some(Err(e)) if needs_completion(&e) => return complete(link),
                Some(result) => self.count_written(to, link, result, frame),
                None => {}
            },
            None => {}
        }
        Cost::written(bytes)
    }

    /// Writes unmodified frames to a port. A virtual machine's ring is locked only once for all of them.
    #[inline]
    pub(super) fn emit_all(&self, to: PortId, frames: &[&[u8]]) -> Cost {
        let parts = frames.iter().map(|raw| raw.split_first_chunk().expect("a valid frame has a header"));
        let (sent, cost) = self.emit_to_guest(to, parts);
        frames[sent..].iter().fold(cost, |cost, raw| cost + self.emit_raw(to, RawFrame::Scratch(raw)))
    }

    /// Writes frames to a virtual machine's port while they need no special treatment, and locks its ring only once. Returns the
    /// number of written frames and their cost. The caller must [emit](Output::emit) the others.
    #[inline]
    pub(super) fn emit_to_guest<'f>(&self, to: PortId, frames: impl Frames<'f>) -> (usize, Cost) {
        let mut sent = 0;
        let mut cost = Cost::default();
        let mut bytes = 0;

        if let Some(link) = self.links.get(&to)
            && let Device::Vm(vm) = &link.device
            && link.to_container.is_unlimited()
            && !link.needs_packets()
        {
            sent = vm.send_all(frames.clone());
            for (header, frame) in frames.take(sent) {
                cost += Cost::written(header.len() + frame.len());
                bytes += frame.len() as u64;
            }
            self.count_delivered(to, link, sent as u64, bytes);
        }
        (sent, cost)
    }

    /// Calls `flush` for each device that has queued frames from this thread. This must happen after
    /// every burst, and before the thread sleeps.
    #[inline]
    pub(super) fn flush(&self, flush: impl Fn(&Device)) {
        let mut unflushed = self.unflushed.borrow_mut();
        while let Some(port) = unflushed.pop() {
            if let Some(link) = self.get(port) {
                flush(&link.device);
            }
        }
    }

    /// Returns the port's device and counters if a frame of this length may be written to the port. Counts a drop and returns
    /// `None` if the port has no device or the frame exceeds the rate limit.
    fn admit(&self, to: PortId, bytes: usize, frame: FramePrefix<'_>) -> Option<&PortLink> {
        let Some(link) = self.links.get(&to) else {
            self.not_sent(to, None, DropReason::TapGone, frame);
            return None;
        };
        if !link.to_container.admits(|| frame_bytes(bytes)) {
            self.not_sent(to, Some(link), link.refusal(), frame);
            return None;
        }
        Some(link)
    }

    /// Counts and records a frame that could not be delivered to a port.
    fn not_sent(&self, to: PortId, link: Option<&PortLink>, reason: DropReason, frame: FramePrefix<'_>) {
        self.cells().not_sent(link.map(|link| self.cell_of(link)), reason);
        self.sample_drop(reason, DropPlace::To(to), frame);
    }

    /// Writes a frame with complete checksums, and segments it first if it is a GSO frame.
    ///
    /// A frame that stays on this host normally has a partial checksum and may contain many segments. The receiving kernel
    /// handles that for its own sockets, but not for programs that read raw frames.
    fn write_completed(
        &self,
        to: PortId,
        link: &PortLink,
        pieces: &[IoSlice<'_>],
        whole: FramePrefix<'_>,
    ) -> Cost {
        let buffer = &mut *self.buffer.borrow_mut();
        gather(pieces, buffer);

        let mut segments = 0;
        let write = |pieces: &[IoSlice<'_>]| {
            segments += 1;
            self.write_packet(to, link, pieces, whole);
        };
        let is_completed = match Frame::parse(buffer) {
            Ok(frame) => self.complete(&frame, write).is_ok(),
            Err(_) => false,
        };
        if !is_completed {
            // The frame is malformed, so the kernel could not complete it either. Write it unchanged.
            self.write_packet(to, link, &[IoSlice::new(buffer)], whole);
        }

        Cost::written(buffer.len()) + Cost::segmented(segments)
    }

    /// Writes a packet to a port, or passes it to the port's inbound impairment.
    fn write_packet(&self, to: PortId, link: &PortLink, pieces: &[IoSlice<'_>], whole: FramePrefix<'_>) {
        match link.inbox.push(to, &link.uses_inbox, pieces) {
            Pushed::NotNeeded => self.count_written(to, link, link.send(pieces, None), whole),
            Pushed::Queued => {}
            Pushed::Full => {
                link.inbox_drops.fetch_add(1, Ordering::Relaxed);
                self.not_sent(to, Some(link), DropReason::ImpairQueue, whole);
            }
        }
    }

    /// Writes a frame that has passed a port's inbound impairment, or counts it if the impairment has dropped it.
    pub(super) fn emit_impaired(&self, to: PortId, raw: &[u8], outcome: Result<(), DropReason>) -> Cost {
        let frame = FramePrefix::from(RawFrame::Scratch(raw).frame());
        match (self.get(to), outcome) {
            (Some(link), Ok(())) => {
                self.count_written(to, link, link.device.send(&[IoSlice::new(raw)], None), frame);
            }
            (link, _) => {
                self.not_sent(to, link.map(Arc::as_ref), outcome.err().unwrap_or(DropReason::TapGone), frame);
            }
        }
        Cost::written(raw.len())
    }

    /// Writes TCP segments as one frame to a port that [accepts that](PortLink::accepts_merged), and counts each of them.
    pub(super) fn emit_merged(&self, to: PortId, headers: &[u8], payload: &[u8], segments: usize) {
        let Some(link) = self.get(to) else { return };
        let bytes = segments as u64 * frame_bytes(headers.len()) + payload.len() as u64;

        match link.send(&[headers, payload].map(IoSlice::new), None) {
            Ok(_) => self.count_delivered(to, link, segments as u64, bytes),
            Err(error) => {
                let frame = FramePrefix {
                    bytes: RawFrame::Scratch(headers).frame(),
                    frame_bytes: bytes as usize / segments,
                };
                for _ in 0..segments {
                    self.not_sent(to, Some(link), device_refusal(&error), frame);
                }
            }
        }
    }

    /// Segments a frame and completes its checksums. Calls `each` with the pieces of every resulting frame, which start with an empty
    /// virtio-net header.
    pub(super) fn complete(
        &self,
        frame: &Frame<'_>,
        mut each: impl FnMut(&[IoSlice<'_>]),
    ) -> Result<(), DropReason> {
        // Reuse the VXLAN segmenter, since tunnels also need segmented frames with complete checksums.
        self.segmenter.borrow_mut().encapsulate(ANY_NETWORK, frame, |datagrams| {
            for datagram in datagrams.each() {
                let mut pieces = [IoSlice::new(&[0; vnet_hdr::HEADER_BYTES]); PIECES_MAX];
                let count = datagram.len().min(PIECES_MAX - 1);
                pieces[1..=count].copy_from_slice(&datagram[..count]);
                pieces[1].advance(vxlan::HEADER_BYTES);
                each(&pieces[..=count]);
            }
        })
    }

    /// Counts the result of a write that the engine has completed.
    pub(super) fn written(&self, to: PortId, result: io::Result<usize>) {
        match self.links.get(&to) {
            Some(link) => self.count_written(to, link, result, FramePrefix::default()),
            None => self.not_sent(to, None, DropReason::TapGone, FramePrefix::default()),
        }
    }

    fn count_written(&self, to: PortId, link: &PortLink, result: io::Result<usize>, frame: FramePrefix<'_>) {
        match result {
            Ok(written) => self.count_delivered(to, link, 1, frame_bytes(written)),
            Err(e) => self.not_sent(to, Some(link), device_refusal(&e), frame),
        }
    }

    /// Counts frames that a device has accepted, and notes whether it must be flushed.
    #[inline]
    fn count_delivered(&self, to: PortId, link: &PortLink, frames: u64, bytes: u64) {
        self.cells().sent(self.cell_of(link), frames, bytes);
        if link.device.claim_flush() {
            self.unflushed.borrow_mut().push(to);
        }
    }
}

/// The context that a worker needs to send frames during one burst.
#[derive(Clone, Copy)]
pub(super) struct TxContext<'a> {
    pub(super) tables: &'a Tables,
    pub(super) output: &'a Output,
    pub(super) now: Instant,
}

impl TxContext<'_> {
    /// Handles a tunneled frame with VNI 0, which is reserved for probes. Probes are answered or recorded, and other frames are
    /// dropped. A probe from an unknown tunnel endpoint is never answered. It is counted as a drop but still recorded, because a node
    /// may be sending from an unexpected address.
    #[cold]
    pub(super) fn take_probe(&self, from: IpAddr, frame: &[u8]) {
        let output = self.output;
        if let Some(reply) = Probe::echo_reply(frame)
            && self.tables.vteps.contains(&from)
            && let Some(underlay) = output.underlay(Encapsulation::Vxlan)
        {
            underlay.send(from, 0, Ecn::NotEct, &Datagrams::one(&[IoSlice::new(&reply)]));
            return;
        }

        let probe = Probe::read(frame);
        if let Some(probe) = probe {
            output.counters.probes.record(ReceivedProbe { probe, from, frame_bytes: frame.len() });
        }

        let reason = match probe {
            Some(_) if self.tables.vteps.contains(&from) => return,
            Some(_) => DropReason::UnknownVtep,
            None => DropReason::UnknownVni,
        };
        output.cells().dropped(None, reason);
        output.sample_drop(reason, DropPlace::FromHost(from), frame);
    }
}

/// Whether a device refused a frame because of its offloads. See [`Device::send`].
fn needs_completion(error: &io::Error) -> bool {
    error.raw_os_error() == Some(libc::EOPNOTSUPP)
}

/// Maps a device error to a drop reason.
fn device_refusal(error: &io::Error) -> DropReason {
    match error.raw_os_error() {
        Some(libc::EAGAIN | libc::ENOBUFS) => DropReason::TapFull,
        Some(libc::EBADFD | libc::EIO | libc::ENXIO) => DropReason::TapGone,
        Some(libc::EMSGSIZE) => DropReason::Oversized,
        Some(libc::ENOSPC) => DropReason::VmFull,
        Some(libc::ENOTCONN) => DropReason::VmDisconnected,
        _ => DropReason::TapRefused,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dropped_frame_in_pieces_is_sampled_with_its_whole_length() {
        let counters = Arc::new(Counters::new(1, Vec::new()));
        let output = Output::new(0, Arc::clone(&counters), Arc::default());
        let pieces = [&[0; vnet_hdr::HEADER_BYTES][..], &[1; 60], &[2; 500], &[3; 440]].map(IoSlice::new);
        output.emit(PortId(7), &pieces);
        // An I/O engine may report a failure after the frame's data is no longer available.
        output.written(PortId(7), Err(io::ErrorKind::WouldBlock.into()));
        let samples: Vec<_> = counters
            .drop_samples
            .after(0)
            .iter()
            .map(|sample| (sample.bytes().to_vec(), sample.frame_bytes))
            .collect();
        assert_eq!(samples, [(vec![1; 60], 1000), (vec![], 0)]);
    }
}
