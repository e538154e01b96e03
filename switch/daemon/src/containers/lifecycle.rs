//! The life cycle of a container, as a state machine. The states are its [`Phase`], and [`handle`] selects the transition for
//! each [`Event`]. A container enters the machine as `Created`, through [`run`](super::run()) or [`adopt`](super::adopt()).
//!
//! | State | Event | Transition | Next state |
//! | --- | --- | --- | --- |
//! | `Created`, with a waiting init process | `Start` | [`start_created`] | `Running`; on failure `Exited` |
//! | `Exited` | `Start` | [`relaunch`]; if adopted, [`readopt`] | `Running`; on failure `Exited` |
//! | `Created`, `Running` | `ProcessExited`, `NamespaceLost` | [`record_exit`] | `Exited`; with `--rm`, removed |
//! | `Created`, `Exited`; `Running` if adopted or a virtual machine | `Remove` | [`delete`] | removed |
//!
//! [`stop`](super::stop()) and `kill` only send signals, which lead to `ProcessExited`. After an exit, the restart policy may
//! schedule a `Start`. Something that the container needs may appear only later: another container, an address or a disk. A
//! failed automatic restart is therefore [retried](crate::shared::waits) for as long as the policy requires it.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinHandle;
use vswitch_proto::api::{Error, ErrorKind, Exit, Warned};
use vswitch_proto::command::{self, Command, ContainerKind, PublishedPort, Scope, Start};
use vswitch_proto::id::{ContainerId, EndpointId, RequestId};

use super::launch::{KILLED, NOT_LAUNCHED, end_process, forget_shim, launch, launch_warning, start_process};
use super::prerequisites;
use crate::control::Control;
use crate::control::change::{Change, Turn, in_turn};
use crate::control::commit::{Durability, commit, propose, propose_or_defer, record};
use crate::control::host_jobs::{Begun, HostJob};
use crate::control::jobs::Hold;
use crate::control::order::Subject;
use crate::control::reconcile;
use crate::endpoints::claims::run_elsewhere;
use crate::endpoints::owned;
use crate::endpoints::ports::{publish_in_cluster, reserve_again};
use crate::host::{systemd, vm};
use crate::shared::launches::Launching;
use crate::shared::published::Reserved;
use crate::shared::waits::{Pauses, Wanted};
use crate::shared::{Daemon, error, find_container, random_bytes, random_request_id, rejected};
use vswitch_consensus::is_unwritable;
use vswitch_runtime::{Shim, cgroup, files};
use vswitch_state::{Container, Phase, View};
use vswitch_sys::task;

const GONE: &str = "its network namespace is gone";

/// Something that can change a container's state.
pub enum Event<'a> {
    Start(&'a Turn, Reason),
    /// A shim has reported the exit of its container's process.
    ProcessExited(Arc<Shim>, Exit),
    /// An adopted namespace appears to be gone; see [`check_namespaces`].
    NamespaceLost,
    Remove {
        request: RequestId,
        force: bool,
    },
}

/// Why a container is started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reason {
    ByHand,
    /// An automatic restart, which is skipped if it has been canceled in the meantime.
    ByPolicy,
    /// An automatic restart after the host went down, which does not count as a failure of the container.
    AfterBoot,
}

