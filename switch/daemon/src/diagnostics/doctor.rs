//! The `doctor` command, which looks for faults that keep containers from reaching each other: on the hosts, in the network
//! between them, and in the cluster. It changes nothing.
//!
//! Each node reports its [current faults](crate::read::faults) and the results of an [underlay probe](crate::paths::underlay_probe).
//! [`findings`] turns the probe results into findings. The problems that
//! [`health`](vswitch_consensus::service::ClusterHandle::health) reports about the cluster are added to them.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use vswitch_proto::api::{
    ALL_PATHS_NODES_MAX, Diagnosis, Error, ErrorKind, Finding, Problem, ProblemArea, Severity,
};
use vswitch_proto::id::{Name, NodeId, PortId};

use super::cluster_ports;
use super::query::{self, Query};
use super::report::{FINDINGS_MAX, HealthFinding, Report, Unseen, add_answer, add_known, finish, of_cluster};
use crate::config::Ports;
use crate::control::Control;
use crate::dns::docker::DockerDns;
use crate::host::{Host, docker_user};
use crate::paths::underlay_probe::{Peers, ProbeRuns, Scope, Underlay};
use crate::paths::{encryption, tunnels};
use crate::read::faults::{self, Fault, FaultKind};
use crate::read::locations::Locations;
use crate::read::{switch, vm};
use crate::shared::{Daemon, error, random_bytes};
use findings::{NodeProbes, exposure, from_probes, vxlan_severity};
use vswitch_datapath::forward::DropReason;
use vswitch_datapath::frame::summary::Summary;
use vswitch_dataplane::drop_samples::{DropPlace, DropSample};
use vswitch_sys::process;

mod findings;
pub mod health;
mod mtu;
mod name_servers;
pub mod nat;

/// Timeout for other nodes to start the underlay probe. A node handles one query at a time, so the timeout allows for a
/// [`verify`](super::verify) query that is already running.
const BEGIN_TIMEOUT: Duration = Duration::from_millis(2500);

/// Timeout for collecting the probe results of all nodes.
const RESULTS_TIMEOUT: Duration = Duration::from_millis(4500);
/// Timeout for one node's response to a request for its probe results.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(1000);
/// Interval between requests for the probe results.
const PAUSE: Duration = Duration::from_millis(150);

// Every node that has started the probe must be queried at least once.
const _: () = assert!(BEGIN_TIMEOUT.as_millis() + ANSWER_TIMEOUT.as_millis() <= RESULTS_TIMEOUT.as_millis());

/// Error message of a node that is already running the maximum number of probes.
const BUSY: &str = "too many diagnostic checks are running: try again in a few seconds";

/// Maximum age of the dropped frames that `doctor` reports.
const RECENT: Duration = Duration::from_secs(60);

/// Drop reasons that `doctor` reports, because healthy containers and hosts never cause them.
const REPORTED: [DropReason; 17] = [
    DropReason::Oversized,
    DropReason::StormControl,
    DropReason::BadSource,
    DropReason::BadVxlan,
    DropReason::UnknownVtep,
    DropReason::NotAuthentic,
    DropReason::WrongEncryption,
    DropReason::TunnelTooBig,
    DropReason::UnderlayRefused,
    DropReason::GuardMac,
    DropReason::GuardIp,
    DropReason::GuardArp,
    DropReason::GuardNd,
    DropReason::GuardRouter,
    DropReason::GuardDhcp,
    DropReason::GuardLan,
    DropReason::AddressConflict,
];

/// Minimum file descriptor limit that is enough for hundreds of containers with published ports.
const DESCRIPTORS_MIN: u64 = 4096;

/// The results that a node reports after an underlay probe.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Facts {
    /// Faults that the node found on its own host. Empty until the probe has finished.
    pub own: Diagnosis,
    /// Always `true`. Without it, 1.0.0-rc.1 would list this node's problems twice.
    pub is_complete: bool,
    pub underlay: Underlay,
}

