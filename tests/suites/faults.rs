//! Faults in a cluster of real processes: only traffic across the fault is affected, and it recovers.

use std::thread;

use anyhow::{Context, ensure};
use vswitch_proto::api::{ClusterHealth, ClusterStatus, Container, Membership, Node, NodeState};
use vswitch_tests::cluster::{daemon, join_request};
use vswitch_tests::ctl::assert_says;
use vswitch_tests::lab::DATA_DIR;
use vswitch_tests::pinging::Pinging;
use vswitch_tests::wait::{eventually, wait_until};
use vswitch_tests::{Cluster, Host, Lab};

/// Starts a container on each host, `c0` on the first and so on, all in the network `net`. Returns their
/// addresses.
fn with_containers(cluster: &Cluster) -> Vec<String> {
    cluster.labs[0].ok(&["network", "create", "-d", "overlay", "net"]);
    for (index, lab) in cluster.labs.iter().enumerate() {
        lab.run_idle(&format!("c{index}"), &["--net=net"]);
    }
    wait_for_all_names(cluster);
    let addresses =
        cluster.labs.iter().enumerate().map(|(index, lab)| lab.address(&format!("c{index}"), "net"));
    addresses.collect()
}

fn wait_for_all_names(cluster: &Cluster) {
    for (index, lab) in cluster.labs.iter().enumerate() {
        let hosts = || lab.exec_ok(&format!("c{index}"), &["cat", "/etc/hosts"]);
        wait_until("every container knows the others", hosts, |hosts| {
            hosts.lines().filter(|line| line.ends_with(".net")).count() == cluster.labs.len()
        });
    }
}

/// Hosts other than `not`.
fn others(cluster: &Cluster, not: usize) -> Vec<usize> {
    (0..cluster.labs.len()).filter(|index| *index != not).collect()
}

fn node(lab: &Lab, name: &str) -> anyhow::Result<Node> {
    let nodes: Vec<Node> = lab.http("GET", "/v1/nodes", "").decoded()?;
    nodes.into_iter().find(|node| node.name.as_str() == name).with_context(|| format!("there is no {name}"))
}

fn wait_for_state(lab: &Lab, name: &str, state: NodeState) {
    eventually(&format!("{name} is {state:?}"), || {
        let found = node(lab, name)?.state;
        ensure!(found == state, "it is {found:?}");
        Ok(())
    });
}

#[test]
fn the_death_of_the_leader_loses_nothing_between_the_others() {
    let mut cluster = Cluster::joined(3);
    let addresses = with_containers(&cluster);
    let leader = cluster.leader(0);
    let [one, two] = others(&cluster, leader)[..] else { panic!("there are two others") };
    let pinging = Pinging::start(&cluster.labs[one], &format!("c{one}"), &addresses[two]);
    cluster.labs[leader].kill9();
    // A change succeeds once there is a new leader.
    cluster.labs[one].ok(&["network", "create", "-d", "overlay", "after"]);
    wait_for_state(&cluster.labs[one], &format!("host{leader}"), NodeState::Down);
    pinging.wait_for_more(20);
    assert_eq!(pinging.losses(), 0);
    cluster.labs[leader].start();
    cluster.labs[leader].wait_until_reaches(&format!("c{leader}"), &addresses[one]);
    cluster.wait_until_settled();
    cluster.wait_until_equal();
    cluster.labs[leader].ok(&["network", "inspect", "after"]);
}

#[test]
fn a_stopped_leader_is_replaced_and_follows_when_it_goes_on() {
    let cluster = Cluster::joined(3);
    let addresses = with_containers(&cluster);
    let leader = cluster.leader(0);
    let [one, two] = others(&cluster, leader)[..] else { panic!("there are two others") };
    let pinging = Pinging::start(&cluster.labs[one], &format!("c{one}"), &addresses[two]);
    cluster.labs[leader].pause();
    cluster.labs[two].ok(&["network", "create", "-d", "overlay", "after"]);
    pinging.wait_for_more(20);
    cluster.labs[leader].resume();
    cluster.wait_until_settled();
    assert_eq!(pinging.losses(), 0);
    cluster.wait_until_equal();
    cluster.labs[leader].wait_until_reaches(&format!("c{leader}"), &addresses[one]);
}

