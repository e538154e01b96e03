//! Tests planning for overlay networks from the perspective of one cluster node.

use std::sync::Arc;

use vswitch_proto::command::{Addresses, Command, NetworkKind, NodeInfo, SharedChange};
use vswitch_proto::id::NodeId;

use super::*;
use crate::Shared;
use crate::shared::Lease;
use crate::shared::testing::{info, into};
use crate::testing::cluster_node::{ClusterNode, ME, node_step, take};
use vswitch_datapath::tables::Map;
use vswitch_proto::command::options::{LAN_OPTION, PARENT_NODE_OPTION, PARENT_OPTION, VXLAN_REMOTE_OPTION};

/// Returns the states of a node that has never been in a cluster.
fn nothing() -> (State, Shared) {
    (State::new(), Shared::new())
}

#[test]
fn a_lease_becomes_an_interface() {
    let mut node = ClusterNode::new();
    let blue = node.fleet.create("blue", |_| ()).unwrap();
    node.fleet.reserve(NodeId(1), "remote", into(blue)).unwrap();
    let before = node.clone();
    let c = node.run("c", vec![into(blue)]);
    let done = actions(before.view(), node.view(), &SETTINGS);
    let [Action::Attach(attach), Action::WriteHosts { content, .. }] = &done[..] else { panic!("{done:?}") };
    assert_eq!((attach.container, attach.interface.as_str(), attach.mtu), (c, "eth0", 1550));
    assert_eq!(attach.addresses, ["10.0.0.3/24".parse::<IpNet>().unwrap()]);
    assert_eq!(attach.mac.to_string(), "02:42:0a:00:00:03");
    assert_eq!(attach.gateways, ["10.0.0.1".parse::<IpAddr>().unwrap()]);
    let lines = "10.0.0.2\tremote\n10.0.0.2\tremote.blue\n10.0.0.3\tc\n10.0.0.3\tc.blue\n";
    assert!(content.contains(lines), "{content}");
    assert!(content.starts_with(&format!("10.0.0.3\t{}\n", c.short())), "{content}");

    let before = node.clone();
    let (moved, _) = node.fleet.reserve(NodeId(3), "another", into(blue)).unwrap();
    let done = actions(before.view(), node.view(), &SETTINGS);
    let [Action::WriteHosts { container, content, .. }] = &done[..] else { panic!("{done:?}") };
    assert_eq!(*container, c);
    assert!(content.contains("\n10.0.0.4\tanother\n10.0.0.4\tanother.blue\n"), "{content}");
    let before = node.clone();
    node.fleet.release(NodeId(3), moved).unwrap();
    assert_eq!(kinds(&actions(before.view(), node.view(), &SETTINGS)), ["hosts"]);
}

#[test]
fn without_its_lease_an_endpoint_has_a_dead_interface() {
    let mut node = ClusterNode::new();
    let blue = node.fleet.create("blue", |r| r.internal = true).unwrap();
    let c = node.run("c", vec![into(blue)]);
    let endpoint = node.lab.state.endpoint_at(&c, &blue).unwrap().id;
    let attached = node.clone();
    node.fleet.release(ME, endpoint).unwrap();
    let done = actions(attached.view(), node.view(), &SETTINGS);
    assert_eq!(kinds(&done), ["detach", "hosts"]);
    assert!(matches!(&done[0], Action::Detach(detach) if detach.is_kept));
    let vni = node.fleet.shared.network(&blue).unwrap().vni;
    assert!(tables(attached.view(), &SETTINGS).networks.contains_key(&vni));
    let alone = tables(node.view(), &SETTINGS);
    assert!(!alone.networks.contains_key(&vni) && alone.ports.is_empty());

    let detached = node.clone();
    node.reconcile();
    let done = actions(detached.view(), node.view(), &SETTINGS);
    assert_eq!(kinds(&done), ["attach", "routes", "hosts"], "with the same addresses");
    assert_eq!(tables(node.view(), &SETTINGS), tables(attached.view(), &SETTINGS));
    let Action::Attach(attach) = &done[0] else { unreachable!() };
    assert!(attach.is_revived && attach.gateways.is_empty());

    let leased = node.clone();
    node.fleet.apply(NodeId(1), SharedChange::RemoveNode { node: ME }).unwrap();
    assert_eq!(kinds(&actions(leased.view(), node.view(), &SETTINGS)), ["detach", "hosts"]);
    let as_another = View { me: NodeId(3), ..leased.view() };
    assert_eq!(kinds(&actions(leased.view(), as_another, &SETTINGS)), ["detach", "hosts"], "a new id");
    assert_eq!(kinds(&actions(as_another, leased.view(), &SETTINGS)), ["attach", "routes", "hosts"]);

    let removed = node.clone();
    node.lab.disconnect(c, blue).unwrap();
    let done = actions(removed.view(), node.view(), &SETTINGS);
    assert!(matches!(&done[0], Action::Detach(detach) if !detach.is_kept), "{done:?}");
}

