//! Synchronizes the state with Docker Engine's lists: records the names of new objects, and removes orphaned objects that Docker
//! no longer lists.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use tokio::sync::watch;
use vswitch_proto::command::{Command, DockerChange, OwnedChange, SharedChange};
use vswitch_proto::id::{ContainerId, EndpointId, Name, NetworkId};

use super::Docker;
use super::address::note_fixed;
use super::aliases::AliasRetries;
use super::compose::missing_aliases;
use super::engine::{EngineClient, EngineEndpoint, EngineError, EngineInventory, Signal};
use super::kept_rules::DockerContainers;
use super::lan::ignored_addresses;
use super::liveness::is_in_use;
use super::orphans::{self, Missing, Orphan};
use crate::dns::docker::search::{Directory, Member};
use crate::endpoints::owned::report_reclaimed;
use crate::host::namespaces::sandbox::Sandbox;
use crate::networks::reclaim::adjust;
use crate::shared::engine_lists::Listed;
use crate::shared::{blocking, random_request_id};
use vswitch_consensus::service::ClusterError;
use vswitch_state::docker::unused_ipv6;
use vswitch_state::{ALIASES_MAX, Container, Phase, State};

/// Maximum interval between listings of Docker's networks and containers when Docker sends no events.
const INTERVAL_MAX: Duration = Duration::from_secs(15);

/// Maximum number of container PIDs requested from Docker per inventory.
const VISITED_AT_ONCE: usize = 64;

/// State that is kept between listings of Docker's networks and containers: which of vswitchd's objects Docker no longer lists,
/// and which endpoints' aliases could not be fetched.
#[derive(Default)]
struct Known {
    missing: Missing,
    unanswered: AliasRetries,
    /// The DNS settings of all endpoints, including those of other drivers.
    members: BTreeMap<EndpointId, Member>,
    containers: DockerContainers,
    /// Whether a listing was completed. The first one inspects all containers, because some may still wait for cluster-wide ports.
    has_listed: bool,
}

/// Keeps the state in sync with Docker Engine for as long as the daemon runs.
pub async fn keep(docker: Docker) {
    let config = &docker.control.daemon.config;
    let grace = Duration::from_secs(config.docker_grace_s.into());
    let interval = (grace / 4).clamp(Duration::from_secs(1), INTERVAL_MAX);
    let engine = EngineClient::new(config.docker_host.clone());
    docker.control.daemon.engine_lists.follow();

    let (signal, mut hints) = watch::channel(Signal::Changed);
    let watching = engine.watch(interval, &signal, &docker.calls);

    let mut known = Known::default();
    let mut is_away = false;
    let following = async {
        while hints.changed().await.is_ok() {
            docker.control.daemon.docker_host.retry_save();

            let signal = *hints.borrow_and_update();
            let followed = match signal {
                Signal::Changed => follow(&docker, &engine, &mut known, grace).await,
                Signal::Ended => Err(EngineError::Ended),
            };
            match followed {
                Ok(()) if std::mem::take(&mut is_away) => tracing::info!("Docker Engine is reachable again"),
                Ok(()) => {}
                Err(error) => {
                    // Restart the grace periods, since Docker's objects are unknown during the outage.
                    known.missing = Missing::default();
                    docker.control.daemon.peers.set_unready(BTreeMap::new());
                    docker.control.daemon.engine_lists.unset(error.is_absence(), Instant::now());

                    // Do not warn on a host that does not use Docker.
                    let is_missed =
                        !error.is_absence() || docker.control.state().docker_networks().next().is_some();
                    if is_missed && !std::mem::replace(&mut is_away, true) {
                        let engine = config.docker_host.display();
                        tracing::warn!(%error, %engine, "cannot fetch container names from Docker");
                    }
                }
            }
        }
    };

    tokio::join!(watching, following);
}

/// Queries Docker Engine for its current objects; call this before removing any of them. Returns the subset of `endpoints` whose
/// containers are still starting.
pub async fn ask_engine(docker: &Docker, endpoints: Vec<ContainerId>) -> Vec<ContainerId> {
    take_census_once(docker).await;

    let daemon = &docker.control.daemon;
    let lists = &daemon.engine_lists;
    let now = Instant::now();
    let missing = endpoints.into_iter().filter(|id| lists.listed_endpoint(id, now) == Listed::No);
    let missing: Vec<Orphan> = missing.map(Orphan::Endpoint).collect();
    if missing.is_empty() || lists.is_away() {
        return Vec::new();
    }

    let engine = EngineClient::new(daemon.config.docker_host.clone());
    match listed_by_networks(&engine, &docker.control.state(), &missing).await {
        Ok(listed) => listed.into_iter().map(|endpoint| super::container_of(&endpoint)).collect(),
        Err(error) => {
            tracing::debug!(%error, "Docker Engine did not respond");
            lists.unset(error.is_absence(), now);
            Vec::new()
        }
    }
}

