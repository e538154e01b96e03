//! Arguments of `vswitchctl capture`.
#![allow(rustdoc::broken_intra_doc_links, reason = "brackets in help texts are not links")]

use std::path::PathBuf;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;

#[derive(Debug, Args)]
#[command(
    after_help = "The output is a pcapng file with one capture interface per container interface. When you capture a network, a \
frame between two of its containers appears twice: once as sent and once as received. A wire is captured at one end. Only containers on this host are \
captured. Use mergecap to combine captures from several hosts.\n\n\
Examples:\n  \
vswitchctl capture web | wireshark -k -i -\n  \
vswitchctl capture r1:eth2 | tcpdump -r - port 80\n  \
vswitchctl capture bridge --duration 10 -w bridge.pcapng\n  \
vswitchctl capture --drops -w drops.pcapng"
)]
pub struct CaptureArgs {
    /// Name or ID of a container, CONTAINER:INTERFACE for one interface, or a network to capture all of its containers
    #[arg(value_name = "CONTAINER|NETWORK", required_unless_present = "drops", value_parser = NonEmptyStringValueParser::new())]
    pub of: Option<String>,
    /// Capture the first bytes of frames that the switch drops, with the drop reason as a packet comment
    #[arg(long, conflicts_with = "of")]
    pub drops: bool,
    /// Write the capture to a file [default: standard output]
    #[arg(short, long, value_name = "FILE")]
    pub write: Option<PathBuf>,
    /// Stop after this many seconds
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..))]
    pub duration: Option<u64>,
    /// Stop after this many frames
    #[arg(short, long, value_name = "NUMBER", value_parser = clap::value_parser!(u64).range(1..))]
    pub count: Option<u64>,
    /// Capture at most this many bytes of each frame
    #[arg(short, long, value_name = "BYTES", value_parser = clap::value_parser!(u32).range(1..=262_144))]
    pub snaplen: Option<u32>,
}
