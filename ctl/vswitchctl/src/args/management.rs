//! Docker's management commands: `vswitchctl container ...` and `vswitchctl system ...`.
#![allow(rustdoc::broken_intra_doc_links, reason = "brackets in help texts are not links")]

use clap::Subcommand;
use clap::builder::NonEmptyStringValueParser;
use vswitch_proto::command::ContainerPort;

use super::{
    AdoptArgs, AttachArgs, EventsArgs, ExecArgs, InfoArgs, KillArgs, LogsArgs, PsArgs, References,
    RenameArgs, RmArgs, RunArgs, StatsArgs, StopArgs, TopArgs, UpdateArgs, ports,
};
use crate::listing::ItemFormat;
use crate::prune::PruneFilter;

/// Commands that can be written with or without the `container` prefix.
#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Create and run a new container
    Run(RunArgs),
    /// Create a new container without starting it
    #[command(
        mut_arg("detach", |flag| flag.hide(true)),
        mut_arg("detach_keys", |flag| flag.hide(true)),
        mut_arg("sig_proxy", |flag| flag.hide(true)),
        after_help = "Prints the ID of the new container.\n\n\
Example: vswitchctl create --name web --restart always -- busybox httpd -f -h /tmp"
    )]
    Create(RunArgs),
    /// Start one or more stopped containers
    Start(References),
    /// Attach local standard input, output and error streams to a running container
    Attach(AttachArgs),
    /// Execute a command in a running container
    Exec(ExecArgs),
    /// Fetch the logs of a container
    Logs(LogsArgs),
    /// Stop one or more running containers
    Stop(StopArgs),
    /// Restart one or more containers
    Restart(StopArgs),
    /// Rename a container
    Rename(RenameArgs),
    /// Update the restart policy and resource limits of one or more containers
    Update(UpdateArgs),
    /// Display the running processes of a container
    Top(TopArgs),
    /// Kill one or more running containers, or send them another signal
    Kill(KillArgs),
    /// Remove one or more containers. For a virtual machine of vm run, this deletes its disk
    #[command(visible_alias = "remove")]
    Rm(RmArgs),
    /// Block until one or more containers stop, then print their exit codes
    Wait(References),
    /// Manage an existing network namespace as a container
    Adopt(AdoptArgs),
}

#[derive(Debug, Subcommand)]
#[expect(clippy::large_enum_variant, reason = "a process creates only one value")]
pub enum ContainerCommand {
    /// List containers
    #[command(visible_aliases = ["list", "ps"])]
    Ls(PsArgs),
    /// Display detailed information on one or more containers
    Inspect {
        /// Output format: json or a Go template
        #[arg(short, long, value_name = "FORMAT", default_value = "json", hide_default_value = true)]
        format: ItemFormat,
        #[command(flatten)]
        references: References,
    },
    /// List the published ports of a container
    Port {
        /// Name or ID of the container
        #[arg(value_parser = NonEmptyStringValueParser::new())]
        container: String,
        /// Only show the mappings for this container port
        #[arg(value_name = "PORT[/PROTOCOL]", value_parser = ports::container_port)]
        port: Option<ContainerPort>,
    },
    /// Remove all stopped containers, except virtual machines
    Prune(PruneArgs),
    /// Display traffic and drop counters
    Stats(StatsArgs),
    #[command(flatten)]
    Verb(Verb),
}

#[derive(Debug, clap::Args)]
pub struct PruneArgs {
    /// Do not prompt for confirmation
    #[arg(short, long)]
    pub force: bool,
    /// Only remove objects that match a filter: until=24h, until=TIME, label=KEY[=VALUE] or label!=KEY[=VALUE]
    #[arg(long = "filter", value_name = "KEY=VALUE")]
    pub filters: Vec<PruneFilter>,
}

#[derive(Debug, Subcommand)]
pub enum SystemCommand {
    /// Stream network, container and node events from the daemon
    Events(EventsArgs),
    /// Display system-wide information
    Info(InfoArgs),
    /// Remove all stopped containers, except virtual machines, and all unused networks
    Prune {
        /// Accepted for compatibility with Docker and ignored; vswitch has no images
        #[arg(short, long)]
        all: bool,
        /// Accepted for compatibility with Docker and ignored; volumes are host directories
        #[arg(long)]
        volumes: bool,
        #[command(flatten)]
        prune: PruneArgs,
    },
}
