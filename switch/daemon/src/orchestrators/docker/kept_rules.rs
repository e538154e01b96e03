//! Follows the Docker containers whose impairment rules are kept while they are stopped.

use std::collections::BTreeSet;

use vswitch_proto::command::{Command, ImpairmentRule};
use vswitch_proto::id::{ContainerId, NetworkId};
use vswitch_state::State;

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

        self.0.retain(|id| state.kept_rules().iter().any(|kept| kept.container == *id));
        self.0.extend(state.owned_endpoints().filter_map(|(_, owner)| owner.workload));
        self.0.extend(inventory.containers.keys());
    }
}

/// Replaces the rules of an interface. A failed change is retried after the next inventory.
async fn set_rules(
    control: &Control,
    container: ContainerId,
    network: NetworkId,
    rules: Vec<ImpairmentRule>,
) {
    let command = Command::ImpairWithRules { container, network, impairment: None, rules };
    if let Err(error) = adjust(control, command).await {
        tracing::debug!(error = error.message, "cannot update the impairment rules of a Docker container");
    }
}
