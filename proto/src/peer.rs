//! Messages between the nodes of a replicated group, and the entries of its log.
//!
//! These types represent Raft's messages; they are encoded with postcard after a version byte. Each kind
//! contains exactly the fields that its receiver reads, so that most invalid messages cannot be represented.
//! Rules that types cannot express, for example that entries are consecutive, are checked by the receiver
//! against its own log before the protocol handles the message.
//!
//! Messages and their fields are named as in Ongaro's thesis, "Consensus: Bridging Theory and Practice"
//! (2014), chapters 3, 4, 6.4 (reads) and 9.6 (pre-vote).

use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::id::NodeId;

/// First byte of an encoded message.
pub const VERSION: u8 = 1;
/// Maximum size of an encoded message in bytes; snapshots are the largest messages.
pub const MESSAGE_BYTES_MAX: usize = 64 << 20;
/// Maximum size of a command in the log in bytes, which is twice the limit for an API request.
pub const COMMAND_BYTES_MAX: usize = 2 << 20;
/// Maximum number of voting members of a group.
pub const VOTERS_MAX: usize = 7;
/// Maximum number of members of a group.
pub const MEMBERS_MAX: usize = 1024;
/// Maximum size in bytes of the context that identifies a Raft read request. It consists of the node ID, a seed that is unique to
/// each daemon start, and a sequence number.
pub const CONTEXT_BYTES_MAX: usize = 24;

/// Message from one node to another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    pub from: NodeId,
    pub to: NodeId,
    /// The sender's term; 0 if it is irrelevant.
    pub term: u64,
    pub body: Body,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Body {
    /// Request to append entries after the entry at `index`, whose term is `log_term`.
    Append {
        index: u64,
        log_term: u64,
        commit: u64,
        entries: Vec<Entry>,
    },
    AppendAnswer {
        index: u64,
        commit: u64,
        rejected: Option<AppendRejected>,
    },
    /// Request for a vote. `index` and `log_term` describe the candidate's last log entry.
    Vote {
        pre: bool,
        index: u64,
        log_term: u64,
        commit: u64,
        commit_term: u64,
        transfer: bool,
    },
    /// Response to a vote request. If the vote is rejected, `commit` is the voter's commit index and `commit_term` is the term of
    /// the entry at that index. Otherwise, both are 0.
    VoteAnswer {
        pre: bool,
        rejected: bool,
        commit: u64,
        commit_term: u64,
    },
    Snapshot(Snapshot),
    Heartbeat {
        commit: u64,
        #[serde(with = "serde_bytes")]
        context: Vec<u8>,
    },
    HeartbeatAnswer {
        commit: u64,
        #[serde(with = "serde_bytes")]
        context: Vec<u8>,
    },
    TimeoutNow,
    ReadIndex {
        #[serde(with = "serde_bytes")]
        context: Vec<u8>,
    },
    /// With the index 0, this answers no read, and the context is a fingerprint of the leader's log.
    ReadIndexAnswer {
        index: u64,
        #[serde(with = "serde_bytes")]
        context: Vec<u8>,
    },
}

/// Details that a follower sends when it rejects an append request. They help the leader find the last entry that its log has in
/// common with the follower's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppendRejected {
    pub hint: u64,
    pub log_term: u64,
    /// Minimum index of a snapshot that the follower requests instead of entries, or 0 if it requests no snapshot.
    pub request_snapshot: u64,
}

/// Entry of the log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    pub term: u64,
    pub index: u64,
    pub payload: Payload,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Payload {
    /// Empty entry that a new leader appends first.
    Empty,
    /// Command for the group's state machine, in the state machine's encoding.
    Command(#[serde(with = "serde_bytes")] Vec<u8>),
    Membership(MembershipChange),
}

/// Set of membership changes that are applied together.
///
/// Several changes at once enter a joint configuration (joint consensus). An empty set leaves the joint configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembershipChange(pub Vec<MemberChange>);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberChange {
    /// Adds a member that receives the log but does not vote.
    AddLearner(NodeId),
    /// Promotes a learner to a voter, or adds a new voter.
    AddVoter(NodeId),
    /// Demotes a voter to a learner.
    Demote(NodeId),
    Remove(NodeId),
}

