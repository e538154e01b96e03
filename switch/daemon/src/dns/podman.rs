//! Lets a Podman container resolve the names of both a Podman bridge and a vswitch network (ADR 51).
//!
//! Podman lists the DNS servers of a container's networks in random order, and each of them knows only its own names. Such a container
//! therefore gets a [`Proxy`] in front of all of them. Podman does not tell a plugin about a container's other networks, so they are
//! read from the configuration files of its DNS server, aardvark-dns.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{env, fs};

use vswitch_proto::command::{ContainerKind, NetnsIdentity};
use vswitch_proto::id::ContainerId;

use super::docker::proxy::{Proxy, Resolve, Response, Servers};
use crate::host::namespaces::Namespaces;
use crate::shared::{Daemon, blocking};
use vswitch_datapath::forward::{EntryPoint, Ingress};
use vswitch_datapath::gateway::dns::{self, Answer, Query, Server};
use vswitch_state::names::name_server_of;
use vswitch_state::{Feature, View};

/// The files are written after the plugin's call, shortly before the container runs. The pause between two readings is the time since
/// the last change divided by this value.
const PAUSE_DIVISOR: u32 = 16;
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// Time for which a proxy outlives its container's entry, which is briefly missing whenever netavark rewrites a file.
const REWRITE_TIME: Duration = Duration::from_millis(100);
/// Time for which a failed start is retried. The table of a proxy that was just stopped may still exist.
const RETRY_TIME: Duration = Duration::from_secs(2);

/// The namespace of a Podman container, and its DNS servers if it needs a proxy.
type Client = (NetnsIdentity, Option<Servers>);

/// A Podman bridge with DNS.
struct Bridge {
    server: Ipv4Addr,
    is_internal: bool,
}

/// Starts and stops proxies for as long as the daemon runs.
pub async fn keep(daemon: Arc<Daemon>, namespaces: Arc<Namespaces>) {
    let mut revisions = daemon.revisions();
    let mut proxies: BTreeMap<ContainerId, (Client, Option<Proxy>)> = BTreeMap::new();
    let mut known = BTreeMap::new();
    let mut changed_at = Instant::now();

    loop {
        let seen = daemon.snapshot();
        let wanted = blocking(move || clients(seen.view())).await;
        if wanted != known {
            (known, changed_at) = (wanted, Instant::now());
        }

        proxies.retain(|id, (client, _)| match known.get(id) {
            Some((_, None)) => changed_at.elapsed() < REWRITE_TIME,
            wanted => wanted == Some(client),
        });

        for (id, client) in &known {
            let ((_, Some(servers)), false) = (client, proxies.contains_key(id)) else { continue };
            let started = start(&daemon, &namespaces, *id, servers.clone()).await;
            match &started {
                Ok(_) => {}
                Err(_) if changed_at.elapsed() < RETRY_TIME => continue,
                Err(error) => tracing::warn!(
                    %error, container = id.short(),
                    "cannot redirect the DNS queries of a Podman container, so it may resolve the names of only one of its networks"
                ),
            }
            proxies.insert(*id, (client.clone(), started.ok()));
        }

        let pause = (changed_at.elapsed() / PAUSE_DIVISOR).clamp(Duration::from_millis(1), PAUSE_MAX);
        _ = tokio::time::timeout(if known.is_empty() { Duration::MAX } else { pause }, revisions.changed())
            .await;
    }
}

async fn start(
    daemon: &Arc<Daemon>,
    namespaces: &Namespaces,
    id: ContainerId,
    servers: Servers,
) -> anyhow::Result<Proxy> {
    let source = daemon.state().container(&id).map(|container| namespaces.of(container));
    let source = source.ok_or_else(|| anyhow::anyhow!("the container was removed"))?;
    let daemon = Arc::clone(daemon);
    let resolve: Resolve = Arc::new(move |query| Box::pin(resolve(Arc::clone(&daemon), id, query)));
    Ok(source.with(move |namespace| Proxy::start(namespace, servers, resolve)).await??)
}

