//! Removes a network, or prunes all unused networks.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use vswitch_proto::api::{Error, ErrorKind, NetworkPrune, Pruned};
use vswitch_proto::command::{Command, Driver, SharedChange};
use vswitch_proto::id::{Name, NetworkId};

use super::configuration::{check_removal, may_prune};
use super::overlay;
use super::reclaim::remove_with_endpoints;
use crate::control::Control;
use crate::control::change::{Change, in_turn};
use crate::control::commit::commit;
use crate::control::order::Subject;
use crate::host::drivers;
use crate::host::drivers::ipam::Allocator;
use crate::shared::engine_lists::{Listed, not_listed_yet};
use crate::shared::{cluster_failed, error, random_request_id};
use vswitch_consensus::service::ClusterError;
use vswitch_state::{Network, State};
use vswitch_sys::task;

/// Removes a network. `force` also removes an orphaned network that Docker Engine no longer has.
pub async fn remove(change: Change<'_>, reference: &str, force: bool) -> Result<(), Error> {
    let control = change.control;
    let network = control.find_network(reference).await?;
    if force {
        // Ignore a missing reply. Docker's networks then remain unknown, which causes an error below.
        _ = control.ask_orchestrators(Vec::new()).await;
    }

    let seen = control.snapshot();
    let found = seen.view().network(&network);
    if found.is_some_and(|network| network.driver == Driver::Overlay) {
        overlay::remove(control, network, force, change.id).await?;
    } else {
        remove_local(change, network, force).await?;
    }

    if found.is_some_and(Network::has_parent) {
        control.host.lans.update().await;
    }
    Ok(())
}

async fn remove_local(change: Change<'_>, network: NetworkId, force: bool) -> Result<(), Error> {
    in_turn(change, Some(Subject::Network(network)), move |turn| async move {
        let control = &turn.control;
        let state = control.state();
        if force && state.belongs_to_docker(&network) {
            match control.daemon.engine_lists.listed(&network, Instant::now()) {
                Listed::NotKnown => return Err(not_listed_yet("the network")),
                // The state machine rejects the removal below.
                Listed::Yes => {}
                Listed::No => return remove_with_endpoints(control, &network, turn.id).await,
            }
        }

        if let Some(found) = state.network(&network) {
            check_removal(found, &state)?;
            // Do not notify the driver if the network still has containers, since the removal will be rejected.
            if state.endpoints_in(&network).next().is_none() {
                remove_there(found, force).await?;
            }
        }

        commit(control, turn.id, Command::RemoveNetwork { network }, None).await?;
        return_to_host(&state, &network).await;
        Ok(())
    })
    .await
}

async fn return_to_host(before: &State, network: &NetworkId) {
    if let Some(allocator) = before.network(network).and_then(Allocator::of) {
        allocator.end().await;
    }
}

/// Deletes a network in its third-party driver.
///
/// # Errors
/// Fails if the driver refuses or is unreachable, unless `force` is set.
async fn remove_there(network: &Network, force: bool) -> Result<(), Error> {
    let Some(name) = network.external_driver() else { return Ok(()) };
    let told = match drivers::Driver::find(name) {
        Ok(driver) => driver.delete_network(network).await,
        Err(failure) => Err(failure),
    };

    match told {
        Err(failure) if !force => {
            let message = format!("{failure}; or use -f to remove the network from vswitch only");
            Err(error(ErrorKind::Failed, message))
        }
        Err(failure) => {
            tracing::warn!(network = %network.name, "the network is removed, but its driver may still have it: {failure}");
            Ok(())
        }
        Ok(()) => Ok(()),
    }
}

/// Removes every network that neither a container nor the host uses and that the filter matches, except for the default ones and those in `kept`.
pub async fn prune(
    change: Change<'_>,
    filter: NetworkPrune,
    mut kept: BTreeSet<NetworkId>,
) -> Result<Pruned, Error> {
    let control = change.control;
    kept.extend(needed_networks(&control.state()));
    // Prune the overlay networks first, so that nothing is removed if the cluster does not respond.
    let mut networks = prune_overlays(control, &filter, &kept).await?;
    in_turn(change, Some(Subject::Subnets), move |turn| async move {
        networks.extend(prune_local(&turn.control, &filter, &kept).await?);
        Ok(Pruned { networks })
    })
    .await
}

/// Returns the networks of this host's virtual machines, and those that the host itself is attached to. A stopped virtual machine has no
/// endpoints, and neither has a host that waits for its addresses after a reboot.
pub fn needed_networks(state: &State) -> BTreeSet<NetworkId> {
    let users = state.containers().filter(|user| user.kind.sockets().is_some() || user.kind.is_host());
    users.flat_map(|user| &user.attachments).map(|attachment| attachment.network).collect()
}

/// Removes unused overlay networks. A network that this node's Docker Engine uses is kept, even if it has no containers.
async fn prune_overlays(
    control: &Control,
    filter: &NetworkPrune,
    kept: &BTreeSet<NetworkId>,
) -> Result<Vec<Name>, Error> {
    let seen = control.snapshot();
    let is_unused = |network: &&Network| {
        may_prune(network, filter)
            && !kept.contains(&network.id)
            && seen.shared.leases_in(&network.id).next().is_none()
            && !seen.local.docker_networks().any(|docker| docker.network == network.id)
    };

    let mut names = Vec::new();
    for network in seen.shared.networks().filter(is_unused) {
        let remove = SharedChange::RemoveNetwork { network: network.id };
        match control.daemon.cluster.propose(remove, random_request_id()).await {
            Ok(_) => names.push(network.name.clone()),
            // The network has come into use or was removed in the meantime.
            Err(ClusterError::Rejected(_)) => {}
            Err(other) => return Err(cluster_failed(other)),
        }
    }

    Ok(names)
}

async fn prune_local(
    control: &Control,
    filter: &NetworkPrune,
    kept: &BTreeSet<NetworkId>,
) -> Result<Vec<Name>, Error> {
    let state = control.state();
    let is_unused = |network: &&Network| {
        !network.builtin
            && may_prune(network, filter)
            && !state.belongs_to_docker(&network.id)
            && !kept.contains(&network.id)
            && state.endpoints_in(&network.id).next().is_none()
    };

    let mut names = Vec::new();
    for network in state.networks().filter(is_unused) {
        commit(control, random_request_id(), Command::RemoveNetwork { network: network.id }, None).await?;

        // Third-party drivers may be slow, so notify them in the background.
        let before = Arc::clone(&state);
        let removed = network.clone();
        task::spawn(async move {
            _ = remove_there(&removed, true).await;
            return_to_host(&before, &removed.id).await;
        });
        names.push(network.name.clone());
    }

    Ok(names)
}
