//! ioctls on namespace files (ioctl_ns(2), include/uapi/linux/nsfs.h), and the cookie of a network namespace.
#![expect(unsafe_code, reason = "ioctl(2) is variadic, and no crate has SO_NETNS_COOKIE")]

use std::io;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};

/// Socket option that returns a network namespace's cookie (include/uapi/asm-generic/socket.h).
const SO_NETNS_COOKIE: libc::c_int = 71;

/// Returns the type of a namespace as its `CLONE_NEW*` flag (NS_GET_NSTYPE).
///
/// # Errors
/// Returns ENOTTY if the file is not a namespace.
pub(super) fn namespace_type(file: impl AsFd) -> io::Result<libc::c_int> {
    // SAFETY: NS_GET_NSTYPE takes no argument.
    let kind = unsafe { libc::ioctl(file.as_fd().as_raw_fd(), libc::NS_GET_NSTYPE) };
    if kind < 0 { Err(io::Error::last_os_error()) } else { Ok(kind) }
}

/// Opens the parent of a PID or user namespace (NS_GET_PARENT).
///
/// # Errors
/// Returns EPERM if the parent is neither the caller's namespace nor a descendant of it.
pub(crate) fn parent(file: impl AsFd) -> io::Result<OwnedFd> {
    // SAFETY: NS_GET_PARENT takes no argument.
    let parent = unsafe { libc::ioctl(file.as_fd().as_raw_fd(), libc::NS_GET_PARENT) };
    if parent < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the kernel just opened this descriptor for the caller, and nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(parent) })
}

/// Opens the user namespace that owns a namespace (NS_GET_USERNS).
///
/// # Errors
/// Returns EPERM if the owner is neither the caller's user namespace nor a descendant of it.
pub(crate) fn owner(file: impl AsFd) -> io::Result<OwnedFd> {
    // SAFETY: NS_GET_USERNS takes no argument.
    let owner = unsafe { libc::ioctl(file.as_fd().as_raw_fd(), libc::NS_GET_USERNS) };
    if owner < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the kernel just opened this descriptor for the caller, and nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(owner) })
}

/// Returns the cookie of a socket's network namespace (SO_NETNS_COOKIE). The cookie is unique until the host reboots.
///
/// # Errors
/// Returns ENOPROTOOPT before Linux 5.14.
pub(super) fn netns_cookie(socket: impl AsFd) -> io::Result<u64> {
    let mut cookie: u64 = 0;
    let mut length = size_of::<u64>() as libc::socklen_t;
    // SAFETY: the kernel writes at most `length` bytes, which is the size of `cookie`. Both variables outlive the call.
    let done = unsafe {
        libc::getsockopt(
            socket.as_fd().as_raw_fd(),
            libc::SOL_SOCKET,
            SO_NETNS_COOKIE,
            (&raw mut cookie).cast(),
            &raw mut length,
        )
    };
    if done < 0 { Err(io::Error::last_os_error()) } else { Ok(cookie) }
}
