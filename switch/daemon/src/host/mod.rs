//! Manages the interfaces, routes and hosts files of the containers on this host by executing the actions of a
//! [plan](vswitch_state::plan). Every action is idempotent.

use std::collections::HashSet;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use vswitch_proto::id::ContainerId;

use crate::shared::{Daemon, blocking};
use drivers::ipam::Allocator;
use error::HostError;
use interface::docker::create_for_engine;
use interface::identity::{self, Wanted};
use interface::wire_ends::WireEnds;
use interface::{InterfaceError, create_in_container, set_up};
use namespaces::Namespaces;
use removal::Removals;
use vswitch_dataplane::tap::TapConfig;
use vswitch_dataplane::worker::{Device, PortConfig};
use vswitch_netlink as netlink;
use vswitch_runtime::files::{self, ResolverWay, Written};
use vswitch_state::names;
use vswitch_state::plan::{self, Action, Attach, Backend, DefaultRoute};
use vswitch_state::{Container, Endpoint, Interface, State};
use vswitch_sys::lock;
use vswitch_sys::netns::NetNs;

pub mod docker_bridges;
pub mod docker_hosts;
pub mod docker_user;
pub mod drivers;
mod dummy_routes;
mod error;
pub mod foreign_routes;
pub mod health;
pub mod host_link;
pub mod interface;
pub mod lan;
pub mod lost_connections;
pub mod name_servers;
pub mod namespaces;
pub mod nat_policy;
pub mod ports;
mod removal;
pub mod resolv_conf;
pub mod sockets;
pub mod successor;
pub mod systemd;
mod trusted_process;
pub mod vm;

/// Executes actions on this host, and holds the parts that keep track of it.
pub struct Host {
    daemon: Arc<Daemon>,
    pub namespaces: Arc<Namespaces>,
    /// Containers in which a process keeps the hosts file open. Updates of these hosts files do not wait for the file to be
    /// closed.
    held_open: Mutex<HashSet<ContainerId>>,
    pub wire_ends: Arc<WireEnds>,
    pub removals: Removals,
    pub lans: Arc<lan::Lans>,
}

impl Host {
    pub fn new(daemon: Arc<Daemon>) -> Host {
        let namespaces = Arc::new(Namespaces::new(Arc::clone(&daemon)));
        let wire_ends = Arc::new(WireEnds::new(Arc::clone(&daemon), Arc::clone(&namespaces)));
        let removals = Removals::new(Arc::clone(&daemon), Arc::clone(&namespaces), Arc::clone(&wire_ends));
        let lans = Arc::new(lan::Lans::new(Arc::clone(&daemon)));

        Host { daemon, namespaces, wire_ends, removals, lans, held_open: Mutex::default() }
    }

    /// Executes one action of a plan, such as creating an interface. If `recovering` is set, an existing interface is taken over
    /// instead of causing an error. If the interface is in use, only the first attempt (`is_first`) waits for it to be released.
    pub async fn execute(&self, action: &Action, recovering: bool, is_first: bool) -> Result<(), HostError> {
        let state = self.daemon.state();
        match action.clone() {
            Action::Attach(attach) => {
                let timeout = if is_first { TapConfig::TIMEOUT } else { Duration::ZERO };
                let endpoint = attach.endpoint;
                let port = attach.port;
                self.attach(&state, attach, recovering, timeout).await?;
                self.wire_ends.watch(endpoint, port);
                Ok(())
            }
            Action::Detach(detach) => self.removals.detach(&state, detach).await,
            Action::SetLink { container, port, link } => {
                let name = state.container(&container).map(|container| container.name.to_string());
                let name = name.unwrap_or_default();
                let set = self.daemon.blocking(move |daemon| interface::set_link(daemon, port, &link)).await;
                set.map_err(|error| HostError::Link { name, error })
            }
            Action::SetRoutes { container, routes } => self.set_routes(&state, &container, routes).await,
            Action::SetDummyRoutes { container, routes } => {
                dummy_routes::set(&self.daemon, &self.namespaces, &container, routes).await
            }
            Action::WriteHosts { container, content, name_server } => {
                self.write_names(&state, &container, content, name_server).await
            }
            Action::Publish { container, port, ports, .. } => {
                // Container engines and restart policies have no response that could carry this warning.
                if is_first && let Some(warning) = ports::unchecked_warning(&self.daemon, &container) {
                    tracing::warn!("{warning}");
                }
                ports::publish(&self.daemon, container, port, ports).await
            }
            Action::Join(external) => {
                drivers::endpoint::join(&self.daemon, &self.namespaces, &state, external).await
            }
            Action::Release { network, addresses, .. } => {
                let Some(allocator) = Allocator::of(&network) else { return Ok(()) };
                let released = allocator.release(&addresses).await;
                released.map_err(|error| HostError::External { reason: error.to_string() })
            }
            Action::Leave(external) => {
                drivers::endpoint::leave(&self.daemon, &self.namespaces, &state, external).await
            }
            Action::Unpublish { container } => {
                ports::unpublish(&self.daemon, container).await;
                Ok(())
            }
        }
    }

