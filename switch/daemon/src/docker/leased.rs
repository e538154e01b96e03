//! Handles the parts of Docker's calls that concern overlay networks and need the cluster's agreement.
//!
//! Like all cluster requests, these run before the local change starts, so they do not block other changes. The overlay network
//! itself serves as the address pool. Docker requests pools before it creates a network, so the pool's options name the overlay
//! network. If that network does not exist yet, it is [`planned`](super::planned). The Docker network is bound to it afterwards
//! ([`network`](super::network)), without involving the cluster.
//!
//! The [allocator](vswitch_state::allocator::docker) leases an address as soon as Docker requests it. Docker's endpoint is created
//! later and takes over the [`Reservation`].

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use tokio::time::{Instant, timeout, timeout_at};
use vswitch_proto::address::overlap;
use vswitch_proto::api::{Error, ErrorKind};
use vswitch_proto::command::{Attachment, DockerChange, Reservation, SharedChange};
use vswitch_proto::docker::{self, Answer, Pool};
use vswitch_proto::id::{ContainerId, EndpointId, MacAddr, Name, NetworkId};

use super::address::{PoolId, given, note_fixed};
use super::engine::EngineClient;
use super::inventory::take_away;
use super::orphans::Orphan;
use super::planned::Planned;
use super::{Docker, conflict, invalid, provisional_name};
use crate::control::change::Change;
use crate::control::leases::settle_soon;
use crate::endpoints::lan;
use crate::networks::reclaim::adjust;
use crate::networks::{overlay, subnets};
use crate::shared::{cluster_failed, error, random_bytes, random_request_id, rejected};
use vswitch_consensus::service::ClusterError;
use vswitch_state::allocator::docker::{Plugin, Request};
use vswitch_state::allocator::{self, Node, late};
use vswitch_state::shared::SharedApplied;
use vswitch_state::{Network, Rejected, Snapshot, default_gateway};

/// Maximum time to wait for a new overlay network to be replicated from another node to this node.
const ARRIVAL_TIMEOUT: Duration = Duration::from_millis(500);

/// Maximum time to wait for Docker's list of containers. Docker does not answer while it restarts its containers at startup.
const LIST_TIMEOUT: Duration = Duration::from_millis(500);

/// Timeout for the release of an address, or the removal of a network, to take effect in the cluster.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(500);

/// Answers Docker's request for an address pool with the subnet of an overlay network. If the overlay network does not exist yet,
/// a subnet is chosen and remembered until Docker creates the network.
pub async fn request_pool(
    docker: &Docker,
    name: &Name,
    request: &docker::RequestPool,
    until: Instant,
) -> Result<Answer, Error> {
    let subnet = match search_shared(docker, name, until).await? {
        Some(seen) => {
            let network = shared_network(&seen, name).expect("it was just found");
            check_pool(network, request, &subnets::routes().await)?
        }
        None => plan_shared_pool(docker, name, request).await?,
    };
    let id = PoolId::Cluster { network: name.clone(), subnet };
    Ok(Answer::Pool(Pool { id: id.to_string(), subnet }))
}

/// Looks up an overlay network like [`find_shared`], but catches up with the cluster in case another host has just created it.
pub async fn search_shared(docker: &Docker, name: &Name, until: Instant) -> Result<Option<Snapshot>, Error> {
    let cluster = &docker.control.daemon.cluster;
    let found = find_shared(docker, name);
    if found.is_some() || cluster.node().is_none() {
        return Ok(found);
    }
    in_time(until, async { cluster.linearizable_read().await.map_err(cluster_failed) }).await?;
    Ok(find_shared(docker, name))
}

/// Returns the current snapshot if it contains the named overlay network.
fn find_shared(docker: &Docker, name: &Name) -> Option<Snapshot> {
    let seen = docker.control.snapshot();
    shared_network(&seen, name).is_some().then_some(seen)
}

pub(super) fn shared_network<'a>(seen: &'a Snapshot, name: &Name) -> Option<&'a Network> {
    seen.shared.networks().find(|network| network.name == *name)
}

