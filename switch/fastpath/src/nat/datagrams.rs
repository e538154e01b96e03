//! Datagrams that the kernel translates beside a socket of this host, which has their port.
//!
//! The host's connection tracking and its firewall have to go on seeing the flow, and only the socket can receive fragments, errors
//! and whatever else the programs leave to it. So now and then one datagram of each direction has its turn to take the slow way, by the
//! socket. The worker gives the next turn when that one has arrived, and only then allows further datagrams to pass beside the
//! socket. Without a worker, or if the firewall has begun to drop them, all soon take the slow way again.
//!
//! A translation has an interface and an address of this host, which are those of a route. When routes or rules of the firewall change,
//! all end at once ([`Nat::end_datagrams`]).

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::sync::atomic::Ordering;
use std::time::Duration;

use nix::time::{ClockId, clock_gettime};
use vswitch_proto::id::PortId;

use super::{Connection, Nat, Translation, lock};
use crate::layout::{DatagramTimes, DirectionValue, NatValue, TcpEnds};

/// Longest time between two datagrams of one direction that take the slow way. The next ones may overtake each, which some programs
/// take for a loss, so it is not shorter than necessary.
const TURN_MAX: Duration = Duration::from_secs(15);

/// Times after which this host's connection tracking forgets a flow, seconds. There are none if it does not track.
const TIMEOUTS: [&str; 2] = [
    "/proc/sys/net/netfilter/nf_conntrack_udp_timeout",
    "/proc/sys/net/netfilter/nf_conntrack_udp_timeout_stream",
];

/// Time for which datagrams may pass beside their socket without another word of the worker.
pub const LEASE: Duration = Duration::from_secs(10);

/// Most translations of one container's datagrams.
const PER_PORT_MAX: u32 = 256;

/// Ends of the datagrams that programs translate, by the slots of their translations.
#[derive(Debug, Default)]
pub(super) struct Datagrams {
    ends: BTreeMap<u32, Vec<TcpEnds>>,
    counts: HashMap<PortId, u32>,
}

impl Datagrams {
    pub(super) fn insert(&mut self, port: PortId, slot: u32, ends: Vec<TcpEnds>) {
        self.ends.insert(slot, ends);
        *self.counts.entry(port).or_default() += 1;
    }
}

/// The present time as the programs have it, nanoseconds.
fn now() -> u64 {
    let now = clock_gettime(ClockId::CLOCK_MONOTONIC).map(Duration::from);
    now.map_or(0, |now| now.as_nanos() as u64)
}

/// Time until the next datagram takes the slow way: at most half of what connection tracking waits for.
fn turn() -> Duration {
    let timeouts = TIMEOUTS.iter().filter_map(|path| std::fs::read_to_string(path).ok()?.trim().parse().ok());
    timeouts.map(|timeout| Duration::from_secs(timeout) / 2).fold(TURN_MAX, Duration::min)
}

fn later(now: u64, by: Duration) -> u64 {
    now + by.as_nanos() as u64
}

/// A direction whose first datagrams pass beside the socket.
pub(super) fn first_value() -> DirectionValue {
    let now = now();
    DirectionValue::of_datagrams(0, 0, DatagramTimes { turn: later(now, turn()), until: later(now, LEASE) })
}

impl Nat {
    /// Changes when the host's routes or its [policy](Nat::policy) have changed, see [`Nat::end_datagrams`].
    pub fn epoch(&self) -> u64 {
        self.0.epoch.load(Ordering::Acquire)
    }

    /// Has all datagrams take the way by their sockets. To be called when routes of this host or rules of its firewall
    /// have changed.
    pub fn end_datagrams(&self) {
        let mut datagrams = lock(&self.0.datagrams);
        self.0.epoch.fetch_add(1, Ordering::Release);
        for ends in std::mem::take(&mut datagrams.ends).into_values().flatten() {
            // Nothing can be done about an error.
            let _ = self.0.maps.remove_flow(&ends.to_bytes());
        }
    }

    /// Has the kernel translate datagrams, at first only those from the remote end, see [`Translation::complete`]. `epoch` is that of
    /// the routes by which `connection` was made.
    ///
    /// # Errors
    /// When routes have changed, there are too many, the port may have none, or another translation has these ends.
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

    /// Takes over the datagrams of a port that an earlier process has left. Its sockets are gone.
    pub fn take_over_datagrams(&self, port: PortId) -> Vec<Translation> {
        self.take_left(port, true)
    }

    /// Has no program find a translation of datagrams.
    pub(super) fn close_datagrams(&self, port: PortId, slot: u32) -> io::Result<()> {
        let mut datagrams = lock(&self.0.datagrams);
        if let Some(count) = datagrams.counts.get_mut(&port) {
            *count -= 1;
            if *count == 0 {
                datagrams.counts.remove(&port);
            }
        }
        // The ends of one that was ended may be another one's by now.
        let ends = datagrams.ends.remove(&slot).unwrap_or_default();
        let removed: Vec<_> = ends.iter().map(|ends| self.0.maps.remove_flow(&ends.to_bytes())).collect();
        removed.into_iter().collect()
    }
}

impl Translation {
    /// Has the kernel translate the container's datagrams, too.
    ///
    /// # Errors
    /// Those of [`Nat::add_datagrams`].
    pub fn complete(&self) -> io::Result<()> {
        let mut datagrams = lock(&self.nat.0.datagrams);
        let known = datagrams.ends.get_mut(&self.slot).ok_or(io::ErrorKind::NetworkUnreachable)?;
        let [sent, _] = self.connection.ends();
        self.nat.0.maps.add_flow(sent, self.slot)?;
        known.push(sent);
        Ok(())
    }

    /// Whether [`Nat::end_datagrams`] has ended it.
    pub fn has_ended(&self) -> bool {
        !lock(&self.nat.0.datagrams).ends.contains_key(&self.slot)
    }

    /// Allows datagrams to pass beside their socket for another while. `next_turns` says for the container's and for the remote end's
    /// whether one shall take the slow way again. What programs count meanwhile may be lost.
    pub fn renew(&self, next_turns: [bool; 2]) -> io::Result<()> {
        let maps = &self.nat.0.maps;
        let value = maps.read_nat(self.slot)?;
        let now = now();
        let next_turn = if next_turns == [false; 2] { Duration::ZERO } else { turn() };
        let [sent, received] =
            [(value.sent, next_turns[0]), (value.received, next_turns[1])].map(|(value, is_next)| {
                let turn = if is_next { later(now, next_turn) } else { value.times().turn };
                DirectionValue::of_datagrams(
                    value.packets,
                    value.bytes,
                    DatagramTimes { turn, until: later(now, LEASE) },
                )
            });
        maps.write_nat(self.slot, NatValue { sent, received, ..value })
    }

    /// Sets the times of both directions.
    #[cfg(test)]
    pub(crate) fn set_times(&self, turn: u64, until: u64) {
        let maps = &self.nat.0.maps;
        let value = maps.read_nat(self.slot).unwrap();
        let notes = |of: DirectionValue| {
            DirectionValue::of_datagrams(of.packets, of.bytes, DatagramTimes { turn, until })
        };
        let sent = notes(value.sent);
        let received = notes(value.received);
        maps.write_nat(self.slot, NatValue { sent, received, ..value }).unwrap();
    }
}
