//! Publishes the cluster-wide ports that a Docker endpoint requests with [`PUBLISH_OPTION`].
//!
//! Containers may share a port only if they have an alias in common, and Docker reveals aliases only after a container has started. The
//! option is therefore [checked](check) when the endpoint is created, and [applied](publish) when Docker lists the container.

use vswitch_proto::api::Error;
use vswitch_proto::command::{Attachment, OwnedChange, PortRequest};
use vswitch_proto::docker::CreateEndpoint;
use vswitch_proto::id::ContainerId;
use vswitch_proto::port_syntax::{self, PUBLISH_OPTION};
use vswitch_state::{Container, Phase, of_cluster};

use super::connectivity::exited_publishers;
use super::families::siblings;
use super::{conflict, container_of, invalid, provisional_name};
use crate::control::Control;
use crate::control::commit::commit;
use crate::control::order::Subject;
use crate::endpoints::cluster_ports;
use crate::endpoints::owned::reclaim;
use crate::host::foreign_routes;
use crate::host::ports::{Publisher, reserve};
use crate::shared::random_request_id;
use crate::shared::waits::{Pauses, Wanted};

/// Refuses a new endpoint if its cluster-wide ports are invalid or taken.
pub async fn check(
    control: &Control,
    request: &CreateEndpoint,
    attachment: &Attachment,
) -> Result<(), Error> {
    let text = request.options.get(PUBLISH_OPTION).map_or("", String::as_str);
    let wanted = port_syntax::cluster_ports(text).map_err(invalid)?;
    if wanted.is_empty() {
        return Ok(());
    }
    if control.state().docker_network(&request.network).is_some_and(|network| network.internal) {
        return Err(invalid(format!("{PUBLISH_OPTION} needs a network that is not internal")));
    }
    let container = container_of(&request.endpoint);
    reclaim(control, exited_publishers(control, &container, &wanted).await).await?;
    cluster_ports::check(control.snapshot().view(), std::slice::from_ref(attachment), false, &wanted)?;
    let publisher = Publisher { container, name: provisional_name(&container.short()), runtime: None };
    reserve(&control.daemon, publisher, wanted).await.map(drop)
}

/// Publishes an endpoint's cluster-wide ports, now or as soon as they are free.
pub async fn publish(control: &Control, endpoint: ContainerId, wanted: Vec<PortRequest>) {
    let attempt = move |(control, wanted): (Control, Vec<PortRequest>)| async move {
        try_publish(&control, endpoint, wanted).await.map_err(|failure| failure.message)
    };
    let context = (control.clone(), wanted);
    if let Err(reason) = attempt(context.clone()).await {
        control.daemon.wait_for(Wanted::ClusterPorts(endpoint), &reason, Pauses::USUAL, context, attempt);
    }
}

async fn try_publish(
    control: &Control,
    endpoint: ContainerId,
    wanted: Vec<PortRequest>,
) -> Result<(), Error> {
    let _ordered = control.order.turn(Subject::Container(endpoint)).await;

    let seen = control.snapshot();
    let publishes = |container: &Container| !of_cluster(&container.ports).is_empty();
    let found =
        seen.local.container(&endpoint).filter(|held| held.phase == Phase::Running && !publishes(held));
    let Some(held) = found else { return Ok(()) };

    // Other nodes relay to only one interface of a container.
    if siblings(&seen.local, held).any(publishes) {
        return Err(conflict(format!(
            "{PUBLISH_OPTION} is set on two of its networks: list all ports on one of them"
        )));
    }
    let needed = cluster_ports::by_host_port(&wanted);
    if held.ports.iter().any(|port| needed.get(port.host_key()).next().is_some()) {
        return Err(conflict(port_syntax::PUBLISHED_TWICE));
    }
    cluster_ports::check(seen.view(), &held.attachments, true, &wanted)?;

    // Even the first client should appear under its own address.
    foreign_routes::read(&control.daemon, &control.host.namespaces, held).await;
    let publisher = Publisher { container: endpoint, name: held.name.clone(), runtime: None };
    let reserved = reserve(&control.daemon, publisher, wanted).await?;
    let ports = [held.ports.clone(), reserved.ports()].concat();
    commit(control, random_request_id(), OwnedChange::Publish { endpoint, ports }, None).await.map(drop)
}
