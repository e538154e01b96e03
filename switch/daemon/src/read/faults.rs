//! The one list of this node's current faults, which `info`, `doctor`, `GET /v1/problems` and the metrics all read.
//!
//! [`current`] collects the faults that components have [reported](vswitch_consensus::problems), and those that follow from the state of
//! the node. A lasting error raises an alert, so the list leaves out past events, such as dropped frames and changed addresses. Otherwise
//! one noisy container would keep the alert firing. `doctor` adds those events, the results of its probes and advice on the host's setup.

use vswitch_consensus::problems::Source;
use vswitch_consensus::service::{ClusterError, Effect};
use vswitch_proto::api::{ClusterStatus, Membership, Port, Problem, ProblemArea, Severity};
use vswitch_state::{Phase, Snapshot};
use vswitch_sys::{lock, process};

use super::{cluster_ports, privileges, switch, vm, waits};
use crate::endpoints::connect::disconnect_command;
use crate::host::interface::docker::engine_namespace_fault;
use crate::networks::subnets;
use crate::paths::encryption::names;
use crate::shared::Daemon;
use crate::shared::engine_lists::PluginSocket;
use crate::shared::waits::{Shown, Wanted};

/// Something that does not work on this node, or works with a limitation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fault {
    pub kind: FaultKind,
    pub severity: Severity,
    /// Single line that states the fault and how to fix it.
    pub message: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FaultKind {
    /// A problem that this node also reports to the others. As an error, it makes the node `Degraded`.
    Area(ProblemArea),
    /// VXLAN packets do not reach a node that is running.
    BlockedVxlan,
    NoQuorum,
    /// The cluster rejects this node.
    Fenced,
    /// A damaged file keeps this node out of its cluster.
    DamagedFile,
    UnwritableDisk,
    /// This node is not in the cluster of `--cluster-store`.
    NotJoined,
    PortDown,
    /// An operation cannot be completed yet.
    Waiting,
    WithheldReplicas,
    /// The host lacks something that vswitchd needs, or its settings conflict with those of vswitchd.
    Host,
    /// A container or a virtual machine does not work as it was set up.
    Container,
}

impl FaultKind {
    /// The kinds that this version reports.
    pub const ALL: [FaultKind; 20] = [
        FaultKind::Area(ProblemArea::Tunnels),
        FaultKind::Area(ProblemArea::Underlay),
        FaultKind::Area(ProblemArea::Offloads),
        FaultKind::Area(ProblemArea::Devices),
        FaultKind::Area(ProblemArea::Cluster),
        FaultKind::Area(ProblemArea::Ports),
        FaultKind::Area(ProblemArea::Subnets),
        FaultKind::Area(ProblemArea::Encryption),
        FaultKind::Area(ProblemArea::Lan),
        FaultKind::BlockedVxlan,
        FaultKind::NoQuorum,
        FaultKind::Fenced,
        FaultKind::DamagedFile,
        FaultKind::UnwritableDisk,
        FaultKind::NotJoined,
        FaultKind::PortDown,
        FaultKind::Waiting,
        FaultKind::WithheldReplicas,
        FaultKind::Host,
        FaultKind::Container,
    ];

    /// Returns the kind of a source's fault, or `None` if the list does not take that fault as it was reported.
    fn of(source: Source) -> Option<FaultKind> {
        match source {
            Source::Area(area) => Some(FaultKind::Area(area)),
            Source::TunnelsBehindNat => Some(FaultKind::Area(ProblemArea::Underlay)),
            Source::UnneededPath => Some(FaultKind::Area(ProblemArea::Encryption)),
            Source::WithheldReplicas => Some(FaultKind::WithheldReplicas),
            Source::DockerUser | Source::HostLink => Some(FaultKind::Host),
            Source::DamagedFile => Some(FaultKind::DamagedFile),
            // These are among the member's problems.
            Source::StartCount | Source::NatFlag => None,
            // These only give the cause of an unwritable disk, a pending join or a missing quorum.
            Source::Store | Source::JoinRefusal | Source::Renewal => None,
        }
    }

