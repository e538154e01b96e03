//! Two users of one machine, each with a daemon.

use std::fs;

use vswitch_tests::Host;
use vswitch_tests::rootless::User;

use super::rights::assert_unprivileged;

#[test]
fn users_form_a_cluster_without_listen() {
    let host = Host::new();
    let (one, two) = (User::new(&host), User::second(&host));
    let _daemons = [one.starts_daemon("", &["--node-name=one"]), two.starts_daemon("", &["--node-name=two"])];
    one.ok(&["cluster", "init", "--advertise-addr=127.0.0.2"]);
    let token = one.ok(&["cluster", "token", "show", "-q"]);
    two.ok(&["cluster", "join", "--token", token.trim(), "--advertise-addr=127.0.0.3", "127.0.0.2"]);
    assert_eq!(two.ok(&["node", "ls", "--format={{.Address}}"]), "127.0.0.2:7946\n127.0.0.3:7946\n");
}

#[test]
fn two_users_share_a_network_and_nothing_else() {
    let host = Host::new();
    let (one, two) = (User::new(&host), User::second(&host));
    let (first, at_one) = one.starts_node(1);
    let (_second, at_two) = two.starts_node(2);
    one.ok_at(&at_one, &["cluster", "init"]);
    let token = one.ok_at(&at_one, &["cluster", "token", "show", "-q"]);
    two.ok_at(&at_two, &["cluster", "join", "--token", token.trim(), "127.0.0.1:7946"]);
    one.ok_at(&at_one, &["network", "create", "-d", "overlay", "net"]);
    two.ok_at(&at_two, &["network", "inspect", "net"]);
    one.ok_at(&at_one, &["run", "-d", "--name=x1", "--net=net", "sleep", "100000"]);
    two.ok_at(&at_two, &["run", "-d", "--name=b", "--net=net", "sleep", "100000"]);
    one.ok_at(&at_one, &["exec", "x1", "busybox", "ping", "-c", "1", "-W", "1", "b"]);
    two.ok_at(&at_two, &["exec", "b", "busybox", "ping", "-c", "1", "-W", "1", "x1"]);
    let waits = (one.spawns(&["sleep", "1000"]), two.spawns(&["sleep", "1000"]));
    assert_unprivileged(&host, &[1717, 1718]);
    drop(waits);

    // A user cannot send commands to the other user's daemon.
    let refused = two.ctl(&["-H", &format!("unix://{at_one}"), "ps"]);
    assert_eq!((refused.code, refused.stderr.lines().count()), (6, 1), "{refused:?}");
    assert!(refused.stderr.to_lowercase().contains("permission"), "{refused:?}");
    // A user's own daemon neither lists nor removes the other user's containers. (The name cannot match an ID prefix.)
    assert_eq!(two.ok_at(&at_two, &["ps", "-a", "--format={{.Names}}"]), "b\n");
    assert_eq!(two.ctl(&["-H", &format!("unix://{at_two}"), "rm", "-f", "x1"]).code, 3);
    // The other daemon's files and processes are inaccessible, even though its user's home directory is readable.
    let pid = first.pid();
    let data = one.home("1");
    let container = fs::read_dir(host.path(&data).join("containers")).unwrap().flatten().next().unwrap();
    let container = format!("{data}/containers/{}", container.file_name().display());
    let closed = [
        data.clone(),
        format!("{data}/state.journal"),
        format!("{container}/config.json"),
        format!("{container}/shim.sock"),
        format!("/proc/{pid}/environ"),
        format!("/proc/{pid}/maps"),
        format!("/proc/{pid}/fd"),
        format!("/proc/{pid}/root"),
        format!("/proc/{pid}/cwd"),
    ];
    for path in closed {
        let read = two.run(&["sh", "-c", "cat \"$0\" || ls \"$0/\"", &path]);
        assert_ne!(read.code, 0, "another user can read {path}: {read:?}");
    }
    for kind in ["user", "net", "mnt"] {
        let entered = two.run(&["nsenter", &format!("--{kind}=/proc/{pid}/ns/{kind}"), "true"]);
        assert_ne!(entered.code, 0, "another user enters the namespace {kind}");
    }
    assert_ne!(two.run(&["kill", "-0", &pid.to_string()]).code, 0, "another user can send signals");
}
