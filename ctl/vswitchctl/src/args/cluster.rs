//! Arguments of `vswitchctl cluster ...` and `vswitchctl node ...`.
#![allow(rustdoc::broken_intra_doc_links, reason = "brackets in help texts are not links")]

use std::path::PathBuf;

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand, ValueEnum};
use vswitch_proto::address::HostPort;
use vswitch_proto::command::Role;

use crate::listing::{ItemFormat, ListFormat};

#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Create a cluster with this host as its first node
    #[command(
        after_help = "Prints the command that joins other hosts to the cluster. It contains a token; keep it secret.\n\n\
vswitchd starts listening on the host's only suitable address. If the host has several, choose one with --advertise-addr."
    )]
    Init(NewClusterArgs),
    /// Add this host to a cluster
    #[command(
        after_help = "The address of one node is enough; several addresses are tried in order. Other users can see --token in the process list; use --token-file to avoid that.\n\n\
Example: vswitchctl cluster join --token-file /root/token 10.8.0.1:7946"
    )]
    Join(JoinArgs),
    /// Remove this node from its cluster
    #[command(after_help = "When the last node leaves, the cluster is deleted.")]
    Leave {
        /// Leave even if containers use overlay networks or other nodes do not respond
        #[arg(short, long)]
        force: bool,
    },
    /// Show the state of the cluster as this node sees it
    #[command(
        after_help = "A majority of the voters must confirm the state; otherwise the exit code is 5.\n\n\
Templates use the keys of --format json."
    )]
    Status {
        /// Show this node's view without asking other nodes to confirm it
        #[arg(long)]
        stale: bool,
        /// Output format: json or a Go template [default: text]
        #[arg(long, value_name = "FORMAT")]
        format: Option<ItemFormat>,
    },
    /// List the members of the cluster with their replication state
    #[command(
        after_help = "LAG is the number of log entries by which a node is behind the leader. SILENT is the time since the leader last heard from the node.\n\n\
Templates use the keys of --format json."
    )]
    Members(LsArgs),
    /// Promote nodes to voters
    Promote(Nodes),
    /// Demote nodes to learners, which receive the state but do not vote
    Demote(Nodes),
    /// Remove nodes from the cluster
    #[command(visible_alias = "rm", after_help = REMOVAL)]
    Remove(RemoveArgs),
    /// Set the address at which the other nodes reach a node
    #[command(
        after_help = "A node normally reports its new address itself. Use this command if the node cannot find the other nodes, \
because their addresses have changed too. It needs a quorum.\n\n\
Example: vswitchctl cluster update-addr host3 10.8.0.33:7946"
    )]
    UpdateAddr {
        /// Name or ID of the node
        #[arg(value_parser = NonEmptyStringValueParser::new())]
        node: String,
        /// New address [default port: 7946]
        #[arg(value_name = "ADDR[:PORT]")]
        address: HostPort,
    },
    /// Transfer leadership to another voter
    TransferLeader {
        /// New leader [default: any other voter]
        #[arg(value_parser = NonEmptyStringValueParser::new())]
        node: Option<String>,
    },
    /// Check quorum, nodes, tunnels, disk and certificates
    #[command(after_help = "Exit codes: 0 healthy, 5 no quorum, 1 other problems.\n\n\
