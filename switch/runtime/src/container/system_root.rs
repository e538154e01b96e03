//! The default root file system: a tmpfs with read-only bind mounts of the host's system directories.
//!
//! The host's other directories are absent instead of empty, so that a command such as `rsync --delete /srv/ TARGET` fails instead of
//! emptying its target.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use vswitch_proto::command::{Bind, LabSpec};
use vswitch_sys::mount::{self, Tree};

use super::etc::{Layers, OWN_FILES};
use super::mount_point::mount_tmpfs;
use super::root_check;
use super::volumes::path_in;

/// The host's directories with programs, libraries and certificates.
const SYSTEM_DIRECTORIES: [&str; 11] = [
    "/usr",
    "/bin",
    "/sbin",
    "/lib",
    "/lib32",
    "/lib64",
    "/libexec",
    "/libx32",
    "/nix/store",
    "/gnu/store",
    "/var/lib/ca-certificates",
];

const EMPTY_DIRECTORIES: [&str; 12] = [
    "/dev",
    "/etc",
    "/mnt",
    "/proc",
    "/root",
    "/run",
    "/sys",
    "/tmp",
    "/var/cache",
    "/var/lib",
    "/var/log",
    "/var/tmp",
];

const LINKS: [(&str, &str); 2] = [("/var/run", "/run"), ("/var/lock", "/run/lock")];

/// The directory on which the new root is assembled. It disappears together with the host's root.
const WORKSPACE: &str = "/tmp";

/// Assembles the root file system and makes it the root of this mount namespace. Its top directory is still writable.
pub(super) fn enter() -> io::Result<()> {
    let workspace = Path::new(WORKSPACE);
    let layers = Layers::new(workspace)?;
    let root = &workspace.join("root");
    fs::create_dir(root)?;
    mount_tmpfs(root, 0o755)?;

    for directory in EMPTY_DIRECTORIES {
        fs::create_dir_all(below(root, directory))?;
    }
    fs::set_permissions(below(root, "/var/tmp"), Permissions::from_mode(0o1777))?;
    for (link, target) in LINKS {
        symlink(target, below(root, link))?;
    }

    for directory in SYSTEM_DIRECTORIES {
        show(Path::new(directory), &below(root, directory))?;
    }
    layers.show_public_configuration(root)?;

    mount::pivot(root)
}

/// Returns the place of an absolute path in a root file system that is mounted at `root`.
pub(super) fn below(root: &Path, path: impl AsRef<Path>) -> PathBuf {
    root.components().chain(path.as_ref().components().skip(1)).collect()
}

fn show(directory: &Path, target: &Path) -> io::Result<()> {
    let Ok(resolved) = directory.canonicalize() else { return Ok(()) };
    fs::create_dir_all(target.parent().unwrap_or(target))?;

    // Most distributions link /bin and /lib to directories in /usr.
    if resolved != directory && resolved.starts_with("/usr") {
        return symlink(fs::read_link(directory).unwrap_or(resolved), target);
    }

    fs::create_dir(target)?;
    Tree::of_all(directory)?.attach_read_only(target)
}

/// Returns a volume for the container's command, if that is a regular file that the container would not see otherwise.
///
/// A symbolic link gets no volume, because the `python` of a virtual environment would start without its packages.
pub(super) fn command_volume(spec: &LabSpec, hidden: &[PathBuf]) -> Option<Bind> {
    let command = spec.words().next()?;
    let path = path_in(command);

    let binds = spec.settings.binds.iter().map(|bind| bind.target.as_str());
    let tmpfs = spec.settings.tmpfs.iter().map(|tmpfs| tmpfs.target.as_str());
    let mut provided = binds.chain(tmpfs).chain(SYSTEM_DIRECTORIES).chain(["/dev", "/proc", "/sys"]);
    if !path.is_absolute() || provided.any(|directory| path.starts_with(path_in(directory))) {
        return None;
    }

    if OWN_FILES.iter().any(|name| path == Path::new("/etc").join(name)) {
        return None;
    }
    if !path.symlink_metadata().ok()?.is_file() || root_check::lies_in(&path, hidden).ok()? {
        return None;
    }
    Some(Bind { source: command.clone(), target: command.clone(), read_only: true, create_source: false })
}
