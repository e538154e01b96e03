//! Keeps the names of nodes with an image from leading into another lab.
//!
//! vswitchd keeps the names of labs apart, but Docker and Podman resolve the names of these nodes, and know nothing about labs.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use vswitch_cli::failure::{CONFLICT, FAILED, Failure};
use vswitch_lab::plan::Hosts;
use vswitch_lab::{HostName, Lab, Management, NetworkMode, Node, labels};

use crate::engine::{Engine, Inspected, Runtime, runtime_of};
use crate::hosts::message_prefix;
use crate::protocol::HostState;

/// Number of attempts to list the nodes of all labs. An attempt fails if another lab removes a container meanwhile.
const LIST_ATTEMPTS_MAX: usize = 5;

/// A name of a lab that a node of another lab also has in an engine's management network.
#[derive(Debug, Serialize, Deserialize)]
pub struct SharedName {
    name: String,
    other_lab: String,
    /// Whether the other lab's node is running. Otherwise, the name does not lead to it yet.
    is_running: bool,
}

impl SharedName {
    /// Finds such a name on this host, preferably that of a running node.
    pub async fn find(lab: &Lab, default_runtime: Runtime) -> Option<SharedName> {
        let network = lab.management.network.as_str();
        // Docker's default bridge network resolves no names.
        if network == "bridge" {
            return None;
        }

        let nodes = lab.nodes.values().filter(|node| node.network_mode == NetworkMode::Management);
        let runtimes: BTreeSet<Runtime> =
            nodes.filter_map(|node| runtime_of(node, default_runtime)).collect();
        let mut containers = Vec::new();
        for runtime in runtimes {
            containers.extend(nodes_of_all_labs(runtime).await);
        }

        let own: BTreeSet<&str> = lab.nodes.values().flat_map(Node::short_names).collect();
        let shared = |container: &Inspected| {
            let other_lab = container.label(labels::LAB).filter(|other| *other != lab.name.as_str())?;
            let name = names_in(container, network).into_iter().find(|name| own.contains(name))?;
            let is_running = container.state.status == "running";
            Some(SharedName { name: name.into(), other_lab: other_lab.into(), is_running })
        };
        containers.iter().filter_map(shared).max_by_key(|shared| shared.is_running)
    }

    fn describe(&self, host: Option<&HostName>, lab: &Lab) -> String {
        format!(
            "{}lab {} also has the name {} in the management network {}, where nodes with an image would reach the wrong lab; \
             remove that lab, or give this one its own network with mgmt: {{network: NAME, ipv4-subnet: auto}} and no fixed addresses",
            message_prefix(host),
            self.other_lab,
            self.name,
            lab.management.network
        )
    }
}

/// Returns the settings of the lab's own management network, or `None` if the lab uses the network of its topology file.
///
/// # Errors
/// When a new lab has the names of a running one, and cannot have its own network. When a lab that runs in its own
/// network gets a fixed address.
pub fn choose_network(
    lab: &Lab,
    state: &Hosts<HostState>,
    reconfigure: bool,
) -> Result<Option<Management>, Failure> {
    let is_used = |management: &Management| {
        let mut nodes = state.values().flat_map(|state| state.found.nodes.values());
        !reconfigure && nodes.any(|node| management.is_used_by(node))
    };
    if is_used(&lab.management) {
        return Ok(None);
    }

    let own = lab.own_management();
    let fixed = lab.node_with_fixed_address();
    if let Some(node) = fixed
        && own.as_ref().is_some_and(is_used)
    {
        let message = format!(
            "node {} has a fixed management address, but the lab runs in the network {}, whose subnet is automatic; remove the \
             address, or set mgmt: {{network: {}}}, which recreates all nodes",
            node.name,
            lab.own_network_name(),
            lab.management.network
        );
        return Err(Failure::new(CONFLICT, message));
    }

    let Some(own) = own.filter(|_| fixed.is_none()) else {
        return check(lab, state, CONFLICT).map(|()| None);
    };
    let has_shared_name = state.values().any(|state| state.shared_name.is_some());
    Ok((is_used(&own) || lab.avoids_sharing() || has_shared_name).then_some(own))
}

/// Checks that no name of a lab that is up leads into another lab. Of two labs that start at once, at least one sees the other.
pub fn check_running(lab: &Lab, state: &Hosts<HostState>) -> Result<(), Failure> {
    check(lab, state, FAILED)
}

fn check(lab: &Lab, state: &Hosts<HostState>, code: u8) -> Result<(), Failure> {
    for (host, state) in state {
        if let Some(shared) = state.shared_name.as_ref().filter(|shared| shared.is_running) {
            return Err(Failure::new(code, shared.describe(host.as_ref(), lab)));
        }
    }
    Ok(())
}

/// Returns no nodes if the engine does not respond. The steps that need the engine report that.
async fn nodes_of_all_labs(runtime: Runtime) -> Vec<Inspected> {
    for _ in 0..LIST_ATTEMPTS_MAX {
        if let Ok(containers) = Engine::new(runtime).containers(None).await {
            return containers;
        }
    }
    Vec::new()
}

/// Returns the host name and the aliases of a container, if it is in the network.
fn names_in<'a>(container: &'a Inspected, network: &str) -> Vec<&'a str> {
    let networks = container.network_settings.networks.as_ref();
    let Some(endpoint) = networks.and_then(|networks| networks.get(network)) else { return Vec::new() };
    let aliases = endpoint.aliases.iter().flatten();
    [&container.config.hostname].into_iter().chain(aliases).map(String::as_str).collect()
}
