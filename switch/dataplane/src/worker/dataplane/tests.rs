//! Tests with real TAP devices and the kernel's network stack at both ends.

vswitch_needs::needs!(Namespaces);

use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsRawFd;
use std::sync::mpsc::Receiver;
use std::time::Instant;

use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, SockaddrIn, recv, sendto, socket};
use nix::sys::socket::{MsgFlags, setsockopt, sockopt::RcvBufForce, sockopt::ReceiveTimeout};
use nix::sys::time::{TimeVal, TimeValLike};
use vswitch_proto::command::NetworkKind;
use vswitch_proto::id::{MacAddr, Vni};

use super::*;
use crate::tap::{Offloads, Tap, TapConfig};
use vswitch_datapath::forward::DropReason;
use vswitch_datapath::gateway::dns::Servers;
use vswitch_datapath::tables::{Gateway, Network, Port, Role};
use vswitch_netlink::{GSO_BYTES, LinkConfig, TX_QUEUE_FRAMES, configure, delete_link, links};
use vswitch_sys::netns::NetNs;

use names::{
    a_thousand_queries_at_once, names_that_other_servers_know, queries_over_tcp, servers_that_do_not_answer,
};

mod failures;
mod names;

/// Maximum time to wait for an expected event. A passing test never waits this long.
const DEADLINE: Duration = Duration::from_secs(30);

const GATEWAY: Ipv4Addr = Ipv4Addr::new(172, 17, 0, 1);

/// Generates one test per I/O engine, so that a failure names the engine.
macro_rules! with_each_engine {
    ($($name:ident,)*) => {
        mod epoll {
            $(#[test] fn $name() { super::$name(super::EngineKind::Epoll); })*
        }
        mod uring {
            $(#[test] fn $name() {
                match super::Engine::new(super::EngineKind::Uring, 1, super::wake::new_wake().unwrap()) {
                    Ok(_) => super::$name(super::EngineKind::Uring),
                    Err(_) => _ = vswitch_needs::Need::Missing("io_uring").check(),
                }
            })*
        }
    };
}

// These modules must be declared after the macro that they use.
mod gateway;
mod trace;
mod wires;

with_each_engine!(
    tcp_arrives_whole_and_in_large_frames,
    tcp_arrives_whole_without_offloads_too,
    workers_that_poll_on_a_processor_of_their_own_do_the_same,
    the_gateway_answers_a_ping,
    ports_come_and_go_while_traffic_flows,
    removed_interface_is_found,
    a_flow_stays_in_order,
    datagrams_that_are_split_for_a_small_mtu_stay_in_order,
    acks_are_held_for_a_busy_tap_but_not_on_a_wire,
    streams_beside_a_udp_flood_get_every_ack,
    a_port_that_never_stops_sending_can_be_detached,
    a_worker_goes_on_after_its_buffers_were_all_in_use,
    ports_with_much_to_send_take_turns,
    persistent_taps_serve_the_next_data_plane,
    attaching_and_detaching_have_exact_answers,
    frames_from_a_port_without_a_table_entry_are_counted,
    names_that_other_servers_know,
    servers_that_do_not_answer,
    a_thousand_queries_at_once,
    queries_over_tcp,
);

fn config(engine: EngineKind, workers: usize) -> DataplaneConfig {
    DataplaneConfig {
        workers: NonZeroUsize::new(workers).unwrap(),
        engine: Some(engine),
        on_port_death: Arc::new(|port| panic!("port {port} died")),
        ..DataplaneConfig::default()
    }
}

struct Rig {
    dataplane: Dataplane,
    deaths: Receiver<PortId>,
}

impl Rig {
    fn new(engine: EngineKind, workers: usize) -> Rig {
        Rig::with(engine, workers, |_| {})
    }

    fn with(engine: EngineKind, workers: usize, change: impl FnOnce(&mut DataplaneConfig)) -> Rig {
        let (died, deaths) = mpsc::channel();
        let mut config = config(engine, workers);
        config.on_port_death = Arc::new(move |port| died.send(port).unwrap());
        change(&mut config);
        Rig { dataplane: Dataplane::start(config).unwrap(), deaths }
    }

