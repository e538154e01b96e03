//! Metrics in the Prometheus text format.
//!
//! The counter families are generated from the tables in [`vswitch_proto::api`] and from the drop reasons, so a new counter is
//! exported automatically. Series are labeled only by port, drop reason, worker and kind of fault, and the number of ports is limited.

use std::collections::BTreeMap;
use std::fmt::{self, Display, Write};
use std::fs;

use vswitch_proto::api::{
    ClusterStatus, Counter, EncryptedPeers, GatewayStats, Membership, Port, PortCounters, Severity, Stats,
    TrafficStats, TunnelStats,
};

use super::faults::{self, Fault, FaultKind};
use super::switch;
use crate::control::Control;
use crate::paths::encryption;
use crate::shared::Daemon;
use vswitch_consensus::service::CommitTimes;
use vswitch_datapath::forward::DropReason;
use vswitch_sys::process;

/// Maximum number of ports that get their own series. The lowest-numbered ports are chosen.
const PORTS_MAX: usize = 1000;

/// Media type of the Prometheus text format.
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Current values of this node's metrics.
struct Sample {
    stats: Stats,
    ports: Vec<Port>,
    faults: Vec<Fault>,
    cluster: ClusterStatus,
    encryption: EncryptedPeers,
    sync_s: Option<f64>,
    commit_times: Option<CommitTimes>,
    changes_waiting: usize,
    /// CPU time of each worker, in seconds.
    workers: Vec<f64>,
}

/// Returns all metrics of this node in the Prometheus text format.
pub async fn metrics(control: &Control) -> String {
    let cluster = control.daemon.cluster.status(true).await;
    let changes_waiting = control.order.waiting();
    text(&control.daemon.blocking(move |daemon| sample(daemon, cluster, changes_waiting)).await)
}

/// Reads the current values. Blocks briefly.
fn sample(daemon: &Daemon, cluster: ClusterStatus, changes_waiting: usize) -> Sample {
    let stats = switch::stats(daemon);
    let ports = switch::ports(daemon);
    Sample {
        stats,
        faults: faults::current(daemon, &ports, &cluster),
        ports,
        cluster,
        encryption: encryption::peers(daemon).unwrap_or_default(),
        sync_s: daemon.cluster.sync_median().map(|median| median.as_secs_f64()),
        commit_times: daemon.cluster.commit_times(),
        changes_waiting,
        workers: worker_seconds(),
    }
}

/// Buffer in which the Prometheus text is built.
#[derive(Default)]
struct Exposition(String);

/// Prometheus metric type.
#[derive(Clone, Copy)]
enum Kind {
    Counter,
    Gauge,
    Histogram,
}

impl Exposition {
    /// Writes the `HELP` and `TYPE` lines of a metric family.
    fn family(&mut self, name: &str, kind: Kind, help: &str) {
        let kind = match kind {
            Kind::Counter => "counter",
            Kind::Gauge => "gauge",
            Kind::Histogram => "histogram",
        };
        self.line(format_args!("# HELP {name} {}", help.replace('\\', "\\\\").replace('\n', " ")));
        self.line(format_args!("# TYPE {name} {kind}"));
    }

    fn sample(&mut self, name: &str, labels: &[(&str, &str)], value: impl Display) {
        let label = |(key, value): &(&str, &str)| format!("{key}=\"{}\"", Escaped(value));
        let labels = labels.iter().map(label).collect::<Vec<String>>().join(",");
        match labels.as_str() {
            "" => self.line(format_args!("{name} {value}")),
            labels => self.line(format_args!("{name}{{{labels}}} {value}")),
        }
    }

    /// Writes a metric family with a single unlabeled sample.
    fn single(&mut self, name: &str, kind: Kind, help: &str, value: impl Display) {
        self.family(name, kind, help);
        self.sample(name, &[], value);
    }

    fn line(&mut self, line: fmt::Arguments<'_>) {
        writeln!(self.0, "{line}").expect("a String takes what it is given");
    }
}

/// Formats a label value, escaping backslashes, double quotes and newlines.
struct Escaped<'a>(&'a str);

impl Display for Escaped<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.chars().try_for_each(|c| match c {
            '\\' | '"' => write!(f, "\\{c}"),
            '\n' => f.write_str("\\n"),
            c => f.write_char(c),
        })
    }
}

/// Returns the metric name and type for a counter.
fn named(table: &str, counter: &Counter) -> (String, Kind) {
    match counter.name.strip_prefix("present_") {
        Some(name) => (format!("vswitch_{table}_{name}"), Kind::Gauge),
        None => (format!("vswitch_{table}_{}_total", counter.name), Kind::Counter),
    }
}