/// Checks Docker's pool request against an overlay network, and returns the network's subnet. Also fails if Docker requested no
/// particular subnet and the network's subnet overlaps with the host's `routes`. Docker would reject that subnet and repeat its
/// request forever.
fn check_pool(network: &Network, request: &docker::RequestPool, routes: &[IpNet]) -> Result<IpNet, Error> {
    let name = &network.name;
    if !network.kind.has_addresses() {
        return Err(invalid(format!(
            "network {name} has no addresses: use --ipam-driver null instead of vswitch"
        )));
    }

    let Some(pool) = network.pool(request.v6) else {
        return Err(invalid(format!(
            "network {name} has no IPv6 subnet; omit --ipv6, or recreate the overlay network with --ipv6"
        )));
    };
    let subnet = pool.subnet;

    let has_other_size = request.size().is_some_and(|size| size != subnet.prefix_len());
    if has_other_size || request.subnet().is_some_and(|asked| asked != subnet) {
        return Err(differs(name, "subnet", subnet));
    }
    if request.sub_pool.is_some() && request.sub_pool != pool.ip_range {
        return Err(differs(name, "ip-range", pool.ip_range.unwrap_or(subnet)));
    }

    match routes.iter().find(|route| overlap(**route, subnet)) {
        Some(route) if request.subnet().is_none() => Err(conflict(format!(
            "the subnet {subnet} of network {name} overlaps with the route {route} of this host; add --subnet {subnet} to use \
             it anyway"
        ))),
        _ => Ok(subnet),
    }
}

/// Returns the error for a Docker network that differs from its overlay network, which has `value` for the flag `setting`.
pub(super) fn differs(name: &Name, setting: &str, value: impl std::fmt::Display) -> Error {
    conflict(format!(
        "network {name} has the {setting} {value}: use --{setting} {value}; to change it, remove the Docker network on every \
         host, and run `vswitchctl network rm {name}`"
    ))
}

async fn plan_shared_pool(
    docker: &Docker,
    name: &Name,
    request: &docker::RequestPool,
) -> Result<IpNet, Error> {
    let seen = docker.control.snapshot();
    let mut occupied = subnets::routes().await;
    occupied.extend(seen.local.networks().flat_map(|n| &n.pools).map(|pool| pool.subnet));
    let network = NetworkId(random_bytes());
    docker.planned.plan(name, request, |avoided| {
        occupied.extend(avoided);
        if let Some(size) = request.size() {
            return subnets::overlay_of_size(&seen, request.v6, size, &occupied);
        }
        seen.shared.plan_subnet(request.subnet(), request.v6, &network, &occupied).map_err(|e| rejected(&e))
    })
}

/// Creates the overlay network for which Docker has requested address pools, unless it already exists. Returns its ID if this
/// call created it.
///
/// If another host creates the network concurrently, that network is used. Its settings are compared with Docker's request later,
/// when the Docker network is bound to it.
pub async fn make_network(
    docker: &Docker,
    name: &Name,
    request: &docker::CreateNetwork,
    until: Instant,
) -> Result<Option<NetworkId>, Error> {
    let is_there = docker.control.state().docker_network(&request.network).is_some();
    if is_there || find_shared(docker, name).is_some() {
        return Ok(None);
    }
    let Some(create) = docker.planned.network(name, request) else { return Ok(None) };
    let made = in_time(until, overlay::create(&docker.control, create, random_request_id())).await;
    if let Err(refusal) = made {
        let is_taken = refusal == rejected(&Rejected::NetworkNameTaken(name.clone()));
        let is_there = is_taken && arrives(docker, name, until).await;
        return if is_there { Ok(None) } else { Err(refusal) };
    }
    Ok(shared_network(&docker.control.snapshot(), name).map(|network| network.id))
}

async fn arrives(docker: &Docker, name: &Name, until: Instant) -> bool {
    let mut changes = docker.control.daemon.cluster.watch();
    let arrival = async {
        while find_shared(docker, name).is_none() {
            changes.changed().await.ok()?;
        }
        Some(())
    };
    let arrived = timeout_at(until.min(Instant::now() + ARRIVAL_TIMEOUT), arrival).await;
    matches!(arrived, Ok(Some(())))
}

fn find_pool(docker: &Docker, pool: PoolId) -> Result<(Name, IpNet), Error> {
    docker.control.daemon.check_cluster_files()?;
    let (id, ipv6) = match pool {
        PoolId::Local(subnet) => {
            return Err(invalid(format!("{subnet} is not an address pool of an overlay network")));
        }
        PoolId::Cluster { network, subnet } => return Ok((network, subnet)),
        PoolId::Former { network, ipv6 } => (network, ipv6),
    };

    let seen = docker.control.snapshot();
    let network = seen.shared.network(&id);
    match network.and_then(|network| Some((network.name.clone(), network.pool(ipv6)?.subnet))) {
        None if is_out_of_view(docker, &seen) => Err(late()),
        None => Err(gone()),
        Some(found) => Ok(found),
    }
}

/// Returns whether this node is a cluster member but has not loaded the cluster state yet.
fn is_out_of_view(docker: &Docker, seen: &Snapshot) -> bool {
    seen.node.is_none() && docker.control.daemon.cluster.node().is_some()
}

