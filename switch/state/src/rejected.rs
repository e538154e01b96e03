//! Reasons why commands are rejected.
//!
//! Each reason has one variant and a one-line message that states the problem and how to fix it. The variants are stored in the
//! replicated state, so that a retried request gets its original result. Add new variants at the end.

use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use vswitch_proto::address::ReservedRange;
use vswitch_proto::api::ErrorKind;
use vswitch_proto::command::options::{
    BIG_TCP_OPTION, CHECKSUMS_OPTION, FASTPATH_OPTION, GATEWAY_OPTION, ICC_OPTION, IPV6_MTU_MIN,
    ISOLATE_OPTION, MTU_MIN, MTU_OPTION, Mistake, NetworkOption, PARENT_OPTION, PORT_SECURITY_OPTION,
    RATE_OPTION, REMOTES_MAX, ROUTE_OPTION, RouteMistake, SERVERS_OPTION, VXLAN_ID_OPTION,
    VXLAN_INNER_VLAN_OPTION, VXLAN_REMOTE_OPTION, WithParent,
};
use vswitch_proto::command::{Driver, Orchestrator, Rate};
use vswitch_proto::id::{ContainerId, EndpointId, InterfaceName, MacAddr, Name, NetworkId, NodeId, Vni};

use super::docker::POOLS_MAX;
use super::shared::{BINDINGS_MAX, LEASES_MAX, NODES_MAX, VERSION_BYTES_MAX, VOTERS_MAX};
use super::{
    ALIASES_MAX, AUX_ADDRESSES_MAX, CONTAINERS_MAX, ENDPOINTS_MAX, INTERFACES_MAX, NETWORKS_MAX,
    PUBLISHED_MAX,
};

