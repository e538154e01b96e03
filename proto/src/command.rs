//! Commands of the replicated log.
//!
//! A [`Command`] contains everything that `apply` needs: the proposer draws random ids, reads the clock and
//! looks up the host's routes, and puts the results into the command, so that applying it is a pure function.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::id::{ContainerId, EndpointId, InterfaceName, MacAddr, Name, NetworkId, RequestId};

mod docker;
mod impairment;
mod log;
mod options;
mod owner;
mod ports;
mod rate;
mod settings;
mod shared;

pub use docker::{AddressHolder, DockerChange, DockerNetwork, Reservation};
pub use impairment::{Impairment, ImpairmentError, Percent, Time, decimal, share_ppm, time_us};
pub use log::LogLimits;
pub use options::{
    CHECKSUM_OFFLOAD_LABEL, CHECKSUMS_OPTION, GATEWAY_OPTION, ICC_OPTION, ISOLATE_OPTION, RATE_OPTION,
    ROUTE_OPTION, option_level,
};
pub use owner::{Orchestrator, OwnedChange, Owner, Runtime};
pub use ports::{ContainerPort, PortRange, PortRequest, Protocol, PublishMode, PublishedPort};
pub use rate::{Rate, RateError};
pub use settings::{Bind, Dns, ExtraHost, Limits, RestartPolicy, Settings, TmpfsMount, Ulimit};
pub use shared::{
    NODE_PREFIXES_MAX, NodeInfo, NodeStart, OVERLAY_POOL, OVERLAY_PREFIX_LEN, Reserve, Role, SharedChange,
    SharedCommand,
};

/// Entry of a log: of this node's own log by default, or of the cluster's as [`SharedEnvelope`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Envelope<C = Command> {
    /// Unique id of the request. A second entry with the same id has no effect and returns the first one's
    /// result.
    pub request_id: RequestId,
    /// The proposer's wall clock in milliseconds since the Unix epoch; shown to users, never compared.
    pub at_ms: u64,
    pub command: C,
}

/// Entry of the log that all nodes of a cluster share.
pub type SharedEnvelope = Envelope<SharedCommand>;

/// Change to the node's own state: bridge networks, containers and their endpoints.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    CreateNetwork(CreateNetwork),
    RemoveNetwork {
        network: NetworkId,
    },
    /// Creates a container with its endpoints atomically.
    CreateContainer(CreateContainer),
    /// Records that the container's process runs (again). There is one endpoint per attachment, in the same
    /// order; it is used if the attachment currently has none.
    StartContainer {
        container: ContainerId,
        endpoints: Vec<NewEndpoint>,
        start: Start,
        /// Ports of the host that it has until it ends.
        ports: Vec<PublishedPort>,
    },
    /// Records that the container's process ended. Its endpoints are released, its attachments remain.
    ContainerExited {
        container: ContainerId,
        exit_code: i32,
        error: String,
    },
    RemoveContainer {
        container: ContainerId,
    },
    Connect {
        container: ContainerId,
        attachment: Attachment,
        endpoint: NewEndpoint,
    },
    Disconnect {
        container: ContainerId,
        network: NetworkId,
    },
    /// Changes an endpoint that is held for an orchestrator.
    Owned(OwnedChange),
    Docker(DockerChange),
    /// Records that a user stops the container, for its restart policy; see [`RestartPolicy::UnlessStopped`].
    StopByHand {
        container: ContainerId,
    },
    RenameContainer {
        container: ContainerId,
        name: Name,
    },
    /// Replaces the restart policy and the limits of a lab container.
    UpdateContainer {
        container: ContainerId,
        restart: RestartPolicy,
        limits: Limits,
    },
    /// Records the name of a cluster network before a container is attached to it, since the network may be
    /// removed before its name is needed.
    NoteNetwork {
        network: NetworkId,
        name: Name,
    },
    /// Records a new network namespace at the path of an adopted container that has ended.
    NoteNamespace {
        container: ContainerId,
        namespace: NetnsIdentity,
    },
    /// Replaces the published ports of a running container.
    Publish {
        container: ContainerId,
        ports: Vec<PublishedPort>,
    },
    /// Replaces the ports that a container asks for, and those that it has while it runs.
    ChangePorts {
        container: ContainerId,
        requests: Vec<PortRequest>,
        ports: Vec<PublishedPort>,
    },
    /// Replaces the limit on the traffic of a container in each of its networks.
    LimitTraffic {
        container: ContainerId,
        rate: Rate,
    },
    /// Replaces the impairments of what a container sends into a network.
    Impair {
        container: ContainerId,
        network: NetworkId,
        impairment: Option<Impairment>,
    },
    /// Has the link between a container and a network fail, or work again.
    SetLink {
        container: ContainerId,
        network: NetworkId,
        is_down: bool,
    },
}