/// Diagnoses this node and all other nodes of its cluster.
///
/// # Errors
/// Fails if too many diagnoses are already running.
pub async fn doctor(control: &Control, all_paths: bool) -> Result<Diagnosis, Error> {
    let daemon = &control.daemon;
    let run_id = u64::from_be_bytes(random_bytes());
    if !begin(daemon, &control.host, &control.probes, run_id, Scope::All, Peers::default()).await {
        return Err(error(ErrorKind::Conflict, BUSY));
    }
    let probed = probe_cluster(control, run_id, Scope::All, query::others(daemon), all_paths);
    let (health, (mut all, results)) = tokio::join!(of_cluster(daemon), probed);
    all.findings.extend(from_probes(&results, vxlan_severity(&daemon.cluster.state())));
    all.findings.extend(exposure(&daemon.cluster.state(), &results));

    let mut known = health.findings;
    // The findings of a node that has answered include its problems.
    for node in health.nodes.into_iter().filter(|node| !all.nodes.contains(&node.name)) {
        for Problem { severity, message, .. } in node.problems {
            known.push(HealthFinding::new(severity, format!("node {}: {message}", node.name)));
        }
    }
    add_known(&mut all, known);
    Ok(finish(all))
}

/// Starts an underlay probe on this node. Returns `false` if too many probes are already running.
pub async fn begin(
    daemon: &Arc<Daemon>,
    host: &Arc<Host>,
    probes: &Arc<ProbeRuns>,
    run_id: u64,
    scope: Scope,
    peers: Peers,
) -> bool {
    if !scope.is_all() {
        return probes.start(daemon, run_id, scope, peers, Vec::new(), Vec::new());
    }
    let namespaces = Arc::clone(&host.namespaces);
    let read = daemon.blocking(move |daemon| {
        let servers = name_servers::to_be_asked(daemon, &namespaces, &daemon.snapshot());
        (switch::ports(daemon), servers)
    });
    let (ports, servers) = read.await;
    let down = ports.iter().filter(|port| !port.up).map(|port| port.id).collect();
    probes.start(daemon, run_id, scope, peers, down, servers)
}

/// Starts the probe on the given other nodes, and collects the results once it has finished everywhere.
async fn probe_cluster(
    control: &Control,
    run_id: u64,
    scope: Scope,
    nodes: Vec<(NodeId, Name)>,
    all_paths: bool,
) -> (Report, Vec<NodeProbes>) {
    let daemon = &control.daemon;
    let own = (control.daemon.cluster.node(), control.daemon.cluster.name());
    let deadline = Instant::now() + RESULTS_TIMEOUT;
    let shared = daemon.cluster.state();

    // Nodes behind NAT send no VXLAN probes, so they are no partners for the others.
    let (homes, servers): (Vec<_>, Vec<_>) = (nodes.iter().map(|(node, _)| *node))
        .partition(|node| shared.node(*node).is_some_and(|node| node.info.is_behind_nat));
    let is_sampled = !all_paths && nodes.len() >= ALL_PATHS_NODES_MAX;
    let peers = |node| {
        let partners = [&homes, &servers].into_iter().flat_map(|nodes| group_of(nodes, node));
        Peers(is_sampled.then(|| partners.copied().chain(own.0).collect()))
    };

    let begin = |node| Query::StartProbe { run_id, scope, peers: peers(node) };
    let begun = query::ask_each::<bool>(daemon, nodes, begin, BEGIN_TIMEOUT).await;

    let mut all = Report::default();
    let mut results = Vec::new();
    let mut others = Vec::new();
    for (node, name, begun) in begun {
        match begun {
            Ok(true) => others.push((node, name)),
            Ok(false) => all.unseen.push(Unseen::Other(format!("node {name} was not checked: {BUSY}"))),
            Err(reason) => add_answer(&mut all, &name, Err(reason)),
        }
    }

    let question = Query::Facts { run_id };
    let answers = loop {
        let others = query::ask_all::<Facts>(daemon, others.clone(), &question, ANSWER_TIMEOUT);
        let (here, mut answers) =
            tokio::join!(facts(daemon, &control.host, &control.probes, &control.docker_dns, run_id), others);
        let node = own.0.unwrap_or(NodeId(0));
        answers.push((node, own.1.clone(), Ok(here.unwrap_or_default())));

        let is_over = answers.iter().all(|(.., told)| told.as_ref().is_ok_and(|told| told.underlay.is_over));
        // Poll again only if the next response would arrive before the deadline.
        if is_over || Instant::now() + PAUSE + ANSWER_TIMEOUT > deadline {
            break answers;
        }
        sleep(PAUSE).await;
    };

    for (node, name, answer) in answers {
        match answer {
            Ok(Facts { own, underlay, .. }) if underlay.is_over => {
                add_answer(&mut all, &name, Ok(own));
                results.push(NodeProbes { node, name, underlay });
            }
            Ok(_) => all.unseen.push(Unseen::Other(format!("node {name} was not checked: it took too long"))),
            Err(reason) => add_answer(&mut all, &name, Err(reason)),
        }
    }

    (all, results)
}

