//! Reservation of TCP 4-tuples on this host, for connections whose segments bypass the host's sockets.
//!
//! A socket in repair mode (TCP_REPAIR) connects without sending anything. Afterward, no other socket can use its 4-tuple, and
//! the connection appears in ss(8). The socket drops everything that it receives and never responds.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::os::fd::{AsFd, AsRawFd};

use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};

use crate::bpf::Program;

/// TCP_SEND_QUEUE, which selects the send queue so that a socket in repair mode can set its initial sequence number.
const SENT: i32 = 2;

/// IP_LOCAL_PORT_RANGE, available since Linux 6.3. It restricts the ports from which connect(2) chooses.
const LOCAL_PORT_RANGE: i32 = 51;

/// An IPv6 segment routing header (RFC 8754) whose only segment is `::1`.
const VIA_LOOPBACK: [[u8; 8]; 3] = [[0, 2, 4, 0, 0, 0, 0, 0], [0; 8], [0, 0, 0, 0, 0, 0, 0, 1]];

/// TCP socket that reserves a connection's 4-tuple, so that no other socket on this host can use it. It holds one reservation at
/// a time and can be reused for later connections.
#[derive(Debug)]
pub struct ReservingSocket {
    socket: TcpStream,
    /// Socket cookie, read when the socket is opened; see [`cookie`].
    cookie: u64,
    /// Local address that the socket is permanently bound to, if any.
    bound: Option<SocketAddr>,
}

impl ReservingSocket {
    /// Opens a socket in TCP repair mode and attaches `filter`, which must drop all packets; see [`set_filter`]. If
    /// `is_of_service` is true, the socket can reserve a 4-tuple even if a service is listening on its local port.
    ///
    /// # Errors
    /// Returns the errors of socket(2), and EPERM without CAP_NET_ADMIN.
    pub fn open(is_ipv4: bool, filter: &Program, is_of_service: bool) -> io::Result<ReservingSocket> {
        let family = if is_ipv4 { AddressFamily::INET } else { AddressFamily::INET6 };
        let socket = rustix::net::socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
        set_option(&socket, libc::SOL_TCP, libc::TCP_REPAIR, &1i32)?;
        set_option(&socket, libc::SOL_TCP, libc::TCP_REPAIR_QUEUE, &SENT)?;
        set_filter(&socket, Some(filter))?;
        if !is_of_service {
            // SO_REUSEADDR lets several connections share the port and lets a service listen on it later. It also overrides the
            // default of repair mode (SK_FORCE_REUSE), which allows binding to any port, even one with a listener.
            sockopt::set_socket_reuseaddr(&socket, true)?;
        }
        let cookie = cookie(&socket)?;
        Ok(ReservingSocket { socket: socket.into(), cookie, bound: None })
    }

    /// Returns the socket's cookie; see [`cookie`].
    pub fn cookie(&self) -> u64 {
        self.cookie
    }

    /// Returns the local address that the socket is bound to, if any. A bound socket can reserve only 4-tuples with this local
    /// address.
    pub fn bound(&self) -> Option<SocketAddr> {
        self.bound
    }

    /// Returns the underlying socket, for reading its local address and its errors.
    pub fn stream(&self) -> &TcpStream {
        &self.socket
    }

    /// Reserves the 4-tuple with the local address `own` and the remote address `to`, and binds the socket to `own`.
    ///
    /// # Errors
    /// Returns the errors of bind(2) and connect(2). The error is EADDRINUSE if a service is listening on the port and the socket
    /// was not opened with `is_of_service`.
    pub fn reserve(&mut self, own: SocketAddr, to: SocketAddr) -> io::Result<()> {
        if self.bound != Some(own) {
            rustix::net::bind(&self.socket, &own)?;
            self.bound = Some(own);
        }
        Ok(rustix::net::connect(&self.socket, &to)?)
    }

    /// Like [`ReservingSocket::reserve`], but works even if the host lacks the address `own` or a route to `to`.
    ///
    /// connect(2) insists on a route, although the socket never sends. For that call only, the socket is routed through the loopback
    /// interface. IPv4 needs no route on the interface that a socket is bound to, and IPv6 looks up the first hop of a routing header.
    ///
    /// # Errors
    /// Returns the errors of setsockopt(2), bind(2) and connect(2). The socket must not be reused after an error.
    pub fn reserve_without_route(&mut self, own: SocketAddr, to: SocketAddr) -> io::Result<()> {
        set_option(&self.socket, libc::SOL_IP, libc::IP_TRANSPARENT, &1i32)?;
        if to.is_ipv4() {
            set_option(&self.socket, libc::SOL_SOCKET, libc::SO_BINDTODEVICE, b"lo")?;
            self.reserve(own, to)?;
            set_option(&self.socket, libc::SOL_SOCKET, libc::SO_BINDTODEVICE, b"")?;
        } else {
            set_option(&self.socket, libc::SOL_IPV6, libc::IPV6_RTHDR, &VIA_LOOPBACK)?;
            self.reserve(own, to)?;
            set_option(&self.socket, libc::SOL_IPV6, libc::IPV6_RTHDR, b"")?;
        }
        set_option(&self.socket, libc::SOL_IP, libc::IP_TRANSPARENT, &0i32)
    }