pub async fn request_address(
    docker: &Docker,
    pool: PoolId,
    request: &docker::RequestAddress,
    until: Instant,
) -> Result<Answer, Error> {
    let (name, subnet) = find_pool(docker, pool)?;

    let seen = docker.control.snapshot();
    let network = shared_network(&seen, &name);
    let found = network.and_then(|n| Some((n, n.pools.iter().find(|pool| pool.subnet == subnet)?)));
    let Some((network, pool)) = found else {
        if is_out_of_view(docker, &seen) {
            return Err(late());
        }
        return planned_address(&docker.planned, &name, subnet, request);
    };

    let gateway = pool.gateway;
    let address = match request.options.mac {
        _ if request.options.is_gateway() && request.address.is_none_or(|asked| asked == gateway) => gateway,
        _ if request.options.is_gateway() => {
            return Err(invalid(format!(
                "network {name} has the gateway {gateway}; omit --gateway, or specify that gateway"
            )));
        }
        // The Docker network is bound to an earlier overlay network with the same name.
        Some(_) if !seen.local.docker_networks().any(|docker| docker.network == network.id) => {
            return Err(gone());
        }
        Some(mac) => {
            let leased = lease_address(docker, network, mac, pool.is_ipv6(), request, until).await?;
            note_fixed(&docker.control, network.id, leased, request.address.is_some()).await?;
            leased
        }
        None => {
            let aux = request.address.filter(|ip| pool.aux_addresses.values().any(|aux| aux == ip));
            let how = "omit --aux-address, or recreate the network";
            aux.ok_or_else(|| {
                invalid(format!("auxiliary addresses of network {name} are set when it is created; {how}"))
            })?
        }
    };

    Ok(given(address, subnet))
}

/// Answers Docker's request for a gateway or auxiliary address in an overlay network that has not been created yet. The address
/// is fully validated later, when the network is created.
fn planned_address(
    planned: &Planned,
    name: &Name,
    subnet: IpNet,
    request: &docker::RequestAddress,
) -> Result<Answer, Error> {
    if !planned.has(name, &subnet) {
        return Err(gone());
    }
    let is_gateway = request.options.is_gateway();
    let address = match request.address {
        Some(address) if !subnet.contains(&address) => {
            return Err(invalid(format!("{address} is not in the subnet {subnet}")));
        }
        Some(address) if is_gateway || request.options.mac.is_none() => address,
        None if is_gateway => default_gateway(subnet),
        _ => return Err(gone()),
    };
    Ok(given(address, subnet))
}

/// Returns the address that is already reserved for an interface, or leases a new one.
async fn lease_address(
    docker: &Docker,
    network: &Network,
    mac: MacAddr,
    is_ipv6: bool,
    asked: &docker::RequestAddress,
    until: Instant,
) -> Result<IpAddr, Error> {
    // Serialize calls per interface, so that a repeated call gets the same response even while the first is still running.
    let _turn = in_time(until, async { Ok(docker.planned.turn(mac).lock().await) }).await?;
    let until = docker.control.now() + until.saturating_duration_since(Instant::now());
    let name = asked.options.container_name();
    let request = Request { network, mac, name: name.as_ref(), is_ipv6, wanted: asked.address, until };
    let reservation = allocator::docker::request(&docker.control, docker, request).await?;
    reservation.addresses.ips().find(|ip| ip.is_ipv6() == is_ipv6).ok_or_else(gone)
}

impl Plugin for Docker {
    async fn commit(&self, change: DockerChange) -> Result<(), Error> {
        adjust(&self.control, change).await
    }

    async fn containers(&self) -> Option<BTreeSet<ContainerId>> {
        let engine = EngineClient::new(self.control.daemon.config.docker_host.clone());
        let listed = timeout(LIST_TIMEOUT, engine.containers()).await.ok()?.ok()?;
        if listed.has_new {
            return None;
        }
        Some(listed.ids)
    }

    async fn reclaim(&self, reservation: EndpointId, endpoint: Option<ContainerId>) {
        for orphan in endpoint.map(Orphan::Endpoint).into_iter().chain([Orphan::Reservation(reservation)]) {
            take_away(self, orphan).await;
        }
    }

    async fn prepare(&self, id: EndpointId, attachment: &mut Attachment) -> Result<Name, Error> {
        self.control.daemon.check_encryption(&attachment.network)?;
        let name = provisional_name(&id.short());
        if self.control.snapshot().shared.network(&attachment.network).is_some_and(Network::has_parent) {
            lan::assign(&mut Change::new(&self.control), &name, "", attachment).await?;
        }
        Ok(name)
    }
}

