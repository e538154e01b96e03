//! The only voter of a cluster is restored from a disk backup, while a learner has later changes.

use vswitch_tests::ctl::assert_says;
use vswitch_tests::lab::DATA_DIR;
use vswitch_tests::nat::Router;
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Cluster, Lab};

const CAUSE: &str = "a voter's data directory was restored from a backup";

fn wait_until_healthy(lab: &Lab) {
    wait_until("the cluster is healthy", || lab.ctl(&["cluster", "health"]), |health| health.code == 0);
}

/// Creates the voter, with a running container and an idle lease in the encrypted network `blue`.
fn server() -> Cluster {
    let cluster = Cluster::joined(1);
    let server = &cluster.labs[0];
    server.ok(&["network", "create", "-d", "overlay", "-o", "encrypted", "blue"]);
    server.run_idle("web", &["--net=blue"]);
    server.run_idle("stopped", &["--net=blue"]);
    server.ok(&["stop", "-t0", "stopped"]);
    cluster
}

fn join_as_learner(cluster: &Cluster) {
    let token = cluster.labs[0].ok(&["cluster", "token", "show", "-q", "--role=learner"]);
    cluster.labs[1].ok(&["cluster", "join", "--token", token.trim(), "10.8.0.1"]);
    cluster.wait_until_settled();
}

fn add_learner(cluster: &mut Cluster) {
    cluster.labs.push(Lab::with(cluster.plug(1), &["--node-name=home"]));
    join_as_learner(cluster);
}

/// Copies the data directory while vswitchd runs, as a provider's backup does.
fn back_up(server: &Lab) {
    server.pause();
    server.sh(&format!("cp -a {DATA_DIR} /tmp/backup"));
    server.resume();
}

/// Restores all state. The files of the containers have not changed, and are kept so that `web` stays connected to its shim.
fn restore(server: &mut Lab) {
    server.kill9();
    server.sh(&format!(
        "cd {DATA_DIR}; rm -rf cluster state.journal idle-leases
         for name in cluster state.journal idle-leases; do [ ! -e /tmp/backup/$name ] || cp -a /tmp/backup/$name .; done"
    ));
    server.start();
}

/// Makes the changes that the backup lacks, and returns the addresses of the learner's containers.
fn make_later_changes(cluster: &Cluster) -> [String; 2] {
    let home = &cluster.labs[1];
    home.ok(&["network", "create", "-d", "overlay", "-o", "encrypted", "later"]);
    let addresses = ["a", "b"].map(|name| {
        home.run_idle(name, &["--net=blue"]);
        home.address(name, "blue")
    });
    home.wait_for_spares(1);
    cluster.wait_until_equal();
    addresses
}

fn assert_assigns_no_address(server: &Lab) {
    for command in ["run -d --net=blue sleep 1000", "start stopped", "network create -d overlay other"] {
        let output = server.ctl(&command.split(' ').collect::<Vec<_>>());
        assert!(output.code != 0 && output.stderr.contains(CAUSE), "{command}: {output:?}");
    }
}

fn wait_for_cause(lab: &Lab) {
    let health = || lab.ctl(&["cluster", "health"]);
    let health = wait_until("health names the cause", health, |health| health.stdout.contains(CAUSE));
    assert_ne!(health.code, 0);
    assert_says(&health.stdout, &["cluster snapshot save", "Repair a restored voter"]);
}

fn wait_until_both_name_the_cause(cluster: &Cluster) {
    for lab in &cluster.labs {
        wait_for_cause(lab);
        for command in [&["cluster", "health"][..], &["doctor"]] {
            let shown = lab.ctl(command).stdout;
            assert_says(&shown, &[CAUSE]);
            assert!(!shown.contains("TCP port") && !shown.contains("node rm"), "{shown}");
        }
    }
}

/// Follows "Repair a restored voter" in `docs/backup.md`, and checks that no change was lost.
fn repair(cluster: &Cluster, addresses: &[String; 2]) {
    let [server, home] = &cluster.labs[..] else { panic!("there are two") };
    let web = server.address("web", "blue");
    server.ok(&["cluster", "snapshot", "save", "/tmp/voter.snapshot"]);
    home.ok(&["cluster", "snapshot", "save", "/tmp/latest.snapshot"]);
    std::fs::copy(home.path("/tmp/latest.snapshot"), server.path("/tmp/latest.snapshot")).unwrap();
    server.ok(&["cluster", "leave", "--force"]);
    server.ok(&["cluster", "snapshot", "restore", "/tmp/latest.snapshot"]);
    home.ok(&["cluster", "leave", "--force"]);
    join_as_learner(cluster);

    for address in addresses {
        server.wait_until_reaches("web", address);
    }
    assert_eq!(["a", "b"].map(|name| home.address(name, "blue")), *addresses);
    assert_eq!(server.address("web", "blue"), web);
    server.ok(&["network", "inspect", "later"]);
    server.ok(&["start", "stopped"]);
    server.run_idle("new", &["--net=blue"]);
    for name in ["stopped", "new"] {
        assert!(!addresses.contains(&server.address(name, "blue")));
        home.wait_until_reaches("a", name);
    }
    cluster.labs.iter().for_each(wait_until_healthy);
}

