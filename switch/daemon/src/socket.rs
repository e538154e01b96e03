//! Locks the data directory and creates Unix sockets, ensuring that only one daemon uses each.

use std::fs::{File, OpenOptions, Permissions};
use std::io::{ErrorKind, Read};
use std::os::unix::fs::{DirBuilderExt, FileExt, FileTypeExt, PermissionsExt, chown};
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use nix::fcntl::{Flock, FlockArg};
use nix::sys::stat::{Mode, umask};
use nix::unistd::{Group, geteuid};
use tokio::net::{UnixListener, UnixStream};
use vswitch_sys::features::is_in_user_namespace;

/// Default group that may use the system daemon's socket.
const USUAL_GROUP: &str = "vswitch";

#[derive(Debug, thiserror::Error)]
#[error("another vswitchd (pid {pid}) uses {}; stop it, or give this daemon its own --data-dir", dir.display())]
pub struct InUse {
    pub pid: String,
    pub dir: PathBuf,
}

/// Locks the data directory. The lock is released when the daemon exits, even after a crash.
pub fn lock_data_dir(dir: &Path) -> anyhow::Result<Flock<File>> {
    std::fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)
        .with_context(|| format!("cannot create the data directory {}", dir.display()))?;

    let path = dir.join("lock");
    let file = OpenOptions::new()
        .create(true)
        .read(true)
        .write(true)
        .truncate(false)
        .open(&path)
        .or_else(|error| match error.kind() {
            ErrorKind::ReadOnlyFilesystem => File::open(&path).map_err(|_| error),
            _ => Err(error),
        })
        .with_context(|| format!("cannot open {}", path.display()))?;

    match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
        Ok(lock) => {
            // Overwrite before truncating, so that the file keeps its block on a full disk.
            let pid = format!("{}\n", std::process::id());
            if let Err(error) =
                lock.write_all_at(pid.as_bytes(), 0).and_then(|()| lock.set_len(pid.len() as u64))
            {
                tracing::warn!(%error, "cannot write the pid to {}; the disk may be full or read-only", path.display());
            }
            Ok(lock)
        }
        Err((mut file, nix::errno::Errno::EWOULDBLOCK)) => {
            let mut pid = String::new();
            let _ = file.read_to_string(&mut pid);
            Err(InUse { pid: pid.trim().into(), dir: dir.into() }.into())
        }
        Err((_, error)) => Err(error).with_context(|| format!("cannot lock {}", path.display())),
    }
}

pub async fn refuse_served(path: &Path) -> anyhow::Result<()> {
    if UnixStream::connect(path).await.is_ok() {
        bail!(
            "another process is listening on {}; stop it, or give this daemon its own --socket",
            path.display()
        );
    }
    Ok(())
}

/// Returns the default socket group, if this is the system daemon and the group exists.
pub fn usual_group<'a>() -> Option<&'a str> {
    let is_of_system = geteuid().is_root() && !is_in_user_namespace();
    let exists = || matches!(Group::from_name(USUAL_GROUP), Ok(Some(_)));
    (is_of_system && exists()).then_some(USUAL_GROUP)
}

/// Listens on a Unix socket at `path` that only its owner and `group` may use. A stale socket left by a crashed daemon is
/// replaced.
pub async fn listen(path: &Path, group: Option<&str>) -> anyhow::Result<UnixListener> {
    let gid = group.map(find_group).transpose()?;
    if let Some(parent) = path.parent().filter(|parent| !parent.as_os_str().is_empty()) {
        std::fs::create_dir_all(parent).with_context(|| format!("cannot create {}", parent.display()))?;
    }

    refuse_served(path).await?;
    if path.exists() {
        // An empty file, such as one from mktemp(1), holds nothing that could be lost.
        if !is_stale(path) && !path.metadata().is_ok_and(|found| found.is_file() && found.len() == 0) {
            bail!("{} exists and is not an unused socket; remove it, or choose another path", path.display());
        }
        std::fs::remove_file(path)
            .with_context(|| format!("cannot replace the stale socket {}", path.display()))?;
    }

    // No other user may connect in the moment between bind and chmod.
    let before = umask(Mode::from_bits_truncate(0o177));
    let bound = UnixListener::bind(path);
    umask(before);
    let listener = bound.with_context(|| format!("cannot listen on {}", path.display()))?;

    chown(path, None, gid).with_context(|| format!("cannot change the group of {}", path.display()))?;
    // In rootless mode, grant no group access by default, because the user's primary group may have other members.
    let mode = if group.is_none() && is_in_user_namespace() { 0o600 } else { 0o660 };
    std::fs::set_permissions(path, Permissions::from_mode(mode))
        .with_context(|| format!("cannot set the mode of {}", path.display()))?;
    Ok(listener)
}

/// Returns whether a file is a socket that no process has bound.
pub fn is_stale(path: &Path) -> bool {
    // A datagram socket does not disturb a listener, and does not depend on room in its backlog.
    let connected = UnixDatagram::unbound().and_then(|probe| probe.connect(path));
    connected.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
        && path.metadata().is_ok_and(|found| found.file_type().is_socket())
}

pub fn remove_socket(path: &Path) {
    if let Err(error) = std::fs::remove_file(path) {
        tracing::debug!(%error, path = %path.display(), "the socket was already removed");
    }
}

fn find_group(group: &str) -> anyhow::Result<u32> {
    if let Ok(gid) = group.parse() {
        return Ok(gid);
    }
    match Group::from_name(group) {
        Ok(Some(found)) => Ok(found.gid.as_raw()),
        Ok(None) => {
            bail!("there is no group {group:?}; create it with groupadd, or give another --socket-group")
        }
        Err(error) => Err(error).with_context(|| format!("cannot look up the group {group:?}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_daemon_is_told_who_is_first() {
        let dir = tempfile::tempdir().unwrap();
        let first = lock_data_dir(dir.path()).unwrap();
        let message = lock_data_dir(dir.path()).unwrap_err().to_string();
        assert!(message.contains(&format!("pid {}", std::process::id())), "{message}");
        drop(first);
        lock_data_dir(dir.path()).unwrap();
    }

    #[tokio::test]
    async fn a_stale_socket_is_replaced_and_a_live_one_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("run/api.sock");
        drop(listen(&path, None).await.unwrap());
        let live = listen(&path, Some(&nix::unistd::getegid().to_string())).await.unwrap();
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o660);
        assert!(
            listen(&path, None).await.unwrap_err().to_string().contains("another process is listening on")
        );
        drop(live);
        assert!(listen(&path, Some("no-such-group")).await.is_err());
    }
}
