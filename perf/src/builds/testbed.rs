//! Starts the daemons of one build for one round, and provides the sampler of each row.

use std::io::Read;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use serde::de::IgnoredAny;
use serde_json::json;
use tempfile::TempDir;
use vswitch_client::Call;

use super::guest;
use super::row::{Row, Topology};
use super::traffic::{Sampler, repeating_for};
use crate::lab::Lab;
use crate::lab::inside::Session;
use crate::peers::vswitch::{Control, Daemon, NETWORK};
use crate::peers::{Peer, Setting, TAP, hosts};

/// A directory in memory. On a disk, the varying time of each sync would hide the cost of the code.
const MEMORY: &str = "/dev/shm";

/// Duration of a sample of cluster writes. It is long, because the daemons still work for a moment after their last response.
const WRITES_SAMPLE: Duration = Duration::from_millis(12);

/// The running daemons of a [`Topology`]. Dropping them tears them down.
pub enum Testbed {
    Peer(Peer),
    Guests(Nodes, usize),
    Cluster(Nodes),
    Runtime(Nodes),
}

/// Daemons without stations.
pub struct Nodes {
    // The fields are dropped in this order.
    daemons: Vec<Daemon>,
    _lab: Lab,
    _dir: TempDir,
}

impl Testbed {
    pub fn start(topology: Topology, setting: &Setting) -> anyhow::Result<Testbed> {
        match topology {
            Topology::Peer(kind) => {
                let peer = Peer::set_up(kind, setting)?;
                // BBR would pace each sample by the rate of earlier ones. Reno is always available.
                peer.set_congestion_control("reno")?;
                peer.set_host_congestion_control("reno")?;
                Ok(Testbed::Peer(peer))
            }
            Topology::Guests(count) => {
                // A worker that waits for a guest yields its CPU. Between two sessions, that reaches the guests of only one of the
                // two daemons, and the other daemon is a quarter slower.
                let setting = Setting { session: Session::Shared, ..setting.clone() };
                Ok(Testbed::Guests(start_one_node(&setting, &TAP)?, count))
            }
            Topology::Cluster => {
                let dir = dir_in_memory()?;
                let lab = Lab::new(4, dir.path())?;
                let daemons = hosts::start_cluster(&lab, dir.path(), setting, setting.wire, &TAP)?;
                Ok(Testbed::Cluster(Nodes { daemons, _lab: lab, _dir: dir }))
            }
            Topology::Runtime => Ok(Testbed::Runtime(start_one_node(setting, &[])?)),
        }
    }

    /// Returns the sampler of a row, which must have this testbed's topology.
    pub fn sampler(&self, row: Row) -> anyhow::Result<Sampler<'_>> {
        match self {
            Testbed::Peer(peer) => row.traffic().expect("each row of a peer has traffic").sampler(peer),
            Testbed::Guests(nodes, count) => guest::sampler(&nodes.daemons[0], *count),
            Testbed::Cluster(nodes) => cluster_writes(nodes.daemons[0].control()),
            Testbed::Runtime(nodes) => Ok(container_starts(nodes.daemons[0].control())),
        }
    }
}

impl Drop for Testbed {
    fn drop(&mut self) {
        // After SIGTERM, the last node of a cluster would wait for the other one for seconds.
        match self {
            Testbed::Peer(peer) => peer.kill_switch(),
            Testbed::Cluster(nodes) => nodes.daemons.iter_mut().for_each(|daemon| daemon.process.kill()),
            Testbed::Guests(..) | Testbed::Runtime(_) => {}
        }
    }
}

fn start_one_node(setting: &Setting, args: &[&str]) -> anyhow::Result<Nodes> {
    let dir = dir_in_memory()?;
    let lab = Lab::new(1, dir.path())?;
    let daemon = Daemon::with_network(&lab.namespaces[0], dir.path(), setting, args, &[])?;
    Ok(Nodes { daemons: vec![daemon], _lab: lab, _dir: dir })
}

fn dir_in_memory() -> anyhow::Result<TempDir> {
    let dir = tempfile::Builder::new().prefix("vswitch-perf-").tempdir_in(MEMORY);
    dir.with_context(|| format!("cannot create a directory in {MEMORY}"))
}

fn cluster_writes(leader: &Control) -> anyhow::Result<Sampler<'static>> {
    let client = leader.client()?;
    // Unlike the API's type, this has no fields that an earlier build might reject.
    let network = json!({ "name": NETWORK, "driver": "overlay" });

    Ok(repeating_for(WRITES_SAMPLE, 2.0, move || {
        client.fetch::<IgnoredAny>(Call::post(&["networks"]).body(&network))?;
        client.perform(Call::delete(&["networks", NETWORK]))?;
        Ok(())
    }))
}

fn container_starts(daemon: &Control) -> Sampler<'_> {
    Box::new(|| {
        let mut command = daemon.command(&["run", "--rm", "--net", NETWORK, "echo"]);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());

        // The sample ends with the container's output, because the time of its removal varies widely.
        let start = Instant::now();
        let mut child = command.spawn().context("cannot run vswitchctl")?;
        let printed = child.stdout.as_mut().expect("stdout is a pipe").read_exact(&mut [0]);
        let elapsed = start.elapsed();

        // Ctrl-C does not interrupt these waits, because a container that is half started would outlive its daemon.
        let output = child.wait_with_output()?;
        let message = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "`vswitchctl run` failed ({}): {}", output.status, message.trim());
        printed.context("the container printed nothing")?;

        Ok(elapsed.as_secs_f64().recip())
    })
}