#[test]
fn a_minority_forwards_and_refuses_to_write() {
    let mut cluster = Cluster::joined(3);
    let addresses = with_containers(&cluster);
    let alone = 2;
    cluster.labs[alone].run_idle("neighbour", &["--net=net"]);
    let beside = cluster.labs[alone].address("neighbour", "net");
    let inside = Pinging::start(&cluster.labs[alone], "c2", &beside);
    let outside = Pinging::start(&cluster.labs[0], "c0", &addresses[1]);
    cluster.labs[0].ok(&["network", "create", "-d", "overlay", "unused"]);
    cluster.wait_until_equal();
    cluster.set_cable(alone, false);
    // Containers in a local network do not depend on the cluster.
    cluster.labs[alone].run_idle("local", &[]);
    // Each command waits for a quorum, so they run in parallel. The node has spare addresses only in networks that it has used.
    thread::scope(|scope| {
        for command in [
            &["network", "create", "-d", "overlay", "more"][..],
            &["run", "-d", "--net=unused", "--name=late", "--", "true"],
            &["network", "rm", "net"],
            &["network", "connect", "unused", "local"],
        ] {
            let lab = &cluster.labs[alone];
            scope.spawn(move || {
                assert_says(&lab.fails(command, 5), &["no quorum"]);
            });
        }
    });
    cluster.labs[0].ok(&["network", "create", "-d", "overlay", "majority"]);
    // Containers can be removed everywhere; the other nodes are notified later.
    cluster.labs[alone].ok(&["rm", "-f", "local"]);
    inside.wait_for_more(5);
    outside.wait_for_more(5);
    assert_eq!((inside.losses(), outside.losses()), (0, 0));
    // A restarted daemon reads the other nodes from its log, and forwards as before.
    cluster.labs[alone].kill9();
    cluster.labs[alone].start();
    cluster.labs[alone].wait_until_reaches("c2", &beside);
    cluster.labs[alone].ok(&["rm", "-f", "neighbour"]);
    let status: ClusterStatus = cluster.labs[alone].http("GET", "/v1/cluster", "").parsed();
    assert_eq!((status.confirmed, status.leader), (Some(false), None), "{status:?}");

    cluster.set_cable(alone, true);
    cluster.wait_until_settled();
    cluster.wait_until_equal();
    cluster.labs[alone].ok(&["network", "inspect", "majority"]);
    cluster.labs[alone].wait_until_reaches("c2", &addresses[0]);
    let network = || cluster.labs[0].inspect_network("net");
    wait_until("the released address is free", network, |network| {
        network.containers.values().all(|c| c.name != "neighbour")
    });
}

#[test]
fn a_link_that_works_one_way_does_not_stop_the_cluster() {
    let cluster = Cluster::joined(3);
    let addresses = with_containers(&cluster);
    let leader = cluster.leader(0);
    let [one, two] = others(&cluster, leader)[..] else { panic!("there are two others") };
    let pinging = Pinging::start(&cluster.labs[one], &format!("c{one}"), &addresses[two]);
    cluster.set_one_way_cut(leader, one, true);
    cluster.labs[two].ok(&["network", "create", "-d", "overlay", "first"]);
    cluster.labs[leader].ok(&["network", "create", "-d", "overlay", "second"]);
    pinging.wait_for_more(20);
    assert_eq!(pinging.losses(), 0);
    cluster.set_one_way_cut(leader, one, false);
    cluster.wait_until_settled();
    cluster.wait_until_equal();
    cluster.labs[one].ok(&["network", "inspect", "first", "second"]);
}

