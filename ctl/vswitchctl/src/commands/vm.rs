//! Commands for virtual machines: add, options. The other `vm` commands are in [`guest`].

use std::env::consts::ARCH;
use std::process::Command;

use vswitch_deploy::vm;
use vswitch_proto::api::{
    AddVm, Container, Created, EndpointSocket, Interface, Interfaces, Network, SocketConfig,
};
use vswitch_proto::command::SocketProtocol;
use vswitch_proto::qemu::{self, Nic, Qemu, Value};

use super::guest;
use super::outcome::print_created;
use super::run::resolve_default;
use crate::args::{VmAddArgs, VmCommand, VmFormat, VmOptionsArgs};
use crate::client::{Call, Client};
use crate::failure::{CONFLICT, Failure, print, warn};

/// A network device of a virtual machine.
struct Device {
    socket: EndpointSocket,
    interface: Interface,
    is_wire: bool,
}

impl Device {
    fn nic<'a>(&'a self, args: &'a VmOptionsArgs) -> Nic<'a> {
        let Device { socket, interface, is_wire } = self;
        Nic {
            socket: &socket.path,
            protocol: socket.protocol,
            is_server: socket.connect,
            mac: interface.mac,
            model: if args.format == VmFormat::Qemu { &args.model } else { qemu::VIRTIO },
            mtu: interface.mtu,
            is_wire: *is_wire,
            has_rx_offload: !args.no_rx_offload,
        }
    }
}

pub async fn execute(client: &Client, command: VmCommand) -> Result<u8, Failure> {
    match command {
        VmCommand::Add(args) => add(client, args).await,
        VmCommand::Options(args) => options(client, args).await,
        VmCommand::Run(args) => guest::run(client, args).await,
        VmCommand::Ssh(args) => guest::ssh(client, args).await,
        VmCommand::SshConfig(references) => guest::ssh_config(client, references.containers).await,
        VmCommand::Start(references) => super::container::start(client, references).await,
        VmCommand::Stop(args) => super::container::stop(client, args).await,
        VmCommand::Console(args) => super::run::attach(client, args).await,
        VmCommand::Disk(command) => guest::disk(client, command).await,
        VmCommand::Ls { quiet, format } => guest::list(client, quiet, &format).await,
        VmCommand::Rm { force, vms } => guest::remove(client, vms, force).await,
        VmCommand::Supervise { image, version, options } => vm::supervise(image.zip(version), options).await,
        VmCommand::Relay { address } => vm::relay(address).await,
        VmCommand::Proxy { relay } => vm::proxy(client, &relay).await,
        VmCommand::Cleanup { id } => vm::cleanup(client, &id).await,
    }
}

async fn add(client: &Client, args: VmAddArgs) -> Result<u8, Failure> {
    if args.network.shared_with().map_err(Failure::usage)?.is_some() {
        return Err(Failure::usage(
            "a virtual machine cannot share a container's network: name a network instead",
        ));
    }

    let protocol = if args.stream { SocketProtocol::Stream } else { SocketProtocol::VhostUser };
    let request = AddVm {
        name: args.name,
        sockets: SocketConfig { protocol, connect: args.connect, owner: args.owner },
        labels: args.labels.into_iter().collect(),
        networks: resolve_default(client, args.network.attachments().map_err(Failure::usage)?).await?,
        publish: super::switch::port_requests(args.publish)?,
    };

    let created: Created = client.fetch(Call::post(&["vms"]).body(&request)).await?;
    print_created(&created)
}

async fn options(client: &Client, args: VmOptionsArgs) -> Result<u8, Failure> {
    let mut devices = Vec::new();
    for vm in &args.vms {
        let own = devices_of(client, vm).await?;
        if devices.iter().any(|device: &Device| device.socket.path == own[0].socket.path) {
            return Err(Failure::usage(format_args!("{vm} is given twice: name each virtual machine once")));
        }
        devices.extend(own);
    }

    devices.iter().try_for_each(|device| check_path(&device.socket.path, args.format))?;
    let has_stream = devices.iter().any(|device| device.socket.protocol == SocketProtocol::Stream);
    print(match args.format {
        VmFormat::Qemu => line(&for_qemu(&devices, &args)?)?,
        _ if has_stream => {
            return Err(Failure::usage(
                "this format needs vhost-user: add the virtual machine without --stream",
            ));
        }
        VmFormat::Dpdk => line(&for_dpdk(&devices))?,
        VmFormat::Libvirt => for_libvirt(&devices, &args),
    })?;
    Ok(0)
}

