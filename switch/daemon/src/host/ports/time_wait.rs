//! Frees the TCP ports of a stopped Podman container. Podman 6 binds them without `SO_REUSEADDR`, so a single connection in TIME-WAIT
//! would keep the container from starting again for a minute.

use std::io;
use std::net::{Ipv6Addr, SocketAddr};
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, SockaddrStorage, bind, socket};
use vswitch_proto::command::{PortRequest, Protocol, PublishMode, Runtime};
use vswitch_state::{Container, PortIndex};
use vswitch_sys::tcp::diag::{SocketDiag, TcpSocket, TcpState};

use crate::shared::blocking;

/// Maximum time to wait for the gateway, which closes the sockets of a removed container gradually.
const TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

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
    let diag = SocketDiag::open()?;
    let sockets = diag.list()?.into_iter().map(|socket| ((Protocol::Tcp, socket.local.port()), socket));
    let sockets: PortIndex<TcpSocket> = sockets.collect();
    let at = |address: SocketAddr| {
        sockets.get((Protocol::Tcp, address.port())).filter(move |found| is_at(found, &address))
    };

    // A port that has a listener belongs to another program, or to a container that was only disconnected.
    addresses.retain(|address| !at(*address).any(|found| found.state == TcpState::LISTEN));
    for closed in addresses.iter().flat_map(|address| at(*address)).filter(|found| is_finished(found)) {
        diag.destroy(closed)?;
    }
    Ok(addresses)
}

fn is_finished(socket: &TcpSocket) -> bool {
    socket.inode == 0 && socket.queued_bytes <= 1
}

fn is_at(socket: &TcpSocket, address: &SocketAddr) -> bool {
    let own = socket.local.ip();
    let other = address.ip();
    socket.local.port() == address.port()
        && (own == other
            || own.is_unspecified()
            || other.is_unspecified() && (other.is_ipv6() || own.is_ipv4()))
}
