//! UDP flows that are offloaded to the kernel and bypass their host socket, and how the host and its firewall still affect them.

vswitch_needs::needs!(Root);

use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::ensure;
use nix::sys::socket::{setsockopt, sockopt};
use vswitch_proto::api::Flow;
use vswitch_tests::outside::{OTHER_SERVER, SERVER, address};
use vswitch_tests::packet::{Packet, holds, kernel_corrects_checksum_offsets, with_partial_checksum};
use vswitch_tests::wait::{DEADLINE, eventually, wait_until};

use super::clients_in_kernel::add_second_way;
use super::datagrams::any;
use super::in_kernel::{flows, site};
use super::site::Site;

/// Number of datagrams exchanged between two checks of a flow's path.
const ROUND: usize = 20;

/// A duration longer than it takes to offload a flow.
const LONG: Duration = Duration::from_secs(4);

/// A container's UDP socket, and a remote socket that echoes each datagram.
struct SocketPair<'a> {
    site: &'a Site,
    near: UdpSocket,
    far: UdpSocket,
}

impl SocketPair<'_> {
    /// Creates a socket in the container and one at `server` on the external host.
    fn new<'a>(site: &'a Site, container: &str, server: impl Into<SocketAddr>) -> SocketPair<'a> {
        let far = site.outside.bind(server);
        far.set_read_timeout(Some(DEADLINE)).unwrap();
        let to = far.local_addr().unwrap();
        let near = site.bind(container, any(to.ip()));
        near.connect(to).unwrap();
        SocketPair { site, near, far }
    }

    /// Sends a datagram and waits for the echo. Returns the source address that the remote end saw.
    fn exchange(&self, bytes: usize) -> io::Result<SocketAddr> {
        let mut buffer = vec![0; bytes + 1];
        self.near.send(&vec![7; bytes])?;
        let (length, from) = self.far.recv_from(&mut buffer)?;
        self.far.send_to(&buffer[..length], from)?;
        assert_eq!((length, self.near.recv(&mut buffer)?), (bytes, bytes));
        Ok(from)
    }

    /// Exchanges some datagrams, and returns the flow's current path.
    fn path(&self) -> String {
        (0..ROUND).for_each(|_| _ = self.exchange(100).expect("it comes back"));
        self.present_path()
    }

    fn present_path(&self) -> String {
        self.flow().path
    }

    fn flow(&self) -> Flow {
        let own = self.near.local_addr().unwrap();
        let found = flows(self.site).into_iter().find(|flow| flow.protocol == "udp" && flow.address == own);
        found.expect("there is a flow")
    }

    fn wait_for(&self, path: &str) {
        wait_until("the path is another one", || self.path(), |found| found == path);
    }

    /// Waits until the flow is proxied through the host socket again. `host` is the container's address after NAT.
    fn wait_until_ended(&self, host: SocketAddr) {
        wait_until(
            "the flow takes the way through the firewall",
            || {
                self.near.send(b"?").unwrap();
                self.far.send_to(b"!", host).unwrap();
                thread::sleep(Duration::from_millis(10));
                self.present_path()
            },
            |path| path == "socket",
        );
    }

    /// Waits until the host rejects everything that the container sends, as it would for a local program.
    fn wait_until_refused(&self) {
        eventually("the host refuses all", || {
            let before = self.site.dropped("egress_denied");
            // The container gets an ICMP error, so some sends fail at once.
            let sent = (0..10).filter(|_| self.near.send(b"?").is_ok()).count() as u64;
            thread::sleep(Duration::from_millis(50));
            ensure!(sent > 0 && self.site.dropped("egress_denied") >= before + sent);
            Ok(())
        });
        assert_eq!(self.present_path(), "socket");
    }

    /// Checks that the container has received no unsolicited datagrams.
    fn is_quiet(&self) {
        self.near.set_nonblocking(true).unwrap();
        assert_eq!(self.near.recv(&mut [0; 100]).unwrap_err().kind(), ErrorKind::WouldBlock);
        self.near.set_nonblocking(false).unwrap();
    }
}

