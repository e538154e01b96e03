//! Remembers, in the file `link-addresses.json`, the addresses that topology files give the nodes of each lab.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use arc_swap::ArcSwap;
use vswitch_consensus::side_file::{Codec, SideFile, list};
use vswitch_proto::api::{Error, ErrorKind, NodeAddresses};
use vswitch_state::impairment_rules::LinkAddresses;
use vswitch_sys::lock;

use super::error;

const FILE: SideFile<LinkAddresses> = SideFile { entry: list::LINK_ADDRESSES, codec: Codec::JSON };

pub struct StoredLinkAddresses {
    data_dir: PathBuf,
    labs: ArcSwap<LinkAddresses>,
    writing: Mutex<()>,
}

impl StoredLinkAddresses {
    pub fn load(data_dir: &Path) -> StoredLinkAddresses {
        let labs = ArcSwap::from_pointee(FILE.load_hint(data_dir).unwrap_or_default());
        StoredLinkAddresses { data_dir: data_dir.into(), labs, writing: Mutex::default() }
    }

    pub fn get(&self) -> Arc<LinkAddresses> {
        self.labs.load_full()
    }

    /// Replaces the addresses of a lab. Returns whether that is a change.
    pub fn set(&self, lab: String, nodes: Vec<NodeAddresses>) -> Result<bool, Error> {
        let _writing = lock(&self.writing);
        let old = self.get();
        if old.get(&lab).map_or(&[][..], Vec::as_slice) == nodes {
            return Ok(false);
        }

        let mut new = LinkAddresses::clone(&old);
        new.insert(lab, nodes);
        new.retain(|_, nodes| !nodes.is_empty());

        let saved =
            if new.is_empty() { FILE.remove(&self.data_dir) } else { FILE.save(&self.data_dir, &new) };
        saved.map_err(|failure| error(ErrorKind::Failed, failure.to_string()))?;
        self.labs.store(Arc::new(new));
        Ok(true)
    }
}
