//! Tests networks without IP addresses, including wires.

use vswitch_proto::command::{NetworkKind, SharedChange};
use vswitch_proto::id::NodeId;

use super::*;
use crate::View;
use crate::plan::{Action, Settings, actions};
use crate::shared::testing::into;
use crate::testing::cluster_node::{ClusterNode, ME};

fn wire(request: &mut CreateNetwork) {
    request.kind = NetworkKind::Wire;
}

#[test]
fn a_wire_has_two_ends_without_addresses() {
    let mut lab = Lab::new();
    let net = lab.create("r1-r2", wire).unwrap();
    let [r1, r2] = ["r1", "r2"].map(|name| lab.run(name, vec![to(net)]).unwrap());
    let ends = [r1, r2].map(|end| lab.interface(end, net));
    assert!(ends.iter().all(|end| end.addresses().next().is_none() && end.mac.is_unicast()));
    assert_ne!(ends[0].mac, ends[1].mac);
    let taken =
        "network r1-r2 is a wire, and both of its ends are in use (r1, r2): disconnect one of them first";
    let refused = line(lab.run("r3", vec![to(net)]));
    assert!(refused.starts_with(taken), "{refused}");

    lab.exit(r1).unwrap();
    let refused = line(lab.run("r3", vec![to(net)]));
    assert!(refused.starts_with(taken), "a stopped container keeps its end: {refused}");
    lab.start(r1).unwrap();
    assert_eq!(lab.interface(r1, net).mac, ends[0].mac);
    assert_eq!(State::from_bytes(&lab.state.to_bytes()).unwrap(), lab.state);
    lab.disconnect(r2, net).unwrap();
    lab.run("r3", vec![to(net)]).unwrap();
}

#[test]
fn a_wire_is_full_with_two_ends_on_any_nodes() {
    let mut node = ClusterNode::new();
    let here = node.lab.create("here", wire).unwrap();
    let lan = node.lab.create("lan", |request| request.kind = NetworkKind::Unaddressed).unwrap();
    let across = node.fleet.create("across", wire).unwrap();
    let full = |node: &ClusterNode| {
        [here, across, lan].map(|id| node.view().is_full_wire(node.view().network(&id).unwrap()))
    };
    node.run("a", vec![to(here), to(lan), into(across)]);
    assert_eq!(full(&node), [false, false, false]);
    node.run("b", vec![to(here), to(lan)]);
    assert_eq!(full(&node), [true, false, false]);
    node.fleet.reserve(NodeId(1), "far", into(across)).unwrap();
    assert_eq!(full(&node), [true, true, false]);
}

#[test]
fn options_that_need_addresses_are_refused_in_a_network_without() {
    let mut lab = Lab::new();
    let mut with = |kind, option: &str, value: &str| {
        lab.create(&format!("n{option}"), |request| {
            request.kind = kind;
            request.options.insert(option.into(), value.into());
        })
    };
    for (option, value) in
        [("vswitch.egress", "off"), ("vswitch.isolate", "on"), ("vswitch.port-security", "off")]
    {
        assert_eq!(with(NetworkKind::Wire, option, value), Err(Rejected::NeedsAddresses(option.into())));
    }
    assert!(matches!(with(NetworkKind::Wire, "mtu", "9500"), Err(Rejected::UnknownOption { .. })));
    let strict = with(NetworkKind::Unaddressed, PORT_SECURITY_OPTION, "strict").unwrap();
    let jumbo = with(NetworkKind::Wire, MTU_OPTION, "9500").unwrap();
    let asked = with(NetworkKind::Wire, FASTPATH_OPTION, "off").unwrap();
    let [strict, jumbo, asked] = [strict, jumbo, asked].map(|id| lab.state.network(&id).unwrap());
    assert_eq!((strict.options.port_security, jumbo.options.mtu), (PortSecurity::Strict, Some(9500)));
    assert_eq!(strict.servers(), Servers { dhcp: true, router: true });
    assert!(strict.internal && strict.is_slow() && asked.is_slow() && !jumbo.is_slow());

    let subnet = lab.create("net", |request| {
        wire(request);
        request.pools.push(pool("10.0.0.0/24"));
    });
    assert_eq!(subnet, Err(Rejected::WithoutAddresses));
    let ipv6 = lab.create("net", |request| {
        wire(request);
        request.ipv6 = true;
    });
    assert_eq!(ipv6, Err(Rejected::WithoutAddresses));
    let net = lab.create("net", wire).unwrap();
    assert_eq!(
        line(lab.run("c", vec![at(net, "10.0.0.9")])),
        "network net has no IPv4 subnet: omit the address"
    );
}

