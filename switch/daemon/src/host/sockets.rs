//! Opens packet sockets that see all frames of a container's interface, including those on the fast path.

use vswitch_dataplane::netlink;
use vswitch_state::{Container, Interface};
use vswitch_sys::packet::PacketSocket;

use super::{Host, blocking};

/// Size of the socket receive buffer for each interface, in bytes.
const BUFFER_BYTES: usize = 4 << 20;

impl Host {
    /// Opens a packet socket on an interface inside a container. The socket keeps the container's namespace alive, so it must be
    /// closed when the endpoint is removed.
    ///
    /// # Errors
    /// Returns a one-line reason if the socket cannot be opened.
    pub async fn open_packet_socket(
        &self,
        container: &Container,
        interface: &Interface,
    ) -> Result<PacketSocket, String> {
        let source = self.namespace_of(container);
        let name = interface.name();
        let mac = interface.mac;
        blocking(move || {
            let namespace = source.open().map_err(|error| error.to_string())?;
            let links = netlink::links(&namespace).map_err(|error| error.to_string())?;
            // Prefer a match on both MAC address and name: a container engine may rename the interface, and its VLAN interfaces
            // share its MAC address.
            let link = links.iter().min_by_key(|link| (link.mac != Some(mac), link.name != name));
            let link = link.filter(|link| link.mac == Some(mac) || link.name == name);
            let link = link.ok_or_else(|| format!("{} has no interface {name}", source.name))?;
            PacketSocket::open(&namespace, link.index, BUFFER_BYTES)
                .map_err(|error| format!("cannot capture on {name} in {}: {error}", source.name))
        })
        .await
    }
}
