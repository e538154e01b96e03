//! The state machine under test: the cluster's state machine, plus a running hash over all applied entries. The hash
//! distinguishes nodes that applied different entries, even if their states are equal.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::iter;

use vswitch_consensus::{StateMachine, Unreadable};
use vswitch_proto::command::SharedEnvelope;
use vswitch_proto::id::RequestId;
use vswitch_state::Rejected;
use vswitch_state::shared::{Shared, SharedApplied};

/// The injected bug skips one in every `SKIPPED` entries, counted over all nodes.
const SKIPPED: u64 = 200;

thread_local! {
    /// Number of entries since the bug was injected, or `None` if it is disabled.
    static PLANTED: Cell<Option<u64>> = const { Cell::new(None) };
    /// For each value that a running hash has had in this run, the value before it.
    static PREVIOUS: RefCell<BTreeMap<u64, u64>> = const { RefCell::new(BTreeMap::new()) };
}

/// Begins a run, and enables or disables the bug in all state machines of this thread.
pub fn begin_run(skips: bool) {
    PLANTED.set(skips.then_some(0));
    PREVIOUS.take();
}

fn is_left_out() -> bool {
    let count = PLANTED.get().map(|count| count + 1);
    PLANTED.set(count);
    count.is_some_and(|count| count % SKIPPED == 0)
}

#[derive(Debug, Clone, Default)]
pub struct Subject {
    pub shared: Shared,
    pub chain: u64,
}

impl Subject {
    /// Returns whether this machine has applied every entry that `other` has.
    pub fn includes(&self, other: &Subject) -> bool {
        PREVIOUS.with_borrow(|previous| {
            let mut history = iter::successors(Some(self.chain), |chain| previous.get(chain).copied());
            history.any(|chain| chain == other.chain)
        })
    }
}

/// FNV-1a hash.
pub fn hash(start: u64, bytes: &[u8]) -> u64 {
    bytes.iter().fold(start ^ 0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}

impl StateMachine for Subject {
    type Command = SharedEnvelope;
    type Outcome = Result<SharedApplied, Rejected>;

    fn request(envelope: &SharedEnvelope) -> RequestId {
        envelope.request_id
    }

    fn apply(&mut self, envelope: &SharedEnvelope) -> Result<SharedApplied, Rejected> {
        let before = self.chain;
        self.chain = hash(before, &postcard::to_vec(envelope).expect("plain data can be encoded"));
        PREVIOUS.with_borrow_mut(|previous| previous.insert(self.chain, before));

        if is_left_out() {
            return self.shared.clone().apply(envelope);
        }
        self.shared.apply(envelope)
    }

    fn outcome(&self, request: &RequestId) -> Option<Result<SharedApplied, Rejected>> {
        StateMachine::outcome(&self.shared, request)
    }

    fn level(&self) -> u8 {
        self.shared.level()
    }

    fn assigns_addresses(envelope: &SharedEnvelope) -> bool {
        Shared::assigns_addresses(envelope)
    }

    fn to_bytes(&self) -> Vec<u8> {
        [&self.chain.to_be_bytes()[..], &self.shared.to_bytes()].concat()
    }

    fn from_bytes(bytes: &[u8]) -> Result<Subject, Unreadable> {
        let (chain, shared) = bytes.split_first_chunk().ok_or(Unreadable::Damaged)?;
        Ok(Subject { chain: u64::from_be_bytes(*chain), shared: StateMachine::from_bytes(shared)? })
    }
}
