//! Answers the queries of one Docker container.

use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;
use vswitch_proto::id::ContainerId;

use super::outbound::{self, Networks};
use super::proxy::Response;
use super::replicas::{self, Pings};
use super::search::{Directory, Endpoint, SearchList};
use crate::host::namespaces::Namespaces;
use crate::shared::Daemon;
use vswitch_datapath::forward::{EntryPoint, Ingress};
use vswitch_datapath::gateway::dns::{self, Answer, Query, Scope, Server};
use vswitch_datapath::tables::Tables;
use vswitch_state::{Interface, State};
use vswitch_sys::lock;

/// Maximum time for which a new container's first query waits until Docker has described its links and priorities. Docker does that
/// only after the container has started. musl repeats a query after 2.5 seconds.
const DESCRIPTION_TIMEOUT: Duration = Duration::from_secs(2);

pub struct Resolver {
    daemon: Arc<Daemon>,
    namespaces: Arc<Namespaces>,
    directory: watch::Receiver<Arc<Directory>>,
    /// The container's vswitch endpoints, of which there is at least one.
    endpoints: Mutex<Vec<Endpoint>>,
    /// Whether a query has already waited in vain for a description of these endpoints.
    has_timed_out: AtomicBool,
    pings: Pings,
}

impl Resolver {
    pub fn new(
        daemon: Arc<Daemon>,
        namespaces: Arc<Namespaces>,
        directory: watch::Receiver<Arc<Directory>>,
    ) -> Resolver {
        Resolver {
            daemon,
            namespaces,
            directory,
            endpoints: Mutex::default(),
            has_timed_out: AtomicBool::new(false),
            pings: Pings::default(),
        }
    }

    pub fn set_endpoints(&self, new: Vec<Endpoint>) {
        let mut endpoints = lock(&self.endpoints);
        if *endpoints != new {
            *endpoints = new;
            self.has_timed_out.store(false, Ordering::Relaxed);
        }
    }

    pub fn endpoints(&self) -> Vec<Endpoint> {
        lock(&self.endpoints).clone()
    }

    pub fn first_endpoint(&self) -> ContainerId {
        lock(&self.endpoints)[0].id
    }

    pub fn search_list<'a>(
        &self,
        directory: &'a Directory,
        state: &State,
        tables: &'a Tables,
    ) -> SearchList<'a> {
        directory.search_list(&lock(&self.endpoints), |endpoint| {
            let port = state.endpoints_of(endpoint).next()?.interface.as_ref()?.port;
            Some(&EntryPoint::find(tables, Ingress::Port(port)).ok()?.network.names)
        })
    }

    /// Returns the response to a query, or `None` if the query is for Docker's resolver.
    pub async fn resolve(self: Arc<Self>, query: Query<'_>) -> Option<Response> {
        if !self.has_timed_out.load(Ordering::Relaxed) {
            let mut directory = self.directory.clone();
            let described = directory.wait_for(|directory| directory.describes(&lock(&self.endpoints)));
            if timeout(DESCRIPTION_TIMEOUT, described).await.is_err() {
                self.has_timed_out.store(true, Ordering::Relaxed);
            }
        }

        if let Some(response) = self.answer(query).await {
            return Some(response);
        }
        if self.may_ask_docker(query).await {
            return None;
        }
        Some(Response { message: outbound::denial(query), unconfirmed: None })
    }

    /// Whether Docker's resolver may get a query. It may not if it would forward the query for a container without outbound access.
    async fn may_ask_docker(&self, query: Query<'_>) -> bool {
        let endpoints = self.endpoints();
        let seen = self.daemon.snapshot();
        if !outbound::is_off(seen.view(), &endpoints) {
            return true;
        }

        let directory = Arc::clone(&self.directory.borrow());
        let is_described = directory.describes(&endpoints);
        let networks = Networks::new(&directory, &endpoints);
        if networks.have_way_out() || (!is_described && self.has_foreign_interface().await) {
            return true;
        }

        let Some(name) = dns::query_name(query.message) else { return false };
        if let Some(address) = dns::reverse_address(&name.to_ascii_lowercase()) {
            return networks.has_foreign_address(address) || is_of_docker(&seen.local, address);
        }
        if self.is_known_to_docker(&name) || networks.may_be_foreign(&name) {
            return true;
        }

        // Docker's API is unavailable while it starts containers at boot, and the names of their services must work.
        if !is_described {
            return !name.contains('.');
        }

        let neighbors = outbound::new_neighbors(seen.view(), &endpoints);
        let mut latest = self.directory.clone();
        _ = timeout(DESCRIPTION_TIMEOUT, latest.wait_for(|directory| directory.describes(&neighbors))).await;
        self.is_known_to_docker(&name)
    }

    fn is_known_to_docker(&self, name: &str) -> bool {
        let directory = Arc::clone(&self.directory.borrow());
        let tables = self.daemon.dataplane.tables();
        self.search_list(&directory, &self.daemon.state(), &tables).is_known_to_docker(name)
    }

    /// Whether the container has an interface of another driver, or its interfaces cannot be read.
    async fn has_foreign_interface(&self) -> bool {
        let state = self.daemon.state();
        let Some(container) = state.container(&self.first_endpoint()) else { return true };
        match self.namespaces.of(container).interfaces().await {
            Ok(interfaces) => outbound::has_foreign_interface(&interfaces),
            Err(_) => true,
        }
    }

    /// Returns the response to a query for one of vswitch's names.
    async fn answer(&self, query: Query<'_>) -> Option<Response> {
        let directory = Arc::clone(&self.directory.borrow());
        let state = self.daemon.state();
        let tables = self.daemon.dataplane.tables();
        let list = self.search_list(&directory, &state, &tables);

        let name = dns::query_name(query.message)?;
        let record;
        let mut unconfirmed = None;
        let names = match dns::reverse_address(&name.to_ascii_lowercase()) {
            Some(address) => {
                // Docker knows the name of a new container before vswitchd does.
                if is_of_docker(&state, address) {
                    return None;
                }
                list.records()
            }
            None => {
                let found = list.find(&name)?;
                let addresses = replicas::addresses(&self.daemon, &found, &self.pings).await;
                if addresses.is_empty() && !found.is_empty() {
                    return None;
                }

                // Docker is the first to know when a link's target starts again.
                if found.is_empty() || !directory.describes(&lock(&self.endpoints)) {
                    unconfirmed = Some(addresses.clone());
                }
                record = found.into_record(addresses);
                vec![&record]
            }
        };

        let scope = Scope {
            names,
            server: Server::Gateway,
            has_way_out: true,
            is_only_server: false,
            intercepts_aliases: false,
            lab: None,
        };

        match dns::answer(&scope, query)? {
            Answer::Response(message) => Some(Response { message, unconfirmed }),
            Answer::Foreign { .. } => None,
        }
    }
}

/// Whether a Docker container on this host has an address in a vswitch network.
fn is_of_docker(state: &State, address: IpAddr) -> bool {
    let endpoints = state.docker_endpoints().flat_map(|(container, _)| state.endpoints_of(&container.id));
    endpoints.flat_map(|endpoint| &endpoint.interface).flat_map(Interface::addresses).any(|ip| ip == address)
}
