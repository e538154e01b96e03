//! Remembers the nodes that did not answer this node's checks, in the file `silent-nodes.json`. Otherwise, a restart of vswitchd would
//! send clients to the replicas of a failed node again.

use std::collections::BTreeSet;
use std::path::Path;

use vswitch_consensus::side_file::{Codec, FileError, SideFile, list};
use vswitch_proto::id::NodeId;

const FILE: SideFile<BTreeSet<NodeId>> = SideFile { entry: list::SILENT_NODES, codec: Codec::JSON };

/// Reads the file in a data directory. A missing or damaged file counts as empty, because the checks soon find the nodes again.
pub fn load(data_dir: &Path) -> BTreeSet<NodeId> {
    FILE.load_hint(data_dir).unwrap_or_default()
}

/// Writes the file in a data directory. Blocks.
pub fn save(data_dir: &Path, nodes: &BTreeSet<NodeId>) -> Result<(), FileError> {
    FILE.save(data_dir, nodes)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_stored_format_is_read_and_written() {
        let (dir, nodes) = (tempfile::tempdir().unwrap(), [NodeId(2), NodeId(7)].into());
        assert_eq!(load(dir.path()), [].into());
        save(dir.path(), &nodes).unwrap();
        assert_eq!(fs::read_to_string(dir.path().join(FILE)).unwrap(), "[2,7]");
        assert_eq!(load(dir.path()), nodes);
    }
}
