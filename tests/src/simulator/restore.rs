//! Runs in which the whole data directory of one node goes back in time, in clusters of one to five voters and some learners.
//!
//! The backup is taken amid the usual faults. After the restore, some nodes may be cut off for a while, and each leader is asked for
//! addresses. Nodes check each other's start counts with the transport's code, and the Raft groups compare their logs.
//!
//! # Checks
//! - The only voter assigns no address if a learner with later changes is reachable from the start.
//! - In the end, no leader assigns addresses while an accepted member has applied entries that the leader lacks, and that member or the
//!   leader reports it. This includes runs in which a forgotten vote gives a term a second leader.
//! - Nobody reports lost changes if there are none, and the cluster then assigns addresses.

use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use vswitch_consensus::Group;
use vswitch_consensus::testing::{Incarnation, Incarnations};
use vswitch_proto::command::{NodeStart, SharedEnvelope};
use vswitch_proto::id::{NodeId, RequestId};

use super::history::ClientRequest;
use super::subject::Subject;
use super::world::{Event, World};
use super::{MILLISECOND, Report, SECOND, Time};

/// Time that a restore takes. No message is delayed for longer.
const DOWNTIME: Time = SECOND;
/// Time within which all connections are reestablished and all logs compared.
const SETTLING: Time = 8 * SECOND;
/// Name of the event that a restored voter helps to elect a second leader in a term.
pub const DOUBLE_VOTES: &str = "terms with two leaders";
const STEP: Time = 100 * MILLISECOND;

/// The start count in a node's data directory, and the runs of other nodes that it knows.
#[derive(Default)]
pub struct Starts {
    count: u64,
    current: Option<Incarnation>,
    peers: Incarnations,
    /// Whether this node has rejected a peer as an old copy.
    has_rejected: bool,
}

impl Starts {
    /// Begins a run of the node. `life` is unique to that run.
    pub fn begin(&mut self, life: u64, group: &Group<Subject>) {
        self.count += 1;
        let nonce = u128::from(life).to_be_bytes();
        self.current = Some(Incarnation { starts: self.count, nonce, log_at_start: group.log_position() });
    }
}

impl World {
    pub fn run_with_restore(&mut self) -> Result<Report, String> {
        let voters = *[1, 1, 1, 2, 3, 3, 4, 5].choose(&mut self.rng).expect("there are choices");
        self.admin.fixed_voters = Some(voters);
        self.admin.size = voters + self.rng.random_range(1..=2);
        self.bootstrap()?;
        self.wait_for_members(voters)?;
        let any = NodeId(self.rng.random_range(1..=self.admin.size as u64));
        let victim = self.leader().filter(|_| self.rng.random_bool(0.5)).unwrap_or(any);
        let is_voter = self.leader_members().is_some_and(|members| members.voters.contains(&victim));
        self.count(match (is_voter, voters) {
            (false, _) => "restored learners",
            (true, 1) => "restored only voters",
            (true, _) => "restored voters",
        });

        self.plan(0, Event::Chaos);
        self.pass_up_to(2 * SECOND)?;
        self.trace(|| format!("{} is backed up", victim.0));
        let (image, starts) = (self.hosts[&victim].disk.image(), self.hosts[&victim].starts.count);
        self.pass_up_to(2 * SECOND)?;
        self.restore(victim, image, starts)?;

        let others = || self.hosts.iter().filter(|(node, _)| **node != victim);
        // The next entry may be the empty one of a new term, which the restored node repeats.
        let last = self.running(victim)?.status().last + 1;
        let has_later = |group: &Group<Subject>| group.applied() > last;
        let later: Vec<NodeId> = others()
            .filter(|(_, host)| host.group.as_ref().is_some_and(has_later))
            .map(|(id, _)| *id)
            .collect();
        let absent = self.cut_off_some(victim);
        let must_refuse = is_voter && voters == 1 && later.iter().any(|node| !absent.contains(node));
        for _ in 0..SETTLING / STEP {
            // Few changes are made, because a snapshot would replace the state of an absent node.
            if self.rng.random_bool(0.2) && self.assigns_address() && must_refuse {
                return Err(format!(
                    "the restored voter assigns an address, but {later:?} have later changes"
                ));
            }
            self.until(self.now + STEP)?;
        }
        self.check_after_restore(victim, is_voter)?;
        Ok(self.report.clone())
    }

    fn wait_for_members(&mut self, voters: usize) -> Result<(), String> {
        let is_complete = |world: &World| {
            let members = world.leader_members().unwrap_or_default();
            members.voters.len() == voters && members.all().count() == world.admin.size
        };
        while !is_complete(self) || self.now < 2 * SECOND {
            if self.now > 60 * SECOND {
                return Err(format!("the hosts do not join: {}", self.describe()));
            }
            self.until(self.now + STEP)?;
        }
        Ok(())
    }

    fn pass_up_to(&mut self, longest: Time) -> Result<(), String> {
        let time = self.rng.random_range(0..longest);
        self.until(self.now + time)
    }

    /// Ends all faults, and restarts `victim` from its backup. No messages pass in the meantime, so lagging nodes stay behind.
    fn restore(&mut self, victim: NodeId, image: Vec<u8>, starts: u64) -> Result<(), String> {
        self.heal()?;
        self.cancel_pending_faults();
        self.routers.clear();
        let nodes: Vec<NodeId> = self.hosts.keys().copied().collect();
        for node in &nodes {
            self.restart(*node)?;
        }
        self.crash(victim);
        self.hosts.get_mut(&victim).expect("the victim is a host").gone = true;
        for _ in 0..DOWNTIME / MILLISECOND {
            // The end of an earlier partition may unblock some links.
            self.blocked.extend(nodes.iter().flat_map(|from| nodes.iter().map(move |to| (*from, *to))));
            self.until(self.now + MILLISECOND)?;
        }
        self.blocked.clear();
        self.trace(|| format!("{} is restored", victim.0));
        self.restored = Some(victim);
        let host = self.hosts.get_mut(&victim).expect("the victim is a host");
        host.disk.put_image(image);
        (host.starts, host.gone) = (Starts { count: starts, ..Starts::default() }, false);
        self.restart(victim)
    }

