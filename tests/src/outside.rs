//! A simulated external network: a router, and behind it an external host with public addresses.
//!
//! ```text
//! machine 0 ── w0 ┐
//!                 ├ lan ─ router ─ far ── w0 ─ external host
//! machine 1 ── w0 ┘
//! ```
//!
//! All addresses are from the documentation ranges (RFC 5737, RFC 3849). The external host is also the machines' DNS
//! server (see [`crate::name_server`]). Identifiers call it the "distant" machine.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::PathBuf;

use anyhow::ensure;

use crate::Host;
use crate::netns::inside;
use crate::process::{Output, Process};
use crate::wait::{DEADLINE, eventually, wait_until};

/// IPv4 and IPv6 address of the external host.
pub const SERVER: [IpAddr; 2] = addresses(80);

/// Additional addresses of the external host.
pub const OTHER_SERVER: [IpAddr; 2] = addresses(81);

/// Addresses that the router reports as unreachable.
pub const UNREACHABLE: [IpAddr; 2] = addresses(201);

/// Addresses whose packets the router discards without an error message.
pub const SILENT: [IpAddr; 2] = addresses(202);

/// IPv4 and IPv6 address of the router on the test machines' LAN.
pub const ROUTER: [IpAddr; 2] = near(1);

/// Content of the external host's web page.
pub const PAGE: &str = "a page from outside\n";

const ROUTES: &str = "
echo 1 > /proc/sys/net/ipv4/ip_forward
echo 1 > /proc/sys/net/ipv6/conf/all/forwarding
echo 0 > /proc/sys/net/ipv4/icmp_ratelimit
echo 0 > /proc/sys/net/ipv6/icmp/ratelimit
ip -batch - <<END
address add 198.51.100.1/24 dev lan
address add 2001:db8:1::1/64 dev lan nodad
address add 203.0.113.1/24 dev far
address add 2001:db8:2::1/64 dev far nodad
link set lan up
link set far up
route add unreachable 203.0.113.201
route add blackhole 203.0.113.202
END
ip -6 -batch - <<END
route add unreachable 2001:db8:2::c9
route add blackhole 2001:db8:2::ca
END
";

/// The router and the external host.
pub struct Outside {
    router: Host,
    distant: Host,
}

impl Outside {
    #[expect(clippy::new_without_default, reason = "machines are not a default value")]
    pub fn new() -> Outside {
        let (router, distant) = (Host::new(), Host::new());
        for host in [&router, &distant] {
            without_detection(host);
        }
        router.sh("ip link add lan type bridge forward_delay 0");
        cable(&router, "far", &distant);
        router.sh(ROUTES);
        configure(&distant, [SERVER, OTHER_SERVER], addresses(1));
        Outside { router, distant }
    }

    /// Creates a machine that is connected to the router, with IPv4 and IPv6.
    pub fn machine(&self) -> Host {
        let host = Host::new();
        self.connect(&host, 0);
        host
    }

    /// Connects a machine to the router. Machines with different indexes have different addresses.
    pub fn connect(&self, host: &Host, index: u8) {
        self.plug(host, index);
        own_configuration(host);
        set_name_servers(host, &[SERVER[0]]);
        eventually("the machine reaches the outside", || {
            for to in SERVER {
                let ping = host.run(&["busybox", "ping", "-c", "1", "-W", "1", &to.to_string()]);
                ensure!(ping.code == 0, "{ping:?}");
            }
            Ok(())
        });
    }

    /// Connects a machine to the router without configuring a DNS server. It replaces any earlier machine with this index.
    pub fn plug(&self, host: &Host, index: u8) {
        without_detection(host);
        let port = format!("machine{index}");
        self.router.sh(&format!("ip link del {port} 2>/dev/null || true"));
        cable(&self.router, &port, host);
        self.router.sh(&format!("ip link set {port} master lan up"));
        configure(host, [address(index)], ROUTER);
    }

    /// Returns the router, so that a test can change its routes.
    pub fn router(&self) -> &Host {
        &self.router
    }

    /// Returns the external host.
    pub fn distant(&self) -> &Host {
        &self.distant
    }

    /// Sets whether the router silently drops all packets between the test machines and the external host.
    pub fn set_cut(&self, is_cut: bool) {
        let verb = if is_cut { "add" } else { "del" };
        self.router.sh(&format!("ip rule {verb} pref 1 blackhole; ip -6 rule {verb} pref 1 blackhole"));
    }

    /// Sets the path MTU in both directions. The MTU of the interfaces at either end does not change.
    pub fn set_path_mtu(&self, mtu: u16) {
        self.router.sh(&format!(
            "ip route replace 203.0.113.0/25 dev far mtu lock {mtu}
             ip route replace 198.51.100.0/25 dev lan mtu lock {mtu}
             ip -6 route replace 2001:db8:2::/65 dev far mtu lock {mtu}
             ip -6 route replace 2001:db8:1::/65 dev lan mtu lock {mtu}"
        ));
    }

