//! Connections to published ports, both those offloaded to the kernel and those proxied through host sockets.

vswitch_needs::needs!(Root);

use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsRawFd;
use std::thread;
use std::time::Duration;

use anyhow::ensure;
use nix::sys::socket::{
    AddressFamily, SockFlag, SockType, SockaddrStorage, bind, connect, getsockopt, setsockopt, socket,
    sockopt,
};
use nix::sys::time::TimeVal;
use vswitch_tests::netns::inside;
use vswitch_tests::outside::{OTHER_SERVER, SERVER, address};
use vswitch_tests::packet::Packet;
use vswitch_tests::pattern::Pattern;
use vswitch_tests::wait::{DEADLINE, eventually, wait_until};

use super::client_addresses::DUMMY;
use super::in_kernel::fragments::{cut_packets, reassembled};
use super::in_kernel::{exchange_some, flows, forge, path_to, reason_to, site as site_in_kernel};
use super::site::{Site, exchange, patient, reset, stop_listening};

/// A daemon with kernel NAT enabled, the container `c`, and the container `web`, whose port 80 is published as host port 8080.
struct Served {
    site: Site,
    listeners: [TcpListener; 2],
}

impl Served {
    fn new() -> Served {
        Served::at(site_in_kernel())
    }

    fn with_few_descriptors() -> Served {
        let mut site = site_in_kernel();
        site.lab.term();
        site.lab.limit_descriptors(1024);
        site.lab.start();
        Served::at(site)
    }

    fn at(site: Site) -> Served {
        site.run("web", &["--net=net", "-p", "8080:80"]);
        let listeners = address(0).map(|host| site.listen("web", (site.address("web", host), 80)));
        for listener in &listeners {
            setsockopt(listener, sockopt::ReceiveTimeout, &TimeVal::new(DEADLINE.as_secs() as _, 0)).unwrap();
        }
        let served = Served { site, listeners };
        for host in address(0) {
            eventually("the kernel carries connections", || {
                let (path, ..) = served.visit(host);
                ensure!(path == "kernel", "{path}");
                Ok(())
            });
        }
        served
    }

    /// Accepts the next connection on the listener for the IP version of `host`.
    fn accept(&self, host: IpAddr) -> (TcpStream, SocketAddr) {
        let (server, from) = self.listeners[usize::from(host.is_ipv6())].accept().expect("there is a client");
        (patient(server), from)
    }

    /// Connects from the external host. Returns the flow's path, the client's socket and the server's socket.
    fn visit(&self, host: IpAddr) -> (String, TcpStream, TcpStream) {
        let client = patient(self.site.outside.dial((host, 8080).into()).expect("it listens"));
        let (server, from) = self.accept(host);
        assert_eq!(from, client.local_addr().unwrap());
        (path_to(&self.site, from), client, server)
    }
}

