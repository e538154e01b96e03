//! Manages the interfaces, routes and hosts files of the containers on this host by executing the actions of a
//! [plan](vswitch_state::plan). Every action is idempotent.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use vswitch_proto::command::{ContainerKind, NetnsIdentity, NetnsSource, Owner};
use vswitch_proto::id::{ContainerId, EndpointId, MacAddr, PortId};

use crate::config::Config;
use crate::shared::Daemon;
use drivers::ipam::Allocator;
use interface::docker::OwnedInterface;
use interface::wire_ends::WireEnds;
use interface::{InterfaceError, create_inside, present_name, set_up};
use namespaces::sandbox::{FirstProcesses, Sandbox};
use underlay_probe::Trials;
use vswitch_dataplane::netlink;
use vswitch_dataplane::tap::{Offloads, Tap, TapConfig};
use vswitch_dataplane::worker::{DetachError, PortConfig};
use vswitch_runtime::files::{self, Written};
use vswitch_state::names;
use vswitch_state::plan::{Action, Attach, DefaultRoute};
use vswitch_state::{Container, State};
use vswitch_sys::lock;
use vswitch_sys::netns::{self, Identity, NetNs, NetNsError};

pub mod drivers;
pub mod health;
pub mod interface;
pub mod name_servers;
pub mod namespaces;
pub mod nat_policy;
pub mod ports;
pub mod sockets;
pub mod systemd;
pub mod tunnels;
pub mod underlay_probe;

pub use namespaces::adoption::Adoptable;

/// Timeout for opening a namespace, whose path may be on an unresponsive file system.
const ADOPT_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum time to wait for a container engine to move an interface into its container.
const MOVE_TIMEOUT: Duration = Duration::from_secs(30);

/// Minimum interval between checks of whether a container engine has moved an interface into its container.
const MOVE_POLL: Duration = Duration::from_millis(1);

/// Backoff divisor for polling whether an interface has been moved: the interval is the elapsed time divided by this value. The
/// interval stays shorter than the time that the engine needs to start the container.
const MOVE_POLL_PART: u32 = 16;

/// Manages the interfaces, routes and hosts files of this host's containers.
pub struct Host {
    daemon: Arc<Daemon>,
    pub first_processes: FirstProcesses,
    /// Open handles to the network namespaces of adopted containers, used to detect that a container's namespace path has come to
    /// refer to a different namespace. An open handle prevents the kernel from reusing the namespace's inode number.
    adopted: Mutex<HashMap<ContainerId, Arc<NetNs>>>,
    /// Containers in which a process keeps the hosts file open. Updates of these hosts files do not wait for the file to be
    /// closed.
    held_open: Mutex<HashSet<ContainerId>>,
    trials: Trials,
    wire_ends: WireEnds,
}

/// Location of a container's network namespace.
#[derive(Debug, Clone)]
enum NamespacePath {
    Path(PathBuf),
    /// A process ID, with the process's start time if known.
    Process(u32, Option<Began>),
}

/// The start time of a process, which distinguishes it from other processes with the same PID.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Began {
    boot_id: u128,
    /// Clock ticks since boot.
    ticks: u64,
}

/// Everything needed to open a container's network namespace. Opening it may block.
#[derive(Debug)]
pub struct NamespaceSource {
    name: String,
    place: Option<NamespacePath>,
    /// The namespace of a Docker container, whose path may not be visible to the daemon.
    sandbox: Option<Sandbox>,
    /// The adopted namespace, if the daemon holds it open.
    known: Option<Arc<NetNs>>,
    /// The adopted namespace's identity as recorded in the state, used after the daemon restarts.
    recorded: Option<NetnsIdentity>,
}

#[derive(Debug, thiserror::Error)]
pub enum HostError {
    #[error("{name}: its network namespace is gone")]
    NoNamespace { name: String },
    #[error("{name}: cannot open its network namespace: {error}")]
    Namespace { name: String, error: NetNsError },
    #[error("{name}: cannot open its network namespace: the file system that holds it is not responding")]
    NoAnswer { name: String },
    #[error("{name}: cannot create {interface}: {error}")]
    Attach { name: String, interface: String, error: InterfaceError },
    #[error("{name}: cannot change its link: {error}")]
    Link { name: String, error: InterfaceError },
    #[error("{name}: cannot create {interface}: {reason}")]
    Join { name: String, interface: String, reason: String },
    #[error("{name}: cannot set the routes: {reason}")]
    Routes { name: String, reason: String },
    #[error("{name}: cannot write its hosts file: {error}")]
    Hosts { name: String, error: std::io::Error },
    #[error("{reason}")]
    Publish { reason: String },
    #[error("{reason}")]
    External { reason: String },
}

