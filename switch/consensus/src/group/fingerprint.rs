//! Comparison of a member's log with that of a new leader by content.
//!
//! Raft assumes that two logs are identical up to an entry with the same index and term. But a voter that was restored from a backup
//! has forgotten its votes, so a term can be won twice, with different entries. Until a member has acknowledged its log, a leader
//! therefore precedes each append request with a fingerprint of the log before the entries in that request. It also answers the
//! first acknowledgment with one, because that can cover entries that were not in the request.
//!
//! A fingerprint is the context of a ReadIndex answer with the index 0. Earlier versions ignore that message, and no leader answers a
//! real read with that index. A heartbeat cannot carry it, because heartbeats also carry contexts that learners choose.

use sha2::{Digest, Sha256};
use vswitch_proto::id::NodeId;
use vswitch_proto::peer::{Body, CONTEXT_BYTES_MAX, Message, Payload};

use super::raft_node::RaftNode;

/// Length of the index and term with which a fingerprint begins.
const POSITION_BYTES: usize = 16;
/// Maximum number of entries in a fingerprint. Different histories can end alike, with a retried request or a membership change.
const ENTRIES_MAX: usize = CONTEXT_BYTES_MAX - POSITION_BYTES;

/// Length of the part of an entry that is hashed. A command begins with its random request ID, and can be megabytes long.
const HASHED_BYTES_MAX: usize = 256;

/// Hashes the non-empty entries from `index` backward. Returns `None` if there are none, or if the entry at `index` is not on disk.
///
/// Each entry adds one byte of the hash so far, so that logs which were compacted at different points can still be compared. If they
/// have only one entry in common, a difference is therefore missed once in 256 times.
fn of_log(raft: &RaftNode, index: u64) -> Option<Vec<u8>> {
    let mut fingerprint = [index.to_be_bytes(), raft.known_term(index)?.to_be_bytes()].concat();
    let entries = (1..=index).rev().map_while(|earlier| raft.entry(earlier));

    let mut hash = Sha256::new();
    for entry in entries.filter(|entry| entry.payload != Payload::Empty).take(ENTRIES_MAX) {
        let bytes = postcard::to_vec(&entry).expect("plain data into memory can always be encoded");
        hash.update(&bytes[..bytes.len().min(HASHED_BYTES_MAX)]);
        fingerprint.push(hash.clone().finalize()[0]);
    }

    (fingerprint.len() > POSITION_BYTES).then_some(fingerprint)
}

/// Returns the fingerprint that must precede the outgoing `message`, if there is one.
pub(super) fn before(message: &Message, raft: &RaftNode) -> Option<Message> {
    let Body::Append { index, .. } = message.body else { return None };
    Some(Message { body: for_member(message.to, index, raft)?, ..*message })
}

/// Returns the fingerprint with which to answer the incoming `message`, if there is one.
pub(super) fn in_reply_to(message: &Message, raft: &RaftNode) -> Option<Message> {
    let Body::AppendAnswer { index, rejected: None, .. } = message.body else { return None };
    let body = for_member(message.from, index, raft)?;
    Some(Message { from: message.to, to: message.from, term: raft.term(), body })
}

fn for_member(member: NodeId, index: u64, raft: &RaftNode) -> Option<Body> {
    if raft.progress(member)?.matched > 0 {
        return None;
    }

    Some(Body::ReadIndexAnswer { index: 0, context: of_log(raft, index)? })
}

/// Returns whether `context` is the fingerprint of a log that differs from this node's up to an entry with the same index and term.
pub(super) fn differs(context: &[u8], raft: &RaftNode) -> bool {
    let own = context.first_chunk().and_then(|index| of_log(raft, u64::from_be_bytes(*index)));
    own.is_some_and(|own| {
        context.starts_with(&own[..POSITION_BYTES])
            && own.iter().zip(context).any(|(own, other)| own != other)
    })
}
