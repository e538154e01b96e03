//! Tests of the NAT gateway between containers and external hosts. The data plane runs in its own namespace. It is connected to a
//! router whose other link has a smaller MTU.

use std::io::{ErrorKind, IoSlice};
use std::os::fd::AsFd;
use std::process::Command;

use vswitch_gateway::Listener;

use super::*;
use vswitch_proto::wire::vxlan;
use vswitch_sys::{icmp, udp};

mod tcp;

with_each_engine!(
    every_remote_host_sees_the_same_port,
    datagrams_of_any_length_arrive,
    many_datagrams_at_once_stay_what_they_are,
    a_container_is_told_what_went_wrong,
    hosts_beyond_the_network_answer_pings,
    a_published_port_shows_its_clients,
);

const PORT: u32 = 1;
const PATH_MTU: usize = 1300;

/// The test addresses for one IP version.
#[derive(Clone, Copy)]
struct Family {
    container: &'static str,
    gateway: &'static str,
    host: &'static str,
    /// Another address of the host.
    host_too: &'static str,
    router: &'static str,
    remote: &'static str,
    remote_too: &'static str,
    loopback: &'static str,
    is_ipv6: bool,
}

const FAMILIES: [Family; 2] = [
    Family {
        container: "172.17.0.2",
        gateway: "172.17.0.1",
        host: "198.51.100.1",
        host_too: "198.51.100.2",
        router: "198.51.100.254",
        remote: "203.0.113.9",
        remote_too: "203.0.113.10",
        loopback: "127.0.0.1",
        is_ipv6: false,
    },
    Family {
        container: "fd00::2",
        gateway: "fd00::1",
        host: "2001:db8:1::1",
        host_too: "2001:db8:1::2",
        router: "2001:db8:1::fe",
        remote: "2001:db8:2::9",
        remote_too: "2001:db8:2::10",
        loopback: "::1",
        is_ipv6: true,
    },
];

struct World {
    dataplane: Dataplane,
    container: NetNs,
    host: NetNs,
    router: NetNs,
    remote: NetNs,
}

/// Runs `ip` with each line of arguments.
fn ip_in(ns: &NetNs, lines: &str) {
    for line in lines.lines().map(str::trim).filter(|line| !line.is_empty()) {
        let done = ns.run(|| Command::new("ip").args(line.split(' ')).output().unwrap()).unwrap();
        assert!(done.status.success(), "ip {line}: {}", String::from_utf8_lossy(&done.stderr));
    }
}

/// Connects two namespaces with a veth pair.
fn plug_cable((a, a_name): (&NetNs, &str), (b, b_name): (&NetNs, &str)) {
    let other = format!("/proc/{}/fd/{}", std::process::id(), b.as_fd().as_raw_fd());
    ip_in(a, &format!("link add {a_name} type veth peer name {b_name} netns {other}"));
}

impl World {
    fn new(engine: EngineKind) -> World {
        World::with(engine, TapConfig::default())
    }