impl From<OwnedChange> for Command {
    fn from(change: OwnedChange) -> Command {
        Command::Owned(change)
    }
}

impl From<DockerChange> for Command {
    fn from(change: DockerChange) -> Command {
        Command::Docker(change)
    }
}

/// Reason why a container's process is started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Start {
    /// A user requested it; the restart count is reset to zero.
    #[default]
    Asked,
    /// The restart policy requires it.
    Again,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Driver {
    /// Switch on this host.
    Bridge,
    /// Loopback only; Docker calls this driver `null`.
    #[serde(rename = "null")]
    None,
    /// The host's own network namespace.
    Host,
    /// Switch that spans all nodes of a cluster, over VXLAN.
    Overlay,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CreateNetwork {
    pub id: NetworkId,
    pub name: Name,
    pub driver: Driver,
    /// Requested subnets. If there is no IPv4 subnet, the driver's next default pool is used.
    pub pools: Vec<PoolRequest>,
    pub internal: bool,
    pub ipv6: bool,
    pub options: BTreeMap<String, String>,
    pub labels: BTreeMap<String, String>,
    /// Prefixes that the proposer's host already routes to; they are never allocated, and refused if
    /// requested.
    pub occupied: Vec<IpNet>,
    /// Whether this is one of the three default networks, which cannot be removed.
    pub builtin: bool,
    pub kind: NetworkKind,
}

/// Kind of a network of the switch, which says whether its endpoints get addresses, and how it forwards.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum NetworkKind {
    /// Endpoints get addresses of its subnets, and there is a gateway.
    #[default]
    Addressed,
    /// There is neither: a plain bridge.
    Unaddressed,
    /// There is neither, and whatever enters one of the two ends leaves the other.
    Wire,
}

