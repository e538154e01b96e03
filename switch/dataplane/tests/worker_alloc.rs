//! Checks that workers allocate no memory when they forward frames, with either I/O engine. A custom allocator counts the
//! allocations of worker threads. The tests use real TAPs, and cover local and tunneled traffic, registered and learned
//! addresses, and flooding.
#![allow(clippy::unwrap_used, reason = "a test may panic")]
#![expect(unsafe_code, reason = "an allocator can only be counted by being one")]

vswitch_needs::needs!(Namespaces);

use std::alloc::{GlobalAlloc, Layout, System};
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::num::NonZeroUsize;
use std::os::fd::{AsFd, AsRawFd};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use vswitch_datapath::tables::{Network, Overlay, Port, Role, Tables};
use vswitch_dataplane::tap::{Tap, TapConfig};
use vswitch_dataplane::underlay::{Underlay, UnderlayConfig};
use vswitch_dataplane::worker::{Dataplane, DataplaneConfig, EngineError, EngineKind};
use vswitch_netlink::{GSO_BYTES, LinkConfig, TX_QUEUE_FRAMES, configure};
use vswitch_proto::id::{MacAddr, PortId, Vni};
use vswitch_sys::netns::NetNs;

struct Counting;

static IS_COUNTING: AtomicBool = AtomicBool::new(false);
static ALLOCATIONS: AtomicU64 = AtomicU64::new(0);

