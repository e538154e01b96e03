//! Renders diagrams as Mermaid flowcharts, which GitHub, GitLab and many wikis can display.

use std::fmt::{self, Write};

use super::Diagram;
use super::text::{Escaped, add_line};

/// Renders a diagram as Mermaid, with the same structure as [`dot`](super::dot).
pub fn mermaid(diagram: &Diagram) -> String {
    let mut out = String::from("flowchart LR\n");
    let spanning = diagram.spanning();
    let mut edges = String::new();

    for (host, at) in diagram.hosts.iter().zip(0..) {
        // A subgraph title only has space for one line.
        let texts = [&*host.name, &host.detail, &host.problem];
        let title = texts.into_iter().filter(|text| !text.is_empty()).collect::<Vec<&str>>().join(", ");
        add_line!(out, "  subgraph h{at}[{}]", QuotedText(&[&title]));

        for network in host.all_networks() {
            let shown = &diagram.networks[network];
            add_line!(out, "    h{at}n{network}([{}])", QuotedText(&[&shown.name, &shown.detail]));
            if spanning[network] {
                add_line!(edges, "  h{at}n{network} === n{network}");
            }
        }

        for (node, number) in host.nodes.iter().zip(0..) {
            let label = QuotedText(&[&node.name, &node.detail, &node.ports.join(", ")]);
            add_line!(out, "    h{at}c{number}[{label}]");
            for edge in &node.edges {
                let label = if edge.label.is_empty() {
                    String::new()
                } else {
                    format!("|{}|", QuotedText(&[&edge.label]))
                };
                add_line!(edges, "  h{at}c{number} ---{label} h{at}n{}", edge.network);
            }
        }
        out.push_str("  end\n");
    }

    for (network, _) in spanning.iter().enumerate().filter(|(_, is_spanning)| **is_spanning) {
        let label = QuotedText(&[&diagram.networks[network].name]);
        add_line!(out, "  n{network}([{label}])");
    }

    out + &edges
}

/// A quoted multi-line label. Empty lines are omitted. An empty label becomes a space, because Mermaid rejects empty strings.
struct QuotedText<'a>(&'a [&'a str]);

impl fmt::Display for QuotedText<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.iter().all(|line| line.is_empty()) { "\" " } else { "\"" })?;
        for (line, number) in self.0.iter().filter(|line| !line.is_empty()).zip(0..) {
            f.write_str(if number == 0 { "" } else { "<br>" })?;
            write!(f, "{}", Escaped(line, write_coded))?;
        }
        f.write_char('"')
    }
}

/// Escapes a character with Mermaid's entity codes, because Mermaid interprets HTML and Markdown in labels.
fn write_coded(c: char, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    match c {
        c if c.is_alphanumeric() || " .,:/-→".contains(c) => f.write_char(c),
        c => write!(f, "#{};", u32::from(c)),
    }
}
