//! Runs iperf3, with a new server for each test, and parses its JSON output.

use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use serde::Deserialize;
use tempfile::TempDir;

use crate::lab::process::{self, Process, SHORT};
use crate::lab::{Netns, find_program};
use crate::peers::{Peer, Unavailable};

/// Data received in one test.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Transfer {
    pub gbit: f64,
    pub gbit_per_s: f64,
}

/// Client, server and direction of a TCP test.
#[derive(Debug, Clone, Copy)]
pub struct Path<'a> {
    pub client: &'a Netns,
    pub server: &'a Netns,
    /// Address at which the client reaches the server.
    pub to: Ipv4Addr,
    /// Whether the server sends the data, instead of the client.
    pub is_reversed: bool,
}

/// A running TCP test. Dropping it stops the server.
#[derive(Debug)]
pub struct Iperf {
    client: Process,
    _server: Process,
    _dir: TempDir,
    seconds: u32,
}

impl Iperf {
    /// Starts a TCP test from the peer's station `a` to its station `b`.
    pub fn start(peer: &Peer, streams: u32, seconds: u32) -> anyhow::Result<Iperf> {
        let client = &peer.a.netns;
        let server = &peer.b.netns;
        Iperf::start_on(Path { client, server, to: peer.b.ip, is_reversed: false }, streams, seconds)
    }

    pub fn start_on(path: Path<'_>, streams: u32, seconds: u32) -> anyhow::Result<Iperf> {
        let program = find_program("iperf3").ok_or_else(|| {
            anyhow!(Unavailable(String::from("iperf3 is not installed (apt install iperf3)")))
        })?;
        let dir = tempfile::tempdir()?;
        let mut server = path.server.command(&program);
        server.args(["--server", "--one-off", "--forceflush"]);
        let mut server = Process::start("iperf3 --server", server, dir.path())?;
        server.wait_for_line("Server listening", SHORT)?;
        let mut client = path.client.command(&program);
        client.args(["--client", &path.to.to_string(), "--json", "--connect-timeout", "5000"]);
        // Report only one interval, the whole test.
        client.args(["--interval", "0", "--time", &seconds.to_string(), "--parallel", &streams.to_string()]);
        if path.is_reversed {
            client.arg("--reverse");
        }
        let client = Process::start("iperf3 --client", client, dir.path())?;
        Ok(Iperf { client, _server: server, _dir: dir, seconds })
    }

    pub fn finish(self) -> anyhow::Result<Transfer> {
        let timeout = process::SHORT + Duration::from_secs(self.seconds.into()) * 2;
        parse(&self.client.finish(timeout)?)
    }
}

fn parse(text: &str) -> anyhow::Result<Transfer> {
    #[derive(Deserialize)]
    struct Output {
        error: Option<String>,
        end: Option<End>,
    }
    #[derive(Deserialize)]
    struct End {
        sum_received: Option<Sum>,
    }
    #[derive(Deserialize)]
    struct Sum {
        bytes: f64,
        bits_per_second: f64,
    }
    let output: Output = serde_json::from_str(text).context("iperf3 wrote no JSON")?;
    if let Some(error) = output.error {
        bail!("iperf3: {error}");
    }
    let sum =
        output.end.and_then(|end| end.sum_received).context("the iperf3 output has no sum_received field")?;
    Ok(Transfer { gbit: sum.bytes * 8.0 / 1e9, gbit_per_s: sum.bits_per_second / 1e9 })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn received_bytes_count_and_not_sent_ones() {
        let text = r#"{"start": {"version": "iperf 3.12"}, "intervals": [], "end": {
            "sum_sent": {"bytes": 9000000000, "bits_per_second": 24e9, "retransmits": 3},
            "sum_received": {"start": 0, "end": 3.0, "bytes": 4500000000, "bits_per_second": 1.2e10}}}"#;
        assert_eq!(parse(text).unwrap(), Transfer { gbit: 36.0, gbit_per_s: 12.0 });
    }

    #[test]
    fn errors_are_passed_on() {
        let text = r#"{"start": {}, "intervals": [], "end": {}, "error": "unable to connect to server"}"#;
        assert_eq!(parse(text).unwrap_err().to_string(), "iperf3: unable to connect to server");
        assert!(parse(r#"{"end": {}}"#).unwrap_err().to_string().contains("no sum_received field"));
        assert!(parse("iperf3: nothing").unwrap_err().to_string().contains("no JSON"));
    }
}
