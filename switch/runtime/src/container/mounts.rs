//! Setup of a container's mount namespace.
//!
//! This code runs in the [mount builder](super::namespaces) of a container with a user namespace, and otherwise in the init process. It
//! first clones all required host mounts as detached mounts ([`Sources`]). It then makes the root read-only or replaces it, and finally
//! attaches the mounts. With this order, no step needs a file that an earlier step has hidden. The failure of a non-essential step is
//! passed to `warn`. Any other failure is an error.
//!
//! A container with a user namespace cannot undo the mounts that were made before the [`Lock`]. It may change the later ones.

use std::ffi::CStr;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use nix::fcntl::{OFlag, openat};
use nix::mount::MsFlags;
use nix::sched::{CloneFlags, unshare};
use nix::sys::stat::Mode;
use nix::unistd::{chdir, write};

use super::etc::{self, OWN_FILES};
use super::mount_point::{make_file, make_point, mount_tmpfs};
use super::root::Root;
use super::volumes::{VolumeError, Volumes, path_in};
use super::{privileges, root_check, system_root};
use crate::launch::Launch;
use vswitch_sys::features::is_in_user_namespace;
use vswitch_sys::mount::{self, Tree};
use vswitch_sys::userns::UserNs;

const DEVICES: [&str; 7] = ["null", "zero", "full", "random", "urandom", "tty", "net/tun"];
/// Entries in /proc that can modify the host. They are mounted read-only, as in Docker.
const PROC_READ_ONLY: [&str; 5] = ["bus", "fs", "irq", "sys", "sysrq-trigger"];
/// Entries in /proc that show root the host's memory, keys or hardware. They are masked, as in Docker.
const PROC_MASKED: [&str; 9] = [
    "/proc/acpi",
    "/proc/asound",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/proc/timer_list",
    "/proc/timer_stats",
];
const SYS_MASKED: [&str; 2] = ["/sys/firmware", "/sys/devices/virtual/powercap"];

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

