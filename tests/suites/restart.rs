//! Daemons that are killed, terminated and restarted, without leaving anything behind.

use std::thread;

use anyhow::{bail, ensure};
use sha2::{Digest as _, Sha256};
use vswitch_proto::api::Container;
use vswitch_tests::Lab;
use vswitch_tests::ctl::{assert_says, only_line};
use vswitch_tests::footprint::Footprint;
use vswitch_tests::lab::DATA_DIR;
use vswitch_tests::process::Process;
use vswitch_tests::wait::{eventually, wait_until};

mod in_kernel;
mod interfaces;
mod starts;

#[test]
fn an_automatic_removal_that_a_crash_interrupted_is_finished() {
    let mut lab = Lab::new();
    lab.ok(&["run", "--name=exited", "true"]);
    lab.run_idle("running", &["--rm"]);
    lab.run_idle("temporary", &["--rm"]);

    // The death of the shim puts a text into the record of the exit, by which that record can be found.
    let init = lab.inspect("temporary").state.pid;
    lab.sh(&format!("kill -KILL $(ps -o ppid= -p {init})"));
    lab.wait_until_gone("temporary");
    lab.kill9();
    lab.cut_journal_after("shim process died");
    lab.start();

    let mut names = lab.names();
    names.sort();
    assert_eq!(names, ["exited", "running"]);
    lab.run_idle("temporary", &[]);
    lab.ok(&["verify"]);
}

#[test]
fn an_address_from_before_a_restart_is_announced_with_its_new_mac() {
    let mut lab = Lab::new();
    lab.ok(&["network", "create", "--subnet=10.9.0.0/24", "net"]);
    lab.run_idle("watcher", &["--net=net"]);
    lab.run_idle("service", &["--net=net", "--ip=10.9.0.77"]);
    lab.assert_reaches("watcher", "10.9.0.77");
    lab.ok(&["rm", "-f", "service"]);
    lab.term();
    lab.start();

    // The watcher sends nothing, so only an announcement can change its entry.
    let mac = "02:00:00:00:00:01";
    lab.run_idle("service", &["--net=net", "--ip=10.9.0.77", "--mac-address", mac]);
    let entry = || lab.exec_ok("watcher", &["ip", "neighbor", "show", "to", "10.9.0.77"]);
    wait_until("the watcher knows the new MAC address", entry, |entry| entry.contains(mac));
}

#[test]
fn containers_that_end_while_the_daemon_is_down_are_found_ended() {
    let mut lab = Lab::new();
    let ends_with_7 = "trap 'exit 7' TERM; echo ready; while :; do sleep 100000 & wait $!; done";
    lab.ok(&["run", "-d", "--name=seven", "--", "sh", "-c", ends_with_7]);
    lab.run_idle("killed", &[]);
    lab.ok(&["run", "-d", "--rm", "--name=removed", "--", "sleep", "100000"]);
    lab.run_idle("stays", &[]);
    wait_until("the trap is set", || lab.ok(&["logs", "seven"]), |now| *now == "ready\n");
    let pids = ["seven", "killed", "removed"].map(|name| lab.inspect(name).state.pid);
    lab.kill9();
    for (pid, signal) in pids.into_iter().zip(["TERM", "KILL", "KILL"]) {
        lab.sh(&format!("kill -s {signal} {pid}"));
    }
    for pid in pids {
        wait_until(
            "the process is gone",
            || lab.path(format!("/proc/{pid}/ns/net")).exists(),
            |exists| !exists,
        );
    }
    lab.start();
    assert_eq!(lab.wait_until_exited("seven"), 7);
    assert_eq!(lab.wait_until_exited("killed"), 137);
    lab.wait_until_gone("removed");
    let rows = lab.ok(&["ps", "-a", "--format", "{{.Names}} {{.Status}}"]);
    assert!(rows.contains("seven Exited (7)") && rows.contains("killed Exited (137)"), "{rows}");
    assert!(lab.inspect("stays").state.running);
    let members: Vec<_> = lab.inspect_network("bridge").containers.into_values().map(|c| c.name).collect();
    assert_eq!(members, ["stays"]);
    assert_eq!(lab.ok(&["logs", "seven"]), "ready\n");
}

