//! Reuses a forwarding decision for later frames of a burst.
//!
//! The frames of a burst usually have only a few pairs of MAC addresses. For an ordinary unicast frame, [`decide`](super::decide)
//! looks at the rest of the frame only to check its length and to apply port security. A [`Run`] repeats these checks for each
//! frame, and skips all table lookups.

use vswitch_proto::command::NetworkKind;
use vswitch_proto::id::PortId;
use vswitch_proto::wire::ethernet::{self, Ethernet};
use vswitch_proto::wire::vnet_hdr;

use super::guard::{self, Source};
use super::{Decision, Verdict};
use crate::frame::{FRAME_BYTES_MAX, Frame};
use crate::tables::{EntryPoint, Port, Side};

/// Length of the destination and source MAC addresses.
const ADDRESSES_BYTES: usize = 12;

/// A decision that sends a frame from one local port to another, and has no side effects. It is valid until the burst ends, or a
/// frame of the burst gets any other kind of decision.
#[derive(Debug, Clone, Copy)]
pub struct Run<'t> {
    pub to: PortId,
    pub(super) entry: EntryPoint<'t>,
    port: &'t Port,
    addresses: [u8; ADDRESSES_BYTES],
    is_wire: bool,
    /// Maximum length of a frame in [`Run::includes_unparsed`].
    frame_bytes_max: usize,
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
        let is_wire = entry.network.kind == NetworkKind::Wire;
        let mtu = if is_wire { FRAME_BYTES_MAX } else { port.mtu as usize };
        let frame_bytes_max = FRAME_BYTES_MAX.min(ethernet::HEADER_BYTES + mtu);
        Some(Run { to, entry, port, addresses, is_wire, frame_bytes_max })
    }

    /// Returns true only if a later frame from the same port would get the same decision.
    #[inline]
    pub fn includes(&self, frame: &Frame<'_>) -> bool {
        if self.is_wire {
            return true;
        }

        self.has_addresses_of(frame.bytes())
            && frame.packet_bytes() <= self.port.mtu as usize
            && guard::checksum::is_harmless(frame)
            && guard::check(&self.entry, frame.ethernet()) == Ok(Source::Registered)
    }

    /// Recognizes the usual frames of the run without parsing them. Those have no offloads, and come from the port's own addresses.
    /// `raw` starts with the virtio-net header. If this returns false, [`Run::includes`] may still return true.
    #[inline(always)]
    pub fn includes_unparsed(&self, raw: &[u8]) -> bool {
        let Some((header, bytes)) = raw.split_first_chunk() else { return false };
        let Some(ethernet) = Ethernet::new(bytes) else { return false };

        self.has_addresses_of(bytes)
            && *header == [0; vnet_hdr::HEADER_BYTES]
            && bytes.len() <= self.frame_bytes_max
            && (self.is_wire || guard::is_from_port(self.port, &ethernet))
    }

    /// Whether a frame has the run's MAC addresses. On a wire, the addresses do not matter.
    #[inline(always)]
    pub(super) fn has_addresses_of(&self, frame: &[u8]) -> bool {
        frame.first_chunk() == Some(&self.addresses) || self.is_wire
    }
}
