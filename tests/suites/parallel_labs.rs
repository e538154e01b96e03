//! Labs that run at the same time share their management network, but not their names.

use std::collections::BTreeSet;
use std::fs;
use std::net::IpAddr;

use vswitch_tests::ssh::Ssh;
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Cluster, Lab};

const FILE: &str = "/tmp/x.clab.yml";

/// Node `a` looks up `late` before that node exists.
const TWINS: &str = "
name: x
mgmt: {ipv4-subnet: 10.7.0.0/24, ipv6-subnet: 'fd00:7::/64'}
topology:
  nodes:
    a: {exec: [cp /etc/hosts /tmp/early]}
    b: {aliases: [DB, db.example]}
    late: {stages: {create: {wait-for: [{node: a, stage: configure}]}}}
    side: {network-mode: 'container:a'}
";

/// Returns the addresses of containers in a network.
fn addresses(lab: &Lab, network: &str, containers: &[&str]) -> BTreeSet<IpAddr> {
    let endpoints = containers.iter().map(|container| lab.endpoint(container, network));
    let texts = endpoints.flat_map(|endpoint| [endpoint.ip_address, endpoint.global_ipv6_address]);
    texts.filter_map(|text| text.parse().ok()).collect()
}

fn in_hosts_file(file: &str, name: &str) -> BTreeSet<IpAddr> {
    let entries = file.lines().filter_map(|line| line.split_once('\t'));
    entries.filter(|(_, found)| found.eq_ignore_ascii_case(name)).map(|(ip, _)| ip.parse().unwrap()).collect()
}

fn in_nslookup(output: &str) -> BTreeSet<IpAddr> {
    // The server's own address has a port, so it does not parse.
    output.lines().filter_map(|line| line.strip_prefix("Address:")?.trim().parse().ok()).collect()
}

/// Waits until a name leads to exactly these addresses, both in a container's hosts file and in its DNS. The file
/// leaves a name of several containers to the DNS.
fn assert_leads_to(lab: &Lab, container: &str, name: &str, expected: &BTreeSet<IpAddr>) {
    let look = || {
        let file = lab.exec_ok(container, &["cat", "/etc/hosts"]);
        let answer = lab.exec(container, &["busybox", "nslookup", "-timeout=1", &format!("{name}.")]);
        [in_hosts_file(&file, name), in_nslookup(&answer.stdout)]
    };
    let what = format!("in {container}, {name} leads to {expected:?}");
    let is_shared = expected.iter().filter(|address| address.is_ipv4()).count() > 1;
    let listed = if is_shared { BTreeSet::new() } else { expected.clone() };
    wait_until(&what, look, |[in_file, in_dns]| *in_file == listed && in_dns == expected);
}

