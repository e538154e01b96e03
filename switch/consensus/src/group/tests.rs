//! Tests of a three-member Raft group with in-memory message delivery, including messages that no correct node sends.

use std::collections::VecDeque;

use proptest::prelude::*;
use vswitch_proto::command::{Command, Envelope};
use vswitch_proto::id::NodeId;
use vswitch_proto::peer::{
    AppendRejected, Body, Entry, MemberChange, Members, MembershipChange, Message, Payload, Snapshot,
};

use super::*;
use crate::testing::{Disk, Full};
use crate::{InitialLog, initialise};
use vswitch_state::State;
use vswitch_state::testing::{Lab, bridge};

struct TestCluster {
    groups: Vec<Group<State>>,
    disks: Vec<Disk>,
    lab: Lab,
    /// Partitioned node, which neither sends nor receives messages.
    cut_off: Option<NodeId>,
    /// Whether a disk was restored from a backup, so that nodes may drop messages.
    is_restored: bool,
}

impl TestCluster {
    fn of_one() -> TestCluster {
        let mut net = TestCluster {
            groups: Vec::new(),
            disks: Vec::new(),
            lab: Lab::default(),
            cut_off: None,
            is_restored: false,
        };
        net.start(1, InitialLog::founder(&State::new()));
        net.groups[0].campaign();
        net.settle();
        net
    }

    /// Creates a cluster in which node 1 is the leader and nodes 2 and 3 are voters.
    fn of_three() -> TestCluster {
        let mut net = TestCluster::of_one();
        for id in [2, 3] {
            net.start(id, InitialLog::Joiner);
            net.change(&[MemberChange::AddLearner(NodeId(id))]).unwrap();
            net.change(&[MemberChange::AddVoter(NodeId(id))]).unwrap();
        }
        net
    }

    fn start(&mut self, id: u64, initial: InitialLog) {
        let disk = Disk::default();
        initialise(disk.clone(), NodeId(id), initial).unwrap();
        self.disks.push(disk.clone());
        let group = Group::open(Store::on(move || disk.clone()), Settings::new(id)).unwrap();
        self.groups.push(group);
    }

    /// Creates a cluster in which node 1 is the only voter and node 2 is a learner.
    fn with_learner() -> TestCluster {
        let mut net = TestCluster::of_one();
        net.start(2, InitialLog::Joiner);
        net.change(&[MemberChange::AddLearner(NodeId(2))]).unwrap();
        net
    }

    /// Restarts node 1, which starts an election.
    fn restart_first(&mut self) {
        self.restart(1);
        self.groups[0].campaign();
    }

    fn restart(&mut self, id: u64) {
        let at = id as usize - 1;
        let disk = self.disks[at].clone();
        self.groups[at] = Group::open(Store::on(move || disk.clone()), Settings::new(id)).unwrap();
    }

    fn commit(&mut self, name: &str) {
        let envelope = self.envelope(name);
        self.groups[0].propose(&envelope).unwrap();
        self.settle();
    }

    /// Delivers messages until none are pending.
    fn settle(&mut self) -> Vec<Output<<State as StateMachine>::Outcome>> {
        let (mut outputs, mut messages) = (Vec::new(), VecDeque::new());
        loop {
            for group in &mut self.groups {
                while group.has_ready() {
                    outputs.push(group.ready(|message| messages.push_back(message)));
                }
            }
            let Some(message) = messages.pop_front() else { return outputs };
            let to = message.to.0 as usize - 1;
            if ![message.from, message.to].iter().any(|id| Some(*id) == self.cut_off) {
                let sender = self.sender(message.from);
                let taken = self.groups[to].step(sender, message);
                assert!(matches!(taken, Ok(()) | Err(Dropped::Down)) || self.is_restored, "{taken:?}");
            }
        }
    }

    /// Returns the sender identity of a node. Voters hold the CA key.
    fn sender(&self, node: NodeId) -> Sender {
        let members = self.groups[node.0 as usize - 1].members();
        Sender { node, has_key: members.all_voters().any(|voter| voter == node) }
    }

    /// Ends the partition, and lets the leader repeat its unanswered message to the learner, which takes an election timeout.
    fn reconnect_learner(&mut self) {
        self.cut_off = None;
        (0..3).for_each(|_| self.beat());
    }

    /// Ticks only the leader, so that no other node starts an election.
    fn beat(&mut self) {
        for _ in 0..4 {
            self.groups[0].tick();
            self.settle();
        }
    }

