//! Detection of damaged cluster files, and the way back into the cluster.
//!
//! A node that has lost its log, identity or start count starts no member, so it cannot vote, and its cluster requests fail with
//! [`ClusterError::Damaged`]. It may have lost votes and acknowledged entries, so it must never use its node ID again. Instead, it
//! joins as a new node, and the leader removes the former one. The damaged directory is then renamed, never deleted.
//!
//! Only the log has checksums. The other files are checked against their signatures and against the log.
#![forbid(unsafe_code)]

use std::path::Path;
use std::sync::Arc;

use tokio::time::Instant;
use vswitch_proto::command::Role;
use vswitch_proto::id::ClusterId;
use vswitch_state::shared::Shared;

use super::address::{ADDRESS, MOBILITY, OwnAddress};
use super::backup_marker::{self, MARKER};
use super::duplicate_nodes::{STARTS, next_start};
use super::error::ClusterError;
use super::lifecycle::LOG;
use super::manage::is_heard;
use super::member::Member;
use super::recovery::replay_log;
use super::{ClusterHandle, Config, STEP_TIMEOUT};
use crate::identity::{AUTHORITY, Authority, IDENTITY, Identity, IdentityError};
use crate::lock;
use crate::log::{OpenError, Store};
use crate::problems::Source;
use crate::side_file::{FileError, list};
use crate::transport::tls::Credentials;
use crate::transport::wire::{Applicant, Response};

/// Reads and checks a member's files, and stores its address in `config`. Returns `None` if this node is not in a cluster.
pub(super) fn load_checked(config: &Config) -> Result<Option<Identity>, ClusterError> {
    let dir = &config.dir;
    let Some(identity) = Identity::load(dir)? else {
        // The start count is written after the identity.
        if dir.join(STARTS).exists() && !dir.join(list::LEFT.name).exists() {
            return Err(FileError::Damaged(dir.join(IDENTITY)).into());
        }
        return Ok(None);
    };
    if !identity.is_signed() || Credentials::new(Arc::new(identity.clone()), &config.clock).is_err() {
        return Err(FileError::Damaged(dir.join(IDENTITY)).into());
    }

    let host = &config.host_info;
    if config.listen.is_none() {
        *lock(&host.address) = ADDRESS.load_for(dir, identity.cluster);
    }
    *lock(&host.mobility) = MOBILITY.load_for(dir, identity.cluster).unwrap_or_default();

    let start = next_start(dir)?;
    let state = logged_state(config)?;
    if backup_marker::is_outdated(dir, &state, identity.node) {
        let is_only_voter = state.voters().map(|voter| voter.id).eq([identity.node]);
        return Err(ClusterError::Damaged(explain_backup(dir, is_only_voter)));
    }
    backup_marker::discard(dir);

    let is_sole_node = state.nodes().count() == 1;
    if let Err(error) = check_authority(dir, identity.cluster) {
        // A sole node would run until its certificate expires, although `cluster init` can repair it now without any loss.
        if is_sole_node {
            return Err(error.into());
        }
        AUTHORITY.entry.set_aside(dir, &error);
    }

    if is_sole_node {
        return Ok(Some(identity));
    }
    let Some(node) = state.node(identity.node) else { return Ok(Some(identity)) };
    if start <= node.info.start.count {
        return Err(FileError::Damaged(dir.join(STARTS)).into());
    }

    // A node that joined with `--listen` has no address file. It stays reachable if that option is removed.
    if config.own_address().is_none() {
        *lock(&host.address) = node.known_address().map(|listen| OwnAddress { listen, advertise: None });
    }
    // Trust the log's NAT flag, except on a learner, whose log may not record it yet.
    if node.info.is_behind_nat || node.role == Role::Voter {
        lock(&host.mobility).is_behind_nat = node.info.is_behind_nat;
    }
    Ok(Some(identity))
}

/// Returns the problem and the remedies for a node that was restored from an archive.
fn explain_backup(dir: &Path, is_only_voter: bool) -> String {
    let remedy = if is_only_voter {
        "stop vswitchd, and run `vswitchctl cluster recover --force-new-cluster --lost`"
    } else {
        how_to_rejoin(dir)
    };
    format!(
        "the cluster files come from a backup, so this node does not vote and its overlay networks are down: {remedy}; if you have \
         moved the node and it has not run since the backup, delete {} and restart vswitchd instead",
        dir.join(MARKER).display()
    )
}

fn how_to_rejoin(dir: &Path) -> &'static str {
    // Only voters have the CA key. A learner's host must not be given the voter token.
    if dir.join(AUTHORITY).exists() {
        "run `vswitchctl cluster join --token TOKEN ADDRESS` with a voter token and another node's address (after \
         `vswitchctl node rm --force --keep-tokens` on a voter, if this node's address has changed)"
    } else {
        "remove this node with `vswitchctl node rm --force --keep-tokens` on a voter, and run `vswitchctl cluster join --token \
         TOKEN ADDRESS` here"
    }
}

