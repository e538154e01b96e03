//! Tracks flows between local containers and clients that connected through other nodes.
//!
//! A cluster-wide published port is reachable on every node. The node that accepts a client relays the client's packets through a
//! tunnel, and the replies must return to that node. [`Flows`] records the tunnel that each flow arrives through.
//!
//! # Clients with the same address and port
//! A client, such as a load balancer, can use the same source port for connections to several nodes. The container could not
//! distinguish these connections. The first flow therefore keeps its port, and this node assigns a different port to later flows
//! and rewrites it in both directions ([`ClientRewrite`]). The node that accepted the client is not involved. Clients of this
//! node's own published ports compete for the same ports (see [`Fdb::claim_tcp_client`] and [`Fdb::place_udp_client`]).
//!
//! # Clients that the container routes elsewhere
//! A container with several networks may route the client's address through another interface, so its replies would be lost. Only
//! this node knows the container's networks. It replaces such a client's address with a dummy address, in both directions.
//!
//! # Limits
//! A TCP connection is tracked until it closes or reaches the gateway's idle timeout. At most [`OPEN_PER_NODE_MAX`] connections
//! per node and [`OPEN_MAX`] in total are tracked in this way. Other flows, and connections beyond these limits, are kept in a
//! cache of recently used flows.

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use vswitch_proto::id::Vni;

use super::fdb::Fdb;
use crate::drops::DropReason;
use crate::frame::Frame;
use crate::frame::headers::{PROTOCOL_TCP, PROTOCOL_UDP};
use crate::frame::packet::{Fragment, PROTOCOL_ICMP, PROTOCOL_ICMPV6, Packet};
use crate::gateway::icmp::Quote;
use crate::gateway::tcp::IDLE_MAX;
use crate::gateway::tcp::segment::{FIN, RST, SYN};
use crate::recent::Recent;
use crate::tables::{EntryPoint, Map, Side, Tables};
pub use rewrite::ClientRewrite;
use rewrite::Layout;

mod rewrite;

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

/// Lowest port that is substituted for a client's port. Servers may trust lower ports, and the gateway itself serves some of them.
const UNPRIVILEGED: u16 = 1024;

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

/// Identifies where a flow comes from: the node that accepted the client, and the client's original address and port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Origin {
    /// Tunnel endpoint of the node that accepted the client, or `None` for this node.
    vtep: Option<IpAddr>,
    /// The client's address and port as seen by the node that accepted it.
    client: SocketAddr,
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
        let (port, flow) = table.place(key, Origin { vtep: None, client }, false, now)?;
        table.note(key.with_client_port(port), flow, 0, false, now);
        Some(port)
    }
}

