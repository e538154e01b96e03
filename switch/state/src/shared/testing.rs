//! Builders of shared states, for tests.

use std::net::{IpAddr, SocketAddr};

use vswitch_proto::command::{
    Addresses, Attachment, CreateNetwork, Driver, NodeInfo, Reserve, Role, SharedChange, SharedCommand,
    SharedEnvelope,
};
use vswitch_proto::id::{ContainerId, EndpointId, NetworkId, NodeId, RequestId};

use super::super::testing::{bridge, id32};
use super::{Rejected, Shared, SharedApplied};

/// Shared state for tests, with an ID generator. IDs come from a counter, so every run is the same.
#[derive(Debug, Clone, Default)]
pub struct Fleet {
    pub shared: Shared,
    drawn: u64,
}

pub fn overlay(id: NetworkId, name: &str) -> CreateNetwork {
    CreateNetwork { driver: Driver::Overlay, ..bridge(id, name) }
}

/// Returns the information for node `n`: `hostN` at 192.0.2.N.
pub fn info(n: u8) -> NodeInfo {
    let ip = IpAddr::from([192, 0, 2, n]);
    NodeInfo {
        name: format!("host{n}").parse().unwrap(),
        address: SocketAddr::new(ip, 7946),
        vtep: ip,
        version: "0.1.0".into(),
        certificate: None,
        levels: vswitch_proto::stored::Levels::own(),
        start: Default::default(),
        prefixes: Vec::new(),
        is_behind_nat: false,
    }
}

impl Fleet {
    /// Creates a state with this many nodes. Only the first node is a voter.
    pub fn new(nodes: u8) -> Fleet {
        let mut fleet = Fleet::default();
        for n in 1..=nodes {
            let added = fleet.add(info(n), Role::Voter);
            assert_eq!(added, Ok(NodeId(n.into())));
        }
        fleet
    }

    pub fn add(&mut self, info: NodeInfo, role: Role) -> Result<NodeId, Rejected> {
        let from = self.shared.nodes().next().map_or(NodeId(1), |node| node.id);
        match self.apply(from, SharedChange::AddNode { info, role })? {
            SharedApplied::NodeAdded { node } => Ok(node),
            other => panic!("{other:?}"),
        }
    }

    fn draw(&mut self) -> u64 {
        self.drawn += 1;
        // The offset keeps these IDs distinct from the IDs that a `Lab` generates.
        self.drawn + (1 << 32)
    }

    pub fn network_id(&mut self) -> NetworkId {
        NetworkId(id32(self.draw()))
    }

    pub fn container_id(&mut self) -> ContainerId {
        ContainerId(id32(self.draw()))
    }

    pub fn endpoint_id(&mut self) -> EndpointId {
        EndpointId(id32(self.draw()))
    }

    pub fn envelope(&mut self, from: NodeId, change: SharedChange) -> SharedEnvelope {
        let n = self.draw();
        let command = SharedCommand { from, asked_at: self.shared.requests(), change };
        SharedEnvelope { request_id: RequestId(u128::from(n).to_be_bytes()), at_ms: 1_000 + n, command }
    }

    pub fn apply(&mut self, from: NodeId, change: SharedChange) -> Result<SharedApplied, Rejected> {
        let envelope = self.envelope(from, change);
        self.shared.apply(&envelope)
    }

    /// Creates a network as the first node.
    pub fn create(
        &mut self,
        name: &str,
        change: impl FnOnce(&mut CreateNetwork),
    ) -> Result<NetworkId, Rejected> {
        let mut request = overlay(self.network_id(), name);
        change(&mut request);
        let (id, from) = (request.id, self.shared.nodes().next().unwrap().id);
        self.apply(from, SharedChange::CreateNetwork(request)).map(|_| id)
    }

    /// Reserves a lease for a new container.
    pub fn reserve(
        &mut self,
        from: NodeId,
        container_name: &str,
        attachment: Attachment,
    ) -> Result<(EndpointId, Addresses), Rejected> {
        let container = self.container_id();
        self.reserve_for(from, container, container_name, attachment)
    }

    pub fn reserve_for(
        &mut self,
        from: NodeId,
        container: ContainerId,
        container_name: &str,
        attachment: Attachment,
    ) -> Result<(EndpointId, Addresses), Rejected> {
        let endpoint = self.endpoint_id();
        let container_name = container_name.parse().unwrap();
        let request = Reserve { endpoint, container, container_name, attachment, is_fixed: false };
        match self.apply(from, SharedChange::Reserve(request))? {
            SharedApplied::Reserved { endpoint, addresses } => Ok((endpoint, addresses)),
            other => panic!("{other:?}"),
        }
    }

    pub fn release(&mut self, from: NodeId, endpoint: EndpointId) -> Result<SharedApplied, Rejected> {
        self.apply(from, SharedChange::Release { endpoints: vec![endpoint] })
    }

    pub fn ipv4(&self, endpoint: EndpointId) -> String {
        self.shared.lease(&endpoint).unwrap().addresses.ipv4.unwrap().to_string()
    }
}

/// Returns an attachment to a cluster network.
pub fn into(network: NetworkId) -> Attachment {
    Attachment { scope: vswitch_proto::command::Scope::Cluster, ..super::super::testing::to(network) }
}
