//! Assigns the addresses of containers on a LAN, and keeps their DHCP leases.
//!
//! Other machines use the same subnet, so an address comes from the LAN's DHCP server or is probed before it is used.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use tokio_stream::StreamExt;
use vswitch_netlink as netlink;
use vswitch_proto::api::{Error, ErrorKind};
use vswitch_proto::command::{Attachment, Command, Scope};
use vswitch_proto::id::{MacAddr, Name};
use vswitch_state::allocator::{PROBED_MAX, no_free_address};
use vswitch_state::{Container, Network};
use vswitch_sys::task;

use super::connect::attach;
use crate::control::Control;
use crate::control::change::{Change, in_turn};
use crate::control::commit::commit;
use crate::control::order::Subject;
use crate::fabric::Fabric;
use crate::host::lan::dhcp::Moved;
use crate::host::lan::mac;
use crate::shared::{blocking, cluster_failed, error};

/// Interval between checks of the parent interfaces and the leases, if nothing changes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Delay after a change, since more changes usually follow.
const PAUSE: Duration = Duration::from_millis(20);

/// Completes the MAC and IP addresses of a new attachment of the container `name`, if the network is on a LAN. `host_name` is sent
/// to the DHCP server unless it is empty.
///
/// # Errors
/// Fails if no address is available, or if a requested address belongs to another machine.
pub async fn assign(
    change: &mut Change<'_>,
    name: &Name,
    host_name: &str,
    attachment: &mut Attachment,
) -> Result<(), Error> {
    let control = change.control;
    let seen = control.snapshot();
    let Some(network) = seen.view().network(&attachment.network).filter(|network| network.has_parent())
    else {
        return Ok(());
    };

    let lans = &control.host.lans;
    lans.update().await;

    if let Some(mac) = attachment.mac {
        check_mac_unused(control, network, mac, name)?;
        check_mac(control, network, mac).await?;
    }
    let mac = *attachment.mac.get_or_insert_with(|| mac::from_name(&control.daemon, network, name));

    match attachment.ipv6 {
        Some(ip) => check_not_node(control, ip.into())?,
        None if attachment.scope == Scope::Local && network.pool(true).is_some() => {
            attachment.ipv6 = Some(choose_ipv6(change, network)?);
        }
        None => {}
    }

    match attachment.ipv4 {
        _ if !network.kind.has_addresses() => {}
        Some(ip) if is_leased(control, network, mac, ip) => attachment.uses_dhcp = true,
        Some(ip) => check_free(control, network, mac, ip).await?,
        None if network.options.dhcp => {
            let ip = lans.lease(network, mac, host_name).await.map_err(|reason| {
                error(
                    ErrorKind::Failed,
                    format!("{name} gets no address in network {}: {reason}", network.name),
                )
            })?;
            attachment.ipv4 = Some(ip);
            attachment.uses_dhcp = true;
        }
        None if attachment.scope == Scope::Local => {
            attachment.ipv4 = Some(choose_ipv4(change, network, mac).await?);
        }
        // The cluster chooses the address whenever the container starts.
        None => {}
    }
    Ok(())
}

/// Returns whether a requested address is a DHCP lease. In a cluster, Docker reserves the address before it creates the endpoint,
/// and a reservation may outlast the daemon.
fn is_leased(control: &Control, network: &Network, mac: MacAddr, ip: Ipv4Addr) -> bool {
    let is_reserved =
        control.state().reservations().any(|held| held.network == network.id && held.addresses.mac == mac);
    control.host.lans.dhcp.holds(network.vni, mac, ip)
        || is_reserved && network.options.dhcp && control.daemon.dhcp_leases.address(network, mac) == Some(ip)
}

