//! Compares a container's interfaces with their expected configuration.

use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;
use vswitch_proto::api::{Interface, Route};
use vswitch_proto::command::options::IPV6_MTU_MIN;
use vswitch_proto::id::MacAddr;
use vswitch_proto::security::PortSecurity;

use super::wire_ends::may_raise_mtu;
use crate::host::namespaces::Namespaces;
use vswitch_netlink::Present;
use vswitch_state::{Container, Network, View};

/// A setting of a container's interface that differs from the expected configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Difference {
    NoInterface {
        name: String,
    },
    Mac {
        name: String,
        found: Option<MacAddr>,
        wanted: MacAddr,
    },
    Down {
        name: String,
    },
    /// The interface's MTU is larger than the network's.
    Mtu {
        name: String,
        found: u32,
        wanted: u32,
    },
    NoAddress {
        name: String,
        address: IpNet,
    },
    NoGateway {
        name: String,
        gateway: IpAddr,
    },
    /// A static route of the network is missing.
    NoRoute {
        name: String,
        route: Route,
    },
    /// A neighbor table entry has an outdated MAC address for another endpoint.
    Neighbor {
        name: String,
        address: IpAddr,
        found: MacAddr,
        wanted: MacAddr,
    },
}

impl Difference {
    /// Returns the `ip` arguments that fix the difference inside the container.
    ///
    /// Returns `None` if the interface must be recreated, or if its name would need shell quoting. Such a name is unsafe, because
    /// the container can choose it and root may run the suggested command.
    pub fn remedy(&self) -> Option<String> {
        let arguments = match self {
            Difference::NoInterface { .. } => return None,
            Difference::Mac { name, wanted, .. } => format!("link set {name} address {wanted}"),
            Difference::Down { name } => format!("link set {name} up"),
            Difference::Mtu { name, wanted, .. } => format!("link set {name} mtu {wanted}"),
            Difference::NoAddress { name, address } => format!("address add {address} dev {name}"),
            Difference::NoGateway { name, gateway } => format!("route add default via {gateway} dev {name}"),
            Difference::NoRoute { name, route: Route { destination, gateway, metric } } => {
                let metric = metric.map_or_else(String::new, |metric| format!(" metric {metric}"));
                format!("route add {destination} via {gateway} dev {name}{metric}")
            }
            Difference::Neighbor { name, address, .. } => format!("neighbour del {address} dev {name}"),
        };
        Some(arguments).filter(|arguments| is_plain(arguments))
    }
}

/// Returns whether `text` consists only of space-separated words that need no shell quoting.
pub fn is_plain(text: &str) -> bool {
    text.split(' ').all(is_word)
}

/// Returns whether `text` is a single word that needs no shell quoting.
pub fn is_word(text: &str) -> bool {
    text.chars().all(|c| c.is_ascii_alphanumeric() || "._@:/=-".contains(c))
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Difference::NoInterface { name } => write!(f, "there is no interface {name}"),
            Difference::Mac { name, found, wanted } => {
                let found = found.map_or("none".into(), |mac| mac.to_string());
                write!(f, "{name} has the MAC address {found} instead of {wanted}")
            }
            Difference::Down { name } => write!(f, "{name} is down"),
            Difference::Mtu { name, found, wanted } => {
                write!(f, "{name} has an MTU of {found}, but packets larger than {wanted} bytes are dropped")
            }
            Difference::NoAddress { name, address } => write!(f, "{name} lacks the address {address}"),
            Difference::NoGateway { name, gateway } => {
                write!(f, "there is no default route via {gateway} on {name}")
            }
            Difference::NoRoute { name, route: Route { destination, gateway, .. } } => {
                write!(f, "there is no route to {destination} via {gateway} on {name}")
            }
            Difference::Neighbor { address, found, wanted, .. } => {
                write!(
                    f,
                    "the neighbor table has {found} for {address}, but the correct MAC address is {wanted}"
                )
            }
        }
    }
}

/// Inspects a container's namespace and records any misconfiguration in each interface's `problems`. Bare interfaces, which
/// another program configures, are skipped.
///
/// `changed_mac` names an interface and the MAC address that the runtime has given it. That address is expected instead of the
/// registered one, unless the network would drop its frames.
pub async fn check(
    namespaces: &Namespaces,
    view: View<'_>,
    container: &Container,
    mut interfaces: Vec<Interface>,
    changed_mac: Option<(&str, MacAddr)>,
) -> Vec<Interface> {
    let present = namespaces.of(container).interfaces().await;
    for interface in interfaces.iter_mut().filter(|interface| !interface.is_bare) {
        interface.problems = match &present {
            Ok(present) => {
                let mut wanted = with_mtu_limit(view, adapted(container, interface, present));
                // Only a container engine chooses its own interface names.
                if container.owner().is_none() {
                    wanted.name.clone_from(&interface.name);
                }

                if let Some((name, mac)) = changed_mac
                    && name == interface.name
                    && view.network(&interface.network_id).is_some_and(allows_other_macs)
                {
                    wanted.mac = mac;
                }

                differences(&wanted, present).iter().map(Difference::to_string).collect()
            }
            Err(reason) => vec![reason.clone()],
        };
    }

    interfaces
}

