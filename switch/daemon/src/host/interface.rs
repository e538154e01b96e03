//! The single code path that creates interfaces. It serves containers that vswitchd runs, adopted namespaces (including the host
//! itself, Podman and CNI), and [Docker's containers](docker).

use std::io;
use std::time::Duration;

use ipnet::IpNet;

use crate::fabric::{FabricError, NewInterface, VethPorts, open_tap};
use crate::shared::Daemon;
use identity::{Applied, Mark, Use, Wanted};
use vswitch_datapath::forward::gso;
use vswitch_datapath::link::LinkSettings;
use vswitch_dataplane::tap::{Offloads, QUEUES_MAX, Tap, TapConfig, TapError};
use vswitch_dataplane::worker::{AttachError, DetachError, SetLinkError};
use vswitch_netlink::{self as netlink, Link, LinkConfig, NetlinkError};
use vswitch_proto::command::NetworkKind;
use vswitch_proto::command::options::IPV6_MTU_MIN;
use vswitch_proto::id::{EndpointId, PortId};
use vswitch_proto::wire::encapsulation::Encapsulation;
use vswitch_state::plan::{Attach, Backend};
use vswitch_sys::lock;
use vswitch_sys::netns::{NetNs, NetNsError};

pub mod dead;
pub mod docker;
pub mod host_endpoint;
pub mod identity;
pub mod impairment;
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
        "the host's route to {route} overlaps with {subnet}: remove that route, or recreate the network with a different --subnet"
    )]
    Overlap { subnet: IpNet, route: IpNet },
    #[error(
        "{0} is not visible as a network namespace, because the container has exited or Docker Engine has its own mount \
         namespace; in the second case, vswitchd needs Docker's API to find it: check Docker and --docker-host"
    )]
    NoSandbox(String),
    #[error(
        "the tunnels to other nodes leave an MTU of {mtu} bytes, less than the {IPV6_MTU_MIN} that IPv6 needs: {remedy}"
    )]
    MtuTooSmall { mtu: u32, remedy: String },
}

/// Creates an interface, or takes over the existing one, and configures it with `set_up`. If that fails, a new interface is
/// removed. An existing one stays without a port, like a [dead] interface, so that its traffic cannot follow the default route.
pub fn create(
    daemon: &Daemon,
    endpoint: EndpointId,
    new: &NewInterface<'_>,
    set_up: impl FnOnce() -> Result<(), NetlinkError>,
) -> Result<Tap, InterfaceError> {
    let mut present = netlink::link(new.namespace, new.name)?;
    // The user may have given this name to the interface of another endpoint.
    let used = present.as_ref().map(|link| identity::use_of(daemon, new.namespace, link));
    if matches!(used, Some(Use::Endpoint(other)) if other != endpoint) && !has_pair(daemon, new) {
        return Err(TapError::Taken(new.name.into()).into());
    }

    if new.config.must_be_new
        && let Some(left) = present.take()
        && left.is_tap
        && is_from_here(daemon, &left)
    {
        // If a process is still attached to the old TAP, its name stays in use.
        remove_tap(new.namespace, new.name, Duration::ZERO);
    }

    let is_kept = present.is_some() || has_pair(daemon, new);
    let veth = veth_ports_for(daemon, new, present.as_ref());
    let tap = match veth {
        Some(ports) => ports.attach(new, &daemon.dataplane)?,
        None => match dead::take_tap(daemon, new.port, !new.settings.is_down) {
            Some(tap) => tap,
            None => {
                let config = TapConfig { is_down: new.settings.is_down, ..new.config };
                open_tap(new.namespace, new.name, config)?
            }
        },
    };

    let signed = veth.map_or(Ok(()), |ports| ports.pairs().sign(new.port, endpoint));
    let Err(error) = signed.and_then(|()| set_up()) else { return Ok(tap) };

    // Report the original error, not a cleanup failure.
    match veth {
        Some(ports) => drop(ports.detach(new.port, is_kept, &daemon.dataplane)),
        None if is_kept => daemon.switch_ports.dead_taps.keep(new.port, tap),
        None => drop(tap.delete()),
    }
    Err(error.into())
}

/// Returns the offloads that the daemon's configuration disables on TAPs.
pub fn offloads(daemon: &Daemon) -> Offloads {
    Offloads { no_tso: !daemon.config.tso, no_uso: !daemon.config.uso, no_csum: false }
}

