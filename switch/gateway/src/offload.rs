//! The state and kernel handles shared by all kernel NAT flows of a worker.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use vswitch_datapath::forward::tables::Map;
use vswitch_datapath::frame::headers::{PROTOCOL_TCP, PROTOCOL_UDP, TCP_HEADER_BYTES_MIN};
use vswitch_datapath::gateway::packet::{Envelope, HOPS, Packet};
use vswitch_datapath::gateway::tcp::segment::{Seq, TcpAddresses, mss};
use vswitch_fastpath::Unsupported;
use vswitch_fastpath::first_packets::{self, FirstPackets, Received};
use vswitch_fastpath::nat::policy::HostPolicy;
use vswitch_fastpath::nat::{self, Connection, Nat, Translation};
use vswitch_proto::api::SocketReason;
use vswitch_proto::id::PortId;
use vswitch_proto::wire::checksum::Sum;
use vswitch_proto::wire::{ethernet, vnet_hdr};
use vswitch_sys::conntrack::{self, Tracking};
use vswitch_sys::ip::PacketSender;

use super::super::{FlowTuple, TxContext};
use super::clients::ServedSocket;
use super::destination_notes::DestinationNotes;
use super::not_ready;
use super::reservations::{Filters, Reservation, Reservations};
use super::uplink_routes::{UplinkRoute, UplinkRoutes};

/// Time for which the worker caches whether the host uses conntrack. The query costs a tenth as much as setting up a connection.
const TRACKING_FOR: Duration = Duration::from_millis(10);

/// The IP header fields that are preserved when a container's packet is translated. Multipath routers hash the flow label, so all
/// packets of a connection must have the same label.
#[derive(Debug, Clone, Copy)]
pub(super) struct IpFields {
    hops: u8,
    /// The start of the header, with the DSCP, the ECN bits and the flow label.
    first_word: [u8; 4],
}

impl IpFields {
    pub(super) const DEFAULT: IpFields = IpFields { hops: HOPS, first_word: [0x60, 0, 0, 0] };

    pub(super) fn of(packet: &Packet<'_>) -> IpFields {
        let first_word = packet.bytes.first_chunk().copied().unwrap_or(IpFields::DEFAULT.first_word);
        IpFields { hops: packet.hops.saturating_sub(1), first_word }
    }
}

/// The state that a worker needs to set up and monitor kernel NAT flows.
pub(in super::super) struct Translator {
    pub(super) nat: Nat,
    pub(super) sender: PacketSender,
    routes: UplinkRoutes,
    policy: Arc<HostPolicy>,
    /// The version ([epoch](Nat::epoch)) of the host's routes and firewall for which `routes` and `policy` are valid.
    epoch: u64,
    /// The version (*generation*) of the host's firewall rules that was current when the `first_packets` queue was last empty.
    pub(super) drained_generation: u64,
    /// Destinations whose connections must be proxied, with the reason.
    pub(super) unfit: DestinationNotes<SocketReason>,
    /// Destinations that have recently replied to a kernel NAT connection.
    pub(super) answering: DestinationNotes<()>,
    pub(super) reservations: Reservations,
    pub(super) tracking: Tracking,
    /// Cached result of checking whether the host uses conntrack, with the time of the check.
    is_tracking: (Instant, bool),
    /// Queue of packets that socket filters pass to the worker, such as client SYNs. If `None`, all inbound connections are
    /// proxied.
    pub(in super::super) first_packets: Option<FirstPackets>,
    /// The sockets that pass packets to the worker, by socket cookie.
    pub(super) served: Map<u64, ServedSocket>,
}

impl Translator {
    /// Opens the translator. Returns `None` if that fails, for example without root privileges in the host's network namespace.
    pub(in super::super) fn open(nat: Nat) -> Option<Translator> {
        let opened = PacketSender::open().map_err(Unsupported::from);
        let opened = opened.and_then(|sender| {
            let first_packets = FirstPackets::open();
            let first_packets =
                first_packets.inspect_err(|error| tracing::info!(%error, "cannot offload published ports"));
            let first_packets = first_packets.ok();
            let filters = match &first_packets {
                Some(packets) => Filters {
                    of_containers: packets.of_containers().try_clone()?,
                    of_clients: Some(packets.of_clients().try_clone()?),
                },
                None => Filters { of_containers: first_packets::silence()?, of_clients: None },
            };
            Ok((sender, UplinkRoutes::open()?, Reservations::open(filters)?, first_packets))
        });
        let opened = opened.inspect_err(|error| tracing::info!(%error, "cannot offload NAT to the kernel"));
        let (sender, routes, reservations, first_packets) = opened.ok()?;
        Some(Translator {
            epoch: nat.epoch(),
            policy: nat.policy(),
            drained_generation: 0,
            nat,
            sender,
            routes,
            unfit: DestinationNotes::default(),
            answering: DestinationNotes::default(),
            reservations,
            tracking: Tracking::open(),
            is_tracking: (Instant::now(), conntrack::is_used()),
            first_packets,
            served: Map::default(),
        })
    }

