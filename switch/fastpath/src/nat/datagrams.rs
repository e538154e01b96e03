//! Kernel NAT for UDP flows. A host socket continues to own each flow's port.
//!
//! The host's conntrack and firewall must keep seeing the flow. Also, only the socket can receive fragments, ICMP errors and
//! other packets that the programs do not translate. So one packet in each direction periodically takes the slow path through the
//! socket, which is called its *turn*. The worker schedules the next turn and renews the offload only after that packet has
//! arrived. If no worker is running, or the firewall starts to drop the flow, the offload soon expires and all packets take the
//! slow path.
//!
//! A NAT entry contains the interface and source address of a host route. When routes or firewall rules change, all UDP offloads
//! are therefore canceled at once ([`Nat::end_datagrams`]).

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::sync::atomic::Ordering;
use std::time::Duration;

use nix::time::{ClockId, clock_gettime};
use vswitch_proto::id::PortId;
use zerocopy::transmute;

use super::{Connection, Nat, Translation, lock};
use crate::layout::{DirectionValue, FlowKey, NatValue, UdpDirection};

/// Maximum interval between the packets that an offloaded UDP flow sends through the slow path to keep its conntrack entry alive.
/// The interval is as long as possible, because fast path packets may overtake such a packet, and some applications treat
/// reordering as loss.
const TURN_MAX: Duration = Duration::from_secs(15);

/// Files that contain the host's conntrack timeouts for UDP, in seconds. They do not exist if conntrack is not loaded.
const TIMEOUTS: [&str; 2] = [
    "/proc/sys/net/netfilter/nf_conntrack_udp_timeout",
    "/proc/sys/net/netfilter/nf_conntrack_udp_timeout_stream",
];

/// How long a UDP flow stays offloaded unless the worker renews the offload.
pub const OFFLOAD_LIFETIME: Duration = Duration::from_secs(10);

/// Maximum number of offloaded UDP flows per switch port.
const PER_PORT_MAX: u32 = 256;

/// Tracks the UDP flows that are offloaded to the kernel.
#[derive(Debug, Default)]
pub(super) struct Datagrams {
    /// The flow keys of each offloaded flow, by its slot in the NAT table.
    ends: BTreeMap<u32, Vec<FlowKey>>,
    /// Number of offloaded flows per switch port.
    counts: HashMap<PortId, u32>,
}

impl Datagrams {
    pub(super) fn insert(&mut self, port: PortId, slot: u32, ends: Vec<FlowKey>) {
        self.ends.insert(slot, ends);
        *self.counts.entry(port).or_default() += 1;
    }
}

/// Returns the current time of the clock that the eBPF programs use, in nanoseconds.
fn now() -> u64 {
    let now = clock_gettime(ClockId::CLOCK_MONOTONIC).map(Duration::from);
    now.map_or(0, |now| now.as_nanos() as u64)
}

/// Returns the delay until the next UDP packet must take the slow path. It is at most half of the conntrack timeout.
fn turn() -> Duration {
    let timeouts = TIMEOUTS.iter().filter_map(|path| std::fs::read_to_string(path).ok()?.trim().parse().ok());
    timeouts.map(|timeout| Duration::from_secs(timeout) / 2).fold(TURN_MAX, Duration::min)
}

fn later(now: u64, by: Duration) -> u64 {
    now + by.as_nanos() as u64
}

/// Returns the initial state for one direction of a newly offloaded UDP flow.
pub(super) fn first_value() -> DirectionValue {
    let now = now();
    transmute!(UdpDirection {
        packets: 0,
        bytes: 0,
        keepalive_at: later(now, turn()),
        expires_at: later(now, OFFLOAD_LIFETIME)
    })
}

impl Nat {
    /// Returns a counter that increases whenever the host's routes or [policy](Nat::policy) change. See [`Nat::end_datagrams`].
    pub fn epoch(&self) -> u64 {
        self.0.epoch.load(Ordering::Acquire)
    }

    /// Cancels all UDP offloads, so that the packets go through their sockets again. Call this when the host's routes or firewall
    /// rules change.
    pub fn end_datagrams(&self) {
        let mut datagrams = lock(&self.0.datagrams);
        self.0.epoch.fetch_add(1, Ordering::Release);
        for ends in std::mem::take(&mut datagrams.ends).into_values().flatten() {
            // An error cannot be handled here.
            let _ = self.0.maps.remove_flow(ends);
        }
    }

