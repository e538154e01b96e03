//! The MTUs of parent interfaces and the DHCP leases, which a host learns at run time and does not replicate.

use std::collections::BTreeMap;

use vswitch_proto::id::Vni;

#[derive(Debug, Clone, Default)]
pub struct LanFacts {
    /// The MTUs of the parent interfaces that are below those of their networks.
    pub parent_mtus: BTreeMap<Vni, u32>,
}
