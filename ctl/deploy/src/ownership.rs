//! Decides which disks a lab may boot and delete.
//!
//! Disks are stored under the name of their lab, and they outlast their nodes. Topology files in different folders can have the same
//! `name`, so each disk records the file that it was created for as its [`Owner`]. Every host reports its disks. The first host,
//! which has the topology files, decides about each disk and names it in a request.
//!
//! # Invariants
//! - A lab deletes only the disks that it owns.
//! - A recorded owner changes only on proof that its file has moved. A missing file is not proof.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use vswitch_cli::failure::{CONFLICT, Failure, warn};
use vswitch_lab::hosts::normalize;
use vswitch_lab::plan::Hosts;
use vswitch_lab::{HostName, Kind, Lab};

use crate::artifacts;
use crate::discovery::NodeStatus;
use crate::disk_owner::{DiskStatus, Owner, file_ids, is_gone};
use crate::hosts::{LocalHost, message_prefix};
use crate::protocol::{HostState, Request};

/// The right that a lab has to a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Claim {
    /// The lab may boot and delete the disk.
    Own,
    /// The lab's file may have moved here, but there is no proof. A plain `lab up` may boot the disk.
    Unproven,
    Foreign,
}

/// The lab on whose behalf a command runs.
#[derive(Debug, Default)]
pub struct Claimant {
    /// Path of the topology file. Empty if it is unknown.
    file: String,
    ids: Vec<String>,
    /// The image of each virtual machine, by the name of its node.
    images: BTreeMap<String, String>,
    /// Whether the folder of the topology file has the output of an earlier `lab up`.
    has_been_up: bool,
    /// Whether the user has named the lab, and no node or disk shows that more than one lab has this name.
    owns_unrecorded: bool,
}

impl Claimant {
    pub fn of_file(file: &str, lab: &Lab) -> Claimant {
        let images = lab
            .nodes
            .values()
            .filter_map(|node| node.extras.vm.as_ref().map(|vm| (node.name.clone(), normalize(&vm.disk))));
        Claimant {
            file: file.into(),
            ids: file_ids(file),
            images: images.collect(),
            has_been_up: artifacts::exist(&lab.name, folder_of(file)),
            owns_unrecorded: false,
        }
    }

    /// Returns a lab of which only the `lab.file` label is known.
    fn of_label(label: &str) -> Claimant {
        Claimant { file: label.into(), ..Claimant::default() }
    }

    /// Returns the lab that `--name` selects. That is the lab that has nodes, or else the only lab that has disks.
    pub fn of_name(state: &Hosts<HostState>, here: &LocalHost) -> Claimant {
        let mut of_nodes = BTreeSet::new();
        let mut of_disks = BTreeSet::new();
        for (host, state) in state {
            let prefix = here.label(host.as_ref(), "");
            let nodes = state.statuses.iter().filter(|status| status.is_own);
            of_nodes.extend(nodes.filter_map(|status| status.file.strip_prefix(&prefix)));
            let disks = state.disks().filter(|disk| disk.has_data);
            of_disks.extend(disks.map(|disk| disk.owner.as_ref()).filter_map(|owner| match owner {
                Some(owner) => owner.file.strip_prefix(&prefix).map(Some),
                None => Some(None),
            }));
        }

        match (of_nodes.first(), &Vec::from_iter(of_disks)[..]) {
            (Some(file), _) | (None, [Some(file)]) => Claimant::of_label(file),
            (None, [None]) => Claimant { owns_unrecorded: true, ..Claimant::default() },
            (None, _) => Claimant::default(),
        }
    }

    /// Judges a disk of the host that has this `state`. On that host, the labels of this host's labs start with `prefix`.
    fn claim(&self, prefix: &str, state: &HostState, disk: &DiskStatus) -> Claim {
        let image = self.images.get(&disk.node);
        let of_node = || state.disks().filter(|other| other.node == disk.node);
        let has_image = image.is_some_and(|image| of_node().any(|other| other.images.contains(image)));
        let has_moved_image = image.is_some_and(|image| {
            let mut moved = of_node().flat_map(|other| &other.moved_images);
            moved.any(|moved| Path::new(moved).file_name() == Path::new(image).file_name())
        });

        let is_user = |status: &NodeStatus| {
            is_vm(status) && status.node == disk.node && status.file.strip_prefix(prefix) == Some(&self.file)
        };
        // Unrelated labs often share an image that is stored elsewhere.
        let is_in_folder = |image: &String| Path::new(image).starts_with(folder_of(&self.file));

        let owner = match &disk.owner {
            _ if !disk.has_data => return Claim::Own,
            Some(owner) => owner,
            None if self.owns_unrecorded || state.statuses.iter().any(is_user) => return Claim::Own,
            None if has_image && (self.has_been_up || image.is_some_and(is_in_folder)) => return Claim::Own,
            None if has_image || has_moved_image => return Claim::Unproven,
            None => return Claim::Foreign,
        };
        // The prefix is empty on this host. Another host's file can have the same IDs, as on machines that were cloned from one image.
        let Some(file) = owner.file.strip_prefix(prefix).filter(|file| file.starts_with('/')) else {
            return Claim::Foreign;
        };

        let is_recorded = |ids: &[String]| ids.iter().any(|id| owner.ids.contains(id));
        let is_own = if file == self.file {
            // A new folder at the same path can be a fresh checkout of the lab. It then still has the node.
            is_recorded(&self.ids) || image.is_some() || self.ids.is_empty() || owner.ids.is_empty()
        } else {
            // If the old path has one of the IDs too, this file is only a hard link.
            is_recorded(&self.ids) && !is_recorded(&file_ids(file))
        };

        if is_own {
            Claim::Own
        } else if is_gone(file) && (has_image || has_moved_image || state.statuses.iter().any(is_user)) {
            Claim::Unproven
        } else {
            Claim::Foreign
        }
    }

