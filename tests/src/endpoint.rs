//! A container in a network, and sockets inside it.

use std::io;
use std::net::{IpAddr, TcpListener, TcpStream, UdpSocket};
use std::path::PathBuf;

use crate::Lab;
use crate::netns::inside;
use crate::pattern;
use crate::wait::{DEADLINE, eventually};

/// A container in a network, on its machine.
#[derive(Clone, Copy)]
pub struct Endpoint<'a> {
    pub lab: &'a Lab,
    pub container: &'a str,
    pub network: &'a str,
}

impl<'a> Endpoint<'a> {
    pub fn new(lab: &'a Lab, container: &'a str, network: &'a str) -> Endpoint<'a> {
        Endpoint { lab, container, network }
    }

    /// Starts an idle container in the network.
    pub fn run(lab: &'a Lab, container: &'a str, network: &'a str) -> Endpoint<'a> {
        lab.run_idle(container, &["--net", network]);
        Endpoint::new(lab, container, network)
    }

    /// Returns the container's IPv4 or IPv6 address.
    pub fn ip(self, is_v6: bool) -> IpAddr {
        let settings = self.lab.endpoint(self.container, self.network);
        let text = if is_v6 { settings.global_ipv6_address } else { settings.ip_address };
        text.parse().expect("it is an address")
    }

    /// Path of the container's network namespace, as seen from outside the machine.
    pub fn netns(self) -> PathBuf {
        self.lab.netns(self.container)
    }

    /// Creates a socket in the container. It retries on failure, because an IPv6 address may be tentative at first (RFC 4862
    /// section 5.4).
    pub fn socket<T: Send>(self, make: impl Fn() -> io::Result<T> + Sync) -> T {
        let netns = self.netns();
        eventually(&format!("a socket in {}", self.container), || Ok(inside(&netns, &make)?))
    }

    /// Creates a UDP socket that is bound to a free port on the container's address.
    pub fn udp(self, is_v6: bool) -> UdpSocket {
        let ip = self.ip(is_v6);
        let socket = self.socket(|| UdpSocket::bind((ip, 0)));
        socket.set_read_timeout(Some(DEADLINE)).expect("it can be set");
        socket
    }

    /// Connects to an address of another container, and returns both ends of the connection.
    pub fn connect(self, other: Endpoint<'_>, ip: IpAddr) -> (TcpStream, TcpStream) {
        let listener = other.socket(|| TcpListener::bind((ip, 0)));
        let target = listener.local_addr().expect("it is bound");
        let own = self.socket(|| TcpStream::connect(target));
        let (peer, _) = listener.accept().expect("a client has connected");
        peer.set_read_timeout(Some(DEADLINE)).expect("it can be set");
        own.set_write_timeout(Some(DEADLINE)).expect("it can be set");
        (own, peer)
    }

    /// Sends `bytes` bytes to another container over TCP, and checks that they arrive intact.
    pub fn transfer(self, to: Endpoint<'_>, is_v6: bool, bytes: usize) {
        let (sender, receiver) = self.connect(to, to.ip(is_v6));
        pattern::transfer(sender, receiver, bytes);
    }
}
