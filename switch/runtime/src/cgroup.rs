//! Resource limits for all processes of a container, enforced with cgroup v2.
//!
//! A container's cgroup is `vswitch/CONTAINER` under the root of the hierarchy. A container without limits has no cgroup. A limit
//! that cannot be enforced is reported as an error and is never ignored.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use vswitch_proto::command::Limits;
use vswitch_proto::id::ContainerId;
use vswitch_sys::text;

const PARENT: &str = "vswitch";
/// Period of the CPU quota, in microseconds. This is the kernel's default.
const PERIOD_US: u64 = 100_000;
const NANOS_PER_CPU: u64 = 1_000_000_000;
/// Delay between attempts to remove a cgroup. Removal succeeds shortly after the cgroup's last process exits.
const REMOVAL_POLL: Duration = Duration::from_millis(10);
const REMOVAL_POLLS_MAX: u32 = 200;
/// Maximum number of attempts to create a cgroup. Another daemon may remove the parent directory concurrently.
const CREATION_ATTEMPTS: u32 = 5;

#[derive(Debug, thiserror::Error)]
pub enum CgroupError {
    #[error("resource limits require cgroup v2, which is not mounted: omit the limit")]
    NoHierarchy,
    #[error(
        "the resource limit requires the cgroup v2 controller {controller}, which is not available at {}: omit the limit",
        root.display()
    )]
    NoController { controller: &'static str, root: PathBuf },
    #[error("cannot {step} the cgroup {}: {source}; omit the limit", path.display())]
    Step { step: &'static str, path: PathBuf, source: io::Error },
}

/// Creates a container's cgroup, or reuses the existing one, and sets its limits. Returns the cgroup's directory.
pub fn create(id: &ContainerId, limits: &Limits) -> Result<PathBuf, CgroupError> {
    let root = hierarchy().ok_or(CgroupError::NoHierarchy)?;
    let group = create_below(&root, &id.to_string(), limits);
    if group.is_err() {
        remove_at_once(id);
    }
    group
}

fn create_below(root: &Path, name: &str, limits: &Limits) -> Result<PathBuf, CgroupError> {
    let parent = root.join(PARENT);
    let group = parent.join(name);
    let controllers = controllers(limits);

    let mut attempt = 0;
    loop {
        attempt += 1;
        for directory in [root, &parent] {
            make_directory(directory)?;
            delegate(directory, &controllers)?;
        }
        match make_directory(&group) {
            Err(CgroupError::Step { source, .. })
                if source.kind() == io::ErrorKind::NotFound && attempt < CREATION_ATTEMPTS => {}
            Err(error) => return Err(error),
            Ok(()) => break,
        }
    }

    write_limits(&group, limits)?;
    Ok(group)
}

fn make_directory(path: &Path) -> Result<(), CgroupError> {
    match fs::create_dir(path) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
            Err(CgroupError::Step { step: "create", path: path.into(), source: error })
        }
        _ => Ok(()),
    }
}

fn controllers(limits: &Limits) -> Vec<&'static str> {
    let needed = [
        ("memory", limits.memory_bytes.is_some()),
        ("cpu", limits.nano_cpus.is_some()),
        ("pids", limits.pids.is_some()),
    ];
    needed.into_iter().filter(|(_, needed)| *needed).map(|(name, _)| name).collect()
}

