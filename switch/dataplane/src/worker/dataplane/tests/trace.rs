//! Compares the path that [`trace`](vswitch_datapath::forward::trace::trace) predicts for a frame with what a worker actually
//! does. The tests use random tables and frames, in a namespace without external connectivity.

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;

use nix::ifaddrs::getifaddrs;
use nix::sys::socket::{bind, send};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use vswitch_datapath::forward::trace::{Outcome, first_packet, trace};
use vswitch_datapath::forward::{Fdb, FdbConfig, ForwardConfig, Ingress, Verdict};
use vswitch_datapath::frame::Frame;
use vswitch_datapath::frame::packet::Envelope;
use vswitch_datapath::frame::summary::Summary;
use vswitch_datapath::gateway::egress::Service;
use vswitch_datapath::tables::{Egress, Outside, Overlay};
use vswitch_netlink::disable_ipv6;
use vswitch_proto::security::PortSecurity;
use vswitch_proto::wire::vnet_hdr;

mod two_hosts;

with_each_engine!(a_trace_says_what_a_worker_does,);

const FRAMES: u16 = 1000;
const PORTS: [u32; 3] = [1, 2, 3];
/// Address numbers in addition to those of the ports: one on another host, and one that no endpoint has.
const REMOTE: u32 = 5;
const NOBODY: u32 = 9;

/// Pause between two reads of the counters, which lets a worker run.
const PAUSE: Duration = Duration::from_micros(50);

/// A reserved multicast address that switches do not forward.
const LINK_LOCAL: MacAddr = MacAddr([1, 0x80, 0xc2, 0, 0, 3]);

fn mac(port: u32) -> MacAddr {
    MacAddr::from_ipv4(ip(port))
}

/// Builds tables for a single network with random settings.
fn random_tables(random: &mut StdRng) -> Tables {
    let mut tables = tables(&PORTS);
    for (id, port) in &mut tables.ports {
        port.ipv4 = Some(ip(id.0));
    }
    let vtep: IpAddr = [10, 9, 0, 2].into();
    tables.vteps.insert(vtep);
    let subnets: Vec<ipnet::IpNet> =
        ["172.17.0.0/16", "172.18.0.0/16"].iter().map(|subnet| subnet.parse().unwrap()).collect();
    let outside =
        Outside { subnets: subnets.iter().copied().collect(), vxlan_port: 4789, ..Outside::default() };
    tables.outside = outside.into();
    let network = Arc::make_mut(tables.networks.values_mut().next().unwrap());
    network.names.subnets = vec![subnets[0]];
    network.neighbors = PORTS.iter().map(|port| (ip(*port).into(), mac(*port))).collect();
    network.security =
        [PortSecurity::Registered, PortSecurity::Off, PortSecurity::Strict][random.random_range(0..3)];
    network.is_isolated = random.random_bool(0.2);
    network.egress = Egress::new(random.random_bool(0.2), false, &[], &["192.0.2.128/25".parse().unwrap()]);
    if random.random_bool(0.2) {
        network.gateway = None;
    }
    if random.random_bool(0.4) {
        network.neighbors.insert(ip(REMOTE).into(), mac(REMOTE));
        network.overlay = Some(Overlay {
            vtep: [10, 9, 0, 1].into(),
            remotes: [(mac(REMOTE), vtep)].into_iter().collect(),
            remote_ports: Default::default(),
            flood_vteps: vec![vtep],
            static_vteps: Vec::new(),
            inner_vlan: false,
        });
    }
    tables
}

