//! Completes the request for a network that has a parent interface.
//!
//! | Request | Stored as |
//! | --- | --- |
//! | `-d macvlan`, or `--wire` | a bridge network with the option `parent` |
//! | `-d macvlan --scope swarm` | an overlay network with `parent`. It has no tunnels, because each node has a LAN port. |
//! | `-d overlay` | an overlay network with `parent` and `vswitch.parent.node`. Only that node has a LAN port, so there is no loop. |

use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use vswitch_datapath::dhcp_client::Lease;
use vswitch_proto::api::{Error, ErrorKind, NetworkCreate, Pool};
use vswitch_proto::command::NetworkKind;
use vswitch_proto::command::options::{
    AF_XDP_OPTION, ATTACHABLE_OPTION, CONFIG_FROM_OPTION, DHCP_OPTION, LAN_OPTION, MTU_OPTION, OptionValues,
    PARENT_NODE_OPTION, PARENT_OPTION,
};
use vswitch_proto::id::InterfaceName;
use vswitch_state::Rejected;
use vswitch_state::lan::{LEASED_ROUTER, OFFER_MAC};

use super::kind;
use crate::control::Control;
use crate::host::drivers::Driver;
use crate::host::lan::parent::{Parent, ParentError};
use crate::host::lan::parents;
use crate::host::lan::socket::ask_for_offer;
use crate::shared::{Daemon, blocking, error, rejected};

const MACVLAN: &str = "macvlan";
/// Name of the IPAM driver that stands for the LAN's DHCP server.
const DHCP: &str = "dhcp";
/// Time to wait for the DHCP server's settings. dnsmasq takes three seconds. The wait is twice as long if there is no other source.
const OFFER_TIMEOUT: Duration = Duration::from_secs(4);

fn invalid(message: impl Into<String>) -> Error {
    error(ErrorKind::Invalid, message)
}

/// Rewrites a request for a network with a parent interface into its stored form, taking missing settings from the interface. Other
/// requests are left unchanged.
///
/// # Errors
/// Fails if the interface is unsuitable, or if the settings do not work on a LAN.
pub async fn complete(control: &Control, request: &mut NetworkCreate) -> Result<(), Error> {
    // A Docker network plugin with this name takes precedence.
    let is_macvlan = request.driver.as_deref() == Some(MACVLAN) && Driver::find(MACVLAN).is_err();
    let is_bridged = request.driver.as_deref() == Some("overlay");
    if request.global && !is_macvlan {
        return Err(invalid("only a macvlan network can be given the global scope"));
    }

    let is_own =
        is_macvlan || is_bridged || request.driver.as_deref().is_none_or(|driver| driver == "bridge");
    let Some(name) = request.options.get(PARENT_OPTION).filter(|_| is_own) else {
        let missing = "a macvlan network needs the host's interface on the LAN: add -o parent=INTERFACE";
        return if is_macvlan { Err(invalid(missing)) } else { Ok(()) };
    };
    let name: InterfaceName =
        name.parse().map_err(|reason| invalid(format!("invalid parent {name:?}: {reason}")))?;

    if request.ipam_driver.take_if(|driver| driver == DHCP).is_some() {
        request.options.insert(DHCP_OPTION.into(), "on".into());
    }
    let kind = kind(request)?;
    check_settings(request, kind, is_bridged)?;

    request.options.insert(LAN_OPTION.into(), String::new());
    if is_bridged {
        request
            .options
            .entry(PARENT_NODE_OPTION.into())
            .or_insert_with(|| control.daemon.cluster.name().to_string());
    }

    // A repeated request must not be told that its parent is in use.
    if control.snapshot().view().networks().any(|network| network.name == request.name) {
        return Err(rejected(&Rejected::NetworkNameTaken(request.name.clone())));
    }

    let uses_xdp = OptionValues::parse(&request.options).af_xdp;
    let wanted = name.clone();
    let parent = control.daemon.blocking(move |daemon| find_parent(daemon, &wanted, kind, uses_xdp)).await;
    let parent = parent.map_err(|reason| error(ErrorKind::Conflict, reason.to_string()))?;

    let offer = if kind.has_addresses() { complete_pools(request, &parent, is_bridged).await? } else { None };
    for pool in request.pools.iter().filter(|_| offer.is_some()) {
        if let IpAddr::V4(subnet) = pool.subnet.network() {
            control.daemon.remember_lease(&name, OFFER_MAC, subnet, offer.as_ref());
        }
    }

    let parent_mtu = parent.interface.link.mtu;
    let lan_mtu = offer.and_then(|offer| offer.mtu).map_or(parent_mtu, |mtu| parent_mtu.min(mtu.into()));
    match OptionValues::parse(&request.options).mtu {
        Some(mtu) if mtu > parent_mtu => {
            return Err(invalid(format!(
                "the MTU {mtu} is larger than that of the parent interface: use at most {parent_mtu}"
            )));
        }
        None if !is_bridged && (request.global || lan_mtu != control.daemon.config.mtu) => {
            request.options.entry(MTU_OPTION.into()).or_insert(lan_mtu.to_string());
        }
        _ => {}
    }

    if let Some(link) = parent.xdp.map_err(|reason| error(ErrorKind::Conflict, reason.to_string()))? {
        blocking(move || link.probe())
            .await
            .map_err(|reason| error(ErrorKind::Conflict, reason.to_string()))?;
    }

    if request.global {
        request
            .options
            .retain(|option, _| ![ATTACHABLE_OPTION, CONFIG_FROM_OPTION].contains(&option.as_str()));
    }
    request.driver = Some(if is_bridged || request.global { "overlay" } else { "bridge" }.into());
    Ok(())
}

