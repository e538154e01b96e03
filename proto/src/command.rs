//! Commands of the replicated log.
//!
//! A [`Command`] contains everything that `apply` needs. The node that proposes the command generates random IDs, reads the clock
//! and looks up the host's routes, and stores the results in the command. Applying a command is therefore a pure function.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::id::{ContainerId, EndpointId, InterfaceName, MacAddr, Name, NetworkId, RequestId};

mod docker;
mod impairment;
mod impairment_files;
mod impairment_rules;
mod log;
pub mod options;
mod owner;
mod ports;
mod rate;
mod settings;
mod shared;
mod vm;

pub use docker::{AddressHolder, DockerChange, DockerNetwork, Reservation};
pub use impairment::{
    Direction, Impairment, ImpairmentError, MeasuredRate, Percent, QueueSize, Time, decimal,
    independent_seed, milliframes, share_ppm, time_us,
};
pub use impairment_files::{FileError, IMPAIRMENT_FILE_BYTES_MAX, Schedule, ScheduledSettings, Trace};
pub use impairment_rules::{Destination, ImpairmentRule, RULES_MAX, RuleError, list_destinations};
pub use log::LogLimits;
pub use options::{CHECKSUM_OFFLOAD_LABEL, CHECKSUMS_OPTION, ISOLATE_OPTION, RATE_OPTION, ROUTE_OPTION};
pub use owner::{Orchestrator, OwnedChange, Owner, Runtime};
pub use ports::{ContainerPort, PortRange, PortRequest, Protocol, PublishMode, PublishedPort};
pub use rate::{Rate, RateError};
pub use settings::{Bind, Dns, ExtraHost, Limits, RestartPolicy, Settings, TmpfsMount, Ulimit};
pub use shared::{
    NODE_PREFIXES_MAX, NodeInfo, NodeStart, OVERLAY_POOL, OVERLAY_PREFIX_LEN, Reserve, Role, SharedChange,
    SharedCommand,
};
pub use vm::{SocketProtocol, Sockets, VmSpec};

