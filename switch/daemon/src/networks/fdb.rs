//! Changes a network's forwarding table on request: `vswitchctl fdb add`, `del` and `flush`. The changes are not stored.

use vswitch_datapath::forward::fdb::StaticError;
use vswitch_proto::api::{Error, ErrorKind, FdbChange};
use vswitch_proto::command::NetworkKind;
use vswitch_proto::id::{MacAddr, Name};
use vswitch_state::{Network, View};

use crate::shared::{Daemon, error, find_container, find_network};

/// Adds a static forwarding entry that points a MAC address at a container's port.
pub fn add(daemon: &Daemon, change: &FdbChange) -> Result<(), Error> {
    let seen = daemon.snapshot();
    let view = seen.view();
    let network = find_network(view, &change.network)?;
    if network.kind == NetworkKind::Wire {
        let message = format!("network {} is a wire, which has no forwarding table", network.name);
        return Err(error(ErrorKind::Invalid, message));
    }

    let Some(reference) = &change.container else {
        return Err(error(
            ErrorKind::Invalid,
            "a container is required: specify which container receives frames for this address",
        ));
    };

    let container = find_container(view, reference)?;
    let endpoint = view.local.endpoint_at(&container.id, &network.id);
    let Some(interface) = endpoint.and_then(|endpoint| view.interface(endpoint)) else {
        let message = format!("container {} is not connected to network {}", container.name, network.name);
        return Err(error(ErrorKind::Conflict, message));
    };

    if let Some(owner) = owner(view, network, change.mac) {
        let message = format!("{} is the registered address of container {owner}", change.mac);
        return Err(error(ErrorKind::Conflict, message));
    }
    if network.has_parent() && !network.is_learning_lan() {
        let message =
            "a network with a parent interface accepts static entries only with vswitch.port-security=off";
        return Err(error(ErrorKind::Conflict, message));
    }

    daemon.fdb.add_static(network.vni, change.mac, interface.port).map_err(static_refused)
}

/// Removes a static or learned entry.
pub fn remove(daemon: &Daemon, change: &FdbChange) -> Result<(), Error> {
    let seen = daemon.snapshot();
    let network = find_network(seen.view(), &change.network)?;
    if let Some(owner) = owner(seen.view(), network, change.mac) {
        let message = format!(
            "{} is the registered address of container {owner}; the entry is removed when the container disconnects",
            change.mac
        );
        return Err(error(ErrorKind::Conflict, message));
    }

    if daemon.fdb.remove(network.vni, change.mac) {
        return Ok(());
    }

    let message =
        format!("network {} has no entry for {}; see: vswitchctl fdb show", network.name, change.mac);
    Err(error(ErrorKind::NotFound, message))
}

/// Removes the learned forwarding entries, and returns how many were removed.
pub fn flush(daemon: &Daemon, network: Option<&str>) -> Result<u64, Error> {
    let seen = daemon.snapshot();
    let found = network.map(|reference| find_network(seen.view(), reference)).transpose()?;
    Ok(daemon.fdb.flush(found.map(|network| network.vni)) as u64)
}

/// Returns the container, on any node, whose registered address in this network is `mac`.
fn owner<'a>(view: View<'a>, network: &Network, mac: MacAddr) -> Option<&'a Name> {
    if let Some((endpoint, _)) = view.interfaces_in(&network.id).find(|(_, interface)| interface.mac == mac) {
        return view.local.container(&endpoint.container).map(|container| &container.name);
    }

    let mut elsewhere = view.shared.leases_in(&network.id).filter(|lease| lease.node != view.me);
    elsewhere.find(|lease| lease.addresses.mac == mac).map(|lease| &lease.container_name)
}

fn static_refused(refused: StaticError) -> Error {
    let kind = match refused {
        StaticError::NotUnicast(_) => ErrorKind::Invalid,
        StaticError::Full => ErrorKind::Conflict,
    };
    error(kind, refused.to_string())
}
