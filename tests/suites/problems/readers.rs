//! Reads a node's faults in all four ways, and evaluates the shipped alerts on its metrics.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;

use serde_json::json;
use vswitch_proto::api::{Diagnosis, Info, Problem, ProblemArea, Severity};
use vswitch_tests::Lab;
use vswitch_tests::pages::root;
use vswitch_tests::process::Output;
use vswitch_tests::wait::wait_until;

/// A fault, as the readers should report it.
pub struct Fault {
    pub kind: &'static str,
    pub area: ProblemArea,
    pub severity: Severity,
    /// A part of the message, which `doctor` uses too, although it may have a message of its own.
    pub text: &'static str,
}

impl Fault {
    pub const fn error(kind: &'static str, area: ProblemArea, text: &'static str) -> Fault {
        Fault { kind, area, severity: Severity::Error, text }
    }

    pub const fn warning(kind: &'static str, area: ProblemArea, text: &'static str) -> Fault {
        Fault { kind, area, severity: Severity::Warning, text }
    }

    /// Waits until each reader reports this fault once, and checks that exactly `alerts` fire if it lasts.
    pub fn assert_reported(&self, lab: &Lab, alerts: &[&str]) {
        self.wait_for_count(lab, 1);
        assert_alerts(lab, alerts);
    }

    /// Waits until no reader reports this fault.
    pub fn assert_repaired(&self, lab: &Lab) {
        self.wait_for_count(lab, 0);
    }

    fn wait_for_count(&self, lab: &Lab, count: usize) {
        let what = |reader| format!("{reader} reports {} {count} times", self.kind);

        // `doctor` comes last, because its probes must not be needed to find the fault.
        let key = (self.kind.to_owned(), self.severity);
        wait_until(&what("the gauge"), || gauge(lab), |gauge| gauge[&key] == count);

        wait_until(
            &what("/v1/problems"),
            || problems(lab),
            |problems| {
                let found: Vec<_> =
                    problems.iter().filter(|problem| problem.message.contains(self.text)).collect();
                found.len() == count
                    && found.iter().all(|found| (found.area, found.severity) == (self.area, self.severity))
                    && found.iter().all(|found| found.kind.as_deref() == Some(self.kind))
            },
        );

        let info = || lab.http("GET", "/v1/info", "").parsed::<Info>();
        wait_until(&what("info"), info, |info| {
            let mut lines: Vec<&String> = info.warnings.iter().collect();
            if self.kind == "waiting" {
                lines.extend(info.waiting.iter().map(|wait| &wait.reason));
            }
            if self.kind == "not_joined" {
                lines.push(&info.cluster.reason);
            }
            lines.iter().filter(|line| line.contains(self.text)).count() == count
        });

        let name = info().name;
        let doctor = || lab.http("GET", "/v1/doctor", "").parsed::<Diagnosis>().findings;
        wait_until(&what("doctor"), doctor, |findings| {
            let own = findings
                .iter()
                .filter(|finding| finding.node.as_ref().is_none_or(|node| node.as_str() == name));
            own.filter(|finding| finding.message.contains(self.text)).count() == count
        });
    }
}

pub fn problems(lab: &Lab) -> Vec<Problem> {
    lab.http("GET", "/v1/problems", "").parsed()
}

/// Returns each series of a scrape with its value.
fn scrape(lab: &Lab) -> Vec<(String, String)> {
    let text = lab.http("GET", "/metrics", "").body;
    let samples =
        text.lines().filter(|line| !line.starts_with('#')).map(|line| line.rsplit_once(' ').unwrap());
    samples.map(|(series, value)| (series.into(), value.into())).collect()
}

/// Returns `vswitch_problems` by kind and severity.
pub fn gauge(lab: &Lab) -> BTreeMap<(String, Severity), usize> {
    let mut counts = BTreeMap::new();
    for (series, value) in scrape(lab) {
        if let ["vswitch_problems{kind=", kind, ",severity=", severity, "}"] =
            series.split('"').collect::<Vec<_>>()[..]
        {
            let severity = serde_json::from_value(severity.into()).unwrap();
            counts.insert((kind.into(), severity), value.parse().unwrap());
        }
    }
    counts
}

/// Waits until a node has no errors, and checks that no alert fires.
pub fn assert_quiet(lab: &Lab) {
    let is_warning = |problem: &Problem| problem.severity == Severity::Warning;
    wait_until("the node has no errors", || problems(lab), |problems| problems.iter().all(is_warning));
    assert_alerts(lab, &[]);
}

/// Checks which alerts fire if the node's metrics keep their current values for 20 minutes.
pub fn assert_alerts(lab: &Lab, alerts: &[&str]) {
    let constant = |(series, value)| json!({ "series": series, "values": format!("{value}+0x20") });
    let firing = |name| json!({ "labels": format!(r#"{{alertname="{name}"}}"#), "value": 1 });
    let test = json!({
        "rule_files": [root().join("packaging/prometheus/alerts.yml")],
        "tests": [{
            "interval": "1m",
            "input_series": scrape(lab).into_iter().map(constant).collect::<Vec<_>>(),
            "promql_expr_test": [{
                // The disk of a busy test machine can really be slow.
                "expr": r#"count by (alertname) (ALERTS{alertstate="firing", alertname!="VswitchSlowLog"})"#,
                "eval_time": "20m",
                "exp_samples": alerts.iter().map(firing).collect::<Vec<_>>(),
            }],
        }],
    });

    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, test.to_string()).unwrap();
    let mut promtool = Command::new("promtool");
    promtool.args(["test", "rules"]).arg(file.path());
    let checked = Output::of(promtool, b"");
    assert_eq!(checked.code, 0, "{checked:?} {:?}", problems(lab));
}
