//! Proxies ICMP echo (ping). Each combination of a container's echo identifier and a destination gets a connected host socket.
//!
//! Ping sockets are used if the daemon's group is in `ping_group_range`. Otherwise raw sockets are used, which require
//! CAP_NET_RAW. If neither is available, echo requests are rejected.

use std::io::{self, IoSlice};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd;
use std::sync::Once;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Instant;

use nix::sys::epoll::EpollFlags;
use nix::sys::socket::{SockaddrStorage, connect};
use vswitch_datapath::budget::Cost;
use vswitch_datapath::forward::{DropReason, EntryPoint};
use vswitch_datapath::frame::packet::{Envelope, PROTOCOL_ICMP, Packet, pseudo_header};
use vswitch_datapath::gateway::egress::{self, Service};
use vswitch_datapath::gateway::icmp::Problem;
use vswitch_datapath::tables::Network;
use vswitch_proto::api::SocketReason;
use vswitch_proto::id::MacAddr;
use vswitch_proto::wire::checksum::Sum;
use vswitch_sys::icmp::{self, EchoSocketKind};

use crate::container_writer::ContainerWriter;
use crate::datagram_socket::{DatagramSocket, Failures, refusal};
use crate::icmp_errors::relayed;
use crate::lost_addresses::LostAddresses;
use crate::mappings::MappingUsage;
use crate::receive_buffer::ReceiveBuffer;
use crate::{After, ContainerSide, Context, Flow, FlowInfo, FlowKey, FlowTuple, Gateway, Io};

/// Length of an echo header: type, code, checksum, identifier and sequence number.
const HEADER_BYTES: usize = 8;

/// ICMP type of an echo reply.
const REPLY: u8 = 0;
/// ICMPv6 type of an echo reply.
const REPLY_V6: u8 = 129;

/// Maps a container's echo identifier and one destination to a host socket.
pub(crate) struct EchoMapping {
    /// The flow's addresses. The echo identifier is stored as the container's port number.
    pub(crate) tuple: FlowTuple,
    mac: MacAddr,
    pub(crate) socket: DatagramSocket,
    kind: EchoSocketKind,
    /// Echo identifier used on the wire if the socket is a raw socket.
    id: u16,
    /// Address that the socket is connected to.
    host: IpAddr,
    /// The host's address that the kernel chose when the socket was connected.
    source: Option<IpAddr>,
    pub(crate) usage: MappingUsage,
}

/// An echo request.
struct Request<'a> {
    /// Type, code and a zeroed checksum field.
    begin: [u8; 4],
    id: [u8; 2],
    number: [u8; 2],
    data: &'a [u8],
}