Templates use the keys of --format json.")]
    Health(super::ProbeArgs),
    /// Show node versions and upgrade progress, or commit an upgrade
    #[command(
        after_help = "Upgrade nodes one at a time, in any order. Until you run --commit, each node can be downgraded to its previous version.\n\nTemplates use the keys of --format json."
    )]
    Upgrade {
        /// Raise the cluster's protocol level to enable new features; nodes cannot be downgraded afterward
        #[arg(long)]
        commit: bool,
        /// Output format: json or a Go template [default: text]
        #[arg(long, value_name = "FORMAT")]
        format: Option<ItemFormat>,
    },
    /// Manage the tokens that hosts use to join the cluster
    #[command(subcommand)]
    Token(TokenCommand),
    /// Manage the certificate authority of the cluster
    #[command(subcommand)]
    Ca(CaCommand),
    /// Save, inspect and restore the state of the cluster
    #[command(subcommand)]
    Snapshot(SnapshotCommand),
    /// Recover the cluster with this node as its only member, after a permanent loss of quorum
    #[command(
        after_help = "Runs 'vswitchd recover' on this host; stop vswitchd first. The node keeps the networks and the addresses of its \
containers. Either --lost or --keep-tokens is required. Lost nodes that return are refused: they must leave with --force and join \
again.\n\n\
Example: systemctl stop vswitchd-docker.socket vswitchd && vswitchctl cluster recover --force-new-cluster --lost && systemctl start vswitchd-docker.socket vswitchd"
    )]
    Recover(RecoverArgs),
    /// Check that all nodes have the same state
    #[command(
        after_help = "Exit codes: 0 if all states are equal, 1 if they differ or a node did not respond.\n\n\
Template fields: {{.node}} {{.name}} {{.applied}} {{.digest}} {{.error}}"
    )]
    Hash {
        /// Do not truncate digests
        #[arg(long)]
        no_trunc: bool,
        /// Output format: table, 'table TEMPLATE', json or a Go template
        #[arg(long, value_name = "FORMAT", default_value = "table", hide_default_value = true)]
        format: ListFormat,
    },
}

#[derive(Debug, Subcommand)]
pub enum NodeCommand {
    /// List the nodes of the cluster
    #[command(
        visible_alias = "list",
        after_help = "The node that runs the command is marked with '*'.\n\n\
Template fields: .ID .Hostname .Status .ManagerStatus .Role .Address .Endpoints .EngineVersion .Self"
    )]
    Ls(LsArgs),
    /// Remove nodes from the cluster (same as 'cluster remove')
    #[command(visible_alias = "remove", after_help = REMOVAL)]
    Rm(RemoveArgs),
}

const REMOVAL: &str = "Use this for permanently failed nodes. Their addresses in overlay networks are released. On a working node, run \
'vswitchctl cluster leave' instead. A removal that would break the quorum is refused.\n\n\
A removed machine could join again with its token, so either --lost or --keep-tokens is required. --lost also demotes the \
voters that are off; promote them again once they have returned.";

#[derive(Debug, Args)]
pub struct LsArgs {
    /// Only print node IDs
    #[arg(short, long)]
    pub quiet: bool,
    /// Output format: table, 'table TEMPLATE', json or a Go template
    #[arg(long, value_name = "FORMAT", default_value = "table", hide_default_value = true)]
    pub format: ListFormat,
}

#[derive(Debug, Args)]
pub struct Nodes {
    /// Names or IDs of nodes
    #[arg(required = true, value_name = "NODE", value_parser = NonEmptyStringValueParser::new())]
    pub nodes: Vec<String>,
}

#[derive(Debug, Args)]
pub struct RemoveArgs {
    /// Remove nodes even if they are still reachable or have endpoints
    #[arg(short, long)]
    pub force: bool,
    /// The machine may be lost or stolen: also replace the certificate authority and both join tokens (implies --force)
    #[arg(long, conflicts_with = "keep_tokens")]
    pub lost: bool,
    /// The machine is in safe hands or wiped: keep the certificate authority and the join tokens
    #[arg(long)]
    pub keep_tokens: bool,
    #[command(flatten)]
    pub nodes: Nodes,
}

#[derive(Debug, Args)]
pub struct NewClusterArgs {
    /// Address or interface to advertise to other nodes; behind a one-to-one NAT, use the public address [default: this host's only suitable address;
    /// default port: 7946]
    #[arg(long, value_name = "ADDRESS|INTERFACE[:PORT]")]
    pub advertise_addr: Option<String>,
}

