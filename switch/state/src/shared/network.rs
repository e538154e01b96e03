//! Overlay networks: creation and removal.

use std::collections::BTreeMap;
use std::sync::Arc;

use ipnet::IpNet;
use vswitch_proto::command::options::{Mistake, OptionValues, PARENT_NODE_OPTION};
use vswitch_proto::command::{CreateNetwork, Driver};
use vswitch_proto::id::{Name, NetworkId, NodeId, Vni};

use super::super::network::{in_use, subnets};
use super::super::rejected::Holder;
use super::super::{NETWORKS_MAX, ipam, options};
use super::{Network, Rejected, Shared, SharedApplied};

impl Shared {
    /// Checks the options, subnets and routes of a network as a new cluster with this protocol level would.
    pub fn check_first_network(request: &CreateNetwork, level: u8) -> Result<(), Rejected> {
        let mut empty = Shared { level, ..Shared::new() };
        match empty.create_network(NodeId(1), request, 0) {
            // The new cluster's node does not exist yet.
            Ok(_) | Err(Rejected::InvalidOption { mistake: Mistake::OtherNode, .. }) => Ok(()),
            Err(rejected) => Err(rejected),
        }
    }

    pub(super) fn create_network(
        &mut self,
        from: NodeId,
        request: &CreateNetwork,
        at_ms: u64,
    ) -> Result<SharedApplied, Rejected> {
        if request.driver != Driver::Overlay {
            return Err(Rejected::DriverElsewhere(request.driver));
        }
        if self.networks().any(|n| n.name == request.name) {
            return Err(Rejected::NetworkNameTaken(request.name.clone()));
        }
        if self.networks.contains_key(&request.id) {
            return Err(Rejected::IdTaken(request.id.to_string()));
        }
        if self.networks.len() >= NETWORKS_MAX {
            return Err(Rejected::TooManyNetworks);
        }

        options::check(&request.options, request.driver, request.kind, request.ipv6, self.level)?;
        let pools = ipam::pools(request, &subnets(self.networks()), &self.routed())?;

        let OptionValues { vni: asked, parent_node, .. } = OptionValues::parse(&request.options);
        // Otherwise any node could connect its containers to an interface of another node.
        if let Some(name) = parent_node
            && self.node(from).is_none_or(|node| node.info.name != name)
        {
            let option = PARENT_NODE_OPTION.into();
            let value = name.to_string();
            return Err(Rejected::InvalidOption { option, value, mistake: Mistake::OtherNode });
        }

        let vni = self.free_vni(asked)?;
        let network = Network::new(request, vni, pools, at_ms);
        network.check_routes()?;
        for remote in &network.options.static_vteps {
            self.check_family(*remote)?;
        }

        if asked.is_none() {
            self.next_vni = vni.get() + 1;
        }
        self.networks.insert(network.id, Arc::new(network));
        self.ledgers.insert(request.id, Arc::default());
        Ok(SharedApplied::NetworkCreated { network: request.id })
    }

    /// Chooses the subnet for a new overlay network. If the user requested the subnet `asked`, it is returned, and overlaps are
    /// checked only when the network is created. Otherwise the first free subnet is chosen, preferably one that does not overlap
    /// with the prefixes that the nodes' hosts use.
    pub fn plan_subnet(
        &self,
        asked: Option<IpNet>,
        ipv6: bool,
        network: &NetworkId,
        occupied: &[IpNet],
    ) -> Result<IpNet, Rejected> {
        if let Some(subnet) = asked {
            ipam::check_subnet(subnet)?;
            return Ok(subnet);
        }

        let taken = self.networks().flat_map(|n| n.pools.iter().map(|pool| pool.subnet));
        let unavailable: Vec<IpNet> = taken.chain(occupied.iter().copied()).collect();
        let free = ipam::free_overlay(ipv6, network, &unavailable, &self.routed());
        free.ok_or(Rejected::NoFreePool { ipv6 })
    }

    /// Whether any overlay network is encrypted.
    pub fn has_encrypted_network(&self) -> bool {
        self.networks().any(|network| network.options.encrypted)
    }

    fn routed(&self) -> Vec<IpNet> {
        self.nodes().flat_map(|node| &node.info.prefixes).copied().collect()
    }

    pub(super) fn remove_network(&mut self, id: &NetworkId) -> Result<SharedApplied, Rejected> {
        self.check_unused(id, None)?;
        self.networks.remove(id);
        self.ledgers.remove(id);
        self.spares.remove(id);
        Ok(SharedApplied::NetworkRemoved { network: *id })
    }

    /// Checks that a network can be removed, ignoring the leases and Docker networks of the node `except`.
    pub fn check_unused(&self, id: &NetworkId, except: Option<NodeId>) -> Result<(), Rejected> {
        let network = self.network(id).ok_or(Rejected::UnknownNetwork(*id))?;
        if network.builtin {
            return Err(Rejected::Builtin(network.name.clone()));
        }

        let leases = self.leases_in(id).filter(|lease| Some(lease.node) != except);
        let holders: Vec<Holder> = leases.map(|lease| self.holder(lease)).collect();
        if !holders.is_empty() {
            return Err(in_use(network, holders));
        }
        self.check_unbound(network, except)
    }

