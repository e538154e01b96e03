//! Probe packets that cluster nodes send to test the underlay network between them.
//!
//! A probe is a VXLAN packet with the VNI 0, which no network uses. Receivers therefore never forward it, and anything other than
//! a cluster node drops it.
//!
//! A probe may be an *echo request*, which the receiver returns as an ordinary probe.

use vswitch_proto::id::NodeId;
use vswitch_proto::wire::vxlan;

/// Minimum length of a probe frame, which holds the fields of [`Probe`].
const FRAME_BYTES_MIN: usize = BEGIN.len() + 16;

/// Offset of a byte that is 1 if the frame was sent through the kernel's VXLAN device.
const DEVICE_AT: usize = FRAME_BYTES_MIN;

/// Offset of a byte that is 1 in an echo request.
const ECHO_AT: usize = DEVICE_AT + 1;

/// Length of the frames of an echo request and its reply, which is the minimum for Ethernet.
const ECHO_FRAME_BYTES: usize = 60;

/// Offset of the bytes in a probe frame that give the sender's eBPF program the destination and the flow hash. Receivers ignore
/// these bytes.
pub const WAY_AT: usize = 40;

/// VXLAN header with the VNI 0 and the I flag, which marks the VNI as valid.
const HEADER: [u8; vxlan::HEADER_BYTES] = [8, 0, 0, 0, 0, 0, 0, 0];

/// Start of every probe frame: two unused MAC addresses, Local Experimental EtherType 2 (IEEE 802 section 9.2.4), and a magic
/// string.
const BEGIN: [u8; 22] = *b"\x02\0\0\0\0\x01\x02\0\0\0\0\x02\x88\xb6vswprobe";

/// The contents of a probe packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Probe {
    /// Random ID of the test run. The sender uses it to ask the other nodes which probes they received.
    pub run_id: u64,
    pub sender: NodeId,
    /// Whether the probe was sent through the kernel's VXLAN device, like the frames of the fast path.
    pub is_by_device: bool,
}

impl Probe {
    /// Builds a probe frame that is padded to at least `bytes` bytes.
    pub fn to_frame(self, bytes: usize) -> Vec<u8> {
        let fields = [self.run_id.to_be_bytes(), self.sender.0.to_be_bytes()].concat();
        let mut frame = [&BEGIN[..], &fields, &[u8::from(self.is_by_device)]].concat();
        frame.resize(bytes.max(frame.len()), 0);
        frame
    }

    /// Builds the UDP payload of a probe: a VXLAN header and a frame of `frame_bytes` bytes.
    pub fn to_datagram(self, frame_bytes: usize) -> Vec<u8> {
        [&HEADER[..], &self.to_frame(frame_bytes)].concat()
    }

    /// Builds the UDP payload of an echo request.
    pub fn to_echo_request(self) -> Vec<u8> {
        let mut datagram = self.to_datagram(ECHO_FRAME_BYTES);
        datagram[HEADER.len() + ECHO_AT] = 1;
        datagram
    }

    /// Builds the UDP payload of the reply, if `frame` is an echo request. The reply is no larger than the request.
    pub fn echo_reply(frame: &[u8]) -> Option<[u8; HEADER.len() + ECHO_FRAME_BYTES]> {
        if frame.len() != ECHO_FRAME_BYTES || !frame.starts_with(&BEGIN) || frame[ECHO_AT] != 1 {
            return None;
        }

        let mut datagram = [0; HEADER.len() + ECHO_FRAME_BYTES];
        datagram[..HEADER.len()].copy_from_slice(&HEADER);
        datagram[HEADER.len()..][..FRAME_BYTES_MIN].copy_from_slice(&frame[..FRAME_BYTES_MIN]);
        Some(datagram)
    }

    /// Parses the inner frame of a VXLAN packet with the VNI 0 as a probe.
    #[inline]
    pub fn read(frame: &[u8]) -> Option<Probe> {
        let (run_id, rest) = frame.strip_prefix(&BEGIN)?.split_first_chunk()?;
        let sender = NodeId(u64::from_be_bytes(*rest.first_chunk()?));
        let is_by_device = frame.get(DEVICE_AT) == Some(&1);
        Some(Probe { run_id: u64::from_be_bytes(*run_id), sender, is_by_device })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::forward::{DropReason, vxlan::decapsulate};

    #[test]
    fn an_echo_request_is_returned_only_once() {
        let probe = Probe { run_id: 7 << 40, sender: NodeId(3), is_by_device: false };
        let request = probe.to_echo_request();
        let reply = Probe::echo_reply(&request[8..]).unwrap();

        assert_eq!(reply.len(), request.len());
        assert_eq!(Probe::read(&reply[8..]), Some(probe));
        assert_eq!(Probe::echo_reply(&reply[8..]), None);
        assert_eq!(Probe::echo_reply(&request[8..request.len() - 1]), None);
    }

    #[test]
    fn a_probe_is_read_from_a_datagram_that_is_in_no_network() {
        let probe = Probe { run_id: 7 << 40, sender: NodeId(3), is_by_device: false };
        for bytes in [0, 100, 1472] {
            let probe = Probe { is_by_device: bytes == 100, ..probe };
            let datagram = probe.to_datagram(bytes);
            assert_eq!(datagram.len(), vxlan::HEADER_BYTES + bytes.max(FRAME_BYTES_MIN + 1));
            assert_eq!(decapsulate(&datagram).map(drop), Err(DropReason::UnknownVni));
            assert_eq!(Probe::read(&datagram[vxlan::HEADER_BYTES..]), Some(probe));
        }
        let datagram = probe.to_datagram(0);
        (0..FRAME_BYTES_MIN).for_each(|length| assert_eq!(Probe::read(&datagram[8..8 + length]), None));
        assert_eq!(Probe::read(&datagram), None);
    }
}
