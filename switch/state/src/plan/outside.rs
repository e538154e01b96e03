//! Builds the table of host and cluster addresses that the gateway uses to check outbound traffic.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use ipnet::IpNet;
use vswitch_datapath::tables::Outside;
use vswitch_proto::id::MacAddr;

use super::View;
use crate::Uplink;

/// Information about this host that is not part of the state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Surroundings {
    /// Prefixes of all addresses of this host.
    pub host: Vec<IpNet>,
    /// MAC and IP addresses of the interfaces that vswitchd has created on the host itself.
    pub on_ports: Vec<(MacAddr, IpNet)>,
    /// IPv4 address of the host that a container reaches when it connects to its gateway's address. `ipv6` is the IPv6
    /// equivalent.
    pub ipv4: Option<Ipv4Addr>,
    pub ipv6: Option<Ipv6Addr>,
    /// Next hops of the IPv6 default routes.
    pub ipv6_routers: Vec<IpAddr>,
    /// Addresses of other nodes that the cluster state does not list, such as their public addresses.
    pub peers: Vec<IpAddr>,
    pub deny: Vec<IpNet>,
    pub docker_bridges: DockerBridges,
    /// TCP and UDP ports that vswitchd itself uses on this host.
    pub own_ports: Vec<u16>,
    /// UDP port that all VXLAN tunnel endpoints use.
    pub vxlan_port: u16,
}

/// The destinations that this host routes to Docker's bridges.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DockerBridges {
    /// The prefixes of the routes.
    pub routes: Vec<IpNet>,
    /// The parts of those prefixes that containers may not reach.
    pub blocked: Vec<IpNet>,
    /// The host's DNS servers in the blocked parts.
    pub name_servers: Vec<IpAddr>,
}

/// Builds the table of host and cluster addresses that the gateway uses to check outbound traffic, for the state `new`. `known`
/// is the table that was built for the state `old` with the same host information (`here`). It is reused if it is still correct.
pub fn outside(
    old: View<'_>,
    new: View<'_>,
    known: Option<&Arc<Outside>>,
    here: &Surroundings,
) -> Arc<Outside> {
    let is_same = new.me == old.me
        && new.local.shares_networks(old.local)
        && new.shared.shares_networks(old.shared)
        && new.suspended.shares_networks(old.suspended)
        && new.former_encrypted_subnets().eq(old.former_encrypted_subnets())
        && new.shared.shares_nodes(old.shared);
    if is_same && let Some(known) = known {
        return Arc::clone(known);
    }

    // The private address of a node behind NAT may belong to another machine here.
    let others = new.shared.nodes().filter(|node| node.id != new.me && !node.info.is_behind_nat);
    let nodes = others.flat_map(|node| [node.info.vtep, node.info.address.ip()]);
    let static_vteps = new.networks().flat_map(|network| network.options.static_vteps.clone());

    let mut own_ports = here.own_ports.clone();
    own_ports.extend(new.shared.nodes().map(|node| node.info.address.port()));
    own_ports.sort_unstable();
    own_ports.dedup();

    // Containers in other networks reach a LAN as they would without a network on it.
    let subnets = new
        .networks()
        .chain(new.suspended.networks())
        .filter(|network| network.uplink() != Uplink::Lan)
        .flat_map(|network| network.pools.iter().map(|pool| pool.subnet));
    let given = here.on_ports.iter().map(|(_, address)| *address);

    let outside = Outside {
        subnets: subnets.chain(new.former_encrypted_subnets()).chain(given).collect(),
        deny: here.deny.iter().copied().collect(),
        docker_bridges: here.docker_bridges.blocked.iter().copied().collect(),
        docker_name_servers: here.docker_bridges.name_servers.clone(),
        host: here.host.iter().copied().collect(),
        on_ports: here.on_ports.clone(),
        peers: nodes.chain(static_vteps).chain(here.peers.iter().copied()).map(IpNet::from).collect(),
        own_ports,
        vxlan_port: here.vxlan_port,
        ipv4: here.ipv4,
        ipv6: here.ipv6,
        ipv6_routers: here.ipv6_routers.clone(),
    };

    match known {
        Some(known) if **known == outside => Arc::clone(known),
        _ => Arc::new(outside),
    }
}

