//! Finds and opens the network namespaces of containers, whichever program created them.

use std::collections::HashMap;
use std::fs;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use vswitch_proto::command::{ContainerKind, NetnsIdentity, NetnsSource, Owner};
use vswitch_proto::id::{ContainerId, PortId};

use super::error::HostError;
use super::interface::docker;
use crate::shared::{Daemon, blocking};
use adoption::{ADOPT_TIMEOUT, identify};
use sandbox::{InitProcesses, Sandbox};
use vswitch_netlink::{self as netlink, Present, ResolvedRoute};
use vswitch_state::Container;
use vswitch_sys::features::is_in_user_namespace;
use vswitch_sys::lock;
use vswitch_sys::netns::{self, NetNs, NetNsError, NetNsId};

pub mod adoption;
pub mod sandbox;

/// Knows where the network namespace of each container is.
pub struct Namespaces {
    daemon: Arc<Daemon>,
    pub init_processes: InitProcesses,
    /// Open handles to the network namespaces of adopted containers, used to detect that a container's namespace path has come to
    /// refer to a different namespace. An open handle prevents the kernel from reusing the namespace's inode number.
    adopted: Mutex<HashMap<ContainerId, Arc<NetNs>>>,
}

/// Location of a container's network namespace.
#[derive(Debug, Clone)]
enum NamespacePath {
    Path(PathBuf),
    /// A process ID, with the process's start time if known.
    Process(u32, Option<StartTime>),
}

/// The start time of a process, which distinguishes it from other processes with the same PID.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct StartTime {
    boot_id: u128,
    /// Clock ticks since boot.
    ticks: u64,
}

/// Everything needed to open a container's network namespace. Opening it may block.
#[derive(Debug)]
pub struct NamespaceSource {
    name: String,
    path: Option<NamespacePath>,
    /// The namespace of a Docker container, whose path may not be visible to the daemon.
    sandbox: Option<Sandbox>,
    /// The adopted namespace, if the daemon holds it open.
    known: Option<Arc<NetNs>>,
    /// The adopted namespace's identity as recorded in the state, used after the daemon restarts.
    recorded: Option<NetnsIdentity>,
}

impl Namespaces {
    pub fn new(daemon: Arc<Daemon>) -> Namespaces {
        Namespaces { daemon, init_processes: InitProcesses::default(), adopted: Mutex::default() }
    }

    pub fn of(&self, container: &Container) -> NamespaceSource {
        let path = match &container.kind {
            ContainerKind::Owned(Owner { sandbox, .. }) => {
                sandbox.as_ref().map(|path| NamespacePath::Path(path.into()))
            }
            ContainerKind::Lab(_) => self
                .daemon
                .shim(&container.id)
                .map(|shim| NamespacePath::Process(shim.init_pid() as u32, None)),
            ContainerKind::Adopted(spec) => Some(match &spec.source {
                NetnsSource::Path(path) => NamespacePath::Path(path.into()),
                NetnsSource::Pid { pid, start_ticks } => {
                    let started = StartTime { boot_id: spec.namespace.boot_id, ticks: *start_ticks };
                    NamespacePath::Process(*pid, Some(started))
                }
            }),
            ContainerKind::Vm(_) => None,
        };

        let known = lock(&self.adopted).get(&container.id).cloned();
        let recorded = match &container.kind {
            // The host keeps its endpoints when a reboot replaces its namespace, so it needs no cluster to get its interfaces back.
            kind if kind.is_host() => None,
            ContainerKind::Adopted(spec) => Some(spec.namespace.clone()),
            ContainerKind::Owned(_) | ContainerKind::Lab(_) | ContainerKind::Vm(_) => None,
        };
        let sandbox = self.sandbox(container);

        NamespaceSource { name: container.name.to_string(), path, sandbox, known, recorded }
    }

    /// Returns the network namespace into which Docker has moved an endpoint's interface.
    pub(super) fn sandbox(&self, container: &Container) -> Option<Sandbox> {
        let path = container.owner()?.sandbox.clone()?;
        Some(self.init_processes.sandbox(&container.id, path))
    }

    /// Returns whether the process of a container that vswitchd runs has exited. This reads only /proc, so it does not block.
    pub fn has_exited(&self, container: &Container) -> bool {
        container.lab().is_some() && self.of(container).open().is_err_and(|error| error.is_absence())
    }

    /// Returns whether a missing interface can be recreated. For a Docker container, this requires that its namespace can be
    /// opened.
    pub async fn can_recreate_interface(&self, container: &Container) -> bool {
        match self.sandbox(container) {
            Some(sandbox) => blocking(move || sandbox.open().is_some()).await,
            None => true,
        }
    }

