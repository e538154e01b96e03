//! Locks machines out of a cluster as the manual describes, and checks what they can still do and send.

use std::net::{Ipv4Addr, UdpSocket};

use vswitch_proto::api::{Membership, Node};
use vswitch_tests::cluster::{address, daemon};
use vswitch_tests::ctl::{assert_says, only_line, remedy};
use vswitch_tests::endpoint::Endpoint;
use vswitch_tests::lab::DATA_DIR;
use vswitch_tests::packet::{Packet, holds};
use vswitch_tests::process::Output;
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Cluster, Lab};

use crate::encryption::{MARKER, deliver};
use crate::procedures::{arguments, commands};

const SECURITY: &str = include_str!("../../docs/security.md");

/// Each node logs this a moment after the end of a rotation is committed.
const OLD_CA_DROPPED: &str = "stopped trusting the cluster's previous certificate authority";

/// Runs the command of "Lost or stolen machines" for the node `name`.
fn lock_out(voter: &Lab, name: &str) -> Output {
    let [command] = commands(SECURITY, "Lost or stolen machines", "vswitchctl node rm ");
    voter.ctl_with_quorum(&arguments(&command.replace("NAME", name)))
}

fn node_names(lab: &Lab) -> String {
    lab.ok(&["node", "ls", "--format={{.Hostname}}"])
}

fn assert_tokens_are_refused(lab: &Lab, tokens: &[String]) {
    for token in tokens {
        let refused = lab.ctl_with_quorum(&["cluster", "join", "--token", token, "10.8.0.1"]);
        assert_says(&refused.stderr, &["join token"]);
        assert_eq!(refused.code, 1, "{refused:?}");
    }
}

/// Adds a learner to a cluster that has an encrypted network `blue`.
fn with_learner(voters: usize) -> Cluster {
    let mut cluster = Cluster::joined(voters);
    cluster.labs.push(daemon(cluster.plug(voters), voters, &[]));
    join_as_learner(&cluster, voters);

    cluster.labs[0].ok_again(&["network", "create", "-d", "overlay", "-o", "encrypted", "blue"]);
    cluster.wait_until_equal();
    cluster
}

fn join_as_learner(cluster: &Cluster, index: usize) {
    let token = learner_token(&cluster.labs[0]);
    let joined = cluster.labs[index].ctl_with_quorum(&["cluster", "join", "--token", &token, "10.8.0.1"]);
    assert_eq!(joined.code, 0, "{joined:?}");
}

fn learner_token(voter: &Lab) -> String {
    voter.ok_again(&["cluster", "token", "show", "-q", "--role=learner"]).trim().into()
}

fn wait_until_fenced(cluster: &Cluster, index: usize) -> String {
    let status = || cluster.status(index);
    let fenced = wait_until("the node is fenced", status, |status| status.membership == Membership::Fenced);
    fenced.reason.unwrap()
}

#[test]
fn a_stolen_voter_is_locked_out_although_another_node_is_off() {
    const STOLEN: usize = 2;
    const OFF: usize = 3;
    let mut cluster = with_learner(3);
    let old_tokens = [cluster.token(), learner_token(&cluster.labs[0])];
    assert_eq!(cluster.labs[STOLEN].term(), 0);
    assert_eq!(cluster.labs[OFF].term(), 0);

    let said = lock_out(&cluster.labs[0], "host2");
    assert_eq!(said.code, 0, "{said:?}");
    assert_says(&said.stdout, &["host2\n", "(generation 2)", "host3\n", "join tokens are invalid"]);

    cluster.labs[STOLEN].start();
    assert_says(&wait_until_fenced(&cluster, STOLEN), &["was removed"]);
    cluster.labs[STOLEN].ok(&["cluster", "leave", "--force"]);
    assert_tokens_are_refused(&cluster.labs[STOLEN], &old_tokens);

    cluster.labs[OFF].start();
    for index in [0, 1, OFF] {
        cluster.labs[index].wait_for_log(OLD_CA_DROPPED);
    }
    cluster.labs[0].run_idle("server", &["--net=blue"]);
    cluster.labs[OFF].run_idle("laptop", &["--net=blue"]);
    cluster.labs[OFF].wait_until_reaches("laptop", "server");
    assert_eq!(node_names(&cluster.labs[0]), "host0\nhost1\nhost3\n");
}