#[test]
pub fn an_offloaded_checksum_cannot_change_the_destination_of_a_flow() {
    let dropped = if kernel_corrects_checksum_offsets() { 0 } else { 2 };
    let site = site();
    for server in SERVER {
        let pair = SocketPair::new(&site, "c", (server, 0));
        let source = pair.exchange(100).unwrap();
        pair.wait_for("kernel");
        let socket = Packet::open(&site.lab.netns("c"), "eth0");
        pair.near.send(b"<sample>").unwrap();
        let sample =
            socket.drain_until(b"<sample>").into_iter().find(|frame| holds(frame, b"<sample>")).unwrap();
        let udp_at = if server.is_ipv6() { 54 } else { 34 };
        let before = site.dropped("bad_vnet_hdr");
        socket.expect_vnet_headers();
        // These checksums would replace the port numbers.
        for offset in [0, 2] {
            socket.send(&with_partial_checksum(udp_at, offset, &sample)).unwrap();
        }
        let drops = || site.dropped("bad_vnet_hdr") - before;
        wait_until("uncorrected packets are dropped", drops, |count| *count == dropped);

        // Samples with a valid or corrected checksum offset pass. The flow counts only those and the 100-byte datagrams.
        socket.send(&with_partial_checksum(udp_at, 6, &sample)).unwrap();
        let samples = 4 - dropped;
        (0..samples).for_each(|_| assert_eq!(pair.far.recv_from(&mut [0; 100]).unwrap(), (8, source)));
        let before = pair.flow().sent_bytes;
        let sent = || {
            pair.path();
            pair.flow().sent_bytes
        };
        let sent = wait_until("the kernel's counters are read", sent, |bytes| *bytes > before + 1000);
        // The sum may be lower, because the counters can lose an update while the offload is renewed.
        assert!(sent % 100 <= 8 * samples, "{sent}");
    }
}

#[test]
fn many_datagrams_pass_the_kernel() {
    let site = site();
    for (server, other) in SERVER.into_iter().zip(OTHER_SERVER) {
        let pair = SocketPair::new(&site, "c", (server, 0));
        let source = pair.exchange(100).unwrap();
        assert_eq!(pair.present_path(), "socket");
        pair.wait_for("kernel");
        // Datagrams that exceed the MTU are fragmented, and fragments go through the host socket.
        for bytes in [4000, 1, 0, 1472, 1473] {
            assert_eq!(pair.exchange(bytes).unwrap(), source, "{bytes} bytes");
        }
        // Other peers see the same port, but a peer cannot reach the container unless the container has sent to it.
        let stranger = site.outside.bind((other, pair.far.local_addr().unwrap().port()));
        stranger.send_to(b"a stranger", source).unwrap();
        pair.exchange(1).unwrap();
        pair.is_quiet();
        let near = pair.near.try_clone().unwrap();
        let to = stranger.local_addr().unwrap();
        near.connect(to).unwrap();
        near.send(b"who am I").unwrap();
        assert_eq!(stranger.recv_from(&mut [0; 100]).unwrap().1, source);
    }
}

#[test]
fn answered_datagrams_pass_the_kernel() {
    let site = site();
    let pair = SocketPair::new(&site, "c", (SERVER[0], 0));
    let host = pair.exchange(1).unwrap();
    // Simulate a download during which the container sends nothing.
    let download = || {
        for _ in 0..ROUND {
            pair.far.send_to(b"data", host).unwrap();
            assert_eq!(pair.near.recv(&mut [0; 10]).unwrap(), 4);
        }
        pair.present_path()
    };
    wait_until("the kernel carries it", download, |path| path == "kernel");
    // A flow without replies is not offloaded, because nothing proves that the host's firewall allows it.
    let pair = SocketPair::new(&site, "c", (SERVER[0], 0));
    let began = Instant::now();
    while began.elapsed() < LONG {
        pair.near.send(b"data").unwrap();
        assert_eq!(pair.far.recv(&mut [0; 10]).unwrap(), 4);
    }
    assert_eq!(pair.present_path(), "socket");
}

