//! The requests that end a container's process or wait for it to end: `stop`, `kill`, `restart`, `rm` and `wait`.
//!
//! Ending a process never depends on the disk, because that process may be what fills it. A request whose change could not be stored
//! still fails, and says what it has done.

use std::fs;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::task::JoinSet;
use vswitch_proto::api::{Error, ErrorKind, Exit, Warned};
use vswitch_proto::command::{Command, RestartPolicy};
use vswitch_proto::id::{ContainerId, Name};

use super::lifecycle::{Event, Reason, cancel_restart, handle, is_restarting, start};
use super::shims;
use crate::config::Config;
use crate::control::Control;
use crate::control::change::{Change, in_turn};
use crate::control::commit::{Durability, commit, flush, propose_or_defer};
use crate::control::leases::settle_soon;
use crate::control::order::Subject;
use crate::endpoints::claims::check_removal;
use crate::host::systemd;
use crate::shared::restarts::Kept;
use crate::shared::{error, find_container};
use vswitch_runtime::{Found, Shim, ShimError, files, reconnect, stop_settings};
use vswitch_state::{Container, Phase, View};
use vswitch_sys::liveness::Liveness;
use vswitch_sys::task;

/// Records a manual stop, so that the restart policy does not restart the container. Depending on the policy, this also holds
/// after the daemon restarts, provided that it is stored by then.
async fn stop_by_hand(control: &Control, id: &ContainerId) -> Result<Durability, Error> {
    let state = control.state();
    let policy = state.container(id).and_then(Container::lab).map(|spec| spec.settings.restart);
    let mut durability = Durability::Stored;
    if policy.is_some_and(|policy| policy != RestartPolicy::No) {
        let container = *id;
        // Pass `None` as the subject, so that this change does not wait behind a hung start of the same container.
        durability = in_turn(Change::new(control), None, move |turn| async move {
            let control = &turn.control;
            cancel_restart(control, &container);
            // Repeated requests must not pile up while the disk is not writable.
            if control.state().container(&container).is_some_and(|found| found.stopped_by_hand) {
                return match flush(control).await {
                    Ok(()) => Ok(Durability::Stored),
                    Err(cause) => Ok(Durability::Deferred(cause)),
                };
            }

            let (durability, begun) =
                propose_or_defer(control, turn.id, Command::StopByHand { container }).await?;
            begun.done().await?;
            Ok(durability)
        })
        .await?;
    }
    cancel_restart(control, id);
    Ok(durability)
}

/// Fails if a manual stop is not stored. `done` says what has happened to the container anyway.
fn check_stored(durability: Durability, name: &Name, done: &str) -> Result<(), Error> {
    let Durability::Deferred(cause) = durability else { return Ok(()) };
    let message = format!(
        "container {name} {done}, but its restart policy may start it again if vswitchd restarts before it can store that: {cause}"
    );
    Err(error(ErrorKind::Failed, message))
}

/// Sends a signal to a container's process. If the container is still starting, the signal is delivered once its command runs,
/// except that `SIGKILL` cancels the start.
pub async fn kill(control: &Control, reference: &str, signal: i32) -> Result<(), Error> {
    let seen = control.snapshot();
    let container = find_container(seen.view(), reference)?;
    let verb = if signal == nix::libc::SIGKILL { "kill".into() } else { format!("kill -s {signal}") };
    shims::refuse_engine_node(container, &verb)?;

    let id = container.id;
    if signal == nix::libc::SIGKILL && control.daemon.launches.end(&id) {
        return check_stored(kill_and_wait(control, &id).await?, &container.name, "was killed");
    }

    wait_for_launch(control, &id).await;
    let shim = match shims::started(&control.daemon, &id.to_string()) {
        Err(failure) if is_restarting(&control.daemon, &id) => {
            let message = format!(
                "container {0} is not running, but its restart policy will start it again; prevent that with: vswitchctl stop {0}",
                container.name
            );
            return Err(error(failure.kind, message));
        }
        found => found?,
    };

    let state = control.state();
    let stop_signal =
        state.container(&id).and_then(Container::lab).and_then(|spec| spec.settings.stop_signal);
    // As in Docker, any other signal leaves the restart policy in force.
    let is_stop = signal == nix::libc::SIGKILL || stop_signal.is_none_or(|stop| stop == signal);
    let durability = if is_stop { stop_by_hand(control, &id).await? } else { Durability::Stored };

    shim.signal(signal).await.map_err(|e| error(ErrorKind::Failed, e.to_string()))?;
    check_stored(durability, &container.name, "received the signal")
}

