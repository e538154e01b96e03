//! The first steps with a downloaded image: its format, its firmware and the login.

use std::fs;

use serde_json::json;
use vswitch_needs::Need;
use vswitch_tests::ctl::assert_says;
use vswitch_tests::guest;
use vswitch_tests::terminal::{DETACH_KEYS, Terminal};

use super::disks::{RUN, lab_with_counter, run};
use super::{FILE, files};

#[test]
fn files_that_are_no_images_are_refused_by_name() {
    let Some(lab) = lab_with_counter() else { return };
    for (command, kind) in [
        ("xz <a.img", "an xz file"),
        ("gzip <a.img", "a gzip file"),
        ("tar c a.img", "a tar archive"),
        ("echo ' <html>Not Found</html>'", "an HTML"),
        ("echo 404", "a text file"),
        (":", "an empty file"),
    ] {
        lab.sh(&format!("cd /tmp; {command} >file"));
        assert_says(&lab.fails(&["vm", "run", "/tmp/file"], 2), &["/tmp/file", kind]);
        assert_eq!(files(&lab), "");
    }
    let other = ["-v/tmp/a.img:/tmp/a.img", "/tmp/file", "--", "-drive", "file=/tmp/a.img,format=raw"];
    assert_says(&run(&lab, "r1", &other, "A1"), &["warning: r1 does not get your SSH keys"]);
    lab.sh("truncate -s 2M /tmp/file");
    assert_says(&lab.fails(&["vm", "run", "--disk-size=1m", "/tmp/file"], 2), &["at least 2 MiB"]);
    lab.ok(&[&RUN, &["--name=blank", "--network=none", "/tmp/file"][..]].concat());
    guest::wait_for_boot(&lab, "blank", &["not a bootable disk"]);
}

/// Returns a disk whose only partition is an EFI system partition, with a program that prints `#@` on the serial port.
fn uefi_disk() -> Vec<u8> {
    let mut disk = vec![0; 1 << 20];
    let mut put = |sector: usize, at: usize, bytes: &[u8]| {
        disk[sector * 512 + at..][..bytes.len()].copy_from_slice(bytes);
    };
    put(0, 450, &[0xef, 0, 0, 0, 1, 0, 0, 0, 200]);
    // FAT12 with 200 sectors, one sector for each cluster, one table and 16 root entries. Cluster 2 is in sector 4 of the disk.
    put(1, 0, b"\xeb\x3c\x90        \0\x02\x01\x01\0\x01\x10\0\xc8\0\xf8\x01\0");
    (0..2).for_each(|sector| put(sector, 510, &[0x55, 0xaa]));
    put(2, 0, b"\xf8\xff\xff\xff\xff\xff\x05\xf0\xff");
    for (cluster, entry) in [(2, b"EFI        \x10"), (3, b"BOOT       \x10"), (4, b"BOOTX64 EFI\x20")] {
        put(cluster + 1, 0, entry);
        put(cluster + 1, 26, &[cluster as u8, 0, 0, if cluster == 4 { 4 } else { 0 }]);
    }
    // The headers of a PE32+ application whose only section is its second sector.
    put(6, 0, b"MZ");
    put(6, 60, b"\x40\0\0\0PE\0\0\x64\x86\x01");
    put(6, 84, b"\xf0\0\x22\0\x0b\x02");
    let fields = [
        (104, 512),
        (120, 512),
        (124, 512),
        (144, 1024),
        (148, 512),
        (156, 10),
        (196, 16),
        (364, 0x6000_0020),
    ];
    for (at, value) in fields.into_iter().chain([336, 340, 344, 348].map(|at| (at, 512_u32))) {
        put(6, at, &value.to_le_bytes());
    }
    put(7, 0, b"\x66\xba\xf8\x03\xb0#\xee\xb0@\xee\xfa\xf4");
    disk
}

#[test]
fn an_image_with_only_an_efi_partition_boots_with_ovmf() {
    let Some(lab) = lab_with_counter().filter(|_| Need::Installed("/usr/share/OVMF").check()) else { return };
    fs::write(lab.path("/tmp/a.img"), uefi_disk()).unwrap();
    let run = ["vm", "run", "--name=r1", "--no-kvm", "-m128m", "/tmp/a.img"];
    lab.sh("mount -t tmpfs none /usr/share/OVMF");
    assert_says(&lab.fails(&run, 1), &["needs UEFI", "package ovmf"]);
    assert_eq!(files(&lab), "");
    lab.sh("umount /usr/share/OVMF");
    lab.ok(&run);
    assert_says(&guest::wait_for_boot(&lab, "r1", &["#@", "PXE"]), &["#@"]);
}