    /// Creates a namespace whose eth0 is attached to this port.
    fn host(&self, port: u32, config: TapConfig) -> NetNs {
        let ns = NetNs::create().expect("needs root");
        plug(&self.dataplane, &ns, port, config);
        ns
    }
}

fn plug(dataplane: &Dataplane, ns: &NetNs, port: u32, config: TapConfig) {
    let tap = Tap::open(ns, "eth0", config).unwrap();
    let link = LinkConfig {
        mac: MacAddr::from_ipv4(ip(port)),
        mtu: 1500,
        tx_queue_frames: TX_QUEUE_FRAMES,
        gso_bytes: GSO_BYTES,
        addresses: vec![format!("{}/16", ip(port)).parse().unwrap()],
        gateways: vec![GATEWAY.into()],
        route_metric: 100,
    };
    configure(ns, "eth0", &link).unwrap();
    // By default, neighbor resolution gives up after 3 s, and a busy machine may not run the workers within that time.
    ns.run(|| std::fs::write("/proc/sys/net/ipv4/neigh/eth0/mcast_solicit", "30")).unwrap().unwrap();
    dataplane.attach(PortId(port), tap).unwrap();
}

fn ip(port: u32) -> Ipv4Addr {
    Ipv4Addr::new(172, 17, 0, 1 + u8::try_from(port).unwrap())
}

/// Builds tables for one network with these ports.
fn tables(ports: &[u32]) -> Tables {
    let vni = Vni::new(1).unwrap();
    let mut tables = Tables::default();
    let gateway = Gateway { mac: MacAddr::from_ipv4(GATEWAY), ipv4: Some(GATEWAY), ipv6: None };
    let mut network = Network { gateway: Some(gateway), ..Network::default() };
    for &port in ports {
        let mac = MacAddr::from_ipv4(ip(port));
        network.ports.push(PortId(port));
        network.endpoints.insert(mac, PortId(port));
        tables
            .ports
            .insert(PortId(port), Port { role: Role::Endpoint, vni, mac, mtu: 1500, ipv4: None, ipv6: None });
    }
    tables.networks.insert(vni, network.into());
    tables
}

/// A byte pattern that repeats only after 2^64 words, so that lost or duplicated data is detected.
struct Pattern(u64);

impl Pattern {
    fn fill(&mut self, buffer: &mut [u8]) {
        for word in buffer.as_chunks_mut::<8>().0 {
            self.0 ^= self.0 << 13;
            self.0 ^= self.0 >> 7;
            self.0 ^= self.0 << 17;
            word.copy_from_slice(&self.0.to_le_bytes());
        }
    }
}

const CHUNK_BYTES: usize = 64 << 10;

/// Sends `chunks` of 64 KiB over one TCP connection and compares every byte.
fn transfer(from: &NetNs, to: &NetNs, to_ip: Ipv4Addr, chunks: usize) {
    let listener = to.run(|| TcpListener::bind((to_ip, 0)).unwrap()).unwrap();
    let address = listener.local_addr().unwrap();
    let mut sender = from.run(|| TcpStream::connect_timeout(&address, DEADLINE).unwrap()).unwrap();
    let (mut receiver, _) = listener.accept().unwrap();
    sender.set_write_timeout(Some(DEADLINE)).unwrap();
    receiver.set_read_timeout(Some(DEADLINE)).unwrap();
    thread::scope(|scope| {
        scope.spawn(move || {
            let (mut pattern, mut chunk) = (Pattern(1), vec![0; CHUNK_BYTES]);
            for _ in 0..chunks {
                pattern.fill(&mut chunk);
                sender.write_all(&chunk).unwrap();
            }
        });
        let (mut pattern, mut expected, mut chunk) = (Pattern(1), vec![0; CHUNK_BYTES], vec![0; CHUNK_BYTES]);
        for n in 0..chunks {
            pattern.fill(&mut expected);
            receiver.read_exact(&mut chunk).unwrap();
            assert!(chunk == expected, "chunk {n} differs");
        }
        assert_eq!(receiver.read(&mut chunk).unwrap(), 0, "more than was sent");
    });
}

fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    let begin = Instant::now();
    while !holds() {
        assert!(begin.elapsed() < DEADLINE, "{what}");
        thread::sleep(Duration::from_millis(2));
    }
}

