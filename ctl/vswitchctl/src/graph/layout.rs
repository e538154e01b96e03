//! Computes the position of every element in an SVG diagram.
//!
//! Each host is drawn as a card. Its nodes are stacked vertically, grouped under a heading for each network. Each network is a
//! vertical line (a wire) to the left of the nodes, with a dot at every connection, so a node on several networks is drawn only
//! once. The wires of a network that spans hosts leave the cards at the top and join a horizontal line (a bus). A host with many
//! nodes has several columns, whose wires join below the host's name.
//!
//! Wires are assigned to as few lanes as possible: wires that do not overlap vertically share a lane. The font is monospaced, so
//! text widths can be computed without font metrics.

use std::collections::BTreeMap;
use std::ops::Range;

use super::text::{columns, cut};
use super::{Diagram, Host, Node};

// Lengths are in pixels.
const MARGIN: i32 = 20;
const CARD_GAP: i32 = 24;
const PADDING: i32 = 14;
const LANE: i32 = 12;
const HEADING: i32 = 28;
const LINE: i32 = 18;
const NODE_GAP: i32 = 6;
/// Distance between adjacent buses, the horizontal lines that join wires.
const BUS: i32 = 9;

/// Maximum height of a column. A host with more nodes is split into several columns.
const COLUMN_HEIGHT_MAX: i32 = 900;

// Maximum text lengths, in characters. Longer text is truncated.
const HOST_LETTERS_MAX: i32 = 32;
const NAME_LETTERS_MAX: i32 = 26;
const LABEL_LETTERS_MAX: i32 = 24;
const DETAIL_LETTERS_MAX: i32 = 34;
const PORT_LETTERS_MAX: i32 = 24;

/// Maximum number of lines for a node's published ports.
const PORTS_MAX: usize = 6;

/// Preferred ratio of the picture's width to its height.
const ASPECT: f64 = 1.8;

/// A position or a size, in pixels.
pub type Point = (i32, i32);

/// All elements of a picture. Later fields are drawn on top of earlier ones.
#[derive(Debug, Default)]
pub struct Picture {
    pub size: Point,
    pub cards: Vec<Block>,
    pub wires: Vec<Wire>,
    pub blocks: Vec<Block>,
    pub dots: Vec<Dot>,
    pub texts: Vec<Text>,
}

#[derive(Debug)]
pub struct Block {
    pub style: Style,
    pub at: Point,
    pub size: Point,
}

#[derive(Debug)]
pub struct Wire {
    pub network: usize,
    pub from: Point,
    pub to: Point,
}

#[derive(Debug)]
pub struct Dot {
    pub network: usize,
    pub at: Point,
}

#[derive(Debug)]
pub struct Text {
    pub style: Style,
    /// Left end of the text's baseline.
    pub at: Point,
    pub text: String,
    /// Tooltip text. May be empty.
    pub title: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Style {
    Host,
    Detail,
    Problem,
    Network(usize),
    Node,
    Label,
    Port,
}

impl Style {
    /// Returns the font size of this style, in pixels.
    pub const fn font_size(self) -> i32 {
        match self {
            Style::Host => 15,
            Style::Network(_) | Style::Node => 12,
            Style::Detail | Style::Problem | Style::Label | Style::Port => 11,
        }
    }

    /// Returns the width of a text with `letters` characters. A character is assumed to be 0.61 times the font size, as in the
    /// widest common monospaced fonts.
    pub fn width(self, letters: i32) -> i32 {
        (letters * self.font_size() * 61 + 99) / 100
    }
}

/// Lays out a diagram.
pub fn lay_out(diagram: &Diagram) -> Picture {
    let spanning = diagram.spanning();
    let cards: Vec<Card<'_>> = diagram.hosts.iter().map(|host| Card::new(diagram, host, &spanning)).collect();
    let widths = Widths::of(diagram, &cards);
    let mut painter = Painter { diagram, widths, picture: Picture::default() };
    painter.draw_rows(&cards, &arrange(&cards, widths), &spanning);
    painter.picture
}

/// One row of a column: a network heading or a node.
#[derive(Debug, Clone, Copy)]
enum Row<'a> {
    Heading { network: usize, is_repeated: bool },
    Node(&'a Node),
}

impl Row<'_> {
    fn height(self) -> i32 {
        match self {
            Row::Heading { .. } => HEADING,
            Row::Node(node) => node_height(node) + NODE_GAP,
        }
    }
}

