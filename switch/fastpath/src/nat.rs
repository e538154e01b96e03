//! TCP connections between containers and the outside that the kernel translates: the container's address and port are replaced by
//! those of this host, in the packets of both directions. Either end may have begun the connection.
//!
//! Datagrams between two ends can be translated, too, as a shortcut beside a socket that has the port of this host, see [`datagrams`].
//!
//! Workers decide about each connection, add it and end it. A slot of the translations is used again only after all programs
//! have ended that may have found it for an earlier connection (`Nat::recycle`); nothing waits for that. The kernel does use the
//! memory of removed entries of its hash tables again at once, so programs compare the ends of each packet with those in the slot.
//!
//! Translations outlive the process, as ports do. The next one asks for those of each port ([`Nat::take_over`]).

use std::collections::{BTreeMap, HashMap, HashSet};
use std::io;
use std::mem::offset_of;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use vswitch_proto::id::{MacAddr, PortId};
use vswitch_proto::wire::ethernet::{ETHERTYPE_IPV4, ETHERTYPE_IPV6};

use crate::layout::{
    DATAGRAMS, DatagramTimes, DirectionValue, NOT_OFFLOADED, NatValue, SEEN, TRANSLATIONS_MAX, TcpEnds,
    from_outside,
};
use crate::maps::Maps;
use datagrams::Datagrams;
use policy::HostPolicy;

pub mod datagrams;
pub mod policy;

/// A connection to be translated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Connection {
    pub port: PortId,
    pub container: SocketAddr,
    pub remote: SocketAddr,
    /// Address and port of this host that stand for the container's.
    pub host: SocketAddr,
    pub container_mac: MacAddr,
    pub gateway_mac: MacAddr,
    /// Index of this host's interface to the remote end.
    pub uplink: u32,
    /// Largest packet to the remote end, bytes.
    pub mtu: u32,
    /// Whether the remote end is the client of a published port.
    pub is_published: bool,
    /// Whether it is for datagrams.
    pub is_udp: bool,
}

/// Parts of [`NatValue::kind`].
const PUBLISHED: u32 = 1;
const UDP: u32 = 2;

/// The fields of a [`NatValue`] that only workers write, and the notes about the remote end's packets.
const SETTINGS: Range<usize> = offset_of!(NatValue, host_end)..offset_of!(NatValue, sent);
const RECEIVED: Range<usize> = offset_of!(NatValue, received)..size_of::<NatValue>();

/// Flags in [`DirectionValue::ended`].
const FIN: u32 = 1;
const RST: u32 = 4;

/// Stands for the network in the ends of a [`Disabled`] connection.
const NO_NETWORK: u32 = from_outside(0);

/// Packets that one end of a connection has sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Sent {
    /// A packet that stands for several segments is one.
    pub packets: u64,
    /// Payload.
    pub bytes: u64,
    /// The sequence number that it expects next, as far as it has said so.
    pub acknowledged: u32,
    /// The number by which the other end acknowledges that there is no more data, once it was sent.
    pub finished_at: Option<u32>,
    /// Sequence number of the last reset.
    pub reset_at: Option<u32>,
    /// Whether a datagram has taken the slow way, and no other one has its turn yet.
    pub has_taken_turn: bool,
}

impl From<DirectionValue> for Sent {
    fn from(value: DirectionValue) -> Sent {
        Sent {
            packets: value.packets,
            bytes: value.bytes,
            acknowledged: u32::from_be_bytes(value.acknowledged),
            finished_at: (value.ended & FIN != 0).then_some(value.finished_at),
            reset_at: (value.ended & RST != 0).then(|| u32::from_be_bytes(value.reset_at)),
            has_taken_turn: false,
        }
    }
}

impl Sent {
    fn of_datagrams(value: DirectionValue) -> Sent {
        let has_taken_turn = value.times().turn == DatagramTimes::TAKEN;
        Sent { packets: value.packets, bytes: value.bytes, has_taken_turn, ..Sent::default() }
    }
}

