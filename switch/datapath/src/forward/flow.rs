//! Tracks flows between local containers and clients that connected through other nodes.
//!
//! A cluster-wide published port is reachable on every node. The node that accepts a client relays the client's packets through a
//! tunnel, and the replies must return to that node. [`Flows`] records the tunnel that each flow arrives through.
//!
//! # Clients with the same address and port
//! A client, such as a load balancer, can use the same source port for connections to several nodes. The container could not
//! distinguish these connections. The first flow therefore keeps its port, and this node assigns a different port to later flows
//! and rewrites it in both directions ([`PortRewrite`]). The node that accepted the client is not involved. Clients of this
//! node's own published ports compete for the same ports (see [`Fdb::claim_tcp_client`] and [`Fdb::place_udp_client`]).
//!
//! # Limits
//! A TCP connection is tracked until it closes or reaches the gateway's idle timeout. At most [`OPEN_PER_NODE_MAX`] connections
//! per node and [`OPEN_MAX`] in total are tracked in this way. Other flows, and connections beyond these limits, are kept in a
//! cache of recently used flows.

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use vswitch_proto::id::Vni;
use vswitch_proto::wire::checksum::Sum;
use vswitch_proto::wire::ethernet;

use super::fdb::Fdb;
use crate::drops::DropReason;
use crate::frame::headers::{PROTOCOL_TCP, PROTOCOL_UDP};
use crate::frame::packet::{Fragment, PROTOCOL_ICMP, PROTOCOL_ICMPV6, Packet};
use crate::frame::{Frame, TCP_CHECKSUM_AT, UDP_CHECKSUM_AT};
use crate::gateway::icmp::Quote;
use crate::gateway::tcp::IDLE_MAX;
use crate::gateway::tcp::segment::{FIN, RST, SYN};
use crate::recent::Recent;
use crate::tables::{EntryPoint, Map, Side, Tables};

/// Maximum number of open TCP connections that are tracked per remote node. Further connections go into the cache of recent
/// flows.
const OPEN_PER_NODE_MAX: usize = 16_384;

/// Maximum number of open TCP connections that are tracked for all remote nodes together.
const OPEN_MAX: usize = 65_536;

/// Maximum number of entries per generation in the cache of recently used flows.
const OTHERS_MAX: usize = 16_384;

/// Idle time after which a flow expires, unless it is an open TCP connection.
const OTHERS_TIME: Duration = Duration::from_secs(300);

/// Interval between sweeps for idle connections.
const SWEEP_PAUSE: Duration = Duration::from_secs(600);

/// How long the client's TCP port stays reserved after both sides have sent a FIN, in case the last segments are retransmitted.
const LINGER: Duration = Duration::from_secs(2);

/// Maximum number of TCP or UDP source ports to try when looking for a free one for a new flow. The client's original source port
/// counts as one attempt.
const PORTS_TRIED: u32 = 8;

/// Offset of the checksum in an ICMP message.
const ICMP_CHECKSUM_AT: u16 = 2;

/// The flow table for all networks. Workers hold its lock only for a few lookups.
#[derive(Debug, Default)]
pub(super) struct Flows(Mutex<FlowTable>);

/// The tracked flows, keyed by the addresses and ports that the container sees.
#[derive(Debug, Default)]
struct FlowTable {
    open: Map<FlowKey, FlowEntry>,
    /// Number of entries in `open` per node. Nodes without entries are omitted.
    counts: Map<IpAddr, usize>,
    others: Recent<FlowKey, FlowEntry, OTHERS_MAX>,
    /// UDP flows of clients that connected directly to this node. They have their own cache, so that they cannot evict flows
    /// relayed by other nodes.
    local: Recent<FlowKey, FlowEntry, OTHERS_MAX>,
    /// Number of [`ClientClaim`]s for each TCP connection that this node accepted directly. Counts of zero are not stored.
    claims: Map<FlowKey, u32>,
    swept_at: Option<Instant>,
}

#[derive(Debug, Clone, Copy)]
struct FlowEntry {
    origin: Origin,
    used_at: Instant,
    /// Whether a FIN has been seen from the client (index 0) and from the container (index 1).
    has_fin: [bool; 2],
    is_reset: bool,
}

