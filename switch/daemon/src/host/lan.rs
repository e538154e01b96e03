//! Keeps the networks that have a parent interface connected to their LANs, and talks to the machines there.
//!
//! A parent is followed by its name, so it may disappear, return with another index, or change its MAC address. While it is
//! unusable, the network's containers still reach each other, and the fault is one of the node's problems.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Mutex};

use vswitch_fastpath::lan::LanMode;
use vswitch_proto::api::{ProblemArea, Severity};
use vswitch_proto::command::NetworkKind;
use vswitch_proto::command::options::MTU_OPTION;
use vswitch_proto::id::{EndpointId, MacAddr, Vni};
use vswitch_state::{Network, Snapshot, View};
use vswitch_sys::lock;

use crate::fabric::{FabricError, WantedLan};
use crate::shared::{Daemon, blocking};
use dhcp::{Dhcp, DhcpError};
use parent::{Parent, ParentError};
use socket::LanSocket;

pub mod dhcp;
pub mod mac;
pub mod parent;
pub mod socket;

/// Maximum number of faults that the node's problem describes. The rest are only counted.
const NAMED_MAX: usize = 3;

/// The LANs of this host.
pub struct Lans {
    daemon: Arc<Daemon>,
    pub dhcp: Dhcp,
    /// The result of the last update. It is locked during an update.
    known: Mutex<Known>,
    /// Addresses that were chosen for changes in progress.
    chosen: Mutex<BTreeSet<(Vni, IpAddr)>>,
    chosen_macs: Mutex<BTreeSet<MacAddr>>,
}

#[derive(Default)]
struct Known {
    /// The reason why a network is not connected to its LAN.
    faults: BTreeMap<Vni, String>,
    /// The parent interfaces of wires that have no carrier.
    down_ends: BTreeSet<EndpointId>,
}

/// Guard that keeps an address from being chosen for a second container before the first container's change is committed.
pub struct ChosenAddress {
    lans: Arc<Lans>,
    network: Vni,
    pub address: IpAddr,
}

impl Drop for ChosenAddress {
    fn drop(&mut self) {
        lock(&self.lans.chosen).remove(&(self.network, self.address));
    }
}

/// Guard that does for a MAC address what [`ChosenAddress`] does for an IP address.
pub struct ChosenMac {
    lans: Arc<Lans>,
    pub mac: MacAddr,
}

impl Drop for ChosenMac {
    fn drop(&mut self) {
        lock(&self.lans.chosen_macs).remove(&self.mac);
    }
}

impl Lans {
    pub fn new(daemon: Arc<Daemon>) -> Lans {
        Lans {
            dhcp: Dhcp::new(Arc::clone(&daemon)),
            daemon,
            known: Mutex::default(),
            chosen: Mutex::default(),
            chosen_macs: Mutex::default(),
        }
    }

    /// Makes the LAN ports and DHCP leases match the state and the host's interfaces, and reports the faults.
    pub async fn update(self: &Arc<Self>) {
        let lans = Arc::clone(self);
        blocking(move || lans.update_now()).await;
    }

    fn update_now(&self) {
        let daemon = &self.daemon;
        let mut known = lock(&self.known);
        let seen = daemon.snapshot();
        let view = seen.view();
        self.dhcp.remove_networks(view);

        let mut now = Known::default();
        let mut wanted = Vec::new();
        for (network, parent) in read_parents(daemon, view) {
            let fault = match (&daemon.fabrics.ebpf, &parent) {
                (Err(reason), _) => Some(ParentError::NoFastPath(reason.clone())),
                (_, Ok(parent)) => parent.fault(),
                (_, Err(error)) => Some(error.clone()),
            };
            now.faults.extend(fault.map(|fault| (network.vni, fault.to_string())));

            wanted.push(WantedLan {
                vni: network.vni,
                mode: mode(network),
                mtu: daemon.settings().configured_mtu(view, network),
                is_promiscuous: parent.as_ref().is_ok_and(|parent| parent.interface.is_promiscuous),
                parent: parent.as_ref().ok().map(|parent| parent.link),
                is_unreadable: matches!(parent, Err(ParentError::Unreadable { .. })),
                uses_xdp: network.options.af_xdp,
                xdp: parent.ok().and_then(|parent| parent.xdp.ok()?),
            });
        }

        let mut down: BTreeSet<Vni> = now.faults.keys().copied().collect();
        for (network, error) in
            daemon.fabrics.ebpf.iter().flat_map(|fabric| fabric.set_lans(&wanted, &daemon.dataplane))
        {
            // After other errors, a wire that was connected still carries frames.
            if matches!(error, FabricError::Xdp(_) | FabricError::ParentUnreadable) {
                down.insert(network);
            }
            now.faults.entry(network).or_insert_with(|| error.to_string());
        }

        let wires = view.networks().filter(|network| network.kind == NetworkKind::Wire);
        now.down_ends = wires.filter(|wire| down.contains(&wire.vni)).map(Network::parent_end).collect();
        for end in known.down_ends.symmetric_difference(&now.down_ends) {
            daemon.set_down_inside(*end, now.down_ends.contains(end));
        }

        for network in view.networks().filter(|network| network.has_parent()) {
            if network.options.dhcp && view.lan_port(network).is_some() {
                daemon.dhcp_leases.create();
                self.dhcp.follow(view, network);
            }
            if known.faults.contains_key(&network.vni) && !now.faults.contains_key(&network.vni) {
                self.announce(network.vni);
                self.dhcp.confirm(network.vni);
            }
        }

        self.report(&daemon.snapshot(), &now.faults, daemon.dhcp_leases.save().err());
        *known = now;
    }