#[test]
fn a_shim_that_is_killed_takes_its_container_with_it_and_no_more() {
    let mut lab = Lab::new();
    let before = Footprint::of(&lab);
    for daemon_is_down in [false, true] {
        let script = "echo ready; exec sleep 100000";
        let mut client =
            Process::spawn(&lab, &["vswitchctl", "run", "--name=victim", "--", "sh", "-c", script]);
        client.wait_for("ready\n");
        lab.run_idle("other", &[]);
        let victim = lab.inspect("victim");
        let (id, pid) = (victim.id, victim.state.pid);
        if daemon_is_down {
            lab.kill9();
        }
        lab.sh(&format!("kill -KILL $(pgrep -f '[v]switch-shim .*{id}')"));
        if daemon_is_down {
            lab.start();
        }
        lab.wait_until_exited("victim");
        assert_ne!(client.wait(), 0);
        let says = "before all output was received";
        assert!(daemon_is_down || client.output().contains(says), "{}", client.output());
        wait_until(
            "its process is gone",
            || lab.path(format!("/proc/{pid}/ns/net")).exists(),
            |exists| !exists,
        );
        lab.assert_reaches("other", "172.17.0.1");
        lab.ok(&["rm", "victim"]);
        lab.ok(&["rm", "-f", "other"]);
        lab.wait_for_footprint(&before);
    }
}

#[test]
fn after_everything_is_removed_nothing_is_left() {
    let mut lab = Lab::new();
    let before = Footprint::of(&lab);
    for restarted in [false, true] {
        lab.ok(&["network", "create", "net"]);
        lab.run_idle("a", &[]);
        lab.run_idle("b", &["--net=net"]);
        lab.run_idle("alone", &["--net=none"]);
        lab.run_idle("open", &["--net=host"]);
        lab.ok(&["run", "-d", "--rm", "--name=short", "--", "true"]);
        lab.ok(&["network", "connect", "net", "a"]);
        lab.sh("ip netns add adopted");
        lab.ok(&["adopt", "--netns", "/run/netns/adopted", "--name", "adopted"]);
        lab.assert_reaches("a", "b");
        if restarted {
            lab.kill9();
            lab.start();
        }
        lab.ok(&["network", "disconnect", "net", "b"]);
        lab.ok(&["rm", "-f", "a", "b", "alone", "open", "adopted"]);
        lab.ok(&["network", "rm", "net"]);
        // `ip netns` keeps its directory as a separate mount point.
        eventually("it is removed", || {
            let removed =
                lab.run(&["sh", "-ec", "ip netns del adopted; busybox umount /run/netns; rmdir /run/netns"]);
            ensure!(removed.code == 0 || !lab.path("/run/netns").exists(), "{removed:?}");
            Ok(())
        });
        lab.wait_for_footprint(&before);
    }
    assert_eq!(lab.ok(&["ps", "-aq"]), "");
}

/// Starts, connects and removes containers until the daemon is unreachable.
fn churn(lab: &Lab, thread: usize) {
    for round in 0.. {
        let name = format!("c{thread}x{round}");
        let run = lab.ctl(&["run", "-d", "--name", &name, "--", "sleep", "100000"]);
        let connect = lab.ctl(&["network", "connect", "net", &name]);
        // Every third container is kept.
        let removed = round % 3 == 0 || lab.ctl(&["rm", "-f", &name]).code != 6;
        if run.code == 6 || connect.code == 6 || !removed {
            return;
        }
    }
}

