//! Compares the eBPF program with `decide`, using random frames and random tables. The program must send each frame either to the
//! same port as `decide` or to the slow path.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use vswitch_datapath::forward::trace::{closer_look, closer_look_for_host, first_packet};
use vswitch_datapath::forward::{EntryPoint, Fdb, FdbConfig, Ingress, Tunnel, Verdict};
use vswitch_datapath::frame::Frame;
use vswitch_datapath::frame::headers::Headers;
use vswitch_datapath::frame::packet::Envelope;
use vswitch_datapath::gateway::egress::Service;
use vswitch_datapath::tables::{Gateway, Outside, Overlay, Port, Role, Tables};
use vswitch_proto::command::NetworkKind;
use vswitch_proto::id::{MacAddr, PortId, Vni};
use vswitch_proto::security::{PortSecurity, Servers};
use vswitch_proto::wire::vnet_hdr;
use vswitch_sys::netns::NetNs;

use super::fabric::{run, tables};
use super::frames::{DEVICE, allows, ethernet, fragment_header, ipv4, ipv6, ports};
use super::mutation::Check;
use crate::{FAR_END, FastPath, HOST_GUARD, PortEntry, PortInterfaces, RemoteEndpoint, RemoteName};

mod flows;
mod rules;

const ROUNDS: u32 = 200;
const FRAMES: u32 = 5000;
const PORTS: u32 = 11;
/// The two ports of a local wire, and the port of a wire to another host.
const WIRE: [u32; 2] = [9, 10];
const HALF_WIRE: u32 = 11;
/// Number of distinct test addresses. Some belong to ports, and the others are unassigned.
const ADDRESSES: u8 = 10;
const GATEWAY: u8 = 99;
/// Address numbers of the endpoints on other hosts. They follow those of the local ports.
const REMOTE: std::ops::Range<u8> = 5..8;

fn mac(n: u8) -> MacAddr {
    MacAddr([2, 0x42, 10, 0, 0, n])
}

fn v4(n: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 0, 0, n)
}

fn v6(n: u8) -> Ipv6Addr {
    Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, n.into())
}

fn link_local(mac: MacAddr) -> Ipv6Addr {
    let [a, b, c, d, e, f] = mac.0;
    Ipv6Addr::from([0xfe, 0x80, 0, 0, 0, 0, 0, 0, a ^ 2, b, c, 0xff, 0xfe, d, e, f])
}

/// Address of another host's tunnel endpoint.
fn vtep(n: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 8, 0, n)
}

/// An endpoint on another host, with the same kinds of addresses as a local port.
#[derive(Debug, Clone, Copy)]
struct RemotePort {
    port: Port,
    vtep: Ipv4Addr,
}

/// Generates random test inputs, biased toward ordinary traffic.
struct Dice(StdRng);

impl Dice {
    fn one_in(&mut self, n: u32) -> bool {
        self.0.random_ratio(1, n)
    }

