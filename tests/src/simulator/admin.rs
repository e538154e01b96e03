//! The administrator, who adds, promotes, demotes, replaces and removes nodes during a run, and raises the protocol level.

use std::collections::VecDeque;

use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use vswitch_consensus::{InitialLog, RaftRole};
use vswitch_proto::id::NodeId;
use vswitch_proto::peer::{MemberChange, Members};
use vswitch_proto::stored::NEWEST;

use super::history::{ClientAnswer, ClientRequest, Refusal};
use super::world::{Event, World};
use super::{Bug, MILLISECOND, SECOND, Time};

const VOTERS_MIN: usize = 3;
const HOSTS_MAX: usize = 8;
/// Maximum number of attempts at a membership change before it is abandoned.
const TIMEOUT: u32 = 60;
/// Protocol levels at which a run may begin, other than the newest.
const OLD_LEVELS: [u8; 4] = [6, 12, 14, 16];

#[derive(Debug, Default)]
pub struct Admin {
    /// Initial number of hosts.
    pub size: usize,
    /// Number of voters, if the membership must not change once all initial hosts have joined.
    pub fixed_voters: Option<usize>,
    /// All nodes that were ever added. Removed ones are included, to test that their requests are refused.
    pub nodes: Vec<u64>,
    /// Networks known to clients.
    pub networks: Vec<u32>,
    /// The protocol levels that the cluster has yet to reach, each with the earliest time for it.
    pub raises: VecDeque<(Time, u8)>,
    task: Option<Task>,
    /// A member whose disk was lost.
    wiped: Option<NodeId>,
    /// Whether an abandoned change may still take effect.
    in_doubt: bool,
    numbers: u32,
    tokens: u64,
}

#[derive(Debug, Clone)]
enum Task {
    /// Waiting for the ID of a new node.
    Adding,
    /// Waiting for the response to another request.
    Asking,
    Changing {
        changes: Vec<MemberChange>,
        then: Option<ClientRequest>,
        looks: u32,
        taken: bool,
    },
}

impl Admin {
    pub fn next_number(&mut self) -> u32 {
        self.numbers += 1;
        self.numbers
    }

    pub fn next_token(&mut self) -> u64 {
        self.tokens += 1;
        self.tokens
    }
}

/// Whether all of `changes` are in effect.
fn is_done(members: &Members, changes: &[MemberChange]) -> bool {
    !members.is_joint()
        && changes.iter().all(|change| match change {
            MemberChange::AddLearner(id) | MemberChange::Demote(id) => members.learners.contains(id),
            MemberChange::AddVoter(id) => members.voters.contains(id),
            MemberChange::Remove(id) => members.all().all(|member| member != *id),
        })
}

impl World {
    /// Lets half of the runs begin at an old level. They reach the newest one amid the faults, so that nodes replay entries of both
    /// levels, from different snapshots.
    pub fn plan_levels(&mut self) {
        let mut upgrade_at = 0;
        if self.rng.random_bool(0.5) {
            let level = *OLD_LEVELS.choose(&mut self.rng).expect("there are levels");
            self.admin.raises.push_back((0, level));
            upgrade_at = 3 * SECOND + self.rng.random_range(0..self.setup.duration);
        }
        self.admin.raises.push_back((upgrade_at, NEWEST));
    }

    /// Requests the next protocol level if it is due. Returns whether it did.
    fn raise_level(&mut self) -> bool {
        if self.admin.nodes.is_empty() {
            return false;
        }
        let Some((at, level)) = self.admin.raises.pop_front_if(|(at, _)| *at <= self.now) else {
            return false;
        };

        if at > 0 {
            self.count("upgrades");
        }
        self.command(ClientRequest::RaiseLevel { level });
        true
    }

