use super::layout::{Picture, Point, Text, lay_out};
use super::text::{columns, cut};
use super::*;

/// A name with characters that are special in each of the output formats.
const HOSTILE: &str = "a<b>&\"c\\l`#\u{1b}\u{7f}";

fn network(name: &str, detail: &str) -> Network {
    Network { name: name.into(), detail: detail.into() }
}

fn node(name: &str, networks: &[usize], ports: &[&str]) -> Node {
    let edge = |network: &usize| Edge {
        network: *network,
        label: format!("10.0.{network}.{}", name.len() + 2),
        detail: "eth0".into(),
    };
    Node {
        name: name.into(),
        ports: ports.iter().map(ToString::to_string).collect(),
        edges: networks.iter().map(edge).collect(),
        ..Node::default()
    }
}

/// Builds a diagram with the given number of containers on each host. The first `shared` networks span all hosts, and each host
/// also has a network of its own.
fn cluster(containers: &[usize], shared: usize) -> Diagram {
    let mut diagram = Diagram::default();
    let own = (0..containers.len()).map(|host| network("bridge", &format!("172.17.{host}.0/24")));
    diagram.networks =
        (0..shared).map(|n| network(&format!("net{n}"), "10.0.0.0/24 overlay")).chain(own).collect();
    for (count, host) in containers.iter().zip(0..) {
        let node = |n: usize| {
            let (mut networks, ports) = (vec![n % (shared + 1)], ["8080→80", "8443→443"]);
            networks.extend((n % 5 == 4).then_some(shared + host));
            networks.iter_mut().filter(|network| **network == shared).for_each(|network| *network += host);
            networks.dedup();
            node(&format!("service-{n}"), &networks, &ports[..usize::from(n.is_multiple_of(7)) * 2])
        };
        diagram.hosts.push(Host {
            name: format!("host{host}"),
            detail: format!("192.0.2.{host}"),
            nodes: (0..*count).map(node).collect(),
            ..Host::default()
        });
    }
    diagram
}

/// Returns diagrams from small to large, and some edge cases.
fn diagrams() -> Vec<Diagram> {
    let mut silent = cluster(&[3, 0], 1);
    silent.hosts[1].problem =
        "it does not answer within 3 s, so that only its containers in overlays are known".into();
    let mut long = cluster(&[2, 2], 1);
    long.hosts[0].name = "h".repeat(63);
    long.networks[0].name = "n".repeat(63);
    long.hosts[0].nodes[0].name = "東京".repeat(20);
    long.hosts[0].nodes[0].ports =
        (0..40).map(|port| format!("192.0.2.100:{}→{port}/udp", 8000 + port)).collect();
    long.hosts[0].nodes[1].edges[0].label = "fd00:1234:5678:9abc:def0:1234:5678:9abc".into();
    // A lab: links between nodes have no name.
    let mut lab = Diagram { networks: vec![Network::default(); 4], ..Diagram::default() };
    let nodes = [("r1", [0, 1]), ("r2", [1, 2]), ("r3", [2, 3]), ("r4", [3, 0])];
    let nodes = nodes.iter().map(|(name, links)| node(name, links, &[])).collect();
    lab.hosts.push(Host { name: "lab".into(), nodes, ..Host::default() });
    vec![
        Diagram::default(),
        cluster(&[0], 0),
        cluster(&[3], 0),
        cluster(&[200], 3),
        cluster(&[17; 12], 5),
        cluster(&[1, 90, 2, 0, 30], 2),
        silent,
        long,
        lab,
    ]
}

/// Returns the bounding box of a text.
fn area(text: &Text) -> (Point, Point) {
    let (x, y) = text.at;
    ((x, y - text.style.font_size()), (x + text.style.width(columns(&text.text)), y + 2))
}

fn overlap(a: (Point, Point), b: (Point, Point)) -> bool {
    a.0.0 < b.1.0 && b.0.0 < a.1.0 && a.0.1 < b.1.1 && b.0.1 < a.1.1
}

#[test]
fn texts_are_apart_and_within_the_picture() {
    for diagram in diagrams() {
        let Picture { size, texts, blocks, cards, .. } = lay_out(&diagram);
        let areas: Vec<_> = texts.iter().map(area).collect();
        for (at, area) in areas.iter().enumerate() {
            let later = areas[at + 1..].iter().position(|other| overlap(*area, *other));
            assert_eq!(later, None, "{:?} and {:?}", texts[at], later.map(|n| &texts[at + 1 + n]));
            assert!(area.0.0 >= 0 && area.0.1 >= 0 && area.1.0 <= size.0 && area.1.1 <= size.1);
            // No text partially overlaps a block or a card.
            for block in blocks.iter().chain(&cards) {
                let (from, to) = (block.at, (block.at.0 + block.size.0, block.at.1 + block.size.1));
                let is_within = area.0.0 >= from.0 && area.1.0 <= to.0;
                assert!(!overlap(*area, (from, to)) || is_within, "{:?} on {block:?}", texts[at]);
            }
        }
    }
}

