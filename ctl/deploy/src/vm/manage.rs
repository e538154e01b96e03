//! Starts and changes existing virtual machines, and lists and removes their disks.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::unistd::geteuid;
use serde::Serialize;
use vswitch_cli::client::{Call, Client};
use vswitch_cli::failure::{FAILED, Failure, NOT_FOUND, warn};
use vswitch_cli::interrupt::{catch_signals, interrupted, stopped};
use vswitch_lab::labels;
use vswitch_proto::api;
use vswitch_proto::id::Name;
use vswitch_proto::qemu::is_supervisor;

use super::installed::next_qemu;
use super::standalone::{check_unused, containers, parent_directory, user_of};
use super::{await_qemu, find_qemu};
use crate::container::Container;
use crate::directory::{Directory, identity, is_forwarded, labs, vms_name};
use crate::disk::{self, Base, Disk, Header, Image, Settings, Store, children, legacy};

/// The settings that the user has given. The others keep their stored or default values.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Changes {
    pub memory_bytes: Option<u64>,
    pub cpus: Option<u16>,
    pub disk_bytes: Option<u64>,
    pub nic: Option<String>,
    pub is_emulated: bool,
    pub user_data: Option<String>,
    pub options: Vec<String>,
}

impl Changes {
    pub(super) fn apply(&self, Settings { vm, options, .. }: &mut Settings) {
        vm.memory_bytes = self.memory_bytes.unwrap_or(vm.memory_bytes);
        vm.cpus = self.cpus.unwrap_or(vm.cpus);
        vm.disk_bytes = self.disk_bytes.or(vm.disk_bytes);
        vm.nic = self.nic.as_ref().unwrap_or(&vm.nic).clone();
        vm.is_emulated |= self.is_emulated;
        vm.user_data = self.user_data.clone().or(vm.user_data.take());
        if !self.options.is_empty() {
            options.clone_from(&self.options);
        }
    }
}

/// Returns a virtual machine's directory if it is on this host and belongs to this user.
async fn own_disk(client: &Client, vm: &api::Container) -> Result<Option<Disk>, Failure> {
    let is_own =
        |path: &&String| Path::new(path).metadata().is_ok_and(|found| found.uid() == geteuid().as_raw());
    let Some(path) = vm.config.labels.get(labels::VM_DIRECTORY).filter(is_own) else { return Ok(None) };
    let is_here = is_supervisor(&vm.config.cmd) && !is_forwarded(client, &identity(client).await?);
    Ok(is_here.then(|| Disk(path.into())))
}

/// Stores settings for the next start of a virtual machine, together with its current name and the user's current QEMU.
pub async fn update(client: &Client, vm: &api::Container, changes: &Changes) -> Result<(), Failure> {
    let name = vm.name.trim_start_matches('/');
    let Some(disk) = own_disk(client, vm).await? else {
        let message = format!(
            "cannot change the disk of {name}; run this command on its host, as the user who created it"
        );
        return if *changes == Changes::default() { Ok(()) } else { Err(Failure::new(FAILED, message)) };
    };

    let is_current = |stored: Settings| stored.name == name && next_qemu(&stored.qemu) == stored.qemu;
    if *changes == Changes::default() && disk.read().is_ok_and(|found| is_current(found.settings)) {
        return Ok(());
    }

    let _locks = lock(client, &disk).await?;
    // `lab up` may have replaced the virtual machine in the meantime.
    client.fetch_bytes(Call::get(&["containers", &vm.id])).await?;

    if !disk.exists() {
        tokio::select! {
            biased;
            () = stopped(catch_signals()?) => return Err(interrupted()),
            taken = take_over(client, vm, &disk) => taken?,
        }
    }

    disk.check_size(changes.disk_bytes)?;
    let before = disk.read()?.settings;
    let mut settings = Settings { name: name.into(), qemu: next_qemu(&before.qemu), ..before };
    changes.apply(&mut settings);
    Ok(disk.configure(settings)?)
}

/// Locks a disk, and its lab if it has one.
async fn lock(client: &Client, disk: &Disk) -> Result<(std::fs::File, Option<Directory>), Failure> {
    let mut parents = disk.0.iter().rev().skip(1).filter_map(|part| part.to_str());
    let lab = parents
        .next()
        .filter(|name| name.starts_with("vms-"))
        .and_then(|_| parents.next()?.parse::<Name>().ok());
    let lab = match lab {
        Some(lab) => Some(Directory::lock(client, &identity(client).await?, &lab).await?),
        None => None,
    };
    Ok((disk::lock(&disk.0).await?, lab))
}

