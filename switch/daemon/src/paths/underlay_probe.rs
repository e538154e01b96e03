//! Probes the underlay, the network between the hosts.
//!
//! Each node sends UDP packets of several sizes from its tunnel sockets to its [`Peers`], and reports which packets it
//! received. They arrive like any frame from another host: at the kernel's VXLAN device or at the workers. The VXLAN device sends
//! some probes too.
//!
//! A run takes one second, and its result is discarded a few seconds later. It changes nothing on the host.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use tokio::time::sleep;
use vswitch_proto::id::{MacAddr, NodeId, PortId};
use vswitch_proto::wire::ethernet;
use vswitch_proto::wire::vxlan::overhead_bytes;

use super::encryption;
use crate::fabric::Fabric;
use crate::host::name_servers::{self, ContainerServer, ContainerServers, Fault};
use crate::shared::{Daemon, blocking};
use vswitch_datapath::frame::probe::Probe;
use vswitch_netlink as netlink;
use vswitch_sys::lock;
use vswitch_sys::netns::NetNs;

mod capture;

/// Maximum number of probe runs in progress at once.
const RUNS_MAX: usize = 8;
/// Maximum number of probe runs whose results are stored.
const RESULTS_MAX: usize = 256;

/// Time for which the result of a probe run is kept.
const KEPT: Duration = Duration::from_secs(4);

/// Number of rounds in a probe run. The probes are sent repeatedly because a busy host loses some.
const ROUNDS: u32 = 6;
/// Delay after each round of probes.
const PAUSE: Duration = Duration::from_millis(150);

/// Number of rounds that send probes of all sizes. The remaining rounds send only the smallest and the largest.
const WHOLE_ROUNDS: u32 = 3;

/// IP packet sizes to probe: one small size, and the MTUs of common network types.
const PACKET_BYTES: [u32; 16] =
    [128, 576, 1280, 1350, 1400, 1420, 1450, 1460, 1476, 1480, 1492, 1500, 4000, 8000, 8900, 9000];

const ETHERNET_BYTES: u32 = ethernet::HEADER_BYTES as u32;

/// Time for which a run with [`Scope::OneRound`] waits for its probes to arrive.
const ARRIVAL_TIME: Duration = Duration::from_millis(100);

/// The checks of a probe run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Scope {
    /// One round of the smallest and the largest probes, which is enough to show that a path works.
    OneRound,
    /// All rounds, with a packet capture that shows where probes are lost.
    Tunnels,
    /// The tunnels, the DNS servers and the node's other faults.
    #[default]
    All,
}

impl Scope {
    pub fn is_all(&self) -> bool {
        *self == Scope::All
    }
}

/// The nodes that one node probes, or `None` for all.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peers(pub Option<Vec<NodeId>>);

impl Peers {
    pub fn is_all(&self) -> bool {
        self.0.is_none()
    }

    pub fn contains(&self, node: NodeId) -> bool {
        self.0.as_ref().is_none_or(|nodes| nodes.contains(&node))
    }
}

/// The result of a probe run on one node. Default values are not serialized, to keep the result within the reply size limit even
/// in the largest cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Underlay {
    /// Whether the run has finished.
    pub is_over: bool,
    /// The node's tunnel endpoint, or `None` if it has no tunnels.
    pub vtep: Option<SocketAddr>,
    /// Size of the largest packets that the node sends to other hosts.
    pub mtu: u32,
    pub sent: Vec<Sent>,
    pub arrived: Vec<Arrived>,
    /// Always `true`. Without it, 1.0.0-rc.1 would not report lost probes of VXLAN devices.
    pub tells_devices: bool,
    /// Nodes whose probes were captured on the interface that carries the tunnels, before the firewall. This is collected only if
    /// some probes were not delivered.
    pub seen: Vec<NodeId>,
    /// MAC address of another machine that also uses the tunnel endpoint's IP address.
    pub rival: Option<MacAddr>,
    pub silent_name_servers: Vec<SocketAddr>,
    /// Nodes that did not answer an encrypted packet during the run. Empty if the cluster has no encrypted network.
    pub silent_encrypted: Vec<NodeId>,
    #[serde(skip)]
    pub scope: Scope,
    #[serde(skip)]
    pub peers: Peers,
    /// This node's switch ports that were down when the probe run started.
    #[serde(skip)]
    pub down: Vec<PortId>,
    /// This node's DNS servers that respond only with errors.
    #[serde(skip)]
    pub useless_name_servers: Vec<(SocketAddr, Fault)>,
    /// Faulty DNS servers that this node's containers use.
    #[serde(skip)]
    pub faulty_for_containers: Vec<(ContainerServer, Fault)>,
}

