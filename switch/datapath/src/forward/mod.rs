//! Forwarding: decides which port or remote host receives each frame, or why the frame is dropped.
//!
//! # Theory of operation
//! [`decide`] is a pure function. It reads the tables, the forwarding database and the frame, and returns a [`Decision`].
//! [`Forwarder::record`] then applies the side effects: it learns the source address, and charges a flooded frame to its sender's
//! rate limit. Finally the worker delivers and counts the frame. The time and the tables are arguments, so tests need no root,
//! clock or threads.
//!
//! ```text
//! Frame::parse -> EntryPoint::find -> guard -> find the receiver -> Decision -> learn -> storm control -> Verdict
//! ```
//!
//! The destination is looked up in this order: the network's gateway, registered endpoints on this host, registered endpoints on
//! other hosts, static entries, learned entries. Unknown unicast, broadcast and multicast frames are flooded. ARP requests and
//! neighbor solicitations for the gateway's address go only to the gateway, as do the DHCP requests and router solicitations of
//! virtual machines. In an overlay network, the switch answers requests for registered addresses from its tables ([`neighbor`]).
//!
//! Frames from other hosts take the same path after [`vxlan::decapsulate`]. They go only to local ports, never into another
//! tunnel. [`gso`] encapsulates and segments frames for a tunnel, and [`coalesce`] merges the TCP segments that arrive from one.
//!
//! # Files
//! | Topic | File |
//! | --- | --- |
//! | forwarding decision | `decide.rs` |
//! | reuse of a decision within a burst | `run.rs` |
//! | sorting a burst by receiver | `burst.rs` |
//! | port security | `guard.rs` |
//! | wires (point-to-point networks) | `wire.rs` |
//! | frames to the host itself | `host_filter.rs` |
//! | storm control | `storm.rs` |
//! | receivers of flooded frames | `flood.rs` |
//! | flows of clients that connected through other nodes | `flow.rs` |
//! | learned and static MAC addresses | `fdb.rs` |
//! | tracing a frame's path | `trace.rs` |
//! | learned addresses that new tables invalidate | `stale.rs` |
//!
//! # Invariants
//! 1. A frame stays in the network of the port or VNI that it came from. It is never forwarded or flooded to a port that the
//!    tables do not list in that network, even if the database has a stale entry.
//! 2. A frame is never sent back to its ingress port. A frame from a tunnel is never sent into a tunnel.
//! 3. Except in wires, a registered address is never learned, so no other port can attract its traffic. Only its owner may use it
//!    as a source, unless the network's port security is off. The gateway's MAC address is never accepted as a source.
//! 4. A change to the database (a move, a removal, a new static entry) is visible to all forwarders when the call returns.
//! 5. Forwarding a frame to a known receiver allocates nothing. In the steady state, the only write to shared memory refreshes
//!    each learned address once per second.
//! 6. All state is bounded. [`FdbConfig`] limits the database, and `flow.rs` limits the flows of remote clients. Storm control
//!    has buckets only for the ports and tunnel endpoints in the tables. Reaching a limit is counted in [`FdbStats::refused`],
//!    [`DropReason::StormControl`] or [`DropReason::GatewayLimit`].
//!
//! # Limitations
//! - Unregistered addresses are learned without authentication. A container may send from any of them, unless the network's port
//!   security is strict.
//! - There is no spanning tree and no multicast snooping, so multicast is flooded. Link-local control frames are dropped.
//! - VLAN tags are not interpreted, and all VLANs of a network share one forwarding table. Tagged frames are exchanged with
//!   static remotes only if the network allows it ([`Tables::takes_tags`]).

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use vswitch_proto::id::PortId;

use crate::frame::{self, Frame};
use crate::gateway::clients::relayed_address;
use crate::tables::Tables;
use storm::StormControl;

pub mod burst;
pub mod coalesce;
mod decide;
pub mod fdb;
pub mod flood;
mod flow;
pub mod gso;
mod guard;
mod host_filter;
pub mod neighbor;
mod run;
pub mod send_queue;
mod slots;
pub mod stale;
mod storm;
#[cfg(test)]
mod tests;
pub mod trace;
mod verdict;
pub mod vxlan;
mod wire;

pub use crate::drops::DropReason;
pub use crate::frame::tunneled::Tunnel;
pub use crate::tables::{EntryPoint, Ingress, Side};
pub use decide::{Budget, Decision, decide};
pub use fdb::{Fdb, FdbConfig, FdbStats};
pub use flow::{ClientClaim, ClientRewrite};
pub use run::Run;
pub use storm::{ForwardConfig, StormLimit};
pub use verdict::Verdict;
pub use wire::wire_verdict;

/// A handle to the forwarding database and the storm control buckets. The workers have clones, which share both.
#[derive(Debug, Clone)]
pub struct Forwarder {
    fdb: Arc<Fdb>,
    storm: Arc<Mutex<StormControl>>,
}

impl Forwarder {
    pub fn new(fdb: Arc<Fdb>, config: ForwardConfig) -> Forwarder {
        Forwarder { fdb, storm: Arc::new(Mutex::new(StormControl::new(config))) }
    }

    /// Decides where a frame goes, and records the decision. `now` must never decrease between calls.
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

    /// Applies the side effects of a decision: learns the source address, tracks the flow, and charges the rate limit. The
    /// verdict becomes a drop if the limit is exceeded.
    #[inline]
    pub fn record(&mut self, tables: &Tables, frame: &Frame<'_>, decision: &mut Decision<'_>, now: Instant) {
        if let (Some(mac), Some(entry)) = (decision.learn, &decision.entry) {
            self.fdb.learn(entry.vni, mac, entry.location(), now);
        }

        if decision.is_carried
            && let Some(entry) = &decision.entry
        {
            let verdict = decision.verdict;
            let visible_as = |client| match verdict {
                Verdict::Port(to) => relayed_address(client, to, tables).unwrap_or(client),
                _ => client,
            };
            match self.fdb.flows().follow(entry, frame, visible_as, now) {
                Ok(rewrite) => decision.rewrite = rewrite,
                Err(reason) => decision.verdict = Verdict::Drop(reason),
            }
        }

        if decision.charge.is_some() {
            self.storm.lock().unwrap_or_else(PoisonError::into_inner).charge(tables, decision, now);
        }
    }

    /// Prefetches the database entries for the next few frames into the CPU cache. In a large database, each decision would
    /// otherwise stall on a cache miss. Each frame must start with its virtio-net header.
    pub fn prefetch<'f>(&self, tables: &Tables, frames: impl Iterator<Item = (PortId, &'f [u8])>) {
        if !self.fdb.is_large() {
            return;
        }

        let addresses = frames.filter_map(|(port, raw)| {
            let (port, network) = tables.port(port)?;
            let (destination, source) = frame::addresses(raw)?;

            let is_looked_up = destination.is_unicast() && network.location(destination).is_none();
            let may_be_learned = !network.registers(source);
            let macs = [is_looked_up.then_some(destination), may_be_learned.then_some(source)];
            Some(macs.into_iter().flatten().map(|mac| (port.vni, mac)))
        });
        self.fdb.touch(addresses.flatten());
    }
}
