//! Removes endpoints that a container engine owns, either at the engine's request or because they are orphaned.

use vswitch_proto::api::Error;
use vswitch_proto::command::OwnedChange;
use vswitch_proto::id::{ContainerId, RequestId};

use crate::control::Control;
use crate::control::commit::commit;
use crate::control::reconcile::is_attached;
use crate::host::interface::orphans;
use crate::shared::feed::{self, Feed};
use crate::shared::{now_ms, random_request_id};
use vswitch_state::Container;

/// Removes a Docker endpoint and its interface. This includes a dead interface whose TAP this daemon has not opened, because
/// Docker had already moved it out of its container.
pub async fn remove(control: &Control, endpoint: ContainerId, id: RequestId) -> Result<(), Error> {
    let was_attached = is_attached(control, &endpoint).await;
    let state = control.state();
    let interface =
        state.container(&endpoint).and_then(Container::owner).map(|owner| owner.interface.clone());

    let removed = commit(control, id, OwnedChange::Remove { endpoint }, None).await;
    if !was_attached
        && let Some(interface) = interface
        && control.state().container(&endpoint).is_none()
    {
        orphans::remove_kept(&control.daemon, interface).await;
    }
    removed.map(|_| ())
}

/// Removes orphaned endpoints that their container engine no longer has.
pub async fn reclaim(control: &Control, forgotten: Vec<ContainerId>) -> Result<(), Error> {
    for endpoint in forgotten {
        remove(control, endpoint, random_request_id()).await?;
        report_reclaimed(&control.daemon.feed, "endpoint", endpoint.to_string());
    }
    Ok(())
}

/// Reports in the log and as an event that an orphaned object was removed because Docker Engine no longer lists it.
pub fn report_reclaimed(feed: &Feed, what: &str, id: String) {
    tracing::warn!(what, id, "removed an orphaned object that Docker Engine no longer lists");
    let attributes = [("what".to_owned(), what.to_owned())].into();
    let event = feed::NewEvent { kind: "docker", action: "reclaim", id, name: String::new(), attributes };
    feed.publish(now_ms(), vec![event]);
}
