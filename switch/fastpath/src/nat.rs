//! Kernel NAT for TCP connections between containers and external hosts. The eBPF programs replace the container's address and
//! port with the host's in outbound packets, and do the reverse in inbound packets. Either side may have opened the connection.
//!
//! UDP flows can be offloaded too, while a host socket continues to own the port. See [`datagrams`].
//!
//! Workers decide which connections to offload, and add and remove them. The slot of a removed connection is reused only after
//! all programs that may have looked it up have finished (`Nat::recycle`). Workers do not wait for this. However, the kernel
//! immediately reuses the memory of removed hash map entries, so the programs compare each packet's addresses and ports with
//! those in the slot.
//!
//! Like ports, NAT entries survive a restart of the daemon. The next daemon claims the entries of each port with
//! [`Nat::take_over`].

use std::collections::{BTreeMap, HashSet};
use std::io;
use std::mem::offset_of;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use vswitch_proto::id::{MacAddr, PortId};
use vswitch_proto::wire::ethernet::{ETHERTYPE_IPV4, ETHERTYPE_IPV6};
use vswitch_sys::lock;
use zerocopy::{IntoBytes, transmute};

use crate::layout::{
    DirectionValue, FlowKey, NOT_OFFLOADED, NatValue, SEEN, TRANSLATIONS_MAX, UDP_SCOPE, UdpDirection,
    inbound_scope,
};
use crate::maps::Maps;
use datagrams::Datagrams;
use policy::HostPolicy;

pub mod datagrams;
pub mod policy;

/// Describes a TCP connection or UDP flow for kernel NAT.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Connection {
    pub port: PortId,
    pub container: SocketAddr,
    pub remote: SocketAddr,
    /// The host address and port that replace the container's address and port.
    pub host: SocketAddr,
    pub container_mac: MacAddr,
    pub gateway_mac: MacAddr,
    /// Index of the host interface that leads to the remote peer.
    pub uplink: u32,
    /// Maximum size of an IP packet to the remote peer, in bytes.
    pub mtu: u32,
    /// Whether the remote peer is a client of a published port.
    pub is_published: bool,
    /// Whether this is a UDP flow instead of a TCP connection.
    pub is_udp: bool,
}

/// Flags in [`NatValue::flags`].
const PUBLISHED: u32 = 1;
const UDP: u32 = 2;

/// Byte range of the settings in a [`NatValue`], which only workers write.
const SETTINGS: Range<usize> = offset_of!(NatValue, host_end)..offset_of!(NatValue, sent);
/// Size of the units in which parts of a NAT entry are written.
const WORD_BYTES: usize = size_of::<u64>();

/// Flags in [`DirectionValue::ended`].
const FIN: u32 = 1;
const RST: u32 = 4;

/// Value of `scope` in the flow keys of a [`Disabled`] connection. It matches no packet.
const NO_SCOPE: u32 = inbound_scope(0);

/// Counters and TCP state of the packets that one side of a connection has sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Sent {
    /// Number of packets. A GSO packet counts as one.
    pub packets: u64,
    /// Number of payload bytes.
    pub bytes: u64,
    /// The last acknowledgment number that this side sent.
    pub acknowledged: u32,
    /// The sequence number that follows this side's FIN, if it has sent one. The peer acknowledges the FIN with this number.
    pub finished_at: Option<u32>,
    /// Sequence number of the last reset.
    pub reset_at: Option<u32>,
    /// For a UDP flow, whether a packet has taken the slow path to keep the conntrack entry alive, and the worker has not yet
    /// scheduled the next such packet.
    pub has_sent_keepalive: bool,
}

impl From<DirectionValue> for Sent {
    fn from(value: DirectionValue) -> Sent {
        Sent {
            packets: value.packets,
            bytes: value.bytes,
            acknowledged: u32::from_be_bytes(value.acknowledged),
            finished_at: (value.ended & FIN != 0).then_some(value.finished_at),
            reset_at: (value.ended & RST != 0).then(|| u32::from_be_bytes(value.reset_at)),
            has_sent_keepalive: false,
        }
    }
}

impl Sent {
    fn of_datagrams(value: DirectionValue) -> Sent {
        let value: UdpDirection = transmute!(value);
        let has_sent_keepalive = value.keepalive_at == u64::MAX;
        Sent { packets: value.packets, bytes: value.bytes, has_sent_keepalive, ..Sent::default() }
    }
}