/// Reason why a command was rejected. A rejected command has no effect.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum Rejected {
    #[error("network {} not found: it may have just been removed; see `vswitchctl network ls`", .0.short())]
    UnknownNetwork(NetworkId),
    #[error("no such container: {}: it may have just been removed; see `vswitchctl ps -a`", .0.short())]
    UnknownContainer(ContainerId),
    #[error("network with name {0} already exists: choose another name or remove it first")]
    NetworkNameTaken(Name),
    #[error(
        "the container name {name} is already in use by container {}: remove or rename that container, or choose \
         another name", holder.short()
    )]
    ContainerNameTaken { name: Name, holder: ContainerId },
    #[error("the id {0} already exists: use a different id")]
    IdTaken(String),
    #[error(
        "{given} endpoint ids for {needed} attachments were given, but container {container} needs one id per attachment"
    )]
    EndpointIds { container: Name, needed: usize, given: usize },

    #[error("only one network of driver {} is allowed: use the existing network {existing}", driver_name(*.driver))]
    OneInstance { driver: Driver, existing: Name },
    #[error("driver {} does not support subnets, options, --internal or --ipv6: omit them", driver_name(*.0))]
    DriverTakesNothing(Driver),
    #[error("{}", unsupported_option(.option, *.driver))]
    UnknownOption { option: String, driver: Driver },
    #[error(
        "invalid {MTU_OPTION} {0:?}: give a number of bytes from {MTU_MIN} to 65535, at least {IPV6_MTU_MIN} with --ipv6"
    )]
    InvalidMtu(String),

    #[error("invalid subnet {subnet}: it has host bits set, did you mean {meant}?")]
    SubnetHostBits { subnet: IpNet, meant: IpNet },
    #[error(
        "invalid subnet {0}: the prefix length must be between 8 and 30 for IPv4, or between 16 and 126 for IPv6"
    )]
    SubnetLength(IpNet),
    #[error("invalid subnet {subnet}: {reserved} is {what}; choose another subnet")]
    SubnetReserved { subnet: IpNet, reserved: IpNet, what: ReservedRange },
    #[error("subnet {subnet} overlaps with {other} of network {network}: choose another subnet")]
    SubnetOverlap { subnet: IpNet, other: IpNet, network: Name },
    #[error("subnet {subnet} overlaps with the route {route} of this host: choose another subnet")]
    SubnetRouted { subnet: IpNet, route: IpNet },
    #[error("more than one {} subnet: a network has at most one IPv4 and one IPv6 subnet", family(*.ipv6))]
    TooManySubnets { ipv6: bool },
    #[error("subnet {0} is IPv6: add --ipv6")]
    Ipv6NotEnabled(IpNet),
    #[error("every default {} pool overlaps with a network or a route of this host: give a --subnet", family(*.ipv6))]
    NoFreePool { ipv6: bool },

    #[error("invalid {role} {address}: it is not in the subnet {subnet}")]
    OutsideSubnet { role: String, address: IpAddr, subnet: IpNet },
    #[error("invalid {role} {address}: it is the {what} address of {subnet}; choose another address")]
    NotAHost { role: String, address: IpAddr, what: NotAHost, subnet: IpNet },
    #[error("invalid {role} {address}: it is already used as the {other}; choose another address")]
    ReservedTwice { role: String, address: IpAddr, other: String },
    #[error("invalid ip-range {range}: it has host bits set, did you mean {meant}?")]
    RangeHostBits { range: IpNet, meant: IpNet },
    #[error("invalid ip-range {range}: it is not within the subnet {subnet}")]
    RangeOutside { range: IpNet, subnet: IpNet },

    #[error("network {network} has no {} subnet: omit the address", family(*.ipv6))]
    NoSubnetFor { network: Name, ipv6: bool },
    #[error(
        "address {address} is already in use in network {network} by container {holder}: choose another one"
    )]
    AddressInUse { address: IpAddr, network: Name, holder: Holder },
    #[error("address {address} is reserved in network {network} as {what}: choose another one")]
    AddressReserved { address: IpAddr, network: Name, what: String },
    #[error(
        "no available {} addresses in {range} of network {network}: remove containers or create a larger network",
        family(matches!(.range, IpNet::V6(_)))
    )]
    PoolExhausted { range: IpNet, network: Name },
    #[error("invalid MAC address {0}: it must not be multicast or all zeros")]
    MacNotUnicast(MacAddr),
    #[error("MAC address {mac} is already in use in network {network} by {holder}: choose another one")]
    MacInUse { mac: MacAddr, network: Name, holder: String },

    #[error("container {container} is already connected to network {network}")]
    AlreadyConnected { container: Name, network: Name },
    #[error(
        "container {container} is not connected to network {network}: see `vswitchctl inspect {container}`"
    )]
    NotConnected { container: Name, network: String },
    #[error(
        "container {container} cannot be connected to both {network} and another network: the {} driver cannot be combined \
         with other networks", driver_name(*.driver)
    )]
    Exclusive { container: Name, network: Name, driver: Driver },
    #[error(
        "container {0} cannot be connected to or disconnected from the host network after it is created: recreate the container"
    )]
    HostMode(Name),
    #[error(
        "container {0} is an adopted namespace, which cannot be on the host network: choose another network"
    )]
    AdoptedOnHost(Name),
    #[error("the namespace is already adopted as container {0}: remove that container first")]
    AlreadyAdopted(Name),
    #[error(
        "invalid hostname {0:?}: use at most 63 letters, digits, '-' and '.', not beginning or ending with '-' or '.'"
    )]
    InvalidHostname(String),

    #[error("network {0} is a default network and cannot be removed")]
    Builtin(Name),
    #[error(
        "network {network} is in use by {}: disconnect or remove them first", list(.holders, *.more)
    )]
    NetworkInUse { network: Name, holders: Vec<Holder>, more: usize },
    #[error(
        "network {} of container {container} no longer exists: disconnect the container from that network id, or recreate \
         the container", network.short()
    )]
    NetworkGone { container: Name, network: NetworkId },
    #[error("container {0} is running: stop it first, or use rm -f")]
    ContainerRunning(Name),
    #[error("container {0} is already running")]
    AlreadyRunning(Name),
    #[error("container {0} is not running")]
    NotRunning(Name),

    #[error(
        "the limit of {NETWORKS_MAX} networks is reached: remove a network first; see `vswitchctl network prune`"
    )]
    TooManyNetworks,
    #[error(
        "the limit of {CONTAINERS_MAX} containers is reached: remove a container first; see `vswitchctl ps -a`"
    )]
    TooManyContainers,
    #[error("the limit of {ENDPOINTS_MAX} endpoints is reached: disconnect or remove containers first")]
    TooManyEndpoints,
    #[error("container {0} would be on more than {INTERFACES_MAX} networks: disconnect it from one first")]
    TooManyInterfaces(Name),
    #[error("more than {ALIASES_MAX} aliases for container {0} in one network: give fewer")]
    TooManyAliases(Name),
    #[error("more than {AUX_ADDRESSES_MAX} auxiliary addresses in {0}: give an ip-range instead")]
    TooManyAuxAddresses(IpNet),
    #[error("this switch has run out of port ids, which are never reused: start with a new data directory")]
    PortsExhausted,

    #[error("a command for a network with the driver {} was sent to the wrong log (local or cluster)", driver_name(*.0))]
    DriverElsewhere(Driver),
    #[error("invalid {VXLAN_ID_OPTION} {0:?}: give a number from {first} to {last}", first = Vni::FIRST_OVERLAY, last = Vni::MAX)]
    InvalidVni(String),
    #[error(
        "{VXLAN_ID_OPTION} {vni} is already in use by network {network}: choose another VNI or omit the option"
    )]
    VniInUse { vni: Vni, network: Name },
    #[error(
        "invalid {VXLAN_REMOTE_OPTION} {0:?}: give up to {REMOTES_MAX} IP addresses of tunnel endpoints, separated by commas"
    )]
    InvalidRemotes(String),
    #[error("container {container} has no address lease for the cluster network {}: reserve a lease first", network.short())]
    LeaseMissing { container: Name, network: NetworkId },
    #[error("network {network} is local and does not use address leases: omit the lease")]
    LeaseUnwanted { network: Name },

    #[error("node {} was removed from this cluster: join it again, which gives it a new id", .0.0)]
    Removed(NodeId),
    #[error("node {} is not a member of this cluster: see `vswitchctl node ls`", .0.0)]
    NotAMember(NodeId),
    #[error("the node name {name} is already in use by node {}: choose another one, or remove that node first", holder.0)]
    NodeNameTaken { name: Name, holder: NodeId },
    #[error(
        "the address {address} is already used by node {holder}: choose another address, or remove that node first"
    )]
    NodeAddressTaken { address: SocketAddr, holder: Name },
    #[error(
        "the tunnel endpoint {vtep} is already used by node {holder}: choose another address, or remove that node first"
    )]
    VtepTaken { vtep: IpAddr, holder: Name },
    #[error("invalid node address {0}: give a unicast address and a port other than 0")]
    InvalidNodeAddress(SocketAddr),
    #[error("invalid tunnel endpoint {0}: give a unicast address that is not link-local or IPv4-mapped")]
    InvalidVtep(IpAddr),
    #[error(
        "the tunnel endpoint {vtep} is {}, but the cluster uses {}: all tunnel endpoints must use the \
         same IP version", family(vtep.is_ipv6()), family(vtep.is_ipv4())
    )]
    VtepFamily { vtep: IpAddr },
    #[error("invalid vswitchd version {0:?}: it is longer than {VERSION_BYTES_MAX} bytes")]
    InvalidVersion(String),
    #[error("node {0} is the last voter: promote another node first")]
    LastVoter(Name),
    #[error("the limit of {VOTERS_MAX} voters is reached: demote a voter first")]
    TooManyVoters,
    #[error("the limit of {NODES_MAX} nodes is reached: remove a node first")]
    TooManyNodes,
    #[error("this cluster has run out of node ids, which are never reused: create a new cluster")]
    NodeIdsExhausted,
    #[error(
        "the limit of {LEASES_MAX} endpoints in overlay networks is reached: disconnect or remove containers first"
    )]
    TooManyLeases,
    #[error(
        "container {holder} is already connected to network {network}: disconnect or remove it on that node first"
    )]
    AlreadyLeased { holder: Holder, network: Name },
    #[error("the lease belongs to container {0}: only its own node can release it")]
    LeaseOfAnother(Holder),
    #[error(
        "the request is too old to tell whether it was already applied: check whether it took effect, and retry if it did not"
    )]
    TooLate,

    #[error(
        "network {0} belongs to Docker: use docker network rm, or vswitchctl network rm -f if the Docker Engine that created it no longer exists"
    )]
    NetworkOfDocker(Name),
    #[error(
        "container {container} belongs to {by}: use {} to manage it, or vswitchctl rm -f if the engine that created it no \
         longer exists", .by.command()
    )]
    Owned { container: Name, by: Orchestrator },
    #[error("container {0} is still connected to the network: stop or disconnect the container first")]
    DockerNetworkInUse(Name),
    #[error("there is no address pool {0}: create the network again")]
    UnknownPool(IpNet),
    #[error("subnet {subnet} overlaps with the address pool {other}: choose another subnet")]
    PoolOverlap { subnet: IpNet, other: IpNet },
    #[error("address {address} of the pool {subnet} is already in use: choose another one")]
    PoolAddressInUse { address: IpAddr, subnet: IpNet },
    #[error("no available addresses in {0}: remove containers or create a larger network")]
    AddressesExhausted(IpNet),
    #[error("the limit of {POOLS_MAX} address pools is reached: remove a network first")]
    TooManyPools,
    #[error("the cluster has no lease for endpoint {}: it was released", .0.short())]
    UnknownLease(EndpointId),

    #[error(
        "the cluster's certificate authority is already being rotated: `vswitchctl cluster health` shows which nodes still \
         need a new certificate"
    )]
    AuthorityRotates,
    #[error("the new CA certificate is empty, too large, or identical to the current one")]
    InvalidAuthority,
    #[error("no certificate authority rotation is in progress")]
    NoFormerAuthority,

    #[error(
        "MAC address {mac} already has the address {address} from the pool {subnet}: choose another MAC address"
    )]
    PoolMacInUse { mac: MacAddr, address: IpAddr, subnet: IpNet },
    #[error(
        "network {network} is used by the Docker network {docker} on node {node}{}: run `docker network rm {docker}` on \
         that node first, or `vswitchctl network rm -f {network}` if its Docker Engine no longer exists", and_more(*.more)
    )]
    NetworkBound { network: Name, docker: String, node: Name, more: usize },
    #[error(
        "the limit of {BINDINGS_MAX} Docker networks in this cluster is reached: remove some with `docker network rm`"
    )]
    TooManyBindings,
    #[error(
        "the address pool {subnet} already exists with the range {range}: use the same --ip-range, or choose another subnet"
    )]
    PoolRange { subnet: IpNet, range: IpNet },
    #[error("invalid {PORT_SECURITY_OPTION} {0:?}: give 'registered' (the default), 'strict' or 'off'")]
    InvalidPortSecurity(String),
    #[error("invalid {SERVERS_OPTION} {0:?}: give 'dhcp', 'router' or 'dhcp,router'")]
    InvalidServers(String),
    #[error("invalid {VXLAN_INNER_VLAN_OPTION} {0:?}: give 'true' or 'false'")]
    InvalidInnerVlan(String),

    #[error("container {0} already has that name: choose a different name")]
    SameName(Name),
    #[error(
        "container {0} is not run by vswitch, so its restart policy and resource limits cannot be changed"
    )]
    NotOurs(Name),
    #[error("container {0} was not adopted, so its network namespace cannot be replaced")]
    NotAdopted(Name),
    #[error("container {0} is removed when it exits (--rm), so it cannot have a restart policy")]
    RestartOfAutoRemoved(Name),
    #[error(
        "the network of {0} cannot be shared: choose a container that was created by `vswitchctl run` and has its own \
         network namespace"
    )]
    NetworkNotShared(Name),
    #[error("container {0} shares the network of another container: connect that container instead")]
    SharesNetwork(Name),

    #[error(
        "network {network} of container {container} no longer exists: run `vswitchctl network disconnect {network} \
         {container}`, or recreate the container"
    )]
    NetworkLost { container: Name, network: Name },

    #[error(
        "the cluster cannot be upgraded to protocol level {level}, which is not supported by {}: upgrade or remove each \
         listed node", outdated_nodes(.nodes, *.more)
    )]
    LevelUnread { level: u8, nodes: Vec<OutdatedNode>, more: usize },
    #[error(
        "node {name} runs vswitchd {version}, which does not support the cluster's protocol level {level}: upgrade vswitchd \
         on that node"
    )]
    NodeOfOtherLevel { name: Name, version: String, level: u8 },

    #[error(
        "port {port} is published by container {holder}: choose another port, or stop or remove that container"
    )]
    PortPublished { port: u16, holder: Holder },
    #[error(
        "container {0} would have more than {PUBLISHED_MAX} published ports (a port on all addresses counts twice, for IPv4 and \
         IPv6): publish fewer"
    )]
    TooManyPorts(Name),
    #[error("invalid {option} {value:?}: {}", option_advice(.option, .mistake))]
    InvalidOption { option: String, value: String, mistake: Mistake },
    #[error("container {container} already has an interface {interface}: choose another name")]
    InterfaceNameTaken { container: Name, interface: InterfaceName },
    #[error("invalid {FASTPATH_OPTION} {0:?}: give 'on' (the default) or 'off'")]
    InvalidFastPath(String),
    #[error("invalid {GATEWAY_OPTION} {0:?}: give 'auto' or 'sockets'")]
    InvalidGatewayMode(String),
    #[error("invalid {BIG_TCP_OPTION} {0:?}: give 'on' or 'off' (the default)")]
    InvalidBigTcp(String),
    #[error("invalid {CHECKSUMS_OPTION} {0:?}: give 'on' or 'off' (the default)")]
    InvalidChecksums(String),
    #[error("invalid {RATE_OPTION} {0:?}: {mistake}", mistake = rate_mistake(.0))]
    InvalidRate(String),
    #[error("invalid {ROUTE_OPTION} {value:?}: {mistake}")]
    InvalidRoute { value: String, mistake: RouteMistake },
    #[error("invalid {ISOLATE_OPTION} {0:?}: give 'on' or 'off' (the default)")]
    InvalidIsolate(String),
    #[error("invalid {ICC_OPTION} {0:?}: give 'true' (the default) or 'false'")]
    InvalidIcc(String),
    #[error("container {0} has no vswitch interface, so its traffic cannot be limited")]
    NothingToLimit(Name),
    #[error(
        "vswitch did not create the interface of container {container} in network {network}, so it cannot change that interface"
    )]
    NoOwnInterface { container: Name, network: String },
    #[error("a network without addresses has no subnets: omit --subnet and --ipv6")]
    WithoutAddresses,
    #[error(
        "the option {0} has no effect in this kind of network, which has no addresses and no gateway: omit the option"
    )]
    NeedsAddresses(String),
    #[error(
        "network {network} is a wire, and both of its ends are in use ({}): disconnect one of them first, or create a \
         network with --ipam-driver null to connect more containers", list(.ends, 0)
    )]
    WireTaken { network: Name, ends: Vec<Holder> },
    #[error(
        "{container} is a virtual machine, and vswitch cannot give it a socket in network {network}: choose a bridge or \
         overlay network"
    )]
    NoSocket { container: Name, network: Name },
    #[error(
        "node {node} keeps this address of network {network} as a spare, and has not released it: bring that node back, or choose \
         another address"
    )]
    SpareAddress { network: Name, node: Name },
    #[error("node {0} is behind NAT, so it cannot be a voter: choose a node that the others can connect to")]
    BehindNat(Name),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutdatedNode {
    pub name: Name,
    pub version: String,
    pub newest: u8,
}

