//! A client on another machine never appears to a server under an address in the server's own subnet.

use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};

use rustix::net::sockopt::{Timeout, set_socket_timeout};
use vswitch_tests::Outside;
use vswitch_tests::ctl::assert_says;
use vswitch_tests::netns::inside;
use vswitch_tests::outside::{SERVER, address};
use vswitch_tests::wait::{DEADLINE, wait_until};

use super::site::{Site, cluster, connect_from, exchange, patient, reset, wait_for_addresses};

/// The addresses of clients that a container cannot reply to.
pub const DUMMY: [&str; 2] = ["192.0.0.8", "100:0:0:1::8"];

/// The addresses of such clients on a container's second interface with published ports.
pub const SECOND_DUMMY: [&str; 2] = ["192.0.0.7", "100:0:0:1::7"];

/// Options that publish TCP and UDP port 25 on two host ports.
pub const TWO_PORTS: [&str; 4] = ["-p=2525:25", "-p=2526:25", "-p=2525:25/udp", "-p=2526:25/udp"];

/// TCP and UDP port 25 of a container, and the network namespace of its clients.
pub struct MailServer {
    tcp: TcpListener,
    udp: UdpSocket,
    clients: PathBuf,
}

impl MailServer {
    pub fn open(container: &Path, outside: &Outside) -> MailServer {
        let at = (Ipv6Addr::UNSPECIFIED, 25);
        let (tcp, udp) = inside(container, || (TcpListener::bind(at).unwrap(), UdpSocket::bind(at).unwrap()));
        set_socket_timeout(&tcp, Timeout::Recv, Some(DEADLINE)).unwrap();
        udp.set_read_timeout(Some(DEADLINE)).unwrap();
        MailServer { tcp, udp, clients: outside.netns() }
    }

    /// Uses all `ports` at once from one client address and port, over TCP and UDP. Checks that the server sees each flow under its own
    /// port of the `expected` address, and that each reply comes from the right host port.
    pub fn assert_sees(&self, client: IpAddr, ports: &[SocketAddr], expected: &str) {
        let expected: IpAddr = expected.parse().unwrap();
        let socket = inside(&self.clients, || UdpSocket::bind((client, 0))).unwrap();
        socket.set_read_timeout(Some(DEADLINE)).unwrap();
        let from = socket.local_addr().unwrap();

        let mut flows = Vec::new();
        for &to in ports {
            let near = connect_from(&self.clients, from, to);
            let (far, seen) = self.tcp.accept().unwrap_or_else(|e| panic!("TCP to {to}: {e}"));
            assert_eq!(seen.ip().to_canonical(), expected, "TCP to {to}");

            socket.send_to(b"query", to).unwrap();
            let (_, seen) = self.udp.recv_from(&mut [0; 10]).unwrap_or_else(|e| panic!("UDP to {to}: {e}"));
            assert_eq!(seen.ip().to_canonical(), expected, "UDP to {to}");
            flows.push((to, near, patient(far), seen));
        }

        for (to, near, far, seen) in flows {
            exchange(&near, &far, 100_000);
            reset(near);
            self.udp.send_to(b"reply", seen).unwrap();
            assert_eq!(socket.recv_from(&mut [0; 10]).unwrap(), (5, to));
        }
    }

    /// Checks the host ports of [`TWO_PORTS`] with the external host as the client. `version` is 0 for IPv4, and 1 for IPv6.
    pub fn assert_sees_at_two_ports(&self, version: usize, expected: &str) {
        let ports = [2525, 2526].map(|port| SocketAddr::new(address(0)[version], port));
        self.assert_sees(SERVER[version], &ports, expected);
    }
}

#[test]
fn a_client_of_two_published_ports_keeps_its_address() {
    let site = Site::with(&[]);
    site.run("mail", &[&["--net=net"], &TWO_PORTS[..]].concat());
    let server = MailServer::open(&site.lab.netns("mail"), &site.outside);
    for (version, client) in SERVER.iter().enumerate() {
        server.assert_sees_at_two_ports(version, &client.to_string());
    }
}