/// Identifies where a flow comes from: the node that accepted the client, and the client's original source port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Origin {
    /// Tunnel endpoint of the node that accepted the client, or `None` for this node.
    vtep: Option<IpAddr>,
    /// The client's port as seen by the node that accepted it.
    port: u16,
}

/// Key of a flow or of a fragmented packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct FlowKey {
    vni: Vni,
    protocol: u8,
    container: IpAddr,
    client: IpAddr,
    part: FlowKeyPart,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum FlowKeyPart {
    Ports {
        container: u16,
        client: u16,
    },
    /// The IP ID of a fragmented packet, used to match later fragments, which contain no ports.
    Packet(u32),
}

/// Describes how to rewrite the client's port in a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PortRewrite {
    port: u16,
    /// Offsets of the port and of the checksum in the frame.
    port_at: u16,
    checksum_at: u16,
    is_udp: bool,
}

impl PortRewrite {
    /// Applies the rewrite to the frame that it was created for. If `has_partial_checksum` is true, the checksum does not cover
    /// the port yet and is left unchanged.
    pub fn apply(self, frame: &mut [u8], has_partial_checksum: bool) {
        let Some(port) = field(frame, self.port_at) else { return };
        let old_port = u16::from_be_bytes(std::mem::replace(port, self.port.to_be_bytes()));
        let Some(checksum) = field(frame, self.checksum_at) else { return };
        let old = u16::from_be_bytes(*checksum);
        if has_partial_checksum || self.is_udp && old == 0 {
            return;
        }
        // RFC 1624 equation 3.
        let sum = Sum::default().number(!old).number(!old_port).number(self.port);
        *checksum = if self.is_udp { sum.checksum_not_zero() } else { sum.checksum() }.to_be_bytes();
    }
}

fn field(frame: &mut [u8], at: u16) -> Option<&mut [u8; 2]> {
    frame.get_mut(usize::from(at)..)?.first_chunk_mut()
}

/// A reservation of the IP addresses and ports of a TCP connection that this node has accepted for a local container. While it
/// exists, connections relayed by other nodes cannot use the same addresses and ports.
#[derive(Debug)]
pub struct ClientClaim {
    fdb: Arc<Fdb>,
    key: FlowKey,
}

impl Drop for ClientClaim {
    fn drop(&mut self) {
        let mut table = self.fdb.flows().lock();
        if let Some(count @ 2..) = table.claims.remove(&self.key) {
            table.claims.insert(self.key, count - 1);
        }
    }
}

impl Fdb {
    /// Reserves the client's address and port for a TCP connection that this node has accepted on behalf of a local container.
    /// Returns `None` if a connection relayed by another node already uses that address and port.
    pub fn claim_tcp_client(
        self: &Arc<Fdb>,
        vni: Vni,
        container: SocketAddr,
        client: SocketAddr,
        now: Instant,
    ) -> Option<ClientClaim> {
        let key = FlowKey::between(vni, PROTOCOL_TCP, container, client);
        let mut table = self.flows().lock();
        if table.get(&key, now).is_some_and(|flow| !flow.is_over(now)) {
            return None;
        }
        table.close(&key);
        table.others.remove(&key);
        *table.claims.entry(key).or_default() += 1;
        Some(ClientClaim { fdb: Arc::clone(self), key })
    }

    /// Records a UDP packet that this node has received for a local container. Returns the UDP source port to use toward the
    /// container, or `None` if no source port is free.
    pub fn place_udp_client(
        &self,
        vni: Vni,
        container: SocketAddr,
        client: SocketAddr,
        now: Instant,
    ) -> Option<u16> {
        let key = FlowKey::between(vni, PROTOCOL_UDP, container, client);
        let mut table = self.flows().lock();
        let (port, flow) = table.place(key, Origin { vtep: None, port: client.port() }, false, now)?;
        table.note(key.with_client_port(port), flow, 0, false, now);
        Some(port)
    }
}

/// Returns whether a packet uses one of the protocols that nodes relay for their clients: TCP, UDP, or ICMP (for errors).
pub(super) fn is_of_flow(frame: &Frame<'_>) -> bool {
    let protocol = Packet::parse(frame).map(|packet| packet.protocol);
    matches!(protocol, Some(PROTOCOL_TCP | PROTOCOL_UDP | PROTOCOL_ICMP | PROTOCOL_ICMPV6))
}

