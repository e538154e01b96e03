//! Hosts, the network between them, and the event queue.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use vswitch_consensus::testing::{Call, Crash, Disk, Full};
use vswitch_consensus::{
    Dropped, Failure, Group, InitialLog, InvalidMessage, Output, RaftRole, Sender, SenderRole, Settings,
    SnapshotPolicy, StateMachine as _, Store, initialise,
};
use vswitch_proto::id::{NodeId, RequestId};
use vswitch_proto::peer::{Body, Members, Message};

use super::admin::Admin;
use super::chaos::Weather;
use super::clients::Client;
use super::history::{ClientAnswer, History};
use super::promises::Promises;
use super::restore::{DOUBLE_VOTES, Starts};
use super::routers::Router;
use super::subject::{self, Subject, hash};
use super::{Bug, MILLISECOND, Report, SECOND, Setup, Time};

/// Maximum time from the repair of all faults to a consistent cluster.
const SETTLING: Time = 60 * SECOND;
const CLIENTS: usize = 5;
/// Low limits, so that snapshots are created and sent frequently.
const LIMITS: SnapshotPolicy = SnapshotPolicy { entries: 40, worth_percent: 0, bytes: 1 << 20, trailing: 12 };

pub type Outcome = <Subject as vswitch_consensus::StateMachine>::Outcome;

#[derive(Debug)]
pub enum Event {
    Tick(NodeId, u64),
    /// A turn of a host, with the value that the host's `life` counter had when the turn was scheduled.
    Turn(NodeId, u64),
    Deliver {
        from: NodeId,
        to: NodeId,
        bytes: Vec<u8>,
    },
    /// The transport of `from` notices that a message to `to` was lost.
    Undelivered {
        from: NodeId,
        to: NodeId,
    },
    Client(usize, u64),
    Admin,
    Chaos,
    Restart(NodeId),
    Resume(NodeId),
    Repair(NodeId),
    Heal(Vec<(NodeId, NodeId)>),
}

pub struct SimulatedHost {
    pub disk: Disk,
    /// The host's Raft group, or `None` while the host is down.
    pub group: Option<Group<Subject>>,
    pub tick: Time,
    /// Number of crashes so far. Events that were scheduled before the last crash are ignored.
    pub life: u64,
    pub stopped: bool,
    /// Whether this node is permanently down.
    pub gone: bool,
    /// Number of messages until the host crashes.
    pub messages_left: Option<u32>,
    /// Disk content at the last crash, for the bug that restores it.
    image: Option<Vec<u8>>,
    pub starts: Starts,
    inbox: VecDeque<(NodeId, Vec<u8>)>,
    turn_planned: bool,
    tick_planned: bool,
}

pub struct World {
    pub setup: Setup,
    pub rng: StdRng,
    pub now: Time,
    /// Pending events, ordered by time and then by the order in which they were scheduled.
    events: BTreeMap<(Time, u64), Event>,
    planned: u64,
    pub hosts: BTreeMap<NodeId, SimulatedHost>,
    pub blocked: BTreeSet<(NodeId, NodeId)>,
    /// Routers of the nodes behind NAT.
    pub routers: BTreeMap<NodeId, Router>,
    /// Number of messages that were sent to each node, by sender.
    pub messages_to: BTreeMap<NodeId, BTreeMap<NodeId, u64>>,
    /// Nodes that hold the key of the certificate authority.
    keys: BTreeSet<NodeId>,
    pub weather: Weather,
    pub clients: Vec<Client>,
    pub admin: Admin,
    pub history: History,
    /// Operations whose clients gave up.
    pub given_up: Vec<(usize, RequestId)>,
    pub report: Report,
    /// Leader of each term.
    leaders: BTreeMap<u64, NodeId>,
    /// Hash over all applied entries, by index.
    chains: BTreeMap<u64, u64>,
    promises: Promises,
    pub healing: bool,
    /// The node whose data directory was restored from a backup. Raft's guarantees do not hold from then on.
    pub restored: Option<NodeId>,
}

