//! Container lifecycle (created, running, exited) and attachments to networks.
//!
//! An attachment is a requested connection to a network, and is kept when the container exits. An endpoint holds the addresses
//! and port allocated for an attachment, and exists only while the container is created or running.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use vswitch_proto::command::{
    Attachment, ContainerKind, CreateContainer, Driver, LabSpec, Limits, NetnsIdentity, NetworkKind,
    NewEndpoint, Owner, PortRequest, PublishedPort, Rate, RestartPolicy, Runtime, Scope, Start,
};
use vswitch_proto::id::{ContainerId, Name, NetworkId};

use super::endpoint::{Allocation, short_name};
use super::ledger::wire_taken;
use super::rejected::Holder;
use super::{ALIASES_MAX, Applied, CONTAINERS_MAX, INTERFACES_MAX, Network, Rejected, State};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Container {
    pub id: ContainerId,
    pub name: Name,
    pub kind: ContainerKind,
    pub phase: Phase,
    /// Attachments in the order in which they were requested.
    pub attachments: Vec<Attachment>,
    pub created_at_ms: u64,
    pub started_at_ms: Option<u64>,
    pub finished_at_ms: Option<u64>,
    /// Number of times the restart policy has restarted the container since a user last started it.
    pub restarts: u32,
    /// Whether a user has stopped the container and has not started it since.
    pub stopped_by_hand: bool,
    /// Published ports of the container. Empty after the container exits.
    pub ports: Vec<PublishedPort>,
}

vswitch_proto::record!(unleveled Container { id, name, kind, phase, attachments, created_at_ms, started_at_ms, finished_at_ms, restarts, stopped_by_hand, ports });

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// Endpoints are allocated, but the process has not started.
    Created,
    Running,
    Exited {
        code: i32,
        error: String,
    },
}

impl Container {
    /// Whether the container is created or running. Only then do its attachments have endpoints.
    pub fn is_live(&self) -> bool {
        !matches!(self.phase, Phase::Exited { .. })
    }

    pub fn owner(&self) -> Option<&Owner> {
        match &self.kind {
            ContainerKind::Owned(owner) => Some(owner),
            ContainerKind::Lab(_) | ContainerKind::Adopted(_) | ContainerKind::Vm(_) => None,
        }
    }

    /// Returns the ID that is shown to users. For an endpoint owned by a runtime, this is the runtime's container ID, if known.
    pub fn shown_id(&self) -> &ContainerId {
        self.owner().and_then(|owner| owner.workload.as_ref()).unwrap_or(&self.id)
    }

    pub fn is_lab(&self) -> bool {
        matches!(self.kind, ContainerKind::Lab(_))
    }

    pub fn lab(&self) -> Option<&LabSpec> {
        match &self.kind {
            ContainerKind::Lab(spec) => Some(spec),
            ContainerKind::Adopted(_) | ContainerKind::Owned(_) | ContainerKind::Vm(_) => None,
        }
    }

    /// Returns the container's labels. Endpoints owned by a runtime have none, because the runtime does not pass them on.
    pub fn labels(&self) -> &BTreeMap<String, String> {
        static NONE: BTreeMap<String, String> = BTreeMap::new();
        match &self.kind {
            ContainerKind::Lab(spec) => &spec.labels,
            ContainerKind::Adopted(spec) => &spec.labels,
            ContainerKind::Vm(spec) => &spec.labels,
            ContainerKind::Owned(_) => &NONE,
        }
    }

    /// Returns the container's port requests. Endpoints owned by a runtime have none, because the runtime publishes their ports.
    pub fn port_requests(&self) -> Vec<PortRequest> {
        match &self.kind {
            ContainerKind::Lab(spec) => spec.settings.port_requests(),
            ContainerKind::Adopted(spec) => spec.publish.clone(),
            ContainerKind::Vm(spec) => spec.publish.clone(),
            ContainerKind::Owned(_) => Vec::new(),
        }
    }

    pub fn goes_with_its_end(&self) -> bool {
        self.lab().is_some_and(|spec| spec.auto_remove) || self.kind.runtime().is_some()
    }

    /// Whether the restart policy restarts the container after its process has exited.
    pub fn wants_restart(&self) -> bool {
        self.wants_restart_after(self.restarts)
    }

