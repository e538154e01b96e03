//! Definition of the command line, which follows Docker's commands and flags.

mod amounts;
mod capture;
mod cluster;
mod container;
mod diagnosis;
mod drops;
mod flow;
mod forward;
mod graph;
mod impair;
mod lab;
mod logs;
mod management;
mod network;
mod parse;
mod pflag;
mod refused;
mod settings;
mod switch;
mod trace;
mod vm;
mod volumes;

pub use capture::*;
pub use cluster::*;
pub use container::*;
pub use diagnosis::*;
pub use drops::*;
pub use flow::*;
pub use forward::*;
pub use graph::*;
pub use impair::{
    ImpairArgs, ImpairCommand, ImpairRunArgs, ImpairmentArgs, LinkCommand, parts as link_parts,
};
pub use lab::*;
pub use management::*;
pub use network::*;
pub use parse::{Ip, Socket, Subnet, socket_at};
pub use pflag::flatten;
pub use ports::{Exposed, Published, check_port_count, container_port};
pub use switch::*;
pub use trace::*;
pub use vm::*;

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand, ValueEnum};
use vswitch_proto::port_syntax as ports;

/// Says where the manual is, in the help and in the man pages.
pub const MANUAL: &str = "The manual is in /usr/share/doc/vswitch/manual. Without a package, look in /usr/local or ~/.local instead of /usr.";

