//! A container's published and exposed ports, in the formats of Docker's API.
#![forbid(unsafe_code)]
#![deny(clippy::disallowed_methods)]

use std::collections::{BTreeMap, BTreeSet};

use vswitch_proto::api::{Empty, ListedPort, PortBinding, PortMap};
use vswitch_proto::command::{Attachment, ContainerPort, Driver, PortRequest, PublishedPort, Settings};

use vswitch_state::{Container, Phase, State, View};

/// Returns the port bindings that were requested for a container.
pub fn requested(publish: &[PortRequest]) -> BTreeMap<String, Vec<PortBinding>> {
    let mut bindings: BTreeMap<String, Vec<PortBinding>> = BTreeMap::new();
    for request in publish {
        let binding = PortBinding {
            host_ip: request.host_ip.map(|ip| ip.to_string()).unwrap_or_default(),
            host_port: request.host_ports.map(|range| range.to_string()).unwrap_or_default(),
            nodes: request.nodes.clone(),
        };
        bindings.entry(request.container().to_string()).or_default().push(binding);
    }
    bindings
}

/// Returns a container's exposed ports, which include its published ports.
pub fn exposed(settings: &Settings) -> BTreeMap<String, Empty> {
    exposed_ports(settings).into_iter().map(|port| (port.to_string(), Empty {})).collect()
}

fn exposed_ports(settings: &Settings) -> BTreeSet<ContainerPort> {
    settings.publish.iter().map(PortRequest::container).chain(settings.expose.iter().copied()).collect()
}

/// Maps each port of a running container to the host ports that it is published on.
fn present(view: View<'_>, container: &Container) -> BTreeMap<ContainerPort, Vec<PublishedPort>> {
    let mut ports: BTreeMap<ContainerPort, Vec<PublishedPort>> = BTreeMap::new();
    let has_interface =
        |network| view.network(network).is_some_and(|n| matches!(n.driver, Driver::Bridge | Driver::Overlay));
    // A container that shares the network of the host or of another container has no ports of its own.
    if container.phase != Phase::Running
        || !attachments(view.local, container).any(|(_, attachment)| has_interface(&attachment.network))
    {
        return ports;
    }

    if let Some(spec) = container.lab() {
        ports.extend(exposed_ports(&spec.settings).into_iter().map(|port| (port, Vec::new())));
    }

    let others = view.local.endpoints_of_workload(container).filter(|other| other.id != container.id);
    let others = others.chain(view.local.engine_records(container));
    for port in std::iter::once(container).chain(others).flat_map(|record| &record.ports) {
        ports.entry(port.container()).or_default().push(port.clone());
    }

    ports.values_mut().for_each(|published| published.sort_unstable());
    ports
}

/// Returns a container's ports in the format of `inspect`.
pub fn map(view: View<'_>, container: &Container) -> PortMap {
    let binding = |port: &PublishedPort| PortBinding {
        host_ip: port.host_ip.to_string(),
        host_port: port.host_port.to_string(),
        nodes: port.nodes.clone(),
    };
    let bindings = |published: Vec<PublishedPort>| {
        Some(published.iter().map(binding).collect::<Vec<_>>()).filter(|bindings| !bindings.is_empty())
    };
    present(view, container).into_iter().map(|(port, bound)| (port.to_string(), bindings(bound))).collect()
}

/// Returns a container's ports in the format of a container listing.
pub fn listed(view: View<'_>, container: &Container) -> Vec<ListedPort> {
    let mut listed = Vec::new();
    for (ContainerPort { port, protocol }, published) in present(view, container) {
        let exposed =
            ListedPort { private_port: port, protocol: protocol.to_string(), ..ListedPort::default() };
        listed.extend(published.iter().map(|binding| ListedPort {
            ip: Some(binding.host_ip.to_string()),
            public_port: Some(binding.host_port),
            ..exposed.clone()
        }));
        if published.is_empty() {
            listed.push(exposed);
        }
    }
    listed
}

/// Returns a container's network attachments, each with the record that holds it. An external runtime's container has one record
/// per attachment, and a lab node also has those of its engine.
pub fn attachments<'a>(
    state: &'a State,
    container: &'a Container,
) -> impl Iterator<Item = (&'a Container, &'a Attachment)> {
    let is_known = container.owner().is_some_and(|owner| owner.workload.is_some());
    let alone = (!is_known).then_some(container);
    let records = state.engine_records(container).chain(alone).chain(state.endpoints_of_workload(container));
    records.flat_map(|record| record.attachments.iter().map(move |attachment| (record, attachment)))
}

#[cfg(test)]
mod tests {
    use vswitch_proto::command::{
        Command, ContainerKind, LabSpec, PortRange, PortRequest, Protocol, PublishMode,
    };
    use vswitch_state::testing::{Lab, to};

    use super::*;

    #[test]
    fn ports_have_dockers_shapes() {
        let mut lab = Lab::new();
        let bridge = lab.named("bridge");
        let request = PortRequest {
            container_port: 80,
            host_ports: Some(PortRange { first: 8000, last: 8010 }),
            ..PortRequest::default()
        };
        let expose = vec![ContainerPort { port: 53, protocol: Protocol::Udp }];
        let settings = Settings { publish: vec![request], expose, ..Settings::default() };
        let spec = LabSpec { settings: settings.clone(), ..LabSpec::default() };
        let web = lab.container("web", ContainerKind::Lab(spec), vec![to(bridge)]).unwrap();
        let json = |lab: &Lab| {
            let container = lab.state.container(&web).unwrap();
            let view = View::alone(&lab.state);
            (
                serde_json::to_string(&map(view, container)).unwrap(),
                serde_json::to_string(&listed(view, container)).unwrap(),
            )
        };
        assert_eq!(json(&lab), ("{}".into(), "[]".into()), "it does not run");
        lab.start(web).unwrap();
        let port = |ip: &str| PublishedPort {
            protocol: Protocol::Tcp,
            host_ip: ip.parse().unwrap(),
            host_port: 8001,
            container_port: 80,
            mode: PublishMode::Host,
            nodes: Vec::new(),
        };
        lab.apply(Command::Publish { container: web, ports: vec![port("::"), port("0.0.0.0")] }).unwrap();
        let (map, listed) = json(&lab);
        assert_eq!(
            map,
            r#"{"53/udp":null,"80/tcp":[{"HostIp":"0.0.0.0","HostPort":"8001"},{"HostIp":"::","HostPort":"8001"}]}"#
        );
        assert_eq!(
            listed,
            r#"[{"PrivatePort":53,"Type":"udp"},{"IP":"0.0.0.0","PrivatePort":80,"PublicPort":8001,"Type":"tcp"},{"IP":"::","PrivatePort":80,"PublicPort":8001,"Type":"tcp"}]"#
        );
        assert_eq!(serde_json::to_string(&exposed(&settings)).unwrap(), r#"{"53/udp":{},"80/tcp":{}}"#);
        let requested = serde_json::to_string(&requested(&settings.publish)).unwrap();
        assert_eq!(requested, r#"{"80/tcp":[{"HostIp":"","HostPort":"8000-8010"}]}"#);
    }
}
