//! Traffic of a cluster as a function of its size, with healthy hosts, links of one millisecond, and disks
//! without latency.
//!
//! The cluster has the maximum number of voters; all other nodes are learners, so the leader communicates
//! with every node.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, bail, ensure};
use vswitch_consensus::testing::Disk;
use vswitch_consensus::{Group, InitialLog, Sender, Settings, StateMachine, Store, Unreadable, initialise};
use vswitch_proto::command::{
    Attachment, PoolRequest, Reserve, Scope, SharedChange, SharedCommand, SharedEnvelope,
};
use vswitch_proto::id::{ContainerId, EndpointId, NetworkId, NodeId, RequestId};
use vswitch_proto::peer::{MemberChange, Message, VOTERS_MAX};
use vswitch_proto::stored;
use vswitch_state::Rejected;
use vswitch_state::shared::{Shared, SharedApplied};

use super::history::{add_node, create_network, id32};
use super::{MILLISECOND, SECOND, Time};

const LINK: Time = MILLISECOND;
const TICK: Time = 50 * MILLISECOND;
/// Number of changes that are measured individually.
const CHANGES: u64 = 50;
/// Number of concurrent proposals while the state is filled.
const BATCH: u32 = 200;
/// Number of hosts that join in one step, each with a copy of the snapshot in memory.
const JOINING: usize = 20;
/// Seconds for which the idle traffic is counted. An idle learner gets two heartbeats in that time.
const IDLE_S: u64 = 41;
const TIMEOUT: Time = 60 * SECOND;

/// Costs of a cluster of a given size.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Growth {
    pub hosts: usize,
    pub endpoints: usize,
    /// Messages and bytes on all links, including heartbeats, needed to replicate one change to every node.
    pub messages_per_change: u64,
    pub bytes_per_change: u64,
    /// Messages and bytes on all links for one second without changes.
    pub idle_messages_per_second: u64,
    pub idle_bytes_per_second: u64,
    /// Longest simulated time that a change took to reach the last host.
    pub slowest: Time,
    /// Size of a snapshot of the state.
    pub snapshot_bytes: usize,
}

thread_local! {
    /// The latest snapshot that was read, and its state.
    static READ: RefCell<(Vec<u8>, Shared)> = const { RefCell::new((Vec::new(), Shared::new())) };
}

/// State machine of a host. All hosts receive the same snapshot, which is decoded only once, so their states share all data that
/// later changes do not touch.
#[derive(Clone, Default)]
struct HostState(Shared);

impl StateMachine for HostState {
    type Command = SharedEnvelope;
    type Outcome = Result<SharedApplied, Rejected>;

    fn request(envelope: &SharedEnvelope) -> RequestId {
        envelope.request_id
    }

    fn apply(&mut self, envelope: &SharedEnvelope) -> Result<SharedApplied, Rejected> {
        self.0.apply(envelope)
    }

    fn outcome(&self, request: &RequestId) -> Option<Result<SharedApplied, Rejected>> {
        StateMachine::outcome(&self.0, request)
    }

    fn level(&self) -> u8 {
        self.0.level()
    }

    fn to_bytes(&self) -> Vec<u8> {
        self.0.to_bytes()
    }

    fn from_bytes(bytes: &[u8]) -> Result<HostState, Unreadable> {
        READ.with_borrow_mut(|(snapshot, state)| {
            if *snapshot != bytes {
                *state = StateMachine::from_bytes(bytes)?;
                *snapshot = bytes.into();
            }
            Ok(HostState(state.clone()))
        })
    }
}

enum GrowthEvent {
    Tick(NodeId),
    Deliver(Vec<u8>),
}

#[derive(Default)]
struct SimulatedCluster {
    groups: BTreeMap<NodeId, Group<HostState>>,
    now: Time,
    /// Pending events, ordered by time and then by the order in which they were scheduled.
    events: BTreeMap<(Time, u64), GrowthEvent>,
    planned: u64,
    messages: u64,
    bytes: u64,
    requests: u64,
    answered: BTreeSet<RequestId>,
}

const LEADER: NodeId = NodeId(1);

