//! Finds the Docker networks and endpoints that are valid, but are not what their user has meant.
//!
//! These are a local network with the name of a shared one, and network options that were given to the IPAM driver or to an endpoint. They
//! are refused only if the project cannot have run before, and are otherwise reported. Compose may recreate a network at every boot, but
//! an overlay network outlives that.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use ipnet::IpNet;
use tokio::time::timeout;
use vswitch_proto::api::Error;
use vswitch_proto::command::options::NetworkOption;
use vswitch_proto::command::options::permissions::omitted_flags;
use vswitch_proto::command::{NetworkKind, RATE_OPTION, Scope};
use vswitch_proto::docker::{CreateEndpoint, CreateNetwork, NETWORK_OPTION, WIRE_OPTION};
use vswitch_proto::id::NetworkId;
use vswitch_state::{Network, State};
use vswitch_sys::lock;

use super::engine::{EngineClient, EngineInventory, EngineNetwork};
use super::leased::shared_network;
use super::{Docker, invalid};
use crate::shared::Daemon;

/// Maximum time to wait for Docker's description of a network.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The new objects that cannot be checked until a later call.
#[derive(Default)]
pub struct Unchecked {
    /// The network options that were given as `--ipam-opt`, by the subnet of their pool. Docker asks for pools before it names the network.
    pool_options: Mutex<BTreeMap<IpNet, BTreeMap<String, String>>>,
    /// The networks that this process has created and that have not had an endpoint, each with whether its overlay network is new too.
    /// Docker describes a network only after creating it, and does not respond while it restarts containers at boot.
    networks: Mutex<BTreeMap<NetworkId, bool>>,
}

impl Unchecked {
    pub fn add_pool(&self, subnet: IpNet, mut options: BTreeMap<String, String>) {
        options.retain(|option, _| NetworkOption::named(option).is_some());
        if options.is_empty() {
            self.forget_pool(&subnet);
        } else {
            lock(&self.pool_options).insert(subnet, options);
        }
    }

    pub fn forget_pool(&self, subnet: &IpNet) {
        lock(&self.pool_options).remove(subnet);
    }

    /// Checks that a request for a new overlay network has all network options that were given for its pools.
    pub fn check_pool_options(&self, request: &CreateNetwork) -> Result<(), Error> {
        let pools = lock(&self.pool_options);
        let subnets = request.ipv4.iter().chain(&request.ipv6).filter_map(|data| data.pool);
        let mut options = subnets.filter_map(|subnet| pools.get(&subnet)).flatten();
        match options.find(|(option, _)| !request.options.generic.contains_key(*option)) {
            Some((option, value)) => Err(invalid(explain_misplaced(option, value, "the IPAM driver"))),
            None => Ok(()),
        }
    }

    pub fn add_network(&self, state: &State, network: NetworkId, is_new_overlay: bool) {
        let mut networks = lock(&self.networks);
        networks.retain(|other, _| state.docker_network(other).is_some());
        networks.insert(network, is_new_overlay);
    }
}

/// Checks a new endpoint, and also its network if the endpoint is the first.
///
/// # Errors
/// Fails if either has a mistake and the project is new.
pub async fn check_endpoint(docker: &Docker, request: &CreateEndpoint) -> Result<(), Error> {
    let daemon = &docker.control.daemon;
    let mut options = request.options.clone();
    options.remove(RATE_OPTION);
    let of_endpoint = find_misplaced(daemon, &request.network, &options, "a container's connection");

    let unchecked = lock(&docker.unchecked.networks).get(&request.network).copied();
    if let Some(is_new_overlay) = unchecked {
        let engine = EngineClient::new(daemon.config.docker_host.clone());
        if let Ok(Ok(listed)) = timeout(INSPECT_TIMEOUT, engine.network(&request.network)).await
            && (is_new_overlay || listed.project.is_none())
            && let Some(mistake) = of_network(daemon, &request.network, &listed).or(of_endpoint.clone())
        {
            return Err(invalid(mistake));
        }
        lock(&docker.unchecked.networks).remove(&request.network);
    }

    if let Some(mistake) = of_endpoint {
        tracing::warn!(endpoint = request.endpoint.short(), "{mistake}");
    }
    Ok(())
}

/// Returns a warning for each of Docker's networks that has a mistake.
pub fn warnings(daemon: &Daemon, inventory: &EngineInventory) -> Vec<String> {
    inventory.networks.iter().filter_map(|(id, listed)| of_network(daemon, id, listed)).collect()
}

fn of_network(daemon: &Daemon, id: &NetworkId, listed: &EngineNetwork) -> Option<String> {
    let seen = daemon.snapshot();
    let is_local = seen.local.docker_network(id)?.scope == Scope::Local;
    let mut options = listed.ipam_options.clone();
    if !is_local {
        options.remove(NETWORK_OPTION);
    } else if let Some(shared) = listed.name.as_ref().and_then(|name| shared_network(&seen, name)) {
        return Some(explain_namesake(shared));
    }

    let name = listed.name.as_ref().map_or_else(|| id.short(), ToString::to_string);
    find_misplaced(daemon, id, &options, &format!("the IPAM driver of Docker network {name}"))
}

/// Describes the first of `options` that is meant for the Docker network `id`, but that the network does not have.
fn find_misplaced(
    daemon: &Daemon,
    id: &NetworkId,
    options: &BTreeMap<String, String>,
    place: &str,
) -> Option<String> {
    let seen = daemon.snapshot();
    let (_, network) = seen.view().docker_network(id)?;
    let mtu = daemon.settings().mtu_of(seen.view(), network);

    let mut known = options
        .iter()
        .filter(|(option, _)| NetworkOption::named(option).is_some() || *option == NETWORK_OPTION);
    let (option, value) =
        known.find(|option| network.check_has_options([*option].into_iter(), mtu).is_err())?;
    Some(explain_misplaced(option, value, place))
}

fn explain_misplaced(option: &str, value: &str, place: &str) -> String {
    format!(
        "{option} has no effect as an option of {place}: create the network with -o {option}={value} instead, or in Compose with the \
         network's driver_opts"
    )
}

fn explain_namesake(shared: &Network) -> String {
    let name = &shared.name;
    let mut flags = vec![match shared.kind {
        NetworkKind::Addressed => "--ipam-driver vswitch".to_owned(),
        NetworkKind::Unaddressed => "--ipam-driver null".to_owned(),
        NetworkKind::Wire => format!("--ipam-driver null -o {WIRE_OPTION}=on"),
    }];
    if shared.pool(true).is_some() {
        flags.push("--ipv6".into());
    }
    flags.extend(shared.pools.iter().map(|pool| format!("--subnet {}", pool.subnet)));
    flags.extend(omitted_flags(shared.options.text(), &BTreeMap::new(), shared.internal));

    format!(
        "Docker network {name} exists only on this host, and is not the cluster's shared network {name}: give it another name, or run \
         `docker network rm {name} && docker network create -d vswitch {} -o {NETWORK_OPTION}={name} {name}`",
        flags.join(" ")
    )
}
