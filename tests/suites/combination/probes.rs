//! Servers and clients inside network namespaces.

use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsRawFd;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context, ensure};
use nix::sys::socket::{Shutdown, shutdown};
use rustix::net::sockopt::{self, Ipv4PathMtuDiscovery, Ipv6PathMtuDiscovery};
use vswitch_tests::netns::inside;

/// TCP and UDP port of every [`Server`].
pub const SERVER_PORT: u16 = 80;

/// Time after which a client gives up, so that its caller can try again.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Number of bytes that a TCP client sends and receives, which is enough for several full segments.
const TCP_BYTES: usize = 12_000;

/// First bytes of a datagram that a server records instead of answering.
const NOTE: &str = "note ";

/// A TCP and UDP echo server. It overwrites the first byte of each reply with its number, so that clients know who answered.
pub struct Server {
    listener: TcpListener,
    socket: UdpSocket,
    notes: Arc<Mutex<BTreeSet<String>>>,
    is_stopped: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl Server {
    pub fn start(netns: &Path, number: usize) -> Server {
        let (any, number) = ((Ipv6Addr::UNSPECIFIED, SERVER_PORT), u8::try_from(number).unwrap());
        let (listener, socket) =
            inside(netns, || (TcpListener::bind(any).unwrap(), UdpSocket::bind(any).unwrap()));
        let mut server = Server {
            listener,
            socket,
            notes: Arc::default(),
            is_stopped: Arc::default(),
            threads: Vec::new(),
        };
        let listener = server.listener.try_clone().unwrap();
        server.threads.push(thread::spawn(move || {
            while let Ok((stream, _)) = listener.accept() {
                // The client reports any failure.
                let _ = echo_stream(stream, number);
            }
        }));
        let (socket, notes) = (server.socket.try_clone().unwrap(), Arc::clone(&server.notes));
        let is_stopped = Arc::clone(&server.is_stopped);
        server.threads.push(thread::spawn(move || {
            while !is_stopped.load(Ordering::Relaxed) {
                let _ = echo_datagram(&socket, number, &notes);
            }
        }));
        server
    }

    /// Returns the texts that have arrived from [`send_note`].
    pub fn notes(&self) -> BTreeSet<String> {
        self.notes.lock().unwrap().clone()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::Relaxed);
        // This wakes the threads, even though it reports an error for the UDP socket.
        for socket in [self.listener.as_raw_fd(), self.socket.as_raw_fd()] {
            let _ = shutdown(socket, Shutdown::Read);
        }
        self.threads.drain(..).for_each(|thread| drop(thread.join()));
    }
}

fn echo_stream(mut stream: TcpStream, number: u8) -> io::Result<()> {
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    let mut data = vec![0; TCP_BYTES];
    stream.read_exact(&mut data)?;
    data[0] = number;
    stream.write_all(&data)
}

fn echo_datagram(socket: &UdpSocket, number: u8, notes: &Mutex<BTreeSet<String>>) -> io::Result<()> {
    let mut data = [0; 2000];
    // After a shutdown, the kernel returns no address, which the standard library does not expect.
    let (bytes, _, Some(client)) = rustix::net::recvfrom(socket, &mut data, rustix::net::RecvFlags::empty())?
    else {
        return Ok(());
    };
    if let Some(note) = data[..bytes].strip_prefix(NOTE.as_bytes()) {
        notes.lock().unwrap().insert(String::from_utf8_lossy(note).into());
        return Ok(());
    }
    data[0] = number;
    rustix::net::sendto(socket, &data[..bytes], rustix::net::SendFlags::empty(), &client)?;
    Ok(())
}

fn filled(text: &str, bytes: usize) -> Vec<u8> {
    text.bytes().cycle().take(bytes).collect()
}

/// Checks that a reply is intact, and returns the number of the server that sent it.
fn sender_of(reply: &[u8], request: &[u8]) -> anyhow::Result<usize> {
    ensure!(
        reply.get(1..) == request.get(1..),
        "the reply of {} bytes differs from the request",
        reply.len()
    );
    Ok(reply[0].into())
}

