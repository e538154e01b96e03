//! A machine with a daemon and containers, connected to a simulated external network.

use std::io::{self, Read};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::PathBuf;
use std::thread;

use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};
use vswitch_tests::cluster::{Cluster, daemon};
use vswitch_tests::netns::inside;
use vswitch_tests::outside::address;
use vswitch_tests::pattern::Pattern;
use vswitch_tests::wait::{DEADLINE, wait_until};
use vswitch_tests::{Lab, Outside};

/// Addresses of the gateway of `net`.
pub const GATEWAY: [&str; 2] = ["10.3.0.1", "fd03::1"];

/// A machine with a daemon and the dual-stack network `net`, connected to a simulated external network.
pub struct Site {
    pub lab: Lab,
    pub outside: Outside,
}

impl Site {
    /// Starts a site with the container `c` in `net`. If kernel NAT is available, it is active when this returns.
    pub fn new() -> Site {
        let site = Site::with(&[]);
        site.run("c", &["--net=net"]);
        // Kernel NAT is set up in the background while the container starts. Until then, `info` reports that no network needs it.
        let reason = || site.lab.ok(&["info", "--format", "{{.DataPlane.GatewayReason}}"]);
        wait_until("the way out is chosen", reason, |reason| !reason.contains("no network uses kernel NAT"));
        site
    }

    /// Starts a daemon with these arguments, and no container.
    pub fn with(arguments: &[&str]) -> Site {
        let outside = Outside::new();
        let lab = Lab::with(outside.machine(), arguments);
        Site::at(outside, lab)
    }

    /// Adds the network `net` to a daemon whose machine is connected to the external network.
    pub fn at(outside: Outside, lab: Lab) -> Site {
        lab.ok(&["network", "create", "--ipv6", "--subnet=10.3.0.0/24", "--subnet=fd03::/64", "net"]);
        Site { lab, outside }
    }

    /// Starts an idle container, and waits until its addresses are usable.
    pub fn run(&self, name: &str, options: &[&str]) {
        self.lab.run_idle(name, options);
        wait_for_addresses(&self.lab, name);
    }

    /// Path of the network namespace of the machine itself.
    pub fn netns(&self) -> PathBuf {
        self.lab.path("/proc/1/ns/net")
    }

    /// Connects from a container.
    pub fn connect(&self, container: &str, to: impl Into<SocketAddr>) -> io::Result<TcpStream> {
        connect(&self.lab.netns(container), to.into())
    }

    /// Connects from a container to a new listener at `server` on the external host, and checks that the listener sees the
    /// machine's address. Returns the container's socket and then the server's.
    pub fn pair(&self, container: &str, server: IpAddr) -> (TcpStream, TcpStream) {
        let listener = self.outside.listen((server, 0));
        let to = listener.local_addr().expect("it is bound");
        let inner = self.connect(container, to).unwrap_or_else(|e| panic!("{container} to {to}: {e}"));
        let (outer, from) = listener.accept().expect("there is a client");
        assert!(address(0).contains(&from.ip()), "{from}");
        (patient(inner), patient(outer))
    }

    /// Creates a UDP socket in a container.
    pub fn bind(&self, container: &str, at: impl Into<SocketAddr>) -> UdpSocket {
        let at = at.into();
        let socket = inside(&self.lab.netns(container), || UdpSocket::bind(at));
        let socket = socket.unwrap_or_else(|e| panic!("{container}, {at}: {e}"));
        socket.set_read_timeout(Some(DEADLINE)).expect("it is not zero");
        socket
    }

    /// Listens in a container.
    pub fn listen(&self, container: &str, at: impl Into<SocketAddr>) -> TcpListener {
        let at = at.into();
        let listener = inside(&self.lab.netns(container), || TcpListener::bind(at));
        listener.unwrap_or_else(|e| panic!("{container}, {at}: {e}"))
    }

    /// Address of a container in `net` with the IP version of `like`.
    pub fn address(&self, container: &str, like: IpAddr) -> IpAddr {
        let settings = self.lab.endpoint(container, "net");
        let text = if like.is_ipv4() { settings.ip_address } else { settings.global_ipv6_address };
        text.parse().expect("it is an address")
    }

    /// Number of frames that the gateway refused, for all reasons.
    pub fn refused(&self) -> u64 {
        let drops = self.lab.stats().drops;
        drops.iter().filter(|(reason, _)| reason.starts_with("egress_")).map(|(_, count)| count).sum()
    }

