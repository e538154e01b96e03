//! Setup of a container's mount namespace.
//!
//! This code runs in the init process, or in the [mount builder](super::namespaces) of a rootless container. It first clones all
//! required host mounts as detached mounts ([`Sources`]). It then makes the root read-only or replaces it, and finally attaches the
//! mounts. With this order, no step needs a file that an earlier step has hidden. The failure of a non-essential step is passed to
//! `warn`. Any other failure is an error.
//!
//! A rootless container cannot undo the mounts that hide the host's files or make them read-only. It may change the later ones.

use std::ffi::CStr;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use nix::mount::{MntFlags, MsFlags, umount2};
use nix::sched::{CloneFlags, unshare};
use nix::unistd::chdir;

use super::mount_point::make_file;
use super::root_check;
use super::volumes::{VolumeError, Volumes, path_in};
use crate::launch::Launch;
use vswitch_sys::features::is_in_user_namespace;
use vswitch_sys::mount::{self, Tree};
use vswitch_sys::userns::UserNs;

const DEVICES: [&str; 7] = ["null", "zero", "full", "random", "urandom", "tty", "net/tun"];
const OWN_FILES: [&str; 3] = ["hosts", "hostname", "resolv.conf"];
/// Entries in /proc that can modify the host. They are mounted read-only, as in Docker.
const PROC_READ_ONLY: [&str; 5] = ["bus", "fs", "irq", "sys", "sysrq-trigger"];