/// Handle to the table of NAT connections. Clones share the same table, and any thread may use them.
#[derive(Debug, Clone)]
pub struct Nat(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    maps: Arc<Maps>,
    slots: Mutex<Slots>,
    /// One flag per NAT table slot, set if the slot's connection was removed but eBPF programs may still be reading it. The flags
    /// are atomics, because an idle-priority thread sets them and must not hold a lock.
    removed: Box<[AtomicBool]>,
    datagrams: Mutex<Datagrams>,
    /// Number of times that all UDP offloads were canceled. It changes only while `datagrams` is locked.
    epoch: AtomicU64,
    /// For each switch port that may use kernel NAT, the interface index of the host end of its veth pair.
    host_ends: Mutex<BTreeMap<PortId, u32>>,
    /// Ports that keep their existing NAT connections while they use the slow path.
    kept: Mutex<HashSet<PortId>>,
    /// Kernel NAT status of each host interface that a connection uses or needs, by interface index.
    uplinks: Mutex<BTreeMap<u32, Uplink>>,
    /// Whether the NAT programs are attached to the veth pair between the fabric and the host.
    is_open: AtomicBool,
    policy: Mutex<Arc<HostPolicy>>,
}

#[derive(Debug, Default)]
struct Slots {
    free: Vec<u32>,
    /// Connections left by the previous daemon, by switch port.
    left: BTreeMap<PortId, Vec<(u32, Connection)>>,
}

/// Whether kernel NAT can use a host interface. The interface needs an eBPF program that translates inbound packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Uplink {
    /// A connection needs the interface, but its suitability has not been checked yet.
    Asked,
    /// The interface is suitable, and the program will be attached soon.
    Awaited,
    Ready,
    /// Kernel NAT cannot use the interface. The possible reasons are that it is not an Ethernet interface (a VPN, for example),
    /// that the eBPF program would not see its original frames, or that attaching the program failed.
    Unsuitable,
}

/// An interface of this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HostInterface {
    pub index: u32,
    /// Whether the interface is suitable for kernel NAT.
    pub is_suitable: bool,
    /// Whether a default route uses the interface. If so, the NAT program is attached before any connection needs it.
    pub is_usual: bool,
}

/// Handle to a connection's NAT entry. Dropping the handle leaves the entry in the kernel. Use [`Translation::remove`] to remove
/// it.
#[derive(Debug)]
pub struct Translation {
    nat: Nat,
    slot: u32,
    connection: Connection,
    is_stopped: bool,
}

/// A NAT connection whose packets are not translated anymore. Its flow keys stay in the eBPF map until this value is dropped.
/// Removing them takes two system calls.
#[derive(Debug)]
pub struct Disabled(Translation);

impl Connection {
    fn ends(&self) -> [FlowKey; 2] {
        let incoming = inbound_scope(self.ethertype());
        let mark = if self.is_udp { UDP_SCOPE } else { 0 };
        [
            FlowKey::new(self.port.0 ^ mark, self.container, self.remote),
            FlowKey::new(incoming ^ mark, self.remote, self.host),
        ]
    }

    fn ethertype(&self) -> u16 {
        if self.remote.is_ipv4() { ETHERTYPE_IPV4 } else { ETHERTYPE_IPV6 }
    }

    fn value(&self, host_end: u32) -> NatValue {
        let [outbound, inbound] = self.ends();
        let notes = if self.is_udp { datagrams::first_value() } else { DirectionValue::default() };
        NatValue {
            outbound,
            inbound,
            container_mac: self.container_mac.0,
            gateway_mac: self.gateway_mac.0,
            ethertype: self.ethertype().to_be_bytes(),
            padding: 0,
            host_end,
            uplink: self.uplink,
            mtu: self.mtu,
            flags: u32::from(self.is_published) * PUBLISHED + u32::from(self.is_udp) * UDP,
            sent: notes,
            received: notes,
        }
    }

    fn of(value: &NatValue) -> Connection {
        let is_ipv6 = value.ethertype == ETHERTYPE_IPV6.to_be_bytes();
        let is_udp = value.flags & UDP != 0;
        let [container, remote] = value.outbound.addresses(is_ipv6);
        let [_, host] = value.inbound.addresses(is_ipv6);
        Connection {
            port: PortId(value.outbound.scope ^ if is_udp { UDP_SCOPE } else { 0 }),
            container,
            remote,
            host,
            container_mac: MacAddr(value.container_mac),
            gateway_mac: MacAddr(value.gateway_mac),
            uplink: value.uplink,
            mtu: value.mtu,
            is_published: value.flags & PUBLISHED != 0,
            is_udp,
        }
    }
}

