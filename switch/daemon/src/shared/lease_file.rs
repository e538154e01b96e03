//! The file `idle-leases`, which lists the addresses that the next daemon may [borrow](vswitch_state::allocator).

use std::collections::BTreeSet;
use std::path::Path;
use std::{fs, io};

use vswitch_proto::id::EndpointId;
use vswitch_sys::replace;

const FILE: &str = "idle-leases";

/// Reads the IDs in a data directory. A missing file counts as empty.
pub fn load(data_dir: &Path) -> BTreeSet<EndpointId> {
    fs::read(data_dir.join(FILE)).unwrap_or_default().as_chunks().0.iter().copied().map(EndpointId).collect()
}

/// Replaces the file durably. It consists of the IDs, 32 bytes each, and is removed if there are none.
pub fn write(data_dir: &Path, endpoints: &BTreeSet<EndpointId>) -> io::Result<()> {
    let bytes: Vec<u8> = endpoints.iter().flat_map(|endpoint| endpoint.0).collect();
    if bytes.is_empty() {
        replace::ignore_absent(fs::remove_file(data_dir.join(FILE)))?;
    } else {
        replace::by_rename(&data_dir.join(FILE), &bytes, 0o600)?;
    }
    fs::File::open(data_dir)?.sync_all()
}