    /// Returns the value of the label `kind` in the metrics, and of the key `kind` in the API.
    pub fn name(self) -> &'static str {
        match self {
            FaultKind::Area(ProblemArea::Tunnels) => "tunnels",
            FaultKind::Area(ProblemArea::Underlay) => "underlay",
            FaultKind::Area(ProblemArea::Offloads) => "offloads",
            FaultKind::Area(ProblemArea::Engine) => "engine",
            FaultKind::Area(ProblemArea::Workers) => "workers",
            FaultKind::Area(ProblemArea::Devices) => "devices",
            FaultKind::Area(ProblemArea::Cluster) => "cluster",
            FaultKind::Area(ProblemArea::Ports) => "ports",
            FaultKind::Area(ProblemArea::Subnets) => "subnets",
            FaultKind::Area(ProblemArea::Encryption) => "encryption",
            FaultKind::Area(ProblemArea::Lan) => "lan",
            FaultKind::BlockedVxlan => "blocked_vxlan",
            FaultKind::NoQuorum => "no_quorum",
            FaultKind::Fenced => "fenced",
            FaultKind::DamagedFile => "damaged_file",
            FaultKind::UnwritableDisk => "unwritable_disk",
            FaultKind::NotJoined => "not_joined",
            FaultKind::PortDown => "port_down",
            FaultKind::Waiting => "waiting",
            FaultKind::WithheldReplicas => "withheld_replicas",
            FaultKind::Host => "host",
            FaultKind::Container => "container",
        }
    }

    /// Returns the area under which the API lists this kind. Older clients could not decode a new area.
    fn area(self) -> ProblemArea {
        match self {
            FaultKind::Area(area) => area,
            FaultKind::BlockedVxlan => ProblemArea::Underlay,
            FaultKind::NoQuorum | FaultKind::Fenced | FaultKind::DamagedFile | FaultKind::NotJoined => {
                ProblemArea::Cluster
            }
            FaultKind::WithheldReplicas => ProblemArea::Ports,
            FaultKind::UnwritableDisk
            | FaultKind::PortDown
            | FaultKind::Waiting
            | FaultKind::Host
            | FaultKind::Container => ProblemArea::Devices,
        }
    }

    fn error(self, message: String) -> Fault {
        Fault { kind: self, severity: Severity::Error, message }
    }

    fn warning(self, message: String) -> Fault {
        Fault { kind: self, severity: Severity::Warning, message }
    }
}

impl Fault {
    pub fn is_error_in(&self, area: ProblemArea) -> bool {
        self.kind == FaultKind::Area(area) && self.severity == Severity::Error
    }
}

/// Returns every fault that this node knows without sending a probe. Blocks briefly.
pub fn current(daemon: &Daemon, ports: &[Port], cluster: &ClusterStatus) -> Vec<Fault> {
    let seen = daemon.snapshot();
    let blocked: Vec<Shown> = waits::with_reason(&daemon.waits).collect();
    let reported = daemon.problems.all();
    let reports_address = reported.contains_key(&Source::Area(ProblemArea::Cluster));

    let mut faults = Vec::new();
    for Problem { area, severity, message, .. } in daemon.cluster.member_problems() {
        faults.push(Fault { kind: FaultKind::Area(area), severity, message });
    }
    for (source, fault) in reported {
        if let Some(kind) = FaultKind::of(source) {
            faults.push(Fault { kind, severity: fault.severity, message: fault.message });
        }
    }

    // A node whose own tunnels do not work already names the cause.
    if !faults
        .iter()
        .any(|fault| fault.is_error_in(ProblemArea::Tunnels) || fault.is_error_in(ProblemArea::Underlay))
    {
        faults.extend(blocked_vxlan(daemon, &seen));
    }

    faults.extend(of_membership(daemon, cluster, &blocked));
    faults.extend(daemon.disk.fault().map(|message| FaultKind::UnwritableDisk.error(message)));
    faults.extend(of_host(daemon, &seen));
    faults.extend(ports_down(daemon, ports));

    // Damaged cluster files have their own message and remedy.
    if daemon.cluster.damage().is_none() {
        faults.extend(without_leases(&seen, &blocked));
    }
    faults.extend(of_waits(daemon, &seen, blocked, reports_address));
    faults.extend(of_containers(daemon, &seen));
    faults
}

