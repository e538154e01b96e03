//! Guarantees of all diagnostic commands: they show no secrets, and leave nothing behind when they are killed.

use std::fs;

use anyhow::ensure;
use vswitch_proto::api::{Info, LimitsInfo};
use vswitch_tests::lab::DATA_DIR;
use vswitch_tests::process::Process;
use vswitch_tests::wait::{eventually, wait_until};
use vswitch_tests::{Cluster, Lab};

/// Two nodes, with the containers `near` and `far` in one network.
fn two_nodes(flags_of_containers: &[&str]) -> Cluster {
    let cluster = Cluster::joined(2);
    cluster.labs[0].ok(&["network", "create", "-d", "overlay", "net"]);
    cluster.wait_until_equal();
    for (lab, name) in cluster.labs.iter().zip(["near", "far"]) {
        lab.run_idle(name, &[&["--net=net"], flags_of_containers].concat());
    }
    cluster.labs[0].wait_until_reaches("near", &cluster.labs[1].address("far", "net"));
    cluster
}

/// Returns the seed of a node's private key, and the seed of the certificate authority's key if the node has it.
fn private_keys(lab: &Lab) -> Vec<Vec<u8>> {
    /// Bytes before the seed of an Ed25519 key in PKCS #8 (RFC 8410, section 7).
    const BEFORE_SEED: [u8; 7] = [0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20];
    let files = lab.sh(&format!("find {DATA_DIR} -type f '(' -name identity -o -name authority ')'"));
    let seed = |file: &str| {
        let content = fs::read(lab.path(file)).unwrap();
        let at = content.windows(BEFORE_SEED.len()).position(|window| window == BEFORE_SEED).unwrap();
        content[at + BEFORE_SEED.len()..][..32].to_vec()
    };
    let keys: Vec<Vec<u8>> = files.lines().map(seed).collect();
    assert!(!keys.is_empty(), "a node has a key");
    keys
}

/// Returns the bytes in each form in which they could leak: raw, as hex digits, as a JSON list, and in Rust's debug format.
fn spellings(bytes: &[u8]) -> [Vec<u8>; 4] {
    let digits: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    let list = format!("{bytes:?}").replace(['[', ']'], "");
    [bytes.to_vec(), digits.into(), list.replace(' ', "").into(), list.into()]
}

fn contains(text: &[u8], part: &[u8]) -> bool {
    text.windows(part.len()).any(|window| window == part)
}

#[test]
fn no_output_has_keys_tokens_or_the_environment_of_a_container() {
    const PASSWORD: &str = "correct-horse-battery";
    let cluster = two_nodes(&[&format!("--env=PASSWORD={PASSWORD}"), "-p=80"]);
    let here = &cluster.labs[0];
    let tokens =
        ["voter", "learner"].map(|role| here.ok(&["cluster", "token", "show", "--role", role, "-q"]));
    let mut secrets: Vec<Vec<u8>> = vec![PASSWORD.into()];
    secrets.extend(tokens.iter().map(|token| token.trim_end().rsplit('-').next().unwrap().into()));
    secrets.extend(cluster.labs.iter().flat_map(private_keys).flat_map(|key| spellings(&key)));
    let count = |text: &[u8]| secrets.iter().filter(|secret| contains(text, secret)).count();
    // As a control, the commands that are meant to show secrets do show them.
    assert_eq!(count([here.ok(&["inspect", "near"]), tokens.concat()].concat().as_bytes()), 3);

    // Give the commands something to report: a container that differs from its configuration, and a dropped datagram.
    here.exec_ok("near", &["ip", "route", "del", "default"]);
    here.ok(&["network", "create", "other"]);
    here.run_idle("apart", &["--net=other"]);
    let to = here.address("near", "net");
    here.exec("apart", &["busybox", "nslookup", "-timeout=1", "-retry=1", PASSWORD, &to]);
    wait_until("it is dropped", || here.dropped("egress_isolated"), |frames| *frames > 0);

    let reports =
        ["trace near far --tcp=80", "drops", "stats --all", "flow ls", "port ls", "verify", "doctor"];
    let reports =
        reports.into_iter().flat_map(|command| [command.into(), format!("{command} --format=json")]);
    let pictures = ["svg", "dot", "mermaid"].map(|format| format!("graph --format={format}"));
    for command in reports.chain(pictures).chain(["capture net --duration=1".into()]) {
        let ran = here.run(&["sh", "-c", &format!("/mnt/vswitchctl {command} >/tmp/shown 2>&1")]);
        let shown = fs::read(here.path("/tmp/shown")).unwrap();
        let text = String::from_utf8_lossy(&shown);
        assert!(ran.code <= 1 && !text.starts_with("vswitchctl: "), "{command}: {text}");
        assert_eq!(count(&shown), 0, "{command}: {text}");
    }
    for lab in &cluster.labs {
        for text in
            [lab.http("GET", "/metrics", "").body, lab.http("GET", "/v1/topology", "").body, lab.log()]
        {
            assert!(!text.is_empty() && count(text.as_bytes()) == 0, "{text}");
        }
    }
}