#[test]
fn a_name_of_a_lab_leads_only_into_that_lab() {
    let lab = Lab::new();
    let up = |name: &str, text: &str| {
        fs::write(lab.path(FILE), text).unwrap();
        lab.ok(&["lab", "up", "--name", name, FILE]);
    };
    let leads = |container: &str, name: &str, to: &[&str]| {
        assert_leads_to(&lab, container, name, &addresses(&lab, "clab", to));
    };
    up("one", &format!("{TWINS}    only: {{}}\n"));
    up("two", TWINS);
    lab.run_idle("visitor", &["--net=clab", "--network-alias=db"]);
    assert_eq!(addresses(&lab, "clab", &["clab-two-b"]).len(), 2);

    for name in ["b", "db", "db.example", "db.clab"] {
        leads("clab-one-a", name, &["clab-one-b"]);
        leads("clab-two-a", name, &["clab-two-b"]);
    }
    leads("clab-two-side", "b", &["clab-two-b"]);
    let early = lab.exec_ok("clab-two-a", &["cat", "/tmp/early"]);
    assert!(in_hosts_file(&early, "late").is_empty() && !in_hosts_file(&early, "only").is_empty(), "{early}");

    // Names that the lab does not have still resolve, and a container outside the labs sees all names.
    for (name, container) in [("clab-one-b", "clab-one-b"), ("only", "clab-one-only"), ("visitor", "visitor")]
    {
        leads("clab-two-a", name, &[container]);
    }
    leads("visitor", "b", &["clab-one-b", "clab-two-b"]);

    // The suffix of one of the user's own networks leaves no doubt about which container is meant.
    lab.ok(&["network", "create", "own"]);
    lab.run_idle("b", &["--net=own"]);
    lab.ok(&["network", "connect", "own", "clab-two-a"]);
    let answer = lab.exec("clab-two-a", &["busybox", "nslookup", "b.own."]);
    assert_eq!(in_nslookup(&answer.stdout), addresses(&lab, "own", &["b"]));
    leads("clab-two-a", "b", &["clab-two-b"]);
    lab.ok(&["network", "disconnect", "own", "clab-two-a"]);

    for command in [&["kill", "clab-two-b"][..], &["rm", "clab-two-b"]] {
        lab.ok(command);
        leads("clab-two-a", "b", &[]);
        leads("clab-two-a", "db.example", &[]);
    }

    // A node that is added later claims its name too, although it is not in the management network.
    up("two", TWINS);
    leads("clab-two-a", "b", &["clab-two-b"]);
    up("two", &format!("{TWINS}    only: {{network-mode: none}}\n"));
    leads("clab-two-a", "only", &[]);
    up("two", TWINS);
    leads("clab-two-a", "only", &["clab-one-only"]);

    // The nodes that version 0.6.0 created have no list of names.
    for node in ["a", "b"] {
        let flags = [format!("--label=lab.node={node}"), format!("--hostname={node}")];
        lab.run_idle(&format!("clab-old-{node}"), &["--net=clab", "--label=lab=old", &flags[0], &flags[1]]);
    }
    leads("clab-old-a", "b", &["clab-old-b"]);
    lab.ok(&["kill", "clab-old-b"]);
    leads("clab-old-a", "b", &[]);
    assert!(lab.ok(&["verify"]).contains("No problems.\n"));
}

#[test]
fn a_node_resolves_by_its_name_although_its_host_name_differs() {
    let lab = Lab::new();
    // The name `_odd` is not valid as an alias, which must not keep that node from starting.
    let nodes = "a: {}, web_1: {}, db: {hostname: postgres}, _odd: {hostname: odd}";
    for network in ["clab", "bridge"] {
        let text = format!("name: x\nmgmt: {{network: {network}}}\ntopology: {{nodes: {{{nodes}}}}}");
        fs::write(lab.path(FILE), text).unwrap();
        lab.ok(&["lab", "up", FILE]);

        for (name, node) in [("web_1", "web_1"), ("web-1", "web_1"), ("db", "db"), ("postgres", "db")] {
            assert_leads_to(&lab, "clab-x-a", name, &addresses(&lab, network, &[&format!("clab-x-{node}")]));
        }
        assert_eq!(lab.exec_ok("web_1", &["hostname"]), "web-1\n");
    }
}

#[test]
fn a_container_outside_labs_can_take_the_name_of_a_removed_node() {
    let lab = Lab::new();
    let up = |header: &str, nodes: &str| {
        fs::write(lab.path(FILE), format!("{header}\ntopology: {{nodes: {{{nodes}}}}}")).unwrap();
        lab.ok(&["lab", "up", FILE]);
    };
    let leads = |name: &str, to: &[&str]| {
        assert_leads_to(&lab, "clab-x-app", name, &addresses(&lab, "clab", to));
        assert!(lab.ok(&["verify"]).contains("No problems.\n"));
    };
    up("name: x", "app: {}, db: {}, cache: {}, queue: {}, web: {}");
    up("name: x", "app: {}");

    up("name: y\nprefix: ''", "web: {}");
    lab.run_idle("db", &["--net=clab", "--network-alias=cache", "--hostname=queue"]);
    lab.run_idle("other", &["--net=clab", "--network-alias=db"]);
    for name in ["db", "db.clab"] {
        leads(name, &["db"]);
    }
    for name in ["cache", "queue", "web"] {
        leads(name, &[]);
    }

    lab.ok(&["rename", "db", "old"]);
    leads("db", &[]);
    lab.ok(&["rename", "other", "db"]);
    leads("db", &["db"]);
    lab.ok(&["network", "disconnect", "clab", "db"]);
    leads("db", &[]);
    lab.ok(&["network", "connect", "clab", "db"]);
    up("name: x", "app: {}, db: {kind: ext-container}");
    leads("db", &["db"]);

    // A node that returns takes its name back.
    up("name: x", "app: {}, db: {}");
    leads("db", &["clab-x-db"]);
}