#[test]
fn a_lock_out_demotes_a_voter_that_is_off() {
    const OFF: usize = 2;
    let mut cluster = with_learner(3);
    let key = |lab: &Lab| std::fs::read(lab.path(DATA_DIR).join("cluster/authority")).ok();
    cluster.labs[0].run_idle("server", &["--net=blue"]);
    cluster.labs[OFF].run_idle("client", &["--net=blue"]);
    assert_eq!(cluster.labs[OFF].term(), 0);

    let said = lock_out(&cluster.labs[0], "host3");
    assert_eq!(said.code, 0, "{said:?}");
    assert_says(&said.stderr, &["voter host2 is off", "now a learner"]);
    assert!(!said.stderr.contains("another version"), "{said:?}");
    assert_eq!(node_names(&cluster.labs[0]), "host0\nhost1\nhost2\n");

    cluster.labs[OFF].start();
    for index in [0, OFF] {
        cluster.labs[index].wait_for_log(OLD_CA_DROPPED);
    }
    cluster.labs[OFF].wait_until_reaches("client", "server");
    assert_eq!(key(&cluster.labs[OFF]), None);

    cluster.labs[0].ok_again(&arguments(remedy(&said.stderr)));
    let keys = || [0, OFF].map(|index| key(&cluster.labs[index]));
    wait_until("the node is a voter again", keys, |[first, returned]| first == returned);
}

#[test]
fn a_lock_out_warns_of_a_node_with_another_version() {
    let mut cluster = with_learner(2);
    assert_eq!(cluster.labs[1].term(), 0);
    cluster.labs[1].start_as(true);
    let versions = || cluster.labs[0].http("GET", "/v1/nodes", "").parsed::<Vec<Node>>();
    wait_until("the version is recorded", versions, |nodes| nodes[0].version != nodes[1].version);

    let said = lock_out(&cluster.labs[0], "host2");
    assert_eq!(said.code, 0, "{said:?}");
    assert_says(&said.stderr, &["node host1 runs another version", "cluster ca rotate --finish"]);
}

#[test]
fn a_stolen_learner_is_locked_out_while_it_runs() {
    let cluster = with_learner(1);
    let [voter, stolen] = &cluster.labs[..] else { panic!("there are two") };
    let old_tokens = [cluster.token(), learner_token(voter)];

    lock_out(voter, "host1").succeeded("the lock-out");

    wait_until_fenced(&cluster, 1);
    assert_says(&stolen.ctl(&["cluster", "leave", "--force"]).stderr, &["node rm --force --keep-tokens"]);
    assert_tokens_are_refused(stolen, &old_tokens);
    join_as_learner(&cluster, 1);
}

#[test]
fn a_removal_needs_a_decision_about_the_tokens() {
    let mut cluster = with_learner(1);
    let token = learner_token(&cluster.labs[0]);
    assert_eq!(cluster.labs[1].term(), 0);
    let voter = &cluster.labs[0];

    for command in ["node rm host1", "node rm --force host1", "cluster remove -f host1"] {
        assert_says(&voter.fails(&Vec::from_iter(command.split(' ')), 2), &["--lost", "--keep-tokens"]);
    }
    assert_says(&voter.fails(&["node", "rm", "--lost", "1"], 4), &["host0 is this node"]);
    let mistyped = lock_out(voter, "host9");
    assert_eq!(mistyped.code, 3, "{mistyped:?}");
    assert_says(&mistyped.stderr, &["were not replaced", "`vswitchctl cluster ca rotate`"]);
    assert_eq!(node_names(voter), "host0\nhost1\n");

    voter.ok_again(&["node", "rm", "--force", "--keep-tokens", "host1"]);
    let host = cluster.plug(2);
    host.sh(&format!("umask 077; echo {token} >/tmp/token"));
    let new = daemon(host, 2, &["--cluster-store=raft://10.8.0.1", "--join-token-file=/tmp/token"]);
    new.wait_for_log("this node has joined the cluster");
}

