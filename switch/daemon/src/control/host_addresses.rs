//! Keeps the data plane informed of this host's addresses. Containers can reach the host's services at these addresses, but never
//! vswitchd's own ports.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use tokio_stream::StreamExt;
use vswitch_proto::api::{Error, ErrorKind, ProblemArea, Severity};

use super::Control;
use super::reconcile::follow_cluster;
use crate::host::docker_bridges;
use crate::host::host_link;
use crate::shared::waits::{Pauses, Wanted};
use crate::shared::{Daemon, error};
use vswitch_consensus::problems::Source;
use vswitch_netlink::{self as netlink, Addresses, NetlinkError};
use vswitch_state::plan::Surroundings;
use vswitch_sys::netns::NetNs;

/// Polling interval for the host's addresses. The kernel does not report every relevant change, such as a new default route.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Delay between an address change notification and rereading the addresses. An interface that comes up causes several
/// notifications.
const PAUSE: Duration = Duration::from_millis(20);

/// Reads the addresses of this host. Returns whether they have changed.
pub async fn refresh(daemon: &Arc<Daemon>) -> bool {
    let found: Result<Surroundings, NetlinkError> = daemon
        .blocking(|daemon| {
            let here =
                NetNs::current().map_err(|error| NetlinkError::Namespace(std::io::Error::other(error)))?;
            Ok(host_addresses(netlink::addresses(&here)?, daemon))
        })
        .await;

    if let Ok(found) = &found {
        repair_host_link(daemon, found.clone()).await;
    }

    let before = daemon.host_addresses();
    let now = match found {
        Ok(found) => found,
        // Outdated addresses are better than none.
        Err(_) if !before.host.is_empty() => return false,
        Err(error) => {
            tracing::error!("cannot read the addresses of this host: {error}");
            // To be safe, treat every address as belonging to the host.
            let all = ["0.0.0.0/0", "::/0"].into_iter().filter_map(|all| all.parse::<IpNet>().ok());
            host_addresses(Addresses { local: all.collect(), ..Addresses::default() }, daemon)
        }
    };

    let has_changed = now != *before;
    if has_changed {
        daemon.set_host_addresses(now);
    }
    has_changed
}

async fn repair_host_link(daemon: &Arc<Daemon>, here: Surroundings) {
    // Without a link, the problem says why it could not be created.
    if daemon.dataplane.host_link().is_none() {
        return;
    }

    let repaired = daemon.blocking(move |daemon| host_link::repair(daemon, &here)).await;
    let problem = repaired.err().map(|error| {
        let remedy = "fix that, or restart vswitchd";
        (Severity::Error, format!("containers cannot reach the services of this host: {error}; {remedy}"))
    });
    daemon.problems.set(Source::HostLink, problem);
}

/// Returns this node's cluster address if it is not assigned to any interface of the host. An address from a VPN or from DHCP can
/// appear after startup.
pub fn missing_address(daemon: &Daemon) -> Option<IpAddr> {
    let own = daemon.cluster.own_address()?.listen.ip();
    let here = daemon.host_addresses();
    let is_there = own.is_unspecified() || here.host.iter().any(|prefix| prefix.contains(&own));
    if is_there { None } else { Some(own) }
}

/// Checks that the host has this node's cluster address, before a client creates or joins a cluster.
pub async fn require_address(daemon: &Arc<Daemon>) -> Result<(), Error> {
    refresh(daemon).await;
    let Some(address) = missing_address(daemon) else { return Ok(()) };
    let message = format!(
        "this host does not have its cluster address {address}: bring up its interface, or choose another address \
         (--advertise-addr, or --listen of vswitchd)"
    );
    Err(error(ErrorKind::Failed, message))
}

/// Schedules retries until this node's cluster address is assigned to the host. The rest of the daemon works without it.
pub fn await_address(daemon: &Arc<Daemon>) {
    let Some(reason) = without_address(daemon) else { return };
    let again = |daemon: Arc<Daemon>| async move { without_address(&daemon).map_or(Ok(()), Err) };
    daemon.wait_for(Wanted::Address, &reason, Pauses::USUAL, Arc::clone(daemon), again);
}

/// Returns a message if the host lacks this node's cluster address, and reports it as a problem if other nodes need the address.
fn without_address(daemon: &Daemon) -> Option<String> {
    let message = missing_address(daemon).map(|address| {
        format!("this host does not have its cluster address {address} yet; if the address has changed, start vswitchd with --listen")
    });

    let has_peers = daemon.cluster.state().nodes().nth(1).is_some();
    let problem = match &message {
        Some(message) if has_peers => Some((Severity::Error, message.clone())),
        _ => None,
    };
    daemon.problems.set(ProblemArea::Cluster, problem);
    message
}

fn host_addresses(found: Addresses, daemon: &Daemon) -> Surroundings {
    let config = &daemon.config;
    let own = daemon.cluster.own_address();
    let cluster = own.into_iter().flat_map(|own| [own.listen.port(), own.advertised().port()]);
    let metrics = config.metrics_listen.map(|address| address.port());

    // The gateway's sockets behind the host link count as the host's own.
    let sources = daemon.dataplane.host_link().into_iter().flat_map(|link| link.number.sources());

    Surroundings {
        host: found.local.into_iter().chain(sources.map(IpNet::from)).collect(),
        on_ports: found.on_ports,
        ipv4: found.ipv4,
        ipv6: found.ipv6,
        ipv6_routers: found.ipv6_routers,
        peers: daemon.cluster.alternate_addresses().values().map(SocketAddr::ip).collect(),
        deny: found.broadcast.into_iter().chain(config.egress_deny.iter().copied()).collect(),
        docker_bridges: docker_bridges::find(config, &found.docker_routes),
        own_ports: cluster.chain([config.vxlan_port]).chain(metrics).collect(),
        vxlan_port: config.vxlan_port,
    }
}

/// Tracks changes to the host's addresses for as long as the daemon runs.
pub async fn keep(control: Control) {
    let mut changes = netlink::address_changes()
        .inspect_err(|error| {
            tracing::warn!("cannot watch the host's addresses, so changes are noticed with a delay: {error}");
        })
        .ok();
    loop {
        let next = async {
            match &mut changes {
                Some(changes) => changes.next().await,
                None => std::future::pending().await,
            }
        };
        match tokio::time::timeout(POLL_INTERVAL, next).await {
            Ok(Some(())) => tokio::time::sleep(PAUSE).await,
            // The netlink socket was closed.
            Ok(None) => changes = None,
            Err(_) => {}
        }

        let before = control.daemon.host_addresses();
        if refresh(&control.daemon).await {
            await_address(&control.daemon);
            // A container may be waiting for the new address, for example to publish a port on it.
            control.daemon.waits.retry_now(|_| true);
            follow_cluster(&control).await;
            check_connections(&control.daemon, &before).await;
        }
    }
}

/// Lets the gateway end the connections from any address that the host had `before` and has lost.
async fn check_connections(daemon: &Arc<Daemon>, before: &Surroundings) {
    let now = daemon.host_addresses();
    // Link-local addresses come and go with the interfaces of other container runtimes.
    if before.host.iter().all(|prefix| now.host.contains(prefix) || is_link_local(prefix)) {
        return;
    }

    if let Err(error) = daemon.blocking(|daemon| daemon.dataplane.check_host_addresses()).await {
        tracing::warn!(%error, "cannot check the open connections after an address change");
    }
}

fn is_link_local(prefix: &IpNet) -> bool {
    matches!(prefix.addr(), IpAddr::V6(ip) if ip.is_unicast_link_local())
}