#[test]
fn the_name_of_a_node_on_another_host_leads_to_no_other_lab() {
    let cluster = Cluster::joined(2);
    let ssh = Ssh::new(&cluster);
    let [first, second] = &cluster.labs[..] else { panic!("there are two") };
    let up = |name: &str, network: &str, [a, b]: [&str; 2]| {
        let nodes = format!("{{a: {{host: {a}}}, b: {{host: {b}, aliases: [db]}}}}");
        let text = format!("name: {name}\nmgmt: {{network: {network}}}\ntopology: {{nodes: {nodes}}}\n");
        let file = format!("/tmp/{name}.clab.yml");
        fs::write(first.path(&file), text).unwrap();
        ssh.ok(&["lab", "up", &file]);
    };

    // Each host has its own management network, in which it has `a` of one lab and `b` of the other.
    up("one", "clab", ["host0", "host1"]);
    up("two", "clab", ["host1", "host0"]);
    assert_leads_to(first, "clab-one-a", "db", &BTreeSet::new());
    assert_leads_to(second, "clab-two-a", "b", &BTreeSet::new());

    // In an overlay network, the node on the other host can be reached.
    first.ok(&["network", "create", "-d", "overlay", "wide"]);
    second.ok_again(&["network", "inspect", "wide"]);
    for name in ["ci", "ci-1"] {
        up(name, "wide", ["host0", "host1"]);
    }
    for name in ["ci", "ci-1"] {
        let own = addresses(second, "wide", &[&format!("clab-{name}-b")]);
        assert_leads_to(first, &format!("clab-{name}-a"), "b", &own);
    }

    // A container outside labs gets the name only once the node is gone, whichever host it is on.
    second.run_idle("b", &["--net=wide"]);
    first.run_idle("db", &["--net=wide"]);
    assert_leads_to(first, "clab-ci-a", "db", &addresses(second, "wide", &["clab-ci-b"]));
    second.ok(&["rm", "-f", "clab-ci-b"]);
    assert_leads_to(first, "clab-ci-a", "b", &addresses(second, "wide", &["b"]));
    assert_leads_to(first, "clab-ci-a", "db", &addresses(first, "wide", &["db"]));
    assert_leads_to(first, "clab-ci-1-a", "b", &addresses(second, "wide", &["clab-ci-1-b"]));
    assert!(first.ok(&["verify"]).contains("No problems.\n"));
}

#[test]
fn the_name_of_an_absent_node_is_not_the_start_of_an_id() {
    let lab = Lab::new();
    let container = &lab.run_idle("bystander", &[])[..6].to_owned();
    let network = &lab.ok(&["network", "create", "own"])[..6].to_owned();
    lab.ok(&["top", container]);

    let nodes = format!("stays: {{}}, '{container}': {{}}, '{network}': {{}}");
    let text = format!("name: x\ntopology: {{defaults: {{network-mode: none}}, nodes: {{{nodes}}}}}");
    fs::write(lab.path(FILE), text).unwrap();
    lab.ok(&["lab", "up", FILE]);
    lab.ok(&["rm", "-f", &format!("clab-x-{container}"), &format!("clab-x-{network}")]);

    let link = &format!("{container}:eth0");
    for command in [
        &["kill", container][..],
        &["rm", container],
        &["link", "down", link],
        &["impair", "set", link, "--loss=100%"],
        &["inspect", container],
        &["inspect", network],
    ] {
        assert_eq!(lab.ctl(command).code, 3, "{command:?}");
    }
    assert!(lab.inspect(&lab.inspect("bystander").id[..7]).state.running);
}

#[test]
fn a_lab_starts_although_its_unused_management_network_is_removed() {
    let lab = Lab::new();
    // The command does what another lab's `lab down` would do at that moment.
    let stages = "{create: {exec: [{command: /mnt/vswitchctl network rm clab, target: host}]}}";
    fs::write(lab.path(FILE), format!("name: x\ntopology: {{nodes: {{a: {{stages: {stages}}}}}}}")).unwrap();

    let output = lab.ctl(&["lab", "up", FILE]);
    assert_eq!((output.code, output.stderr.as_str()), (0, ""));
    assert_eq!(addresses(&lab, "clab", &["clab-x-a"]).len(), 1);
}

