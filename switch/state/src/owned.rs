//! Endpoints owned by a container runtime, such as Docker Engine.
//!
//! A runtime may create an endpoint before it identifies the container. Each endpoint is therefore stored as a separate
//! [`Container`] of kind [`ContainerKind::Owned`], with one attachment and the runtime's endpoint ID as its ID. Its [`Owner`]
//! records the runtime and, once known, the real container (the *workload*). The runtime chooses the name, which need not be
//! unique.

use vswitch_proto::command::{ContainerKind, CreateContainer, Orchestrator, OwnedChange, Owner};
use vswitch_proto::id::{ContainerId, Name};

use super::{ALIASES_MAX, Applied, Container, Feature, Phase, Rejected, State};

impl State {
    /// Returns the endpoints that container runtimes own, each with its owner, sorted by ID.
    pub fn owned_endpoints(&self) -> impl Iterator<Item = (&Container, &Owner)> {
        self.containers_with(Feature::Owner).filter_map(|container| Some((container, container.owner()?)))
    }

    /// Returns all endpoints of the same runtime container as `container`, including `container` itself. The result is empty
    /// until the runtime has identified the container.
    pub fn endpoints_of_workload<'a>(
        &'a self,
        container: &Container,
    ) -> impl Iterator<Item = &'a Container> + use<'a> {
        let workload = container.owner().and_then(|owner| owner.workload);
        self.owned_endpoints()
            .filter(move |(_, owner)| workload.is_some() && owner.workload == workload)
            .map(|(endpoint, _)| endpoint)
    }

    pub(super) fn apply_owned(&mut self, change: &OwnedChange, at_ms: u64) -> Result<Applied, Rejected> {
        match change {
            OwnedChange::Add(request) => self.add_owned(request, at_ms),
            OwnedChange::Remove { endpoint } => {
                self.owned(endpoint)?;
                self.keep_rules(endpoint, None);
                self.release_all(endpoint);
                self.containers.remove(endpoint);
                Ok(Applied::ContainerRemoved { container: *endpoint })
            }
            OwnedChange::Join { endpoint, sandbox } => self.change_owned(endpoint, |container, owner| {
                owner.sandbox = Some(sandbox.clone());
                container.phase = Phase::Running;
                container.started_at_ms = Some(at_ms);
            }),
            OwnedChange::Leave { endpoint } => self.change_owned(endpoint, |container, owner| {
                owner.sandbox = None;
                container.phase = Phase::Created;
                container.ports = Vec::new();
            }),
            OwnedChange::Describe { endpoint, workload, name, aliases } => {
                self.describe(endpoint, workload, name, aliases)
            }
            OwnedChange::Publish { endpoint, ports } => {
                self.check_ports(self.owned(endpoint)?.0, ports)?;
                self.change_owned(endpoint, |container, _| container.ports.clone_from(ports))
            }
        }
    }

    fn add_owned(&mut self, request: &CreateContainer, at_ms: u64) -> Result<Applied, Rejected> {
        let (ContainerKind::Owned(owner), [(attachment, _)]) = (&request.kind, &request.attachments[..])
        else {
            return Err(Rejected::IdTaken(request.id.to_string()));
        };
        match owner.orchestrator {
            Orchestrator::Docker { network } => self.check_docker_endpoint(&network, attachment)?,
        }
        self.create_container(request, at_ms)
    }

    fn owned(&self, id: &ContainerId) -> Result<(&Container, &Owner), Rejected> {
        let found = self.container(id).and_then(|container| Some((container, container.owner()?)));
        found.ok_or(Rejected::UnknownContainer(*id))
    }

    fn change_owned(
        &mut self,
        id: &ContainerId,
        change: impl FnOnce(&mut Container, &mut Owner),
    ) -> Result<Applied, Rejected> {
        let (container, owner) = self.owned(id)?;
        let mut container = container.clone();
        let mut owner = owner.clone();

        change(&mut container, &mut owner);
        container.kind = ContainerKind::Owned(owner);
        self.restore_rules(&mut container);
        self.containers.insert(container);
        Ok(Applied::ContainerChanged { container: *id })
    }

    fn describe(
        &mut self,
        endpoint: &ContainerId,
        workload: &ContainerId,
        name: &Name,
        aliases: &[Name],
    ) -> Result<Applied, Rejected> {
        if aliases.len() > ALIASES_MAX {
            return Err(Rejected::TooManyAliases(name.clone()));
        }

        self.change_owned(endpoint, |container, owner| {
            owner.workload = Some(*workload);
            container.name = name.clone();
            container.attachments.iter_mut().for_each(|attachment| attachment.aliases = aliases.to_vec());
        })
    }
}

pub(super) fn contradiction(state: &State) -> Option<&'static str> {
    for (container, _) in state.owned_endpoints() {
        if container.attachments.len() != 1 || !container.is_live() {
            return Some(
                "an endpoint of a container runtime has exited or does not have exactly one network",
            );
        }
    }
    None
}