/// Sends a few datagrams from one host to the other, and returns whether any arrived.
fn reaches(from: &NetNs, to: &NetNs, to_ip: Ipv4Addr) -> bool {
    let receiver = to.run(|| UdpSocket::bind((to_ip, 0)).unwrap()).unwrap();
    let address: SocketAddr = receiver.local_addr().unwrap();
    let sender = from.run(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap()).unwrap();
    receiver.set_read_timeout(Some(Duration::from_millis(250))).unwrap();
    (0..40).any(|_| {
        // Errors such as ENETDOWN just mean that the host is unreachable.
        let _ = sender.send_to(b"hello", address);
        receiver.recv(&mut [0; 16]).is_ok()
    })
}

fn tcp_arrives_whole_and_in_large_frames(engine: EngineKind) {
    const CHUNKS: usize = 320;
    for workers in [1, 2] {
        let rig = Rig::new(engine, workers);
        rig.dataplane.publish(tables(&[1, 2]));
        let (a, b) = (rig.host(1, TapConfig::default()), rig.host(2, TapConfig::default()));
        transfer(&a, &b, ip(2), CHUNKS);
        let sent = rig.dataplane.port_counters(PortId(1)).unwrap();
        let bytes = (CHUNKS * CHUNK_BYTES) as u64;
        assert!(sent.rx_bytes > bytes, "{sent:?}");
        assert!(sent.rx_frames < bytes / 1448 / 4, "segments came one by one: {sent:?}");
        let received = || rig.dataplane.port_counters(PortId(2)).unwrap().tx_bytes;
        eventually("not every byte was counted", || received() > bytes);
        println!("{workers} workers: {} bytes per frame", sent.rx_bytes / sent.rx_frames);
    }
}

fn acks_are_held_for_a_busy_tap_but_not_on_a_wire(engine: EngineKind) {
    for (workers, kind) in [(1, NetworkKind::Addressed), (2, NetworkKind::Addressed), (1, NetworkKind::Wire)]
    {
        let (rig, mut tables) = (Rig::new(engine, workers), tables(&[1, 2]));
        tables.networks.values_mut().for_each(|network| Arc::make_mut(network).kind = kind);
        rig.dataplane.publish(tables);
        let [a, b] = [1, 2].map(|port| rig.host(port, TapConfig { queues: workers, ..TapConfig::default() }));
        let link = Arc::clone(rig.dataplane.output.lock().unwrap().get(PortId(1)).unwrap());
        let has_held = || {
            thread::scope(|scope| {
                let streams = [(); 4].map(|()| scope.spawn(|| transfer(&a, &b, ip(2), 100)));
                let mut has_held = false;
                while !streams.iter().all(std::thread::ScopedJoinHandle::is_finished) {
                    // The senders get ahead while a worker pauses.
                    rig.dataplane.command(0, |_| thread::sleep(Duration::from_millis(2))).unwrap();
                    has_held |= link.holds_acks();
                }
                has_held
            })
        };
        match kind {
            NetworkKind::Wire => assert!(!has_held()),
            _ => eventually("no ACK was held", has_held),
        }
        eventually("the worker cannot sleep", || !link.holds_acks());
    }
}

fn streams_beside_a_udp_flood_get_every_ack(engine: EngineKind) {
    let rig = Rig::new(engine, 1);
    rig.dataplane.publish(tables(&[1, 2]));
    let [a, b] = [1, 2].map(|port| rig.host(port, TapConfig::default()));
    let link = Arc::clone(rig.dataplane.output.lock().unwrap().get(PortId(1)).unwrap());
    let flood = a.run(|| UdpSocket::bind((ip(1), 0)).unwrap()).unwrap();
    assert!(reaches(&a, &b, ip(2)));

    eventually("no ACK was held", || {
        thread::scope(|scope| {
            let streams = [(); 4].map(|()| scope.spawn(|| transfer(&a, &b, ip(2), 100)));
            let mut has_held = false;
            while !streams.iter().all(std::thread::ScopedJoinHandle::is_finished) {
                // The flood and the streams get ahead while the worker pauses.
                let pause =
                    scope.spawn(|| rig.dataplane.command(0, |_| thread::sleep(Duration::from_millis(2))));
                for _ in 0..500 {
                    let _ = flood.send_to(&[0; 64], (ip(2), 9));
                }
                pause.join().unwrap().unwrap();
                has_held |= link.holds_acks();
            }
            has_held
        })
    });

    eventually("an ACK did not arrive", || tcp_counter(&a, "InSegs") == tcp_counter(&b, "OutSegs"));
}

