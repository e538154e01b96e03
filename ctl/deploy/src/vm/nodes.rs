//! The virtual machines of a lab on this host. Their disks outlast their containers, until `lab down`.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use vswitch_cli::client::{Call, Client};
use vswitch_cli::failure::{Failure, complain, warn};
use vswitch_lab::vm::Vm;
use vswitch_lab::{Kind, Node, labels};
use vswitch_proto::api::Run;

use super::{add_qemu, check_vvfat, find, find_qemu};
use crate::discovery::NodeStatus;
use crate::disk::{self, Base, Disk, Image, OWNER, Settings, Store, legacy};
use crate::disk_owner::{DiskStatus, Owner};
use crate::file::check_path;

#[derive(Debug)]
pub struct Vms {
    /// The directory that holds one directory for each node.
    parent: PathBuf,
    /// The owner of new disks.
    owner: Owner,
    /// The user's public SSH keys.
    keys: Vec<String>,
    /// The nodes whose directories this command has created.
    created: Mutex<BTreeSet<String>>,
}

impl Vms {
    pub fn new(parent: PathBuf, owner: Owner, keys: Vec<String>) -> Vms {
        Vms { parent, owner, keys, created: Mutex::default() }
    }

    /// The prefix keeps a node named `..` inside the parent directory.
    fn directory(&self, node: &str) -> PathBuf {
        self.parent.join(format!("node-{node}"))
    }

    /// Returns whether a node can start without its image.
    pub fn has_disk(&self, node: &str) -> bool {
        Disk(self.directory(node)).exists()
    }

    /// Prepares the disk of a node that is about to start, and completes the request for its container.
    pub async fn prepare(
        &self,
        client: &Client,
        node: &Node,
        vm: &Vm,
        request: &mut Run,
    ) -> Result<(), Failure> {
        let disk = Disk(self.directory(&node.name));
        if !disk.0.try_exists().unwrap_or(true) {
            self.created().insert(node.name.clone());
        }
        if disk.overlays().is_empty() {
            // An interrupted removal may have left the owner of an earlier disk.
            let _ = fs::remove_file(disk.0.join(OWNER));
        }

        let mut settings = Settings {
            name: node.container.to_string(),
            vm: vm.clone(),
            options: node.cmd.clone(),
            keys: self.keys.clone(),
            qemu: find_qemu()?,
            ..Settings::default()
        };
        check_vvfat(&settings).await?;

        legacy::unlink(&disk)?;
        if let Some(image) = open_image(&disk, vm, &node.cmd).await? {
            self.choose_disk(&node.name, &disk, image, &settings).await?;
        } else {
            // If the file appears later, it counts as another image and not as a change in place.
            settings.vm.disk = disk.read()?.settings.vm.disk;
            warn(format_args!(
                "node {} keeps its disk, but its image {} is missing or unusable",
                node.name, vm.disk
            ));
        }

        if Owner::of(&disk).is_none() {
            self.owner.record(&disk)?;
        }
        disk.check_size(vm.disk_bytes)
            .unwrap_or_else(|error| warn(format_args!("node {}: {error}", node.name)));

        add_qemu(client, &disk, settings, request).await.map(drop)
    }

    /// Gives a node the disk that belongs to its image. Its disk for another image is set aside until the file names that image again.
    async fn choose_disk(
        &self,
        node: &str,
        disk: &Disk,
        mut image: Image,
        settings: &Settings,
    ) -> Result<(), Failure> {
        let store =
            Store::for_image(self.parent.ancestors().nth(2).unwrap_or(&self.parent), &mut image).await?;
        let of_node = disk::children(&self.parent).map(Disk).filter(|other| node_of(other) == node);
        let digests: Vec<String> =
            of_node.filter_map(|other| Some(other.read().ok()?.image.digest)).collect();
        image.match_digest(&digests).await?;

        let path = &settings.vm.disk;
        let current = disk.exists().then(|| disk.read()).transpose()?;
        let aside = |digest: &str| Disk(self.parent.join(aside_name(node, digest)));
        let has_old_format = matches!(legacy::overlay_for(disk, path), Ok(Some(_)));
        match current.as_ref().filter(|_| !has_old_format) {
            Some(current) if current.image.digest == image.origin.digest => return Ok(()),
            Some(current) if is_same_place(&current.settings.vm.disk, path) => {
                warn(format_args!(
                    "{path} has changed, but node {node} keeps its disk; 'lab up --reconfigure' deletes all disks that the lab owns"
                ));
                return Ok(());
            }
            _ => {}
        }

        // The image may have been updated in place since the disk was created.
        let had_path = |old: &Disk| node_of(old) == node && was_set_aside_for(old, path);
        let same_content = aside(&image.origin.digest);
        let earlier = disk::children(&self.parent)
            .map(Disk)
            .find(|old| !same_content.exists() && had_path(old))
            .unwrap_or(same_content);

        let mut kept = None;
        let draft = if earlier.exists() && !has_old_format {
            None
        } else {
            let old = legacy::overlay_for(disk, path)?;
            kept = legacy::overlays(disk).next().filter(|_| old.is_none());
            Some(
                store
                    .draft(disk, image, settings.clone(), old.as_deref().map_or(Base::Blank, Base::Overlay))
                    .await?,
            )
        };

        if let Some(current) = current {
            let mut target = aside(&current.image.digest);
            while target.exists() {
                target.0.as_mut_os_string().push("+");
            }
            disk.move_to(&target)?;
            kept = Some(target.0);
        }
        if let Some(kept) = kept {
            warn(format_args!(
                "node {node} gets another disk, because {path} is another image; its old disk stays in {}",
                kept.display()
            ));
        }

        if draft.is_none() {
            // This disk is not new, so a rollback must not delete it.
            self.created().remove(node);
        }
        Ok(draft
            .map_or_else(|| earlier.move_to(disk), disk::Draft::commit)
            .and_then(|()| legacy::unlink(disk))?)
    }

