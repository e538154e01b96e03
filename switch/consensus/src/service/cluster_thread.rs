//! The thread that runs the cluster's Raft group.
//!
//! The group needs its own thread because a ready cycle blocks on disk I/O. The thread passes inputs to the group, runs ready
//! cycles until no work is left, and publishes the result. Inputs that arrive during a cycle are batched into the next cycle, so
//! many proposals share one sync under load.
#![forbid(unsafe_code)]

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, TrySendError, sync_channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use tokio::sync::{oneshot, watch};
use vswitch_proto::command::SharedEnvelope;
use vswitch_proto::id::{NodeId, RequestId};
use vswitch_proto::peer::{MemberChange, Message};

use super::CommitTimes;
use crate::group::{Dropped, Group, NotChanged, NotProposed, Output, ReadLost, Sender, SenderRole, Status};
use vswitch_state::Rejected;
use vswitch_state::shared::{Membership, Shared, SharedApplied};
use vswitch_sys::vitals::Vitals;

const INPUTS_MAX: usize = 8192;
/// Maximum number of inputs to process between two ready cycles.
const BATCH_MAX: usize = 1024;
/// Number of ticks for which the thread of an idle learner sleeps.
const RESTING_TICKS: u32 = 10;
/// Number of recent ready cycles whose durations are kept.
const SYNCS_MAX: usize = 256;

#[derive(Debug)]
pub(super) enum Proposed {
    Applied(Result<SharedApplied, Rejected>),
    Refused(NotProposed),
    /// The result is unknown, and the command may still be applied. Retry it with the same request ID.
    Lost,
}

pub(super) enum Input {
    Message(Sender, Message),
    Propose(Box<SharedEnvelope>, oneshot::Sender<Proposed>),
    Read(oneshot::Sender<Result<(), ReadLost>>),
    Change(Vec<MemberChange>, oneshot::Sender<Result<(), NotChanged>>),
    Transfer(NodeId),
    Unreachable(NodeId),
    /// The estimated round trip to a node, in ticks.
    RoundTrip(NodeId, u64),
    /// See [`Group::probe`].
    Probe,
    /// Mutes or unmutes this node. A muted node does not participate in Raft.
    Mute(bool),
    /// See [`Group::add_witness`].
    Witness(NodeId),
    /// See [`Group::note_rejected_by_learner`].
    RejectedByLearner(NodeId),
    Stop,
}

/// Read-only copy of the cluster state and the Raft group's status. The Raft thread publishes it for other tasks after each ready
/// cycle and tick.
#[derive(Clone)]
pub(super) struct View {
    pub(super) state: Arc<Shared>,
    pub(super) status: Arc<Status>,
    pub(super) sync_times: Arc<SyncTimes>,
    pub(super) commit_times: CommitTimes,
    /// One-line description of the failure that stopped this node from participating, if any.
    pub(super) failure: Option<Arc<str>>,
    pub(super) violations: Arc<BTreeMap<NodeId, Violations>>,
}

/// Statistics of the Raft messages from one learner that were rejected because only voters may send them.
#[derive(Debug, Clone, Copy)]
pub(super) struct Violations {
    pub(super) message: &'static str,
    pub(super) count: u64,
    pub(super) last: Instant,
}

/// Durations of the most recent ready cycles that changed the state.
#[derive(Debug, Clone, Default)]
pub(super) struct SyncTimes(VecDeque<Duration>);

impl SyncTimes {
    fn add(&mut self, took: Duration) {
        if self.0.len() == SYNCS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(took);
    }

    pub(super) fn median(&self) -> Option<Duration> {
        let mut sorted: Vec<Duration> = self.0.iter().copied().collect();
        sorted.sort_unstable();
        sorted.get(sorted.len() / 2).copied()
    }

    pub(super) fn max(&self) -> Option<Duration> {
        self.0.iter().max().copied()
    }
}

/// Handle to the Raft group's thread. Clones refer to the same group.
#[derive(Clone)]
pub(super) struct GroupHandle {
    inputs: SyncSender<Input>,
    view: watch::Receiver<View>,
    leader: watch::Receiver<Option<NodeId>>,
}

/// Join handle of the group's thread, which exits after [`Input::Stop`].
pub(super) type Thread = JoinHandle<()>;