/// Lists Docker's networks and containers once, on demand. This happens only if no background task tracks Docker Engine, or if
/// Docker was unreachable at the last attempt.
async fn take_census_once(docker: &Docker) {
    let daemon = &docker.control.daemon;
    let state = docker.control.state();
    let lists = &daemon.engine_lists;
    let is_due = !lists.is_followed() || lists.is_away();
    if !is_due || state.docker_networks().next().is_none() {
        return;
    }

    let engine = EngineClient::new(daemon.config.docker_host.clone());
    match engine.inventory(|_| false).await {
        // Docker is back, so wake the background task to take a full inventory.
        Ok(_) if lists.is_followed() => {
            lists.unset(false, Instant::now());
            docker.calls.notify_waiters();
        }
        Ok(inventory) => {
            let mut missing = Missing::default();
            // Treat unlisted objects as missing since daemon startup. Docker needs the plugin to create objects, so none is
            // newer.
            missing.due(&orphans::missing(&state, &inventory), Duration::MAX, daemon.started_at);
            lists.set(missing.unlisted());
        }
        Err(error) => {
            tracing::debug!(%error, "Docker Engine did not respond");
            lists.unset(error.is_absence(), Instant::now());
        }
    }
}

async fn follow(
    docker: &Docker,
    engine: &EngineClient,
    known: &mut Known,
    grace: Duration,
) -> Result<(), EngineError> {
    let nameless = |endpoint: &EndpointId| {
        let found = docker.control.state();
        let container = found.container(&super::container_of(endpoint));
        let is_new = container
            .and_then(Container::owner)
            .is_some_and(|owner| owner.workload.is_none() || !known.has_listed);
        let is_unknown = !known.members.contains_key(endpoint) && !known.unanswered.has_failed(endpoint);
        is_new || is_unknown || known.unanswered.is_due(endpoint)
    };

    // Read the state first, so that a network created in the meantime is not considered missing.
    let state = docker.control.state();
    let mut inventory = engine.inventory(nameless).await?;

    super::readiness::publish(&docker.control.daemon, &inventory);
    known.members.append(&mut inventory.inspected);
    known.members.retain(|endpoint, _| inventory.endpoints.contains_key(endpoint));
    docker.control.docker_dns.set_directory(directory(&known.members, &inventory));

    let mut warnings = missing_aliases(&state, &inventory, &known.members);
    warnings.extend(ignored_addresses(&docker.control.snapshot(), &inventory));
    warnings.extend(super::mistakes::warnings(&docker.control.daemon, &inventory));
    docker.control.daemon.engine_lists.set_warnings(warnings);

    let due = known.missing.due(&orphans::missing(&state, &inventory), grace, Instant::now());
    docker.control.daemon.engine_lists.set(known.missing.unlisted());
    for endpoint in known.unanswered.follow(&inventory) {
        tracing::warn!(endpoint = endpoint.short(), "cannot fetch a container's aliases from Docker Engine");
    }

    let starting = listed_by_networks(engine, &state, &due).await?;
    for orphan in due {
        let is_starting = matches!(orphan, Orphan::Endpoint(id) if starting.contains(&EndpointId(id.0)));
        if !is_starting && !is_in_use(&docker.control, orphan).await {
            take_away(docker, orphan).await;
        }
    }

    find_processes(docker, engine, &inventory).await;
    // Record the names last, since these calls may block. `name_bindings` waits for the cluster.
    name(docker, &inventory).await;
    known.containers.follow(&docker.control, &state, &inventory).await;

    for (id, endpoint) in
        inventory.endpoints.iter().filter(|(_, endpoint)| !endpoint.cluster_ports.is_empty())
    {
        super::cluster_ports::publish(
            &docker.control,
            super::container_of(id),
            endpoint.cluster_ports.clone(),
        )
        .await;
    }

    known.has_listed = true;
    name_bindings(docker, &inventory).await;
    Ok(())
}

/// Completes the DNS settings of each endpoint with the current name of its container, and with whether its network is internal.
fn directory(members: &BTreeMap<EndpointId, Member>, inventory: &EngineInventory) -> Directory {
    let named = members.iter().map(|(endpoint, member)| {
        let mut member = member.clone();
        member.is_internal = inventory.internal_networks.contains(&member.network);
        member
            .names
            .extend(inventory.endpoints[endpoint].name.iter().map(|name| name.as_str().to_lowercase()));
        (super::container_of(endpoint), member)
    });
    Directory::new(named.collect(), inventory.container_names.clone())
}

/// Removes an orphaned object that Docker Engine no longer lists, and reports the removal.
pub async fn take_away(docker: &Docker, orphan: Orphan) {
    if note(docker, orphan.removal()).await {
        let (what, id) = orphan.label();
        report_reclaimed(&docker.control.daemon.feed, what, id);
    }
}

