//! TCP socket operations, including peeking at any offset in the receive queue (tcp(7), SO_PEEK_OFF in socket(7)).
#![expect(unsafe_code, reason = "these options and flags of recv(2) have no safe wrapper")]

use std::io;
use std::mem;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsFd, AsRawFd};
use std::ptr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::{SndBuf, SndBufForce};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};

pub use ports::LocalPorts;
pub use reserve::{ReservingSocket, cookie, drop_all_packets, dropped_packets, path_mtu, set_filter};

pub mod diag;
mod ports;
mod reserve;

/// Starts a non-blocking connect. `from` is the source address, or `None` to let the kernel choose.
pub fn connect(to: SocketAddr, from: Option<IpAddr>) -> io::Result<TcpStream> {
    connect_from(to, from.map(|from| SocketAddr::new(from, 0)))
}

/// Starts a non-blocking connect from the local address `from`. If its port is 0, the kernel chooses a port.
fn connect_from(to: SocketAddr, from: Option<SocketAddr>) -> io::Result<TcpStream> {
    let family = if to.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    let socket = rustix::net::socket_with(family, SocketType::STREAM, flags, None)?;
    prepare(&socket)?;

    // SO_REUSEADDR allows binding to a port that is in TIME-WAIT. Set it before the bind if the caller chose the port. Otherwise,
    // set it after the bind, so that the kernel avoids such ports.
    let names_port = from.is_some_and(|from| from.port() != 0);
    if names_port {
        sockopt::set_socket_reuseaddr(&socket, true)?;
    }
    if let Some(from) = from {
        rustix::net::bind(&socket, &from)?;
    }
    if !names_port {
        // A service can listen on a connection's local port if both sockets have SO_REUSEADDR (`inet_bind_conflict` in
        // net/ipv4/inet_connection_sock.c).
        sockopt::set_socket_reuseaddr(&socket, true)?;
    }

    match rustix::net::connect(&socket, &to) {
        Ok(()) | Err(Errno::INPROGRESS) => Ok(socket.into()),
        Err(e) => Err(e.into()),
    }
}

/// Accepts a connection and returns a non-blocking socket. Fails with EAGAIN if no connection is pending.
pub fn accept(listener: &TcpListener) -> io::Result<(TcpStream, SocketAddr)> {
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    let (socket, client) = rustix::net::acceptfrom_with(listener, flags)?;
    let client = client.and_then(|client| SocketAddr::try_from(client).ok());
    Ok((socket.into(), client.ok_or(Errno::CONNABORTED)?))
}

/// Sets TCP_NODELAY and SO_OOBINLINE, so that the socket sends data immediately and delivers urgent data inline.
pub fn prepare(socket: impl AsFd) -> io::Result<()> {
    sockopt::set_tcp_nodelay(&socket, true)?;
    Ok(sockopt::set_socket_oobinline(&socket, true)?)
}