/// Releases an address in an overlay network. If the cluster is unreachable, the address is released on this node at once and in
/// the cluster later. If the pool names a network that this node does not know, the address is looked up among this node's
/// address reservations in all such networks.
pub async fn release_address(
    docker: &Docker,
    pool: PoolId,
    address: Option<IpAddr>,
    until: Instant,
) -> Result<Answer, Error> {
    let seen = docker.control.snapshot();
    let network = match pool {
        PoolId::Local(_) => None,
        PoolId::Cluster { network, .. } => shared_network(&seen, &network).map(|n| n.id),
        PoolId::Former { network, .. } => Some(network),
    };

    let is_it = |reservation: &&Reservation| {
        let other = reservation.network;
        network.map_or_else(|| seen.shared.network(&other).is_none(), |network| network == other)
            && reservation.addresses.ips().any(|ip| Some(ip) == address)
    };

    // A renumbered endpoint keeps its reservation, so two may have the address. Docker usually deletes the endpoint first.
    let found = seen.local.reservations().filter(is_it).map(|found| found.endpoint);
    if let Some(endpoint) = found.min_by_key(|id| seen.local.endpoint(id).is_some()) {
        // Docker 29 releases only the IPv6 address of a live endpoint if a sysctl disables IPv6 on the interface.
        if address.is_some_and(|ip| ip.is_ipv6()) && seen.local.endpoint(&endpoint).is_some() {
            return Ok(Answer::NOTHING);
        }

        allocator::docker::release(&docker.control, docker, endpoint).await?;
        settle_by(docker, until).await;
    }
    Ok(Answer::NOTHING)
}

/// Brings the cluster's record of this node's address leases and Docker networks up to date. Waits only briefly, and never past
/// `until`. Any remaining work is completed later.
pub async fn settle_by(docker: &Docker, until: Instant) {
    _ = timeout_at(until.min(Instant::now() + RELEASE_TIMEOUT), settle_soon(&docker.control)).await;
}

/// Proposes a change to the cluster.
///
/// # Errors
/// Fails if the cluster rejects the change or does not respond by `until`.
pub async fn ask(docker: &Docker, change: SharedChange, until: Instant) -> Result<SharedApplied, Error> {
    // Only a network removal needs a warning that it may still take effect. A late release is harmless.
    let may_last = matches!(change, SharedChange::RemoveNetwork { .. });
    let failed = |error: ClusterError| cluster_failed(if may_last { error } else { error.without_effect() });
    let asked = docker.control.daemon.cluster.propose(change, random_request_id());
    in_time(until, async { asked.await.map_err(failed) }).await
}

pub(super) async fn in_time<T>(
    until: Instant,
    asked: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    timeout_at(until, asked).await.unwrap_or_else(|_| Err(late()))
}

pub(super) fn gone() -> Error {
    error(
        ErrorKind::NotFound,
        "the overlay network no longer exists; remove the Docker network and create it again",
    )
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn all_questions_of_a_call_have_one_deadline() {
        let start = Instant::now();
        let until = start + Duration::from_secs(1);
        tokio::time::sleep(Duration::from_millis(600)).await;
        for _ in 0..2 {
            let late = in_time::<()>(until, pending()).await.unwrap_err();
            assert_eq!((late.kind, start.elapsed().as_secs()), (ErrorKind::NoQuorum, 1));
            assert!(late.message.contains("cluster health"), "{}", late.message);
        }
    }

    #[test]
    fn a_planned_network_gives_what_the_engine_asks_for() {
        let planned = Planned::default();
        let (name, subnet): (Name, IpNet) = ("blue".parse().unwrap(), "10.5.0.0/24".parse().unwrap());
        let ask = |planned: &Planned, address: &str, options: &str| {
            let body = format!(r#"{{"PoolID":"p","Address":"{address}","Options":{options}}}"#);
            planned_address(planned, &name, subnet, &serde_json::from_str(&body).unwrap())
        };
        let gateway = r#"{"RequestAddressType":"com.docker.network.gateway"}"#;
        assert!(ask(&planned, "", gateway).is_err(), "no engine has asked for the pool");
        let pool = serde_json::from_str(r#"{"AddressSpace":"vswitch","Pool":"10.5.0.0/24"}"#).unwrap();
        planned.plan(&name, &pool, |_| Ok(subnet)).unwrap();
        let given_as = |address: &str| Ok(given(address.parse().unwrap(), subnet));
        assert_eq!(ask(&planned, "", gateway), given_as("10.5.0.1"));
        assert_eq!(ask(&planned, "10.5.0.254", gateway), given_as("10.5.0.254"));
        assert_eq!(ask(&planned, "10.5.0.9", "null"), given_as("10.5.0.9"));
        let interface = r#"{"com.docker.network.endpoint.macaddress":"02:42:0a:00:00:09"}"#;
        for (address, options) in [
            ("", "null"),
            ("", interface),
            ("10.5.0.9", interface),
            ("10.6.0.9", gateway),
            ("fd00::1", gateway),
        ] {
            assert!(ask(&planned, address, options).is_err(), "{address} {options}");
        }
    }
}
