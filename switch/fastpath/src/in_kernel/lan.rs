//! Compares the eBPF program with `decide` in a network that has a LAN port, for every combination of sender, addresses and packet.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use vswitch_datapath::forward::{Fdb, FdbConfig, Ingress};
use vswitch_datapath::tables::{Lan, Location, Port, Role, Tables};
use vswitch_proto::id::{MacAddr, PortId};

use super::fabric::{Fabric, port, tables};
use super::frames::{allows, ethernet, ipv4, ipv6, ports};
use super::mutation::Check;
use crate::PortEntry;

/// The ports 1 and 2 are on the fast path, and port 3 is on the slow path.
const SLOW: u32 = 3;
const LAN: u32 = 4;

fn member(id: u32) -> Port {
    port(id, 100, 1500)
}

fn fabric(without: Option<Check>) -> (Fabric, Tables) {
    let mut fabric = Fabric::without(without);
    let lan = Port { role: Role::Lan, mac: MacAddr::ZERO, ipv4: None, ipv6: None, ..member(LAN) };
    for id in 1..=LAN {
        fabric.add(id, member(id));
        let port = if id == LAN { lan } else { member(id) };
        let entry = PortEntry { port, is_slow: id == SLOW, host_guard: 0, other_end: None, has_lan: true };
        fabric.fast.set_ports(&[(PortId(id), entry)]).unwrap();
    }
    fabric.fast.set_lan_members((1..LAN).map(|id| (lan.vni, member(id).mac))).unwrap();
    let mut tables = tables(&[1, 2, SLOW].map(|id| (PortId(id), member(id))));
    tables.ports.insert(PortId(LAN), lan);
    let network = Arc::make_mut(tables.networks.get_mut(&lan.vni).unwrap());
    network.ports.push(PortId(LAN));
    let routers = vec![Ipv4Addr::new(10, 0, 0, 254).into()];
    network.lan = Some(Lan { location: Some(Location::Port(PortId(LAN))), routers, is_learning: false });
    (fabric, tables)
}

/// Returns EtherTypes and packets from the addresses of the members, the router and other machines.
fn packets() -> Vec<(u16, Vec<u8>)> {
    let mut packets = vec![(0x88b5, vec![0; 60]), (0x8100, [&[0, 42, 0x88, 0xb5][..], &[0; 60]].concat())];
    for last in [1, 2, 77, 254] {
        let (v4, v6) = (Ipv4Addr::new(10, 0, 0, last), Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, last.into()));
        for (protocol, rest) in [(6, ports(80)), (17, ports(68)), (17, ports(546)), (6, vec![0; 1481])] {
            packets.push((0x0800, [ipv4(v4, v4, protocol), rest.clone()].concat()));
            packets.push((0x86dd, [ipv6(v6, v6, protocol, rest.len()), rest].concat()));
        }
        let advertisement = [&[136, 0, 0, 0, 0, 0, 0, 0][..], &v6.octets()].concat();
        packets.push((0x86dd, [ipv6(v6, v6, 58, advertisement.len()), advertisement].concat()));
        packets.push((0x0806, [&[0, 1, 8, 0, 6, 4, 0, 2][..], &[2; 6], &v4.octets(), &[0; 40]].concat()));
    }
    packets
}

/// Returns how many frames take the fast path from port 1 and from the LAN, and how many of them `decide` would treat differently.
fn compare(without: Option<Check>) -> ([usize; 2], usize) {
    let (fabric, tables) = fabric(without);
    let fdb = Fdb::new(FdbConfig::default());
    let others = [MacAddr([2; 6]), MacAddr::BROADCAST, MacAddr([1, 0x80, 0xc2, 0, 0, 0]), MacAddr::ZERO];
    let macs = [[1, 2, SLOW].map(|id| member(id).mac).as_slice(), &others].concat();
    let pairs = || macs.iter().flat_map(|to| macs.iter().map(move |from| (*to, *from)));
    let (mut fast, mut wrong) = ([0; 2], 0);
    let run = || {
        for (ethertype, packet) in packets() {
            for frame in pairs().map(|(to, from)| ethernet(to, from, ethertype, &packet)) {
                for (at, sender) in [PortId(1), PortId(LAN)].into_iter().enumerate() {
                    let Some(verdict) = fabric.fast.test(sender, &frame) else { continue };
                    fast[at] += 1;
                    wrong += usize::from(!allows(&tables, &fdb, Ingress::Port(sender), &frame, verdict));
                }
            }
        }
    };
    fabric.ns.run(run).unwrap();
    (fast, wrong)
}

#[test]
fn the_program_agrees_with_decide_and_needs_its_checks() {
    // Five plain packets go from port 1 to port 2 or to one of two addresses on the LAN. One machine sends 17 to the two ports.
    assert_eq!(compare(None), ([5 * 3, 17 * 2], 0));
    for check in [Check::LanSource, Check::LanReceiver] {
        assert_ne!(compare(Some(check)).1, 0, "{check:?}");
    }
}
