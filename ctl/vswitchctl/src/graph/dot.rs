//! Renders diagrams in Graphviz's DOT language.

use std::fmt::{self, Write};

use super::text::{Escaped, add_line};
use super::{Diagram, Network};

/// Renders a diagram as DOT. A network gets one graph node on each of its hosts. If it spans hosts, another node connects them.
pub fn dot(diagram: &Diagram) -> String {
    let mut out = String::from(
        "graph vswitch {\n  rankdir=LR\n  fontname=\"sans-serif\"\n  node [shape=box, style=rounded, fontname=\"sans-serif\"]\n  \
         edge [fontname=\"sans-serif\", fontsize=10]\n",
    );
    let spanning = diagram.spanning();

    for (host, at) in diagram.hosts.iter().zip(0..) {
        let label = Label(&[&host.name, &host.detail, &host.problem]);
        add_line!(out, "  subgraph cluster_h{at} {{\n    label={label}");

        for network in host.all_networks() {
            let shown = &diagram.networks[network];
            let shape = shape(shown);
            let label = Label(&[&shown.name, &shown.detail]);
            add_line!(out, "    h{at}n{network} [shape={shape}, style=solid, label={label}]");
        }

        for (node, number) in host.nodes.iter().zip(0..) {
            let ports = node.ports.join(", ");
            let label = Label(&[&node.name, &node.detail, &ports]);
            add_line!(out, "    h{at}c{number} [label={label}]");
            for edge in &node.edges {
                let network = edge.network;
                let label = Label(&[&edge.label]);
                add_line!(out, "    h{at}c{number} -- h{at}n{network} [label={label}]");
            }
        }
        out.push_str("  }\n");
    }

    for (network, _) in spanning.iter().enumerate().filter(|(_, is_spanning)| **is_spanning) {
        let shown = &diagram.networks[network];
        let shape = shape(shown);
        let label = Label(&[&shown.name]);
        add_line!(out, "  n{network} [shape={shape}, style=bold, label={label}]");
        for (at, _) in diagram.hosts.iter().enumerate().filter(|(_, h)| h.all_networks().contains(&network)) {
            add_line!(out, "  h{at}n{network} -- n{network} [style=bold]");
        }
    }

    out.push_str("}\n");
    out
}

/// Returns the shape for a network. A link has no name, so it is drawn as a barely visible point.
fn shape(network: &Network) -> &'static str {
    if network.name.is_empty() { "point" } else { "ellipse" }
}

/// A quoted multi-line label. Empty lines are omitted.
struct Label<'a>(&'a [&'a str]);

impl fmt::Display for Label<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_char('"')?;
        for (line, number) in self.0.iter().filter(|line| !line.is_empty()).zip(0..) {
            f.write_str(if number == 0 { "" } else { "\\n" })?;
            write!(f, "{}", Escaped(line, write_quoted))?;
        }
        f.write_char('"')
    }
}

/// Escapes a character for a Graphviz label, in which backslashes and HTML entities are special.
fn write_quoted(c: char, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    match c {
        '"' | '\\' => write!(f, "\\{c}"),
        '&' => f.write_str("&amp;"),
        c => f.write_char(c),
    }
}
