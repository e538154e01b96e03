//! TAP devices: container interfaces whose frames the switch reads and writes through a file descriptor
//! (Documentation/networking/tuntap.rst, include/uapi/linux/if_tun.h).
//!
//! In both directions, each frame is preceded by a 12-byte virtio-net header. With all offloads enabled, a frame of up to 64 KiB
//! with a partial checksum takes one read and one write. Offloads, header size and byte order are properties of the device and
//! outlive the descriptor, so they are set on every attach. The header is little-endian on all architectures.
//!
//! # Queues
//! The kernel spreads the flows of a multi-queue device over its queues by their hash. A write through a queue moves the frame's
//! flow to that queue for three seconds, which can reorder the flow. Such a device therefore has one more descriptor for writes,
//! whose queue is detached. Whether a device has several queues is fixed when it is created.
//!
//! # Lifetime
//! A persistent device outlives the switch, which reattaches to it by name. Frames are lost while no descriptor is open, so the switch
//! can also pass its [descriptors](Tap::descriptors) to its successor.
//!
//! A `/dev/net/tun` descriptor can attach only to devices in the network namespace where it was opened, and it keeps that
//! namespace alive. A container's namespace therefore exists until its TAPs are closed, even after its last process has exited.
//! To detect that exit, the owner of the TAP must watch the process or the namespace's path. (A device that is created elsewhere
//! and moved in would not keep the namespace alive. However, a move makes the kernel synchronize all CPUs several times, which
//! takes 20 ms instead of 0.2 ms, and reattaching to the device would keep the namespace alive anyway.)
//!
//! Removal of a device from inside the namespace is visible immediately: reads and writes fail with EBADFD, and polls report
//! EPOLLERR.

use std::fs::OpenOptions;
use std::io::{self, IoSlice};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use nix::net::if_::if_nametoindex;
use vswitch_proto::id::InterfaceName;
use vswitch_proto::wire::vnet_hdr;

use vswitch_sys::netns::NetNs;
use vswitch_sys::ring::SharedFd;
use vswitch_sys::tun;

const DEVICE: &str = "/dev/net/tun";

/// Checks that `/dev/net/tun` exists and can be opened.
///
/// # Errors
/// Any error from open(2).
pub fn check_device() -> io::Result<()> {
    OpenOptions::new().read(true).write(true).open(DEVICE).map(drop)
}

/// Pause between two attempts to attach to a device that is in use.
pub const RELEASE_PAUSE: Duration = Duration::from_millis(2);

/// Device flags: Ethernet frames with a virtio-net header and without the legacy packet information header.
const FLAGS: libc::c_int = libc::IFF_TAP | libc::IFF_NO_PI | libc::IFF_VNET_HDR;

/// Maximum number of queues. Each costs a file descriptor.
pub const QUEUES_MAX: usize = 4;

/// The owner of multi-queue devices. Without an owner, any process in the container could attach one more queue. With one, it must be
/// able to change its user. No account has this ID, but a rootless daemon's subordinate IDs usually include it.
const OWNER: libc::uid_t = 65_535;

/// Settings for [`Tap::open`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TapConfig {
    /// Whether the device outlives its descriptor.
    pub persistent: bool,
    /// Whether opening fails with [`TapError::Taken`] if an interface with this name already exists.
    pub must_be_new: bool,
    pub offloads: Offloads,
    /// Maximum time to wait for a device that is in use.
    pub timeout: Duration,
    /// Whether the interface starts without a carrier.
    pub is_down: bool,
    /// Number of queues. An existing device that has only one queue keeps it.
    pub queues: usize,
}

impl TapConfig {
    /// Maximum time that a device is expected to stay in use after the process that used it has exited. With io_uring, the kernel
    /// releases the device after an unspecified number of RCU grace periods. This took 30 to 60 ms on an idle machine, and takes
    /// many times longer on a busy one.
    pub const TIMEOUT: Duration = Duration::from_secs(10);
}

impl Default for TapConfig {
    fn default() -> TapConfig {
        TapConfig {
            persistent: false,
            must_be_new: false,
            offloads: Offloads::default(),
            timeout: TapConfig::TIMEOUT,
            is_down: false,
            queues: 1,
        }
    }
}

