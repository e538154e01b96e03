//! Decides which replicas get clients. *Replicas* are containers in an overlay network that have a name or a cluster-wide port in
//! common.
//!
//! A name or a port leads to a replica that cannot serve only if no other replica can. The cluster state does not
//! show which ones can, because it does not change without a quorum, and because it keeps the leases of a node that is down.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hash;
use std::net::SocketAddr;

use vswitch_datapath::tables::Map;
use vswitch_proto::command::{Protocol, PublishMode, PublishedPort};
use vswitch_proto::id::{EndpointId, MacAddr, Name, NetworkId, NodeId, PortId};
use vswitch_proto::wire::encapsulation::Encapsulation;

use crate::shared::Lease;
use crate::{Container, Feature, PortIndex, View};

/// The conclusions of the [table of peers](crate::peers) about replicas. Only the [unreachable nodes](Outages::nodes) survive a
/// restart, in the file `silent-nodes.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Outages {
    /// The nodes that frames of an encapsulation do not reach.
    pub paths: BTreeSet<(NodeId, Encapsulation)>,
    /// The leases whose containers are gone, according to their own nodes.
    pub leases: BTreeSet<(NodeId, EndpointId)>,
    /// The endpoints with cluster-wide ports that have not failed a health check. A new replica is missing until its node was asked.
    pub ready: BTreeSet<EndpointId>,
}

impl Outages {
    /// Returns the outages of nodes that no frames reach.
    pub fn of_nodes(nodes: &BTreeSet<NodeId>) -> Outages {
        let paths = nodes.iter().flat_map(|node| Encapsulation::ALL.map(|kind| (*node, kind)));
        Outages { paths: paths.collect(), ..Outages::default() }
    }

    /// Returns the nodes that frames of at least one encapsulation do not reach.
    pub fn nodes(&self) -> BTreeSet<NodeId> {
        self.paths.iter().map(|(node, _)| *node).collect()
    }

    /// Whether both give the same results for [`View::can_serve`].
    pub(crate) fn withholds_same(&self, other: &Outages) -> bool {
        self.paths == other.paths && self.leases == other.leases
    }
}

/// Returns the name and the aliases of a lease's container.
pub(crate) fn names(lease: &Lease) -> impl Iterator<Item = &Name> {
    [&lease.container_name].into_iter().chain(&lease.aliases)
}

impl<'a> View<'a> {
    /// Whether the container of a lease can serve clients, as far as this node knows.
    pub fn can_serve(self, lease: &Lease) -> bool {
        if self.outages.leases.contains(&(lease.node, lease.endpoint)) {
            return false;
        }
        if lease.node == self.me {
            return self.local.endpoint(&lease.endpoint).is_some();
        }

        let lost = &self.outages.paths;
        lost.is_empty() || self.encapsulation_of(lease).is_none_or(|kind| !lost.contains(&(lease.node, kind)))
    }

    /// Returns the encapsulation of the frames that other nodes send to a lease's container.
    pub fn encapsulation_of(self, lease: &Lease) -> Option<Encapsulation> {
        self.shared.network(&lease.network)?.encapsulation()
    }

    /// Returns the switch ports of the replicas that are [ready](Outages::ready).
    pub(crate) fn ready_ports(self) -> impl Iterator<Item = PortId> {
        self.outages.ready.iter().filter_map(move |id| match self.local.endpoint(id) {
            Some(endpoint) => Some(endpoint.interface.as_ref()?.port),
            None => Some(self.shared.lease(id)?.service.as_ref()?.port()),
        })
    }