/// Sends several datagrams as one GSO packet, as QUIC implementations do.
#[test]
fn datagrams_that_are_sent_at_once_arrive_with_complete_checksums() {
    const EACH: usize = 1000;
    let site = site();
    for host in [&*site.lab, site.outside.distant()] {
        host.sh("ethtool -K w0 tx off >/dev/null");
    }
    for server in SERVER {
        let pair = SocketPair::new(&site, "c", (server, 0));
        pair.wait_for("kernel");
        let host = pair.exchange(1).unwrap();
        setsockopt(&pair.near, sockopt::UdpGsoSegment, &(EACH as i32)).unwrap();
        let mut buffer = [0; 2 * EACH];
        for round in 0..ROUND as u8 {
            let data: Vec<u8> = (0..5 * EACH + 10).map(|at| (at / EACH) as u8 ^ round).collect();
            pair.near.send(&data).unwrap();
            for part in data.chunks(EACH) {
                let bytes = pair.far.recv(&mut buffer).unwrap();
                assert!(buffer[..bytes] == *part, "{server}: {bytes} bytes");
            }
            // The server has no checksum offload, so Linux 6.1 would refuse a GSO packet, and newer kernels would segment it anyway.
            for part in data.chunks(EACH) {
                pair.far.send_to(part, host).unwrap();
            }
            for part in data.chunks(EACH) {
                let bytes = pair.near.recv(&mut buffer).unwrap();
                assert!(buffer[..bytes] == *part, "{server}: {bytes} bytes on the way back");
            }
        }
        assert_eq!(pair.present_path(), "kernel");
    }
}

/// Some NICs report the checksum of the whole packet instead of verifying it (CHECKSUM_COMPLETE). The kernel does the same for
/// the inner packets of a tunnel with outer checksums. The receiver drops a datagram that does not match the reported sum.
#[test]
fn datagrams_arrive_by_an_interface_that_sums_packets() {
    let site = site();
    let (near, far) = (address(0)[0], SERVER[0]);
    // The qdisc is added in advance, because the kernel may drop a datagram while the daemon adds it.
    for (host, own, other, last) in [(&*site.lab, near, far, 1), (site.outside.distant(), far, near, 2)] {
        host.sh(&format!(
            "ip link add sums0 type vxlan id 7 local {own} remote {other} dstport 4790 dev w0 udpcsum
             tc qdisc add dev sums0 clsact
             ip link set sums0 up
             ip address add 192.0.2.{last}/26 dev sums0
             ip address add 2001:db8:7::{last}/64 dev sums0 nodad"
        ));
    }
    // With checksum offload, this host would trust packets from the same kernel and compute no sum.
    site.outside.distant().sh("ethtool -K w0 tx off >/dev/null");
    for server in ["192.0.2.2", "2001:db8:7::2"] {
        let pair = SocketPair::new(&site, "c", (server.parse::<IpAddr>().unwrap(), 0));
        pair.wait_for("kernel");
        for bytes in [1, 100, 1000, 1300] {
            pair.exchange(bytes).expect("it comes back");
        }
        assert_eq!(pair.present_path(), "kernel");
    }
}

/// Two containers use the same source port and the same remote address.
#[test]
fn each_container_gets_its_own_datagrams() {
    let site = site();
    site.run("d", &["--net=net"]);
    let far = site.outside.bind((SERVER[0], 0));
    far.set_read_timeout(Some(DEADLINE)).unwrap();
    let nears = ["c", "d"].map(|name| {
        let near = site.bind(name, ([0, 0, 0, 0], 4500));
        near.connect(far.local_addr().unwrap()).unwrap();
        near
    });
    let mut buffer = [0; 1];
    wait_until(
        "the kernel carries both",
        || {
            for _ in 0..ROUND {
                let sources = [0, 1].map(|index| {
                    nears[index].send(&[index as u8]).unwrap();
                    let (_, from) = far.recv_from(&mut buffer).unwrap();
                    assert_eq!(buffer, [index as u8]);
                    from
                });
                for index in [1, 0] {
                    far.send_to(&[index as u8], sources[index]).unwrap();
                    nears[index].recv(&mut buffer).unwrap();
                    assert_eq!(buffer, [index as u8]);
                }
            }
            flows(&site).iter().filter(|flow| flow.protocol == "udp" && flow.path == "kernel").count()
        },
        |count| *count == 2,
    );
}

/// Script that sets up a stateful firewall whose conntrack entries expire after a few seconds.
const STATEFUL: &str = "echo 3 > /proc/sys/net/netfilter/nf_conntrack_udp_timeout
    echo 3 > /proc/sys/net/netfilter/nf_conntrack_udp_timeout_stream
    nft -f - <<'EOF'
    table inet firewall {
        chain input {
            type filter hook input priority filter;
            ct state established,related accept
            iifname w0 meta l4proto { udp, icmp } drop
        }
    }
