//! Adoption of existing network namespaces: they get a port, and are restored on removal.

use std::fs;

use anyhow::ensure;
use vswitch_tests::ctl::assert_says;
use vswitch_tests::netns::{PATIENT_NEIGHBOR_S, set_neighbor_patience};
use vswitch_tests::process::Process;
use vswitch_tests::wait::{eventually, wait_until};
use vswitch_tests::{Host, Lab};

/// Starts a shell script with its own network namespace.
fn process_in_a_namespace(lab: &Lab, script: &str) -> Process {
    let process = Process::spawn(lab, &["unshare", "--net", "sh", "-c", script]);
    let of = |pid: u32| fs::read_link(lab.path(format!("/proc/{pid}/ns/net")));
    eventually("the process has its namespace", || {
        ensure!(of(process.pid())? != of(1)?);
        Ok(())
    });
    process
}

/// Path of the namespace that most tests adopt.
const OUTSIDE: &str = "/run/netns/outside";

fn in_netns(lab: &Lab, command: &str) -> String {
    lab.sh(&format!("ip netns exec outside {command}"))
}

/// Checks that an address replies to a ping from the namespace.
fn ping(lab: &Lab, netns: &str, address: &str) {
    set_neighbor_patience(&lab.path(netns), PATIENT_NEIGHBOR_S);
    lab.sh(&format!("nsenter --net={netns} busybox ping -c 1 -W 30 {address}"));
}

#[test]
fn a_namespace_is_adopted_by_its_path() {
    let lab = Lab::new();
    lab.sh("ip netns add outside; ip -n outside tuntap add own0 mode tap");
    let untouched = in_netns(&lab, "ip addr");
    lab.run_idle("lab", &[]);
    let id = lab.ok(&["adopt", "--netns", "/run/netns/outside", "--name", "outside"]);
    assert_eq!(id.trim_end().len(), 64, "{id}");
    let shown = lab.inspect("outside");
    assert_eq!((shown.kind.as_str(), shown.host_config.netns.as_str()), ("adopted", "/run/netns/outside"));
    assert_eq!(shown.network_settings.networks["bridge"].ip_address, "172.17.0.3");
    assert_says(&in_netns(&lab, "ip addr"), &["172.17.0.3/16", "02:42:ac:11:00:03"]);
    for target in ["172.17.0.2", "172.17.0.1"] {
        ping(&lab, OUTSIDE, target);
    }
    lab.assert_reaches("lab", "outside");
    lab.ok(&["network", "create", "net"]);
    lab.ok(&["network", "connect", "net", "outside"]);
    assert!(in_netns(&lab, "ip addr").contains("172.18.0.2/16"));
    lab.ok(&["network", "disconnect", "net", "outside"]);
    assert!(!in_netns(&lab, "ip addr").contains("eth1"));
    // There is no process to kill: removal only restores the namespace.
    assert_eq!(lab.ok(&["rm", "-f", "outside"]), "outside\n");
    assert_eq!(in_netns(&lab, "ip addr"), untouched);
    assert_eq!(in_netns(&lab, "ip route"), "");
}

#[test]
fn a_namespace_is_adopted_by_its_process() {
    let lab = Lab::new();
    let process = process_in_a_namespace(&lab, "exec sleep 100000");
    let pid = process.pid().to_string();
    lab.run_idle("lab", &[]);
    lab.ok(&["network", "create", "--subnet", "10.3.0.0/24", "net"]);
    lab.ok(&["network", "connect", "net", "lab"]);
    lab.ok(&["adopt", "--pid", &pid, "--name", "outside", "--net", "net"]);
    ping(&lab, &format!("/proc/{pid}/ns/net"), "10.3.0.2");
    lab.assert_reaches("lab", "outside.net");
    let row = lab.ok(&["ps", "--filter=name=outside", "--format={{.Names}} {{.State}}"]);
    assert_eq!(row, "outside running\n");
    lab.ok(&["rm", "-f", "outside"]);
    assert!(lab.path(format!("/proc/{pid}")).exists(), "the process runs on");
    let links = lab.sh(&format!("nsenter --net=/proc/{pid}/ns/net ip -o link"));
    assert!(!links.contains("eth0"), "{links}");
    lab.assert_cannot_reach("lab", "10.3.0.3");
    // The daemon notices that the namespace no longer exists, and frees its address.
    lab.ok(&["adopt", "--pid", &pid, "--name", "outside", "--net", "net", "--ip=10.3.0.9"]);
    drop(process);
    wait_until("it is no longer running", || lab.inspect("outside").state, |state| !state.running);
    lab.run_idle("next", &["--net=net", "--ip=10.3.0.9"]);
}

