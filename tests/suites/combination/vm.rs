//! A real guest of `vm run`, which serves its user data on a published port.
//!
//! No command changes it, but it goes through all faults of its host and must pass every check.

use std::fs;

use anyhow::ensure;
use vswitch_tests::cluster::address;
use vswitch_tests::wait::eventually;
use vswitch_tests::{Host, Lab, guest};

use super::hosts::HostId;

/// Name of the virtual machine and of its network.
pub const NAME: &str = "qemu";

const PORT: u16 = 7080;

const ON_BOOT: &str = r#"
mount -t vfat -o ro "$(findfs LABEL=CIDATA)" /tmp
echo booted
udhcpc -q -T 1 -A 1 -s /dhcp
httpd -h /tmp
"#;

pub struct Vm {
    pub host: HostId,
    user_data: String,
}

impl Vm {
    /// Returns `None` if guests cannot run on this machine.
    pub fn boot(host: HostId, lab: &Lab) -> Option<Vm> {
        guest::is_available().then(|| guest::add_disk_drivers(lab, ON_BOOT))?;
        // The text fills many full-size packets.
        let user_data: String = (0..8000).map(|line| format!("# {line}\n")).collect();
        fs::write(lab.path("/tmp/user-data"), &user_data).unwrap();
        fs::write(lab.path("/tmp/image"), vec![0; 1 << 20]).unwrap();
        lab.ok(&["network", "create", "--subnet=198.19.0.0/24", NAME]);
        let options = guest::boot_options(lab).replace("-accel tcg ", "");
        lab.sh(&format!(
            "/mnt/vswitchctl vm run --name {NAME} --network {NAME} -p {PORT}:80 --restart always --cpus 1 -m 192m --no-kvm \
             --user-data /tmp/user-data -v /tmp/initrd:/tmp/initrd /tmp/image -- {options}"
        ));
        fs::remove_file(lab.path("/tmp/image")).unwrap();
        Some(Vm { host, user_data })
    }

    pub fn check(&self, lab: &Lab, client: &Host) {
        guest::wait_for_boot(lab, NAME, &["booted"]);
        let url = format!("http://{}:{PORT}/user-data", address(self.host));
        eventually("the guest serves its user data", || {
            let output = client.run(&["curl", "-fsS", "--noproxy", "*", "--max-time", "20", &url]);
            ensure!(output.stdout == self.user_data, "{} bytes: {}", output.stdout.len(), output.stderr);
            Ok(())
        });
    }

    pub fn remove(lab: &Lab) {
        assert_eq!(lab.inspect(NAME).restart_count, 0, "the guest survives all faults");
        lab.ok(&["vm", "rm", "-f", NAME]);
        lab.ok(&["network", "rm", NAME]);
    }
}
