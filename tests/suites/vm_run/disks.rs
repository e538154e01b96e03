//! A guest keeps its data while everything around its disk changes.

use std::fs;

use serde_json::json;
use vswitch_tests::ctl::assert_says;
use vswitch_tests::lab::DATA_DIR;
use vswitch_tests::process::Process;
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Host, Lab, guest};

use super::files;

pub const RUN: [&str; 4] = ["vm", "run", "--no-kvm", "-m16m"];

/// Writes an image whose boot sector counts its boots on the disk. With the tag `A`, it prints `{A1}`, then `{A2}` and so on.
pub fn write_counter(host: &Host, path: &str, tag: char) {
    let code: [&[u8]; 6] = [
        b"\x31\xc0\x8e\xd8\xbe\x00\x7d", // ds = 0, si = the disk address packet
        b"\xb4\x42\xcd\x13",             // read the sector
        b"\xfe\x06\x02\x80",             // increment its third byte
        b"\xb8\x00\x43\xcd\x13",         // write it back
        b"\xba\xf8\x03\xbe\x00\x80\xb9\x04\x00\xf3\x6e", // send four bytes to the serial port
        b"\xfa\xf4",                     // halt
    ];
    let mut disk = code.concat();
    disk.resize(1 << 20, 0);
    // The packet asks for sector 1024 at the address 0x8000.
    disk[256..266].copy_from_slice(&[16, 0, 1, 0, 0, 0x80, 0, 0, 0, 4]);
    disk[510..512].copy_from_slice(&[0x55, 0xaa]);
    disk[1 << 19..][..4].copy_from_slice(format!("{{{tag}0}}").as_bytes());
    fs::write(host.path(path), disk).unwrap();
}

pub fn lab_with_counter() -> Option<Lab> {
    guest::is_available().then(Lab::new).inspect(|lab| write_counter(lab, "/tmp/a.img", 'A'))
}

pub fn write_topology(host: &Host, folder: &str, disk: &str) {
    let node = json!({"kind": "vm", "disk": disk, "disk-size": "2GB", "memory": "16MB", "kvm": false});
    let file = json!({"name": "x", "topology": {"nodes": {"n": node}}});
    fs::write(host.path(format!("{folder}/x.clab.yml")), file.to_string()).unwrap();
}

pub fn wait_for_count(lab: &Lab, vm: &str, count: &str) {
    let count = format!("{{{count}}}");
    wait_until(&format!("{vm} prints {count}"), || lab.ok(&["logs", vm]), |log| log.ends_with(&count));
}

/// Runs a command that boots a guest, checks the guest's count, and cuts its power. Returns the command's messages and QEMU's options.
pub fn boot(lab: &Lab, command: &[&str], vm: &str, count: &str) -> String {
    let output = lab.ctl(command);
    assert_eq!(output.code, 0, "{command:?}: {output:?}");
    wait_for_count(lab, vm, count);
    let options = lab.sh(&format!("pgrep -aP {}", lab.inspect(vm).state.pid));
    lab.ok(&["vm", "stop", "-t0", vm]);
    output.stderr + &options
}

pub fn run(lab: &Lab, name: &str, arguments: &[&str], count: &str) -> String {
    boot(lab, &[&RUN, &["--name", name][..], arguments].concat(), name, count)
}

fn disks(lab: &Lab) -> String {
    lab.sh("/mnt/vswitchctl vm disk ls --format '{{.Name}} {{.Status}} {{.Size}}' | sort")
}

