//! `GET /metrics`, read by a real Prometheus, and the rules and dashboard that are shipped for it.

vswitch_needs::needs!(FullRun, Installed("promtool"));

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::ensure;
use serde_json::Value;
use vswitch_tests::ctl::assert_says;
use vswitch_tests::pages::root;
use vswitch_tests::process::{Output, Process};
use vswitch_tests::wait::{eventually, wait_until};
use vswitch_tests::{Cluster, Host, Lab};

const CONFIG: &str = "
global: { scrape_interval: 1s }
rule_files: [alerts.yml]
scrape_configs:
  - job_name: vswitch
    static_configs: [{ targets: ['127.0.0.1:9469'] }]
";

fn shipped(file: &str) -> PathBuf {
    root().join("packaging/prometheus").join(file)
}

fn promtool(arguments: &[&str], input: &str) -> Output {
    let mut command = Command::new("promtool");
    command.args(arguments).current_dir(shipped(""));
    Output::of(command, input.as_bytes())
}

/// Names of metrics in a text.
fn names(text: &str) -> BTreeSet<&str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    words.filter(|word| word.starts_with("vswitch_")).collect()
}

#[test]
fn rules_and_dashboard_are_about_metrics_that_exist() {
    // Some metrics only exist in a cluster. A single node is enough.
    let cluster = Cluster::joined(1);
    let lab = &cluster.labs[0];
    lab.run_idle("a", &[]);
    lab.assert_reaches("a", "172.17.0.1");
    lab.ok(&["network", "create", "-d", "overlay", "net"]);
    let text = eventually("the times of the cluster's log are there", || {
        let text = lab.http("GET", "/metrics", "").body;
        ensure!(text.contains("\nvswitch_raft_sync_seconds "), "{text}");
        ensure!(!text.contains("\nvswitch_raft_commit_seconds_count 0\n"), "{text}");
        Ok(text)
    });
    let checked = promtool(&["check", "metrics"], &text);
    assert!(checked.code == 0 && checked.stderr.is_empty(), "{checked:?}");
    for file in ["alerts.yml", "dashboard.json"] {
        let content = fs::read_to_string(shipped(file)).unwrap();
        let unknown: Vec<_> = names(&content).difference(&names(&text)).copied().collect();
        assert!(unknown.is_empty(), "{file}: {unknown:?}");
    }
    serde_json::from_str::<Value>(&fs::read_to_string(shipped("dashboard.json")).unwrap()).unwrap();
    for arguments in [["check", "rules", "alerts.yml"], ["test", "rules", "alerts-test.yml"]] {
        let checked = promtool(&arguments, "");
        assert_eq!(checked.code, 0, "{checked:?}");
    }
}

#[test]
fn prometheus_reads_them() {
    let lab = Lab::with(Host::new(), &["--metrics-listen=9469"]);
    lab.run_idle("a", &[]);
    lab.assert_reaches("a", "172.17.0.1");
    fs::write(lab.path("/tmp/prometheus.yml"), CONFIG).unwrap();
    fs::copy(shipped("alerts.yml"), lab.path("/tmp/alerts.yml")).unwrap();
    let flags = [
        "prometheus",
        "--config.file=/tmp/prometheus.yml",
        "--storage.tsdb.path=/tmp/prometheus",
        "--web.listen-address=127.0.0.1:9090",
    ];
    let prometheus = Process::spawn(&lab, &flags);
    eventually("the port of the container is known", || {
        let url = "http://127.0.0.1:9090/api/v1/query?query=vswitch_port_rx_frames_total";
        let found = lab.run(&["busybox", "wget", "-q", "-O", "-", url]);
        ensure!(found.code == 0, "{found:?} {}", prometheus.output());
        let found: Value = serde_json::from_str(&found.stdout)?;
        let series = &found["data"]["result"][0];
        ensure!(series["metric"]["container"] == "a" && series["value"][1] != "0", "{found}");
        Ok(())
    });
    // The metrics port serves nothing else, and containers cannot reach it.
    let other = lab.run(&["busybox", "wget", "-q", "-O", "-", "http://127.0.0.1:9469/v1/containers"]);
    assert_ne!(other.code, 0, "{other:?}");
    let trace = lab.ctl(&["trace", "a", "172.17.0.1", "--tcp=9469"]);
    assert!(trace.stdout.contains("egress_reserved"), "{trace:?}");
}

#[test]
fn an_address_for_them_may_come_late() {
    let lab = Lab::with(Host::new(), &["--metrics-listen=192.0.2.9:9469"]);
    assert_says(
        &lab.ok(&["info"]),
        &["address for metrics: ", "192.0.2.9:9469", "does not have that address yet"],
    );
    lab.sh("ip addr add 192.0.2.9/32 dev lo");
    eventually("they are served there", || {
        let found = lab.run(&["busybox", "wget", "-q", "-O", "-", "http://192.0.2.9:9469/metrics"]);
        ensure!(found.stdout.contains("vswitch_build_info"), "{found:?}");
        Ok(())
    });
    wait_until("nothing waits", || lab.ok(&["info"]), |info| !info.contains("address for metrics"));
}

#[test]
fn a_port_for_them_that_another_program_has_is_refused() {
    let mut lab = Lab::without_daemon(Host::new(), &["--metrics-listen=9469"]);
    let program = lab.occupy("9469");
    assert!(lab.start_refused().contains("choose another --metrics-listen"));
    drop(program);
    lab.start();
}