#[test]
fn clients_of_published_ports_pass_the_kernel() {
    let served = Served::new();
    for host in address(0) {
        let (path, client, server) = served.visit(host);
        assert_eq!(path, "kernel", "{host}");
        exchange(&client, &server, 32 << 20);
        let flow =
            flows(&served.site).into_iter().find(|flow| flow.remote == client.local_addr().ok()).unwrap();
        assert_eq!(flow.host, Some((host, 8080).into()));
        assert!(flow.sent_bytes >= 32 << 20 && flow.received_bytes >= 32 << 20, "{flow:?}");
        // Each side sees how the other side closed the connection.
        let (_, client, mut server) = served.visit(host);
        reset(client);
        assert_eq!(server.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
        let (_, mut client, server) = served.visit(host);
        reset(server);
        assert_eq!(client.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
    }
    let ports = served.site.lab.ok(&["port", "ls", "--format", "{{.container}} {{.gateway}}"]);
    assert!(ports.contains("web kernel"), "{ports}");
    wait_until("closed flows are removed", || flows(&served.site).len(), |count| *count == 0);
}

#[test]
fn clients_take_the_place_of_those_that_are_gone() {
    const CLIENTS: u64 = 2000;
    let served = Served::with_few_descriptors();
    let hosts = address(0);
    for number in 0..CLIENTS {
        let host = hosts[usize::from(number % 3 == 0)];
        let mut client = patient(served.site.outside.dial((host, 8080).into()).expect("it listens"));
        let (mut server, from) = served.accept(host);
        assert_eq!(from, client.local_addr().unwrap());
        server.write_all(&number.to_be_bytes()).unwrap();
        drop(server);
        let mut answer = Vec::new();
        client.read_to_end(&mut answer).unwrap();
        assert_eq!(answer, number.to_be_bytes());
    }
    let stats = served.site.lab.stats().gateway;
    assert!(stats.translated_flows >= CLIENTS, "{stats:?}");

    // Once the port is unpublished, no remaining socket prevents a program without SO_REUSEADDR from binding it.
    served.site.lab.ok(&["port", "rm", "web", "8080:80"]);
    for host in hosts {
        let family = if host.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
        let open = || socket(family, SockType::Stream, SockFlag::SOCK_CLOEXEC, None).unwrap();
        let program = inside(&served.site.lab.path("/proc/1/ns/net"), open);
        let to = SockaddrStorage::from(SocketAddr::new(host, 8080));
        eventually("the port is free", || Ok(bind(program.as_raw_fd(), &to)?));
    }
}

#[test]
fn a_port_without_a_server_refuses_at_once() {
    let Served { site, listeners } = Served::new();
    listeners.into_iter().for_each(stop_listening);
    for host in address(0) {
        // The connection is refused just as it would be without a gateway. `wait-for-it` and health checks rely on that.
        let refused = site.outside.dial((host, 8080).into()).unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::ConnectionRefused, "{host}");
    }
    let listener = site.listen("web", (site.address("web", address(0)[0]), 80));
    let client = site.outside.dial((address(0)[0], 8080).into()).unwrap();
    assert_eq!(listener.accept().unwrap().1, client.local_addr().unwrap());
}

/// Firewall rules that close port 8080 in the input chain, where ufw and firewalld also filter.
const CLOSED: &str = "add table inet firewall
    add chain inet firewall input { type filter hook input priority filter; }
    add rule inet firewall input tcp dport 8080 reject with tcp reset";

#[test]
fn the_hosts_firewall_judges_each_client() {
    let served = Served::new();
    for host in address(0) {
        let (path, client, server) = served.visit(host);
        assert_eq!(path, "kernel");
        served.site.lab.sh(&format!("nft '{CLOSED}'"));
        let refused = served.site.outside.dial((host, 8080).into()).unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::ConnectionRefused, "{host}");
        // The rule also applies to established connections, so the client's data is answered with a reset.
        eventually("the connection is reset", || {
            ensure!((&client).write_all(b"?").is_err(), "it goes on");
            Ok(())
        });
        drop(server);
        served.site.lab.sh("nft delete table inet firewall");
        assert_eq!(served.visit(host).0, "kernel");
    }
}