/// Members of the Raft group. Each list is sorted by ID. No node is in two lists, except that `outgoing` holds all previous
/// voters during a joint configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Members {
    pub voters: Vec<NodeId>,
    pub learners: Vec<NodeId>,
    /// Voters of the previous configuration. Empty unless the configuration is joint.
    pub outgoing: Vec<NodeId>,
    /// Members of `outgoing` that will become learners.
    pub learners_next: Vec<NodeId>,
}

/// State that results from applying the log up to `index`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    pub index: u64,
    pub term: u64,
    pub members: Members,
    /// State of the group's state machine, in its own encoding.
    #[serde(with = "serde_bytes")]
    pub machine: Vec<u8>,
}

/// Reason why bytes cannot be decoded as a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    #[error(
        "the message has version {0}, but this vswitchd uses version {VERSION}: run the same version on both nodes"
    )]
    Version(u8),
    #[error("the message is corrupt or truncated")]
    Malformed,
    #[error("the message exceeds a protocol limit")]
    TooLarge,
}

impl Message {
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_vec(&(VERSION, self)).expect("plain data into memory can always be encoded")
    }

    pub fn decode(bytes: &[u8]) -> Result<Message, DecodeError> {
        if bytes.len() > MESSAGE_BYTES_MAX {
            return Err(DecodeError::TooLarge);
        }
        let message: Message = match bytes.split_first() {
            Some((&VERSION, body)) => match postcard::take_from_bytes(body) {
                Ok((message, [])) => message,
                _ => return Err(DecodeError::Malformed),
            },
            Some((&version, _)) => return Err(DecodeError::Version(version)),
            None => return Err(DecodeError::Malformed),
        };
        if message.body.is_within_limits() { Ok(message) } else { Err(DecodeError::TooLarge) }
    }
}

impl Body {
    fn is_within_limits(&self) -> bool {
        match self {
            Body::Append { entries, .. } => entries.iter().all(|entry| entry.payload.is_within_limits()),
            Body::Snapshot(snapshot) => snapshot.members.is_within_limits(),
            Body::Heartbeat { context, .. }
            | Body::HeartbeatAnswer { context, .. }
            | Body::ReadIndex { context }
            | Body::ReadIndexAnswer { context, .. } => context.len() <= CONTEXT_BYTES_MAX,
            Body::AppendAnswer { .. } | Body::Vote { .. } | Body::VoteAnswer { .. } | Body::TimeoutNow => {
                true
            }
        }
    }
}

impl Payload {
    fn is_within_limits(&self) -> bool {
        match self {
            Payload::Empty => true,
            Payload::Command(bytes) => bytes.len() <= COMMAND_BYTES_MAX,
            Payload::Membership(MembershipChange(changes)) => changes.len() <= MEMBERS_MAX,
        }
    }
}

