//! Arguments of `vswitchctl graph`.
#![allow(rustdoc::broken_intra_doc_links, reason = "brackets in help texts are not links")]

use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};

#[derive(Debug, Args)]
#[command(
    after_help = "Each host is drawn as a box that contains its running containers. Networks are lines that connect containers, \
and lines between hosts are tunnels. Encrypted networks are labeled as such. Published ports are shown next to their container.\n\n\
Examples:\n  \
vswitchctl graph -o network.svg\n  \
vswitchctl graph --format mermaid\n  \
vswitchctl graph --format dot | dot -Tpdf -o network.pdf\n  \
vswitchctl graph --watch -o network.svg"
)]
pub struct GraphArgs {
    /// Output format: svg, dot (Graphviz) or mermaid [default: from the output file's extension, otherwise svg]
    #[arg(long, value_name = "FORMAT", hide_possible_values = true)]
    pub format: Option<GraphFormat>,
    /// Write the diagram to a file [default: standard output]
    #[arg(short, long, value_name = "FILE")]
    pub output: Option<PathBuf>,
    /// Draw only this host instead of the whole cluster
    #[arg(long)]
    pub local: bool,
    /// Rewrite the file whenever something changes, until you press ctrl-c
    #[arg(long, requires = "output")]
    pub watch: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum GraphFormat {
    Svg,
    Dot,
    Mermaid,
}

impl GraphArgs {
    /// Returns the format given with `--format`, or else the format that matches the output file's extension.
    pub fn format(&self) -> GraphFormat {
        let extension = self.output.as_deref().and_then(Path::extension).and_then(|end| end.to_str());
        self.format.unwrap_or(match extension {
            Some("dot" | "gv") => GraphFormat::Dot,
            Some("mmd" | "mermaid") => GraphFormat::Mermaid,
            _ => GraphFormat::Svg,
        })
    }
}
