//! Kernel NAT: the state and kernel handles shared by all offloaded flows of a worker. The flows themselves are in [`tcp`] and in
//! the `offloaded` module of [`crate::udp`].

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::sys::epoll::EpollFlags;
use vswitch_datapath::frame::headers::{PROTOCOL_TCP, PROTOCOL_UDP, TCP_HEADER_BYTES_MIN};
use vswitch_datapath::frame::packet::{Envelope, HOPS, Packet};
use vswitch_datapath::gateway::clients::ClientAddresses;
use vswitch_datapath::gateway::tcp::segment::{Seq, TcpAddresses, mss};
use vswitch_datapath::tables::{Map, Tables};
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

use crate::flow::FlowTable;
use crate::flow_io::FIRST_PACKETS;
use crate::offload::tcp::ProxyFallback;
use crate::scheduler::FlowScheduler;
use crate::{Context, Flow, FlowTuple, Io};
use destination_cache::DestinationCache;
use half_open::HalfOpen;
use reservations::{Filters, Reservation, Reservations};
use routes::{UplinkRoute, UplinkRoutes};
use rules::CheckedRules;
use tcp::inbound::ServedSocket;

mod destination_cache;
mod half_open;
mod reservations;
pub(crate) mod routes;
mod rules;
pub(crate) mod tcp;

/// Time for which the worker caches whether the host uses conntrack. The query costs a tenth as much as setting up a connection.
const TRACKING_FOR: Duration = Duration::from_millis(10);

/// The IP header fields that are preserved when a container's packet is translated. Multipath routers hash the flow label, so all
/// packets of a connection must have the same label.
#[derive(Debug, Clone, Copy)]
pub(crate) struct IpFields {
    hops: u8,
    /// The start of the header, with the DSCP, the ECN bits and the flow label.
    first_word: [u8; 4],
}

impl IpFields {
    pub(crate) const DEFAULT: IpFields = IpFields { hops: HOPS, first_word: [0x60, 0, 0, 0] };

    pub fn of(packet: &Packet<'_>) -> IpFields {
        let first_word = packet.bytes.first_chunk().copied().unwrap_or(IpFields::DEFAULT.first_word);
        IpFields { hops: packet.hops.saturating_sub(1), first_word }
    }
}

/// A worker's access to kernel NAT. The sockets that kernel NAT needs are opened on first use, because a worker that only proxies
/// flows does not need them.
pub(crate) struct Offload {
    /// Handle to kernel NAT. It is held here only until `kernel` is opened, which then owns it.
    unopened: Option<Nat>,
    pub(crate) kernel: Option<KernelNat>,
    flows_max: usize,
    /// Whether packets that socket filters have passed to the worker, such as client SYNs, may be waiting.
    pub(crate) has_queued_packets: bool,
    /// The rules against which each port's offloaded flows were last checked.
    checked: Map<PortId, CheckedRules>,
    /// The [epoch](Nat::epoch) of the host's routes and firewall at the last check.
    checked_epoch: u64,
}

impl Offload {
    pub fn new(unopened: Option<Nat>, flows_max: usize) -> Offload {
        let (kernel, has_queued_packets, checked, checked_epoch) = Default::default();
        Offload { unopened, kernel, flows_max, has_queued_packets, checked, checked_epoch }
    }

    pub fn nat(&self) -> Option<&Nat> {
        self.kernel.as_ref().map(|kernel| &kernel.nat).or(self.unopened.as_ref())
    }

    /// Returns the current [epoch](Nat::epoch) of the host's routes and firewall.
    pub fn epoch(&self) -> u64 {
        self.nat().map_or(0, Nat::epoch)
    }

    /// Returns the kernel NAT state, and opens it on first use.
    pub fn open(&mut self, io: &Io) -> Option<&mut KernelNat> {
        if let Some(nat) = self.unopened.take() {
            self.kernel = KernelNat::open(nat, self.flows_max, io);
        }
        self.kernel.as_mut()
    }

    /// Like [`Offload::open`], but returns `None` while the daemon has not enabled kernel NAT for new flows.
    fn open_if_enabled(&mut self, io: &Io) -> Option<&mut KernelNat> {
        if self.nat()?.is_open() { self.open(io) } else { None }
    }

