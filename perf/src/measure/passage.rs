//! Measures gateway traffic between a container and an external server.

use std::process::Command;
use std::thread;
use std::time::Duration;

use anyhow::Context;
use nix::sys::resource::{Resource, getrlimit};
use serde::de::DeserializeOwned;

use super::streams::Path;
use super::{DRAIN, SAMPLE, tcp};
use crate::lab::process::{self, Process, SHORT};
use crate::metric::Metric;
use crate::peers::{Peer, PeerKind, Station, outside};
use crate::probe::blast::Blasted;
use crate::probe::visit::{PAYLOAD_BYTES, Visited};
use crate::results::Samples;
use crate::stop;

/// Combined size of the Ethernet, IPv4 and UDP headers.
const HEADER_BYTES: u64 = 14 + 20 + 8;

const SECONDS: f64 = SAMPLE.as_secs_f64();

/// Warm-up time of a UDP flow. It is repeated until the flow is offloaded, if the gateway does that.
const WARM_UP: Duration = Duration::from_millis(100);

/// Time to wait for vswitch to clean up closed offloaded connections, so that the cleanup does not slow down the next sample.
const FLOWS_REMOVED: Duration = Duration::from_millis(2500);

/// Number of idle connections opened to measure memory per flow, if the file descriptor limit allows it.
const FLOWS: u64 = 10_000;

/// Timeout for opening all idle connections.
const FLOWS_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Passage {
    Up { streams: u32 },
    Down { streams: u32 },
    Published { streams: u32, is_reversed: bool },
    Requests { clients: u32, is_published: bool },
    Answers,
    Datagrams,
    Names,
    Lookups,
    Flows,
}

impl Passage {
    /// All gateway measurements, in order.
    pub const ALL: [Passage; 17] = [
        Passage::Flows,
        Passage::Up { streams: 1 },
        Passage::Up { streams: 4 },
        Passage::Down { streams: 1 },
        Passage::Down { streams: 4 },
        Passage::Published { streams: 1, is_reversed: false },
        Passage::Published { streams: 4, is_reversed: false },
        Passage::Published { streams: 1, is_reversed: true },
        Passage::Published { streams: 4, is_reversed: true },
        Passage::Requests { clients: 1, is_published: false },
        Passage::Requests { clients: 8, is_published: false },
        Passage::Requests { clients: 1, is_published: true },
        Passage::Requests { clients: 8, is_published: true },
        Passage::Answers,
        Passage::Datagrams,
        Passage::Names,
        Passage::Lookups,
    ];

    pub fn title(self) -> String {
        match self {
            Passage::Up { streams } => format!("gateway: TCP up, {streams} at once"),
            Passage::Down { streams } => format!("gateway: TCP down, {streams} at once"),
            Passage::Published { streams, is_reversed: false } => {
                format!("gateway: to a published port, {streams} at once")
            }
            Passage::Published { streams, is_reversed: true } => {
                format!("gateway: from a published port, {streams} at once")
            }
            Passage::Requests { clients, is_published: false } => {
                format!("gateway: connections, {clients} at once")
            }
            Passage::Requests { clients, is_published: true } => {
                format!("gateway: connections to a published port, {clients} at once")
            }
            Passage::Answers => String::from("gateway: answers"),
            Passage::Datagrams => String::from("gateway: datagrams"),
            Passage::Names => String::from("gateway: names"),
            Passage::Lookups => String::from("gateway: names, a socket for each query"),
            Passage::Flows => String::from("gateway: idle flows"),
        }
    }

    pub fn concerns(self, kind: PeerKind) -> bool {
        match self {
            _ if kind == PeerKind::Aardvark => matches!(self, Passage::Names | Passage::Lookups),
            Passage::Published { .. } | Passage::Requests { is_published: true, .. } => kind.leads_in(),
            // The other gateways have lower file descriptor limits, or run in the kernel.
            Passage::Flows => kind.is_gateway() && kind.is_ours(),
            _ => kind.is_gateway(),
        }
    }

    pub fn take(self, peer: &Peer, samples: &mut Samples) -> anyhow::Result<()> {
        match self {
            Passage::Up { streams } | Passage::Down { streams } => {
                let is_reversed = matches!(self, Passage::Down { .. });
                let path = Path { is_reversed, ..Path::of(peer) };
                let (rate, cpu) = match (is_reversed, streams) {
                    (false, 1) => (Metric::UpOne, Some(Metric::UpOneCpu)),
                    (false, _) => (Metric::UpFour, None),
                    (true, 1) => (Metric::DownOne, Some(Metric::DownOneCpu)),
                    (true, _) => (Metric::DownFour, None),
                };

                let (transfer, used) = tcp::transfer(peer, path, streams, SAMPLE)?;
                samples.add(peer.kind, rate, transfer.gbit_per_s);
                if let Some(cpu) = cpu {
                    samples.add(peer.kind, cpu, used.everything_s / transfer.gbit);
                }
            }
            Passage::Published { streams, is_reversed } => {
                let client = &peer.b.netns;
                let server = &peer.a.netns;
                let path = Path {
                    client,
                    server,
                    to: outside::host_address().into(),
                    is_reversed,
                    congestion: None,
                };

                let metric = match (is_reversed, streams) {
                    (false, 1) => Metric::PublishedOne,
                    (false, _) => Metric::PublishedFour,
                    (true, 1) => Metric::PublishedBackOne,
                    (true, _) => Metric::PublishedBackFour,
                };
                samples.add(peer.kind, metric, path.throughput(streams, SAMPLE)?);
            }
            Passage::Requests { clients, is_published } => requests(peer, clients, is_published, samples)?,
            Passage::Answers => {
                let visited: Visited = visit(&peer.a, "answers", peer.b.ip, 1)?;
                samples.add(peer.kind, Metric::TripTcp, visited.p50_us);
                samples.add(peer.kind, Metric::TripUdp, udp_round_trips(peer)?.p50_us);
            }
            Passage::Datagrams => {
                let before = peer.b.received()?;
                let Blasted { seconds, .. } = visit(&peer.a, "datagrams", peer.b.ip, 1)?;
                thread::sleep(DRAIN);
                let after = peer.b.received()?;

                // A gateway may send many UDP packets as one GSO frame, which has only one set of headers.
                let headers = (after.frames - before.frames) * HEADER_BYTES;
                let received = (after.bytes - before.bytes - headers) / PAYLOAD_BYTES as u64;
                samples.add(peer.kind, Metric::Datagrams, received as f64 / seconds / 1e6);
            }
            Passage::Names => {
                let visited: Visited = visit(&peer.a, "names", outside::resolver(peer.kind), 1)?;
                samples.add(peer.kind, Metric::Names, visited.per_s);
                let visited: Visited = visit(&peer.a, "new-names", outside::resolver(peer.kind), 1)?;
                samples.add(peer.kind, Metric::NewNames, visited.per_s);
            }
            Passage::Lookups => {
                let visited: Visited = visit(&peer.a, "lookups", outside::resolver(peer.kind), 1)?;
                samples.add(peer.kind, Metric::Lookups, visited.per_s);
            }
            Passage::Flows => flows(peer, samples)?,
        }

        Ok(())
    }
}

