//! Opens the VXLAN sockets, and gives the VXLAN port to either the kernel's device or the workers.
//!
//! Only one of them can bind the port, and frames are lost while neither has. The slow steps therefore come before and after the
//! handover: the device is built while it is down, and deleted once the sockets are open.

use std::net::IpAddr;

use vswitch_proto::api::{ProblemArea, Severity};

use crate::fabric::{Fabric, FabricError};
use crate::shared::Daemon;
use vswitch_dataplane::underlay::{Underlay, UnderlayConfig};
use vswitch_state::plan::ReceiverChoice;

/// The component that receives VXLAN packets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Receiver {
    Kernel,
    /// The workers' sockets, with the reason why the device is not used.
    Workers(String),
}

/// A VXLAN device that is ready to start.
struct Device<'a> {
    fabric: &'a Fabric,
    index: u32,
}

/// Opens the tunnel endpoint at `vtep`, in place of the previous one.
pub fn open(vtep: IpAddr, choice: ReceiverChoice, daemon: &Daemon) -> Result<Receiver, String> {
    let has_receiving_sockets = daemon.dataplane.underlay_address() == Some(vtep)
        && !daemon.fabrics.ebpf.as_ref().is_ok_and(Fabric::has_tunnel);

    let receiver = match prepare_device(vtep, choice, daemon) {
        Err(reason) if has_receiving_sockets => Ok(Receiver::Workers(reason)),
        device => hand_over(vtep, device, choice, daemon),
    };

    // A device whose sending sockets failed to open still forwards for containers.
    if !daemon.fabrics.ebpf.as_ref().is_ok_and(Fabric::has_tunnel) {
        remove_device(daemon);
    }
    receiver
}

/// Closes the tunnel endpoint, including a device that a previous daemon left.
pub fn close(daemon: &Daemon) -> Result<(), String> {
    close_sockets(daemon)?;
    remove_device(daemon);
    Ok(())
}

/// Returns the fabric for the VXLAN device, or the reason why this daemon never uses the device.
fn fabric_for_device(vtep: IpAddr, daemon: &Daemon) -> Result<&Fabric, String> {
    let config = &daemon.config;
    let Some(fabric) = daemon.fabrics.ebpf.as_ref().ok().filter(|_| daemon.makes_veth()) else {
        return Err("overlay networks use TAP interfaces".into());
    };
    if !(config.udp_gso && config.udp_gro && config.coalesce) {
        return Err("set by --no-udp-gso, --no-udp-gro or --no-coalesce".into());
    }
    // The device would bind the port on all loopback addresses, which other daemons on the same host may be using.
    if vtep.is_loopback() {
        return Err("the VXLAN address is a loopback address".into());
    }
    Ok(fabric)
}

/// Builds the VXLAN device without starting it, or returns the reason why the workers must receive.
fn prepare_device(vtep: IpAddr, choice: ReceiverChoice, daemon: &Daemon) -> Result<Device<'_>, String> {
    let fabric = fabric_for_device(vtep, daemon)?;
    if !choice.wants_device() {
        return Err(choice.reason().into());
    }

    let config = &daemon.config;
    let prepared = fabric.prepare_tunnel((vtep, config.vxlan_port).into(), &daemon.dataplane, config.workers);
    Ok(Device { fabric, index: prepared.map_err(report_device_failure)? })
}

/// Closes the old sockets, starts or stops the device, and opens the new sockets.
fn hand_over(
    vtep: IpAddr,
    device: Result<Device<'_>, String>,
    choice: ReceiverChoice,
    daemon: &Daemon,
) -> Result<Receiver, String> {
    let config = &daemon.config;
    close_sockets(daemon)?;

    let started = device.and_then(|Device { fabric, index }| {
        fabric.start_tunnel(config.vxlan_port, index).map_err(report_device_failure)
    });
    if started.is_err()
        && let Ok(fabric) = &daemon.fabrics.ebpf
        && let Err(error) = fabric.stop_tunnel(config.vxlan_port)
    {
        tracing::warn!(%error, "cannot stop the fast path's VXLAN device");
    }

    let sockets = UnderlayConfig {
        vtep,
        port: config.vxlan_port,
        sockets: UnderlayConfig::sockets_for(config.workers as usize),
        receivers: if started.is_ok() { 0 } else { config.workers.max(1) as usize },
        gso: config.udp_gso,
        gro: config.udp_gro,
    };
    let mut underlay = Underlay::open(sockets).map_err(|error| error.to_string())?;
    if !choice.wants_device() && fabric_for_device(vtep, daemon).is_ok() {
        underlay.reserve_port();
    }

    report_offloads(&sockets, &underlay, daemon);
    daemon.dataplane.set_underlay(Some(underlay)).map_err(|error| error.to_string())?;

    Ok(started.map_or_else(Receiver::Workers, |()| Receiver::Kernel))
}

fn close_sockets(daemon: &Daemon) -> Result<(), String> {
    daemon.dataplane.set_underlay(None).map_err(|error| error.to_string())?;
    daemon.problems.clear(ProblemArea::Offloads);
    Ok(())
}

fn remove_device(daemon: &Daemon) {
    if let Ok(fabric) = &daemon.fabrics.ebpf
        && let Err(error) = fabric.close_tunnel(&daemon.dataplane)
    {
        tracing::warn!(%error, "cannot remove the fast path's VXLAN device");
    }
}

/// Logs why the device cannot be used, and returns that reason.
fn report_device_failure(error: FabricError) -> String {
    tracing::warn!("frames between hosts are not forwarded in the kernel: {error}");
    error.to_string()
}

/// Logs and reports offloads that are enabled but not supported by the kernel.
fn report_offloads(config: &UnderlayConfig, underlay: &Underlay, daemon: &Daemon) {
    let mut missing = Vec::new();
    if config.gso && !underlay.has_gso() {
        missing.push("the kernel lacks UDP GSO (UDP_SEGMENT), so each packet is sent separately");
    }
    if config.gro && !underlay.has_gro() {
        missing.push("the kernel lacks UDP GRO (UDP_GRO), so each packet is received separately");
    }
    missing.iter().for_each(|lack| tracing::warn!("{lack}"));
    let message = format!("tunnels are slower than they could be: {}", missing.join("; "));
    daemon.problems.set(ProblemArea::Offloads, (!missing.is_empty()).then_some((Severity::Warning, message)));
}
