//! Starts an existing container, either manually or by its restart policy.

use vswitch_proto::api::{Error, ErrorKind, Exit, Warned};
use vswitch_proto::command::{self, Command, ContainerKind, NewEndpoint, PublishedPort, Scope};
use vswitch_proto::id::{ContainerId, EndpointId, NetworkId, RequestId};

use super::adopt::adopt_again;
use super::exit::ended;
use super::launch::{end_process, launch, start_process};
use super::prerequisites;
use crate::control::Control;
use crate::control::change::{Change, Turn, in_turn};
use crate::control::commit::{commit, propose};
use crate::control::order::Subject;
use crate::endpoints::ports::{publish_in_cluster, reserve_again};
use crate::shared::launches::Launching;
use crate::shared::published::Reserved;
use crate::shared::waits::Wanted;
use crate::shared::{error, find_container, random_bytes, rejected};
use vswitch_state::{Container, Phase, View};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reason {
    ByHand,
    /// An automatic restart, which is skipped if it has been canceled in the meantime.
    ByPolicy,
    /// An automatic restart after the host went down, which does not count as a failure of the container.
    AfterBoot,
}

impl Reason {
    fn counted(self) -> command::Start {
        match self {
            Reason::ByHand | Reason::AfterBoot => command::Start::Asked,
            Reason::ByPolicy => command::Start::Again,
        }
    }
}

pub async fn start(mut change: Change<'_>, reference: &str, reason: Reason) -> Result<Warned, Error> {
    let control = change.control;
    let seen = control.snapshot();
    let found = find_container(seen.view(), reference)?;
    let needed = found
        .attachments
        .iter()
        .filter(|a| a.scope == Scope::Cluster && seen.local.endpoint_at(&found.id, &a.network).is_none());
    for wanted in needed {
        if seen.shared.network(&wanted.network).is_none() {
            return Err(rejected(&seen.local.network_gone(&found.name, &wanted.network)));
        }
        let before = seen.local.remembered_addresses(&found.id, &wanted.network);
        change.lease(found.id, &found.name, wanted, before).await?;
    }
    let container = found.id;
    in_turn(change, Some(Subject::Container(container)), move |turn| async move {
        make_running(&turn, container, reason).await?;
        Ok(Warned { warnings: turn.warnings() })
    })
    .await
}

/// Starts a container. Succeeds without doing anything if it is already running.
async fn make_running(turn: &Turn, container: ContainerId, reason: Reason) -> Result<(), Error> {
    let control = &turn.control;
    let waits = &control.daemon.waits;
    let wanted = Wanted::Start(container);
    let has_waited = waits.has(&wanted);
    if reason != Reason::ByHand && !has_waited {
        return Ok(());
    }
    let state = control.state();
    let found = find_container(View::alone(&state), &container.to_string())?;
    match (&found.kind, &found.phase) {
        (_, Phase::Running) => {
            waits.remove(&wanted);
            return Ok(());
        }
        (ContainerKind::Adopted(_), _) => return adopt_again(turn, found).await,
        // The state machine rejects the start command for this kind of container.
        (ContainerKind::Owned(_), _) => {}
        (ContainerKind::Lab(_), Phase::Created) if control.daemon.shim(&container).is_some() => {
            let _launching = Launching::new(&control.daemon, container);
            let reserved = reserve(turn, found).await?;
            return begin(control, &container, turn.id, reserved).await;
        }
        (ContainerKind::Lab(_), _) => {}
    }
    let launching = Launching::new(&control.daemon, container);
    prerequisites::check(control, found, reason).await?;
    let reserved = reserve(turn, found).await?;
    // Delay the jobs that create the container's interfaces until its namespaces exist.
    let hold = control.jobs.hold(container);
    let (_, begun) =
        propose(control, turn.id, started_in(turn, &container, reason.counted(), reserved.ports())).await?;
    if reason == Reason::ByHand {
        control.daemon.restarts.reset(&container);
    }
    let launched = launching.unless_ended(launch(control, &container)).await;
    drop(hold);
    let followed = match launched {
        Ok(()) => launching.unless_ended(begun.done()).await,
        Err(failure) => Err(failure),
    };
    let shim = control.daemon.shim(&container);
    let started = match (followed, &shim) {
        (Ok(()), Some(shim)) => start_process(shim).await,
        (Ok(()), None) => {
            Err(error(ErrorKind::Failed, "the container's shim exited early; see vswitchctl logs"))
        }
        (Err(failure), _) => Err(failure),
    };
    let Err(failure) = started else {
        // Cancel any pending restart. If the container has already exited, that exit is handled later and can schedule a new one.
        waits.remove(&wanted);
        hasten_guests(control, &container);
        return Ok(());
    };
    let exit = match shim {
        Some(shim) => end_process(&shim, &failure).await,
        None => Exit { exit_code: 128, error: failure.message.clone() },
    };
    ended(control, &container, exit).await;
    // The caller receives the error. Keep an automatic restart scheduled only if it was pending before this start.
    if !has_waited {
        waits.remove(&wanted);
    }
    Err(failure)
}

