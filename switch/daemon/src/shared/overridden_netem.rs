//! Remembers, in the file `overridden-netem.json`, the topology file's settings of each link on which the user's apply instead.
//!
//! The state holds only what applies now. A link without an entry here has all settings of its topology file in the state.

use std::path::{Path, PathBuf};
use std::sync::Mutex;

use serde::{Deserialize, Serialize};
use vswitch_consensus::side_file::{Codec, SideFile, list};
use vswitch_proto::api::{Error, ErrorKind};
use vswitch_proto::command::{Impairment, ImpairmentRule};
use vswitch_proto::id::{ContainerId, NetworkId};
use vswitch_state::State;
use vswitch_sys::lock;

use super::error;

const FILE: SideFile<Vec<Entry>> = SideFile { entry: list::OVERRIDDEN_NETEM, codec: Codec::JSON };

/// Settings for the frames that an interface sends.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Netem {
    pub impairment: Option<Impairment>,
    pub rules: Vec<ImpairmentRule>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Entry {
    container: ContainerId,
    network: NetworkId,
    netem: Netem,
}

impl Entry {
    fn is_for(&self, container: &ContainerId, network: &NetworkId) -> bool {
        self.container == *container && self.network == *network
    }

    fn has_link(&self, state: &State) -> bool {
        state.container(&self.container).is_some_and(|found| found.attachment(&self.network).is_some())
    }
}

pub struct OverriddenNetem {
    data_dir: PathBuf,
    entries: Mutex<Vec<Entry>>,
}

impl OverriddenNetem {
    pub fn load(data_dir: &Path) -> OverriddenNetem {
        let entries = FILE.load_hint(data_dir).unwrap_or_default();
        OverriddenNetem { data_dir: data_dir.into(), entries: Mutex::new(entries) }
    }

    pub fn get(&self, container: &ContainerId, network: &NetworkId) -> Option<Netem> {
        let entries = lock(&self.entries);
        entries.iter().find(|entry| entry.is_for(container, network)).map(|entry| entry.netem.clone())
    }

    /// Returns the impairments of all existing links, whose schedules and traces must be kept.
    pub fn impairments(&self, state: &State) -> Vec<Impairment> {
        let mut impairments = Vec::new();
        for Entry { netem, .. } in lock(&self.entries).iter().filter(|entry| entry.has_link(state)) {
            impairments.extend(netem.impairment);
            impairments.extend(netem.rules.iter().map(|rule| rule.impairment));
        }
        impairments
    }

    /// Replaces or removes a link's entry. If that is a change, the entries of links that are gone are removed too.
    pub fn set(
        &self,
        state: &State,
        container: ContainerId,
        network: NetworkId,
        netem: Option<&Netem>,
    ) -> Result<(), Error> {
        let mut entries = lock(&self.entries);
        let old = entries.iter().find(|entry| entry.is_for(&container, &network));
        if old.map(|entry| &entry.netem) == netem {
            return Ok(());
        }

        let mut new = entries.clone();
        new.retain(|entry| entry.has_link(state) && !entry.is_for(&container, &network));
        new.extend(netem.map(|netem| Entry { container, network, netem: netem.clone() }));

        let saved =
            if new.is_empty() { FILE.remove(&self.data_dir) } else { FILE.save(&self.data_dir, &new) };
        saved.map_err(|failure| error(ErrorKind::Failed, failure.to_string()))?;
        *entries = new;
        Ok(())
    }
}
