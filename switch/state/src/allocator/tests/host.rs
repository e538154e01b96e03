//! A simulated cluster and its hosts, which stand in for Raft, the clock, the disk and the container runtimes.
//!
//! A host is either connected to a quorum or cut off. The proposals of a host that is cut off may be committed at any later time, or
//! never. A host's copy of the cluster state lags behind, and goes back in a crash.

use std::cell::{Cell, RefCell, RefMut};
use std::future::poll_fn;
use std::net::IpAddr;
use std::rc::Rc;
use std::task::Poll;

use vswitch_proto::command::{
    Command, ContainerKind, CreateContainer, DockerChange, LabSpec, NewEndpoint, Orchestrator, OwnedChange,
    Owner, Reserve, Start,
};
use vswitch_proto::id::{ContainerId, Name, NodeId};

use super::super::docker::{self, Plugin, is_leased};
use super::super::*;
use crate::Shared;
use crate::shared::testing::Fleet;
use crate::testing::Lab;

/// Time after which a call to the cluster fails.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(5);

/// The result of a committed proposal, and the index of the state that it produced.
type Outcome = Rc<Cell<Option<(usize, Result<SharedApplied, Rejected>)>>>;

pub struct Proposal {
    pub from: NodeId,
    pub change: SharedChange,
    pub outcome: Outcome,
    pub is_delayed: bool,
}

#[derive(Default)]
pub struct World {
    pub fleet: Fleet,
    pub history: Vec<Arc<Shared>>,
    pub proposals: Vec<Proposal>,
    pub now: Duration,
    pub random: u64,
    /// Number of changes of any local state.
    pub local_changes: usize,
    pub renumbered: usize,
    /// The containers that have been created and not removed.
    pub containers: BTreeSet<ContainerId>,
    /// Whether the hosts have the bug of not removing an address from their file before they release it.
    pub skips_storing: bool,
    /// Whether the hosts refuse the networks, as a node behind NAT does with unencrypted ones.
    pub is_behind_nat: bool,
}

impl World {
    pub fn below(&mut self, bound: usize) -> usize {
        self.random =
            self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.random >> 33) as usize % bound
    }

    /// Prints a step if `LEASE_TRACE` is set.
    pub fn trace(&self, step: impl FnOnce() -> String) {
        if std::env::var_os("LEASE_TRACE").is_some() {
            println!("{:?} {}", self.now, step());
        }
    }

    pub fn commit(&mut self, from: NodeId, change: SharedChange) -> (usize, Result<SharedApplied, Rejected>) {
        let result = self.fleet.apply(from, change.clone());
        self.trace(|| format!("node {}: {change:?} -> {result:?}", from.0));
        self.history.push(Arc::new(self.fleet.shared.clone()));
        (self.history.len() - 1, result)
    }
}

/// The part of a host that outlives its daemon.
pub struct Machine {
    pub id: NodeId,
    pub lab: Lab,
    pub local: Arc<State>,
    /// Indexes in the history of the host's state, and of the first state in which it is a member.
    pub applied: usize,
    pub joined: usize,
    /// The time at which the host was cut off.
    pub cut_at: Option<Duration>,
    pub file: BTreeSet<EndpointId>,
    /// Whether its Docker sends a container's name with each request for an address.
    pub sends_names: bool,
}

/// One run of a host's daemon.
#[derive(Clone)]
pub struct Host {
    pub world: Rc<RefCell<World>>,
    pub machine: Rc<RefCell<Machine>>,
    allocator: Arc<Allocator>,
    stored: Rc<RefCell<BTreeSet<EndpointId>>>,
    retried: Rc<RefCell<Vec<SharedChange>>>,
}

/// The settings that a user asks for.
#[derive(Debug, Clone)]
pub struct Spec {
    pub id: ContainerId,
    pub name: Name,
    pub wanted: Attachment,
    pub is_docker: bool,
}

