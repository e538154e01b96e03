//! Publishes the ports of Docker's containers.
//!
//! Docker Engine picks the endpoint that carries a container's default route, and asks that endpoint to publish the ports. When
//! its choice changes, it revokes the ports from the old endpoint before it assigns them to the new one. Since Docker 28, a
//! container may use one endpoint for IPv4 and another for IPv6; see [`families`](super::families).

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use vswitch_proto::api::{Error, ErrorKind};
use vswitch_proto::command::{OwnedChange, PortRange, PortRequest, Protocol, PublishMode, PublishedPort};
use vswitch_proto::docker::{self, Answer, Connectivity, OperInfo, PortBinding};
use vswitch_proto::id::{ContainerId, PortId, RequestId};

use super::endpoint::{endpoint_in, unknown_endpoint};
use super::families::{Families, is_answered, missing_family, siblings, with_numbers};
use super::liveness::has_exited;
use super::{Docker, container_of, invalid};
use crate::control::Control;
use crate::control::change::{Change, in_turn};
use crate::control::commit::{commit, record};
use crate::control::order::Subject;
use crate::endpoints::owned::reclaim;
use crate::host::ports::{Publisher, has_ipv6, reserve};
use crate::shared::published::Reserved;
use crate::shared::{blocking, random_request_id};
use vswitch_datapath::frame::headers::{PROTOCOL_TCP, PROTOCOL_UDP};
use vswitch_state::{Container, PortIndex, Uplink, of_cluster};

/// Maximum time to wait for the kernel to destroy the interface of an exited container.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum time that datagrams wait for Docker Engine to publish their port on a new endpoint, which it may not choose at all.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(10);

/// The programs that bind the published ports of Docker's bridges.
const DOCKER_PROGRAMS: [&str; 3] = ["docker-proxy", "dockerd", "rootlesskit"];

const BRIDGE_ADVICE: &str = "if this container is also on a Docker bridge without IPv6, Docker publishes its ports on both \
    networks, so enable IPv6 on that bridge and recreate the container";

/// Keeps a joining container's published UDP ports from sending through a random host port. Docker Engine moves the default route of a
/// running container before it publishes the ports.
pub(super) async fn expect_ports(control: &Control, port: PortId, options: &Connectivity) {
    let udp = options.ports.iter().filter(|binding| binding.proto == PROTOCOL_UDP);
    let udp_ports: BTreeSet<u16> = udp.map(|binding| binding.port).collect();
    if udp_ports.is_empty() {
        return;
    }

    // An unresponsive worker is reported on its next use.
    let until = Instant::now() + PUBLISH_TIMEOUT;
    _ = control
        .daemon
        .blocking(move |daemon| daemon.dataplane.expect_publication(port, udp_ports, until))
        .await;
}

pub async fn publish(control: &Control, request: docker::ProgramConnectivity) -> Result<Answer, Error> {
    let endpoint = container_of(&request.endpoint);
    in_turn(Change::new(control), Some(Subject::Container(endpoint)), move |turn| async move {
        let found = endpoint_in(&turn.control, &request.network, &request.endpoint)?;
        found.ok_or_else(|| unknown_endpoint(&request.endpoint))?;
        replace_ports(&turn.control, endpoint, &request.options, turn.id).await?;
        Ok(Answer::NOTHING)
    })
    .await
}

/// Releases the published ports of an endpoint. A missing endpoint is not an error.
pub async fn revoke(control: &Control, request: docker::Endpoint) -> Result<Answer, Error> {
    let endpoint = container_of(&request.endpoint);
    in_turn(Change::new(control), Some(Subject::Container(endpoint)), move |turn| async move {
        let control = &turn.control;
        if endpoint_in(control, &request.network, &request.endpoint)?.is_some() {
            let before = control.state();
            release(control, endpoint).await?;
            if let Some(released) = before.container(&endpoint) {
                hand_back(control, released).await;
            }
        }
        Ok(Answer::NOTHING)
    })
    .await
}

