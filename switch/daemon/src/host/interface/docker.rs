//! Creates the interfaces of endpoints that a container engine (Docker) owns. They are created in the engine's network namespace,
//! usually the host's, and the engine moves them into containers and back.
//!
//! An interface remains the same device with the same file descriptor throughout. Inside a container it may have any name; see
//! [`identity`]. If it disappears from a container, vswitchd recreates and configures it there, because the engine configures an
//! interface only once.

use std::sync::Arc;
use std::time::{Duration, Instant};

use vswitch_proto::command::Owner;
use vswitch_proto::id::{ContainerId, MacAddr, PortId};

use super::identity::{self, Mark, Wanted};
use super::{
    InterfaceError, create, dead, has_pair, host_endpoint, link_config, remove_foreign_pair, remove_left,
    set_up, update,
};
use crate::config::Config;
use crate::fabric::NewInterface;
use crate::host::namespaces::sandbox::Sandbox;
use crate::shared::{Daemon, blocking};
use vswitch_dataplane::tap::{Tap, TapConfig};
use vswitch_netlink::{self as netlink, Link, LinkConfig, NetlinkError};
use vswitch_state::plan::Attach;
use vswitch_state::{Container, View};
use vswitch_sys::netns::{NetNs, NetNsError};

const PREFIX: &str = "vs";

/// Maximum time to wait for a container engine to move an interface into its container.
pub const MOVE_TIMEOUT: Duration = Duration::from_secs(30);

/// Minimum interval between checks of whether a container engine has moved an interface into its container.
const MOVE_POLL: Duration = Duration::from_millis(1);

/// Backoff divisor for polling whether an interface has been moved: the interval is the elapsed time divided by this value. The
/// interval stays shorter than the time that the engine needs to start the container.
const MOVE_POLL_PART: u32 = 16;

/// Returns the name that an endpoint's interface has while it is outside a container.
pub fn interface_name(endpoint: &ContainerId) -> String {
    format!("{PREFIX}{}", endpoint.short())
}

/// Returns whether a host interface is named like an endpoint's interface.
fn is_ours(interface: &str) -> bool {
    let digits = interface.strip_prefix(PREFIX);
    digits.is_some_and(|digits| digits.len() == 12 && digits.bytes().all(|b| b.is_ascii_hexdigit()))
}

pub fn engine_namespace(config: &Config) -> Result<Arc<NetNs>, NetNsError> {
    match &config.docker_of_user {
        Some(engine) => Ok(Arc::clone(&engine.network)),
        None => NetNs::current().map(Arc::new),
    }
}

/// Returns the message for the user if interfaces cannot be created in the [`engine_namespace`].
pub fn engine_namespace_fault(config: &Config) -> Option<String> {
    config.docker_of_user.as_ref()?.fault.clone()
}

/// Returns all endpoints in the same container as the given endpoint, including itself.
fn together<'a>(view: View<'a>, owner: &'a Owner) -> impl Iterator<Item = &'a Container> {
    let is_together = move |other: &Owner| other.sandbox.is_some() && other.sandbox == owner.sandbox;
    view.local.owned_endpoints().filter(move |(_, other)| is_together(other)).map(|(endpoint, _)| endpoint)
}

/// Returns whether an endpoint carries its container's default route for the given IP version. As in Docker, the route uses the
/// network whose name sorts first, unless the user chose another.
pub fn has_default_route(view: View<'_>, endpoint: &Container, owner: &Owner, is_ipv6: bool) -> bool {
    let way_out = |endpoint: &Container| {
        let network = view.network(&endpoint.attachments.first()?.network)?;
        let docker = endpoint.docker_network().and_then(|id| view.local.docker_network(id));
        let is_internal = network.internal || docker.is_some_and(|docker| docker.internal);
        (!is_internal).then_some(network)
    };
    let Some(own) = way_out(endpoint) else { return false };
    let mut others = together(view, owner).filter_map(way_out);
    !others.any(|other| other.name < own.name && other.pool(is_ipv6).is_some())
}

/// Creates an endpoint's interface in the container engine's network namespace, where it has no addresses or routes. If the
/// interface already exists, it is taken over, wherever the engine has moved it. It may remain from a previous run of the daemon,
/// or from before the cluster's lease of its address was interrupted.
pub fn create_for_engine(
    daemon: &Daemon,
    endpoint: &Container,
    sandbox: Option<Sandbox>,
    attach: &Attach,
    config: TapConfig,
) -> Result<Tap, InterfaceError> {
    let host = engine_namespace(&daemon.config)?;
    let made = host.run_series(|| create_or_take_over(daemon, &host, endpoint, sandbox, attach, config));
    made.map_err(NetlinkError::Namespace)?
}

