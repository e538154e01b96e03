//! Measures throughput, request rates, and the round-trip time of pings beside bulk traffic from the same station.

use std::net::{Ipv4Addr, UdpSocket};
use std::thread;
use std::time::Duration;

use anyhow::Context;

use super::streams::Path;
use super::{WARM_UP, rtt, servers};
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
    /// Throughput of four TCP streams over IPv6
    Tcp4Ipv6,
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
    /// Requests to redis from one client
    Redis1,
    /// Requests to redis from 50 clients
    Redis50,
    /// Requests to nginx with keep-alive
    Nginx,
    /// Requests to nginx, each on a new connection
    NginxClose,
}

/// A result of a [`Load`]. The variants are in the order of the tables' rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Figure {
    Tcp1,
    Tcp4,
    Tcp4Ipv6,
    RoundTrip,
    PingTcp1,
    PingTcp4,
    NeighborPing,
    NeighborRatio,
    PingFlood,
    LostInFlood,
    Redis1,
    Redis50,
    Nginx,
    NginxClose,
}

impl Figure {
    pub fn title(self) -> String {
        let unit = match self {
            Figure::Tcp1 | Figure::Tcp4 | Figure::Tcp4Ipv6 => ", Gbit/s",
            Figure::Redis1 | Figure::Redis50 | Figure::Nginx | Figure::NginxClose => ", requests/s",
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
            Figure::Tcp4Ipv6 => "TCP over IPv6, 4 streams",
            Figure::RoundTrip => "Round trip",
            Figure::PingTcp1 => "Ping beside 1 stream",
            Figure::PingTcp4 => "Ping beside 4 streams",
            Figure::NeighborPing => "Neighbor's ping",
            Figure::NeighborRatio => "Own ping vs. neighbor's",
            Figure::PingFlood => "Ping beside a flood",
            Figure::LostInFlood => "Pings lost beside a flood",
            Figure::Redis1 => "redis, 1 client",
            Figure::Redis50 => "redis, 50 clients",
            Figure::Nginx => "nginx with keep-alive",
            Figure::NginxClose => "nginx without keep-alive",
        }
    }

    /// Whether tables also show the figure as a ratio to their baseline.
    pub fn is_main(self) -> bool {
        !matches!(self, Figure::PingTcp1 | Figure::PingFlood | Figure::LostInFlood)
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
            Load::Tcp4Ipv6 => {
                let to = peer.b.ipv6.context("the container has no IPv6 address")?.into();
                vec![(Figure::Tcp4Ipv6, Path { to, ..path }.throughput(4, duration)?)]
            }
            Load::Redis1 => vec![(Figure::Redis1, servers::redis(peer, 1, duration)?)],
            Load::Redis50 => vec![(Figure::Redis50, servers::redis(peer, 50, duration)?)],
            Load::Nginx => vec![(Figure::Nginx, servers::nginx(peer, true, duration)?)],
            Load::NginxClose => vec![(Figure::NginxClose, servers::nginx(peer, false, duration)?)],
            Load::Ping => vec![(Figure::RoundTrip, rtt::back_to_back(peer)?.p50_us)],
            Load::PingTcp1 => vec![(Figure::PingTcp1, path.stream(1, own_pings)?.1.p50_ms)],
            Load::PingTcp4 => vec![(Figure::PingTcp4, path.stream(4, own_pings)?.1.p50_ms)],
            Load::PingFlood => {
                let paced = beside_flood(peer, duration, own_pings)?;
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
    peer: &Peer,
    duration: Duration,
    pings: impl FnOnce() -> anyhow::Result<Paced>,
) -> anyhow::Result<Paced> {
    // Without this socket, each UDP packet would trigger an ICMP error.
    let _sink = peer.b.netns.enter(|| Ok(UdpSocket::bind((Ipv4Addr::UNSPECIFIED, serve::SINK))?))?;
    let flood = || peer.a.netns.enter(|| visit::datagrams(peer.b.ip, WARM_UP + duration));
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