#[test]
fn the_backup_of_a_uefi_guest_keeps_its_variables() {
    let Some(lab) = lab_with_counter().filter(|_| Need::Installed("/usr/share/OVMF").check()) else { return };
    fs::write(lab.path("/tmp/a.img"), uefi_disk()).unwrap();
    lab.ok(&["vm", "run", "--name=r1", "--no-kvm", "-m128m", "/tmp/a.img"]);
    // By now, the firmware has stored its boot entries.
    guest::wait_for_boot(&lab, "r1", &["#@", "PXE"]);
    lab.ok(&["stop", "-t0", "r1"]);
    lab.sh("cp -a /tmp/vswitch-labs/.vms-*/* /tmp/backup");
    lab.ok(&["vm", "rm", "r1"]);
    let checksums =
        |directory: &str| lab.sh(&format!("cd {directory}/disk; cksum uefi-code.fd uefi-variables.fd"));
    // The guest is paused, so that it cannot change its variables.
    lab.ok(&["vm", "run", "--name=blank", "--no-kvm", "-m128m", "/tmp/a.img", "--", "-S"]);
    lab.ok(&["vm", "run", "/tmp/backup", "--", "-S"]);
    let [blank, restored] =
        ["blank", "r1"].map(|vm| checksums(&lab.inspect(vm).config.labels["vm.directory"]));
    assert_ne!(restored, blank);
    assert_eq!(restored, checksums("/tmp/backup"));

    lab.sh("mount -t tmpfs none /usr/share/OVMF");
    lab.ok(&["vm", "run", "--name=r2", "/tmp/backup"]);
    assert_says(&guest::wait_for_boot(&lab, "r2", &["#@", "PXE"]), &["#@"]);
    lab.sh("ln -sf /tmp/a.img /tmp/backup/disk/uefi-variables.fd");
    assert_says(&lab.fails(&["vm", "run", "--name=r3", "/tmp/backup"], 1), &["not a regular file"]);
}

const OPENSSH: &str = "/var/cache/vswitch/openssh";

/// Adds the SSH server from the current directory to the guest's files.
const ADD_SERVER: &str = r#"
programs=$(find usr -type f -name 'sshd*' -perm -100)
cp --parents $programs /tmp/guest
libraries=$(LD_LIBRARY_PATH=$PWD/usr/lib/x86_64-linux-gnu ldd $programs | grep -o '/[^ ]* (' | tr -d '(' | sort -u)
mkdir -p /tmp/guest/lib64 /tmp/guest/etc /tmp/guest/run/sshd; cd /tmp/guest
cp $libraries lib64; ln -s lib64 lib
printf 'root:*:0:0::/:/bin/sh\nsshd:*:9:9::/:/bin/false\n' >etc/passwd
ssh-keygen -q -t ed25519 -N '' -f host-key
"#;

/// Lets the keys from the seed log in, as cloud-init would.
const ON_BOOT: &str = r#"
mount -t vfat -o ro "$(findfs LABEL=CIDATA)" /tmp
grep -o 'ssh-[^"]*' /tmp/meta-data >/keys
udhcpc -q -T 1 -A 1 -s /dhcp
/usr/sbin/sshd -f /dev/null -h /host-key -o AuthorizedKeysFile=/keys -o StrictModes=no -o KexAlgorithms=curve25519-sha256 \
    -o 'Subsystem sftp internal-sftp'
"#;

/// Logs in with six unknown keys in the agent, and with settings for all hosts.
const LOG_IN: &str = r#"
cd /tmp
for key in 1 2 3 4 5 6; do ssh-keygen -q -t ed25519 -N '' -f key$key; ssh-add -q key$key; done
printf 'Host *\nRemoteCommand tmux\nRequestTTY force\n' >all; mount --bind all /etc/ssh/ssh_config
/mnt/vswitchctl vm ssh-config n >config
echo copied >file; scp -F config file clab-x-n:/file
/mnt/vswitchctl vm ssh n cat /file
ssh -F clab-x/ssh-config "$(sed -n 's/.*ansible_host: //p' clab-x/ansible-inventory.yml)" cat /file
"#;

#[test]
fn ssh_and_scp_reach_a_guest_whose_network_was_replaced() {
    let Some(lab) = lab_with_counter().filter(|_| Need::Installed(OPENSSH).check()) else { return };
    guest::add_disk_drivers(&lab, ON_BOOT);
    lab.sh(&format!("cd {OPENSSH}\n{ADD_SERVER}"));
    let node = json!({"kind": "vm", "disk": "a.img", "memory": "256MB", "binds": ["initrd:/tmp/initrd"], "cmd": guest::boot_options(&lab)});
    let file = json!({"name": "x", "mgmt": {"network": "net"}, "topology": {"nodes": {"n": node}}});
    fs::write(lab.path(FILE), file.to_string()).unwrap();
    lab.ok(&["lab", "up", FILE]);
    assert_says(
        &lab.sh("cat /tmp/clab-x/*.yml"),
        &[r#"ansible_ssh_common_args: "-F /tmp/clab-x/ssh-config""#],
    );
    let before = lab.mac("n", "net");
    lab.sh("PATH=/mnt; vswitchctl vm stop -t0 n; for step in 'rm net' 'disconnect net n' 'create net' 'connect net n'; do vswitchctl network $step; done");
    lab.ok(&["vm", "start", "n"]);
    assert_ne!(lab.mac("n", "net"), before);
    let mut console = Terminal::spawn(&lab, &["vswitchctl", "vm", "console", "n"]);
    guest::wait_for_boot(&lab, "n", &["exit code 0"]);
    console.type_keys("echo $((6 * 7))!\n");
    console.wait_for("42!");
    console.type_keys(DETACH_KEYS);
    assert_eq!(console.wait(), 0);
    assert_eq!(lab.run(&["ssh-agent", "sh", "-ec", LOG_IN]).succeeded("the logins"), "copied\ncopied\n");
    vswitch_tests::wait::wait_until("the relays are gone", || lab.names(), |names| names.len() == 1);
}
