//! Determines the MTU of the network between the hosts (the underlay).
//!
//! It is the smallest MTU of the routes to the other tunnel endpoints. The interface that has this node's address need not carry
//! the traffic: routed networks put the address on `lo`. That interface's MTU is only a guess until there is a route to a peer.
//! After that, the MTU stays fixed until the daemon restarts, because virtual machines cannot follow a change.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use vswitch_netlink::{self as netlink, NetlinkError, RouteMtu};
use vswitch_proto::id::NodeId;
use vswitch_state::Snapshot;
use vswitch_sys::netns::NetNs;

use crate::config::Config;
use crate::shared::blocking;

/// Largest size of an IP packet. Only the loopback interface has a larger MTU.
const PACKET_BYTES_MAX: u32 = 65_535;

#[derive(Debug, Default)]
pub(super) struct UnderlayMtu {
    /// This node's address and those of its peers, as of the last lookup.
    ends: Option<(IpAddr, Vec<IpAddr>)>,
    of_routes: Option<RouteMtu>,
    of_interface: Option<u32>,
    is_pending: bool,
}

impl UnderlayMtu {
    pub(super) fn get(&self) -> Option<u32> {
        self.of_routes.as_ref().map(|route| route.mtu).or(self.of_interface)
    }

    /// Says how to get a larger MTU.
    pub(super) fn remedy(&self, config: &Config) -> String {
        if config.underlay_mtu.is_some() {
            return "raise --underlay-mtu".into();
        }

        match &self.of_routes {
            Some(RouteMtu { destination, interface, .. }) => {
                format!(
                    "raise the MTU of the route to {destination} through {interface}, and restart vswitchd"
                )
            }
            None => "raise the MTU of the interface that carries the tunnels".into(),
        }
    }

    /// Requests another lookup if no peer had a route so far. A routing daemon may add the routes long after the host has booted.
    pub(super) fn retry(&mut self) {
        self.is_pending = self.of_routes.is_none();
    }

    pub(super) fn is_pending(&self) -> bool {
        self.is_pending
    }

    /// Looks up the MTU for the local address `vtep`, unless it is already known. `alternates` are the addresses at which nodes
    /// answer instead of their own.
    pub(super) async fn follow(
        &mut self,
        vtep: IpAddr,
        now: &Snapshot,
        alternates: &BTreeMap<NodeId, SocketAddr>,
    ) {
        let is_retry = std::mem::take(&mut self.is_pending);
        if self.ends.as_ref().is_some_and(|(known, _)| *known != vtep) {
            *self = UnderlayMtu::default();
        }

        // A loopback address cannot reach other hosts, so the interface that the tunnels will use is not known yet.
        if self.of_routes.is_some() || vtep.is_loopback() {
            return;
        }

        let nodes = now
            .shared
            .nodes()
            .filter(|node| Some(node.id) != now.node && !node.info.is_behind_nat)
            .map(|node| alternates.get(&node.id).map_or(node.info.vtep, SocketAddr::ip));
        let others = now.shared.networks().flat_map(|network| network.options.static_vteps.iter().copied());
        let peers: Vec<IpAddr> = nodes.chain(others).collect();

        let before = self.ends.replace((vtep, peers.clone()));
        if before == self.ends && self.get().is_some() && !is_retry {
            return;
        }

        match blocking(move || look_up(vtep, &peers)).await {
            Ok((of_routes, of_interface)) => {
                (self.of_routes, self.of_interface) = (of_routes, of_interface.or(self.of_interface));
            }
            Err(error) => {
                tracing::warn!(%vtep, "cannot determine the MTU of the network between hosts: {error}");
            }
        }
    }
}

/// Returns the route to `peers` that has the smallest MTU, and the MTU of the interface that has the address `vtep`.
fn look_up(vtep: IpAddr, peers: &[IpAddr]) -> Result<(Option<RouteMtu>, Option<u32>), NetlinkError> {
    let here = NetNs::current().map_err(|error| NetlinkError::Namespace(std::io::Error::other(error)))?;
    let of_routes = netlink::route_mtu(&here, vtep, peers)?.filter(|route| route.mtu <= PACKET_BYTES_MAX);
    let of_interface = netlink::mtu_at(&here, vtep)?.filter(|mtu| *mtu <= PACKET_BYTES_MAX);
    Ok((of_routes, of_interface))
}
