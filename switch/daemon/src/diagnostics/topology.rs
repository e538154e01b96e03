//! Describes the hosts with their networks and containers. Each node of a cluster describes itself. A node that does not reply is
//! described from the cluster state.

use std::collections::BTreeMap;

use vswitch_proto::api::{Topology, TopologyContainer, TopologyHost, TopologyInterface, TopologyNetwork};
use vswitch_proto::command::Driver;
use vswitch_proto::id::{ContainerId, Name};

use super::query::{self, Query};
use crate::control::Control;
use crate::read::ports::{self, attachments};
use crate::read::view::is_shown;
use crate::shared::Daemon;
use vswitch_consensus::observer::OBSERVATION_BYTES_MAX;
use vswitch_consensus::service::OBSERVE_TIMEOUT;
use vswitch_state::shared::Node;
use vswitch_state::{Container, Interface, Network, Phase, View};

/// Returns the topology of this host and, unless `is_local` is set, of the other nodes in its cluster.
pub async fn topology(control: &Control, is_local: bool) -> Topology {
    let seen = control.snapshot();
    let view = seen.view();
    let others = if is_local { Vec::new() } else { query::others(&control.daemon) };
    let answers = query::ask_all::<TopologyHost>(&control.daemon, others, &Query::Topology, OBSERVE_TIMEOUT);
    let mut hosts = vec![here(view, control.daemon.cluster.name())];
    for (id, _, answer) in answers.await {
        let Some(node) = view.shared.node(id) else { continue };
        let told = answer.unwrap_or_else(|problem| from_leases(view, node, problem.to_string()));
        // Take the node's name and address from the cluster state, not from its reply.
        hosts.push(TopologyHost { name: node.info.name.clone(), vtep: Some(node.info.vtep), ..told });
    }
    hosts.sort_by(|a, b| (&a.name, a.vtep).cmp(&(&b.name, b.vtep)));
    Topology { networks: view.shared.networks().map(describe).collect(), hosts }
}

/// Serializes this host's topology for another node. Containers that do not fit into the reply are only counted.
pub fn for_node(daemon: &Daemon) -> Option<Vec<u8>> {
    let mut host = here(daemon.snapshot().view(), daemon.cluster.name());
    loop {
        let answer = serde_json::to_vec(&host).ok()?;
        if answer.len() <= OBSERVATION_BYTES_MAX {
            return Some(answer);
        }
        shorten(&mut host);
    }
}

/// Shrinks a host's topology by removing half of its containers, and then the networks that no remaining container uses.
fn shorten(host: &mut TopologyHost) {
    let kept = host.containers.len() / 2;
    host.unlisted += host.containers.len() - kept;
    host.containers.truncate(kept);
    let used = |network: &TopologyNetwork| {
        let mut interfaces = host.containers.iter().flat_map(|container| &container.interfaces);
        interfaces.any(|interface| interface.network == network.id)
    };
    host.networks.retain(used);
}

fn here(view: View<'_>, name: Name) -> TopologyHost {
    let running = view.local.containers().filter(|c| c.phase == Phase::Running && is_shown(view.local, c));
    let mut containers: Vec<TopologyContainer> = running.map(|c| container(view, c)).collect();
    containers.sort_by(|a, b| a.name.cmp(&b.name));
    let networks = view.local.networks().filter(|n| n.configuration().is_none() && n.driver != Driver::None);
    TopologyHost {
        name,
        vtep: view.shared.node(view.me).map(|node| node.info.vtep),
        networks: networks.map(describe).collect(),
        containers,
        unlisted: 0,
        problem: None,
    }
}

fn container(view: View<'_>, container: &Container) -> TopologyContainer {
    let interfaces = attachments(view.local, container).filter_map(|(record, attachment)| {
        let network = view.network(&attachment.network).filter(|network| network.driver != Driver::None)?;
        let endpoint = view.local.endpoint_at(&record.id, &network.id);
        let interface = endpoint.and_then(|endpoint| view.granted(endpoint));
        Some(TopologyInterface {
            network: network.id,
            name: interface.filter(|interface| !interface.is_bare).map(Interface::name).unwrap_or_default(),
            ipv4: interface.and_then(|interface| interface.ipv4),
            ipv6: interface.and_then(|interface| interface.ipv6),
        })
    });

    let owner = container.lab().and_then(|spec| view.local.container(&spec.network_of?));
    TopologyContainer {
        name: container.name.clone(),
        is_host: container.kind.is_host(),
        network_of: owner.map(|owner| owner.name.clone()),
        interfaces: interfaces.collect(),
        ports: ports::listed(view, container),
    }
}