    fn change(&mut self, changes: &[MemberChange]) -> Result<(), NotChanged> {
        self.beat();
        self.groups[0].change_members(changes)?;
        self.settle();
        self.beat();
        Ok(())
    }

    fn envelope(&mut self, name: &str) -> Envelope {
        let request = bridge(self.lab.network_id(), name);
        self.lab.envelope(Command::CreateNetwork(request))
    }
}

fn ids(ids: &[u64]) -> Vec<NodeId> {
    ids.iter().copied().map(NodeId).collect()
}

#[test]
fn proposal_costs_one_sync() {
    let mut net = TestCluster::of_one();
    let envelopes: Vec<Envelope> = (0..3).map(|n| net.envelope(&format!("n{n}"))).collect();
    let mut syncs = Vec::new();
    for envelope in envelopes {
        let before = net.disks[0].syncs();
        net.groups[0].propose(&envelope).unwrap();
        net.settle();
        syncs.push(net.disks[0].syncs() - before);
    }
    assert_eq!(syncs, [1, 1, 1]);
    let mut envelopes: Vec<Envelope> = (3..40).map(|n| net.envelope(&format!("n{n}"))).collect();
    let before = net.disks[0].syncs();
    envelopes.drain(..).for_each(|envelope| net.groups[0].propose(&envelope).unwrap());
    net.settle();
    assert_eq!(net.disks[0].syncs() - before, 1, "for all of them together");
}

#[test]
fn leader_without_a_majority_steps_down() {
    let mut net = TestCluster::of_three();
    net.cut_off = Some(NodeId(1));
    let envelope = net.envelope("lost");
    net.groups[0].propose(&envelope).unwrap();
    assert!(net.groups[0].read(1));
    let mut outputs = net.settle();
    for _ in 0..60 {
        net.groups[0].tick();
        outputs.extend(net.settle());
    }
    assert_ne!(net.groups[0].role(), RaftRole::Leader);
    let lost: Vec<_> = outputs.iter().flat_map(|output| &output.lost).collect();
    assert_eq!(lost, [&envelope.request_id]);
    let reads: Vec<_> = outputs.iter().flat_map(|output| &output.reads).collect();
    assert_eq!(reads, [&(1, Err(ReadLost))]);
    assert!(matches!(net.groups[0].propose(&envelope), Err(NotProposed::NotLeader { leader: None })));
}

#[test]
fn members_change_one_step_at_a_time() {
    let mut net = TestCluster::of_three();
    assert_eq!(net.groups[2].members().voters, ids(&[1, 2, 3]));
    use MemberChange::{AddLearner, AddVoter, Demote, Remove};
    let refused =
        |net: &mut TestCluster, changes: &[MemberChange]| net.groups[0].change_members(changes).unwrap_err();
    assert_eq!(refused(&mut net, &[]), NotChanged::Nothing);
    assert_eq!(refused(&mut net, &[AddVoter(NodeId(2))]), NotChanged::IsVoter(NodeId(2)));
    assert_eq!(refused(&mut net, &[AddLearner(NodeId(2))]), NotChanged::IsMember(NodeId(2)));
    assert_eq!(refused(&mut net, &[Remove(NodeId(9))]), NotChanged::NotAMember(NodeId(9)));
    assert_eq!(refused(&mut net, &[Demote(NodeId(9))]), NotChanged::NotAVoter(NodeId(9)));
    assert_eq!(refused(&mut net, &[Remove(NodeId(1))]), NotChanged::IsLeader(NodeId(1)));
    assert_eq!(
        refused(&mut net, &[Remove(NodeId(2)), AddLearner(NodeId(2))]),
        NotChanged::NamedTwice(NodeId(2))
    );
    let unheard = refused(&mut net, &[AddVoter(NodeId(4)), AddVoter(NodeId(5)), AddVoter(NodeId(6))]);
    assert_eq!(unheard, NotChanged::BreaksQuorum { reachable: 3, voters: 6 });
    let leader = Some(NodeId(1));
    assert_eq!(net.groups[1].change_members(&[Remove(NodeId(3))]), Err(NotChanged::NotLeader { leader }));
    net.start(4, InitialLog::Joiner);
    net.change(&[AddLearner(NodeId(4))]).unwrap();
    // Replace a voter. This goes through a joint configuration, which the leader leaves automatically.
    net.change(&[AddVoter(NodeId(4)), Demote(NodeId(3))]).unwrap();
    for group in &net.groups {
        assert_eq!((&group.members().voters, &group.members().learners), (&ids(&[1, 2, 4]), &ids(&[3])));
        assert!(!group.members().is_joint());
    }
}