#[test]
fn wires_of_two_networks_cross_and_never_run_together() {
    for diagram in diagrams() {
        let picture = lay_out(&diagram);
        let span = |wire: &super::layout::Wire| (wire.from.min(wire.to), wire.from.max(wire.to));
        let mut upright: Vec<_> = picture.wires.iter().filter(|wire| wire.from.0 == wire.to.0).collect();
        upright.sort_by_key(|wire| span(wire));
        for pair in upright.windows(2) {
            let ((first, second), (from, to)) = (span(pair[0]), span(pair[1]));
            let is_together = first.0 == from.0 && from.1 < second.1 && to.1 > first.1;
            assert!(!is_together || pair[0].network == pair[1].network, "{pair:?}");
        }
    }
}

#[test]
fn each_connection_ends_at_a_dot() {
    let diagram = cluster(&[17; 12], 5);
    let picture = lay_out(&diagram);
    let edges: usize = diagram.hosts.iter().flat_map(|host| &host.nodes).map(|node| node.edges.len()).sum();
    let headings: usize = diagram.hosts.iter().map(|host| host.all_networks().len()).sum();
    assert!(picture.dots.len() >= edges + headings);
    for network in 0..5 {
        // The wires of a network are connected: each one touches another.
        let wires: Vec<_> = picture.wires.iter().filter(|wire| wire.network == network).collect();
        let contains = |wire: &super::layout::Wire, at: Point| {
            let (from, to) = (wire.from.min(wire.to), wire.from.max(wire.to));
            from.0 <= at.0 && at.0 <= to.0 && from.1 <= at.1 && at.1 <= to.1
        };
        let touches = |a: &super::layout::Wire, b: &super::layout::Wire| {
            contains(a, b.from) || contains(a, b.to) || contains(b, a.from) || contains(b, a.to)
        };
        let (mut reached, mut next) = (vec![false; wires.len()], vec![0]);
        while let Some(at) = next.pop() {
            if !std::mem::replace(&mut reached[at], true) {
                next.extend(
                    (0..wires.len()).filter(|other| !reached[*other] && touches(wires[at], wires[*other])),
                );
            }
        }
        assert!(reached.iter().all(|reached| *reached), "network {network} is in pieces");
    }
}

#[test]
fn names_stay_text_in_every_format() {
    let mut diagram = cluster(&[1], 0);
    diagram.hosts[0].nodes[0].name = HOSTILE.into();
    diagram.networks[0].name = HOSTILE.into();
    let svg = svg(&diagram);
    assert_eq!(svg.matches(">a&lt;b&gt;&amp;&quot;c\\l`#</text>").count(), 2, "{svg}");
    let dot = dot(&diagram);
    assert_eq!(dot.matches("\"a<b>&amp;\\\"c\\\\l`#").count(), 2, "{dot}");
    let mermaid = mermaid(&diagram);
    assert_eq!(mermaid.matches("\"a#60;b#62;#38;#34;c#92;l#96;#35;").count(), 2, "{mermaid}");
    assert!(![svg, dot, mermaid].concat().contains(['\u{1b}', '\u{7f}']));
}

#[test]
fn a_network_keeps_its_colour_when_others_come() {
    let (before, after) = (cluster(&[3], 2), cluster(&[3], 3));
    let color = |diagram: &Diagram| {
        let svg = svg(diagram);
        let (text, _) = svg.split_once(">net1</text>").unwrap();
        text.rsplit_once("network ").unwrap().1.split('"').next().unwrap().to_owned()
    };
    assert_eq!(color(&before), color(&after));
}

#[test]
fn dot_and_mermaid_have_the_same_parts() {
    let mut diagram = cluster(&[1, 1], 1);
    diagram.hosts[0].nodes[0].ports.truncate(1);
    diagram.hosts[1].nodes[0].ports.clear();
    assert_eq!(
        mermaid(&diagram),
        "flowchart LR\n  \
         subgraph h0[\"host0, 192.0.2.0\"]\n    \
         h0n0([\"net0<br>10.0.0.0/24 overlay\"])\n    \
         h0c0[\"service-0<br>8080→80\"]\n  \
         end\n  \
         subgraph h1[\"host1, 192.0.2.1\"]\n    \
         h1n0([\"net0<br>10.0.0.0/24 overlay\"])\n    \
         h1c0[\"service-0\"]\n  \
         end\n  \
         n0([\"net0\"])\n  \
         h0n0 === n0\n  \
         h0c0 ---|\"10.0.0.11\"| h0n0\n  \
         h1n0 === n0\n  \
         h1c0 ---|\"10.0.0.11\"| h1n0\n"
    );
    let dot = dot(&diagram);
    for part in [
        "subgraph cluster_h0 {\n    label=\"host0\\n192.0.2.0\"\n",
        "    h0c0 [label=\"service-0\\n8080→80\"]\n    h0c0 -- h0n0 [label=\"10.0.0.11\"]\n",
        "  h1n0 -- n0 [style=bold]\n}\n",
    ] {
        assert!(dot.contains(part), "{part} in {dot}");
    }
}

#[test]
fn a_long_text_is_cut() {
    assert_eq!((cut("short", 5), cut("longer", 5)), ("short".into(), "long…".into()));
    assert_eq!((columns("東京"), cut("東京都", 5)), (4, "東京…".into()));
    assert_eq!(["Vi\u{1ec7}t", "e\u{301}", "🚀"].map(columns), [4, 1, 2]);
}
