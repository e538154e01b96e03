//! The local host, and the names of hosts in labels and messages.

use std::path::PathBuf;

use vswitch_cli::client::{Call, Client};
use vswitch_cli::failure::Failure;
use vswitch_lab::HostName;
use vswitch_proto::api::Info;

use crate::directory::labs;
use crate::protocol::Hello;

/// Information about the local host.
#[derive(Debug)]
pub struct LocalHost {
    pub hello: Hello,
    pub info: Info,
    /// The directory that holds the state of this user's labs.
    pub labs: PathBuf,
}

impl LocalHost {
    pub async fn of(client: &Client) -> Result<LocalHost, Failure> {
        let info: Info = client.fetch(Call::get(&["info"])).await?;
        Ok(LocalHost { hello: Hello::of(&info), labs: labs(&info)?, info })
    }

    /// Returns the value of the `lab.file` label for lab nodes on `host`: the topology file's path, prefixed with the local
    /// host's name if `host` is remote.
    pub fn label(&self, host: Option<&HostName>, file: &str) -> String {
        if host.is_some() { self.shared_label(file) } else { file.into() }
    }

    /// Returns the value of the `lab.file` label for nodes and networks that other hosts can see. It has the form `HOST:PATH`,
    /// with the local host's name and the topology file's path.
    pub fn shared_label(&self, file: &str) -> String {
        format!("{}:{file}", self.hello.name)
    }
}

/// Returns the start of a message about a host, which is empty for the local host.
pub fn message_prefix(host: Option<&HostName>) -> String {
    host.map(|host| format!("host {host}: ")).unwrap_or_default()
}
