//! Parsers for the values of network options.

use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;
use core::net::IpAddr;
use core::str::FromStr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::address::{self, ReservedRange};
use crate::id::Vni;
use crate::security::{PortSecurity, Servers};

/// Minimum MTU for IPv4 (RFC 791 section 3.2).
pub const MTU_MIN: u32 = 68;
/// Minimum MTU for IPv6 (RFC 8200 section 5).
pub const IPV6_MTU_MIN: u32 = 1280;
/// Maximum number of prefixes in an allow or deny list.
pub const PREFIXES_MAX: usize = 256;
/// Maximum number of static routes per network.
pub const ROUTES_MAX: usize = 64;
/// Maximum number of static tunnel endpoints per overlay network.
pub const REMOTES_MAX: usize = 64;

/// Reason why the value of an option is invalid. It is stored in the replicated state, so add new variants at the end.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum Mistake {
    #[error("give 'on' or 'off'")]
    NotASwitch,
    #[error("{0:?} is neither an address nor a prefix, such as 192.0.2.1 or 10.0.0.0/8")]
    NotAPrefix(String),
    #[error("{prefix} has host bits set, did you mean {meant}?")]
    HostBits { prefix: IpNet, meant: IpNet },
    #[error("give at most {PREFIXES_MAX} prefixes")]
    TooMany,
    #[error(
        "containers can never reach {0}; to reach services on the host's loopback interface, set vswitch.egress.loopback=on"
    )]
    Unreachable(IpNet),
    /// The value does not have the expected form. The error message suggests the values in the option's table entry.
    #[error("the value is not valid")]
    Malformed,
    #[error(transparent)]
    Route(#[from] RouteMistake),
    #[error("the endpoints in vxlan.remote cannot decrypt the traffic; omit one of the two options")]
    EncryptedWithRemotes,
    #[error(
        "a network with a parent interface is part of the LAN, which vswitch does not route or filter; omit the option"
    )]
    WithParent,
    #[error("a node can connect only its own interfaces to a network; create the network on that node")]
    OtherNode,
}

/// Reason why the value of `vswitch.route` is invalid. It is stored like [`Mistake`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum RouteMistake {
    #[error("{0:?} is not a route; expected PREFIX=GATEWAY, such as 10.9.0.0/16=10.1.0.7")]
    NotARoute(String),
    #[error("{prefix} has host bits set, did you mean {meant}?")]
    HostBits { prefix: IpNet, meant: IpNet },
    #[error(
        "{0} is the default route, which always uses the network's gateway: list the specific prefixes instead"
    )]
    Default(IpNet),
    #[error("{prefix} contains {reserved}, which is {what}")]
    Reserved { prefix: IpNet, reserved: IpNet, what: ReservedRange },
    #[error("there are two routes to {0}")]
    Twice(IpNet),
    #[error(
        "{prefix} overlaps with the network's own subnet {subnet}, whose addresses are reached without a router"
    )]
    OwnSubnet { prefix: IpNet, subnet: IpNet },
    #[error("the gateway {0} is not in a subnet of the network, so containers cannot reach it")]
    Gateway(IpAddr),
    #[error("containers cannot reach a router in a network with vswitch.isolate=on")]
    Isolated,
    #[error("give at most {ROUTES_MAX} routes")]
    TooMany,
}

pub(super) fn from_str<T: FromStr>(value: &str) -> Result<T, Mistake> {
    value.parse().map_err(|_| Mistake::Malformed)
}

/// Parses the value of an option that has no default.
pub(super) fn some<T: FromStr>(value: &str) -> Result<Option<T>, Mistake> {
    from_str(value).map(Some)
}

/// Parses an option whose presence alone is significant.
pub(super) fn present(_: &str) -> Result<bool, Mistake> {
    Ok(true)
}

pub(super) fn on_off(value: &str) -> Result<bool, Mistake> {
    match value {
        "on" => Ok(true),
        "off" => Ok(false),
        _ => Err(Mistake::NotASwitch),
    }
}

/// Parses a boolean as Docker does (Go's `strconv.ParseBool`).
pub(super) fn docker_boolean(value: &str) -> Result<bool, Mistake> {
    match value {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err(Mistake::Malformed),
    }
}

/// Parses a boolean for which an empty value means true.
pub(super) fn flag(value: &str) -> Result<bool, Mistake> {
    if value.is_empty() { Ok(true) } else { docker_boolean(value) }
}

pub(super) fn port_security(value: &str) -> Result<PortSecurity, Mistake> {
    match value {
        "registered" => Ok(PortSecurity::Registered),
        "strict" => Ok(PortSecurity::Strict),
        "off" => Ok(PortSecurity::Off),
        _ => Err(Mistake::Malformed),
    }
}

