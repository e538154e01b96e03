//! `vswitchctl cluster` and `vswitchctl node`: effects, output, errors and exit codes.

use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::Path;

use anyhow::ensure;
use vswitch_proto::api::{ClusterHealth, ClusterStatus, Error, Membership, Node, NodeState, SnapshotSummary};
use vswitch_proto::command::Role;
use vswitch_tests::cluster::{address, daemon};
use vswitch_tests::cni::Pod;
use vswitch_tests::ctl::{assert_says, only_line};
use vswitch_tests::http::Request;
use vswitch_tests::lab::DATA_DIR;
use vswitch_tests::outside::own_configuration;
use vswitch_tests::wait::{eventually, wait_until};
use vswitch_tests::{Cluster, Host, Lab};

/// Path of the join token on a machine.
const TOKEN: &str = "/tmp/token";

/// Writes the join token for a role to [`TOKEN`] on the machine `to`.
fn carry_token(from: &Lab, to: &Host, role: &str) {
    let token = from.ok(&["cluster", "token", "show", "-q", "--role", role]);
    std::fs::write(to.path(TOKEN), token).unwrap();
}

fn join(address: &str) -> [&str; 5] {
    ["cluster", "join", "--token-file", TOKEN, address]
}

fn nodes(lab: &Lab) -> anyhow::Result<Vec<Node>> {
    lab.http("GET", "/v1/nodes", "").decoded()
}

fn wait_for_node(lab: &Lab, name: &str, is_so: impl Fn(&Node) -> bool) {
    eventually(&format!("{name} has its configuration"), || {
        let nodes = nodes(lab)?;
        ensure!(nodes.iter().any(|node| node.name.as_str() == name && is_so(node)), "{nodes:?}");
        Ok(())
    });
}

/// Retries a command that another node must refuse, until its error contains all of `parts`. On a busy machine, the connection to
/// that node may break before the refusal arrives.
fn refused(lab: &Lab, args: &[&str], code: i32, parts: &[&str]) {
    eventually(&format!("vswitchctl {args:?} is refused for {parts:?}"), || {
        let output = lab.ctl(args);
        let line = only_line(&output.stderr).unwrap_or_default();
        ensure!(output.code == code && parts.iter().all(|part| line.contains(part)), "{output:?}");
        Ok(())
    });
}

fn mode(path: &Path) -> u32 {
    std::fs::metadata(path).unwrap().permissions().mode() & 0o7777
}

/// Returns the value that follows a label in a report.
fn value<'a>(report: &'a str, heading: &str) -> &'a str {
    let line = report.lines().find(|line| line.starts_with(heading));
    line.map(|line| line[heading.len()..].trim()).unwrap_or_else(|| panic!("no {heading} in {report}"))
}

/// Checks that every row of a table has as many cells as the header, aligned with it.
fn assert_aligned(table: &str) {
    let head = table.lines().next().unwrap();
    let starts: Vec<usize> = head
        .char_indices()
        .filter(|(at, c)| *c != ' ' && (*at == 0 || head[..*at].ends_with("  ")))
        .map(|(at, _)| at)
        .collect();
    for line in table.lines().skip(1) {
        for at in starts.iter().filter(|at| **at > 0 && **at < line.len()) {
            let ends = line[..*at].ends_with("  ") && !line[*at..].starts_with(' ');
            let is_empty = line[*at..].starts_with("  ");
            assert!(ends || is_empty, "column {at} of {line:?} in\n{table}");
        }
    }
}

#[test]
fn a_cluster_is_founded_and_joined_as_the_output_says() {
    let cluster = Cluster::with(3, &["--log-level=trace"]);
    let [one, two, three] = &cluster.labs[..] else { panic!("there are three") };
    assert_eq!(one.ok(&["cluster", "status"]), "State:    in no cluster\n");
    assert_says(&one.fails(&["node", "ls"], 2), &["cluster init", "cluster join"]);

    let founded = one.ok(&["cluster", "init"]);
    assert!(founded.starts_with("Cluster initialized: this is node 1, a voter.\n\n"), "{founded}");
    let command = founded.lines().find_map(|line| line.strip_prefix("    vswitchctl ")).unwrap();
    let words: Vec<&str> = command.split(' ').collect();
    assert_eq!(words[..3], ["cluster", "join", "--token"]);
    let voter = words[3];
    let joined = two.ok(&words);
    assert_eq!(joined, "This node has joined the cluster as node 2; it votes once it has caught up.\n");

    // The file is readable by its owner only.
    one.ok(&["cluster", "token", "show", "--role", "learner", "-o", TOKEN]);
    assert_eq!(mode(&one.path(TOKEN)), 0o600);
    let learner = std::fs::read_to_string(one.path(TOKEN)).unwrap();
    std::fs::copy(one.path(TOKEN), three.path(TOKEN)).unwrap();
    // One reachable address out of several is enough, even if that node is not the leader.
    let joined = three.ok(&join("10.8.0.99:1,10.8.0.2"));
    assert_eq!(joined, "This node has joined the cluster as node 3, a learner.\n");
    wait_for_node(one, "host1", |node| node.role == Role::Voter);

    for again in [&words[..], &join("10.8.0.1")] {
        assert_says(&three.fails(again, 4), &["in cluster", "cluster leave"]);
    }
    assert!(one.fails(&["cluster", "init"], 4).contains("cluster leave"));

    for lab in &cluster.labs {
        let data = lab.path(DATA_DIR).join("cluster");
        assert_eq!(mode(&data), 0o700);
        for file in std::fs::read_dir(&data).unwrap() {
            let path = file.unwrap().path();
            // A temporary file may have been removed since it was listed.
            let Ok(metadata) = std::fs::metadata(&path) else { continue };
            assert_eq!(metadata.permissions().mode() & 0o7777, 0o600, "{}", path.display());
        }
        for token in [voter, learner.trim_end()] {
            let secret = token.rsplit('-').next().unwrap();
            assert!(!lab.log().contains(secret), "a log has the secret of a token");
        }
    }
}

