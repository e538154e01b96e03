//! Recognizes the interfaces that vswitchd created.
//!
//! A name or a MAC address proves nothing, because users change both, and several containers can share a network namespace. A
//! veth interface is identified by its peer in the fabric. A TAP is identified by the [`Mark`] in its alias.
//!
//! Another store may use the same port numbers, so the peer's alias names the endpoint. If a peer has no alias, the interface
//! must be in the endpoint's own namespace.

use std::fmt;
use std::net::IpAddr;

use vswitch_netlink::{self as netlink, Link, NetlinkError};
use vswitch_proto::id::{EndpointId, MacAddr, PortId};
use vswitch_state::Interface;
use vswitch_state::plan::{Attach, Backend};
use vswitch_sys::netns::NetNs;

use super::host_endpoint::signature;
use crate::shared::Daemon;

/// The text that vswitchd stores in the alias of an interface, such as
/// `fe00.1a2b endpoint 3f2a9c01d4e7 port 7 mtu 1500 via 10.0.0.1`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mark {
    /// The [`signature`] of the daemon that created the interface.
    signature: String,
    /// Short ID of the endpoint.
    endpoint: String,
    port: PortId,
    /// `None` until the interface is completely configured.
    pub applied: Option<Applied>,
}

/// The settings that vswitchd last gave an interface and may have to change later. The user may have overridden them since.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Applied {
    /// The network's MTU. If that is too small for IPv6, only the interface's routes have it.
    pub mtu: u32,
    /// Next hops of the default routes.
    pub gateways: Vec<IpAddr>,
}

impl Mark {
    /// Returns the mark of an interface that is completely configured.
    pub fn new(daemon: &Daemon, attach: &Attach) -> Mark {
        let applied = Some(Applied { mtu: attach.mtu, gateways: attach.gateways.clone() });
        Mark { applied, ..Mark::unfinished(daemon, attach.endpoint, attach.port) }
    }

    /// Returns the mark of an interface that is about to be configured.
    pub fn unfinished(daemon: &Daemon, endpoint: EndpointId, port: PortId) -> Mark {
        Mark { signature: signature(&daemon.config), endpoint: endpoint.short(), port, applied: None }
    }

    /// Reads the mark of an interface. Returns `None` if the user replaced the alias.
    pub fn of(link: &Link) -> Option<Mark> {
        let words: Vec<&str> = link.owner.split(' ').collect();
        let [signature, "endpoint", endpoint, "port", port, ref settings @ ..] = words[..] else {
            return None;
        };
        let applied = match settings {
            ["mtu", mtu, routes @ ..] => {
                let gateways = routes.iter().filter_map(|word| word.parse().ok()).collect();
                Some(Applied { mtu: mtu.parse().ok()?, gateways })
            }
            _ => None,
        };
        let port = PortId(port.parse().ok()?);
        Some(Mark { signature: signature.into(), endpoint: endpoint.into(), port, applied })
    }

    pub fn write(&self, ns: &NetNs, name: &str) -> Result<(), NetlinkError> {
        netlink::sign(ns, name, &self.to_string())
    }
}

impl fmt::Display for Mark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} endpoint {} port {}", self.signature, self.endpoint, self.port.0)?;
        let Some(Applied { mtu, gateways }) = &self.applied else { return Ok(()) };
        write!(f, " mtu {mtu}")?;
        gateways.iter().try_for_each(|gateway| write!(f, " via {gateway}"))
    }
}

/// Returns the signature of the daemon that created an interface, or an empty string if the alias has none.
pub fn creator(link: &Link) -> &str {
    link.owner.split(' ').next().unwrap_or_default()
}

/// Returns whether an interface was completely configured for this switch port. A crash may have interrupted that.
pub fn is_configured(link: &Link, port: PortId) -> bool {
    match Mark::of(link) {
        Some(mark) => mark.port == port && mark.applied.is_some(),
        // A new interface is down and has no alias.
        None => link.has_alias || link.up,
    }
}

/// Finds an endpoint's interface among the interfaces of a namespace, whatever the user has changed about it.
pub fn find<'a>(daemon: &Daemon, links: &'a [Link], wanted: &Wanted) -> Option<&'a Link> {
    match daemon.pairs().and_then(|pairs| pairs.pair(wanted.port)) {
        Some(end) => links.iter().find(|link| link.peer == Some(end.index) && end.peer == Some(link.index)),
        None => find_by_mark(links, wanted),
    }
}

/// Describes the interface that [`find`] looks for.
#[derive(Debug, Clone)]
pub struct Wanted {
    pub endpoint: EndpointId,
    pub port: PortId,
    /// The name that vswitchd gave the interface, or `None` if a container engine chose the name.
    pub name: Option<String>,
    pub mac: MacAddr,
}