/// Returns all Podman containers.
fn clients(view: View<'_>) -> BTreeMap<ContainerId, Client> {
    let mut bridges = None;
    let clients = view.local.containers_with(Feature::Podman).filter_map(|container| {
        let ContainerKind::Adopted(spec) = &container.kind else { return None };
        let bridges = bridges.get_or_insert_with(read_bridges).get(&container.id);
        let servers = bridges.map(|bridges| servers(view, &container.id, bridges));
        Some((container.id, (spec.namespace.clone(), servers)))
    });
    clients.collect()
}

fn servers(view: View<'_>, container: &ContainerId, bridges: &[Bridge]) -> Servers {
    let networks = view.interfaces_of(container).filter_map(|(endpoint, _)| view.network(&endpoint.network));
    let gateways = networks.filter_map(|network| match name_server_of(network)? {
        IpAddr::V4(gateway) => Some((gateway, network.internal)),
        IpAddr::V6(_) => None,
    });
    let all: Vec<_> =
        bridges.iter().map(|bridge| (bridge.server, bridge.is_internal)).chain(gateways).collect();

    // aardvark-dns denies all external names to a container whose bridges are all internal.
    let external =
        all.iter().position(|(_, is_internal)| !is_internal).filter(|index| *index >= bridges.len());
    Servers {
        redirected: all.iter().map(|(server, _)| *server).collect(),
        engine: bridges[0].server,
        fallback: external.map(|index| all[index].0),
    }
}

/// Returns the path and the content of each bridge's file. Its first line lists the server's addresses. Each other line has a container's
/// ID, IPv4 addresses, IPv6 addresses and names (config.md of aardvark-dns).
fn read_files() -> impl Iterator<Item = (PathBuf, String)> {
    // `podman unshare` sets this variable for a rootless daemon.
    let root = env::var_os("CONTAINERS_RUNROOT").map_or_else(|| "/run/containers".into(), PathBuf::from);
    let directory = root.join("networks/aardvark-dns");
    let mut paths: Vec<_> =
        fs::read_dir(directory).into_iter().flatten().flatten().map(|file| file.path()).collect();
    paths.sort();
    paths.into_iter().filter_map(|path| fs::read_to_string(&path).ok().map(|text| (path, text)))
}

/// Returns whether a name exists on one of a container's bridges.
fn is_on_bridge(container: &ContainerId, name: &str) -> bool {
    let id = container.to_string();
    let is_listed = |line: &str| {
        line.split(' ').nth(3).is_some_and(|names| names.split(',').any(|own| own.eq_ignore_ascii_case(name)))
    };
    read_files().any(|(_, text)| text.contains(&id) && text.lines().any(is_listed))
}

/// Returns the bridges of each container.
fn read_bridges() -> BTreeMap<ContainerId, Vec<Bridge>> {
    let mut bridges: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (path, text) in read_files() {
        let mut columns = text.lines().filter_map(|line| line.split(' ').next());
        let Some(server) = columns.next().and_then(|all| all.split(',').find_map(|ip| ip.parse().ok()))
        else {
            continue;
        };
        let is_internal = path.to_string_lossy().ends_with("%int");
        for container in columns.filter_map(|id| id.parse().ok()) {
            bridges.entry(container).or_default().push(Bridge { server, is_internal });
        }
    }
    bridges
}

/// Returns the response to a query, or `None` if it is for aardvark-dns. A name on the container's own bridges takes precedence.
async fn resolve(daemon: Arc<Daemon>, container: ContainerId, query: Query<'_>) -> Option<Response> {
    let name = dns::query_name(query.message);
    let response = answer(&daemon, &container, query)?;
    let is_hidden = blocking(move || name.is_some_and(|name| is_on_bridge(&container, &name))).await;
    (!is_hidden).then_some(Response { message: response, unconfirmed: None })
}

/// Answers a query as the container's gateways would, unless it is for another server.
fn answer(daemon: &Daemon, container: &ContainerId, query: Query<'_>) -> Option<Vec<u8>> {
    let state = daemon.state();
    let tables = daemon.dataplane.tables();
    let port = state.endpoints_of(container).find_map(|endpoint| endpoint.interface.as_ref())?.port;
    let entry = EntryPoint::find(&tables, Ingress::Port(port)).ok()?;
    let scope = dns::Scope { has_way_out: true, ..dns::Scope::new(&tables, &entry, Server::Gateway) };
    match dns::answer(&scope, query)? {
        Answer::Response(response) => Some(response),
        Answer::Foreign { .. } => None,
    }
}