/// The probes sent to one other node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sent {
    pub to: NodeId,
    pub vtep: IpAddr,
    /// The errno(3) value from sending the smallest probe, if every attempt failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<i32>,
    /// The source address that the kernel's VXLAN device uses, if it differs from the tunnel endpoint.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub other_source: Option<IpAddr>,
    /// Whether the kernel's VXLAN device also sent probes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_by_device: bool,
}

/// The probes received from one other node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Arrived {
    pub from: NodeId,
    pub source: IpAddr,
    /// Size of the largest packet received.
    pub packet_bytes: u32,
    /// Whether these probes were sent by that node's kernel VXLAN device.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_by_device: bool,
}

/// Results of probe runs, by run ID.
#[derive(Debug, Default)]
pub struct ProbeRuns(Mutex<BTreeMap<u64, Underlay>>);

impl ProbeRuns {
    /// Starts a probe run. `down` lists the ports that are currently down, and `name_servers` the containers' DNS servers to
    /// test. Returns `false` if too many runs are in progress.
    pub fn start(
        self: &Arc<Self>,
        daemon: &Arc<Daemon>,
        run_id: u64,
        scope: Scope,
        peers: Peers,
        down: Vec<PortId>,
        name_servers: ContainerServers,
    ) -> bool {
        {
            let mut runs = lock(&self.0);
            // Another node repeats its request if the reply was lost.
            if runs.contains_key(&run_id) {
                return true;
            }

            // Single rounds are cheap, and a monitoring system may request one from every node at the same time.
            let running =
                runs.values().filter(|result| !result.is_over && result.scope != Scope::OneRound).count();
            if (running >= RUNS_MAX && scope != Scope::OneRound) || runs.len() >= RESULTS_MAX {
                return false;
            }
            runs.insert(run_id, Underlay { scope, ..Underlay::default() });
        }

        let runs = Arc::clone(self);
        let daemon = Arc::clone(daemon);
        let begun = Instant::now();
        encryption::start_check(&daemon, &peers);

        tokio::spawn(async move {
            let (mut found, faulty, faulty_for_containers) = tokio::join!(
                run(&daemon, run_id, scope, &peers),
                async { if scope.is_all() { name_servers::faulty(&daemon).await } else { Vec::new() } },
                name_servers::faulty_for_containers(name_servers)
            );

            let (silent, useless): (Vec<_>, Vec<_>) =
                faulty.into_iter().partition(|(_, fault)| *fault == Fault::Silent);
            found.silent_name_servers = silent.into_iter().map(|(server, _)| server).collect();
            (found.useless_name_servers, found.faulty_for_containers) = (useless, faulty_for_containers);
            found.silent_encrypted = encryption::silent_since(&daemon, begun);
            found.silent_encrypted.retain(|node| peers.contains(*node));
            (found.is_over, found.scope, found.peers, found.down) = (true, scope, peers, down);

            lock(&runs.0).insert(run_id, found);
            sleep(KEPT).await;
            lock(&runs.0).remove(&run_id);
        });

        true
    }

    /// Returns the current result of a probe run, or `None` if the run was not started here or has expired.
    pub fn result(&self, daemon: &Daemon, run_id: u64) -> Option<Underlay> {
        let found = lock(&self.0).get(&run_id).cloned()?;
        Some(Underlay { arrived: arrived(daemon, run_id), ..found })
    }
}

