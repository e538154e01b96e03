//! `vswitchctl graph`, which draws the networks and containers.

use std::fs;

use anyhow::ensure;
use vswitch_tests::ctl::assert_says;
use vswitch_tests::process::Process;
use vswitch_tests::wait::eventually;
use vswitch_tests::{Cluster, Host, Lab};

#[test]
fn a_picture_has_the_containers_of_this_host() {
    let lab = Lab::new();
    lab.ok(&["network", "create", "--subnet=10.1.0.0/24", "web"]);
    lab.run_idle("front", &["--net=web", "--ip=10.1.0.7", "-p=8080:80"]);
    lab.run_idle("ended", &[]);
    lab.ok(&["stop", "-t=0", "ended"]);
    let svg = lab.ok(&["graph"]);
    assert_says(&svg, &["<svg ", ">front</text>", ">10.1.0.7<", ">8080→80</text>", ">10.1.0.0/24</text>"]);
    assert!(!svg.contains("ended") && !svg.contains(">bridge<"), "{svg}");
    let mermaid = lab.ok(&["graph", "--format=mermaid"]);
    assert_says(&mermaid, &["flowchart LR\n", "[\"front<br>8080→80\"]"]);

    // The file extension selects the format.
    lab.ok(&["graph", "-o", "/tmp/net.dot"]);
    assert_says(&fs::read_to_string(lab.path("/tmp/net.dot")).unwrap(), &["graph vswitch {\n", "\"front\\n"]);
    assert_eq!(lab.ctl(&["graph", "--watch"]).code, 2);
    assert_eq!(lab.ctl(&["graph", "--format=png"]).code, 2);
    assert!(lab.fails(&["graph", "-o", "/nowhere/net.svg"], 1).contains("cannot write /nowhere/net.svg"));
}

#[test]
fn a_watched_picture_follows_changes() {
    const FILE: &str = "/tmp/net.svg";
    let mut lab = Lab::new();
    let mut watching = Process::spawn(&lab, &["vswitchctl", "graph", "--watch", "-o", FILE]);
    let has = |lab: &Lab, name: &str, wanted: bool| {
        eventually(&format!("the picture follows {name}"), || {
            let svg = fs::read_to_string(lab.path(FILE))?;
            ensure!(svg.ends_with("</svg>\n") && svg.contains(&format!(">{name}</text>")) == wanted);
            Ok(())
        });
    };
    lab.run_idle("a", &[]);
    has(&lab, "a", true);
    lab.ok(&["rm", "-f", "a"]);
    has(&lab, "a", false);
    // The watching command survives a restart of the daemon.
    lab.term();
    lab.start();
    lab.run_idle("b", &[]);
    has(&lab, "b", true);
    watching.signal("INT");
    watching.wait();
}

#[test]
fn the_list_and_the_picture_show_encryption() {
    let lab = Lab::with(Host::new(), &["--listen=127.0.0.1"]);
    lab.ok(&["cluster", "init"]);
    lab.ok(&[
        "network",
        "create",
        "-d=overlay",
        "-o=encrypted",
        "--ipv6",
        "--subnet=10.100.200.0/24",
        "secret",
    ]);
    lab.ok(&["network", "create", "-d=overlay", "-o=encrypted=1", "--wire", "wire"]);
    lab.ok(&["network", "create", "-d=overlay", "-o=encrypted=false", "clear"]);
    lab.ok(&["network", "create", "-d=overlay", "plain"]);

    let table = lab.ok(&["network", "ls"]);
    let last: Vec<&str> = table.lines().filter_map(|line| line.split_whitespace().last()).collect();
    assert_eq!(last, ["ENCRYPTED", "-", "no", "-", "-", "no", "yes", "yes"], "{table}");
    assert_eq!(
        lab.ok(&["network", "ls", "--format={{.Name}}={{.Encrypted}}"]),
        "bridge=false\nclear=false\nhost=false\nnone=false\nplain=false\nsecret=true\nwire=true\n"
    );

    // In SVG, the word must be in the visible text, and not only in the tooltip of a truncated one.
    for (format, label) in [("svg", "\">encrypted "), ("dot", "\\nencrypted "), ("mermaid", "<br>encrypted ")]
    {
        let picture = lab.ok(&["graph", "--format", format]);
        assert_eq!(picture.matches(label).count(), 2, "{picture}");
        assert_says(&picture, &[&format!("{label}10.100.200.0/24"), &format!("{label}overlay")]);
    }
}

#[test]
fn hosts_of_a_cluster_are_in_one_picture() {
    let cluster = Cluster::joined(2);
    let [here, there] = [&cluster.labs[0], &cluster.labs[1]];
    here.ok(&["network", "create", "-d", "overlay", "net"]);
    cluster.wait_until_equal();
    here.run_idle("near", &["--net=net"]);
    there.run_idle("far", &["--net=net"]);
    there.run_idle("published", &["-p=8080:80"]);
    cluster.wait_until_equal();
    let svg = here.ok(&["graph"]);
    assert_says(&svg, &[">near</text>", ">far</text>", ">published</text>", ">8080→80</text>"]);
    assert_eq!(svg, there.ok(&["graph"]), "it is the same picture on each host");
    assert!(!here.ok(&["graph", "--local"]).contains(">far</text>"));

    // For an unresponsive host, the graph shows what the cluster state knows about it.
    there.pause();
    let partly = here.ok(&["graph"]);
    there.resume();
    assert_says(&partly, &[">far</text>", "class=\"problem\""]);
    assert!(!partly.contains(">published</text>"));
}
