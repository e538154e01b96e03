//! Trials of the network between the hosts: each node sends datagrams of several lengths from the sockets of its tunnels to all others,
//! and tells which have arrived. They come as frames of other hosts do: to the kernel's VXLAN device, or to the workers. That device
//! sends some, too.
//!
//! A trial takes a second, and is forgotten a few seconds later. It changes nothing on the host.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::sleep;
use vswitch_proto::id::{MacAddr, NodeId, PortId};
use vswitch_proto::wire::ethernet;
use vswitch_proto::wire::vxlan::overhead_bytes;

use super::name_servers::{ContainerServer, ContainerServers, Fault};
use super::{Host, blocking, name_servers, underlay_watch};
use crate::shared::Daemon;
use crate::shared::fabric::Fabric;
use vswitch_datapath::frame::probe::Probe;
use vswitch_dataplane::netlink;
use vswitch_sys::lock;
use vswitch_sys::netns::NetNs;

/// Trials that are under way at the same time, and results that are kept.
const TRIALS_MAX: usize = 8;
const RESULTS_MAX: usize = 256;

/// Time for which the result of a trial is kept.
const KEPT: Duration = Duration::from_secs(4);

/// Times that datagrams are sent, and the pause after each: a busy host loses some.
const ROUNDS: u32 = 6;
const PAUSE: Duration = Duration::from_millis(150);

/// Rounds with datagrams of all lengths. In the others there are the shortest and the longest one only.
const WHOLE_ROUNDS: u32 = 3;

/// Lengths of IP packets: a short one, and those that common kinds of networks take.
const PACKET_BYTES: [u32; 16] =
    [128, 576, 1280, 1350, 1400, 1420, 1450, 1460, 1476, 1480, 1492, 1500, 4000, 8000, 8900, 9000];

const ETHERNET_BYTES: u32 = ethernet::HEADER_BYTES as u32;

/// Result of a trial on one node. In the largest cluster it fits into an answer only without what is usual.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Underlay {
    /// Whether nothing more is to come.
    pub is_over: bool,
    /// The tunnel endpoint; `None` without tunnels.
    pub vtep: Option<SocketAddr>,
    /// Length of the longest packets to other hosts.
    pub mtu: u32,
    pub sent: Vec<Sent>,
    pub arrived: Vec<Arrived>,
    /// Whether those of VXLAN devices are told from others, which earlier versions do not.
    pub tells_devices: bool,
    /// Nodes whose datagrams came to the interface, where some did not arrive.
    pub seen: Vec<NodeId>,
    /// MAC address of another machine that has the tunnel endpoint's address.
    pub rival: Option<MacAddr>,
    pub silent_name_servers: Vec<SocketAddr>,
    /// Ports of this node that were down when the trial began.
    #[serde(skip)]
    pub down: Vec<PortId>,
    /// Name servers of this node that answer, and of no use.
    #[serde(skip)]
    pub useless_name_servers: Vec<(SocketAddr, Fault)>,
    /// Faulty name servers of this node's containers.
    #[serde(skip)]
    pub faulty_for_containers: Vec<(ContainerServer, Fault)>,
}

/// Datagrams to another node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sent {
    pub to: NodeId,
    pub vtep: IpAddr,
    /// Error of the shortest one (errno(3)), if none was sent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<i32>,
    /// Source address that the kernel's VXLAN device uses, if it is not the tunnel endpoint's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub other_source: Option<IpAddr>,
    /// Whether that device has sent some.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_by_device: bool,
}

/// Datagrams of another node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Arrived {
    pub from: NodeId,
    pub source: IpAddr,
    /// Length of the longest packet.
    pub packet_bytes: u32,
    /// Whether they are those of the kernel's VXLAN device there.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_by_device: bool,
}

/// Results by the numbers of the trials.
#[derive(Debug, Default)]
pub struct Trials(Mutex<BTreeMap<u64, Underlay>>);

impl Host {
    /// Begins a trial, while these ports are down and containers have these name servers. Returns false if there are too many.
    pub fn begin_trial(
        self: &Arc<Host>,
        trial: u64,
        down: Vec<PortId>,
        name_servers: ContainerServers,
    ) -> bool {
        {
            let mut trials = lock(&self.trials.0);
            // Another node asks again if it has lost the answer.
            if trials.contains_key(&trial) {
                return true;
            }
            let running = trials.values().filter(|result| !result.is_over).count();
            if running >= TRIALS_MAX || trials.len() >= RESULTS_MAX {
                return false;
            }
            trials.insert(trial, Underlay::default());
        }
        let host = Arc::clone(self);
        tokio::spawn(async move {
            let (mut found, faulty, faulty_for_containers) = tokio::join!(
                try_underlay(&host.daemon, trial),
                name_servers::faulty(&host.daemon),
                name_servers::faulty_for_containers(name_servers)
            );
            let (silent, useless): (Vec<_>, Vec<_>) =
                faulty.into_iter().partition(|(_, fault)| *fault == Fault::Silent);
            found.silent_name_servers = silent.into_iter().map(|(server, _)| server).collect();
            (found.useless_name_servers, found.faulty_for_containers) = (useless, faulty_for_containers);
            (found.is_over, found.down) = (true, down);
            lock(&host.trials.0).insert(trial, found);
            sleep(KEPT).await;
            lock(&host.trials.0).remove(&trial);
        });
        true
    }

    /// Result of a trial up to now; `None` if it was not begun here, or is forgotten.
    pub fn trial(&self, trial: u64) -> Option<Underlay> {
        let found = lock(&self.trials.0).get(&trial).cloned()?;
        Some(Underlay { arrived: arrived(&self.daemon, trial), ..found })
    }
}