/// Divides `nodes` into pairs, of which the last may have three members, and returns that of `node`. The sample of the paths is thus
/// the same in every run, so that an alert does not flap.
fn group_of(nodes: &[NodeId], node: NodeId) -> &[NodeId] {
    let Some(at) = nodes.iter().position(|other| *other == node) else { return &[] };
    let last = nodes.len().saturating_sub(2) / 2 * 2;
    if at >= last { &nodes[last..] } else { &nodes[at / 2 * 2..][..2] }
}

/// Returns this node's results for the underlay probe with the ID `run_id`, and the faults found on this host. Returns `None` if
/// this node does not know that probe.
pub async fn facts(
    daemon: &Arc<Daemon>,
    host: &Arc<Host>,
    probes: &ProbeRuns,
    docker_dns: &Arc<DockerDns>,
    run_id: u64,
) -> Option<Facts> {
    let mut underlay = probes.result(daemon, run_id)?;
    // The lost probes of a node that has moved say nothing about routes or firewalls. The node reports the move itself.
    if underlay.vtep.take_if(|vtep| tunnels::moved_to(vtep.ip(), daemon).is_some()).is_some() {
        underlay.sent.clear();
    }

    if !underlay.is_over || !underlay.scope.is_all() {
        return Some(Facts { underlay, ..Facts::default() });
    }

    let mut known = known_faults(daemon, underlay.down.clone()).await;
    let knows_encryption_error = known.iter().any(|fault| fault.is_error_in(ProblemArea::Encryption));
    let silent_peers = encryption::check_result(daemon, &underlay.peers, knows_encryption_error).await;
    // A path that nothing needs yet is only a warning in the list, but fails the probe.
    if silent_peers.is_some() && !knows_encryption_error {
        known.retain(|fault| fault.kind != FaultKind::Area(ProblemArea::Encryption));
    }

    let (of_containers, known): (Vec<_>, Vec<_>) =
        known.into_iter().partition(|fault| fault.kind == FaultKind::Container);
    let mut faults: Vec<_> = known.into_iter().map(|fault| (fault.severity, fault.message)).collect();

    faults.extend(daemon.blocking(recent_drops).await);
    faults.extend(mtu::too_large(daemon, host).await.into_iter().map(|line| (Severity::Warning, line)));
    faults.extend(docker_dns.warning().await.map(|line| (Severity::Warning, line)));
    faults.extend(silent_peers.map(|line| (Severity::Error, line)));

    let seen = daemon.snapshot();
    let refusals = daemon.allocator.recent_refusals(&seen.shared, daemon.started_at.elapsed());
    faults.extend(
        refusals.into_iter().chain(daemon.allocator.renumbered()).map(|line| (Severity::Error, line)),
    );
    let misrouted = cluster_ports::misrouted(seen.view(), &host.namespaces).await;
    faults.extend(misrouted.into_iter().map(|line| (Severity::Warning, line)));
    faults.extend(advice(daemon, host).map(|line| (Severity::Warning, line)));
    let for_guests = daemon.blocking(|daemon| vm::ports_advice(daemon, daemon.snapshot().view())).await;
    faults.extend(for_guests.map(|line| (Severity::Warning, line)));

    // Containers can cause many warnings. They come last, so that truncation does not hide other faults.
    let useless = underlay.useless_name_servers.iter().map(|(server, fault)| {
        format!(
            "DNS server {} {fault}, so containers cannot resolve external names through it: fix /etc/resolv.conf or that server",
            server.ip()
        )
    });
    let servers = useless.chain(name_servers::faulty(&underlay.faulty_for_containers));
    faults.extend(servers.map(|line| (Severity::Warning, line)));
    faults.extend(of_containers.into_iter().map(|fault| (fault.severity, fault.message)));
    faults.extend(docker_dns.ambiguous_names().await.into_iter().map(|line| (Severity::Warning, line)));
    faults.truncate(FINDINGS_MAX);

    let name = daemon.cluster.name();
    let finding = |(severity, message)| Finding { node: Some(name.clone()), severity, message };
    let findings = faults.into_iter().map(finding).collect();
    let own = Diagnosis { findings, nodes: vec![name.clone()], unseen: Vec::new() };
    Some(Facts { own, is_complete: true, underlay })
}

