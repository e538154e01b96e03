//! Published ports: host ports that forward to containers.
//!
//! Sockets are bound before a command records them, so the host's kernel decides who gets a port. The state still rejects a port
//! that another container has published. That container's socket may be temporarily missing, because another program took the
//! port while the daemon was down.

use vswitch_proto::command::{ContainerKind, PortRequest, PublishMode, PublishedPort};
use vswitch_proto::id::{ContainerId, Name};

use super::endpoint::Allocation;
use super::{Applied, Container, Holder, PUBLISHED_MAX, Phase, Rejected, State, View};

mod index;
mod unpublish;

pub use index::PortIndex;
pub use unpublish::{NotUnpublished, Unpublished};

pub fn of_cluster(ports: &[PublishedPort]) -> Vec<PublishedPort> {
    ports.iter().filter(|port| port.mode == PublishMode::Cluster).cloned().collect()
}

/// Whether two ports overlap, unless both are cluster-wide and may therefore be shared.
fn conflicts(port: &PublishedPort, wanted: &PublishedPort) -> bool {
    let is_shared = port.mode == PublishMode::Cluster && wanted.mode == PublishMode::Cluster;
    port.overlaps(wanted) && !is_shared
}

/// The published ports of all containers but one, each with its container.
pub struct PortHolders<'a>(PortIndex<(&'a Container, &'a PublishedPort)>);

impl<'a> PortHolders<'a> {
    /// Returns the first container that has a port which conflicts with `wanted`.
    pub fn of(&self, wanted: &PublishedPort) -> Option<&'a Container> {
        let found = self.0.get(wanted.host_key()).find(|(_, port)| conflicts(port, wanted));
        found.map(|(holder, _)| *holder)
    }
}

impl Container {
    /// Whether the state does not show where the replies of the published ports go. An engine may put the default route on another
    /// driver's network, where replies would get lost. Only ports that the engine itself publishes here indicate that it has not.
    pub fn has_unknown_routes(&self) -> bool {
        let has_engine = self.owner().is_some() || self.kind.runtime().is_some();
        has_engine
            && !self.ports.is_empty()
            && self.ports.iter().all(|port| port.mode == PublishMode::Cluster)
    }
}

impl<'a> View<'a> {
    /// Returns this node's name in the cluster.
    pub fn node_name(self) -> Option<&'a Name> {
        self.shared.node(self.me).map(|node| &node.info.name)
    }

    /// Whether a port that is limited to `nodes` is meant for this node. An empty list stands for all nodes.
    pub fn is_among(self, nodes: &[Name]) -> bool {
        nodes.is_empty() || self.node_name().is_some_and(|name| nodes.contains(name))
    }
}

impl State {
    /// Returns the published ports of the containers other than `except`.
    pub fn port_holders(&self, except: &ContainerId) -> PortHolders<'_> {
        let others = self.containers().filter(|other| other.id != *except);
        let ports =
            others.flat_map(|other| other.ports.iter().map(move |port| (port.host_key(), (other, port))));
        PortHolders(ports.collect())
    }

    pub(super) fn check_ports(&self, container: &Container, ports: &[PublishedPort]) -> Result<(), Rejected> {
        if ports.is_empty() {
            return Ok(());
        }
        if ports.len() > PUBLISHED_MAX {
            return Err(Rejected::TooManyPorts(container.name.clone()));
        }

        let holders = self.port_holders(&container.id);
        for wanted in ports {
            if let Some(holder) = holders.of(wanted) {
                let holder = Holder { container: holder.name.clone(), node: None };
                return Err(Rejected::PortPublished { port: wanted.host_port, holder });
            }
        }
        Ok(())
    }

    /// Replaces a container's port requests. If the container is running, its published ports are replaced with `ports`.
    pub(super) fn change_ports(
        &mut self,
        id: &ContainerId,
        requests: &[PortRequest],
        ports: &[PublishedPort],
    ) -> Result<Applied, Rejected> {
        let mut container = self.own_container(id)?.clone();
        if container.phase != Phase::Running && !ports.is_empty() {
            return Err(Rejected::NotRunning(container.name));
        }
        if requests.len() > PUBLISHED_MAX {
            return Err(Rejected::TooManyPorts(container.name));
        }
        self.check_ports(&container, ports)?;

        match &mut container.kind {
            // `requests` already includes the exposed ports, so `publish_all` is turned off.
            ContainerKind::Lab(spec) => {
                spec.settings.publish = requests.to_vec();
                spec.settings.publish_all = false;
            }
            ContainerKind::Adopted(spec) => spec.publish = requests.to_vec(),
            ContainerKind::Vm(spec) => spec.publish = requests.to_vec(),
            ContainerKind::Owned(_) => {}
        }

        container.ports = ports.to_vec();
        self.insert_container(container, Allocation::default());
        Ok(Applied::ContainerChanged { container: *id })
    }

    /// Replaces the published ports of a running container that no container runtime owns.
    pub(super) fn publish(&mut self, id: &ContainerId, ports: &[PublishedPort]) -> Result<Applied, Rejected> {
        let container = self.own_container(id)?;
        if container.phase != Phase::Running {
            return Err(Rejected::NotRunning(container.name.clone()));
        }
        self.check_ports(container, ports)?;

        let published = Container { ports: ports.to_vec(), ..container.clone() };
        self.insert_container(published, Allocation::default());
        Ok(Applied::ContainerChanged { container: *id })
    }
}

