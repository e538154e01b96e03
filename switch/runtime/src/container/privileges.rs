//! Privileges of a container's processes: user and groups, capabilities and resource limits.
//!
//! In its own user namespace, a process has every capability by default. In the daemon's user namespace, where capabilities apply to
//! the host, it has [Docker's](DOCKER_CAPABILITIES). `--cap-drop` and `--cap-add` modify the set as they do in Docker.

use std::io;

use nix::sys::prctl;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::Signal;
use nix::unistd::{Gid, Uid, fchown, setgroups, setresgid, setresuid};
use vswitch_proto::command::{Settings, Ulimit};

use super::accounts::{self, Account};
use super::user_changes;
use vswitch_sys::{process, text};

const RESOURCES: [(&str, Resource); 15] = [
    ("core", Resource::RLIMIT_CORE),
    ("cpu", Resource::RLIMIT_CPU),
    ("data", Resource::RLIMIT_DATA),
    ("fsize", Resource::RLIMIT_FSIZE),
    ("locks", Resource::RLIMIT_LOCKS),
    ("memlock", Resource::RLIMIT_MEMLOCK),
    ("msgqueue", Resource::RLIMIT_MSGQUEUE),
    ("nice", Resource::RLIMIT_NICE),
    ("nofile", Resource::RLIMIT_NOFILE),
    ("nproc", Resource::RLIMIT_NPROC),
    ("rss", Resource::RLIMIT_RSS),
    ("rtprio", Resource::RLIMIT_RTPRIO),
    ("rttime", Resource::RLIMIT_RTTIME),
    ("sigpending", Resource::RLIMIT_SIGPENDING),
    ("stack", Resource::RLIMIT_STACK),
];

/// Docker's default capabilities without `MKNOD`, because no device cgroup keeps a container from opening the host's disks.
const DOCKER_CAPABILITIES: [&str; 13] = [
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "NET_BIND_SERVICE",
    "NET_RAW",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
];

/// Further capabilities that do what containers need them for within a user namespace.
const NAMESPACED_CAPABILITIES: [&str; 3] = ["NET_ADMIN", "SYS_ADMIN", "SYS_PTRACE"];

/// Returns whether a container asks for all capabilities, as with `--privileged`.
pub(super) fn is_privileged(settings: &Settings) -> bool {
    has_all(&settings.cap_add)
}

/// Returns whether a container asks for a capability that has no effect in a user namespace, such as `SYS_TIME`.
pub(super) fn needs_host_capability(settings: &Settings) -> bool {
    let mut added = settings.cap_add.iter().map(String::as_str);
    added.any(|name| !DOCKER_CAPABILITIES.contains(&name) && !NAMESPACED_CAPABILITIES.contains(&name))
}

/// Returns whether a container has `NET_ADMIN` only if it gets a user namespace.
pub(super) fn loses_net_admin(settings: &Settings) -> bool {
    let privileges = Privileges::of(settings);
    let lost = privileges.capabilities(true) & !privileges.capabilities(false);
    lost & mask_of(&["NET_ADMIN"]) != 0
}

/// Returns whether the daemon can open the namespaces of a process that is not dumpable (`PR_SET_DUMPABLE(2const)`). Inside Docker,
/// it usually cannot. Call this in the daemon's user namespace.
pub(super) fn can_trace_any_process() -> bool {
    can_grant("SYS_PTRACE")
}

/// Raises the calling process's resource limits to at least a container's, so that its children can set them. A process in a user
/// namespace cannot raise a hard limit, and the namespace as a whole keeps the limits of its creator.
pub(crate) fn raise_limits(ulimits: &[Ulimit]) {
    for limit in ulimits {
        let Some(resource) = resource(&limit.name) else { continue };
        let Ok((soft, hard)) = getrlimit(resource) else { continue };
        // The container reports the error when it sets the limit itself.
        let _ = setrlimit(resource, soft.max(limit.soft as u64), hard.max(limit.hard as u64));
    }
}

/// Normalizes a capability name to its stored form: uppercase, without `CAP_`. Returns `None` for an unknown capability.
pub fn capability_name(text: &str) -> Option<String> {
    let upper = text.to_ascii_uppercase();
    let name = upper.strip_prefix("CAP_").unwrap_or(&upper);
    (name == "ALL" || process::capability(name).is_some()).then(|| name.to_owned())
}