fn text(sample: &Sample) -> String {
    let Sample { stats, ports, workers, .. } = sample;
    let mut out = Exposition::default();

    out.family("vswitch_build_info", Kind::Gauge, "Version and I/O engine of vswitchd, as labels.");
    let labels = [("version", env!("CARGO_PKG_VERSION")), ("engine", &stats.engine)];
    out.sample("vswitch_build_info", &labels, 1);

    for (table, counters, values) in [
        ("traffic", TrafficStats::COUNTERS, &stats.traffic.values()[..]),
        ("tunnel", TunnelStats::COUNTERS, &stats.tunnel.values()),
        ("gateway", GatewayStats::COUNTERS, &stats.gateway.values()),
    ] {
        for (counter, value) in counters.iter().zip(values) {
            let (name, kind) = named(table, counter);
            out.single(&name, kind, counter.help, value);
        }
    }

    let name = "vswitch_dropped_frames_total";
    out.family(name, Kind::Counter, "Dropped frames by reason. See vswitchctl drops.");
    for reason in DropReason::ALL {
        let frames = stats.drops.get(reason.name()).copied().unwrap_or(0);
        out.sample(name, &[("reason", reason.name())], frames);
    }

    let name = "vswitch_worker_cpu_seconds_total";
    out.family(name, Kind::Counter, "CPU time of each worker. A rate of 1 means that it is fully busy.");
    for (number, seconds) in workers.iter().enumerate() {
        out.sample(name, &[("worker", &number.to_string())], seconds);
    }

    write_gauges(&mut out, sample);
    write_faults(&mut out, &sample.faults);

    let EncryptedPeers { peers, established } = sample.encryption;
    let help = "Other nodes with which this node needs keys for encrypted networks.";
    out.single("vswitch_encryption_peers", Kind::Gauge, help, peers);
    let help = "Other nodes with which encrypted packets pass in both directions.";
    out.single("vswitch_encryption_established_peers", Kind::Gauge, help, established);

    if let Some(times) = &sample.commit_times {
        write_commit_times(&mut out, times);
    }
    write_ports(&mut out, ports);
    out.0
}

fn write_gauges(out: &mut Exposition, sample: &Sample) {
    let Sample { stats, cluster, .. } = sample;
    // A node with damaged files has no ID, but its cluster still counts on it.
    let is_member = cluster.membership != Membership::Alone;
    for (name, help, value) in [
        ("uptime_seconds", "Time since vswitchd started.", stats.uptime_s),
        ("networks", "Number of networks, including overlay networks.", stats.networks.into()),
        ("running_containers", "Number of running containers.", stats.containers_running.into()),
        ("forwarding_entries", "Number of entries in the forwarding table.", stats.fdb_entries),
        ("forwarding_capacity", "Maximum number of learned forwarding entries.", stats.fdb_capacity),
        ("resident_memory_bytes", "Resident memory (RSS) of vswitchd.", stats.rss_kib * 1024),
        ("open_descriptors", "Number of open file descriptors.", process::descriptors()),
        ("max_descriptors", "Maximum number of open file descriptors.", process::descriptors_max()),
        ("waiting_changes", "Number of queued configuration changes.", sample.changes_waiting as u64),
        ("cluster_member", "1 if this node is a cluster member, otherwise 0.", is_member.into()),
        (
            "cluster_has_leader",
            "1 if this node knows a Raft leader, which implies a quorum, otherwise 0.",
            cluster.leader.is_some().into(),
        ),
        ("cluster_voters", "Number of voting nodes in the cluster.", cluster.voters.len() as u64),
        ("raft_term", "Current Raft term.", cluster.term),
        ("raft_committed_entries", "Index of the last committed Raft log entry.", cluster.committed),
        ("raft_applied_entries", "Index of the last Raft log entry applied here.", cluster.applied),
    ] {
        out.single(&format!("vswitch_{name}"), Kind::Gauge, help, value);
    }

    if let Some(seconds) = sample.sync_s {
        let help = "Median time that this node takes to sync the Raft log to disk.";
        out.single("vswitch_raft_sync_seconds", Kind::Gauge, help, seconds);
    }
}

