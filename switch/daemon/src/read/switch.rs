//! Ports, forwarding entries and counters of the switch.

use std::collections::BTreeMap;
use std::time::Instant;

use vswitch_proto::api::{Error, FdbEntry, FdbKind, Port, PortCounters, Stats};
use vswitch_proto::id::{Name, PortId, Vni};
use vswitch_proto::text::natural_key;

use super::{socket_reasons, vm, waits};
use crate::fabric::Pairs;
use crate::shared::port_problems;
use crate::shared::waits::Wanted;
use crate::shared::{Daemon, find_network};
use vswitch_datapath::forward::DropReason;
use vswitch_datapath::tables::Location;
use vswitch_fastpath::Counts;
use vswitch_state::plan::{link_settings, rates};
use vswitch_state::{Endpoint, Interface, Network, Phase, View};

/// Problem text for a port whose interface is down inside its container.
const IS_DOWN: &str =
    "the interface is down inside the container; `vswitchctl verify` shows the command to bring it up";

/// Lists all ports, sorted by port number.
pub fn ports(daemon: &Daemon) -> Vec<Port> {
    let seen = daemon.snapshot();
    read_interfaces(daemon, seen.view());

    // Workers do not notice a deleted veth interface, and the next periodic check may be a second away.
    let dead: Vec<PortId> = daemon.pairs().into_iter().flat_map(Pairs::find_dead).collect();
    let port = |(endpoint, interface): (&Endpoint, &Interface)| {
        let mut port = port(daemon, seen.view(), endpoint, interface)?;
        let container = seen.local.container(&endpoint.container)?;
        if port.up && dead.contains(&port.id) {
            (port.up, port.problem) = (false, Some(port_problems::deleted(container).text().into()));
        }
        Some(port)
    };

    let mut ports: Vec<Port> = connected(seen.view()).filter_map(port).collect();
    ports.sort_by_key(|port| port.id);
    ports
}

fn port(daemon: &Daemon, view: View<'_>, endpoint: &Endpoint, interface: &Interface) -> Option<Port> {
    let network = view.network(&endpoint.network)?;
    let container = view.local.container(&endpoint.container)?;

    let counters =
        daemon.dataplane.port_counters(interface.port).map(|slow| match daemon.veth_port(interface.port) {
            Some(ports) => with_fast(slow, ports.counts(interface.port)),
            None => slow,
        });

    let path = daemon.veth_ports().and_then(|ports| ports.path(interface.port, &daemon.dataplane.tables()));
    let gateway = match daemon.fabric_of(interface.port) {
        _ if !socket_reasons::uses_gateway(daemon, interface.port, network) => "none",
        Some(fabric) if fabric.has_translated(interface.port) => "kernel",
        _ => "socket",
    };

    let reading = daemon.switch_ports.readings.of(interface.port);
    let problem = match (daemon.switch_ports.problems.text(interface.port), counters) {
        (Some(problem), _) => Some(problem.to_owned()),
        (None, None) => Some(creation_failure(daemon, Wanted::Interface(container.id, interface.port))),
        (None, Some(_)) => reading.is_down.then(|| IS_DOWN.to_owned()),
    };

    let socket_reason = socket_reasons::of_port(daemon, interface.port, network);
    let unpublished = || daemon.host_ports.published.problem(&container.id, interface.port);
    let sockets = container.kind.sockets();
    let device = sockets.map_or("tap", |sockets| sockets.protocol.name());
    let is_unplugged = sockets.is_some() && !vm::is_running(daemon, interface.port);

    Some(Port {
        id: interface.port,
        network: network.name.clone(),
        network_id: network.id,
        container: container.name.clone(),
        container_id: container.id,
        owner: container.kind.name().into(),
        endpoint_id: endpoint.id,
        interface: interface.name(),
        mac: interface.mac,
        ipv4: interface.ipv4,
        ipv6: view.local.used_interface(endpoint, interface).ipv6,
        mtu: daemon.settings().mtu_of(view, network),
        path: path.map_or_else(|| device.to_owned(), |path| path.to_string()),
        gateway: gateway.into(),
        gateway_reason: socket_reason.map(|reason| reason.to_string()).unwrap_or_default(),
        rate: rates(network, container.attachment(&network.id)).to_string(),
        up: problem.is_none(),
        link_down: link_settings(view, network, &container.id).is_down || is_unplugged,
        problem: problem.or_else(unpublished),
        counters: counters
            .map(|counters| with_losses(counters, reading.lost_frames + reading.oversized_frames))
            .unwrap_or_default(),
    })
}

