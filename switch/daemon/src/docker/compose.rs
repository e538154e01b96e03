//! Finds the containers that Compose has connected to a vswitch network without their service's name.
//!
//! When a network's settings change, Compose recreates the network, and reconnects the existing containers without their aliases.
#![forbid(unsafe_code)]

use std::collections::{BTreeMap, BTreeSet};

use vswitch_proto::id::EndpointId;
use vswitch_state::State;

use super::engine::EngineInventory;
use crate::dns::docker::search::Member;

/// Returns a warning for each endpoint that lacks the alias for its service.
pub fn missing_aliases(
    state: &State,
    inventory: &EngineInventory,
    members: &BTreeMap<EndpointId, Member>,
) -> BTreeSet<String> {
    let mut warnings = BTreeSet::new();
    for (endpoint, network) in state.docker_endpoints() {
        let id = EndpointId(endpoint.id.0);
        let Some(member) = members.get(&id) else { continue };
        let Some(service) = inventory.services.get(&member.container) else { continue };
        let Some(name) = inventory.endpoints.get(&id).and_then(|listed| listed.name.as_ref()) else {
            continue;
        };

        let alias = service.name.to_lowercase();
        if member.names.contains(&alias) || name.as_str().eq_ignore_ascii_case(&alias) {
            continue;
        }

        // Compose recreates only its project's networks. A container may have joined others with `docker network connect` or
        // `network_mode`, which set no alias either.
        let project = inventory.networks.get(network).and_then(|network| network.project.as_ref());
        if project == Some(&service.project) {
            warnings.insert(format!(
                "the name {alias} does not lead to Docker container {name} in network {}, because the container was connected \
                 without its aliases: run `docker compose up -d --force-recreate` in project {}",
                member.network, service.project
            ));
        }
    }
    warnings
}
