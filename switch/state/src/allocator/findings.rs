//! The findings of `doctor` about work without a quorum.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use vswitch_proto::command::Addresses;
use vswitch_proto::id::{EndpointId, NetworkId, PortId};

use super::Allocator;
use crate::{Container, Interface, Network, Shared, State};

/// Time for which `doctor` reports that a Docker container got no address, unless a container starts in its place.
const REFUSAL_LIFETIME: Duration = Duration::from_secs(24 * 3600);
const REFUSALS_MAX: usize = 256;

#[derive(Default)]
pub(super) struct Findings {
    /// A finding for each port that has lost its addresses and got others.
    renumbered: BTreeMap<PortId, String>,
    /// Docker's requests that got no address, each with its time and its finding, newest first.
    refusals: Vec<((NetworkId, Option<IpAddr>), Duration, String)>,
}

impl Findings {
    pub fn tidy(&mut self, local: &State) {
        let interfaces = || local.endpoints().flat_map(|endpoint| &endpoint.interface);
        self.renumbered.retain(|port, _| interfaces().any(|interface| interface.port == *port));
    }

    /// Records that a Docker container got no address for lack of a quorum, and returns the finding.
    pub fn add_refusal(&mut self, network: &Network, wanted: Option<IpAddr>, now: Duration) -> String {
        let finding = format!(
            "a Docker container did not start, because it needed {} in network {} while there was no quorum: Docker does not \
             try again, so find it with `docker ps -a` and start it when there is a quorum",
            wanted.map_or("a new address".into(), |ip| ip.to_string()),
            network.name
        );

        self.refusals.retain(|(request, ..)| wanted.is_none() || *request != (network.id, wanted));
        self.refusals.insert(0, ((network.id, wanted), now, finding.clone()));
        self.refusals.truncate(REFUSALS_MAX);
        finding
    }

    /// Forgets one refusal, because the same request has succeeded.
    pub fn forget_refusal(&mut self, network: NetworkId, wanted: Option<IpAddr>) {
        self.refusals.extract_if(.., |(request, ..)| *request == (network, wanted)).next();
    }
}

impl Allocator {
    /// Returns the finding that a container has new addresses, and keeps it until the container stops.
    pub fn note_renumbered(&self, container: &Container, old: &Interface, new: Addresses) -> String {
        let had = list_ips(old.granted());
        let has = list_ips(new);
        let finding = format!(
            "container {}: another container took {had} while this node was cut off, so it now has {has}; restart it, so that \
             its programs and its runtime know the new address",
            container.name
        );

        self.book().findings.renumbered.insert(old.port, finding.clone());
        finding
    }

    /// Describes the Docker containers that have recently got no address.
    pub fn recent_refusals(&self, shared: &Shared, now: Duration) -> BTreeSet<String> {
        let refusals = &self.book().findings.refusals;
        let current = refusals.iter().filter(|((network, _), at, _)| {
            now < *at + REFUSAL_LIFETIME && shared.network(network).is_some()
        });
        current.map(|(.., finding)| finding).cloned().collect()
    }

    /// Describes the running containers that have lost their addresses and got others.
    pub fn renumbered(&self) -> BTreeSet<String> {
        self.book().findings.renumbered.values().cloned().collect()
    }

    /// Describes the containers that started without a quorum and have the name of a container on another node. Containers with a
    /// common alias are replicas of one service, to which Compose gives the same name on each host.
    pub fn shared_names(&self, shared: &Shared) -> Vec<String> {
        let book = self.book();
        shared
            .leases()
            .map(|lease| &lease.endpoint)
            .filter(|id| book.is_borrowed(id))
            .filter_map(|id| describe_shared_name(shared, id))
            .collect()
    }
}

fn list_ips(addresses: Addresses) -> String {
    addresses.ips().map(|ip| ip.to_string()).collect::<Vec<_>>().join(" and ")
}

/// Returns a finding if a lease has the name of a container on another node, and no alias in common with it.
fn describe_shared_name(shared: &Shared, id: &EndpointId) -> Option<String> {
    let own = shared.lease(id)?;
    let namesake = shared.leases_in(&own.network).find(|other| {
        other.node != own.node
            && !other.aliases.iter().any(|alias| own.aliases.contains(alias))
            && other.container_name == own.container_name
    })?;

    Some(format!(
        "{} started without a quorum, and node {} has a container of the same name in network {}, so DNS returns both \
         addresses: rename one of them if that is not intended",
        own.container_name,
        shared.node(namesake.node)?.info.name,
        shared.network(&own.network)?.name
    ))
}
