//! Container commands other than run and stop: create, restart, rename, update and top; and restart policies.

use anyhow::ensure;
use vswitch_tests::Lab;
use vswitch_tests::cluster::Cluster;
use vswitch_tests::ctl::assert_says;
use vswitch_tests::lab::DATA_DIR;
use vswitch_tests::wait::{eventually, wait_until};

/// Waits until the policy has restarted the container `count` times.
fn wait_for_restarts(lab: &Lab, name: &str, count: u32) {
    wait_until("it is restarted", || lab.inspect(name), |shown| shown.restart_count >= count);
}

/// Returns how often a container has started. Each start writes one log line.
fn starts(lab: &Lab, name: &str) -> usize {
    lab.ok(&["logs", name]).lines().count()
}

#[test]
fn create_waits_for_a_start() {
    let lab = Lab::new();
    let id = lab.ok(&["create", "--name=c", "-e", "A=1", "--", "sh", "-c", "echo $A"]);
    assert_eq!(id.trim_end(), lab.inspect("c").id);
    assert_eq!(lab.inspect("c").state.status, "created");
    assert_eq!(lab.ok(&["logs", "c"]), "");
    lab.ok(&["start", "c"]);
    assert_eq!(lab.ok(&["wait", "c"]), "0\n");
    assert_eq!(lab.ok(&["logs", "c"]), "1\n");
    assert_says(&lab.fails(&["create", "-d", "--", "true"], 2), &["create does not accept --detach"]);
    lab.fails(&["create", "--name=c", "--", "true"], 4);
}

#[test]
fn restart_ends_and_starts() {
    let lab = Lab::new();
    lab.ok(&["run", "-d", "--name=c", "--init", "--", "sh", "-c", "echo up; exec sleep 100000"]);
    let wait_for_starts = |count: usize| {
        wait_until(&format!("it ran {count} times"), || starts(&lab, "c"), |now| *now == count);
    };
    wait_for_starts(1);
    let before = lab.inspect("c").state;
    lab.ok(&["restart", "c"]);
    let after = lab.inspect("c").state;
    assert!(after.running && after.pid != before.pid, "{after:?}");
    wait_for_starts(2);
    // `restart` starts a stopped container, and does not remove one with --rm.
    lab.ok(&["stop", "c"]);
    lab.ok(&["restart", "c"]);
    assert!(lab.inspect("c").state.running);
    lab.run_idle("rm", &["--rm"]);
    lab.ok(&["restart", "-t", "0", "rm"]);
    assert!(lab.inspect("rm").state.running);
    lab.ok(&["stop", "-t", "0", "rm"]);
    lab.wait_until_gone("rm");
    lab.fails(&["restart", "none"], 3);
    let both = lab.ctl(&["restart", "-t0", "none", "c"]);
    assert_eq!((both.code, both.stdout.as_str()), (3, "c\n"), "{both:?}");
    lab.sh("ip netns add somebody");
    lab.ok(&["adopt", "--netns=/run/netns/somebody", "--name=adopted"]);
    assert_says(&lab.fails(&["restart", "adopted"], 2), &["adopted"]);
}

#[test]
fn containers_restart_by_their_policies() {
    let lab = Lab::new();
    lab.ok(&["run", "-d", "--name=three", "--restart=on-failure:3", "--", "sh", "-c", "echo up; exit 4"]);
    assert_eq!(lab.ok(&["wait", "three"]), "4\n", "wait returns the last exit code");
    assert_eq!((lab.inspect("three").restart_count, starts(&lab, "three")), (3, 4));
    assert!(!lab.inspect("three").state.running);
    lab.ok(&["start", "three"]);
    lab.ok(&["wait", "three"]);
    assert_eq!(
        (lab.inspect("three").restart_count, starts(&lab, "three")),
        (3, 8),
        "the counters start again"
    );

    lab.ok(&["run", "-d", "--name=good", "--restart=on-failure", "--", "sh", "-c", "echo up; exit 0"]);
    assert_eq!(lab.ok(&["wait", "good"]), "0\n");
    assert_eq!(starts(&lab, "good"), 1);

    lab.ok(&["run", "-d", "--name=always", "--restart=always", "--", "sh", "-c", "echo up"]);
    wait_for_restarts(&lab, "always", 3);
    let shown = lab.inspect("always");
    assert_eq!(shown.host_config.settings.restart_policy.name, "always");
    let row = || lab.ok(&["ps", "--format={{.Names}} {{.State}} {{.Status}}"]);
    wait_until("it is shown as restarting", row, |row| row.contains("always restarting Restarting (0) "));
    lab.ok(&["stop", "always"]);
    let count = lab.inspect("always").restart_count;
    assert!(!lab.inspect("always").state.restarting);

    // A container whose program does not exist is removed, regardless of its restart policy.
    let missing = lab.ctl(&["run", "-d", "--name=missing", "--restart=always", "--", "no-such-program"]);
    assert_eq!(missing.code, 127, "{missing:?}");
    lab.fails(&["inspect", "missing"], 3);

    // A container that was killed by a command is not restarted; one that crashed is.
    lab.run_idle("killed", &["--restart=unless-stopped"]);
    let pid = lab.inspect("killed").state.pid;
    lab.sh(&format!("kill -9 {pid}"));
    wait_for_restarts(&lab, "killed", 1);
    wait_until("it runs again", || lab.inspect("killed").state.pid, |now| *now != 0);
    lab.ok(&["kill", "killed"]);
    assert_eq!(lab.wait_until_exited("killed"), 137);
    assert_eq!(lab.inspect("killed").restart_count, 1);
    lab.ok(&["rm", "-f", "always", "killed"]);
    lab.wait_until_gone("always");
    assert!(count >= 3);

    for (flags, said) in [
        (&["--restart=never"][..], "invalid restart policy"),
        (&["--restart=always:3"], "cannot be used with restart policy 'always'"),
        (&["--restart=on-failure:x"], "must be a number"),
        (&["--rm", "--restart=always"], "--restart and --rm"),
    ] {
        assert_says(&lab.fails(&[&["run", "-d"], flags, &["--", "true"]].concat(), 2), &[said]);
    }
}

