//! Lifecycle of a cluster member: creating, joining, leaving and restoring a cluster.
#![forbid(unsafe_code)]

use std::collections::VecDeque;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep};
use vswitch_proto::api::{ClusterFounded, ClusterJoin, ClusterJoined, JoinToken};
use vswitch_proto::command::{NodeInfo, NodeStart, Role, SharedChange};
use vswitch_proto::id::{ClusterId, NodeId, RequestId};
use vswitch_proto::peer::Payload;
use vswitch_proto::stored::newest;

use super::address::{self, Mobility, OwnAddress};
use super::backup_marker::MARKER;
use super::cluster_thread::{GroupHandle, Thread};
use super::contacts::{self, CONTACTS, Contacts};
use super::duplicate_nodes::{next_start, record_start};
use super::error::{ClusterError, Effect};
use super::exposure::{self, UndecidedJoin};
use super::lost_changes::{self, WITNESSES};
use super::member::{Member, TransportSlot};
use super::snapshot::{self, SnapshotFileError};
use super::{
    ClusterHandle, Config, ELECTION_TICKS, damage, discovery, maintenance, migrate, outages, own_cluster,
    reachability, reconcile_members,
};
use crate::group::{Group, Settings};
use crate::identity::{
    Authority, IDENTITY, Identity, IdentityError, PublicKey, Secret, digest, make_private_dir, new_key,
    node_of, remove,
};
use crate::incarnations::{Incarnation, LogPosition};
use crate::lock;
use crate::log::{InitialLog, OpenError, Store, create};
use crate::problems::Source;
use crate::side_file::{Codec, Scope, SideFile, list};
use crate::state_machine::{StateMachine, decode};
use crate::token::Token;
use crate::transport::tls::Credentials;
use crate::transport::wire::{Applicant, Denied, Joined, ManagementRequest, Request, Response};
use crate::transport::{self, LinkError, Transport};
use vswitch_state::shared::Shared;
use vswitch_sys::task;

pub(super) const LOG: &str = "log.journal";
const JOINING: SideFile<JoinAttempt> = SideFile { entry: list::JOINING, codec: Codec::POSTCARD };
/// Maximum time that a joining node waits for the cluster to have a leader.
const JOIN_TIMEOUT: Duration = Duration::from_secs(20);
/// Interval between attempts to persist the start count on a disk that is full or read-only.
const RECORD_RETRY: Duration = Duration::from_secs(1);
const JOIN_RETRY: Duration = Duration::from_millis(200);
/// Maximum time to wait for the cluster state after joining.
const STATE_TIMEOUT: Duration = Duration::from_secs(15);
/// Additional time for the cluster state to cross a slow link, once the leader has connected.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(60);
/// Time within which a working leader connects to a new node that it can reach. A joining node waits this long twice.
const CALLBACK_TIMEOUT: Duration = Duration::from_secs(4);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time to wait at startup for the last log entries to be applied. No traffic is forwarded during this wait.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(500);
/// Loopback address on which the cluster listener is opened if no listen address is configured or stored. Other hosts cannot
/// reach it.
const UNREACHED: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// A join request, stored on disk in case the response is lost. Retrying the same request yields the same node ID.
#[derive(Serialize, Deserialize)]
struct JoinAttempt {
    authority: [u8; 32],
    request: RequestId,
    key: Secret,
    public_key: PublicKey,
}

pub(super) struct RunningMember {
    pub(super) member: Arc<Member>,
    thread: Option<Thread>,
    transport: Option<transport::TransportGuard>,
    tasks: JoinSet<()>,
}

impl Drop for RunningMember {
    /// Stops the group's thread. Unlike [`RunningMember::stop`], this does not wait for the thread to exit.
    fn drop(&mut self) {
        for source in Source::OF_MEMBER {
            self.member.config.problems.clear(source);
        }

        // Break the reference cycle between the transport and its handler.
        self.member.drop_transport();
        if let Some(thread) = self.thread.take() {
            let group = self.member.group.clone();
            std::thread::spawn(move || {
                group.stop();
                // If the thread panicked, the panic was already reported.
                _ = thread.join();
            });
        }
    }
}