#[test]
fn sockets_serve_clients_that_do_not_fit() {
    let served = Served::new();
    let site = &served.site;
    for (index, host) in address(0).into_iter().enumerate() {
        // Connect from the host itself, and from another container.
        let loopback: IpAddr = ["127.0.0.1", "::1"][index].parse().unwrap();
        for (netns, to) in [(site.netns(), loopback), (site.netns(), host), (site.lab.netns("c"), host)] {
            let client = super::site::connect(&netns, (to, 8080).into()).unwrap();
            let (server, from) = served.accept(host);
            assert_eq!(path_to(site, from), "socket", "{to}");
            assert_eq!(reason_to(site, from), "host itself", "{to}");
            exchange(&client, &server, 1 << 20);
        }
    }
    // Add host NAT rules, which the replies must pass through too. The second rule leaves the checksum of address and port
    // unchanged.
    site.lab.sh("ip address add 198.51.100.11/32 dev w0
        nft add table ip t
        nft 'add chain ip t p { type nat hook prerouting priority -100; }'
        nft add rule ip t p tcp dport 8099 redirect to :8080
        nft add rule ip t p tcp dport 8081 dnat to 198.51.100.11:8080");
    for port in [8099, 8081] {
        let client = patient(site.outside.dial((address(0)[0], port).into()).unwrap());
        let (server, from) = served.accept(address(0)[0]);
        assert_eq!(path_to(site, from), "socket", "{port}");
        exchange(&client, &server, 1 << 20);
    }
    assert_eq!(served.visit(address(0)[0]).0, "kernel");
    // Add a tc filter that passes all frames to the host's stack before our eBPF program sees them.
    site.lab.sh("tc filter add dev w0 ingress prio 1 bpf da bytecode '1,6 0 0 0'");
    let (path, client, server) = served.visit(address(0)[0]);
    assert_eq!(path, "socket");
    exchange(&client, &server, 1 << 20);
    site.lab.sh("tc filter del dev w0 ingress prio 1");
    wait_until(
        "the kernel carries connections again",
        || served.visit(address(0)[0]).0,
        |path| path == "kernel",
    );
    // Kernel NAT would bypass the IPsec policy and send unencrypted packets.
    site.lab.sh("ip xfrm policy add dir out src 198.51.100.10/32 dst 192.0.2.9/32 action block");
    thread::sleep(std::time::Duration::from_secs(2));
    let retransmitted = || site.outside.distant().sh("nstat -az TcpRetransSegs | tail -1");
    let before = retransmitted();
    let (path, client, server) = served.visit(address(0)[0]);
    assert_eq!((path.as_str(), retransmitted()), ("socket", before), "the client has waited");
    exchange(&client, &server, 1 << 20);
}

/// The container's replies to this client would leave through its other interface, so the gateway substitutes a dummy address.
#[test]
fn a_client_that_the_container_cannot_answer_does_not_wait() {
    let served = Served::new();
    let site = &served.site;
    let subnets = ["--subnet=203.0.113.0/24", "--subnet=2001:db8:2::/64"];
    site.lab.ok(&[&["network", "create", "--ipv6"], &subnets[..], &["other"]].concat());
    site.lab.ok(&["network", "connect", "other", "web"]);
    for (index, host) in address(0).into_iter().enumerate() {
        let retransmitted = || site.outside.distant().sh("nstat -az TcpRetransSegs | tail -1");
        let before = retransmitted();
        let client = patient(site.outside.dial((host, 8080).into()).unwrap());
        let (server, from) = served.accept(host);
        assert_eq!(from.ip(), DUMMY[index].parse::<IpAddr>().unwrap());
        assert_eq!(retransmitted(), before);
        exchange(&client, &server, 1 << 20);
    }
}

/// A forged SYN from a forbidden address must not give the container a connection to that address.
#[test]
fn a_client_gives_the_container_no_way_to_a_forbidden_address() {
    let site = site_in_kernel();
    site.lab.ok(&["network", "create", "-o", "vswitch.egress.deny=203.0.113.80", "closed"]);
    site.run("web", &["--net=closed", "-p", "8080:80"]);
    let listener = site.listen("web", ([0, 0, 0, 0], 80));
    let forbidden = site.outside.listen((SERVER[0], 7000));
    forbidden.set_nonblocking(true).unwrap();
    for _ in 0..3 {
        let client = patient(site.outside.dial((address(0)[0], 8080).into()).unwrap());
        let (server, from) = listener.accept().unwrap();
        assert_eq!(path_to(&site, from), "socket");
        exchange(&client, &patient(server), 1 << 20);
        forge(&site, [(SERVER[0], 7000).into(), (address(0)[0], 8080).into()], 1, 2);
        assert!(site.connect("web", (SERVER[0], 7000)).is_err());
    }
    assert_eq!(forbidden.accept().unwrap_err().kind(), ErrorKind::WouldBlock);
}

#[test]
fn connections_of_clients_outlive_the_daemon() {
    const CLIENTS: usize = 100;
    let mut served = Served::new();
    let pairs: Vec<_> = (0..CLIENTS).map(|index| served.visit(address(0)[index % 2])).collect();
    assert!(pairs.iter().all(|(path, ..)| path == "kernel"));
    thread::scope(|scope| {
        let (_, client, server) = &pairs[0];
        scope.spawn(move || Pattern(7).send(&mut &*client, 256 << 20).expect("the connection goes on"));
        let receiving =
            scope.spawn(move || Pattern(7).receive(&mut &*server, 256 << 20).expect("all arrives"));
        served.site.lab.kill9();
        pairs[1..].iter().for_each(|(_, client, server)| exchange_some(client, server));
        served.site.lab.start();
        receiving.join().unwrap();
    });
    wait_until(
        "the flows are known",
        || flows(&served.site).iter().filter(|flow| flow.path == "kernel").count(),
        |count| *count == CLIENTS,
    );
    pairs.iter().for_each(|(_, client, server)| exchange_some(client, server));
    eventually("further clients pass the kernel", || {
        let (path, ..) = served.visit(address(0)[0]);
        ensure!(path == "kernel", "{path}");
        Ok(())
    });
    // Unpublishing a port only affects new clients.
    served.site.lab.ok(&["port", "rm", "web", "8080"]);
    assert!(served.site.outside.dial((address(0)[0], 8080).into()).is_err());
    pairs.iter().for_each(|(_, client, server)| exchange_some(client, server));
    // Connections are reset when their endpoint is removed.
    served.site.lab.ok(&["network", "disconnect", "net", "web"]);
    for (_, mut client, _server) in pairs {
        assert_eq!(client.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
    }
}

/// Connects from the given source port on the external host.
fn dial_from(site: &Site, port: u16, to: SocketAddr) -> TcpStream {
    patient(try_from(site, port, to).unwrap_or_else(|e| panic!("from {port} to {to}: {e}")))
}

fn try_from(site: &Site, port: u16, to: SocketAddr) -> nix::Result<TcpStream> {
    inside(&site.outside.netns(), || {
        let fd = socket(AddressFamily::Inet, SockType::Stream, SockFlag::SOCK_CLOEXEC, None)?;
        setsockopt(&fd, sockopt::ReuseAddr, &true)?;
        bind(fd.as_raw_fd(), &SockaddrStorage::from(SocketAddr::from(([0, 0, 0, 0], port))))?;
        connect(fd.as_raw_fd(), &SockaddrStorage::from(to))?;
        Ok(TcpStream::from(fd))
    })
}

/// The host keeps a connection's address and port pair for two seconds after the connection closes.
#[test]
fn a_removed_port_is_closed_for_its_last_client_too() {
    let served = Served::new();
    let to = SocketAddr::from((address(0)[0], 8080));
    let client = dial_from(&served.site, 43_210, to);
    let (_server, from) = served.accept(to.ip());
    assert_eq!(path_to(&served.site, from), "kernel");
    reset(client);
    served.site.lab.ok(&["port", "rm", "web", "8080"]);
    assert_eq!(try_from(&served.site, 43_210, to).unwrap_err(), nix::errno::Errno::ECONNREFUSED);
}

#[test]
fn a_client_uses_its_port_again_at_once() {
    let served = Served::new();
    let host = address(0)[0];
    for round in 0..200 {
        let mut client = dial_from(&served.site, 43_210, (host, 8080).into());
        let (mut server, from) = served.accept(host);
        assert_eq!(from.port(), 43_210);
        client.write_all(&[round]).unwrap();
        let mut seen = [0];
        server.read_exact(&mut seen).unwrap();
        assert_eq!(seen, [round]);
        reset(client);
    }
    assert_eq!(path_to(&served.site, (SERVER[0], 43_210).into()), "kernel");
}

/// Both connections would have the same addresses and ports as seen by the container.
#[test]
fn a_client_uses_a_port_for_two_connections() {
    let served = Served::new();
    let (site, host) = (&served.site, address(0)[0]);
    site.lab.ok(&["port", "add", "web", "8081:80"]);
    for _ in 0..3 {
        let first = dial_from(site, 43_210, (host, 8080).into());
        let (first_server, from) = served.accept(host);
        assert_eq!((from.port(), path_to(site, from)), (43_210, "kernel".into()));
        let second = dial_from(site, 43_210, (host, 8081).into());
        let (second_server, from) = served.accept(host);
        assert_eq!(from.ip(), SERVER[0]);
        assert_ne!(from.port(), 43_210);
        exchange(&second, &second_server, 1 << 20);
        exchange(&first, &first_server, 1 << 20);
    }
}

#[test]
fn strangers_do_not_get_into_a_clients_connection() {
    let served = Served::new();
    let (site, host) = (&served.site, address(0)[0]);
    let (path, client, server) = served.visit(host);
    assert_eq!(path, "kernel");
    let ends = [client.local_addr().unwrap(), client.peer_addr().unwrap()];
    let seen = Packet::open(&site.lab.netns("c"), "eth0");
    // Forge RST, FIN and SYN segments in the client's name, and a segment from another address.
    for flags in [4, 1 | 16, 2] {
        forge(site, ends, 12_345, flags);
    }
    forge(site, [SocketAddr::new(OTHER_SERVER[0], ends[0].port()), ends[1]], 1, 16);
    thread::sleep(std::time::Duration::from_secs(5));
    assert_eq!(path_to(site, ends[0]), "kernel");
    exchange_some(&client, &server);
    let with_tcp = seen.drain().into_iter().filter(|frame| frame.get(23) == Some(&6)).count();
    assert_eq!(with_tcp, 0);
}

/// During a SYN flood, new clients are left to the host socket, because SYN cookies cope better with a flood.
#[test]
fn a_flood_of_first_packets_keeps_no_client_out() {
    a_client_is_served_after_a_flood(&Served::new(), 1024);
}

/// With a low file descriptor limit, 1,024 half-open connections would exceed a container's share of the flows.
#[test]
fn a_flood_of_first_packets_keeps_no_client_out_with_few_descriptors() {
    let mut served = Served::with_few_descriptors();
    a_client_is_served_after_a_flood(&served, 1024);
    // The next daemon takes over the half-open connections from the flood.
    served.site.lab.kill9();
    served.site.lab.start();
    a_client_is_served_after_a_flood(&served, 8192);
}

fn a_client_is_served_after_a_flood(served: &Served, first_port: u16) {
    let (site, host) = (&served.site, address(0)[0]);
    // The flood uses source addresses that no machine has.
    let script = "import socket,struct,sys
def csum(b):
    n=sum(struct.unpack('>%dH'%(len(b)//2),b)); n=(n>>16)+(n&65535); n+=n>>16; return ~n&65535
r=socket.socket(socket.AF_INET,socket.SOCK_RAW,socket.IPPROTO_RAW)
dst=socket.inet_aton('198.51.100.10')
for i in range(6000):
    src=socket.inet_aton('203.0.113.%d'%(128+i%60)); a=src+dst
    t=struct.pack('>HHIIBBHHH',int(sys.argv[1])+i,8080,i,0,0x50,2,1000,0,0)
    t=t[:16]+struct.pack('>H',csum(a+struct.pack('>HH',6,20)+t))+t[18:]
    r.sendto(struct.pack('>BBHHHBBH',0x45,0,40,0,0,64,6,0)+a+t,('198.51.100.10',0))";
    let done = site.outside.distant().run(&["python3", "-c", script, &first_port.to_string()]);
    assert_eq!(done.code, 0, "{done:?}");
    let (_, client, server) = served.visit(host);
    exchange(&client, &server, 1 << 20);
    let open = site.lab.stats().gateway.present_flows;
    assert!(open <= 1100, "{open} flows");
    // The container's outbound connections still work too.
    let (inner, outer) = site.pair("web", SERVER[0]);
    exchange(&inner, &outer, 1 << 20);
}

/// Adds a second link, `w1`, between the machine and the router, and returns the machine's address on it.
pub fn add_second_way(site: &Site) -> IpAddr {
    let (host, router) = (site.lab.pid().to_string(), site.outside.router().pid().to_string());
    let pair =
        ["link", "add", "w1", "netns", &host, "type", "veth", "peer", "name", "second", "netns", &router];
    assert!(std::process::Command::new("ip").args(pair).status().unwrap().success());
    site.lab.sh("ip link set w1 up; ip address add 192.0.2.2/24 dev w1");
    site.outside.router().sh("ip link set second up; ip address add 192.0.2.1/24 dev second");
    [192, 0, 2, 2].into()
}

#[test]
fn clients_by_another_interface_pass_the_kernel_later() {
    let served = Served::new();
    let site = &served.site;
    let second = add_second_way(site);
    site.lab.sh("ip route add 203.0.113.80 via 192.0.2.1");
    eventually("the kernel carries connections there", || {
        let (path, client, server) = served.visit(second);
        exchange(&client, &server, 1 << 20);
        ensure!(path == "kernel", "{path}");
        Ok(())
    });
}

/// With two providers, the host replies to each client through the interface on which the client's packets arrived.
#[test]
fn clients_whose_answers_follow_a_mark_are_served_by_sockets() {
    let served = Served::new();
    let site = &served.site;
    let second = add_second_way(site);
    // Each provider drops packets with the other provider's source addresses.
    site.outside.router().sh("nft add table ip t
        nft 'add chain ip t f { type filter hook forward priority 0; }'
        nft add rule ip t f iifname lan ip saddr 192.0.2.2 drop");
    site.lab.sh("for f in all w1; do echo 0 > /proc/sys/net/ipv4/conf/$f/rp_filter; done
        ip route add 203.0.113.81 via 192.0.2.1
        ip route add default via 192.0.2.1 table 100
        ip rule add fwmark 1 table 100");
    eventually("the kernel carries connections there", || {
        let listener = site.outside.listen((OTHER_SERVER[0], 0));
        let inner = site.connect("c", listener.local_addr()?)?;
        exchange_some(&inner, &patient(listener.accept()?.0));
        let path = path_to(site, listener.local_addr()?);
        ensure!(path == "kernel", "{path}");
        Ok(())
    });
    site.lab.sh("nft add table ip t
        nft 'add chain ip t p { type filter hook prerouting priority -150; }'
        nft add rule ip t p iifname w1 ct mark set 1
        nft 'add chain ip t o { type route hook output priority -150; }'
        nft add rule ip t o ct mark 1 meta mark set ct mark");
    for _ in 0..3 {
        let (path, client, server) = served.visit(second);
        assert_eq!(path, "socket");
        exchange(&client, &server, 1 << 20);
    }
}

#[test]
fn an_upload_in_fragments_arrives() {
    let served = Served::new();
    cut_packets(&served.site);
    let (path, client, server) = served.visit(address(0)[0]);
    assert_eq!(path, "kernel");
    exchange(&client, &server, 4 << 20);
    assert!(reassembled(&served.site) > 1000, "{} packets in fragments", reassembled(&served.site));
}

#[test]
fn complete_checksums_for_clients() {
    let served = Served::new();
    for host in [&*served.site.lab, served.site.outside.distant()] {
        host.sh("ethtool -K w0 tx off >/dev/null");
    }
    for host in address(0) {
        let (path, client, server) = served.visit(host);
        assert_eq!(path, "kernel");
        exchange(&client, &server, 1 << 20);
    }
}

/// Uses a typical stateful firewall, which only admits known connections.
#[test]
fn a_firewall_that_tracks_connections_lets_clients_in() {
    let served = Served::new();
    served.site.lab.sh("nft add table inet firewall
        nft 'add chain inet firewall input { type filter hook input priority filter; policy drop; }'
        nft add rule inet firewall input ct state established accept
        nft add rule inet firewall input meta l4proto ipv6-icmp accept
        nft add rule inet firewall input ct state new iifname w0 tcp dport 8080 accept");
    for host in address(0) {
        let (path, client, server) = served.visit(host);
        assert_eq!(path, "kernel");
        exchange(&client, &server, 1 << 20);
    }
    // A client that cannot be offloaded is handed back to the host socket through an interface that this firewall blocks. The
    // client's retransmission is then served.
    served.site.lab.ok(&["network", "create", "--subnet=203.0.113.0/24", "other"]);
    served.site.lab.ok(&["network", "connect", "other", "web"]);
    let client = patient(served.site.outside.dial((address(0)[0], 8080).into()).unwrap());
    exchange(&client, &served.accept(address(0)[0]).0, 1 << 20);
}

#[test]
fn packets_to_clients_are_as_long_as_the_path_allows() {
    let served = Served::new();
    let site = &served.site;
    for host in address(0) {
        let (_, client, server) = served.visit(host);
        site.outside.set_path_mtu(1300);
        exchange(&client, &server, 4 << 20);
        site.outside.set_path_mtu(1500);
        site.lab.sh("ip link set w0 mtu 1290");
        let (path, client, server) = served.visit(host);
        assert_eq!(path, "kernel");
        exchange(&client, &server, 4 << 20);
        site.lab.sh("ip link set w0 mtu 1500");
    }
}

/// The MSS is agreed only once, and a client does not learn that the host's interface drops its large packets.
#[test]
fn a_client_that_connects_just_after_the_mtu_shrank_gets_the_new_mss() {
    let served = Served::new();
    let site = &served.site;
    for host in address(0).into_iter().cycle().take(6) {
        site.lab.sh("ip link set w0 mtu 1500");
        // The daemon caches the route for this connection. It then sees the change and the next SYN at the same moment.
        let _earlier = served.visit(host);
        site.lab.pause();
        site.lab.sh("ip link set w0 mtu 1290");
        let client = thread::scope(|scope| {
            let client = scope.spawn(|| site.outside.dial((host, 8080).into()).expect("it listens"));
            thread::sleep(Duration::from_millis(5));
            site.lab.resume();
            client.join().unwrap()
        });
        served.accept(host);
        let mss = getsockopt(&client, sockopt::TcpMaxSeg).unwrap();
        assert!(mss <= 1250, "{host}: {mss}");
    }
}