async fn run(daemon: &Arc<Daemon>, run_id: u64, scope: Scope, peers: &Peers) -> Underlay {
    let seen = daemon.snapshot();
    let me = seen.node.and_then(|node| seen.shared.node(node));

    // Behind a NAT, the local address differs from the address that the other nodes know.
    let Some((me, local)) = me.zip(daemon.dataplane.underlay_address()) else {
        // A node without VXLAN must still wait for the replies to its encrypted probes.
        if me.is_some() && seen.shared.has_encrypted_network() {
            sleep(if scope == Scope::OneRound { ARRIVAL_TIME } else { PAUSE * ROUNDS }).await;
        }
        return Underlay::default();
    };

    let others = seen
        .shared
        .nodes()
        .filter(|node| node.id != me.id && !node.info.is_behind_nat && peers.contains(node.id));
    let others: Vec<(NodeId, IpAddr)> = others.map(|node| (node.id, node.info.vtep)).collect();
    let count = others.len();
    let mtu = daemon.settings().underlay_mtu;

    let asking = async {
        let IpAddr::V4(local) = local else { return None };
        if local.is_loopback() || !scope.is_all() {
            None
        } else {
            try_capture(move || capture::rival(local, PAUSE * 4)).await
        }
    };

    let watching = async {
        if scope == Scope::OneRound {
            return None;
        }

        sleep(PAUSE * 2).await;
        let is_lacking =
            arrived(daemon, run_id).iter().filter(|arrived| !arrived.is_by_device).count() < count;
        let watch = move || capture::senders(local, run_id, PAUSE * (ROUNDS - 2));
        if is_lacking { try_capture(watch).await } else { None }
    };

    let probe = Probe { run_id, sender: me.id, is_by_device: false };
    let (sent, rival, seen) =
        tokio::join!(send_all(daemon, probe, scope, local, mtu, others), asking, watching);

    Underlay {
        vtep: Some((me.info.vtep, daemon.config.vxlan_port).into()),
        mtu,
        sent,
        tells_devices: true,
        seen: seen.into_iter().flatten().collect(),
        rival: rival.flatten(),
        ..Underlay::default()
    }
}

/// Runs a blocking check on the host interface that carries the VXLAN tunnels. Returns `None` if the check fails, for example
/// because a rootless daemon lacks the privileges.
async fn try_capture<T: Send + 'static>(check: impl FnOnce() -> io::Result<T> + Send + 'static) -> Option<T> {
    let found = blocking(check).await;
    found
        .inspect_err(|error| tracing::debug!(%error, "cannot inspect the interface that carries the tunnels"))
        .ok()
}

/// Sends probes to the other nodes, which takes almost one second.
async fn send_all(
    daemon: &Arc<Daemon>,
    probe: Probe,
    scope: Scope,
    local: IpAddr,
    mtu: u32,
    others: Vec<(NodeId, IpAddr)>,
) -> Vec<Sent> {
    let lengths: Vec<u32> = PACKET_BYTES.into_iter().filter(|bytes| *bytes < mtu).chain([mtu]).collect();
    let ends = [PACKET_BYTES[0], mtu];

    let unsent = |(to, vtep)| Sent { to, vtep, error: Some(0), other_source: None, is_by_device: false };
    let mut all: Vec<Sent> = others.into_iter().map(unsent).collect();

    let (rounds, pause) =
        if scope == Scope::OneRound { (ROUNDS - 1..ROUNDS, ARRIVAL_TIME) } else { (0..ROUNDS, PAUSE) };
    for round in rounds {
        let lengths = if round < WHOLE_ROUNDS { &lengths[..] } else { &ends[..] };
        for sent in &mut all {
            let error = send(daemon, probe, sent.vtep, lengths, round);
            // Keep the error only if sending has failed in every round.
            sent.error = sent.error.and(error);

            // The VXLAN device can send only with the IP version of its own address.
            let is_sent =
                sent.vtep.is_ipv6() == local.is_ipv6() && send_by_device(daemon, probe, sent.vtep, round);
            sent.is_by_device |= is_sent;
        }
        sleep(pause).await;
    }

    if !daemon.fabrics.ebpf.as_ref().is_ok_and(Fabric::has_tunnel) {
        return all;
    }
    blocking(move || {
        for sent in &mut all {
            sent.other_source = source_to(sent.vtep).filter(|source| *source != local);
        }
        all
    })
    .await
}

