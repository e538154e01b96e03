//! Publishes the ports of containers whose IPv4 and IPv6 gateways are on different endpoints (`--gw-priority`, since Docker 28).
//!
//! Docker Engine asks both endpoints to publish all ports. It does not say which address family an endpoint is the gateway for,
//! and its hints differ between versions:
//!
//! | Docker | Call for the IPv4 gateway | Call for the IPv6 gateway |
//! | --- | --- | --- |
//! | 28 | `no_proxy_6to4` | `no_proxy_6to4` |
//! | 29 | `no_proxy_6to4`, if there is already an IPv6 gateway | no option |
//!
//! Docker 29 also leaves the ports of both families on an endpoint that remains the gateway for only one. An endpoint's families
//! are therefore inferred from the ports of the container's other endpoints, which are those in the same network namespace.
#![forbid(unsafe_code)]

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use vswitch_proto::command::{PortRange, PortRequest, PublishMode, PublishedPort};
use vswitch_proto::docker::Connectivity;
use vswitch_proto::id::ContainerId;
use vswitch_state::{Container, State};

/// The address families (IPv4, IPv6 or both) for which an endpoint publishes its container's ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Families {
    Both,
    Ipv4,
    Ipv6,
}

/// A Docker endpoint whose published ports are partly or fully taken over by another endpoint of the same container. The tuple
/// holds its ID, its previous ports, and the ports that it keeps.
pub type Taken = (ContainerId, Vec<PublishedPort>, Vec<PublishedPort>);

pub fn siblings<'a>(state: &'a State, endpoint: &Container) -> impl Iterator<Item = &'a Container> + use<'a> {
    let id = endpoint.id;
    let sandbox = endpoint.owner().and_then(|owner| owner.sandbox.clone());
    let is_it = move |other: &&Container| {
        let theirs = other.owner().and_then(|owner| owner.sandbox.as_ref());
        other.id != id && theirs.is_some() && theirs == sandbox.as_ref()
    };
    state.owned_endpoints().map(|(other, _)| other).filter(is_it)
}

impl Families {
    /// Returns the address families for an endpoint, given the ports that its container publishes on other endpoints.
    pub fn of(options: &Connectivity, elsewhere: &[PublishedPort]) -> Families {
        let has = |ipv6| elsewhere.iter().any(|port| port.host_ip.is_ipv6() == ipv6);
        match (has(false), has(true)) {
            (false, false) if options.is_ipv4_only => Families::Ipv4,
            (false, false) => Families::Both,
            (true, false) => Families::Ipv6,
            (false, true) => Families::Ipv4,
            // Another endpoint has ports of both families, but remains the gateway for only one.
            (true, true) if options.is_ipv4_only => Families::Ipv4,
            (true, true) => Families::Ipv6,
        }
    }

    fn has(self, address: &IpAddr) -> bool {
        match self {
            Families::Both => true,
            Families::Ipv4 => address.is_ipv4(),
            Families::Ipv6 => address.is_ipv6(),
        }
    }

    /// Restricts a port request to these address families. Returns `None` if the request is only for an excluded family.
    pub fn limit(self, request: PortRequest) -> Option<PortRequest> {
        let any = match self {
            Families::Both => None,
            Families::Ipv4 => Some(Ipv4Addr::UNSPECIFIED.into()),
            Families::Ipv6 => Some(Ipv6Addr::UNSPECIFIED.into()),
        };
        let host_ip = request.host_ip.or(any);
        host_ip.is_none_or(|ip| self.has(&ip)).then_some(PortRequest { host_ip, ..request })
    }

    /// Returns the `siblings` that must give up published ports when a new endpoint takes over these address families. Siblings
    /// are the other endpoints of the same container.
    pub fn taken_from(self, siblings: &[&Container]) -> Vec<Taken> {
        let is_left = |port: &&PublishedPort| port.mode == PublishMode::Cluster || !self.has(&port.host_ip);
        let taken = |sibling: &&Container| {
            let left: Vec<PublishedPort> = sibling.ports.iter().filter(is_left).cloned().collect();
            (left.len() < sibling.ports.len()).then(|| (sibling.id, sibling.ports.clone(), left))
        };
        siblings.iter().filter_map(taken).collect()
    }
}