#[test]
fn a_container_that_is_renumbered_in_one_step_keeps_its_default_route() {
    let mut node = ClusterNode::new();
    let blue = node.fleet.create("blue", |_| ()).unwrap();
    let c = node.run("c", vec![into(blue)]);
    let endpoint = node.lab.state.endpoint_at(&c, &blue).unwrap().id;
    let before = node.clone();

    let ip = "10.0.0.9".parse().unwrap();
    let addresses = Addresses { mac: MacAddr::from_ipv4(ip), ipv4: Some(ip), ipv6: None };
    node.fleet.release(ME, endpoint).unwrap();
    node.lab.apply(Command::Renumber { endpoint, addresses }).unwrap();
    assert!(node.reconcile());

    let mut host = fresh(before.view());
    host.carry_out(&actions(before.view(), node.view(), &SETTINGS));
    assert_eq!(host, fresh(node.view()));
}

#[test]
fn the_mtu_leaves_room_for_the_tunnel() {
    let mut node = ClusterNode::new();
    let blue = node.fleet.create("blue", |_| ()).unwrap();
    let set = |r: &mut vswitch_proto::command::CreateNetwork| {
        r.options.insert(MTU_OPTION.into(), "1400".into());
    };
    let given = node.fleet.create("given", set).unwrap();
    node.run("c", vec![into(blue), into(given)]);
    let mtus = |node: &ClusterNode, settings: &Settings| {
        let mut mtus: Vec<u32> = tables(node.view(), settings).ports.values().map(|port| port.mtu).collect();
        mtus.sort_unstable();
        mtus
    };
    assert_eq!(mtus(&node, &SETTINGS), [1400, 1550]);
    assert_eq!(mtus(&node, &Settings { underlay_mtu: 9000, ..SETTINGS }), [1400, 8950]);
    for id in [1, 3] {
        node.fleet
            .apply(ME, SharedChange::SetRole { node: ME, role: vswitch_proto::command::Role::Voter })
            .unwrap();
        node.fleet.apply(ME, SharedChange::RemoveNode { node: NodeId(id) }).unwrap();
    }
    let vtep = "2001:db8::2".parse().unwrap();
    let told = SharedChange::UpdateNode { node: ME, info: NodeInfo { vtep, ..info(2) } };
    node.fleet.apply(ME, told).unwrap();
    assert_eq!(mtus(&node, &SETTINGS), [1400, 1530]);
}

