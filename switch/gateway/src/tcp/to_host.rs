//! Proxied connections to the host itself, most of which use the [host link](crate::host_link).

use std::io;
use std::net::{SocketAddr, TcpStream};
use std::time::Instant;

use vswitch_datapath::frame::headers::PROTOCOL_TCP;
use vswitch_datapath::gateway::clients::LocalClient;
use vswitch_datapath::gateway::egress::source_for;

use super::ProxiedConnection;
use crate::hairpin::HairpinGuard;
use crate::host_link::SILENCE;
use crate::{Context, FlowKey, FlowTuple, Gateway, Io};

/// Returns the address that a socket behind the host link must connect to, if a connection to `to` uses that link.
pub(super) fn linked_destination(io: &Io, cx: &Context<'_>, to: SocketAddr) -> Option<SocketAddr> {
    let link = io.host_link.as_ref()?;
    let is_linked = link.carries(&cx.tables.outside, PROTOCOL_TCP, to);
    is_linked.then(|| SocketAddr::new(link.number().translate(to.ip()), to.port()))
}

/// Starts a container's connection to one of the host's addresses. `linked_to` is its [`linked_destination`].
pub(super) fn connect(
    gateway: &mut Gateway,
    tuple: FlowTuple,
    to: SocketAddr,
    linked_to: Option<SocketAddr>,
) -> io::Result<(TcpStream, Box<HairpinGuard>)> {
    let Gateway { io, ports, .. } = gateway;
    let client = LocalClient { port: tuple.port, address: tuple.container };
    match io.host_link.as_ref().zip(linked_to) {
        Some((link, to)) => io.hairpins.connect(client, to, || link.open(|| ports.connect(to, None))),
        None => io.hairpins.connect(client, to, || ports.connect(to, source_for(to.ip()))),
    }
}

impl ProxiedConnection {
    /// Whether the socket is still connecting through the host link, although its port has been published since.
    pub(super) fn must_leave_link(&self, io: &Io, cx: &Context<'_>) -> bool {
        self.machine.is_connecting()
            && self.linked_to.is_some_and(|to| linked_destination(io, cx, to).is_none())
    }

    /// Logs a connection attempt through the host link once it has had no reply for [`SILENCE`].
    pub(super) fn watch_link(&self, key: FlowKey, io: &mut Io, now: Instant) {
        if self.linked_to.is_none() || !self.machine.is_connecting() {
            return;
        }

        if now < self.opened_at + SILENCE {
            io.scheduler.wake_about(key, self.opened_at + SILENCE);
        } else {
            self.report_blocked(io, now);
        }
    }

    /// Logs how to open the host's firewall for this connection, if it uses the host link.
    pub(super) fn report_blocked(&self, io: &Io, now: Instant) {
        let Some((link, to)) = io.host_link.as_ref().zip(self.linked_to) else { return };
        if let Some(advice) = link.advice(PROTOCOL_TCP, to, now) {
            tracing::warn!(container = %self.tuple.container.ip(), "{advice}");
        }
    }
}
