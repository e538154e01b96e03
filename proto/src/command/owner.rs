//! Endpoints owned by a container runtime (`Orchestrator`): an external program that runs containers and lets this daemon create
//! their interfaces.

use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;

use serde::{Deserialize, Serialize};

use super::{CreateContainer, PublishedPort};
use crate::id::{ContainerId, Name, NetworkId};

/// The container runtime that owns an endpoint, and the container and network namespace in which the endpoint is used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Owner {
    pub orchestrator: Orchestrator,
    /// The runtime's ID for the container, once it is known.
    pub workload: Option<ContainerId>,
    /// Path of the network namespace that contains the interface. `OwnedChange::Join` sets it, and `OwnedChange::Leave` clears
    /// it.
    pub sandbox: Option<String>,
    /// Initial name of the interface. If `sandbox` is not set, the interface is created in the host's namespace; the runtime then
    /// moves it and may rename it.
    pub interface: String,
}

/// Container runtime that can own endpoints, with its runtime-specific data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Orchestrator {
    Docker {
        /// Docker's ID for the endpoint's network.
        network: NetworkId,
    },
}

impl Orchestrator {
    /// Returns the name of the runtime's command-line tool, which is also shown as the kind of its containers.
    pub const fn command(&self) -> &'static str {
        match self {
            Orchestrator::Docker { .. } => "docker",
        }
    }
}

impl fmt::Display for Orchestrator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Orchestrator::Docker { .. } => "Docker",
        })
    }
}

/// Container runtime whose plugin asks vswitch to adopt the network namespaces of its containers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Runtime {
    /// Any runtime that uses the Container Network Interface (CNI).
    Cni,
    Podman,
}

impl Runtime {
    /// Returns the runtime's name, which is shown as the kind of its containers.
    pub const fn name(self) -> &'static str {
        match self {
            Runtime::Cni => "cni",
            Runtime::Podman => "podman",
        }
    }
}

/// Change that a container runtime makes to one of its endpoints.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "few exist at a time, and none is copied often")]
pub enum OwnedChange {
    /// Adds a container of kind [`Owned`](super::ContainerKind::Owned) with one attachment.
    Add(CreateContainer),
    /// Removes the endpoint, whether or not its interface has joined a container's network namespace.
    Remove { endpoint: ContainerId },
    /// Records that the endpoint's interface moves into a network namespace.
    Join { endpoint: ContainerId, sandbox: String },
    /// Records that the endpoint's interface leaves its network namespace.
    Leave { endpoint: ContainerId },
    /// Records which container the endpoint belongs to, once that is known.
    Describe { endpoint: ContainerId, workload: ContainerId, name: Name, aliases: Vec<Name> },
    /// Replaces the published ports that forward to the endpoint.
    Publish { endpoint: ContainerId, ports: Vec<PublishedPort> },
}
