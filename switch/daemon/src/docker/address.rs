//! The IPAM driver for this node's local pools and addresses. Overlay networks are handled in [`leased`](super::leased).

use std::net::IpAddr;
use std::str::FromStr;
use std::sync::Arc;

use ipnet::IpNet;
use vswitch_proto::address::overlap;
use vswitch_proto::api::{Error, ErrorKind};
use vswitch_proto::command::{AddressHolder, DockerChange, Envelope};
use vswitch_proto::docker::{self, ADDRESS_SPACE, Address, Answer, NETWORK_OPTION, Pool};
use vswitch_proto::id::{ContainerId, Name, NetworkId};

use super::liveness::is_in_use;
use super::orphans::Orphan;
use super::{Docker, invalid};
use crate::control::Control;
use crate::control::change::{Change, in_turn};
use crate::control::commit::{commit, propose};
use crate::control::order::Subject;
use crate::endpoints::owned::report_reclaimed;
use crate::networks::reclaim::remove_with_endpoints;
use crate::networks::subnets;
use crate::shared::{error, random_bytes, random_request_id, rejected};
use vswitch_state::allocator::{self, docker::Plugin};
use vswitch_state::{Applied, Container, Interface, State};
use vswitch_sys::lock;

const OPTIONS: &str = "vswitch.";

/// ID of an address pool, which Docker Engine stores and sends back in later calls.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PoolId {
    Local(IpNet),
    /// A subnet of an overlay network, which may not exist yet.
    Cluster {
        network: Name,
        subnet: IpNet,
    },
    /// A pool of an existing overlay network, in the format of older versions. Docker Engine may still have such IDs stored.
    Former {
        network: NetworkId,
        ipv6: bool,
    },
}

impl std::fmt::Display for PoolId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            PoolId::Local(subnet) => write!(f, "local/{subnet}"),
            PoolId::Cluster { network, subnet } => write!(f, "cluster/{network}/{subnet}"),
            PoolId::Former { network, ipv6 } => write!(f, "cluster/{network}/{}", if *ipv6 { 6 } else { 4 }),
        }
    }
}

impl FromStr for PoolId {
    type Err = Error;

    fn from_str(text: &str) -> Result<PoolId, Error> {
        let parsed = match text.split_once('/') {
            Some(("local", subnet)) => subnet.parse().ok().map(PoolId::Local),
            Some(("cluster", rest)) => cluster_pool(rest),
            _ => None,
        };
        parsed.ok_or_else(|| invalid(format!("{text:?} is not a vswitch address pool")))
    }
}

fn cluster_pool(text: &str) -> Option<PoolId> {
    let (network, subnet) = text.split_once('/')?;
    if let ("4" | "6", Ok(network)) = (subnet, network.parse::<NetworkId>()) {
        return Some(PoolId::Former { network, ipv6: subnet == "6" });
    }
    Some(PoolId::Cluster { network: network.parse().ok()?, subnet: subnet.parse().ok()? })
}

/// Validates a request for an address pool.
///
/// # Errors
/// Fails for another driver's address space, a subnet of the wrong IP version, a range without a subnet, or an unknown option.
pub(super) fn check_request(request: &docker::RequestPool) -> Result<(), Error> {
    if request.address_space != ADDRESS_SPACE {
        return Err(invalid(format!(
            "there is no address space {:?}; vswitch uses {ADDRESS_SPACE}",
            request.address_space
        )));
    }

    for prefix in [request.pool, request.sub_pool].into_iter().flatten() {
        if matches!(prefix, IpNet::V6(_)) != request.v6 {
            let family = if request.v6 { "IPv6" } else { "IPv4" };
            return Err(invalid(format!("{prefix} is not an {family} subnet")));
        }
    }
    if request.sub_pool.is_some() && request.pool != request.subnet() {
        return Err(invalid("--ip-range needs a specific --subnet, not only its size"));
    }

    let is_unknown = |key: &&String| key.starts_with(OPTIONS) && *key != NETWORK_OPTION;
    match request.options.keys().find(is_unknown) {
        Some(key) => Err(invalid(format!("there is no --ipam-opt {key}; the only one is {NETWORK_OPTION}"))),
        None => Ok(()),
    }
}