/// Offloads to disable. By default, all offloads that the kernel supports are enabled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Offloads {
    /// Disables checksum offload, and therefore also segmentation offload.
    pub no_csum: bool,
    /// Disables TCP segmentation offload (TSO).
    pub no_tso: bool,
    /// Disables UDP segmentation offload (USO).
    pub no_uso: bool,
}

impl Offloads {
    /// Returns the `TUN_F_*` masks of the offloads that remain enabled. The kernel accepts or rejects each mask as a whole.
    fn others(self) -> Vec<libc::c_uint> {
        let mut others = Vec::new();
        if !self.no_csum {
            others.push(libc::TUN_F_CSUM);
            if !self.no_tso {
                others.extend([libc::TUN_F_TSO4, libc::TUN_F_TSO6, libc::TUN_F_TSO_ECN]);
            }
            if !self.no_uso {
                others.push(libc::TUN_F_USO4 | libc::TUN_F_USO6);
            }
        }
        others
    }
}

/// Offloads of a device, as `TUN_F_*` bits (include/uapi/linux/if_tun.h).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Granted(libc::c_uint);

/// An attached TAP device. Dropping it closes the descriptor, which removes the device unless it is persistent.
#[derive(Debug)]
pub struct Tap {
    /// The descriptor for writes and ioctls. If there is only one queue, it is also that queue's descriptor.
    fd: SharedFd,
    queues: Vec<SharedFd>,
    granted: Granted,
    is_persistent: bool,
}

/// An error from opening a TAP device.
#[derive(Debug, thiserror::Error)]
pub enum TapError {
    #[error("invalid interface name {0:?}: use 1 to 15 printable characters other than '/', ':' and '%'")]
    Name(String),
    #[error("cannot open {DEVICE}: {0}; load the tun kernel module, or make the device accessible")]
    Device(io::Error),
    #[error("this kernel's TAP devices lack little-endian virtio-net headers; a newer kernel is needed")]
    Unsupported,
    #[error("the interface {0} exists and is not a vswitch TAP device; remove or rename it")]
    NotOurs(String),
    #[error("the interface {0} already exists in the network namespace; remove or rename it")]
    Taken(String),
    #[error("the TAP device {0} is in use by another process; stop that process first")]
    InUse(String),
    #[error("cannot create the interface {name}: {source}")]
    Create { name: String, source: io::Error },
    #[error("cannot configure the interface {name}: {source}")]
    Setup { name: String, source: io::Error },
    #[error("cannot enter the network namespace: {0}")]
    Namespace(io::Error),
}

impl Tap {
    /// Attaches to the named device in `ns`, and creates the device if it does not exist. Blocks for at most
    /// [`TapConfig::timeout`]. The kernel never reports a multi-queue device as being in use, so the caller must check that.
    pub fn open(ns: &NetNs, name: &str, config: TapConfig) -> Result<Tap, TapError> {
        let wire_name = wire_name(name)?;
        let made = ns.run(|| {
            if config.must_be_new && if_nametoindex(name).is_ok() {
                return Err(TapError::Taken(name.into()));
            }
            attach_all(name, &wire_name, &config)
        });
        let (fd, queues) = made.map_err(TapError::Namespace)??;
        Tap::configure(name, fd, queues, config)
    }

    /// Takes over a device from the [descriptors](Tap::descriptors) of another process, and applies the settings of `config`. The
    /// number of queues stays as it is. `first` is the first descriptor, and `others` are the rest.
    pub fn inherit(
        name: &str,
        first: SharedFd,
        others: Vec<SharedFd>,
        config: TapConfig,
    ) -> Result<Tap, TapError> {
        let queues = if others.is_empty() { vec![Arc::clone(&first)] } else { others };
        let tap = Tap::configure(name, first, queues, config)?;
        if !config.is_down {
            // Attaching would have turned the carrier on.
            tap.set_carrier(true).map_err(|source| TapError::Setup { name: name.into(), source })?;
        }
        Ok(tap)
    }

    fn configure(
        name: &str,
        fd: SharedFd,
        queues: Vec<SharedFd>,
        config: TapConfig,
    ) -> Result<Tap, TapError> {
        let setup = |source| TapError::Setup { name: name.into(), source };
        let header_bytes = vnet_hdr::HEADER_BYTES as libc::c_int;
        tun::set_vnet_hdr_bytes(&fd, header_bytes).map_err(setup)?;
        tun::set_vnet_little_endian(&fd).map_err(|e| match e.raw_os_error() {
            Some(libc::EINVAL) => TapError::Unsupported,
            _ => setup(e),
        })?;
        let granted = grant(fd.as_fd(), config.offloads).map_err(setup)?;
        tun::set_persist(&fd, config.persistent).map_err(setup)?;
        if config.is_down {
            // Older kernels ignore IFF_NO_CARRIER.
            tun::set_carrier(&fd, false).map_err(setup)?;
        }
        Ok(Tap { fd, queues, granted, is_persistent: config.persistent })
    }