/// Returns an endpoint's published ports, in the format in which Docker Engine requests them.
pub fn operational_info(docker: &Docker, request: &docker::Endpoint) -> Result<Answer, Error> {
    endpoint_in(&docker.control, &request.network, &request.endpoint)?;
    let state = docker.control.state();
    let ports =
        state.container(&container_of(&request.endpoint)).map(|endpoint| endpoint.ports.iter().map(binding));
    let ports = ports.into_iter().flatten().collect();
    Ok(Answer::OperInfo(OperInfo { value: Connectivity { ports, is_ipv4_only: false } }))
}

/// Publishes the requested ports on an endpoint, and releases its other ports.
async fn replace_ports(
    control: &Control,
    endpoint: ContainerId,
    options: &Connectivity,
    id: RequestId,
) -> Result<(), Error> {
    let state = control.state();
    let Some(held) = state.container(&endpoint) else { return Ok(()) };

    let seen = control.snapshot();
    let network = held.attachments.first().and_then(|attachment| seen.view().network(&attachment.network));
    // Do not refuse the ports: Docker joins networks in random order, and may be about to move them to another network.
    if let Some(lan) = network.filter(|network| network.uplink() == Uplink::Lan && !options.ports.is_empty())
    {
        tracing::info!(network = %lan.name, "ports are not published while a container's default route uses the LAN");
        return Ok(());
    }

    let siblings: Vec<&Container> = siblings(&state, held).collect();
    let elsewhere: Vec<PublishedPort> = siblings.iter().flat_map(|sibling| host_ports(sibling)).collect();
    let families = Families::of(options, &elsewhere);
    let default_address = held.docker_network().and_then(|id| control.daemon.docker_host.port_address(id));
    let bindings =
        options.ports.iter().map(|port| PortBinding { host_ip: port.host_ip.or(default_address), ..*port });
    let requests = bindings.map(|binding| request(&binding)).collect::<Result<Vec<_>, _>>()?;
    let requests: Vec<_> = requests.into_iter().filter_map(|request| families.limit(request)).collect();

    let has_ipv6 = blocking(has_ipv6).await;
    let is_dual_stack = network.is_some_and(|network| network.pool(true).is_some());
    if is_answered(&requests, &host_ports(held), has_ipv6) {
        // Docker 29 repeats the call when a bridge takes over the IPv4 gateway. The bridge then fails to bind the same host ports.
        let has_fixed_port = requests.iter().any(|request| request.host_ports.is_some());
        if is_dual_stack && has_fixed_port && siblings.is_empty() && families == Families::Both {
            tracing::warn!(container = %held.name, "Docker asked twice to publish a container's ports: {BRIDGE_ADVICE}");
        }
        return Ok(());
    }

    release(control, endpoint).await?;
    if requests.is_empty() {
        return Ok(());
    }

    let taken = families.taken_from(&siblings);
    for (sibling, _, left) in &taken {
        let ports = left.clone();
        commit(control, random_request_id(), OwnedChange::Publish { endpoint: *sibling, ports }, None)
            .await?;
    }

    let before = [elsewhere, host_ports(held)].concat();
    let done = match reserve_for(control, held, &requests, &before).await {
        Ok(reserved) => {
            let undo = OwnedChange::Publish { endpoint, ports: of_cluster(&held.ports) };
            let publish = OwnedChange::Publish {
                endpoint,
                ports: [of_cluster(&held.ports), reserved.ports()].concat(),
            };
            commit(control, id, publish, Some(undo.into())).await.map(|_| ())
        }
        Err(refusal) if is_dual_stack => Err(explain_bridge_conflict(refusal)),
        Err(refusal) => Err(refusal),
    };

    if done.is_err() {
        for (endpoint, ports, _) in taken {
            record(control, OwnedChange::Publish { endpoint, ports }).await;
        }
    }
    done
}

