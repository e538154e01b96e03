//! TCP sockets whose received data is read at any position before it is removed (tcp(7), SO_PEEK_OFF of socket(7)).
#![expect(unsafe_code, reason = "these options and flags of recv(2) have no safe wrapper")]

use std::io;
use std::mem;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsFd, AsRawFd};
use std::ptr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};

pub use ports::LocalPorts;
pub use reserve::{ReservingSocket, cookie, drop_all_packets, path_mtu, set_filter, strays};

mod ports;
mod reserve;

/// Begins to connect to an address, without waiting for the result. `from`: own address, if it is not the kernel's choice.
pub fn connect(to: SocketAddr, from: Option<IpAddr>) -> io::Result<TcpStream> {
    connect_from(to, from.map(|from| SocketAddr::new(from, 0)))
}

/// `from`: own address, whose port the caller may have chosen.
fn connect_from(to: SocketAddr, from: Option<SocketAddr>) -> io::Result<TcpStream> {
    let family = if to.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    let socket = rustix::net::socket_with(family, SocketType::STREAM, flags, None)?;
    prepare(&socket)?;
    // With this option, a port that the caller names is free although a closed connection lingers there. One that the kernel
    // chooses gets it afterwards, so that it is not such a port.
    let names_port = from.is_some_and(|from| from.port() != 0);
    if names_port {
        sockopt::set_socket_reuseaddr(&socket, true)?;
    }
    if let Some(from) = from {
        rustix::net::bind(&socket, &from)?;
    }
    if !names_port {
        // A service can listen on the port of a connection if both sockets have the option (`inet_bind_conflict` in
        // net/ipv4/inet_connection_sock.c).
        sockopt::set_socket_reuseaddr(&socket, true)?;
    }
    match rustix::net::connect(&socket, &to) {
        Ok(()) | Err(Errno::INPROGRESS) => Ok(socket.into()),
        Err(e) => Err(e.into()),
    }
}

/// Accepts a connection with a socket that never waits. The error is EAGAIN if there is none.
pub fn accept(listener: &TcpListener) -> io::Result<(TcpStream, SocketAddr)> {
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    let (socket, client) = rustix::net::acceptfrom_with(listener, flags)?;
    let client = client.and_then(|client| SocketAddr::try_from(client).ok());
    Ok((socket.into(), client.ok_or(Errno::CONNABORTED)?))
}

/// Makes a socket send data at once, and deliver urgent data in line.
pub fn prepare(socket: impl AsFd) -> io::Result<()> {
    sockopt::set_tcp_nodelay(&socket, true)?;
    Ok(sockopt::set_socket_oobinline(&socket, true)?)
}

/// Asks an idle remote end for a sign of life, by one keep-alive probe now. Only if there is never one, the connection breaks,
/// after hours.
pub fn probe(socket: impl AsFd) -> io::Result<()> {
    sockopt::set_tcp_keepintvl(&socket, PROBE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(&socket, PROBES_MAX)?;
    sockopt::set_socket_keepalive(&socket, true)?;
    // This starts the timer anew, from the time of the last packet on (`tcp_sock_set_keepidle_locked` in net/ipv4/tcp.c).
    Ok(sockopt::set_tcp_keepidle(&socket, PROBE_IDLE_MIN)?)
}

pub fn stop_probing(socket: impl AsFd) -> io::Result<()> {
    Ok(sockopt::set_socket_keepalive(socket, false)?)
}

/// Shortest silence after which the kernel sends a probe.
pub const PROBE_IDLE_MIN: Duration = Duration::from_secs(1);

/// Time between further probes, and their largest number (`MAX_TCP_KEEPCNT` in include/net/tcp.h).
const PROBE_INTERVAL: Duration = Duration::from_secs(60);
const PROBES_MAX: u32 = 127;

pub fn is_acknowledged(socket: impl AsFd) -> io::Result<bool> {
    let mut unsent: libc::c_int = 0;
    // SAFETY: the kernel writes a C int at the pointer, which is one that outlives the call.
    let result = unsafe { libc::ioctl(socket.as_fd().as_raw_fd(), libc::TIOCOUTQ, &raw mut unsent) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(unsent == 0) }
}

/// Time since the last packet of the remote end, to about 10 ms.
pub fn silence(socket: impl AsFd) -> io::Result<Duration> {
    // `struct tcp_info` (include/uapi/linux/tcp.h) begins with eight bytes, and these are its 11th and 12th number after them.
    const LAST_DATA_RECEIVED: usize = 2 + 11;
    const LAST_ACK_RECEIVED: usize = 2 + 12;
    let mut info = [0u32; LAST_ACK_RECEIVED + 1];
    let mut bytes = size_of_val(&info) as libc::socklen_t;
    // SAFETY: the kernel writes at most `bytes` bytes at the pointer, which is an array of that size that outlives the call.
    let result = unsafe {
        libc::getsockopt(
            socket.as_fd().as_raw_fd(),
            libc::SOL_TCP,
            libc::TCP_INFO,
            info.as_mut_ptr().cast(),
            &raw mut bytes,
        )
    };
    if result < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(Duration::from_millis(info[LAST_DATA_RECEIVED].min(info[LAST_ACK_RECEIVED]).into()))
}

/// Makes a socket reset its connection when it is closed.
pub fn reset_on_close(socket: impl AsFd) -> io::Result<()> {
    Ok(sockopt::set_socket_linger(socket, Some(Duration::ZERO))?)
}

/// Whether [`peek_from`] works for sockets of IPv4, and of IPv6. Since Linux 6.9 and 6.11.
pub fn can_peek_from() -> [bool; 2] {
    [AddressFamily::INET, AddressFamily::INET6].map(|family| {
        let socket = rustix::net::socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None);
        !LACKS_OFFSETS.load(Ordering::Relaxed) && socket.is_ok_and(|socket| peek_from(&socket, 0).is_ok())
    })
}