impl RunningMember {
    async fn start(
        config: &Arc<Config>,
        identity: Identity,
        revision: watch::Sender<u64>,
    ) -> Result<RunningMember, ClusterError> {
        let listen = config.own_address().map_or(UNREACHED, |own| own.listen);
        let failed = |source| ClusterError::Listen { address: listen, source };
        let listener = transport::listen(listen).map_err(failed)?;
        let bound = listener.local_addr().map_err(failed)?;

        let config = Arc::new(Config { listen: Some(bound), ..Config::clone(config) });
        let credentials = Credentials::new(Arc::new(identity.clone()), &config.clock)?;
        // A damaged key has been reported already, but stays in place on a read-only disk.
        let authority =
            Authority::load(&config.dir).ok().flatten().filter(|authority| authority.is_of(identity.cluster));

        let (group, log_at_start) = open_group(&config, &identity).await?;
        let incarnation =
            Incarnation { starts: next_start(&config.dir)?, nonce: rand::random(), log_at_start };

        let slot = TransportSlot::default();
        let outgoing = slot.clone();
        let runtime = tokio::runtime::Handle::current();
        let send = move |message| {
            let _context = runtime.enter();
            if let Some(transport) = lock(&outgoing).as_ref() {
                transport.send(message);
            }
        };
        let (group, thread) = GroupHandle::start(group, config.tick, config.vitals.clone(), send)
            .map_err(ClusterError::Thread)?;

        let start = NodeStart { count: incarnation.starts, nonce: incarnation.nonce };
        let member = Arc::new(Member::new(config.clone(), identity, authority, start, group, slot.clone()));
        let (transport, going) = Transport::new(config.address(), credentials, incarnation, member.clone());
        let contacts = CONTACTS.load_for(&config.dir, member.identity().cluster).unwrap_or_default();
        contacts.alternates.iter().for_each(|(node, address)| transport.confirm(*node, *address));

        let keep_contacts = contacts::run(member.clone(), transport.clone(), contacts, revision.clone());
        let watch_reachability = reachability::run(member.clone(), transport.clone());

        let connecting = member.clone();
        let connect = move || {
            transport.accept(listener, connecting.config.address());
            *lock(&slot) = Some(transport);
            connecting.show_voter_proof();
            reconcile_members::note_nodes(&connecting, &connecting.state());
        };
        let mut tasks = JoinSet::new();
        match record_start(&config.dir, start.count) {
            Ok(()) => connect(),
            Err(error) => _ = tasks.spawn(task::boxed(connect_when_recorded(member.clone(), error, connect))),
        }

        let vitals = || config.vitals.clone();
        tasks.spawn(
            vitals().watch("a cluster task", reconcile_members::publish_changes(member.clone(), revision)),
        );
        tasks.spawn(vitals().watch("a cluster task", reconcile_members::run(member.clone())));
        tasks.spawn(vitals().watch("a cluster task", migrate::run(member.clone())));
        tasks.spawn(vitals().watch("a cluster task", maintenance::run(member.clone())));
        tasks.spawn(vitals().watch("a cluster task", discovery::run(member.clone())));
        tasks.spawn(vitals().watch("a cluster task", watch_reachability));
        tasks.spawn(vitals().watch("a cluster task", keep_contacts));
        tasks.spawn(vitals().watch("a cluster task", outages::run(member.clone())));
        tasks.spawn(vitals().watch("a cluster task", lost_changes::run(member.clone())));
        Ok(RunningMember { member, thread: Some(thread), transport: Some(going), tasks })
    }

    /// Stops the member, and waits until its listener and all its files are closed.
    async fn stop(mut self) {
        self.tasks.shutdown().await;
        let group = self.member.group.clone();
        let thread = self.thread.take();
        if let Some(transport) = self.transport.take() {
            transport.stop().await;
        }
        drop(self);
        _ = spawn_blocking(move || {
            group.stop();
            thread.map(Thread::join)
        })
        .await;
    }
}

/// Retries to persist the start count, and then calls `connect`. Until then, this node does not communicate with other nodes, and
/// forwards traffic according to its stored state.
async fn connect_when_recorded(member: Arc<Member>, error: IdentityError, connect: impl FnOnce()) {
    let problem = format!("this node cannot connect to other nodes until its disk is writable: {error}");
    tracing::error!("{problem}");
    member.config.problems.set_error(Source::StartCount, Some(problem));

    loop {
        let dir = member.config.dir.clone();
        let count = member.start.count;
        let recorded = spawn_blocking(move || record_start(&dir, count)).await;
        if matches!(recorded, Ok(Ok(()))) {
            break;
        }
        sleep(RECORD_RETRY).await;
    }

    tracing::info!("the disk is writable again; connecting to the other nodes");
    member.config.problems.clear(Source::StartCount);
    connect();
}

/// Opens the Raft group, and returns it with the position of its log.
async fn open_group(
    config: &Config,
    identity: &Identity,
) -> Result<(Group<Shared>, LogPosition), ClusterError> {
    let path = config.dir.join(LOG);
    let settings = Settings {
        election_ticks: ELECTION_TICKS,
        snapshot_policy: config.snapshot_policy,
        ..Settings::new(rand::random())
    };

    let opening = path.clone();
    let open = move || match Group::open(Store::at(&opening), settings) {
        Ok(group) => {
            let position = group.log_position();
            Ok((group, position))
        }
        Err(cause @ OpenError::Unwritable { .. }) => Group::open_unwritable(&opening, settings, cause),
        Err(error) => Err(error),
    };
    let opened = spawn_blocking(open).await;
    let (mut group, position) =
        opened.map_err(|error| ClusterError::Thread(std::io::Error::other(error)))??;
    if group.node() != identity.node {
        return Err(IdentityError::Damaged(path).into());
    }

    for witness in WITNESSES.load_for(&config.dir, identity.cluster).unwrap_or_default() {
        group.add_witness(witness);
    }
    if group.members().voters == [identity.node] {
        group.campaign();
    }
    Ok((group, position))
}

