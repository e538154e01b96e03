//! Builds UDP and ICMP packets for a container, and segments or fragments them to suit its interface.

use std::io::IoSlice;

use vswitch_datapath::budget::Cost;
use vswitch_datapath::frame::headers::{PROTOCOL_UDP, UDP_HEADER_BYTES};
use vswitch_datapath::frame::packet::{Envelope, HOPS};
use vswitch_datapath::gateway::fragments;
use vswitch_datapath::gateway::udp::{self, Ports};
use vswitch_proto::id::PortId;
use vswitch_proto::wire::vnet_hdr;

use crate::Context;

/// Maximum number of I/O slices in a frame's payload.
pub(crate) const PIECES_MAX: usize = 16;

/// Writes packets to one container.
pub(crate) struct ContainerWriter<'a> {
    pub(crate) cx: &'a Context<'a>,
    pub(crate) port: PortId,
    pub(crate) mtu: usize,
    pub(crate) envelope: Envelope,
    /// IP identification for the next fragmented packet. It is unique per worker, and therefore per container.
    pub(crate) next_id: &'a mut u32,
}

impl ContainerWriter<'_> {
    /// Writes UDP datagrams of `segment_bytes` bytes each; only the last may be shorter. They are sent as one GSO frame if the
    /// container's interface supports that. `payload` has at most [`PIECES_MAX`] slices, and no datagram may span two slices.
    pub fn write_datagrams(&mut self, ports: Ports, payload: &[IoSlice<'_>], segment_bytes: usize) -> Cost {
        let takes_segments = self.cx.switch.accepts_udp_gso(self.port);
        match u16::try_from(segment_bytes) {
            Ok(segment) if takes_segments && self.fits(UDP_HEADER_BYTES + segment_bytes) => {
                self.write_whole(ports, payload, Some(segment))
            }
            _ => {
                let datagrams = payload.iter().flat_map(|piece| piece.chunks(segment_bytes.max(1)));
                let mut cost = Cost::default();
                datagrams.for_each(|payload| cost += self.write_datagram(ports, payload));
                cost
            }
        }
    }

    pub fn write_datagram(&mut self, ports: Ports, payload: &[u8]) -> Cost {
        if self.fits(UDP_HEADER_BYTES + payload.len()) {
            return self.write_whole(ports, &[IoSlice::new(payload)], None);
        }
        self.write_message(PROTOCOL_UDP, &ports.header(&self.envelope, payload), payload)
    }

    fn write_whole(&self, ports: Ports, payload: &[IoSlice<'_>], segment_bytes: Option<u16>) -> Cost {
        let mut buffer = [0; udp::HEADERS_MAX];
        let mut pieces = [IoSlice::new(&[]); 1 + PIECES_MAX];
        let payload_bytes = payload.iter().map(|piece| piece.len()).sum();
        let length = ports.write_headers(&self.envelope, payload_bytes, segment_bytes, &mut buffer);
        let pieces = &mut pieces[..=payload.len()];
        pieces[0] = IoSlice::new(&buffer[..length]);
        pieces[1..].copy_from_slice(payload);
        self.cx.write(self.port, pieces)
    }

    /// Writes a transport message that consists of an 8-byte header and a payload. The message is fragmented if it exceeds the
    /// container's MTU.
    pub fn write_message(&mut self, protocol: u8, header: &[u8; 8], payload: &[u8]) -> Cost {
        let mut buffer = [0; fragments::HEADERS_MAX];
        let bytes = header.len() + payload.len();
        if self.fits(bytes) {
            self.envelope.write(&mut buffer, protocol, HOPS, bytes);
            let pieces = [&buffer[..self.envelope.transport_at()], header, payload];
            return self.cx.write(self.port, &pieces.map(IoSlice::new));
        }

        let id = *self.next_id;
        *self.next_id = id.wrapping_add(1);

        let mut cost = Cost::default();
        for (fragment, range) in fragments::parts(&self.envelope, bytes, self.mtu, id) {
            let length =
                fragments::write_headers(&self.envelope, protocol, fragment, range.len(), &mut buffer);
            // Only the first fragment contains the header. The header always fits, because 8 bytes is the minimum fragment size.
            let first: &[u8] = if range.start == 0 { header } else { &[] };
            let payload = &payload[range.start.saturating_sub(header.len())..range.end - header.len()];
            let pieces = [&buffer[..length], first, payload];
            cost += self.cx.write(self.port, &pieces.map(IoSlice::new));
        }

        cost
    }

    /// Whether a transport message fits into one packet to the container.
    fn fits(&self, message_bytes: usize) -> bool {
        const LINK_BYTES: usize = vnet_hdr::HEADER_BYTES + vswitch_proto::wire::ethernet::HEADER_BYTES;
        self.envelope.transport_at() - LINK_BYTES + message_bytes <= self.mtu
    }
}
