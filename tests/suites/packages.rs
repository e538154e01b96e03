//! Installs and removes this build on machines with their own root file system, using both the Debian package and the scripts
//! behind `make install`.

vswitch_needs::needs!(Root, Installed("dpkg-deb"));

use std::fs;
use std::path::Path;
use std::process::Command;
use std::thread;

use vswitch_tests::ctl::{assert_says, only_line};
use vswitch_tests::pages::root;
use vswitch_tests::process::{Output, Process};
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Host, binary};

mod contents;
mod neighbors;

const PACKAGING: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../packaging");

const UNITS: &str = "/usr/lib/systemd/system";

/// Script that prints all files that belong to vswitch.
const FIND: &str = r"find /etc /opt /run /usr /var \( -path /var/cache -o -name openvswitch \) -prune \
    -o \( -name 'vswitch*' -o -name '_vswitch*' -o -name '*-vswitch.rules' \) -print";

/// Removes any vswitch installation that the test machine inherited from the real machine.
fn clear(host: &Host) {
    dpkg(host, "--purge vswitch vswitch-dbgsym");
    host.sh(&format!("{FIND} | xargs -r rm -rf; ! getent group vswitch || groupdel vswitch"));
}

/// Gives the machine an external interface and a default route for the containers' outbound traffic, and a spare interface.
fn connect(host: &Host) {
    host.sh("ip link add up0 type veth peer name far0; ip link set up0 up; ip link set far0 up
             ip address add 192.0.2.2/24 dev up0; ip route add default via 192.0.2.1
             ip link add up1 type veth peer name far1; ip link set up1 up promisc on; ip link set far1 up");
}

/// Script that prints the `clsact` qdiscs that hold eBPF programs, and vswitch's interfaces.
const IN_KERNEL: &str = "tc qdisc show | grep clsact || true; ip -o link | grep -o 'vswitch[0-9]*@' || true";

/// Lists vswitch's running processes and kernel objects.
fn running(host: &Host) -> String {
    host.sh(&format!("ps -eo stat,comm | grep '^[^Z].* vswitch' || true; {IN_KERNEL}"))
}

/// Lists vswitch's files, group, running processes and kernel objects.
fn left(host: &Host) -> String {
    host.sh(&format!("{FIND}; getent group vswitch || true")) + &running(host)
}

/// Builds the package into the machine, along with an identical package that has an earlier version number.
fn make_packages(host: &Host) {
    let program = binary("vswitchd");
    let programs = program.parent().expect("a file has a directory");
    let mut command = Command::new(format!("{PACKAGING}/package"));
    command.arg("deb").arg(programs).arg(host.path("/tmp/packages")).env("COMPRESSION", "none");
    let made = Output::of(command, b"");
    assert_eq!(made.code, 0, "{made:?}");
    assert_says(&host.sh("dpkg-deb --field /tmp/packages/vswitch_*.deb Depends"), &["libc6 (>= 2."]);
    host.sh("cd /tmp/packages
             mv vswitch_*.deb new.deb
             dpkg-deb --raw-extract new.deb old
             sed -i 's/^Version: .*/Version: 0.0.1/' old/DEBIAN/control
             dpkg-deb --root-owner-group -Znone --build old old.deb
             rm -r old");
}

/// Copies `packaging` and the documents that it installs into a directory.
fn copy_installer(destination: &Path) {
    let mut copy = Command::new("cp");
    copy.current_dir(root())
        .args(["-r", "packaging", "docs", "CHANGELOG.md", "SECURITY.md"])
        .arg(destination);
    assert_eq!(Output::of(copy, b"").code, 0);
}

/// Runs dpkg(1) without other packages' triggers, such as the man page index, and returns its output.
fn dpkg(host: &Host, arguments: &str) -> String {
    host.sh(&format!("DEBIAN_FRONTEND=noninteractive dpkg --no-triggers {arguments} 2>&1"))
}

/// Starts the installed daemon with the command from its systemd unit.
fn start(host: &Host, units: &str) -> Process {
    let command = host.sh(&format!("sed -n 's/^ExecStart=//p' {units}/vswitchd.service"));
    let daemon = Process::spawn(host, &[command.trim()]);
    daemon.wait_for("ready");
    daemon
}

fn end(mut daemon: Process) {
    daemon.signal("TERM");
    assert_eq!(daemon.wait(), 0);
}

/// Runs the package through its life cycle on a machine.
fn follow(host: &Host) {
    clear(host);
    connect(host);
    let interfaces = || host.sh("ip -o link | cut -d ' ' -f 2,3 | sed 's/,LOWER_UP//; s/NO-CARRIER,//'");
    let before = interfaces();
    dpkg(host, "--install /tmp/packages/old.deb");
    host.sh("test -h /etc/systemd/system/multi-user.target.wants/vswitchd.service");
    host.sh("test -f /usr/lib/udev/rules.d/85-vswitch.rules");
    host.sh("CNI_COMMAND=VERSION /opt/cni/bin/vswitch </dev/null; test -x /usr/libexec/netavark/vswitch");

    let daemon = start(host, UNITS);
    assert_eq!(host.sh("stat -c %G /run/vswitch/vswitchd.sock"), "vswitch\n");
    host.sh("vswitchctl run -d --name web -- busybox sleep 100000");
    let ping = "vswitchctl run --rm -- busybox ping -c 1 -w 60 web";
    host.sh(ping);
    let process = "vswitchctl inspect --format '{{.State.Pid}}' web";
    let first = host.sh(process);
    host.sh("vswitchctl network create -d macvlan -o parent=up0 --subnet 192.0.2.0/24 lan
             vswitchctl network create --wire -o parent=up1 wire; vswitchctl network connect wire web");

    host.sh("sed -i 's/^#node-name = .*/node-name = \"changed\"/' /etc/vswitch/vswitchd.toml");
    host.sh("echo 'ports = \"tap\"' >>/etc/vswitch/vswitchd.toml");
    dpkg(host, "--install /tmp/packages/new.deb");
    end(daemon);
    let daemon = start(host, UNITS);
    assert_eq!(host.sh(process), first, "the container has run on");
    assert_eq!(host.sh("vswitchctl info --format '{{.Name}}'"), "changed\n");
    host.sh(ping);
    host.sh("vswitchctl network connect bridge host; ip -d link show vsw-bridge | grep -q 'tun type tap'");
    end(daemon);
    host.sh("echo 'mtu = \"big\"' >>/etc/vswitch/vswitchd.toml");
    let refused = host.run(&["/usr/bin/vswitchd"]);
    let line = only_line(&refused.stderr).unwrap_or_else(|| panic!("{refused:?}"));
    assert!(line.contains("/etc/vswitch/vswitchd.toml: line ") && line.contains("mtu"), "{line}");

    assert_says(&dpkg(host, "--remove vswitch"), &["kept in /var/lib/vswitch; containers still running: 1;"]);
    host.sh(&format!("kill -0 {first}"));
    // The containers' connections keep working until the package is purged.
    assert_says(&host.sh(IN_KERNEL), &["clsact", "dev up0", "dev up1", "vswitch0@"]);
    assert_says(&host.sh("ip link show up0"), &["PROMISC"]);
    let disk = "/var/lib/vswitch-labs/.vms-1/a/1.qcow2";
    host.sh(&format!(
        "install -D /dev/null {disk}; install -D /dev/null /var/lib/vswitch-labs/ring/files/key"
    ));
    assert_says(&dpkg(host, "--purge vswitch"), &["virtual machines are kept in /var/lib/vswitch-labs"]);
    assert_eq!(host.sh("find /var/lib/vswitch-labs -type f; rm -r /var/lib/vswitch-labs").trim(), disk);
    // The kernel removes interfaces a moment after their namespace.
    wait_until("nothing runs on", || running(host), String::is_empty);
    wait_until("nothing is left", || left(host), String::is_empty);
    wait_until("the interfaces are as they were", interfaces, |now| *now == before);
}

#[test]
fn the_package_on_this_distribution_and_on_debian_13() {
    let host = Host::with_root(Path::new("/"));
    make_packages(&host);
    let debian13 = Host::with_debian13();
    if let Some(other) = &debian13 {
        other.sh("mkdir /tmp/packages");
        for package in ["/tmp/packages/old.deb", "/tmp/packages/new.deb"] {
            fs::copy(host.path(package), other.path(package)).unwrap();
        }
    }
    thread::scope(|scope| {
        for host in [Some(&host), debian13.as_ref()].into_iter().flatten() {
            scope.spawn(move || follow(host));
        }
    });
}

#[test]
fn a_step_that_is_not_essential_only_warns() {
    let host = Host::with_root(Path::new("/"));
    clear(&host);
    make_packages(&host);
    host.sh("mount -t tmpfs -o ro opt /opt
             mkdir /var/lib/vswitch; mount -t tmpfs data /var/lib/vswitch; touch /var/lib/vswitch/file");

    assert_says(&dpkg(&host, "--install /tmp/packages/new.deb"), &["warning: could not link the CNI plugin"]);
    host.sh("useradd --gid vswitch member");

    assert_says(
        &dpkg(&host, "--purge vswitch"),
        &["warning: could not remove /var/lib/vswitch", "warning: could not remove the group"],
    );
    host.sh("test ! -e /var/lib/vswitch/file; test ! -e /etc/vswitch; ! dpkg --status vswitch");
}

#[test]
fn an_installation_by_make() {
    let host = Host::with_root(Path::new("/"));
    clear(&host);
    connect(&host);
    copy_installer(&host.path("/tmp"));
    // Install twice, to simulate an upgrade.
    host.sh("/tmp/packaging/install /mnt; /tmp/packaging/install /mnt");
    assert!(host.path("/usr/local/share/doc/vswitch/manual/adr/README.md").exists());
    let daemon = start(&host, "/usr/local/lib/systemd/system");
    host.sh("vswitchctl run --rm -- busybox true");
    host.sh("/usr/local/bin/vswitch-backup /tmp/a.tar.gz; tar -tzf /tmp/a.tar.gz vswitch/state.journal");
    let uninstall = || host.sh("/tmp/packaging/uninstall 2>&1 >/dev/null");
    assert_eq!(uninstall(), format!("vswitchd (pid {}) is still running\n", daemon.pid()));
    end(daemon);
    let second_output = uninstall();
    assert_says(only_line(&second_output).unwrap(), &["not installed in /usr/local;"]);
    host.sh("rm -r /var/lib/vswitch /run/vswitch");

    // A prefix stays one word in the generated files, or is refused before anything is installed.
    let refused = host.run(&["/tmp/packaging/install", "/mnt", "/tmp/staged", "/a\nb"]);
    assert!(
        refused.stderr.contains("choose another prefix") && !host.path("/tmp/staged").exists(),
        "{refused:?}"
    );
    let lines = host.sh("/tmp/packaging/install /mnt /tmp/staged '/R&D |5%*' /units
                         grep -h '^ExecStart\\|^profile' /tmp/staged/units/vswitchd.service /tmp/staged/etc/apparmor.d/*
                         test -f /tmp/staged/etc/udev/rules.d/85-vswitch.rules
                         /tmp/packaging/uninstall /tmp/staged '/R&D |5%*' /units
                         test ! -e /tmp/staged/etc/udev/rules.d/85-vswitch.rules
                         rm -r /tmp/staged");
    assert_eq!(
        lines,
        "ExecStart=\"/R&D |5%%*/bin/vswitchd\"\nprofile vswitchd \"/R&D |5%\\*/bin/vswitchd\" flags=(unconfined) {\n"
    );
    assert_eq!(left(&host), "");
}

/// Script that makes `precious` the only installed package, and gives apt a package `rpm` that conflicts with it.
const CONFLICTING_PACKAGES: &str = r#"
rm -rf /usr/bin/rpmbuild /etc/apt/sources.list.d/* /etc/apt/apt.conf.d/* /var/lib/dpkg
mkdir -p /var/lib/dpkg/info /var/lib/dpkg/updates /tmp/archive; touch /var/lib/dpkg/status; cd /tmp/archive
for name in precious rpm; do
    mkdir -p -m 755 $name/DEBIAN
    printf 'Package: %s\nVersion: 1\nArchitecture: all\nMaintainer: none\nDescription: none\n' $name >$name/DEBIAN/control
    [ $name = precious ] || echo 'Conflicts: precious' >>$name/DEBIAN/control
    dpkg-deb --build $name
done
dpkg --install precious.deb
cp rpm/DEBIAN/control Packages
printf 'Filename: ./rpm.deb\nSize: %s\nSHA256: %.64s\n' $(stat -c %s rpm.deb) "$(sha256sum rpm.deb)" >>Packages
echo 'deb [trusted=yes] file:/tmp/archive ./' >/etc/apt/sources.list
"#;

#[test]
fn setup_removes_a_package_only_on_request() {
    let host = Host::with_own_files();
    host.sh(CONFLICTING_PACKAGES);
    fs::copy(Path::new(PACKAGING).join("setup"), host.path("/tmp/setup")).unwrap();
    let setup = |allowed| {
        host.run(&["env", &format!("VSWITCH_SETUP_MAY_REMOVE={allowed}"), "sh", "/tmp/setup", "rpm"])
    };
    let installed = || host.sh("dpkg-query --show --showformat '${Package}'");

    for allowed in ["", "other precious-too"] {
        let refused = setup(allowed);
        assert_eq!(refused.code, 1, "{refused:?}");
        assert_says(&refused.stderr, &["apt would remove precious", "VSWITCH_SETUP_MAY_REMOVE='precious'"]);
        assert_eq!(installed(), "precious");
    }

    assert_says(&setup("other precious").stderr, &["removing precious"]);
    assert_eq!(installed(), "rpm");
}