impl FlowKey {
    fn between(vni: Vni, protocol: u8, container: SocketAddr, client: SocketAddr) -> FlowKey {
        let part = FlowKeyPart::Ports { container: container.port(), client: client.port() };
        FlowKey { vni, protocol, container: container.ip(), client: client.ip(), part }
    }

    fn with_client_port(self, client: u16) -> FlowKey {
        match self.part {
            FlowKeyPart::Ports { container, .. } => {
                FlowKey { part: FlowKeyPart::Ports { container, client }, ..self }
            }
            FlowKeyPart::Packet(_) => self,
        }
    }
}

/// The parsed fields of a packet that belongs to a flow, or of an ICMP error that quotes such a packet.
struct FlowPacket {
    key: FlowKey,
    /// The TCP flags, or 0 for other protocols.
    flags: u8,
    /// The client's port and its offset in the frame. `None` for fragments after the first.
    client_port: Option<PortRewrite>,
    fragment: Option<Fragment>,
    is_error: bool,
}

impl FlowPacket {
    /// Parses a frame, or returns `None` if it cannot belong to a flow. `is_answer` is true if the container sent the frame.
    fn parse(vni: Vni, frame: &Frame<'_>, is_answer: bool) -> Option<FlowPacket> {
        let packet = Packet::parse(frame)?;
        let quote = Quote::parse(&packet);
        // The packet quoted in an ICMP error traveled in the opposite direction to the error.
        let (protocol, [source, destination], transport, client_is_source) = match quote {
            Some(quote) => {
                (quote.protocol, [quote.source.ip(), quote.destination.ip()], quote.transport, is_answer)
            }
            None => (packet.protocol, [packet.source, packet.destination], packet.transport, !is_answer),
        };
        let checksum_offset = match protocol {
            _ if quote.is_some() => ICMP_CHECKSUM_AT,
            PROTOCOL_TCP => TCP_CHECKSUM_AT,
            PROTOCOL_UDP => UDP_CHECKSUM_AT,
            _ => return None,
        };
        let (client, container) =
            if client_is_source { (source, destination) } else { (destination, source) };
        let key = |part| FlowKey { vni, protocol, container, client, part };
        let (fragment, is_error) = (packet.fragment, quote.is_some());
        if let Some(Fragment { id, offset: 1.., .. }) = fragment {
            let key = key(FlowKeyPart::Packet(id));
            return Some(FlowPacket { key, flags: 0, client_port: None, fragment, is_error });
        }
        let ports = transport.first_chunk::<4>()?;
        let port_at = |at: usize| u16::from_be_bytes([ports[at], ports[at + 1]]);
        let client_at = if client_is_source { 0 } else { 2 };
        // `transport` extends to the end of the packet, even if it is quoted in an ICMP error, so its length gives its offset.
        let end = ethernet::HEADER_BYTES + packet.bytes.len();
        let client_port = PortRewrite {
            port: port_at(client_at),
            port_at: u16::try_from(end - transport.len() + client_at).ok()?,
            checksum_at: u16::try_from(end - packet.transport.len() + usize::from(checksum_offset)).ok()?,
            is_udp: packet.protocol == PROTOCOL_UDP,
        };
        let key = key(FlowKeyPart::Ports { container: port_at(2 - client_at), client: client_port.port });
        let flags = transport.get(13).copied().filter(|_| packet.protocol == PROTOCOL_TCP).unwrap_or(0);
        Some(FlowPacket { key, flags, client_port: Some(client_port), fragment, is_error })
    }

    /// Returns the rewrite that changes the client's TCP or UDP port in this packet to `port`, or `None` if no change is needed.
    fn rewrite_to(&self, port: u16) -> Option<PortRewrite> {
        self.client_port.filter(|present| present.port != port).map(|present| PortRewrite { port, ..present })
    }
}

impl Flows {
    fn lock(&self) -> MutexGuard<'_, FlowTable> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Looks up the node that a container's reply must be tunneled to, and returns its tunnel endpoint. Returns `None` unless the
    /// frame is a reply to a client that connected to a published port on another node.
    pub(super) fn find(&self, vni: Vni, frame: &Frame<'_>, now: Instant) -> Option<IpAddr> {
        let packet = FlowPacket::parse(vni, frame, true)?;
        self.lock().get(&packet.key, now)?.origin.vtep
    }

