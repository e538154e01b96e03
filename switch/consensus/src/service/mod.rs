//! The daemon's interface to the cluster.
//!
//! # Theory of operation
//! While the node is not in a cluster, nothing in this module runs: [`ClusterHandle::state`] is empty and changes are rejected.
//! Creating or joining a cluster starts a *member*. A member consists of the Raft group on its own thread (`cluster_thread`), the
//! transport and its handler (`answer`), and background tasks that reconcile the membership, discover unreachable nodes and renew
//! certificates. Leaving the cluster stops the member and removes its files.
//!
//! Any node accepts any request and forwards it to the leader if necessary. A successful response means that the change is
//! durable on a quorum. Without a quorum, the request times out with [`ClusterError::NoQuorum`], and [`ClusterHandle::state`]
//! keeps returning the last applied state.
//!
//! # On disk
//! The cluster directory contains `identity` and `authority` (see `identity.rs`), `log.journal`, `address` and `mobility` (see
//! `address.rs`), `contacts`, `witnesses` (see `lost_changes.rs`), and, while a join is in progress, `joining`.
//! The identity is written last and removed first. Without it, the other files are left over from a failed attempt, unless they
//! show that it was lost; see `damage.rs`.
//!
//! Modules in reading order: `member`, `cluster_thread`, `commit_times`, `answer`, `manage`, `reconcile_members`, `migrate`,
//! `maintenance`, `expired`, `authority`, `refusals`, `duplicate_nodes`, `discovery`, `contacts`, `address`, `lifecycle`, `founding`,
//! `join`, `exposure`, `own_cluster`, `outages`, `lost_changes`, `report`, `damage`, `backup_marker`, `snapshot`, `recovery`.
#![forbid(unsafe_code)]

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ipnet::IpNet;
use tokio::sync::watch;
use tokio::time::Instant;
use vswitch_proto::address::HostPort;
use vswitch_proto::api::{AuthorityRotation, ClusterToken, JoinToken, Problem};
use vswitch_proto::command::{NodeInfo, Role, SharedChange};
use vswitch_proto::id::{ClusterId, Name, NodeId, RequestId};
use vswitch_proto::key_exchange::KeyOffer;
use vswitch_proto::stored::Levels;

use super::group::SnapshotPolicy;
use super::transport::CallError;
use super::transport::tls::Clock;
use super::transport::wire::{ManagementRequest, Request, Response, RotationStatus};
use crate::key_exchange::KeyExchange;
use crate::lock;
use crate::observer::{Observer, Unobserved};
use crate::problems::{Problems, Source};
use vswitch_state::peers::nat_flag::VxlanUse;
use vswitch_state::shared::{Shared, SharedApplied};
use vswitch_sys::task;
use vswitch_sys::vitals::Vitals;

mod address;
mod answer;
mod authority;
mod backup_marker;
mod cluster_thread;
mod commit_times;
mod contacts;
mod damage;
mod discovery;
mod duplicate_nodes;
mod error;
mod expired;
mod exposure;
mod founding;
mod join;
mod lifecycle;
mod lost_changes;
mod maintenance;
mod manage;
mod member;
mod migrate;
mod node_report;
mod outages;
mod own_cluster;
mod reachability;
mod reconcile_members;
mod recovery;
mod refusals;
mod report;
mod snapshot;
#[cfg(test)]
mod tests;

pub use address::{Mobility, OwnAddress};
pub use commit_times::CommitTimes;
pub use error::{ClusterError, Effect};
pub use exposure::{PeerVxlan, VxlanQuery};
use lifecycle::RunningMember;
use member::Member;
pub use recovery::{Tokens, recover};
pub use report::{HealthProblem, inspect};
pub use snapshot::SnapshotFileError;

/// Maximum time that a change waits for a quorum.
pub const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);
pub const TICK: Duration = Duration::from_millis(100);
/// Minimum election timeout, in ticks.
const ELECTION_TICKS: usize = 8;
/// Timeout for an entire membership change, which takes several steps.
const MANAGE_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout for a diagnostic query to another node. Nodes are queried in parallel, so unresponsive nodes are reported within five
/// seconds.
pub const OBSERVE_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for one step of a membership change.
const STEP_TIMEOUT: Duration = Duration::from_secs(4);