#[test]
fn killed_in_the_middle_of_many_changes_it_stays_consistent() {
    let mut lab = Lab::new();
    let before = Footprint::of(&lab);
    // Without a running container, a rootless daemon's namespaces end with it.
    lab.kill9();
    lab.start();

    for round in 0..3 {
        lab.ok(&["network", "create", "net"]);
        thread::scope(|scope| {
            let threads: Vec<_> = (0..3)
                .map(|i| {
                    let lab = &lab;
                    scope.spawn(move || churn(lab, i))
                })
                .collect();
            let rows = || lab.ok(&["ps", "-aq"]).lines().count();
            wait_until("some containers are there", rows, |rows| *rows >= 2 + round);
            lab.sh(&format!("kill -KILL {}", lab.daemon_pid()));
            threads.into_iter().for_each(|t| t.join().expect("a thread of changes ends with its daemon"));
        });
        lab.kill9();
        lab.start();
        // Unfinished changes are rolled back, which may take a while.
        eventually("everything is consistent", || check_consistency(&lab));
        eventually("all containers are removed", || {
            let names = lab.ok(&["ps", "-a", "--format", "{{.Names}}"]);
            let names: Vec<_> = names.lines().collect();
            ensure!(names.is_empty(), "{:?}", lab.ctl(&[&["rm", "-f"], &names[..]].concat()));
            Ok(())
        });
        lab.ok(&["network", "rm", "net"]);
        lab.wait_for_footprint(&before);
    }
}

/// Checks that each running container has the addresses listed by its networks, and that they work.
fn check_consistency(lab: &Lab) -> anyhow::Result<()> {
    let inspect = |name: &str| lab.http("GET", &format!("/v1/containers/{name}"), "").decoded::<Container>();
    for network in ["bridge", "net"] {
        let mut running = Vec::new();
        for member in lab.inspect_network(network).containers.into_values() {
            let container = inspect(&member.name)?;
            let endpoint = container.network_settings.networks.get(network).map(|n| &n.endpoint_id);
            ensure!(endpoint == Some(&member.endpoint_id), "{container:?} and {member:?}");
            match container.state.status.as_str() {
                "running" => running.push(member),
                // The daemon was killed between creation and start.
                "created" => {}
                _ => bail!("{container:?} holds an address of {network}"),
            }
        }
        for member in &running {
            let addresses = lab.exec(&member.name, &["ip", "addr"]);
            let own = format!("inet {} ", member.ipv4_address);
            ensure!(addresses.stdout.contains(&own), "{member:?} has {addresses:?}");
            let (address, _) = running[0].ipv4_address.split_once('/').expect("it has a prefix length");
            let ping = lab.ping_in_vain(&member.name, address);
            ensure!(ping.received > 0, "{member:?}: {:?}", ping.output);
        }
    }
    for name in lab.ok(&["ps", "--format", "{{.Names}}"]).lines() {
        ensure!(!inspect(name)?.network_settings.networks.is_empty(), "{name} runs");
    }
    Ok(())
}

#[test]
fn a_second_daemon_on_the_same_data_is_refused() {
    let lab = Lab::with_idle(&["a"]);
    let before = lab.ok(&["inspect", "a"]);
    let second = lab.run(&["vswitchd", "--data-dir", DATA_DIR, "--socket", "/run/second.sock"]);
    assert_ne!(second.code, 0, "{second:?}");
    assert_says(only_line(&second.stderr).unwrap_or_else(|| panic!("{second:?}")), &[DATA_DIR]);
    assert!(!lab.path("/run/second.sock").exists());
    // Another daemon with its own data directory does not take over the socket of a running one, either.
    let other = lab.run(&["vswitchd", "--data-dir", "/tmp/other"]);
    assert_ne!(other.code, 0, "{other:?}");
    assert!(only_line(&other.stderr).is_some(), "{other:?}");
    assert_eq!(lab.ok(&["inspect", "a"]), before);
}

#[test]
fn a_file_at_the_path_of_the_socket_is_replaced_only_if_it_is_empty() {
    let mut lab = Lab::without_daemon(vswitch_tests::Host::new(), &["--socket=/tmp/notes"]);
    lab.sh("echo text >/tmp/notes");
    assert_says(&lab.start_refused(), &["/tmp/notes exists"]);
    assert_eq!(lab.sh("cat /tmp/notes"), "text\n");
    lab.sh("mkdir -p /run/vswitch; : >/run/vswitch/vswitchd.sock");
    lab.start_with(&[]);
}

