//! Arguments of `vswitchctl impair` and `vswitchctl link`.
#![allow(rustdoc::broken_intra_doc_links, reason = "brackets in help texts are not links")]

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use vswitch_proto::command::{
    Destination, Impairment, ImpairmentError, QueueSize, Rate, milliframes, share_ppm, time_us,
};

use super::parse;
use crate::listing::ListFormat;

#[derive(Debug, Subcommand)]
pub enum ImpairCommand {
    /// Add delay, loss, corruption or a rate limit to the traffic that interfaces send
    #[command(
        after_help = "The new settings replace any previous impairment of the interface. They persist across restarts until you \
run 'vswitchctl impair rm' or set them all to zero. By default, only outgoing traffic is impaired. To impair both directions, also name the \
interface at the other end, or append /in to the interface for its incoming traffic.\n\n\
With --to, the settings become a rule for those destinations, beside the interface's other rules. A packet follows the most specific \
rule, or the newest among equally specific ones. With --both-ways, each pair of a container and a destination gets one rule for each \
direction, so a delay counts twice in a round trip. If the command fails for one interface, it changes none.\n\n\
Examples:\n  \
vswitchctl impair set r1:eth0 --delay 50ms --jitter 5ms\n  \
vswitchctl impair set r1:eth0 r2:eth0 --loss 0.5% --rate 10mbit --seed 42\n  \
vswitchctl impair set r1:eth0 --trace lte.down --codel\n  \
vswitchctl impair set us1 --to eu1,eu2 --both-ways --loss 100%"
    )]
    Set(Box<ImpairArgs>),
    /// Run one of your own programs behind an impaired link; needs neither root nor a running vswitchd
    #[command(
        after_help = "The flags apply to each direction, so a delay counts twice in a round trip. The program keeps your user ID, files, \
environment and terminal. It has its own localhost, and reaches this host's at host.vswitch.internal. The exit code is the program's, or \
125 if the link fails.\n\n\
Examples:\n  \
vswitchctl impair run --delay 50ms --loss 1% -- curl https://example.org/\n  \
vswitchctl impair run --delay 20ms --uplink rate=1mbit --downlink trace=lte.down,queue=200 -- bash"
    )]
    Run(Box<ImpairRunArgs>),
    /// List impaired interfaces with their configured and measured values
    #[command(
        visible_alias = "list",
        after_help = "Template fields: {{.container}} {{.container_id}} {{.interface}} {{.inbound}} {{.to}} {{.network}} {{.network_id}} {{.mtu}} {{.time_ms}} {{.up}} \
{{.asked}} {{.achieved}} {{.warning}} {{.file_lost}} {{.source}} {{.overridden}} \
{{.delay_us}} {{.jitter_us}} {{.loss_ppm}} {{.corruption_ppm}} {{.bits_per_s}} {{.seed}} {{.set_at_ms}} \
{{.frames}} {{.lost}} {{.corrupted}} {{.overflowed}} {{.released}} {{.delay_ns}} {{.queued_bits}} {{.queued_ns}} \
{{.duplicated}} {{.codel_dropped}} {{.codel_marked}} {{.missed}} {{.late}} {{.late_ns}} {{.late_max_ns}} \
{{.backlog_frames}} {{.backlog_bytes}} {{.queuing_ns}} \
{{.active_bits}} {{.active_ns}}"
    )]
    Ls {
        /// Only display the names of the interfaces that 'impair rm' accepts
        #[arg(short, long)]
        quiet: bool,
        /// Output format: table, 'table TEMPLATE', json or a Go template
        #[arg(long, value_name = "FORMAT", default_value = "table", hide_default_value = true)]
        format: ListFormat,
        /// Repeat at this interval until interrupted, such as 100ms; the default format is then json
        #[arg(long, value_name = "TIME", value_parser = interval, conflicts_with = "quiet")]
        interval: Option<Duration>,
    },
    /// Remove your impairment and rules from interfaces; a lab's links return to their topology file's settings
    #[command(visible_alias = "remove")]
    Rm {
        /// Container interfaces, such as r1:eth0, or whatever 'vswitchctl impair ls -q' prints. With --to, a container alone
        /// stands for all of its interfaces that have the rule. Without --to, a lab node that failed to start stands for all of its
        /// interfaces
        #[arg(value_name = "CONTAINER[:INTERFACE]", value_parser = container_or_link)]
        links: Vec<String>,
        /// Remove only the newest rule with these destinations
        #[arg(long, value_name = "DESTINATION", value_delimiter = ',')]
        to: Vec<Destination>,
        /// Remove the rules of both directions between each container and each destination
        #[arg(long, requires = "to")]
        both_ways: bool,
    },
}