impl Host {
    pub fn boot(world: &Rc<RefCell<World>>, machine: Rc<RefCell<Machine>>) -> Host {
        let stored = machine.borrow().file.clone();
        let allocator = Allocator::new(&machine.borrow().local, &stored);
        Host {
            world: Rc::clone(world),
            machine,
            allocator,
            stored: Rc::new(stored.into()),
            retried: Rc::default(),
        }
    }

    fn world(&self) -> RefMut<'_, World> {
        self.world.borrow_mut()
    }

    pub fn seen(&self) -> Snapshot {
        self.allocator.anticipate(|| self.recorded())
    }

    pub fn apply(&self, command: impl Into<Command>) -> Result<(), Error> {
        let machine = &mut *self.machine.borrow_mut();
        let command = command.into();
        let applied = machine.lab.apply(command.clone());
        self.world().trace(|| format!("on node {}: {command:?} -> {applied:?}", machine.id.0));
        machine.local = Arc::new(machine.lab.state.clone());
        self.world().local_changes += 1;
        applied.map(drop).map_err(|refusal| error(refusal.kind(), refusal.to_string()))
    }

    /// Applies a command after a while, so that other requests can overtake it.
    async fn apply_soon(&self, command: impl Into<Command>) -> Result<(), Error> {
        let time = Duration::from_millis(self.world().below(200) as u64);
        self.sleep(time).await;
        self.apply(command)
    }

    async fn wait_for<T>(&self, mut check: impl FnMut() -> Option<T>) -> T {
        poll_fn(|_| check().map_or(Poll::Pending, Poll::Ready)).await
    }

    async fn ask_cluster<T>(&self, check: impl FnMut() -> Option<T>) -> Result<T, Error> {
        in_time(self, self.now() + CLUSTER_TIMEOUT, async { Ok(self.wait_for(check).await) }).await
    }

    pub async fn keep(self) {
        loop {
            let before = self.recorded();
            let pause = reconcile(&self).await;
            let has_changed = || {
                let now = self.recorded();
                (!Arc::ptr_eq(&now.local, &before.local) || !Arc::ptr_eq(&now.shared, &before.shared))
                    .then_some(())
            };
            tokio::select! {
                biased;
                () = self.wait_for(has_changed) => {}
                () = self.allocator.let_go() => {}
                () = self.sleep(pause) => {}
            }
            self.sleep(POLL_INTERVAL).await;
        }
    }

    pub async fn keep_retrying(self) {
        loop {
            self.sleep(Duration::from_secs(1)).await;
            let claims = self.retried.borrow().clone();
            for claim in claims {
                if retry(&self, &claim).await.is_ok() {
                    self.retried.borrow_mut().retain(|other| *other != claim);
                }
            }
        }
    }

    /// Starts a container, and returns its endpoint.
    pub async fn start(&self, spec: &Spec, before: Option<Addresses>) -> Result<EndpointId, Error> {
        if spec.is_docker {
            return self.start_with_docker(spec).await;
        }
        let Spec { id: container, name, wanted, .. } = spec.clone();
        let (attachment, is_fixed) = (wanted.clone(), wanted.names_address());
        let request = Reserve {
            endpoint: self.new_id(),
            container,
            container_name: name.clone(),
            attachment,
            is_fixed,
        };
        let (held, addresses) = obtain(
            self,
            request,
            before.filter(|before| before.satisfies(&wanted)),
            Requester::KnownContainer,
        )
        .await?;
        let endpoint = NewEndpoint { id: held.endpoint, lease: Some(addresses) };
        if self.recorded().local.container(&container).is_none() {
            let (kind, attachments) = (ContainerKind::Lab(LabSpec::default()), vec![(wanted, endpoint)]);
            self.apply_soon(Command::CreateContainer(CreateContainer {
                id: container,
                name,
                kind,
                attachments,
            }))
            .await?;
        }
        self.apply(Command::StartContainer {
            container,
            endpoints: vec![endpoint],
            start: Start::Asked,
            ports: Vec::new(),
        })?;
        Ok(held.endpoint)
    }

    /// Makes Docker's calls: one `RequestAddress` for each IP version, `CreateEndpoint` and `Join`.
    async fn start_with_docker(&self, spec: &Spec) -> Result<EndpointId, Error> {
        let (wanted, id) = (&spec.wanted, self.new_id());
        let network = self.recorded().shared.network(&wanted.network).unwrap().clone();
        let mac = wanted
            .mac
            .unwrap_or_else(|| vswitch_proto::id::MacAddr([2, 0xdd, id.0[0], id.0[1], id.0[2], id.0[3]]));
        let reserved = || {
            let local = self.recorded().local;
            local.reservations().find(|reserved| reserved.addresses.mac == mac).copied()
        };
        let name = self.machine.borrow().sends_names.then_some(&spec.name);
        let steps = async {
            let mut given = Vec::new();
            for (is_ipv6, wanted) in
                [(false, wanted.ipv4.map(IpAddr::V4)), (true, wanted.ipv6.map(IpAddr::V6))]
            {
                let request = docker::Request {
                    network: &network,
                    mac,
                    name,
                    is_ipv6,
                    wanted,
                    until: self.now() + CLUSTER_TIMEOUT,
                };
                let new = docker::request(self, self, request).await?;
                let address = new.addresses.ips().find(|ip| ip.is_ipv6() == is_ipv6).unwrap();
                self.apply(DockerChange::SetFixed {
                    network: network.id,
                    address,
                    is_fixed: wanted.is_some(),
                })?;
                given.push(address);
            }
            let reservation =
                reserved().filter(|own| own.addresses.ips().eq(given) && is_leased(&self.seen(), own));
            let reservation =
                reservation.ok_or_else(|| error(ErrorKind::Conflict, "the address is not reserved"))?;
            let (endpoint, orchestrator) = (ContainerId(id.0), Orchestrator::Docker { network: network.id });
            let kind = ContainerKind::Owned(Owner {
                orchestrator,
                workload: None,
                sandbox: None,
                interface: "vs0".into(),
            });
            let new = NewEndpoint { id: reservation.endpoint, lease: Some(reservation.addresses) };
            let attachments = vec![(wanted.with_addresses(reservation.addresses), new)];
            self.apply_soon(OwnedChange::Add(CreateContainer {
                id: endpoint,
                name: provisional(id),
                kind,
                attachments,
            }))
            .await?;
            self.apply_soon(OwnedChange::Join { endpoint, sandbox: id.to_string() }).await?;
            self.apply(OwnedChange::Describe {
                endpoint,
                workload: spec.id,
                name: spec.name.clone(),
                aliases: Vec::new(),
            })?;
            Ok(reservation.endpoint)
        };
        let started = steps.await;
        if let Some(reservation) = reserved().filter(|_| started.is_err()) {
            self.stop_with_docker(reservation.endpoint).await;
        }
        started
    }

    pub async fn stop(&self, spec: &Spec, endpoint: EndpointId) {
        if spec.is_docker {
            return self.stop_with_docker(endpoint).await;
        }
        self.apply(Command::ContainerExited { container: spec.id, exit_code: 0, error: String::new() })
            .unwrap();
    }

    pub async fn stop_with_docker(&self, id: EndpointId) {
        if let Some(endpoint) = self.recorded().local.endpoint(&id) {
            self.apply(OwnedChange::Remove { endpoint: endpoint.container }).unwrap();
        }
        _ = docker::release(self, self, id).await;
    }
}