/// Tests the two additional rules described in `membership`.
#[test]
fn former_configuration_elects_no_leader() {
    let mut net = TestCluster::of_three();
    // Node 3 has the membership change in its log, but does not learn that it is committed.
    net.start(4, InitialLog::Joiner);
    net.beat();
    net.groups[0].change_members(&[MemberChange::AddLearner(NodeId(4))]).unwrap();
    net.cut_off = Some(NodeId(3));
    net.settle();
    let members = net.groups[0].members().clone();
    assert_eq!((members.learners, net.groups[2].members().learners.len()), (ids(&[4]), 0));
    let status = net.groups[2].status();
    let (index, log_term, commit) = (status.last, status.term, status.committed);
    let body =
        Body::Vote { pre: true, index: index + 1, log_term, commit, commit_term: log_term, transfer: false };
    let vote = Message { from: NodeId(3), to: NodeId(2), term: status.term + 1, body };
    net.groups[1].step(NodeId(3), vote).unwrap();
    let mut answers = Vec::new();
    while net.groups[1].has_ready() {
        net.groups[1].ready(|message| answers.push(message));
    }
    let applied = net.groups[1].status().committed;
    assert!(applied > commit, "node 2 knows of the change");
    let body = Body::VoteAnswer { pre: true, rejected: true, commit: applied, commit_term: status.term };
    assert!(answers.iter().any(|answer| answer.body == body), "and says so: {answers:?}");
}

#[test]
fn leader_with_a_full_disk_steps_down() {
    let mut net = TestCluster::of_three();
    let calls = net.disks[0].calls();
    net.disks[0].fail_calls(calls..u64::MAX);
    let envelope = net.envelope("refused");
    net.groups[0].propose(&envelope).unwrap();
    let outputs = net.settle();
    assert_eq!(net.groups[0].role(), RaftRole::Down);
    assert!(outputs.iter().any(|output| matches!(output.failure, Some(Failure::Write(_)))));
    assert!(outputs.iter().any(|output| output.lost == [envelope.request_id]));
    assert_eq!(net.groups[0].propose(&envelope), Err(NotProposed::Down));
    net.disks[0].fail_calls(0..0);
    for _ in 0..10 {
        net.groups[0].tick();
    }
    assert_eq!(net.groups[0].role(), RaftRole::Follower, "it comes back by itself");
}

#[test]
fn restored_voter_is_detected_whether_its_log_is_shorter_or_longer() {
    for (restarts, new_changes) in [(false, 0), (false, 3), (false, 9), (true, 3), (true, 9)] {
        let mut net = TestCluster::with_learner();
        let backup = net.disks[0].image();
        if restarts {
            // The restored voter will repeat this term.
            net.restart_first();
            net.settle();
        }
        (0..3).for_each(|n| net.commit(&format!("lost{n}")));
        let state = Arc::clone(net.groups[1].machine());
        net.disks[0].put_image(backup);
        net.restart_first();
        (net.is_restored, net.cut_off) = (true, Some(NodeId(2)));
        net.settle();
        (0..new_changes).for_each(|n| net.commit(&format!("new{n}")));
        net.reconnect_learner();

        let (voter, learner) = (net.groups[0].status(), net.groups[1].status());
        assert_eq!((voter.role, voter.witnesses), (RaftRole::Leader, ids(&[2])), "{restarts} {new_changes}");
        assert_eq!((learner.is_witness, learner.leader), (true, None));
        assert_eq!(*net.groups[1].machine(), state);
    }
}

/// The next term's leader sends no entries of the repeated term, because the learner seems to have them.
#[test]
fn restored_voter_is_detected_after_it_has_left_a_repeated_term() {
    // Each history has the number of changes in two terms.
    let histories = || (0..3).flat_map(|first| (0..3).map(move |second| [first, second]));
    let run = |net: &mut TestCluster, name: &str, history: [u32; 2]| {
        for (term, changes) in history.into_iter().enumerate() {
            net.restart_first();
            net.settle();
            (0..changes).for_each(|n| net.commit(&format!("{name}{term}{n}")));
        }
    };

    for (lost, new) in histories().skip(1).flat_map(|lost| histories().map(move |new| (lost, new))) {
        let mut net = TestCluster::with_learner();
        let backup = net.disks[0].image();
        run(&mut net, "lost", lost);
        let state = Arc::clone(net.groups[1].machine());

        net.disks[0].put_image(backup);
        net.is_restored = true;
        net.cut_off = Some(NodeId(2));
        run(&mut net, "new", new);

        net.restart_first();
        net.settle();
        net.commit("later");
        net.reconnect_learner();

        assert_eq!(net.groups[0].status().witnesses, ids(&[2]), "{lost:?} {new:?}");
        assert_eq!(*net.groups[1].machine(), state);
    }
}