impl Nat {
    /// Reads the NAT maps, and records the connections left by the previous daemon.
    pub(crate) fn load(maps: Arc<Maps>) -> io::Result<Nat> {
        let mut is_used = vec![false; TRANSLATIONS_MAX as usize];
        let mut slots = Slots::default();
        let mut uplinks = BTreeMap::new();
        let mut datagrams = Datagrams::default();

        for (ends, slot) in maps.read_flows()? {
            let Some(is_used) = is_used.get_mut(slot as usize) else { continue };
            let value = maps.read_nat(slot)?;
            if ![value.outbound, value.inbound].contains(&ends) {
                maps.remove_flow(ends)?;
            } else if !std::mem::replace(is_used, true) {
                let connection = Connection::of(&value);
                uplinks.insert(connection.uplink, Uplink::Asked);
                if connection.is_udp {
                    datagrams.insert(connection.port, slot, connection.ends().to_vec());
                }
                slots.left.entry(connection.port).or_default().push((slot, connection));
            }
        }

        let unused = is_used.iter().zip(0..).filter(|(is_used, _)| !**is_used);
        slots.free = unused.map(|(_, slot)| slot).collect();
        Ok(Nat(Arc::new(Shared {
            maps,
            slots: Mutex::new(slots),
            removed: (0..TRANSLATIONS_MAX).map(|_| AtomicBool::new(false)).collect(),
            datagrams: Mutex::new(datagrams),
            epoch: AtomicU64::new(0),
            host_ends: Mutex::default(),
            kept: Mutex::default(),
            uplinks: Mutex::new(uplinks),
            is_open: AtomicBool::new(false),
            policy: Mutex::default(),
        })))
    }

    /// Returns whether kernel NAT is available for new connections.
    pub fn is_open(&self) -> bool {
        self.0.is_open.load(Ordering::Acquire)
    }

    pub(crate) fn set_open(&self, is_open: bool) {
        self.0.is_open.store(is_open, Ordering::Release);
    }

    /// Returns whether a port may use kernel NAT for new connections.
    pub fn admits(&self, port: PortId) -> bool {
        lock(&self.0.host_ends).contains_key(&port)
    }

    /// Returns whether a port's existing NAT connections should be kept. They are also kept while the port's link is down, so
    /// that they can resume.
    pub fn keeps(&self, port: PortId) -> bool {
        lock(&self.0.kept).contains(&port) || self.admits(port)
    }

    /// Sets whether a port keeps its NAT connections while it uses the slow path. This is meant for ports whose link is down and
    /// ports with [`ONLY_ANSWERS`]. Set it before the port moves to the slow path, and clear it after the port is back on the
    /// fast path.
    ///
    /// [`ONLY_ANSWERS`]: crate::ONLY_ANSWERS
    pub fn set_kept(&self, port: PortId, is_kept: bool) {
        let mut kept = lock(&self.0.kept);
        if is_kept {
            kept.insert(port);
        } else {
            kept.remove(&port);
        }
    }

    /// Returns whether kernel NAT can use a host interface. An unknown interface is queued for a suitability check.
    pub fn uplink(&self, interface: u32) -> Uplink {
        *lock(&self.0.uplinks).entry(interface).or_insert(Uplink::Asked)
    }

    /// Returns whether any interface is waiting to be checked or to have its program attached.
    pub fn lacks_uplink(&self) -> bool {
        lock(&self.0.uplinks).values().any(|uplink| matches!(uplink, Uplink::Asked | Uplink::Awaited))
    }

    /// Records which host interfaces are suitable for kernel NAT. A suitable interface is marked to receive the NAT program if a
    /// connection needs it or a default route uses it. `found` must list all interfaces of the host.
    pub fn choose_uplinks(&self, found: &[HostInterface]) {
        let mut uplinks = lock(&self.0.uplinks);
        let is_there = |index: u32| found.iter().any(|interface| interface.index == index);
        // This may also remove an interface that is newer than `found`. The next connection through that interface adds it again.
        uplinks.retain(|index, _| is_there(*index));
        for HostInterface { index, is_suitable, is_usual } in found.iter().copied() {
            let uplink = match uplinks.get(&index).copied() {
                Some(_) if !is_suitable => Some(Uplink::Unsuitable),
                Some(Uplink::Ready) => Some(Uplink::Ready),
                Some(_) => Some(Uplink::Awaited),
                None => (is_suitable && is_usual).then_some(Uplink::Awaited),
            };
            uplinks.extend(uplink.map(|uplink| (index, uplink)));
        }
    }