#[test]
fn tables_have_the_tunnel_endpoints_of_containers_elsewhere() {
    let mut node = ClusterNode::new();
    let statics = |r: &mut vswitch_proto::command::CreateNetwork| {
        r.ipv6 = true;
        r.options.insert(VXLAN_REMOTE_OPTION.into(), "198.51.100.9,192.0.2.3,192.0.2.2".into());
    };
    let blue = node.fleet.create("blue", statics).unwrap();
    let empty = node.fleet.create("empty", |_| ()).unwrap();
    let (there, _) = node.fleet.reserve(NodeId(1), "there", into(blue)).unwrap();
    node.fleet.reserve(NodeId(1), "too", into(blue)).unwrap();
    node.fleet.reserve(NodeId(1), "elsewhere", into(empty)).unwrap();
    let c = node.run("c", vec![into(blue)]);
    let tables = tables(node.view(), &SETTINGS);
    assert_eq!(tables.networks.len(), 2, "the default bridge, and no network without an endpoint here");
    let ip = |n: u8| IpAddr::from([192, 0, 2, n]);
    assert_eq!(tables.vteps, [ip(1), ip(3)].into_iter().collect());
    let table = &tables.networks[&node.fleet.shared.network(&blue).unwrap().vni];
    let interface = node.lab.interface(c, blue);
    assert_eq!(table.endpoints, [(interface.mac, interface.port)].into_iter().collect());
    assert_eq!(table.gateway.unwrap().ipv4, Some([10, 0, 0, 1].into()));
    let overlay = table.overlay.as_ref().unwrap();
    assert_eq!((overlay.vtep, overlay.remotes.len()), (ip(2), 2));
    let there = node.fleet.shared.lease(&there).unwrap().addresses;
    assert_eq!(overlay.remotes[&there.mac], ip(1));
    let stranger = IpAddr::from([198, 51, 100, 9]);
    assert_eq!(overlay.flood_vteps, [ip(1), ip(3), stranger], "not this node");
    assert_eq!(table.neighbors.len(), 6, "both families, here and there");
    assert_eq!(table.neighbors[&there.ipv6.unwrap().into()], there.mac);
    assert_eq!(table.neighbors[&interface.ipv4.unwrap().into()], interface.mac);
    for (vtep, accepted) in [(ip(1), true), (ip(3), true), (stranger, true), (ip(2), false), (ip(4), false)] {
        assert_eq!(tables.accepts(table, vtep), accepted, "{vtep}");
    }
    let bridge = &tables.networks[&node.lab.state.find_network("bridge").unwrap().vni];
    assert!(!tables.accepts(bridge, ip(1)), "no tunnel ends in a local network");
}

#[test]
fn tables_of_networks_that_are_not_touched_are_kept() {
    let mut node = ClusterNode::new();
    let blue = node.fleet.create("blue", |_| ()).unwrap();
    let red = node.fleet.create("red", |_| ()).unwrap();
    let bridge = node.lab.named("bridge");
    node.run("c", vec![into(blue), into(red), to(bridge)]);
    let vni = |node: &ClusterNode, id| node.view().network(&id).unwrap().vni;
    let mut known = tables(node.view(), &SETTINGS);
    let mut kept = |node: &mut ClusterNode, change: &dyn Fn(&mut ClusterNode)| {
        let before = node.clone();
        change(node);
        let plan = diff(before.view(), node.view(), &known, &SETTINGS);
        assert_eq!(plan.tables, tables(node.view(), &SETTINGS));
        let same = |id: &NetworkId| {
            let vni = vni(node, *id);
            Arc::ptr_eq(&known.networks[&vni], &plan.tables.networks[&vni])
        };
        let kept = [blue, red, bridge].map(|id| same(&id));
        known = plan.tables;
        kept
    };
    assert_eq!(kept(&mut node, &|_| ()), [true; 3]);
    let remote = |node: &mut ClusterNode| _ = node.fleet.reserve(NodeId(1), "r", into(red)).unwrap();
    assert_eq!(kept(&mut node, &remote), [true, false, true]);
    assert_eq!(kept(&mut node, &|node| _ = node.run("d", vec![to(bridge)])), [true, true, false]);
    assert_eq!(kept(&mut node, &|node| _ = node.run("e", vec![into(blue)])), [false, true, true]);
    let moved = NodeInfo { vtep: [192, 0, 2, 99].into(), ..info(1) };
    let update = |node: &mut ClusterNode| {
        let change = SharedChange::UpdateNode { node: NodeId(1), info: moved.clone() };
        node.fleet.apply(ME, change).unwrap();
    };
    assert_eq!(kept(&mut node, &update), [false, false, true]);
    let bind = |of: NodeId, name: Option<&str>| {
        let name = name.map(|name| name.parse().unwrap());
        let change = SharedChange::Bind { network: blue, docker: NetworkId([of.0 as u8; 32]), name };
        move |node: &mut ClusterNode| _ = node.fleet.apply(of, change.clone()).unwrap()
    };
    assert_eq!(kept(&mut node, &bind(ME, None)), [true; 3], "it has no name yet");
    assert_eq!(kept(&mut node, &bind(ME, Some("Front"))), [false, true, true]);
    assert_eq!(kept(&mut node, &bind(NodeId(1), Some("other"))), [true; 3]);
    let tables = tables(node.view(), &SETTINGS);
    let names = &tables.networks[&vni(&node, blue)].names;
    assert_eq!(*names.docker, [Box::<str>::from("front")]);
}

