//! Arguments of `vswitchctl lab ...`.
#![allow(rustdoc::broken_intra_doc_links, reason = "brackets in help texts are not links")]

use std::path::PathBuf;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, Subcommand};
use vswitch_deploy::Runtime;
use vswitch_proto::id::Name;

use super::{GraphFormat, parse};
use crate::listing::ListFormat;

#[derive(Debug, Subcommand)]
pub enum LabCommand {
    /// Create a lab from a topology file, or update or repair it
    #[command(
        visible_alias = "deploy",
        after_help = "The topology file uses containerlab's format. Nodes with an image run in Docker or Podman. Nodes without \
an image use the programs installed on the host.\n\n\
Run the command again after you edit the file or a node exits. It adds and removes links while the nodes keep running, \
and recreates only the nodes whose other settings differ from the file.\n\n\
A node with a 'host' key is created on that host, through 'ssh HOST vswitchctl lab part -'. Set VSWITCH_SSH to use a different \
ssh command or to add flags.\n\n\
The template fields are the same as for 'lab inspect'.\n\n\
Examples:\n  \
vswitchctl lab up\n  \
vswitchctl lab up frr01.clab.yml"
    )]
    Up(LabUpArgs),
    /// Check topology files without starting anything
    #[command(
        after_help = "This command does not need vswitchd. It prints the warnings and errors that 'lab up' would print \
about each file and the paths in it, and lists the files that are accepted.\n\n\
Example: vswitchctl lab check --strict */*.clab.yml"
    )]
    Check(LabCheckArgs),
    /// Remove a lab, and delete the disks of its virtual machines
    #[command(visible_alias = "destroy")]
    Down {
        #[command(flatten)]
        lab: LabArgs,
        /// Skip unreachable hosts and stop tracking them; their part of the lab is not removed
        #[arg(short, long)]
        force: bool,
        /// Also remove the directory clab-LAB beside the topology file and the files that nodes wrote on other hosts, and succeed if the lab does not exist
        #[arg(short, long)]
        cleanup: bool,
    },
    /// List labs
    #[command(
        visible_alias = "list",
        after_help = "Template fields: {{.name}} {{.nodes}} {{.running}} {{.file}}"
    )]
    Ls {
        /// Only display lab names
        #[arg(short, long)]
        quiet: bool,
        /// Output format: table, 'table TEMPLATE', json or a Go template
        #[arg(long, value_name = "FORMAT", default_value = "table", hide_default_value = true)]
        format: ListFormat,
    },
    /// List the nodes of a lab
    #[command(after_help = FIELDS)]
    Inspect {
        #[command(flatten)]
        lab: LabArgs,
        /// Output format: table, 'table TEMPLATE', json or a Go template
        #[arg(short, long, value_name = "FORMAT", default_value = "table", hide_default_value = true)]
        format: ListFormat,
    },
    /// Draw a diagram of a topology file
    #[command(after_help = "The lab does not need to be running. Bridges are drawn as networks.\n\n\
Examples:\n  \
vswitchctl lab graph -o lab.svg\n  \
vswitchctl lab graph --format mermaid frr01.clab.yml")]
    Graph(LabGraphArgs),
    /// Run a command in a lab node
    #[command(
        after_help = "If you run this in a terminal, the command gets a pseudo-TTY. To use your own directory, \
environment and display instead of the node's, see 'lab run'.\n\n\
Examples:\n  \
vswitchctl lab exec r1 vtysh\n  \
vswitchctl lab exec --name frr01 r1 ip route"
    )]
    Exec(LabExecArgs),
    /// Run one of your own programs in the network of a lab node
    #[command(
        after_help = "The program keeps your working directory, environment, files, terminal and display, and has the node's \
interfaces and routes. It receives signals and returns its exit status as if you had started it directly. The node must be on this \
host. If vswitchd runs as root, so must this command.\n\n\
Examples:\n  \
vswitchctl lab run h1 ./server.py\n  \
vswitchctl lab run r1 wireshark -k -i eth1"
    )]
    Run(NodeCommandArgs),
    /// Run this host's part of a multi-host lab (used internally by lab up)
    #[command(
        after_help = "You do not need to run this command yourself. 'lab up' runs it over ssh on each host that the topology \
file names, and communicates with it over standard input and output. It stops when the connection closes."
    )]
    Part {
        /// Read requests from standard input
        #[arg(value_name = "-", value_parser = ["-"])]
        input: String,
    },
    /// Restore the nodes of a lab when they restart (used internally by lab up)
    #[command(
        after_help = "You do not need to run this command yourself. 'lab up' starts it in the background on each host of \
the lab. It stops when the lab is removed."
    )]
    Watch {
        /// Name of the lab, whose definition is read from standard input
        #[arg(value_name = "LAB")]
        lab: Name,
    },
}

const FIELDS: &str = "Template fields: {{.lab_name}} {{.node}} {{.name}} {{.container_id}} {{.kind}} {{.image}} {{.state}} \
{{.ipv4_address}} {{.ipv6_address}} {{.link_addresses}} {{.file}} {{.host}}";

