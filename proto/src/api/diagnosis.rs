//! Results of the checks that `verify` and `doctor` run.

use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::Severity;
use crate::id::Name;

/// Response of `GET /v1/verify` and `GET /v1/doctor`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Diagnosis {
    /// Nodes that were checked.
    pub nodes: Vec<Name>,
    pub findings: Vec<Finding>,
    /// Parts of the system that could not be checked, one line each with the reason.
    pub unseen: Vec<String>,
}

/// Problem that a check found.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Finding {
    /// Node on which the problem was found. Absent if the problem concerns the whole cluster.
    pub node: Option<Name>,
    pub severity: Severity,
    /// Single line that states the problem and how to fix it.
    pub message: String,
}
