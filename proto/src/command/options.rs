//! Network options that older versions reject. Options are strings, so the [protocol level](crate::stored) that a command needs
//! is derived from its option names.

use crate::stored::OLDEST;

/// Network option: `on` completes the checksums of all frames delivered to containers, for programs that read raw frames.
pub const CHECKSUMS_OPTION: &str = "vswitch.checksums";
/// Network option: the [`Rate`](super::Rate) limit for each container, applied to each direction separately.
pub const RATE_OPTION: &str = "vswitch.rate";
/// Network option: static routes for the containers, as a comma-separated list of `PREFIX=GATEWAY`.
pub const ROUTE_OPTION: &str = "vswitch.route";
/// Network option: `on` isolates the containers from each other.
pub const ISOLATE_OPTION: &str = "vswitch.isolate";
/// Docker's bridge option for inter-container communication. `false` is equivalent to `vswitch.isolate=on`.
pub const ICC_OPTION: &str = "com.docker.network.bridge.enable_icc";

/// Network option: `sockets` proxies all external connections through host sockets, and `auto` offloads them to the kernel where
/// possible.
pub const GATEWAY_OPTION: &str = "vswitch.gateway";

/// Network label: `off` disables checksum offload on the network's interfaces, as containerlab does on links. It is a label
/// rather than an option so that older versions can ignore it.
pub const CHECKSUM_OFFLOAD_LABEL: &str = "vswitch.checksum-offload";

/// Returns the lowest protocol level that supports a network option.
pub fn option_level(option: &str) -> u8 {
    match option {
        CHECKSUMS_OPTION => 8,
        RATE_OPTION | ROUTE_OPTION | ISOLATE_OPTION | ICC_OPTION => 9,
        GATEWAY_OPTION => 10,
        _ => OLDEST,
    }
}
