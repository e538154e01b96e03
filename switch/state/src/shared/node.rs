//! Cluster nodes and their roles (voter or learner).

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use vswitch_proto::address::{is_public, is_vtep};
use vswitch_proto::command::{NODE_PREFIXES_MAX, NodeInfo, Role};
use vswitch_proto::id::{EndpointId, NodeId};

use super::{NODES_MAX, Rejected, Shared, SharedApplied, VERSION_BYTES_MAX, VOTERS_MAX};

/// Number of relays in a cluster with fewer voters. Each one costs a node behind NAT some traffic.
const RELAYS_MIN: usize = 3;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node {
    pub id: NodeId,
    pub info: NodeInfo,
    pub role: Role,
    /// The role that the node should have. A learner that should be a voter is promoted once it has caught up with the log,
    /// unless the cluster already has the maximum number of voters.
    pub wanted: Role,
    pub joined_at_ms: u64,
    /// Generation of the CA that signed the node's certificate; see [`Authorities`](super::Authorities).
    pub authority: u64,
}

vswitch_proto::record!(unleveled Node { id, info, role, wanted, joined_at_ms, authority });

impl Node {
    /// Returns the unroutable IP address that the node has in the cluster state while its real address is unknown, because
    /// another node has taken it.
    pub fn placeholder(&self) -> IpAddr {
        self.info.clone().behind_nat(self.id).vtep
    }

    /// Returns the node's tunnel endpoint, unless it is unknown.
    pub fn known_vtep(&self) -> Option<IpAddr> {
        let is_known = self.info.is_behind_nat || self.info.vtep != self.placeholder();
        if is_known { Some(self.info.vtep) } else { None }
    }

    /// Returns the node's tunnel endpoint if it is a public address. For a node behind NAT, its own address counts: the cause may
    /// be a firewall, and the node starts to use VXLAN when that is opened.
    pub fn public_endpoint(&self) -> Option<IpAddr> {
        let endpoint = if self.info.is_behind_nat { self.info.address.ip() } else { self.info.vtep };
        is_public(endpoint).then_some(endpoint)
    }

    /// Returns the node's cluster address, unless it is unknown.
    pub fn known_address(&self) -> Option<SocketAddr> {
        let is_known = self.info.address.ip() != self.placeholder();
        if is_known { Some(self.info.address) } else { None }
    }
}