    pub(in super::super) fn nat(&self) -> &Nat {
        &self.nat
    }

    /// Returns the current host policy. If the policy has changed, the route cache is cleared.
    pub(super) fn policy(&mut self) -> &HostPolicy {
        let epoch = self.nat.epoch();
        if std::mem::replace(&mut self.epoch, epoch) != epoch {
            self.policy = self.nat.policy();
            self.routes.clear();
        }
        &self.policy
    }

    /// Returns the next packet that a socket filter has passed to the worker.
    pub(super) fn receive(&mut self) -> Option<Received> {
        let generation = self.policy().firewall_generation;
        let received = self.first_packets.as_mut().and_then(FirstPackets::take);
        if received.is_none() {
            self.drained_generation = generation;
        }
        received
    }

    /// Checks whether flows between a port and this remote address may use kernel NAT.
    ///
    /// # Errors
    /// The reason why they must be proxied instead.
    pub(in super::super) fn check(
        &self,
        tx: &TxContext<'_>,
        port: PortId,
        remote: SocketAddr,
    ) -> Result<(), SocketReason> {
        if !self.nat.admits(port) {
            return Err(SocketReason::NotReady);
        }
        if tx.tables.outside.is_host(remote.ip()) { Err(SocketReason::Host) } else { Ok(()) }
    }

    /// Whether the host's own NAT already uses these addresses for another machine's connection. `ends` holds the host's address,
    /// then the remote address.
    pub(in super::super) fn is_taken(&mut self, protocol: u8, ends: [SocketAddr; 2], now: Instant) -> bool {
        self.tracking(now).is_some_and(|tracking| tracking.is_translated(protocol, ends))
    }

    /// Returns the handle to the host's conntrack table, or `None` if conntrack is not in use. Without conntrack, the host
    /// performs no NAT.
    pub(super) fn tracking(&mut self, now: Instant) -> Option<&mut Tracking> {
        if now.saturating_duration_since(self.is_tracking.0) > TRACKING_FOR {
            self.is_tracking = (now, conntrack::is_used());
        }
        Some(&mut self.tracking).filter(|_| self.is_tracking.1)
    }

    /// Records that a host socket reached a destination that did not reply through kernel NAT. New connections to that
    /// destination are proxied until the record expires.
    pub(in super::super) fn note_reached(&mut self, remote: SocketAddr, now: Instant) {
        if self.unfit.find(remote, now).is_none() {
            self.unfit.add(remote, SocketReason::Unanswered, now);
        }
    }

    /// Reserves host addresses for an outbound connection and installs its translation in the kernel. `port` is the preferred
    /// host port, or 0 for any port. `first` is the initial sequence number.
    ///
    /// # Errors
    /// The reason why the connection must be proxied instead.
    pub(super) fn translate(
        &mut self,
        tuple: &FlowTuple,
        addresses: &TcpAddresses,
        remote: SocketAddr,
        port: u16,
        first: Seq,
        now: Instant,
    ) -> Result<(Reservation, Translation), SocketReason> {
        self.reservations.release_now(tuple);
        let reserve = |port| self.reservations.reserve_for_container(port, remote, first);
        let reservation = match reserve(port) {
            Err(e) if matches!(e.kind(), ErrorKind::AddrInUse | ErrorKind::AddrNotAvailable) => reserve(0),
            reserved => reserved,
        };
        let reservation = reservation.map_err(not_ready)?;
        let host = reservation.socket.stream().local_addr().map_err(not_ready)?;
        if self.is_taken(PROTOCOL_TCP, [host, remote], now) {
            // With a host socket, the host's NAT resolves the conflict itself.
            return Err(SocketReason::HostNat);
        }
        let translation = self.add(tuple, addresses, [host, remote], false, now)?;
        Ok((reservation, translation))
    }

