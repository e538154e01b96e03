//! Chooses the [replicas](vswitch_state::replicas) that a name leads to while one of them is starting.
//!
//! A server may look up its own name and bind every address in the response. At that time, the cluster may not have recorded the
//! container's names. The periodic checks of other nodes may not have begun either, because they cover only names that are shared.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use vswitch_proto::id::{ContainerId, NodeId};
use vswitch_proto::wire::encapsulation::Encapsulation;
use vswitch_state::State;

use super::search::Found;
use crate::paths::peers;
use crate::shared::{Daemon, now_ms};

/// Age of a container at which the periodic checks have found the failed nodes among those of its replicas.
const STARTING_MS: u64 = 12_000;

/// Maximum time for which a DNS query waits for another node.
const PING_TIMEOUT: Duration = Duration::from_secs(1);

type Path = (NodeId, Encapsulation);

/// The paths that were probed for one container, and whether each of them responded.
#[derive(Default)]
pub struct Pings(Mutex<BTreeMap<Path, bool>>);

/// Returns the addresses for a name: those of this host's containers, and those of the other replicas that can serve.
pub async fn addresses(daemon: &Arc<Daemon>, found: &Found, pings: &Pings) -> Vec<IpAddr> {
    let seen = daemon.snapshot();
    let view = seen.view();
    let interfaces = found.local.iter().flat_map(|id| view.interfaces_of(id));
    let mut addresses: BTreeSet<IpAddr> = interfaces
        .flat_map(|(endpoint, interface)| view.local.used_interface(endpoint, interface).addresses())
        .collect();

    let is_recorded = addresses.iter().all(|ip| found.recorded.contains(ip));
    let needs_pings = found.local.contains(&found.endpoint) && is_starting(view.local, &found.endpoint);
    if is_recorded && !needs_pings {
        return found.recorded.clone();
    }

    let network = view.local.endpoints_of(&found.endpoint).next().map(|endpoint| endpoint.network);
    let leases = network.iter().flat_map(|network| view.shared.leases_in(network));
    let replicas: Vec<_> =
        leases.filter(|lease| lease.addresses.ips().any(|ip| found.recorded.contains(&ip))).collect();

    let mut silent = BTreeSet::new();
    if needs_pings {
        let remote = replicas.iter().filter(|lease| lease.node != view.me && view.can_serve(lease));
        let paths = remote.filter_map(|lease| Some((lease.node, view.encapsulation_of(lease)?))).collect();
        silent = pings.silent_among(daemon, paths).await;
    }

    let failed = replicas.iter().filter(|lease| !view.can_serve(lease) || silent.contains(&lease.node));
    let failed: BTreeSet<IpAddr> = failed.flat_map(|lease| lease.addresses.ips()).collect();
    addresses.extend(found.recorded.iter().filter(|ip| !failed.contains(*ip)));
    addresses.into_iter().collect()
}

fn is_starting(state: &State, endpoint: &ContainerId) -> bool {
    let started_at_ms = state.container(endpoint).and_then(|container| container.started_at_ms);
    started_at_ms.is_some_and(|at| now_ms().abs_diff(at) < STARTING_MS)
}

impl Pings {
    /// Returns the nodes whose paths do not respond. Each path is probed at most once.
    async fn silent_among(&self, daemon: &Daemon, paths: BTreeSet<Path>) -> BTreeSet<NodeId> {
        let mut has_responded = self.0.lock().await;
        let new: BTreeSet<Path> =
            paths.iter().filter(|path| !has_responded.contains_key(path)).copied().collect();
        let silent = peers::silent_among(daemon, new.clone(), PING_TIMEOUT).await;
        has_responded.extend(new.into_iter().map(|path| (path, !silent.contains(&path))));

        paths.into_iter().filter(|path| !has_responded[path]).map(|(node, _)| node).collect()
    }
}
