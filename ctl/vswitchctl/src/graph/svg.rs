//! Renders diagrams as SVG, with a light and a dark color scheme.

use std::collections::BTreeMap;
use std::fmt::{self, Write};

use super::layout::{Block, Picture, Style, Text, lay_out};
use super::text::{Escaped, add_line};
use super::{Diagram, Network};

/// Network colors for light and dark backgrounds. All have enough contrast for text.
const COLORS: [(&str, &str); 8] = [
    ("#0969da", "#58a6ff"),
    ("#bc4c00", "#f0883e"),
    ("#1a7f37", "#3fb950"),
    ("#8250df", "#bc8cff"),
    ("#bf3989", "#f778ba"),
    ("#0b7285", "#39c5cf"),
    ("#9a6700", "#d29922"),
    ("#cf222e", "#ff7b72"),
];

/// Colors of everything other than networks, as tuples of CSS selector, property, light color and dark color.
const GROUNDS: [(&str, &str, &str, &str); 11] = [
    (".ground", "fill", "#f6f8fa", "#0d1117"),
    (".card", "fill", "#ffffff", "#161b22"),
    (".card", "stroke", "#d0d7de", "#3d444d"),
    (".block", "fill", "#f6f8fa", "#21262d"),
    (".block", "stroke", "#d0d7de", "#3d444d"),
    (".port", "fill", "#ddf4ff", "#0c2d6b"),
    (".port", "stroke", "#54aeff", "#1f6feb"),
    ("text", "fill", "#1f2328", "#f0f6fc"),
    (".detail", "fill", "#59636e", "#9198a1"),
    (".problem", "fill", "#cf222e", "#ff7b72"),
    (".dot", "stroke", "#ffffff", "#161b22"),
];

/// Draws a diagram.
pub fn svg(diagram: &Diagram) -> String {
    let Picture { size: (width, height), cards, wires, blocks, dots, texts } = lay_out(diagram);
    let colors = colors(&diagram.networks);

    let mut out = String::new();
    add_line!(
        out,
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {width} {height}\" width=\"{width}\" \
             height=\"{height}\" role=\"img\">\n<title>{}</title>",
        summary(diagram)
    );
    write_style(&mut out);

    add_line!(out, "<rect class=\"ground\" width=\"100%\" height=\"100%\" rx=\"10\"/>");
    cards.iter().for_each(|card| write_block(&mut out, card));
    for wire in wires {
        let (x1, y1) = wire.from;
        let (x2, y2) = wire.to;
        let color = colors[wire.network];
        add_line!(out, "<path class=\"wire n{color}\" d=\"M{x1} {y1}L{x2} {y2}\"/>");
    }

    blocks.iter().for_each(|block| write_block(&mut out, block));
    for dot in dots {
        let (x, y) = dot.at;
        let color = colors[dot.network];
        add_line!(out, "<circle class=\"dot n{color}\" cx=\"{x}\" cy=\"{y}\" r=\"4\"/>");
    }

    texts.iter().for_each(|text| write_text(&mut out, text, &colors));
    out.push_str("</svg>\n");
    out
}

/// Summarizes the diagram in words, for screen readers.
fn summary(diagram: &Diagram) -> String {
    let nodes: usize = diagram.hosts.iter().map(|host| host.nodes.len()).sum();
    let count = |number: usize, what: &str| format!("{number} {what}{}", if number == 1 { "" } else { "s" });
    let networks = diagram.networks.iter().filter(|network| !network.name.is_empty()).count();
    [count(diagram.hosts.len(), "host"), count(networks, "network"), count(nodes, "node")].join(", ")
}

/// Chooses a color for each network by hashing its name. A network has the same color on all hosts, and keeps it in later
/// diagrams unless another network takes that color first.
fn colors(networks: &[Network]) -> Vec<usize> {
    let mut uses = [0; COLORS.len()];
    let mut known = BTreeMap::new();
    let color = |network: &'_ Network| {
        if let Some(color) = known.get(&network.name) {
            return *color;
        }

        let hash = network.name.bytes().fold(0usize, |hash, byte| (hash * 31 + usize::from(byte)) % 65_521);
        let wanted = (0..COLORS.len()).map(|next| (hash + next) % COLORS.len());
        let color = wanted.min_by_key(|color| uses[*color]).unwrap_or(0);

        uses[color] += 1;
        if !network.name.is_empty() {
            known.insert(network.name.clone(), color);
        }
        color
    };

    networks.iter().map(color).collect()
}

fn write_style(out: &mut String) {
    let mut rules = [String::new(), String::new()];
    for (class, property, light, dark) in GROUNDS {
        for (rules, color) in rules.iter_mut().zip([light, dark]) {
            rules.push_str(&format!("{class}{{{property}:{color}}}"));
        }
    }

    for (number, (light, dark)) in COLORS.into_iter().enumerate() {
        for (rules, color) in rules.iter_mut().zip([light, dark]) {
            let both =
                format!(".wire.n{number}{{stroke:{color}}}.dot.n{number},text.n{number}{{fill:{color}}}");
            rules.push_str(&both);
        }
    }

    let [light, dark] = rules;
    add_line!(
        out,
        "<style>\ntext{{font-family:ui-monospace,Menlo,Consolas,\"DejaVu Sans Mono\",\"Liberation Mono\",monospace;\
             white-space:pre}}\n.host,.network{{font-weight:bold}}.wire{{fill:none;stroke-width:2;stroke-linecap:round}}\n\
             {light}\n@media (prefers-color-scheme:dark){{{dark}}}\n</style>"
    );
}

fn write_block(out: &mut String, block: &Block) {
    let Block { style, at: (x, y), size: (width, height) } = block;
    let (class, radius) = match style {
        Style::Host => ("card", 8),
        Style::Port => ("port", 8),
        _ => ("block", 5),
    };
    add_line!(
        out,
        "<rect class=\"{class}\" x=\"{x}\" y=\"{y}\" width=\"{width}\" height=\"{height}\" rx=\"{radius}\"/>"
    );
}

fn write_text(out: &mut String, text: &Text, colors: &[usize]) {
    let Text { style, at: (x, y), text, title } = text;
    let class = match style {
        Style::Host => "host".into(),
        Style::Detail | Style::Label => "detail".into(),
        Style::Problem => "problem".into(),
        Style::Network(network) => format!("network n{}", colors[*network]),
        Style::Node | Style::Port => "name".into(),
    };

    let size = style.font_size();
    let text = Escaped(text, write_xml);
    let title = match title.as_str() {
        "" => String::new(),
        title => format!("<title>{}</title>", Escaped(title, write_xml)),
    };
    add_line!(out, "<text class=\"{class}\" x=\"{x}\" y=\"{y}\" font-size=\"{size}\">{text}{title}</text>");
}

fn write_xml(c: char, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    match c {
        '&' => f.write_str("&amp;"),
        '<' => f.write_str("&lt;"),
        '>' => f.write_str("&gt;"),
        '"' => f.write_str("&quot;"),
        c => f.write_char(c),
    }
}