    pub fn admin(&mut self) -> Result<(), String> {
        let next = self.rng.random_range(20..60) * MILLISECOND;
        self.plan(next, Event::Admin);
        match self.admin.task.clone() {
            None if self.healing => {}
            None => self.choose()?,
            Some(Task::Adding) => {
                if let Some(answer) = self.clients[0].last.take() {
                    self.admin.task = None;
                    if let ClientAnswer::NodeAdded(node) = answer {
                        self.added(NodeId(node))?;
                    }
                }
            }
            Some(Task::Asking) => {
                if let Some(answer) = self.clients[0].last.take() {
                    if let ClientAnswer::Refused(Refusal::Unexpected(why)) = answer {
                        return Err(why);
                    }
                    self.admin.task = None;
                }
            }
            Some(Task::Changing { changes, then, looks, taken }) => self.pursue(changes, then, looks, taken),
        }
        Ok(())
    }

    fn added(&mut self, node: NodeId) -> Result<(), String> {
        self.admin.nodes.push(node.0);
        if !self.hosts.contains_key(&node) {
            self.build(node, InitialLog::Joiner)?;
            let may_stay_learner =
                self.admin.fixed_voters.is_none_or(|voters| self.admin.nodes.len() > voters);
            if self.admin.nodes.len() >= self.admin.size && may_stay_learner && self.rng.random_bool(0.4) {
                self.put_behind_router(node);
            }
            self.change(vec![MemberChange::AddLearner(node)], None);
        }
        Ok(())
    }

    fn change(&mut self, changes: Vec<MemberChange>, then: Option<ClientRequest>) {
        self.trace(|| format!("wanted: {changes:?}"));
        self.admin.task = Some(Task::Changing { changes, then, looks: 0, taken: false });
    }

    fn command(&mut self, request: ClientRequest) {
        self.admin.task = Some(Task::Asking);
        self.ask(0, request);
    }

    /// Proposes a membership change repeatedly, until it takes effect or is abandoned.
    fn pursue(&mut self, changes: Vec<MemberChange>, then: Option<ClientRequest>, looks: u32, taken: bool) {
        let mut taken = taken;
        let members = self.leader_members();
        if members.as_ref().is_some_and(|members| is_done(members, &changes)) {
            self.admin.task = None;
            self.admin.in_doubt &= !taken;
            for change in &changes {
                if let MemberChange::Remove(id) = change {
                    self.removed(*id);
                }
            }
            if let Some(request) = then {
                self.command(request);
            }
            return;
        }
        if looks >= TIMEOUT || self.healing {
            self.admin.task = None;
            self.admin.in_doubt |= taken;
            return;
        }
        if let Some(leader) = self.leader()
            && let Some(group) = self.group(leader)
        {
            // This often fails, because another change is in progress, there is no quorum, or the node is no longer the leader.
            taken |= group.change_members(&changes).is_ok();
            self.touch(leader);
        }
        self.admin.task = Some(Task::Changing { changes, then, looks: looks + 1, taken });
    }

    fn removed(&mut self, node: NodeId) {
        if self.admin.wiped == Some(node) {
            self.admin.wiped = None;
        }
        // Half of the removed nodes keep running and find that the others ignore them.
        let stops = self.rng.random_bool(0.5);
        if let Some(host) = self.hosts.get_mut(&node).filter(|_| stops) {
            host.group = None;
            host.gone = true;
        }
    }

    pub fn leader_members(&self) -> Option<Members> {
        let leader = self.hosts.get(&self.leader()?)?.group.as_ref()?;
        Some(leader.members().clone())
    }