    /// Whether the restart policy restarts the container after a host reboot.
    pub fn wants_restart_after_boot(&self) -> bool {
        self.wants_restart_after(0)
    }

    fn wants_restart_after(&self, restarts: u32) -> bool {
        let Phase::Exited { code, .. } = &self.phase else { return false };
        if self.kind.is_host() {
            // Older versions record an exit of the host at each reboot, which replaces its network namespace.
            return true;
        }

        let policy = self.lab().map_or(RestartPolicy::No, |spec| spec.settings.restart);
        // A manual stop does not count as a failure.
        let code = if self.stopped_by_hand { 0 } else { *code };
        policy.wants(code, restarts, self.stopped_by_hand)
    }

    /// Returns the container's hostname, which defaults to its short ID. A virtual machine's hostname is its name.
    pub fn hostname(&self) -> String {
        match &self.kind {
            ContainerKind::Lab(lab) => lab.hostname.clone().unwrap_or_else(|| self.id.short()),
            ContainerKind::Adopted(_) | ContainerKind::Owned(_) => self.id.short(),
            ContainerKind::Vm(_) => self.name.to_string(),
        }
    }

    /// Returns the explicitly requested hostname. As in Docker, other containers can resolve this name.
    pub fn given_hostname(&self) -> Option<&str> {
        self.lab()?.hostname.as_deref()
    }

    /// Whether a CNI runtime such as Kubernetes connected the container. Pod names are untrusted, because any tenant can choose
    /// them. A name with dots could otherwise shadow a real DNS name.
    pub fn is_pod(&self) -> bool {
        self.kind.runtime() == Some(Runtime::Cni)
    }

    /// Returns the DNS aliases that the container automatically has in all of its networks. Its hostname is an alias if it was
    /// set explicitly. Its name is an alias if it contains dots and the container is not a pod.
    pub fn implicit_aliases(&self) -> impl Iterator<Item = Name> {
        let is_name_an_alias = self.name.as_str().contains('.') && !self.is_pod();
        let name = if is_name_an_alias { Some(self.name.clone()) } else { None };
        let hostname = self.given_hostname().and_then(|hostname| hostname.parse().ok());
        name.into_iter().chain(hostname)
    }

    /// Returns the aliases to store in the container's address lease for a network. They include the implicit aliases, which
    /// other nodes cannot derive because a lease does not record whether its container is a pod.
    pub fn shared_aliases(&self, network: &NetworkId) -> Vec<Name> {
        let mut aliases = self.attachment(network).map_or_else(Vec::new, |a| a.aliases.clone());
        for name in self.implicit_aliases() {
            if aliases.len() < ALIASES_MAX && !aliases.contains(&name) {
                aliases.push(name);
            }
        }
        aliases
    }

    /// Returns the DNS servers that the container was given.
    pub(crate) fn name_servers(&self) -> &[IpAddr] {
        self.lab().map_or(&[], |spec| &spec.settings.dns.servers)
    }

    pub fn attachment(&self, network: &NetworkId) -> Option<&Attachment> {
        self.attachments.iter().find(|a| a.network == *network)
    }
}

impl State {
    /// Whether a container is attached to the network `host`.
    pub fn is_on_host_network(&self, container: &Container) -> bool {
        let mut networks = container.attachments.iter().filter_map(|a| self.network(&a.network));
        networks.any(|network| network.driver == Driver::Host)
    }

    pub(super) fn create_container(
        &mut self,
        request: &CreateContainer,
        at_ms: u64,
    ) -> Result<Applied, Rejected> {
        if request.kind.has_unique_name()
            && let Some(holder) = self.namesake(&request.name)
        {
            return Err(Rejected::ContainerNameTaken { name: request.name.clone(), holder: holder.id });
        }
        if self.containers.contains_key(&request.id) {
            return Err(Rejected::IdTaken(request.id.to_string()));
        }
        if self.containers.len() >= CONTAINERS_MAX {
            return Err(Rejected::TooManyContainers);
        }
        self.check_kind(&request.kind)?;

        let mut container = Container {
            id: request.id,
            name: request.name.clone(),
            kind: request.kind.clone(),
            phase: Phase::Created,
            attachments: Vec::new(),
            created_at_ms: at_ms,
            started_at_ms: None,
            finished_at_ms: None,
            restarts: 0,
            stopped_by_hand: false,
            ports: Vec::new(),
        };

        self.check_shared_network(&container, request)?;
        for (attachment, _) in &request.attachments {
            self.check_attachment(&container, attachment)?;
            container.attachments.push(attachment.clone());
        }

        let endpoints: Vec<NewEndpoint> = request.attachments.iter().map(|(_, new)| *new).collect();
        let allocation = self.allocate(&container, &container.attachments, &endpoints)?;
        self.insert_container(container, allocation);
        Ok(Applied::ContainerCreated { container: request.id })
    }