impl HostError {
    /// Returns whether the error means that the namespace does not exist, as opposed to a failure to open it.
    fn is_absence(&self) -> bool {
        match self {
            HostError::NoNamespace { .. } => true,
            HostError::Namespace { error, .. } => match error {
                NetNsError::NoProcess(_) | NetNsError::NotNetNs { .. } => true,
                NetNsError::Open { source, .. } => {
                    matches!(source.kind(), std::io::ErrorKind::NotFound | std::io::ErrorKind::NotADirectory)
                }
                NetNsError::Create(_) | NetNsError::Identify { .. } => false,
            },
            _ => false,
        }
    }
}

impl Host {
    pub fn new(daemon: Arc<Daemon>) -> Host {
        Host {
            daemon,
            first_processes: FirstProcesses::default(),
            adopted: Mutex::default(),
            held_open: Mutex::default(),
            trials: Trials::default(),
            wire_ends: WireEnds::default(),
        }
    }

    /// Executes one action of a plan, such as creating an interface. If `recovering` is set, an existing interface is taken over
    /// instead of causing an error. If the interface is in use, only the first attempt (`is_first`) waits for it to be released.
    pub async fn execute(
        self: &Arc<Host>,
        action: &Action,
        recovering: bool,
        is_first: bool,
    ) -> Result<(), HostError> {
        let state = self.daemon.state();
        match action.clone() {
            Action::Attach(attach) => {
                let timeout = if is_first { TapConfig::TIMEOUT } else { Duration::ZERO };
                let (endpoint, port) = (attach.endpoint, attach.port);
                self.attach(&state, attach, !recovering, timeout).await?;
                self.watch_wire_end(endpoint, port);
                Ok(())
            }
            Action::Detach { container, endpoint, port, interface } => {
                let inside = state.container(&container).filter(|container| container.owner().is_none());
                let source = inside.map(|container| (self.namespace_of(container), interface));
                let is_kept = is_kept(&state, &container, &endpoint);
                self.detach(port, is_kept, source).await;
                Ok(())
            }
            Action::SetLink { container, port, link } => {
                let daemon = Arc::clone(&self.daemon);
                let name = state.container(&container).map(|container| container.name.to_string());
                let name = name.unwrap_or_default();
                let set = blocking(move || interface::set_link(&daemon, port, &link)).await;
                set.map_err(|error| HostError::Link { name, error })
            }
            Action::SetRoutes { container, routes } => self.set_routes(&state, &container, routes).await,
            Action::WriteHosts { container, content, name_server } => {
                self.write_names(&state, &container, content, name_server).await
            }
            Action::Publish { container, port, ports, .. } => self.publish(container, port, ports).await,
            Action::Join(external) => self.join(&state, external).await,
            Action::Release { network, addresses, .. } => {
                let Some(allocator) = Allocator::of(&network) else { return Ok(()) };
                let released = allocator.release(&addresses).await;
                released.map_err(|error| HostError::External { reason: error.to_string() })
            }
            Action::Leave(external) => self.leave(&state, external).await,
            Action::Unpublish { container } => {
                self.unpublish(container).await;
                Ok(())
            }
        }
    }

    async fn attach(
        &self,
        state: &State,
        attach: Attach,
        must_be_new: bool,
        timeout: Duration,
    ) -> Result<(), HostError> {
        let found = state.container(&attach.container).filter(|_| state.endpoint(&attach.endpoint).is_some());
        let Some(container) = found else { return Ok(()) };
        let name = container.name.to_string();
        let interface = attach.interface.clone();
        let Config { tso, uso, .. } = self.daemon.config;
        let offloads = Offloads { no_tso: !tso, no_uso: !uso, no_csum: false };
        let config = TapConfig { persistent: true, must_be_new, offloads, timeout, is_down: false };
        let owned = container.owner().map(|owner| {
            let seen = self.daemon.snapshot();
            OwnedInterface::new(&seen, container, owner, self.sandbox(container), attach.clone())
        });
        let daemon = Arc::clone(&self.daemon);
        let source = self.namespace_of(container);
        let made = blocking(move || {
            let tap = match owned {
                Some(owned) => owned.create(&daemon, config),
                None => create_inside(&daemon, &source.open()?, &attach, config),
            };
            Ok(tap.and_then(|tap| give_to_workers(&daemon, &attach, tap)))
        });
        made.await?.map_err(|error| HostError::Attach { name, interface, error })
    }

    /// Returns the network namespace into which Docker has moved an endpoint's interface.
    fn sandbox(&self, container: &Container) -> Option<Sandbox> {
        let path = container.owner()?.sandbox.clone()?;
        Some(self.first_processes.sandbox(&container.id, path))
    }

