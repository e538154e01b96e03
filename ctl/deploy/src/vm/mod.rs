//! Runs QEMU in a container, for nodes of kind `vm` and for `vswitchctl vm run`.
//!
//! Each virtual machine has a directory that belongs to the user who created it. It holds the disk and the SSH
//! `keys`. The `supervisor` runs QEMU in the container, and the guest gets only the disk and the seed for cloud-init. `ssh` logs in
//! through a `relay`. `nodes` creates the virtual machines of a lab, and `standalone` the others. `manage` changes existing ones.
//! `installed` finds the host's QEMU.

mod installed;
mod keys;
mod manage;
pub(crate) mod nodes;
mod relay;
mod ssh;
mod standalone;
mod supervisor;

use std::collections::BTreeMap;
use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::time::Duration;

use nix::unistd::{AccessFlags, access};
use tokio::time::{Instant, sleep};
use vswitch_cli::client::{Call, Client};
use vswitch_cli::failure::{FAILED, Failure, complain, warn};
use vswitch_lab::hosts::normalize;
use vswitch_lab::vm::{self, Device};
use vswitch_lab::{Kind, labels};
use vswitch_proto::api::{Container, Network, Run};
use vswitch_proto::command::Bind;
use vswitch_proto::command::options::PARENT_OPTION;
use vswitch_proto::id::MacAddr;
use vswitch_proto::qemu;

use crate::disk::{COPY, Disk, Settings};
pub use installed::locate_qemu;
use installed::{check_vvfat, find_qemu, probe_qemu};
pub(crate) use keys::user_keys;
pub use manage::{Changes, DiskRow, disks, record_name, remove_disk, start, update};
pub use relay::relay;
pub(crate) use relay::remove_all as remove_relays;
pub use ssh::{Login, TIMEOUT_S, proxy, ssh, ssh_config};
pub use standalone::{cleanup, own_directory, removal_call, remove, remove_container, run};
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

/// Stores a guest's settings with its disk, and adds the supervisor, the sockets and the disk to the request that creates its
/// container. The request must have a host name, and an interface name and a MAC address for each network.
///
/// Returns whether the guest needs a static IPv4 address from its seed.
async fn add_qemu(
    client: &Client,
    disk: &Disk,
    mut settings: Settings,
    request: &mut Run,
) -> Result<bool, Failure> {
    settings.hostname = request.hostname.clone().unwrap_or_default();
    settings.keys.splice(..0, keys::own_key(&disk.0).await);
    disk.configure(settings.clone())?;

    let Settings { vm, options, hostname, .. } = &settings;
    let qemu = probe_qemu(&settings.qemu).await?;
    let takes_static_addresses = vm.needs_seed(options) && disk.read()?.takes_static_addresses;
    let (devices, unleased) = devices_of(client, request, vm.sockets(qemu).connect).await?;
    if !takes_static_addresses {
        unleased.iter().for_each(warn);
    }
    vm.options(hostname, qemu, &vm::by_position(devices), options).1.iter().for_each(warn);
    if !vm.needs_seed(options) {
        warn(format_args!(
            "{hostname} does not get your SSH keys, because its QEMU options may provide another seed for cloud-init; if they do not, \
             add --user-data or startup-config, with a file that has the line #cloud-config"
        ));
    }

    let binds = &mut request.settings.binds;
    binds.push(bind(disk.0.join(qemu::DISK), qemu::DISK_IN_CONTAINER, false));
    binds.push(bind(disk.file(COPY), &format!("{}/{COPY}", qemu::DISK_IN_CONTAINER), true));
    expose(&settings.qemu, binds);

    request.labels.insert(labels::VM_DIRECTORY.into(), disk.0.display().to_string());
    request.labels.insert(labels::VM_IMAGE.into(), normalize(&vm.disk));
    // QEMU puts the temporary files of `-snapshot` there.
    request.env.push("TMPDIR=/run".into());
    (request.tty, request.open_stdin, request.sockets) = (true, true, Some(vm.sockets(qemu)));
    request.settings.stop_timeout_s.get_or_insert(STOP_TIMEOUT_S);
    run_own_program(request, ["supervise".into()])?;
    Ok(takes_static_addresses && !unleased.is_empty())
}

pub(crate) fn report_deletion(directory: &Path) {
    complain(format_args!("deleted the disk in {}", directory.display()));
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

/// Returns the absolute path of a program in the PATH. Links are kept, because an upgrade may change their targets.
fn in_path(program: &str) -> Option<String> {
    let directories = std::env::var_os("PATH")?;
    let mut paths = std::env::split_paths(&directories).map(|directory| directory.join(program));
    let found = paths.find(|path| is_executable(path))?;
    std::path::absolute(found).ok()?.into_os_string().into_string().ok()
}

fn is_executable(path: &Path) -> bool {
    path.is_file() && access(path, AccessFlags::X_OK).is_ok()
}

fn own_program() -> Result<String, Failure> {
    // `current_exe` needs /proc.
    let path = std::env::current_exe().ok().or_else(|| fs::canonicalize(in_path("vswitchctl")?).ok());
    let path = path.and_then(|path| path.into_os_string().into_string().ok());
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

/// Returns the network devices for the networks of a request, and an [`unleased_warning`] for each device that has one.
async fn devices_of(
    client: &Client,
    request: &Run,
    is_server: bool,
) -> Result<(Vec<Device>, Vec<String>), Failure> {
    let mut devices = Vec::new();
    let mut unleased = Vec::new();
    for wanted in &request.networks {
        let Some((interface, mac)) = wanted.endpoint.interface.as_ref().zip(wanted.endpoint.mac) else {
            continue;
        };
        let network = await_network(client, &wanted.network).await?;
        let has_addresses = !network.wire && network.ipam.driver != "null";
        if has_addresses && network.enable_ipv4 {
            unleased.extend(unleased_warning(&network, wanted.endpoint.ipv4, mac));
        }

        devices.push(Device {
            interface: interface.to_string(),
            is_server,
            mac,
            mtu: network.mtu.unwrap_or(qemu::DEFAULT_MTU),
            is_wire: network.wire,
            has_dhcp4: has_addresses && network.enable_ipv4,
            has_dhcp6: has_addresses && network.enable_ipv6,
            network: network.name,
            static_config: None,
        });
    }
    Ok((devices, unleased))
}

/// Returns the warning for a guest that uses DHCP, if its interface gets an address that the LAN's DHCP server does not know.
fn unleased_warning(network: &Network, requested: Option<Ipv4Addr>, mac: MacAddr) -> Option<String> {
    let is_leased = network.ipam.driver == "dhcp" && requested.is_none();
    if is_leased || !network.options.contains_key(PARENT_OPTION) {
        return None;
    }

    let address = requested.map_or("the address that 'vswitchctl vm ls' shows".into(), |ip| ip.to_string());
    Some(format!(
        "in network {}, the guest asks the LAN's router for its address: reserve {address} there for the MAC address {mac}, or \
         'vswitchctl vm ssh' will not reach the guest",
        network.name
    ))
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

/// Adds read-only volumes for a program if a container would not see it, or the target of its symbolic link.
fn expose(file: &str, binds: &mut Vec<Bind>) {
    let Some(resolved) = fs::canonicalize(file).ok().filter(|_| file.starts_with('/')) else { return };
    for target in [normalize(file), resolved.display().to_string()] {
        let is_in = |directory: &str| Path::new(&target).starts_with(directory);
        if PRIVATE_DIRECTORIES.into_iter().any(is_in) && !binds.iter().any(|bind| is_in(&bind.target)) {
            binds.push(bind(file, &target, true));
        }
    }
}
