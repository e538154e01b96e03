//! Selection of source ports for outbound traffic from containers.
//!
//! The *upper ports*, which lie above the kernel's ephemeral port range, are tried first. A program gets such a port only by
//! binding it explicitly, which few programs do, so these ports rarely conflict with a service.
//!
//! Connections use ports in round-robin order. When the kernel chooses a port itself, it skips ports that have a connection to
//! the same destination in TIME-WAIT (RFC 9293 section 3.6), which lasts a minute. With thousands of short connections to one
//! destination, each connect then scans thousands of ports for several milliseconds, and eventually none is left. An explicitly
//! bound port can be reused after one second, provided that TCP timestamps distinguish the connections (`tcp_twsk_unique` in
//! net/ipv4/tcp_ipv4.c).

use std::fs;
use std::hash::{BuildHasher, RandomState};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::ops::{Range, RangeInclusive};
use std::time::{Duration, Instant};

use super::connect_from;

/// Default ephemeral port range, used if the kernel's setting cannot be read (`ip_local_port_range` in ip-sysctl.rst).
const RANGE: RangeInclusive<u16> = 32_768..=60_999;

/// Maximum number of source ports to try for one outbound connection. A port may be in use by a service or by another connection
/// to the same destination.
const TRIES: usize = 32;

/// Number of source ports above the ephemeral range that a TCP connection tries before it falls back to ephemeral ports. The
/// number is small because, when most of these ports are in use, failed attempts would dominate the cost of setting up the
/// connection.
const TRIES_UPPER: usize = 2;
/// Number of source ports above the ephemeral range that are tried first for a UDP flow.
const TRIES_FOR_DATAGRAMS: usize = 3;

/// Minimum time before a port above the ephemeral range is reused for another connection.
const ROUND: Duration = Duration::from_secs(2);

/// Minimum number of ports that must exist above the ephemeral range for them to be used as source ports. With fewer ports, the
/// chosen port would be easy to guess.
const UPPER_MIN: u16 = 1024;

/// Source port allocator for the calling thread's network namespace.
#[derive(Debug)]
pub struct LocalPorts {
    range: RangeInclusive<u16>,
    /// Ports above the ephemeral range. This range is empty if there are too few of them.
    upper: Range<u16>,
    /// Start time of the current [`ROUND`] interval, and the number of ports above the ephemeral range that were tried since
    /// then.
    round: (Instant, u16),
    /// Ports that are reserved for services (`ip_local_reserved_ports` in ip-sysctl.rst).
    reserved: Vec<RangeInclusive<u16>>,
    /// Random hash key that makes the source port for each destination hard to guess (RFC 6056 section 3.3.3).
    key: RandomState,
    next: u32,
}

impl LocalPorts {
    /// Creates an allocator from the ephemeral range and the reserved ports of the calling thread's network namespace. Ports
    /// above the ephemeral range are used only if they are below `end`.
    pub fn read(end: u16) -> LocalPorts {
        let read = |name: &str| fs::read_to_string(format!("/proc/sys/net/ipv4/{name}")).unwrap_or_default();
        let range = read("ip_local_port_range");
        let mut ends = range.split_whitespace().map_while(|end| end.parse().ok());
        let range = ends.next().zip(ends.next()).map_or(RANGE, |(first, last)| first..=last);
        LocalPorts::new(range, end, ranges(&read("ip_local_reserved_ports")))
    }

    fn new(range: RangeInclusive<u16>, end: u16, reserved: Vec<RangeInclusive<u16>>) -> LocalPorts {
        let first = range.end().saturating_add(1);
        let upper = if end.saturating_sub(first) < UPPER_MIN { 0..0 } else { first..end };
        LocalPorts { range, upper, round: (Instant::now(), 0), reserved, key: RandomState::new(), next: 0 }
    }

    /// Starts a non-blocking connect from an allocated port. `from` is the source address, or `None` to let the kernel choose.
    ///
    /// # Errors
    /// Returns the immediate errors of connect(2). Also returns EADDRNOTAVAIL if none of the ports that were tried is free.
    pub fn connect(&mut self, to: SocketAddr, from: Option<IpAddr>) -> io::Result<TcpStream> {
        let any = if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        for attempt in 0..TRIES {
            let port = self.choose(to, attempt);
            if self.reserved.iter().any(|reserved| reserved.contains(&port)) {
                continue;
            }
            match connect_from(to, Some(SocketAddr::new(from.unwrap_or(any), port))) {
                Err(e) if matches!(e.kind(), ErrorKind::AddrInUse | ErrorKind::AddrNotAvailable) => {}
                result => return result,
            }
        }
        Err(ErrorKind::AddrNotAvailable.into())
    }

    /// Returns whether the kernel may assign `port` as an ephemeral port. All other ports are meant for services, and remote
    /// servers may trust source ports below 1024.
    pub fn is_for_connections(&self, port: u16) -> bool {
        self.range.contains(&port) && !self.reserved.iter().any(|reserved| reserved.contains(&port))
    }

    /// Returns candidate source ports for a UDP flow, chosen randomly from above the ephemeral range. Returns no candidates if
    /// too few ports lie above that range.
    pub fn for_datagrams(&mut self) -> impl Iterator<Item = u16> + use<> {
        let tries = if self.upper.is_empty() { 0 } else { TRIES_FOR_DATAGRAMS };
        let mut ports = [0; TRIES_FOR_DATAGRAMS];
        for port in &mut ports {
            self.next = self.next.wrapping_add(1);
            let offset = self.key.hash_one(self.next) % self.upper.len().max(1) as u64;
            *port = self.upper.start + offset as u16;
        }
        let reserved = self.reserved.clone();
        let is_free = move |port: &u16| !reserved.iter().any(|reserved| reserved.contains(port));
        ports.into_iter().take(tries).filter(is_free)
    }