#[derive(Clone)]
pub struct Config {
    /// Directory for the cluster's files. It is created on demand.
    pub dir: PathBuf,
    pub name: Name,
    /// Address on which this node listens for other nodes. If `None`, the node uses the address that it stored when it created or
    /// joined its cluster.
    pub listen: Option<SocketAddr>,
    /// Address at which other nodes reach this one, if it differs from `listen`.
    pub advertise: Option<SocketAddr>,
    /// IP address of this node's VXLAN tunnel endpoint, if it differs from the advertised IP address.
    pub vtep: Option<IpAddr>,
    /// Whether this node may give the networks that use VXLAN by default a tunnel with a public end; see `exposure`.
    pub allows_unencrypted: bool,
    pub vxlan_query: VxlanQuery,
    pub version: String,
    pub timeout: Duration,
    pub tick: Duration,
    pub snapshot_policy: SnapshotPolicy,
    /// Wall clock, in milliseconds since the Unix epoch.
    pub clock: Clock,
    /// Fallback addresses to try when a node does not respond at its address in the cluster state.
    pub hints: Vec<HostPort>,
    /// Current problems of this node, which other nodes can query.
    pub problems: Arc<Problems>,
    /// Handler for diagnostic queries from other nodes.
    pub observer: Arc<Observer>,
    pub key_exchange: Arc<KeyExchange>,
    pub vitals: Vitals,
    /// Information about this host that the daemon discovers at run time.
    pub host_info: Arc<HostInfo>,
}

/// Information about this host that the daemon discovers at run time and shares with other nodes.
#[derive(Debug, Default)]
pub struct HostInfo {
    /// Current name of the host, if it differs from the configured name.
    name: Mutex<Option<Name>>,
    /// IP prefixes that the host uses; see [`NodeInfo::prefixes`].
    prefixes: Mutex<Vec<IpNet>>,
    /// Address that was chosen when this node created or joined its cluster. It is set only if the daemon's configuration
    /// specifies no address.
    address: Mutex<Option<OwnAddress>>,
    mobility: Mutex<Mobility>,
    /// See [`ClusterHandle::set_vxlan_use`].
    vxlan_use: Mutex<VxlanUse>,
}

/// Placeholder address that a single-node cluster records for its node if the node has no listen address.
const NOWHERE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 7946);

impl Config {
    pub fn new(dir: PathBuf, name: Name) -> Config {
        Config {
            dir,
            name,
            listen: None,
            advertise: None,
            vtep: None,
            allows_unencrypted: false,
            vxlan_query: |_, _| task::boxed(async { PeerVxlan::Unknown }),
            version: crate::version().into(),
            timeout: CHANGE_TIMEOUT,
            tick: TICK,
            snapshot_policy: SnapshotPolicy::default(),
            clock: Arc::new(now_ms),
            hints: Vec::new(),
            problems: Arc::default(),
            observer: Arc::default(),
            key_exchange: Arc::default(),
            vitals: Vitals::default(),
            host_info: Arc::default(),
        }
    }

    fn address(&self) -> SocketAddr {
        self.own_address().map_or(NOWHERE, OwnAddress::advertised)
    }

    fn own_address(&self) -> Option<OwnAddress> {
        let configured = self.listen.map(|listen| OwnAddress { listen, advertise: self.advertise });
        lock(&self.host_info.address).or(configured)
    }

    fn mobility(&self) -> Mobility {
        *lock(&self.host_info.mobility)
    }

    fn info(&self) -> NodeInfo {
        self.info_at(self.address())
    }

    fn info_at(&self, address: SocketAddr) -> NodeInfo {
        NodeInfo {
            name: lock(&self.host_info.name).clone().unwrap_or_else(|| self.name.clone()),
            address,
            vtep: self.vtep.unwrap_or(address.ip()),
            version: self.version.clone(),
            certificate: None,
            levels: Levels::own(),
            start: Default::default(),
            // A joining host does not yet know whether the cluster's protocol level supports prefixes.
            prefixes: Vec::new(),
            is_behind_nat: false,
        }
    }
}

fn now_ms() -> u64 {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    now.map_or(0, |since| since.as_millis() as u64)
}