/// Checks that no other container on this host uses a MAC address. A DHCP request with that address would change its lease.
fn check_mac_unused(control: &Control, network: &Network, mac: MacAddr, name: &Name) -> Result<(), Error> {
    let state = control.state();
    // A stopped standby may have the address, and is checked when it starts.
    if state.containers().any(|own| own.name == *name && !own.is_live()) {
        return Ok(());
    }

    let used = state
        .endpoints_in(&network.id)
        .find(|other| other.interface.as_ref().is_some_and(|held| held.mac == mac));
    let holder = used.and_then(|endpoint| state.container(&endpoint.container));
    let Some(holder) = holder.filter(|holder| holder.name != *name) else { return Ok(()) };

    let holder = format!("container {}", holder.name);
    Err(crate::shared::rejected(&vswitch_state::Rejected::MacInUse {
        mac,
        network: network.name.clone(),
        holder,
    }))
}

/// Checks that a requested MAC address is not that of the router or of a node, as far as the host's ARP cache knows them.
async fn check_mac(control: &Control, network: &Network, mac: MacAddr) -> Result<(), Error> {
    let cache = blocking(|| std::fs::read_to_string("/proc/thread-self/net/arp").unwrap_or_default()).await;
    let tables = control.daemon.dataplane.tables();

    for line in cache.lines() {
        let &[ip, _, _, owner, ..] = line.split_whitespace().collect::<Vec<_>>().as_slice() else { continue };
        let Ok(ip) = ip.parse::<Ipv4Addr>() else { continue };

        let is_router_or_node = network.ipv4_gateway() == Some(ip) || tables.outside.is_node(ip.into());
        if is_router_or_node && owner.parse().ok() == Some(mac) {
            let message = format!(
                "{mac} is the MAC address of {ip}, which is the router or a node: choose another address"
            );
            return Err(error(ErrorKind::Conflict, message));
        }
    }
    Ok(())
}

/// Chooses an IPv4 address in a local network's range that no machine on the LAN has.
async fn choose_ipv4(change: &mut Change<'_>, network: &Network, mac: MacAddr) -> Result<Ipv4Addr, Error> {
    let lans = &change.control.host.lans;
    let tables = change.control.daemon.dataplane.tables();

    let mut answered = BTreeSet::new();
    while answered.len() < PROBED_MAX {
        let Some(chosen) =
            lans.choose(network, false, |ip| answered.contains(&ip) || tables.outside.is_node(ip))
        else {
            break;
        };
        let IpAddr::V4(ip) = chosen.address else { break };

        if lans.probe(network.vni, mac, ip).await.is_none() {
            change.chosen.push(chosen);
            return Ok(ip);
        }
        answered.insert(chosen.address);
    }
    Err(no_free_address())
}

/// Chooses an IPv6 address in a local network's range that no node or router has.
fn choose_ipv6(change: &mut Change<'_>, network: &Network) -> Result<Ipv6Addr, Error> {
    let tables = change.control.daemon.dataplane.tables();
    let chosen = change.control.host.lans.choose(network, true, |ip| tables.outside.is_node_or_router(ip));
    let Some(IpAddr::V6(ip)) = chosen.as_ref().map(|chosen| chosen.address) else {
        return Err(no_free_address());
    };
    change.chosen.extend(chosen);
    Ok(ip)
}

fn check_not_node(control: &Control, ip: IpAddr) -> Result<(), Error> {
    if control.daemon.dataplane.tables().outside.is_node(ip) {
        let message = format!("{ip} is an address of this host or of another node: choose another address");
        return Err(error(ErrorKind::Conflict, message));
    }
    Ok(())
}

/// Checks that no machine on the LAN has an address that the user or a container engine has chosen.
async fn check_free(control: &Control, network: &Network, mac: MacAddr, ip: Ipv4Addr) -> Result<(), Error> {
    check_not_node(control, ip.into())?;
    let Some(owner) = control.host.lans.probe(network.vni, mac, ip).await else { return Ok(()) };
    let message = format!(
        "the machine {owner} on the LAN of network {} already has the address {ip}: choose another address, or an --ip-range \
         without it",
        network.name
    );
    Err(error(ErrorKind::Conflict, message))
}