    /// Tracks a packet between a local container and a client that connected to a published port on another node, in either
    /// direction. Returns how to rewrite the client's TCP or UDP port in the packet, if that is needed.
    ///
    /// # Errors
    /// Fails if no source port is free for a new flow.
    pub(super) fn follow(
        &self,
        entry: &EntryPoint<'_>,
        frame: &Frame<'_>,
        now: Instant,
    ) -> Result<Option<PortRewrite>, DropReason> {
        let packet = FlowPacket::parse(entry.vni, frame, entry.port().is_some());
        // Replies to a container in the same network bypass the gateway, so they need no tracking.
        let packet = packet.filter(|packet| !entry.network.neighbors.contains_key(&packet.key.client));
        match (packet, entry.side) {
            (None, _) => Ok(None),
            (Some(packet), Side::Tunnel(vtep)) => self.lock().follow_client(&packet, vtep, now),
            (Some(packet), Side::Port(..)) => Ok(self.lock().follow_answer(&packet, now)),
        }
    }

    /// Removes connections that were idle for too long.
    pub(super) fn sweep(&self, now: Instant) {
        let mut table = self.lock();
        let is_due = table.swept_at.is_none_or(|at| now.saturating_duration_since(at) >= SWEEP_PAUSE);
        if is_due {
            table.swept_at = Some(now);
            table.retain(|_, flow| now.saturating_duration_since(flow.used_at) < IDLE_MAX);
        }
    }

    pub(super) fn forget_stale(&self, tables: &Tables) {
        let is_node = |flow: &FlowEntry| flow.origin.vtep.is_some_and(|vtep| tables.vteps.contains(&vtep));
        self.lock().retain(|key, flow| tables.networks.contains_key(&key.vni) && is_node(flow));
    }
}

impl FlowEntry {
    fn new(origin: Origin, now: Instant) -> FlowEntry {
        FlowEntry { origin, used_at: now, has_fin: [false; 2], is_reset: false }
    }

    /// Returns whether the connection was reset, or closed in at least one direction.
    fn is_ending(&self) -> bool {
        self.is_reset || self.has_fin.contains(&true)
    }

    /// Returns whether the TCP connection has finished, so that another flow may reuse its source port.
    fn is_over(&self, now: Instant) -> bool {
        self.is_reset || self.has_fin == [true; 2] && now.saturating_duration_since(self.used_at) >= LINGER
    }
}

impl Origin {
    /// Returns the TCP or UDP source ports that a flow may use toward the container, in order of preference. The client's
    /// original source port comes first. The alternatives are in the dynamic range (RFC 6335), and depend on the node that
    /// accepted the client.
    fn ports(self) -> impl Iterator<Item = u16> + Clone {
        /// Multiplier for Fibonacci hashing.
        const FACTOR: u32 = 0x9e37_79b9;
        const DYNAMIC_PORTS: u16 = 0xc000;
        let node = match self.vtep {
            Some(IpAddr::V4(ip)) => ip.to_bits(),
            Some(IpAddr::V6(ip)) => ip.to_bits() as u32,
            None => 0,
        };
        let seed = (node.wrapping_mul(FACTOR) ^ u32::from(self.port)).wrapping_mul(PORTS_TRIED);
        let other = move |index| DYNAMIC_PORTS | (seed.wrapping_add(index).wrapping_mul(FACTOR) >> 18) as u16;
        std::iter::once(self.port).chain((1..PORTS_TRIED).map(other))
    }
}

impl FlowTable {
    /// Returns the flow with this key, unless it has been idle for too long.
    fn get(&self, key: &FlowKey, now: Instant) -> Option<FlowEntry> {
        let is_used = |flow: &FlowEntry, time| now.saturating_duration_since(flow.used_at) < time;
        let open = self.open.get(key).copied().filter(|flow| is_used(flow, IDLE_MAX));
        let recent = [&self.others, &self.local].into_iter().filter_map(|flows| flows.peek(key));
        open.into_iter().chain(recent.filter(|flow| is_used(flow, OTHERS_TIME))).next()
    }

