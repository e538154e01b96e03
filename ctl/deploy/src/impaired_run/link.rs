//! The program's link: its interface in the private vswitchd, and the impairments of both directions.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use vswitch_cli::client::{Call, Client};
use vswitch_cli::failure::{Failure, complain, warn};
use vswitch_proto::api::{Adopt, FlowList, Impaired, ImpairmentStats, Network, NetworkCreate, RunNetwork};
use vswitch_proto::command::options::EGRESS_LOOPBACK_OPTION;
use vswitch_proto::command::{Direction, Impairment};
use vswitch_proto::id::Name;
use vswitch_runtime::PrivateNetwork;

use super::failed;
use crate::{ImpairmentFiles, impairments, upload_impairment_file};

/// The name of the network and of the container.
const NAME: &str = "impair-run";

/// Time without progress after which a link counts as stalled, in addition to its own round trip.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Size of the largest frame, in bits.
const FRAME_BITS: u64 = 1514 * 8;

pub struct Link {
    client: Client,
    pub gateway: Ipv4Addr,
    /// Longest time that a frame and its reply take while the queues are empty.
    round_trip: Duration,
}

/// The frames that have entered a direction of the link, and those that it has delivered or dropped.
#[derive(Default)]
pub struct Frames {
    pub offered: u64,
    pub finished: u64,
}

impl Link {
    /// Gives the network namespace an interface, and impairs it.
    pub async fn connect(
        network: &PrivateNetwork,
        uplink: Option<Impairment>,
        downlink: Option<Impairment>,
        files: ImpairmentFiles,
    ) -> Result<Link, Failure> {
        let client = Client::new(network.socket());
        let gateway = adopt(&client, network).await?;
        for bytes in files.contents.into_values() {
            upload_impairment_file(&client, bytes).await?;
        }

        let start_ms = impairments::now_ms();
        let mut round_trip = Duration::ZERO;
        for (direction, impairment) in [(Direction::Outbound, uplink), (Direction::Inbound, downlink)] {
            let Some(impairment) = impairment else { continue };
            let interface = format!("{NAME}{}", direction.suffix());
            client.perform_warned(impairments::set(NAME, &interface, &impairment, start_ms)).await?;

            let sending_us = (FRAME_BITS * 1_000_000).checked_div(impairment.bits_per_s).unwrap_or(0);
            round_trip += Duration::from_micros(sending_us + impairment.delay_us + impairment.jitter_us);
        }
        Ok(Link { client, gateway, round_trip })
    }

    pub fn stall_timeout(&self) -> Duration {
        STALL_TIMEOUT + self.round_trip
    }

    pub async fn uplink_frames(&self) -> Result<Frames, Failure> {
        let rows = self.rows().await?;
        let Some(row) = rows.iter().find(|row| !row.inbound) else { return Ok(Frames::default()) };

        let ImpairmentStats { frames, duplicated, released, lost, overflowed, codel_dropped, missed, .. } =
            row.stats;
        Ok(Frames {
            offered: frames + duplicated,
            finished: released + lost + overflowed + codel_dropped + missed,
        })
    }

    /// Returns the local and the remote port of each TCP socket that the gateway has on the host.
    pub async fn host_connections(&self) -> Result<Vec<(u16, u16)>, Failure> {
        let list: FlowList = self.client.fetch(Call::get(&["flows"])).await?;
        let connections = list.flows.iter().filter(|flow| flow.protocol == "tcp");
        Ok(connections.filter_map(|flow| Some((flow.host?.port(), flow.remote?.port()))).collect())
    }

    /// Prints the link's warnings, and one line with what it has achieved.
    pub async fn report(&self) -> Result<(), Failure> {
        let rows = self.rows().await?;
        for row in rows.iter().filter(|row| !row.warning.is_empty()) {
            warn(format_args!("{}: {}", direction(row), row.warning));
        }

        if !rows.is_empty() {
            complain(rows.iter().map(achieved).collect::<Vec<_>>().join("; "));
        }
        Ok(())
    }

    async fn rows(&self) -> Result<Vec<Impaired>, Failure> {
        self.client.fetch(impairments::list()).await
    }
}

/// Connects the namespace to a new network that reaches the host's loopback interface. Returns the gateway's address.
async fn adopt(client: &Client, namespace: &PrivateNetwork) -> Result<Ipv4Addr, Failure> {
    let name: Name = NAME.parse().expect("the name is valid");
    let options = BTreeMap::from([(EGRESS_LOOPBACK_OPTION.into(), "on".into())]);
    let network = NetworkCreate { options, ..NetworkCreate::named(name.clone()) };
    client.perform(Call::post(&["networks"]).body(&network)).await?;

    let request = Adopt {
        name,
        pid: None,
        netns: Some(namespace.path().display().to_string()),
        labels: BTreeMap::new(),
        networks: vec![RunNetwork { network: NAME.into(), ..RunNetwork::default() }],
        publish: Vec::new(),
        id: None,
        runtime: None,
    };
    client.perform(Call::post(&["containers", "adopt"]).body(&request)).await?;

    let network: Network = client.fetch(Call::get(&["networks", NAME])).await?;
    let gateway = network.ipam.config.iter().find_map(|pool| pool.gateway.parse().ok());
    gateway.ok_or_else(|| failed("the program's network has no gateway"))
}

fn direction(row: &Impaired) -> &'static str {
    if row.inbound { "downlink" } else { "uplink" }
}

/// Formats as `uplink: 120 frames, delay 50.1ms, loss 0.83%`.
fn achieved(row: &Impaired) -> String {
    let frames = row.stats.frames;
    let mut parts = vec![format!("{}: {frames} frame{}", direction(row), if frames == 1 { "" } else { "s" })];
    if !row.achieved.is_empty() {
        parts.push(row.achieved.clone());
    }

    let dropped = row.stats.overflowed + row.stats.codel_dropped;
    if dropped > 0 {
        parts.push(format!("{dropped} dropped by the queue"));
    }
    parts.join(", ")
}
