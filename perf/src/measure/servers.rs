//! Runs redis and nginx in a peer's container, and measures their request rates with redis-benchmark and wrk.
//!
//! Each sample gets a new server, which is a single process so that it cannot outlive the benchmark.

use std::fs;
use std::net::{Ipv4Addr, TcpStream};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, bail};

use super::passage::wait_for_cleanup;
use crate::lab::Netns;
use crate::lab::process::{self, Process, SHORT};
use crate::peers::{Peer, need_program, outside};

pub const REDIS_PORT: u16 = 6379;
pub const NGINX_PORT: u16 = 8080;

const PAGE_BYTES: usize = 4000;

/// The namespaces of a client and its server, and the address to which the client connects.
struct Ends<'a> {
    client: &'a Netns,
    server: &'a Netns,
    to: Ipv4Addr,
}

impl Ends<'_> {
    fn of(peer: &Peer) -> Ends<'_> {
        if peer.kind.is_gateway() {
            Ends { client: &peer.b.netns, server: &peer.a.netns, to: outside::host_address() }
        } else {
            Ends { client: &peer.a.netns, server: &peer.b.netns, to: peer.b.ip }
        }
    }

    /// Starts a server, and waits until it listens on `port`.
    fn start(&self, name: &str, command: Command, port: u16, dir: &Path) -> anyhow::Result<Process> {
        self.server.ip(&["link set dev lo up".into()])?;
        let mut server = Process::start(name, command, dir)?;
        process::wait_until(&format!("{name} to listen"), SHORT, || {
            server.check_running()?;
            self.server.enter(|| Ok(TcpStream::connect((Ipv4Addr::LOCALHOST, port)).ok()))
        })?;
        Ok(server)
    }
}

/// Returns the rate of GET requests per second. redis-benchmark has no time limit, so `duration` is only approximate.
pub fn redis(peer: &Peer, clients: u32, duration: Duration) -> anyhow::Result<f64> {
    let ends = Ends::of(peer);
    let dir = tempfile::tempdir()?;
    let mut server = ends.server.command(need_program("redis-server", "redis-server")?);
    server.args(["--save", "", "--protected-mode", "no", "--dir"]).arg(dir.path());
    let _server = ends.start("redis-server", server, REDIS_PORT, dir.path())?;

    let program = need_program("redis-benchmark", "redis-tools")?;
    let benchmark = |test: &str, requests: u128| {
        let mut client = ends.client.command(&program);
        client.args(["--csv", "-h", &ends.to.to_string(), "-t", test]);
        client.args(["-c", &clients.to_string(), "-n", &requests.to_string()]);
        process::run(client, duration + SHORT)
    };

    // This warms the path up, and stores the key.
    benchmark("set", 500)?;
    let requests_per_ms = if clients == 1 { 15 } else { 50 };
    number_after("\"GET\",\"", &benchmark("get", duration.as_millis() * requests_per_ms)?)
}

/// Returns the rate of requests for a static page per second. wrk needs `duration` rounded up to whole seconds.
pub fn nginx(peer: &Peer, keeps_alive: bool, duration: Duration) -> anyhow::Result<f64> {
    let ends = Ends::of(peer);
    let dir = tempfile::tempdir()?;
    let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|kind| format!("{kind}_temp_path .;"))
        .concat();
    let configuration = format!(
        "daemon off; master_process off; pid pid; events {{}}
         http {{ {temporary} access_log off; keepalive_requests 1000000; server {{ listen {NGINX_PORT}; root .; }} }}"
    );
    fs::write(dir.path().join("nginx.conf"), configuration)?;
    fs::write(dir.path().join("page"), [b'x'; PAGE_BYTES])?;

    let mut server = ends.server.command(need_program("nginx", "nginx")?);
    server.args(["-e", "stderr", "-c", "nginx.conf", "-p"]).arg(dir.path());
    let _server = ends.start("nginx", server, NGINX_PORT, dir.path())?;

    let mut client = ends.client.command(need_program("wrk", "wrk")?);
    client.args(["-t", "1", "-d", &duration.as_secs_f64().ceil().to_string()]);
    client.args(if keeps_alive { &["-c", "32"][..] } else { &["-c", "8", "-H", "Connection: close"] });
    client.arg(format!("http://{}:{NGINX_PORT}/page", ends.to));

    let report = process::run(client, duration + SHORT)?;
    if let Some(line) = report.lines().find(|line| line.contains("Socket errors") || line.contains("Non-2xx"))
    {
        bail!("some requests failed: {}", line.trim());
    }

    if !keeps_alive {
        wait_for_cleanup(peer);
    }
    number_after("Requests/sec:", &report)
}

/// Finds the number that follows `label` in a client's report.
fn number_after(label: &str, report: &str) -> anyhow::Result<f64> {
    let text = report.split_once(label).and_then(|(_, rest)| rest.trim_start().split(['"', '\n']).next());
    text.and_then(|text| text.parse().ok())
        .with_context(|| format!("cannot find the request rate in: {report}"))
}
