//! Known and candidate addresses of other nodes.
#![forbid(unsafe_code)]

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use vswitch_proto::id::NodeId;

#[derive(Default)]
pub(crate) struct AddressBook {
    replicated: HashMap<NodeId, SocketAddr>,
    /// Listen addresses that peers announced when they connected. An address is kept only if it differs from the peer's address
    /// in the cluster state.
    announced: HashMap<NodeId, SocketAddr>,
    /// Node addresses that were learned indirectly, from a third node.
    reported: HashMap<NodeId, SocketAddr>,
    /// Fallback addresses at which any node of the cluster might be listening.
    hints: Vec<SocketAddr>,
    /// Addresses at which nodes have authenticated while their own addresses did not answer, such as the public address of a node
    /// behind a one-to-one NAT.
    alternates: BTreeMap<NodeId, SocketAddr>,
    /// Current addresses of the names and addresses with which this node joined, and of those in `--cluster-store`.
    seeds: Vec<SocketAddr>,
    /// The nodes behind NAT, with their private addresses, at which only their neighbors can dial them.
    behind_nat: HashMap<NodeId, SocketAddr>,
    /// See [`Shared::relays`](vswitch_state::Shared::relays). It is `None` until a joining node has the cluster state.
    pub(crate) designated_relays: Option<Vec<NodeId>>,
    /// Whether this node has had no leader for so long that the relays may have changed.
    pub(crate) is_outdated: bool,
}

impl AddressBook {
    /// Stands for the address of a member that has none in the cluster state.
    pub(crate) const UNKNOWN: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

    /// Replaces the node addresses that come from the cluster state. If the cluster state has a new address for a node, any
    /// address that the node announced earlier is discarded.
    pub(crate) fn set_replicated(&mut self, replicated: HashMap<NodeId, SocketAddr>) {
        self.announced.retain(|node, _| {
            let address = replicated.get(node);
            address == self.replicated.get(node) || address == Some(&AddressBook::UNKNOWN)
        });
        self.alternates.retain(|node, address| replicated.get(node) != Some(address));
        self.replicated = replicated;
    }

    pub(crate) fn set_behind_nat(&mut self, nodes: HashMap<NodeId, SocketAddr>) {
        self.announced.retain(|node, _| !nodes.contains_key(node));
        self.alternates.retain(|node, _| !nodes.contains_key(node));
        self.behind_nat = nodes;
    }

    pub(crate) fn is_behind_nat(&self, node: NodeId) -> bool {
        self.behind_nat.contains_key(&node)
    }

    pub(crate) fn private_address(&self, node: NodeId) -> Option<SocketAddr> {
        self.behind_nat.get(&node).copied()
    }

    /// Returns the other nodes that relay. If none are known, these are all that are not behind NAT.
    pub(crate) fn relays(&self) -> Vec<NodeId> {
        let is_relay = |node: &NodeId| {
            self.is_outdated || self.designated_relays.as_ref().is_none_or(|all| all.contains(node))
        };
        self.replicated.keys().copied().filter(is_relay).collect()
    }

    /// Records the listen address that an authenticated node announced.
    pub(crate) fn announce(&mut self, node: NodeId, address: SocketAddr) {
        if !is_usable(address) || self.is_behind_nat(node) || self.replicated.get(&node) == Some(&address) {
            self.announced.remove(&node);
        } else {
            self.announced.insert(node, address);
        }
    }

    pub(crate) fn announced(&self) -> Vec<(NodeId, SocketAddr)> {
        self.announced.iter().map(|(node, address)| (*node, *address)).collect()
    }

    /// Records member addresses that another node reported. They are only hints: a peer at such an address must still
    /// authenticate.
    pub(crate) fn report(&mut self, addresses: Vec<(NodeId, SocketAddr)>) {
        for (node, address) in addresses {
            if self.replicated.get(&node).is_some_and(|known| *known != address) && is_usable(address) {
                self.reported.insert(node, address);
            }
        }
    }

    pub(crate) fn set_hints(&mut self, hints: Vec<SocketAddr>) {
        self.hints = hints;
    }

    pub(crate) fn set_seeds(&mut self, seeds: Vec<SocketAddr>) {
        self.seeds = seeds;
    }

    pub(crate) fn seeds(&self) -> &[SocketAddr] {
        &self.seeds
    }

    pub(crate) fn alternates(&self) -> &BTreeMap<NodeId, SocketAddr> {
        &self.alternates
    }

    /// Records that `node` has authenticated at `address`. Returns whether that changes the node's alternate address.
    pub(crate) fn confirm(&mut self, node: NodeId, address: SocketAddr) -> bool {
        match self.advertised(node).contains(&address) {
            true => self.alternates.remove(&node).is_some(),
            false => self.alternates.insert(node, address) != Some(address),
        }
    }

    /// Returns the known addresses of a node, in order of preference.
    pub(crate) fn addresses(&self, node: NodeId) -> Vec<SocketAddr> {
        let advertised = self.advertised(node);
        let alternate = self.alternates.get(&node).filter(|address| !advertised.contains(address));
        alternate.copied().into_iter().chain(advertised).collect()
    }

    /// Returns the addresses that a node has given as its own.
    pub(crate) fn advertised(&self, node: NodeId) -> Vec<SocketAddr> {
        let known = [self.announced.get(&node), self.replicated.get(&node)];
        let mut addresses: Vec<SocketAddr> = known.into_iter().flatten().copied().collect();
        addresses.retain(|address| *address != AddressBook::UNKNOWN);
        addresses.dedup();
        addresses
    }

    /// Returns fallback addresses to try if a node does not respond at its known addresses.
    pub(crate) fn guesses(&self, node: NodeId) -> Vec<SocketAddr> {
        let addresses = self.addresses(node);
        let is_taken =
            |seed| self.replicated.values().chain(self.alternates.values()).any(|known| known == seed);
        let seeds = self.seeds.iter().filter(|seed| !is_taken(*seed));
        let mut guesses: Vec<_> =
            self.reported.get(&node).into_iter().chain(&self.hints).chain(seeds).copied().collect();
        guesses.retain(|guess| !addresses.contains(guess));
        guesses.sort_unstable();
        guesses.dedup();
        guesses
    }

    pub(crate) fn forget(&mut self, is_gone: impl Fn(NodeId) -> bool) {
        self.announced.retain(|node, _| !is_gone(*node));
        self.reported.retain(|node, _| !is_gone(*node));
        self.alternates.retain(|node, _| !is_gone(*node));
    }
}

fn is_usable(address: SocketAddr) -> bool {
    !address.ip().is_unspecified() && address.port() != 0
}