/// Returns whether a container may send from a MAC address that is not registered.
fn allows_other_macs(network: &Network) -> bool {
    if network.has_parent() {
        return network.is_learning_lan();
    }
    network.options.port_security != PortSecurity::Strict
}

/// Clears the expected MTU of an interface if its network carries packets of any size, as a wire within one host does.
pub fn with_mtu_limit(view: View<'_>, wanted: Interface) -> Interface {
    let network = view.network(&wanted.network_id);
    let is_unlimited =
        network.is_some_and(|network| may_raise_mtu(network) && network.encapsulation().is_none());
    Interface { mtu: if is_unlimited { 0 } else { wanted.mtu }, ..wanted }
}

/// Returns the expected settings that an interface lacks. Extra addresses and routes are allowed, since the container may add its
/// own.
pub fn differences(wanted: &Interface, present: &[Present]) -> Vec<Difference> {
    let name = &wanted.name;
    let Some(found) = present.iter().find(|present| present.link.name == *name) else {
        return vec![Difference::NoInterface { name: name.clone() }];
    };

    let mut differences = Vec::new();
    // In a network without IP addresses, the container may choose its MAC address, for example for a bond.
    if !wanted.addresses.is_empty() && found.link.mac != Some(wanted.mac) {
        differences.push(Difference::Mac { name: name.clone(), found: found.link.mac, wanted: wanted.mac });
    }
    if !found.link.up {
        differences.push(Difference::Down { name: name.clone() });
    }

    // The expected MTU is 0 if the network is unknown or has no limit. A smaller MTU than expected is harmless.
    let needs_ipv6 = wanted.addresses.iter().any(|address| address.address.addr().is_ipv6());
    let mtu_max = if needs_ipv6 { wanted.mtu.max(IPV6_MTU_MIN) } else { wanted.mtu };
    if wanted.mtu > 0 && found.link.mtu > mtu_max {
        differences.push(Difference::Mtu { name: name.clone(), found: found.link.mtu, wanted: mtu_max });
    }

    // If IPv6 is disabled in the container, the interface was configured without it.
    let has_ipv6 = found.addresses.iter().any(|address| matches!(address, IpNet::V6(_)));
    let is_possible = |ip: IpAddr| ip.is_ipv4() || has_ipv6;

    let addresses = wanted.addresses.iter().map(|address| address.address);
    let lacking =
        addresses.filter(|address| is_possible(address.addr()) && !found.addresses.contains(address));
    differences.extend(lacking.map(|address| Difference::NoAddress { name: name.clone(), address }));

    let gateways = wanted.gateways.iter().filter(|gateway| is_possible(**gateway));
    let lacking = gateways.filter(|gateway| !found.gateways.contains(gateway));
    differences
        .extend(lacking.map(|gateway| Difference::NoGateway { name: name.clone(), gateway: *gateway }));

    let routes = wanted.routes.iter().filter(|route| is_possible(route.gateway));
    // Compare only the destination: a container runtime may have requested a different next hop.
    let lacking = routes.filter(|route| !found.routes.iter().any(|r| r.destination == route.destination));
    differences.extend(lacking.map(|route| Difference::NoRoute { name: name.clone(), route: *route }));

    differences
}

/// Returns the expected configuration of an interface, updated with the name that the interface actually has in the container.
/// The name in the daemon's state may be wrong: the container can rename an interface, and the state calls every Docker
/// endpoint's interface `eth0`.
pub fn adapted(container: &Container, wanted: &Interface, present: &[Present]) -> Interface {
    let mut adapted = wanted.clone();
    match find(wanted, present, container.owner().is_some()) {
        Some(here) => adapted.name.clone_from(&here.link.name),
        // Use a name that cannot match any interface, not even one that belongs to another endpoint.
        None if container.owner().is_some() => adapted.name = wanted.mac.to_string(),
        None => {}
    }
    if !container.is_lab() {
        leave_to_engine(&mut adapted, present);
    }

    // Podman and CNI runtimes may have requested another next hop for a default route.
    if container.kind.runtime().is_some()
        && let Some(here) = present.iter().find(|here| here.link.name == adapted.name)
    {
        adapted
            .gateways
            .retain(|gateway| here.gateways.iter().all(|other| other.is_ipv4() != gateway.is_ipv4()));
    }
    adapted
}