/// Enables controllers for the child cgroups of `directory`.
fn delegate(directory: &Path, controllers: &[&'static str]) -> Result<(), CgroupError> {
    let words = |file: &str| fs::read_to_string(directory.join(file)).unwrap_or_default();
    let has = |text: &str, name: &str| text.split_whitespace().any(|word| word == name);
    let available = words("cgroup.controllers");
    let enabled = words("cgroup.subtree_control");

    for controller in controllers {
        if !has(&available, controller) {
            return Err(CgroupError::NoController { controller, root: directory.into() });
        }
        if !has(&enabled, controller) {
            let path = directory.join("cgroup.subtree_control");
            fs::write(&path, format!("+{controller}")).map_err(|source| CgroupError::Step {
                step: "enable a controller in",
                path,
                source,
            })?;
        }
    }

    Ok(())
}

/// Returns each cgroup limit file with the value to write to it, or `None` if that limit is not set.
fn files(limits: &Limits) -> [(&'static str, Option<String>); 4] {
    // Allow as much swap as memory, which is Docker's default.
    let memory = limits.memory_bytes.map(|bytes| bytes.to_string());
    let quota = |nano_cpus: u64| nano_cpus.saturating_mul(PERIOD_US) / NANOS_PER_CPU;
    [
        ("memory.max", memory.clone()),
        ("memory.swap.max", memory),
        ("cpu.max", limits.nano_cpus.map(|nano_cpus| format!("{} {PERIOD_US}", quota(nano_cpus)))),
        ("pids.max", limits.pids.map(|pids| pids.to_string())),
    ]
}

fn write_limits(group: &Path, limits: &Limits) -> Result<(), CgroupError> {
    for (file, content) in files(limits) {
        let path = group.join(file);
        let known = path.exists();
        let content = match content {
            Some(content) => content,
            // Clear any limit left over in an existing cgroup.
            None if known => "max".into(),
            None => continue,
        };

        // This file does not exist if the kernel has no swap support.
        if !known && file == "memory.swap.max" {
            continue;
        }

        fs::write(&path, content).map_err(|source| CgroupError::Step {
            step: "set a limit on",
            path,
            source,
        })?;
    }

    Ok(())
}

pub(super) fn enter(group: &Path) -> io::Result<()> {
    fs::write(group.join("cgroup.procs"), "0")
}

/// Moves the calling process into the cgroup of the container whose init process is `pid`, if that container has a cgroup.
pub(super) fn enter_that_of(pid: i32) -> io::Result<()> {
    let Some(root) = hierarchy() else { return Ok(()) };
    let Some(group) = container_group_of(pid)? else { return Ok(()) };

    // The init process may have moved into a cgroup below the container's, for example into that of a VRF.
    let top: PathBuf = group.iter().take(2).collect();
    match enter(&root.join(top)) {
        // A cgroup cannot hold processes once it has enabled controllers for its children, as systemd does. The init process may
        // have moved only just now.
        Err(error) if error.raw_os_error() == Some(libc::EBUSY) => {
            enter(&root.join(container_group_of(pid)?.ok_or(error)?))
        }
        entered => entered,
    }
}

/// Returns the cgroup of a process, relative to the root of the hierarchy, if it is a container's cgroup or lies below one.
fn container_group_of(pid: i32) -> io::Result<Option<PathBuf>> {
    let groups = text::read(format!("/proc/{pid}/cgroup"))?;
    let group = groups.lines().find_map(|line| line.strip_prefix("0::/")).map(PathBuf::from);
    Ok(group.filter(|group| group.starts_with(PARENT)))
}

pub fn outside(group: &Path, pids: Vec<i32>) -> Vec<i32> {
    let inside: String =
        subtree(group).iter().flat_map(|group| fs::read_to_string(group.join("cgroup.procs"))).collect();
    let inside: Vec<i32> = inside.lines().filter_map(|line| line.parse().ok()).collect();
    pids.into_iter().filter(|pid| !inside.contains(pid)).collect()
}

/// Moves running processes into a cgroup, skipping any that have exited.
pub fn adopt(group: &Path, pids: &[i32]) -> io::Result<()> {
    for pid in pids {
        match fs::write(group.join("cgroup.procs"), pid.to_string()) {
            Err(error) if error.raw_os_error() != Some(libc::ESRCH) => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

/// Removes a container's cgroup, if it has one. Waits up to 2 seconds for the cgroup's last process to exit.
pub fn remove(id: &ContainerId) {
    for _ in 0..REMOVAL_POLLS_MAX {
        if remove_at_once(id) {
            return;
        }
        std::thread::sleep(REMOVAL_POLL);
    }
}

/// Removes a container's cgroup, if it has one, without waiting. Returns false if the cgroup still contains processes.
pub fn remove_at_once(id: &ContainerId) -> bool {
    let Some(root) = hierarchy() else { return true };
    let parent = root.join(PARENT);
    let removed = subtree(&parent.join(id.to_string())).iter().try_for_each(fs::remove_dir);
    if removed.is_err_and(|error| error.raw_os_error() == Some(libc::EBUSY)) {
        return false;
    }
    // Removing the parent fails harmlessly while another container has a cgroup.
    let _ = fs::remove_dir(parent);
    true
}

/// Returns a cgroup and those that programs such as `ip vrf exec` have created below it. Children come before their parents.
fn subtree(group: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(group).into_iter().flatten().flatten();
    let children = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    children.flat_map(|child| subtree(&child.path())).chain([group.into()]).collect()
}

/// Returns the mount point of the cgroup v2 hierarchy.
fn hierarchy() -> Option<PathBuf> {
    mount_point(&text::read("/proc/self/mountinfo").ok()?)
}

/// Finds a writable cgroup2 mount point in the text of `proc_pid_mountinfo(5)`. The fifth field of a line is the mount point, and
/// the first field after the dash is the file system type.
fn mount_point(mountinfo: &str) -> Option<PathBuf> {
    mountinfo.lines().find_map(|line| {
        let (fields, kind) = line.split_once(" - ")?;
        let mut fields = fields.split(' ').skip(4);
        let point = fields.next()?;
        let options = fields.next()?;
        let writable = options.split(',').all(|option| option != "ro");
        (kind.starts_with("cgroup2 ") && writable).then(|| point.into())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_in_the_units_of_the_kernel() {
        let limits = Limits { memory_bytes: Some(64 << 20), nano_cpus: Some(1_500_000_000), pids: Some(7) };
        let written: Vec<String> = files(&limits).into_iter().map(|(_, text)| text.unwrap()).collect();
        assert_eq!(written, ["67108864", "67108864", "150000 100000", "7"]);
        assert_eq!(controllers(&limits), ["memory", "cpu", "pids"]);
        assert_eq!(controllers(&Limits::default()), [""; 0]);
    }

    #[test]
    fn the_hierarchy_is_found_where_it_is_writable() {
        let text = "31 23 0:27 / /sys/fs/cgroup/unified rw,nosuid - cgroup2 cgroup2 rw,nsdelegate\n";
        assert_eq!(mount_point(text), Some("/sys/fs/cgroup/unified".into()));
        assert_eq!(mount_point(&text.replace("rw,nosuid", "ro,nosuid")), None);
        assert_eq!(mount_point("31 23 0:27 / /sys/fs/cgroup/cpu rw - cgroup cgroup rw,cpu\n"), None);
    }

    #[test]
    fn a_controller_that_is_missing_is_named() {
        let root = tempfile::tempdir().unwrap();
        fs::write(root.path().join("cgroup.controllers"), "cpuset io\n").unwrap();
        let limits = Limits { pids: Some(5), ..Limits::default() };
        let error = create_below(root.path(), "x", &limits).unwrap_err().to_string();
        assert!(error.contains("controller pids"), "{error}");
    }
}