/// Runs the transition that an event causes. The caller must hold the container's turn, so that its events never overlap.
pub async fn handle(control: &Control, id: ContainerId, event: Event<'_>) -> Result<(), Error> {
    use ContainerKind::{Adopted, Lab, Owned, Vm};
    use Event::{NamespaceLost, ProcessExited, Remove, Start};

    let is_pending = is_restarting(&control.daemon, &id);
    let state = control.state();
    let shim = control.daemon.shim(&id);
    let found = find_container(View::alone(&state), &id.to_string());
    match (event, found.map(|container| (container, &container.kind, &container.phase))) {
        // The automatic restart has been canceled.
        (Start(_, Reason::ByPolicy | Reason::AfterBoot), _) if !is_pending => {}
        (Start(..), Ok((_, _, Phase::Running))) => cancel_restart(control, &id),
        (Start(turn, _), Ok((container, Adopted(_), _))) => readopt(turn, container).await?,
        // A virtual machine is always running, unless a crash interrupted its creation or removal.
        (Start(turn, _), Ok((container, Vm(_), _))) => {
            let reserved = reserve(turn, container).await?;
            let start = start_command(control, Some(turn), &id, command::Start::Asked, reserved.ports());
            commit(control, turn.id, start, None).await?;
        }
        (Start(turn, _), Ok((container, Lab(_), Phase::Created))) if shim.is_some() => {
            let _launching = Launching::new(&control.daemon, id);
            start_created(control, &id, turn.id, reserve(turn, container).await?).await?;
        }
        // For a container that Docker Engine owns, the state rejects the start command.
        (Start(turn, reason), Ok((container, ..))) => relaunch(turn, container, reason, is_pending).await?,

        // Ignore an outdated shim: a later start may have replaced it, or the change may have been rolled back.
        (ProcessExited(sender, _), _) if !shim.is_some_and(|shim| Arc::ptr_eq(&shim, &sender)) => {}
        (ProcessExited(_, exit), _) => record_exit(control, &id, exit).await,
        // Check again, because the container may have adopted a new namespace in the meantime.
        (NamespaceLost, Ok((container, ..)))
            if container.is_live() && control.host.namespaces.is_gone(container).await =>
        {
            record_exit(control, &id, Exit { exit_code: 0, error: GONE.into() }).await;
        }
        (NamespaceLost, _) => {}

        // A container started with --rm is removed automatically as soon as it is killed.
        (Remove { force: true, .. }, Err(_)) => {}
        (Remove { request, force: true }, Ok((container, Owned(_), _))) => {
            reclaim(control, container, request).await?;
        }
        (Remove { force: false, .. }, Ok((container, kind, Phase::Running))) if kind.runtime().is_some() => {
            return Err(error(ErrorKind::Conflict, run_elsewhere(container)));
        }
        (Remove { request, .. }, Ok((container, ..))) => delete(control, container, request).await?,

        (Start(..) | Remove { .. }, Err(not_found)) => return Err(not_found),
    }
    Ok(())
}

// --- sources of events -------------------------------------------------------------------------------------

/// Starts an existing container, after leasing its overlay addresses. Succeeds without doing anything if it is already running.
pub async fn start(mut change: Change<'_>, reference: &str, reason: Reason) -> Result<Warned, Error> {
    let control = change.control;
    let seen = control.snapshot();
    let found = find_container(seen.view(), reference)?;
    let container = found.id;

    if found.attachments.iter().any(|a| a.scope == Scope::Cluster) {
        // Concurrent starts, such as a manual and an automatic one, would otherwise compete for the container's addresses.
        change.lock(Subject::Start(container)).await;
        // Handle a running container now. If it exited before this change's turn, it would have no leases to start with.
        let _ordered = control.order.turn(Subject::Container(container)).await;
        if control.state().container(&container).is_some_and(|now| now.phase == Phase::Running) {
            cancel_restart(control, &container);
            return Ok(Warned::default());
        }
    }

    let seen = control.snapshot();
    let found = find_container(seen.view(), &container.to_string())?;
    let needed = found
        .attachments
        .iter()
        .filter(|a| a.scope == Scope::Cluster && seen.local.endpoint_at(&found.id, &a.network).is_none());
    for wanted in needed {
        if seen.shared.network(&wanted.network).is_none() {
            control.daemon.check_cluster_files()?;
            return Err(rejected(&seen.local.network_gone(&found.name, &wanted.network)));
        }
        let before = seen.local.remembered_addresses(&found.id, &wanted.network);
        change.lease(found.id, &found.name, wanted, before).await?;
    }

    in_turn(change, Some(Subject::Container(container)), move |turn| async move {
        handle(&turn.control, container, Event::Start(&turn, reason)).await?;

        let mut warnings = turn.warnings();
        warnings.extend(launch_warning(&turn.control, &container));
        Ok(Warned { warnings })
    })
    .await
}

/// Waits for a container's turn, and then handles an event that no client has requested.
pub async fn notify(control: &Control, id: ContainerId, event: Event<'_>) {
    let _ordered = control.order.turn(Subject::Container(id)).await;
    // Only `Start` and `Remove` can fail.
    let _ = handle(control, id, event).await;
}

