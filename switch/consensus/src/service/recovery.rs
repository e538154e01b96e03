//! Recovery of a cluster from one voter's files, while its daemon is stopped.
#![forbid(unsafe_code)]

use std::path::Path;

use vswitch_proto::id::NodeId;
use vswitch_proto::peer::Payload;
use vswitch_state::shared::Shared;

use super::backup_marker::{self, MARKER};
use super::error::ClusterError;
use super::lifecycle::LOG;
use super::lost_changes::WITNESSES;
use super::snapshot::{self, SnapshotFileError};
use super::{Config, address};
use crate::identity::{Authority, Identity, IdentityError, new_key, remove};
use crate::log::{InitialLog, Store, create};
use crate::state_machine::{StateMachine, decode};
use crate::transport::wire::Refusal;

/// Whether a recovery keeps or replaces the CA, and with it the join tokens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tokens {
    Keep,
    Replace,
}

/// Recovers the cluster with this node as its only member, after the other nodes are permanently lost. The daemon must not be
/// running.
///
/// All entries in this node's log are applied, even if they are not known to be committed, because they may have been
/// acknowledged to a client. The other nodes must rejoin, and are rejected if they return with their old data. If `config` has no
/// listen address, the node keeps its current address.
pub fn recover(config: &Config, tokens: Tokens) -> Result<NodeId, ClusterError> {
    let dir = &config.dir;
    let mut identity = Identity::load(dir)?.ok_or(ClusterError::NotInACluster)?;
    let path = dir.join(LOG);
    let mut state = replay_log(&Store::at(&path))?;
    if tokens == Tokens::Keep && backup_marker::is_outdated(dir, &state, identity.node) {
        return Err(ClusterError::OutdatedTokens);
    }

    let known = state.node(identity.node).map(|node| node.info.clone());
    let info = match (config.listen, known) {
        (Some(_), _) => config.info(),
        (None, Some(known)) => known,
        (None, None) => return Err(ClusterError::Fenced(Refusal::Removed(identity.node))),
    };

    let authority = own_authority(dir, &state)?;
    let now_ms = (config.clock)();
    let reduced = snapshot::reduce(&mut state, Some(identity.node), &info, authority.certificate(), now_ms);
    reduced.map_err(SnapshotFileError::Misfit)?;

    authority.save(dir)?;
    address::follow_configuration(config, identity.cluster)?;

    let successor = match tokens {
        Tokens::Keep => None,
        Tokens::Replace => Some(replace_authority(config, &mut state, &identity, &authority)?),
    };

    let recovered = dir.join("log.recovered");
    remove(&recovered)?;
    create(&recovered, identity.node, InitialLog::founder(&state))?;

    // Incrementing the recovery count locks out the other nodes.
    identity.recoveries += 1;
    identity.save(dir)?;

    let io = |source| IdentityError::Io { path: path.clone(), source };
    let kept = dir.join("log.before-recovery");
    remove(&kept)?;
    std::fs::hard_link(&path, &kept).map_err(io)?;
    std::fs::rename(&recovered, &path).map_err(io)?;
    remove(&dir.join(WITNESSES))?;
    std::fs::File::open(dir).and_then(|dir| dir.sync_all()).map_err(io)?;

    // After a crash, the daemon does this itself, as for any rotation in its log.
    if let Some((authority, renewed)) = successor {
        authority.save(dir)?;
        Identity { recoveries: identity.recoveries, ..renewed }.save(dir)?;
        Authority::forget_next(dir)?;
    }

    remove(&dir.join(MARKER))?;
    Ok(identity.node)
}

/// Creates a CA that replaces `former` in `state`, and returns it with this node's new identity. Only the next CA's file is written,
/// which has no effect until `state` is stored.
fn replace_authority(
    config: &Config,
    state: &mut Shared,
    identity: &Identity,
    former: &Authority,
) -> Result<(Authority, Identity), ClusterError> {
    let now_ms = (config.clock)();
    let next = Authority::create(identity.cluster, now_ms)?;
    // With the cross-signed certificate, the other nodes still recognize this one, and so learn that they are rejected.
    let cross = former.certify(&next, now_ms)?;
    next.save_as_next(&config.dir)?;

    let authority = next.certificate().to_vec();
    snapshot::replace_authority(state, identity.node, &authority, &cross, now_ms)
        .map_err(SnapshotFileError::Misfit)?;

    let (key, public_key) = new_key()?;
    let issued = next.sign(identity.node, &public_key, now_ms)?;
    let trusted = vec![authority.clone()];
    Ok((next, Identity { issued, key, authority, cross, trusted, ..identity.clone() }))
}

/// Loads the cluster's current CA from disk, or the previous CA if this node has only that key.
fn own_authority(dir: &Path, state: &Shared) -> Result<Authority, ClusterError> {
    let stored = Authority::load(dir)?;
    if let Ok(Some(next)) = Authority::load_next(dir)
        && state.authorities().is_some_and(|authorities| authorities.current == next.certificate())
    {
        return Ok(next);
    }
    stored.ok_or(ClusterError::NoAuthority)
}

pub(super) fn replay_log(store: &Store) -> Result<Shared, ClusterError> {
    let (_log, recovered) = store.open()?;
    let (mut state, applied) = match &recovered.snapshot {
        Some(snapshot) => {
            (Shared::from_bytes(&snapshot.machine).map_err(SnapshotFileError::from)?, snapshot.index)
        }
        None => (Shared::new(), 0),
    };

    for entry in recovered.entries.iter().filter(|entry| entry.index > applied) {
        if let Payload::Command(bytes) = &entry.payload {
            let envelope = decode(bytes).map_err(|_| store.corrupt())?;
            // A rejected command is a valid result.
            _ = StateMachine::apply(&mut state, &envelope);
        }
    }
    Ok(state)
}
