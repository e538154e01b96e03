//! `vswitchctl drops`: dropped frames with their reasons, and frames that are lost before a worker sees them.

use anyhow::ensure;
use vswitch_proto::api::DropList;
use vswitch_proto::id::MacAddr;
use vswitch_tests::Lab;
use vswitch_tests::ctl::assert_says;
use vswitch_tests::packet::{ETHERTYPE, Packet, frame};
use vswitch_tests::process::Process;
use vswitch_tests::wait::{eventually, wait_until};

/// More frames than fit into any queue to a worker.
const MANY: usize = 15_000;

#[test]
fn a_dropped_frame_is_told_with_its_reason() {
    let lab = Lab::new();
    lab.ok(&["network", "create", "other"]);
    lab.run_idle("a", &[]);
    lab.run_idle("b", &["--net=other"]);
    let follower = Process::spawn(&lab, &["vswitchctl", "drops", "-f"]);
    let reasons = Process::spawn(&lab, &["vswitchctl", "drops", "-f", "--format=table {{.reason}}"]);
    let to = lab.address("b", "other");
    lab.assert_cannot_reach("a", &to);
    let line = format!("egress_isolated from eth0 of a ping from {} to {to}\n", lab.address("a", "bridge"));
    follower.wait_for(&line);
    follower.wait_for(
        "Connect both containers to the same network, or publish a port of the destination container.",
    );
    reasons.wait_for("egress_isolated");
    assert_eq!(reasons.output().matches("REASON").count(), 1, "{}", reasons.output());
    for mut process in [follower, reasons] {
        process.signal("INT");
        process.wait();
    }
    let shown = lab.ok(&["drops"]);
    assert_says(
        &shown,
        &["TIME", "egress_isolated ", " from eth0 of a ", "\negress_isolated, ", " dropped so far: "],
    );
    assert!(lab.ok(&["drops", "--format={{.reason}}"]).lines().any(|reason| reason == "egress_isolated"));

    // A flood of drops is only sampled, because one line per frame would be unreadable.
    let (own, sender) = (lab.mac("a", "bridge"), Packet::open(&lab.netns("a"), "eth0"));
    let runaway = frame(MacAddr([1, 0x80, 0xc2, 0, 0, 3]), own, ETHERTYPE, b"<secret>");
    (0..2000).for_each(|_| sender.send(&runaway).unwrap());
    eventually("they are counted", || {
        ensure!(lab.dropped("link_local") >= 1000, "{:?}", lab.stats().drops);
        Ok(())
    });
    let list: DropList = lab.http("GET", "/v1/drops", "").parsed();
    let noted: Vec<_> = list.drops.iter().filter(|drop| drop.reason == "link_local").collect();
    assert!((1..500).contains(&noted.len()), "{} notes", noted.len());
    assert!(!lab.ok(&["drops"]).contains("secret"));
}

#[test]
fn frames_that_no_worker_has_read_are_counted() {
    let lab = Lab::with_idle(&["a", "b"]);
    let (own, sender) = (lab.mac("a", "bridge"), Packet::open(&lab.netns("a"), "eth0"));
    let before = lab.port("a").counters.rx_dropped;
    lab.pause();
    let unread = frame(MacAddr::BROADCAST, own, ETHERTYPE, b"unread");
    // Some sends fail because the queue is full.
    let refused = (0..MANY).filter(|_| sender.send(&unread).is_err()).count();
    lab.resume();
    // Queries within a short interval share one cached reading of the counters.
    let lossy = format!("losses are read, after {refused} of {MANY} frames were refused");
    let lost = wait_until(&lossy, || lab.dropped("queue_full"), |lost| *lost > 0);
    assert!(lab.port("a").counters.rx_dropped >= before + lost);
    assert!(lab.ok(&["stats"]).contains("\nqueue_full "));
    // The total outlives the port.
    lab.ok(&["rm", "-f", "a"]);
    assert!(lab.dropped("queue_full") >= lost);
}
