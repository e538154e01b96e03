//! Ends the outbound proxied connections whose host address is gone, as after a new DHCP lease or IPv6 prefix.
//!
//! Behind Linux's NAT, such a connection's next segment leaves from the new address and draws a reset from the peer. A host socket
//! instead keeps its address and retransmits for a quarter of an hour, during which the container would learn nothing. The gateway
//! therefore sends the reset itself, but only where the peer would have:
//!
//! - The container has used the connection since the loss. An idle connection continues if the address returns.
//! - The peer has a public address. A private one may be behind a VPN that is reconnecting, and out of the default route's reach.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use vswitch_proto::api::SocketReason;
use vswitch_sys::tcp;

use super::ProxiedConnection;
use crate::lost_addresses::{ADDRESS_AWAITED_FOR, is_missing};
use crate::udp::own_address;
use crate::{After, Context, Flow, FlowKey, Gateway, Io};

/// Interval between the checks of a connection whose address is missing.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The state of a connection that waits for its host address to come back.
#[derive(Debug, Clone, Copy)]
pub(super) struct AddressLoss {
    noticed_at: Instant,
    /// Time of the last check at which the connection was not stuck.
    healthy_at: Instant,
}

impl Gateway {
    /// Finds the proxied connections that use an address which the host no longer has. Call this when the host has lost one, and
    /// the tables have been updated.
    pub fn check_host_addresses(&mut self, cx: &Context<'_>) {
        let mut are_missing: HashMap<IpAddr, bool> = HashMap::new();
        for key in self.flows.keys_where(|flow| matches!(flow, Flow::Proxied(_))) {
            let Some(Flow::Proxied(connection)) = self.flows.get_mut(key) else { continue };
            let Some(address) = connection.outbound_address() else { continue };

            if *are_missing.entry(address).or_insert_with(|| is_lost(cx, address))
                || connection.is_connecting_to_host()
            {
                connection.address_loss.get_or_insert(AddressLoss { noticed_at: cx.now, healthy_at: cx.now });
                self.io.scheduler.wake_at(key, cx.now);
            }
        }
        self.io.scheduler.fire_timer();
    }
}

impl ProxiedConnection {
    /// Returns the host's address in a connection that the container has opened.
    fn outbound_address(&self) -> Option<IpAddr> {
        if self.listener.is_some() {
            return None;
        }
        if let Some(to) = self.linked_to {
            return self.socket.as_ref().map(|_| to.ip());
        }
        Some(self.socket.as_ref()?.local_addr().ok()?.ip().to_canonical())
    }

    /// Whether the socket is connecting to one of the host's addresses. It may have begun just after that address was removed.
    fn is_connecting_to_host(&self) -> bool {
        self.machine.is_connecting() && self.reason == SocketReason::Host
    }

    /// Resets the connection if its host address has not come back, and it has been stuck for [`ADDRESS_AWAITED_FOR`].
    pub(super) fn await_address(&mut self, key: FlowKey, io: &mut Io, cx: &Context<'_>) -> After {
        let Some(mut loss) = self.address_loss.take() else { return After::Keep };
        if self.machine.is_connecting() {
            // The container's next SYN opens a socket with the current addresses.
            return After::End;
        }
        if self.outbound_address().is_none_or(|address| cx.tables.outside.is_host(address)) {
            return After::Keep;
        }

        if !self.needs_peer(loss.noticed_at) || !self.reaches_peer_from_another_address() {
            loss.healthy_at = cx.now;
        }
        if cx.now < loss.healthy_at + ADDRESS_AWAITED_FOR {
            self.address_loss = Some(loss);
            io.scheduler.wake_about(key, cx.now + CHECK_INTERVAL);
        } else if self.outbound_address().is_some_and(is_missing) {
            self.machine.fail();
        }
        After::Keep
    }

    /// Whether the container has used the connection since `lost_at`, and cannot finish without the peer.
    fn needs_peer(&self, lost_at: Instant) -> bool {
        let Some(socket) = &self.socket else { return false };
        let has_unsent_data = tcp::is_acknowledged(socket).is_ok_and(|is_acknowledged| !is_acknowledged);

        // The container must get the rest of a finished stream first.
        if self.machine.has_peer_finished() {
            return has_unsent_data && self.received.len(socket) == 0;
        }
        has_unsent_data || self.machine.active_at() > lost_at
    }

    /// Returns false while the host is offline, because it may yet return to the same network.
    fn reaches_peer_from_another_address(&self) -> bool {
        let Some(peer) = self.socket.as_ref().and_then(|socket| socket.peer_addr().ok()) else {
            return false;
        };

        // A connection to the host itself does not depend on a VPN.
        let is_routable =
            self.reason == SocketReason::Host || self.linked_to.is_some() || !is_private(peer.ip());
        is_routable && own_address(peer).is_ok()
    }
}

/// The kernel's answer alone is not enough, because it never chooses an IPv6 address of a `local` route as the source.
fn is_lost(cx: &Context<'_>, address: IpAddr) -> bool {
    !cx.tables.outside.is_host(address) && is_missing(address)
}

/// Whether an address is private (RFC 1918 and RFC 4193) or in the shared range of RFC 6598, which Tailscale uses.
fn is_private(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(ip) => ip.is_private() || matches!(ip.octets(), [100, 64..128, ..]),
        IpAddr::V6(ip) => ip.is_unique_local(),
    }
}
