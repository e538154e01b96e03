//! Mount operations that a container's init process performs in its mount namespace (mount(2), mount_namespaces(7)).
//!
//! Host files that a container needs are first cloned as a detached [`Tree`] and attached later. By that time, the source may be
//! read-only, or unreachable because of `pivot_root`.
//!
//! Detached trees require Linux 5.2. Before Linux 5.12, mounts are made read-only one at a time.

use std::ffi::{CStr, CString};
use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::statvfs::statvfs;
use nix::unistd::{chdir, chroot, pivot_root};
use rustix::fs::CWD;
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, MoveMountFlags, OpenTreeFlags, fsconfig_create, fsmount,
    fsopen, move_mount, open_tree,
};

mod attributes;
mod table;

pub use table::awaited_mount;

/// A detached mount, which is not yet attached to any mount namespace. Dropping it destroys the mount.
#[derive(Debug)]
pub struct Tree(OwnedFd);

impl Tree {
    /// Clones the mount of a file or directory, excluding its submounts (open_tree(2)).
    pub fn of(path: &Path) -> io::Result<Tree> {
        Tree::copy(path, OpenTreeFlags::empty())
    }

    /// Clones the mount of a file or directory, including all its submounts (open_tree(2)).
    pub fn of_all(path: &Path) -> io::Result<Tree> {
        Tree::copy(path, OpenTreeFlags::AT_RECURSIVE)
    }

    fn copy(path: &Path, depth: OpenTreeFlags) -> io::Result<Tree> {
        let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | depth;
        Ok(Tree(open_tree(CWD, path, flags)?))
    }

    /// Creates a detached mount of a new file system of type `kind`, with `nosuid`, `nodev` and `noexec` (fsopen(2), fsmount(2)).
    ///
    /// In a user namespace, the kernel allows a new proc or sysfs only while an existing one is fully visible. Call this function
    /// before changing the root.
    pub fn new(kind: &CStr, read_only: bool) -> io::Result<Tree> {
        let context = fsopen(kind, FsOpenFlags::FSOPEN_CLOEXEC)?;
        fsconfig_create(&context)?;
        let mut attributes = MountAttrFlags::MOUNT_ATTR_NOSUID
            | MountAttrFlags::MOUNT_ATTR_NODEV
            | MountAttrFlags::MOUNT_ATTR_NOEXEC;
        attributes.set(MountAttrFlags::MOUNT_ATTR_RDONLY, read_only);
        Ok(Tree(fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, attributes)?))
    }

    /// Attaches the mount at `target`, which must exist. Symbolic links are followed.
    pub fn attach(self, target: &Path) -> io::Result<()> {
        self.attach_at(&fs::canonicalize(target)?)
    }

    /// Attaches the mount read-only at `target`, which must exist. Symbolic links are followed.
    pub fn attach_read_only(self, target: &Path) -> io::Result<()> {
        self.cover_read_only(&fs::canonicalize(target)?)
    }

    /// Attaches the mount read-only at `target`, which must exist in a directory whose path is canonical. If `target` is a symbolic
    /// link, the mount covers the link itself.
    pub fn cover_read_only(self, target: &Path) -> io::Result<()> {
        match attributes::set_tree_read_only(&self.0) {
            Err(error) if error.raw_os_error() == Some(libc::ENOSYS) => {
                self.attach_at(target)?;
                remount_each_read_only(target)
            }
            Err(error) => Err(error),
            Ok(()) => self.attach_at(target),
        }
    }

    fn attach_at(&self, target: &Path) -> io::Result<()> {
        Ok(move_mount(&self.0, c"", CWD, target, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?)
    }
}

pub fn mount_new(kind: &str, target: &Path, flags: MsFlags, options: &str) -> io::Result<()> {
    Ok(mount(Some(kind), target, Some(kind), flags, Some(options))?)
}

/// Stops the propagation of mounts and unmounts between this mount namespace and others.
pub fn make_all_private() -> io::Result<()> {
    Ok(mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>)?)
}

pub fn make_all_read_only() -> io::Result<()> {
    match attributes::set_all_read_only(c"/") {
        Err(error) if error.raw_os_error() == Some(libc::ENOSYS) => remount_each_read_only(Path::new("/")),
        other => other,
    }
}

/// Makes the mount at `point` read-only, without affecting its submounts.
pub fn make_read_only(point: &Path) -> io::Result<()> {
    let path = CString::new(point.as_os_str().as_bytes()).map_err(|_| io::ErrorKind::InvalidInput)?;
    match attributes::set_one_read_only(&path) {
        Err(error) if error.raw_os_error() == Some(libc::ENOSYS) => {
            // A locked mount must keep these flags, which have the same values in statvfs(3).
            let kept = MsFlags::from_bits_truncate(statvfs(point)?.flags().bits())
                & (MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC);
            let flags = MsFlags::MS_BIND | MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY | kept;
            Ok(mount(None::<&str>, point, None::<&str>, flags, None::<&str>)?)
        }
        other => other,
    }
}

/// Makes the directory `root` the root of this mount namespace. See [`pivot`].
pub fn enter_root(root: &Path) -> io::Result<()> {
    let bind = MsFlags::MS_BIND | MsFlags::MS_REC;
    mount(Some(root), root, None::<&str>, bind, None::<&str>)?;
    pivot(root)
}

