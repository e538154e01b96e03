//! Keeps containers from the unpublished ports of the containers on Docker's bridges, as Docker does for its own networks.
//!
//! The gateway does the blocking. This module finds the addresses, and tells the user how to allow them.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use vswitch_datapath::forward::DropReason;
use vswitch_datapath::frame::headers::Headers;
use vswitch_datapath::gateway::dns;
use vswitch_datapath::gateway::egress::Service;
use vswitch_dataplane::drop_samples::{DropPlace, DropSample};
use vswitch_netlink::BridgeRoute;
use vswitch_proto::id::PortId;
use vswitch_state::View;
use vswitch_state::plan::DockerBridges;

use super::name_servers;
use crate::config::Config;
use crate::shared::Daemon;

/// Interval between searches for blocked packets, which is also the interval at which the workers sample them.
const INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of subnets that are remembered as reported.
const REPORTED_MAX: usize = 1024;

/// Returns what the gateway must block, given the host's routes. Blocks briefly.
pub fn find(config: &Config, routes: &[BridgeRoute]) -> DockerBridges {
    let mut found = DockerBridges::default();
    for route in routes.iter().filter(|route| route.is_bridged) {
        let prefix = route.destination;
        let elsewhere =
            routes.iter().filter(|other| !other.is_bridged && prefix.contains(&other.destination));
        let exempt = elsewhere.map(|other| other.destination).chain(config.egress_allow.iter().copied());

        found.routes.push(prefix);
        subtract(prefix, &exempt.collect::<Vec<_>>(), &mut found.blocked);
    }

    if !found.blocked.is_empty() {
        found.name_servers = name_servers::of_host_and_stub(config);
        found.name_servers.retain(|server| found.blocked.iter().any(|prefix| prefix.contains(server)));
    }
    found
}

/// Adds the parts of `prefix` that none of the `holes` contains to `rest`.
fn subtract(prefix: IpNet, holes: &[IpNet], rest: &mut Vec<IpNet>) {
    if holes.iter().any(|hole| hole.contains(&prefix)) {
        return;
    }

    let inside: Vec<IpNet> = holes.iter().copied().filter(|hole| prefix.contains(hole)).collect();
    if inside.is_empty() {
        rest.push(prefix);
        return;
    }

    let halves =
        prefix.subnets(prefix.prefix_len() + 1).expect("a prefix with a smaller one inside has halves");
    for half in halves {
        subtract(half, &inside, rest);
    }
}

/// Returns the prefix of the host's route to an address on a Docker bridge.
fn subnet_of(daemon: &Daemon, address: IpAddr) -> Option<IpNet> {
    let here = daemon.host_addresses();
    let routes = here.docker_bridges.routes.iter().filter(|prefix| prefix.contains(&address));
    routes.max_by_key(|prefix| prefix.prefix_len()).copied()
}

/// Returns the destination address of a frame, of which the headers are enough.
fn destination_of(frame: &[u8]) -> Option<IpAddr> {
    let [_, destination] = Headers::parse(frame)?.ends(frame);
    Some(destination)
}

/// Returns the advice for a frame that was blocked on its way to a Docker bridge.
pub fn remedy_for(daemon: &Daemon, frame: &[u8]) -> Option<String> {
    let subnet = subnet_of(daemon, destination_of(frame)?)?;
    Some(format!("To allow it, {}.", remedy(&daemon.config, &BTreeSet::from([subnet]))))
}

fn remedy(config: &Config, subnets: &BTreeSet<IpNet>) -> String {
    let allowed: Vec<String> = config.egress_allow.iter().chain(subnets).map(IpNet::to_string).collect();
    format!("set `egress-allow = {allowed:?}` in the configuration file of vswitchd, and restart vswitchd")
}

/// Logs the first blocked packet for each of Docker's bridges, for as long as the daemon runs. Each line also allows the bridges of
/// the earlier lines, because the configuration file takes the key only once.
pub async fn report(daemon: Arc<Daemon>) {
    let mut reported = BTreeSet::new();
    let mut last_sample = 0;
    loop {
        tokio::time::sleep(INTERVAL).await;
        let tables = daemon.dataplane.tables();
        if tables.outside.docker_bridges.is_empty() {
            continue;
        }

        let samples = daemon.dataplane.drops_after(last_sample);
        last_sample = samples.last().map_or(last_sample, |sample| sample.number);
        let mut blocked: Vec<(PortId, IpAddr)> = samples.iter().filter_map(blocked_flow).collect();

        // The gateway skips a forbidden `--dns` server, so it never drops a packet for it.
        for (port, resolver) in &tables.resolvers {
            let is_blocked =
                |server: &&IpAddr| tables.outside.is_on_docker_bridge(**server, Service::Udp(dns::PORT));
            blocked.extend(resolver.servers.iter().filter(is_blocked).map(|server| (*port, *server)));
        }

        for (port, address) in blocked {
            let Some(subnet) = subnet_of(&daemon, address) else { continue };
            if reported.len() == REPORTED_MAX {
                reported.clear();
            }
            if reported.insert(subnet) {
                tracing::warn!(
                    "{} may not reach {address}, which is on a Docker bridge: to allow it, {}",
                    container_at(daemon.snapshot().view(), port),
                    remedy(&daemon.config, &reported)
                );
            }
        }
    }
}

/// Returns the sender and the destination of a packet that was blocked on its way to a Docker bridge.
fn blocked_flow(sample: &DropSample) -> Option<(PortId, IpAddr)> {
    match (sample.reason, sample.place) {
        (DropReason::EgressDockerBridge, DropPlace::From(port)) => {
            Some((port, destination_of(sample.bytes())?))
        }
        _ => None,
    }
}

/// Describes the container on a switch port, which may have exited.
fn container_at(view: View<'_>, port: PortId) -> String {
    let mut containers = view.local.containers();
    match containers.find(|container| view.interfaces_of(&container.id).any(|(_, own)| own.port == port)) {
        Some(container) => format!("container {}", container.name),
        None => "a container".into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subtraction_leaves_exactly_the_addresses_outside_the_holes() {
        let prefix: IpNet = "172.18.0.0/22".parse().unwrap();
        let holes = ["172.18.0.2/32", "172.18.1.0/25", "172.18.3.255/32", "10.0.0.0/8", "::/0"];
        let holes = holes.map(|hole| hole.parse::<IpNet>().unwrap());

        let mut rest = Vec::new();
        subtract(prefix, &holes, &mut rest);
        for address in "172.18.0.0/21".parse::<IpNet>().unwrap().hosts() {
            let has = |prefixes: &[IpNet]| prefixes.iter().any(|prefix| prefix.contains(&address));
            assert_eq!(has(&rest), has(&[prefix]) && !has(&holes), "{address}");
        }
    }
}