    pub(super) fn start_container(
        &mut self,
        id: &ContainerId,
        endpoints: &[NewEndpoint],
        ports: &[PublishedPort],
        start: Start,
        at_ms: u64,
    ) -> Result<Applied, Rejected> {
        let mut container = self.own_container(id)?.clone();
        if container.phase == Phase::Running {
            return Err(Rejected::AlreadyRunning(container.name));
        }
        let needed = container.attachments.len();
        if endpoints.len() != needed {
            return Err(Rejected::EndpointIds { container: container.name, needed, given: endpoints.len() });
        }

        for attachment in &container.attachments {
            if attachment.scope == Scope::Local && self.network(&attachment.network).is_none() {
                return Err(self.network_gone(&container.name, &attachment.network));
            }
        }
        self.check_adopted_once(&container.kind, Some(id))?;
        self.check_ports(&container, ports)?;

        let was_live = container.is_live();
        let allocation = if was_live {
            Allocation::default()
        } else {
            self.allocate(&container, &container.attachments, endpoints)?
        };

        container.phase = Phase::Running;
        container.started_at_ms = Some(at_ms);
        container.finished_at_ms = None;
        container.ports = ports.to_vec();
        match start {
            Start::Asked => {
                container.restarts = 0;
                container.stopped_by_hand = false;
            }
            Start::Again => container.restarts = container.restarts.saturating_add(1),
        }

        self.insert_container(container, allocation);
        if !was_live {
            self.forget_container(id);
        }
        Ok(Applied::ContainerStarted { container: *id })
    }

    pub(super) fn container_exited(
        &mut self,
        id: &ContainerId,
        phase: Phase,
        at_ms: u64,
    ) -> Result<Applied, Rejected> {
        let mut container = self.own_container(id)?.clone();
        if !container.is_live() {
            return Err(Rejected::NotRunning(container.name));
        }

        self.remember_addresses(id);
        self.release_all(id);

        container.phase = phase;
        container.finished_at_ms = Some(at_ms);
        container.ports = Vec::new();
        self.insert_container(container, Allocation::default());
        Ok(Applied::ContainerExited { container: *id })
    }

    pub(super) fn stop_by_hand(&mut self, id: &ContainerId) -> Result<Applied, Rejected> {
        let container = Container { stopped_by_hand: true, ..self.own_container(id)?.clone() };
        self.insert_container(container, Allocation::default());
        Ok(Applied::ContainerChanged { container: *id })
    }

    /// Records the new namespace of an adopted container that has exited. The namespace of a running container cannot change.
    pub(super) fn note_namespace(
        &mut self,
        id: &ContainerId,
        namespace: &NetnsIdentity,
    ) -> Result<Applied, Rejected> {
        let mut container = self.own_container(id)?.clone();
        if container.is_live() {
            return Err(Rejected::ContainerRunning(container.name));
        }
        let ContainerKind::Adopted(spec) = &mut container.kind else {
            return Err(Rejected::NotAdopted(container.name));
        };

        spec.namespace.clone_from(namespace);
        self.insert_container(container, Allocation::default());
        Ok(Applied::ContainerChanged { container: *id })
    }

    pub(super) fn rename_container(&mut self, id: &ContainerId, name: &Name) -> Result<Applied, Rejected> {
        let container = self.own_container(id)?;
        if container.name == *name {
            return Err(Rejected::SameName(name.clone()));
        }
        if let Some(holder) = self.namesake(name) {
            return Err(Rejected::ContainerNameTaken { name: name.clone(), holder: holder.id });
        }

        let renamed = Container { name: name.clone(), ..container.clone() };
        self.insert_container(renamed, Allocation::default());
        Ok(Applied::ContainerChanged { container: *id })
    }

