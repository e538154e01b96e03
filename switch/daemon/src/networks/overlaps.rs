//! Detects networks whose subnets overlap with this host's routes. This happens if the host joins a cluster, moves to another LAN
//! or connects to a VPN after the networks were created.
//!
//! An address within a vswitch network is never routed externally ([`egress`](vswitch_datapath::gateway::egress)), so an external
//! host with such an address is unreachable for all containers on this host. vswitchd can only report that. It also tells the
//! other nodes which prefixes this host uses, so that future networks avoid them.

use std::net::IpAddr;
use std::time::Duration;

use ipnet::{IpNet, Ipv4Net};
use tokio::time::{sleep, timeout};
use vswitch_proto::api::{Error, ErrorKind, ProblemArea, Severity};
use vswitch_proto::command::{NODE_PREFIXES_MAX, OVERLAY_POOL, OVERLAY_PREFIX_LEN};
use vswitch_proto::id::Name;

use super::subnets;
use crate::control::Control;
use crate::host::interface::host_endpoint::PREFIX_LEN_MIN;
use crate::shared::{Daemon, error};
use vswitch_state::{Network, Snapshot, Uplink, default_pools};

/// Interval between checks of the host's routes.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Delay after a network change, since more changes usually follow.
const PAUSE: Duration = Duration::from_millis(200);
/// Maximum number of overlaps listed in one message.
const NAMED_MAX: usize = 3;

#[derive(Debug, Clone, PartialEq, Eq)]
struct Overlap {
    network: Name,
    subnet: IpNet,
    route: IpNet,
    /// Whether the subnet contains this host's own address, and therefore overlaps with its LAN.
    is_lan: bool,
    /// Whether this is the default network, which cannot be removed.
    is_builtin: bool,
}

/// Checks for overlaps periodically and after every network change, for as long as the daemon runs.
pub async fn keep(control: Control) {
    loop {
        let before = control.snapshot();
        check(&control.daemon).await;
        // A timeout only means that the next periodic check is due.
        if timeout(POLL_INTERVAL, change(&control, &before)).await == Ok(None) {
            return;
        }
    }
}

/// Waits until the networks differ from those in `before`. Returns `None` if the daemon is stopping.
async fn change(control: &Control, before: &Snapshot) -> Option<()> {
    let mut cluster = control.daemon.cluster.watch();
    let mut local = control.daemon.revisions();
    loop {
        let now = control.snapshot();
        let is_same = now.node == before.node
            && now.local.shares_networks(&before.local)
            && now.shared.shares_networks(&before.shared);
        if !is_same {
            return Some(());
        }

        tokio::select! {
            changed = cluster.changed() => changed.ok()?,
            changed = local.changed() => changed.ok()?,
        }
        sleep(PAUSE).await;
    }
}

/// Compares this host's routes with the subnets of all networks, and reports the routes to the cluster. Any overlap is recorded
/// as a problem, and its message is returned.
pub async fn check(daemon: &Daemon) -> Option<String> {
    // If the routes cannot be read, keep the previous result.
    let routes = subnets::read_routes().await.ok()?;
    daemon.cluster.set_prefixes(reported(&routes));

    let here = daemon.host_addresses();
    let own: Vec<IpAddr> =
        here.ipv4.map(IpAddr::from).into_iter().chain(here.ipv6.map(IpAddr::from)).collect();
    let seen = daemon.snapshot();
    let overlaps = overlaps(seen.view().networks(), &routes, &own);
    let problem = describe(&overlaps, || subnets::free_bip(&daemon.config, &seen, &routes));

    if daemon.problems.set(ProblemArea::Subnets, problem.clone())
        && let Some((_, message)) = &problem
    {
        tracing::warn!("{message}");
    }
    problem.map(|(_, message)| message)
}

fn overlaps<'a>(
    networks: impl Iterator<Item = &'a Network>,
    routes: &[IpNet],
    own: &[IpAddr],
) -> Vec<Overlap> {
    let routes: Vec<IpNet> =
        routes.iter().filter(|route| route.prefix_len() >= PREFIX_LEN_MIN).copied().collect();
    let of = |network: &'a Network| {
        let subnets: Vec<IpNet> = network.pools.iter().map(|pool| pool.subnet).collect();
        let (subnet, route) = default_pools::overlapping(&subnets, &routes)?;
        let is_lan = own.iter().any(|address| subnet.contains(address));
        Some(Overlap { network: network.name.clone(), subnet, route, is_lan, is_builtin: network.builtin })
    };
    let mut found: Vec<Overlap> =
        networks.filter(|network| network.uplink() != Uplink::Lan).filter_map(of).collect();
    found.sort_by_key(|overlap| !overlap.is_lan);
    found
}

/// Checks that a network's subnets do not conflict with the host's routes, before the host is connected to it.
///
/// # Errors
/// Fails if a route overlaps with one of the subnets.
pub async fn check_host_routes(network: &Network) -> Result<(), Error> {
    let routes = subnets::read_routes().await.map_err(|reason| error(ErrorKind::Failed, reason))?;
    let found = overlaps(std::iter::once(network), &routes, &[]);
    let Some(Overlap { subnet, route, network, .. }) = found.first() else { return Ok(()) };
    let message = format!(
        "the host cannot be connected to network {network}: its existing route to {route} overlaps with {subnet}; \
         {}, or remove that route",
        remedy(&found, || None)
    );
    Err(error(ErrorKind::Conflict, message))
}