    /// Finds or creates the flow for a packet from a client of a published port. Returns the TCP or UDP source port that the
    /// container sees, and the flow. Returns `None` if no source port is free.
    fn place(&self, key: FlowKey, origin: Origin, is_syn: bool, now: Instant) -> Option<(u16, FlowEntry)> {
        let mut places = origin.ports().map(|port| (port, self.get(&key.with_client_port(port), now)));
        let known =
            places.clone().find_map(|(port, flow)| Some((port, flow.filter(|flow| flow.origin == origin)?)));
        if let Some((port, flow)) = known
            && !(is_syn && flow.is_ending())
        {
            return Some((port, flow));
        }
        let (port, _) = places.find(|(port, flow)| {
            flow.is_none_or(|flow| flow.origin == origin || flow.is_over(now))
                && !self.claims.contains_key(&key.with_client_port(*port))
        })?;
        Some((port, FlowEntry::new(origin, now)))
    }

    fn follow_client(
        &mut self,
        packet: &FlowPacket,
        vtep: IpAddr,
        now: Instant,
    ) -> Result<Option<PortRewrite>, DropReason> {
        let Some(PortRewrite { port, .. }) = packet.client_port else { return Ok(None) };
        let origin = Origin { vtep: Some(vtep), port };
        let placed = self.place(packet.key, origin, packet.flags & SYN != 0, now);
        let (seen, flow) = placed.ok_or(DropReason::EgressFlows)?;
        if !packet.is_error {
            self.note(packet.key.with_client_port(seen), flow, packet.flags, false, now);
        }
        Ok(packet.rewrite_to(seen))
    }

    fn follow_answer(&mut self, packet: &FlowPacket, now: Instant) -> Option<PortRewrite> {
        let flow = self.get(&packet.key, now).filter(|_| packet.client_port.is_some())?;
        if !packet.is_error {
            self.note(packet.key, flow, packet.flags, true, now);
        }
        if let Some(Fragment { id, .. }) = packet.fragment {
            let key = FlowKey { part: FlowKeyPart::Packet(id), ..packet.key };
            self.others.insert(key, FlowEntry::new(flow.origin, now));
        }
        packet.rewrite_to(flow.origin.port)
    }

    /// Updates a flow's state for one packet, and stores the flow in the table. `flags` holds the packet's TCP flags.
    fn note(&mut self, key: FlowKey, mut flow: FlowEntry, flags: u8, is_answer: bool, now: Instant) {
        flow.used_at = now;
        flow.has_fin[usize::from(is_answer)] |= flags & FIN != 0;
        flow.is_reset |= flags & RST != 0;
        let is_open = key.protocol == PROTOCOL_TCP && !flow.is_ending();
        if let Some(known) = self.open.get_mut(&key).filter(|known| is_open && known.origin == flow.origin) {
            *known = flow;
            return;
        }
        self.close(&key);
        if flow.origin.vtep.is_none() {
            self.local.insert(key, flow);
        } else if !(is_open && self.open(key, flow)) {
            self.others.insert(key, flow);
        }
    }

    /// Starts tracking an open connection. Returns false if a limit is reached.
    fn open(&mut self, key: FlowKey, flow: FlowEntry) -> bool {
        let Some(vtep) = flow.origin.vtep else { return false };
        let count = self.counts.get(&vtep).copied().unwrap_or(0);
        let has_room = count < OPEN_PER_NODE_MAX && self.open.len() < OPEN_MAX;
        if has_room {
            self.counts.insert(vtep, count + 1);
            self.open.insert(key, flow);
        }
        has_room
    }

    fn close(&mut self, key: &FlowKey) {
        if let Some(flow) = self.open.remove(key) {
            release(&mut self.counts, flow.origin);
        }
    }

    fn retain(&mut self, is_kept: impl Fn(&FlowKey, &FlowEntry) -> bool) {
        let FlowTable { open, counts, .. } = self;
        open.retain(|key, flow| {
            let is_kept = is_kept(key, flow);
            if !is_kept {
                release(counts, flow.origin);
            }
            is_kept
        });
    }
}

fn release(counts: &mut Map<IpAddr, usize>, origin: Origin) {
    if let Some(vtep) = origin.vtep
        && let Some(count) = counts.get_mut(&vtep)
    {
        *count -= 1;
        if *count == 0 {
            counts.remove(&vtep);
        }
    }
}

#[cfg(test)]
mod tests;
