//! Keys of the labels that mark a lab's containers and networks.

use std::collections::BTreeMap;

/// Label that holds the name of the lab.
pub const LAB: &str = vswitch_proto::command::LAB_LABEL;

/// Label that holds the node's name in the topology file.
pub const NODE: &str = vswitch_proto::command::LAB_NODE_LABEL;

/// Label that holds the [names](crate::Lab::names_label) that must not lead out of the node's lab.
pub const NAMES: &str = vswitch_proto::command::LAB_NAMES_LABEL;

pub const KIND: &str = vswitch_proto::command::LAB_KIND_LABEL;

/// Label that holds the container name of a Docker or Podman node. A container created from a committed image of the node
/// inherits all labels, but its name differs from this label, so it is not mistaken for the node.
pub const CONTAINER: &str = "lab.container";

/// Labels that tie the adopted network namespace of a Docker or Podman node to its container.
pub const ENGINE: &str = vswitch_proto::command::LAB_ENGINE_LABEL;
pub const ENGINE_ID: &str = vswitch_proto::command::LAB_ENGINE_ID_LABEL;
pub const ENGINE_BRIDGE: &str = vswitch_proto::command::LAB_ENGINE_BRIDGE_LABEL;

/// Label that holds the API socket of the `vswitchd` for which a Docker or Podman node was created. Several daemons can share an
/// engine. Nodes that were created by version 1.0.0-rc.1 or earlier do not have it.
pub const SOCKET: &str = "lab.socket";

/// Label that holds the absolute path of the topology file. If other hosts can see the label, the path is prefixed with `HOST:`.
pub const FILE: &str = "lab.file";

/// Label that holds the [digest](crate::Lab::digest) of the settings and links that a node was created with.
pub const DIGEST: &str = "lab.digest";

/// Label that holds the [digests](crate::Lab::setting_digests) of the individual settings that a node was created with. Nodes
/// that were created by version 0.1 do not have it.
pub const SETTINGS: &str = "lab.settings";

/// Label that holds the [summary](crate::Network::summary) of a link or bridge.
pub const NETWORK: &str = "lab.network";

/// Label that marks a management network, which is shared by all labs that use it.
pub const MANAGEMENT: &str = "lab.management";

/// Label that holds the name of the lab for which a management network was created, if the network is not shared.
pub const OWN_MANAGEMENT: &str = "lab.own-management";

/// Label that holds a comma-separated list of the container engines that the lab uses.
pub const RUNTIMES: &str = "lab.runtimes";

/// Label that holds the path of the lab's hosts file, in a node that has mounted it.
pub const HOSTS_FILE: &str = "lab.hosts-file";

/// Label that marks a node that [runs a bridge](crate::bridges).
pub const BRIDGE: &str = "lab.bridge";

/// Label that holds the directory with the disk and the SSH keys of a [virtual machine](crate::vm).
pub const VM_DIRECTORY: &str = vswitch_proto::qemu::DIRECTORY_LABEL;

/// Label that holds the path of a virtual machine's disk image.
pub const VM_IMAGE: &str = "vm.image";

/// Whether a network with these labels is a management network that all labs share, or that belongs to `lab`.
pub fn is_management_of(labels: &BTreeMap<String, String>, lab: &str) -> bool {
    labels.contains_key(MANAGEMENT) || labels.get(OWN_MANAGEMENT).is_some_and(|owner| owner == lab)
}
