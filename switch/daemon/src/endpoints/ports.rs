//! Publishes and unpublishes a container's ports. They are bound when the container starts, when it joins its first non-internal
//! network, or on request.

use std::collections::BTreeSet;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use vswitch_proto::api::{Error, ErrorKind, Warned};
use vswitch_proto::command::{
    Attachment, Command, ContainerKind, Driver, PortRequest, PublishMode, PublishedPort, Runtime,
    SharedChange,
};
use vswitch_proto::id::ContainerId;

use crate::control::Control;
use crate::control::change::{Change, Turn, in_turn};
use crate::control::commit::{commit, record};
use crate::control::leases::settle_soon;
use crate::control::order::Subject;
use crate::host::ports::podman;
use crate::host::ports::{Publisher, reserve};
use crate::shared::published::Reserved;
use crate::shared::waits::{Pauses, Wanted};
use crate::shared::{cluster_failed, error, find_container, random_request_id};
use vswitch_state::{Container, NotUnpublished, Phase, Unpublished, Uplink, View, of_cluster};
use vswitch_sys::liveness::ProcessHandle;
use vswitch_sys::task;

/// Publishes additional ports for a container, even while it is running.
pub async fn publish(change: Change<'_>, reference: &str, wanted: Vec<PortRequest>) -> Result<Warned, Error> {
    let control = change.control;
    let container = find_container(control.snapshot().view(), reference)?.id;

    in_turn(change, Some(Subject::Container(container)), move |turn| async move {
        let control = &turn.control;
        let state = control.state();
        let found = find_container(View::alone(&state), &container.to_string())?;
        check_publisher(found, &wanted)?;

        let mut requests = found.port_requests();
        let old: BTreeSet<&PortRequest> = requests.iter().collect();
        let mut seen = BTreeSet::new();
        let mut new: Vec<PortRequest> = Vec::with_capacity(wanted.len());
        for request in wanted {
            if old.contains(&request) {
                let host = request.host_ports.map(|range| format!("{range}:")).unwrap_or_default();
                let message = format!("{host}{} is already published by {}", request.container(), found.name);
                return Err(error(ErrorKind::Conflict, message));
            }
            if seen.insert(request.clone()) {
                new.push(request);
            }
        }
        requests.extend(new.iter().cloned());

        check_not_on_lan(control.snapshot().view(), &new, &found.attachments)?;
        let warnings = discarded(control, &new, &found.attachments);

        if found.phase != Phase::Running {
            let change = Command::ChangePorts { container, requests, ports: Vec::new() };
            return commit(control, turn.id, change, None).await.map(|_| Warned { warnings });
        }

        let runtime = found.kind.runtime();
        if runtime.is_some() {
            super::cluster_ports::check(control.snapshot().view(), &found.attachments, true, &new)?;
        }

        let publisher = Publisher { container, name: found.name.clone(), runtime };
        let reserved = reserve_for(control, publisher, new, &found.attachments).await?;
        let ports = [found.ports.clone(), reserved.ports()].concat();
        if of_cluster(&ports) != of_cluster(&found.ports) {
            publish_in_cluster(&turn, &container, &found.attachments, &ports).await?;
        }

        let change = Command::ChangePorts { container, requests, ports };
        commit(control, turn.id, change, None).await?;
        if runtime.is_some() && found.port_requests().is_empty() {
            publish_while_run(control, container);
        }
        Ok(Warned { warnings })
    })
    .await
}

/// Unpublishes ports of a container. Established connections stay open.
pub async fn unpublish(change: Change<'_>, reference: &str, named: Vec<PortRequest>) -> Result<(), Error> {
    let control = change.control;
    let container = find_container(control.snapshot().view(), reference)?.id;
    let closed = in_turn(change, Some(Subject::Container(container)), move |turn| async move {
        let state = turn.control.state();
        let found = find_container(View::alone(&state), &container.to_string())?;
        check_publisher(found, &named)?;

        let left = found.without_ports(&named).map_err(|refused| {
            let is_unknown = matches!(refused, NotUnpublished::NotPublished { .. });
            let kind = if is_unknown { ErrorKind::NotFound } else { ErrorKind::Invalid };
            error(kind, refused.to_string())
        });
        let Unpublished { requests, ports } = left?;

        let change = Command::ChangePorts { container, requests, ports };
        commit(&turn.control, turn.id, change, None).await.map(|_| ())
    })
    .await;

    settle_soon(control).await;
    closed
}

