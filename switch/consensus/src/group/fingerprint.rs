//! Comparison of a member's log with that of a new leader by content.
//!
//! Raft assumes that two logs are identical up to an entry with the same index and term. But a voter that was restored from a backup
//! has forgotten its votes, so a term can be won twice, with different entries. Until a member has acknowledged its log, a leader
//! therefore precedes each append request with a fingerprint of the log before the entries in that request.
//!
//! The fingerprint is the context of an extra heartbeat, which commits nothing. Heartbeats also carry the contexts of reads, which
//! learners choose, so a read must not have a context of this length.

use sha2::{Digest, Sha256};
use vswitch_proto::peer::{Body, Message, Payload};

use super::raft_node::RaftNode;

/// Length of the index and term with which a fingerprint begins.
const POSITION_BYTES: usize = 16;
const FINGERPRINT_BYTES: usize = POSITION_BYTES + 4;

/// Length of the part of an entry that is hashed. A command begins with its random request ID, and can be megabytes long.
const HASHED_BYTES_MAX: usize = 256;

/// Hashes the entries from `index` back to the last one that is not empty. Returns `None` if the log lacks one of them.
fn of_log(raft: &RaftNode, index: u64) -> Option<Vec<u8>> {
    let mut hash = Sha256::new();
    for earlier in (1..=index).rev() {
        let entry = raft.entry(earlier)?;
        let bytes = postcard::to_vec(&entry).expect("plain data into memory can always be encoded");
        hash.update(&bytes[..bytes.len().min(HASHED_BYTES_MAX)]);
        if entry.payload != Payload::Empty {
            break;
        }
    }

    let term = raft.known_term(index)?;
    let mut fingerprint = [&index.to_be_bytes()[..], &term.to_be_bytes(), &hash.finalize()].concat();
    fingerprint.truncate(FINGERPRINT_BYTES);
    Some(fingerprint)
}

pub(super) fn is_fingerprint(context: &[u8]) -> bool {
    context.len() == FINGERPRINT_BYTES
}

/// Returns the heartbeat that must precede `message`, if there is one.
pub(super) fn heartbeat_before(message: &Message, raft: &RaftNode) -> Option<Message> {
    let Body::Append { index, .. } = message.body else { return None };
    if raft.progress(message.to)?.matched > 0 {
        return None;
    }

    Some(Message { body: Body::Heartbeat { commit: 0, context: of_log(raft, index)? }, ..*message })
}

/// Returns whether `body` answers such a heartbeat. The `raft` crate must not see it, because it would repeat the append request.
pub(super) fn is_answer(body: &Body) -> bool {
    matches!(body, Body::HeartbeatAnswer { context, .. } if is_fingerprint(context))
}

/// Returns whether `context` is the fingerprint of a log that differs from this node's up to an entry with the same index and term.
pub(super) fn differs(context: &[u8], raft: &RaftNode) -> bool {
    if !is_fingerprint(context) {
        return false;
    }

    let own = context.first_chunk().and_then(|index| of_log(raft, u64::from_be_bytes(*index)));
    own.is_some_and(|own| own[..POSITION_BYTES] == context[..POSITION_BYTES] && own != context)
}
