//! Network namespaces (network_namespaces(7)).
//!
//! A [`NetNs`] holds a file descriptor for a namespace and thereby keeps the namespace alive. [`NetNs::run`] runs code inside a
//! namespace on a temporary thread, so the caller keeps its namespace. [`NetNs::run_series`] lets many such calls share
//! one temporary thread, which still ends with the call that started it. A socket or TAP descriptor stays in the
//! namespace in which it was opened, regardless of where it is used later.
//!
//! PIDs are reused. A PID combined with its [`start_time`] is unique until the host reboots, and adding the [`boot_id`] makes it
//! unique across reboots.

use std::cell::Cell;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::thread;

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};

use crate::replace::ignore_absent;

pub(crate) mod nsfs;

thread_local! {
    /// The namespace to which the thread of a [series](NetNs::run_series) returns after each call of [`NetNs::run`]. It is `None`
    /// on all other threads, and during such a call.
    static SERIES_NAMESPACE: Cell<Option<NetNs>> = const { Cell::new(None) };
}

/// Identifier of a namespace (ioctl_ns(2)). It is valid only while the namespace exists, because inode numbers are reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct NetNsId {
    pub device: u64,
    pub inode: u64,
}

/// Identifier of a network namespace that stays unique over time and across reboots.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Identity {
    /// Boot ID of the host (/proc/sys/kernel/random/boot_id). The other fields are unique only within one boot.
    pub boot_id: u128,
    pub id: NetNsId,
    /// Namespace cookie (SO_NETNS_COOKIE), which the kernel never reuses. It is `None` before Linux 5.14.
    pub cookie: Option<u64>,
}

/// Handle to a network namespace. Two handles are equal if they refer to the same namespace.
#[derive(Debug)]
pub struct NetNs {
    file: File,
    id: NetNsId,
}

#[derive(Debug, thiserror::Error)]
pub enum NetNsError {
    #[error("{path} cannot be opened as a network namespace: {source}")]
    Open { path: String, source: io::Error },
    #[error("{path} is not a network namespace")]
    NotNetNs { path: String },
    #[error("there is no process {0}")]
    NoProcess(u32),
    #[error("cannot identify the network namespace {path}: {source}")]
    Identify { path: String, source: io::Error },
    #[error("cannot create a network namespace: {0}; this requires root or a user namespace")]
    Create(io::Error),
}

impl NetNsError {
    /// Returns whether the process ran out of file descriptors or memory, which says nothing about the namespace.
    pub fn is_lack_of_resources(&self) -> bool {
        let NetNsError::Open { source, .. } = self else { return false };
        matches!(source.raw_os_error(), Some(libc::EMFILE | libc::ENFILE | libc::ENOMEM))
    }
}

impl NetNs {
    /// Opens the namespace of the calling thread.
    pub fn current() -> Result<NetNs, NetNsError> {
        NetNs::open(Path::new("/proc/thread-self/ns/net"))
    }

    pub fn of_pid(pid: u32) -> Result<NetNs, NetNsError> {
        NetNs::open(Path::new(&format!("/proc/{pid}/ns/net"))).map_err(|e| match e {
            NetNsError::Open { source, .. } if source.kind() == io::ErrorKind::NotFound => {
                NetNsError::NoProcess(pid)
            }
            other => other,
        })
    }

    /// Opens a namespace file, such as `/run/netns/NAME` or `/proc/PID/ns/net`.
    pub fn open(path: &Path) -> Result<NetNs, NetNsError> {
        let shown = || path.display().to_string();
        // The path could be any kind of file. O_NONBLOCK keeps `open` from blocking on a named pipe.
        let file = OpenOptions::new()
            .read(true)
            .custom_flags(libc::O_NONBLOCK | libc::O_NOCTTY)
            .open(path)
            .map_err(|source| NetNsError::Open { path: shown(), source })?;
        if nsfs::namespace_type(file.as_fd()).ok() != Some(libc::CLONE_NEWNET) {
            return Err(NetNsError::NotNetNs { path: shown() });
        }
        NetNs::from_file(file).map_err(|source| NetNsError::Open { path: shown(), source })
    }

