//! Snapshot files of the cluster state, used for backups.
//!
//! A file consists of a magic number, a format version, a SHA-256 digest of the remaining bytes, a header, and the state. It
//! contains no keys or tokens.
#![forbid(unsafe_code)]

use sha2::{Digest as _, Sha256};
use vswitch_proto::api::{SNAPSHOT_BYTES_MAX, SnapshotSummary};
use vswitch_proto::command::{NodeInfo, Role, SharedChange, SharedCommand, SharedEnvelope};
use vswitch_proto::id::{ClusterId, NodeId, RequestId};
use vswitch_proto::stored::Levels;

use crate::version;
use vswitch_state::shared::Shared;
use vswitch_state::{Rejected, SnapshotError};

const MAGIC: &[u8] = b"vswitch snapshot\n";
/// Version of the snapshot file format. It is independent of the protocol level of the state in the file.
const VERSION: u8 = 2;

#[derive(Debug, thiserror::Error)]
pub enum SnapshotFileError {
    #[error("this is not a snapshot of a vswitch cluster: check that you specified the right file")]
    Foreign,
    #[error(
        "the snapshot has file format {0}, but vswitchd {own} reads format {VERSION}: use the version that wrote it",
        own = version()
    )]
    OtherFormat(u8),
    #[error(
        "the snapshot has protocol level {level}, written by vswitchd {writer}, but this is vswitchd {own}, which supports \
         {levels}: use the newer vswitchd", own = version(), levels = Levels::own()
    )]
    Newer { level: u8, writer: String },
    #[error("the snapshot is damaged or truncated: use another snapshot")]
    Damaged,
    #[error(
        "the snapshot is larger than {SNAPSHOT_BYTES_MAX} bytes: check that you specified the right file"
    )]
    TooLarge,
    #[error(transparent)]
    State(#[from] SnapshotError),
    #[error("the snapshot cannot be restored on this node: {0}")]
    Misfit(#[from] Rejected),
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct SnapshotHeader {
    cluster: ClusterId,
    applied: u64,
    taken_at_ms: u64,
    version: String,
}

vswitch_proto::record!(unleveled SnapshotHeader { cluster, applied, taken_at_ms, version });

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SnapshotFile {
    header: SnapshotHeader,
    pub(super) state: Shared,
}

pub(super) fn write(state: &Shared, cluster: ClusterId, applied: u64, taken_at_ms: u64) -> Vec<u8> {
    let header = SnapshotHeader { cluster, applied, taken_at_ms, version: version().into() };
    let body =
        postcard::to_vec(&(header, state.to_bytes())).expect("plain data into memory can always be encoded");
    [MAGIC, &[VERSION], &Sha256::digest(&body)[..], &body].concat()
}

pub(super) fn read(bytes: &[u8]) -> Result<SnapshotFile, SnapshotFileError> {
    if bytes.len() > SNAPSHOT_BYTES_MAX {
        return Err(SnapshotFileError::TooLarge);
    }

    let rest = bytes.strip_prefix(MAGIC).ok_or(SnapshotFileError::Foreign)?;
    let rest = match rest.split_first() {
        Some((&VERSION, rest)) => rest,
        Some((&found @ 1.., _)) => return Err(SnapshotFileError::OtherFormat(found)),
        _ => return Err(SnapshotFileError::Damaged),
    };

    let (digest, body) = rest.split_first_chunk::<32>().ok_or(SnapshotFileError::Damaged)?;
    if Sha256::digest(body)[..] != *digest {
        return Err(SnapshotFileError::Damaged);
    }

    let (header, state): (SnapshotHeader, Vec<u8>) = match postcard::take_from_bytes(body) {
        Ok((parts, [])) => parts,
        _ => return Err(SnapshotFileError::Damaged),
    };

    match Shared::from_bytes(&state) {
        Ok(state) => Ok(SnapshotFile { header, state }),
        Err(SnapshotError::Newer(level)) => Err(SnapshotFileError::Newer { level, writer: header.version }),
        Err(error) => Err(error.into()),
    }
}

impl SnapshotFile {
    pub(super) fn summary(&self) -> SnapshotSummary {
        SnapshotSummary {
            cluster: self.header.cluster,
            applied: self.header.applied,
            taken_at_ms: self.header.taken_at_ms,
            digest: hex::encode(self.state.digest()),
            nodes: self.state.nodes().map(|node| node.info.name.clone()).collect(),
            networks: self.state.networks().map(|network| network.name.clone()).collect(),
            leases: self.state.leases().count() as u64,
        }
    }
}

/// Removes all nodes but one from a cluster state, releases their address allocations, and returns the remaining node's ID.
///
/// The remaining node is `node` if given, otherwise the node named in `info`, otherwise any voter. If the state has no nodes, a
/// new node is added. `authority` is the certificate of the CA to use from then on.
pub(super) fn reduce(
    state: &mut Shared,
    node: Option<NodeId>,
    info: &NodeInfo,
    authority: &[u8],
    at_ms: u64,
) -> Result<NodeId, Rejected> {
    let own = reduce_nodes(state, node, info, at_ms)?;
    if state.authorities().is_none_or(|before| before.current != authority) {
        replace_authority(state, own, authority, &[], at_ms)?;
    }
    Ok(own)
}

/// Makes `authority` the only trusted CA in a state whose only node is `own`. `cross` is its cross-signed certificate, if any.
pub(super) fn replace_authority(
    state: &mut Shared,
    own: NodeId,
    authority: &[u8],
    cross: &[u8],
    at_ms: u64,
) -> Result<(), Rejected> {
    let before = state.authorities().cloned();
    let mut apply = |change| apply(state, own, change, at_ms);
    let generation = before.as_ref().map_or(0, |before| before.generation);
    if before.as_ref().is_some_and(|before| !before.former.is_empty()) {
        apply(SharedChange::DropAuthority { generation })?;
    }

    let certificate = authority.to_vec();
    apply(SharedChange::RotateAuthority { certificate, cross: cross.to_vec() })?;
    apply(SharedChange::TakeAuthority { generation: generation + 1 })?;
    if before.is_some() {
        apply(SharedChange::DropAuthority { generation: generation + 1 })?;
    }
    Ok(())
}

pub(super) fn apply(
    state: &mut Shared,
    from: NodeId,
    change: SharedChange,
    at_ms: u64,
) -> Result<(), Rejected> {
    let request_id = RequestId(rand::random());
    let command = SharedCommand { from, asked_at: state.requests(), change };
    state.apply(&SharedEnvelope { request_id, at_ms, command }).map(drop)
}

fn reduce_nodes(
    state: &mut Shared,
    node: Option<NodeId>,
    info: &NodeInfo,
    at_ms: u64,
) -> Result<NodeId, Rejected> {
    let named = state.nodes().find(|node| node.info.name == info.name).map(|node| node.id);
    let voters: Vec<NodeId> = state.voters().map(|node| node.id).collect();
    let all: Vec<NodeId> = state.nodes().map(|node| node.id).collect();
    let behind_nat = node
        .or(named)
        .and_then(|own| state.node(own))
        .map(|own| own.info.clone())
        .filter(|own| own.is_behind_nat);

    let mut apply = |from: NodeId, change: SharedChange| apply(state, from, change, at_ms);
    let Some(own) = node.or(named).or(voters.first().copied()) else {
        apply(NodeId(1), SharedChange::AddNode { info: info.clone(), role: Role::Voter })?;
        return Ok(NodeId(1));
    };

    // The last voter cannot be removed, and the voter limit may prevent a promotion. So keep one voter until this node is
    // promoted.
    let last = if voters.contains(&own) { None } else { voters.first().copied() };
    for node in all.into_iter().filter(|node| *node != own && Some(*node) != last) {
        apply(own, SharedChange::RemoveNode { node })?;
    }

    if let Some(old) = behind_nat {
        // Such a node cannot be promoted. Until the last step, it gets an address that no other node has.
        let info = NodeInfo { is_behind_nat: false, address: (old.vtep, old.address.port()).into(), ..old };
        apply(own, SharedChange::UpdateNode { node: own, info })?;
    }
    if let Some(last) = last {
        apply(own, SharedChange::SetRole { node: own, role: Role::Voter })?;
        apply(own, SharedChange::RemoveNode { node: last })?;
    }

    apply(own, SharedChange::UpdateNode { node: own, info: info.clone() })?;
    Ok(own)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn info(at: u8) -> NodeInfo {
        NodeInfo {
            name: format!("host{at}").parse().unwrap(),
            address: ([10, 0, 0, at], 7946).into(),
            vtep: [10, 0, 0, at].into(),
            version: "1".into(),
            certificate: None,
            levels: Levels::own(),
            start: Default::default(),
            prefixes: Vec::new(),
            is_behind_nat: false,
        }
    }

    /// Builds a state with `nodes` nodes, of which `voters` are voters. If there are more nodes than voters, the last node is a
    /// learner.
    fn state(nodes: u8, voters: u64) -> Shared {
        let mut state = Shared::new();
        for at in 1..=nodes {
            let change = SharedChange::AddNode { info: info(at), role: Role::Voter };
            apply(&mut state, change);
        }
        for node in 2..=voters {
            apply(&mut state, SharedChange::SetRole { node: NodeId(node), role: Role::Voter });
        }
        state
    }

    fn apply(state: &mut Shared, change: SharedChange) {
        let request_id = RequestId(rand::random());
        let command = SharedCommand { from: NodeId(1), asked_at: 0, change };
        state.apply(&SharedEnvelope { request_id, at_ms: 1, command }).unwrap();
    }

    #[test]
    fn reduced_state_has_one_node() {
        for (node, info_of, expected) in [
            (None, info(2), 2),
            (Some(NodeId(3)), info(3), 3),
            (None, info(9), 9),
            (None, info(77), 1),
            (Some(NodeId(9)), info(1), 9),
        ] {
            let mut state = state(9, 7);
            assert_eq!(reduce(&mut state, node, &info_of, &[1], 5).unwrap(), NodeId(expected));
            let left: Vec<_> = state.nodes().collect();
            assert_eq!((left.len(), left[0].id, left[0].role), (1, NodeId(expected), Role::Voter));
            assert_eq!(left[0].info, info_of);
            assert_eq!(Shared::from_bytes(&state.to_bytes()).unwrap(), state);
        }
        let mut fresh = Shared::new();
        assert_eq!(reduce(&mut fresh, None, &info(1), &[1], 5).unwrap(), NodeId(1));
        assert_eq!(fresh.voters().count(), 1);
        assert_eq!(fresh.authorities().unwrap().trusted().collect::<Vec<_>>(), [[1]]);
        // Test with the same CA, and with a different CA while a previous CA is still trusted.
        for (authority, generation) in [(1, 1), (2, 2)] {
            reduce(&mut fresh, Some(NodeId(1)), &info(1), &[authority], 6).unwrap();
            assert_eq!(fresh.authorities().unwrap().generation, generation);
            assert_eq!(fresh.authorities().unwrap().trusted().collect::<Vec<_>>(), [[authority]]);
            assert_eq!(fresh.behind_authority().count(), 0);
        }
        super::apply(
            &mut fresh,
            NodeId(1),
            SharedChange::RotateAuthority { certificate: vec![3], cross: vec![] },
            7,
        )
        .unwrap();
        reduce(&mut fresh, Some(NodeId(1)), &info(1), &[4], 8).unwrap();
        assert_eq!(fresh.authorities().unwrap().trusted().collect::<Vec<_>>(), [[4]]);
    }

    #[test]
    fn damaged_snapshot_file_is_refused() {
        let state = state(3, 3);
        let bytes = write(&state, ClusterId([7; 16]), 42, 99);
        let snapshot = read(&bytes).unwrap();
        assert_eq!(snapshot.state, state);
        let summary = snapshot.summary();
        assert_eq!((summary.applied, summary.nodes.len(), summary.taken_at_ms), (42, 3, 99));
        assert_eq!(summary.digest, hex::encode(state.digest()));

        assert!(matches!(read(b"PK"), Err(SnapshotFileError::Foreign)));
        for length in MAGIC.len()..bytes.len() {
            assert!(matches!(read(&bytes[..length]), Err(SnapshotFileError::Damaged)), "{length}");
        }
        for at in MAGIC.len() + 1..bytes.len() {
            let mut bad = bytes.clone();
            bad[at] ^= 1;
            assert!(matches!(read(&bad), Err(SnapshotFileError::Damaged)), "{at}");
        }
        let mut newer = bytes;
        for other in [1, 3] {
            newer[MAGIC.len()] = other;
            assert!(matches!(read(&newer), Err(SnapshotFileError::OtherFormat(found)) if found == other));
        }
    }
}
