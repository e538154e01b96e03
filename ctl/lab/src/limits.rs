//! Limits on topology files, set far above what real labs need. If a file exceeds a limit, the error says which one.

/// Maximum size of a topology file, in bytes.
pub const FILE_BYTES_MAX: usize = 1 << 20;

/// Maximum number of nodes. One `vswitchd` supports 8,192 containers.
pub const NODES_MAX: usize = 1000;

/// Maximum number of links and bridges. Each is a network, and one `vswitchd` supports 1,024 networks.
pub const NETWORKS_MAX: usize = 1000;

/// Maximum nesting depth of lists and maps.
pub const DEPTH_MAX: usize = 32;

/// Maximum total number of strings, lists and maps.
pub const VALUES_MAX: usize = 200_000;

/// Maximum number of YAML anchors, and maximum number of aliases.
pub const ALIASES_MAX: usize = 10_000;

/// Maximum total number of values that YAML aliases expand to.
pub const REPEATED_MAX: usize = 200_000;

/// Maximum total size of all strings in a file, in bytes. An alias counts as a copy of what it refers to.
pub const TEXT_BYTES_MAX: usize = 16 << 20;

/// Maximum length of the name of a node, kind or group, in bytes.
pub const NAME_BYTES_MAX: usize = 255;

/// Maximum total number of words in the settings of all nodes. Settings inherited from a group, a kind or the defaults count once
/// per node.
pub const SETTINGS_WORDS_MAX: usize = 500_000;

/// Maximum total size of the settings of all nodes, in bytes.
pub const SETTINGS_BYTES_MAX: usize = 16 << 20;

/// Maximum number of ports that a node can publish, counting each port of a range. This allows every TCP and UDP port on IPv4 and
/// IPv6.
pub const PORTS_MAX: usize = 4 << 16;

/// Maximum nesting depth of variable defaults, as in `${A:-${B:-c}}`.
pub const DEFAULTS_MAX: usize = 8;

/// Maximum total size of the files copied to another host, in bytes.
pub const COPIED_BYTES_MAX: usize = 64 << 20;

/// Maximum number of files copied to another host.
pub const COPIED_MAX: usize = 10_000;
