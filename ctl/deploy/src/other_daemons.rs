//! Tells which `vswitchd` a Docker or Podman node belongs to. Several daemons can share an engine, as those of parallel CI jobs do.

use std::fs;
use std::io::ErrorKind;

use tokio::net::UnixStream;
use vswitch_cli::client::{Call, Client};
use vswitch_cli::failure::Failure;
use vswitch_proto::api::Info;

/// The daemon that a node was created for.
pub enum Daemon {
    This,
    /// Another daemon, which is running.
    Other,
    /// Another daemon, which has ended.
    Gone,
}

/// Returns the socket that the daemon listens on. The client may reach it under another path.
pub async fn own_socket(client: &Client) -> Result<String, Failure> {
    client.fetch::<Info>(Call::get(&["info"])).await.map(|info| info.socket)
}

impl Daemon {
    /// Identifies the daemon with this `socket`. `own` is the socket of this command's daemon.
    pub async fn at(socket: &str, own: &str) -> Daemon {
        let is_alias =
            || fs::canonicalize(socket).is_ok_and(|path| fs::canonicalize(own).is_ok_and(|own| own == path));
        if socket == own || is_alias() {
            return Daemon::This;
        }

        // Any other error, such as that for another user's socket, is no proof that the daemon has ended.
        match UnixStream::connect(socket).await.map_err(|error| error.kind()) {
            Err(ErrorKind::NotFound | ErrorKind::ConnectionRefused) => Daemon::Gone,
            _ => Daemon::Other,
        }
    }
}