static LACKS_OFFSETS: AtomicBool = AtomicBool::new(false);

/// Makes [`can_peek_from`] say what an older kernel does.
#[cfg(any(test, feature = "testing"))]
pub fn lack_offsets() {
    LACKS_OFFSETS.store(true, Ordering::Relaxed);
}

/// Sets the position in the receive queue at which the next read with MSG_PEEK begins. It moves forward with what is read, and
/// back with what is removed.
///
/// # Errors
/// EOPNOTSUPP if the kernel does not support it.
pub fn peek_from(socket: impl AsFd, offset: u32) -> io::Result<()> {
    let value = offset.cast_signed();
    let bytes = size_of::<libc::c_int>() as libc::socklen_t;
    let fd = socket.as_fd().as_raw_fd();
    // SAFETY: the kernel reads `bytes` bytes at the pointer, which is a C int that outlives the call.
    let result = unsafe {
        libc::setsockopt(fd, libc::SOL_SOCKET, libc::SO_PEEK_OFF, (&raw const value).cast(), bytes)
    };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Reads from the receive queue after `offset` without removing anything, on any kernel: what is before that is copied to
/// `scratch`, again and again. The error is EAGAIN if there is nothing after `offset`.
pub fn peek_behind(
    socket: impl AsFd,
    offset: usize,
    buffer: &mut [u8],
    scratch: &mut [u8],
) -> io::Result<usize> {
    let mut pieces = [libc::iovec { iov_base: ptr::null_mut(), iov_len: 0 }; PIECES_MAX];
    let count = offset.div_ceil(scratch.len().max(1));
    if count >= PIECES_MAX {
        return Err(Errno::INVAL.into());
    }
    for (index, piece) in pieces[..count].iter_mut().enumerate() {
        let bytes = scratch.len().min(offset - index * scratch.len());
        *piece = libc::iovec { iov_base: scratch.as_mut_ptr().cast(), iov_len: bytes };
    }
    pieces[count] = libc::iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: buffer.len() };
    // SAFETY: integers and pointers, for which all zeros is a value.
    let mut header: libc::msghdr = unsafe { mem::zeroed() };
    header.msg_iov = pieces.as_mut_ptr();
    header.msg_iovlen = (count + 1) as _;
    let flags = libc::MSG_PEEK | libc::MSG_DONTWAIT;
    // SAFETY: the header's pointer is to `count + 1` pieces of memory that is borrowed for the call. Only the kernel writes to
    // them, to one after the other, so some may be the same.
    let read = unsafe { libc::recvmsg(socket.as_fd().as_raw_fd(), &raw mut header, flags) };
    match usize::try_from(read) {
        Err(_) => Err(io::Error::last_os_error()),
        Ok(read) if read > offset => Ok(read - offset),
        // The kernel reports the end, or an error, only to a read that begins there.
        Ok(_) => Err(io::ErrorKind::WouldBlock.into()),
    }
}

/// Most pieces of memory for one read.
const PIECES_MAX: usize = 64;

/// Length of the receive queue, bytes, without the end of the stream.
pub fn queued(socket: impl AsFd) -> io::Result<usize> {
    Ok(rustix::io::ioctl_fionread(socket)? as usize)
}

