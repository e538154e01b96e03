//! Creates and removes the virtual machines of `vswitchctl vm run`, which belong to no lab.
//!
//! vswitchd does not know their directories, so the command that removes a virtual machine deletes its directory. A directory that
//! no container names may belong to a lost store, and stays unless it was created with `--rm`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use tokio::time::{Instant, sleep};
use vswitch_cli::client::{Call, Client};
use vswitch_cli::failure::{CONFLICT, FAILED, Failure, warn};
use vswitch_cli::interrupt::{Stop, catch_signals, interrupted, stopped};
use vswitch_lab::labels;
use vswitch_lab::links::default_mac;
use vswitch_proto::api::{self, ContainerSummary, Created, Info, Network, Run};
use vswitch_proto::qemu::{SEED_IN_CONTAINER, is_supervisor};

use super::{
    Changes, add_qemu, await_qemu, check_vvfat, find, find_qemu, own_program, relay, report_deletion,
    user_keys,
};
use crate::background::{UNREACHABLE_MAX, detach};
use crate::container::Container;
use crate::directory::{failed, identity, labs, vms_name};
use crate::disk::{self, Base, Disk, DiskError, Header, Image, Settings, Store, legacy};

/// Interval between checks whether a virtual machine that has exited was removed.
const POLL: Duration = Duration::from_millis(200);

/// The file that marks the directory that `vm run --rm` has created.
const AUTO_REMOVE: &str = "auto-remove";

/// Default size of a disk. It takes up space only as the guest writes.
const DISK_BYTES: u64 = 20 << 30;

/// Creates and starts a virtual machine. `source` is the canonical path of an image or of a disk's directory. `request` has the
/// settings of the container. `unique` is a random text.
pub async fn run(
    client: &Client,
    source: &str,
    changes: &Changes,
    mut request: Run,
    unique: &str,
) -> Result<Created, Failure> {
    let info = identity(client).await?;
    let parent = parent_directory(client, &info)?;
    let stop = catch_signals()?;

    let given = Disk(source.into());
    let stored =
        (given.0.is_dir() && given.exists()).then(|| given.read()).transpose()?.map(|found| found.settings);
    let mut settings =
        Settings { keys: user_keys().await, qemu: find_qemu()?, ..stored.clone().unwrap_or_default() };
    changes.apply(&mut settings);
    check_vvfat(&settings).await?;

    let random = || format!("vm-{unique:.6}").parse().expect("it is a name");
    settings.name =
        request.name.get_or_insert_with(|| settings.name.parse().unwrap_or_else(|_| random())).to_string();
    // Host names cannot contain underscores (RFC 1123 section 2.1).
    request.hostname = Some(settings.name.replace('_', "-"));

    // Any other disk is copied, because it may belong to a lab, another daemon or a backup.
    let reused = stored.filter(|_| parent.canonicalize().ok().as_deref() == given.0.parent());
    let disk = if reused.is_some() { given } else { Disk(parent.join(unique)) };
    name_interfaces(client, &mut request, &disk).await?;

    let lock = disk::lock(&disk.0).await?;
    let marker = disk.0.join(AUTO_REMOVE);
    if reused.is_some() {
        check_unused(client, &disk).await?;
        disk.check_size(changes.disk_bytes)?;
        if marker.exists() {
            fs::remove_file(&marker).map_err(|error| failed(&marker, &error))?;
        }
    }

    let started: Result<Created, Failure> = async {
        let prepared = async {
            if reused.is_none() {
                // This frees the space of a copy that was killed.
                remove_directories(client, None).await.unwrap_or_else(warn);
                create_disk(&labs(&info)?, &disk, source, &mut settings).await?;
            }
            add_qemu(client, &disk, settings, &mut request).await
        };
        let needs_static_address = tokio::select! {
            biased;
            () = stopped(stop.clone()) => return Err(interrupted()),
            prepared = prepared => prepared?,
        };

        let created = client.fetch(Call::post(&["containers"]).body(&request)).await?;
        let created = check_started(client, created, stop).await?;
        if needs_static_address {
            warn_if_seed_lacks_address(client, &created.id).await;
        }
        Ok(created)
    }
    .await;

    // `--rm` deletes only a disk that this command has created.
    let is_temporary = request.auto_remove && reused.is_none();
    if started.is_ok() && is_temporary {
        fs::write(&marker, "").unwrap_or_else(|error| warn(failed(&marker, &error)));
    }
    let is_unwanted = started.is_err() && reused.is_none();
    reused.filter(|_| started.is_err()).map_or(Ok(()), |before| disk.configure(before)).unwrap_or_else(warn);
    drop(lock);

    match &started {
        Ok(created) if is_temporary => spawn_cleanup(client, &created.id).unwrap_or_else(warn),
        _ if is_unwanted => remove_directories(client, Some(&disk.0)).await.unwrap_or_else(warn),
        _ => {}
    }
    started
}

