//! The workers' side of encryption: the published table of associations, and the encryption and decryption of whole batches.

use std::fmt;
use std::io::IoSlice;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use vswitch_proto::wire::encrypted::{Echo, HEADER_BYTES, Header, KeyIndex, Lane, OVERHEAD_BYTES, TAG_BYTES};
use vswitch_proto::wire::vxlan;

use super::association::{Association, ECHO_PACKET_BYTES};
use crate::drops::DropReason;
use crate::frame::{DATAGRAMS_MAX, Datagrams, SEND_BYTES_MAX};
use crate::tables::Map;

/// Maximum number of packets that are checked against a replay window under one lock. UDP GRO coalesces no more than this.
const RUN_PACKETS_MAX: usize = u64::BITS as usize;

/// Reason why [`KeyTable::decrypt`] drops a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Rejected {
    #[error("the packet's key is unknown or has expired")]
    NoKey,
    #[error("the packet is malformed or its authentication tag is wrong")]
    NotAuthentic,
    #[error("the packet was received before, or is older than the replay window")]
    Replayed,
}

/// Reason why [`KeyTable::route`] or [`Route::encrypt`] fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SendError {
    #[error("there is no usable key for the peer")]
    NoKey,
    #[error("the encrypted packet would exceed the maximum size of a UDP datagram")]
    TooBig,
}

impl From<Rejected> for DropReason {
    fn from(rejected: Rejected) -> DropReason {
        match rejected {
            Rejected::NoKey => DropReason::NoKey,
            Rejected::NotAuthentic => DropReason::NotAuthentic,
            Rejected::Replayed => DropReason::Replayed,
        }
    }
}

impl From<SendError> for DropReason {
    fn from(error: SendError) -> DropReason {
        match error {
            SendError::NoKey => DropReason::NoKey,
            SendError::TooBig => DropReason::TunnelTooBig,
        }
    }
}

/// The associations with all peers. It is immutable, and the control plane replaces it as a whole.
#[derive(Debug, Clone, Default)]
pub struct KeyTable {
    sending: Map<IpAddr, PeerKeys>,
    /// Each association with the tunnel endpoint of its peer.
    receiving: Map<KeyIndex, (Arc<Association>, IpAddr)>,
}

#[derive(Debug, Clone)]
struct PeerKeys {
    /// The peer's associations, oldest first.
    associations: Vec<Arc<Association>>,
    path_mtu: Option<u32>,
}

/// The VXLAN packets that [`KeyTable::decrypt`] left at the start of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Plaintext {
    /// Tunnel endpoint of the node that holds the key. Use it instead of the message's source address.
    pub vtep: IpAddr,
    /// Total length of the VXLAN packets.
    pub bytes: usize,
    /// Length of each VXLAN packet except the last, or `None` if there is only one.
    pub segment_bytes: Option<usize>,
}

impl KeyTable {
    pub(super) fn insert(
        &mut self,
        vtep: IpAddr,
        associations: Vec<Arc<Association>>,
        path_mtu: Option<u32>,
    ) {
        self.receiving.extend(associations.iter().map(|each| (each.index, (Arc::clone(each), vtep))));
        if !associations.is_empty() {
            self.sending.insert(vtep, PeerKeys { associations, path_mtu });
        }
    }

