//! Wrappers for mount_setattr(2), which was added in Linux 5.12. Older kernels return ENOSYS.
#![expect(unsafe_code, reason = "nix and rustix lack this system call")]

use std::ffi::CStr;
use std::io;
use std::os::fd::{AsFd, AsRawFd, RawFd};

/// `MOUNT_ATTR_RDONLY` (include/uapi/linux/mount.h).
const MOUNT_ATTR_RDONLY: u64 = 1;

/// `struct mount_attr` (include/uapi/linux/mount.h).
#[repr(C)]
struct MountAttr {
    attr_set: u64,
    attr_clr: u64,
    propagation: u64,
    userns_fd: u64,
}

/// Makes the mount at `path` and all its submounts read-only in one step.
pub(super) fn set_all_read_only(path: &CStr) -> io::Result<()> {
    set_read_only(libc::AT_FDCWD, path, libc::AT_RECURSIVE)
}

/// Makes the mount at `path` read-only, without affecting its submounts.
pub(super) fn set_one_read_only(path: &CStr) -> io::Result<()> {
    set_read_only(libc::AT_FDCWD, path, 0)
}

/// Makes all mounts of a detached tree read-only in one step.
pub(super) fn set_tree_read_only(tree: impl AsFd) -> io::Result<()> {
    set_read_only(tree.as_fd().as_raw_fd(), c"", libc::AT_RECURSIVE | libc::AT_EMPTY_PATH)
}

fn set_read_only(at: RawFd, path: &CStr, flags: libc::c_int) -> io::Result<()> {
    let attr = MountAttr { attr_set: MOUNT_ATTR_RDONLY, attr_clr: 0, propagation: 0, userns_fd: 0 };
    // SAFETY: the path is NUL-terminated, and `attr` has the expected layout and the given size. Both outlive the call, which
    // does not write to memory.
    let result = unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            at,
            path.as_ptr(),
            flags as libc::c_uint,
            &raw const attr,
            size_of::<MountAttr>(),
        )
    };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