/// Handle to the cluster. Clones refer to the same cluster.
#[derive(Clone)]
pub struct ClusterHandle(Arc<Inner>);

struct Inner {
    config: Arc<Config>,
    running: Mutex<Option<RunningMember>>,
    /// Lock that is held while this node joins or leaves a cluster.
    membership_lock: tokio::sync::Mutex<()>,
    /// Whether this node is joining a cluster that it may still refuse; see `exposure`.
    is_join_undecided: AtomicBool,
    revision: watch::Sender<u64>,
    nothing: Arc<Shared>,
}

impl ClusterHandle {
    /// Creates the handle, and starts the member if this node belongs to a cluster.
    pub async fn start(config: Config) -> Result<ClusterHandle, ClusterError> {
        let handle = ClusterHandle(Arc::new(Inner {
            config: Arc::new(config),
            running: Mutex::default(),
            membership_lock: tokio::sync::Mutex::default(),
            is_join_undecided: AtomicBool::new(false),
            revision: watch::Sender::new(0),
            nothing: Arc::new(Shared::new()),
        }));

        // An earlier handle with the same configuration may have found damage that has since been repaired.
        handle.problems().clear(Source::DamagedFile);
        handle.resume().await.or_else(|error| handle.note_damage(error))?;
        Ok(handle)
    }

    /// Returns the cluster state as of the last entry applied on this node, without waiting. The state is empty if this node is
    /// not in a cluster.
    pub fn state(&self) -> Arc<Shared> {
        self.member().map_or_else(|_| self.0.nothing.clone(), |member| member.state())
    }

    /// Returns the cluster state that this node should enforce, together with this node's ID. Returns `None` if the node is not
    /// in a cluster, was removed from it, or has no leader and was rejected by a voter.
    pub fn in_effect(&self) -> Option<(Arc<Shared>, NodeId)> {
        let member = self.member().ok()?;
        if !member.is_in_effect() {
            return None;
        }

        let state = member.state();
        if self.0.is_join_undecided.load(Ordering::Relaxed) && exposure::may_refuse_join(&state, member.node)
        {
            return None;
        }
        Some((state, member.node))
    }

    /// Returns whether this node is the leader or has recently heard from it. A node outside a cluster needs none, so the result is
    /// `true` there.
    pub fn has_leader(&self) -> bool {
        self.member().ok().is_none_or(|member| member.has_leader())
    }

    /// Returns the members from which this node receives Raft's messages. Only the leader hears from all members.
    pub fn heard_nodes(&self) -> BTreeSet<NodeId> {
        let Ok(member) = self.member() else { return BTreeSet::new() };
        member.view().status.peers.iter().filter(|peer| peer.is_reachable).map(|peer| peer.node).collect()
    }

    /// Subscribes to changes of [`ClusterHandle::state`] and [`ClusterHandle::in_effect`].
    pub fn watch(&self) -> watch::Receiver<u64> {
        self.0.revision.subscribe()
    }

    pub fn problems(&self) -> &Arc<Problems> {
        &self.0.config.problems
    }

    /// Returns the handler for diagnostic queries from other nodes.
    pub fn observer(&self) -> &Observer {
        &self.0.config.observer
    }

    /// Sends a diagnostic query to the daemon on another node. The query may be delivered twice.
    ///
    /// # Errors
    /// Fails if the node does not respond. The error gives the reason.
    pub async fn observe(&self, node: NodeId, question: Vec<u8>) -> Result<Vec<u8>, Unobserved> {
        let member = self.member().map_err(|error| Unobserved::Silent(error.to_string()))?;
        let deadline = Instant::now() + OBSERVE_TIMEOUT;
        let mut answer = member.call(node, Request::Observe(question.clone()), OBSERVE_TIMEOUT).await;

        // Retry once, because a healthy node also closes its connections when it becomes a voter or its CA changes.
        if matches!(answer, Err(CallError::Broken(_))) {
            let left = deadline.saturating_duration_since(Instant::now());
            answer = member.call(node, Request::Observe(question), left).await;
        }

        match answer {
            Ok(Response::Observed(answer)) if !answer.is_empty() => Ok(answer),
            Ok(Response::Observed(_)) | Err(CallError::Older(_)) => Err(Unobserved::Older(node)),
            Ok(_) => Err(Unobserved::Silent(format!("node {} cannot respond right now", node.0))),
            Err(error) => Err(Unobserved::Silent(error.to_string())),
        }
    }

