//! Arguments of the commands that inspect and manage the switch and the daemon.
#![allow(rustdoc::broken_intra_doc_links, reason = "brackets in help texts are not links")]

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use vswitch_proto::command::ContainerPort;
use vswitch_proto::id::MacAddr;

use super::parse::Given;
use super::ports::{self, Published};
use crate::filter::EventFilter;
use crate::listing::{ItemFormat, ListFormat};
use crate::moment::Moment;

#[derive(Debug, Args)]
#[command(
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true,
    after_help = "Lists all published ports of the container, or only the mappings for PORT.\n\n\
Examples:\n  \
vswitchctl port web\n  \
vswitchctl port web 80/tcp\n  \
vswitchctl port add web 8080:80\n  \
vswitchctl port rm web 8080\n  \
vswitchctl port ls"
)]
pub struct PortArgs {
    #[command(subcommand)]
    pub command: Option<PortCommand>,
    /// Name or ID of the container
    #[arg(required = true, value_parser = NonEmptyStringValueParser::new())]
    pub container: Option<String>,
    /// Only show the mappings for this container port
    #[arg(value_name = "PORT[/PROTOCOL]", value_parser = ports::container_port)]
    pub port: Option<ContainerPort>,
}

#[derive(Debug, Subcommand)]
pub enum PortCommand {
    /// List the switch's ports with their containers and addresses
    #[command(
        visible_alias = "list",
        after_help = "PATH shows whether the port's frames take the kernel fast path. GATEWAY is 'kernel' if the port's \
outbound connections are offloaded to the kernel. It is 'socket', followed by the reason, if vswitchd proxies them through host \
sockets, and '-' if no gateway connects the port to external hosts.\n\n\
Templates can use the keys of --format json, either as printed or in Docker's spelling, such as {{.ID}} {{.NetworkID}} \
{{.MacAddress}} {{.counters.rx_frames}}. The rx counters count frames from the container, and the tx counters count frames to it."
    )]
    Ls {
        /// Only display port IDs
        #[arg(short, long)]
        quiet: bool,
        /// Output format: table, 'table TEMPLATE', json or a Go template
        #[arg(long, value_name = "FORMAT", default_value = "table", hide_default_value = true)]
        format: ListFormat,
    },
    /// Publish additional ports of a container, even while it is running
    #[command(after_help = "The ports are published again whenever the container starts.\n\n\
Example: vswitchctl port add web 8080:80")]
    Add {
        /// Name or ID of the container
        #[arg(value_parser = NonEmptyStringValueParser::new())]
        container: String,
        /// Ports to publish, in the format of run --publish
        #[arg(required = true, value_name = "[[IP:]HOSTPORT:]PORT[/PROTOCOL]")]
        ports: Vec<Published>,
    },
    /// Unpublish ports of a container, even while it is running
    #[command(
        visible_alias = "remove",
        after_help = "Established connections stay open. New connections are refused.\n\n\
Examples:\n  \
vswitchctl port rm web 80/tcp\n  \
vswitchctl port rm web 8080"
    )]
    Rm {
        /// Name or ID of the container
        #[arg(value_parser = NonEmptyStringValueParser::new())]
        container: String,
        /// Container port to unpublish, or the host port that it is published on
        #[arg(required = true, value_name = "PORT[/PROTOCOL]", value_parser = ports::named_ports)]
        ports: Vec<Published>,
    },
    /// Unblock a cluster-wide port that another program was using on this node
    #[command(
        after_help = "A node does not open such a port for containers on other nodes, even after the program has stopped.\n\n\
Example: vswitchctl port retry 443"
    )]
    Retry {
        /// Host port to unblock
        #[arg(value_name = "PORT[/PROTOCOL]", value_parser = ports::container_port)]
        port: ContainerPort,
    },
    /// Replace the interfaces of running containers with the type selected by vswitchd --ports
    #[command(
        after_help = "Connections within a network stay open. Connections through the gateway are closed."
    )]
    Migrate {
        /// Only migrate this container [default: all running containers]
        #[arg(value_parser = NonEmptyStringValueParser::new())]
        container: Option<String>,
    },
}