    /// Returns the leases in an overlay network that have one of these names.
    pub(crate) fn leases_named(
        self,
        network: &NetworkId,
        wanted: &BTreeSet<&Name>,
    ) -> impl Iterator<Item = &'a Lease> {
        let leases = (!wanted.is_empty()).then(|| self.shared.leases_in(network));
        leases.into_iter().flatten().filter(|lease| names(lease).any(|name| wanted.contains(name)))
    }

    /// Returns this node's cluster-wide ports that have a replica that can serve.
    pub(crate) fn served_ports(self) -> BTreeSet<(Protocol, SocketAddr)> {
        let served =
            self.cluster_ports().filter(|(lease, _)| lease.is_none_or(|lease| self.can_serve(lease)));
        served.map(|(_, port)| (port.protocol, port.host())).collect()
    }

    /// Returns the cluster-wide ports that are meant for this node, each with its lease if the container is on another node. The
    /// ports of local containers come from the local state, because the cluster learns of them only with a quorum.
    pub(crate) fn cluster_ports(self) -> impl Iterator<Item = (Option<&'a Lease>, &'a PublishedPort)> {
        let remote = self.shared.services().filter(move |(lease, _)| lease.node != self.me);
        let remote =
            remote.flat_map(|(lease, service)| service.ports.iter().map(move |port| (Some(lease), port)));
        let local = self.local.containers_with(Feature::Ports).flat_map(|container| &container.ports);
        let local = local.filter(|port| port.mode == PublishMode::Cluster).map(|port| (None, port));
        remote.chain(local).filter(move |(_, port)| self.is_among(&port.nodes))
    }

    /// Whether another container has one of a local container's cluster-wide ports.
    pub fn shares_port(self, container: &Container) -> bool {
        let others = self.shared.services().filter(|(lease, _)| lease.container != container.id);
        let mut ports = others.flat_map(|(_, service)| &service.ports);
        let own = PortIndex::of(&container.ports);
        ports.any(|port| own.get(port.host_key()).any(|own| own.host_ip == port.host_ip))
    }

    /// Returns the leases of other nodes that share one of this node's ports with another container.
    pub(crate) fn leases_sharing_ports(self) -> Vec<&'a Lease> {
        self.leases_sharing(self.cluster_ports().map(|(lease, port)| ((port.protocol, port.host()), lease)))
    }

    /// Returns the leases of other nodes that share a name with another container, in the networks that this node's containers use.
    pub(crate) fn leases_sharing_names(self) -> Vec<&'a Lease> {
        let has_others = |network: &&NetworkId| self.shared.nodes_in(network).any(|node| node != self.me);
        let leases =
            self.local.overlays().filter(has_others).flat_map(|network| self.shared.leases_in(network));
        self.leases_sharing(
            leases.flat_map(|lease| names(lease).map(move |name| ((&lease.network, name), Some(lease)))),
        )
    }

    /// Returns the leases of other nodes that hold a key together with another holder. `None` stands for a local container.
    fn leases_sharing<K: Hash + Eq>(
        self,
        holders: impl Iterator<Item = (K, Option<&'a Lease>)>,
    ) -> Vec<&'a Lease> {
        let mut first_holders = Map::default();
        let mut sharing = BTreeMap::new();
        for (key, holder) in holders {
            let first = *first_holders.entry(key).or_insert(holder);
            if first.map(|lease| &lease.endpoint) != holder.map(|lease| &lease.endpoint) {
                sharing.extend([first, holder].into_iter().flatten().map(|lease| (lease.endpoint, lease)));
            }
        }

        sharing.into_values().filter(|lease| lease.node != self.me).collect()
    }

    /// Whether an endpoint of this node has an interface with this MAC address.
    pub fn has_interface(self, endpoint: &EndpointId, mac: MacAddr) -> bool {
        let interface = self.local.endpoint(endpoint).and_then(|endpoint| endpoint.interface.as_ref());
        interface.is_some_and(|interface| interface.mac == mac)
    }

    /// Returns this node's leases at which other nodes no longer reach a container, because the container has stopped or has
    /// another MAC address. Without a quorum, the cluster cannot record this.
    pub fn abandoned_leases(self) -> impl Iterator<Item = EndpointId> + use<'a> {
        let is_gone = move |lease: &&Lease| !self.has_interface(&lease.endpoint, lease.addresses.mac);
        self.shared.leases_of(self.me).filter(is_gone).map(|lease| lease.endpoint)
    }
}