/// Builds a cluster of `hosts` with `endpoints_each` leases and measures it.
pub fn grow(hosts: usize, endpoints_each: usize) -> anyhow::Result<Growth> {
    let mut cluster = SimulatedCluster::default();
    cluster.found(hosts)?;
    // Fill the state before the other hosts join, because they would otherwise apply each change too.
    let network = cluster.fill(hosts, endpoints_each)?;
    cluster.join(hosts)?;
    let (messages, bytes) = (cluster.messages, cluster.bytes);
    cluster.run(IDLE_S * SECOND)?;
    let idle = (cluster.messages - messages, cluster.bytes - bytes);
    let (messages, bytes) = (cluster.messages, cluster.bytes);
    let mut slowest = 0;
    for n in 0..CHANGES {
        let started = cluster.now;
        let node = NodeId(1 + n % hosts as u64);
        cluster.propose(node, reserve(network, (hosts * endpoints_each) as u32 + 1 + n as u32))?;
        cluster.until_level()?;
        slowest = slowest.max(cluster.now - started);
    }
    let leader = &cluster.groups[&LEADER];
    Ok(Growth {
        hosts,
        endpoints: leader.machine().0.leases().count(),
        messages_per_change: (cluster.messages - messages) / CHANGES,
        bytes_per_change: (cluster.bytes - bytes) / CHANGES,
        idle_messages_per_second: idle.0 / IDLE_S,
        idle_bytes_per_second: idle.1 / IDLE_S,
        slowest,
        snapshot_bytes: leader.machine().to_bytes().len(),
    })
}

fn reserve(network: NetworkId, number: u32) -> SharedChange {
    SharedChange::Reserve(Reserve {
        endpoint: EndpointId(id32(number)),
        container: ContainerId(id32(number)),
        container_name: format!("container{number}").parse().expect("a name"),
        attachment: Attachment::to(network, Scope::Cluster),
        is_fixed: false,
    })
}

impl SimulatedCluster {
    fn start(&mut self, node: NodeId, birth: InitialLog) -> anyhow::Result<()> {
        let disk = Disk::default();
        initialise(disk.clone(), node, birth)?;
        let settings = Settings::new(node.0);
        let group = Group::open(Store::on(move || disk.clone()), settings)?;
        self.groups.insert(node, group);
        // Ticks are spread over the interval.
        self.plan(TICK * (node.0 % 50) / 50, GrowthEvent::Tick(node));
        Ok(())
    }

    /// Creates the leader and registers all hosts in its state.
    fn found(&mut self, hosts: usize) -> anyhow::Result<()> {
        self.start(LEADER, InitialLog::founder(&Shared::new()))?;
        self.groups.get_mut(&LEADER).context("just started")?.campaign();
        self.turn(LEADER);
        for number in 1..=hosts {
            self.propose(LEADER, add_node(number as u32))?;
        }
        self.propose(LEADER, SharedChange::RaiseLevel { level: stored::newest() })?;
        self.until_level()
    }

    /// Adds all other hosts as learners, and then promotes some of them.
    fn join(&mut self, hosts: usize) -> anyhow::Result<()> {
        let others: Vec<NodeId> = (2..=hosts as u64).map(NodeId).collect();
        if others.is_empty() {
            return Ok(());
        }
        for joining in others.chunks(JOINING) {
            for node in joining {
                self.start(*node, InitialLog::Joiner)?;
            }
            let learners: Vec<_> = joining.iter().copied().map(MemberChange::AddLearner).collect();
            self.change(&learners)?;
        }
        let voters = others.iter().take(VOTERS_MAX - 1);
        self.change(&voters.copied().map(MemberChange::AddVoter).collect::<Vec<_>>())
    }

    fn change(&mut self, changes: &[MemberChange]) -> anyhow::Result<()> {
        let deadline = self.now + TIMEOUT;
        loop {
            let leader = self.groups.get_mut(&LEADER).context("the leader is there")?;
            if leader.change_members(changes).is_ok() {
                break;
            }
            ensure!(self.now < deadline, "the membership cannot be changed");
            self.run(TICK)?;
        }
        self.turn(LEADER);
        while self.groups[&LEADER].members().is_joint() || self.groups[&LEADER].status().proposals > 0 {
            ensure!(self.now < deadline, "the membership does not settle");
            self.run(TICK)?;
        }
        self.until_level()
    }

