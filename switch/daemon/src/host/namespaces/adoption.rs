//! Opens existing network namespaces so that they can be adopted as containers.

use std::path::Path;
use std::time::Duration;

use vswitch_proto::api::{Error, ErrorKind};
use vswitch_proto::command::{HOST_NAMESPACE, NetnsIdentity, NetnsSource};

use crate::shared::{blocking, error};
use vswitch_sys::features::is_in_user_namespace;
use vswitch_sys::netns::{self, Identity, NetNs, NetNsError};

/// Timeout for opening a namespace, whose path may be on an unresponsive file system.
pub(super) const ADOPT_TIMEOUT: Duration = Duration::from_secs(5);

/// Error message for a network namespace that a rootless daemon cannot adopt. Such a daemon has privileges only over network
/// namespaces that belong to its own user namespace.
const OUT_OF_REACH: &str = "a rootless vswitchd has no privileges over this namespace: use `podman unshare vswitchd` for \
    Podman containers or `vswitchd --rootless=docker` for rootless Docker; otherwise run vswitchd as root";

#[derive(Debug)]
pub struct Adoptable {
    pub source: NetnsSource,
    pub identity: NetnsIdentity,
    pub namespace: NetNs,
}

/// Opens the namespace of a process, or the namespace at a path.
pub async fn open(pid: Option<u32>, path: Option<String>) -> Result<Adoptable, Error> {
    let invalid = |message: String| error(ErrorKind::Invalid, message);
    match (pid, &path) {
        (Some(_), None) => {}
        (None, Some(path)) if Path::new(path).is_absolute() => {}
        (None, Some(path)) => {
            return Err(invalid(format!(
                "the namespace path {path:?} is not absolute; it must begin with /"
            )));
        }
        _ => {
            return Err(invalid("specify either a pid or a netns to adopt, but not both".into()));
        }
    }

    let opening = blocking(move || {
        let (source, namespace) = match pid {
            Some(pid) => process_source(pid),
            None => path_source(path.unwrap_or_default()),
        }?;
        adoptable(source, namespace)
    });
    let late = |_| {
        error(ErrorKind::Failed, "cannot adopt: the file system that holds the namespace is not responding")
    };
    let found: Adoptable = tokio::time::timeout(ADOPT_TIMEOUT, opening).await.map_err(late)??;

    let host = NetNs::current().map_err(|e| error(ErrorKind::Failed, e.to_string()))?;
    if found.namespace.id() == host.id() {
        return Err(invalid(not_adopted(&shown(&found.source))));
    }
    Ok(found)
}

/// Opens the daemon's own network namespace, which is the host's.
pub fn host_namespace() -> Result<Adoptable, Error> {
    let (source, namespace) = path_source(HOST_NAMESPACE.into())?;
    adoptable(source, namespace)
}

fn adoptable(source: NetnsSource, namespace: NetNs) -> Result<Adoptable, Error> {
    let identity = identify(&namespace, &shown(&source)).map_err(|e| cannot_adopt(&e))?;
    Ok(Adoptable { source, identity, namespace })
}

fn process_source(pid: u32) -> Result<(NetnsSource, NetNs), Error> {
    let absent = |_| error(ErrorKind::NotFound, format!("there is no process {pid}"));
    let start_ticks = netns::start_time(pid).map_err(absent)?;
    let opened = NetNs::of_pid(pid).map_err(|e| cannot_adopt(&e))?;
    // The PID may have been reused in the meantime.
    if netns::start_time(pid).map_err(absent)? != start_ticks {
        return Err(error(ErrorKind::NotFound, format!("process {pid} has just exited")));
    }
    Ok((NetnsSource::Pid { pid, start_ticks }, opened))
}

fn path_source(path: String) -> Result<(NetnsSource, NetNs), Error> {
    let opened = NetNs::open(Path::new(&path)).map_err(|e| cannot_adopt(&e))?;
    Ok((NetnsSource::Path(path), opened))
}

fn cannot_adopt(failed: &NetNsError) -> Error {
    let reason = match failed {
        NetNsError::Open { source, .. } | NetNsError::Identify { source, .. }
            if source.kind() == std::io::ErrorKind::PermissionDenied && is_in_user_namespace() =>
        {
            OUT_OF_REACH.into()
        }
        // Rootless Podman mounts the namespace where only its own processes can see it.
        NetNsError::NotNetNs { .. } if is_in_user_namespace() => {
            format!(
                "{failed} in vswitchd's mount namespace: for Podman containers, start the daemon with `podman unshare vswitchd`"
            )
        }
        _ => failed.to_string(),
    };
    error(adopt_error_kind(failed), format!("cannot adopt: {reason}"))
}

fn adopt_error_kind(failed: &NetNsError) -> ErrorKind {
    match failed {
        NetNsError::NoProcess(_) => ErrorKind::NotFound,
        NetNsError::Open { source, .. } if source.kind() == std::io::ErrorKind::NotFound => {
            ErrorKind::NotFound
        }
        _ => ErrorKind::Invalid,
    }
}

fn shown(source: &NetnsSource) -> String {
    match source {
        NetnsSource::Pid { pid, .. } => format!("the namespace of process {pid}"),
        NetnsSource::Path(path) => path.clone(),
    }
}

pub(super) fn identify(namespace: &NetNs, path: &str) -> Result<NetnsIdentity, NetNsError> {
    let identity = namespace.identity();
    let Identity { boot_id, id, cookie } =
        identity.map_err(|source| NetNsError::Identify { path: path.into(), source })?;
    Ok(NetnsIdentity { boot_id, device: id.device, inode: id.inode, cookie })
}

/// Returns the error text for an attempt to adopt the host's own namespace as a container.
fn not_adopted(source: &str) -> String {
    format!(
        "{source} is the network namespace of vswitchd itself: to connect the host to a network, use vswitchctl network connect \
         NETWORK host"
    )
}
