//! Answers the queries of one Docker container.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;
use vswitch_proto::id::ContainerId;

use super::proxy::Response;
use super::replicas::{self, Pings};
use super::search::{Directory, Endpoint, SearchList};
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
    directory: watch::Receiver<Arc<Directory>>,
    /// The container's vswitch endpoints, of which there is at least one.
    endpoints: Mutex<Vec<Endpoint>>,
    /// Whether a query has already waited in vain for a description of these endpoints.
    has_timed_out: AtomicBool,
    pings: Pings,
}

impl Resolver {
    pub fn new(daemon: Arc<Daemon>, directory: watch::Receiver<Arc<Directory>>) -> Resolver {
        Resolver {
            daemon,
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
                let own =
                    state.docker_endpoints().flat_map(|(container, _)| state.endpoints_of(&container.id));
                let mut own = own.flat_map(|endpoint| &endpoint.interface).flat_map(Interface::addresses);
                (!own.any(|ip| ip == address)).then(|| list.records())?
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