EOF";

#[test]
fn the_host_knows_a_long_flow() {
    let site = site();
    site.lab.sh(STATEFUL);
    let pair = SocketPair::new(&site, "c", (SERVER[0], 0));
    pair.wait_for("kernel");
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(12) {
        pair.exchange(100).expect("it comes back");
        thread::sleep(Duration::from_millis(5));
    }
    assert_eq!(pair.present_path(), "kernel");
    // Only the host socket can receive fragments and ICMP errors.
    let host = pair.exchange(4000).expect("fragments pass the firewall");
    thread::sleep(Duration::from_secs(1));
    pair.far.send_to(b"late", host).unwrap();
    assert_eq!(pair.near.recv(&mut [0; 100]).expect("a late answer arrives"), 4);
    drop(pair.far);
    pair.near.send(b"is anybody there").unwrap();
    assert_eq!(pair.near.recv(&mut [0; 100]).unwrap_err().kind(), ErrorKind::ConnectionRefused);
}

/// Conntrack uses a longer timeout once a flow has lasted for two seconds.
#[test]
fn a_datagram_after_a_pause_passes_the_firewall() {
    let site = site();
    site.lab.sh(STATEFUL);
    site.lab.sh("echo 60 > /proc/sys/net/netfilter/nf_conntrack_udp_timeout_stream");
    let pair = SocketPair::new(&site, "c", (SERVER[0], 0));
    pair.wait_for("kernel");
    let host = pair.exchange(1).unwrap();
    thread::sleep(Duration::from_secs(5));
    pair.far.send_to(b"late", host).unwrap();
    assert_eq!(pair.near.recv(&mut [0; 100]).expect("a late answer arrives"), 4);
}

/// Returns the packet count of the only counter in an nftables chain.
pub fn counted(site: &Site, chain: &str) -> usize {
    let rules = site.lab.sh(&format!("nft list chain {chain}"));
    let count = rules.split("packets ").nth(1).and_then(|rest| rest.split(' ').next());
    count.expect("there is a counter").parse().unwrap()
}

#[test]
fn later_rules_of_the_firewall_end_a_flow() {
    let site = site();
    let pair = SocketPair::new(&site, "c", (SERVER[0], 0));
    pair.wait_for("kernel");
    let host = pair.exchange(1).unwrap();
    site.lab.sh(&format!(
        "nft add table t; nft 'add chain t i {{ type filter hook input priority 0; }}'
        nft add rule t i udp dport {} counter drop",
        host.port()
    ));
    pair.wait_until_ended(host);
    let dropped = || counted(&site, "t i");
    let before = dropped();
    (0..100).for_each(|_| _ = pair.far.send_to(b"!", host).unwrap());
    wait_until("the firewall drops all", dropped, |now| *now >= before + 100);
    site.lab.sh("nft delete table t");

    // The container may not send anything that the host itself may not send.
    let pair = SocketPair::new(&site, "c", (SERVER[0], 0));
    pair.wait_for("kernel");
    site.lab.sh(&format!(
        "nft add table t; nft 'add chain t o {{ type filter hook output priority 0; }}'
        nft add rule t o udp dport {} drop",
        pair.far.local_addr().unwrap().port()
    ));
    pair.wait_until_refused();
}

/// The eBPF programs cannot match the ports in an IPsec policy, and would send the packets unencrypted.
#[test]
fn sockets_take_over_when_the_host_gets_ipsec_policies() {
    let site = site();
    let [free, protected] = [(); 2].map(|()| SocketPair::new(&site, "c", (SERVER[0], 0)));
    [&free, &protected].into_iter().for_each(|pair| pair.wait_for("kernel"));
    // There are no IPsec keys, so no packet may leave.
    site.lab.sh(&format!(
        "ip xfrm policy add dir out src 198.51.100.10/32 dst 203.0.113.80/32 proto udp dport {} action block",
        protected.far.local_addr().unwrap().port()
    ));
    protected.wait_until_refused();
    protected.far.set_nonblocking(true).unwrap();
    while protected.far.recv(&mut [0; 100]).is_ok() {}
    free.wait_for("socket");
    let began = Instant::now();
    while began.elapsed() < LONG {
        protected.wait_until_refused();
        assert_eq!(free.path(), "socket");
    }
    assert_eq!(protected.far.recv(&mut [0; 100]).unwrap_err().kind(), ErrorKind::WouldBlock);
}

