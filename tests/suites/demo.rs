//! Tests the check with which `make demo` verifies that it left nothing behind.

vswitch_needs::needs!(Namespaces);

use std::path::Path;
use std::process::Command;

#[test]
fn the_demo_misses_no_mount_that_another_program_removes() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let said_after = |change: &str| {
        let script = format!(
            "set -euo pipefail; data=/nowhere; mount -t tmpfs before /mnt; mkdir -p /mnt/a/b
             mount -t tmpfs inner /mnt/a/b; . tests/demo/telling; {change}; nothing_left"
        );
        let demo =
            Command::new("packaging/lab").args(["bash", "-c", &script]).current_dir(root).output().unwrap();
        (demo.status.success(), String::from_utf8(demo.stderr).unwrap())
    };
    assert_eq!(said_after("umount -l /mnt"), (true, String::new()));
    assert_eq!(said_after("mv /mnt/a /mnt/renamed"), (true, String::new()));
    let (is_clean, message) = said_after("umount -l /mnt; mount -t tmpfs own /opt");
    assert!(
        !is_clean && message.starts_with("demo: mounts were left behind: ") && message.contains("/opt"),
        "{message}"
    );
    let (is_clean, message) = said_after("ip link add left0 type veth peer name left1");
    assert!(!is_clean && message.contains("interfaces were left behind"), "{message}");
}
