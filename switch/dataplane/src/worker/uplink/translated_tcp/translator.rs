//! The state that the translated flows of a worker share, and their ways to the kernel.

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

/// Time for which the answer counts whether this host tracks connections. Asking costs a worker as much as a tenth of a connection.
const TRACKING_FOR: Duration = Duration::from_millis(10);

/// The fields of the IP header that packets keep on their way from the container. Multipath routers hash the flow label, so all packets of
/// a connection need the same one.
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

/// A worker's means to have the kernel translate flows.
pub(in super::super) struct Translator {
    pub(super) nat: Nat,
    pub(super) sender: PacketSender,
    routes: UplinkRoutes,
    policy: Arc<HostPolicy>,
    /// The [epoch](Nat::epoch) of `routes` and `policy`.
    epoch: u64,
    /// The version of the firewall at the last time that the queue of `first_packets` was empty.
    pub(super) drained_generation: u64,
    /// Destinations that sockets serve, and why.
    pub(super) unfit: DestinationNotes<SocketReason>,
    /// Destinations whose answers have come to the programs.
    pub(super) answering: DestinationNotes<()>,
    pub(super) reservations: Reservations,
    pub(super) tracking: Tracking,
    /// Whether this host tracks connections, and when that was asked.
    is_tracking: (Instant, bool),
    /// Packets that sockets hand over, such as the first ones of clients. `None` if sockets serve all clients.
    pub(in super::super) first_packets: Option<FirstPackets>,
    /// Sockets that hand over packets, by their numbers.
    pub(super) served: Map<u64, ServedSocket>,
}

impl Translator {
    /// `None` without the rights of root in the host's network.
    pub(in super::super) fn open(nat: Nat) -> Option<Translator> {
        let opened = PacketSender::open().map_err(Unsupported::from);
        let opened = opened.and_then(|sender| {
            let first_packets = FirstPackets::open();
            let first_packets =
                first_packets.inspect_err(|error| tracing::info!(%error, "published ports use sockets only"));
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
        let opened = opened.inspect_err(|error| tracing::info!(%error, "the gateway uses sockets only"));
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

    /// Returns the host's current configuration.
    pub(super) fn policy(&mut self) -> &HostPolicy {
        let epoch = self.nat.epoch();
        if std::mem::replace(&mut self.epoch, epoch) != epoch {
            self.policy = self.nat.policy();
            self.routes.clear();
        }
        &self.policy
    }

    /// Takes the next packet that a socket has handed over.
    pub(super) fn receive(&mut self) -> Option<Received> {
        let generation = self.policy().firewall_generation;
        let received = self.first_packets.as_mut().and_then(FirstPackets::take);
        if received.is_none() {
            self.drained_generation = generation;
        }
        received
    }

    /// Checks whether connections of a port from or to this address may be translated.
    ///
    /// # Errors
    /// The reason why not.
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

    /// Whether packets from the second end to the first one, which is of this host, belong to another connection, which this host
    /// translates for a machine behind it.
    pub(in super::super) fn is_taken(&mut self, protocol: u8, ends: [SocketAddr; 2], now: Instant) -> bool {
        self.tracking(now).is_some_and(|tracking| tracking.is_translated(protocol, ends))
    }

    /// This host's connection tracking. `None` while it tracks nothing, and therefore translates nothing.
    pub(super) fn tracking(&mut self, now: Instant) -> Option<&mut Tracking> {
        if now.saturating_duration_since(self.is_tracking.0) > TRACKING_FOR {
            self.is_tracking = (now, conntrack::is_used());
        }
        Some(&mut self.tracking).filter(|_| self.is_tracking.1)
    }

    /// Notes that a socket has reached a destination that has not answered a container's own packets. Further connections to there begin
    /// as sockets, until the note is old.
    pub(in super::super) fn note_reached(&mut self, remote: SocketAddr, now: Instant) {
        if self.unfit.find(remote, now).is_none() {
            self.unfit.add(remote, SocketReason::Unanswered, now);
        }
    }

    /// Reserves a pair of ends for a container's connection and has the kernel translate it. `port` is this host's, if it is free;
    /// 0 for any. `first` is the number of the first segment.
    ///
    /// # Errors
    /// The reason why a socket has to carry it.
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
            // A socket leaves it to the host to tell them apart.
            return Err(SocketReason::HostNat);
        }
        let translation = self.add(tuple, addresses, [host, remote], false, now)?;
        Ok((reservation, translation))
    }

    /// Has the kernel translate a connection whose ends in this host are reserved.
    ///
    /// # Errors
    /// The reason why a socket has to carry it.
    pub(super) fn add(
        &mut self,
        tuple: &FlowTuple,
        addresses: &TcpAddresses,
        [host, remote]: [SocketAddr; 2],
        is_published: bool,
        now: Instant,
    ) -> Result<Translation, SocketReason> {
        let UplinkRoute { uplink, mtu, .. } = self.route(PROTOCOL_TCP, [host, remote], now)?;
        // Without the queue, the worker cannot receive packets that have to pass the firewall.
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

    /// Makes offloaded datagrams take the host's current route.
    ///
    /// # Errors
    /// Those of [`Translator::route`].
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

    /// Finds the route by which the host sends from the first end to the second one.
    ///
    /// # Errors
    /// Those of [`UplinkRoutes::find`].
    pub(super) fn find_route(
        &mut self,
        protocol: u8,
        ends: [SocketAddr; 2],
        now: Instant,
    ) -> Result<UplinkRoute, SocketReason> {
        // Without ports, all connections between two addresses share a cache entry.
        let ends =
            if self.policy().has_port_rules { ends } else { ends.map(|end| SocketAddr::new(end.ip(), 0)) };
        self.routes.find(protocol, ends, now)
    }

    /// Returns why a flow with this route cannot be offloaded. The reason is [`SocketReason::NotReady`] while the interface is being prepared.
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

    /// Whether this host reaches a remote end, from whichever address.
    pub(super) fn reaches(&mut self, remote: SocketAddr, now: Instant) -> bool {
        self.find_route(PROTOCOL_TCP, [SocketAddr::new(any_like(remote), 0), remote], now).is_ok()
    }

    /// Sends a container's segment to the remote end, as one of this host.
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

    /// Sends a segment without payload to the remote end. It may be lost.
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

/// The unspecified address of the same version of IP.
fn any_like(remote: SocketAddr) -> IpAddr {
    if remote.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() }
}

/// Writes the checksum of a segment, which begins with the sum of a pseudo-header.
pub(super) fn write_checksum(segment: &mut [u8], pseudo_header: Sum) {
    segment[16..18].fill(0);
    let checksum = pseudo_header.bytes(segment).checksum();
    segment[16..18].copy_from_slice(&checksum.to_be_bytes());
}

/// Lowers the largest segment that a SYN asks for to what this host's interface takes, as this host does for its own connections.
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
            // Options that cannot be read stay as they are.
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