/// Returns this node's current faults, except for those that `doctor` tests itself. `down` lists the ports that were down when the
/// probe began.
async fn known_faults(daemon: &Arc<Daemon>, down: Vec<PortId>) -> Vec<Fault> {
    docker_user::refresh(daemon).await;
    let cluster = daemon.cluster.status(true).await;
    let mut known = daemon
        .blocking(move |daemon| {
            let mut ports = switch::ports(daemon);
            for port in &mut ports {
                // A port appears in the state before its interface is created. Do not report such a port as down.
                port.up |= !down.contains(&port.id);
            }
            faults::current(daemon, &ports, &cluster)
        })
        .await;

    // The underlay probe and the health check's request to the leader are more recent than the list, and also find the cause.
    known.retain(|fault| {
        !matches!(fault.kind, FaultKind::BlockedVxlan | FaultKind::NoQuorum | FaultKind::Fenced)
    });
    known
}

/// Returns advice on the host's setup.
fn advice(daemon: &Daemon, host: &Host) -> impl Iterator<Item = String> + use<> {
    let has_hidden_containers = !host.namespaces.init_processes.is_empty();
    let private_mounts = has_hidden_containers.then(|| PRIVATE_MOUNTS.into());
    [private_mounts, slow_path(daemon), few_descriptors()].into_iter().flatten()
}

const PRIVATE_MOUNTS: &str = "Docker Engine runs in its own mount namespace (snap, PrivateMounts=), so vswitchd can find the \
    network namespaces of its containers only while Docker responds: run Docker in the host's mount namespace, for example by \
    setting PrivateMounts=no with `systemctl edit docker`";

fn few_descriptors() -> Option<String> {
    let most = process::descriptors_max();
    (most < DESCRIPTORS_MIN).then(|| {
        format!(
            "vswitchd is limited to {most} file descriptors, which a few hundred connections can exhaust: raise \
             LimitNOFILE= in its systemd unit"
        )
    })
}

/// Returns a warning if the fast path is unavailable only because this host lacks a required feature.
fn slow_path(daemon: &Daemon) -> Option<String> {
    let reason = daemon.fabrics.ebpf.as_ref().err()?;
    let is_lack = daemon.config.ports == Ports::Auto && !daemon.config.is_of_user;
    is_lack.then(|| format!("all frames are forwarded in userspace, which is slower: {reason}"))
}

/// Reports recent drops that indicate a fault, with one line for each reason and location.
fn recent_drops(daemon: &Daemon) -> Vec<(Severity, String)> {
    let seen = daemon.snapshot();
    let locations = Locations(seen.view());
    let tables = daemon.dataplane.tables();
    let now = SystemTime::now();

    let is_reported = |note: &DropSample| {
        let is_recent = now.duration_since(note.at).unwrap_or_default() < RECENT;
        // A node that has just joined may send frames before this node learns about it.
        let is_known = matches!(note.place, DropPlace::FromHost(vtep) if tables.vteps.contains(&vtep));
        is_recent && REPORTED.contains(&note.reason) && !(is_known && note.reason == DropReason::UnknownVtep)
    };

    let line = |note: DropSample| {
        let reason = note.reason;
        // Only the frame itself identifies a machine on the LAN.
        let claim = (reason == DropReason::AddressConflict).then(|| format!(" ({})", Summary(note.bytes())));
        let line = format!(
            "{} {}{}: {} {}",
            reason.name(),
            locations.drop(note.place),
            claim.unwrap_or_default(),
            reason.cause(),
            reason.remedy()
        );
        (severity(reason), line)
    };

    let mut lines: Vec<(Severity, String)> =
        daemon.dataplane.drops_after(0).into_iter().filter(is_reported).map(line).collect();
    lines.sort();
    lines.dedup();
    lines
}

/// Returns the severity of a drop reason. Drops that any remote host can trigger are only warnings, because they do not prove a
/// fault on this node.
fn severity(reason: DropReason) -> Severity {
    match reason {
        DropReason::BadVxlan
        | DropReason::UnknownVtep
        | DropReason::NotAuthentic
        | DropReason::WrongEncryption => Severity::Warning,
        _ => Severity::Error,
    }
}
