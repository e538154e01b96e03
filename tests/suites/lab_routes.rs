//! Labs whose addresses and routes come from the topology file.

use std::fs;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use vswitch_tests::ctl::assert_says;
use vswitch_tests::lab::{DATA_DIR, SOCKET};
use vswitch_tests::rootless::{self, User};
use vswitch_tests::ssh::Ssh;
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Cluster, Host, Lab};

const FILE: &str = "/tmp/x.clab.yml";

/// The delays from a to b add up to 22 ms.
const DUMBBELL: &str = "
name: x
routes: auto
topology:
  nodes: {a: {}, b: {}, c: {}, r1: {}, r2: {}}
  links:
    - {endpoints: ['a:eth1', 'r1:eth1'], netem: {delay: 1ms}}
    - {endpoints: ['c:eth1', 'r1:eth2']}
    - {endpoints: ['r1:eth3', 'r2:eth1'], netem: {delay: 20ms}}
    - {endpoints: ['r2:eth2', 'b:eth1'], netem: {delay: 1ms}}
";

fn write(host: &Host, text: &str) {
    fs::write(host.path(FILE), text).unwrap();
}

/// Runs `lab up`, and returns its messages.
fn up(lab: &Lab, text: &str) -> String {
    write(lab, text);
    let output = lab.ctl(&["lab", "up", FILE]);
    assert_eq!(output.code, 0, "{output:?}");
    output.stderr
}

fn ping(lab: &Lab, node: &str, target: &str) -> String {
    lab.exec_ok(node, &["busybox", "ping", "-c", "1", "-W", "30", target])
}

/// Checks the address that a name leads to, the number of routers on the way, and the delay.
fn assert_path(lab: &Lab, node: &str, target: &str, address: &str, routers: u8, round_trip_ms: f64) {
    let output = ping(lab, node, target);
    assert_says(&output, &[&format!("from {address}:"), &format!("ttl={} ", 64 - routers)]);

    let time = output.split_once("time=").and_then(|(_, rest)| rest.split_once(' ')).unwrap().0;
    assert!(time.parse::<f64>().unwrap() >= round_trip_ms, "{output}");
}

fn addresses(lab: &Lab, node: &str, interface: &str) -> String {
    let listed =
        lab.exec_ok(node, &["ip", "-oneline", "address", "show", "dev", interface, "scope", "global"]);
    listed.lines().filter_map(|line| line.split_whitespace().nth(3)).collect::<Vec<_>>().join(" ")
}

fn container_ids(lab: &Lab) -> String {
    lab.ok(&["ps", "-aq", "--no-trunc"])
}

fn a_dumbbell_needs_no_commands(mut lab: Lab) {
    assert_eq!(up(&lab, DUMBBELL), "");
    assert_path(&lab, "a", "b", "198.19.4.2", 2, 44.0);
    assert_says(&lab.ok(&["lab", "inspect", FILE]), &["LINK ADDRESSES", "198.19.3.2/24,198.19.4.1/24"]);
    assert_says(&lab.ok(&["lab", "run", "-t", FILE, "a", "getent", "hosts", "b"]), &["198.19.4.2"]);
    assert_says(&lab.ok(&["trace", "a", "b"]), &["198.19.4.2 through eth1"]);

    // The management network is still there.
    let management = lab.address("clab-x-b", "clab");
    assert_path(&lab, "a", "clab-x-b", &management, 0, 0.0);
    assert_says(&lab.exec_ok("a", &["ip", "route", "show", "default"]), &["dev eth0"]);

    // A rule for a name covers the routed path, and spares the nodes on it.
    lab.ok(&["impair", "set", "c", "--to", "b", "--delay", "30ms"]);
    assert_path(&lab, "c", "b", "198.19.4.2", 2, 72.0);
    let partition = lab.ctl(&["impair", "set", "a", "--to", "b", "--loss", "100%"]);
    assert_eq!((partition.code, partition.stderr.as_str()), (0, ""));
    lab.assert_cannot_reach("clab-x-a", "198.19.4.2");
    ping(&lab, "a", "198.19.4.1");

    an_edit_renumbers_running_nodes(&lab);
    lab.kill9();
    lab.start();
    lab.wait_until_reaches("clab-x-a", "10.0.0.1");
    lab.assert_cannot_reach("clab-x-a", "10.0.0.2");
    lab.ok(&["impair", "rm", "a", "--to", "b"]);
    assert_path(&lab, "a", "b", "10.0.0.2", 2, 44.0);

    lab.ok(&["restart", "-t0", "r1"]);
    let states = || lab.ok(&["lab", "inspect", "--format={{.state}} {{.name}}", FILE]);
    wait_until("r1 is restored", states, |states| states.contains("running clab-x-r1\n"));
    assert_path(&lab, "a", "b", "10.0.0.2", 2, 44.0);

    lab.ok(&["lab", "down", FILE]);
    assert_eq!(lab.sh(&format!("find {DATA_DIR}* -name etc -o -name link-addresses.json")), "");
}