/// Returns the height of a node in the diagram, in pixels. Its network connections and its published ports are listed side by
/// side, one per line, so the longer list determines the height.
fn node_height(node: &Node) -> i32 {
    let lines = node.edges.len().max(node.ports.len().min(PORTS_MAX)).max(1);
    lines as i32 * LINE + 2
}

/// A vertical stack of nodes in the diagram. The lines that represent networks run to the left of the nodes. Vertical positions
/// are relative to the top of the column.
#[derive(Debug, Default)]
struct Column<'a> {
    rows: Vec<(i32, Row<'a>)>,
    height: i32,
    strands: BTreeMap<usize, Strand>,
}

/// The part of a network's vertical line (its wire) that lies within one column of the diagram.
#[derive(Debug)]
struct Strand {
    /// The y position of the top of this line segment, or `None` if the line enters the column from above.
    top: Option<i32>,
    bottom: i32,
    /// Horizontal position of this line segment among the column's parallel vertical lines. Lane 0 is closest to the nodes.
    lane: i32,
}

impl<'a> Column<'a> {
    fn push(&mut self, row: Row<'a>) {
        self.rows.push((self.height, row));
        self.height += row.height();
    }

    /// Returns the network and the vertical position of each connection in the column.
    fn joints(&self) -> impl Iterator<Item = (usize, i32)> {
        self.rows.iter().flat_map(|(top, row)| {
            let (heading, node) = match row {
                Row::Heading { network, .. } => (Some((*network, top + HEADING / 2)), None),
                Row::Node(node) => (None, Some(*node)),
            };
            let edges = node.into_iter().flat_map(|node| &node.edges).enumerate();
            heading.into_iter().chain(edges.map(move |(n, edge)| (edge.network, line_middle(*top, n))))
        })
    }

    /// Assigns each network's vertical line to the free lane that is closest to the nodes. `rises` returns whether a network's
    /// line continues above the column.
    fn add_strands(&mut self, rises: impl Fn(usize) -> bool) {
        let mut spans: BTreeMap<usize, (i32, i32)> = BTreeMap::new();
        for (network, height) in self.joints() {
            let (top, bottom) = spans.entry(network).or_insert((height, height));
            (*top, *bottom) = ((*top).min(height), (*bottom).max(height));
        }

        let mut spans: Vec<(Option<i32>, i32, usize)> = spans
            .into_iter()
            .map(|(network, (top, bottom))| ((!rises(network)).then_some(top), bottom, network))
            .collect();
        // Assign lanes first to the lines that enter the column from above. Sort them by their lower end, so that they do not
        // cross each other's connections.
        spans.sort_unstable_by_key(|(top, bottom, network)| (top.is_some(), *bottom, *network));

        let mut ends: Vec<i32> = Vec::new();
        for (top, bottom, network) in spans {
            let from = top.unwrap_or(i32::MIN);
            let free = ends.iter().position(|end| *end < from);
            let lane = free.unwrap_or(ends.len());
            ends.resize(ends.len().max(lane + 1), bottom);
            ends[lane] = bottom;
            self.strands.insert(network, Strand { top, bottom, lane: lane as i32 });
        }
    }
}

/// Returns the vertical center of one of a node's text lines.
fn line_middle(top: i32, line: usize) -> i32 {
    top + 1 + LINE * line as i32 + LINE / 2
}

/// The box that represents one host in the diagram, with its columns of nodes.
#[derive(Debug)]
struct Card<'a> {
    host: &'a Host,
    columns: Vec<Column<'a>>,
    /// Networks that exist only on this host and appear in more than one column.
    buses: Vec<usize>,
}