#[test]
fn a_guest_outlives_its_image_and_gets_new_hardware() {
    let Some(lab) = lab_with_counter() else { return };
    lab.ok(&["network", "create", "net"]);
    run(&lab, "r1", &["/tmp/a.img"], "A1");
    lab.sh("cp /tmp/a.img /tmp/b.img");
    run(&lab, "r2", &["--disk-size=1g", "--network=net", "/tmp/b.img"], "A1");
    assert_eq!(disks(&lab), "r1 attached 20.0GiB\nr2 attached 1.0GiB\n");
    assert_eq!(lab.sh("rm /tmp/?.img; stat -c %h /tmp/vswitch-labs/.vms-*/*/disk/image"), "2\n2\n");
    lab.ok(&["vm", "rm", "r1"]);
    assert_says(&lab.fails(&["update", "--disk-size=5m", "r2"], 2), &["cannot shrink", "1024 MiB"]);
    lab.ok(&["update", "--disk-size=3g", "--cpus=2", "-m32m", "r2"]);
    lab.ok(&["network", "disconnect", "net", "r2"]);
    lab.ok(&["network", "connect", "--interface=up0", "bridge", "r2"]);
    assert_says(&boot(&lab, &["vm", "start", "r2"], "r2", "A2"), &["-smp 2", "-m 32M", "up0.sock"]);
    assert_eq!(disks(&lab), "r2 attached 3.0GiB\n");

    lab.sh(r#"sed -i 's/"format": 1/"format": 2/' /tmp/vswitch-labs/.vms-*/*/disk/vm.json"#);
    for verb in ["start", "restart"] {
        let refused = lab.ctl(&[verb, "r2"]);
        assert_eq!(refused.code, 1);
        assert_says(&refused.stderr, &["QEMU of r2 did not start", "has format 2"]);
    }
    lab.ok(&["vm", "rm", "r2"]);
    assert_eq!(files(&lab), "");
}

#[test]
fn a_guest_starts_after_vswitchctl_and_qemu_have_moved() {
    let Some(lab) = lab_with_counter() else { return };
    // The user's QEMU says that it is version 10.2, and accepts only that version's spelling.
    lab.sh(r#"mkdir /tmp/bin; cd /tmp/bin; cp /mnt/vswitchctl .; cat >qemu-system-x86_64 <<END
#!/bin/bash
case "\$*" in --version) exec echo 10.2.0;; *reconnect=*) exit 1;; esac
set -- "\${@/,reconnect-ms=100}"
exec $(command -v qemu-system-x86_64) -name own "\${@/rx_queue_size=1024/vectors=0}"
END
chmod +x *; PATH=/tmp/bin:$PATH vswitchctl vm run --name r1 --no-kvm -m16m /tmp/a.img"#);
    wait_for_count(&lab, "r1", "A1");
    assert_says(&lab.ok(&["top", "r1"]), &["-name own"]);
    lab.sh("rm -r /tmp/bin");
    assert_eq!(lab.http("POST", "/v1/containers/r1/restart?timeout_s=0", "").status / 100, 2);
    wait_for_count(&lab, "r1", "A2");
}

#[test]
fn a_disk_without_a_machine_is_listed_reused_and_removed() {
    let Some(lab) = lab_with_counter() else { return };
    run(&lab, "first", &["--cpus=3", "/tmp/a.img"], "A1");
    lab.ok(&["rename", "first", "r1"]);
    let directory = &*lab.inspect("r1").config.labels["vm.directory"].clone();
    for command in [&["vm", "disk", "rm", directory][..], &["vm", "run", "--name=other", directory]] {
        assert_says(&lab.fails(command, 4), &["belongs to r1"]);
    }
    lab.http("DELETE", "/v1/containers/r1", "");
    assert_says(&lab.ctl(&["vm", "ls"]).stderr, &["vm disk ls"]);
    lab.fails(&["vm", "run", "--rm", "--name=bad", directory, "--", "-no-such-option"], 1);
    assert_eq!(disks(&lab), "r1 unused 20.0GiB\n");
    assert_says(&boot(&lab, &["vm", "run", directory], "r1", "A2"), &["-smp 3"]);
    lab.sh(&format!("cp -a {directory} /tmp/backup"));
    lab.http("DELETE", "/v1/containers/r1", "");
    lab.fails(&["vm", "disk", "rm", "/tmp/backup"], 3);
    lab.ok(&["vm", "disk", "rm", directory]);
    assert_eq!(files(&lab), "");
    boot(&lab, &["vm", "run", "/tmp/backup"], "r1", "A3");
    lab.sh("rm -r /tmp/backup");
    boot(&lab, &["start", "r1"], "r1", "A4");
}