impl World {
    pub fn new(setup: Setup) -> World {
        let mut world = World {
            setup,
            rng: StdRng::seed_from_u64(setup.seed),
            now: 0,
            events: BTreeMap::new(),
            planned: 0,
            hosts: BTreeMap::new(),
            blocked: BTreeSet::new(),
            routers: BTreeMap::new(),
            messages_to: BTreeMap::new(),
            keys: BTreeSet::from([NodeId(1)]),
            weather: Weather::calm(),
            clients: (0..=CLIENTS).map(|_| Client::default()).collect(),
            admin: Admin::default(),
            history: History::default(),
            given_up: Vec::new(),
            report: Report::default(),
            leaders: BTreeMap::new(),
            chains: BTreeMap::new(),
            promises: Promises::default(),
            healing: false,
            restored: None,
        };
        subject::begin_run(setup.bug == Some(Bug::SkipsAnEntry));
        world.admin.size = world.rng.random_range(3..=7);
        world
    }

    /// Bootstraps the cluster on host 1, and starts the administrator and the clients.
    pub fn bootstrap(&mut self) -> Result<(), String> {
        self.plan_levels();
        self.build(NodeId(1), InitialLog::founder(&Subject::default()))?;
        self.plan(0, Event::Admin);
        for client in 1..=CLIENTS {
            self.plan(2 * SECOND, Event::Client(client, 0));
        }
        Ok(())
    }

    /// Lets the hosts join, injects faults, and repairs them.
    pub fn run(&mut self) -> Result<Report, String> {
        self.bootstrap()?;
        self.plan(3 * SECOND, Event::Chaos);
        self.until(3 * SECOND + self.setup.duration)?;
        self.heal()?;
        let deadline = self.now + SETTLING;
        while !self.has_settled() {
            if self.now > deadline {
                return Err(format!("does not settle: {}", self.describe()));
            }
            self.until(self.now + 100 * MILLISECOND)?;
        }
        self.compare_digests()?;
        self.read_at_last(deadline)?;
        self.settle_given_up();
        self.history.check()?;
        self.count_many("operations", self.history.operations.len() as u64);
        self.count_many("refusals", self.history.refusals());
        if self.setup.bug.is_none() {
            self.check_idle_learners()?;
        }
        Ok(self.report.clone())
    }

    fn compare_digests(&self) -> Result<(), String> {
        let leader = self.leader().and_then(|leader| self.hosts[&leader].group.as_ref());
        let Some(leader) = leader else { return Err("the leader is gone".into()) };
        let digest = leader.machine().shared.digest();
        let hosts = leader.members().all().filter_map(|id| self.hosts.get(&id));
        let differs = |group: &Group<Subject>| group.machine().shared.digest() != digest;
        match hosts.filter_map(|host| host.group.as_ref()).find(|group| differs(group)) {
            Some(group) => Err(format!("node {} has another state than the leader", group.node().0)),
            None => Ok(()),
        }
    }

    /// Determines the results of abandoned operations from the final state.
    fn settle_given_up(&mut self) {
        let leader = self.leader().and_then(|leader| self.hosts[&leader].group.as_ref());
        let Some(machine) = leader.map(|group| group.machine().clone()) else { return };
        for (operation, request) in std::mem::take(&mut self.given_up) {
            self.history.settle(operation, machine.outcome(&request).map(ClientAnswer::from));
        }
    }

    /// Performs a final read, which must include every acknowledged write.
    fn read_at_last(&mut self, deadline: Time) -> Result<(), String> {
        self.ask(0, super::history::ClientRequest::Read);
        while !self.clients[0].is_idle() {
            if self.now > deadline {
                return Err(format!("the last read is not answered: {}", self.describe()));
            }
            self.until(self.now + 10 * MILLISECOND)?;
        }
        Ok(())
    }

    pub fn plan(&mut self, after: Time, event: Event) {
        self.planned += 1;
        self.events.insert((self.now + after, self.planned), event);
    }