// SAFETY: every method forwards its arguments to the system allocator and returns its result. Counting uses only an addition and
// a system call, neither of which allocates.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if IS_COUNTING.load(Ordering::Relaxed) && is_worker() {
            ALLOCATIONS.fetch_add(1, Ordering::Relaxed);
        }
        // SAFETY: the caller upholds the contract of `alloc`, which is the same for `System`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        // SAFETY: the caller upholds the contract of `dealloc`, and `pointer` came from `System`.
        unsafe { System.dealloc(pointer, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

/// Whether the calling thread is a worker, judging by its name. The kernel truncates thread names to 15 bytes.
fn is_worker() -> bool {
    let mut name = [0u8; 16];
    // SAFETY: PR_GET_NAME writes at most 16 bytes at the pointer.
    unsafe { libc::prctl(libc::PR_GET_NAME, name.as_mut_ptr()) };
    name.starts_with(b"vswitch-worker")
}

/// Maximum time to wait for an expected event.
const DEADLINE: Duration = Duration::from_secs(60);

/// Time after which a datagram is considered lost. The kernel drops some datagrams when other tests fill its queues.
const LATE: Duration = Duration::from_secs(1);

/// Datagrams sent in each direction of a round.
const DATAGRAMS: usize = 3000;
/// Number of datagrams in flight. It is small enough to fit in a socket's receive buffer.
const WINDOW: usize = 50;
/// Maximum number of rounds until one must be free of allocations. Each port's backlog and each queue of the I/O engine allocates
/// once, when the load first needs it.
const ROUNDS: usize = 7;
/// Bytes sent in each direction of a round. They fill each buffer of a ring several times, in frames of 64 KB.
const TRANSFER_BYTES: usize = 32 << 20;
/// The warm-up phase is `1 / WARM_UP` of a round. It lets the workers allocate their long-lived buffers.
const WARM_UP: usize = 4;

/// MTU of the containers in bytes, both with and without a tunnel.
const MTU: u32 = 1450;

/// Whether the containers' addresses are registered in the tables or learned from traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Addresses {
    Registered,
    /// The addresses are not in the tables, and the other host is configured as a static remote.
    Learned,
}

fn ip(port: u32) -> Ipv4Addr {
    Ipv4Addr::new(172, 17, 0, port as u8)
}

fn mac(port: u32) -> MacAddr {
    MacAddr::from_ipv4(ip(port))
}

/// Returns the tunnel endpoint of the host that has this port.
fn vtep(port: u32) -> IpAddr {
    IpAddr::from([10, 9, 0, port as u8])
}

/// Builds tables for these local ports, and optionally for one port on another host.
fn tables(ports: &[u32], remote: Option<u32>, addresses: Addresses) -> Tables {
    let vni = Vni::new(1).unwrap();
    let is_registered = addresses == Addresses::Registered;
    let mut network = Network::default();
    let mut tables = Tables::default();
    for &port in ports {
        network.ports.push(PortId(port));
        if is_registered {
            network.endpoints.insert(mac(port), PortId(port));
        }
        let own = if is_registered { mac(port) } else { MacAddr([6; 6]) };
        tables.ports.insert(
            PortId(port),
            Port { role: Role::Endpoint, vni, mac: own, mtu: MTU, ipv4: None, ipv6: None },
        );
    }
    network.overlay = remote.map(|remote| Overlay {
        remote_ports: Default::default(),
        vtep: vtep(ports[0]),
        remotes: is_registered.then(|| (mac(remote), vtep(remote))).into_iter().collect(),
        flood_vteps: vec![vtep(remote)],
        static_vteps: if is_registered { vec![] } else { vec![vtep(remote)] },
        inner_vlan: false,
    });
    network.neighbors =
        remote.filter(|_| is_registered).map(|n| (ip(n).into(), mac(n))).into_iter().collect();
    tables.vteps.extend(remote.filter(|_| is_registered).map(vtep));
    tables.networks.insert(vni, network.into());
    tables
}

fn netns() -> NetNs {
    NetNs::create().unwrap_or_else(|e| panic!("needs root: {e}"))
}

fn container(dataplane: &Dataplane, port: u32) -> NetNs {
    let ns = netns();
    let tap = Tap::open(&ns, "eth0", TapConfig::default()).unwrap();
    let link = LinkConfig {
        mac: mac(port),
        mtu: MTU,
        tx_queue_frames: TX_QUEUE_FRAMES,
        gso_bytes: GSO_BYTES,
        addresses: vec![format!("{}/16", ip(port)).parse().unwrap()],
        gateways: vec![],
        route_metric: 100,
    };
    configure(&ns, "eth0", &link).unwrap();
    // By default, neighbor resolution gives up after 3 s, and a busy machine may not run the workers within that time.
    ns.run(|| std::fs::write("/proc/sys/net/ipv4/neigh/eth0/mcast_solicit", "30")).unwrap().unwrap();
    dataplane.attach(PortId(port), tap).unwrap();
    ns
}

fn udp(ns: &NetNs, port: u32) -> UdpSocket {
    let socket = ns.run(|| UdpSocket::bind((IpAddr::V4(ip(port)), 0)).unwrap()).unwrap();
    socket.set_read_timeout(Some(LATE)).unwrap();
    socket
}

/// Sends a window of datagrams and receives them, tolerating some loss.
fn exchange_window(from: &UdpSocket, target: SocketAddr, to: &UdpSocket) {
    (0..WINDOW).for_each(|_| assert_eq!(from.send_to(b"hello", target).unwrap(), 5));
    let _all = (0..WINDOW).all(|_| to.recv(&mut [0; 8]).is_ok());
}

/// Sends datagrams in both directions, a window at a time.
fn exchange_datagrams(a: &UdpSocket, b: &UdpSocket, datagrams: usize) {
    for (from, to) in [(a, b), (b, a)] {
        let target: SocketAddr = to.local_addr().unwrap();
        (0..datagrams / WINDOW).for_each(|_| exchange_window(from, target, to));
    }
}

fn transfer(sender: &mut TcpStream, receiver: &mut TcpStream, bytes: usize) {
    thread::scope(|scope| {
        scope.spawn(|| {
            let chunk = [7; 1 << 16];
            (0..bytes / chunk.len()).for_each(|_| sender.write_all(&chunk).unwrap());
        });
        let mut chunk = vec![0; 1 << 16];
        (0..bytes / chunk.len()).for_each(|_| receiver.read_exact(&mut chunk).unwrap());
    });
}

/// Sends datagrams to all containers, a window at a time.
fn flood(from: &UdpSocket, to: &UdpSocket, datagrams: usize) {
    let target = (Ipv4Addr::new(172, 17, 255, 255), to.local_addr().unwrap().port()).into();
    (0..datagrams / WINDOW).for_each(|_| exchange_window(from, target, to));
}

/// Containers 1 and 2 with their connection.
struct Scene {
    containers: [NetNs; 2],
    dataplanes: Vec<Dataplane>,
    /// The host namespaces, which hold the ends of the veth pair between them.
    _hosts: Vec<NetNs>,
}

/// Starts a data plane. Returns `None` and prints the reason if the engine is unavailable.
fn dataplane(engine: EngineKind, workers: usize) -> Option<Dataplane> {
    let dataplane = Dataplane::start(DataplaneConfig {
        workers: NonZeroUsize::new(workers).unwrap(),
        engine: Some(engine),
        on_port_death: Arc::new(|port| panic!("port {port} died")),
        ..DataplaneConfig::default()
    });
    match dataplane {
        Err(EngineError::Unavailable(why)) => {
            println!("{why}");
            vswitch_needs::Need::Missing("io_uring").check();
            None
        }
        dataplane => Some(dataplane.unwrap()),
    }
}

fn one_host(engine: EngineKind, workers: usize, addresses: Addresses) -> Option<Scene> {
    let dataplane = dataplane(engine, workers)?;
    dataplane.publish(tables(&[1, 2], None, addresses));
    let containers = [1, 2].map(|port| container(&dataplane, port));
    Some(Scene { containers, dataplanes: vec![dataplane], _hosts: vec![] })
}

fn ip_command(ns: &NetNs, arguments: &str) {
    let run = || Command::new("ip").args(arguments.split(' ')).output().unwrap();
    let output = ns.run(run).unwrap();
    assert!(output.status.success(), "ip {arguments}: {output:?}");
}

fn two_hosts(engine: EngineKind, workers: usize, addresses: Addresses) -> Option<Scene> {
    let dataplanes = [dataplane(engine, workers)?, dataplane(engine, workers)?];
    let hosts = [netns(), netns()];
    let other = format!("/proc/{}/fd/{}", std::process::id(), hosts[1].as_fd().as_raw_fd());
    ip_command(&hosts[0], &format!("link add u0 type veth peer name u0 netns {other}"));
    for (port, host) in (1..).zip(&hosts) {
        ip_command(host, &format!("address add {}/24 dev u0", vtep(port)));
        ip_command(host, "link set u0 up");
    }
    let containers = [0, 1].map(|index| {
        let (port, remote) = (1 + index as u32, 2 - index as u32);
        let dataplane = &dataplanes[index];
        dataplane.publish(tables(&[port], Some(remote), addresses));
        let config = UnderlayConfig {
            vtep: vtep(port),
            port: 4789,
            sockets: UnderlayConfig::SOCKETS,
            receivers: workers,
            gso: true,
            gro: true,
        };
        let underlay = hosts[index].run(|| Underlay::open(config).unwrap()).unwrap();
        dataplane.set_underlay(Some(underlay)).unwrap();
        container(dataplane, port)
    });
    Some(Scene { containers, dataplanes: dataplanes.into(), _hosts: hosts.into() })
}

/// Waits until each container has resolved the other's address. This takes several attempts if the hosts must learn the
/// addresses.
fn wait_until_joined(a: &UdpSocket, b: &UdpSocket) {
    for (from, to) in [(a, b), (b, a)] {
        let target = to.local_addr().unwrap();
        to.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
        let arrives = || {
            let _ = from.send_to(b"hello", target);
            to.recv(&mut [0; 8]).is_ok()
        };
        assert!((0..100).any(|_| arrives()), "nothing arrives at {target}");
        while to.recv(&mut [0; 8]).is_ok() {}
        to.set_read_timeout(Some(LATE)).unwrap();
    }
}

/// Runs a warm-up, and then returns the number of allocations during one round of traffic in all directions.
fn allocations(scene: &Scene) -> u64 {
    let [a, b] = &scene.containers;
    let (udp_a, udp_b) = (udp(a, 1), udp(b, 2));
    wait_until_joined(&udp_a, &udp_b);
    let any = [a, b].map(|ns| {
        let socket = ns.run(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap()).unwrap();
        socket.set_read_timeout(Some(LATE)).unwrap();
        socket
    });
    udp_a.set_broadcast(true).unwrap();
    udp_b.set_broadcast(true).unwrap();
    let listener = b.run(|| TcpListener::bind((ip(2), 0)).unwrap()).unwrap();
    let address = listener.local_addr().unwrap();
    let mut at_a = a.run(|| TcpStream::connect_timeout(&address, DEADLINE).unwrap()).unwrap();
    let (mut at_b, _) = listener.accept().unwrap();
    at_a.set_read_timeout(Some(DEADLINE)).unwrap();
    at_b.set_read_timeout(Some(DEADLINE)).unwrap();
    let mut traffic = |datagrams: usize, bytes: usize| {
        exchange_datagrams(&udp_a, &udp_b, datagrams);
        flood(&udp_a, &any[1], datagrams);
        flood(&udp_b, &any[0], datagrams);
        transfer(&mut at_a, &mut at_b, bytes);
        transfer(&mut at_b, &mut at_a, bytes);
    };
    traffic(DATAGRAMS / WARM_UP, TRANSFER_BYTES / WARM_UP);
    assert!(ALLOCATIONS.load(Ordering::Relaxed) > 0, "attaching allocates, so the counter counts");
    let mut count = || {
        let before = ALLOCATIONS.load(Ordering::Relaxed);
        traffic(DATAGRAMS, TRANSFER_BYTES);
        ALLOCATIONS.load(Ordering::Relaxed) - before
    };
    // A one-time allocation may occur in any round. A per-frame allocation would occur in every round.
    (0..ROUNDS).map(|_| count()).find(|&count| count == 0).unwrap_or_else(&mut count)
}

/// Checks each I/O engine with one and two workers, and with both kinds of addresses. Address lookup does not depend on the
/// number of workers, so two combinations are enough.
fn check(scene: fn(EngineKind, usize, Addresses) -> Option<Scene>, look: fn(&Dataplane)) {
    IS_COUNTING.store(true, Ordering::Relaxed);
    for engine in [EngineKind::Epoll, EngineKind::Uring] {
        for (workers, addresses) in [(1, Addresses::Registered), (2, Addresses::Learned)] {
            let Some(scene) = scene(engine, workers, addresses) else { continue };
            assert_eq!(allocations(&scene), 0, "{engine}, {workers} workers, {addresses:?}");
            scene.dataplanes.iter().for_each(look);
        }
    }
    IS_COUNTING.store(false, Ordering::Relaxed);
}

/// All cases are in one test, because the allocation counter covers all workers in the process.
#[test]
fn frames_cost_workers_no_allocation() {
    check(one_host, |dataplane| assert!(dataplane.totals().traffic.flooded_frames > 0));
    check(two_hosts, |dataplane| {
        let totals = dataplane.totals();
        assert!(totals.traffic.flooded_frames as usize > DATAGRAMS, "{totals:?}");
        assert!(totals.tunnel.segmented_sends > 0 && totals.tunnel.coalesced_frames > 0, "{totals:?}");
    });
}
