//! Containers across a poweroff and the next boot.

use vswitch_tests::pages::{Page, Step};
use vswitch_tests::systemd::{IMAGE_ROOT, Systemd, as_user};

/// A server that needs two seconds and a working network to stop cleanly. It records in /mnt what happens to it and to its
/// worker, which must not be signaled by anyone else. Its first argument is the name of its stop signal.
const SERVER: &str = r#"
note() { echo "$1" >>/mnt/notes; }
trap 'note "unexpected TERM"' TERM
trap 'note "got $1"; sleep 2; busybox nslookup -type=a "$2" >/dev/null && note resolved; kill -0 $worker && note clean; exit 0' "$1"
sleep 100000 &
worker=$!
note started
while :; do wait; sleep 0.1; done
"#;

/// Builds a script that starts [`SERVER`] with its notes in /srv/NAME and waits until it is ready.
fn run_server(name: &str, signal: &str, flags: &str) -> String {
    format!(
        "vswitchctl network create net-{name}
         vswitchctl run -d --name {name} --net net-{name} --stop-timeout 100 --stop-signal {signal} {flags} \
           -v /srv/{name}:/mnt -v /srv/server:/srv/server:ro -- sh /srv/server {signal} {name}
         until [ -s /srv/{name}/notes ]; do sleep 0.1; done"
    )
}

const LIBVIRT_UNITS: &str = "libvirtd virtqemud libvirt-guests";

/// Enables units with the names of libvirt's. At boot, each creates a file in /srv if the directory for a domain's socket exists.
fn add_libvirt_units(machine: &Systemd) {
    let id = machine.sh("vswitchctl vm add --name domain --connect");
    let directory = format!("/run/vswitch/vswitchd.vm/{}", &id[..12]);
    for unit in LIBVIRT_UNITS.split(' ') {
        let text = format!(
            "[Service]\nType=oneshot\nExecStart=test -d {directory}\nExecStart=touch /srv/{unit}\n\
             [Install]\nWantedBy=multi-user.target\n"
        );
        machine.write(&format!("/etc/systemd/system/{unit}.service"), &text);
    }
    machine.sh(&format!("systemctl enable {LIBVIRT_UNITS}"));
}