    fn choose(&mut self, to: SocketAddr, attempt: usize) -> u16 {
        if self.round.0.elapsed() >= ROUND {
            self.round = (Instant::now(), 0);
        }
        let is_upper = attempt < TRIES_UPPER && usize::from(self.round.1) < self.upper.len();
        let (first, count) = if is_upper {
            self.round.1 += 1;
            (self.upper.start, self.upper.len() as u32)
        } else {
            let count = u32::from(self.range.end().saturating_sub(*self.range.start())) + 1;
            (*self.range.start(), count)
        };
        let offset = (self.key.hash_one(to) as u32).wrapping_add(self.next) % count;
        self.next = self.next.wrapping_add(1);
        first + offset as u16
    }
}

/// Parses a comma-separated list of ports and port ranges.
fn ranges(text: &str) -> Vec<RangeInclusive<u16>> {
    let range = |part: &str| {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        Some(first.parse().ok()?..=last.parse().ok()?)
    };
    text.trim().split(',').filter_map(range).collect()
}

#[cfg(test)]
#[expect(clippy::single_range_in_vec_init, reason = "these are lists of port ranges")]
mod tests {
    use std::collections::HashSet;
    use std::io::{Read, Write};
    use std::net::{Shutdown, TcpListener};

    use super::*;

    /// Connects, sends data and closes the client side first, which leaves the client's port in TIME-WAIT.
    fn visit(ports: &mut LocalPorts, listener: &TcpListener) -> u16 {
        let mut client = ports.connect(listener.local_addr().unwrap(), None).unwrap();
        let (mut server, from) = listener.accept().unwrap();
        client.set_nonblocking(false).unwrap();
        client.write_all(b"?").unwrap();
        client.shutdown(Shutdown::Write).unwrap();
        assert_eq!(server.read_to_end(&mut vec![]).unwrap(), 1);
        drop(server);
        assert_eq!(client.read(&mut [0]).unwrap(), 0);
        from.port()
    }

    #[test]
    fn ports_serve_again_at_once() {
        vswitch_needs::Need::Ipv6.require();
        for ip in [IpAddr::from(Ipv4Addr::LOCALHOST), Ipv6Addr::LOCALHOST.into()] {
            let listener = TcpListener::bind((ip, 0)).unwrap();
            // Use ports below the range that other tests use.
            let mut ports = LocalPorts::new(21_000..=21_019, 0, vec![21_003..=21_005]);
            let used: HashSet<u16> = (0..200).map(|_| visit(&mut ports, &listener)).collect();
            assert!(used.len() > 10 && used.iter().all(|port| (21_000..=21_019).contains(port)), "{used:?}");
            assert!(![21_003, 21_004, 21_005].iter().any(|port| used.contains(port)), "{used:?}");
        }
    }

    #[test]
    fn a_port_with_a_service_or_an_open_connection_is_passed_over() {
        let _service = TcpListener::bind((Ipv4Addr::LOCALHOST, 21_030)).unwrap();
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let mut ports = LocalPorts::new(21_030..=21_032, 0, vec![]);
        let to = listener.local_addr().unwrap();
        let open: Vec<TcpStream> = (0..2).map(|_| ports.connect(to, None).unwrap()).collect();
        let mut used: Vec<u16> = open.iter().map(|stream| stream.local_addr().unwrap().port()).collect();
        used.sort_unstable();
        assert_eq!(used, [21_031, 21_032]);
        assert_eq!(ports.connect(to, None).unwrap_err().kind(), ErrorKind::AddrNotAvailable);
    }

    #[test]
    fn ports_that_the_kernel_does_not_choose_come_first() {
        let new = |end| LocalPorts::new(32_768..=60_999, end, vec![61_000..=62_999]);
        let mut ports = new(65_000);
        let drawn: HashSet<u16> = (0..3000).flat_map(|_| ports.for_datagrams()).collect();
        assert!(drawn.iter().all(|port| (63_000..65_000).contains(port)), "{drawn:?}");
        assert!(drawn.len() > 1000, "{} different ones", drawn.len());
        let to = (Ipv4Addr::LOCALHOST, 80).into();
        assert!((61_000..65_000).contains(&ports.choose(to, 0)));
        // Ephemeral ports are used when the upper ports fail or have all been used recently.
        assert!((32_768..61_000).contains(&ports.choose(to, TRIES_UPPER)));
        let late: Vec<u16> = (0..4100).map(|_| ports.choose(to, 0)).collect();
        assert!(ports.round.0.elapsed() >= ROUND || late[4001..].iter().all(|port| *port < 61_000));
        // There are no ports above the ephemeral range, or too few.
        let mut none = new(61_500);
        assert_eq!((none.for_datagrams().count(), none.choose(to, 0) < 61_000), (0, true));
    }

    #[test]
    fn connections_have_no_port_of_a_service() {
        let ports = LocalPorts::new(32_768..=60_999, 0, vec![40_000..=40_001]);
        let of_connections = [32_768, 39_999, 40_002, 60_999];
        let of_services = [0, 22, 1023, 8080, 32_767, 40_000, 40_001, 61_000];
        assert!(of_connections.iter().all(|port| ports.is_for_connections(*port)));
        assert!(!of_services.iter().any(|port| ports.is_for_connections(*port)));
    }

    #[test]
    fn reserved_ports_are_listed_in_ranges() {
        assert_eq!(ranges("8080,9000-9100\n"), [8080..=8080, 9000..=9100]);
        assert_eq!(ranges("\n"), []);
        let ports = LocalPorts::read(u16::MAX);
        assert!(ports.range.start() < ports.range.end());
    }
}