    pub fn until(&mut self, end: Time) -> Result<(), String> {
        while let Some(next) = self.events.first_entry().filter(|next| next.key().0 <= end) {
            let event;
            ((self.now, _), event) = next.remove_entry();
            self.handle(event)?;
        }
        self.now = end;
        Ok(())
    }

    pub fn count(&mut self, what: &'static str) {
        self.count_many(what, 1);
    }

    pub fn count_many(&mut self, what: &'static str, times: u64) {
        if times > 0 {
            *self.report.counts.entry(what).or_default() += times;
        }
    }

    pub fn trace(&mut self, what: impl FnOnce() -> String) {
        let line = what();
        self.report.trace = hash(self.report.trace, format!("{} {line}", self.now).as_bytes());
        if self.setup.verbose {
            eprintln!("{:>9} {line}", self.now);
        }
    }

    fn handle(&mut self, event: Event) -> Result<(), String> {
        match event {
            Event::Tick(node, life) => self.tick(node, life),
            Event::Turn(node, life) => return self.turn(node, life),
            Event::Deliver { from, to, bytes } => return self.deliver(from, to, bytes),
            Event::Undelivered { from, to } => {
                if let Some(group) = self.group(from) {
                    group.report_unreachable(to);
                    self.touch(from);
                }
            }
            Event::Client(client, attempt) => return self.client(client, attempt),
            Event::Admin => return self.admin(),
            Event::Chaos => self.chaos(),
            Event::Restart(node) => return self.restart(node),
            Event::Resume(node) => return self.resume(node),
            Event::Repair(node) => {
                if let Some(host) = self.hosts.get(&node) {
                    host.disk.fill(Full::No);
                }
            }
            Event::Heal(links) => {
                for link in links {
                    self.blocked.remove(&link);
                }
            }
        }
        Ok(())
    }

    /// Creates a new host with an empty disk.
    pub fn build(&mut self, node: NodeId, birth: InitialLog) -> Result<(), String> {
        let disk = Disk::default();
        initialise(disk.clone(), node, birth).map_err(|error| error.to_string())?;
        if self.setup.bug == Some(Bug::LyingDisks) {
            disk.lie();
        }
        let tick = self.rng.random_range(8..13) * MILLISECOND;
        let life = self.hosts.get(&node).map_or(0, |host| host.life + 1);
        let host = SimulatedHost {
            disk,
            group: None,
            tick,
            life,
            stopped: false,
            gone: false,
            messages_left: None,
            image: None,
            starts: Starts::default(),
            inbox: VecDeque::new(),
            turn_planned: false,
            tick_planned: false,
        };
        if self.hosts.insert(node, host).is_some() {
            self.promises.forget(node);
        }
        self.restart(node)
    }

    pub fn restart(&mut self, node: NodeId) -> Result<(), String> {
        let seed = self.rng.random();
        let Some(host) = self.hosts.get_mut(&node) else { return Ok(()) };
        if host.group.is_some() || host.gone {
            return Ok(());
        }
        let disk = host.disk.clone();
        let settings = Settings { snapshot_policy: LIMITS, ..Settings::new(seed) };
        let was_faulty = disk.is_faulty();
        match Group::open(Store::on(move || disk.clone()), settings) {
            Ok(group) => {
                host.starts.begin(host.life, &group);
                host.group = Some(group);
                (host.stopped, host.turn_planned, host.tick_planned) = (false, false, true);
                let (life, tick) = (host.life, host.tick);
                self.trace(|| format!("{} is up", node.0));
                self.plan(tick, Event::Tick(node, life));
                self.check(node)?;
                self.check_promises(node)?;
                self.touch(node);
            }
            Err(_) if was_faulty => {
                if host.disk.is_frozen() {
                    host.disk.restart(Crash::PowerCut, &mut self.rng);
                }
                self.plan(50 * MILLISECOND, Event::Restart(node));
            }
            Err(error) => return Err(format!("node {} does not open: {error}", node.0)),
        }
        Ok(())
    }

