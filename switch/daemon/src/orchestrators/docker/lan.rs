//! Handles the parts of Docker's calls that concern networks with a parent interface.
//!
//! Docker never accepts a subnet from an IPAM driver if the host has a route to it, which is always so for the host's own LAN. A
//! network that uses DHCP therefore has Docker's `null` IPAM driver, and each endpoint gets its address when it is created.

use std::time::Duration;

use ipnet::IpNet;
use vswitch_proto::api::{Error, NetworkCreate, Pool};
use vswitch_proto::command::NetworkKind;
use vswitch_proto::command::options::{DHCP_OPTION, PARENT_OPTION};
use vswitch_proto::docker::{self, IpamData};

use super::invalid;
use crate::control::Control;
use crate::networks::lan::complete;

/// Time that the LAN's DHCP server may take. It leaves enough of the call's deadline to create the interface.
pub(super) const DHCP_TIMEOUT: Duration = Duration::from_secs(8);

/// Validates and completes a request for a local network with a parent interface. Returns the kind of the network, which has
/// addresses if it uses DHCP. Other requests are left unchanged.
pub(super) async fn complete_network(
    control: &Control,
    request: &mut docker::CreateNetwork,
    kind: NetworkKind,
) -> Result<NetworkKind, Error> {
    let options = &request.options.generic;
    if !options.contains_key(PARENT_OPTION) {
        return Ok(kind);
    }
    let uses_dhcp = options.get(DHCP_OPTION).is_some_and(|value| value == "on");
    if uses_dhcp && kind.has_addresses() {
        return Err(invalid(format!(
            "with {DHCP_OPTION}=on, Docker must not assign addresses: add --ipam-driver null"
        )));
    }
    let kind = if uses_dhcp && kind == NetworkKind::Unaddressed { NetworkKind::Addressed } else { kind };
    let pool = |data: &IpamData| {
        let gateway = data.gateway.map(|gateway| gateway.addr());
        Some(Pool { subnet: data.pool?, gateway, ip_range: None, aux_addresses: Default::default() })
    };
    let mut create = NetworkCreate {
        pools: request.ipv4.iter().filter(|_| !uses_dhcp).filter_map(pool).collect(),
        internal: request.options.internal,
        options: options.clone(),
        ipam_driver: (!kind.has_addresses()).then(|| "null".into()),
        wire: kind == NetworkKind::Wire,
        ..NetworkCreate::named(request.network.short().parse().expect("hexadecimal digits make a name"))
    };
    complete(control, &mut create).await?;
    request.options.generic = create.options;
    if uses_dhcp {
        let data = |pool: Pool| IpamData {
            address_space: String::new(),
            pool: Some(pool.subnet),
            gateway: pool.gateway.map(IpNet::from),
            aux_addresses: Default::default(),
        };
        request.ipv4 = create.pools.into_iter().map(data).collect();
    }
    Ok(kind)
}