    /// Number of frames that were dropped for a reason.
    pub fn dropped(&self, reason: &str) -> u64 {
        self.lab.dropped(reason)
    }

    /// Waits until more than `before` frames were dropped for a reason. A container may get the error reply before the drop is
    /// counted.
    pub fn wait_for_drops(&self, reason: &str, before: u64) {
        wait_until(&format!("{reason} is counted"), || self.dropped(reason), |count| *count > before);
    }

    /// Fetches a page in a container, which must succeed.
    pub fn fetch(&self, container: &str, url: &str) -> String {
        self.lab.exec_ok(container, &["busybox", "wget", "-q", "-O", "-", url])
    }
}

/// Creates a cluster with the overlay network `net`, whose hosts are connected to the external network.
pub fn cluster(hosts: usize) -> (Outside, Cluster) {
    let (outside, mut cluster) = (Outside::new(), Cluster::without_daemons());
    for index in 0..hosts {
        let host = cluster.plug(index);
        outside.connect(&host, index as u8);
        // Use two workers, so that a connection's socket and its container's packets are handled by different workers.
        cluster.labs.push(daemon(host, index, &["--workers=2"]));
    }
    cluster.join_all();
    let subnets = ["--ipv6", "--subnet=10.3.0.0/24", "--subnet=fd03::/64", "-o", "vxlan.id=5003"];
    cluster.labs[0].ok(&[&["network", "create", "-d", "overlay"], &subnets[..], &["net"]].concat());
    cluster.wait_until_equal();
    (outside, cluster)
}

/// Waits until no address of a container is tentative (RFC 4862 section 5.4).
pub fn wait_for_addresses(lab: &Lab, container: &str) {
    let tentative = || lab.exec_ok(container, &["ip", "-6", "address", "show", "tentative"]);
    wait_until(&format!("the addresses of {container} can be used"), tentative, String::is_empty);
}

/// Connects within a network namespace. Returns the kernel's error, or `TimedOut` if nothing happens.
pub fn connect(netns: &std::path::Path, to: SocketAddr) -> io::Result<TcpStream> {
    inside(netns, || TcpStream::connect_timeout(&to, DEADLINE)).map(patient)
}

/// Connects within a network namespace, from an address that other connections may use too.
pub fn connect_from(netns: &std::path::Path, from: SocketAddr, to: SocketAddr) -> TcpStream {
    let family = if to.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let open = || rustix::net::socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None);
    let client = patient(inside(netns, open).expect("there is a socket").into());

    sockopt::set_socket_reuseaddr(&client, true).expect("it is a socket");
    rustix::net::bind(&client, &from).expect("the port can be shared");
    rustix::net::connect(&client, &to).unwrap_or_else(|e| panic!("from {from} to {to}: {e}"));
    client
}

/// Sets timeouts, so that a hanging test fails.
pub fn patient(stream: TcpStream) -> TcpStream {
    stream.set_read_timeout(Some(DEADLINE)).expect("it is not zero");
    stream.set_write_timeout(Some(DEADLINE)).expect("it is not zero");
    stream
}

/// Sends `bytes` bytes in both directions at once, and then half-closes both sockets.
pub fn exchange(one: &TcpStream, other: &TcpStream, bytes: usize) {
    thread::scope(|scope| {
        for (mut from, to, seed) in [(one, other, 1), (other, one, 2)] {
            scope.spawn(move || {
                Pattern(seed).send(&mut from, bytes).expect("the other side accepts it");
                from.shutdown(std::net::Shutdown::Write).expect("it is connected");
            });
            scope.spawn(move || receive_all(to, seed, bytes));
        }
    });
}

/// Receives the data that [`Pattern::send`] sends with the same seed, followed by the end of the stream.
pub fn receive_all(mut from: &TcpStream, seed: u64, bytes: usize) {
    Pattern(seed).receive(&mut from, bytes).expect("the bytes arrive");
    assert_eq!(from.read(&mut [0]).expect("the end follows"), 0);
}

/// Closes a connection with RST instead of FIN. close(2) would be delayed while another test is starting a program, because the
/// child process holds a copy of every file descriptor.
pub fn reset(stream: TcpStream) {
    rustix::net::connect_unspec(stream).expect("it is a socket");
}

/// Closes a listening socket at once, see [`reset`].
pub fn stop_listening(listener: TcpListener) {
    rustix::net::connect_unspec(listener).expect("it is a socket");
}
