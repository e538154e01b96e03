//! A Debian 13 machine that runs the real systemd as pid 1, with Docker in its default configuration.
//!
//! The machine runs in namespaces inside a [`Host`], which stores its disk, acts as its router, and kills it when the test ends.
//! The script `systemd/boot` describes how it is isolated from the real machine.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use vswitch_needs::Need;

use crate::control_group::ControlGroup;
use crate::process::{Output, Process};
use crate::wait::{eventually, wait_until};
use crate::{Host, binary};

/// Root directory of Debian 13 with systemd.
const ROOT: &str = "/var/cache/vswitch/debian13-systemd";

/// Like [`ROOT`], with ufw, fail2ban, dnsmasq and nginx.
const SERVER_ROOT: &str = "/var/cache/vswitch/debian13-systemd-server";

const BOOT_SCRIPT: &str = include_str!("systemd/boot");

/// Directory on the outer host that holds the files that the machine has changed.
const DISK: &str = "/tmp/disk";

/// Path of this build's Debian package on the machine.
pub const PACKAGE: &str = "/root/vswitch.deb";

/// Directory on the machine with the files of Docker's image.
pub const IMAGE_ROOT: &str = "/srv/image";

/// Address of the machine's router.
pub const ROUTER: &str = "192.0.2.1";

/// Address of the machine.
pub const ADDRESS: &str = "192.0.2.2";

/// Wraps a script so that it runs as the user of [`Systemd::start_daemon_of_user`].
pub fn as_user(script: &str) -> String {
    let script = script.replace('\'', r"'\''");
    format!("runuser -u lab -- env XDG_RUNTIME_DIR=/run/user/1000 sh -ec '{script}'")
}

/// A machine with systemd. Its fields are dropped in this order.
pub struct Systemd {
    /// The boot script, which exits at poweroff, and the pid of systemd on the outer host.
    running: Option<(Process, String)>,
    root: &'static str,
    outer: Host,
    group: ControlGroup,
}

impl Systemd {
    /// Boots a new machine on which vswitch is not installed yet.
    ///
    /// # Panics
    /// If the machine does not boot.
    pub fn boot_new() -> Systemd {
        Systemd::boot_from(ROOT)
    }

    /// Like [`Systemd::boot_new`], with ufw, fail2ban, dnsmasq and nginx.
    pub fn boot_new_server() -> Systemd {
        Systemd::boot_from(SERVER_ROOT)
    }

    fn boot_from(root: &'static str) -> Systemd {
        Need::Root.require();
        Need::Installed("dpkg-deb").require();
        Need::Installed(root).require();
        assert!(Path::new(root).exists(), "{root} is missing; `packaging/setup newer` makes it");
        let outer = Host::new();
        fs::write(outer.path("/tmp/boot"), BOOT_SCRIPT).expect("the host has a /tmp");
        make_package(
            binary("vswitchd").parent().expect("a file has a directory"),
            &outer.path("/tmp/packages"),
        );
        outer.sh(&format!(
            "install -D /tmp/packages/vswitch_*.deb {DISK}/upper{PACKAGE}; rm -r /tmp/packages
             install -d {DISK}/upper/etc; echo nameserver {ROUTER} >{DISK}/upper/etc/resolv.conf"
        ));
        let mut machine = Systemd { running: None, root, outer, group: ControlGroup::new() };
        machine.boot();
        machine
    }

    /// Boots the machine and waits until all its units have started.
    pub fn boot(&mut self) {
        self.outer.sh(&format!(
            "rm -f {DISK}/pid
             [ ! -e /run/netns/guest ] || {{ ip link del guest0; ip netns del guest; }}
             ip netns add guest
             ip link add guest0 up type veth peer name eth0 netns guest
             ip address add {ROUTER}/24 dev guest0
             ip -n guest address add {ADDRESS}/24 dev eth0
             ip -n guest link set eth0 up
             ip -n guest route add default via {ROUTER}"
        ));
        let mut script = Process::spawn(&self.outer, &["sh", "/tmp/boot", self.root, DISK, &self.group.name]);
        let pid = eventually("systemd starts", || {
            assert_eq!(script.try_wait(), None, "{}", script.output());
            let pid = fs::read_to_string(self.outer.path(format!("{DISK}/pid")))?;
            anyhow::ensure!(pid.ends_with('\n'), "the pid is being written");
            Ok(pid.trim().to_owned())
        });
        self.running = Some((script, pid));
        let state = || self.run("systemctl is-system-running --wait").stdout;
        let state = wait_until("the boot is complete", state, |state| {
            ["running\n", "degraded\n"].contains(&&**state)
        });
        assert_eq!(state, "running\n", "{}", self.sh("systemctl --failed"));
    }

