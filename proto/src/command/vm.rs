//! Virtual machines, whose endpoints are Unix sockets instead of network interfaces.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::PortRequest;

/// Virtual machine or DPDK application that another program runs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VmSpec {
    pub sockets: Sockets,
    pub labels: BTreeMap<String, String>,
    /// Ports to publish.
    pub publish: Vec<PortRequest>,
}

/// Settings that apply to all sockets of a virtual machine.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Sockets {
    pub protocol: SocketProtocol,
    /// Whether the virtual machine listens and the daemon connects to it.
    pub connect: bool,
    /// ID of the user who may use the sockets, in the daemon's user namespace.
    pub owner: u32,
}

/// Protocol that carries the frames of a virtual machine.
///
/// This set is closed: later versions add no values, because a client would give QEMU the options of another protocol.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum SocketProtocol {
    /// The guest shares its virtio rings with the switch.
    #[default]
    VhostUser,
    /// Each frame is written to the socket after its length, which is a 32-bit big-endian number.
    Stream,
}

impl SocketProtocol {
    pub const fn name(self) -> &'static str {
        match self {
            SocketProtocol::VhostUser => "vhost-user",
            SocketProtocol::Stream => "stream",
        }
    }
}
