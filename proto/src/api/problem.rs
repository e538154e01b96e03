//! Persistent problems of a node that are not the result of any one request. Each problem is listed until it is resolved.
//!
//! | method and path | response |
//! | --- | --- |
//! | `GET /v1/problems` | `[`[`Problem`]`]`, of the node that responds |
//!
//! `node ls` and `cluster health` show the problems that each node reports to the others. `GET /v1/problems` also lists the rest, such as
//! a missing quorum, a full disk or an interface that is down.

use alloc::string::String;

use serde::{Deserialize, Serialize};

/// Maximum number of problems that one node reports to others.
pub const PROBLEMS_MAX: usize = 16;
/// Maximum length in characters of a problem message that a node accepts from another node.
pub const PROBLEM_CHARS_MAX: usize = 512;

/// Report that a component of the node has failed or is degraded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(remote = "Self")]
pub struct Problem {
    pub area: ProblemArea,
    /// Kind of the problem, as in the label `kind` of the metric `vswitch_problems`. Later versions may add kinds. Only
    /// `GET /v1/problems` has this key, because nodes do not send it to each other.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kind: Option<String>,
    pub severity: Severity,
    /// Single line that states the problem and how to fix it.
    pub message: String,
}

/// Component of the node that a problem concerns. A component may have several problems.
///
/// Problems are sent to other nodes, so adding a component requires a new protocol level.
///
/// Treat an unknown component as `devices`, as `vswitch-client` does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum ProblemArea {
    /// UDP sockets of the VXLAN tunnels to other hosts.
    Tunnels,
    /// Underlay network between the hosts, including the tunnel address and MTU.
    Underlay,
    /// Segmentation and receive offloads of the VXLAN tunnels.
    Offloads,
    /// I/O engine that reads and writes frames: io_uring or epoll.
    Engine,
    /// Worker threads that forward frames.
    Workers,
    /// TAP devices and other interfaces of containers, and the resources of the host that containers need.
    Devices,
    /// Cluster membership of this node, or connections to other nodes.
    Cluster,
    /// Published ports of containers.
    Ports,
    /// Network subnets that overlap with addresses or routes that the host needs.
    Subnets,
    /// UDP port and keys of encrypted networks.
    Encryption,
    /// Parent interfaces and DHCP leases of networks that are connected to a LAN.
    Lan,
}

/// How serious a problem is.
///
/// Later versions may add severities. Treat an unknown one as `error`, as `vswitch-client` does, so that no fault is overlooked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// The node works with a limitation, such as lower speed, a smaller MTU, or an unreachable part of the host's VPN.
    Warning,
    /// A component does not work.
    Error,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_json_carries_the_kind() {
        let without = Problem {
            area: ProblemArea::Devices,
            kind: None,
            severity: Severity::Error,
            message: "full".into(),
        };
        let with = Problem { kind: Some("unwritable_disk".into()), ..without.clone() };

        let record = b"\x00\x05\x01\x04full";
        assert_eq!(postcard::to_vec(&with).unwrap(), record);
        assert_eq!(postcard::from_bytes::<Problem>(record).unwrap(), without);

        let released = r#"{"area":"devices","severity":"error","message":"full"}"#;
        assert_eq!(serde_json::to_string(&without).unwrap(), released);
        assert_eq!(serde_json::from_str::<Problem>(released).unwrap(), without);
        assert_eq!(serde_json::from_str::<Problem>(&serde_json::to_string(&with).unwrap()).unwrap(), with);
    }
}
