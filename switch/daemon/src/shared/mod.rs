//! The daemon's shared data: its configuration, the published state, the running containers and known faults.
//!
//! The layers above all read this module, and it imports none of them. Only [`control`](crate::control) changes the state.

use std::collections::{BTreeSet, HashMap};
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use arc_swap::ArcSwap;
use tokio::sync::watch;
use vswitch_proto::api::{Error, ErrorKind};
use vswitch_proto::command::NetworkKind;
use vswitch_proto::id::{ContainerId, EndpointId, InterfaceName, MacAddr, NetworkId, PortId, RequestId};
use vswitch_proto::wire::encapsulation::Encapsulation;

use crate::config::{Config, Ports};
use crate::fabric::{Fabric, Pairs, RootlessFabric, VethPorts};
use blocked_ports::BlockedPorts;
use dead_taps::DeadTaps;
use dhcp_leases::DhcpLeases;
use disk::Disk;
use docker_host::DockerHost;
use engine_lists::EngineLists;
use feed::Feed;
use impairment_files::ImpairmentFiles;
use keys::Keys;
use launches::Launches;
use link_addresses::StoredLinkAddresses;
use observed::Observed;
use overlay_subnets::OverlaySubnets;
use overridden_netem::OverriddenNetem;
use peers::Peers;
use port_problems::PortProblems;
use port_readings::PortReadings;
use published::Published;
use restarts::Restarts;
use udp_clients::SavedClients;
use unanswered::Unanswered;
use vswitch_consensus::problems::{Problems, Source};
use vswitch_consensus::service::ClusterHandle;
use vswitch_datapath::dhcp_client::Lease;
use vswitch_datapath::forward::Fdb;
use vswitch_dataplane::worker::Dataplane;
use vswitch_runtime::Shim;
use vswitch_state::allocator::Allocator;
use vswitch_state::lan::LanFacts;
use vswitch_state::plan::{Attach, Settings, Surroundings};
use vswitch_state::replicas::Outages;
use vswitch_state::{Network, Snapshot, State};
use vswitch_sys::netns::NetNs;
use vswitch_sys::{lock, task};
use waits::Waits;

pub mod blocked_ports;
pub mod dead_taps;
pub mod dhcp_leases;
pub mod disk;
pub mod docker_host;
pub mod engine_lists;
mod failure;
pub mod feed;
pub mod impairment_files;
pub mod keys;
pub mod launches;
pub mod lease_file;
mod link_addresses;
mod observed;
pub mod overlay_subnets;
pub mod overridden_netem;
pub mod peers;
pub mod port_problems;
pub mod port_readings;
pub mod published;
pub mod restarts;
pub mod silent_nodes;
pub mod udp_clients;
pub mod unanswered;
pub mod waits;

pub use failure::{cluster_failed, error, find_container, find_network, lookup_failed, rejected};

/// Default MTU of the network between hosts, in bytes. It applies until the actual MTU is known.
pub const UNDERLAY_MTU: u32 = 1500;

/// The daemon's components and data, shared by all layers.
pub struct Daemon {
    pub config: Config,
    pub dataplane: Dataplane,
    pub fdb: Arc<Fdb>,
    pub fabrics: Fabrics,
    pub feed: Feed,
    pub cluster: ClusterHandle,
    pub started_at: Instant,
    pub problems: Arc<Problems>,
    /// Advice on how to get a larger MTU in overlay networks.
    pub mtu_remedy: Mutex<String>,
    pub disk: Disk,
    pub keys: Keys,
    pub peers: Peers,
    pub allocator: Arc<Allocator>,
    /// The IDs that may be in the [`lease_file`]. The lock is held while the file is written.
    pub stored_leases: Mutex<BTreeSet<EndpointId>>,
    pub dhcp_leases: DhcpLeases,
    pub overlay_subnets: OverlaySubnets,
    pub switch_ports: SwitchPorts,
    pub host_ports: HostPorts,
    pub docker_host: DockerHost,
    pub impairment_files: ImpairmentFiles,
    pub overridden_netem: OverriddenNetem,
    pub link_addresses: StoredLinkAddresses,
    pub restarts: Restarts,
    pub waits: Waits,
    pub launches: Launches,
    pub engine_lists: EngineLists,
    pub unanswered: Unanswered,
    pub observed: Observed,
    starting: Mutex<Arc<BTreeSet<ContainerId>>>,
    state: ArcSwap<State>,
    /// Counter that is incremented on every change, to wake tasks that wait for one.
    revision: watch::Sender<u64>,
    shims: Mutex<HashMap<ContainerId, Arc<Shim>>>,
    settings: ArcSwap<Settings>,
    host_addresses: ArcSwap<Surroundings>,
}