/// Returns the problem of a port that has no interface, with the reason why the last attempt to create it failed.
fn creation_failure(daemon: &Daemon, wanted: Wanted) -> String {
    match waits::with_reason(&daemon.waits).find(|shown| shown.wanted == wanted) {
        Some(attempt) => format!("the interface could not be created ({})", attempt.reason),
        None => "the interface could not be created; see the vswitchd log".to_owned(),
    }
}

/// Lists the forwarding entries of one network or of all networks, sorted by network and MAC address.
pub fn fdb_entries(daemon: &Daemon, network: Option<&str>) -> Result<Vec<FdbEntry>, Error> {
    let seen = daemon.snapshot();
    let view = seen.view();
    let only = network.map(|reference| find_network(view, reference)).transpose()?.map(|n| n.vni);

    let networks = view.networks().filter(|network| only.is_none_or(|vni| vni == network.vni));
    let mut entries: Vec<FdbEntry> = networks.flat_map(|network| registered(view, network)).collect();

    let mut names: BTreeMap<Vni, &Name> = BTreeMap::new();
    for network in view.networks() {
        names.entry(network.vni).or_insert(&network.name);
    }
    let containers: BTreeMap<PortId, _> =
        connected(view).map(|(endpoint, interface)| (interface.port, &endpoint.container)).collect();
    let container_at = |port| Some(view.local.container(containers.get(&port)?)?.name.clone());

    for row in daemon.fdb.rows(only, Instant::now()) {
        let Some(network) = names.get(&row.vni).copied().cloned() else { continue };
        let (port, vtep) = match row.location {
            Location::Port(port) => (Some(port), None),
            Location::Vtep(vtep) => (None, Some(vtep)),
        };
        entries.push(FdbEntry {
            network,
            mac: row.mac,
            port,
            vtep,
            container: port.and_then(container_at),
            kind: if row.age.is_some() { FdbKind::Learned } else { FdbKind::Static },
            age_s: row.age.map(|age| age.as_secs()),
        });
    }

    entries.sort_by_cached_key(|entry| (natural_key(entry.network.as_str()), entry.mac));
    Ok(entries)
}

/// Returns this node's counters since the daemon started.
pub fn stats(daemon: &Daemon) -> Stats {
    let seen = daemon.snapshot();
    read_interfaces(daemon, seen.view());

    let state = &seen.local;
    let connected = connected(seen.view()).count();
    let totals = daemon.dataplane.totals();
    let fdb = &daemon.fdb;
    let learning = fdb.stats();

    let mut traffic = totals.traffic;
    let mut tunnel = totals.tunnel;
    if let Some(ports) = daemon.veth_ports() {
        let fast = ports.totals();
        traffic.rx_frames += fast.sent_frames;
        traffic.rx_bytes += fast.sent_bytes;
        traffic.tx_frames += fast.received_frames;
        traffic.tx_bytes += fast.received_bytes;
    }

    if let Ok(fabric) = &daemon.fabrics.ebpf {
        let fast = fabric.tunnel_counts();
        tunnel.tx_datagrams += fast.sent_frames;
        tunnel.tx_bytes += fast.sent_bytes;
        tunnel.rx_datagrams += fast.received_frames;
        tunnel.rx_bytes += fast.received_bytes;
    }

    Stats {
        uptime_s: daemon.started_at.elapsed().as_secs(),
        workers: daemon.config.workers,
        engine: daemon.dataplane.engine().to_string(),
        ports: connected as u32,
        networks: seen.view().networks().count() as u32,
        containers_running: state.containers().filter(|c| c.phase == Phase::Running).count() as u32,
        fdb_entries: (fdb.len() + connected) as u64,
        fdb_capacity: daemon.config.fdb_capacity.into(),
        fdb_learned: learning.learned,
        fdb_moved: learning.moved,
        fdb_refused: learning.refused,
        fdb_aged: learning.aged,
        traffic,
        tunnel,
        gateway: totals.gateway,
        drops: drop_totals(daemon).map(|(reason, frames)| (reason.name().into(), frames)).collect(),
        rss_kib: resident_kib(),
    }
}

