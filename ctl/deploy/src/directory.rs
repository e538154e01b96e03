//! A lab's lock and state directory.
//!
//! The lock is shared by all users of one `vswitchd`. The directory belongs to one user and is next to the daemon's data
//! directory. It lists the other hosts on which the lab has nodes, and holds the [files copied](crate::copies) from another host, the
//! [records](Records) of the nodes, the directories of [virtual machines](crate::vm) and the ID and log of the [watcher](crate::watch).
//! It also holds the [impairments](crate::kept_impairments) of nodes that are being replaced. It is removed when it is empty and not in use.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;
use nix::unistd::geteuid;
use vswitch_cli::client::{Call, Client};
use vswitch_cli::failure::{CONFLICT, FAILED, Failure, complain};
use vswitch_cli::private_file;
use vswitch_lab::{HostName, digest};
use vswitch_proto::api::Info;
use vswitch_proto::id::Name;

use crate::kept_impairments::KeptImpairments;
use crate::records::Records;

/// Name of the file that holds the process ID of the lab's watcher.
pub const WATCHER: &str = "watcher";

/// Name of the file that receives the standard error of the lab's watcher.
pub const WATCHER_LOG: &str = "watcher.log";

/// Name of the file that lists the lab's other hosts, one per line.
const HOSTS: &str = "hosts";

/// Name of the directory that holds the files copied from another host.
const FILES: &str = "files";

/// Name of the file that holds the digests of the copied files as they were received.
const COPIED: &str = "copied";

/// Maximum time to wait for a lab lock that another command holds. The limit prevents a deadlock between two commands that lock
/// the same hosts in a different order.
pub const LOCK_WAIT: Duration = Duration::from_secs(30);
/// Time after which the user is told about waiting for a lab lock. The lab's watcher holds it for shorter moments.
const LOCK_NOTICE: Duration = Duration::from_secs(1);
/// Interval between attempts to acquire a lab lock.
const LOCK_PAUSE: Duration = Duration::from_millis(50);

/// Fetches the part of [`Info`] that this module needs: the daemon's name, boot ID and paths. The other fields may be empty.
pub async fn identity(client: &Client) -> Result<Info, Failure> {
    client.fetch(Call::get(&["info"]).query("brief", "true")).await
}

/// Returns the directory that stores the state of this user's labs. It is next to the daemon's data directory, because files
/// inside the data directory cannot be bind-mounted. If another user owns the daemon, `$XDG_DATA_HOME/vswitch-labs` is used
/// instead.
pub fn labs(info: &Info) -> Result<PathBuf, Failure> {
    let data = Path::new(&info.data_dir);
    let is_own = |path: &Path| fs::metadata(path).is_ok_and(|found| found.uid() == geteuid().as_raw());
    if is_own(data) && data.parent().is_some_and(is_own) {
        return Ok(format!("{}-labs", data.display()).into());
    }
    let variable =
        |name: &str| std::env::var_os(name).map(PathBuf::from).filter(|directory| directory.is_absolute());
    let own = variable("XDG_DATA_HOME").or_else(|| Some(variable("HOME")?.join(".local/share")));
    let own =
        own.ok_or_else(|| Failure::usage("labs and virtual machines need a home directory: set HOME"))?;
    Ok(own.join("vswitch-labs"))
}

/// Returns the names of the labs that have a state directory.
pub fn names(labs: &Path) -> impl Iterator<Item = Name> + use<> {
    let entries = fs::read_dir(labs).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// Returns the name of each multi-host lab, together with the remote hosts that are recorded for that lab.
pub fn hosts_of_all(labs: &Path) -> Vec<(Name, BTreeSet<HostName>)> {
    names(labs)
        .map(|name| (name.clone(), hosts_of(labs, &name)))
        .filter(|(_, hosts)| !hosts.is_empty())
        .collect()
}

/// Returns the other hosts on which a lab has, or used to have, nodes.
pub fn hosts_of(labs: &Path, lab: &Name) -> BTreeSet<HostName> {
    let text = fs::read_to_string(labs.join(lab.as_str()).join(HOSTS)).unwrap_or_default();
    text.lines().filter_map(|line| line.parse().ok()).collect()
}

/// Describes the last problem in the log of a lab's watcher, and says where the log is.
pub fn watcher_problem(labs: &Path, lab: &Name) -> Option<String> {
    let path = labs.join(lab.as_str()).join(WATCHER_LOG);
    let log = fs::read_to_string(&path).ok()?;
    let problem = log.lines().rev().find_map(|line| line.strip_prefix("vswitchctl: warning: "))?;
    Some(format!("the lab's watcher reported a problem: {problem}; see {}", path.display()))
}

/// Stores the other hosts on which a lab has nodes. The caller must hold the lab's lock.
pub fn set_hosts(labs: &Path, lab: &Name, hosts: &BTreeSet<HostName>) -> Result<(), Failure> {
    let path = labs.join(lab.as_str()).join(HOSTS);
    if hosts.is_empty() {
        return match fs::remove_file(&path) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(failed(&path, &error)),
            _ => Ok(()),
        };
    }
    let text: String = hosts.iter().map(|host| format!("{host}\n")).collect();
    private_file::write(&path, text.as_bytes())
}