/// Checks that a container's published ports may be changed through vswitch.
///
/// # Errors
/// Fails if another program publishes its ports, or if it shares another container's network.
fn check_publisher(container: &Container, ports: &[PortRequest]) -> Result<(), Error> {
    let name = &container.name;
    let message = match &container.kind {
        ContainerKind::Lab(spec) if spec.network_of.is_some() => {
            format!(
                "container {name} shares the network of another container: specify that container instead"
            )
        }
        ContainerKind::Owned(_) => format!(
            "container {name} belongs to Docker, which publishes ports only when it creates a container: \
             docker run --publish"
        ),
        ContainerKind::Adopted(spec) => match spec.runtime {
            None => return Ok(()),
            // Podman does not know about cluster-wide ports, so the plugin adds and removes them.
            Some(Runtime::Podman) if ports.iter().all(|port| port.mode == PublishMode::Cluster) => {
                return Ok(());
            }
            Some(Runtime::Podman) => format!(
                "container {name} belongs to Podman, which publishes ports only when it creates a container: \
                 podman run --publish"
            ),
            Some(Runtime::Cni) => format!(
                "container {name} belongs to another runtime, which publishes its ports: in Kubernetes, use hostPort"
            ),
        },
        ContainerKind::Lab(_) | ContainerKind::Vm(_) => return Ok(()),
    };
    Err(error(ErrorKind::Conflict, message))
}

/// Binds a container's requested host ports. Does nothing if the container has no network that is reachable from outside.
pub async fn reserve_for(
    control: &Control,
    publisher: Publisher,
    mut requests: Vec<PortRequest>,
    attachments: &[Attachment],
) -> Result<Reserved, Error> {
    if !has_external_network(control.snapshot().view(), attachments) {
        requests.clear();
    }
    reserve(&control.daemon, publisher, requests).await
}

pub async fn reserve_again(control: &Control, id: &ContainerId) -> Result<Reserved, Error> {
    let state = control.state();
    let Some(container) = state.container(id) else {
        let name = id.short().parse().expect("digits make a name");
        let publisher = Publisher { container: *id, name, runtime: None };
        return reserve_for(control, publisher, Vec::new(), &[]).await;
    };

    reserve_for(control, publisher(container), container.port_requests(), &container.attachments).await
}

fn publisher(container: &Container) -> Publisher {
    Publisher { container: container.id, name: container.name.clone(), runtime: container.kind.runtime() }
}

/// Spawns a task that publishes a Podman container's ports each time the container starts. The task unpublishes the ports when
/// the container exits, so that Podman can bind them again at the next start.
pub fn publish_while_run(control: &Control, id: ContainerId) {
    let control = control.clone();
    // A recreated container gets its own task, so remember which instance this task serves.
    let made = created_at_ms(&control, &id);

    task::spawn(async move {
        while let Some(process) = podman::wait_for_start(&control.daemon, &id).await {
            let Ok(process) = watch(process).map(Arc::new) else { return };
            let is_over = {
                let process = Arc::clone(&process);
                move |control: &Control| created_at_ms(control, &id) != made || process.is_ended()
            };
            publish_soon(&control, id, is_over);

            // This can fail only if the async runtime is shutting down with the daemon.
            let _ended = process.0.readable().await;

            let _ordered = control.order.turn(Subject::Container(id)).await;
            if created_at_ms(&control, &id) != made {
                return;
            }
            control.daemon.waits.remove(&Wanted::Published(id));
            record(&control, Command::Publish { container: id, ports: Vec::new() }).await;
        }
    });
}

fn created_at_ms(control: &Control, id: &ContainerId) -> Option<u64> {
    control.state().container(id).map(|found| found.created_at_ms)
}

/// Spawns a task that publishes a container's ports. The task retries until this node knows the container's networks and the host
/// ports are free, or until `is_over` returns `true`.
pub fn publish_soon(
    control: &Control,
    id: ContainerId,
    is_over: impl Fn(&Control) -> bool + Clone + Send + Sync + 'static,
) {
    let control = control.clone();
    task::spawn(async move {
        let Err(reason) = publish_now(&control, id, &is_over).await else { return };
        let daemon = Arc::clone(&control.daemon);
        let context = (control, is_over);
        daemon.wait_for(
            Wanted::Published(id),
            &reason,
            Pauses::USUAL,
            context,
            move |(control, is_over)| async move { publish_now(&control, id, &is_over).await },
        );
    });
}

