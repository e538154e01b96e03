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

use super::error::ClusterError;
use super::member::Member;
use super::{ClusterHandle, Config};
use crate::side_file::{Codec, SideFile, list};
use crate::{lock, transport};

pub(super) const ADDRESS: SideFile<(ClusterId, OwnAddress)> =
    SideFile { entry: list::ADDRESS, codec: Codec::POSTCARD };
pub(super) const MOBILITY: SideFile<(ClusterId, Mobility)> =
    SideFile { entry: list::MOBILITY, codec: Codec::POSTCARD };

/// How a node's address relates to the other nodes, and whether it may change.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mobility {
    pub is_behind_nat: bool,
    /// Whether the daemon chose the address, as opposed to the user.
    pub is_automatic: bool,
    /// Whether the daemon has replaced the address that it chose first.
    pub has_moved: bool,
}

impl ClusterHandle {
    pub fn mobility(&self) -> Mobility {
        self.0.config.mobility()
    }

    pub fn is_behind_nat(&self) -> bool {
        self.mobility().is_behind_nat
    }

    /// Records whether the daemon chose this node's address.
    pub fn set_address_automatic(&self, is_automatic: bool) -> Result<(), ClusterError> {
        self.member()?.set_mobility(Mobility { is_automatic, has_moved: false, ..self.mobility() })
    }

    /// Returns the addresses at which this node dials the other nodes.
    pub fn peer_addresses(&self) -> Vec<SocketAddr> {
        let Some(transport) = self.member().ok().and_then(|member| member.transport()) else {
            return Vec::new();
        };
        self.state().nodes().filter_map(|node| transport.address(node.id)).collect()
    }

    /// Returns whether one of the nodes with these addresses accepts a new connection.
    pub async fn can_reach_any(&self, addresses: &[SocketAddr]) -> bool {
        let Ok(member) = self.member() else { return false };
        let Some(transport) = member.transport() else { return false };
        let state = member.state();

        for &address in addresses {
            let node =
                state.nodes().map(|node| node.id).find(|node| transport.address(*node) == Some(address));
            if let Some(node) = node
                && transport.probe(node, address).await
            {
                return true;
            }
        }
        false
    }

    /// Replaces the address that the daemon chose. The other nodes learn of it when this node connects to them.
    pub async fn move_to(&self, address: OwnAddress) -> Result<(), ClusterError> {
        let _membership_lock = self.0.membership_lock.lock().await;
        let member = self.member()?;
        member.set_mobility(Mobility { has_moved: true, ..self.mobility() })?;
        member.move_to(address).await
    }

    /// Asks the cluster to record this node's address. This takes several seconds if the leader cannot connect to it.
    pub async fn report_address(&self) -> Result<(), ClusterError> {
        self.member()?.update_info().await
    }
}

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

/// Stores `chosen`, if given, as this node's address in `cluster`.
pub(super) fn write(dir: &Path, cluster: ClusterId, chosen: Option<OwnAddress>) -> Result<(), ClusterError> {
    let Some(address) = chosen else { return Ok(()) };
    Ok(ADDRESS.save(dir, &(cluster, address))?)
}

/// Overwrites the stored address, if there is one, with the configured address. This keeps the node from reverting to an old
/// address if `--listen` is later removed.
pub(super) fn follow_configuration(config: &Config, cluster: ClusterId) -> Result<(), ClusterError> {
    let configured = config.listen.map(|listen| OwnAddress { listen, advertise: config.advertise });
    match ADDRESS.load_for(&config.dir, cluster) {
        Some(stored) if Some(stored) != configured => write(&config.dir, cluster, configured),
        _ => Ok(()),
    }
}

pub(super) fn listen(address: SocketAddr) -> Result<TcpListener, ClusterError> {
    transport::listen(address).map_err(|source| ClusterError::Listen { address, source })
}

impl Member {
    pub(super) fn set_mobility(&self, mobility: Mobility) -> Result<(), ClusterError> {
        if mobility != self.config.mobility() {
            MOBILITY.save(&self.config.dir, &(self.identity().cluster, mobility))?;
            *lock(&self.config.host_info.mobility) = mobility;
        }
        Ok(())
    }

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
        let opened = listen(address.listen).and_then(|listener| {
            write(&config.dir, self.identity().cluster, Some(address))?;
            Ok(listener)
        });
        match opened {
            Ok(listener) => transport.accept(listener, address.advertised()),
            Err(error) => {
                transport.accept(listen(before.listen)?, before.advertised());
                return Err(error);
            }
        }

        *lock(&config.host_info.address) = Some(address);
        // New connections announce the new address.
        transport.reconnect();
        Ok(())
    }

    /// Records that this node was removed from the cluster, closes its port, and deletes the stored address.
    pub(super) fn note_removal(&self) {
        self.is_removed.store(true, Ordering::Relaxed);
        if self.transport().and_then(|transport| transport.stop_accepting()).is_none() {
            return;
        }

        tracing::info!("this node was removed from the cluster and has closed its cluster port");
        if let Err(error) = ADDRESS.remove(&self.config.dir) {
            tracing::warn!("cannot delete the stored address of this node: {error}");
        }
    }
}
