//! Lets Docker's containers resolve the names that Docker does not know (ADR 51).
//!
//! A container gets a [`proxy`] while it is in a shared network, or in a network with containers that are not Docker's.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use vswitch_proto::command::Scope;
use vswitch_proto::id::{ContainerId, NetworkId};

use super::interface::docker::engine_namespace;
use super::namespaces::Namespaces;
use crate::shared::{Daemon, blocking};
use proxy::Proxy;
use vswitch_datapath::forward::{EntryPoint, Ingress};
use vswitch_datapath::gateway::dns::{self, Answer, Query, Server};
use vswitch_state::{State, View};
use vswitch_sys::lock;

mod proxy;

/// Interval between checks for namespaces that are gone without a call from Docker, and maximum interval between attempts to start
/// a proxy.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Before Docker 28, a namespace appears only after `Join`, shortly before the container runs. The pause between attempts is the
/// time since `Join` divided by this value.
const RETRY_DIVISOR: u32 = 64;

pub struct DockerDns {
    daemon: Arc<Daemon>,
    namespaces: Arc<Namespaces>,
    /// The containers that need a proxy, by the path of their network namespace.
    clients: Mutex<BTreeMap<String, Client>>,
}

struct Client {
    /// The endpoint whose network is searched first.
    endpoint: Arc<Mutex<ContainerId>>,
    since: Instant,
    next_attempt: Instant,
    status: Status,
}

enum Status {
    NoNamespace,
    Running(Proxy),
    Failed(io::Error),
}

impl DockerDns {
    pub fn new(daemon: Arc<Daemon>, namespaces: Arc<Namespaces>) -> DockerDns {
        DockerDns { daemon, namespaces, clients: Mutex::default() }
    }

    /// Keeps the proxies in line with the state for as long as the daemon runs.
    pub async fn run(self: Arc<Self>) {
        let mut revisions = self.daemon.revisions();
        let mut next_check = Instant::now();
        loop {
            if next_check <= Instant::now() {
                self.release_exited().await;
                next_check = Instant::now() + CHECK_INTERVAL;
            }
            let next = self.update().await.map_or(next_check, |attempt| attempt.min(next_check));
            _ = tokio::time::timeout_at(next.into(), revisions.changed()).await;
        }
    }

    /// Starts and stops proxies. Returns the time of the next attempt, if a proxy could not start.
    pub async fn update(self: &Arc<Self>) -> Option<Instant> {
        self.with_clients(|dns, clients| {
            let (seen, now) = (dns.daemon.snapshot(), Instant::now());
            let wanted = wanted(seen.view());
            clients.retain(|path, _| wanted.contains_key(path.as_str()));
            let attempts = wanted.into_iter().filter_map(|(path, endpoint)| {
                let client = clients.entry(path.into()).or_insert_with(|| Client {
                    endpoint: Arc::new(Mutex::new(endpoint)),
                    since: now,
                    next_attempt: now,
                    status: Status::NoNamespace,
                });
                *lock(&client.endpoint) = endpoint;
                if !matches!(client.status, Status::Running(_)) && client.next_attempt <= now {
                    client.status = dns.start(path, &client.endpoint);
                    let pause = match &client.status {
                        // The address is missing only until loopback is up.
                        Status::Failed(error) if error.kind() != io::ErrorKind::AddrNotAvailable => {
                            now - client.since
                        }
                        _ => (now - client.since) / RETRY_DIVISOR,
                    };
                    client.next_attempt = now + pause.clamp(Duration::from_millis(1), CHECK_INTERVAL);
                }
                (!matches!(client.status, Status::Running(_))).then_some(client.next_attempt)
            });
            attempts.min()
        })
        .await
    }

    /// Stops the proxies in namespaces that Docker has given up, so that the kernel can destroy those namespaces.
    pub async fn release_exited(self: &Arc<Self>) {
        self.with_clients(|dns, clients| {
            for (path, client) in clients {
                let Status::Running(proxy) = &client.status else { continue };
                let sandbox = dns.namespaces.init_processes.sandbox(&lock(&client.endpoint), path.clone());
                if sandbox.open().is_none_or(|namespace| namespace.id() != proxy.namespace) {
                    client.status = Status::NoNamespace;
                }
            }
        })
        .await;
    }