/// Adds the likely cause to the error for a port that Docker itself has bound. If a container's IPv4 gateway is on a bridge and its IPv6
/// gateway is on a vswitch network, Docker asks both drivers to publish its ports. That call looks like the one for both families.
fn explain_bridge_conflict(refusal: Error) -> Error {
    let Some((conflict, _)) = refusal.message.split_once(": ") else { return refusal };
    if !DOCKER_PROGRAMS.iter().any(|program| conflict.ends_with(&format!("({program})"))) {
        return refusal;
    }

    let message = format!("{conflict}: {BRIDGE_ADVICE}; otherwise, choose another port");
    Error { message, ..refusal }
}

/// Returns the ports that Docker has asked an endpoint to publish. Docker's calls leave the cluster-wide ports unchanged.
fn host_ports(endpoint: &Container) -> Vec<PublishedPort> {
    endpoint.ports.iter().filter(|port| port.mode == PublishMode::Host).cloned().collect()
}

/// Releases the [`host_ports`] of an endpoint. Call this before binding new ports, since the same port may be requested again
/// and only one socket can bind it.
async fn release(control: &Control, endpoint: ContainerId) -> Result<(), Error> {
    let state = control.state();
    let Some(held) = state.container(&endpoint).filter(|held| !host_ports(held).is_empty()) else {
        return Ok(());
    };
    let release = OwnedChange::Publish { endpoint, ports: of_cluster(&held.ports) };
    commit(control, random_request_id(), release, None).await.map(|_| ())
}

/// Moves the published ports that the endpoint `released` has given up to another endpoint of the same container. A port is moved
/// only if the other endpoint already publishes it for the other IP version.
async fn hand_back(control: &Control, released: &Container) {
    let state = control.state();
    for sibling in siblings(&state, released) {
        let missing = missing_family(&sibling.ports, &released.ports);
        if !missing.is_empty() {
            let ports = [sibling.ports.clone(), missing].concat();
            record(control, OwnedChange::Publish { endpoint: sibling.id, ports }).await;
        }
    }
}

/// Binds the host ports that an endpoint will publish. The port numbers of its previously published ports (`before`) are tried
/// first, so that automatically chosen numbers stay the same.
async fn reserve_for(
    control: &Control,
    held: &Container,
    requests: &[PortRequest],
    before: &[PublishedPort],
) -> Result<Reserved, Error> {
    let publisher = || Publisher { container: held.id, name: held.name.clone(), runtime: None };
    let same = with_numbers(requests, before);
    if same != requests
        && let Ok(reserved) = reserve(&control.daemon, publisher(), same).await
    {
        return Ok(reserved);
    }

    let reserve = || reserve(&control.daemon, publisher(), requests.to_vec());
    match reserve().await {
        Err(refusal) if refusal.kind == ErrorKind::Conflict => {
            let ended = exited_publishers(control, &held.id, requests).await;
            if ended.is_empty() {
                return Err(refusal);
            }
            reclaim(control, ended).await?;
            reserve().await
        }
        reserved => reserved,
    }
}

fn request(binding: &PortBinding) -> Result<PortRequest, Error> {
    let PortBinding { proto, port, host_ip, host_port, host_port_end } = *binding;
    let protocol = match proto {
        PROTOCOL_TCP => Protocol::Tcp,
        PROTOCOL_UDP => Protocol::Udp,
        // The only other protocol that Docker currently sends is SCTP.
        _ => {
            return Err(invalid(format!(
                "cannot publish port {port}: vswitch publishes TCP and UDP ports only"
            )));
        }
    };

    let last = host_port_end.max(host_port);
    Ok(PortRequest {
        container_port: port,
        protocol,
        host_ip,
        host_ports: (host_port != 0).then_some(PortRange { first: host_port, last }),
        mode: PublishMode::Host,
        nodes: Vec::new(),
    })
}

