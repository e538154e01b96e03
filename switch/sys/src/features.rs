//! Detection of optional kernel features on the host.

use std::fs;
use std::path::Path;

/// Returns whether this process runs in a user namespace other than the initial one (user_namespaces(7)).
pub fn is_in_user_namespace() -> bool {
    let map = fs::read_to_string("/proc/self/uid_map").unwrap_or_default();
    maps_less_than_all(&map)
}

/// Returns whether a UID map belongs to a nested user namespace. The initial user namespace maps every ID to itself.
fn maps_less_than_all(map: &str) -> bool {
    let fields: Vec<&str> = map.split_whitespace().collect();
    !fields.is_empty() && fields != ["0", "0", "4294967295"]
}

/// Returns the major and minor version of the running kernel, or zeros if the version cannot be parsed.
pub fn kernel_version() -> (u32, u32) {
    version_in(&rustix::system::uname().release().to_string_lossy())
}

fn version_in(release: &str) -> (u32, u32) {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map(|number| number.parse().unwrap_or(0));
    (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0))
}

/// Returns the name of each optional feature and whether the host supports it.
pub fn of_host() -> [(&'static str, bool); 3] {
    let user_namespaces = fs::read_to_string("/proc/sys/user/max_user_namespaces").unwrap_or_default();
    [
        ("tun", Path::new("/dev/net/tun").exists()),
        ("cgroup v2", Path::new("/sys/fs/cgroup/cgroup.controllers").exists()),
        ("user namespaces", user_namespaces.trim().parse::<u64>().is_ok_and(|most| most > 0)),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_begin_with_the_version() {
        for (release, version) in
            [("6.1.0-13-amd64", (6, 1)), ("5.15.167.4-microsoft", (5, 15)), ("7.0-rc1", (7, 0)), ("", (0, 0))]
        {
            assert_eq!(version_in(release), version, "{release}");
        }
    }

    #[test]
    fn only_the_first_namespace_maps_all_ids() {
        assert!(!maps_less_than_all("         0          0 4294967295\n"));
        assert!(maps_less_than_all("         0       1000          1\n"));
        assert!(maps_less_than_all("         0     100000      65536\n     65536 0 1\n"));
    }
}
