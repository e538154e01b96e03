//! The service from the package's installation to its removal.

use vswitch_tests::ctl::assert_says;
use vswitch_tests::pages::Page;
use vswitch_tests::systemd::{PACKAGE, Systemd};

const README: &str = include_str!("../../../README.md");

/// Script that prints vswitch's files, units, cgroups, processes, interfaces and group.
const LEFT: &str = r"
    find /etc /opt /run /usr /var /sys/fs/cgroup -name '*vswitch*' -not -path '/run/systemd/units/*'
    systemctl list-units --all --plain --no-legend 'vswitch*'
    { ps -eo comm; ip -o link; cat /etc/group /proc/mounts; } | grep '^vswitch\|: vsw\| /run/vswitch' || true
    tc qdisc show | grep clsact || true";

/// Runs the README's first example with the prebuilt package, and leaves its web server running. Returns the output of the last
/// command.
fn follow_readme(machine: &Systemd) -> String {
    let mut output = String::new();
    let page = Page::read(README);
    for typed in page.commands().take_while(|typed| !typed.command.starts_with("vswitchctl rm ")) {
        if let Some(path) = typed.command.strip_prefix("apt install ") {
            machine.sh(&format!("cd /tmp; install -D -m 644 {PACKAGE} {}", path.replace('*', "0.3.0_amd64")));
        }
        output = machine.sh(&format!("cd /tmp; {}", typed.command));
    }
    output
}