    pub(super) fn update_container(
        &mut self,
        id: &ContainerId,
        restart: RestartPolicy,
        limits: Limits,
    ) -> Result<Applied, Rejected> {
        let mut container = self.own_container(id)?.clone();
        let ContainerKind::Lab(spec) = &mut container.kind else {
            return Err(Rejected::NotOurs(container.name));
        };
        if spec.auto_remove && restart != RestartPolicy::No {
            return Err(Rejected::RestartOfAutoRemoved(container.name));
        }

        spec.settings.restart = restart;
        spec.settings.limits = limits;
        self.insert_container(container, Allocation::default());
        Ok(Applied::ContainerChanged { container: *id })
    }

    pub fn check_limited(&self, id: &ContainerId) -> Result<(), Rejected> {
        let container = self.own_container(id)?;
        if !container.attachments.iter().any(|attachment| self.has_own_interface(attachment)) {
            return Err(Rejected::NothingToLimit(container.name.clone()));
        }
        Ok(())
    }

    /// Whether vswitch itself creates the interface for an attachment.
    fn has_own_interface(&self, attachment: &Attachment) -> bool {
        !attachment.is_bare && self.network(&attachment.network).is_none_or(Network::has_own_interfaces)
    }

    pub(super) fn limit_traffic(&mut self, id: &ContainerId, rate: Rate) -> Result<Applied, Rejected> {
        self.check_limited(id)?;
        let mut container = self.own_container(id)?.clone();
        for attachment in &mut container.attachments {
            attachment.ingress = Some(rate);
            attachment.egress = Some(rate);
        }
        self.insert_container(container, Allocation::default());
        Ok(Applied::ContainerChanged { container: *id })
    }

    /// Changes the settings of the link between a container and a network. This also works for endpoints owned by a runtime.
    pub(super) fn change_link(
        &mut self,
        id: &ContainerId,
        network: &NetworkId,
        change: impl FnOnce(&mut Attachment),
    ) -> Result<Applied, Rejected> {
        let mut container = self.container(id).ok_or(Rejected::UnknownContainer(*id))?.clone();

        let known = self.network(network);
        let name = || known.map_or_else(|| network.short(), |network| network.name.to_string());
        let attachment = container.attachments.iter_mut().find(|attachment| attachment.network == *network);
        let Some(attachment) = attachment else {
            return Err(Rejected::NotConnected { container: container.name, network: name() });
        };
        if attachment.is_bare || known.is_some_and(|network| !network.has_own_interfaces()) {
            return Err(Rejected::NoOwnInterface { container: container.name, network: name() });
        }

        change(attachment);
        self.insert_container(container, Allocation::default());
        Ok(Applied::ContainerChanged { container: *id })
    }

    /// Returns the container with this name. Containers whose names need not be unique, such as Docker's, are ignored.
    pub(super) fn namesake(&self, name: &Name) -> Option<&Container> {
        self.containers.candidates(name).find(|c| c.kind.has_unique_name() && c.name == *name)
    }

    /// Validates a request to share another container's network namespace. The new container must not request any networks. The
    /// other container must be run by vswitch (a lab container) and have its own namespace.
    fn check_shared_network(&self, container: &Container, request: &CreateContainer) -> Result<(), Rejected> {
        let ContainerKind::Lab(spec) = &container.kind else { return Ok(()) };
        let Some(owner) = spec.network_of else { return Ok(()) };
        let owner = self.container(&owner).ok_or(Rejected::UnknownContainer(owner))?;
        match &owner.kind {
            ContainerKind::Lab(of) if of.network_of.is_none() && request.attachments.is_empty() => Ok(()),
            _ => Err(Rejected::NetworkNotShared(owner.name.clone())),
        }
    }

    pub(super) fn remove_container(&mut self, id: &ContainerId) -> Result<Applied, Rejected> {
        let container = self.own_container(id)?;
        if container.phase == Phase::Running {
            return Err(Rejected::ContainerRunning(container.name.clone()));
        }

        self.keep_rules(id, None);
        self.release_all(id);
        self.containers.remove(id);
        self.forget_container(id);
        Ok(Applied::ContainerRemoved { container: *id })
    }