    /// Announces the addresses of the containers behind a LAN port, because the parent may now be connected to another switch.
    fn announce(&self, vni: Vni) {
        let tables = self.daemon.dataplane.tables();
        let Some(network) = tables.networks.get(&vni) else { return };
        let (Some(lan), Some(port)) = (&network.lan, network.lan_port()) else { return };
        let is_behind_port =
            |mac: &MacAddr| network.location(*mac).is_some_and(|at| Some(at) != lan.location);
        for (ip, mac) in &network.neighbors {
            if is_behind_port(mac) && !lan.reserves(&tables.outside, *ip) {
                self.daemon.dataplane.announce(port, *ip, *mac);
            }
        }
    }

    fn report(&self, seen: &Snapshot, faults: &BTreeMap<Vni, String>, unsaved: Option<std::io::Error>) {
        let view = seen.view();
        // A network of the cluster needs no parent interface on a node that does not use it.
        let matters = |network: &&Network| {
            let is_everywhere =
                view.local.network(&network.id).is_none() && network.options.parent_node.is_none();
            network.has_parent() && (!is_everywhere || view.local.endpoints_in(&network.id).next().is_some())
        };

        let describe = |network: &Network| {
            let lost_node =
                network.options.parent_node.as_ref().filter(|_| view.lan_location(network).is_none());
            let lost_node =
                lost_node.map(|node| format!("node {node} has left the cluster; add a node with that name"));
            let fault = faults.get(&network.vni).cloned().or(lost_node)?;
            Some(format!("network {} is not connected to its LAN: {fault}", network.name))
        };

        let disconnected = view.networks().filter(matters).filter_map(describe);
        let mut all: Vec<_> = disconnected.map(|message| (Severity::Error, message)).collect();
        let connected = view.networks().filter(|network| !faults.contains_key(&network.vni));
        all.extend(connected.flat_map(|network| self.dhcp.faults(view, network)));

        all.extend(view.networks().filter(matters).filter_map(|network| {
            let lowered = view.lans.parent_mtus.get(&network.vni)?;
            let parent = network.options.parent.as_ref()?;
            let name = &network.name;
            let mtu = self.daemon.settings().configured_mtu(view, network);
            let message = format!(
                "network {name} has an MTU of {mtu}, but {parent} has only {lowered}, so larger packets are dropped: raise the MTU \
                 of {parent}, or recreate the network with -o {MTU_OPTION}={lowered}"
            );
            Some((Severity::Warning, message))
        }));
        all.extend(unsaved.map(|error| (Severity::Warning, format!("cannot save the DHCP leases: {error}"))));

        all.sort_by_key(|(severity, _)| *severity != Severity::Error);
        let severity = all.first().map_or(Severity::Error, |(severity, _)| *severity);
        let mut all: Vec<String> = all.into_iter().map(|(_, message)| message).collect();

        if all.len() > NAMED_MAX {
            let more = all.drain(NAMED_MAX..).count();
            all.push(format!("and {more} more"));
        }

        let message = (!all.is_empty()).then(|| all.join("; "));
        let problem = message.clone().map(|message| (severity, message));
        if self.daemon.problems.set(ProblemArea::Lan, problem) {
            message.inspect(|message| tracing::warn!("{message}"));
        }
    }

    /// Makes sure that a network's LAN port is up to date. Returns the reason if frames cannot reach the LAN.
    pub async fn check(self: &Arc<Self>, network: Vni) -> Result<(), String> {
        let lans = Arc::clone(self);
        let check = move || {
            lans.update_now();
            lock(&lans.known).faults.get(&network).cloned().map_or(Ok(()), Err)
        };
        blocking(check).await
    }