    /// Checks whether the interfaces of these switch ports were moved out of their container's network namespace. Returns each
    /// port that has an interface, with `true` if it was moved. A Docker endpoint's interface does not count as moved while it is
    /// in Docker Engine's own namespace.
    pub async fn find_moved(&self, container: &Container, ports: Vec<PortId>) -> Vec<(PortId, bool)> {
        let is_owned = container.owner().is_some();
        let source = self.of(container);
        self.daemon
            .blocking(move |daemon| {
                // Without these namespaces, there is nothing to compare with.
                let outside = is_owned.then(|| docker::engine_namespace(&daemon.config)).transpose();
                let Ok(outside) = outside else { return Vec::new() };
                let Ok(inside) = source.open() else { return Vec::new() };
                let expected: Vec<&NetNs> = outside.as_deref().into_iter().chain([&inside]).collect();
                ports.into_iter().filter_map(|port| Some((port, !daemon.is_in(port, &expected)?))).collect()
            })
            .await
    }

    /// Returns whether an adopted namespace no longer exists or was replaced by another. Other failures to open it return
    /// `false`.
    pub async fn is_gone(&self, container: &Container) -> bool {
        let source = self.of(container);
        match blocking(move || source.open()).await {
            Ok(ns) => {
                let mut adopted = lock(&self.adopted);
                // The container may have exited in the meantime. In that case, do not cache its namespace again.
                if self.daemon.state().container(&container.id).is_some_and(Container::is_live) {
                    adopted.entry(container.id).or_insert_with(|| Arc::new(ns));
                }
                false
            }
            Err(error) => error.is_absence(),
        }
    }

    /// Returns whether an adopted container's path still leads to its namespace, which is a much cheaper test than
    /// [`Namespaces::is_gone`]. Blocks if the path's file system is unresponsive.
    pub fn is_at_its_path(&self, container: &Container) -> bool {
        let source = self.of(container);
        let found = fs::metadata(source.path()).map(|file| NetNsId { device: file.dev(), inode: file.ino() });
        source.known.is_some_and(|known| found.is_ok_and(|id| id == known.id()))
    }

    /// Records a container's adopted namespace. Any other namespace at the same path is rejected afterwards.
    pub fn remember(&self, id: ContainerId, namespace: NetNs) {
        lock(&self.adopted).insert(id, Arc::new(namespace));
    }

    /// Closes the cached namespace of an adopted container.
    pub(super) fn forget(&self, id: &ContainerId) {
        lock(&self.adopted).remove(id);
    }

    /// Opens the namespace that is currently at an adopted container's path, even if it is not the original one.
    pub async fn reopen(&self, container: &Container) -> Result<(NetNs, NetnsIdentity), HostError> {
        self.forget(&container.id);
        let source = NamespaceSource { recorded: None, ..self.of(container) };
        let name = source.name.clone();
        let opening = blocking(move || {
            let namespace = source.open()?;
            let identity = source.identify(&namespace)?;
            Ok((namespace, identity))
        });
        let opening = tokio::time::timeout(ADOPT_TIMEOUT, opening);
        opening.await.unwrap_or(Err(HostError::NoAnswer { name }))
    }
}

impl StartTime {
    fn of(pid: u32) -> std::io::Result<StartTime> {
        Ok(StartTime { boot_id: netns::boot_id()?, ticks: netns::start_time(pid)? })
    }
}

impl NamespaceSource {
    /// Returns the namespace's path on this host, or an empty string if it is unknown.
    pub fn path(&self) -> String {
        match &self.path {
            Some(NamespacePath::Path(path)) => path.display().to_string(),
            Some(NamespacePath::Process(pid, _)) => format!("/proc/{pid}/ns/net"),
            None => String::new(),
        }
    }

    /// Opens the namespace. This blocks if the path's file system is unresponsive.
    pub fn open(&self) -> Result<NetNs, HostError> {
        let gone = || HostError::NoNamespace { name: self.name.clone() };
        let opened = match self.path.as_ref().ok_or_else(gone)? {
            NamespacePath::Path(path) => {
                self.sandbox.as_ref().map_or_else(|| NetNs::open(path), Sandbox::try_open)
            }
            NamespacePath::Process(pid, started) => NetNs::of_pid(*pid).and_then(|ns| {
                // Check the start time after opening, which proves that the namespace belongs to the right process.
                match started.map(|started| StartTime::of(*pid).map(|found| found == started)) {
                    None | Some(Ok(true)) => Ok(ns),
                    Some(Ok(false)) => Err(NetNsError::NoProcess(*pid)),
                    Some(Err(source)) => Err(NetNsError::Open { path: format!("/proc/{pid}/stat"), source }),
                }
            }),
        };
        let opened = opened.map_err(|error| self.explain(error))?;

        let is_it = match (&self.known, &self.recorded) {
            (Some(known), _) => **known == opened,
            (None, Some(recorded)) => self.identify(&opened)? == *recorded,
            (None, None) => true,
        };

        if is_it { Ok(opened) } else { Err(gone()) }
    }