/// Makes the mount at `root` the root of this mount namespace, and unmounts everything else (pivot_root(2)).
///
/// Docker's seccomp filter forbids that call, and it fails on an initramfs. The new root then only covers the old one.
pub fn pivot(root: &Path) -> io::Result<()> {
    chdir(root)?;
    if pivot_root(".", ".").is_ok() {
        // `pivot_root` stacks the old root on top of the new root, so unmounting "." removes the old root.
        umount2(".", MntFlags::MNT_DETACH)?;
    } else {
        detach_proc_and_sys();
        mount(Some("."), "/", None::<&str>, MsFlags::MS_MOVE, None::<&str>)?;
        chroot(".")?;
    }
    Ok(chdir("/")?)
}

/// Removes all mounts at /proc and /sys that are not locked, with their submounts.
///
/// Covering them is not enough. The kernel lets a user namespace mount a new proc or sysfs as long as its mount namespace has one
/// without masks. And programs such as `ip vrf exec` would try to use the cgroups that /proc/mounts still lists.
pub fn detach_proc_and_sys() {
    for point in ["/sys", "/proc"] {
        while umount2(point, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW).is_ok() {}
    }
}

/// Remounts every mount at or under `top` read-only. This is the fallback for kernels before Linux 5.12.
fn remount_each_read_only(top: &Path) -> io::Result<()> {
    for (point, options) in mount_points(&fs::read("/proc/self/mountinfo")?) {
        if !point.starts_with(top) {
            continue;
        }
        let flags = MsFlags::MS_BIND | MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY | options;
        match mount(None::<&str>, &point, None::<&str>, flags, None::<&str>) {
            // These errors mean that the mount is hidden under another mount and cannot be reached.
            Ok(()) | Err(nix::Error::ENOENT | nix::Error::EINVAL) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// Parses `proc_pid_mountinfo(5)` into mount points, each with the flags that a remount must preserve.
fn mount_points(mountinfo: &[u8]) -> Vec<(PathBuf, MsFlags)> {
    let lines = mountinfo.split(|byte| *byte == b'\n');
    lines
        .filter_map(|line| {
            let mut fields = line.split(|byte| *byte == b' ').skip(4);
            let point = fields.next()?;
            let options = fields.next()?;
            let path = PathBuf::from(std::ffi::OsStr::from_bytes(&unescape(point)));
            let flags =
                options.split(|byte| *byte == b',').map(flag).fold(MsFlags::empty(), |all, f| all | f);
            Some((path, flags))
        })
        .collect()
}

/// An entry in the mount table, which maps a directory of a file system to a mount point.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mounted {
    /// Device number of the file system, as `MAJOR:MINOR`.
    pub device: String,
    /// Directory within the file system that forms the root of the mount.
    pub root: PathBuf,
    pub point: PathBuf,
}

/// Lists the mounts of this process's namespace, oldest first (`proc_pid_mountinfo(5)`).
pub fn mounted() -> io::Result<Vec<Mounted>> {
    Ok(parse_mounted(&fs::read("/proc/self/mountinfo")?))
}

fn parse_mounted(mountinfo: &[u8]) -> Vec<Mounted> {
    let path = |field: &[u8]| PathBuf::from(std::ffi::OsStr::from_bytes(&unescape(field)));
    let lines = mountinfo.split(|byte| *byte == b'\n');
    lines
        .filter_map(|line| {
            let mut fields = line.split(|byte| *byte == b' ').skip(2);
            let device = fields.next()?;
            let root = fields.next()?;
            let point = fields.next()?;
            let device = String::from_utf8_lossy(device).into_owned();
            Some(Mounted { device, root: path(root), point: path(point) })
        })
        .collect()
}

fn flag(option: &[u8]) -> MsFlags {
    match option {
        b"nosuid" => MsFlags::MS_NOSUID,
        b"nodev" => MsFlags::MS_NODEV,
        b"noexec" => MsFlags::MS_NOEXEC,
        b"noatime" => MsFlags::MS_NOATIME,
        b"nodiratime" => MsFlags::MS_NODIRATIME,
        b"relatime" => MsFlags::MS_RELATIME,
        _ => MsFlags::empty(),
    }
}

/// Decodes the octal escapes, such as `\040`, that mount tables use for spaces, tabs, newlines and backslashes.
fn unescape(field: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(field.len());
    let mut rest = field;
    while let Some((&byte, tail)) = rest.split_first() {
        let octal = (byte == b'\\').then(|| tail.first_chunk::<3>()).flatten();
        let value = octal.and_then(|digits| u8::from_str_radix(std::str::from_utf8(digits).ok()?, 8).ok());
        out.push(value.unwrap_or(byte));
        rest = if value.is_some() { &tail[3..] } else { tail };
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_points_are_read_with_their_flags() {
        let text = b"22 27 0:21 / /proc rw,nosuid,nodev,noexec,relatime - proc proc rw\n\
                     23 27 0:22 / /a\\040b\\134c rw - tmpfs tmpfs rw\nbad\n";
        let points = mount_points(text);
        let proc_flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC | MsFlags::MS_RELATIME;
        assert_eq!(points, [("/proc".into(), proc_flags), ("/a b\\c".into(), MsFlags::empty())]);
    }

    #[test]
    fn mounts_are_read_with_their_place_in_a_file_system() {
        let text = b"23 27 8:1 /sub\\040dir /a rw - ext4 /dev/sda1 rw\nbad\n";
        let expected = Mounted { device: "8:1".into(), root: "/sub dir".into(), point: "/a".into() };
        assert_eq!(parse_mounted(text), [expected]);
    }
}
