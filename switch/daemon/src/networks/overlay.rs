//! Creates and removes overlay networks through the cluster. That may take seconds, so it is done without holding a `Turn`, which
//! would block other changes.

use std::net::IpAddr;
use std::time::Instant;

use vswitch_proto::api::{Created, Error, ErrorKind, NetworkCreate};
use vswitch_proto::command::{CreateNetwork, DockerChange, Driver, SharedChange};
use vswitch_proto::id::{NetworkId, RequestId};

use super::reclaim::adjust;
use super::{kind, pool, subnets};
use crate::cluster::address::public_endpoint;
use crate::control::Control;
use crate::control::leases::settle_soon;
use crate::shared::engine_lists::{Listed, not_listed_yet};
use crate::shared::unanswered::Asked;
use crate::shared::{cluster_failed, error, random_bytes, rejected};
use vswitch_consensus::service::ClusterError;
use vswitch_datapath::frame::headers::VLAN_TAG_BYTES;
use vswitch_proto::command::options::{
    ENCRYPTED_OPTION, LAN_OPTION, MTU_MIN, MTU_OPTION, OptionValues, leaves_encryption_open,
};
use vswitch_proto::stored;
use vswitch_proto::wire::encapsulation::Encapsulation;
use vswitch_state::Rejected;
use vswitch_state::shared::{Shared, SharedApplied};

/// Creates an overlay network. A node that is not in a cluster first creates a single-node cluster, unless it is configured to
/// join a cluster. That cluster may already use the network's name and addresses.
pub async fn create(control: &Control, request: NetworkCreate, id: RequestId) -> Result<Created, Error> {
    let cluster = &control.daemon.cluster;
    if control.state().networks().any(|network| network.name == request.name) {
        return Err(rejected(&Rejected::NetworkNameTaken(request.name)));
    }
    if let Some(reason) = control.daemon.pending_join() {
        return Err(error(ErrorKind::NoQuorum, reason));
    }

    if control.daemon.config.cluster_store.is_none() {
        // An invalid request must not leave a new cluster behind.
        if cluster.state().nodes().next().is_none() {
            let (asked, _) = plan(control, request.clone(), id).await?;
            Shared::check_first_network(&asked.command, stored::newest())
                .map_err(|reason| rejected(&reason))?;
        }
        cluster.ensure_cluster().await.map_err(cluster_failed)?;
    }

    let unanswered = &control.daemon.unanswered;
    let (asked, mut warnings) = match unanswered.take(&request, &cluster.state()) {
        Some(before) => (before, Vec::new()),
        None => plan(control, request, id).await?,
    };

    let name = asked.command.name.clone();
    let is_encrypted_by_default =
        leaves_encryption_open(&asked.request.options) && !leaves_encryption_open(&asked.command.options);

    let in_progress = unanswered.begin(asked.clone());
    let made = cluster.propose(SharedChange::CreateNetwork(asked.command), asked.id).await;
    if !made.as_ref().is_err_and(ClusterError::is_open) {
        in_progress.end();
    }

    match made.map_err(cluster_failed)? {
        SharedApplied::NetworkCreated { network } => {
            // Docker, Podman and CNI runtimes show no warnings.
            if is_encrypted_by_default {
                tracing::info!(%name, "the new network is encrypted, because a node has a public address");
            }
            warnings.extend(unreachable_remotes(control, &network));
            warnings.extend(oversized_mtu(control, &network));
            Ok(Created { id: network.to_string(), warnings })
        }
        _ => Err(cluster_failed(ClusterError::Unexpected)),
    }
}

async fn plan(
    control: &Control,
    request: NetworkCreate,
    id: RequestId,
) -> Result<(Asked, Vec<String>), Error> {
    let NetworkCreate { name, pools, internal, ipv6, options, labels, .. } = request.clone();
    let kind = kind(&request)?;
    let mut command = CreateNetwork {
        id: NetworkId(random_bytes()),
        name,
        driver: Driver::Overlay,
        pools: pools.into_iter().map(pool).collect(),
        internal,
        ipv6,
        options,
        labels,
        occupied: Vec::new(),
        builtin: false,
        kind,
    };

    let mut warnings = Vec::from_iter(encrypt_if_public(control, &mut command).await?);
    if !kind.has_addresses() {
        store_mtu(control, &mut command);
    } else if !command.options.contains_key(LAN_OPTION) {
        warnings.extend(subnets::complete_overlay(&mut command, &control.snapshot()).await?);
    }

    Ok((Asked { request, id, command }, warnings))
}