/// Returns whether a packet uses one of the protocols that nodes relay for their clients: TCP, UDP, or ICMP (for errors).
pub(super) fn has_relayed_protocol(frame: &Frame<'_>) -> bool {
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
    /// The client's port, or `None` for fragments after the first.
    client_port: Option<u16>,
    layout: Layout,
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
        if !matches!(protocol, PROTOCOL_TCP | PROTOCOL_UDP) {
            return None;
        }

        let layout = Layout::of(&packet, quote.as_ref(), is_answer)?;
        let (client, container) =
            if client_is_source { (source, destination) } else { (destination, source) };
        let key = |part| FlowKey { vni, protocol, container, client, part };
        let fragment = packet.fragment;
        let is_error = quote.is_some();

        if let Some(Fragment { id, offset: 1.., .. }) = fragment {
            let key = key(FlowKeyPart::Packet(id));
            return Some(FlowPacket { key, flags: 0, client_port: None, layout, fragment, is_error });
        }

        let ports = transport.first_chunk::<4>()?;
        let port_at = |at: usize| u16::from_be_bytes([ports[at], ports[at + 1]]);
        let client_at = if client_is_source { 0 } else { 2 };
        let client_port = port_at(client_at);
        let key = key(FlowKeyPart::Ports { container: port_at(2 - client_at), client: client_port });
        let flags = if packet.protocol == PROTOCOL_TCP { transport.get(13).copied().unwrap_or(0) } else { 0 };
        Some(FlowPacket { key, flags, client_port: Some(client_port), layout, fragment, is_error })
    }

    /// Returns the rewrite that gives the client this address and port in the packet, or `None` if no change is needed.
    fn rewrite_to(&self, address: IpAddr, port: Option<u16>) -> Option<ClientRewrite> {
        let address = if address == self.key.client { None } else { Some(address) };
        let port = match (self.client_port, port) {
            (Some(present), Some(wanted)) if present != wanted => Some(wanted),
            _ => None,
        };
        if address.is_none() && port.is_none() {
            return None;
        }

        Some(ClientRewrite { address, port, layout: self.layout })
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
    /// direction. Returns how to rewrite the client's address and port in the packet, if that is needed. `visible_as` returns the
    /// address under which the container must see a client.
    ///
    /// # Errors
    /// Fails if no source port is free for a new flow.
    pub(super) fn follow(
        &self,
        entry: &EntryPoint<'_>,
        frame: &Frame<'_>,
        visible_as: impl FnOnce(IpAddr) -> IpAddr,
        now: Instant,
    ) -> Result<Option<ClientRewrite>, DropReason> {
        let is_answer = entry.port().is_some();
        let Some(packet) = FlowPacket::parse(entry.vni, frame, is_answer) else { return Ok(None) };

        // Replies to a container in the same network bypass the gateway, so they need no tracking.
        if entry.network.neighbors.contains_key(&packet.key.client) {
            return Ok(None);
        }

        match entry.side {
            Side::Tunnel(vtep) => {
                let address = visible_as(packet.key.client);
                self.lock().follow_client(&packet, vtep, address, now)
            }
            Side::Port(..) => Ok(self.lock().follow_answer(&packet, now)),
        }
    }

    /// Removes connections that were idle for too long.
    pub(super) fn sweep(&self, now: Instant) {
        let mut table = self.lock();
        let is_due = table.swept_at.is_none_or(|at| now.saturating_duration_since(at) >= SWEEP_PAUSE);
        if is_due {
            table.swept_at = Some(now);
            table.retain(|_, flow| flow.was_used_within(IDLE_MAX, now));
        }
    }

    pub(super) fn forget_stale(&self, tables: &Tables) {
        self.lock().retain(|key, flow| {
            tables.networks.contains_key(&key.vni)
                && flow.origin.vtep.is_some_and(|vtep| tables.vteps.contains(&vtep))
        });
    }
}

impl FlowEntry {
    fn new(origin: Origin, now: Instant) -> FlowEntry {
        FlowEntry { origin, used_at: now, has_fin: [false; 2], is_reset: false }
    }

    #[inline]
    fn was_used_within(&self, time: Duration, now: Instant) -> bool {
        now.saturating_duration_since(self.used_at) < time
    }

    /// Returns whether the connection was reset, or closed in at least one direction.
    fn is_ending(&self) -> bool {
        self.is_reset || self.has_fin.contains(&true)
    }

    /// Returns whether the TCP connection has finished, so that another flow may reuse its source port.
    fn is_over(&self, now: Instant) -> bool {
        self.is_reset || (self.has_fin == [true; 2] && !self.was_used_within(LINGER, now))
    }
}

impl Origin {
    /// Returns the TCP or UDP source ports that a flow may use toward the container, in order of preference. `address` is the
    /// client's address as the container sees it. The client's original port comes first, unless it is a privileged port and the
    /// address is replaced. The alternatives depend on the client and on the node that accepted it.
    fn ports(self, address: IpAddr) -> impl Iterator<Item = u16> + Clone {
        /// Multiplier for Fibonacci hashing.
        const FACTOR: u32 = 0x9e37_79b9;

        let ip = self.client.ip();
        let port = self.client.port();
        let hosts = (self.vtep.map_or(0, low_bits).wrapping_mul(FACTOR) ^ low_bits(ip)).wrapping_mul(FACTOR);
        let seed = (hosts ^ u32::from(port)).wrapping_mul(PORTS_TRIED);
        let hash = move |index| (seed.wrapping_add(index).wrapping_mul(FACTOR) >> 16) as u16;

        let others =
            (1..PORTS_TRIED).map(move |index| UNPRIVILEGED + hash(index) % (u16::MAX - UNPRIVILEGED));
        let may_keep_port = address == ip || port >= UNPRIVILEGED;
        may_keep_port.then_some(port).into_iter().chain(others)
    }
}

