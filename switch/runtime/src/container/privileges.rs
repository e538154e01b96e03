//! Privileges of a container's processes: user and groups, capabilities and resource limits.
//!
//! By default, a process has every capability that the daemon has, which is more than Docker's default set. `--cap-drop` and
//! `--cap-add` modify the set as they do in Docker.

use std::io;

use nix::sys::prctl;
use nix::sys::resource::{Resource, setrlimit};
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
    RESOURCES.iter().any(|(known, _)| *known == name)
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Privileges {
    pub(super) user: Option<String>,
    groups: Vec<String>,
    ulimits: Vec<Ulimit>,
    /// Bit mask of the capabilities to keep.
    capabilities: u64,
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
            capabilities: capabilities(&settings.cap_add, &settings.cap_drop),
            no_new_privileges: settings.no_new_privileges,
            has_single_user: user_changes::has_single_user(),
        }
    }

    /// Irreversibly applies the privileges to the calling process. Returns the new account, or a one-line error message.
    pub(super) fn assume(&self) -> Result<Account, String> {
        let account =
            accounts::find(self.user.as_deref(), &self.groups).map_err(|error| error.to_string())?;
        for limit in &self.ulimits {
            set_limit(limit).map_err(|error| format!("cannot set the ulimit {}: {error}", limit.name))?;
        }

        if self.capabilities != u64::MAX {
            drop_others(self.capabilities).map_err(|error| format!("cannot drop capabilities: {error}"))?;
        }

        // Without subordinate IDs, the kernel refuses setgroups(2) even to a process that stays root.
        let stays_root = self.has_single_user && account.uid == 0 && account.gid == 0;
        if (self.user.is_some() && !stays_root) || !self.groups.is_empty() {
            become_account(&account).map_err(|error| self.switch_failure(&account, &error))?;
        }

        if self.capabilities != u64::MAX {
            process::keep_capabilities(self.capabilities)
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

/// Computes the mask of capabilities to keep. It follows Docker's rules, but starts from the full set.
fn capabilities(add: &[String], drop: &[String]) -> u64 {
    let has_all = |names: &[String]| names.iter().any(|name| name == "ALL");
    let mask = |names: &[String]| {
        names
            .iter()
            .filter_map(|name| process::capability(name))
            .fold(0, |mask, capability| mask | capability)
    };
    match (has_all(add), has_all(drop)) {
        (true, true) => u64::MAX,
        (false, true) => mask(add),
        (true, false) => !mask(drop),
        (false, false) => !mask(drop) | mask(add),
    }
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
    let Some((_, resource)) = RESOURCES.iter().find(|(name, _)| *name == limit.name) else {
        return Err(io::ErrorKind::InvalidInput.into());
    };
    // The cast turns -1 into `RLIM_INFINITY`.
    Ok(setrlimit(*resource, limit.soft as u64, limit.hard as u64)?)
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

    fn mask(add: &[&str], drop: &[&str]) -> u64 {
        let owned = |names: &[&str]| names.iter().map(|&name| name.to_owned()).collect::<Vec<_>>();
        capabilities(&owned(add), &owned(drop))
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