    async fn attach(
        &self,
        state: &State,
        attach: Attach,
        recovering: bool,
        timeout: Duration,
    ) -> Result<(), HostError> {
        let found = state.container(&attach.container).filter(|_| state.endpoint(&attach.endpoint).is_some());
        let Some(container) = found else { return Ok(()) };
        let name = container.name.to_string();
        let interface = attach.interface.clone();

        if let Backend::Socket(sockets) = attach.backend {
            let kept = Arc::clone(&self.removals.kept_sockets);
            let made = self.daemon.blocking(move |daemon| {
                if let Some(device) = kept.take(attach.container, &attach.interface) {
                    return give_to_workers(daemon, &attach, device, recovering);
                }
                let device = vm::open(&daemon.config, &attach, sockets).map_err(InterfaceError::Socket)?;
                give_to_workers(daemon, &attach, device, recovering)
            });
            return made.await.map_err(|error| HostError::Attach { name, interface, error });
        }

        let offloads = interface::offloads(&self.daemon);
        let must_be_new = !recovering && !attach.is_revived;
        let config = TapConfig { persistent: true, must_be_new, offloads, timeout, ..TapConfig::default() };

        let daemon = Arc::clone(&self.daemon);
        let source = self.namespaces.of(container);
        let sandbox = self.namespaces.sandbox(container);
        let container = container.clone();

        let made = blocking(move || {
            let tap = match attach.backend {
                Backend::Namespace | Backend::Host | Backend::Socket(_) => {
                    create_in_container(&daemon, &source.open()?, &attach, config)
                }
                Backend::Engine => create_for_engine(&daemon, &container, sandbox, &attach, config),
            };
            Ok(tap.and_then(|tap| give_to_workers(&daemon, &attach, tap, recovering)))
        });
        made.await?.map_err(|error| HostError::Attach { name, interface, error })
    }

