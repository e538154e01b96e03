//! Plans the published ports of containers and selects the interfaces that they forward to.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use vswitch_proto::command::{Protocol, PublishMode, PublishedPort};
use vswitch_proto::id::ContainerId;

use super::Action;
use crate::View;
use crate::shared::{Lease, Service};

/// Returns two lists of actions. The first closes the published ports of containers that no longer have any. The second publishes
/// the ports that changed.
pub(super) fn changes(
    old: View<'_>,
    new: View<'_>,
    rewired: &BTreeSet<ContainerId>,
) -> (Vec<Action>, Vec<Action>) {
    let mut unpublications = Vec::new();
    let mut publications = Vec::new();
    let old_ports = Publications::new(old);
    let new_ports = Publications::new(new);
    for container in affected_containers(old, new, rewired) {
        match (old_ports.of(&container), new_ports.of(&container)) {
            (Some(_), None) => unpublications.push(Action::Unpublish { container }),
            (before, Some(after)) if before.as_ref() != Some(&after) => publications.push(after),
            _ => {}
        }
    }
    (unpublications, publications)
}

/// Returns the containers, on any node, whose published ports may have changed. `rewired` lists those whose interfaces changed.
fn affected_containers(
    old: View<'_>,
    new: View<'_>,
    rewired: &BTreeSet<ContainerId>,
) -> BTreeSet<ContainerId> {
    let mut containers = rewired.clone();
    let changed = new.local.changed_containers(old.local);
    containers.extend(changed.iter().filter_map(|change| change.after.or(change.before)).map(|c| c.id));

    let leases = new.shared.changed_leases(old.shared);
    let leases = leases.iter().flat_map(|change| [change.before, change.after]).flatten();
    containers.extend(leases.filter(|lease| lease.service.is_some()).map(|lease| lease.container));

    let is_renamed = old.node_name() != new.node_name();
    if is_renamed {
        containers.extend(new.local.containers().filter(|c| !c.ports.is_empty()).map(|c| c.id));
    }

    // The ports of a container that cannot serve depend on its replicas.
    for (lease, _) in far_services(new) {
        if is_renamed || !old.can_serve(lease) || !new.can_serve(lease) {
            containers.insert(lease.container);
        }
    }
    containers
}

fn far_services(view: View<'_>) -> impl Iterator<Item = (&Lease, &Service)> {
    view.shared.services().filter(move |(lease, _)| lease.node != view.me)
}

fn meant_for_me(view: View<'_>, ports: &[PublishedPort]) -> Vec<PublishedPort> {
    ports.iter().filter(|port| view.is_among(&port.nodes)).cloned().collect()
}

/// Plans the published ports of any number of containers. What they have in common is computed at most once.
pub(super) struct Publications<'a> {
    view: View<'a>,
    far: OnceCell<BTreeMap<ContainerId, (&'a Lease, &'a Service)>>,
    served: OnceCell<BTreeSet<(Protocol, SocketAddr)>>,
}

impl<'a> Publications<'a> {
    pub(super) fn new(view: View<'a>) -> Publications<'a> {
        Publications { view, far: OnceCell::new(), served: OnceCell::new() }
    }

    /// Returns the action that opens a container's published ports, if it has such ports and a suitable interface.
    pub(super) fn of(&self, id: &ContainerId) -> Option<Action> {
        let view = self.view;
        let Some(container) = view.local.container(id) else { return self.of_far(id) };
        if container.ports.is_empty() {
            return None;
        }

        let (endpoint, interface) = view.port_target(container, PublishMode::Host)?;
        let ports = meant_for_me(view, &container.ports);
        if ports.is_empty() {
            return None;
        }
        Some(Action::Publish { container: *id, endpoint: endpoint.id, port: interface.port, ports })
    }

    /// Returns the action that makes this node listen on the cluster-wide published ports of a container on another node. If that
    /// container cannot serve, the ports that another replica can serve are left out.
    fn of_far(&self, id: &ContainerId) -> Option<Action> {
        let view = self.view;
        // A node that is not a member has no tunnels.
        view.shared.node(view.me)?;
        let far = self.far.get_or_init(|| {
            let mut far = BTreeMap::new();
            for (lease, service) in far_services(view) {
                far.entry(lease.container).or_insert((lease, service));
            }
            far
        });
        let (lease, service) = far.get(id)?;

        let mut ports = meant_for_me(view, &service.ports);
        if !view.can_serve(lease) {
            let served = self.served.get_or_init(|| view.served_ports());
            ports.retain(|port| !served.contains(&(port.protocol, port.host())));
        }

        if ports.is_empty() {
            return None;
        }
        Some(Action::Publish { container: *id, endpoint: lease.endpoint, port: service.port(), ports })
    }
}

#[cfg(test)]
mod tests {
    use vswitch_proto::command::Command;

