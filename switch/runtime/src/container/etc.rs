//! A container's view of the host's configuration in /etc and /usr/local/etc.
//!
//! These directories are read-only overlays, for three reasons:
//!
//! - An overlay reads its layers with the credentials of the process that mounted it. If `nobody` mounts it, not even the container's
//!   root can read a private file, including one that the host creates later. Files still show their real owners. ID-mapped mounts
//!   change the owners, which ssh, git and logrotate reject.
//! - The kernel detaches a bind mount when the file under it is replaced in any mount namespace, and many programs replace
//!   /etc/resolv.conf. Files in an overlay are never replaced.
//! - The top layer provides mount points for the container's own files, even if the host's are symbolic links or missing.

use std::collections::BTreeSet;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::{MetadataExt, chown, symlink};
use std::path::{Path, PathBuf};

use nix::mount::{MntFlags, MsFlags, umount2};
use nix::sys::prctl;
use nix::sys::signal::Signal;
use nix::unistd::{Gid, Uid, getgroups, setfsgid, setfsuid, setgroups};
use vswitch_sys::features::is_in_user_namespace;
use vswitch_sys::mount::{self, Tree};
use vswitch_sys::process;

use super::accounts;
use super::mount_point::mount_tmpfs;
use super::system_root::below;

/// The files in /etc that each container gets from its own directory.
pub(super) const OWN_FILES: [&str; 3] = ["hosts", "hostname", "resolv.conf"];

const ETC: &str = "/etc";
const LOCAL_ETC: &str = "/usr/local/etc";

/// User and group ID of `nobody`.
const NOBODY: u32 = 65534;

/// The directories that are combined with the host's in an overlay.
pub(super) struct Layers {
    /// The top layer of /etc.
    top: PathBuf,
    /// The bottom layer of all other overlays, because a read-only overlay needs two layers.
    empty: PathBuf,
}

impl Layers {
    /// Mounts a tmpfs on `workspace`, and creates the layers in it. The overlays keep working after it is unmounted.
    pub(super) fn new(workspace: &Path) -> io::Result<Layers> {
        let layers = Layers { top: workspace.join("top"), empty: workspace.join("empty") };
        mount_tmpfs(workspace, 0o755)?;
        fs::create_dir(&layers.top)?;
        fs::create_dir(&layers.empty)?;

        for name in OWN_FILES {
            File::create_new(layers.top.join(name))?;
        }
        Ok(layers)
    }

    /// Shows the host's configuration below `root`, without the files that only some users may read.
    pub(super) fn show_public_configuration(&self, root: &Path) -> io::Result<()> {
        // PAM rejects an account that has no readable entry in /etc/shadow, even in root's `su`.
        fs::write(self.top.join("shadow"), accounts::shadow_without_passwords())?;

        let etc = Path::new(ETC);
        show_public(&[&self.top, etc], &below(root, etc))?;

        let mut others = submounts()?;
        if Path::new(LOCAL_ETC).canonicalize().is_ok_and(|path| path == Path::new(LOCAL_ETC)) {
            others.insert(LOCAL_ETC.into());
        }

        for (index, path) in others.iter().enumerate() {
            let target = &below(root, path);
            let Ok(found) = path.metadata() else { continue };
            // A mount in a private directory is out of reach.
            if !target.exists() {
                continue;
            }

            if found.is_dir() {
                show_public(&[path, &self.empty], target)?;
            } else if found.is_file() && is_public(&found) && !self.replaces(path) {
                // A bind mount would stay readable if the host made the file private.
                let copy = &self.top.with_file_name(index.to_string());
                copy_entry(path, copy)?;
                Tree::of(copy)?.attach_read_only(target)?;
            }
        }

        Ok(())
    }

    fn replaces(&self, path: &Path) -> bool {
        path.strip_prefix(ETC).is_ok_and(|name| self.top.join(name).exists())
    }
}

/// Replaces /etc with an overlay that shows all of its files. The host's files must already be read-only.
pub(super) fn cover_with_overlay() -> io::Result<()> {
    let workspace = Path::new("/tmp");
    let layers = Layers::new(workspace)?;

    let kept = submounts()?.into_iter().filter(|path| path.starts_with(ETC) && !layers.replaces(path));
    let kept: Vec<(Tree, PathBuf)> = kept.filter_map(|path| Some((Tree::of(&path).ok()?, path))).collect();

    let covered = mount_overlay(&[&layers.top, Path::new(ETC)], Path::new(ETC));
    umount2(workspace, MntFlags::MNT_DETACH)?;
    covered?;

    kept.into_iter().try_for_each(|(tree, path)| tree.attach(&path))
}

