//! Resources in use on a machine, to detect leaks.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::ensure;

use crate::lab::{DATA_DIR, FABRIC, HOST_LINK, Lab};
use crate::wait::eventually;

/// All resources that containers use on a machine.
#[derive(Debug, Clone)]
pub struct Footprint {
    /// Command lines of all processes.
    processes: Vec<String>,
    /// All namespaces that contain a process. The daemon's namespaces are excluded, because a rootless daemon creates new ones
    /// each time it starts.
    namespaces: BTreeSet<PathBuf>,
    /// Mount points of pid 1 and of the daemon. The machine's initial mounts are excluded, because most are copies of the real
    /// machine's mounts and disappear when another program removes the mount point.
    mounts: Vec<String>,
    /// Interfaces in the machine's own network namespace. `vswitch0` is excluded, because the daemon creates it in the background
    /// during startup, and so is `vsw-host`, which a restart may replace.
    interfaces: String,
    /// TAPs and namespaces that the daemon holds open.
    descriptors: Vec<PathBuf>,
    /// Files in the machine's /run, and the daemon's files about containers.
    files: BTreeSet<PathBuf>,
}

impl Footprint {
    pub fn of(lab: &Lab) -> Footprint {
        let daemon = lab.daemon_pid().to_string();
        let mut footprint = Footprint {
            processes: Vec::new(),
            namespaces: BTreeSet::new(),
            mounts: Vec::new(),
            interfaces: lab.sh("ip -o link | sed '/: vswitch0[@:]/d; /: vsw-host@/d; s/ qdisc.*//'"),
            descriptors: Vec::new(),
            files: BTreeSet::new(),
        };
        // The processes of the script above have exited, but may not have been reaped yet.
        for process in children(&lab.path("/proc")) {
            footprint.add_process(&process);
        }
        for link in children(&lab.path(format!("/proc/{daemon}/ns"))) {
            footprint.namespaces.remove(&fs::read_link(link).unwrap_or_default());
        }
        let inherited: BTreeSet<_> = lab.first_mounts.lines().filter_map(mount).collect();
        for pid in ["1", &daemon] {
            let mounts = fs::read_to_string(lab.path(format!("/proc/{pid}/mountinfo"))).unwrap_or_default();
            let own = mounts.lines().filter_map(mount).filter(|mount| !inherited.contains(mount));
            footprint.mounts.extend(own.map(|[.., point]| point.to_owned()));
        }
        let descriptors = children(&lab.path(format!("/proc/{daemon}/fd")));
        let links = descriptors.iter().filter_map(|fd| fs::read_link(fd).ok());
        footprint.descriptors = links.filter(|to| is_container_resource(to)).collect();
        // A daemon that stops without containers removes its own namespaces, and the next daemon creates others.
        for pin in
            [FABRIC.to_owned(), HOST_LINK.to_owned(), format!("/proc/{daemon}/root{DATA_DIR}/wires.netns")]
        {
            let Ok(file) = fs::metadata(lab.path(pin)) else { continue };
            let fabric = PathBuf::from(format!("net:[{}]", file.ino()));
            footprint.descriptors.iter_mut().filter(|to| **to == fabric).for_each(|to| *to = FABRIC.into());
        }
        footprint.descriptors.sort();
        for directory in [PathBuf::from("/run"), Path::new(DATA_DIR).join("containers")] {
            add_files(&lab.path(directory), &mut footprint.files);
        }
        footprint.processes.sort();
        footprint.mounts.sort();
        footprint
    }

    /// Whether nothing has leaked since `before`. Processes, namespaces and file descriptors may have disappeared, because the
    /// daemon may have been busy when `before` was recorded.
    pub fn has_no_more_than(&self, before: &Footprint) -> bool {
        has_no_more(&self.processes, &before.processes)
            && self.namespaces.is_subset(&before.namespaces)
            && has_no_more(&self.descriptors, &before.descriptors)
            && (&self.mounts, &self.interfaces, &self.files)
                == (&before.mounts, &before.interfaces, &before.files)
    }

    fn add_process(&mut self, process: &Path) {
        let number = process.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let Ok(command) = fs::read(process.join("cmdline")) else { return };
        // Zombies have no command line.
        if number.parse::<u32>().is_err() || command.is_empty() {
            return;
        }
        self.processes.push(String::from_utf8_lossy(&command).replace('\0', " "));
        let namespaces = children(&process.join("ns"));
        self.namespaces.extend(namespaces.iter().filter_map(|link| fs::read_link(link).ok()));
    }
}

impl Lab {
    /// Waits until the machine uses no resources beyond those in `before`.
    pub fn wait_for_footprint(&self, before: &Footprint) {
        eventually("nothing is left over", || {
            let now = Footprint::of(self);
            ensure!(now.has_no_more_than(before), "before: {before:#?}\nnow: {now:#?}");
            Ok(())
        });
    }
}

/// Extracts the device, root and mount point from a line of `mountinfo`. They are the same in every copy of a mount namespace.
fn mount(line: &str) -> Option<[&str; 3]> {
    let mut fields = line.split(' ').skip(2);
    Some([fields.next()?, fields.next()?, fields.next()?])
}

/// Whether no element occurs more often in `now` than in `before`.
fn has_no_more<T: PartialEq>(now: &[T], before: &[T]) -> bool {
    let count = |all: &[T], one: &T| all.iter().filter(|other| *other == one).count();
    now.iter().all(|one| count(now, one) <= count(before, one))
}

fn is_container_resource(link: &Path) -> bool {
    let target = link.to_string_lossy();
    target == "/dev/net/tun"
        || target.starts_with("net:[")
        || target.contains("/ns/")
        || target.contains("/containers/")
}

fn children(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten();
    entries.filter_map(|entry| Some(entry.ok()?.path())).collect()
}

fn add_files(directory: &Path, files: &mut BTreeSet<PathBuf>) {
    for path in children(directory) {
        if path.is_dir() && !path.is_symlink() {
            add_files(&path, files);
        }
        files.insert(path);
    }
}