async fn publish_now(
    control: &Control,
    id: ContainerId,
    is_over: impl Fn(&Control) -> bool,
) -> Result<(), String> {
    let _ordered = control.order.turn(Subject::Container(id)).await;
    let state = control.state();
    let Some(container) = state.container(&id) else { return Ok(()) };
    if is_over(control) || container.port_requests().is_empty() {
        return Ok(());
    }
    if !knows_networks(control, container) {
        return Err(
            "the container's ports are not published yet, because its networks are not known on this node"
                .into(),
        );
    }

    follow_networks(control, &id).await.map_err(|failure| failure.message)
}

struct Watched(AsyncFd<OwnedFd>);

impl Watched {
    fn is_ended(&self) -> bool {
        let mut polled = [PollFd::new(self.0.get_ref().as_fd(), PollFlags::POLLIN)];
        poll(&mut polled, PollTimeout::ZERO).is_ok_and(|ready| ready > 0)
    }
}

/// Wraps a process handle, whose file descriptor becomes readable when the process exits.
#[expect(deprecated, reason = "the descriptor is owned, so it cannot be closed while it is watched")]
fn watch(process: ProcessHandle) -> std::io::Result<Watched> {
    AsyncFd::with_interest(process.into_fd(), Interest::READABLE).map(Watched)
}

/// Unpublishes the ports of Podman containers that are not running, so that Podman can bind them. Call this at startup, before
/// the daemon opens published ports.
pub async fn leave_to_podman(control: &Control) {
    let state = control.state();
    let with_ports = state.containers().filter(|container| !container.ports.is_empty());
    for container in with_ports.filter(|container| container.kind.runtime() == Some(Runtime::Podman)) {
        if !podman::is_running(&container.id).await {
            record(control, Command::Publish { container: container.id, ports: Vec::new() }).await;
        }
    }
}

/// Returns whether this node knows all networks of a container. Overlay networks become known a little after startup.
pub fn knows_networks(control: &Control, container: &Container) -> bool {
    let seen = control.snapshot();
    container.attachments.iter().all(|a| seen.view().network(&a.network).is_some())
}

pub async fn publish_in_cluster(
    turn: &Turn,
    container: &ContainerId,
    attachments: &[Attachment],
    ports: &[PublishedPort],
) -> Result<(), Error> {
    let control = &turn.control;
    let ports = of_cluster(ports);
    if ports.is_empty() {
        return Ok(());
    }

    let seen = control.snapshot();
    let view = seen.view();
    let target =
        seen.local.container(container).and_then(|found| view.port_target(found, PublishMode::Cluster));
    // A container that is about to start has no interfaces yet. It gets them in the order of its attachments.
    let first =
        || attachments.iter().find(|a| view.carries_ports(a, PublishMode::Cluster)).map(|a| a.network);
    let Some(network) = target.map(|(endpoint, _)| endpoint.network).or_else(first) else {
        let message = "a cluster-wide port requires an overlay network that is not internal: add one with --network, or omit \
            mode=cluster";
        return Err(error(ErrorKind::Invalid, message));
    };

    let present = seen.local.endpoint_at(container, &network).map(|endpoint| endpoint.id);
    let endpoint = present.unwrap_or_else(|| turn.endpoint(&network).id);
    // Other nodes get the ports of a container that starts without a quorum when its lease is recorded.
    if present.is_none()
        && seen.shared.keeps_addresses(&network)
        && control.daemon.allocator.is_borrowed(&endpoint)
    {
        return Ok(());
    }

    // A container that restarts without a quorum has the lease in which its ports are still published.
    let service = seen.shared.lease(&endpoint).and_then(|lease| lease.service.as_ref());
    if service.is_some_and(|service| service.ports == ports) {
        return Ok(());
    }

    let publish = SharedChange::Publish { endpoint, ports };
    let proposed = control.daemon.cluster.propose(publish, random_request_id()).await;
    // If the ports end up unpublished on this node, the cluster's reservation of them is released later.
    proposed.map(drop).map_err(|error| cluster_failed(error.without_effect()))
}