#[test]
fn containers_and_their_files_outlast_a_store_that_is_moved_aside() {
    let mut lab = Lab::with_idle(&["a", "b"]);
    for name in ["exited", "removed"] {
        lab.ok(&["run", "--name", name, "--", "echo", "text"]);
    }
    let vm = lab.ok(&["vm", "add", "--connect", "--name=vm"]);
    let socket = lab.path(format!("/run/vswitch/vswitchd.vm/{}/eth0.sock", &vm[..12]));
    let pid = lab.inspect("a").state.pid;
    let removed = lab.path(format!("{DATA_DIR}/containers/{}", lab.inspect("removed").id));
    lab.term();
    let _hypervisor = std::os::unix::net::UnixListener::bind(&socket).unwrap();
    // This is what a crash during a removal leaves.
    std::fs::remove_file(removed.join("config.json")).unwrap();
    lab.sh(&format!("mv {DATA_DIR}/state.journal /tmp"));
    lab.start();
    wait_until("all are reported", || lab.log(), |log| log.matches("is missing from the store").count() == 3);
    wait_until("the removal is finished", || removed.exists(), |exists| !exists);
    assert!(socket.exists());
    // The empty store gives this container the port number that `a` has in the other store.
    lab.run_idle("newcomer", &[]);
    lab.term();
    lab.sh(&format!("mv /tmp/state.journal {DATA_DIR}"));
    lab.start();
    assert_eq!((lab.inspect("a").state.pid, lab.ok(&["logs", "exited"])), (pid, "text\n".into()));
    lab.wait_until_reaches("a", "b");
}

/// Checks that the daemon rejects the current store with a one-line error, and does not modify it.
fn assert_store_refused(lab: &Lab, what: &str) -> String {
    let store = lab.path(format!("{DATA_DIR}/state.journal"));
    let before = std::fs::read(&store).unwrap();
    let refused = lab.run(&["vswitchd", "--data-dir", DATA_DIR]);
    assert_ne!(refused.code, 0, "{what}: {refused:?}");
    let line = only_line(&refused.stderr).unwrap_or_else(|| panic!("{what}: {refused:?}"));
    assert!(line.contains("state.journal"), "{what}: {line}");
    let after = std::fs::read(&store).unwrap();
    let changed = before.iter().zip(&after).position(|(before, after)| before != after);
    assert_eq!((changed, after.len()), (None, before.len()), "{what}: the file was changed");
    line.into()
}

#[test]
fn a_corrupt_or_newer_store_is_refused_and_left_alone() {
    let mut lab = Lab::new();
    lab.ok(&["network", "create", "net"]);
    assert_eq!(lab.term(), 0);
    let store = lab.path(format!("{DATA_DIR}/state.journal"));
    let good = std::fs::read(&store).unwrap();
    let mut garbled = good.clone();
    garbled.iter_mut().for_each(|byte| *byte = byte.wrapping_add(1));
    for (what, bad) in [
        ("text", b"this is no store\n".repeat(400)),
        ("truncated", good[..good.len() / 2].to_vec()),
        ("garbled", garbled),
        ("header only", good[..64].to_vec()),
    ] {
        std::fs::write(&store, &bad).unwrap();
        assert_store_refused(&lab, what);
    }
    std::fs::write(&store, &good).unwrap();
    // Each copy of the header holds a magic number, a checksum of the rest, and then the protocol level.
    let set_format = |format: u8| {
        let mut bytes = good.clone();
        for copy in [0, 4096] {
            bytes[copy + 16] = format;
            let sum = Sha256::digest(&bytes[copy + 16..copy + 512]);
            bytes[copy + 8..copy + 16].copy_from_slice(&sum[..8]);
        }
        std::fs::write(&store, bytes).unwrap();
    };
    set_format(u8::MAX);
    assert_says(&assert_store_refused(&lab, "newer"), &["newer"]);
    set_format(3);
    assert_says(&assert_store_refused(&lab, "older"), &["the older vswitchd"]);
    set_format(vswitch_proto::stored::NEWEST);
    lab.start();
    assert_eq!(lab.inspect_network("net").name, "net");
}
