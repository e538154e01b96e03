//! Lists the flows between containers and hosts outside their networks.

use std::collections::HashMap;

use vswitch_proto::api::{Error, ErrorKind, FLOWS_LISTED_MAX, Flow, FlowList};
use vswitch_proto::id::{ContainerId, Name, PortId};

use super::socket_reasons;
use crate::shared::{Daemon, error, find_container};
use vswitch_datapath::frame::headers::{PROTOCOL_TCP, PROTOCOL_UDP};
use vswitch_datapath::frame::packet::{PROTOCOL_ICMP, PROTOCOL_ICMPV6};
use vswitch_gateway::FlowInfo;
use vswitch_state::{Container, Network};

/// Lists the flows of one container, or of all containers. Blocks until the workers reply.
pub fn flows(daemon: &Daemon, container: Option<&str>) -> Result<FlowList, Error> {
    let seen = daemon.snapshot();
    let view = seen.view();
    let only = container.map(|reference| find_container(view, reference)).transpose()?;

    let is_selected = |record: &Container| {
        only.is_none_or(|only| [Some(*only.shown_id()), only.engine_id()].contains(&Some(*record.shown_id())))
    };

    let mut owners: HashMap<PortId, FlowOwner<'_>> = HashMap::new();
    for (lease, service) in view.shared.services().filter(|_| only.is_none()) {
        if let Some(network) = view.network(&lease.network) {
            owners.insert(service.port(), (&lease.container_name, lease.container, network));
        }
    }

    for network in view.networks() {
        for (endpoint, interface) in view.interfaces_in(&network.id) {
            let container = view.local.container(&endpoint.container);
            if let Some(container) = container.filter(|record| is_selected(record)) {
                owners.insert(interface.port, (&container.name, *container.shown_id(), network));
            }
        }
    }

    let found = daemon.dataplane.flows().map_err(|e| error(ErrorKind::Failed, e.to_string()))?;
    let mut owned: Vec<(FlowOwner<'_>, FlowInfo)> =
        found.into_iter().filter_map(|info| Some((*owners.get(&info.port)?, info))).collect();
    owned.sort_by_cached_key(|((container, id, _), info)| {
        (*container, protocol(info.protocol), *id, info.container, info.remote, info.host)
    });

    let more = owned.len().saturating_sub(FLOWS_LISTED_MAX) as u64;
    // Truncate the list first, because looking up why a flow is not offloaded is slow.
    owned.truncate(FLOWS_LISTED_MAX);
    let flows = owned.into_iter().map(|(owner, info)| flow(daemon, owner, info)).collect();
    Ok(FlowList { flows, more })
}

/// The name, ID and network of the container that a flow belongs to.
type FlowOwner<'a> = (&'a Name, ContainerId, &'a Network);

fn flow(daemon: &Daemon, (container, container_id, network): FlowOwner<'_>, info: FlowInfo) -> Flow {
    let reason = info.socket_reason.map(|reason| socket_reasons::of_flow(daemon, info.port, network, reason));
    Flow {
        protocol: protocol(info.protocol),
        container: container.clone(),
        container_id,
        network: network.name.clone(),
        network_id: network.id,
        port: info.port,
        address: info.container,
        remote: info.remote,
        host: info.host,
        state: info.state.into(),
        path: if reason.is_none() { "kernel" } else { "socket" }.into(),
        reason: reason.unwrap_or_default(),
        sent_bytes: info.sent_bytes,
        received_bytes: info.received_bytes,
        age_s: info.age.as_secs(),
        idle_s: info.idle.as_secs(),
    }
}

/// Returns the name of an IP protocol number.
fn protocol(number: u8) -> String {
    match number {
        PROTOCOL_TCP => "tcp".into(),
        PROTOCOL_UDP => "udp".into(),
        PROTOCOL_ICMP => "icmp".into(),
        PROTOCOL_ICMPV6 => "icmpv6".into(),
        other => other.to_string(),
    }
}
