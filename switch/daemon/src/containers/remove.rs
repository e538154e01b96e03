//! Removes a container.

use vswitch_proto::api::{Error, ErrorKind};
use vswitch_proto::command::{Command, ContainerKind};
use vswitch_proto::id::{ContainerId, RequestId};

use super::launch::forget_shim;
use super::stop::kill_and_wait;
use crate::control::Control;
use crate::control::change::{Change, in_turn};
use crate::control::commit::commit;
use crate::control::leases::settle_soon;
use crate::control::order::Subject;
use crate::endpoints::claims::{check_removal, run_elsewhere};
use crate::endpoints::owned;
use crate::shared::waits::Wanted;
use crate::shared::{error, find_container, random_request_id};
use vswitch_runtime::{cgroup, files};
use vswitch_state::{Container, Phase, View};

/// Removes a container. `force` also allows removing a running container, or one that Docker Engine no longer lists. If
/// `unclaimed` is set, the removal fails for a container that Podman or a CNI runtime still runs.
pub async fn remove(change: Change<'_>, reference: &str, force: bool, unclaimed: bool) -> Result<(), Error> {
    let control = change.control;
    let seen = control.snapshot();
    let found = find_container(seen.view(), reference)?;
    let container = found.id;
    if force {
        check_removal(control, found, unclaimed).await?;
        // A process may take a long time to exit. Wait before `in_turn`, so that other changes to the container are not blocked.
        kill_and_wait(control, &container).await?;
    }
    let removed = in_turn(change, Some(Subject::Container(container)), move |turn| async move {
        let control = &turn.control;
        let state = control.state();
        let found = match find_container(View::alone(&state), &container.to_string()) {
            // A container started with --rm is removed automatically as soon as it is killed.
            Err(_) if force => return Ok(()),
            found => found?,
        };
        match (&found.kind, &found.phase) {
            (ContainerKind::Owned(_), _) if force => return reclaim(control, found, turn.id).await,
            (kind, Phase::Running) if !force && kind.runtime().is_some() => {
                return Err(error(ErrorKind::Conflict, run_elsewhere(found)));
            }
            // The command never started, so the waiting process can be killed safely.
            (ContainerKind::Lab(_), Phase::Created) => forget_shim(control, &container).await,
            (ContainerKind::Adopted(_), Phase::Running) => {
                control.host.forget_namespace(&container);
                let exited = Command::ContainerExited { container, exit_code: 0, error: String::new() };
                commit(control, random_request_id(), exited, None).await?;
            }
            _ => {}
        }
        commit(control, turn.id, Command::RemoveContainer { container }, None).await?;
        control.host.forget_namespace(&container);
        remove_files(control, &container);
        Ok(())
    })
    .await;
    settle_soon(control).await;
    removed
}

/// Removes all endpoints of an orphaned container, which is a container that Docker Engine no longer lists.
async fn reclaim(control: &Control, container: &Container, id: RequestId) -> Result<(), Error> {
    let state = control.state();
    for endpoint in state.endpoints_of_workload(container).filter(|other| other.id != container.id) {
        owned::remove(control, endpoint.id, random_request_id()).await?;
    }
    owned::remove(control, container.id, id).await
}

pub fn remove_files(control: &Control, id: &ContainerId) {
    control.daemon.restarts.forget(id);
    control.daemon.waits.remove(&Wanted::Start(*id));
    cgroup::remove_at_once(id);
    let dir = control.daemon.container_dir(id);
    if let Err(error) = files::remove(&dir) {
        tracing::warn!(%error, dir = %dir.display(), "cannot remove a container's files; vswitchd will retry at its next start");
    }
}
