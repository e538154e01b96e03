//! Moves interfaces that third-party drivers create or [pass through](super::passthrough) into containers.

use ipnet::IpNet;
use serde_json::json;

use super::passthrough::Passthrough;
use super::{Driver, DriverError, Joined, StaticRoute};
use crate::host::error::HostError;
use crate::host::namespaces::Namespaces;
use crate::shared::{Daemon, blocking};
use vswitch_netlink::{self as netlink, LinkConfig, Route};
use vswitch_state::State;
use vswitch_state::plan::External;
use vswitch_sys::netns::NetNs;

/// Requests an interface from the driver and moves it into the container. Does nothing if the interface is already there.
pub async fn join(
    daemon: &Daemon,
    namespaces: &Namespaces,
    state: &State,
    wanted: External,
) -> Result<(), HostError> {
    let found = state.container(&wanted.container).filter(|_| state.endpoint(&wanted.endpoint).is_some());
    let Some(container) = found else { return Ok(()) };

    let network = state.network(&wanted.network).cloned();
    let source = namespaces.of(container);
    let sandbox = source.path();
    let failed = |reason: String| HostError::Join {
        name: container.name.to_string(),
        interface: wanted.interface.clone(),
        reason,
    };

    let target = wanted.clone();
    let passthrough = Passthrough::of(&daemon.config);
    let (namespace, is_there, before) = blocking(move || {
        let namespace = source.open()?;
        let is_there = is_complete(&namespace, &target, &passthrough);
        let before = NetNs::current().ok().and_then(|host| netlink::links(&host).ok());
        Ok((namespace, is_there, before.unwrap_or_default()))
    })
    .await?;
    if is_there {
        return Ok(());
    }

    let driver = Driver::find(&wanted.driver).map_err(|error| failed(error.to_string()))?;
    let mut created = create(&driver, &wanted, &sandbox).await;
    if let (Err(DriverError::Refused { .. }), Some(network)) = (&created, &network) {
        // The driver may still have this endpoint from a daemon that was killed, or may have lost the network in a restart.
        // Repair both cases and retry. If the cause was different, the retry fails too.
        let _ = delete(&driver, &wanted).await;
        let _ = driver.create_network(network).await;
        created = create(&driver, &wanted, &sandbox).await;
    }
    let joined = created.map_err(|error| failed(error.to_string()))?;

    let target = wanted.clone();
    let passthrough = Passthrough::of(&daemon.config);
    let moved = blocking(move || {
        let is_passthrough = before.iter().any(|link| link.name == joined.interface_name.src_name);
        move_in(&namespace, &target, &joined, is_passthrough.then_some(&passthrough))
    });
    if let Err(reason) = moved.await {
        // Report the original error, not a cleanup failure.
        let _ = delete(&driver, &wanted).await;
        return Err(failed(format!("the driver {}: {reason}", wanted.driver)));
    }

    Ok(())
}

/// Removes an interface from its container, and notifies its driver.
pub async fn leave(
    daemon: &Daemon,
    namespaces: &Namespaces,
    state: &State,
    left: External,
) -> Result<(), HostError> {
    let passthrough = Passthrough::of(&daemon.config);
    let endpoint = left.endpoint;
    let returned = blocking(move || passthrough.return_to_host(&endpoint)).await;
    let is_passthrough = returned.map_err(|reason| {
        let reason =
            format!("cannot return an interface of the driver {} to the host: {reason}", left.driver);
        HostError::External { reason }
    })?;

    if let Some(container) = state.container(&left.container).filter(|_| !is_passthrough) {
        let source = namespaces.of(container);
        let interface = left.interface.clone();
        let mac = left.mac;
        blocking(move || {
            let Ok(namespace) = source.open() else { return };
            let links = netlink::links(&namespace).unwrap_or_default();
            // Check the MAC address too, since the container may have an unrelated interface with this name.
            if links.iter().any(|link| link.name == interface && link.mac == Some(mac)) {
                // This may fail, since some interfaces can be removed only by their driver.
                let _ = netlink::delete_link(&namespace, &interface);
            }
        })
        .await;
    }

    let deleted = match Driver::find(&left.driver) {
        Ok(driver) => delete(&driver, &left).await,
        Err(error) => Err(error),
    };

    match deleted {
        Err(error) if error.is_absence() => Err(HostError::External { reason: error.to_string() }),
        Err(error) => {
            tracing::warn!(%error, "a network driver refused to remove an endpoint");
            Ok(())
        }
        Ok(()) => Ok(()),
    }
}

/// Returns the text that is stored in the alias of a third-party driver's interface once it is completely configured.
fn mark(wanted: &External) -> String {
    format!("for endpoint {}", wanted.endpoint.short())
}

/// Returns whether a third-party driver's interface is already in the container and configured. An interface without a [`mark`]
/// must have its MAC address and its IPv4 address. IPv6 is not checked, since the container may have it disabled.
///
/// If a crash left the interface without its address, this function deletes the interface or moves it back to the host.
fn is_complete(namespace: &NetNs, wanted: &External, passthrough: &Passthrough) -> bool {
    let present = netlink::present(namespace).unwrap_or_default();
    if present.iter().any(|found| found.link.owner == mark(wanted)) {
        return true;
    }
    let Some(found) = present.iter().find(|found| found.link.mac == Some(wanted.mac)) else { return false };
    let mut ipv4 = wanted.addresses.iter().filter(|address| address.addr().is_ipv4());
    let is_complete = ipv4.all(|address| found.addresses.contains(address));
    if !is_complete && passthrough.return_to_host(&wanted.endpoint) == Ok(false) {
        // If this fails, moving the new interface in reports the error.
        let _ = netlink::delete_link(namespace, &found.link.name);
    }
    is_complete
}