    /// Returns the requested VNI if it is free, or the next free VNI if none was requested. The search wraps around, so that a
    /// released VNI is not reused immediately.
    fn free_vni(&self, asked: Option<Vni>) -> Result<Vni, Rejected> {
        let taken: BTreeMap<Vni, &Name> = self.networks().map(|n| (n.vni, &n.name)).collect();
        if let Some(vni) = asked {
            return match taken.get(&vni) {
                Some(network) => Err(Rejected::VniInUse { vni, network: (*network).clone() }),
                None => Ok(vni),
            };
        }

        let start = self.next_vni.clamp(Vni::FIRST_OVERLAY, Vni::MAX + 1);
        let mut candidates = (start..=Vni::MAX).chain(Vni::FIRST_OVERLAY..start).filter_map(Vni::new);
        Ok(candidates.find(|vni| !taken.contains_key(vni)).expect("fewer networks than overlay VNIs"))
    }
}

const _: () = assert!(NETWORKS_MAX < (Vni::MAX - Vni::FIRST_OVERLAY) as usize, "each network has a VNI");

#[cfg(test)]
mod tests {
    use vswitch_proto::command::{NodeInfo, SharedChange};
    use vswitch_proto::stored::Leveled as _;

    use super::super::super::testing::pool;
    use super::super::testing::{Fleet, info};
    use super::*;

    #[test]
    fn a_planned_subnet_avoids_those_of_networks() {
        let mut fleet = Fleet::new(1);
        let ipv6 = Some(NetworkId([5; 32]));
        let net = |text: &str| -> IpNet { text.parse().unwrap() };
        fleet.create("blue", |r| r.pools.push(pool("10.0.0.0/24"))).unwrap();
        let plan = |asked: Option<&str>, ipv6: Option<NetworkId>, occupied: &[IpNet]| {
            let network = ipv6.unwrap_or(NetworkId([0; 32]));
            fleet.shared.plan_subnet(asked.map(net), ipv6.is_some(), &network, occupied)
        };
        assert_eq!(plan(None, None, &[]), Ok(net("10.0.1.0/24")));
        assert_eq!(plan(None, None, &[net("10.0.0.0/15")]), Ok(net("10.2.0.0/24")));
        assert_eq!(plan(Some("10.9.0.0/16"), None, &[]), Ok(net("10.9.0.0/16")));
        assert!(matches!(plan(Some("10.9.0.1/16"), None, &[]), Err(Rejected::SubnetHostBits { .. })));
        assert!(matches!(plan(None, None, &[net("10.0.0.0/8")]), Err(Rejected::NoFreePool { ipv6: false })));
        let first = plan(None, ipv6, &[]).unwrap();
        assert_eq!(first, net("fd05:505:505:505::/64"));
        assert_ne!(plan(None, ipv6, &[first]).unwrap(), first);
    }
    #[test]
    fn a_subnet_is_chosen_that_no_node_needs_for_itself() {
        let mut fleet = Fleet::new(2);
        let net = |text: &str| -> IpNet { text.parse().unwrap() };
        let told = |n: u8, prefixes: &[&str]| {
            let info = NodeInfo { prefixes: prefixes.iter().map(|text| net(text)).collect(), ..info(n) };
            SharedChange::UpdateNode { node: NodeId(n.into()), info }
        };
        let mut created = 0;
        let mut chosen = |fleet: &mut Fleet, occupied: &[&str]| {
            created += 1;
            let occupied = occupied.iter().map(|text| net(text)).collect();
            let id = fleet.create(&format!("net{created}"), |request| request.occupied = occupied).unwrap();
            fleet.shared.network(&id).unwrap().pools[0].subnet
        };
        assert_eq!(told(1, &["10.0.0.0/24"]).level(), 8, "former versions do not read it");
        fleet.apply(NodeId(1), told(1, &["10.0.0.0/24"])).unwrap();
        fleet.apply(NodeId(2), told(2, &["10.0.1.0/24", "10.0.2.0/23"])).unwrap();
        let planned = fleet.shared.plan_subnet(None, false, &NetworkId([0; 32]), &[]);
        assert_eq!(planned, Ok(net("10.0.4.0/24")));
        assert_eq!(chosen(&mut fleet, &[]), net("10.0.4.0/24"));
        // The other node's VPN covers the whole pool. A subnet inside the VPN's route is preferred to one that overlaps its LAN.
        fleet.apply(NodeId(2), told(2, &["10.0.0.0/9", "10.128.0.0/9", "10.0.1.0/24"])).unwrap();
        assert_eq!(chosen(&mut fleet, &[]), net("10.0.2.0/24"));
        let rest = ["10.0.2.0/23", "10.0.4.0/22", "10.0.8.0/21", "10.0.16.0/20", "10.0.32.0/19"];
        let rest = [&rest[..], &["10.0.64.0/18", "10.0.128.0/17", "10.1.0.0/16", "10.2.0.0/15"]].concat();
        let rest = [&rest[..], &["10.4.0.0/14", "10.8.0.0/13", "10.16.0.0/12", "10.32.0.0/11"]].concat();
        let rest = [&rest[..], &["10.64.0.0/10", "10.128.0.0/9"]].concat();
        assert_eq!(chosen(&mut fleet, &rest), net("10.0.0.0/24"));
        // An explicitly requested subnet is granted despite the overlap.
        let asked = fleet.create("asked", |r| r.pools.push(pool("10.0.1.0/24"))).unwrap();
        assert_eq!(fleet.shared.network(&asked).unwrap().pools[0].subnet, net("10.0.1.0/24"));
    }
}