    async fn set_routes(
        &self,
        state: &State,
        container: &ContainerId,
        routes: Vec<DefaultRoute>,
    ) -> Result<(), HostError> {
        let found = state.container(container);
        // Never replace the host's own default routes. A virtual machine gets its routes by DHCP.
        let has_routes =
            |container: &&Container| !container.kind.is_host() && container.kind.sockets().is_none();
        let Some(container) = found.filter(has_routes) else { return Ok(()) };

        let source = self.namespaces.of(container);
        let name = container.name.to_string();

        let seen = self.daemon.snapshot();
        let interfaces = seen.view().interfaces_of(&container.id).map(|(endpoint, interface)| Wanted {
            endpoint: endpoint.id,
            port: interface.port,
            name: Some(interface.name()),
            mac: interface.mac,
        });

        let daemon = Arc::clone(&self.daemon);
        let interfaces = interfaces.collect::<Vec<_>>();
        let id = container.id;
        let set =
            source.with(move |ns| interface::routes::set_defaults(&daemon, ns, &id, &interfaces, routes));
        set.await?.map_err(|error| HostError::Routes { name, reason: error.to_string() })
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
        let seen = self.daemon.snapshot();
        let hosts = names::with_host_address(seen.view(), container, &hosts, &self.daemon.host_addresses());
        let way = match resolv_conf::way(seen.view(), container) {
            ResolverWay::Gateway(_) => ResolverWay::Gateway(name_server),
            direct => direct,
        };

        let daemon = Arc::clone(&self.daemon);
        let copy = container.clone();
        let write = move || {
            if is_on_host {
                let of_host = name_servers::read_hosts(&daemon.config);
                return files::write_hosts(&dir, &names::after_host_file(&of_host, &hosts, &copy), timeout);
            }

            resolv_conf::update(&daemon, &copy, way, timeout)?;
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

    /// Reconfigures an interface that has returned from another namespace. Moving an interface clears its addresses and routes,
    /// and leaves it down.
    pub async fn set_up_again(&self, container: &Container, attach: Attach) -> Result<(), HostError> {
        let source = self.namespaces.of(container);
        let interface = attach.interface.clone();
        let daemon = Arc::clone(&self.daemon);
        let name = container.name.to_string();
        let done = source.with(move |ns| {
            let links = netlink::links(ns)?;
            let found = identity::find(&daemon, &links, &Wanted::of(&attach));
            set_up(&daemon, ns, found.map_or(&attach.interface, |link| &link.name), &attach)
        });
        done.await?.map_err(|error| HostError::Attach { name, interface, error: error.into() })
    }

    /// Applies the daemon's current settings to the interfaces of a running container; see [`interface::update`].
    pub async fn update_interfaces(&self, id: &ContainerId) {
        let seen = self.daemon.snapshot();
        let settings = self.daemon.settings();
        let Some(container) = seen.local.container(id) else { return };

        let attach = |(endpoint, interface): (&Endpoint, &Interface)| {
            plan::attach_again(seen.view(), &endpoint.id, interface.port, &settings)
        };
        let attaches: Vec<Attach> = seen.view().interfaces_of(id).filter_map(attach).collect();

        let daemon = Arc::clone(&self.daemon);
        let update = move |ns: &NetNs| {
            let links = netlink::links(ns).unwrap_or_default();
            for attach in attaches {
                if let Some(link) = identity::find(&daemon, &links, &Wanted::of(&attach)) {
                    interface::update(&daemon, ns, link, &attach);
                }
            }
        };

        // A container without a namespace has no interfaces to update.
        let _ = self.namespaces.of(container).with(update).await;
    }

    /// Closes the cached namespace of an adopted container, and removes the container from `held_open`.
    pub fn forget_namespace(&self, id: &ContainerId) {
        lock(&self.held_open).remove(id);
        self.namespaces.forget(id);
    }
}

fn give_to_workers(
    daemon: &Daemon,
    attach: &Attach,
    device: impl Into<Device>,
    recovering: bool,
) -> Result<(), InterfaceError> {
    let device: Device = device.into();
    let impairments = interface::impairment::prepare(daemon, &attach.link, || device.tap_interface());
    let config = PortConfig {
        link: attach.link.clone(),
        impairments,
        complete_checksums: attach.has_checksums,
        is_tunnel: false,
        targets: ports::targets(daemon.snapshot().view(), attach, recovering),
    };

    if let Err(error) = daemon.dataplane.attach_with(attach.port, device, config) {
        if let Some(ports) = daemon.veth_port(attach.port) {
            // Report the original error, not a cleanup failure.
            let _ = ports.detach(attach.port, recovering || attach.is_revived, &daemon.dataplane);
        }
        return Err(error.into());
    }

    interface::impairment::update_splitting(daemon, attach.port, &attach.link);
    ports::publish_again(daemon, attach.port);
    Ok(())
}
