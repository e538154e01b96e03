//! Cleans up the cgroups of container engines, which would otherwise outlive the test machines.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

/// Parent cgroup of a container engine's containers. It outlives the machine and must be removed explicitly.
pub struct ControlGroup {
    pub name: String,
}

impl ControlGroup {
    #[expect(clippy::new_without_default, reason = "each value has a new name")]
    pub fn new() -> ControlGroup {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        ControlGroup { name: format!("vswitch-test-{}-{number}", std::process::id()) }
    }

    /// Returns the cgroup's directories: one with cgroup v2, or one per hierarchy with cgroup v1.
    fn directories(&self) -> Vec<PathBuf> {
        let root = Path::new("/sys/fs/cgroup");
        let hierarchies =
            fs::read_dir(root).into_iter().flatten().filter_map(|entry| Some(entry.ok()?.path()));
        let all = hierarchies.chain([root.to_owned()]).map(|hierarchy| hierarchy.join(&self.name));
        all.filter(|directory| directory.is_dir()).collect()
    }
}

impl Drop for ControlGroup {
    fn drop(&mut self) {
        // The machine's last processes may still be exiting. Wait up to two minutes for them.
        for _ in 0..2400 {
            self.directories().iter().for_each(|directory| remove_tree(directory));
            if self.directories().is_empty() {
                return;
            }
            std::thread::sleep(std::time::Duration::from_millis(50));
        }
        if !std::thread::panicking() {
            panic!("the control group {} cannot be removed", self.name);
        }
    }
}

/// Removes a cgroup tree. Only the directories are removed, because the kernel owns the files in them.
fn remove_tree(directory: &Path) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        if entry.path().is_dir() {
            remove_tree(&entry.path());
        }
    }
    // This fails while the cgroup still has processes. The caller retries.
    let _ = fs::remove_dir(directory);
}
