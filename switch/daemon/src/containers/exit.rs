//! Handles a container's exit: releases its endpoints, and removes or restarts it if so configured.
//!
//! A container with a shim has exited when the shim reports it ([`exited`]). Nothing reports that an adopted namespace has
//! disappeared, so each is checked once a second ([`look_for_vanished`], then [`vanished`]).

use std::sync::Arc;

use vswitch_proto::api::Exit;
use vswitch_proto::command::{Command, ContainerKind};
use vswitch_proto::id::ContainerId;

use super::remove::remove_files;
use super::restart::restart_if_wanted;
use crate::control::Control;
use crate::control::commit::record;
use crate::control::host_jobs::HostJob;
use crate::control::order::Subject;
use vswitch_runtime::Shim;
use vswitch_state::Container;

pub const GONE: &str = "its network namespace is gone";

pub async fn exited(control: &Control, id: ContainerId, shim: &Arc<Shim>, exit: Exit) {
    let _ordered = control.order.turn(Subject::Container(id)).await;
    // Ignore an outdated shim: a later start may have replaced it, or the change may have been rolled back.
    if control.daemon.shim(&id).is_some_and(|current| Arc::ptr_eq(&current, shim)) {
        ended(control, &id, exit).await;
    }
}

/// Handles the disappearance of an adopted namespace, after confirming that it is still missing.
pub async fn vanished(control: &Control, id: ContainerId) {
    let _ordered = control.order.turn(Subject::Container(id)).await;
    let state = control.state();
    let live = state.container(&id).filter(|container| container.is_live());
    let Some(container) = live else { return };
    // The namespace may have been adopted again in the meantime.
    if control.host.is_gone(container).await {
        ended(control, &id, Exit { exit_code: 0, error: GONE.into() }).await;
    }
}

/// Records a container's exit, which releases its endpoints. The container is then removed if it was started with `--rm` or
/// belongs to a container runtime, or restarted if its restart policy requires it.
pub async fn ended(control: &Control, id: &ContainerId, exit: Exit) {
    control.host.forget_namespace(id);
    if control.is_active(id) {
        let Exit { exit_code, error } = exit;
        record(control, Command::ContainerExited { container: *id, exit_code, error }).await;
        // A concurrent check may have reopened and cached the container's namespace, so discard it again.
        control.host.forget_namespace(id);
        let state = control.state();
        let goes = state.container(id).is_some_and(Container::goes_with_its_end);
        if goes && !control.daemon.restarts.is_kept(id) {
            record(control, Command::RemoveContainer { container: *id }).await;
            remove_files(control, id);
        }
    }
    restart_if_wanted(control, id);
    // Do this last, since tasks that wait for the exit watch the shim.
    control.daemon.forget_shim(id);
}

/// Removes exited Podman and CNI containers from the state. Such records remain only if the daemon crashed between a container's
/// exit and its removal.
pub async fn remove_ended(control: &Control) {
    let state = control.state();
    let of_runtimes = state.containers().filter(|c| c.kind.runtime().is_some());
    for container in of_runtimes.filter(|c| !c.is_live()) {
        record(control, Command::RemoveContainer { container: container.id }).await;
    }
}

/// Queues a job for each live adopted container that checks whether its network namespace still exists. Call this once a second.
pub fn look_for_vanished(control: &Control) {
    let state = control.state();
    let adopted = state.containers().filter(|c| matches!(c.kind, ContainerKind::Adopted(_)));
    for container in adopted.filter(|c| c.is_live()) {
        HostJob::FindNamespace.push_check(&control.jobs, container.id);
    }
}