/// Log entry that wraps a command. By default it belongs to this node's local log; [`SharedEnvelope`] is the form for the
/// cluster's log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Envelope<C = Command> {
    /// Unique ID of the request. A second entry with the same ID has no effect and returns the first one's
    /// result.
    pub request_id: RequestId,
    /// Wall-clock time on the proposing node, in milliseconds since the Unix epoch. It is shown to users but never compared.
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
    /// Records that the container's process has started or restarted. `endpoints` has one entry for each of the container's
    /// networks, in the same order. An entry is ignored if the container already has an endpoint in that network.
    StartContainer {
        container: ContainerId,
        endpoints: Vec<NewEndpoint>,
        start: Start,
        /// Host ports that are published for the container until it exits.
        ports: Vec<PublishedPort>,
    },
    /// Records that the container's process exited. Its endpoints are released, but its network settings (attachments) are kept
    /// for the next start.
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
    /// Changes an endpoint that a container runtime owns.
    Owned(OwnedChange),
    Docker(DockerChange),
    /// Records that a user stopped the container, which affects its restart policy; see [`RestartPolicy::UnlessStopped`].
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
    /// Records the name of a cluster network before a container is attached to it. Error messages can then name the network even
    /// after it is removed.
    NoteNetwork {
        network: NetworkId,
        name: Name,
    },
    /// Records a new network namespace for an adopted container that has exited. The new namespace has the same path as the old
    /// one.
    NoteNamespace {
        container: ContainerId,
        namespace: NetnsIdentity,
    },
    /// Replaces the published ports of a running container.
    Publish {
        container: ContainerId,
        ports: Vec<PublishedPort>,
    },
    /// Replaces a container's port requests and, if it is running, its published ports.
    ChangePorts {
        container: ContainerId,
        requests: Vec<PortRequest>,
        ports: Vec<PublishedPort>,
    },
    /// Replaces the container's rate limit in each of its networks.
    LimitTraffic {
        container: ContainerId,
        rate: Rate,
    },
    /// Replaces the impairment of the traffic that a container sends into a network.
    Impair {
        container: ContainerId,
        network: NetworkId,
        impairment: Option<Impairment>,
    },
    /// Takes the link between a container and a network down or up.
    SetLink {
        container: ContainerId,
        network: NetworkId,
        is_down: bool,
    },
    /// Replaces the addresses of an endpoint in an overlay network, after the cluster has given them to another container.
    Renumber {
        endpoint: EndpointId,
        addresses: Addresses,
    },
    /// Replaces the impairment of the traffic that a container receives from a network.
    ImpairInbound {
        container: ContainerId,
        network: NetworkId,
        impairment: Option<Impairment>,
    },
    /// Like `Impair`, and also replaces the impairments for chosen destinations. With a runtime's ID for a stopped container, it
    /// replaces the rules that are kept for that container.
    ImpairWithRules {
        container: ContainerId,
        network: NetworkId,
        impairment: Option<Impairment>,
        rules: Vec<ImpairmentRule>,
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
    /// A user requested the start. The restart count is reset to zero.
    #[default]
    Asked,
    /// The restart policy triggered the start.
    Again,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Driver {
    /// Network that is local to this host.
    Bridge,
    /// Network with only a loopback interface. Docker calls this driver `null`.
    #[serde(rename = "null")]
    None,
    /// The host's own network namespace.
    Host,
    /// Network that spans all nodes of a cluster over VXLAN.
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
    /// Prefixes in the routing table of the host that submits this command. A subnet that overlaps with them is never allocated
    /// automatically, and is rejected if requested.
    pub occupied: Vec<IpNet>,
    /// Whether this is one of the three default networks, which cannot be removed.
    pub builtin: bool,
    pub kind: NetworkKind,
}

/// Kind of network, which determines whether endpoints get IP addresses and how frames are forwarded.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum NetworkKind {
    /// Network with a gateway, whose endpoints get IP addresses from its subnets.
    #[default]
    Addressed,
    /// Layer 2 network without IP addresses or a gateway.
    Unaddressed,
    /// Point-to-point network without IP addresses or a gateway. Every frame from one end is delivered to the other end.
    Wire,
}

impl NetworkKind {
    /// Whether networks of this kind have subnets and assign IP addresses to their endpoints.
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
    /// Container that vswitch itself runs and supervises.
    Lab(LabSpec),
    /// Network namespace created by another program.
    Adopted(AdoptSpec),
    /// A single endpoint that a container runtime manages. It is stored as if it were a container, with the runtime's endpoint ID
    /// as the container ID. A real container with several endpoints therefore has several such entries.
    Owned(Owner),
    /// Virtual machine that another program runs. It has neither a process nor a network namespace.
    Vm(VmSpec),
}

