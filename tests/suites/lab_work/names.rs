//! The programs of `lab run` resolve names with the node's DNS server, on a host with systemd-resolved, nscd and Avahi.

use std::fs;
use std::io::read_to_string;
use std::os::unix::net::UnixStream;

use vswitch_tests::process::Process;
use vswitch_tests::rootless::User;
use vswitch_tests::wait::{eventually, wait_until};
use vswitch_tests::{Host, Lab};

use super::FILE;

/// A lab whose node `b` also has a name that Avahi would claim.
const TOPOLOGY: &str = "
name: x
mgmt: {network: local, ipv4-subnet: 10.7.0.0/24}
topology: {nodes: {a: {}, b: {mgmt-ipv4: 10.7.0.9}}}
";

const FOUND: &str = "10.7.0.9";

/// A server that goes into the background, and looks up `b` for each client of its socket.
const SERVER: &str = r#"
import os, socket
listener = socket.socket(socket.AF_UNIX)
listener.bind("/tmp/own/lookup")
listener.listen()
if child := os.fork():
    print(child)
    raise SystemExit
os.closerange(0, 3)
while True:
    with listener.accept()[0] as client:
        try:
            client.send(socket.gethostbyname("b").encode())
        except OSError as error:
            client.send(str(error).encode())
"#;

/// The directory of each service, and the script that runs it.
const SERVICES: [(&str, &str); 3] = [
    ("/run/systemd/resolve", "mkdir -p /run/systemd; exec /usr/lib/systemd/systemd-resolved"),
    ("/run/nscd", "mkdir /run/nscd; exec nscd --foreground"),
    ("/run/avahi-daemon", "exec avahi-daemon --no-chroot --no-rlimits"),
];

/// Starts the services in new directories, as systemd does for a `RuntimeDirectory`.
fn start_services(host: &Host) -> [Process; 3] {
    host.sh("printf '[server]\\nenable-dbus=no\\n' >/etc/avahi/avahi-daemon.conf");
    SERVICES.map(|(directory, script)| {
        host.sh(&format!("rm -rf {directory}"));
        let service = Process::spawn(host, &["sh", "-ec", script]);
        let look = || (host.run(&["find", directory, "-type", "s"]).stdout, service.output());
        wait_until(script, look, |(sockets, _)| !sockets.is_empty());
        service
    })
}

fn look_up(host: &Host) -> String {
    eventually("the server answers", || {
        Ok(read_to_string(UnixStream::connect(host.path("/tmp/own/lookup"))?)?)
    })
}

/// Checks `lab run` for the user that the command prefix selects, whose daemon is running.
fn names_resolve(host: &Host, prefix: &[String]) {
    let prefix: Vec<&str> = prefix.iter().map(String::as_str).collect();
    let ctl = |args: &[&str]| host.run(&[&prefix[..], &["/mnt/vswitchctl"], args].concat());
    let run = |command: &[&str]| {
        let output = ctl(&[&["lab", "run", "--name=x", "a"], command].concat());
        assert_eq!(output.stderr, "");
        output.succeeded(command)
    };
    host.sh("mkdir -p /tmp/own");
    fs::write(host.path(FILE), TOPOLOGY).unwrap();
    ctl(&["lab", "up", FILE]).succeeded("lab up");

    // /etc/resolv.conf is a dangling link until systemd-resolved starts.
    let server = run(&["python3", "-c", SERVER]);
    assert_eq!(look_up(host), FOUND);
    let assert_resolves = |after: &str| {
        wait_until(&format!("names resolve after {after}"), || look_up(host), |found| found == FOUND);
        run(&["busybox", "ping", "-c1", "-W60", "b"]);
        run(&["getent", "hosts", "b.local"]);
    };

    let services = start_services(host);
    assert_resolves("the services have started");
    drop(services);
    let _services = start_services(host);
    assert_resolves("the services have restarted");

    for change in [
        "echo nameserver 127.0.0.9 >/etc/new; mv /etc/new /etc/resolv.conf",
        "echo nameserver 127.0.0.8 >/etc/resolv.conf",
        "rm /etc/resolv.conf; ln -s /run/systemd/resolve/stub-resolv.conf /etc/resolv.conf",
    ] {
        host.sh(change);
        assert_resolves(change);
    }

    // The host keeps its resolver, and the program keeps the host's other files.
    host.sh("test -S /run/nscd/socket; grep 127.0.0.53 /etc/resolv.conf; echo new | tee /etc/new >/run/new");
    let root = format!("/proc/{}/root", server.trim());
    assert_eq!(host.sh(&format!("cat {root}/etc/new {root}/run/new")), "new\nnew\n");

    host.sh(&format!("kill {server}"));
    let processes = || host.run(&["sh", "-c", "cat /proc/[0-9]*/comm"]).stdout;
    wait_until("no helper process is left", processes, |names| !names.contains("vswitch-resolv"));
}

#[test]
fn root_uses_the_dns_server_of_the_node() {
    let lab = Lab::with(Host::with_services(), &[]);
    names_resolve(&lab, &[]);

    lab.ok(&["lab", "run", "--name=x", "a", "sh", "-ec", "echo mine >/etc/made; mv /etc/made /etc/new"]);
    assert_eq!(lab.sh("cat /etc/new"), "mine\n");

    // An Avahi that runs in the node stays visible there, both to its own shell and to later commands.
    lab.sh("rm -r /run/avahi-daemon");
    let start = "avahi-daemon --daemonize --no-chroot --no-rlimits; test -S /run/avahi-daemon/socket";
    lab.ok(&["lab", "run", "--name=x", "a", "sh", "-ec", start]);
    lab.ok(&["lab", "run", "--name=x", "a", "avahi-daemon", "--check"]);
}

#[test]
fn a_user_uses_the_dns_server_of_the_node() {
    let host = Host::with_services();
    let user = User::new(&host);
    let _daemon = user.starts_daemon("", &[]);
    names_resolve(&host, user.prefix());

    // The helper process leaves the user's inotify instances to other programs. The limit applies only to the node's user namespace.
    let run = |script| user.ok(&["lab", "run", "--name=x", "a", "sh", "-ec", script]);
    run("echo 1 >/proc/sys/user/max_inotify_instances");
    assert_eq!(run("python3 -c 'import ctypes; print(ctypes.CDLL(None).inotify_init() >= 0)'"), "True\n");
}