    /// Schedules the flows that must be checked because the tables or the host's configuration have changed.
    pub fn schedule_checks(&mut self, flows: &FlowTable, scheduler: &mut FlowScheduler, cx: &Context<'_>) {
        let nat = self.nat().cloned();
        let epoch = self.epoch();
        let is_host_changed = std::mem::replace(&mut self.checked_epoch, epoch) != epoch;
        // Drain the queue, which may hold packets that were accepted by the previous firewall rules.
        self.has_queued_packets |= is_host_changed;

        let mut are_changed: Map<PortId, bool> = Map::default();
        for (key, flow) in flows.iter() {
            let is_due = match (flow, &self.kernel) {
                (Flow::Offloaded(flow), Some(kernel)) => {
                    let port = flow.tuple.port;
                    let is_changed = are_changed.entry(port).or_insert_with(|| {
                        let rules = CheckedRules::of(port, cx.tables, nat.as_ref());
                        let before = self.checked.remove(&port);
                        let is_same =
                            rules.as_ref().zip(before).is_some_and(|(now, old)| now.allow_the_same(&old));
                        self.checked.extend(rules.map(|rules| (port, rules)));
                        !is_same
                    });
                    is_host_changed || *is_changed && !flow.is_allowed(kernel, cx)
                }
                (Flow::Udp(flow), _) if flow.has_offloaded_flows() => {
                    scheduler.wake_at(key, cx.now);
                    false
                }
                // The listener must decide again whether new clients are offloaded or proxied.
                (Flow::Listen(_), _) => true,
                _ => false,
            };

            if is_due {
                scheduler.schedule(key, EpollFlags::empty());
            }
        }

        // Drop the cached rules of ports without flows, because their next flow may start under different rules.
        self.checked.retain(|port, _| are_changed.contains_key(port));
    }

    pub fn remove_port(&mut self, port: PortId) {
        self.checked.remove(&port);
        self.kernel.iter_mut().for_each(|kernel| kernel.half_open.remove_port(port));
    }
}

/// Whether the tables still have the addresses with which a flow was offloaded: the MAC addresses of the container and its
/// gateway and, for a published port, the client's address as the container sees it.
pub(crate) fn has_same_addresses(connection: &Connection, tables: &Tables) -> bool {
    let Connection { port: id, container, remote, gateway_mac, container_mac, is_published, .. } =
        *connection;
    let Some((port, network)) = tables.port(id) else { return false };
    let seen = ClientAddresses { client: remote.ip(), container: container.ip() };
    network.gateway.is_some_and(|gateway| gateway.mac == gateway_mac)
        && port.mac == container_mac
        && (!is_published || ClientAddresses::new(remote.ip(), id, tables) == Some(seen))
}

/// Converts any error from setting up kernel NAT to `SocketReason::NotReady`, which is then shown as the reason why the flow is
/// proxied.
pub(crate) fn not_ready<E>(_: E) -> SocketReason {
    SocketReason::NotReady
}

/// The state that a worker needs to set up and monitor kernel NAT flows.
pub(crate) struct KernelNat {
    pub(crate) nat: Nat,
    sender: PacketSender,
    routes: UplinkRoutes,
    policy: Arc<HostPolicy>,
    /// The version ([epoch](Nat::epoch)) of the host's routes and firewall for which `routes` and `policy` are valid.
    epoch: u64,
    /// The version (*generation*) of the host's firewall rules that was current when the `first_packets` queue was last empty.
    drained_generation: u64,
    /// Destinations whose connections must be proxied, with the reason.
    proxied: DestinationCache<SocketReason>,
    /// Destinations that have recently replied to a kernel NAT connection.
    answering: DestinationCache<()>,
    reservations: Reservations,
    tracking: Tracking,
    /// Cached result of checking whether the host uses conntrack, with the time of the check.
    is_tracking: (Instant, bool),
    /// Queue of packets that socket filters pass to the worker, such as client SYNs. If `None`, all inbound connections are
    /// proxied.
    pub(crate) first_packets: Option<FirstPackets>,
    /// The sockets that pass packets to the worker, by socket cookie.
    served: Map<u64, ServedSocket>,
    half_open: HalfOpen,
    /// Connections that cannot use kernel NAT and must be restarted as proxied connections.
    pub(crate) fallbacks: Vec<ProxyFallback>,
}