impl Members {
    /// Returns the current voters and, in a joint configuration, also the previous voters.
    pub fn all_voters(&self) -> impl Iterator<Item = NodeId> + use<'_> {
        let former = self.outgoing.iter().filter(|id| !self.voters.contains(id));
        self.voters.iter().chain(former).copied()
    }

    pub fn all(&self) -> impl Iterator<Item = NodeId> + use<'_> {
        self.all_voters().chain(self.learners.iter().copied())
    }

    pub fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// Whether `is_in` is true for a majority of the voters. A joint configuration needs a majority of both the old and the new
    /// voters.
    pub fn is_quorum(&self, is_in: impl Fn(NodeId) -> bool) -> bool {
        let majority = |voters: &[NodeId]| {
            voters.is_empty() || voters.iter().filter(|id| is_in(**id)).count() > voters.len() / 2
        };
        !self.voters.is_empty() && majority(&self.voters) && majority(&self.outgoing)
    }

    fn is_within_limits(&self) -> bool {
        self.voters.len() <= VOTERS_MAX
            && self.outgoing.len() <= VOTERS_MAX
            && self.voters.len() + self.learners.len() <= MEMBERS_MAX
            && self.learners_next.len() <= VOTERS_MAX
    }

    /// Whether this is a valid configuration: at least one voter, IDs in ascending order and not 0, and no
    /// node with two roles.
    pub fn is_sound(&self) -> bool {
        let ascends = |ids: &[NodeId]| {
            ids.first().is_none_or(|id| id.0 != 0) && ids.windows(2).all(|pair| pair[0] < pair[1])
        };
        let votes = |id: &NodeId| self.voters.contains(id) || self.outgoing.contains(id);
        [&self.voters, &self.learners, &self.outgoing, &self.learners_next]
            .into_iter()
            .all(|ids| ascends(ids))
            && !self.voters.is_empty()
            && !self.learners.iter().any(votes)
            && self.learners_next.iter().all(|id| self.outgoing.contains(id) && !self.voters.contains(id))
            && self.is_within_limits()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::vec;
    use proptest::prelude::*;

    fn ids(ids: &[u64]) -> Vec<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    fn message(body: Body) -> Message {
        Message { from: NodeId(1), to: NodeId(2), term: 7, body }
    }

    fn append(command: Vec<u8>) -> Message {
        let entries = vec![
            Entry { term: 6, index: 11, payload: Payload::Empty },
            Entry { term: 7, index: 12, payload: Payload::Command(command) },
        ];
        message(Body::Append { index: 10, log_term: 6, commit: 9, entries })
    }

    #[test]
    fn an_append_is_encoded_in_few_bytes() {
        let bytes = append(vec![0xaa, 0xbb]).encode();
        let expected = [
            1, // version
            1, 2, 7, // from, to, term
            0, 10, 6, 9, // Append after entry 10 of term 6, 9 are committed
            2, // entries
            6, 11, 0, // the first: term, index, empty
            7, 12, 1, 2, 0xaa, 0xbb, // the second: a command of two bytes
        ];
        assert_eq!(bytes, expected);
        assert_eq!(Message::decode(&bytes), Ok(append(vec![0xaa, 0xbb])));
    }

    #[test]
    fn versions_damage_and_limits() {
        let bytes = append(vec![1, 2, 3]).encode();
        for length in 0..bytes.len() {
            assert_eq!(Message::decode(&bytes[..length]), Err(DecodeError::Malformed), "{length}");
        }
        assert_eq!(Message::decode(&[&bytes[..], &[0]].concat()), Err(DecodeError::Malformed));
        assert_eq!(Message::decode(&[&[2], &bytes[1..]].concat()), Err(DecodeError::Version(2)));
        let long = append(vec![0; COMMAND_BYTES_MAX + 1]).encode();
        assert_eq!(Message::decode(&long), Err(DecodeError::TooLarge));
        let context = vec![0; CONTEXT_BYTES_MAX + 1];
        let long = message(Body::ReadIndex { context }).encode();
        assert_eq!(Message::decode(&long), Err(DecodeError::TooLarge));
        // A length prefix beyond the end of the message must not allocate memory.
        assert_eq!(
            Message::decode(&[1, 1, 2, 7, 0, 10, 6, 9, 255, 255, 255, 255, 15]),
            Err(DecodeError::Malformed)
        );
    }

    #[test]
    fn configurations_that_cannot_be() {
        let good = Members {
            voters: ids(&[1, 2, 4]),
            learners: ids(&[5]),
            outgoing: ids(&[1, 2, 3]),
            learners_next: ids(&[3]),
        };
        assert!(good.is_sound() && good.is_joint());
        assert_eq!(good.all().collect::<Vec<_>>(), ids(&[1, 2, 4, 3, 5]));
        let broken = |change: &dyn Fn(&mut Members)| {
            let mut members = good.clone();
            change(&mut members);
            !members.is_sound()
        };
        assert!(broken(&|m| m.voters.clear()));
        assert!(broken(&|m| m.voters = ids(&[2, 1])));
        assert!(broken(&|m| m.voters = ids(&[0, 1])));
        assert!(broken(&|m| m.learners = ids(&[4])));
        assert!(broken(&|m| m.learners = ids(&[3])));
        assert!(broken(&|m| m.learners_next = ids(&[1])));
        assert!(broken(&|m| m.voters = (1..=8).map(NodeId).collect()));
    }

    #[test]
    fn a_quorum_is_a_majority_of_each_configuration() {
        let three = Members { voters: ids(&[1, 2, 3]), ..Members::default() };
        assert!(three.is_quorum(|id| id.0 != 3) && !three.is_quorum(|id| id.0 == 3));
        let joint = Members { outgoing: ids(&[4, 5]), ..three };
        assert!(!joint.is_quorum(|id| id.0 < 5) && joint.is_quorum(|id| id.0 != 3));
        assert!(!Members::default().is_quorum(|_| true));
    }

    proptest! {
        #[test]
        fn any_bytes_are_decoded_or_refused(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let bytes = [&[VERSION][..], &bytes].concat();
            if let Ok(message) = Message::decode(&bytes) {
                prop_assert_eq!(Message::decode(&message.encode()), Ok(message));
            }
        }
    }
}
