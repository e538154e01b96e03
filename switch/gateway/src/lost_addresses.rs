//! Detects that the host no longer has the address from which a flow sends, as after a new DHCP lease or IPv6 prefix.
//!
//! The tables list the host's addresses, but lag behind the kernel. An address therefore counts as lost only if the kernel confirms
//! it. Otherwise, the first clients of a new address would get their replies from another one.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use crate::Context;
use crate::udp::own_address;

/// Time for which a TCP connection is kept after its local address was removed from the host. The address often comes back when the
/// host rejoins its network.
pub(crate) const ADDRESS_AWAITED_FOR: Duration = Duration::from_secs(10);

/// Time for which an address counts as lost without another check.
const LOST_FOR: Duration = Duration::from_secs(1);

/// The destination port of the sockets that check an address. They send nothing.
const DISCARD_PORT: u16 = 9;

/// The addresses that a flow has recently found to be lost, each with the time of the check.
#[derive(Debug, Default)]
pub(crate) struct LostAddresses(Vec<(IpAddr, Instant)>);

impl LostAddresses {
    /// Whether the host has lost an address. This makes no system call while the tables list the address.
    pub fn is_lost(&mut self, cx: &Context<'_>, address: IpAddr) -> bool {
        if self.0.iter().any(|(lost, at)| *lost == address && cx.now < *at + LOST_FOR) {
            return true;
        }

        !cx.tables.outside.is_host(address) && self.check(address, cx.now)
    }

    /// Asks the kernel whether the host has lost an address, and remembers it if so.
    pub fn check(&mut self, address: IpAddr, now: Instant) -> bool {
        self.0.retain(|(lost, at)| *lost != address && now < *at + LOST_FOR);

        let is_lost = is_missing(address);
        if is_lost {
            self.0.push((address, now));
        }
        is_lost
    }

    /// Records that a datagram has arrived at an address, which may therefore be back.
    pub fn record_arrival(&mut self, address: Option<IpAddr>) {
        self.0.retain(|(lost, _)| Some(*lost) != address);
    }
}

/// Whether the kernel says that the host does not have an address. A successful bind(2) proves nothing, because of the sysctl
/// `ip_nonlocal_bind`.
pub(crate) fn is_missing(address: IpAddr) -> bool {
    let itself = SocketAddr::new(address, DISCARD_PORT);
    let source = match address {
        // IPv4 refuses to route from a foreign address.
        IpAddr::V4(_) => {
            UdpSocket::bind((address, 0)).and_then(|socket| socket.connect(itself)).map(|()| address)
        }
        // IPv6 reaches each of the host's addresses from that same address (RFC 6724 section 5, rule 1).
        IpAddr::V6(ip) if !ip.is_unicast_link_local() => own_address(itself),
        // A link-local address cannot be checked without its interface.
        IpAddr::V6(_) => return false,
    };

    match source {
        Ok(source) => source != address,
        // Other errors, such as a lack of file descriptors, say nothing about the address.
        Err(error) => matches!(
            error.raw_os_error(),
            Some(libc::EADDRNOTAVAIL | libc::ENETUNREACH | libc::EHOSTUNREACH | libc::EACCES | libc::EINVAL)
        ),
    }
}