/// Does the work of [`create_for_engine`]. `host` is the container engine's network namespace.
fn create_or_take_over(
    daemon: &Daemon,
    host: &NetNs,
    endpoint: &Container,
    sandbox: Option<Sandbox>,
    attach: &Attach,
    config: TapConfig,
) -> Result<Tap, InterfaceError> {
    let owner = endpoint.owner().expect("only endpoints with an owner have the engine as their backend");
    let port = attach.port;
    let name = &owner.interface;
    let link = &link_config(daemon, attach);
    let settings = &attach.link;
    let wants_veth = daemon.makes_veth_for(attach, false);
    let config = TapConfig { queues: super::queues(daemon, attach, wants_veth), ..config };
    let new = NewInterface { port, namespace: host, name, link, settings, wants_veth, config };

    let inside = sandbox.as_ref().and_then(Sandbox::open);
    // If the container's namespace cannot be opened yet, the pair may be in it.
    if let Some(inside) = &inside {
        remove_foreign_pair(daemon, attach, &[host, inside])?;
    }

    let is_outside = || netlink::link(host, name).map(|link| link.is_some_and(|link| link.is_port()));
    // After `Leave`, the engine moves the interface back out of the container, but may not have done so yet.
    if let Some(sandbox) = sandbox
        && !is_outside()?
    {
        // Do not create the interface in the engine's namespace instead. The engine would never move it into the container, and
        // the endpoint of an exited container would appear to be in use.
        let namespace = inside.as_ref().ok_or(InterfaceError::NoSandbox(sandbox.path))?;
        let links = netlink::links(namespace)?;
        let found = identity::find(daemon, &links, &Wanted::of(attach));
        let name = found.map_or(name, |link| &link.name);

        let kept =
            NewInterface { namespace, name, config: TapConfig { must_be_new: false, ..config }, ..new };
        if found.is_some() || has_pair(daemon, &kept) {
            // The engine has already configured the interface.
            return create(daemon, attach.endpoint, &kept, || {
                found.map_or(Ok(()), |link| take_over(daemon, namespace, link, attach))?;
                // The previous daemon may have stopped before the engine had moved the interface.
                let unfinished = found.filter(|link| link.tx_queue_frames == netlink::PREPARED_QUEUE_FRAMES);
                unfinished.map_or(Ok(()), |link| netlink::take_qdisc(namespace, link))
            });
        }

        // Check again, since the engine may have moved the interface back in the meantime.
        if !is_outside()? {
            let inside = as_in_container(daemon.snapshot().view(), endpoint, owner, attach, &links);
            let name = &inside.interface;
            let config = TapConfig { must_be_new: true, ..config };
            let again = NewInterface { namespace, name, config, ..new };
            let tap = create(daemon, attach.endpoint, &again, || {
                // Docker disables IPv6 in a container that starts without it, and enables it on each interface that needs it.
                if inside.addresses.iter().any(|address| address.addr().is_ipv6()) {
                    netlink::enable_ipv6(namespace, name)?;
                }
                set_up(daemon, namespace, name, &inside)
            })?;

            tracing::info!(interface = name, mac = %attach.mac, "recreated an interface that was missing from its container");
            return Ok(tap);
        }
    }

    remove_foreign_pair(daemon, attach, &[host])?;
    create(daemon, attach.endpoint, &new, || {
        let is_short = config.queues > 1 && !wants_veth;
        let tx_queue_frames = if is_short { netlink::PREPARED_QUEUE_FRAMES } else { link.tx_queue_frames };
        netlink::prepare(host, name, &LinkConfig { tx_queue_frames, ..link.clone() })?;
        Mark::new(daemon, attach).write(host, name)
    })
}

/// Updates an interface that the engine has configured in its container. If the endpoint has other addresses by now, the interface gets
/// them, and keeps the default routes that the engine chose.
fn take_over(daemon: &Daemon, ns: &NetNs, link: &Link, attach: &Attach) -> Result<(), NetlinkError> {
    if Mark::of(link).is_some_and(|mark| mark.applied.is_none()) {
        return dead::finish(daemon, ns, link, &Attach { gateways: Vec::new(), ..attach.clone() });
    }

    update(daemon, ns, link, attach);
    Ok(())
}

/// Returns the settings that the engine gave an interface which is missing from its container. Unless the user chose a name, it is inferred
/// from the order of the endpoints, since the engine numbers them sequentially. `links` lists the container's existing interfaces.
fn as_in_container(
    view: View<'_>,
    endpoint: &Container,
    owner: &Owner,
    attach: &Attach,
    links: &[Link],
) -> Attach {
    let mut joined: Vec<&Container> = together(view, owner).collect();
    joined.sort_by_key(|endpoint| (endpoint.started_at_ms, endpoint.id));
    let macs = joined
        .iter()
        .flat_map(|endpoint| view.interfaces_of(&endpoint.id))
        .filter(|(_, interface)| interface.asked_name.is_none())
        .map(|(_, interface)| interface.mac);
    let is_missing = |mac: &MacAddr| !links.iter().any(|link| link.mac == Some(*mac));
    let missing = macs.filter(is_missing).position(|mac| mac == attach.mac);
    let is_free = |name: &String| !links.iter().any(|link| link.name == *name);
    let mut names = (0_u32..).map(|number| format!("eth{number}")).filter(is_free);
    let interface = match missing {
        None if is_free(&attach.interface) => attach.interface.clone(),
        _ => names.nth(missing.unwrap_or_default()).unwrap_or_default(),
    };
    let mut inside = Attach { interface, ..attach.clone() };
    inside.gateways.retain(|gateway| has_default_route(view, endpoint, owner, gateway.is_ipv6()));
    inside
}