    /// Path of the external host's network namespace.
    pub fn netns(&self) -> PathBuf {
        self.distant.path("/proc/1/ns/net")
    }

    /// Listens for TCP connections on an address of the external host.
    pub fn listen(&self, at: impl Into<SocketAddr>) -> TcpListener {
        let at = at.into();
        inside(&self.netns(), || TcpListener::bind(at)).unwrap_or_else(|e| panic!("{at}: {e}"))
    }

    /// Binds a UDP socket to an address of the external host.
    pub fn bind(&self, at: impl Into<SocketAddr>) -> UdpSocket {
        let at = at.into();
        inside(&self.netns(), || UdpSocket::bind(at)).unwrap_or_else(|e| panic!("{at}: {e}"))
    }

    /// Opens a TCP connection from the external host.
    pub fn dial(&self, to: SocketAddr) -> io::Result<TcpStream> {
        inside(&self.netns(), || TcpStream::connect_timeout(&to, DEADLINE))
    }

    /// Fetches a URL with the external host as the client, for example to test a published port.
    pub fn fetch(&self, url: &str) -> Output {
        self.distant.run(&["busybox", "wget", "-q", "-O", "-", url])
    }

    /// Starts a web server on port 80 of the external host. It prints the address and port of each client.
    pub fn serve_page(&self) -> Process {
        self.distant.sh(&format!("mkdir /tmp/www; printf '{PAGE}' > /tmp/www/index.html"));
        let httpd = ["busybox", "httpd", "-f", "-vv", "-p", "80", "-h", "/tmp/www"];
        let server = Process::spawn(&self.distant, &httpd);
        wait_until("the web server listens", || self.fetch("http://127.0.0.1/"), |page| page.stdout == PAGE);
        server
    }
}

/// Addresses of a machine that was connected with this index.
pub const fn address(index: u8) -> [IpAddr; 2] {
    near(10 + index)
}

/// Sets a machine's DNS servers by replacing its resolv.conf with a new file, as network managers do.
pub fn set_name_servers(host: &Host, servers: &[IpAddr]) {
    let lines: String = servers.iter().map(|server| format!("nameserver {server}\n")).collect();
    set_resolv_conf(host, lines);
}

/// Replaces a machine's resolv.conf(5) with a new file.
pub fn set_resolv_conf(host: &Host, text: impl AsRef<[u8]>) {
    let replace = "cat > /etc/resolv.conf.new; mv /etc/resolv.conf.new /etc/resolv.conf";
    let done = host.run_with_input(&["sh", "-ec", replace], text.as_ref());
    assert_eq!(done.code, 0, "{done:?}");
}

const fn near(last: u8) -> [IpAddr; 2] {
    let v6 = Ipv6Addr::new(0x2001, 0xdb8, 1, 0, 0, 0, 0, last as u16);
    [IpAddr::V4(Ipv4Addr::new(198, 51, 100, last)), IpAddr::V6(v6)]
}

const fn addresses(last: u8) -> [IpAddr; 2] {
    let v6 = Ipv6Addr::new(0x2001, 0xdb8, 2, 0, 0, 0, 0, last as u16);
    [IpAddr::V4(Ipv4Addr::new(203, 0, 113, last)), IpAddr::V6(v6)]
}

/// Disables duplicate address detection, so that all IPv6 addresses are usable at once, including those that the kernel adds.
fn without_detection(host: &Host) {
    host.sh("echo 0 > /proc/sys/net/ipv6/conf/default/accept_dad");
}

/// Connects an interface of the router to `w0` on another machine.
fn cable(router: &Host, interface: &str, host: &Host) {
    let (router, host) = (router.pid(), host.pid());
    let mut command = std::process::Command::new("ip");
    command.args(["link", "add", interface, "netns", &router.to_string()]);
    command.args(["type", "veth", "peer", "name", "w0", "netns", &host.to_string()]);
    let done = Output::of(command, b"");
    assert_eq!(done.code, 0, "{done:?}");
}

fn configure<const N: usize>(host: &Host, addresses: [[IpAddr; 2]; N], router: [IpAddr; 2]) {
    let add =
        |[v4, v6]: &[IpAddr; 2]| format!("address add {v4}/24 dev w0\naddress add {v6}/64 dev w0 nodad\n");
    let added: String = addresses.iter().map(add).collect();
    let [v4, v6] = router;
    let batch = format!("{added}link set w0 up\nroute add default via {v4}\n");
    host.sh(&format!("ip -batch - <<END\n{batch}END\nip -6 route add default via {v6}"));
}

/// Gives a machine its own writable copy of /etc.
pub fn own_configuration(host: &Host) {
    // Some files cannot be read without root, but they are not needed.
    host.sh("mkdir /tmp/etc; cp -a /etc/. /tmp/etc/ 2>/dev/null || true
         mount --bind /tmp/etc /etc; rm -f /etc/resolv.conf");
}