    /// Offloads the inbound direction of a UDP flow. [`Translation::complete`] adds the outbound direction. `epoch` is the value
    /// that `Nat::epoch` returned when the route for `connection` was looked up.
    ///
    /// # Errors
    /// Fails if the routes have changed, a limit is reached, the port may not use kernel NAT, or another flow has the same
    /// addresses and ports.
    pub fn add_datagrams(&self, connection: Connection, epoch: u64) -> io::Result<Translation> {
        let [_, received] = connection.ends();
        self.fill_slot(connection, |slot| {
            let mut datagrams = lock(&self.0.datagrams);
            if self.epoch() != epoch {
                return Err(io::ErrorKind::NetworkUnreachable.into());
            }
            if datagrams.counts.get(&connection.port).is_some_and(|count| *count >= PER_PORT_MAX) {
                return Err(io::ErrorKind::QuotaExceeded.into());
            }
            self.0.maps.add_flow(received, slot)?;
            datagrams.insert(connection.port, slot, vec![received]);
            Ok(())
        })
    }

    /// Claims the UDP flows that the previous daemon left for a port. Their sockets no longer exist.
    pub fn take_over_datagrams(&self, port: PortId) -> Vec<Translation> {
        self.take_left(port, true)
    }

    /// Removes the flow keys of an offloaded UDP flow, so that the programs stop finding it.
    pub(super) fn close_datagrams(&self, port: PortId, slot: u32) -> io::Result<()> {
        let mut datagrams = lock(&self.0.datagrams);
        if let Some(count) = datagrams.counts.get_mut(&port) {
            *count -= 1;
            if *count == 0 {
                datagrams.counts.remove(&port);
            }
        }
        // If the offload was already canceled, its flow keys may belong to another flow and must not be removed.
        let ends = datagrams.ends.remove(&slot).unwrap_or_default();
        let removed: Vec<_> = ends.iter().map(|ends| self.0.maps.remove_flow(*ends)).collect();
        removed.into_iter().collect()
    }
}

impl Translation {
    /// Offloads the outbound direction of a UDP flow as well.
    ///
    /// # Errors
    /// Fails in the same cases as [`Nat::add_datagrams`].
    pub fn complete(&self) -> io::Result<()> {
        let mut datagrams = lock(&self.nat.0.datagrams);
        let known = datagrams.ends.get_mut(&self.slot).ok_or(io::ErrorKind::NetworkUnreachable)?;
        let [sent, _] = self.connection.ends();
        self.nat.0.maps.add_flow(sent, self.slot)?;
        known.push(sent);
        Ok(())
    }

    /// Returns whether [`Nat::end_datagrams`] has canceled this offload.
    pub fn has_ended(&self) -> bool {
        !lock(&self.nat.0.datagrams).ends.contains_key(&self.slot)
    }

    /// Extends the offload of a UDP flow by `OFFLOAD_LIFETIME`. `next_turns` selects the directions (outbound, inbound) in which to schedule
    /// the next slow path packet, which keeps the conntrack entry alive. Concurrent counter updates by the eBPF programs may be
    /// lost.
    pub fn renew(&self, next_turns: [bool; 2]) -> io::Result<()> {
        let maps = &self.nat.0.maps;
        let value = maps.read_nat(self.slot)?;
        let now = now();
        let next_turn = if next_turns == [false; 2] { Duration::ZERO } else { turn() };
        let [sent, received] =
            [(value.sent, next_turns[0]), (value.received, next_turns[1])].map(|(value, is_next)| {
                let value: UdpDirection = transmute!(value);
                let keepalive_at = if is_next { later(now, next_turn) } else { value.keepalive_at };
                transmute!(UdpDirection { keepalive_at, expires_at: later(now, OFFLOAD_LIFETIME), ..value })
            });
        maps.write_nat(self.slot, NatValue { sent, received, ..value })
    }

    /// Sets the deadlines of both directions.
    #[cfg(test)]
    pub(crate) fn set_times(&self, keepalive_at: u64, expires_at: u64) {
        let maps = &self.nat.0.maps;
        let value = maps.read_nat(self.slot).unwrap();
        let [sent, received] =
            [value.sent, value.received].map(|DirectionValue { packets, bytes, .. }| {
                transmute!(UdpDirection { packets, bytes, keepalive_at, expires_at })
            });
        maps.write_nat(self.slot, NatValue { sent, received, ..value }).unwrap();
    }
}
