//! Privileges that a rootless daemon lacks, with instructions for granting each.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use vswitch_sys::icmp;

/// Returns a warning for each privilege that the rootless daemon lacks, so that users learn of it before an operation fails.
pub fn missing() -> Vec<String> {
    let checks = [
        (
            vswitch_runtime::has_single_user(),
            "user changes in containers are only pretended, and their programs keep running as root: to get subordinate IDs, see \
             the first lines of the vswitchd log",
        ),
        (
            icmp::open_echo(false).is_err_and(|e| e.kind() == ErrorKind::PermissionDenied),
            "containers cannot ping external hosts: as root, run `sysctl \
             net.ipv4.ping_group_range='0 2147483647'`, and add the setting to /etc/sysctl.d",
        ),
        (
            ends_with_session(Path::new("/"), &std::env::var("USER").unwrap_or_default()),
            "vswitchd and its containers stop when this user's last session ends: run `loginctl enable-linger $USER` (with \
             sudo on systems without polkit)",
        ),
    ];
    checks.into_iter().filter(|(is_missing, _)| *is_missing).map(|(_, line)| line.into()).collect()
}

/// Returns a warning if ports below 1024 cannot be published. It is separate from `missing` because most users lack this
/// privilege, and publishing such a port gives a clear error.
pub fn reserved_ports() -> Option<&'static str> {
    let first_port = fs::read_to_string("/proc/sys/net/ipv4/ip_unprivileged_port_start").ok()?;
    let are_reserved = first_port.trim().parse().is_ok_and(|first: u16| first >= 1024);
    are_reserved.then_some(
        "ports below 1024 cannot be published: as root, run `sysctl net.ipv4.ip_unprivileged_port_start=80`, which applies to \
         all users, and add the setting to /etc/sysctl.d",
    )
}

/// Returns whether systemd stops a user's processes when the user's last session ends.
fn ends_with_session(root: &Path, user: &str) -> bool {
    let has_systemd = root.join("run/systemd/system").exists();
    has_systemd && !user.is_empty() && !root.join("var/lib/systemd/linger").join(user).exists()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lingering_users_keep_their_processes() {
        let root = tempfile::tempdir().unwrap();
        assert!(!ends_with_session(root.path(), "lab"), "there is no systemd");
        fs::create_dir_all(root.path().join("run/systemd/system")).unwrap();
        assert!(ends_with_session(root.path(), "lab"));
        fs::create_dir_all(root.path().join("var/lib/systemd/linger/lab")).unwrap();
        assert!(!ends_with_session(root.path(), "lab"));
    }
}
