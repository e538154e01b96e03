//! Compares the nftables rules with `decide`. Rules have no test run like that of eBPF programs, so the frames pass through real
//! interfaces.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, OwnedFd};

use nix::errno::Errno;
use nix::ifaddrs::getifaddrs;
use nix::libc::PACKET_OUTGOING;
use nix::net::if_::if_nametoindex;
use nix::sys::socket::{
    AddressFamily, LinkAddr, MsgFlags, SockFlag, SockProtocol, SockType, recvfrom, sendto, setsockopt,
    socket, sockopt,
};
use nix::sys::time::TimeVal;

use super::*;
use crate::in_kernel::checks;
use crate::rules::{RulePort, Rules};

const FRAMES: u32 = 500;

/// A fabric with all ports of [`Dice::tables`]. The container's end of port 7 is `c7`, and a second veth pair acts as its TAP.
struct Bench {
    rules: Rules,
    interfaces: Vec<PortInterfaces>,
    containers: Vec<LinkAddr>,
    /// Sends frames on any interface, and sees the frames that the rules transmit.
    socket: OwnedFd,
}

fn mtu(id: PortId) -> u32 {
    if id.0.is_multiple_of(3) { 1280 } else { 1500 }
}

impl Bench {
    /// Must run in the namespace `ns`.
    fn new(ns: &NetNs) -> Bench {
        std::fs::write("/proc/sys/net/ipv6/conf/default/disable_ipv6", "1").unwrap();
        let (mut interfaces, mut containers) = (Vec::new(), Vec::new());
        for id in (1..=PORTS).map(PortId) {
            run(ns, &format!("ip link add v{id} up mtu {} type veth peer name c{id} mtu 2000", mtu(id)));
            run(ns, &format!("ip link add t{id} up mtu 2000 type veth peer name w{id} mtu 2000"));
            run(ns, &format!("ip link set c{id} up"));
            run(ns, &format!("ip link set w{id} up"));
            let [host_end, tap] =
                ["v", "t"].map(|kind| if_nametoindex(format!("{kind}{id}").as_str()).unwrap());
            interfaces.push(PortInterfaces { host_end, tap });
            let container = getifaddrs().unwrap().find(|found| found.interface_name == format!("c{id}"));
            containers.push(*container.unwrap().address.unwrap().as_link_addr().unwrap());
        }
        let socket =
            socket(AddressFamily::Packet, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::EthAll)
                .unwrap();
        setsockopt(&socket, sockopt::ReceiveTimeout, &TimeVal::new(30, 0)).unwrap();
        Bench { rules: Rules::open(ns).unwrap(), interfaces, containers, socket }
    }

    fn set(&mut self, entries: &[(PortId, PortEntry)]) {
        let port = |id: PortId, entry| RulePort {
            interfaces: self.interfaces[id.0 as usize - 1],
            entry: Some(entry),
        };
        let ports: BTreeMap<_, _> = entries.iter().map(|(id, entry)| (*id, port(*id, *entry))).collect();
        self.rules.set_receivers(&ports).unwrap();
        for (id, port) in ports {
            self.rules.set(id, [&format!("v{id}"), &format!("t{id}")], port).unwrap();
        }
    }

    /// Sends a frame from a container, and returns the port that receives it, or `None` if it goes to the sender's TAP.
    fn send(&self, from: PortId, frame: &[u8]) -> Option<PortId> {
        let (socket, index) = (self.socket.as_raw_fd(), from.0 as usize - 1);
        match sendto(socket, frame, &self.containers[index], MsgFlags::empty()) {
            // The veth driver drops a frame that exceeds the MTU, as a worker would.
            Err(Errno::ENOBUFS) if frame.len() > 18 + mtu(from) as usize => return None,
            sent => sent.unwrap(),
        };
        let mut copy = [0; 2000];
        loop {
            let (length, address) = recvfrom::<LinkAddr>(socket, &mut copy).expect("the rules drop nothing");
            let address = address.unwrap();
            if address.pkttype() != PACKET_OUTGOING {
                continue;
            }
            // A VLAN tag has moved into the metadata.
            assert!(frame.ends_with(&copy[12..length]), "a frame was sent twice: {:02x?}", &copy[..length]);
            let interface = address.ifindex() as u32;
            let receiver = self.interfaces.iter().position(|port| port.host_end == interface);
            assert!(receiver.is_some() || interface == self.interfaces[index].tap, "it went to another TAP");
            return receiver.map(|index| PortId(index as u32 + 1));
        }
    }
}

