//! Serves cluster-wide published ports for containers that run on other hosts.
//!
//! Each remote container has a switch port in the tables, but no device. Packets to it are sent through a tunnel from the
//! gateway's MAC address, and the other host returns the replies through the same tunnel. Any worker may receive those replies,
//! and queues them for the worker that owns the port's flows.
//!
//! Likewise, other hosts serve the published ports of this host's containers. A container must never see two different clients
//! with the same address. Each connection therefore claims its addresses in a table that all workers share
//! ([`Gateway::claim_client`]).

use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use nix::sys::eventfd::EventFd;
use vswitch_datapath::budget::Readiness;
use vswitch_datapath::forward::{ClientClaim, DropReason, EntryPoint, Ingress, Side, Tunnel};
use vswitch_datapath::frame::Frame;
use vswitch_datapath::tables::Role;
use vswitch_proto::id::{PortId, Vni};

use crate::tcp::published::replicas;
use crate::{Context, Flow, FlowTuple, Gateway};

/// Maximum number of frames queued for a worker. Further frames are dropped.
const QUEUED_MAX: usize = 256;

/// A frame from a tunnel, preceded by its virtio-net header, that is queued for another worker.
pub(crate) struct QueuedFrame {
    tunnel: Tunnel,
    raw: Box<[u8]>,
}

/// The queues that connect a worker to the other workers.
pub(crate) struct PeerWorkers {
    /// Index of this worker.
    index: usize,
    to: Vec<(SyncSender<QueuedFrame>, Arc<EventFd>)>,
    from: Receiver<QueuedFrame>,
}

impl PeerWorkers {
    /// Creates the queues between all workers. `wakes` has one entry per worker.
    pub fn connect(wakes: &[Arc<EventFd>]) -> Vec<PeerWorkers> {
        let (to, from): (Vec<_>, Vec<_>) = wakes.iter().map(|_| sync_channel(QUEUED_MAX)).unzip();
        let to: Vec<_> = to.into_iter().zip(wakes.iter().cloned()).collect();
        let peer = |(index, from)| PeerWorkers { index, to: to.clone(), from };
        from.into_iter().enumerate().map(peer).collect()
    }

    pub fn count(&self) -> usize {
        self.to.len()
    }

    /// Queues a frame from a tunnel for the worker that handles the NAT flows of the switch port `port`. Returns false if the
    /// calling worker should handle the frame itself.
    fn hand_over(&self, port: PortId, entry: &EntryPoint<'_>, frame: &Frame<'_>) -> Result<bool, DropReason> {
        let owner = port.0 as usize % self.count();
        let Side::Tunnel(vtep) = entry.side else { return Ok(false) };
        if owner == self.index {
            return Ok(false);
        }
        let raw = [&frame.vnet().to_bytes()[..], frame.bytes()].concat().into();
        let (queue, wake) = &self.to[owner];
        let tunnel = Tunnel { vni: entry.vni, vtep, encapsulation: entry.network.encapsulation };
        queue.try_send(QueuedFrame { tunnel, raw }).map_err(|_| DropReason::EgressFull)?;
        // The write fails only if the eventfd counter is saturated, in which case the worker wakes up anyway.
        let _ = wake.write(1);
        Ok(true)
    }
}

/// Returns the network of a local container if it is an overlay network, where other nodes can also publish the container's
/// ports.
pub(crate) fn shared_network(cx: &Context<'_>, port: PortId) -> Option<Vni> {
    let (found, network) = cx.tables.port(port)?;
    (found.role != Role::Remote && network.overlay.is_some()).then_some(found.vni)
}

impl Gateway {
    /// Reserves the client address and port of a TCP connection to a published port, so that no client that connects through
    /// another node appears to the container with the same pair. Returns `None` if the container cannot be reached through other
    /// nodes, so no reservation is needed.
    ///
    /// # Errors
    /// Fails if a connection through another node already uses the addresses.
    pub(crate) fn claim_client(
        &self,
        cx: &Context<'_>,
        tuple: &FlowTuple,
    ) -> Result<Option<ClientClaim>, DropReason> {
        let Some((vni, client)) = shared_network(cx, tuple.port).zip(tuple.remote) else { return Ok(None) };
        let claim = self.io.fdb.claim_tcp_client(vni, tuple.container, client, cx.now);
        claim.map(Some).ok_or(DropReason::EgressFlows)
    }

    /// Reserves the client addresses of a container's kernel NAT connections that survived a restart of the daemon. See
    /// `claim_client`.
    pub(crate) fn claim_taken_over(&mut self, cx: &Context<'_>, port: PortId) {
        if shared_network(cx, port).is_none() {
            return;
        }
        let offloaded =
            self.flows.iter().map(|(_, flow)| flow).filter(|flow| matches!(flow, Flow::Offloaded(_)));
        let tuples: Vec<FlowTuple> = offloaded.map(Flow::tuple).filter(|tuple| tuple.port == port).collect();
        for tuple in tuples {
            let claim = self.claim_client(cx, &tuple).unwrap_or_default();
            self.flows.keep_claim(tuple, claim);
        }
    }

    /// Returns the switch port of the container that sent a packet, which may be on another host. If the packet came from a
    /// tunnel and another worker handles that container's flows, queues the packet for that worker and returns `None`.
    ///
    /// # Errors
    /// The drop reason, if the packet is dropped.
    pub(crate) fn port_of(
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
        let is_handed_over = self.peers.hand_over(port, entry, frame)?;
        Ok((!is_handed_over).then_some(port))
    }

    /// Handles the packets and clients that other workers have queued for this worker.
    pub fn serve_queued(&mut self, cx: &Context<'_>, round: u64) {
        let mut count = replicas::serve(self, cx);
        while let Ok(QueuedFrame { tunnel, raw }) = self.peers.from.try_recv() {
            let handled = match (EntryPoint::find(cx.tables, Ingress::Tunnel(tunnel)), Frame::parse(&raw)) {
                (Ok(entry), Ok(frame)) => self.handle_packet(cx, &entry, &frame),
                (Err(reason), _) => Err(reason),
                (_, Err(_)) => Err(DropReason::EgressInvalid),
            };
            if let Err(reason) = handled {
                cx.switch.count_drop(None, reason);
            }
            count += 1;
        }

        if count == 0 {
            return;
        }
        self.end_burst(cx);

        // Arm the timer if work remains. The next round may sleep, and no other event would wake it.
        if self.has_work() && self.serve_ready(cx, round) == Readiness::Ready {
            self.io.scheduler.fire_timer();
        }
    }
}
