//! Ends the proxied connections whose host address is gone, as after a new DHCP lease or IPv6 prefix.
//!
//! Behind Linux's NAT, such a connection's next segment leaves from the new address and draws a reset. A host socket instead keeps
//! its address and retransmits for a quarter of an hour, during which the container would learn nothing.

use std::collections::HashMap;
use std::net::IpAddr;

use vswitch_proto::api::SocketReason;

use super::ProxiedConnection;
use crate::lost_addresses::{ADDRESS_AWAITED_FOR, is_missing};
use crate::udp::own_address;
use crate::{After, Context, Flow, FlowKey, Gateway, Io};

impl Gateway {
    /// Finds the proxied connections that use an address which the host no longer has. Call this when the host has lost one.
    pub fn check_host_addresses(&mut self, cx: &Context<'_>) {
        let mut are_missing: HashMap<IpAddr, bool> = HashMap::new();
        for key in self.flows.keys_where(|flow| matches!(flow, Flow::Proxied(_))) {
            let Some(Flow::Proxied(connection)) = self.flows.get_mut(key) else { continue };
            let Some(address) = connection.host_address() else { continue };

            if *are_missing.entry(address).or_insert_with(|| is_missing(address))
                || connection.is_connecting_to_host()
            {
                connection.address_missing_since.get_or_insert(cx.now);
                self.io.scheduler.wake_at(key, cx.now);
            }
        }
        self.io.scheduler.fire_timer();
    }
}

impl ProxiedConnection {
    fn host_address(&self) -> Option<IpAddr> {
        Some(self.socket.as_ref()?.local_addr().ok()?.ip().to_canonical())
    }

    /// Whether the socket is connecting to one of the host's addresses. It may have begun just after that address was removed.
    fn is_connecting_to_host(&self) -> bool {
        self.machine.is_connecting() && self.reason == SocketReason::Host
    }

    /// Resets the connection if its host address has not come back, and the host reaches the peer from another one.
    pub(super) fn await_address(&mut self, key: FlowKey, io: &mut Io, cx: &Context<'_>) -> After {
        let Some(since) = self.address_missing_since else { return After::Keep };
        if self.machine.is_connecting() {
            // The container's next SYN opens a socket with the current addresses.
            return After::End;
        }

        let due_at = since + ADDRESS_AWAITED_FOR;
        if cx.now < due_at {
            io.scheduler.wake_at(key, due_at);
            return After::Keep;
        }

        let peer = self.socket.as_ref().and_then(|socket| socket.peer_addr().ok());
        if !self.host_address().is_some_and(is_missing) {
            self.address_missing_since = None;
        } else if peer.is_some_and(|peer| own_address(peer).is_ok()) {
            self.machine.fail();
        } else {
            // The host is offline, and may yet return to the same network.
            self.address_missing_since = Some(cx.now);
            io.scheduler.wake_at(key, cx.now + ADDRESS_AWAITED_FOR);
        }
        After::Keep
    }
}
