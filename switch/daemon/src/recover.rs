//! Startup recovery: reconciles what a crash or restart left on the host with the stored state.
//!
//! 1. Missing default networks are created.
//! 2. The daemon reconnects to the shims of all containers concurrently. A running shim is watched again. If a shim has exited,
//!    its container becomes `exited`. If a shim started its process just before a crash, the container becomes `running`.
//! 3. Interrupted removals of containers are finished. Other containers that are not in the state keep their processes and files.
//! 4. Interfaces are reopened or created. Interfaces with vswitch's names that are not in the state are deleted.
//! 5. A container that was recorded as running just before a crash, and still waits to run its command, is started.
//! 6. The descriptors that the previous daemon [passed on](crate::handover) are closed, unless they were claimed.
//!
//! A hung container does not block recovery. An unresponsive shim, or an interface that another process holds, is
//! [retried](crate::shared::waits) while the daemon serves all other containers.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use vswitch_proto::api::Exit;
use vswitch_proto::command::{ContainerKind, Driver, Runtime, Start};
use vswitch_proto::id::ContainerId;

use crate::containers::lifecycle::{
    check_namespaces, clean_up, record_exit, remove_exited, restart_after_boot, start_command, watch,
};
use crate::control::Control;
use crate::control::commit::propose_or_defer;
use crate::control::host_jobs::{Begun, HostJob, STUCK};
use crate::control::jobs::Part;
use crate::control::order::Subject;
use crate::control::reconcile::{follow_from_nothing, is_following};
use crate::docker;
use crate::endpoints::ports::{leave_to_podman, publish_soon, publish_while_run, reserve_again};
use crate::fabric::Fabric;
use crate::handover;
use crate::host::interface::orphans;
use crate::host::{ports, vm};
use crate::networks::create::{create_builtin, move_bridge};
use crate::networks::subnets;
use crate::shared::published::Reserved;
use crate::shared::waits::{Pauses, Wanted};
use crate::shared::{blocking, overlay_subnets, random_request_id};
use vswitch_runtime::{Found, Shim, files};
use vswitch_state::Phase;
use vswitch_state::known_overlays::attached_networks;
use vswitch_state::plan::ends;
use vswitch_sys::task;

const BUILTIN: [(&str, Driver); 3] =
    [("bridge", Driver::Bridge), ("none", Driver::None), ("host", Driver::Host)];

const ASKED_AT_ONCE: usize = 64;

/// If no shim responds for this long, startup continues without waiting for the remaining shims.
const QUIET: Duration = Duration::from_secs(3);

/// Maximum time that startup waits for pending interface jobs when the fast path's eBPF maps are replaced. An interface that
/// misses this deadline loses frames until it is set up.
const TAKE_OVER: Duration = Duration::from_secs(20);

/// Reconciles this host with the stored state. Work that cannot be done immediately continues in the background.
pub async fn recover(control: &Control) -> anyhow::Result<()> {
    for (name, driver) in BUILTIN {
        if !control.state().networks().any(|network| network.builtin && network.driver == driver) {
            let made = create_builtin(control, name, driver).await;
            made.map_err(|error| anyhow::anyhow!("cannot create the network {name}: {}", error.message))?;
        }
    }

    remember_overlays(control).await;

    let before = control.snapshot();
    find_shims(control).await;
    finish_adoptions(control).await;
    remove_unknown(control)?;
    vm::remove_orphans(&control.daemon.config, &control.state());
    orphans::remove_from_host(&control.daemon, &control.state()).await;
    remove_exited(control).await;

    // At this point, containers that exited in the last reboot are marked as exited, and none has been restarted yet.
    if let Err(error) = move_bridge(control).await
        && let Some(warning) = subnets::unmet_bip(&control.daemon.config, &control.snapshot())
    {
        tracing::warn!(reason = %error.message, "{warning}");
    }

    check_namespaces(control);
    leave_to_podman(control).await;

    // Read the link state of the wire endpoints. After a timeout, the rest are read when the daemon starts monitoring them.
    let _ = tokio::time::timeout(QUIET, control.host.wire_ends.read_all()).await;
    // The clients of established connections must keep the addresses under which the containers know them.
    let routes = crate::host::foreign_routes::read_all(&control.daemon, &control.host.namespaces);
    let _ = tokio::time::timeout(QUIET, routes).await;

    follow_from_nothing(control).await;
    control.host.lans.update().await;

    // Notify third-party network drivers of the containers that exited while the daemon was down.
    for action in ends(before.view(), control.snapshot().view()) {
        Begun::default().push(&control.jobs, action, false, false);
    }

    // Queue the cleanup of orphaned interfaces last. It may block on an interface that another process holds open, and must not
    // delay the setup of valid interfaces.
    for container in control.state().containers().filter(|c| c.is_live() && c.owner().is_none()) {
        control.jobs.push((container.id, Part::Interfaces), HostJob::Clean);
    }

    let replaces_maps = control.daemon.fabrics.ebpf.as_ref().is_ok_and(Fabric::replaces_maps);
    control.jobs.settle(if replaces_maps { TAKE_OVER } else { STUCK }).await;
    let daemon = Arc::clone(&control.daemon);
    blocking(move || {
        daemon.veth_ports().into_iter().for_each(|ports| ports.finish_take_over(&daemon.dataplane));
    })
    .await;

    docker::reclaim_after_reboot(control).await;
    task::spawn(release_inherited(control.clone()));
    publish_missing(control);

    let starts = control.state().containers().map(|c| finish_start(control.clone(), c.id)).collect();
    join_or_detach(starts).await;
    Ok(())
}