impl Wanted {
    pub fn of(attach: &Attach) -> Wanted {
        let name = (attach.backend != Backend::Engine).then(|| attach.interface.clone());
        Wanted { endpoint: attach.endpoint, port: attach.port, name, mac: attach.mac }
    }
}

/// Finds the interface with an endpoint's mark. Without one, it takes the best match of MAC address and name among the
/// interfaces that have no mark.
fn find_by_mark<'a>(links: &'a [Link], wanted: &Wanted) -> Option<&'a Link> {
    let rank = |link: &Link| match Mark::of(link) {
        Some(mark) if mark.endpoint == wanted.endpoint.short() => Some((true, true, true)),
        Some(_) => None,
        None => {
            let has_mac = link.mac == Some(wanted.mac);
            let has_name = wanted.name.as_ref() == Some(&link.name);
            (has_mac || has_name).then_some((false, has_mac, has_name))
        }
    };
    let candidates = links.iter().filter(|link| link.is_port());
    candidates
        .filter_map(|link| Some((rank(link)?, link)))
        .max_by_key(|(rank, _)| *rank)
        .map(|(_, link)| link)
}

/// The result of [`use_of`]: whether an endpoint uses an interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Use {
    /// This daemon created the interface for an endpoint that still needs it.
    Endpoint(EndpointId),
    /// This daemon created the interface, and no endpoint needs it.
    Orphaned,
    /// Nothing proves that this daemon created the interface.
    Unknown,
}

/// Determines who uses an interface, considering the endpoints of all containers.
pub fn use_of(daemon: &Daemon, ns: &NetNs, link: &Link) -> Use {
    let behind = daemon.pairs().and_then(|pairs| pairs.port_behind(ns, link));
    let mark = Mark::of(link).filter(|mark| link.is_tap && mark.signature == signature(&daemon.config));
    let is_it = |id: &EndpointId, interface: &Interface| match &mark {
        Some(mark) => mark.endpoint == id.short(),
        None => behind == Some(interface.port),
    };
    if behind.is_none() && mark.is_none() {
        return Use::Unknown;
    }

    // An endpoint without a lease still needs its dead interface.
    let state = daemon.state();
    let interfaces = state.endpoints().filter_map(|e| Some((e.id, e.interface.as_ref()?)));
    let mut members = interfaces.filter(|(_, interface)| !interface.is_bare);
    members.find(|(id, interface)| is_it(id, interface)).map_or(Use::Orphaned, |(id, _)| Use::Endpoint(id))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tap(name: &str, mac: u8, owner: &str) -> Link {
        let mac = Some(MacAddr([2, 0, 0, 0, 0, mac]));
        Link { name: name.into(), mac, owner: owner.into(), is_tap: true, ..Link::default() }
    }

    #[test]
    fn a_mark_is_read_as_it_was_written() {
        for text in ["1.2 endpoint ab port 7", "1.2 endpoint ab port 7 mtu 1450 via 10.0.0.1 via fd00::1"] {
            let link = tap("eth0", 1, text);
            assert_eq!(Mark::of(&link).unwrap().to_string(), text);
            assert_eq!(is_configured(&link, PortId(7)), text.contains("mtu"));
            assert!(!is_configured(&link, PortId(8)));
            assert_eq!(creator(&link), "1.2");
        }
        for text in ["", "1.2", "1.2 endpoint ab port x", "1.2 endpoint ab port 7 mtu x"] {
            assert_eq!(Mark::of(&tap("eth0", 1, text)), None, "{text}");
        }
    }

    #[test]
    fn a_mark_counts_more_than_the_mac_address_and_the_name() {
        let wanted = Wanted {
            endpoint: EndpointId([0xab; 32]),
            port: PortId(7),
            name: Some("eth0".into()),
            mac: MacAddr([2, 0, 0, 0, 0, 1]),
        };
        let found = |links: &[Link]| find_by_mark(links, &wanted).map(|link| link.name.clone());
        let (own, other) = ("1.2 endpoint abababababab port 7", "1.2 endpoint cdcdcdcdcdcd port 8");
        assert_eq!(found(&[tap("eth0", 1, ""), tap("wan", 9, own)]).as_deref(), Some("wan"));
        assert_eq!(found(&[tap("eth0", 1, other)]), None);
        assert_eq!(found(&[tap("eth1", 1, ""), tap("eth0", 2, "")]).as_deref(), Some("eth1"));
        // The members of a bond share a MAC address.
        assert_eq!(found(&[tap("eth0", 1, ""), tap("eth1", 1, "")]).as_deref(), Some("eth0"));
        assert_eq!(found(&[tap("eth0", 2, ""), tap("eth1", 3, "")]).as_deref(), Some("eth0"));
    }
}
