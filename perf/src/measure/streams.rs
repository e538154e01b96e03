//! Generates bulk TCP traffic, with one thread for each end of each stream.

use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use nix::sys::socket::{setsockopt, sockopt};
use nix::sys::time::{TimeVal, TimeValLike};

use super::WARM_UP;
use crate::lab::Netns;
use crate::lab::process::SHORT;
use crate::peers::Peer;
use crate::stop;

/// Port on which the server listens.
pub const PORT: u16 = 5201;

/// Size of each read and write, which is also iperf3's default.
pub const BLOCK_BYTES: usize = 128 << 10;

/// Data received in one sample.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Transfer {
    pub gbit: f64,
    pub gbit_per_s: f64,
}

/// Client, server and direction of the streams.
#[derive(Debug, Clone, Copy)]
pub struct Path<'a> {
    pub client: &'a Netns,
    pub server: &'a Netns,
    /// Address at which the client reaches the server.
    pub to: IpAddr,
    /// Whether the server sends the data, instead of the client.
    pub is_reversed: bool,
    /// Congestion control algorithm, if it is not the default of the namespaces.
    pub congestion: Option<&'a str>,
}

impl<'a> Path<'a> {
    /// Returns the path from the peer's station `a` to its station `b`.
    pub fn of(peer: &'a Peer) -> Path<'a> {
        let client = &peer.a.netns;
        let server = &peer.b.netns;
        Path { client, server, to: peer.b.ip.into(), is_reversed: false, congestion: None }
    }

    /// Runs `count` streams, and calls `during` once they have warmed up. Returns the data received during that call, and its result.
    pub fn stream<T>(
        self,
        count: u32,
        during: impl FnOnce() -> anyhow::Result<T>,
    ) -> anyhow::Result<(Transfer, T)> {
        let streams = self.connect(count)?;
        let received = &AtomicU64::new(0);
        thread::scope(|scope| {
            for [mut sender, mut receiver] in streams.iter().map(<[TcpStream; 2]>::each_ref) {
                let data = vec![1; BLOCK_BYTES];
                let mut buffer = vec![0; BLOCK_BYTES];
                scope.spawn(move || while sender.write_all(&data).is_ok() {});
                scope.spawn(move || {
                    while let Ok(bytes @ 1..) = receiver.read(&mut buffer) {
                        received.fetch_add(bytes as u64, Ordering::Relaxed);
                    }
                });
            }

            let measured = count_during(received, during);
            // This ends the threads. It fails only for a connection that is already closed.
            streams.iter().flatten().for_each(|socket| drop(socket.shutdown(Shutdown::Both)));
            measured
        })
    }

    /// Opens the connections, and returns the sender and the receiver of each.
    pub fn connect(self, count: u32) -> anyhow::Result<Vec<[TcpStream; 2]>> {
        let any: IpAddr =
            if self.to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        let listener = self.server.enter(|| Ok(TcpListener::bind((any, PORT))?))?;
        setsockopt(&listener, sockopt::ReceiveTimeout, &TimeVal::seconds(SHORT.as_secs() as i64))?;

        let connect = || {
            let client = TcpStream::connect_timeout(&(self.to, PORT).into(), SHORT)
                .with_context(|| format!("cannot connect to {}", self.to))?;
            let (server, _) = listener.accept().context("the connection did not reach the server")?;
            let ends = if self.is_reversed { [server, client] } else { [client, server] };

            for socket in &ends {
                // Unsent data would otherwise disturb the next sample.
                vswitch_sys::tcp::reset_on_close(socket)?;
                if let Some(name) = self.congestion {
                    setsockopt(socket, sockopt::TcpCongestion, &name.into())
                        .with_context(|| format!("cannot use the congestion control algorithm {name}"))?;
                }
            }
            anyhow::Ok(ends)
        };

        self.client.enter(|| (0..count).map(|_| connect()).collect())
    }

    /// Runs `count` streams for `duration` after their warm-up, and returns the throughput in Gbit/s.
    pub fn throughput(self, count: u32, duration: Duration) -> anyhow::Result<f64> {
        Ok(self.stream(count, || Ok(stop::sleep(duration)?))?.0.gbit_per_s)
    }
}

fn count_during<T>(
    received: &AtomicU64,
    during: impl FnOnce() -> anyhow::Result<T>,
) -> anyhow::Result<(Transfer, T)> {
    stop::sleep(WARM_UP)?;
    let start = Instant::now();
    let before = received.load(Ordering::Relaxed);
    let result = during()?;
    let elapsed = start.elapsed();
    let after = received.load(Ordering::Relaxed);
    ensure!(after > 0, "no data arrived");
    let gbit = (after - before) as f64 * 8e-9;
    Ok((Transfer { gbit, gbit_per_s: gbit / elapsed.as_secs_f64() }, result))
}
