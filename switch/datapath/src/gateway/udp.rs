//! Userspace NAT for UDP between containers and external hosts.
//!
//! Each UDP port of a container maps to one host socket for all destinations (endpoint-independent mapping, RFC 4787 section
//! 4.1). A peer that learns this address from a third party can therefore use it. [`Peers`] records the hosts that the port has
//! sent to, and datagrams from other hosts are dropped (address-dependent filtering, RFC 4787 section 5).
//!
//! A published port has one socket that all of its clients send to. [`Clients`] records which host address each client used,
//! because replies must come from that address. It also assigns another source port to a client that would otherwise look like
//! an earlier one to the container.

use std::hash::BuildHasher;
use std::net::{IpAddr, SocketAddr};

use foldhash::fast::RandomState;
use vswitch_proto::wire::ethernet;
use vswitch_proto::wire::vnet_hdr::{self, F_NEEDS_CSUM, GSO_UDP_L4, VnetHdr};

use crate::frame::UDP_CHECKSUM_AT;
use crate::frame::headers::{IPV6_HEADER_BYTES, PROTOCOL_UDP, UDP_HEADER_BYTES};
use crate::frame::packet::{Envelope, HOPS, Packet, pseudo_header};
use crate::recent::Recent;

/// Maximum length of the headers of a UDP datagram to a container, including the virtio-net and Ethernet headers.
pub const HEADERS_MAX: usize =
    vnet_hdr::HEADER_BYTES + ethernet::HEADER_BYTES + IPV6_HEADER_BYTES + UDP_HEADER_BYTES;

/// A UDP datagram from a container, or a GSO packet that contains several.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Datagram<'a> {
    pub source: u16,
    pub destination: u16,
    pub payload: &'a [u8],
}

