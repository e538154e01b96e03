//! Builders of states, for tests.

use vswitch_proto::command::{
    AdoptSpec, Attachment, Command, ContainerKind, CreateContainer, CreateNetwork, Driver, Envelope,
    HOST_NAMESPACE, LabSpec, NetnsIdentity, NetnsSource, NewEndpoint, PoolRequest, Scope, Start,
};
use vswitch_proto::id::{ContainerId, EndpointId, NetworkId, RequestId};

use super::{Applied, Interface, Rejected, State};

#[cfg(test)]
pub(crate) mod cluster_node;

/// Local state for tests, with an ID generator. IDs come from a counter, so every run is the same.
#[derive(Debug, Clone, Default)]
pub struct Lab {
    pub state: State,
    drawn: u64,
}

pub fn id32(n: u64) -> [u8; 32] {
    let mut id = [0; 32];
    // Scramble the first bytes, so that the order and prefixes of IDs do not depend on the order of creation.
    id[..8].copy_from_slice(&n.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes());
    id[24..].copy_from_slice(&n.to_be_bytes());
    id
}

pub fn bridge(id: NetworkId, name: &str) -> CreateNetwork {
    CreateNetwork {
        id,
        name: name.parse().unwrap(),
        driver: Driver::Bridge,
        pools: Vec::new(),
        internal: false,
        ipv6: false,
        options: Default::default(),
        labels: Default::default(),
        occupied: Vec::new(),
        builtin: false,
        kind: Default::default(),
    }
}

pub fn pool(subnet: &str) -> PoolRequest {
    let subnet = subnet.parse().unwrap();
    PoolRequest { subnet, gateway: None, ip_range: None, aux_addresses: Default::default() }
}

pub fn to(network: NetworkId) -> Attachment {
    Attachment::to(network, Scope::Local)
}

pub fn adopted(pid: u32) -> ContainerKind {
    let source = NetnsSource::Pid { pid, start_ticks: 1 };
    let namespace = NetnsIdentity { boot_id: 1, device: 4, inode: pid.into(), cookie: Some(pid.into()) };
    ContainerKind::Adopted(AdoptSpec {
        source,
        namespace,
        labels: Default::default(),
        runtime: None,
        publish: Vec::new(),
    })
}

/// Returns the container kind that represents the host itself.
pub fn host() -> ContainerKind {
    let ContainerKind::Adopted(spec) = adopted(1) else { unreachable!("it is adopted") };
    ContainerKind::Adopted(AdoptSpec { source: NetnsSource::Path(HOST_NAMESPACE.into()), ..spec })
}

impl Lab {
    /// Creates a state with the default networks.
    pub fn new() -> Lab {
        let mut lab = Lab::default();
        lab.builtin().iter().for_each(|envelope| _ = lab.state.apply(envelope).unwrap());
        lab
    }

    /// Returns the commands that create the default networks.
    pub fn builtin(&mut self) -> [Envelope; 3] {
        [("bridge", Driver::Bridge), ("host", Driver::Host), ("none", Driver::None)].map(|(name, driver)| {
            let request = CreateNetwork { driver, builtin: true, ..bridge(self.network_id(), name) };
            self.envelope(Command::CreateNetwork(request))
        })
    }

    pub fn draw(&mut self) -> u64 {
        self.drawn += 1;
        self.drawn
    }

    pub fn network_id(&mut self) -> NetworkId {
        NetworkId(id32(self.draw()))
    }

    pub fn endpoint_id(&mut self) -> NewEndpoint {
        EndpointId(id32(self.draw())).into()
    }

    pub fn envelope(&mut self, command: Command) -> Envelope {
        let n = self.draw();
        Envelope { request_id: RequestId(u128::from(n).to_be_bytes()), at_ms: 1_000 + n, command }
    }

    pub fn apply(&mut self, command: Command) -> Result<Applied, Rejected> {
        let envelope = self.envelope(command);
        self.state.apply(&envelope)
    }

    pub fn named(&self, name: &str) -> NetworkId {
        self.state.find_network(name).unwrap().id
    }

    pub fn create(
        &mut self,
        name: &str,
        change: impl FnOnce(&mut CreateNetwork),
    ) -> Result<NetworkId, Rejected> {
        let mut request = bridge(self.network_id(), name);
        change(&mut request);
        let id = request.id;
        self.apply(Command::CreateNetwork(request)).map(|_| id)
    }

    pub fn subnet(&mut self, name: &str, subnet: &str) -> Result<NetworkId, Rejected> {
        self.create(name, |request| request.pools.push(pool(subnet)))
    }

    pub fn container(
        &mut self,
        name: &str,
        kind: ContainerKind,
        attachments: Vec<Attachment>,
    ) -> Result<ContainerId, Rejected> {
        let id = ContainerId(id32(self.draw()));
        self.container_with_id(id, name, kind, attachments)
    }

    pub fn container_with_id(
        &mut self,
        id: ContainerId,
        name: &str,
        kind: ContainerKind,
        attachments: Vec<Attachment>,
    ) -> Result<ContainerId, Rejected> {
        let attachments = attachments.into_iter().map(|a| (a, self.endpoint_id())).collect();
        let request = CreateContainer { id, name: name.parse().unwrap(), kind, attachments };
        self.apply(Command::CreateContainer(request)).map(|_| id)
    }

    pub fn run(&mut self, name: &str, attachments: Vec<Attachment>) -> Result<ContainerId, Rejected> {
        let id = self.container(name, ContainerKind::Lab(LabSpec::default()), attachments)?;
        self.start(id).map(|_| id)
    }

    pub fn start(&mut self, container: ContainerId) -> Result<Applied, Rejected> {
        let count = self.state.container(&container).map_or(0, |c| c.attachments.len());
        let endpoints = (0..count).map(|_| self.endpoint_id()).collect();
        self.apply(Command::StartContainer { container, endpoints, start: Start::Asked, ports: Vec::new() })
    }

    pub fn exit(&mut self, container: ContainerId) -> Result<Applied, Rejected> {
        self.apply(Command::ContainerExited { container, exit_code: 0, error: String::new() })
    }

    pub fn connect(&mut self, container: ContainerId, attachment: Attachment) -> Result<Applied, Rejected> {
        let endpoint = self.endpoint_id();
        self.apply(Command::Connect { container, attachment, endpoint })
    }

    pub fn disconnect(&mut self, container: ContainerId, network: NetworkId) -> Result<Applied, Rejected> {
        self.apply(Command::Disconnect { container, network })
    }

    pub fn interface(&self, container: ContainerId, network: NetworkId) -> Interface {
        self.state.endpoint_at(&container, &network).unwrap().interface.clone().unwrap()
    }

    pub fn ipv4(&self, container: ContainerId, network: NetworkId) -> String {
        self.interface(container, network).ipv4.unwrap().to_string()
    }
}