/// Returns one of the kernel's TCP counters for a namespace.
fn tcp_counter(ns: &NetNs, name: &str) -> u64 {
    let snmp = ns.run(|| std::fs::read_to_string("/proc/thread-self/net/snmp").unwrap()).unwrap();
    let mut lines = snmp.lines().filter(|line| line.starts_with("Tcp:"));
    let column = lines.next().unwrap().split(' ').position(|title| title == name).unwrap();
    lines.next().unwrap().split(' ').nth(column).unwrap().parse().unwrap()
}

fn tcp_arrives_whole_without_offloads_too(engine: EngineKind) {
    let rig = Rig::new(engine, 1);
    rig.dataplane.publish(tables(&[1, 2]));
    let plain =
        TapConfig { offloads: Offloads { no_csum: true, ..Offloads::default() }, ..TapConfig::default() };
    let (a, b) = (rig.host(1, plain), rig.host(2, TapConfig::default()));
    transfer(&a, &b, ip(2), 32);
    let sent = rig.dataplane.port_counters(PortId(1)).unwrap();
    assert!(sent.rx_bytes / sent.rx_frames <= 1514, "{sent:?}");
}

fn workers_that_poll_on_a_processor_of_their_own_do_the_same(engine: EngineKind) {
    // Choose any CPU that this thread may run on.
    let allowed = sched_getaffinity(Pid::from_raw(0)).unwrap();
    let cpu = (0..CpuSet::count()).find(|&cpu| allowed.is_set(cpu).unwrap()).unwrap();
    let rig = Rig::with(engine, 1, |config| {
        config.pin_cpus = vec![cpu];
        config.poll = Duration::from_micros(20);
    });
    rig.dataplane.publish(tables(&[1, 2]));
    let (a, b) = (rig.host(1, TapConfig::default()), rig.host(2, TapConfig::default()));
    transfer(&a, &b, ip(2), 64);
    let processors = processors_of_workers();
    assert!(processors.contains(&cpu.to_string()), "{cpu} is in none of {processors:?}");
    assert_eq!(sched_getaffinity(Pid::from_raw(0)).unwrap(), allowed);
}

/// Returns the CPU affinity list of each worker in this process, in the kernel's format. Includes the workers of other tests.
fn processors_of_workers() -> Vec<String> {
    let tasks = std::fs::read_dir("/proc/self/task").unwrap().map(|task| task.unwrap().path());
    let workers = tasks.filter(|task| {
        let name = std::fs::read_to_string(task.join("comm")).unwrap_or_default();
        name.starts_with("vswitch-worker")
    });
    let of_worker = |task: std::path::PathBuf| {
        let status = std::fs::read_to_string(task.join("status")).ok()?;
        let line = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:"));
        Some(line?.trim().to_owned())
    };
    workers.filter_map(of_worker).collect()
}

fn the_gateway_answers_a_ping(engine: EngineKind) {
    let rig = Rig::new(engine, 1);
    rig.dataplane.publish(tables(&[1]));
    let ns = rig.host(1, TapConfig::default());
    let open = || socket(AddressFamily::Inet, SockType::Raw, SockFlag::empty(), SockProtocol::Icmp).unwrap();
    let fd = ns.run(open).unwrap();
    setsockopt(&fd, ReceiveTimeout, &TimeVal::seconds(DEADLINE.as_secs() as i64)).unwrap();
    // Echo request, identifier 0x1234, sequence number 1 (RFC 792), with its checksum.
    let request = [8, 0, 0xe5, 0xca, 0x12, 0x34, 0, 1];
    let to = SockaddrIn::from(std::net::SocketAddrV4::new(GATEWAY, 0));
    sendto(fd.as_raw_fd(), &request, &to, MsgFlags::empty()).unwrap();
    let mut reply = [0; 100];
    let length = recv(fd.as_raw_fd(), &mut reply, MsgFlags::empty()).unwrap();
    assert_eq!(reply[20..length], [0, 0, 0xed, 0xca, 0x12, 0x34, 0, 1]);
    // A frame is counted after it was written, which may be after it was received.
    let sent = || rig.dataplane.port_counters(PortId(1)).unwrap().tx_frames;
    eventually("the answers to ARP and ICMP were not both counted", || sent() >= 2);
}

