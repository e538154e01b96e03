//! Finds a container's shim, for requests that concern its processes: streams, signals and logs.

use std::sync::Arc;

use tokio::sync::mpsc;
use vswitch_proto::api::stream::Frame;
use vswitch_proto::api::{Error, ErrorKind, Top};
use vswitch_proto::command::{AdoptSpec, ContainerKind, Runtime};
use vswitch_proto::id::ContainerId;

use crate::shared::{Daemon, blocking, error, find_container};
use vswitch_runtime::{LogOptions, Shim, processes};
use vswitch_state::impairment_rules::name_in_rules;
use vswitch_state::{Container, Phase};

/// Returns the PID of a container's init process, or 0 if the container has no shim.
pub fn pid(daemon: &Daemon, id: &ContainerId) -> u32 {
    daemon.shim(id).map_or(0, |shim| shim.init_pid() as u32)
}

/// Returns the shim of a container that is running or waiting to be started.
pub fn present(daemon: &Daemon, reference: &str) -> Result<Arc<Shim>, Error> {
    let seen = daemon.snapshot();
    let container = find_container(seen.view(), reference)?;
    of_container(daemon, container)?.ok_or_else(|| not_running(container))
}

/// Returns the shim of a container whose command has started.
pub fn started(daemon: &Daemon, reference: &str) -> Result<Arc<Shim>, Error> {
    let seen = daemon.snapshot();
    let container = find_container(seen.view(), reference)?;
    match of_container(daemon, container)? {
        Some(shim) if container.phase == Phase::Running => Ok(shim),
        _ => Err(not_running(container)),
    }
}

/// Returns the shim of a container that vswitchd runs, if it currently has one.
///
/// # Errors
/// Fails if another program manages the container's processes.
pub fn of_container(daemon: &Daemon, container: &Container) -> Result<Option<Arc<Shim>>, Error> {
    let name = &container.name;
    let message = match &container.kind {
        ContainerKind::Lab(_) => return Ok(daemon.shim(&container.id)),
        ContainerKind::Adopted(AdoptSpec { runtime: Some(runtime), .. }) => {
            let (by, remedy) = match runtime {
                Runtime::Podman => ("podman", "podman"),
                Runtime::Cni => ("cni", "its container runtime, such as crictl or nerdctl,"),
            };
            format!("{name} is run by {by}: use {remedy} for its processes; vswitch manages only its network")
        }
        ContainerKind::Adopted(_) if container.kind.is_host() => {
            format!(
                "{name} is this host, not a container; disconnect it from its networks with: vswitchctl rm host"
            )
        }
        ContainerKind::Adopted(_) if let Some(engine) = container.engine() => {
            format!(
                "{name} is run by {engine}: use {engine} for its processes; vswitch manages only its network"
            )
        }
        ContainerKind::Adopted(_) => {
            format!(
                "{name} is adopted: its processes belong to the program that created it; vswitch manages only its network"
            )
        }
        ContainerKind::Vm(_) => {
            format!(
                "{name} is a virtual machine: use its hypervisor to control it; vswitch manages only its network"
            )
        }
        ContainerKind::Owned(owner) => {
            let by = owner.orchestrator;
            format!(
                "{name} is run by {by}: use {} for its processes; vswitch manages only its network",
                by.command()
            )
        }
    };
    Err(error(ErrorKind::Invalid, message))
}

/// Fails with the command to run instead if an engine runs this lab node. `verb` is that command's verb with its flags.
pub fn refuse_engine_node(container: &Container, verb: &str) -> Result<(), Error> {
    let Some(engine) = container.engine() else { return Ok(()) };
    let name = name_in_rules(container);
    Err(error(ErrorKind::Invalid, format!("{name} is a node with an image; run `{engine} {verb} {name}`")))
}

/// Streams a container's retained output.
pub fn logs(daemon: &Daemon, reference: &str, options: LogOptions) -> Result<mpsc::Receiver<Frame>, Error> {
    let seen = daemon.snapshot();
    let container = find_container(seen.view(), reference)?;
    refuse_engine_node(container, if options.follow { "logs -f" } else { "logs" })?;
    of_container(daemon, container)?;
    Ok(vswitch_runtime::logs(&daemon.container_dir(&container.id), options))
}

pub async fn top(daemon: &Daemon, reference: &str) -> Result<Top, Error> {
    let init_pid = started(daemon, reference)?.init_pid();
    let read = blocking(move || processes::top(init_pid)).await;
    read.map_err(|e| error(ErrorKind::Failed, format!("cannot read the processes: {e}")))
}

pub fn not_running(container: &Container) -> Error {
    error(
        ErrorKind::Conflict,
        format!("container {0} is not running; start it with: vswitchctl start {0}", container.name),
    )
}
