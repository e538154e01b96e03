//! Reports the state of the sockets of virtual machines.

use std::os::unix::fs::FileTypeExt;

use vswitch_proto::api::{self, EndpointSocket, SocketStatus};
use vswitch_proto::command::{SocketProtocol, Sockets};
use vswitch_proto::id::PortId;
use vswitch_proto::wire::encapsulation::Encapsulation;

use crate::config::Ports;
use crate::fabric::PortPath;
use crate::host::vm::socket_path;
use crate::shared::Daemon;
use vswitch_dataplane::vm::{State, Status};
use vswitch_state::{Container, Interface, Network, View};

/// An endpoint of a virtual machine.
struct VmEndpoint<'a> {
    container: &'a Container,
    network: &'a Network,
    interface: &'a Interface,
    sockets: Sockets,
}

/// Returns a virtual machine's endpoints, or nothing for another kind of container.
fn endpoints<'a>(view: View<'a>, container: &'a Container) -> impl Iterator<Item = VmEndpoint<'a>> {
    container.kind.sockets().into_iter().flat_map(move |sockets| {
        view.interfaces_of(&container.id).filter_map(move |(endpoint, interface)| {
            Some(VmEndpoint { container, network: view.network(&endpoint.network)?, interface, sockets })
        })
    })
}

/// Adds the sockets of a virtual machine to its description. Blocks briefly.
pub fn add_sockets(daemon: &Daemon, view: View<'_>, container: &Container, shown: &mut api::Container) {
    for VmEndpoint { network, interface, sockets, .. } in endpoints(view, container) {
        let Some(settings) = shown.network_settings.networks.get_mut(network.name.as_str()) else { continue };
        let found = daemon.dataplane.vm_status(interface.port).unwrap_or_default();
        settings.socket = Some(EndpointSocket {
            path: socket_path(&daemon.config, &container.id, &interface.name()).display().to_string(),
            protocol: sockets.protocol,
            connect: sockets.connect,
            status: match found.state {
                State::Disconnected => SocketStatus::Waiting,
                State::Connected => SocketStatus::Connected,
                State::Running => SocketStatus::Running,
            },
            error: failure(&found).unwrap_or_default().into(),
            violations: found.violations,
            last_violation: found.last_violation.unwrap_or_default(),
        });
    }
}

/// Returns whether a port belongs to a virtual machine that can send and receive frames. Blocks briefly.
pub fn is_running(daemon: &Daemon, port: PortId) -> bool {
    daemon.dataplane.vm_status(port).is_some_and(|status| status.state == State::Running)
}

/// Returns the reason why the last connection failed, unless a later one works.
fn failure(status: &Status) -> Option<&str> {
    status.last_close.as_deref().filter(|_| status.state != State::Running)
}

/// Returns a line for each virtual machine's endpoint that is set up incorrectly, with the fix. Blocks briefly.
pub fn mistakes(daemon: &Daemon, view: View<'_>) -> Vec<String> {
    let all = view.local.containers().flat_map(|container| endpoints(view, container));
    let describe = |VmEndpoint { container, network, interface, sockets }| {
        let status = daemon.dataplane.vm_status(interface.port)?;

        // QEMU also passes memory that it has mapped privately. The rings in such memory look empty forever.
        let counters = daemon.dataplane.port_counters(interface.port)?;
        let is_silent = counters.rx_frames == 0 && counters.tx_frames == 0 && counters.tx_dropped > 0;

        let (mistake, remedy) = if status.lacks_shared_memory {
            ("QEMU does not share the guest's memory, so no frames pass".into(), "use")
        } else if let Some(reason) = failure(&status).filter(|_| status.last_close == status.last_violation) {
            (format!("its last connection ended because {reason}"), "check its options against")
        } else if let Some(mac) = status.wrong_mac.filter(|_| network.kind.has_addresses()) {
            (format!("the guest uses the MAC address {mac} instead of {}", interface.mac), "use")
        } else if status.has_several_queues {
            ("the device has several queues, but only the first carries frames".into(), "use")
        } else if is_silent
            && status.state == State::Running
            && sockets.protocol == SocketProtocol::VhostUser
            && network.kind.has_addresses()
        {
            (
                "no frame has passed, so the guest's interface is down or its memory lacks share=on".into(),
                "check its options against",
            )
        } else {
            return None;
        };

        let name = &container.name;
        Some(format!(
            "{} of {name}: {mistake}: {remedy} the output of `vswitchctl vm options {name}`",
            interface.name()
        ))
    };

    all.filter_map(describe).collect()
}

/// Suggests `--ports tap` if the kernel's VXLAN device slows down this host's guests, and nothing else here needs the fast path. This is
/// no [fault](super::faults). Blocks briefly.
pub fn ports_advice(daemon: &Daemon, view: View<'_>) -> Option<String> {
    let fabric = daemon.fabrics.ebpf.as_ref().ok()?;
    if daemon.config.ports == Ports::Tap || !fabric.has_tunnel() {
        return None;
    }

    let mut guests = view.local.containers().flat_map(|container| endpoints(view, container));
    let VmEndpoint { network, .. } = guests.find(|guest| {
        guest.sockets.protocol == SocketProtocol::VhostUser
            && guest.network.encapsulation() == Some(Encapsulation::Vxlan)
    })?;

    let tables = daemon.dataplane.tables();
    let mut interfaces = view.local.endpoints().flat_map(|endpoint| &endpoint.interface);
    let has_fast_port =
        interfaces.any(|interface| fabric.path(interface.port, &tables) == Some(PortPath::Fast));
    // A parent interface does not work without the fast path.
    let has_lan = view.networks().any(|network| view.lan_port(network).is_some());
    if has_fast_port || has_lan {
        return None;
    }

    Some(format!(
        "virtual machines in network {} could receive from other hosts about twice as fast, and no container here uses the fast path: \
         start vswitchd with `--ports tap`, or set `ports = \"tap\"` in /etc/vswitch/vswitchd.toml and restart it",
        network.name
    ))
}

/// Returns a line for each socket file that the daemon should have created, but that does not exist. Blocks briefly.
pub fn missing_sockets(daemon: &Daemon, view: View<'_>) -> Vec<String> {
    let all = view.local.containers().flat_map(|container| endpoints(view, container));
    let describe = |VmEndpoint { container, interface, sockets, .. }| {
        let path = socket_path(&daemon.config, &container.id, &interface.name());
        let exists = || path.symlink_metadata().is_ok_and(|found| found.file_type().is_socket());
        (!sockets.connect && !exists()).then(|| {
            format!("{}: its socket {} is missing: restart vswitchd", container.name, path.display())
        })
    };
    all.filter_map(describe).collect()
}