fn ports_come_and_go_while_traffic_flows(engine: EngineKind) {
    let rig = Rig::new(engine, 2);
    rig.dataplane.publish(tables(&[1, 2]));
    let (a, b) = (rig.host(1, TapConfig::default()), rig.host(2, TapConfig::default()));
    let guest = NetNs::create().expect("needs root");
    let dataplane = &rig.dataplane;
    let flowing = AtomicBool::new(true);
    thread::scope(|scope| {
        let churn = scope.spawn(|| {
            let mut rounds = 0;
            while flowing.load(Ordering::Relaxed) || rounds < 2 {
                let port = 3 + rounds % 100;
                dataplane.publish(tables(&[1, 2, port]));
                plug(dataplane, &guest, port, TapConfig { persistent: true, ..TapConfig::default() });
                assert!(reaches(&guest, &a, ip(1)), "port {port}");
                dataplane.publish(tables(&[1, 2]));
                dataplane.detach(PortId(port)).unwrap().unwrap().delete().unwrap();
                assert!(
                    links(&guest).unwrap().iter().all(|link| link.name == "lo"),
                    "port {port} left its TAP"
                );
                rounds += 1;
            }
            rounds
        });
        transfer(&a, &b, ip(2), 1600);
        flowing.store(false, Ordering::Relaxed);
        println!("{} ports came and went", churn.join().unwrap());
    });
}

fn removed_interface_is_found(engine: EngineKind) {
    let rig = Rig::new(engine, 2);
    rig.dataplane.publish(tables(&[1, 2]));
    let persistent = TapConfig { persistent: true, ..TapConfig::default() };
    let (a, b) = (rig.host(1, TapConfig::default()), rig.host(2, persistent));
    assert!(reaches(&a, &b, ip(2)));
    assert!(delete_link(&b, "eth0").unwrap());
    eventually("it is neither reported nor found", || {
        rig.deaths.try_recv() == Ok(PortId(2)) || rig.dataplane.find_dead() == [PortId(2)]
    });
    // From now on, frames for the port are counted as drops.
    let sender = a.run(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap()).unwrap();
    eventually("no frame for the dead port was counted", || {
        let _ = sender.send_to(b"anybody?", (IpAddr::V4(ip(2)), 9));
        rig.dataplane.totals().dropped(DropReason::TapGone) > 0
    });
    rig.dataplane.detach(PortId(2)).unwrap().unwrap().delete().unwrap();
    // The worker may report the device before or after `find_dead` finds it, or not at all.
    assert!(rig.deaths.try_iter().count() <= 1);
    // A new TAP can be attached to the port.
    plug(&rig.dataplane, &b, 2, persistent);
    assert!(reaches(&a, &b, ip(2)));
    assert_eq!(rig.dataplane.find_dead(), []);
}

fn a_flow_stays_in_order(engine: EngineKind) {
    check_order_of_a_flow(engine, tables(&[1, 2]), &[4]);
}

fn datagrams_that_are_split_for_a_small_mtu_stay_in_order(engine: EngineKind) {
    let mut tables = tables(&[1, 2]);
    let port = tables.ports.get_mut(&PortId(1)).unwrap();
    port.mtu = 1000;
    port.ipv6 = Some("fd00::2".parse().unwrap());

    check_order_of_a_flow(engine, tables, &[4, 4, 4, 4, 1100]);
}

