//! Definition of the command line, with docker's verbs and flags.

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
mod ports;
mod refused;
mod settings;
mod switch;
mod trace;
mod volumes;

pub use capture::*;
pub use cluster::*;
pub use container::*;
pub use diagnosis::*;
pub use drops::*;
pub use flow::*;
pub use forward::*;
pub use graph::*;
pub use impair::{ImpairCommand, LinkCommand, parts as link_parts};
pub use lab::*;
pub use management::*;
pub use network::*;
pub use parse::{Ip, Socket, Subnet, socket_at};
pub use pflag::flatten;
pub use ports::{Exposed, Published, check_port_count, container_port};
pub use switch::*;
pub use trace::*;

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand, ValueEnum};

/// Manage the containers and networks of vswitchd. Commands and flags are those of docker.
#[derive(Debug, Parser)]
#[command(
    name = "vswitchctl",
    version,
    propagate_version = false,
    after_help = "Networks and containers are identified by name, id or a unique prefix of the id.\n\n\
Exit codes: 0 success, 1 error, 2 usage, 3 not found, 4 conflict, 5 no quorum, 6 daemon unreachable. \
run, exec and attach exit with the exit code of the process.\n\n\
Examples:\n  \
vswitchctl network create web\n  \
vswitchctl run -itd --name c1 --network web sh\n  \
vswitchctl run --rm --network web -- ping -c 3 c1"
)]
pub struct Cli {
    /// Socket of the daemon [default: that of your own daemon if it runs, or unix:///run/vswitch/vswitchd.sock]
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
    /// Show details of containers or networks
    Inspect(InspectArgs),
    /// Manage the cluster
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Manage the nodes of the cluster
    #[command(subcommand)]
    Node(NodeCommand),
    /// Show the published ports of a container, or the ports of the switch
    Port(PortArgs),
    /// Forward ports of this machine to a container, for as long as the command runs
    Forward(ForwardArgs),
    /// Manage the forwarding table
    #[command(subcommand)]
    Fdb(FdbCommand),
    /// Show connections of containers beyond their networks
    #[command(subcommand)]
    Flow(FlowCommand),
    /// Impair what containers send: delay, loss, corruption and rate
    #[command(subcommand)]
    Impair(ImpairCommand),
    /// Have links between containers and their networks fail
    #[command(subcommand)]
    Link(LinkCommand),
    /// Start and remove labs: nodes with links, from a topology file
    #[command(subcommand)]
    Lab(LabCommand),
    /// Tell the way of a packet from a container, without sending it
    Trace(TraceArgs),
    /// Capture the frames of a container or network, for wireshark and tcpdump
    Capture(CaptureArgs),
    /// Show the latest dropped frames, why they were dropped, and what helps
    Drops(DropsArgs),
    /// Draw the hosts, networks and containers
    Graph(GraphArgs),
    /// Compare what all nodes have with what is configured
    #[command(
        after_help = "The states of the nodes are compared with each other, and with the interfaces, addresses, routes and names \
in running containers, the tables of the workers, and those of the fast path. Nothing is changed. The exit code is 1 if something \
differs or could not be checked.\n\n\
Fields of templates: {{.nodes}} {{range .findings}}{{.node}} {{.severity}} {{.message}}{{end}} {{.unseen}}\n\n\
Example: vswitchctl verify --format json"
    )]
    Verify(DiagnosisArgs),
    /// Find what keeps containers from reaching each other, and what helps
    #[command(
        after_help = "All nodes send datagrams of several lengths to each other as they do for containers, look at themselves, and tell \
frames that were dropped in the last minute. Nothing is changed. It takes a few seconds. The exit code is 1 if something does not work \
or could not be checked, and 0 for warnings.\n\n\
Fields of templates: {{.nodes}} {{range .findings}}{{.node}} {{.severity}} {{.message}}{{end}} {{.unseen}}\n\n\
Example: vswitchctl doctor"
    )]
    Doctor(DiagnosisArgs),
    /// Show traffic counters and dropped frames
    Stats(StatsArgs),
    /// Show changes of networks and containers as they happen
    Events(EventsArgs),
    /// Show information about the daemon and its host
    Info(InfoArgs),
    /// Manage the daemon
    #[command(subcommand)]
    System(SystemCommand),
    /// Generate a completion script for a shell
    #[command(
        after_help = "The script completes commands, flags, and the names of containers, networks and nodes.\n\n\
Examples:\n  \
source <(vswitchctl completion bash)\n  \
vswitchctl completion bash > /etc/bash_completion.d/vswitchctl\n  \
vswitchctl completion zsh > /usr/local/share/zsh/site-functions/_vswitchctl\n  \
vswitchctl completion fish > ~/.config/fish/completions/vswitchctl.fish"
    )]
    Completion {
        /// Shell
        #[arg(value_enum)]
        shell: Shell,
    },
    /// Show the versions of vswitchctl and vswitchd
    Version(VersionArgs),
    /// Print what may follow on a command line, for the scripts of 'completion'
    #[command(name = "__complete", hide = true)]
    Complete {
        /// Words after the name of the program, up to the cursor
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        words: Vec<OsString>,
    },
    /// Write the man pages
    #[command(hide = true)]
    Man {
        /// Existing directory
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
    },
}

/// Parses a command line, which starts with the name of the program, with docker's conventions for flags. Help, man pages
/// and completions use the simpler definition without these conventions, [`Cli::command`].
pub fn parse_from<I>(words: I) -> Result<Cli, clap::Error>
where
    I: IntoIterator<Item: Into<OsString> + Clone>,
{
    let mut command = command();
    let matches = command.try_get_matches_from_mut(words)?;
    Cli::from_arg_matches(&matches).map_err(|error| error.format(&mut command))
}

/// Definition with docker's conventions and everything that clap adds.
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