/// Finds the init process of each Docker container whose network namespace cannot be opened at the path that Docker reported. The
/// namespace can then be opened through that process. Failed lookups are retried the next time Docker's containers are listed.
async fn find_processes(docker: &Docker, engine: &EngineClient, inventory: &EngineInventory) {
    let state = docker.control.state();
    let found = &docker.control.host.namespaces.init_processes;
    found.retain(|endpoint| state.container(endpoint).is_some_and(|c| c.phase == Phase::Running));

    let joined = state.owned_endpoints().filter_map(|(endpoint, owner)| {
        Some((endpoint.id, found.sandbox(&endpoint.id, owner.sandbox.clone()?)))
    });
    let joined: Vec<(ContainerId, Sandbox)> = joined.collect();
    let hidden = blocking(move || {
        let hidden = joined.into_iter().filter(|(_, sandbox)| sandbox.open().is_none());
        hidden.map(|(endpoint, _)| endpoint).take(VISITED_AT_ONCE).collect::<Vec<_>>()
    });

    for endpoint in hidden.await {
        let Some(listed) = inventory.endpoints.get(&EndpointId(endpoint.0)) else { continue };
        match engine.first_process(&listed.container).await {
            Ok(Some(process)) => found.set(endpoint, process),
            Ok(None) => {}
            Err(error) => {
                let container = listed.container.short();
                tracing::debug!(%error, container, "cannot fetch a container's PID from Docker Engine");
            }
        }
    }
}

/// Fetches Docker's endpoint list for each network in which an endpoint is about to be removed as orphaned. A container that is
/// slow to start appears in that list, but not in the container list.
async fn listed_by_networks(
    engine: &EngineClient,
    state: &State,
    due: &[Orphan],
) -> Result<BTreeSet<EndpointId>, EngineError> {
    let networks = due.iter().filter_map(|orphan| match orphan {
        Orphan::Endpoint(id) => state.container(id)?.docker_network().copied(),
        _ => None,
    });
    let networks: BTreeSet<NetworkId> = networks.collect();
    let mut listed = BTreeSet::new();
    for network in &networks {
        listed.extend(engine.endpoints_of(network).await?);
    }
    Ok(listed)
}

/// Records Docker's names for its networks and for the containers of its endpoints.
async fn name(docker: &Docker, inventory: &EngineInventory) {
    let state = docker.control.state();
    let cluster = docker.control.snapshot().shared;

    for (id, network) in &inventory.networks {
        let Some(name) = network.name.clone().filter(|_| state.belongs_to_docker(id)) else { continue };
        let is_taken = state.networks().chain(cluster.networks()).any(|n| n.name == name);
        if !is_taken {
            note(docker, DockerChange::NameNetwork { network: *id, name }).await;
        }
    }

    for (id, endpoint) in &inventory.endpoints {
        // An address may have been requested at a protocol level that did not record this.
        for own in state.endpoints_of(&super::container_of(id)) {
            let is_overlay = cluster.network(&own.network).is_some();
            let is_ours =
                |ip: &&IpAddr| is_overlay || state.pools().any(|pool| pool.addresses.contains_key(ip));
            for address in endpoint.fixed.iter().filter(is_ours) {
                _ = note_fixed(&docker.control, own.network, *address, true).await;
            }
        }

        let Some(change) = description(&state, id, endpoint) else { continue };
        let told = endpoint.aliases.as_ref().map_or(0, Vec::len);
        // This is logged only once, since the next inventory finds nothing to change.
        if note(docker, change).await && told > ALIASES_MAX {
            let container = endpoint.container.short();
            tracing::warn!(container, told, "only the first {ALIASES_MAX} aliases of a container are used");
        }
    }
}

fn description(state: &State, id: &EndpointId, listed: &EngineEndpoint) -> Option<OwnedChange> {
    let held = state.container(&super::container_of(id))?;
    let known = held.owner()?.workload == Some(listed.container);
    let name = listed.name.clone().unwrap_or_else(|| held.name.clone());
    let before = held.attachments.first().map_or(&[][..], |attachment| &attachment.aliases);
    let mut aliases: Vec<Name> = listed.aliases.clone().unwrap_or_else(|| before.to_vec());
    aliases.retain(|alias| !unused_ipv6::is_mark(alias));
    if before.iter().any(unused_ipv6::is_mark) || has_dropped_ipv6(state, &held.id, listed) {
        aliases.insert(0, unused_ipv6::mark(&held.id));
    }
    aliases.truncate(ALIASES_MAX);
    let same = known && held.name == name && before == aliases;
    let endpoint = held.id;
    let workload = listed.container;
    (!same).then_some(OwnedChange::Describe { endpoint, workload, name, aliases })
}