/// Finds the expected interface `wanted` among a container's actual interfaces, by MAC address or else by name. `is_guessed`
/// means that the expected name is unreliable, so a match by name also requires a matching IP address.
fn find<'a>(wanted: &Interface, present: &'a [Present], is_guessed: bool) -> Option<&'a Present> {
    let has_address =
        |here: &Present| wanted.addresses.iter().any(|own| here.addresses.contains(&own.address));
    let by_name = |here: &&Present| here.link.name == wanted.name && (!is_guessed || has_address(here));
    let by_mac = present.iter().filter(|here| here.link.mac == Some(wanted.mac));
    // VLAN interfaces share their parent's MAC address, so prefer the interface whose name also matches.
    by_mac.min_by_key(|here| here.link.name != wanted.name).or_else(|| present.iter().find(by_name))
}

/// Removes each route from an interface's expected configuration (`wanted`) if another interface of the container already reaches
/// the same destination. This includes the default route, which `docker run --gw-priority` or another driver's network can move
/// to another interface.
fn leave_to_engine(wanted: &mut Interface, present: &[Present]) {
    let others: Vec<&Present> = present.iter().filter(|other| other.link.name != wanted.name).collect();
    wanted.gateways.retain(|gateway| {
        let mut gateways = others.iter().flat_map(|other| &other.gateways);
        // Before version 28, Docker puts all default routes on the network that has the IPv4 default route.
        !gateways.any(|other| other.is_ipv4() || gateway.is_ipv6())
    });
    wanted.routes.retain(|route| {
        let leads_there = |other: &&Present| {
            other.routes.iter().any(|found| found.destination == route.destination)
                || other.addresses.iter().any(|address| address.trunc() == route.destination)
        };
        !others.iter().any(leads_there)
    });
}

#[cfg(test)]
mod tests {
    use vswitch_netlink::{self as netlink, Link};
    use vswitch_proto::api::InterfaceAddress;
    use vswitch_proto::id::{EndpointId, NetworkId};

    use super::*;

    /// Returns an expected interface and an actual interface that matches it.
    fn sound() -> (Interface, Present) {
        let mac = MacAddr([2, 0x42, 10, 0, 0, 2]);
        let address = InterfaceAddress { address: "10.0.0.2/24".parse().unwrap(), gateway: None };
        let wanted = Interface {
            name: "eth0".into(),
            is_bare: false,
            origin: String::new(),
            network: None,
            network_id: NetworkId([1; 32]),
            endpoint_id: EndpointId([2; 32]),
            mac,
            mtu: 1500,
            addresses: vec![address],
            gateways: vec![[10, 0, 0, 1].into()],
            routes: Vec::new(),
            name_server: None,
            problems: Vec::new(),
        };
        let link = Link {
            index: 2,
            name: "eth0".into(),
            mac: Some(mac),
            mtu: 1500,
            up: true,
            is_tap: true,
            is_ours: true,
            ..Link::default()
        };
        let (addresses, gateways) = (vec![address.address], wanted.gateways.clone());
        (wanted, Present { link, addresses, gateways, routes: Vec::new(), neighbors: Vec::new() })
    }

    #[test]
    fn each_missing_setting_is_named() {
        let (wanted, sound) = sound();
        let told = |present: &[Present]| {
            differences(&wanted, present).iter().map(Difference::to_string).collect::<Vec<String>>()
        };
        assert_eq!(told(std::slice::from_ref(&sound)), [""; 0]);
        assert_eq!(told(&[]), ["there is no interface eth0"]);
        let link = Link { up: false, mac: None, mtu: 9000, ..sound.link };
        let bare = Present { link, addresses: Vec::new(), gateways: Vec::new(), ..sound };
        assert_eq!(
            told(&[bare]),
            [
                "eth0 has the MAC address none instead of 02:42:0a:00:00:02",
                "eth0 is down",
                "eth0 has an MTU of 9000, but packets larger than 1500 bytes are dropped",
                "eth0 lacks the address 10.0.0.2/24",
                "there is no default route via 10.0.0.1 on eth0"
            ]
        );
    }

    #[test]
    fn a_mac_address_is_the_containers_own_where_the_network_has_no_addresses() {
        let (wanted, sound) = sound();
        let wanted = Interface { addresses: Vec::new(), gateways: Vec::new(), ..wanted };
        let link = Link { mac: Some(MacAddr([2, 0, 0, 0, 0, 7])), ..sound.link };
        assert_eq!(differences(&wanted, &[Present { link, ..sound }]), []);
    }

