//! Gives a running container new addresses after the cluster has given its own to another container.

use std::sync::Arc;

use vswitch_proto::api::{Error, ErrorKind};
use vswitch_proto::command::Command;
use vswitch_proto::id::EndpointId;
use vswitch_state::claims::{has_wrong_lease, replacement};

use crate::control::Control;
use crate::control::commit::commit;
use crate::control::order::Subject;
use crate::host::interface::identity::{self, Wanted};
use crate::shared::{cluster_failed, error, random_request_id};

/// Replaces an endpoint's addresses if they are lost and the user did not choose them. Returns whether it did.
pub(super) async fn if_lost(control: &Control, id: &EndpointId) -> Result<bool, Error> {
    let seen = control.daemon.recorded_snapshot();
    if !has_wrong_lease(seen.view(), id) && replacement(seen.view(), id).is_none() {
        return Ok(false);
    }
    // Only the current state proves the loss.
    control.daemon.cluster.linearizable_read().await.map_err(cluster_failed)?;
    let seen = control.daemon.recorded_snapshot();
    if has_wrong_lease(seen.view(), id) {
        // Start over. Another endpoint of this node may be waiting for the lease's addresses.
        return super::release(control, vec![*id], true).await.map(|()| false).map_err(cluster_failed);
    }
    let Some(request) = replacement(seen.view(), id) else { return Ok(false) };
    let (endpoint, container) = (*id, request.container);
    let (_, addresses) = super::reserve(control, request).await?;
    let lost = seen.local.endpoint(id).and_then(|endpoint| endpoint.interface.clone());
    let control = control.clone();
    // A separate task finishes the change even if the caller times out.
    let task = tokio::spawn(async move {
        let _ordered = control.order.turn(Subject::Container(container)).await;
        let state = control.state();
        let old =
            lost.filter(|lost| state.endpoint(&endpoint).is_some_and(|e| e.interface.as_ref() == Some(lost)));
        let Some((old, container)) = old.zip(state.container(&container)) else { return Ok(true) };
        if container.owner().is_some() {
            // Docker's interface stays in its container without a lease. Once deleted, it is recreated with the new addresses.
            let (daemon, wanted) =
                (Arc::clone(&control.daemon), Wanted { endpoint, port: old.port, name: None, mac: old.mac });
            let deleted = control.host.namespaces.of(container).with(move |namespace| {
                let links = vswitch_netlink::links(namespace)?;
                let found = identity::find(&daemon, &links, &wanted);
                found.map(|link| vswitch_netlink::delete_link(namespace, &link.name)).transpose()
            });
            deleted.await.map_err(failed)?.map_err(failed)?;
        }
        commit(&control, random_request_id(), Command::Renumber { endpoint, addresses }, None).await?;
        control.daemon.borrowed.report_renumbered(container, &old, addresses);
        Ok(true)
    });
    task.await.map_err(failed)?
}

fn failed(reason: impl std::fmt::Display) -> Error {
    error(ErrorKind::Failed, reason.to_string())
}