    fn one_of<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.0.random_range(0..all.len())]
    }

    fn address(&mut self) -> u8 {
        if self.one_in(10) { GATEWAY } else { self.0.random_range(0..ADDRESSES) }
    }

    /// Generates tables with two networks and two wires that share MAC addresses. In some rounds, a MAC address is registered
    /// twice in one network.
    fn tables(&mut self) -> (Tables, Vec<(PortId, PortEntry)>) {
        let mut all = Vec::new();
        for id in 1..=PORTS {
            let n = if self.one_in(20) { 1 } else { id as u8 / 2 };
            let own = id as u8 / 2;
            let (network, other_end) = match id {
                HALF_WIRE => (4, Some(FAR_END)),
                id if WIRE.contains(&id) => (3, Some(PortId(WIRE.iter().sum::<u32>() - id))),
                id => (1 + id % 2, None),
            };
            let port = Port {
                role: Role::Endpoint,
                vni: Vni::new(network).unwrap(),
                mac: mac(n),
                mtu: self.one_of(&[1280, 1500]),
                ipv4: (!self.one_in(10)).then_some(v4(own)),
                ipv6: (!self.one_in(10)).then_some(v6(own)),
            };
            all.push((
                PortId(id),
                PortEntry { port, is_slow: self.one_in(12), host_guard: 0, other_end, has_lan: false },
            ));
        }
        let mut tables = tables(&all.iter().map(|(id, entry)| (*id, entry.port)).collect::<Vec<_>>());
        let own_ports = vec![self.one_of(&[1, 7946, 40_000, u16::MAX])];
        tables.outside = Arc::new(Outside { own_ports, ..Outside::default() });
        for (id, entry) in all.iter_mut().take(4) {
            let network = tables.networks.get_mut(&entry.port.vni).unwrap();
            if self.one_in(2) && network.host.is_none() {
                Arc::make_mut(network).host = Some(*id);
                tables.ports.get_mut(id).unwrap().role = Role::Host;
                entry.host_guard = HOST_GUARD;
            }
        }
        for (vni, network) in &mut tables.networks {
            let network = Arc::make_mut(network);
            network.kind = if vni.get() > 2 { NetworkKind::Wire } else { NetworkKind::Addressed };
            let gateway = Gateway { mac: mac(GATEWAY), ipv4: Some(v4(GATEWAY)), ipv6: Some(v6(GATEWAY)) };
            network.gateway = (!self.one_in(3)).then_some(gateway);
            network.security =
                self.one_of(&[PortSecurity::Registered, PortSecurity::Strict, PortSecurity::Off]);
            network.servers = Servers { dhcp: self.one_in(4), router: self.one_in(4) };
        }
        (tables, all)
    }

    /// Adds endpoints on other hosts to the networks.
    fn spread(&mut self, tables: &mut Tables) -> Vec<RemotePort> {
        tables.vteps = [1, 2].map(|n| vtep(n).into()).into_iter().collect();
        let mut all = Vec::new();
        for (&vni, network) in &mut tables.networks {
            let network = Arc::make_mut(network);
            let mut overlay = Overlay {
                vtep: vtep(9).into(),
                remotes: Default::default(),
                remote_ports: Default::default(),
                flood_vteps: vec![vtep(1).into()],
                static_vteps: Vec::new(),
                inner_vlan: self.one_in(2),
            };
            for n in REMOTE {
                let port = Port {
                    role: Role::Endpoint,
                    vni,
                    mac: mac(n),
                    mtu: 1500,
                    ipv4: (!self.one_in(10)).then_some(v4(n)),
                    ipv6: (!self.one_in(10)).then_some(v6(n)),
                };
                let vtep = vtep(self.one_of(&[1, 2]));
                overlay.remotes.insert(port.mac, vtep.into());
                network.neighbors.extend(port.ipv4.map(|ip| (ip.into(), port.mac)));
                network.neighbors.extend(port.ipv6.map(|ip| (ip.into(), port.mac)));
                all.push(RemotePort { port, vtep });
            }
            network.overlay = Some(overlay);
        }
        all
    }

    fn frame(&mut self, sender: &Port) -> Vec<u8> {
        let to = match self.0.random_range(0..20) {
            0 => MacAddr::BROADCAST,
            1 => sender.mac,
            2 => mac(self.address()),
            _ => mac(self.0.random_range(1..REMOTE.end)),
        };
        let from = if self.one_in(12) { mac(self.address()) } else { sender.mac };
        let (ethertype, packet) = match self.0.random_range(0..20) {
            0..=9 => (0x0800, self.ipv4(sender)),
            10..=16 => (0x86dd, self.ipv6(sender)),
            17 => (0x0806, self.arp(sender)),
            18 => (0x8100, [&[0, 5, 8, 0][..], &self.ipv4(sender)].concat()),
            _ => (self.0.random(), self.ipv6(sender)),
        };
        let mut frame = ethernet(to, from, ethertype, &packet);
        match self.0.random_range(0..16) {
            // Use lengths near the MTU, or too short for the headers. The kernel refuses a test run on a frame without an IP
            // header.
            0 => frame.resize(14 + self.one_of(&[1280, 1500]) + self.0.random_range(0..4) - 1, 0),
            1 => frame.truncate(self.0.random_range(54..74)),
            2 => {
                let at = self.0.random_range(0..frame.len());
                frame[at] = self.0.random();
            }
            _ => {}
        }
        frame
    }

    fn ipv4(&mut self, sender: &Port) -> Vec<u8> {
        let own = sender.ipv4.unwrap_or(Ipv4Addr::UNSPECIFIED);
        let from = if self.one_in(8) { v4(self.address()) } else { own };
        let mut header = ipv4(from, v4(self.address()), self.one_of(&[6, 6, 17, 17, 1, 47]));
        let options = if self.one_in(12) { self.0.random_range(1..4) } else { 0 };
        header[0] += options;
        header.extend((0..options * 4).map(|_| self.one_of(&[0, 68, 1])));
        if self.one_in(8) {
            header[6..8].copy_from_slice(&self.0.random::<[u8; 2]>());
        }
        if self.one_in(8) {
            // A first fragment, or a later one that overlaps it, with any flags.
            header[6..8].copy_from_slice(&[self.0.random::<u8>() & 0xe0, self.one_of(&[0, 0, 1])]);
        }
        [header, self.transport(68)].concat()
    }

    fn transport(&mut self, dhcp: u16) -> Vec<u8> {
        let port = if self.one_in(6) { dhcp } else { self.0.random() };
        let length = self.0.random_range(8..80);
        ports(port).into_iter().chain(std::iter::repeat(0)).take(length).collect()
    }

    fn ipv6(&mut self, sender: &Port) -> Vec<u8> {
        let own = sender.ipv6.unwrap_or(Ipv6Addr::UNSPECIFIED);
        let from = match self.0.random_range(0..12) {
            0 => v6(self.address()),
            1 => link_local(mac(self.address())),
            2 => link_local(sender.mac),
            _ => own,
        };
        let (mut next, mut rest) = match self.0.random_range(0..8) {
            0..=2 => (6, self.transport(546)),
            3..=5 => (17, self.transport(546)),
            6 => (58, [&[self.one_of(&[128, 129]), 0][..], &[0; 30]].concat()),
            _ => (58, self.neighbor_discovery()),
        };
        while self.one_in(6) {
            let kind = self.one_of(&[0, 43, 44, 51, 60]);
            let extension =
                if kind == 51 { [next, 0, 0, 0, 0, 0, 0, 0] } else { [next, 0, 0, 0, 0, 0, 0, 1] };
            rest.splice(0..0, extension);
            next = kind;
        }
        if self.one_in(4) {
            // An offset of 6 sets only the reserved bits.
            rest.splice(0..0, fragment_header(next, self.one_of(&[0, 0, 6, 8, 256]), self.one_in(2)));
            next = 44;
        }
        let length = if self.one_in(12) { self.0.random_range(0..40) } else { rest.len() };
        [ipv6(from, v6(self.address()), next, length), rest].concat()
    }

    fn neighbor_discovery(&mut self) -> Vec<u8> {
        let start = [self.0.random_range(132..139), 0, 0, 0, 0, 0, 0, 0];
        let target = v6(self.address()).octets();
        let option = [&[self.one_of(&[1, 2]), 1][..], &mac(self.address()).0].concat();
        [&start[..], &target, &option].concat()
    }

    fn arp(&mut self, sender: &Port) -> Vec<u8> {
        let claimed = if self.one_in(2) { sender.mac } else { mac(self.address()) };
        let start = [0, 1, 8, 0, 6, 4, self.one_of(&[0, 6, 17]), self.one_of(&[1, 2])];
        let (from, to) = (v4(self.address()).octets(), v4(self.address()).octets());
        [&start[..], &claimed.0, &from, &[0; 6], &to, &[0; 30]].concat()
    }
}