    /// Wraps an open file that refers to a network namespace.
    pub fn from_file(file: File) -> io::Result<NetNs> {
        let meta = file.metadata()?;
        Ok(NetNs { file, id: NetNsId { device: meta.dev(), inode: meta.ino() } })
    }

    /// Creates an anonymous network namespace. It exists as long as this handle, or any process or device inside it, exists.
    ///
    /// # Errors
    /// Returns [`NetNsError::Create`] without CAP_SYS_ADMIN.
    pub fn create() -> Result<NetNs, NetNsError> {
        on_thread(|| {
            unshare(CloneFlags::CLONE_NEWNET).map_err(|e| NetNsError::Create(e.into()))?;
            NetNs::current()
        })
        .map_err(NetNsError::Create)?
    }

    /// Bind-mounts the namespace on a file, which is created if necessary. The mount keeps the namespace alive.
    pub fn pin(&self, path: &Path) -> io::Result<()> {
        // An existing file may be on a read-only file system.
        if !path.exists() {
            File::create(path)?;
        }
        let source = format!("/proc/self/fd/{}", self.file.as_raw_fd());
        Ok(mount(Some(source.as_str()), path, None::<&str>, MsFlags::MS_BIND, None::<&str>)?)
    }

    /// Like [`NetNs::pin`], but in the mount namespace of another process.
    pub fn pin_for(&self, pid: i32, path: &Path) -> io::Result<()> {
        let mounts = File::open(format!("/proc/{pid}/ns/mnt"))?;
        on_thread(|| {
            // A thread that shares its root directory with other threads cannot change its mount namespace.
            unshare(CloneFlags::CLONE_FS)?;
            setns(&mounts, CloneFlags::CLONE_NEWNS)?;
            self.pin(path)
        })?
    }

    /// Unmounts a pinned namespace and removes the file. A missing file is not an error.
    pub fn unpin(path: &Path) -> io::Result<()> {
        match umount2(path, MntFlags::MNT_DETACH) {
            // EINVAL means that nothing is mounted there.
            Ok(()) | Err(Errno::EINVAL | Errno::ENOENT) => {}
            Err(error) => return Err(error.into()),
        }
        ignore_absent(std::fs::remove_file(path))
    }

    /// Returns the namespace's identifier, which is valid while the namespace exists.
    pub fn id(&self) -> NetNsId {
        self.id
    }

    /// Returns whether this process's capabilities apply in the namespace. For example, the capabilities of a rootless daemon do
    /// not apply in the host's namespace.
    pub fn is_in_reach(&self) -> bool {
        nsfs::owner(self.as_fd()).is_ok()
    }

    /// Returns whether the namespace belongs to a user namespace that is nested in this process's own. The capabilities of that
    /// user namespace do not apply in the namespaces that this process creates.
    pub fn is_nested(&self) -> bool {
        nsfs::owner(self.as_fd()).and_then(nsfs::parent).is_ok()
    }

    /// Returns an identifier that stays unique even after the namespace is destroyed.
    pub fn identity(&self) -> io::Result<Identity> {
        let cookie = self.run(|| nsfs::netns_cookie(UnixDatagram::unbound()?.as_fd()))?;
        let cookie = match cookie {
            Ok(cookie) => Some(cookie),
            // Kernels before Linux 5.14 have no namespace cookies.
            Err(error) if error.raw_os_error() == Some(Errno::ENOPROTOOPT as i32) => None,
            Err(error) => return Err(error),
        };
        Ok(Identity { boot_id: boot_id()?, id: self.id, cookie })
    }

    /// Runs `f` inside the namespace on a temporary thread, and waits for it to finish. This call blocks, so async code must use
    /// `spawn_blocking`.
    pub fn run<T: Send>(&self, f: impl FnOnce() -> T + Send) -> io::Result<T> {
        let mut output = None;
        self.run_boxed(Box::new(|| output = Some(f())))?;
        Ok(output.expect("the closure has run to its end"))
    }

