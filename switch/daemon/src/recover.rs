//! Recovery at the start: from what a crash or a restart has left to what the state says.
//!
//! 1. Missing default networks are made.
//! 2. Each container's shim is looked for, concurrently. One that runs is watched again; one that has ended makes its
//!    container `exited`; one that began just before a crash makes it `running`.
//! 3. Directories and shims of containers that the state does not have are removed.
//! 4. Interfaces are opened again, or made, as on a host without any; interfaces with our names that the state does not
//!    have are deleted.
//!
//! Nothing of this waits for a container that hangs. A shim that does not answer, and an interface that another process holds,
//! are [tried again](crate::shared::waits) while the daemon serves all others.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use vswitch_proto::api::Exit;
use vswitch_proto::command::{ContainerKind, Driver, NetnsSource, Runtime};
use vswitch_proto::id::ContainerId;

use crate::config::Config;
use crate::containers::exit::{ended, look_for_vanished, remove_ended, vanished};
use crate::containers::launch::watch;
use crate::containers::remove::remove_files;
use crate::containers::restart::restart_after_boot;
use crate::containers::start::started;
use crate::control::Control;
use crate::control::commit::propose;
use crate::control::host_jobs::{Begun, HostJob, STUCK};
use crate::control::jobs::Part;
use crate::control::reconcile::follow_from_nothing;
use crate::endpoints::ports::{leave_to_podman, publish_soon, publish_while_run, reserve_again};
use crate::host::blocking;
use crate::networks::create::{create_builtin, move_bridge};
use crate::networks::subnets;
use crate::shared::fabric::Fabric;
use crate::shared::published::Reserved;
use crate::shared::random_request_id;
use crate::shared::waits::{Pauses, Wanted};
use vswitch_runtime::Found;
use vswitch_state::plan::ends;
use vswitch_state::{Phase, State};
use vswitch_sys::netns::NetNs;

const BUILTIN: [(&str, Driver); 3] =
    [("bridge", Driver::Bridge), ("none", Driver::None), ("host", Driver::Host)];

const ASKED_AT_ONCE: usize = 64;

/// Time without an answer from any shim after which the start goes on without those that are left.
const QUIET: Duration = Duration::from_secs(3);

/// Time that the start waits for a busy lane when the fast path gets new maps, since interfaces that come later lose frames.
const TAKE_OVER: Duration = Duration::from_secs(20);

/// Brings this host to what the state says, as far as it can be done at once.
pub async fn recover(control: &Control) -> anyhow::Result<()> {
    for (name, driver) in BUILTIN {
        if !control.state().networks().any(|network| network.builtin && network.driver == driver) {
            let made = create_builtin(control, name, driver).await;
            made.map_err(|error| anyhow::anyhow!("cannot make the network {name}: {}", error.message))?;
        }
    }
    let before = control.snapshot();
    find_shims(control).await;
    remove_unknown(control)?;
    control.host.remove_unknown_owned(&control.state()).await;
    remove_ended(control).await;
    if let Some(host) = control.state().host_port().map(|host| host.id) {
        // After a boot it has another namespace, in which it is connected again.
        vanished(control, host).await;
    }
    // Containers that ended with the last boot no longer count as running, and none has been restarted yet.
    if let Err(error) = move_bridge(control).await
        && let Some(warning) = subnets::unmet_bip(&control.daemon.config, &control.snapshot())
    {
        tracing::warn!(reason = %error.message, "{warning}");
    }
    look_for_vanished(control);
    leave_to_podman(control).await;
    // Ends that are not read in time are read when they are watched.
    let _ = tokio::time::timeout(QUIET, control.host.read_wire_ends()).await;
    follow_from_nothing(control).await;
    // The drivers of other programs have yet to learn of the containers that ended meanwhile.
    for action in ends(before.view(), control.snapshot().view()) {
        Begun::default().push(&control.jobs, action, false, false);
    }
    // After the interfaces that the state has, so that these do not wait for one that another process holds.
    for container in control.state().containers().filter(|c| c.is_live() && c.owner().is_none()) {
        control.jobs.push((container.id, Part::Interfaces), HostJob::Clean);
    }
    let replaces_maps = control.daemon.fabric.as_ref().is_ok_and(Fabric::replaces_maps);
    control.jobs.settle(if replaces_maps { TAKE_OVER } else { STUCK }).await;
    let daemon = Arc::clone(&control.daemon);
    blocking(move || daemon.fabric.iter().for_each(|fabric| fabric.finish_take_over(&daemon.dataplane)))
        .await;
    publish_missing(control);
    Ok(())
}