#[test]
fn containers_wait_for_what_comes_after_the_daemon() {
    let mut lab = Lab::new();
    lab.sh("mkdir -p /tmp/disk/data");
    let volume = "--mount=type=bind,source=/tmp/disk/data,target=/srv";
    lab.run_idle("vpn", &["--restart=always", volume]);
    lab.run_idle("guest", &["--restart=unless-stopped", "--network=container:vpn"]);
    lab.run_idle("web", &["--restart=on-failure", "-p=8080:80"]);
    let pids = ["vpn", "guest", "web"].map(|name| lab.inspect(name).state.pid.to_string());
    lab.kill9();
    lab.sh(&format!("kill -9 {}; mv /tmp/disk /tmp/unplugged", pids.join(" ")));
    let program = lab.occupy("8080");
    lab.start();

    let waiting = [
        ("vpn", "start", "/tmp/disk/data does not exist: mount its disk"),
        ("guest", "start", "cannot join the network of vpn, which is not running"),
        ("web", "start", "port 8080 is in use by process "),
    ];
    eventually("all wait, each for its own reason", || {
        let rows = lab.ok(&["ps", "--format={{.Names}} {{.State}} {{.WaitsFor}}"]);
        let info = lab.ok(&["info"]);
        for (name, wanted, reason) in waiting {
            ensure!(rows.contains(&format!("{name} restarting {reason}")), "{rows}");
            ensure!(info.contains(&format!("  {name} {wanted}: {reason}")), "{info}");
        }
        Ok(())
    });
    assert!(lab.inspect("guest").waits_for[0].contains("vpn"));
    for (_, _, reason) in waiting {
        lab.wait_for_log(reason);
    }
    assert_eq!(lab.inspect("web").restart_count, 0, "an attempt that was not possible is not a restart");
    lab.sh("mv /tmp/unplugged /tmp/disk");
    drop(program);
    for name in ["vpn", "guest", "web"] {
        eventually("it runs again", || {
            let container = lab.inspect(name);
            ensure!(container.state.running && !container.state.restarting, "{container:?}");
            ensure!(container.waits_for.is_empty(), "{container:?}");
            Ok(())
        });
    }
    assert_eq!(lab.exec_ok("guest", &["ls", "/sys/class/net"]), "eth0\nlo\n");
}

#[test]
fn rename_is_seen_everywhere() {
    let lab = Lab::new();
    let id = lab.run_idle("old", &[]);
    lab.run_idle("peer", &[]);
    lab.assert_reaches("peer", "old");
    lab.ok(&["rename", "old", "new"]);
    assert_eq!(lab.inspect("new").id, id);
    lab.fails(&["inspect", "old"], 3);
    lab.assert_reaches("peer", "new");
    for name in ["peer", "new"] {
        let hosts = lab.exec_ok(name, &["cat", "/etc/hosts"]);
        assert!(hosts.contains("\tnew.bridge\n") && !hosts.contains("\told"), "{name}: {hosts}");
    }
    assert_says(&lab.fails(&["rename", "new", "peer"], 4), &["peer is already in use"]);
    lab.fails(&["rename", "new", "new"], 4);
    lab.fails(&["rename", "none", "x"], 3);
    lab.fails(&["rename", "new", "a b"], 2);
    lab.run_idle("old", &[]);
    // Stopped containers can be renamed, too.
    lab.ok(&["stop", "-t", "0", "new"]);
    lab.ok(&["rename", "new", "stopped"]);
    lab.ok(&["start", "stopped"]);
    lab.assert_reaches("peer", "stopped");
}

