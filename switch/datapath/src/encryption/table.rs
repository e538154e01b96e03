//! The workers' side of encryption: the published table of associations, and the encryption and decryption of whole batches.

use std::fmt;
use std::io::IoSlice;
use std::net::{IpAddr, SocketAddr};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Instant;

use vswitch_proto::id::NodeId;
use vswitch_proto::wire::encrypted::{
    Echo, HEADER_BYTES, Header, KeyIndex, Lane, OVERHEAD_BYTES, ReplyTo, TAG_BYTES, mark_relayed, relayed_to,
};
use vswitch_proto::wire::vxlan;

use super::activity::Sent;
use super::association::{Association, ECHO_PACKET_BYTES};
use super::path::PAYLOAD_BYTES_MIN;
use super::relay::{self, RelayTable};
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

/// Maximum length of the plaintext of a packed packet. It fits the smallest MTU of IPv6, so packing makes no frame too large for a path.
const PACKED_BYTES_MAX: usize = 1200;

/// Where a packet is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Target {
    pub address: SocketAddr,
    /// Whether the packet must leave from the port on which this node receives, because a router or a firewall lets only that port
    /// pass.
    pub crosses_nat: bool,
    /// The receiver of the packet, if `address` is that of a relay.
    pub relayed_to: Option<NodeId>,
}

impl Target {
    pub(super) fn plain(address: SocketAddr) -> Target {
        Target { address, crosses_nat: false, relayed_to: None }
    }

    /// Marks an encrypted packet for the relay, if there is one.
    pub(super) fn mark(self, packet: &mut [u8]) {
        self.relayed_to.inspect(|receiver| mark_relayed(packet, *receiver));
    }
}

/// The associations with all peers. It is immutable, and the control plane replaces it as a whole.
#[derive(Debug, Clone, Default)]
pub struct KeyTable {
    /// This node's ID.
    node: Option<NodeId>,
    sending: Map<IpAddr, PeerKeys>,
    receiving: Map<KeyIndex, (Arc<Association>, Sender)>,
    pub(super) relayed: RelayTable,
}

/// The peer that holds the other end of an association.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sender {
    pub(super) node: NodeId,
    pub(super) vtep: IpAddr,
    pub(super) crosses_nat: bool,
}

#[derive(Debug, Clone)]
struct PeerKeys {
    /// The peer's associations, oldest first.
    associations: Vec<Arc<Association>>,
    path_mtu: Option<u32>,
    /// The way to a peer across NAT or a relay. Without it, packets go to the association's address.
    target: Option<Target>,
    sent: Arc<Sent>,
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
    /// Offset of the first packet that was left encrypted because it does not fit this description, or the length of the message.
    pub rest: usize,
}

impl KeyTable {
    pub(super) fn new(node: Option<NodeId>) -> KeyTable {
        KeyTable { node, ..KeyTable::default() }
    }

    pub(super) fn insert(
        &mut self,
        peer: Sender,
        mut associations: Vec<Arc<Association>>,
        path_mtu: Option<u32>,
        target: Option<Target>,
        sent: Arc<Sent>,
    ) {
        self.receiving.extend(associations.iter().map(|each| (each.index, (Arc::clone(each), peer))));
        if target.is_none() && peer.crosses_nat {
            associations.clear();
        }
        // A peer without a route is listed too, so that a frame for it speeds up the search for one.
        if !associations.is_empty() || !self.sending.contains_key(&peer.vtep) {
            self.sending.insert(peer.vtep, PeerKeys { associations, path_mtu, target, sent });
        }
    }

    /// Returns the route to the node with this tunnel endpoint, which uses the newest confirmed association.
    #[inline]
    pub fn route(&self, now: Instant, vtep: IpAddr) -> Result<Route<'_>, SendError> {
        let peer = self.sending.get(&vtep).ok_or(SendError::NoKey)?;
        peer.sent.frames.set();
        let newest = peer.associations.iter().rfind(|association| association.is_confirmed());
        let association = newest.filter(|newest| now < newest.expires_at).ok_or(SendError::NoKey)?;
        let target = peer.target.unwrap_or(Target::plain(association.address));
        Ok(Route { association, target, path_mtu: peer.path_mtu, sent: &peer.sent, now })
    }

    /// Decrypts a received message in place. The message is one packet, or several packets of `segment_bytes` each that the kernel
    /// coalesced.
    ///
    /// The VXLAN packets of the accepted packets are moved together at the start of `message`, so the result has the layout of an
    /// unencrypted message. Returns `None` if there is no such packet. `reject` is called for each dropped packet. `send` is called
    /// with echo replies and with packets to relay, and the length of each packet. The caller must send them.
    ///
    /// A message may hold packed frames of several lengths or, from a relay, packets of several senders. The caller must then
    /// decrypt the [rest](Plaintext::rest) too.
    pub fn decrypt(
        &self,
        now: Instant,
        source: SocketAddr,
        message: &mut [u8],
        segment_bytes: Option<usize>,
        reject: impl FnMut(Rejected),
        send: impl FnMut(Target, &[u8], usize),
    ) -> Option<Plaintext> {
        let length = message.len();
        let bytes_each = segment_bytes.filter(|&bytes| bytes > 0).unwrap_or(length).min(length).max(1);
        let mut decryption = Decryption {
            now,
            source,
            message,
            bytes_each,
            read: 0,
            written: 0,
            accepted: None,
            reject,
            send,
        };

        while decryption.next_run(self).is_continue() && decryption.read < length {}
        let Decryption { accepted, written: bytes, read: rest, .. } = decryption;
        accepted.map(|(vtep, each)| Plaintext {
            vtep,
            bytes,
            segment_bytes: (each < bytes).then_some(each),
            rest,
        })
    }
}