#[test]
fn a_lock_out_does_not_cut_off_the_nodes_that_an_earlier_rotation_waits_for() {
    let mut cluster = with_learner(1);
    cluster.labs.push(daemon(cluster.plug(2), 2, &[]));
    join_as_learner(&cluster, 2);
    assert_eq!(cluster.labs[2].term(), 0);
    let voter = &cluster.labs[0];
    voter.ok(&["cluster", "ca", "rotate"]);
    let waiting = || cluster.status(0).rotation_waits_for.unwrap();
    wait_until("only the node that is off has an old certificate", waiting, |nodes| nodes.len() == 1);

    let refused = lock_out(voter, "host1");
    assert_eq!(refused.code, 4, "{refused:?}");
    assert_says(only_line(&refused.stderr).unwrap(), &["waiting for host2", "cluster ca rotate --finish"]);
    assert_eq!(node_names(voter), "host0\nhost1\nhost2\n");

    // The rotation need not wait for a node that is lost itself.
    assert_says(&lock_out(voter, "host2").stdout, &["(generation 3)"]);
    cluster.labs[1].ok_again(&["network", "create", "-d", "overlay", "red"]);
}

#[test]
fn a_recovery_locks_the_lost_voter_out() {
    let mut cluster = Cluster::joined(2);
    let old_tokens = [cluster.token(), learner_token(&cluster.labs[0])];
    cluster.labs.iter_mut().for_each(|lab| assert_eq!(lab.term(), 0));

    let said =
        cluster.labs[0].ok(&["cluster", "recover", "--force-new-cluster", "--lost", "--data-dir", DATA_DIR]);
    assert_says(&said, &["both join tokens were replaced"]);
    cluster.labs.iter_mut().for_each(Lab::start);

    wait_until_fenced(&cluster, 1);
    cluster.labs[1].ok(&["cluster", "leave", "--force"]);
    assert_tokens_are_refused(&cluster.labs[1], &old_tokens);
    cluster.join(1);
    cluster.wait_until_settled();
}

#[test]
fn the_daemon_completes_a_recovery_that_was_interrupted_after_the_log() {
    let mut cluster = Cluster::joined(2);
    let old_token = cluster.token();
    cluster.labs[1].ok_again(&["cluster", "leave"]);
    assert_eq!(cluster.labs[0].term(), 0);

    cluster.labs[0].sh(&format!(
        "set -e; cd {DATA_DIR}/cluster; cp -p identity authority /tmp
         /mnt/vswitchctl cluster recover --force-new-cluster --lost --data-dir {DATA_DIR}
         mv authority authority.next; cp -p /tmp/identity /tmp/authority ."
    ));
    cluster.labs[0].start();

    assert_tokens_are_refused(&cluster.labs[1], &[old_token]);
    cluster.join(1);
    cluster.wait_until_settled();
}

#[test]
fn a_removed_node_learns_of_it_although_its_voter_was_replaced() {
    let mut cluster = with_learner(1);
    cluster.labs.push(daemon(cluster.plug(2), 2, &[]));
    join_as_learner(&cluster, 2);
    cluster.wait_until_equal();
    assert_eq!(cluster.labs[2].term(), 0);

    cluster.labs[0].ok_again(&["cluster", "promote", "host1"]);
    let has_key = || cluster.labs[1].path(DATA_DIR).join("cluster/authority").exists();
    wait_until("the new voter has the CA key", has_key, |has_key| *has_key);
    cluster.labs[0].ok_again(&["cluster", "leave"]);
    cluster.labs[1].ok_again(&["node", "rm", "--keep-tokens", "--force", "host2"]);
    cluster.labs[2].start();

    let laptop = &cluster.labs[2];
    for command in [&["doctor"][..], &["cluster", "health"], &["cluster", "status"]] {
        let shown = wait_until(
            "the removal is shown",
            || laptop.ctl(command).stdout,
            |shown| shown.contains("node host1 rejects this node"),
        );
        assert_says(&shown, &["was removed from the cluster", "cluster leave --force"]);
        assert!(!shown.contains("force-new-cluster"), "{shown}");
    }

    laptop.ok(&["cluster", "leave", "--force"]);
    laptop.ok_again(&["cluster", "join", "--token", &learner_token(&cluster.labs[1]), "10.8.0.2"]);
}