fn binding(port: &PublishedPort) -> PortBinding {
    PortBinding {
        proto: match port.protocol {
            Protocol::Tcp => PROTOCOL_TCP,
            Protocol::Udp => PROTOCOL_UDP,
        },
        port: port.container_port,
        host_ip: Some(port.host_ip),
        host_port: port.host_port,
        host_port_end: port.host_port,
    }
}

/// Returns the endpoints of exited containers that still occupy any of the requested ports. Such endpoints remain if the exit was
/// never reported, because Docker Engine crashed or this daemon was down.
pub(super) async fn exited_publishers(
    control: &Control,
    endpoint: &ContainerId,
    requests: &[PortRequest],
) -> Vec<ContainerId> {
    let state = control.state();
    let conflicts = |publisher: &Container| {
        let ports = PortIndex::of(&publisher.ports);
        requests.iter().any(|request| overlaps_any(request, &ports))
    };
    let publishers = state.owned_endpoints().filter(|(other, _)| other.id != *endpoint);
    let until = Instant::now() + EXIT_TIMEOUT;
    let mut ended = Vec::new();
    for (publisher, owner) in
        publishers.filter(|(publisher, _)| !publisher.ports.is_empty() && conflicts(publisher))
    {
        if owner.sandbox.is_none() || has_exited(control, publisher, until).await {
            ended.push(publisher.id);
        }
    }
    ended
}

/// Returns whether one of the published ports may conflict with a request.
fn overlaps_any(request: &PortRequest, ports: &PortIndex<&PublishedPort>) -> bool {
    let is_same_address = |port: &&PublishedPort| {
        request
            .host_ip
            .is_none_or(|ip| ip == port.host_ip || ip.is_unspecified() || port.host_ip.is_unspecified())
    };
    request.host_ports.is_some_and(|range| ports.range(request.protocol, range).any(is_same_address))
}

#[cfg(test)]
mod tests {
    use super::super::families::tests::port;
    use super::*;

    #[test]
    fn a_binding_becomes_a_request() {
        let binding = |host_ip: &str, host_port, host_port_end| PortBinding {
            proto: 6,
            port: 80,
            host_ip: host_ip.parse().ok(),
            host_port,
            host_port_end,
        };
        for (binding, host_ip, ports) in [
            (binding("", 0, 0), None, None),
            (binding("", 8080, 8080), None, Some((8080, 8080))),
            (binding("", 8080, 0), None, Some((8080, 8080))),
            (binding("127.0.0.1", 8100, 8110), Some("127.0.0.1"), Some((8100, 8110))),
            (binding("::1", 8080, 8080), Some("::1"), Some((8080, 8080))),
        ] {
            let request = request(&binding).unwrap();
            assert_eq!((request.container_port, request.protocol), (80, Protocol::Tcp));
            assert_eq!(request.host_ip, host_ip.map(|ip| ip.parse().unwrap()));
            assert_eq!(request.host_ports, ports.map(|(first, last)| PortRange { first, last }));
        }
        let refused = request(&PortBinding { proto: 132, ..binding("", 7, 7) }).unwrap_err();
        assert!(refused.message.contains("TCP and UDP"), "{refused:?}");
    }

    #[test]
    fn ports_that_a_request_competes_for() {
        let request = |host_ip: &str, first, last| PortRequest {
            container_port: 80,
            host_ip: host_ip.parse().ok(),
            host_ports: Some(PortRange { first, last }),
            ..PortRequest::default()
        };
        let held = port("192.0.2.1", 8080, 1);
        for (request, is_rival) in [
            (request("", 8080, 8080), true),
            (request("0.0.0.0", 8000, 8090), true),
            (request("192.0.2.1", 8080, 8080), true),
            (request("192.0.2.2", 8080, 8080), false),
            (request("", 8081, 8081), false),
            (PortRequest { host_ports: None, ..request("", 1, 1) }, false),
        ] {
            assert_eq!(overlaps_any(&request, &PortIndex::of([&held])), is_rival, "{request:?}");
        }
    }
}