#[test]
fn restored_voter_is_detected_after_two_voters_have_elected_it_in_the_same_term() {
    let mut net = TestCluster::of_three();
    let backup = net.disks[0].image();
    net.restart(2);
    net.restart(3);
    net.cut_off = Some(NodeId(3));
    net.restart_first();
    net.settle();
    net.commit("lost");
    let state = Arc::clone(net.groups[1].machine());

    net.disks[0].put_image(backup);
    net.is_restored = true;
    net.cut_off = Some(NodeId(2));
    net.restart_first();
    net.settle();
    net.commit("new");
    assert_eq!(net.groups[0].log_position(), net.groups[1].log_position());

    net.restart(3);
    net.restart_first();
    net.settle();
    net.cut_off = None;
    net.beat();

    assert_eq!(net.groups[0].status().witnesses, ids(&[2]));
    assert_eq!(*net.groups[1].machine(), state);
}

#[test]
fn restored_voter_is_detected_after_it_has_repeated_the_last_changes() {
    let mut net = TestCluster::with_learner();
    net.start(3, InitialLog::Joiner);
    let backup = net.disks[0].image();
    let retried = net.envelope("retried");
    let run = |net: &mut TestCluster, name: &str| {
        net.restart_first();
        net.settle();
        net.commit(name);
        net.groups[0].propose(&retried).unwrap();
        net.settle();
        net.change(&[MemberChange::AddLearner(NodeId(3))]).unwrap();
    };
    run(&mut net, "lost");

    net.disks[0].put_image(backup);
    net.is_restored = true;
    net.cut_off = Some(NodeId(2));
    run(&mut net, "new");
    assert_eq!(net.groups[0].log_position(), net.groups[1].log_position());

    net.restart_first();
    net.settle();
    net.reconnect_learner();

    assert!(net.groups[0].status().witnesses.contains(&NodeId(2)));
}

/// A member answers a request for entries that it has committed with its commit index.
#[test]
fn restored_voter_is_detected_after_an_acknowledgment_of_entries_that_it_did_not_send() {
    let mut net = TestCluster::with_learner();
    let backup = net.disks[0].image();
    net.restart_first();
    net.settle();
    net.commit("lost");
    net.beat();
    let state = Arc::clone(net.groups[1].machine());

    net.disks[0].put_image(backup);
    net.is_restored = true;
    net.restart_first();
    let mut first = Vec::new();
    while net.groups[0].has_ready() {
        net.groups[0].ready(|message| first.push(message));
    }
    net.cut_off = Some(NodeId(2));
    net.commit("new");
    net.commit("later");

    net.cut_off = None;
    for message in first {
        net.groups[1].step(NodeId(1), message).unwrap();
    }
    net.settle();

    assert_eq!(net.groups[0].status().witnesses, ids(&[2]));
    assert_eq!(*net.groups[1].machine(), state);
}

#[test]
fn restored_voter_is_detected_by_an_entry_whose_commit_the_learner_missed() {
    let mut net = TestCluster::with_learner();
    let backup = net.disks[0].image();
    net.restart_first();
    net.settle();

    // The learner stores the entry, but does not hear that it is committed.
    let lost = net.envelope("lost");
    net.groups[0].propose(&lost).unwrap();
    let mut sent = Vec::new();
    net.groups[0].ready(|message| sent.push(message));
    net.groups[1].step(NodeId(1), sent.remove(0)).unwrap();
    net.cut_off = Some(NodeId(2));
    net.settle();
    let learner = net.groups[1].status();
    assert_eq!(learner.last, learner.committed + 1);

    net.disks[0].put_image(backup);
    net.is_restored = true;
    net.restart_first();
    net.settle();
    net.commit("new");
    net.reconnect_learner();

    assert_eq!(net.groups[0].status().witnesses, ids(&[2]));
}