/// Sends numbered datagrams that have these lengths in turn, and checks their order.
fn check_order_of_a_flow(engine: EngineKind, tables: Tables, lengths: &[usize]) {
    const DATAGRAMS: u32 = 20_000;
    // Small enough to fit in a socket's receive buffer.
    const WINDOW: u32 = 100;
    let rig = Rig::new(engine, 2);
    rig.dataplane.publish(tables);
    let (a, b) = (rig.host(1, TapConfig::default()), rig.host(2, TapConfig::default()));
    let sender = a.run(|| UdpSocket::bind((ip(1), 0)).unwrap()).unwrap();
    let receiver = b.run(|| UdpSocket::bind((ip(2), 0)).unwrap()).unwrap();
    receiver.set_read_timeout(Some(DEADLINE)).unwrap();
    sender.connect(receiver.local_addr().unwrap()).unwrap();
    // Resolve the neighbor first. Otherwise the kernel may interleave packets queued during resolution with new packets.
    sender.send(&[0]).unwrap();
    assert_eq!(receiver.recv(&mut [0; 4]).unwrap(), 1);
    for first in (0..DATAGRAMS).step_by(WINDOW as usize) {
        for (n, &length) in (first..first + WINDOW).zip(lengths.iter().cycle()) {
            let mut datagram = n.to_ne_bytes().to_vec();
            datagram.resize(length, 0);
            assert_eq!(sender.send(&datagram).unwrap(), length);
        }
        for n in first..first + WINDOW {
            let mut bytes = [0; 4];
            receiver.recv(&mut bytes).unwrap();
            assert_eq!(u32::from_ne_bytes(bytes), n);
        }
    }
}

fn a_port_that_never_stops_sending_can_be_detached(engine: EngineKind) {
    let rig = Rig::new(engine, 2);
    rig.dataplane.publish(tables(&[1, 2]));
    let (a, b) = (rig.host(1, TapConfig::default()), rig.host(2, TapConfig::default()));
    let sender = a.run(|| UdpSocket::bind((ip(1), 0)).unwrap()).unwrap();
    let flowing = AtomicBool::new(true);
    thread::scope(|scope| {
        scope.spawn(|| {
            while flowing.load(Ordering::Relaxed) {
                // Send to an unused UDP port on the other host. A full queue does not end the loop.
                let _ = sender.send_to(&[0; 1000], (ip(2), 9));
            }
        });
        for _ in 0..50 {
            for port in [1, 2] {
                let tap = rig.dataplane.detach(PortId(port)).unwrap().expect("no worker has it any more");
                rig.dataplane.attach(PortId(port), tap).unwrap();
            }
        }
        flowing.store(false, Ordering::Relaxed);
    });
    assert!(reaches(&a, &b, ip(2)) && reaches(&b, &a, ip(1)));
    rig.dataplane.detach(PortId(1)).unwrap().unwrap().delete().unwrap();
    assert!(links(&a).unwrap().iter().all(|link| link.name == "lo"), "the TAP is still held");
}

fn a_worker_goes_on_after_its_buffers_were_all_in_use(engine: EngineKind) {
    let rig = Rig::new(engine, 1);
    rig.dataplane.publish(tables(&[1, 2]));
    let (a, b) = (rig.host(1, TapConfig::default()), rig.host(2, TapConfig::default()));
    let sender = a.run(|| UdpSocket::bind((ip(1), 0)).unwrap()).unwrap();
    let burst = || (0..5000).for_each(|_| drop(sender.send_to(&[0; 1000], (ip(2), 9))));
    match engine {
        // The epoll engine has a single buffer, which is always free when it reads.
        EngineKind::Epoll => {
            burst();
            assert_eq!(rig.dataplane.totals().traffic.buffer_shortages, 0);
        }
        EngineKind::Uring => eventually("the buffers were never all in use", || {
            burst();
            rig.dataplane.totals().traffic.buffer_shortages > 0
        }),
    }
    assert!(reaches(&a, &b, ip(2)) && reaches(&b, &a, ip(1)));
}

/// Blocks a worker when it detects a removed device. The worker signals on the first channel, and resumes when the test sends on
/// the second.
fn hold_when_a_port_dies(config: &mut DataplaneConfig) -> (Receiver<()>, SyncSender<()>) {
    let (holding, held) = mpsc::sync_channel::<()>(0);
    let (release, released) = mpsc::sync_channel::<()>(0);
    let released = Mutex::new(released);
    config.on_port_death = Arc::new(move |_| {
        holding.send(()).unwrap();
        released.lock().unwrap().recv().unwrap();
    });
    (held, release)
}

