//! Commands for the guests of virtual machines: vm run, ssh, ls, rm.

use std::ffi::OsString;
use std::path::Path;

use serde::Serialize;
use vswitch_deploy::vm::{self, KVM_FAILED, Login};
use vswitch_lab::labels;
use vswitch_lab::vm::{DEVICES_MAX, Vm};
use vswitch_proto::api::{Container, ContainerSummary, Run, RunNetwork};
use vswitch_proto::command::Settings;
use vswitch_proto::text::{natural_key, shown};

use super::outcome::{Outcomes, print_created};
use super::run::resolve_default;
use crate::args::{VmRunArgs, VmSshArgs};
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

pub async fn run(client: &Client, args: VmRunArgs) -> Result<u8, Failure> {
    if args.memory < 1 << 20 {
        return Err(Failure::usage("--memory is less than one megabyte: add a unit, as in 512m"));
    }
    let guest = Vm {
        disk: image_path(&args.image)?,
        memory_bytes: args.memory,
        cpus: args.cpus,
        nic: args.nic,
        is_emulated: args.no_kvm,
        startup_config: None,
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
    let name = args.name.unwrap_or_else(|| format!("vm-{unique:.6}").parse().expect("it is a name"));
    let request = Run {
        // Host names cannot contain underscores (RFC 1123 section 2.1).
        hostname: Some(name.as_str().replace('_', "-")),
        name: Some(name),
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
    print_created(&vm::run(client, &guest, &args.options, request, &unique).await?)
}

fn image_path(image: &Path) -> Result<String, Failure> {
    let bad = |reason: &dyn std::fmt::Display| {
        Failure::usage(format_args!("{}: {reason}; specify the file of a disk image", image.display()))
    };
    match image.canonicalize().map_err(|error| bad(&error))? {
        path if path.is_dir() => Err(bad(&"it is a directory")),
        path => path.into_os_string().into_string().map_err(|_| bad(&"its path is not UTF-8")),
    }
}

pub async fn ssh(client: &Client, args: VmSshArgs) -> Result<u8, Failure> {
    let (user, name) = args.destination.rsplit_once('@').unwrap_or(("root", &args.destination));
    if user.is_empty() || name.is_empty() {
        return Err(Failure::usage("expected the name of a virtual machine, or USER@NAME"));
    }
    let mut options = Vec::from_iter(args.tty.then(|| OsString::from("-t")));
    options.extend(args.identity.into_iter().flat_map(|path| ["-i".into(), path.into_os_string()]));
    options.extend(args.options.into_iter().flat_map(|option| ["-o".into(), option.into()]));
    let login =
        Login { vm: name.into(), user: user.into(), options, command: args.command, timeout_s: args.timeout };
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
    print(LISTING.print(format, quiet, &rows)?).map(|()| 0)
}

pub async fn remove(client: &Client, names: Vec<String>, force: bool) -> Result<u8, Failure> {
    let mut outcomes = Outcomes::default();
    for name in names {
        let removed = vm::remove(client, &name, force).await;
        outcomes.note(removed.and_then(|()| print(format!("{name}\n"))))?;
    }
    Ok(outcomes.code())
}