/// Lists the mount points in the configuration directories, parents first. An overlay hides these mounts, and rootless Docker has
/// most of /etc in one.
fn submounts() -> io::Result<BTreeSet<PathBuf>> {
    let points = mount::mounted()?.into_iter().map(|mount| mount.point);
    let is_inside = |point: &PathBuf| point.starts_with(ETC) || point.starts_with(LOCAL_ETC);
    Ok(points.filter(|point| is_inside(point) && point != Path::new(ETC)).collect())
}

/// Shows the public files of `layers` at `target`. The first layer is the top one.
fn show_public(layers: &[&Path; 2], target: &Path) -> io::Result<()> {
    // In an ordinary user's namespace, the host's directories have an unmapped owner, so private files are unreadable anyway.
    let foreign = layers.iter().find(|layer| has_unmapped_owner(layer));

    let mounted = keeping_credentials(|| {
        if !read_as_nobody() && foreign.is_none() {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        mount_overlay(layers, target)
    });
    if mounted.is_ok() {
        return Ok(());
    }

    if let Some(directory) = foreign {
        return Tree::of_all(directory)?.attach_read_only(target);
    }

    mount_tmpfs(target, 0o755)?;
    layers.iter().try_for_each(|layer| copy_public(layer, target))?;
    mount::make_read_only(target)
}

/// Returns whether a directory's owner does not exist in this user namespace. The kernel shows such an owner as `nobody`.
fn has_unmapped_owner(directory: &Path) -> bool {
    directory.metadata().is_ok_and(|found| found.uid() == NOBODY) && is_in_user_namespace()
}

/// Runs `action`, which may change the groups and the file system IDs, without a lasting effect on the calling process.
fn keeping_credentials(action: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    // A user namespace cannot restore groups that it does not map. Elsewhere, a child process would only delay the start.
    if is_in_user_namespace() {
        return process::run_in_child(action);
    }

    let groups = getgroups()?;
    let result = action();

    setfsuid(Uid::effective());
    setfsgid(Gid::effective());
    if getgroups()? != groups {
        setgroups(&groups)?;
    }
    // Changing an ID clears these two settings.
    prctl::set_pdeathsig(Signal::SIGKILL)?;
    prctl::set_dumpable(true)?;
    result
}

/// Makes the calling process access files as `nobody`. Returns false if its user namespace has no such user.
fn read_as_nobody() -> bool {
    let has_no_groups = setgroups(&[]).is_ok();
    setfsgid(Gid::from_raw(NOBODY));
    setfsuid(Uid::from_raw(NOBODY));

    // These calls report no errors, but return the previous ID.
    has_no_groups
        && setfsgid(Gid::from_raw(NOBODY)).as_raw() == NOBODY
        && setfsuid(Uid::from_raw(NOBODY)).as_raw() == NOBODY
}

fn mount_overlay([top, bottom]: &[&Path; 2], target: &Path) -> io::Result<()> {
    let options = format!("lowerdir={}:{}", top.display(), bottom.display());
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_RDONLY;
    mount::mount_new("overlay", target, flags, &options)
}

/// Returns whether every user may read a file, or enter and list a directory.
fn is_public(found: &Metadata) -> bool {
    let needed = if found.is_dir() { libc::S_IROTH | libc::S_IXOTH } else { libc::S_IROTH };
    found.mode() & needed == needed
}

/// Copies the public entries of a directory, except for those that `target` already has. The host may change entries meanwhile.
fn copy_public(directory: &Path, target: &Path) -> io::Result<()> {
    if !is_public(&directory.metadata()?) {
        return Ok(());
    }

    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let copy = target.join(entry.file_name());
        if copy.symlink_metadata().is_ok() {
            continue;
        }

        match copy_entry(&entry.path(), &copy) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }

    Ok(())
}

fn copy_entry(path: &Path, copy: &Path) -> io::Result<()> {
    let found = path.symlink_metadata()?;
    if found.is_symlink() {
        return symlink(fs::read_link(path)?, copy);
    }

    if found.is_dir() {
        fs::create_dir(copy)?;
        copy_public(path, copy)?;
        fs::set_permissions(copy, found.permissions())?;
    } else if found.is_file() && is_public(&found) {
        fs::copy(path, copy)?;
    } else {
        return Ok(());
    }

    // This fails if the owner does not exist in the daemon's user namespace.
    let _ = chown(copy, Some(found.uid()), Some(found.gid()));
    Ok(())
}