/// Describes the overlaps as a problem. An overlap with the LAN is an error. Any other is only a warning, since a VPN's routes
/// may cover every possible subnet.
fn describe(overlaps: &[Overlap], free_bip: impl FnOnce() -> Option<IpNet>) -> Option<(Severity, String)> {
    let first = overlaps.first()?;

    let named: Vec<String> = overlaps
        .iter()
        .take(NAMED_MAX)
        .map(|Overlap { network, subnet, route, .. }| {
            format!("{route} overlaps with {subnet} of network {network}")
        })
        .collect();
    let more = match overlaps.len() - named.len() {
        0 => String::new(),
        more => format!(", and {more} more"),
    };

    let (severity, what) = match first.is_lan {
        true => (Severity::Error, "containers on this host cannot reach the host's LAN"),
        false => {
            (Severity::Warning, "containers on this host cannot reach some of the host's routed networks")
        }
    };
    let message =
        format!("{what}: {}{more}; {}, or remove that route", named.join(", "), remedy(overlaps, free_bip));
    Some((severity, message))
}

/// Returns instructions for moving the overlapping networks to other subnets.
fn remedy(overlaps: &[Overlap], free_bip: impl FnOnce() -> Option<IpNet>) -> String {
    let Some(bridge) = overlaps.iter().find(|overlap| overlap.is_builtin) else {
        return "recreate the network with a different --subnet".into();
    };
    let bip = free_bip().map_or_else(|| "IP/LENGTH".into(), |bip| bip.to_string());
    let others =
        if overlaps.len() > 1 { ", and recreate the other networks with a different --subnet" } else { "" };
    format!(
        "stop the containers in network {} and restart vswitchd with `--bip {bip}` (`bip` in vswitchd.toml){others}",
        bridge.network
    )
}

/// Returns the host's route prefixes to report to the other nodes; see [`NodeInfo::prefixes`](vswitch_proto::command::NodeInfo).
/// The list is kept short, and is unaffected by route changes that do not matter to other nodes.
fn reported(routes: &[IpNet]) -> Vec<IpNet> {
    let within = routes.iter().filter_map(|route| match route {
        IpNet::V4(route)
            if route.prefix_len() > OVERLAY_POOL.prefix_len() && OVERLAY_POOL.contains(route) =>
        {
            let len = route.prefix_len().min(OVERLAY_PREFIX_LEN);
            Ipv4Net::new(route.network(), len).ok().map(|prefix| prefix.trunc())
        }
        _ => None,
    });

    let mut prefixes = Ipv4Net::aggregate(&within.collect());
    // If the list must be truncated, keep the larger prefixes.
    prefixes.sort_by_key(Ipv4Net::prefix_len);
    prefixes.truncate(NODE_PREFIXES_MAX);
    prefixes.sort_unstable();
    prefixes.into_iter().map(IpNet::V4).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nets(texts: &[&str]) -> Vec<IpNet> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    #[test]
    fn other_nodes_are_told_of_few_prefixes_that_rarely_change() {
        let routes = nets(&["0.0.0.0/1", "10.0.0.0/24", "192.168.1.0/24", "fd00::/64", "10.0.0.0/8"]);
        assert_eq!(reported(&routes), nets(&["10.0.0.0/24"]));
        // One host route for each pod.
        let pods: Vec<IpNet> = (0..=255)
            .map(|n| IpNet::from(IpAddr::from([10, 244, 3, n])))
            .chain(nets(&["10.1.0.0/16"]))
            .collect();
        assert_eq!(reported(&pods), nets(&["10.1.0.0/16", "10.244.3.0/24"]));
        let many: Vec<IpNet> = (0..200)
            .map(|n| format!("10.{n}.0.0/24").parse().unwrap())
            .chain(nets(&["10.250.0.0/16"]))
            .collect();
        let told = reported(&many);
        assert_eq!(told.len(), NODE_PREFIXES_MAX);
        assert!(told.contains(&nets(&["10.250.0.0/16"])[0]));
    }

    #[test]
    fn the_lan_is_an_error_and_a_part_of_a_vpn_a_warning() {
        let overlap = |subnet: &str, route: &str, is_lan| Overlap {
            network: "blue".parse().unwrap(),
            subnet: subnet.parse().unwrap(),
            route: route.parse().unwrap(),
            is_lan,
            is_builtin: false,
        };
        assert_eq!(describe(&[], || None), None);
        let (severity, message) = describe(&[overlap("10.0.0.0/24", "10.0.0.0/16", true)], || None).unwrap();
        assert_eq!(severity, Severity::Error);
        assert!(
            message.contains("the host's LAN: 10.0.0.0/16 overlaps with 10.0.0.0/24 of network blue;"),
            "{message}"
        );
        let vpn = vec![overlap("10.0.0.0/24", "10.0.0.0/8", false); 5];
        let (severity, message) = describe(&vpn, || None).unwrap();
        assert_eq!(severity, Severity::Warning);
        assert!(message.contains(", and 2 more;"), "{message}");
    }
}
