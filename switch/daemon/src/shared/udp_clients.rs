//! Passes the clients of published UDP ports to the next daemon, in the file `udp-clients.json`.
//!
//! A container on another node may send only to clients that this node has heard from, and a client that only receives never sends
//! again. The file is written when the daemon stops, and the next daemon reads and deletes it.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Mutex;

use serde::{Deserialize, Serialize};
use vswitch_consensus::side_file::{Codec, SideFile, list};
use vswitch_gateway::UdpClient;
use vswitch_proto::id::{ContainerId, PortId};
use vswitch_sys::lock;

const FILE: SideFile<Vec<ContainerClients>> = SideFile { entry: list::UDP_CLIENTS, codec: Codec::JSON };

/// The clients that the previous daemon saved, and whose ports are not published again yet.
pub struct SavedClients(Mutex<Vec<ContainerClients>>);

/// The clients of all published UDP ports of one container.
#[derive(Serialize, Deserialize)]
pub struct ContainerClients {
    container: ContainerId,
    /// The container's switch port, which changes when the container restarts.
    port: PortId,
    clients: Vec<StoredClient>,
}

#[derive(Serialize, Deserialize)]
struct StoredClient(#[serde(with = "ClientFields")] UdpClient);

/// The stored format of a [`UdpClient`].
#[derive(Serialize, Deserialize)]
#[serde(remote = "UdpClient")]
struct ClientFields {
    container_port: u16,
    socket: SocketAddr,
    local: Option<IpAddr>,
    address: SocketAddr,
    seen: SocketAddr,
}

impl ContainerClients {
    pub fn new(container: ContainerId, port: PortId, clients: Vec<UdpClient>) -> ContainerClients {
        ContainerClients { container, port, clients: clients.into_iter().map(StoredClient).collect() }
    }
}

impl SavedClients {
    /// Reads and deletes the file in a data directory. A damaged file counts as empty.
    pub fn load(data_dir: &Path) -> SavedClients {
        let Some(saved) = FILE.load_hint(data_dir) else { return SavedClients(Mutex::default()) };

        // A file that cannot be deleted may be left over from an earlier stop.
        if let Err(error) = FILE.remove(data_dir) {
            tracing::warn!("{error}. {}", FILE.entry.if_lost);
            return SavedClients(Mutex::default());
        }
        SavedClients(Mutex::new(saved))
    }

    /// Removes and returns the saved clients of a container, if it had any on this switch port.
    pub fn take(&self, container: ContainerId, port: PortId) -> Option<Vec<UdpClient>> {
        let mut saved = lock(&self.0);
        let index = saved.iter().position(|entry| (entry.container, entry.port) == (container, port))?;
        Some(saved.swap_remove(index).clients.into_iter().map(|StoredClient(client)| client).collect())
    }
}

/// Writes the file in a data directory, unless there are no clients.
pub fn save(data_dir: &Path, mut all: Vec<ContainerClients>) -> io::Result<()> {
    all.retain(|entry| !entry.clients.is_empty());
    if all.is_empty() {
        return Ok(());
    }
    Ok(FILE.save(data_dir, &all)?)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// The next version must read this file.
    const GOLDEN: &str = r#"[{"container":"0101010101010101010101010101010101010101010101010101010101010101","port":7,"clients":[{"container_port":90,"socket":"0.0.0.0:9000","local":"127.0.0.1","address":"127.0.0.1:5000","seen":"10.5.0.1:5000"}]}]"#;

    #[test]
    fn the_stored_format_is_read_once_and_written() {
        let dir = tempfile::tempdir().unwrap();
        let (path, container) = (dir.path().join(FILE), ContainerId([1; 32]));
        fs::write(&path, GOLDEN).unwrap();
        let saved = SavedClients::load(dir.path());
        assert!(!path.exists());
        assert_eq!(saved.take(container, PortId(8)), None);
        assert_eq!(saved.take(ContainerId([2; 32]), PortId(7)), None);
        let clients = saved.take(container, PortId(7)).unwrap();
        save(dir.path(), vec![ContainerClients::new(container, PortId(7), clients)]).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), GOLDEN);

        fs::write(&path, &GOLDEN[..100]).unwrap();
        assert_eq!(SavedClients::load(dir.path()).take(container, PortId(7)), None);
        assert!(!path.exists());
    }
}
