//! Finds the network namespaces of a container engine's containers.
//!
//! The engine identifies a container's namespace by the path on which it has mounted it. If the engine has its own mount
//! namespace (snap, Docker in Docker, `PrivateMounts=`), other processes cannot see that mount. The namespace is then found
//! through the container's init process, whose PID the engine reports. PIDs are reused, so the process is also identified by its
//! start time. If the engine has its own PID namespace, the process is looked up in the engine's `/proc`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use vswitch_proto::id::ContainerId;

use vswitch_sys::lock;
use vswitch_sys::netns::{self, NetNs, NetNsError};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InitProcess {
    /// The process's directory in the host's or the engine's `/proc`.
    dir: PathBuf,
    start_ticks: u64,
}

impl InitProcess {
    /// Finds a process by its PID. If `engine` gives the container engine's PID, the engine's `/proc` is searched before the
    /// host's.
    pub fn find(pid: u32, engine: Option<i32>) -> Option<InitProcess> {
        let own = PathBuf::from(format!("/proc/{pid}"));
        let of_engine = engine.map(|engine| PathBuf::from(format!("/proc/{engine}/root/proc/{pid}")));
        of_engine.into_iter().chain([own]).find_map(|dir| {
            let start_ticks = netns::start_time_in(&dir).ok()?;
            Some(InitProcess { dir, start_ticks })
        })
    }

    /// Opens the process's network namespace. Returns `None` if another process has its PID by now.
    fn namespace(&self) -> Result<Option<NetNs>, NetNsError> {
        let opened = NetNs::open(&self.dir.join("ns/net"))?;

        // Check the start time after opening, which proves that the namespace belongs to the right process.
        let failed = |source| NetNsError::Open { path: self.dir.display().to_string(), source };
        let start_ticks = netns::start_time_in(&self.dir).map_err(failed)?;
        Ok((start_ticks == self.start_ticks).then_some(opened))
    }
}

#[derive(Debug, Clone)]
pub struct Sandbox {
    /// The namespace's path as given by the container engine.
    pub path: String,
    pub process: Option<InitProcess>,
}

impl Sandbox {
    /// Opens the namespace. Returns `None` if it is not visible to the daemon or was destroyed with its container.
    pub fn open(&self) -> Option<NetNs> {
        self.try_open().ok()
    }

    /// Opens the namespace, or returns the reason why that is not possible.
    pub fn try_open(&self) -> Result<NetNs, NetNsError> {
        NetNs::open(Path::new(&self.path)).or_else(|error_of_path| {
            match self.process.as_ref().map(InitProcess::namespace) {
                Some(Ok(Some(namespace))) => Ok(namespace),
                // The error of the path would suggest that the container has exited.
                Some(Err(error)) if error.is_lack_of_resources() => Err(error),
                _ => Err(error_of_path),
            }
        })
    }
}

/// Maps endpoints to their container's init process, for containers whose namespace is not visible at its path.
#[derive(Debug, Default)]
pub struct InitProcesses(Mutex<BTreeMap<ContainerId, InitProcess>>);

impl InitProcesses {
    pub fn sandbox(&self, endpoint: &ContainerId, path: String) -> Sandbox {
        Sandbox { path, process: lock(&self.0).get(endpoint).cloned() }
    }

    pub fn is_empty(&self) -> bool {
        lock(&self.0).is_empty()
    }

    pub fn set(&self, endpoint: ContainerId, process: InitProcess) {
        lock(&self.0).insert(endpoint, process);
    }

    pub fn retain(&self, is_joined: impl Fn(&ContainerId) -> bool) {
        lock(&self.0).retain(|endpoint, _| is_joined(endpoint));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_namespace_is_found_by_path_or_by_process() {
        let here = NetNs::current().unwrap();
        let me = std::process::id();
        let process = InitProcess::find(me, None);
        assert!(process.is_some());
        assert_eq!(InitProcess::find(u32::MAX, None), None);
        let sandbox =
            |path: &str, process: Option<InitProcess>| Sandbox { path: path.into(), process }.open();
        assert_eq!(sandbox("/proc/self/ns/net", None), Some(here));
        // Outside the engine's mount namespace, its mount point looks like an empty file.
        let file = tempfile::NamedTempFile::new().unwrap();
        let path = file.path().to_str().unwrap();
        assert_eq!(sandbox(path, None), None);
        assert_eq!(sandbox(path, process.clone()), NetNs::current().ok());
        let another = process.map(|process| InitProcess { start_ticks: process.start_ticks + 1, ..process });
        assert_eq!(sandbox(path, another), None, "the id is another process's by now");
        // Look the process up through the engine's root directory, with this process acting as the engine.
        let engine = InitProcess::find(me, Some(me as i32)).unwrap();
        assert!(engine.dir.starts_with(format!("/proc/{me}/root/proc")), "{engine:?}");
        assert_eq!(engine.namespace().unwrap(), NetNs::current().ok());
    }
}