/// Returns whether `ports` already fulfills `requests` exactly, as happens when Docker repeats a call. `has_ipv6` says whether
/// the host can publish ports on IPv6 addresses.
pub fn is_answered(requests: &[PortRequest], ports: &[PublishedPort], has_ipv6: bool) -> bool {
    let all = [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()];
    let all = if has_ipv6 { &all[..] } else { &all[..1] };
    let answers = |port: &PublishedPort, request: &PortRequest| {
        port.container() == request.container() && may_take(request, port)
    };
    let is_complete = |request: &PortRequest| {
        let addresses = request.host_ip.as_ref().map_or(all, std::slice::from_ref);
        addresses.iter().all(|ip| ports.iter().any(|port| port.host_ip == *ip && answers(port, request)))
    };
    requests.iter().all(is_complete)
        && ports.iter().all(|port| requests.iter().any(|request| answers(port, request)))
}

fn may_take(request: &PortRequest, port: &PublishedPort) -> bool {
    request.protocol == port.protocol
        && request.host_ip.map_or(port.host_ip.is_unspecified(), |ip| ip == port.host_ip)
        && request.host_ports.is_none_or(|range| (range.first..=range.last).contains(&port.host_port))
}

/// Returns the port requests with the host port numbers that they were assigned in `before`. Requests without an earlier
/// assignment are unchanged.
pub fn with_numbers(requests: &[PortRequest], before: &[PublishedPort]) -> Vec<PortRequest> {
    let mut used = Vec::new();
    let mut number = |request: &PortRequest| {
        let is_it = |port: &&PublishedPort| {
            port.container() == request.container()
                && request.host_ports.is_none_or(|range| (range.first..=range.last).contains(&port.host_port))
                && !used.contains(&(port.protocol, port.host_port))
        };
        let found = before.iter().find(is_it).map(|port| (port.protocol, port.host_port));
        used.extend(found);
        found.map_or(request.host_ports, |(_, port)| Some(PortRange::one(port)))
    };
    requests.iter().map(|request| PortRequest { host_ports: number(request), ..request.clone() }).collect()
}

/// Returns the published ports in `released` that `ports` has only for the other address family. For example, the result includes
/// `[::]:80` if `ports` has the same mapping only on `0.0.0.0:80`.
pub fn missing_family(ports: &[PublishedPort], released: &[PublishedPort]) -> Vec<PublishedPort> {
    let has =
        |ip: IpAddr, port: &PublishedPort| ports.contains(&PublishedPort { host_ip: ip, ..port.clone() });
    let is_missing = |port: &&PublishedPort| match port.host_ip {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => has(Ipv6Addr::UNSPECIFIED.into(), port),
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => has(Ipv4Addr::UNSPECIFIED.into(), port),
        _ => false,
    };
    released.iter().filter(is_missing).filter(|port| !ports.contains(port)).cloned().collect()
}

#[cfg(test)]
pub(super) mod tests {
    use std::slice::from_ref;

    use super::*;
    use vswitch_proto::command::Protocol;

    pub fn port(host_ip: &str, host_port: u16, container_port: u16) -> PublishedPort {
        PublishedPort {
            protocol: Protocol::Tcp,
            host_ip: host_ip.parse().unwrap(),
            host_port,
            container_port,
            mode: PublishMode::Host,
            nodes: Vec::new(),
        }
    }

    fn request(host_ip: Option<&str>, container_port: u16, host_ports: Option<(u16, u16)>) -> PortRequest {
        PortRequest {
            container_port,
            host_ip: host_ip.map(|ip| ip.parse().unwrap()),
            host_ports: host_ports.map(|(first, last)| PortRange { first, last }),
            ..PortRequest::default()
        }
    }