    pub(super) fn connect(
        &mut self,
        id: &ContainerId,
        attachment: &Attachment,
        endpoint: NewEndpoint,
    ) -> Result<Applied, Rejected> {
        let mut container = self.own_container(id)?.clone();
        if container.lab().is_some_and(|spec| spec.network_of.is_some()) {
            return Err(Rejected::SharesNetwork(container.name));
        }

        self.check_attachment(&container, attachment)?;
        let network = attachment.network;
        if self.network(&network).is_some_and(|n| n.driver == Driver::Host) {
            return Err(Rejected::HostMode(container.name));
        }

        let live = container.is_live();
        container.attachments.push(attachment.clone());
        let allocation = if live {
            self.allocate(&container, std::slice::from_ref(attachment), &[endpoint])?
        } else {
            Allocation::default()
        };

        self.insert_container(container, allocation);
        Ok(Applied::Connected { container: *id, network, endpoint: live.then_some(endpoint.id) })
    }

    pub(super) fn disconnect(&mut self, id: &ContainerId, network: &NetworkId) -> Result<Applied, Rejected> {
        let mut container = self.own_container(id)?.clone();
        let known = self.network(network);
        let Some(at) = container.attachments.iter().position(|a| a.network == *network) else {
            let network = known.map_or_else(|| network.short(), |n| n.name.to_string());
            return Err(Rejected::NotConnected { container: container.name, network });
        };
        if known.is_some_and(|n| n.driver == Driver::Host) {
            return Err(Rejected::HostMode(container.name));
        }

        let endpoint = self.endpoint_at(id, network).map(|e| e.id);
        if let Some(endpoint) = endpoint {
            self.release(&endpoint);
        }

        self.keep_rules(id, Some(network));
        container.attachments.remove(at);
        self.insert_container(container, Allocation::default());
        self.forget_attachment(id, network);
        Ok(Applied::Disconnected { container: *id, network: *network, endpoint })
    }

    /// Returns the error for a container that cannot start because its network was removed.
    pub fn network_gone(&self, container: &Name, network: &NetworkId) -> Rejected {
        let container = container.clone();
        match self.remembered_name(network) {
            Some(name) => Rejected::NetworkLost { container, network: name.clone() },
            None => Rejected::NetworkGone { container, network: *network },
        }
    }

    /// Returns the container with this ID. Fails if it does not exist or if a container runtime owns it.
    pub(super) fn own_container(&self, id: &ContainerId) -> Result<&Container, Rejected> {
        let container = self.container(id).ok_or(Rejected::UnknownContainer(*id))?;
        if let Some(owner) = container.owner() {
            return Err(Rejected::Owned { container: container.name.clone(), by: owner.orchestrator });
        }
        Ok(container)
    }

    /// Inserts or replaces a container, together with the endpoints allocated for it.
    pub(super) fn insert_container(&mut self, mut container: Container, allocation: Allocation) {
        self.restore_rules(&mut container);
        self.containers.insert(container);
        self.insert(allocation);
    }

    fn check_kind(&self, kind: &ContainerKind) -> Result<(), Rejected> {
        match kind {
            ContainerKind::Lab(lab) => match &lab.hostname {
                Some(hostname) if !is_hostname(hostname) => Err(Rejected::InvalidHostname(hostname.clone())),
                _ => Ok(()),
            },
            ContainerKind::Adopted(_) => self.check_adopted_once(kind, None),
            ContainerKind::Owned(_) | ContainerKind::Vm(_) => Ok(()),
        }
    }

    /// Checks that no other created or running container has adopted this namespace. Two containers would create conflicting
    /// interfaces in it.
    fn check_adopted_once(&self, kind: &ContainerKind, except: Option<&ContainerId>) -> Result<(), Rejected> {
        let ContainerKind::Adopted(wanted) = kind else { return Ok(()) };
        for other in self.containers.candidates(&wanted.source) {
            let is_same = matches!(&other.kind, ContainerKind::Adopted(spec) if spec.source == wanted.source);
            if is_same && other.is_live() && Some(&other.id) != except {
                return Err(Rejected::AlreadyAdopted(other.name.clone()));
            }
        }
        Ok(())
    }

