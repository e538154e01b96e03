//! Arguments of `vswitchctl flow`.
#![allow(rustdoc::broken_intra_doc_links, reason = "brackets in help texts are not links")]

use clap::Subcommand;
use clap::builder::NonEmptyStringValueParser;

use crate::listing::ListFormat;

#[derive(Debug, Subcommand)]
pub enum FlowCommand {
    /// List connections between containers and hosts outside their networks
    #[command(
        visible_alias = "list",
        after_help = "ADDRESS is the container's address. HOST is the address and port on the host, which the remote end sees. \
SENT and RECEIVED count bytes from the container's point of view. REMOTE is * for a port that sends to any address. PATH is \
'kernel' if the connection is offloaded to the kernel. It is 'socket', followed by the reason, if vswitchd proxies the \
connection through a host socket.\n\n\
Template fields: {{.protocol}} {{.container}} {{.container_id}} {{.network}} {{.network_id}} {{.port}} {{.address}} {{.remote}} \
{{.host}} {{.state}} {{.path}} {{.reason}} {{.sent_bytes}} {{.received_bytes}} {{.age_s}} {{.idle_s}}"
    )]
    Ls {
        /// Only show the flows of this container
        #[arg(short, long, value_name = "CONTAINER", value_parser = NonEmptyStringValueParser::new())]
        container: Option<String>,
        /// Only display the HOST column
        #[arg(short, long)]
        quiet: bool,
        /// Output format: table, 'table TEMPLATE', json or a Go template
        #[arg(long, value_name = "FORMAT", default_value = "table", hide_default_value = true)]
        format: ListFormat,
    },
}
