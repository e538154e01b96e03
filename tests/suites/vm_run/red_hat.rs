//! The QEMU of RHEL and its rebuilds, which is outside the PATH and lacks vvfat.

vswitch_needs::needs!(Root, Installed("qemu-system-x86_64"));

use std::fs;

use vswitch_tests::ctl::assert_says;
use vswitch_tests::{Host, Lab};

use super::{FILE, files};

/// Script that moves QEMU out of the PATH, and installs a wrapper that behaves like Red Hat's build.
const INSTALL: &str = r#"
mkdir /usr/own; mv "$(command -v qemu-system-x86_64)" /usr/own
cat >/usr/libexec/qemu-kvm <<'END'
#!/bin/sh
case "$*" in
    *format=help*) /usr/own/qemu-system-x86_64 "$@" | sed 's/ vvfat//'; exit ;;
    *vvfat*) echo "Unknown driver 'vvfat'" >&2; exit 1 ;;
esac
exec /usr/own/qemu-system-x86_64 "$@"
END
chmod +x /usr/libexec/qemu-kvm; truncate -s 1M /tmp/a.img /usr/own/seed.iso
"#;

#[test]
fn qemu_kvm_is_found_and_its_missing_driver_is_named() {
    let lab = Lab::with(Host::with_own_files(), &[]);
    lab.sh(INSTALL);
    lab.ok(&["vm", "add", "--name=added"]);
    lab.ok(&["vm", "options", "added", "--memory=16m"]);

    let run = ["vm", "run", "--no-kvm", "-m16m", "--name=r1", "/tmp/a.img", "--", "-S"];
    fs::write(lab.path(FILE), "name: x\ntopology: {nodes: {a: {kind: vm, disk: a.img}}}\n").unwrap();
    for command in [&run[..], &["lab", "up", FILE]] {
        let refused = lab.fails(command, 1);
        assert_says(&refused, &["/usr/libexec/qemu-kvm lacks the vvfat driver", "-cdrom", "vm add"]);
        assert_eq!((lab.names().len(), files(&lab)), (1, String::new()));
    }

    lab.ok(&[&run[..], &["-cdrom", "/usr/own/seed.iso"]].concat());

    // A guest keeps the user's own QEMU when a later command does not have it in its PATH.
    lab.sh("PATH=/usr/own:$PATH /mnt/vswitchctl vm run --no-kvm -m16m --name=r2 /tmp/a.img -- -S");
    lab.ok(&["stop", "-t0", "r2"]);
    lab.ok(&["vm", "start", "r2"]);
}