/// Stores the subnets of the containers' overlay networks, in case their file was lost or an older version did not write it.
async fn remember_overlays(control: &Control) {
    let ids = Vec::from_iter(attached_networks(&control.state()));
    if let Err(error) = control.daemon.blocking(move |daemon| overlay_subnets::remember(daemon, &ids)).await {
        tracing::warn!("cannot store the subnets of the overlay networks: {error}");
    }
}

/// Releases the unclaimed descriptors of the previous daemon. On a busy host, the jobs that claim them can outlast startup.
async fn release_inherited(control: Control) {
    let settled = control.jobs.settle(handover::CLAIM_TIMEOUT);
    _ = tokio::time::timeout(handover::CLAIM_TIMEOUT, settled).await;

    control.daemon.blocking(ports::spare::adopt_inherited).await;
    blocking(handover::close_unclaimed).await;
}

/// Publishes or releases ports, in case the daemon stopped after changing a container's networks but before updating its ports.
fn publish_missing(control: &Control) {
    for container in control.state().containers().filter(|c| c.owner().is_none()) {
        let id = container.id;
        if container.kind.runtime() == Some(Runtime::Podman) && !container.port_requests().is_empty() {
            publish_while_run(control, id);
        } else if container.phase == Phase::Running {
            publish_soon(control, id, |_| false);
        }
    }
}

/// Reconnects to the shims of all live containers. Returns when all have responded, or when none has responded for `QUIET`. The
/// remaining shims are handled in the background.
async fn find_shims(control: &Control) {
    let state = control.state();
    let permits = Arc::new(Semaphore::new(ASKED_AT_ONCE));
    let mut asked = JoinSet::new();

    for container in state.containers().filter(|c| c.is_lab() && c.is_live()) {
        let control = control.clone();
        let id = container.id;
        let permits = Arc::clone(&permits);
        asked.spawn(task::boxed(async move {
            // The semaphore is never closed.
            let _permit = permits.acquire().await.ok();
            let Err(reason) = find_shim(&control, id).await else { return };
            let again = move |control: Control| async move { find_shim(&control, id).await };
            let wanted = Wanted::Process(id);
            control.daemon.wait_for(wanted, &reason, Pauses::USUAL, control.clone(), again);
        }));
    }

    join_or_detach(asked).await;
}

/// Waits for requests to shims, until none has finished for `QUIET`. The remaining requests continue in the background.
async fn join_or_detach(mut asked: JoinSet<()>) {
    while let Ok(Some(_)) = tokio::time::timeout(QUIET, asked.join_next()).await {}
    if !asked.is_empty() {
        tracing::warn!(
            containers = asked.len(),
            "some shims do not respond; continuing startup without them"
        );
    }
    asked.detach_all();
}

/// Starts the command of a container that is recorded as running, if the previous daemon did not get that far.
async fn finish_start(control: Control, id: ContainerId) {
    let is_running = control.state().container(&id).is_some_and(|c| c.phase == Phase::Running);
    let Some(shim) = control.daemon.shim(&id).filter(|shim| is_running && !shim.started()) else { return };

    // The command expects its interfaces, but must not wait forever for one that hangs.
    _ = tokio::time::timeout(TAKE_OVER, control.jobs.settle(TAKE_OVER)).await;

    let start = move |(control, shim): (Control, Arc<Shim>)| async move {
        let _ordered = control.order.turn(Subject::Container(id)).await;
        if !control.daemon.shim(&id).is_some_and(|current| Arc::ptr_eq(&current, &shim)) {
            return Ok(());
        }
        // The previous daemon's request may have arrived after all. The shim runs the command only once.
        shim.start().await.map_err(|error| format!("cannot start the container's command: {error}"))
    };

    let context = (control.clone(), shim);
    if let Err(reason) = start(context.clone()).await {
        control.daemon.wait_for(Wanted::Process(id), &reason, Pauses::USUAL, context, start);
    }
}