/// The translated connections. All handles are of the same ones, and any thread may use them.
#[derive(Debug, Clone)]
pub struct Nat(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    maps: Arc<Maps>,
    slots: Mutex<Slots>,
    /// Whether each slot is unused, but programs may still read it. Without a lock, since a thread that runs only in idle time
    /// sets these.
    removed: Box<[AtomicBool]>,
    datagrams: Mutex<Datagrams>,
    /// Number of times that all datagrams were ended. Changes only while `datagrams` is locked.
    epoch: AtomicU64,
    /// Host ends of the ports whose frames may take the fast path.
    host_ends: Mutex<HashMap<PortId, u32>>,
    /// Slow ports whose present connections are kept.
    kept: Mutex<HashSet<PortId>>,
    /// Interfaces of this host by which connections leave, or shall leave.
    uplinks: Mutex<BTreeMap<u32, Uplink>>,
    /// Whether there is a way from the fabric to this host.
    is_open: AtomicBool,
    policy: Mutex<Arc<HostPolicy>>,
}

#[derive(Debug, Default)]
struct Slots {
    free: Vec<u32>,
    /// Connections of an earlier process, by their ports.
    left: BTreeMap<PortId, Vec<(u32, Connection)>>,
}

/// Whether answers to translated connections can come by an interface of this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Uplink {
    /// A connection shall leave by it, and it is not known yet whether it can.
    Asked,
    /// Its program is attached soon.
    Awaited,
    Ready,
    /// No connection can leave by it: it has no Ethernet frames, as that of a VPN, or the program would not see them as they came, or
    /// cannot be attached.
    Unfit,
}

/// An interface of this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HostInterface {
    pub index: u32,
    /// Whether connections can leave by it.
    pub is_fit: bool,
    /// Whether most of them will.
    pub is_usual: bool,
}

/// A connection that the kernel translates until [`Translation::remove`], also after this was dropped.
#[derive(Debug)]
pub struct Translation {
    nat: Nat,
    slot: u32,
    connection: Connection,
    is_stopped: bool,
}

/// A connection that is no longer translated. No other one can have its ends until this is dropped, which takes two system calls.
#[derive(Debug)]
pub struct Disabled(Translation);

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Connection {
    fn ends(&self) -> [TcpEnds; 2] {
        let incoming = from_outside(self.ethertype());
        let mark = if self.is_udp { DATAGRAMS } else { 0 };
        [
            TcpEnds::new(self.port.0 ^ mark, self.container, self.remote),
            TcpEnds::new(incoming ^ mark, self.remote, self.host),
        ]
    }

    fn ethertype(&self) -> u16 {
        if self.remote.is_ipv4() { ETHERTYPE_IPV4 } else { ETHERTYPE_IPV6 }
    }

    fn value(&self, host_end: u32) -> NatValue {
        let [sent_ends, received_ends] = self.ends();
        let mut ethernet = [0; 16];
        ethernet[..6].copy_from_slice(&self.container_mac.0);
        ethernet[6..12].copy_from_slice(&self.gateway_mac.0);
        ethernet[12..14].copy_from_slice(&self.ethertype().to_be_bytes());
        let notes = if self.is_udp { datagrams::first_value() } else { DirectionValue::default() };
        NatValue {
            sent_ends,
            received_ends,
            ethernet,
            host_end,
            uplink: self.uplink,
            mtu: self.mtu,
            kind: u32::from(self.is_published) * PUBLISHED + u32::from(self.is_udp) * UDP,
            sent: notes,
            received: notes,
        }
    }

    fn of(value: &NatValue) -> Connection {
        let [container, remote] = value.sent_ends.addresses(value.is_ipv6());
        let [_, host] = value.received_ends.addresses(value.is_ipv6());
        let mac = |at: usize| MacAddr(std::array::from_fn(|index| value.ethernet[at + index]));
        let is_published = value.kind & PUBLISHED != 0;
        let is_udp = value.kind & UDP != 0;
        let port = PortId(value.sent_ends.network ^ if is_udp { DATAGRAMS } else { 0 });
        let container_mac = mac(0);
        let gateway_mac = mac(6);
        let uplink = value.uplink;
        let mtu = value.mtu;
        Connection {
            port,
            container,
            remote,
            host,
            container_mac,
            gateway_mac,
            uplink,
            mtu,
            is_published,
            is_udp,
        }
    }
}