/// Converts a [`legacy`] disk. The guest may be running.
async fn take_over(client: &Client, vm: &api::Container, disk: &Disk) -> Result<(), Failure> {
    let missing = || {
        Failure::new(
            FAILED,
            format_args!("the disk in {} is missing; restore it from a backup", disk.0.display()),
        )
    };
    let settings = legacy::settings(disk, &vm.config.cmd).ok_or_else(missing)?;
    let settings = Settings { hostname: vm.config.hostname.clone(), qemu: find_qemu()?, ..settings };
    let mut image = Image::open(&settings.qemu, &settings.vm.disk, &settings.options).await?;
    let overlay = legacy::overlay_for(disk, &settings.vm.disk)?.ok_or_else(missing)?;
    let store = Store::for_image(&labs(&identity(client).await?)?, &mut image).await?;
    Ok(store.draft(disk, image, settings, Base::Overlay(&overlay)).await?.commit()?)
}

/// Sends the `call` that starts or restarts a container. For a virtual machine, also waits until QEMU runs.
pub async fn start(client: &Client, name: &str, call: Call) -> Result<(), Failure> {
    let found: api::Container = client.fetch(Call::get(&["containers", name])).await?;
    if !is_supervisor(&found.config.cmd) {
        return client.perform_warned(call).await;
    }
    match update(client, &found, &Changes::default()).await {
        Err(failure) if failure.code() == interrupted().code() => return Err(failure),
        // The guest may still start as it did before.
        updated => updated.unwrap_or_else(warn),
    }
    client.perform_warned(call).await?;
    let started = await_qemu(&Container::Builtin(client.clone(), found.id), name).await;
    started.map_err(|failure| crate::about(&format!("QEMU of {name} did not start"), &failure))
}

/// Stores the new name of a container with its disk, if it has one.
pub async fn record_name(client: &Client, name: &str) -> Result<(), Failure> {
    update(client, &client.fetch(Call::get(&["containers", name])).await?, &Changes::default()).await
}

/// A row of `vm disk ls`.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct DiskRow {
    name: String,
    pub status: &'static str,
    size: String,
    /// Space that the guest's changes take up on the host.
    used: String,
    directory: String,
}

/// Returns this user's disks for one vswitchd.
async fn all_disks(client: &Client) -> Result<Vec<Disk>, Failure> {
    let info = identity(client).await?;
    let of_labs = children(labs(&info)?).map(|lab| lab.join(vms_name(client, &info)));
    let mut paths: Vec<_> = of_labs.chain([parent_directory(client, &info)?]).flat_map(children).collect();
    paths.sort();
    Ok(paths.into_iter().map(Disk).collect())
}

pub async fn disks(client: &Client) -> Result<Vec<DiskRow>, Failure> {
    let disks = all_disks(client).await?;
    let all = containers(client).await?;

    let size = |bytes: u64| match bytes as f64 / f64::from(1 << 20) {
        mebibytes @ ..1024.0 => format!("{mebibytes:.1}MiB"),
        mebibytes => format!("{:.1}GiB", mebibytes / 1024.0),
    };
    let row = |disk: &Disk| {
        let overlay = disk.overlays().into_iter().next()?;
        let vm = user_of(&all, disk);
        let stored = || disk.read().map_or("-".into(), |found| found.settings.name);
        Some(DiskRow {
            name: vm.map_or_else(stored, |vm| vm.names.clone()),
            status: match vm {
                Some(_) => "attached",
                None if disk.is_in_use() => "busy",
                None => "unused",
            },
            size: Header::read(&overlay).map_or("-".into(), |header| size(header.bytes)),
            used: size(overlay.metadata().map_or(0, |found| found.blocks() * 512)),
            directory: disk.0.display().to_string(),
        })
    };

    Ok(disks.iter().filter_map(row).collect())
}

/// Deletes a disk that has no virtual machine.
pub async fn remove_disk(client: &Client, directory: &Path) -> Result<(), Failure> {
    let is_meant =
        |disk: &Disk| disk.0.canonicalize().is_ok_and(|path| Some(path) == directory.canonicalize().ok());
    let disk = all_disks(client).await?.into_iter().find(is_meant).ok_or_else(|| {
        let directory = directory.display();
        Failure::new(
            NOT_FOUND,
            format_args!("{directory} is not the directory of a disk; see vswitchctl vm disk ls"),
        )
    })?;
    let _locks = lock(client, &disk).await?;
    check_unused(client, &disk).await?;
    Ok(disk.remove()?)
}