    /// Reserves a 4-tuple with the remote address `to` and the source port `port`. The kernel chooses the source IP address.
    ///
    /// `port` must be in `ip_local_port_range`. If it is 0, the kernel chooses a port from that range. `first` is the sequence
    /// number of the connection's first segment, so that an error about that segment is reported on this socket.
    ///
    /// The socket is bound only when necessary: before Linux 6.3, if another socket is bound to the port, or if `port` is 0. For
    /// port 0, bind(2) prefers odd ports. This leaves the even ports free for containers, because connect(2) prefers even ports.
    ///
    /// # Errors
    /// Returns the same errors as [`ReservingSocket::reserve`], and EADDRNOTAVAIL if the 4-tuple is in use.
    pub fn reserve_from_port(&mut self, port: u16, to: SocketAddr, first: u32) -> io::Result<()> {
        set_option(&self.socket, libc::SOL_TCP, libc::TCP_QUEUE_SEQ, &first)?;
        let range = u32::from(port) << 16 | u32::from(port);
        let has_range = set_option(&self.socket, libc::SOL_IP, LOCAL_PORT_RANGE, &range).is_ok();
        if has_range && port != 0 && rustix::net::connect(&self.socket, &to).is_ok() {
            return Ok(());
        }
        let any = if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        self.reserve(SocketAddr::new(any, port), to)
    }

    /// Releases the reserved 4-tuple without sending anything to the peer.
    ///
    /// # Errors
    /// Returns the errors of connect(2).
    pub fn release(&self) -> io::Result<()> {
        Ok(rustix::net::connect_unspec(&self.socket)?)
    }

    /// Clears the socket errors that remain after a 4-tuple was released. Otherwise, the kernel would report an old ICMP error on
    /// the next connection that this socket reserves.
    ///
    /// # Errors
    /// Returns the errors of getsockopt(2).
    pub fn forget_errors(&self) -> io::Result<()> {
        while self.socket.take_error()?.is_some() {}
        Ok(())
    }
}

/// Returns the number of packets that a `ReservingSocket` has dropped. Its connection is meant to bypass the host's sockets, so
/// the number should be 0.
///
/// # Errors
/// Returns the errors of getsockopt(2).
pub fn dropped_packets(reserved: impl AsFd) -> io::Result<u32> {
    /// Index of the drop counter in the result of SO_MEMINFO (SK_MEMINFO_DROPS).
    const DROPS: usize = 8;
    let mut numbers = [0u32; DROPS + 1];
    get_option(reserved, libc::SOL_SOCKET, libc::SO_MEMINFO, &mut numbers)?;
    Ok(numbers[DROPS])
}

/// Attaches an eBPF socket filter, replacing any previous filter. `None` removes the filter. Accepted sockets inherit the filter
/// of their listener.
///
/// # Errors
/// Returns the errors of setsockopt(2).
pub fn set_filter(socket: impl AsFd, program: Option<&Program>) -> io::Result<()> {
    match program {
        Some(program) => {
            set_option(socket, libc::SOL_SOCKET, libc::SO_ATTACH_BPF, &program.as_fd().as_raw_fd())
        }
        None => match set_option(socket, libc::SOL_SOCKET, libc::SO_DETACH_FILTER, &0i32) {
            // No filter was attached.
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(()),
            done => done,
        },
    }
}

/// Attaches a filter that drops every packet, until [`set_filter`] replaces it.
///
/// # Errors
/// Returns the errors of setsockopt(2). Newer kernels return EPERM for a TCP socket of an unprivileged user.
pub fn drop_all_packets(socket: impl AsFd) -> io::Result<()> {
    let mut keep_nothing =
        libc::sock_filter { code: (libc::BPF_RET | libc::BPF_K) as u16, jt: 0, jf: 0, k: 0 };
    let program = libc::sock_fprog { len: 1, filter: &raw mut keep_nothing };
    set_option(socket, libc::SOL_SOCKET, libc::SO_ATTACH_FILTER, &program)
}

/// Returns a socket's cookie (SO_COOKIE), a unique ID that the kernel never reuses.
///
/// # Errors
/// Returns the errors of getsockopt(2).
pub fn cookie(socket: impl AsFd) -> io::Result<u64> {
    let mut halves = [0u32; 2];
    get_option(socket, libc::SOL_SOCKET, libc::SO_COOKIE, &mut halves)?;
    let [a, b, c, d] = halves[0].to_ne_bytes();
    let [e, f, g, h] = halves[1].to_ne_bytes();
    Ok(u64::from_ne_bytes([a, b, c, d, e, f, g, h]))
}