/// Derives the MAC addresses from the disk's name. cloud-init would treat a reused disk with other addresses as a new guest.
async fn name_interfaces(client: &Client, request: &mut Run, disk: &Disk) -> Result<(), Failure> {
    let unique = disk.0.file_name().unwrap_or_default().to_string_lossy();
    for (number, wanted) in request.networks.iter_mut().enumerate().filter(|(_, one)| one.network != "none") {
        client.fetch::<Network>(Call::get(&["networks", &wanted.network])).await?;
        // QEMU needs these before the endpoint exists.
        wanted.endpoint.interface = format!("eth{number}").parse().ok();
        wanted.endpoint.mac.get_or_insert_with(|| default_mac(&format!("{unique} {number}")));
    }
    Ok(())
}

async fn create_disk(root: &Path, disk: &Disk, source: &str, settings: &mut Settings) -> Result<(), Failure> {
    let other = Disk(source.into());
    settings.vm.disk = match &other.overlays()[..] {
        _ if !other.0.is_dir() => source.into(),
        [overlay, ..] if other.exists() => {
            // Otherwise this would only grow the overlay, and with it a data file that has not been checked yet.
            if Header::read(overlay)?.backing != disk::COPY {
                other.update_overlay(&settings.qemu).await?;
            }
            overlay.display().to_string()
        }
        [overlay] if overlay.with_extension("version").exists() => {
            legacy::overlay_for(&other, &Header::read(overlay)?.backing)?;
            overlay.display().to_string()
        }
        _ => {
            return Err(Failure::usage(format_args!(
                "{source}: it is a directory; specify the file of a disk image"
            )));
        }
    };

    // An overlay of the old format has the user's image as its backing file. A downloaded directory can imitate that format.
    let has_old_format = other.0.is_dir() && !other.exists();
    let is_own = root.canonicalize().is_ok_and(|root| other.0.starts_with(root));
    if !(has_old_format && is_own) {
        disk::check_references(&settings.qemu, &settings.vm.disk).await?;
    }

    let mut image = Image::open(&settings.qemu, &settings.vm.disk, &settings.options).await?;
    disk::check_size(settings.vm.disk_bytes, image.bytes)?;
    settings.vm.disk_bytes.get_or_insert(DISK_BYTES.max(image.bytes));

    let store = Store::for_image(root, &mut image).await?;
    let base = if other.0.is_dir() { Base::CopyOf(&other) } else { Base::Blank };
    Ok(store.draft(disk, image, settings.clone(), base).await?.commit()?)
}

/// Returns the container that has a disk.
pub(super) fn user_of<'a>(all: &'a [ContainerSummary], disk: &Disk) -> Option<&'a ContainerSummary> {
    all.iter()
        .find(|one| one.labels.get(labels::VM_DIRECTORY).is_some_and(|path| is_path_of(path.as_ref(), disk)))
}

/// Compares only the ends of the paths, because several paths can lead to the user's home.
fn is_path_of(path: &Path, disk: &Disk) -> bool {
    let is_node = disk.0.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"node-"));
    let parts = if is_node { 3 } else { 1 };
    path.iter().rev().take(parts).eq(disk.0.iter().rev().take(parts))
}

