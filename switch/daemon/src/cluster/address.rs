//! Chooses the address that this node listens on when it enters a cluster, by the rules of `docker swarm init` and `join`.
//!
//! The `--listen` flag of vswitchd takes precedence. Without it, the cluster service stores the chosen address for as long as
//! the node is a member.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{MissedTickBehavior, interval};
use vswitch_consensus::service::OwnAddress;
use vswitch_netlink::{self as netlink, NetlinkError, StableAddress};
use vswitch_proto::address::{HostPort, NODE_PORT, is_host_link, is_public};
use vswitch_proto::api::{Error, ErrorKind};
use vswitch_state::shared::Node;
use vswitch_sys::netns::NetNs;

use crate::control::Control;
use crate::control::host_addresses::{self, require_address};
use crate::control::reconcile::follow_cluster;
use crate::shared::{Daemon, blocking, error};

/// Name prefixes of the interfaces that Docker, Podman, CNI plugins and libvirt create for their own guests.
const GUEST_INTERFACES: [&str; 4] = ["docker", "podman", "cni", "virbr"];

/// Interval at which a node that may move compares its address with the host's routes.
const FOLLOW_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of addresses that an error message lists.
const LISTED_MAX: usize = 8;

/// Chooses this node's address for a cluster that it creates. Returns `None` if the node keeps its current address.
pub async fn for_new_cluster(
    daemon: &Arc<Daemon>,
    requested: Option<&str>,
) -> Result<Option<OwnAddress>, Error> {
    if requested.is_some() || daemon.cluster.own_address().is_some() {
        return specified(daemon, requested).await;
    }
    let addresses = query(netlink::stable_addresses).await?;
    let ip = only_address(&candidates(&addresses), "this host")?;
    Ok(Some(local(SocketAddr::new(ip, NODE_PORT))))
}

/// Returns a public address that is the tunnel endpoint of a node, if there is one. If this node has no address yet, any address
/// that `cluster init` would choose or offer counts.
pub async fn public_endpoint(daemon: &Daemon) -> Result<Option<IpAddr>, Error> {
    if let Some(address) = daemon.cluster.state().nodes().find_map(Node::public_endpoint) {
        return Ok(Some(address));
    }
    if daemon.cluster.is_behind_nat() {
        return Ok(None);
    }

    let advertised = daemon.cluster.own_address().map(|own| own.advertised().ip());
    if let Some(own) = daemon.config.vtep.or(advertised) {
        return Ok(is_public(own).then_some(own));
    }

    let addresses = query(netlink::stable_addresses).await?;
    Ok(preferred(&candidates(&addresses)).into_iter().map(|address| address.ip).find(|ip| is_public(*ip)))
}

/// Resolves and checks the value of `--advertise-addr`. Returns `None` if the node keeps its current address.
pub async fn specified(daemon: &Arc<Daemon>, requested: Option<&str>) -> Result<Option<OwnAddress>, Error> {
    let Some(requested) = requested else { return require_address(daemon).await.map(|()| None) };
    let address = resolve(requested).await?;

    if let Some(listen) = daemon.config.listen {
        let (flag, configured) =
            daemon.config.advertise.map_or(("--listen", listen), |other| ("--advertise", other));
        if address != configured {
            return Err(invalid(format!(
                "--advertise-addr {address} conflicts with {flag} {configured} of vswitchd: omit --advertise-addr, or \
                 restart vswitchd without {flag}"
            )));
        }
        return require_address(daemon).await.map(|()| None);
    }

    host_addresses::refresh(daemon).await;
    if daemon.host_addresses().host.iter().any(|prefix| prefix.contains(&address.ip())) {
        return Ok(Some(local(address)));
    }

    let any: IpAddr =
        if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    Ok(Some(OwnAddress { listen: SocketAddr::new(any, address.port()), advertise: Some(address) }))
}

/// Returns a warning if `--advertise-addr` named an address that this host does not have, which may be a typing error.
pub fn nat_warning(daemon: &Daemon) -> Option<String> {
    let advertised = daemon.cluster.own_address().filter(|_| daemon.config.listen.is_none())?.advertise?;
    Some(format!(
        "{} is not an address of this host, so vswitchd assumes a one-to-one NAT and listens on all addresses",
        advertised.ip()
    ))
}

/// Groups `nodes` by the local source address that this host uses to reach them, preserving their order. Nodes to which there is
/// no route are omitted.
///
/// # Errors
/// Fails if there is no route to any of the nodes.
pub async fn by_route(nodes: &[SocketAddr]) -> Result<Vec<(OwnAddress, Vec<SocketAddr>)>, Error> {
    let stable = query(netlink::stable_addresses).await?;
    let mut groups: Vec<(OwnAddress, Vec<SocketAddr>)> = Vec::new();
    for &node in nodes {
        let route = query(move |here| netlink::resolve_route(here, node.ip().to_canonical())).await?;
        let Some(ip) = route.and_then(|route| stable_source(route.source?, &route.link.name, &stable)) else {
            continue;
        };

        let own = local(SocketAddr::new(ip, NODE_PORT));
        match groups.iter_mut().find(|(other, _)| *other == own) {
            Some((_, group)) => group.push(node),
            None => groups.push((own, vec![node])),
        }
    }

    match nodes.first() {
        Some(node) if groups.is_empty() => Err(error(
            ErrorKind::Failed,
            format!(
                "this host has no route to {} from a suitable address: check the network, or specify --advertise-addr",
                node.ip()
            ),
        )),
        _ => Ok(groups),
    }
}