#[test]
fn adopted_namespaces_survive_a_restart_of_the_daemon() {
    let mut lab = Lab::new();
    let process = process_in_a_namespace(&lab, "exec sleep 100000");
    lab.sh("ip netns add outside; ip netns add gone");
    lab.ok(&["adopt", "--pid", &process.pid().to_string(), "--name", "process"]);
    lab.ok(&["adopt", "--netns", "/run/netns/outside", "--name", "path"]);
    lab.ok(&["adopt", "--netns", "/run/netns/gone", "--name", "gone"]);
    let before = [lab.inspect("process"), lab.inspect("path")];
    lab.kill9();
    lab.sh("ip netns del gone");
    lab.start();
    assert_eq!([lab.inspect("process"), lab.inspect("path")], before);
    ping(&lab, OUTSIDE, "172.17.0.2");
    wait_until("the loss of the namespace is noticed", || lab.inspect("gone").state, |state| !state.running);
    lab.ok(&["rm", "-f", "process", "path", "gone"]);
    assert!(!in_netns(&lab, "ip -o link").contains("eth0"));
}

#[test]
fn an_adoption_that_a_crash_interrupted_is_finished() {
    let mut lab = Lab::with(Host::new(), &["--node-name=this-host"]);
    lab.sh("ip netns add outside");
    for (name, command) in [
        ("namespace", "adopt --netns=/run/netns/outside --name=namespace -p 8080:80"),
        ("machine", "vm add --stream --name=machine"),
        ("this-host", "network connect bridge host"),
    ] {
        lab.ok(&command.split(' ').collect::<Vec<_>>());
        lab.kill9();
        lab.cut_journal_after(name);
        lab.start();
        assert_eq!(lab.inspect(name).state.status, "running", "{name}");
    }
    assert_says(&lab.ok(&["port", "namespace"]), &["8080"]);
    lab.ok(&["verify"]);
}

#[test]
fn an_interface_name_that_is_taken_is_left_alone() {
    let lab = Lab::new();
    lab.sh("ip netns add outside; ip -n outside tuntap add eth0 mode tap; ip -n outside addr add 10.9.9.9/24 dev eth0");
    let untouched = in_netns(&lab, "ip addr");
    let adopted = lab.ctl(&["adopt", "--netns", "/run/netns/outside", "--name", "outside"]);
    // The daemon may refuse or choose another name, but must not take over the interface.
    let addresses = in_netns(&lab, "ip addr show eth0");
    assert!(addresses.contains("10.9.9.9/24") && !addresses.contains("172.17."), "{addresses}");
    if adopted.code == 0 {
        ping(&lab, OUTSIDE, "172.17.0.1");
        lab.ok(&["rm", "-f", "outside"]);
    } else {
        assert_eq!(adopted.stderr.lines().count(), 1, "{adopted:?}");
        assert_eq!(lab.ok(&["ps", "-aq"]), "");
    }
    assert_eq!(in_netns(&lab, "ip addr"), untouched);
}