/// Refreshes the state of all port interfaces, including the kernel's queue overflow counters.
pub fn read_interfaces(daemon: &Daemon, view: View<'_>) {
    let ports = connected(view).map(|(_, interface)| (interface.port, interface.mac));
    daemon.switch_ports.readings.read(daemon, &ports.collect());
}

/// Adds `lost_frames` to a switch port's `rx_dropped` counter. These frames were lost before a worker could read them.
fn with_losses(counters: PortCounters, lost_frames: u64) -> PortCounters {
    PortCounters { rx_dropped: counters.rx_dropped + lost_frames, ..counters }
}

/// Adds the frames forwarded on the fast path to a port's counters.
fn with_fast(slow: PortCounters, fast: Counts) -> PortCounters {
    PortCounters {
        rx_frames: slow.rx_frames + fast.sent_frames,
        rx_bytes: slow.rx_bytes + fast.sent_bytes,
        tx_frames: slow.tx_frames + fast.received_frames,
        tx_bytes: slow.tx_bytes + fast.received_bytes,
        rx_outputs: slow.rx_outputs + fast.sent_frames,
        ..slow
    }
}

fn connected<'a>(view: View<'a>) -> impl Iterator<Item = (&'a Endpoint, &'a Interface)> {
    view.networks().flat_map(move |network| view.interfaces_in(&network.id))
}

/// Returns the forwarding entries of a network's registered endpoints on all nodes.
fn registered<'a>(view: View<'a>, network: &'a Network) -> Vec<FdbEntry> {
    let entry = |mac, port, vtep, container| FdbEntry {
        network: network.name.clone(),
        mac,
        port,
        vtep,
        container,
        kind: FdbKind::Endpoint,
        age_s: None,
    };

    let here = view.interfaces_in(&network.id).map(|(endpoint, interface)| {
        let container = view.local.container(&endpoint.container).map(|c| c.name.clone());
        entry(interface.mac, Some(interface.port), None, container)
    });
    let elsewhere = view.shared.leases_in(&network.id).filter(|lease| lease.node != view.me).map(|lease| {
        let vtep = view.shared.node(lease.node).map(|node| node.info.vtep);
        entry(lease.addresses.mac, None, vtep, Some(lease.container_name.clone()))
    });

    here.chain(elsewhere).collect()
}

/// Returns the daemon's resident memory in KiB, or 0 if /proc/self/status cannot be parsed.
fn resident_kib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    line.and_then(|rest| rest.split_whitespace().next()?.parse().ok()).unwrap_or(0)
}

/// Returns the number of dropped frames for each reason since the daemon started.
pub fn drop_totals(daemon: &Daemon) -> impl Iterator<Item = (DropReason, u64)> + use<> {
    let totals = daemon.dataplane.totals();
    let lost = daemon.switch_ports.readings.lost_frames();
    let oversized = daemon.switch_ports.readings.oversized_frames();
    DropReason::ALL.iter().map(move |&reason| match reason {
        DropReason::QueueFull => (reason, totals.dropped(reason) + lost),
        DropReason::Oversized => (reason, totals.dropped(reason) + oversized),
        _ => (reason, totals.dropped(reason)),
    })
}
