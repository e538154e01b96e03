//! UDP flows that use the [host link](crate::host_link).
//!
//! Each of these has its own mapping, whose tuple includes the destination. A service that listens on all addresses replies from
//! whichever address the host's routes select, so only the mapping can tell which address the container expects.

use std::net::SocketAddr;
use std::time::Instant;

use vswitch_datapath::forward::{DropReason, EntryPoint};
use vswitch_datapath::frame::headers::PROTOCOL_UDP;
use vswitch_datapath::gateway::egress::{self, Service};
use vswitch_proto::id::MacAddr;
use vswitch_sys::conntrack::{self, Tracking};

use super::UdpMapping;
use crate::datagram_socket::DatagramSocket;
use crate::host_link::SILENCE;
use crate::{Context, Flow, FlowKey, FlowTuple, Gateway, Io};

/// Returns the mapping for a container's datagram to `remote` if the datagram uses the host link, and opens it if necessary.
/// `published` is the mapping of the source port, if that port is published.
pub(super) fn mapping(
    gateway: &mut Gateway,
    cx: &Context<'_>,
    entry: &EntryPoint<'_>,
    tuple: FlowTuple,
    mac: MacAddr,
    remote: SocketAddr,
    published: Option<FlowKey>,
) -> Result<Option<FlowKey>, DropReason> {
    let Some(link) = &gateway.io.host_link else { return Ok(None) };
    let outside = &cx.tables.outside;
    let is_for_gateway = entry.network.gateway.is_some_and(|own| own.has(remote.ip()));
    if entry.port().is_none() || !(is_for_gateway || outside.is_host(remote.ip())) {
        return Ok(None);
    }

    let mut published_port = None;
    if let Some(Flow::Udp(mapping)) = published.and_then(|key| gateway.flows.get_mut(key)) {
        if mapping.published.as_mut().is_some_and(|clients| clients.find(remote).is_some()) {
            return Ok(None);
        }
        published_port = mapping.sockets.first().map(DatagramSocket::port);
    } else if gateway.early.awaits_publication(tuple.port, tuple.container.port(), cx.now) {
        return Ok(None);
    }

    let ip = egress::reach_from(cx.tables, entry, remote.ip(), Service::Udp(remote.port()))?;
    if !link.carries(outside, PROTOCOL_UDP, SocketAddr::new(ip, remote.port())) {
        return Ok(None);
    }

    let tuple = FlowTuple { remote: Some(remote), ..tuple };
    if let Some((key, _)) = gateway.flows.find(&tuple) {
        return Ok(Some(key));
    }

    // A published port keeps its number as the source port, as it does toward other hosts, unless another mapping has it.
    let socket = link.open(|| DatagramSocket::open_udp(remote.is_ipv6(), published_port));
    let socket = socket.map_err(|_| DropReason::EgressUnreachable)?;
    let mut mapping = UdpMapping::new(tuple, mac, vec![socket], cx.now);
    mapping.link = Some(link.number());

    let key = gateway.add_mapping(cx, Flow::Udp(Box::new(mapping)))?;
    gateway.io.scheduler.wake_about(key, cx.now + SILENCE);
    Ok(Some(key))
}

impl UdpMapping {
    /// Returns the source and the destination of the datagrams that this mapping sends through the host link.
    pub(super) fn linked_addresses(&self) -> Option<[SocketAddr; 2]> {
        let to = self.route?.to;
        Some([SocketAddr::new(self.link?.source_for(to.ip()), self.sockets[0].port()), to])
    }

    /// Logs how to open the host's firewall for this flow, if it uses the host link and has had no reply.
    pub(super) fn report_silence(&self, io: &Io, now: Instant) {
        let Some((link, ends)) = io.host_link.as_ref().zip(self.linked_addresses()) else { return };
        if self.usage.is_answered || now > self.usage.began + 5 * SILENCE {
            return;
        }

        // Many services never reply. Conntrack keeps an entry only if the firewall has accepted the datagram.
        let is_tracked = conntrack::is_used();
        if is_tracked && Tracking::open().has_entry(PROTOCOL_UDP, ends) {
            return;
        }

        let Some(advice) = link.advice(PROTOCOL_UDP, ends[1], now) else { return };
        let container = self.tuple.container.ip();
        if is_tracked {
            tracing::warn!(%container, "{advice}");
        } else {
            tracing::info!(%container, "{advice}");
        }
    }
}