/// Follows the parent interfaces and the DHCP leases, for as long as the daemon runs.
pub async fn keep(control: Control) {
    let mut local = control.daemon.revisions();
    let mut cluster = control.daemon.cluster.watch();
    let mut links = None;
    let mut had_lans = true;
    loop {
        local.mark_unchanged();
        cluster.mark_unchanged();

        let has_lans = control.snapshot().view().networks().any(Network::has_parent);
        if has_lans || had_lans {
            control.host.lans.update().await;
            for moved in control.host.lans.dhcp.take_moved(control.snapshot().view()) {
                task::spawn(follow_lease(control.clone(), moved));
            }
        }
        had_lans = has_lans || control.daemon.fabrics.ebpf.as_ref().is_ok_and(Fabric::has_lans);

        // Without notifications, a change of a parent is noticed at the next periodic check.
        links = if has_lans { links.or_else(|| netlink::path_changes(|_| true).ok()) } else { None };
        let link_change = async { links.as_mut()?.next().await };
        tokio::select! {
            changed = local.changed() => if changed.is_err() { return },
            changed = cluster.changed() => if changed.is_err() { return },
            Some(()) = link_change => {}
            () = sleep(POLL_INTERVAL), if had_lans => {}
        }
        sleep(PAUSE).await;
    }
}

async fn follow_lease(control: Control, moved: Moved) {
    let container = moved.container.short();
    let Moved { from, to, .. } = moved;
    match change_address(&control, moved).await {
        Ok(()) => tracing::info!(container, "the DHCP server changed the address from {from} to {to}"),
        Err(error) => tracing::warn!(container, "cannot change the address to {to}: {}", error.message),
    }
}

/// Gives a container the new address from the DHCP server. The socket of a virtual machine stays connected.
async fn change_address(control: &Control, moved: Moved) -> Result<(), Error> {
    let Moved { container, network, from, to: address } = moved;
    let state = control.state();
    let Some(found) = state.container(&container) else { return Ok(()) };
    let Some(old) = found.attachment(&network).filter(|old| old.ipv4 == Some(from)) else { return Ok(()) };
    if old.scope == Scope::Cluster {
        // Without a quorum, the container could not be connected again.
        control.daemon.cluster.linearizable_read().await.map_err(cluster_failed)?;
    }

    let interface = state.endpoint_at(&container, &network).and_then(|endpoint| endpoint.interface.as_ref());
    let (Some(interface), Some(_)) = (interface, found.kind.sockets()) else {
        return replace_attachment(control, found, old, address).await;
    };

    // The path of the socket contains the interface's name, so the new endpoint must have the same one.
    let name = interface.name();
    let named = Attachment { interface: name.parse().ok(), ..old.clone() };
    let kept = Arc::clone(&control.host.removals.kept_sockets);
    kept.keep(container, &name);
    let changed = replace_attachment(control, found, &named, address).await;
    blocking(move || drop(kept.take(container, &name))).await;
    changed
}

/// Disconnects a container and connects it again with another address, or with the old one if that fails.
async fn replace_attachment(
    control: &Control,
    found: &Container,
    old: &Attachment,
    address: Ipv4Addr,
) -> Result<(), Error> {
    let container = found.id;
    let disconnect = Command::Disconnect { container, network: old.network };
    let subject = Some(Subject::Container(container));
    in_turn(Change::new(control), subject, move |turn| async move {
        commit(&turn.control, turn.id, disconnect, None).await
    })
    .await?;

    let changed = reconnect(control, found, Attachment { ipv4: Some(address), ..old.clone() }).await;
    if changed.is_err() {
        reconnect(control, found, old.clone()).await?;
    }
    changed
}

async fn reconnect(control: &Control, container: &Container, attachment: Attachment) -> Result<(), Error> {
    let mut change = Change::new(control);
    let id = container.id;
    if attachment.scope == Scope::Cluster && container.is_live() {
        change.lease(id, &container.name, &attachment, None).await?;
    }

    let connect = move |turn| async move { attach(&turn, id, attachment).await.map(drop) };
    in_turn(change, Some(Subject::Container(id)), connect).await
}
