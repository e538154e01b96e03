//! The table of network options. Validation, protocol levels and the manual's reference page all follow from it.
//!
//! Commands and snapshots store options as text, which [`OptionValues::parse`] converts once for each network. Every version must
//! accept the same values and give them the same meaning, because all nodes apply the same log. To add an option, add an entry
//! with a new [protocol level](crate::stored). Do not change what an existing entry accepts.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use core::net::IpAddr;

use ipnet::IpNet;

use super::NetworkKind::{self, Unaddressed, Wire};
use super::{Driver, Rate};
use crate::id::{InterfaceName, Name, Vni};
use crate::security::{PortSecurity, Servers};
use crate::wire::encapsulation::Encapsulation;
use WithParent::{Either, Never, Only};

mod parse;
pub mod permissions;

pub use parse::{
    IPV6_MTU_MIN, MTU_MIN, Mistake, PREFIXES_MAX, REMOTES_MAX, ROUTES_MAX, RouteMistake, prefix, routes,
};

/// Network label: `off` disables checksum offload on the network's interfaces, as containerlab does on links. It is a label
/// rather than an option so that older versions can ignore it.
pub const CHECKSUM_OFFLOAD_LABEL: &str = "vswitch.checksum-offload";

/// An entry of the table of network options.
#[derive(Debug, Clone, Copy)]
pub struct NetworkOption {
    pub name: &'static str,
    pub help: &'static str,
    /// The protocol level that introduced the option. Older versions reject it as unknown.
    pub level: u8,
    /// All valid values, or examples if there are too many to list. An option without any is not listed for users.
    pub values: &'static [&'static str],
    /// The only driver that accepts the option, or `None` if all drivers do.
    pub only: Option<Driver>,
    /// The kinds of network that accept this option even though they have no IP addresses, such as wires.
    pub also_in: &'static [NetworkKind],
    /// Whether a network with a parent interface accepts the option.
    pub with_parent: WithParent,
    /// Whether the daemon sets the option for its own use. Users cannot set such an option.
    pub is_reserved: bool,
    /// Additional condition for the value in a new network, given whether that network has IPv6. It does not apply to stored
    /// values.
    allows: fn(&str, bool) -> bool,
    /// Parses a value into the option's field.
    set: fn(&mut OptionValues, &str) -> Result<(), Mistake>,
}

/// How an option relates to networks that have a parent interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WithParent {
    Either,
    /// The option does not work with a parent, because vswitch is not the LAN's gateway and does not see all of its frames.
    Never,
    /// The option exists only together with [`LAN_OPTION`].
    Only,
}

/// Defaults for the properties that a table entry omits.
const DEFAULTS: NetworkOption = NetworkOption {
    name: "",
    help: "",
    level: 0,
    values: &[],
    only: None,
    also_in: &[],
    with_parent: Either,
    is_reserved: false,
    allows: |_, _| true,
    set: |_, _| Ok(()),
};