/// Removes bytes from the beginning of the receive queue without reading them, and returns their number. The error is EAGAIN if
/// there are none.
pub fn discard(socket: impl AsFd, bytes: usize) -> io::Result<usize> {
    let flags = libc::MSG_TRUNC | libc::MSG_DONTWAIT;
    // SAFETY: with MSG_TRUNC a TCP socket writes nothing at the pointer (tcp(7)).
    let removed = unsafe { libc::recv(socket.as_fd().as_raw_fd(), ptr::null_mut(), bytes, flags) };
    if removed < 0 { Err(io::Error::last_os_error()) } else { Ok(removed as usize) }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::{Ipv4Addr, Ipv6Addr, TcpListener};

    use super::*;

    fn pair(ip: impl Into<std::net::IpAddr>) -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind((ip.into(), 0)).unwrap();
        let client = connect(listener.local_addr().unwrap(), None).unwrap();
        (client, listener.accept().unwrap().0)
    }

    #[test]
    fn data_is_read_at_any_position_and_removed_later() {
        for (client, mut server) in [pair(Ipv4Addr::LOCALHOST), pair(Ipv6Addr::LOCALHOST)] {
            server.write_all(b"0123456789").unwrap();
            client.set_nonblocking(false).unwrap();
            let mut buffer = [0; 4];
            assert_eq!(client.peek(&mut buffer).unwrap(), 4);
            let mut scratch = [0; 3];
            assert_eq!(peek_behind(&client, 5, &mut buffer, &mut scratch).unwrap(), 4);
            assert_eq!(&buffer, b"5678");
            assert_eq!(peek_behind(&client, 8, &mut buffer, &mut scratch).unwrap(), 2);
            let nothing = peek_behind(&client, 10, &mut buffer, &mut scratch).unwrap_err();
            assert_eq!(nothing.kind(), io::ErrorKind::WouldBlock);
            if let Err(e) = peek_from(&client, 2) {
                println!("skipped: {e}");
                continue;
            }
            for expected in [b"2345", b"6789"] {
                assert_eq!(client.peek(&mut buffer).unwrap(), 4);
                assert_eq!(&buffer, expected);
            }
            assert_eq!(discard(&client, 5).unwrap(), 5);
            peek_from(&client, 1).unwrap();
            assert_eq!(client.peek(&mut buffer).unwrap(), 4);
            assert_eq!(&buffer, b"6789");
            assert_eq!(discard(&client, 5).unwrap(), 5);
            assert_eq!(discard(&client, 5).unwrap_err().kind(), io::ErrorKind::WouldBlock);
        }
    }

    #[test]
    fn a_connection_comes_from_the_chosen_address() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let from = Ipv4Addr::new(127, 9, 8, 7).into();
        let _client = connect(listener.local_addr().unwrap(), Some(from)).unwrap();
        assert_eq!(listener.accept().unwrap().1.ip(), from);
    }

    #[test]
    fn a_service_can_listen_on_the_port_of_a_connection() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        for from in [None, Some(Ipv4Addr::LOCALHOST.into())] {
            let client = connect(listener.local_addr().unwrap(), from).unwrap();
            let service = TcpListener::bind((Ipv4Addr::UNSPECIFIED, client.local_addr().unwrap().port()));
            assert!(service.is_ok(), "{service:?}");
        }
    }

    #[test]
    fn a_remote_end_that_is_there_gives_signs() {
        let (client, server) = pair(Ipv4Addr::LOCALHOST);
        let wait_for = |what: &str, is_true: &dyn Fn() -> bool| {
            let begin = std::time::Instant::now();
            while !is_true() {
                assert!(begin.elapsed() < Duration::from_secs(30), "{what}");
                std::thread::sleep(Duration::from_millis(10));
            }
        };
        (&client).write_all(b"?").unwrap();
        wait_for("nothing is acknowledged", &|| is_acknowledged(&client).unwrap());
        wait_for("it is never idle", &|| silence(&client).unwrap() > 2 * PROBE_IDLE_MIN);
        probe(&client).unwrap();
        wait_for("the probe is not answered", &|| silence(&client).unwrap() < PROBE_IDLE_MIN);
        stop_probing(&client).unwrap();
        drop(server);
    }

    #[test]
    fn a_refused_connection_is_an_error_of_the_socket() {
        let free = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap().local_addr().unwrap();
        // At once, or when the answer has come.
        let refused = connect(free, None).and_then(|mut socket| {
            socket.set_nonblocking(false)?;
            socket.read(&mut [0])
        });
        assert_eq!(refused.unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
    }
}
