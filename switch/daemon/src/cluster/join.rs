//! Automatic join at daemon startup, configured with `--cluster-store` and `--join-token-file`.
//!
//! Other nodes may start later than this one, so the join is retried while no node is reachable. If the cluster refuses this
//! node, the daemon logs the reason and does not retry. Local networks and containers work in either case.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use vswitch_consensus::problems::Source;
use vswitch_proto::address::HostPort;
use vswitch_proto::api::{ClusterJoin, JoinToken};
use vswitch_proto::text::decode;

use crate::config::ClusterStore;
use crate::control::host_addresses::missing_address;
use crate::shared::Daemon;
use crate::shared::waits::{Pauses, Wanted};
use vswitch_consensus::LinkError;
use vswitch_consensus::service::ClusterError;
use vswitch_sys::task;

const PAUSES: Pauses = Pauses { first: Duration::from_secs(1), longest: Duration::from_secs(30) };
const TOKEN_BYTES_MAX: u64 = 4096;

/// Reason why a join attempt failed.
#[derive(Debug, thiserror::Error)]
enum Setback {
    #[error("cannot read the join token from {}: {error}; check --join-token-file", path.display())]
    Token { path: PathBuf, error: std::io::Error },
    #[error("cannot find the address of {node}: {error}; check --cluster-store and DNS")]
    Lookup { node: HostPort, error: std::io::Error },
    #[error("this host does not have its cluster address {0} yet")]
    NoAddress(IpAddr),
    #[error("{0}")]
    NoRoute(String),
    #[error(transparent)]
    Cluster(#[from] ClusterError),
}

/// Joins the cluster in the background, and retries until this node has joined or is refused.
pub fn join_when_possible(daemon: &Arc<Daemon>, store: ClusterStore) {
    let daemon = Arc::clone(daemon);
    let store = Arc::new(store);
    task::spawn(async move {
        let Err(reason) = join(&daemon, &store).await else { return };
        let context = (Arc::clone(&daemon), store);
        daemon.wait_for(Wanted::Membership, &reason, PAUSES, context, |(daemon, store)| async move {
            join(&daemon, &store).await
        });
    });
}

/// Attempts to join the cluster once. Returns an error, with the reason, if the attempt should be retried.
async fn join(daemon: &Arc<Daemon>, store: &ClusterStore) -> Result<(), String> {
    // The user may have joined this node to a cluster manually. A single-node cluster does not count, because joining either
    // replaces it or reports a conflict. Only the user may replace a damaged membership.
    if daemon.cluster.state().nodes().count() >= 2 || daemon.cluster.damage().is_some() {
        return Ok(());
    }
    if let Some(address) = daemon.config.listen.and_then(|_| missing_address(daemon)) {
        return Err(Setback::NoAddress(address).to_string());
    }

    match attempt(daemon, store).await {
        Ok(()) | Err(Setback::Cluster(ClusterError::InACluster(_))) => Ok(()),
        Err(setback) if setback.is_final() => {
            daemon.problems.set_error(Source::JoinRefusal, Some(setback.to_string()));
            tracing::error!("this node cannot join the cluster: {setback}");
            Ok(())
        }
        Err(setback) => Err(format!("cannot join the cluster yet: {setback}")),
    }
}

async fn attempt(daemon: &Arc<Daemon>, store: &ClusterStore) -> Result<(), Setback> {
    // The daemon only starts without a token file if the node is already in a cluster, possibly a single-node one.
    let Some(token_file) = &store.token_file else { return Ok(()) };
    let token = read_token(token_file)?;
    let addresses = look_up(&store.nodes).await?;
    let request = ClusterJoin {
        addresses,
        names: Vec::new(),
        token,
        discard: false,
        allow_unencrypted: false,
        advertise_addr: None,
    };
    let joined = super::join(daemon, &request).await.map_err(|error| Setback::NoRoute(error.message))??;
    tracing::info!(cluster = %joined.cluster, node = joined.node.0, "this node has joined the cluster");
    Ok(())
}

/// Resolves the nodes' host names. Succeeds if at least one name resolves.
async fn look_up(nodes: &[HostPort]) -> Result<Vec<SocketAddr>, Setback> {
    let mut addresses = Vec::new();
    let mut setback = None;
    for node in nodes {
        match tokio::net::lookup_host((node.host.as_str(), node.port)).await {
            Ok(found) => addresses.extend(found),
            Err(error) => setback = Some(Setback::Lookup { node: node.clone(), error }),
        }
    }
    match setback {
        Some(setback) if addresses.is_empty() => Err(setback),
        _ => Ok(addresses),
    }
}

fn read_token(path: &Path) -> Result<JoinToken, Setback> {
    let failed = |error| Setback::Token { path: path.into(), error };
    let file = File::open(path).map_err(failed)?;
    if file.metadata().map_err(failed)?.permissions().mode() & 0o077 != 0 {
        tracing::warn!(path = %path.display(), "the join token file is readable by other users; run chmod 600 on it");
    }
    let mut bytes = Vec::new();
    file.take(TOKEN_BYTES_MAX).read_to_end(&mut bytes).map_err(failed)?;
    let text = decode(&bytes).map_err(|error| failed(io::Error::new(ErrorKind::InvalidData, error)))?;
    Ok(JoinToken(text.trim().into()))
}

impl Setback {
    fn is_final(&self) -> bool {
        let Setback::Cluster(error) = self else { return false };
        match error {
            ClusterError::NoQuorum { .. } | ClusterError::NobodyLeads { .. } => false,
            // The network to the other nodes may not be up yet.
            ClusterError::NotReached(_) | ClusterError::JoinInterrupted | ClusterError::Listen { .. } => {
                false
            }
            error if error.is_unanswered() => false,
            ClusterError::Link(link) => matches!(
                link,
                LinkError::Foreign(_)
                    | LinkError::NotAccepted { .. }
                    | LinkError::Refused { .. }
                    | LinkError::Credentials(_)
            ),
            _ => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn a_token_comes_without_its_line_end() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        writeln!(file, "vswitch-1-voter-00").unwrap();
        assert_eq!(read_token(file.path()).unwrap().0, "vswitch-1-voter-00");
        // Notepad and Windows PowerShell save text files in this form.
        let text = "\u{feff}vswitch-1-voter-00\r\n";
        std::fs::write(file.path(), text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>())
            .unwrap();
        assert_eq!(read_token(file.path()).unwrap().0, "vswitch-1-voter-00");
        let missing = read_token(Path::new("/nonexistent/token")).unwrap_err();
        assert!(!missing.is_final() && missing.to_string().contains("check --join-token-file"), "{missing}");
    }

    #[tokio::test]
    async fn a_join_needs_one_name_that_resolves() {
        let nodes = |texts: &[&str]| texts.iter().map(|text| text.parse().unwrap()).collect::<Vec<_>>();
        // A name with a leading hyphen is rejected without a DNS query.
        let found = look_up(&nodes(&["-no-such-host.invalid", "127.0.0.1"])).await.unwrap();
        assert_eq!(found, [SocketAddr::from(([127, 0, 0, 1], 7946))]);
        let setback = look_up(&nodes(&["-no-such-host.invalid:1"])).await.unwrap_err();
        assert!(!setback.is_final() && setback.to_string().contains("-no-such-host.invalid:1"), "{setback}");
    }

    #[test]
    fn a_silent_node_is_asked_again_and_one_that_refuses_is_not() {
        let address = SocketAddr::from(([127, 0, 0, 1], 1));
        let passing = [LinkError::Silent(address), LinkError::NotVswitch(address)];
        for link in passing {
            assert!(!Setback::Cluster(link.into()).is_final());
        }
        let finals =
            [LinkError::Foreign(address).into(), ClusterError::NotListening, ClusterError::NoAddress];
        for error in finals {
            assert!(Setback::Cluster(error).is_final());
        }
    }
}