#[test]
fn commands_show_the_state_of_the_cluster() {
    let cluster = Cluster::joined(3);
    let lab = &cluster.labs[1];
    // On a busy machine, the leader changes occasionally and nodes respond late.
    eventually("the leader is shown everywhere", || {
        let leader = format!("host{}", cluster.leader(1));
        let status = lab.ok(&["cluster", "status"]);
        ensure!(value(&status, "Leader:").ends_with(&format!("({leader})")), "{status}");
        let name = lab.ok(&["cluster", "status", "--format={{.leader_name}} {{len .voters}}"]);
        ensure!(name == format!("{leader} 3\n"), "{name}");
        let list = lab.ok(&["node", "ls"]);
        ensure!(list.matches("Leader").count() == 1, "{list}");
        let own = list.lines().nth(2).unwrap_or_default();
        ensure!(own.starts_with("2 *       host1      Ready     10.8.0.2:7946 "), "{list}");
        Ok(())
    });
    let status = lab.ok(&["cluster", "status"]);
    assert_eq!(value(&status, "State:"), "member");
    assert_eq!(value(&status, "Node:"), "2");
    assert_eq!(value(&status, "Confirmed:"), "yes, by a majority");
    assert_eq!(value(&status, "Voters:"), "1, 2, 3");
    // In the second in which it was issued, the certificate still has all of its 90 days.
    let certificate = || value(&lab.ok(&["cluster", "status"]), "Certificate:").to_owned();
    wait_until("89 days are left", certificate, |shown| shown.starts_with("valid for 89 days, until 2"));
    let stale = lab.ok(&["cluster", "status", "--stale"]);
    assert_eq!(value(&stale, "Confirmed:"), "not requested");
    let json: ClusterStatus = serde_json::from_str(&lab.ok(&["cluster", "status", "--format=json"])).unwrap();
    assert_eq!((json.membership, json.confirmed), (Membership::Member, Some(true)));

    let members = lab.ok(&["cluster", "members"]);
    assert!(members.starts_with("ID        NAME      ADDRESS         ROLE      STATE "), "{members}");
    assert_aligned(&members);
    assert_eq!(lab.ok(&["cluster", "members", "-q"]), "1\n2\n3\n");
    assert_aligned(&lab.ok(&["node", "ls"]));
    let rows = lab.ok(&["node", "ls", "--format={{.ID}} {{.Hostname}} {{.Self}}"]);
    assert_eq!(rows, "1 host0 false\n2 host1 true\n3 host2 false\n");
    let version = lab.ok(&["version", "--format={{.Server.Version}} {{.Server.NodeName}}"]);
    let versions = lab.ok(&["node", "ls", "--format={{.EngineVersion}}"]);
    assert!(versions.lines().all(|line| version == format!("{line} host1\n")), "{version} {versions}");

    let health = lab.ok_again(&["cluster", "health"]);
    assert_eq!(value(&health, "Voters:"), "3 of 3 reachable");
    assert_eq!(value(&health, "Failure tolerance:"), "1");
    assert!(value(&health, "Disk sync:").ends_with(" longest"), "{health}");
    assert!(health.ends_with("\nNo problems.\n"), "{health}");
    let json = lab.ok_again(&["cluster", "health", "--format=json"]);
    let json: ClusterHealth = serde_json::from_str(&json).unwrap();
    assert!(json.has_quorum && json.nodes.len() == 3);

    // Nothing changes once every node has reported its start.
    eventually("the starts of all nodes are known", || {
        let is_known = |lab: &Lab| lab.log().contains("the cluster has recorded this start");
        ensure!(cluster.labs.iter().all(is_known));
        Ok(())
    });
    cluster.wait_until_equal();
    let hash = lab.ok_again(&["cluster", "hash"]);
    assert_aligned(&hash);
    let digests = lab.ok_again(&["cluster", "hash", "--no-trunc", "--format={{.digest}}"]);
    let digests: Vec<&str> = digests.lines().collect();
    assert!(digests.len() == 3 && digests.iter().all(|d| d.len() == 64 && *d == digests[0]), "{digests:?}");
    assert!(hash.lines().skip(1).all(|line| line.ends_with(&digests[0][..12])), "{hash}");
}

