//! Tracks existing host interfaces that a third-party driver passes through to a container. They return to the host under
//! their original name when the container exits.
//!
//! The kernel deletes most interfaces together with their network namespace. The container's namespace is therefore bind-mounted
//! on a file until the interface is back, even while no daemon runs. The file name identifies the interface and records its
//! original name and MAC address.

use std::fs;
use std::io;
use std::path::PathBuf;

use crate::config::Config;
use crate::fabric;
use vswitch_netlink::{self as netlink, Link};
use vswitch_proto::id::{EndpointId, MacAddr};
use vswitch_state::plan::External;
use vswitch_sys::netns::NetNs;

/// The directory with one file for each host interface that is in a container.
#[derive(Debug, Clone)]
pub struct Passthrough(PathBuf);

#[derive(Debug, Clone, PartialEq, Eq)]
struct MovedInterface {
    endpoint: EndpointId,
    /// The interface's MAC address in the container.
    mac: MacAddr,
    /// The interface's original MAC address on the host.
    old_mac: MacAddr,
    /// The interface's original name on the host.
    old_name: String,
}

impl MovedInterface {
    fn file_name(&self) -> String {
        let MovedInterface { endpoint, mac, old_mac, old_name } = self;
        format!("{endpoint},{mac},{old_mac},{old_name}")
    }

    fn parse(file_name: &str) -> Option<MovedInterface> {
        let mut parts = file_name.splitn(4, ',');
        Some(MovedInterface {
            endpoint: parts.next()?.parse().ok()?,
            mac: parts.next()?.parse().ok()?,
            old_mac: parts.next()?.parse().ok()?,
            old_name: parts.next()?.into(),
        })
    }
}

impl Passthrough {
    pub fn of(config: &Config) -> Passthrough {
        Passthrough(fabric::file_beside(&config.data_dir, "lent"))
    }

    /// Records that a host interface is passed through to a container. Call this before moving the interface.
    pub fn record(&self, container: &NetNs, wanted: &External, link: &Link) -> io::Result<()> {
        let moved = MovedInterface {
            endpoint: wanted.endpoint,
            mac: wanted.mac,
            old_mac: link.mac.unwrap_or(MacAddr::ZERO),
            old_name: link.name.clone(),
        };
        fs::create_dir_all(&self.0)?;
        container.pin(&self.0.join(moved.file_name()))
    }

    /// Moves an endpoint's passthrough interface back to the host. Returns `false` if the endpoint has none.
    ///
    /// # Errors
    /// Fails if the host has another interface with the same name. The passthrough interface then stays where it is.
    pub fn return_to_host(&self, endpoint: &EndpointId) -> Result<bool, String> {
        let Some(moved) = self.moved_interfaces().into_iter().find(|moved| moved.endpoint == *endpoint)
        else {
            return Ok(false);
        };

        let file = self.0.join(moved.file_name());
        if let Ok(container) = NetNs::open(&file) {
            let host = NetNs::current().map_err(|error| error.to_string())?;
            let links = netlink::links(&container).map_err(|error| error.to_string())?;
            if let Some(link) = links.iter().find(|link| link.mac == Some(moved.mac)) {
                let returned =
                    netlink::return_link(&container, &link.name, &host, &moved.old_name, moved.old_mac);
                returned.map_err(|error| error.to_string())?;
            }
        }

        NetNs::unpin(&file).map_err(|error| error.to_string())?;
        Ok(true)
    }

    /// Moves passthrough interfaces back to the host, except those whose endpoints are still in use. Failures are only logged.
    pub fn return_unused(&self, is_in_use: impl Fn(&EndpointId) -> bool) {
        for moved in self.moved_interfaces().into_iter().filter(|moved| !is_in_use(&moved.endpoint)) {
            if let Err(error) = self.return_to_host(&moved.endpoint) {
                let name = moved.old_name;
                tracing::warn!(
                    error,
                    "cannot move the network driver's interface {name} from its container back to the host"
                );
            }
        }
    }

    fn moved_interfaces(&self) -> Vec<MovedInterface> {
        let files = fs::read_dir(&self.0).into_iter().flatten().flatten();
        files.filter_map(|file| MovedInterface::parse(file.file_name().to_str()?)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_loan_is_read_as_it_was_written() {
        let mac = |last| MacAddr([2, 0, 0, 0, 0, last]);
        for old_name in ["lent0", "a,b", "eth0.7@x"] {
            let endpoint = EndpointId([7; 32]);
            let moved = MovedInterface { endpoint, mac: mac(1), old_mac: mac(2), old_name: old_name.into() };
            assert_eq!(MovedInterface::parse(&moved.file_name()), Some(moved));
        }
        assert_eq!(MovedInterface::parse("anything else"), None);
    }
}
