//! Handlers for the addresses and routes on a lab's links. `vswitchctl` cannot set them itself, because a member of the `vswitch`
//! group may not enter a node's network namespace.

use axum::Json as Answer;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::Response;
use vswitch_netlink::set_routing;
use vswitch_proto::api::{ErrorKind, NodeAddresses, Routing, Warned};
use vswitch_proto::command::LAB_NODE_LABEL;

use super::failure::{Failure, Json, invalid};
use super::networks::warned;
use crate::control::{Control, reconcile};
use crate::shared::{error, find_container};

pub async fn set(
    State(control): State<Control>,
    Path(reference): Path<String>,
    Json(routing): Json<Routing>,
) -> Result<Response, Failure> {
    let seen = control.snapshot();
    let container = find_container(seen.view(), &reference)?;
    if !container.labels().contains_key(LAB_NODE_LABEL) || seen.local.is_on_host_network(container) {
        return Err(invalid(format!("{reference} is not a lab's node with a network of its own")));
    }

    // Other containers may have their own interfaces in the same namespace.
    let interfaces = seen.view().interfaces_of(&container.id);
    let interfaces: Vec<String> = interfaces.map(|(_, interface)| interface.name()).collect();

    let namespace = control.host.namespaces.of(container);
    let done = namespace.with(move |namespace| set_routing(namespace, &interfaces, &routing)).await;
    let warnings = done
        .map_err(|cause| error(ErrorKind::Failed, cause.to_string()))?
        .map_err(|cause| error(ErrorKind::Failed, cause.to_string()))?;
    Ok(warned(Warned { warnings }))
}

pub async fn addresses(
    State(control): State<Control>,
    Path(lab): Path<String>,
) -> Answer<Vec<NodeAddresses>> {
    Answer(control.daemon.link_addresses.get().get(&lab).cloned().unwrap_or_default())
}

pub async fn set_addresses(
    State(control): State<Control>,
    Path(lab): Path<String>,
    Json(nodes): Json<Vec<NodeAddresses>>,
) -> Result<StatusCode, Failure> {
    if control.daemon.blocking(move |daemon| daemon.link_addresses.set(lab, nodes)).await? {
        reconcile::follow_cluster(&control).await;
    }
    Ok(StatusCode::NO_CONTENT)
}
