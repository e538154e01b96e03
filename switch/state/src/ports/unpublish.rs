//! Finds the port requests that the arguments of `port rm` refer to.

use std::collections::BTreeSet;
use std::net::IpAddr;

use vswitch_proto::command::{PortRange, PortRequest, Protocol, PublishedPort};
use vswitch_proto::id::Name;

use super::PortIndex;
use crate::Container;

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

/// Returns the index of the most specific request that matches each published port. The first one wins a tie.
fn request_of_each(ports: &[PublishedPort], requests: &[PortRequest]) -> Vec<Option<usize>> {
    let numbered = || requests.iter().zip(0..);
    let fixed: PortIndex<usize> =
        numbered().filter_map(|(request, at)| Some((request.host_key()?, at))).collect();
    let flexible = numbered().filter(|(request, _)| request.host_key().is_none());
    let flexible: PortIndex<usize> =
        flexible.map(|(request, at)| ((request.protocol, request.container_port), at)).collect();

    let request_of = |port: &PublishedPort| {
        let candidates = fixed.get(port.host_key()).chain(flexible.get((port.protocol, port.container_port)));
        let matching = candidates.copied().filter(|at| matches_request(port, &requests[*at]));
        matching.min_by_key(|at| specificity(&requests[*at]))
    };
    ports.iter().map(request_of).collect()
}

/// A host port by which a request can be named.
struct HostPort {
    /// Index of the request.
    request: usize,
    /// The address at which the port is published, or `None` for the port that the request asks for.
    published_at: Option<IpAddr>,
}

/// A container's port requests, indexed by the ports at both ends.
struct Mappings<'a> {
    container: &'a Name,
    requests: &'a [PortRequest],
    by_container_port: PortIndex<usize>,
    by_host_port: PortIndex<HostPort>,
}

impl<'a> Mappings<'a> {
    /// `origins` has the index of the request for each of the container's published ports.
    fn new(container: &'a Container, requests: &'a [PortRequest], origins: &[Option<usize>]) -> Mappings<'a> {
        let numbered = || requests.iter().zip(0..);
        let asked = numbered().filter_map(|(request, at)| {
            Some((request.host_key()?, HostPort { request: at, published_at: None }))
        });
        let published = container.ports.iter().zip(origins).filter_map(|(port, origin)| {
            Some((port.host_key(), HostPort { request: (*origin)?, published_at: Some(port.host_ip) }))
        });

        Mappings {
            container: &container.name,
            requests,
            by_container_port: numbered()
                .map(|(request, at)| ((request.protocol, request.container_port), at))
                .collect(),
            by_host_port: asked.chain(published).collect(),
        }
    }

    fn with_container_port(&self, protocol: Protocol, number: u16) -> BTreeSet<usize> {
        self.by_container_port.get((protocol, number)).copied().collect()
    }

    /// Returns the requests that have or ask for a host port in `range`, at the host address of `named` if that has one.
    fn with_host_port(&self, named: &PortRequest, range: PortRange) -> BTreeSet<usize> {
        let is_at_address = |port: &&HostPort| match (named.host_ip, port.published_at) {
            (None, _) => true,
            (Some(wanted), Some(address)) => wanted == address,
            (Some(_), None) => one_address(named) == one_address(&self.requests[port.request]),
        };
        self.by_host_port
            .range(named.protocol, range)
            .filter(is_at_address)
            .map(|port| port.request)
            .collect()
    }

    /// Returns the requests that have a number as their container port, or else as their host port.
    fn with_either_port(&self, named: &PortRequest) -> Result<BTreeSet<usize>, NotUnpublished> {
        let number = named.container_port;
        let of_container = self.with_container_port(named.protocol, number);
        let of_host = self.with_host_port(named, PortRange::one(number));
        if of_container.is_empty() {
            return Ok(of_host);
        }

        let Some(other) = of_host.iter().find(|at| !of_container.contains(at)) else {
            return Ok(of_container);
        };
        let other = &self.requests[*other];
        let host = other.host_ports.unwrap_or(PortRange::one(number));
        Err(NotUnpublished::Ambiguous { port: number, host, container_port: other.container_port })
    }

    /// Returns the indexes of the requests that `named` refers to.
    fn find(&self, named: &PortRequest) -> Result<BTreeSet<usize>, NotUnpublished> {
        let number = named.container_port;
        let found = match named.host_ports {
            Some(range) => {
                let mut found = self.with_host_port(named, range);
                found.retain(|at| number == 0 || self.requests[*at].container_port == number);
                found
            }
            None => self.with_either_port(named)?,
        };

        if found.is_empty() {
            let port = match named.host_ports {
                Some(host) if number == 0 => format!("{host}/{}", named.protocol),
                Some(host) => format!("{host}:{}", named.container()),
                None => named.container().to_string(),
            };
            return Err(NotUnpublished::NotPublished { port, container: self.container.clone() });
        }
        Ok(found)
    }
}

impl Container {
    /// Returns the container's port requests and published ports, without the ports in `named`. If an entry of `named` has only
    /// one port number, that number is compared with the container ports first, and then with the host ports. Container port 0
    /// matches any container port.
    pub fn without_ports(&self, named: &[PortRequest]) -> Result<Unpublished, NotUnpublished> {
        let requests = self.port_requests();
        let origins = request_of_each(&self.ports, &requests);
        let mappings = Mappings::new(self, &requests, &origins);

        let mut gone = BTreeSet::new();
        for named in named {
            gone.extend(mappings.find(named)?);
        }

        let ports =
            self.ports.iter().zip(origins).filter(|(_, origin)| origin.is_some_and(|at| !gone.contains(&at)));
        let left = requests.into_iter().enumerate().filter(|(at, _)| !gone.contains(at));
        Ok(Unpublished {
            requests: left.map(|(_, request)| request).collect(),
            ports: ports.map(|(port, _)| port.clone()).collect(),
        })
    }
}

#[cfg(test)]
mod tests;