/// Sends a keepalive probe to an idle peer immediately. The connection fails only if the peer stays silent for hours.
pub fn probe(socket: impl AsFd) -> io::Result<()> {
    sockopt::set_tcp_keepintvl(&socket, PROBE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(&socket, PROBES_MAX)?;
    sockopt::set_socket_keepalive(&socket, true)?;
    // This restarts the keepalive timer relative to the last received packet (`tcp_sock_set_keepidle_locked` in net/ipv4/tcp.c).
    Ok(sockopt::set_tcp_keepidle(&socket, PROBE_IDLE_MIN)?)
}

pub fn stop_probing(socket: impl AsFd) -> io::Result<()> {
    Ok(sockopt::set_socket_keepalive(socket, false)?)
}

/// Minimum idle time after which the kernel sends a keepalive probe.
pub const PROBE_IDLE_MIN: Duration = Duration::from_secs(1);

/// Interval between keepalive probes.
const PROBE_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of unanswered keepalive probes. This is the kernel's upper limit (`MAX_TCP_KEEPCNT` in include/net/tcp.h).
const PROBES_MAX: u32 = 127;

pub fn is_acknowledged(socket: impl AsFd) -> io::Result<bool> {
    let mut unsent: libc::c_int = 0;
    // SAFETY: the kernel writes one C int to `unsent`, which outlives the call.
    let result = unsafe { libc::ioctl(socket.as_fd().as_raw_fd(), libc::TIOCOUTQ, &raw mut unsent) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(unsent == 0) }
}

/// Returns the time since the last packet from the peer, with a precision of about 10 ms.
pub fn silence(socket: impl AsFd) -> io::Result<Duration> {
    // Indices of `tcpi_last_data_recv` and `tcpi_last_ack_recv` in `struct tcp_info` (include/uapi/linux/tcp.h), viewed as an
    // array of `u32`. The first two words hold single-byte fields.
    const LAST_DATA_RECEIVED: usize = 2 + 11;
    const LAST_ACK_RECEIVED: usize = 2 + 12;

    let mut info = [0u32; LAST_ACK_RECEIVED + 1];
    let mut bytes = size_of_val(&info) as libc::socklen_t;
    // SAFETY: the kernel writes at most `bytes` bytes to the array, which has that size and outlives the call.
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

/// Configures a socket to reset its connection when it is closed.
pub fn reset_on_close(socket: impl AsFd) -> io::Result<()> {
    Ok(sockopt::set_socket_linger(socket, Some(Duration::ZERO))?)
}

/// Undoes [`reset_on_close`], so that the kernel delivers a closed socket's remaining data.
pub fn deliver_on_close(socket: impl AsFd) -> io::Result<()> {
    Ok(sockopt::set_socket_linger(socket, None)?)
}

/// Enlarges the send buffer by at least `bytes` bytes. Without CAP_NET_ADMIN, `net.core.wmem_max` limits its size.
pub fn grow_send_buffer(socket: impl AsFd, bytes: usize) -> io::Result<()> {
    let size = sockopt::socket_send_buffer_size(&socket)? + bytes;
    setsockopt(&socket, SndBufForce, &size).or_else(|_| setsockopt(&socket, SndBuf, &size))?;
    Ok(())
}

/// Returns whether [`peek_from`] is supported for IPv4 sockets (Linux 6.9) and for IPv6 sockets (Linux 6.11).
pub fn can_peek_from() -> [bool; 2] {
    [AddressFamily::INET, AddressFamily::INET6].map(|family| {
        let socket = rustix::net::socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None);
        !LACKS_OFFSETS.load(Ordering::Relaxed) && socket.is_ok_and(|socket| peek_from(&socket, 0).is_ok())
    })
}

static LACKS_OFFSETS: AtomicBool = AtomicBool::new(false);

/// Makes [`can_peek_from`] report no support, which simulates an older kernel.
#[cfg(any(test, feature = "testing"))]
pub fn lack_offsets() {
    LACKS_OFFSETS.store(true, Ordering::Relaxed);
}

/// Sets the offset in the receive queue at which the next MSG_PEEK read starts (SO_PEEK_OFF). The offset advances as data is
/// peeked, and decreases as data is removed from the queue.
///
/// # Errors
/// Returns EOPNOTSUPP if the kernel does not support SO_PEEK_OFF for the socket.
pub fn peek_from(socket: impl AsFd, offset: u32) -> io::Result<()> {
    let value = offset.cast_signed();
    let bytes = size_of::<libc::c_int>() as libc::socklen_t;
    let fd = socket.as_fd().as_raw_fd();
    // SAFETY: the kernel reads `bytes` bytes from `value`, which is a C int that outlives the call.
    let result = unsafe {
        libc::setsockopt(fd, libc::SOL_SOCKET, libc::SO_PEEK_OFF, (&raw const value).cast(), bytes)
    };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Peeks at the receive queue starting at `offset`, without needing SO_PEEK_OFF. The bytes before `offset` are skipped by copying
/// them into `scratch`, which is overwritten as often as necessary. Fails with EAGAIN if there is no data after `offset`.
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

    // SAFETY: the structure consists of integers and pointers, so all zeros is a valid value.
    let mut header: libc::msghdr = unsafe { mem::zeroed() };
    header.msg_iov = pieces.as_mut_ptr();
    header.msg_iovlen = (count + 1) as _;

    let flags = libc::MSG_PEEK | libc::MSG_DONTWAIT;
    // SAFETY: the header points to `count + 1` iovecs whose memory is borrowed for the call. The iovecs may overlap, because only
    // the kernel writes to them, one after another.
    let read = unsafe { libc::recvmsg(socket.as_fd().as_raw_fd(), &raw mut header, flags) };

    match usize::try_from(read) {
        Err(_) => Err(io::Error::last_os_error()),
        Ok(read) if read > offset => Ok(read - offset),
        // The kernel reports end of stream or an error only if there is no data before it.
        Ok(_) => Err(io::ErrorKind::WouldBlock.into()),
    }
}

/// Maximum number of iovecs per read.
const PIECES_MAX: usize = 64;

/// Returns the number of bytes in the receive queue, not counting a FIN.
pub fn queued(socket: impl AsFd) -> io::Result<usize> {
    Ok(rustix::io::ioctl_fionread(socket)? as usize)
}

/// Discards up to `bytes` bytes from the front of the receive queue without copying them, and returns the number discarded. Fails
/// with EAGAIN if the queue is empty.
pub fn discard(socket: impl AsFd, bytes: usize) -> io::Result<usize> {
    let flags = libc::MSG_TRUNC | libc::MSG_DONTWAIT;
    // SAFETY: with MSG_TRUNC, a TCP socket does not write to the buffer (tcp(7)).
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
        vswitch_needs::Need::Ipv6.require();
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
            if peek_from(&client, 2).is_err() {
                vswitch_needs::Need::Missing("SO_PEEK_OFF for TCP").check();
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
        // The error is reported either immediately or when the reset arrives.
        let refused = connect(free, None).and_then(|mut socket| {
            socket.set_nonblocking(false)?;
            socket.read(&mut [0])
        });
        assert_eq!(refused.unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
    }
}
