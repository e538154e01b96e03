//! Metrics: titles, units, and whether a higher value is better.
#![deny(clippy::disallowed_methods)]

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Better {
    Higher,
    Lower,
}

/// Title and unit of a metric, and whether higher or lower values are better.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Spec {
    pub title: &'static str,
    pub unit: &'static str,
    pub better: Better,
    /// Unit of [`Key::at`](crate::results::Key::at), for metrics that are measured at several sizes.
    pub axis: Option<&'static str>,
}

/// A measured quantity. The variants are in report order.
///
/// Result files contain these names in snake case, so renaming one breaks `compare` with older files.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, clap::ValueEnum,
)]
#[serde(rename_all = "snake_case")]
pub enum Metric {
    TcpOne,
    TcpOneCpu,
    TcpOneSwitchCpu,
    TcpFour,
    TcpFourCpu,
    RttMean,
    RttP50,
    RttP99,
    RttPacedMean,
    Rate64,
    Rate64Loss,
    Rate64Cpu,
    Rate64SwitchCpu,
    Memory,
    Connect,
    PortCreate,
    PortMemory,
    PortMemoryAll,
    PortsIdle,
    PortsRate,
    PortsCpu,
    MacsRate,
    MacsCpu,
    UpOne,
    UpOneCpu,
    UpFour,
    DownOne,
    DownOneCpu,
    DownFour,
    PublishedOne,
    PublishedFour,
    PublishedBackOne,
    PublishedBackFour,
    Requests,
    RequestP50,
    RequestsEight,
    PublishedRequests,
    PublishedRequestsEight,
    TripTcp,
    TripUdp,
    Datagrams,
    Names,
    NewNames,
    Lookups,
    FlowMemory,
    // Cluster metrics, which are stored in cluster.json.
    Sync,
    LeaderMedian,
    LeaderP99,
    FollowerMedian,
    FollowerP99,
    ReadMedian,
    ReadP99,
    MoveMedian,
    ManyRate,
    ManyMedian,
    ManyP99,
    ManyCpu,
    NewLeader,
    FirstWrite,
    Restart,
    RestartRead,
    LeaseMemory,
    SnapshotSave,
    SnapshotBytes,
    FullMedian,
    FullP99,
    FullRate,
    Slowest,
    MessagesPerChange,
    BytesPerChange,
    IdleMessages,
    IdleBytes,
    StateBytes,
}

use Better::{Higher, Lower};

const CPU_PER_GBIT: &str = "s/Gbit";
const CPU_PER_MILLION: &str = "s/M frames";

