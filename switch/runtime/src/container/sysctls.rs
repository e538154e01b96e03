//! Sysctls of a container's network namespace.

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// The kernel hides a few sysctls in a user namespace.
const MISSING_HINT: &str = "; check its name, or add --privileged if vswitchd runs as root";

/// Checks that `name` is a sysctl that can be set per container. Returns a one-line error message if it is not.
pub fn check(name: &str) -> Result<(), String> {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-' | b'/');
    if !name.starts_with("net.") {
        return Err(format!(
            "sysctl {name:?} cannot be set per container: only network sysctls (net.*) are supported"
        ));
    }
    let has_empty_part = name.split(['.', '/']).any(str::is_empty);
    if !name.bytes().all(allowed) || has_empty_part {
        return Err(format!("{name:?} is not a valid sysctl name; use a name such as net.ipv4.ip_forward"));
    }
    Ok(())
}

/// Returns the file of a sysctl under /proc/sys. Dots and slashes in the name are swapped, as in `sysctl(8)`.
fn path(name: &str) -> PathBuf {
    let turned = name.chars().map(|c| match c {
        '.' => '/',
        '/' => '.',
        other => other,
    });
    Path::new("/proc/sys").join(turned.collect::<String>())
}

/// Allows all users in a new network namespace to bind any port and to use ping sockets, as Docker does. If /proc/sys is
/// read-only, the kernel's defaults remain.
pub(super) fn apply_defaults() {
    let _ = fs::write(path("net.ipv4.ip_unprivileged_port_start"), "0");
    // In a user namespace, the kernel accepts only mapped group IDs.
    let own_group = format!("{0} {0}", nix::unistd::getegid());
    let ranges = ["0 2147483647", "0 65535", &own_group];
    let _ = ranges.iter().find(|range| fs::write(path("net.ipv4.ping_group_range"), range).is_ok());
}

/// Sets sysctls. It must be called in the container's namespaces, after its /proc is mounted. Returns a one-line error message on
/// failure.
pub(super) fn apply(sysctls: &BTreeMap<String, String>) -> Result<(), String> {
    for (name, value) in sysctls {
        let Err(error) = fs::write(path(name), value) else { continue };
        let hint = if error.kind() == ErrorKind::NotFound { MISSING_HINT } else { "" };
        return Err(format!("cannot set sysctl {name} to {value:?}: {error}{hint}"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_settings_of_the_network_are_allowed() {
        for good in ["net.ipv4.ip_forward", "net.ipv6.conf.eth0/100.disable_ipv6", "net.core.somaxconn"] {
            assert_eq!(check(good), Ok(()), "{good}");
        }
        for bad in
            ["kernel.msgmax", "vm.swappiness", "net", "net.", "net..x", "net.a b", "net./../kernel", ""]
        {
            assert!(check(bad).is_err(), "{bad}");
        }
        assert_eq!(
            path("net.ipv6.conf.eth0/100.disable_ipv6"),
            Path::new("/proc/sys/net/ipv6/conf/eth0.100/disable_ipv6")
        );
    }
}