fn limits(lab: &Lab) -> LimitsInfo {
    lab.http("GET", "/v1/info", "").parsed::<Info>().limits
}

/// Counts the sockets in a container's network namespace, and the daemon's file descriptors. The daemon's TCP sockets on the host
/// are excluded, because they vary with its connections to other nodes.
fn descriptors(lab: &Lab, container: &str) -> (String, usize) {
    let inside = lab.exec_ok(container, &["sh", "-c", "cat /proc/net/packet /proc/net/netlink | wc -l"]);
    let tcp = fs::read_to_string(lab.path("/proc/1/net/tcp")).unwrap();
    let is_tcp = |to: &str| {
        let inode = to.strip_prefix("socket:[").and_then(|rest| rest.strip_suffix(']'));
        inode.is_some_and(|inode| tcp.split_whitespace().any(|word| word == inode))
    };
    let all = fs::read_dir(lab.path(format!("/proc/{}/fd", lab.daemon_pid()))).unwrap().flatten();
    let targets = all.filter_map(|descriptor| fs::read_link(descriptor.path()).ok());
    (inside, targets.filter(|to| !is_tcp(&to.to_string_lossy())).count())
}

#[test]
fn commands_that_are_killed_leave_nothing_behind() {
    /// Number of runs of each command. It exceeds the daemon's normal fluctuation in file descriptors, so a leak of one per run
    /// is noticed.
    const EACH: usize = 4;
    let cluster = two_nodes(&[]);
    let [here, there] = &cluster.labs[..] else { panic!("there are two") };
    let places = [(here, "near"), (there, "far")];
    // The first capture starts a thread, which stays for all later ones.
    here.ok(&["capture", "net", "--duration=1", "-w", "/dev/null"]);
    let before = places.map(|(lab, container)| descriptors(lab, container));

    // The first commands wait for the paused node, which gets their requests only after they were killed. The other commands
    // never exit by themselves.
    there.pause();
    for command in [
        "trace near far",
        "verify",
        "doctor",
        "graph",
        "graph --watch -o /tmp/graph.svg",
        "drops -f --format=table{{.reason}}",
        "capture net -w /dev/null",
        "capture --drops -w /dev/null",
    ] {
        let arguments: Vec<&str> = ["vswitchctl"].into_iter().chain(command.split(' ')).collect();
        for _ in 0..EACH {
            wait_until("the last one is gone", || limits(here), |limits| limits.connections == 1);
            let mut client = Process::spawn(here, &arguments);
            // Some commands poll repeatedly, and some exit because too many concurrent probes are refused.
            eventually(&format!("{command} has begun"), || {
                let has_begun = limits(here).connections > 1 || !client.output().is_empty();
                ensure!(has_begun || client.try_wait().is_some());
                Ok(())
            });
        }
    }
    there.resume();

    for ((lab, container), (inside, open)) in places.into_iter().zip(before) {
        let is_alone = |limits: &LimitsInfo| (limits.connections, limits.streams) == (1, 0);
        wait_until("no client has a place", || limits(lab), is_alone);
        let look = || descriptors(lab, container);
        wait_until("nothing is open for them", look, |now| now.0 == inside && now.1 <= open);
    }
    wait_until(
        "trials begin again",
        || here.ctl(&["doctor"]),
        |shown| shown.stdout.starts_with("Nodes: host0, host1\n"),
    );
}