    fn with(engine: EngineKind, tap: TapConfig) -> World {
        let [container, host, router, remote] = [(); 4].map(|()| NetNs::create().expect("needs root"));
        for machine in [&host, &router, &remote] {
            // Disable duplicate address detection, so that link-local addresses are also usable immediately.
            let write = || std::fs::write("/proc/sys/net/ipv6/conf/default/accept_dad", "0");
            machine.run(write).unwrap().unwrap();
        }
        plug_cable((&host, "out0"), (&router, "in0"));
        plug_cable((&router, "out0"), (&remote, "in0"));
        ip_in(
            &host,
            "link set lo up
            addr add 198.51.100.1/24 dev out0
            addr add 198.51.100.2/24 dev out0
            addr add 2001:db8:1::1/64 dev out0 nodad
            addr add 2001:db8:1::2/64 dev out0 nodad preferred_lft 0
            link set out0 up
            route add default via 198.51.100.254
            -6 route add default via 2001:db8:1::fe",
        );
        ip_in(
            &router,
            "addr add 198.51.100.254/24 dev in0
            addr add 2001:db8:1::fe/64 dev in0 nodad
            addr add 203.0.113.254/24 dev out0
            addr add 2001:db8:2::fe/64 dev out0 nodad
            link set in0 up
            link set out0 up mtu 1300",
        );
        ip_in(
            &remote,
            "link set lo up
            addr add 203.0.113.9/24 dev in0
            addr add 203.0.113.10/24 dev in0
            addr add 2001:db8:2::9/64 dev in0 nodad
            addr add 2001:db8:2::10/64 dev in0 nodad
            link set in0 up mtu 1300
            route add default via 203.0.113.254
            -6 route add default via 2001:db8:2::fe",
        );
        let forward = || {
            for file in ["ipv4/ip_forward", "ipv6/conf/all/forwarding"] {
                std::fs::write(format!("/proc/sys/net/{file}"), "1").unwrap();
            }
        };
        router.run(forward).unwrap();
        let dataplane = host.run(|| Dataplane::start(config(engine, 2)).unwrap()).unwrap();
        dataplane.publish(World::tables());
        let tap = Tap::open(&container, "eth0", tap).unwrap();
        let link = LinkConfig {
            mac: MacAddr::from_ipv4(ip(PORT)),
            mtu: 1500,
            tx_queue_frames: TX_QUEUE_FRAMES,
            gso_bytes: GSO_BYTES,
            addresses: FAMILIES
                .map(|f| format!("{}/{}", f.container, if f.is_ipv6 { 64 } else { 16 }).parse().unwrap())
                .to_vec(),
            gateways: FAMILIES.map(|family| family.gateway.parse().unwrap()).to_vec(),
            route_metric: 100,
        };
        configure(&container, "eth0", &link).unwrap();
        dataplane.attach(PortId(PORT), tap).unwrap();
        World { dataplane, container, host, router, remote }
    }

    fn tables() -> Tables {
        let mut tables = tables(&[PORT]);
        let (ipv4, ipv6) = (ip(PORT), "fd00::2".parse().unwrap());
        let port = tables.ports.get_mut(&PortId(PORT)).unwrap();
        (port.ipv4, port.ipv6) = (Some(ipv4), Some(ipv6));
        let network = tables.networks.values_mut().next().unwrap();
        let network = Arc::make_mut(network);
        network.gateway.as_mut().unwrap().ipv6 = Some("fd00::1".parse().unwrap());
        network.names.subnets = vec!["172.17.0.0/16".parse().unwrap(), "fd00::/64".parse().unwrap()];
        for ip in [IpAddr::from(ipv4), IpAddr::from(ipv6)] {
            network.neighbors.insert(ip, MacAddr::from_ipv4(ipv4));
        }
        tables
    }
}

/// Binds a UDP socket with a receive timeout in a namespace.
fn bind(ns: &NetNs, ip: &str, port: u16) -> UdpSocket {
    let address = SocketAddr::new(ip.parse().unwrap(), port);
    let socket = ns.run(|| UdpSocket::bind(address)).unwrap().unwrap();
    socket.set_read_timeout(Some(Duration::from_millis(250))).unwrap();
    socket
}

/// Resends a request until a reply arrives, and returns the reply. The first datagrams may be lost during neighbor resolution or
/// path MTU discovery.
fn ask(socket: &UdpSocket, to: SocketAddr, question: &[u8]) -> Vec<u8> {
    let mut answer = vec![0; 70_000];
    let begin = Instant::now();
    while begin.elapsed() < DEADLINE {
        // Any error belongs to an earlier datagram.
        let _ = socket.send_to(question, to);
        if let Ok((length, from)) = socket.recv_from(&mut answer)
            && from == to
        {
            answer.truncate(length);
            return answer;
        }
    }
    panic!("{to} does not answer");
}

