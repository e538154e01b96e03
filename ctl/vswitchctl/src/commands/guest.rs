//! Commands for the guests of virtual machines: vm run, ssh, ssh-config, ls, rm, disk.

use std::ffi::OsString;
use std::path::Path;

use serde::Serialize;
use vswitch_deploy::vm::{self, Changes, DiskRow, KVM_FAILED, Login};
use vswitch_lab::labels;
use vswitch_lab::vm::DEVICES_MAX;
use vswitch_proto::api::{Container, ContainerSummary, Run, RunNetwork};
use vswitch_proto::command::Settings;
use vswitch_proto::text::{natural_key, shown};

use super::outcome::{for_each, print_created};
use super::run::resolve_default;
use crate::args::{DiskCommand, VmRunArgs, VmSshArgs};
use crate::client::{Call, Client};
use crate::failure::{Failure, print, warn};
use crate::listing::{ListFormat, Listing};
use crate::ports::displayed;

const LISTING: Listing = Listing {
    columns: &[
        ("NAME", "{{.Name}}"),
        ("IMAGE", "{{.Image}}"),
        ("STATUS", "{{.Status}}"),
        ("ADDRESSES", "{{.Addresses}}"),
        ("NETWORKS", "{{.Networks}}"),
        ("PORTS", "{{.Ports}}"),
    ],
    fields: "Name Image State Status Addresses Networks Ports",
    headings: &[],
    quiet: "{{.Name}}",
};

const DISKS: Listing = Listing {
    columns: &[
        ("NAME", "{{.Name}}"),
        ("STATUS", "{{.Status}}"),
        ("SIZE", "{{.Size}}"),
        ("USED", "{{.Used}}"),
        ("DIRECTORY", "{{.Directory}}"),
    ],
    fields: "Name Status Size Used Directory",
    headings: &[],
    quiet: "{{.Directory}}",
};

/// A row of `vm ls`.
#[derive(Default, Serialize)]
#[serde(rename_all = "PascalCase")]
struct VmRow {
    name: String,
    image: String,
    state: String,
    status: String,
    addresses: String,
    networks: String,
    ports: String,
}

pub fn check_memory(bytes: Option<u64>) -> Result<Option<u64>, Failure> {
    if bytes.is_some_and(|bytes| bytes < 1 << 20) {
        return Err(Failure::usage("--memory is less than one megabyte: add a unit, as in 512m"));
    }
    Ok(bytes)
}

pub async fn run(client: &Client, args: VmRunArgs) -> Result<u8, Failure> {
    let source = image_path(&args.image)?;
    let changes = Changes {
        memory_bytes: check_memory(args.memory)?,
        disk_bytes: args.disk_size,
        cpus: args.cpus,
        nic: args.nic,
        is_emulated: args.no_kvm,
        options: args.options,
        user_data: args.user_data.as_deref().map(vm::read_user_data).transpose()?,
    };

    let mut networks = args.network.attachments().map_err(Failure::usage)?;
    let is_shared = args.network.shared_with().map_err(Failure::usage)?.is_some();
    if is_shared || networks.iter().any(|wanted| wanted.network == "host") {
        return Err(Failure::usage(
            "a virtual machine cannot share a network namespace: name a network instead",
        ));
    }
    if networks.len() > DEVICES_MAX || networks.iter().any(|wanted| wanted.endpoint.interface.is_some()) {
        return Err(Failure::usage(format_args!(
            "a virtual machine has at most {DEVICES_MAX} networks, and its interfaces cannot be renamed"
        )));
    }
    if networks.is_empty() {
        networks.push(RunNetwork { network: "bridge".into(), ..RunNetwork::default() });
    }

    let unique = format!("{:016x}", rand::random::<u64>());
    let request = Run {
        name: args.name,
        networks: resolve_default(client, networks).await?,
        labels: args.labels.into_iter().collect(),
        auto_remove: args.rm,
        settings: Settings {
            binds: args.volumes,
            publish: super::switch::port_requests(args.publish)?,
            restart: args.restart.unwrap_or_default(),
            stop_timeout_s: args.stop_timeout,
            ..Settings::default()
        },
        start: true,
        ..Run::default()
    };
    print_created(&vm::run(client, &source, &changes, request, &unique).await?)
}

