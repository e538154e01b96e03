//! Pending proposals of this node.

use std::collections::BTreeSet;

use vswitch_proto::id::RequestId;

const PROPOSALS_MAX: usize = 4096;
/// Maximum total size of uncommitted proposals, in bytes.
pub(super) const UNCOMMITTED_BYTES_MAX: usize = 4 << 20;

#[derive(Default)]
pub(super) struct Proposals {
    /// Raft term in which this node accepted the pending proposals. It is 0 if this node is not the leader.
    term: u64,
    open: BTreeSet<RequestId>,
    /// Encoded commands that are waiting to be appended to the log as one batch. Their request IDs are also in `open`, the set of
    /// all pending proposals.
    queue: Vec<(RequestId, Vec<u8>)>,
    queue_bytes: usize,
}

impl Proposals {
    pub(super) fn count(&self) -> usize {
        self.open.len()
    }

    pub(super) fn contains(&self, request: &RequestId) -> bool {
        self.open.contains(request)
    }

    pub(super) fn has_queued(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Returns whether another command of `bytes` bytes fits within the limits on pending proposals. `uncommitted` is the size of
    /// the uncommitted commands in the log. The size limit does not apply when nothing else is uncommitted.
    pub(super) fn has_room(&self, bytes: usize, uncommitted: usize) -> bool {
        let uncommitted = uncommitted + self.queue_bytes;
        self.open.len() < PROPOSALS_MAX && (uncommitted == 0 || uncommitted + bytes <= UNCOMMITTED_BYTES_MAX)
    }

    pub(super) fn add(&mut self, request: RequestId, command: Vec<u8>) {
        self.queue_bytes += command.len();
        self.queue.push((request, command));
        self.open.insert(request);
    }

    pub(super) fn take_queue(&mut self) -> (Vec<RequestId>, Vec<Vec<u8>>) {
        self.queue_bytes = 0;
        std::mem::take(&mut self.queue).into_iter().unzip()
    }

    pub(super) fn remove(&mut self, request: &RequestId) -> bool {
        self.open.remove(request)
    }

    /// Records the current Raft term. If the term changed, abandons all pending proposals and returns their request IDs.
    pub(super) fn enter_term(&mut self, term: u64) -> BTreeSet<RequestId> {
        if term == self.term {
            return BTreeSet::new();
        }

        self.term = term;
        self.give_up()
    }

    pub(super) fn give_up(&mut self) -> BTreeSet<RequestId> {
        self.queue.clear();
        self.queue_bytes = 0;
        std::mem::take(&mut self.open)
    }
}
