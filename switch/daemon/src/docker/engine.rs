//! Read-only client for the Docker Engine API: its network list, container list and events.
//!
//! Plugin calls carry no names, and never report objects that Docker has lost. Both are derived from Docker's lists, the
//! [`EngineInventory`]. An inventory is taken when Docker is first reached, shortly after each of its events, and periodically in
//! between. While Docker is unreachable there is no inventory, and no conclusions are drawn from that.
//!
//! Docker may delay its response until a plugin call is answered, so inventories run in their own task.
//!
//! # A stopped engine must stay stopped
//! With socket activation (`docker.socket`), any connection starts Docker, and a connection made while it is stopping starts it
//! again. All lists are therefore requested over one connection that was opened while Docker was running. After the event stream
//! ends, no connection is made until Docker next calls the plugin.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicI32, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use axum::body::Bytes;
use http_body_util::{BodyExt, Empty, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::header::HOST;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use ipnet::IpNet;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::net::UnixStream;
use tokio::sync::{Notify, watch};
use tokio::time::timeout;
use vswitch_proto::command::PortRequest;
use vswitch_proto::id::{ContainerId, EndpointId, Name, NetworkId};
use vswitch_proto::port_syntax::{self, PUBLISH_OPTION};

use crate::dns::docker::search;
use crate::host::namespaces::sandbox::InitProcess;
use crate::shared::peers::Unready;
use vswitch_sys::lock;

const TIMEOUT: Duration = Duration::from_secs(30);

const RETRY: Duration = Duration::from_secs(2);

/// Time for which Docker events are batched before Docker's networks and containers are listed again.
const GATHERING: Duration = Duration::from_millis(50);

/// Maximum response size in bytes, enough for a list of tens of thousands of containers.
const ANSWER_BYTES_MAX: usize = 64 << 20;

const EVENT_BYTES_MAX: usize = 1 << 20;

const CONTAINERS: &str = "/containers/json?all=true";

const EVENTS: &str = "/events?filters=%7B%22type%22%3A%5B%22container%22%2C%22network%22%5D%7D";

/// Docker event actions that add, remove or rename containers, networks or endpoints, or that pause or unpause containers.
const ACTIONS: [&str; 11] = [
    "start",
    "die",
    "destroy",
    "rename",
    "connect",
    "disconnect",
    "create",
    "remove",
    "restart",
    "pause",
    "unpause",
];

#[derive(Debug, Clone, Default)]
pub struct EngineInventory {
    pub networks: BTreeMap<NetworkId, EngineNetwork>,
    pub endpoints: BTreeMap<EndpointId, EngineEndpoint>,
    /// The running and stopped containers, each with its name if that is a valid vswitch name.
    pub containers: BTreeMap<ContainerId, Option<Name>>,
    /// The DNS settings of the endpoints whose aliases were fetched. The names do not include that of the container, which may change.
    pub inspected: BTreeMap<EndpointId, search::Member>,
    /// Endpoints for which the alias request failed.
    pub unanswered: BTreeSet<EndpointId>,
    /// The names of the running and stopped containers, by the name of their network. All names are in lowercase.
    pub container_names: BTreeMap<String, BTreeSet<String>>,
    /// The endpoints of the containers that are paused or unhealthy.
    pub unready: BTreeMap<EndpointId, Unready>,
    /// The service of each container of `docker compose up`.
    pub services: BTreeMap<ContainerId, ComposeService>,
    /// The names of the internal networks, in lowercase.
    pub internal_networks: BTreeSet<String>,
}

#[derive(Debug, Clone)]
pub struct ComposeService {
    pub project: String,
    pub name: String,
}

#[derive(Debug, Clone)]
pub struct EngineNetwork {
    /// The network's name, or `None` if it is not a valid vswitch name.
    pub name: Option<Name>,
    /// The network's subnets, from any IPAM driver. They cannot be filtered by driver, because the daemon does not know the name
    /// under which Docker has registered this plugin. That name depends on the plugin's socket.
    pub pools: Vec<IpNet>,
    pub ipam_options: BTreeMap<String, String>,
    /// The project, if Compose has created the network.
    pub project: Option<String>,
}

#[derive(Debug, Clone)]
pub struct EngineEndpoint {
    pub container: ContainerId,
    /// The container's name, or `None` if it is not a valid vswitch name.
    pub name: Option<Name>,
    /// The endpoint's aliases, or `None` if they were not requested.
    pub aliases: Option<Vec<Name>>,
    pub addresses: Vec<IpAddr>,
    /// The cluster-wide ports that the endpoint requests. Docker reports them only together with the aliases.
    pub cluster_ports: Vec<PortRequest>,
    /// The addresses that the user chose.
    pub fixed: Vec<IpAddr>,
}

#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    #[error("cannot reach Docker Engine: {0}")]
    Away(#[from] std::io::Error),
    #[error("the connection to Docker Engine failed: {0}")]
    Broken(#[from] hyper::Error),
    #[error("Docker Engine has stopped")]
    Ended,
    #[error("Docker Engine did not respond to {0} in time")]
    Late(String),
    #[error("Docker Engine responded to {path} with status {status}")]
    Refused { path: String, status: u16 },
    #[error("cannot parse Docker Engine's response to {path}: {reason}")]
    Foreign { path: String, reason: String },
}

impl EngineError {
    /// Returns whether the error means that Docker Engine is not running. Either nothing listens on its socket, or a service
    /// manager holds the socket for socket activation.
    pub fn is_absence(&self) -> bool {
        use std::io::ErrorKind::{ConnectionRefused, NotFound};
        match self {
            EngineError::Ended => true,
            EngineError::Away(error) => matches!(error.kind(), ConnectionRefused | NotFound),
            _ => false,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Signal {
    /// Docker's lists may have changed.
    Changed,
    /// Docker has stopped, and must not be queried.
    Ended,
}

type Sender = SendRequest<Empty<Bytes>>;

pub struct EngineClient {
    socket: PathBuf,
    /// The connection of the previous request, kept for reuse.
    kept: Mutex<Option<Sender>>,
    /// Whether the socket is held by a service manager that starts Docker on demand, instead of by Docker itself.
    is_activated: AtomicBool,
    /// PID of Docker Engine, or 0 if it is unknown.
    process: AtomicI32,
    /// PID of the service manager.
    manager: i32,
}

impl EngineClient {
    pub fn new(socket: PathBuf) -> EngineClient {
        let is_activated = AtomicBool::new(false);
        let process = AtomicI32::new(0);
        EngineClient { socket, kept: Mutex::default(), is_activated, process, manager: 1 }
    }

    /// Watches Docker Engine and sends a signal whenever its lists may have changed. Never returns.
    ///
    /// A signal is sent when Docker is first reached, after events, after each `interval` without events, when Docker stops, and
    /// periodically while it is unreachable. A notification on `calls` indicates that Docker is running.
    pub async fn watch(&self, interval: Duration, heard: &watch::Sender<Signal>, calls: &Notify) {
        loop {
            match self.events().await {
                Ok(events) => match follow(events.into_body(), interval, heard).await {
                    Ok(()) | Err(EngineError::Broken(_)) => {
                        tracing::debug!("Docker's event stream ended");
                        heard.send_replace(Signal::Ended);
                        lock(&self.kept).take();
                        if self.is_activated.load(Ordering::Relaxed) {
                            calls.notified().await;
                            continue;
                        }
                    }
                    Err(error) => {
                        tracing::debug!(%error, "Docker's event stream failed");
                        heard.send_replace(Signal::Changed);
                    }
                },
                Err(error) => {
                    tracing::debug!(%error, "cannot subscribe to Docker's events");
                    heard.send_replace(Signal::Changed);
                }
            }

            tokio::select! {
                () = tokio::time::sleep(RETRY) => {}
                () = calls.notified() => {}
            }
        }
    }

    /// Fetches Docker's networks and containers. A container's aliases are fetched too if `nameless` returns `true` for one of
    /// its endpoints.
    pub async fn inventory(
        &self,
        nameless: impl Fn(&EndpointId) -> bool,
    ) -> Result<EngineInventory, EngineError> {
        let mut inventory = EngineInventory::default();
        for network in self.json::<Vec<ListedNetwork>>("/networks").await? {
            if network.is_internal {
                inventory.internal_networks.insert(network.name.to_lowercase());
            }
            if let Ok(id) = network.id.parse() {
                inventory.networks.insert(id, network.checked());
            }
        }

        for container in self.json::<Vec<ListedContainer>>(CONTAINERS).await? {
            let Ok(id) = container.id.parse::<ContainerId>() else { continue };
            let mut unready = container.unready();
            let names = container.names.unwrap_or_default();
            let name: Option<Name> = names.iter().find_map(|name| name.trim_start_matches('/').parse().ok());
            inventory.containers.insert(id, name.clone());

            let listed = container.network_settings.unwrap_or_default();
            for (network, _) in listed.networks.iter().flatten() {
                let names = inventory.container_names.entry(network.to_lowercase()).or_default();
                names.extend(name.as_ref().map(|name| name.as_str().to_lowercase()));
            }

            let mut networks = listed.checked(id, &name);
            if networks.iter().any(|(endpoint, _)| nameless(endpoint)) {
                match self.json::<InspectedContainer>(&format!("/containers/{id}/json")).await {
                    Ok(inspected) => {
                        // The container may have started since it was listed.
                        if let Some(state) = inspected.state {
                            unready = state.unready();
                        }

                        let settings = inspected.network_settings.unwrap_or_default();
                        let name_servers = inspected.host_config.unwrap_or_default().name_servers();
                        inventory.inspected.extend(settings.members(id, &name, &name_servers));
                        networks = settings.checked(id, &name);
                        // The aliases were requested, so a missing list means that there are none.
                        networks
                            .values_mut()
                            .for_each(|endpoint| _ = endpoint.aliases.get_or_insert_default());
                    }
                    // The container was removed in the meantime.
                    Err(EngineError::Refused { status: 404, .. }) => {}
                    Err(error) => {
                        tracing::debug!(%error, "cannot fetch a container's aliases; will retry");
                        inventory.unanswered.extend(networks.keys().filter(|endpoint| nameless(endpoint)));
                    }
                }
            }

            let labels = container.labels.unwrap_or_default();
            // Compose omits the `ports` of a one-off container, but passes on the options of its networks.
            if labels.one_off.as_deref() == Some("True") {
                networks.values_mut().for_each(|endpoint| endpoint.cluster_ports.clear());
            }
            if let Some(reason) = unready {
                inventory.unready.extend(networks.keys().map(|endpoint| (*endpoint, reason)));
            }

            inventory.endpoints.extend(networks);
            inventory.services.extend(labels.into_service().map(|service| (id, service)));
        }

        Ok(inventory)
    }

    pub async fn network(&self, network: &NetworkId) -> Result<EngineNetwork, EngineError> {
        Ok(self.json::<ListedNetwork>(&format!("/networks/{network}")).await?.checked())
    }

    /// Fetches a network's endpoints from Docker. Unlike the container list, the result includes containers that are still
    /// starting. Returns an empty set if the network does not exist.
    pub async fn endpoints_of(&self, network: &NetworkId) -> Result<BTreeSet<EndpointId>, EngineError> {
        match self.json::<InspectedNetwork>(&format!("/networks/{network}")).await {
            Ok(inspected) => Ok(inspected.checked()),
            Err(EngineError::Refused { status: 404, .. }) => Ok(BTreeSet::new()),
            Err(other) => Err(other),
        }
    }

    /// Lists all containers. Docker answers this even while one of them is starting.
    pub async fn containers(&self) -> Result<Containers, EngineError> {
        let listed = self.json::<Vec<ListedContainer>>(CONTAINERS).await?;
        let ids = listed.iter().filter_map(|container| container.id.parse().ok()).collect();
        Ok(Containers { ids, has_new: listed.iter().any(ListedContainer::is_new) })
    }

    /// Returns the major and minor version of Docker's API, if Docker responds.
    pub async fn api_version(&self) -> Option<(u32, u32)> {
        let response = send(&mut self.connect().await.ok()?, "/_ping").await.ok()?;
        let (major, minor) = response.headers().get("api-version")?.to_str().ok()?.split_once('.')?;
        Some((major.parse().ok()?, minor.parse().ok()?))
    }

    pub async fn first_process(&self, container: &ContainerId) -> Result<Option<InitProcess>, EngineError> {
        let inspected: InspectedContainer = self.json(&format!("/containers/{container}/json")).await?;
        let engine = Some(self.process.load(Ordering::Relaxed)).filter(|pid| *pid > 0);
        Ok(inspected
            .state
            .filter(|state| state.pid > 0)
            .and_then(|state| InitProcess::find(state.pid, engine)))
    }

    async fn connect(&self) -> Result<Sender, EngineError> {
        let stream = UnixStream::connect(&self.socket).await?;
        let listener = stream.peer_cred()?.pid();
        let is_activated = listener == Some(self.manager);
        self.is_activated.store(is_activated, Ordering::Relaxed);
        self.process.store(listener.filter(|_| !is_activated).unwrap_or(0), Ordering::Relaxed);
        let (sender, connection) = handshake(TokioIo::new(stream)).await?;
        // This task exits after the last response. Any error is reported through the requests.
        tokio::spawn(async move { _ = connection.await });
        Ok(sender)
    }

    async fn events(&self) -> Result<Response<Incoming>, EngineError> {
        let mut sender = self.connect().await?;
        let response = send(&mut sender, EVENTS).await?;
        checked(response.status(), EVENTS).map(|()| response)
    }

    /// Sends a request over the reused connection and parses the JSON response. If the connection fails, the next request opens a
    /// new one.
    async fn json<T: DeserializeOwned>(&self, path: &str) -> Result<T, EngineError> {
        let kept = lock(&self.kept).take();
        let mut sender = match kept {
            Some(sender) => sender,
            None => self.connect().await?,
        };
        let response = send(&mut sender, path).await?;
        let status = response.status();
        let body = Limited::new(response.into_body(), ANSWER_BYTES_MAX).collect();
        let body = timeout(TIMEOUT, body).await.map_err(|_| EngineError::Late(path.into()))?;
        let foreign = |reason: String| EngineError::Foreign { path: path.into(), reason };
        let body = body.map_err(|e| foreign(e.to_string()))?.to_bytes();
        *lock(&self.kept) = Some(sender);
        checked(status, path)?;
        serde_json::from_slice(&body).map_err(|e| foreign(e.to_string()))
    }
}

async fn send(sender: &mut Sender, path: &str) -> Result<Response<Incoming>, EngineError> {
    let request = Request::get(path).header(HOST, "docker").body(Empty::<Bytes>::new());
    let request = request.expect("the paths here are paths");
    let answered = async {
        sender.ready().await?;
        sender.send_request(request).await
    };
    Ok(timeout(TIMEOUT, answered).await.map_err(|_| EngineError::Late(path.into()))??)
}

fn checked(status: StatusCode, path: &str) -> Result<(), EngineError> {
    if status.is_success() {
        return Ok(());
    }
    Err(EngineError::Refused { path: path.into(), status: status.as_u16() })
}

async fn follow(
    mut events: Incoming,
    interval: Duration,
    heard: &watch::Sender<Signal>,
) -> Result<(), EngineError> {
    heard.send_replace(Signal::Changed);

    let mut buffer: Vec<u8> = Vec::new();
    loop {
        let Ok(frame) = timeout(interval, events.frame()).await else {
            heard.send_replace(Signal::Changed);
            continue;
        };
        let Some(frame) = frame else { return Ok(()) };
        let Ok(chunk) = frame?.into_data() else { continue };

        buffer.extend_from_slice(&chunk);
        let whole = buffer.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
        let lines: Vec<u8> = buffer.drain(..whole).collect();
        if buffer.len() > EVENT_BYTES_MAX {
            let reason = format!("a Docker event is larger than {EVENT_BYTES_MAX} bytes");
            return Err(EngineError::Foreign { path: EVENTS.into(), reason });
        }

        if lines.split(|byte| *byte == b'\n').any(matters) {
            tokio::time::sleep(GATHERING).await;
            heard.send_replace(Signal::Changed);
        }
    }
}

/// Returns whether a line of the event stream is an event that changes Docker's lists.
fn matters(line: &[u8]) -> bool {
    #[derive(Deserialize)]
    struct Event {
        #[serde(rename = "Action", default)]
        action: String,
    }
    serde_json::from_slice::<Event>(line).is_ok_and(|event| {
        ACTIONS.contains(&event.action.as_str()) || event.action.starts_with("health_status")
    })
}

#[derive(Deserialize)]
struct ListedNetwork {
    #[serde(rename = "Id")]
    id: String,
    #[serde(rename = "Name", default)]
    name: String,
    #[serde(rename = "IPAM", default)]
    ipam: Option<Ipam>,
    #[serde(rename = "Internal", default)]
    is_internal: bool,
    #[serde(rename = "Labels", default)]
    labels: Option<Labels>,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct Ipam {
    config: Option<Vec<IpamConfig>>,
    options: Option<BTreeMap<String, String>>,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct IpamConfig {
    subnet: String,
}

impl ListedNetwork {
    fn checked(&self) -> EngineNetwork {
        let config = self.ipam.as_ref().and_then(|ipam| ipam.config.as_ref()).into_iter().flatten();
        let pools = config.filter_map(|c| c.subnet.parse().ok()).collect();
        let ipam_options = self.ipam.as_ref().and_then(|ipam| ipam.options.clone()).unwrap_or_default();
        let project = self.labels.as_ref().and_then(|labels| labels.project.clone());
        EngineNetwork { name: self.name.parse().ok(), pools, ipam_options, project }
    }
}

#[derive(Deserialize)]
struct InspectedNetwork {
    /// The network's endpoints, keyed by container ID, or by a placeholder if the container is unknown.
    #[serde(rename = "Containers", default)]
    containers: Option<HashMap<String, Member>>,
}

#[derive(Deserialize)]
struct Member {
    #[serde(rename = "EndpointID", default)]
    endpoint: String,
}

impl InspectedNetwork {
    fn checked(self) -> BTreeSet<EndpointId> {
        let members = self.containers.unwrap_or_default().into_values();
        members.filter_map(|member| member.endpoint.parse().ok()).collect()
    }
}

/// Docker's containers, including the stopped ones.
pub struct Containers {
    pub ids: BTreeSet<ContainerId>,
    /// Whether one of them was just created, and has not started yet.
    pub has_new: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ListedContainer {
    id: String,
    /// The time of its creation, in seconds since the Unix epoch.
    created: Option<i64>,
    state: Option<String>,
    names: Option<Vec<String>>,
    status: Option<String>,
    labels: Option<Labels>,
    network_settings: Option<Settings>,
}

impl ListedContainer {
    /// Maximum age of a new container. An older one may never start, for example if it only holds volumes.
    const NEW_SECONDS: u64 = 120;

    fn is_new(&self) -> bool {
        let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs() as i64;
        let is_recent = self.created.is_some_and(|created| now.abs_diff(created) <= Self::NEW_SECONDS);
        is_recent && self.state.as_deref() == Some("created")
    }

    fn unready(&self) -> Option<Unready> {
        if self.state.as_deref() == Some("paused") {
            return Some(Unready::Paused);
        }

        // The list has the health status only as part of a text, such as "Up 3 seconds (health: starting)".
        let status = self.status.as_deref()?;
        (status.ends_with("(health: starting)") || status.ends_with("(unhealthy)"))
            .then_some(Unready::Unhealthy)
    }
}

#[derive(Deserialize, Default)]
struct Labels {
    /// `True` for a container of `docker compose run`.
    #[serde(rename = "com.docker.compose.oneoff")]
    one_off: Option<String>,
    #[serde(rename = "com.docker.compose.project")]
    project: Option<String>,
    #[serde(rename = "com.docker.compose.service")]
    service: Option<String>,
}

impl Labels {
    fn into_service(self) -> Option<ComposeService> {
        // Any container inherits the other two labels from an image that Compose has built.
        if self.one_off? != "False" {
            return None;
        }
        Some(ComposeService { project: self.project?, name: self.service? })
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct InspectedContainer {
    network_settings: Option<Settings>,
    state: Option<ProcessState>,
    host_config: Option<HostConfig>,
}

#[derive(Deserialize, Default)]
struct HostConfig {
    #[serde(rename = "Dns", default)]
    dns: Option<Vec<String>>,
}

impl HostConfig {
    fn name_servers(&self) -> Vec<IpAddr> {
        self.dns.iter().flatten().filter_map(|server| server.parse().ok()).collect()
    }
}

#[derive(Deserialize)]
struct ProcessState {
    /// PID of the container's init process, or 0 if the container is not running.
    #[serde(rename = "Pid", default)]
    pid: u32,
    #[serde(rename = "Health")]
    health: Option<Health>,
    #[serde(rename = "Paused", default)]
    is_paused: bool,
}

impl ProcessState {
    fn unready(&self) -> Option<Unready> {
        if self.is_paused {
            return Some(Unready::Paused);
        }

        matches!(self.health.as_ref()?.status.as_str(), "starting" | "unhealthy")
            .then_some(Unready::Unhealthy)
    }
}

#[derive(Deserialize)]
struct Health {
    #[serde(rename = "Status", default)]
    status: String,
}

#[derive(Deserialize, Default)]
struct Settings {
    #[serde(rename = "Networks", default)]
    networks: Option<HashMap<String, Attached>>,
}

#[derive(Deserialize)]
struct Attached {
    #[serde(rename = "EndpointID", default)]
    endpoint: String,
    #[serde(rename = "Aliases", default)]
    aliases: Option<Vec<String>>,
    /// Replaces `Aliases` in newer Docker versions, and also includes the container's name and short ID.
    #[serde(rename = "DNSNames", default)]
    dns_names: Option<Vec<String>>,
    #[serde(rename = "IPAddress", default)]
    ipv4: String,
    #[serde(rename = "GlobalIPv6Address", default)]
    ipv6: String,
    #[serde(rename = "IPPrefixLen", default)]
    ipv4_prefix_len: u8,
    #[serde(rename = "GlobalIPv6PrefixLen", default)]
    ipv6_prefix_len: u8,
    #[serde(rename = "Gateway", default)]
    ipv4_gateway: String,
    #[serde(rename = "IPv6Gateway", default)]
    ipv6_gateway: String,
    #[serde(rename = "GwPriority", default)]
    priority: i64,
    /// Each link is `TARGET`, `TARGET:NAME` or `/TARGET:/CONTAINER/NAME`.
    #[serde(rename = "Links", default)]
    links: Option<Vec<String>>,
    #[serde(rename = "DriverOpts", default)]
    options: Option<HashMap<String, String>>,
    #[serde(rename = "IPAMConfig", default)]
    requested: serde_json::Value,
}

impl Attached {
    fn subnets(&self) -> Vec<IpNet> {
        let addresses = [(&self.ipv4, self.ipv4_prefix_len), (&self.ipv6, self.ipv6_prefix_len)];
        addresses.into_iter().filter_map(|(ip, length)| IpNet::new(ip.parse().ok()?, length).ok()).collect()
    }
}

impl Settings {
    fn members(
        &self,
        container: ContainerId,
        name: &Option<Name>,
        name_servers: &[IpAddr],
    ) -> Vec<(EndpointId, search::Member)> {
        let link = |link: &String| {
            let (target, alias) = link.split_once(':').unwrap_or((link, link));
            Some((alias.rsplit('/').next()?.to_owned(), target.trim_start_matches('/').to_lowercase()))
        };

        let member = |(network, attached): (&String, &Attached)| {
            let names = attached.dns_names.iter().chain(&attached.aliases).flatten();
            let aliases = names.filter(|alias| name.as_ref().is_none_or(|name| name.as_str() != *alias));
            let gateways = [&attached.ipv4_gateway, &attached.ipv6_gateway];
            let member = search::Member {
                container,
                network: network.to_lowercase(),
                priority: attached.priority,
                gateways: gateways.iter().filter(|gateway| !gateway.is_empty()).count(),
                links: attached.links.iter().flatten().filter_map(link).collect(),
                names: aliases.map(|alias| alias.to_lowercase()).collect(),
                is_internal: false,
                subnets: attached.subnets(),
                name_servers: name_servers.into(),
            };
            Some((attached.endpoint.parse().ok()?, member))
        };

        self.networks.iter().flatten().filter_map(member).collect()
    }

    /// Converts Docker's list of a container's networks into a map of endpoints. Entries without a valid endpoint ID are skipped,
    /// such as those of a container that is not running.
    fn checked(self, container: ContainerId, name: &Option<Name>) -> BTreeMap<EndpointId, EngineEndpoint> {
        let attached = self.networks.unwrap_or_default().into_values();
        let endpoints = attached.filter_map(|attached| {
            let names = attached.dns_names.or(attached.aliases);
            let is_alias =
                |alias: &Name| Some(alias) != name.as_ref() && *alias.as_str() != container.short();
            let aliases =
                names.map(|names| names.iter().filter_map(|n| n.parse().ok()).filter(is_alias).collect());

            let addresses = [&attached.ipv4, &attached.ipv6].into_iter().filter_map(|ip| ip.parse().ok());
            let addresses = addresses.collect();
            let requested = |key| attached.requested[key].as_str()?.parse().ok();
            let fixed = ["IPv4Address", "IPv6Address"].into_iter().filter_map(requested).collect();

            let endpoint = attached.endpoint.parse().ok()?;
            let option = attached.options.unwrap_or_default().remove(PUBLISH_OPTION).unwrap_or_default();
            // An endpoint with an invalid option was refused, unless it belongs to another driver.
            let cluster_ports = port_syntax::cluster_ports(&option).unwrap_or_default();
            Some((
                endpoint,
                EngineEndpoint { container, name: name.clone(), aliases, addresses, cluster_ports, fixed },
            ))
        });
        endpoints.collect()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::UnixListener;

    use super::*;

    const ID: &str = "777344ef4943d34827a3504a802bf15db69327d7abe4af28a05084ca7406f843";

    #[test]
    fn events_of_containers_matter_and_those_of_execs_do_not() {
        assert!(matters(br#"{"Type":"container","Action":"start","id":"x"}"#));
        assert!(matters(br#"{"Action":"pause"}"#) && matters(br#"{"Action":"unpause"}"#));
        assert!(!matters(br#"{"Type":"container","Action":"exec_create: ps"}"#));
        assert!(!matters(b"") && !matters(b"{"));
    }

    #[test]
    fn names_of_older_and_newer_engines() {
        for (key, text) in [
            ("Aliases", r#"["front","777344ef4943","no name"]"#),
            ("DNSNames", r#"["c3","front","777344ef4943"]"#),
        ] {
            let json = format!(
                r#"{{"Networks":{{"blue":{{"EndpointID":"{ID}","{key}":{text},"IPAddress":"10.0.0.2",
                    "GlobalIPv6Address":""}},"off":{{"EndpointID":"","Aliases":null}}}}}}"#
            );
            let settings: Settings = serde_json::from_str(&json).unwrap();
            let found = settings.checked(ID.parse().unwrap(), &"c3".parse().ok());
            assert_eq!(found.len(), 1, "a container that does not run has no endpoint");
            let endpoint = &found[&ID.parse().unwrap()];
            assert_eq!(endpoint.aliases, Some(vec!["front".parse().unwrap()]));
            assert_eq!(endpoint.addresses, ["10.0.0.2".parse::<IpAddr>().unwrap()]);
        }
    }

    #[test]
    fn host_names_are_aliases() {
        let json = format!(
            r#"{{"Networks":{{"blue":{{"EndpointID":"{ID}","Aliases":["shop.example.test"],
                "DNSNames":["c3","shop.example.test","777344ef4943","dbhost.example.test"]}},
                "red":{{"EndpointID":"{0}","Aliases":null,"DNSNames":["c3","777344ef4943","dbhost"]}}}}}}"#,
            "ab".repeat(32)
        );
        let settings: Settings = serde_json::from_str(&json).unwrap();
        let found = settings.checked(ID.parse().unwrap(), &"c3".parse().ok());
        let aliases = found.values().map(|endpoint| endpoint.aliases.clone().unwrap());
        assert_eq!(
            aliases.flatten().map(|name| name.to_string()).collect::<Vec<_>>(),
            ["shop.example.test", "dbhost.example.test", "dbhost"]
        );
    }

    fn listen() -> (tempfile::TempDir, UnixListener, PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("engine.sock");
        let listener = UnixListener::bind(&path).unwrap();
        (dir, listener, path)
    }

    async fn answer(stream: &mut UnixStream, body: &str) {
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(stream.read_u8().await.unwrap());
        }
        let answer = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        stream.write_all(answer.as_bytes()).await.unwrap();
    }

    #[tokio::test]
    async fn all_lists_are_asked_for_on_one_connection() {
        let (_dir, listener, path) = listen();
        let engine = EngineClient::new(path);
        let serve = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            for _ in 0..4 {
                answer(&mut stream, "[]").await;
            }
        };
        let ask = async {
            for _ in 0..2 {
                engine.inventory(|_| false).await.unwrap();
            }
        };
        tokio::join!(serve, ask);
        let ended = engine.inventory(|_| false).await;
        assert!(matches!(ended, Err(EngineError::Broken(_))), "{ended:?}");
    }

    #[tokio::test]
    async fn an_engine_that_ended_is_not_started_by_a_question() {
        let (_dir, listener, path) = listen();
        // Pretend that this process is the service manager.
        let engine = EngineClient { manager: std::process::id() as i32, ..EngineClient::new(path) };
        let ((heard, mut hints), calls) = (watch::channel(Signal::Changed), Notify::new());
        let serve = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            answer(&mut stream, "{}").await;
            drop(stream);
            hints.wait_for(|heard| *heard == Signal::Ended).await.unwrap();
            tokio::time::pause();
            let connected = timeout(RETRY * 10, listener.accept()).await;
            assert!(connected.is_err(), "it is asked again");
            tokio::time::resume();
            loop {
                tokio::select! {
                    connected = listener.accept() => {
                        connected.unwrap();
                        return;
                    }
                    () = tokio::time::sleep(Duration::from_millis(1)) => calls.notify_waiters(),
                }
            }
        };
        tokio::select! {
            () = engine.watch(Duration::from_secs(60), &heard, &calls) => unreachable!("it watches for ever"),
            () = serve => {}
        }
    }

    #[test]
    fn endpoints_of_containers_that_start() {
        let endpoints = |containers: &str| {
            let json = format!(r#"{{"Id":"{ID}","Containers":{containers}}}"#);
            serde_json::from_str::<InspectedNetwork>(&json).unwrap().checked()
        };
        let starting = format!(r#"{{"ep-{ID}":{{"Name":"c1","EndpointID":"{ID}","MacAddress":""}}}}"#);
        assert_eq!(endpoints(&starting), BTreeSet::from([ID.parse().unwrap()]));
        assert!(endpoints("{}").is_empty() && endpoints("null").is_empty());
    }

    #[test]
    fn pools_are_read_from_any_address_driver() {
        let pools = |ipam: &str| {
            let json = format!(r#"{{"Id":"{ID}","Name":"blue","IPAM":{ipam}}}"#);
            serde_json::from_str::<ListedNetwork>(&json).unwrap().checked().pools
        };
        for driver in ["vswitch", "other"] {
            let ipam = format!(
                r#"{{"Driver":"{driver}","Options":null,"Config":[
                    {{"Subnet":"10.1.0.0/24","Gateway":"10.1.0.1","AuxiliaryAddresses":{{"a":"10.1.0.9"}}}}]}}"#
            );
            assert_eq!(pools(&ipam), ["10.1.0.0/24".parse::<IpNet>().unwrap()]);
        }
        assert!(pools(r#"{"Driver":"default","Config":null}"#).is_empty() && pools("null").is_empty());
    }
}
