//! Batches outgoing UDP datagrams. A container often sends many datagrams of equal length to one destination, and sending them in
//! one call costs little more than sending one.
//!
//! Datagrams wait in the batch only while the worker processes frames that it has already read. [`flush`] is called at the end of
//! each burst.

use std::net::SocketAddr;

use vswitch_datapath::frame::{DATAGRAMS_MAX, SEND_BYTES_MAX};
use vswitch_datapath::gateway::icmp::Problem;

use super::{CachedRoute, SentDatagram};
use crate::{Context, Flow, FlowKey, Gateway};

/// Datagrams from one container port to one destination. All have the same length, except that the last may be shorter.
#[derive(Default)]
pub(crate) struct SendBatch {
    /// The key shared by the batched datagrams, or `None` if the batch is empty.
    of: Option<BatchKey>,
    payload: Vec<u8>,
    datagram_bytes: usize,
    count: usize,
}

/// The properties that datagrams must share to be sent in one batch.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct BatchKey {
    pub(crate) key: FlowKey,
    pub(crate) container: SocketAddr,
    pub(super) route: CachedRoute,
    pub(crate) hops: u8,
    pub(crate) may_fragment: bool,
}

impl SendBatch {
    /// Adds a datagram to the batch. Returns false if its key or length does not match, or if the batch is full.
    pub(super) fn join(&mut self, batch_key: &BatchKey, payload: &[u8]) -> bool {
        let is_open = self.payload.len() == self.count * self.datagram_bytes && self.count < DATAGRAMS_MAX;
        let fits = (1..=self.datagram_bytes).contains(&payload.len())
            && self.payload.len() + payload.len() <= SEND_BYTES_MAX;
        let joins = is_open && fits && self.of.as_ref() == Some(batch_key);
        if joins {
            self.payload.extend_from_slice(payload);
            self.count += 1;
        }
        joins
    }

    /// Starts a batch with one datagram. The previous batch must have been flushed.
    pub(super) fn begin(&mut self, batch_key: BatchKey, payload: &[u8]) {
        self.of = Some(batch_key);
        self.payload.clear();
        self.payload.extend_from_slice(payload);
        (self.datagram_bytes, self.count) = (payload.len(), 1);
    }
}

/// Sends the batched datagrams.
pub(crate) fn flush(gateway: &mut Gateway, cx: &Context<'_>) {
    let Gateway { flows, io, send_batch, offload, .. } = gateway;
    let Some(batch_key) = send_batch.of.take() else { return };
    let Some(Flow::Udp(mapping)) = flows.get_mut(batch_key.key) else { return };

    let segment_bytes = (send_batch.count > 1).then_some(send_batch.datagram_bytes as u16);
    let sent = mapping.transmit(io, cx, &batch_key.route, &send_batch.payload, segment_bytes);
    if sent.is_ok() {
        let BatchKey { container, route, .. } = &batch_key;
        mapping.record_sent(*container, route, send_batch.count, offload, cx.now);
    }

    if let Err(refused) = sent {
        (0..send_batch.count).for_each(|_| cx.switch.count_drop(Some(mapping.tuple.port), refused.reason));
        let problem = refused.mtu.map(|mtu| Problem::TooBig { mtu }).or_else(|| Problem::of(refused.reason));
        if let Some(problem) = problem {
            let BatchKey { container, route, .. } = batch_key;
            let sent = SentDatagram { container, remote: route.seen, payload: &[] };
            mapping.report(io, cx, &sent, None, problem);
        }
    }
}
