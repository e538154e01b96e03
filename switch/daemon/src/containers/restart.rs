//! Restarts containers, either automatically by restart policy or with the `restart` command.
//!
//! When the daemon starts, it restarts every container whose policy requires it. Something that a container needs may appear only
//! later: another container, an address or a disk. A failed automatic restart is therefore [retried](crate::shared::waits) for as
//! long as the policy requires it.

use std::time::Duration;

use vswitch_proto::api::{Error, Warned};
use vswitch_proto::id::ContainerId;

use super::lifecycle::{Reason, start};
use super::remove::remove;
use super::stop::stop;
use crate::control::Control;
use crate::control::change::Change;
use crate::host::systemd;
use crate::shared::restarts::Kept;
use crate::shared::waits::Wanted;
use crate::shared::{Daemon, find_container};
use vswitch_state::Container;

/// Schedules a restart for a container that has just exited on its own, if its restart policy requires one.
pub fn restart_if_wanted(control: &Control, id: &ContainerId) {
    let state = control.state();
    let Some(container) = state.container(id) else { return };
    if container.wants_restart() && !container.stopped_by_hand && !control.daemon.restarts.is_kept(id) {
        schedule(control, *id, lived(container), Reason::ByPolicy);
    }
}

/// At daemon startup, schedules a restart for every stopped container whose restart policy requires one.
pub fn restart_all(control: &Control) {
    let state = control.state();
    for container in state.containers().filter(|c| c.wants_restart_after_boot() && c.started_at_ms.is_some())
    {
        // A host shutdown does not count against the retry limit of `on-failure`.
        if vswitch_runtime::was_stopped_at_shutdown(&control.daemon.container_dir(&container.id)) {
            restart_after_boot(control, &container.id);
        } else if container.wants_restart() {
            schedule(control, container.id, Duration::ZERO, Reason::ByPolicy);
        }
    }
}

/// Schedules the start of a container that stopped because its host went down, if its restart policy applies after a reboot.
pub fn restart_after_boot(control: &Control, id: &ContainerId) {
    if control.state().container(id).is_some_and(Container::wants_restart_after_boot) {
        control.daemon.waits.remove(&Wanted::Start(*id));
        schedule(control, *id, Duration::ZERO, Reason::AfterBoot);
    }
}

/// Returns how long the container ran the last time.
fn lived(container: &Container) -> Duration {
    let ended_ms = container.finished_at_ms.unwrap_or(0);
    Duration::from_millis(ended_ms.saturating_sub(container.started_at_ms.unwrap_or(ended_ms)))
}

/// Schedules a restart after the backoff delay, unless one is already pending.
fn schedule(control: &Control, id: ContainerId, lived: Duration, reason: Reason) {
    let wanted = Wanted::Start(id);
    if control.daemon.waits.has(&wanted) {
        return;
    }
    let pauses = control.daemon.restarts.pauses(&id, lived);
    let again = move |control| start_again(control, id, reason);
    // Pass an empty failure reason, since no restart attempt has failed yet.
    control.daemon.wait_for(wanted, "", pauses, control.clone(), again);
}

/// Attempts an automatic restart. An error gives the reason why it must be retried.
async fn start_again(control: Control, id: ContainerId, reason: Reason) -> Result<(), String> {
    let wants = match reason {
        Reason::AfterBoot => Container::wants_restart_after_boot,
        Reason::ByHand | Reason::ByPolicy => Container::wants_restart,
    };
    let is_wanted = || control.state().container(&id).is_some_and(wants);
    if !is_wanted() {
        return Ok(());
    }
    // At shutdown, systemd stops the containers before the daemon. It would not stop a container that was restarted after that.
    if systemd::is_shutting_down(&control.daemon.config).await {
        return Err("the host is shutting down".into());
    }
    match start(Change::new(&control), &id.to_string(), reason).await {
        Err(failure) if is_wanted() => Err(failure.message),
        _ => Ok(()),
    }
}

/// Returns whether the container has exited and is waiting for an automatic restart.
pub fn is_restarting(daemon: &Daemon, id: &ContainerId) -> bool {
    daemon.waits.has(&Wanted::Start(*id))
}

pub async fn restart(control: &Control, reference: &str, timeout: Option<Duration>) -> Result<Warned, Error> {
    let (id, is_auto_removed) = {
        let seen = control.snapshot();
        let container = find_container(seen.view(), reference)?;
        (container.id, container.lab().is_some_and(|spec| spec.auto_remove))
    };
    let kept = Kept::new(&control.daemon.restarts, id);
    let reference = id.to_string();
    stop(control, &reference, timeout).await?;
    let started = start(Change::new(control), &reference, Reason::ByHand).await;
    drop(kept);
    if started.is_err() && is_auto_removed {
        // Report why the start failed, not a cleanup failure.
        let _ = remove(Change::new(control), &reference, false, false).await;
    }
    started
}