impl ClusterHandle {
    pub(super) async fn resume(&self) -> Result<(), ClusterError> {
        let _membership_lock = self.0.membership_lock.lock().await;
        let config = &self.0.config;
        if let Some(identity) = damage::load_checked(config)? {
            self.run_stored(identity).await?;
            return self.resume_join();
        }

        // Files may be left over from a failed attempt to create or join a cluster.
        if let Err(error) = remove_files(&config.dir) {
            tracing::warn!("cannot remove the files of a former cluster membership: {error}");
        }
        self.restore_own_cluster().await
    }

    async fn run_stored(&self, identity: Identity) -> Result<(), ClusterError> {
        if let Err(error) = address::follow_configuration(&self.0.config, identity.cluster) {
            tracing::warn!("cannot store this node's address, so keep using --listen: {error}");
        }
        self.run(identity).await?;
        self.catch_up().await
    }

    /// Returns to the cluster that an unsuccessful join has [set aside](own_cluster), unless this node is a member of another one.
    pub(super) async fn restore_own_cluster(&self) -> Result<(), ClusterError> {
        let config = &self.0.config;
        if self.node().is_some() || !own_cluster::restore(&config.dir)? {
            return Ok(());
        }

        tracing::info!("returning to this node's own cluster, because the join has not succeeded");
        match damage::load_checked(config)? {
            Some(identity) => self.run_stored(identity).await,
            None => Ok(()),
        }
    }

    /// Waits briefly until this node has applied all entries in its log. After a restart, the commit index on disk may be
    /// outdated, so the last entries are applied only when a leader confirms that they are committed.
    async fn catch_up(&self) -> Result<(), ClusterError> {
        let member = self.member()?;
        let last = member.view().status.last;
        _ = member.wait_for(Instant::now() + CATCH_UP_TIMEOUT, |view| view.status.applied >= last).await;
        Ok(())
    }

    async fn run(&self, identity: Identity) -> Result<(), ClusterError> {
        let running = RunningMember::start(&self.0.config, identity, self.0.revision.clone()).await?;
        *lock(&self.0.running) = Some(running);
        // The member may have announced its last change before the daemon could read its state.
        self.0.revision.send_modify(|revision| *revision += 1);
        Ok(())
    }

    /// Waits up to `timeout` for a leader. Returns immediately if the cluster has rejected this node.
    pub async fn wait_for_leader(&self, timeout: Duration) {
        let Ok(member) = self.member() else { return };
        if member.fenced().is_none() {
            _ = member.wait_for(Instant::now() + timeout, |view| view.status.leader.is_some()).await;
        }
    }

    /// Transfers leadership if this node is the leader, and then stops the member. The daemon calls this on shutdown.
    pub async fn shut_down(&self) {
        if let Ok(member) = self.member()
            && member.is_leader()
            && member.view().status.members.voters.len() > 1
        {
            // The transfer fails if no other voter can take over. Shut down anyway.
            _ = member.carry_out(member.node, ManagementRequest::Transfer { to: None }).await;
        }
        self.stop().await;
    }

    /// Stops this node's cluster member without notifying the other nodes. They detect its absence by timeout.
    pub async fn stop(&self) {
        let running = lock(&self.0.running).take();
        if let Some(running) = running {
            running.stop().await;
            self.0.revision.send_modify(|revision| *revision += 1);
        }
    }

    /// Creates a cluster with this node as its first member. If this node is already the only member of a cluster, returns that
    /// cluster and its join token.
    ///
    /// `chosen` is the address to use if the daemon's configuration specifies none. The only member of a cluster switches to it.
    pub async fn init(&self, chosen: Option<OwnAddress>) -> Result<ClusterFounded, ClusterError> {
        let membership_lock = self.0.membership_lock.lock().await;
        if chosen.or(self.own_address()).is_none() {
            return Err(ClusterError::NotListening);
        }

        let Ok(member) = self.member() else {
            drop(membership_lock);
            let state = match self.damage() {
                Some(message) => {
                    damage::state_of_sole_node(&self.0.config).ok_or(ClusterError::Damaged(message))?
                }
                None => Shared::new(),
            };
            return self.create_cluster(state, chosen).await;
        };

        let identity = member.identity();
        if member.state().nodes().any(|node| node.id != member.node) {
            return Err(ClusterError::InACluster(identity.cluster));
        }

        let token = self.token(Role::Voter).await?.token;
        if let Some(chosen) = chosen
            && self.own_address() != Some(chosen)
        {
            member.move_to(chosen).await?;
            member.update_info().await?;
        }

        let address = self.0.config.address();
        Ok(ClusterFounded {
            cluster: identity.cluster,
            node: member.node,
            address,
            token,
            warnings: Vec::new(),
        })
    }

