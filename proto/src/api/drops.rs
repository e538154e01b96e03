//! API types for dropped frames.

use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

/// Response of `GET /v1/drops`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DropList {
    /// Recently dropped frames, oldest first. This is a sample for each drop reason, not a complete record.
    pub drops: Vec<DroppedFrame>,
    /// Totals for all drop reasons, in the order of `docs/drops.md`.
    pub reasons: Vec<DropTotal>,
}

/// A frame that was dropped.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DroppedFrame {
    /// Sequence number of the drop. Pass it as `after` to list only later drops.
    pub number: u64,
    /// Time in milliseconds since the Unix epoch.
    pub at_ms: u64,
    pub reason: String,
    /// Place where the frame was dropped, such as `from eth0 of web`.
    pub place: String,
    /// Summary of the frame's addresses and protocol. Empty if they are unknown.
    pub frame: String,
}

/// Drop reason, with the number of frames dropped for it since the daemon started.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DropTotal {
    pub reason: String,
    pub frames: u64,
    /// Explanation of why these frames are dropped.
    pub cause: String,
    /// Advice on how to prevent these drops.
    pub remedy: String,
}
