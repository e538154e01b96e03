//! Automatic subnet selection: a network that requests no subnet gets the first free subnet from the default address pools.
//!
//! vswitch does not add its subnets to the host's routing tables, so overlap with a host route is undesirable but allowed. The
//! first choice is a subnet that overlaps with no route. The second is a subnet inside a larger route, such as a VPN's route for
//! half of the address space or for all private addresses. The last is any subnet. A subnet never overlaps with another vswitch
//! network.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;

use vswitch_proto::address::{overlap, v4};
use vswitch_proto::id::NetworkId;

use super::ipam::{self, default_ipv4, number};

/// Address pool: a base prefix and the prefix length of the subnets that it is divided into.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DefaultPool {
    pub base: IpNet,
    pub prefix_len: u8,
}

/// Selected subnet, and the host route that it overlaps with, if any.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Choice {
    pub subnet: IpNet,
    pub route: Option<IpNet>,
}

/// Returns the built-in default address pools: 10.112.0.0/16 to 10.126.0.0/16, then 10.127.0.0/16 divided into /20 subnets.
///
/// Docker's own pools come last, in reverse order, for hosts that route all of 10.0.0.0/8 elsewhere. They are a last resort
/// because Docker may allocate the same subnets: it avoids only subnets in the host's routing table, which normally does not list
/// vswitch's subnets.
pub fn standard_pools() -> Vec<DefaultPool> {
    let large = (112..=126).map(|second| (v4([10, second, 0, 0], 16), 16));
    let own = large.chain([(v4([10, 127, 0, 0], 16), 20)]);
    let own = own.map(|(base, prefix_len)| DefaultPool { base, prefix_len });
    own.chain(docker_pools().into_iter().rev()).collect()
}

/// Returns Docker's default pools: 172.17.0.0/16 to 172.31.0.0/16, then 192.168.0.0/20 to 192.168.240.0/20.
fn docker_pools() -> Vec<DefaultPool> {
    default_ipv4().map(|base| DefaultPool { base, prefix_len: base.prefix_len() }).collect()
}

/// Chooses an IPv4 or IPv6 subnet. `taken` lists the subnets of other networks, and `routes` lists the host's routes.
pub fn choose(pools: &[DefaultPool], ipv6: bool, taken: &[IpNet], routes: &[IpNet]) -> Option<Choice> {
    let first_avoiding = |is_avoided: &dyn Fn(&DefaultPool, &IpNet) -> bool| {
        let pools = pools.iter().filter(|pool| is_ipv6(pool.base) == ipv6);
        pools.copied().find_map(|pool| {
            let avoided = routes.iter().filter(|route| is_avoided(&pool, route));
            first_free(pool, taken.iter().chain(avoided).copied())
        })
    };

    // Avoid every route, then only those that are no larger than a subnet, and then none.
    let subnet = first_avoiding(&|_, _| true)
        .or_else(|| first_avoiding(&|pool, route| route.prefix_len() >= pool.prefix_len))
        .or_else(|| first_avoiding(&|_, _| false))?;
    Some(Choice { subnet, route: overlapping(&[subnet], routes).map(|(_, route)| route) })
}

/// Chooses a unique local IPv6 subnet for a network that requests none. Every candidate is in `fd00::/8`, so broad routes such as
/// the default route are ignored. Only routes longer than /48 are avoided.
pub fn unique_local(network: &NetworkId, taken: &[IpNet], routes: &[IpNet]) -> Option<IpNet> {
    let avoided = routes.iter().filter(|route| route.prefix_len() > ULA_PREFIX_LEN);
    let unavailable: Vec<IpNet> = taken.iter().chain(avoided).copied().collect();
    ipam::unique_local(network).find(|subnet| overlapping(&[*subnet], &unavailable).is_none())
}

