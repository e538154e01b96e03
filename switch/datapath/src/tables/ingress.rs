//! Identifies the port or tunnel that a frame came from, and the network that it belongs to.

use std::net::IpAddr;

use vswitch_proto::id::{PortId, Vni};

use super::{Location, Network, Port, Role, Tables};
use crate::drops::DropReason;
use crate::frame::tunneled::Tunnel;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ingress {
    Port(PortId),
    /// A VXLAN tunnel from another host.
    Tunnel(Tunnel),
}

/// An [`Ingress`] that was found in the tables, together with its network.
#[derive(Debug, Clone, Copy)]
pub struct EntryPoint<'t> {
    pub vni: Vni,
    pub network: &'t Network,
    pub side: Side<'t>,
}

/// The local port or remote tunnel endpoint that a frame came from.
#[derive(Debug, Clone, Copy)]
pub enum Side<'t> {
    Port(PortId, &'t Port),
    Tunnel(IpAddr),
}

impl<'t> EntryPoint<'t> {
    /// Looks up the port or tunnel that a frame came from. Returns a drop reason if the tables do not contain it.
    #[inline]
    pub fn find(tables: &'t Tables, ingress: Ingress) -> Result<EntryPoint<'t>, DropReason> {
        match ingress {
            Ingress::Port(id) => {
                let (port, network) = tables.port(id).ok_or(DropReason::UnknownPort)?;
                Ok(EntryPoint { vni: port.vni, network, side: Side::Port(id, port) })
            }
            Ingress::Tunnel(Tunnel { vni, vtep, encapsulation }) => {
                let network = tables.networks.get(&vni).filter(|network| network.overlay.is_some());
                let network = network.ok_or(DropReason::UnknownVni)?;
                if encapsulation != network.encapsulation {
                    return Err(DropReason::WrongEncryption);
                }
                Ok(EntryPoint { vni, network, side: Side::Tunnel(vtep) })
            }
        }
    }

    /// Returns the port that the frame came from, or `None` for a tunnel.
    #[inline]
    pub fn port(&self) -> Option<PortId> {
        match self.side {
            Side::Port(id, _) => Some(id),
            Side::Tunnel(_) => None,
        }
    }

    /// Returns whether the container that sent the frame has joined the network `vni` through an internal Docker network.
    #[inline]
    pub fn is_internal_in(&self, tables: &Tables, vni: Vni) -> bool {
        let resolver = self.port().and_then(|port| tables.resolvers.get(&port));
        resolver.is_some_and(|resolver| resolver.internal.contains(&vni))
    }

    /// Returns whether the frame came from the host itself.
    #[inline]
    pub fn is_host(&self) -> bool {
        matches!(self.side, Side::Port(_, Port { role: Role::Host, .. }))
    }

    #[inline]
    pub(crate) fn location(&self) -> Location {
        match self.side {
            Side::Port(id, _) => Location::Port(id),
            Side::Tunnel(vtep) => Location::Vtep(vtep),
        }
    }
}
