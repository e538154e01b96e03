//! Decides which replicas get clients. *Replicas* are containers in an overlay network that have a name or a cluster-wide port in
//! common.
//!
//! A name or a port leads to a replica that cannot serve only if no other replica can. The cluster state does not
//! show which ones can, because it does not change without a quorum, and because it keeps the leases of a node that is down.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use vswitch_proto::command::{Protocol, PublishMode, PublishedPort};
use vswitch_proto::id::{EndpointId, MacAddr, Name, NetworkId, NodeId};

use crate::View;
use crate::shared::Lease;

/// Failures that this node has found by checking other nodes. They are observed at run time and not stored.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Outages {
    /// Nodes that do not answer.
    pub nodes: BTreeSet<NodeId>,
    /// The [abandoned leases](View::abandoned_leases) of nodes that answer.
    pub leases: BTreeSet<(NodeId, EndpointId)>,
}

/// Returns the name and the aliases of a lease's container.
pub(crate) fn names(lease: &Lease) -> impl Iterator<Item = &Name> {
    [&lease.container_name].into_iter().chain(&lease.aliases)
}

impl<'a> View<'a> {
    /// Whether the container of a lease can serve clients, as far as this node knows.
    pub fn can_serve(self, lease: &Lease) -> bool {
        if lease.node == self.me {
            return self.local.endpoint(&lease.endpoint).is_some();
        }
        !self.outages.nodes.contains(&lease.node)
            && !self.outages.leases.contains(&(lease.node, lease.endpoint))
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
    fn cluster_ports(self) -> impl Iterator<Item = (Option<&'a Lease>, &'a PublishedPort)> {
        let remote = self.shared.services().filter(move |(lease, _)| lease.node != self.me);
        let remote =
            remote.flat_map(|(lease, service)| service.ports.iter().map(move |port| (Some(lease), port)));
        let local = self.local.containers().flat_map(|container| &container.ports);
        let local = local.filter(|port| port.mode == PublishMode::Cluster).map(|port| (None, port));
        remote.chain(local).filter(move |(_, port)| self.is_among(&port.nodes))
    }

    /// Returns the other nodes whose containers share one of this node's ports with a container on a different node.
    pub fn nodes_sharing_ports(self) -> BTreeSet<NodeId> {
        let node = |lease: Option<&Lease>| lease.map_or(self.me, |lease| lease.node);
        self.nodes_sharing(
            self.cluster_ports().map(|(lease, port)| ((port.protocol, port.host()), (node(lease), None))),
        )
    }

    /// Returns the other nodes whose containers share a name with another container, in the networks that this node's containers use.
    pub fn nodes_sharing_names(self) -> BTreeSet<NodeId> {
        let leases = self.local.overlays().flat_map(|network| self.shared.leases_in(network));
        self.nodes_sharing(leases.flat_map(|lease| {
            names(lease).map(|name| ((lease.network, name), (lease.node, Some(lease.endpoint))))
        }))
    }

    /// Returns the other nodes that hold a key together with another holder, which is a node or one of its endpoints.
    fn nodes_sharing<K: Ord>(
        self,
        replicas: impl Iterator<Item = (K, (NodeId, Option<EndpointId>))>,
    ) -> BTreeSet<NodeId> {
        let (mut first_holders, mut sharing) = (BTreeMap::new(), BTreeSet::new());
        for (key, holder) in replicas {
            let first = *first_holders.entry(key).or_insert(holder);
            if first != holder {
                sharing.extend([first.0, holder.0]);
            }
        }
        sharing.remove(&self.me);
        sharing
    }

    /// Returns the leases of a node that have a cluster-wide port, or share a name with another lease.
    pub fn replicas_on(self, node: NodeId) -> impl Iterator<Item = &'a Lease> {
        let mut holders = BTreeMap::new();
        for lease in self.local.overlays().flat_map(|network| self.shared.leases_in(network)) {
            names(lease).for_each(|name| *holders.entry((lease.network, name)).or_insert(0) += 1);
        }
        self.shared.leases_of(node).filter(move |lease| {
            lease.service.is_some() || names(lease).any(|name| holders.get(&(lease.network, name)) > Some(&1))
        })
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
        assert_eq!(
            [node.view().nodes_sharing_names(), node.view().nodes_sharing_ports()],
            [BTreeSet::from([peer]), BTreeSet::from([peer])]
        );
        assert_eq!([&node, &stopped].map(|node| node.view().abandoned_leases().count()), [0, 1]);

        let none = Outages::default();
        let silent = Outages { nodes: [peer].into(), ..Outages::default() };
        let abandoned = Outages { leases: [(peer, far)].into(), ..Outages::default() };
        let (far_ip, near_ip) = ("10.0.0.2", "10.0.0.3");
        let vni = node.fleet.shared.network(&blue).unwrap().vni;
        let known = plan::tables(node.view(), &SETTINGS);
        for (now, outages, expected) in [
            (&node, &none, &[far_ip, near_ip][..]),
            (&node, &silent, &[near_ip]),
            (&node, &abandoned, &[near_ip]),
            (&stopped, &none, &[far_ip]),
            (&stopped, &silent, &[far_ip, near_ip]),
        ] {
            let view = View { outages, ..now.view() };
            let plan = plan::diff(node.view(), view, &known, &SETTINGS);
            let resolve = |name: &str| -> Vec<String> {
                plan.tables.networks[&vni].names.addresses[name].iter().map(ToString::to_string).collect()
            };
            assert_eq!(resolve("site"), expected);
            assert_eq!(resolve("far"), [far_ip], "a name without another replica stays");
            let file = hosts_file(view, &client);
            assert_eq!(
                file.lines().filter_map(|line| line.strip_suffix("\tsite")).collect::<Vec<_>>(),
                expected
            );
            let is_written =
                |a: &Action| matches!(a, Action::WriteHosts { container, .. } if *container == client);
            assert_eq!(plan.actions.iter().any(is_written), expected.len() == 1);
            let closed = Action::Unpublish { container: node.fleet.shared.lease(&far).unwrap().container };
            assert_eq!(plan.actions.contains(&closed), !expected.contains(&far_ip));
        }
    }
}
