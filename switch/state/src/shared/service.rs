//! Services: cluster-wide published ports of containers in overlay networks.
//!
//! Every node listens on these ports and forwards connections to the container over VXLAN. Containers share a port if they
//! publish it for the same container port, in the same network, and have an alias in common. Each connection then goes to one of
//! them.

use std::sync::Arc;

use vswitch_proto::command::{PublishMode, PublishedPort};
use vswitch_proto::id::{EndpointId, NodeId, PortId};

use super::super::{PUBLISHED_MAX, PortIndex};
use super::{Lease, Rejected, Shared, SharedApplied};

/// The cluster-wide published ports of one container, stored in its address lease.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Service {
    /// Number that identifies the service across the cluster. It is never reused.
    pub number: u32,
    pub ports: Vec<PublishedPort>,
}

vswitch_proto::record!(unleveled Service { number, ports });

impl Service {
    /// Returns the switch port that represents the container on all other nodes.
    pub fn port(&self) -> PortId {
        PortId::of_remote(self.number)
    }
}

impl Shared {
    /// Returns the leases that have cluster-wide published ports, sorted by ID.
    pub fn services(&self) -> impl Iterator<Item = (&Lease, &Service)> {
        let leases = self.serving.iter().filter_map(|endpoint| self.lease(endpoint));
        leases.filter_map(|lease| Some((lease, lease.service.as_ref()?)))
    }

    /// Replaces the cluster-wide published ports of a lease.
    pub(super) fn publish(
        &mut self,
        from: NodeId,
        endpoint: &EndpointId,
        ports: &[PublishedPort],
    ) -> Result<SharedApplied, Rejected> {
        let lease = self.lease_of(from, endpoint)?;
        if ports.len() > PUBLISHED_MAX {
            return Err(Rejected::TooManyPorts(lease.container_name.clone()));
        }

        let numbered = ports.iter().enumerate();
        let wanted: PortIndex<usize> = numbered.map(|(at, port)| (port.host_key(), at)).collect();
        for (other, service) in self.services().filter(|(other, _)| other.endpoint != *endpoint) {
            let taken = service.ports.iter().flat_map(|port| {
                let conflicts = move |at: &&usize| {
                    port.overlaps(&ports[**at]) && !serve_together(lease, other, port, &ports[**at])
                };
                wanted.get(port.host_key()).filter(conflicts)
            });
            if let Some(first) = taken.min() {
                return Err(Rejected::PortPublished {
                    port: ports[*first].host_port,
                    holder: self.holder(other),
                });
            }
        }

        let number = match &lease.service {
            Some(service) => service.number,
            None if self.next_service >= PortId::FIRST_REMOTE => return Err(Rejected::PortsExhausted),
            None => self.next_service,
        };
        let service = if ports.is_empty() { None } else { Some(Service { number, ports: ports.to_vec() }) };
        let lease = Arc::new(Lease { service, ..lease.clone() });

        if lease.service.is_some() {
            self.next_service = self.next_service.max(number + 1);
        }
        self.take_back(endpoint);
        self.put_back(lease);
        Ok(SharedApplied::Published { endpoint: *endpoint })
    }
}

/// Whether two containers may share a cluster-wide published port, because either one can serve its connections.
fn serve_together(one: &Lease, other: &Lease, port: &PublishedPort, wanted: &PublishedPort) -> bool {
    one.network == other.network
        && port.container_port == wanted.container_port
        && [port.mode, wanted.mode] == [PublishMode::Cluster; 2]
        && one.aliases.iter().any(|alias| other.aliases.contains(alias))
}

#[cfg(test)]
mod tests {
    use vswitch_proto::command::{Attachment, Protocol, SharedChange};

    use super::super::testing::{Fleet, into};
    use super::*;

    fn port(host_port: u16, container_port: u16) -> PublishedPort {
        PublishedPort {
            protocol: Protocol::Tcp,
            host_ip: [0, 0, 0, 0].into(),
            host_port,
            container_port,
            mode: PublishMode::Cluster,
            nodes: Vec::new(),
        }
    }

    #[test]
    fn a_port_of_all_nodes_belongs_to_those_who_serve_it_together() {
        let (one, two) = (NodeId(1), NodeId(2));
        let mut fleet = Fleet::new(2);
        let blue = fleet.create("blue", |_| ()).unwrap();
        let front = || Attachment { aliases: vec!["front".parse().unwrap()], ..into(blue) };
        let (web, _) = fleet.reserve(one, "web", front()).unwrap();
        let (twin, _) = fleet.reserve(two, "twin", front()).unwrap();
        let (other, _) = fleet.reserve(two, "other", into(blue)).unwrap();
        let publish = |endpoint, ports: &[PublishedPort]| {
            let ports = ports.to_vec();
            SharedChange::Publish { endpoint, ports }
        };
        fleet.apply(one, publish(web, &[port(80, 8080)])).unwrap();
        fleet.apply(two, publish(twin, &[port(80, 8080)])).unwrap();
        for refused in [publish(other, &[port(80, 8080)]), publish(twin, &[port(80, 8081)])] {
            let refused = fleet.apply(two, refused).unwrap_err().to_string();
            assert!(refused.starts_with("port 80 is published by container "), "{refused}");
            assert!(refused.contains(" on node host"), "{refused}");
        }
        assert!(matches!(fleet.apply(two, publish(web, &[])), Err(Rejected::LeaseOfAnother(_))));

        fleet.apply(one, publish(web, &[port(80, 8080), port(81, 8081), port(82, 8082)])).unwrap();
        let refused = fleet.apply(two, publish(twin, &[port(80, 8080), port(82, 1), port(81, 1)]));
        assert!(
            matches!(refused, Err(Rejected::PortPublished { port: 82, .. })),
            "the first in the request is named"
        );

        let numbers = |fleet: &Fleet| {
            let mut numbers: Vec<u32> = fleet.shared.services().map(|(_, service)| service.number).collect();
            numbers.sort_unstable();
            numbers
        };
        assert_eq!(numbers(&fleet), [0, 1]);
        let read = Shared::from_bytes(&fleet.shared.to_bytes()).unwrap();
        assert_eq!(read, fleet.shared);
        fleet.apply(one, publish(web, &[])).unwrap();
        fleet.release(two, twin).unwrap();
        fleet.apply(two, publish(other, &[port(80, 1)])).unwrap();
        assert_eq!(numbers(&fleet), [2], "numbers are not used again");
    }
}
