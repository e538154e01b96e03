//! Checks the cluster-wide ports of Docker and Podman containers. They are bound only after the container has started, so a refusal by
//! the cluster would come too late to fail the engine's command.

use vswitch_proto::api::{Error, ErrorKind};
use vswitch_proto::command::{Attachment, PortRequest, PublishMode, PublishedPort};
use vswitch_proto::id::{Name, NetworkId};
use vswitch_proto::port_syntax::PUBLISH_OPTION;
use vswitch_state::{Holder, PortIndex, Rejected, View};

use crate::shared::error;

/// Checks that a container with these attachments can publish `wanted` on all nodes. While its aliases are unknown, it is assumed to
/// have one in common with every other container.
pub fn check(
    view: View<'_>,
    attachments: &[Attachment],
    knows_aliases: bool,
    wanted: &[PortRequest],
) -> Result<(), Error> {
    let own = attachments.iter().find(|a| view.carries_ports(a, PublishMode::Cluster)).ok_or_else(|| {
        let message = format!(
            "{PUBLISH_OPTION} needs an overlay network that is neither internal nor on a LAN: create one with -o \
             vswitch.network=NAME, or use --publish"
        );
        error(ErrorKind::Invalid, message)
    })?;

    let wanted = by_host_port(wanted);
    let check_other = |holder: Holder, network: NetworkId, aliases: &[Name], ports: &[PublishedPort]| {
        let is_replica = network == own.network
            && (!knows_aliases || aliases.iter().any(|alias| own.aliases.contains(alias)));
        if let Some(taken) = ports.iter().find(|port| conflicts(&wanted, port, is_replica)) {
            let refusal = Rejected::PortPublished { port: taken.host_port, holder };
            return Err(error(ErrorKind::Conflict, refusal.to_string()));
        }
        Ok(())
    };

    for (lease, service) in view.shared.services().filter(|(lease, _)| lease.node != view.me) {
        let node = view.shared.node(lease.node).map(|node| node.info.name.clone());
        check_other(
            Holder { container: lease.container_name.clone(), node },
            lease.network,
            &lease.aliases,
            &service.ports,
        )?;
    }

    // For this node, the cluster's state may still list containers that have stopped.
    for other in view.local.containers().filter(|other| !other.ports.is_empty()) {
        let Some((target, _)) = view.port_target(other, PublishMode::Cluster) else { continue };
        let holder = Holder { container: other.name.clone(), node: None };
        check_other(holder, target.network, &other.shared_aliases(&target.network), &other.ports)?;
    }
    Ok(())
}

/// Returns whether a request needs another container's cluster-wide port. Replicas may share it for the same container port.
fn conflicts(wanted: &PortIndex<&PortRequest>, port: &PublishedPort, is_replica: bool) -> bool {
    if port.mode != PublishMode::Cluster {
        return false;
    }

    let mut same = wanted.get(port.host_key());
    same.any(|request| !is_replica || request.container_port != port.container_port)
}

/// Indexes cluster-wide requests by the host ports that they need.
pub fn by_host_port(requests: &[PortRequest]) -> PortIndex<&PortRequest> {
    requests.iter().filter_map(|request| Some((request.host_key()?, request))).collect()
}
