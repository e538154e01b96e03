//! Frees the TCP ports of a stopped Podman container. Podman 6 binds them without `SO_REUSEADDR`, so a single connection in TIME-WAIT
//! would keep the container from starting again for a minute.

use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, SockaddrStorage, bind, socket};
use vswitch_datapath::frame::headers::PROTOCOL_TCP;
use vswitch_proto::command::{PortRequest, Protocol, PublishMode, Runtime};
use vswitch_state::Container;
use vswitch_sys::netlink;

use crate::shared::blocking;

/// Maximum time to wait for the gateway, which closes the sockets of a removed container gradually.
const TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

// See sock_diag(7) and netlink(7).
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const SOCK_DESTROY: u16 = 21;
const NLM_F_ACK: u16 = 4;
const TCP_LISTEN: u8 = 10;

/// Waits until Podman can bind the ports of a container that was just removed. Does nothing for other runtimes.
pub async fn free_ports(container: &Container) {
    let is_podmans = container.kind.runtime() == Some(Runtime::Podman);
    let address = |request: PortRequest| {
        let ports = request.host_ports.filter(|_| {
            is_podmans && (request.protocol, request.mode) == (Protocol::Tcp, PublishMode::Host)
        })?;
        Some(SocketAddr::new(request.host_ip.unwrap_or(Ipv6Addr::UNSPECIFIED.into()), ports.first))
    };
    let mut left: Vec<SocketAddr> = container.port_requests().into_iter().filter_map(address).collect();
    let deadline = Instant::now() + TIMEOUT;
    while !left.is_empty() && Instant::now() < deadline {
        tokio::time::sleep(POLL_INTERVAL).await;
        left = blocking(move || destroy_closed(left)).await.unwrap_or_else(|error| {
            tracing::info!(%error, "cannot remove closed connections; Podman 6 can bind their ports again in a minute");
            Vec::new()
        });
    }
}

fn is_in_use(address: &SocketAddr) -> bool {
    let family = if address.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    let probe = socket(family, SockType::Stream, SockFlag::SOCK_CLOEXEC, None);
    probe.and_then(|probe| bind(probe.as_raw_fd(), &SockaddrStorage::from(*address)))
        == Err(Errno::EADDRINUSE)
}

/// Destroys the closed connections at these local addresses that have sent all their data. Returns the addresses that must be checked again.
fn destroy_closed(mut addresses: Vec<SocketAddr>) -> io::Result<Vec<SocketAddr>> {
    addresses.retain(is_in_use);
    let diag =
        socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::NetlinkSockDiag)?;
    // This is a `struct inet_diag_req_v2` for sockets in any state.
    let request = |family: u8, id: &[u8]| [&[family, PROTOCOL_TCP, 0, 0], &[0xff; 4], id].concat();
    let mut sockets = Vec::new();
    for family in [AddressFamily::Inet, AddressFamily::Inet6] {
        let messages = netlink::dump(&diag, SOCK_DIAG_BY_FAMILY, &request(family as u8, &[0; 48]))?;
        sockets.extend(messages.iter().filter_map(|message| TcpSocket::parse(message)));
    }
    // A port that has a listener belongs to another program, or to a container that was only disconnected.
    addresses
        .retain(|address| !sockets.iter().any(|found| found.state == TCP_LISTEN && found.is_at(address)));
    for closed in sockets
        .iter()
        .filter(|found| found.is_finished() && addresses.iter().any(|address| found.is_at(address)))
    {
        match netlink::ask(
            &diag,
            [SOCK_DESTROY, netlink::REQUEST | NLM_F_ACK],
            &request(closed.family, &closed.id),
        ) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(addresses)
}

/// The relevant fields of a `struct inet_diag_msg`.
struct TcpSocket {
    family: u8,
    state: u8,
    id: [u8; 48],
    local: SocketAddr,
    /// Bytes that the peer has not acknowledged. A FIN counts as one.
    queued_bytes: u32,
    inode: u32,
}

impl TcpSocket {
    fn parse(message: &[u8]) -> Option<TcpSocket> {
        let (&[family, state, _, _], rest) = message.split_first_chunk()?;
        let (&id, rest) = rest.split_first_chunk::<48>()?;
        let ip = match family == AddressFamily::Inet as u8 {
            true => IpAddr::from(*id[4..].first_chunk::<4>()?),
            false => IpAddr::from(*id[4..].first_chunk::<16>()?).to_canonical(),
        };
        let local = SocketAddr::new(ip, u16::from_be_bytes(*id.first_chunk()?));
        Some(TcpSocket {
            family,
            state,
            id,
            local,
            queued_bytes: u32::from_ne_bytes(*rest.get(8..)?.first_chunk()?),
            inode: u32::from_ne_bytes(*rest.get(16..)?.first_chunk()?),
        })
    }

    fn is_finished(&self) -> bool {
        self.inode == 0 && self.queued_bytes <= 1
    }

    fn is_at(&self, address: &SocketAddr) -> bool {
        let (own, other) = (self.local.ip(), address.ip());
        self.local.port() == address.port()
            && (own == other
                || own.is_unspecified()
                || other.is_unspecified() && (other.is_ipv6() || own.is_ipv4()))
    }
}