    /// Creates a single-node cluster if this node is not in a cluster, because overlay networks need one. The creation completes
    /// even if the caller is canceled, because partial files would block the next attempt.
    pub async fn ensure_cluster(&self) -> Result<(), ClusterError> {
        match self.member() {
            Err(ClusterError::NotInACluster) => {}
            found => return found.map(drop),
        }
        let founder = self.clone();
        match task::spawn(async move { founder.create_for_network().await }).await {
            Ok(founded) => founded,
            Err(error) => match error.try_into_panic() {
                Ok(panic) => std::panic::resume_unwind(panic),
                // The daemon is stopping.
                Err(_) => Err(ClusterError::NotInACluster),
            },
        }
    }

    async fn create_for_network(&self) -> Result<(), ClusterError> {
        match self.create_cluster(Shared::new(), None).await {
            Ok(_) => {
                tracing::warn!(
                    "created a single-node cluster for an overlay network: see `vswitchctl cluster init` to let other nodes \
                     join; to join a different cluster, remove the network first"
                );
                Ok(())
            }
            // A concurrent request has already created a cluster.
            Err(ClusterError::InACluster(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Creates a cluster from the networks in a snapshot. All other nodes must rejoin. If the snapshot contains a node with this
    /// node's name, this node takes over its ID and its address allocations.
    /// `chosen` is the address to use if the daemon's configuration specifies none.
    pub async fn restore(
        &self,
        bytes: &[u8],
        chosen: Option<OwnAddress>,
    ) -> Result<ClusterFounded, ClusterError> {
        self.create_cluster(snapshot::read(bytes)?.state, chosen).await
    }

    async fn create_cluster(
        &self,
        mut state: Shared,
        chosen: Option<OwnAddress>,
    ) -> Result<ClusterFounded, ClusterError> {
        let _membership_lock = self.0.membership_lock.lock().await;
        let config = &self.0.config;
        if let Ok(member) = self.member() {
            return Err(ClusterError::InACluster(member.identity().cluster));
        }

        // A node with damaged files may still know its address.
        let chosen = chosen.or(*lock(&config.host_info.address));
        let now_ms = (config.clock)();
        let cluster = ClusterId(rand::random());
        let authority = Authority::create(cluster, now_ms)?;
        let info = config.info_at(chosen.map_or(config.address(), OwnAddress::advertised));

        let node = snapshot::reduce(&mut state, None, &info, authority.certificate(), now_ms)
            .map_err(SnapshotFileError::Misfit)?;
        let raise = SharedChange::RaiseLevel { level: newest() };
        snapshot::apply(&mut state, node, raise, now_ms).map_err(SnapshotFileError::Misfit)?;

        let (key, public_key) = new_key()?;
        let issued = authority.sign(node, &public_key, now_ms)?;
        let certificate = authority.certificate().to_vec();
        let trusted = vec![certificate.clone()];
        let cross = Vec::new();
        let identity =
            Identity { cluster, recoveries: 0, node, issued, key, authority: certificate, cross, trusted };
        let token = authority.token(Role::Voter, state.token_epoch(Role::Voter)).reveal();

        self.remove_member().await?;
        make_private_dir(&config.dir)?;
        task::block_in_place(|| create(&config.dir.join(LOG), node, InitialLog::founder(&state)))?;
        authority.save(&config.dir)?;
        self.enter(identity, chosen).await?;

        let member = self.member()?;
        let deadline = Instant::now() + config.timeout;
        if member.wait_for(deadline, |view| view.status.leader == Some(node)).await.is_none() {
            return Err(member.no_quorum(Effect::Open));
        }

        let address = config.address();
        let token = JoinToken(token);
        Ok(ClusterFounded { cluster, node, address, token, warnings: Vec::new() })
    }

    /// Stores this node's identity and address, and starts its cluster member. On failure, removes the member's files.
    async fn enter(&self, identity: Identity, chosen: Option<OwnAddress>) -> Result<(), ClusterError> {
        let config = &self.0.config;
        let entering = async {
            address::write(&config.dir, identity.cluster, chosen)?;
            identity.save(&config.dir)?;
            *lock(&config.host_info.address) = chosen;
            self.run(identity).await
        };
        let entered = entering.await;
        if entered.is_err() {
            self.remove_member().await?;
        }
        entered
    }

    /// Stops this node's cluster member if it is running, and deletes the member's files and stored address.
    async fn remove_member(&self) -> Result<(), ClusterError> {
        self.stop().await;
        self.set_damaged_files_aside()?;
        *lock(&self.0.config.host_info.address) = None;
        *lock(&self.0.config.host_info.mobility) = Mobility::default();
        task::block_in_place(|| remove_files(&self.0.config.dir))?;
        list::JOINING.copies(&self.0.config.dir).iter().try_for_each(|copy| remove(copy))?;
        Ok(JOINING.remove(&self.0.config.dir)?)
    }

    /// Joins the cluster that issued the token. The cluster state is available when this function returns.
    /// `chosen` is the address to use if the daemon's configuration specifies none.
    pub async fn join(
        &self,
        request: &ClusterJoin,
        chosen: Option<OwnAddress>,
    ) -> Result<ClusterJoined, ClusterError> {
        let _membership_lock = self.0.membership_lock.lock().await;
        let config = &self.0.config;
        let token: Token = request.token.0.parse()?;
        let own = chosen.or(self.own_address()).ok_or(ClusterError::NotListening)?;
        self.check_may_join(&token, request.discard)?;

        // Check first that the port is free, so that the cluster does not admit a node that cannot listen. Skip the check if this
        // node is already listening on that port.
        let held = self.member().ok().and_then(|member| member.config.own_address());
        if held.is_none_or(|held| held.listen.port() != own.listen.port()) {
            drop(address::listen(own.listen)?);
        }

        let info = config.info_at(own.advertised());
        let (joined, reached_at, join_attempt) = self.request_admission(request, &token, &info).await?;
        check_joined(&joined, &token)?;

        if let Ok(identity) = self.member().map(|member| member.identity()) {
            self.stop().await;
            if let Err(error) = own_cluster::set_aside(&config.dir) {
                self.run(Identity::clone(&identity)).await?;
                return Err(error.into());
            }
        }

        let contacts = Contacts::after_join(request, &joined, reached_at);
        let entered = self.enter_joined(request, own, joined, contacts, join_attempt.key).await;
        let node = match entered {
            Ok(node) => node,
            Err(error) => {
                self.restore_own_cluster().await?;
                return Err(error);
            }
        };
        own_cluster::discard(&config.dir);

        let member = self.member()?;
        let cluster = member.identity().cluster;
        member.record_certificate().await;
        if self.is_behind_nat() {
            let warnings = vec![warn_of_nat(info.address)];
            return Ok(ClusterJoined { cluster, node, role: Role::Learner, warnings });
        }

        let role = self.state().node(node).map_or(token.role, |own| own.wanted);
        Ok(ClusterJoined { cluster, node, role, warnings: self.warn_of_alternates().await })
    }

    /// Enters the cluster that has admitted this node, and leaves it again if its state does not arrive or is refused.
    async fn enter_joined(
        &self,
        request: &ClusterJoin,
        own: OwnAddress,
        joined: Joined,
        contacts: Contacts,
        key: Secret,
    ) -> Result<NodeId, ClusterError> {
        let config = &self.0.config;
        self.remove_member().await?;
        let may_expose = request.allow_unencrypted || config.allows_unencrypted;
        let _undecided = (!may_expose).then(|| UndecidedJoin::begin(self));

        let Joined { cluster, recoveries, node, issued, authority, cross, trusted, nodes } = joined;
        let identity = Identity { cluster, recoveries, node, issued, key, authority, cross, trusted };
        make_private_dir(&config.dir)?;
        task::block_in_place(|| create(&config.dir.join(LOG), node, InitialLog::Joiner))?;
        CONTACTS.save(&config.dir, &(cluster, contacts))?;

        let stored_address = if config.listen.is_none() { Some(own) } else { None };
        self.enter(identity, stored_address).await?;
        if let Err(error) = self.wait_for_state(&nodes).await {
            return Err(self.withdraw(&nodes, error).await?);
        }
        if !may_expose && let Err(refusal) = exposure::check_join(self, node).await {
            return Err(self.undo_join(refusal).await?);
        }
        Ok(node)
    }

    /// Leaves the cluster that this node has just joined, and returns the error to report. The node may be a voter by now, so it
    /// keeps its files unless the cluster confirms the removal.
    pub(super) async fn undo_join(&self, refusal: ClusterError) -> Result<ClusterError, ClusterError> {
        if let Err(error) = self.member()?.remove_itself().await {
            return Ok(ClusterError::NotUndone { refusal: refusal.to_string(), cause: error.to_string() });
        }
        self.remove_member().await?;
        Ok(refusal)
    }

    /// Returns a warning for each node that VXLAN cannot reach, because it answers only at an address that it does not advertise.
    async fn warn_of_alternates(&self) -> Vec<String> {
        if let Some(transport) = self.member().ok().and_then(|member| member.transport()) {
            for node in self.alternate_addresses().into_keys() {
                transport.try_advertised(node).await;
            }
        }

        let state = self.state();
        let mut warnings = Vec::new();
        for (node, alternate) in self.alternate_addresses() {
            let Some(node) = state.node(node) else { continue };
            let NodeInfo { name, address, vtep, .. } = &node.info;
            if *vtep == address.ip() {
                warnings.push(format!(
                    "node {name} answers at {alternate} but not at its own address {address}, so only encrypted networks reach it; for \
                     other overlay networks, restart its vswitchd with `--listen {address} --advertise {alternate}`"
                ));
            }
        }
        warnings
    }

    /// Returns the leader's response, the address at which the leader answered, and the request.
    async fn request_admission(
        &self,
        request: &ClusterJoin,
        token: &Token,
        info: &NodeInfo,
    ) -> Result<(Joined, SocketAddr, JoinAttempt), ClusterError> {
        let config = &self.0.config;
        let mut is_first = true;
        loop {
            let join_attempt = self.join_attempt(token.authority)?;
            let outcome = ask_to_join(config, &request.addresses, token, &join_attempt, info).await;
            if let Err(ClusterError::Denied(denied)) = &outcome {
                // The rejection is final, so the next attempt needs a new request.
                JOINING.remove(&config.dir)?;
                // An earlier attempt added this host as a node, but the response was lost, and that node has since been removed.
                if is_first && matches!(denied, Denied::NotAMember(_)) {
                    is_first = false;
                    continue;
                }
            }
            return outcome.map(|(joined, address)| (joined, address, join_attempt));
        }
    }

    fn check_may_join(&self, token: &Token, discard: bool) -> Result<(), ClusterError> {
        let Ok(member) = self.member() else { return Ok(()) };
        let identity = member.identity();
        let state = member.state();

        if digest(&identity.authority) == token.authority || state.nodes().any(|node| node.id != member.node)
        {
            return Err(ClusterError::InACluster(identity.cluster));
        }

        let networks: Vec<_> = state.networks().map(|network| network.name.clone()).collect();
        if networks.is_empty() || discard { Ok(()) } else { Err(ClusterError::HasNetworks(networks)) }
    }

    fn join_attempt(&self, authority: [u8; 32]) -> Result<JoinAttempt, ClusterError> {
        let dir = &self.0.config.dir;
        if let Some(join_attempt) = JOINING.load_hint(dir)
            && join_attempt.authority == authority
        {
            return Ok(join_attempt);
        }

        let (key, public_key) = new_key()?;
        let request = match self.damage() {
            Some(_) => Applicant::rejoin_request(&public_key),
            None => RequestId(rand::random()),
        };
        let join_attempt = JoinAttempt { authority, request, key, public_key };
        JOINING.save(dir, &join_attempt)?;
        Ok(join_attempt)
    }

    /// Waits for the leader to send the cluster state after this node has joined. If the leader cannot connect, this node
    /// continues as a node behind NAT.
    async fn wait_for_state(&self, nodes: &[(NodeId, SocketAddr)]) -> Result<(), ClusterError> {
        let member = self.member()?;
        if let Some(transport) = member.transport() {
            transport.set_addresses(nodes.iter().copied().collect());
        }

        let mut deadline = Instant::now() + STATE_TIMEOUT;
        let here = |view: &super::cluster_thread::View| {
            view.state.node(member.node).is_some_and(|node| node.info.is_behind_nat == self.is_behind_nat())
        };

        // A user who advertises another address expects a one-to-one NAT or port forwarding to work.
        let may_fall_back = self.own_address().is_some_and(|own| own.advertise.is_none());
        // Only a call from the leader counts, because another node may be behind the same router. A stalled or busy leader looks
        // like a NAT, so wait a second time once the leader is known to be calling.
        if member.wait_for(Instant::now() + CALLBACK_TIMEOUT, here).await.is_none()
            && member.view().status.leader.is_none()
            && let Some(leader) = find_calling_leader(&member, nodes, &mut deadline).await
            && may_fall_back
            && member.wait_for(Instant::now() + CALLBACK_TIMEOUT, here).await.is_none()
            && member.view().status.leader.is_none()
            && let Some(transport) = member.transport()
            && propose_info(&member, &[&[leader], nodes].concat(), member.info().behind_nat(member.node))
                .await
                .is_some()
        {
            member.set_mobility(Mobility { is_behind_nat: true, ..Mobility::default() })?;
            transport.set_behind_nat(true);
            deadline = Instant::now() + STATE_TIMEOUT;
        }

        if member.wait_for(deadline, here).await.is_some() {
            return Ok(());
        }
        if member.view().status.leader.is_none() && !self.is_behind_nat() {
            return Err(ClusterError::NotReached(self.0.config.address()));
        }

        let arrived = member
            .wait_for(deadline + TRANSFER_TIMEOUT, |view| here(view) || view.status.leader.is_none())
            .await;
        match arrived {
            Some(view) if here(&view) => Ok(()),
            _ => Err(ClusterError::JoinInterrupted),
        }
    }

    /// Undoes a join that failed with `error`, and returns the error to report. If the request does not reach the leader, the next
    /// join under the same name replaces this node's entry.
    async fn withdraw(
        &self,
        nodes: &[(NodeId, SocketAddr)],
        error: ClusterError,
    ) -> Result<ClusterError, ClusterError> {
        let member = self.member()?;

        let mut has_answered = false;
        for (node, _) in nodes {
            let request = Request::Manage(ManagementRequest::Remove { node: member.node, force: true });
            let response = member.call(*node, request, CALL_TIMEOUT).await;
            has_answered |= response.is_ok();
            if matches!(response, Ok(Response::Done)) {
                break;
            }
        }

        self.remove_member().await?;
        Ok(match error {
            // The connection fails in both directions, so this node's firewall is not the cause.
            ClusterError::NotReached(_) if !has_answered => ClusterError::JoinInterrupted,
            error => error,
        })
    }

    /// Leaves the cluster permanently, which releases this node's address allocations. With `force`, the other nodes are not
    /// contacted.
    pub async fn leave(&self, force: bool) -> Result<(), ClusterError> {
        let _membership_lock = self.0.membership_lock.lock().await;
        let member = match self.member() {
            Err(ClusterError::Damaged(_)) if force => return self.remove_all_clusters().await,
            member => member?,
        };

        let is_last = member.state().nodes().all(|node| node.id == member.node);
        if !force && !is_last && member.fenced().is_none() {
            member.remove_itself().await?;
        }
        self.remove_all_clusters().await
    }

    async fn remove_all_clusters(&self) -> Result<(), ClusterError> {
        own_cluster::discard(&self.0.config.dir);
        self.remove_member().await
    }
}

impl Member {
    async fn remove_itself(&self) -> Result<(), ClusterError> {
        match self.manage(ManagementRequest::Remove { node: self.node, force: true }).await {
            // Once this node is removed, the other nodes reject it, so `Fenced` also means success.
            Ok(_) | Err(ClusterError::Fenced(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Removes an entry with the applicant's name that an earlier join has left behind, because it failed and could not tell the
    /// leader. Such a node has never recorded a start, holds no addresses and is unreachable.
    pub(super) async fn remove_unfinished_join(&self, applicant: &Applicant) {
        let state = self.state();
        let now_ms = (self.config.clock)();
        let unfinished = state.nodes().find(|node| {
            let is_overdue = Duration::from_millis(now_ms.saturating_sub(node.joined_at_ms)) >= STATE_TIMEOUT;
            node.info.name == applicant.info.name
                && node.role == Role::Learner
                && node.info.start.count == 0
                && is_overdue
        });

        // A repeated request finds the node that the first attempt has added.
        if let Some(node) = unfinished
            && !state.is_settled(&applicant.proposal())
        {
            let _management_lock = self.management_lock.lock().await;
            // If the node stays, the applicant is told that the name is taken.
            _ = self.remove(node.id, false).await;
        }
    }
}

/// Returns the warning for a node that has joined as a node behind NAT, because no other node could connect to its `address`.
fn warn_of_nat(address: SocketAddr) -> String {
    format!(
        "the other nodes cannot connect to {address}, so this node has joined as a node behind NAT, which uses only encrypted \
         networks; if a firewall is the cause, open TCP and UDP port {}; the node then becomes an ordinary learner, but if a router \
         translates its address, or it connects from another of its IPv4 addresses, you must also leave the cluster and join again",
        address.port()
    )
}

/// Waits until a leader commits changes and has added this node to the Raft group, and returns that leader. It adds one node at a
/// time, so `deadline` moves while it adds others.
async fn find_calling_leader(
    member: &Member,
    nodes: &[(NodeId, SocketAddr)],
    deadline: &mut Instant,
) -> Option<(NodeId, SocketAddr)> {
    let mut leader = None;
    let mut group_size = 0;
    while Instant::now() < *deadline && member.view().status.leader.is_none() {
        let Some((node, _)) = leader else {
            // This change has no effect.
            leader = propose_info(member, nodes, member.info()).await;
            sleep(if leader.is_some() { Duration::ZERO } else { JOIN_RETRY }).await;
            continue;
        };

        let Ok(Response::Progress(progress)) = member.call(node, Request::Progress, CALL_TIMEOUT).await
        else {
            leader = None;
            continue;
        };

        if progress.nodes.len() > group_size {
            *deadline = (*deadline).max(Instant::now() + STATE_TIMEOUT - CALLBACK_TIMEOUT);
        }
        group_size = progress.nodes.len();

        if progress.nodes.iter().any(|listed| listed.node == member.node) {
            return leader;
        }
        member.wait_for(Instant::now() + CALLBACK_TIMEOUT, |view| view.status.leader.is_some()).await;
    }
    None
}

/// Asks the leader, which is among `nodes`, to record this node's `info`. Returns the leader's ID and address if the change was
/// committed.
async fn propose_info(
    member: &Member,
    nodes: &[(NodeId, SocketAddr)],
    info: NodeInfo,
) -> Option<(NodeId, SocketAddr)> {
    // Until this node has the cluster state, its entry has no start, which marks the join as unfinished.
    let info = NodeInfo { start: NodeStart::default(), ..info };
    for &(node, address) in nodes {
        if let Some(is_recorded) = reachability::propose_info(member, node, info.clone()).await {
            return if is_recorded { Some((node, address)) } else { None };
        }
    }
    None
}

/// Sends the join request to each address in turn, following redirects to the leader. Returns the response and the address
/// that it came from.
async fn ask_to_join(
    config: &Config,
    addresses: &[SocketAddr],
    token: &Token,
    join_attempt: &JoinAttempt,
    info: &NodeInfo,
) -> Result<(Joined, SocketAddr), ClusterError> {
    let deadline = Instant::now() + JOIN_TIMEOUT;
    let mut queue: VecDeque<SocketAddr> = addresses.iter().copied().collect();
    let mut failed = 0;
    let mut last = None;
    let mut redirected_by = None;

    loop {
        let Some(address) = queue.pop_front() else {
            if failed >= addresses.len() {
                return Err(last.unwrap_or(ClusterError::NoAddress));
            }
            failed = 0;
            queue = addresses.iter().copied().collect();
            continue;
        };

        let applicant = Applicant {
            request: join_attempt.request,
            role: token.role,
            public_key: join_attempt.public_key,
            info: info.clone(),
        };
        let asked = redirected_by.take();
        match transport::join(address, token, applicant, &config.clock).await {
            Ok(Response::Joined(joined)) => return Ok((*joined, address)),
            // A join is denied in this way for only one reason.
            Ok(Response::Denied(Denied::NotAllowed)) => {
                return Err(crate::group::NotProposed::LostChanges.into());
            }
            Ok(Response::Denied(denied)) => return Err(denied.into()),
            Ok(Response::NotLeader { leader: Some((_, leader)) }) if Instant::now() < deadline => {
                queue.push_front(leader);
                redirected_by = Some(address);
            }
            Ok(Response::NotLeader { .. } | Response::Busy | Response::Unsettled) => {}
            Ok(_) => return Err(ClusterError::Unexpected),
            Err(error @ (LinkError::Version { .. } | LinkError::Foreign(_))) => return Err(error.into()),
            Err(error) => {
                failed += 1;
                last = Some(explain(error, asked));
                continue;
            }
        }

        if Instant::now() >= deadline {
            return Err(ClusterError::NobodyLeads { address });
        }
        sleep(JOIN_RETRY).await;
    }
}

/// Adds advice to the error of a join request. `asked` is the node that redirected the request, if any.
fn explain(error: LinkError, asked: Option<SocketAddr>) -> ClusterError {
    match (error, asked) {
        (LinkError::Silent(leader) | LinkError::Connect { address: leader, .. }, Some(asked)) => {
            ClusterError::LeaderNotReached { asked, leader }
        }
        (LinkError::Silent(address @ SocketAddr::V4(v4)), None) if v4.ip().is_private() => {
            ClusterError::PrivateAddress(address)
        }
        (error, _) => error.into(),
    }
}

fn check_joined(joined: &Joined, token: &Token) -> Result<(), ClusterError> {
    let is_pinned = digest(&joined.authority) == token.authority;
    let named = node_of(&joined.issued.certificate.as_slice().into(), joined.cluster);
    if is_pinned && named == Some(joined.node) { Ok(()) } else { Err(IdentityError::Foreign.into()) }
}

pub(super) fn replay_log(store: &Store) -> Result<Shared, ClusterError> {
    let (_log, recovered) = store.open()?;
    let (mut state, applied) = match &recovered.snapshot {
        Some(snapshot) => {
            (Shared::from_bytes(&snapshot.machine).map_err(SnapshotFileError::from)?, snapshot.index)
        }
        None => (Shared::new(), 0),
    };

    for entry in recovered.entries.iter().filter(|entry| entry.index > applied) {
        if let Payload::Command(bytes) = &entry.payload {
            let envelope = decode(bytes).map_err(|_| store.corrupt())?;
            // A rejected command is a valid result.
            _ = StateMachine::apply(&mut state, &envelope);
        }
    }
    Ok(state)
}

/// Removes a member's files. The identity is renamed first, so that any files left after a crash are treated as orphaned.
///
/// An unfinished join request stays, because it must survive a restart.
fn remove_files(dir: &Path) -> Result<(), ClusterError> {
    // On a full disk, renaming may fail.
    _ = std::fs::rename(dir.join(IDENTITY), dir.join(list::LEFT.name));

    for file in list::ALL {
        if file.scope == Scope::Cluster && *file != list::JOINING {
            remove(&dir.join(file.name))?;
            file.copies(dir).iter().try_for_each(|copy| remove(copy))?;
        }
    }

    for name in [LOG, "log.journal.new", "log.recovered", "log.recovered.new", MARKER] {
        remove(&dir.join(name))?;
    }
    Ok(())
}
