//! Updates this node's state after a container engine has removed or lost an object.

use vswitch_proto::api::Error;
use vswitch_proto::command::{Command, DockerChange, OwnedChange};
use vswitch_proto::id::{ContainerId, NetworkId, RequestId};

use crate::control::Control;
use crate::control::change::{Change, in_turn};
use crate::control::commit::commit;
use crate::control::order::Subject;
use crate::endpoints::connect::disconnect_host;
use crate::endpoints::owned;
use crate::shared::random_request_id;
use vswitch_state::Container;

/// Commits a command that updates this node's state to reflect a change already made by a container engine or the cluster.
pub async fn adjust(control: &Control, command: impl Into<Command>) -> Result<(), Error> {
    let command = command.into();
    let subject = match &command {
        Command::Owned(OwnedChange::Remove { endpoint }) => Some(Subject::Container(*endpoint)),
        Command::Docker(DockerChange::RemoveNetwork { network }) => Some(Subject::Network(*network)),
        _ => None,
    };
    in_turn(Change::new(control), subject, move |turn| async move {
        match command {
            Command::Owned(OwnedChange::Remove { endpoint }) => {
                owned::remove(&turn.control, endpoint, turn.id).await
            }
            Command::Docker(DockerChange::RemoveNetwork { network }) => {
                remove_with_endpoints(&turn.control, &network, turn.id).await
            }
            command => commit(&turn.control, turn.id, command, None).await.map(|_| ()),
        }
    })
    .await
}

/// Removes a Docker network together with its remaining endpoints. These endpoints are orphaned, since Docker never deletes a
/// network that it still uses. Non-Docker containers are disconnected, because Docker does not know about them and deletes the
/// network even if the plugin returns an error.
pub async fn remove_with_endpoints(
    control: &Control,
    network: &NetworkId,
    id: RequestId,
) -> Result<(), Error> {
    let state = control.state();
    let endpoints = state.docker_endpoints().filter(|(_, other)| *other == network);
    let forgotten: Vec<ContainerId> = endpoints.map(|(container, _)| container.id).collect();
    owned::reclaim(control, forgotten).await?;
    if control.state().belongs_to_docker(network) {
        disconnect_others(control, network).await?;
    }
    commit(control, id, DockerChange::RemoveNetwork { network: *network }, None).await.map(|_| ())
}

async fn disconnect_others(control: &Control, network: &NetworkId) -> Result<(), Error> {
    let state = control.state();
    let is_other = |c: &&Container| c.owner().is_none() && c.attachment(network).is_some();
    for container in state.containers().filter(is_other) {
        if container.kind.is_host() {
            disconnect_host(control, *network).await?;
        } else {
            let disconnect = Command::Disconnect { container: container.id, network: *network };
            commit(control, random_request_id(), disconnect, None).await?;
        }

        let container = container.name.as_str();
        let network = network.short();
        tracing::warn!(container, network, "disconnected a container because Docker removed its network");
    }
    Ok(())
}
