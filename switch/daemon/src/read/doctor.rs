//! Search for what keeps containers from reaching each other: faults of the hosts, of the network between them, and of the cluster.
//! Nothing is changed.
//!
//! Each node tells the faults that it knows of itself, as `info` does, and what a [trial](crate::host::underlay_trial) of the network
//! has shown. [`judge`] makes findings of the latter. What [`health`](vswitch_consensus::service::ClusterHandle::health) says of the
//! cluster is taken over.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use vswitch_proto::api::{Diagnosis, Error, ErrorKind, Finding, Severity};
use vswitch_proto::id::NodeId;

use super::observe::{self, Observation};
use super::places::Places;
use super::verify::{FINDINGS_MAX, add_answer, add_known, finish};
use super::{info, name_servers, switch};
use crate::config::Ports;
use crate::control::Control;
use crate::host::underlay_trial::Underlay;
use crate::host::{Host, blocking};
use crate::shared::{Daemon, error, random_bytes};
use judge::{Tried, judge};
use vswitch_consensus::service::ClusterError;
use vswitch_datapath::forward::DropReason;
use vswitch_dataplane::drop_notes::{DropNote, DropPlace};
use vswitch_sys::process;

mod judge;
pub mod nat;

/// Time for other nodes to begin the trial: more than one [`verify`](super::verify) takes there, since a node answers one question
/// after the other.
const BEGIN_TIMEOUT: Duration = Duration::from_millis(2500);

/// Time until all of them have told their results, that for one answer, and the pause between two questions.
const RESULTS_TIMEOUT: Duration = Duration::from_millis(4500);
const ANSWER_TIMEOUT: Duration = Duration::from_millis(1000);
const PAUSE: Duration = Duration::from_millis(150);

// Nodes that have begun the trial are asked at least once.
const _: () = assert!(BEGIN_TIMEOUT.as_millis() + ANSWER_TIMEOUT.as_millis() <= RESULTS_TIMEOUT.as_millis());

/// Reason why a node takes no part.
const BUSY: &str = "several diagnoses are under way: try again in a few seconds";

/// Age of the dropped frames that are told of.
const RECENT: Duration = Duration::from_secs(60);

/// Reasons for drops that healthy containers and hosts give none for.
const TOLD: [DropReason; 12] = [
    DropReason::StormControl,
    DropReason::BadSource,
    DropReason::BadVxlan,
    DropReason::UnknownVtep,
    DropReason::TunnelTooBig,
    DropReason::UnderlayRefused,
    DropReason::GuardMac,
    DropReason::GuardIp,
    DropReason::GuardArp,
    DropReason::GuardNd,
    DropReason::GuardRouter,
    DropReason::GuardDhcp,
];

/// Fewest descriptors that are enough for hundreds of containers with published ports.
const DESCRIPTORS_MIN: u64 = 4096;

/// Answer of a node after a trial.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Facts {
    /// Faults of the node itself, once the trial is over.
    pub own: Diagnosis,
    pub underlay: Underlay,
}

/// Examines this node and all others of its cluster.
///
/// # Errors
/// When too many do so at the same time.
pub async fn doctor(control: &Control) -> Result<Diagnosis, Error> {
    let daemon = &control.daemon;
    let trial = u64::from_be_bytes(random_bytes());
    if !begin(daemon, &control.host, trial).await {
        return Err(error(ErrorKind::Conflict, BUSY));
    }
    let (health, (mut all, tried)) = tokio::join!(of_cluster(daemon), examine(control, trial));
    all.findings.extend(judge(&tried));
    let is_told = |message: &String| {
        all.findings.iter().any(|finding| match &finding.node {
            Some(node) => *message == format!("node {node}: {}", finding.message),
            None => *message == finding.message,
        })
    };
    let known = health.into_iter().filter(|finding| !is_told(&finding.message)).collect();
    add_known(&mut all, known);
    finish(&mut all);
    Ok(all)
}

/// Begins a trial on this node. Returns false if there are too many.
pub async fn begin(daemon: &Arc<Daemon>, host: &Arc<Host>, trial: u64) -> bool {
    let reading = Arc::clone(daemon);
    let looking = Arc::clone(host);
    let read = blocking(move || {
        let servers = name_servers::to_be_asked(&reading, &looking, &reading.snapshot());
        (switch::ports(&reading), servers)
    });
    let (ports, servers) = read.await;
    let down = ports.iter().filter(|port| !port.up).map(|port| port.id).collect();
    host.begin_trial(trial, down, servers)
}

/// Problems and warnings about the cluster as a whole.
pub(super) async fn of_cluster(daemon: &Daemon) -> Vec<Finding> {
    let finding = |severity| move |message| Finding { node: None, severity, message };
    match daemon.cluster.health().await {
        Ok(health) => {
            let problems = health.problems.into_iter().map(finding(Severity::Error));
            problems.chain(health.warnings.into_iter().map(finding(Severity::Warning))).collect()
        }
        Err(ClusterError::NotInACluster) => Vec::new(),
        Err(error) => vec![finding(Severity::Error)(error.to_string())],
    }
}

