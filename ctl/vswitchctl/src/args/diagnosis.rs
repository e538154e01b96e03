//! Arguments of `vswitchctl verify`, `doctor` and `cluster health`.

use clap::Args;

use crate::listing::ItemFormat;

#[derive(Debug, Args)]
pub struct DiagnosisArgs {
    /// Output format: json or a Go template [default: text]
    #[arg(long, value_name = "FORMAT")]
    pub format: Option<ItemFormat>,
}

#[derive(Debug, Args)]
pub struct ProbeArgs {
    /// Probe the paths between all nodes, even if there are more than eight nodes
    #[arg(long)]
    pub all_paths: bool,
    #[command(flatten)]
    pub output: DiagnosisArgs,
}
