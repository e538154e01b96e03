//! Rejects API clients that run inside the daemon's own containers.
//!
//! Access to a daemon socket is equivalent to root on the host. A container that vswitchd runs sees the host's files, so it can
//! find a socket anywhere, for example under another mount or through a hard link. Hiding the socket is not reliable, since root
//! in the container can undo any mount. The daemon therefore rejects such a client, unless the socket was given to its container
//! as a volume.

use std::fs;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::errno::Errno;
use nix::sys::socket::{getsockopt, sockopt};
use tokio::net::UnixStream;
use vswitch_proto::api::{Error, ErrorKind};
use vswitch_proto::command::Bind;

use crate::control::Control;
use crate::shared::error;
use vswitch_runtime::path_in;
use vswitch_state::{Container, Phase};
use vswitch_sys::liveness::ProcessHandle;
use vswitch_sys::peer::{self, PidNsId};

/// Rejects a client that runs in one of this daemon's containers.
///
/// # Errors
/// Returns the error to send to the client. A client whose container cannot be determined is rejected too.
pub fn refuse_container_client(control: &Control, client: &UnixStream) -> Result<(), Error> {
    let namespaces = match peer::inner_namespaces(client) {
        Ok(namespaces) => namespaces,
        // If /proc is mounted with `hidepid`, a rootless daemon cannot see the processes outside its user namespace.
        Err(_) if shares_pid_namespace(client).unwrap_or(false) => return Ok(()),
        Err(reason) => {
            let message = format!("cannot identify the process that opened this connection: {reason}");
            return Err(error(ErrorKind::Failed, message));
        }
    };
    if namespaces.is_empty() {
        return Ok(());
    }

    let state = control.state();
    let is_around = |pid: i32| PidNsId::of(pid).is_ok_and(|namespace| namespaces.contains(&namespace));
    let shims = control.daemon.shims().clone();
    let Some((id, _)) = shims.iter().find(|(_, shim)| is_around(shim.init_pid())) else {
        let mut running = state.containers().filter(|c| c.is_lab() && c.phase == Phase::Running);
        if running.all(|container| shims.contains_key(&container.id)) {
            return Ok(());
        }
        let message = "vswitchd does not know yet which container this process is in; try again";
        return Err(error(ErrorKind::Failed, message));
    };

    let socket = client.local_addr().ok();
    let socket = socket.as_ref().and_then(|address| address.as_pathname());
    let container = state.container(id);
    let binds = container.and_then(Container::lab).map(|spec| spec.settings.binds.as_slice());
    if socket.is_some_and(|socket| shows(binds.unwrap_or_default(), socket)) {
        return Ok(());
    }

    let name = container.map_or_else(|| id.short(), |container| container.name.to_string());
    let socket = socket.unwrap_or(&control.daemon.config.socket).display();
    let message = format!(
        "container {name} is not allowed to control the vswitchd that runs it; to allow this, run the container with -v \
         {socket}:{socket}"
    );
    Err(error(ErrorKind::Failed, message))
}

/// Returns whether a client is in the daemon's own PID namespace, without reading the client's directory in /proc.
fn shares_pid_namespace(client: &UnixStream) -> io::Result<bool> {
    let pid = getsockopt(client, sockopt::PeerCredentials)?.pid();
    let pidfd = match getsockopt(client, sockopt::PeerPidfd) {
        Ok(pidfd) => pidfd,
        // Kernels before Linux 6.5 have no SO_PEERPIDFD.
        Err(Errno::ENOPROTOOPT) => ProcessHandle::open_any(pid)?.ok_or(Errno::ESRCH)?.into_fd(),
        Err(reason) => return Err(reason.into()),
    };

    // The line has one more PID for each nested namespace, and only -1 if the process is gone.
    let expected = format!("NSpid:\t{pid}");
    let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", pidfd.as_raw_fd()))?;
    Ok(info.lines().any(|line| line == expected))
}

/// Returns whether one of the volumes is `file` or a directory that contains it. Inodes are compared, so the paths may differ.
fn shows(volumes: &[Bind], file: &Path) -> bool {
    let identity = |path: &Path| fs::metadata(path).ok().map(|found| (found.dev(), found.ino()));
    let Ok(file) = fs::canonicalize(file) else { return false };
    let around: Vec<(u64, u64)> = file.ancestors().filter_map(identity).collect();
    volumes.iter().filter_map(|volume| identity(&path_in(&volume.source))).any(|it| around.contains(&it))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_shows_a_file_that_it_is_or_contains() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        fs::create_dir_all(at("run/inner")).unwrap();
        fs::create_dir(at("beside")).unwrap();
        fs::write(at("run/socket"), "").unwrap();
        std::os::unix::fs::symlink(at("run"), at("link")).unwrap();
        let shown = |source: &str| {
            let source = at(source).to_str().unwrap().into();
            let volume = Bind { source, target: "/x".into(), read_only: false, create_source: false };
            shows(&[volume], &at("run/socket"))
        };
        assert!(shown("run/socket") && shown("run") && shown("link") && shown("."));
        assert!(!shown("beside") && !shown("run/inner") && !shown("absent"));
    }
}
