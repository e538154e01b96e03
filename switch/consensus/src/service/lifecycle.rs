//! Starting and stopping this node's cluster member, and leaving the cluster.
#![forbid(unsafe_code)]

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep};
use vswitch_proto::command::NodeStart;

use super::address::{self, Mobility, OwnAddress};
use super::backup_marker::MARKER;
use super::cluster_thread::{GroupHandle, Thread};
use super::contacts::{self, CONTACTS};
use super::duplicate_nodes::{next_start, record_start};
use super::error::ClusterError;
use super::join::JOINING;
use super::lost_changes::{self, WITNESSES};
use super::member::{Member, TransportSlot};
use super::{
    ClusterHandle, Config, ELECTION_TICKS, damage, discovery, maintenance, migrate, outages, own_cluster,
    reachability, reconcile_members,
};
use crate::group::{Group, Settings};
use crate::identity::{Authority, IDENTITY, Identity, IdentityError, remove};
use crate::incarnations::{Incarnation, LogPosition};
use crate::lock;
use crate::log::{OpenError, Store};
use crate::problems::Source;
use crate::side_file::{Scope, list};
use crate::transport::tls::Credentials;
use crate::transport::wire::ManagementRequest;
use crate::transport::{self, Transport};
use vswitch_state::shared::Shared;
use vswitch_sys::task;

pub(super) const LOG: &str = "log.journal";
/// Interval between attempts to persist the start count on a disk that is full or read-only.
const RECORD_RETRY: Duration = Duration::from_secs(1);
/// Maximum time to wait at startup for the last log entries to be applied. No traffic is forwarded during this wait.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(500);
/// Loopback address on which the cluster listener is opened if no listen address is configured or stored. Other hosts cannot
/// reach it.
const UNREACHED: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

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

    pub(super) async fn run(&self, identity: Identity) -> Result<(), ClusterError> {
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

    /// Stores this node's identity and address, and starts its cluster member. On failure, removes the member's files.
    pub(super) async fn enter(
        &self,
        identity: Identity,
        chosen: Option<OwnAddress>,
    ) -> Result<(), ClusterError> {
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
    pub(super) async fn remove_member(&self) -> Result<(), ClusterError> {
        self.stop().await;
        self.set_damaged_files_aside()?;
        *lock(&self.0.config.host_info.address) = None;
        *lock(&self.0.config.host_info.mobility) = Mobility::default();
        task::block_in_place(|| remove_files(&self.0.config.dir))?;
        list::JOINING.copies(&self.0.config.dir).iter().try_for_each(|copy| remove(copy))?;
        Ok(JOINING.remove(&self.0.config.dir)?)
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
    pub(super) async fn remove_itself(&self) -> Result<(), ClusterError> {
        match self.manage(ManagementRequest::Remove { node: self.node, force: true }).await {
            // Once this node is removed, the other nodes reject it, so `Fenced` also means success.
            Ok(_) | Err(ClusterError::Fenced(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }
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