    /// Returns the route to the node with this tunnel endpoint, which uses the newest confirmed association.
    #[inline]
    pub fn route(&self, now: Instant, vtep: IpAddr) -> Result<Route<'_>, SendError> {
        let peer = self.sending.get(&vtep).ok_or(SendError::NoKey)?;
        let newest = peer.associations.iter().rfind(|association| association.is_confirmed());
        let association = newest.filter(|newest| now < newest.expires_at).ok_or(SendError::NoKey)?;
        Ok(Route { association, path_mtu: peer.path_mtu, now })
    }

    /// Decrypts a received message in place. The message is one packet, or several packets of `segment_bytes` each that the kernel
    /// coalesced.
    ///
    /// The VXLAN packets of the accepted packets are moved together at the start of `message`, so the result has the layout of an
    /// unencrypted message. Returns `None` if there is no such packet. `reject` is called for each dropped packet. `reply` is called
    /// with each echo reply, which the caller must send to the given address.
    pub fn decrypt(
        &self,
        now: Instant,
        message: &mut [u8],
        segment_bytes: Option<usize>,
        reject: impl FnMut(Rejected),
        reply: impl FnMut(SocketAddr, &[u8]),
    ) -> Option<Plaintext> {
        let length = message.len();
        let bytes_each = segment_bytes.filter(|&bytes| bytes > 0).unwrap_or(length).min(length).max(1);
        let mut decryption =
            Decryption { now, message, bytes_each, read: 0, written: 0, vtep: None, reject, reply };
        decryption.next_run(self);
        while decryption.read < length {
            decryption.next_run(self);
        }
        let Decryption { vtep, written: bytes, .. } = decryption;
        let vtep = vtep?;
        Some(Plaintext {
            vtep,
            bytes,
            segment_bytes: Some(bytes_each - OVERHEAD_BYTES).filter(|&each| each < bytes),
        })
    }
}

/// The state of decrypting one message.
struct Decryption<'m, Reject, Reply> {
    now: Instant,
    message: &'m mut [u8],
    bytes_each: usize,
    /// Offset of the next encrypted packet.
    read: usize,
    /// Total length of the accepted VXLAN packets.
    written: usize,
    /// Tunnel endpoint of the node that sent the accepted VXLAN packets.
    vtep: Option<IpAddr>,
    reject: Reject,
    reply: Reply,
}

impl<Reject: FnMut(Rejected), Reply: FnMut(SocketAddr, &[u8])> Decryption<'_, Reject, Reply> {
    /// Returns the end of the packet at `read`, and its header if that is valid.
    fn peek(&self) -> (usize, Option<Header>) {
        let end = self.message.len().min(self.read + self.bytes_each);
        (end, Header::parse(&self.message[self.read..end]).ok())
    }

    /// Finds the association for a packet, and the tunnel endpoint of its peer.
    fn find<'t>(&self, table: &'t KeyTable, header: Header) -> Result<(&'t Association, IpAddr), Rejected> {
        let found =
            table.receiving.get(&header.index).filter(|(association, _)| self.now < association.expires_at);
        let (association, vtep) = found.ok_or(Rejected::NoKey)?;
        // All packets of a message have the same source address and port, so a packet with another node's key is spoofed.
        if self.vtep.is_some_and(|sender| sender != *vtep) {
            return Err(Rejected::NotAuthentic);
        }
        Ok((association, *vtep))
    }

    /// Handles the next *run*: consecutive packets with the same key and lane. A message is normally a single run.
    fn next_run(&mut self, table: &KeyTable) {
        let (end, first) = self.peek();
        let found =
            first.ok_or(Rejected::NotAuthentic).and_then(|first| Ok((first, self.find(table, first)?)));
        let (first, (association, vtep)) = match found {
            Ok(found) => found,
            Err(reason) => {
                self.read = end;
                return (self.reject)(reason);
            }
        };
        let (mut counters, mut count) = ([0; RUN_PACKETS_MAX], 0);
        let mut decrypted = self.written..self.written;
        while let (end, Some(header)) = self.peek()
            && (header.index, header.lane) == (first.index, first.lane)
            && count < RUN_PACKETS_MAX
        {
            if association.decrypt(header, self.message, self.read..end, decrypted.end) {
                counters[count] = header.counter;
                count += 1;
                decrypted.end += end - self.read - OVERHEAD_BYTES;
            } else {
                (self.reject)(Rejected::NotAuthentic);
            }
            self.read = end;
        }
        if count == 0 {
            return;
        }
        let new = association.accept(first.lane, &counters[..count]);
        let step = self.bytes_each - OVERHEAD_BYTES;
        for (position, start) in decrypted.clone().step_by(step).enumerate() {
            let plaintext = start..decrypted.end.min(start + step);
            if new >> position & 1 == 0 {
                (self.reject)(Rejected::Replayed);
            } else if first.lane == Lane::CONTROL {
                self.handle_echo(association, Echo::parse(&self.message[plaintext]));
            } else {
                if start != self.written {
                    self.message.copy_within(plaintext.clone(), self.written);
                }
                self.written += plaintext.len();
                self.vtep = Some(vtep);
            }
        }
    }

    #[cold]
    fn handle_echo(&mut self, association: &Association, echo: Option<Echo>) {
        match echo {
            Some(reply) if reply.is_reply => association.record_reply(reply),
            Some(request) => {
                let mut packet = [0; ECHO_PACKET_BYTES];
                if association
                    .encrypt_echo(self.now, Echo { is_reply: true, ..request }, &mut packet)
                    .is_some()
                {
                    (self.reply)(association.address, &packet);
                }
            }
            None => {}
        }
    }
}