/// Builds a random frame that a container might send, usually with the container's own source addresses.
fn random_frame(random: &mut StdRng, from: u32, source_port: u16) -> Vec<u8> {
    let any = |random: &mut StdRng| [1, 2, 3, REMOTE, NOBODY][random.random_range(0..5)];
    let own = |random: &mut StdRng| if random.random_bool(0.8) { from } else { any(random) };
    let to = any(random);
    let receiver = match random.random_range(0..8) {
        0 => MacAddr::BROADCAST,
        1 => LINK_LOCAL,
        2..=4 => MacAddr::from_ipv4(GATEWAY),
        _ => mac(to),
    };
    let destination = match random.random_range(0..7) {
        0 => GATEWAY,
        1 => Ipv4Addr::new(172, 18, 0, 2),
        2 => Ipv4Addr::new(192, 0, 2, 1),
        3 => Ipv4Addr::new(192, 0, 2, 200),
        4 => Ipv4Addr::LOCALHOST,
        _ => ip(to),
    };
    let (sender, source) = (mac(own(random)), ip(own(random)));
    let ends = Envelope {
        gateway: sender,
        container: receiver,
        source: source.into(),
        destination: destination.into(),
    };
    let service =
        [Service::Tcp(80), Service::Udp(80), Service::Echo, Service::Udp(4789)][random.random_range(0..4)];
    let mut raw = first_packet(&ends, source_port, service);
    match random.random_range(0..10) {
        // ARP for the destination.
        0 | 1 => {
            raw.truncate(vnet_hdr::HEADER_BYTES + 12);
            raw.extend([8, 6, 0, 1, 8, 0, 6, 4, 0, 1]);
            raw.extend(sender.0.into_iter().chain(source.octets()).chain([0; 6]).chain(destination.octets()));
        }
        2 => raw.truncate(random.random_range(vnet_hdr::HEADER_BYTES + 14..raw.len())),
        // Change one byte somewhere after the frame's MAC addresses.
        3 => {
            let at = random.random_range(vnet_hdr::HEADER_BYTES + 12..raw.len());
            raw[at] = random.random();
        }
        _ => {}
    }
    raw
}

/// Replaces the tables, and waits until no worker is still using the old tables.
fn publish(dataplane: &Dataplane, tables: Tables) {
    dataplane.publish(tables);
    // Workers reply to commands only between bursts.
    dataplane.flows().unwrap();
}

/// Opens a packet socket that sends raw frames on eth0.
fn injector(ns: &NetNs) -> OwnedFd {
    let open = || {
        let fd = socket(AddressFamily::Packet, SockType::Raw, SockFlag::empty(), None).unwrap();
        let mut interfaces = getifaddrs().unwrap().filter(|found| found.interface_name == "eth0");
        let address = interfaces.find_map(|found| found.address?.as_link_addr().copied()).unwrap();
        bind(fd.as_raw_fd(), &address).unwrap();
        fd
    };
    ns.run(open).unwrap()
}

/// The counters that a frame can change.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Seen {
    drops: Vec<u64>,
    /// Number of frames delivered to each port.
    sent: BTreeMap<PortId, u64>,
}

impl Seen {
    fn now(dataplane: &Dataplane, ports: &[u32]) -> Seen {
        let totals = dataplane.totals();
        let sent = |port: &u32| (PortId(*port), dataplane.port_counters(PortId(*port)).unwrap().tx_frames);
        Seen {
            drops: DropReason::ALL.iter().map(|reason| totals.dropped(*reason)).collect(),
            sent: ports.iter().map(sent).collect(),
        }
    }

    fn drop(&mut self, reason: DropReason, frames: usize) {
        self.drops[usize::from(reason)] += frames as u64;
    }

    fn send(&mut self, to: PortId) {
        *self.sent.get_mut(&to).unwrap_or_else(|| panic!("{to} is a port of this host")) += 1;
    }

    /// Adds the expected counts for a frame from this port with the predicted outcome.
    fn add(&mut self, from: PortId, outcome: &Outcome) {
        match outcome {
            Outcome::Delivered(to) => self.send(*to),
            // There are no tunnels.
            Outcome::Tunneled(_) => self.drop(DropReason::UnderlayAbsent, 1),
            Outcome::Flooded { ports, vteps } => {
                ports.iter().for_each(|to| self.send(*to));
                self.drop(DropReason::UnderlayAbsent, vteps.len());
            }
            Outcome::Answered => self.send(from),
            Outcome::Forwarded(..) => self.drop(DropReason::EgressUnreachable, 1),
            Outcome::Dropped(reason) => self.drop(*reason, 1),
            Outcome::Returned | Outcome::Collected => {}
        }
    }
}