#[test]
fn a_full_disk_stops_writes_and_nothing_else() {
    let fabric = Cluster::unjoined(2);
    let host = fabric.plug(2);
    host.sh(&format!("mkdir -p {DATA_DIR} && mount -t tmpfs -o size=24m tmpfs {DATA_DIR}"));
    let mut cluster = fabric;
    cluster.labs.push(daemon(host, 2, &[]));
    cluster.join_all();
    let addresses = with_containers(&cluster);
    let pinging = Pinging::start(&cluster.labs[2], "c2", &addresses[0]);
    cluster.labs[2].run_idle("spare", &["--net=net"]);
    let fill = format!("dd if=/dev/zero of={DATA_DIR}/filler bs=64k 2>/dev/null || true");
    cluster.labs[2].sh(&fill);
    // The other nodes are a majority.
    for name in ["n1", "n2", "n3"] {
        cluster.labs[0].ok(&["network", "create", "-d", "overlay", name]);
    }
    let refused = cluster.labs[2].ctl(&["network", "create", "local"]);
    if refused.code != 0 {
        assert_eq!(refused.stderr.lines().count(), 1, "{refused:?}");
        assert!(refused.stderr.contains("space"), "{refused:?}");
    }
    pinging.wait_for_more(10);
    assert_eq!(pinging.losses(), 0);
    // The node starts on a full disk, stays a member, and can remove containers.
    cluster.labs[2].kill9();
    cluster.labs[2]
        .sh(&format!(": >{DATA_DIR}/lock; dd if=/dev/zero of={DATA_DIR}/rest bs=1k 2>/dev/null || true"));
    cluster.labs[2].start();
    cluster.wait_until_settled();
    cluster.labs[2].wait_until_reaches("c2", &addresses[1]);
    cluster.labs[2].ok(&["rm", "-f", "spare"]);
    cluster.labs[2].sh(&format!("rm {DATA_DIR}/filler"));
    cluster.labs[2].kill9();
    cluster.labs[2].start();
    cluster.wait_until_settled();
    cluster.wait_until_equal();
    cluster.labs[2].ok(&["network", "create", "another"]);
    cluster.labs[2].wait_until_reaches("c2", &addresses[1]);
}

#[test]
fn a_node_starts_on_a_read_only_disk_and_rejoins_when_it_is_writable() {
    let mut cluster = Cluster::with(2, &["--ports=tap"]);
    cluster.join_all();
    let addresses = with_containers(&cluster);
    cluster.wait_until_equal();
    let lab = &mut cluster.labs[1];
    lab.run_idle("exits", &[]);
    let pid = lab.inspect("exits").state.pid;
    // The last change is acknowledged, but the log does not yet record it as committed.
    lab.ok(&["network", "create", "last"]);
    assert_eq!(lab.term(), 0);
    lab.sh(&format!("kill -9 {pid}; mount --bind -o ro {DATA_DIR} {DATA_DIR}"));
    // The second start would be rejected as a copy if the first had announced a start count that it could not store.
    lab.start();
    lab.kill9();
    lab.start();
    lab.ok(&["network", "inspect", "last"]);
    lab.wait_until_reaches("c1", &addresses[0]);
    assert_says(&lab.fails(&["network", "create", "more"], 1), &["Read-only file system", "check the disk"]);
    let health = lab.ctl(&["cluster", "health"]).stdout;
    assert!(health.contains("until its disk is writable") && !health.contains("recover"), "{health}");

    lab.sh(&format!("mount -o remount,bind,rw {DATA_DIR}"));
    lab.ok(&["network", "create", "more"]);
    lab.wait_until_exited("exits");
    cluster.wait_until_settled();
    cluster.labs[1].ok(&["network", "create", "-d", "overlay", "shared"]);
}