#[test]
fn finishing_without_a_rotation_does_not_claim_new_tokens() {
    let cluster = Cluster::joined(1);
    let token = cluster.token();

    let said = cluster.labs[0].ok(&["cluster", "ca", "rotate", "--finish"]);

    assert_eq!(cluster.token(), token);
    assert_says(&said, &["(generation 1)", "replaces neither the CA nor the join tokens"]);
    assert!(!said.contains("invalid") && !said.contains("join again"), "{said}");
}

/// A container on the second machine that has left `blue` for the default network, and still sends to a container on the first machine.
struct Sender {
    socket: UdpSocket,
    receiver: UdpSocket,
    uplink: Packet,
}

impl Sender {
    fn start(cluster: &Cluster) -> Sender {
        let lab = &cluster.labs[1];
        lab.sh(&format!("ip route add default via {}", address(0)));
        lab.run_idle("sender", &["--net=bridge", "--net=blue"]);

        let sender = Sender {
            socket: Endpoint::new(lab, "sender", "blue")
                .socket(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))),
            receiver: Endpoint::run(&cluster.labs[0], "receiver", "blue").udp(false),
            uplink: Packet::open(&cluster.fabric().path("/proc/1/ns/net"), "port1"),
        };
        deliver(&sender.socket, &sender.receiver, 200);

        // Without its interface, the container's datagrams reach the gateway.
        lab.ok(&["network", "disconnect", "blue", "sender"]);
        sender
    }

    /// Sends a datagram, and returns whether any datagram was readable on the uplink since the last call.
    fn leaks(&self) -> bool {
        // The send fails while the routes change, and after an ICMP error.
        _ = self.socket.send_to(MARKER, self.receiver.local_addr().unwrap());
        self.uplink.drain().iter().any(|frame| holds(frame, MARKER))
    }

    /// Sends until the gateway has dropped several datagrams, none of which may appear on the uplink.
    fn assert_blocked(&self, lab: &Lab) {
        let before = lab.dropped("egress_isolated");
        let send = || {
            assert!(!self.leaks(), "a datagram has left the host unencrypted");
            lab.dropped("egress_isolated")
        };
        wait_until("the gateway drops the datagrams", send, |dropped| *dropped >= before + 3);
    }

    fn assert_blocked_across_a_restart(&self, lab: &mut Lab) {
        self.assert_blocked(lab);
        lab.kill9();
        assert!(!self.leaks());
        lab.start();
        self.assert_blocked(lab);
    }
}

#[test]
fn the_gateway_of_a_removed_node_still_blocks_the_overlay_subnets() {
    let mut cluster = with_learner(1);
    let sender = Sender::start(&cluster);

    cluster.labs[0].ok(&["node", "rm", "--keep-tokens", "--force", "host1"]);
    sender.assert_blocked_across_a_restart(&mut cluster.labs[1]);
}

#[test]
fn a_node_that_missed_a_rotation_sends_no_overlay_traffic_unencrypted() {
    let mut cluster = with_learner(1);
    let sender = Sender::start(&cluster);

    assert_eq!(cluster.labs[1].term(), 0);
    cluster.labs[0].ok(&["cluster", "ca", "rotate"]);
    cluster.labs[0].ok_again(&["cluster", "ca", "rotate", "--finish"]);
    cluster.labs[0].wait_for_log(OLD_CA_DROPPED);
    cluster.labs[1].start();

    sender.assert_blocked_across_a_restart(&mut cluster.labs[1]);
}
