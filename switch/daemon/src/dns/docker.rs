//! Lets Docker's containers resolve the names that Docker does not know (ADR 51).
//!
//! A container gets a [`proxy`] while it is in a shared network, or in a network with containers that are not Docker's. It also gets one
//! if Docker would resolve external names for it although its vswitch networks have no [`outbound`] access.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::sync::watch;

use crate::host::interface::docker::engine_namespace;
use crate::host::namespaces::Namespaces;
use crate::shared::{Daemon, blocking};
use proxy::{Proxy, Servers};
use resolver::Resolver;
use search::{Ambiguity, Directory, Endpoint};
use vswitch_state::View;
use vswitch_sys::lock;

mod outbound;
pub(super) mod proxy;
mod replicas;
mod resolver;
pub mod search;

/// Interval between checks for namespaces that are gone without a call from Docker, and maximum interval between attempts to start
/// a proxy.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Before Docker 28, a namespace appears only after `Join`, shortly before the container runs. The pause between attempts is the
/// time since `Join` divided by this value.
const RETRY_DIVISOR: u32 = 64;

pub struct DockerDns {
    daemon: Arc<Daemon>,
    namespaces: Arc<Namespaces>,
    directory: watch::Sender<Arc<Directory>>,
    /// The containers that need a proxy, by the path of their network namespace.
    clients: Mutex<BTreeMap<String, Client>>,
}

struct Client {
    resolver: Arc<Resolver>,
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
        DockerDns { daemon, namespaces, directory: watch::Sender::default(), clients: Mutex::default() }
    }

    pub fn set_directory(&self, directory: Directory) {
        self.directory.send_replace(Arc::new(directory));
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
            let seen = dns.daemon.snapshot();
            let now = Instant::now();
            let wanted = if dns.daemon.config.dns_proxy { wanted(seen.view()) } else { BTreeMap::new() };
            clients.retain(|path, _| wanted.contains_key(path.as_str()));

            let attempts = wanted.into_iter().filter_map(|(path, endpoints)| {
                let client = clients.entry(path.into()).or_insert_with(|| Client {
                    resolver: Arc::new(Resolver::new(
                        Arc::clone(&dns.daemon),
                        Arc::clone(&dns.namespaces),
                        dns.directory.subscribe(),
                    )),
                    since: now,
                    next_attempt: now,
                    status: Status::NoNamespace,
                });
                client.resolver.set_endpoints(endpoints);

                if !matches!(client.status, Status::Running(_)) && client.next_attempt <= now {
                    client.status = dns.start(path, &client.resolver);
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
            let next_attempt = attempts.min();

            let running = clients.values().filter(|client| matches!(client.status, Status::Running(_)));
            dns.daemon
                .observed
                .set_dns_proxies(running.map(|client| client.resolver.first_endpoint()).collect());
            next_attempt
        })
        .await
    }

    /// Stops the proxies in namespaces that Docker has given up, so that the kernel can destroy those namespaces.
    pub async fn release_exited(self: &Arc<Self>) {
        self.with_clients(|dns, clients| {
            for (path, client) in clients {
                let Status::Running(proxy) = &client.status else { continue };
                let sandbox =
                    dns.namespaces.init_processes.sandbox(&client.resolver.first_endpoint(), path.clone());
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
                Status::Failed(error) => Some((client, &state.container(&client.resolver.first_endpoint())?.name, error)),
                Status::NoNamespace | Status::Running(_) => None,
            });

            let (client, name, error) = failed.next()?;
            let others = match failed.count() {
                0 => String::new(),
                more => format!(" and {more} more"),
            };

            let effect = if outbound::is_off(dns.daemon.snapshot().view(), &client.resolver.endpoints()) {
                "may resolve external names despite vswitch.egress=off, but no names on other hosts"
            } else {
                "may not resolve names on other hosts"
            };

            Some(format!(
                "Docker container {name}{others} {effect}, because vswitchd cannot redirect DNS \
                 queries there: {error}; this needs nftables and Linux 5.12, or else give the network's gateway to --dns"
            ))
        })
        .await
    }

    /// Returns a warning for `doctor` for each name that means different containers in two networks of a container.
    pub async fn ambiguous_names(self: &Arc<Self>) -> Vec<String> {
        self.with_clients(|dns, clients| {
            let directory = Arc::clone(&dns.directory.borrow());
            let state = dns.daemon.state();
            let tables = dns.daemon.dataplane.tables();

            let mut found = BTreeMap::new();
            for Client { resolver, .. } in clients.values() {
                let Some(container) = state.container(&resolver.first_endpoint()) else { continue };
                let ambiguities = resolver.search_list(&directory, &state, &tables).ambiguities();
                found.extend(ambiguities.into_iter().map(|ambiguity| (ambiguity, &container.name)));
            }

            let line = |(Ambiguity { name, chosen, hidden }, container)| {
                format!(
                    "the name {name} means different containers in networks {chosen} and {hidden}, and Docker container \
                     {container} gets those in {chosen}: use {name}.{hidden} for the others, or give one network a higher gw_priority"
                )
            };
            found.into_iter().map(line).collect()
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

    fn start(&self, path: &str, resolver: &Arc<Resolver>) -> Status {
        let sandbox = self.namespaces.init_processes.sandbox(&resolver.first_endpoint(), path.into());
        let is_container =
            |namespace: &_| engine_namespace(&self.daemon.config).is_ok_and(|host| *host != *namespace);
        let Some(namespace) = sandbox.open().filter(is_container) else { return Status::NoNamespace };
        let resolver = Arc::clone(resolver);
        let proxy = Proxy::start(
            &namespace,
            Servers::of_docker(),
            Arc::new(move |query| Box::pin(Arc::clone(&resolver).resolve(query))),
        );
        proxy.map_or_else(Status::Failed, Status::Running)
    }
}

/// Returns the namespaces that need a proxy, each with all its endpoints.
fn wanted(view: View<'_>) -> BTreeMap<&str, Vec<Endpoint>> {
    let state = view.local;
    let networks = view.docker_networks_with_others();
    let mut wanted: BTreeMap<&str, Vec<Endpoint>> = BTreeMap::new();
    for (container, network) in state.docker_endpoints() {
        if let Some(path) = container.owner().and_then(|owner| owner.sandbox.as_deref()) {
            let endpoint = Endpoint { id: container.id, has_others: networks.contains(network) };
            wanted.entry(path).or_default().push(endpoint);
        }
    }
    wanted.retain(|_, endpoints| {
        endpoints.iter().any(|endpoint| endpoint.has_others) || outbound::is_off(view, endpoints)
    });
    wanted
}
