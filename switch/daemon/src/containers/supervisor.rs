//! Updates the container of a virtual machine at each start. Its first process, `vswitchctl vm supervise`, builds QEMU's command
//! line but has no access to the API.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use ipnet::{IpNet, Ipv6Net};
use vswitch_proto::api::Route;
use vswitch_proto::command::{Bind, LabSpec, NetworkKind};
use vswitch_proto::qemu::{self, DISK_IN_CONTAINER, Device, SEED_IN_CONTAINER, StaticConfig};
use vswitch_proto::text::from_bytes;

use crate::host::name_servers::{listed, read_resolv_conf_for_namespace};
use crate::shared::Daemon;
use vswitch_runtime::{find_shim, path_in};
use vswitch_state::{Container, Interface, Network, Uplink, View, plan};

/// Path of vswitchctl in the container.
const PROGRAM: &str = "/run/vswitch-supervisor/vswitchctl";

/// Returns the environment variable that describes the current endpoints of a virtual machine. May block.
pub fn devices_variable(daemon: &Daemon, view: View<'_>, container: &Container) -> Option<String> {
    let sockets = container.lab().filter(|spec| qemu::is_supervisor(&spec.command))?.sockets?;
    let devices = view.interfaces_of(&container.id).filter_map(|(endpoint, interface)| {
        let network = view.network(&endpoint.network)?;
        Some(Device {
            interface: interface.name(),
            network: network.name.to_string(),
            mac: interface.mac,
            mtu: daemon.settings().mtu_of(view, network),
            is_wire: network.kind == NetworkKind::Wire,
            is_server: sockets.connect,
            has_dhcp4: network.pools.iter().any(|pool| pool.gateway.is_ipv4()),
            has_dhcp6: network.pools.iter().any(|pool| pool.gateway.is_ipv6()),
            static_config: static_config(daemon, view, container, network, interface),
        })
    });

    let json = serde_json::to_string(&Vec::from_iter(devices)).expect("devices are plain data");
    Some(format!("{}={json}", qemu::DEVICES_VARIABLE))
}

/// Returns the settings that a container would get for those addresses of an interface that the guest cannot lease. May block.
fn static_config(
    daemon: &Daemon,
    view: View<'_>,
    container: &Container,
    network: &Network,
    interface: &Interface,
) -> Option<StaticConfig> {
    let is_leased = container.attachment(&network.id)?.uses_dhcp;
    let is_static = |ip: IpAddr| ip.is_ipv6() || !is_leased;
    let addresses = interface.addresses().filter(|ip| is_static(*ip));
    let addresses: Vec<IpNet> = addresses.map(|ip| plan::with_prefix(network, ip)).collect();
    if network.uplink() != Uplink::Lan || addresses.is_empty() {
        return None;
    }

    let mut routes = plan::static_routes(view, network, interface);
    for default in
        plan::routes(view, &container.id).iter().filter(|route| route.interface == interface.name())
    {
        let any = if default.gateway.is_ipv6() { IpNet::V6(Ipv6Net::default()) } else { IpNet::default() };
        routes.push(Route { destination: any, gateway: default.gateway, metric: None });
    }
    routes.retain(|route| is_static(route.gateway));

    let mut config = StaticConfig { addresses, routes, ..StaticConfig::default() };
    if !is_leased {
        let servers = listed(&read_resolv_conf_for_namespace(daemon, container));
        config.dns_servers = servers.iter().map(SocketAddr::ip).collect();
        config.domains = daemon.dhcp_leases.settings(network, interface.mac).domains;
    }
    Some(config)
}

/// Replaces the paths that may have changed since a virtual machine was created. Other containers are left alone. May block.
pub fn with_current_paths(mut spec: LabSpec) -> LabSpec {
    if spec.sockets.is_none() || !qemu::is_supervisor(&spec.command) {
        return spec;
    }

    let binds = &mut spec.settings.binds;
    if let Some(program) = find_vswitchctl(&spec.command[0]) {
        binds.retain(|bind| bind.source != spec.command[0]);
        binds.push(new_bind(&program, PROGRAM, true));
        spec.command[0] = PROGRAM.into();
    }

    let disk = spec.labels.get(qemu::DIRECTORY_LABEL).map(|directory| path_in(directory).join(qemu::DISK));
    if let Some(disk) = disk.filter(|disk| disk.exists()) {
        // The container may still have volumes for an earlier QEMU, or for the image and the seed of a disk in the old format.
        binds.retain(|bind| {
            ![DISK_IN_CONTAINER, SEED_IN_CONTAINER].contains(&&*bind.target) && !is_gone(bind)
        });
        binds.push(new_bind(&disk, DISK_IN_CONTAINER, false));

        // QEMU must neither change the image, which other disks share, nor put a link in place of the file that `ssh` writes.
        for (name, read_only) in [("image", true), ("known_hosts", false)] {
            let source = disk.join(name);
            let target = format!("{DISK_IN_CONTAINER}/{name}");
            binds.retain(|bind| bind.target != target);
            if source.symlink_metadata().is_ok_and(|found| found.is_file()) {
                binds.push(new_bind(&source, &target, read_only));
            }
        }
    }

    spec
}

fn new_bind(source: &Path, target: &str, read_only: bool) -> Bind {
    Bind {
        source: from_bytes(source.as_os_str().as_encoded_bytes()),
        target: target.into(),
        read_only,
        create_source: false,
    }
}

/// Returns whether the source of a read-only volume no longer exists and will not be created. May block.
fn is_gone(bind: &Bind) -> bool {
    bind.read_only && !bind.create_source && !path_in(&bind.source).exists()
}

/// Finds the vswitchctl that was installed with this daemon, or else the one that `created` the container, or else one in the PATH.
fn find_vswitchctl(created: &str) -> Option<PathBuf> {
    let shim = find_shim().ok()?.path().parent()?;
    let installed =
        shim.join(if shim.ends_with("libexec/vswitch") { "../../bin/vswitchctl" } else { "vswitchctl" });
    let search = std::env::var_os("PATH").unwrap_or_default();
    let others = std::env::split_paths(&search).map(|directory| directory.join("vswitchctl"));
    [installed, path_in(created)].into_iter().chain(others).find_map(|path| path.canonicalize().ok())
}