/// Fetches the network devices of a virtual machine, in the order of its interfaces.
async fn devices_of(client: &Client, vm: &str) -> Result<Vec<Device>, Failure> {
    let found: Container = client.fetch(Call::get(&["containers", vm])).await?;
    let listed: Interfaces = client.fetch(Call::get(&["containers", &found.id, "interfaces"])).await?;

    let mut devices = Vec::new();
    for interface in listed.interfaces {
        let settings =
            interface.network.as_ref().and_then(|name| found.network_settings.networks.get(name.as_str()));
        let Some(socket) = settings.and_then(|settings| settings.socket.clone()) else { continue };
        let network: Network =
            client.fetch(Call::get(&["networks", &interface.network_id.to_string()])).await?;
        devices.push(Device { socket, interface, is_wire: network.wire });
    }

    if devices.is_empty() {
        let remedy = match found.kind.as_str() {
            "vm" => "connect it with 'vswitchctl network connect'",
            _ => "specify a virtual machine that 'vswitchctl vm add' created",
        };
        return Err(Failure::new(CONFLICT, format_args!("{vm} has no sockets: {remedy}")));
    }
    Ok(devices)
}

/// Refuses a socket path that cannot be written in a format. See [`line()`] for the characters that a shell would change.
fn check_path(path: &str, format: VmFormat) -> Result<(), Failure> {
    // XML has no way to write most control characters, and libvirt turns the others into spaces when it saves a domain.
    let is_not_xml = |c| matches!(c, '\0'..='\x1f' | '\u{fffe}' | '\u{ffff}');
    let (program, what) = match format {
        // The API has replaced the bytes that are not UTF-8.
        _ if path.contains(char::REPLACEMENT_CHARACTER) => ("vm options", "bytes that are not UTF-8"),
        VmFormat::Dpdk if path.contains([',', '=']) => {
            ("DPDK", "commas and equal signs in interface names and")
        }
        VmFormat::Libvirt if path.contains(is_not_xml) => ("libvirt", "control characters"),
        _ => return Ok(()),
    };
    Err(Failure::usage(format_args!(
        "{program} cannot use the socket {path:?}: avoid {what} in vswitchd's --socket"
    )))
}

/// Joins words for an unquoted command substitution, which a shell splits at whitespace and expands as file name patterns.
fn line(words: &[String]) -> Result<String, Failure> {
    match words.iter().find(|word| word.contains(|c: char| c.is_whitespace() || "*?[".contains(c))) {
        Some(word) => Err(Failure::usage(format_args!(
            "a shell would change the option {word:?}: avoid spaces and wildcards in interface names and in vswitchd's --socket"
        ))),
        None => Ok(words.join(" ") + "\n"),
    }
}

fn for_qemu(devices: &[Device], args: &VmOptionsArgs) -> Result<Vec<String>, Failure> {
    if args.memory < 1 << 20 {
        return Err(Failure::usage("--memory is less than one megabyte: add a unit, as in 512m"));
    }

    let qemu = find_qemu(args)
        .ok_or_else(|| Failure::usage("cannot find QEMU: specify its version with --qemu-version"))?;
    if qemu.version < (7, 2) {
        warn("these options are meant for QEMU 7.2 or later, and this QEMU may reject them");
    }

    let mut words = qemu::shared_memory(args.memory);
    if args.kvm {
        words.extend(["-accel".into(), "kvm".into()]);
    }

    for (index, device) in devices.iter().enumerate() {
        let nic @ Nic { model, .. } = device.nic(args);
        if nic.protocol == SocketProtocol::VhostUser && !nic.is_virtio() {
            let message = format!(
                "{model} does not work with vhost-user: omit --model to use virtio, or add the virtual machine with --stream"
            );
            return Err(Failure::usage(message));
        }
        nic.mtu_warning(&device.interface.name).iter().for_each(warn);
        words.extend(qemu.nic(index, &nic));
    }

    let is_stream_client =
        |Device { socket, .. }: &Device| socket.protocol == SocketProtocol::Stream && !socket.connect;
    if !qemu.reconnects_streams() && devices.iter().any(is_stream_client) {
        warn("this QEMU does not reconnect when vswitchd restarts: add the virtual machine with --connect");
    }
    Ok(words)
}

