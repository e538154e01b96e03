//! This node's cluster membership: resuming it at startup, creating, joining and leaving a cluster, and disaster recovery.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use tokio::time::sleep;
use vswitch_proto::api::{ClusterFounded, ClusterJoin, ClusterJoined, Error, ErrorKind};
use vswitch_proto::id::Name;

use crate::config::Config;
use crate::paths::peers::query::ask_about_vxlan;
use crate::shared::{Daemon, cluster_failed, error};
use crate::socket;
use vswitch_consensus::service::{self, ClusterError, ClusterHandle, Tokens};
use vswitch_sys::task;
use vswitch_sys::vitals::Vitals;

pub(crate) mod address;
pub mod join;

/// Interval between checks of the host name.
const HOST_NAME_POLL: Duration = Duration::from_secs(5);

/// Starts the cluster service, and resumes this node's membership if it is in a cluster.
///
/// # Errors
/// Fails if the membership cannot be resumed for another reason than a damaged file, or if the node has to join `--cluster-store`
/// but has no join token.
pub async fn start(config: &Config, vitals: Vitals) -> anyhow::Result<ClusterHandle> {
    let cluster = ClusterHandle::start(service::Config { vitals, ..settings(config) })
        .await
        .context("cannot resume this node's cluster membership")?;
    let lacks_token = config.cluster_store.as_ref().is_some_and(|store| store.token_file.is_none());
    if lacks_token && cluster.node().is_none() && cluster.damage().is_none() {
        bail!(
            "cluster-store needs a join token; specify --join-token-file (see `vswitchctl cluster token show`)"
        );
    }
    Ok(cluster)
}

/// Creates a cluster with this node as its first member, and starts listening for other nodes.
pub(crate) async fn init(
    daemon: &Arc<Daemon>,
    advertise_addr: Option<&str>,
) -> Result<ClusterFounded, Error> {
    let chosen = address::for_new_cluster(daemon, advertise_addr).await?;
    let founded = daemon.cluster.init(chosen).await.map_err(cluster_failed)?;
    if chosen.is_some() {
        address::record_choice(daemon, advertise_addr.is_none());
    }
    Ok(ClusterFounded { warnings: address::nat_warning(daemon).into_iter().collect(), ..founded })
}

/// Creates a cluster from a snapshot, and starts listening for other nodes. If no address is requested and none is available, the
/// snapshot is restored anyway, with a warning.
pub(crate) async fn restore(
    daemon: &Arc<Daemon>,
    snapshot: &[u8],
    advertise_addr: Option<&str>,
) -> Result<ClusterFounded, Error> {
    let (chosen, unreachable) = match address::for_new_cluster(daemon, advertise_addr).await {
        Err(error) if advertise_addr.is_none() => (
            None,
            Some(format!(
                "other nodes cannot join until you run `vswitchctl cluster init`: {}",
                error.message
            )),
        ),
        chosen => (chosen?, None),
    };

    let founded = daemon.cluster.restore(snapshot, chosen).await.map_err(cluster_failed)?;
    if chosen.is_some() {
        address::record_choice(daemon, advertise_addr.is_none());
    }

    Ok(ClusterFounded {
        warnings: unreachable.or(address::nat_warning(daemon)).into_iter().collect(),
        ..founded
    })
}

/// Joins a cluster, and starts listening for other nodes. The outer `Result` is an error if this node has no usable address. The
/// inner `Result` is the outcome of the join.
pub(crate) async fn join(
    daemon: &Arc<Daemon>,
    request: &ClusterJoin,
) -> Result<Result<ClusterJoined, ClusterError>, Error> {
    // A node that joins again because of damaged files keeps an address that the user chose.
    let cluster = &daemon.cluster;
    let keeps_address =
        cluster.damage().and(cluster.own_address()).is_some() && !cluster.mobility().is_automatic;
    if request.advertise_addr.is_some() || daemon.config.listen.is_some() || keeps_address {
        let chosen = address::specified(daemon, request.advertise_addr.as_deref()).await?;
        return Ok(daemon.cluster.join(request, chosen).await);
    }

    // A host name can resolve to both IPv4 and IPv6 addresses. This node must use the IP version on which the cluster responds.
    let mut outcome = Err(ClusterError::NoAddress);
    for (chosen, addresses) in address::by_route(&request.addresses).await? {
        outcome = daemon.cluster.join(&ClusterJoin { addresses, ..request.clone() }, Some(chosen)).await;
        if !outcome.as_ref().is_err_and(ClusterError::is_unanswered) {
            break;
        }
    }

    if outcome.is_ok() {
        address::record_choice(daemon, true);
    }
    Ok(outcome)
}