impl GroupHandle {
    pub(super) fn start(
        group: Group<Shared>,
        tick: Duration,
        vitals: Vitals,
        send: impl FnMut(Message) + Send + 'static,
    ) -> std::io::Result<(GroupHandle, Thread)> {
        let (inputs, received) = sync_channel(INPUTS_MAX);
        let view = View {
            state: group.machine().clone(),
            status: Arc::new(group.status()),
            sync_times: Arc::new(SyncTimes::default()),
            commit_times: CommitTimes::default(),
            failure: None,
            violations: Arc::default(),
        };

        let (publish_leader, leader) = watch::channel(view.status.leader);
        let (publish, published) = watch::channel(view.clone());
        let cluster_thread = ClusterThread {
            group,
            send: Box::new(send),
            proposals: HashMap::new(),
            reads: HashMap::new(),
            next_read: 0,
            sync_times: SyncTimes::default(),
            view,
            publish,
            publish_leader,
            is_published: true,
        };

        let run = move || vitals.run("the cluster thread", || cluster_thread.run(&received, tick));
        let thread = std::thread::Builder::new().name("cluster".into()).spawn(run)?;
        Ok((GroupHandle { inputs, view: published, leader }, thread))
    }

    pub(super) fn view(&self) -> View {
        self.view.borrow().clone()
    }

    pub(super) fn watch(&self) -> watch::Receiver<View> {
        self.view.clone()
    }

    /// Returns a channel that signals when the leader changes. Other changes to the [`View`] do not trigger it.
    pub(super) fn watch_leader(&self) -> watch::Receiver<Option<NodeId>> {
        self.leader.clone()
    }

    /// Queues an input. Returns false if the input was dropped because the thread is overloaded or has exited.
    pub(super) fn offer(&self, input: Input) -> bool {
        self.inputs.try_send(input).is_ok()
    }

    pub(super) async fn propose(&self, envelope: SharedEnvelope) -> Proposed {
        let (sender, outcome) = oneshot::channel();
        match self.inputs.try_send(Input::Propose(Box::new(envelope), sender)) {
            Ok(()) => outcome.await.unwrap_or(Proposed::Lost),
            Err(TrySendError::Full(_)) => Proposed::Refused(NotProposed::Busy),
            Err(TrySendError::Disconnected(_)) => Proposed::Refused(NotProposed::Down),
        }
    }

    /// Performs a linearizable read: waits until the published `View` includes every change that was acknowledged before this
    /// call.
    pub(super) async fn read(&self) -> Result<(), ReadLost> {
        let (sender, outcome) = oneshot::channel();
        if !self.offer(Input::Read(sender)) {
            return Err(ReadLost);
        }
        outcome.await.unwrap_or(Err(ReadLost))
    }

    /// Proposes a membership change. The change has taken effect once the published `View` shows the new membership.
    pub(super) async fn change(&self, changes: Vec<MemberChange>) -> Result<(), NotChanged> {
        let (sender, outcome) = oneshot::channel();
        if !self.offer(Input::Change(changes, sender)) {
            return Err(NotChanged::InProgress);
        }
        outcome.await.unwrap_or(Err(NotChanged::InProgress))
    }

    /// Sends a stop request to the Raft group's thread. Blocks while the input queue is full.
    pub(super) fn stop(&self) {
        // An error means that the thread has already exited.
        _ = self.inputs.send(Input::Stop);
    }
}

/// A pending proposal.
struct Proposal {
    since: Instant,
    /// Callers that are waiting for the result. A request that was forwarded twice has more than one caller.
    answers: Vec<oneshot::Sender<Proposed>>,
}

struct ClusterThread {
    group: Group<Shared>,
    send: Box<dyn FnMut(Message) + Send>,
    proposals: HashMap<RequestId, Proposal>,
    reads: HashMap<u64, oneshot::Sender<Result<(), ReadLost>>>,
    next_read: u64,
    sync_times: SyncTimes,
    /// The view to publish next. Its `sync_times` are updated only on a tick.
    view: View,
    publish: watch::Sender<View>,
    publish_leader: watch::Sender<Option<NodeId>>,
    is_published: bool,
}

