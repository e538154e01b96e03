//! The host's files that a container sees.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::net::UnixListener;

use vswitch_tests::ctl::assert_says;
use vswitch_tests::lab::DATA_DIR;
use vswitch_tests::process::Process;
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Host, Lab, rootless};

use super::{assert_each_way_prints, lab_up, run};

/// Script that creates a file named `marker` in many places. Only the one in /etc/public is meant for containers.
pub const MAKE_MARKERS: &str = r#"
for directory in /root /users/lab /srv /opt /var/lib/app /etc/public /etc/private /etc/closed /usr/local/etc; do
    mkdir -p $directory; echo secret >$directory/marker
done
echo public >/etc/public/marker
chmod 600 /etc/private/marker /usr/local/etc/marker
chmod 700 /etc/closed
chown -R 1717 /users/lab
"#;

/// Script that prints the markers that it can read.
pub const READ_MARKERS: &str = r#"
for directory in /root /users/lab /srv /opt /var/lib/app /etc/public /etc/private /etc/closed /usr/local/etc; do
    for root in "" /proc/1/root /proc/1/cwd /..; do cat $root$directory/marker 2>/dev/null || true; done
done | sort -u
"#;

const CONNECT: &str = r#"
import socket
for path in "/var/lib/app/socket", "/users/lab/socket":
    print(socket.socket(socket.AF_UNIX).connect_ex(path))
"#;

fn host_with_markers() -> Host {
    let host = Host::with_own_files();
    host.sh(MAKE_MARKERS);
    host
}

fn private_files_and_sockets_are_out_of_reach(host: Host) {
    let _listeners = ["/var/lib/app/socket", "/users/lab/socket"].map(|path| {
        let listener = UnixListener::bind(host.path(path)).unwrap();
        fs::set_permissions(host.path(path), Permissions::from_mode(0o600)).unwrap();
        chown(host.path(path), Some(1717), None).unwrap();
        listener
    });
    let lab = Lab::with(host, &[]);

    let connect = format!("python3 -c '{CONNECT}'");
    let no_such_file = format!("{}\n", libc::ENOENT).repeat(2);
    assert_each_way_prints(&lab, &format!("{READ_MARKERS}{connect}"), &format!("public\n{no_such_file}"));

    assert_eq!(run(&lab, &["--rootfs=/"], READ_MARKERS), "public\nsecret\n");
    assert_eq!(run(&lab, &["--rootfs=/"], &connect), "0\n0\n");
    lab_up(&lab, "node: {rootfs: /}");
    assert_eq!(lab.exec_ok("node", &["sh", "-c", READ_MARKERS]), "public\nsecret\n");
}

#[test]
fn private_files_and_sockets_are_out_of_reach_as_root() {
    private_files_and_sockets_are_out_of_reach(host_with_markers());
}

#[test]
fn private_files_and_sockets_are_out_of_reach_without_root() {
    let host = host_with_markers();
    rootless::run_daemons_as_user(&host);
    private_files_and_sockets_are_out_of_reach(host);
}

#[test]
fn a_web_server_does_not_serve_the_hosts_files() {
    let lab = Lab::with(host_with_markers(), &[]);
    let started = lab.ctl(&["run", "-d", "-p8080:80", "busybox", "httpd", "-f"]);
    assert_eq!((started.code, started.stderr.as_str()), (0, ""));

    let fetch = |path: &str| lab.run(&["busybox", "wget", "-qO-", &format!("http://127.0.0.1:8080{path}")]);
    wait_until("the server answers", || fetch("/etc/public/marker"), |page| page.stdout == "public\n");
    for path in ["/root/marker", "/users/lab/marker", "/etc/private/marker"] {
        assert_says(&fetch(path).stderr, &["404"]);
    }
}