/// Registers a container's shim, and spawns a task that handles the container's exit.
pub fn watch(control: &Control, container: ContainerId, shim: Shim) {
    let shim = Arc::new(shim);
    control.daemon.shims().insert(container, Arc::clone(&shim));
    control.daemon.wake();
    let control = control.clone();
    task::spawn(async move {
        let exit = shim.wait().await;
        // If the container exits after the daemon has stopped, the next daemon detects that.
        notify(&control, container, Event::ProcessExited(shim, exit)).await;
    });
}

/// Queues a job for each live adopted container that checks whether its network namespace still exists.
pub fn check_namespaces(control: &Control) {
    check_namespaces_if(control, |_| true);
}

/// Like [`check_namespaces`], but first rules out most containers in one task, which is much cheaper than a job for each. Call this
/// once a second. `task` is the task of the previous call.
pub fn check_namespaces_again(control: &Control, task: &mut Option<JoinHandle<()>>) {
    // One unresponsive file system blocks the task, and must not delay the checks of the other containers.
    if task.as_ref().is_some_and(|task| !task.is_finished()) {
        return check_namespaces(control);
    }
    let control = control.clone();
    *task = Some(task::spawn_blocking(move || {
        check_namespaces_if(&control, |container| !control.host.namespaces.is_at_its_path(container));
    }));
}

fn check_namespaces_if(control: &Control, may_be_gone: impl Fn(&Container) -> bool) {
    let state = control.state();
    let adopted = state.containers().filter(|c| matches!(c.kind, ContainerKind::Adopted(_)));
    for container in adopted.filter(|c| c.is_live() && may_be_gone(c)) {
        HostJob::FindNamespace.push_check(&control.jobs, container.id);
    }
}

// --- transitions to `Running` ------------------------------------------------------------------------------

/// Starts the command of a created container. Then records the container as running, with the host ports in `reserved` as its
/// published ports.
pub async fn start_created(
    control: &Control,
    id: &ContainerId,
    request: RequestId,
    reserved: Reserved,
) -> Result<(), Error> {
    control.daemon.set_starting(*id, true);
    let started = start_with_names(control, id, request, reserved).await;
    control.daemon.set_starting(*id, false);
    started
}

async fn start_with_names(
    control: &Control,
    id: &ContainerId,
    request: RequestId,
    reserved: Reserved,
) -> Result<(), Error> {
    let shim = control.daemon.shim(id).ok_or_else(shim_exited)?;

    // The command, or a server that it connects to, may look up the container at once. This does not write the log, so the command
    // need not wait for the disk, and a command that cannot start is never recorded as running.
    reconcile::follow(control).await.done().await?;
    if let Err(failure) = start_process(&shim).await {
        record_exit(control, id, end_process(&shim, &failure).await).await;
        cancel_restart(control, id);
        return Err(failure);
    }

    let start = start_command(control, None, id, Start::Asked, reserved.ports());
    let (durability, begun) = propose_or_defer(control, request, start).await?;
    begun.done().await?;
    match durability {
        Durability::Stored => Ok(()),
        Durability::Deferred(cause) => Err(error(
            ErrorKind::Failed,
            format!("the container was started, but that is not stored yet: {cause}"),
        )),
    }
}