/// Returns whether this process can grant a capability to a container, which requires the capability to be in its bounding set.
/// `name` must be normalized. `ALL` means all capabilities that this process can grant.
pub fn can_grant(name: &str) -> bool {
    let status = text::read("/proc/self/status").unwrap_or_default();
    let bounding_set =
        status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("CapBnd:")?.trim(), 16).ok());
    process::capability(name).zip(bounding_set).is_none_or(|(capability, set)| set & capability != 0)
}

pub fn is_resource(name: &str) -> bool {
    resource(name).is_some()
}

fn resource(name: &str) -> Option<Resource> {
    RESOURCES.iter().find(|(known, _)| *known == name).map(|(_, resource)| *resource)
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Privileges {
    pub(super) user: Option<String>,
    groups: Vec<String>,
    ulimits: Vec<Ulimit>,
    cap_add: Vec<String>,
    cap_drop: Vec<String>,
    no_new_privileges: bool,
    /// Whether no other user than root exists. This is read early, because a container can cover its /proc.
    has_single_user: bool,
}

impl Privileges {
    pub(super) fn of(settings: &Settings) -> Privileges {
        Privileges {
            user: settings.user.clone(),
            groups: settings.groups.clone(),
            ulimits: settings.ulimits.clone(),
            cap_add: settings.cap_add.clone(),
            cap_drop: settings.cap_drop.clone(),
            no_new_privileges: settings.no_new_privileges,
            has_single_user: user_changes::has_single_user(),
        }
    }

    /// Irreversibly applies the privileges to the calling process. Returns the new account, or a one-line error message.
    pub(super) fn assume(&self, has_user_namespace: bool) -> Result<Account, String> {
        let capabilities = self.capabilities(has_user_namespace);
        let account =
            accounts::find(self.user.as_deref(), &self.groups).map_err(|error| error.to_string())?;
        for limit in &self.ulimits {
            set_limit(limit).map_err(|error| format!("cannot set the ulimit {}: {error}", limit.name))?;
        }

        if capabilities != u64::MAX {
            drop_others(capabilities).map_err(|error| format!("cannot drop capabilities: {error}"))?;
        }

        // Without subordinate IDs, the kernel refuses setgroups(2) even to a process that stays root.
        let stays_root = self.has_single_user && account.uid == 0 && account.gid == 0;
        if (self.user.is_some() && !stays_root) || !self.groups.is_empty() {
            become_account(&account).map_err(|error| self.switch_failure(&account, &error))?;
        }

        if capabilities != u64::MAX {
            process::keep_capabilities(capabilities)
                .map_err(|error| format!("cannot drop capabilities: {error}"))?;
        }
        if self.no_new_privileges {
            prctl::set_no_new_privs().map_err(|error| format!("cannot set no-new-privileges: {error}"))?;
        }

        // A container that was given a user relies on real user changes.
        if self.has_single_user && self.user.is_none() {
            user_changes::pretend();
        }

        Ok(account)
    }

    /// Computes the mask of capabilities to keep, by Docker's rules.
    fn capabilities(&self, has_user_namespace: bool) -> u64 {
        let default = if has_user_namespace { u64::MAX } else { mask_of(&DOCKER_CAPABILITIES) };
        let added = mask_of(&self.cap_add);
        let dropped = mask_of(&self.cap_drop);

        match (has_all(&self.cap_add), has_all(&self.cap_drop)) {
            (true, true) => u64::MAX,
            (false, true) => added,
            (true, false) => !dropped,
            (false, false) => (default & !dropped) | added,
        }
    }

    fn switch_failure(&self, account: &Account, error: &io::Error) -> String {
        let cause = if self.has_single_user {
            "vswitchd runs without subordinate IDs, so containers have only root; omit --user and --group-add, or allocate \
             subordinate IDs as the vswitchd log describes"
                .into()
        } else if error.raw_os_error() == Some(libc::EINVAL) {
            "an ID is outside the range of vswitchd's subordinate IDs; choose a lower one".into()
        } else {
            error.to_string()
        };
        format!("cannot switch to user {} and group {}: {cause}", account.uid, account.gid)
    }
}

fn has_all(names: &[String]) -> bool {
    names.iter().any(|name| name == "ALL")
}

fn mask_of(names: &[impl AsRef<str>]) -> u64 {
    let capabilities = names.iter().filter_map(|name| process::capability(name.as_ref()));
    capabilities.fold(0, |mask, capability| mask | capability)
}

fn drop_others(kept: u64) -> io::Result<()> {
    for capability in (0..u64::BITS).filter(|capability| kept & 1 << capability == 0) {
        if !process::drop_from_bounding_set(capability)? {
            break;
        }
    }
    Ok(())
}

fn set_limit(limit: &Ulimit) -> io::Result<()> {
    let resource = resource(&limit.name).ok_or(io::ErrorKind::InvalidInput)?;
    // The cast turns -1 into `RLIM_INFINITY`.
    Ok(setrlimit(resource, limit.soft as u64, limit.hard as u64)?)
}

fn become_account(account: &Account) -> io::Result<()> {
    let uid = Uid::from_raw(account.uid);
    let gid = Gid::from_raw(account.gid);
    let groups: Vec<Gid> = account.groups.iter().copied().map(Gid::from_raw).collect();
    if !uid.is_root() {
        own_standard_streams(uid);
    }
    setgroups(&groups)?;
    setresgid(gid, gid, gid)?;
    setresuid(uid, uid, uid)?;
    // Changing the user ID clears the parent-death signal and the dumpable flag, so restore both. The dumpable flag lets the user
    // own /proc/PID.
    prctl::set_pdeathsig(Signal::SIGKILL)?;
    prctl::set_dumpable(true)?;
    Ok(())
}

/// Changes the owner of the standard streams that are pipes or terminals to `uid`, so that programs can reopen /dev/stdout.
fn own_standard_streams(uid: Uid) {
    use nix::sys::stat::{SFlag, fstat};
    for stream in [&io::stdin() as &dyn std::os::fd::AsFd, &io::stdout(), &io::stderr()] {
        let Ok(found) = fstat(stream.as_fd()) else { continue };
        let kind = SFlag::from_bits_truncate(found.st_mode) & SFlag::S_IFMT;
        let is_terminal = kind == SFlag::S_IFCHR && nix::unistd::isatty(stream.as_fd()) == Ok(true);
        if kind == SFlag::S_IFIFO || is_terminal {
            // This fails if the UID is not mapped in this user namespace, but the stream remains usable.
            let _ = fchown(stream.as_fd(), Some(uid), None);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(add: &[&str], drop: &[&str]) -> Settings {
        let owned = |names: &[&str]| names.iter().map(|&name| name.to_owned()).collect();
        Settings { cap_add: owned(add), cap_drop: owned(drop), ..Settings::default() }
    }

    fn mask(add: &[&str], drop: &[&str]) -> u64 {
        Privileges::of(&settings(add, drop)).capabilities(true)
    }

    #[test]
    fn the_daemons_user_namespace_starts_from_dockers_capabilities() {
        let docker = 0xa004_25fb;
        let on_host = |add, drop| Privileges::of(&settings(add, drop)).capabilities(false);
        assert_eq!(on_host(&[], &[]), docker);
        assert_eq!(on_host(&["NET_ADMIN"], &["NET_RAW"]), (docker | 1 << 12) & !(1 << 13));
        assert_eq!(on_host(&["ALL"], &[]), u64::MAX);
    }

    #[test]
    fn only_capabilities_that_a_user_namespace_lacks_need_the_hosts() {
        for name in ["ALL", "MKNOD", "SYS_TIME", "IPC_LOCK", "BPF"] {
            assert!(needs_host_capability(&settings(&["NET_ADMIN", name], &[])), "{name}");
        }
        assert!(!needs_host_capability(&settings(&["NET_ADMIN", "SYS_ADMIN", "SYS_PTRACE", "KILL"], &[])));
    }

    #[test]
    fn capabilities_as_docker_adds_and_drops_them() {
        let (net_admin, net_raw) = (1 << 12, 1 << 13);
        assert_eq!(mask(&[], &[]), u64::MAX);
        assert_eq!(mask(&["NET_RAW"], &[]), u64::MAX);
        assert_eq!(mask(&[], &["NET_RAW"]), !net_raw);
        assert_eq!(mask(&["NET_ADMIN", "NET_RAW"], &["ALL"]), net_admin | net_raw);
        assert_eq!(mask(&["ALL"], &["NET_RAW"]), !net_raw);
        assert_eq!(mask(&["ALL"], &["ALL"]), u64::MAX);
        assert_eq!(mask(&[], &["ALL"]), 0);
        assert_eq!(capability_name("cap_net_raw").as_deref(), Some("NET_RAW"));
        assert_eq!(capability_name("all").as_deref(), Some("ALL"));
        assert_eq!(capability_name("NET"), None);
        assert_eq!(process::capability("CHECKPOINT_RESTORE"), Some(1 << 40));
    }

    #[test]
    fn limits_have_the_names_of_setrlimit() {
        assert!(is_resource("nofile") && is_resource("stack") && !is_resource("files"));
    }
}