    /// Checks that an attachment can be added to the container's existing attachments.
    ///
    /// Requested addresses are checked against the network's subnets here, and against other endpoints during allocation. Cluster
    /// networks are not part of this state, so their existence and addresses are checked when the lease is requested.
    fn check_attachment(&self, container: &Container, wanted: &Attachment) -> Result<(), Rejected> {
        let network = match wanted.scope {
            Scope::Local => {
                Some(self.network(&wanted.network).ok_or(Rejected::UnknownNetwork(wanted.network))?)
            }
            Scope::Cluster if self.networks.contains_key(&wanted.network) => {
                return Err(Rejected::UnknownNetwork(wanted.network));
            }
            Scope::Cluster => None,
        };

        let name = || container.name.clone();
        if container.attachment(&wanted.network).is_some() {
            let network = network.map_or_else(|| short_name(&wanted.network), |n| n.name.clone());
            return Err(Rejected::AlreadyConnected { container: name(), network });
        }
        if container.attachments.len() >= INTERFACES_MAX {
            return Err(Rejected::TooManyInterfaces(name()));
        }

        let mut others = container.attachments.iter().filter(|other| !other.is_bare);
        if !wanted.is_bare
            && let Some(interface) = &wanted.interface
            && others.any(|other| other.interface.as_ref() == Some(interface))
        {
            return Err(Rejected::InterfaceNameTaken { container: name(), interface: interface.clone() });
        }

        if wanted.aliases.len() > ALIASES_MAX {
            return Err(Rejected::TooManyAliases(name()));
        }

        let others = container.attachments.iter().filter_map(|a| self.network(&a.network));
        if !container.attachments.is_empty()
            && let Some(alone) = others.chain(network).find(|n| n.driver != Driver::Bridge)
        {
            let network = alone.name.clone();
            let driver = alone.driver;
            return Err(Rejected::Exclusive { container: name(), network, driver });
        }

        let is_foreign = network.is_some_and(|n| n.driver != Driver::None && !n.has_own_interfaces());
        if container.kind.sockets().is_some() && (wanted.is_bare || is_foreign) {
            let network = network.map_or_else(|| short_name(&wanted.network), |n| n.name.clone());
            return Err(Rejected::NoSocket { container: name(), network });
        }

        let Some(network) = network else { return Ok(()) };
        if network.driver == Driver::Host && !container.is_lab() {
            return Err(Rejected::AdoptedOnHost(name()));
        }
        self.check_wire(network)?;
        network.check_wanted(wanted)
    }

    /// Checks that a wire has a free end. A stopped container still occupies its end. Other kinds of network always pass.
    fn check_wire(&self, network: &Network) -> Result<(), Rejected> {
        if network.kind != NetworkKind::Wire {
            return Ok(());
        }

        let ends = self.containers().filter(|container| container.attachment(&network.id).is_some());
        let ends: Vec<Holder> =
            ends.map(|container| Holder { container: container.name.clone(), node: None }).collect();
        if ends.len() < network.wire_capacity() { Ok(()) } else { Err(wire_taken(network, ends.into_iter())) }
    }
}

/// Whether `text` is a valid hostname (RFC 1123 section 2.1) of at most 63 bytes, the length of a DNS label.
fn is_hostname(text: &str) -> bool {
    let bytes = text.as_bytes();
    bytes.first().is_some_and(u8::is_ascii_alphanumeric)
        && bytes.last().is_some_and(u8::is_ascii_alphanumeric)
        && bytes.len() <= 63
        && bytes.iter().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'.' | b'_'))
}

#[cfg(test)]
mod tests {
    use vswitch_proto::command::{Command, LabSpec, Limits, RestartPolicy, Settings, Start};

    use super::super::testing::{Lab, adopted, to};
    use super::*;

    fn with(settings: Settings) -> ContainerKind {
        ContainerKind::Lab(LabSpec { settings, ..LabSpec::default() })
    }

    fn ends(lab: &mut Lab, container: ContainerId, exit_code: i32) {
        lab.apply(Command::ContainerExited { container, exit_code, error: String::new() }).unwrap();
    }