    /// Returns the host interfaces that have the NAT program attached or are waiting for it.
    pub fn uplinks(&self) -> Vec<u32> {
        let uplinks = lock(&self.0.uplinks);
        let fit = uplinks.iter().filter(|(_, uplink)| matches!(uplink, Uplink::Awaited | Uplink::Ready));
        fit.map(|(interface, _)| *interface).collect()
    }

    pub(crate) fn set_uplink(&self, interface: u32, uplink: Uplink) {
        lock(&self.0.uplinks).insert(interface, uplink);
    }

    /// Records that attaching the NAT program to an interface failed. If the program was attached there before, one retry is
    /// allowed.
    pub(crate) fn miss_uplink(&self, interface: u32) {
        let had_program = self.uplink(interface) == Uplink::Ready;
        self.set_uplink(interface, if had_program { Uplink::Awaited } else { Uplink::Unsuitable });
    }

    pub(crate) fn forget_uplink(&self, interface: u32) {
        lock(&self.0.uplinks).remove(&interface);
    }

    pub(crate) fn set_host_ends(&self, host_ends: BTreeMap<PortId, u32>) {
        *lock(&self.0.host_ends) = host_ends;
    }

    /// Adds a TCP connection to kernel NAT.
    ///
    /// # Errors
    /// Fails if the table is full, the port may not use kernel NAT, or another connection has the same addresses and ports.
    pub fn add(&self, connection: Connection) -> io::Result<Translation> {
        let maps = &self.0.maps;
        self.fill_slot(connection, |slot| {
            let [sent, received] = connection.ends();
            maps.add_flow(sent, slot)?;
            maps.add_flow(received, slot).inspect_err(|_| {
                // Ignore a second error, so that the first one is returned.
                let _ = maps.remove_flow(sent);
            })
        })
    }

    /// Writes a NAT entry to a free slot, then calls `open` to make the entry visible to the programs. If `open` fails, it must
    /// undo its own changes.
    fn fill_slot(
        &self,
        connection: Connection,
        open: impl FnOnce(u32) -> io::Result<()>,
    ) -> io::Result<Translation> {
        let host_end = lock(&self.0.host_ends).get(&connection.port).copied();
        let host_end = host_end.ok_or(io::ErrorKind::NotFound)?;
        let slot = lock(&self.0.slots).free.pop().ok_or(io::ErrorKind::StorageFull)?;
        if let Err(error) = self.0.maps.write_nat(slot, connection.value(host_end)).and_then(|()| open(slot))
        {
            self.note_removed(slot);
            return Err(error);
        }
        Ok(self.translation(slot, connection))
    }

    /// Takes over the kernel NAT entries of the TCP connections that the previous daemon left for a switch port, and returns a
    /// handle to each.
    pub fn take_over(&self, port: PortId) -> Vec<Translation> {
        self.take_left(port, false)
    }

    /// Claims either the TCP connections or the UDP flows that the previous daemon left for a port.
    fn take_left(&self, port: PortId, are_udp: bool) -> Vec<Translation> {
        let mut slots = lock(&self.0.slots);
        let Some(left) = slots.left.get_mut(&port) else { return Vec::new() };
        let taken = left.extract_if(.., |(_, connection)| connection.is_udp == are_udp).collect::<Vec<_>>();
        if left.is_empty() {
            slots.left.remove(&port);
        }
        taken.into_iter().map(|(slot, connection)| self.translation(slot, connection)).collect()
    }

    fn translation(&self, slot: u32, connection: Connection) -> Translation {
        Translation { nat: self.clone(), slot, connection, is_stopped: false }
    }

    /// Removes the TCP connections and UDP flows left by the previous daemon, except those of ports for which `is_known` returns
    /// true.
    pub(crate) fn remove_left(&self, is_known: impl Fn(PortId) -> bool) -> io::Result<()> {
        let ports: Vec<PortId> = lock(&self.0.slots).left.keys().copied().collect();
        let gone = ports.into_iter().filter(|port| !is_known(*port));
        let left = gone.flat_map(|port| [false, true].map(|are_udp| self.take_left(port, are_udp)));
        left.flatten().try_for_each(Translation::remove)
    }