fn image_path(image: &Path) -> Result<String, Failure> {
    let bad = |reason: &dyn std::fmt::Display| {
        Failure::usage(format_args!("{}: {reason}; specify the file of a disk image", image.display()))
    };
    let path = image.canonicalize().map_err(|error| bad(&error))?;
    path.into_os_string().into_string().map_err(|_| bad(&"its path is not UTF-8"))
}

pub async fn ssh(client: &Client, args: VmSshArgs) -> Result<u8, Failure> {
    let (user, name) = args.destination.rsplit_once('@').unwrap_or(("root", &args.destination));
    if user.is_empty() || name.is_empty() {
        return Err(Failure::usage("expected the name of a virtual machine, or USER@NAME"));
    }
    let mut options = Vec::from_iter(args.tty.then(|| OsString::from("-t")));
    options.extend(args.identity.into_iter().flat_map(|path| ["-i".into(), path.into_os_string()]));
    options.extend(args.options.into_iter().flat_map(|option| ["-o".into(), option.into()]));
    let mut name = name.to_owned();
    vswitch_deploy::resolve_node(client, "containers", &mut name).await?;
    let login =
        Login { vm: name, user: user.into(), options, command: args.command, timeout_s: args.timeout };
    vm::ssh(client, login).await
}

pub async fn list(client: &Client, quiet: bool, format: &ListFormat) -> Result<u8, Failure> {
    LISTING.check(format, &VmRow::default())?;

    let mut all: Vec<ContainerSummary> =
        client.fetch(Call::get(&["containers"]).query("all", "true")).await?;
    all.retain(|container| vm::is_vm(&container.kind, &container.labels));
    all.sort_by_cached_key(|container| natural_key(&container.names));

    let mut rows = Vec::new();
    for listed in all {
        let found: Container = match client.fetch(Call::get(&["containers", &listed.id])).await {
            Err(failure) if failure.is_not_found() => continue,
            found => found?,
        };
        if listed.state != "running" && found.state.exit_code == i32::from(KVM_FAILED) {
            warn(format_args!("{}: {}", listed.names, vm::kvm_failure()));
        }

        let endpoints = listed.networks.iter().filter_map(|name| found.network_settings.networks.get(name));
        let addresses = endpoints.flat_map(|endpoint| [&endpoint.ip_address, &endpoint.global_ipv6_address]);
        let addresses: Vec<&str> =
            addresses.map(String::as_str).filter(|address| !address.is_empty()).collect();
        let image = listed.labels.get(labels::VM_IMAGE);
        rows.push(VmRow {
            image: image.map_or_else(|| "-".into(), |path| shown(path).replace(char::is_control, " ")),
            addresses: addresses.join(","),
            networks: listed.networks.join(","),
            ports: displayed(&listed.ports),
            name: listed.names,
            state: listed.state,
            status: listed.status,
        });
    }

    if !quiet && vm::disks(client).await.is_ok_and(|disks| disks.iter().any(|disk| disk.status != "attached"))
    {
        warn("some disks have no virtual machine; see vswitchctl vm disk ls");
    }
    print(LISTING.print(format, quiet, &rows)?).map(|()| 0)
}

pub async fn remove(client: &Client, names: Vec<String>, force: bool) -> Result<u8, Failure> {
    for_each(names, async |name| vm::remove(client, name, force).await).await
}

pub async fn ssh_config(client: &Client, names: Vec<String>) -> Result<u8, Failure> {
    for name in names {
        print(vm::ssh_config(client, &name, None).await?)?;
    }
    Ok(0)
}

pub async fn disk(client: &Client, command: DiskCommand) -> Result<u8, Failure> {
    match command {
        DiskCommand::Ls { quiet, format } => {
            DISKS.check(&format, &DiskRow::default())?;
            print(DISKS.print(&format, quiet, &vm::disks(client).await?)?).map(|()| 0)
        }
        DiskCommand::Rm { directories } => {
            let names = directories.iter().map(|path| path.display().to_string()).collect();
            for_each(names, async |path| vm::remove_disk(client, path.as_ref()).await).await
        }
    }
}