/// Returns the number of queues for a port's TAP. A wire keeps all frames in order, and the kernel forwards the bulk of a veth
/// port's frames unless they need encryption.
fn queues(daemon: &Daemon, attach: &Attach, wants_veth: bool) -> usize {
    let seen = daemon.snapshot();
    let network =
        seen.view().local.endpoint(&attach.endpoint).and_then(|own| seen.view().network(&own.network));
    let is_switched = network.is_some_and(|network| network.kind != NetworkKind::Wire);
    let uses_workers = !wants_veth || attach.encapsulation == Some(Encapsulation::Encrypted);
    if is_switched && uses_workers { QUEUES_MAX.min(daemon.config.workers as usize) } else { 1 }
}

/// Creates a container's interface in its network namespace, or takes over the existing one.
pub fn create_in_container(
    daemon: &Daemon,
    namespace: &NetNs,
    attach: &Attach,
    config: TapConfig,
) -> Result<Tap, InterfaceError> {
    let made = namespace.run_series(|| create_or_take_over(daemon, namespace, attach, config));
    made.map_err(NetlinkError::Namespace)?
}

fn create_or_take_over(
    daemon: &Daemon,
    namespace: &NetNs,
    attach: &Attach,
    config: TapConfig,
) -> Result<Tap, InterfaceError> {
    remove_foreign_pair(daemon, attach, &[namespace])?;

    let is_dead = daemon.switch_ports.dead_taps.has(attach.port);
    let config = TapConfig { must_be_new: config.must_be_new && !is_dead, ..config };
    let links = if config.must_be_new { Vec::new() } else { netlink::links(namespace)? };
    let found = if config.must_be_new { None } else { identity::find(daemon, &links, &Wanted::of(attach)) };
    let name = found.map_or(&attach.interface, |link| &link.name);
    if found.is_some_and(|link| is_foreign(daemon, attach, link)) {
        return Err(TapError::Taken(name.clone()).into());
    }

    if attach.backend == Backend::Host
        && found.is_none_or(|link| !identity::is_configured(link, attach.port))
        && let Err(overlap) = host_endpoint::check_routes(&attach.addresses)
    {
        // While the interface waits, an encrypted network's traffic must not take another route.
        if !is_dead {
            dead::reopen(daemon, namespace, &Wanted::of(attach))?;
        }
        return Err(overlap);
    }

    let link = link_config(daemon, attach);
    let Attach { port, link: ref settings, .. } = *attach;
    let wants_veth = daemon.makes_veth_for(attach, namespace.is_nested());
    let config = TapConfig { queues: queues(daemon, attach, wants_veth), ..config };
    let new = NewInterface { port, namespace, name, link: &link, settings, wants_veth, config };
    let was_moved = found.is_none() && has_pair(daemon, &new);

    create(daemon, attach.endpoint, &new, || {
        if was_moved {
            return Ok(());
        }
        // An interface that cannot be taken over is replaced, so read it again.
        let present = if found.is_some() { netlink::link(namespace, name)? } else { None };
        match present {
            Some(present) if identity::is_configured(&present, attach.port) => {
                update(daemon, namespace, &present, attach);
            }
            Some(present) => dead::finish(daemon, namespace, &present, attach)?,
            None => set_up(daemon, namespace, name, attach)?,
        }
        Ok(())
    })
    .map_err(|error| explain_small_mtu(daemon, attach, error))
}

/// Replaces the kernel's "Invalid argument", with which it refuses an IPv6 address on an interface whose MTU is too small.
fn explain_small_mtu(daemon: &Daemon, attach: &Attach, error: InterfaceError) -> InterfaceError {
    let has_ipv6 = attach.addresses.iter().any(|address| address.addr().is_ipv6());
    let is_too_small = has_ipv6 && attach.encapsulation.is_some() && attach.mtu < IPV6_MTU_MIN;
    if is_too_small && matches!(error, InterfaceError::Netlink(_)) {
        return InterfaceError::MtuTooSmall { mtu: attach.mtu, remedy: lock(&daemon.mtu_remedy).clone() };
    }
    error
}