#[inline]
fn low_bits(ip: IpAddr) -> u32 {
    match ip {
        IpAddr::V4(ip) => ip.to_bits(),
        IpAddr::V6(ip) => ip.to_bits() as u32,
    }
}

impl FlowTable {
    /// Returns the flow with this key, unless it has been idle for too long.
    fn get(&self, key: &FlowKey, now: Instant) -> Option<FlowEntry> {
        if let Some(flow) = self.open.get(key)
            && flow.was_used_within(IDLE_MAX, now)
        {
            return Some(*flow);
        }

        let mut recent = [&self.others, &self.local].into_iter().filter_map(|flows| flows.peek(key));
        recent.find(|flow| flow.was_used_within(OTHERS_TIME, now))
    }

    /// Finds or creates the flow for a packet from a client of a published port. Returns the TCP or UDP source port that the
    /// container sees, and the flow. Returns `None` if no source port is free.
    fn place(&self, key: FlowKey, origin: Origin, is_syn: bool, now: Instant) -> Option<(u16, FlowEntry)> {
        let mut ports = origin.ports(key.client);
        let known = ports.clone().find_map(|port| match self.get(&key.with_client_port(port), now) {
            Some(flow) if flow.origin == origin => Some((port, flow)),
            _ => None,
        });
        if let Some((port, flow)) = known
            && !(is_syn && flow.is_ending())
        {
            return Some((port, flow));
        }

        let port = ports.find(|port| self.is_free_for(origin, &key.with_client_port(*port), now))?;
        Some((port, FlowEntry::new(origin, now)))
    }

    /// Returns whether a new flow from `origin` may use the addresses and ports in `key`.
    #[inline]
    fn is_free_for(&self, origin: Origin, key: &FlowKey, now: Instant) -> bool {
        let is_taken = self.get(key, now).is_some_and(|flow| flow.origin != origin && !flow.is_over(now));
        !is_taken && !self.claims.contains_key(key)
    }

    /// Tracks a packet from a client that the container sees under `address`.
    fn follow_client(
        &mut self,
        packet: &FlowPacket,
        vtep: IpAddr,
        address: IpAddr,
        now: Instant,
    ) -> Result<Option<ClientRewrite>, DropReason> {
        let Some(port) = packet.client_port else { return Ok(packet.rewrite_to(address, None)) };

        let origin = Origin { vtep: Some(vtep), client: SocketAddr::new(packet.key.client, port) };
        let key = FlowKey { client: address, ..packet.key };
        let placed = self.place(key, origin, packet.flags & SYN != 0, now);
        let (seen, flow) = placed.ok_or(DropReason::EgressFlows)?;

        if !packet.is_error {
            self.note(key.with_client_port(seen), flow, packet.flags, false, now);
        }
        Ok(packet.rewrite_to(address, Some(seen)))
    }

    fn follow_answer(&mut self, packet: &FlowPacket, now: Instant) -> Option<ClientRewrite> {
        let flow = self.get(&packet.key, now)?;
        let rewrite = packet.rewrite_to(flow.origin.client.ip(), Some(flow.origin.client.port()));
        if packet.client_port.is_none() {
            return rewrite;
        }

        if !packet.is_error {
            self.note(packet.key, flow, packet.flags, true, now);
        }

        if let Some(Fragment { id, .. }) = packet.fragment {
            let key = FlowKey { part: FlowKeyPart::Packet(id), ..packet.key };
            self.others.insert(key, FlowEntry::new(flow.origin, now));
        }
        rewrite
    }

    /// Updates a flow's state for one packet, and stores the flow in the table. `flags` holds the packet's TCP flags.
    fn note(&mut self, key: FlowKey, mut flow: FlowEntry, flags: u8, is_answer: bool, now: Instant) {
        flow.used_at = now;
        flow.has_fin[usize::from(is_answer)] |= flags & FIN != 0;
        flow.is_reset |= flags & RST != 0;

        let is_open = key.protocol == PROTOCOL_TCP && !flow.is_ending();
        if is_open
            && let Some(known) = self.open.get_mut(&key)
            && known.origin == flow.origin
        {
            *known = flow;
            return;
        }

        self.close(&key);
        if flow.origin.vtep.is_none() {
            self.local.insert(key, flow);
            return;
        }

        let is_tracked_as_open = is_open && self.open(key, flow);
        if !is_tracked_as_open {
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