/// Creates veth pairs that act as the host ends and TAPs of the ports.
fn interfaces(ns: &NetNs) -> Vec<PortInterfaces> {
    let index = |name: String| ns.run(|| nix::net::if_::if_nametoindex(name.as_str())).unwrap().unwrap();
    let pair = |id: u32| {
        run(ns, &format!("ip link add v{id} type veth peer name t{id}"));
        PortInterfaces { host_end: index(format!("v{id}")), tap: index(format!("t{id}")) }
    };
    (1..=PORTS).map(pair).collect()
}

/// Returns the seed for a test's random input, and prints it in case the test fails.
fn seed() -> u64 {
    let seed = std::env::var("PROPTEST_RNG_SEED").ok().and_then(|seed| seed.parse().ok());
    let seed = seed.unwrap_or_else(rand::random::<u64>);
    println!("seed {seed}");
    seed
}

fn set_remote_ports(fast: &mut FastPath, remote: &[RemotePort]) {
    let endpoint = |remote: &RemotePort| {
        let Port { vni, mac, ipv4, ipv6, .. } = remote.port;
        ((vni, RemoteName::Mac(mac)), RemoteEndpoint { vtep: remote.vtep.into(), ipv4, ipv6 })
    };
    let far_end = RemoteEndpoint { vtep: vtep(1).into(), ipv4: None, ipv6: None };
    let far_end = ((Vni::new(4).unwrap(), RemoteName::OtherEndOf(PortId(HALF_WIRE))), far_end);
    let of_bridges = remote.iter().filter(|remote| remote.port.vni.get() < 3).map(endpoint);
    fast.set_remote_endpoints(&of_bridges.chain([far_end]).collect::<Vec<_>>(), DEVICE).unwrap();
}