pub(super) fn asked_network(request: &docker::RequestPool) -> Result<Option<Name>, Error> {
    let name = request.options.get(NETWORK_OPTION).filter(|name| !name.is_empty());
    let parsed = name.map(|name| parse_name(name.as_str()));
    parsed.transpose()
}

pub(super) fn parse_name(name: &str) -> Result<Name, Error> {
    name.parse().map_err(|e| invalid(format!("{NETWORK_OPTION}={name:?}: {e}")))
}

/// Allocates a local subnet to Docker Engine: the requested one, or else a free one.
pub async fn request_pool(control: &Control, request: docker::RequestPool) -> Result<Answer, Error> {
    in_turn(Change::new(control), Some(Subject::Subnets), move |turn| async move {
        let control = &turn.control;
        let seen = control.snapshot();
        let mut occupied = subnets::routes().await;
        let config = &control.daemon.config;
        let subnet = match (request.subnet(), request.size()) {
            (Some(subnet), _) => Some(subnet),
            (None, Some(size)) => Some(subnets::local_of_size(config, &seen, request.v6, size, &occupied)?),
            (None, None) => subnets::for_engine(config, &seen, request.v6, &occupied)?,
        };

        occupied.extend(seen.shared.networks().flat_map(|n| &n.pools).map(|pool| pool.subnet));
        // An existing pool can be reused. If its network is orphaned, it is removed once the new network has been validated.
        let new_subnet = request.subnet().filter(|subnet| seen.local.address_pool(subnet).is_none());
        let request = DockerChange::RequestPool {
            subnet,
            ip_range: request.sub_pool,
            ipv6: request.v6,
            occupied,
            seed: random_bytes(),
        };

        take_subnets_from_forgotten(control, new_subnet.as_slice(), &request).await?;
        match propose(control, turn.id, request).await?.0 {
            Applied::PoolGiven { subnet } => {
                Ok(Answer::Pool(Pool { id: PoolId::Local(subnet).to_string(), subnet }))
            }
            other => Err(unexpected(&other)),
        }
    })
    .await
}

/// Frees the `wanted` subnets by removing overlapping Docker networks that Docker Engine no longer has. Such orphaned networks
/// are normally removed after a grace period, but Docker reuses their subnets much sooner. Nothing is removed if `change`, the
/// command that needs the subnets, is itself invalid.
pub async fn take_subnets_from_forgotten(
    control: &Control,
    wanted: &[IpNet],
    change: &DockerChange,
) -> Result<(), Error> {
    let overlaps = |pool: &vswitch_state::Pool| wanted.iter().any(|other| overlap(*other, pool.subnet));
    let state = control.state();
    let now = std::time::Instant::now();

    let conflicting: Vec<NetworkId> = state
        .networks()
        .filter(|network| state.belongs_to_docker(&network.id) && network.pools.iter().any(overlaps))
        .map(|network| network.id)
        .collect();

    let is_forgotten = |network| control.daemon.engine_lists.is_forgotten(network, now);
    if conflicting.is_empty() || !conflicting.iter().all(is_forgotten) {
        return Ok(());
    }

    for network in &conflicting {
        if is_in_use(control, Orphan::Network(*network)).await {
            return Ok(());
        }
    }

    // Applying the change to an empty state reveals errors in the change itself.
    let dry_run = Envelope { request_id: random_request_id(), at_ms: 0, command: change.clone().into() };
    State::new().apply(&dry_run).map_err(|refusal| rejected(&refusal))?;

    for network in conflicting {
        remove_with_endpoints(control, &network, random_request_id()).await?;
        report_reclaimed(&control.daemon.feed, "network", network.to_string());
    }
    Ok(())
}