/// Records a container without processes as running, and then creates its processes and starts its command. `was_pending` says
/// whether an automatic restart was pending before this start.
async fn relaunch(
    turn: &Turn,
    container: &Container,
    reason: Reason,
    was_pending: bool,
) -> Result<(), Error> {
    let control = &turn.control;
    let id = &container.id;
    let launching = Launching::new(&control.daemon, *id);
    prerequisites::check(control, container, reason != Reason::ByHand).await?;
    let reserved = reserve(turn, container).await?;

    let hold = control.jobs.hold(*id);
    let start = if reason == Reason::ByPolicy { Start::Again } else { Start::Asked };
    let (_, jobs) =
        propose(control, turn.id, start_command(control, Some(turn), id, start, reserved.ports())).await?;
    if reason == Reason::ByHand {
        control.daemon.restarts.reset(id);
    }

    let set_up = set_up(control, id, &launching, hold, jobs).await;
    let shim = control.daemon.shim(id);
    let started = match (set_up, &shim) {
        (Ok(()), Some(shim)) => start_process(shim).await,
        (Ok(()), None) => Err(shim_exited()),
        (Err(failure), _) => Err(failure),
    };

    let Err(failure) = started else {
        // If the container has already exited, that exit is handled later and can schedule a new restart.
        cancel_restart(control, id);
        wake_dependents(control, id);
        return Ok(());
    };

    let exit = match shim {
        Some(shim) => end_process(&shim, &failure).await,
        None => Exit { exit_code: NOT_LAUNCHED, error: failure.message.clone() },
    };
    record_exit(control, id, exit).await;
    // The caller receives the error, so a failed manual start does not schedule a restart.
    if !was_pending {
        cancel_restart(control, id);
    }
    Err(failure)
}

/// Restarts an adopted container whose namespace had disappeared, if a namespace exists at the same path again.
async fn readopt(turn: &Turn, container: &Container) -> Result<(), Error> {
    let control = &turn.control;
    let id = container.id;
    let reopened = control.host.namespaces.reopen(container).await;
    let (namespace, identity) = reopened.map_err(|e| error(ErrorKind::Conflict, e.to_string()))?;
    let reserved = reserve_again(control, &id).await?;
    let note = Command::NoteNamespace { container: id, namespace: identity };
    commit(control, random_request_id(), note, None).await?;
    control.host.namespaces.remember(id, namespace);

    let start = start_command(control, Some(turn), &id, Start::Asked, reserved.ports());
    if container.kind.is_host() {
        // Do not roll back on failure. If one interface's name is in use, only that interface is retried, and the host keeps the
        // others.
        let (_, begun) = propose(control, turn.id, start).await?;
        return begun.done().await.inspect_err(|failure| {
            tracing::warn!(error = %failure.message, "cannot create one of the host's interfaces; will retry");
        });
    }

    let undo = Command::ContainerExited { container: id, exit_code: 0, error: GONE.into() };
    commit(control, turn.id, start, Some(undo)).await.map(|_| ())
}

/// Creates a container's namespaces and init process, and waits for the `jobs` that create its interfaces. `hold` delays those
/// jobs until the namespaces exist.
pub async fn set_up(
    control: &Control,
    id: &ContainerId,
    launching: &Launching,
    hold: Hold<HostJob>,
    jobs: Begun,
) -> Result<(), Error> {
    launching.unless_ended(launch(control, id, |shim| watch(control, *id, shim))).await?;
    drop(hold);
    launching.unless_ended(jobs.done()).await
}

/// Binds a container's requested ports on this host and, for cluster-wide ports, on the other nodes.
async fn reserve(turn: &Turn, container: &Container) -> Result<Reserved, Error> {
    let reserved = reserve_again(&turn.control, &container.id).await?;
    publish_in_cluster(turn, &container.id, &container.attachments, &reserved.ports()).await?;
    Ok(reserved)
}

/// Builds the command that marks a container as running. It includes the endpoints in overlay networks that the current change
/// (`turn`) has leased from the cluster. A container that already has its endpoints needs no `turn`.
pub fn start_command(
    control: &Control,
    turn: Option<&Turn>,
    id: &ContainerId,
    start: Start,
    ports: Vec<PublishedPort>,
) -> Command {
    let state = control.state();
    let attachments = state.container(id).map_or(&[][..], |container| &container.attachments);
    let endpoints = attachments.iter().map(|attachment| match turn {
        Some(turn) => turn.endpoint(&attachment.network),
        None => EndpointId(random_bytes()).into(),
    });
    Command::StartContainer { container: *id, endpoints: endpoints.collect(), start, ports }
}

fn shim_exited() -> Error {
    error(ErrorKind::Failed, "the container's shim exited early; see vswitchctl logs")
}

// --- transitions to `Exited`, and removal ------------------------------------------------------------------