#[derive(Debug, thiserror::Error)]
pub(super) enum MountError {
    #[error("the root directory {} is not a directory: specify the path of an unpacked file system", .0.display())]
    NotADirectory(PathBuf),
    #[error(
        "the root directory {} would expose vswitchd's data: choose a directory that does not overlap the data directory",
        .0.display()
    )]
    ShowsData(PathBuf),
    #[error("cannot {step}: {source}")]
    Step { step: &'static str, source: io::Error },
    #[error(transparent)]
    Volume(#[from] VolumeError),
}

impl MountError {
    /// Returns whether the error means that the root directory itself is unusable.
    pub(super) fn is_root(&self) -> bool {
        matches!(self, MountError::NotADirectory(_) | MountError::ShowsData(_))
    }
}

trait MountStep<T> {
    fn step(self, step: &'static str) -> Result<T, MountError>;
}

impl<T, E: Into<io::Error>> MountStep<T> for Result<T, E> {
    fn step(self, step: &'static str) -> Result<T, MountError> {
        self.map_err(|source| MountError::Step { step, source: source.into() })
    }
}

/// Detached mounts that are prepared before the root is replaced.
struct Sources {
    own_files: Vec<(&'static str, Tree)>,
    devices: Vec<(&'static str, Tree)>,
    proc: Fresh,
    sys: Fresh,
    hidden: Vec<PathBuf>,
}

/// A new proc or sysfs instance for the container's namespaces. If the kernel refuses to create one, this holds the error and a
/// clone of the daemon's mount instead.
enum Fresh {
    Own(Tree),
    Daemons(io::Error, io::Result<Tree>),
}

impl Fresh {
    /// The new instance is read-only if the kernel requires that, because the daemon's is.
    fn take(kind: &CStr, path: &Path) -> Fresh {
        let new = Tree::new(kind, false).or_else(|_| Tree::new(kind, true));
        new.map_or_else(|error| Fresh::Daemons(error, Tree::of_all(path)), Fresh::Own)
    }

    fn is_own(&self) -> bool {
        matches!(self, Fresh::Own(_))
    }

    /// Attaches the mount at `path`. `content` says what the mount shows.
    fn attach(self, path: &str, content: &str, warn: &mut dyn FnMut(String)) -> io::Result<()> {
        match self {
            Fresh::Own(tree) => tree.attach(Path::new(path)),
            Fresh::Daemons(error, tree) => {
                warn(format!("{path} shows the daemon's {content}, not the container's: {error}"));
                tree?.attach_read_only(Path::new(path))
            }
        }
    }
}

/// Creates the container's mount namespace. The working directory must be the container's directory, and becomes the root. If `users`
/// is given, the process also enters that user namespace.
pub(super) fn build(
    launch: &Launch,
    users: Option<&UserNs>,
    warn: &mut dyn FnMut(String),
) -> Result<(), MountError> {
    unshare(CloneFlags::CLONE_NEWNS).step("create a mount namespace")?;
    mount::make_all_private().step("make the mounts private")?;
    let sources = take_sources(launch)?;
    let volumes = Volumes::take(&launch.spec.settings, &sources.hidden)?;
    let must_lock_system_mounts = users.is_some() && system_mounts_protect_host(launch, &sources);

    match &launch.spec.rootfs {
        None => {
            mount::make_all_read_only().step("make the host's files read-only")?;
            hide(&sources.hidden, warn)?;
            volumes.make_missing_points(warn)?.seal().step("make the new mount points read-only")?;
            detach_host_sys();
        }
        Some(root) => enter(&path_in(root), &sources.hidden)?,
    }
    // The container's directory is hidden now, but /proc/1/cwd would still lead there.
    chdir("/").step("enter the root directory")?;

    let has_own_proc = sources.proc.is_own();
    let has_own_sys = sources.sys.is_own();
    match users {
        None => mount_system(sources.proc, sources.sys, warn)?,
        Some(users) if must_lock_system_mounts => {
            mount_system(sources.proc, sources.sys, warn)?;
            lock_mounts(users)?;
            // Only the user namespace that mounted a tmpfs can resize it, so cover the locked ones with the container's own.
            mount_dev()?;
            if launch.spec.rootfs.is_none() {
                mount_temporary_directories(warn)?;
            }
        }
        Some(users) => {
            lock_mounts(users)?;
            mount_system(sources.proc, sources.sys, warn)?;
        }
    }

    if has_own_proc {
        protect_proc(launch.host_network, warn);
    }
    if has_own_sys {
        protect_sys(users.is_some()).step("make /sys read-only")?;
    }

    populate_dev(sources.devices, launch, warn)?;
    mount_own_files(sources.own_files, warn);
    volumes.attach()?;

    if launch.spec.settings.read_only {
        close_root(launch.spec.rootfs.is_some())?;
    }
    Ok(())
}

/// Returns whether a container could gain access to the host by removing or changing its /proc, /sys or /dev. Those mounts are
/// locked only in that case, because a directory with locked submounts cannot be the source of a bind mount or an overlay.
fn system_mounts_protect_host(launch: &Launch, sources: &Sources) -> bool {
    let Some(root) = &launch.spec.rootfs else { return true };
    if !sources.proc.is_own() || !sources.sys.is_own() {
        return true;
    }

    // A directory that was prepared for chroot(8) has the host's /proc, /sys and /dev mounted in it.
    has_submounts(&path_in(root)).unwrap_or(true)
}

fn has_submounts(directory: &Path) -> io::Result<bool> {
    let directory = directory.canonicalize()?;
    Ok(mount::mounted()?.iter().any(|mount| mount.point != directory && mount.point.starts_with(&directory)))
}

/// Enters the container's user namespace, in which the mounts made so far cannot be removed or made writable.
fn lock_mounts(users: &UserNs) -> Result<(), MountError> {
    users.enter().step("enter the user namespace")?;
    unshare(CloneFlags::CLONE_NEWNS).step("lock the mounts")
}

/// Removes the host's /sys with its submounts. If it were only covered, /proc/mounts would still list the host's cgroups, and programs
/// such as `ip vrf exec` would try to use them. /proc and /dev are only covered, because each unmount waits for an RCU grace period.
fn detach_host_sys() {
    // In a user namespace, this mount is locked, and the kernel needs it to allow a new sysfs.
    if is_in_user_namespace() {
        return;
    }

    while umount2("/sys", MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW).is_ok() {}
}

/// Mounts /proc, /sys and an empty /dev.
fn mount_system(proc: Fresh, sys: Fresh, warn: &mut dyn FnMut(String)) -> Result<(), MountError> {
    proc.attach("/proc", "processes", warn).step("mount /proc")?;
    sys.attach("/sys", "network interfaces", warn).step("mount /sys")?;
    mount_dev()
}

fn mount_dev() -> Result<(), MountError> {
    mount::mount_new("tmpfs", Path::new("/dev"), MsFlags::MS_NOSUID, "mode=755,size=64k").step("mount /dev")
}

/// Mounts an empty /tmp and /run.
fn mount_temporary_directories(warn: &mut dyn FnMut(String)) -> Result<(), MountError> {
    let private = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    mount::mount_new("tmpfs", Path::new("/tmp"), private, "mode=1777").step("mount /tmp")?;
    if let Err(error) = mount::mount_new("tmpfs", Path::new("/run"), private, "mode=755") {
        warn(format!("the host's /run stays visible: {error}"));
    }
    Ok(())
}

/// Makes the container's own /sys read-only.
fn protect_sys(is_rootless: bool) -> io::Result<()> {
    let sys = Path::new("/sys");
    // `ip netns exec` mounts a writable sysfs only if it can first unmount /sys. In a user namespace, the kernel allows the new mount
    // only if another sysfs remains. The container therefore gets two mounts, and `ip` removes only the upper one.
    if is_rootless {
        Tree::of(sys)?.attach(sys)?;
    }
    mount::make_read_only(sys)
}

/// Makes the container's root file system read-only, except for volumes. Without a rootfs, only /tmp and /run need to change,
/// because the host's files are already read-only.
fn close_root(has_rootfs: bool) -> Result<(), MountError> {
    let points = if has_rootfs { &["/"][..] } else { &["/tmp", "/run"] };
    let mut closed = points.iter().map(|point| mount::make_read_only(Path::new(point)));
    closed.try_for_each(|result| result).step("make the root read-only")
}

fn take_sources(launch: &Launch) -> Result<Sources, MountError> {
    let own_files = OWN_FILES.iter().map(|name| Ok((*name, Tree::of(&launch.files.join(name))?)));
    Ok(Sources {
        own_files: own_files
            .collect::<io::Result<_>>()
            .step("open the container's hosts, hostname and resolv.conf files")?,
        // Only a container that runs a virtual machine needs KVM. Skip devices that do not exist on the host.
        devices: DEVICES
            .iter()
            .chain(launch.spec.sockets.map(|_| &"kvm"))
            .filter_map(|name| Some((*name, Tree::of(&Path::new("/dev").join(name)).ok()?)))
            .collect(),
        proc: Fresh::take(c"proc", Path::new("/proc")),
        sys: Fresh::take(c"sysfs", Path::new("/sys")),
        hidden: launch.hidden.iter().filter(|path| path.is_dir()).cloned().collect(),
    })
}

fn enter(root: &Path, hidden: &[PathBuf]) -> Result<(), MountError> {
    if !root.is_dir() {
        return Err(MountError::NotADirectory(root.into()));
    }
    // Check for overlap before modifying anything in the root directory.
    if root_check::overlaps(root, hidden).step("check the location of the root directory")? {
        return Err(MountError::ShowsData(root.into()));
    }

    mount::enter_root(root).step("enter the root directory")?;
    for (path, mode) in
        [("/proc", 0o755), ("/sys", 0o755), ("/dev", 0o755), ("/etc", 0o755), ("/tmp", 0o1777)]
    {
        match fs::create_dir(path).and_then(|()| fs::set_permissions(path, Permissions::from_mode(mode))) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
                return Err(error).step("create missing directories in the root directory");
            }
            _ => {}
        }
    }

    Ok(())
}

fn hide(directories: &[PathBuf], warn: &mut dyn FnMut(String)) -> Result<(), MountError> {
    let private = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    let places =
        root_check::all_appearances(directories).step("find the mounts of the daemon's data directory")?;

    // If overlayfs is unavailable, the container sees the host's version of a file in /etc once the host replaces that file.
    let _ = cover_etc();
    mount_temporary_directories(warn)?;

    // Paths under /tmp or /run are already hidden by the new tmpfs mounts.
    for place in places.iter().filter(|path| path.exists()) {
        let flags = private | MsFlags::MS_NOEXEC | MsFlags::MS_RDONLY;
        let hidden = match place.is_dir() {
            true => mount::mount_new("tmpfs", place, flags, "mode=755,size=4k"),
            false => Tree::of(Path::new("/dev/null")).and_then(|nothing| nothing.attach(place)),
        };
        hidden.step("hide the daemon's data")?;
    }

    Ok(())
}

/// Mounts a read-only overlay of /etc over /etc, to protect the container's bind mounts in that directory. The kernel detaches a
/// bind mount when the file under it is replaced in any mount namespace, and many programs replace /etc/resolv.conf. Files in the
/// overlay are never replaced. The overlay also provides mount points for files that the host lacks, for example before its
/// network is configured.
fn cover_etc() -> io::Result<()> {
    let private = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    // Use a temporary tmpfs as the lowest overlay layer. It is unmounted again below.
    let place = Path::new("/tmp");
    mount::mount_new("tmpfs", place, private, "mode=755,size=4k")?;
    let made = OWN_FILES.iter().try_for_each(|name| make_file(&place.join(name)));
    let covered = made.and_then(|()| {
        mount::mount_new("overlay", Path::new("/etc"), private | MsFlags::MS_RDONLY, "lowerdir=/etc:/tmp")
    });
    umount2(place, MntFlags::MNT_DETACH)?;
    covered
}

fn mount_own_files(files: Vec<(&str, Tree)>, warn: &mut dyn FnMut(String)) {
    for (name, tree) in files {
        let path = Path::new("/etc").join(name);
        if let Err(error) = make_file(&path).and_then(|()| tree.attach(&path)) {
            warn(format!("cannot mount the container's own {}: {error}", path.display()));
        }
    }
}

/// Makes the entries of /proc that can modify the host read-only.
fn protect_proc(host_network: bool, warn: &mut dyn FnMut(String)) {
    // Keep the sysctls of the container's own network namespace writable.
    let network = (!host_network).then(|| Tree::of(Path::new("/proc/sys/net")));
    for name in PROC_READ_ONLY {
        let path = Path::new("/proc").join(name);
        match Tree::of(&path).and_then(|tree| tree.attach_read_only(&path)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                warn(format!("{} stays writable: {error}", path.display()));
            }
            _ => {}
        }
    }
    if let Some(Err(error)) = network.map(|tree| tree?.attach(Path::new("/proc/sys/net"))) {
        warn(format!("/proc/sys/net is read-only: {error}"));
    }
}

fn populate_dev(
    devices: Vec<(&str, Tree)>,
    launch: &Launch,
    warn: &mut dyn FnMut(String),
) -> Result<(), MountError> {
    let dev = Path::new("/dev");
    for directory in ["mqueue", "net", "pts", "shm"] {
        fs::create_dir(dev.join(directory)).step("create the directories in /dev")?;
    }

    for (name, tree) in devices {
        let path = dev.join(name);
        if let Err(error) = make_file(&path).and_then(|()| tree.attach(&path)) {
            warn(format!("cannot provide the device {}: {error}", path.display()));
        }
    }

    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NOEXEC;
    let options = "newinstance,ptmxmode=0666,mode=0620";
    let pts = dev.join("pts");
    // GID 5 is the tty group, which may be unmapped in a user namespace.
    mount::mount_new("devpts", &pts, flags, &format!("{options},gid=5"))
        .or_else(|_| mount::mount_new("devpts", &pts, flags, options))
        .step("mount /dev/pts")?;

    let shm = dev.join("shm");
    let size = launch.spec.settings.shm_bytes.map(|bytes| format!(",size={bytes}")).unwrap_or_default();
    mount::mount_new("tmpfs", &shm, flags | MsFlags::MS_NODEV, &format!("mode=1777{size}"))
        .step("mount /dev/shm")?;

    // Ignore failure, because the kernel may not support POSIX message queues.
    let _ = mount::mount_new("mqueue", &dev.join("mqueue"), flags | MsFlags::MS_NODEV, "");

    for (link, target) in [
        ("ptmx", "pts/ptmx"),
        ("fd", "/proc/self/fd"),
        ("stdin", "/proc/self/fd/0"),
        ("stdout", "/proc/self/fd/1"),
        ("stderr", "/proc/self/fd/2"),
    ] {
        symlink(target, dev.join(link)).step("create the symbolic links in /dev")?;
    }
    if launch.spec.tty {
        // The container's terminal is the first pseudoterminal in its new /dev/pts.
        symlink("pts/0", "/dev/console").step("create the symbolic links in /dev")?;
    }

    Ok(())
}
