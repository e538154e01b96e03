//! Many connections, and containers that overload the gateway.

use std::fs;
use std::io::{Read, Write};
use std::net::{IpAddr, TcpListener, TcpStream, UdpSocket};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::ensure;
use etherparse::PacketBuilder;
use vswitch_sys::limits;
use vswitch_tests::attack::Attacker;
use vswitch_tests::netns::inside;
use vswitch_tests::outside::{OTHER_SERVER, SERVER, SILENT};
use vswitch_tests::packet::Packet;
use vswitch_tests::wait::{DEADLINE, eventually, wait_until};

use super::datagrams::any;
use super::in_kernel::wait_until_ready;
use super::site::{Site, exchange, patient};

/// Number of connections that are opened one after the other.
const SEQUENTIAL: u32 = 2000;

/// Number of connections that are open at the same time.
const PARALLEL: u32 = 500;

/// Ephemeral port range of the machine. It has fewer ports than the test has connections, so ports must be reused at once.
const PORTS: &str = "32768 33767";

/// Number of round trips that one container makes while another overloads the gateway.
const ROUND_TRIPS: u32 = 200;

/// Accepts `count` connections and echoes the first bytes of each. Each connection stays open until its client closes it.
fn answer(listener: &TcpListener, count: u32) {
    thread::scope(|scope| {
        for _ in 0..count {
            let (stream, _) = listener.accept().expect("there is a client");
            let mut stream = patient(stream);
            scope.spawn(move || {
                let mut request = [0; 4];
                stream.read_exact(&mut request).expect("the request arrives");
                stream.write_all(&request).expect("it is connected");
                assert_eq!(stream.read(&mut request).expect("the end follows"), 0);
            });
        }
    });
}

fn ask(mut stream: &TcpStream, number: u32) {
    stream.write_all(&number.to_be_bytes()).expect("it is connected");
    let mut answer = [0; 4];
    stream.read_exact(&mut answer).unwrap_or_else(|e| panic!("connection {number}: {e}"));
    assert_eq!(answer, number.to_be_bytes());
}

pub fn descriptors(site: &Site) -> usize {
    fs::read_dir(site.lab.path(format!("/proc/{}/fd", site.lab.daemon_pid()))).expect("it runs").count()
}

/// Number of spare sockets that a worker keeps ready for offloaded connections, for IPv4 and IPv6 together.
const SPARE: usize = 64;

#[test]
fn many_connections_are_open_at_once() {
    open_many(&[], SPARE);
}

#[test]
fn many_connections_are_open_at_once_by_sockets() {
    open_many(&["--gateway=sockets"], 0);
}

/// Opens many connections, first sequentially and then concurrently. Afterward, at most `spare` additional file descriptors may
/// remain open.
fn open_many(arguments: &[&str], spare: usize) {
    // This process holds both ends of each connection, and the shell's limit may be only 1024 file descriptors.
    limits::raise_descriptors(None);
    let mut site = Site::with(arguments);
    site.lab.term();
    inside(&site.netns(), || fs::write("/proc/sys/net/ipv4/ip_local_port_range", PORTS)).unwrap();
    site.lab.start();
    site.run("c", &["--net=net"]);
    let netns = site.lab.netns("c");
    let listener = site.outside.listen((SERVER[0], 0));
    let to = listener.local_addr().unwrap();
    let connect = || patient(TcpStream::connect_timeout(&to, DEADLINE).expect("it listens"));
    // A worker opens some permanent file descriptors for its first connection.
    drop(site.pair("c", SERVER[0]));
    let before = descriptors(&site) + spare;
    thread::scope(|scope| {
        scope.spawn(|| answer(&listener, SEQUENTIAL + PARALLEL));
        inside(&netns, || (0..SEQUENTIAL).for_each(|number| ask(&connect(), number)));
        let streams = inside(&netns, || (0..PARALLEL).map(|_| connect()).collect::<Vec<_>>());
        assert!(descriptors(&site) >= PARALLEL as usize);
        assert!(site.lab.ok(&["flow", "ls", "--container", "c"]).lines().count() > PARALLEL as usize);
        for (number, stream) in streams.iter().enumerate() {
            ask(stream, number as u32);
        }
    });
    eventually("no flow is left", || {
        let (flows, now) = (site.lab.ok(&["flow", "ls"]), descriptors(&site));
        ensure!(flows.lines().count() == 1 && now <= before, "{now} descriptors, before {before}: {flows}");
        Ok(())
    });
}

