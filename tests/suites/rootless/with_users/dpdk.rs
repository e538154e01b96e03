//! DPDK as the guest of a rootless daemon, without huge pages.

use std::path::Path;

use anyhow::ensure;
use vswitch_tests::Host;
use vswitch_tests::dpdk::{self, Dpdk};
use vswitch_tests::process::Process;
use vswitch_tests::rootless::User;
use vswitch_tests::wait::eventually;

#[test]
fn testpmd_answers_pings_after_a_restart_of_either_side() {
    vswitch_needs::Need::Installed(dpdk::ROOT).require();
    let dpdk = Dpdk::find(Path::new(dpdk::ROOT)).unwrap();
    let host = Host::new();
    let user = User::new(&host);
    let mut daemon = user.starts_daemon("", &[]);
    user.ok(&["network", "create", "lab"]);
    user.ok(&["run", "-d", "--name=client", "--net=lab", "sleep", "100000"]);
    // DPDK finds a restarted switch only if it is the server.
    user.ok(&["vm", "add", "--name=dpdk", "--net=lab", "--connect"]);

    let cpu = nix::sched::sched_getcpu().unwrap();
    let command = dpdk.testpmd(Path::new(&user.home("")), cpu, &["net_virtio"]).unwrap();
    let options = user.ok(&["vm", "options", "--format=dpdk", "dpdk"]);
    // With a statistics period, testpmd runs until it gets a signal.
    let echo =
        ["--", "--forward-mode=icmpecho", "--total-num-mbufs=4096", "--no-mlockall", "--stats-period=1"];
    let command = command.iter().map(String::as_str).chain(options.split_whitespace()).chain(echo);
    // testpmd polls without pause, and must not slow down other tests.
    let command: Vec<&str> = ["nice"].into_iter().chain(command).collect();
    let answers = |what: &str, testpmd: &Process| {
        eventually(&format!("testpmd answers {what}"), || {
            let ping = user.ctl(&["exec", "client", "busybox", "ping", "-c1", "-W1", "-s1400", "dpdk"]);
            ensure!(ping.code == 0, "{ping:?}: {}", testpmd.output());
            Ok(())
        });
    };
    let mut testpmd = user.spawns(&command);
    answers("at first", &testpmd);

    daemon.signal("KILL");
    daemon.wait();
    let _daemon = user.starts_daemon("", &[]);
    answers("through the next daemon", &testpmd);

    testpmd.signal("TERM");
    testpmd.wait();
    answers("after its own restart", &user.spawns(&command));
}