/// Removes a port's veth pair if a daemon with another store left it in some other container. Taking it over would put that
/// container into this port's network. `namespaces` lists where the port's own interface can be.
fn remove_foreign_pair(daemon: &Daemon, attach: &Attach, namespaces: &[&NetNs]) -> Result<(), FabricError> {
    let Some(ports) = daemon.veth_ports() else { return Ok(()) };
    let port = attach.port;
    if ports.pairs().is_foreign(port, attach.endpoint, namespaces)? {
        tracing::warn!(%port, "removing an interface that has this port's number but is not in its container");
        ports.detach(port, false, &daemon.dataplane)?;
    }
    Ok(())
}

/// Returns whether a port is about to take over a veth pair that a previous daemon left.
fn has_pair(daemon: &Daemon, new: &NewInterface<'_>) -> bool {
    !new.config.must_be_new && daemon.pairs().is_some_and(|pairs| pairs.pair(new.port).is_some())
}

/// Updates an interface that is already configured. Only the settings that vswitchd itself has changed since then are applied,
/// so the user's changes stay. A failure is logged, because the interface still works.
pub fn update(daemon: &Daemon, ns: &NetNs, link: &Link, attach: &Attach) {
    let earlier = Mark::of(link);
    let mark = Mark::new(daemon, attach);
    // Do not overwrite an alias that the user has set.
    if !link.is_ours || earlier.as_ref() == Some(&mark) {
        return;
    }

    // Without a record, assume that the MTU is the user's choice unless it is too large.
    let assumed = || Applied { mtu: link.mtu.max(attach.mtu), gateways: attach.gateways.clone() };
    let applied = earlier.and_then(|earlier| earlier.applied).unwrap_or_else(assumed);

    let running = Attach { mtu: mtu_for_running(link, attach), ..attach.clone() };
    let apply = || {
        // In a network without IP addresses, the MTU is the container's choice, which bonding requires.
        let mtu = if attach.addresses.is_empty() { link.mtu } else { running.mtu };
        if let Some(ports) = daemon.veth_port(attach.port).filter(|_| applied.mtu != attach.mtu) {
            ports.pairs().set_mtu(attach.port, mtu.max(attach.mtu));
        }

        if applied.mtu != attach.mtu && !attach.addresses.is_empty() {
            let mac = link.mac.unwrap_or(attach.mac);
            let tx_queue_frames = link.tx_queue_frames;
            netlink::prepare(
                ns,
                &link.name,
                &LinkConfig { mac, tx_queue_frames, ..link_config(daemon, &running) },
            )?;
        }

        // The daemon may have crashed before it moved a default route here. A container engine moves routes by itself.
        if attach.backend != Backend::Engine {
            let gateways =
                routes::unless_replaced(daemon, &attach.container, &attach.interface, &attach.gateways);
            for gateway in gateways.into_iter().filter(|gateway| !applied.gateways.contains(gateway)) {
                netlink::set_default_route(ns, link, gateway)?;
            }
        }

        if keeps_ipv6(link, attach) {
            routes::follow_mtu(ns, link, applied.mtu, attach.mtu);
        }
        mark.write(ns, &link.name)
    };

    if let Err(error) = apply() {
        tracing::warn!(interface = link.name, %error, "cannot update the MTU or the default route of an interface");
    }
}

/// Returns the MTU for an interface that is already configured. Below the minimum for IPv6, the kernel would delete its IPv6 addresses
/// and routes for good. Its [routes](routes::follow_mtu) then carry the network's MTU.
fn mtu_for_running(link: &Link, attach: &Attach) -> u32 {
    if keeps_ipv6(link, attach) { attach.mtu.max(IPV6_MTU_MIN) } else { attach.mtu }
}

/// Returns whether an interface has IPv6 addresses, which a small MTU must not delete.
fn keeps_ipv6(link: &Link, attach: &Attach) -> bool {
    link.mtu >= IPV6_MTU_MIN && attach.addresses.iter().any(|address| address.addr().is_ipv6())
}

/// Returns whether this vswitchd created an interface, as opposed to another vswitchd on the same host.
fn is_from_here(daemon: &Daemon, link: &Link) -> bool {
    let creator = identity::creator(link);
    link.is_ours && (creator.is_empty() || creator == host_endpoint::signature(&daemon.config))
}

