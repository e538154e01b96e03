//! A seeded simulation of idle addresses under partitions, crashes and removals, with the real local states and claims.
//!
//! A node is cut off whenever it does not catch up. Its proposals may then be committed at any later time, and its copy of the state
//! goes back in a crash.

use std::net::Ipv4Addr;

use vswitch_proto::command::{
    Attachment, Command, ContainerKind, CreateContainer, LabSpec, NewEndpoint, Role,
};
use vswitch_proto::id::ContainerId;

use super::*;
use crate::claims::{claims, has_wrong_lease, replacement, unrecorded};
use crate::shared::SharedApplied;
use crate::shared::testing::{Fleet, info, into};
use crate::testing::{Lab, pool};
use crate::{Rejected, View};

/// Number of addresses for containers in the simulated /28.
const CAPACITY: usize = 13;

struct Node {
    lab: Lab,
    book: LeaseBook,
    /// Index of the node's state in the history.
    applied: usize,
}

impl Node {
    fn new() -> Node {
        Node { lab: Lab::new(), book: LeaseBook::default(), applied: 0 }
    }
}

struct Simulation {
    fleet: Fleet,
    network: NetworkId,
    history: Vec<Shared>,
    nodes: BTreeMap<NodeId, Node>,
    delayed: Vec<(NodeId, SharedChange)>,
    /// The leases of running containers that started with a quorum.
    granted: BTreeMap<EndpointId, NodeId>,
    renumbered: usize,
}

impl Simulation {
    fn new(subnet: &str) -> Simulation {
        let mut fleet = Fleet::new(3);
        fleet.apply(NodeId(1), SharedChange::RaiseLevel { level: IDLE_LEVEL }).unwrap();
        let network = fleet.create("blue", |network| network.pools = vec![pool(subnet)]).unwrap();
        let (history, nodes) =
            (vec![fleet.shared.clone()], (1..=3).map(|id| (NodeId(id), Node::new())).collect());
        Simulation {
            fleet,
            network,
            history,
            nodes,
            delayed: Vec::new(),
            granted: BTreeMap::new(),
            renumbered: 0,
        }
    }

    fn node(&mut self, me: NodeId) -> &mut Node {
        self.nodes.get_mut(&me).unwrap()
    }