#[test]
fn a_namespace_that_is_replaced_at_once_is_not_taken_for_the_old_one() {
    let lab = Lab::new();
    lab.ok(&["network", "create", "net"]);
    for round in 0..5 {
        lab.sh("ip netns add outside");
        lab.ok(&["adopt", "--netns", "/run/netns/outside", "--name", "first"]);
        lab.sh("ip netns del outside; ip netns add outside");
        // This either fails or applies to the first namespace, which no longer exists.
        lab.ctl(&["network", "connect", "net", "first"]);
        let state = || lab.inspect("first").state;
        wait_until(&format!("the loss of the first namespace is noticed, round {round}"), state, |state| {
            !state.running
        });
        assert!(!in_netns(&lab, "ip -o link").contains("eth"), "the second namespace is not modified");
        lab.ok(&["rm", "first"]);
        lab.sh("ip netns del outside");
    }
}

/// Checks whether `ps` and `port ls` show the namespace as connected.
fn assert_served(lab: &Lab, name: &str, is_served: bool) {
    let state = if is_served { "running" } else { "exited" };
    let row = lab.ok(&["ps", "-a", &format!("--filter=name=^{name}$"), "--format={{.State}}"]);
    assert_eq!(row.trim_end(), state, "{name}");
    let rows = lab.ok(&["port", "ls"]);
    assert_eq!(rows.contains(name), is_served, "{name}: {rows}");
}

#[test]
fn a_namespace_that_is_replaced_while_the_daemon_is_down_is_not_taken_for_the_old_one() {
    let mut lab = Lab::new();
    lab.sh("ip netns add outside; ip netns add kept");
    // The process later moves to another namespace.
    let script = "until [ -e /tmp/go ]; do sleep 0.1; done; exec unshare --net sleep 100000";
    let process = process_in_a_namespace(&lab, script);
    let netns = lab.path(format!("/proc/{}/ns/net", process.pid()));
    lab.ok(&["adopt", "--netns=/run/netns/kept", "--name=kept"]);
    lab.ok(&["adopt", "--netns=/run/netns/outside", "--name=by-path"]);
    lab.ok(&["adopt", &format!("--pid={}", process.pid()), "--name=by-pid"]);
    let replaced = ["by-path", "by-pid"];
    let addresses = replaced.map(|name| lab.address(name, "bridge"));

    assert_eq!(lab.term(), 0, "{}", lab.log());
    let before = fs::read_link(&netns).unwrap();
    // The new namespace usually has the same inode number as the old one.
    lab.sh("ip netns del outside; ip netns add outside; touch /tmp/go");
    eventually("the process has another namespace", || {
        ensure!(fs::read_link(&netns)? != before);
        Ok(())
    });
    lab.start();
    for name in replaced {
        let state = || lab.inspect(name).state;
        wait_until(&format!("the loss of {name} is noticed"), state, |state| {
            !state.running && state.error.contains("namespace is gone")
        });
        assert_served(&lab, name, false);
    }
    let inside = |target: &str| format!("nsenter --net={target} ip -o link");
    let process_netns = format!("/proc/{}/ns/net", process.pid());
    for target in ["/run/netns/outside", &process_netns] {
        let links = lab.sh(&inside(target));
        assert!(!links.contains("eth0"), "the new namespace is not modified: {links}");
    }
    // The unchanged namespace still works, and the addresses of the others are free.
    assert_served(&lab, "kept", true);
    ping(&lab, "/run/netns/kept", "172.17.0.1");
    lab.run_idle("next", &[&format!("--ip={}", addresses[0])]);
    ping(&lab, "/run/netns/kept", &addresses[0]);

    // `start` adopts the new namespaces, and that also survives a restart of the daemon.
    lab.ok(&["start", "by-path", "by-pid"]);
    for _ in 0..2 {
        for name in ["by-path", "by-pid", "kept"] {
            assert_served(&lab, name, true);
        }
        for target in ["/run/netns/outside", &process_netns] {
            ping(&lab, target, "172.17.0.1");
        }
        lab.kill9();
        lab.start();
    }
    lab.ok(&["rm", "-f", "by-path", "by-pid", "kept"]);
}