#[test]
fn tokens_are_refused_for_what_they_are() {
    let cluster = Cluster::unjoined(3);
    let [one, other, fresh] = &cluster.labs[..] else { panic!("there are three") };
    one.ok(&["cluster", "init"]);
    other.ok(&["cluster", "init"]);
    let first = one.ok(&["cluster", "token", "show", "-q"]);
    assert_eq!(first, one.ok(&["cluster", "token", "show", "-q"]), "it stays");
    let rotated = one.ok(&["cluster", "token", "rotate"]);
    assert!(!rotated.contains(first.trim_end()) && rotated.contains("10.8.0.1:7946"), "{rotated}");

    let refuses = |token: &str, code, parts: &[&str]| {
        std::fs::write(fresh.path(TOKEN), token).unwrap();
        refused(fresh, &join("10.8.0.1"), code, parts);
    };
    refuses(&first, 1, &["wrong or was rotated", "token show"]);
    let good = one.ok(&["cluster", "token", "show", "-q"]);
    let last = if good.ends_with("0\n") { "1" } else { "0" };
    let forged = format!("{}{last}", &good[..good.len() - 2]);
    refuses(&forged, 1, &["wrong or was rotated"]);
    let foreign = other.ok(&["cluster", "token", "show", "-q"]);
    refuses(&foreign, 1, &["no certificate from this cluster"]);
    for malformed in ["", "secret", good.trim_end().trim_end_matches(char::is_alphanumeric)] {
        refuses(malformed, 2, &["not a join token"]);
    }
    refuses(&"x".repeat(5000), 2, &["more than 4096 bytes"]);
    assert!(fresh.fails(&["cluster", "join", "--token-file=/nowhere", "10.8.0.1"], 1).contains("/nowhere"));
    // Try an address where no node listens, and the address of a node in another cluster.
    std::fs::write(fresh.path(TOKEN), &good).unwrap();
    refused(fresh, &join("10.8.0.1:9"), 1, &["check the address"]);
    refused(fresh, &join("10.8.0.2"), 1, &["no certificate from this cluster"]);
    assert!(fresh.fails(&join("no-such-host.invalid"), 3).contains("no-such-host.invalid"));
    assert_eq!(fresh.ok(&["cluster", "status"]), "State:    in no cluster\n");
    assert_eq!(nodes(one).unwrap().len(), 1, "no node has joined");
    // The token is read from standard input, including its trailing newline.
    let words = ["cluster", "join", "--token-file", "-", "10.8.0.1"];
    let joined = fresh.ctl_with_input(&words, good.as_bytes());
    assert_eq!((joined.code, joined.stderr.as_str()), (0, ""), "{joined:?}");
}

#[test]
fn a_host_joins_at_its_start() {
    let mut cluster = Cluster::unjoined(2);
    cluster.labs[0].ok(&["cluster", "init"]);
    cluster.labs[1].ok(&["cluster", "init"]);
    let pod = |host: &Host, name| Pod::new(host, name).with("driver", "overlay".into());
    let first = pod(&cluster.labs[0], "first").does(&cluster.labs[0], "ADD");
    let host = cluster.plug(2);
    let store = ["--cluster-store=raft://10.8.0.1:7946,10.8.0.99", "--join-token-file=/tmp/token"];
    carry_token(&cluster.labs[0], &host, "voter");
    assert_eq!(cluster.labs[0].term(), 0);
    let mut late = daemon(host, 2, &store);
    let log = || late.log();
    wait_until("the daemon tries to join", log, |log| log.contains("cannot join the cluster yet: "));
    // The cluster has no leader yet, but the host can already run containers.
    late.run_idle("a", &[]);
    // A request for an overlay network must not create a second cluster.
    let second = pod(&late, "second");
    let not_yet = ["has not joined the cluster of --cluster-store yet", "try again later"];
    assert_says(&second.fails(&late, "ADD", 11), &not_yet);
    assert_says(&second.with("create", false.into()).fails(&late, "ADD", 11), &not_yet);
    assert_says(&second.fails(&late, "STATUS", 50), &not_yet);
    assert_says(&late.fails(&["network", "create", "-d", "overlay", "early"], 5), &not_yet);
    cluster.labs[0].start();
    wait_for_node(&cluster.labs[0], "host2", |node| node.role == Role::Voter);
    wait_until("the pod is added", || second.call(&late, "ADD"), |added| added.code == 0);
    let endpoints = late.inspect_network("pods").containers;
    assert_eq!(endpoints.len(), 2, "{first} {endpoints:?}");
    late.wait_for_log("the join token file is readable by other users");

    // A node that is already a member does not join again and does not need the token.
    assert_eq!(late.term(), 0);
    std::fs::remove_file(late.path(TOKEN)).unwrap();
    let before = late.log().len();
    // The listen address appears later, as with a VPN. Containers do not wait for it.
    late.sh("ip address del 10.8.0.3/24 dev u0");
    late.start();
    late.run_idle("b", &[]);
    late.wait_for_log("this host does not have its cluster address 10.8.0.3 yet");
    let leader = |lab: &Lab| lab.http("GET", "/v1/cluster?stale=true", "").parsed::<ClusterStatus>().leader;
    assert_eq!(leader(&late), None);
    late.sh("ip address add 10.8.0.3/24 dev u0");
    wait_until("the node is in touch with the others", || leader(&late), Option::is_some);
    wait_for_node(&cluster.labs[0], "host2", |node| node.state == NodeState::Ready);
    assert_eq!(value(&late.ok(&["cluster", "status"]), "Node:"), "2");
    assert!(!late.log()[before..].contains("join"), "{}", late.log());

    // A refusal is final, but the daemon keeps running.
    let host = cluster.plug(3);
    carry_token(&cluster.labs[1], &host, "voter");
    let stranger = daemon(host, 3, &store);
    let log = || stranger.log();
    wait_until("the refusal", log, |log| log.contains("ERROR this node cannot join the cluster: "));
    stranger.run_idle("a", &[]);
    let refused = stranger.fails(&["network", "create", "-d", "overlay", "own"], 5);
    assert_says(&refused, &["could not join the cluster of --cluster-store", "join token"]);
    assert_eq!(stranger.ok(&["cluster", "status"]), "State:    in no cluster\n");
}