#[test]
fn containers_stop_cleanly_at_poweroff_and_return_after_the_boot() {
    let mut machine = Systemd::boot_new();
    machine.install_package();
    machine.write("/srv/server", SERVER);
    machine.sh(&run_server("plain", "TERM", ""));
    machine.sh(&run_server("again", "USR1", "--restart always"));
    // Simulate a container that got no scope, and so stays in the daemon's unit.
    machine.sh(&run_server("unscoped", "HUP", ""));
    machine.sh("scope=$(systemctl whoami $(vswitchctl inspect --format '{{.State.Pid}}' unscoped))
                cd /sys/fs/cgroup/system.slice
                for pid in $(cat $scope/cgroup.procs); do echo $pid >vswitchd.service/cgroup.procs; done");
    machine.wait_for("! systemctl list-units '*.scope' | grep unscoped");
    machine.sh("vswitchctl run -d --name deaf --stop-timeout 1 -- sleep 100000");
    // This container exits long before the daemon does, and the daemon must not restart it.
    machine.sh("vswitchctl run -d --name quick --init --restart unless-stopped -v /srv/quick:/mnt -- \
                sh -c 'echo started >>/mnt/notes; exec sleep 100000'");
    machine.wait_for("test -s /srv/quick/notes");
    // This container uses up its only retry before the shutdown.
    machine.sh("vswitchctl run -d --name retried --init --restart on-failure:1 -v /srv/retried:/mnt -- \
                sh -c 'echo started >>/mnt/notes; [ $(wc -l </mnt/notes) != 1 ] && exec sleep 100000'");
    machine.wait_for("[ $(wc -l </srv/retried/notes) = 2 ]");
    machine.start_daemon_of_user();
    machine.sh(&as_user(&run_server("rootless", "USR2", "--restart always")));
    machine.import_image();
    // This container is the last one to exit, so only the order of the units keeps vswitchd running for it.
    machine.sh("docker network create -d vswitch blue
                docker run -d --name web --net blue --restart always --stop-timeout 5 busybox sleep 100000");

    add_libvirt_units(&machine);

    machine.power_off();
    machine.boot();
    machine.wait_for(&format!("for unit in {LIBVIRT_UNITS}; do test -e /srv/$unit; done"));

    let notes = |name: &str, lines: usize| {
        machine.wait_for(&format!("[ $(wc -l </srv/{name}/notes) -ge {lines} ]; cat /srv/{name}/notes"))
    };
    assert_eq!(notes("plain", 1), "started\ngot TERM\nresolved\nclean\n");
    assert_eq!(notes("unscoped", 1), "started\ngot HUP\nresolved\nclean\n");
    assert_eq!(notes("again", 5), "started\ngot USR1\nresolved\nclean\nstarted\n");
    assert_eq!(notes("rootless", 5), "started\ngot USR2\nresolved\nclean\nstarted\n");
    assert_eq!(notes("quick", 2), "started\nstarted\n");
    assert_eq!(notes("retried", 3), "started\nstarted\nstarted\n");
    let exit_codes =
        machine.sh("vswitchctl inspect --format '{{.State.Status}} {{.State.ExitCode}}' plain deaf");
    assert_eq!(exit_codes, "exited 0\nexited 137\n");
    machine.wait_for("docker run --rm --net blue busybox ping -c 1 -w 5 web");

    let journal = machine.sh("journalctl --boot -1 --output cat");
    let position = |text: &str| journal.find(text).unwrap_or_else(|| panic!("no `{text}` in {journal}"));
    assert!(
        position("Stopped docker.service")
            < position("Stopping vswitchd.service - vswitch, a virtual switch for containers and VMs...")
    );
    for complaint in ["Unable to connect to plugin", "Force shutdown", "timed out", "remains running"] {
        assert!(!journal.contains(complaint), "`{complaint}` in {journal}");
    }
}

#[test]
fn containers_of_rootless_docker_return_after_the_boot() {
    let mut machine = Systemd::boot_new();
    machine.install_package();
    machine.import_image();
    // A user namespace can mount proc only if some mount shows all of it, and the machine's /proc is partly covered.
    machine.sh("systemctl disable docker docker.socket containerd; ln -s /usr/share/docker.io/contrib/dockerd-rootless* /usr/bin
                mkdir /root/proc; echo proc /root/proc proc defaults >>/etc/fstab; mount /root/proc");
    machine.start_daemon_of_user();
    machine.sh(&as_user(
        r#"mkdir -p ~/.config/vswitch ~/.config/docker ~/.config/systemd/user/vswitchd.service.d
           echo VSWITCH_ROOTLESS=docker >~/.config/vswitch/environment
           echo {\"storage-driver\": \"vfs\"} >~/.config/docker/daemon.json
           dockerd-rootless-setuptool.sh install --skip-iptables"#,
    ));
    for step in Page::read(include_str!("../../../docs/rootless.md")).steps {
        if let Step::Write { path, content, .. } = step
            && path.contains("systemd")
        {
            machine.write(&path.replace('~', machine.sh("echo ~lab").trim()), &content);
        }
    }
    machine.sh(&as_user(&format!(
        "systemctl --user daemon-reload; systemctl --user reenable vswitchd; systemctl --user restart vswitchd
         export DOCKER_HOST=unix://$XDG_RUNTIME_DIR/docker.sock
         tar -C {IMAGE_ROOT} -c . | docker import - busybox
         docker network create -d vswitch blue
         docker run -d --restart always --stop-signal KILL --net blue -p 8080:80 busybox httpd -f -h /etc"
    )));
    let fetch = "curl -f -m 5 http://127.0.0.1:8080/hostname";
    machine.wait_for(fetch);
    machine.power_off();
    machine.boot();
    machine.wait_for(fetch);
    machine.sh(&as_user("vswitchctl run -d --init --name own -p 8081:80 -- busybox httpd -f -p 80 -h /usr"));
    machine.sh(&as_user("systemctl --user restart docker"));
    machine.wait_for(fetch);
    let findings = machine.sh(&as_user("vswitchctl doctor 2>&1 || true"));
    assert!(!findings.contains("plugin"), "{findings}");

    // The daemon's own container has stayed in Docker's old user namespace.
    let remedy = "vswitchctl restart own";
    machine.wait_for(&as_user(&format!("(vswitchctl doctor || true) | grep -F \"{remedy}\"")));
    machine.wait_for(&format!("journalctl | grep -F '{remedy}'"));
    assert_eq!(machine.sh(&as_user("vswitchctl inspect --format {{.State.Status}} own")), "running\n");
    machine.sh(&as_user(remedy));
    machine.wait_for("curl -f -m 5 -o /dev/null http://127.0.0.1:8081/bin/true");
}