    /// Sends a query through a relay, to a node that has not answered [`ClusterHandle::observe`]. Returns `None` if that fails too.
    pub async fn observe_through_relay(&self, node: NodeId, question: Vec<u8>) -> Option<Vec<u8>> {
        let transport = self.member().ok()?.transport()?;
        match transport.call_through_relay(node, Request::Observe(question), OBSERVE_TIMEOUT).await? {
            Response::Observed(answer) => Some(answer),
            _ => None,
        }
    }

    pub fn key_exchange(&self) -> &KeyExchange {
        &self.0.config.key_exchange
    }

    /// Sends this node's half of a key exchange to another node, and returns that node's half. This needs no quorum.
    ///
    /// # Errors
    /// Returns the reason for the failure, as text for the user.
    pub async fn exchange_keys(
        &self,
        node: NodeId,
        offer: KeyOffer,
        timeout: Duration,
    ) -> Result<KeyOffer, String> {
        let member = self.member().map_err(|error| error.to_string())?;
        match member.call(node, Request::ExchangeKeys(offer), timeout).await {
            Ok(Response::KeysExchanged(answer)) => Ok(answer),
            Ok(_) => Err(format!("node {} is not ready for encrypted traffic", node.0)),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Reports the IP prefixes that this host uses to the other nodes; see [`NodeInfo::prefixes`].
    pub fn set_prefixes(&self, prefixes: Vec<IpNet>) {
        *lock(&self.0.config.host_info.prefixes) = prefixes;
    }

    /// Returns this node's configured address. If there is none, returns the address that was chosen when the node created or
    /// joined its cluster.
    pub fn own_address(&self) -> Option<OwnAddress> {
        self.0.config.own_address()
    }

    pub fn name(&self) -> Name {
        self.0.config.info().name
    }

    /// Renames this node. The cluster state is updated shortly afterward.
    pub fn rename(&self, name: Name) {
        *lock(&self.0.config.host_info.name) = Some(name);
    }

    /// Returns the problems that this node has as a member, such as a Raft log that cannot be written.
    pub fn member_problems(&self) -> Vec<Problem> {
        self.member().map(|member| member.node_problems()).unwrap_or_default()
    }

    /// Returns the ID of the cluster, or `None` if this node is not in one.
    pub fn id(&self) -> Option<ClusterId> {
        self.member().ok().map(|member| member.identity().cluster)
    }

    pub fn node(&self) -> Option<NodeId> {
        self.member().ok().map(|member| member.node)
    }

    /// Proposes a change on behalf of this node, forwarding it to the leader if necessary. [`ClusterHandle::state`] includes the
    /// change when this function returns. After [`ClusterError::NoQuorum`] with [`Effect::Open`], the change may still take
    /// effect, so retry it with the same request ID.
    pub async fn propose(
        &self,
        change: SharedChange,
        request: RequestId,
    ) -> Result<SharedApplied, ClusterError> {
        self.member()?.propose(change, request).await
    }

    /// Returns a cluster state that includes every change that was acknowledged before this call.
    pub async fn linearizable_read(&self) -> Result<Arc<Shared>, ClusterError> {
        self.member()?.read().await
    }

    pub async fn promote(&self, node: &str) -> Result<(), ClusterError> {
        let node = self.find(node)?;
        self.manage(ManagementRequest::Promote(node)).await
    }

    pub async fn demote(&self, node: &str) -> Result<(), ClusterError> {
        let node = self.find(node)?;
        self.manage(ManagementRequest::Demote(node)).await
    }

    /// Removes a node permanently and releases its address allocations.
    pub async fn remove(&self, node: &str, force: bool) -> Result<(), ClusterError> {
        let node = self.find(node)?;
        self.manage(ManagementRequest::Remove { node, force }).await
    }

    pub async fn transfer_leader(&self, to: Option<&str>) -> Result<(), ClusterError> {
        let to = to.map(|node| self.find(node)).transpose()?;
        self.manage(ManagementRequest::Transfer { to }).await
    }

    /// Sets the address of a node whose address changed while the cluster had no quorum.
    pub async fn update_address(&self, node: &str, address: SocketAddr) -> Result<(), ClusterError> {
        let node = self.find(node)?;
        let info = self.state().node(node).map(|node| NodeInfo { address, ..node.info.clone() });
        let info = info.ok_or_else(|| ClusterError::NoSuchNode(node.0.to_string()))?;
        self.propose(SharedChange::UpdateNode { node, info }, RequestId(rand::random())).await?;
        Ok(())
    }

    pub async fn token(&self, role: Role) -> Result<ClusterToken, ClusterError> {
        self.ask_for_token(role, ManagementRequest::ShowToken(role)).await
    }

    /// Rotates the join token for a role, which invalidates the previous token.
    pub async fn rotate_token(&self, role: Role) -> Result<ClusterToken, ClusterError> {
        let stamp = self.member()?.new_stamp(RequestId(rand::random()));
        self.ask_for_token(role, ManagementRequest::RotateToken { role, stamp }).await
    }

    /// Rotates the CA that signs node certificates, which also replaces all join tokens. Nodes get new certificates
    /// automatically. The previous CA stays trusted until all nodes have new certificates, or
    /// [`ClusterHandle::drop_former_authority`] is called.
    pub async fn rotate_authority(&self) -> Result<AuthorityRotation, ClusterError> {
        let stamp = self.member()?.new_stamp(RequestId(rand::random()));
        self.ask_for_rotation(ManagementRequest::RotateAuthority { stamp }).await
    }

    /// Stops trusting the previous CA. Nodes without a certificate from the current CA must rejoin.
    pub async fn drop_former_authority(&self) -> Result<AuthorityRotation, ClusterError> {
        self.ask_for_rotation(ManagementRequest::DropAuthority).await
    }

    /// Raises the cluster's protocol level to the newest level that every node supports. Afterward, nodes cannot be downgraded to
    /// a version that does not support that level.
    pub async fn raise_level(&self) -> Result<(), ClusterError> {
        self.manage(ManagementRequest::RaiseLevel).await
    }

    async fn ask_for_rotation(&self, manage: ManagementRequest) -> Result<AuthorityRotation, ClusterError> {
        let member = self.member()?;
        let Response::Rotated(RotationStatus { generation, digest, waiting, former_is_trusted }) =
            member.manage(manage).await?
        else {
            return Err(ClusterError::Unexpected);
        };

        let state = member.state();
        let waiting =
            waiting.into_iter().filter_map(|id| state.node(id)).map(|node| node.info.name.clone()).collect();
        Ok(AuthorityRotation { generation, authority: hex::encode(digest), waiting, former_is_trusted })
    }

    async fn ask_for_token(
        &self,
        role: Role,
        manage: ManagementRequest,
    ) -> Result<ClusterToken, ClusterError> {
        match self.member()?.manage(manage).await? {
            Response::Token(text) => {
                Ok(ClusterToken { role, token: JoinToken(text), address: self.0.config.address() })
            }
            _ => Err(ClusterError::Unexpected),
        }
    }

    async fn manage(&self, manage: ManagementRequest) -> Result<(), ClusterError> {
        match self.member()?.manage(manage).await? {
            Response::Done => Ok(()),
            _ => Err(ClusterError::Unexpected),
        }
    }

    /// Finds a node by its ID or its name. As in Docker, the ID takes precedence, so a node whose name is a number cannot hide another.
    fn find(&self, node: &str) -> Result<NodeId, ClusterError> {
        let state = self.member()?.state();
        if let Ok(id) = node.parse().map(NodeId)
            && state.node(id).is_some()
        {
            return Ok(id);
        }

        let found = state.nodes().find(|found| found.info.name.as_str() == node);
        found.map(|found| found.id).ok_or_else(|| ClusterError::NoSuchNode(node.into()))
    }

    fn member(&self) -> Result<Arc<Member>, ClusterError> {
        let running = lock(&self.0.running);
        if let Some(running) = running.as_ref() {
            return Ok(running.member.clone());
        }

        match self.damage() {
            Some(message) => Err(ClusterError::Damaged(message)),
            None => Err(ClusterError::NotInACluster),
        }
    }
}
