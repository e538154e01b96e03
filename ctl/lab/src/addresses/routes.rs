//! Computes a node's routes for `routes: auto`.
//!
//! Nodes and segments are the vertices of a graph, whose edges are the ports with an IPv4 address. Of two shortest paths, the better one has
//! the earliest port that the other lacks. That does not depend on the direction, and each part of a best path is a best path too. A packet
//! therefore stays on its sender's path, and the reply takes the same one back.

use std::collections::{BTreeMap, VecDeque};

use ipnet::Ipv4Net;
use vswitch_proto::api::LinkRoute;

use super::Addressing;

struct Edge<'a> {
    member: usize,
    /// The vertex of the segment. These follow the vertices of the members.
    segment: usize,
    interface: &'a str,
    address: Ipv4Net,
}

impl Edge<'_> {
    fn other_end(&self, vertex: usize) -> usize {
        if vertex == self.member { self.segment } else { self.member }
    }
}

/// The first two edges of a path.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Hop {
    own: usize,
    gateway: usize,
}

/// The best path from the source to a vertex.
#[derive(Clone, Copy)]
struct Path {
    length: usize,
    last_edge: usize,
    hop: Hop,
}

struct Graph<'a> {
    /// The edges in the order of the file.
    edges: Vec<Edge<'a>>,
    /// The edges of each vertex.
    adjacent: Vec<Vec<usize>>,
}

/// Returns the routes from one member to the addresses of all that it can reach.
pub(super) fn of_member(addressing: &Addressing, source: usize) -> Vec<LinkRoute> {
    let graph = Graph::of(addressing);
    let paths = graph.best_paths(addressing, source);

    let mut routes = Vec::new();
    let mut prefixes: BTreeMap<Hop, Vec<Ipv4Net>> = BTreeMap::new();
    for segment in addressing.members.len()..graph.adjacent.len() {
        let is_attached = paths[segment].is_some_and(|path| path.length == 1);
        let mut nearest: Option<Path> = None;
        for &edge in &graph.adjacent[segment] {
            if let Some(path) = paths[graph.edges[edge].member]
                && nearest.is_none_or(|nearest| path.length < nearest.length)
            {
                nearest = Some(path);
            }
        }
        let Some(nearest) = nearest else { continue };

        if !is_attached {
            let subnet = graph.edges[graph.adjacent[segment][0]].address.trunc();
            prefixes.entry(nearest.hop).or_default().push(subnet);
        }

        for &edge in &graph.adjacent[segment] {
            let Edge { member, address, .. } = graph.edges[edge];
            let Some(Path { hop, .. }) = paths[member] else { continue };
            if is_attached && graph.edges[hop.own].segment != segment {
                // The two nodes share several segments. Their own packets take the one that the address is in.
                routes.push(graph.route(address.addr().into(), hop, true));
            } else if !is_attached && hop != nearest.hop {
                prefixes.entry(hop).or_default().push(address.addr().into());
            }
        }
    }

    for (hop, prefixes) in prefixes {
        routes
            .extend(Ipv4Net::aggregate(&prefixes).into_iter().map(|prefix| graph.route(prefix, hop, false)));
    }
    routes
}

impl Graph<'_> {
    fn of(addressing: &Addressing) -> Graph<'_> {
        let members = addressing.members.len();
        let mut graph = Graph { edges: Vec::new(), adjacent: vec![Vec::new(); members] };
        for port in &addressing.ports {
            let Some(address) = port.ipv4 else { continue };
            let segment = members + port.segment;
            if graph.adjacent.len() <= segment {
                graph.adjacent.resize(segment + 1, Vec::new());
            }

            graph.adjacent[port.member].push(graph.edges.len());
            graph.adjacent[segment].push(graph.edges.len());
            graph.edges.push(Edge { member: port.member, segment, interface: &port.interface, address });
        }
        graph
    }

    /// Searches breadth first. The source itself has no path.
    fn best_paths(&self, addressing: &Addressing, source: usize) -> Vec<Option<Path>> {
        let mut paths: Vec<Option<Path>> = vec![None; self.adjacent.len()];
        let mut queue = VecDeque::from([source]);
        while let Some(vertex) = queue.pop_front() {
            if vertex != source && addressing.members.get(vertex).is_some_and(|member| !member.may_forward) {
                continue;
            }

            for &edge in &self.adjacent[vertex] {
                let next = self.edges[edge].other_end(vertex);
                let path = extend(paths[vertex], edge);
                match paths[next] {
                    _ if next == source => continue,
                    None => queue.push_back(next),
                    Some(known)
                        if known.length == path.length
                            && self.is_better(&paths, next, edge, known.last_edge) => {}
                    Some(_) => continue,
                }
                paths[next] = Some(path);
            }
        }
        paths
    }

    /// Compares two paths of the same length to `vertex`, given their last edges. They differ back to the vertex at which they meet.
    fn is_better(&self, paths: &[Option<Path>], vertex: usize, new: usize, old: usize) -> bool {
        let mut earliest = [new, old];
        let mut vertices = earliest.map(|edge| self.edges[edge].other_end(vertex));
        while vertices[0] != vertices[1] {
            for side in 0..2 {
                let edge = paths[vertices[side]].expect("both paths begin at the source").last_edge;
                earliest[side] = earliest[side].min(edge);
                vertices[side] = self.edges[edge].other_end(vertices[side]);
            }
        }
        earliest[0] < earliest[1]
    }

    fn route(&self, destination: Ipv4Net, hop: Hop, transit_only: bool) -> LinkRoute {
        LinkRoute {
            destination,
            gateway: self.edges[hop.gateway].address.addr(),
            interface: self.edges[hop.own].interface.into(),
            transit_only,
        }
    }
}

/// Appends an edge to a path. A path of one edge has no gateway yet.
fn extend(path: Option<Path>, edge: usize) -> Path {
    match path {
        None => Path { length: 1, last_edge: edge, hop: Hop { own: edge, gateway: edge } },
        Some(Path { length: 1, hop, .. }) => {
            Path { length: 2, last_edge: edge, hop: Hop { gateway: edge, ..hop } }
        }
        Some(Path { length, hop, .. }) => Path { length: length + 1, last_edge: edge, hop },
    }
}