/// Opens the network namespaces of the containers that run, `None` for each that cannot be opened.
pub async fn open_namespaces(config: &Config, state: &State) -> Vec<Option<NetNs>> {
    let mut paths = Vec::<PathBuf>::new();
    for container in state.containers().filter(|container| container.is_live()) {
        let path = match &container.kind {
            ContainerKind::Lab(_) => {
                let dir = config.data_dir.join("containers").join(container.id.to_string());
                match vswitch_runtime::reconnect(&dir).await {
                    Found::Running(shim) => Some(shim.netns_path()),
                    Found::Exited(_) | Found::Gone => None,
                    Found::Unknown(_) => Some(PathBuf::new()),
                }
            }
            ContainerKind::Adopted(spec) => Some(match &spec.source {
                NetnsSource::Path(path) => path.into(),
                NetnsSource::Pid { pid, .. } => format!("/proc/{pid}/ns/net").into(),
            }),
            ContainerKind::Owned(owner) => Some(owner.sandbox.clone().unwrap_or_default().into()),
        };
        paths.extend(path);
    }
    let opening = blocking(move || paths.iter().map(|path| NetNs::open(path).ok()).collect());
    // Where a file system does not answer, nothing is certain.
    tokio::time::timeout(QUIET, opening).await.unwrap_or_else(|_| vec![None])
}

/// Publishes or releases ports where the daemon was ended between a change of a container's networks and that of its ports.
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

/// Looks for the shims of all live containers, until each has answered or none has for a while. The rest is looked for in
/// the background.
async fn find_shims(control: &Control) {
    let state = control.state();
    let places = Arc::new(Semaphore::new(ASKED_AT_ONCE));
    let mut asked = JoinSet::new();
    for container in state.containers().filter(|c| c.is_lab() && c.is_live()) {
        let control = control.clone();
        let id = container.id;
        let places = Arc::clone(&places);
        asked.spawn(async move {
            // The semaphore is never closed.
            let _place = places.acquire().await.ok();
            let Err(reason) = find_shim(&control, id).await else { return };
            let again = move |control: Control| async move { find_shim(&control, id).await };
            let wanted = Wanted::Process(id);
            control.daemon.wait_for(wanted, &reason, Pauses::USUAL, control.clone(), again);
        });
    }
    while let Ok(Some(_)) = tokio::time::timeout(QUIET, asked.join_next()).await {}
    if !asked.is_empty() {
        tracing::warn!(containers = asked.len(), "some shims do not answer; the start goes on without them");
    }
    asked.detach_all();
}

/// Looks for the shim of a container, and records what became of it. An error is the reason why that is not known.
async fn find_shim(control: &Control, id: ContainerId) -> Result<(), String> {
    let dir = control.daemon.container_dir(&id);
    let exit = match vswitch_runtime::reconnect(&dir).await {
        Found::Running(shim) => {
            let begun = shim.started();
            watch(control, id, shim);
            let phase = control.state().container(&id).map(|c| c.phase.clone());
            if begun && phase == Some(Phase::Created) {
                record_start(control, id).await;
            }
            return Ok(());
        }
        Found::Exited(exit) => exit,
        Found::Gone => Exit { exit_code: 137, error: "its process went while vswitchd was away".into() },
        Found::Unknown(reason) => {
            return Err(format!("cannot tell whether it runs, so it is left as it is: {reason}"));
        }
    };
    ended(control, &id, exit).await;
    if vswitch_runtime::ran_before_boot(&dir) {
        restart_after_boot(control, &id);
    }
    Ok(())
}

async fn record_start(control: &Control, id: ContainerId) {
    let reserved = reserve_again(control, &id).await;
    let reserved = reserved.inspect_err(|error| {
        tracing::warn!(error = %error.message, "the ports of a container are not published");
    });
    let ports = reserved.as_ref().map(Reserved::ports).unwrap_or_default();
    if let Err(error) = propose(control, random_request_id(), started(control, &id, ports)).await {
        tracing::warn!(error = %error.message, "cannot record that a container runs");
    }
}

/// Ends and removes, in the background, containers that the state does not have.
fn remove_unknown(control: &Control) -> anyhow::Result<()> {
    let dir = control.daemon.config.data_dir.join("containers");
    std::fs::create_dir_all(&dir)?;
    for entry in std::fs::read_dir(&dir)? {
        let entry = entry?;
        let id = entry.file_name().to_str().and_then(|name| name.parse::<ContainerId>().ok());
        let Some(id) = id else { continue };
        if control.state().container(&id).is_none() {
            let control = control.clone();
            tokio::spawn(async move {
                if end_unknown(&entry.path()).await {
                    remove_files(&control, &id);
                }
            });
        }
    }
    Ok(())
}

/// Ends a container whose creation or removal was cut short by a crash. `false` if it may still run.
async fn end_unknown(dir: &Path) -> bool {
    match vswitch_runtime::reconnect(dir).await {
        Found::Running(shim) => {
            tracing::info!(dir = %dir.display(), "ending a container that a crash has left");
            let _ = shim.signal(nix::libc::SIGKILL).await;
            shim.wait().await;
            true
        }
        Found::Exited(_) | Found::Gone => true,
        Found::Unknown(reason) => {
            tracing::warn!(dir = %dir.display(), reason, "cannot tell whether a container that a crash has left runs");
            false
        }
    }
}
