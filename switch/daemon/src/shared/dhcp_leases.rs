//! Remembers the last DHCP lease of each MAC address on each LAN, in the file `dhcp-leases.json`.
//!
//! Container engines create a new endpoint at each start, so the state alone cannot give a container its previous address. A LAN is
//! identified by its parent interface, because Compose recreates networks. The file has no expiry times: a host without a
//! real-time clock could not trust them after a power cut, and they would cause a write at each renewal.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use serde::{Deserialize, Serialize};
use vswitch_consensus::side_file::{Codec, SideFile, list};
use vswitch_datapath::dhcp_client::Lease;
use vswitch_proto::id::{InterfaceName, MacAddr};
use vswitch_state::Network;
use vswitch_state::lan::{DhcpLease, LeaseSettings, lease_key, lease_prefix};
use vswitch_sys::{lock, netns};

const FILE: SideFile<Stored> = SideFile { entry: list::DHCP_LEASES, codec: Codec::JSON };

/// Maximum number of leases. Beyond it, the one that has been unchanged for the longest time is forgotten.
const LEASES_MAX: usize = 4096;

pub struct DhcpLeases {
    data_dir: PathBuf,
    stored: Mutex<Stored>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Stored {
    /// Random value that makes the MAC addresses that this host chooses differ from those of other hosts.
    seed: u32,
    /// The boot in which the Docker endpoints in the state were created.
    boot_id: String,
    /// The leases by `PARENT/MAC`.
    leases: BTreeMap<String, DhcpLease>,
    #[serde(skip)]
    is_changed: bool,
}

fn settings(lease: &Lease) -> LeaseSettings {
    LeaseSettings {
        dns_servers: lease.dns_servers.clone(),
        domains: lease.domains.clone(),
        routes: Some(lease.routes()),
    }
}

fn boot_id() -> String {
    format!("{:032x}", netns::boot_id().unwrap_or_default())
}

impl DhcpLeases {
    /// Reads the file in a data directory. A damaged file counts as empty.
    pub fn load(data_dir: &Path) -> DhcpLeases {
        let stored = FILE.load_hint(data_dir).unwrap_or_else(|| Stored {
            seed: rand::random(),
            boot_id: boot_id(),
            ..Stored::default()
        });
        DhcpLeases { data_dir: data_dir.into(), stored: Mutex::new(stored) }
    }

    /// Writes the file if it has changed. Calls must not overlap.
    pub fn save(&self) -> io::Result<()> {
        let mut stored = lock(&self.stored);
        if !std::mem::take(&mut stored.is_changed) {
            return Ok(());
        }
        let copy = stored.clone();
        drop(stored);

        FILE.save(&self.data_dir, &copy).inspect_err(|_| lock(&self.stored).is_changed = true)?;
        Ok(())
    }

    pub fn seed(&self) -> u32 {
        lock(&self.stored).seed
    }

    /// Makes sure that the file exists after the next [`DhcpLeases::save`], even without any lease.
    pub fn create(&self) {
        lock(&self.stored).is_changed |= !self.data_dir.join(FILE).exists();
    }

    /// Returns whether the host has rebooted since [`DhcpLeases::record_boot`] was last called.
    pub fn has_rebooted(&self) -> bool {
        lock(&self.stored).boot_id != boot_id()
    }

    pub fn record_boot(&self) {
        let mut stored = lock(&self.stored);
        (stored.boot_id, stored.is_changed) = (boot_id(), true);
    }

    /// Returns the last address of an interface, if it is in the network's subnet.
    pub fn address(&self, network: &Network, mac: MacAddr) -> Option<Ipv4Addr> {
        let address = lock(&self.stored).leases.get(&lease_key(network, mac))?.address;
        network.pool(false)?.subnet.contains(&IpAddr::V4(address)).then_some(address)
    }

    /// Returns the settings in an interface's lease, or else in the newest lease on its LAN.
    pub fn settings(&self, network: &Network, mac: MacAddr) -> LeaseSettings {
        let stored = lock(&self.stored);
        let prefix = lease_prefix(network);
        let own = lease_key(network, mac);
        let is_current =
            |ip: Ipv4Addr| network.pools.iter().any(|pool| pool.subnet.contains(&IpAddr::V4(ip)));
        let on_lan =
            stored.leases.iter().filter(|(key, entry)| key.starts_with(&prefix) && is_current(entry.address));
        let best = on_lan.max_by_key(|(key, entry)| (**key == own, entry.serial));
        best.map(|(_, entry)| entry.settings.clone()).unwrap_or_default()
    }

    pub(super) fn all(&self) -> BTreeMap<String, DhcpLease> {
        lock(&self.stored).leases.clone()
    }

    /// Records the address of an interface, and returns whether anything has changed. Without a `lease`, the settings are kept.
    pub(super) fn remember(
        &self,
        parent: &InterfaceName,
        mac: MacAddr,
        address: Ipv4Addr,
        lease: Option<&Lease>,
    ) -> bool {
        lock(&self.stored).insert(
            &format!("{parent}/"),
            format!("{parent}/{mac}"),
            address,
            lease.map(settings),
        )
    }
}

impl Stored {
    fn insert(
        &mut self,
        prefix: &str,
        key: String,
        address: Ipv4Addr,
        settings: Option<LeaseSettings>,
    ) -> bool {
        let old = self.leases.get(&key);
        let settings = settings.or_else(|| Some(old?.settings.clone())).unwrap_or_default();
        if old.is_some_and(|old| old.address == address && old.settings == settings) {
            return false;
        }
        let serial = self.leases.values().map(|entry| entry.serial.saturating_add(1)).max().unwrap_or(0);
        self.leases.retain(|other, entry| entry.address != address || !other.starts_with(prefix));
        self.leases.insert(key, DhcpLease { address, settings, serial });
        if self.leases.len() > LEASES_MAX {
            let oldest = self.leases.values().map(|entry| entry.serial).min();
            self.leases.retain(|_, entry| Some(entry.serial) != oldest);
        }
        self.is_changed = true;
        true
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// Every later version must read this file.
    const GOLDEN: &str = r#"{"seed":7,"boot_id":"0a","leases":{"eth0/02:00:00:00:00:01":{"address":"10.8.0.100","dns_servers":["10.8.0.53"],"serial":3}}}"#;

    #[test]
    fn the_stored_format_is_read_and_written() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("dhcp-leases.json");
        fs::write(&path, GOLDEN).unwrap();
        let leases = DhcpLeases::load(dir.path());
        assert!(leases.has_rebooted());
        leases.record_boot();
        leases.save().unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), GOLDEN.replace("\"0a\"", &format!("{:?}", boot_id())));

        fs::write(&path, &GOLDEN[..40]).unwrap();
        let damaged = DhcpLeases::load(dir.path());
        assert!(!damaged.has_rebooted() && lock(&damaged.stored).leases.is_empty());
    }

    #[test]
    fn an_address_has_one_owner_and_the_oldest_lease_is_forgotten() {
        let mut stored = Stored::default();
        let mut insert = |prefix: &str, name: u32, address: u32| {
            stored.insert(prefix, format!("{prefix}{name}"), address.into(), None);
            stored.leases.keys().take(3).cloned().collect::<Vec<_>>()
        };
        insert("a/", 1, 1);
        insert("b/", 1, 1);
        assert_eq!(insert("a/", 2, 1), ["a/2", "b/1"]);
        (1..LEASES_MAX as u32).for_each(|n| drop(insert("c/", n, n)));
        assert_eq!(insert("a/", 2, 1), ["a/2", "c/1", "c/10"]);
        assert_eq!(stored.leases.len(), LEASES_MAX);
    }
}
