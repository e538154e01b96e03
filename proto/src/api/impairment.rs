//! API types of impaired interfaces.

use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::ImpairmentStats;
use crate::command::{Destination, Impairment};
use crate::id::{ContainerId, Name, NetworkId};

/// Interface that is impaired, or whose link is down.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Impaired {
    /// Name of the container as commands accept it, or `host` for the host itself. The short ID if no name leads to it.
    pub container: Name,
    pub container_id: ContainerId,
    /// Name of the interface inside the container. Name of the network if the interface does not exist or its name is ambiguous.
    pub interface: String,
    /// Whether the impairment acts on the frames that the interface receives. An interface can have a row for each direction.
    pub inbound: bool,
    /// The destinations, if this row is one of the interface's rules.
    #[cfg_attr(feature = "schema", schemars(with = "Vec<String>"))]
    pub to: Vec<Destination>,
    pub network: Name,
    pub network_id: NetworkId,
    /// MTU of the network. Queue lengths and losses count packets of up to this size.
    pub mtu: u32,
    /// Time at which the counters were read, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// Whether the link is up.
    pub up: bool,
    /// Requested impairment, for example `delay 50ms, loss 0.5%, seed 42`.
    pub asked: String,
    /// Measured impairment, in the same format as `asked`.
    pub achieved: String,
    /// The reason why the link does not behave as requested, for example because vswitchd could not keep up. Usually empty.
    pub warning: String,
    /// Whether the link passes no frames because vswitchd has lost its copy of the schedule or the trace.
    pub file_lost: bool,
    /// Where the settings come from: `file` for the `netem` of a lab's topology file, or `user`.
    #[serde(default)]
    pub source: String,
    /// Whether these are settings of the topology file that do not apply now, because the user's have taken their place.
    #[serde(default)]
    pub overridden: bool,
    #[serde(flatten)]
    pub impairment: Impairment,
    #[serde(flatten)]
    pub stats: ImpairmentStats,
}

impl Impaired {
    /// The values of [`Impaired::source`].
    pub const FILE: &str = "file";
    pub const USER: &str = "user";
}

/// The traffic whose impairment a request changes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ImpairmentTarget {
    pub container: String,
    /// Name of an interface or a network, followed by `/in` for the frames that it receives. Without it, the target is every network
    /// that the container shares with the destinations.
    #[serde(default)]
    pub interface: Option<String>,
    /// The destinations of a rule. Empty for the interface's own impairment.
    #[serde(default)]
    #[cfg_attr(feature = "schema", schemars(with = "Vec<String>"))]
    pub to: Vec<Destination>,
}

/// Request to impair several interfaces: either all of them or none.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct SetImpairments {
    pub targets: Vec<ImpairmentTarget>,
    /// The first interface gets its seed, and the others get seeds derived from it.
    pub impairment: Impairment,
}
