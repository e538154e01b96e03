//! The table of network options, from which the manual's reference page is generated.

use vswitch_proto::command::{
    CHECKSUMS_OPTION, Driver, GATEWAY_OPTION, ISOLATE_OPTION, NetworkKind, RATE_OPTION, ROUTE_OPTION,
};

use crate::egress::{EGRESS_ALLOW_OPTION, EGRESS_DENY_OPTION, EGRESS_LOOPBACK_OPTION, EGRESS_OPTION};
use crate::{
    BIG_TCP_OPTION, FASTPATH_OPTION, MTU_OPTION, PORT_SECURITY_OPTION, SERVERS_OPTION, VXLAN_ID_OPTION,
    VXLAN_INNER_VLAN_OPTION, VXLAN_REMOTE_OPTION,
};
use NetworkKind::{Unaddressed, Wire};

/// An option that users can set with `network create -o`.
#[derive(Debug, Clone, Copy)]
pub struct NetworkOption {
    pub name: &'static str,
    /// All valid values, or examples if there are too many to list.
    pub values: &'static [&'static str],
    /// The only driver that accepts the option, or `None` if all drivers do.
    pub only: Option<Driver>,
    /// The kinds of network that accept this option even though they have no IP addresses, such as wires.
    pub also_in: &'static [NetworkKind],
    pub help: &'static str,
}

impl NetworkOption {
    const fn new(name: &'static str, values: &'static [&'static str], help: &'static str) -> NetworkOption {
        NetworkOption { name, values, only: None, also_in: &[], help }
    }

    const fn only(self, driver: Driver) -> NetworkOption {
        NetworkOption { only: Some(driver), ..self }
    }

    const fn also_in(self, also_in: &'static [NetworkKind]) -> NetworkOption {
        NetworkOption { also_in, ..self }
    }
}

/// All documented network options.
pub const OPTIONS: &[NetworkOption] = &[
    NetworkOption::new(
        MTU_OPTION,
        &["1400"],
        "MTU of the containers' interfaces. Bridge networks default to `vswitchd --mtu`. Overlay networks default to the MTU between \
         the hosts minus 50 bytes (70 over IPv6), and minus 8 more if the network has no addresses.",
    )
    .also_in(&[Unaddressed, Wire]),
    NetworkOption::new(
        PORT_SECURITY_OPTION,
        &["registered", "strict", "off"],
        "Source addresses that a container may use. `registered` (default) allows any address that is not assigned to another \
         container, `strict` allows only the container's own addresses, and `off` allows all.",
    )
    .also_in(&[Unaddressed]),
    NetworkOption::new(
        SERVERS_OPTION,
        &["router", "dhcp", "router,dhcp"],
        "Lets containers act as IPv6 routers (sending router advertisements and redirects) or as DHCP servers.",
    ),
    NetworkOption::new(
        EGRESS_OPTION,
        &["on", "off"],
        "`off` blocks all outbound traffic, including traffic to the host. `--internal` implies `off` and also omits the default \
         route. Default: `on`.",
    ),
    NetworkOption::new(
        EGRESS_ALLOW_OPTION,
        &["192.0.2.1,10.0.0.0/8"],
        "Comma-separated addresses and prefixes. If set, containers can reach only these external destinations.",
    ),
    NetworkOption::new(
        EGRESS_DENY_OPTION,
        &["10.0.0.0/8"],
        "Comma-separated addresses and prefixes that containers cannot reach. Takes precedence over the allow list.",
    ),
    NetworkOption::new(
        EGRESS_LOOPBACK_OPTION,
        &["on", "off"],
        "`on` lets containers reach services on the host's loopback interface at the gateway's address. Default: `off`.",
    ),
    NetworkOption::new(
        FASTPATH_OPTION,
        &["on", "off"],
        "`off` disables the eBPF fast path, so that `vswitchd` forwards every frame in userspace. Default: `on`.",
    )
    .also_in(&[Wire]),
    NetworkOption::new(
        CHECKSUMS_OPTION,
        &["on", "off"],
        "`on` delivers frames with complete checksums and no larger than the MTU, for programs that read raw frames. Default: `off`.",
    )
    .also_in(&[Unaddressed, Wire]),
    NetworkOption::new(RATE_OPTION, &["100mbit"], "Rate limit for each container, applied separately in each direction.")
        .also_in(&[Unaddressed, Wire]),
    NetworkOption::new(
        ROUTE_OPTION,
        &["10.9.0.0/16=10.1.0.7"],
        "Up to 64 comma-separated routes of the form `PREFIX=GATEWAY` that are added to each container.",
    ),
    NetworkOption::new(
        ISOLATE_OPTION,
        &["on", "off"],
        "`on` blocks direct traffic between containers. They can still reach the gateway, external hosts and published ports. \
         `com.docker.network.bridge.enable_icc=false` has the same effect. Default: `off`.",
    ),
    NetworkOption::new(
        GATEWAY_OPTION,
        &["auto", "sockets"],
        "`auto` offloads external connections to the kernel where possible, and `sockets` proxies all of them through host sockets. \
         Defaults to `vswitchd --gateway`.",
    ),
    NetworkOption::new(BIG_TCP_OPTION, &["on", "off"], "`on` enables BIG TCP, with frames of up to 192 KiB. Default: `off`.")
        .only(Driver::Bridge),
    NetworkOption::new(
        VXLAN_ID_OPTION,
        &["4096", "16777215"],
        "VXLAN network identifier (VNI), from 4096 to 16777215. Defaults to the next free VNI.",
    )
    .only(Driver::Overlay)
    .also_in(&[Unaddressed, Wire]),
    NetworkOption::new(
        VXLAN_REMOTE_OPTION,
        &["192.0.2.7"],
        "Up to 64 comma-separated addresses of VXLAN endpoints outside the cluster, such as Open vSwitch or a Linux VXLAN device.",
    )
    .only(Driver::Overlay)
    .also_in(&[Unaddressed]),
    NetworkOption::new(
        VXLAN_INNER_VLAN_OPTION,
        &["true", "false"],
        "`true` allows VLAN-tagged frames to and from the endpoints in `vxlan.remote` (RFC 7348, section 6.1). Default: `false`.",
    )
    .only(Driver::Overlay)
    .also_in(&[Unaddressed]),
];

/// Returns the names of the options that a driver accepts, separated by commas.
pub(crate) fn names(driver: Driver) -> String {
    let accepted = OPTIONS.iter().filter(|option| option.only.is_none_or(|only| only == driver));
    accepted.map(|option| option.name).collect::<Vec<_>>().join(", ")
}