/// Has all nodes begin the trial, and collects their facts once it is over everywhere.
async fn examine(control: &Control, trial: u64) -> (Diagnosis, Vec<Tried>) {
    let daemon = &control.daemon;
    let own = (control.daemon.cluster.node(), control.daemon.cluster.name());
    let deadline = Instant::now() + RESULTS_TIMEOUT;
    let begin = Observation::BeginTrial { trial };
    let begun = observe::ask_all::<bool>(daemon, observe::others(daemon), &begin, BEGIN_TIMEOUT).await;
    let mut all = Diagnosis::default();
    let mut tried = Vec::new();
    let mut others = Vec::new();
    for (node, name, begun) in begun {
        match begun {
            Ok(true) => others.push((node, name)),
            Ok(false) => all.unseen.push(format!("node {name} was not looked at: {BUSY}")),
            Err(reason) => add_answer(&mut all, &name, Err(reason)),
        }
    }
    let question = Observation::Facts { trial };
    let answers = loop {
        let others = observe::ask_all::<Facts>(daemon, others.clone(), &question, ANSWER_TIMEOUT);
        let (here, mut answers) = tokio::join!(facts(daemon, &control.host, trial), others);
        let node = own.0.unwrap_or(NodeId(0));
        answers.push((node, own.1.clone(), Ok(here.unwrap_or_default())));
        let is_over = answers.iter().all(|(.., told)| told.as_ref().is_ok_and(|told| told.underlay.is_over));
        // Another answer has to come by then.
        if is_over || Instant::now() + PAUSE + ANSWER_TIMEOUT > deadline {
            break answers;
        }
        sleep(PAUSE).await;
    };
    for (node, name, answer) in answers {
        match answer {
            Ok(Facts { own, underlay }) if underlay.is_over => {
                add_answer(&mut all, &name, Ok(own));
                tried.push(Tried { node, name, underlay });
            }
            Ok(_) => all.unseen.push(format!("node {name} was not looked at: it took too long")),
            Err(reason) => add_answer(&mut all, &name, Err(reason)),
        }
    }
    (all, tried)
}

/// Facts that this node can tell of a trial, and of itself. `None` if it knows nothing of the trial.
pub async fn facts(daemon: &Arc<Daemon>, host: &Arc<Host>, trial: u64) -> Option<Facts> {
    let underlay = host.trial(trial)?;
    if !underlay.is_over {
        return Some(Facts { underlay, ..Facts::default() });
    }
    let has_hidden_containers = !host.first_processes.is_empty();
    let reading = Arc::clone(daemon);
    let down = underlay.down.clone();
    let mut faults = blocking(move || {
        let mut ports = switch::ports(&reading);
        for port in &mut ports {
            // The state has a port before its interface is made.
            port.up |= !down.contains(&port.id) || reading.launches.is_under_way(&port.container_id);
        }
        let mut faults = info::faults(&reading, &ports);
        faults.extend(recent_drops(&reading));
        faults
    })
    .await;
    faults.extend(has_hidden_containers.then(|| (Severity::Warning, OWN_MOUNTS.into())));
    faults.extend(
        [slow_path(daemon), few_descriptors()].into_iter().flatten().map(|line| (Severity::Warning, line)),
    );
    // Containers can cause many of these, which hide no others.
    let useless = underlay.useless_name_servers.iter().map(|(server, fault)| {
        format!(
            "the name server {} {fault}, so containers find no names of the world by it: correct \
             /etc/resolv.conf, or that server",
            server.ip()
        )
    });
    let servers = useless.chain(name_servers::faulty(&underlay.faulty_for_containers));
    faults.extend(servers.map(|line| (Severity::Warning, line)));
    faults.truncate(FINDINGS_MAX);
    let name = daemon.cluster.name();
    let finding = |(severity, message)| Finding { node: Some(name.clone()), severity, message };
    let findings = faults.into_iter().map(finding).collect();
    let own = Diagnosis { findings, nodes: vec![name.clone()], unseen: Vec::new() };
    Some(Facts { own, underlay })
}

const OWN_MOUNTS: &str = "the Docker engine has mounts of its own (snap, PrivateMounts=), so that vswitchd finds the networks of its \
                          containers only while it answers: run the engine without them, as with `systemctl edit docker` and \
                          PrivateMounts=no";

fn few_descriptors() -> Option<String> {
    let most = process::descriptors_max();
    (most < DESCRIPTORS_MIN).then(|| {
        format!("vswitchd may open only {most} descriptors, which hundreds of connections use up: set LimitNOFILE= in its unit")
    })
}

/// Reason why the kernel does not forward frames here, though it could with other features.
fn slow_path(daemon: &Daemon) -> Option<String> {
    let reason = daemon.fabric.as_ref().err()?;
    let is_lack = daemon.config.ports == Ports::Auto && !daemon.config.is_of_user;
    is_lack.then(|| format!("workers forward all frames, which is slower: {reason}"))
}

/// Frames that were dropped lately for reasons that need a remedy, one line for each reason and place.
fn recent_drops(daemon: &Daemon) -> Vec<(Severity, String)> {
    let seen = daemon.snapshot();
    let places = Places(seen.view());
    let tables = daemon.dataplane.tables();
    let now = SystemTime::now();
    let is_told = |note: &DropNote| {
        let is_recent = now.duration_since(note.at).unwrap_or_default() < RECENT;
        // A node that has just joined may send before it is known here.
        let is_known = matches!(note.place, DropPlace::FromHost(vtep) if tables.vteps.contains(&vtep));
        is_recent && TOLD.contains(&note.reason) && !(is_known && note.reason == DropReason::UnknownVtep)
    };
    let line = |note: DropNote| {
        let reason = note.reason;
        let line =
            format!("{} {}: {} {}", reason.name(), places.drop(note.place), reason.cause(), reason.remedy());
        (severity(reason), line)
    };
    let mut lines: Vec<(Severity, String)> =
        daemon.dataplane.drops_after(0).into_iter().filter(is_told).map(line).collect();
    lines.sort();
    lines.dedup();
    lines
}

/// Severity of a reason for drops. Any host that reaches this one can cause some, while nothing is wrong here.
fn severity(reason: DropReason) -> Severity {
    match reason {
        DropReason::BadVxlan | DropReason::UnknownVtep => Severity::Warning,
        _ => Severity::Error,
    }
}