impl<'a> Request<'a> {
    /// Parses an echo request. Returns `None` for any other message or a bad checksum.
    fn parse(packet: &Packet<'a>) -> Option<Request<'a>> {
        let (&[kind, code, _, _, a, b, c, d], data) = packet.transport.split_first_chunk::<HEADER_BYTES>()?;
        // Only the ICMPv6 checksum includes a pseudo-header.
        let (request, sum) = match packet.protocol {
            PROTOCOL_ICMP => (8, Sum::default()),
            protocol => {
                let bytes = packet.transport.len();
                (128, pseudo_header(packet.source, packet.destination, protocol, bytes))
            }
        };
        let is_intact = packet.has_partial_checksum || sum.bytes(packet.transport).is_intact();
        let is_request = (kind, code) == (request, 0) && packet.segment_bytes.is_none();
        let begin = [kind, code, 0, 0];
        (is_request && is_intact).then_some(Request { begin, id: [a, b], number: [c, d], data })
    }

    /// Builds the request's header with the identifier replaced by `id`.
    fn header(&self, id: u16, needs_checksum: bool) -> [u8; HEADER_BYTES] {
        let mut header = [0; HEADER_BYTES];
        header[..4].copy_from_slice(&self.begin);
        header[4..6].copy_from_slice(&id.to_be_bytes());
        header[6..].copy_from_slice(&self.number);
        if needs_checksum {
            let checksum = Sum::default().bytes(&header).bytes(self.data).checksum();
            header[2..4].copy_from_slice(&checksum.to_be_bytes());
        }
        header
    }
}

/// Handles an ICMP echo request from a container.
pub(crate) fn handle_request(
    gateway: &mut Gateway,
    cx: &Context<'_>,
    entry: &EntryPoint<'_>,
    side: ContainerSide,
    packet: &Packet<'_>,
) -> Result<(), DropReason> {
    let request = Request::parse(packet).ok_or(DropReason::EgressInvalid)?;
    if entry.network.gateway.is_some_and(|gateway| gateway.has(packet.destination)) {
        return answer_large(&mut gateway.io, cx, entry.network, side, packet);
    }
    let container = SocketAddr::new(packet.source, u16::from_be_bytes(request.id));
    let remote = Some(SocketAddr::new(packet.destination, 0));
    let tuple = FlowTuple { port: side.port, protocol: packet.protocol, container, remote };

    // A connected socket cannot change its source address, so replace it.
    if let Some((key, Flow::Echo(mapping))) = gateway.flows.find(&tuple)
        && mapping.source.is_some_and(|source| LostAddresses::default().is_lost(cx, source))
    {
        gateway.remove(key);
    }

    let key = match gateway.flows.find(&tuple) {
        Some((key, ..)) => key,
        None => {
            let host = egress::reach_from(cx.tables, entry, packet.destination, Service::Echo)?;
            let open = || EchoMapping::open(tuple, side.mac, host, cx.now);
            let mapping = match &gateway.io.host_link {
                Some(link) if cx.tables.outside.is_host(host) => link.open(open),
                _ => open(),
            };
            let mapping = mapping.map_err(|e| refuse(&e))?;
            gateway.add_mapping(cx, Flow::Echo(Box::new(mapping)))?
        }
    };
    match gateway.flows.get_mut(key) {
        Some(Flow::Echo(mapping)) => mapping.send(&mut gateway.io, cx, packet, &request),
        _ => Err(DropReason::EgressUnknown),
    }
}

/// Replies to a fragmented echo request addressed to the gateway itself. Unfragmented requests are handled by [`gateway::answer`]
/// instead.
///
/// [`gateway::answer`]: vswitch_datapath::gateway::answer
fn answer_large(
    io: &mut Io,
    cx: &Context<'_>,
    network: &Network,
    side: ContainerSide,
    packet: &Packet<'_>,
) -> Result<(), DropReason> {
    let envelope = Envelope {
        gateway: network.gateway.ok_or(DropReason::GatewayUnhandled)?.mac,
        container: side.mac,
        source: packet.destination,
        destination: packet.source,
    };
    let message = packet.transport.split_first_chunk::<HEADER_BYTES>();
    let (header, data) = message.ok_or(DropReason::EgressInvalid)?;
    let header = reply(&envelope, packet.protocol, *header, data);
    let mtu = cx.tables.ports.get(&side.port).map_or(0, |port| port.mtu as usize);
    let mut writer = ContainerWriter { cx, port: side.port, mtu, envelope, next_id: &mut io.next_id };
    io.cost += writer.write_message(packet.protocol, &header, data);
    Ok(())
}

/// Builds the header of an echo reply to a container, with the identifier and sequence number from `header`.
fn reply(envelope: &Envelope, protocol: u8, header: [u8; HEADER_BYTES], data: &[u8]) -> [u8; HEADER_BYTES] {
    let bytes = header.len() + data.len();
    let (kind, sum) = match protocol {
        PROTOCOL_ICMP => (REPLY, Sum::default()),
        // Only the ICMPv6 checksum includes a pseudo-header.
        protocol => (REPLY_V6, envelope.pseudo_header(protocol, bytes)),
    };
    let mut header = [kind, 0, 0, 0, header[4], header[5], header[6], header[7]];
    let checksum = sum.bytes(&header).bytes(data).checksum();
    header[2..4].copy_from_slice(&checksum.to_be_bytes());
    header
}

/// Maps a failure to open an echo socket to a drop reason. A permission error is logged once.
fn refuse(error: &io::Error) -> DropReason {
    static SAID: Once = Once::new();
    if matches!(error.raw_os_error(), Some(libc::EPERM | libc::EACCES)) {
        SAID.call_once(|| {
            tracing::warn!(
                "containers cannot ping hosts beyond their networks: vswitchd is not permitted to open ICMP sockets; add its group \
                 to the sysctl net.ipv4.ping_group_range, or grant it the CAP_NET_RAW capability"
            );
        });
        return DropReason::EgressDenied;
    }
    DropReason::EgressUnreachable
}

impl EchoMapping {
    fn open(tuple: FlowTuple, mac: MacAddr, host: IpAddr, now: Instant) -> io::Result<EchoMapping> {
        /// Echo identifier for the next raw socket. Raw sockets receive each other's replies, so each needs a unique identifier.
        static NEXT_ID: AtomicU16 = AtomicU16::new(1);
        let (socket, kind) = icmp::open_echo(host.is_ipv6())?;
        connect(socket.as_raw_fd(), &SockaddrStorage::from(SocketAddr::new(host, 0)))?;
        let socket = DatagramSocket::new(socket, host.is_ipv6())?;
        let source = socket.local_address().map(|address| address.ip());
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        let mut usage = MappingUsage::new(now);
        // Pings have no port.
        usage.record_peer_port(0);
        Ok(EchoMapping { tuple, mac, socket, kind, id, host, source, usage })
    }

    fn send(
        &mut self,
        io: &mut Io,
        cx: &Context<'_>,
        packet: &Packet<'_>,
        request: &Request<'_>,
    ) -> Result<(), DropReason> {
        io.cost += Cost::sent(1, packet.transport.len());
        self.socket.adopt_ip_options(packet);

        // The kernel computes the checksum, except for raw IPv4 sockets.
        let header = request.header(self.id, self.kind == EchoSocketKind::Raw && !self.socket.is_ipv6());
        let message = [IoSlice::new(&header), IoSlice::new(request.data)];

        let mut is_repeated = false;
        loop {
            let Err(error) = self.socket.send_message(&message) else {
                io.count_sent(1, packet.transport.len());
                self.usage.send(packet.transport.len(), cx.now);
                return Ok(());
            };

            let failures = self.read_errors(io, cx);
            if let Some(mtu) = failures.mtu {
                io.report(cx, self.tuple.port, packet, None, Problem::TooBig { mtu });
                return Err(DropReason::EgressTooBig);
            }

            // The error may belong to an earlier request, so retry once.
            if is_repeated || !failures.any() {
                return Err(refusal(&error));
            }
            is_repeated = true;
        }
    }