    /// Like [`NetNs::run`], for a closure that itself calls `run` many times, on this or other namespaces. Those calls reuse the
    /// temporary thread, because starting a thread takes longer than most netlink requests.
    ///
    /// The closure must not start threads that outlive it, because they would inherit the namespace. Without root, it cannot enter
    /// the host's namespace from another one.
    pub fn run_series<T: Send>(&self, f: impl FnOnce() -> T + Send) -> io::Result<T> {
        let own = NetNs { file: self.file.try_clone()?, id: self.id };
        on_thread(|| {
            // The thread may only leave a namespace that it is allowed to enter again.
            if self.enter()? || self.is_in_reach() {
                SERIES_NAMESPACE.set(Some(own));
            }
            let output = f();

            // The destructors of thread-local values may run too late for a caller that expects the namespace to be released.
            SERIES_NAMESPACE.take();
            Ok(output)
        })?
    }

    /// The part of [`NetNs::run`] that is not generic.
    fn run_boxed(&self, f: Box<dyn FnOnce() + Send + '_>) -> io::Result<()> {
        let Some(own) = SERIES_NAMESPACE.take() else { return on_thread(|| self.enter().map(|_| f()))? };

        let visited = self.visit_from(&own, f);
        SERIES_NAMESPACE.set(Some(own));
        visited
    }

    /// Runs `f` inside the namespace on the calling thread, which is in the namespace `own` before and afterward. Unlike
    /// [`NetNs::run`], this does not block. The caller must be allowed to enter `own`, and `f` must not start threads.
    pub fn visit_from<T>(&self, own: &NetNs, f: impl FnOnce() -> T) -> io::Result<T> {
        if self == own {
            return Ok(f());
        }

        setns(&self.file, CloneFlags::CLONE_NEWNET)?;
        let output = f();
        // After a failure, the thread must not continue in the wrong namespace.
        setns(&own.file, CloneFlags::CLONE_NEWNET).expect("the thread may enter its own namespace");
        Ok(output)
    }

    /// Moves the calling thread into the namespace. Returns `false` without trying if it is already there, because an unprivileged
    /// user may not enter the host's namespace.
    fn enter(&self) -> io::Result<bool> {
        if NetNs::current().is_ok_and(|here| here == *self) {
            return Ok(false);
        }
        setns(&self.file, CloneFlags::CLONE_NEWNET)?;
        Ok(true)
    }
}

impl PartialEq for NetNs {
    fn eq(&self, other: &NetNs) -> bool {
        self.id == other.id
    }
}

impl Eq for NetNs {}

impl AsFd for NetNs {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

/// Returns the host's boot ID. PIDs, start times and namespace identifiers are unique only within one boot.
pub fn boot_id() -> io::Result<u128> {
    let text = std::fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
    let digits = text.trim().replace('-', "");
    u128::from_str_radix(&digits, 16).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Returns the start time of a process in clock ticks since boot (field 22 of `proc_pid_stat(5)`). Fails with `NotFound` if the
/// process does not exist.
pub fn start_time(pid: u32) -> io::Result<u64> {
    start_time_in(Path::new(&format!("/proc/{pid}")))
}

/// Returns the start time of a process in clock ticks since boot. `dir` is the process's directory in any procfs mount.
pub fn start_time_in(dir: &Path) -> io::Result<u64> {
    let stat = std::fs::read(dir.join("stat"))?;
    parse_start_time(&stat)
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "/proc/PID/stat has no field 22"))
}

/// Parses field 22 of `/proc/PID/stat`. The second field is the command name in parentheses, which may itself contain spaces and
/// parentheses. Fields are therefore counted from the last closing parenthesis.
fn parse_start_time(stat: &[u8]) -> Option<u64> {
    let behind_command = stat.iter().rposition(|&byte| byte == b')')? + 1;
    let rest = std::str::from_utf8(&stat[behind_command..]).ok()?;
    rest.split_ascii_whitespace().nth(22 - 3)?.parse().ok()
}

fn on_thread<T: Send>(f: impl FnOnce() -> T + Send) -> io::Result<T> {
    let mut output = None;
    run_thread(Box::new(|| output = Some(f())))?;
    Ok(output.expect("the thread has run to its end"))
}

/// The part of [`on_thread`] that is not generic, so that the code that starts a thread is compiled only once.
fn run_thread(f: Box<dyn FnOnce() + Send + '_>) -> io::Result<()> {
    thread::scope(|scope| {
        let thread = thread::Builder::new().name("vswitch-netns".into()).spawn_scoped(scope, f)?;
        thread.join().or_else(|panic| std::panic::resume_unwind(panic))
    })
}

#[cfg(test)]
mod tests;