#[test]
fn the_program_is_never_faster_than_decide_allows() {
    let seed = seed();
    let mut dice = Dice(StdRng::seed_from_u64(seed));
    let ns = NetNs::create().unwrap();
    let mut fast = FastPath::load(&ns).unwrap();
    for (interfaces, id) in interfaces(&ns).into_iter().zip(1..) {
        fast.attach_port(PortId(id), interfaces).unwrap();
    }
    let fdb = Fdb::new(FdbConfig::default());
    let from_tunnel = fast.tunnel_program(None);
    let mut fast_frames = 0;
    for round in 0..ROUNDS {
        let (mut tables, entries) = dice.tables();
        let remote = dice.spread(&mut tables);
        fast.set_open_host_ports(&tables.outside).unwrap();
        fast.set_ports(&entries).unwrap();
        set_remote_ports(&mut fast, &remote);
        let check = || {
            for _ in 0..FRAMES {
                let (ingress, is_slow, frame, verdict) = if dice.one_in(3) {
                    let RemotePort { port, vtep } = dice.one_of(&remote);
                    let vtep = if dice.one_in(10) { self::vtep(dice.one_of(&[1, 2, 3])) } else { vtep };
                    let frame = dice.frame(&port);
                    let verdict = fast.test_tunnel(&from_tunnel, (port.vni, vtep), &frame);
                    (Ingress::Tunnel(Tunnel::vxlan(port.vni, vtep.into())), false, frame, verdict)
                } else {
                    let (id, entry) = dice.one_of(&entries);
                    let frame = dice.frame(&entry.port);
                    let verdict = fast.test(id, &frame);
                    (Ingress::Port(id), entry.is_slow, frame, verdict)
                };
                let Some(verdict) = verdict else { continue };
                fast_frames += 1;
                let is_slow =
                    is_slow || matches!(verdict, Verdict::Port(to) if entries[to.0 as usize - 1].1.is_slow);
                assert!(
                    !is_slow && allows(&tables, &fdb, ingress, &frame, verdict),
                    "seed {seed}, round {round}: {ingress:?} to {verdict:?}, {frame:02x?}, {tables:?}"
                );
                assert!(
                    Headers::parse(&frame).is_none() || is_told_to_be_fast(&tables, ingress, verdict, &frame),
                    "seed {seed}, round {round}: a trace denies {ingress:?} to {verdict:?}, {frame:02x?}, \
                     {tables:?}"
                );
            }
        };
        ns.run(check).unwrap();
    }
    let all = ROUNDS * FRAMES;
    println!("{fast_frames} of {all} frames were fast");
    assert!(fast_frames > all / 5, "only {fast_frames} of {all} frames were fast");
}

/// Returns whether `trace` would report the frame as taking the fast path, assuming that both ports are fast.
fn is_told_to_be_fast(tables: &Tables, ingress: Ingress, verdict: Verdict, frame: &[u8]) -> bool {
    let (Ok(entry), Ok(frame)) = (EntryPoint::find(tables, ingress), Frame::complete(frame)) else {
        return false;
    };
    let host = match verdict {
        Verdict::Port(to) if entry.network.host == Some(to) => tables.port(to),
        _ => None,
    };
    closer_look(&entry, &frame).is_none()
        && host.is_none_or(|(host, _)| closer_look_for_host(host, &tables.outside, &frame).is_none())
}

