//! The short names by which the nodes of a lab find each other in the management network.

use std::collections::BTreeSet;

use vswitch_proto::id::Name;

use crate::hosts::HostName;
use crate::node::Node;
use crate::topology::Lab;

/// Maximum length of the [list of names](Lab::names_label). Every node stores the list, and vswitchd omits a container's labels from
/// its events if they are too long.
const LABEL_BYTES_MAX: usize = 2048;

/// Maximum number of aliases that vswitchd accepts for an interface.
const ALIASES_MAX: usize = 64;

impl Node {
    /// Returns the node's name if it has to be an alias in order to resolve, because the host name differs.
    pub(crate) fn name_as_alias(&self) -> Option<Name> {
        let name: Name = self.name.parse().ok()?;
        let aliases = &self.extras.aliases;
        let is_needed = self.name != self.hostname && !aliases.contains(&name);
        (is_needed && aliases.len() < ALIASES_MAX).then_some(name)
    }

    /// Returns the node's name, host name and aliases. Bridges, the host and external containers have none.
    pub fn short_names(&self) -> impl Iterator<Item = &str> {
        let aliases = self.extras.aliases.iter().map(Name::as_str);
        [self.name.as_str(), self.hostname.as_str()].into_iter().chain(aliases).filter(|_| self.kind.is_own())
    }
}

impl Lab {
    /// Returns the value of [`labels::NAMES`](crate::labels::NAMES) for the nodes on `host`. If not all names fit, those of other
    /// hosts come first, because vswitchd also learns the others from their containers.
    pub fn names_label(&self, host: Option<&HostName>) -> String {
        let mut nodes: Vec<&Node> = self.nodes.values().collect();
        nodes.sort_by_key(|node| node.host.as_ref() == host);

        let mut seen = BTreeSet::new();
        let mut label = String::new();
        for name in nodes.into_iter().flat_map(Node::short_names) {
            if label.len() + name.len() < LABEL_BYTES_MAX && seen.insert(name) {
                if !label.is_empty() {
                    label.push(',');
                }
                label.push_str(name);
            }
        }
        label
    }
}
