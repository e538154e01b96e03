//! Adopts a network namespace that another program created. vswitchd adds interfaces to it, but does not manage its processes.

use vswitch_proto::api::{self, Created, Error, Route, RunNetwork};
use vswitch_proto::command::{
    self, AdoptSpec, Attachment, Command, ContainerKind, CreateContainer, PortRequest, Runtime,
};
use vswitch_proto::id::{ContainerId, Name};

use super::lifecycle::{clean_up, purge, start_command};
use crate::control::change::{Change, Turn, in_turn};
use crate::control::commit::{commit, record};
use crate::control::order::Subject;
use crate::endpoints::connect::{
    attachments, here_first, keep_routes, note_networks, take_routes, unreadable_routes,
};
use crate::endpoints::ports::{
    check_not_on_lan, discarded, publish_in_cluster, publish_while_run, reserve_for,
};
use crate::host::interface::routes::{is_from_cni, rank_last};
use crate::host::namespaces::adoption::{self, Adoptable};
use crate::host::ports::Publisher;
use crate::shared::{blocking, random_bytes, random_request_id, rejected};
use vswitch_state::Rejected;
use vswitch_sys::netns::NetNs;

/// A new container whose processes another program runs.
pub struct Adoption {
    pub(super) id: ContainerId,
    pub(super) name: Name,
    pub(super) kind: ContainerKind,
    /// The adopted namespace. A virtual machine has none.
    pub(super) namespace: Option<NetNs>,
    pub(super) attachments: Vec<Attachment>,
    pub(super) routes: Vec<Vec<Route>>,
    pub(super) publish: Vec<PortRequest>,
}

pub async fn adopt(mut change: Change<'_>, request: api::Adopt) -> Result<Created, Error> {
    let control = change.control;
    let api::Adopt { name, pid, netns, mut networks, labels, publish, id: container, runtime } = request;
    let Adoptable { source, identity, namespace } = adoption::open(pid, netns).await?;

    if networks.is_empty() {
        networks.push(RunNetwork { network: "bridge".into(), ..RunNetwork::default() });
    }
    if runtime.is_some() {
        for wanted in &mut networks {
            wanted.network = here_first(control, std::mem::take(&mut wanted.network));
        }
    }

    let container = container.unwrap_or_else(|| ContainerId(random_bytes()));
    let routes = networks.iter_mut().map(|network| take_routes(&mut network.endpoint));
    let routes = routes.collect::<Result<Vec<_>, _>>()?;
    let attachments = attachments(&mut change, container, &name, None, networks).await?;

    let kind = ContainerKind::Adopted(AdoptSpec {
        source,
        namespace: identity,
        labels,
        runtime,
        publish: publish.clone(),
    });
    let (namespace, routes) =
        if is_from_cni(&kind) { rank_routes(namespace, routes).await? } else { (namespace, routes) };
    let adoption =
        Adoption { id: container, name, kind, namespace: Some(namespace), attachments, routes, publish };

    let subject = Some(Subject::Container(container));
    in_turn(change, subject, move |turn| async move { add(&turn, adoption).await }).await
}

/// Keeps the default routes of a CNI container's interfaces from displacing those that other plugins have added.
async fn rank_routes(namespace: NetNs, routes: Vec<Vec<Route>>) -> Result<(NetNs, Vec<Vec<Route>>), Error> {
    let ranking = blocking(move || {
        let ranked: Result<Vec<_>, _> =
            routes.into_iter().map(|routes| rank_last(&namespace, routes)).collect();
        ranked.map(|routes| (namespace, routes))
    });
    ranking.await.map_err(unreadable_routes)
}

/// Adds an adopted container or a virtual machine. It is marked as running immediately, since there is no process to start.
pub async fn add(turn: &Turn, adoption: Adoption) -> Result<Created, Error> {
    let control = &turn.control;
    let Adoption { id: container, name, kind, namespace, attachments, routes, publish } = adoption;
    let runtime = kind.runtime();
    if control.state().container(&container).is_some() {
        return Err(rejected(&Rejected::IdTaken(container.to_string())));
    }

    note_networks(control, &attachments).await?;
    // Podman passes the ports to each of the container's networks, so another network may still publish them.
    if runtime != Some(Runtime::Podman) {
        check_not_on_lan(control.snapshot().view(), &publish, &attachments)?;
    }

    let mut warnings = discarded(control, &publish, &attachments);
    let publisher = Publisher { container, name: name.clone(), runtime };
    let reserved = reserve_for(control, publisher, publish.clone(), &attachments).await?;
    publish_in_cluster(turn, &container, &attachments, &reserved.ports()).await?;

    for (attachment, routes) in attachments.iter().zip(routes) {
        keep_routes(control, container, attachment.interface.as_ref(), routes).await?;
    }
    if let Some(namespace) = namespace {
        control.host.namespaces.remember(container, namespace);
    }

    let endpoint = |attachment: Attachment| {
        let endpoint = turn.endpoint(&attachment.network);
        (attachment, endpoint)
    };
    let is_podmans = runtime == Some(Runtime::Podman) && !publish.is_empty();
    let create = CreateContainer {
        id: container,
        name,
        kind,
        attachments: attachments.into_iter().map(endpoint).collect(),
    };

    let undo = Command::RemoveContainer { container };
    if let Err(failure) = commit(control, turn.id, Command::CreateContainer(create), Some(undo)).await {
        clean_up(control, &container);
        return Err(failure);
    }

    let start = start_command(control, Some(turn), &container, command::Start::Asked, reserved.ports());
    if let Err(failure) = commit(control, random_request_id(), start, None).await {
        // A commit that timed out while configuring the host has still marked the container as running, so record an exit first.
        let exited = Command::ContainerExited { container, exit_code: 0, error: failure.message.clone() };
        record(control, exited).await;
        purge(control, &container).await;
        return Err(failure);
    }

    if is_podmans {
        publish_while_run(control, container);
    }
    warnings.extend(turn.warnings());
    Ok(Created { id: container.to_string(), warnings })
}