/// Declares a constant, a field of [`OptionValues`] and an element of [`OPTIONS`] for each option. The doc comment is the help
/// text, and the properties after `parse` are fields of [`NetworkOption`].
macro_rules! network_options {
    ($(
        $(#[doc = $help:literal])+
        $constant:ident = $name:literal => $field:ident: $type:ty = $default:expr,
        level: $level:literal, parse: $parse:expr $(, $property:ident: $value:expr)*;
    )+) => {
        $($(#[doc = $help])+ pub const $constant: &str = $name;)+

        /// The parsed options of a network. An option that is not set has its default value.
        #[derive(Debug, Clone, PartialEq, Eq)]
        pub struct OptionValues {
            $($(#[doc = $help])+ pub $field: $type,)+
        }

        impl Default for OptionValues {
            fn default() -> OptionValues {
                OptionValues { $($field: $default,)+ }
            }
        }

        /// All network options, in the order in which they are listed for users.
        pub const OPTIONS: &[NetworkOption] = &[$(NetworkOption {
            name: $name,
            help: concat!($($help),+).trim_ascii_start(),
            level: $level,
            set: |values, text| {
                values.$field = $parse(text)?;
                Ok(())
            },
            $($property: $value,)*
            ..DEFAULTS
        }),+];
    };
}

network_options! {
    /// MTU of the containers' interfaces. Bridge networks default to `vswitchd --mtu`. Overlay networks default to the MTU
    /// between the hosts minus 50 bytes (70 over IPv6), minus 32 more if the network is encrypted, and minus 8 more if it has no
    /// addresses.
    MTU_OPTION = "com.docker.network.driver.mtu" => mtu: Option<u32> = None,
        level: 6, parse: parse::some, values: &["1400"], also_in: &[Unaddressed, Wire], allows: parse::is_mtu;
    /// Source addresses that a container may use. `registered` (default) allows any address that is not assigned to another
    /// container, and `strict` allows only the container's own addresses. `off` allows any address except the gateway's MAC
    /// address, and on a LAN except the addresses of the router and the hosts.
    PORT_SECURITY_OPTION = "vswitch.port-security" => port_security: PortSecurity = PortSecurity::Registered,
        level: 6, parse: parse::port_security, values: &["registered", "strict", "off"], also_in: &[Unaddressed];
    /// Lets containers act as IPv6 routers (sending router advertisements and redirects) or as DHCP servers.
    SERVERS_OPTION = "vswitch.servers" => servers: Servers = Servers::default(),
        level: 6, parse: parse::servers, values: &["router", "dhcp", "router,dhcp"];
    /// `off` blocks all outbound traffic, including traffic to the host. `--internal` implies `off` and also omits the default
    /// route. Default: `on`.
    EGRESS_OPTION = "vswitch.egress" => egress: bool = true,
        level: 6, parse: parse::on_off, values: &["on", "off"], with_parent: Never;
    /// Comma-separated addresses and prefixes. If set, containers can reach only these external destinations.
    EGRESS_ALLOW_OPTION = "vswitch.egress.allow" => egress_allow: Vec<IpNet> = Vec::new(),
        level: 6, parse: parse::prefixes, values: &["192.0.2.1,10.0.0.0/8"], with_parent: Never;
    /// Comma-separated addresses and prefixes that containers cannot reach. Takes precedence over the allow list.
    EGRESS_DENY_OPTION = "vswitch.egress.deny" => egress_deny: Vec<IpNet> = Vec::new(),
        level: 6, parse: parse::prefixes, values: &["10.0.0.0/8"], with_parent: Never;
    /// `on` lets containers reach services on the host's loopback interface at the gateway's address. Default: `off`.
    EGRESS_LOOPBACK_OPTION = "vswitch.egress.loopback" => egress_loopback: bool = false,
        level: 6, parse: parse::on_off, values: &["on", "off"], with_parent: Never;
    /// `off` disables the fast path in the kernel, so that `vswitchd` forwards every frame in userspace. Default: `on`.
    FASTPATH_OPTION = "vswitch.fastpath" => fast_path: bool = true,
        level: 6, parse: parse::on_off, values: &["on", "off"], also_in: &[Wire];
    /// `on` delivers frames with complete checksums and no larger than the MTU, for programs that read raw frames.
    /// Default: `off`.
    CHECKSUMS_OPTION = "vswitch.checksums" => checksums: bool = false,
        level: 8, parse: parse::on_off, values: &["on", "off"], also_in: &[Unaddressed, Wire];
    /// Rate limit for each container, applied separately in each direction.
    RATE_OPTION = "vswitch.rate" => rate: Option<Rate> = None,
        level: 9, parse: parse::some, values: &["100mbit"], also_in: &[Unaddressed, Wire];
    /// Up to 64 comma-separated routes of the form `PREFIX=GATEWAY` that are added to each container.
    ROUTE_OPTION = "vswitch.route" => routes: Vec<(IpNet, IpAddr)> = Vec::new(),
        level: 9, parse: parse::routes, values: &["10.9.0.0/16=10.1.0.7"];
    /// `on` blocks direct traffic between containers. They can still reach the gateway, external hosts and published ports.
    /// `com.docker.network.bridge.enable_icc=false` has the same effect. Default: `off`.
    ISOLATE_OPTION = "vswitch.isolate" => isolate: bool = false,
        level: 9, parse: parse::on_off, values: &["on", "off"], with_parent: Never;
    /// Docker's bridge option for inter-container communication. `false` is equivalent to `vswitch.isolate=on`.
    ICC_OPTION = "com.docker.network.bridge.enable_icc" => icc: bool = true,
        level: 9, parse: parse::docker_boolean, with_parent: Never;
    /// `auto` offloads external connections to the kernel where possible, and `sockets` proxies all of them through host
    /// sockets. Defaults to `vswitchd --gateway`.
    GATEWAY_OPTION = "vswitch.gateway" => gateway_offload: Option<bool> = None,
        level: 10, parse: |value| Ok::<_, Mistake>(Some(value == "auto")), values: &["auto", "sockets"],
        allows: |value, _| matches!(value, "auto" | "sockets"), with_parent: Never;
    /// `on` enables BIG TCP, with frames of up to 192 KiB. Default: `off`.
    BIG_TCP_OPTION = "vswitch.big-tcp" => big_tcp: bool = false,
        level: 6, parse: parse::on_off, values: &["on", "off"], only: Some(Driver::Bridge), with_parent: Never;
    /// `true`, or no value, encrypts and authenticates the network's traffic between hosts. Default: `true` if a node has a
    /// public address when the network is created, and otherwise `false`.
    ENCRYPTED_OPTION = "encrypted" => encrypted: bool = false,
        level: 12, parse: parse::flag, values: &["true", "false"], only: Some(Driver::Overlay), also_in: &[Unaddressed, Wire];
    /// VXLAN network identifier (VNI), from 4096 to 16777215. Defaults to the next free VNI.
    VXLAN_ID_OPTION = "vxlan.id" => vni: Option<Vni> = None,
        level: 6, parse: parse::overlay_vni, values: &["4096", "16777215"], only: Some(Driver::Overlay),
        also_in: &[Unaddressed, Wire];
    /// Up to 64 comma-separated addresses of VXLAN endpoints outside the cluster, such as Open vSwitch or a Linux VXLAN device.
    VXLAN_REMOTE_OPTION = "vxlan.remote" => static_vteps: Vec<IpAddr> = Vec::new(),
        level: 6, parse: parse::remotes, values: &["192.0.2.7"], only: Some(Driver::Overlay), also_in: &[Unaddressed],
        with_parent: Never;
    /// `true` allows VLAN-tagged frames to and from the endpoints in `vxlan.remote` (RFC 7348, section 6.1). Default: `false`.
    VXLAN_INNER_VLAN_OPTION = "vxlan.inner-vlan" => inner_vlan: bool = false,
        level: 6, parse: parse::from_str, values: &["true", "false"], only: Some(Driver::Overlay), also_in: &[Unaddressed];
    /// The host interface that connects the network to a LAN. `eth0.42` is VLAN 42 on `eth0`, whether or not an interface with
    /// that name exists.
    PARENT_OPTION = "parent" => parent: Option<InterfaceName> = None,
        level: 13, parse: parse::some, values: &["eth0", "eth0.42"], also_in: &[Unaddressed, Wire], with_parent: Only;
    /// The node whose `parent` interface connects an overlay network to a LAN. It is always the node that creates the network.
    PARENT_NODE_OPTION = "vswitch.parent.node" => parent_node: Option<Name> = None,
        level: 13, parse: parse::some, values: &["node1"], only: Some(Driver::Overlay), also_in: &[Unaddressed],
        with_parent: Only;
    /// `on` gets the containers' IPv4 addresses from the DHCP server of the `parent` interface's LAN. Defaults to `on` if the
    /// network is created without an IPv4 subnet.
    DHCP_OPTION = "vswitch.dhcp" => dhcp: bool = false,
        level: 13, parse: parse::on_off, values: &["on", "off"], with_parent: Only;
    /// `on` makes a wire exchange frames with its `parent` interface through AF_XDP, which is faster if the other end is a virtual
    /// machine or a DPDK program. Only for wires. Default: `off`.
    AF_XDP_OPTION = "vswitch.af-xdp" => af_xdp: bool = false,
        level: 14, parse: parse::on_off, values: &["on", "off"], only: Some(Driver::Bridge), also_in: &[Wire], with_parent: Only;
    /// Docker's option for the macvlan mode. Only `bridge` is supported.
    MACVLAN_MODE_OPTION = "macvlan_mode" => macvlan_mode: bool = false,
        level: 13, parse: |_| Ok::<_, Mistake>(false), values: &["bridge"], also_in: &[Unaddressed], with_parent: Only,
        allows: |value, _| value == "bridge";

    /// Marks a network that has a parent interface. An old log may hold a rejected command with the option `parent`. That command
    /// lacks this mark, so it is rejected again when the log is replayed.
    LAN_OPTION = "vswitch.lan" => lan: bool = false,
        level: 13, parse: parse::present, is_reserved: true, also_in: &[Unaddressed, Wire];
    /// The configuration of a network created with `--config-only`, as JSON. Containers cannot be connected to such a network.
    CONFIG_ONLY_OPTION = "vswitch.config-only" => config_only: Option<String> = None,
        level: 6, parse: parse::some, is_reserved: true, only: Some(Driver::None);
    /// Name of the configuration-only network given with `--config-from`.
    CONFIG_FROM_OPTION = "vswitch.config-from" => config_from: Option<String> = None,
        level: 6, parse: parse::some, is_reserved: true, only: Some(Driver::Bridge), also_in: &[Unaddressed, Wire];
    /// Whether the network was created with `--attachable`.
    ATTACHABLE_OPTION = "vswitch.attachable" => attachable: bool = false,
        level: 6, parse: parse::present, is_reserved: true, only: Some(Driver::Bridge), also_in: &[Unaddressed, Wire];
    /// Name of the third-party network driver that creates the network's interfaces and validates its options.
    EXTERNAL_DRIVER_OPTION = "vswitch.external-driver" => external_driver: Option<String> = None,
        level: 6, parse: parse::some, is_reserved: true;
    /// The third-party IPAM driver that assigns the network's addresses, and the pools that it returned, as JSON.
    EXTERNAL_IPAM_OPTION = "vswitch.external-ipam" => external_ipam: Option<String> = None,
        level: 6, parse: parse::some, is_reserved: true, only: Some(Driver::Bridge);
}

impl NetworkOption {
    pub fn named(name: &str) -> Option<&'static NetworkOption> {
        OPTIONS.iter().find(|option| option.name == name)
    }

    /// Returns the options that are documented for users.
    pub fn listed() -> impl Iterator<Item = &'static NetworkOption> {
        OPTIONS.iter().filter(|option| !option.values.is_empty())
    }

    /// Returns the table entries for a network's options, each with its value. In a network of a third-party driver, a name
    /// without a dot, such as `parent`, is that driver's option and means nothing to vswitch.
    pub(crate) fn used_in(text: &BTreeMap<String, String>) -> impl Iterator<Item = (&NetworkOption, &str)> {
        let is_external = text.contains_key(EXTERNAL_DRIVER_OPTION);
        let own = text.iter().filter(move |(name, _)| !is_external || name.contains('.'));
        let known = own.filter_map(|(name, value)| Some((NetworkOption::named(name)?, value.as_str())));
        known.filter(|(option, _)| option.exists_among(text))
    }

    /// Whether this option has a meaning in a network with the options `text`.
    pub fn exists_among(&self, text: &BTreeMap<String, String>) -> bool {
        self.with_parent != Only || text.contains_key(LAN_OPTION)
    }

    pub fn supports(&self, driver: Driver) -> bool {
        self.only.is_none_or(|only| only == driver)
    }

    /// Validates a value for a new network, and parses it into `values`.
    pub fn check(&self, value: &str, ipv6: bool, values: &mut OptionValues) -> Result<(), Mistake> {
        if (self.allows)(value, ipv6) { (self.set)(values, value) } else { Err(Mistake::Malformed) }
    }
}

impl OptionValues {
    /// Parses the stored options of a network. Unknown options and values that do not parse are ignored, because the options of a
    /// third-party driver are stored without validation.
    pub fn parse(text: &BTreeMap<String, String>) -> OptionValues {
        let mut values = OptionValues::default();
        NetworkOption::used_in(text).for_each(|(option, value)| _ = (option.set)(&mut values, value));
        values
    }

    /// Returns the encapsulation of an overlay network with these options.
    pub fn encapsulation(&self) -> Encapsulation {
        if self.encrypted { Encapsulation::Encrypted } else { Encapsulation::Vxlan }
    }
}

/// Whether the options of an overlay network leave it to vswitch to decide on the encryption of its tunnels.
pub fn leaves_encryption_open(text: &BTreeMap<String, String>) -> bool {
    // The frames of a macvlan network cross the LAN instead of a tunnel.
    let is_macvlan = text.contains_key(LAN_OPTION) && !text.contains_key(PARENT_NODE_OPTION);
    !is_macvlan && !text.contains_key(ENCRYPTED_OPTION) && !text.contains_key(VXLAN_REMOTE_OPTION)
}

/// Whether an option is reserved for internal use rather than set by the user.
pub fn is_reserved(name: &str) -> bool {
    NetworkOption::named(name).is_some_and(|option| option.is_reserved)
}
