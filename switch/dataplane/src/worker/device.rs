//! The devices that connect ports to their containers. The rest of the worker handles all kinds of device through [`Device`].

use std::io::{self, IoSlice};
use std::os::fd::AsFd;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use vswitch_proto::command::Impairment;
use vswitch_proto::id::PortId;
use vswitch_proto::wire::vnet_hdr;
use vswitch_sys::netns::NetNs;
use vswitch_sys::ring::{Filled, SharedFd};

use super::source::Source;
use crate::tap::{Offloads, Tap};

/// The device of a port. Any worker may send to it, but only one worker receives from it. In both directions, each frame starts
/// with a virtio-net header.
#[derive(Debug)]
pub enum Device {
    Tap(Tap),
}

/// The kinds of frames that a device accepts.
#[derive(Debug, Clone, Copy)]
pub(super) struct Capabilities {
    /// Whether the device accepts partial checksums and GSO frames. If not, the worker completes and segments them.
    pub(super) accepts_offloads: bool,
    /// Whether the NAT gateway may combine UDP datagrams into one GSO frame.
    pub(super) accepts_udp_gso: bool,
}

/// A frame as an I/O engine read it, including the virtio-net header.
#[derive(Debug, Clone, Copy)]
pub(super) enum RawFrame<'a> {
    /// The frame is in a buffer that is reused for the next frame.
    Scratch(&'a [u8]),
    /// The frame is in an io_uring buffer, which stays reserved until the frame is written.
    RingBuffer(&'a Filled<'a>),
}

impl<'a> RawFrame<'a> {
    pub(super) fn bytes(self) -> &'a [u8] {
        match self {
            RawFrame::Scratch(bytes) => bytes,
            RawFrame::RingBuffer(filled) => filled.bytes(),
        }
    }

    /// Returns the frame without its virtio-net header.
    pub(super) fn frame(self) -> &'a [u8] {
        self.bytes().get(vnet_hdr::HEADER_BYTES..).unwrap_or_default()
    }
}

impl From<Tap> for Device {
    fn from(tap: Tap) -> Device {
        Device::Tap(tap)
    }
}

impl Device {
    /// Returns how frames are received from the device, and the descriptor that the I/O engine waits on. The descriptor reports
    /// POLLERR once the device has been removed.
    pub(super) fn source(&self, port: PortId) -> (Source, &SharedFd) {
        match self {
            Device::Tap(tap) => (Source::Port(port), tap.descriptor()),
        }
    }

    pub(super) fn capabilities(&self) -> Capabilities {
        match self {
            Device::Tap(tap) => Capabilities { accepts_offloads: true, accepts_udp_gso: tap.granted().uso() },
        }
    }

    /// Sends one frame, gathered from `pieces`, and returns its length.
    pub(super) fn send(&self, pieces: &[IoSlice<'_>]) -> io::Result<usize> {
        match self {
            Device::Tap(tap) => tap.write_gathered(pieces),
        }
    }

    /// Sends an unmodified frame and returns its length. Returns `None` if the I/O engine has queued the write, and will report
    /// the result for `port` later.
    pub(super) fn send_raw(&self, port: PortId, raw: RawFrame<'_>) -> Option<io::Result<usize>> {
        match (self, raw) {
            (Device::Tap(tap), RawFrame::Scratch(bytes)) => Some(tap.write(bytes)),
            (Device::Tap(tap), RawFrame::RingBuffer(filled)) => {
                filled.write(tap.descriptor(), port.0).transpose()
            }
        }
    }

    /// Whether the device has frames that the worker has not read yet.
    pub(super) fn has_unread_frames(&self) -> bool {
        match self {
            Device::Tap(tap) => {
                let mut polled = [PollFd::new(tap.as_fd(), PollFlags::POLLIN)];
                poll(&mut polled, PollTimeout::ZERO).is_ok_and(|ready| ready > 0)
            }
        }
    }

    pub(super) fn set_carrier(&self, has_carrier: bool) -> io::Result<()> {
        match self {
            Device::Tap(tap) => tap.set_carrier(has_carrier),
        }
    }

    /// Disables the container's offloads that would defeat a link impairment, and enables the others. Segmentation offload is
    /// disabled if the impairment acts on individual packets. Checksum offload is disabled if it corrupts packets, so that the
    /// recipient detects the damage.
    pub(super) fn set_offloads_for(&self, impairment: Option<&Impairment>) -> io::Result<()> {
        let no_gso = impairment.is_some_and(Impairment::needs_packets);
        let no_csum = impairment.is_some_and(|impairment| impairment.corruption_ppm > 0);
        match self {
            Device::Tap(tap) => tap.set_offloads(Offloads { no_csum, no_tso: no_gso, no_uso: no_gso }),
        }
    }

    /// Opens the network namespace that contains the device's interface, if the kernel reports it.
    pub(super) fn namespace(&self) -> Option<NetNs> {
        match self {
            Device::Tap(tap) => tap.namespace().ok(),
        }
    }

    /// Closes the device and removes it, even if it is persistent. A device that was already removed is not an error.
    pub fn delete(self) -> io::Result<()> {
        match self {
            Device::Tap(tap) => tap.delete(),
        }
    }
}