#[test]
fn a_host_starts_when_its_journal_cannot_grow() {
    let host = Host::new();
    host.sh(&format!("mkdir -p {DATA_DIR} && mount -t tmpfs -o size=4m tmpfs {DATA_DIR}"));
    let mut lab = Lab::with(host, &[]);
    lab.sh(&format!("dd if=/dev/zero of={DATA_DIR}/filler bs=4k 2>/dev/null || true"));
    // Ever smaller changes use up the journal's preallocated space, until not even the record of a start fits.
    let mut created = Vec::new();
    for bytes in [30_000, 4000, 500, 0] {
        let label = format!("--label=note={}", "x".repeat(bytes));
        loop {
            let name = format!("n{}", created.len());
            let subnet = format!("--subnet=10.77.{}.0/24", created.len());
            let output = lab.ctl(&["network", "create", &label, &subnet, &name]);
            if output.code != 0 {
                assert_says(&output.stderr, &["free some space"]);
                break;
            }
            created.push(name);
        }
    }
    let fails = || lab.ctl(&["network", "create", "more"]).stderr;
    wait_until("the journal is full", fails, |error| error.contains("the store is unavailable"));
    lab.kill9();
    lab.start();
    lab.ok(&["network", "inspect", created.last().unwrap()]);
    lab.sh(&format!("rm {DATA_DIR}/filler"));
    lab.ok(&["network", "create", "more"]);
}

#[test]
fn a_wiped_host_joins_again_under_its_name() {
    let mut cluster = Cluster::joined(3);
    with_containers(&cluster);
    cluster.labs[2].kill9();
    cluster.labs[2].sh(&format!("rm -rf {DATA_DIR}"));
    cluster.labs[2].start();
    let request = join_request(&cluster.token());
    eventually("its name is taken", || {
        let (_, error) = cluster.labs[2].http("POST", "/v1/cluster/join", &request).error();
        ensure!(error.contains("host2"), "{error}");
        Ok(())
    });
    // The node's endpoints are kept until an operator removes the node.
    let wait_for_endpoints = |count: usize| {
        let network = || cluster.labs[0].inspect_network("net");
        wait_until(&format!("there are {count} endpoints"), network, |network| {
            network.containers.len() == count
        });
    };
    wait_for_endpoints(3);
    cluster.labs[0].ok(&["node", "rm", "--keep-tokens", "--force", "host2"]);
    wait_for_endpoints(2);
    cluster.join(2);
    cluster.wait_until_settled();
    cluster.labs[2].run_idle("again", &["--net=net"]);
    cluster.labs[2].wait_until_reaches("again", "c0");
    cluster.wait_until_equal();
}

#[test]
fn a_removed_node_that_returns_is_fenced() {
    let mut cluster = Cluster::joined(3);
    let addresses = with_containers(&cluster);
    cluster.labs[2].kill9();
    wait_for_state(&cluster.labs[0], "host2", NodeState::Down);
    cluster.labs[0].ok(&["node", "rm", "--keep-tokens", "--force", "host2"]);
    let ip = format!("--ip={}", addresses[2]);
    cluster.labs[0].run_idle("successor", &["--net=net", &ip]);
    cluster.labs[2].start();
    eventually("the node notices that it was removed", || {
        let status = cluster.status(2);
        ensure!(status.membership == Membership::Fenced, "{status:?}");
        let reason = status.reason.unwrap_or_default();
        ensure!(reason.contains("removed from the cluster"), "{reason}");
        Ok(())
    });
    // The removed node's container can no longer use the address, since its interface has no port.
    wait_until("the port is removed", || cluster.labs[2].ports().iter().any(|port| port.up), |is_up| !is_up);
    cluster.labs[2].assert_cannot_reach("c2", &addresses[1]);
    let pinging = Pinging::start(&cluster.labs[1], "c1", &addresses[2]);
    pinging.wait_for_more(10);
    assert_eq!(pinging.losses(), 0);
    assert_says(
        &cluster.labs[2].fails(&["network", "create", "-d", "overlay", "mine"], 1),
        &["removed from the cluster"],
    );

    let leave = cluster.labs[2].ctl(&["cluster", "leave", "--force"]);
    assert_eq!(leave.code, 0, "{leave:?}");
    let wait_for_doctor = |index: usize, reason: &str| {
        let is_reported = |line: &str| line.contains("node host2: container c2: ") && line.contains(reason);
        let doctor = || cluster.labs[index].ctl(&["doctor"]);
        wait_until("doctor reports c2", doctor, |shown| {
            shown.code == 1 && shown.stdout.lines().any(is_reported)
        });
    };
    wait_for_doctor(2, "this node is not a cluster member");
    cluster.join(2);
    wait_for_doctor(0, &addresses[2]);
    // The address belongs to another container now. Once that container is removed, the original one can have it again.
    cluster.labs[0].ok(&["rm", "-f", "successor"]);
    cluster.labs[2].ok(&["network", "disconnect", "net", "c2"]);
    cluster.labs[2].ok_again(&["network", "connect", &ip, "net", "c2"]);
    cluster.labs[1].wait_until_reaches("c1", &addresses[2]);
}