    /// Converts a failure to open the namespace. A rootless daemon may open that of each container that it runs, unless the daemon has
    /// since started in another user namespace.
    fn explain(&self, error: NetNsError) -> HostError {
        let name = self.name.clone();
        let is_own_container = matches!(self.path, Some(NamespacePath::Process(_, None)));
        let is_denied =
            matches!(&error, NetNsError::Open { source, .. } if source.kind() == ErrorKind::PermissionDenied);

        if is_own_container && is_denied && is_in_user_namespace() {
            return HostError::OtherUserNamespace { name };
        }
        HostError::Namespace { name, error }
    }

    /// Opens the namespace and passes it to `work`, on a thread that may block.
    pub async fn with<T: Send + 'static>(
        self,
        work: impl FnOnce(&NetNs) -> T + Send + 'static,
    ) -> Result<T, HostError> {
        blocking(move || Ok(work(&self.open()?))).await
    }

    /// Returns whether any process is running in the namespace. If the daemon lacks the resources to find out, it assumes so.
    pub async fn has_process(self) -> bool {
        match self.with(has_process).await {
            Ok(has_process) => has_process,
            Err(HostError::Namespace { error, .. }) => error.is_lack_of_resources(),
            Err(_) => false,
        }
    }

    /// Reads the interfaces in the namespace. An error gives a one-line reason.
    pub async fn interfaces(self) -> Result<Vec<Present>, String> {
        self.with(netlink::present)
            .await
            .map_err(|error| error.to_string())?
            .map_err(|error| error.to_string())
    }

    /// Looks up the route to an address. Returns `None` if there is no route. An error gives a one-line reason.
    pub async fn resolve_route(self, to: IpAddr) -> Result<Option<ResolvedRoute>, String> {
        let name = self.name.clone();
        let route = self.with(move |namespace| netlink::resolve_route(namespace, to)).await;
        route.map_err(|error| error.to_string())?.map_err(|error| format!("{name}: {error}"))
    }

    fn identify(&self, namespace: &NetNs) -> Result<NetnsIdentity, HostError> {
        let failed = |error| HostError::Namespace { name: self.name.clone(), error };
        identify(namespace, &self.name).map_err(failed)
    }
}

fn has_process(namespace: &NetNs) -> bool {
    let Ok(entries) = fs::read_dir("/proc") else { return true };
    let mut pids = entries.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.any(|pid| match NetNs::of_pid(pid) {
        Ok(other) => other == *namespace,
        // A process that has exited in the meantime has no namespace.
        Err(error) => error.is_lack_of_resources(),
    })
}

#[cfg(test)]
mod tests {
    use nix::sys::resource::{Resource, getrlimit, setrlimit};

    use super::*;

    #[test]
    fn a_process_of_an_earlier_boot_is_gone_whoever_has_its_id_and_start_time() {
        let pid = std::process::id();
        let started = StartTime::of(pid).unwrap();
        let source = |started| NamespaceSource {
            name: "adopted".into(),
            path: Some(NamespacePath::Process(pid, Some(started))),
            sandbox: None,
            known: None,
            recorded: None,
        };
        assert!(source(started).open().is_ok());
        for other in [
            StartTime { boot_id: started.boot_id ^ 1, ..started },
            StartTime { ticks: started.ticks + 1, ..started },
        ] {
            let found = source(other).open();
            assert!(found.as_ref().is_err_and(HostError::is_absence), "{found:?}");
        }
    }

    #[test]
    fn processes_are_found_in_their_namespace_only() {
        assert!(has_process(&NetNs::current().unwrap()));
        // Creating a namespace requires root.
        if let Ok(empty) = NetNs::create() {
            assert!(!has_process(&empty));
        }
    }

    #[test]
    fn a_running_container_is_not_taken_for_gone_for_lack_of_descriptors() {
        let here = NetNs::current().unwrap();
        let path = "/nonexistent/netns";
        let process = sandbox::InitProcess::find(std::process::id(), None);
        let source = NamespaceSource {
            name: "hidden".into(),
            path: Some(NamespacePath::Path(path.into())),
            sandbox: Some(Sandbox { path: path.into(), process }),
            known: None,
            recorded: None,
        };

        let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
        setrlimit(Resource::RLIMIT_NOFILE, 64, hard).unwrap();
        let mut taken: Vec<_> = std::iter::from_fn(|| fs::File::open("/dev/null").ok()).collect();
        for free in 0..3 {
            let opened = source.open().map(drop);
            assert!(!opened.as_ref().is_err_and(HostError::is_absence), "{free} free: {opened:?}");
            assert!(has_process(&here), "{free} free");
            taken.pop();
        }
        setrlimit(Resource::RLIMIT_NOFILE, soft, hard).unwrap();
    }
}