    /// Reads one frame with its virtio-net header from the first queue, and returns the total length. A frame longer than `buffer` is truncated.
    ///
    /// # Errors
    /// `WouldBlock` if there is no frame, EBADFD if the device was removed.
    pub fn read(&self, buffer: &mut [u8]) -> io::Result<usize> {
        Ok(nix::unistd::read(&*self.queues[0], buffer)?)
    }

    /// Discards the frames that wait in the device, up to `frames_max` in each queue.
    pub fn discard_frames(&self, frames_max: u32) {
        let mut header = [0; vnet_hdr::HEADER_BYTES];
        for queue in &self.queues {
            for _ in 0..frames_max {
                if nix::unistd::read(&**queue, &mut header).is_err() {
                    break;
                }
            }
        }
    }

    /// Writes one frame with its virtio-net header and returns the total length.
    ///
    /// # Errors
    /// EBADFD if the device was removed, EIO if it is down, EINVAL for an invalid header.
    pub fn write(&self, frame: &[u8]) -> io::Result<usize> {
        Ok(nix::unistd::write(&*self.fd, frame)?)
    }

    /// Writes one frame with its virtio-net header, gathered from `pieces`, and returns the total length. Returns the same errors
    /// as [`Tap::write`]. With a `queue`, the frame's flow moves to that queue.
    pub fn write_gathered(&self, pieces: &[IoSlice<'_>], queue: Option<usize>) -> io::Result<usize> {
        Ok(nix::sys::uio::writev(queue.map_or(&self.fd, |queue| &self.queues[queue]), pieces)?)
    }

    /// Returns the descriptors from which frames are read.
    pub fn queues(&self) -> &[SharedFd] {
        &self.queues
    }

    /// Returns the descriptor for writes, for use by an I/O engine. The device stays in use until all owners have dropped the
    /// descriptor.
    pub fn descriptor(&self) -> &SharedFd {
        &self.fd
    }

    /// Returns each of the device's descriptors once, starting with the one for writes.
    pub fn descriptors(&self) -> Vec<SharedFd> {
        let others = self.queues.iter().filter(|queue| !Arc::ptr_eq(queue, &self.fd));
        std::iter::once(&self.fd).chain(others).cloned().collect()
    }

    /// Returns whether the device outlives its descriptors.
    pub fn is_persistent(&self) -> bool {
        self.is_persistent
    }

    /// Returns the offloads that the kernel granted for this device.
    pub fn granted(&self) -> Granted {
        self.granted
    }

    /// Sets whether the interface has a carrier. Frames can be read and written either way.
    ///
    /// # Errors
    /// EBADFD if the device was removed.
    pub fn set_carrier(&self, has_carrier: bool) -> io::Result<()> {
        tun::set_carrier(&self.fd, has_carrier)
    }

    /// Opens the network namespace that currently contains the device. The device may have been moved since it was created.
    ///
    /// # Errors
    /// EBADFD if the device was removed, EINVAL before Linux 5.2.
    pub fn namespace(&self) -> io::Result<NetNs> {
        NetNs::from_file(tun::device_namespace(&self.fd)?.into())
    }

    /// Closes the descriptor and removes the device. Idempotent: a device that was removed already is not an error.
    pub fn delete(self) -> io::Result<()> {
        self.delete_on_close()
    }

    /// Makes the kernel remove the device when its descriptors are closed, even if that happens in a crash. Unlike closing them, this
    /// does not block.
    pub fn delete_on_close(&self) -> io::Result<()> {
        match tun::set_persist(&self.fd, false) {
            Err(e) if e.raw_os_error() == Some(libc::EBADFD) => Ok(()),
            done => done,
        }
    }
}

impl AsFd for Tap {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

impl Granted {
    /// Whether UDP segmentation offload was granted. Requires Linux 6.2.
    pub fn uso(self) -> bool {
        self.has(libc::TUN_F_USO4 | libc::TUN_F_USO6)
    }