#[test]
fn the_rules_are_never_faster_than_decide_allows() {
    let seed = seed();
    let mut dice = Dice(StdRng::seed_from_u64(seed));
    let (ns, fdb) = (NetNs::create().unwrap(), Fdb::new(FdbConfig::default()));
    let check = || {
        let mut bench = Bench::new(&ns);
        let mut counted = BTreeMap::<PortId, [u64; 2]>::new();
        for round in 0..ROUNDS {
            let (mut tables, mut entries) = dice.tables();
            for (id, entry) in &mut entries {
                entry.port.mtu = mtu(*id);
                // The rules leave the MTU to the veth driver, which allows for a VLAN tag whether or not the frame has one.
                tables.ports.get_mut(id).unwrap().mtu = mtu(*id) + 4;
            }
            bench.set(&entries);
            for _ in 0..FRAMES {
                let (from, sender) = dice.one_of(&entries);
                let frame = dice.frame(&sender.port);
                let Some(to) = bench.send(from, &frame) else { continue };
                counted.entry(from).or_default()[0] += 1;
                counted.entry(to).or_default()[1] += 1;
                let (ingress, verdict) = (Ingress::Port(from), Verdict::Port(to));
                assert!(
                    !sender.is_slow
                        && !entries[to.0 as usize - 1].1.is_slow
                        && allows(&tables, &fdb, ingress, &frame, verdict)
                        && (Headers::parse(&frame).is_none()
                            || is_told_to_be_fast(&tables, ingress, verdict, &frame)),
                    "seed {seed}, round {round}: {from} to {to}, {frame:02x?}, {tables:?}"
                );
            }
        }
        for (id, expected) in &counted {
            let counts = bench.rules.counts(*id);
            assert_eq!([counts.sent_frames, counts.received_frames], *expected, "seed {seed}, port {id}");
        }
        counted.values().map(|[sent, _]| sent).sum::<u64>()
    };
    let (fast_frames, all) = (ns.run(check).unwrap(), u64::from(ROUNDS * FRAMES));
    println!("{fast_frames} of {all} frames were fast");
    assert!(fast_frames > all / 6, "only {fast_frames} of {all} frames were fast");
}

#[test]
fn the_rules_give_all_frames_of_a_flow_one_path() {
    let mut dice = Dice(StdRng::seed_from_u64(seed()));
    let ns = NetNs::create().unwrap();
    let check = || {
        let mut bench = Bench::new(&ns);
        let mut fast_flows = 0;
        for _ in 0..ROUNDS {
            let (tables, entries) = dice.tables();
            bench.set(&entries);
            for _ in 0..flows::FLOWS {
                let (from, sender) = dice.one_of(&entries);
                fast_flows +=
                    u32::from(dice.assert_one_path(&sender.port, &tables, |frame| bench.send(from, frame)));
            }
        }
        assert!(fast_flows > ROUNDS * flows::FLOWS / 10, "only {fast_flows} flows were fast");
    };
    ns.run(check).unwrap();
}

#[test]
fn the_rules_leave_forbidden_fragments_to_a_worker() {
    let ns = NetNs::create().unwrap();
    let check = || {
        let mut bench = Bench::new(&ns);
        bench.set(&[1, 2].map(|id| {
            let port = checks::all()[id as usize - 1];
            (PortId(id), PortEntry { port, is_slow: false, host_guard: 0, other_end: None, has_lan: false })
        }));
        for (name, frame, is_fast) in checks::fragments() {
            assert_eq!(bench.send(PortId(1), &frame).is_some(), is_fast, "{name}");
        }
    };
    ns.run(check).unwrap();
}