/// Runs `f` while replying to every datagram that the sockets receive. `answer` builds each reply.
fn answering<T>(
    servers: &[&UdpSocket],
    answer: impl Fn(SocketAddr, &[u8]) -> Vec<u8> + Sync,
    f: impl FnOnce() -> T,
) -> T {
    let serves = AtomicBool::new(true);
    thread::scope(|scope| {
        for server in servers {
            scope.spawn(|| {
                let mut question = vec![0; 70_000];
                while serves.load(Ordering::Relaxed) {
                    if let Ok((length, from)) = server.recv_from(&mut question) {
                        let _ = server.send_to(&answer(from, &question[..length]), from);
                    }
                }
            });
        }
        // Catch a panic in `f`, so that the servers stop and the test does not hang.
        let done = std::panic::catch_unwind(std::panic::AssertUnwindSafe(f));
        serves.store(false, Ordering::Relaxed);
        done.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

fn every_remote_host_sees_the_same_port(engine: EngineKind) {
    let world = World::new(engine);
    for family in FAMILIES {
        let servers = [bind(&world.remote, family.remote, 700), bind(&world.remote, family.remote_too, 701)];
        let client = bind(&world.container, family.container, 0);
        let seen = answering(
            &[&servers[0], &servers[1]],
            |from, _| from.to_string().into_bytes(),
            || servers.each_ref().map(|server| ask(&client, server.local_addr().unwrap(), b"who am I?")),
        );
        assert_eq!(seen[0], seen[1]);
        let seen: SocketAddr = String::from_utf8(seen[0].clone()).unwrap().parse().unwrap();
        assert_eq!(seen.ip(), family.host.parse::<IpAddr>().unwrap());

        // A host that the container has not sent to cannot reach it through the mapping.
        let stranger = bind(&world.router, family.router, 0);
        let before = world.dataplane.totals().dropped(DropReason::EgressUnknown);
        eventually("the stranger's datagrams were not dropped", || {
            stranger.send_to(b"stranger", seen).unwrap();
            world.dataplane.totals().dropped(DropReason::EgressUnknown) > before
        });
        servers[0].send_to(b"friend", seen).unwrap();
        client.set_read_timeout(Some(DEADLINE)).unwrap();
        let mut got = [0; 100];
        loop {
            let (length, from) = client.recv_from(&mut got).unwrap();
            assert_ne!(from.ip(), family.router.parse::<IpAddr>().unwrap());
            if got[..length] == *b"friend" {
                break;
            }
        }
    }
    let flows = world.dataplane.flows().unwrap();
    assert!(flows.len() == 2 && flows.iter().all(|flow| flow.state == "answered"), "{flows:?}");
}

fn datagrams_of_any_length_arrive(engine: EngineKind) {
    let world = World::new(engine);
    for family in FAMILIES {
        let server = bind(&world.remote, family.remote, 700);
        let client = bind(&world.container, family.container, 0);
        answering(
            &[&server],
            |_, question| question.to_vec(),
            || {
                for length in [0, 1, 1200, PATH_MTU, 1472, 1500, 9000, 65_000] {
                    let mut question = vec![0; length.next_multiple_of(8)];
                    Pattern(1 + length as u64).fill(&mut question);
                    question.truncate(length);
                    // Replies to the previous request may still arrive.
                    let to = server.local_addr().unwrap();
                    eventually("an answer is not what was sent", || ask(&client, to, &question) == question);
                }
            },
        );
    }
}

/// The kernels on both sides send batches of datagrams with UDP GSO.
fn many_datagrams_at_once_stay_what_they_are(engine: EngineKind) {
    const COUNT: usize = 40;
    let world = World::new(engine);
    for family in FAMILIES {
        let far = bind(&world.remote, family.remote, 700);
        let near = bind(&world.container, family.container, 600);
        // Exchange one datagram first, so that each side knows the other's address.
        let host: SocketAddr = answering(
            &[&far],
            |from, _| from.to_string().into_bytes(),
            || {
                let answer = ask(&near, far.local_addr().unwrap(), b"who am I?");
                String::from_utf8(answer).unwrap().parse().unwrap()
            },
        );
        for (from, to, at) in [(&near, far.local_addr().unwrap(), &far), (&far, host, &near)] {
            let payload: Vec<u8> = (0..COUNT).flat_map(|n| vec![n as u8 + 1; 1000]).collect();
            let whole = &payload[..payload.len() - 7];
            eventually("not all datagrams of one message have arrived", || {
                udp::send(from, to, &[IoSlice::new(whole)], Some(1000)).unwrap();
                let mut next = 1;
                let mut datagram = [0; 2000];
                while let Ok(length) = at.recv(&mut datagram) {
                    let is_it = length == if next == COUNT { 993 } else { 1000 };
                    if is_it && datagram[..length].iter().all(|byte| usize::from(*byte) == next) {
                        next += 1;
                    }
                }
                next == COUNT + 1
            });
        }
    }
}

fn a_container_is_told_what_went_wrong(engine: EngineKind) {
    let world = World::new(engine);
    for family in FAMILIES {
        let closed = SocketAddr::new(family.remote.parse().unwrap(), 9);
        let client = bind(&world.container, family.container, 0);
        client.connect(closed).unwrap();
        eventually("a closed port does not refuse", || {
            let sent = client.send(b"anybody?");
            sent.and_then(|_| client.recv(&mut [0; 8]))
                .is_err_and(|e| e.kind() == ErrorKind::ConnectionRefused)
        });

        // Trace the route to the destination: the gateway, the router, and the destination itself.
        let tracer = bind(&world.container, family.container, 0);
        udp::keep_failures(&tracer, family.is_ipv6).unwrap();
        for (hops, expected) in [(1, family.gateway), (2, family.router), (3, family.remote)] {
            udp::set_hops(&tracer, family.is_ipv6, hops).unwrap();
            eventually("a hop does not show", || {
                let _ = tracer.send_to(b"where?", closed);
                let _ = tracer.recv(&mut [0; 8]);
                let failure = udp::next_failure(&tracer, &mut [0; 100]);
                let report = failure.ok().and_then(|failure| failure.report);
                report.is_some_and(|report| report.reporter == expected.parse::<IpAddr>().unwrap())
            });
        }

        let client = bind(&world.container, family.container, 0);
        udp::set_may_fragment(&client, family.is_ipv6, false).unwrap();
        udp::keep_failures(&client, family.is_ipv6).unwrap();
        eventually("the container does not learn the MTU of the path", || {
            let _ = client.send_to(&[0; PATH_MTU], closed);
            let failure = udp::next_failure(&client, &mut [0; 100]);
            failure.is_ok_and(|failure| (failure.errno, failure.info) == (libc::EMSGSIZE, PATH_MTU as u32))
        });
    }
}

fn hosts_beyond_the_network_answer_pings(engine: EngineKind) {
    let world = World::new(engine);
    for family in FAMILIES {
        // Ping a host two hops away, and the gateway itself, which must reassemble a large request.
        for (to, bytes) in [(family.remote, 64), (family.remote, 4000), (family.gateway, 4000)] {
            let (socket, kind) = world.container.run(|| icmp::open_echo(family.is_ipv6)).unwrap().unwrap();
            let socket = UdpSocket::from(socket);
            socket.set_nonblocking(false).unwrap();
            socket.set_read_timeout(Some(Duration::from_millis(250))).unwrap();
            socket.connect(SocketAddr::new(to.parse().unwrap(), 0)).unwrap();
            let mut request = vec![if family.is_ipv6 { 128 } else { 8 }, 0, 0, 0, 0x12, 0x34, 0, 7];
            request.resize(8 + bytes, 0x5a);
            if !family.is_ipv6 {
                let sum = vswitch_proto::wire::checksum::Sum::default().bytes(&request);
                request[2..4].copy_from_slice(&sum.checksum().to_be_bytes());
            }
            eventually("there is no answer", || {
                let _ = socket.send(&request);
                let mut reply = vec![0; 5000];
                let Ok(length) = socket.recv(&mut reply) else { return false };
                let at = if kind == icmp::EchoSocketKind::Raw && !family.is_ipv6 { 20 } else { 0 };
                let reply = &reply[at..length];
                // Ignore the identifier, because the kernel chooses it for ping sockets.
                reply[0] == if family.is_ipv6 { 129 } else { 0 } && reply[6..] == request[6..]
            });
        }
    }
}

fn a_published_port_shows_its_clients(engine: EngineKind) {
    let world = World::new(engine);
    let sockets = FAMILIES.map(|family| {
        let any = if family.is_ipv6 { "::" } else { "0.0.0.0" };
        let listener = Listener::Udp(bind_only(&world.host, any, 5300));
        Publication { listener, container_port: 53 }
    });
    world.dataplane.publish_ports(PortId(PORT), sockets.into()).unwrap();
    for family in FAMILIES {
        let server = bind(&world.container, family.container, 53);
        let whoami = |from: SocketAddr, _: &[u8]| from.to_string().into_bytes();
        answering(&[&server], whoami, || {
            for host in [family.host, family.host_too] {
                let client = bind(&world.remote, family.remote, 0);
                let seen = ask(&client, SocketAddr::new(host.parse().unwrap(), 5300), b"who am I?");
                assert_eq!(String::from_utf8(seen).unwrap(), client.local_addr().unwrap().to_string());
            }
            // A reply to this port would reach the remote tunnel endpoint as a VXLAN frame.
            let endpoint = bind(&world.remote, family.remote, vxlan::PORT);
            endpoint.send_to(b"who am I?", (family.host, 5300)).unwrap();
            let client = bind(&world.remote, family.remote, 0);
            ask(&client, SocketAddr::new(family.host.parse().unwrap(), 5300), b"who am I?");
            endpoint.set_nonblocking(true).unwrap();
            assert_eq!(endpoint.recv(&mut [0; 100]).unwrap_err().kind(), ErrorKind::WouldBlock);
            let client = bind(&world.host, family.loopback, 0);
            let seen = ask(&client, SocketAddr::new(family.loopback.parse().unwrap(), 5300), b"who am I?");
            let seen: SocketAddr = String::from_utf8(seen).unwrap().parse().unwrap();
            assert_eq!(seen.ip(), family.gateway.parse::<IpAddr>().unwrap());
        });

        // Datagrams that the container initiates are also sent from the published port.
        let far = bind(&world.remote, family.remote, 700);
        let seen = answering(&[&far], whoami, || ask(&server, far.local_addr().unwrap(), b"who am I?"));
        assert!(String::from_utf8(seen).unwrap().ends_with(":5300"));
    }
    world.dataplane.publish_ports(PortId(PORT), Vec::new()).unwrap();
    let free = || world.host.run(|| UdpSocket::bind("[::]:5300")).unwrap().is_ok();
    eventually("the port is not free", free);
}

/// Binds a socket for a single IP version.
fn bind_only(ns: &NetNs, ip: &str, port: u16) -> UdpSocket {
    use nix::sys::socket::sockopt::Ipv6V6Only;
    use nix::sys::socket::{SockaddrStorage, bind};

    let address = SocketAddr::new(ip.parse().unwrap(), port);
    let family = if address.is_ipv6() { AddressFamily::Inet6 } else { AddressFamily::Inet };
    let open = || socket(family, SockType::Datagram, SockFlag::empty(), None).unwrap();
    let socket = ns.run(open).unwrap();
    if address.is_ipv6() {
        setsockopt(&socket, Ipv6V6Only, &true).unwrap();
    }
    bind(socket.as_raw_fd(), &SockaddrStorage::from(address)).unwrap();
    socket.into()
}