/// Returns the number of SYN retransmissions in a container.
pub fn repeated(netns: &std::path::Path) -> u64 {
    let text = inside(netns, || fs::read_to_string("/proc/thread-self/net/netstat")).unwrap();
    let mut lines = text.lines().filter(|line| line.starts_with("TcpExt:"));
    let (names, values) = (lines.next().unwrap().split(' '), lines.next().unwrap().split(' '));
    let found = names.zip(values).find(|(name, _)| *name == "TCPSynRetrans");
    found.expect("the kernel counts them").1.parse().unwrap()
}

/// Closed connections are kept for two seconds. In that time, the test opens far more connections than the container's limit.
#[test]
fn closed_connections_make_room_for_new_ones() {
    let mut site = Site::with(&["--workers=1", "--gateway=auto"]);
    site.lab.term();
    site.lab.limit_descriptors(1024);
    site.lab.start();
    site.run("c", &["--net=net"]);
    wait_until_ready(&site);
    let netns = site.lab.netns("c");
    let listener = site.outside.listen((SERVER[0], 0));
    let to = listener.local_addr().unwrap();
    let connect = || patient(TcpStream::connect_timeout(&to, DEADLINE).expect("it listens"));
    thread::scope(|scope| {
        scope.spawn(|| answer(&listener, 5000));
        inside(&netns, || (0..5000).for_each(|number| ask(&connect(), number)));
    });
    assert_eq!((repeated(&netns), site.dropped("egress_flows")), (0, 0));
    let stats = site.lab.stats().gateway;
    assert!(stats.translated_flows > 5000 && stats.displaced_flows > 1000, "{stats:?}");
}

#[derive(Debug, Clone, Copy)]
enum Overload {
    /// A TCP connection that sends as fast as it can.
    Upload,
    /// A TCP connection that receives as fast as it can.
    Download,
    /// Datagrams to one destination.
    Datagrams,
    /// A datagram from each port to many destinations.
    Sources,
    /// TCP handshakes with a destination that never answers.
    Handshakes,
    /// TCP segments that belong to no connection.
    Strays,
}

impl Overload {
    const ALL: [Overload; 6] = [
        Overload::Upload,
        Overload::Download,
        Overload::Datagrams,
        Overload::Sources,
        Overload::Handshakes,
        Overload::Strays,
    ];

    /// Returns the drop reason that shows that the container was limited.
    fn reason(self) -> Option<&'static str> {
        match self {
            Overload::Handshakes => Some("egress_flows"),
            Overload::Strays => Some("egress_unknown"),
            // The container's own oldest NAT mappings are evicted for the new ones.
            Overload::Sources => None,
            Overload::Upload | Overload::Download | Overload::Datagrams => None,
        }
    }

    fn start(self, site: &Site) -> Attacker {
        match self {
            Overload::Upload | Overload::Download => {
                let (inner, outer) = site.pair("bad", OTHER_SERVER[0]);
                if matches!(self, Overload::Upload) { endless(inner, outer) } else { endless(outer, inner) }
            }
            Overload::Datagrams => {
                let socket = site.bind("bad", any(OTHER_SERVER[0]));
                let _ = socket.connect((OTHER_SERVER[0], 9));
                // Sends can fail because nothing listens on the port.
                Attacker::repeating(vec![Box::new(move || socket.send(&[7; 100]).is_ok())])
            }
            Overload::Sources => {
                let netns = site.lab.netns("bad");
                let send = || UdpSocket::bind("0.0.0.0:0")?.send_to(b"x", (OTHER_SERVER[0], 9));
                let send_many = move || inside(&netns, || (0..100).all(|_| send().is_ok()));
                Attacker::repeating(vec![Box::new(send_many)])
            }
            Overload::Handshakes => raw(site, SILENT[0], true),
            Overload::Strays => raw(site, OTHER_SERVER[0], false),
        }
    }
}

/// Sends and receives as fast as possible.
fn endless(mut from: TcpStream, mut to: TcpStream) -> Attacker {
    from.set_write_timeout(Some(Duration::from_secs(1))).expect("it is not zero");
    to.set_read_timeout(Some(Duration::from_secs(1))).expect("it is not zero");
    let mut buffer = vec![0; 1 << 16];
    Attacker::repeating(vec![
        Box::new(move || from.write(&[7; 1 << 16]).is_ok()),
        Box::new(move || to.read(&mut buffer).is_ok()),
    ])
}