    #[test]
    fn a_route_of_the_network_is_missed_unless_another_one_leads_there() {
        let (mut wanted, mut present) = sound();
        let destination = "10.9.0.0/16".parse().unwrap();
        wanted.routes = vec![Route { destination, gateway: [10, 0, 0, 7].into(), metric: Some(512) }];
        let found = differences(&wanted, std::slice::from_ref(&present));
        assert_eq!(found[0].to_string(), "there is no route to 10.9.0.0/16 via 10.0.0.7 on eth0");
        let remedy = "route add 10.9.0.0/16 via 10.0.0.7 dev eth0 metric 512";
        assert_eq!(found[0].remedy().as_deref(), Some(remedy));
        let requested = netlink::Route { destination, next_hop: Some([10, 0, 0, 8].into()), metric: None };
        present.routes.push(requested);
        assert_eq!(differences(&wanted, &[present]), []);
    }

    #[test]
    fn routes_through_other_interfaces_are_the_engines() {
        let (mut wanted, mut present) = sound();
        let destination = "10.9.0.0/16".parse().unwrap();
        wanted.routes = vec![Route { destination, gateway: [10, 0, 0, 7].into(), metric: None }];
        (present.gateways, present.routes) = (Vec::new(), Vec::new());
        let left = |other: Present| {
            let (mut wanted, all) = (wanted.clone(), [present.clone(), other]);
            leave_to_engine(&mut wanted, &all);
            differences(&wanted, &all).len()
        };
        let link = Link { name: "eth1".into(), ..present.link.clone() };
        let other = Present { link, addresses: Vec::new(), ..present.clone() };
        assert_eq!(left(other.clone()), 2);
        assert_eq!(left(Present { gateways: vec!["::".parse().unwrap()], ..other.clone() }), 2);
        assert_eq!(left(Present { gateways: vec![[0, 0, 0, 0].into()], ..other.clone() }), 1);
        let mut six = Interface { gateways: vec!["fd00::1".parse().unwrap()], ..wanted.clone() };
        leave_to_engine(&mut six, &[Present { gateways: vec![[10, 1, 0, 1].into()], ..other.clone() }]);
        assert!(six.gateways.is_empty(), "an earlier engine gives both families to one network");
        assert_eq!(left(Present { addresses: vec!["10.9.0.2/16".parse().unwrap()], ..other }), 1);
    }

    #[test]
    fn an_interface_is_not_taken_for_that_of_another_endpoint() {
        let (wanted, present) = sound();
        let link = Link { name: "eth1".into(), ..present.link.clone() };
        let renamed = Present { link, ..present.clone() };
        let link = Link { mac: None, ..present.link.clone() };
        let changed = Present { link, ..present.clone() };
        let other = Present { addresses: Vec::new(), ..changed.clone() };
        let name = |present: &[Present], is_guessed| {
            find(&wanted, present, is_guessed).map(|here| here.link.name.clone())
        };
        for (is_guessed, of_other) in [(true, None), (false, Some("eth0"))] {
            assert_eq!(name(&[other.clone(), renamed.clone()], is_guessed).as_deref(), Some("eth1"));
            assert_eq!(name(&[renamed.clone(), present.clone()], is_guessed).as_deref(), Some("eth0"));
            assert_eq!(name(std::slice::from_ref(&changed), is_guessed).as_deref(), Some("eth0"));
            assert_eq!(name(std::slice::from_ref(&other), is_guessed).as_deref(), of_other);
        }
    }

    #[test]
    fn ipv6_is_missed_only_where_the_interface_has_some() {
        let (wanted, sound) = sound();
        let ipv6 = InterfaceAddress { address: "fd00::2/64".parse().unwrap(), gateway: None };
        let mut both = Interface { addresses: vec![wanted.addresses[0], ipv6], ..wanted };
        both.gateways.push("fd00::1".parse().unwrap());
        assert_eq!(differences(&both, std::slice::from_ref(&sound)), []);
        let mut with_ipv6 = sound;
        with_ipv6.addresses.push("fe80::2/64".parse().unwrap());
        assert_eq!(differences(&both, &[with_ipv6]).len(), 2);
    }

    #[test]
    fn a_name_that_a_shell_would_run_is_in_no_command() {
        let remedy = |name: &str| Difference::Down { name: name.into() }.remedy();
        assert_eq!(remedy("eth0.7@x_-").as_deref(), Some("link set eth0.7@x_- up"));
        for name in
            [";reboot;", "$(reboot)", "`reboot`", "a|reboot", "a&reboot", "a>b", "a'", "a\"", "a\\", "*"]
        {
            assert_eq!(remedy(name), None, "{name}");
        }
        assert!(is_word("/run/netns/a") && !is_word("/run/netns/a reboot"));
    }
}
