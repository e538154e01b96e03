//! Sorted bursts: every frame gets the decision that it would get alone, and each port gets its frames in order.
//!
//! The ports are those of [`forward_path`](super::forward_path). The first byte selects the settings of the first network. Each
//! burst then begins with its port, its number of frames, and whether some frames are diverted. A frame has five bytes:
//!
//! 1. the destination;
//! 2. the protocol, the offloads and the source MAC address;
//! 3. the length;
//! 4. the offset of a byte to change, where 120 to 127 truncates the frame, and more changes nothing;
//! 5. the value of that byte, or the length.
//!
//! Whenever the sorter stops, the next byte may change the tables or the forwarding database.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use etherparse::PacketBuilder;
use vswitch_datapath::forward::burst::{FRAMES_MAX, Sorter, Unsorted};
use vswitch_datapath::forward::{
    Decision, EntryPoint, Fdb, FdbConfig, ForwardConfig, Forwarder, Ingress, Verdict,
};
use vswitch_datapath::frame::Frame;
use vswitch_datapath::tables::{Lan, Location, Port, Role, Tables};
use vswitch_proto::command::NetworkKind;
use vswitch_proto::id::{MacAddr, PortId};
use vswitch_proto::security::PortSecurity;
use vswitch_proto::wire::vnet_hdr::HEADER_BYTES;

use super::forward_path::{PORTS, addresses, mac, own, tables, vni};
use super::script::Script;

/// Forwards bursts through a sorter, and the same frames one by one, and compares the results.
///
/// # Panics
/// If they differ.
pub fn burst(data: &[u8]) {
    let mut script = Script(data);
    let Some(mode) = script.byte() else { return };

    let mut world = World::new(mode);
    while world.burst(&mut script).is_some() {}
}

/// A forwarder with a database of its own.
struct Switch {
    fdb: Arc<Fdb>,
    forwarder: Forwarder,
}

impl Switch {
    fn new() -> Switch {
        let fdb =
            Arc::new(Fdb::new(FdbConfig { capacity: 128, capacity_per_port: 64, ..FdbConfig::default() }));
        let forwarder = Forwarder::new(fdb.clone(), ForwardConfig { storm: None, gateway: None });
        Switch { fdb, forwarder }
    }
}

struct World {
    mode: u8,
    up: [bool; PORTS as usize],
    tables: Tables,
    sorting: Switch,
    reference: Switch,
    now: Instant,
}

impl World {
    fn new(mode: u8) -> World {
        let up = [true; PORTS as usize];
        let tables = tables_for(mode, up);
        World { mode, up, tables, sorting: Switch::new(), reference: Switch::new(), now: Instant::now() }
    }

    fn burst(&mut self, script: &mut Script<'_>) -> Option<()> {
        let port = script.byte()? % PORTS;
        let count = 1 + usize::from(script.byte()?) % FRAMES_MAX;
        let diverts = script.byte()? % 4 == 0;
        let frames: Vec<Vec<u8>> = (0..count).map_while(|_| frame(port, script)).collect();
        let frames: Vec<&[u8]> = frames.iter().map(Vec::as_slice).collect();

        let mut sorter = Sorter::default();
        let mut rest = &frames[..];
        while !rest.is_empty() {
            rest = &rest[self.sort(&mut sorter, port, rest, diverts)..];
            self.change(script.byte().unwrap_or(u8::MAX));
        }
        Some(())
    }

    /// Sorts and checks frames until the sorter stops. Returns the number of frames, including the one at which it stopped.
    fn sort(&mut self, sorter: &mut Sorter, port: u8, frames: &[&[u8]], diverts: bool) -> usize {
        let ingress = Ingress::Port(PortId(port.into()));
        let is_diverted = |frame: &Frame<'_>| diverts && frame.bytes().len().is_multiple_of(8);
        let filter = diverts.then_some(|_: &EntryPoint<'_>, frame: &Frame<'_>| is_diverted(frame));
        let mut decisions = 0;
        let decide = |frame: &Frame<'_>| {
            decisions += 1;
            self.sorting.forwarder.forward(&self.tables, frame, ingress, self.now)
        };
        let (count, unsorted) = sorter.sort(frames, decide, filter);

