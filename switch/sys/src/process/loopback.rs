//! Brings up the loopback interface, or any other, without netlink (netdevice(7)).
#![expect(unsafe_code, reason = "ioctl(2) is variadic and takes a pointer")]

use std::io;
use std::mem::MaybeUninit;
use std::os::fd::AsRawFd;

use nix::sys::socket::{AddressFamily, SockFlag, SockType, socket};

/// Brings up the loopback interface in the process's network namespace.
///
/// # Errors
/// Returns EPERM without CAP_NET_ADMIN.
pub fn loopback_up() -> io::Result<()> {
    interface_up("lo")
}

/// Brings up an interface of the calling thread's network namespace, and clears its other flags.
///
/// # Errors
/// Returns EPERM without CAP_NET_ADMIN.
pub fn interface_up(name: &str) -> io::Result<()> {
    let socket = socket(AddressFamily::Inet, SockType::Datagram, SockFlag::SOCK_CLOEXEC, None)?;
    // SAFETY: all zeros is a valid `ifreq`.
    let mut request: libc::ifreq = unsafe { MaybeUninit::zeroed().assume_init() };
    for (target, byte) in request.ifr_name.iter_mut().zip(name.bytes()) {
        *target = byte as libc::c_char;
    }
    request.ifr_ifru.ifru_flags = (libc::IFF_UP | libc::IFF_RUNNING) as libc::c_short;
    // The cast is needed because musl uses a different type for ioctl requests.
    // SAFETY: SIOCSIFFLAGS reads an `ifreq`, which outlives the call.
    if unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCSIFFLAGS as _, &raw const request) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}
