//! The messages between the coordinator of a lab and the agents on its hosts. Between hosts, each is [a line of JSON](crate::json_lines).

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use vswitch_lab::plan::{Found, Step};
use vswitch_lab::{Lab, Node};
use vswitch_proto::api::Info;
use vswitch_proto::id::Name;
use vswitch_proto::wire::vxlan::overhead_bytes;

use crate::copies::Cleanup;
use crate::discovery::NodeStatus;
use crate::disk_owner::{DiskStatus, Owner};
use crate::engine::Runtime;
use crate::partitions::Partition;
use crate::remote_nodes::RemoteNodes;
use crate::shared_names::SharedName;
use crate::transfer::Entry;

/// Version of the protocol between the hosts of a lab. Hosts with different versions refuse to work together.
pub const VERSION: u32 = 1;

/// Revision of the protocol, which counts the additions to [`VERSION`]. It lets labs keep working while their hosts are being
/// upgraded.
pub const REVISION: u32 = ADDRESSES_REVISION;
/// Revision of the previous release. A host with an earlier one is refused.
pub const OLDEST_REVISION: u32 = 6;
/// First revision in which nodes without an image obey `privileged`, `cap-add` and `rootfs: /`.
pub const PRIVILEGES_REVISION: u32 = 7;
/// First revision that saves the copies that nodes have changed, and that has [`Request::Cleanup`].
pub const CLEANUP_REVISION: u32 = 8;
/// First revision with `ipv4` and `ipv6` on links, and with `routes`.
pub const ADDRESSES_REVISION: u32 = 9;
/// First revision that knows `mgmt: {driver: vswitch}`.
pub const MANAGEMENT_DRIVER_REVISION: u32 = 9;

/// A request to an agent. The serialized names are part of the protocol and must not change.
#[derive(Debug, Serialize, Deserialize)]
pub enum Request {
    /// Lock a lab for exclusive use.
    #[serde(rename = "Begin")]
    Lock(Name),
    /// Store files. Their contents follow the request.
    Copy(Vec<Entry>),
    /// Give vswitchd a schedule or a trace of this size. Its contents follow the request.
    Upload(usize),
    /// Set the lab definition from which later steps create nodes.
    #[serde(rename = "Make")]
    Define(Box<Definition>),
    /// Report the existing nodes and networks of one lab, or of all labs. `first` names the host where the user runs the command.
    #[serde(rename = "Look")]
    Discover { lab: Option<Name>, first: String },
    /// Run the given steps of the lab's plan.
    #[serde(rename = "Do")]
    Run(Vec<Step>),
    /// Start the schedules and traces of these links over. Each link is given by its node and its network.
    RestartSchedules { links: Vec<(String, Name)>, start_ms: u64 },
    /// Start a [watcher](crate::watch) for the lab that was defined.
    Watch,
    /// Delete the disks in these directories, which the host has reported.
    DeleteDisks(Vec<String>),
    /// Record the lab that was defined as the owner of the disks in these directories, which the host has reported.
    RecordOwner(Vec<String>),
    /// Delete the lab's [copies](crate::copies) once it has no nodes, even if nodes have changed them.
    Cleanup(Cleanup),
    /// Abort the current request.
    Stop,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Definition {
    pub lab: Lab,
    /// Value of the `lab.file` label on nodes, which identifies the topology file.
    pub file: String,
    /// Value of the `lab.file` label on networks that span hosts.
    pub shared_file: String,
    /// Directory of the topology file on the host where the user runs the command.
    pub directory: String,
    /// The container engine for nodes that do not specify one, or `None` for the host's default engine.
    pub runtime: Option<Runtime>,
    /// The public SSH keys of the user who runs the command, for virtual machines.
    pub ssh_keys: Vec<String>,
    /// The [IDs](crate::disk_owner::file_ids) of the topology file.
    pub file_ids: Vec<String>,
    /// The lab's nodes on the other hosts.
    pub remote_nodes: RemoteNodes,
    /// Value of the `lab.names` label on nodes.
    pub names: String,
    /// Whether the existing lab is removed first, together with its impairments.
    pub reconfigure: bool,
    #[serde(default)]
    pub strictness: Strictness,
}

/// The nodes in which a failed command is an error. In the others, it only causes a warning.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub enum Strictness {
    #[default]
    Nowhere,
    /// The lab's containers without an image. Files that were written for containerlab have none, and often have commands that
    /// fail harmlessly.
    WithoutImage,
    Everywhere,
}

