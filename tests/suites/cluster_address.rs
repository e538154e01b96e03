//! Daemons without `--listen`: they choose an address when they enter a cluster, and only listen while they are members.

use vswitch_proto::api::{ClusterFounded, Membership};
use vswitch_tests::ctl::assert_says;
use vswitch_tests::lab::DATA_DIR;
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Cluster, Lab};

/// Creates machines whose daemons have a name, but no address.
pub fn hosts(count: usize) -> Cluster {
    let mut cluster = Cluster::without_daemons();
    for index in 0..count {
        let lab = Lab::with(cluster.plug(index), &[&format!("--node-name=host{index}")]);
        cluster.labs.push(lab);
    }
    cluster
}

/// Local addresses of the sockets that `ss` lists with these options.
fn sockets(lab: &Lab, options: &str) -> Vec<String> {
    let listed = lab.sh(&format!("ss -Hln {options}"));
    listed.lines().filter_map(|line| line.split_whitespace().nth(3)).map(Into::into).collect()
}

fn listeners(lab: &Lab) -> Vec<String> {
    sockets(lab, "-t")
}

fn assert_is_outside(lab: &Lab) {
    let open = || [listeners(lab), sockets(lab, "-u sport = 4789")].concat();
    wait_until("the cluster's ports are closed", open, Vec::is_empty);
    assert!(!lab.path(DATA_DIR).join("cluster/address").exists());
}

fn restart(lab: &mut Lab) {
    assert_eq!(lab.term(), 0);
    lab.start();
}

/// Joins a machine to the cluster of the first one. On a busy machine the cluster may be without a leader for a moment.
pub fn join(cluster: &Cluster, index: usize, arguments: &[&str]) {
    let token = cluster.token();
    let command = [&["cluster", "join", "--token", token.as_str()], arguments].concat();
    let joined = cluster.labs[index].ctl_with_quorum(&command);
    assert_eq!(joined.code, 0, "{joined:?}");
}

fn addresses(lab: &Lab) -> String {
    lab.ok(&["cluster", "members", "--format={{.address}} {{.vtep}}"])
}

#[test]
fn three_hosts_need_one_command_each_and_keep_their_addresses() {
    let mut cluster = hosts(3);
    cluster.labs.iter().for_each(assert_is_outside);
    assert_says(&cluster.labs[0].ok(&["cluster", "init"]), &[" 10.8.0.1:7946\n"]);
    // The route decides, however many addresses the host has.
    cluster.labs[1].sh("ip tuntap add dev d0 mode tap; ip address add 10.7.0.1/24 dev d0; ip link set d0 up");
    join(&cluster, 1, &["10.8.0.1"]);
    join(&cluster, 2, &["--advertise-addr=u0:7000", "10.8.0.1"]);
    cluster.wait_until_settled();
    let expected = "10.8.0.1:7946 10.8.0.1\n10.8.0.2:7946 10.8.0.2\n10.8.0.3:7000 10.8.0.3\n";
    assert_eq!(addresses(&cluster.labs[0]), expected);
    cluster.labs[0].ok_again(&["network", "create", "-d", "overlay", "net"]);
    cluster.wait_until_equal();
    for (lab, name) in cluster.labs.iter().zip(["a", "b", "c"]) {
        lab.run_idle(name, &["--net=net"]);
    }
    cluster.labs[0].wait_until_reaches("a", "b");
    cluster.labs[1].wait_until_reaches("b", "c");

    cluster.labs.iter_mut().for_each(Lab::kill9);
    // At boot, the address may be assigned after the daemon has started.
    cluster.labs[1].sh("ip address del 10.8.0.2/24 dev u0");
    cluster.labs.iter_mut().for_each(Lab::start);
    cluster.labs[1].wait_for_log("does not have its cluster address 10.8.0.2 yet");
    cluster.labs[1].sh("ip address add 10.8.0.2/24 dev u0");
    cluster.wait_until_settled();
    assert_eq!(addresses(&cluster.labs[0]), expected);
    assert_eq!(listeners(&cluster.labs[2]), ["10.8.0.3:7000"]);
    cluster.labs[1].wait_until_reaches("b", "a");
    cluster.labs[2].wait_until_reaches("c", "b");
}

