//! Installs a package and the archive's files on the same machine. Removing one must not affect the other.

use std::path::Path;
use std::process::Command;

use vswitch_needs::Need;
use vswitch_tests::ctl::assert_says;
use vswitch_tests::process::Output;
use vswitch_tests::systemd::{PACKAGE, Systemd};
use vswitch_tests::{Host, binary};

use super::{PACKAGING, clear, copy_installer, dpkg, end, make_packages, start};

const EDIT_CONFIG: &str = "echo '# edited' >>/etc/vswitch/vswitchd.toml";

/// Script that fails if a file is missing that all installations share.
const CHECK_SHARED_FILES: &str = "grep -x '# edited' /etc/vswitch/vswitchd.toml; getent group vswitch
                                  test -d /var/lib/vswitch; test -x /opt/cni/bin/vswitch";

/// Script that copies the package's programs to `/root/programs`, from where the installer takes them.
const COPY_PROGRAMS: &str = "mkdir /root/programs
    cp /usr/bin/vswitchd /usr/bin/vswitchctl /usr/libexec/*/vswitch-shim /usr/libexec/*/vswitch-netavark \
       /usr/lib/cni/vswitch-cni /root/programs";

#[test]
fn the_service_outlives_either_installation() {
    let machine = Systemd::boot_new();
    machine.install_package();
    copy_installer(&machine.path("/root"));
    machine.sh(COPY_PROGRAMS);
    machine.sh(EDIT_CONFIG);
    machine.sh("vswitchctl run -d --name web -- busybox sleep 100000");

    let container = || machine.sh("vswitchctl inspect --format '{{.State.Pid}}' web");
    let first = container();
    let check = |program: &str| {
        machine.sh(CHECK_SHARED_FILES);
        machine.sh("cd /etc/systemd/system
                    test -e multi-user.target.wants/vswitchd.service; test -e sockets.target.wants/vswitchd-docker.socket");
        let pid = machine.sh("systemctl show --value -p MainPID vswitchd");
        assert_eq!(machine.sh(&format!("readlink /proc/{}/exe", pid.trim())).trim(), program);
        pid
    };
    let install = "/root/packaging/install /root/programs";
    let runs_local = "it runs /usr/local/bin/vswitchd";

    // The package's daemon keeps running, and its files cannot be uninstalled by mistake.
    let daemon = check("/usr/bin/vswitchd");
    assert_says(&machine.sh(install), &["/usr/bin/vswitchd belongs to another installation", runs_local]);
    machine.sh("/root/packaging/uninstall");
    assert_says(&machine.run("/root/packaging/uninstall '' /usr").stderr, &["belongs to a package"]);
    assert_eq!(check("/usr/bin/vswitchd"), daemon);

    // The service changes over to the installation that remains.
    machine.sh(&format!("{install}; dpkg --remove vswitch"));
    let daemon = check("/usr/local/bin/vswitchd");

    assert_says(&machine.sh("dpkg --purge vswitch"), &["are kept for /usr/local/bin/vswitchd"]);
    assert_eq!(check("/usr/local/bin/vswitchd"), daemon);

    assert_says(&machine.sh(&format!("dpkg --force-confold --install {PACKAGE}")), &[runs_local]);
    machine.sh("/root/packaging/uninstall");
    check("/usr/bin/vswitchd");
    assert_eq!(container(), first);
}

#[test]
fn a_late_purge_spares_a_stopped_installation_with_any_prefix() {
    let host = Host::with_root(Path::new("/"));
    clear(&host);
    make_packages(&host);
    copy_installer(&host.path("/tmp"));
    dpkg(&host, "--install /tmp/packages/old.deb");
    host.sh(EDIT_CONFIG);
    // A daemon may start at any time during an upgrade.
    dpkg(&host, "--unpack /tmp/packages/new.deb");
    host.sh("grep -x '# edited' /etc/vswitch/vswitchd.toml");
    dpkg(&host, "--force-confold --configure vswitch");
    dpkg(&host, "--remove vswitch");
    host.sh("/tmp/packaging/install /mnt '' /opt/other; mkdir -p /var/lib/vswitch");

    assert_says(&dpkg(&host, "--purge vswitch"), &["are kept for /opt/other/bin/vswitchd"]);
    host.sh(CHECK_SHARED_FILES);
    assert_eq!(host.sh("dpkg-divert --list '/etc/vswitch/*'"), "");
}

#[test]
fn erasing_the_rpm_spares_another_installation() {
    Need::Installed("rpmbuild").require();
    let host = Host::with_root(Path::new("/"));
    clear(&host);
    copy_installer(&host.path("/tmp"));
    let mut package = Command::new(format!("{PACKAGING}/package"));
    package.arg("rpm").arg(binary("vswitchd").parent().unwrap()).arg(host.path("/tmp/packages"));
    Output::of(package, b"").succeeded("packaging/package");

    host.sh("/tmp/packaging/install /mnt");
    host.sh(EDIT_CONFIG);
    let daemon = start(&host, "/usr/local/lib/systemd/system");
    let rpm = |arguments: &str| host.sh(&format!("rpm --dbpath /tmp/rpm --nodeps {arguments} 2>&1"));

    assert_says(&rpm("--install /tmp/packages/vswitch-[0-9]*.rpm"), &["it runs /usr/local/bin/vswitchd"]);
    assert_says(&rpm("--erase vswitch"), &["are kept for /usr/local/bin/vswitchd"]);

    host.sh(CHECK_SHARED_FILES);
    host.sh("/usr/local/bin/vswitchctl info");
    end(daemon);
}
