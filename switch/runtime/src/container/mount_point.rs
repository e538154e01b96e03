//! Creation of mount points inside a container's root file system.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use nix::mount::MsFlags;
use vswitch_sys::mount;

/// Mounts an empty tmpfs whose top directory has the permissions `mode`.
pub(super) fn mount_tmpfs(target: &Path, mode: u32) -> io::Result<()> {
    mount::mount_new("tmpfs", target, MsFlags::MS_NOSUID | MsFlags::MS_NODEV, &format!("mode={mode:o}"))
}

pub(super) fn make_point(target: &Path, is_dir: bool) -> io::Result<()> {
    if is_dir {
        return make_directory(target);
    }
    make_directory(target.parent().unwrap_or(Path::new("/")))?;
    make_file(target)
}

fn make_directory(path: &Path) -> io::Result<()> {
    if path.is_dir() { Ok(()) } else { fs::create_dir_all(path) }
}

/// Creates the file `path` if it does not exist. If `path` is a dangling symbolic link, creates the target and its parent
/// directories. For example, the host's /etc/resolv.conf may point into /run, which is empty in a container.
pub(super) fn make_file(path: &Path) -> io::Result<()> {
    if path.exists() {
        return Ok(());
    }
    if let Ok(target) = fs::read_link(path) {
        let target = path.with_file_name(target);
        fs::create_dir_all(target.parent().unwrap_or(Path::new("/")))?;
    }
    let file = File::options().write(true).create(true).truncate(false).open(path)?;
    file.set_permissions(Permissions::from_mode(0o644))
}
