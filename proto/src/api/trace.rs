//! API types for tracing the path of a single packet through the switch.

use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::id::Name;

/// Response of `GET /v1/trace`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Trace {
    /// Steps on the packet's path, in order.
    pub steps: Vec<TraceStep>,
    /// Reason why the packet would be dropped. Absent if it would be delivered.
    pub drop: Option<TraceDrop>,
    /// Drop reasons that could still apply to a deliverable packet, such as rate limits, full queues or failures outside the
    /// switch.
    pub may_drop: Vec<String>,
}

/// One step on a packet's path.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TraceStep {
    /// Node on which the step takes place.
    pub node: Name,
    /// Name of the step, such as `destination`.
    pub step: String,
    pub result: String,
}

/// Explanation of why a traced packet would be dropped.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TraceDrop {
    /// Name of the drop reason. If the switch counts such drops, this is the name used in statistics.
    pub reason: String,
    pub cause: String,
    pub remedy: String,
}
