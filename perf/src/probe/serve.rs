//! Server for the gateway benchmarks. It echoes TCP requests, responds to DNS queries, and discards other UDP packets.

use std::collections::HashMap;
use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::{AsRawFd, RawFd};
use std::thread;

use anyhow::Context;
use nix::errno::Errno;
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};
use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// TCP port of the echo service.
pub const REQUESTS: u16 = 7000;

/// UDP port that discards packets. They are counted from the interface statistics.
pub const SINK: u16 = 7001;

pub const NAMES: u16 = 53;

/// Second UDP port that responds to DNS queries, like [`NAMES`]. It is needed because gateways may handle port 53 specially.
pub const ANSWERS: u16 = 7002;

/// Address in every DNS response.
const ANSWER: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);

/// Prints `ready`, and serves until the process is killed.
pub fn run() -> anyhow::Result<()> {
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, REQUESTS)).context("cannot listen")?;
    // Without this socket, each UDP packet would trigger an ICMP error.
    let _sink = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, SINK)).context("cannot bind a UDP socket")?;
    let names = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, NAMES)).context("cannot receive DNS queries")?;
    let answers = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, ANSWERS)).context("cannot bind a UDP socket")?;
    for socket in [names, answers] {
        thread::spawn(move || resolve(&socket));
    }
    raise_limit()?;
    println!("ready");
    answer(&listener)
}

/// Raises this process's file descriptor limit to the hard limit.
pub fn raise_limit() -> anyhow::Result<()> {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    Ok(setrlimit(Resource::RLIMIT_NOFILE, hard, hard)?)
}

fn answer(listener: &TcpListener) -> anyhow::Result<()> {
    listener.set_nonblocking(true)?;
    let epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?;
    let watch = |fd: RawFd| EpollEvent::new(EpollFlags::EPOLLIN, fd as u64);
    epoll.add(listener, watch(listener.as_raw_fd()))?;

    let mut streams: HashMap<RawFd, TcpStream> = HashMap::new();
    let mut events = [EpollEvent::empty(); 256];
    loop {
        let count = match epoll.wait(&mut events, EpollTimeout::NONE) {
            Err(Errno::EINTR) => 0,
            other => other?,
        };

        for event in &events[..count] {
            let fd = event.data() as RawFd;
            if fd != listener.as_raw_fd() {
                if streams.get_mut(&fd).is_some_and(has_ended) {
                    streams.remove(&fd);
                }
                continue;
            }

            match listener.accept() {
                Ok((stream, _)) => {
                    stream.set_nonblocking(true)?;
                    stream.set_nodelay(true)?;
                    epoll.add(&stream, watch(stream.as_raw_fd()))?;
                    streams.insert(stream.as_raw_fd(), stream);
                }
                Err(error)
                    if [ErrorKind::WouldBlock, ErrorKind::ConnectionAborted].contains(&error.kind()) => {}
                Err(error) => return Err(error).context("cannot accept a connection"),
            }
        }
    }
}

/// Echoes a request, and returns whether the client has closed the connection.
fn has_ended(stream: &mut TcpStream) -> bool {
    let mut request = [0; 64];
    match stream.read(&mut request) {
        Ok(bytes @ 1..) => stream.write_all(&request[..bytes]).is_err(),
        Err(error) if error.kind() == ErrorKind::WouldBlock => false,
        _ => true,
    }
}

fn resolve(socket: &UdpSocket) {
    let mut query = [0; 512];
    while let Ok((bytes, from)) = socket.recv_from(&mut query) {
        if let Some(response) = response(&query[..bytes]) {
            // Ignore send errors, because the client may have exited.
            drop(socket.send_to(&response, from));
        }
    }
}

/// Builds a DNS response with one A record (RFC 1035, section 4), omitting the query's additional section.
fn response(query: &[u8]) -> Option<Vec<u8>> {
    const HEADER: usize = 12;
    let name = query.get(HEADER..)?.iter().position(|&byte| byte == 0)?;
    let question = query.get(HEADER..HEADER + name + 5)?;
    let record = [0xc0, HEADER as u8, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4];
    let head = [query[0], query[1], 0x81, 0x80, 0, 1, 0, 1, 0, 0, 0, 0];
    Some([&head[..], question, &record, &ANSWER.octets()].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_query_gets_an_address() {
        let query = b"\x12\x34\x01\0\0\x01\0\0\0\0\0\0\x02n1\x07example\0\0\x01\0\x01";
        let response = response(query).unwrap();
        assert_eq!(response[..4], [0x12, 0x34, 0x81, 0x80]);
        assert_eq!(response[12..query.len()], query[12..]);
        assert!(response.ends_with(&[0, 4, 192, 0, 2, 1]));
        assert_eq!(super::response(&query[..20]), None);
    }
}