impl ClusterThread {
    fn run(mut self, inputs: &Receiver<Input>, tick: Duration) {
        let mut next_tick = Instant::now() + tick;
        loop {
            let mut stop = false;
            let late_ticks = if self.group.is_resting() { RESTING_TICKS - 1 } else { 0 };
            let wake_at = next_tick + tick * late_ticks;
            let received = inputs.recv_timeout(wake_at.saturating_duration_since(Instant::now()));

            for _ in 0..late_ticks {
                if Instant::now() >= next_tick + tick {
                    self.group.tick();
                    next_tick += tick;
                }
            }

            match received {
                Ok(input) => {
                    stop |= !self.take(input);
                    for input in inputs.try_iter().take(BATCH_MAX) {
                        stop |= !self.take(input);
                    }
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => stop = true,
            }
            if stop {
                self.group.close();
                return;
            }

            let now = Instant::now();
            let ticks = now >= next_tick;
            if ticks {
                self.group.tick();
                self.view.sync_times = Arc::new(self.sync_times.clone());
                // Skip the ticks that were missed while the process was paused. Otherwise the leader would appear to have timed
                // out.
                next_tick = (next_tick + tick).max(now);
            }

            while self.group.has_ready() {
                self.turn();
            }
            if ticks || !self.is_published {
                self.publish();
            }
        }
    }

    /// Passes an input to the group. Returns false if the thread has to stop.
    fn take(&mut self, input: Input) -> bool {
        match input {
            Input::Message(from, message) => {
                if let Err(dropped) = self.group.step(from, message) {
                    tracing::debug!(node = from.node.0, "dropped a Raft message: {dropped}");
                    self.note_violation(&dropped);
                }
            }
            Input::Propose(envelope, answer) => match self.group.propose(&envelope) {
                Ok(()) => {
                    let proposal = self
                        .proposals
                        .entry(envelope.request_id)
                        .or_insert_with(|| Proposal { since: Instant::now(), answers: Vec::new() });
                    proposal.answers.push(answer);
                }
                // Send errors are ignored here and below, because the caller may have stopped waiting.
                Err(error) => _ = answer.send(Proposed::Refused(error)),
            },
            Input::Read(answer) => {
                let token = self.next_read;
                self.next_read += 1;
                if self.group.read(token) {
                    self.reads.insert(token, answer);
                } else {
                    _ = answer.send(Err(ReadLost));
                }
            }
            Input::Change(changes, answer) => _ = answer.send(self.group.change_members(&changes)),
            Input::Transfer(to) => self.group.transfer_leader(to),
            Input::Unreachable(node) => self.group.report_unreachable(node),
            Input::RoundTrip(node, ticks) => self.group.set_round_trip(node, ticks),
            Input::Probe => self.group.probe(),
            Input::Mute(is_muted) => {
                self.group.set_muted(is_muted);
                self.is_published = false;
            }
            Input::Witness(node) => self.group.add_witness(node),
            Input::RejectedByLearner(node) => self.group.note_rejected_by_learner(node),
            Input::Stop => return false,
        }
        true
    }

    /// Counts the messages that a learner sent although only voters may send them, and logs the first one. Messages from nodes
    /// outside the Raft group are not counted, because the sender may have just been removed or may be about to be added.
    fn note_violation(&mut self, dropped: &Dropped) {
        let Dropped::NotAllowed { node, role: SenderRole::Learner, message } = *dropped else { return };
        let violations = Arc::make_mut(&mut self.view.violations);
        let last = Instant::now();
        let violation = violations.entry(node).or_insert_with(|| {
            tracing::error!(
                node = node.0,
                "rejected a forbidden message (repeats are counted but not logged): {dropped}"
            );
            Violations { message, count: 0, last }
        });

        *violation = Violations { message, count: violation.count + 1, last };
        self.is_published = false;
    }

    fn turn(&mut self) {
        let begun = Instant::now();
        let output = self.group.ready(&mut self.send);
        if output.advanced {
            self.sync_times.add(begun.elapsed());
        }
        self.is_published = false;

        let Output { applied, lost, reads, failure, advanced, .. } = output;
        if advanced || !applied.is_empty() {
            // Publish before responding, so that the caller sees its change in the view.
            self.publish();
        }

        for (request, outcome) in applied {
            let Some(proposal) = self.proposals.remove(&request) else { continue };
            self.view.commit_times.add(proposal.since.elapsed());
            for answer in proposal.answers {
                _ = answer.send(Proposed::Applied(outcome.clone()));
            }
        }

        for request in lost {
            let Some(proposal) = self.proposals.remove(&request) else { continue };
            for answer in proposal.answers {
                _ = answer.send(Proposed::Lost);
            }
        }

        for (token, outcome) in reads {
            if let Some(answer) = self.reads.remove(&token) {
                _ = answer.send(outcome);
            }
        }

        if let Some(failure) = failure {
            let text: Arc<str> = failure.to_string().into();
            // A full disk fails in different ways as long as it is full.
            if self.view.failure.as_ref().is_none_or(|before| *before != text && !failure.is_unwritable()) {
                tracing::error!("cluster replication failed on this node: {failure}");
            }
            self.view.failure = Some(text);
            self.is_published = false;
        }
    }

    fn publish(&mut self) {
        if !self.group.is_failing() && self.view.failure.take().is_some() {
            tracing::info!("cluster replication works again on this node");
        }

        self.view.state = self.group.machine().clone();
        self.group.forget_witnesses(|node| self.view.state.membership(node) == Membership::Removed);
        self.view.status = Arc::new(self.group.status());

        let leader = self.view.status.leader;
        self.publish.send_replace(self.view.clone());
        self.publish_leader.send_if_modified(|before| std::mem::replace(before, leader) != leader);
        self.is_published = true;
    }
}
