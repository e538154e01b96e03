//! Reuses a forwarding decision for the next frames of a burst.
//!
//! Consecutive frames from a port usually have the same MAC addresses. For an ordinary unicast frame, [`decide`](super::decide)
//! looks at the rest of the frame only to check its length and to apply port security. A [`Run`] repeats these checks for each
//! frame, and skips all table lookups.

use vswitch_proto::command::NetworkKind;
use vswitch_proto::id::PortId;

use super::guard::{self, Source};
use super::{Decision, Verdict};
use crate::frame::Frame;
use crate::tables::{EntryPoint, Side};

/// Length of the destination and source MAC addresses.
const ADDRESSES_BYTES: usize = 12;

/// A decision that sends a frame from one local port to another, and has no side effects. It is valid only for the burst that it
/// was made in.
#[derive(Debug, Clone, Copy)]
pub struct Run<'t> {
    pub to: PortId,
    entry: EntryPoint<'t>,
    addresses: [u8; ADDRESSES_BYTES],
    mtu: usize,
}

impl<'t> Run<'t> {
    /// Starts a run with a frame and its decision. Returns `None` if the decision cannot be reused.
    #[inline]
    pub fn start(frame: &Frame<'_>, decision: &Decision<'t>) -> Option<Run<'t>> {
        let Decision {
            entry: Some(entry @ EntryPoint { side: Side::Port(_, port), .. }),
            verdict: Verdict::Port(to),
            learn: None,
            charge: None,
            is_carried: false,
            rewrite: None,
        } = *decision
        else {
            return None;
        };

        // Frames to and from the host, and all frames on a LAN, are subject to further checks of their contents.
        if entry.is_host() || entry.network.host == Some(to) || entry.network.lan.is_some() {
            return None;
        }

        let addresses = *frame.bytes().first_chunk()?;
        Some(Run { to, entry, addresses, mtu: port.mtu as usize })
    }

    /// Returns true only if a later frame from the same port would get the same decision.
    #[inline]
    pub fn includes(&self, frame: &Frame<'_>) -> bool {
        if self.entry.network.kind == NetworkKind::Wire {
            return true;
        }

        frame.bytes().first_chunk() == Some(&self.addresses)
            && frame.packet_bytes() <= self.mtu
            && guard::checksum::is_harmless(frame)
            && guard::check(&self.entry, frame.ethernet()) == Ok(Source::Registered)
    }
}
