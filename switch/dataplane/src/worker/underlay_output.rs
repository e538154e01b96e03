//! Sends tunnel packets through the underlay, and encrypts them if their network requires it.
//!
//! A system call for each small frame would take most of a worker's time. Such frames therefore wait in the worker's
//! [queue](vswitch_datapath::forward::send_queue) until its inputs are empty or the round ends, and never for a timer. The segments
//! of a GSO frame already share a call, and are sent at once.

use std::io;
use std::net::IpAddr;
use std::time::Instant;

use vswitch_datapath::budget::Cost;
use vswitch_datapath::forward::DropReason;
use vswitch_datapath::forward::send_queue::{Added, Way};
use vswitch_datapath::frame::{Datagrams, Frame};
use vswitch_proto::api::TunnelCounter;
use vswitch_proto::wire::encapsulation::Encapsulation;

use super::output::Output;
use crate::counters::WorkerCells;
use crate::drop_samples::{DropPlace, FramePrefix};
use crate::underlay::{How, Sent, Underlay};

impl Output {
    pub(super) fn send_or_queue(&self, now: Instant, way: Way, flow: u32, datagrams: &Datagrams<'_>) -> Cost {
        let count = datagrams.count();
        let bytes = datagrams.bytes();
        let queue = &mut *self.queue.borrow_mut();
        let must_drain = if count == 1 { queue.is_full(bytes) } else { queue.has_flow(way.vtep, flow) };
        if must_drain {
            queue.drain(|way, datagrams| self.send(now, way, datagrams));
        }

        let cipher =
            if way.encapsulation == Encapsulation::Encrypted { Cost::cipher(bytes) } else { Cost::default() };
        if count > 1 {
            self.send(now, way, datagrams);
        } else if queue.push(way, flow, datagrams.slices()) == Added::ToGroup {
            return Cost::added(bytes) + cipher;
        }
        Cost::sent(count, bytes) + cipher
    }

    /// Sends the queued packets. This must happen before the thread waits for more frames.
    #[inline]
    pub(super) fn send_queued(&self) {
        let mut queue = self.queue.borrow_mut();
        if !queue.is_empty() {
            let now = Instant::now();
            queue.drain(|way, datagrams| self.send(now, way, datagrams));
        }
    }

    fn send(&self, now: Instant, way: Way, datagrams: &Datagrams<'_>) {
        let Way { vtep, lane, ecn, .. } = way;
        let Some(underlay) = self.underlay(way.encapsulation) else {
            return self.count_lost(vtep, DropReason::UnderlayAbsent, datagrams.count());
        };

        let sent = match way.encapsulation {
            Encapsulation::Encrypted => return self.encrypt(now, underlay, way, datagrams),
            Encapsulation::Vxlan => underlay.send(vtep, lane, ecn, datagrams),
        };

        let lost = datagrams.count() - sent.datagrams;
        self.count_sent(vtep, sent, datagrams, lost);
    }

    /// Encrypts VXLAN packets and sends them.
    fn encrypt(&self, now: Instant, underlay: &Underlay, way: Way, datagrams: &Datagrams<'_>) {
        let keys = self.keys.load();
        let mut left = datagrams.count();
        let encrypted = keys.route(now, way.vtep).and_then(|route| {
            let packed = route.packed(datagrams);
            route.encrypt(way.lane, datagrams, &mut self.send_buffer.borrow_mut(), |packets| {
                let sent = underlay.send_to(route.target(), way.lane, way.ecn, packets);
                let frames = left.min(packets.count() * packed);
                let lost = frames.saturating_sub(sent.datagrams * packed);
                self.count_sent(way.vtep, sent, packets, lost);
                left -= frames;
            })
        });

        if let Err(error) = encrypted {
            self.count_lost(way.vtep, error.into(), left);
        }
    }

    /// Counts and records a frame that could not be sent to a tunnel endpoint.
    pub(super) fn not_tunneled(&self, vtep: IpAddr, reason: DropReason, frame: &Frame<'_>) {
        self.cells().drops.add(reason, 1);
        self.sample_drop(reason, DropPlace::ToHost(vtep), frame.bytes());
    }

    fn count_lost(&self, vtep: IpAddr, reason: DropReason, frames: usize) {
        self.cells().drops.add(reason, frames as u64);
        self.sample_drop(reason, DropPlace::ToHost(vtep), FramePrefix::default());
    }

    /// Counts the result of sending datagrams to a tunnel endpoint. `lost` is the number of frames in those that were not sent.
    fn count_sent(&self, vtep: IpAddr, sent: Sent, datagrams: &Datagrams<'_>, lost: usize) {
        let WorkerCells { tunnel, .. } = self.cells();
        match sent.how {
            How::AtOnce if sent.error.is_none() => tunnel.add(TunnelCounter::SegmentedSends, 1),
            How::Refused => tunnel.add(TunnelCounter::RefusedSends, 1),
            How::AtOnce | How::OneByOne => {}
        }

        let bytes = datagrams.bytes().min(sent.datagrams * datagrams.bytes_each());
        tunnel.add(TunnelCounter::TxDatagrams, sent.datagrams as u64);
        tunnel.add(TunnelCounter::TxBytes, bytes as u64);
        if let Some(error) = sent.error {
            self.count_lost(vtep, underlay_refusal(&error), lost);
        }
    }
}

/// Maps an underlay socket error to a drop reason.
pub(super) fn underlay_refusal(error: &io::Error) -> DropReason {
    match error.raw_os_error() {
        Some(libc::EAGAIN | libc::ENOBUFS) => DropReason::UnderlayFull,
        Some(libc::EMSGSIZE) => DropReason::TunnelTooBig,
        Some(
            libc::ENETUNREACH
            | libc::EHOSTUNREACH
            | libc::ENETDOWN
            | libc::EADDRNOTAVAIL
            | libc::EAFNOSUPPORT
            | libc::EINVAL,
        ) => DropReason::UnderlayUnreachable,
        _ => DropReason::UnderlayRefused,
    }
}