/// The namespaces in which the kernel forwards frames. At most one of them is in use.
pub struct Fabrics {
    /// The fast path, or the reason why it is unavailable.
    pub ebpf: Result<Fabric, String>,
    /// The fast path of a rootless daemon, or the reason why it is unavailable. It is `None` if the daemon does not need one.
    pub rootless: Option<Result<RootlessFabric, String>>,
}

/// Information about the switch ports that is not part of the state.
#[derive(Default)]
pub struct SwitchPorts {
    pub problems: PortProblems,
    pub readings: PortReadings,
    pub dead_taps: DeadTaps,
}

/// The host's TCP and UDP ports that containers publish.
pub struct HostPorts {
    pub published: Arc<Published>,
    pub blocked: BlockedPorts,
    pub saved_udp_clients: SavedClients,
}

impl Daemon {
    pub fn new(
        config: Config,
        dataplane: Dataplane,
        fdb: Arc<Fdb>,
        fabric: Result<Fabric, String>,
        rootless_fabric: Option<Result<RootlessFabric, String>>,
        state: Arc<State>,
        cluster: ClusterHandle,
    ) -> Daemon {
        let settings = ArcSwap::from_pointee(interface_settings(&config, None));
        let dhcp_leases = DhcpLeases::load(&config.data_dir);
        let stored_leases = lease_file::load(&config.data_dir);
        let lost_nodes = silent_nodes::load(&config.data_dir);
        let shared = cluster.node().map(|_| cluster.state());
        let lans = LanFacts { leases: dhcp_leases.all(), ..LanFacts::default() };

        Daemon {
            dhcp_leases,
            overlay_subnets: OverlaySubnets::load(&config.data_dir),
            switch_ports: SwitchPorts::default(),
            host_ports: HostPorts {
                published: Arc::default(),
                blocked: BlockedPorts::load(&config.data_dir),
                saved_udp_clients: SavedClients::load(&config.data_dir),
            },
            docker_host: DockerHost::load(&config.data_dir, &state, shared.as_deref()),
            impairment_files: ImpairmentFiles::new(&config.data_dir),
            overridden_netem: OverriddenNetem::load(&config.data_dir),
            link_addresses: StoredLinkAddresses::load(&config.data_dir),
            disk: Disk::new(&config.data_dir, Arc::clone(cluster.problems())),
            config,
            dataplane,
            fdb,
            fabrics: Fabrics { ebpf: fabric, rootless: rootless_fabric },
            feed: Feed::new(now_ms()),
            problems: Arc::clone(cluster.problems()),
            cluster,
            started_at: Instant::now(),
            mtu_remedy: Mutex::default(),
            keys: Keys::default(),
            peers: Peers::new(&lost_nodes),
            allocator: Allocator::new(&state, &stored_leases),
            stored_leases: Mutex::new(stored_leases),
            restarts: Restarts::default(),
            waits: Waits::default(),
            launches: Launches::default(),
            engine_lists: EngineLists::default(),
            unanswered: Unanswered::default(),
            observed: Observed::new(lans, Outages::of_nodes(&lost_nodes)),
            starting: Mutex::default(),
            state: ArcSwap::new(state),
            revision: watch::Sender::new(0),
            shims: Mutex::default(),
            settings,
            host_addresses: ArcSwap::default(),
        }
    }

    /// Returns the fabric if it has eBPF programs and the port's interface is connected to it.
    pub fn fabric_of(&self, port: PortId) -> Option<&Fabric> {
        self.fabrics.ebpf.as_ref().ok().filter(|fabric| fabric.pairs.has(port))
    }