    /// Installs the translation for a connection whose host addresses are already reserved.
    ///
    /// # Errors
    /// The reason why the connection must be proxied instead.
    pub(super) fn add(
        &mut self,
        tuple: &FlowTuple,
        addresses: &TcpAddresses,
        [host, remote]: [SocketAddr; 2],
        is_published: bool,
        now: Instant,
    ) -> Result<Translation, SocketReason> {
        let UplinkRoute { uplink, mtu, .. } = self.route(PROTOCOL_TCP, [host, remote], now)?;
        // Without the `first_packets` queue, the worker cannot receive the packets that must go through the firewall.
        if self.first_packets.is_none() {
            return Err(SocketReason::Unavailable);
        }
        let connection = Connection {
            port: tuple.port,
            container: tuple.container,
            remote,
            host,
            container_mac: addresses.envelope.container,
            gateway_mac: addresses.envelope.gateway,
            uplink,
            mtu,
            is_published,
            is_udp: false,
        };
        self.nat.add(connection).map_err(not_ready)
    }

    /// Updates an offloaded UDP flow to use the host's current route.
    ///
    /// # Errors
    /// Returns the same errors as [`Translator::route`].
    pub(in super::super) fn follow_route(
        &mut self,
        translation: &mut Translation,
        now: Instant,
    ) -> Result<(), SocketReason> {
        let Connection { host, remote, .. } = *translation.connection();
        let UplinkRoute { uplink, mtu, .. } = self.route(PROTOCOL_UDP, [host, remote], now)?;
        translation.set_way(uplink, mtu).map_err(not_ready)
    }

    /// Finds the route for a flow that is to be offloaded.
    ///
    /// # Errors
    /// The reason why the flow cannot be offloaded.
    pub(in super::super) fn route(
        &mut self,
        protocol: u8,
        [host, remote]: [SocketAddr; 2],
        now: Instant,
    ) -> Result<UplinkRoute, SocketReason> {
        let route = self.find_route(protocol, [host, remote], now)?;
        self.obstacle(protocol, remote, route).map_or(Ok(route), Err)
    }

    /// Finds the host's route for a flow. `ends` holds the source address, then the destination address.
    ///
    /// # Errors
    /// Returns the same errors as [`UplinkRoutes::find`].
    pub(super) fn find_route(
        &mut self,
        protocol: u8,
        ends: [SocketAddr; 2],
        now: Instant,
    ) -> Result<UplinkRoute, SocketReason> {
        // Unless a routing rule matches on ports, omit the ports, so that all connections between two addresses share a cache
        // entry.
        let ends =
            if self.policy().has_port_rules { ends } else { ends.map(|end| SocketAddr::new(end.ip(), 0)) };
        self.routes.find(protocol, ends, now)
    }

    /// Returns why a flow with this route cannot be offloaded. The reason is [`SocketReason::NotReady`] while the outgoing
    /// interface is waiting for its eBPF program.
    pub(super) fn obstacle(
        &self,
        protocol: u8,
        remote: SocketAddr,
        route: UplinkRoute,
    ) -> Option<SocketReason> {
        let policy = &self.policy;
        let assessment =
            if protocol == PROTOCOL_TCP { policy.for_tcp(remote) } else { policy.for_udp(remote) };
        let of_host = assessment.obstacle.as_ref().map(|obstacle| obstacle.reason);
        of_host.or(route.obstacle).or_else(|| match self.nat.uplink(route.uplink) {
            nat::Uplink::Unfit => Some(SocketReason::Interface(route.uplink)),
            _ if policy.filtered_uplinks.contains(&route.uplink) => Some(SocketReason::TcFilter),
            nat::Uplink::Asked | nat::Uplink::Awaited => Some(SocketReason::NotReady),
            nat::Uplink::Ready => None,
        })
    }

    /// Whether the host has a route to `remote` from any source address.
    pub(super) fn reaches(&mut self, remote: SocketAddr, now: Instant) -> bool {
        self.find_route(PROTOCOL_TCP, [SocketAddr::new(any_like(remote), 0), remote], now).is_ok()
    }

