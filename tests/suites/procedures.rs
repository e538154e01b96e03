//! Procedures that the manual describes in sentences, run with the commands from their pages.

use vswitch_tests::ctl::assert_says;
use vswitch_tests::pages::Page;
use vswitch_tests::systemd::{Systemd, as_user};
use vswitch_tests::{Cluster, Host, Lab};

pub const UPGRADE: &str = include_str!("../../docs/upgrade.md");

const CLUSTER_REFERENCE: &str = include_str!("../../docs/cluster-reference.md");

const HOME: &str = include_str!("../../docs/home.md");

/// Parses the section of a page that has this second-level heading.
pub fn section(page: &str, heading: &str) -> Page {
    let (_, rest) = page.split_once(&format!("\n## {heading}\n")).expect("the page has the heading");
    Page::read(rest.split("\n## ").next().unwrap())
}

/// Returns the inline commands of a section that begin with `prefix`. The section must have exactly `N` of them.
pub fn commands<const N: usize>(page: &str, heading: &str, prefix: &str) -> [String; N] {
    let code = section(page, heading).code.into_iter().map(|piece| piece.text);
    let commands: Vec<String> = code.filter(|text| text.starts_with(prefix)).collect();
    commands.try_into().unwrap_or_else(|found| panic!("`{heading}` has other commands: {found:?}"))
}

/// Returns the arguments of a `vswitchctl` command.
pub fn arguments(command: &str) -> Vec<&str> {
    command.split_whitespace().skip(1).collect()
}

#[test]
fn a_lost_laptop_cannot_join_again_with_its_token() {
    let [remove] = commands(HOME, "Remove a lost machine", "vswitchctl ");
    let mut cluster = Cluster::joined(1);
    cluster.labs.push(Lab::with(cluster.plug(1), &["--node-name=laptop"]));
    let server = &cluster.labs[0];
    let laptop = &cluster.labs[1];
    let show_token = ["cluster", "token", "show", "-q", "--role=learner"];
    let join = |token: &str| laptop.ctl(&["cluster", "join", "--token", token.trim(), "10.8.0.1"]);
    let old_token = server.ok(&show_token);
    assert_eq!(join(&old_token).code, 0);

    server.ok(&arguments(&remove.replace("NAME", "laptop")));

    laptop.ok(&["cluster", "leave", "--force"]);
    assert_says(&join(&old_token).stderr, &["join token is current"]);
    assert_eq!(server.ok(&["node", "ls", "--format={{.Hostname}}"]), "host0\n");

    assert_eq!(join(&server.ok(&show_token)).code, 0, "the new token admits the laptop");
}

#[test]
fn a_rootless_daemon_runs_the_new_package_after_its_own_restart() {
    let [reload, restart] = commands(UPGRADE, "Upgrade a single host", "systemctl --user ");
    let machine = Systemd::boot_new();
    machine.install_package();
    machine.start_daemon_of_user();
    machine
        .sh(&as_user("vswitchctl run -d --name web -p 127.0.0.1:9000:80 -- busybox httpd -f -p 80 -h /etc"));
    let container_pid = || machine.sh(&as_user("vswitchctl inspect --format '{{.State.Pid}}' web"));
    let program = || {
        let pid = machine.sh(&as_user("systemctl --user show --value -p MainPID vswitchd"));
        machine.sh(&format!("readlink /proc/{}/exe", pid.trim()))
    };
    let before = container_pid();

    machine.install_package();
    assert_eq!(program(), "/usr/bin/vswitchd (deleted)\n", "the package does not restart a rootless daemon");

    machine.sh(&as_user(&format!("{reload}; {restart}")));
    assert_eq!(program(), "/usr/bin/vswitchd\n");
    assert_eq!(container_pid(), before);
    machine.wait_for("curl --silent --fail http://127.0.0.1:9000/passwd");
}

#[test]
fn the_rule_that_hides_a_node_is_added_and_removed() {
    let [add, remove] = commands(CLUSTER_REFERENCE, "Node addresses", "nft ");
    let host = Host::new();

    host.sh(&add);
    assert_says(&host.sh("nft list ruleset"), &["tcp dport 7946 drop"]);

    host.sh(&remove);
    assert_eq!(host.sh("nft list ruleset"), "");
}