/// Checks the CA key, if this node has one.
fn check_authority(dir: &Path, cluster: ClusterId) -> Result<(), FileError> {
    let Some(key) = AUTHORITY.load(dir)? else { return Ok(()) };
    match Authority::of(&key) {
        Ok(authority) if authority.is_of(cluster) => Ok(()),
        _ => Err(FileError::Damaged(dir.join(AUTHORITY))),
    }
}

fn logged_state(config: &Config) -> Result<Shared, ClusterError> {
    replay_log(&Store::read_only(&config.dir.join(LOG)))
}

/// Returns the cluster state if the log is intact and lists no other node.
pub(super) fn state_of_sole_node(config: &Config) -> Option<Shared> {
    logged_state(config).ok().filter(|state| state.nodes().count() == 1)
}

impl ClusterHandle {
    /// Returns the problem and its remedy if a damaged file keeps this node out of its cluster. The cluster state is then unknown,
    /// although it looks empty.
    pub fn damage(&self) -> Option<String> {
        self.problems().message(Source::DamagedFile)
    }

    /// Records and logs a startup error that an unusable file has caused. Returns any other error.
    pub(super) fn note_damage(&self, error: ClusterError) -> Result<(), ClusterError> {
        use ClusterError::{Identity, Open, Snapshot};
        let config = &self.0.config;
        // An unreadable or newer file may be intact.
        let first_step = match &error {
            Identity(IdentityError::Io { source, .. }) | Open(OpenError::Io { source, .. })
                if source.kind() != std::io::ErrorKind::NotFound =>
            {
                "make it readable and restart vswitchd, or else "
            }
            Identity(IdentityError::Newer { .. }) => "upgrade vswitchd, or else ",
            _ => "",
        };

        let cause = match error {
            Identity(IdentityError::Io { path, source }) | Open(OpenError::Io { path, source }) => {
                format!("{} cannot be read ({source})", path.display())
            }
            Identity(IdentityError::Newer { path, .. }) => {
                format!("{} is damaged or was written by a newer vswitchd", path.display())
            }
            Identity(IdentityError::Damaged(path))
            | Open(OpenError::Foreign(path) | OpenError::Truncated(path) | OpenError::Corrupt(path)) => {
                format!("{} is {}", path.display(), if path.exists() { "damaged" } else { "missing" })
            }
            Snapshot(_) => format!("{} is damaged", config.dir.join(LOG).display()),
            ClusterError::Damaged(message) => {
                self.report_damage(message);
                return Ok(());
            }
            other => return Err(other),
        };

        let rejoin = how_to_rejoin(&config.dir);
        let remedy = match logged_state(config).map(|state| state.nodes().count()) {
            Ok(1) => "run `vswitchctl cluster init`, which keeps the networks".into(),
            Ok(_) => rejoin.into(),
            Err(_) => format!(
                "{rejoin}; if there is no other node, restore a snapshot or leave the cluster with --force"
            ),
        };

        self.report_damage(format!(
            "{cause}, so this node does not vote and its overlay networks are down: {first_step}{remedy}"
        ));
        Ok(())
    }

    fn report_damage(&self, message: String) {
        tracing::error!("{message}");
        self.problems().set_error(Source::DamagedFile, Some(message));
    }

    /// Renames the cluster directory if it is damaged. This node is then in no cluster.
    pub(super) fn set_damaged_files_aside(&self) -> Result<(), ClusterError> {
        if self.damage().is_none() {
            return Ok(());
        }

        let Config { dir, clock, .. } = &*self.0.config;
        let kept = dir.with_extension(format!("damaged-{}", clock()));
        vswitch_sys::replace::ignore_absent(std::fs::rename(dir, &kept))
            .map_err(|source| IdentityError::Io { path: dir.clone(), source })?;
        tracing::info!("the damaged cluster files are kept in {}", kept.display());
        self.problems().clear(Source::DamagedFile);
        Ok(())
    }
}

impl Member {
    /// Removes the old node entry of an applicant whose files were damaged, and returns that entry's role. The old node must be
    /// unreachable, and have the applicant's name and IP address. Only voters may remove nodes, so this needs the voter token.
    pub(super) async fn remove_former_node(&self, applicant: &Applicant) -> Result<Role, Response> {
        if applicant.role != Role::Voter
            || applicant.request != Applicant::rejoin_request(&applicant.public_key)
        {
            return Ok(applicant.role);
        }

        let _management_lock = self.management_lock.lock().await;
        let state = self.state();
        let former = state.nodes().find(|node| node.info.name == applicant.info.name && node.id != self.node);
        let Some(former) = former else { return Ok(applicant.role) };
        if former.info.address.ip() != applicant.info.address.ip() {
            return Ok(applicant.role);
        }
        // A repeated request finds the node that the first attempt has added.
        if state.is_settled(&applicant.proposal()) {
            return Ok(applicant.role);
        }

        // The daemon may have restarted a moment ago. The second check gives a new leader time to hear from the node.
        self.wait_for(Instant::now() + STEP_TIMEOUT, |view| !is_heard(view, former.id)).await;
        if !self.answers(former.id).await {
            self.remove(former.id, true).await?;
        }
        Ok(former.wanted)
    }
}