/// A thread's buffer for the encrypted packets of one send.
pub struct SendBuffer(Box<[u8]>);

impl Default for SendBuffer {
    fn default() -> SendBuffer {
        SendBuffer(vec![0; SEND_BYTES_MAX].into())
    }
}

impl fmt::Debug for SendBuffer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SendBuffer").finish_non_exhaustive()
    }
}

/// The way to send frames to one peer: a confirmed association and the path's MTU.
#[derive(Debug, Clone, Copy)]
pub struct Route<'t> {
    association: &'t Association,
    path_mtu: Option<u32>,
    now: Instant,
}

impl Route<'_> {
    /// Returns the peer's UDP address.
    pub fn address(&self) -> SocketAddr {
        self.association.address
    }

    /// Returns the size of the largest inner IP packet that reaches the peer, if the path's MTU is smaller than the interface's.
    pub fn inner_mtu(&self) -> Option<u32> {
        self.path_mtu
            .map(|mtu| mtu.saturating_sub(vxlan::overhead_bytes(self.address().ip()) + OVERHEAD_BYTES as u32))
    }

    /// Encrypts a batch of VXLAN packets and passes the result to `send`, which must send it to [`Route::address`] from the
    /// socket that `flow` selects. `send` is called more than once if the encrypted packets do not fit into one send.
    pub fn encrypt(
        &self,
        flow: u32,
        datagrams: &Datagrams<'_>,
        buffer: &mut SendBuffer,
        mut send: impl FnMut(&Datagrams<'_>),
    ) -> Result<(), SendError> {
        let bytes_each = datagrams.bytes_each() + OVERHEAD_BYTES;
        let at_once = (SEND_BYTES_MAX / bytes_each).min(DATAGRAMS_MAX);
        if at_once == 0 {
            return Err(SendError::TooBig);
        }
        let mut remaining = datagrams.each();
        while remaining.len() > 0 {
            let mut end = 0;
            for datagram in remaining.by_ref().take(at_once) {
                debug_assert!(end % bytes_each == 0, "only the last datagram may be shorter");
                let mut at = end + HEADER_BYTES;
                for slice in datagram {
                    buffer.0[at..at + slice.len()].copy_from_slice(slice);
                    at += slice.len();
                }
                end = at + TAG_BYTES;
            }
            let packets = &mut buffer.0[..end];
            self.association
                .encrypt(self.now, Lane::of_flow(flow), packets, bytes_each)
                .ok_or(SendError::NoKey)?;
            // Each packet is contiguous, so the second slice of its pair stays empty.
            let mut slices = [IoSlice::new(&[]); 2 * DATAGRAMS_MAX];
            for (pair, packet) in slices.chunks_mut(2).zip(packets.chunks(bytes_each)) {
                pair[0] = IoSlice::new(packet);
            }
            send(&Datagrams::pairs(&slices[..2 * end.div_ceil(bytes_each)]));
        }
        Ok(())
    }
}