/// Reconnects to a container's shim and records the container's status. Returns an error, with the reason, if the status cannot
/// be determined.
async fn find_shim(control: &Control, id: ContainerId) -> Result<(), String> {
    let dir = control.daemon.container_dir(&id);
    let exit = match vswitch_runtime::reconnect(&dir).await {
        Found::Running(shim) => {
            let begun = shim.started();
            watch(control, id, shim);
            let phase = control.state().container(&id).map(|c| c.phase.clone());
            if begun && phase == Some(Phase::Created) {
                record_start(control, id).await;
            } else if is_following(control).await {
                // Startup has continued without this shim.
                task::spawn(finish_start(control.clone(), id));
            }
            return Ok(());
        }
        Found::Exited(exit) => exit,
        Found::Gone => {
            Exit { exit_code: 137, error: "the process exited while vswitchd was not running".into() }
        }
        Found::Unknown(reason) => {
            return Err(format!(
                "cannot determine whether the container is running, so it is left unchanged: {reason}"
            ));
        }
    };

    record_exit(control, &id, exit).await;
    if vswitch_runtime::ran_before_boot(&dir) {
        restart_after_boot(control, &id);
    }
    Ok(())
}

/// Marks adopted containers and virtual machines as running if a crash came between their creation and their start. They have no
/// process, so nothing else would start them.
async fn finish_adoptions(control: &Control) {
    let state = control.state();
    for container in state.containers().filter(|container| container.phase == Phase::Created) {
        if matches!(container.kind, ContainerKind::Adopted(_) | ContainerKind::Vm(_)) {
            record_start(control, container.id).await;
        }
    }
}

async fn record_start(control: &Control, id: ContainerId) {
    let reserved = reserve_again(control, &id).await;
    let reserved = reserved.inspect_err(|error| {
        tracing::warn!(error = %error.message, "the ports of a container are not published");
    });
    let ports = reserved.as_ref().map(Reserved::ports).unwrap_or_default();
    let start = start_command(control, None, &id, Start::Asked, ports);
    if let Err(error) = propose_or_defer(control, random_request_id(), start).await {
        tracing::warn!(error = %error.message, "cannot record that a container is running");
    }
}

/// Finishes interrupted removals in the background, and reports the other containers that are not in the state.
fn remove_unknown(control: &Control) -> anyhow::Result<()> {
    let dir = control.daemon.config.data_dir.join("containers");
    if let Err(error) = std::fs::create_dir_all(&dir) {
        tracing::warn!(%error, "cannot create {}", dir.display());
        return Ok(());
    }

    for entry in std::fs::read_dir(&dir)? {
        let entry = entry?;
        let id = entry.file_name().to_str().and_then(|name| name.parse::<ContainerId>().ok());
        let Some(id) = id else { continue };

        if control.state().container(&id).is_none() {
            let control = control.clone();
            task::spawn(async move {
                if !files::is_marked_for_removal(&entry.path()) {
                    report_unknown(&entry.path()).await;
                } else if end_unknown(&entry.path()).await {
                    clean_up(&control, &id);
                }
            });
        }
    }

    Ok(())
}

/// Warns of a container that belongs to another store, such as one that was moved aside or replaced with a backup.
async fn report_unknown(dir: &Path) {
    let stop = match vswitch_runtime::reconnect(dir).await {
        Found::Running(shim) => format!("stop the container with 'kill {}' and ", shim.pid()),
        _ => String::new(),
    };
    tracing::warn!(dir = %dir.display(), "a container is missing from the store: restore the store, or {stop}delete its directory");
}

/// Kills a container whose creation or removal was interrupted by a crash. Returns `false` if it may still be running.
async fn end_unknown(dir: &Path) -> bool {
    match vswitch_runtime::reconnect(dir).await {
        Found::Running(shim) => {
            tracing::info!(dir = %dir.display(), "killing a container that was orphaned by a crash");
            let _ = shim.signal(nix::libc::SIGKILL).await;
            shim.wait().await;
            true
        }
        Found::Exited(_) | Found::Gone => true,
        Found::Unknown(reason) => {
            tracing::warn!(dir = %dir.display(), reason, "cannot determine whether an orphaned container is running");
            false
        }
    }
}
