//! Notices if the firewall chain `DOCKER-USER` restricts traffic, because it does not apply to vswitch's networks and ports.
//!
//! The host's first such network or port is [refused](refusal). Later rules only cause a warning, because a single ban by fail2ban would
//! otherwise keep a site down after the next boot.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::time::sleep;
use vswitch_consensus::problems::Source;
use vswitch_gateway::host_policy::docker_user::{DOCKER_USER, Rules};
use vswitch_netlink::RuleChanges;
use vswitch_proto::command::{Protocol, PublishedPort};
use vswitch_proto::id::Name;

use crate::shared::{Daemon, blocking};

/// Minimum pause between two checks, because a tool such as fail2ban can change the firewall constantly.
const PAUSE_MIN: Duration = Duration::from_secs(1);

/// Minimum ratio of a pause to the preceding check. It limits the CPU time that a large ruleset can cost.
const PAUSE_RATIO: u32 = 50;

const PROTOCOLS: [Protocol; 2] = [Protocol::Tcp, Protocol::Udp];

const REMEDY: &str = "copy its inbound rules to a chain VSWITCH-USER that INPUT jumps to; its outbound rules do not apply to vswitch \
    networks either, so also list their destinations in egress-deny, as \"Move from a Docker bridge or Swarm\" in the manual shows";

/// A published port of a Docker container, or of a container on another node, that other machines can connect to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct HostPort {
    is_ipv6: bool,
    protocol: Protocol,
    number: u16,
}

/// Ports with the names of their containers.
type Ports = BTreeMap<HostPort, Name>;

/// Returns why the host must not get its first network or port that bypasses `DOCKER-USER`, with the remedy. Blocks.
pub fn refusal(daemon: &Daemon) -> Option<String> {
    if daemon.docker_host.has_passed_firewall_check() {
        return None;
    }

    let rules = Rules::read().ok()?;
    let is_bypassed =
        |is_ipv6: &bool| PROTOCOLS.iter().any(|protocol| rules.are_bypassed(*protocol, *is_ipv6));
    let program = program([false, true].into_iter().find(is_bypassed)?);
    Some(format!(
        "the {program} chain {DOCKER_USER} can drop packets, but does not protect the ports that vswitch publishes: {REMEDY}"
    ))
}

/// Updates the warning at once, so that `doctor` sees a change to the firewall that was just made.
pub async fn refresh(daemon: &Daemon) {
    let affected = unrestricted(public_ports(daemon)).await;
    daemon.problems.set_warning(Source::DockerUser, describe(&affected));
}

/// Keeps the warning up to date and logs it whenever another port is affected, for as long as the daemon runs.
pub async fn keep(daemon: Arc<Daemon>) {
    // A rootless daemon can neither watch nor read the host's firewall, but that firewall does not see rootless Docker's bridges either.
    let Ok(rule_changes) = RuleChanges::open() else { return std::future::pending().await };

    let mut logged = BTreeSet::new();
    loop {
        let begun = Instant::now();
        let public = public_ports(&daemon);
        let affected = unrestricted(public.clone()).await;
        daemon.problems.set_warning(Source::DockerUser, describe(&affected));
        if affected.keys().any(|port| !logged.contains(port))
            && let Some(warning) = describe(&affected)
        {
            tracing::warn!("{warning}");
        }
        logged = affected.into_keys().collect();

        sleep(PAUSE_MIN.max(begun.elapsed() * PAUSE_RATIO)).await;
        tokio::select! {
            _ = rule_changes.next(), if !public.is_empty() => {}
            () = wait_for_other_ports(&daemon, &public) => {}
        }
    }
}

async fn wait_for_other_ports(daemon: &Daemon, known: &Ports) {
    let mut revisions = daemon.revisions();
    while public_ports(daemon).keys().eq(known.keys()) {
        _ = revisions.changed().await;
        sleep(PAUSE_MIN).await;
    }
}

fn public_ports(daemon: &Daemon) -> Ports {
    let mut ports = Ports::new();
    let mut add = |port: &PublishedPort, container: &Name| {
        if !port.host_ip.is_loopback() {
            let port =
                HostPort { is_ipv6: port.host_ip.is_ipv6(), protocol: port.protocol, number: port.host_port };
            ports.insert(port, container.clone());
        }
    };

    let seen = daemon.snapshot();
    for (container, _) in seen.local.docker_endpoints() {
        container.ports.iter().for_each(|port| add(port, &container.name));
    }
    for (lease, _) in seen.shared.services().filter(|(lease, _)| Some(lease.node) != seen.node) {
        let sockets =
            daemon.host_ports.published.open(&lease.container).into_iter().flat_map(|open| open.sockets);
        sockets.for_each(|bound| add(&bound.port, &lease.container_name));
    }
    ports
}

/// Returns those of the ports whose clients `DOCKER-USER` might have dropped on a bridge, and that have no copy of its rules.
async fn unrestricted(mut ports: Ports) -> Ports {
    if ports.is_empty() {
        return ports;
    }

    blocking(move || {
        let Ok(rules) = Rules::read() else { return Ports::new() };
        for protocol in PROTOCOLS {
            for is_ipv6 in [false, true] {
                if !rules.are_bypassed(protocol, is_ipv6) {
                    ports.retain(|port, _| port.protocol != protocol || port.is_ipv6 != is_ipv6);
                }
            }
        }
        ports
    })
    .await
}

fn describe(ports: &Ports) -> Option<String> {
    let (first, container) = ports.first_key_value()?;
    let program = program(first.is_ipv6);
    let others = match ports.keys().filter(|port| port.is_ipv6 == first.is_ipv6).count() {
        1 => String::new(),
        count => format!(" and {} more", count - 1),
    };

    Some(format!(
        "the {program} chain {DOCKER_USER} can drop packets, but does not protect port {}/{} of container {container}{others}, \
         because clients of vswitch's ports pass INPUT instead: {REMEDY}",
        first.number, first.protocol
    ))
}

fn program(is_ipv6: bool) -> &'static str {
    if is_ipv6 { "ip6tables" } else { "iptables" }
}
