//! Outbound TCP connections that are offloaded to the kernel, and connections that cannot be offloaded.

vswitch_needs::needs!(Root);

use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpStream};
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::ensure;
use nix::sys::socket::{
    AddressFamily, SockFlag, SockType, SockaddrStorage, bind, connect, setsockopt, socket, sockopt,
};
use vswitch_proto::api::{Flow, FlowList};
use vswitch_tests::Host;
use vswitch_tests::lab::FABRIC;
use vswitch_tests::netns::inside;
use vswitch_tests::outside::{OTHER_SERVER, SERVER, SILENT, address};
use vswitch_tests::packet::Packet;
use vswitch_tests::pattern::Pattern;
use vswitch_tests::wait::{eventually, wait_until};

use super::clients_in_kernel::add_second_way;
use super::crowds::begin;
use super::load::repeated;
use super::site::{GATEWAY, Site, exchange, patient, receive_all, reset};

pub mod fragments;
mod host;
mod like_the_host;
mod reuse;

/// Starts a daemon with kernel NAT enabled, and the container `c` in `net`.
pub fn site() -> Site {
    let site = Site::with(&["--gateway=auto"]);
    site.run("c", &["--net=net"]);
    wait_until_ready(&site);
    site
}

/// Waits until connections from `c` are offloaded. Offloading is set up in the background while the container starts.
pub fn wait_until_ready(site: &Site) {
    eventually("the kernel carries connections", || {
        let _pair = site.pair("c", SERVER[0]);
        let paths = paths(site);
        ensure!(paths.iter().any(|path| path == "kernel"), "{paths:?}");
        Ok(())
    });
}

pub fn flows(site: &Site) -> Vec<Flow> {
    site.lab.http("GET", "/v1/flows", "").parsed::<FlowList>().flows
}

/// Paths of the flows that are not closed.
pub fn paths(site: &Site) -> Vec<String> {
    flows(site).into_iter().filter(|flow| flow.state != "closed").map(|flow| flow.path).collect()
}

fn flow_to(site: &Site, to: SocketAddr) -> Flow {
    let found = flows(site).into_iter().find(|flow| flow.remote == Some(to));
    found.unwrap_or_else(|| panic!("there is no flow to {to}"))
}

/// The path of the flow to `to`.
pub fn path_to(site: &Site, to: SocketAddr) -> String {
    flow_to(site, to).path
}

/// Returns the reason why the flow to `to` is proxied through a socket, or an empty string if it is offloaded.
pub fn reason_to(site: &Site, to: SocketAddr) -> String {
    flow_to(site, to).reason
}

/// Connects from `c`. Returns the flow's path, the container's socket and the server's socket.
fn pair(site: &Site, server: IpAddr) -> (String, TcpStream, TcpStream) {
    let (inner, outer) = site.pair("c", server);
    (path_to(site, outer.local_addr().unwrap()), inner, outer)
}

#[test]
fn streams_pass_the_kernel() {
    let site = site();
    for server in SERVER {
        let (path, inner, outer) = pair(&site, server);
        assert_eq!(path, "kernel", "{server}");
        // NAT preserves the container's source port, so the remote end sees the same ports as it would without a gateway.
        let port = outer.peer_addr().unwrap().port();
        assert_eq!(port, inner.local_addr().unwrap().port());
        exchange(&inner, &outer, 32 << 20);
        let flow = flows(&site).into_iter().find(|flow| flow.remote == outer.local_addr().ok()).unwrap();
        assert!(flow.sent_bytes >= 32 << 20 && flow.received_bytes >= 32 << 20, "{flow:?}");
        // No data has passed through a host socket or a worker.
        let own = site.lab.sh(&format!("ss -Htn 'sport = :{port}'"));
        assert_eq!(own.lines().count(), 1, "{own}");
        drop((inner, outer));
        wait_until(
            "the flow is gone",
            || flows(&site),
            |flows| flows.iter().all(|flow| flow.remote.map(|to| to.ip()) != Some(server)),
        );
    }
    let stats = site.lab.stats().gateway;
    assert!(stats.translated_flows >= 3 && stats.received_bytes >= 64 << 20, "{stats:?}");
}

#[test]
fn complete_checksums_on_the_wire() {
    let site = site();
    for host in [&*site.lab, site.outside.distant()] {
        host.sh("ethtool -K w0 tx off >/dev/null");
    }
    for server in SERVER {
        let (path, inner, outer) = pair(&site, server);
        assert_eq!(path, "kernel");
        exchange(&inner, &outer, 1 << 20);
    }
    for errors in [
        site.outside.distant().sh("nstat -az TcpInCsumErrors"),
        site.lab.exec_ok("c", &["grep", "Tcp:", "/proc/net/snmp"]),
    ] {
        assert!(errors.trim_end().ends_with(" 0") || errors.contains(" 0  "), "{errors}");
    }
}

