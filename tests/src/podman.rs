//! A machine with Podman, which uses the daemon for container networking.
//!
//! Podman 4 calls the plugin through CNI, and Podman 5 through netavark. The containers use a busybox root file system, Podman's
//! data is under `/tmp`, and the containers' cgroup is removed with the machine.

use std::ops::{Deref, DerefMut};

use vswitch_needs::Need;

use crate::control_group::ControlGroup;
use crate::docker::IMAGE_FILES;
use crate::process::Output;
use crate::{Host, Lab};

/// Script that writes the settings common to Podman 4 and 5 (containers.conf(5)).
const SETTINGS: &str = r#"
mkdir -p /tmp/plugins /tmp/networks
ln -sf /mnt/vswitch-cni /mnt/vswitch-netavark /tmp/plugins
cat >/tmp/containers.conf <<END
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "none"
[containers]
log_driver = "k8s-file"
pids_limit = 0
[network]
network_config_dir = "/tmp/networks"
END
"#;

const CNI: &str = r#"
ln -s vswitch-cni /tmp/plugins/vswitch
cat >>/tmp/containers.conf <<END
network_backend = "cni"
cni_plugin_dirs = ["/tmp/plugins", "/usr/lib/cni"]
END
"#;

/// Script that adds the settings for Podman 5. Test machines may lack the firewall tools that Podman's own networks would use.
const NETAVARK: &str = r#"
ln -s vswitch-netavark /tmp/plugins/vswitch
cat >>/tmp/containers.conf <<END
network_backend = "netavark"
netavark_plugin_dirs = ["/tmp/plugins"]
firewall_driver = "none"
END
"#;

/// Script that configures rootless Podman, whose containers run without cgroups.
pub const ROOTLESS: &str = r#"
mount -t cgroup2 none /sys/fs/cgroup
chmod -R a+rX /tmp/plugins /tmp/image
sed -i 's/^runtime = .*/runtime = "crun"/; s/^log_driver/cgroups = "disabled"\nlog_driver/; /^network_config_dir/d' \
    /tmp/containers.conf
"#;

/// A [`Lab`] with Podman.
pub struct Podman {
    lab: Lab,
    group: ControlGroup,
    has_netavark: bool,
}

impl Podman {
    /// Creates a machine with this distribution's Podman, which uses CNI. Returns `None` if that Podman is too new for CNI.
    pub fn with_cni() -> Option<Podman> {
        Podman::check_cni().then(|| Podman::beside(Lab::new(), false))
    }

    /// Returns whether this distribution's Podman supports CNI. If it does not, the test counts as skipped.
    pub fn check_cni() -> bool {
        Podman::supports_cni() || Need::Missing("Podman with CNI").check()
    }

    /// Returns whether this distribution's Podman can use CNI. Version 5 and later are built without it.
    pub fn supports_cni() -> bool {
        Need::Root.require();
        Need::Installed("podman").require();
        let version = Host::new().sh("podman --version");
        ["version 3.", "version 4."].iter().any(|old| version.contains(old))
    }

    /// Creates a machine with Debian 13's Podman, which uses netavark. Returns `None` if Debian 13 is not available.
    pub fn with_netavark() -> Option<Podman> {
        Some(Podman::beside(Lab::with(Host::with_newer_podman()?, &[]), true))
    }

    /// Adds Podman to the machine of this daemon.
    pub fn beside(lab: Lab, has_netavark: bool) -> Podman {
        Need::Root.require();
        Need::Installed("podman").require();
        Podman::prepares(&lab, has_netavark);
        Podman { lab, group: ControlGroup::new(), has_netavark }
    }

    /// Writes Podman's settings, and the root directory of its containers.
    pub fn prepares(host: &Host, has_netavark: bool) {
        host.sh(&[SETTINGS, if has_netavark { NETAVARK } else { CNI }, IMAGE_FILES].concat());
        host.sh("mkdir -p /tmp/image/proc /tmp/image/sys /tmp/image/dev /tmp/image/run /tmp/image/tmp");
    }

    /// Creates a Podman network that is backed by a vswitch network, as a user would.
    pub fn creates_network(&self, name: &str, subnet: &str) {
        if self.has_netavark {
            self.does(&["network", "create", "-d", "vswitch", &format!("--subnet={subnet}"), name]);
            return;
        }
        let capabilities = r#"{ "portMappings": true, "ips": true, "mac": true, "aliases": true }"#;
        let plugin =
            format!(r#"{{ "type": "vswitch", "subnet": "{subnet}", "capabilities": {capabilities} }}"#);
        let config = format!(r#"{{ "cniVersion": "1.0.0", "name": "{name}", "plugins": [{plugin}] }}"#);
        self.sh(&format!("echo '{config}' >/tmp/networks/10-{name}.conflist"));
    }

    /// Runs `podman`.
    pub fn podman(&self, args: &[&str]) -> Output {
        let settings = ["env", "CONTAINERS_CONF=/tmp/containers.conf", "PODMAN_IGNORE_CGROUPSV1_WARNING=1"];
        let storage = ["podman", "--root=/tmp/podman", "--runroot=/run/podman", "--storage-driver=vfs"];
        self.lab.run(&[&settings[..], &storage, args].concat())
    }

    /// Runs `podman`, which must succeed, and returns its output without the trailing newline.
    pub fn does(&self, args: &[&str]) -> String {
        self.podman(args).succeeded(args).trim_end_matches('\n').into()
    }

    /// Runs a container with this script.
    pub fn run_container(&self, options: &[&str], script: &str) -> Output {
        let group = format!("--cgroup-parent=/{}", self.group.name);
        let common = ["--cap-add=NET_RAW", &group, "--rootfs", "/tmp/image", "sh", "-c", script];
        self.podman(&[&["run"], options, &common].concat())
    }

    /// Starts a container with a web server on port 80 that responds with the container's name.
    pub fn serves(&self, name: &str, options: &[&str]) {
        let named = format!("--name={name}");
        let script =
            format!("mkdir -p /tmp/www; echo {name} >/tmp/www/index.html; exec httpd -f -p 80 -h /tmp/www");
        let own = ["-d", "--read-only", "--read-only-tmpfs", &named];
        let output = self.run_container(&[&own, options].concat(), &script);
        assert_eq!(output.code, 0, "{name}: {output:?}");
    }

    /// Runs a command in a container, which must succeed, and returns its output.
    pub fn within(&self, container: &str, args: &[&str]) -> String {
        self.does(&[&["exec", container], args].concat())
    }
}

impl Deref for Podman {
    type Target = Lab;

    fn deref(&self) -> &Lab {
        &self.lab
    }
}

impl DerefMut for Podman {
    fn deref_mut(&mut self) -> &mut Lab {
        &mut self.lab
    }
}