#[test]
fn a_store_that_is_no_raft_is_refused() {
    let host = Host::new();
    for (arguments, part) in [
        (&["--cluster-store=consul://10.8.0.1:8500"][..], "does not use consul: its nodes replicate"),
        (&["--cluster-store=etcd://10.8.0.1:2379"], "with built-in Raft"),
        (&["--cluster-store=raft://10.8.0.1"], "specify --join-token-file"),
        (&["--cluster-store=raft://10.8.0.1", "--listen=10.8.0.2"], "specify --join-token-file"),
        (&["--listen=0.0.0.0"], "specify an address of this host"),
    ] {
        let output = host.run(&[&["vswitchd", "--data-dir=/tmp/data"], arguments].concat());
        assert!(output.code != 0 && output.stdout.is_empty(), "{output:?}");
        assert_says(only_line(&output.stderr).unwrap_or_else(|| panic!("{output:?}")), &[part]);
    }
    let lab = Lab::with(host, &[]);
    assert!(lab.fails(&["cluster", "init"], 2).contains("no suitable address"));
}

#[test]
fn a_container_of_another_node_is_said_to_be_there() {
    let cluster = Cluster::joined(2);
    let [here, there] = &cluster.labs[..] else { panic!("there are two") };
    here.ok(&["network", "create", "-d", "overlay", "net"]);
    cluster.wait_until_equal();
    there.run_idle("b", &["--net=net"]);
    cluster.wait_until_equal();
    for command in [
        &["capture", "b"][..],
        &["trace", "b", "192.0.2.1"],
        &["impair", "set", "b:eth0", "--delay=5ms"],
        &["link", "down", "b:eth0"],
        &["port", "add", "b", "8080:80"],
        &["flow", "ls", "--container=b"],
        &["stop", "b"],
    ] {
        let told = here.fails(command, 3);
        assert!(told.contains("container b is on node host1: run this command there"), "{command:?}: {told}");
    }
}

#[test]
fn roles_change_and_the_leadership_moves() {
    let cluster = Cluster::joined(3);
    let [one, two, three] = &cluster.labs[..] else { panic!("there are three") };
    for name in ["host1", "host2", "host0"] {
        assert_eq!(three.ok(&["cluster", "transfer-leader", name]), format!("{name} leads the cluster.\n"));
    }
    eventually("the leadership moves from host0 to any other node", || {
        one.ok(&["cluster", "transfer-leader", "host0"]);
        let moved = one.ok(&["cluster", "transfer-leader"]);
        ensure!(moved.ends_with(" leads the cluster.\n") && !moved.starts_with("host0 "), "{moved}");
        Ok(())
    });
    assert!(one.fails(&["cluster", "transfer-leader", "nobody"], 3).contains("nobody"));

    assert_eq!(one.ok(&["cluster", "demote", "host1"]), "host1\n");
    assert_eq!(value(&three.ok(&["cluster", "status"]), "Learners:"), "2");
    assert!(one.fails(&["cluster", "demote", "2"], 4).contains("not a voter"));
    assert!(one.fails(&["cluster", "transfer-leader", "host1"], 4).contains("not a voter"));
    assert_says(&two.fails(&["cluster", "token", "show"], 1), &["only voters"]);
    assert!(two.fails(&["cluster", "promote", "host1"], 1).contains("only voters"));
    assert_eq!(one.ok_again(&["cluster", "promote", "2"]), "2\n");
    assert!(one.fails(&["cluster", "promote", "host1"], 4).contains("already a voter"));
    assert!(one.fails(&["cluster", "promote", "9"], 3).contains("no node 9"));
    wait_for_node(three, "host1", |node| node.role == Role::Voter);
    cluster.wait_until_settled();
    cluster.wait_until_equal();
}

#[test]
fn an_eighth_voter_is_told_the_limit() {
    let cluster = Cluster::unjoined(8);
    let first = &cluster.labs[0];
    first.ok(&["cluster", "init"]);
    for index in 1..7 {
        cluster.join(index);
        wait_for_node(first, &format!("host{index}"), |node| node.role == Role::Voter);
    }

    let eighth = &cluster.labs[7];
    carry_token(first, eighth, "voter");
    let joined = eighth.ctl(&join("10.8.0.1"));
    assert_eq!(joined.stdout, "This node has joined the cluster as node 8, a learner.\n", "{joined:?}");
    assert_says(&joined.stderr, &["at most 7 voters"]);
    assert_says(&first.fails(&["cluster", "promote", "host7"], 4), &["maximum of 7 voters"]);
}