/// Waits until Docker has moved an endpoint's interface into its container, and then removes the interface's qdisc. This must
/// happen before the container runs: the kernel drops outgoing frames while it replaces a qdisc, which could hit the first
/// frames of a connection.
pub async fn remove_qdisc_when_moved(daemon: Arc<Daemon>, port: PortId, mac: MacAddr) {
    if daemon.veth_port(port).is_some() {
        // A veth interface has no qdisc.
        return;
    }

    let Ok(outside) = engine_namespace(&daemon.config) else { return };
    let begun = Instant::now();
    while begun.elapsed() < MOVE_TIMEOUT {
        match daemon.blocking(move |daemon| daemon.dataplane.locate(port)).await {
            Some(current) if current == *outside => {
                tokio::time::sleep(MOVE_POLL.max(begun.elapsed() / MOVE_POLL_PART)).await;
            }
            Some(container) => {
                if let Err(error) = blocking(move || remove_qdisc(&container, mac)).await {
                    tracing::debug!(%port, %error, "cannot remove the qdisc of an interface");
                }
                return;
            }
            // The interface was removed.
            None => return,
        }
    }
}

/// Removes the default qdisc from an interface that the engine has moved into a container. An explicitly configured qdisc is
/// kept.
fn remove_qdisc(container: &NetNs, mac: MacAddr) -> Result<(), NetlinkError> {
    let links = netlink::links(container)?;
    let found = links.iter().find(|link| link.is_tap && link.mac == Some(mac));
    found.map_or(Ok(()), |link| netlink::take_qdisc(container, link))
}

/// Deletes a Docker endpoint's interface that stayed in its container after it was detached from the switch. Call this after the
/// container has exited and Docker has moved the interface back to its own network namespace.
pub fn remove(daemon: &Daemon, name: &str) -> Result<(), InterfaceError> {
    let host = engine_namespace(&daemon.config)?;
    match netlink::link(&host, name)? {
        Some(link) if link.is_port() && !remove_left(daemon, &host, &link) => {
            Err(InterfaceError::InUse(name.into()))
        }
        _ => Ok(()),
    }
}

/// Removes interfaces orphaned by a crash from the engine's namespace. An interface is orphaned if this vswitchd created it,
/// `is_known` returns `false` for it, and no process is attached to it.
pub fn remove_unknown(daemon: &Daemon, is_known: impl Fn(&Link) -> bool) {
    let Ok(host) = engine_namespace(&daemon.config) else { return };
    let signature = host_endpoint::signature(&daemon.config);
    for link in netlink::links(&host).unwrap_or_default() {
        if !may_be_left(&link, &signature) || is_known(&link) {
            continue;
        }
        if remove_left(daemon, &host, &link) {
            tracing::info!(interface = link.name, "removed an interface orphaned by a crash");
        }
    }
}

/// Returns whether the vswitchd identified by `signature` may have created an interface. For a veth pair, [`remove_left`]
/// confirms this by checking the peer.
fn may_be_left(link: &Link, signature: &str) -> bool {
    // The daemon may have crashed before it marked the interface with its signature.
    let is_unsigned = link.owner.is_empty() && is_ours(&link.name);
    is_unsigned || if link.is_tap { identity::creator(link) == signature } else { link.is_ours }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn taps_of_another_vswitchd_are_not_taken_for_leftovers() {
        let link = |name: &str, owner: &str, is_tap| Link {
            name: name.into(),
            is_tap,
            peer: (!is_tap).then_some(3),
            is_ours: true,
            owner: owner.into(),
            ..Link::default()
        };
        for (name, owner, is_tap, expected) in [
            ("up0", "1.2", true, true),
            ("up0", "1.3", true, false),
            ("up0", "", true, false),
            ("vsabababababab", "", true, true),
            ("vsabababababab", "1.2", true, true),
            ("vsabababababab", "1.3", true, false),
            ("up0", "1.3", false, true),
        ] {
            let is_left = may_be_left(&link(name, owner, is_tap), "1.2");
            assert_eq!(is_left, expected, "{name} of {owner:?}, a TAP: {is_tap}");
        }
    }

    #[test]
    fn names_are_short_enough_and_recognised() {
        let name = interface_name(&ContainerId([0xab; 32]));
        assert_eq!(name, "vsabababababab");
        assert!(name.len() < 16 && is_ours(&name));
        for other in ["vs", "vsx", "vsabababababag", "veth12345678901", "eth0"] {
            assert!(!is_ours(other), "{other}");
        }
    }
}
