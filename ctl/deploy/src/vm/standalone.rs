//! Creates and removes the virtual machines of `vswitchctl vm run`, which belong to no lab.
//!
//! vswitchd does not know their directories, so the command that removes a virtual machine deletes its directory. A directory that
//! no container names may belong to a lost store, and stays unless its virtual machine was run with `--rm`.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use tokio::time::{Instant, sleep};
use vswitch_cli::client::{Call, Client};
use vswitch_cli::failure::{FAILED, Failure, warn};
use vswitch_cli::interrupt::{Stop, catch_signals, interrupted, stopped};
use vswitch_lab::links::default_mac;
use vswitch_lab::vm::Vm;
use vswitch_lab::{digest, labels};
use vswitch_proto::api::{self, ContainerSummary, Created, Info, Network, Run};

use super::{Guest, add_qemu, await_qemu, disk, find, own_program, relay, user_keys};
use crate::container::Container;
use crate::directory::{LOCK_WAIT, failed, labs, remove_tree, vms_name, wait_for};
use crate::watch::{UNREACHABLE_MAX, detach};

/// Interval between checks whether a virtual machine that has exited was removed.
const POLL: Duration = Duration::from_millis(200);

/// The file that marks the directory of a virtual machine that was run with `--rm`.
const AUTO_REMOVE: &str = "auto-remove";

/// Creates and starts a virtual machine. `request` has the settings of its container. `unique` is a random text.
pub async fn run(
    client: &Client,
    vm: &Vm,
    options: &[String],
    mut request: Run,
    unique: &str,
) -> Result<Created, Failure> {
    for (number, wanted) in request.networks.iter_mut().enumerate().filter(|(_, one)| one.network != "none") {
        client.fetch::<Network>(Call::get(&["networks", &wanted.network])).await?;
        // QEMU needs these before the endpoint exists.
        wanted.endpoint.interface = format!("eth{number}").parse().ok();
        wanted.endpoint.mac.get_or_insert_with(|| default_mac(&format!("{unique} {number}")));
    }
    let info: Info = client.fetch(Call::get(&["info"])).await?;
    let (parent, keys, stop) = (parent_directory(client, &info)?, user_keys().await, catch_signals()?);
    let guest = Guest { vm, options, directory: parent.join(unique), keys: &keys };
    let created = async {
        let _lock = lock(&parent).await?;
        tokio::select! {
            added = add_qemu(client, &guest, &mut request) => added?,
            () = stopped(stop.clone()) => return Err(interrupted()),
        }
        if request.auto_remove {
            File::create(guest.directory.join(AUTO_REMOVE))
                .map_err(|error| failed(&guest.directory, &error))?;
        }
        client.fetch::<Created>(Call::post(&["containers"]).body(&request)).await
    };
    let started = match created.await {
        Ok(created) => check_started(client, created, request.auto_remove, stop).await,
        failed => failed,
    };
    remove_directories(client, started.is_err().then_some(&guest.directory)).await.unwrap_or_else(warn);
    started
}

/// Removes a new virtual machine if QEMU refuses to start or the user interrupts the wait.
async fn check_started(
    client: &Client,
    created: Created,
    auto_remove: bool,
    stop: Stop,
) -> Result<Created, Failure> {
    if auto_remove {
        spawn_cleanup(client, &created.id).unwrap_or_else(warn);
    }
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
            client.perform(call).await.unwrap_or_else(warn);
            Err(crate::about("QEMU did not start", &failure))
        }
    }
}

/// Removes a virtual machine of `vm run` or `vm add`.
pub async fn remove(client: &Client, name: &str, force: bool) -> Result<(), Failure> {
    let vm = find(client, name).await?;
    if let Some(lab) =
        vm.config.labels.get(labels::LAB).filter(|_| vm.config.labels.contains_key(labels::NODE))
    {
        return Err(Failure::usage(format_args!(
            "{name} is a node of a lab; remove the lab with: vswitchctl lab down --name {lab}"
        )));
    }
    remove_with_disk(client, &vm, force).await?;
    relay::remove_all(client, &vm.id).await
}

/// Removes a container, and its disk if it is a virtual machine of `vm run`.
pub async fn remove_with_disk(
    client: &Client,
    container: &api::Container,
    force: bool,
) -> Result<(), Failure> {
    let call = Call::delete(&["containers", &container.id]).query("force", &force.to_string());
    client.perform_warned(call.query("unclaimed", "true")).await?;
    let own = &container.config.labels;
    let is_node = own.contains_key(labels::LAB) && own.contains_key(labels::NODE);
    if let Some(directory) = own.get(labels::VM_DIRECTORY).filter(|_| !is_node).map(Path::new) {
        remove_directories(client, Some(directory)).await.unwrap_or_else(warn);
        if directory.try_exists().unwrap_or(true) {
            warn(format_args!(
                "the disk in {} was kept; its owner can delete that directory if no virtual machine needs it",
                directory.display()
            ));
        }
    }
    Ok(())
}

/// Returns the directory that holds this user's directories for the virtual machines of one vswitchd.
fn parent_directory(client: &Client, info: &Info) -> Result<PathBuf, Failure> {
    // No lab has a name that starts with a dot.
    Ok(labs(info)?.join(format!(".{}", vms_name(client, info))))
}

/// Keeps other commands from deleting a directory whose container does not exist yet.
async fn lock(parent: &Path) -> Result<File, Failure> {
    let name = format!("vswitch-vms-{}", digest(parent.as_os_str().as_encoded_bytes()));
    wait_for(&name, "your virtual machines", LOCK_WAIT).await
}

/// Deletes this user's directory for the virtual machine that the caller has `removed`, and the directories of those that were run
/// with `--rm` and have exited. A reboot leaves the latter behind.
async fn remove_directories(client: &Client, removed: Option<&Path>) -> Result<(), Failure> {
    let parent = parent_directory(client, &client.fetch(Call::get(&["info"])).await?)?;
    let _lock = lock(&parent).await?;
    let all: Vec<ContainerSummary> = client.fetch(Call::get(&["containers"]).query("all", "true")).await?;
    let used = || all.iter().filter_map(|container| container.labels.get(labels::VM_DIRECTORY));
    for entry in fs::read_dir(&parent).into_iter().flatten().flatten() {
        let directory = entry.path();
        // Only the last component is compared, because several paths can lead to the user's home.
        let is_entry = |path: &Path| path.ends_with(entry.file_name());
        let has_expired = || directory.join(AUTO_REMOVE).exists() && disk::is_unlocked(&directory);
        if !used().map(Path::new).any(is_entry) && (removed.is_some_and(is_entry) || has_expired()) {
            remove_tree(&directory)?;
        }
    }
    // This fails, as intended, if the directory is not empty.
    let _ = fs::remove_dir(&parent);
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