/// Returns whether an existing TAP on the host belongs to another program, although it has the name that vswitchd needs. A TAP
/// that is down does not count, since vswitchd may have crashed while creating it.
fn is_foreign(daemon: &Daemon, attach: &Attach, link: &Link) -> bool {
    let is_like_ours = is_from_here(daemon, link) || link.mac == Some(attach.mac) || !link.up;
    link.is_tap && !is_like_ours && attach.backend == Backend::Host
}

/// Applies new link settings, such as an impairment, to an attached switch port. The interface's carrier is turned on or off
/// last, once the other settings are in effect.
pub fn set_link(daemon: &Daemon, port: PortId, settings: &LinkSettings) -> Result<(), InterfaceError> {
    let impairments = impairment::prepare(daemon, settings, || daemon.dataplane.tap_interface(port));
    daemon.dataplane.set_link(port, settings, impairments)?;
    impairment::update_splitting(daemon, port, settings);
    match daemon.veth_port(port) {
        Some(ports) => ports.set_link(port, settings, &daemon.dataplane)?,
        None => daemon.dataplane.set_carrier(port, !settings.is_down)?,
    }
    Ok(())
}

/// Decides whether a container's interface is a veth pair or a TAP. Returns the manager of the veth ports, or `None` for a TAP. An
/// existing interface (`present`) keeps its type. A new interface is a TAP if the fabric is full.
fn veth_ports_for<'a>(
    daemon: &'a Daemon,
    new: &NewInterface<'_>,
    present: Option<&Link>,
) -> Option<VethPorts<'a>> {
    daemon.veth_ports().filter(|ports| match present {
        _ if has_pair(daemon, new) => true,
        Some(link) => !link.is_tap,
        None => new.wants_veth && !ports.pairs().is_full(),
    })
}

/// Configures an interface, including its network's routes and the routes that a container runtime requested.
pub fn set_up(daemon: &Daemon, ns: &NetNs, name: &str, attach: &Attach) -> Result<(), NetlinkError> {
    Mark::unfinished(daemon, attach.endpoint, attach.port).write(ns, name)?;
    if attach.backend == Backend::Host {
        netlink::ignore_routers(ns, name)?;
    }

    // Workers fill in the checksums of the frames that they forward. On the fast path, the sender must do so.
    if !attach.has_checksum_offload && daemon.veth_port(attach.port).is_some() {
        netlink::set_checksum_offload(ns, name, false)?;
    }

    let gateways = routes::unless_replaced(daemon, &attach.container, &attach.interface, &attach.gateways);
    let link = LinkConfig { gateways, ..link_config(daemon, attach) };
    // The gateway may be reachable only through an on-link route.
    if attach.routes.iter().any(|route| route.gateway.is_unspecified()) {
        netlink::configure(ns, name, &LinkConfig { gateways: Vec::new(), ..link.clone() })?;
        netlink::add_routes(ns, name, &routes::of_network(attach))?;
    }
    netlink::configure(ns, name, &link)?;

    let is_on_lan =
        daemon.dataplane.tables().port(attach.port).is_some_and(|(_, network)| network.lan.is_some());
    if is_on_lan
        && attach.addresses.iter().all(|address| address.addr().is_ipv4())
        && !attach.addresses.is_empty()
    {
        netlink::accept_routers(ns, name)?;
    }

    let kept = routes::kept(&daemon.container_dir(&attach.container), &attach.interface);
    netlink::add_routes(ns, name, &[routes::of_network(attach), kept].concat())?;
    Mark::new(daemon, attach).write(ns, name)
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

/// Removes an interface that the caller considers orphaned. Returns `false` if an endpoint uses the interface, if it is another
/// program's veth interface, or if a process is still attached to it.
pub fn remove_left(daemon: &Daemon, ns: &NetNs, link: &Link) -> bool {
    match identity::use_of(daemon, ns, link) {
        Use::Endpoint(_) => false,
        _ if link.is_tap => remove_tap(ns, &link.name, TapConfig::TIMEOUT),
        Use::Orphaned => netlink::delete_link(ns, &link.name).unwrap_or(false),
        Use::Unknown => false,
    }
}

/// Removes a TAP, unless a process stays attached to it for longer than `timeout`.
fn remove_tap(ns: &NetNs, name: &str, timeout: Duration) -> bool {
    let attached = open_tap(ns, name, TapConfig { timeout, ..TapConfig::default() });
    attached.is_ok_and(|tap| tap.delete().is_ok())
}