    /// Chooses a free IPv4 or IPv6 address of a network's range, skipping those for which `is_taken` returns true.
    pub fn choose(
        self: &Arc<Self>,
        network: &Network,
        is_ipv6: bool,
        is_taken: impl Fn(IpAddr) -> bool,
    ) -> Option<ChosenAddress> {
        let mut chosen = lock(&self.chosen);
        // Read the state under the lock. An address leaves `chosen` only after it has entered the state.
        let is_taken = |ip| chosen.contains(&(network.vni, ip)) || is_taken(ip);
        let address = self.daemon.state().first_free(network, is_ipv6, is_taken)?;
        chosen.insert((network.vni, address));
        Some(ChosenAddress { lans: Arc::clone(self), network: network.vni, address })
    }

    /// Chooses the MAC address of a Docker container that has none.
    pub fn choose_mac(self: &Arc<Self>, network: &Network, exposed_ports: &str) -> ChosenMac {
        let mut chosen = lock(&self.chosen_macs);
        let mac = mac::from_ports(&self.daemon, network, exposed_ports, |mac| chosen.contains(&mac));
        chosen.insert(mac);
        ChosenMac { lans: Arc::clone(self), mac }
    }

    /// Obtains an address from the DHCP server. If there is no usable reply, the interface gets its previous address, unless another
    /// machine has taken it. The lease is then confirmed as soon as the server is back.
    pub async fn lease(
        self: &Arc<Self>,
        network: &Network,
        mac: MacAddr,
        host_name: &str,
    ) -> Result<Ipv4Addr, DhcpError> {
        let previous = self.daemon.dhcp_leases.address(network, mac);
        let previous = previous.filter(|address| !self.dhcp.is_taken(network.vni, mac, *address));
        if let Err(fault) = self.check(network.vni).await {
            previous.inspect(|_| self.dhcp.keep(network, mac, host_name));
            return previous.ok_or(DhcpError::NotConnected(fault));
        }
        let leased = self.dhcp.acquire(network, mac, host_name, previous.is_some()).await;
        match (leased, previous) {
            (Err(DhcpError::Silent), Some(address)) => match self.probe(network.vni, mac, address).await {
                None => Ok(address),
                Some(_) => self.dhcp.acquire(network, mac, host_name, false).await,
            },
            (leased, _) => leased,
        }
    }

    /// Sends ARP probes for an address on behalf of the interface `mac`. Returns the MAC address of the machine that has the
    /// address. Returns `None` if no machine answers, or if the LAN port is on another node.
    pub async fn probe(&self, network: Vni, mac: MacAddr, address: Ipv4Addr) -> Option<MacAddr> {
        let probe = move |daemon: &Daemon| {
            let found = LanSocket::at_port(daemon, network)?.find_owner(mac, address);
            found.inspect_err(|error| tracing::warn!(%error, %address, "cannot send an ARP probe")).ok()?
        };
        self.daemon.blocking(probe).await
    }
}

/// Returns the networks that have a LAN port on this node, each with its parent interface. If two networks claim the same VLAN of an
/// interface, only the older one gets it. Otherwise they would be connected to each other.
pub fn parents(view: View<'_>) -> Vec<(&Network, Result<Parent, ParentError>)> {
    let mut networks: Vec<&Network> =
        view.networks().filter(|network| view.lan_port(network).is_some()).collect();
    networks.sort_by_key(|network| (network.created_at_ms, network.id));
    let mut found = Vec::new();
    for network in networks {
        let name = network.options.parent.as_ref().expect("a network with a LAN port has a parent");
        let parent = Parent::find(name, network.kind, network.options.af_xdp)
            .and_then(|parent| parent.check_free(&found).map(|()| parent));
        found.push((network, parent));
    }
    found
}

/// Returns the [`parents`], and records their MTUs. A parent that is unusable keeps its last MTU.
pub fn read_parents<'a>(daemon: &Daemon, view: View<'a>) -> Vec<(&'a Network, Result<Parent, ParentError>)> {
    let found = parents(view);
    let lowered = found.iter().filter_map(|(network, parent)| {
        let last = view.lans.parent_mtus.get(&network.vni).copied();
        let mtu = parent.as_ref().ok().map(|parent| parent.interface.link.mtu).or(last)?;
        (mtu < daemon.settings().configured_mtu(view, network)).then_some((network.vni, mtu))
    });
    daemon.observed.set_parent_mtus(lowered.collect());
    found
}

fn mode(network: &Network) -> LanMode {
    match network.kind {
        NetworkKind::Wire => LanMode::Wire,
        _ if network.is_learning_lan() => LanMode::Learning,
        _ => LanMode::Registered,
    }
}
