//! Forwarding: decides for each frame which port or other host gets it, or why it is dropped.
//!
//! # Theory of operation
//! [`decide`] is a pure function: it reads the tables, the forwarding database and the frame, and returns a [`Decision`].
//! [`Forwarder::record`] records what follows from it: the source address is learned, and a flooded frame is counted
//! against its sender's limit. The worker then writes, sends and counts. The time and the tables are arguments, so all of
//! this is tested without root, clock or threads.
//!
//! ```text
//! Frame::parse -> EntryPoint::find -> guard -> find the receiver -> Decision -> learn -> storm control -> Verdict
//! ```
//!
//! The destination is looked up in this order: the network's gateway, its registered endpoints on this host, those on
//! other hosts, static entries, learned entries. Frames without a known receiver, broadcast and multicast are flooded.
//! ARP requests and neighbour solicitations for the gateway's address go to the gateway only; in an overlay network those
//! for a registered address are answered from the tables ([`neighbor`]).
//!
//! Frames from another host enter in the same way, after [`vxlan::decapsulate`]. They go to ports only, never into a
//! tunnel again. For a tunnel, a frame is encapsulated and cut into segments by [`gso`]; TCP segments from a tunnel are
//! merged by [`coalesce`].
//!
//! # Where is it?
//! | | file |
//! | --- | --- |
//! | the decision | `decide.rs` |
//! | reasons for drops | `verdict.rs` |
//! | port security | `guard.rs` |
//! | networks of two, without addresses | `wire.rs` |
//! | frames for the host itself | `host_port.rs` |
//! | storm control | `storm.rs` |
//! | receivers of flooded frames | `flood.rs` |
//! | flows of clients that have connected to other hosts | `flow.rs` |
//! | learned and static addresses | `fdb.rs` |
//! | the way of a single frame, for people | `trace.rs` |
//! | tables from the control side | `tables.rs`; `stale.rs` finds learned addresses that new tables contradict |
//!
//! # Invariants
//! 1. A frame stays in the network of the port, or of the VNI, that it came from. No verdict and no flood names a port that
//!    the tables do not have in that network, whatever the database or a stale entry says.
//! 2. No verdict names the port that the frame came from. No verdict on a frame from a tunnel names a tunnel.
//! 3. Wires aside: a registered address is never learned, so no other port can attract its traffic. It is accepted as a source from its
//!    owner only, unless the network's port security is off. The gateway's MAC address is never accepted as a source.
//! 4. Changes to the database (a move, a removal, a new static entry) are seen by all forwarders when the call returns.
//! 5. A frame for a known receiver allocates nothing and, in the steady state, writes no shared memory but the time of
//!    each learned address, once per second.
//! 6. Everything is bounded: the database by [`FdbConfig`], flows of other hosts' clients (`flow.rs`), the buckets of storm control by the ports and tunnel endpoints
//!    in the tables. A reached bound is counted: [`FdbStats::refused`], [`DropReason::StormControl`],
//!    [`DropReason::GatewayLimit`].
//!
//! # Limits
//! - Unregistered addresses are learned, not authenticated: unless the network's port security is strict, a container may
//!   send with any of them.
//! - No spanning tree and no multicast snooping: multicast is flooded. Link-local control frames are dropped.
//! - VLAN tags are not interpreted, and all tags of a network share one forwarding table. Static remotes exchange tagged
//!   frames only if the network allows it ([`Tables::takes_tags`]).

use std::sync::Arc;
use std::time::Instant;

use vswitch_proto::id::PortId;

use crate::frame::{self, Frame};
use storm::StormControl;
use tables::Tables;

pub mod coalesce;
mod decide;
pub mod ecn;
pub mod fdb;
pub mod flood;
mod flow;
pub mod gso;
mod guard;
mod host_port;
mod ingress;
pub mod neighbor;
mod slots;
pub mod stale;
mod storm;
pub mod tables;
#[cfg(test)]
mod tests;
pub mod trace;
pub mod verdict;
pub mod vxlan;
mod wire;

pub use crate::frame::tunneled::Tunnel;
pub use decide::{Budget, Decision, decide};
pub use fdb::{Fdb, FdbConfig, FdbStats};
pub use flow::{ClientClaim, PortRewrite};
pub use ingress::{EntryPoint, Ingress, Side};
pub use storm::{ForwardConfig, StormLimit};
pub use verdict::{DropReason, Verdict};
pub use wire::wire_verdict;

/// One worker's forwarding state: the forwarding database, which all workers share, and its own limits.
#[derive(Debug)]
pub struct Forwarder {
    fdb: Arc<Fdb>,
    storm: StormControl,
}

impl Forwarder {
    pub fn new(fdb: Arc<Fdb>, config: ForwardConfig) -> Forwarder {
        Forwarder { fdb, storm: StormControl::new(config) }
    }

    /// Decides about a frame and commits the decision. `now` must not go back.
    #[inline]
    pub fn forward<'t>(
        &mut self,
        tables: &'t Tables,
        frame: &Frame<'_>,
        ingress: Ingress,
        now: Instant,
    ) -> Decision<'t> {
        let mut decision = decide(tables, &self.fdb, frame, ingress, now);
        self.record(tables, frame, &mut decision, now);
        decision
    }

    /// Learns the source address, follows the flow, and takes the token that a decision costs. The verdict becomes a drop if
    /// there is none.
    #[inline]
    pub fn record(&mut self, tables: &Tables, frame: &Frame<'_>, decision: &mut Decision<'_>, now: Instant) {
        if let (Some(mac), Some(entry)) = (decision.learn, &decision.entry) {
            self.fdb.learn(entry.vni, mac, entry.location(), now);
        }
        if let (true, Some(entry)) = (decision.is_carried, &decision.entry) {
            match self.fdb.flows().follow(entry, frame, now) {
                Ok(rewrite) => decision.rewrite = rewrite,
                Err(reason) => decision.verdict = Verdict::Drop(reason),
            }
        }
        self.storm.charge(tables, decision, now);
    }

    /// Loads the database entries for the next few frames into the processor's cache, all at once: in a large database each
    /// decision would otherwise wait for the memory. The frames begin with their virtio-net header.
    pub fn prefetch<'f>(&self, tables: &Tables, frames: impl Iterator<Item = (PortId, &'f [u8])>) {
        if !self.fdb.is_large() {
            return;
        }
        let addresses = frames.filter_map(|(port, raw)| {
            let (port, network) = tables.port(port)?;
            let (destination, source) = frame::addresses(raw)?;
            let destination =
                Some(destination).filter(|mac| mac.is_unicast() && network.location(*mac).is_none());
            let source = Some(source).filter(|mac| !network.registers(*mac));
            Some([destination, source].into_iter().flatten().map(|mac| (port.vni, mac)))
        });
        self.fdb.touch(addresses.flatten());
    }
}