    pub fn crash(&mut self, node: NodeId) {
        let how = if self.rng.random_bool(0.5) { Crash::Kill } else { Crash::PowerCut };
        self.crash_by(node, how);
    }

    /// Cuts the power of all hosts at once.
    pub fn black_out(&mut self) {
        self.count("blackouts");
        let up = self.hosts.iter().filter(|(_, host)| host.group.is_some()).map(|(node, _)| *node);
        for node in up.collect::<Vec<_>>() {
            self.crash_by(node, Crash::PowerCut);
        }
    }

    fn crash_by(&mut self, node: NodeId, how: Crash) {
        let down = self.rng.random_range(10..1500) * MILLISECOND;
        self.trace(|| format!("{} goes down: {how:?}", node.0));
        let Some(host) = self.hosts.get_mut(&node) else { return };
        host.disk.freeze();
        host.group = None;
        host.life += 1;
        host.messages_left = None;
        host.inbox.clear();
        let middle = host.disk.frozen_at();
        let losses = host.disk.restart(how, &mut self.rng);
        if self.setup.bug == Some(Bug::OldDisks) {
            let image = host.disk.image();
            if let Some(old) = host.image.replace(image) {
                host.disk.put_image(old);
            }
        }
        self.count("crashes");
        match middle {
            Some(Call::Write) => self.count("crashes at a write"),
            Some(Call::Resize) => self.count("crashes at a resize"),
            Some(Call::Sync) => self.count("crashes at a sync"),
            None => {}
        }
        self.count_many("writes lost", losses.lost);
        self.count_many("writes torn", losses.torn);
        self.plan(down, Event::Restart(node));
    }

    fn tick(&mut self, node: NodeId, life: u64) {
        let jitter = self.rng.random_range(90..110);
        let Some(host) = self.hosts.get_mut(&node).filter(|host| host.life == life) else { return };
        let Some(group) = host.group.as_mut() else { return };
        host.tick_planned = !host.stopped;
        if host.stopped {
            return;
        }
        group.tick();
        // The host has failed while it looked for space on its disk.
        if host.disk.is_frozen() && !group.has_ready() {
            return self.crash(node);
        }
        let next = host.tick * jitter / 100;
        self.plan(next, Event::Tick(node, life));
        self.touch(node);
    }

    pub fn jump(&mut self, node: NodeId, ticks: u32) {
        self.count("jumps of a clock");
        let Some(host) = self.hosts.get_mut(&node).filter(|host| !host.stopped) else { return };
        if let Some(group) = host.group.as_mut() {
            (0..ticks).for_each(|_| group.tick());
            self.touch(node);
        }
    }

    fn resume(&mut self, node: NodeId) -> Result<(), String> {
        let Some(host) = self.hosts.get_mut(&node).filter(|host| host.stopped) else { return Ok(()) };
        host.stopped = false;
        let (life, inbox) = (host.life, std::mem::take(&mut host.inbox));
        if host.group.is_some() && !std::mem::replace(&mut host.tick_planned, true) {
            self.plan(0, Event::Tick(node, life));
        }
        inbox.into_iter().try_for_each(|(from, bytes)| self.deliver(from, node, bytes))
    }

    /// Schedules a turn if the host has work to do, after a delay that simulates disk latency.
    pub fn touch(&mut self, node: NodeId) {
        let slow = self.rng.random_bool(0.1);
        let delay = self.rng.random_range(if slow { 1000..5000 } else { 20..400 });
        let Some(host) = self.hosts.get_mut(&node) else { return };
        let is_due = host.group.as_ref().is_some_and(Group::has_ready);
        if is_due && !host.turn_planned && !host.stopped {
            host.turn_planned = true;
            let life = host.life;
            self.plan(delay, Event::Turn(node, life));
        }
    }

