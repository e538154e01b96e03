//! Options of networks that earlier builds refuse. Options are texts, so their names tell the [level](crate::stored) of a command.

use crate::stored::OLDEST;

/// Option: `on` gives all frames to containers complete checksums, for programs that read them raw.
pub const CHECKSUMS_OPTION: &str = "vswitch.checksums";
/// Option: limit on the traffic of each container, a [`Rate`](super::Rate) for each direction.
pub const RATE_OPTION: &str = "vswitch.rate";
/// Option: routes of the containers, `PREFIX=GATEWAY` with commas between.
pub const ROUTE_OPTION: &str = "vswitch.route";
/// Option: `on` separates the containers from each other.
pub const ISOLATE_OPTION: &str = "vswitch.isolate";
/// Docker's option for its own bridge with the opposite meaning.
pub const ICC_OPTION: &str = "com.docker.network.bridge.enable_icc";

/// Option: `sockets` has all connections beyond the network carried by sockets of the host; `auto` has the kernel do it where it can.
pub const GATEWAY_OPTION: &str = "vswitch.gateway";

/// Label of a network: `off` turns off checksum offload on its interfaces, as containerlab does on links. It is a label and not an
/// option because older versions may ignore it.
pub const CHECKSUM_OFFLOAD_LABEL: &str = "vswitch.checksum-offload";

/// First level whose builds know an option of a network.
pub fn option_level(option: &str) -> u8 {
    match option {
        CHECKSUMS_OPTION => 8,
        RATE_OPTION | ROUTE_OPTION | ISOLATE_OPTION | ICC_OPTION => 9,
        GATEWAY_OPTION => 10,
        _ => OLDEST,
    }
}
