//! A seeded simulation of nodes that start and stop containers through partitions, crashes and removals, at protocol level 14.
//!
//! A proposal may be committed at any later time, or never. A node's copy of the state lags behind, and goes back in a crash.

use std::collections::BTreeMap;

use vswitch_proto::command::Role;
use vswitch_proto::id::ContainerId;

use super::*;
use crate::shared::testing::{Fleet, info, into};
use crate::shared::{SPARES_LEVEL, SPARES_PER_NODE};

#[derive(Default)]
struct Node {
    book: LeaseBook,
    stored: BTreeSet<EndpointId>,
    /// The running containers by their number.
    containers: BTreeMap<u8, (EndpointId, Addresses)>,
    /// Index of the node's state in the history.
    applied: usize,
}

struct Simulation {
    fleet: Fleet,
    network: NetworkId,
    history: Vec<Shared>,
    nodes: BTreeMap<NodeId, Node>,
    proposals: Vec<(NodeId, SharedChange)>,
    random: u64,
    /// Whether nodes have the bug of not storing their book before a release.
    skips_storing: bool,
    borrowed: usize,
}

fn cluster(subnet: &str) -> (Fleet, NetworkId) {
    let mut fleet = Fleet::new(3);
    fleet.apply(NodeId(1), SharedChange::RaiseLevel { level: SPARES_LEVEL }).unwrap();
    let network = fleet.create("blue", |network| network.pools = vec![crate::testing::pool(subnet)]).unwrap();
    (fleet, network)
}

fn request(network: NetworkId, endpoint: EndpointId, container: u8) -> Reserve {
    let container_name = format!("c{container}").parse().unwrap();
    Reserve {
        endpoint,
        container: ContainerId([container; 32]),
        container_name,
        attachment: into(network),
        is_fixed: false,
    }
}

/// Advances a random number generator, and returns a number below `bound`.
pub(super) fn below(random: &mut u64, bound: usize) -> usize {
    *random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
    (*random >> 33) as usize % bound
}

impl Simulation {
    fn below(&mut self, bound: usize) -> usize {
        below(&mut self.random, bound)
    }

    fn commit(&mut self, node: NodeId, change: SharedChange) {
        _ = self.fleet.apply(node, change);
        self.history.push(self.fleet.shared.clone());
    }

    /// Starts a container with a quorum. It asks for an address of a random lease or spare, as a container that moves would.
    fn start_with_quorum(&mut self, me: NodeId, container: u8) {
        let mut request = request(self.network, self.fleet.endpoint_id(), container);
        let host = [2, 240][self.below(2)] + self.below(14);
        request.attachment.ipv4 = Some([10, 9, 0, host as u8].into());
        self.proposals.extend(recall(&self.fleet.shared, &request).map(|change| (me, change)));
        self.commit(me, SharedChange::Reserve(request.clone()));
        let node = self.nodes.get_mut(&me).unwrap();
        node.book.hold(request.endpoint);
        node.applied = self.history.len() - 1;
        let lease = self.fleet.shared.lease(&request.endpoint);
        node.containers.extend(lease.map(|lease| (container, (lease.endpoint, lease.addresses))));
        node.book.let_go(&request.endpoint);
    }

