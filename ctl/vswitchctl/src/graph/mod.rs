//! Renders a network [`Diagram`] as SVG, as Graphviz DOT, or as Mermaid.
//!
//! All three renderers are pure functions that preserve the diagram's order, so their outputs can be diffed.
#![deny(clippy::disallowed_methods)]

mod dot;
mod layout;
mod mermaid;
mod svg;
mod text;

pub use dot::dot;
pub use mermaid::mermaid;
pub use svg::svg;

/// A set of hosts whose nodes, such as containers, are connected by networks.
#[derive(Debug, Clone, Default)]
pub struct Diagram {
    pub hosts: Vec<Host>,
    pub networks: Vec<Network>,
}

#[derive(Debug, Clone, Default)]
pub struct Host {
    pub name: String,
    /// A second line of text about the host, such as its address.
    pub detail: String,
    /// A problem with the host or with the information about it. Empty if there is none.
    pub problem: String,
    /// Indices of the networks to draw on this host even if none of its nodes uses them.
    pub networks: Vec<usize>,
    pub nodes: Vec<Node>,
}

/// A network, or a link between two nodes if it has no name.
#[derive(Debug, Clone, Default)]
pub struct Network {
    pub name: String,
    pub detail: String,
}

#[derive(Debug, Clone, Default)]
pub struct Node {
    pub name: String,
    /// Text shown next to the node's name if it has no connections.
    pub detail: String,
    /// The node's published ports, such as `8080→80`.
    pub ports: Vec<String>,
    pub edges: Vec<Edge>,
}

/// Connection of a node to a network.
#[derive(Debug, Clone, Default)]
pub struct Edge {
    /// Index of the network.
    pub network: usize,
    /// Text shown next to the connection, such as an address.
    pub label: String,
    /// Additional text, shown as a tooltip.
    pub detail: String,
}

impl Host {
    /// Returns the sorted indices of all networks on this host.
    fn all_networks(&self) -> Vec<usize> {
        let used = self.nodes.iter().flat_map(|node| &node.edges).map(|edge| edge.network);
        let mut networks: Vec<usize> = used.chain(self.networks.iter().copied()).collect();
        networks.sort_unstable();
        networks.dedup();
        networks
    }
}

impl Diagram {
    /// Returns, for each network, whether it spans several hosts and therefore uses tunnels.
    fn spanning(&self) -> Vec<bool> {
        let mut hosts = vec![0; self.networks.len()];
        self.hosts.iter().flat_map(Host::all_networks).for_each(|network| hosts[network] += 1);
        hosts.into_iter().map(|hosts| hosts > 1).collect()
    }
}

#[cfg(test)]
mod tests;