/// Gives b another address, and appends a node. a is cut off from b.
fn an_edit_renumbers_running_nodes(lab: &Lab) {
    lab.exec_ok("b", &["ip", "address", "add", "192.0.2.9/32", "dev", "eth1"]);
    lab.exec_ok("a", &["ip", "route", "add", "192.0.2.0/24", "via", "198.19.1.2"]);

    let edited = DUMBBELL.replace("'b:eth1'],", "'b:eth1'], ipv4: [10.0.0.1/30, 10.0.0.2/30],");
    let edited = edited.replace("c: {},", "c: {}, d: {},") + "    - endpoints: ['c:eth2', 'd:eth1']\n";
    assert_eq!(up(lab, &edited), "vswitchctl: changing the links of node c: adding eth2\n");

    assert_eq!(addresses(lab, "b", "eth1"), "192.0.2.9/32 10.0.0.2/30");
    assert_path(lab, "d", "b", "10.0.0.2", 3, 42.0);
    assert_path(lab, "a", "d", "198.19.5.2", 2, 2.0);
    lab.assert_cannot_reach("clab-x-a", "10.0.0.2");

    assert_says(&lab.exec_ok("a", &["ip", "route"]), &["192.0.2.0/24"]);
    assert_says(&lab.exec_ok("a", &["ip", "route", "get", "198.19.4.2"]), &["dev eth0"]);
    assert!(!lab.ok(&["lab", "inspect", FILE]).contains("198.19.4."));
}

#[test]
fn a_dumbbell_needs_no_commands_with_the_default_daemon() {
    a_dumbbell_needs_no_commands(Lab::new());
}

mod with_users {
    vswitch_needs::needs!(Root);

    use super::*;

    #[test]
    fn a_dumbbell_needs_no_commands_without_root() {
        a_dumbbell_needs_no_commands(Lab::with_ports("rootless"));
    }

    /// Such a user, like a member of the `vswitch` group, cannot enter the nodes' namespaces.
    #[test]
    fn a_user_of_roots_daemon_gets_routes() {
        if rootless::is_mode() {
            return;
        }
        let lab = Lab::new();
        let user = User::new(&lab);
        lab.sh(&format!("chmod 755 $(dirname {SOCKET}); chmod 666 {SOCKET}"));
        write(&lab, DUMBBELL);
        fs::rename(lab.path(FILE), lab.path(user.home("x.clab.yml"))).unwrap();

        user.ok_at(SOCKET, &["lab", "up", &user.home("x.clab.yml")]);
        assert_path(&lab, "a", "b", "198.19.4.2", 2, 44.0);
    }
}

#[test]
fn containerlabs_addresses_are_set_before_exec_and_follow_edits() {
    let lab = Lab::new();
    let text = |first: &str, second: &str| {
        format!(
            "
name: x
topology:
  defaults: {{network-mode: none}}
  nodes:
    a: {{exec: ['ip address add 10.0.2.1/24 dev eth2']}}
    b: {{sysctls: {{net.ipv6.conf.eth2.disable_ipv6: 1}}}}
  links:
    - {{endpoints: ['a:eth1', 'b:eth1'], {first}}}
    - {{endpoints: [{{node: a, interface: eth2}}, {{node: b, interface: eth2, {second}}}], ipv4: [10.0.2.1/24]}}
"
        )
    };
    up(&lab, &text("", ""));
    let before = container_ids(&lab);

    let first = "ipv4: ['', 10.0.1.2/24], ipv6: ['2001:db8::1/64', '2001:db8::2/64']";
    let messages = up(&lab, &text(first, "ipv4: 10.0.2.2/24, ipv6: '2001:db8:2::2/64'"));
    assert_says(&messages, &["warning: node b: cannot add 2001:db8:2::2/64 to eth2"]);
    assert_eq!(addresses(&lab, "a", "eth1"), "2001:db8::1/64");
    assert_eq!(addresses(&lab, "b", "eth1"), "10.0.1.2/24 2001:db8::2/64");
    assert_eq!(lab.exec_ok("a", &["ip", "address", "show", "tentative", "scope", "global"]), "");
    ping(&lab, "a", "2001:db8::2");
    ping(&lab, "a", "10.0.2.2");
    assert_eq!(lab.exec_ok("a", &["ip", "route", "show", "proto", "87"]), "");

    up(&lab, &text("", "").replace(", ipv4: [10.0.2.1/24]", ""));
    assert_eq!(addresses(&lab, "a", "eth1") + &addresses(&lab, "b", "eth1"), "");
    assert_eq!(addresses(&lab, "a", "eth2"), "10.0.2.1/24");
    assert!(!lab.ok(&["lab", "inspect", FILE]).contains("LINK ADDRESSES"));
    assert_eq!(container_ids(&lab), before);

    // This command fails unless the interface has its address.
    up(&lab, &text(first, "").replace("b: {", "b: {exec: ['ip route add 10.9.0.0/16 via 10.0.1.1'], "));
}