/// Sends repetitions of `text` to a server over TCP, and returns the server's number.
pub fn echo_tcp(netns: &Path, server: SocketAddr, text: &str) -> anyhow::Result<usize> {
    let mut stream = inside(netns, || TcpStream::connect_timeout(&server, TIMEOUT)).context("connect")?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    let (request, mut reply) = (filled(text, TCP_BYTES), vec![0; TCP_BYTES]);
    stream.write_all(&request).context("send")?;
    stream.read_exact(&mut reply).context("receive")?;
    sender_of(&reply, &request)
}

/// Sends repetitions of `text` to a server in one IP packet of `packet_bytes`, and returns the server's number.
pub fn echo_udp(netns: &Path, server: SocketAddr, text: &str, packet_bytes: u32) -> anyhow::Result<usize> {
    let header_bytes = if server.is_ipv6() { 48 } else { 28 };
    let request = filled(text, packet_bytes as usize - header_bytes);
    sender_of(&exchange(netns, server, &request)?, &request)
}

/// Sends one datagram, which is never fragmented, and returns the reply.
fn exchange(netns: &Path, server: SocketAddr, request: &[u8]) -> anyhow::Result<Vec<u8>> {
    let socket = inside(netns, || UdpSocket::bind((unspecified(server.ip()), 0)))?;
    if server.is_ipv6() {
        sockopt::set_ipv6_mtu_discover(&socket, Ipv6PathMtuDiscovery::DO)?;
    } else {
        sockopt::set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::DO)?;
    }
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.connect(server).context("connect")?;
    socket.send(request).context("send")?;
    let mut reply = [0; 2000];
    let bytes = socket.recv(&mut reply).context("receive")?;
    Ok(reply[..bytes].into())
}

pub fn unspecified(like: IpAddr) -> IpAddr {
    if like.is_ipv6() { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() }
}

/// Sends a text that a server records without answering. Errors are ignored, because many notes must not arrive.
pub fn send_note(netns: &Path, from: IpAddr, to: IpAddr, text: &str) {
    let _ = inside(netns, || {
        let socket = UdpSocket::bind((from, 0))?;
        socket.set_broadcast(true)?;
        socket.send_to(format!("{NOTE}{text}").as_bytes(), (to, SERVER_PORT))
    });
}

/// Returns the source address that the kernel would choose for a packet, or `None` if it has no route or address for it.
pub fn source_for(netns: &Path, to: IpAddr) -> Option<IpAddr> {
    inside(netns, || {
        let socket = UdpSocket::bind((unspecified(to), 0)).ok()?;
        socket.connect((to, SERVER_PORT)).ok()?;
        Some(socket.local_addr().ok()?.ip())
    })
}

/// Asks a DNS server for the IPv4 or IPv6 addresses of a name (RFC 1035 section 4).
pub fn resolve(netns: &Path, server: IpAddr, name: &str, is_ipv6: bool) -> anyhow::Result<BTreeSet<IpAddr>> {
    let mut query = vec![0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        query.push(label.len() as u8);
        query.extend(label.bytes());
    }
    query.extend([0, 0, if is_ipv6 { 28 } else { 1 }, 0, 1]);
    let reply = exchange(netns, (server, 53).into(), &query)?;
    let mut rest = &reply[query.len()..];
    let mut addresses = BTreeSet::new();
    for _ in 0..reply[7] {
        // A record's name ends with the root label, or with a pointer of two bytes.
        let end = rest.iter().position(|byte| *byte == 0 || *byte >= 0xc0).context("a record has no name")?;
        let (fields, after) = rest[end + if rest[end] == 0 { 1 } else { 2 }..].split_at(10);
        let (data, after) = after.split_at(fields[9].into());
        addresses.insert(if is_ipv6 {
            <[u8; 16]>::try_from(data)?.into()
        } else {
            <[u8; 4]>::try_from(data)?.into()
        });
        rest = after;
    }
    Ok(addresses)
}