/// The point at which the mount builder enters the container's user namespace, and thereby locks the mounts made so far.
///
/// A rootless container has as few locked mounts as possible, because a directory with locked submounts cannot be the source of a bind
/// mount or an overlay.
#[derive(Clone, Copy)]
enum Lock<'a> {
    /// The container has no user namespace.
    Never,
    AfterRoot(&'a UserNs),
    /// A rootless container could reach the host by removing or changing its /proc, /sys or /dev.
    AfterSystem(&'a UserNs),
    /// The container's root is the real root, for whom a writable /proc or /sys is enough to change the host.
    Last(&'a UserNs),
}

impl<'a> Lock<'a> {
    fn choose(users: Option<&'a UserNs>, is_real_root: bool, root: &Root, sources: &Sources) -> Lock<'a> {
        let Some(users) = users else { return Lock::Never };
        if is_real_root {
            return Lock::Last(users);
        }

        let covers_host_mounts = match root {
            Root::System => false,
            Root::Host => true,
            // A directory that was prepared for chroot(8) has the host's /proc, /sys and /dev mounted in it.
            Root::Directory(directory) => has_submounts(directory).unwrap_or(true),
        };
        if covers_host_mounts || !sources.proc.is_own() || !sources.sys.is_own() {
            return Lock::AfterSystem(users);
        }
        Lock::AfterRoot(users)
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

    let settings = &launch.spec.settings;
    let root = Root::of(&launch.spec);
    let is_real_root = !is_in_user_namespace();
    let sources = take_sources(launch)?;
    let lock = Lock::choose(users, is_real_root, &root, &sources);
    let command = match root {
        Root::System => system_root::command_volume(&launch.spec, &sources.hidden),
        Root::Host | Root::Directory(_) => None,
    };
    let mut volumes = Volumes::take(settings, command.as_ref(), &sources.hidden)?;

    enter_root(&root, &volumes, &sources.hidden, warn)?;
    // The user has not asked for this volume, so not even a rootless container may make it writable.
    if let Some(command) = &command {
        volumes.split_off(&command.target).attach()?;
    }
    // In a user namespace, these mounts are locked, and the kernel needs them to allow new ones.
    if is_real_root {
        mount::detach_proc_and_sys();
    }
    if let Lock::AfterRoot(users) = lock {
        lock_mounts(users)?;
    }

    let has_own_proc = sources.proc.is_own();
    let has_own_sys = sources.sys.is_own();
    mount_system(sources.proc, sources.sys, warn)?;
    if let Lock::AfterSystem(users) = lock {
        lock_mounts(users)?;
        // Only the user namespace that mounted a tmpfs can resize it, so cover the locked ones with the container's own.
        mount_dev()?;
    }
    if root == Root::System || (root == Root::Host && matches!(lock, Lock::AfterSystem(_))) {
        let command = command.map(|command| path_in(&command.target));
        mount_temporary_directories(command.as_deref(), warn)?;
    }

    // This descriptor stays writable when /proc/sys becomes read-only.
    let sysctls = File::open("/proc/sys");
    if has_own_proc {
        protect_proc(launch.host_network, warn);
    }
    if has_own_sys {
        protect_sys(users.is_some() && !is_real_root).step("make /sys read-only")?;
    }
    populate_dev(sources.devices, launch, warn)?;

    let is_masked = is_real_root && !privileges::is_privileged(settings);
    if is_masked {
        mask_all(&PROC_MASKED)?;
    }
    mount_own_files(sources.own_files, warn);
    volumes.attach()?;
    close_root(&root, settings.read_only)?;

    if let Lock::Last(users) = lock {
        lock_mounts(users)?;
        sysctls.and_then(forbid_cgroup_namespaces).step("forbid new cgroup namespaces")?;
    }
    // With a locked mount in /sys, the kernel would refuse the new sysfs of `ip netns exec`.
    if is_masked {
        mask_all(&SYS_MASKED)?;
    }
    Ok(())
}

/// Switches to the container's root file system, in which the `hidden` directories do not appear.
fn enter_root(
    root: &Root,
    volumes: &Volumes,
    hidden: &[PathBuf],
    warn: &mut dyn FnMut(String),
) -> Result<(), MountError> {
    let places =
        root_check::all_appearances(hidden).step("find the mounts of the daemon's data directory")?;
    let hide_data = || places.iter().try_for_each(|place| mask(place)).step("hide the daemon's data");

    match root {
        Root::System => {
            hide_data()?;
            system_root::enter().step("show the host's system directories")?;
        }
        Root::Host => {
            mount::make_all_read_only().step("make the host's files read-only")?;
            // If overlayfs is unavailable, the container sees the host's version of a file in /etc once the host replaces that file.
            let _ = etc::cover_with_overlay();
            mount_temporary_directories(None, warn)?;
            hide_data()?;
        }
        Root::Directory(directory) => return enter_directory(directory, hidden),
    }

    volumes.make_missing_points(warn)?.seal().step("make the new mount points read-only")?;
    // The container's directory is hidden now, but /proc/1/cwd would still lead there.
    chdir("/").step("enter the root directory")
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

/// Keeps the caller's user namespace from mounting cgroups, in which the real root could create and change the host's cgroups.
/// `sysctls` is a writable /proc/sys.
fn forbid_cgroup_namespaces(sysctls: File) -> io::Result<()> {
    let flags = OFlag::O_WRONLY | OFlag::O_CLOEXEC;
    let limit = openat(sysctls, "user/max_cgroup_namespaces", flags, Mode::empty())?;
    write(limit, b"0")?;
    Ok(())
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

/// Mounts an empty /tmp and /run. The mount of the container's `command` stays visible, even if it is in one of them.
fn mount_temporary_directories(
    command: Option<&Path>,
    warn: &mut dyn FnMut(String),
) -> Result<(), MountError> {
    let kept = command.map(Tree::of).transpose().step("mount the command")?;

    mount_tmpfs(Path::new("/tmp"), 0o1777).step("mount /tmp")?;
    if let Err(error) = mount_tmpfs(Path::new("/run"), 0o755) {
        warn(format!("the host's /run stays visible: {error}"));
    }

    if let (Some(path), Some(tree)) = (command, kept)
        && !path.exists()
    {
        make_point(path, false).and_then(|()| tree.attach(path)).step("mount the command")?;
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

/// Makes the top directory of the default root read-only. With `is_read_only`, only volumes and /dev stay writable.
fn close_root(root: &Root, is_read_only: bool) -> Result<(), MountError> {
    let points: &[&str] = match (root, is_read_only) {
        (Root::System, true) => &["/", "/tmp", "/run"],
        (Root::System, false) | (Root::Directory(_), true) => &["/"],
        (Root::Host, true) => &["/tmp", "/run"],
        (Root::Host | Root::Directory(_), false) => &[],
    };
    points
        .iter()
        .try_for_each(|point| mount::make_read_only(Path::new(point)))
        .step("make the root read-only")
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

fn enter_directory(root: &Path, hidden: &[PathBuf]) -> Result<(), MountError> {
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

fn mask_all(paths: &[&str]) -> Result<(), MountError> {
    paths
        .iter()
        .try_for_each(|path| mask(Path::new(path)))
        .step("mask the host's information in /proc and /sys")
}

/// Covers a file or directory with an empty, read-only one, if it exists.
fn mask(path: &Path) -> io::Result<()> {
    let Ok(found) = path.metadata() else { return Ok(()) };
    if !found.is_dir() {
        return Tree::of(Path::new("/dev/null"))?.attach_read_only(path);
    }

    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC | MsFlags::MS_RDONLY;
    mount::mount_new("tmpfs", path, flags, "mode=755,size=4k")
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
        // A device on a read-only mount can be written to, but its owner and mode cannot be changed.
        if let Err(error) = make_file(&path).and_then(|()| tree.attach_read_only(&path)) {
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
