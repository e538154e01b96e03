//! Follows the Docker containers whose impairment rules are kept while they are stopped.

use std::collections::BTreeSet;

use vswitch_proto::command::{Command, ImpairmentRule};
use vswitch_proto::id::{ContainerId, EndpointId, NetworkId};
use vswitch_state::{Container, State};

use super::engine::EngineInventory;
use crate::control::Control;
use crate::networks::reclaim::adjust;

/// The IDs that are known to belong to Docker. Kept rules do not say whether their container is Docker's or Podman's.
#[derive(Default)]
pub struct DockerContainers(BTreeSet<ContainerId>);

impl DockerContainers {
    /// Records the containers' names, and forgets the rules of those that Docker has removed. `state` must be older than `inventory`.
    pub async fn follow(&mut self, control: &Control, state: &State, inventory: &EngineInventory) {
        let names = inventory.containers.iter().filter_map(|(id, name)| Some((*id, name.clone()?)));
        control.daemon.engine_lists.set_names(names.collect());

        for kept in state.kept_rules() {
            if self.0.contains(&kept.container) && !inventory.containers.contains_key(&kept.container) {
                set_rules(control, kept.container, kept.network, Vec::new()).await;
            }
        }

        hand_over(control, inventory).await;

        self.0.retain(|id| state.kept_rules().iter().any(|kept| kept.container == *id));
        self.0.extend(state.owned_endpoints().filter_map(|(_, owner)| owner.workload));
        self.0.extend(inventory.containers.keys());
    }
}

/// Gives a restarted container the rules of an endpoint that is left over from its previous run. Docker leaves one behind if it
/// cannot reach vswitchd when the container stops.
async fn hand_over(control: &Control, inventory: &EngineInventory) {
    let is_listed = |endpoint: &Container| inventory.endpoints.contains_key(&EndpointId(endpoint.id.0));
    let state = control.state();

    for (old, _) in state.owned_endpoints() {
        let [link] = &old.attachments[..] else { continue };
        if link.impairment_rules.is_empty() || is_listed(old) {
            continue;
        }

        let is_successor = |new: &&Container| {
            let has_no_rules =
                new.attachment(&link.network).is_some_and(|link| link.impairment_rules.is_empty());
            has_no_rules && is_listed(new) && new.created_at_ms > old.created_at_ms
        };
        if let Some(new) = state.endpoints_of_workload(old).find(is_successor)
            && set_rules(control, new.id, link.network, link.impairment_rules.clone()).await
        {
            set_rules(control, old.id, link.network, Vec::new()).await;
        }
    }
}

/// Replaces the rules of an interface, and returns false if that failed. A failed change is retried after the next inventory.
async fn set_rules(
    control: &Control,
    container: ContainerId,
    network: NetworkId,
    rules: Vec<ImpairmentRule>,
) -> bool {
    let state = control.state();
    let link = state.container(&container).and_then(|container| container.attachment(&network));
    let impairment = link.and_then(|link| link.impairment);

    let done = adjust(control, Command::ImpairWithRules { container, network, impairment, rules }).await;
    if let Err(error) = &done {
        tracing::debug!(error = error.message, "cannot update the impairment rules of a Docker container");
    }
    done.is_ok()
}