    fn deliver(&mut self, from: NodeId, to: NodeId, bytes: Vec<u8>) -> Result<(), String> {
        if self.blocked.contains(&(from, to)) || !self.connects(from, to)? {
            return Ok(());
        }
        let Some(host) = self.hosts.get_mut(&to) else { return Ok(()) };
        if host.stopped {
            host.inbox.push_back((from, bytes));
            return Ok(());
        }
        let Some(group) = host.group.as_mut() else { return Ok(()) };
        let message = Message::decode(&bytes).map_err(|error| format!("{} to {}: {error}", from.0, to.0))?;
        let sender = Sender { node: from, has_key: self.keys.contains(&from) };
        match group.step(sender, message) {
            // A request to start an election may arrive late, after another node has become leader.
            Ok(()) | Err(Dropped::Down | Dropped::InvalidMessage(InvalidMessage::NotTheLeader)) => {}
            // The sender was removed, or an election attempt raised its term above the cluster's.
            Err(Dropped::NotAllowed { role: SenderRole::NonMember, .. } | Dropped::Ahead { .. }) => {}
            Err(Dropped::FormerLeader) => {}
            Err(_) if self.restored.is_some() => {}
            Err(dropped) => return Err(format!("{} refuses what {} sent: {dropped}", to.0, from.0)),
        }
        self.touch(to);
        Ok(())
    }

    fn send(&mut self, message: Message) -> Result<(), String> {
        if self.restored.is_none() {
            self.promises.note(&message)?;
        }
        let (from, to) = (message.from, message.to);
        if matches!(message.body, Body::Snapshot(_)) {
            self.count("snapshots sent");
        }
        let bytes = message.encode();
        self.count("messages");
        *self.messages_to.entry(to).or_default().entry(from).or_default() += 1;
        if !self.passes_routers(from, to) || self.rng.random_bool(self.weather.loss) {
            return Ok(());
        }
        let copies = if self.rng.random_bool(self.weather.doubling) { 2 } else { 1 };
        for _ in 0..copies {
            let delay = self.weather.delay(&mut self.rng);
            self.plan(delay, Event::Deliver { from, to, bytes: bytes.clone() });
        }
        Ok(())
    }

    fn turn(&mut self, node: NodeId, life: u64) -> Result<(), String> {
        let Some(host) = self.hosts.get_mut(&node).filter(|host| host.life == life) else { return Ok(()) };
        host.turn_planned = false;
        let Some(group) = host.group.as_mut().filter(|_| !host.stopped) else { return Ok(()) };
        let (disk, mut left) = (host.disk.clone(), host.messages_left);
        let (mut sent, mut silenced) = (Vec::new(), false);
        let output = group.ready(|message| {
            if left == Some(0) {
                silenced |= !disk.is_frozen();
                disk.freeze();
            }
            left = left.map(|left| left.saturating_sub(1));
            if !disk.is_frozen() {
                sent.push(message);
            }
        });
        host.messages_left = left;
        let is_down = disk.is_frozen();
        sent.into_iter().try_for_each(|message| self.send(message))?;
        if silenced {
            self.count("crashes at a message");
        }
        if is_down {
            self.crash(node);
            return Ok(());
        }
        self.finish_turn(node, output)
    }

    fn finish_turn(&mut self, node: NodeId, output: Output<Outcome>) -> Result<(), String> {
        if let Some(failure) = &output.failure {
            self.trace(|| format!("{} falls silent: {failure}", node.0));
            self.count("failures of disks");
            if !matches!(failure, Failure::Write(_) | Failure::Open(_)) {
                return Err(format!("node {}: {failure}", node.0));
            }
        }
        // Voters receive the key. One that crashed during its promotion learns of it from its log, without a reported change.
        let group = self.hosts[&node].group.as_ref();
        if group.is_some_and(|group| group.members().all_voters().any(|voter| voter == node)) {
            self.keys.insert(node);
        }
        if output.members_changed {
            self.count("changes of the membership");
            let members = self.hosts[&node].group.as_ref().map(|group| group.members().clone());
            if members.as_ref().is_some_and(Members::is_joint) {
                self.count("joint memberships");
            }
            self.trace(|| format!("{} sees members {members:?}", node.0));
        }
        self.check(node)?;
        for (request, outcome) in output.applied {
            self.answered(node, request, outcome);
        }
        for request in output.lost {
            self.lost(node, request);
        }
        for (token, outcome) in output.reads {
            self.read_done(node, token, outcome.is_ok())?;
        }
        self.touch(node);
        Ok(())
    }

