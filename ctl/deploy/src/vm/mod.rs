//! Runs QEMU in a container, for nodes of kind `vm` and for `vswitchctl vm run`.
//!
//! Each virtual machine has a directory that belongs to the user who created it. It holds the `disk`, the seed for cloud-init and the
//! SSH `keys`. The `supervisor` runs QEMU in the container, and the guest gets only the disk and the seed. `ssh` logs in through a
//! `relay`. `nodes` manages the virtual machines of a lab, and `standalone` the others.

mod disk;
mod keys;
pub(crate) mod nodes;
mod qmp;
mod relay;
mod ssh;
mod standalone;
mod supervisor;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::process::Command;
use tokio::time::{Instant, sleep};
use vswitch_cli::client::{Call, Client};
use vswitch_cli::failure::{FAILED, Failure, warn};
use vswitch_cli::private_file;
use vswitch_lab::hosts::normalize;
use vswitch_lab::seed::{META_DATA, Seed};
use vswitch_lab::vm::{self, Device, Vm};
use vswitch_lab::{Kind, labels};
use vswitch_proto::api::{Container, Network, Run};
use vswitch_proto::command::Bind;
use vswitch_proto::qemu::{self, Qemu};

use crate::directory::failed;
use disk::Disk;
pub(crate) use keys::user_keys;
pub(crate) use relay::remove_all as remove_relays;
pub use relay::{proxy, relay};
pub use ssh::{Login, TIMEOUT_S, ssh};
pub use standalone::{cleanup, remove, remove_with_disk, run};
pub(crate) use supervisor::await_qemu;
pub use supervisor::{KVM_FAILED, kvm_failure, supervise};

/// Maximum time to wait until this host has learned of a network that another host has just created.
const NETWORK_TIMEOUT: Duration = Duration::from_secs(30);

/// Interval between checks for such a network.
const POLL: Duration = Duration::from_millis(100);

/// Default number of seconds that a guest gets to shut down.
const STOP_TIMEOUT_S: u32 = 60;

/// The host's directories that a container replaces with its own.
const PRIVATE_DIRECTORIES: [&str; 3] = ["/tmp", "/run", "/dev"];

/// The settings of a virtual machine, other than those of its container.
pub(crate) struct Guest<'a> {
    pub vm: &'a Vm,
    /// Additional options for QEMU.
    pub options: &'a [String],
    pub directory: PathBuf,
    /// The user's public SSH keys.
    pub keys: &'a [String],
}

/// Prepares a guest's directory, and adds QEMU's command line, sockets and files to the request that creates its container. The
/// request must have a host name, and an interface name and a MAC address for each network.
pub(crate) async fn add_qemu(client: &Client, guest: &Guest<'_>, request: &mut Run) -> Result<(), Failure> {
    let Guest { vm, options, directory, .. } = guest;
    let (qemu, devices) = (installed_qemu().await?, devices_of(client, request).await?);
    let hostname = request.hostname.clone().unwrap_or_default();
    let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(directory);
    created.map_err(|error| failed(directory, &error))?;
    let disk = Disk::open(&vm.disk, directory).await?;
    let (image, binds) = (normalize(&vm.disk), &mut request.settings.binds);
    // The image keeps its path, because the paths of its backing files may be relative to it.
    binds.extend([bind(&vm.disk, &image, true), bind(&disk.overlay, vm::OVERLAY, false)]);
    disk.image_files.iter().for_each(|file| expose(file, binds));
    let keys = [keys::own_key(directory).await, guest.keys.to_vec()].concat();
    if vm.needs_seed(options) {
        binds.push(bind(write_seed(&Seed::new(vm, &hostname, &devices, &keys), directory)?, vm::SEED, true));
    }
    let (options, warnings) = vm.options(&hostname, qemu, &devices, options);
    warnings.iter().for_each(warn);
    request.labels.insert(labels::VM_DIRECTORY.into(), directory.display().to_string());
    request.labels.insert(labels::VM_IMAGE.into(), image.clone());
    // QEMU puts the temporary files of `-snapshot` there.
    request.env.push("TMPDIR=/run".into());
    (request.tty, request.open_stdin, request.sockets) = (true, true, Some(vm.sockets(qemu)));
    request.settings.stop_timeout_s.get_or_insert(STOP_TIMEOUT_S);
    run_own_program(
        request,
        ["supervise".into(), image, disk.image_version, "--".into()].into_iter().chain(options),
    )
}

/// Whether a container is a virtual machine of `vm add`, of `vm run` or of a lab.
pub fn is_vm(kind: &str, labels: &BTreeMap<String, String>) -> bool {
    let vm = Kind::Vm.as_str();
    kind == vm
        || labels.contains_key(labels::VM_DIRECTORY)
        || labels.get(labels::KIND).is_some_and(|kind| kind == vm)
}

