//! Finds the DNS servers that `doctor` tests for this host's containers: the servers in their `resolv.conf`, and the servers that
//! the gateway forwards their queries to.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use ipnet::IpNet;

use crate::host::name_servers::{ContainerServer, ContainerServers, Fault, listed};
use crate::host::namespaces::Namespaces;
use crate::shared::Daemon;
use vswitch_datapath::forward::{EntryPoint, Ingress};
use vswitch_datapath::gateway::dns;
use vswitch_proto::id::Name;
use vswitch_runtime::files;
use vswitch_state::names::{direct_networks, name_server};
use vswitch_state::{Container, Phase, Snapshot, View};

/// Maximum number of servers in `resolv.conf` that a resolver uses (`MAXNS` in resolv.conf(5)).
const ASKED_MAX: usize = 3;

/// The DNS servers that a container uses.
#[derive(Debug, Default, PartialEq, Eq)]
struct Servers {
    /// Servers that the container queries directly.
    by_itself: Vec<IpAddr>,
    /// Servers that the gateway queries on the container's behalf.
    by_gateway: Vec<IpAddr>,
}

impl Servers {
    /// Returns the DNS servers that a container uses, if it has a gateway or another way to reach them. A container that
    /// shares another container's network namespace is skipped, because both have the same `resolv.conf`.
    fn of(daemon: &Daemon, view: View<'_>, container: &Container) -> Option<Servers> {
        container.lab().filter(|lab| lab.network_of.is_none() && lab.sockets.is_none())?;
        let gateway = name_server(view, &container.id);
        if gateway.is_none() && direct_networks(view, container).is_empty() {
            return None;
        }
        let file = files::read_resolv_conf(&daemon.container_dir(&container.id)).ok()?;
        let asked_by_gateway = || asked_by_gateway(daemon, view, container).unwrap_or_default();
        Some(Servers::in_file(&String::from_utf8_lossy(&file), gateway, asked_by_gateway))
    }

    fn in_file(
        text: &str,
        gateway: Option<IpAddr>,
        asked_by_gateway: impl FnOnce() -> Vec<IpAddr>,
    ) -> Servers {
        let found: Vec<IpAddr> = listed(text).iter().take(ASKED_MAX).map(SocketAddr::ip).collect();
        let by_gateway = if gateway.is_some_and(|gateway| found.contains(&gateway)) {
            asked_by_gateway()
        } else {
            Vec::new()
        };
        // Servers that run inside the container are not tested.
        let is_beyond =
            |server: &IpAddr| Some(*server) != gateway && !server.is_loopback() && !is_link_local(server);
        Servers { by_itself: found.into_iter().filter(is_beyond).collect(), by_gateway }
    }
}

/// Returns the container's `--dns` servers that its gateway forwards queries to.
fn asked_by_gateway(daemon: &Daemon, view: View<'_>, container: &Container) -> Option<Vec<IpAddr>> {
    let (_, interface) = view.interfaces_of(&container.id).next()?;
    let tables = daemon.dataplane.tables();
    let entry = EntryPoint::find(&tables, Ingress::Port(interface.port)).ok()?;
    // Leave out the host's DNS servers, which are tested separately.
    let asked = dns::servers(&tables, &entry, &Arc::default());
    Some(asked.addresses.iter().map(SocketAddr::ip).collect())
}

/// Returns whether an address is IPv6 link-local, and therefore usable only together with an interface name.
fn is_link_local(address: &IpAddr) -> bool {
    matches!(address, IpAddr::V6(ip) if ip.is_unicast_link_local())
}

/// Returns the DNS servers to test. These are all servers that running containers use, except vswitch's own gateways.
pub fn to_be_asked(daemon: &Daemon, namespaces: &Namespaces, seen: &Snapshot) -> ContainerServers {
    let is_running = |c: &&Container| c.phase == Phase::Running && !daemon.launches.is_in_progress(&c.id);
    let subnets: Vec<IpNet> = seen.view().networks().flat_map(|n| &n.pools).map(|pool| pool.subnet).collect();

    let mut all = Vec::new();
    for container in seen.local.containers().filter(is_running) {
        let Some(servers) = Servers::of(daemon, seen.view(), container) else { continue };
        let given = container.lab().map_or(&[][..], |lab| &lab.settings.dns.servers);
        let server = |address: IpAddr| ContainerServer {
            address,
            container: container.name.clone(),
            is_given: given.contains(&address),
            is_in_network: subnets.iter().any(|subnet| subnet.contains(&address)),
        };

        let namespace = || Some(namespaces.of(container));
        all.extend(servers.by_itself.into_iter().map(|ip| (server(ip), namespace())));
        all.extend(servers.by_gateway.into_iter().map(|ip| (server(ip), None)));
    }

    all
}

/// Returns warnings about faulty DNS servers. Containers with the same `--dns` server share one warning.
pub fn faulty(servers: &[(ContainerServer, Fault)]) -> Vec<String> {
    let mut given = BTreeMap::<(IpAddr, Fault), Vec<&Name>>::new();
    let mut lines = Vec::new();
    for (ContainerServer { address, container, is_given, .. }, fault) in servers {
        if *is_given {
            given.entry((*address, *fault)).or_default().push(container);
        } else {
            lines.push(format!(
                "DNS server {address} in /etc/resolv.conf of {container} {fault}: {}, or list a different server in that file",
                remedy(*fault)
            ));
        }
    }

    lines.extend(given.into_iter().map(|((address, fault), containers)| {
        let more = containers.len() - 1;
        let others = if more > 0 { format!(" and {more} more") } else { String::new() };
        format!(
            "DNS server {address}, used by {}{others}, {fault}: {}, or set a different server with `--dns`",
            containers[0],
            remedy(fault)
        )
    }));

    lines
}

fn remedy(fault: Fault) -> &'static str {
    if fault == Fault::Silent { "start it" } else { "fix it" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_are_asked_from_where_the_container_has_them_asked() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let asked = |text: &str| {
            let servers = Servers::in_file(text, Some(ip("10.0.0.1")), || vec![ip("192.0.2.1")]);
            (servers.by_itself, servers.by_gateway)
        };
        assert_eq!(asked("nameserver 10.0.0.1\n"), (vec![], vec![ip("192.0.2.1")]));
        assert_eq!(asked("search a\n"), (vec![], vec![]));
        let own = "nameserver 127.0.0.1\nnameserver fe80::1%1\nnameserver 192.0.2.2\nnameserver 192.0.2.3\n";
        assert_eq!(asked(own), (vec![ip("192.0.2.2")], vec![]), "a resolver asks three");
    }

    #[test]
    fn containers_with_the_same_faulty_server_are_one_line() {
        let server = |container: &str, is_given| ContainerServer {
            address: [192, 0, 2, 1].into(),
            container: container.parse().unwrap(),
            is_given,
            is_in_network: false,
        };
        let servers = [server("a", true), server("b", true), server("c", false)];
        let lines = faulty(&servers.map(|server| (server, Fault::Silent)));
        assert_eq!(lines.len(), 2, "{lines:?}");
        assert!(lines[0].contains("in /etc/resolv.conf of c does not answer: "), "{lines:?}");
        assert!(
            lines[1].starts_with("DNS server 192.0.2.1, used by a and 1 more, does not answer: "),
            "{lines:?}"
        );
    }
}
