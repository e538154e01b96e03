//! Remembers, in the file `docker-host.json`, what the host's setup for Docker's bridges meant when vswitch first replaced them.
//!
//! Docker's settings and the firewall can change at any time. Such a change must not close a port, or keep a project from starting, at the
//! next boot.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use serde::{Deserialize, Serialize};
use vswitch_consensus::side_file::{Codec, FileError, SideFile, list};
use vswitch_proto::id::NetworkId;
use vswitch_state::{Shared, State, Uplink};
use vswitch_sys::lock;

const FILE: SideFile<Facts> = SideFile { entry: list::DOCKER_HOST, codec: Codec::JSON };

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Facts {
    /// Whether the host has accepted a network or a port that bypasses `DOCKER-USER`.
    has_passed_firewall_check: bool,
    /// The host address for ports that name none, by Docker's ID of their network.
    port_addresses: BTreeMap<NetworkId, IpAddr>,
}

pub struct DockerHost {
    data_dir: PathBuf,
    stored: Mutex<Stored>,
}

struct Stored {
    facts: Facts,
    /// Whether the file has these facts.
    is_saved: bool,
}

impl DockerHost {
    /// Reads the file in a data directory, or creates it. `cluster` is the state of the node's cluster, if it belongs to one.
    ///
    /// A used data directory without the file comes from an older version, and counts as having passed the firewall check. Its Docker
    /// networks cannot decide that, because `docker compose down` may have removed them before the upgrade.
    pub fn load(data_dir: &Path, state: &State, cluster: Option<&Shared>) -> DockerHost {
        let found = FILE.load_hint(data_dir);
        let is_saved = found.is_some();
        let is_used =
            cluster.is_some() || state.has_had_interfaces() || state.docker_networks().next().is_some();
        let mut facts =
            found.unwrap_or(Facts { has_passed_firewall_check: is_used, port_addresses: BTreeMap::new() });
        facts.port_addresses.retain(|network, _| state.docker_network(network).is_some());

        let host = DockerHost { data_dir: data_dir.into(), stored: Mutex::new(Stored { facts, is_saved }) };

        // After a downgrade, an older version may have accepted a network without updating the file.
        host.update_or_warn(|facts| facts.has_passed_firewall_check |= has_replaced_bridge(state, cluster));
        host
    }

    pub fn has_passed_firewall_check(&self) -> bool {
        lock(&self.stored).facts.has_passed_firewall_check
    }

    pub fn pass_firewall_check(&self) {
        self.update_or_warn(|facts| facts.has_passed_firewall_check = true);
    }

    /// Returns the host address for those ports of a Docker network that name none. `None` stands for all addresses.
    pub fn port_address(&self, network: &NetworkId) -> Option<IpAddr> {
        lock(&self.stored).facts.port_addresses.get(network).copied()
    }

    /// Stores the [`port_address`](DockerHost::port_address) of a network that is about to be created.
    pub fn set_port_address(&self, network: NetworkId, address: IpAddr) {
        self.update_or_warn(|facts| _ = facts.port_addresses.insert(network, address));
    }

    pub fn forget_network(&self, network: &NetworkId) {
        self.update_or_warn(|facts| _ = facts.port_addresses.remove(network));
    }

    /// Writes the file if it is out of date, because an earlier attempt has failed. That failure has already been logged.
    pub fn retry_save(&self) {
        if let Err(error) = self.update(|_| {}) {
            tracing::debug!("{error}; will retry");
        }
    }

    /// Changes the facts, and writes the file if it is out of date. After a failure, the next call writes it.
    fn update(&self, change: impl FnOnce(&mut Facts)) -> Result<(), FileError> {
        let mut stored = lock(&self.stored);
        let before = stored.facts.clone();
        change(&mut stored.facts);
        if stored.is_saved && stored.facts == before {
            return Ok(());
        }

        let saved = FILE.save(&self.data_dir, &stored.facts);
        stored.is_saved = saved.is_ok();
        saved
    }

    fn update_or_warn(&self, change: impl FnOnce(&mut Facts)) {
        if let Err(error) = self.update(change) {
            tracing::warn!("{error}; will retry");
        }
    }
}

/// Returns whether the host has a Docker network whose traffic passes through the gateway to the host.
fn has_replaced_bridge(state: &State, cluster: Option<&Shared>) -> bool {
    state.docker_networks().filter(|docker| !docker.internal).any(|docker| {
        let network = state.network(&docker.network).or_else(|| cluster?.network(&docker.network));
        network.is_none_or(|network| network.uplink() == Uplink::Gateway && network.kind.has_addresses())
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_stored_format_is_read_and_written() {
        let golden = include_str!("../../../../tests/golden/docker-host.json");
        let dir = tempfile::tempdir().unwrap();
        let host = DockerHost::load(dir.path(), &State::new(), None);
        host.pass_firewall_check();
        host.set_port_address(NetworkId([7; 32]), [127, 0, 0, 1].into());
        assert_eq!(fs::read_to_string(dir.path().join(FILE)).unwrap(), golden);

        let next = DockerHost::load(dir.path(), &State::new(), None);
        assert!(next.has_passed_firewall_check());
        assert_eq!(next.port_address(&NetworkId([7; 32])), None, "the state has no such network");
    }

    #[test]
    fn only_an_upgrade_passes_the_firewall_check_unasked() {
        let shared = Shared::default();
        let has_passed = |dir: &Path, is_member: bool| {
            DockerHost::load(dir, &State::new(), is_member.then_some(&shared)).has_passed_firewall_check()
        };

        let new = tempfile::tempdir().unwrap();
        assert!(!has_passed(new.path(), false));
        assert!(!has_passed(new.path(), true), "the node has joined a cluster since");

        let upgraded = tempfile::tempdir().unwrap();
        assert!(has_passed(upgraded.path(), true));
    }
}