async fn try_underlay(daemon: &Arc<Daemon>, trial: u64) -> Underlay {
    let seen = daemon.snapshot();
    let me = seen.node.and_then(|node| seen.shared.node(node));
    // Behind a NAT, the local address is not the one that the other nodes know.
    let Some((me, own)) = me.zip(daemon.dataplane.underlay_address()) else { return Underlay::default() };
    let others = seen.shared.nodes().filter(|node| node.id != me.id);
    let others: Vec<(NodeId, IpAddr)> = others.map(|node| (node.id, node.info.vtep)).collect();
    let count = others.len();
    let mtu = daemon.settings().underlay_mtu;
    let asking = async {
        let IpAddr::V4(own) = own else { return None };
        if own.is_loopback() { None } else { looked(move || underlay_watch::rival(own, PAUSE * 4)).await }
    };
    let watching = async {
        sleep(PAUSE * 2).await;
        let is_lacking =
            arrived(daemon, trial).iter().filter(|arrived| !arrived.is_by_device).count() < count;
        let watch = move || underlay_watch::senders(own, trial, PAUSE * (ROUNDS - 2));
        if is_lacking { looked(watch).await } else { None }
    };
    let probe = Probe { trial, sender: me.id, is_by_device: false };
    let (sent, rival, seen) = tokio::join!(send_all(daemon, probe, own, mtu, others), asking, watching);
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

/// Result of a look at an interface. An ordinary user's daemon may not look.
async fn looked<T: Send + 'static>(look: impl FnOnce() -> io::Result<T> + Send + 'static) -> Option<T> {
    let found = blocking(look).await;
    found.inspect_err(|error| tracing::debug!(%error, "the interface of the tunnels is not looked at")).ok()
}

/// Sends datagrams to other nodes for most of a second.
async fn send_all(
    daemon: &Arc<Daemon>,
    probe: Probe,
    own: IpAddr,
    mtu: u32,
    others: Vec<(NodeId, IpAddr)>,
) -> Vec<Sent> {
    let lengths: Vec<u32> = PACKET_BYTES.into_iter().filter(|bytes| *bytes < mtu).chain([mtu]).collect();
    let ends = [PACKET_BYTES[0], mtu];
    let unsent = |(to, vtep)| Sent { to, vtep, error: Some(0), other_source: None, is_by_device: false };
    let mut all: Vec<Sent> = others.into_iter().map(unsent).collect();
    for round in 0..ROUNDS {
        let lengths = if round < WHOLE_ROUNDS { &lengths[..] } else { &ends[..] };
        for sent in &mut all {
            let error = send(daemon, probe, sent.vtep, lengths, round);
            // One that was sent is enough.
            sent.error = sent.error.and(error);
            // It sends by the version of IP of its own address.
            let is_sent =
                sent.vtep.is_ipv6() == own.is_ipv6() && send_by_device(daemon, probe, sent.vtep, round);
            sent.is_by_device |= is_sent;
        }
        sleep(PAUSE).await;
    }
    if !daemon.fabric.as_ref().is_ok_and(Fabric::has_tunnel) {
        return all;
    }
    blocking(move || {
        for sent in &mut all {
            sent.other_source = source_to(sent.vtep).filter(|source| *source != own);
        }
        all
    })
    .await
}

/// Sends a datagram for each length of a packet, and returns the error of the shortest one, the first. Each flow has a source port of its
/// own, as those of containers.
fn send(daemon: &Daemon, probe: Probe, to: IpAddr, lengths: &[u32], flow: u32) -> Option<i32> {
    let mut error = None;
    for bytes in lengths.iter().rev() {
        let datagram = probe.to_datagram(frame_bytes(*bytes, to));
        let sent = daemon.dataplane.send_datagram(to, flow, &datagram);
        error = sent.and_then(Result::err).map(|error| error.raw_os_error().unwrap_or_default());
    }
    error
}

/// Sends a short datagram by the kernel's VXLAN device, and returns whether there is one.
fn send_by_device(daemon: &Daemon, probe: Probe, to: IpAddr, flow: u32) -> bool {
    let Ok(fabric) = &daemon.fabric else { return false };
    // The upper bits say how far up in the range the source port is. None of these is one of vswitchd's own sockets.
    let flow_hash = (flow % 8) << 28;
    let frame = Probe { is_by_device: true, ..probe }.to_frame(frame_bytes(PACKET_BYTES[0], to));
    let sent = fabric.send_probe(&daemon.dataplane, to, flow_hash, frame);
    sent.is_some_and(|sent| sent.is_ok())
}

/// Length of the frame in a packet of this length to another host.
fn frame_bytes(packet_bytes: u32, to: IpAddr) -> usize {
    (packet_bytes + ETHERNET_BYTES - overhead_bytes(to)) as usize
}

/// Source address of the kernel for packets to another host.
fn source_to(vtep: IpAddr) -> Option<IpAddr> {
    netlink::resolve_route(&NetNs::current().ok()?, vtep).ok()??.source
}

/// Datagrams of other nodes that have arrived up to now, one row for each node, way of sending and source address.
fn arrived(daemon: &Daemon, trial: u64) -> Vec<Arrived> {
    let mut longest = BTreeMap::new();
    for note in daemon.dataplane.probes(trial) {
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
        // Findings need some room, too.
        assert!(text.len() < OBSERVATION_BYTES_MAX * 15 / 16, "{}", text.len());
        assert_eq!(serde_json::from_slice::<Underlay>(&text).unwrap(), result);
    }
}
