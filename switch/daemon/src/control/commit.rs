//! Commits commands: each is durable, then applied, then followed by the host.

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

/// Makes a command durable and true, and begins what it means for the host.
///
/// # Errors
/// When the command is rejected or cannot be written to the log: then nothing has changed.
pub async fn propose(
    control: &Control,
    id: RequestId,
    command: impl Into<Command>,
) -> Result<(Applied, Begun), Error> {
    let mut core = control.core.lock().await;
    let old = control.snapshot();
    core.replica.set_level(old.level());
    let envelope = Envelope { request_id: id, at_ms: now_ms(), command: command.into() };
    // The log waits for the disk; other tasks of this thread move elsewhere meanwhile.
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

/// Replaces this node's log by a snapshot, so that its commands are never replayed.
pub async fn compact(control: &Control) {
    let mut core = control.core.lock().await;
    tokio::task::block_in_place(|| core.replica.compact());
}

/// Proposes a command and waits for the host.
///
/// # Errors
/// When the command is rejected, or the host cannot follow it. In the second case `undo` takes the command back.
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

/// Commits a command that must not fail: a compensation, or something that has happened already. A failure is logged.
pub async fn record(control: &Control, command: impl Into<Command>) {
    let recorded = match propose(control, random_request_id(), command).await {
        Ok((_, begun)) => begun.done().await,
        Err(error) => Err(error),
    };
    if let Err(error) = recorded {
        tracing::warn!(error = %error.message, "the host could not follow a change; the next start tries again");
    }
}
