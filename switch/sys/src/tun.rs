//! ioctls of `/dev/net/tun` (include/uapi/linux/if_tun.h, drivers/net/tun.c).
#![expect(unsafe_code, reason = "ioctl(2) is variadic and takes pointers")]

use std::io;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};

/// Size of an interface name in bytes, including the terminating NUL.
pub const NAME_BYTES: usize = libc::IFNAMSIZ;

/// Returns the `IFF_*` flags that the kernel supports (TUNGETFEATURES).
pub fn features(device: impl AsFd) -> io::Result<libc::c_uint> {
    let mut flags: libc::c_uint = 0;
    // SAFETY: TUNGETFEATURES writes one unsigned int to `flags`, which outlives the call.
    check(unsafe { libc::ioctl(device.as_fd().as_raw_fd(), libc::TUNGETFEATURES, &raw mut flags) })?;
    Ok(flags)
}

/// Attaches the descriptor to the named device, creating the device if necessary (TUNSETIFF). The name is looked up in the
/// network namespace in which the descriptor was opened.
///
/// # Errors
/// Returns EBUSY if another descriptor is attached to the device, and EINVAL if the name belongs to a different type of
/// interface.
pub fn set_iff(device: impl AsFd, name: &[u8; NAME_BYTES], flags: libc::c_int) -> io::Result<()> {
    let flags = libc::c_short::try_from(flags).map_err(|_| io::Error::from_raw_os_error(libc::EINVAL))?;
    let mut request = libc::ifreq {
        ifr_name: name.map(|byte| byte as libc::c_char),
        ifr_ifru: libc::__c_anonymous_ifr_ifru { ifru_flags: flags },
    };
    // SAFETY: TUNSETIFF reads and writes one `struct ifreq`, which outlives the call.
    check(unsafe { libc::ioctl(device.as_fd().as_raw_fd(), libc::TUNSETIFF, &raw mut request) })
}

/// Stops a multi-queue device from putting frames into this descriptor's queue (TUNSETQUEUE). Writes and ioctls still work.
pub fn detach_queue(device: impl AsFd) -> io::Result<()> {
    let flags = libc::__c_anonymous_ifr_ifru { ifru_flags: libc::IFF_DETACH_QUEUE as libc::c_short };
    let request = libc::ifreq { ifr_name: [0; NAME_BYTES], ifr_ifru: flags };
    // SAFETY: TUNSETQUEUE reads one `struct ifreq`, which outlives the call.
    check(unsafe { libc::ioctl(device.as_fd().as_raw_fd(), libc::TUNSETQUEUE, &raw const request) })
}

/// Allows only this user, and processes with `CAP_NET_ADMIN`, to attach to the device (TUNSETOWNER).
///
/// # Errors
/// Returns EINVAL if the caller's user namespace does not map the user.
pub fn set_owner(device: impl AsFd, uid: libc::uid_t) -> io::Result<()> {
    // SAFETY: TUNSETOWNER takes its argument by value.
    check(unsafe { libc::ioctl(device.as_fd().as_raw_fd(), libc::TUNSETOWNER, libc::c_ulong::from(uid)) })
}

/// Returns the current name of the device's interface (TUNGETIFF).
pub fn name(device: impl AsFd) -> io::Result<String> {
    let mut request =
        libc::ifreq { ifr_name: [0; NAME_BYTES], ifr_ifru: libc::__c_anonymous_ifr_ifru { ifru_flags: 0 } };
    // SAFETY: TUNGETIFF writes one `struct ifreq`, which outlives the call.
    check(unsafe { libc::ioctl(device.as_fd().as_raw_fd(), libc::TUNGETIFF, &raw mut request) })?;
    let name = request.ifr_name.map(|byte| byte.to_ne_bytes()[0]);
    Ok(String::from_utf8_lossy(name.split(|byte| *byte == 0).next().unwrap_or_default()).into_owned())
}

/// Sets the checksum and segmentation offloads (`TUN_F_*`) that this process can handle (TUNSETOFFLOAD).
///
/// # Errors
/// Returns EINVAL if the kernel does not support one of the offloads.
pub fn set_offload(device: impl AsFd, mask: libc::c_uint) -> io::Result<()> {
    let mask = libc::c_ulong::from(mask);
    // SAFETY: TUNSETOFFLOAD takes its argument by value.
    check(unsafe { libc::ioctl(device.as_fd().as_raw_fd(), libc::TUNSETOFFLOAD, mask) })
}

/// Sets the carrier state of the device's interface (TUNSETCARRIER). Requires Linux 5.0.
pub fn set_carrier(device: impl AsFd, has_carrier: bool) -> io::Result<()> {
    let has_carrier = libc::c_int::from(has_carrier);
    // SAFETY: TUNSETCARRIER reads one int, which outlives the call.
    check(unsafe { libc::ioctl(device.as_fd().as_raw_fd(), libc::TUNSETCARRIER, &raw const has_carrier) })
}

/// Sets whether the device persists after its last descriptor is closed (TUNSETPERSIST).
pub fn set_persist(device: impl AsFd, persistent: bool) -> io::Result<()> {
    let persistent = libc::c_ulong::from(persistent);
    // SAFETY: TUNSETPERSIST takes its argument by value.
    check(unsafe { libc::ioctl(device.as_fd().as_raw_fd(), libc::TUNSETPERSIST, persistent) })
}

/// Sets the size, in bytes, of the virtio-net header that precedes each frame (TUNSETVNETHDRSZ).
pub fn set_vnet_hdr_bytes(device: impl AsFd, bytes: libc::c_int) -> io::Result<()> {
    // SAFETY: TUNSETVNETHDRSZ reads one int, which outlives the call.
    check(unsafe { libc::ioctl(device.as_fd().as_raw_fd(), libc::TUNSETVNETHDRSZ, &raw const bytes) })
}

/// Makes the device use little-endian virtio-net headers instead of native byte order (TUNSETVNETLE). The setting applies to the
/// device, not to the descriptor.
///
/// # Errors
/// Returns EINVAL if the kernel does not support the setting, which was added in Linux 4.0.
pub fn set_vnet_little_endian(device: impl AsFd) -> io::Result<()> {
    let little_endian: libc::c_int = 1;
    // SAFETY: TUNSETVNETLE reads one int, which outlives the call.
    check(unsafe { libc::ioctl(device.as_fd().as_raw_fd(), libc::TUNSETVNETLE, &raw const little_endian) })
}

/// Returns whether [`set_vnet_little_endian`] is in effect for the device (TUNGETVNETLE).
pub fn is_vnet_little_endian(device: impl AsFd) -> io::Result<bool> {
    let mut little_endian: libc::c_int = 0;
    // SAFETY: TUNGETVNETLE writes one int to `little_endian`, which outlives the call.
    check(unsafe { libc::ioctl(device.as_fd().as_raw_fd(), libc::TUNGETVNETLE, &raw mut little_endian) })?;
    Ok(little_endian != 0)
}

/// Opens the network namespace that contains the device (TUNGETDEVNETNS). Requires Linux 5.2.
pub fn device_namespace(device: impl AsFd) -> io::Result<OwnedFd> {
    // SAFETY: TUNGETDEVNETNS takes no argument.
    let namespace = unsafe { libc::ioctl(device.as_fd().as_raw_fd(), libc::TUNGETDEVNETNS) };
    check(namespace)?;
    // SAFETY: the kernel just opened this descriptor for the caller, and nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(namespace) })
}

fn check(result: libc::c_int) -> io::Result<()> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
