//! Measures throughput, and the round-trip time of pings beside bulk traffic from the same station.

use std::net::{Ipv4Addr, UdpSocket};
use std::thread;
use std::time::Duration;

use super::streams::Path;
use super::{WARM_UP, rtt};
use crate::lab::Netns;
use crate::peers::Peer;
use crate::probe::ping::{self, Paced};
use crate::probe::{serve, visit};
use crate::stop;

/// CUBIC is the default of most distributions. Unlike BBR, it fills every queue on the path.
const CONGESTION: &str = "cubic";

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Load {
    /// Throughput of one TCP stream
    Tcp1,
    /// Throughput of four TCP streams
    Tcp4,
    /// Round trip on an idle network
    Ping,
    /// Pings beside one TCP stream
    PingTcp1,
    /// Pings beside four TCP streams
    PingTcp4,
    /// Pings beside a UDP flood of 64-byte frames
    PingFlood,
    /// Pings beside four TCP streams, from the same container and from its neighbor
    Neighbor,
}

/// A result of a [`Load`]. The variants are in the order of the tables' rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Figure {
    Tcp1,
    Tcp4,
    RoundTrip,
    PingTcp1,
    PingTcp4,
    NeighborPing,
    NeighborRatio,
    PingFlood,
    LostInFlood,
}

impl Figure {
    pub fn title(self) -> String {
        let unit = match self {
            Figure::Tcp1 | Figure::Tcp4 => ", Gbit/s",
            Figure::RoundTrip => ", µs",
            Figure::PingTcp1 | Figure::PingTcp4 | Figure::NeighborPing | Figure::PingFlood => ", ms",
            Figure::LostInFlood => ", %",
            Figure::NeighborRatio => "",
        };
        format!("{}{unit}", self.name())
    }

    pub fn name(self) -> &'static str {
        match self {
            Figure::Tcp1 => "TCP, 1 stream",
            Figure::Tcp4 => "TCP, 4 streams",
            Figure::RoundTrip => "Round trip",
            Figure::PingTcp1 => "Ping beside 1 stream",
            Figure::PingTcp4 => "Ping beside 4 streams",
            Figure::NeighborPing => "Neighbor's ping",
            Figure::NeighborRatio => "Own ping vs. neighbor's",
            Figure::PingFlood => "Ping beside a flood",
            Figure::LostInFlood => "Pings lost beside a flood",
        }
    }
}

impl Load {
    /// Takes one sample. A round-trip time is NaN if no ping got a reply.
    pub fn take(self, peer: &mut Peer, duration: Duration) -> anyhow::Result<Vec<(Figure, f64)>> {
        peer.warm()?;
        let peer = &*peer;
        let path = Path { congestion: Some(CONGESTION), ..Path::of(peer) };
        let to = peer.b.ip;
        let pings = |from: &Netns| from.enter(|| ping::paced(to, duration));
        let own_pings = || pings(path.client);
        Ok(match self {
            Load::Tcp1 => vec![(Figure::Tcp1, path.throughput(1, duration)?)],
            Load::Tcp4 => vec![(Figure::Tcp4, path.throughput(4, duration)?)],
            Load::Ping => vec![(Figure::RoundTrip, rtt::back_to_back(peer)?.p50_us)],
            Load::PingTcp1 => vec![(Figure::PingTcp1, path.stream(1, own_pings)?.1.p50_ms)],
            Load::PingTcp4 => vec![(Figure::PingTcp4, path.stream(4, own_pings)?.1.p50_ms)],
            Load::PingFlood => {
                let paced = beside_flood(path, duration, own_pings)?;
                vec![(Figure::PingFlood, paced.p50_ms), (Figure::LostInFlood, paced.lost_percent)]
            }
            Load::Neighbor => {
                let neighbor = peer.neighbor();
                let (_, (neighbors, own)) = path.stream(4, || both(|| pings(neighbor), own_pings))?;
                vec![
                    (Figure::PingTcp4, own.p50_ms),
                    (Figure::NeighborPing, neighbors.p50_ms),
                    (Figure::NeighborRatio, own.p50_ms / neighbors.p50_ms),
                ]
            }
        })
    }
}

fn beside_flood(
    path: Path<'_>,
    duration: Duration,
    pings: impl FnOnce() -> anyhow::Result<Paced>,
) -> anyhow::Result<Paced> {
    // Without this socket, each UDP packet would trigger an ICMP error.
    let _sink = path.server.enter(|| Ok(UdpSocket::bind((Ipv4Addr::UNSPECIFIED, serve::SINK))?))?;
    let flood = || path.client.enter(|| visit::datagrams(path.to, WARM_UP + duration));
    let (_, paced) = both(flood, || {
        stop::sleep(WARM_UP)?;
        pings()
    })?;
    Ok(paced)
}

/// Runs two functions at the same time.
fn both<A: Send, B>(
    first: impl FnOnce() -> anyhow::Result<A> + Send,
    second: impl FnOnce() -> anyhow::Result<B>,
) -> anyhow::Result<(A, B)> {
    thread::scope(|scope| {
        let first = scope.spawn(first);
        let second = second()?;
        Ok((first.join().expect("no probe panics")?, second))
    })
}
