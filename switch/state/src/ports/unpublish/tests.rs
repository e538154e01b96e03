use proptest::prelude::*;
use vswitch_proto::command::{Command, ContainerKind, LabSpec, PublishMode, Settings};

use super::*;
use crate::testing::{Lab, to};
use crate::{PUBLISHED_MAX, Rejected, State};

const ADDRESSES: [&str; 3] = ["0.0.0.0", "::", "192.0.2.1"];

fn container(publish: Vec<PortRequest>, ports: Vec<PublishedPort>) -> Container {
    let mut lab = Lab::new();
    let bridge = lab.named("bridge");
    let id = lab.run("web", vec![to(bridge)]).unwrap();
    let settings = Settings { publish, ..Settings::default() };
    let kind = ContainerKind::Lab(LabSpec { settings, ..LabSpec::default() });
    Container { kind, ports, ..lab.state.container(&id).unwrap().clone() }
}

/// The reference model, which compares every name with every request and every published port.
fn model(container: &Container, named: &[PortRequest]) -> Result<Unpublished, NotUnpublished> {
    let requests = container.port_requests();
    let all = || 0..requests.len();
    let request_of = |port: &PublishedPort| {
        all().filter(|at| matches_request(port, &requests[*at])).min_by_key(|at| specificity(&requests[*at]))
    };

    let mut gone = Vec::new();
    for named in named {
        let is_at = |at: usize, range: PortRange| {
            let is_published = container.ports.iter().any(|port| {
                request_of(port) == Some(at)
                    && is_in_range(port.host_port, range)
                    && named.host_ip.is_none_or(|ip| ip == port.host_ip)
            });
            let is_asked = requests[at]
                .host_ports
                .is_some_and(|asked| asked.first == asked.last && is_in_range(asked.first, range))
                && (named.host_ip.is_none() || one_address(named) == one_address(&requests[at]));
            is_published || is_asked
        };

        let number = named.container_port;
        let same = || all().filter(|at| requests[*at].protocol == named.protocol);
        let has_number = |at: &usize| requests[*at].container_port == number;
        let found: Vec<usize> = match named.host_ports {
            Some(range) => same().filter(|at| (number == 0 || has_number(at)) && is_at(*at, range)).collect(),
            None => same().filter(|at| has_number(at) || is_at(*at, PortRange::one(number))).collect(),
        };

        if named.host_ports.is_none()
            && found.iter().any(has_number)
            && let Some(other) = found.iter().find(|at| !has_number(at))
        {
            let host = requests[*other].host_ports.unwrap_or(PortRange::one(number));
            let container_port = requests[*other].container_port;
            return Err(NotUnpublished::Ambiguous { port: number, host, container_port });
        }
        if found.is_empty() {
            return Err(NotUnpublished::NotPublished {
                port: String::new(),
                container: container.name.clone(),
            });
        }
        gone.extend(found);
    }

    let ports = container.ports.iter().filter(|port| request_of(port).is_some_and(|at| !gone.contains(&at)));
    let left = all().filter(|at| !gone.contains(at)).map(|at| requests[at].clone());
    Ok(Unpublished { requests: left.collect(), ports: ports.cloned().collect() })
}

prop_compose! {
    fn any_request()(
        container_port in 0..4_u16,
        is_udp in prop::bool::weighted(0.2),
        is_cluster in prop::bool::weighted(0.2),
        address in prop::option::weighted(0.3, 0..ADDRESSES.len()),
        host in prop::option::of((1..5_u16, 0..4_u16)),
    ) -> PortRequest {
        PortRequest {
            container_port,
            protocol: if is_udp { Protocol::Udp } else { Protocol::Tcp },
            host_ip: address.map(|at| ADDRESSES[at].parse().unwrap()),
            host_ports: host.map(|(first, width)| PortRange { first, last: first + width.saturating_sub(1) }),
            mode: if is_cluster { PublishMode::Cluster } else { PublishMode::Host },
            nodes: Vec::new(),
        }
    }
}

prop_compose! {
    fn any_port()(request in any_request(), address in 0..ADDRESSES.len(), number in 1..6_u16) -> PublishedPort {
        request.published_at(ADDRESSES[address].parse().unwrap(), number)
    }
}

proptest! {
    #[test]
    fn the_same_ports_go_as_in_the_model(
        requests in prop::collection::vec(any_request(), 0..16),
        ports in prop::collection::vec(any_port(), 0..24),
        named in prop::collection::vec(any_request(), 1..12),
    ) {
        let container = container(requests, ports);
        for named in named.chunks(1).chain(named.chunks(3)) {
            let mut found = container.without_ports(named);
            if let Err(NotUnpublished::NotPublished { port, .. }) = &mut found {
                port.clear();
            }
            prop_assert_eq!(found, model(&container, named));
        }
    }
}

/// The model would need hours for this many ports.
#[test]
fn the_largest_range_is_unpublished() {
    let numbers = (20_000..).take(PUBLISHED_MAX / 2);
    let named = |container_port| PortRequest { container_port, ..PortRequest::default() };
    let request = |number| PortRequest { host_ports: Some(PortRange::one(number)), ..named(number) };
    let requests: Vec<PortRequest> = numbers.clone().map(request).collect();
    let ports = requests.iter().flat_map(|request| {
        ["0.0.0.0", "::"].map(|ip| request.published_at(ip.parse().unwrap(), request.container_port))
    });
    let container = container(requests.clone(), ports.collect());

    let left = container.without_ports(&numbers.skip(1).map(named).collect::<Vec<_>>());
    assert_eq!(
        left,
        Ok(Unpublished { requests: requests[..1].to_vec(), ports: container.ports[..2].to_vec() })
    );
}

#[test]
fn ports_are_named_by_either_end() {
    let request = |container_port, host: Option<u16>| PortRequest {
        container_port,
        host_ports: host.map(PortRange::one),
        ..PortRequest::default()
    };
    let published = |host_port, container_port| {
        request(container_port, None).published_at([0, 0, 0, 0].into(), host_port)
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
    assert_eq!((state.container(&web).unwrap().port_requests(), state.level()), (publish[..1].to_vec(), 9));
    assert_eq!(left(&lab, &[request(8080, None)]), Ok(vec![]), "one that has ended has none open");
}
