//! Commits commands. Each is written to the log, applied to the state, and then applied to the host.
//!
//! If the log cannot be written, [`propose`] and [`commit`] fail, whereas [`propose_or_defer`] and [`record`] apply their command
//! anyway and write it later.

use std::collections::BTreeSet;
use std::sync::Arc;

use tokio::task::block_in_place;
use vswitch_consensus::ProposeError;
use vswitch_consensus::problems::Source;
use vswitch_proto::api::Error;
use vswitch_proto::command::{Command, Envelope};
use vswitch_proto::id::{ContainerId, RequestId};

use super::host_jobs::Begun;
use super::reconcile::bring_host;
use super::{Control, Core};
use crate::shared::waits::{Pauses, Wanted};
use crate::shared::{error, feed, now_ms, random_request_id, rejected};
use vswitch_state::{Applied, Snapshot};
use vswitch_sys::task::{self, BoxFuture};

/// Whether a command that has taken effect is on the disk.
#[must_use]
pub enum Durability {
    Stored,
    /// The command will be written later. The text says what is wrong with the store.
    Deferred(String),
}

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
    let envelope = Envelope { request_id: id, at_ms: now_ms(), command: command.into() };
    let applied = write(control, &mut core, &old, &envelope).map_err(|e| error(e.kind(), e.to_string()))?;
    Ok((applied, publish(control, &mut core, &old, Some(&envelope)).await))
}

/// Like [`propose`], but the command takes effect even if it cannot be written yet. Use this for a command that records what has
/// already happened, or that must not depend on the disk.
///
/// # Errors
/// Fails without changing anything if the command is rejected.
pub async fn propose_or_defer(
    control: &Control,
    id: RequestId,
    command: Command,
) -> Result<(Durability, Begun), Error> {
    let mut core = control.core.lock().await;
    let old = control.snapshot();
    let envelope = Envelope { request_id: id, at_ms: now_ms(), command };
    let durability = match write(control, &mut core, &old, &envelope) {
        Ok(_) => Durability::Stored,
        Err(failure) => {
            let cause = failure.store_failure().ok_or_else(|| error(failure.kind(), failure.to_string()))?;
            core.store.defer(envelope.clone()).map_err(|refusal| rejected(&refusal))?;
            Durability::Deferred(cause)
        }
    };
    Ok((durability, publish(control, &mut core, &old, Some(&envelope)).await))
}

/// Writes the deferred commands, if there are any. An error says what is wrong with the store.
pub fn flush(control: &Control) -> BoxFuture<Result<(), String>> {
    let control = control.clone();
    task::boxed(async move {
        let mut core = control.core.lock().await;
        let old = control.snapshot();
        let failure = block_in_place(|| core.store.flush()).err().and_then(|error| error.store_failure());
        note_store(&control, failure.clone());

        // A command whose result was uncertain may have turned out to be stored.
        if !Arc::ptr_eq(&old.local, &core.store.state()) {
            drop(publish(&control, &mut core, &old, None).await);
        }
        failure.map_or(Ok(()), Err)
    })
}

fn write(
    control: &Control,
    core: &mut Core,
    old: &Snapshot,
    envelope: &Envelope,
) -> Result<Applied, ProposeError> {
    core.store.replica.set_level(old.level());
    // Writing the log blocks on the disk, so let this thread's other tasks move to another thread.
    let written = block_in_place(|| core.store.propose(envelope));
    note_store(control, written.as_ref().err().and_then(ProposeError::store_failure));
    written
}

/// Records the result of a write. After a failure, the store is retried until it works again.
fn note_store(control: &Control, failure: Option<String>) {
    let daemon = &control.daemon;
    let was_failing = daemon.problems.has(Source::Store);
    daemon.problems.set_error(Source::Store, failure.clone());

    match failure {
        Some(cause) if !was_failing => {
            let again = |control: Control| flush(&control);
            daemon.wait_for(Wanted::Store, &cause, Pauses::USUAL, control.clone(), again);
        }
        None if was_failing => {
            tracing::info!("the local store is writable again");
            daemon.waits.remove(&Wanted::Store);
            daemon.waits.retry_now(|wanted| matches!(wanted, Wanted::Start(_) | Wanted::Files(_)));
        }
        _ => {}
    }
}

/// Publishes the store's state and the events of the command that led to it, and starts the resulting jobs on the host.
async fn publish(control: &Control, core: &mut Core, old: &Snapshot, cause: Option<&Envelope>) -> Begun {
    let state = core.store.state();
    control.daemon.publish(Arc::clone(&state));
    let changed = state.changed_containers(&old.local);
    let changed = changed.iter().filter_map(|change| change.after.or(change.before));
    let changed: BTreeSet<ContainerId> = changed.map(|container| container.id).collect();

    let new = control.snapshot();
    if let Some(envelope) = cause {
        let events = feed::events(&envelope.command, old.view(), new.view());
        control.daemon.feed.publish(envelope.at_ms, events);
    }
    if !core.is_following {
        return Begun::default();
    }

    // Nobody waits for the jobs that follow from a flush, so the job queues must retry them.
    let awaited = if cause.is_some() { changed } else { BTreeSet::new() };
    bring_host(control, &mut core.followed, new, &awaited, false).await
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

/// Commits a rollback or a command that records a past event, and defers it if the log cannot be written. Other failures are only
/// logged, because the caller cannot handle them.
pub async fn record(control: &Control, command: impl Into<Command>) {
    let recorded = match propose_or_defer(control, random_request_id(), command.into()).await {
        Ok((_, begun)) => begun.done().await,
        Err(error) => Err(error),
    };
    if let Err(error) = recorded {
        tracing::warn!(error = %error.message, "cannot apply a change to the host; vswitchd will retry at its next start");
    }
}