impl KernelNat {
    /// Opens the sockets that kernel NAT needs. Returns `None` if that fails, for example without root privileges in the host's
    /// network namespace.
    fn open(nat: Nat, flows_max: usize, io: &Io) -> Option<KernelNat> {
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
        let (sender, routes, reservations, mut first_packets) = opened.ok()?;

        if let Some(Err(error)) = first_packets.as_ref().map(|queue| io.poll(queue, FIRST_PACKETS)) {
            tracing::info!(%error, "cannot offload published ports");
            first_packets = None;
        }

        Some(KernelNat {
            epoch: nat.epoch(),
            policy: nat.policy(),
            drained_generation: 0,
            nat,
            sender,
            routes,
            proxied: DestinationCache::default(),
            answering: DestinationCache::default(),
            reservations,
            tracking: Tracking::open(),
            is_tracking: (Instant::now(), conntrack::is_used()),
            first_packets,
            served: Map::default(),
            half_open: HalfOpen::new(flows_max),
            fallbacks: Vec::new(),
        })
    }

    /// Returns the current host policy. If the policy has changed, the route cache is cleared.
    fn policy(&mut self) -> &HostPolicy {
        let epoch = self.nat.epoch();
        if std::mem::replace(&mut self.epoch, epoch) != epoch {
            self.policy = self.nat.policy();
            self.routes.clear();
        }
        &self.policy
    }