fn provisional(id: EndpointId) -> Name {
    format!("docker-{}", id.short()).parse().unwrap()
}

impl Node for Host {
    fn allocator(&self) -> &Arc<Allocator> {
        &self.allocator
    }

    fn recorded(&self) -> Snapshot {
        let machine = self.machine.borrow();
        let shared = Arc::clone(&self.world().history[machine.applied]);
        Snapshot { local: Arc::clone(&machine.local), shared, node: Some(machine.id), ..Snapshot::default() }
    }

    /// A host takes a while to notice that it is cut off.
    fn has_leader(&self) -> bool {
        self.machine.borrow().cut_at.is_none_or(|at| self.now() < at + Duration::from_secs(1))
    }

    fn check_may_assign(&self, _: &NetworkId) -> Result<(), Error> {
        if self.world().is_behind_nat {
            return Err(error(ErrorKind::Conflict, "this node is behind NAT"));
        }
        Ok(())
    }

    fn new_id(&self) -> EndpointId {
        EndpointId(std::array::from_fn(|_| self.world().below(256) as u8))
    }

    fn now(&self) -> Duration {
        self.world().now
    }

    fn warn(&self, _: &str) {}

    fn refused(&self, claim: SharedChange, _: &str) {
        self.retried.borrow_mut().extend(matches!(claim, SharedChange::Reserve(_)).then_some(claim));
    }

