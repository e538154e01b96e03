//! Commands that tidy up containers keep the disks of guests.

use vswitch_tests::ctl::assert_says;

use super::disks::{RUN, lab_with_counter, run, wait_for_count};
use super::files;

#[test]
fn neither_a_plain_rm_nor_the_flag_rm_deletes_an_existing_disk() {
    let Some(lab) = lab_with_counter() else { return };
    run(&lab, "r1", &["/tmp/a.img"], "A1");
    let directory = &lab.inspect("r1").config.labels["vm.directory"];

    assert_says(&lab.fails(&["rm", "r1"], 4), &["vswitchctl vm rm r1"]);
    lab.ok(&["create", "--name=stopped", "--", "true"]);
    let all = lab.run(&["sh", "-c", "/mnt/vswitchctl rm $(/mnt/vswitchctl ps -aq)"]);
    assert_says(&all.stderr, &["vswitchctl vm rm r1"]);
    assert_eq!((all.code, lab.names()), (4, vec!["r1".into()]));

    lab.http("DELETE", "/v1/containers/r1", "");
    lab.ok(&["vm", "run", "--rm", directory]);
    wait_for_count(&lab, "r1", "A2");
    lab.ok(&["stop", "-t0", "r1"]);
    lab.wait_until_gone("r1");

    // The creation of a disk deletes all temporary disks that are left.
    lab.ok(&[&RUN[..], &["--name=other", "/tmp/a.img", "--", "-S"]].concat());
    run(&lab, "r1", &[directory], "A3");
    lab.ok(&["rm", "-f", "r1", "other"]);
    assert_eq!(files(&lab), "");
}