impl Strictness {
    pub fn applies_to(self, node: &Node) -> bool {
        match self {
            Strictness::Nowhere => false,
            Strictness::WithoutImage => node.kind.is_own() && node.image.is_none(),
            Strictness::Everywhere => true,
        }
    }
}

impl Definition {
    pub fn owner(&self) -> Owner {
        Owner { file: self.file.clone(), ids: self.file_ids.clone() }
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Response {
    Hello(Hello),
    Done,
    #[serde(rename = "Seen")]
    State(HostState),
    Failed {
        code: u8,
        message: String,
    },
}

/// The greeting that a host sends before it receives any request. That of every version must be readable, so that a host can be
/// refused for its version.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Hello {
    pub version: u32,
    #[serde(default)]
    pub revision: u32,
    /// Name of the host in the cluster.
    pub name: String,
    /// ID of the host's cluster. Empty if the host is not in a cluster.
    pub cluster: String,
    /// The host's node ID in the cluster. Empty if the host is not in a cluster.
    pub node: String,
    /// Largest MTU that fits in a VXLAN packet from this host. It is `None` if the host is not in a cluster.
    pub tunnel_mtu: Option<u32>,
    /// Whether the host's `vswitchd` refuses unencrypted links to other hosts.
    #[serde(default)]
    pub requires_encryption: bool,
}

impl Hello {
    pub fn of(info: &Info) -> Hello {
        let cluster = info.cluster.id.clone();
        let node = info.cluster.node_id.clone();
        let overhead = info.data_plane.vtep.parse().ok().map(overhead_bytes);
        let tunnel_mtu = overhead.map(|overhead| info.data_plane.underlay_mtu.saturating_sub(overhead));
        Hello {
            version: VERSION,
            revision: REVISION,
            name: info.name.clone(),
            cluster,
            node,
            tunnel_mtu,
            requires_encryption: info.data_plane.requires_encryption,
        }
    }
}

/// The nodes and networks of a lab that exist on one host.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct HostState {
    #[serde(rename = "members")]
    pub statuses: Vec<NodeStatus>,
    pub found: Found,
    /// The last problem that the lab's watcher on this host has logged. Only commands that change nothing ask for it.
    pub watcher_problem: Option<String>,
    /// Whether the host has disks under the lab's name, which can outlast their nodes. Only commands that lock the lab ask.
    pub has_disks: bool,
    /// The list of those disks, or `None` if the command did not ask.
    pub disks: Option<Vec<DiskStatus>>,
    /// The nodes in which a command of this `lab up` has failed.
    #[serde(default)]
    pub failed_nodes: BTreeSet<String>,
    /// The socket of another `vswitchd` that has a lab with this name in one of the host's container engines.
    #[serde(default)]
    pub other_daemon: Option<String>,
    /// A name of the defined lab that also leads to a node of another lab.
    #[serde(default)]
    pub shared_name: Option<SharedName>,
    /// Whether the host keeps impairments for absent nodes. Only commands that lock the lab ask.
    #[serde(default)]
    pub has_kept_impairments: bool,
    /// The user's partitions, whose senders are on this host. Only `lab up` asks.
    #[serde(default)]
    pub partitions: Vec<Partition>,
}

impl HostState {
    pub fn disks(&self) -> impl Iterator<Item = &DiskStatus> {
        self.disks.iter().flatten()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_greeting_of_the_first_revision_is_understood() {
        let hello = r#"{"Hello":{"version":1,"name":"h","cluster":"","node":""}}"#;
        assert!(matches!(
            serde_json::from_str(hello),
            Ok(Response::Hello(Hello { version: VERSION, revision: 0, .. }))
        ));
    }

    #[test]
    fn messages_have_the_names_of_the_previous_release() {
        for request in
            [r#"{"Begin":"x"}"#, r#"{"Look":{"lab":"x","first":"h"}}"#, r#"{"Do":[{"RemoveNode":"a"}]}"#]
        {
            assert_eq!(
                serde_json::to_string(&serde_json::from_str::<Request>(request).unwrap()).unwrap(),
                request
            );
        }
        let node = r#"{"is_stranger":true,"is_ready":true,"is_running":true,"digest":"","links":{}}"#;
        let found = format!(r#"{{"nodes":{{"a":{node}}},"networks":{{}}}}"#);
        let state = format!(r#"{{"Seen":{{"members":[],"found":{found},"has_disks":false}}}}"#);
        assert!(
            matches!(serde_json::from_str(&state), Ok(Response::State(state)) if state.found.nodes["a"].is_external)
        );
    }
}