    /// Returns the next packet that a socket filter has passed to the worker.
    fn receive(&mut self) -> Option<Received> {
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
    pub fn check(&self, cx: &Context<'_>, port: PortId, remote: SocketAddr) -> Result<(), SocketReason> {
        if !self.nat.admits(port) {
            return Err(SocketReason::NotReady);
        }
        if cx.tables.outside.is_host(remote.ip()) { Err(SocketReason::Host) } else { Ok(()) }
    }

    /// Whether the host's own NAT already uses these addresses for another machine's connection. `ends` holds the host's address,
    /// then the remote address.
    pub fn is_taken(&mut self, protocol: u8, ends: [SocketAddr; 2], now: Instant) -> bool {
        self.tracking(now).is_some_and(|tracking| tracking.is_translated(protocol, ends))
    }

    /// Returns the handle to the host's conntrack table, or `None` if conntrack is not in use. Without conntrack, the host
    /// performs no NAT.
    fn tracking(&mut self, now: Instant) -> Option<&mut Tracking> {
        if now.saturating_duration_since(self.is_tracking.0) > TRACKING_FOR {
            self.is_tracking = (now, conntrack::is_used());
        }
        self.is_tracking.1.then_some(&mut self.tracking)
    }

    /// Records that a host socket reached a destination that did not reply through kernel NAT. New connections to that
    /// destination are proxied until the record expires.
    pub fn record_reached(&mut self, remote: SocketAddr, now: Instant) {
        if self.proxied.find(remote, now).is_none() {
            self.proxied.add(remote, SocketReason::Unanswered, now);
        }
    }

    /// Reserves host addresses for an outbound connection and installs its translation in the kernel. `port` is the preferred
    /// host port, or 0 for any port. `first` is the initial sequence number.
    ///
    /// # Errors
    /// The reason why the connection must be proxied instead.
    fn translate(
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
        let translation = self.add(tuple, addresses, &reservation, [host, remote], false, now)?;
        Ok((reservation, translation))
    }

    /// Installs the translation for a connection whose host addresses are already reserved.
    ///
    /// # Errors
    /// The reason why the connection must be proxied instead.
    fn add(
        &mut self,
        tuple: &FlowTuple,
        addresses: &TcpAddresses,
        reservation: &Reservation,
        [host, remote]: [SocketAddr; 2],
        is_published: bool,
        now: Instant,
    ) -> Result<Translation, SocketReason> {
        let UplinkRoute { uplink, mtu, .. } = self.route(PROTOCOL_TCP, [host, remote], now)?;
        // The route may come from the cache, but the MSS is agreed only once and must not be too large.
        let mtu = reservation.path_mtu().map_or(mtu, |current| current.min(mtu));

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
    /// Returns the same errors as [`KernelNat::route`].
    pub fn follow_route(&mut self, translation: &mut Translation, now: Instant) -> Result<(), SocketReason> {
        let Connection { host, remote, .. } = *translation.connection();
        let UplinkRoute { uplink, mtu, .. } = self.route(PROTOCOL_UDP, [host, remote], now)?;
        translation.set_route(uplink, mtu).map_err(not_ready)
    }

    /// Finds the route for a flow that is to be offloaded.
    ///
    /// # Errors
    /// The reason why the flow cannot be offloaded.
    pub fn route(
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
    fn find_route(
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
    fn obstacle(&self, protocol: u8, remote: SocketAddr, route: UplinkRoute) -> Option<SocketReason> {
        let policy = &self.policy;
        let assessment =
            if protocol == PROTOCOL_TCP { policy.for_tcp(remote) } else { policy.for_udp(remote) };
        let of_host = assessment.obstacle.as_ref().map(|obstacle| obstacle.reason);
        of_host.or(route.obstacle).or_else(|| match self.nat.uplink(route.uplink) {
            nat::Uplink::Unsuitable => Some(SocketReason::Interface(route.uplink)),
            _ if policy.filtered_uplinks.contains(&route.uplink) => Some(SocketReason::TcFilter),
            nat::Uplink::Asked | nat::Uplink::Awaited => Some(SocketReason::NotReady),
            nat::Uplink::Ready => None,
        })
    }

    /// Whether the host has a route to `remote` from any source address.
    fn reaches(&mut self, remote: SocketAddr, now: Instant) -> bool {
        self.find_route(PROTOCOL_TCP, [SocketAddr::new(any_like(remote), 0), remote], now).is_ok()
    }

    /// Translates a container's segment to the host's address, and sends it to the remote peer through a raw socket.
    fn send(
        &self,
        connection: &Connection,
        fields: IpFields,
        transport: &[u8],
        buffer: &mut [u8],
    ) -> io::Result<()> {
        let Connection { gateway_mac: gateway, container_mac: container, host, remote, .. } = *connection;
        let source = host.ip();
        let destination = remote.ip();
        let ends = Envelope { gateway, container, source, destination };

        let at = ends.transport_at();
        let buffer = buffer.get_mut(..at + transport.len()).ok_or(ErrorKind::InvalidInput)?;
        let segment = &mut buffer[at..];
        segment.copy_from_slice(transport);
        segment[..2].copy_from_slice(&connection.host.port().to_be_bytes());

        limit_mss(segment, mss(connection.mtu, destination.is_ipv6()));
        write_checksum(segment, ends.pseudo_header(PROTOCOL_TCP, transport.len()));

        ends.write(buffer, PROTOCOL_TCP, fields.hops, transport.len());
        let packet = &mut buffer[vnet_hdr::HEADER_BYTES + ethernet::HEADER_BYTES..];
        if destination.is_ipv6() {
            packet[..4].copy_from_slice(&fields.first_word);
        } else {
            packet[1] = fields.first_word[1];
        }

        self.sender.send_from(packet, source, destination)
    }

    /// Sends a segment without payload to the remote peer. Errors are ignored.
    fn send_empty(
        &self,
        connection: &Connection,
        fields: IpFields,
        seq: u32,
        acknowledged: u32,
        flags: u8,
        buffer: &mut [u8],
    ) {
        let mut segment = [0; TCP_HEADER_BYTES_MIN];
        segment[2..4].copy_from_slice(&connection.remote.port().to_be_bytes());
        segment[4..8].copy_from_slice(&seq.to_be_bytes());
        segment[8..12].copy_from_slice(&acknowledged.to_be_bytes());
        (segment[12], segment[13]) = ((TCP_HEADER_BYTES_MIN as u8 / 4) << 4, flags);
        let _ = self.send(connection, fields, &segment, buffer);
    }
}

/// Returns the unspecified address of the same IP version as `remote`.
fn any_like(remote: SocketAddr) -> IpAddr {
    if remote.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() }
}

/// Computes and writes the checksum of a TCP segment, given the sum of its pseudo-header.
fn write_checksum(segment: &mut [u8], pseudo_header: Sum) {
    segment[16..18].fill(0);
    let checksum = pseudo_header.bytes(segment).checksum();
    segment[16..18].copy_from_slice(&checksum.to_be_bytes());
}

/// Clamps the MSS option of a SYN to `mss`, as the host does for its own connections.
fn limit_mss(segment: &mut [u8], mss: u16) {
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