/// Writes a series for every kind and severity, so that none appears or disappears with a fault.
fn write_faults(out: &mut Exposition, faults: &[Fault]) {
    let mut counts = BTreeMap::new();
    for kind in FaultKind::ALL {
        counts.extend([((kind, Severity::Warning), 0), ((kind, Severity::Error), 0)]);
    }
    for fault in faults {
        *counts.entry((fault.kind, fault.severity)).or_insert(0) += 1;
    }

    let name = "vswitch_problems";
    out.family(name, Kind::Gauge, "Number of current problems of this node. See vswitchctl doctor.");
    for ((kind, severity), count) in counts {
        let severity = match severity {
            Severity::Warning => "warning",
            Severity::Error => "error",
        };
        out.sample(name, &[("kind", kind.name()), ("severity", severity)], count);
    }
}

fn write_commit_times(out: &mut Exposition, times: &CommitTimes) {
    let name = "vswitch_raft_commit_seconds";
    let help = "Time to commit a Raft proposal, measured while this node is the leader.";
    out.family(name, Kind::Histogram, help);
    let bucket = format!("{name}_bucket");
    for (bound_s, commits) in times.up_to() {
        out.sample(&bucket, &[("le", &bound_s.to_string())], commits);
    }
    out.sample(&bucket, &[("le", "+Inf")], times.count());
    out.sample(&format!("{name}_sum"), &[], times.sum().as_secs_f64());
    out.sample(&format!("{name}_count"), &[], times.count());
}

fn write_ports(out: &mut Exposition, ports: &[Port]) {
    let shown = &ports[..ports.len().min(PORTS_MAX)];
    let mut write = |name: &str, kind, help: &str, value: &dyn Fn(&Port) -> u64| {
        out.family(name, kind, help);
        for port in shown {
            let id = port.id.to_string();
            let container = port.container.as_str();
            let labels = [
                ("port", id.as_str()),
                ("container", container),
                ("network", port.network.as_str()),
                ("interface", &port.interface),
            ];
            out.sample(name, &labels, value(port));
        }
    };

    for (at, counter) in PortCounters::COUNTERS.iter().enumerate() {
        let (name, kind) = named("port", counter);
        write(&name, kind, counter.help, &|port| port.counters.values()[at]);
    }

    let help = "1 if the port's interface is working, otherwise 0.";
    write("vswitch_port_up", Kind::Gauge, help, &|port| port.up.into());
    let help = "1 if the port's link has a carrier, otherwise 0. The port of a virtual machine has none until its guest is connected.";
    write("vswitch_port_carrier", Kind::Gauge, help, &|port| (!port.link_down).into());

    let help = "Number of ports omitted from the per-port metrics because there are too many.";
    out.single("vswitch_unlisted_ports", Kind::Gauge, help, ports.len() - shown.len());
}

/// Returns the CPU time of each worker, in seconds. The kernel truncates thread names, which removes the worker number. Workers
/// are therefore sorted by thread ID, which gives the order in which they started.
fn worker_seconds() -> Vec<f64> {
    let tasks = fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
    let worker = |task: fs::DirEntry| {
        let name = fs::read_to_string(task.path().join("comm")).ok()?;
        let id: u32 = task.file_name().to_str()?.parse().ok()?;
        // The first field is the CPU time in nanoseconds (Documentation/scheduler/sched-stats.rst).
        let times = fs::read_to_string(task.path().join("schedstat")).unwrap_or_default();
        let ran_ns: u64 = times.split(' ').next()?.parse().unwrap_or(0);
        name.starts_with("vswitch-worker").then_some((id, ran_ns as f64 / 1e9))
    };
    let mut workers: Vec<(u32, f64)> = tasks.filter_map(worker).collect();
    workers.sort_by_key(|(id, _)| *id);
    workers.into_iter().map(|(_, seconds)| seconds).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_escaped_and_counters_named() {
        let mut out = Exposition::default();
        out.family("a_total", Kind::Counter, "Some\nlines.");
        out.sample("a_total", &[("name", "a\"b\\c\n")], 7);
        out.single("b", Kind::Gauge, "One.", 0.5);
        assert_eq!(
            out.0,
            "# HELP a_total Some lines.\n# TYPE a_total counter\na_total{name=\"a\\\"b\\\\c\\n\"} 7\n\
             # HELP b One.\n# TYPE b gauge\nb 0.5\n"
        );
        let present = GatewayStats::COUNTERS.iter().find(|counter| counter.name == "present_flows").unwrap();
        assert!(matches!(named("gateway", present), (name, Kind::Gauge) if name == "vswitch_gateway_flows"));
        assert_eq!(named("traffic", &TrafficStats::COUNTERS[0]).0, "vswitch_traffic_rx_frames_total");
    }
}
