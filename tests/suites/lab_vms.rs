//! Labs with nodes of kind `vm`, which run real guests in QEMU.

use std::fs;

use vswitch_proto::api::SocketStatus;
use vswitch_tests::Lab;
use vswitch_tests::ctl::assert_says;
use vswitch_tests::guest;
use vswitch_tests::terminal::{DETACH_KEYS, Terminal};
use vswitch_tests::wait::wait_until;

const FILE: &str = "/tmp/x.clab.yml";

/// `linux` boots the test kernel, and `sector` boots from the disk that both share.
const TOPOLOGY: &str = r#"
name: x
topology:
  kinds:
    vm: {disk: disk.raw}
  nodes:
    linux: {kind: vm, memory: 192MB, binds: ['initrd:/tmp/initrd'], cmd: "BOOT"}
    sector: {kind: vm, memory: 16MB, nic: e1000, network-mode: none, cmd: -accel tcg}
    peer: {exec: [ip addr add 192.0.2.2/24 dev eth1]}
  links:
    - endpoints: ['linux:eth2', 'peer:eth1']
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

#[test]
fn guests_boot_and_have_their_console_address_and_links() {
    if !guest::is_available() {
        return;
    }
    let lab = Lab::new();
    fs::write(lab.path(FILE), TOPOLOGY.replace("BOOT", &guest::boot_options(&lab))).unwrap();
    assert_says(&lab.fails(&["lab", "up", FILE], 2), &["node linux needs /tmp/disk.raw"]);
    fs::write(lab.path("/tmp/disk.raw"), disk()).unwrap();
    let up = || lab.ok(&["lab", "up", "--strict", FILE, "--format={{.node}} {{.kind}} {{.container_id}}"]);
    let nodes = up();
    assert_says(&nodes, &["linux vm ", "sector vm "]);
    wait_until("the disk boots", || lab.ok(&["logs", "clab-x-sector"]), |log| log.contains("#@"));
    let status = || lab.endpoint("clab-x-sector", "x-peer.eth2").socket.map(|socket| socket.status);
    wait_until("the stream is connected", status, |status| *status == Some(SocketStatus::Running));

    wait_until("Linux boots", || lab.ok(&["logs", "clab-x-linux"]), |log| log.contains("exit code 0"));
    let mut console = Terminal::spawn(&lab, &["vswitchctl", "attach", "clab-x-linux"]);
    wait_until("the console is attached", || console.is_cooked(), |is_cooked| !is_cooked);
    console.type_keys(
        "ip address add 192.0.2.1/24 dev eth2; udhcpc -nq -O mtu -s /dhcp -i eth0; echo configured\n",
    );
    console.wait_for("configured");
    lab.wait_until_reaches("clab-x-peer", "192.0.2.1");
    lab.wait_until_reaches("clab-x-peer", "clab-x-linux");
    console.type_keys(DETACH_KEYS);
    assert_eq!(console.wait(), 0);

    assert_says(
        &lab.fails(&["lab", "exec", "-t", FILE, "linux", "true"], 2),
        &["vswitchctl attach clab-x-linux"],
    );
    assert_eq!(up(), nodes);
    lab.ok(&["lab", "down", FILE]);
    assert_eq!(lab.names(), Vec::<String>::new());
}