/// Stops a container by sending its stop signal, and then `SIGKILL` if it does not exit in time. For a container that is not
/// running, this only cancels automatic restarts.
pub async fn stop(control: &Control, reference: &str, timeout: Option<Duration>) -> Result<(), Error> {
    let seen = control.snapshot();
    let container = find_container(seen.view(), reference)?;
    shims::refuse_engine_node(container, "stop")?;
    shims::of_container(&control.daemon, container)?;
    let durability = stop_by_hand(control, &container.id).await?;
    stop_and_wait(control, container, timeout).await?;
    check_stored(durability, &container.name, "was stopped")
}

/// Stops the process of a container that vswitchd runs, and waits until the exit is recorded in the state.
async fn stop_and_wait(
    control: &Control,
    container: &Container,
    timeout: Option<Duration>,
) -> Result<(), Error> {
    let spec = container.lab().expect("the callers refuse containers of other kinds");
    let (signal, own_timeout) = stop_settings(&spec.settings);
    let timeout = timeout.unwrap_or(own_timeout);
    let id = container.id;

    // If the container is still starting, wait until its command runs. Cancel a start that takes too long.
    let began = Instant::now();
    if tokio::time::timeout(timeout, wait_for_launch(control, &id)).await.is_err() {
        control.daemon.launches.end(&id);
        wait_for_launch(control, &id).await;
    }

    let timeout = timeout.saturating_sub(began.elapsed());
    let Some(shim) = control.daemon.shim(&id) else { return Ok(()) };
    stop_process(&shim, signal, timeout).await?;
    wait_for_exit(control, &id, &shim).await;
    settle_soon(control).await;
    Ok(())
}

async fn stop_process(shim: &Shim, signal: i32, timeout: Duration) -> Result<(), Error> {
    // If this fails, the process has already exited or is killed below.
    let _ = shim.signal(signal).await;
    if tokio::time::timeout(timeout, shim.wait()).await.is_err() {
        kill_process(shim).await?;
    }
    Ok(())
}

/// Sends `SIGKILL`, and fails if it cannot be delivered, because waiting for the exit would then never end.
async fn kill_process(shim: &Shim) -> Result<(), Error> {
    match shim.signal(nix::libc::SIGKILL).await {
        Err(ShimError::Refused { line }) => Err(error(
            ErrorKind::Failed,
            format!(
                "{line}; check the host's AppArmor or SELinux policy, or kill process {} yourself",
                shim.init_pid()
            ),
        )),
        Err(failure @ ShimError::Unreachable(_)) if shim.liveness() != Liveness::Dead => {
            Err(error(ErrorKind::Failed, format!("{failure}; try again")))
        }
        _ => Ok(()),
    }
}

/// If the host is shutting down, stops the containers that have no systemd scope, because none could be created for them.
/// systemd has stopped all others before it stops the daemon.
pub async fn stop_containers_without_scope(config: &Config) {
    if !systemd::is_shutting_down(config).await {
        return;
    }

    let mut stopping = JoinSet::new();
    let mut longest = Duration::ZERO;

    for entry in fs::read_dir(config.data_dir.join("containers")).into_iter().flatten().flatten() {
        let Found::Running(shim) = reconnect(&entry.path()).await else { continue };
        let Ok(launch) = files::read_config(&entry.path()) else { continue };
        if cgroup_of(&shim.pid().to_string()) == cgroup_of("self") {
            let (signal, timeout) = stop_settings(&launch.spec.settings);
            longest = longest.max(timeout);
            stopping.spawn(task::boxed(async move { stop_process(&shim, signal, timeout).await }));
        }
    }

    systemd::extend_stop_timeout(longest);
    stopping.join_all().await;
}

fn cgroup_of(process: &str) -> Option<Vec<u8>> {
    fs::read(format!("/proc/{process}/cgroup")).ok()
}

/// Kills a container's process or cancels its start, and waits until the exit is recorded in the state.
async fn kill_and_wait(control: &Control, id: &ContainerId) -> Result<Durability, Error> {
    let durability = stop_by_hand(control, id).await?;
    control.daemon.launches.end(id);
    if let Some(shim) = control.daemon.shim(id) {
        kill_process(&shim).await?;
        wait_for_exit(control, id, &shim).await;
    }
    Ok(durability)
}

