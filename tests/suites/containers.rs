//! The lab runner: a container's environment, how it exits, and the related commands.

use std::fs;

use vswitch_tests::ctl::assert_says;
use vswitch_tests::docker::IMAGE_FILES;
use vswitch_tests::process::Process;
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Host, Lab};

#[test]
fn exit_codes_reach_a_client_in_the_foreground() {
    let lab = Lab::new();
    let mut wrong = Vec::new();
    for (command, code) in [
        (&["true"][..], 0),
        (&["sh", "-c", "exit 7"], 7),
        (&["sh", "-c", "exit 255"], 255),
        (&["no-such-command"], 127),
        (&["/no/such/file"], 127),
        (&["/etc/passwd"], 126),
        (&["/etc"], 126),
    ] {
        let output = lab.ctl(&[&["run", "--rm", "--"], command].concat());
        let not_started = code == 126 || code == 127;
        let said = output.stderr.lines().count() == 1 && output.stderr.contains(command[0]);
        if output.code != code || not_started && !said {
            wrong.push(format!("{command:?} should exit with {code}: {output:?}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert_eq!(lab.ok(&["ps", "-aq"]), "");
    let mut foreground = Process::spawn(&lab, &["vswitchctl", "run", "--name=fg", "--", "sleep", "100000"]);
    wait_until("it runs", || lab.ok(&["ps", "--format={{.Names}}"]), |now| *now == "fg\n");
    lab.ok(&["kill", "fg"]);
    assert_eq!(foreground.wait(), 137);
    assert_eq!(lab.wait_until_exited("fg"), 137);
}

#[test]
fn a_foreground_container_has_the_clients_input_and_output() {
    let lab = Lab::new();
    let both = lab.ctl(&["run", "--rm", "--", "sh", "-c", "echo out; echo err >&2"]);
    assert_eq!((both.stdout.as_str(), both.stderr.as_str()), ("out\n", "err\n"));
    let through = lab.ctl_with_input(&["run", "-i", "--rm", "--", "cat"], b"first\nsecond");
    assert_eq!((through.stdout.as_str(), through.code), ("first\nsecond", 0), "{through:?}");
    // Without -i, standard input is empty.
    let none = lab.ctl_with_input(&["run", "--rm", "--", "cat"], b"unread");
    assert_eq!((none.stdout.as_str(), none.code), ("", 0), "{none:?}");
    let big: Vec<u8> =
        (0..3_000_000_u32).flat_map(|i| format!("{i}\n").into_bytes()).take(5_000_000).collect();
    let through = lab.ctl_with_input(&["run", "-i", "--rm", "--", "sh", "-c", "tee /dev/stderr"], &big);
    assert!(through.stdout.as_bytes() == big, "{} of {} bytes came back", through.stdout.len(), big.len());
    assert!(through.stderr.as_bytes() == big, "{} of {} bytes came back", through.stderr.len(), big.len());
}

#[test]
fn a_container_sees_its_own_processes_names_and_files() {
    let lab = Lab::new();
    let id = lab.run_idle("c", &[]);
    assert_eq!(lab.ctl(&["run", "--rm", "--", "sh", "-c", "echo $$"]).stdout, "1\n");
    let processes = lab.exec_ok("c", &["busybox", "ps", "-o", "pid,args"]);
    assert!(processes.contains("    1 sleep 100000"), "{processes}");
    assert!(!processes.contains("host-init"), "{processes}");
    assert_eq!(lab.exec_ok("c", &["hostname"]), format!("{}\n", &id[..12]));
    assert_eq!(lab.sh("hostname"), "lab\n");
    for file in ["/usr/x", "/etc/x", "/x", "/etc/passwd"] {
        let refused = lab.exec("c", &["sh", "-c", &format!("echo x >>{file}")]);
        assert!(refused.code != 0 && refused.stderr.contains("Read-only file system"), "{file}: {refused:?}");
    }
    assert_eq!(lab.exec_ok("c", &["cat", "/etc/debian_version"]), lab.sh("cat /etc/debian_version"));
    let interfaces = lab.exec_ok("c", &["ls", "/sys/class/net"]);
    assert_eq!(interfaces, "eth0\nlo\n");
    lab.exec_ok("c", &["sh", "-c", "echo thrown away >/dev/null && head -c 4 /dev/urandom | wc -c"]);
    let pid = lab.inspect("c").state.pid;
    for kind in ["net", "mnt", "uts", "pid"] {
        let of = |pid: u32| fs::read_link(lab.path(format!("/proc/{pid}/ns/{kind}"))).unwrap();
        assert_ne!(of(pid), of(1), "{kind}");
    }
}

#[test]
fn a_container_may_have_a_root_directory_of_its_own() {
    let lab = Lab::new();
    lab.sh(IMAGE_FILES);
    lab.ok(&["run", "-itd", "--rootfs=/tmp/image", "--name=c"]);
    lab.run_idle("peer", &[]);
    let root = lab.exec_ok("c", &["ls", "/"]);
    assert!(root.contains("bin\n") && root.contains("etc\n") && !root.contains("usr\n"), "{root}");
    assert_says(&lab.exec_ok("c", &["cat", "/etc/hosts"]), &["127.0.0.1\tlocalhost\n"]);
    lab.assert_reaches("c", "peer");
    lab.exec_ok("c", &["sh", "-c", "echo mine >/made"]);
    assert_eq!(lab.sh("cat /tmp/image/made"), "mine\n");
    lab.ok(&["rm", "-f", "c"]);
    assert_eq!(lab.sh("cat /tmp/image/made; mount | grep -c /tmp/image || true"), "mine\n0\n");
}

#[test]
fn exec_runs_beside_the_container() {
    let lab = Lab::new();
    lab.run_idle("c", &["--hostname=here"]);
    for (command, code) in [
        (&["true"][..], 0),
        (&["sh", "-c", "exit 9"], 9),
        (&["sh", "-c", "kill -9 $$"], 137),
        (&["no-such-command"], 127),
        (&["/etc/passwd"], 126),
    ] {
        let output = lab.exec("c", command);
        assert_eq!(output.code, code, "{command:?}: {output:?}");
    }
    let split = lab.exec("c", &["sh", "-c", "hostname; echo err >&2"]);
    assert_eq!((split.stdout.as_str(), split.stderr.as_str()), ("here\n", "err\n"));
    let through = lab.ctl_with_input(&["exec", "-i", "c", "sh", "-c", "cat; exit 4"], b"input");
    assert_eq!((through.stdout.as_str(), through.code), ("input", 4), "{through:?}");
    // Processes started with exec are killed when the container exits.
    let mut exec =
        Process::spawn(&lab, &["vswitchctl", "exec", "c", "sh", "-c", "echo started; sleep 100000"]);
    exec.wait_for("started");
    lab.ok(&["rm", "-f", "c"]);
    assert_eq!(exec.wait(), 137);
}

#[test]
fn logs_have_both_streams_and_are_followed() {
    let lab = Lab::new();
    let script = "trap 'echo bye; exit 0' TERM; trap 'echo err >&2' USR1; for i in 1 2 3 4; do echo out $i; done; sleep 100000 & while :; do wait; done";
    lab.ok(&["run", "-d", "--name=c", "--", "sh", "-c", script]);
    let mut follow = Process::spawn(&lab, &["vswitchctl", "logs", "-f", "c"]);
    // The order of standard output and standard error is undefined when both are written at once.
    follow.wait_for("out 4\n");
    lab.ok(&["kill", "--signal=USR1", "c"]);
    follow.wait_for("err\n");
    let logs = lab.ctl(&["logs", "c"]);
    assert_eq!((logs.stdout.as_str(), logs.stderr.as_str()), ("out 1\nout 2\nout 3\nout 4\n", "err\n"));
    let tail = lab.ctl(&["logs", "--tail", "2", "c"]);
    assert_eq!((tail.stdout.as_str(), tail.stderr.as_str()), ("out 4\n", "err\n"));
    assert_eq!(lab.ctl(&["logs", "--tail=0", "c"]).stdout, "");
    let stamped = lab.ok(&["logs", "-t", "--tail=2", "c"]);
    let (stamp, line) = stamped.trim_end().split_once(' ').unwrap();
    assert!(stamp.starts_with("20") && stamp.ends_with('Z') && line == "out 4", "{stamped}");
    lab.ok(&["stop", "--time=100", "c"]);
    assert_eq!(follow.wait(), 0);
    assert!(follow.output().ends_with("bye\n"), "{}", follow.output());
    assert!(lab.ok(&["logs", "c"]).ends_with("out 4\nbye\n"));
}

#[test]
fn a_client_that_follows_from_the_start_misses_nothing() {
    let lab = Lab::new();
    for round in 0..20 {
        let name = format!("talks{round}");
        lab.ok(&["run", "-d", "--name", &name, "--", "sh", "-c", "echo once; sleep 100000"]);
        Process::spawn(&lab, &["vswitchctl", "logs", "-f", &name]).wait_for("once\n");
    }
}

#[test]
fn stop_and_kill() {
    let lab = Lab::new();
    let script = |on_term: &str| {
        format!("trap '{on_term}' TERM; trap 'echo usr1' USR1; echo ready; while :; do sleep 0.1; done")
    };
    for (name, on_term) in [("polite", "exit 3"), ("stubborn", "")] {
        lab.ok(&["run", "-d", "--name", name, "--", "sh", "-c", &script(on_term)]);
        wait_until("the traps are set", || lab.ok(&["logs", name]), |now| *now == "ready\n");
    }
    lab.ok(&["kill", "-s", "USR1", "polite"]);
    wait_until("the signal arrives", || lab.ok(&["logs", "polite"]), |now| *now == "ready\nusr1\n");
    lab.ok(&["kill", "--signal=SIGUSR1", "stubborn"]);
    assert!(lab.inspect("polite").state.running);
    assert_eq!(lab.ok(&["stop", "--time=100", "polite"]), "polite\n");
    assert_eq!(lab.ok(&["stop", "-t", "1", "stubborn"]), "stubborn\n");
    assert_eq!(lab.inspect("polite").state.exit_code, 3);
    assert_eq!(lab.inspect("stubborn").state.exit_code, 137);
    // Stopping an exited container is not an error, as in Docker.
    lab.ok(&["stop", "polite"]);
    assert!(lab.inspect_network("bridge").containers.is_empty());
    lab.run_idle("many1", &[]);
    lab.run_idle("many2", &[]);
    lab.ok(&["kill", "many1", "many2"]);
    assert_eq!((lab.wait_until_exited("many1"), lab.wait_until_exited("many2")), (137, 137));
    assert_eq!(lab.ok(&["rm", "polite", "stubborn", "many1", "many2"]), "polite\nstubborn\nmany1\nmany2\n");
    assert_eq!(lab.ok(&["ps", "-aq"]), "");
}

#[test]
fn a_removed_container_frees_its_name_and_address() {
    let lab = Lab::with_idle(&["box"]);
    assert_says(&lab.fails(&["rm", "box"], 4), &["box"]);
    assert!(lab.inspect("box").state.running);
    assert_eq!(lab.ok(&["rm", "-f", "box"]), "box\n");
    lab.fails(&["inspect", "box"], 3);
    lab.ok(&["run", "-d", "--rm", "--name=auto", "--", "sh", "-c", "exit 5"]);
    lab.wait_until_gone("auto");
    // The name and the address are free again.
    lab.run_idle("box", &["--ip=172.17.0.2"]);
    lab.run_idle("auto", &["--ip=172.17.0.3"]);
}

#[test]
fn a_container_that_ended_can_be_started_again() {
    let lab = Lab::new();
    lab.ok(&["run", "-d", "--name=c", "--", "sh", "-c", "echo once more; exit 6"]);
    assert_eq!(lab.wait_until_exited("c"), 6);
    let answer = lab.http("POST", "/v1/containers/c/start", "");
    assert!((200..300).contains(&answer.status), "{answer:?}");
    wait_until("it has run twice", || lab.ok(&["logs", "c"]), |now| *now == "once more\nonce more\n");
    assert_eq!(lab.wait_until_exited("c"), 6);
    let body = r#"{"name": "later", "command": ["sleep", "1000"], "start": false}"#;
    lab.http("POST", "/v1/containers", body).parsed::<vswitch_proto::api::Created>();
    assert_eq!(lab.inspect("later").state.status, "created");
    assert!(lab.inspect_network("bridge").containers.is_empty(), "a network shows the containers that run");
    assert!(lab.http("POST", "/v1/containers/later/start", "").status < 300);
    lab.assert_reaches("later", "172.17.0.1");
}

#[test]
fn containers_without_a_name_and_prefixes_of_ids() {
    let lab = Lab::new();
    let id = lab.ok(&["run", "-d", "--", "sleep", "100000"]);
    let prefix = &id[..10];
    let name = lab.ok(&["inspect", "--format={{.Name}}", prefix]);
    assert!(name.starts_with('/') && name.len() > 2, "{name}");
    assert_eq!(lab.exec_ok(prefix, &["echo", "here"]), "here\n");
    assert_eq!(lab.ok(&["rm", "-f", prefix]).trim_end(), prefix);
    assert_eq!(lab.ok(&["ps", "-aq"]), "");
}

#[test]
fn a_container_cannot_command_its_daemon_by_whatever_path() {
    let lab = Lab::new();
    lab.sh("mkdir /run/links && ln /run/vswitch/vswitchd.sock /run/links/hard");
    lab.sh("mount --bind /run /opt && mount --bind /tmp /media && mount --bind /tmp/vswitch/lock /usr/lib/os-release");
    lab.run_idle("box", &["--rootfs=/", "--privileged"]);
    let ps = |container: &str, command: &[&str], socket: &str| {
        let client = ["/mnt/vswitchctl", "-H", &format!("unix://{socket}"), "ps", "-q"];
        lab.exec(container, &[command, &client].concat())
    };
    let nested = ["unshare", "-pf", "--kill-child"];
    let mut paths =
        vec![(&[][..], "/opt/vswitch/vswitchd.sock"), (&[], "/opt/links/hard"), (&nested, "/opt/links/hard")];
    // Only a privileged container of the machine's root can undo its mounts.
    if vswitch_needs::Need::Root.is_met() {
        paths.push((&["sh", "-c", "umount /run && exec \"$@\"", "sh"], "/run/vswitch/vswitchd.sock"));
    } else {
        let uncover = "umount /run; ! umount /run && test ! -e /run/vswitch";
        lab.exec_ok("box", &["unshare", "--mount", "sh", "-c", uncover]);
    }
    for (command, socket) in paths {
        let refused = ps("box", command, socket);
        let says =
            refused.stderr.contains("container box is not allowed to control the vswitchd that runs it");
        assert!(refused.code == 1 && refused.stdout.is_empty() && says, "{command:?} {socket}: {refused:?}");
    }
    // The container cannot read the daemon's data either.
    assert_eq!(lab.exec_ok("box", &["sh", "-c", "ls -A /media/vswitch; cat /usr/lib/os-release"]), "");
    // A container may use the socket if the user mounts it explicitly.
    let socket = "/run/vswitch/vswitchd.sock";
    lab.run_idle("operator", &["-v/mnt:/mnt:ro", "-v", &format!("{socket}:{socket}")]);
    assert_eq!(ps("operator", &[], socket).stdout.lines().count(), 2);
    lab.run_idle("keeper", &["-v/mnt:/mnt:ro", "-v", "/run/links:/run/links"]);
    assert_eq!(ps("keeper", &[], "/run/links/hard").code, 1, "a volume beside the socket");
}

/// The outer machine stands in for the real one, on which another program deletes a network namespace.
#[test]
fn a_footprint_has_the_mounts_of_its_own_machine_only() {
    use nix::sched::{CloneFlags, unshare};
    use vswitch_tests::footprint::Footprint;
    let on_outer_machine = || {
        unshare(CloneFlags::CLONE_NEWNS).unwrap();
        let sh = |script: &str| {
            assert!(std::process::Command::new("sh").args(["-ec", script]).status().unwrap().success());
        };
        sh(
            "mount --make-rprivate /; mount -t tmpfs tmpfs /run; touch /run/other; unshare --net=/run/other true",
        );
        let lab = Lab::new();
        let before = Footprint::of(&lab);
        sh("umount /run/other; rm /run/other");
        lab.wait_for_footprint(&before);
        lab.sh("mkdir /tmp/leak; mount -t tmpfs tmpfs /tmp/leak");
        assert!(!Footprint::of(&lab).has_no_more_than(&before));
    };
    std::thread::spawn(on_outer_machine).join().unwrap();
}

#[test]
fn host_files_with_crlf_or_latin1_comments_are_read() {
    let lab = Lab::with(Host::with_own_files(), &[]);
    lab.sh("rm -f /etc/hosts /etc/resolv.conf; mkdir -p /etc/docker/plugins/folder.spec");
    for (path, content) in [
        ("/etc/hosts", &b"192.0.2.7 printer\r\n# caf\xe9\r\n"[..]),
        ("/etc/resolv.conf", b"nameserver 127.0.0.9\r\n# caf\xe9\r\n"),
        ("/etc/docker/plugins/mine.spec", b"unix:///run/mine.sock\r\n"),
    ] {
        fs::write(lab.path(path), content).unwrap();
    }

    let first_lines =
        ["run", "--rm", "--network=host", "--", "head", "-qn1", "/etc/hosts", "/etc/resolv.conf"];
    assert_eq!(lab.ok(&first_lines), "192.0.2.7 printer\nnameserver 127.0.0.9\n");
    for (driver, message) in [("mine", "cannot be reached at /run/mine.sock"), ("folder", "cannot read")] {
        assert_says(&lab.ctl(&["network", "create", "-d", driver, "net"]).stderr, &[message]);
    }
}