    #[test]
    fn restarts_are_counted_until_a_user_starts_the_container() {
        let mut lab = Lab::new();
        let restart = RestartPolicy::OnFailure { retries_max: 2 };
        let c = lab.container("c", with(Settings { restart, ..Settings::default() }), vec![]).unwrap();
        lab.start(c).unwrap();
        for restarts in 1..=2 {
            ends(&mut lab, c, 1);
            assert!(lab.state.container(&c).unwrap().wants_restart());
            let again = Command::StartContainer {
                container: c,
                endpoints: vec![],
                start: Start::Again,
                ports: vec![],
            };
            lab.apply(again).unwrap();
            assert_eq!(lab.state.container(&c).unwrap().restarts, restarts);
        }
        ends(&mut lab, c, 1);
        assert!(!lab.state.container(&c).unwrap().wants_restart(), "twice is the bound");
        assert!(lab.state.container(&c).unwrap().wants_restart_after_boot(), "unless the host has ended it");
        lab.start(c).unwrap();
        ends(&mut lab, c, 0);
        assert!(!lab.state.container(&c).unwrap().wants_restart(), "it did not fail");
        lab.start(c).unwrap();
        lab.apply(Command::StopByHand { container: c }).unwrap();
        ends(&mut lab, c, 137);
        let stopped = lab.state.container(&c).unwrap();
        assert!(!stopped.wants_restart() && !stopped.wants_restart_after_boot(), "it was stopped by hand");
        lab.start(c).unwrap();
        ends(&mut lab, c, 0);

        let (restart, limits) = (RestartPolicy::UnlessStopped, Limits::default());
        lab.apply(Command::UpdateContainer { container: c, restart, limits }).unwrap();
        assert!(lab.state.container(&c).unwrap().wants_restart());
        lab.apply(Command::StopByHand { container: c }).unwrap();
        assert!(!lab.state.container(&c).unwrap().wants_restart());
        lab.start(c).unwrap();
        ends(&mut lab, c, 0);
        assert!(lab.state.container(&c).unwrap().wants_restart(), "the start ends the stop");
    }

    #[test]
    fn an_adopted_container_has_another_namespace_only_after_its_end() {
        let mut lab = Lab::new();
        let bridge = lab.named("bridge");
        let a = lab.container("a", adopted(7), vec![to(bridge)]).unwrap();
        lab.start(a).unwrap();
        let namespace = NetnsIdentity { boot_id: 2, device: 4, inode: 8, cookie: None };
        let note = |container| Command::NoteNamespace { container, namespace: namespace.clone() };
        assert!(matches!(lab.apply(note(a)), Err(Rejected::ContainerRunning(_))));
        ends(&mut lab, a, 0);
        lab.apply(note(a)).unwrap();
        let read = State::from_bytes(&lab.state.to_bytes()).unwrap();
        let ContainerKind::Adopted(spec) = &read.container(&a).unwrap().kind else { panic!("it is adopted") };
        assert_eq!(spec.namespace, namespace);
        let other = lab.run("other", vec![to(bridge)]).unwrap();
        ends(&mut lab, other, 0);
        assert!(matches!(lab.apply(note(other)), Err(Rejected::NotAdopted(_))));
    }

    #[test]
    fn names_change_and_stay_unique() {
        let mut lab = Lab::new();
        let bridge = lab.named("bridge");
        let a = lab.run("a", vec![to(bridge)]).unwrap();
        lab.run("b", vec![to(bridge)]).unwrap();
        let rename =
            |container, name: &str| Command::RenameContainer { container, name: name.parse().unwrap() };
        assert!(matches!(lab.apply(rename(a, "b")), Err(Rejected::ContainerNameTaken { .. })));
        assert!(matches!(lab.apply(rename(a, "a")), Err(Rejected::SameName(_))));
        lab.apply(rename(a, "c")).unwrap();
        assert_eq!(lab.state.find_container("c").unwrap().id, a);
        lab.run("a", vec![]).unwrap();
    }

    #[test]
    fn a_container_in_anothers_network_has_none_of_its_own() {
        let mut lab = Lab::new();
        let bridge = lab.named("bridge");
        let owner = lab.run("owner", vec![to(bridge)]).unwrap();
        let sharing = |of| ContainerKind::Lab(LabSpec { network_of: Some(of), ..LabSpec::default() });
        let refused = lab.container("d", sharing(owner), vec![to(bridge)]);
        assert!(matches!(refused, Err(Rejected::NetworkNotShared(_))));
        let guest = lab.container("guest", sharing(owner), vec![]).unwrap();
        assert!(matches!(lab.connect(guest, to(bridge)), Err(Rejected::SharesNetwork(_))));
        assert!(matches!(lab.container("e", sharing(guest), vec![]), Err(Rejected::NetworkNotShared(_))));
        let unknown = lab.container("f", sharing(ContainerId([9; 32])), vec![]);
        assert!(matches!(unknown, Err(Rejected::UnknownContainer(_))));
    }
}
