//! Remembers, in the file `blocked-ports.json`, the host ports that this node does not open for containers on other nodes.
//!
//! A port is *blocked* once another program has been found listening on it. That program may be stopped for an upgrade, or may start
//! after vswitchd at boot, so a port that is free later is not necessarily unused. Only `vswitchctl port retry` unblocks a port.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use vswitch_consensus::side_file::{Codec, SideFile, list};
use vswitch_proto::command::Protocol;
use vswitch_sys::lock;

const FILE: SideFile<BTreeMap<String, String>> = SideFile { entry: list::BLOCKED_PORTS, codec: Codec::JSON };

pub struct BlockedPorts {
    data_dir: PathBuf,
    stored: Mutex<Stored>,
}

struct Stored {
    /// The program that was using each port, by `PORT/PROTOCOL`.
    holders: BTreeMap<String, String>,
    is_changed: bool,
}

fn key(protocol: Protocol, port: u16) -> String {
    format!("{port}/{protocol}")
}

impl BlockedPorts {
    /// Reads the file in a data directory. A damaged file counts as empty.
    pub fn load(data_dir: &Path) -> BlockedPorts {
        let holders = FILE.load_hint(data_dir).unwrap_or_default();
        BlockedPorts { data_dir: data_dir.into(), stored: Mutex::new(Stored { holders, is_changed: false }) }
    }

    /// Returns the program that was using a port, if the port is blocked.
    pub fn holder(&self, protocol: Protocol, port: u16) -> Option<String> {
        lock(&self.stored).holders.get(&key(protocol, port)).cloned()
    }

    pub fn block(&self, protocol: Protocol, port: u16, holder: String) {
        let mut stored = lock(&self.stored);
        stored.holders.insert(key(protocol, port), holder);
        stored.is_changed = true;
    }

    pub fn unblock(&self, protocol: Protocol, port: u16) {
        let mut stored = lock(&self.stored);
        stored.is_changed |= stored.holders.remove(&key(protocol, port)).is_some();
    }

    /// Writes the file if it is out of date.
    pub fn save(&self) -> io::Result<()> {
        let mut stored = lock(&self.stored);
        if stored.is_changed {
            FILE.save(&self.data_dir, &stored.holders)?;
            stored.is_changed = false;
        }
        Ok(())
    }
}