    fn view(&self, me: NodeId) -> View<'_> {
        let node = &self.nodes[&me];
        View { shared: &self.history[node.applied], me, ..View::alone(&node.lab.state) }
    }

    fn commit(&mut self, me: NodeId, change: SharedChange) -> Result<SharedApplied, Rejected> {
        let result = self.fleet.apply(me, change);
        self.history.push(self.fleet.shared.clone());
        result
    }

    /// Catches up, and commits the node's claims. Returns those that are rejected.
    fn settle(&mut self, me: NodeId) -> Vec<SharedChange> {
        for _ in 0..10 {
            self.node(me).applied = self.history.len() - 1;
            for claim in claims(self.view(me), &HashSet::new()) {
                if let SharedChange::Reserve(Reserve { endpoint, .. }) = claim
                    && has_wrong_lease(self.view(me), &endpoint)
                {
                    self.commit(me, SharedChange::Release { endpoints: vec![endpoint] }).unwrap();
                } else if let SharedChange::Reserve(Reserve { endpoint, .. }) = claim
                    && let Some(request) = replacement(self.view(me), &endpoint)
                {
                    _ = self.commit(me, SharedChange::Reserve(request));
                    if let Some(addresses) = self.fleet.shared.addresses_of(me, &self.network, &endpoint) {
                        let result = self.node(me).lab.apply(Command::Renumber { endpoint, addresses });
                        self.renumbered += usize::from(result.is_ok());
                    }
                } else {
                    _ = self.commit(me, claim);
                }
                self.node(me).applied = self.history.len() - 1;
            }
        }
        claims(self.view(me), &HashSet::new())
    }

    fn start(
        &mut self,
        me: NodeId,
        number: u8,
        ipv4: Option<Ipv4Addr>,
        has_quorum: bool,
    ) -> Option<Ipv4Addr> {
        let request = Reserve {
            endpoint: self.fleet.endpoint_id(),
            container: ContainerId([number; 32]),
            container_name: format!("c{number}").parse().unwrap(),
            attachment: Attachment { ipv4, ..into(self.network) },
            is_fixed: ipv4.is_some(),
        };
        let node = self.nodes.get_mut(&me).unwrap();
        let local = &node.lab.state;
        let holdings =
            Holdings { shared: &self.history[node.applied], me, is_used: &|id| local.uses_lease(id) };
        let mut leased =
            node.book.borrow(holdings, &request, Borrower { local, is_unnamed: false, has_quorum });
        leased.iter().for_each(|(id, _)| node.book.let_go(id));
        if has_quorum {
            let change = leased.map_or(SharedChange::Reserve(request.clone()), |(endpoint, addresses)| {
                let attachment = request.attachment.with_addresses(addresses);
                SharedChange::Occupy(Reserve { endpoint, attachment, ..request.clone() })
            });
            let Ok(SharedApplied::Reserved { endpoint, addresses }) = self.commit(me, change) else {
                return None;
            };
            self.node(me).applied = self.history.len() - 1;
            leased = Some((endpoint, addresses));
        }
        let (id, addresses) = leased?;
        let create = CreateContainer {
            id: request.container,
            name: request.container_name,
            kind: ContainerKind::Lab(LabSpec::default()),
            attachments: vec![(request.attachment, NewEndpoint { id, lease: Some(addresses) })],
        };
        self.node(me).lab.apply(Command::CreateContainer(create)).ok()?;
        self.node(me).lab.start(request.container).unwrap();
        self.granted.extend(has_quorum.then_some((id, me)));
        addresses.ipv4
    }

    /// Stops and removes a container. Returns `false` if it does not exist.
    fn stop(&mut self, me: NodeId, number: u8) -> bool {
        let (lab, container) = (&mut self.nodes.get_mut(&me).unwrap().lab, ContainerId([number; 32]));
        let Some(endpoint) = lab.state.endpoint_at(&container, &self.network) else { return false };
        self.granted.remove(&endpoint.id);
        lab.exit(container).unwrap();
        lab.apply(Command::RemoveContainer { container }).unwrap();
        true
    }

    /// Starts a container with a quorum, and checks which address it gets.
    fn start_and_check(&mut self, me: NodeId, number: u8, wanted: Option<Ipv4Addr>) {
        self.settle(me);
        let before = self.fleet.shared.clone();
        let (leased, spares) = (before.leases().count(), before.spares_in(&self.network));
        let is_free =
            wanted.map_or(leased < CAPACITY, |_| before.leases().all(|l| l.addresses.ipv4 != wanted));
        let got = self.start(me, number, wanted, true);
        assert_eq!(got.is_some(), is_free, "a request wins over a reservation");
        if wanted.is_some() || got.is_none() {
            return;
        }
        let taken = spares.iter().find(|spare| spare.addresses.ipv4 == got);
        let is_own = |spare: &Spare| spare.node == me && !spare.is_fixed;
        if spares.iter().any(is_own) {
            assert!(taken.is_some_and(is_own), "a node reuses its idle addresses first");
        } else if let Some(taken) = taken {
            assert_eq!(leased + spares.len(), CAPACITY, "another address was free");
            assert!(!taken.is_fixed || spares.iter().all(|spare| spare.is_fixed), "fixed addresses go last");
        }
    }

    /// Stops all containers with a quorum, and starts them without one.
    fn reboot(&mut self, me: NodeId) {
        self.settle(me);
        let view = self.view(me);
        let running = view.interfaces_in(&self.network).map(|(endpoint, interface)| {
            let wanted = view.local.container(&endpoint.container).unwrap().attachments[0].ipv4;
            (endpoint.container.0[0], wanted, interface.ipv4)
        });
        let running: Vec<_> = running.collect();
        (0..6).for_each(|number| _ = self.stop(me, number));
        self.settle(me);
        self.node(me).book = LeaseBook::default();
        for (number, wanted, had) in running {
            let got = self.start(me, number, wanted, false);
            assert_eq!(got, had, "container {number} returns with its address");
        }
    }

    fn step(&mut self, below: &mut impl FnMut(usize) -> usize) {
        let me = *self.nodes.keys().nth(below(3)).unwrap();
        let (number, wanted) =
            (below(6) as u8, (below(4) == 0).then(|| [10, 9, 0, 2 + below(CAPACITY) as u8].into()));
        match below(100) {
            0..55 if self.stop(me, number) => {}
            0..30 => self.start_and_check(me, number, wanted),
            30..55 => _ = self.start(me, number, wanted, false),
            55..65 => self
                .delayed
                .extend(claims(self.view(me), &HashSet::new()).into_iter().map(|claim| (me, claim))),
            65..72 => _ = self.settle(me),
            72..76 => self.reboot(me),
            76..82 => {
                let node = self.node(me);
                (node.book, node.applied) = (LeaseBook::default(), node.applied.saturating_sub(below(8)));
            }
            // The node is removed, and joins again with its containers.
            82 if me != NodeId(1) => {
                self.commit(NodeId(1), SharedChange::RemoveNode { node: me }).unwrap();
                self.granted.retain(|_, node| *node != me);
                let number = self.nodes.keys().max().unwrap().0 + 1;
                let new = self.fleet.add(info(number as u8), Role::Learner).unwrap();
                self.history.push(self.fleet.shared.clone());
                let node = self.nodes.remove(&me).unwrap();
                self.nodes.insert(new, node);
            }
            _ if self.delayed.is_empty() => {}
            _ => {
                let (node, change) = self.delayed.swap_remove(below(self.delayed.len()));
                _ = self.commit(node, change);
            }
        }
    }

    /// Checks that no address would be on two interfaces if all nodes caught up now, and that no granted lease was lost.
    fn check(&self) {
        let (shared, mut attached) = (&self.fleet.shared, BTreeSet::new());
        for &me in self.nodes.keys() {
            let view = View { shared, ..self.view(me) };
            let borrowed: Vec<_> = view.local.endpoints().filter_map(|e| unrecorded(view, &e.id)).collect();
            let shared = &shared.anticipate(me, &borrowed, |id| view.local.uses_lease(id));
            for (_, interface) in (View { shared, ..view }).interfaces_in(&self.network) {
                assert!(attached.insert(interface.ipv4), "{interface:?} has another's address");
            }
        }
        assert!(
            self.granted.keys().all(|id| shared.lease(id).is_some()),
            "a running container lost its lease"
        );
    }

    /// Checks that a container stays without an interface only for a good reason, and that idle addresses do not block a removal.
    fn finish(&mut self) {
        let nodes: Vec<NodeId> = self.nodes.keys().copied().collect();
        for &me in &nodes {
            for claim in self.settle(me) {
                let SharedChange::Reserve(request) = &claim else { panic!("{claim:?}") };
                let mut leases = self.fleet.shared.leases();
                let is_blocked = match request.is_fixed {
                    true => leases.any(|lease| lease.addresses.ipv4 == request.attachment.ipv4),
                    false => leases.count() == CAPACITY,
                };
                assert!(is_blocked, "{claim:?}: {:?}", self.fleet.shared.foresee(me, &claim));
            }
        }
        assert_eq!(Shared::from_bytes(&self.fleet.shared.to_bytes()).as_ref(), Ok(&self.fleet.shared));
        for me in nodes {
            (0..6).for_each(|number| _ = self.stop(me, number));
            assert_eq!(self.settle(me), []);
        }
        self.commit(NodeId(1), SharedChange::RemoveNetwork { network: self.network }).unwrap();
    }
}