/// Checks the overlay part of a table against the leases.
fn check_overlay(node: &ClusterNode, network: &Network, tables: &Tables) {
    let leases: Vec<_> = node.fleet.shared.leases().filter(|lease| lease.network == network.id).collect();
    let here = |e: &&Endpoint| e.network == network.id && leases.iter().any(|l| l.endpoint == e.id);
    let ports = node.lab.state.endpoints().filter(here).map(|e| e.interface.as_ref().unwrap().port);
    let ports: BTreeSet<PortId> = ports.collect();
    let Some(table) = tables.networks.get(&network.vni) else {
        return assert!(ports.is_empty(), "a network with ports is known");
    };
    assert!(table.ports.iter().eq(&ports));
    let overlay = table.overlay.as_ref().unwrap();
    let vtep = |lease: &Lease| node.fleet.shared.node(lease.node).unwrap().info.vtep;
    let remote = || leases.iter().filter(|lease| lease.node != ME);
    let remotes: Map<MacAddr, IpAddr> = remote().map(|lease| (lease.addresses.mac, vtep(lease))).collect();
    assert_eq!(overlay.remotes, remotes);
    let mut flood: BTreeSet<IpAddr> = remote().map(|lease| vtep(lease)).collect();
    flood.extend(overlay.static_vteps.iter());
    assert!(overlay.flood_vteps.iter().eq(&flood) && !flood.contains(&overlay.vtep));
    let pairs = leases.iter().flat_map(|l| l.addresses.ips().map(|ip| (ip, l.addresses.mac)));
    assert_eq!(table.neighbors, pairs.collect::<Map<_, _>>());
}