    /// Translates a container's segment to the host's address, and sends it to the remote peer through a raw socket.
    pub(super) fn send(
        &self,
        connection: &Connection,
        fields: IpFields,
        transport: &[u8],
        room: &mut [u8],
    ) -> io::Result<()> {
        let gateway = connection.gateway_mac;
        let container = connection.container_mac;
        let source = connection.host.ip();
        let destination = connection.remote.ip();
        let ends = Envelope { gateway, container, source, destination };
        let at = ends.transport_at();
        let room = room.get_mut(..at + transport.len()).ok_or(ErrorKind::InvalidInput)?;
        let segment = &mut room[at..];
        segment.copy_from_slice(transport);
        segment[..2].copy_from_slice(&connection.host.port().to_be_bytes());
        limit_mss(segment, mss(connection.mtu, destination.is_ipv6()));
        write_checksum(segment, ends.pseudo_header(PROTOCOL_TCP, transport.len()));
        ends.write(room, PROTOCOL_TCP, fields.hops, transport.len());
        let packet = &mut room[vnet_hdr::HEADER_BYTES + ethernet::HEADER_BYTES..];
        if destination.is_ipv6() {
            packet[..4].copy_from_slice(&fields.first_word);
        } else {
            packet[1] = fields.first_word[1];
        }
        self.sender.send_from(packet, source, destination)
    }

    /// Sends a segment without payload to the remote peer. Errors are ignored.
    pub(super) fn send_empty(
        &self,
        connection: &Connection,
        fields: IpFields,
        seq: u32,
        acknowledged: u32,
        flags: u8,
        room: &mut [u8],
    ) {
        let mut segment = [0; TCP_HEADER_BYTES_MIN];
        segment[2..4].copy_from_slice(&connection.remote.port().to_be_bytes());
        segment[4..8].copy_from_slice(&seq.to_be_bytes());
        segment[8..12].copy_from_slice(&acknowledged.to_be_bytes());
        (segment[12], segment[13]) = ((TCP_HEADER_BYTES_MIN as u8 / 4) << 4, flags);
        let _ = self.send(connection, fields, &segment, room);
    }
}

/// Returns the unspecified address of the same IP version as `remote`.
fn any_like(remote: SocketAddr) -> IpAddr {
    if remote.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() }
}

/// Computes and writes the checksum of a TCP segment, given the sum of its pseudo-header.
pub(super) fn write_checksum(segment: &mut [u8], pseudo_header: Sum) {
    segment[16..18].fill(0);
    let checksum = pseudo_header.bytes(segment).checksum();
    segment[16..18].copy_from_slice(&checksum.to_be_bytes());
}

/// Clamps the MSS option of a SYN to `mss`, as the host does for its own connections.
pub(super) fn limit_mss(segment: &mut [u8], mss: u16) {
    const END: u8 = 0;
    const NO_OPERATION: u8 = 1;
    const LARGEST_SEGMENT: u8 = 2;
    let options_end = usize::from(segment[12] >> 4) * 4;
    let Some(mut options) = segment.get_mut(TCP_HEADER_BYTES_MIN..options_end) else { return };
    while let [kind, rest @ ..] = options {
        let length = match (*kind, rest.first()) {
            (END, _) => return,
            (NO_OPERATION, _) => 1,
            (LARGEST_SEGMENT, Some(4)) if rest.len() >= 3 => {
                let asked = u16::from_be_bytes([rest[1], rest[2]]);
                rest[1..3].copy_from_slice(&asked.min(mss).to_be_bytes());
                return;
            }
            (_, Some(length)) => usize::from(*length).max(2),
            (_, None) => return,
        };
        options = options.get_mut(length..).unwrap_or_default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_syn_asks_for_no_longer_segments_than_the_interface_takes() {
        let with_options = |options: &[u8]| {
            let mut segment = [0; TCP_HEADER_BYTES_MIN].to_vec();
            segment[12] = (((TCP_HEADER_BYTES_MIN + options.len()) / 4) << 4) as u8;
            segment.extend(options);
            segment
        };
        for (asked, expected) in [
            (&[2, 4, 5, 0xb4][..], &[2, 4, 4, 0][..]),
            (&[2, 4, 2, 0], &[2, 4, 2, 0]),
            (&[1, 3, 3, 7, 2, 4, 5, 0xb4], &[1, 3, 3, 7, 2, 4, 4, 0]),
            // Malformed options are left unchanged.
            (&[8, 0, 2, 4], &[8, 0, 2, 4]),
            (&[0, 4, 5, 0xb4], &[0, 4, 5, 0xb4]),
            (&[1, 1, 1, 2], &[1, 1, 1, 2]),
        ] {
            let mut segment = with_options(asked);
            limit_mss(&mut segment, 1024);
            assert_eq!(segment[TCP_HEADER_BYTES_MIN..], *expected, "{asked:?}");
        }
    }
}
