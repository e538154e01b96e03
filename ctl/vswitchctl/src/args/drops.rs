//! Arguments of `vswitchctl drops`.
#![allow(rustdoc::broken_intra_doc_links, reason = "brackets in help texts are not links")]

use clap::Args;

use crate::listing::ListFormat;

#[derive(Debug, Args)]
#[command(
    after_help = "The list is a sample: it shows only some of the dropped frames for each reason. Run 'vswitchctl stats' for \
the totals. Only a frame's addresses and protocol are shown, never its payload.\n\n\
Template fields: {{.number}} {{.at_ms}} {{.reason}} {{.place}} {{.frame}}\n\n\
Example: vswitchctl drops -f"
)]
pub struct DropsArgs {
    /// Keep showing frames as they are dropped, until you press ctrl-c
    #[arg(short, long)]
    pub follow: bool,
    /// Output format: table, 'table TEMPLATE', json or a Go template
    #[arg(long, value_name = "FORMAT", default_value = "table", hide_default_value = true)]
    pub format: ListFormat,
}