fn find_qemu(args: &VmOptionsArgs) -> Option<Qemu> {
    Some(Qemu { version: args.qemu_version.or_else(installed_qemu)?, has_kvm: args.kvm })
}

fn installed_qemu() -> Option<(u32, u32)> {
    let output = Command::new(vm::locate_qemu(ARCH)?).arg("--version").output().ok()?;
    qemu::parse_version(&String::from_utf8_lossy(&output.stdout))
}

fn for_dpdk(devices: &[Device]) -> Vec<String> {
    if devices.iter().any(|device| !device.socket.connect) {
        warn("DPDK does not reconnect when vswitchd restarts: add the virtual machine with --connect");
    }
    let vdevs = devices.iter().enumerate().flat_map(|(index, Device { socket, interface, .. })| {
        let mac = interface.mac;
        let server = if socket.connect { ",server=1" } else { "" };
        [
            "--vdev".into(),
            format!("net_virtio_user{index},path={},mac={mac},queue_size=1024{server}", socket.path),
        ]
    });
    ["--no-pci".into(), "--no-huge".into()].into_iter().chain(vdevs).collect()
}

fn for_libvirt(devices: &[Device], args: &VmOptionsArgs) -> String {
    let interfaces = devices.iter().enumerate().map(|(index, Device { socket, interface, .. })| {
        let mac = interface.mac;
        let path = socket.path.replace('&', "&amp;").replace('<', "&lt;").replace('\'', "&apos;");
        let source = match socket.connect {
            true => "mode='server'/>",
            false => "mode='client'>\n      <reconnect enabled='yes' timeout='1'/>\n    </source>",
        };
        format!(
            "  <interface type='vhostuser'>\n    <mac address='{mac}'/>\n    <source type='unix' path='{path}' {source}\n    \
             <model type='virtio'/>\n    <driver rx_queue_size='1024'/>\n    <alias name='ua-vswitch{index}'/>\n  </interface>\n"
        )
    });

    // The MTU is an override too, because a domain does not start if a vhost-user interface has an <mtu> element.
    let must_avoid_msix = find_qemu(args).is_some_and(Qemu::must_avoid_msix);
    let overrides = devices.iter().enumerate().map(|(index, device)| {
        let properties = device.nic(args).properties(must_avoid_msix).into_iter().map(libvirt_property);
        format!(
            "  <qemu:device alias='ua-vswitch{index}'>\n    <qemu:frontend>\n{}    </qemu:frontend>\n  </qemu:device>\n",
            properties.collect::<String>()
        )
    });

    format!(
        "<memoryBacking>\n  <source type='memfd'/>\n  <access mode='shared'/>\n</memoryBacking>\n<devices>\n{}</devices>\n\
         <qemu:override xmlns:qemu='http://libvirt.org/schemas/domain/qemu/1.0'>\n{}</qemu:override>\n",
        interfaces.collect::<String>(),
        overrides.collect::<String>()
    )
}

fn libvirt_property((name, value): (&str, Value)) -> String {
    let (kind, value) = match value {
        Value::Unsigned(_) => ("unsigned", value),
        Value::Signed(_) => ("signed", value),
        Value::Text(_) => ("string", value),
        Value::Off => ("bool", Value::Text("false")),
    };
    format!("      <qemu:property name='{name}' type='{kind}' value='{value}'/>\n")
}
