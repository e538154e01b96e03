//! Starts the daemon on a data directory that an earlier version wrote, with each side file intact, damaged or missing.
//! `tests/golden/make-data-directory` describes the directory.

use std::fs;

use vswitch_consensus::side_file::{Entry, list};
use vswitch_tests::ctl::assert_says;
use vswitch_tests::lab::DATA_DIR;
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Cluster, Lab};

const GOLDEN: &[u8] = include_bytes!("../golden/data-directory.tar.gz");

/// The files that are newer than the archive.
const NEWER: [(Entry, &str); 5] = [
    (list::DOCKER_ADDRESSES, include_str!("../golden/docker-addresses.json")),
    (list::DOCKER_HOST, include_str!("../golden/docker-host.json")),
    (list::LINK_ADDRESSES, include_str!("../golden/link-addresses.json")),
    (list::OVERLAY_SUBNETS, include_str!("../golden/overlay-subnets.json")),
    (list::OVERRIDDEN_NETEM, include_str!("../golden/overridden-netem.json")),
];

/// The files that only a CA rotation, a join or the cleanup after a leave reads.
const UNREAD_AT_STARTUP: [Entry; 3] = [list::NEXT_AUTHORITY, list::JOINING, list::LEFT];

#[derive(Debug, Clone, Copy)]
enum Fault {
    Empty,
    Truncated,
    Missing,
}

/// Returns the golden node's machine, with the archive unpacked in `/tmp` and no daemon yet.
fn golden_host(cluster: &Cluster) -> Lab {
    let host = cluster.plug(1);
    let unpacked = host.run_with_input(&["tar", "-xzo", "-C", "/tmp"], GOLDEN);
    assert_eq!(unpacked.code, 0, "{unpacked:?}");
    for (file, content) in NEWER {
        fs::write(host.path("/tmp/transient").join(file.name), content).unwrap();
    }
    Lab::without_daemon(host, &["--node-name=host1", "--ports=tap", "--workers=1"])
}

/// Resets the data directory, and returns the path of the file in it.
fn restore(lab: &Lab, file: &Entry) -> String {
    let path = file.path();
    let found = lab.sh(&format!(
        "set -e; mkdir -p {DATA_DIR}; cd {DATA_DIR}; rm -rf ./*; cp -a /tmp/lasting/. .
         [ -e {path} ] || cp /tmp/transient/{path} {path}
         find {DATA_DIR}/{path} -type f"
    ));
    found.trim().into()
}

/// Damages a file, and returns its new content.
fn damage(lab: &Lab, path: &str, fault: Fault) -> Option<Vec<u8>> {
    let path = lab.path(path);
    let intact = fs::read(&path).unwrap();
    match fault {
        Fault::Empty => fs::write(&path, "").unwrap(),
        Fault::Truncated => fs::write(&path, &intact[..intact.len() - 1]).unwrap(),
        Fault::Missing => fs::remove_file(&path).unwrap(),
    }
    fs::read(&path).ok()
}

fn start_with_each_file(fault: Fault) {
    let cluster = Cluster::without_daemons();
    let mut lab = golden_host(&cluster);
    for file in list::ALL {
        let path = restore(&lab, file);
        let damaged = damage(&lab, &path, fault);
        let case = format!("{fault:?} {path}");
        let earlier_log = lab.log().len();
        lab.start();

        let needs_repair = [list::IDENTITY, list::STARTS].contains(file);
        if needs_repair {
            assert_says(&lab.fails(&["node", "ls"], 1), &[&path, "vswitchctl cluster join"]);
            lab.ok(&["network", "create", "new"]);
        } else {
            // This change needs a quorum, but does not wait for the absent learner.
            lab.ok_again(&["node", "rm", "--keep-tokens", "--force", "host0"]);
            assert_says(&lab.ok(&["cluster", "members"]), &["10.8.0.2:7946"]);
        }

        if *file == list::IMPAIRMENTS {
            let (_, digest) = path.rsplit_once('/').unwrap();
            assert_says(&impairments(&lab), &[&digest[..12], "set the impairment again"]);
        }

        if needs_repair || *file == list::IMPAIRMENTS || UNREAD_AT_STARTUP.contains(file) {
            assert_eq!(fs::read(lab.path(&path)).ok(), damaged, "{case}");
        } else if damaged.is_some() {
            let kept = format!("{path}.damaged");
            let warning = format!("{path} is damaged, and is kept as {kept}. {}", file.if_lost);
            wait_until(&case, || lab.log(), |log| log[earlier_log..].contains(&warning));
            assert_eq!(fs::read(lab.path(&kept)).ok(), damaged, "{case}");
        }
        lab.kill9();
    }
}

/// Returns the description of the impaired link while its container runs.
fn impairments(lab: &Lab) -> String {
    lab.ok(&["start", "impaired"]);
    let listed = lab.ok(&["impair", "ls", "--format=json"]);
    lab.ok(&["rm", "-f", "impaired"]);
    listed
}

#[test]
fn empty_file_is_harmless_or_has_a_remedy() {
    start_with_each_file(Fault::Empty);
}

#[test]
fn truncated_file_is_harmless_or_has_a_remedy() {
    start_with_each_file(Fault::Truncated);
}

#[test]
fn missing_file_is_harmless_or_has_a_remedy() {
    start_with_each_file(Fault::Missing);
}

#[test]
fn intact_files_are_read_and_leaving_deletes_those_of_the_cluster() {
    let cluster = Cluster::without_daemons();
    let mut lab = golden_host(&cluster);
    lab.sh(&format!("mkdir -p {DATA_DIR}; cp -a /tmp/lasting/. /tmp/transient/. {DATA_DIR}"));
    lab.start();

    assert_says(&lab.ok(&["cluster", "status"]), &["restored from a backup"]);
    let listed = impairments(&lab);
    assert!(listed.contains("schedule") && !listed.contains("set the impairment again"), "{listed}");
    assert_eq!(lab.sh(&format!("find {DATA_DIR} -name '*.damaged'")), "");

    lab.sh(&format!("cd {DATA_DIR}/cluster; cp authority authority.damaged"));
    lab.ok(&["cluster", "leave", "--force"]);
    assert_eq!(lab.sh(&format!("ls {DATA_DIR}/cluster")), "");
    assert!(lab.path(DATA_DIR).join(list::DHCP_LEASES.name).exists());
}
