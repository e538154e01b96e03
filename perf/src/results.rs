//! Contents of `results.json` and `cluster.json`: every sample, the peers and the machine of a run. All other
//! output files are generated from them.
#![deny(clippy::disallowed_methods)]

use std::collections::BTreeMap;
use std::fmt;
use std::fs;
use std::path::Path;

use anyhow::{Context, bail};
use serde::{Deserialize, Serialize};

use crate::metric::Metric;
use crate::peers::PeerKind;
use crate::stats::Summary;

/// Format version; incremented when readers would misinterpret files of another version.
pub const FORMAT: u32 = 2;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Results {
    pub format: u32,
    /// Version of `vswitch-perf`.
    pub version: String,
    pub suite: Suite,
    pub started_unix_s: u64,
    pub elapsed_s: u64,
    pub machine: Machine,
    pub peers: Vec<PeerInfo>,
    pub series: Vec<Series>,
    /// Errors, one line each; some samples are missing if this is not empty.
    pub problems: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Suite {
    /// The most important measurements, in a few minutes
    Quick,
    /// All measurements in docs/performance.md, with more samples and sizes
    Full,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Machine {
    pub cpu: String,
    pub cores: usize,
    pub memory_mib: u64,
    pub kernel: String,
    pub system: String,
    /// CPU load before the first measurement, in percent of all cores.
    pub busy_before_percent: f64,
    /// CPU time that the hypervisor gave to other machines during the run, in percent.
    pub stolen_percent: f64,
    /// TCP congestion control algorithm of the machine.
    #[serde(default)]
    pub congestion_control: String,
    #[serde(default)]
    pub apart: Apart,
}

impl fmt::Display for Machine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Machine { cpu, cores, memory_mib, system, kernel, .. } = self;
        write!(f, "{cpu}, {cores} cores, {memory_mib} MiB, {system}, Linux {kernel}")
    }
}

/// Inter-CPU latency during the run; see [`crate::closeness`].
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize, Deserialize)]
pub struct Apart {
    /// Lowest latency of a cache line between two CPUs, in nanoseconds; 0 if there is only one
    /// CPU.
    pub near_ns: f64,
    /// Highest latency, in nanoseconds.
    pub far_ns: f64,
    /// Number of samples that were repeated.
    pub retaken: u32,
    /// Number of samples that were kept although the inter-CPU latency was high.
    pub kept: u32,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PeerInfo {
    pub peer: PeerKind,
    pub version: Option<String>,
    /// Reason why the peer was not measured.
    pub skipped: Option<String>,
}

/// Identifies a series of samples.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Key {
    pub metric: Metric,
    pub peer: PeerKind,
    /// Size (number of ports, addresses or hosts) at which the metric was measured, if it depends on one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Series {
    #[serde(flatten)]
    pub key: Key,
    /// Samples in the order in which they were taken.
    pub samples: Vec<f64>,
}

/// Collects the samples of a run.
#[derive(Debug, Default)]
pub struct Samples(BTreeMap<Key, Vec<f64>>);

impl Samples {
    /// Adds a sample; ignores values that are not finite (for example a cost per frame when no frame passed).
    pub fn add(&mut self, peer: PeerKind, metric: Metric, value: f64) {
        self.add_at(Key { metric, peer, at: None }, value);
    }

    pub fn add_at(&mut self, key: Key, value: f64) {
        if value.is_finite() {
            self.0.entry(key).or_default().push(value);
        }
    }

    /// Appends the samples of another collection.
    pub fn append(&mut self, later: Samples) {
        for (key, samples) in later.0 {
            self.0.entry(key).or_default().extend(samples);
        }
    }

    pub fn series(&self) -> Vec<Series> {
        self.0.iter().map(|(key, samples)| Series { key: *key, samples: samples.clone() }).collect()
    }
}