/// Waits until a container exits without being restarted, and returns its exit status.
pub async fn wait(control: &Control, reference: &str) -> Result<Exit, Error> {
    let daemon = &control.daemon;
    let mut revision = daemon.revisions();
    let mut id = find_container(control.snapshot().view(), reference)?.id;
    let mut last = None;
    loop {
        revision.mark_unchanged();
        let state = control.state();
        let container = match (state.container(&id), last.clone()) {
            (Some(container), _) => container,
            // The container was removed after it exited.
            (None, Some(exit)) => return Ok(exit),
            (None, None) => find_container(View::alone(&state), reference)?,
        };
        id = container.id;

        let restarts = container.restarts;
        let exit = match (&container.phase, shims::of_container(daemon, container)?) {
            (_, Some(shim)) => wait_for_exit(control, &id, &shim).await,
            (Phase::Exited { code, error }, None) => Exit { exit_code: *code, error: error.clone() },
            // The container is still starting.
            (Phase::Running, None) if revision.changed().await.is_ok() => continue,
            (_, None) => return Err(shims::not_running(container)),
        };

        let waits = is_restarting(daemon, &id);
        // Read the restart count after `waits`. A restart that has just stopped being pending is then included in the count.
        let has_restarted = control.state().container(&id).is_some_and(|c| c.restarts > restarts);
        if !waits && !has_restarted {
            return Ok(exit);
        }

        last = Some(exit);
        if waits && revision.changed().await.is_err() {
            return Err(shims::not_running(container));
        }
    }
}

/// Waits until a container's launch has succeeded or failed.
async fn wait_for_launch(control: &Control, id: &ContainerId) {
    let mut revision = control.daemon.revisions();
    while control.daemon.launches.is_in_progress(id) && revision.changed().await.is_ok() {}
}

/// Waits until the state records the exit of the container process that `shim` supervises.
async fn wait_for_exit(control: &Control, id: &ContainerId, shim: &Arc<Shim>) -> Exit {
    let exit = shim.wait().await;
    let mut revision = control.daemon.revisions();
    while control.daemon.shim(id).is_some_and(|current| Arc::ptr_eq(&current, shim)) {
        if revision.changed().await.is_err() {
            break;
        }
    }
    exit
}

/// Stops a container and starts it again. The process keeps running if the log cannot be written, because it could not be started again.
pub async fn restart(control: &Control, reference: &str, timeout: Option<Duration>) -> Result<Warned, Error> {
    let seen = control.snapshot();
    let container = find_container(seen.view(), reference)?;
    shims::refuse_engine_node(container, "restart")?;
    shims::of_container(&control.daemon, container)?;
    let id = container.id;
    let is_auto_removed = container.lab().is_some_and(|spec| spec.auto_remove);

    in_turn(Change::new(control), None, move |turn| async move {
        commit(&turn.control, turn.id, Command::StopByHand { container: id }, None).await
    })
    .await?;
    cancel_restart(control, &id);

    let kept = Kept::new(&control.daemon.restarts, id);
    let reference = id.to_string();
    stop_and_wait(control, container, timeout).await?;
    let started = start(Change::new(control), &reference, Reason::ByHand).await;
    drop(kept);
    if started.is_err() && is_auto_removed {
        // Report why the start failed, not a cleanup failure.
        let _ = remove(Change::new(control), &reference, false, false).await;
    }
    started
}

/// Removes a container. `force` also allows removing a running container, or one that Docker Engine no longer lists. If
/// `unclaimed` is set, the removal fails for a container that Podman or a CNI runtime still runs.
pub async fn remove(change: Change<'_>, reference: &str, force: bool, unclaimed: bool) -> Result<(), Error> {
    let control = change.control;
    let seen = control.snapshot();
    let found = find_container(seen.view(), reference)?;
    let container = found.id;
    let is_killed = force && control.daemon.shim(&container).is_some();

    if force {
        check_removal(control, found, unclaimed).await?;
        // A process may take a long time to exit. Wait before `in_turn`, so that other changes to the container are not blocked.
        // If the stop is not stored, the removal fails too.
        let _ = kill_and_wait(control, &container).await?;
    }

    let removed = in_turn(change, Some(Subject::Container(container)), move |turn| async move {
        handle(&turn.control, container, Event::Remove { request: turn.id, force }).await
    })
    .await;
    settle_soon(control).await;

    removed.map_err(|mut failure| {
        if is_killed && control.state().container(&container).is_some() {
            failure.message =
                format!("container {} was killed, but not removed: {}", found.name, failure.message);
        }
        failure
    })?;

    crate::host::ports::time_wait::free_ports(found).await;
    Ok(())
}