#[test]
fn a_node_keeps_its_disk_when_its_folder_or_image_is_renamed() {
    let Some(lab) = lab_with_counter() else { return };
    let up = |script: &str, folder: &str, image: &str, count: &str| {
        lab.sh(&format!("cd /tmp; {script}"));
        write_topology(&lab, folder, image);
        boot(&lab, &["lab", "up", folder], "n", count)
    };
    write_counter(&lab, "/tmp/b.img", 'B');
    up("mkdir one; mv ?.img one", "/tmp/one", "a.img", "A1");
    lab.sh("mv /tmp/one /tmp/two");
    for command in [&["lab", "down", "/tmp/two"][..], &["lab", "up", "--reconfigure", "/tmp/two"]] {
        assert_says(&lab.fails(command, 4), &["a plain 'lab up'"]);
    }
    up("mv two/a.img two/c.img", "/tmp/two", "c.img", "A2");
    assert_says(&up("", "/tmp/two", "b.img", "B1"), &["another image", "old disk stays in"]);
    assert_eq!(disks(&lab), "clab-x-n attached 2.0GiB\nclab-x-n unused 2.0GiB\n");
    up("", "/tmp/two", "c.img", "A3");
    assert_says(&up("cp two/b.img two/c.img", "/tmp/two", "c.img", "A4"), &["has changed", "keeps its disk"]);
    write_counter(&lab, "/tmp/two/c.img", 'C');
    up("", "/tmp/two", "b.img", "B2");
    up("", "/tmp/two", "c.img", "A5");
    lab.sh("rm /tmp/two/c.img");
    assert_says(&lab.fails(&["lab", "up", "--reconfigure", "/tmp/two"], 2), &["needs /tmp/two/c.img"]);
    assert_says(&up("", "/tmp/two", "c.img", "A6"), &["is missing"]);
    lab.ok(&["lab", "down", "/tmp/two"]);
    assert_eq!(files(&lab), "");
}