        let effects = |decision: Decision<'_>| (decision.verdict, decision.learn, decision.charge);
        let mut decide_alone = |frame: &Frame<'_>| {
            effects(self.reference.forwarder.forward(&self.tables, frame, ingress, self.now))
        };

        // Frames are identified by their addresses in memory, because equal frames could hide a wrong order.
        let mut expected = BTreeMap::<_, Vec<_>>::new();
        for raw in &frames[..count] {
            let frame = Frame::parse(raw).expect("a sorted frame is valid");
            let (Verdict::Port(to), None, None) = decide_alone(&frame) else { panic!("{raw:?} was sorted") };
            assert!(!is_diverted(&frame));
            expected.entry(to).or_default().push(raw.as_ptr());
        }

        // Unless there are more runs than the sorter remembers, each needs one decision.
        let runs: BTreeSet<_> = frames[..count].iter().map(|raw| &raw[HEADER_BYTES..][..12]).collect();
        assert!(decisions <= runs.len() + 1 || runs.len() > 16);

        let mut written = BTreeMap::new();
        sorter.for_each_receiver(&frames[..count], |to, frames| {
            let frames: Vec<_> = frames.iter().map(|raw| raw.as_ptr()).collect();
            assert_eq!(written.insert(to, frames), None, "a port was written to twice");
        });
        assert_eq!(written, expected);

        match unsorted {
            Some(Unsorted::Decided(frame, decision)) => {
                assert_eq!(frame.bytes(), &frames[count][HEADER_BYTES..]);
                assert_eq!(effects(decision), decide_alone(&frame));
            }
            Some(Unsorted::Invalid(error)) => assert_eq!(Frame::parse(frames[count]).err(), Some(error)),
            None => assert_eq!(count, frames.len()),
        }
        frames.len().min(count + 1)
    }

    /// Removes or adds a port, flushes the database, or puts many addresses behind a port. Most values of `code` change nothing.
    fn change(&mut self, code: u8) {
        let port = code % PORTS;
        match code / PORTS {
            0 => {
                self.up[usize::from(port)] ^= true;
                self.tables = tables_for(self.mode, self.up);
            }
            1 => self.change_databases(|fdb| _ = fdb.flush(Some(vni(port)))),
            2 => self.change_databases(|fdb| {
                for last in 8..30 {
                    let added = fdb.add_static(vni(port), mac(last), PortId(port.into()));
                    added.expect("the address is unicast, and the table has room");
                }
            }),
            _ => {}
        }
    }

    fn change_databases(&self, change: impl Fn(&Fdb)) {
        change(&self.sorting.fdb);
        change(&self.reference.fdb);
    }
}

fn tables_for(mode: u8, up: [bool; PORTS as usize]) -> Tables {
    let mut tables = tables(up);
    let network = Arc::make_mut(tables.networks.get_mut(&vni(0)).expect("the network exists"));
    let special = PortId(2);
    let mut role = Role::Endpoint;
    match mode % 8 {
        0 => network.kind = NetworkKind::Wire,
        1 => network.security = PortSecurity::Off,
        3..=5 => {
            role = Role::Host;
            network.host = Some(special);
            network.is_isolated = mode % 8 == 4;
            if mode % 8 == 5 {
                network.kind = NetworkKind::Wire;
            }
        }
        6 => {
            role = Role::Lan;
            let routers = vec![[172, 17, 0, 1].into()];
            network.lan = Some(Lan { location: Some(Location::Port(special)), routers, is_learning: true });
        }
        _ => {}
    }

    if let Some(port) = tables.ports.get(&special) {
        tables.ports.insert(special, Port { role, ..*port });
    }
    tables
}

/// Reads the description of a frame from a port, and returns the frame with its virtio-net header.
fn frame(port: u8, script: &mut Script<'_>) -> Option<Vec<u8>> {
    let &[to, kind, length, offset, value] = script.bytes(5) else { return None };

    // The MAC addresses 2 to 5 are registered, and the others can be learned.
    let destination = match to {
        0..160 => mac(2 + to % 4),
        160..208 => mac(6 + to % 2),
        208..252 => mac(8 + to % 22),
        252.. => MacAddr::BROADCAST,
    };
    let source = if kind < 240 { own(port) } else { mac(4 + kind % 4) };

    // The longest payloads reach the MTU or exceed it.
    let payload = vec![0; if length < 240 { usize::from(length % 32) } else { 1224 + usize::from(length) }];
    let client_port = if kind % 32 == 31 { 68 } else { 9 };
    let (ipv4, ipv6) = addresses(port);

    let ethernet = PacketBuilder::ethernet2(source.0, destination.0);
    let ip = if kind % 4 == 0 {
        ethernet.ipv6(ipv6.octets(), [0xfd; 16], 64)
    } else {
        ethernet.ipv4(ipv4.octets(), [172, 17, 0, 2 + to % 4], 64)
    };
    let mut raw = vec![0; HEADER_BYTES];
    ip.udp(67, client_port).write(&mut raw, &payload).expect("the payload is short");

    if kind % 4 == 2 {
        // The UDP checksum is partial.
        raw[..10].copy_from_slice(&[1, 0, 0, 0, 0, 0, 34, 0, 6, 0]);
    }

    match raw.get_mut(usize::from(offset)) {
        Some(byte) if offset < 120 => *byte = value,
        _ if (120..128).contains(&offset) => raw.truncate(1 + usize::from(value % 64)),
        _ => {}
    }
    Some(raw)
}