fn check_settings(request: &NetworkCreate, kind: NetworkKind, is_bridged: bool) -> Result<(), Error> {
    let has = |option: &str| request.options.contains_key(option);
    let mistakes = [
        (
            request.internal,
            "a network with a parent interface is part of the LAN, so it cannot be internal: omit --internal",
        ),
        (
            kind.has_addresses() && request.ipam_driver.is_some(),
            "a network with a parent interface supports only the IPAM drivers default, dhcp and null",
        ),
        (
            kind == NetworkKind::Wire && (is_bridged || request.global),
            "a wire to a parent interface must be on one host: omit -d and --scope",
        ),
        (
            kind != NetworkKind::Wire && has(AF_XDP_OPTION),
            "the option vswitch.af-xdp takes the whole interface, so it is only for a wire: use --wire, or omit the option",
        ),
        (
            !is_bridged && has(PARENT_NODE_OPTION),
            "only an overlay network has the option vswitch.parent.node",
        ),
        (
            request.global && has("encrypted"),
            "a macvlan network has no tunnels to encrypt: use -d overlay -o parent=INTERFACE",
        ),
    ];
    mistakes.into_iter().find(|(is_made, _)| *is_made).map_or(Ok(()), |(_, message)| Err(invalid(message)))
}

fn find_parent(
    daemon: &Daemon,
    name: &InterfaceName,
    kind: NetworkKind,
    uses_xdp: bool,
) -> Result<Parent, ParentError> {
    daemon.fabrics.ebpf.as_ref().map_err(|reason| ParentError::NoFastPath(reason.clone()))?;
    let parent = Parent::find(name, kind, uses_xdp)?;
    parent.check_free(&parents(daemon.snapshot().view())).map(|()| parent)
}

