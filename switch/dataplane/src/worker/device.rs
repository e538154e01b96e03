//! The devices that connect ports to their containers. The rest of the worker handles all kinds of device through [`Device`].

use std::io::{self, IoSlice};
use std::os::fd::AsFd;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use vswitch_datapath::budget::Readiness;
use vswitch_proto::id::PortId;
use vswitch_sys::netns::NetNs;
use vswitch_sys::ring::SharedFd;
use vswitch_sys::tun;

use super::raw_frame::RawFrame;
use super::source::{Polled, Source};
use crate::tap::Tap;
use crate::vm::{Burst, SendError, VmDevice};
use crate::xdp::XdpDevice;

/// The device of a port. Any worker may send to it, but only one worker receives from each of its queues. In both directions, each frame starts
/// with a virtio-net header.
#[derive(Debug)]
pub enum Device {
    Tap(Tap),
    Vm(VmDevice),
    Xdp(XdpDevice),
}

impl From<Tap> for Device {
    fn from(tap: Tap) -> Device {
        Device::Tap(tap)
    }
}

impl From<VmDevice> for Device {
    fn from(vm: VmDevice) -> Device {
        Device::Vm(vm)
    }
}

impl From<XdpDevice> for Device {
    fn from(xdp: XdpDevice) -> Device {
        Device::Xdp(xdp)
    }
}

impl From<SendError> for io::Error {
    fn from(error: SendError) -> io::Error {
        io::Error::from_raw_os_error(match error {
            SendError::Disconnected => libc::ENOTCONN,
            SendError::Full => libc::ENOSPC,
            SendError::Offload => libc::EOPNOTSUPP,
        })
    }
}

impl Device {
    /// Returns how frames are received from the device, and the descriptor that the I/O engine waits on. The descriptor reports
    /// POLLERR once the device has been removed.
    pub(super) fn source(&self, port: PortId, queue: usize) -> (Source, &SharedFd) {
        match self {
            Device::Tap(tap) => (Source::Port(port), &tap.queues()[queue]),
            Device::Vm(vm) => (Source::Polled(Polled::Vm(port)), vm.descriptor()),
            Device::Xdp(xdp) => (Source::Polled(Polled::Vm(port)), xdp.descriptor()),
        }
    }

    pub(super) fn queues(&self) -> usize {
        match self {
            Device::Tap(tap) => tap.queues().len(),
            Device::Vm(_) | Device::Xdp(_) => 1,
        }
    }

    /// Whether the NAT gateway may combine UDP datagrams into one GSO frame.
    pub(super) fn accepts_udp_gso(&self) -> bool {
        match self {
            Device::Tap(tap) => tap.granted().uso(),
            Device::Vm(_) | Device::Xdp(_) => false,
        }
    }

    /// Sends one frame, gathered from `pieces`, and returns its length. Fails with EOPNOTSUPP if the frame must first be
    /// segmented or have its checksum completed. With a `queue`, a TAP puts the replies to the frame into that queue.
    pub(super) fn send(&self, pieces: &[IoSlice<'_>], queue: Option<usize>) -> io::Result<usize> {
        match self {
            Device::Tap(tap) => tap.write_gathered(pieces, queue),
            Device::Vm(vm) => Ok(vm.send(pieces).map(|()| pieces.iter().map(|piece| piece.len()).sum())?),
            Device::Xdp(xdp) => Ok(xdp.send(pieces)?),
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
            (Device::Vm(_) | Device::Xdp(_), _) => Some(self.send(&[IoSlice::new(raw.bytes())], None)),
        }
    }

    /// Performs the writes to this device that the I/O engine has queued, so that `raw` can be written without overtaking them.
    pub(super) fn finish_writes(&self, raw: RawFrame<'_>) {
        if let (Device::Tap(tap), RawFrame::RingBuffer(filled)) = (self, raw) {
            filled.submit_writes_to(tap.descriptor());
        }
    }

    /// Returns true if the caller, which has sent a frame, must [flush](Device::flush) the device.
    #[inline]
    pub(super) fn claim_flush(&self) -> bool {
        match self {
            Device::Tap(_) => false,
            Device::Vm(vm) => vm.claim_flush(),
            Device::Xdp(xdp) => xdp.claim_flush(),
        }
    }

    /// Passes on the frames that the device has queued. Only workers may call this, and other threads call `wake_worker` instead.
    pub(super) fn flush(&self) {
        match self {
            Device::Tap(_) => {}
            Device::Vm(vm) => vm.flush(),
            Device::Xdp(xdp) => xdp.flush(),
        }
    }

    /// Makes the worker that reads the device flush it.
    pub(super) fn wake_worker(&self) {
        match self {
            Device::Tap(_) => {}
            Device::Vm(vm) => vm.wake_worker(),
            Device::Xdp(xdp) => xdp.wake_worker(),
        }
    }

    /// Replaces the contents of `burst` with frames from a device that the I/O engine does not read.
    #[inline]
    pub(super) fn receive(&self, burst: &mut Burst) -> Readiness {
        match self {
            Device::Tap(_) => Readiness::Drained,
            Device::Vm(vm) => vm.receive(burst),
            Device::Xdp(xdp) => xdp.receive(burst),
        }
    }

    /// Whether the device's frames are in shared memory, so that checking for them needs no system call.
    pub(super) fn is_pollable(&self) -> bool {
        match self {
            Device::Tap(_) => false,
            Device::Vm(vm) => vm.is_pollable(),
            Device::Xdp(_) => true,
        }
    }

    /// Makes sure that the device signals its next frame. Returns [`Readiness::Ready`] if a frame has arrived without a signal.
    pub(super) fn prepare_to_sleep(&self) -> Readiness {
        match self {
            Device::Vm(vm) => vm.prepare_to_sleep(),
            Device::Tap(_) | Device::Xdp(_) => Readiness::Drained,
        }
    }

    /// Whether a queue has frames that its worker has not read yet.
    pub(super) fn has_unread_frames(&self, queue: usize) -> bool {
        match self {
            Device::Tap(tap) => {
                let mut polled = [PollFd::new(tap.queues()[queue].as_fd(), PollFlags::POLLIN)];
                poll(&mut polled, PollTimeout::ZERO).is_ok() && polled[0].all() == Some(true)
            }
            // The answer matters only for flows that are offloaded to the kernel, which a guest's flows never are.
            Device::Vm(_) | Device::Xdp(_) => false,
        }
    }

    pub(super) fn set_carrier(&self, has_carrier: bool) -> io::Result<()> {
        match self {
            Device::Tap(tap) => tap.set_carrier(has_carrier),
            Device::Vm(vm) => {
                vm.set_carrier(has_carrier);
                Ok(())
            }
            Device::Xdp(_) => Ok(()),
        }
    }

    /// Opens the network namespace that contains the device's interface, if the kernel reports it.
    pub(super) fn namespace(&self) -> Option<NetNs> {
        match self {
            Device::Tap(tap) => tap.namespace().ok(),
            Device::Vm(_) | Device::Xdp(_) => None,
        }
    }

    /// Returns the namespace and the current name of the device's interface, if the device is a TAP.
    pub fn tap_interface(&self) -> Option<(NetNs, String)> {
        let Device::Tap(tap) = self else { return None };
        Some((self.namespace()?, tun::name(tap).ok()?))
    }

    /// Closes the device and removes it, even if it is persistent. A device that was already removed is not an error.
    pub fn delete(self) -> io::Result<()> {
        match self {
            Device::Tap(tap) => tap.delete(),
            Device::Vm(_) | Device::Xdp(_) => Ok(()),
        }
    }
}