/// Records a container's exit, which releases its endpoints. The container is then removed if it was started with `--rm` or
/// belongs to a container runtime, or restarted if its restart policy requires it.
pub async fn record_exit(control: &Control, id: &ContainerId, exit: Exit) {
    control.host.forget_namespace(id);
    if control.is_active(id) {
        let Exit { exit_code, error } = exit;
        record(control, Command::ContainerExited { container: *id, exit_code, error }).await;
        // A concurrent check may have reopened and cached the container's namespace, so discard it again.
        control.host.forget_namespace(id);

        let state = control.state();
        let is_auto_removed = state.container(id).is_some_and(Container::goes_with_its_end);
        if is_auto_removed && !control.daemon.restarts.is_kept(id) {
            purge(control, id).await;
        }
    }

    restart_if_wanted(control, id);
    // Do this last, since tasks that wait for the exit watch the shim.
    control.daemon.forget_shim(id);
}

/// Removes a container at a client's request. The state rejects this if the container's own process is running.
async fn delete(control: &Control, found: &Container, request: RequestId) -> Result<(), Error> {
    let container = found.id;
    match (&found.kind, &found.phase) {
        // The command never started, so the waiting process can be killed safely.
        (ContainerKind::Lab(_), Phase::Created) => forget_shim(control, &container).await,
        (ContainerKind::Adopted(_) | ContainerKind::Vm(_), Phase::Running) => {
            control.host.forget_namespace(&container);
            let exited = Command::ContainerExited { container, exit_code: 0, error: String::new() };
            commit(control, random_request_id(), exited, None).await?;
        }
        _ => {}
    }

    if found.phase != Phase::Running {
        mark_for_removal(control, &container);
    }
    if let Err(failure) = commit(control, request, Command::RemoveContainer { container }, None).await {
        if found.is_lab() && found.phase == Phase::Created {
            record_exit(control, &container, Exit { exit_code: KILLED, error: String::new() }).await;
        }
        return Err(failure);
    }

    clean_up(control, &container);
    Ok(())
}

/// Removes all endpoints of an orphaned container, which is a container that Docker Engine no longer lists.
async fn reclaim(control: &Control, container: &Container, id: RequestId) -> Result<(), Error> {
    let state = control.state();
    for endpoint in state.endpoints_of_workload(container).filter(|other| other.id != container.id) {
        owned::remove(control, endpoint.id, random_request_id()).await?;
    }
    owned::remove(control, container.id, id).await
}

/// Removes a container without a client's request, after its exit or a failed creation.
pub async fn purge(control: &Control, id: &ContainerId) {
    mark_for_removal(control, id);
    record(control, Command::RemoveContainer { container: *id }).await;
    clean_up(control, id);
}

/// Allows the next daemon to delete a container's files if a crash interrupts its removal.
fn mark_for_removal(control: &Control, id: &ContainerId) {
    // If the directory cannot be changed, `clean_up` reports it.
    let _ = files::mark_for_removal(&control.daemon.container_dir(id));
}

/// Removes exited Podman and CNI containers, and containers with `--rm` that have run and exited. They remain only if the daemon
/// crashed between a container's exit and its removal.
pub async fn remove_exited(control: &Control) {
    let state = control.state();
    let of_runtimes = state.containers().filter(|c| c.kind.runtime().is_some());
    for container in of_runtimes.filter(|c| !c.is_live()) {
        record(control, Command::RemoveContainer { container: container.id }).await;
    }

    for container in state.containers().filter(|c| c.lab().is_some_and(|spec| spec.auto_remove)) {
        if container.started_at_ms.is_some() && matches!(container.phase, Phase::Exited { .. }) {
            purge(control, &container.id).await;
        }
    }
}

/// Releases what a removed container still holds: its namespace handle, pending restart, cgroup, sockets and files.
pub fn clean_up(control: &Control, id: &ContainerId) {
    control.host.forget_namespace(id);
    control.daemon.restarts.forget(id);
    cancel_restart(control, id);
    cgroup::remove_at_once(id);
    vm::remove_directory(&control.daemon.config, id);
    let Err(reason) = remove_files(control, id) else { return };

    let id = *id;
    let again = move |control: Control| async move {
        let _ordered = control.order.turn(Subject::Container(id)).await;
        // A container runtime may have used the ID again.
        if control.state().container(&id).is_some() {
            return Ok(());
        }
        mark_for_removal(&control, &id);
        remove_files(&control, &id)
    };
    control.daemon.wait_for(Wanted::Files(id), &reason, Pauses::USUAL, control.clone(), again);
}

