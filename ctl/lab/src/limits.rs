//! Limits of a file, far above those of the labs that people have. What exceeds one is refused by name.

/// Size of a file, bytes.
pub const FILE_BYTES_MAX: usize = 1 << 20;

/// Number of nodes. A `vswitchd` has room for 8,192 containers.
pub const NODES_MAX: usize = 1000;

/// Number of links and bridges, each of which is a network. A `vswitchd` has room for 1,024.
pub const NETWORKS_MAX: usize = 1000;

/// Number of lists and maps within each other.
pub const DEPTH_MAX: usize = 32;

/// Number of texts, lists and maps.
pub const VALUES_MAX: usize = 200_000;

/// Number of anchors, and of aliases for them.
pub const ALIASES_MAX: usize = 10_000;

/// Number of values that aliases stand for, all together.
pub const REPEATED_MAX: usize = 200_000;

/// Total size of all strings in a file, in bytes. An alias counts as a copy of what it refers to.
pub const TEXT_BYTES_MAX: usize = 16 << 20;

/// Length of the name of a node, kind or group, in bytes.
pub const NAME_BYTES_MAX: usize = 255;

/// Total number of words in the settings of all nodes. What a node inherits from its group, its kind and the defaults counts once
/// for each node.
pub const SETTINGS_WORDS_MAX: usize = 500_000;

/// Total size of those settings, in bytes.
pub const SETTINGS_BYTES_MAX: usize = 16 << 20;

/// Number of ports that a node publishes, counting each port of a range: all ports of TCP and UDP, for IPv4 and IPv6.
pub const PORTS_MAX: usize = 4 << 16;

/// Depth of defaults within defaults, as in `${A:-${B:-c}}`.
pub const DEFAULTS_MAX: usize = 8;

/// Size of all files that are copied to another host, bytes.
pub const COPIED_BYTES_MAX: usize = 64 << 20;

/// Number of files that are copied to another host.
pub const COPIED_MAX: usize = 10_000;
