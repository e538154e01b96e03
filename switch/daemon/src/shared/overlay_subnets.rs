//! Stores the [known overlay networks](vswitch_state::known_overlays) in the file `overlay-subnets.json`.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use arc_swap::ArcSwap;
use vswitch_consensus::side_file::{Codec, FileError, SideFile, list};
use vswitch_proto::id::NetworkId;
use vswitch_state::known_overlays::{self, KnownOverlays};
use vswitch_sys::lock;

use super::Daemon;

const FILE: SideFile<KnownOverlays> = SideFile { entry: list::OVERLAY_SUBNETS, codec: Codec::JSON };

pub struct OverlaySubnets {
    data_dir: PathBuf,
    current: ArcSwap<KnownOverlays>,
    /// The contents of the file. The lock is held while the file is written.
    stored: Mutex<Arc<KnownOverlays>>,
}

impl OverlaySubnets {
    /// Reads the file in a data directory. A missing or damaged file counts as empty.
    pub fn load(data_dir: &Path) -> OverlaySubnets {
        let known = Arc::new(FILE.load_hint(data_dir).unwrap_or_default());
        let current = ArcSwap::new(Arc::clone(&known));
        OverlaySubnets { data_dir: data_dir.into(), current, stored: Mutex::new(known) }
    }

    pub fn get(&self) -> Arc<KnownOverlays> {
        self.current.load_full()
    }
}

/// Remembers the overlay networks among `ids`. If the file cannot be written, they are known until the daemon stops. Blocks.
pub fn remember(daemon: &Daemon, ids: &[NetworkId]) -> Result<(), FileError> {
    let subnets = &daemon.overlay_subnets;
    let mut stored = lock(&subnets.stored);
    let known =
        Arc::new(known_overlays::update(&subnets.get(), ids, &daemon.state(), &daemon.cluster.state()));
    subnets.current.store(Arc::clone(&known));

    if *stored != known {
        FILE.save(&subnets.data_dir, &known)?;
        *stored = known;
    }
    Ok(())
}