fn bounded(info: &NodeInfo) -> NodeInfo {
    let mut info = info.clone();
    info.prefixes.truncate(NODE_PREFIXES_MAX);
    info
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Membership {
    Member,
    /// The node was removed, and cannot rejoin under the same ID.
    Removed,
    Unknown,
}

impl Shared {
    /// Returns the nodes, sorted by ID.
    pub fn nodes(&self) -> impl Iterator<Item = &Node> + Clone {
        self.nodes.values().map(Arc::as_ref)
    }

    pub fn node(&self, id: NodeId) -> Option<&Node> {
        self.nodes.get(&id).map(Arc::as_ref)
    }

    pub fn voters(&self) -> impl Iterator<Item = &Node> + Clone {
        self.nodes().filter(|node| node.role == Role::Voter)
    }

    /// Returns the nodes that relay between any two others: the voters and, if those are few, the oldest learners that are not behind
    /// NAT.
    pub fn relays(&self) -> Vec<NodeId> {
        let missing = RELAYS_MIN.saturating_sub(self.voters().count());
        let learners = self.nodes().filter(|node| node.role == Role::Learner && !node.info.is_behind_nat);
        self.voters().chain(learners.take(missing)).map(|node| node.id).collect()
    }

    /// Returns the learners to promote once they have caught up, in promotion order. Empty if the cluster has the maximum number
    /// of voters.
    pub fn promotable(&self) -> impl Iterator<Item = &Node> + Clone {
        let room = self.voters().count() < VOTERS_MAX;
        self.nodes().filter(move |node| room && node.role == Role::Learner && node.wanted == Role::Voter)
    }

    pub fn membership(&self, id: NodeId) -> Membership {
        if self.nodes.contains_key(&id) {
            Membership::Member
        } else if (1..=self.last_node).contains(&id.0) {
            Membership::Removed
        } else {
            Membership::Unknown
        }
    }

    pub(super) fn add_node(
        &mut self,
        info: &NodeInfo,
        role: Role,
        at_ms: u64,
    ) -> Result<SharedApplied, Rejected> {
        if self.nodes.len() >= NODES_MAX {
            return Err(Rejected::TooManyNodes);
        }
        self.check_info(info, None)?;

        let id = NodeId(self.last_node.checked_add(1).ok_or(Rejected::NodeIdsExhausted)?);
        let (role, wanted) =
            if self.nodes.is_empty() { (Role::Voter, Role::Voter) } else { (Role::Learner, role) };
        let authority = self.authority_generation();
        let node = Node { id, info: bounded(info), role, wanted, joined_at_ms: at_ms, authority };

        self.last_node = id.0;
        self.nodes.insert(id, Arc::new(node));
        Ok(SharedApplied::NodeAdded { node: id })
    }

    pub(super) fn update_node(&mut self, id: NodeId, info: &NodeInfo) -> Result<SharedApplied, Rejected> {
        let node = self.member(id)?;
        self.check_info(info, Some(id))?;
        if info.is_behind_nat && node.role == Role::Voter {
            return Err(Rejected::BehindNat(info.name.clone()));
        }

        let wanted = if info.is_behind_nat { Role::Learner } else { node.wanted };
        let node = Node { info: bounded(info), wanted, ..node.clone() };
        self.nodes.insert(id, Arc::new(node));
        Ok(SharedApplied::NodeUpdated { node: id })
    }

    pub(super) fn set_role(&mut self, id: NodeId, role: Role) -> Result<SharedApplied, Rejected> {
        let node = self.member(id)?;
        match role {
            Role::Voter if node.info.is_behind_nat => {
                return Err(Rejected::BehindNat(node.info.name.clone()));
            }
            Role::Voter if node.role == Role::Learner && self.voters().count() >= VOTERS_MAX => {
                return Err(Rejected::TooManyVoters);
            }
            Role::Learner => self.check_not_last(node)?,
            Role::Voter => {}
        }

        let node = Node { role, wanted: role, ..node.clone() };
        self.nodes.insert(id, Arc::new(node));
        Ok(SharedApplied::RoleSet { node: id, role })
    }

    pub(super) fn remove_node(&mut self, id: NodeId) -> Result<SharedApplied, Rejected> {
        self.check_not_last(self.member(id)?)?;

        let leases: Vec<EndpointId> = self.leases_of(id).map(|lease| lease.endpoint).collect();
        for endpoint in &leases {
            self.take_back(endpoint);
        }
        self.remove_spares(|spare| spare.node == id);
        self.unbind_all(id);
        self.nodes.remove(&id);
        Ok(SharedApplied::NodeRemoved { node: id, released: leases.len() })
    }

    fn member(&self, id: NodeId) -> Result<&Node, Rejected> {
        self.node(id).ok_or(Rejected::NotAMember(id))
    }

    fn check_not_last(&self, node: &Node) -> Result<(), Rejected> {
        let last = node.role == Role::Voter && self.voters().count() == 1;
        if last { Err(Rejected::LastVoter(node.info.name.clone())) } else { Ok(()) }
    }

    /// Validates a node's information and checks it for conflicts with other nodes. `of` is the node's ID if it is already a
    /// member.
    fn check_info(&self, info: &NodeInfo, of: Option<NodeId>) -> Result<(), Rejected> {
        self.check_levels(info)?;

        let NodeInfo { name, address, vtep, version, .. } = info;
        let ip = address.ip();
        if address.port() == 0 || ip.is_unspecified() || ip.is_multicast() {
            return Err(Rejected::InvalidNodeAddress(*address));
        }

        // A node learns that it is behind NAT only after it has joined.
        let is_wrongly_behind_nat =
            info.is_behind_nat && of.is_none_or(|id| *info != info.clone().behind_nat(id));
        if !is_vtep(vtep) || is_wrongly_behind_nat {
            return Err(Rejected::InvalidVtep(*vtep));
        }

        if version.len() > VERSION_BYTES_MAX {
            return Err(Rejected::InvalidVersion(version.chars().take(VERSION_BYTES_MAX).collect()));
        }

        for other in self.nodes().filter(|other| Some(other.id) != of) {
            let holder = || other.info.name.clone();
            if other.info.name == *name {
                return Err(Rejected::NodeNameTaken { name: name.clone(), holder: other.id });
            }
            if other.info.address == *address && !info.is_behind_nat && !other.info.is_behind_nat {
                return Err(Rejected::NodeAddressTaken { address: *address, holder: holder() });
            }
            if other.info.vtep == *vtep {
                return Err(Rejected::VtepTaken { vtep: *vtep, holder: holder() });
            }
            if other.info.vtep.is_ipv6() != vtep.is_ipv6() {
                return Err(Rejected::VtepFamily { vtep: *vtep });
            }
        }
        Ok(())
    }

    /// Checks that a static tunnel endpoint uses the same IP version as the nodes' tunnel endpoints.
    pub(super) fn check_family(&self, remote: IpAddr) -> Result<(), Rejected> {
        if self.nodes().any(|node| node.info.vtep.is_ipv6() != remote.is_ipv6()) {
            return Err(Rejected::VtepFamily { vtep: remote });
        }
        Ok(())
    }
}