#[test]
fn init_does_not_guess_between_addresses() {
    let cluster = hosts(1);
    let lab = &cluster.labs[0];
    lab.sh(
        "ip link add docker0 type bridge; ip address add 172.17.0.1/16 dev docker0; ip link set docker0 up
            ip link add lan type bridge; ip address add 10.7.0.1/24 dev lan; ip link set lan up",
    );
    let refused = lab.fails(&["cluster", "init"], 2);
    assert_says(&refused, &["10.8.0.1 on u0", "10.7.0.1 on lan", "--advertise-addr"]);
    assert!(!refused.contains("docker0") && !refused.contains("fd08"), "{refused}");
    for bad in ["nothing0", "0.0.0.0", "224.0.0.1", "fe80::1", "10.8.0.1:0", ""] {
        assert_says(&lab.fails(&["cluster", "init", "--advertise-addr", bad], 2), &["--advertise-addr"]);
    }
    let squatter = lab.occupy("7946");
    assert_says(
        &lab.fails(&["cluster", "init", "--advertise-addr=u0"], 1),
        &["cannot listen on 10.8.0.1:7946"],
    );
    drop(squatter);
    assert_is_outside(lab);
    assert_eq!(cluster.status(0).membership, Membership::Alone);

    lab.sh("ip link set lan down");
    let founded: ClusterFounded = lab.http("POST", "/v1/cluster/init", "{}").parsed();
    assert_eq!(founded.address.to_string(), "10.8.0.1:7946");
}

#[test]
fn a_host_in_a_docker_swarm_is_told_to_choose_another_port() {
    let cluster = hosts(2);
    let lab = &cluster.labs[0];
    // Like dockerd in a swarm, these programs listen on all addresses.
    let _programs = [lab.occupy("7946"), lab.occupy("7000")];
    let refused = lab.fails(&["cluster", "init"], 1);
    assert_says(&refused, &["10.8.0.1:7946", "Docker Swarm", "`--advertise-addr ADDRESS:7947`"]);
    let refused = lab.fails(&["cluster", "init", "--advertise-addr=10.8.0.1:7000"], 1);
    assert!(refused.contains("free the port") && !refused.contains("Swarm"), "{refused}");

    lab.ok(&["cluster", "init", "--advertise-addr", "10.8.0.1:7947"]);
    join(&cluster, 1, &["10.8.0.1:7947"]);
    cluster.wait_until_settled();
}

#[test]
fn a_failed_join_leaves_no_port_and_no_address() {
    let mut cluster = hosts(2);
    cluster.labs[0].ok(&["cluster", "init"]);
    let old = cluster.token();
    cluster.labs[0].ok(&["cluster", "token", "rotate"]);
    let (lab, token) = (&cluster.labs[1], cluster.token());
    lab.fails(&["cluster", "join", "--token", &old, "10.8.0.1"], 1);
    lab.fails(&["cluster", "join", "--token", &token, "10.8.0.1:1"], 1);
    assert_says(
        &lab.fails(&["cluster", "join", "--token", &token, "192.0.2.1"], 1),
        &["no route to 192.0.2.1"],
    );
    let squatter = lab.occupy("7946");
    assert_says(
        &lab.fails(&["cluster", "join", "--token", &token, "10.8.0.1"], 1),
        &["cannot listen on 10.8.0.2:7946"],
    );
    drop(squatter);
    assert_is_outside(lab);
    assert_eq!(addresses(&cluster.labs[0]), "10.8.0.1:7946 10.8.0.1\n");
    restart(&mut cluster.labs[1]);
    assert_is_outside(&cluster.labs[1]);
}

#[test]
fn a_join_that_the_cluster_cannot_answer_is_undone() {
    let cluster = hosts(2);
    cluster.labs[0].ok(&["cluster", "init"]);
    let command = ["cluster", "join", "--token", &cluster.token(), "--advertise-addr=10.8.0.77", "10.8.0.1"];
    assert_says(&cluster.labs[1].fails(&command, 1), &["10.8.0.77:7946", "--advertise-addr"]);
    assert_is_outside(&cluster.labs[1]);
}

#[test]
fn leaving_and_removal_close_the_ports() {
    let mut cluster = hosts(3);
    cluster.labs[0].ok(&["cluster", "init"]);
    (1..3).for_each(|index| join(&cluster, index, &["10.8.0.1"]));
    cluster.wait_until_settled();
    cluster.labs[0].ok_again(&["node", "rm", "--keep-tokens", "--force", "host2"]);
    assert_is_outside(&cluster.labs[2]);
    restart(&mut cluster.labs[2]);
    assert_is_outside(&cluster.labs[2]);

    assert_eq!(listeners(&cluster.labs[1]), ["10.8.0.2:7946"]);
    cluster.labs[1].ok_again(&["cluster", "leave"]);
    assert_is_outside(&cluster.labs[1]);
    restart(&mut cluster.labs[1]);
    assert_is_outside(&cluster.labs[1]);
}