#[test]
fn a_private_file_stays_unreadable_when_the_host_replaces_or_creates_it() {
    let lab = Lab::with(host_with_markers(), &[]);
    lab.run_idle("c", &[]);
    let read = "cat /etc/private/marker /etc/private/later /etc/later /etc/public/later 2>/dev/null; true";
    assert_eq!(lab.exec_ok("c", &["sh", "-c", READ_MARKERS]), "public\n");

    lab.sh("echo visible >/etc/public/later
            umask 077; cd /etc; echo secret | tee private/new private/later >later; mv private/new private/marker");
    assert_eq!(lab.exec_ok("c", &["sh", "-c", read]), "visible\n");
}

#[test]
fn private_files_are_left_out_if_no_overlay_can_be_mounted() {
    let host = host_with_markers();
    // The kernel stacks at most two overlays, and the machine's root is the first.
    host.sh("mkdir /tmp/empty; mount -t overlay -o lowerdir=/etc:/tmp/empty none /etc");
    let lab = Lab::with(host, &[]);

    assert_eq!(run(&lab, &[], "stat -f -c %T /etc"), "tmpfs\n");
    assert_eq!(run(&lab, &[], READ_MARKERS), "public\n");
    assert_eq!(
        run(&lab, &["-hbox"], "su -s /bin/sh -c 'cat /etc/hostname' nobody; ! touch /etc/new 2>/dev/null"),
        "box\n"
    );
}

#[test]
fn mounts_in_etc_show_only_their_public_files() {
    let host = host_with_markers();
    host.sh("cd /etc; mount --bind private/marker private/marker
             mount -t tmpfs -o mode=755 none public; echo public >public/marker
             echo secret >public/key; chmod 600 public/key
             echo mounted >/tmp/file; touch file; mount --bind /tmp/file file");
    let lab = Lab::with(host, &[]);

    assert_eq!(run(&lab, &[], READ_MARKERS), "public\n");
    let read = "cat /etc/file /etc/public/key 2>/dev/null || true";
    assert_eq!(run(&lab, &[], read), "mounted\n");
    assert_eq!(run(&lab, &["--rootfs=/"], read), "mounted\nsecret\n");

    lab.run_idle("c", &[]);
    lab.sh("chmod 600 /etc/file; echo secret >/etc/file");
    assert_eq!(lab.exec_ok("c", &["cat", "/etc/file"]), "mounted\n");
}

#[test]
fn other_directories_are_absent_and_nothing_of_the_host_is_writable() {
    let lab = Lab::with(host_with_markers(), &[]);
    let listed = run(
        &lab,
        &[],
        "echo $(ls / | grep -Ev '^(lib|nix|gnu)') $(ls /var); find /root /mnt /var/log -mindepth 1",
    );
    assert_eq!(listed, "bin dev etc mnt proc root run sbin sys tmp usr var cache lib lock log run tmp\n");

    let write = "for path in / /etc /usr /root /var/tmp /tmp /run; do touch $path/new 2>/dev/null && echo $path || true; done";
    for root in [&[][..], &["--rootfs=/"]] {
        assert_eq!(run(&lab, root, write), "/tmp\n/run\n");
        assert_eq!(run(&lab, &[root, &["--read-only"]].concat(), write), "");
    }
    assert_eq!(run(&lab, &["--rootfs=/"], &format!("ls -A {DATA_DIR} 2>/dev/null || true")), "");
}

#[test]
fn a_data_directory_among_the_system_directories_is_hidden() {
    for directory in ["/usr/local/var/vswitch", "/etc/vswitch-data"] {
        let host = Host::with_own_files();
        let daemon = Process::spawn(&host, &["vswitchd", "--data-dir", directory]);
        daemon.wait_for("ready");

        for root in [&[][..], &["--rootfs=/"]] {
            assert_eq!(
                host.ok(&[&["run", "--rm"], root, &["ls", "-A", directory]].concat()),
                "",
                "{directory}"
            );
        }
    }
}

#[test]
fn a_command_elsewhere_is_shown_alone_unless_it_is_a_link() {
    let lab = Lab::with(host_with_markers(), &[]);
    lab.sh("printf '#!/bin/sh\\nls /users/lab; touch $0 2>/dev/null || echo read-only' >/users/lab/tool
            chmod +x /users/lab/tool; ln -s tool /users/lab/link; mkdir /tmp/empty");
    assert_eq!(lab.ok(&["run", "--rm", "/users/lab/tool"]), "tool\nread-only\n");
    assert_eq!(lab.ok(&["run", "--rm", "--entrypoint=/users/lab/tool"]), "tool\nread-only\n");

    let remedies = ["no such program", "-v DIR:DIR:ro", "--rootfs /"];
    assert_says(&lab.fails(&["run", "--rm", "/users/lab/link"], 127), &remedies);
    assert_says(&lab.fails(&["run", "--rm", "-v/tmp/empty:/users/lab", "/users/lab/tool"], 127), &remedies);
    assert_says(&lab.ok(&["run", "--rm", "-v/users/lab:/users/lab:ro", "/users/lab/link"]), &["marker"]);
    assert_eq!(lab.sh("ls -A /tmp/empty"), "");
}

#[test]
fn a_container_cannot_make_its_command_writable() {
    for is_rootless in [false, true] {
        let host = Host::new();
        host.sh("mount -t tmpfs none /opt
                 printf '#!/bin/sh\nmount -o remount,bind,rw $0; echo >>$0 || echo refused' | tee /opt/tool >/tmp/tool
                 chmod 777 /opt/tool /tmp/tool");
        if is_rootless {
            rootless::run_daemons_as_user(&host);
        }
        let lab = Lab::with(host, &[]);

        for command in ["/opt/tool", "/tmp/tool"] {
            let output = lab.ctl(&["run", "--rm", command]);
            assert_eq!(output.stdout, "refused\n", "{command}, rootless: {is_rootless}: {output:?}");
        }
    }
}

#[test]
fn a_missing_program_or_directory_names_the_remedies() {
    let lab = Lab::with(host_with_markers(), &[]);
    let remedies = ["-v DIR:DIR:ro", "--rootfs /"];
    assert_says(&lab.fails(&["run", "--rm", "-w/users/lab", "true"], 126), &remedies);

    lab.sh("printf '#!/bin/sh\\nsleep 100000' >/opt/server; chmod +x /opt/server");
    lab.ok(&["run", "-d", "--name=server", "--restart=always", "/opt/server"]);
    let exec = lab.exec("server", &["/opt/other"]);
    assert_says(&exec.stderr, &remedies);

    lab.sh(&format!(
        "mv /opt/server /opt/other; ln -s other /opt/server; kill -9 {}",
        lab.inspect("server").state.pid
    ));
    let waits_for = || lab.ok(&["ps", "-a", "--no-trunc", "--format={{.WaitsFor}}"]);
    wait_until("the restart fails", waits_for, |text| remedies.iter().all(|remedy| text.contains(remedy)));
}