/// Renames this node whenever the host name changes. Runs until the daemon exits.
pub async fn follow_host_name(cluster: ClusterHandle) {
    loop {
        sleep(HOST_NAME_POLL).await;
        let host_name = nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok());
        // If the host name is not a valid node name, the node keeps its current name.
        let name: Option<Name> = host_name.and_then(|name| name.parse().ok());
        if let Some(name) = name.filter(|name| *name != cluster.name()) {
            tracing::info!(%name, "the host name changed; renaming this node");
            cluster.rename(name);
        }
    }
}

fn settings(config: &Config) -> service::Config {
    service::Config {
        listen: config.listen,
        advertise: config.advertise,
        vtep: config.vtep,
        allows_unencrypted: config.allows_unencrypted || config.requires_encryption,
        vxlan_query: |cluster, node| task::boxed(async move { ask_about_vxlan(&cluster, node).await }),
        hints: config.cluster_store.iter().flat_map(|store| store.nodes.clone()).collect(),
        ..service::Config::new(config.data_dir.join("cluster"), config.node_name.clone())
    }
}

/// Recovers the cluster with this node as its only member, after the other nodes are permanently lost. Returns the message for
/// the user. The daemon must not be running.
pub fn recover_cluster(config: &Config, tokens: Tokens) -> anyhow::Result<String> {
    let dir = &config.data_dir;
    if !dir.is_dir() {
        bail!("there is no data directory {}; specify it with --data-dir", dir.display());
    }

    let _lock = socket::lock_data_dir(dir).map_err(|error| match error.downcast::<socket::InUse>() {
        Ok(socket::InUse { pid, dir }) => anyhow::anyhow!(
            "the daemon (pid {pid}) is still running on {}; stop it first, together with vswitchd-docker.socket if you have that unit \
             (containers keep running)",
            dir.display()
        ),
        Err(other) => other,
    })?;

    let node = match service::recover(&settings(config), tokens) {
        Err(ClusterError::NotInACluster) => {
            bail!(
                "data directory {} does not belong to a cluster member; specify another with --data-dir",
                dir.display()
            )
        }
        recovered => recovered?.0,
    };

    let kept = dir.join("cluster/log.before-recovery");
    let replaced = match tokens {
        Tokens::Keep => "",
        Tokens::Replace => "The certificate authority and both join tokens were replaced.\n",
    };
    Ok(format!(
        "Node {node} is now the only member of its cluster. The previous log is kept in {}.\n{replaced}Start vswitchd again, after vswitchd-docker.socket if you stopped it. All other nodes, including learners, are now refused: run 'vswitchctl cluster leave --force' on them, then join them again.",
        kept.display()
    ))
}

/// Leaves the cluster. With `force`, containers are cut off from their overlay networks, and the node leaves even if the cluster does not
/// respond.
///
/// # Errors
/// Without `force`, fails if containers are connected to overlay networks, or if the cluster does not confirm the removal.
pub async fn leave(cluster: &ClusterHandle, force: bool) -> Result<(), Error> {
    if !force {
        check_unused(cluster)?;
    }
    match cluster.leave(false).await {
        Err(ClusterError::NotInACluster) => Err(cluster_failed(ClusterError::NotInACluster)),
        Err(refusal @ ClusterError::NoQuorum { .. }) if !force => Err(error(
            refusal.kind(),
            format!("{refusal}; use --force to leave without confirmation from the other nodes"),
        )),
        Err(refusal) if force => {
            tracing::warn!("leaving the cluster without confirmation from the other nodes: {refusal}");
            cluster.leave(true).await.map_err(cluster_failed)
        }
        other => other.map_err(cluster_failed),
    }
}

fn check_unused(cluster: &ClusterHandle) -> Result<(), Error> {
    let Some(node) = cluster.node() else { return Ok(()) };
    let state = cluster.state();

    let containers: BTreeSet<&str> =
        state.leases_of(node).map(|lease| lease.container_name.as_str()).collect();
    if !containers.is_empty() {
        return Err(conflict(format!(
            "containers of this node are in overlay networks: {}: remove or disconnect them first, or leave with \
             --force",
            list(containers)
        )));
    }

    let is_last = state.nodes().all(|other| other.id == node);
    if is_last && state.networks().next().is_some() {
        let networks = list(state.networks().map(|network| network.name.as_str()));
        return Err(conflict(format!(
            "this is the last node of its cluster, so these overlay networks would be lost: {networks}: remove them \
             first, or leave with --force"
        )));
    }

    Ok(())
}

fn list<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    names.into_iter().collect::<Vec<_>>().join(", ")
}

fn conflict(message: String) -> Error {
    error(ErrorKind::Conflict, message)
}