    fn note_removed(&self, slot: u32) {
        self.0.removed[slot as usize].store(true, Ordering::Release);
    }

    /// Frees the slots of removed connections, after waiting for any programs that may still be reading them.
    pub(crate) fn recycle(&self) -> io::Result<()> {
        let take = |flag: &AtomicBool| flag.load(Ordering::Relaxed) && flag.swap(false, Ordering::Acquire);
        let removed: Vec<u32> =
            (0..TRANSLATIONS_MAX).filter(|slot| take(&self.0.removed[*slot as usize])).collect();
        if removed.is_empty() {
            return Ok(());
        }
        self.0.maps.wait_for_programs()?;
        lock(&self.0.slots).free.extend(removed);
        Ok(())
    }
}

impl Translation {
    pub fn connection(&self) -> &Connection {
        &self.connection
    }

    #[cfg(test)]
    pub(crate) fn slot(&self) -> u32 {
        self.slot
    }

    /// Returns the counters and TCP state for each direction: first the container's packets, then the remote peer's.
    pub fn sent(&self) -> io::Result<[Sent; 2]> {
        let value = self.nat.0.maps.read_nat(self.slot)?;
        let read = if self.connection.is_udp { Sent::of_datagrams } else { Sent::from };
        Ok([value.sent, value.received].map(read))
    }

    /// Updates the connection's outgoing interface and path MTU.
    pub fn set_route(&mut self, uplink: u32, mtu: u32) -> io::Result<()> {
        if (self.connection.uplink, self.connection.mtu) == (uplink, mtu) {
            return Ok(());
        }
        (self.connection.uplink, self.connection.mtu) = (uplink, mtu);
        let maps = &self.nat.0.maps;
        let value = maps.read_nat(self.slot)?;
        maps.write_nat_part(self.slot, NatValue { uplink, mtu, ..value }, SETTINGS)
    }

    /// Returns whether the eBPF programs are translating the connection's packets. A connection left by the previous daemon may
    /// or may not be offloaded.
    pub fn is_offloaded(&self) -> io::Result<bool> {
        Ok(self.nat.0.maps.read_nat(self.slot)?.flags & NOT_OFFLOADED == 0)
    }

    /// Sets whether the programs translate the packets of a TCP connection. If they do not, the container's packets go to its
    /// worker, and the remote peer's packets go to the host's network stack.
    pub fn set_offloaded(&self, is_offloaded: bool) -> io::Result<()> {
        let maps = &self.nat.0.maps;
        let value = maps.read_nat(self.slot)?;
        let flags = if is_offloaded { value.flags & !NOT_OFFLOADED } else { value.flags | NOT_OFFLOADED };
        maps.write_nat_part(self.slot, NatValue { flags, ..value }, SETTINGS)
    }

    /// Updates the counters and TCP state of the remote peer's packets from `before` to `after`. Call this after handling a
    /// packet that the eBPF programs did not translate.
    ///
    /// Only the words that differ are written. The programs may have recorded a FIN or the last ACK since `before` was read, and
    /// no later packet would record it again.
    pub fn update_received(&self, before: Sent, after: Sent) -> io::Result<()> {
        let [before, received] = [before, after].map(|sent| DirectionValue {
            packets: sent.packets,
            bytes: sent.bytes,
            acknowledged: sent.acknowledged.to_be_bytes(),
            ended: sent.finished_at.map_or(0, |_| FIN) | sent.reset_at.map_or(0, |_| RST),
            reset_at: sent.reset_at.unwrap_or(0).to_be_bytes(),
            finished_at: sent.finished_at.unwrap_or(0),
        });

        let words = before.as_bytes().chunks(WORD_BYTES).zip(received.as_bytes().chunks(WORD_BYTES));
        let maps = &self.nat.0.maps;
        for (at, (old, new)) in (offset_of!(NatValue, received)..).step_by(WORD_BYTES).zip(words) {
            if old != new {
                let value = NatValue { received, ..maps.read_nat(self.slot)? };
                maps.write_nat_part(self.slot, value, at..at + WORD_BYTES)?;
            }
        }

        Ok(())
    }

    /// Returns whether the program on the external interface saw a packet from the remote peer while the connection was not
    /// offloaded. This proves that the host's NAT does not rewrite the connection's addresses.
    pub fn was_seen_on_uplink(&self) -> bool {
        self.nat.0.maps.read_nat(self.slot).is_ok_and(|value| value.received.ended & SEEN != 0)
    }

