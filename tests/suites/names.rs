//! `/etc/hosts` while containers come and go.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

use anyhow::ensure;
use serde_json::json;
use vswitch_tests::cni::Pod;
use vswitch_tests::ctl::assert_says;
use vswitch_tests::wait::{eventually, wait_until};
use vswitch_tests::{Cluster, Host, Lab};

/// Whether `name` consists of twelve hexadecimal digits.
fn is_short_id(name: &str) -> bool {
    name.len() == 12 && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Address and name of each container in the file, without the lines for short IDs.
fn names(file: &str) -> BTreeSet<(String, String)> {
    let lines = file.lines().skip(7).filter_map(|line| line.split_once('\t'));
    let lines = lines.filter(|(_, name)| !is_short_id(name));
    lines.map(|(address, name)| (address.into(), name.into())).collect()
}

fn wait_for_names(lab: &Lab, container: &str, expected: &[(&str, &str)]) {
    let expected: BTreeSet<_> = expected.iter().map(|&(a, n)| (a.to_string(), n.to_string())).collect();
    let file = || lab.exec_ok(container, &["cat", "/etc/hosts"]);
    wait_until(&format!("the names that {container} knows"), file, |file| names(file) == expected);
}

#[test]
fn the_file_follows_every_change() {
    let lab = Lab::new();
    lab.ok(&["network", "create", "--subnet", "10.3.0.0/24", "net"]);
    lab.run_idle("a", &["--net=net"]);
    let alone = [("10.3.0.2", "a"), ("10.3.0.2", "a.net")];
    wait_for_names(&lab, "a", &alone);
    lab.run_idle("b", &["--net=net"]);
    let two = [alone.as_slice(), &[("10.3.0.3", "b"), ("10.3.0.3", "b.net")]].concat();
    wait_for_names(&lab, "a", &two);
    lab.run_idle("c", &[]);
    lab.ok(&["network", "connect", "net", "c"]);
    let three = [two.as_slice(), &[("10.3.0.4", "c"), ("10.3.0.4", "c.net")]].concat();
    wait_for_names(&lab, "a", &three);
    wait_for_names(&lab, "b", &three);
    lab.ok(&["network", "disconnect", "net", "c"]);
    wait_for_names(&lab, "a", &two);
    wait_for_names(&lab, "c", &[("172.17.0.2", "c"), ("172.17.0.2", "c.bridge")]);
    lab.ok(&["stop", "-t", "0", "b"]);
    wait_for_names(&lab, "a", &alone);
    lab.ok(&["rm", "b"]);
    // A container that exits by itself is removed from the file, too.
    lab.ok(&["run", "-d", "--net=net", "--name=short", "--", "true"]);
    lab.wait_until_exited("short");
    wait_for_names(&lab, "a", &alone);
}

#[test]
fn a_hosts_file_begins_with_the_containers_own_lines() {
    let lab = Lab::new();
    let id = lab.run_idle("a", &[]);
    let short = &id[..12];
    let hosts = lab.exec_ok("a", &["cat", "/etc/hosts"]);
    assert!(hosts.starts_with(&format!("172.17.0.2\t{short}\n127.0.0.1\tlocalhost\n")), "{hosts}");
    assert_eq!(lab.exec_ok("a", &["hostname"]), format!("{short}\n"));
    assert_eq!(lab.exec_ok("a", &["cat", "/etc/hostname"]), format!("{short}\n"));
    lab.assert_reaches("a", short);
    lab.exec_ok("a", &["cat", "/etc/resolv.conf"]);
    // Changes affect the container's file only, not that of the machine.
    let machine = lab.sh("cat /etc/hosts");
    assert_ne!(machine, hosts);
    let (mine, own) =
        (lab.sh("stat -c %d:%i /etc/hosts"), lab.exec_ok("a", &["stat", "-c", "%d:%i", "/etc/hosts"]));
    assert_ne!(mine, own);
    lab.run_idle("alone", &["--net=none"]);
    let alone = lab.exec_ok("alone", &["cat", "/etc/hosts"]);
    assert!(alone.contains("127.0.0.1\tlocalhost\n") && !alone.contains("172.17."), "{alone}");
    let own_name = lab.exec_ok("alone", &["hostname"]);
    lab.assert_reaches("alone", own_name.trim_end());
}

/// Lines that follow a container's own in every version of its hosts file.
const LOCALHOST: &str = "127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\nfe00::0\tip6-localnet\n\
    ff00::0\tip6-mcastprefix\nff02::1\tip6-allnodes\nff02::2\tip6-allrouters\n";

/// Checks that the other names in a hosts file are complete, not truncated or a mixture of two versions.
fn check_others(rest: &str) -> anyhow::Result<()> {
    ensure!(rest.ends_with('\n'), "the last line is cut");
    let lines: Vec<_> = rest.trim_end_matches('\n').lines().collect();
    // The reader's own short id is in the first line.
    ensure!(lines.len() % 3 == 2, "a container lacks one of its names");
    let (pairs, ids) = lines.split_at(lines.len().div_ceil(3) * 2);
    for pair in pairs.chunks(2) {
        ensure!(pair[1] == format!("{}.bridge", pair[0]), "{pair:?} is not a pair of names");
    }
    for (pair, id) in pairs.chunks(2).skip(1).zip(ids) {
        let [name, id] = [pair[0], id].map(|line| line.split_once('\t').unwrap_or_default());
        ensure!(name.0 == id.0 && is_short_id(id.1), "{id:?} is not the short id of {name:?}");
    }
    Ok(())
}

/// A reader may see a mixture of two versions, or empty lines at the end, only if it keeps the file open for longer than the
/// daemon waits (ADR 5). The daemon logs such readers.
#[test]
fn a_reader_never_sees_half_a_file() {
    let lab = Lab::with(Host::new(), &["--log-level=debug"]);
    let id = lab.run_idle("reader", &[]);
    let own_line = format!("172.17.0.2\t{}\n", &id[..12]);
    let path = lab.file("reader", "/etc/hosts");
    let (done, reads) = (AtomicBool::new(false), AtomicUsize::new(0));
    thread::scope(|scope| {
        let reader = scope.spawn(|| {
            let mut buffer = vec![0; 64 << 10];
            let mut versions = BTreeSet::new();
            // A single read returns the whole file, as with cat and the C library.
            while !done.load(Ordering::Relaxed) {
                let bytes = File::open(&path).unwrap().read(&mut buffer).unwrap();
                versions.insert(String::from_utf8_lossy(&buffer[..bytes]).into_owned());
                reads.fetch_add(1, Ordering::Relaxed);
            }
            versions
        });
        // Wait for two more reads, because only the second is sure to start after the preceding change.
        let read_again = || {
            let before = reads.load(Ordering::Relaxed);
            eventually("the file is read", || {
                ensure!(reads.load(Ordering::Relaxed) >= before + 2 || reader.is_finished());
                Ok(())
            });
        };
        for round in 0..8 {
            let names = ["x", "a-much-longer-name"].map(|name| format!("{name}{round}"));
            names.iter().for_each(|name| drop(lab.run_idle(name, &[])));
            read_again();
            names.iter().for_each(|name| drop(lab.ok(&["rm", "-f", name])));
            read_again();
        }
        done.store(true, Ordering::Relaxed);
        let versions = reader.join().unwrap();
        assert!(versions.len() > 8, "the reader saw {} versions only", versions.len());
        let kept_open = "the hosts file was changed while a process had it open";
        for file in versions {
            let rest = file.strip_prefix(&own_line).and_then(|rest| rest.strip_prefix(LOCALHOST));
            let rest = rest.unwrap_or_else(|| panic!("it does not begin as it should: {file:?}"));
            if let Err(error) = check_others(rest) {
                eprintln!("{error}: {file:?}");
                lab.wait_for_log(kept_open);
            }
        }
    });
}

/// Whether a name resolves in a container, through /etc/hosts and through the gateway.
fn resolves(lab: &Lab, container: &str, name: &str) -> [bool; 2] {
    let hosts = lab.exec_ok(container, &["cat", "/etc/hosts"]);
    let in_file = hosts.lines().filter(|line| line.split('\t').nth(1) == Some(name)).count();
    assert!(in_file <= 1, "{hosts}");
    [in_file == 1, lab.exec(container, &["busybox", "nslookup", "-type=a", &format!("{name}.")]).code == 0]
}

#[test]
fn dotted_names_resolve_except_those_of_pods() {
    let cluster = Cluster::joined(2);
    let [here, there] = &cluster.labs[..] else { panic!("there are two nodes") };
    for (driver, subnet, neighbor) in [("bridge", "10.5.0.0/24", here), ("overlay", "10.6.0.0/24", there)] {
        let [network, client, name, hostname, pod] =
            ["net", "client", "c1.net1", "www.example", "pod.example"].map(|name| format!("{name}-{driver}"));
        let net = format!("--net={network}");
        here.ok(&["network", "create", "--internal", "-d", driver, "--subnet", subnet, &network]);
        neighbor.run_idle(&client, &[&net]);
        let config = json!({ "cniVersion": "1.1.0", "name": network, "type": "vswitch" });
        Pod { config, ..Pod::new(here, &pod) }.does(here, "ADD");
        here.run_idle(&name, &[&net, "--hostname", &hostname]);
        for known in [&name, &hostname, &format!("{name}.{network}"), &format!("{pod}.{network}")] {
            wait_until(known, || resolves(neighbor, &client, known), |found| *found == [true; 2]);
        }
        neighbor.assert_reaches(&client, &name);
        assert_eq!(resolves(neighbor, &client, &pod), [false; 2], "{pod}");
    }
}

#[test]
fn a_container_in_the_hosts_network_has_the_hosts_file() {
    let lab = Lab::new();
    let file = "127.0.0.1 localhost\n192.0.2.7 nas lab # the host\n";
    lab.sh(&format!("printf '{file}' >/tmp/hosts; mount --bind /tmp/hosts /etc/hosts"));
    let flags = ["--net=host", "--add-host=extra:192.0.2.8", "--add-host=gateway:host-gateway"];
    let found =
        |name: &str| lab.ok(&[&["run", "--rm"], &flags[..], &["--", "getent", "hosts", name]].concat());
    for name in ["nas", "lab"] {
        assert_eq!(found(name), lab.sh(&format!("getent hosts {name}")));
    }
    assert!(found("extra").starts_with("192.0.2.8 ") && found("gateway").starts_with("127.0.0.1 "));
    // The file is written again when the container changes.
    lab.run_idle("c", &flags);
    lab.ok(&["rename", "c", "d"]);
    lab.ok(&["restart", "-t0", "d"]);
    assert!(lab.exec_ok("d", &["cat", "/etc/hosts"]).starts_with(file));
    wait_until("nothing differs", || lab.ctl(&["verify"]), |verified| verified.code == 0);
}

#[test]
fn a_command_finds_its_names_as_soon_as_it_starts() {
    let mut lab = Lab::new();
    // The start of a command is recorded after the fact, and a slow disk makes that late.
    lab.restart_with_slow_disk();
    lab.ok(&["network", "create", "--subnet=10.3.0.0/24", "net"]);
    let server = "while :; do busybox nc -l -p 80 -e getent hosts 10.3.0.9; done";
    lab.ok(&["run", "-d", "--name=server", "--net=net", "--", "sh", "-c", server]);

    let flags = ["--name=client", "--net=net", "--ip=10.3.0.9", "--network-alias=me", "--"];
    for (command, expected) in [
        (&["busybox", "nslookup", "-type=a", "me."][..], "10.3.0.9"),
        (&["busybox", "nslookup", "10.3.0.9"], "client.net"),
        (&["busybox", "nc", "server", "80"], "client"),
    ] {
        let listening = || lab.exec_ok("server", &["ss", "-ltn"]);
        wait_until("the server listens", listening, |sockets| sockets.contains(":80 "));
        assert_says(&lab.ok(&[&["run", "--rm"], &flags[..], command].concat()), &[expected]);
        lab.wait_until_gone("client");
    }

    // A container has no names before its start, or after a start that failed.
    lab.ok(&[&["create"], &flags[..], &["/etc/hosts"]].concat());
    assert_eq!(resolves(&lab, "server", "me"), [false; 2]);
    assert_ne!(lab.ctl(&["start", "client"]).code, 0);
    assert_eq!(resolves(&lab, "server", "me"), [false; 2]);
    assert!(lab.inspect("client").state.started_at.starts_with("0001"));
}

#[test]
fn a_container_with_its_own_servers_asks_a_gateway_while_it_is_in_another_network() {
    let lab = Lab::new();
    lab.ok(&["network", "create", "net"]);
    lab.run_idle("c", &["--dns=192.0.2.53", "--dns=192.0.2.54"]);
    let servers = || lab.exec_ok("c", &["awk", "/^nameserver/ { print $2 }", "/etc/resolv.conf"]);

    lab.ok(&["network", "connect", "net", "c"]);
    assert_eq!(servers(), "172.17.0.1\n");
    lab.ok(&["network", "disconnect", "net", "c"]);
    assert_eq!(servers(), "192.0.2.53\n192.0.2.54\n");
}