#[test]
fn listen_takes_precedence() {
    let mut cluster = hosts(1);
    let lab = &mut cluster.labs[0];
    lab.ok(&["cluster", "init"]);
    assert_eq!(lab.term(), 0);
    lab.start_with(&["--listen=10.8.0.1:7000"]);
    assert_eq!(listeners(lab), ["10.8.0.1:7000"]);
    // The node stays at its new address when the flag is removed.
    assert_eq!(lab.term(), 0);
    lab.start_with(&["--node-name=host0"]);
    assert_eq!(listeners(lab), ["10.8.0.1:7000"]);
    assert_eq!(lab.term(), 0);
    lab.start_with(&["--listen=10.8.0.1:7000"]);
    lab.ok(&["cluster", "leave"]);
    let refused = lab.fails(&["cluster", "init", "--advertise-addr=10.8.0.1"], 2);
    assert_says(&refused, &["--advertise-addr 10.8.0.1:7946 conflicts with --listen 10.8.0.1:7000"]);
    assert_is_outside(lab);
    assert_says(&lab.ok(&["cluster", "init", "--advertise-addr=u0:7000"]), &[" 10.8.0.1:7000\n"]);
    assert!(!lab.path(DATA_DIR).join("cluster/address").exists());
}

#[test]
fn members_keep_their_addresses_when_listen_is_removed() {
    let mut cluster = Cluster::without_daemons();
    for index in 0..2 {
        let arguments = [format!("--node-name=host{index}"), format!("--listen=10.8.0.{}:7000", index + 1)];
        cluster.labs.push(Lab::with(cluster.plug(index), &[&arguments[0], &arguments[1]]));
    }
    cluster.labs[0].ok(&["cluster", "init"]);
    join(&cluster, 1, &["10.8.0.1:7000"]);
    cluster.wait_until_settled();
    for (index, lab) in cluster.labs.iter_mut().enumerate() {
        assert_eq!(lab.term(), 0);
        lab.start_with(&[&format!("--node-name=host{index}")]);
        assert_eq!(listeners(lab), [format!("10.8.0.{}:7000", index + 1)]);
    }
    cluster.labs[1].ok_again(&["network", "create", "-d", "overlay", "net"]);
    assert_eq!(addresses(&cluster.labs[0]), "10.8.0.1:7000 10.8.0.1\n10.8.0.2:7000 10.8.0.2\n");
}

#[test]
fn a_snapshot_is_restored_even_if_no_address_can_be_chosen() {
    let cluster = hosts(1);
    let lab = &cluster.labs[0];
    lab.ok(&["cluster", "init"]);
    lab.ok(&["cluster", "snapshot", "save", "/tmp/snapshot"]);
    lab.ok(&["cluster", "leave"]);
    lab.sh("ip link add lan type bridge; ip address add 10.7.0.1/24 dev lan; ip link set lan up");
    let restored = lab.ctl(&["cluster", "snapshot", "restore", "/tmp/snapshot"]);
    assert_eq!(restored.code, 0, "{restored:?}");
    assert_says(&restored.stderr, &["vswitchctl cluster init", "several addresses"]);
    assert!(listeners(lab).iter().all(|address| address.starts_with("127.")));
    lab.ok(&["cluster", "init", "--advertise-addr=u0"]);
    assert_eq!(listeners(lab), ["10.8.0.1:7946"]);
}

