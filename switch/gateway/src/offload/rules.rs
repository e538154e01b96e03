//! Snapshots of the table entries that determine whether a port's kernel NAT flows are allowed. Most table updates do not affect
//! these entries, so the flows need not be rechecked.

use std::sync::Arc;

use vswitch_datapath::tables::{Network, Outside, Port, Tables};
use vswitch_fastpath::nat::Nat;
use vswitch_proto::id::{PortId, Vni};

/// A snapshot of the table entries that decide which kernel NAT flows a container may have, taken when its flows were last
/// checked.
#[derive(Debug)]
pub(crate) struct CheckedRules {
    port: Port,
    network: Arc<Network>,
    /// The container's other networks.
    others: Vec<Vni>,
    outside: Arc<Outside>,
    is_kept: bool,
}

impl CheckedRules {
    /// Takes a snapshot of the table entries that apply to a switch port's flows. Returns `None` if the port does not exist.
    pub fn of(id: PortId, tables: &Tables, nat: Option<&Nat>) -> Option<CheckedRules> {
        let port = *tables.ports.get(&id)?;
        Some(CheckedRules {
            port,
            network: Arc::clone(tables.networks.get(&port.vni)?),
            others: tables.resolvers.get(&id).map(|resolver| resolver.others.clone()).unwrap_or_default(),
            outside: Arc::clone(&tables.outside),
            is_kept: nat.is_some_and(|nat| nat.keeps(id)),
        })
    }

    /// Whether these rules allow the same flows as `earlier`. Changes to other containers in the network are ignored.
    pub fn allow_the_same(&self, earlier: &CheckedRules) -> bool {
        let network = &*self.network;
        let before = &*earlier.network;
        let is_same_network = Arc::ptr_eq(&self.network, &earlier.network)
            || (network.gateway == before.gateway
                && network.egress == before.egress
                && network.names.subnets == before.names.subnets);
        is_same_network
            && (self.port, &self.others, self.is_kept) == (earlier.port, &earlier.others, earlier.is_kept)
            && (Arc::ptr_eq(&self.outside, &earlier.outside) || self.outside == earlier.outside)
    }
}

#[cfg(test)]
mod tests {
    use vswitch_datapath::tables::Egress;
    use vswitch_proto::id::MacAddr;

    use super::*;

    #[test]
    fn another_container_changes_no_rule() {
        let vni = Vni::new(7).unwrap();
        let port = Port {
            role: vswitch_datapath::tables::Role::Endpoint,
            vni,
            mac: MacAddr([2; 6]),
            mtu: 1500,
            ipv4: None,
            ipv6: None,
        };
        let mut tables = Tables::default();
        tables.ports.insert(PortId(1), port);
        tables.networks.insert(vni, Network::default().into());
        let rules = |tables: &Tables| CheckedRules::of(PortId(1), tables, None).unwrap();
        let before = rules(&tables);
        let with = |network: Network| {
            let mut tables = tables.clone();
            tables.networks.insert(vni, network.into());
            rules(&tables)
        };
        assert!(
            with(Network { ports: vec![PortId(1), PortId(2)], ..Network::default() }).allow_the_same(&before)
        );
        let closed = Egress::new(true, false, &[], &[]);
        assert!(!with(Network { egress: closed, ..Network::default() }).allow_the_same(&before));
        let mut tables = tables.clone();
        tables.outside = Outside { own_ports: vec![1], ..Outside::default() }.into();
        assert!(!rules(&tables).allow_the_same(&before));
    }
}
