//! Runs the tasks of several [hosts](super::host) in simulated time, and checks the allocator's promises.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Waker};

use vswitch_proto::command::{Command, DockerChange, DockerNetwork, NetworkKind, Role, Scope};
use vswitch_proto::id::{ContainerId, NetworkId, NodeId};

use super::super::*;
use super::host::{Host, Machine, Spec, World};
use crate::claims::{claims, unrecorded};
use crate::shared::testing::{Fleet, info, into};
use crate::testing::{Lab, id32, pool};

type Task = Pin<Box<dyn Future<Output = ()>>>;

const TICK: Duration = Duration::from_millis(100);

/// A container's host and number.
pub type Key = (usize, u8);

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Status {
    /// With the reason why the last start failed, if it did.
    Stopped(Option<Error>),
    Changing,
    Running(EndpointId),
}

pub struct Container {
    pub spec: Spec,
    pub status: Status,
    pub before: Option<Addresses>,
    /// Whether it started with a quorum, so that it must keep its lease.
    is_granted: bool,
}

pub struct Simulation {
    pub world: Rc<RefCell<World>>,
    pub hosts: Vec<Host>,
    pub network: NetworkId,
    pub wire: NetworkId,
    pub containers: Rc<RefCell<BTreeMap<Key, Container>>>,
    tasks: Vec<(usize, Task)>,
    /// The number of changes at the last check.
    checked: usize,
}

impl Simulation {
    pub fn new(seed: u64, hosts: u8, level: u8, subnet: &str) -> Simulation {
        let mut fleet = Fleet::new(3);
        (4..=hosts).for_each(|number| _ = fleet.add(info(number), Role::Learner).unwrap());
        fleet.apply(NodeId(1), SharedChange::RaiseLevel { level }).unwrap();
        let pools = vec![pool(subnet), pool("fd09::/64")];
        let network = fleet.create("blue", |network| (network.pools, network.ipv6) = (pools, true)).unwrap();
        let wire = fleet.create("cable", |network| network.kind = NetworkKind::Wire).unwrap();
        let history = vec![Arc::new(fleet.shared.clone())];
        let world = Rc::new(RefCell::new(World { fleet, history, random: seed, ..World::default() }));
        let (containers, tasks) = Default::default();
        let mut simulation =
            Simulation { world, hosts: Vec::new(), network, wire, containers, tasks, checked: 0 };
        for id in (1..=hosts.into()).map(NodeId) {
            let (local, file) = Default::default();
            let machine = Machine {
                id,
                lab: Lab::new(),
                local,
                applied: 0,
                joined: 0,
                cut_at: None,
                file,
                sends_names: false,
            };
            let host = Host::boot(&simulation.world, Rc::new(machine.into()));
            let network = DockerNetwork { id: network, network, scope: Scope::Cluster, internal: false };
            host.apply(DockerChange::AddNetwork { network, local: None }).unwrap();
            simulation.hosts.push(host);
            simulation.restart_daemon(simulation.hosts.len() - 1, 0);
        }
        simulation
    }

    pub fn below(&self, bound: usize) -> usize {
        self.world.borrow_mut().below(bound)
    }

    pub fn shared(&self) -> Arc<crate::Shared> {
        Arc::clone(self.world.borrow().history.last().unwrap())
    }

    pub fn status(&self, key: Key) -> Option<Status> {
        self.containers.borrow().get(&key).map(|container| container.status.clone())
    }

    /// Returns the addresses of a container that has an interface.
    pub fn addresses(&self, key: Key) -> Option<Addresses> {
        let (Some(Status::Running(id)), seen) = (self.status(key), self.hosts[key.0].seen()) else {
            return None;
        };
        seen.view().granted(seen.local.endpoint(&id)?).map(crate::Interface::granted)
    }

    /// Replaces a stopped container with a new one.
    pub fn create(&self, key: Key, is_docker: bool, change: impl FnOnce(&mut Attachment)) {
        let mut wanted = into(self.network);
        change(&mut wanted);
        let (id, name) =
            (ContainerId(id32(self.below(1 << 30) as u64)), format!("c{}", key.1).parse().unwrap());
        let new = Container {
            spec: Spec { id, name, wanted, is_docker },
            status: Status::Stopped(None),
            before: None,
            is_granted: false,
        };
        self.world.borrow_mut().containers.insert(id);
        if let Some(old) = self.containers.borrow_mut().insert(key, new) {
            self.world.borrow_mut().containers.remove(&old.spec.id);
            _ = self.hosts[key.0].apply(Command::RemoveContainer { container: old.spec.id });
        }
    }