pub(super) fn servers(value: &str) -> Result<Servers, Mistake> {
    value.split(',').try_fold(Servers::default(), |servers, name| match name.trim() {
        "dhcp" => Ok(Servers { dhcp: true, ..servers }),
        "router" => Ok(Servers { router: true, ..servers }),
        _ => Err(Mistake::Malformed),
    })
}

/// Parses a decimal number without a sign.
fn digits<T: FromStr>(value: &str) -> Option<T> {
    value.parse().ok().filter(|_| !value.starts_with('+'))
}

pub(super) fn is_mtu(value: &str, ipv6: bool) -> bool {
    digits::<u16>(value).is_some_and(|mtu| u32::from(mtu) >= if ipv6 { IPV6_MTU_MIN } else { MTU_MIN })
}

pub(super) fn overlay_vni(value: &str) -> Result<Option<Vni>, Mistake> {
    let vni = digits(value).filter(|vni| *vni >= Vni::FIRST_OVERLAY).and_then(Vni::new);
    vni.map(Some).ok_or(Mistake::Malformed)
}

/// Parses a comma-separated list of tunnel endpoints. The result is sorted and has no duplicates.
pub(super) fn remotes(value: &str) -> Result<Vec<IpAddr>, Mistake> {
    let found: Option<BTreeSet<IpAddr>> =
        value.split(',').map(|ip| ip.trim().parse().ok().filter(address::is_vtep)).collect();
    found.filter(|found| found.len() <= REMOTES_MAX).map(Vec::from_iter).ok_or(Mistake::Malformed)
}

/// Parses a comma-separated list of addresses and prefixes.
pub(super) fn prefixes(list: &str) -> Result<Vec<IpNet>, Mistake> {
    let prefixes: Vec<IpNet> = list.split(',').map(|text| prefix(text.trim())).collect::<Result<_, _>>()?;
    if prefixes.len() > PREFIXES_MAX { Err(Mistake::TooMany) } else { Ok(prefixes) }
}

/// Parses an address or a prefix without host bits.
pub fn prefix(text: &str) -> Result<IpNet, Mistake> {
    let single = || text.parse::<IpAddr>().ok().map(IpNet::from);
    let prefix =
        address::stored_prefix(text).or_else(single).ok_or_else(|| Mistake::NotAPrefix(text.into()))?;
    let meant = prefix.trunc();
    if prefix == meant { Ok(prefix) } else { Err(Mistake::HostBits { prefix, meant }) }
}

/// Parses a comma-separated list of routes, each in the form `PREFIX=GATEWAY`.
pub fn routes(value: &str) -> Result<Vec<(IpNet, IpAddr)>, RouteMistake> {
    let mut routes = Vec::new();
    for text in value.split(',').map(str::trim) {
        let not_a_route = || RouteMistake::NotARoute(text.into());
        let (prefix, gateway) = text.split_once('=').ok_or_else(not_a_route)?;
        let prefix = address::stored_prefix(prefix.trim()).ok_or_else(not_a_route)?;
        let meant = address::canonical(prefix.trunc());
        let prefix = address::canonical(prefix);
        let gateway = address::ip(gateway.trim()).map_err(|_| not_a_route())?;

        if prefix != meant {
            return Err(RouteMistake::HostBits { prefix, meant });
        }
        if prefix.prefix_len() == 0 {
            return Err(RouteMistake::Default(prefix));
        }
        if let Some((reserved, what)) = address::reserved(prefix) {
            return Err(RouteMistake::Reserved { prefix, reserved, what });
        }

        if routes.iter().any(|(other, _)| *other == prefix) {
            return Err(RouteMistake::Twice(prefix));
        }
        if routes.len() == ROUTES_MAX {
            return Err(RouteMistake::TooMany);
        }

        routes.push((prefix, gateway));
    }

    Ok(routes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_security_modes_have_one_spelling() {
        let modes = [PortSecurity::Registered, PortSecurity::Strict, PortSecurity::Off];
        assert_eq!(["registered", "strict", "off"].map(port_security), modes.map(Ok));
        for text in ["", "Strict", "on", " off", "registered,strict"] {
            assert_eq!(port_security(text), Err(Mistake::Malformed), "{text:?}");
        }
    }

    #[test]
    fn servers_are_a_list() {
        for (text, dhcp, router) in [
            ("dhcp", true, false),
            ("router", false, true),
            ("dhcp,router", true, true),
            ("router, dhcp", true, true),
        ] {
            assert_eq!(servers(text), Ok(Servers { dhcp, router }), "{text:?}");
        }
        for text in ["", "none", "dhcp,", "DHCP", "ra"] {
            assert_eq!(servers(text), Err(Mistake::Malformed), "{text:?}");
        }
    }
}
