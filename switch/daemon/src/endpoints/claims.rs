//! Protects containers that Docker or another container runtime still manages. A user who tries to remove one through vswitch is
//! referred to that runtime.
//!
//! Docker Engine is queried for its container list. A daemonless runtime such as Podman is assumed to have a container as long as
//! any process runs in the container's network namespace.

use std::time::Instant;

use vswitch_proto::api::{Error, ErrorKind};
use vswitch_proto::command::{AdoptSpec, ContainerKind, Runtime};
use vswitch_proto::id::{ContainerId, NetworkId};

use crate::control::Control;
use crate::shared::engine_lists::{Listed, not_listed_yet};
use crate::shared::error;
use vswitch_state::{Container, Phase};

/// Returns the error message for an attempt to remove a container that Podman or a CNI runtime manages.
pub fn run_elsewhere(container: &Container) -> String {
    let Container { name, kind, .. } = container;
    let remedy = match kind.runtime() {
        Some(Runtime::Podman) => format!("podman rm -f {name}"),
        _ => "its container runtime, such as crictl, nerdctl or kubectl".into(),
    };
    format!(
        "container {name} is run by {}: remove it with {remedy}; use rm -f only if the runtime has lost the container",
        kind.name()
    )
}

/// Checks that a container may be removed by force.
///
/// # Errors
/// Fails if the container still exists in Docker Engine, or if that cannot be ruled out. If `unclaimed` is set, it also fails if
/// Podman or a CNI runtime still runs the container.
pub async fn check_removal(control: &Control, container: &Container, unclaimed: bool) -> Result<(), Error> {
    match &container.kind {
        ContainerKind::Lab(_) | ContainerKind::Vm(_) => Ok(()),
        ContainerKind::Owned(_) => check_engine(control, container).await,
        ContainerKind::Adopted(spec) if unclaimed && is_run(control, container, spec).await => {
            Err(error(ErrorKind::Conflict, run_elsewhere(container)))
        }
        ContainerKind::Adopted(_) => Ok(()),
    }
}

/// Checks that a container no longer exists in Docker Engine.
///
/// # Errors
/// Fails if one of the container's endpoints still exists in Docker Engine, or if that cannot be ruled out.
async fn check_engine(control: &Control, container: &Container) -> Result<(), Error> {
    let state = control.state();
    let others = state.endpoints_of_workload(container).map(|endpoint| endpoint.id);
    let endpoints: Vec<ContainerId> = others.filter(|id| *id != container.id).chain([container.id]).collect();
    let name = &container.name;
    let not_known = || not_listed_yet(&format!("container {name}"));
    let starting = control.ask_orchestrators(endpoints.clone()).await.ok_or_else(not_known)?;

    let lists = &control.daemon.engine_lists;
    let now = Instant::now();
    for endpoint in endpoints {
        match lists.listed_endpoint(&endpoint, now) {
            Listed::No if !starting.contains(&endpoint) => {}
            Listed::NotKnown => return Err(not_known()),
            Listed::Yes | Listed::No => {
                let message = format!("container {name} still exists in Docker: use docker rm -f {name}");
                return Err(error(ErrorKind::Conflict, message));
            }
        }
    }
    Ok(())
}

async fn is_run(control: &Control, container: &Container, spec: &AdoptSpec) -> bool {
    spec.runtime.is_some()
        && container.phase == Phase::Running
        && control.host.namespaces.of(container).has_process().await
}

/// Checks that a user may disconnect a container from a network.
///
/// # Errors
/// Fails if Podman or a CNI runtime still runs the container, and that runtime connected it to this network.
pub async fn check_disconnection(
    control: &Control,
    container: &Container,
    network: &NetworkId,
) -> Result<(), Error> {
    let ContainerKind::Adopted(spec) = &container.kind else { return Ok(()) };
    let origin = container.attachment(network).map_or("", |attachment| &attachment.origin);
    // Only the runtime's plugin sets an origin. Older plugins set none, so if no attachment has one, all count as the runtime's.
    let is_theirs = !origin.is_empty() || container.attachments.iter().all(|a| a.origin.is_empty());
    if !is_theirs || !is_run(control, container, spec).await {
        return Ok(());
    }

    let name = &container.name;
    let message = match spec.runtime {
        Some(Runtime::Podman) => {
            let known = control.snapshot().view().network(network).map(|found| found.name.to_string());
            let network = if origin.is_empty() { known.unwrap_or_default() } else { origin.into() };
            format!("container {name} is run by podman: use podman network disconnect {network} {name}")
        }
        _ => format!("container {name} is run by cni: its networks are managed by its container runtime"),
    };
    Err(error(ErrorKind::Conflict, message))
}