/// Encrypts a new network whose options leave that open, if its traffic may cross the internet. Returns the notice for the user.
///
/// # Errors
/// Fails if the requested MTU leaves no room for the encryption.
async fn encrypt_if_public(control: &Control, command: &mut CreateNetwork) -> Result<Option<String>, Error> {
    if !leaves_encryption_open(&command.options) {
        return Ok(None);
    }
    let Some(address) = public_endpoint(&control.daemon).await? else { return Ok(None) };

    let limit = control.daemon.settings().tunnel_mtu(control.snapshot().view(), Encapsulation::Encrypted);
    if let Some(mtu) = OptionValues::parse(&command.options).mtu
        && mtu > limit
    {
        let message = format!(
            "a node has the public address {address}, so the network would be encrypted, which leaves an MTU of {limit}, not {mtu}: \
             lower the MTU, or set the option encrypted to true or false"
        );
        return Err(error(ErrorKind::Invalid, message));
    }

    command.options.insert(ENCRYPTED_OPTION.into(), "true".into());
    Ok(Some(format!(
        "network {} is encrypted, because a node has the public address {address}; it needs the cluster port (7946 by default) \
         open for UDP; for unencrypted VXLAN, create it with -o encrypted=false",
        command.name
    )))
}

/// Space reserved for two stacked VLAN tags (QinQ), in bytes.
const TAGS_BYTES: u32 = 2 * VLAN_TAG_BYTES as u32;

/// Sets the default MTU of a new overlay network that has no IP addresses, based on this node's MTU. The value is stored so that
/// all nodes use the same MTU, which OSPF routers require. It leaves space for VLAN tags, since VLAN interfaces inherit the MTU.
fn store_mtu(control: &Control, command: &mut CreateNetwork) {
    let encapsulation = OptionValues::parse(&command.options).encapsulation();
    let mtu = || {
        let tunnel_mtu = control.daemon.settings().tunnel_mtu(control.snapshot().view(), encapsulation);
        tunnel_mtu.saturating_sub(TAGS_BYTES).max(MTU_MIN)
    };
    command.options.entry(MTU_OPTION.into()).or_insert_with(|| mtu().to_string());
}

/// Returns a warning if the network's MTU does not fit into this node's tunnels.
fn oversized_mtu(control: &Control, network: &NetworkId) -> Option<String> {
    let seen = control.snapshot();
    let network = seen.shared.network(network)?;
    let mtu = network.options.mtu?;
    let limit = control.daemon.settings().tunnel_mtu(seen.view(), network.encapsulation()?);
    let has_other_hosts = seen.shared.nodes().nth(1).is_some();
    (has_other_hosts && mtu > limit).then(|| {
        format!(
            "the MTU is {mtu}, but only {limit} bytes fit through the tunnels between the hosts, so larger packets to other \
             hosts are dropped: omit {MTU_OPTION}, or raise the MTU between the hosts by {}",
            mtu - limit
        )
    })
}

/// Returns a warning if this node cannot reach the network's static remote VTEPs.
fn unreachable_remotes(control: &Control, network: &NetworkId) -> Option<String> {
    let seen = control.snapshot();
    let vtep = seen.node.and_then(|node| seen.shared.node(node)).map(|node| node.info.vtep);
    let vtep = vtep.filter(IpAddr::is_loopback)?;
    let remotes =
        seen.shared.network(network).map(|network| network.options.static_vteps.clone()).unwrap_or_default();
    remotes.iter().any(|remote| !remote.is_loopback()).then(|| {
        format!(
            "this node's tunnel endpoint {vtep} is a loopback address and cannot reach remote VTEPs: start vswitchd with --vtep IP"
        )
    })
}

/// Removes an overlay network. With `force`, it first removes the orphaned objects that this node's Docker Engine left in the
/// network.
///
/// # Errors
/// Fails if containers or container engines use the network, or if the cluster does not respond.
pub async fn remove(control: &Control, network: NetworkId, force: bool, id: RequestId) -> Result<(), Error> {
    if force {
        let seen = control.snapshot();
        seen.shared.check_unused(&network, seen.node).map_err(|e| rejected(&e))?;
        reclaim(control, network).await?;
    }
    let removed = control.daemon.cluster.propose(SharedChange::RemoveNetwork { network }, id).await;
    removed.map(|_| ()).map_err(cluster_failed)
}

/// Removes the orphaned Docker networks, endpoints and address reservations that this node has in an overlay network. Nothing is
/// removed if Docker Engine still lists one of those networks.
async fn reclaim(control: &Control, network: NetworkId) -> Result<(), Error> {
    let state = control.state();
    let here: Vec<_> = state.docker_networks().filter(|docker| docker.network == network).collect();

    let now = Instant::now();
    for docker in &here {
        match control.daemon.engine_lists.listed(&docker.id, now) {
            Listed::NotKnown => return Err(not_listed_yet("the network")),
            Listed::Yes => return Ok(()),
            Listed::No => {}
        }
    }

    for docker in here {
        adjust(control, DockerChange::RemoveNetwork { network: docker.id }).await?;
    }
    for left in state.reservations().filter(|left| left.network == network) {
        adjust(control, DockerChange::Unreserve { endpoint: left.endpoint }).await?;
    }

    settle_soon(control).await;
    Ok(())
}
