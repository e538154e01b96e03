//! Tests claims against a naive model of what the cluster should store about a node.

use std::collections::BTreeSet;
use std::sync::Arc;

use proptest::prelude::*;
use vswitch_proto::command::{Command, DockerChange, Protocol, PublishedPort};
use vswitch_proto::id::NodeId;

use super::*;
use crate::shared::testing::into;
use crate::testing::cluster_node::{ClusterNode, ME, NodeStep, node_step, take};
use crate::testing::{pool, to};
use crate::{Rejected, Snapshot};

/// Random change that affects what the cluster should store about the node.
#[derive(Debug, Clone)]
enum NodeChange {
    Step(NodeStep),
    Rename(u8, u8),
    /// Sets a container's cluster-wide published ports, given as a bit mask.
    Publish(u8, u8),
    AddDockerNetwork(u8, u8),
    RemoveDockerNetwork(u8),
}

fn node_change() -> impl Strategy<Value = NodeChange> {
    prop_oneof![
        12 => node_step().prop_map(NodeChange::Step),
        1 => (0..6u8, 0..6u8).prop_map(|(from, to)| NodeChange::Rename(from, to)),
        2 => (0..6u8, 0..4u8).prop_map(|(container, ports)| NodeChange::Publish(container, ports)),
        1 => (0..3u8, 0..5u8).prop_map(|(docker, network)| NodeChange::AddDockerNetwork(docker, network)),
        1 => (0..3u8).prop_map(NodeChange::RemoveDockerNetwork),
    ]
}

fn port(host_port: u16) -> PublishedPort {
    PublishedPort {
        protocol: Protocol::Tcp,
        host_ip: [0, 0, 0, 0].into(),
        host_port,
        container_port: 8080,
        mode: PublishMode::Cluster,
        nodes: Vec::new(),
    }
}

fn apply(node: &mut ClusterNode, networks: &[Attachment], change: &NodeChange) {
    let found = |name: &u8| node.lab.state.find_container(&format!("c{name}")).ok().map(|c| c.id);
    let command = match change {
        NodeChange::Step(step) => return take(node, networks, step),
        NodeChange::Rename(from, to) => found(from)
            .map(|container| Command::RenameContainer { container, name: format!("c{to}").parse().unwrap() }),
        NodeChange::Publish(name, ports) => found(name).map(|container| {
            let ports = (0..2).filter(|bit| (ports >> bit) & 1 == 1).map(|bit| port(80 + bit)).collect();
            Command::Publish { container, ports }
        }),
        NodeChange::AddDockerNetwork(docker, network) => {
            let Attachment { network, scope, .. } = networks[usize::from(*network)];
            let network = DockerNetwork { id: docker_id(*docker), network, scope, internal: false };
            Some(Command::Docker(DockerChange::AddNetwork { network, local: None }))
        }
        NodeChange::RemoveDockerNetwork(docker) => {
            Some(Command::Docker(DockerChange::RemoveNetwork { network: docker_id(*docker) }))
        }
    };
    // Rejected changes have no effect, which other tests verify.
    let _outcome = command.map(|command| node.lab.apply(command));
}

/// Returns the IDs of this node's leases that a bit mask selects.
fn some_leases(node: &ClusterNode, mask: u8) -> impl Iterator<Item = EndpointId> {
    let numbered = node.fleet.shared.leases_of(ME).zip(0..8);
    numbered.filter(move |(_, bit)| (mask >> bit) & 1 == 1).map(|(lease, _)| lease.endpoint)
}

fn docker_id(n: u8) -> NetworkId {
    NetworkId([n + 100; 32])
}