#[test]
fn both_ends_see_how_the_other_one_ends() {
    let site = site();
    for server in SERVER {
        let (_, inner, mut outer) = pair(&site, server);
        reset(inner);
        assert_eq!(outer.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
        let (_, mut inner, outer) = pair(&site, server);
        reset(outer);
        assert_eq!(inner.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
        let (_, mut inner, outer) = pair(&site, server);
        inner.write_all(b"all").unwrap();
        inner.shutdown(Shutdown::Write).unwrap();
        let mut all = String::new();
        (&outer).read_to_string(&mut all).unwrap();
        assert_eq!(all, "all");
        thread::scope(|scope| {
            scope.spawn(|| {
                Pattern(5).send(&mut &outer, 1 << 20).unwrap();
                outer.shutdown(Shutdown::Write).unwrap();
            });
            receive_all(&inner, 5, 1 << 20);
        });
        let refused = site.connect("c", (server, 9)).unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);
    }
}

/// Connects from the given source port in `c`.
fn connect_from(site: &Site, port: u16, to: SocketAddr) -> TcpStream {
    connect_within(&site.lab.netns("c"), port, to)
}

fn connect_within(netns: &Path, port: u16, to: SocketAddr) -> TcpStream {
    let connected = inside(netns, || {
        let fd = socket(AddressFamily::Inet, SockType::Stream, SockFlag::SOCK_CLOEXEC, None)?;
        setsockopt(&fd, sockopt::ReuseAddr, &true)?;
        let own: SocketAddr = ([0, 0, 0, 0], port).into();
        bind(std::os::fd::AsRawFd::as_raw_fd(&fd), &SockaddrStorage::from(own))?;
        connect(std::os::fd::AsRawFd::as_raw_fd(&fd), &SockaddrStorage::from(to))?;
        nix::Result::Ok(TcpStream::from(fd))
    });
    patient(connected.unwrap_or_else(|e| panic!("from {port} to {to}: {e}")))
}

#[test]
fn a_port_is_used_again_at_once() {
    let site = site();
    let listener = site.outside.listen((SERVER[0], 0));
    let to = listener.local_addr().unwrap();
    for round in 0..200 {
        let mut inner = connect_from(&site, 43_210, to);
        let (mut outer, from) = listener.accept().unwrap();
        assert_eq!(from.port(), 43_210);
        inner.write_all(&[round]).unwrap();
        let mut seen = [0];
        outer.read_exact(&mut seen).unwrap();
        assert_eq!(seen, [round]);
        reset(inner);
    }
    assert_eq!(path_to(&site, to), "kernel");
    // If two containers use the same source port, the second gets a different host port.
    site.run("d", &["--net=net"]);
    let first = connect_from(&site, 43_210, to);
    let second = inside(&site.lab.netns("d"), || std::net::TcpStream::connect(to)).unwrap();
    drop((first, second));
}

/// An offloaded connection reserves its address and port pairs, not the whole port. Otherwise the number of ports would limit the
/// number of connections.
#[test]
fn connections_to_several_servers_share_a_port() {
    let site = site();
    let pairs = [SERVER[0], OTHER_SERVER[0]].map(|server| {
        let listener = site.outside.listen((server, 0));
        let to = listener.local_addr().unwrap();
        let inner = connect_from(&site, 43_210, to);
        let (outer, from) = listener.accept().unwrap();
        assert_eq!((from.port(), path_to(&site, to)), (43_210, "kernel".into()));
        (inner, patient(outer))
    });
    pairs.iter().for_each(|(inner, outer)| exchange_some(inner, outer));
}

#[test]
fn ports_of_services_are_not_for_containers() {
    let site = site();
    let listener = site.outside.listen((SERVER[0], 0));
    let to = listener.local_addr().unwrap();
    // Servers may trust source port 700, because only root can bind it.
    for port in [700, 4321] {
        let _inner = connect_from(&site, port, to);
        let (_outer, from) = listener.accept().unwrap();
        assert!(from.port() >= 32_768, "from {port}: {from}");
        assert_eq!(path_to(&site, to), "kernel");
    }
}

#[test]
fn sysctls_of_the_host_do_not_matter() {
    let site = site();
    let before = site.lab.sh("cat /proc/sys/net/ipv4/ip_forward");
    assert_eq!(before.trim(), "0");
    let (_, inner, outer) = pair(&site, SERVER[0]);
    for line in [
        "echo 1 > /proc/sys/net/ipv4/ip_forward",
        "echo 0 > /proc/sys/net/ipv4/ip_forward",
        "for f in /proc/sys/net/ipv4/conf/*/rp_filter; do echo 1 > $f; done",
    ] {
        site.lab.sh(line);
        exchange_some(&inner, &outer);
    }
}

#[test]
fn the_last_data_arrives_after_a_failure_of_the_way() {
    let site = site();
    let (path, mut inner, mut outer) = pair(&site, SERVER[0]);
    assert_eq!(path, "kernel");
    outer.shutdown(Shutdown::Write).unwrap();
    assert_eq!(inner.read(&mut [0]).unwrap(), 0);
    let distant = site.outside.distant();
    distant
        .sh("nft add table ip t; nft 'add chain ip t i { type filter hook input priority 0; policy drop; }'");
    inner.write_all(b"last").unwrap();
    drop(inner);
    thread::sleep(std::time::Duration::from_secs(8));
    distant.sh("nft delete table ip t");
    let mut seen = String::new();
    outer.read_to_string(&mut seen).unwrap();
    assert_eq!(seen, "last");
}

/// Builds a command that sends a forged TCP segment through a raw socket.
fn forgery([from, to]: [SocketAddr; 2], seq: u32, flags: u8) -> Vec<String> {
    let script = "import socket,struct,sys
def csum(b):
    n=sum(struct.unpack('>%dH'%(len(b)//2),b)); n=(n>>16)+(n&65535); n+=n>>16; return ~n&65535
src,sport,dst,dport,seq,flags=sys.argv[1],int(sys.argv[2]),sys.argv[3],int(sys.argv[4]),int(sys.argv[5]),int(sys.argv[6])
a=socket.inet_aton(src)+socket.inet_aton(dst)
t=struct.pack('>HHIIBBHHH',sport,dport,seq,0,0x50,flags,0,0,0)
t=t[:16]+struct.pack('>H',csum(a+struct.pack('>HH',6,20)+t))+t[18:]
r=socket.socket(socket.AF_INET,socket.SOCK_RAW,socket.IPPROTO_RAW)
r.sendto(struct.pack('>BBHHHBBH',0x45,0,40,0,0,64,6,0)+a+t,(dst,0))";
    let words = [
        from.ip().to_string(),
        from.port().to_string(),
        to.ip().to_string(),
        to.port().to_string(),
        seq.to_string(),
        flags.to_string(),
    ];
    ["python3", "-c", script].map(String::from).into_iter().chain(words).collect()
}

/// Sends a forged segment from the external host. See [`forgery`].
pub fn forge(site: &Site, ends: [SocketAddr; 2], seq: u32, flags: u8) {
    let words = forgery(ends, seq, flags);
    let done = site.outside.distant().run(&words.iter().map(String::as_str).collect::<Vec<_>>());
    assert_eq!(done.code, 0, "{done:?}");
}

#[test]
fn a_forged_reset_does_not_end_an_idle_connection() {
    let site = site();
    let (_, inner, outer) = pair(&site, SERVER[0]);
    exchange_some(&inner, &outer);
    let ends = [outer.local_addr().unwrap(), outer.peer_addr().unwrap()];
    forge(&site, ends, 12_345, 4);
    // Wait long enough that a closed flow would have been removed.
    thread::sleep(std::time::Duration::from_secs(5));
    assert_eq!(path_to(&site, ends[0]), "kernel");
    exchange_some(&inner, &outer);
}

#[test]
fn a_forged_end_does_not_cut_off_a_paused_download() {
    let site = site();
    let (_, inner, outer) = pair(&site, SERVER[0]);
    exchange_some(&inner, &outer);
    inner.shutdown(Shutdown::Write).unwrap();
    assert_eq!((&outer).read(&mut [0]).unwrap(), 0);
    let ends = [outer.local_addr().unwrap(), outer.peer_addr().unwrap()];
    forge(&site, ends, 12_345, 1 | 16);
    // Forge a reset whose sequence number is almost right, but outside the container's window.
    forge(&site, ends, 54_321, 4);
    // Wait long enough that a closed flow would have been removed.
    thread::sleep(std::time::Duration::from_secs(5));
    assert_eq!(path_to(&site, ends[0]), "kernel");
    thread::scope(|scope| {
        scope.spawn(|| {
            Pattern(5).send(&mut &outer, 1 << 20).unwrap();
            outer.shutdown(Shutdown::Write).unwrap();
        });
        receive_all(&inner, 5, 1 << 20);
    });
    drop((inner, outer));
    wait_until(
        "the flow is gone",
        || flows(&site),
        |flows| flows.iter().all(|flow| flow.remote != Some(ends[0])),
    );
}

#[test]
fn forged_packets_to_the_host_do_not_end_an_idle_connection() {
    let site = site();
    let (_, inner, outer) = pair(&site, SERVER[0]);
    exchange_some(&inner, &outer);
    let ends = [outer.local_addr().unwrap(), outer.peer_addr().unwrap()];
    // The eBPF programs pass a SYN to the host, whose socket expects no packets. The daemon checks the flow every 10 s, and more
    // often at first.
    for seq in 0..5 {
        forge(&site, ends, seq, 2);
        thread::sleep(std::time::Duration::from_secs(5));
    }
    assert_eq!(path_to(&site, ends[0]), "kernel");
    exchange_some(&inner, &outer);
}

/// Sends a few bytes in both directions, and leaves the connection open.
pub fn exchange_some(mut inner: &TcpStream, mut outer: &TcpStream) {
    let mut seen = [0; 8];
    inner.write_all(b"question").unwrap();
    outer.read_exact(&mut seen).unwrap();
    outer.write_all(b"answered").unwrap();
    inner.read_exact(&mut seen).unwrap();
    assert_eq!(&seen, b"answered");
}

#[test]
fn the_hosts_own_rules_are_obeyed() {
    let site = site();
    // With a host DNAT rule, as for Kubernetes services, the replies come from a different address.
    let listener = site.outside.listen((SERVER[0], 7000));
    site.lab.sh("nft add table ip t
        nft 'add chain ip t o { type nat hook output priority -100; }'
        nft add rule ip t o ip daddr 203.0.113.81 tcp dport 7001 dnat to 203.0.113.80:7000");
    let service = SocketAddr::new(OTHER_SERVER[0], 7001);
    let netns = site.lab.netns("c");
    let before = repeated(&netns);
    for _ in 0..3 {
        let inner = site.connect("c", service).unwrap();
        let (outer, _) = listener.accept().unwrap();
        assert_eq!(path_to(&site, service), "socket");
        exchange(&inner, &patient(outer), 1 << 20);
    }
    assert_eq!(repeated(&netns), before, "the container waits for no answer");
    let service = SocketAddr::new(SERVER[0], 7002);
    let listener = site.outside.listen(service);
    let inner = site.connect("c", service).unwrap();
    let outer = patient(listener.accept().unwrap().0);
    assert_eq!(path_to(&site, service), "kernel");
    exchange(&inner, &outer, 1 << 20);
}

#[test]
fn programs_of_others_on_the_uplink_come_first() {
    let site = site();
    let (_, inner, outer) = pair(&site, SERVER[0]);
    // Add a tc filter that passes all frames to the host's stack, so that replies do not reach the container.
    site.lab.sh("tc filter add dev w0 ingress prio 1 bpf da bytecode '1,6 0 0 0'");
    let (path, other_inner, other_outer) = pair(&site, OTHER_SERVER[0]);
    assert_eq!(path, "socket");
    exchange(&other_inner, &other_outer, 1 << 20);
    site.lab.sh("tc filter del dev w0 ingress prio 1");
    exchange(&inner, &outer, 1 << 20);
    let offloaded_pair = || {
        wait_until("the kernel carries connections", || pair(&site, SERVER[0]), |(path, ..)| path == "kernel")
    };
    // The daemon restores its eBPF program after it is removed, even if older software replaces `clsact` with an `ingress` qdisc.
    // The loop is needed because the daemon may restore `clsact` first.
    for removal in [
        "tc qdisc del dev w0 clsact",
        "until tc qdisc add dev w0 handle ffff: ingress; do tc qdisc del dev w0 clsact; done",
    ] {
        let (_, inner, outer) = offloaded_pair();
        site.lab.sh(removal);
        exchange(&inner, &outer, 1 << 20);
    }
    offloaded_pair();
}

#[test]
fn later_programs_on_the_uplink_get_all_packets() {
    let site = site();
    let (_, inner, outer) = pair(&site, SERVER[0]);
    let pings =
        || site.outside.distant().run(&["busybox", "ping", "-c", "1", "-W", "1", "198.51.100.10"]).code;
    assert_eq!(pings(), 0);
    // This filter drops every packet that reaches it.
    site.lab.sh("tc filter add dev w0 ingress prio 65500 bpf da bytecode '1,6 0 0 2'");
    assert_ne!(pings(), 0);
    let to = outer.local_addr().unwrap();
    wait_until("it is no longer offloaded", || reason_to(&site, to), |reason| reason == "tc filter");
    (&outer).write_all(b"?").unwrap();
    assert_ne!(pings(), 0);
    inner.set_nonblocking(true).unwrap();
    assert_eq!(inner.peek(&mut [0]).unwrap_err().kind(), ErrorKind::WouldBlock);
    inner.set_nonblocking(false).unwrap();
    site.lab.sh("tc filter del dev w0 ingress prio 65500");
    (&inner).read_exact(&mut [0]).unwrap();
    exchange(&inner, &outer, 1 << 20);
}

/// `tcpdump` on the host's external interface sees an offloaded connection, just like any connection of the host.
#[test]
fn the_uplink_shows_all_packets() {
    let site = site();
    let seen = Packet::open(&site.netns(), "w0");
    let (path, inner, outer) = pair(&site, SERVER[0]);
    assert_eq!(path, "kernel");
    let ways = [(&inner, &outer, b"from the container"), (&outer, &inner, b"for the container!")];
    for (mut from, mut to, text) in ways {
        from.write_all(text).unwrap();
        to.read_exact(&mut [0; 18]).unwrap();
        seen.drain_until(text);
    }
}

#[test]
fn addresses_that_the_host_replaces_are_left_to_it() {
    let site = site();
    site.lab.sh("ip address add 198.51.100.77/32 dev w0
        nft add table ip t
        nft 'add chain ip t p { type nat hook postrouting priority 100; }'
        nft add rule ip t p ip daddr 203.0.113.81 snat to 198.51.100.77");
    let listener = site.outside.listen((OTHER_SERVER[0], 0));
    let to = listener.local_addr().unwrap();
    for _ in 0..3 {
        let inner = site.connect("c", to).unwrap();
        let (outer, from) = listener.accept().unwrap();
        assert_eq!((from.ip().to_string(), path_to(&site, to)), ("198.51.100.77".into(), "socket".into()));
        exchange(&inner, &patient(outer), 1 << 20);
    }
}

#[test]
fn packets_are_as_long_as_the_path_allows() {
    let site = site();
    for server in SERVER {
        site.outside.set_path_mtu(1500);
        let (path, inner, outer) = pair(&site, server);
        assert_eq!(path, "kernel");
        site.outside.set_path_mtu(1300);
        exchange(&inner, &outer, 4 << 20);
        site.outside.set_path_mtu(1500);
        // Lower the MTU of the host's interface below the container's. Only the gateway can report that to the container.
        let (path, inner, outer) = pair(&site, server);
        assert_eq!(path, "kernel");
        site.lab.sh("ip link set w0 mtu 1290");
        thread::scope(|scope| {
            scope.spawn(|| Pattern(3).send(&mut &inner, 4 << 20).unwrap());
            Pattern(3).receive(&mut &outer, 4 << 20).unwrap();
        });
        let (_, inner, outer) = pair(&site, server);
        exchange(&inner, &outer, 4 << 20);
        site.lab.sh("ip link set w0 mtu 1500");
    }
}

#[test]
fn connections_that_do_not_fit_are_sockets() {
    let site = site();
    // Connections to the host itself, through its own address and through the gateway address.
    for to in [address(0)[0], address(0)[1], GATEWAY[0].parse().unwrap(), GATEWAY[1].parse().unwrap()] {
        let service = inside(&site.netns(), || std::net::TcpListener::bind("[::]:0")).unwrap();
        let to = SocketAddr::new(to, service.local_addr().unwrap().port());
        let inner = site.connect("c", to).unwrap();
        let (outer, _) = service.accept().unwrap();
        assert_eq!(
            (path_to(&site, to), reason_to(&site, to)),
            ("socket".into(), "host itself".into()),
            "{to}"
        );
        exchange(&inner, &patient(outer), 1 << 20);
    }
    // Networks that are configured to use sockets, or whose frames the kernel must not forward.
    for (name, option, reason) in [
        ("s", "vswitch.gateway=sockets", "-o vswitch.gateway=sockets"),
        ("f", "vswitch.fastpath=off", "slow path"),
        ("b", "vswitch.big-tcp=on", "-o vswitch.big-tcp=on"),
    ] {
        site.lab.ok(&["network", "create", "-o", option, name]);
        site.run(name, &["--net", name]);
        let (inner, outer) = site.pair(name, SERVER[0]);
        assert_eq!(path_to(&site, outer.local_addr().unwrap()), "socket", "{option}");
        assert_eq!(reason_to(&site, outer.local_addr().unwrap()), reason);
        assert_eq!(site.lab.port(name).gateway_reason, reason);
        assert!(site.lab.ok(&["port", "ls"]).contains(&format!(" socket: {reason} ")));
        exchange(&inner, &outer, 1 << 20);
    }
    assert!(
        site.lab
            .fails(&["network", "create", "-o", "vswitch.gateway=fast", "bad"], 2)
            .contains("'auto' or 'sockets'")
    );
    // An interface without Ethernet headers, like a WireGuard interface.
    site.lab.sh("ip tuntap add dev p0 mode tun; ip link set p0 up; ip route add 192.0.2.77 dev p0");
    let service = SocketAddr::from(([192, 0, 2, 77], 80));
    let _attempt = inside(&site.lab.netns("c"), || begin(service));
    let found = || flows(&site).into_iter().find(|flow| flow.remote == Some(service));
    let found = wait_until("there is a flow", found, Option::is_some);
    assert_eq!(found.unwrap().path, "socket");
    // The daemon only inspects the interface once the first flow uses it.
    let mut ports = 81_u16..;
    eventually("flows name the interface", || {
        let service = SocketAddr::from(([192, 0, 2, 77], ports.next().unwrap()));
        let _attempt = inside(&site.lab.netns("c"), || begin(service));
        let found = flows(&site).into_iter().find(|flow| flow.remote == Some(service));
        ensure!(found.as_ref().is_some_and(|flow| flow.reason == "interface p0"), "{found:?}");
        Ok(())
    });
    // A policy routing rule that sends one port's traffic through that interface, as VPNs do.
    site.lab.sh("ip route add default dev p0 table 100; ip rule add ipproto tcp dport 7004 table 100");
    eventually("flows name the rule", || {
        let _attempt = inside(&site.lab.netns("c"), || begin((SERVER[0], 7004).into()));
        let found = flows(&site);
        ensure!(found.iter().any(|flow| flow.reason == "ip rule for its port"), "{found:?}");
        Ok(())
    });
    // Kernel NAT would bypass the IPsec policy and send unencrypted packets.
    let (_, mut before, _outer) = pair(&site, SERVER[0]);
    site.lab.sh("ip xfrm policy add dir out src 198.51.100.10/32 dst 192.0.2.9/32 action block");
    assert_eq!(before.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
    let (path, _inner, outer) = pair(&site, SERVER[0]);
    assert_eq!((path, reason_to(&site, outer.local_addr().unwrap())), ("socket".into(), "IPsec".into()));
    let told = site.lab.ok(&["info", "--format", "{{.DataPlane.Gateway}}: {{.DataPlane.GatewayReason}}"]);
    assert_eq!(told.trim_end(), "sockets: the host has IPsec policies; ip rule 32765 selects table 100");
}

/// The container sends from a different MAC address, as nested containers and virtual routers do. The eBPF programs would not
/// deliver replies to that address.
#[test]
fn another_mac_address_of_a_container_is_a_socket() {
    let site = site();
    site.lab.exec_ok("c", &["ip", "link", "set", "eth0", "address", "02:00:00:00:00:77"]);
    let (path, inner, outer) = pair(&site, SERVER[0]);
    assert_eq!(path, "socket");
    assert_eq!(reason_to(&site, outer.local_addr().unwrap()), "other MAC address");
    exchange(&inner, &outer, 1 << 20);
}

/// The container sends from a second IP address, as keepalived does with a floating address. The eBPF programs would never see
/// such a connection close, so it would count against the container's limit for hours.
#[test]
fn another_ip_address_of_a_container_is_a_socket() {
    const FLOATING: &str = "10.3.0.77";
    let site = site();
    site.lab.exec_ok("c", &["ip", "address", "add", &format!("{FLOATING}/32"), "dev", "eth0"]);
    site.lab.exec_ok("c", &["ip", "route", "replace", "default", "via", GATEWAY[0], "src", FLOATING]);
    let (path, inner, outer) = pair(&site, SERVER[0]);
    assert_eq!(inner.local_addr().unwrap().ip().to_string(), FLOATING);
    assert_eq!(path, "socket");
    assert_eq!(reason_to(&site, outer.local_addr().unwrap()), "other IP address");
    exchange(&inner, &outer, 1 << 20);
}

#[test]
fn a_network_can_ask_for_the_kernel() {
    let site = Site::with(&["--gateway=sockets"]);
    let interfaces = || site.lab.sh("ip -o link | grep -v vsw-host");
    assert!(!interfaces().contains("vswitch"), "{}", interfaces());
    site.run("other", &["--net=net"]);
    site.lab.ok(&["network", "create", "-o", "vswitch.gateway=auto", "fast"]);
    site.run("c", &["--net=fast"]);
    wait_until_ready(&site);
    let (_inner, outer) = site.pair("other", SERVER[0]);
    assert_eq!(path_to(&site, outer.local_addr().unwrap()), "socket");
    assert_eq!(reason_to(&site, outer.local_addr().unwrap()), "--gateway=sockets");
    // The host's `vswitch0` interface is created and removed together with the network that needs it.
    assert!(interfaces().contains("vswitch0"), "{}", interfaces());
    site.lab.ok(&["rm", "-f", "c"]);
    site.lab.ok(&["network", "rm", "fast"]);
    wait_until("the interface is gone", interfaces, |interfaces| !interfaces.contains("vswitch"));
    let disciplines = || site.lab.sh("tc qdisc show dev w0");
    wait_until("its program is gone", disciplines, |disciplines| !disciplines.contains("clsact"));
}

/// The remote end ignores a reset with a wrong sequence number, so the connection stays open.
#[test]
fn a_connection_that_goes_on_after_a_reset_follows_the_hosts_routes() {
    let site = site();
    let (path, inner, outer) = pair(&site, SERVER[0]);
    assert_eq!(path, "kernel");
    let reset = forgery([inner.local_addr().unwrap(), inner.peer_addr().unwrap()], 12_345, 4);
    site.lab.exec_ok("c", &reset.iter().map(String::as_str).collect::<Vec<_>>());
    exchange_some(&inner, &outer);
    site.lab.sh("ip tuntap add dev vpn0 mode tun; ip link set vpn0 up; ip route add 203.0.113.80 dev vpn0");
    eventually("it follows the route", || {
        (&inner).write_all(b"?")?;
        let reason = reason_to(&site, outer.local_addr()?);
        ensure!(reason == "interface vpn0", "{reason}");
        Ok(())
    });
}

/// The eBPF programs would ignore the routing rule and send the packets to the default router.
#[test]
fn connections_end_when_a_rule_is_for_their_port() {
    let site = site();
    let (path, mut inner, outer) = pair(&site, SERVER[0]);
    assert_eq!(path, "kernel");
    let (_, other_inner, other_outer) = pair(&site, OTHER_SERVER[0]);
    let port = outer.local_addr().unwrap().port();
    site.lab.sh("ip route add default via 198.51.100.1 table 100");
    site.lab.sh(&format!("ip rule add ipproto tcp dport {port} table 100"));
    assert_eq!(inner.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
    exchange_some(&other_inner, &other_outer);
}

/// Simulates a laptop that moves to another network, or back to the same one.
#[test]
fn connections_end_with_their_address_when_the_host_has_another_one() {
    let site = site();
    let (_, mut inner, outer) = pair(&site, SERVER[0]);
    let lose = "ip address del 198.51.100.10/24 dev w0";
    let route = "ip route replace default via 198.51.100.1";
    site.lab.sh(lose);
    thread::sleep(std::time::Duration::from_secs(3));
    site.lab.sh(&format!("ip address add 198.51.100.10/24 dev w0; {route}"));
    exchange_some(&inner, &outer);
    site.lab.sh(&format!("{lose}; ip address add 198.51.100.99/24 dev w0; {route}"));
    assert_eq!(inner.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
    let listener = site.outside.listen((SERVER[0], 0));
    let inner = site.connect("c", listener.local_addr().unwrap()).unwrap();
    let (outer, from) = listener.accept().unwrap();
    assert_eq!(from.ip().to_string(), "198.51.100.99");
    exchange_some(&inner, &patient(outer));
}

/// The host masquerades for another machine, as a router does, or as Docker does for its containers.
#[test]
fn a_machine_behind_the_host_keeps_its_connections() {
    let site = site();
    let behind = Host::new();
    let (host, own) = (site.lab.pid().to_string(), behind.pid().to_string());
    let cable =
        ["link", "add", "lan0", "netns", &host, "type", "veth", "peer", "name", "eth0", "netns", &own];
    assert!(std::process::Command::new("ip").args(cable).status().unwrap().success());
    site.lab.sh("ip link set lan0 up; ip address add 192.0.2.65/26 dev lan0
        echo 1 > /proc/sys/net/ipv4/ip_forward
        nft add table ip t
        nft 'add chain ip t p { type nat hook postrouting priority 100; }'
        nft add rule ip t p ip saddr 192.0.2.64/26 oifname w0 masquerade");
    behind.sh("ip link set eth0 up; ip address add 192.0.2.66/26 dev eth0
        ip route add default via 192.0.2.65");
    let netns = behind.path("/proc/1/ns/net");
    let listener = site.outside.listen((SERVER[0], 0));
    let to = listener.local_addr().unwrap();
    let accept = || {
        let (stream, from) = listener.accept().unwrap();
        (patient(stream), from.port())
    };
    // The container connects from the same source port as the other machine.
    let first = connect_within(&netns, 43_210, to);
    let (first_server, port) = accept();
    assert_eq!(port, 43_210);
    let second = connect_from(&site, 43_210, to);
    let (second_server, port) = accept();
    assert_ne!(port, 43_210);
    exchange_some(&second, &second_server);
    exchange_some(&first, &first_server);
    // Now the container connects first. The conntrack entry for its SYN expires at once, so the daemon must restore it.
    let forget_after = |seconds: u32| {
        let file = "/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_syn_sent";
        site.lab.sh(&format!("echo {seconds} > {file}"))
    };
    forget_after(0);
    let first = connect_from(&site, 43_211, to);
    let (first_server, port) = accept();
    let flow = flows(&site).into_iter().find(|flow| flow.address.port() == 43_211).unwrap();
    assert_eq!((port, flow.path.as_str()), (43_211, "kernel"));
    thread::sleep(std::time::Duration::from_secs(5));
    forget_after(120);
    let second = connect_within(&netns, 43_211, to);
    let (second_server, port) = accept();
    assert_ne!(port, 43_211);
    exchange_some(&second, &second_server);
    exchange_some(&first, &first_server);
}

/// With br_netfilter, packets pass the NAT rules before they reach the bridge's own interface.
#[test]
fn a_bridge_with_the_hosts_rules_is_left_to_sockets() {
    // Loading the module here would send the traffic of this machine's own bridges through its firewall.
    if !Path::new("/proc/sys/net/bridge").exists() {
        vswitch_needs::Need::Missing("br_netfilter").check();
        return;
    }
    let site = site();
    let set = |value: &str| {
        let files = "/proc/sys/net/bridge/bridge-nf-call-ip*tables";
        site.lab.sh(&format!("for f in {files}; do echo {value} > $f; done"));
    };
    set("1");
    site.lab.sh("ip link add br0 type bridge forward_delay 0; ip address flush dev w0
        ip link set w0 master br0; ip link set br0 up
        ip address add 198.51.100.10/24 dev br0; ip route replace default via 198.51.100.1
        nft add table ip t
        nft 'add chain ip t o { type nat hook output priority -100; }'
        nft add rule ip t o ip daddr 203.0.113.81 tcp dport 7001 dnat to 203.0.113.80:7000");
    let listener = site.outside.listen((SERVER[0], 7000));
    let connect = |service: SocketAddr| {
        let inner = site.connect("c", service)?;
        exchange_some(&inner, &patient(listener.accept()?.0));
        anyhow::Ok(path_to(&site, service))
    };
    for _ in 0..3 {
        assert_eq!(connect((OTHER_SERVER[0], 7001).into()).unwrap(), "socket");
        thread::sleep(std::time::Duration::from_secs(1));
    }
    set("0");
    eventually("the kernel carries connections there", || {
        let path = connect((SERVER[0], 7000).into())?;
        ensure!(path == "kernel", "{path}");
        Ok(())
    });
}

/// With BIG TCP, large IPv6 packets have an additional header.
#[test]
fn an_interface_with_longer_frames_is_left_to_sockets() {
    let mut site = site();
    site.lab.term();
    site.lab.sh("ip link set w0 gro_max_size 131072");
    site.lab.start();
    for _ in 0..3 {
        for server in SERVER {
            let (path, inner, outer) = pair(&site, server);
            assert_eq!(path, "socket", "{server}");
            exchange(&inner, &outer, 1 << 20);
        }
        thread::sleep(std::time::Duration::from_secs(1));
    }
}

#[test]
fn connections_end_when_the_rules_change() {
    let site = site();
    let (path, mut inner, mut outer) = pair(&site, SERVER[0]);
    assert_eq!(path, "kernel");
    let (_, other_inner, other_outer) = pair(&site, SERVER[1]);
    // The new network's subnet contains the remote address, so the connection is reset.
    site.lab.ok(&["network", "create", "--subnet=203.0.113.0/24", "overlapping"]);
    assert_eq!(inner.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
    let outer_end = outer.read(&mut [0]);
    assert!(outer_end.as_ref().is_err_and(|e| e.kind() == ErrorKind::ConnectionReset), "{outer_end:?}");
    exchange_some(&other_inner, &other_outer);
    // Connections are also reset when their endpoint is removed.
    site.lab.ok(&["network", "disconnect", "net", "c"]);
    let mut other_outer = other_outer;
    assert_eq!(other_outer.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
    assert_eq!(flows(&site), []);
}

#[test]
fn connections_outlive_a_link_that_is_down() {
    let site = site();
    let (path, mut inner, mut outer) = pair(&site, SERVER[0]);
    assert_eq!(path, "kernel");
    exchange_some(&inner, &outer);
    site.lab.ok(&["link", "down", "c:eth0"]);
    outer.write_all(b"meanwhile").unwrap();
    site.lab.ok(&["link", "up", "c:eth0"]);
    inner.read_exact(&mut [0; 9]).unwrap();
    exchange_some(&inner, &outer);
    assert_eq!(path_to(&site, outer.local_addr().unwrap()), "kernel");
}

#[test]
fn connections_outlive_an_impairment() {
    const PART: usize = 8 << 20;
    let site = site();
    let (path, inner, outer) = pair(&site, SERVER[0]);
    let (other_path, other_inner, other_outer) = pair(&site, SERVER[1]);
    assert_eq!([&*path, &*other_path], ["kernel"; 2]);
    let changes: [(u64, &[&str]); 3] = [
        (30, &["impair", "set", "c:eth0", "--delay=30ms"]),
        (50, &["impair", "set", "c:eth0", "--delay=50ms"]),
        (0, &["impair", "rm", "c:eth0"]),
    ];
    thread::scope(|scope| {
        for (mut from, seed) in [(&inner, 1), (&outer, 2)] {
            scope.spawn(move || Pattern(seed).send(&mut from, changes.len() * PART).unwrap());
        }
        let (mut sent, mut answered) = (Pattern(1), Pattern(2));
        for (delay_ms, change) in changes {
            site.lab.ok(change);
            let began = Instant::now();
            exchange_some(&other_inner, &other_outer);
            assert!(began.elapsed() >= Duration::from_millis(delay_ms), "{change:?}");
            sent.receive(&mut &outer, PART).unwrap();
            answered.receive(&mut &inner, PART).unwrap();
        }
    });
    for end in [&outer, &other_outer] {
        assert_eq!(path_to(&site, end.local_addr().unwrap()), "kernel");
    }
}

#[test]
fn connections_of_an_impaired_container_end() {
    let site = site();
    let [closed, aborted, refused] = [(); 3].map(|()| pair(&site, SERVER[0]));
    for (path, ..) in [&closed, &aborted, &refused] {
        assert_eq!(path, "kernel");
    }
    site.lab.ok(&["impair", "set", "c:eth0", "--delay=20ms"]);
    drop(closed);
    let (_, inner, mut outer) = aborted;
    reset(inner);
    assert_eq!(outer.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
    // The host's firewall sees the packets of an impaired container.
    let (_, mut inner, outer) = refused;
    exchange_some(&inner, &outer);
    let port = outer.local_addr().unwrap().port();
    site.lab.sh("nft add table ip t; nft 'add chain ip t f { type filter hook output priority 0; }'");
    site.lab.sh(&format!("nft add rule ip t f tcp dport {port} drop"));
    inner.write_all(b"question").unwrap();
    outer.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
    assert_eq!(outer.peek(&mut [0]).unwrap_err().kind(), ErrorKind::WouldBlock);
    site.lab.sh("nft delete table ip t");
    let outer = patient(outer);
    (&outer).read_exact(&mut [0; 8]).unwrap();
    exchange(&inner, &outer, 1);
    wait_until("all flows are gone", || flows(&site), Vec::is_empty);
}

#[test]
fn connections_outlive_the_daemon() {
    const PAIRS: usize = 200;
    let mut site = site();
    let pairs: Vec<_> = (0..PAIRS).map(|index| site.pair("c", SERVER[index % 2])).collect();
    assert_eq!(paths(&site).iter().filter(|path| *path == "kernel").count(), PAIRS);
    pairs.iter().for_each(|(inner, outer)| exchange_some(inner, outer));
    site.lab.kill9();
    pairs.iter().for_each(|(inner, outer)| exchange_some(inner, outer));
    thread::scope(|scope| {
        let (inner, outer) = &pairs[0];
        scope.spawn(move || Pattern(7).send(&mut &*inner, 256 << 20).expect("the connection goes on"));
        let receiving =
            scope.spawn(move || Pattern(7).receive(&mut &*outer, 256 << 20).expect("all arrives"));
        site.lab.start();
        receiving.join().unwrap();
    });
    wait_until("the flows are known", || paths(&site).len(), |count| *count == PAIRS);
    let held = site.lab.sh("ss -Htn state established | wc -l");
    assert!(held.trim().parse::<usize>().unwrap() >= PAIRS, "{held}");
    pairs.iter().for_each(|(inner, outer)| exchange_some(inner, outer));
    assert_eq!(pair(&site, SERVER[0]).0, "kernel");
    drop(pairs);
    wait_until("closed flows are removed", || flows(&site).len(), |count| *count == 0);
    // If the next daemon uses a different gateway mode, it resets the offloaded connections.
    let (_, mut inner, _outer) = pair(&site, SERVER[0]);
    site.lab.term();
    site.lab.start_with(&["--gateway=sockets"]);
    assert_eq!(inner.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
    assert_eq!(pair(&site, SERVER[0]).0, "socket");
    let left = || site.lab.sh("ip -o link | grep vswitch0 || true; tc qdisc show | grep clsact || true");
    wait_until("its way is gone", left, String::is_empty);
}

/// Simulates an upgrade that changes the layout of the connection maps. A daemon finds the previous daemon's maps through an eBPF
/// program on the loopback interface of the fabric namespace.
#[test]
fn both_ends_are_told_of_connections_that_the_next_daemon_does_not_know() {
    let mut site = site();
    let (path, inner, outer) = pair(&site, SERVER[0]);
    assert_eq!(path, "kernel");
    // Also open a connection through an interface that few connections use.
    add_second_way(&site);
    site.lab.sh("ip route add 203.0.113.81 via 192.0.2.1");
    let other = eventually("the kernel carries connections there", || {
        let listener = site.outside.listen((OTHER_SERVER[0], 0));
        let to = listener.local_addr()?;
        let inner = site.connect("c", to)?;
        let outer = patient(listener.accept()?.0);
        let path = path_to(&site, to);
        ensure!(path == "kernel", "{path}");
        Ok((inner, outer))
    });
    site.lab.kill9();
    site.lab.sh(&format!("nsenter --net={FABRIC} tc filter del dev lo ingress"));
    site.lab.start();
    for (inner, mut outer) in [(inner, outer), other] {
        // The daemon no longer knows the remote end, which is therefore reset only when it sends.
        outer.write_all(b"?").unwrap();
        for mut end in [outer, inner] {
            assert_eq!(end.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
        }
    }
    wait_until_ready(&site);
}

/// Without a reset, the remote end's packets would be silently dropped, including those of a later connection with the same
/// addresses and ports.
#[test]
fn a_remote_end_is_told_of_a_container_that_has_ended_without_a_daemon() {
    let mut site = site();
    site.lab.sh("ip netns add gone");
    site.lab.ok(&["adopt", "--netns=/run/netns/gone", "--name=gone", "--net=net"]);
    let netns = site.lab.path("/run/netns/gone");
    let (inner, mut outer) = eventually("the kernel carries its connections", || {
        let listener = site.outside.listen((SERVER[0], 0));
        let to = listener.local_addr()?;
        let inner = connect_within(&netns, 0, to);
        let outer = patient(listener.accept()?.0);
        let path = path_to(&site, to);
        ensure!(path == "kernel", "{path}");
        Ok((inner, outer))
    });
    exchange_some(&inner, &outer);
    site.lab.kill9();
    // Take the link down, so that the container's reset is never sent.
    site.lab.sh("ip -n gone link set eth0 down");
    reset(inner);
    site.lab.sh("ip netns del gone");
    site.lab.start();
    outer.write_all(b"?").unwrap();
    assert_eq!(outer.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
}

/// Simulates a daemon with a private mount namespace, which is destroyed when the daemon exits.
#[test]
fn nothing_is_left_of_a_fast_path_that_has_lost_its_mount() {
    let mut site = site();
    let (path, _inner, mut outer) = pair(&site, SERVER[0]);
    assert_eq!(path, "kernel");
    site.lab.kill9();
    site.lab.sh(&format!("umount {FABRIC}"));
    site.lab.start();
    outer.write_all(b"?").unwrap();
    assert_eq!(outer.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
    let routes = || site.lab.exec_ok("c", &["ip", "route"]);
    wait_until("the container is connected again", routes, |routes| routes.contains("default"));
    wait_until_ready(&site);
    let programs = site.lab.sh("tc filter show dev w0 ingress");
    assert_eq!(programs.matches("direct-action").count(), 1, "{programs}");
}

/// Simulates the gap between two daemons during an upgrade.
#[test]
fn new_connections_wait_for_the_next_daemon() {
    let mut site = site();
    site.run("web", &["--net=net", "-p", "8080:80"]);
    let (path, inner, outer) = pair(&site, SERVER[0]);
    assert_eq!(path, "kernel");
    let listener = site.outside.listen((SERVER[0], 0));
    let (netns, to) = (site.lab.netns("c"), listener.local_addr().unwrap());
    site.lab.term();
    exchange_some(&inner, &outer);
    for host in address(0) {
        let refused = site.outside.dial((host, 8080).into()).unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::ConnectionRefused, "{host}");
    }
    let before = repeated(&netns);
    thread::scope(|scope| {
        let waiting = scope.spawn(|| inside(&netns, || TcpStream::connect(to)));
        wait_until("the first packet is sent again", || repeated(&netns), |count| *count > before);
        site.lab.start();
        let inner = patient(waiting.join().unwrap().unwrap());
        exchange_some(&inner, &patient(listener.accept().unwrap().0));
    });
    exchange_some(&inner, &outer);
    assert_eq!(path_to(&site, outer.local_addr().unwrap()), "kernel");
}

#[test]
fn another_way_out_is_prepared_when_it_is_used() {
    let site = site();
    let (host, router) = (site.lab.pid().to_string(), site.outside.router().pid().to_string());
    let pair =
        ["link", "add", "w1", "netns", &host, "type", "veth", "peer", "name", "second", "netns", &router];
    assert!(std::process::Command::new("ip").args(pair).status().unwrap().success());
    site.lab
        .sh("ip link set w1 up; ip address add 192.0.2.2/24 dev w1; ip route add 203.0.113.81 via 192.0.2.1");
    site.outside.router().sh("ip link set second up; ip address add 192.0.2.1/24 dev second");
    let (mut inner, mut outer) = (None, None);
    eventually("the kernel carries connections there", || {
        let listener = site.outside.listen((OTHER_SERVER[0], 0));
        let client = site.connect("c", listener.local_addr()?)?;
        let (server, from) = listener.accept()?;
        ensure!(from.ip().to_string() == "192.0.2.2", "it comes from {from}");
        let path = path_to(&site, listener.local_addr()?);
        exchange_some(&client, &server);
        (inner, outer) = (Some(client), Some(patient(server)));
        ensure!(path == "kernel", "{path}");
        Ok(())
    });
    // The connection keeps its original source address and follows the new route.
    site.lab.sh("ip route del 203.0.113.81");
    exchange(&inner.unwrap(), &outer.unwrap(), 1 << 20);
    // New connections use the default source address.
    site.pair("c", OTHER_SERVER[0]);
}

#[test]
fn a_silent_destination_is_reported() {
    let site = site();
    site.lab.sh("echo 1 > /proc/sys/net/ipv4/tcp_syn_retries");
    for server in SILENT {
        let error = site.connect("c", (server, 80)).unwrap_err();
        assert!(error.raw_os_error().is_some(), "{server}: {error}");
    }
}

#[test]
fn strangers_on_the_way_reach_nobody() {
    let site = site();
    site.run("d", &["--net=net"]);
    let (_, inner, outer) = pair(&site, SERVER[0]);
    let seen = Packet::open(&site.lab.netns("d"), "eth0");
    // Forge segments from another port and from another address.
    let to = outer.peer_addr().unwrap();
    forge(&site, [SocketAddr::new(SERVER[0], 1), to], 1, 16);
    forge(&site, [SocketAddr::new(OTHER_SERVER[0], outer.local_addr().unwrap().port()), to], 1, 16);
    exchange_some(&inner, &outer);
    let with_tcp = seen.drain().into_iter().filter(|frame| frame.get(23) == Some(&6)).count();
    assert_eq!(with_tcp, 0);
}