/// Container that holds a resource which a command needs.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Holder {
    pub container: Name,
    /// Name of the container's node. Set only for cluster networks.
    pub node: Option<Name>,
}

impl std::fmt::Display for Holder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.node {
            None => write!(f, "{}", self.container),
            Some(node) => write!(f, "{} on node {node}", self.container),
        }
    }
}

/// Special address inside a subnet that cannot be assigned to an interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum NotAHost {
    Network,
    Broadcast,
    /// Subnet-router anycast address (RFC 4291 section 2.6.1).
    RouterAnycast,
}

impl std::fmt::Display for NotAHost {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            NotAHost::Network => "network",
            NotAHost::Broadcast => "broadcast",
            NotAHost::RouterAnycast => "subnet-router anycast",
        })
    }
}

impl Rejected {
    /// Returns the kind of error. Anything other than a missing object or an invalid request is a conflict.
    pub fn kind(&self) -> ErrorKind {
        use Rejected::*;
        match self {
            UnknownNetwork(_)
            | UnknownContainer(_)
            | UnknownPool(_)
            | UnknownLease(_)
            | NetworkGone { .. }
            | NetworkLost { .. }
            | NotAMember(_) => ErrorKind::NotFound,
            EndpointIds { .. }
            | DriverTakesNothing(_)
            | UnknownOption { .. }
            | InvalidMtu(_)
            | InvalidVni(_)
            | InvalidRemotes(_)
            | InvalidPortSecurity(_)
            | InvalidServers(_)
            | InvalidInnerVlan(_)
            | InvalidFastPath(_)
            | InvalidBigTcp(_)
            | InvalidGatewayMode(_)
            | InvalidChecksums(_)
            | InvalidRate(_)
            | InvalidRoute { .. }
            | InvalidIsolate(_)
            | InvalidIcc(_)
            | InvalidOption { .. }
            | DriverElsewhere(_)
            | LeaseMissing { .. }
            | LeaseUnwanted { .. }
            | InvalidNodeAddress(_)
            | InvalidVtep(_)
            | VtepFamily { .. }
            | InvalidVersion(_)
            | SubnetHostBits { .. }
            | SubnetLength(_)
            | SubnetReserved { .. }
            | TooManySubnets { .. }
            | Ipv6NotEnabled(_)
            | OutsideSubnet { .. }
            | NotAHost { .. }
            | ReservedTwice { .. }
            | RangeHostBits { .. }
            | RangeOutside { .. }
            | NoSubnetFor { .. }
            | MacNotUnicast(_)
            | AdoptedOnHost(_)
            | NoSocket { .. }
            | InvalidHostname(_)
            | NotOurs(_)
            | NotAdopted(_)
            | NetworkNotShared(_)
            | SharesNetwork(_)
            | WithoutAddresses
            | NeedsAddresses(_)
            | TooManyAliases(_)
            | TooManyAuxAddresses(_) => ErrorKind::Invalid,
            _ => ErrorKind::Conflict,
        }
    }
}