    fn fill(&mut self, hosts: usize, endpoints_each: usize) -> anyhow::Result<NetworkId> {
        let network = NetworkId(id32(1));
        let subnet = "10.0.0.0/8".parse().context("a subnet")?;
        let pool = PoolRequest { subnet, gateway: None, ip_range: None, aux_addresses: BTreeMap::new() };
        self.propose(LEADER, create_network(1, "net", vec![pool]))?;
        let total = (hosts * endpoints_each) as u32;
        for number in 1..=total {
            let node = NodeId(1 + u64::from(number) % hosts as u64);
            self.propose(node, reserve(network, number))?;
            if number % BATCH == 0 {
                self.until_level()?;
            }
        }
        self.until_level()?;
        Ok(network)
    }

    /// Proposes a change on behalf of `from`. A rejection aborts the measurement.
    fn propose(&mut self, from: NodeId, change: SharedChange) -> anyhow::Result<()> {
        self.requests += 1;
        let request_id = RequestId(u128::from(self.requests).to_be_bytes());
        let leader = self.groups.get_mut(&LEADER).context("the leader is there")?;
        let command = SharedCommand { from, asked_at: leader.machine().0.requests(), change };
        let envelope = SharedEnvelope { request_id, at_ms: self.now / MILLISECOND, command };
        leader.propose(&envelope)?;
        Ok(())
    }

    fn plan(&mut self, after: Time, event: GrowthEvent) {
        self.planned += 1;
        self.events.insert((self.now + after, self.planned), event);
    }

    fn run(&mut self, time: Time) -> anyhow::Result<()> {
        let end = self.now + time;
        while self.events.keys().next().is_some_and(|(at, _)| *at <= end) {
            self.next()?;
        }
        self.now = end;
        Ok(())
    }

    fn next(&mut self) -> anyhow::Result<()> {
        let ((at, _), event) = self.events.pop_first().context("ticks go on for ever")?;
        self.now = at;
        match event {
            GrowthEvent::Tick(node) => {
                self.groups.get_mut(&node).context("no host goes away")?.tick();
                self.plan(TICK, GrowthEvent::Tick(node));
                self.turn(node);
            }
            GrowthEvent::Deliver(bytes) => {
                let message = Message::decode(&bytes)?;
                let to = message.to;
                // The leader is one of the first hosts, and a new host does not yet know that they are voters.
                let from = self.groups.get(&message.from).context("no host goes away")?;
                let has_key = from.members().all_voters().any(|voter| voter == message.from);
                let sender = Sender { node: message.from, has_key };
                self.groups.get_mut(&to).context("no host goes away")?.step(sender, message)?;
                self.turn(to);
            }
        }
        Ok(())
    }

    fn turn(&mut self, node: NodeId) {
        let Some(group) = self.groups.get_mut(&node) else { return };
        let mut sent = Vec::new();
        while group.has_ready() {
            let output = group.ready(|message| sent.push(message.encode()));
            let done = output.applied.into_iter().filter(|(_, outcome)| outcome.is_ok());
            self.answered.extend(done.map(|(request, _)| request));
        }
        for bytes in sent {
            self.messages += 1;
            self.bytes += bytes.len() as u64;
            self.plan(LINK, GrowthEvent::Deliver(bytes));
        }
    }

    /// Runs until all requests are answered and every node has applied them.
    fn until_level(&mut self) -> anyhow::Result<()> {
        self.turn(LEADER);
        let deadline = self.now + TIMEOUT;
        let is_level = |cluster: &SimulatedCluster| {
            let applied = cluster.groups[&LEADER].applied();
            cluster.answered.len() as u64 == cluster.requests
                && cluster.groups.values().all(|group| group.applied() == applied)
        };
        while !is_level(self) {
            if self.now > deadline {
                bail!("{} of {} changes were answered", self.answered.len(), self.requests);
            }
            self.next()?;
        }
        Ok(())
    }
}
