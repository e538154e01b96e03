//! Manages [dead interfaces](vswitch_state::View::dead_interface), which stay in their containers while their endpoints have no lease.
//!
//! A dead interface keeps its addresses, routes and carrier, but has no switch port. Packets for its network therefore end there, instead
//! of following the default route unencrypted. When the lease returns, the same interface gets a port again.

use ipnet::IpNet;
use vswitch_dataplane::tap::{QUEUES_MAX, Tap, TapConfig};
use vswitch_netlink::{self as netlink, Link, LinkConfig, NetlinkError};
use vswitch_proto::command::options::IPV6_MTU_MIN;
use vswitch_proto::id::{MacAddr, PortId};
use vswitch_state::plan::{self, Attach};
use vswitch_sys::netns::NetNs;

use super::identity::{self, Mark, Wanted};
use super::{InterfaceError, keeps_ipv6, mtu_for_running, routes, set_up};
use crate::fabric::open_tap;
use crate::shared::Daemon;

/// Prefix length of an IPv6 link-local address (RFC 4291 section 2.5.6).
const LINK_LOCAL_PREFIX_LEN: u8 = 64;

/// Opens the TAP of a dead interface that a previous daemon left, which gives it a carrier again. If a reboot has deleted the host's
/// dead interface, this creates it.
pub fn reopen(daemon: &Daemon, ns: &NetNs, wanted: &Wanted) -> Result<(), InterfaceError> {
    let links = netlink::links(ns)?;
    match identity::find(daemon, &links, wanted) {
        Some(link) if link.is_tap && link.is_ours => {
            daemon.switch_ports.dead_taps.keep(wanted.port, open_tap(ns, &link.name, tap_config(daemon))?);
            Ok(())
        }
        Some(link) if link.is_ours => Ok(()),
        _ => create_for_host(daemon, ns, wanted),
    }
}

fn tap_config(daemon: &Daemon) -> TapConfig {
    // A device that was created with one queue keeps it.
    let queues = QUEUES_MAX.min(daemon.config.workers as usize);
    TapConfig { persistent: true, offloads: super::offloads(daemon), queues, ..TapConfig::default() }
}

/// Creates a dead interface from the remembered subnets, if its endpoint is the host's and its network is encrypted. It stays unfinished
/// until it gets a port. The host may have moved to a LAN with the same subnet, so that LAN's route takes precedence.
fn create_for_host(daemon: &Daemon, ns: &NetNs, wanted: &Wanted) -> Result<(), InterfaceError> {
    let seen = daemon.snapshot();
    let Some(endpoint) = seen.local.endpoint(&wanted.endpoint) else { return Ok(()) };
    let Some(interface) = &endpoint.interface else { return Ok(()) };
    let Some(known) = seen.known_overlays.get(&endpoint.network) else { return Ok(()) };
    if !known.is_encrypted || seen.local.host_port().is_none_or(|host| host.id != endpoint.container) {
        return Ok(());
    }

    let with_prefix = |ip| {
        let subnet = known.subnets.iter().find(|subnet| subnet.contains(&ip))?;
        IpNet::new(ip, subnet.prefix_len()).ok()
    };
    let config = LinkConfig {
        mac: interface.mac,
        mtu: IPV6_MTU_MIN,
        tx_queue_frames: netlink::TX_QUEUE_FRAMES,
        gso_bytes: netlink::GSO_BYTES,
        addresses: interface.addresses().filter_map(with_prefix).collect(),
        gateways: Vec::new(),
        route_metric: netlink::ROUTE_METRIC,
    };

    let name = interface.name();
    let static_routes = plan::configured_routes(known.routes.clone(), interface);
    let static_routes = Vec::from_iter(static_routes.iter().map(routes::through_interface));
    let configure = || {
        Mark::unfinished(daemon, wanted.endpoint, wanted.port).write(ns, &name)?;
        netlink::ignore_routers(ns, &name)?;
        netlink::configure(ns, &name, &config)?;
        netlink::yield_subnets(ns, &name, &config.addresses)?;
        netlink::add_routes(ns, &name, &static_routes)
    };

    let tap = open_tap(ns, &name, TapConfig { must_be_new: true, ..tap_config(daemon) })?;
    if let Err(error) = configure() {
        // Report the original error, not a cleanup failure.
        drop(tap.delete());
        return Err(error.into());
    }
    daemon.switch_ports.dead_taps.keep(wanted.port, tap);
    Ok(())
}

/// Takes the open TAP of a port's dead interface, without the frames that have waited in it. Returns `None` if there is none, or if the
/// user has deleted it.
pub(super) fn take_tap(daemon: &Daemon, port: PortId, has_carrier: bool) -> Option<Tap> {
    let tap = daemon.switch_ports.dead_taps.take(port)?;
    tap.set_carrier(has_carrier).ok()?;
    tap.discard_frames(netlink::TX_QUEUE_FRAMES);
    Some(tap)
}

/// Marks an interface as unfinished, before its endpoint gets other addresses. Whichever daemon attaches it next then [finishes](finish)
/// it.
pub fn prepare_renumbering(daemon: &Daemon, ns: &NetNs, wanted: &Wanted) -> Result<(), NetlinkError> {
    let links = netlink::links(ns)?;
    let Some(link) = identity::find(daemon, &links, wanted) else { return Ok(()) };
    Mark::unfinished(daemon, wanted.endpoint, wanted.port).write(ns, &link.name)
}

/// Configures an unfinished interface, which may still have the endpoint's former addresses.
pub(super) fn finish(daemon: &Daemon, ns: &NetNs, link: &Link, attach: &Attach) -> Result<(), NetlinkError> {
    if !link.up {
        set_up(daemon, ns, &link.name, attach)?;
    }

    let mut addresses = attach.addresses.clone();
    if keeps_ipv6(link, attach) {
        // Port security accepts only the link-local address that is derived from the endpoint's MAC address.
        addresses.push(link_local(attach.mac));
    }
    netlink::replace_addresses(ns, link, &addresses)?;

    set_up(daemon, ns, &link.name, &Attach { mtu: mtu_for_running(link, attach), ..attach.clone() })?;
    if keeps_ipv6(link, attach) {
        routes::follow_mtu(ns, link, attach.mtu, attach.mtu);
    }
    Mark::new(daemon, attach).write(ns, &link.name)
}

fn link_local(mac: MacAddr) -> IpNet {
    IpNet::new_assert(mac.to_link_local().into(), LINK_LOCAL_PREFIX_LEN)
}