/// Returns the name of a directory for the virtual machines of one vswitchd. A home directory may serve several daemons and hosts.
pub fn vms_name(client: &Client, info: &Info) -> String {
    // A forwarded socket may lead to another host with the same data directory. Its containers say nothing about this host's disks.
    let machine = if is_forwarded(client, info) {
        info.name.clone()
    } else {
        fs::read_to_string("/etc/machine-id").unwrap_or_default()
    };
    format!("vms-{}", digest(format!("{} {}", machine.trim(), info.data_dir).as_bytes()))
}

/// Returns whether the client's socket only forwards to the daemon's socket. On two hosts, both sockets can have the same path.
pub fn is_forwarded(client: &Client, info: &Info) -> bool {
    let file_id = |path: &Path| fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
    let is_remote = fs::read_to_string("/proc/sys/kernel/random/boot_id")
        .is_ok_and(|own| !info.boot_id.is_empty() && own.trim().replace('-', "") != info.boot_id);
    is_remote || file_id(client.socket()) != file_id(info.socket.as_ref())
}

/// The locked state directory of a lab. Other commands wait until this value is dropped and any child processes that inherited
/// the lock have exited.
#[derive(Debug)]
pub struct Directory {
    path: PathBuf,
    vms: PathBuf,
    pub lock: File,
    pub records: Records,
}

impl Directory {
    /// Locks a lab, waiting for any other command that holds the lock.
    ///
    /// # Errors
    /// When the lock is still held after [`LOCK_WAIT`].
    pub async fn lock(client: &Client, info: &Info, lab: &Name) -> Result<Directory, Failure> {
        let labs = labs(info)?;
        let path = labs.join(lab.as_str());
        let name = format!("vswitch-lab-{}-{lab}", digest(info.data_dir.as_bytes()));
        let lock = wait_for(&name, &format!("lab {lab}"), LOCK_WAIT).await?;
        let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(&path);
        made.map_err(|error| failed(&path, &error))?;
        Ok(Directory { vms: path.join(vms_name(client, info)), path, lock, records: Records::of(&labs, lab) })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn kept_impairments(&self) -> KeptImpairments {
        KeptImpairments::new(&self.path)
    }

    /// Returns whether the lab was started here and has nodes on other hosts.
    pub fn has_other_hosts(&self) -> bool {
        self.path.join(HOSTS).exists()
    }

    /// Returns the directory for the files copied from another host.
    pub fn files(&self) -> PathBuf {
        self.path.join(FILES)
    }

    /// Returns the file in which [`transfer`](super::transfer) records the digests of the copied files.
    pub fn copied(&self) -> PathBuf {
        self.path.join(COPIED)
    }

    /// Returns the directory that holds one directory for each virtual machine.
    pub fn vms(&self) -> PathBuf {
        self.vms.clone()
    }

    pub fn watcher(&self) -> PathBuf {
        self.path.join(WATCHER)
    }

    pub fn watcher_log(&self) -> PathBuf {
        self.path.join(WATCHER_LOG)
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        // This fails, as intended, for a directory that is not empty.
        let _ = [&self.vms, &self.path].map(fs::remove_dir);
    }
}

/// Acquires a lock, waiting up to `limit` for other commands to release it. `what` names the locked object in messages.
pub async fn wait_for(name: &str, what: &str, limit: Duration) -> Result<File, Failure> {
    let failed = |error| Failure::new(FAILED, format_args!("cannot lock {what}: {error}"));
    let address = SocketAddr::from_abstract_name(name).map_err(failed)?;

    let start = Instant::now();
    let mut is_announced = false;
    loop {
        match UnixListener::bind_addr(&address) {
            Ok(lock) => return Ok(OwnedFd::from(lock).into()),
            Err(error) if error.kind() != ErrorKind::AddrInUse => return Err(failed(error)),
            Err(_) if start.elapsed() >= limit => {
                let holder = holder(&address).map_or_else(
                    || "another command".into(),
                    |id| format!("process {id}, or one of its children,"),
                );
                let message = format!("{holder} is working on {what}; try again when it has finished");
                return Err(Failure::new(CONFLICT, message));
            }
            Err(_) if is_announced || start.elapsed() < LOCK_NOTICE => {}
            Err(_) => {
                complain(format_args!("waiting for another command that is working on {what}"));
                is_announced = true;
            }
        }
        tokio::time::sleep(LOCK_PAUSE).await;
    }
}

/// Returns the ID of the process that acquired a lock, or `None` if it is not visible to this process.
fn holder(lock: &SocketAddr) -> Option<i32> {
    let connected = UnixStream::connect_addr(lock).ok()?;
    let id = getsockopt(&connected, PeerCredentials).ok()?.pid();
    (id > 0).then_some(id)
}

pub fn failed(path: &Path, error: &io::Error) -> Failure {
    Failure::new(FAILED, format_args!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_lock_is_waited_for_only_so_long_and_names_its_holder() {
        let (name, lab) = (format!("vswitch-lab-test-{}", std::process::id()), "lab x");
        let lock = wait_for(&name, lab, Duration::ZERO).await.unwrap();
        let shared = lock.try_clone().unwrap();
        drop(lock);
        let refused = wait_for(&name, lab, Duration::ZERO).await.unwrap_err();
        let holder = format!("process {}, ", std::process::id());
        assert!(refused.code() == CONFLICT && refused.to_string().starts_with(&holder), "{refused}");
        drop(shared);
        wait_for(&name, lab, Duration::ZERO).await.unwrap();
    }
}