impl Nat {
    /// Finds the connections that an earlier process has left.
    pub(crate) fn load(maps: Arc<Maps>) -> io::Result<Nat> {
        let mut is_used = vec![false; TRANSLATIONS_MAX as usize];
        let mut slots = Slots::default();
        let mut uplinks = BTreeMap::new();
        let mut datagrams = Datagrams::default();
        for (ends, slot) in maps.read_flows()? {
            let Some(is_used) = is_used.get_mut(slot as usize) else { continue };
            let value = maps.read_nat(slot)?;
            if ![value.sent_ends, value.received_ends].iter().any(|own| ends == own.to_bytes()) {
                maps.remove_flow(&ends)?;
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

    /// Whether connections may begin.
    pub fn is_open(&self) -> bool {
        self.0.is_open.load(Ordering::Acquire)
    }

    pub(crate) fn set_open(&self, is_open: bool) {
        self.0.is_open.store(is_open, Ordering::Release);
    }

    /// Whether the kernel may translate connections of a port.
    pub fn admits(&self, port: PortId) -> bool {
        lock(&self.0.host_ends).contains_key(&port)
    }

    /// Whether the present connections of a port may go on, if only after its link was down.
    pub fn keeps(&self, port: PortId) -> bool {
        lock(&self.0.kept).contains(&port) || self.admits(port)
    }

    /// Sets whether the connections of a port are kept although it is slow: its link is down, or it has [`ONLY_ANSWERS`]. To be called
    /// before the port becomes slow, and after it is fast again.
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

    /// Whether answers can come by this interface. One that is not known yet is looked at soon.
    pub fn uplink(&self, interface: u32) -> Uplink {
        *lock(&self.0.uplinks).entry(interface).or_insert(Uplink::Asked)
    }

    /// Whether an interface is to be prepared.
    pub fn lacks_uplink(&self) -> bool {
        lock(&self.0.uplinks).values().any(|uplink| matches!(uplink, Uplink::Asked | Uplink::Awaited))
    }

    /// Notes which interfaces connections can leave by, and has those prepared that most will leave by. `found` are all of this host.
    pub fn choose_uplinks(&self, found: &[HostInterface]) {
        let mut uplinks = lock(&self.0.uplinks);
        let is_there = |index: u32| found.iter().any(|interface| interface.index == index);
        // One that has come since they were listed is asked for again.
        uplinks.retain(|index, _| is_there(*index));
        for HostInterface { index, is_fit, is_usual } in found.iter().copied() {
            let uplink = match uplinks.get(&index).copied() {
                Some(_) if !is_fit => Some(Uplink::Unfit),
                Some(Uplink::Ready) => Some(Uplink::Ready),
                Some(_) => Some(Uplink::Awaited),
                None => Some(Uplink::Awaited).filter(|_| is_fit && is_usual),
            };
            uplinks.extend(uplink.map(|uplink| (index, uplink)));
        }
    }

    /// Interfaces of this host by which connections can leave, with their program or soon.
    pub fn uplinks(&self) -> Vec<u32> {
        let uplinks = lock(&self.0.uplinks);
        let fit = uplinks.iter().filter(|(_, uplink)| matches!(uplink, Uplink::Awaited | Uplink::Ready));
        fit.map(|(interface, _)| *interface).collect()
    }

    pub(crate) fn set_uplink(&self, interface: u32, uplink: Uplink) {
        lock(&self.0.uplinks).insert(interface, uplink);
    }

    /// Notes that the program cannot be attached to an interface. If it was there before, that is tried once more.
    pub(crate) fn miss_uplink(&self, interface: u32) {
        let had_program = self.uplink(interface) == Uplink::Ready;
        self.set_uplink(interface, if had_program { Uplink::Awaited } else { Uplink::Unfit });
    }

    pub(crate) fn forget_uplink(&self, interface: u32) {
        lock(&self.0.uplinks).remove(&interface);
    }

    pub(crate) fn set_host_ends(&self, host_ends: HashMap<PortId, u32>) {
        *lock(&self.0.host_ends) = host_ends;
    }

    /// Has the kernel translate a connection.
    ///
    /// # Errors
    /// When there are too many, the port may have none, or another connection has its ends.
    pub fn add(&self, connection: Connection) -> io::Result<Translation> {
        let maps = &self.0.maps;
        self.fill_slot(connection, |slot| {
            let [sent, received] = connection.ends();
            maps.add_flow(sent, slot)?;
            maps.add_flow(received, slot).inspect_err(|_| {
                // The first error is reported.
                let _ = maps.remove_flow(&sent.to_bytes());
            })
        })
    }

    /// Writes a translation, and lets programs find it by `open`, which undoes what it has done if it fails.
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

    /// Takes over the connections of a port that an earlier process has left.
    pub fn take_over(&self, port: PortId) -> Vec<Translation> {
        self.take_left(port, false)
    }

    /// Takes over what an earlier process has left: connections or datagrams.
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

    /// Removes the connections and datagrams that an earlier process has left of ports other than these.
    pub(crate) fn remove_left(&self, is_known: impl Fn(PortId) -> bool) -> io::Result<()> {
        let ports: Vec<PortId> = lock(&self.0.slots).left.keys().copied().collect();
        let gone = ports.into_iter().filter(|port| !is_known(*port));
        let left = gone.flat_map(|port| [false, true].map(|are_udp| self.take_left(port, are_udp)));
        left.flatten().try_for_each(Translation::remove)
    }

    fn note_removed(&self, slot: u32) {
        self.0.removed[slot as usize].store(true, Ordering::Release);
    }

    /// Frees the slots of removed connections. Waits for the programs that may still read them.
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

    /// Reads what container and remote end have sent.
    pub fn sent(&self) -> io::Result<[Sent; 2]> {
        let value = self.nat.0.maps.read_nat(self.slot)?;
        let read = if self.connection.is_udp { Sent::of_datagrams } else { Sent::from };
        Ok([value.sent, value.received].map(read))
    }

    /// Changes the interface to the remote end, and the length of the largest packet.
    pub fn set_way(&mut self, uplink: u32, mtu: u32) -> io::Result<()> {
        if (self.connection.uplink, self.connection.mtu) == (uplink, mtu) {
            return Ok(());
        }
        (self.connection.uplink, self.connection.mtu) = (uplink, mtu);
        let maps = &self.nat.0.maps;
        let value = maps.read_nat(self.slot)?;
        maps.write_nat_part(self.slot, NatValue { uplink, mtu, ..value }, SETTINGS)
    }

    /// Whether the programs translate the packets. An earlier process may have left the connection either way.
    pub fn is_offloaded(&self) -> io::Result<bool> {
        Ok(self.nat.0.maps.read_nat(self.slot)?.kind & NOT_OFFLOADED == 0)
    }

    /// Chooses whether the programs translate the packets of a TCP connection. If not, the container's packets go to its worker, and those
    /// of the remote end to the host's network stack.
    pub fn set_offloaded(&self, is_offloaded: bool) -> io::Result<()> {
        let maps = &self.nat.0.maps;
        let value = maps.read_nat(self.slot)?;
        let kind = if is_offloaded { value.kind & !NOT_OFFLOADED } else { value.kind | NOT_OFFLOADED };
        maps.write_nat_part(self.slot, NatValue { kind, ..value }, SETTINGS)
    }

    /// Replaces the notes about the remote end's packets, after one that the programs have not translated.
    pub fn set_received(&self, sent: Sent) -> io::Result<()> {
        let received = DirectionValue {
            packets: sent.packets,
            bytes: sent.bytes,
            acknowledged: sent.acknowledged.to_be_bytes(),
            ended: sent.finished_at.map_or(0, |_| FIN) | sent.reset_at.map_or(0, |_| RST),
            reset_at: sent.reset_at.unwrap_or(0).to_be_bytes(),
            finished_at: sent.finished_at.unwrap_or(0),
        };
        let maps = &self.nat.0.maps;
        maps.write_nat_part(self.slot, NatValue { received, ..maps.read_nat(self.slot)? }, RECEIVED)
    }

    /// Whether the program on the uplink has seen a packet of the remote end while the connection was not offloaded. This proves that the
    /// host's NAT does not change its addresses.
    pub fn was_seen_on_uplink(&self) -> bool {
        self.nat.0.maps.read_nat(self.slot).is_ok_and(|value| value.received.ended & SEEN != 0)
    }

    /// Forgets what was sent: another connection begins between the same ends. What programs count meanwhile may be lost.
    pub fn restart(&self) -> io::Result<()> {
        let maps = &self.nat.0.maps;
        let (sent, received) = Default::default();
        maps.write_nat(self.slot, NatValue { sent, received, ..maps.read_nat(self.slot)? })
    }

    /// Ends the translation. Packets that come after this has returned are for the host's own sockets, or a worker.
    ///
    /// # Errors
    /// Those of the kernel.
    pub fn stop(&mut self) -> io::Result<()> {
        // Its ends may be another connection's by now.
        if std::mem::replace(&mut self.is_stopped, true) {
            return Ok(());
        }
        if self.connection.is_udp {
            return self.nat.close_datagrams(self.connection.port, self.slot);
        }
        let maps = &self.nat.0.maps;
        self.connection.ends().map(|ends| maps.remove_flow(&ends.to_bytes())).into_iter().collect()
    }

    /// Ends the translation, as [`Translation::stop`] does, and has others take its place.
    ///
    /// # Errors
    /// Those of [`Translation::stop`].
    pub fn remove(mut self) -> io::Result<()> {
        self.free()
    }

    fn free(&mut self) -> io::Result<()> {
        let stopped = self.stop();
        self.nat.note_removed(self.slot);
        stopped
    }

    /// Ends the translation without a system call: the slot gets ends that no packet has. The rest of its removal is left to the
    /// thread that drops the result.
    ///
    /// # Errors
    /// Those of the kernel. Then it is removed at once.
    pub fn disable(self) -> io::Result<Disabled> {
        let disabled = Disabled(self);
        let Translation { nat, slot, .. } = &disabled.0;
        let mut value = nat.0.maps.read_nat(*slot)?;
        // Programs that have found it before still need its addresses and ports.
        (value.sent_ends.network, value.received_ends.network) = (NO_NETWORK, NO_NETWORK);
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
        // Nothing can be done about an error.
        let _ = self.0.free();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// If this fails, the next version would take over other connections than there are, see the top of `layout.rs`.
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
        assert_eq!(bytes, connection.value(5).to_bytes());
        assert_eq!(Connection::of(&NatValue::from_bytes(&bytes).unwrap()), connection);

        let datagrams = Connection { is_udp: true, ..connection };
        let value = datagrams.value(5);
        let networks = [value.sent_ends, value.received_ends].map(|ends| ends.network);
        assert_eq!((value.kind, networks), (3, [0x8000_0007, 0x7fff_0800]));
        assert_eq!(Connection::of(&value), datagrams);
    }
}