impl NetworkKind {
    /// Whether endpoints have IP addresses, and the network subnets.
    pub const fn has_addresses(self) -> bool {
        matches!(self, NetworkKind::Addressed)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PoolRequest {
    pub subnet: IpNet,
    pub gateway: Option<IpAddr>,
    /// Range within `subnet` from which addresses are allocated.
    pub ip_range: Option<IpNet>,
    /// Reserved addresses by name.
    pub aux_addresses: BTreeMap<String, IpAddr>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CreateContainer {
    pub id: ContainerId,
    pub name: Name,
    pub kind: ContainerKind,
    /// Networks to connect to, each with the endpoint it will have; the first one becomes eth0.
    pub attachments: Vec<(Attachment, NewEndpoint)>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "few exist at a time, and none is copied often")]
pub enum ContainerKind {
    /// Created and supervised by the lab runner.
    Lab(LabSpec),
    /// Network namespace created by another program.
    Adopted(AdoptSpec),
    /// Endpoint held for an orchestrator, with the orchestrator's id of the endpoint. A container with
    /// several endpoints has several of these.
    Owned(Owner),
}

impl ContainerKind {
    /// Name of the kind, and of the program that runs the container: `lab`, `adopted`, `host`, `docker`, `podman` or `cni`.
    pub fn name(&self) -> &'static str {
        match self {
            ContainerKind::Lab(_) => "lab",
            _ if self.is_host() => "host",
            ContainerKind::Adopted(AdoptSpec { runtime: Some(runtime), .. }) => runtime.name(),
            ContainerKind::Adopted(_) => "adopted",
            ContainerKind::Owned(owner) => owner.orchestrator.command(),
        }
    }

    /// Whether this is the host itself, which is a member of networks like a container.
    pub fn is_host(&self) -> bool {
        matches!(self, ContainerKind::Adopted(AdoptSpec { source: NetnsSource::Path(path), .. }) if path == HOST_NAMESPACE)
    }

    /// Runtime of an adopted container, if a plugin of it asked for the adoption.
    pub const fn runtime(&self) -> Option<Runtime> {
        match self {
            ContainerKind::Adopted(spec) => spec.runtime,
            ContainerKind::Lab(_) | ContainerKind::Owned(_) => None,
        }
    }

    /// Whether no other container of this kind or of a similar one may have the same name. Other programs choose the names of
    /// their containers themselves.
    pub const fn has_unique_name(&self) -> bool {
        !matches!(self, ContainerKind::Owned(_)) && self.runtime().is_none()
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LabSpec {
    pub command: Vec<String>,
    pub env: Vec<String>,
    pub hostname: Option<String>,
    pub tty: bool,
    pub open_stdin: bool,
    /// Whether the container is removed as soon as it ends.
    pub auto_remove: bool,
    pub rootfs: Option<String>,
    pub workdir: Option<String>,
    pub labels: BTreeMap<String, String>,
    pub settings: Settings,
    /// Another lab container whose network namespace, host name and name resolution files are shared.
    pub network_of: Option<ContainerId>,
}

impl LabSpec {
    /// Words of the command line: the entrypoint, then the command.
    pub fn words(&self) -> impl Iterator<Item = &String> {
        self.settings.entrypoint.iter().chain(&self.command)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AdoptSpec {
    pub source: NetnsSource,
    /// Namespace that was found there.
    pub namespace: NetnsIdentity,
    pub labels: BTreeMap<String, String>,
    /// Runtime whose plugin asked for the adoption. Such a container is removed as soon as its namespace is gone.
    pub runtime: Option<Runtime>,
    /// Ports to publish.
    pub publish: Vec<PortRequest>,
}

/// Path of vswitchd's own network namespace, that of the host. It stands for the host wherever a container is named.
pub const HOST_NAMESPACE: &str = "/proc/self/ns/net";

#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum NetnsSource {
    /// Process id with its start time (field 22 of /proc/PID/stat, clock ticks since boot), which detects a
    /// reused process id.
    Pid {
        pid: u32,
        start_ticks: u64,
    },
    Path(String),
}

/// Identity of a network namespace while the host is running; a path or a process can later refer to another
/// namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetnsIdentity {
    /// Boot id of the host (/proc/sys/kernel/random/boot_id); the other numbers are valid only within one
    /// boot.
    pub boot_id: u128,
    /// Device of the namespace's file. The kernel can reuse device and inode as soon as the namespace is
    /// gone.
    pub device: u64,
    pub inode: u64,
    /// Unique number that the kernel assigns (SO_NETNS_COOKIE); absent before Linux 5.14.
    pub cookie: Option<u64>,
}

/// Requested connection of a container to a network; kept for the container's next start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Attachment {
    pub network: NetworkId,
    pub scope: Scope,
    pub ipv4: Option<Ipv4Addr>,
    pub ipv6: Option<Ipv6Addr>,
    pub mac: Option<MacAddr>,
    pub aliases: Vec<Name>,
    /// Name of the interface; `ethN` with the first free number if absent.
    pub interface: Option<InterfaceName>,
    /// Limit on traffic to the container.
    pub ingress: Option<Rate>,
    /// Limit on traffic from the container.
    pub egress: Option<Rate>,
    /// Whether the container only has the addresses, for an interface that another program makes.
    pub is_bare: bool,
    /// Name that the program which asked for the connection has for the network; may be empty.
    pub origin: String,
    /// Impairments of what the container sends there.
    pub impairment: Option<Impairment>,
    /// Whether the link has failed: the interface has no carrier, and no frame passes.
    pub is_down: bool,
}

impl Attachment {
    /// Connection without any wishes.
    pub const fn to(network: NetworkId, scope: Scope) -> Attachment {
        Attachment {
            network,
            scope,
            ipv4: None,
            ipv6: None,
            mac: None,
            aliases: Vec::new(),
            interface: None,
            ingress: None,
            egress: None,
            is_bare: false,
            origin: String::new(),
            impairment: None,
            is_down: false,
        }
    }

    /// The part that other nodes need to know.
    #[must_use]
    pub fn shared(self) -> Attachment {
        let Attachment { network, scope, ipv4, ipv6, mac, aliases, .. } = self;
        Attachment { ipv4, ipv6, mac, aliases, ..Attachment::to(network, scope) }
    }
}

/// Owner of a network's state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Scope {
    /// This node, which allocates addresses when the endpoint is created.
    #[default]
    Local,
    /// The cluster, which leases addresses before the endpoint is created.
    Cluster,
}

/// Endpoint to be created.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NewEndpoint {
    /// Id of the endpoint; the same as that of its lease, if there is one.
    pub id: EndpointId,
    /// Leased addresses in a cluster network; `None` in other networks.
    pub lease: Option<Addresses>,
}

impl From<EndpointId> for NewEndpoint {
    /// Endpoint in a network of this node.
    fn from(id: EndpointId) -> NewEndpoint {
        NewEndpoint { id, lease: None }
    }
}

/// Addresses of an interface within its network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Addresses {
    pub mac: MacAddr,
    pub ipv4: Option<Ipv4Addr>,
    pub ipv6: Option<Ipv6Addr>,
}

impl Addresses {
    /// IP addresses, IPv4 first.
    pub fn ips(&self) -> impl Iterator<Item = IpAddr> + use<> {
        self.ipv4.map(IpAddr::V4).into_iter().chain(self.ipv6.map(IpAddr::V6))
    }
}