/// Publishes a running container's ports if it has become reachable from outside, and unpublishes them if it no longer is.
///
/// # Errors
/// Fails if a port is in use or not permitted. The container then has no published ports.
pub async fn follow_networks(control: &Control, id: &ContainerId) -> Result<(), Error> {
    let seen = control.snapshot();
    let running = seen.local.container(id).filter(|container| container.phase == Phase::Running);
    let Some(container) = running else { return Ok(()) };

    let is_reached = has_external_network(seen.view(), &container.attachments);
    let has_ports = !container.ports.is_empty();
    let asks = !container.port_requests().is_empty();
    if !asks || is_reached == has_ports {
        return Ok(());
    }

    let reserved = if is_reached { Some(reserve_again(control, id).await?) } else { None };
    let ports = reserved.as_ref().map(Reserved::ports).unwrap_or_default();
    if is_reached && ports.is_empty() {
        return Ok(());
    }
    commit(control, random_request_id(), Command::Publish { container: *id, ports }, None).await.map(|_| ())
}

/// Publishes a running container's ports before the connection `new` makes it reachable from outside. Datagrams from a published UDP port
/// then wait for its socket, instead of leaving from another port. Keep the result until the connection is committed.
///
/// # Errors
/// Fails if a port is in use or not permitted. The container then has no published ports.
pub async fn publish_ahead(
    control: &Control,
    id: &ContainerId,
    new: &Attachment,
) -> Result<Option<Reserved>, Error> {
    let seen = control.snapshot();
    let running = seen.local.container(id).filter(|container| container.phase == Phase::Running);
    let Some(container) = running else { return Ok(None) };

    let lacks_ports = container.ports.is_empty() && !container.port_requests().is_empty();
    if !lacks_ports || !seen.view().carries_ports(new, PublishMode::Host) {
        return Ok(None);
    }

    let reserved = reserve(&control.daemon, publisher(container), container.port_requests()).await?;
    if !reserved.ports().is_empty() {
        let publish = Command::Publish { container: *id, ports: reserved.ports() };
        commit(control, random_request_id(), publish, None).await?;
    }
    Ok(Some(reserved))
}

/// Refuses published ports if a container is on a LAN and has no other network with external connectivity.
pub fn check_not_on_lan(
    view: View<'_>,
    wanted: &[PortRequest],
    attachments: &[Attachment],
) -> Result<(), Error> {
    let mut networks = attachments.iter().filter_map(|attachment| view.network(&attachment.network));
    let lan = networks.find(|network| network.uplink() == Uplink::Lan && network.kind.has_addresses());
    let Some(lan) = lan else { return Ok(()) };
    if wanted.is_empty() || has_external_network(view, attachments) {
        return Ok(());
    }

    let message = format!(
        "ports cannot be published in network {}, because the container has its own address on the LAN: omit them, and connect to \
         that address",
        lan.name
    );
    Err(error(ErrorKind::Invalid, message))
}

/// Returns a warning if a container requests published ports but has no network that is reachable from outside. For the host
/// network, the warning uses Docker's wording.
pub fn discarded(control: &Control, wanted: &[PortRequest], attachments: &[Attachment]) -> Vec<String> {
    let seen = control.snapshot();
    if wanted.is_empty() || has_external_network(seen.view(), attachments) {
        return Vec::new();
    }

    let mut networks = attachments.iter().filter_map(|attachment| seen.view().network(&attachment.network));
    let reason = networks.find_map(|network| match network.uplink() {
        Uplink::Lan | Uplink::Driver => Some(format!(
            "Published ports are not reachable: network {} has no vswitch gateway to forward them; also connect the container to a \
             bridge network",
            network.name
        )),
        Uplink::None if network.driver == Driver::Host => {
            Some("Published ports are discarded when using host network mode".into())
        }
        Uplink::Gateway | Uplink::None => None,
    });

    let closed =
        "Published ports are not reachable: none of the container's networks has external connectivity";
    vec![reason.unwrap_or_else(|| closed.into())]
}

/// Returns whether a container with these attachments is reachable from outside its networks.
pub fn has_external_network(view: View<'_>, attachments: &[Attachment]) -> bool {
    attachments.iter().any(|attachment| view.carries_ports(attachment, PublishMode::Host))
}
