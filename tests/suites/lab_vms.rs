//! Labs with nodes of kind `vm`, which run real guests in QEMU.

use std::fs;

use vswitch_proto::api::SocketStatus;
use vswitch_tests::ctl::assert_says;
use vswitch_tests::guest;
use vswitch_tests::ssh::Ssh;
use vswitch_tests::terminal::{DETACH_KEYS, Terminal};
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Cluster, Lab};

const FILE: &str = "/tmp/x.clab.yml";

/// `linux` and `far` boot the test kernel on different hosts, and `sector` boots from the disk that all of them share.
const TOPOLOGY: &str = r#"
name: x
topology:
  kinds:
    vm: {disk: disk.qcow2}
  nodes:
    linux: {kind: vm, memory: 192MB, binds: ['initrd:/tmp/initrd'], cmd: "BOOT"}
    far:
      kind: vm
      host: host1
      memory: 192MB
      nic: virtio-no-rx-offload
      network-mode: none
      binds: ['initrd:/tmp/initrd']
      cmd: "BOOT"
    sector: {kind: vm, memory: 16MB, nic: e1000, network-mode: none, cmd: -accel tcg}
    peer: {exec: [ip addr add 192.0.2.2/24 dev eth1]}
  links:
    - endpoints: ['linux:eth2', 'peer:eth1']
    - endpoints: ['linux:eth3', 'far:eth0']
    - endpoints: ['sector:eth0', 'peer:eth2']
"#;

/// Returns a disk whose boot sector prints `#@` on the serial port.
fn disk() -> Vec<u8> {
    // mov dx, 0x3f8; mov al, '#'; out dx, al; mov al, '@'; out dx, al; hlt; jmp to the hlt
    let mut disk = vec![0xba, 0xf8, 0x03, 0xb0, b'#', 0xee, 0xb0, b'@', 0xee, 0xf4, 0xeb, 0xfd];
    disk.resize(1 << 20, 0);
    disk[510..512].copy_from_slice(&[0x55, 0xaa]);
    disk
}

/// Returns an empty qcow2 image of 1 MiB that has a backing file.
pub fn overlay(backing: &str) -> Vec<u8> {
    // The magic number, version 2, the place of the backing file's name, clusters of 64 KiB, the size, no encryption, an L1 table in
    // the second cluster, a refcount table in the third, and no snapshots.
    let header: [u32; 18] = [
        0x5146_49fb,
        2,
        0,
        512,
        backing.len() as u32,
        16,
        0,
        1 << 20,
        0,
        1,
        0,
        1 << 16,
        0,
        2 << 16,
        1,
        0,
        0,
        0,
    ];
    let mut image = header.map(u32::to_be_bytes).concat();
    image.resize(512, 0);
    image.extend(backing.bytes());
    image.resize(3 << 16, 0);
    image
}

/// Writes a disk that consists of four files in a directory that containers do not see. Two paths are symbolic links.
fn write_disk(lab: &Lab) {
    let descriptor =
        "version=1\nCID=1\nparentCID=ffffffff\ncreateType=\"monolithicFlat\"\nRW 2048 FLAT \"data,1\" 0\n";
    lab.sh(
        "mkdir /run/images; ln -s /run/images/data /run/images/data,1; ln -s /run/images/top /tmp/disk.qcow2",
    );
    for (path, content) in [
        ("/run/images/top", overlay("/run/images/beside.qcow2")),
        ("/run/images/beside.qcow2", overlay("base.vmdk")),
        ("/run/images/base.vmdk", descriptor.into()),
        ("/run/images/data", disk()),
    ] {
        fs::write(lab.path(path), content).unwrap();
    }
}

/// Waits until a node has booted Linux, and attaches to its console.
fn open_console(lab: &Lab, container: &str) -> Terminal {
    guest::wait_for_boot(lab, container, &["exit code 0"]);
    let console = Terminal::spawn(lab, &["vswitchctl", "attach", container]);
    wait_until("the console is attached", || console.is_cooked(), |is_cooked| !is_cooked);
    console
}

/// Checks that the guests on both hosts have the MTU of their link, and that TCP and fragmented packets pass between them.
fn check_link_between_hosts(near: &mut Terminal, other_host: &Lab) {
    let mut far = open_console(other_host, "clab-x-far");
    // The first bits are VIRTIO_NET_F_CSUM, GUEST_CSUM and CTRL_GUEST_OFFLOADS.
    for (console, features) in [(&mut far, "features 100"), (&mut *near, "features 110")] {
        console.type_keys("echo features $(cat /sys/class/net/eth0/device/features)\n");
        console.wait_for(features);
    }
    for (console, interface, host) in [(&mut far, "eth0", 2), (&mut *near, "eth3", 1)] {
        console.type_keys(&format!(
            "ip address add 198.51.100.{host}/24 dev {interface}; seq 30000 >/tmp/large; httpd -h /tmp; \
             ip link show {interface}\n"
        ));
        console.wait_for("mtu 1442");
    }
    for (console, other) in [(&mut far, "198.51.100.1"), (near, "198.51.100.2")] {
        console.type_keys(&format!(
            "until ping -c 1 -W 1 -s 3000 {other}; do :; done; wget -qO- http://{other}/large | cmp - /tmp/large; \
             echo downloaded\n"
        ));
        console.wait_for("downloaded");
    }
}

#[test]
fn guests_boot_and_have_their_console_address_and_links() {
    if !guest::is_available() {
        return;
    }
    let cluster = Cluster::joined(2);
    let (ssh, lab, other_host) = (Ssh::new(&cluster), &cluster.labs[0], &cluster.labs[1]);
    fs::write(lab.path(FILE), TOPOLOGY.replace("BOOT", &guest::boot_options(lab))).unwrap();
    write_disk(other_host);
    let refused = ssh.ctl(&["lab", "up", FILE]);
    assert_eq!(refused.code, 2, "{refused:?}");
    assert_says(&refused.stderr, &["node linux needs /tmp/disk.qcow2"]);
    write_disk(lab);
    let up = || ssh.ok(&["lab", "up", "--strict", FILE, "--format={{.node}} {{.kind}} {{.container_id}}"]);
    let nodes = up();
    assert_says(&nodes, &["linux vm ", "sector vm "]);
    wait_until("the disk boots", || lab.ok(&["logs", "clab-x-sector"]), |log| log.contains("#@"));
    let status = || lab.endpoint("clab-x-sector", "x-peer.eth2").socket.map(|socket| socket.status);
    wait_until("the stream is connected", status, |status| *status == Some(SocketStatus::Running));

    let mut console = open_console(lab, "clab-x-linux");
    console.type_keys(
        "ip address add 192.0.2.1/24 dev eth2; udhcpc -nq -O mtu -s /dhcp -i eth0; echo configured\n",
    );
    console.wait_for("configured");
    lab.wait_until_reaches("clab-x-peer", "192.0.2.1");
    lab.wait_until_reaches("clab-x-peer", "clab-x-linux");
    check_link_between_hosts(&mut console, other_host);
    console.type_keys(DETACH_KEYS);
    assert_eq!(console.wait(), 0);

    assert_says(
        &lab.fails(&["lab", "exec", "-t", FILE, "sector", "true"], 2),
        &["vswitchctl attach clab-x-sector"],
    );
    assert_eq!(up(), nodes);
    ssh.ok(&["lab", "down", FILE]);
    assert_eq!(lab.names(), Vec::<String>::new());
    for host in [lab, other_host] {
        assert_eq!(host.sh("find /tmp -path '*/vms-*'"), "");
    }
}