pub(super) async fn containers(client: &Client) -> Result<Vec<ContainerSummary>, Failure> {
    client.fetch(Call::get(&["containers"]).query("all", "true")).await
}

/// Checks that no virtual machine has a disk, which the caller must have locked.
pub(super) async fn check_unused(client: &Client, disk: &Disk) -> Result<(), Failure> {
    match user_of(&containers(client).await?, disk) {
        Some(ContainerSummary { names, .. }) => Err(Failure::new(
            CONFLICT,
            format_args!(
                "the disk in {} belongs to {names}; start or remove that virtual machine",
                disk.0.display()
            ),
        )),
        None if disk.is_in_use() => Err(DiskError::InUse(disk.0.clone()).into()),
        None => Ok(()),
    }
}

/// Removes a new virtual machine if QEMU refuses to start or the user interrupts the wait.
async fn check_started(client: &Client, created: Created, stop: Stop) -> Result<Created, Failure> {
    let container = Container::Builtin(client.clone(), created.id.clone());
    let started = tokio::select! {
        started = await_qemu(&container, &created.id) => started,
        () = stopped(stop) => Err(interrupted()),
    };

    match started {
        Ok(()) => Ok(created),
        Err(failure) if failure.is_not_found() => {
            Err(Failure::new(FAILED, "QEMU exited immediately; omit --rm to see its message"))
        }
        Err(failure) => {
            let call = Call::delete(&["containers", &created.id]).query("force", "true");
            // With `--rm`, vswitchd may have removed it already.
            client.perform(call).await.err().filter(|failure| !failure.is_not_found()).iter().for_each(warn);
            Err(crate::about("QEMU did not start", &failure))
        }
    }
}