/// The state of decrypting one message.
struct Decryption<'m, Reject, Output> {
    now: Instant,
    source: SocketAddr,
    message: &'m mut [u8],
    bytes_each: usize,
    /// Offset of the next encrypted packet.
    read: usize,
    /// Total length of the accepted VXLAN packets.
    written: usize,
    /// Tunnel endpoint of the node that sent the accepted VXLAN packets, and the length of each.
    accepted: Option<(IpAddr, usize)>,
    reject: Reject,
    send: Output,
}

impl<Reject: FnMut(Rejected), Output: FnMut(Target, &[u8], usize)> Decryption<'_, Reject, Output> {
    /// Returns the end of the packet at `read`, and its header if that is valid.
    fn peek(&self) -> (usize, Option<Header>) {
        let end = self.message.len().min(self.read + self.bytes_each);
        (end, Header::parse(&self.message[self.read..end]).ok())
    }

    /// Returns the length of each VXLAN packet in the packet from `read` to `end`. A message's last one may be shorter.
    fn frame_bytes(&self, header: Header, end: usize) -> usize {
        let bytes = if header.more == 0 { self.bytes_each } else { end - self.read };
        (bytes - OVERHEAD_BYTES) / (usize::from(header.more) + 1)
    }

    /// Returns the receiver of the packet at `read`, if it is marked as relayed.
    fn receiver(&self) -> Option<NodeId> {
        relayed_to(&self.message[self.read..])
    }

    /// Passes on the next packets, which are for another node.
    fn relay(&mut self, table: &KeyTable, receiver: NodeId) {
        let rest = &self.message[self.read..];
        if let Some(target) = table.relayed.target(self.source, receiver) {
            let bytes = relay::batch_bytes(rest, self.bytes_each);
            (self.send)(target, &rest[..bytes], self.bytes_each);
            self.read += bytes;
        } else {
            (self.reject)(Rejected::NoKey);
            self.read += rest.len().min(self.bytes_each);
        }
    }

    /// Finds the association for a packet, and its peer.
    fn find<'t>(&self, table: &'t KeyTable, header: Header) -> Result<(&'t Association, Sender), Rejected> {
        let found =
            table.receiving.get(&header.index).filter(|(association, _)| self.now < association.expires_at);
        let (association, sender) = found.ok_or(Rejected::NoKey)?;
        // All packets of a message have the same source address and port. Unless that is a relay, a packet with another node's key is
        // spoofed.
        let is_valid =
            self.receiver().is_some() || self.accepted.is_none_or(|(first, _)| first == sender.vtep);
        if !is_valid {
            return Err(Rejected::NotAuthentic);
        }
        Ok((association, *sender))
    }

    /// Handles the next *run*: consecutive packets with the same key and lane. A message is normally a single run. Breaks
    /// if the run needs a [`Plaintext`] of its own.
    fn next_run(&mut self, table: &KeyTable) -> ControlFlow<()> {
        let (end, first) = self.peek();
        let receiver = self.receiver();
        if let Some(receiver) = receiver.filter(|receiver| first.is_some() && Some(*receiver) != table.node) {
            self.relay(table, receiver);
            return ControlFlow::Continue(());
        }

        let found =
            first.ok_or(Rejected::NotAuthentic).and_then(|first| Ok((first, self.find(table, first)?)));
        let (first, (association, sender)) = match found {
            Ok(found) => found,
            Err(reason) => {
                self.read = end;
                (self.reject)(reason);
                return ControlFlow::Continue(());
            }
        };

        let kind = (sender.vtep, self.frame_bytes(first, end));
        if self.accepted.is_some_and(|before| before != kind) {
            return ControlFlow::Break(());
        }

        let mut counters = [0; RUN_PACKETS_MAX];
        let mut count = 0;
        let mut decrypted = self.written..self.written;
        while let (end, Some(header)) = self.peek()
            && (header.index, header.lane) == (first.index, first.lane)
            && (self.receiver(), self.frame_bytes(header, end)) == (receiver, kind.1)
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
            return ControlFlow::Continue(());
        }

        let new = association.accept(first.lane, &counters[..count]);
        let step = self.bytes_each - OVERHEAD_BYTES;
        for (position, start) in decrypted.clone().step_by(step).enumerate() {
            let plaintext = start..decrypted.end.min(start + step);
            if new >> position & 1 == 0 {
                (self.reject)(Rejected::Replayed);
            } else if first.lane == Lane::CONTROL {
                self.handle_echo(
                    association,
                    sender,
                    receiver.is_some(),
                    Echo::parse(&self.message[plaintext]),
                );
            } else {
                if start != self.written {
                    self.message.copy_within(plaintext.clone(), self.written);
                }
                self.written += plaintext.len();
                self.accepted = Some(kind);
            }
        }
        ControlFlow::Continue(())
    }

    #[cold]
    fn handle_echo(
        &mut self,
        association: &Association,
        sender: Sender,
        is_relayed: bool,
        echo: Option<Echo>,
    ) {
        let Some(echo) = echo else { return };
        if echo.is_reply {
            return association.record_reply(self.now, echo);
        }
        if !is_relayed && echo.reply_to == ReplyTo::Source {
            association.echoes().source = Some(self.source);
        }

        let back = Target { address: self.source, crosses_nat: true, relayed_to: None };
        let target = match echo.reply_to {
            _ if is_relayed => Target { relayed_to: Some(sender.node), ..back },
            ReplyTo::Source => back,
            ReplyTo::Offered => Target::plain(association.address),
        };

        let mut packet = [0; ECHO_PACKET_BYTES];
        if association.encrypt_echo(self.now, Echo { is_reply: true, ..echo }, &mut packet).is_some() {
            target.mark(&mut packet);
            (self.send)(target, &packet, packet.len());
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
    target: Target,
    path_mtu: Option<u32>,
    sent: &'t Sent,
    now: Instant,
}

impl Route<'_> {
    pub fn target(&self) -> Target {
        self.target
    }

    /// Returns the size of the largest inner IP packet that reaches the peer, if the path's MTU is smaller than the interface's.
    pub fn inner_mtu(&self) -> Option<u32> {
        self.path_mtu.map(|mtu| {
            mtu.saturating_sub(vxlan::overhead_bytes(self.target.address.ip()) + OVERHEAD_BYTES as u32)
        })
    }

    /// Returns the number of these VXLAN packets that [`Route::encrypt`] puts into each encrypted packet.
    pub fn packed(&self, datagrams: &Datagrams<'_>) -> usize {
        let count = datagrams.count();
        let each = datagrams.bytes_each().max(1);
        let room = PACKED_BYTES_MAX.min(self.inner_mtu().unwrap_or(u32::MAX) as usize);
        if datagrams.bytes() == count * each { (room / each).clamp(1, count.max(1)) } else { 1 }
    }

    /// Encrypts a batch of VXLAN packets and passes the result to `send`, which must send it to [`Route::target`] from the
    /// socket that `flow` selects. `send` is called more than once if the encrypted packets do not fit into one send.
    pub fn encrypt(
        &self,
        flow: u32,
        datagrams: &Datagrams<'_>,
        buffer: &mut SendBuffer,
        mut send: impl FnMut(&Datagrams<'_>),
    ) -> Result<(), SendError> {
        let packed = self.packed(datagrams);
        let frame_bytes = datagrams.bytes_each();
        let bytes_each = packed * frame_bytes + OVERHEAD_BYTES;
        let at_once = (SEND_BYTES_MAX / bytes_each).min(DATAGRAMS_MAX);
        if at_once == 0 {
            return Err(SendError::TooBig);
        }

        if bytes_each > PAYLOAD_BYTES_MIN {
            self.sent.large_packets.set();
        }

        let mut remaining = datagrams.each();
        while remaining.len() > 0 {
            let mut end = 0;
            for _ in 0..remaining.len().div_ceil(packed).min(at_once) {
                debug_assert!(end % bytes_each == 0, "only the last datagram may be shorter");
                let mut at = end + HEADER_BYTES;
                for slice in remaining.by_ref().take(packed).flatten() {
                    buffer.0[at..at + slice.len()].copy_from_slice(slice);
                    at += slice.len();
                }
                end = at + TAG_BYTES;
            }

            let packets = &mut buffer.0[..end];
            self.association
                .encrypt(self.now, Lane::of_flow(flow), packets, bytes_each, frame_bytes)
                .ok_or(SendError::NoKey)?;
            packets.chunks_mut(bytes_each).for_each(|packet| self.target.mark(packet));

            let mut slices = [IoSlice::new(&[]); DATAGRAMS_MAX];
            slices
                .iter_mut()
                .zip(packets.chunks(bytes_each))
                .for_each(|(slice, packet)| *slice = IoSlice::new(packet));
            send(&Datagrams::singles(&slices[..end.div_ceil(bytes_each)]));
        }
        Ok(())
    }
}