    /// Returns whether a missing interface can be recreated. For a Docker container, this requires that its namespace can be
    /// opened.
    pub async fn can_make_again(&self, container: &Container) -> bool {
        match self.sandbox(container) {
            Some(sandbox) => blocking(move || sandbox.open().is_some()).await,
            None => true,
        }
    }

    /// Removes a switch port, and deletes its interface unless `is_kept` is set. `inside` gives the interface's network namespace
    /// and name, which are used to delete a TAP that the worker threads fail to release.
    pub async fn detach(&self, port: PortId, is_kept: bool, inside: Option<(NamespaceSource, String)>) {
        self.forget_wire_end(port).await;
        let daemon = Arc::clone(&self.daemon);
        let gone = blocking(move || -> Result<(), InterfaceError> {
            let fabric = daemon.fabric_of(port);
            let detached = daemon.dataplane.detach(port);
            // Do this after detaching, or a worker could learn new entries from the port's frames.
            daemon.fdb.forget_port(port);
            if let Some(fabric) = fabric {
                drop(detached);
                return Ok(if is_kept { fabric.detach_kept(port) } else { fabric.detach(port) }?);
            }
            let error = match detached {
                Ok(Some(tap)) if !is_kept => return Ok(tap.delete()?),
                Ok(_) => return Ok(()),
                Err(error) => error,
            };
            let inside = inside.filter(|_| matches!(error, DetachError::Held { .. }));
            let inside = inside.and_then(|(source, interface)| Some((source.open().ok()?, interface)));
            let Some((namespace, interface)) = inside else { return Err(error.into()) };
            tracing::warn!(%port, "removing the interface {interface} anyway: {error}");
            netlink::delete_link(&namespace, &interface)?;
            Ok(())
        });
        if let Err(error) = gone.await {
            tracing::warn!(%error, %port, "cannot remove an interface; vswitchd will remove it at its next start");
        }
    }

    async fn set_routes(
        &self,
        state: &State,
        container: &ContainerId,
        routes: Vec<DefaultRoute>,
    ) -> Result<(), HostError> {
        let found = state.container(container);
        // Never replace the host's own default routes.
        let Some(container) = found.filter(|container| !container.kind.is_host()) else { return Ok(()) };
        let source = self.namespace_of(container);
        let name = container.name.to_string();
        let seen = self.daemon.snapshot();
        let macs: HashMap<String, MacAddr> = seen
            .view()
            .interfaces_of(&container.id)
            .map(|(_, interface)| (interface.name(), interface.mac))
            .collect();
        let set = blocking(move || {
            let ns = source.open()?;
            let links = if routes.is_empty() { Ok(Vec::new()) } else { netlink::links(&ns) };
            Ok(links.and_then(|links| {
                let present = |name: String| match macs.get(&name) {
                    Some(mac) => present_name(&links, &name, *mac),
                    None => name,
                };
                let routes: Vec<_> =
                    routes.into_iter().map(|route| (present(route.interface), route.gateway)).collect();
                netlink::set_default_routes(&ns, &routes)
            }))
        })
        .await?;
        set.map_err(|error| HostError::Routes { name, reason: error.to_string() })
    }

    async fn write_names(
        &self,
        state: &State,
        id: &ContainerId,
        hosts: String,
        name_server: Option<IpAddr>,
    ) -> Result<(), HostError> {
        let Some(container) = state.container(id) else { return Ok(()) };
        let dir = self.daemon.container_dir(id);
        let held_open = || lock(&self.held_open);
        let timeout = if held_open().contains(id) { Duration::ZERO } else { files::HOSTS_TIMEOUT };
        let is_on_host = state.is_on_host_network(container);
        let is_elsewhere = names::is_elsewhere(vswitch_state::View::alone(state), container);
        let special = (is_on_host || is_elsewhere).then(|| (Arc::clone(&self.daemon), container.clone()));
        let write = move || {
            let (hosts, name_server) = match special {
                Some((daemon, container)) if is_on_host => {
                    let of_host = name_servers::read_hosts(&daemon.config);
                    (names::after_host_file(&of_host, &hosts, &container), name_server)
                }
                // A container that has left its last vswitch network has no gateway to use as its DNS server.
                Some((daemon, container)) => (hosts, name_servers::direct_server(&daemon.config, &container)),
                None => (hosts, name_server),
            };
            files::write_name_server(&dir, name_server, timeout)?;
            files::write_hosts(&dir, &hosts, timeout)
        };
        let written = blocking(write).await;
        match written {
            Ok(Written::UnderReaders) => {
                tracing::debug!(container = %container.name, "the hosts file was changed while a process had it open");
                held_open().insert(*id)
            }
            Ok(Written::Atomically) | Err(_) => held_open().remove(id),
        };
        written.map(|_| ()).map_err(|error| HostError::Hosts { name: container.name.to_string(), error })
    }