#[test]
fn a_node_whose_address_changes_is_found_again() {
    let mut cluster = Cluster::joined(3);
    let addresses = with_containers(&cluster);
    assert_eq!(cluster.labs[2].term(), 0);
    cluster.labs[2].sh("ip address del 10.8.0.3/24 dev u0 && ip address add 10.8.0.33/24 dev u0");
    cluster.labs[2].start_with(&["--listen=10.8.0.33:7946", "--node-name=host2"]);
    eventually("the others know its address", || {
        let found = node(&cluster.labs[0], "host2")?;
        let at = (found.address.to_string(), found.vtep.to_string());
        ensure!(at == ("10.8.0.33:7946".into(), "10.8.0.33".into()), "{found:?}");
        Ok(())
    });
    cluster.wait_until_settled();
    cluster.labs[0].wait_until_reaches("c0", &addresses[2]);
    cluster.labs[2].wait_until_reaches("c2", &addresses[1]);
    cluster.wait_until_equal();
}

/// The moved nodes first find the node whose address did not change, and then find each other through it.
#[test]
fn two_of_three_nodes_whose_addresses_change_are_found_again() {
    let mut cluster = Cluster::joined(3);
    let addresses = with_containers(&cluster);
    for index in [1, 2] {
        assert_eq!(cluster.labs[index].term(), 0);
    }
    for index in [1, 2] {
        let (before, after) = (format!("10.8.0.{}", index + 1), format!("10.8.0.{0}{0}", index + 1));
        let move_address = format!("ip address del {before}/24 dev u0 && ip address add {after}/24 dev u0");
        cluster.labs[index].sh(&move_address);
        let (listen, name) = (format!("--listen={after}:7946"), format!("--node-name=host{index}"));
        cluster.labs[index].start_with(&[&listen, &name]);
    }
    for index in [1, 2] {
        eventually("all hosts know the address", || {
            let expected = format!("10.8.0.{0}{0}:7946", index + 1);
            for lab in &cluster.labs {
                let found = node(lab, &format!("host{index}"))?.address.to_string();
                ensure!(found == expected, "{found}");
            }
            Ok(())
        });
    }
    cluster.wait_until_settled();
    cluster.labs[0].wait_until_reaches("c0", &addresses[1]);
    cluster.labs[1].wait_until_reaches("c1", &addresses[2]);
    cluster.wait_until_equal();
}

/// Every node's address changes. One node's new address is configured on all the others.
#[test]
fn nodes_that_all_moved_are_found_by_the_address_of_one() {
    let mut cluster = Cluster::joined(3);
    cluster.labs.iter_mut().for_each(|lab| assert_eq!(lab.term(), 0));
    for (index, lab) in cluster.labs.iter_mut().enumerate() {
        let address = format!("10.8.0.{}", 50 + index);
        lab.sh(&format!("ip address flush dev u0 && ip address add {address}/24 dev u0"));
        let (listen, name) = (format!("--listen={address}:7946"), format!("--node-name=host{index}"));
        let store = (index > 0).then_some("--cluster-store=raft://10.8.0.50");
        lab.start_with(&[&[listen.as_str(), &name], store.as_slice()].concat());
    }
    // Each node publishes its address once it has found the others.
    eventually("all hosts know all addresses", || {
        for lab in &cluster.labs {
            for index in 0..3 {
                let found = node(lab, &format!("host{index}"))?.address.to_string();
                ensure!(found == format!("10.8.0.{}:7946", 50 + index), "{found}");
            }
        }
        Ok(())
    });
    cluster.wait_until_settled();
}