#[test]
fn addresses_stay_with_their_node_and_are_never_shared() {
    let run = |seed: u64| {
        println!("seed {seed}");
        let (mut simulation, mut random) = (Simulation::new("10.9.0.0/28"), seed);
        for _ in 0..300 {
            simulation.step(&mut |bound| super::tests::below(&mut random, bound));
            simulation.check();
        }
        simulation.finish();
        simulation.renumbered
    };
    let seeds = std::env::var("LEASE_SEEDS").map_or(40, |count| count.parse().unwrap());
    assert!((0..seeds).map(run).sum::<usize>() > 20, "too few addresses were lost");
}

#[test]
fn a_network_fills_up_although_absent_nodes_have_spares() {
    let Simulation { mut fleet, network, .. } = Simulation::new("10.9.0.0/25");
    for node in [2, 3] {
        let endpoints = (0..8).map(|_| fleet.endpoint_id()).collect();
        fleet.apply(NodeId(node), SharedChange::AddSpares { network, endpoints }).unwrap();
    }
    assert_eq!(fleet.shared.spares_in(&network).len(), 16);
    assert_eq!(std::iter::from_fn(|| fleet.reserve(NodeId(1), "c", into(network)).ok()).count(), 125);
}

#[test]
fn idle_addresses_do_not_pile_up() {
    let (mut simulation, me) = (Simulation::new("10.9.0.0/16"), NodeId(2));
    for number in 0..50 {
        assert_eq!(simulation.start(me, number, None, true), Some([10, 9, 0, 2].into()));
        simulation.stop(me, number);
        simulation.settle(me);
    }
    let Simulation { mut fleet, network, .. } = simulation;
    (0..1100).for_each(|_| _ = fleet.reserve(me, "c", into(network)).unwrap());
    let leases = fleet.shared.leases().map(|lease| (lease.endpoint, lease.generation)).collect();
    fleet.apply(me, SharedChange::Vacate { leases }).unwrap();
    assert_eq!(fleet.shared.spares_in(&network).len(), 1024);
}
