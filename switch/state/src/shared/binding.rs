//! Bindings record which overlay networks are used by Docker networks, which have their own IDs. A bound network cannot be
//! removed.

use std::sync::Arc;

use vswitch_proto::id::{Name, NetworkId, NodeId};

use super::{BINDINGS_MAX, Network, Rejected, Shared, SharedApplied};

/// Record that a Docker network on one node uses an overlay network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Binding {
    /// Docker's ID for the network.
    pub docker: NetworkId,
    pub network: NetworkId,
    pub node: NodeId,
    /// Docker's name for the network, if known.
    pub name: Option<Name>,
}

vswitch_proto::record!(unleveled Binding { docker, network, node, name });

impl Shared {
    /// Returns a node's bindings, sorted by Docker network ID. This scans all bindings.
    pub fn bindings_of(&self, node: NodeId) -> impl Iterator<Item = &Binding> + use<'_> {
        self.bindings().filter(move |binding| binding.node == node)
    }

    /// Returns all bindings, sorted by Docker network ID.
    pub fn bindings(&self) -> impl Iterator<Item = &Binding> {
        self.bindings.values().map(Arc::as_ref)
    }

    pub fn binding(&self, docker: NetworkId, node: NodeId) -> Option<&Binding> {
        self.bindings.get(&(docker, node)).map(Arc::as_ref)
    }

    /// Records that a Docker network on a node uses an overlay network, or updates that record. If `binding` has no Docker
    /// network name, the previously recorded name is kept.
    pub(super) fn bind(&mut self, mut binding: Binding) -> Result<SharedApplied, Rejected> {
        let Binding { docker, node, .. } = binding;
        self.network(&binding.network).ok_or(Rejected::UnknownNetwork(binding.network))?;
        self.check_docker_id(&docker, node)?;

        match self.binding(docker, node) {
            Some(before) => binding.name = binding.name.or_else(|| before.name.clone()),
            None if self.bindings.len() >= BINDINGS_MAX => return Err(Rejected::TooManyBindings),
            None => {}
        }

        self.bindings.insert((docker, node), Arc::new(binding));
        Ok(SharedApplied::Bound { docker })
    }

    pub(super) fn unbind(&mut self, from: NodeId, docker: &[NetworkId]) -> Result<SharedApplied, Rejected> {
        for id in docker {
            self.check_docker_id(id, from)?;
        }

        let before = self.bindings.len();
        for id in docker {
            self.bindings.remove(&(*id, from));
        }
        Ok(SharedApplied::Unbound { unbound: before - self.bindings.len() })
    }

    pub(super) fn unbind_all(&mut self, node: NodeId) {
        let bound: Vec<NetworkId> = self.bindings_of(node).map(|binding| binding.docker).collect();
        for id in bound {
            self.bindings.remove(&(id, node));
        }
    }

    pub(super) fn check_unbound(&self, network: &Network, except: Option<NodeId>) -> Result<(), Rejected> {
        let mut bindings =
            self.bindings().filter(|binding| binding.network == network.id && Some(binding.node) != except);
        let Some(first) = bindings.next() else { return Ok(()) };

        let node = self.node(first.node).expect("a binding is a member's");
        Err(Rejected::NetworkBound {
            network: network.name.clone(),
            docker: first.name.as_ref().map_or_else(|| first.docker.short(), Name::to_string),
            node: node.info.name.clone(),
            more: bindings.count(),
        })
    }
}

#[cfg(test)]
mod tests {
    use vswitch_proto::command::SharedChange;
    use vswitch_proto::stored::WORKING;

    use super::super::testing::Fleet;
    use super::*;

    const ONE: NodeId = NodeId(1);
    const TWO: NodeId = NodeId(2);
    const THREE: NodeId = NodeId(3);

    fn bind(network: NetworkId, docker: u8, name: Option<&str>) -> SharedChange {
        let name = name.map(|name| name.parse().unwrap());
        SharedChange::Bind { network, docker: NetworkId([docker; 32]), name }
    }

    fn text(refused: Result<SharedApplied, Rejected>) -> String {
        refused.unwrap_err().to_string()
    }

    #[test]
    fn a_network_stays_while_it_is_one_of_dockers() {
        let mut fleet = Fleet::new(3);
        let blue = fleet.create("blue", |_| ()).unwrap();
        fleet.apply(TWO, bind(blue, 0xd2, None)).unwrap();
        fleet.apply(THREE, bind(blue, 0xd3, Some("front"))).unwrap();
        let rm = SharedChange::RemoveNetwork { network: blue };
        let refused = text(fleet.apply(ONE, rm.clone()));
        assert!(refused.contains("the Docker network d2d2d2d2d2d2 on node host2 and 1 more"), "{refused}");
        assert!(refused.contains("`docker network rm d2d2d2d2d2d2` on that node"), "{refused}");
        // Another node can neither take over nor remove the binding.
        let unbind = |docker: u8| SharedChange::Unbind { docker: vec![NetworkId([docker; 32])] };
        assert!(fleet.apply(ONE, bind(blue, 0xd2, None)).is_err() && fleet.apply(ONE, unbind(0xd2)).is_err());
        fleet.apply(TWO, bind(blue, 0xd2, Some("blue"))).unwrap();
        fleet.apply(TWO, bind(blue, 0xd2, None)).unwrap();
        let refused = text(fleet.apply(ONE, rm.clone()));
        assert!(refused.contains("the Docker network blue on node host2 and 1 more"), "{refused}");
        assert_eq!(fleet.apply(TWO, unbind(0xd2)), Ok(SharedApplied::Unbound { unbound: 1 }));
        assert_eq!(fleet.apply(TWO, unbind(0xd2)), Ok(SharedApplied::Unbound { unbound: 0 }));
        let refused = text(fleet.apply(ONE, rm.clone()));
        assert!(refused.contains("the Docker network front on node host3: "), "{refused}");
        fleet.apply(ONE, SharedChange::RemoveNode { node: THREE }).unwrap();
        fleet.apply(ONE, rm).unwrap();
        assert_eq!(fleet.apply(TWO, bind(blue, 0xd2, None)), Err(Rejected::UnknownNetwork(blue)));
    }

    #[test]
    fn engines_of_one_disk_image_have_networks_of_one_id() {
        let mut fleet = Fleet::new(2);
        let blue = fleet.create("blue", |_| ()).unwrap();
        fleet.apply(ONE, bind(blue, 0xd1, Some("blue"))).unwrap();
        assert!(fleet.apply(TWO, bind(blue, 0xd1, None)).is_err(), "former versions would refuse it");
        fleet.apply(ONE, SharedChange::RaiseLevel { level: WORKING }).unwrap();
        fleet.apply(TWO, bind(blue, 0xd1, None)).unwrap();
        assert_eq!(Shared::from_bytes(&fleet.shared.to_bytes()).unwrap(), fleet.shared);
        let unbind = SharedChange::Unbind { docker: vec![NetworkId([0xd1; 32])] };
        assert_eq!(fleet.apply(ONE, unbind), Ok(SharedApplied::Unbound { unbound: 1 }));
        let refused = text(fleet.apply(ONE, SharedChange::RemoveNetwork { network: blue }));
        assert!(refused.contains("the Docker network d1d1d1d1d1d1 on node host2: "), "{refused}");
    }
}