    fn step(&mut self) {
        let at = self.below(self.nodes.len());
        let me = *self.nodes.keys().nth(at).unwrap();
        let (roll, container, back) = (self.below(100), self.below(6) as u8, self.below(8));
        let fresh: Vec<EndpointId> = (0..SPARES_PER_NODE).map(|_| self.fleet.endpoint_id()).collect();
        let node = self.nodes.get_mut(&me).unwrap();
        let used: BTreeSet<EndpointId> = node.containers.values().map(|(id, _)| *id).collect();
        let shared = &self.history[node.applied];
        let holdings = Holdings { shared, me, is_used: &|id| used.contains(id) };
        match roll {
            0..30 if node.containers.remove(&container).is_some() => {}
            0..15 => self.start_with_quorum(me, container),
            15..30 => {
                if let Some((id, addresses)) = node.book.borrow(
                    holdings,
                    &request(self.network, fresh[0], container),
                    Borrower { local: &State::new(), is_unnamed: false, has_quorum: false },
                ) {
                    node.containers.insert(container, (id, addresses));
                    node.book.let_go(&id);
                    self.proposals.push((me, SharedChange::Occupy(request(self.network, id, container))));
                    self.borrowed += 1;
                }
            }
            30..45 => {
                let leases = shared.leases_of(me).map(|lease| lease.endpoint);
                let unwanted = leases.chain(node.book.unwanted_spares(holdings)).collect();
                let endpoints = node.book.give_up(holdings, unwanted);
                node.stored.retain(|id| self.skips_storing || !endpoints.contains(id));
                self.proposals.push((me, SharedChange::Release { endpoints }));
            }
            45..50 => {
                fresh.iter().for_each(|id| node.book.hold(*id));
                fresh.iter().for_each(|id| node.book.let_go(id));
                node.applied = self.history.len();
                self.commit(me, SharedChange::AddSpares { network: self.network, endpoints: fresh });
            }
            50..60 => node.stored = node.book.idle(holdings),
            60..66 => node.applied = self.history.len() - 1,
            66..74 => {
                node.book = LeaseBook::new(node.stored.iter().copied().chain(used.iter().copied()));
                node.applied = node.applied.saturating_sub(back);
            }
            74 if me != NodeId(1) => {
                self.nodes.remove(&me);
                self.commit(NodeId(1), SharedChange::RemoveNode { node: me });
                let number = self.nodes.keys().map(|id| id.0).chain([me.0]).max().unwrap() + 1;
                let new = self.fleet.add(info(number as u8), Role::Learner).unwrap();
                self.nodes.insert(new, Node::default());
            }
            _ if self.proposals.is_empty() => {}
            _ => {
                let at = self.below(self.proposals.len());
                let (node, change) = self.proposals.swap_remove(at);
                self.commit(node, change);
            }
        }
    }

    /// Returns the number of borrowed addresses, or the step at which two members' containers had the same address.
    fn run(seed: u64, skips_storing: bool) -> Result<usize, usize> {
        let (fleet, network) = cluster("10.9.0.0/24");
        let (history, nodes) =
            (vec![fleet.shared.clone()], (1..=3).map(|id| (NodeId(id), Node::default())).collect());
        let mut simulation = Simulation {
            fleet,
            network,
            history,
            nodes,
            proposals: Vec::new(),
            random: seed,
            skips_storing,
            borrowed: 0,
        };
        for step in 0..600 {
            simulation.step();
            let mut held = BTreeSet::new();
            let mut containers = simulation.nodes.values().flat_map(|node| node.containers.values());
            if !containers.all(|(_, addresses)| held.insert(addresses.ipv4)) {
                return Err(step);
            }
        }
        let shared = &simulation.fleet.shared;
        assert_eq!(Shared::from_bytes(&shared.to_bytes()).map(|read| read.digest()), Ok(shared.digest()));
        Ok(simulation.borrowed)
    }
}

#[test]
fn no_address_is_held_twice() {
    let run = |seed| Simulation::run(seed, false).unwrap_or_else(|step| panic!("seed {seed}, step {step}"));
    assert!((0..100).map(run).sum::<usize>() > 1000, "too few addresses were borrowed");
}

#[test]
fn the_simulation_detects_a_release_that_is_not_stored_first() {
    assert!((0..300).any(|seed| Simulation::run(seed, true).is_err()));
}

#[test]
fn spares_come_from_the_top_of_networks_that_have_room() {
    let add = |fleet: &mut Fleet, network| {
        let endpoints = (0..20).map(|_| fleet.endpoint_id()).collect();
        fleet.apply(NodeId(2), SharedChange::AddSpares { network, endpoints }).unwrap();
        fleet
            .shared
            .spares_in(&network)
            .iter()
            .map(|spare| spare.addresses.ipv4.unwrap().octets()[3])
            .collect::<Vec<_>>()
    };
    let (mut fleet, small) = cluster("10.9.0.0/26");
    assert!(add(&mut fleet, small).is_empty());
    let (mut fleet, network) = cluster("10.9.0.0/24");
    assert_eq!(add(&mut fleet, network), [254, 253, 252, 251, 250, 249, 248, 247]);
    for container in 0..200 {
        assert_eq!(fleet.shared.is_crowded(&network), container > 181);
        let request = request(network, fleet.endpoint_id(), container);
        fleet.apply(NodeId(1), SharedChange::Reserve(request.clone())).unwrap();
        assert_eq!(fleet.ipv4(request.endpoint), format!("10.9.0.{}", container + 2));
    }
}