/// Returns the current faults as the API lists them. Blocks briefly.
pub fn problems(daemon: &Daemon, cluster: &ClusterStatus) -> Vec<Problem> {
    let problem = |Fault { kind, severity, message }| Problem {
        area: kind.area(),
        kind: Some(kind.name().into()),
        severity,
        message,
    };
    current(daemon, &switch::ports(daemon), cluster).into_iter().map(problem).collect()
}

fn blocked_vxlan(daemon: &Daemon, seen: &Snapshot) -> Option<Fault> {
    let nodes = lock(&daemon.peers.table).blocked_vxlan_paths();
    if nodes.is_empty() {
        return None;
    }

    Some(FaultKind::BlockedVxlan.error(format!(
        "VXLAN packets to or from {} are lost: open UDP port {} in the firewalls on and between the hosts; `vswitchctl doctor` shows \
         where they are lost",
        names(seen, nodes.into_iter()),
        daemon.config.vxlan_port
    )))
}

/// Returns the reason why this node cannot take part in its cluster, unless it is a damaged file, which is a reported fault.
fn of_membership(daemon: &Daemon, cluster: &ClusterStatus, blocked: &[Shown]) -> Option<Fault> {
    match cluster.membership {
        Membership::Alone => {
            let message = daemon.pending_join()?;
            Some(FaultKind::NotJoined.error(
                match blocked.iter().find(|shown| shown.wanted == Wanted::Membership) {
                    Some(attempt) => format!("{message} ({})", attempt.reason),
                    None => message,
                },
            ))
        }
        Membership::Fenced if cluster.node.is_none() => None,
        Membership::Fenced => Some(FaultKind::Fenced.error(cluster.reason.clone()?)),
        Membership::Member if cluster.leader.is_some() => None,
        Membership::Member => {
            // The status may give another reason, which is among the member's problems.
            let voters = cluster.voters.len();
            let error =
                ClusterError::NoQuorum { voters, needed: voters / 2 + 1, leader: None, effect: Effect::None };
            Some(FaultKind::NoQuorum.error(error.to_string()))
        }
    }
}

fn of_host(daemon: &Daemon, seen: &Snapshot) -> Vec<Fault> {
    let config = &daemon.config;
    let mut warnings = Vec::from_iter(subnets::unmet_bip(config, seen));
    if config.is_of_user {
        warnings.extend(privileges::missing());
    }

    let descriptors = process::descriptors();
    let descriptors_max = process::descriptors_max();
    if descriptors > descriptors_max / 10 * 9 {
        warnings.push(format!(
            "{descriptors} of {descriptors_max} file descriptors are in use: raise LimitNOFILE= in the systemd unit of vswitchd"
        ));
    }

    // The vswitch package enables the Docker plugin's socket even on hosts without Docker.
    let expects_docker = config.docker_plugin.is_some() || seen.local.docker_networks().next().is_some();
    if expects_docker && daemon.engine_lists.contact() == "away" {
        warnings.push(format!(
            "Docker Engine does not respond at {}: start it, or specify its socket with `--docker-host`",
            config.docker_host.display()
        ));
    }

    let errors = engine_namespace_fault(config).into_iter().chain(missing_plugin_socket(daemon, seen));
    let mut faults = Vec::from_iter(errors.map(|message| FaultKind::Host.error(message)));
    faults.extend(warnings.into_iter().map(|message| FaultKind::Host.warning(message)));
    faults
}

/// Returns an error if Docker has networks of this daemon, but no socket on which to call it.
fn missing_plugin_socket(daemon: &Daemon, seen: &Snapshot) -> Option<String> {
    seen.local.docker_networks().next()?;

    // systemd deletes the file when its socket unit stops, although the daemon still has the socket open.
    let is_missing = match daemon.engine_lists.plugin_socket()? {
        PluginSocket::Absent => true,
        PluginSocket::At(path) => matches!(path.try_exists(), Ok(false)),
    };
    if !is_missing {
        return None;
    }

    let remedy = if daemon.config.docker_plugin.is_some() {
        "restart vswitchd"
    } else if daemon.config.is_of_user {
        "restart vswitchd with `--rootless=docker`"
    } else {
        // systemd refuses to start a socket unit while its service runs.
        "run `systemctl stop vswitchd-docker.socket vswitchd; systemctl enable --now vswitchd-docker.socket; systemctl start \
         vswitchd`, or without systemd, restart vswitchd with `--docker-plugin`"
    };
    Some(format!(
        "the Docker plugin's socket is missing, so Docker cannot start containers in its vswitch networks: {remedy}; if you no \
         longer use Docker, remove those networks instead"
    ))
}