/// Deletes the directory of a removed container. Fails if that must be retried, because the disk is not writable.
fn remove_files(control: &Control, id: &ContainerId) -> Result<(), String> {
    let dir = control.daemon.container_dir(id);
    let Err(error) = files::remove(&dir) else { return Ok(()) };
    if is_unwritable(&error) {
        return Err(format!("cannot remove {}: {error}: check the disk", dir.display()));
    }
    tracing::warn!(%error, dir = %dir.display(), "cannot remove a container's files; vswitchd will retry at its next start");
    Ok(())
}

// --- restart policy ----------------------------------------------------------------------------------------

/// Schedules a restart for a container that has just exited on its own, if its restart policy requires one.
pub fn restart_if_wanted(control: &Control, id: &ContainerId) {
    let state = control.state();
    let Some(container) = state.container(id) else { return };
    if container.wants_restart() && !container.stopped_by_hand && !control.daemon.restarts.is_kept(id) {
        schedule(control, *id, run_time(container), Reason::ByPolicy);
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
        cancel_restart(control, id);
        schedule(control, *id, Duration::ZERO, Reason::AfterBoot);
    }
}

/// Returns how long the container ran the last time.
fn run_time(container: &Container) -> Duration {
    let ended_ms = container.finished_at_ms.unwrap_or(0);
    Duration::from_millis(ended_ms.saturating_sub(container.started_at_ms.unwrap_or(ended_ms)))
}

/// Schedules a restart after the backoff delay, unless one is already pending.
fn schedule(control: &Control, id: ContainerId, run_time: Duration, reason: Reason) {
    if is_restarting(&control.daemon, &id) {
        return;
    }
    let pauses = control.daemon.restarts.pauses(&id, run_time);
    let again = move |control| attempt_restart(control, id, reason);
    // Pass an empty failure reason, since no restart attempt has failed yet.
    control.daemon.wait_for(Wanted::Start(id), "", pauses, control.clone(), again);
}

/// Attempts an automatic restart. An error gives the reason why it must be retried.
async fn attempt_restart(control: Control, id: ContainerId, reason: Reason) -> Result<(), String> {
    if !is_restart_wanted(&control, &id, reason) {
        return Ok(());
    }

    // At shutdown, systemd stops the containers before the daemon. It would not stop a container that was restarted after that.
    if systemd::is_shutting_down(&control.daemon.config).await {
        return Err("the host is shutting down".into());
    }
    prerequisites::check_disk(&control, &id).await?;

    match start(Change::new(&control), &id.to_string(), reason).await {
        Err(failure) if is_restart_wanted(&control, &id, reason) => Err(failure.message),
        _ => Ok(()),
    }
}

fn is_restart_wanted(control: &Control, id: &ContainerId, reason: Reason) -> bool {
    let state = control.state();
    let Some(container) = state.container(id) else { return false };

    match reason {
        Reason::AfterBoot => container.wants_restart_after_boot(),
        Reason::ByHand | Reason::ByPolicy => container.wants_restart(),
    }
}

/// Returns whether the container has exited and is waiting for an automatic restart.
pub fn is_restarting(daemon: &Daemon, id: &ContainerId) -> bool {
    daemon.waits.has(&Wanted::Start(*id))
}

pub fn cancel_restart(control: &Control, id: &ContainerId) {
    control.daemon.waits.remove(&Wanted::Start(*id));
}

/// Retries the pending restarts of the containers that share the network of `owner`, without further delay.
fn wake_dependents(control: &Control, owner: &ContainerId) {
    let state = control.state();
    control.daemon.waits.retry_now(|wanted| match wanted {
        Wanted::Start(id) => state.container(id).is_some_and(|other| shares_network_of(other, owner)),
        _ => false,
    });
}

fn shares_network_of(container: &Container, owner: &ContainerId) -> bool {
    container.lab().is_some_and(|spec| spec.network_of == Some(*owner))
}