/// Checks that the cluster's state matches this node's state after the node has proposed its claims.
fn check(node: &ClusterNode) {
    let (local, shared) = (&node.lab.state, &node.fleet.shared);
    let in_overlay = |endpoint: &&Endpoint| shared.network(&endpoint.network).is_some();
    for endpoint in local.endpoints().filter(in_overlay) {
        let addresses = endpoint.interface.as_ref().unwrap().granted();
        let is_taken = shared.leases_in(&endpoint.network).any(|lease| {
            let is_shared = lease.addresses.ips().any(|ip| addresses.ips().any(|own| own == ip));
            lease.endpoint != endpoint.id && (is_shared || lease.addresses.mac == addresses.mac)
        });
        let Some(lease) = shared.lease(&endpoint.id) else {
            assert!(is_taken, "an endpoint lacks a lease that it could have");
            continue;
        };
        assert!(!is_taken && (lease.node, lease.addresses) == (ME, addresses));
        let container = local.container(&endpoint.container).unwrap();
        assert_eq!((lease.container, &lease.container_name), (container.id, &container.name));
        let leased = local.endpoints_of(&container.id).filter(|e| shared.lease(&e.id).is_some());
        let overlays = leased.filter_map(|e| shared.network(&e.network));
        let first = overlays.into_iter().find(|network| !network.internal).map(|network| network.id);
        let wanted = if first == Some(endpoint.network) { &container.ports[..] } else { &[] };
        let known = lease.service.as_ref().map_or(&[][..], |service| &service.ports);
        let mut others = shared.services().filter(|(other, _)| other.endpoint != endpoint.id);
        let is_taken = others.any(|(_, service)| service.ports.iter().any(|port| wanted.contains(port)));
        assert!(known == wanted || is_taken, "{known:?} instead of {wanted:?}");
    }
    assert!(shared.leases_of(ME).all(|lease| local.endpoint(&lease.endpoint).is_some()));
    let bound = shared.bindings_of(ME).map(|binding| (binding.docker, binding.network));
    let of_docker = local.docker_networks().map(|docker| (docker.id, docker.network));
    assert!(bound.eq(of_docker));
}

#[test]
fn a_lease_without_an_endpoint_is_vacated_unless_it_is_held() {
    let mut node = ClusterNode::new();
    let blue = node.fleet.create("blue", |_| ()).unwrap();
    let c = node.run("c1", vec![into(blue)]);
    let endpoint = node.lab.state.endpoint_at(&c, &blue).unwrap().id;
    assert_eq!(claims(node.view(), &HashSet::new()), []);
    node.lab.exit(c).unwrap();
    assert_eq!(claims(node.view(), &HashSet::from([endpoint])), []);
    let generation = node.fleet.shared.lease(&endpoint).unwrap().generation;
    let vacated = SharedChange::Vacate { leases: vec![(endpoint, generation)] };
    assert_eq!(claims(node.view(), &HashSet::new()), [vacated]);
}

#[test]
fn a_refused_reservation_is_repeated_while_the_endpoint_needs_it() {
    let mut node = ClusterNode::new();
    let blue = node.fleet.create("blue", |_| ()).unwrap();
    let c = node.run("c1", vec![into(blue)]);
    let lease = node.fleet.shared.lease_anywhere(&c, &blue).unwrap().clone();
    node.fleet.release(ME, lease.endpoint).unwrap();
    let taken = Attachment { ipv4: lease.addresses.ipv4, ..into(blue) };
    let (other, _) = node.fleet.reserve(NodeId(1), "other", taken).unwrap();
    let claimed = claims(node.view(), &HashSet::new());
    let [refused @ SharedChange::Reserve(_)] = &claimed[..] else { panic!("{claimed:?}") };
    assert!(matches!(node.fleet.shared.foresee(ME, refused), Err(Rejected::AddressInUse { .. })));
    assert!(!node.reconcile());
    assert_eq!(again(node.view(), refused).as_ref(), Some(refused));
    node.fleet.release(NodeId(1), other).unwrap();
    assert!(node.reconcile());
    assert_eq!(again(node.view(), refused), None);
}