#[test]
fn learner_that_claims_later_entries_does_not_stop_the_leader() {
    let mut net = TestCluster::with_learner();
    let term = net.groups[0].status().term;
    let body = Body::AppendAnswer { index: 1000, commit: 1000, rejected: None };
    let claim = |from| Message { from: NodeId(from), to: NodeId(1), term, body: body.clone() };
    net.groups[0].step(NodeId(3), claim(3)).unwrap_err();
    assert_eq!(net.groups[0].check_may_assign_addresses(), Ok(()), "node 3 is not a member");
    assert_eq!(net.groups[0].step(NodeId(2), claim(2)), Err(Dropped::LostEntries));
    assert_eq!(net.groups[0].check_may_assign_addresses(), Err(NotProposed::LostChanges));
    net.cut_off = Some(NodeId(2));
    net.change(&[MemberChange::Remove(NodeId(2))]).unwrap();
    let status = net.groups[0].status();
    assert_eq!((status.role, status.term, status.members.learners), (RaftRole::Leader, term, Vec::new()));
}

/// The leader copies the context of a read into its heartbeats to all members.
#[test]
fn learner_cannot_pass_a_read_off_as_a_fingerprint() {
    let mut net = TestCluster::of_three();
    net.start(4, InitialLog::Joiner);
    net.change(&[MemberChange::AddLearner(NodeId(4))]).unwrap();
    net.commit("last");
    let Status { term, last, .. } = net.groups[0].status();
    let context = [&last.to_be_bytes()[..], &term.to_be_bytes(), &[0; 4]].concat();

    // Node 2 has not acknowledged the log of the next leader, whose heartbeats to it therefore commit nothing.
    net.cut_off = Some(NodeId(2));
    net.restart(3);
    net.restart_first();
    net.settle();
    net.cut_off = None;

    let read = Message { from: NodeId(4), to: NodeId(1), term: 0, body: Body::ReadIndex { context } };
    net.groups[0].step(NodeId(4), read).unwrap();
    net.beat();
    net.commit("later");

    assert_eq!(net.groups[0].status().witnesses, []);
    assert!(net.groups.iter().all(|group| group.machine() == net.groups[0].machine()));
}

#[test]
fn former_leader_is_not_taken_for_a_restored_one() {
    let mut net = TestCluster::of_three();
    let Status { term, last, .. } = net.groups[1].status();
    let mut deliver = |from, term, body| {
        let taken =
            net.groups[1].step(NodeId(from), Message { from: NodeId(from), to: NodeId(2), term, body });
        while net.groups[1].has_ready() {
            net.groups[1].ready(|_| {});
        }
        (taken, net.groups[1].status())
    };
    let append = |entry_term, count| {
        let entry = |nth| Entry { term: entry_term, index: last + nth, payload: Payload::Empty };
        Body::Append { index: last, log_term: term, commit: last, entries: (1..=count).map(entry).collect() }
    };
    deliver(1, term, append(term, 2)).0.unwrap();
    // Node 2 loses its leader, and learns from a pre-vote that the first entry was committed two terms later.
    deliver(3, term + 1, Body::HeartbeatAnswer { commit: 0, context: Vec::new() }).0.unwrap();
    let (index, commit) = (last + 1, last + 1);
    let vote = Body::Vote { pre: true, index, log_term: term, commit, commit_term: term, transfer: false };
    assert_eq!(deliver(1, term + 3, vote).1.committed, commit);
    let (taken, status) = deliver(3, term + 1, append(term + 1, 1));
    assert_eq!((taken, status.is_witness), (Err(Dropped::FormerLeader), false));
}

#[test]
fn only_voter_waits_briefly_for_its_learner_after_a_start() {
    for cut_off in [None, Some(NodeId(2))] {
        let mut net = TestCluster::with_learner();
        net.restart_first();
        assert_eq!(net.groups[0].check_may_assign_addresses(), Err(NotProposed::Busy));
        net.cut_off = cut_off;
        net.settle();
        assert_eq!(net.groups[0].check_may_assign_addresses().is_ok(), cut_off.is_none());
        (0..10).for_each(|_| net.beat());
        assert_eq!(net.groups[0].check_may_assign_addresses(), Ok(()));
    }
}

#[test]
fn only_voter_sends_nothing_in_a_term_that_is_not_on_disk() {
    let mut net = TestCluster::with_learner();
    let before = net.groups[1].log_position();
    net.restart_first();
    net.disks[0].fail(1);
    net.commit("never-stored");
    assert_eq!(net.groups[0].role(), RaftRole::Down);
    assert_eq!(net.groups[1].log_position(), before);
}