impl ContainerKind {
    /// Returns the name of the kind: `lab`, `adopted`, `host`, `vm`, `docker`, `podman` or `cni`.
    pub fn name(&self) -> &'static str {
        match self {
            ContainerKind::Lab(_) => "lab",
            _ if self.is_host() => "host",
            ContainerKind::Adopted(AdoptSpec { runtime: Some(runtime), .. }) => runtime.name(),
            ContainerKind::Adopted(_) => "adopted",
            ContainerKind::Owned(owner) => owner.orchestrator.command(),
            ContainerKind::Vm(_) => "vm",
        }
    }

    /// Whether this is the host itself, which can be connected to networks like a container.
    pub fn is_host(&self) -> bool {
        matches!(self, ContainerKind::Adopted(AdoptSpec { source: NetnsSource::Path(path), .. }) if path == HOST_NAMESPACE)
    }

    /// Returns the container runtime whose plugin adopted this container, if any.
    pub const fn runtime(&self) -> Option<Runtime> {
        match self {
            ContainerKind::Adopted(spec) => spec.runtime,
            ContainerKind::Lab(_) | ContainerKind::Owned(_) | ContainerKind::Vm(_) => None,
        }
    }

    /// Returns the socket settings if the endpoints are sockets for a virtual machine, and `None` if they are interfaces.
    pub const fn sockets(&self) -> Option<Sockets> {
        match self {
            ContainerKind::Vm(spec) => Some(spec.sockets),
            ContainerKind::Lab(spec) => spec.sockets,
            ContainerKind::Adopted(_) | ContainerKind::Owned(_) => None,
        }
    }

    /// Whether containers of this kind must have unique names. Names chosen by an external container runtime need not be unique.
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
    /// Whether the container is removed as soon as it exits.
    pub auto_remove: bool,
    pub rootfs: Option<String>,
    pub workdir: Option<String>,
    pub labels: BTreeMap<String, String>,
    pub settings: Settings,
    /// Another lab container whose network namespace, hostname and DNS configuration files this container shares.
    pub network_of: Option<ContainerId>,
    /// Set if the container runs a virtual machine, whose endpoints are sockets.
    pub sockets: Option<Sockets>,
}

impl LabSpec {
    /// Returns the full command line: the entrypoint followed by the command.
    pub fn words(&self) -> impl Iterator<Item = &String> {
        self.settings.entrypoint.iter().chain(&self.command)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AdoptSpec {
    pub source: NetnsSource,
    /// Identity of the namespace that `source` referred to at adoption.
    pub namespace: NetnsIdentity,
    pub labels: BTreeMap<String, String>,
    /// Container runtime whose plugin requested the adoption. If set, the container is removed as soon as its namespace no longer
    /// exists.
    pub runtime: Option<Runtime>,
    /// Ports to publish.
    pub publish: Vec<PortRequest>,
}

/// Path of the host's network namespace, in which vswitchd runs. As a container reference, it means the host itself.
pub const HOST_NAMESPACE: &str = "/proc/self/ns/net";

#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum NetnsSource {
    /// PID and start time of a process. The start time (field 22 of /proc/PID/stat, in clock ticks since boot) detects PID reuse.
    Pid {
        pid: u32,
        start_ticks: u64,
    },
    Path(String),
}

/// Identity of a network namespace, valid until the host reboots. A path or PID is not enough, because it can later refer to a
/// different namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetnsIdentity {
    /// Boot ID of the host (/proc/sys/kernel/random/boot_id); the other numbers are valid only within one
    /// boot.
    pub boot_id: u128,
    /// Device number of the namespace file. The kernel can reuse the device and inode numbers as soon as the namespace is
    /// destroyed.
    pub device: u64,
    pub inode: u64,
    /// Unique number that the kernel assigns (SO_NETNS_COOKIE); absent before Linux 5.14.
    pub cookie: Option<u64>,
}

/// The label of a lab's containers and networks, whose value is the lab's name.
pub const LAB_LABEL: &str = "lab";

/// The label of a lab node's container, whose value is the node's kind.
pub const LAB_KIND_LABEL: &str = "lab.kind";

/// The kind of a container that is connected to a lab's links, but does not belong to the lab.
pub const LAB_EXTERNAL_KIND: &str = "ext-container";

/// The label of a lab node's container that lists the short names of all the lab's nodes, separated by commas.
pub const LAB_NAMES_LABEL: &str = "lab.names";

/// The label of a lab node's container, whose value is the node's name.
pub const LAB_NODE_LABEL: &str = "lab.node";

/// The label of a lab node with an image, whose value is the command of its engine: `docker` or `podman`.
pub const LAB_ENGINE_LABEL: &str = "lab.engine";

/// The label of a lab node with an image, whose value is the container's ID in its engine.
pub const LAB_ENGINE_ID_LABEL: &str = "lab.engine-id";