#[derive(Debug, Args)]
pub struct JoinArgs {
    /// Addresses of existing cluster nodes [default port: 7946]
    #[arg(required = true, value_name = "ADDR[:PORT]", value_delimiter = ',')]
    pub addresses: Vec<HostPort>,
    #[command(flatten)]
    pub token: TokenArgs,
    /// If this node is the only member of another cluster, delete that cluster and its overlay networks
    #[arg(long)]
    pub discard: bool,
    /// Join even if unencrypted overlay networks then start to send traffic to or from a public address
    #[arg(long)]
    pub allow_unencrypted: bool,
    /// Address or interface to advertise to other nodes; behind a one-to-one NAT, use the public address [default: the source address of the route to the cluster;
    /// default port: 7946]
    #[arg(long, value_name = "ADDRESS|INTERFACE[:PORT]")]
    pub advertise_addr: Option<String>,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub struct TokenArgs {
    /// Join token, from 'cluster token show'
    #[arg(long)]
    pub token: Option<String>,
    /// Read the join token from a file; '-' for standard input
    #[arg(long, value_name = "FILE")]
    pub token_file: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
pub enum CaCommand {
    /// Replace the certificate authority; nodes receive new certificates automatically
    #[command(
        after_help = "Existing join tokens become invalid. The previous certificate authority can issue no more certificates, but nodes that are off can still return with theirs."
    )]
    Rotate {
        /// Complete a rotation immediately; nodes without a new certificate must join again
        #[arg(long)]
        finish: bool,
        /// Output format: json or a Go template [default: text]
        #[arg(long, value_name = "FORMAT")]
        format: Option<ItemFormat>,
    },
}

#[derive(Debug, Subcommand)]
pub enum TokenCommand {
    /// Show the join token and the join command
    Show(TokenOutputArgs),
    /// Replace the join token; the old one becomes invalid
    #[command(after_help = "Existing nodes are not affected.")]
    Rotate(TokenOutputArgs),
}

#[derive(Debug, Args)]
pub struct TokenOutputArgs {
    /// Role of nodes that join with the token
    #[arg(long, value_enum, default_value_t = RoleName::Voter)]
    pub role: RoleName,
    /// Only print the token
    #[arg(short, long)]
    pub quiet: bool,
    /// Write the token to a file with mode 0600 instead of printing it
    #[arg(short, long, value_name = "FILE")]
    pub output: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum RoleName {
    /// A node that votes once it has caught up with the cluster state
    Voter,
    /// A node that receives the cluster state but does not vote
    Learner,
}

impl From<RoleName> for Role {
    fn from(name: RoleName) -> Role {
        match name {
            RoleName::Voter => Role::Voter,
            RoleName::Learner => Role::Learner,
        }
    }
}

#[derive(Debug, Subcommand)]
pub enum SnapshotCommand {
    /// Save the state of the cluster to a file
    #[command(
        after_help = "The snapshot contains networks, nodes and assigned addresses, but no keys or tokens. The file has mode 0600."
    )]
    Save {
        /// File to write
        file: PathBuf,
    },
    /// Show the contents of a snapshot
    #[command(after_help = "Templates use the keys of --format json.")]
    Inspect {
        /// Output format: json or a Go template [default: text]
        #[arg(long, value_name = "FORMAT")]
        format: Option<ItemFormat>,
        /// Snapshot file
        file: PathBuf,
    },
    /// Create a new cluster from a snapshot
    #[command(
        after_help = "This node must not be in a cluster. If the snapshot has a node with the same name, this node takes over its container addresses. \
All other nodes must join again."
    )]
    Restore {
        #[command(flatten)]
        address: NewClusterArgs,
        /// Snapshot file
        file: PathBuf,
    },
}

#[derive(Debug, Args)]
pub struct RecoverArgs {
    /// Confirm that the other nodes, and any state that only they hold, are discarded
    #[arg(long, required = true)]
    pub force_new_cluster: bool,
    /// Another node may be lost or stolen: also replace the certificate authority and both join tokens
    #[arg(long, conflicts_with = "keep_tokens")]
    pub lost: bool,
    /// The other nodes are in safe hands or wiped: keep the certificate authority and the join tokens
    #[arg(long)]
    pub keep_tokens: bool,
    /// Data directory of the daemon [default: taken from the configuration file]
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Configuration file of the daemon
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
}