/// Reinstalls the package, which restarts the daemon, while a container pings `web` and holds a connection to it.
fn reinstall_under_traffic(machine: &Systemd) {
    machine.sh("vswitchctl run -d --init --name pinger --net app -- ping -i 0.05 web
                vswitchctl run -d --init --name client --net app -v /srv/client:/mnt -- sh -c \
                  '{ echo GET / HTTP/1.0; : >/mnt/open; until [ -e /mnt/go ]; do sleep 0.1; done; echo; } | busybox nc web 80'");
    machine.wait_for("vswitchctl logs pinger | grep -q icmp_seq; vswitchctl exec client ss -tH | grep ESTAB");
    let pids = "systemctl show --value -p MainPID vswitchd; vswitchctl inspect --format '{{.State.Pid}}' web";
    let before = machine.sh(pids);
    machine.install_package();
    let after = machine.sh(pids);
    assert_ne!(before.lines().next(), after.lines().next(), "the daemon was restarted");
    assert_eq!(before.lines().last(), after.lines().last(), "the container was not");

    machine.sh("touch /srv/client/go; vswitchctl wait client; vswitchctl logs client | grep hello");
    let replies = machine.sh("vswitchctl logs pinger");
    let numbers = replies.split_whitespace().filter_map(|word| word.strip_prefix("icmp_seq=")?.parse().ok());
    let numbers: Vec<usize> = numbers.collect();
    assert_eq!(numbers.last(), Some(&numbers.len()), "no ping is lost: {replies}");
    assert_eq!(machine.wait_for("curl --silent http://127.0.0.1:8080/"), "hello\n");
}

fn assert_quiet_journal(machine: &Systemd) {
    machine.sh("journalctl --sync");
    assert_eq!(machine.sh("journalctl --quiet --priority warning --unit 'vswitch*'"), "");
    let journal = machine.sh("journalctl --unit vswitchd --output cat");
    assert!(!journal.contains("left-over") && !journal.contains("remains running"), "{journal}");
    let own = machine.sh("journalctl --identifier vswitchd --output cat");
    assert_says(&own, &["INFO ready"]);
    assert!(own.lines().all(|line| line.trim_start().starts_with("INFO ")), "no second timestamp: {own}");
}

#[test]
fn the_readme_a_reinstallation_and_a_purge_without_docker() {
    let machine = Systemd::boot_new();
    machine.sh(
        "systemctl disable --now docker.socket docker containerd; rm -rf /run/docker*; ip link del docker0",
    );
    assert_eq!(follow_readme(&machine), "hello\n");
    machine.wait_for("vswitchctl info | grep 'Docker Plugin: away'");
    assert_says(&machine.sh("vswitchctl doctor"), &["No problems."]);
    reinstall_under_traffic(&machine);
    assert_quiet_journal(&machine);

    // Block io_uring to test epoll, which the daemon also uses on Linux 6.1 and 6.12.
    machine.sh("mkdir /etc/systemd/system/vswitchd.service.d; cd /etc/systemd/system/vswitchd.service.d
                printf '[Service]\\nSystemCallFilter=~io_uring_setup\\n' >no-uring.conf
                systemctl daemon-reload; systemctl restart vswitchd; rm -r $PWD");
    assert_eq!(machine.sh("vswitchctl info --format '{{.DataPlane.Engine}}'"), "epoll\n");
    assert_says(&machine.sh("vswitchctl doctor"), &["No problems."]);

    machine.sh("vswitchctl rm -f web
                vswitchctl run -d -v /srv/database:/mnt -- sh -c \
                  'trap \"sleep 1; : >/mnt/clean; exit\" TERM; : >/mnt/ready; sleep 100000 & wait'
                install -D /dev/null /var/lib/vswitch-labs/ring/files/key");
    machine.wait_for("test -e /srv/database/ready");
    machine.sh("apt-get --yes purge vswitch; test -e /srv/database/clean");
    machine.wait_for(&format!("left=$({LEFT}); echo \"$left\"; [ -z \"$left\" ]"));
}

#[test]
fn docker_is_told_why_the_daemon_cannot_start() {
    let machine = Systemd::boot_new();
    machine.install_package();
    machine.import_image();
    machine.sh("docker network create -d vswitch blue");
    // Docker would wait for minutes if the plugin socket did not respond.
    let run = "timeout 100 docker run --rm --net blue busybox true";
    for (file, typo, named) in [
        ("/etc/vswitch/vswitchd.toml", "mut = 1400", "/etc/vswitch/vswitchd.toml: line "),
        ("/etc/default/vswitchd", "VSWITCH_MTU=big", "--mtu"),
    ] {
        machine.sh(&format!("echo '{typo}' >>{file}; ! systemctl restart vswitchd"));
        assert_says(&machine.run(run).stderr, &["vswitchd cannot start: ", named]);
        // If Docker restarts in the meantime, it has to activate the plugin first.
        machine.sh("systemctl reset-failed docker; systemctl restart docker");
        assert_says(&machine.run(run).stderr, &["vswitchd cannot start: ", named]);
        machine.sh(&format!("sed -i '$d' {file}; systemctl restart vswitchd; {run}"));
    }
}

/// `make test-upgrade` selects its tests by this name.
mod previous_version {
    use std::env;
    use std::path::Path;

    use super::*;
    use crate::previous_version::PROGRAMS;

    /// Script that fetches the page of `web` again and again, and records the exit code of each request.
    const CLIENTS: &str = "until [ -e /run/stop ]; do
        curl --silent --output /dev/null http://127.0.0.1:8080/
        echo $? >>/run/codes
    done";

    /// The exit code of curl if its connection is refused.
    const REFUSED: &str = "7";

    #[test]
    #[ignore = "make test-upgrade builds the earlier programs and runs this test"]
    fn the_package_is_upgraded_without_refusing_a_client() {
        let machine = Systemd::boot_new();
        let programs = env::var_os(PROGRAMS).expect("`make test-upgrade` names the programs");
        machine.install_package_of(Path::new(&programs));
        machine.sh("vswitchctl network create app
                    vswitchctl run -d --net app --name web -p 127.0.0.1:8080:80 -- sh -c \
                      'echo hello >/tmp/index.html; exec busybox httpd -f -p 80 -h /tmp'");
        machine.wait_for("curl --silent --fail http://127.0.0.1:8080/");

        machine.write("/root/clients", CLIENTS);
        machine.sh("systemd-run --unit clients sh /root/clients");
        machine.wait_for("test -s /run/codes");
        reinstall_under_traffic(&machine);
        machine.sh("touch /run/stop");
        machine.wait_for("if systemctl is-active clients; then false; fi");

        let codes = machine.sh("cat /run/codes");
        assert!(codes.lines().all(|code| code != REFUSED), "{codes}");
        assert_eq!(codes.lines().last(), Some("0"), "{codes}");
    }
}
