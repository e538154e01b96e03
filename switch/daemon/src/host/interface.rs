//! The one way to make an interface: for containers of the lab runner and adopted ones, among which are the host itself and those of
//! Podman and CNI, and for [those of an orchestrator](super::orchestrator_interface).

use std::io;
use std::time::Duration;

use super::{own, routes};
use crate::shared::Daemon;
use crate::shared::fabric::{Fabric, FabricError, NewInterface};
use vswitch_datapath::forward::gso;
use vswitch_datapath::link::LinkSettings;
use vswitch_dataplane::netlink::{self, Link, LinkConfig, NetlinkError};
use vswitch_dataplane::tap::{Tap, TapConfig, TapError};
use vswitch_dataplane::worker::{AttachError, DetachError, SetLinkError};
use vswitch_proto::id::{MacAddr, PortId};
use vswitch_state::plan::Attach;
use vswitch_sys::netns::{NetNs, NetNsError};

/// Reason why an interface cannot be made or removed.
#[derive(Debug, thiserror::Error)]
pub enum InterfaceError {
    #[error(transparent)]
    Namespace(#[from] NetNsError),
    #[error(transparent)]
    Netlink(#[from] NetlinkError),
    #[error(transparent)]
    Tap(#[from] TapError),
    #[error(transparent)]
    Fabric(#[from] FabricError),
    #[error(transparent)]
    Attach(#[from] AttachError),
    #[error(transparent)]
    Detach(#[from] DetachError),
    #[error(transparent)]
    SetLink(#[from] SetLinkError),
    #[error(transparent)]
    Delete(#[from] io::Error),
    #[error("the interface {0} is in use by another process")]
    InUse(String),
    #[error(
        "{0} is not a network namespace here, as where the engine has mounts of its own; the container's is looked for by its \
         process, for which the engine has to answer (--docker-host)"
    )]
    NoSandbox(String),
}

/// Makes an interface, or takes over the one that is there, and has `set_up` set it up. If that fails, no interface is left.
pub(super) fn create(
    daemon: &Daemon,
    new: &NewInterface<'_>,
    set_up: impl FnOnce() -> Result<(), NetlinkError>,
) -> Result<Tap, InterfaceError> {
    let mut present = netlink::link(new.namespace, new.name)?;
    if new.config.must_be_new
        && let Some(left) = present.take()
        && left.is_tap
        && is_from_here(daemon, &left)
    {
        // If a process is attached to it, the name stays taken.
        remove_tap(new.namespace, new.name, Duration::ZERO);
    }
    let fabric = fabric_for(daemon, present.as_ref());
    let tap = match fabric {
        Some(fabric) => fabric.attach(new, &daemon.dataplane)?,
        None => {
            let config = TapConfig { is_down: new.settings.is_down, ..new.config };
            Tap::open(new.namespace, new.name, config)?
        }
    };
    let Err(error) = set_up() else { return Ok(tap) };
    // The first failure is reported.
    match fabric {
        Some(fabric) => drop(fabric.detach(new.port)),
        None => drop(tap.delete()),
    }
    Err(error.into())
}

/// Makes the interface of a container in its network namespace, or takes over the one that is there.
pub(super) fn create_inside(
    daemon: &Daemon,
    namespace: &NetNs,
    attach: &Attach,
    config: TapConfig,
) -> Result<Tap, InterfaceError> {
    let name = if config.must_be_new {
        attach.interface.clone()
    } else {
        let links = netlink::links(namespace)?;
        let name = present_name(&links, &attach.interface, attach.mac);
        if links.iter().any(|link| link.name == name && is_foreign(daemon, attach, link)) {
            return Err(TapError::Taken(name).into());
        }
        name
    };
    let link = link_config(daemon, attach);
    let port = attach.port;
    let settings = attach.link;
    let new = NewInterface { port, namespace, name: &name, link: &link, settings, config };
    create(daemon, &new, || match netlink::link(namespace, &name)? {
        Some(present) if has_own_settings(daemon, attach, &present) => {
            let mac = present.mac.unwrap_or(attach.mac);
            let kept = LinkConfig { mac, mtu: present.mtu, ..link.clone() };
            netlink::prepare(namespace, &name, &kept)
        }
        _ => set_up(daemon, namespace, &name, attach),
    })
}

/// Whether an interface is one of the host itself.
fn is_of_host(daemon: &Daemon, attach: &Attach) -> bool {
    daemon.state().container(&attach.container).is_some_and(|container| container.kind.is_host())
}

/// Whether this vswitchd has made an interface, and no other one of this host.
fn is_from_here(daemon: &Daemon, link: &Link) -> bool {
    link.is_ours && (link.owner.is_empty() || link.owner == own::signature(&daemon.config))
}

/// Whether a TAP beside those of the host is another program's, which has taken the name. One that a crash has left is not up yet.
fn is_foreign(daemon: &Daemon, attach: &Attach, link: &Link) -> bool {
    let is_like_ours = is_from_here(daemon, link) || link.mac == Some(attach.mac) || !link.up;
    link.is_tap && !is_like_ours && is_of_host(daemon, attach)
}

/// Whether the MAC address, the MTU and the state of an interface are the container's own, as in a bond: its network has no addresses, and
/// it was set up before.
fn has_own_settings(daemon: &Daemon, attach: &Attach, present: &Link) -> bool {
    // An interface of the host has its mark before it is set up, others get it with their settings.
    attach.addresses.is_empty() && present.is_ours && (present.up || !is_of_host(daemon, attach))
}

/// Changes a link that is in use. The container sees its carrier change when frames pass as they are to.
pub(super) fn set_link(daemon: &Daemon, port: PortId, settings: &LinkSettings) -> Result<(), InterfaceError> {
    daemon.dataplane.set_link(port, settings)?;
    match daemon.fabric_of(port) {
        Some(fabric) => {
            fabric.set_link(port, settings, &daemon.dataplane);
            fabric.set_carrier(port, !settings.is_down)?;
        }
        None => daemon.dataplane.set_carrier(port, !settings.is_down)?,
    }
    Ok(())
}

/// The fabric, if an interface is to be in it and there is room. One that is `present` stays what it is.
fn fabric_for<'a>(daemon: &'a Daemon, present: Option<&Link>) -> Option<&'a Fabric> {
    daemon.fabric.as_ref().ok().filter(|fabric| match present {
        Some(link) => !link.is_tap,
        None => daemon.makes_veth() && !fabric.is_full(),
    })
}

/// Sets an interface up, with the routes of its network and those that a runtime has asked for.
pub(super) fn set_up(daemon: &Daemon, ns: &NetNs, name: &str, attach: &Attach) -> Result<(), NetlinkError> {
    if is_of_host(daemon, attach) {
        netlink::sign(ns, name, &own::signature(&daemon.config))?;
        netlink::ignore_routers(ns, name)?;
    }
    // Workers complete the checksums of the frames that they forward. On the fast path, the sender has to.
    if !attach.has_checksum_offload && daemon.fabric_of(attach.port).is_some() {
        netlink::disable_checksum_offload(ns, name)?;
    }
    netlink::configure(ns, name, &link_config(daemon, attach))?;
    let kept = routes::kept(&daemon.container_dir(&attach.container), &attach.interface);
    netlink::add_routes(ns, name, &[routes::of_network(attach), kept].concat())
}

pub(super) fn link_config(daemon: &Daemon, attach: &Attach) -> LinkConfig {
    LinkConfig {
        mac: attach.mac,
        mtu: attach.mtu,
        tx_queue_frames: netlink::TX_QUEUE_FRAMES,
        gso_bytes: gso_bytes(daemon, attach),
        addresses: attach.addresses.clone(),
        gateways: attach.gateways.clone(),
        route_metric: netlink::ROUTE_METRIC,
    }
}

/// Largest frame that an interface is given, bytes. Where workers send most frames of an overlay network, these must fit into one
/// send.
fn gso_bytes(daemon: &Daemon, attach: &Attach) -> u32 {
    match attach {
        Attach { is_overlay: true, mtu, .. } if !daemon.makes_veth() => gso::frame_bytes(*mtu),
        Attach { has_big_tcp: true, .. } => netlink::BIG_GSO_BYTES,
        _ => netlink::GSO_BYTES,
    }
}

/// Present name of an interface, which may have been renamed in its namespace.
pub(super) fn present_name(links: &[Link], name: &str, mac: MacAddr) -> String {
    let is_there = links.iter().any(|link| link.name == name);
    let renamed = links.iter().find(|link| link.is_port() && link.mac == Some(mac) && !is_there);
    renamed.map_or(name, |link| &link.name).to_owned()
}

/// Removes an interface that a crash has left. `false` if it is another one, or a process is attached to it.
pub(super) fn remove_left(daemon: &Daemon, ns: &NetNs, link: &Link) -> bool {
    if link.is_tap {
        return remove_tap(ns, &link.name, TapConfig::TIMEOUT);
    }
    let is_left = daemon.fabric.as_ref().is_ok_and(|fabric| fabric.is_left(ns, link));
    is_left && netlink::delete_link(ns, &link.name).unwrap_or(false)
}

/// Removes a TAP, unless a process stays attached to it for longer than `timeout`.
fn remove_tap(ns: &NetNs, name: &str, timeout: Duration) -> bool {
    let attached = Tap::open(ns, name, TapConfig { timeout, ..TapConfig::default() });
    attached.is_ok_and(|tap| tap.delete().is_ok())
}