#[derive(Debug, Subcommand)]
pub enum LinkCommand {
    /// Take links down: the interfaces lose their carrier, and no frames pass in either direction
    #[command(
        after_help = "The link stays down, even across restarts, until you run 'vswitchctl link up'. 'vswitchctl impair ls' \
lists the links that are down.\n\n\
Example: vswitchctl link down r1:eth0"
    )]
    Down(Links),
    /// Bring links back up
    Up(Links),
}

#[derive(Debug, Args)]
pub struct Links {
    /// Container interfaces, such as r1:eth0. You can give the network's name instead of the interface name, and the
    /// name of a lab node instead of the container name
    #[arg(required = true, value_name = "CONTAINER:INTERFACE", value_parser = link)]
    pub links: Vec<String>,
}

#[derive(Debug, Args)]
pub struct ImpairArgs {
    /// Container interfaces, such as r1:eth0. You can give the network's name instead of the interface name, and the
    /// name of a lab node instead of the container name. With --to, a container alone stands for every network that it
    /// shares with the destinations
    #[arg(required = true, value_name = "CONTAINER[:INTERFACE]", value_parser = container_or_link)]
    pub links: Vec<String>,
    /// Impair only the packets to these containers, IP addresses or prefixes, separated by commas
    #[arg(long, value_name = "DESTINATION", value_delimiter = ',')]
    pub to: Vec<Destination>,
    /// Also impair the packets from each destination back; all must be containers on this host
    #[arg(long, requires = "to")]
    pub both_ways: bool,
    #[command(flatten)]
    pub settings: ImpairmentArgs,
}

#[derive(Debug, Args)]
pub struct ImpairRunArgs {
    #[command(flatten)]
    pub settings: ImpairmentArgs,
    /// Override the flags for what the program sends, with the keys of a topology file's netem, such as rate=1mbit,loss=2%
    #[arg(long, value_name = "KEY=VALUE", value_delimiter = ',', value_parser = parse::setting)]
    pub uplink: Vec<(String, String)>,
    /// Override the flags for what the program receives, such as trace=lte.down
    #[arg(long, value_name = "KEY=VALUE", value_delimiter = ',', value_parser = parse::setting)]
    pub downlink: Vec<(String, String)>,
    /// Command to run, and its arguments
    #[arg(required = true, trailing_var_arg = true, value_name = "COMMAND", value_parser = parse::any_bytes())]
    pub command: Vec<String>,
}

// The flags that describe an impairment.
#[derive(Debug, Args)]
pub struct ImpairmentArgs {
    /// Delay added to each frame, such as 50ms; at most 60s
    #[arg(long, value_name = "TIME", value_parser = time_us)]
    pub delay: Option<u64>,
    /// Maximum random variation above and below the delay; must not exceed --delay
    #[arg(long, value_name = "TIME", value_parser = time_us)]
    pub jitter: Option<u64>,
    /// Let frames with less jitter overtake others, as in netem; keeping their order raises the mean delay
    #[arg(long)]
    pub jitter_reorders: bool,
    /// Percentage of frames to drop, such as 0.5%
    #[arg(long, value_name = "PERCENT", value_parser = share_ppm)]
    pub loss: Option<u32>,
    /// Lose frames in bursts of this mean length (the Gilbert model)
    #[arg(long, value_name = "FRAMES", value_parser = milliframes)]
    pub loss_burst: Option<u32>,
    /// Percentage of frames in which one bit is flipped, such as 0.1%
    #[arg(long, value_name = "PERCENT", value_parser = share_ppm)]
    pub corruption: Option<u32>,
    /// Percentage of frames to send twice
    #[arg(long, value_name = "PERCENT", value_parser = share_ppm)]
    pub duplicate: Option<u32>,
    /// Percentage of frames that skip the delay, and so overtake others
    #[arg(long, value_name = "PERCENT", value_parser = share_ppm)]
    pub reorder: Option<u32>,
    /// Bandwidth limit, from 1kbit to 1tbit
    #[arg(long, value_name = "RATE")]
    pub rate: Option<Rate>,
    /// Mahimahi trace file that says when packets may leave, instead of --rate
    #[arg(long, value_name = "FILE")]
    pub trace: Option<PathBuf>,
    /// Size of the bottleneck's queue, in packets (100) or bytes (64kb)
    #[arg(long, value_name = "SIZE")]
    pub queue: Option<QueueSize>,
    /// Maximum number of frames that wait for the rate limit or the delay, as in netem
    #[arg(long, value_name = "FRAMES")]
    pub limit: Option<u32>,
    /// Manage the queue with CoDel, which marks packets that support ECN and drops the others
    #[arg(long)]
    pub codel: bool,
    /// Queuing delay that CoDel tolerates; implies --codel [default: 5ms]
    #[arg(long, value_name = "TIME", value_parser = time_us)]
    pub codel_target: Option<u64>,
    /// Time after which CoDel reacts to a longer delay; implies --codel [default: 100ms]
    #[arg(long, value_name = "TIME", value_parser = time_us)]
    pub codel_interval: Option<u64>,
    /// File that changes the settings over time, with lines such as '5s rate 1mbit'
    #[arg(long, value_name = "FILE")]
    pub schedule: Option<PathBuf>,
    /// Random seed, 1 or greater; the same seed affects the same frames [default: random]
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u64).range(1..))]
    pub seed: Option<u64>,
}

