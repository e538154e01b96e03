//! Changes a container's name, restart policy and resource limits.

use vswitch_proto::api::{self, Error, ErrorKind, Warned};
use vswitch_proto::command::{Command, ContainerKind, LabSpec, Limits};
use vswitch_proto::id::{ContainerId, Name, RequestId};

use super::lifecycle::{cancel_restart, restart_if_wanted};
use super::settings::check_limits;
use crate::control::Control;
use crate::control::change::{Change, in_turn};
use crate::control::commit::commit;
use crate::control::leases::settle_soon;
use crate::control::order::Subject;
use crate::endpoints::impair::notices;
use crate::shared::{blocking, error, find_container, random_request_id, rejected};
use vswitch_runtime::{cgroup, processes};
use vswitch_state::View;

/// Maximum number of passes to move a running container's processes into its new cgroup. Several may be needed, because a process
/// can fork before it is moved.
const MOVE_ROUNDS_MAX: u32 = 16;

pub async fn rename(change: Change<'_>, reference: &str, name: Name) -> Result<Warned, Error> {
    let control = change.control;
    let seen = control.snapshot();
    let found = find_container(seen.view(), reference)?;
    let warnings = notices::of_rename(&control.daemon, seen.view(), found, &name);

    let container = found.id;
    let renamed = in_turn(change, Some(Subject::Container(container)), move |turn| async move {
        let rename = Command::RenameContainer { container, name };
        commit(&turn.control, turn.id, rename, None).await.map(|_| ())
    })
    .await;
    settle_soon(control).await;
    renamed.map(|()| Warned { warnings })
}

/// Changes a container's restart policy and resource limits, even while it is running.
pub async fn update(change: Change<'_>, reference: &str, request: api::Update) -> Result<(), Error> {
    let control = change.control;
    let container = find_container(control.snapshot().view(), reference)?.id;
    in_turn(change, Some(Subject::Container(container)), move |turn| async move {
        let control = &turn.control;
        let Some(rate) = request.rate else {
            return update_process(control, turn.id, container, request).await;
        };

        control.state().check_limited(&container).map_err(|refused| rejected(&refused))?;
        if request.restart.is_some() || !request.limits.is_empty() {
            update_process(control, random_request_id(), container, request).await?;
        }
        commit(control, turn.id, Command::LimitTraffic { container, rate }, None).await.map(|_| ())
    })
    .await
}

async fn update_process(
    control: &Control,
    id: RequestId,
    container: ContainerId,
    request: api::Update,
) -> Result<(), Error> {
    let state = control.state();
    let found = find_container(View::alone(&state), &container.to_string())?;
    let default = LabSpec::default();
    let settings = match &found.kind {
        ContainerKind::Lab(spec) => &spec.settings,
        // The state machine rejects the update command for other kinds of container.
        _ => &default.settings,
    };

    let old = settings.limits;
    let restart = request.restart.unwrap_or(settings.restart);
    let limits = merged(&old, &request.limits);
    check_limits(&limits)?;

    if limits != old
        && let Some(shim) = control.daemon.shim(&container)
    {
        let init_pid = shim.init_pid();
        let limited = blocking(move || limit_running(&container, &limits, init_pid)).await;
        let refused = |message| error(ErrorKind::Failed, format!("cannot limit {}: {message}", found.name));
        limited.map_err(refused)?;
    }

    if request.restart.is_some() {
        cancel_restart(control, &container);
    }
    let committed = commit(control, id, Command::UpdateContainer { container, restart, limits }, None).await;
    // After a failure, this restores the restart that the old policy requires.
    restart_if_wanted(control, &container);
    committed.map(drop)
}

/// Returns the limits after an update. New values replace old ones, and 0 removes a limit.
fn merged(old: &Limits, new: &Limits) -> Limits {
    Limits {
        memory_bytes: new.memory_bytes.or(old.memory_bytes).filter(|bytes| *bytes > 0),
        nano_cpus: new.nano_cpus.or(old.nano_cpus).filter(|nano_cpus| *nano_cpus > 0),
        pids: new.pids.or(old.pids).filter(|pids| *pids > 0),
    }
}

/// Moves the processes of a running container into a control group with these limits.
fn limit_running(id: &ContainerId, limits: &Limits, init_pid: i32) -> Result<(), String> {
    let group = cgroup::create(id, limits).map_err(|e| e.to_string())?;
    for _ in 0..MOVE_ROUNDS_MAX {
        let pids = processes::pids(init_pid).map_err(|e| e.to_string())?;
        let outside = cgroup::outside(&group, pids);
        if outside.is_empty() {
            break;
        }
        cgroup::adopt(&group, &outside).map_err(|e| e.to_string())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_are_changed_one_by_one() {
        let old = Limits { memory_bytes: Some(1), nano_cpus: Some(2), pids: None };
        let new = Limits { memory_bytes: Some(0), nano_cpus: None, pids: Some(7) };
        assert_eq!(merged(&old, &new), Limits { memory_bytes: None, nano_cpus: Some(2), pids: Some(7) });
        assert_eq!(merged(&old, &Limits::default()), old);
    }
}