#[test]
fn a_cluster_wide_port_moves_to_the_first_overlay_interface_in_one_round() {
    let mut node = ClusterNode::new();
    let [blue, red] = ["blue", "red"].map(|name| node.fleet.create(name, |_| ()).unwrap());
    let container = node.run("c1", vec![into(blue), into(red)]);
    node.lab.apply(Command::Publish { container, ports: vec![port(80)] }).unwrap();
    let served_in = |node: &mut ClusterNode| {
        assert_eq!(refused_publication(node.view(), node.lab.state.container(&container).unwrap()), None);
        node.reconcile();
        node.fleet.shared.services().map(|(lease, _)| lease.network).collect::<Vec<_>>()
    };
    assert_eq!(served_in(&mut node), [blue]);
    node.lab.disconnect(container, blue).unwrap();
    assert_eq!(served_in(&mut node), [red]);
    // The network is now the container's last attachment, but has eth0 again.
    take(&mut node, &[into(blue)], &NodeStep::Connect(1, 0));
    assert_eq!(served_in(&mut node), [blue]);

    let rival = node.run("c2", vec![into(red)]);
    node.lab.apply(Command::Publish { container: rival, ports: vec![port(80)] }).unwrap();
    let refusal = refused_publication(node.view(), node.lab.state.container(&rival).unwrap());
    assert!(matches!(refusal, Some(Rejected::PortPublished { port: 80, .. })), "{refusal:?}");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 256, failure_persistence: None, ..ProptestConfig::default() })]

    /// A node's claims produce the state that a naive comparison expects, and do not affect other nodes.
    #[test]
    fn accepted_claims_make_the_cluster_match_the_node(changes in prop::collection::vec(node_change(), 1..60)) {
        let mut node = ClusterNode::new();
        let bridge = node.lab.named("bridge");
        let small = node.fleet.create("small", |r| r.pools = vec![pool("10.9.0.0/29")]).unwrap();
        let six = node.fleet.create("six", |r| r.ipv6 = true).unwrap();
        let hidden = node.fleet.create("hidden", |r| r.internal = true).unwrap();
        let networks = [to(bridge), into(small), into(six), into(hidden), into(small), into(six), to(bridge)];
        for change in &changes {
            apply(&mut node, &networks, change);
        }
        let foreign = |node: &ClusterNode| {
            let leases = node.fleet.shared.leases().filter(|lease| lease.node != ME).cloned();
            leases.collect::<Vec<Lease>>()
        };
        let before = foreign(&node);
        // Several rounds may be needed, because one container may release what another container was denied earlier.
        prop_assert!((0..20).any(|_| !node.reconcile()), "there are always further claims");
        check(&node);
        prop_assert_eq!(foreign(&node), before);
    }

    /// Each step says whether the node looks for claims, which endpoints are held, and which are down inside their containers.
    #[test]
    fn following_the_changes_finds_the_claims_of_a_full_search(
        steps in prop::collection::vec((node_change(), any::<bool>(), any::<u8>(), prop::option::weighted(0.1, any::<u8>())), 1..60),
    ) {
        let mut node = ClusterNode::new();
        let bridge = node.lab.named("bridge");
        let small = node.fleet.create("small", |r| r.pools = vec![pool("10.9.0.0/29")]).unwrap();
        let six = node.fleet.create("six", |r| r.ipv6 = true).unwrap();
        let cable = node.fleet.create("cable", |r| r.kind = NetworkKind::Wire).unwrap();
        let fixed = Attachment { ipv4: Some([10, 9, 0, 5].into()), ..into(small) };
        let networks = [to(bridge), into(small), into(six), into(cable), fixed, into(six), into(small)];

        let mut unsettled = Unsettled::default();
        let mut down_inside = Arc::default();
        for (change, is_checked, held, down) in steps {
            apply(&mut node, &networks, &change);
            if let Some(down) = down {
                down_inside = Arc::new(some_leases(&node, down).collect::<BTreeSet<_>>());
            }

            let snapshot = Snapshot {
                local: Arc::new(node.lab.state.clone()),
                shared: Arc::new(node.fleet.shared.clone()),
                node: Some(ME),
                down_inside: Arc::clone(&down_inside),
                ..Snapshot::default()
            };
            let view = snapshot.view();
            prop_assert_eq!(unsettled.stale_leases(view), view.stale_leases().collect::<Vec<_>>());
            if is_checked {
                let held = some_leases(&node, held).collect();
                unsettled = unsettled.update(snapshot.clone());
                prop_assert_eq!(unsettled.claims(&held), claims(view, &held));
            }
        }
    }
}
