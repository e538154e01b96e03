//! Linearizable reads. Each read sees every change that was acknowledged before the read began.
//!
//! The reader sends a ReadIndex request to the leader. The leader responds with its commit index once a quorum has confirmed its
//! leadership (Raft thesis, section 6.4). The read succeeds as soon as this node has applied that index. Reads are batched into
//! *rounds*: reads that begin during one round share the next round.
//!
//! A request is lost silently if the leader has not yet committed an entry in its term, if the leader steps down, or if a message
//! is dropped. A round therefore retries with new request numbers until it times out. A response to any of its requests is valid,
//! because all of them were sent after the reads began.

use vswitch_proto::id::NodeId;

use super::ReadLost;

const READS_MAX: usize = 16384;
const ROUNDS_MAX: usize = 64;

type Outcomes = Vec<(u64, Result<(), ReadLost>)>;

#[derive(Debug)]
pub(super) struct Reads {
    node: NodeId,
    /// Random number that is chosen at each start of the node. It distinguishes new ReadIndex requests from requests that were
    /// sent before a restart.
    seed: u64,
    next: u64,
    /// Tokens that identify the reads for which no ReadIndex request was sent yet.
    new: Vec<u64>,
    asked: Vec<Round>,
    /// Batches of reads that the leader has confirmed. Each batch succeeds once this node has applied the log index stored with
    /// it.
    answered: Vec<(u64, Round)>,
    count: usize,
}

#[derive(Debug)]
struct Round {
    tokens: Vec<u64>,
    numbers: Vec<u64>,
    since_tick: u64,
    asked_tick: u64,
}

impl Reads {
    pub(super) fn new(node: NodeId, seed: u64) -> Reads {
        Reads { node, seed, next: 1, new: Vec::new(), asked: Vec::new(), answered: Vec::new(), count: 0 }
    }

    /// Queues a read. Returns false if too many reads are pending.
    pub(super) fn add(&mut self, token: u64) -> bool {
        let has_room = self.count < READS_MAX;
        if has_room {
            self.new.push(token);
            self.count += 1;
        }
        has_room
    }

    pub(super) fn is_empty(&self) -> bool {
        self.count == 0
    }

    pub(super) fn can_start(&self) -> bool {
        !self.new.is_empty() && self.asked.len() < ROUNDS_MAX
    }

    /// Returns the sequence number of the next ReadIndex request and its context, a byte string that identifies the request
    /// across all nodes.
    pub(super) fn question(&mut self) -> (u64, Vec<u8>) {
        let number = self.next;
        self.next += 1;
        let parts = [self.node.0, self.seed, number];
        (number, parts.iter().flat_map(|part| part.to_be_bytes()).collect())
    }

    /// Starts a new batch of reads if any are queued, and returns the context bytes that identify the batch's ReadIndex request.
    pub(super) fn start(&mut self, now: u64) -> Option<Vec<u8>> {
        if !self.can_start() {
            return None;
        }

        let (number, context) = self.question();
        let tokens = std::mem::take(&mut self.new);
        self.asked.push(Round { tokens, numbers: vec![number], since_tick: now, asked_tick: now });
        Some(context)
    }

    /// Creates a new ReadIndex request for each batch of reads that has had no response for at least `interval` ticks. Returns
    /// the context bytes that identify each new request.
    pub(super) fn repeat(&mut self, now: u64, interval: u64) -> Vec<Vec<u8>> {
        let mut contexts = Vec::new();
        for at in 0..self.asked.len() {
            if now - self.asked[at].asked_tick >= interval {
                let (number, context) = self.question();
                self.asked[at].numbers.push(number);
                self.asked[at].asked_tick = now;
                contexts.push(context);
            }
        }
        contexts
    }

    pub(super) fn answer(&mut self, context: &[u8], index: u64) {
        let Some(number) = context.last_chunk().map(|number| u64::from_be_bytes(*number)) else { return };
        let own = [self.node.0, self.seed].into_iter().flat_map(u64::to_be_bytes);
        if context.len() != 24 || !own.eq(context[..16].iter().copied()) {
            return;
        }

        if let Some(at) = self.asked.iter().position(|round| round.numbers.contains(&number)) {
            self.answered.push((index, self.asked.swap_remove(at)));
        }
    }

    pub(super) fn take_done(&mut self, applied: u64) -> Outcomes {
        let done = self.answered.extract_if(.., |(index, _)| *index <= applied);
        let done: Vec<_> = done.flat_map(|(_, round)| round.tokens).map(|token| (token, Ok(()))).collect();
        self.count -= done.len();
        done
    }

    /// Removes the reads that have been pending for at least `timeout` ticks, and returns them as failed.
    pub(super) fn take_overdue(&mut self, now: u64, timeout: u64) -> Outcomes {
        let is_overdue = |round: &Round| now - round.since_tick >= timeout;
        let asked = self.asked.extract_if(.., |round| is_overdue(round));
        let answered = self.answered.extract_if(.., |(_, round)| is_overdue(round)).map(|(_, round)| round);
        let tokens = asked.chain(answered).flat_map(|round| round.tokens);
        let lost: Vec<_> = tokens.map(|token| (token, Err(ReadLost))).collect();
        self.count -= lost.len();
        lost
    }

    pub(super) fn fail_all(&mut self) -> Outcomes {
        let asked = self.asked.drain(..).map(|round| round.tokens);
        let answered = self.answered.drain(..).map(|(_, round)| round.tokens);
        let tokens = asked.chain(answered).flatten().chain(self.new.drain(..));
        let lost = tokens.map(|token| (token, Err(ReadLost))).collect();
        self.count = 0;
        lost
    }
}