impl Results {
    pub fn read(file: &Path) -> anyhow::Result<Results> {
        let text = fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))?;
        Results::from_json(&text).with_context(|| format!("cannot use {}", file.display()))
    }

    pub fn from_json(text: &str) -> anyhow::Result<Results> {
        #[derive(Deserialize)]
        struct Head {
            format: u32,
        }
        let head: Head = serde_json::from_str(text).context("not a vswitch-perf results file")?;
        if head.format != FORMAT {
            bail!(
                "the results file has format {}, but this vswitch-perf reads only format {FORMAT}",
                head.format
            );
        }
        serde_json::from_str(text).context("the results file is damaged")
    }

    /// Writes the results to `file` atomically.
    pub fn save(&self, file: &Path) -> anyhow::Result<()> {
        let dir = file.parent().unwrap_or(Path::new("."));
        let new = file.with_extension("json.new");
        fs::create_dir_all(dir)
            .and_then(|()| fs::write(&new, self.to_json()?))
            .and_then(|()| fs::rename(&new, file))
            .with_context(|| format!("cannot write {}", file.display()))
    }

    pub fn to_json(&self) -> serde_json::Result<String> {
        Ok(serde_json::to_string_pretty(self)? + "\n")
    }

    /// Returns the samples of a series in the order in which they were taken.
    pub fn samples(&self, key: Key) -> &[f64] {
        self.series.iter().find(|series| series.key == key).map_or(&[], |series| &series.samples)
    }

    pub fn summary(&self, key: Key) -> Option<Summary> {
        Summary::of(self.samples(key))
    }

    /// Returns the summary of a metric that does not depend on a size.
    pub fn plain(&self, metric: Metric, peer: PeerKind) -> Option<Summary> {
        self.summary(Key { metric, peer, at: None })
    }

    /// Returns the summary of the ratios between two peers. Each ratio compares two samples of the same round.
    pub fn ratio(&self, metric: Metric, peer: PeerKind, baseline: PeerKind) -> Option<Summary> {
        let [ours, theirs] = [peer, baseline].map(|peer| self.samples(Key { metric, peer, at: None }));
        Summary::of_ratios(ours, theirs)
    }

    /// Returns the known versions of the measured programs, without that of the kernel.
    pub fn versions(&self) -> impl Iterator<Item = String> {
        let versions = self.peers.iter().filter_map(|info| info.version.clone());
        versions.filter(|version| *version != self.machine.kernel && !version.contains("unknown"))
    }

    /// Returns the peers that have at least one result, in run order.
    pub fn measured_peers(&self) -> Vec<PeerKind> {
        let mut peers: Vec<PeerKind> = self.series.iter().map(|series| series.key.peer).collect();
        peers.sort_unstable();
        peers.dedup();
        peers
    }

    /// Sizes at which a metric was measured, in ascending order.
    pub fn sizes(&self, metric: Metric) -> Vec<u64> {
        let mut sizes: Vec<u64> =
            self.series.iter().filter(|s| s.key.metric == metric).filter_map(|s| s.key.at).collect();
        sizes.sort_unstable();
        sizes.dedup();
        sizes
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;

    /// Builds test results with the given series, on a fictitious machine.
    pub fn results(series: &[(Metric, PeerKind, Option<u64>, &[f64])]) -> Results {
        let mut samples = Samples::default();
        for &(metric, peer, at, values) in series {
            values.iter().for_each(|&value| samples.add_at(Key { metric, peer, at }, value));
        }
        let kinds = [PeerKind::Vswitch, PeerKind::Bridge, PeerKind::Bare, PeerKind::OvsTso];
        Results {
            format: FORMAT,
            version: "0.1.0".into(),
            suite: Suite::Quick,
            started_unix_s: 1_700_000_000,
            elapsed_s: 300,
            machine: Machine {
                cpu: "Some <CPU>".into(),
                cores: 2,
                memory_mib: 4096,
                kernel: "6.1".into(),
                system: "Debian".into(),
                busy_before_percent: 1.0,
                stolen_percent: 0.0,
                congestion_control: "cubic".into(),
                apart: Apart { near_ns: 30.0, far_ns: 160.0, retaken: 4, kept: 1 },
            },
            peers: kinds.map(|peer| PeerInfo { peer, version: None, skipped: None }).to_vec(),
            series: samples.series(),
            problems: Vec::new(),
        }
    }

    #[test]
    fn json_round_trip() {
        let before = results(&[
            (Metric::TcpOne, PeerKind::Bridge, None, &[10.0, 11.0]),
            (Metric::PortsRate, PeerKind::Vswitch, Some(64), &[0.5]),
        ]);
        let text = before.to_json().unwrap();
        let after = Results::from_json(&text).unwrap();
        assert_eq!(after.series, before.series);
        assert_eq!(after.machine, before.machine);
        assert_eq!(after.measured_peers(), [PeerKind::Vswitch, PeerKind::Bridge]);
        assert_eq!(after.sizes(Metric::PortsRate), [64]);
        assert_eq!(after.plain(Metric::TcpOne, PeerKind::Bridge).unwrap().median, 10.5);
    }

    #[test]
    fn other_files_are_refused_with_a_reason() {
        let error = Results::from_json("{\"format\": 1}").unwrap_err().to_string();
        assert!(error.contains("format 1, "), "{error}");
        assert!(Results::from_json("[]").is_err());
        assert!(Results::from_json("{\"format\": 2}").unwrap_err().to_string().contains("damaged"));
    }

    #[test]
    fn samples_that_are_no_numbers_are_left_out() {
        let mut samples = Samples::default();
        samples.add(PeerKind::Bare, Metric::Rate64, f64::NAN);
        samples.add(PeerKind::Bare, Metric::Rate64, f64::INFINITY);
        assert!(samples.series().is_empty());
    }
}