#[cfg(test)]
mod tests {
    use vswitch_proto::command::{Attachment, Command, SharedChange};

    use super::*;
    use crate::names::hosts_file;
    use crate::plan::{self, Action, Settings};
    use crate::shared::testing::into;
    use crate::testing::cluster_node::ClusterNode;

    const SETTINGS: Settings = Settings { mtu: 1500, underlay_mtu: 1600 };

    #[test]
    fn names_and_ports_lead_to_a_replica_that_cannot_serve_only_if_no_other_can() {
        let mut node = ClusterNode::new();
        let blue = node.fleet.create("blue", |_| ()).unwrap();
        let site = || Attachment { aliases: vec!["site".parse().unwrap()], ..into(blue) };
        let ports = vec![PublishedPort {
            protocol: Protocol::Tcp,
            host_ip: [0, 0, 0, 0].into(),
            host_port: 8080,
            container_port: 80,
            mode: PublishMode::Cluster,
            nodes: Vec::new(),
        }];
        let peer = NodeId(1);
        let (far, _) = node.fleet.reserve(peer, "far", site()).unwrap();
        node.fleet.apply(peer, SharedChange::Publish { endpoint: far, ports: ports.clone() }).unwrap();
        let (near, client) = (node.run("near", vec![site()]), node.run("client", vec![into(blue)]));
        // The cluster learns neither of this port nor of the container's exit, as without a quorum.
        node.lab.apply(Command::Publish { container: near, ports }).unwrap();
        let mut stopped = node.clone();
        stopped.lab.exit(near).unwrap();
        for sharing in [node.view().leases_sharing_names(), node.view().leases_sharing_ports()] {
            assert_eq!(sharing, [node.fleet.shared.lease(&far).unwrap()]);
        }
        assert_eq!([&node, &stopped].map(|node| node.view().abandoned_leases().count()), [0, 1]);

        let none = Outages::default();
        let silent = Outages { paths: [(peer, Encapsulation::Vxlan)].into(), ..Outages::default() };
        let unrelated = Outages { paths: [(peer, Encapsulation::Encrypted)].into(), ..Outages::default() };
        let abandoned = Outages { leases: [(peer, far)].into(), ..Outages::default() };
        let (far_ip, near_ip) = ("10.0.0.2", "10.0.0.3");
        let vni = node.fleet.shared.network(&blue).unwrap().vni;
        let known = plan::tables(node.view(), &SETTINGS);
        for (now, outages, expected) in [
            (&node, &none, &[far_ip, near_ip][..]),
            (&node, &unrelated, &[far_ip, near_ip]),
            (&node, &silent, &[near_ip]),
            (&node, &abandoned, &[near_ip]),
            (&stopped, &none, &[far_ip]),
            (&stopped, &silent, &[far_ip, near_ip]),
        ] {
            let view = View { outages, ..now.view() };
            let plan = plan::diff(node.view(), view, &known, &SETTINGS);
            let resolve = |name: &str| -> Vec<String> {
                plan.tables.networks[&vni]
                    .names
                    .addresses
                    .get(name)
                    .unwrap()
                    .iter()
                    .map(ToString::to_string)
                    .collect()
            };
            assert_eq!(resolve("site"), expected);
            assert_eq!(resolve("far"), [far_ip], "a name without another replica stays");
            let file = hosts_file(view, &client);
            let listed: Vec<_> = file.lines().filter_map(|line| line.strip_suffix("\tsite")).collect();
            assert_eq!(
                listed,
                if expected.len() == 1 { expected } else { &[] },
                "the gateway rotates several"
            );
            let is_written =
                |a: &Action| matches!(a, Action::WriteHosts { container, .. } if *container == client);
            assert_eq!(plan.actions.iter().any(is_written), expected.len() == 1);
            let closed = Action::Unpublish { container: node.fleet.shared.lease(&far).unwrap().container };
            assert_eq!(plan.actions.contains(&closed), !expected.contains(&far_ip));
        }
    }
}