    fn choose(&mut self) -> Result<(), String> {
        let Some(leader) = self.leader() else { return Ok(()) };
        let Some(members) = self.leader_members().filter(|members| !members.is_joint()) else {
            return Ok(());
        };
        if self.raise_level() {
            return Ok(());
        }
        if let Some(voters) = self.admin.fixed_voters {
            self.grow_to(voters, &members);
            return Ok(());
        }
        if self.admin.nodes.is_empty() || self.admin.nodes.len() < self.admin.size {
            return self.grow(&members);
        }
        if let Some(wiped) = self.admin.wiped {
            let then = Some(ClientRequest::RemoveNode { node: wiped.0 });
            self.change(vec![MemberChange::Remove(wiped)], then);
            return Ok(());
        }
        let others: Vec<NodeId> = members.voters.iter().copied().filter(|id| *id != leader).collect();
        let voter = others.choose(&mut self.rng).copied();
        let learner = members.learners.choose(&mut self.rng).copied();
        let can_lose_voter = members.voters.len() > VOTERS_MIN;
        let alive = self.hosts.values().filter(|host| !host.gone).count();
        match (self.rng.random_range(0..10), voter, learner) {
            (0 | 1, ..) if alive < HOSTS_MAX => self.add(),
            (2, _, Some(learner)) => self.promote(vec![MemberChange::AddVoter(learner)], learner),
            // Replace a voter in one step, through a joint configuration.
            (3 | 4, Some(voter), Some(learner)) => {
                let out = if self.rng.random_bool(0.5) {
                    MemberChange::Demote(voter)
                } else {
                    MemberChange::Remove(voter)
                };
                self.promote(vec![MemberChange::AddVoter(learner), out], learner);
            }
            (5, Some(voter), _) if can_lose_voter => self.change(vec![MemberChange::Demote(voter)], None),
            (6, Some(voter), _) if can_lose_voter => {
                let then = Some(ClientRequest::RemoveNode { node: voter.0 });
                self.change(vec![MemberChange::Remove(voter)], then);
            }
            (7, _, Some(learner)) if members.learners.len() > 1 => {
                let then = Some(ClientRequest::RemoveNode { node: learner.0 });
                self.change(vec![MemberChange::Remove(learner)], then);
            }
            (8, Some(voter), _) => {
                if let Some(group) = self.group(leader) {
                    group.transfer_leader(voter);
                    self.touch(leader);
                }
            }
            (9, Some(voter), _) => self.wipe(voter, &members)?,
            _ => {}
        }
        Ok(())
    }

    /// Promotes the first hosts to voters, one after the other.
    fn grow(&mut self, members: &Members) -> Result<(), String> {
        match members.learners.first() {
            Some(learner) => self.promote(vec![MemberChange::AddVoter(*learner)], *learner),
            None => self.add(),
        }
        Ok(())
    }

    /// Adds all initial hosts, and promotes the first ones until there are enough voters.
    fn grow_to(&mut self, voters: usize, members: &Members) {
        match members.learners.first().filter(|_| members.voters.len() < voters) {
            Some(learner) => self.promote(vec![MemberChange::AddVoter(*learner)], *learner),
            None if self.admin.nodes.len() < self.admin.size => self.add(),
            None => {}
        }
    }

    fn add(&mut self) {
        let number = self.admin.next_number();
        self.ask(0, ClientRequest::AddNode { number });
        self.admin.task = Some(Task::Adding);
    }

    /// Promotes a learner once it has most of the log.
    fn promote(&mut self, changes: Vec<MemberChange>, learner: NodeId) {
        let Some(leader) = self.leader() else { return };
        let Some(group) = self.group(leader) else { return };
        let status = group.status();
        let has_caught_up = status
            .peers
            .iter()
            .any(|peer| peer.node == learner && peer.is_reachable && peer.matched + 20 >= status.committed);
        if has_caught_up && status.role == RaftRole::Leader && !self.routers.contains_key(&learner) {
            self.change(changes, Some(ClientRequest::SetVoter { node: learner.0 }));
        }
    }

    /// Destroys the disk of a node, if the others form a quorum without it.
    fn wipe(&mut self, victim: NodeId, members: &Members) -> Result<(), String> {
        let whole = members.voters.iter().filter(|id| self.hosts.get(id).is_some_and(|host| !host.gone));
        if self.admin.in_doubt || members.voters.len() < VOTERS_MIN || whole.count() < members.voters.len() {
            return Ok(());
        }
        self.trace(|| format!("{} loses its disk", victim.0));
        self.count("disks lost");
        if self.setup.bug == Some(Bug::WipedUnderOldNumber) {
            return self.build(victim, InitialLog::Joiner);
        }
        let Some(host) = self.hosts.get_mut(&victim) else { return Ok(()) };
        host.group = None;
        host.gone = true;
        host.life += 1;
        self.admin.wiped = Some(victim);
        Ok(())
    }
}