/// Manage vswitch containers and networks. Commands and flags follow Docker's where Docker has an equivalent.
#[derive(Debug, Parser)]
#[command(
    name = "vswitchctl",
    version,
    propagate_version = false,
    after_help = format!("You can refer to a network or container by name, ID or unique ID prefix. Results are printed to standard \
output, and errors and warnings to standard error.\n\n\
Exit codes:\n  \
0  success\n  \
1  error\n  \
2  invalid usage\n  \
3  not found\n  \
4  conflict: the object is in use, already exists or overlaps with another\n  \
5  the cluster has no quorum\n  \
6  the daemon is unreachable\n\n\
The commands run, exec and attach exit with the exit code of the process in the container.\n\n\
{MANUAL}\n\n\
Examples:\n  \
vswitchctl network create web\n  \
vswitchctl run -itd --name c1 --network web sh\n  \
vswitchctl run --rm --network web -- ping -c 3 c1")
)]
pub struct Cli {
    /// Daemon socket to connect to [default: your rootless daemon if it is running, otherwise unix:///run/vswitch/vswitchd.sock]
    #[arg(
        short = 'H',
        long = "host",
        value_name = "[unix://]PATH",
        env = "VSWITCH_HOST",
        value_parser = parse::socket(),
        global = true,
        default_value = "",
        hide_default_value = true,
        help_heading = "Global options"
    )]
    pub host: Socket,
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Manage networks
    #[command(subcommand)]
    Network(NetworkCommand),
    /// Manage containers
    #[command(subcommand)]
    Container(ContainerCommand),
    #[command(flatten)]
    Verb(Verb),
    /// List containers
    Ps(PsArgs),
    /// Display detailed information on containers or networks
    Inspect(InspectArgs),
    /// Run virtual machines, and connect hypervisors and DPDK applications
    #[command(subcommand)]
    Vm(VmCommand),
    /// Manage the cluster
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Manage cluster nodes
    #[command(subcommand)]
    Node(NodeCommand),
    /// Manage the published ports of a container, or list the switch's ports
    Port(PortArgs),
    /// Forward local TCP ports to a container while this command runs
    Forward(ForwardArgs),
    /// Manage the MAC forwarding table
    #[command(subcommand)]
    Fdb(FdbCommand),
    /// Show connections between containers and hosts outside their networks
    #[command(subcommand)]
    Flow(FlowCommand),
    /// Simulate delay, loss, corruption and limited bandwidth for containers or for one program
    #[command(subcommand)]
    Impair(ImpairCommand),
    /// Take container links down or up
    #[command(subcommand)]
    Link(LinkCommand),
    /// Manage network labs defined in containerlab topology files
    #[command(subcommand)]
    Lab(LabCommand),
    /// Show the path a packet from a container would take, without sending it
    Trace(TraceArgs),
    /// Capture the traffic of a container or network for Wireshark or tcpdump
    Capture(CaptureArgs),
    /// Show recently dropped frames, with the reason and a suggested fix
    Drops(DropsArgs),
    /// Draw a diagram of the hosts, networks and containers
    Graph(GraphArgs),
    /// Check that the actual state of every node matches the configuration
    #[command(
        after_help = "Compares the state of the nodes with each other. It also compares each node's state with the interfaces, \
addresses, routes and names in its running containers, and with the tables of the workers and the fast path. Nothing is \
modified. The exit code is 1 if anything differs or could not be checked.\n\n\
Template fields: {{.nodes}} {{range .findings}}{{.node}} {{.severity}} {{.message}}{{end}} {{.unseen}}\n\n\
Example: vswitchctl verify --format json"
    )]
    Verify(DiagnosisArgs),
    /// Diagnose connectivity problems between containers and suggest fixes
    #[command(
        after_help = "Every node sends UDP probes of several sizes to other nodes, the same way it sends container traffic. \
In a cluster of more than eight nodes, this covers all paths of this node and a sample of the others, unless you use --all-paths. \
Each node also checks its own setup and reports the frames that it dropped in the last minute. The checks take a few seconds \
and modify nothing. The exit code is 1 if anything fails or could not be checked. Warnings do not affect the exit code.\n\n\
Template fields: {{.nodes}} {{range .findings}}{{.node}} {{.severity}} {{.message}}{{end}} {{.unseen}}\n\n\
Example: vswitchctl doctor"
    )]
    Doctor(ProbeArgs),
    /// Display traffic and drop counters
    Stats(StatsArgs),
    /// Stream network, container and node events from the daemon
    Events(EventsArgs),
    /// Display system-wide information
    Info(InfoArgs),
    /// Manage the daemon
    #[command(subcommand)]
    System(SystemCommand),
    /// Generate a shell completion script
    #[command(
        after_help = "The script completes commands, flags, and the names of containers, networks and nodes. The packages and \
'make install' install the scripts for all users. The first example enables completion in the current shell only.\n\n\
Examples:\n  \
source <(vswitchctl completion bash)\n  \
vswitchctl completion bash > /etc/bash_completion.d/vswitchctl\n  \
vswitchctl completion zsh > /usr/local/share/zsh/site-functions/_vswitchctl\n  \
vswitchctl completion fish > ~/.config/fish/completions/vswitchctl.fish"
    )]
    Completion {
        /// Shell to generate the script for
        #[arg(value_enum)]
        shell: Shell,
    },
    /// Show the versions of vswitchctl and vswitchd
    Version(VersionArgs),
    /// Print the completions for a partial command line (used by the completion scripts)
    #[command(name = "__complete", hide = true)]
    Complete {
        /// The words between the program name and the cursor
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        words: Vec<OsString>,
    },
    /// Generate the man pages
    #[command(hide = true)]
    Man {
        /// Directory to write the pages to; it must already exist
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
    },
}

/// Parses a command line using Docker's flag conventions. The first word is the program name. Help, man pages and completions use
/// [`Cli::command`] instead, a simpler definition without these conventions.
pub fn parse_from<I>(words: I) -> Result<Cli, clap::Error>
where
    I: IntoIterator<Item: Into<OsString> + Clone>,
{
    let mut command = command();
    let matches = command.try_get_matches_from_mut(words)?;
    Cli::from_arg_matches(&matches).map_err(|error| error.format(&mut command))
}

/// Returns the fully built clap definition, with Docker's flag conventions and clap's generated flags and subcommands.
pub fn definition() -> clap::Command {
    let mut command = command();
    command.build();
    command
}

fn command() -> clap::Command {
    refused::add(pflag::adapt(Cli::command()))
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum Shell {
    Bash,
    Zsh,
    Fish,
}

#[cfg(test)]
mod tests;