/// Returns the name of a driver as Docker writes it.
pub(super) fn driver_name(driver: Driver) -> &'static str {
    match driver {
        Driver::Bridge => "bridge",
        Driver::None => "null",
        Driver::Host => "host",
        Driver::Overlay => "overlay",
    }
}

/// Returns the message for an option that a driver does not accept.
fn unsupported_option(name: &str, driver: Driver) -> String {
    let accepted = NetworkOption::listed().filter(|option| option.supports(driver));
    let names: Vec<&str> = accepted.map(|option| option.name).collect();
    let valid = format!("valid options are {}", names.join(", "));

    let Some(option) = NetworkOption::named(name) else {
        return match vswitch_proto::spelling::nearest(name, names.iter().copied()) {
            Some(meant) => format!("unknown driver option {name:?}: did you mean {meant}?"),
            None => format!("unknown driver option {name:?}: {valid}; use --label for custom metadata"),
        };
    };

    let advice = if option.only == Some(Driver::Overlay) && driver != Driver::Overlay {
        "it needs -d overlay"
    } else if option.with_parent == WithParent::Only && name != PARENT_OPTION {
        "it needs -o parent=INTERFACE"
    } else {
        &valid
    };
    format!("driver {} does not support the option {name:?}: {advice}", driver_name(driver))
}

fn option_advice(name: &str, mistake: &Mistake) -> String {
    if *mistake == Mistake::Malformed
        && let Some(option) = NetworkOption::named(name)
    {
        return format!("give a value such as '{}'", option.values.join("' or '"));
    }
    mistake.to_string()
}

fn rate_mistake(value: &str) -> String {
    match value.parse::<Rate>() {
        Ok(_) => String::new(),
        Err(mistake) => mistake.to_string(),
    }
}

fn family(ipv6: bool) -> &'static str {
    if ipv6 { "IPv6" } else { "IPv4" }
}

fn list(holders: &[Holder], more: usize) -> String {
    let mut text = holders.iter().map(Holder::to_string).collect::<Vec<_>>().join(", ");
    text.push_str(&and_more(more));
    text
}

fn outdated_nodes(nodes: &[OutdatedNode], more: usize) -> String {
    let node = |node: &OutdatedNode| {
        format!("{} (vswitchd {}, up to level {})", node.name, node.version, node.newest)
    };
    nodes.iter().map(node).collect::<Vec<_>>().join(", ") + &and_more(more)
}

fn and_more(more: usize) -> String {
    if more > 0 { format!(" and {more} more") } else { String::new() }
}