#[test]
fn a_failed_copy_leaves_nothing_behind() {
    let Some(lab) = lab_with_counter() else { return };
    lab.sh("cd /tmp; mkdir -p vswitch-labs; mount -t tmpfs -o size=4m none vswitch-labs; cp a.img big; yes | head -c 32M >>big");
    write_topology(&lab, "/tmp", "big");
    let commands =
        [&["vswitchctl", "vm", "run", "--no-kvm", "/tmp/big"][..], &["vswitchctl", "lab", "up", "/tmp"]];
    for command in commands {
        assert_says(&lab.run(command).stderr, &["cannot copy the image /tmp/big", "No space left"]);
        assert_eq!((lab.names().len(), files(&lab)), (0, String::new()));
    }
    // This QEMU never gets the command that follows the copy, so the signal always finds an unfinished disk.
    lab.sh(r#"umount /tmp/vswitch-labs; mkdir /tmp/bin; cd /tmp/bin
        printf '#!/bin/sh\ngrep --line-buffered -v blockdev-create | %s "$@"' $(command -v qemu-system-x86_64) >qemu-system-x86_64
        chmod +x *"#);
    for (command, signal) in [(commands[0], "INT"), (commands[1], "INT"), (commands[0], "KILL")] {
        let mut copying =
            Process::spawn(&lab, &[&["env", "PATH=/tmp/bin:/mnt:/usr/bin:/bin"], command].concat());
        wait_until("the copy begins", || files(&lab), |files| files.contains("draft/image"));
        copying.signal(signal);
        let code = copying.wait();
        if signal == "KILL" {
            run(&lab, "next", &["/tmp/a.img"], "A1");
            lab.ok(&["vm", "rm", "next"]);
        } else {
            assert!(code == 130 && copying.output().contains("interrupted"), "{code} {}", copying.output());
        }
        assert_eq!((lab.names().len(), files(&lab)), (0, String::new()));
    }
}

/// The archive has what commit d801b1a3 stored for three guests that had booted once, on a host with the machine ID 1: `r1` with many
/// flags, `auto` with `--restart always`, and the lab in `/tmp/lab`. Its vswitchctl was in `/tmp/old`.
#[test]
fn disks_in_the_old_format_are_taken_over() {
    if !guest::is_available() {
        return;
    }
    let mut lab = Lab::without_daemon(Host::with_own_files(), &[]);
    lab.sh(&format!("mkdir -p -m 700 {DATA_DIR}; echo 1 >/etc/machine-id"));
    lab.run_with_input(&["tar", "-C", "/tmp", "-xz"], include_bytes!("format0.tar.gz")).succeeded("tar");
    lab.start();
    // vswitchd starts a guest whose disk no command has converted yet.
    lab.http("POST", "/v1/containers/auto/start", "");
    wait_for_count(&lab, "auto", "A2");
    boot(&lab, &["restart", "-t0", "auto"], "auto", "A3");

    lab.sh("touch -d @5 /tmp/a.img");
    let refused = lab.ctl(&["start", "r1"]);
    assert!(refused.code == 1 && refused.stderr.contains("touch -d @"), "{refused:?}");
    lab.sh("touch -d @$(cut -d- -f2 /tmp/vswitch-labs/.vms-*/*/*.version | head -1) /tmp/a.img");
    lab.ok(&["start", "r1"]);
    wait_for_count(&lab, "r1", "A2");
    lab.exec_ok("r1", &["sh", "-c", "cd /run/vswitch-guest/disk && ! touch image && ! rm known_hosts"]);
    let directory = &lab.inspect("r1").config.labels["vm.directory"];
    for name in ["meta-data", "user-data", "network-config"] {
        let seed = lab.exec_ok("r1", &["cat", &format!("/run/vswitch-guest/seed/{name}")]);
        // The DHCP client ID is the only addition. It must not change the instance ID in meta-data.
        let old = lab.sh(&format!("cat {directory}/seed/{name}"));
        assert_eq!(seed, old.replace("\"dhcp4\"", "\"dhcp-identifier\": \"mac\",\n      \"dhcp4\""));
    }
    lab.sh("rm /tmp/a.img; mv /tmp/lab /tmp/renamed");
    let options = boot(&lab, &["restart", "-t0", "r1"], "r1", "A3");
    assert_says(&options, &["-smp 2", "-m 24M", "guest_csum=off", "-name mine"]);
    boot(&lab, &["lab", "up", "/tmp/renamed"], "n", "A2");
    lab.sh("rm /tmp/renamed/a.img");
    boot(&lab, &["start", "n"], "n", "A3");
    lab.ok(&["lab", "down", "/tmp/renamed"]);
    lab.ok(&["vm", "rm", "r1", "auto"]);
    assert_eq!(files(&lab), "");
}

#[test]
fn the_holes_of_an_image_are_not_read() {
    let Some(lab) = lab_with_counter() else { return };
    lab.sh("cd /tmp; truncate -s 4G a.img; printf end | dd of=a.img bs=1 seek=3000000001 conv=notrunc");
    // The counters of a shell include the children that it has waited for.
    let read = lab.sh("/mnt/vswitchctl vm run --no-kvm -m16m --name=r1 /tmp/a.img >/dev/null; sed -n 's/rchar: //p' /proc/$$/io");
    assert!(read.trim().parse::<u64>().unwrap() < 64 << 20, "{read}");
    wait_for_count(&lab, "r1", "A1");
    let copy = "/tmp/vswitch-labs/.vms-*/*/disk/image";
    assert_eq!(
        lab.sh(&format!("stat -c %s {copy}; tail -c +3000000002 {copy} | head -c 3")),
        "4294967296\nend"
    );

    // Images are the same whether their zeros are holes or data, and differ if their data is in another place.
    write_counter(&lab, "/tmp/b.img", 'B');
    lab.sh("cd /tmp; cp --sparse=always b.img c.img; cp c.img d.img; cp c.img e.img
        printf x | dd of=d.img bs=256K seek=1 conv=notrunc; printf x | dd of=e.img bs=256K seek=3 conv=notrunc");
    ["b", "c", "d", "e"]
        .into_iter()
        .for_each(|name| _ = run(&lab, name, &[&format!("/tmp/{name}.img")], "B1"));
    assert_eq!(lab.sh(&format!("stat -c %h {copy} | sort | xargs")), "1 1 1 2 2\n");
}

#[test]
fn a_backing_chain_above_the_size_limit_is_refused() {
    let Some(lab) = lab_with_counter() else { return };
    let descriptor = "version=1\nCID=1\nparentCID=ffffffff\ncreateType=\"monolithicFlat\"\n";
    let extents = format!("RW {} FLAT \"a.img\" 0\n", 1_u64 << 31).repeat(65);
    fs::write(lab.path("/tmp/large.vmdk"), format!("{descriptor}{extents}")).unwrap();
    write_topology(&lab, "/tmp", "large.vmdk");
    for command in [&["vm", "run", "/tmp/large.vmdk"][..], &["lab", "up", "/tmp"]] {
        assert_says(&lab.fails(command, 2), &["/tmp/large.vmdk", "limit of 64 TiB"]);
        assert_eq!(files(&lab), "");
    }
}

#[test]
fn a_node_recognizes_its_image_by_a_digest_of_every_byte() {
    let Some(lab) = lab_with_counter() else { return };
    write_topology(&lab, "/tmp", "a.img");
    boot(&lab, &["lab", "up", "/tmp"], "n", "A1");
    // Version 0.4.0 stored this digest of the image and its size.
    lab.sh(r#"cd /tmp; digest=$({ cat a.img; printf '\0\0\020\0\0\0\0\0'; } | sha256sum | cut -c -64)
        sed -i "s/[0-9a-f]*-sparse/$digest/" vswitch-labs/x/*/*/origin.json vswitch-labs/x/*/*/disk/vm.json
        mv a.img c.img"#);
    write_counter(&lab, "/tmp/b.img", 'B');
    for (image, count) in [("c.img", "A2"), ("b.img", "B1"), ("d.img", "A3")] {
        lab.sh("cp /tmp/c.img /tmp/d.img");
        write_topology(&lab, "/tmp", image);
        boot(&lab, &["lab", "up", "/tmp"], "n", count);
    }
}

#[test]
fn qemu_ends_when_vm_run_is_killed_during_the_copy() {
    let Some(lab) = lab_with_counter() else { return };
    // This QEMU never gets the command that follows the copy, so the signal always finds it running.
    lab.sh(r#"mkdir /tmp/bin; cd /tmp/bin
        printf '#!/bin/bash\nexec %s "$@" < <(grep --line-buffered -v blockdev-create)' $(command -v qemu-system-x86_64) >qemu-system-x86_64
        chmod +x *"#);
    let mut copying = Process::spawn(
        &lab,
        &["env", "PATH=/tmp/bin:/mnt:/usr/bin:/bin", "vswitchctl", "vm", "run", "/tmp/a.img"],
    );
    wait_until("the copy begins", || files(&lab), |files| files.contains("draft/image"));
    let qemu = || lab.run(&["pgrep", "-a", "qemu-system"]).stdout;
    assert_says(&qemu(), &["/tmp/a.img"]);
    copying.signal("KILL");
    copying.wait();
    wait_until("QEMU ends", qemu, String::is_empty);
}