fn hasten_guests(control: &Control, owner: &ContainerId) {
    let state = control.state();
    let is_guest =
        |container: &Container| container.lab().is_some_and(|spec| spec.network_of == Some(*owner));
    control.daemon.waits.hasten(|wanted| match wanted {
        Wanted::Start(id) => state.container(id).is_some_and(is_guest),
        _ => false,
    });
}

/// Binds a container's requested ports on this host and, for cluster-wide ports, on the other nodes.
async fn reserve(turn: &Turn, container: &Container) -> Result<Reserved, Error> {
    let reserved = reserve_again(&turn.control, &container.id).await?;
    publish_in_cluster(turn, &container.id, &container.attachments, &reserved.ports()).await?;
    Ok(reserved)
}

/// Starts the command of a created container. Then records the container as running, with the host ports in `reserved` as its
/// published ports.
pub async fn begin(
    control: &Control,
    id: &ContainerId,
    request: RequestId,
    reserved: Reserved,
) -> Result<(), Error> {
    let ended_early = || error(ErrorKind::Failed, "the container's shim exited early; see vswitchctl logs");
    let shim = control.daemon.shim(id).ok_or_else(ended_early)?;
    if let Err(failure) = start_process(&shim).await {
        let exit = end_process(&shim, &failure).await;
        ended(control, id, exit).await;
        control.daemon.waits.remove(&Wanted::Start(*id));
        return Err(failure);
    }
    commit(control, request, started(control, id, reserved.ports()), None).await.map(|_| ())
}

/// Returns the command that marks a container as running, for a container that already has its endpoints.
pub fn started(control: &Control, id: &ContainerId, ports: Vec<PublishedPort>) -> Command {
    let new = |_: &NetworkId| EndpointId(random_bytes()).into();
    command(control, id, command::Start::Asked, ports, new)
}

/// Builds the state machine command that marks a container as running. It includes the container's endpoints in overlay networks,
/// which the current change (`turn`) has leased from the cluster.
pub fn started_in(
    turn: &Turn,
    id: &ContainerId,
    start: command::Start,
    ports: Vec<PublishedPort>,
) -> Command {
    command(&turn.control, id, start, ports, |network| turn.endpoint(network))
}

fn command(
    control: &Control,
    id: &ContainerId,
    start: command::Start,
    ports: Vec<PublishedPort>,
    endpoint: impl Fn(&NetworkId) -> NewEndpoint,
) -> Command {
    let state = control.state();
    let attachments = state.container(id).map_or(&[][..], |container| &container.attachments);
    let endpoints = attachments.iter().map(|attachment| endpoint(&attachment.network)).collect();
    Command::StartContainer { container: *id, endpoints, start, ports }
}
