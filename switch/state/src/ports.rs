//! Published ports: host ports that forward to containers.
//!
//! Sockets are bound before a command records them, so the host's kernel decides who gets a port. The state still rejects a port
//! that another container has published. That container's socket may be temporarily missing, because another program took the
//! port while the daemon was down.

use std::net::IpAddr;

use vswitch_proto::command::{ContainerKind, PortRange, PortRequest, PublishMode, PublishedPort};
use vswitch_proto::id::{ContainerId, Name};

use super::endpoint::Allocation;
use super::{Applied, Container, Holder, PUBLISHED_MAX, Phase, Rejected, State, View};

pub fn of_cluster(ports: &[PublishedPort]) -> Vec<PublishedPort> {
    ports.iter().filter(|port| port.mode == PublishMode::Cluster).cloned().collect()
}

/// Port requests and published ports that remain after some ports are unpublished.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unpublished {
    pub requests: Vec<PortRequest>,
    pub ports: Vec<PublishedPort>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NotUnpublished {
    #[error("no public port '{port}' published for {container}")]
    NotPublished { port: String, container: Name },
    #[error(
        "port {port} is ambiguous, because it matches a container port and the host port of another mapping: give both \
         ports, such as {host}:{container_port}"
    )]
    Ambiguous { port: u16, host: PortRange, container_port: u16 },
}

fn one_address(request: &PortRequest) -> Option<IpAddr> {
    request.host_ip.filter(|ip| !ip.is_unspecified())
}

/// Whether a published port can be the result of a request.
fn matches_request(port: &PublishedPort, request: &PortRequest) -> bool {
    (request.container(), request.mode, &request.nodes) == (port.container(), port.mode, &port.nodes)
        && request.host_ip.is_none_or(|ip| ip == port.host_ip)
        && request.host_ports.is_none_or(|range| is_in_range(port.host_port, range))
}

fn is_in_range(port: u16, range: PortRange) -> bool {
    (range.first..=range.last).contains(&port)
}

/// Returns a key that sorts specific requests first: those with fewer host ports, and then those with a host address.
fn specificity(request: &PortRequest) -> (u16, bool) {
    let width = request.host_ports.map_or(u16::MAX, |range| range.last - range.first);
    (width, request.host_ip.is_none())
}

/// Returns the index of the most specific request that matches a published port.
fn request_of(port: &PublishedPort, requests: &[PortRequest]) -> Option<usize> {
    let matching = requests.iter().enumerate().filter(|(_, request)| matches_request(port, request));
    matching.min_by_key(|(_, request)| specificity(request)).map(|(at, _)| at)
}

/// Whether a request asks for a single host port within `range`, at the host address of `named` if that has one.
fn asks_for_port(request: &PortRequest, named: &PortRequest, range: PortRange) -> bool {
    request.host_ports.is_some_and(|asked| asked.first == asked.last && is_in_range(asked.first, range))
        && (named.host_ip.is_none() || one_address(named) == one_address(request))
}