    use super::super::{Settings, actions};
    use super::*;
    use crate::State;
    use crate::testing::{Lab, to};

    fn port(host_port: u16) -> PublishedPort {
        let host_ip = [0, 0, 0, 0].into();
        PublishedPort {
            protocol: Protocol::Tcp,
            host_ip,
            host_port,
            container_port: 80,
            mode: PublishMode::Host,
            nodes: Vec::new(),
        }
    }

    fn between(old: &State, new: &State) -> Vec<Action> {
        let settings = Settings { mtu: 1500, underlay_mtu: 1600 };
        let all = actions(View::alone(old), View::alone(new), &settings);
        let is_port = |a: &Action| matches!(a, Action::Publish { .. } | Action::Unpublish { .. });
        all.into_iter().filter(is_port).collect()
    }

    #[test]
    fn ports_lead_to_the_interface_with_the_default_route() {
        let mut lab = Lab::new();
        let bridge = lab.named("bridge");
        let closed = lab.create("closed", |request| request.internal = true).unwrap();
        let web = lab.run("web", vec![to(closed), to(bridge)]).unwrap();
        let before = lab.state.clone();
        lab.apply(Command::Publish { container: web, ports: vec![port(80)] }).unwrap();
        let published = |lab: &Lab, network, ports| {
            let endpoint = lab.state.endpoint_at(&web, &network).unwrap();
            let port = endpoint.interface.as_ref().unwrap().port;
            vec![Action::Publish { container: web, endpoint: endpoint.id, port, ports }]
        };
        assert_eq!(between(&before, &lab.state), published(&lab, bridge, vec![port(80)]));
        assert_eq!(between(&State::new(), &lab.state), published(&lab, bridge, vec![port(80)]));

        // The published ports move to another network.
        let front = lab.create("front", |_| ()).unwrap();
        let before = lab.state.clone();
        lab.connect(web, to(front)).unwrap();
        assert_eq!(between(&before, &lab.state), []);
        let before = lab.state.clone();
        lab.disconnect(web, bridge).unwrap();
        assert_eq!(between(&before, &lab.state), published(&lab, front, vec![port(80)]));

        let before = lab.state.clone();
        lab.disconnect(web, front).unwrap();
        assert_eq!(between(&before, &lab.state), [Action::Unpublish { container: web }]);
        let before = lab.state.clone();
        lab.exit(web).unwrap();
        assert_eq!(between(&before, &lab.state), []);
    }

    #[test]
    fn ports_are_released_before_an_interface_goes() {
        let mut lab = Lab::new();
        let bridge = lab.named("bridge");
        let web = lab.run("web", vec![to(bridge)]).unwrap();
        lab.apply(Command::Publish { container: web, ports: vec![port(80)] }).unwrap();
        let before = lab.state.clone();
        lab.exit(web).unwrap();
        let settings = Settings { mtu: 1500, underlay_mtu: 1600 };
        let all = actions(View::alone(&before), View::alone(&lab.state), &settings);
        assert_eq!(all[0], Action::Unpublish { container: web });
        assert!(matches!(all[1], Action::Detach(_)));
    }
}