    /// Checks the invariants that hold unless a node was restored.
    fn check(&mut self, node: NodeId) -> Result<(), String> {
        let Some(group) = self.hosts.get(&node).and_then(|host| host.group.as_ref()) else { return Ok(()) };
        let (index, chain) = (group.applied(), group.machine().chain);
        let term = (group.role() == RaftRole::Leader).then(|| group.status().term);
        if let Some(term) = term {
            let elections = self.leaders.len();
            let leader = *self.leaders.entry(term).or_insert(node);
            self.count_many("elections", (self.leaders.len() - elections) as u64);
            if leader != node && self.restored.is_some() {
                self.count(DOUBLE_VOTES);
            } else if leader != node {
                return Err(format!("nodes {} and {} both lead term {term}", leader.0, node.0));
            }
        }
        let first = *self.chains.entry(index).or_insert(chain);
        if first != chain && self.restored.is_none() {
            return Err(format!("node {} applied something else up to entry {index}", node.0));
        }
        Ok(())
    }

    /// Checks the persistent state of a restarted node.
    fn check_promises(&self, node: NodeId) -> Result<(), String> {
        let Some(group) = self.hosts.get(&node).and_then(|host| host.group.as_ref()) else { return Ok(()) };
        let status = group.status();
        if self.restored.is_some() { Ok(()) } else { self.promises.is_kept(node, status.term, status.last) }
    }

    /// Returns the leader with the highest term. Other nodes may not have noticed yet that they lost leadership.
    pub fn leader(&self) -> Option<NodeId> {
        let groups = self.hosts.iter().filter_map(|(node, host)| Some((*node, host.group.as_ref()?)));
        let leaders = groups.filter(|(_, group)| group.role() == RaftRole::Leader);
        leaders.max_by_key(|(_, group)| group.status().term).map(|(node, _)| node)
    }

    pub fn group(&mut self, node: NodeId) -> Option<&mut Group<Subject>> {
        self.hosts.get_mut(&node).filter(|host| !host.stopped)?.group.as_mut()
    }

    pub fn heal(&mut self) -> Result<(), String> {
        self.trace(|| "everything is healed".into());
        self.healing = true;
        self.weather = Weather::calm();
        self.blocked.clear();
        let nodes: Vec<NodeId> = self.hosts.keys().copied().collect();
        for node in nodes {
            self.hosts[&node].disk.fill(Full::No);
            self.resume(node)?;
        }
        Ok(())
    }

    fn has_settled(&self) -> bool {
        let Some(leader) = self.leader().and_then(|leader| self.hosts[&leader].group.as_ref()) else {
            return false;
        };
        let status = leader.status();
        let is_level = status.members.all().all(|id| {
            let host = self.hosts.get(&id);
            let group = host.and_then(|host| host.group.as_ref());
            let is_gone = host.is_none_or(|host| host.gone);
            is_gone || group.is_some_and(|group| group.applied() == status.committed)
        });
        is_level && !status.members.is_joint() && self.clients.iter().all(Client::is_idle)
    }

    pub fn describe(&self) -> String {
        let hosts = self.hosts.iter().map(|(node, host)| {
            let status = host.group.as_ref().map(|group| {
                let s = group.status();
                format!(
                    "{:?} term {} leader {:?} applied {} of {}..{} committed {} members {:?}",
                    s.role, s.term, s.leader, s.applied, s.first, s.last, s.committed, s.members
                )
            });
            format!("\n  {} gone {} stopped {}: {status:?}", node.0, host.gone, host.stopped)
        });
        let clients = self.clients.iter().filter(|client| !client.is_idle()).map(|c| format!("\n  {c:?}"));
        hosts.chain(clients).collect()
    }
}