impl<'a> Card<'a> {
    fn new(diagram: &Diagram, host: &'a Host, spanning: &[bool]) -> Card<'a> {
        let mut columns = split(&sections(diagram, host, spanning));
        let mut places: BTreeMap<usize, usize> = BTreeMap::new();
        for column in &columns {
            let mut networks: Vec<usize> = column.joints().map(|(network, _)| network).collect();
            networks.sort_unstable();
            networks.dedup();
            networks.into_iter().for_each(|network| *places.entry(network).or_default() += 1);
        }
        let buses = places.into_iter().filter(|(network, columns)| *columns > 1 && !spanning[*network]);
        let buses: Vec<usize> = buses.map(|(network, _)| network).collect();
        for column in &mut columns {
            column.add_strands(|network| spanning[network] || buses.contains(&network));
        }
        Card { host, columns, buses }
    }

    /// Returns the height of the card's header, above the columns.
    fn head(&self) -> i32 {
        let lines = [&self.host.detail, &self.host.problem].into_iter().filter(|line| !line.is_empty());
        let buses = if self.buses.is_empty() { 0 } else { self.buses.len() as i32 * BUS + 4 };
        36 + lines.count() as i32 * 16 + buses
    }

    fn height(&self) -> i32 {
        self.head() + self.columns.iter().map(|column| column.height).max().unwrap_or(0) + PADDING - NODE_GAP
    }
}

/// Returns a host's rows, each with the network of its section. A section is a network heading followed by its nodes. Networks
/// that span hosts come first, and nodes without a network come last.
fn sections<'a>(diagram: &Diagram, host: &'a Host, spanning: &[bool]) -> Vec<(Option<usize>, Row<'a>)> {
    let mut networks = host.all_networks();
    networks.retain(|network| !diagram.networks[*network].name.is_empty());
    networks.sort_by_key(|network| !spanning[*network]);

    let places: BTreeMap<usize, usize> =
        networks.iter().enumerate().map(|(place, network)| (*network, place)).collect();
    let mut members: Vec<Vec<&Node>> = vec![Vec::new(); networks.len() + 1];
    for node in &host.nodes {
        let first = node.edges.iter().filter_map(|edge| places.get(&edge.network)).min();
        members[first.copied().unwrap_or(networks.len())].push(node);
    }

    let headings = networks.into_iter().map(Some).chain([None]);
    let section = |(network, nodes): (Option<usize>, Vec<&'a Node>)| {
        let heading = network.map(|network| Row::Heading { network, is_repeated: false });
        let rows = heading.into_iter().chain(nodes.into_iter().map(Row::Node));
        rows.map(move |row| (network, row)).collect::<Vec<_>>()
    };
    headings.zip(members).flat_map(section).collect()
}

/// Distributes rows over columns of about the same height.
fn split<'a>(rows: &[(Option<usize>, Row<'a>)]) -> Vec<Column<'a>> {
    let height: i32 = rows.iter().map(|(_, row)| row.height()).sum();
    let columns_max = (height / COLUMN_HEIGHT_MAX + 1) as usize;
    // A column may begin with a repeated heading.
    let height_max = height / columns_max as i32 + HEADING;

    let mut columns = vec![Column::default()];
    for (section, row) in rows {
        let is_heading = matches!(row, Row::Heading { .. });
        // Keep a heading in the same column as its first node.
        let needed = if is_heading { HEADING + LINE } else { 0 };
        let filled = columns.last().map_or(0, |column| column.height);
        if filled + needed > height_max && columns.len() < columns_max {
            columns.push(Column::default());
        }

        let column = columns.last_mut().expect("there is one from the beginning");
        if let (true, false, Some(network)) = (column.rows.is_empty(), is_heading, *section) {
            column.push(Row::Heading { network, is_repeated: true });
        }
        column.push(*row);
    }
    columns
}

/// The widths that all columns of a picture share.
#[derive(Debug, Clone, Copy)]
struct Widths {
    /// Width of the area for wires, to the left of the nodes.
    wires: i32,
    /// Width of a node's name.
    name: i32,
    node: i32,
    /// Width of the published ports, to the right of the nodes.
    ports: i32,
}