/// Two senders fill their TAP queues while the worker is blocked. Afterward, the worker must alternate between them.
fn ports_with_much_to_send_take_turns(engine: EngineKind) {
    vswitch_needs::Need::Root.require();
    // Small enough for a TAP's queue, and for the frames of both senders to fit in the receiver's buffer.
    const EACH: usize = 3000;
    let mut hold = None;
    let rig = Rig::with(engine, 1, |config| hold = Some(hold_when_a_port_dies(config)));
    let (held, release) = hold.unwrap();
    rig.dataplane.publish(tables(&[1, 2, 3, 4]));
    let [a, b, c, doomed] = [1, 2, 3, 4].map(|port| rig.host(port, TapConfig::default()));
    let receiver = c.run(|| UdpSocket::bind((ip(3), 0)).unwrap()).unwrap();
    setsockopt(&receiver, RcvBufForce, &(64 << 20)).unwrap();
    receiver.set_read_timeout(Some(DEADLINE)).unwrap();
    let senders = [(&a, 1), (&b, 2)].map(|(ns, port)| {
        let sender = ns.run(|| UdpSocket::bind((ip(port), 0)).unwrap()).unwrap();
        sender.connect(receiver.local_addr().unwrap()).unwrap();
        // Resolve the neighbor before the worker is blocked.
        sender.send(&[0]).unwrap();
        assert_eq!(receiver.recv(&mut [0; 8]).unwrap(), 1);
        sender
    });

    assert!(delete_link(&doomed, "eth0").unwrap());
    held.recv_timeout(DEADLINE).unwrap();
    for (index, sender) in senders.iter().enumerate() {
        (0..EACH).for_each(|_| assert_eq!(sender.send(&[index as u8; 2]).unwrap(), 2));
    }
    release.send(()).unwrap();

    let mut got = [0; 2];
    for _ in 0..EACH {
        let mut datagram = [0; 8];
        assert_eq!(receiver.recv(&mut datagram).unwrap(), 2);
        got[usize::from(datagram[0])] += 1;
    }
    println!("of the first {EACH} frames {got:?} are of either");
    assert!(got.iter().all(|&frames| frames > EACH / 3), "{got:?}");
}

fn persistent_taps_serve_the_next_data_plane(engine: EngineKind) {
    let persistent = TapConfig { persistent: true, ..TapConfig::default() };
    let (a, b) = (NetNs::create().expect("needs root"), NetNs::create().expect("needs root"));
    for _ in 0..2 {
        let rig = Rig::new(engine, 2);
        rig.dataplane.publish(tables(&[1, 2]));
        plug(&rig.dataplane, &a, 1, persistent);
        plug(&rig.dataplane, &b, 2, persistent);
        assert!(reaches(&a, &b, ip(2)));
        drop(rig.dataplane);
        assert!(links(&a).unwrap().iter().any(|link| link.name == "eth0"));
    }
}

fn attaching_and_detaching_have_exact_answers(engine: EngineKind) {
    let rig = Rig::new(engine, 2);
    let ns = rig.host(1, TapConfig::default());
    let other = Tap::open(&ns, "eth1", TapConfig::default()).unwrap();
    assert!(matches!(rig.dataplane.attach(PortId(1), other), Err(AttachError::Attached(PortId(1)))));
    assert!(rig.dataplane.port_counters(PortId(1)).is_some());
    assert!(rig.dataplane.detach(PortId(1)).unwrap().is_some());
    assert!(rig.dataplane.detach(PortId(1)).unwrap().is_none());
    assert_eq!(rig.dataplane.port_counters(PortId(1)), None);
    assert!(links(&ns).unwrap().iter().all(|link| link.name == "lo"), "refused and detached TAPs are closed");
}

fn frames_from_a_port_without_a_table_entry_are_counted(engine: EngineKind) {
    let rig = Rig::new(engine, 1);
    let ns = rig.host(1, TapConfig::default());
    let sender = ns.run(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap()).unwrap();
    eventually("nothing was dropped", || {
        let _ = sender.send_to(b"anybody?", (ip(2), 9));
        rig.dataplane.totals().dropped(DropReason::UnknownPort) > 0
    });
    let counters = || rig.dataplane.port_counters(PortId(1)).unwrap();
    eventually("nothing was counted for the port", || counters().rx_dropped > 0);
    assert_eq!(counters().tx_frames, 0);
}