fn ports_down(daemon: &Daemon, ports: &[Port]) -> Option<Fault> {
    // A port appears in the state before its interface is created.
    let mut down =
        ports.iter().filter(|port| !port.up && !daemon.launches.is_in_progress(&port.container_id));
    let first = down.next()?;

    Some(FaultKind::PortDown.error(format!(
        "{} of {} ports are down, including {} of container {}: {}; `vswitchctl port ls` lists them all",
        1 + down.count(),
        ports.len(),
        first.interface,
        first.container,
        first.problem.as_deref().unwrap_or_default()
    )))
}

/// Returns a fault for each running container that is cut off from an overlay network.
fn without_leases(seen: &Snapshot, blocked: &[Shown]) -> Vec<Fault> {
    let mut faults = Vec::new();
    for endpoint in seen.view().unleased_endpoints() {
        let running = seen.local.container(&endpoint.container).filter(|found| found.phase == Phase::Running);
        let Some(container) = running else { continue };

        let refused = blocked.iter().find(|shown| shown.wanted == Wanted::Lease(container.id, endpoint.id));
        if container.kind.is_host() {
            let cause = match (refused, seen.node) {
                (_, None) => "this node is not a cluster member",
                (Some(refused), Some(_)) => refused.reason.as_str(),
                (None, Some(_)) => "the cluster has not granted its address yet",
            };
            faults.push(FaultKind::Waiting.error(format!(
                "the host is cut off from an overlay network: {cause}; if you no longer need the network, remove its \
                 interface and route with `{}`",
                disconnect_command(seen.view(), container, &endpoint.network)
            )));
            continue;
        }

        let reason = match (refused, seen.node) {
            (Some(refused), _) => refused.reason.as_str(),
            (None, Some(_)) => {
                "the container is cut off from its overlay network until the cluster grants its address"
            }
            (None, None) => {
                "the container is cut off from its overlay network, because this node is not a cluster member"
            }
        };
        let remedy = "if this persists, disconnect the container from that network, and connect it again for a new address";
        faults.push(FaultKind::Waiting.error(format!("container {}: {reason}; {remedy}", container.name)));
    }
    faults
}

/// Returns a warning for each blocked action that no other fault covers. `reports_address` is whether a missing cluster address is among
/// the node's problems.
fn of_waits(daemon: &Daemon, seen: &Snapshot, blocked: Vec<Shown>, reports_address: bool) -> Vec<Fault> {
    // The problem of the area `Ports` names this one, and only counts the others.
    let first_unpublished = daemon.host_ports.published.problems().first().map(|(_, container)| *container);

    let mut faults = Vec::new();
    for Shown { wanted, reason, .. } in blocked {
        let is_covered = match wanted {
            // These are listed as containers without a lease, as ports that are down, or as a fault of the disk.
            Wanted::Lease(..) | Wanted::Interface(..) | Wanted::Store => true,
            Wanted::Published(id) => first_unpublished == Some(id),
            Wanted::Address => reports_address,
            Wanted::Membership => daemon.pending_join().is_some(),
            _ => false,
        };
        if is_covered {
            continue;
        }

        faults.push(FaultKind::Waiting.warning(
            match wanted.container().and_then(|id| seen.local.container(&id)) {
                Some(container) => {
                    format!("container {} is waiting for its {wanted}: {reason}", container.name)
                }
                None => reason,
            },
        ));
    }
    faults
}

fn of_containers(daemon: &Daemon, seen: &Snapshot) -> Vec<Fault> {
    let mut warnings = vm::mistakes(daemon, seen.view());
    warnings.extend(cluster_ports::unpublished(seen.view()));
    warnings.extend(daemon.allocator.shared_names(&seen.shared));
    warnings.extend(daemon.engine_lists.warnings());

    warnings.into_iter().map(|message| FaultKind::Container.warning(message)).collect()
}