#[test]
fn nodes_are_removed_as_far_as_the_quorum_allows() {
    let mut cluster = Cluster::joined(3);
    let refused = cluster.labs[0].fails(&["node", "rm", "--keep-tokens", "host2"], 4);
    assert!(refused.contains("is still reachable") && refused.contains("cluster leave"), "{refused}");
    cluster.labs[2].kill9();
    wait_for_node(&cluster.labs[0], "host2", |node| node.state == NodeState::Down);
    let list = cluster.labs[0].ok(&["node", "ls", "--format={{.Hostname}} {{.Status}} {{.ManagerStatus}}"]);
    assert!(list.ends_with("\nhost2 Down Unreachable\n"), "{list}");
    eventually("the other node answers, and this one does not", || {
        let health = cluster.labs[0].ctl(&["cluster", "health"]);
        ensure!((health.code, health.stderr.as_str()) == (1, ""), "{health:?}");
        let problem = "\nProblems:\n  - node host2 does not answer: restart it";
        ensure!(health.stdout.contains(problem), "{health:?}");
        let hash = cluster.labs[0].ctl(&["cluster", "hash"]);
        ensure!(hash.code == 1 && hash.stderr.contains("some nodes did not respond: host2: "), "{hash:?}");
        Ok(())
    });

    assert_says(
        &cluster.labs[0].fails(&["node", "rm", "--keep-tokens", "--force", "host1"], 4),
        &["break the quorum"],
    );
    // The address is set manually; it must not belong to another node.
    assert_says(&cluster.labs[0].fails(&["cluster", "update-addr", "host2", "10.8.0.1"], 4), &["host0"]);
    cluster.labs[0].fails(&["cluster", "update-addr", "host2", "0.0.0.0"], 2);
    cluster.labs[0].fails(&["cluster", "update-addr", "host9", "10.8.0.9"], 3);
    assert_eq!(cluster.labs[0].ok(&["cluster", "update-addr", "host2", "10.8.0.33:1234"]), "");
    wait_for_node(&cluster.labs[1], "host2", |node| node.address == "10.8.0.33:1234".parse().unwrap());
    // The node corrects its address when it comes back.
    cluster.labs[2].start();
    wait_for_node(&cluster.labs[0], "host2", |node| node.address.ip() == address(2));
    wait_for_node(&cluster.labs[0], "host2", |node| node.state == NodeState::Ready);

    cluster.labs[2].kill9();
    wait_for_node(&cluster.labs[0], "host2", |node| node.state == NodeState::Down);
    let removed = cluster.labs[0].ctl(&["node", "rm", "--keep-tokens", "host2", "host9"]);
    if removed.code == 5 {
        // On a busy machine, the cluster had no leader for a while. The node may have been removed anyway.
        cluster.labs[0].ok_again(&["node", "rm", "--keep-tokens", "host2"]);
    } else {
        assert_eq!((removed.code, removed.stdout.as_str()), (3, "host2\n"), "{removed:?}");
    }
    cluster.labs[2].start();
    wait_until("the node is fenced", || cluster.status(2), |status| status.membership == Membership::Fenced);
    let fenced = cluster.labs[2].ctl(&["cluster", "status"]);
    assert_eq!(fenced.code, 1, "{fenced:?}");
    assert_eq!(value(&fenced.stdout, "State:"), "fenced");
    let reason = value(&fenced.stdout, "Reason:");
    assert!(reason.contains("removed") && fenced.stderr.contains(reason), "{fenced:?}");
    let list = cluster.labs[2].ctl(&["node", "ls"]);
    assert!(list.code == 0 && list.stderr.contains("fenced") && list.stderr.contains(reason), "{list:?}");
    cluster.labs[2].ok(&["cluster", "leave"]);
    carry_token(&cluster.labs[0], &cluster.labs[2], "voter");
    assert!(cluster.labs[2].ok(&join("10.8.0.1")).contains("as node 4;"));
}

