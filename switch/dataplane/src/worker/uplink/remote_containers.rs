//! Containers on other hosts whose published ports this host serves.
//!
//! Each has a port in the tables, without a device. Packets to it leave through a tunnel, from the gateway's MAC address; the
//! other host sends the answers back through the same tunnel. Any worker may read them here, and queues them for the one that
//! has the flows of the port.
//!
//! In the other direction, other hosts serve the ports of this host's containers. Their clients and this host's must not look the same
//! to a container, so connections claim their addresses in the table that all workers share ([`Uplink::claim_client`]).

use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use vswitch_proto::id::{PortId, Vni};

use super::super::engine::Wake;
use super::hairpin::{Divert, HairpinTable};
use super::{Flow, FlowTuple, TxContext, Uplink};
use vswitch_datapath::forward::tables::FIRST_REMOTE_PORT;
use vswitch_datapath::forward::{ClientClaim, DropReason, EntryPoint, Ingress, Side, Tunnel};
use vswitch_datapath::frame::Frame;

/// Most frames that wait for a worker. More are lost, as in a full queue of a device.
const QUEUED_MAX: usize = 256;

/// A frame from a tunnel, after its virtio-net header.
pub(in super::super) struct QueuedFrame {
    tunnel: Tunnel,
    raw: Box<[u8]>,
}

/// Queues between a worker and the others.
pub(in super::super) struct PeerWorkers {
    /// Number of this worker.
    pub(super) index: usize,
    to: Vec<(SyncSender<QueuedFrame>, Wake)>,
    from: Receiver<QueuedFrame>,
    pub(super) hairpins: Arc<HairpinTable>,
}

impl PeerWorkers {
    /// Connects as many workers as there are wakes.
    pub(in super::super) fn connect(wakes: &[Wake], divert: Option<&Divert>) -> Vec<PeerWorkers> {
        let (to, from): (Vec<_>, Vec<_>) = wakes.iter().map(|_| sync_channel(QUEUED_MAX)).unzip();
        let to: Vec<_> = to.into_iter().zip(wakes.iter().cloned()).collect();
        let hairpins = Arc::new(HairpinTable::new(divert.cloned()));
        let peer =
            |(index, from)| PeerWorkers { index, to: to.clone(), from, hairpins: Arc::clone(&hairpins) };
        from.into_iter().enumerate().map(peer).collect()
    }

    pub(super) fn count(&self) -> usize {
        self.to.len()
    }

    /// Gives a frame to the worker that has the flows of a port. Returns false if that is this one.
    fn pass_on(&self, port: PortId, entry: &EntryPoint<'_>, frame: &Frame<'_>) -> Result<bool, DropReason> {
        let owner = port.0 as usize % self.count();
        let Side::Tunnel(vtep) = entry.side else { return Ok(false) };
        if owner == self.index {
            return Ok(false);
        }
        let raw = [&frame.vnet().to_bytes()[..], frame.bytes()].concat().into();
        let (queue, wake) = &self.to[owner];
        let tunnel = Tunnel { vni: entry.vni, vtep };
        queue.try_send(QueuedFrame { tunnel, raw }).map_err(|_| DropReason::EgressFull)?;
        // It fails only if the worker has been woken very often already.
        let _ = wake.write(1);
        Ok(true)
    }
}

/// The network of a container on this host whose ports other nodes may publish, too.
pub(super) fn shared_network(tx: &TxContext<'_>, port: PortId) -> Option<Vni> {
    let (found, network) = tx.tables.port(port)?;
    (port.0 < FIRST_REMOTE_PORT && network.overlay.is_some()).then_some(found.vni)
}

impl Uplink {
    /// Claims the addresses of a client's TCP connection. `None` if no other node can have clients of this container.
    ///
    /// # Errors
    /// When a connection through another node uses them.
    pub(super) fn claim_client(
        &self,
        tx: &TxContext<'_>,
        tuple: &FlowTuple,
    ) -> Result<Option<ClientClaim>, DropReason> {
        let Some((vni, client)) = shared_network(tx, tuple.port).zip(tuple.remote) else { return Ok(None) };
        let claim = self.io.fdb.claim_tcp_client(vni, tuple.container, client, tx.now);
        claim.map(Some).ok_or(DropReason::EgressFlows)
    }

    /// Keeps a claim until the flow with these ends is removed.
    pub(super) fn keep_claim(&mut self, tuple: FlowTuple, claim: Option<ClientClaim>) {
        self.claims.extend(claim.map(|claim| (tuple, claim)));
    }

    /// Claims the addresses of a port's connections that the kernel has carried across a restart of the daemon.
    pub(super) fn claim_taken_over(&mut self, tx: &TxContext<'_>, port: PortId) {
        if shared_network(tx, port).is_none() {
            return;
        }
        let translated = self.flows.values().filter(|flow| matches!(flow, Flow::Translated(_)));
        let tuples: Vec<FlowTuple> = translated.map(Flow::tuple).filter(|tuple| tuple.port == port).collect();
        for tuple in tuples {
            let claim = self.claim_client(tx, &tuple).unwrap_or_default();
            self.keep_claim(tuple, claim);
        }
    }

    /// Finds the port whose flows a packet belongs to. `None` if another worker has them: then the packet is in its queue.
    ///
    /// # Errors
    /// The reason to drop the packet.
    pub(super) fn port_of(
        &self,
        entry: &EntryPoint<'_>,
        frame: &Frame<'_>,
    ) -> Result<Option<PortId>, DropReason> {
        if let Some(port) = entry.port() {
            return Ok(Some(port));
        }
        let overlay = entry.network.overlay.as_ref();
        let port = overlay.and_then(|overlay| overlay.remote_ports.get(&frame.ethernet().source()));
        let port = *port.ok_or(DropReason::GatewayUnhandled)?;
        let is_passed_on = self.peers.pass_on(port, entry, frame)?;
        Ok((!is_passed_on).then_some(port))
    }

    /// Handles the packets that other workers have read for this one, and returns their number.
    pub(in super::super) fn take_queued(&mut self, tx: &TxContext<'_>) -> usize {
        let mut count = 0;
        while let Ok(QueuedFrame { tunnel, raw }) = self.peers.from.try_recv() {
            let taken = match (EntryPoint::find(tx.tables, Ingress::Tunnel(tunnel)), Frame::parse(&raw)) {
                (Ok(entry), Ok(frame)) => self.take(tx, &entry, &frame).map(drop),
                (Err(reason), _) => Err(reason),
                (_, Err(_)) => Err(DropReason::EgressInvalid),
            };
            if let Err(reason) = taken {
                tx.output.cells().dropped(None, reason);
            }
            count += 1;
        }
        count
    }
}