/// Releases an address pool. A missing pool is not an error.
pub async fn release_pool(control: &Control, subnet: IpNet) -> Result<Answer, Error> {
    in_turn(Change::new(control), Some(Subject::Subnets), move |turn| async move {
        if turn.control.state().address_pool(&subnet).is_some() {
            commit(&turn.control, turn.id, DockerChange::ReleasePool { subnet }, None).await?;
        }
        Ok(Answer::NOTHING)
    })
    .await
}

/// Records that an endpoint is about to release its addresses. When Docker releases them, the endpoint's container is no longer known.
pub fn note_stop(docker: &Docker, id: &ContainerId) {
    let state = docker.control.state();
    let container = state.container(id).and_then(Container::owner).and_then(|owner| owner.workload);
    // The container may have been renamed since it asked for its addresses, or may have asked an earlier daemon.
    let name = container.and(state.container(id)).map(|described| &described.name);
    let now = docker.control.daemon.started_at.elapsed();

    for endpoint in state.endpoints_of(id) {
        if let Some(name) = name.filter(|_| state.reservation(&endpoint.id).is_some()) {
            allocator::docker::note_name(&docker.control, endpoint.id, name);
        }

        let mut stops = lock(&docker.stops);
        for ip in endpoint.interface.iter().flat_map(Interface::addresses) {
            if state.pools().any(|pool| pool.addresses.contains_key(&ip)) {
                stops.insert(ip, endpoint.network, container, now);
                if let Some(name) = name {
                    stops.note_user(ip, name.clone());
                }
            }
        }
    }
}

pub async fn request_address(
    docker: &Docker,
    subnet: IpNet,
    request: docker::RequestAddress,
) -> Result<Answer, Error> {
    let stops = Arc::clone(&docker.stops);
    // A new network must not inherit the stops of a removed one.
    if request.options.is_gateway() {
        let state = docker.control.state();
        let used: Vec<_> =
            state.pools().filter(|pool| state.network_of_pool(&pool.subnet).is_some()).collect();
        lock(&stops).retain(|ip| used.iter().any(|pool| pool.subnet.contains(ip)));
    }

    let has_joint_stop = lock(&stops).has_joint_stop(|ip| subnet.contains(ip));
    if has_joint_stop && request.address.is_none() {
        let existing = docker.containers().await;
        lock(&stops).mark_removed(existing.as_ref());
    }

    in_turn(Change::new(&docker.control), Some(Subject::Subnets), move |turn| async move {
        let holder = match request.options.mac {
            _ if request.options.is_gateway() => AddressHolder::Gateway,
            Some(mac) => AddressHolder::Interface(mac),
            None => AddressHolder::Nobody,
        };

        // A new pool may be meant for the overlay network with this subnet, so it gets the same gateway.
        let seen = turn.control.snapshot();
        let is_new_gateway =
            holder == AddressHolder::Gateway && seen.local.network_of_pool(&subnet).is_none();
        let gateway = seen
            .shared
            .networks()
            .flat_map(|network| &network.pools)
            .find_map(|pool| (is_new_gateway && pool.subnet == subnet).then_some(pool.gateway));

        let network =
            seen.local.network_of_pool(&subnet).filter(|_| matches!(holder, AddressHolder::Interface(_)));
        let name = request.options.container_name();
        let address = request.address.or(gateway).or_else(|| {
            network.and(seen.local.preferred_address(&subnet, holder, name.as_ref(), &lock(&stops)))
        });

        let ask = DockerChange::RequestAddress { subnet, address, holder };
        match propose(&turn.control, turn.id, ask).await?.0 {
            Applied::AddressGiven { address } => {
                lock(&stops).remove(&address);
                if let Some(name) = name {
                    lock(&stops).note_user(address, name);
                }
                if let Some(network) = network {
                    note_fixed(&turn.control, network.id, address, request.address.is_some()).await?;
                }
                Ok(given(address, subnet))
            }
            other => Err(unexpected(&other)),
        }
    })
    .await
}