/// The label of a lab node with an image, whose value is `false` if the node has no interface on its engine's bridge.
pub const LAB_ENGINE_BRIDGE_LABEL: &str = "lab.engine-bridge";

/// Suffix of the name of a lab node's container until the node is ready.
pub const LAB_STARTING_SUFFIX: &str = ".new";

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
    /// Rate limit for traffic to the container.
    pub ingress: Option<Rate>,
    /// Rate limit for traffic from the container.
    pub egress: Option<Rate>,
    /// Whether vswitch only allocates the addresses and another program creates the interface.
    pub is_bare: bool,
    /// Name that the requesting program uses for the network. May be empty.
    pub origin: String,
    /// Impairment of the traffic that the container sends into the network.
    pub impairment: Option<Impairment>,
    /// Impairment of the traffic that the container receives from the network.
    pub inbound_impairment: Option<Impairment>,
    /// Impairments that take the place of `impairment` for chosen destinations, oldest first.
    pub impairment_rules: Vec<ImpairmentRule>,
    /// Whether the link was taken down. The interface then has no carrier and passes no frames.
    pub is_down: bool,
    /// Whether `ipv4` is leased from a LAN's DHCP server, as opposed to being chosen by the user or by vswitch.
    pub uses_dhcp: bool,
}

impl Attachment {
    pub const fn impairment_of(&self, direction: Direction) -> Option<Impairment> {
        match direction {
            Direction::Outbound => self.impairment,
            Direction::Inbound => self.inbound_impairment,
        }
    }

    /// Whether the attachment asks for a particular IP address.
    pub fn names_address(&self) -> bool {
        self.ipv4.is_some() || self.ipv6.is_some()
    }

    /// Returns a copy that asks for exactly these addresses.
    #[must_use]
    pub fn with_addresses(&self, Addresses { mac, ipv4, ipv6 }: Addresses) -> Attachment {
        Attachment { ipv4, ipv6, mac: Some(mac), ..self.clone() }
    }

    /// Creates an attachment to `network` with default settings.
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
            inbound_impairment: None,
            impairment_rules: Vec::new(),
            is_down: false,
            uses_dhcp: false,
        }
    }

    /// Returns this attachment with only the fields that other cluster nodes need: the network, its scope, the addresses and the
    /// aliases. All other fields are reset to their defaults.
    #[must_use]
    pub fn shared(self) -> Attachment {
        let Attachment { network, scope, ipv4, ipv6, mac, aliases, .. } = self;
        Attachment { ipv4, ipv6, mac, aliases, ..Attachment::to(network, scope) }
    }
}

/// Scope of a network, which determines where its state is kept.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Scope {
    /// The network belongs to this node, which allocates addresses when an endpoint is created.
    #[default]
    Local,
    /// The network belongs to the cluster, which leases addresses before an endpoint is created.
    Cluster,
}

/// Endpoint to be created.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NewEndpoint {
    /// ID of the endpoint. In a cluster network, it is also the ID of the lease on the endpoint's addresses.
    pub id: EndpointId,
    /// Addresses that the cluster has leased to the endpoint. `None` if the network is local to this node.
    pub lease: Option<Addresses>,
}

impl From<EndpointId> for NewEndpoint {
    /// Creates an endpoint for a network that is local to this node, and so needs no address lease from the cluster.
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
    /// Whether these include every IP address that an attachment asks for.
    pub fn satisfies(&self, wanted: &Attachment) -> bool {
        wanted.ipv4.is_none_or(|ip| self.ipv4 == Some(ip))
            && wanted.ipv6.is_none_or(|ip| self.ipv6 == Some(ip))
    }

    /// Returns the IP addresses, IPv4 first.
    pub fn ips(&self) -> impl Iterator<Item = IpAddr> + use<> {
        self.ipv4.map(IpAddr::V4).into_iter().chain(self.ipv6.map(IpAddr::V6))
    }
}