    /// Returns the MAC and IP addresses for packets to the container.
    fn envelope(&self, cx: &Context<'_>) -> Option<Envelope> {
        let (_, network) = cx.tables.port(self.tuple.port)?;
        let source = self.tuple.remote?.ip();
        let destination = self.tuple.container.ip();
        Some(Envelope { gateway: network.gateway?.mac, container: self.mac, source, destination })
    }

    /// Forwards received echo replies to the container. Returns whether more may be waiting.
    fn receive(&mut self, io: &mut Io, receive_buffer: &mut ReceiveBuffer, cx: &Context<'_>) -> bool {
        if let Err(error) = receive_buffer.fill(&self.socket) {
            return error.kind() != io::ErrorKind::WouldBlock;
        }

        let (Some(envelope), Some(port)) = (self.envelope(cx), cx.tables.ports.get(&self.tuple.port)) else {
            return false;
        };
        for index in 0..receive_buffer.len() {
            let (received, bytes) = receive_buffer.message(index);
            io.cost += Cost::received(1, received.bytes);
            let Some((header, data)) = self.read(&envelope, bytes) else { continue };

            let mtu = port.mtu as usize;
            let next_id = &mut io.next_id;
            let mut writer = ContainerWriter { cx, port: self.tuple.port, mtu, envelope, next_id };
            io.cost += writer.write_message(self.tuple.protocol, &header, data);

            io.count_received(1, received.bytes);
            self.usage.receive(received.bytes, cx.now);
        }

        receive_buffer.is_full()
    }

    /// Parses a received message, and returns the header and data of the echo reply for the container. Returns `None` if the
    /// message is not a reply for this mapping.
    fn read<'a>(&self, envelope: &Envelope, received: &'a [u8]) -> Option<([u8; HEADER_BYTES], &'a [u8])> {
        let is_ipv4 = envelope.destination.is_ipv4();
        let has_ip_header = self.kind == EchoSocketKind::Raw && is_ipv4;
        let ip_bytes = if has_ip_header { usize::from(*received.first()? & 0x0f) * 4 } else { 0 };
        let (mut header, data) = received.get(ip_bytes..)?.split_first_chunk().map(|(a, b)| (*a, b))?;
        let is_own = self.kind == EchoSocketKind::Ping || header[4..6] == self.id.to_be_bytes();
        if !is_own || header[0] != if is_ipv4 { REPLY } else { REPLY_V6 } {
            return None;
        }
        header[4..6].copy_from_slice(&self.tuple.container.port().to_be_bytes());
        Some((reply(envelope, self.tuple.protocol, header, data), data))
    }

    /// Reads the socket's error queue, and relays ICMP errors from other hosts to the container.
    fn read_errors(&self, io: &mut Io, cx: &Context<'_>) -> Failures {
        let answer = self.envelope(cx);
        self.socket.read_errors(|failure, message| {
            let (Some(problem), Some(report), Some(answer)) = (relayed(failure), failure.report, answer)
            else {
                return;
            };

            // The quoted type, code and sequence number already match the container's request. Only the identifier must be
            // restored.
            let Some(mut header) = message.first_chunk::<HEADER_BYTES>().copied() else { return };
            if self.kind == EchoSocketKind::Raw && header[4..6] != self.id.to_be_bytes() {
                return;
            }
            header[4..6].copy_from_slice(&self.tuple.container.port().to_be_bytes());

            let mut memory = [0; 128];
            let packet = Packet::recall(&answer, self.tuple.protocol, &header, &mut memory);
            let reporter = if report.reporter == self.host { answer.source } else { report.reporter };
            io.report(cx, self.tuple.port, &packet, Some(reporter), problem);
        })
    }

    pub fn info(&self, now: Instant) -> FlowInfo {
        self.usage.info(self.tuple, self.socket.local_address(), Some(SocketReason::Ping), now)
    }

    pub fn serve(
        &mut self,
        key: FlowKey,
        events: EpollFlags,
        io: &mut Io,
        receive_buffer: &mut ReceiveBuffer,
        cx: &Context<'_>,
    ) -> After {
        let mut left = EpollFlags::empty();
        if events.contains(EpollFlags::EPOLLERR) && self.read_errors(io, cx).is_truncated() {
            left |= EpollFlags::EPOLLERR;
        }
        if self.receive(io, receive_buffer, cx) {
            left |= EpollFlags::EPOLLIN;
        }
        if !left.is_empty() {
            io.scheduler.schedule(key, left);
        }
        After::Keep
    }
}