#[test]
fn an_ipv6_client_of_a_port_published_in_an_ipv4_network_has_the_dummy_address() {
    let site = Site::with(&[]);
    site.lab.ok(&["network", "create", "--subnet=10.4.0.0/24", "four"]);
    site.run("mail", &[&["--net=four"], &TWO_PORTS[..]].concat());
    let server = MailServer::open(&site.lab.netns("mail"), &site.outside);
    server.assert_sees_at_two_ports(1, DUMMY[0]);
    assert!(!site.lab.exec_ok("mail", &["ip", "route"]).contains(DUMMY[0]), "the default route is enough");

    // A client on the host's loopback interface is still the gateway.
    let local = MailServer { clients: site.netns(), ..server };
    local.assert_sees(Ipv6Addr::LOCALHOST.into(), &[(Ipv6Addr::LOCALHOST, 2525).into()], "10.4.0.1");

    // A server that calls back reaches nothing, even if the host has a route to the address.
    site.lab.sh(&format!("ip address add {}/32 dev lo", DUMMY[0]));
    let _program = inside(&site.netns(), || TcpListener::bind((DUMMY[0], 113))).unwrap();
    assert!(site.connect("mail", (DUMMY[0].parse::<IpAddr>().unwrap(), 113)).is_err());
    site.wait_for_drops("egress_reserved", 0);
    assert_says(
        &site.lab.ctl(&["trace", "mail", DUMMY[0], "--tcp=113"]).stdout,
        &["dropped: egress_reserved"],
    );
}

/// Sends a datagram from each of several IPv6 source addresses to port 2525, with the address as its payload.
const SEND_FROM: &str = "import socket,struct,sys
raw=socket.socket(socket.AF_INET6,socket.SOCK_RAW,socket.IPPROTO_RAW)
for source in sys.argv[2:]:
    ends=b''.join(socket.inet_pton(socket.AF_INET6,ip) for ip in (source,sys.argv[1]))
    udp=lambda checksum: struct.pack('!4H',4000,2525,48,checksum)+source.encode().ljust(40)
    total=sum(struct.unpack('!44H',ends+struct.pack('!II',48,17)+udp(0)))
    raw.sendto(struct.pack('!IHBB',6<<28,48,17,64)+ends+udp(65535-total%65535),(sys.argv[1],0))";

#[test]
fn a_remote_client_of_a_published_port_cannot_claim_a_loopback_address() {
    let site = Site::with(&[]);
    site.run("mail", &[&["--net=net"], &TWO_PORTS[..]].concat());
    let server = MailServer::open(&site.lab.netns("mail"), &site.outside);

    // Routers forward such packets, because only the receiver gives the source address a meaning.
    let honest = SERVER[1].to_string();
    let host = address(0)[1].to_string();
    let sent = site.outside.distant().run(&["python3", "-c", SEND_FROM, &host, "::ffff:127.0.0.1", &honest]);
    assert_eq!(sent.code, 0, "{sent:?}");

    let mut payload = [0; 40];
    let (_, seen) = server.udp.recv_from(&mut payload).unwrap();
    assert_eq!((str::from_utf8(&payload).unwrap().trim(), seen.ip()), (honest.as_str(), SERVER[1]));
}

#[test]
fn published_ports_on_two_interfaces_have_their_own_dummy_addresses() {
    let (outside, mut cluster) = cluster(2);
    let [tcp, udp] =
        ["tcp", "udp"].map(|name| format!("-p=published=2525,target=25,protocol={name},mode=cluster"));
    let lab = &cluster.labs[0];
    lab.ok(&["network", "create", "--subnet=10.4.0.0/24", "four"]);
    lab.run_idle("mail", &["--net=four", "--net=net", &tcp, &udp]);
    wait_for_addresses(lab, "mail");
    let sockets = || cluster.labs[1].sh("ss -Hlntu sport = 2525").lines().count();
    wait_until("the other node publishes the port", sockets, |count| *count == 4);

    let server = MailServer::open(&lab.netns("mail"), &outside);
    let at = |node: u8, version: usize| [SocketAddr::new(address(node)[version], 2525)];
    let assert_all_are_served = || {
        server.assert_sees(SERVER[0], &at(0, 0), &SERVER[0].to_string());
        server.assert_sees(SERVER[1], &at(0, 1), DUMMY[0]);
        server.assert_sees(SERVER[0], &at(1, 0), SECOND_DUMMY[0]);
        server.assert_sees(SERVER[1], &at(1, 1), &SERVER[1].to_string());
    };
    assert_all_are_served();

    // An interface that is recreated gets the route again.
    let routes = || cluster.labs[0].exec_ok("mail", &["ip", "route"]);
    lab.exec_ok("mail", &["ip", "link", "del", "eth1"]);
    wait_until("the route returns", routes, |routes| routes.contains(SECOND_DUMMY[0]));

    cluster.labs[0].kill9();
    cluster.labs[0].start();
    let lab = &cluster.labs[0];
    wait_until("nothing differs", || lab.ctl(&["verify"]), |verified| verified.code == 0);
    assert_all_are_served();

    lab.ok_again(&["network", "disconnect", "four", "mail"]);
    assert!(!lab.exec_ok("mail", &["ip", "route"]).contains("192.0.0."), "the default route is enough");
    server.assert_sees(SERVER[0], &[at(0, 0), at(1, 0)].concat(), &SERVER[0].to_string());
}