#[test]
fn rename_reaches_the_other_hosts() {
    let cluster = Cluster::joined(2);
    cluster.labs[0].ok(&["network", "create", "-d", "overlay", "web"]);
    cluster.wait_until_equal();
    cluster.labs[0].run_idle("old", &["--net=web"]);
    cluster.labs[1].run_idle("peer", &["--net=web"]);
    cluster.labs[1].wait_until_reaches("peer", "old");
    cluster.labs[0].ok(&["rename", "old", "new"]);
    let hosts = || cluster.labs[1].exec_ok("peer", &["cat", "/etc/hosts"]);
    wait_until("the other host knows the name", hosts, |hosts| {
        hosts.contains("\tnew.web\n") && !hosts.contains("\told")
    });
    cluster.labs[1].assert_reaches("peer", "new");
    let shown = cluster.labs[1].inspect_network("web");
    assert!(shown.containers.values().any(|c| c.name == "new"), "{shown:?}");
}

#[test]
fn update_changes_the_policy() {
    let lab = Lab::with_idle(&["c"]);
    assert_eq!(lab.ok(&["update", "--restart=always", "c"]), "c\n");
    let pid = lab.inspect("c").state.pid;
    lab.sh(&format!("kill -9 {pid}"));
    wait_for_restarts(&lab, "c", 1);
    lab.ok(&["update", "--restart=no", "c"]);
    wait_until("it runs", || lab.inspect("c").state.pid, |now| *now != 0);
    let pid = lab.inspect("c").state.pid;
    lab.sh(&format!("kill -9 {pid}"));
    assert_eq!(lab.wait_until_exited("c"), 137);
    lab.run_idle("rm", &["--rm"]);
    assert_says(&lab.fails(&["update", "--restart=always", "rm"], 4), &["--rm"]);
    assert_says(&lab.fails(&["update", "c"], 2), &["one or more flags"]);
    lab.fails(&["update", "--restart=no", "none"], 3);
    lab.fails(&["update", "--memory=1m", "c"], 2);
}

#[test]
fn top_shows_the_processes_of_the_container() {
    let lab = Lab::new();
    lab.run_idle("c", &["--init"]);
    lab.run_idle("other", &[]);
    lab.exec_ok("c", &["sh", "-c", "(sleep 4711 &)"]);
    // A process has no command line for a moment during exec.
    let look = || lab.ok(&["top", "c"]);
    let top = wait_until("all three are shown", look, |top| top.ends_with(" sleep 4711\n"));
    let mut lines = top.lines();
    let titles: Vec<&str> = lines.next().unwrap().split_whitespace().collect();
    assert_eq!(titles, ["UID", "PID", "PPID", "C", "STIME", "TTY", "TIME", "CMD"]);
    let commands: Vec<&str> = lines
        .map(|line| line.split_whitespace().collect::<Vec<_>>()[7..].concat())
        .map(|c| match c.as_str() {
            "sleep100000" => "program",
            "sleep4711" => "orphan",
            _ => "init",
        })
        .collect();
    assert_eq!(commands, ["init", "program", "orphan"], "{top}");
    // The pids are those of the host.
    let pid = lab.inspect("c").state.pid;
    assert!(top.contains(&format!(" {pid} ")), "{top}");
    assert_eq!(lab.ok(&["top", "c", "-ef"]).lines().count(), 4);
    assert_says(&lab.fails(&["top", "c", "aux"], 2), &["ps -ef"]);
    lab.ok(&["stop", "-t", "0", "c"]);
    lab.fails(&["top", "c"], 4);
    lab.fails(&["top", "none"], 3);
}

#[test]
fn nothing_of_a_container_with_settings_is_left() {
    vswitch_needs::Need::Root.require();
    let lab = Lab::new();
    lab.sh("mkdir -p /tmp/data");
    lab.ok(&["run", "--rm", "--init", "-v", "/tmp/data:/srv", "--tmpfs=/run", "--user=1:1", "--", "true"]);
    lab.run_idle("c", &["--restart=always", "-v", "/tmp/data:/srv"]);
    lab.ok(&["rm", "-f", "c"]);
    assert_eq!(lab.ok(&["ps", "-aq"]), "");
    let left = || lab.sh(&format!("ls {DATA_DIR}/containers; mount | grep -c /tmp/data || true"));
    wait_until("nothing is left", left, |left| *left == "0\n");
}

#[test]
fn kill_says_that_a_container_will_be_restarted() {
    let lab = Lab::new();
    lab.sh("mkdir /tmp/volume");
    lab.run_idle("web", &["--restart=always", "--mount=type=bind,source=/tmp/volume,target=/srv"]);
    // Without its volume, the container keeps waiting for its restart.
    lab.sh(&format!("mv /tmp/volume /tmp/away; kill -KILL {}", lab.inspect("web").state.pid));

    // SIGKILL would cancel an attempt to start that is in progress.
    let kill = || lab.fails(&["kill", "--signal=TERM", "web"], 4);
    wait_until("it waits for its restart", || lab.inspect("web").state.restarting, |waits| *waits);
    wait_until("kill names the policy", kill, |message| {
        message.contains("restart policy will start it again")
    });

    lab.ok(&["stop", "web"]);
    assert_says(&kill(), &["is not running; start it"]);
}