#[test]
fn all_are_restarted_one_after_the_other() {
    let mut cluster = Cluster::joined(3);
    let addresses = with_containers(&cluster);
    for restarted in 0..3 {
        let [one, two] = others(&cluster, restarted)[..] else { panic!("there are two others") };
        let pinging = Pinging::start(&cluster.labs[one], &format!("c{one}"), &addresses[two]);
        let back: Vec<String> = (0..4).map(|number| format!("back{restarted}x{number}")).collect();
        for name in &back {
            cluster.labs[restarted].run_idle(name, &["--net=net", "--restart=always"]);
        }
        let before: Vec<Container> = back.iter().map(|name| cluster.labs[restarted].inspect(name)).collect();
        assert_eq!(cluster.labs[restarted].term(), 0);
        // Kill the containers, as a reboot of their host would.
        for container in &before {
            cluster.labs[restarted].sh(&format!("kill -9 {}", container.state.pid));
        }
        cluster.labs[one].ok(&["network", "create", "-d", "overlay", &format!("while{restarted}")]);
        cluster.labs[restarted].start();
        cluster.wait_until_settled();
        cluster.labs[restarted].wait_until_reaches(&format!("c{restarted}"), &addresses[one]);
        assert_eq!(pinging.losses(), 0);
        for (name, before) in back.iter().zip(before) {
            eventually("it runs again, with its address", || {
                let now = cluster.labs[restarted].inspect(name);
                ensure!(now.state.running && !now.state.restarting, "{now:?}");
                let ip =
                    |container: &Container| container.network_settings.networks["net"].ip_address.clone();
                ensure!(ip(&now) == ip(&before), "{now:?}");
                Ok(())
            });
        }
    }
    cluster.wait_until_equal();
}

#[test]
fn one_node_of_three_recovers_alone() {
    let mut cluster = Cluster::joined(3);
    let addresses = with_containers(&cluster);
    cluster.labs[0].run_idle("beside", &["--net=net"]);
    let beside = cluster.labs[0].address("beside", "net");
    for lost in [1, 2] {
        cluster.labs[lost].kill9();
    }
    wait_for_health(&cluster.labs[0], |health| !health.has_quorum);
    assert_says(&cluster.labs[0].fails(&["network", "create", "-d", "overlay", "more"], 5), &["no quorum"]);
    cluster.labs[0].assert_reaches("c0", &beside);
    let running = cluster.labs[0].ctl(&[
        "cluster",
        "recover",
        "--force-new-cluster",
        "--keep-tokens",
        "--data-dir",
        DATA_DIR,
    ]);
    assert_ne!(running.code, 0, "{running:?}");
    assert!(running.stderr.contains("vswitchd"), "{running:?}");
    assert_eq!(cluster.labs[0].term(), 0);
    cluster.labs[0].ok(&[
        "cluster",
        "recover",
        "--force-new-cluster",
        "--keep-tokens",
        "--data-dir",
        DATA_DIR,
    ]);
    cluster.labs[0].start();
    cluster.labs[0].ok(&["network", "create", "-d", "overlay", "more"]);
    cluster.labs[0].wait_until_reaches("c0", &beside);
    // A former member with its old state is refused, but can join as a new node.
    cluster.labs[1].start();
    let status = || cluster.status(1);
    wait_until("the former member is refused", status, |status| status.membership == Membership::Fenced);
    assert_eq!(cluster.labs[1].ctl(&["cluster", "leave", "--force"]).code, 0);
    cluster.join(1);
    // The node's container gets its previous address, which is still free.
    cluster.labs[1].wait_until_reaches("c1", &addresses[0]);
}

fn wait_for_health(lab: &Lab, is_so: impl Fn(&ClusterHealth) -> bool) {
    eventually("the health of the cluster", || {
        let health: ClusterHealth = lab.http("GET", "/v1/cluster/health", "").decoded()?;
        ensure!(is_so(&health), "{health:?}");
        Ok(())
    });
}