/// A firewall quota only works if it sees every datagram.
#[test]
fn a_flow_ends_when_the_firewall_has_enough() {
    let site = site();
    site.lab.sh(STATEFUL);
    site.lab.sh("nft flush table inet firewall
        nft add rule inet firewall input ct state new,established udp dport 61000-65535 quota until 100 kbytes accept
        nft add rule inet firewall input iifname w0 udp dport 61000-65535 counter drop");
    let pair = SocketPair::new(&site, "c", (SERVER[0], 0));
    let began = Instant::now();
    while began.elapsed() < LONG {
        pair.exchange(1).expect("it comes back");
        assert_eq!(pair.present_path(), "socket");
        thread::sleep(Duration::from_millis(10));
    }
    let host = pair.exchange(1).unwrap();
    (0..200).for_each(|_| _ = pair.far.send_to(&[0; 1000], host).unwrap());
    let dropped = || counted(&site, "inet firewall input");
    wait_until("the firewall drops the rest", dropped, |count| *count >= 100);
}

#[test]
fn datagrams_follow_the_hosts_routes() {
    let site = site();
    let second = add_second_way(&site);
    site.lab.sh("ip route add default via 192.0.2.1 metric 1000");
    let pair = SocketPair::new(&site, "c", (SERVER[0], 0));
    pair.wait_for("kernel");
    // Send one datagram every 2 ms for 4 s. The remote end echoes all of them.
    const COUNT: usize = 2000;
    let echo = pair.far.try_clone().unwrap();
    let (near, mut seen) = (pair.near.try_clone().unwrap(), 0);
    thread::scope(|scope| {
        scope.spawn(move || {
            let mut buffer = [0; 8];
            loop {
                let (length, from) = echo.recv_from(&mut buffer).expect("there are more");
                if length == 1 {
                    return;
                }
                // The return path may be interrupted too.
                let _ = echo.send_to(&buffer[..length], from);
            }
        });
        let sending = scope.spawn(|| {
            for _ in 0..COUNT {
                let _ = pair.near.send(b"numbered");
                thread::sleep(Duration::from_millis(2));
            }
        });
        thread::sleep(Duration::from_millis(500));
        site.lab.sh("ip link set w0 down");
        near.set_read_timeout(Some(Duration::from_millis(500))).unwrap();
        while !sending.is_finished() {
            seen += usize::from(near.recv(&mut [0; 8]).is_ok());
        }
        while near.recv(&mut [0; 8]).is_ok() {
            seen += 1;
        }
        pair.near.send(b"!").unwrap();
    });
    assert!(seen > COUNT * 9 / 10, "{seen} of {COUNT} have come back");
    near.set_read_timeout(Some(DEADLINE)).unwrap();
    assert_eq!(pair.exchange(100).unwrap().ip(), second);
}

#[test]
fn a_flow_keeps_its_port_when_the_daemon_is_killed() {
    let mut site = site();
    let far = site.outside.bind((SERVER[0], 0));
    far.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
    let near = site.bind("c", any(SERVER[0]));
    near.connect(far.local_addr().unwrap()).unwrap();
    near.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
    let exchange = || {
        near.send(b"?")?;
        let (_, from) = far.recv_from(&mut [0])?;
        far.send_to(b"!", from)?;
        near.recv(&mut [0])?;
        anyhow::Ok(from)
    };
    let host = exchange().unwrap();
    let is_fast = || {
        (0..ROUND).for_each(|_| _ = exchange());
        flows(&site).iter().any(|flow| flow.protocol == "udp" && flow.path == "kernel")
    };
    wait_until("the kernel carries it", is_fast, |is_fast| *is_fast);
    site.lab.kill9();
    // One datagram may be lost in each direction.
    let passed = (0..ROUND).filter(|_| exchange().is_ok()).count();
    assert!(passed >= ROUND - 2, "{passed}");
    site.lab.start();
    assert_eq!(eventually("the flow goes on", exchange), host);
}

#[test]
fn clients_of_a_published_port_pass_the_kernel() {
    let site = site();
    site.run("web", &["--net=net", "-p", "8080:80/udp"]);
    for host in address(0) {
        let server = site.bind("web", (site.address("web", host), 80));
        let clients = [0, 1].map(|_| {
            let client = site.outside.bind(any(host));
            client.set_read_timeout(Some(DEADLINE)).unwrap();
            client.connect((host, 8080)).unwrap();
            client
        });
        let mut buffer = [0];
        wait_until(
            "the kernel carries them",
            || {
                for _ in 0..ROUND {
                    for (index, client) in clients.iter().enumerate() {
                        client.send(&[index as u8]).unwrap();
                        let (_, from) = server.recv_from(&mut buffer).unwrap();
                        assert_eq!(from, client.local_addr().unwrap());
                        server.send_to(&buffer, from).unwrap();
                        client.recv(&mut buffer).unwrap();
                        assert_eq!(buffer, [index as u8]);
                    }
                }
                flows(&site).into_iter().find(|flow| flow.state == "published").unwrap().path
            },
            |path| path == "kernel",
        );
    }
}

#[test]
fn an_offloaded_client_can_use_a_second_host_port() {
    let site = site();
    site.run("web", &["--net=net", "-p", "8080:80/udp", "-p", "8081:80/udp"]);
    let host = address(0)[0];
    let server = site.bind("web", (site.address("web", host), 80));
    let client = site.outside.bind((SERVER[0], 0));
    client.set_read_timeout(Some(DEADLINE)).unwrap();

    let path_after_round = || {
        for _ in 0..ROUND {
            let senders = [8080, 8081].map(|port| {
                client.send_to(b"?", (host, port)).unwrap();
                (port, server.recv_from(&mut [0]).unwrap().1)
            });
            for (port, seen) in senders {
                assert_eq!(seen.ip(), SERVER[0]);
                server.send_to(b"!", seen).unwrap();
                assert_eq!(client.recv_from(&mut [0]).unwrap().1, (host, port).into());
            }
        }
        flows(&site).into_iter().find(|flow| flow.state == "published").unwrap().path
    };
    wait_until("the kernel carries the first flow", path_after_round, |path| path == "kernel");
    path_after_round();
}

#[test]
fn a_client_is_answered_from_the_address_that_it_sends_to() {
    let site = site();
    site.lab.sh("ip address add 198.51.100.77/24 dev w0");
    site.run("web", &["--net=net", "-p", "8080:80/udp"]);
    let host = address(0)[0];
    let server = site.bind("web", (site.address("web", host), 80));
    let client = site.outside.bind(any(host));
    client.set_read_timeout(Some(DEADLINE)).unwrap();
    let visit = |host: IpAddr| {
        client.connect((host, 8080)).unwrap();
        for _ in 0..ROUND {
            client.send(b"?").unwrap();
            let (_, from) = server.recv_from(&mut [0]).unwrap();
            server.send_to(b"!", from).unwrap();
            client.recv(&mut [0]).expect("the answer comes from there");
        }
        flows(&site).into_iter().find(|flow| flow.state == "published").unwrap().path
    };
    wait_until("the kernel carries them", || visit(host), |path| path == "kernel");
    visit([198, 51, 100, 77].into());
}

#[test]
fn datagrams_that_do_not_fit_pass_the_socket() {
    let site = site();
    // Add a host DNAT rule, like one that redirects queries to a local resolver.
    site.lab.sh("nft add table ip t
        nft 'add chain ip t o { type nat hook output priority -100; }'
        nft add rule ip t o ip daddr 203.0.113.81 udp dport 7001 dnat to 203.0.113.80:7000");
    let changed = SocketPair::new(&site, "c", (SERVER[0], 7000));
    changed.near.connect((OTHER_SERVER[0], 7001)).unwrap();
    let queries = SocketPair::new(&site, "c", (OTHER_SERVER[0], 53));
    let began = Instant::now();
    while began.elapsed() < LONG {
        assert_eq!([changed.path(), queries.path()], ["socket"; 2]);
    }
    // Network isolation also applies to flows that are already offloaded.
    let pair = SocketPair::new(&site, "c", (SERVER[0], 0));
    pair.wait_for("kernel");
    site.lab.ok(&["network", "create", "--subnet=203.0.113.0/24", "overlapping"]);
    eventually("nothing passes", || {
        let before = site.dropped("egress_isolated");
        // This send may report the error caused by an earlier datagram.
        let _ = pair.near.send(b"?");
        ensure!(site.dropped("egress_isolated") > before);
        Ok(())
    });
}