/// Warns if vswitchd has not passed a static address on to the guest. Version 1.0.0-rc.1 does not, and its API does not show that.
async fn warn_if_seed_lacks_address(client: &Client, id: &str) {
    // grep exits with 1 only if it has read the file.
    let script = format!(r#"grep -q '"addresses"' {SEED_IN_CONTAINER}/network-config; test $? = 1"#);
    let container = Container::Builtin(client.clone(), id.into());
    if container.exec(&["/bin/sh".into(), "-c".into(), script]).await.is_ok() {
        warn(
            "this vswitchd is too old to give the guest its address on the LAN, so the guest gets another one by DHCP; upgrade \
             and restart vswitchd, then restart the virtual machine",
        );
    }
}

/// Removes a virtual machine of `vm run` or `vm add`.
pub async fn remove(client: &Client, name: &str, force: bool) -> Result<(), Failure> {
    let vm = find(client, name).await?;
    if let Some(lab) =
        vm.config.labels.get(labels::LAB).filter(|_| vm.config.labels.contains_key(labels::NODE))
    {
        return Err(Failure::usage(format_args!(
            "{name} is a node of a lab; remove the lab and its disks with: vswitchctl lab down --name {lab}"
        )));
    }
    remove_with_disk(client, &vm, force).await?;
    relay::remove_all(client, &vm.id).await
}

/// Builds the request that removes a container, but not its disk.
pub fn removal_call(container: &api::Container, force: bool) -> Call {
    Call::delete(&["containers", &container.id]).query("force", &force.to_string()).query("unclaimed", "true")
}

/// Returns the directory that is deleted with a container. The disk of a lab node belongs to its lab.
pub fn own_directory(container: &api::Container) -> Option<&Path> {
    let own = &container.config.labels;
    if own.contains_key(labels::LAB) && own.contains_key(labels::NODE) {
        return None;
    }
    own.get(labels::VM_DIRECTORY).map(Path::new)
}

/// Removes a container for `rm`. Without `force`, it refuses a virtual machine of `vm run`, because `rm $(ps -aq)` is a common way
/// to remove stopped containers, and would delete the disks of all stopped guests.
pub async fn remove_container(
    client: &Client,
    container: &api::Container,
    force: bool,
) -> Result<(), Failure> {
    if !force && own_directory(container).is_some() && is_supervisor(&container.config.cmd) {
        let name = container.name.trim_start_matches('/');
        return Err(Failure::new(
            CONFLICT,
            format_args!(
                "{name} is a virtual machine; to remove it and delete its disk, run: vswitchctl vm rm {name}"
            ),
        ));
    }
    remove_with_disk(client, container, force).await
}

/// Removes a container, and its disk if it is a virtual machine of `vm run`.
async fn remove_with_disk(client: &Client, container: &api::Container, force: bool) -> Result<(), Failure> {
    client.perform_warned(removal_call(container, force)).await?;

    if let Some(directory) = own_directory(container) {
        let existed = directory.exists();
        // Any container can have the label.
        if is_supervisor(&container.config.cmd) {
            remove_directories(client, Some(directory)).await.unwrap_or_else(warn);
        }

        if directory.try_exists().unwrap_or(true) {
            warn(format_args!(
                "the disk in {} was kept; its owner can delete it with 'vswitchctl vm disk rm'",
                directory.display()
            ));
        } else if existed {
            report_deletion(directory);
        }
    }
    Ok(())
}

/// Returns the directory that holds this user's directories for the virtual machines of one vswitchd.
pub(super) fn parent_directory(client: &Client, info: &Info) -> Result<PathBuf, Failure> {
    // No lab has a name that starts with a dot.
    Ok(labs(info)?.join(format!(".{}", vms_name(client, info))))
}

/// Deletes this user's directory for the virtual machine that the caller has `removed`, and the directories of those that were run
/// with `--rm` and have exited or whose creation was killed. A reboot leaves those behind.
async fn remove_directories(client: &Client, removed: Option<&Path>) -> Result<(), Failure> {
    let parent = parent_directory(client, &identity(client).await?)?;
    for disk in disk::children(&parent).map(Disk) {
        let is_removed = removed.is_some_and(|path| is_path_of(path, &disk));
        let is_unwanted =
            || is_removed || disk.is_empty() || disk.0.join(AUTO_REMOVE).exists() && !disk.is_in_use();
        if !is_unwanted() {
            continue;
        }

        // `run` holds the lock until the container exists.
        let lock = if is_removed { Some(disk::lock(&disk.0).await?) } else { disk::try_lock(&disk.0)? };
        if lock.is_some() && is_unwanted() && user_of(&containers(client).await?, &disk).is_none() {
            let is_leftover = !is_removed && !disk.is_empty();
            disk.remove()?;
            if is_leftover {
                report_deletion(&disk.0);
            }
        }
    }
    Ok(())
}

fn spawn_cleanup(client: &Client, id: &str) -> Result<(), Failure> {
    let mut command = Command::new(own_program()?);
    command.args(["vm", "cleanup", id]).current_dir("/");
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    let spawned =
        std::path::absolute(client.socket()).and_then(|path| command.env("VSWITCH_HOST", path).spawn());
    spawned.map(drop).map_err(|error| {
        Failure::new(FAILED, format_args!("cannot start the process that deletes the disk on exit: {error}"))
    })
}

/// Runs in the background until vswitchd has removed a virtual machine that was started with `--rm`, and then deletes its directory.
pub async fn cleanup(client: &Client, id: &str) -> Result<u8, Failure> {
    detach();

    let mut reached = Instant::now();
    loop {
        match client.fetch::<api::Container>(Call::get(&["containers", id])).await {
            Ok(_) => {
                // The next request finds out why the wait has ended.
                let _ = client.perform(Call::post(&["containers", id, "wait"]).timeout(None)).await;
                reached = Instant::now();
            }
            Err(failure) if failure.is_not_found() => break,
            Err(failure) if reached.elapsed() >= UNREACHABLE_MAX => return Err(failure),
            // vswitchd may be restarting.
            Err(_) => {}
        }
        sleep(POLL).await;
    }

    remove_directories(client, None).await.map(|()| 0)
}