fn describe(network: &Network) -> TopologyNetwork {
    TopologyNetwork {
        id: network.id,
        name: network.name.clone(),
        driver: network.driver_name().into(),
        subnets: network.pools.iter().map(|pool| pool.subnet).collect(),
        remotes: network.options.static_vteps.clone(),
        parent: network.options.parent.as_ref().filter(|_| network.has_parent()).map(ToString::to_string),
        encrypted: network.options.encrypted,
    }
}

/// Describes a host that did not reply, using the address leases of its containers in overlay networks.
fn from_leases(view: View<'_>, node: &Node, problem: String) -> TopologyHost {
    let mut containers: BTreeMap<(&Name, ContainerId), Vec<TopologyInterface>> = BTreeMap::new();
    for lease in view.shared.leases_of(node.id) {
        containers.entry((&lease.container_name, lease.container)).or_default().push(TopologyInterface {
            network: lease.network,
            name: String::new(),
            ipv4: lease.addresses.ipv4,
            ipv6: lease.addresses.ipv6,
        });
    }

    let container = |((name, _), interfaces): ((&Name, ContainerId), _)| TopologyContainer {
        name: name.clone(),
        is_host: false,
        network_of: None,
        interfaces,
        ports: Vec::new(),
    };

    TopologyHost {
        name: node.info.name.clone(),
        vtep: Some(node.info.vtep),
        networks: Vec::new(),
        containers: containers.into_iter().map(container).collect(),
        unlisted: 0,
        problem: Some(problem),
    }
}

#[cfg(test)]
mod tests {
    use vswitch_proto::id::NodeId;
    use vswitch_state::shared::testing::{Fleet, into};
    use vswitch_state::testing::{Lab, to};

    use super::*;

    fn name(name: &str) -> Name {
        name.parse().unwrap()
    }

    #[test]
    fn a_host_tells_of_its_running_containers() {
        let mut lab = Lab::new();
        let bridge = lab.named("bridge");
        let web = lab.create("web", |_| ()).unwrap();
        lab.run("b", vec![to(web), to(bridge)]).unwrap();
        lab.run("a", vec![to(bridge)]).unwrap();
        let ended = lab.run("ended", vec![to(bridge)]).unwrap();
        lab.exit(ended).unwrap();
        let host = here(View::alone(&lab.state), name("here"));
        let names: Vec<&str> = host.containers.iter().map(|container| container.name.as_str()).collect();
        assert_eq!(names, ["a", "b"]);
        let networks: Vec<_> = host.containers[1].interfaces.iter().map(|i| (i.network, &*i.name)).collect();
        assert_eq!(networks, [(web, "eth0"), (bridge, "eth1")]);
        assert!(host.containers[1].interfaces.iter().all(|interface| interface.ipv4.is_some()));
        assert!(host.networks.iter().all(|network| network.driver != "null") && host.vtep.is_none());
    }

    #[test]
    fn a_silent_node_is_shown_with_its_leases() {
        let mut fleet = Fleet::new(2);
        let net = fleet.create("net", |_| ()).unwrap();
        fleet.reserve(NodeId(2), "far", into(net)).unwrap();
        let lab = Lab::new();
        let view = View { shared: &fleet.shared, me: NodeId(1), ..View::alone(&lab.state) };
        let node = fleet.shared.node(NodeId(2)).unwrap();
        let host = from_leases(view, node, "it does not answer".into());
        let [far] = &host.containers[..] else { panic!("{host:?}") };
        assert_eq!((&far.name, far.interfaces[0].network), (&name("far"), net));
        assert!(
            from_leases(view, fleet.shared.node(NodeId(1)).unwrap(), String::new()).containers.is_empty()
        );
    }

    #[test]
    fn a_long_answer_is_shortened_until_it_fits() {
        let mut lab = Lab::new();
        let bridge = lab.named("bridge");
        for n in 0..9 {
            lab.run(&format!("c{n}"), vec![to(bridge)]).unwrap();
        }
        let mut host = here(View::alone(&lab.state), name("here"));
        shorten(&mut host);
        assert_eq!((host.containers.len(), host.unlisted, host.networks.len()), (4, 5, 1));
        (0..3).for_each(|_| shorten(&mut host));
        assert_eq!((host.containers.len(), host.unlisted, host.networks.len()), (0, 9, 0));
    }
}