    fn created(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.created.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Deletes a removed node's directory if this command has created it, so that a failed `lab up` leaves no new disk behind.
    pub fn roll_back(&self, node: &str) -> Result<(), Failure> {
        let disk = Disk(self.directory(node));
        if self.created().remove(node) && disk.0.exists() {
            disk.force_remove()?;
        }
        Ok(())
    }

    /// Checks that a node that is about to be replaced will find its disk again.
    pub async fn check_disk(
        &self,
        client: &Client,
        status: &NodeStatus,
        vm: &Vm,
        options: &[String],
    ) -> Result<(), Failure> {
        if status.kind != Kind::Vm.as_str() {
            return Ok(());
        }

        let old = find(client, &status.container_id).await?;
        let own = self.directory(&status.node);
        let is_own = |path: &&String| {
            own == Path::new(path)
                || fs::canonicalize(path).is_ok_and(|path| own.canonicalize().is_ok_and(|own| own == path))
        };
        if let Some(path) = old.config.labels.get(labels::VM_DIRECTORY).filter(|path| !is_own(path)) {
            let message = format!(
                "node {} would lose its disk in {path}; run the command as the user who started the lab",
                status.node
            );
            return Err(Failure::usage(message));
        }

        let disk = Disk(own);
        if !disk.exists() {
            legacy::overlay_for(&disk, &vm.disk)?;
        }
        open_image(&disk, vm, options).await.map(drop)
    }

    /// Shuts down the guest of a node that is about to be removed, so that its disk has everything that it has written.
    pub async fn shut_down(&self, client: &Client, status: &NodeStatus) -> Result<(), Failure> {
        if !self.directory(&status.node).exists() || status.kind != Kind::Vm.as_str() || !status.is_running()
        {
            return Ok(());
        }
        complain(format_args!("shutting down node {}", status.node));
        match client.perform(Call::post(&["containers", &status.container_id, "stop"]).timeout(None)).await {
            Err(failure) if failure.is_not_found() => Ok(()),
            stopped => stopped,
        }
    }
}

/// Describes the disks in a lab's `parent` directory, including those that were set aside.
pub fn disks(parent: &Path) -> Vec<DiskStatus> {
    let disks = BTreeSet::from_iter(disk::children(parent)).into_iter().map(Disk);
    disks.map(|disk| DiskStatus::of(&disk, node_of(&disk))).collect()
}

/// Returns the node that a disk's directory is named after.
fn node_of(disk: &Disk) -> &str {
    let name = disk.0.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    let of_aside = || Some(name.strip_prefix("old-")?.rsplit_once('-')?.0);
    name.strip_prefix("node-").or_else(of_aside).unwrap_or_default()
}

/// Finds the disks with these `directories` in a lab's `parent` directory.
pub fn find_disks(parent: &Path, directories: &[String]) -> Vec<Disk> {
    let is_named = |path: &PathBuf| directories.contains(&path.display().to_string());
    disk::children(parent).filter(is_named).map(Disk).collect()
}

/// Opens a node's image. Returns `None` if the image is missing or was damaged, but the node has a disk.
async fn open_image(disk: &Disk, vm: &Vm, options: &[String]) -> Result<Option<Image>, Failure> {
    let is_optional = |before: &str| is_same_place(before, &vm.disk) || !Path::new(&vm.disk).exists();
    let qemu = find_qemu()?;
    let opened = async {
        if !has_used_image(disk, &vm.disk) {
            disk::check_references(&qemu, &vm.disk).await?;
        }
        Image::open(&qemu, &vm.disk, options).await
    };
    match opened.await {
        Err(_) if disk.read().is_ok_and(|found| is_optional(&found.settings.vm.disk)) => Ok(None),
        opened => Ok(Some(opened?)),
    }
}

/// Returns whether a node has a disk for an image that is not its current one: one that was set aside, or one of the old format. The
/// image is then opened only to get that disk back.
fn has_used_image(disk: &Disk, image: &str) -> bool {
    let siblings = disk.0.parent().into_iter().flat_map(disk::children).map(Disk);
    let mut aside = siblings.filter(|other| other != disk && node_of(other) == node_of(disk));
    aside.any(|other| was_set_aside_for(&other, image))
        || matches!(legacy::overlay_for(disk, image), Ok(Some(_)))
}

/// Returns whether a disk was set aside when its node stopped using the image with this path.
fn was_set_aside_for(old: &Disk, image: &str) -> bool {
    old.read().is_ok_and(|found| {
        old.0.ends_with(aside_name(node_of(old), &found.image.digest)) && found.settings.vm.disk == image
    })
}

fn aside_name(node: &str, digest: &str) -> String {
    format!("old-{node}-{digest:.16}")
}

/// Checks that a new disk may be created from a node's image.
pub async fn check_image(node: &str, vm: &Vm) -> Result<(), Failure> {
    check_path(node, &vm.disk)?;
    Ok(disk::check_references(&find_qemu()?, &vm.disk).await?)
}

/// Returns whether an image has the path that it had `before`, except that its folder may have been renamed.
fn is_same_place(before: &str, now: &str) -> bool {
    let before = Path::new(before);
    let now = Path::new(now);
    before == now || before.file_name() == now.file_name() && !before.parent().is_some_and(Path::exists)
}