    /// Begins to start a stopped container, or to stop a running one.
    pub fn toggle(&mut self, key: Key) {
        let (host, containers) = (self.hosts[key.0].clone(), Rc::clone(&self.containers));
        let (spec, before, status) = {
            let mut containers = containers.borrow_mut();
            let container = containers.get_mut(&key).unwrap();
            container.is_granted = false;
            (
                container.spec.clone(),
                container.before,
                std::mem::replace(&mut container.status, Status::Changing),
            )
        };
        let task = async move {
            let status = match status {
                Status::Changing => return,
                Status::Stopped(_) => {
                    host.start(&spec, before).await.map_or_else(|e| Status::Stopped(Some(e)), Status::Running)
                }
                Status::Running(endpoint) => {
                    host.stop(&spec, endpoint).await;
                    Status::Stopped(None)
                }
            };
            containers.borrow_mut().entry(key).and_modify(|container| {
                if let Status::Running(id) = status {
                    container.is_granted =
                        !host.allocator().is_borrowed(&id) && host.recorded().shared.lease(&id).is_some();
                    container.before = host
                        .recorded()
                        .local
                        .endpoint(&id)
                        .and_then(|e| Some(e.interface.as_ref()?.granted()));
                }
                container.status = status;
            });
            settle_soon(&host).await;
        };
        self.tasks.push((key.0, Box::pin(task)));
    }

    /// Starts or stops containers at the same time, and waits for the result.
    pub fn toggle_all(&mut self, keys: &[Key]) {
        keys.iter().for_each(|key| self.toggle(*key));
        self.finish_changes();
    }

    fn finish_changes(&mut self) {
        let deadline = self.world.borrow().now + Duration::from_secs(120);
        while self.containers.borrow().values().any(|container| container.status == Status::Changing) {
            assert!(self.world.borrow().now < deadline, "a request hangs");
            self.run(1);
        }
    }

    /// Gives a host a Docker that sends the names of containers.
    pub fn upgrade_docker(&self, host: usize) {
        self.hosts[host].machine.borrow_mut().sends_names = true;
    }

    pub fn set_cut(&self, host: usize, is_cut: bool) {
        self.hosts[host].machine.borrow_mut().cut_at = is_cut.then(|| self.world.borrow().now);
    }

    /// Kills a daemon, whose copy of the cluster state loses up to `lost` changes, and starts the next. Containers keep running.
    pub fn restart_daemon(&mut self, index: usize, lost: usize) {
        self.world.borrow().trace(|| format!("the daemon of host {index} restarts"));
        self.tasks.retain(|(of, _)| *of != index);
        let machine = Rc::clone(&self.hosts[index].machine);
        let Machine { applied, joined, .. } = *machine.borrow();
        machine.borrow_mut().applied = applied.saturating_sub(lost).max(joined);
        let host = Host::boot(&self.world, machine);
        for (_, container) in self.containers.borrow_mut().range_mut((index, 0)..(index + 1, 0)) {
            if container.status == Status::Changing {
                let exited = Command::ContainerExited {
                    container: container.spec.id,
                    exit_code: 0,
                    error: String::new(),
                };
                _ = host.apply(exited);
                container.status = Status::Stopped(None);
            }
        }
        self.tasks.push((index, Box::pin(host.clone().keep())));
        self.tasks.push((index, Box::pin(host.clone().keep_retrying())));
        self.hosts[index] = host;
    }

    pub fn running_on(&self, host: usize) -> Vec<Key> {
        let containers = self.containers.borrow();
        let running = containers
            .iter()
            .filter(|(key, container)| key.0 == host && matches!(container.status, Status::Running(_)));
        running.map(|(key, _)| *key).collect()
    }

    /// Cuts a host's power, and boots it without a quorum. Its runtimes clean up the containers that they know to have run.
    pub fn cut_power(&mut self, host: usize) {
        self.hosts[host].machine.borrow_mut().cut_at = Some(Duration::ZERO);
        self.restart_daemon(host, 0);
        self.toggle_all(&self.running_on(host));
    }