/// Records whether the daemon chose the address with which this node has just entered a cluster.
pub fn record_choice(daemon: &Daemon, is_automatic: bool) {
    if let Err(error) = daemon.cluster.set_address_automatic(is_automatic) {
        tracing::warn!("this node will not follow a change of its address: {error}");
    }
}

/// Replaces an address that the daemon chose when the host moves, for as long as the daemon runs.
///
/// A node that others dial moves only once its address is gone. From then on, and always behind NAT, it follows the route to the
/// other nodes. It therefore returns to an address that was only missing for a while, such as that of a VPN.
pub async fn follow(control: Control) {
    let daemon = &control.daemon;
    let mut checked = None;
    let mut checks = interval(FOLLOW_INTERVAL);
    checks.set_missed_tick_behavior(MissedTickBehavior::Delay);

    loop {
        checks.tick().await;

        let mobility = daemon.cluster.mobility();
        let here = daemon.host_addresses();
        let may_move =
            mobility.is_behind_nat || mobility.has_moved || host_addresses::missing_address(daemon).is_some();
        let own =
            daemon.cluster.own_address().filter(|_| mobility.is_automatic && daemon.config.listen.is_none());
        let Some(own) = own.filter(|_| may_move && checked.as_ref() != Some(&here)) else { continue };

        let mut others = daemon.cluster.peer_addresses();
        others.truncate(LISTED_MAX);
        let routes = by_route(&others).await.unwrap_or_default();
        if routes.iter().any(|(source, _)| source.listen.ip() == own.listen.ip()) {
            checked = Some(here);
            continue;
        }

        // While a VPN is down, packets for the other nodes take the default route. Using its source address would send VXLAN to
        // the internet, so a route counts only if a node answers on it.
        let mut working = None;
        for (source, nodes) in &routes {
            if mobility.is_behind_nat || daemon.cluster.can_reach_any(nodes).await {
                working = Some(SocketAddr::new(source.listen.ip(), own.listen.port()));
                break;
            }
        }
        let Some(address) = working else { continue };

        tracing::info!("this host has moved from {} to {}", own.listen.ip(), address.ip());
        if let Err(error) = daemon.cluster.move_to(local(address)).await {
            tracing::warn!("cannot move this node to {address}: {error}");
            checked = Some(here);
        }
        daemon.waits.retry_now(|_| true);

        // Encrypted networks follow at once, because they do not wait for the cluster to record the address.
        follow_cluster(&control).await;
        if let Err(error) = daemon.cluster.report_address().await {
            tracing::warn!("the cluster has not recorded the address {address} of this node: {error}");
        }
    }
}

/// Returns the address to advertise for a route that has the source address `source`. This is normally `source` itself. A
/// temporary IPv6 address is replaced by a stable IPv6 address of the same interface.
fn stable_source(source: IpAddr, interface: &str, stable: &[StableAddress]) -> Option<IpAddr> {
    if source.is_ipv4() || source.is_loopback() || stable.iter().any(|address| address.ip == source) {
        return Some(source);
    }
    stable
        .iter()
        .find(|address| address.interface == interface && address.ip.is_ipv6())
        .map(|address| address.ip)
}

/// Parses `ADDRESS[:PORT]` or `INTERFACE[:PORT]`.
async fn resolve(requested: &str) -> Result<SocketAddr, Error> {
    let unusable = |reason: &str| {
        invalid(format!(
            "--advertise-addr {requested:?} {reason}: specify an IP address or an interface, with an optional port"
        ))
    };
    let parsed: HostPort = requested.parse().map_err(|_| unusable("is malformed"))?;

    if let Some(address) = parsed.as_ip() {
        let is_unusable = match address.ip() {
            IpAddr::V4(ip) => ip.is_unspecified() || ip.is_multicast() || ip.is_broadcast(),
            IpAddr::V6(ip) => ip.is_unspecified() || ip.is_multicast() || ip.is_unicast_link_local(),
        };
        return if is_unusable || is_host_link(address.ip()) {
            Err(unusable("is not a routable unicast address"))
        } else {
            Ok(address)
        };
    }

    let addresses = query(netlink::stable_addresses).await?;
    let of_interface: Vec<_> = addresses.iter().filter(|address| address.interface == parsed.host).collect();
    if of_interface.is_empty() {
        return Err(unusable("is not an interface that is up and has a suitable address"));
    }

    let ip = only_address(&of_interface, &format!("interface {}", parsed.host))?;
    Ok(SocketAddr::new(ip, parsed.port))
}