    fn is_retrying(&self, claim: &SharedChange) -> bool {
        self.retried.borrow().contains(claim)
    }

    async fn sleep(&self, time: Duration) {
        let until = self.now() + time;
        self.wait_for(|| (self.now() >= until).then_some(())).await;
    }

    async fn propose(&self, change: SharedChange) -> Result<Result<SharedApplied, Rejected>, Error> {
        // The next daemon would borrow such an address, although another node may have it.
        if let SharedChange::Release { endpoints } = &change {
            let is_listed = endpoints.iter().any(|id| self.machine.borrow().file.contains(id));
            assert!(!is_listed, "a released address is still in the file");
        }

        let (outcome, from) = (Outcome::default(), self.machine.borrow().id);
        // Without a leader, the proposal waits in the host.
        self.ask_cluster(|| self.has_leader().then_some(())).await?;
        let is_delayed = self.machine.borrow().cut_at.is_some();
        self.world().proposals.push(Proposal { from, change, outcome: Rc::clone(&outcome), is_delayed });
        let (index, result) =
            self.ask_cluster(|| self.machine.borrow().cut_at.is_none().then(|| outcome.take())?).await?;
        let applied = &mut self.machine.borrow_mut().applied;
        *applied = index.max(*applied);
        Ok(result)
    }

    async fn catch_up(&self) -> Result<(), Error> {
        self.ask_cluster(|| self.machine.borrow().cut_at.is_none().then_some(())).await?;
        self.machine.borrow_mut().applied = self.world().history.len() - 1;
        Ok(())
    }

    async fn store(&self, released: Vec<EndpointId>) -> Result<(), Error> {
        if !released.is_empty() && self.world().skips_storing {
            return Ok(());
        }
        store(self, &mut self.stored.borrow_mut(), &released, |ids| {
            self.machine.borrow_mut().file.clone_from(ids);
            Ok(())
        })
    }

    async fn is_taken_on_lan(&self, _: &Attachment, _: Addresses) -> bool {
        false
    }

    async fn renumber(&self, old: Endpoint, addresses: Addresses) -> Result<(), Error> {
        if self.recorded().local.endpoint(&old.id).is_none_or(|now| now.interface != old.interface) {
            return Ok(());
        }
        self.world().renumbered += 1;
        self.apply(Command::Renumber { endpoint: old.id, addresses })
    }
}

impl Plugin for Host {
    async fn commit(&self, change: DockerChange) -> Result<(), Error> {
        self.apply_soon(change).await
    }

    async fn containers(&self) -> Option<BTreeSet<ContainerId>> {
        Some(self.world.borrow().containers.clone())
    }

    async fn reclaim(&self, reservation: EndpointId, endpoint: Option<ContainerId>) {
        endpoint.into_iter().for_each(|endpoint| _ = self.apply(OwnedChange::Remove { endpoint }));
        _ = self.apply(DockerChange::Unreserve { endpoint: reservation });
    }

    async fn prepare(&self, id: EndpointId, _: &mut Attachment) -> Result<Name, Error> {
        Ok(provisional(id))
    }
}