#[cfg(test)]
mod tests {
    use vswitch_proto::id::NodeId;

    use super::*;
    use crate::shared::testing::{Fleet, into};
    use crate::testing::{Lab, pool, to};
    use vswitch_proto::command::options::VXLAN_REMOTE_OPTION;

    const ME: NodeId = NodeId(1);

    fn view<'a>(lab: &'a Lab, fleet: &'a Fleet) -> View<'a> {
        View { shared: &fleet.shared, me: ME, ..View::alone(&lab.state) }
    }

    #[test]
    fn the_table_has_the_subnets_and_the_nodes() {
        let (mut lab, mut fleet) = (Lab::new(), Fleet::new(2));
        lab.create("web", |r| r.pools.push(pool("10.1.0.0/24"))).unwrap();
        let remote = (VXLAN_REMOTE_OPTION.to_owned(), "198.51.100.1".to_owned());
        fleet
            .create("blue", |r| {
                r.pools.push(pool("10.2.0.0/24"));
                r.options.extend([remote]);
            })
            .unwrap();
        let here = Surroundings {
            host: vec!["192.0.2.1/32".parse().unwrap()],
            on_ports: vec![(MacAddr([2, 0, 0, 0, 0, 1]), "10.4.0.1/24".parse().unwrap())],
            own_ports: vec![4789],
            vxlan_port: 4789,
            ..Surroundings::default()
        };
        let outside = outside(view(&lab, &fleet), view(&lab, &fleet), None, &here);
        let has =
            |set: &vswitch_datapath::tables::Prefixes, ip: &str| set.contains(ip.parse::<IpAddr>().unwrap());
        // The default network `bridge` has the first default pool.
        for (ip, is_inside) in [
            ("10.1.0.7", true),
            ("10.2.0.7", true),
            ("172.17.0.1", true),
            ("10.4.0.7", true),
            ("10.3.0.1", false),
        ] {
            assert_eq!(has(&outside.subnets, ip), is_inside, "{ip}");
        }
        assert!(has(&outside.host, "192.0.2.1") && !has(&outside.peers, "192.0.2.1"));
        assert!(has(&outside.peers, "192.0.2.2") && has(&outside.peers, "198.51.100.1"));
        assert_eq!((&outside.own_ports[..], outside.vxlan_port), (&[4789, 7946][..], 4789));
    }

    #[test]
    fn new_containers_do_not_replace_the_table() {
        let (mut lab, mut fleet) = (Lab::new(), Fleet::new(1));
        let blue = fleet.create("blue", |_| ()).unwrap();
        let here = Surroundings::default();
        let first = outside(view(&lab, &fleet), view(&lab, &fleet), None, &here);
        let (old, old_fleet) = (lab.clone(), fleet.clone());
        let bridge = lab.named("bridge");
        lab.run("c", vec![to(bridge)]).unwrap();
        fleet.reserve(ME, "d", into(blue)).unwrap();
        let (before, after) = (view(&old, &old_fleet), view(&lab, &fleet));
        let second = outside(before, after, Some(&first), &here);
        assert!(Arc::ptr_eq(&first, &second));
        let old = lab.clone();
        lab.create("web", |_| ()).unwrap();
        let third = outside(view(&old, &fleet), view(&lab, &fleet), Some(&second), &here);
        assert_ne!(third, second);
        let same = outside(view(&old, &fleet), view(&lab, &fleet), Some(&third), &here);
        assert!(Arc::ptr_eq(&same, &third), "built anew, with nothing new in it");
    }
}
