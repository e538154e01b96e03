//! Remembers the nodes that did not answer this node's checks, in the file `silent-nodes.json`. Otherwise, a restart of vswitchd would
//! send clients to the replicas of a failed node again.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use vswitch_proto::id::NodeId;
use vswitch_sys::replace;

const FILE: &str = "silent-nodes.json";

/// Reads the file in a data directory. A missing or damaged file counts as empty, because the checks soon find the nodes again.
pub fn load(data_dir: &Path) -> BTreeSet<NodeId> {
    let bytes = fs::read(data_dir.join(FILE)).unwrap_or_default();
    serde_json::from_slice(&bytes).unwrap_or_default()
}

/// Writes the file in a data directory. Blocks.
pub fn save(data_dir: &Path, nodes: &BTreeSet<NodeId>) {
    let path = data_dir.join(FILE);
    let bytes = serde_json::to_vec(nodes).map_err(Into::into);
    if let Err(error) = bytes.and_then(|bytes| replace::by_rename(&path, &bytes, 0o600)) {
        tracing::warn!(%error, "cannot write {}", path.display());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_format_is_read_and_written() {
        let (dir, nodes) = (tempfile::tempdir().unwrap(), [NodeId(2), NodeId(7)].into());
        assert_eq!(load(dir.path()), [].into());
        save(dir.path(), &nodes);
        assert_eq!(fs::read_to_string(dir.path().join(FILE)).unwrap(), "[2,7]");
        assert_eq!(load(dir.path()), nodes);
    }
}
