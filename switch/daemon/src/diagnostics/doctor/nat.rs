//! Checks the tunnels of a node behind a NAT whose `--vtep` differs from its `--advertise`.
//!
//! Such a setup is correct if the nodes share a private network for VXLAN. Otherwise it is a common mistake: the node joins and
//! its sockets open, but no packet gets through. Only probes can distinguish the two cases. The node therefore runs the underlay
//! probe of `doctor` whenever the cluster's membership changes, and reports a problem until a probe succeeds.

use std::net::IpAddr;
use std::time::Duration;

use tokio::time::sleep;
use vswitch_consensus::problems::Source;
use vswitch_proto::id::{Name, NodeId};

use super::findings::NodeProbes;
use super::{begin, probe_cluster};
use crate::control::Control;
use crate::diagnostics::query;
use crate::paths::tunnels::nat_address;
use crate::paths::underlay_probe::{Peers, Scope};
use crate::shared::{Daemon, random_bytes};

/// Initial interval between underlay probes. The interval doubles after each failure, up to `PAUSE_MAX`.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// Probes the tunnels whenever needed, for as long as the daemon runs.
pub async fn keep(control: Control) {
    let daemon = &control.daemon;
    let Some(vtep) = daemon.config.vtep else { return std::future::pending().await };
    let mut verified = Vec::new();
    let mut pause = PAUSE_MIN;

    loop {
        sleep(pause).await;

        let members: Vec<_> =
            daemon.snapshot().shared.nodes().map(|node| (node.id, node.info.vtep)).collect();
        let advertised = nat_address(daemon).filter(|advertised| *advertised != vtep);
        let Some(advertised) = advertised.filter(|_| members != verified && daemon.dataplane.has_underlay())
        else {
            report(daemon, None);
            pause = PAUSE_MIN;
            continue;
        };

        let is_repeated = pause > PAUSE_MIN;
        pause = (pause * 2).min(PAUSE_MAX);

        let run_id = u64::from_be_bytes(random_bytes());
        if !begin(daemon, &control.host, &control.probes, run_id, Scope::Tunnels, Peers::default()).await {
            continue;
        }

        let (_, mut results) =
            probe_cluster(&control, run_id, Scope::Tunnels, query::others(daemon), false).await;
        results.retain(|node| node.underlay.vtep.is_some());

        match unreachable_peer(daemon.cluster.node(), &results) {
            // Ignore the first failure, because another node may still have been opening its tunnels.
            Some(peer) if is_repeated => report(daemon, Some(message(peer, vtep, advertised))),
            Some(_) => {}
            None if results.len() > 1 => {
                report(daemon, None);
                if results.len() == members.len() {
                    (verified, pause) = (members, PAUSE_MIN);
                }
            }
            None => {}
        }
    }
}

/// Returns a node with which this node could not exchange probes in both directions.
fn unreachable_peer(me: Option<NodeId>, results: &[NodeProbes]) -> Option<&Name> {
    let here = results.iter().find(|node| Some(node.node) == me)?;
    let passes = |from: &NodeProbes, to: &NodeProbes| {
        let source = from.underlay.vtep.map(|vtep| vtep.ip());
        to.underlay.arrived.iter().any(|probe| probe.from == from.node && Some(probe.source) == source)
    };
    let mut peers = results.iter().filter(|peer| peer.node != here.node);
    peers.find(|peer| !passes(here, peer) || !passes(peer, here)).map(|peer| &peer.name)
}

fn message(peer: &Name, vtep: IpAddr, advertised: IpAddr) -> String {
    format!(
        "VXLAN packets are lost between node {peer} and this host's --vtep {vtep}, which is behind a NAT: if other nodes can \
         reach this host only at {advertised}, restart vswitchd without --vtep; otherwise run `vswitchctl doctor`"
    )
}

fn report(daemon: &Daemon, problem: Option<String>) {
    if daemon.problems.set_error(Source::TunnelsBehindNat, problem.clone())
        && let Some(problem) = problem
    {
        tracing::error!("{problem}");
    }
}