#[test]
fn a_single_node_with_overlay_networks_starts_listening_and_can_move() {
    let cluster = hosts(2);
    let [one, two] = &cluster.labs[..] else { panic!("there are two") };
    one.ok(&["network", "create", "-d", "overlay", "net"]);
    one.run_idle("a", &["--net=net"]);
    let interface = || one.exec_ok("a", &["cat", "/sys/class/net/eth0/ifindex"]);
    let before = interface();
    // A mistyped address is taken for that of a NAT, and can be corrected.
    let founded = one.ctl(&["cluster", "init", "--advertise-addr=10.8.0.11"]);
    assert_eq!(founded.code, 0, "{founded:?}");
    assert_says(&founded.stderr, &["10.8.0.11 is not an address of this host"]);
    assert_eq!(listeners(one), ["0.0.0.0:7946"]);
    let squatter = one.occupy("7000");
    one.fails(&["cluster", "init", "--advertise-addr=u0:7000"], 1);
    drop(squatter);
    assert_says(&one.ctl(&["cluster", "init"]).stdout, &[" 10.8.0.11:7946\n"]);
    wait_until("the node listens where it did", || listeners(one), |open| open == &["0.0.0.0:7946"]);
    one.ok(&["cluster", "init", "--advertise-addr=u0"]);
    assert_eq!(listeners(one), ["10.8.0.1:7946"]);
    join(&cluster, 1, &["10.8.0.1"]);
    two.run_idle("b", &["--net=net"]);
    two.wait_until_reaches("b", "a");
    assert_eq!(interface(), before);
}

#[test]
fn the_ip_version_is_that_on_which_the_cluster_responds() {
    let cluster = hosts(2);
    cluster.labs[0].ok(&["cluster", "init", "--advertise-addr=fd08::1"]);
    join(&cluster, 1, &["10.8.0.1,fd08::1"]);
    cluster.wait_until_settled();
    assert_eq!(addresses(&cluster.labs[0]), "[fd08::1]:7946 fd08::1\n[fd08::2]:7946 fd08::2\n");
}

#[test]
fn restore_recovery_and_joining_at_startup_need_no_address() {
    let mut cluster = hosts(2);
    let lab = &mut cluster.labs[0];
    lab.ok(&["cluster", "init"]);
    lab.ok(&["cluster", "snapshot", "save", "/tmp/snapshot"]);
    lab.ok(&["cluster", "leave"]);
    lab.ok(&["cluster", "snapshot", "restore", "--advertise-addr=u0:7000", "/tmp/snapshot"]);
    assert_eq!(lab.term(), 0);
    lab.ok(&["cluster", "recover", "--force-new-cluster", "--keep-tokens", "--data-dir", DATA_DIR]);
    lab.start();
    assert_eq!(listeners(lab), ["10.8.0.1:7000"]);

    std::fs::write(cluster.labs[1].path("/tmp/token"), cluster.token()).unwrap();
    let lab = &mut cluster.labs[1];
    assert_eq!(lab.term(), 0);
    lab.start_with(&[
        "--node-name=host1",
        "--cluster-store=raft://10.8.0.1:7000",
        "--join-token-file=/tmp/token",
    ]);
    cluster.wait_until_settled();
    assert_eq!(listeners(&cluster.labs[1]), ["10.8.0.2:7946"]);
}

#[test]
fn host_joins_through_a_default_route_with_congctl() {
    let cluster = hosts(2);
    cluster.labs[0].ok(&["cluster", "init"]);
    cluster.labs[1].sh("ip route del 10.8.0.0/24; ip route add default dev u0 congctl cubic");
    join(&cluster, 1, &["10.8.0.1"]);
    cluster.start_pair().1.wait_until_reaches("b", "a");
}

#[test]
fn nodes_swap_and_rotate_their_addresses() {
    let mut cluster = Cluster::joined(3);
    cluster.labs[0].ok_again(&["network", "create", "-d", "overlay", "net"]);
    cluster.wait_until_equal();
    for (lab, name) in cluster.labs.iter().zip(["a", "b", "c"]) {
        lab.run_idle(name, &["--net=net"]);
    }
    for (first_moved, octets) in [(1, [1, 3, 2]), (0, [3, 2, 1])] {
        let ips = octets.map(|octet| format!("10.8.0.{octet}"));
        for (lab, ip) in cluster.labs.iter_mut().zip(&ips).skip(first_moved) {
            assert_eq!(lab.term(), 0);
            lab.sh(&format!("ip -4 address flush dev u0; ip address add {ip}/24 dev u0"));
        }
        cluster.labs[0].sh("ip neighbor flush dev u0");
        for (index, lab) in cluster.labs.iter_mut().enumerate().skip(first_moved) {
            lab.start_with(&[&format!("--node-name=host{index}"), "--listen", &ips[index]]);
        }
        let expected = ips.map(|ip| format!("{ip}:7946 {ip}\n")).concat();
        for (lab, (from, to)) in cluster.labs.iter().zip([("a", "b"), ("b", "c"), ("c", "a")]) {
            wait_until("the new addresses are recorded", || addresses(lab), |shown| *shown == expected);
            lab.wait_until_reaches(from, to);
        }
    }
}