/// Whether Docker lists an endpoint without the IPv6 address that it has in the state. Docker 29 drops that address if a sysctl
/// disables IPv6 on the interface.
fn has_dropped_ipv6(state: &State, endpoint: &ContainerId, listed: &EngineEndpoint) -> bool {
    let mut interfaces = state.endpoints_of(endpoint).flat_map(|endpoint| &endpoint.interface);
    matches!(listed.addresses[..], [IpAddr::V4(_)]) && interfaces.any(|interface| interface.ipv6.is_some())
}

/// Reports to the cluster the name of each Docker network that is bound to an overlay network.
async fn name_bindings(docker: &Docker, inventory: &EngineInventory) {
    let seen = docker.control.snapshot();
    let Some(node) = seen.node else { return };
    for binding in seen.shared.bindings_of(node) {
        let name = inventory.networks.get(&binding.docker).and_then(|network| network.name.clone());
        if name.is_none() || name == binding.name {
            continue;
        }

        let change = SharedChange::Bind { network: binding.network, docker: binding.docker, name };
        if let Err(error) = docker.control.daemon.cluster.propose(change, random_request_id()).await {
            tracing::debug!(%error, "cannot send a Docker network's name to the cluster yet");
            // A rejection affects only this binding, but any other error would recur for the rest.
            if !matches!(error, ClusterError::Rejected(_)) {
                return;
            }
        }
    }
}

/// Commits a change, and returns `false` if it failed. A failed change is retried after the next inventory.
async fn note(docker: &Docker, change: impl Into<Command>) -> bool {
    let done = adjust(&docker.control, change).await;
    if let Err(error) = &done {
        tracing::debug!(
            error = error.message,
            "cannot update vswitchd's state to match Docker's containers and networks"
        );
    }
    done.is_ok()
}

#[cfg(test)]
mod tests {
    use vswitch_proto::command::{ContainerKind, CreateContainer, DockerNetwork, Orchestrator, Owner, Scope};

    use super::*;
    use vswitch_state::testing::{Lab, bridge, id32, to};

    /// Returns a state with one endpoint in a dual-stack network, and Docker's description of that endpoint.
    fn with_endpoint() -> (Lab, EndpointId, EngineEndpoint) {
        let mut lab = Lab::new();
        let mut docker = |change: Command| lab.apply(change).unwrap();
        let (id, endpoint) = (NetworkId(id32(1001)), EndpointId(id32(1002)));
        let network = DockerNetwork { id, network: id, scope: Scope::Local, internal: false };
        let mut local = bridge(id, "net");
        local.ipv6 = true;
        docker(DockerChange::AddNetwork { network, local: Some(local) }.into());
        let orchestrator = Orchestrator::Docker { network: id };
        let owner = Owner { orchestrator, workload: None, sandbox: None, interface: "vs0".into() };
        let made = CreateContainer {
            id: super::super::container_of(&endpoint),
            name: "docker-1002".parse().unwrap(),
            kind: ContainerKind::Owned(owner),
            attachments: vec![(to(id), endpoint.into())],
        };
        docker(OwnedChange::Add(made).into());
        let listed = EngineEndpoint {
            container: ContainerId(id32(1003)),
            name: "web".parse().ok(),
            aliases: None,
            addresses: Vec::new(),
            cluster_ports: Vec::new(),
            fixed: Vec::new(),
        };
        (lab, endpoint, listed)
    }

    #[test]
    fn an_ipv6_address_that_docker_drops_becomes_unused() {
        let (mut lab, id, mut listed) = with_endpoint();
        let endpoint = lab.state.endpoint(&id).unwrap().clone();
        listed.addresses = endpoint.interface.as_ref().unwrap().addresses().collect();
        lab.apply(description(&lab.state, &id, &listed).unwrap().into()).unwrap();
        assert!(!lab.state.is_ipv6_unused(&endpoint));

        listed.addresses.retain(IpAddr::is_ipv4);
        lab.apply(description(&lab.state, &id, &listed).unwrap().into()).unwrap();
        assert!(lab.state.is_ipv6_unused(&endpoint));
        assert_eq!(description(&lab.state, &id, &listed), None);
    }

    #[test]
    fn of_too_many_aliases_the_first_are_taken() {
        let (mut lab, endpoint, mut listed) = with_endpoint();
        let aliases: Vec<Name> = (0..100).map(|i| format!("a{i}").parse().unwrap()).collect();
        listed.aliases = Some(aliases.clone());
        let change = description(&lab.state, &endpoint, &listed).unwrap();
        let OwnedChange::Describe { aliases: described, .. } = &change else { panic!("{change:?}") };
        assert_eq!(*described, aliases[..ALIASES_MAX]);
        lab.apply(change.into()).unwrap();
        assert_eq!(description(&lab.state, &endpoint, &listed), None, "told once");
    }
}
