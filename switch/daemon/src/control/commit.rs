//! Commits commands. Each is written to the log, applied to the state, and then applied to the host.

use std::collections::BTreeSet;
use std::sync::Arc;

use vswitch_proto::api::Error;
use vswitch_proto::command::{Command, Envelope};
use vswitch_proto::id::{ContainerId, RequestId};

use super::Control;
use super::host_jobs::Begun;
use super::reconcile::bring_host;
use crate::shared::{error, feed, now_ms, random_request_id};
use vswitch_state::Applied;

/// Writes a command to the log, applies it to the state, and starts the resulting jobs on the host.
///
/// # Errors
/// Fails without changing anything if the command is rejected or cannot be written to the log.
pub async fn propose(
    control: &Control,
    id: RequestId,
    command: impl Into<Command>,
) -> Result<(Applied, Begun), Error> {
    let mut core = control.core.lock().await;
    let old = control.snapshot();
    core.replica.set_level(old.level());
    let envelope = Envelope { request_id: id, at_ms: now_ms(), command: command.into() };
    // Writing the log blocks on the disk, so let this thread's other tasks move to another thread.
    let applied = tokio::task::block_in_place(|| core.replica.propose(&envelope))
        .map_err(|e| error(e.kind(), e.to_string()))?;
    let state = Arc::clone(core.replica.state());
    control.daemon.publish(Arc::clone(&state));
    let changed = state.changed_containers(&old.local);
    let changed = changed.iter().filter_map(|change| change.after.or(change.before));
    let changed: BTreeSet<ContainerId> = changed.map(|container| container.id).collect();
    let new = control.snapshot();
    let events = feed::events(&envelope.command, old.view(), new.view());
    control.daemon.feed.publish(envelope.at_ms, events);
    let begun = if core.is_following {
        bring_host(control, &mut core.followed, new, &changed, false).await
    } else {
        Begun::default()
    };
    Ok((applied, begun))
}

/// Replaces this node's log with a snapshot, so that its commands are never replayed.
pub async fn compact(control: &Control) {
    let mut core = control.core.lock().await;
    tokio::task::block_in_place(|| core.replica.compact());
}

/// Proposes a command and waits until it has been applied to the host.
///
/// # Errors
/// Fails if the command is rejected or cannot be applied to the host. In the latter case, `undo` is committed to roll it back.
pub async fn commit(
    control: &Control,
    id: RequestId,
    command: impl Into<Command>,
    undo: Option<Command>,
) -> Result<Applied, Error> {
    let (applied, begun) = propose(control, id, command).await?;
    let Err(failure) = begun.done().await else { return Ok(applied) };
    if let Some(undo) = undo {
        record(control, undo).await;
    }
    Err(failure)
}

/// Commits a command, and only logs a failure. Use this if the caller cannot handle a failure, as for a rollback or a command
/// that records a past event.
pub async fn record(control: &Control, command: impl Into<Command>) {
    let recorded = match propose(control, random_request_id(), command).await {
        Ok((_, begun)) => begun.done().await,
        Err(error) => Err(error),
    };
    if let Err(error) = recorded {
        tracing::warn!(error = %error.message, "cannot apply a change to the host; vswitchd will retry at its next start");
    }
}
