//! Connects the host itself to a network. The host is represented as an adopted container whose namespace is vswitchd's own.

use std::collections::BTreeMap;

use vswitch_proto::api::{EndpointConfig, Error, ErrorKind, RunNetwork, Warned};
use vswitch_proto::command::{AdoptSpec, ContainerKind, Driver, NetnsIdentity};
use vswitch_proto::id::{ContainerId, Name, NetworkId};

use super::adopt::{Adoption, add};
use crate::control::Control;
use crate::control::change::{Change, in_turn};
use crate::control::order::Subject;
use crate::endpoints::connect::{attach, attachments};
use crate::host::interface::host_endpoint::choose_name;
use crate::networks::overlaps;
use crate::shared::{error, find_network};
use vswitch_state::{Network, State, Uplink};

pub async fn connect_host(
    mut change: Change<'_>,
    network: &str,
    endpoint: EndpointConfig,
) -> Result<Warned, Error> {
    let control = change.control;
    let network = control.find_network(network).await?;
    let seen = control.snapshot();
    let found = find_network(seen.view(), &network.to_string())?;
    check_kind(found)?;

    match (found.kind.has_addresses(), &endpoint.interface) {
        (true, Some(_)) => {
            let message = "the host's interface is named after the network: omit --interface";
            return Err(error(ErrorKind::Invalid, message));
        }
        (false, None) => {
            let name = &found.name;
            let message =
                format!("network {name} has no addresses, so you must name the interface with --interface");
            return Err(error(ErrorKind::Invalid, message));
        }
        _ => {}
    }

    let known = seen.local.host_port();
    if known.is_some_and(|host| host.attachment(&network).is_some()) {
        let message = format!("the host is already connected to network {}", found.name);
        return Err(error(ErrorKind::Conflict, message));
    }

    let asked = endpoint.interface.clone();
    let (namespace, interface) = choose_name(found.name.to_string(), asked).await?;
    overlaps::check_host_routes(found).await?;

    let (container, name) = match known {
        Some(host) => (host.id, host.name.clone()),
        // Concurrent first requests derive the same ID, so one waits for the other.
        None => (id_of(&namespace.identity), free_name(&seen.local, &control.daemon.config.node_name)),
    };

    let endpoint = EndpointConfig { interface: Some(interface), ..endpoint };
    let wanted = RunNetwork { network: network.to_string(), endpoint };
    let mut attachments = attachments(&mut change, container, &name, None, vec![wanted]).await?;

    in_turn(change, Some(Subject::Container(container)), move |turn| async move {
        let mut warnings = if turn.control.state().container(&container).is_some() {
            attach(&turn, container, attachments.remove(0)).await?.warnings
        } else {
            let spec = AdoptSpec {
                source: namespace.source,
                namespace: namespace.identity,
                labels: BTreeMap::new(),
                runtime: None,
                publish: Vec::new(),
            };
            let adoption = Adoption {
                id: container,
                name,
                kind: ContainerKind::Adopted(spec),
                namespace: Some(namespace.namespace),
                routes: vec![Vec::new(); attachments.len()],
                attachments,
                publish: Vec::new(),
            };
            add(&turn, adoption).await?.warnings
        };

        warnings.extend(exposure(&turn.control, &container, &network));
        Ok(Warned { warnings })
    })
    .await
}

/// Returns the container ID that represents the host. It includes the random boot ID, which makes it unique among hosts.
fn id_of(namespace: &NetnsIdentity) -> ContainerId {
    let mut id = [0; 32];
    id[..16].copy_from_slice(&namespace.boot_id.to_be_bytes());
    id[16..24].copy_from_slice(&namespace.device.to_be_bytes());
    id[24..].copy_from_slice(&namespace.inode.to_be_bytes());
    ContainerId(id)
}

/// Chooses the name of the container record that represents the host. This is the node's name, with a suffix if a container
/// already has that name.
fn free_name(state: &State, node: &Name) -> Name {
    let is_free = |name: &Name| !state.containers().any(|container| container.name == *name);
    let similar = (1..).map_while(|number: u32| format!("{node}-host{number}").parse().ok());
    std::iter::once(node.clone()).chain(similar).find(is_free).unwrap_or_else(|| node.clone())
}

/// Checks that the host can be connected to a network.
///
/// # Errors
/// Fails for `none`, `host` and the networks of third-party drivers.
fn check_kind(network: &Network) -> Result<(), Error> {
    let name = &network.name;
    let reason = match (network.uplink(), network.driver) {
        (Uplink::Driver, _) => "its third-party driver connects only containers",
        (Uplink::Lan, _) => "its parent interface already connects it to a host's LAN",
        (Uplink::None, Driver::None) => "it provides no connectivity",
        (Uplink::None, Driver::Host) => "it is the host's own network",
        (Uplink::Gateway | Uplink::None, _) => return Ok(()),
    };
    let message =
        format!("the host cannot be connected to network {name}: {reason}; see vswitchctl network ls");
    Err(error(ErrorKind::Conflict, message))
}

/// Returns a warning that the containers in a network can reach the host's services, now that the host is connected to it.
/// Returns `None` for a network in which vswitch assigns no IP addresses.
fn exposure(control: &Control, container: &ContainerId, network: &NetworkId) -> Option<String> {
    let seen = control.snapshot();
    let network = seen.view().network(network)?;
    if !network.kind.has_addresses() {
        return None;
    }

    let endpoint = seen.local.endpoint_at(container, &network.id)?;
    let addresses: Vec<String> = endpoint.interface.as_ref()?.addresses().map(|ip| ip.to_string()).collect();
    Some(format!(
        "containers in network {} can reach this host at {}, including every service that listens on all addresses; the \
         host's firewall applies",
        network.name,
        addresses.join(" and ")
    ))
}