impl<'a> Datagram<'a> {
    /// Parses the UDP header of an unfragmented packet. Returns `None` if the length or the checksum is wrong.
    pub fn parse(packet: &Packet<'a>) -> Option<Datagram<'a>> {
        let header = packet.transport.first_chunk::<UDP_HEADER_BYTES>()?;
        let number = |at: usize| u16::from_be_bytes([header[at], header[at + 1]]);
        // In a GSO packet, the lengths and checksums are filled in only during segmentation.
        let bytes =
            if packet.segment_bytes.is_some() { packet.transport.len() } else { usize::from(number(4)) };
        let datagram = packet.transport.get(..bytes)?;
        let payload = datagram.get(UDP_HEADER_BYTES..)?;
        // Zero means that there is no checksum, which only IPv4 allows (RFC 768, RFC 8200 section 8.1).
        let has_none = packet.source.is_ipv4() && number(UDP_CHECKSUM_AT.into()) == 0;
        let is_intact = packet.has_partial_checksum || has_none || {
            let pseudo = pseudo_header(packet.source, packet.destination, PROTOCOL_UDP, bytes);
            pseudo.bytes(datagram).is_intact()
        };
        is_intact.then_some(Datagram { source: number(0), destination: number(2), payload })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ports {
    pub source: u16,
    pub destination: u16,
}

impl Ports {
    /// Builds the UDP header for this payload, with a complete checksum.
    pub fn header(self, ends: &Envelope, payload: &[u8]) -> [u8; UDP_HEADER_BYTES] {
        let bytes = UDP_HEADER_BYTES + payload.len();
        let mut header = self.unsummed(bytes);
        let sum = ends.pseudo_header(PROTOCOL_UDP, bytes).bytes(&header).bytes(payload);
        header[UDP_CHECKSUM_AT.into()..].copy_from_slice(&sum.checksum_not_zero().to_be_bytes());
        header
    }

    /// Writes all headers of a UDP datagram to a container, and returns their length. If `segment_bytes` is set, the frame is a
    /// GSO frame with that segment size. The checksum is left partial.
    pub fn write_headers(
        self,
        ends: &Envelope,
        payload_bytes: usize,
        segment_bytes: Option<u16>,
        room: &mut [u8; HEADERS_MAX],
    ) -> usize {
        let transport_at = ends.transport_at();
        let bytes = UDP_HEADER_BYTES + payload_bytes;
        let end = transport_at + UDP_HEADER_BYTES;
        ends.write(room, PROTOCOL_UDP, HOPS, bytes);

        let mut header = self.unsummed(bytes);
        let partial = ends.pseudo_header(PROTOCOL_UDP, bytes).folded();
        header[UDP_CHECKSUM_AT.into()..].copy_from_slice(&partial.to_be_bytes());
        room[transport_at..end].copy_from_slice(&header);

        let vnet = VnetHdr {
            flags: F_NEEDS_CSUM,
            gso_type: if segment_bytes.is_some() { GSO_UDP_L4 } else { vnet_hdr::GSO_NONE },
            hdr_len: (end - vnet_hdr::HEADER_BYTES) as u16,
            gso_size: segment_bytes.unwrap_or(0),
            csum_start: (transport_at - vnet_hdr::HEADER_BYTES) as u16,
            csum_offset: UDP_CHECKSUM_AT,
            ..VnetHdr::default()
        };
        room[..vnet_hdr::HEADER_BYTES].copy_from_slice(&vnet.to_bytes());
        end
    }

    fn unsummed(self, bytes: usize) -> [u8; UDP_HEADER_BYTES] {
        let mut header = [0; UDP_HEADER_BYTES];
        header[..2].copy_from_slice(&self.source.to_be_bytes());
        header[2..4].copy_from_slice(&self.destination.to_be_bytes());
        header[4..6].copy_from_slice(&(bytes as u16).to_be_bytes());
        header
    }
}

/// Maximum number of remote peers that one UDP port of a container may exchange datagrams with at a time.
const PEERS_MAX: usize = 512;

/// The remote peers that a container's UDP port has recently sent to. Only hashes of their addresses are stored, so an unknown
/// peer is accepted with a probability of at most 1 in 2^23.
#[derive(Debug, Default)]
pub struct Peers {
    hasher: RandomState,
    hashes: Vec<u32>,
    /// Index of the oldest entry, which is replaced next when the list is full.
    oldest: usize,
}

impl Peers {
    pub fn add(&mut self, peer: SocketAddr) {
        let hash = self.hash(peer);
        if self.hashes.contains(&hash) {
            return;
        }
        if self.hashes.len() < PEERS_MAX {
            self.hashes.push(hash);
        } else {
            self.hashes[self.oldest] = hash;
            self.oldest = (self.oldest + 1) % PEERS_MAX;
        }
    }

    pub fn contains(&self, peer: SocketAddr) -> bool {
        self.hashes.contains(&self.hash(peer))
    }

    fn hash(&self, peer: SocketAddr) -> u32 {
        self.hasher.hash_one(peer) as u32
    }
}

/// Maximum number of UDP clients in each of the two generations of the client cache.
const GENERATION_MAX: usize = 2048;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Client {
    pub address: SocketAddr,
    /// The IP address of this host that the client sends its datagrams to, or `None` if the kernel does not report it.
    pub local: Option<IpAddr>,
    pub socket: usize,
}

impl Client {
    /// Returns what distinguishes this client from others: its address, and the published socket that it sends to.
    fn identity(&self) -> (SocketAddr, usize) {
        (self.address, self.socket)
    }
}

/// The UDP clients of a published port, keyed by the address that the container sees.
#[derive(Debug, Default)]
pub struct Clients {
    clients: Recent<SocketAddr, Client, GENERATION_MAX>,
    /// The source port assigned to each client whose own port was taken, by the client's identity.
    ports: Recent<(SocketAddr, usize), u16, GENERATION_MAX>,
}

/// Number of other source ports to try for a client whose own port is taken. If all are in use, the new client takes over another
/// client's source port.
const PORTS_TRIED: u32 = 32;

/// Lowest port that is substituted for a client's port. Servers may trust lower ports.
const UNPRIVILEGED: u32 = 1024;

impl Clients {
    /// Records a datagram from a client that the container should see as `wanted`, and returns the source address that it sees. The
    /// port differs if another client has that address, or the same client through another host port.
    pub fn admit(&mut self, client: Client, wanted: SocketAddr) -> SocketAddr {
        let holder = self.clients.get(wanted);
        if holder == Some(client) {
            return wanted;
        }

        let seen = if holder.is_some_and(|holder| holder.identity() == client.identity()) {
            wanted
        } else if let Some(assigned) = self.assigned(client, wanted.ip()) {
            assigned
        } else if holder.is_none() {
            wanted
        } else {
            self.assign(client, wanted)
        };

        self.insert(seen, client);
        seen
    }

    /// Like [`Clients::admit`], for a container on this host whose own address is `wanted`. Its datagrams come from a host socket
    /// of the gateway, which may have been replaced since the previous one.
    pub fn admit_container(&mut self, client: Client, wanted: SocketAddr) -> SocketAddr {
        if self.clients.get(wanted).is_some_and(|holder| holder.socket == client.socket) {
            self.insert(wanted, client);
            return wanted;
        }
        self.admit(client, wanted)
    }

    /// Records that the container sees a client as `seen`, in place of any other client.
    pub fn insert(&mut self, seen: SocketAddr, client: Client) {
        if self.clients.get(seen) != Some(client) {
            self.clients.insert(seen, client);
        }
    }

    /// Looks up a UDP client by `seen`, the source address that its datagrams have when they reach the container.
    pub fn find(&mut self, seen: SocketAddr) -> Option<Client> {
        self.clients.get(seen)
    }

    /// Returns all clients, each with the source address that the container sees.
    pub fn all(&self) -> impl Iterator<Item = (SocketAddr, Client)> {
        self.clients.entries()
    }

    /// Returns `ip` with the port that was assigned to a client, if the client still has it.
    fn assigned(&mut self, client: Client, ip: IpAddr) -> Option<SocketAddr> {
        let seen = SocketAddr::new(ip, self.ports.get(client.identity())?);
        let holder = self.clients.get(seen)?;
        (holder.identity() == client.identity()).then_some(seen)
    }

    /// Assigns another port to a client, because the address `wanted` is taken.
    fn assign(&mut self, client: Client, wanted: SocketAddr) -> SocketAddr {
        /// Step between candidate ports. It is prime, so that the candidates differ.
        const STEP: u32 = 2039;

        let mut seen = wanted;
        // If all candidates are in use, the client takes over the last one. Its previous client is assigned a new port later.
        for index in 1..=PORTS_TRIED {
            let offset = (u32::from(wanted.port()) + index * STEP) % (0x1_0000 - UNPRIVILEGED);
            seen.set_port((UNPRIVILEGED + offset) as u16);
            if self.clients.peek(&seen).is_none_or(|holder| holder.identity() == client.identity()) {
                break;
            }
        }

        self.ports.insert(client.identity(), seen.port());
        seen
    }
}

#[cfg(test)]
mod tests;