    /// Runs `systemctl poweroff` and waits until the machine is off.
    pub fn power_off(&mut self) {
        // The shutdown may kill the command itself.
        self.run("systemctl poweroff");
        let (script, _) = self.running.as_mut().expect("the machine runs");
        wait_until("the machine is off", || script.try_wait(), Option::is_some);
        self.running = None;
    }

    /// Runs a shell script as root.
    pub fn run(&self, script: &str) -> Output {
        let (_, pid) = self.running.as_ref().expect("the machine runs");
        let environment =
            ["env", "-i", "PATH=/usr/sbin:/usr/bin", "HOME=/root", "DEBIAN_FRONTEND=noninteractive"];
        self.outer
            .run(&[&["nsenter", "--all", "--target", pid][..], &environment, &["sh", "-ec", script]].concat())
    }

    /// Runs a shell script as root, which must succeed, and returns its output.
    pub fn sh(&self, script: &str) -> String {
        self.run(script).succeeded(script)
    }

    /// Runs a shell script until it succeeds, and returns its output.
    pub fn wait_for(&self, script: &str) -> String {
        wait_until(script, || self.run(script), |output| output.code == 0).stdout
    }

    /// Installs this build's package, which starts the service.
    pub fn install_package(&self) {
        self.sh(&format!("dpkg --install {PACKAGE}; systemctl is-active vswitchd"));
    }

    /// Installs a package with the programs of another build.
    pub fn install_package_of(&self, programs: &Path) {
        make_package(programs, &self.path("/root/other"));
        self.sh("dpkg --install /root/other/vswitch_*.deb; rm -r /root/other; systemctl is-active vswitchd");
    }

    /// Creates the directory [`IMAGE_ROOT`] with busybox, and imports it into Docker as the image `busybox`.
    pub fn import_image(&self) {
        self.sh(&format!(
            "mkdir -p {IMAGE_ROOT}/bin; cd {IMAGE_ROOT}
             cp /usr/bin/busybox bin/
             ldd bin/busybox | grep -o '/[^ ]*' | xargs cp --dereference --parents --target-directory .
             for applet in $(busybox --list | grep -vx busybox); do ln -s busybox bin/$applet; done
             tar c . | docker import - busybox"
        ));
    }

    /// Writes a file.
    ///
    /// # Panics
    /// If its directory is missing.
    pub fn write(&self, path: &str, content: &str) {
        fs::write(self.path(path), content).expect("the directory exists");
    }

    /// Translates an absolute path on the machine to the corresponding path outside.
    pub fn path(&self, inside: &str) -> PathBuf {
        let (_, pid) = self.running.as_ref().expect("the machine runs");
        self.outer.path(format!("/proc/{pid}/root{inside}"))
    }

    /// Returns the outer host, which has the address [`ROUTER`].
    pub fn router(&self) -> &Host {
        &self.outer
    }

    /// Creates the user `lab`, and starts its rootless daemon.
    pub fn start_daemon_of_user(&self) {
        self.sh("useradd --create-home --uid 1000 lab; install -d -o lab /srv/rootless
                 systemd-run --wait loginctl enable-linger lab");
        self.wait_for("systemctl is-active user@1000");
        self.sh(&as_user("systemctl --user enable --now vswitchd"));
    }
}

/// Builds a Debian package from a directory of programs.
fn make_package(programs: &Path, destination: &Path) {
    let mut package = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../packaging/package"));
    package.arg("deb").arg(programs).arg(destination).env("COMPRESSION", "none");
    let made = Output::of(package, b"");
    assert_eq!(made.code, 0, "{made:?}");
}

impl Drop for Systemd {
    fn drop(&mut self) {
        if std::thread::panicking() && self.running.is_some() {
            eprintln!("--- journal\n{}", self.run("journalctl --no-pager --lines 150").stdout);
        }
        self.outer.cut_power();
    }
}