/// Records whether a container asked for its address.
pub async fn note_fixed(
    control: &Control,
    network: NetworkId,
    address: IpAddr,
    is_fixed: bool,
) -> Result<(), Error> {
    if control.state().is_fixed(&network, address) != is_fixed {
        propose(control, random_request_id(), DockerChange::SetFixed { network, address, is_fixed }).await?;
    }
    Ok(())
}

/// Releases an address. Does nothing if `address` is `None` or the pool does not exist.
pub async fn release_address(
    control: &Control,
    subnet: IpNet,
    address: Option<IpAddr>,
) -> Result<Answer, Error> {
    in_turn(Change::new(control), None, move |turn| async move {
        let Some(address) = address else { return Ok(Answer::NOTHING) };
        if turn.control.state().address_pool(&subnet).is_some() {
            let release = DockerChange::ReleaseAddress { subnet, address };
            commit(&turn.control, turn.id, release, None).await?;
        }
        Ok(Answer::NOTHING)
    })
    .await
}

pub fn given(address: IpAddr, subnet: IpNet) -> Answer {
    let address = IpNet::new(address, subnet.prefix_len()).expect("an address is of its pool's family");
    Answer::Address(Address { address })
}

fn unexpected(applied: &Applied) -> Error {
    error(ErrorKind::Failed, format!("internal error in vswitchd: an address request returned {applied:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn impossible_requests_for_pools_are_refused() {
        let asked = |body: &str| serde_json::from_str::<docker::RequestPool>(body).unwrap();
        let refused = |body: &str| check_request(&asked(body)).unwrap_err().message;
        assert!(refused("{}").contains("no address space"));
        assert!(refused(r#"{"AddressSpace":"LocalDefault"}"#).contains("no address space"));
        let six = refused(r#"{"AddressSpace":"vswitch","Pool":"10.9.0.0/24","V6":true}"#);
        assert_eq!(six, "10.9.0.0/24 is not an IPv6 subnet");
        let four = refused(r#"{"AddressSpace":"vswitch","Pool":"10.9.0.0/24","SubPool":"fd00::/64"}"#);
        assert_eq!(four, "fd00::/64 is not an IPv4 subnet");
        let option = refused(r#"{"AddressSpace":"vswitch","Options":{"vswitch.colour":"red"}}"#);
        assert!(option.contains("vswitch.colour") && option.contains("vswitch.network"), "{option}");
        let network = r#"{"AddressSpace":"vswitch","Options":{"vswitch.network":"NAME","other":"x"}}"#;
        let network = |name: &str| asked(&network.replace("NAME", name));
        assert!(check_request(&network("blue")).is_ok());
        assert_eq!(asked_network(&network("blue")).unwrap().unwrap().as_str(), "blue");
        assert_eq!(asked_network(&network("")).unwrap(), None);
        assert!(asked_network(&network("a/b")).unwrap_err().message.contains("a/b"));
    }

    #[test]
    fn pool_ids_round_trip() {
        for text in [
            "local/172.18.0.0/16",
            "local/fd00::/64",
            "cluster/blue/10.5.0.0/24",
            "cluster/blue.net_6/fd05::/64",
        ] {
            assert_eq!(text.parse::<PoolId>().unwrap().to_string(), text);
        }
        let network = NetworkId([0xab; 32]);
        for (text, ipv6) in [(format!("cluster/{network}/4"), false), (format!("cluster/{network}/6"), true)]
        {
            let former: PoolId = text.parse().unwrap();
            assert_eq!((former.to_string(), former), (text, PoolId::Former { network, ipv6 }));
        }
        for text in ["", "local/", "local/172.18.0.0", "172.18.0.0/16", "cluster/7/4", "cluster//10.5.0.0/24"]
        {
            assert!(
                text.parse::<PoolId>().unwrap_err().message.contains("is not a vswitch address pool"),
                "{text}"
            );
        }
    }
}