/// Calls `CreateEndpoint` and then `Join` on a third-party network driver. If `Join` fails, the endpoint is deleted again.
async fn create(driver: &Driver, wanted: &External, sandbox: &str) -> Result<Joined, DriverError> {
    let address =
        |ipv6: bool| wanted.addresses.iter().find(|a| a.addr().is_ipv6() == ipv6).map(IpNet::to_string);
    let interface = json!({
        "Address": address(false).unwrap_or_default(),
        "AddressIPv6": address(true).unwrap_or_default(),
        "MacAddress": wanted.mac,
    });

    let network = wanted.network;
    let endpoint = wanted.endpoint;
    let request = json!({
        "NetworkID": network, "EndpointID": endpoint, "Interface": interface, "Options": {},
    });
    driver.call("NetworkDriver.CreateEndpoint", &request).await?;

    let request =
        json!({ "NetworkID": network, "EndpointID": endpoint, "SandboxKey": sandbox, "Options": {} });
    let joined = driver.call("NetworkDriver.Join", &request).await.and_then(|answer| {
        serde_json::from_value(answer).map_err(|error| DriverError::Refused {
            name: wanted.driver.clone(),
            call: "NetworkDriver.Join".into(),
            reason: format!("its response is invalid: {error}"),
        })
    });

    if joined.is_err() {
        // Report the original error, not a cleanup failure.
        let _ = driver.call("NetworkDriver.DeleteEndpoint", &ids(wanted)).await;
    }
    joined
}

async fn delete(driver: &Driver, left: &External) -> Result<(), DriverError> {
    let gone = driver.call("NetworkDriver.Leave", &ids(left)).await;
    if let Err(DriverError::Late { .. } | DriverError::Unreachable { .. }) = gone {
        return gone.map(drop);
    }
    let deleted = driver.call("NetworkDriver.DeleteEndpoint", &ids(left)).await;
    gone.and(deleted).map(drop)
}

fn ids(of: &External) -> serde_json::Value {
    json!({ "NetworkID": of.network, "EndpointID": of.endpoint })
}

/// Moves the driver's interface into the container and configures it there. `passthrough` is `Some` if the interface already
/// existed on the host.
fn move_in(
    namespace: &NetNs,
    wanted: &External,
    joined: &Joined,
    passthrough: Option<&Passthrough>,
) -> Result<(), String> {
    let source = &joined.interface_name.src_name;
    if source.is_empty() {
        return Err("its response does not name an interface".into());
    }

    let host = NetNs::current().map_err(|error| error.to_string())?;
    let links = netlink::links(&host).map_err(|error| error.to_string())?;
    let link = links.iter().find(|link| link.name == *source);
    let link = link.ok_or_else(|| format!("its interface {source} does not exist on this host"))?;

    let take_out = || match passthrough {
        Some(passthrough) => drop(passthrough.return_to_host(&wanted.endpoint)),
        None => drop(netlink::delete_link(namespace, &wanted.interface)),
    };
    if let Some(passthrough) = passthrough {
        passthrough.record(namespace, wanted, link).map_err(|error| {
            format!("cannot record the host interface {source} before moving it into the container: {error}")
        })?;
    }

    if let Err(error) = netlink::move_link(&host, source, namespace, &wanted.interface) {
        passthrough.iter().for_each(|passthrough| drop(passthrough.return_to_host(&wanted.endpoint)));
        return Err(error.to_string());
    }

    let gateways = [&joined.gateway, &joined.gateway_ipv6].into_iter().filter_map(|text| text.parse().ok());
    let config = LinkConfig {
        mac: wanted.mac,
        mtu: link.mtu,
        tx_queue_frames: link.tx_queue_frames,
        gso_bytes: link.gso_bytes,
        addresses: wanted.addresses.clone(),
        gateways: gateways.filter(|_| wanted.is_way_out).collect(),
        route_metric: 2 * netlink::ROUTE_METRIC,
    };

    let routes = joined.static_routes.iter().flatten().map(route).collect::<Result<Vec<_>, _>>()?;
    let configured = netlink::configure(namespace, &wanted.interface, &config)
        .and_then(|()| netlink::add_routes(namespace, &wanted.interface, &routes))
        .and_then(|()| netlink::sign(namespace, &wanted.interface, &mark(wanted)));
    configured.map_err(|error| {
        // Report the original error, not a cleanup failure.
        take_out();
        error.to_string()
    })
}

fn route(route: &StaticRoute) -> Result<Route, String> {
    let StaticRoute { destination, next_hop } = route;
    let destination = destination
        .parse()
        .map_err(|_| format!("the destination {destination:?} of its route is not a subnet"))?;
    Ok(Route { destination, next_hop: next_hop.parse().ok(), metric: None })
}
