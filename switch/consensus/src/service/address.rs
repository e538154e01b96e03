//! Storage of this node's cluster address when the daemon's configuration specifies none. The address is chosen when the node
//! creates or joins a cluster, and is stored until the node leaves.
//!
//! The address is stored in a separate file, so older versions can ignore it and still open the directory.
#![forbid(unsafe_code)]

use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::Ordering;

use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;
use vswitch_proto::id::ClusterId;

use super::Config;
use super::error::ClusterError;
use super::member::Member;
use crate::identity::{load, remove, save};
use crate::{lock, transport};

pub(super) const ADDRESS: &str = "address";

/// The address that a node listens on, and the address that other nodes connect to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnAddress {
    pub listen: SocketAddr,
    /// Address at which other nodes reach this node, if it differs from `listen`.
    pub advertise: Option<SocketAddr>,
}

impl OwnAddress {
    /// Returns the address that other nodes connect to.
    pub fn advertised(self) -> SocketAddr {
        self.advertise.unwrap_or(self.listen)
    }
}

/// Content of the address file.
#[derive(Serialize, Deserialize)]
struct Stored {
    /// ID of the cluster that the address belongs to. Older versions do not delete the file when the node leaves a cluster, so
    /// the file is ignored if the node is in a different cluster.
    cluster: ClusterId,
    address: OwnAddress,
}

/// Reads this node's stored address. Returns `None` if no address is stored for `cluster`.
pub(super) fn read(dir: &Path, cluster: ClusterId) -> Result<Option<OwnAddress>, ClusterError> {
    let stored = load::<Stored>(&dir.join(ADDRESS))?;
    Ok(stored.filter(|stored| stored.cluster == cluster).map(|stored| stored.address))
}

/// Stores `chosen`, if given, as this node's address in `cluster`.
pub(super) fn write(dir: &Path, cluster: ClusterId, chosen: Option<OwnAddress>) -> Result<(), ClusterError> {
    let Some(address) = chosen else { return Ok(()) };
    Ok(save(dir, ADDRESS, &Stored { cluster, address })?)
}

/// Overwrites the stored address, if there is one, with the configured address. This keeps the node from reverting to an old
/// address if `--listen` is later removed.
pub(super) fn follow_configuration(config: &Config, cluster: ClusterId) -> Result<(), ClusterError> {
    let configured = config.listen.map(|listen| OwnAddress { listen, advertise: config.advertise });
    match read(&config.dir, cluster)? {
        Some(stored) if Some(stored) != configured => write(&config.dir, cluster, configured),
        _ => Ok(()),
    }
}

pub(super) fn listen(address: SocketAddr) -> Result<TcpListener, ClusterError> {
    transport::listen(address).map_err(|source| ClusterError::Listen { address, source })
}

impl Member {
    /// Moves the cluster listener to `address` and stores that address. On error, the node keeps listening on its old address.
    ///
    /// The cluster member is not restarted, because containers would lose their overlay networks.
    pub(super) async fn move_to(&self, address: OwnAddress) -> Result<(), ClusterError> {
        let config = &self.config;
        let (Some(transport), Some(before)) = (self.transport(), config.own_address()) else {
            return Err(ClusterError::NotInACluster);
        };
        // The old listener is closed first, because both may need the same port.
        if let Some(closed) = transport.stop_accepting() {
            _ = closed.await;
        }
        let stored = |listener| write(&config.dir, self.identity().cluster, Some(address)).map(|()| listener);
        match listen(address.listen).and_then(stored) {
            Ok(listener) => transport.accept(listener, address.advertised()),
            Err(error) => {
                transport.accept(listen(before.listen)?, before.advertised());
                return Err(error);
            }
        }
        *lock(&config.host_info.address) = Some(address);
        self.update_info().await
    }

    /// Records that this node was removed from the cluster, closes its port, and deletes the stored address.
    pub(super) fn note_removal(&self) {
        self.is_removed.store(true, Ordering::Relaxed);
        if self.transport().and_then(|transport| transport.stop_accepting()).is_none() {
            return;
        }
        tracing::info!("this node was removed from the cluster and has closed its cluster port");
        if let Err(error) = remove(&self.config.dir.join(ADDRESS)) {
            tracing::warn!("cannot delete the stored address of this node: {error}");
        }
    }
}