/// Returns the path MTU from the local address `own` to the remote address `to`, in bytes.
///
/// This uses a temporary socket. A connection's own socket cannot report the MTU reliably: it caches its original route, and that
/// route loses its interface when the kernel replaces it.
///
/// # Errors
/// Returns the errors of connect(2), for example if there is no route.
pub fn path_mtu(own: IpAddr, to: SocketAddr) -> io::Result<u32> {
    let (family, level, name) = match to {
        SocketAddr::V4(_) => (AddressFamily::INET, libc::SOL_IP, libc::IP_MTU),
        SocketAddr::V6(_) => (AddressFamily::INET6, libc::SOL_IPV6, libc::IPV6_MTU),
    };
    let socket = rustix::net::socket_with(family, SocketType::DGRAM, SocketFlags::CLOEXEC, None)?;
    rustix::net::bind(&socket, &SocketAddr::new(own, 0))?;
    rustix::net::connect(&socket, &to)?;
    let mut mtu = [0u32];
    get_option(socket, level, name, &mut mtu)?;
    Ok(mtu[0])
}

fn set_option<T>(socket: impl AsFd, level: i32, name: i32, value: &T) -> io::Result<()> {
    let fd = socket.as_fd().as_raw_fd();
    let bytes = size_of::<T>() as libc::socklen_t;
    // SAFETY: the kernel reads `bytes` bytes from `value`, which has that size and outlives the call.
    let result = unsafe { libc::setsockopt(fd, level, name, (&raw const *value).cast(), bytes) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

fn get_option(socket: impl AsFd, level: i32, name: i32, numbers: &mut [u32]) -> io::Result<()> {
    let mut bytes = size_of_val(numbers) as libc::socklen_t;
    let fd = socket.as_fd().as_raw_fd();
    // SAFETY: the kernel writes at most `bytes` bytes to `numbers`, which has that size and outlives the call.
    let result = unsafe { libc::getsockopt(fd, level, name, numbers.as_mut_ptr().cast(), &raw mut bytes) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    vswitch_needs::needs!(FullRun, Root);

    use std::io::ErrorKind;
    use std::net::TcpListener;
    use std::process::Command;

    use super::*;
    use crate::bpf::{Instruction, ProgramKind};
    use crate::ip::PacketSender;
    use crate::netns::NetNs;

    const HERE: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

    /// Opens a reserving socket, which needs root privileges on the host.
    fn open(is_ipv4: bool, is_of_service: bool) -> ReservingSocket {
        // The program `r0 = 0; exit` drops every packet.
        let silence = [(0xb7, 0), (0x95, 0)].map(|(code, immediate)| Instruction {
            code,
            immediate,
            ..Default::default()
        });
        let silence = Program::load(ProgramKind::SocketFilter, "silence", c"GPL", &silence).unwrap();
        ReservingSocket::open(is_ipv4, &silence, is_of_service).unwrap()
    }

    fn reserve(own: SocketAddr, to: SocketAddr, is_of_service: bool) -> io::Result<ReservingSocket> {
        let mut socket = open(true, is_of_service);
        socket.reserve(own, to).map(|()| socket)
    }

    fn ends(socket: &ReservingSocket) -> (SocketAddr, SocketAddr) {
        (socket.stream().local_addr().unwrap(), socket.stream().peer_addr().unwrap())
    }

    #[test]
    fn in_kernel_a_reserved_connection_is_silent_and_nobody_elses() {
        let listener = TcpListener::bind((HERE, 0)).unwrap();
        listener.set_nonblocking(true).unwrap();
        let to = listener.local_addr().unwrap();
        let reserved = reserve(SocketAddr::new(HERE, 0), to, false).unwrap();
        let (own, _) = ends(&reserved);
        assert_eq!(reserve(own, to, false).unwrap_err().kind(), ErrorKind::AddrNotAvailable);
        assert_eq!(dropped_packets(reserved.stream()).unwrap(), 0);
        drop(reserved);
        assert!(reserve(own, to, false).is_ok());
        assert_eq!(reserve(to, own, false).unwrap_err().kind(), ErrorKind::AddrInUse);
        let mut served = reserve(to, own, true).unwrap();
        assert_eq!((ends(&served), served.bound()), ((to, own), Some(to)));
        assert_eq!(reserve(to, own, true).unwrap_err().kind(), ErrorKind::AddrNotAvailable);
        served.release().unwrap();
        let mut other = reserve(to, own, true).unwrap();
        assert_eq!(served.reserve(to, own).unwrap_err().kind(), ErrorKind::AddrNotAvailable);
        drop(served);
        other.release().unwrap();
        let next = SocketAddr::new(Ipv4Addr::new(127, 0, 0, 2).into(), own.port());
        other.reserve(to, next).unwrap();
        assert_eq!(ends(&other), (to, next));
        assert_eq!(reserve(to, next, true).unwrap_err().kind(), ErrorKind::AddrNotAvailable);
        assert_ne!(other.cookie(), cookie(&listener).unwrap());
        assert_eq!(listener.accept().unwrap_err().kind(), ErrorKind::WouldBlock);
        // The loopback MTU is 65,536 bytes, but an IPv4 packet is at most 65,535 bytes.
        assert_eq!(path_mtu(HERE, to).unwrap(), 65_535);
    }

    /// Runs a test in a new network namespace, where all ports are free.
    fn alone(test: impl FnOnce() + Send) {
        let run = || {
            assert!(Command::new("ip").args(["link", "set", "lo", "up"]).status().unwrap().success());
            test();
        };
        NetNs::create().unwrap().run(run).unwrap();
    }

    #[test]
    fn in_kernel_a_socket_serves_connections_from_other_ports() {
        alone(|| {
            for here in [HERE, Ipv6Addr::LOCALHOST.into()] {
                let at = |port| SocketAddr::new(here, port);
                let new = || open(here.is_ipv4(), false);
                let mut socket = new();
                for port in [40_000, 40_001, 50_002] {
                    socket.reserve_from_port(port, at(80), 7).unwrap();
                    assert_eq!(ends(&socket), (at(port), at(80)));
                    assert!(socket.stream().take_error().unwrap().is_none());
                    assert!(new().reserve_from_port(port, at(80), 7).is_err());
                    assert!(new().reserve(at(port), at(80)).is_err());
                    assert!(new().reserve_from_port(port, at(81), 7).is_ok());
                    socket.release().unwrap();
                    assert!(new().reserve_from_port(port, at(80), 7).is_ok());
                    if socket.bound().is_some() {
                        socket = new();
                    }
                }
                // Another socket takes the previous port, and this socket can use all other ports again.
                let mut other = new();
                other.reserve_from_port(50_002, at(80), 7).unwrap();
                socket.reserve_from_port(0, at(80), 7).unwrap();
                assert_eq!(ends(&socket).0.port() % 2, 1);
                // A port can be shared even if a socket is bound to it.
                let port = ends(&socket).0.port();
                assert!(new().reserve_from_port(port, at(81), 7).is_ok());
            }
        });
    }

    /// Sends the host an ICMP destination unreachable error for the first segment of a connection.
    fn report_unreachable((own, to): (SocketAddr, SocketAddr), first: u32) {
        let header = |protocol| [0x45, 0, 0, 0, 0, 0, 0, 0, 64, protocol, 0, 0, 127, 0, 0, 1, 127, 0, 0, 1];
        let ports = [own, to].map(|end| end.port().to_be_bytes());
        let mut message =
            [&[3, 1, 0, 0, 0, 0, 0, 0], &header(6)[..], ports.as_flattened(), &first.to_be_bytes()].concat();
        let sum: u32 = message.as_chunks().0.iter().map(|word| u32::from(u16::from_be_bytes(*word))).sum();
        let checksum = !((sum % 0xffff) as u16);
        message[2..4].copy_from_slice(&checksum.to_be_bytes());
        PacketSender::open().unwrap().send(&[&header(1)[..], &message].concat(), HERE).unwrap();
    }

    #[test]
    fn in_kernel_the_next_connection_of_a_socket_has_no_error_of_the_last_one() {
        alone(|| {
            let to = SocketAddr::new(HERE, 80);
            let mut socket = open(true, false);
            socket.reserve_from_port(40_000, to, 7).unwrap();
            report_unreachable(ends(&socket), 7);
            let error = socket.stream().take_error().unwrap();
            assert_eq!(error.map(|error| error.kind()), Some(ErrorKind::HostUnreachable));
            report_unreachable(ends(&socket), 7);
            socket.release().unwrap();
            socket.forget_errors().unwrap();
            socket.reserve_from_port(40_000, to, 8).unwrap();
            assert!(socket.stream().take_error().unwrap().is_none());
        });
    }

    #[test]
    fn in_kernel_a_service_gets_a_port_of_connections_and_then_keeps_it() {
        alone(|| {
            let at = |port| SocketAddr::new(HERE, port);
            let mut before = open(true, false);
            before.reserve_from_port(40_000, at(80), 7).unwrap();
            let _service = TcpListener::bind(at(40_000)).unwrap();
            let refused = open(true, false).reserve_from_port(40_000, at(81), 7);
            assert_eq!(refused.unwrap_err().kind(), ErrorKind::AddrInUse);
        });
    }
}
