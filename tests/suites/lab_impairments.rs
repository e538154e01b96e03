//! The impairments that a user has set stay when `lab up` repairs or recreates a node.

use std::fs;

use vswitch_tests::Lab;
use vswitch_tests::ctl::{assert_says, remedy};
use vswitch_tests::impairment::round_trip_ms;
use vswitch_tests::lab::DATA_DIR;
use vswitch_tests::process::{Output, Process};
use vswitch_tests::wait::wait_until;

const FILE: &str = "/tmp/x.clab.yml";

/// Node `a` pings `b` as soon as it starts, and records the result.
const TOPOLOGY: &str = "
name: x
mgmt: {ipv4-subnet: 10.7.0.0/24}
topology:
  nodes:
    a: {cmd: \"sh -c 'busybox ping -c 1 -W 1 10.7.0.9 >/tmp/ping; exec sleep 9999'\", mgmt-ipv4: 10.7.0.8}
    b: {mgmt-ipv4: 10.7.0.9}
    c: {}
  links:
    - {endpoints: ['a:eth1', 'b:eth1'], mtu: 1500}
    - {endpoints: ['a:eth2', 'c:eth1'], mtu: 1400, netem: [{delay: 1ms, rules: [{to: 10.0.0.3, delay: 5ms}]}]}
";

fn run(lab: &Lab, command: &str) -> String {
    lab.ok(&command.split(' ').collect::<Vec<_>>())
}

fn try_up(lab: &Lab, text: &str) -> Output {
    fs::write(lab.path(FILE), text).unwrap();
    lab.ctl(&["lab", "up", FILE])
}

/// Runs `lab up`, and returns its messages.
fn up(lab: &Lab, text: &str) -> String {
    let output = try_up(lab, text);
    assert_eq!(output.code, 0, "{output:?}");
    output.stderr
}

fn listed(lab: &Lab) -> String {
    lab.ok(&["impair", "ls", "--format={{.container}}:{{.interface}} {{.inbound}} {{.to}} {{.asked}}"])
}

fn impaired_lab() -> Lab {
    let lab = Lab::new();
    up(&lab, TOPOLOGY);
    for command in [
        "impair set a:eth0 --to b --delay 2ms",
        "impair set a:eth0 --to b --loss 100%",
        "impair set a:eth0 --delay 3ms --jitter 1ms",
        "impair set a:eth0/in --delay 4ms",
        "impair set a:eth1 --delay 6ms",
        "impair set a:eth2 --to 10.0.0.3 --loss 100%",
        "link down a:eth2",
        "link down b:eth1",
    ] {
        run(&lab, command);
    }
    lab
}

#[test]
fn impairments_stay_when_nodes_and_links_are_replaced() {
    let lab = impaired_lab();
    let before = listed(&lab);
    let assert_kept = |messages: String| {
        assert!(!messages.contains("cannot keep"), "{messages}");
        assert_eq!(listed(&lab), before, "{messages}");
    };

    run(&lab, "kill a");
    let messages = up(&lab, TOPOLOGY);
    assert_says(&messages, &["keeping the impairment of a:eth2 (link down)"]);
    assert_kept(messages);
    let first_ping = || lab.exec("clab-x-a", &["cat", "/tmp/ping"]).stdout;
    assert_says(
        &wait_until("the ping ends", first_ping, |text| text.contains("loss")),
        &["100% packet loss"],
    );
    assert_eq!(lab.exec_ok("clab-x-a", &["cat", "/sys/class/net/eth2/carrier"]), "0\n");

    // The destination of the partition does not exist yet when `a` starts.
    run(&lab, "kill a b");
    assert_kept(up(&lab, &TOPOLOGY.replace("b: {", "b: {startup-delay: 1, ")));
    lab.assert_cannot_reach("clab-x-a", "10.7.0.9");

    let changed = TOPOLOGY.replace("a: {", "a: {env: {A: b}, ");
    assert_kept(up(&lab, &changed));
    assert_kept(up(&lab, &changed.replace("mtu: 1", "mtu: 2")));

    // A failed `lab up` leaves the node removed.
    let failed =
        try_up(&lab, &TOPOLOGY.replace("exec sleep 9999", "true").replace("-W 1 10.7.0.9", "--help"));
    assert_ne!(failed.code, 0);
    assert_says(
        &failed.stderr,
        &["the next lab up restores the impairment of a:eth0 to clab-x-b (loss 100%"],
    );
    assert_kept(up(&lab, TOPOLOGY));

    // So does a killed one.
    fs::write(lab.path(FILE), TOPOLOGY.replace("a: {", "a: {env: {A: c}, startup-delay: 999, ")).unwrap();
    let mut killed = Process::spawn(&lab, &["vswitchctl", "lab", "up", FILE]);
    killed.wait_for("delaying node a");
    killed.signal("KILL");
    killed.wait();
    assert_kept(up(&lab, TOPOLOGY));
}

#[test]
fn lab_up_names_the_impairments_that_it_cannot_keep() {
    let lab = impaired_lab();
    run(&lab, "network create extra");
    run(&lab, "network connect extra clab-x-c");
    run(&lab, "impair set clab-x-c:extra --delay 7ms");
    run(&lab, "kill c");
    assert_says(&up(&lab, TOPOLOGY), &["cannot keep the impairment of c:extra (delay 7ms)"]);

    let unlinked = TOPOLOGY.replace("- {endpoints: ['a:eth1'", "# ");
    assert_says(
        &up(&lab, &unlinked),
        &["impairment of a:eth1 (delay 6ms)", "impairment of b:eth1 (link down)"],
    );
    // The returning link would bypass this partition.
    run(&lab, "impair rm a:eth0 --to b");
    up(&lab, TOPOLOGY);
    assert!(!listed(&lab).contains(":eth1"));

    // An edit of the file's `netem` replaces the user's delay, and a new lab has only the file's.
    run(&lab, "impair set a:eth2 --delay 8ms");
    run(&lab, "kill a");
    assert_says(
        &up(&lab, &TOPOLOGY.replace("delay: 1ms", "delay: 2ms")),
        &[
            "cannot keep the impairment of a:eth2 (delay 8ms): its netem in the file was edited",
            "keeping the impairment of a:eth2 (link down)",
        ],
    );
    assert_says(&listed(&lab), &["clab-x-a:eth2 false [] link down, delay 2ms\n"]);
    fs::write(lab.path(FILE), TOPOLOGY).unwrap();
    lab.ok(&["lab", "up", "--reconfigure", FILE]);
    assert_eq!(listed(&lab), "clab-x-a:eth2 false [] delay 1ms\nclab-x-a:eth2 false [10.0.0.3] delay 5ms\n");
}

/// A link with a delay, a schedule and a rule.
const DELAYED: &str = "
name: x
topology:
  nodes:
    a: {exec: [ip addr add 192.0.2.1/24 dev eth1]}
    b: {exec: [ip addr add 192.0.2.2/24 dev eth1, ip addr add 192.0.2.3/24 dev eth1]}
  links:
    - endpoints: ['a:eth1', 'b:eth1']
      mtu: 1500
      netem: [{delay: 20ms, schedule: rates.txt, rules: [{to: 192.0.2.3, delay: 30ms}]}, {delay: 20ms}]
";

fn delayed_lab() -> Lab {
    let lab = Lab::new();
    fs::write(lab.path("/tmp/rates.txt"), "0s rate 10mbit\n").unwrap();
    up(&lab, DELAYED);
    lab
}

/// Returns the source, the destinations, the delay and the loss of each setting of `a`.
fn layers(lab: &Lab) -> Vec<String> {
    let rows =
        lab.ok(&["impair", "ls", "--format={{.container}} {{.source}} {{.to}} {{.delay_us}} {{.loss_ppm}}"]);
    rows.lines().filter_map(|row| row.strip_prefix("clab-x-a ")).map(String::from).collect()
}

const OF_FILE: [&str; 2] = ["file [] 20000 0", "file [192.0.2.3] 30000 0"];

fn assert_has_delays_of_file(lab: &Lab) {
    assert_eq!(layers(lab), OF_FILE);
    for (address, least_ms) in [("192.0.2.2", 40.0), ("192.0.2.3", 50.0)] {
        lab.wait_until_reaches("clab-x-a", address);
        assert!(round_trip_ms(lab, "clab-x-a", address) >= least_ms);
    }
}

#[test]
fn healing_a_link_restores_the_settings_of_its_file() {
    let mut lab = delayed_lab();
    assert_has_delays_of_file(&lab);
    assert_eq!(run(&lab, "impair ls -q"), "");
    run(&lab, "impair rm");

    // The cut outlasts `lab up` and the daemon, and the file's rule is no way around it.
    run(&lab, "impair set a:eth1 --loss 100%");
    assert_eq!(up(&lab, DELAYED), "");
    lab.kill9();
    lab.start();
    assert_eq!(layers(&lab), ["user [] 0 1000000", OF_FILE[1]]);
    assert_eq!(run(&lab, "impair ls -q"), "clab-x-a:eth1\n");
    lab.assert_cannot_reach("clab-x-a", "192.0.2.3");

    // An upload removes the old files that nothing uses.
    lab.sh(&format!("touch -d yesterday {DATA_DIR}/impairments/*; echo 1 >/tmp/other.trace"));
    run(&lab, "impair set b:eth0 --trace /tmp/other.trace");
    assert_eq!(lab.http("DELETE", "/v1/containers/clab-x-a/interfaces/eth1/impairment", "").status, 204);
    assert_has_delays_of_file(&lab);

    // The file's settings can only be turned off, which lasts until they are asked for again.
    for arguments in ["a:eth1", "a:eth1 --to 192.0.2.3"] {
        let refusal = lab.fails(&format!("impair rm {arguments}").split(' ').collect::<Vec<_>>(), 3);
        assert_eq!(remedy(&refusal), format!("vswitchctl impair set clab-x-{arguments} --delay 0ms"));
        run(&lab, &format!("impair set {arguments} --delay 0ms"));
    }
    let off = ["user [] 0 0", "user [192.0.2.3] 0 0"];
    assert_eq!((up(&lab, DELAYED).as_str(), layers(&lab)), ("", off.map(String::from).into()));
    run(&lab, "kill a");
    up(&lab, DELAYED);
    assert_eq!(layers(&lab), off);

    run(&lab, "impair rm a --to 192.0.2.3");
    assert_eq!(layers(&lab), [off[0], OF_FILE[1]]);
    run(&lab, "impair rm a:eth1");
    assert_has_delays_of_file(&lab);
}

#[test]
fn only_an_edit_of_the_netem_replaces_the_users_settings_and_never_a_partition() {
    let lab = delayed_lab();
    run(&lab, "impair set a:eth1 --delay 1ms");
    run(&lab, "impair set a:eth1 --to 192.0.2.3 --delay 2ms");
    let of_user = ["user [] 1000 0", "user [192.0.2.3] 2000 0"];
    for text in [DELAYED, &DELAYED.replace("a: {", "a: {env: {A: b}, "), &DELAYED.replace("1500", "1400")] {
        assert!(!up(&lab, text).contains("cannot keep"));
        assert_eq!(layers(&lab), of_user);
    }
    up(&lab, DELAYED);

    let edited = DELAYED.replace("30ms", "31ms");
    assert_says(&up(&lab, &edited), &["a:eth1 to 192.0.2.3 (delay 2ms): its netem in the file was edited"]);
    assert_eq!(layers(&lab), [of_user[0], "file [192.0.2.3] 31000 0"]);
    assert_says(&up(&lab, &edited.replace("20ms", "21ms")), &["a:eth1 (delay 1ms): its netem"]);
    assert_eq!(layers(&lab), ["file [] 21000 0", "file [192.0.2.3] 31000 0"]);

    // A seed that is copied from the listing does not hide an edit.
    let seeds = run(&lab, "impair ls --format={{.seed}}");
    run(&lab, &format!("impair set a:eth1 --loss 1% --seed {}", seeds.lines().next().unwrap()));
    up(&lab, &edited);
    assert_eq!(layers(&lab), [OF_FILE[0], "file [192.0.2.3] 31000 0"]);

    // Healing brings back what the file says now, which may be nothing.
    run(&lab, "impair set a:eth1 --loss 100%");
    assert_eq!(up(&lab, DELAYED), "");
    assert_eq!(layers(&lab), ["user [] 0 1000000", OF_FILE[1]]);
    run(&lab, "impair rm a:eth1");
    assert_has_delays_of_file(&lab);

    run(&lab, "impair set a:eth1 --loss 100%");
    up(&lab, &DELAYED.replace("netem:", "# "));
    assert_eq!(layers(&lab), ["user [] 0 1000000"]);
    run(&lab, "impair rm a:eth1");
    assert_eq!(listed(&lab), "");
}

#[test]
fn a_partition_outlasts_an_edit_that_removes_every_node() {
    let lab = delayed_lab();
    let partition_and_fail = || {
        run(&lab, "impair set a --to b --both-ways --loss 100%");
        let before = listed(&lab);
        for _ in 0..2 {
            let failed = try_up(&lab, &DELAYED.replace("topology:", "topology:\n  defaults: {cmd: 'false'}"));
            assert_ne!(failed.code, 0);
            assert_says(
                &failed.stderr,
                &["the next lab up restores the impairment of a:eth0 to clab-x-b (loss"],
            );
            assert!(lab.names().is_empty());
        }
        before
    };

    let before = partition_and_fail();
    up(&lab, DELAYED);
    assert_eq!(listed(&lab).matches("loss 100%").count(), before.matches("loss 100%").count());
    lab.assert_cannot_reach("clab-x-a", "192.0.2.2");

    partition_and_fail();
    run(&lab, "impair rm a --to b --both-ways");
    up(&lab, DELAYED);
    assert_has_delays_of_file(&lab);

    partition_and_fail();
    run(&lab, "lab down --name x");
    assert!(!up(&lab, DELAYED).contains("impairment"));
    assert_eq!(layers(&lab), OF_FILE);

    partition_and_fail();
    fs::write(lab.path("/tmp/other.clab.yml"), DELAYED).unwrap();
    let other = lab.ctl(&["lab", "up", "/tmp/other.clab.yml"]);
    assert_says(&other.stderr, &["cannot keep the impairment of a:eth0 to clab-x-b (loss 100%"]);
    assert_eq!(layers(&lab), OF_FILE);
}

#[test]
fn lab_up_refuses_links_that_bypass_a_partition() {
    let lab = Lab::new();
    let linked = "
name: x
topology:
  nodes: {a: {}, b: {}, c: {}, d: {}, sw: {kind: bridge}}
  links:
    - endpoints: ['a:eth1', 'b:eth1']
    - endpoints: ['a:eth2', 'sw:p1']
    - endpoints: ['c:eth1', 'sw:p2']
";
    let with = |link: &str| format!("{linked}    - endpoints: [{link}]\n");
    let parallel = with("'a:eth3', 'b:eth3'");
    up(&lab, linked);
    run(&lab, "impair set a --to b --both-ways --loss 100%");

    let snapshot = || [listed(&lab), run(&lab, "ps -q"), run(&lab, "network ls -q")];
    let assert_refused = |text: &str, path: &str| {
        let before = snapshot();
        let refusal = try_up(&lab, text);
        assert_eq!((refusal.code, snapshot()), (4, before), "{refusal:?}");
        assert_says(&refusal.stderr, &[&format!("adds a path from {path}")]);
        refusal.stderr
    };
    assert_refused(&parallel, "a:eth3 to b");
    assert_refused(&with("'b:eth2', 'sw:p3'"), "a:eth2 to b");
    assert_refused(&with("'b:eth2', 'c:eth2'"), "a:eth2 to b");
    up(&lab, &with("'b:eth2', 'd:eth1'"));

    // A partition that is kept for absent nodes counts too.
    assert_ne!(try_up(&lab, &linked.replace("topology:", "topology:\n  defaults: {cmd: 'false'}")).code, 0);
    for command in remedy(&assert_refused(&parallel, "a:eth3 to b")).split(" && ") {
        run(&lab, command.strip_prefix("vswitchctl ").unwrap());
    }
    up(&lab, &parallel);
    assert_eq!(listed(&lab), "");

    // This partition leaves the links open on purpose.
    run(&lab, "impair set a:eth0 --to b --loss 100%");
    up(&lab, &with("'a:eth4', 'b:eth4'"));
}

/// Node `app` exits unless it reaches `db`.
const DEPENDENT: &str = "
name: x
mgmt: {ipv4-subnet: 10.7.0.0/24}
topology:
  nodes:
    app: {
      healthcheck: {test: [CMD-SHELL, 'busybox ping -c 1 -W 20 10.7.0.9 || (kill 1; false)'], interval: 1},
      stages: {healthy: {exec: [{command: 'true'}]}}}
    db: {mgmt-ipv4: 10.7.0.9}
    sw: {kind: bridge}
  links:
    - endpoints: ['app:eth1', 'sw:p1']
    - endpoints: ['db:eth1', 'sw:p2']
    - endpoints: ['db:eth2', 'host:up0']
";

/// Runs commands, and then a `lab up` that removes `app` and cannot start it again. Returns its messages.
fn fail_to_recreate(lab: &Lab, commands: &[&str]) -> String {
    for command in commands {
        run(lab, command);
    }

    let failed = try_up(lab, &DEPENDENT.replace("app: {", "app: {cmd: 'false', "));
    assert_ne!(failed.code, 0);
    assert!(!lab.names().iter().any(|name| name.starts_with("clab-x-app")));
    failed.stderr
}

#[test]
fn a_partition_that_keeps_a_node_from_starting_can_be_healed() {
    let lab = Lab::new();
    up(&lab, DEPENDENT);
    run(&lab, "impair set app:eth0 --to db --delay 2ms");
    let delay = listed(&lab);
    run(&lab, "impair set app --to db --loss 100%");
    run(&lab, "kill app");

    for _ in 0..2 {
        let failed = try_up(&lab, &DEPENDENT.replace("-W 20", "-W 1"));
        assert_ne!(failed.code, 0);
        assert_says(&failed.stderr, &["run `vswitchctl impair rm clab-x-app:eth0 --to clab-x-db`"]);
    }
    assert_eq!(run(&lab, "impair rm app --to db"), "clab-x-app\n");
    up(&lab, DEPENDENT);
    assert_eq!(listed(&lab), delay);
    run(&lab, "impair rm app:eth0");

    // Only the other node has a rule, so nothing is kept for the absent one.
    fail_to_recreate(&lab, &["impair set db --to app --loss 100%"]);
    run(&lab, "impair rm db --to clab-x-app");
    up(&lab, DEPENDENT);
    assert_eq!(listed(&lab), "");
}

#[test]
fn running_nodes_are_healed_first_and_the_advice_says_what_else_it_removes() {
    let lab = Lab::new();
    up(&lab, DEPENDENT);
    let commands = [
        "impair set app:eth0 db:eth1 --delay 1ms",
        "impair set app:eth0 --to db --delay 2ms",
        "impair set app:eth0 --to db --loss 100%",
    ];

    let messages = fail_to_recreate(&lab, &commands);
    assert_says(&messages, &["together with the interface's rules", "once you have removed the partition"]);
    assert_says(&lab.fails(&["impair", "rm", "app:eth1"], 3), &["clab-x-app is absent"]);

    // The absent node's settings may have to wait for a running `lab up`.
    assert_eq!(run(&lab, "impair rm app:eth0 db:eth1"), "clab-x-db:eth1\nclab-x-app:eth0\n");
    up(&lab, DEPENDENT);
    assert_eq!(listed(&lab), "");
}

#[test]
fn each_kept_setting_can_be_removed_while_its_node_is_absent() {
    let lab = Lab::new();
    up(&lab, DEPENDENT);
    let commands = [
        "impair set app:eth1 app:eth1/in --delay 1ms",
        "link down app:eth1",
        "impair set app:eth0 --to db,192.0.2.0/24 --loss 100%",
    ];

    let messages = fail_to_recreate(&lab, &commands);
    for warning in messages.lines().filter(|line| line.contains("the next lab up restores")) {
        for command in remedy(warning).split(" && ") {
            run(&lab, command.strip_prefix("vswitchctl ").unwrap());
        }
    }
    up(&lab, DEPENDENT);
    assert_eq!(listed(&lab), "");

    // A command removes only what it names.
    fail_to_recreate(&lab, &commands);
    for command in ["impair rm app:eth9", "impair rm app --to db", "link up app:eth9", "link down app:eth1"] {
        lab.fails(&command.split(' ').collect::<Vec<_>>(), 3);
    }
    for command in ["impair rm app:eth1/in", "link up app:x-sw", "impair rm app --to 192.0.2.0/24,db"] {
        run(&lab, command);
    }
    up(&lab, DEPENDENT);
    assert_eq!(listed(&lab), "clab-x-app:eth1 false [] delay 1ms\n");

    fail_to_recreate(&lab, &commands);
    let removed = lab.ctl(&["impair", "rm", "app"]);
    assert_eq!((removed.code, remedy(&removed.stderr)), (0, "vswitchctl link up clab-x-app:eth1"));
    run(&lab, "link up app:eth1");
    up(&lab, DEPENDENT);
    assert_eq!(listed(&lab), "");

    // The settings do not reach a new lab.
    fail_to_recreate(&lab, &commands);
    run(&lab, "rm -f clab-x-db");
    assert_says(&up(&lab, DEPENDENT), &["cannot keep the impairment of app:eth1 (delay 1ms, link down)"]);
    assert_eq!(listed(&lab), "");
}