impl Metric {
    #[expect(clippy::too_many_lines, reason = "a table")]
    pub const fn spec(self) -> Spec {
        match self {
            Metric::TcpOne => plain("TCP, 1 stream", "Gbit/s", Higher),
            Metric::TcpOneCpu => plain("TCP, 1 stream: total CPU time", CPU_PER_GBIT, Lower),
            Metric::TcpOneSwitchCpu => plain("TCP, 1 stream: switch CPU time", CPU_PER_GBIT, Lower),
            Metric::TcpFour => plain("TCP, 4 streams", "Gbit/s", Higher),
            Metric::TcpFourCpu => plain("TCP, 4 streams: total CPU time", CPU_PER_GBIT, Lower),
            Metric::RttMean => plain("ICMP round trip, idle: mean", "µs", Lower),
            Metric::RttP50 => plain("ICMP round trip, idle: p50", "µs", Lower),
            Metric::RttP99 => plain("ICMP round trip, idle: p99", "µs", Lower),
            Metric::RttPacedMean => plain("ICMP round trip, one every 10 ms: mean", "µs", Lower),
            Metric::Rate64 => plain("64-byte frames, saturated", "Mpps", Higher),
            Metric::Rate64Loss => plain("64-byte frames, saturated: loss", "%", Lower),
            Metric::Rate64Cpu => plain("64-byte frames: total CPU time", CPU_PER_MILLION, Lower),
            Metric::Rate64SwitchCpu => plain("64-byte frames: switch CPU time", CPU_PER_MILLION, Lower),
            Metric::Memory => plain("Resident memory of the switch", "MiB", Lower),
            Metric::Connect => plain("Time from `network connect` to the first ping reply", "ms", Lower),
            Metric::PortCreate => {
                sized("Time to attach a namespace, mean of the last 100", "ms", Lower, "ports")
            }
            Metric::PortMemory => sized("Resident memory of the switch per port", "KiB", Lower, "ports"),
            Metric::PortMemoryAll => sized("Memory per port, including kernel memory", "KiB", Lower, "ports"),
            Metric::PortsIdle => sized("CPU usage when idle", "% of one CPU", Lower, "ports"),
            Metric::PortsRate => sized("64-byte frames between 2 of N ports", "Mpps", Higher, "ports"),
            Metric::PortsCpu => {
                sized("64-byte frames between 2 of N ports: switch CPU time", CPU_PER_MILLION, Lower, "ports")
            }
            Metric::MacsRate => sized("64-byte frames to N MAC addresses", "Mpps", Higher, "addresses"),
            Metric::MacsCpu => sized(
                "64-byte frames to N MAC addresses: switch CPU time",
                CPU_PER_MILLION,
                Lower,
                "addresses",
            ),
            Metric::UpOne => plain("TCP upload, 1 stream", "Gbit/s", Higher),
            Metric::UpOneCpu => plain("TCP upload: total CPU time", CPU_PER_GBIT, Lower),
            Metric::UpFour => plain("TCP upload, 4 streams", "Gbit/s", Higher),
            Metric::DownOne => plain("TCP download, 1 stream", "Gbit/s", Higher),
            Metric::DownOneCpu => plain("TCP download: total CPU time", CPU_PER_GBIT, Lower),
            Metric::DownFour => plain("TCP download, 4 streams", "Gbit/s", Higher),
            Metric::PublishedOne => plain("TCP to a published port, 1 stream", "Gbit/s", Higher),
            Metric::PublishedFour => plain("TCP to a published port, 4 streams", "Gbit/s", Higher),
            Metric::PublishedBackOne => plain("TCP from a published port, 1 stream", "Gbit/s", Higher),
            Metric::PublishedBackFour => plain("TCP from a published port, 4 streams", "Gbit/s", Higher),
            Metric::RequestsEight => plain("New outbound connections, 8 clients", "1/s", Higher),
            Metric::PublishedRequests => {
                plain("New connections to a published port, 1 client", "1/s", Higher)
            }
            Metric::PublishedRequestsEight => {
                plain("New connections to a published port, 8 clients", "1/s", Higher)
            }
            Metric::TripTcp => plain("TCP round trip on an open connection: p50", "µs", Lower),
            Metric::TripUdp => plain("UDP round trip: p50", "µs", Lower),
            Metric::Requests => plain("New outbound connections, 1 client", "1/s", Higher),
            Metric::RequestP50 => plain("Duration of a short connection: p50", "µs", Lower),
            Metric::Datagrams => plain("64-byte outbound UDP packets, saturated", "Mpps", Higher),
            Metric::Names => plain("DNS queries for cached names, one socket", "1/s", Higher),
            Metric::NewNames => plain("DNS queries for new names, one socket", "1/s", Higher),
            Metric::Lookups => plain("DNS queries for new names, a socket for each query", "1/s", Higher),
            Metric::FlowMemory => plain("Resident memory per idle flow", "KiB", Lower),
            Metric::Sync => plain("Disk baseline (write and sync 4 KiB): median", "ms", Lower),
            Metric::LeaderMedian => plain("Write on the leader, 1 client: median", "ms", Lower),
            Metric::LeaderP99 => plain("Write on the leader, 1 client: p99", "ms", Lower),
            Metric::FollowerMedian => plain("Write on a follower, 1 client: median", "ms", Lower),
            Metric::FollowerP99 => plain("Write on a follower, 1 client: p99", "ms", Lower),
            Metric::ReadMedian => plain("Linearizable read on a follower: median", "ms", Lower),
            Metric::ReadP99 => plain("Linearizable read on a follower: p99", "ms", Lower),
            Metric::MoveMedian => {
                plain("Time until all nodes know that an address moved: median", "ms", Lower)
            }
            Metric::ManyRate => plain("Writes, 64 clients on 3 nodes", "1/s", Higher),
            Metric::ManyMedian => plain("Write, 64 clients: median", "ms", Lower),
            Metric::ManyP99 => plain("Write, 64 clients: p99", "ms", Lower),
            Metric::ManyCpu => plain("CPU time of all nodes per write, 64 clients", "ms", Lower),
            Metric::NewLeader => plain("Failover: time until a new leader is known", "s", Lower),
            Metric::FirstWrite => plain("Failover: time until the first write", "s", Lower),
            Metric::Restart => plain("Restart of a killed node with 10,000 endpoints", "s", Lower),
            Metric::RestartRead => plain("Restart with 10,000 endpoints, until the first read", "s", Lower),
            Metric::LeaseMemory => plain("Memory per endpoint on each node", "KiB", Lower),
            Metric::SnapshotSave => plain("Time to save a snapshot of 10,000 endpoints", "s", Lower),
            Metric::SnapshotBytes => plain("Size of a snapshot of 10,000 endpoints", "MiB", Lower),
            Metric::FullMedian => plain("Write with 10,000 endpoints, 1 client: median", "ms", Lower),
            Metric::FullP99 => plain("Write with 10,000 endpoints, 1 client: p99", "ms", Lower),
            Metric::FullRate => plain("Writes with 10,000 endpoints, 64 clients", "1/s", Higher),
            Metric::Slowest => {
                sized("Time for a change to reach all hosts, worst of 50", "ms simulated", Lower, "hosts")
            }
            Metric::MessagesPerChange => sized("Messages per change", "", Lower, "hosts"),
            Metric::BytesPerChange => sized("Traffic per change", "KiB", Lower, "hosts"),
            Metric::IdleMessages => sized("Messages per second when idle", "", Lower, "hosts"),
            Metric::IdleBytes => sized("Traffic per second when idle", "KiB", Lower, "hosts"),
            Metric::StateBytes => sized("Snapshot size", "KiB", Lower, "hosts"),
        }
    }
}

impl Spec {
    pub fn title_with_unit(&self) -> String {
        if self.unit.is_empty() { self.title.to_owned() } else { format!("{}, {}", self.title, self.unit) }
    }
}

const fn plain(title: &'static str, unit: &'static str, better: Better) -> Spec {
    Spec { title, unit, better, axis: None }
}

const fn sized(title: &'static str, unit: &'static str, better: Better, axis: &'static str) -> Spec {
    Spec { title, unit, better, axis: Some(axis) }
}