/// Reads a file with user data for cloud-init.
pub fn read_user_data(path: &Path) -> Result<String, Failure> {
    let text = crate::file::read_text(path)?;
    if !["#", "Content-Type:", "MIME-Version:", "From "].iter().any(|start| text.starts_with(start)) {
        warn(format_args!("cloud-init ignores {} unless it starts with #cloud-config or #!", path.display()));
    }
    Ok(text)
}

async fn find(client: &Client, name: &str) -> Result<Container, Failure> {
    let found: Container = client.fetch(Call::get(&["containers", name])).await?;
    if !is_vm(&found.kind, &found.config.labels) {
        return Err(Failure::usage(format_args!(
            "{name} is a container, not a virtual machine; see vswitchctl vm ls"
        )));
    }
    Ok(found)
}

/// Writes a seed into a virtual machine's directory, and returns the directory of the seed.
fn write_seed(seed: &Seed, directory: &Path) -> Result<PathBuf, Failure> {
    let path = directory.join("seed");
    if !fs::read_to_string(path.join(META_DATA)).is_ok_and(|old| old.contains(&seed.instance_id)) {
        keys::forget_host_key(directory);
    }
    fs::create_dir_all(&path).map_err(|error| failed(&path, &error))?;
    seed.files.iter().try_for_each(|(name, text)| private_file::write(&path.join(name), text.as_bytes()))?;
    Ok(path)
}

fn own_program() -> Result<String, Failure> {
    let in_path = || {
        let directories = std::env::var_os("PATH")?;
        std::env::split_paths(&directories).find_map(|path| path.join("vswitchctl").canonicalize().ok())
    };
    // `current_exe` needs /proc.
    let path = std::env::current_exe()
        .ok()
        .or_else(in_path)
        .and_then(|path| path.into_os_string().into_string().ok());
    path.ok_or_else(|| {
        Failure::new(FAILED, "cannot find the path of vswitchctl; check that /proc is mounted")
    })
}

/// Makes a container run `vswitchctl vm` with these arguments.
fn run_own_program(request: &mut Run, arguments: impl IntoIterator<Item = String>) -> Result<(), Failure> {
    let program = own_program()?;
    expose(&program, &mut request.settings.binds);
    request.command = [program, "vm".into()].into_iter().chain(arguments).collect();
    Ok(())
}

/// Finds out the version of this host's QEMU.
async fn installed_qemu() -> Result<Qemu, Failure> {
    let output = Command::new(vm::PROGRAM).arg("--version").output().await;
    let version =
        output.ok().and_then(|output| qemu::parse_version(&String::from_utf8_lossy(&output.stdout)));
    let missing = || {
        Failure::new(FAILED, format_args!("cannot run {}; install QEMU to run virtual machines", vm::PROGRAM))
    };
    // Only QEMU itself finds out whether its container may use KVM.
    Ok(Qemu { version: version.ok_or_else(missing)?, has_kvm: false })
}

/// Returns the network devices for the networks of a request, by their position.
async fn devices_of(client: &Client, request: &Run) -> Result<BTreeMap<usize, Device>, Failure> {
    let mut devices = BTreeMap::new();
    for wanted in &request.networks {
        let number = wanted.endpoint.interface.as_ref().and_then(|name| vm::device_number(name.as_str()));
        let Some((number, mac)) = number.zip(wanted.endpoint.mac) else { continue };
        let network = await_network(client, &wanted.network).await?;
        let has_addresses = !network.wire && network.ipam.driver != "null";
        let device = Device {
            mac,
            mtu: network.mtu.unwrap_or(qemu::DEFAULT_MTU),
            is_wire: network.wire,
            has_dhcp4: has_addresses && network.enable_ipv4,
            has_dhcp6: has_addresses && network.enable_ipv6,
            network: network.name,
        };
        devices.insert(number, device);
    }
    Ok(devices)
}

async fn await_network(client: &Client, network: &str) -> Result<Network, Failure> {
    let deadline = Instant::now() + NETWORK_TIMEOUT;
    loop {
        match client.fetch(Call::get(&["networks", network])).await {
            Err(failure) if failure.is_not_found() && Instant::now() < deadline => sleep(POLL).await,
            found => return found,
        }
    }
}

fn bind(source: impl AsRef<Path>, target: &str, read_only: bool) -> Bind {
    Bind {
        source: source.as_ref().display().to_string(),
        target: target.into(),
        read_only,
        create_source: false,
    }
}

/// Adds read-only volumes for a regular file if a container would not see it, or the target of its symbolic link.
fn expose(file: &str, binds: &mut Vec<Bind>) {
    let Some(resolved) = fs::canonicalize(file).ok().filter(|_| file.starts_with('/')) else { return };
    // An image can name any path, so do not hand a guest the host's devices or sockets.
    if !resolved.is_file() {
        return;
    }
    for target in [normalize(file), resolved.display().to_string()] {
        let is_in = |directory: &str| Path::new(&target).starts_with(directory);
        if PRIVATE_DIRECTORIES.into_iter().any(is_in) && !binds.iter().any(|bind| is_in(&bind.target)) {
            binds.push(bind(file, &target, true));
        }
    }
}