/// Sends one probe packet of each size in `lengths` to another host. Returns the errno value if the first size, which is the
/// smallest, could not be sent. `flow` selects the UDP source port, as it does for container traffic.
fn send(daemon: &Daemon, probe: Probe, to: IpAddr, lengths: &[u32], flow: u32) -> Option<i32> {
    let mut error = None;
    for bytes in lengths.iter().rev() {
        let datagram = probe.to_datagram(frame_bytes(*bytes, to));
        let sent = daemon.dataplane.send_datagram(to, flow, &datagram);
        error = sent.and_then(Result::err).map(|error| error.raw_os_error().unwrap_or_default());
    }
    error
}

/// Sends a small probe through the kernel's VXLAN device. Returns whether it was sent.
fn send_by_device(daemon: &Daemon, probe: Probe, to: IpAddr, flow: u32) -> bool {
    let Ok(fabric) = &daemon.fabrics.ebpf else { return false };
    // The upper bits of the flow hash select the VXLAN device's UDP source port. These values avoid the ports of vswitchd's own
    // sockets.
    let flow_hash = (flow % 8) << 28;
    let frame = Probe { is_by_device: true, ..probe }.to_frame(frame_bytes(PACKET_BYTES[0], to));
    let sent = fabric.send_probe(&daemon.dataplane, to, flow_hash, frame);
    sent.is_some_and(|sent| sent.is_ok())
}

/// Returns the length of the inner frame that yields a VXLAN packet of `packet_bytes` to the host `to`.
fn frame_bytes(packet_bytes: u32, to: IpAddr) -> usize {
    (packet_bytes + ETHERNET_BYTES - overhead_bytes(to)) as usize
}

/// Returns the source address that the kernel chooses for packets to another host.
fn source_to(vtep: IpAddr) -> Option<IpAddr> {
    netlink::resolve_route(&NetNs::current().ok()?, vtep).ok()??.source
}

/// Summarizes the probes received so far, with one row per node, sending method and source address.
fn arrived(daemon: &Daemon, run_id: u64) -> Vec<Arrived> {
    let mut longest = BTreeMap::new();
    for note in daemon.dataplane.probes(run_id) {
        let Probe { sender, is_by_device, .. } = note.probe;
        let frame_bytes = longest.entry((sender, is_by_device, note.from)).or_insert(0);
        *frame_bytes = note.frame_bytes.max(*frame_bytes);
    }
    let row = |((from, is_by_device, source), frame_bytes): ((NodeId, bool, IpAddr), usize)| Arrived {
        from,
        source,
        is_by_device,
        packet_bytes: frame_bytes as u32 - ETHERNET_BYTES + overhead_bytes(source),
    };
    longest.into_iter().map(row).collect()
}

#[cfg(test)]
mod tests {
    use std::net::Ipv6Addr;

    use super::*;
    use vswitch_consensus::observer::OBSERVATION_BYTES_MAX;
    use vswitch_state::shared::NODES_MAX;

    #[test]
    fn the_result_of_the_largest_cluster_fits_into_an_answer() {
        let vtep = |node: u16| IpAddr::from(Ipv6Addr::new(0x2001, 0xdb8, 0x10, 8, 0, 0, 0, node));
        let others = || (1..NODES_MAX as u16).map(|node| (NodeId(node.into()), vtep(node)));
        let arrived = |is_by_device| {
            others().map(move |(from, source)| Arrived { from, source, packet_bytes: 1500, is_by_device })
        };
        let sent =
            others().map(|(to, vtep)| Sent { to, vtep, error: None, other_source: None, is_by_device: true });
        let result = Underlay {
            sent: sent.collect(),
            arrived: arrived(false).chain(arrived(true)).collect(),
            ..Underlay::default()
        };
        let text = serde_json::to_vec(&result).unwrap();
        // Leave space for the findings too.
        assert!(text.len() < OBSERVATION_BYTES_MAX * 15 / 16, "{}", text.len());
        assert_eq!(serde_json::from_slice::<Underlay>(&text).unwrap(), result);
    }
}