    pub fn namespace_of(&self, container: &Container) -> NamespaceSource {
        let place = match &container.kind {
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
                    let began = Began { boot_id: spec.namespace.boot_id, ticks: *start_ticks };
                    NamespacePath::Process(*pid, Some(began))
                }
            }),
        };
        let known = lock(&self.adopted).get(&container.id).cloned();
        let recorded = match &container.kind {
            ContainerKind::Adopted(spec) => Some(spec.namespace.clone()),
            ContainerKind::Owned(_) | ContainerKind::Lab(_) => None,
        };
        let sandbox = self.sandbox(container);
        NamespaceSource { name: container.name.to_string(), place, sandbox, known, recorded }
    }

    /// Checks whether the interfaces of these switch ports were moved out of their container's network namespace. Returns each
    /// port that has an interface, with `true` if it was moved. A Docker endpoint's interface does not count as moved while it is
    /// in Docker Engine's own namespace.
    pub async fn find_moved(&self, container: &Container, ports: Vec<PortId>) -> Vec<(PortId, bool)> {
        let is_owned = container.owner().is_some();
        let source = self.namespace_of(container);
        let daemon = Arc::clone(&self.daemon);
        blocking(move || {
            let outside = is_owned.then(|| interface::docker::namespace(&daemon.config).ok()).flatten();
            // Without the container's namespace, there is nothing to compare with.
            let Ok(inside) = source.open() else { return Vec::new() };
            let places: Vec<&NetNs> = outside.as_deref().into_iter().chain([&inside]).collect();
            ports.into_iter().filter_map(|port| Some((port, !daemon.is_in(port, &places)?))).collect()
        })
        .await
    }

    /// Waits until Docker has moved an endpoint's interface into its container, and then removes the interface's qdisc. This must
    /// happen before the container runs: the kernel drops outgoing frames while it replaces a qdisc, which could hit the first
    /// frames of a connection.
    pub async fn take_queue_when_moved(&self, port: PortId, mac: MacAddr) {
        if self.daemon.fabric_of(port).is_some() {
            // A veth interface has no qdisc.
            return;
        }
        let Ok(outside) = interface::docker::namespace(&self.daemon.config) else { return };
        let begun = Instant::now();
        while begun.elapsed() < MOVE_TIMEOUT {
            let daemon = Arc::clone(&self.daemon);
            match blocking(move || daemon.dataplane.locate(port)).await {
                Some(place) if place == *outside => {
                    tokio::time::sleep(MOVE_POLL.max(begun.elapsed() / MOVE_POLL_PART)).await;
                }
                Some(container) => {
                    if let Err(error) =
                        blocking(move || interface::docker::take_queue(&container, mac)).await
                    {
                        tracing::debug!(%port, %error, "cannot remove the qdisc of an interface");
                    }
                    return;
                }
                // The interface was removed.
                None => return,
            }
        }
    }

    /// Reconfigures an interface that has returned from another namespace. Moving an interface clears its addresses and routes,
    /// and leaves it down.
    pub async fn set_up_again(&self, container: &Container, attach: Attach) -> Result<(), HostError> {
        let source = self.namespace_of(container);
        let interface = attach.interface.clone();
        let daemon = Arc::clone(&self.daemon);
        let name = container.name.to_string();
        let done = blocking(move || {
            let ns = source.open()?;
            Ok(netlink::links(&ns).and_then(|links| {
                let name = present_name(&links, &attach.interface, attach.mac);
                set_up(&daemon, &ns, &name, &attach)
            }))
        })
        .await?;
        done.map_err(|error| HostError::Attach { name, interface, error: error.into() })
    }

    /// Returns whether an adopted namespace no longer exists or was replaced by another. Other failures to open it return
    /// `false`.
    pub async fn is_gone(&self, container: &Container) -> bool {
        let source = self.namespace_of(container);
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

    /// Records a container's adopted namespace. Any other namespace at the same path is rejected afterwards.
    pub fn remember_namespace(&self, id: ContainerId, namespace: NetNs) {
        let mut adopted = lock(&self.adopted);
        adopted.insert(id, Arc::new(namespace));
    }

    /// Closes the cached namespace of an adopted container, and removes the container from `held_open`.
    pub fn forget_namespace(&self, id: &ContainerId) {
        lock(&self.held_open).remove(id);
        lock(&self.adopted).remove(id);
    }

    /// Opens the namespace that is currently at an adopted container's path, even if it is not the original one.
    pub async fn reopen(&self, container: &Container) -> Result<(NetNs, NetnsIdentity), HostError> {
        self.forget_namespace(&container.id);
        let source = NamespaceSource { recorded: None, ..self.namespace_of(container) };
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

impl Began {
    fn of(pid: u32) -> std::io::Result<Began> {
        Ok(Began { boot_id: netns::boot_id()?, ticks: netns::start_time(pid)? })
    }
}

impl NamespaceSource {
    /// Returns the namespace's path on this host, or an empty string if it is unknown.
    fn path(&self) -> String {
        match &self.place {
            Some(NamespacePath::Path(path)) => path.display().to_string(),
            Some(NamespacePath::Process(pid, _)) => format!("/proc/{pid}/ns/net"),
            None => String::new(),
        }
    }

    /// Opens the namespace. This blocks if the path's file system is unresponsive.
    fn open(&self) -> Result<NetNs, HostError> {
        let gone = || HostError::NoNamespace { name: self.name.clone() };
        let opened = match self.place.as_ref().ok_or_else(gone)? {
            NamespacePath::Path(path) => {
                let found = self.sandbox.as_ref().and_then(Sandbox::open);
                found.map_or_else(|| NetNs::open(path), Ok)
            }
            NamespacePath::Process(pid, began) => NetNs::of_pid(*pid).and_then(|ns| {
                // Check the start time after opening, which proves that the namespace belongs to the right process.
                let is_it = began.is_none_or(|began| Began::of(*pid).is_ok_and(|found| found == began));
                if is_it { Ok(ns) } else { Err(NetNsError::NoProcess(*pid)) }
            }),
        };
        let opened = opened.map_err(|error| HostError::Namespace { name: self.name.clone(), error })?;
        let is_it = match (&self.known, &self.recorded) {
            (Some(known), _) => **known == opened,
            (None, Some(recorded)) => self.identify(&opened)? == *recorded,
            (None, None) => true,
        };
        if is_it { Ok(opened) } else { Err(gone()) }
    }

    fn identify(&self, namespace: &NetNs) -> Result<NetnsIdentity, HostError> {
        let failed = |error| HostError::Namespace { name: self.name.clone(), error };
        identify(namespace, &self.name).map_err(failed)
    }
}

fn give_to_workers(daemon: &Daemon, attach: &Attach, tap: Tap) -> Result<(), InterfaceError> {
    let config = PortConfig { link: attach.link, complete_checksums: attach.has_checksums };
    if let Err(error) = daemon.dataplane.attach_with(attach.port, tap, config) {
        if let Some(fabric) = daemon.fabric_of(attach.port) {
            // Report the original error, not a cleanup failure.
            let _ = fabric.detach(attach.port);
        }
        return Err(error.into());
    }
    ports::publish_again(daemon, attach.port);
    Ok(())
}

fn identify(namespace: &NetNs, path: &str) -> Result<NetnsIdentity, NetNsError> {
    let identity = namespace.identity();
    let Identity { boot_id, id, cookie } =
        identity.map_err(|source| NetNsError::Identify { path: path.into(), source })?;
    Ok(NetnsIdentity { boot_id, device: id.device, inode: id.inode, cookie })
}

/// Returns whether an interface must stay in its container when its switch port is detached. This applies to Docker endpoints
/// that still exist, because Docker cannot replace a container's interface. The interface carries no traffic until the cluster's
/// lease of its address is in effect again.
fn is_kept(state: &State, container: &ContainerId, endpoint: &EndpointId) -> bool {
    let owner = state.container(container).and_then(Container::owner);
    owner.is_some_and(|owner| owner.sandbox.is_some()) && state.endpoint(endpoint).is_some()
}

/// Runs work that may block on Tokio's blocking thread pool.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(work).await.expect("the work does not panic")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_of_an_earlier_boot_is_gone_whoever_has_its_id_and_start_time() {
        let pid = std::process::id();
        let began = Began::of(pid).unwrap();
        let source = |began| NamespaceSource {
            name: "adopted".into(),
            place: Some(NamespacePath::Process(pid, Some(began))),
            sandbox: None,
            known: None,
            recorded: None,
        };
        assert!(source(began).open().is_ok());
        for other in
            [Began { boot_id: began.boot_id ^ 1, ..began }, Began { ticks: began.ticks + 1, ..began }]
        {
            let found = source(other).open();
            assert!(found.as_ref().is_err_and(HostError::is_absence), "{found:?}");
        }
    }
}
