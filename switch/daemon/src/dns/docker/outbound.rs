//! Keeps a Docker container without outbound access from resolving external names.
//!
//! Docker's resolver forwards unknown names from the host, where the network's egress rules do not apply. The proxy therefore passes
//! on only the queries that Docker answers itself.

use std::net::IpAddr;

use vswitch_datapath::gateway::dns::{self, Answer, Query, Scope, Server};
use vswitch_netlink::Present;
use vswitch_proto::id::ContainerId;
use vswitch_state::{Container, Uplink, View};

use super::search::{Directory, Endpoint, Member};
use crate::shared::now_ms;

/// Age of an endpoint after which queries no longer wait for Docker to describe it.
const STARTING_MS: u64 = 12_000;

/// Whether none of these vswitch endpoints has outbound access, although Docker assumes that one of them has.
pub fn is_off(view: View<'_>, endpoints: &[Endpoint]) -> bool {
    endpoints.iter().all(|endpoint| is_closed(view, &endpoint.id))
        && !endpoints.iter().all(|endpoint| is_internal_to_docker(view, &endpoint.id))
}

fn is_closed(view: View<'_>, endpoint: &ContainerId) -> bool {
    let docker = view.local.container(endpoint).and_then(Container::docker_network);
    let Some((docker, network)) = docker.and_then(|id| view.docker_network(id)) else { return false };

    // The user sets the routes in a network without addresses.
    let is_routed_by_vswitch =
        network.kind.has_addresses() && matches!(network.uplink(), Uplink::Gateway | Uplink::None);
    is_routed_by_vswitch && (docker.internal || network.internal || !network.options.egress)
}

fn is_internal_to_docker(view: View<'_>, endpoint: &ContainerId) -> bool {
    let docker = view.local.container(endpoint).and_then(Container::docker_network);
    docker.and_then(|id| view.local.docker_network(id)).is_some_and(|docker| docker.internal)
}

/// Returns the endpoints that have just joined the networks of these `endpoints`. Docker may know their names before vswitchd does.
pub fn new_neighbors(view: View<'_>, endpoints: &[Endpoint]) -> Vec<Endpoint> {
    let own = endpoints.iter().filter_map(|endpoint| view.local.container(&endpoint.id)?.docker_network());
    let own: Vec<_> = own.collect();

    let mut neighbors = Vec::new();
    for (container, network) in view.local.docker_endpoints() {
        let has_joined = container.owner().is_some_and(|owner| owner.sandbox.is_some());
        let is_new = container.started_at_ms.is_some_and(|at| now_ms().abs_diff(at) < STARTING_MS);
        if has_joined && is_new && own.contains(&network) {
            neighbors.push(Endpoint { id: container.id, has_others: false });
        }
    }
    neighbors
}

/// Whether a container has an interface of another driver.
pub fn has_foreign_interface(interfaces: &[Present]) -> bool {
    interfaces
        .iter()
        .any(|found| !found.link.is_ours && found.link.name != "lo" && !found.addresses.is_empty())
}

/// A container's networks, as Docker reports them. None of its vswitch networks has outbound access.
pub struct Networks<'a> {
    /// The container's endpoints in vswitch networks.
    own: Vec<&'a Member>,
    /// Its endpoints in the networks of other drivers.
    foreign: Vec<&'a Member>,
}

impl<'a> Networks<'a> {
    pub fn new(directory: &'a Directory, endpoints: &[Endpoint]) -> Networks<'a> {
        let mut networks = Networks { own: Vec::new(), foreign: Vec::new() };
        for (id, member) in directory.members_beside(endpoints) {
            if endpoints.iter().any(|endpoint| endpoint.id == *id) {
                networks.own.push(member);
            } else {
                networks.foreign.push(member);
            }
        }
        networks
    }

    /// Whether the container may resolve external names, through another driver's network or a DNS server in one of its networks.
    pub fn have_way_out(&self) -> bool {
        let has_server = |member: &&Member| {
            member.name_servers.iter().any(|server| server.is_loopback() || member.is_in_subnet(*server))
        };
        self.foreign.iter().any(|member| !member.is_internal)
            || self.own.iter().chain(&self.foreign).any(has_server)
    }

    /// Whether a name may belong to a container in another driver's network, which vswitchd learns of only after it has started.
    pub fn may_be_foreign(&self, name: &str) -> bool {
        !self.foreign.is_empty() && !name.contains('.')
    }

    pub fn has_foreign_address(&self, address: IpAddr) -> bool {
        self.foreign.iter().any(|member| member.is_in_subnet(address))
    }
}

/// Builds the response to a query for an external name, which is NXDOMAIN, as from the gateway. It is empty if the message is no query.
pub fn denial(query: Query<'_>) -> Vec<u8> {
    let scope = Scope {
        names: Vec::new(),
        server: Server::Gateway,
        has_way_out: false,
        is_only_server: true,
        intercepts_aliases: false,
        lab: None,
    };

    match dns::answer(&scope, query) {
        Some(Answer::Response(message)) => message,
        Some(Answer::Foreign { .. }) | None => dns::refusal(query.message).unwrap_or_default(),
    }
}