fn requests(peer: &Peer, clients: u32, is_published: bool, samples: &mut Samples) -> anyhow::Result<()> {
    let (from, to) = if is_published { (&peer.b, outside::host_address()) } else { (&peer.a, peer.b.ip) };
    let Visited { per_s, p50_us } = visit(from, "requests", to, clients)?;
    let metric = match (is_published, clients) {
        (false, 1) => Metric::Requests,
        (false, _) => Metric::RequestsEight,
        (true, 1) => Metric::PublishedRequests,
        (true, _) => Metric::PublishedRequestsEight,
    };
    samples.add(peer.kind, metric, per_s);
    if metric == Metric::Requests {
        samples.add(peer.kind, Metric::RequestP50, p50_us);
    }
    wait_for_cleanup(peer);
    Ok(())
}

/// Waits until the gateway has removed the short connections of a sample. See [`FLOWS_REMOVED`].
pub(super) fn wait_for_cleanup(peer: &Peer) {
    if peer.kind.offloads_flows() {
        thread::sleep(FLOWS_REMOVED);
    }
}

/// Runs probe clients in the namespace of `from`, and returns their report.
fn visit<T: DeserializeOwned>(
    from: &Station,
    kind: &str,
    to: std::net::Ipv4Addr,
    clients: u32,
) -> anyhow::Result<T> {
    let text = process::run(visit_command(from, kind, to, clients), SAMPLE + SHORT)?;
    serde_json::from_str(&text).with_context(|| format!("cannot parse the report about {kind}"))
}

fn visit_command(from: &Station, kind: &str, to: std::net::Ipv4Addr, clients: u32) -> Command {
    let mut command = from.netns.rig();
    command.args(["visit", kind, "--to", &to.to_string(), "--seconds", &SECONDS.to_string()]);
    command.args(["--count", &clients.to_string()]);
    command
}

/// Measures the round trips of a UDP flow. If the gateway offloads flows, the sample starts once it lists this one as offloaded.
fn udp_round_trips(peer: &Peer) -> anyhow::Result<Visited> {
    let dir = tempfile::tempdir()?;
    let mut command = visit_command(&peer.a, "datagram-answers", peer.b.ip, 1);
    command.arg("--warm-up");
    let mut client = Process::start("the UDP client", command, dir.path())?;
    let port: u16 = client.wait_for_line("port ", SHORT)?.trim_start_matches("port ").parse()?;

    process::wait_until("the UDP flow to be offloaded", SHORT, || {
        stop::sleep(WARM_UP)?;
        client.check_running()?;
        let is_warm = !peer.kind.offloads_flows() || is_offloaded(peer, port)?;
        Ok(is_warm.then_some(()))
    })?;

    client.write_line("start")?;
    let text = client.finish(SAMPLE + SHORT)?;
    serde_json::from_str(process::last_line(&text)).context("cannot parse the report about UDP round trips")
}

/// Whether the container's UDP flow from this port is offloaded to the kernel.
fn is_offloaded(peer: &Peer, port: u16) -> anyhow::Result<bool> {
    let flows = peer.flows()?;
    Ok(flows
        .iter()
        .any(|flow| flow.protocol == "udp" && flow.address.port() == port && flow.path == "kernel"))
}

fn flows(peer: &Peer, samples: &mut Samples) -> anyhow::Result<()> {
    let Some(before) = peer.switch_rss_kib()? else { return Ok(()) };
    // Flows may use half of the daemon's file descriptors, and one container may use half of that share.
    let (_, descriptors) = getrlimit(Resource::RLIMIT_NOFILE)?;
    let count = FLOWS.min(descriptors / 5);
    let dir = tempfile::tempdir()?;
    let mut command = peer.a.netns.rig();
    command.args(["visit", "idle", "--to", &peer.b.ip.to_string(), "--count", &count.to_string()]);
    let mut client = Process::start("the client with idle connections", command, dir.path())?;
    client.wait_for_line("held ", FLOWS_TIMEOUT)?;
    if let Some(after) = peer.switch_rss_kib()? {
        samples.add(peer.kind, Metric::FlowMemory, (after - before) / count as f64);
    }
    Ok(())
}
