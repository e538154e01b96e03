//! Creates, removes and prunes networks. Overlay networks are created and removed through the cluster ([`overlay`]).

mod configuration;
pub mod create;
pub mod fdb;
pub mod lan;
pub mod overlaps;
pub mod overlay;
pub mod reclaim;
pub mod remove;
pub mod subnets;

use vswitch_proto::address::canonical;
use vswitch_proto::api::{self, Error, ErrorKind, NetworkCreate};
use vswitch_proto::command::{NetworkKind, PoolRequest};

pub use create::create;
pub use remove::{needed_networks, prune, remove};

use crate::shared::error;

/// Docker's name for the IPAM driver of networks without addresses.
const NO_ADDRESSES: &str = "null";

/// Returns the kind of network that a request specifies.
fn kind(request: &NetworkCreate) -> Result<NetworkKind, Error> {
    match (request.wire, request.ipam_driver.as_deref()) {
        (true, None | Some(NO_ADDRESSES)) => Ok(NetworkKind::Wire),
        (true, Some(_)) => Err(error(ErrorKind::Invalid, "a wire has no addresses: omit --ipam-driver")),
        (false, Some(NO_ADDRESSES)) => Ok(NetworkKind::Unaddressed),
        (false, _) => Ok(NetworkKind::Addressed),
    }
}

/// Converts a requested address pool, putting its addresses into canonical form.
fn pool(pool: api::Pool) -> PoolRequest {
    let aux_addresses = pool.aux_addresses.into_iter().map(|(name, ip)| (name, ip.to_canonical()));
    PoolRequest {
        subnet: canonical(pool.subnet),
        gateway: pool.gateway.map(|gateway| gateway.to_canonical()),
        ip_range: pool.ip_range.map(canonical),
        aux_addresses: aux_addresses.collect(),
    }
}
