//! The file `idle-leases`, which lists the addresses that the next daemon may [borrow](vswitch_state::allocator).

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use vswitch_consensus::side_file::{Codec, SideFile, list};
use vswitch_proto::id::EndpointId;

const FILE: SideFile<BTreeSet<EndpointId>> = SideFile { entry: list::IDLE_LEASES, codec: Codec::IDS };

/// Reads the IDs in a data directory. A missing or damaged file counts as empty.
pub fn load(data_dir: &Path) -> BTreeSet<EndpointId> {
    FILE.load_hint(data_dir).unwrap_or_default()
}

/// Replaces the file durably, or removes it if there are no IDs.
pub fn write(data_dir: &Path, endpoints: &BTreeSet<EndpointId>) -> io::Result<()> {
    if endpoints.is_empty() {
        FILE.remove(data_dir)?;
    } else {
        FILE.save(data_dir, endpoints)?;
    }
    Ok(())
}