#[derive(Debug, Args)]
pub struct LabUpArgs {
    #[command(flatten)]
    pub source: TopologyArgs,
    /// Name of the lab, instead of the name in the file; this lets one file run several times at once
    #[arg(long, value_name = "LAB")]
    pub name: Option<Name>,
    /// Reject a topology file that has unknown or ignored keys, and fail if an exec command fails in any kind of node
    #[arg(long)]
    pub strict: bool,
    /// Remove the lab first if it exists, so that every node is recreated. This deletes the disks of its virtual machines
    #[arg(short = 'c', long)]
    pub reconfigure: bool,
    /// Container engine for nodes with an image [default: Docker if it is installed, otherwise Podman]
    #[arg(long, value_name = "PROGRAM", env = "CLAB_RUNTIME", value_parser = runtime())]
    pub runtime: Option<Runtime>,
    /// Output format: table, 'table TEMPLATE', json or a Go template
    #[arg(short, long, value_name = "FORMAT", default_value = "table", hide_default_value = true)]
    pub format: ListFormat,
}

#[derive(Debug, Args)]
pub struct LabCheckArgs {
    /// Topology files, or the directories that contain them [default: the only *.clab.yml in the current directory]
    #[arg(value_name = "FILE", value_parser = parse::path())]
    pub files: Vec<PathBuf>,
    /// Topology file; an alternative to the FILE argument
    #[arg(short = 't', long = "topo", value_name = "FILE", value_parser = parse::path())]
    pub topology: Option<PathBuf>,
    /// Reject a topology file that has unknown or ignored keys
    #[arg(long)]
    pub strict: bool,
    /// YAML or JSON file with the variables of a Go template [default: NAME_vars.* beside NAME.EXTENSION]
    #[arg(long, value_name = "FILE", value_parser = parse::path())]
    pub vars: Vec<PathBuf>,
}

/// Topology file of a lab.
#[derive(Debug, Args)]
pub struct TopologyArgs {
    /// Topology file, or the directory that contains it [default: the only *.clab.yml in the current directory]
    #[arg(value_name = "FILE", value_parser = parse::path())]
    file: Option<PathBuf>,
    /// Topology file; an alternative to the FILE argument
    #[arg(short = 't', long = "topo", value_name = "FILE", value_parser = parse::path(), conflicts_with = "file")]
    topology: Option<PathBuf>,
    /// YAML or JSON file with the variables of a Go template [default: NAME_vars.* beside NAME.EXTENSION]
    #[arg(long, value_name = "FILE", value_parser = parse::path())]
    pub vars: Vec<PathBuf>,
}

impl TopologyArgs {
    pub fn path(&self) -> Option<&PathBuf> {
        self.file.as_ref().or(self.topology.as_ref())
    }
}

/// Selects a lab by its topology file or its name.
#[derive(Debug, Args)]
pub struct LabArgs {
    #[command(flatten)]
    pub source: TopologyArgs,
    /// Select the lab by name instead of by topology file
    #[arg(long, value_name = "LAB")]
    pub name: Option<Name>,
}

#[derive(Debug, Args)]
pub struct LabGraphArgs {
    #[command(flatten)]
    pub source: TopologyArgs,
    /// Output format: svg, dot (Graphviz) or mermaid [default: from the output file's extension, otherwise svg]
    #[arg(long, value_name = "FORMAT", hide_possible_values = true)]
    pub format: Option<GraphFormat>,
    /// Write the diagram to a file [default: standard output]
    #[arg(short, long, value_name = "FILE")]
    pub output: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub struct LabExecArgs {
    #[command(flatten)]
    pub target: NodeCommandArgs,
    /// Treat NODE and COMMAND as percent-encoded (used by lab exec to reach a node on another host)
    #[arg(long, hide = true)]
    pub encoded: bool,
}

/// A lab node, and a command for it.
#[derive(Debug, Args)]
pub struct NodeCommandArgs {
    /// Topology file, or the directory that contains it [default: the only *.clab.yml in the current directory]
    #[arg(short = 't', long = "topo", value_name = "FILE", value_parser = parse::path())]
    pub topology: Option<PathBuf>,
    /// Select the lab by name instead of by topology file
    #[arg(long, value_name = "LAB")]
    pub name: Option<Name>,
    /// Name of the node in the topology file
    #[arg(id = "lab_node", value_name = "NODE")]
    pub node: String,
    /// Command to run, and its arguments
    #[arg(required = true, trailing_var_arg = true, value_name = "COMMAND", value_parser = parse::any_bytes())]
    pub command: Vec<String>,
}

fn runtime() -> impl TypedValueParser<Value = Runtime> {
    let names = PossibleValuesParser::new(Runtime::ALL.map(Runtime::program));
    names.map(|name| Runtime::named(&name).expect("clap has checked the name"))
}