#[test]
fn networks_and_the_lans_of_all_hosts_have_different_subnets() {
    let cluster = Cluster::unjoined(2);
    let [first, laptop] = &cluster.labs[..] else { panic!("there are two") };
    first.ok(&["cluster", "init"]);
    first.ok(&["network", "create", "-d", "overlay", "old"]);
    laptop.sh("ip link add lan0 type veth peer name lan1; ip link set lan1 up; ip link set lan0 up
         ip address add 10.0.0.7/24 dev lan0; ip address add 10.0.1.7/24 dev lan0
         ip route add default dev lan0");
    carry_token(first, laptop, "voter");
    let joined = laptop.ctl(&join("10.8.0.1"));
    let told = "containers on this host cannot reach the host's LAN: 10.0.0.0/24 overlaps with 10.0.0.0/24 of network old";
    assert!(joined.code == 0 && joined.stderr.contains(told), "{joined:?}");
    let health = || first.ctl(&["cluster", "health"]).stdout;
    wait_until("every node names it", health, |health| health.contains(told));
    eventually("a new network gets a subnet that no node needs", || {
        first.ok(&["network", "create", "-d", "overlay", "new"]);
        let subnet = first.inspect_network("new").ipam.config[0].subnet.clone();
        if subnet != "10.0.2.0/24" {
            // A node reports its LAN shortly after it has joined.
            first.ok(&["network", "rm", "new"]);
        }
        ensure!(subnet == "10.0.2.0/24", "{subnet}");
        Ok(())
    });
}

#[test]
fn without_a_quorum_the_exit_code_is_five() {
    let mut cluster = Cluster::joined(2);
    let create = ["network", "create", "-d", "overlay", "--ipv6", "open"];
    eventually("the leader takes the change before it notices the loss", || {
        cluster.labs[0].ok(&["cluster", "transfer-leader", "host0"]);
        cluster.labs[1].kill9();
        let error = cluster.labs[0].fails(&create, 5);
        cluster.labs[1].start();
        cluster.wait_until_settled();
        ensure!(error.contains("the change may still take effect"), "{error}");
        Ok(())
    });
    let id = cluster.labs[0].ok(&create);
    assert_eq!(cluster.labs[0].ok(&["network", "ls", "-q", "--no-trunc", "-f", "name=open"]), id);
    cluster.labs[0].fails(&create, 4);

    cluster.labs[1].kill9();
    let lab = &cluster.labs[0];
    wait_until("the loss is noticed", || cluster.status(0), |status| status.leader.is_none());
    // The commands wait for a timeout, so they run in parallel.
    std::thread::scope(|scope| {
        for arguments in [
            &["cluster", "token", "show"][..],
            &["cluster", "promote", "host1"],
            &["cluster", "remove", "--keep-tokens", "--force", "host1"],
            &["cluster", "update-addr", "host1", "10.8.0.9"],
            &["cluster", "snapshot", "save", "/tmp/snapshot"],
            &["cluster", "hash"],
            &["network", "create", "-d", "overlay", "net"],
        ] {
            scope.spawn(move || {
                let error = lab.fails(arguments, 5);
                assert!(error.contains("no quorum: 2 of 2 voters"), "{arguments:?}: {error}");
            });
        }
    });
    assert!(!lab.path("/tmp/snapshot").exists());
    let status = lab.ctl(&["cluster", "status"]);
    assert!(status.code == 5 && only_line(&status.stderr).is_some(), "{status:?}");
    assert_eq!(value(&status.stdout, "Confirmed:"), "no");
    assert_eq!(lab.ctl(&["cluster", "status", "--stale"]).code, 0);
    let health = lab.ctl(&["cluster", "health"]);
    assert_eq!((health.code, health.stderr.as_str()), (5, ""), "{health:?}");
    assert!(health.stdout.contains("\n  - no quorum: ") && health.stdout.contains("recover"), "{health:?}");
    let list = lab.ctl(&["node", "ls"]);
    assert!(list.code == 0 && list.stderr.contains("warning: no quorum"), "{list:?}");

    let leave = lab.fails(&["cluster", "leave"], 5);
    assert!(leave.contains("--force"), "{leave}");
    assert_eq!(lab.ok(&["cluster", "leave", "--force"]), "This node has left the cluster.\n");
    assert_eq!(lab.ok(&["cluster", "status"]), "State:    in no cluster\n");
}

#[test]
fn a_node_leaves_when_nothing_needs_it() {
    let cluster = Cluster::joined(2);
    let [one, two] = &cluster.labs[..] else { panic!("there are two") };
    one.ok(&["network", "create", "-d", "overlay", "net"]);
    two.run_idle("b", &["--net=net"]);
    two.run_idle("c", &["--net=net"]);
    assert_says(&two.fails(&["cluster", "leave"], 4), &["b, c", "--force"]);
    two.ok(&["rm", "-f", "b", "c"]);
    assert_eq!(two.ok(&["cluster", "leave"]), "This node has left the cluster.\n");
    two.fails(&["network", "inspect", "net"], 3);
    two.fails(&["cluster", "leave"], 2);
    assert_says(&one.fails(&["cluster", "leave"], 4), &["the last node of its cluster", "net"]);
    one.ok(&["cluster", "leave", "--force"]);
    one.fails(&["network", "inspect", "net"], 3);
    one.ok(&["cluster", "init"]);
}

#[test]
fn snapshots_are_saved_looked_at_and_restored() {
    let cluster = Cluster::joined(2);
    let fresh = daemon(cluster.plug(2), 2, &[]);
    let [one, two] = &cluster.labs[..] else { panic!("there are two") };
    one.ok(&["network", "create", "-d", "overlay", "--subnet=10.9.0.0/24", "net"]);
    one.run_idle("a", &["--net=net"]);
    let file = "/tmp/snapshot";
    let saved = two.ok(&["cluster", "snapshot", "save", file]);
    assert!(saved.starts_with("Saved and verified snapshot to index ") && saved.contains(file), "{saved}");
    assert_eq!(mode(&two.path(file)), 0o600);
    let report = two.ok(&["cluster", "snapshot", "inspect", file]);
    assert_eq!(value(&report, "Nodes:"), "host0, host1");
    assert_eq!((value(&report, "Networks:"), value(&report, "Endpoints:")), ("net", "1"));
    let json = two.ok(&["cluster", "snapshot", "inspect", "--format=json", file]);
    let summary: SnapshotSummary = serde_json::from_str(&json).unwrap();
    assert_eq!(summary.digest, value(&report, "Digest:"));
    assert!(saved.contains(&format!("index {}:", summary.applied)), "{saved}");
    assert_eq!(two.ok(&["cluster", "snapshot", "inspect", "--format={{.leases}}", file]), "1\n");
    assert!(two.fails(&["cluster", "snapshot", "restore", file], 4).contains("cluster leave"));

    let bytes = std::fs::read(two.path(file)).unwrap();
    let bad = |bytes: &[u8], part: &str| {
        std::fs::write(fresh.path("/tmp/bad"), bytes).unwrap();
        for verb in ["inspect", "restore"] {
            assert_says(&fresh.fails(&["cluster", "snapshot", verb, "/tmp/bad"], 2), &[part]);
        }
    };
    bad(&bytes[..bytes.len() - 1], "damaged or truncated");
    bad(&bytes[..20], "damaged or truncated");
    bad(&[&bytes[..], b"x"].concat(), "damaged or truncated");
    bad(b"", "not a snapshot of a vswitch cluster");
    bad(b"PK\x03\x04 something else", "not a snapshot of a vswitch cluster");
    fresh.sh("truncate -s 65M /tmp/bad");
    assert!(fresh.fails(&["cluster", "snapshot", "restore", "/tmp/bad"], 2).contains("more than 67108864"));
    assert!(fresh.fails(&["cluster", "snapshot", "inspect", "/nowhere"], 1).contains("/nowhere"));
    assert!(two.fails(&["cluster", "snapshot", "save", "/nowhere/file"], 1).contains("/nowhere/file"));
    assert_eq!(fresh.ok(&["cluster", "status"]), "State:    in no cluster\n");

    std::fs::write(fresh.path(file), &bytes).unwrap();
    let restored = fresh.ok(&["cluster", "snapshot", "restore", file]);
    assert!(restored.starts_with(&format!("Cluster restored from {file}: this is node ")), "{restored}");
    assert!(restored.contains("vswitchctl cluster join --token vswitch-1-voter-"), "{restored}");
    // The restored node replaces the old one but does not have its containers, so their addresses are freed.
    let network = || fresh.inspect_network("net");
    wait_until("the addresses of the others are free", network, |network| network.containers.is_empty());
    assert_eq!(fresh.ok(&["node", "ls", "--format={{.Hostname}}"]), "host2\n");
    fresh.run_idle("a", &["--net=net", "--ip=10.9.0.2"]);
}

#[test]
fn recovery_is_for_a_stopped_voter() {
    let mut cluster = Cluster::joined(2);
    let recover = ["cluster", "recover", "--force-new-cluster", "--keep-tokens", "--data-dir", DATA_DIR];
    let token = cluster.labs[0].ok(&["cluster", "token", "show", "-q"]);
    let learner = cluster.plug(2);
    carry_token(&cluster.labs[0], &learner, "learner");
    let mut learner = daemon(learner, 2, &[]);
    learner.ok(&join("10.8.0.1"));
    cluster.labs[0].ok(&["network", "create", "-d", "overlay", "net"]);

    let pid = cluster.labs[0].daemon_pid();
    let error = cluster.labs[0].ctl(&recover);
    assert_eq!(error.code, 1, "{error:?}");
    assert!(error.stderr.contains(&format!("(pid {pid}) is still running")), "{error:?}");
    assert_eq!(learner.term(), 0);
    assert!(learner.ctl(&recover).stderr.contains("it was not a voter"));
    cluster.labs[1].kill9();
    assert_eq!(cluster.labs[0].term(), 0);
    let lab = &cluster.labs[0];
    for (arguments, code, part) in [
        (&["vswitchctl", "cluster", "recover"][..], 2, "--force-new-cluster"),
        (&["vswitchd", "recover"], 2, "confirm with --force-new-cluster"),
        (
            &["vswitchctl", "cluster", "recover", "--force-new-cluster", "--data-dir", DATA_DIR],
            2,
            "add --lost if",
        ),
        (
            &["vswitchd", "recover", "--force-new-cluster", "--keep-tokens", "--data-dir=/nowhere"],
            1,
            "no data directory /nowhere",
        ),
        (
            &["vswitchd", "recover", "--force-new-cluster", "--keep-tokens", "--data-dir=/tmp"],
            1,
            "does not belong to a cluster member",
        ),
    ] {
        let output = lab.run(arguments);
        assert!(output.code == code && output.stdout.is_empty(), "{output:?}");
        assert_says(only_line(&output.stderr).unwrap_or_else(|| panic!("{output:?}")), &[part]);
    }
    assert!(!lab.path("/nowhere").exists());

    let said = lab.ok(&recover);
    assert!(said.starts_with("Node 1 is now the only member of its cluster."), "{said}");
    assert!(lab.path(DATA_DIR).join("cluster/log.before-recovery").exists());
    cluster.labs[0].start();
    let lab = &cluster.labs[0];
    assert_eq!(lab.ok(&["node", "ls", "--format={{.Hostname}} {{.ManagerStatus}}"]), "host0 Leader\n");
    lab.inspect_network("net");
    assert_eq!(lab.ok(&["cluster", "token", "show", "-q"]), token, "the authority is the same");
}

#[test]
fn recovery_does_not_act_on_another_daemon_than_the_named_one() {
    let mut cluster = Cluster::joined(1);
    assert_eq!(cluster.labs[0].term(), 0);
    let lab = &cluster.labs[0];
    own_configuration(lab);
    let configuration = format!("data-dir = \"{DATA_DIR}\"\nsocket = \"/run/one/api.sock\"");
    lab.sh(&format!("mkdir -p /etc/vswitch; echo '{configuration}' >/etc/vswitch/vswitchd.toml"));
    lab.sh("ln -s /run /tmp/run");
    let kept = lab.path(DATA_DIR).join("cluster/log.before-recovery");
    let recover = |command: &str| {
        let output =
            lab.run(&["sh", "-c", &format!("{command} cluster recover --force-new-cluster --keep-tokens")]);
        assert_eq!(std::fs::remove_file(&kept).is_ok(), output.code == 0, "{command}: {output:?}");
        output
    };

    for other in [
        "/mnt/vswitchctl -H /run/two.sock",
        "VSWITCH_HOST=unix:///run/two.sock /mnt/vswitchctl",
        "VSWITCH_CONFIG=/etc/vswitch/vswitchd.toml /mnt/vswitchctl -H /run/two.sock",
        &format!("VSWITCH_DATA_DIR={DATA_DIR} /mnt/vswitchctl -H /run/two.sock"),
    ] {
        let refused = recover(other);
        assert_eq!(refused.code, 2, "{refused:?}");
        assert_says(only_line(&refused.stderr).unwrap(), &["/run/two.sock", "--data-dir or --config"]);
    }

    for same in [
        "/mnt/vswitchctl",
        "/mnt/vswitchctl -H /run/one/api.sock",
        "/mnt/vswitchctl -H /tmp/run/one/api.sock",
        "VSWITCH_CONFIG=/etc/vswitch/vswitchd.toml /mnt/vswitchctl -H /run/one/api.sock",
    ] {
        assert_eq!(recover(same).code, 0, "{same}");
    }
    for flag in [&format!("--data-dir={DATA_DIR}"), "--config=/etc/vswitch/vswitchd.toml"] {
        lab.ok(&["-H", "/run/two.sock", "cluster", "recover", "--force-new-cluster", "--keep-tokens", flag]);
    }
}

#[test]
fn the_authority_is_rotated() {
    let cluster = Cluster::joined(2);
    let fresh = daemon(cluster.plug(2), 2, &[]);
    let [one, two] = &cluster.labs[..] else { panic!("there are two") };
    let before = cluster.token();
    let begun = two.ok(&["cluster", "ca", "rotate"]);
    assert!(value(&begun, "Authority:").ends_with("(generation 2)"), "{begun}");
    assert!(begun.contains("token show"), "{begun}");
    wait_until("all have new certificates", || one.ctl(&["cluster", "health"]), |health| health.code == 0);
    std::fs::write(fresh.path("/tmp/before"), &before).unwrap();
    let error = fresh.ctl(&["cluster", "join", "--token-file=/tmp/before", "10.8.0.1"]);
    assert_ne!(error.code, 0, "{error:?}");
    assert!(only_line(&error.stderr).is_some(), "{error:?}");
    let after = cluster.token();
    assert_ne!(after, before);
    std::fs::write(fresh.path("/tmp/after"), &after).unwrap();
    fresh.ok(&["cluster", "join", "--token-file=/tmp/after", "10.8.0.1"]);
    two.ok(&["network", "create", "-d", "overlay", "net"]);
}

#[test]
fn the_api_tells_what_makes_no_sense_and_finishes_what_it_began() {
    let cluster = Cluster::unjoined(1);
    let lab = &cluster.labs[0];
    for (method, path, body, status) in [
        ("GET", "/v1/nodes", "", 400),
        ("GET", "/v1/cluster?stale=perhaps", "", 400),
        ("GET", "/v1/cluster/token?role=boss", "", 400),
        ("POST", "/v1/cluster/join", "{}", 400),
        ("POST", "/v1/cluster/join", r#"{"addresses":["host1:7946"],"token":"x"}"#, 400),
        ("POST", "/v1/cluster/join", r#"{"addresses":[],"token":"x"}"#, 400),
        ("PUT", "/v1/nodes/host0/address", r#"{"address":"nowhere"}"#, 400),
        ("POST", "/v1/nodes/host0/address", "{}", 405),
        ("DELETE", "/v1/nodes/host0?force=maybe", "", 400),
        ("POST", "/v1/cluster/snapshot/inspect", "no snapshot", 400),
        ("POST", "/v1/cluster/snapshot/restore", "no snapshot", 400),
    ] {
        let answer = lab.http(method, path, body);
        assert_eq!(answer.status, status, "{method} {path} {body}: {answer:?}");
        let error: Error = serde_json::from_str(&answer.body).unwrap();
        assert!(!error.message.is_empty() && !error.message.contains('\n'), "{error:?}");
    }
    // If the client disconnects at once, the daemon may not have read the request, and does nothing.
    eventually("the cluster is founded nevertheless", || {
        let mut impatient = UnixStream::connect(lab.socket())?;
        impatient.write_all(&Request::new("POST", "/v1/cluster/init").to_bytes())?;
        drop(impatient);
        let status = cluster.status(0);
        ensure!(status.membership == Membership::Member && status.leader.is_some(), "{status:?}");
        Ok(())
    });
    assert_eq!(nodes(lab).unwrap().len(), 1);
}

#[test]
fn a_node_id_takes_precedence_over_a_name_that_is_a_number() {
    let mut cluster = Cluster::without_daemons();
    for (index, name) in ["2", "7"].into_iter().enumerate() {
        let listen = format!("--listen={}:7946", address(index));
        let lab = Lab::with(cluster.plug(index), &[&listen, &format!("--node-name={name}")]);
        cluster.labs.push(lab);
    }
    cluster.join_all();

    let lab = &cluster.labs[0];
    let listed = || lab.ok(&["node", "ls", "--format={{.ID}} {{.Hostname}}"]);
    assert_eq!(listed(), "1 2\n2 7\n");

    assert_says(&lab.fails(&["cluster", "promote", "7"], 4), &["already a voter"]);

    lab.ok_again(&["node", "rm", "--keep-tokens", "--force", "2"]);
    wait_until("the node with the ID 2 is gone", listed, |nodes| nodes == "1 2\n");
}
