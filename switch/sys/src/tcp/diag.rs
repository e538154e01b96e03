//! Lists and destroys the TCP sockets of a network namespace (sock_diag(7)).

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;

use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};

use crate::netlink;

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const SOCK_DESTROY: u16 = 21;
const NLM_F_ACK: u16 = 4;

/// Size of `struct inet_diag_sockid`.
const ID_BYTES: usize = 48;

/// The state of a TCP socket (include/net/tcp_states.h).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TcpState(u8);

impl TcpState {
    pub const ESTABLISHED: TcpState = TcpState(1);
    pub const FIN_WAIT_1: TcpState = TcpState(4);
    pub const FIN_WAIT_2: TcpState = TcpState(5);
    pub const CLOSE_WAIT: TcpState = TcpState(8);
    pub const LAST_ACK: TcpState = TcpState(9);
    pub const LISTEN: TcpState = TcpState(10);
    pub const CLOSING: TcpState = TcpState(11);
}

/// The relevant fields of a `struct inet_diag_msg`. IPv4-mapped addresses are converted to IPv4.
#[derive(Debug, Clone)]
pub struct TcpSocket {
    pub state: TcpState,
    pub local: SocketAddr,
    pub remote: SocketAddr,
    /// Bytes that the peer has not acknowledged. A FIN counts as one.
    pub queued_bytes: u32,
    /// The socket's inode, or 0 if it was closed or has not been accepted yet.
    pub inode: u32,
    family: u8,
    id: [u8; ID_BYTES],
}

/// A netlink socket for the TCP sockets of the namespace in which it was opened.
pub struct SocketDiag(OwnedFd);

impl SocketDiag {
    pub fn open() -> io::Result<SocketDiag> {
        let protocol = Some(rustix::net::netlink::SOCK_DIAG);
        Ok(SocketDiag(socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, protocol)?))
    }

    /// Lists the IPv4 and IPv6 sockets in any state.
    ///
    /// # Errors
    /// Returns ENOENT if the kernel lacks `CONFIG_INET_DIAG`.
    pub fn list(&self) -> io::Result<Vec<TcpSocket>> {
        let mut sockets = Vec::new();
        for family in [libc::AF_INET, libc::AF_INET6] {
            let messages =
                netlink::dump(&self.0, SOCK_DIAG_BY_FAMILY, &request(family as u8, &[0; ID_BYTES]))?;
            sockets.extend(messages.iter().filter_map(|message| TcpSocket::parse(message)));
        }
        Ok(sockets)
    }

    /// Destroys a socket, unless it is already gone.
    pub fn destroy(&self, socket: &TcpSocket) -> io::Result<()> {
        let kind = [SOCK_DESTROY, netlink::REQUEST | NLM_F_ACK];
        match netlink::ask(&self.0, kind, &request(socket.family, &socket.id)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }
}

/// Builds a `struct inet_diag_req_v2` for sockets in any state.
fn request(family: u8, id: &[u8]) -> Vec<u8> {
    [&[family, libc::IPPROTO_TCP as u8, 0, 0], &[0xff; 4], id].concat()
}

impl TcpSocket {
    fn parse(message: &[u8]) -> Option<TcpSocket> {
        let (&[family, state, _, _], rest) = message.split_first_chunk()?;
        let (&id, rest) = rest.split_first_chunk::<ID_BYTES>()?;
        Some(TcpSocket {
            state: TcpState(state),
            local: parse_address(family, &id, &id[4..])?,
            remote: parse_address(family, &id[2..], &id[20..])?,
            queued_bytes: u32::from_ne_bytes(*rest.get(8..)?.first_chunk()?),
            inode: u32::from_ne_bytes(*rest.get(16..)?.first_chunk()?),
            family,
            id,
        })
    }
}

fn parse_address(family: u8, port: &[u8], ip: &[u8]) -> Option<SocketAddr> {
    let ip = if family == libc::AF_INET as u8 {
        IpAddr::from(*ip.first_chunk::<4>()?)
    } else {
        IpAddr::from(*ip.first_chunk::<16>()?).to_canonical()
    };
    Some(SocketAddr::new(ip, u16::from_be_bytes(*port.first_chunk()?)))
}
