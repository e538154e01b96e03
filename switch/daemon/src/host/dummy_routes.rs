//! Adds the routes that lead a container's replies to the [`DummyAddresses`] back to the gateway.

use std::sync::Arc;

use ipnet::IpNet;
use vswitch_datapath::gateway::clients::DummyAddresses;
use vswitch_netlink::{self as netlink, NetlinkError};
use vswitch_proto::id::ContainerId;
use vswitch_state::plan::DummyRoute;
use vswitch_sys::netns::NetNs;

use super::error::HostError;
use super::interface::identity::{self, Wanted};
use super::namespaces::Namespaces;
use crate::shared::Daemon;

/// Replaces the routes to dummy addresses on a container's interfaces.
pub async fn set(
    daemon: &Arc<Daemon>,
    namespaces: &Namespaces,
    id: &ContainerId,
    routes: Vec<DummyRoute>,
) -> Result<(), HostError> {
    let seen = daemon.snapshot();
    let Some(container) = seen.local.container(id) else { return Ok(()) };
    let is_dockers = container.owner().is_some();

    let mut interfaces = Vec::new();
    for (endpoint, interface) in seen.view().interfaces_of(id) {
        let name = if is_dockers { None } else { Some(interface.name()) };
        interfaces.push(Wanted { endpoint: endpoint.id, port: interface.port, name, mac: interface.mac });
    }

    let daemon = Arc::clone(daemon);
    let replace = move |ns: &NetNs| replace(&daemon, ns, &interfaces, &routes);
    let reason = match namespaces.of(container).with(replace).await {
        Ok(Ok(true)) => return Ok(()),
        Ok(Err(error)) => error.to_string(),
        // Docker may still be setting up the container. Any other interface gets its routes when it is recreated.
        Ok(Ok(false)) if is_dockers => "its interface is not up".into(),
        Ok(Ok(false)) => return Ok(()),
        Err(error) if error.is_absence() && !is_dockers => return Ok(()),
        Err(error) => return Err(error),
    };
    Err(HostError::Routes { name: container.name.to_string(), reason })
}

/// Replaces the routes in a namespace. Returns false if an interface is missing or down.
fn replace(
    daemon: &Daemon,
    ns: &NetNs,
    interfaces: &[Wanted],
    routes: &[DummyRoute],
) -> Result<bool, NetlinkError> {
    let links = netlink::links(ns)?;
    let destinations = DummyAddresses::all().map(IpNet::from);

    let mut is_complete = true;
    for wanted in interfaces {
        let own = routes.iter().filter(|route| route.port == wanted.port).map(|route| netlink::Route {
            destination: route.destination.into(),
            next_hop: Some(route.gateway),
            metric: None,
        });
        let own: Vec<_> = own.collect();

        match identity::find(daemon, &links, wanted) {
            Some(link) if link.up => netlink::set_routes_to(ns, link, &destinations, &own)?,
            _ => is_complete &= own.is_empty(),
        }
    }
    Ok(is_complete)
}