    /// Returns the directories of the lab's own disks on one host, and warns that the other disks are kept.
    fn select(&self, host: Option<&HostName>, prefix: &str, state: &HostState) -> Vec<String> {
        let (own, kept): (Vec<_>, Vec<_>) =
            state.disks().partition(|disk| self.claim(prefix, state, disk) == Claim::Own);
        for disk in kept {
            let place = message_prefix(host);
            let disk = disk.describe();
            warn(format_args!("{place}{disk}, so it is kept; to delete it, use 'vswitchctl vm disk rm'"));
        }
        own.into_iter().map(|disk| disk.directory.clone()).collect()
    }

    /// Returns the requests that delete the lab's own disks, and warns that the other disks are kept.
    pub fn deletions(&self, state: &Hosts<HostState>, here: &LocalHost) -> Hosts<(Request, Vec<u8>)> {
        let mut requests = Hosts::new();
        for (host, state) in state {
            let own = self.select(host.as_ref(), &here.label(host.as_ref(), ""), state);
            if !own.is_empty() {
                requests.insert(host.clone(), (Request::DeleteDisks(own), Vec::new()));
            }
        }
        requests
    }

    /// Checks that no virtual machine of a lab would get the disk of another lab. If the command `deletes_disks`, the virtual
    /// machines must own their disks.
    pub fn check(
        &self,
        lab: &Lab,
        state: &Hosts<HostState>,
        here: &LocalHost,
        deletes_disks: bool,
    ) -> Result<(), Failure> {
        for (host, state) in state {
            let prefix = here.label(host.as_ref(), "");
            let place = message_prefix(host.as_ref());
            let is_needed = |disk: &&DiskStatus| {
                lab.nodes.get(&disk.node).is_some_and(|node| node.kind == Kind::Vm && node.host == *host)
            };

            for disk in state.disks().filter(is_needed) {
                let node = &disk.node;
                let description = disk.describe();
                match self.claim(&prefix, state, disk) {
                    Claim::Own => {}
                    Claim::Unproven if !deletes_disks && disk.owner.is_none() => {
                        warn(format_args!("{place}{description}; node {node} takes this disk over"));
                    }
                    Claim::Unproven if !deletes_disks => warn(format_args!(
                        "{place}{description}, which is gone; node {node} uses this disk, but 'lab down' will not delete it"
                    )),
                    Claim::Unproven | Claim::Foreign => {
                        let takeover = if disk.owner.is_none() {
                            "take the disk over with a plain 'lab up' and that image, "
                        } else {
                            "delete the disk's owner.json and run a plain 'lab up' if the disk is yours, "
                        };
                        let message = format!(
                            "{place}cannot create node {node}, because {description}; rename your lab, {takeover}or delete the \
                             disk with 'vswitchctl vm disk rm'"
                        );
                        return Err(Failure::new(CONFLICT, message));
                    }
                }
            }
        }
        Ok(())
    }

    /// Returns the requests with which a plain `lab up` brings the owners of its disks up to date.
    pub fn updates(&self, state: &Hosts<HostState>, here: &LocalHost) -> Hosts<(Request, Vec<u8>)> {
        let update = |(host, state): (&Option<HostName>, &HostState)| {
            let prefix = here.label(host.as_ref(), "");
            let owner = Owner { file: here.label(host.as_ref(), &self.file), ids: self.ids.clone() };
            let is_outdated = |disk: &&DiskStatus| match self.claim(&prefix, state, disk) {
                Claim::Own => disk.has_data && disk.owner.as_ref() != Some(&owner),
                // There can never be proof for a disk without an owner.
                Claim::Unproven => disk.owner.is_none(),
                Claim::Foreign => false,
            };
            let disks: Vec<String> =
                state.disks().filter(is_outdated).map(|disk| disk.directory.clone()).collect();
            (!disks.is_empty()).then(|| (host.clone(), (Request::RecordOwner(disks), Vec::new())))
        };
        state.iter().filter_map(update).collect()
    }
}

fn folder_of(file: &str) -> &Path {
    Path::new(file).parent().unwrap_or(Path::new("/"))
}

fn is_vm(status: &NodeStatus) -> bool {
    status.is_own && status.kind == Kind::Vm.as_str()
}