/// Returns a change that gives a lease the ID and name of another container, as Docker's leases get them. Without a name, the lease
/// gets or loses a cluster-wide port instead.
fn change_of(lease: &Lease, name: Option<u8>) -> SharedChange {
    let (endpoint, aliases) = (lease.endpoint, lease.aliases.clone());
    if let Some(name) = name {
        let (container, container_name) = (ContainerId([name; 32]), format!("c{name}").parse().unwrap());
        return SharedChange::Describe { endpoint, container, container_name, aliases };
    }
    let port = PublishedPort {
        protocol: Protocol::Tcp,
        host_ip: [0, 0, 0, 0].into(),
        host_port: 8000 + u16::from(lease.addresses.mac.0[5]),
        container_port: 80,
        mode: PublishMode::Cluster,
        nodes: Vec::new(),
    };
    SharedChange::Publish { endpoint, ports: Vec::from_iter(lease.service.is_none().then_some(port)) }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 256, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn updated_tables_equal_new_ones_with_replicas_services_and_lans(
        steps in prop::collection::vec((node_step(), any::<Option<(prop::sample::Index, Option<u8>)>>(), any::<bool>()), 1..80),
        silent in prop::collection::btree_set((1..4u64).prop_map(NodeId), 0..2),
    ) {
        let mut node = ClusterNode::new();
        node.fleet.apply(NodeId(1), SharedChange::RaiseLevel { level: vswitch_proto::stored::newest() }).unwrap();
        let [blue, lan, far_lan] = [
            ("blue", "10.1.0.0/24", &[][..]),
            ("lan", "10.2.0.0/24", &[(LAN_OPTION, "on"), (PARENT_OPTION, "eth0")]),
            ("far", "10.3.0.0/24", &[(LAN_OPTION, "on"), (PARENT_OPTION, "eth1"), (PARENT_NODE_OPTION, info(1).name.as_str())]),
        ].map(|(name, subnet, options)| into(node.fleet.create(name, |r| {
            r.pools = vec![pool(subnet)];
            r.options.extend(options.iter().map(|(key, value)| ((*key).into(), (*value).into())));
        }).unwrap()));
        let replica = Attachment { aliases: vec!["front".parse().unwrap()], ..blue.clone() };
        let networks = [blue.clone(), blue, replica.clone(), replica, lan.clone(), lan, far_lan];
        let outages = &crate::replicas::Outages::of_nodes(&silent);
        let (mut done, mut known) = (node.clone(), tables(View { outages, ..node.view() }, &SETTINGS));
        for (step, change, pause) in &steps {
            take(&mut node, &networks, step);
            let leases: Vec<_> = node.fleet.shared.leases().cloned().collect();
            if let Some((which, name)) = change.filter(|_| !leases.is_empty()) {
                let lease = which.get(&leases);
                let _outcome = node.fleet.apply(lease.node, change_of(lease, name.map(|name| name % 6)));
            }
            if *pause {
                continue;
            }
            let [old, new] = [&done, &node].map(|node| View { outages, ..node.view() });
            let updated = diff(old, new, &known, &SETTINGS).tables;
            prop_assert_eq!(&updated, &tables(new, &SETTINGS));
            if let Some(changed) = updated.changed_ports(&known) {
                let local = [&known, &updated].into_iter().flat_map(|tables| tables.networks.values()).flat_map(|table| &table.ports);
                let differing: BTreeSet<_> = local.filter(|port| known.ports.get(port) != updated.ports.get(port)).collect();
                prop_assert!(changed.iter().eq(differing));
            }
            (done, known) = (node.clone(), updated);
        }
    }

    /// Applying lease changes from this node and other nodes one by one has the same result as planning from scratch.
    #[test]
    fn planning_in_steps_equals_planning_from_scratch(steps in prop::collection::vec((node_step(), any::<bool>()), 1..60)) {
        let mut node = ClusterNode::new();
        let bridge = node.lab.named("bridge");
        let internal = node.lab.create("internal", |r| r.internal = true).unwrap();
        let small = node.fleet.create("small", |r| r.pools = vec![pool("10.9.0.0/29")]).unwrap();
        let six = node.fleet.create("six", |r| {
            r.ipv6 = true;
            r.options.insert(VXLAN_REMOTE_OPTION.into(), "192.0.2.200,198.51.100.1".into());
        });
        let hidden = node.fleet.create("hidden", |r| r.internal = true).unwrap();
        let [here, across] = [
            node.lab.create("here", |r| r.kind = NetworkKind::Wire).unwrap(),
            node.fleet.create("across", |r| r.kind = NetworkKind::Wire).unwrap(),
        ];
        let networks = [to(bridge), to(internal), into(small), into(six.unwrap()), into(hidden), to(here), into(across)];
        let (mut host, mut known) = (Host::default(), Tables::default());
        let empty = nothing();
        let mut done: Option<ClusterNode> = None;
        for (step, pause) in &steps {
            take(&mut node, &networks, step);
            if *pause {
                continue;
            }
            let old = done.as_ref().map_or(View { shared: &empty.1, me: ME, ..View::alone(&empty.0) }, ClusterNode::view);
            let plan = diff(old, node.view(), &known, &SETTINGS);
            host.carry_out(&plan.actions);
            host.forget_dead(&node.lab.state);
            prop_assert_eq!(&host, &fresh(node.view()));
            prop_assert_eq!(&plan.tables, &tables(node.view(), &SETTINGS));
            for network in node.fleet.shared.networks() {
                check_overlay(&node, network, &plan.tables);
            }
            let copy = node.clone();
            prop_assert!(actions(node.view(), copy.view(), &SETTINGS).is_empty());
            (done, known) = (Some(copy), plan.tables);
        }
    }
}
