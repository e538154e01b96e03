//! The cluster's protocol level, which determines the stored types and commands that its nodes may write.

use vswitch_proto::command::NodeInfo;

use super::super::rejected::OutdatedNode;
use super::{Node, Rejected, Shared, SharedApplied};

/// Maximum number of nodes that an error message lists by name.
const NAMED_MAX: usize = 8;

impl OutdatedNode {
    fn of(node: &Node) -> OutdatedNode {
        let NodeInfo { name, version, levels, .. } = &node.info;
        OutdatedNode { name: name.clone(), version: version.clone(), newest: levels.newest }
    }
}

impl Shared {
    /// Returns the cluster's [protocol level](vswitch_proto::stored), which applies to all data written for the cluster. It never
    /// decreases.
    pub fn level(&self) -> u8 {
        self.level
    }

    /// Raises the protocol level if every node supports the new level. Requesting a level that is already reached is not an
    /// error.
    pub(super) fn raise_level(&mut self, level: u8) -> Result<SharedApplied, Rejected> {
        let is_behind = |node: &&Node| level > self.level && !node.info.levels.include(level);
        let mut nodes: Vec<OutdatedNode> = self.nodes().filter(is_behind).map(OutdatedNode::of).collect();
        if !nodes.is_empty() {
            let more = nodes.len().saturating_sub(NAMED_MAX);
            nodes.truncate(NAMED_MAX);
            return Err(Rejected::LevelUnread { level, nodes, more });
        }

        self.level = self.level.max(level);
        Ok(SharedApplied::LevelRaised { level: self.level })
    }

    /// Checks that a node supports the cluster's protocol level.
    pub(super) fn check_levels(&self, info: &NodeInfo) -> Result<(), Rejected> {
        if info.levels.include(self.level) {
            return Ok(());
        }
        let name = info.name.clone();
        let version = info.version.clone();
        Err(Rejected::NodeOfOtherLevel { name, version, level: self.level })
    }
}

#[cfg(test)]
mod tests {
    use vswitch_proto::command::{Role, SharedChange};
    use vswitch_proto::id::NodeId;
    use vswitch_proto::stored::{Levels, NEWEST, OLDEST};

    use super::super::testing::{Fleet, info};
    use super::*;

    const ONE: NodeId = NodeId(1);

    fn newer(n: u8) -> NodeInfo {
        NodeInfo { levels: Levels::new(OLDEST, NEWEST + 2), version: "0.9.0".into(), ..info(n) }
    }

    #[test]
    fn the_level_rises_once_all_nodes_read_it() {
        let mut fleet = Fleet::new(3);
        let raise = |level| SharedChange::RaiseLevel { level };
        for n in [1, 3] {
            fleet.apply(ONE, SharedChange::UpdateNode { node: NodeId(n.into()), info: newer(n) }).unwrap();
        }
        let refused = fleet.apply(ONE, raise(NEWEST + 1)).unwrap_err().to_string();
        assert!(
            refused.contains(&format!("host2 (vswitchd 0.1.0, up to level {NEWEST})"))
                && !refused.contains("host3"),
            "{refused}"
        );
        assert_eq!(fleet.shared.level(), OLDEST);
        fleet.apply(ONE, SharedChange::UpdateNode { node: NodeId(2), info: newer(2) }).unwrap();
        assert_eq!(fleet.apply(ONE, raise(NEWEST + 1)), Ok(SharedApplied::LevelRaised { level: NEWEST + 1 }));
        assert_eq!(
            fleet.apply(ONE, raise(OLDEST)),
            Ok(SharedApplied::LevelRaised { level: NEWEST + 1 }),
            "it never falls"
        );

        // A node that does not support this level can neither join nor rejoin.
        let refused = fleet.add(info(4), Role::Voter).unwrap_err().to_string();
        assert!(
            refused.contains("host4 runs vswitchd 0.1.0")
                && refused.contains(&format!("level {}", NEWEST + 1)),
            "{refused}"
        );
        let back = SharedChange::UpdateNode { node: NodeId(2), info: info(2) };
        assert!(matches!(fleet.apply(ONE, back), Err(Rejected::NodeOfOtherLevel { .. })));
        fleet.add(newer(4), Role::Voter).unwrap();
    }
}