    /// Removes a node, which joins again with its containers.
    pub fn rejoin(&mut self, index: usize) {
        let (mut world, mut machine) = (self.world.borrow_mut(), self.hosts[index].machine.borrow_mut());
        world.commit(NodeId(1), SharedChange::RemoveNode { node: machine.id }).1.unwrap();
        let number =
            world.fleet.shared.nodes().map(|node| node.id.0).chain([machine.id.0]).max().unwrap() + 1;
        let joined =
            world.commit(NodeId(1), SharedChange::AddNode { info: info(number as u8), role: Role::Learner });
        let (at, Ok(SharedApplied::NodeAdded { node })) = joined else { panic!("{joined:?}") };
        (machine.id, machine.applied, machine.joined) = (node, at, at);
        drop((world, machine));
        self.containers
            .borrow_mut()
            .range_mut((index, 0)..(index + 1, 0))
            .for_each(|(_, container)| container.is_granted = false);
        self.restart_daemon(index, 0);
    }

    pub fn run(&mut self, ticks: usize) {
        for _ in 0..ticks {
            let mut world = self.world.borrow_mut();
            world.now += TICK;
            for proposal in std::mem::take(&mut world.proposals) {
                match world.below(if proposal.is_delayed { 400 } else { 2 }) {
                    0 => proposal.outcome.set(Some(world.commit(proposal.from, proposal.change))),
                    _ => world.proposals.push(proposal),
                }
            }
            for mut machine in self.hosts.iter().map(|host| host.machine.borrow_mut()) {
                if machine.cut_at.is_none() && world.below(2) == 0 {
                    machine.applied = world.history.len() - 1;
                }
            }
            let first = world.below(self.tasks.len());
            drop(world);
            self.tasks.rotate_left(first);
            self.tasks.retain_mut(|(_, task)| {
                task.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending()
            });
            self.check();
        }
    }

    /// Connects all hosts, and runs until nothing changes anymore.
    pub fn calm_down(&mut self) {
        (0..self.hosts.len()).for_each(|host| self.set_cut(host, false));
        self.world.borrow_mut().proposals.iter_mut().for_each(|proposal| proposal.is_delayed = false);
        self.finish_changes();
        // The daemon removes what Docker has forgotten after a grace period.
        for (index, host) in self.hosts.clone().into_iter().enumerate() {
            let used: Vec<_> =
                self.running_on(index).into_iter().filter_map(|key| self.status(key)).collect();
            let mut orphans: Vec<_> =
                host.recorded().local.reservations().map(|reservation| reservation.endpoint).collect();
            orphans.retain(|id| !used.contains(&Status::Running(*id)));
            for id in orphans {
                let host = host.clone();
                self.tasks.push((index, Box::pin(async move { host.stop_with_docker(id).await })));
            }
        }
        let network = self.network;
        let content = |shared: &crate::Shared| {
            (shared.leases().cloned().collect::<Vec<_>>(), shared.spares_in(&network).to_vec())
        };
        let mut before = None;
        for _ in 0..30 {
            let now = content(&self.shared());
            if before.replace(now.clone()) == Some(now) {
                return;
            }
            self.run(50);
        }
        panic!("the cluster does not settle");
    }

    /// Checks that no granted lease was lost, and that no address would be on two interfaces if all nodes caught up now.
    fn check(&mut self) {
        let changes = self.world.borrow().history.len() + self.world.borrow().local_changes;
        if std::mem::replace(&mut self.checked, changes) == changes {
            return;
        }
        let (latest, mut attached) = (self.shared(), BTreeSet::new());
        for host in &self.hosts {
            let seen = host.recorded();
            let view = View { shared: &latest, ..seen.view() };
            let borrowed: Vec<_> =
                view.local.endpoints().filter_map(|endpoint| unrecorded(view, &endpoint.id)).collect();
            let shared = &view.shared.anticipate(view.me, &borrowed, |id| view.local.uses_lease(id));
            for ip in (View { shared, ..view })
                .interfaces_in(&self.network)
                .flat_map(|(_, interface)| interface.addresses())
            {
                assert!(attached.insert(ip), "two interfaces have {ip}");
            }
        }
        for (key, container) in self.containers.borrow().iter().filter(|(_, container)| container.is_granted)
        {
            let Status::Running(id) = &container.status else { continue };
            assert!(latest.lease(id).is_some(), "container {key:?} lost its lease");
        }
    }

    /// Returns the claims that the cluster still refuses.
    pub fn refused_claims(&self, host: usize) -> Vec<SharedChange> {
        claims(self.hosts[host].recorded().view(), &[].into())
    }
}