/// Whether two ports overlap, unless both are cluster-wide and may therefore be shared.
fn conflicts(port: &PublishedPort, wanted: &PublishedPort) -> bool {
    let is_shared = port.mode == PublishMode::Cluster && wanted.mode == PublishMode::Cluster;
    port.overlaps(wanted) && !is_shared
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

    /// Returns the container's port requests and published ports, without the ports in `named`. If an entry of `named` has only
    /// one port number, that number is compared with the container ports first, and then with the host ports. Container port 0
    /// matches any container port.
    pub fn without_ports(&self, named: &[PortRequest]) -> Result<Unpublished, NotUnpublished> {
        let requests = self.port_requests();
        let mut gone = vec![false; requests.len()];
        for named in named {
            for at in self.find_named(named, &requests)? {
                gone[at] = true;
            }
        }

        let is_left = |port: &&PublishedPort| request_of(port, &requests).is_some_and(|at| !gone[at]);
        let ports = self.ports.iter().filter(is_left).cloned().collect();
        let left = requests.iter().zip(&gone).filter(|(_, is_gone)| !**is_gone);
        Ok(Unpublished { requests: left.map(|(request, _)| request.clone()).collect(), ports })
    }

    /// Returns the indexes of the requests that `named` refers to.
    fn find_named(
        &self,
        named: &PortRequest,
        requests: &[PortRequest],
    ) -> Result<Vec<usize>, NotUnpublished> {
        let is_at = |at: usize, range: PortRange| {
            let mut published = self.ports.iter().filter(|port| request_of(port, requests) == Some(at));
            let is_published = published.any(|port| {
                is_in_range(port.host_port, range) && named.host_ip.is_none_or(|ip| ip == port.host_ip)
            });
            is_published || asks_for_port(&requests[at], named, range)
        };

        let number = named.container_port;
        let with = |fits: &dyn Fn(usize, &PortRequest) -> bool| -> Vec<usize> {
            let same = requests.iter().enumerate().filter(|(_, request)| request.protocol == named.protocol);
            same.filter(|(at, request)| fits(*at, request)).map(|(at, _)| at).collect()
        };

        let found = match named.host_ports {
            Some(range) => {
                with(&|at, request| (number == 0 || request.container_port == number) && is_at(at, range))
            }
            None => {
                let of_container = with(&|_, request| request.container_port == number);
                let of_host = with(&|at, _| is_at(at, PortRange::one(number)));
                let other = of_host.iter().find(|at| !of_container.contains(at));
                match other.map(|at| &requests[*at]) {
                    Some(other) if !of_container.is_empty() => {
                        let host = other.host_ports.unwrap_or(PortRange::one(number));
                        let container_port = other.container_port;
                        return Err(NotUnpublished::Ambiguous { port: number, host, container_port });
                    }
                    Some(_) => of_host,
                    None => of_container,
                }
            }
        };

        if found.is_empty() {
            let port = match named.host_ports {
                Some(host) if number == 0 => format!("{host}/{}", named.protocol),
                Some(host) => format!("{host}:{}", named.container()),
                None => named.container().to_string(),
            };
            return Err(NotUnpublished::NotPublished { port, container: self.name.clone() });
        }
        Ok(found)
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
    pub fn port_holder(&self, container: &ContainerId, wanted: &PublishedPort) -> Option<&Container> {
        self.containers()
            .find(|other| other.id != *container && other.ports.iter().any(|port| conflicts(port, wanted)))
    }

    pub(super) fn check_ports(&self, container: &Container, ports: &[PublishedPort]) -> Result<(), Rejected> {
        if ports.len() > PUBLISHED_MAX {
            return Err(Rejected::TooManyPorts(container.name.clone()));
        }

        for wanted in ports {
            if let Some(holder) = self.port_holder(&container.id, wanted) {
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
    use vswitch_proto::command::{Command, LabSpec, Protocol, Settings, Start};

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
    fn ports_are_named_by_either_end() {
        let request = |container_port, host: Option<u16>| PortRequest {
            container_port,
            host_ports: host.map(PortRange::one),
            ..PortRequest::default()
        };
        let published = |host_port, container_port| PublishedPort {
            container_port,
            ..port(host_port, PublishMode::Host)
        };
        let mut lab = Lab::new();
        let bridge = lab.named("bridge");
        let publish = vec![request(80, Some(8080)), request(80, None), request(443, Some(80))];
        let settings = Settings { publish: publish.clone(), ..Settings::default() };
        let kind = ContainerKind::Lab(LabSpec { settings, ..LabSpec::default() });
        let web = lab.container("web", kind, vec![to(bridge)]).unwrap();
        lab.start(web).unwrap();
        let ports = vec![published(8080, 80), published(49_153, 80), published(80, 443)];
        lab.apply(Command::Publish { container: web, ports: ports.clone() }).unwrap();
        let left = |lab: &Lab, named: &[PortRequest]| {
            let left = lab.state.container(&web).unwrap().without_ports(named);
            left.map(|left| left.ports.iter().map(|port| port.host_port).collect::<Vec<_>>())
                .map_err(|error| error.to_string())
        };
        assert_eq!(left(&lab, &[request(8080, None)]), Ok(vec![49_153, 80]));
        assert_eq!(left(&lab, &[request(49_153, None)]), Ok(vec![8080, 80]));
        assert_eq!(left(&lab, &[request(443, None)]), Ok(vec![8080, 49_153]));
        assert_eq!(left(&lab, &[request(443, Some(80))]), Ok(vec![8080, 49_153]));
        assert_eq!(left(&lab, &[request(0, Some(80))]), Ok(vec![8080, 49_153]));
        assert!(left(&lab, &[request(80, None)]).unwrap_err().contains("such as 80:443"));
        let udp = PortRequest { protocol: Protocol::Udp, ..request(80, None) };
        assert_eq!(left(&lab, &[udp]), Err("no public port '80/udp' published for web".into()));
        assert!(left(&lab, &[request(443, Some(8080))]).unwrap_err().contains("'8080:443/tcp'"));

        // The requests are stored and apply at the container's next start.
        let (requests, ports) = (publish[..1].to_vec(), ports[..1].to_vec());
        let change = Command::ChangePorts { container: web, requests, ports };
        lab.apply(change.clone()).unwrap();
        lab.exit(web).unwrap();
        assert!(matches!(lab.apply(change), Err(Rejected::NotRunning(_))));
        let state = State::from_bytes(&lab.state.to_bytes()).unwrap();
        assert_eq!(
            (state.container(&web).unwrap().port_requests(), state.level()),
            (publish[..1].to_vec(), 9)
        );
        assert_eq!(left(&lab, &[request(8080, None)]), Ok(vec![]), "one that has ended has none open");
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