mod with_users {
    vswitch_needs::needs!(Root);

    use std::thread;

    use vswitch_tests::footprint::Footprint;
    use vswitch_tests::lab::DATA_DIR;

    use super::*;

    /// Runs the README's lab under the name `$1`, in a directory of its own. It checks the names while `$2` labs are up.
    const RUN: &str = r#"
mkdir -p /tmp/$1; cd /tmp/$1
echo '{name: demo, topology: {nodes: {a: {}, b: {}, c: {}}}}' >demo.clab.yml
chmod a+rwx .
vswitchctl lab up --name $1 >/dev/null
vswitchctl impair set a --to b --delay 50ms >/dev/null
vswitchctl impair set a --to c --both-ways --loss 100% >/dev/null
touch /tmp/$1/up
for attempt in $(seq 1200); do [ $(ls /tmp/*/up | wc -l) -lt $2 ] || break; sleep 0.1; done

for node in b c; do
    own=$(vswitchctl inspect --format '{{.NetworkSettings.Networks.clab.IPAddress}}' clab-$1-$node)
    found=$(vswitchctl lab exec --name $1 a sh -c "getent ahostsv4 $node | grep STREAM; busybox nslookup -type=a $node." |
        sed -n 's/ *STREAM.*//p; s/^Address: *\([0-9.]*\)$/\1/p' | xargs)
    [ "$found" = "$own $own" ] || { echo "$node leads to $found instead of $own" >&2; exit 1; }
done
vswitchctl lab exec --name $1 a busybox ping -c 1 -W 60 b >/dev/null
vswitchctl lab exec --name $1 a busybox ping -c 1 -W 1 c | grep -q '100% packet loss'

touch /tmp/$1/checked
for attempt in $(seq 1200); do [ $(ls /tmp/*/checked | wc -l) -lt $2 ] || break; sleep 0.1; done
vswitchctl lab down --name $1
"#;

    /// Starts and removes a lab named `$1` for `$2` times. With so little to do, the management network is often unused.
    const CHURN: &str = r#"
echo '{name: demo, topology: {nodes: {a: {}}}}' >/tmp/$1.clab.yml
for round in $(seq $2); do
    vswitchctl lab up --name $1 /tmp/$1.clab.yml >/dev/null
    vswitchctl lab down --name $1
done
"#;

    /// Runs a script for several labs at once as an ordinary user, and checks that nothing is left afterward.
    fn run_at_once(script: &str, labs: usize, argument: usize) {
        let lab = Lab::with_ports("rootless");
        let networks = lab.ok(&["network", "ls", "-q"]);
        // The daemon creates some of its resources for the first container.
        lab.ok(&["run", "--rm", "true"]);
        let before = Footprint::of(&lab);

        let script = &format!("PATH=/mnt:$PATH{script}");
        let run = |number: usize| {
            let output =
                lab.run(&["sh", "-ec", script, "sh", &format!("ci-{number}"), &argument.to_string()]);
            assert_eq!((output.code, output.stderr.as_str()), (0, ""), "lab {number}");
        };
        thread::scope(|scope| {
            for number in 1..=labs {
                scope.spawn(move || run(number));
            }
        });

        assert_eq!(lab.ok(&["ps", "-aq"]), "");
        assert_eq!(lab.ok(&["impair", "ls", "-q"]), "");
        assert_eq!(lab.ok(&["network", "ls", "-q"]), networks);
        assert_eq!(
            lab.sh(&format!("find {DATA_DIR}-labs /tmp/own -path '*-labs/*' 2>/dev/null || true")),
            ""
        );
        lab.wait_for_footprint(&before);
    }

    #[test]
    fn an_ordinary_user_runs_the_lab_of_the_readme_ten_times_at_once() {
        run_at_once(RUN, 10, 10);
    }

    #[test]
    fn labs_start_while_others_are_removed() {
        run_at_once(CHURN, 3, 5);
    }

    #[test]
    #[ignore = "minutes: make soak"]
    fn soak_labs_start_while_others_are_removed() {
        for labs in 2..=5 {
            run_at_once(CHURN, labs, 50);
        }
    }
}
