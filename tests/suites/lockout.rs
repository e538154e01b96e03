//! Locks machines out of a cluster as the manual describes, and checks what they can still do and send.

use std::net::{Ipv4Addr, UdpSocket};

use vswitch_proto::api::Membership;
use vswitch_tests::cluster::{address, daemon};
use vswitch_tests::ctl::assert_says;
use vswitch_tests::endpoint::Endpoint;
use vswitch_tests::lab::DATA_DIR;
use vswitch_tests::packet::{Packet, holds};
use vswitch_tests::pages::Page;
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Cluster, Lab};

use crate::encryption::{MARKER, deliver};
use crate::procedures::arguments;

const SECURITY: &str = include_str!("../../docs/security.md");

/// Each node logs this a moment after the end of a rotation is committed.
const OLD_CA_DROPPED: &str = "stopped trusting the cluster's previous certificate authority";

/// Returns the `vswitchctl` commands of a subsection of "Lost or stolen machines", for the node `name`.
fn steps(heading: &str, name: &str) -> Vec<String> {
    let (_, rest) = SECURITY.split_once(&format!("\n### {heading}\n")).expect("the page has the heading");
    let code = Page::read(rest.split("\n#").next().unwrap()).code.into_iter().map(|piece| piece.text);
    code.filter(|text| text.starts_with("vswitchctl ")).map(|text| text.replace("NAME", name)).collect()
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

    let mut said = String::new();
    for step in steps("A voter or former voter", "host2") {
        let output = cluster.labs[0].ctl_with_quorum(&arguments(&step));
        assert_eq!(output.code, 0, "{step}: {output:?}");
        said += &format!("{}{}", output.stdout, output.stderr);
    }
    assert_says(&said, &["a former voter may have kept", "Nodes that must join again:   host3\n"]);
    cluster.labs[..STOLEN].iter().for_each(|voter| voter.wait_for_log(OLD_CA_DROPPED));

    // The thief can sign certificates of the old CA. The node that was off has such a certificate too, and shows that it is useless.
    cluster.labs[OFF].start();
    assert_says(&wait_until_fenced(&cluster, OFF), &["no longer trusted"]);
    cluster.labs[STOLEN].start();
    wait_until_fenced(&cluster, STOLEN);

    let thief = &cluster.labs[STOLEN];
    thief.ok(&["cluster", "leave", "--force"]);
    for token in &old_tokens {
        let refused = thief.ctl_with_quorum(&["cluster", "join", "--token", token, "10.8.0.1"]);
        assert_ne!(refused.code, 0, "{refused:?}");
    }

    cluster.labs[0].ok_again(&["node", "rm", "--force", "host3"]);
    cluster.labs[OFF].ok(&["cluster", "leave", "--force"]);
    join_as_learner(&cluster, OFF);
    assert_eq!(cluster.labs[0].ok(&["node", "ls", "--format={{.Hostname}}"]), "host0\nhost1\nhost3\n");
}

#[test]
fn a_stolen_learner_is_locked_out() {
    let cluster = with_learner(1);
    let [voter, stolen] = &cluster.labs[..] else { panic!("there are two") };
    let old_token = learner_token(voter);

    let mut warnings = String::new();
    for step in steps("A machine that was never a voter", "host1") {
        let output = voter.ctl(&arguments(&step));
        assert_eq!(output.code, 0, "{step}: {output:?}");
        warnings += &output.stderr;
    }
    assert_says(&warnings, &["can join again with its token", "cluster token rotate --role learner"]);
    assert!(!warnings.contains("a former voter"), "{warnings}");

    assert_says(&wait_until_fenced(&cluster, 1), &["was removed"]);
    assert_says(&stolen.ctl(&["cluster", "leave", "--force"]).stderr, &["node rm --force"]);
    let refused = stolen.ctl(&["cluster", "join", "--token", &old_token, "10.8.0.1"]);
    assert_says(&refused.stderr, &["wrong or was rotated"]);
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
    cluster.labs[1].ok_again(&["node", "rm", "--force", "host2"]);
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

    cluster.labs[0].ok(&["node", "rm", "--force", "host1"]);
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