    #[test]
    fn an_endpoint_gets_the_families_that_no_other_one_is_the_gateway_of() {
        let (ipv4, ipv6) = (port("0.0.0.0", 8080, 80), port("::", 8080, 80));
        for (elsewhere, plain, labelled) in [
            (&[][..], Families::Both, Families::Ipv4),
            (from_ref(&ipv4), Families::Ipv6, Families::Ipv6),
            (from_ref(&ipv6), Families::Ipv4, Families::Ipv4),
            (&[ipv4.clone(), ipv6.clone()], Families::Ipv6, Families::Ipv4),
        ] {
            let of =
                |is_ipv4_only| Families::of(&Connectivity { ports: Vec::new(), is_ipv4_only }, elsewhere);
            assert_eq!((of(false), of(true)), (plain, labelled), "{elsewhere:?}");
        }
    }

    #[test]
    fn requests_are_limited_to_a_family() {
        let limited = |families: Families| {
            let requests = [None, Some("::"), Some("192.0.2.1")].map(|ip| request(ip, 80, None));
            let left = requests.into_iter().filter_map(|request| families.limit(request));
            left.map(|request| request.host_ip.map(|ip| ip.to_string())).collect::<Vec<_>>()
        };
        assert_eq!(limited(Families::Both), [None, Some("::".into()), Some("192.0.2.1".into())]);
        assert_eq!(limited(Families::Ipv4), [Some("0.0.0.0".into()), Some("192.0.2.1".into())]);
        assert_eq!(limited(Families::Ipv6), [Some("::".into()), Some("::".into())]);
    }

    #[test]
    fn a_repeated_call_is_recognised() {
        let any = request(None, 80, None);
        let range = request(None, 80, Some((8000, 8010)));
        let one = request(Some("192.0.2.1"), 80, Some((8000, 8010)));
        let both = [port("0.0.0.0", 8001, 80), port("::", 8001, 80)];
        let is_answered =
            |requests: &[PortRequest], ports: &[PublishedPort]| is_answered(requests, ports, true);
        assert!(is_answered(&[], &[]) && !is_answered(&[], &both) && !is_answered(from_ref(&any), &[]));
        assert!(is_answered(from_ref(&any), &both) && is_answered(from_ref(&range), &both));
        assert!(!is_answered(from_ref(&one), &both) && is_answered(&[one], &[port("192.0.2.1", 8000, 80)]));
        assert!(!is_answered(&[range], &[port("0.0.0.0", 9000, 80), port("::", 9000, 80)]));
        assert!(!is_answered(from_ref(&any), &[port("0.0.0.0", 8001, 81), port("::", 8001, 81)]));
        // The IPv6 port is missing, which matters only if the host has IPv6.
        assert!(!is_answered(from_ref(&any), &both[..1]));
        assert!(super::is_answered(from_ref(&any), &both[..1], false));
    }

    #[test]
    fn numbers_that_the_host_chose_are_kept() {
        let before = [port("0.0.0.0", 32768, 80), port("0.0.0.0", 32769, 80), port("0.0.0.0", 32770, 81)];
        let requests = [(80, None), (80, None), (81, Some((9000, 9010))), (82, None)];
        let kept = with_numbers(&requests.map(|(port, range)| request(None, port, range)), &before);
        let numbers: Vec<_> =
            kept.iter().map(|request| request.host_ports.map(|range| range.first)).collect();
        assert_eq!(numbers, [Some(32768), Some(32769), Some(9000), None]);
    }

    #[test]
    fn the_remaining_gateway_gets_the_ports_of_the_other_family() {
        let released = [port("::", 8080, 80), port("::", 8081, 81), port("2001:db8::1", 8082, 82)];
        let left = [port("0.0.0.0", 8080, 80), port("0.0.0.0", 9999, 81)];
        assert_eq!(missing_family(&left, &released), released[..1]);
        assert_eq!(missing_family(&[], &released), []);
    }
}