#[test]
fn thirty_networks_and_more_need_no_subnets() {
    let mut lab = Lab::new();
    for n in 0..100 {
        lab.create(&format!("wire{n}"), wire).unwrap();
        lab.create(&format!("lan{n}"), |request| request.kind = NetworkKind::Unaddressed).unwrap();
    }
}

/// Returns the links that a change takes up or down, with the names of their containers.
fn changed_links(old: &ClusterNode, new: &ClusterNode) -> Vec<(String, bool)> {
    let settings = Settings { mtu: 1500, underlay_mtu: 1600 };
    let link = |action| match action {
        Action::SetLink { container, link, .. } => {
            Some((new.lab.state.container(&container).unwrap().name.to_string(), link.is_down))
        }
        _ => None,
    };
    let mut links: Vec<_> = actions(old.view(), new.view(), &settings).into_iter().filter_map(link).collect();
    links.sort_unstable();
    links
}

#[test]
fn both_ends_of_a_wire_lose_their_carrier() {
    let mut node = ClusterNode::new();
    let here = node.lab.create("here", wire).unwrap();
    let across = node.fleet.create("across", wire).unwrap();
    let [a, _] = [("a", vec![to(here), into(across)]), ("b", vec![to(here)])]
        .map(|(name, networks)| node.run(name, networks));
    let set = |node: &mut ClusterNode, network, is_down| {
        node.lab.apply(Command::SetLink { container: a, network, is_down }).unwrap();
    };
    for is_down in [true, false] {
        let before = node.clone();
        set(&mut node, here, is_down);
        assert_eq!(changed_links(&before, &node), [("a".into(), is_down), ("b".into(), is_down)]);
    }

    let down_inside = [node.lab.state.endpoint_at(&a, &here).unwrap().id].into();
    let settings = Settings { mtu: 1500, underlay_mtu: 1600 };
    let (up, down) = (node.view(), View { down_inside: &down_inside, ..node.view() });
    for (old, new, is_down) in [(up, down, true), (down, up, false)] {
        let found = actions(old, new, &settings);
        let is_for_other_end = matches!(found[..], [Action::SetLink { container, ref link, .. }] if container != a && link.is_down == is_down);
        assert!(is_for_other_end, "{found:?}");
    }

    let before = node.clone();
    let (far, addresses) = node.fleet.reserve(NodeId(1), "far", into(across)).unwrap();
    assert_eq!(changed_links(&before, &node), [("a".into(), false)], "it has another end now");
    assert_eq!((addresses.ipv4, addresses.ipv6), (None, None));
    let refused = line(node.fleet.reserve(NodeId(3), "third", into(across)));
    assert!(refused.contains("ends are in use (a on node host2, far on node host1)"), "{refused}");
    for is_down in [true, false] {
        let before = node.clone();
        node.fleet.apply(NodeId(1), SharedChange::SetLink { endpoint: far, is_down }).unwrap();
        assert_eq!(changed_links(&before, &node), [("a".into(), is_down)]);
    }
    let own = node.lab.state.endpoint_at(&a, &across).unwrap().id;
    let refused = node.fleet.apply(NodeId(1), SharedChange::SetLink { endpoint: own, is_down: true });
    assert!(matches!(refused, Err(Rejected::LeaseOfAnother(_))), "{refused:?}");
    set(&mut node, across, true);
    assert!(node.reconcile() && node.fleet.shared.lease(&own).unwrap().is_down);
    assert_eq!(node.fleet.shared.lease(&own).unwrap().node, ME);
    assert!(!node.reconcile(), "once");
    let read = Shared::from_bytes(&node.fleet.shared.to_bytes()).unwrap();
    assert_eq!(read.lease(&own), node.fleet.shared.lease(&own));
}