    /// Cuts off some of the other nodes for a while, and returns them.
    fn cut_off_some(&mut self, victim: NodeId) -> Vec<NodeId> {
        let nodes: Vec<NodeId> = self.hosts.keys().copied().collect();
        let mut absent = nodes.clone();
        absent.retain(|node| *node != victim && self.rng.random_bool(0.3));
        let pairs =
            absent.iter().flat_map(|from| nodes.iter().flat_map(move |to| [(*from, *to), (*to, *from)]));
        let links: Vec<_> = pairs.collect();
        self.blocked.extend(&links);
        let after = self.rng.random_range(0..3 * SECOND);
        self.plan(after, Event::Heal(links));
        absent
    }

    /// Asks the leader for an address, and returns whether it accepts the request.
    fn assigns_address(&mut self) -> bool {
        let Some(leader) = self.leader() else { return false };
        let (number, network) = (self.admin.next_number(), self.admin.networks.last().copied().unwrap_or(0));
        let request = ClientRequest::Reserve { endpoint: number, container: number, network, wanted: None };
        let (request_id, at_ms) = (RequestId(self.rng.random()), self.now / MILLISECOND);
        let is_accepted = self.group(leader).is_some_and(|group| {
            let command = request.command(leader.0, group.machine().shared.requests());
            command
                .is_some_and(|command| group.propose(&SharedEnvelope { request_id, at_ms, command }).is_ok())
        });
        self.touch(leader);
        is_accepted
    }

    fn check_after_restore(&mut self, victim: NodeId, is_voter: bool) -> Result<(), String> {
        let leader = self.leader();
        let (mut differing, mut reporting) = (Vec::new(), Vec::new());
        let mut lagging = 0;
        for (node, host) in &self.hosts {
            let group = self.running(*node)?;
            let status = group.status();
            if status.is_witness || !status.witnesses.is_empty() {
                reporting.push(*node);
            }
            let Some(leader) = leader.filter(|_| *node != victim) else { continue };
            let latest = self.running(leader)?.machine();
            // A learner that rejects a restored leader reports that and falls behind, even if nothing is lost.
            let is_only_behind =
                leader == victim && host.starts.has_rejected && latest.includes(group.machine());
            let differs = group.machine().chain != latest.chain;
            lagging += u64::from(differs && is_only_behind);
            if differs && !is_only_behind {
                let is_named = self.running(leader)?.status().witnesses.contains(node);
                differing.push((*node, is_named || status.is_witness || host.starts.has_rejected));
            }
        }
        self.count_many("learners left behind", lagging);
        let is_rejected = self.hosts.values().any(|host| host.starts.has_rejected);
        let assigns = self.assigns_address();
        let failure = match differing.first() {
            Some((node, _)) if assigns => {
                format!("the leader assigns addresses, but node {} has other entries", node.0)
            }
            Some(_) if differing.iter().all(|(_, knows)| !knows) => {
                "nobody reports the nodes with other entries".into()
            }
            _ if !is_voter && !reporting.is_empty() => {
                format!("{reporting:?} blame a voter for a restored learner")
            }
            None if !assigns && !is_rejected && (leader.is_some() || reporting.is_empty()) => {
                "the cluster assigns no addresses, although nothing is lost".into()
            }
            _ => {
                self.count_many("losses reported", (!reporting.is_empty()).into());
                self.count_many("old copies rejected", is_rejected.into());
                self.count_many("harmless restores", (reporting.is_empty() && !is_rejected).into());
                return Ok(());
            }
        };
        Err(format!("{failure}: {}", self.describe()))
    }

    /// Returns whether two nodes accept each other's current runs, which the transport checks on both ends of a connection.
    pub fn connects(&mut self, from: NodeId, to: NodeId) -> Result<bool, String> {
        Ok(self.admin.fixed_voters.is_none() || (self.accepts(to, from)? && self.accepts(from, to)?))
    }

    fn accepts(&mut self, node: NodeId, peer: NodeId) -> Result<bool, String> {
        let Some(run) = self.hosts.get(&peer).and_then(|host| host.starts.current) else { return Ok(true) };
        let Some(host) = self.hosts.get_mut(&node) else { return Ok(true) };
        let Some(group) = &host.group else { return Ok(true) };
        let acknowledged =
            group.status().peers.iter().find(|known| known.node == peer).and_then(|known| known.acknowledged);
        if host.starts.peers.judge(peer, &run, acknowledged).is_ok() {
            // A daemon learns the start from the cluster state too, and therefore keeps it across restarts.
            host.starts.peers.learn(peer, NodeStart { count: run.starts, nonce: run.nonce });
            return Ok(true);
        }
        host.starts.has_rejected = true;
        if self.restored != Some(peer) {
            return Err(format!("node {} takes node {} for an old copy", node.0, peer.0));
        }
        match self.group(peer) {
            Some(group) if group.members().voters.contains(&node) => group.set_muted(true),
            Some(group) => group.note_rejected_by_learner(node),
            None => {}
        }
        Ok(false)
    }
}