impl ImpairmentArgs {
    /// Returns the settings without their files. Fails if no flag names an impairment.
    pub fn impairment(&self) -> Result<Impairment, ImpairmentError> {
        let is_given = self.delay.or(self.jitter).is_some()
            || self.loss.or(self.corruption).or(self.duplicate).or(self.reorder).is_some()
            || self.rate.is_some()
            || self.schedule.as_ref().or(self.trace.as_ref()).is_some();

        let impairment = self.unchecked();
        if is_given {
            Ok(impairment)
        } else if self.queue.is_some() {
            Err(ImpairmentError::QueueWithoutRate)
        } else if impairment.codel_target_us > 0 {
            Err(ImpairmentError::CodelWithoutRate)
        } else {
            Err(ImpairmentError::Nothing)
        }
    }

    /// Returns the settings without their files, even if they impair nothing.
    pub fn unchecked(&self) -> Impairment {
        let mut impairment = Impairment {
            delay_us: self.delay.unwrap_or_default(),
            jitter_us: self.jitter.unwrap_or_default(),
            jitter_reorders: self.jitter_reorders,
            loss_ppm: self.loss.unwrap_or_default(),
            loss_burst_milliframes: self.loss_burst.unwrap_or_default(),
            corruption_ppm: self.corruption.unwrap_or_default(),
            duplicate_ppm: self.duplicate.unwrap_or_default(),
            reorder_ppm: self.reorder.unwrap_or_default(),
            bits_per_s: self.rate.map_or(0, |rate| rate.bits_per_s),
            seed: self.seed.unwrap_or_default(),
            limit_frames: self.limit.unwrap_or_default(),
            ..Impairment::default()
        };

        if let Some(size) = self.queue {
            impairment.set_queue(size);
        }
        if self.codel || self.codel_target.or(self.codel_interval).is_some() {
            impairment.use_codel(self.codel_target, self.codel_interval);
        }
        impairment
    }
}

fn interval(text: &str) -> Result<Duration, &'static str> {
    match time_us(text)? {
        ..1_000 => Err("the minimum is 1ms"),
        us => Ok(Duration::from_micros(us)),
    }
}

/// Checks that a link is written as `CONTAINER:INTERFACE`, the form that [`parts`] splits.
fn link(text: &str) -> Result<String, &'static str> {
    match parts(text) {
        ("", _) | (_, "") => Err("expected a container and its interface, such as c1:eth0"),
        _ => Ok(text.into()),
    }
}

fn container_or_link(text: &str) -> Result<String, &'static str> {
    if !text.is_empty() && !text.contains(':') {
        return Ok(text.into());
    }
    link(text)
}

/// Splits a link into the container name and the interface or network name.
pub fn parts(link: &str) -> (&str, &str) {
    link.rsplit_once(':').unwrap_or((link, ""))
}