#[test]
fn voter_assigns_no_address_until_it_is_repaired() {
    let mut cluster = server();
    add_learner(&mut cluster);
    back_up(&cluster.labs[0]);
    let addresses = make_later_changes(&cluster);
    restore(&mut cluster.labs[0]);
    assert_assigns_no_address(&cluster.labs[0]);
    wait_until_both_name_the_cause(&cluster);
    cluster.labs.iter().for_each(|lab| lab.wait_for_log(CAUSE));
    // The learner still has its own spare addresses.
    cluster.labs[1].run_idle("c", &["--net=blue"]);
    cluster.labs[1].wait_until_reaches("c", "b");

    // The voter remembers the problem while the learner is off.
    cluster.labs.iter_mut().for_each(Lab::kill9);
    cluster.labs[0].start();
    assert_assigns_no_address(&cluster.labs[0]);
    cluster.labs[1].start();
    cluster.labs[1].wait_for_log(CAUSE);
    wait_until_both_name_the_cause(&cluster);
    repair(&cluster, &addresses);
}

#[test]
fn learner_behind_nat_detects_the_restore() {
    let mut cluster = server();
    let router = Router::new(&cluster, 10, 1, "random");
    cluster.labs.push(Lab::with(router.add_host(10), &["--node-name=home"]));
    join_as_learner(&cluster);
    back_up(&cluster.labs[0]);
    let addresses = make_later_changes(&cluster);
    restore(&mut cluster.labs[0]);
    wait_until_both_name_the_cause(&cluster);
    assert_assigns_no_address(&cluster.labs[0]);
    repair(&cluster, &addresses);
}

#[test]
fn voter_that_had_restarted_since_the_backup_is_detected() {
    let mut cluster = server();
    add_learner(&mut cluster);
    back_up(&cluster.labs[0]);
    cluster.labs[0].kill9();
    cluster.labs[0].start();
    cluster.wait_until_settled();
    let addresses = make_later_changes(&cluster);
    restore(&mut cluster.labs[0]);
    assert_assigns_no_address(&cluster.labs[0]);
    wait_until_both_name_the_cause(&cluster);
    repair(&cluster, &addresses);
}

#[test]
fn learner_that_joined_after_the_backup_is_noticed() {
    let mut cluster = server();
    back_up(&cluster.labs[0]);
    add_learner(&mut cluster);
    let addresses = make_later_changes(&cluster);
    restore(&mut cluster.labs[0]);
    wait_until_both_name_the_cause(&cluster);
    assert_assigns_no_address(&cluster.labs[0]);
    // This host would get the learner's node ID.
    let third = Lab::with(cluster.plug(2), &["--node-name=third"]);
    assert_says(&third.fails(&["cluster", "join", "--token", &cluster.token(), "10.8.0.1"], 1), &[CAUSE]);
    repair(&cluster, &addresses);
}

#[test]
fn removing_the_learner_gives_up_its_changes() {
    let mut cluster = server();
    add_learner(&mut cluster);
    back_up(&cluster.labs[0]);
    make_later_changes(&cluster);
    restore(&mut cluster.labs[0]);
    let server = &cluster.labs[0];
    wait_for_cause(server);
    let third = Lab::with(cluster.plug(2), &["--node-name=third"]);
    let join = ["cluster", "join", "--token", &cluster.token(), "10.8.0.1"];
    assert_says(&third.fails(&join, 1), &["admits no nodes", CAUSE]);

    server.ok(&["node", "rm", "--keep-tokens", "--force", "home"]);
    wait_until_healthy(server);
    server.ok(&["start", "stopped"]);
    third.ok(&join);
}

#[test]
fn restarts_and_a_backup_without_later_changes_are_not_reported() {
    let mut cluster = server();
    add_learner(&mut cluster);
    // The learner is off from the backup until after the restore.
    assert_eq!(cluster.labs[1].term(), 0);
    back_up(&cluster.labs[0]);
    cluster.labs[0].ok(&["network", "create", "-d", "overlay", "lost"]);
    restore(&mut cluster.labs[0]);
    cluster.labs[0].ok(&["start", "stopped"]);
    cluster.labs[1].start();
    for (round, index) in [0, 1, 0].into_iter().enumerate() {
        cluster.wait_until_settled();
        cluster.labs[1].run_idle(&format!("c{round}"), &["--net=blue"]);
        assert!(cluster.labs.iter().all(|lab| !lab.log().contains(CAUSE)));
        cluster.labs[index].kill9();
        cluster.labs[index].start();
    }
    cluster.labs.iter().for_each(wait_until_healthy);
}

#[test]
fn a_lock_out_that_the_backup_lacks_is_repeated() {
    let mut cluster = Cluster::joined(1);
    add_learner(&mut cluster);
    let [server, home] = &mut cluster.labs[..] else { panic!("there are two") };
    let old_token = server.ok(&["cluster", "token", "show", "-q", "--role=learner"]);
    let lock_out = |server: &Lab| {
        server.ok_again(&["cluster", "token", "rotate", "--role=learner"]);
        server.ok(&["node", "rm", "--keep-tokens", "--force", "home"]);
    };
    let nodes = |server: &Lab| server.ctl(&["node", "ls", "--format={{.Hostname}} {{.Status}}"]).stdout;

    assert_eq!(home.term(), 0);
    back_up(server);
    lock_out(server);
    restore(server);
    home.start();
    wait_until("the removed node is back", || nodes(server), |nodes| nodes.contains("home Ready"));

    lock_out(server);
    home.ok(&["cluster", "leave", "--force"]);
    let join = home.ctl(&["cluster", "join", "--token", old_token.trim(), "10.8.0.1"]);
    assert_says(&join.stderr, &["wrong or was rotated"]);
    assert_eq!(nodes(server), "host0 Ready\n");
}