/// Sends TCP segments from all ports of the container `bad`.
fn raw(site: &Site, to: IpAddr, is_syn: bool) -> Attacker {
    let mac = site.lab.mac("bad", "net");
    let own: std::net::Ipv4Addr = site.lab.address("bad", "net").parse().unwrap();
    let IpAddr::V4(to) = to else { panic!("{to} is IPv4") };
    let socket = Packet::open(&site.lab.netns("bad"), "eth0");
    let mut port = 0_u16;
    Attacker::repeating(vec![Box::new(move || {
        port = port.wrapping_add(1);
        let packet = PacketBuilder::ethernet2(mac.0, [2, 0x42, 10, 3, 0, 1]);
        let packet = packet.ipv4(own.octets(), to.octets(), 64).tcp(port, 80, 1, 64_000);
        let packet = if is_syn { packet.syn() } else { packet.ack(7) };
        let mut frame = Vec::new();
        packet.write(&mut frame, &[]).is_ok() && socket.send(&frame).is_ok()
    })])
}

#[test]
fn an_overloading_container_costs_others_nothing() {
    let site = Site::with(&[]);
    site.run("bad", &["--net=net"]);
    site.run("good", &["--net=net", "-p", "8080:80"]);
    let far = site.outside.bind((SERVER[0], 0));
    let near = site.bind("good", any(SERVER[0]));
    near.connect(far.local_addr().unwrap()).unwrap();
    far.set_read_timeout(Some(DEADLINE)).unwrap();
    let published = site.listen("good", (site.address("good", SERVER[0]), 80));
    for overload in Overload::ALL {
        let before = overload.reason().map(|reason| site.dropped(reason));
        let attacker = overload.start(&site);
        if let (Some(reason), Some(before)) = (overload.reason(), before) {
            site.wait_for_drops(reason, before);
        }
        for number in 0..ROUND_TRIPS {
            let mut buffer = [0; 8];
            near.send(&number.to_be_bytes()).unwrap();
            let (bytes, from) = far.recv_from(&mut buffer).unwrap_or_else(|e| panic!("{overload:?}: {e}"));
            assert_eq!(buffer[..bytes], number.to_be_bytes(), "{overload:?}");
            far.send_to(&buffer[..bytes], from).unwrap();
            let bytes = near.recv(&mut buffer).unwrap_or_else(|e| panic!("{overload:?}: {e}"));
            assert_eq!(buffer[..bytes], number.to_be_bytes(), "{overload:?}");
        }
        let (inner, outer) = site.pair("good", SERVER[0]);
        exchange(&inner, &outer, 4 << 20);
        let client = site.outside.dial((vswitch_tests::outside::address(0)[0], 8080).into()).unwrap();
        exchange(&patient(client), &patient(published.accept().unwrap().0), 1 << 20);
        drop(attacker);
    }
}

/// Returns the daemon's resident memory in KiB.
pub fn memory(site: &Site) -> u64 {
    let status = fs::read_to_string(site.lab.path(format!("/proc/{}/status", site.lab.daemon_pid())));
    let status = status.expect("it runs");
    let value = status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.split_whitespace().next());
    value.and_then(|value| value.parse().ok()).expect("a number")
}

/// Transfers ten gigabytes in each direction over one connection while other connections open and close. Repeats until the time
/// is up.
#[test]
#[ignore = "minutes: make soak"]
fn soak_gateway() {
    const BYTES: usize = 10 << 30;
    const OTHERS: u32 = 200;
    let seconds = std::env::var("SOAK_SECONDS").map_or(600, |text| text.parse().expect("it is a number"));
    let end = Instant::now() + Duration::from_secs(seconds);
    let site = Site::new();
    let netns = site.lab.netns("c");
    SERVER.into_iter().for_each(|server| drop(site.pair("c", server)));
    let mut first = None;
    for server in SERVER.into_iter().cycle() {
        let (inner, outer) = site.pair("c", server);
        let listener = site.outside.listen((server, 0));
        let to = listener.local_addr().unwrap();
        thread::scope(|scope| {
            let long = scope.spawn(|| exchange(&inner, &outer, BYTES));
            while !long.is_finished() {
                scope.spawn(|| answer(&listener, OTHERS));
                let connect = || patient(TcpStream::connect_timeout(&to, DEADLINE).expect("it listens"));
                let streams = inside(&netns, || (0..OTHERS).map(|_| connect()).collect::<Vec<_>>());
                streams.iter().zip(0..).for_each(|(stream, number)| ask(stream, number));
            }
        });
        drop((inner, outer));
        wait_until("no flow is left", || site.lab.ok(&["flow", "ls"]), |flows| flows.lines().count() == 1);
        let now = (descriptors(&site), memory(&site));
        let (descriptors, memory) = *first.get_or_insert(now);
        println!("{} descriptors, {} KiB", now.0, now.1);
        assert!(now.0 <= descriptors + SPARE && now.1 <= memory + memory / 4, "{now:?}, at first {first:?}");
        if Instant::now() > end {
            break;
        }
    }
}