/// Returns the addresses that this node could advertise, which are normally those of its physical interfaces. There may be none,
/// as in a container or on a host with a bridge or bond. In that case, virtual interfaces are used, except those of container
/// runtimes.
fn candidates(addresses: &[StableAddress]) -> Vec<&StableAddress> {
    let has_physical = addresses.iter().any(|address| address.is_physical);
    let is_candidate = |address: &&StableAddress| match has_physical {
        true => address.is_physical,
        false => !address.is_ours && address.interface != "lo" && !is_for_guests(&address.interface),
    };
    addresses.iter().filter(is_candidate).collect()
}

fn is_for_guests(interface: &str) -> bool {
    // Docker names the bridge of a user-defined network after the network's short ID.
    let is_short_id = |id: &str| id.len() == 12 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    GUEST_INTERFACES.iter().any(|prefix| interface.starts_with(prefix))
        || interface.strip_prefix("br-").is_some_and(is_short_id)
}

/// Returns `addresses` without the IPv6 addresses of the interfaces that also have an IPv4 address.
fn preferred<'a>(addresses: &[&'a StableAddress]) -> Vec<&'a StableAddress> {
    let has_ipv4 = |name: &str| addresses.iter().any(|other| other.interface == name && other.ip.is_ipv4());
    addresses
        .iter()
        .copied()
        .filter(|address| address.ip.is_ipv4() || !has_ipv4(&address.interface))
        .collect()
}

/// Returns the single [preferred] address in `addresses`, and fails if there are none or several.
fn only_address(addresses: &[&StableAddress], owner: &str) -> Result<IpAddr, Error> {
    match preferred(addresses).as_slice() {
        [only] => Ok(only.ip),
        [] => Err(invalid(format!(
            "{owner} has no suitable address to advertise: specify one with --advertise-addr"
        ))),
        several => {
            let listed = several
                .iter()
                .take(LISTED_MAX)
                .map(|address| format!("{} on {}", address.ip, address.interface));
            let listed = listed.collect::<Vec<_>>().join(", ");
            let more = if several.len() > LISTED_MAX { ", ..." } else { "" };
            Err(invalid(format!(
                "{owner} has several addresses ({listed}{more}): choose one with --advertise-addr"
            )))
        }
    }
}

fn local(listen: SocketAddr) -> OwnAddress {
    OwnAddress { listen, advertise: None }
}

fn invalid(message: String) -> Error {
    error(ErrorKind::Invalid, message)
}

/// Runs a netlink query in the host's network namespace.
async fn query<T: Send + 'static>(
    ask: impl FnOnce(&NetNs) -> Result<T, NetlinkError> + Send + 'static,
) -> Result<T, Error> {
    let answer = blocking(move || {
        let here = NetNs::current().map_err(|error| error.to_string())?;
        ask(&here).map_err(|error| error.to_string())
    });
    answer.await.map_err(|reason| {
        error(ErrorKind::Failed, format!("cannot read the addresses of this host: {reason}"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `INTERFACE=IP` words. Interfaces whose names start with `eth` are physical.
    fn addresses(text: &str) -> Vec<StableAddress> {
        let address = |word: &str| {
            let (interface, ip) = word.split_once('=').unwrap();
            StableAddress {
                ip: ip.parse().unwrap(),
                interface: interface.into(),
                is_physical: interface.starts_with("eth"),
                is_ours: interface == "vswitch0",
            }
        };
        text.split(' ').map(address).collect()
    }

    #[test]
    fn the_only_suitable_address_is_chosen() {
        for (host, expected) in [
            ("eth0=10.8.0.1 eth0=fd08::1 eth0=fd08::2 wg0=10.9.0.1", Some("10.8.0.1")),
            ("eth0=fd08::1 docker0=172.17.0.1", Some("fd08::1")),
            ("br-lan=10.8.0.1 br-0123456789ab=172.18.0.1 vswitch0=10.112.0.2 lo=10.7.0.1", Some("10.8.0.1")),
            ("eth0=10.8.0.1 eth1=fd08::1", None),
            ("eth0=10.8.0.1 eth0=10.8.0.2", None),
            ("docker0=172.17.0.1", None),
        ] {
            let chosen = only_address(&candidates(&addresses(host)), "this host").ok();
            assert_eq!(chosen.map(|ip| ip.to_string()).as_deref(), expected, "{host}");
        }
    }

    #[test]
    fn a_temporary_source_address_is_replaced() {
        let stable = addresses("eth1=fd09::1 eth0=10.8.0.1 eth0=fd08::1 eth0=fd08::2");
        let chosen =
            |source: &str| stable_source(source.parse().unwrap(), "eth0", &stable).unwrap().to_string();
        assert_eq!([chosen("fd08::2"), chosen("fd08::abcd")], ["fd08::2", "fd08::1"]);
    }
}