/// With a strict reverse path filter, a node drops each packet that arrives on another interface than its replies take.
#[test]
fn all_addresses_of_a_random_lab_are_reached_on_symmetric_paths() {
    const NODES: usize = 8;
    let lab = Lab::new();
    let names = Vec::from_iter((0..NODES).map(|node| format!("n{node}")));

    // The second topology is an edit of the first.
    let first_seed = std::env::var("ROUTES_SEED").map_or(1, |seed| seed.parse().unwrap());
    for seed in first_seed..first_seed + 2 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut pairs = Vec::from_iter((1..NODES).map(|node| (node, random.random_range(0..node))));
        for _ in 0..4 {
            let node = random.random_range(1..NODES);
            pairs.insert(random.random_range(0..pairs.len()), (node, random.random_range(0..node)));
        }
        pairs.push(pairs[0]);

        let mut text = format!(
            "name: x\nroutes: auto\ntopology:\n  defaults: {{network-mode: none, sysctls: {{net.ipv4.conf.all.rp_filter: 1}}}}\n  \
             nodes: {{sw: {{kind: bridge}}, {}: }}\n  links:\n",
            names.join(": , ")
        );
        for (link, (one, other)) in pairs.into_iter().enumerate() {
            text += &format!("    - endpoints: ['n{one}:e{link}', 'n{other}:e{link}']\n");
        }
        for node in (random.random_range(0..3)..NODES).step_by(3) {
            text += &format!("    - endpoints: ['n{node}:lan', 'sw:p{node}']\n");
        }
        up(&lab, &text);

        let listed = lab.ok(&["lab", "inspect", "--format={{join .link_addresses \" \"}}", FILE]);
        let targets = format!("{} {}", names.join(" "), listed.replace("/24", "").replace('\n', " "));
        let script = format!(
            "for to in {targets}; do busybox ping -c 1 -W 30 $to >/dev/null || {{ echo $to; exit; }}; done"
        );
        for name in &names {
            assert_eq!(
                lab.exec_ok(name, &["sh", "-c", &script]),
                "",
                "from {name}, with seed {seed}:\n{text}"
            );
        }
    }
}

#[test]
fn routes_and_names_span_hosts() {
    let cluster = Cluster::joined(2);
    let ssh = Ssh::new(&cluster);
    let [first, second] = &cluster.labs[..] else { panic!("there are two") };
    write(first, &DUMBBELL.replace("b: {}", "b: {host: host1}").replace("r2: {}", "r2: {host: host1}"));

    assert_says(&ssh.ok(&["lab", "up", FILE]), &["198.19.1.1/24", "198.19.4.2/24"]);
    first.wait_until_reaches("clab-x-a", "198.19.4.2");
    assert_path(first, "a", "b", "198.19.4.2", 2, 44.0);
    assert_path(second, "b", "c", "198.19.2.1", 2, 42.0);

    first.ok(&["impair", "set", "a", "--to", "b", "--loss", "100%"]);
    first.assert_cannot_reach("clab-x-a", "198.19.4.2");
    first.ok(&["impair", "rm", "a", "--to", "b"]);
    ping(first, "a", "b");

    ssh.ok(&["lab", "down", FILE]);
    for lab in &cluster.labs {
        assert_eq!(lab.sh(&format!("find {DATA_DIR}* -name etc -o -name link-addresses.json")), "");
    }
}