    /// Returns the manager of the veth ports, or `None` if all ports are TAPs or virtual machines.
    pub fn veth_ports(&self) -> Option<VethPorts<'_>> {
        let rules = || self.fabrics.rootless.as_ref()?.as_ref().ok().map(VethPorts::Rules);
        self.fabrics.ebpf.as_ref().ok().map(VethPorts::Programs).or_else(rules)
    }

    /// Returns the manager of the veth ports if `port` is one of them.
    pub fn veth_port(&self, port: PortId) -> Option<VethPorts<'_>> {
        self.veth_ports().filter(|ports| ports.pairs().has(port))
    }

    pub fn pairs(&self) -> Option<&Pairs> {
        self.veth_ports().map(VethPorts::pairs)
    }

    /// Returns whether a port's interface is in one of the given namespaces, or `None` if the interface does not exist or
    /// cannot be read. Blocks briefly.
    pub fn is_in(&self, port: PortId, namespaces: &[&NetNs]) -> Option<bool> {
        let Some(ports) = self.veth_port(port) else {
            return self.dataplane.locate(port).map(|namespace| namespaces.contains(&&namespace));
        };
        ports.pairs().is_in(port, namespaces)
    }

    /// Returns whether the containers of all networks get veth interfaces instead of TAPs.
    pub fn makes_veth(&self) -> bool {
        self.config.may_have_veth() && self.fabrics.ebpf.is_ok()
    }

    /// Returns whether this daemon is rootless, and gives veth interfaces to [some containers](Daemon::makes_veth_for).
    pub fn makes_rootless_veth(&self) -> bool {
        self.config.may_have_veth() && matches!(self.fabrics.rootless, Some(Ok(_)))
    }

    /// Returns whether a new interface is a veth pair. `is_nested` is [`NetNs::is_nested`] for the container's namespace.
    ///
    /// A veth interface gives `CAP_NET_ADMIN` in a rootless daemon's own user namespace power over the fabric. Only the containers
    /// that vswitchd runs in a nested user namespace are known to lack it. In switched networks, all others need `--ports veth`.
    pub fn makes_veth_for(&self, attach: &Attach, is_nested: bool) -> bool {
        let is_confined = is_nested && self.shim(&attach.container).is_some();
        let is_allowed = |kind| kind == NetworkKind::Wire || is_confined || self.config.ports == Ports::Veth;
        self.makes_veth() || self.makes_rootless_veth() && attach.fast_local_network.is_some_and(is_allowed)
    }

    /// Returns whether this node sends only encrypted packets, because of `--require-encryption` or because it is behind NAT.
    pub fn requires_encryption(&self) -> bool {
        self.config.requires_encryption || self.cluster.is_behind_nat()
    }

    /// Checks that this node's containers may join an overlay network, which [may need](Daemon::requires_encryption) encryption.
    pub fn check_encryption(&self, network: &NetworkId) -> Result<(), Error> {
        let shared = self.cluster.state();
        let is_refused = |network: &&Network| {
            self.requires_encryption() && network.encapsulation() == Some(Encapsulation::Vxlan)
        };
        let Some(Network { name, .. }) = shared.network(network).filter(is_refused) else { return Ok(()) };
        let reason = if self.config.requires_encryption {
            "vswitchd runs with --require-encryption"
        } else {
            "this node is behind NAT"
        };
        let message = format!(
            "overlay network {name} is not encrypted, and {reason}: use a network that was created with -o encrypted"
        );
        Err(error(ErrorKind::Conflict, message))
    }

    /// Returns an explanation if this node should join the cluster of `--cluster-store`, but is not a member.
    pub fn pending_join(&self) -> Option<String> {
        self.config
            .cluster_store
            .as_ref()
            .filter(|_| self.cluster.node().is_none() && self.cluster.damage().is_none())?;
        Some(match self.problems.message(Source::JoinRefusal) {
            Some(refusal) => format!(
                "this node could not join the cluster of --cluster-store: {refusal}; fix this, then run `vswitchctl cluster join`, or \
                 restart vswitchd"
            ),
            None => "this node has not joined the cluster of --cluster-store yet: try again later, and see `vswitchctl info`; \
                     on the first node, run `vswitchctl cluster init`"
                .into(),
        })
    }

    /// Fails if a damaged file hides the cluster state, in which case a missing overlay network may still exist.
    pub fn check_cluster_files(&self) -> Result<(), Error> {
        self.cluster.damage().map_or(Ok(()), |message| Err(error(ErrorKind::Failed, message)))
    }

    pub fn state(&self) -> Arc<State> {
        self.state.load_full()
    }

    /// Returns a snapshot of the local state and the cluster state, which includes the lease of every local endpoint.
    pub fn snapshot(&self) -> Snapshot {
        self.allocator.anticipate(|| self.recorded_snapshot())
    }

    /// Returns a snapshot without the borrowed leases. The local state is read first, so the cluster state includes all others.
    pub fn recorded_snapshot(&self) -> Snapshot {
        let local = self.state();
        let cluster = self.cluster.in_effect();
        let node = cluster.as_ref().map(|(_, node)| *node);
        let suspended = if cluster.is_none() { Some(self.cluster.state()) } else { None };
        let down_inside = Arc::clone(&lock(&self.observed.down_inside));
        let lans = Arc::clone(&lock(&self.observed.lans));

        Snapshot {
            local,
            shared: cluster.map_or_else(Arc::default, |(shared, _)| shared),
            suspended,
            known_overlays: self.overlay_subnets.get(),
            node,
            down_inside,
            lans,
            outages: self.observed.outages.load_full(),
            foreign_routes: Arc::clone(&lock(&self.observed.foreign_routes)),
            dns_proxies: self.observed.dns_proxies.load_full(),
            link_addresses: self.link_addresses.get(),
            starting: Arc::clone(&lock(&self.starting)),
        }
    }

    /// Adds a container to [`Snapshot::starting`], or removes it. The host follows at the next change.
    pub fn set_starting(&self, id: ContainerId, is_starting: bool) {
        let mut starting = lock(&self.starting);
        if is_starting {
            Arc::make_mut(&mut starting).insert(id);
        } else {
            Arc::make_mut(&mut starting).remove(&id);
        }
    }

    /// Records whether a container has set its wire interface down.
    pub fn set_down_inside(&self, endpoint: EndpointId, is_down: bool) {
        if self.observed.set_down_inside(endpoint, is_down) {
            self.wake();
        }
    }

    /// Records the address of an interface on the LAN of `parent`, with the settings of its lease if it has one.
    pub fn remember_lease(
        &self,
        parent: &InterfaceName,
        mac: MacAddr,
        address: Ipv4Addr,
        lease: Option<&Lease>,
    ) {
        if self.dhcp_leases.remember(parent, mac, address, lease) {
            self.observed.update_leases(&self.dhcp_leases);
        }
    }

    pub fn settings(&self) -> Settings {
        **self.settings.load()
    }

    pub fn set_settings(&self, settings: Settings) {
        self.settings.store(Arc::new(settings));
    }

    pub fn host_addresses(&self) -> Arc<Surroundings> {
        self.host_addresses.load_full()
    }

    pub fn set_host_addresses(&self, host_addresses: Surroundings) {
        self.host_addresses.store(Arc::new(host_addresses));
    }

    /// Returns a receiver that is notified whenever [`Daemon::state`] changes or [`Daemon::wake`] is called.
    pub fn revisions(&self) -> watch::Receiver<u64> {
        self.revision.subscribe()
    }

    /// Makes a new state visible to all readers.
    pub fn publish(&self, state: Arc<State>) {
        self.state.store(state);
        self.wake();
    }

    pub fn shims(&self) -> MutexGuard<'_, HashMap<ContainerId, Arc<Shim>>> {
        lock(&self.shims)
    }

    pub fn shim(&self, id: &ContainerId) -> Option<Arc<Shim>> {
        self.shims().get(id).cloned()
    }

    /// Removes the shim of an exited container, and wakes the tasks that wait for the exit. Call this after the exit is recorded
    /// in the state.
    pub fn forget_shim(&self, id: &ContainerId) -> Option<Arc<Shim>> {
        let shim = self.shims().remove(id);
        self.wake();
        shim
    }

    /// Runs work that needs the daemon and may block; see [`blocking`].
    pub async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Daemon) -> T + Send + 'static,
    ) -> T {
        let daemon = Arc::clone(self);
        blocking(move || work(&daemon)).await
    }

    pub fn wake(&self) {
        self.revision.send_modify(|revision| *revision += 1);
    }

    pub fn container_dir(&self, id: &ContainerId) -> PathBuf {
        self.config.data_dir.join("containers").join(id.to_string())
    }
}

/// Returns the MTU settings for interfaces. A configured underlay MTU takes precedence over the `measured` one.
pub fn interface_settings(config: &Config, measured: Option<u32>) -> Settings {
    let underlay_mtu = config.underlay_mtu.or(measured).unwrap_or(UNDERLAY_MTU);
    Settings { mtu: config.mtu, underlay_mtu }
}

/// Returns the current time in milliseconds since the Unix epoch.
pub fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

/// Runs work that may block on Tokio's blocking thread pool.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    task::run_blocking(Box::new(work)).await.expect("the work does not panic")
}

pub fn random_bytes<const N: usize>() -> [u8; N] {
    rand::random()
}

/// Returns a fresh ID for a request that is sent only once.
pub fn random_request_id() -> RequestId {
    RequestId(random_bytes())
}
