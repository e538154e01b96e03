//! Records of a lab's nodes on this host, one file for each container.
//!
//! The record of a node without an image identifies the run of the container in which the `exec` commands ran. Such a node keeps
//! its links when it restarts, so nothing else shows that the commands must run again. A node without a record counts as
//! configured.
//!
//! One more file holds the interface index of each link. A link with another index was deleted and recreated by `vswitchd`, without
//! the configuration from the `exec` commands.
//!
//! Each running node also gets a symbolic link to its network namespace in `/run/netns`, for `ip netns exec`. The records show
//! which of the links there belong to the lab. Only root can write to that directory, so errors are ignored.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use vswitch_cli::failure::{FAILED, Failure};
use vswitch_cli::private_file;
use vswitch_lab::Kind;
use vswitch_lab::plan::STARTING_SUFFIX;
use vswitch_proto::api::Container;
use vswitch_proto::id::Name;

use crate::discovery::{NodeStatus, RESTARTED};

const NAMESPACES: &str = "/run/netns";

/// Prefix of the targets of a lab's links. It does not change the path, but distinguishes them from links that the user created.
const OWN_LINK: &str = "/./.";

/// Returns a text that differs for each start of each container.
pub fn run_of(container: &Container) -> String {
    format!("{} {}", container.id, container.state.started_at)
}

#[derive(Debug, Clone)]
pub struct Records {
    directory: PathBuf,
}

impl Records {
    /// `labs` is the directory that holds the state of this user's labs.
    pub fn of(labs: &Path, lab: &Name) -> Records {
        Records { directory: labs.join(lab.as_str()).join("nodes") }
    }

    /// Returns the lab's state directory.
    pub fn lab_directory(&self) -> &Path {
        self.directory.parent().expect("the records are in a subdirectory")
    }

    /// Returns the run that is recorded for a node's container, unless the record is about an earlier container of that name.
    fn run(&self, status: &NodeStatus) -> Option<String> {
        let run = fs::read_to_string(self.directory.join(name_of(status))).ok();
        run.filter(|run| run.starts_with(&status.container_id))
    }

    pub fn has_restarted(&self, status: &NodeStatus) -> bool {
        self.run(status).is_some_and(|run| run != status.run)
    }

    pub fn set(&self, container: &str, run: &str) -> Result<(), Failure> {
        let path = self.directory.join(container);
        let written = fs::create_dir_all(&self.directory).and_then(|()| fs::write(&path, run));
        written
            .map_err(|error| Failure::new(FAILED, format_args!("cannot write {}: {error}", path.display())))
    }

    /// Returns the path of the temporary file that passes a node's `env-files` to its container engine.
    pub fn env_file(&self, container: &Name) -> PathBuf {
        self.directory.with_file_name(format!("{container}.env"))
    }

    /// Returns the names of the containers that have records.
    fn containers(&self) -> impl Iterator<Item = String> + use<> {
        let entries = fs::read_dir(&self.directory).into_iter().flatten().flatten();
        entries.map(|entry| entry.file_name().to_string_lossy().into_owned())
    }

    /// Adds the missing records for the lab's existing nodes, and removes all others. The caller must hold the lab's lock.
    pub fn update(&self, statuses: &[NodeStatus]) -> Result<(), Failure> {
        let nodes = || statuses.iter().filter(|status| status.kind == Kind::Linux.as_str());
        let is_running = |status: &&NodeStatus| status.is_running() || status.state == RESTARTED;
        self.unlink(|name, target| {
            !nodes()
                .filter(is_running)
                .any(|node| name_of(node) == name && target == Path::new(&node.namespace))
        });

        for container in self.containers().filter(|name| !nodes().any(|status| name_of(status) == name)) {
            // A record that remains is harmless, because it names the container's ID.
            let _ = fs::remove_file(self.directory.join(&container));
        }
        // This fails, as intended, if any records remain.
        let _ = fs::remove_dir(&self.directory);

        for status in nodes().filter(is_running) {
            if self.run(status).is_none() {
                self.set(name_of(status), &status.run)?;
            }
            let link = Path::new(NAMESPACES).join(name_of(status));
            let target = format!("{OWN_LINK}{}", status.namespace);
            let _ = fs::create_dir_all(NAMESPACES).and_then(|()| symlink(target, link));
        }
        Ok(())
    }

    /// Records the interface indexes of new links, and adds the links whose index has changed to their nodes' `lost_links`. The
    /// caller must hold the lab's lock.
    pub fn find_lost_links(&self, statuses: &mut [NodeStatus]) {
        let path = self.directory.with_file_name("interfaces");
        let old: BTreeMap<String, u32> =
            serde_json::from_slice(&fs::read(&path).unwrap_or_default()).unwrap_or_default();
        let mut new = BTreeMap::new();
        for status in statuses.iter_mut().filter(|status| status.kind == Kind::Linux.as_str()) {
            let indexes = status.pid().map(interface_indexes).unwrap_or_default();
            for (network, interface) in &status.links {
                let key = format!("{} {}", status.endpoints[network], status.run);
                let now = indexes.get(interface.as_str());
                let Some(first) = old.get(&key).or(now) else { continue };
                // The node may have renamed the interface, and given its name to another one.
                if now.is_some() && !indexes.values().any(|index| index == first) {
                    status.lost_links.insert(network.clone());
                }
                new.insert(key, *first);
            }
        }

        if new.is_empty() {
            // Labs without links have no such file.
            let _ = fs::remove_file(path);
        } else if new != old {
            // A full disk must not prevent `lab down`.
            let _ = private_file::write(&path, &serde_json::to_vec(&new).expect("it is plain data"));
        }
    }

    /// Removes the lab's links in `/run/netns` that `is_stale` selects by their name and target. A namespace that `ip netns add`
    /// created is not a symbolic link, so it is left alone.
    pub fn unlink(&self, is_stale: impl Fn(&str, &Path) -> bool) {
        for container in self.containers() {
            let link = Path::new(NAMESPACES).join(&container);
            let is_own = |target: &Path| target.to_string_lossy().starts_with(OWN_LINK);
            if fs::read_link(&link).is_ok_and(|target| is_own(&target) && is_stale(&container, &target)) {
                // The directory is removed only if this was its last entry.
                let _ = fs::remove_file(link).and_then(|()| fs::remove_dir(NAMESPACES));
            }
        }
    }
}

/// Returns the indexes of a process's network interfaces, by name. The list of multicast addresses has every interface that is up,
/// and any user may read it.
fn interface_indexes(pid: u32) -> BTreeMap<String, u32> {
    let entry = |line: &str| {
        let mut fields = line.split_whitespace();
        let index = fields.next()?.parse().ok()?;
        Some((fields.next()?.to_owned(), index))
    };
    let list = fs::read(format!("/proc/{pid}/net/dev_mcast")).unwrap_or_default();
    String::from_utf8_lossy(&list).lines().filter_map(entry).collect()
}

/// Returns the name that a node's container has once it is ready.
fn name_of(status: &NodeStatus) -> &str {
    status.name.strip_suffix(STARTING_SUFFIX).unwrap_or(&status.name)
}