#[test]
fn first_packets_take_the_rules_unless_they_are_diverted() {
    let ns = NetNs::create().unwrap();
    let check = || {
        let mut bench = Bench::new(&ns);
        // Both networks have the same addresses.
        let entries = [1, 2, 3, 4].map(|id| {
            let port = super::super::fabric::port(1 + id % 2, id.div_ceil(2), mtu(PortId(id)));
            (PortId(id), PortEntry { port, is_slow: false, host_guard: 0, other_end: None, has_lan: false })
        });
        bench.set(&entries);
        let [server, client] = [0, 1].map(|index| entries[index].1.port);
        let addresses = |port: Port| [IpAddr::V4(port.ipv4.unwrap()), IpAddr::V6(port.ipv6.unwrap())];
        let pairs: Vec<(IpAddr, IpAddr)> = addresses(server).into_iter().zip(addresses(client)).collect();
        let receivers = |from, service| {
            let send = |&(source, destination)| {
                let ends = Envelope { gateway: server.mac, container: client.mac, source, destination };
                bench.send(PortId(from), &first_packet(&ends, 80, service)[vnet_hdr::HEADER_BYTES..])
            };
            pairs.iter().map(send).collect::<Vec<_>>()
        };
        let divert = |(from, to): (IpAddr, IpAddr), is_diverted| {
            let (from, to) = (SocketAddr::new(from, 80), SocketAddr::new(to, 40_000));
            bench.rules.diverted().set(server.vni, from, to, is_diverted).unwrap();
        };
        // Two connections have the same port numbers, and one of them ends.
        divert(pairs[0], true);
        divert(pairs[1], true);
        divert(pairs[0], false);
        assert_eq!(receivers(1, Service::Tcp(40_000)), [None; 2]);
        assert_eq!(receivers(3, Service::Tcp(40_000)), [Some(PortId(4)); 2], "in another network");
        for service in [Service::Tcp(40_001), Service::Tcp(68), Service::Udp(40_000), Service::Echo] {
            assert_eq!(receivers(1, service), [Some(PortId(2)); 2], "{service:?}");
        }
        // A client may reconnect from the same port at any rate, and its last connection must not expire.
        for _ in 0..1000 {
            divert(pairs[1], false);
            divert(pairs[1], true);
        }
        // The bench's socket has seen those requests too, and its buffer is full.
        while nix::sys::socket::recv(bench.socket.as_raw_fd(), &mut [0], MsgFlags::MSG_DONTWAIT).is_ok() {}

        let outlast_delay = || std::thread::sleep(std::time::Duration::from_millis(500));
        outlast_delay();
        assert_eq!(receivers(1, Service::Tcp(40_000)), [None; 2]);

        divert(pairs[1], false);
        outlast_delay();
        assert_eq!(receivers(1, Service::Tcp(40_000)), [Some(PortId(2)); 2]);
    };
    ns.run(check).unwrap();
}

#[test]
fn the_largest_number_of_receivers_can_be_written_at_once() {
    let ns = NetNs::create().unwrap();
    let mut rules = Rules::open(&ns).unwrap();
    let receiver = |id: u32| {
        let port = super::super::fabric::port(1, id, 1500);
        let entry = Some(PortEntry { port, is_slow: false, host_guard: 0, other_end: None, has_lan: false });
        (PortId(id), RulePort { interfaces: PortInterfaces { host_end: id, tap: 0 }, entry })
    };
    let listed = || run(&ns, "nft list map netdev vswitch received").matches(" : \"received").count();
    rules.set_receivers(&(1..=crate::PORTS_MAX).map(receiver).collect()).unwrap();
    assert_eq!(listed(), crate::PORTS_MAX as usize);
    // Hundreds of changes fail at once after another program has emptied a map.
    run(&ns, "nft flush map netdev vswitch receivers");
    rules.set_receivers(&(1..=2).map(receiver).collect()).unwrap();
    assert!(listed() == 2 && rules.counts(PortId(1)) == crate::Counts::default());
    // The next daemon does not know what the maps contain.
    Rules::open(&ns).unwrap().set_receivers(&[receiver(1)].into()).unwrap();
    assert_eq!(listed(), 1);
}