    /// Resets the counters and TCP state when a new connection reuses the same addresses and ports. Concurrent counter updates by
    /// the eBPF programs may be lost.
    pub fn restart(&self) -> io::Result<()> {
        let maps = &self.nat.0.maps;
        let (sent, received) = Default::default();
        maps.write_nat(self.slot, NatValue { sent, received, ..maps.read_nat(self.slot)? })
    }

    /// Stops translating the connection. Packets that arrive after this returns go to the host's own sockets or to a worker.
    ///
    /// # Errors
    /// Fails if the kernel rejects the map update.
    pub fn stop(&mut self) -> io::Result<()> {
        // If translation was already stopped, the flow keys may belong to another connection and must not be removed.
        if std::mem::replace(&mut self.is_stopped, true) {
            return Ok(());
        }
        if self.connection.is_udp {
            return self.nat.close_datagrams(self.connection.port, self.slot);
        }
        let maps = &self.nat.0.maps;
        self.connection.ends().map(|ends| maps.remove_flow(ends)).into_iter().collect()
    }

    /// Stops translating the connection like [`Translation::stop`], and releases its slot.
    ///
    /// # Errors
    /// Fails in the same cases as [`Translation::stop`].
    pub fn remove(mut self) -> io::Result<()> {
        self.free()
    }

    fn free(&mut self) -> io::Result<()> {
        let stopped = self.stop();
        self.nat.note_removed(self.slot);
        stopped
    }

    /// Stops translating the connection without a system call, by overwriting its entry with flow keys that match no packet.
    /// Dropping the returned value removes the entry.
    ///
    /// # Errors
    /// Fails if the map cannot be accessed. The entry is then removed immediately.
    pub fn disable(self) -> io::Result<Disabled> {
        let disabled = Disabled(self);
        let Translation { nat, slot, .. } = &disabled.0;
        let mut value = nat.0.maps.read_nat(*slot)?;
        // Programs that have already looked up the entry still need its addresses and ports.
        (value.outbound.scope, value.inbound.scope) = (NO_SCOPE, NO_SCOPE);
        nat.0.maps.write_nat(*slot, value)?;
        Ok(disabled)
    }
}

impl Disabled {
    pub fn connection(&self) -> &Connection {
        &self.0.connection
    }
}

impl Drop for Disabled {
    fn drop(&mut self) {
        // An error cannot be handled here.
        let _ = self.0.free();
    }
}

#[cfg(test)]
mod tests {
    use zerocopy::FromBytes;

    use super::*;

    /// If this test fails, another version would misread the NAT entries after an upgrade. See the module documentation of
    /// `layout.rs`.
    #[test]
    fn connections_are_written_as_other_versions_read_them() {
        let connection = Connection {
            port: PortId(7),
            container: ([10, 0, 0, 2], 4000).into(),
            remote: ([192, 0, 2, 1], 80).into(),
            host: ([198, 51, 100, 7], 5000).into(),
            container_mac: MacAddr([2, 0, 0, 0, 0, 1]),
            gateway_mac: MacAddr([2, 0, 0, 0, 0, 9]),
            uplink: 77,
            mtu: 1400,
            is_published: true,
            is_udp: false,
        };
        let bytes = [
            &7u32.to_ne_bytes()[..],
            &[0x0f, 0xa0, 0, 80, 10, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0],
            &[192, 0, 2, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0],
            &0xffff_0800u32.to_ne_bytes(),
            &[0, 80, 0x13, 0x88, 192, 0, 2, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0],
            &[198, 51, 100, 7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0],
            &[2, 0, 0, 0, 0, 1, 2, 0, 0, 0, 0, 9, 8, 0, 0, 0],
            &[5u32, 77, 1400, 1].map(u32::to_ne_bytes).concat(),
            &[0; 64],
        ]
        .concat();
        assert_eq!(bytes, connection.value(5).as_bytes());
        assert_eq!(Connection::of(&NatValue::read_from_bytes(&bytes).unwrap()), connection);

        let datagrams = Connection { is_udp: true, ..connection };
        let value = datagrams.value(5);
        let scopes = [value.outbound, value.inbound].map(|ends| ends.scope);
        assert_eq!((value.flags, scopes), (3, [0x8000_0007, 0x7fff_0800]));
        assert_eq!(Connection::of(&value), datagrams);
    }
}
