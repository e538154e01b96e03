//! Opens sockets inside containers, for `capture` and `forward`.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::time::Duration;

use vswitch_netlink as netlink;
use vswitch_proto::api::{Error, ErrorKind};
use vswitch_state::{Container, Interface};
use vswitch_sys::packet::PacketSocket;

use super::namespaces::Namespaces;
use crate::shared::error;

/// Timeout for connecting to a service in a container, per address.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Size of the socket receive buffer for each interface, in bytes.
const BUFFER_BYTES: usize = 4 << 20;

/// Opens a packet socket that sees all frames of a container's interface, including those on the fast path. The socket keeps the
/// container's namespace alive, so it must be closed when the endpoint is removed.
///
/// # Errors
/// Returns a one-line reason if the socket cannot be opened.
pub async fn open_packet_socket(
    namespaces: &Namespaces,
    container: &Container,
    interface: &Interface,
) -> Result<PacketSocket, String> {
    let name = interface.name();
    let mac = interface.mac;
    let owner = container.name.clone();
    let opened = namespaces.of(container).with(move |namespace| {
        let links = netlink::links(namespace).map_err(|error| error.to_string())?;
        // Prefer a match on both MAC address and name: a container engine may rename the interface, and its VLAN interfaces
        // share its MAC address.
        let link = links.iter().min_by_key(|link| (link.mac != Some(mac), link.name != name));
        let link = link.filter(|link| link.mac == Some(mac) || link.name == name);
        let link = link.ok_or_else(|| format!("{owner} has no interface {name}"))?;
        PacketSocket::open(namespace, link.index, BUFFER_BYTES)
            .map_err(|error| format!("cannot capture on {name} in {owner}: {error}"))
    });
    opened.await.map_err(|error| error.to_string())?
}

/// Connects to a TCP port from inside a container, trying the loopback addresses first and then the container's own
/// addresses.
pub async fn connect(
    namespaces: &Namespaces,
    container: &Container,
    addresses: Vec<IpAddr>,
    port: u16,
) -> Result<tokio::net::TcpStream, Error> {
    let name = container.name.clone();
    let conflict = |reason: String| error(ErrorKind::Conflict, reason);

    let connected = namespaces.of(container).with(move |ns| {
        let local = [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)];
        let connect = || {
            let mut first = None;
            for ip in local.into_iter().chain(addresses) {
                match TcpStream::connect_timeout(&SocketAddr::new(ip, port), CONNECT_TIMEOUT) {
                    Ok(stream) => return Ok(stream),
                    Err(reason) => {
                        first.get_or_insert(reason);
                    }
                }
            }
            Err(first)
        };

        let connected = ns.run(connect).map_err(|reason| conflict(reason.to_string()))?;
        connected.map_err(|reason| {
            let reason = reason.map(|reason| format!(": {reason}")).unwrap_or_default();
            conflict(format!("container {name} has no service on TCP port {port}{reason}"))
        })
    });

    let stream = connected.await.map_err(|reason| conflict(reason.to_string()))??;
    let usable = stream.set_nonblocking(true).and_then(|()| tokio::net::TcpStream::from_std(stream));
    usable.map_err(|reason| error(ErrorKind::Failed, reason.to_string()))
}