/// Derives a whole unique local prefix from a network's ID, to be divided into subnets of any size.
pub fn unique_local_site(network: &NetworkId) -> Option<IpNet> {
    let subnet = ipam::unique_local(network).next()?;
    Some(IpNet::new(subnet.addr(), ULA_PREFIX_LEN).ok()?.trunc())
}

/// Length of a site's unique local prefix (RFC 4193 section 3.1).
const ULA_PREFIX_LEN: u8 = 48;

/// Returns the first of `subnets` that overlaps with any of `prefixes`, together with the longest overlapping prefix.
pub fn overlapping(subnets: &[IpNet], prefixes: &[IpNet]) -> Option<(IpNet, IpNet)> {
    subnets.iter().find_map(|subnet| {
        let others = prefixes.iter().filter(|other| overlap(**other, *subnet));
        others.max_by_key(|other| other.prefix_len()).map(|other| (*subnet, *other))
    })
}

fn is_ipv6(prefix: IpNet) -> bool {
    matches!(prefix, IpNet::V6(_))
}

/// Returns the first subnet of `pool` that overlaps with none of the `unavailable` prefixes.
fn first_free(pool: DefaultPool, unavailable: impl Iterator<Item = IpNet>) -> Option<IpNet> {
    let DefaultPool { base, prefix_len } = pool;
    let bits = u32::from(base.max_prefix_len() - prefix_len);
    let first = number(base.network());
    let last = number(base.broadcast());

    let same_family = unavailable.filter(|other| is_ipv6(*other) == is_ipv6(base));
    let mut ranges: Vec<(u128, u128)> =
        same_family.map(|other| (number(other.network()), number(other.broadcast()))).collect();
    ranges.sort_unstable();

    // Count in whole subnets rather than addresses, to avoid overflow at the end of the address space.
    let mut unit = first >> bits;
    for (start, end) in ranges {
        if start >> bits > unit {
            break;
        }
        unit = unit.max((end >> bits) + 1);
    }
    if unit > last >> bits {
        return None;
    }

    let start = unit << bits;
    let address = match base {
        IpNet::V4(_) => IpAddr::V4(Ipv4Addr::from(u32::try_from(start).ok()?)),
        IpNet::V6(_) => IpAddr::V6(Ipv6Addr::from(start)),
    };
    IpNet::new(address, prefix_len).ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn net(text: &str) -> IpNet {
        text.parse().unwrap()
    }

    fn nets(texts: &[&str]) -> Vec<IpNet> {
        texts.iter().map(|text| net(text)).collect()
    }

    fn chosen(taken: &[&str], routes: &[&str]) -> (String, Option<String>) {
        let choice = choose(&docker_pools(), false, &nets(taken), &nets(routes)).unwrap();
        (choice.subnet.to_string(), choice.route.map(|route| route.to_string()))
    }

    #[test]
    fn routes_are_advice_and_networks_are_obstacles() {
        let some = |text: &str| Some(text.to_owned());
        assert_eq!(chosen(&[], &[]), ("172.17.0.0/16".into(), None));
        assert_eq!(chosen(&["172.17.0.0/16"], &["172.18.4.0/24"]), ("172.19.0.0/16".into(), None));
        // A VPN that routes all addresses, plus a local network of the host.
        let vpn = ["0.0.0.0/1", "128.0.0.0/1", "172.17.9.0/24"];
        assert_eq!(chosen(&[], &vpn), ("172.18.0.0/16".into(), some("128.0.0.0/1")));
        let private = ["10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16"];
        assert_eq!(chosen(&[], &private), ("172.17.0.0/16".into(), some("172.16.0.0/12")));
        // Every pool is covered by a route.
        let all: Vec<String> = docker_pools().iter().map(|pool| pool.base.to_string()).collect();
        let all: Vec<&str> = all.iter().map(String::as_str).collect();
        assert_eq!(chosen(&["172.17.0.0/16"], &all), ("172.18.0.0/16".into(), some("172.18.0.0/16")));
        assert_eq!(choose(&docker_pools(), false, &nets(&all), &[]), None);
        assert_eq!(choose(&docker_pools(), true, &[], &[]), None);
    }

    #[test]
    fn the_standard_pools_leave_dockers_subnets_for_last() {
        let chosen = |taken: &[&str], routes: &[&str]| {
            choose(&standard_pools(), false, &nets(taken), &nets(routes)).unwrap().subnet.to_string()
        };
        assert_eq!(chosen(&[], &[]), "10.112.0.0/16");
        assert_eq!(chosen(&[], &["0.0.0.0/1", "128.0.0.0/1"]), "10.112.0.0/16");
        assert_eq!(chosen(&[], &["10.0.0.0/8"]), "192.168.240.0/20");
        assert_eq!(chosen(&["10.112.0.0/12", "192.168.0.0/16"], &[]), "172.31.0.0/16");
    }

    #[test]
    fn a_route_to_all_unique_local_addresses_is_no_obstacle() {
        let network = NetworkId([7; 32]);
        let chosen = |taken: &[&str], routes: &[&str]| {
            unique_local(&network, &nets(taken), &nets(routes)).map(|subnet| subnet.to_string())
        };
        let first = "fd07:707:707:707::/64";
        assert_eq!(chosen(&[], &["fd00::/8", "::/1", "8000::/1", "10.0.0.0/8"]).unwrap(), first);
        assert_eq!(chosen(&[first], &["fc00::/7"]).unwrap(), "fd07:707:707:708::/64");
        assert_eq!(chosen(&[], &[first]).unwrap(), "fd07:707:707:708::/64");
        assert_eq!(chosen(&["fd00::/8"], &[]), None);
    }

    #[test]
    fn configured_pools_are_used_in_their_order() {
        let pools = [
            DefaultPool { base: net("10.10.0.0/16"), prefix_len: 24 },
            DefaultPool { base: net("255.255.255.0/24"), prefix_len: 25 },
            DefaultPool { base: net("fd00::/48"), prefix_len: 64 },
            DefaultPool { base: net("ffff::/16"), prefix_len: 16 },
        ];
        let chosen = |ipv6, taken: &[&str]| {
            choose(&pools, ipv6, &nets(taken), &[]).map(|choice| choice.subnet.to_string())
        };
        assert_eq!(chosen(false, &["10.10.0.0/23", "10.10.2.128/25"]).unwrap(), "10.10.3.0/24");
        assert_eq!(chosen(false, &["10.0.0.0/8"]).unwrap(), "255.255.255.0/25");
        assert_eq!(chosen(false, &["0.0.0.0/1", "255.255.255.0/25"]).unwrap(), "255.255.255.128/25");
        assert_eq!(chosen(false, &["0.0.0.0/1", "128.0.0.0/1"]), None);
        assert_eq!(chosen(true, &["fd00::/64", "10.0.0.0/8"]).unwrap(), "fd00:0:0:1::/64");
        assert_eq!(chosen(true, &["fd00::/48"]).unwrap(), "ffff::/16");
        assert_eq!(chosen(true, &["8000::/1"]), None);
    }

    proptest! {
        #[test]
        fn the_chosen_subnet_is_that_of_a_search_through_all(
            taken in prop::collection::vec((0..64u32, 20..=26u8), 0..12),
        ) {
            let pool = DefaultPool { base: net("10.0.0.0/18"), prefix_len: 22 };
            let taken: Vec<IpNet> = taken
                .into_iter()
                .map(|(n, len)| IpNet::new(Ipv4Addr::from(0x0a00_0000 + n * 256).into(), len).unwrap().trunc())
                .collect();
            let mut all = pool.base.subnets(pool.prefix_len).unwrap();
            let naive = all.find(|subnet| !taken.iter().any(|other| overlap(*other, *subnet)));
            prop_assert_eq!(first_free(pool, taken.iter().copied()), naive);
        }
    }
}