#[test]
fn learner_with_a_full_disk_stays_down_until_there_is_space() {
    let mut net = TestCluster::with_learner();
    net.disks[1].fill(Full::ForAll);
    net.commit("missed");
    // The store could be reopened now, but the log cannot grow.
    net.disks[1].fill(Full::ForGrowth);
    let image = net.disks[1].image();
    for _ in 0..100 {
        net.groups[1].tick();
        assert_eq!(net.groups[1].role(), RaftRole::Down);
    }
    assert!(net.disks[1].image() == image);
    net.disks[1].fill(Full::No);
    (0..10).for_each(|_| net.groups[1].tick());
    (0..20).for_each(|_| net.beat());
    assert!(!net.groups[1].is_failing());
    assert_eq!(net.groups[1].machine(), net.groups[0].machine());
}

/// Generates mostly realistic numbers, and some that are large enough to overflow.
fn number() -> impl Strategy<Value = u64> {
    prop_oneof![8 => 0..15u64, 1 => (u64::MAX - 2)..=u64::MAX]
}

fn entries() -> impl Strategy<Value = Vec<Entry>> {
    let member = (0..6u64).prop_map(NodeId);
    let payload = prop_oneof![
        Just(Payload::Empty),
        prop::collection::vec(any::<u8>(), 0..4).prop_map(Payload::Command),
        prop::collection::vec(member.prop_map(MemberChange::Remove), 0..3)
            .prop_map(|changes| Payload::Membership(MembershipChange(changes))),
    ];
    let entry =
        (number(), number(), payload).prop_map(|(term, index, payload)| Entry { term, index, payload });
    prop::collection::vec(entry, 0..4)
}

fn members() -> impl Strategy<Value = Members> {
    let nodes = || prop::collection::vec((0..6u64).prop_map(NodeId), 0..4);
    (nodes(), nodes(), nodes(), nodes()).prop_map(|(voters, learners, outgoing, learners_next)| Members {
        voters,
        learners,
        outgoing,
        learners_next,
    })
}

fn bodies() -> impl Strategy<Value = Body> {
    let context = || prop::collection::vec(any::<u8>(), 0..25);
    let rejected = (number(), number(), number())
        .prop_map(|(hint, log_term, request_snapshot)| AppendRejected { hint, log_term, request_snapshot });
    prop_oneof![
        (number(), number(), number(), entries())
            .prop_map(|(index, log_term, commit, entries)| Body::Append { index, log_term, commit, entries }),
        (number(), number(), prop::option::of(rejected))
            .prop_map(|(index, commit, rejected)| Body::AppendAnswer { index, commit, rejected }),
        (any::<bool>(), number(), number(), number(), any::<bool>()).prop_map(
            |(pre, index, log_term, commit, transfer)| {
                Body::Vote { pre, index, log_term, commit, commit_term: log_term, transfer }
            }
        ),
        (any::<bool>(), any::<bool>(), number(), number()).prop_map(
            |(pre, rejected, commit, commit_term)| {
                Body::VoteAnswer { pre, rejected, commit, commit_term }
            }
        ),
        (number(), number(), members()).prop_map(|(index, term, members)| {
            Body::Snapshot(Snapshot { index, term, members, machine: State::new().to_bytes() })
        }),
        (number(), context()).prop_map(|(commit, context)| Body::Heartbeat { commit, context }),
        (number(), context()).prop_map(|(commit, context)| Body::HeartbeatAnswer { commit, context }),
        Just(Body::TimeoutNow),
        context().prop_map(|context| Body::ReadIndex { context }),
        (number(), context()).prop_map(|(index, context)| Body::ReadIndexAnswer { index, context }),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(500))]

    /// A malicious member can prevent consensus, but it must not be able to crash other members.
    #[test]
    fn no_message_stops_a_node(
        at in 0..3usize,
        messages in prop::collection::vec((0..5u64, number(), bodies()), 1..12),
    ) {
        let mut net = TestCluster::of_three();
        let to = NodeId(at as u64 + 1);
        for (from, term, body) in messages {
            let from = NodeId(from);
            let _refused = net.groups[at].step(from, Message { from, to, term, body });
            while net.groups[at].has_ready() {
                let output = net.groups[at].ready(|_| {});
                prop_assert!(output.failure.is_none(), "{:?}", output.failure);
            }
            net.groups[at].tick();
        }
        prop_assert!(net.groups[at].role() != RaftRole::Down);
    }
}