/// Starts a data plane whose sockets cannot reach anything. Even its loopback interface is down.
fn isolated_dataplane(engine: EngineKind, fdb: &Arc<Fdb>) -> Dataplane {
    let nowhere = NetNs::create().expect("needs root");
    let mut config = config(engine, 2);
    (config.fdb, config.forward) = (Arc::clone(fdb), ForwardConfig { storm: None, gateway: None });
    let dataplane = nowhere.run(|| Dataplane::start(config).unwrap()).unwrap();
    dataplane.publish(tables(&PORTS));
    dataplane
}

/// Creates a container that sends no traffic of its own, because it has no IP address.
fn silent_container(dataplane: &Dataplane, port: u32) -> NetNs {
    let ns = NetNs::create().expect("needs root");
    disable_ipv6(&ns).unwrap();
    let tap = Tap::open(&ns, "eth0", TapConfig::default()).unwrap();
    let link = LinkConfig {
        mac: mac(port),
        mtu: 1500,
        tx_queue_frames: TX_QUEUE_FRAMES,
        gso_bytes: GSO_BYTES,
        addresses: Vec::new(),
        gateways: Vec::new(),
        route_metric: 100,
    };
    configure(&ns, "eth0", &link).unwrap();
    dataplane.attach(PortId(port), tap).unwrap();
    ns
}

fn a_trace_says_what_a_worker_does(engine: EngineKind) {
    let random = &mut StdRng::seed_from_u64(7);
    let fdb = Arc::new(Fdb::new(FdbConfig::default()));
    let dataplane = isolated_dataplane(engine, &fdb);
    let containers = PORTS.map(|port| silent_container(&dataplane, port));
    let senders = containers.each_ref().map(injector);
    let mut outcomes = BTreeMap::<String, usize>::new();
    for number in 0..FRAMES {
        if number % 10 == 0 {
            publish(&dataplane, random_tables(random));
        }
        let at = random.random_range(0..PORTS.len());
        let (from, raw) = (PortId(PORTS[at]), random_frame(random, PORTS[at], 10_000 + number));
        let (tables, frame) = (dataplane.tables(), Frame::parse(&raw).unwrap());
        let told = trace(&tables, &fdb, &frame, Ingress::Port(from), Instant::now());
        let mut expected = Seen::now(&dataplane, &PORTS);
        expected.add(from, &told.outcome);
        // Once the second frame is counted, the first frame has been fully processed.
        expected.drop(DropReason::LinkLocal, 1);
        let last = [&LINK_LOCAL.0[..], &mac(from.0).0, &[0; 48]].concat();
        for bytes in [frame.bytes(), &last] {
            send(senders[at].as_raw_fd(), bytes, MsgFlags::empty()).unwrap();
        }
        // The container may get an ICMP error or a reset because its packet is undeliverable.
        let is_told = told.decision.verdict == Verdict::Nat && told.outcome != Outcome::Answered;
        let begin = Instant::now();
        loop {
            let mut seen = Seen::now(&dataplane, &PORTS);
            if is_told {
                seen.sent.insert(from, expected.sent[&from]);
            }
            if seen == expected {
                break;
            }
            let what = Summary(frame.bytes());
            assert!(begin.elapsed() < DEADLINE, "{what} from {from}: {told:?}\n{seen:?}\n{expected:?}");
            thread::sleep(PAUSE);
        }
        let outcome = format!("{:?}", told.outcome);
        *outcomes.entry(outcome.split(['(', ' ']).next().unwrap_or_default().into()).or_default() += 1;
    }
    println!("{outcomes:?}");
    for outcome in ["Delivered", "Tunneled", "Flooded", "Answered", "Forwarded", "Dropped"] {
        assert!(outcomes.get(outcome).is_some_and(|count| *count > 5), "{outcomes:?}");
    }
}
