//! Arguments of `vswitchctl trace`.
#![allow(rustdoc::broken_intra_doc_links, reason = "brackets in help texts are not links")]

use clap::Args;
use clap::builder::NonEmptyStringValueParser;

use crate::listing::ItemFormat;

/// Maximum number of hex digits in `--frame`. The frame is sent in the request URL, whose length is limited.
const DIGITS_MAX: usize = 60_000;

#[derive(Debug, Args)]
#[command(
    after_help = "Shows each decision that the switch would make if the container sent the packet, and why. No packet is sent. \
The exit code is 1 if the packet would not be delivered.\n\n\
Template fields: {{range .steps}}{{.node}} {{.step}} {{.result}}{{end}} {{with .drop}}{{.reason}} {{.cause}} {{.remedy}}{{end}} \
{{.may_drop}}\n\n\
Examples:\n  \
vswitchctl trace web db --tcp 5432\n  \
vswitchctl trace web 192.0.2.7 --udp 53\n  \
vswitchctl trace web --frame ffffffffffff0242ac11000288b50000"
)]
pub struct TraceArgs {
    /// Name or ID of the sending container
    #[arg(value_name = "SOURCE", value_parser = NonEmptyStringValueParser::new())]
    pub from: String,
    /// Destination container, DNS name or IP address
    #[arg(value_name = "DESTINATION", required_unless_present = "frame", value_parser = NonEmptyStringValueParser::new())]
    pub to: Option<String>,
    /// Trace a TCP connection to this port
    #[arg(long, value_name = "PORT", conflicts_with_all = ["udp", "icmp", "frame"], value_parser = clap::value_parser!(u16).range(1..))]
    pub tcp: Option<u16>,
    /// Trace a UDP packet to this port
    #[arg(long, value_name = "PORT", conflicts_with_all = ["icmp", "frame"], value_parser = clap::value_parser!(u16).range(1..))]
    pub udp: Option<u16>,
    /// Trace a ping (the default)
    #[arg(long, conflicts_with = "frame")]
    pub icmp: bool,
    /// Trace a complete Ethernet frame, given in hexadecimal
    #[arg(long, value_name = "HEX", conflicts_with = "to", value_parser = digits)]
    pub frame: Option<String>,
    /// Output format: json or a Go template [default: a table]
    #[arg(long, value_name = "FORMAT")]
    pub format: Option<ItemFormat>,
}

/// Parses a frame in hexadecimal, removing the spaces, colons and newlines that other tools print between the digits.
fn digits(text: &str) -> Result<String, String> {
    let digits: String = text.chars().filter(|c| !matches!(c, ' ' | ':' | '\n')).collect();
    if digits.len() > DIGITS_MAX {
        return Err(format!("the frame is too long; the limit is {} bytes", DIGITS_MAX / 2));
    }
    let is_hex = digits.len().is_multiple_of(2) && digits.chars().all(|c| c.is_ascii_hexdigit());
    if is_hex && !digits.is_empty() { Ok(digits) } else { Err("expected pairs of hexadecimal digits".into()) }
}