#[cfg(test)]
mod tests {
    use vswitch_proto::command::{Command, Protocol, Start};

    use super::super::testing::{Lab, to};
    use super::*;

    fn port(host_port: u16, mode: PublishMode) -> PublishedPort {
        let host_ip = [0, 0, 0, 0].into();
        PublishedPort {
            protocol: Protocol::Tcp,
            host_ip,
            host_port,
            container_port: 80,
            mode,
            nodes: Vec::new(),
        }
    }

    #[test]
    fn a_port_belongs_to_one_container_while_that_runs() {
        let mut lab = Lab::new();
        let bridge = lab.named("bridge");
        let [web, other] = ["web", "other"].map(|name| lab.run(name, vec![to(bridge)]).unwrap());
        let publish = |container, ports| Command::Publish { container, ports };
        let wanted = vec![port(8080, PublishMode::Host)];
        lab.apply(publish(web, wanted.clone())).unwrap();
        let refused = lab.apply(publish(other, wanted.clone())).unwrap_err();
        assert!(
            refused.to_string().starts_with("port 8080 is published by container web"),
            "the holder is named: {refused}"
        );
        lab.apply(publish(web, wanted.clone())).expect("a container may keep what it has");
        assert_eq!(State::from_bytes(&lab.state.to_bytes()).unwrap(), lab.state);

        lab.exit(web).unwrap();
        assert!(matches!(lab.apply(publish(web, wanted.clone())), Err(Rejected::NotRunning(_))));
        lab.apply(publish(other, wanted.clone())).unwrap();
        let endpoints = vec![lab.endpoint_id()];
        let start = Command::StartContainer { container: web, endpoints, start: Start::Asked, ports: wanted };
        assert!(matches!(lab.apply(start), Err(Rejected::PortPublished { .. })));
        assert!(lab.state.container(&web).unwrap().ports.is_empty());
    }

    #[test]
    fn a_refusal_names_the_first_requested_port_that_is_taken() {
        let mut lab = Lab::new();
        let bridge = lab.named("bridge");
        let [one, two, three] = ["1", "2", "3"].map(|name| lab.run(name, vec![to(bridge)]).unwrap());
        let publish = |container, numbers: &[u16]| Command::Publish {
            container,
            ports: numbers.iter().map(|number| port(*number, PublishMode::Host)).collect(),
        };
        lab.apply(publish(one, &[83, 80])).unwrap();
        lab.apply(publish(two, &[82, 81])).unwrap();
        let refused = lab.apply(publish(three, &[84, 82, 80])).unwrap_err().to_string();
        assert!(refused.starts_with("port 82 is published by container 2"), "{refused}");
    }

    #[test]
    fn containers_serve_a_port_of_the_cluster_together() {
        let mut lab = Lab::new();
        let bridge = lab.named("bridge");
        let [one, two, three] = ["1", "2", "3"].map(|name| lab.run(name, vec![to(bridge)]).unwrap());
        let publish = |container, mode| Command::Publish { container, ports: vec![port(80, mode)] };
        lab.apply(publish(one, PublishMode::Cluster)).unwrap();
        lab.apply(publish(two, PublishMode::Cluster)).unwrap();
        assert!(lab.apply(publish(three, PublishMode::Host)).is_err());
        let many = vec![port(1, PublishMode::Host); PUBLISHED_MAX + 1];
        let refused = lab.apply(Command::Publish { container: three, ports: many });
        assert!(matches!(refused, Err(Rejected::TooManyPorts(_))));
    }
}
