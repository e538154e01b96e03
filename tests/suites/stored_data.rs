//! Starts this build on the data directories that earlier versions have left after a crash. `tests/golden/make-cluster` describes
//! them.
//!
//! The nodes' certificates are valid for 90 days from the day on which they were written. The tests work before and after that.

use std::fs;

use anyhow::ensure;
use serde_json::{Map, Value, json};
use vswitch_proto::api::{ClusterHash, ClusterLevels};
use vswitch_proto::stored::WORKING;
use vswitch_tests::lab::DATA_DIR;
use vswitch_tests::wait::eventually;
use vswitch_tests::{Cluster, Lab};

/// Index of the host that is in no cluster.
const SINGLE: usize = 3;
const YEAR_S: u32 = 365 * 24 * 60 * 60;

/// Creates the four machines, each with its stored data directory and without a daemon.
fn unpack(archive: &[u8]) -> Cluster {
    let mut cluster = Cluster::without_daemons();
    for index in 0..=SINGLE {
        let number = index + 1;
        let host = cluster.plug(index);
        let unpacked = host.run_with_input(&["tar", "-xzo", "-C", "/tmp"], archive);
        assert_eq!(unpacked.code, 0, "{unpacked:?}");
        host.sh(&format!("mv /tmp/h{number} {DATA_DIR} && ip address add 10.88.0.{number}/24 dev u0"));

        let name = format!("--node-name=h{number}");
        let listen = format!("--listen=10.88.0.{number}");
        cluster.labs.push(Lab::without_daemon(host, &[&name, &listen, "--workers=1"]));
    }
    cluster
}

/// Returns the objects that `inspect` shows for the IDs that `list` prints, by name.
fn inspect_all(lab: &Lab, list: &[&str], inspect: &[&str], view: fn(&Value) -> Value) -> Value {
    let ids = lab.ok(list);
    let command: Vec<&str> = inspect.iter().copied().chain(ids.lines()).collect();
    let objects: Vec<Value> = serde_json::from_str(&lab.ok(&command)).unwrap();

    let name = |object: &Value| object["Name"].as_str().unwrap().trim_start_matches('/').to_owned();
    objects.iter().map(|object| (name(object), view(object))).collect()
}

fn container_view(shown: &Value) -> Value {
    let networks = shown["NetworkSettings"]["Networks"].as_object().unwrap();
    json!({
        "Id": shown["Id"],
        "Networks": Vec::from_iter(networks.keys()),
        "Cmd": shown["Config"]["Cmd"],
        "Env": shown["Config"]["Env"],
        "Labels": shown["Config"]["Labels"],
        "PortBindings": shown["HostConfig"]["PortBindings"],
        "RestartPolicy": shown["HostConfig"]["RestartPolicy"],
    })
}

fn network_view(shown: &Value) -> Value {
    let keys = ["Created", "Driver", "EnableIPv6", "IPAM", "Id", "Internal", "Labels", "Options", "Scope"];
    keys.into_iter().map(|key| (key, shown[key].clone())).collect()
}

fn impairments(lab: &Lab) -> Map<String, Value> {
    let mut all = Map::new();
    for line in lab.ok(&["impair", "ls", "--format=json"]).lines() {
        let shown: Value = serde_json::from_str(line).unwrap();
        let key = format!("{} {}", shown["container"].as_str().unwrap(), shown["network"].as_str().unwrap());
        all.insert(key, json!({ "asked": shown["asked"] }));
    }
    all
}

/// Checks that a host shows what the earlier version showed.
fn check_view(cluster: &Cluster, index: usize) {
    let lab = &cluster.labs[index];
    let views: Value = serde_json::from_slice(&fs::read(lab.path("/tmp/view.json")).unwrap()).unwrap();
    let expected = &views[format!("h{}", index + 1)];

    assert_eq!(inspect_all(lab, &["ps", "-aq"], &["inspect"], container_view), expected["containers"]);
    assert_eq!(
        inspect_all(lab, &["network", "ls", "-q"], &["network", "inspect"], network_view),
        expected["networks"]
    );

    // Only running containers have their impairments listed.
    let expected = expected["impairments"].as_object().cloned().unwrap_or_default();
    for key in expected.keys() {
        let (container, _) = key.split_once(' ').unwrap();
        lab.ok(&["start", container]);
    }
    assert_eq!(impairments(lab), expected);
}

/// Checks that the running `nodes` agree on the cluster state, and that their stored containers start and reach each other.
fn check_cluster(cluster: &Cluster, nodes: &[usize]) {
    let first = &cluster.labs[nodes[0]];
    for &index in nodes {
        let container = format!("c{}", index + 1);
        cluster.labs[index].ok_again(&["start", &container]);
        first.wait_until_reaches(&format!("c{}", nodes[0] + 1), &container);
    }

    eventually("the running nodes have the same state", || {
        let hash: ClusterHash = first.http("GET", "/v1/cluster/hash", "").decoded()?;
        let digests = Vec::from_iter(nodes.iter().map(|&index| &hash.nodes[index].digest));
        ensure!(digests.iter().all(|digest| digest.is_some() && *digest == digests[0]), "{hash:?}");
        Ok(())
    });
    assert_eq!(first.http("GET", "/v1/cluster/upgrade", "").parsed::<ClusterLevels>().level, WORKING);
    nodes.iter().for_each(|&index| check_view(cluster, index));
}

fn all_hosts_open(archive: &[u8]) {
    let mut cluster = unpack(archive);
    cluster.labs.iter_mut().for_each(Lab::start);

    check_cluster(&cluster, &[0, 1, 2]);
    check_view(&cluster, SINGLE);
}

/// The absent node is the former leader, and all certificates have expired.
fn absent_node_returns_later(archive: &[u8]) {
    let mut cluster = unpack(archive);
    for index in [1, 2] {
        cluster.labs[index].start_with_clock_ahead(YEAR_S);
    }
    check_cluster(&cluster, &[1, 2]);

    cluster.labs[0].start_with_clock_ahead(YEAR_S);
    check_cluster(&cluster, &[0, 1, 2]);
}

macro_rules! for_each_level {
    ($($level:ident),*) => {
        $(mod $level {
            const ARCHIVE: &[u8] = include_bytes!(concat!("../golden/clusters/", stringify!($level), ".tar.gz"));

            #[test]
            fn all_hosts_open() {
                super::all_hosts_open(ARCHIVE);
            }

            #[test]
            fn absent_node_returns_later() {
                super::absent_node_returns_later(ARCHIVE);
            }
        })*
    };
}

for_each_level!(level7, level13, level14, level16, level17);