    fn has(self, bits: libc::c_uint) -> bool {
        self.0 & bits == bits
    }
}

/// Attaches to a device in the network namespace of the calling thread. Returns the descriptor for writes, and those of the queues.
fn attach_all(
    name: &str,
    wire_name: &[u8; tun::NAME_BYTES],
    config: &TapConfig,
) -> Result<(SharedFd, Vec<SharedFd>), TapError> {
    let attach = |is_multi_queue| attach(name, wire_name, config, is_multi_queue).map(Arc::new);
    let wants_several = config.queues > 1;
    let (first, is_multi_queue) = match attach(wants_several) {
        Err(TapError::NotOurs(_)) => (attach(!wants_several)?, !wants_several),
        attached => (attached?, wants_several),
    };
    if !(is_multi_queue && wants_several) {
        return Ok((Arc::clone(&first), vec![first]));
    }

    let setup = |source| TapError::Setup { name: name.into(), source };
    let own_user = nix::unistd::geteuid().as_raw();
    tun::set_owner(&first, OWNER).or_else(|_| tun::set_owner(&first, own_user)).map_err(setup)?;
    // Frames that are written through a detached queue keep its index, and only index 0 is sure to stay valid.
    tun::detach_queue(&first).map_err(setup)?;
    Ok((first, (0..config.queues).map(|_| attach(true)).collect::<Result<_, _>>()?))
}

fn attach(
    name: &str,
    wire_name: &[u8; tun::NAME_BYTES],
    config: &TapConfig,
    is_multi_queue: bool,
) -> Result<OwnedFd, TapError> {
    let file = OpenOptions::new()
        .read(true)
        .write(true)
        .custom_flags(libc::O_NONBLOCK)
        .open(DEVICE)
        .map_err(TapError::Device)?;

    let supported = tun::features(&file).map_err(TapError::Device)?;
    if supported as libc::c_int & FLAGS != FLAGS {
        return Err(TapError::Unsupported);
    }

    let flags = if config.is_down { FLAGS | libc::IFF_NO_CARRIER } else { FLAGS };
    let flags = if is_multi_queue { flags | libc::IFF_MULTI_QUEUE } else { flags };
    let Err(source) = set_iff_when_released(file.as_fd(), wire_name, flags, config.timeout) else {
        return Ok(file.into());
    };
    Err(match source.raw_os_error() {
        Some(libc::EINVAL) => TapError::NotOurs(name.into()),
        Some(libc::EBUSY) => TapError::InUse(name.into()),
        _ => TapError::Create { name: name.into(), source },
    })
}

/// Attaches to a device, and retries while it is in use. After a crash, the kernel takes a while to release the device.
fn set_iff_when_released(
    fd: BorrowedFd<'_>,
    name: &[u8; tun::NAME_BYTES],
    flags: libc::c_int,
    timeout: Duration,
) -> io::Result<()> {
    let deadline = Instant::now() + timeout;
    loop {
        match tun::set_iff(fd, name, flags) {
            Err(e) if e.raw_os_error() == Some(libc::EBUSY) && Instant::now() < deadline => {
                thread::sleep(RELEASE_PAUSE);
            }
            done => return done,
        }
    }
}

/// Enables the requested offloads on a TAP device, and returns those that the kernel accepted. All are requested in one call
/// first, because each call makes the kernel renegotiate the device's features. If that fails, they are requested one by one.
fn grant(fd: BorrowedFd<'_>, offloads: Offloads) -> io::Result<Granted> {
    let wanted = offloads.others();
    let all = wanted.iter().fold(0, |mask, bits| mask | bits);
    if tun::set_offload(fd, all).is_ok() {
        return Ok(Granted(all));
    }
    let mut granted = 0;
    tun::set_offload(fd, granted)?;
    for bits in wanted {
        if tun::set_offload(fd, granted | bits).is_ok() {
            granted |= bits;
        }
    }
    Ok(Granted(granted))
}

/// Validates an interface name and converts it to the kernel's fixed-size format.
fn wire_name(name: &str) -> Result<[u8; tun::NAME_BYTES], TapError> {
    if name.parse::<InterfaceName>().is_err() {
        return Err(TapError::Name(name.into()));
    }
    let mut bytes = [0; tun::NAME_BYTES];
    bytes[..name.len()].copy_from_slice(name.as_bytes());
    Ok(bytes)
}

#[cfg(test)]
mod tests;