#[test]
fn a_trace_tells_whether_the_kernel_forwards_a_first_packet() {
    let mut dice = Dice(StdRng::seed_from_u64(1));
    let ns = NetNs::create().unwrap();
    let mut fast = FastPath::load(&ns).unwrap();
    for (interfaces, id) in interfaces(&ns).into_iter().zip(1..) {
        fast.attach_port(PortId(id), interfaces).unwrap();
    }
    let (mut fast_frames, mut slow_frames) = (0, 0);
    for _ in 0..ROUNDS {
        let (tables, entries) = dice.tables();
        fast.set_open_host_ports(&tables.outside).unwrap();
        fast.set_ports(&entries).unwrap();
        let name = |entry: &PortEntry| (entry.port.vni, entry.port.mac);
        let is_unique =
            |entry: &PortEntry| entries.iter().filter(|(_, other)| name(other) == name(entry)).count() == 1;
        let mut bridged = entries.clone();
        bridged.retain(|(_, entry)| entry.other_end.is_none() && is_unique(entry));
        let check = || {
            for _ in 0..100 {
                let [(from, sender), (to, receiver)] = [(); 2].map(|()| dice.one_of(&bridged));
                let (source, destination) = if dice.one_in(2) {
                    (sender.port.ipv4.map(IpAddr::V4), receiver.port.ipv4.map(IpAddr::V4))
                } else {
                    (sender.port.ipv6.map(IpAddr::V6), receiver.port.ipv6.map(IpAddr::V6))
                };
                let (Some(source), Some(destination)) = (source, destination) else { continue };
                if from == to || sender.port.vni != receiver.port.vni {
                    continue;
                }
                let service = dice.one_of(&[Service::Tcp(80), Service::Udp(u16::MAX), Service::Echo]);
                let ends =
                    Envelope { gateway: sender.port.mac, container: receiver.port.mac, source, destination };
                let frame = &first_packet(&ends, 40_000, service)[vnet_hdr::HEADER_BYTES..];
                let told = !sender.is_slow
                    && !receiver.is_slow
                    && is_told_to_be_fast(&tables, Ingress::Port(from), Verdict::Port(to), frame);
                let is_fast = fast.test(from, frame).is_some();
                assert_eq!(is_fast, told, "{from:?} to {to:?}, {service:?}, {tables:?}");
                if told {
                    fast_frames += 1;
                } else {
                    slow_frames += 1;
                }
            }
        };
        ns.run(check).unwrap();
    }
    assert!(fast_frames > 0 && slow_frames > 0, "{fast_frames} were fast, {slow_frames} slow");
}

#[test]
fn a_source_is_accepted_from_its_own_tunnel_endpoint_only() {
    let mut dice = Dice(StdRng::seed_from_u64(1));
    let ns = NetNs::create().unwrap();
    let mut fast = FastPath::load(&ns).unwrap();
    let [sender, receiver] = [5, 1].map(|n| (n, v4(n)));
    let port = |(n, ipv4)| Port {
        role: Role::Endpoint,
        vni: Vni::new(1).unwrap(),
        mac: mac(n),
        mtu: 1500,
        ipv4: Some(ipv4),
        ipv6: None,
    };
    fast.attach_port(PortId(1), interfaces(&ns)[0]).unwrap();
    fast.set_ports(&[(
        PortId(1),
        PortEntry { port: port(receiver), is_slow: false, host_guard: 0, other_end: None, has_lan: false },
    )])
    .unwrap();
    let remote = RemoteEndpoint { vtep: vtep(1).into(), ipv4: Some(sender.1), ipv6: None };
    fast.set_remote_endpoints(&[((port(sender).vni, RemoteName::Mac(mac(sender.0))), remote)], DEVICE)
        .unwrap();
    let header = ipv4(sender.1, receiver.1, 6);
    let frame = ethernet(mac(receiver.0), mac(sender.0), 0x0800, &[header, dice.transport(68)].concat());
    let test = |without, from| {
        let program = fast.tunnel_program(without);
        ns.run(|| fast.test_tunnel(&program, (port(sender).vni, from), &frame)).unwrap()
    };
    assert_eq!(test(None, vtep(1)), Some(Verdict::Port(PortId(1))));
    assert_eq!(test(None, vtep(2)), None);
    assert_eq!(test(Some(Check::Vtep), vtep(2)), Some(Verdict::Port(PortId(1))));
}