/// Takes the IPv4 subnet and the router from the LAN's DHCP server, or else from the parent interface, unless the request has them.
/// Returns the server's offer.
async fn complete_pools(
    request: &mut NetworkCreate,
    parent: &Parent,
    is_bridged: bool,
) -> Result<Option<Lease>, Error> {
    let is_ipv4 = |pool: &Pool| pool.subnet.addr().is_ipv4();
    let has_subnet = request.pools.iter().any(is_ipv4);
    if !has_subnet {
        request.options.entry(DHCP_OPTION.into()).or_insert_with(|| "on".into());
    }

    let uses_dhcp = OptionValues::parse(&request.options).dhcp;
    if is_bridged && uses_dhcp {
        return Err(invalid(
            "the other nodes of an overlay network cannot ask the LAN's DHCP server: give --subnet and an --ip-range outside the \
             server's range, or use -d macvlan --scope swarm",
        ));
    }

    // The host's addresses and routes are not those of a VLAN for which it has no interface.
    let host_router = parent.interface.router.filter(|_| parent.link.vlan.is_none());
    let limit = if has_subnet || host_router.is_some() { OFFER_TIMEOUT } else { 2 * OFFER_TIMEOUT };
    let offer = if uses_dhcp && parent.fault().is_none() {
        find_offer(parent, &request.pools, limit).await
    } else {
        None
    };

    let is_requested =
        |offer: &Lease| request.pools.iter().any(|pool| pool.subnet.contains(&IpAddr::V4(offer.address)));
    let offer = offer.filter(|offer| !has_subnet || is_requested(offer));

    // The host's router comes first, because port security protects only the network's gateway from being impersonated.
    let default_route =
        offer.iter().flat_map(Lease::routes).find(|(destination, _)| destination.prefix_len() == 0);
    let offered_router = offer.as_ref().and_then(|offer| offer.router).map(IpAddr::V4);
    let routers = [host_router, default_route.map(|(_, router)| router.into()), offered_router];
    // The host's router also overrides a plain router option, and stands in for that of a silent server.
    let overrides = |router: &IpAddr| {
        offer.as_ref().is_none_or(|offer| {
            offer.classless_routes.is_empty() && offered_router.is_some_and(|offered| offered != *router)
        })
    };

    if !has_subnet {
        let leads_there =
            |router: IpAddr| parent.interface.addresses.iter().find(|own| own.contains(&router)).copied();
        let offered = offer.as_ref().and_then(|offer| offer.subnet).map(IpNet::V4);
        let subnet = offered.or(host_router.and_then(leads_there)).ok_or_else(|| {
            invalid(
                "the LAN's subnet is unknown, because no DHCP server answered and the host has no IPv4 default route through the \
                 parent interface: check the server, or give --subnet and --gateway with --ipam-driver dhcp or --ip-range",
            )
        })?;
        request.pools.push(Pool {
            subnet: subnet.trunc(),
            gateway: None,
            ip_range: None,
            aux_addresses: Default::default(),
        });
    }

    for pool in &mut request.pools {
        let fixed =
            pool.gateway.or(host_router.filter(|router| pool.subnet.contains(router) && overrides(router)));
        if uses_dhcp && is_ipv4(pool) && fixed.is_none() {
            request.options.insert(LAN_OPTION.into(), LEASED_ROUTER.into());
        }
        pool.gateway =
            pool.gateway.or(routers.into_iter().flatten().find(|router| pool.subnet.contains(router)));
    }

    // Without an IPv6 subnet, containers configure their IPv6 addresses from the router's advertisements.
    request.ipv6 &= !request.pools.iter().all(is_ipv4);
    Ok(offer)
}

/// Asks for an offer. Among several servers, it prefers that of the requested subnet, or else of the host's own subnet.
async fn find_offer(parent: &Parent, pools: &[Pool], limit: Duration) -> Option<Lease> {
    let link = parent.link;
    let is_ipv4 = |subnet: &IpNet| subnet.addr().is_ipv4();
    let mut expected: Vec<IpNet> = pools.iter().map(|pool| pool.subnet).filter(is_ipv4).collect();
    if expected.is_empty() && link.vlan.is_none() {
        expected.extend(parent.interface.addresses.iter().copied().filter(is_ipv4));
    }
    let offer = blocking(move || ask_for_offer(link, &expected, limit)).await;
    offer
        .inspect_err(|error| tracing::warn!(%error, "cannot ask the LAN's DHCP server for its settings"))
        .ok()?
}