    /// Stops all proxies at once. The exit of the process would remove their tables one by one, leaving queries unanswered.
    pub fn stop(&self) {
        lock(&self.clients).clear();
    }

    /// Returns a warning for `doctor` if a proxy cannot start.
    pub async fn warning(self: &Arc<Self>) -> Option<String> {
        self.with_clients(|dns, clients| {
            let state = dns.daemon.state();
            let mut failed = clients.values().filter_map(|client| match &client.status {
                Status::Failed(error) => Some((&state.container(&lock(&client.endpoint))?.name, error)),
                Status::NoNamespace | Status::Running(_) => None,
            });
            let (name, error) = failed.next()?;
            let others = match failed.count() {
                0 => String::new(),
                more => format!(" and {more} more"),
            };
            Some(format!(
                "Docker container {name}{others} may not resolve names on other hosts, because vswitchd cannot redirect DNS \
                 queries there: {error}; this needs nftables and Linux 5.12, or else give the network's gateway to --dns"
            ))
        })
        .await
    }

    async fn with_clients<T: Send + 'static>(
        self: &Arc<Self>,
        work: fn(&DockerDns, &mut BTreeMap<String, Client>) -> T,
    ) -> T {
        let dns = Arc::clone(self);
        blocking(move || work(&dns, &mut lock(&dns.clients))).await
    }

    fn start(&self, path: &str, endpoint: &Arc<Mutex<ContainerId>>) -> Status {
        let sandbox = self.namespaces.init_processes.sandbox(&lock(endpoint), path.into());
        let is_container =
            |namespace: &_| engine_namespace(&self.daemon.config).is_ok_and(|host| *host != *namespace);
        let Some(namespace) = sandbox.open().filter(is_container) else { return Status::NoNamespace };
        let (daemon, endpoint) = (Arc::clone(&self.daemon), Arc::clone(endpoint));
        let proxy =
            Proxy::start(&namespace, Arc::new(move |query| resolve(&daemon, &lock(&endpoint), query)));
        proxy.map_or_else(Status::Failed, Status::Running)
    }
}

/// Returns the namespaces that need a proxy, each with the endpoint whose network's name sorts first.
fn wanted(view: View<'_>) -> BTreeMap<&str, ContainerId> {
    let state = view.local;
    let has_others =
        |network| state.endpoints_in(network).any(|other| !belongs_to_docker(state, &other.container));
    let networks = state.docker_networks().filter(|n| n.scope == Scope::Cluster || has_others(&n.network));
    let networks: BTreeSet<NetworkId> = networks.map(|docker| docker.network).collect();
    let mut networks: Vec<_> = networks.iter().filter_map(|id| view.network(id)).collect();
    networks.retain(|network| network.kind.has_addresses());
    networks.sort_by_key(|network| &network.name);
    let endpoints = networks.iter().rev().flat_map(|network| state.endpoints_in(&network.id));
    let containers = endpoints.filter_map(|endpoint| state.container(&endpoint.container));
    containers.filter_map(|container| Some((container.owner()?.sandbox.as_deref()?, container.id))).collect()
}

fn belongs_to_docker(state: &State, container: &ContainerId) -> bool {
    state.container(container).is_some_and(|container| container.docker_network().is_some())
}

/// Answers a query as the endpoint's gateway would, unless it is for Docker's resolver.
fn resolve(daemon: &Daemon, endpoint: &ContainerId, query: Query<'_>) -> Option<Vec<u8>> {
    let (state, tables) = (daemon.state(), daemon.dataplane.tables());
    // Docker knows the name of a new container before vswitchd does.
    if let Some(address) = dns::reverse_address(query.message) {
        let endpoints = state.docker_endpoints().flat_map(|(container, _)| state.endpoints_of(&container.id));
        if endpoints
            .flat_map(|endpoint| &endpoint.interface)
            .any(|own| own.addresses().any(|ip| ip == address))
        {
            return None;
        }
    }
    let port = state.endpoints_of(endpoint).next()?.interface.as_ref()?.port;
    let entry = EntryPoint::find(&tables, Ingress::Port(port)).ok()?;
    let scope = dns::Scope { has_way_out: true, ..dns::Scope::new(&tables, &entry, Server::Gateway) };
    match dns::answer(&scope, query)? {
        Answer::Response(response) => Some(response),
        Answer::Foreign { .. } => None,
    }
}