#[derive(Debug, Subcommand)]
pub enum FdbCommand {
    /// List MAC addresses and the ports they are forwarded to
    #[command(
        visible_alias = "ls",
        after_help = "AGE is the time since the switch last saw the address.\n\n\
Template fields: {{.network}} {{.mac}} {{.port}} {{.vtep}} {{.container}} {{.kind}} {{.age_s}}"
    )]
    Show {
        /// Output format: table, 'table TEMPLATE', json or a Go template
        #[arg(long, value_name = "FORMAT", default_value = "table", hide_default_value = true)]
        format: ListFormat,
        /// Only show the entries of this network
        #[arg(value_parser = NonEmptyStringValueParser::new())]
        network: Option<String>,
    },
    /// Add a static entry that forwards frames for a MAC address to a container
    #[command(after_help = "The entry is kept until vswitchd restarts.\n\n\
Example: vswitchctl fdb add bridge 02:00:00:00:00:99 container1")]
    Add {
        /// Name or ID of the network
        #[arg(value_parser = NonEmptyStringValueParser::new())]
        network: String,
        /// MAC address
        mac: MacAddr,
        /// Name or ID of the container
        #[arg(value_parser = NonEmptyStringValueParser::new())]
        container: String,
    },
    /// Delete a forwarding table entry
    #[command(visible_alias = "rm")]
    Del {
        /// Name or ID of the network
        #[arg(value_parser = NonEmptyStringValueParser::new())]
        network: String,
        /// MAC address
        mac: MacAddr,
    },
    /// Delete all learned entries
    Flush {
        /// Only delete the entries of this network
        #[arg(value_parser = NonEmptyStringValueParser::new())]
        network: Option<String>,
    },
}

#[derive(Debug, Args)]
#[command(
    after_help = "The counters are reset when vswitchd starts. Directions are from the switch's point of view: it receives \
frames from containers and sends frames to them."
)]
pub struct StatsArgs {
    /// Also show counters that are zero
    #[arg(short, long)]
    pub all: bool,
    /// Output format: json or a Go template [default: tables]
    #[arg(long, value_name = "FORMAT")]
    pub format: Option<ItemFormat>,
}

#[derive(Debug, Args)]
#[command(
    after_help = "Runs until you press ctrl-c or the --until time is reached. For --since, vswitchd keeps the latest 4096 events. \
They are lost when it restarts.\n\n\
Template fields: {{.Type}} {{.Action}} {{.Actor.ID}} {{.Actor.Attributes.name}} {{.Scope}} {{.Time}} {{.TimeNano}}\n\n\
Example: vswitchctl events --since 10m --filter type=container --filter event=die"
)]
pub struct EventsArgs {
    /// Filter the events by container, network or node (name or ID), type, event, label or scope
    #[arg(short, long = "filter", value_name = "KEY=VALUE")]
    pub filters: Vec<EventFilter>,
    /// Include past events since a time: relative (10m), local (2026-01-31T12:00), UTC (2026-01-31T12:00:00Z) or a Unix timestamp
    #[arg(long, value_name = "TIME", default_value = "", hide_default_value = true)]
    pub since: Given<Moment>,
    /// Stream events until a time, in the same formats as --since
    #[arg(long, value_name = "TIME", default_value = "", hide_default_value = true)]
    pub until: Given<Moment>,
    /// Output format for each event: json or a Go template
    #[arg(long, value_name = "FORMAT")]
    pub format: Option<ItemFormat>,
}

#[derive(Debug, Args)]
#[command(
    after_help = "Shows the settings in effect, and any pending actions with the reason they have to wait. Warnings are \
printed to standard error.\n\n\
Templates can use the keys of --format json, such as {{.ContainersRunning}} {{.Cluster.Leader}}"
)]
pub struct InfoArgs {
    /// Output format: json or a Go template
    #[arg(short, long, value_name = "FORMAT")]
    pub format: Option<ItemFormat>,
}

#[derive(Debug, Args)]
pub struct VersionArgs {
    /// Output format: json or a Go template
    #[arg(short, long, value_name = "FORMAT")]
    pub format: Option<ItemFormat>,
}