impl Widths {
    fn of(diagram: &Diagram, cards: &[Card<'_>]) -> Widths {
        let nodes = || diagram.hosts.iter().flat_map(|host| &host.nodes);
        let widest = |style: Style, letters_max: i32, texts: &mut dyn Iterator<Item = &String>| {
            style.width(texts.map(|text| columns(text)).max().unwrap_or(0).min(letters_max))
        };

        let name = widest(Style::Node, NAME_LETTERS_MAX, &mut nodes().map(|node| &node.name));
        let mut labels =
            nodes().flat_map(|node| node.edges.iter().map(|edge| &edge.label).chain([&node.detail]));
        let label = widest(Style::Label, LABEL_LETTERS_MAX, &mut labels);
        let ports = widest(Style::Port, PORT_LETTERS_MAX, &mut nodes().flat_map(|node| &node.ports));
        let ports = if ports == 0 { 0 } else { ports + 18 };

        let hosts = widest(Style::Host, HOST_LETTERS_MAX, &mut diagram.hosts.iter().map(|host| &host.name));
        let heading = |network: &super::Network| {
            let name = Style::Network(0).width(columns(&network.name).min(NAME_LETTERS_MAX));
            name + 16 + Style::Detail.width(columns(&network.detail).min(DETAIL_LETTERS_MAX))
        };
        let headings = diagram.networks.iter().map(heading).max().unwrap_or(0);

        let node = (8 + name + 12 + label + 8).max(hosts - ports).max(headings - ports);
        let strands = cards.iter().flat_map(|card| &card.columns).flat_map(|column| column.strands.values());
        let lanes = strands.map(|strand| strand.lane + 1).max().unwrap_or(0);
        Widths { wires: lanes * LANE + 4, name, node, ports }
    }

    fn column(self) -> i32 {
        PADDING + self.wires + self.node + self.ports + PADDING
    }
}

/// Splits the cards into rows, keeping their order, so that the picture comes close to the preferred aspect ratio.
fn arrange(cards: &[Card<'_>], widths: Widths) -> Vec<Range<usize>> {
    let places = |row: &Range<usize>| cards[row.clone()].iter().map(|card| card.columns.len()).sum::<usize>();

    let rows = |columns_max: usize| {
        let mut rows: Vec<Range<usize>> = Vec::new();
        for (at, card) in cards.iter().enumerate() {
            match rows.last_mut() {
                Some(row) if places(&*row) + card.columns.len() <= columns_max => row.end = at + 1,
                _ => rows.push(at..at + 1),
            }
        }
        rows
    };

    // The cost of a layout is its deviation from the preferred aspect ratio plus a penalty for empty space.
    let misfit = |rows: &[Range<usize>]| {
        let widest = rows.iter().map(places).max().unwrap_or(1);
        let used = rows.iter().map(places).sum::<usize>() as f64 / (widest * rows.len().max(1)) as f64;
        let width = widest as i32 * (widths.column() + CARD_GAP);
        let height = |row: &Range<usize>| cards[row.clone()].iter().map(Card::height).max().unwrap_or(0);
        let height: i32 = rows.iter().map(|row| height(row) + 2 * CARD_GAP).sum();
        (f64::from(width) / f64::from(height.max(1)) / ASPECT).ln().abs() + 2.0 * (1.0 - used)
    };

    let widest = cards.iter().map(|card| card.columns.len()).max().unwrap_or(1);
    // Layouts with more columns than this would be too wide for any screen.
    let arrangements = (widest..=widest + 12).map(rows);
    arrangements.min_by(|a, b| misfit(a).total_cmp(&misfit(b))).unwrap_or_default()
}

/// Draws the cards into a picture.
struct Painter<'a> {
    diagram: &'a Diagram,
    widths: Widths,
    picture: Picture,
}

impl Painter<'_> {
    fn draw_rows(&mut self, cards: &[Card<'_>], rows: &[Range<usize>], spanning: &[bool]) {
        let networks_of = |row: &Range<usize>| -> Vec<usize> {
            let mut networks: Vec<usize> =
                cards[row.clone()].iter().flat_map(|card| card.host.all_networks()).collect();
            networks.sort_unstable();
            networks.dedup();
            networks.retain(|network| spanning[*network]);
            networks
        };

        // If a network appears in several rows of hosts, a vertical line on the left connects the rows.
        let mut in_rows: BTreeMap<usize, usize> = BTreeMap::new();
        rows.iter().flat_map(networks_of).for_each(|network| *in_rows.entry(network).or_default() += 1);
        in_rows.retain(|_, rows| *rows > 1);
        let trunks: BTreeMap<usize, i32> =
            in_rows.into_keys().zip(0..).map(|(network, place)| (network, MARGIN + place * BUS)).collect();

        let left = MARGIN + trunks.len() as i32 * BUS + if trunks.is_empty() { 0 } else { BUS };
        let mut top = MARGIN;
        let mut right = left;
        let mut branches: BTreeMap<usize, Vec<i32>> = BTreeMap::new();
        for row in rows {
            let buses = networks_of(row);
            let heights: BTreeMap<usize, i32> =
                buses.iter().zip(0..).map(|(network, place)| (*network, top + place * BUS)).collect();
            top += if buses.is_empty() { 0 } else { buses.len() as i32 * BUS + BUS };

            let mut x = left;
            let mut ends = BTreeMap::new();
            for card in &cards[row.clone()] {
                self.draw_card(card, (x, top), &heights, &mut ends);
                x += card.columns.len() as i32 * self.widths.column() + CARD_GAP;
            }

            for (network, height) in heights {
                if let Some(trunk) = trunks.get(&network) {
                    branches.entry(network).or_default().push(height);
                    ends.entry(network).or_default().push(*trunk);
                }
                self.draw_bus(network, height, ends.remove(&network).unwrap_or_default());
            }

            right = right.max(x - CARD_GAP);
            top += cards[row.clone()].iter().map(Card::height).max().unwrap_or(0) + CARD_GAP;
        }

        for (network, heights) in branches {
            let (x, [first, between @ .., last]) = (trunks[&network], &heights[..]) else { continue };
            self.wire(network, (x, *first), (x, *last));
            between.iter().for_each(|height| self.dot(network, (x, *height)));
        }

        self.picture.size = (right + MARGIN, top - CARD_GAP + MARGIN);
    }

    /// Draws the horizontal line that connects a network's vertical lines. `places` holds their x positions.
    fn draw_bus(&mut self, network: usize, height: i32, mut places: Vec<i32>) {
        places.sort_unstable();
        let [first, between @ .., last] = &places[..] else { return };
        self.wire(network, (*first, height), (*last, height));
        between.iter().for_each(|x| self.dot(network, (*x, height)));
    }

    /// Draws the box for one host. `above` holds the y position of each network's horizontal line above the box. The x positions
    /// of the vertical lines that leave the box are added to `ends`.
    fn draw_card(
        &mut self,
        card: &Card<'_>,
        (x, y): Point,
        above: &BTreeMap<usize, i32>,
        ends: &mut BTreeMap<usize, Vec<i32>>,
    ) {
        let Card { host, columns, buses } = card;
        let size = (columns.len() as i32 * self.widths.column(), card.height());
        self.picture.cards.push(Block { style: Style::Host, at: (x, y), size });

        let text_x = x + PADDING + self.widths.wires;
        let width = self.widths.node + self.widths.ports;
        self.text(Style::Host, (text_x, y + 24), &host.name, width, "");
        let lines = [(Style::Detail, &host.detail), (Style::Problem, &host.problem)];
        let mut base = y + 24;
        for (style, line) in lines.into_iter().filter(|(_, line)| !line.is_empty()) {
            base += 16;
            self.text(style, (text_x, base), line, width, "");
        }

        let mut heights = above.clone();
        heights.extend(buses.iter().zip(0..).map(|(network, place)| (*network, base + 12 + place * BUS)));
        let mut own_ends = BTreeMap::new();
        for (column, n) in columns.iter().zip(0..) {
            let at = (x + n * self.widths.column(), y + card.head());
            self.draw_column(column, at, &heights, &mut own_ends);
        }

        for (network, mut places) in own_ends {
            match buses.contains(&network) {
                true => self.draw_bus(network, heights[&network], places),
                false => ends.entry(network).or_default().append(&mut places),
            }
        }
    }

    fn draw_column(
        &mut self,
        column: &Column<'_>,
        (x, y): Point,
        above: &BTreeMap<usize, i32>,
        ends: &mut BTreeMap<usize, Vec<i32>>,
    ) {
        let content = x + PADDING + self.widths.wires;
        let lane = |network: &usize| content - 10 - column.strands[network].lane * LANE;

        for (network, strand) in &column.strands {
            let x = lane(network);
            let top = strand.top.map_or_else(|| above[network], |top| y + top);
            self.wire(*network, (x, top), (x, y + strand.bottom));
            if strand.top.is_none() {
                ends.entry(*network).or_default().push(x);
            }
        }

        for (network, height) in column.joints() {
            let at = (lane(&network), y + height);
            self.wire(network, at, (content, y + height));
            self.dot(network, at);
        }

        for (top, row) in &column.rows {
            match row {
                Row::Heading { network, is_repeated } => {
                    self.draw_heading(*network, *is_repeated, (content, y + top));
                }
                Row::Node(node) => self.draw_node(node, (content, y + top)),
            }
        }
    }

    fn draw_heading(&mut self, network: usize, is_repeated: bool, (x, y): Point) {
        let shown = &self.diagram.networks[network];
        let style = Style::Network(network);
        let name_width = style.width(columns(&shown.name).min(NAME_LETTERS_MAX));
        self.text(style, (x + 4, y + HEADING / 2 + 4), &shown.name, name_width, "");
        let detail = if is_repeated { "continued" } else { &shown.detail };
        let width = self.widths.node + self.widths.ports - name_width - 12;
        self.text(Style::Detail, (x + name_width + 12, y + HEADING / 2 + 4), detail, width, "");
    }

    fn draw_node(&mut self, node: &Node, (x, y): Point) {
        let Widths { name, node: width, ports, .. } = self.widths;
        let base = |line: usize| line_middle(y, line) + 4;
        self.picture.blocks.push(Block { style: Style::Node, at: (x, y), size: (width, node_height(node)) });
        self.text(Style::Node, (x + 8, base(0)), &node.name, name, "");

        let label_x = x + 8 + name + 12;
        let label_width = width - name - 28;
        for (line, edge) in node.edges.iter().enumerate() {
            self.text(Style::Label, (label_x, base(line)), &edge.label, label_width, &edge.detail);
        }
        if node.edges.is_empty() {
            self.text(Style::Label, (label_x, base(0)), &node.detail, label_width, "");
        }

        for (line, port) in node.ports.iter().take(PORTS_MAX).enumerate() {
            let left_out = node.ports.len() - PORTS_MAX.min(node.ports.len());
            let more = format!("{} more", left_out + 1);
            let is_last = line + 1 == PORTS_MAX && left_out > 0;
            let (text, title) =
                if is_last { (&more, node.ports[line..].join(", ")) } else { (port, String::new()) };

            let text_width = Style::Port.width(columns(text)).min(ports - 18);
            let at = (x + width + 6, line_middle(y, line) - 8);
            self.picture.blocks.push(Block { style: Style::Port, at, size: (text_width + 12, 16) });
            self.text(Style::Port, (at.0 + 6, base(line)), text, text_width, &title);
        }
    }

    /// Draws text, truncated to `width`. If it is truncated and `title` is empty, the full text becomes the tooltip.
    fn text(&mut self, style: Style, at: Point, text: &str, width: i32, title: &str) {
        let shown = cut(text, width * 100 / (style.font_size() * 61));
        let title = if title.is_empty() && shown != text { text } else { title };
        if !shown.is_empty() {
            self.picture.texts.push(Text { style, at, text: shown, title: title.into() });
        }
    }

    fn wire(&mut self, network: usize, from: Point, to: Point) {
        self.picture.wires.push(Wire { network, from, to });
    }

    fn dot(&mut self, network: usize, at: Point) {
        self.picture.dots.push(Dot { network, at });
    }
}
