//! The single code path that creates interfaces. It serves containers that vswitchd runs, adopted namespaces (including the host
//! itself, Podman and CNI), and [Docker's containers](docker).

use std::io;
use std::time::Duration;

use crate::fabric::{Fabric, FabricError, NewInterface};
use crate::shared::Daemon;
use vswitch_datapath::forward::gso;
use vswitch_datapath::link::LinkSettings;
use vswitch_dataplane::tap::{Tap, TapConfig, TapError};
use vswitch_dataplane::worker::{AttachError, DetachError, SetLinkError};
use vswitch_netlink::{self as netlink, Link, LinkConfig, NetlinkError};
use vswitch_proto::id::{MacAddr, PortId};
use vswitch_state::plan::{Attach, Backend};
use vswitch_sys::netns::{NetNs, NetNsError};

pub mod docker;
pub mod host_endpoint;
pub mod inspect;
pub mod orphans;
pub mod routes;
pub mod wire_ends;

/// An error in creating or removing an interface.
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
    #[error(transparent)]
    Socket(io::Error),
    #[error("the interface {0} is in use by another process")]
    InUse(String),
    #[error(
        "{0} is not visible as a network namespace, because the container has exited or Docker Engine has its own mount \
         namespace; in the second case, vswitchd needs Docker's API to find it: check Docker and --docker-host"
    )]
    NoSandbox(String),
}

/// Creates an interface, or takes over the existing one, and configures it with `set_up`. If that fails, the interface is
/// removed.
pub fn create(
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
        // If a process is still attached to the old TAP, its name stays in use.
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
    // Report the original error, not a cleanup failure.
    match fabric {
        Some(fabric) => drop(fabric.detach(new.port)),
        None => drop(tap.delete()),
    }
    Err(error.into())
}

/// Creates a container's interface in its network namespace, or takes over the existing one.
pub fn create_in_container(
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
        Some(present) if has_own_settings(attach, &present) => {
            let mac = present.mac.unwrap_or(attach.mac);
            let kept = LinkConfig { mac, mtu: present.mtu, ..link.clone() };
            netlink::prepare(namespace, &name, &kept)
        }
        _ => set_up(daemon, namespace, &name, attach),
    })
}

/// Returns whether this vswitchd created an interface, as opposed to another vswitchd on the same host.
fn is_from_here(daemon: &Daemon, link: &Link) -> bool {
    link.is_ours && (link.owner.is_empty() || link.owner == host_endpoint::signature(&daemon.config))
}

/// Returns whether an existing TAP on the host belongs to another program, although it has the name that vswitchd needs. A TAP
/// that is down does not count, since vswitchd may have crashed while creating it.
fn is_foreign(daemon: &Daemon, attach: &Attach, link: &Link) -> bool {
    let is_like_ours = is_from_here(daemon, link) || link.mac == Some(attach.mac) || !link.up;
    link.is_tap && !is_like_ours && attach.backend == Backend::Host
}

/// Returns whether vswitchd leaves an interface's MAC address, MTU and up/down state to the container, which bonding requires.
/// This is the case in a network without IP addresses, once the interface has been configured for the first time.
fn has_own_settings(attach: &Attach, present: &Link) -> bool {
    // `is_ours` normally means that the interface has been configured. The host's own interfaces get that mark earlier, so they
    // must also be up.
    attach.addresses.is_empty() && present.is_ours && (present.up || attach.backend != Backend::Host)
}

/// Applies new link settings, such as an impairment, to an attached switch port. The interface's carrier is turned on or off
/// last, once the other settings are in effect.
pub fn set_link(daemon: &Daemon, port: PortId, settings: &LinkSettings) -> Result<(), InterfaceError> {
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

/// Decides whether a container's interface is a veth pair or a TAP. Returns the fabric, which manages the fast path's veth pairs,
/// or `None` for a TAP. An existing interface (`present`) keeps its type. A new interface is a TAP if the fabric is full.
fn fabric_for<'a>(daemon: &'a Daemon, present: Option<&Link>) -> Option<&'a Fabric> {
    daemon.fabric.as_ref().ok().filter(|fabric| match present {
        Some(link) => !link.is_tap,
        None => daemon.makes_veth() && !fabric.is_full(),
    })
}

/// Configures an interface, including its network's routes and the routes that a container runtime requested.
pub fn set_up(daemon: &Daemon, ns: &NetNs, name: &str, attach: &Attach) -> Result<(), NetlinkError> {
    if attach.backend == Backend::Host {
        netlink::sign(ns, name, &host_endpoint::signature(&daemon.config))?;
        netlink::ignore_routers(ns, name)?;
    }
    // Workers fill in the checksums of the frames that they forward. On the fast path, the sender must do so.
    if !attach.has_checksum_offload && daemon.fabric_of(attach.port).is_some() {
        netlink::disable_checksum_offload(ns, name)?;
    }
    netlink::configure(ns, name, &link_config(daemon, attach))?;
    let is_on_lan =
        daemon.dataplane.tables().port(attach.port).is_some_and(|(_, network)| network.lan.is_some());
    if is_on_lan
        && attach.addresses.iter().all(|address| address.addr().is_ipv4())
        && !attach.addresses.is_empty()
    {
        netlink::accept_routers(ns, name)?;
    }
    let kept = routes::kept(&daemon.container_dir(&attach.container), &attach.interface);
    netlink::add_routes(ns, name, &[routes::of_network(attach), kept].concat())
}

pub fn link_config(daemon: &Daemon, attach: &Attach) -> LinkConfig {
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

/// Returns an interface's maximum GSO frame size, in bytes. The size is reduced in an overlay network if workers tunnel its frames,
/// so that each frame takes a single UDP send.
fn gso_bytes(daemon: &Daemon, attach: &Attach) -> u32 {
    match attach {
        Attach { encapsulation: Some(encapsulation), mtu, .. }
            if !(daemon.makes_veth() && encapsulation.may_use_kernel()) =>
        {
            gso::frame_bytes(*mtu, *encapsulation)
        }
        Attach { has_big_tcp: true, .. } => netlink::BIG_GSO_BYTES,
        _ => netlink::GSO_BYTES,
    }
}

/// Returns the current name of an interface, which may have been renamed inside its namespace.
pub fn present_name(links: &[Link], name: &str, mac: MacAddr) -> String {
    let is_there = links.iter().any(|link| link.name == name);
    let renamed = links.iter().find(|link| link.is_port() && link.mac == Some(mac) && !is_there);
    renamed.map_or(name, |link| &link.name).to_owned()
}

/// Removes an interface if a crash has orphaned it. Returns `false` if the interface is not orphaned, or if a process is still
/// attached to it.
pub fn remove_left(daemon: &Daemon, ns: &NetNs, link: &Link) -> bool {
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
