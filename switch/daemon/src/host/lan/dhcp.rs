//! Keeps a [DHCP client](vswitch_datapath::dhcp_client) for each attachment whose address is leased from the server of a LAN.
//!
//! The address is part of the attachment, so a container starts without the server and keeps its address while it is stopped. A
//! container engine removes the attachment whenever its container stops. Such a lease is not released, and the address is
//! [remembered](crate::shared::dhcp_leases) for the next start.

use std::collections::{BTreeMap, HashMap};
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::time::{sleep, timeout};
use vswitch_datapath::dhcp_client::{Client, Interface, Lease};
use vswitch_proto::command::{Attachment, Scope};
use vswitch_proto::id::{ContainerId, InterfaceName, MacAddr, NetworkId, Vni};
use vswitch_state::{Container, Network, View};
use vswitch_sys::lock;

use super::mac::{for_probes, is_derived};
use super::socket::LanSocket;
use crate::shared::Daemon;
use port::{Holder, Port, Release};

mod faults;
mod port;

/// Time after which a request for an address is given up. dnsmasq needs 18 seconds if many clients ask at once.
pub const TIMEOUT: Duration = Duration::from_secs(30);
/// Time that a container with a previous address waits for a server to respond.
const PREVIOUS_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for which a new lease is kept although no attachment has its address yet. It is also the pause between two attempts to
/// change a container's address.
const GRACE: Duration = Duration::from_secs(60);
/// Maximum number of leases that wait for [`Release::Later`], per network. Older leases are released, so
/// that short-lived containers do not exhaust the server's range.
const STOPPED_MAX: usize = 16;

#[derive(Debug, thiserror::Error)]
pub enum DhcpError {
    #[error(
        "no DHCP server answered; check the server, and that the LAN's switch accepts several MAC addresses on the host's port"
    )]
    Silent,
    #[error(
        "the DHCP server granted no usable address; check that its range has free addresses that no other machine uses"
    )]
    Refused,
    #[error("{0}")]
    NotConnected(String),
    #[error("{0}")]
    OtherSubnet(String),
}

/// A container whose lease has another address than its attachment.
pub struct Moved {
    pub container: ContainerId,
    pub network: NetworkId,
    pub from: Ipv4Addr,
    pub to: Ipv4Addr,
}

/// An attachment whose address is leased.
struct User<'a> {
    container: &'a Container,
    attachment: &'a Attachment,
    address: Ipv4Addr,
}

/// The DHCP clients of this host's containers.
pub struct Dhcp {
    daemon: Arc<Daemon>,
    ports: Mutex<HashMap<Vni, Arc<Port>>>,
}

/// Returns the leased attachments in a network, including those of stopped containers.
fn users<'a>(view: View<'a>, network: &Network) -> BTreeMap<MacAddr, User<'a>> {
    let user = |container: &'a Container| {
        let attachment = container.attachment(&network.id).filter(|attachment| attachment.uses_dhcp)?;
        Some((attachment.mac?, User { container, attachment, address: attachment.ipv4? }))
    };
    view.local.containers().filter_map(user).collect()
}

fn parent(network: &Network) -> &InterfaceName {
    network.options.parent.as_ref().expect("a network that uses DHCP has a parent")
}

fn belongs_to_engine(container: &Container) -> bool {
    container.owner().is_some() || container.kind.runtime().is_some()
}

impl User<'_> {
    fn release(&self, daemon: &Daemon, network: &Network, mac: MacAddr) -> Release {
        if !belongs_to_engine(self.container) {
            return Release::AtOnce;
        }
        // In a cluster's network, Docker chooses a new MAC address at each start, and the cluster knows which ones are in use.
        let is_tracked = self.container.owner().is_some() && self.attachment.scope == Scope::Cluster;
        if is_tracked || is_derived(daemon, network, self.container, mac) {
            Release::Later
        } else {
            Release::Never
        }
    }

    fn interface(&self, daemon: &Daemon, unnamed: &Interface) -> Interface {
        let container = self.container;
        // A Docker endpoint has a placeholder name until Docker lists its container.
        let is_named = container.owner().is_none_or(|owner| owner.workload.is_some());
        let host_name =
            container.given_hostname().unwrap_or(if is_named { container.name.as_str() } else { "" });
        let address = (container.is_live() && !self.attachment.is_down).then_some(self.address);
        let guest_prober = container.kind.sockets().map(|_| for_probes(daemon));
        Interface { host_name: host_name.into(), address, guest_prober, ..*unnamed }
    }
}

impl Dhcp {
    pub(super) fn new(daemon: Arc<Daemon>) -> Dhcp {
        Dhcp { daemon, ports: Mutex::default() }
    }

    fn port(&self, vni: Vni) -> Arc<Port> {
        Arc::clone(lock(&self.ports).entry(vni).or_insert_with(|| Port::start(&self.daemon, vni)))
    }

    /// Describes an interface in a network, without a host name or an address.
    fn interface(&self, network: &Network) -> Interface {
        let tables = self.daemon.dataplane.tables();
        Interface {
            subnet: network.pool(false).map(|pool| pool.subnet),
            // A unicast from a server on this host goes straight to the container.
            needs_broadcast: tables
                .networks
                .get(&network.vni)
                .is_some_and(|table| port::may_have_local_server(table)),
            ..Interface::default()
        }
    }

    /// Obtains a lease for a new attachment. A new lease is released again if no attachment takes it. If `has_fallback` is set, this fails
    /// early unless a server responds, and the client keeps trying.
    pub async fn acquire(
        &self,
        network: &Network,
        mac: MacAddr,
        host_name: &str,
        has_fallback: bool,
    ) -> Result<Ipv4Addr, DhcpError> {
        let port = self.port(network.vni);
        let mut progress = port.progress.subscribe();
        self.keep(network, mac, host_name);

        let is_unanswered =
            || lock(&port.clients).active.get(&mac).is_some_and(|held| held.client.is_unanswered());
        let leased = async {
            loop {
                if let Some(lease) = lock(&port.clients).active.get(&mac).and_then(|held| held.client.lease())
                {
                    return lease.clone();
                }
                _ = progress.changed().await;
            }
        };
        let unanswered = async {
            sleep(PREVIOUS_TIMEOUT).await;
            has_fallback && is_unanswered()
        };

        let lease = tokio::select! {
            lease = timeout(TIMEOUT, leased) => lease,
            true = unanswered => return Err(DhcpError::Silent),
        };

        let Ok(lease) = lease else {
            let is_silent = is_unanswered();
            self.give_up(&port, mac, is_silent).await;
            return Err(if is_silent {
                faults::unanswered(network, &lock(&port.clients))
            } else {
                DhcpError::Refused
            });
        };

        self.daemon.remember_lease(parent(network), mac, lease.address, Some(&lease));
        Ok(lease.address)
    }

    /// Starts a client, and keeps it for `GRACE` even without an attachment.
    pub fn keep(&self, network: &Network, mac: MacAddr, host_name: &str) {
        let port = self.port(network.vni);
        let now = Instant::now();
        let new = || {
            let mut client =
                Client::new(mac, self.daemon.dhcp_leases.address(network, mac), rand::random(), now);
            client.set_interface(Interface { host_name: host_name.into(), ..self.interface(network) }, now);
            let release = if client.address().is_some() { Release::Never } else { Release::AtOnce };
            Holder { client, kept_until: None, release }
        };
        let mut clients = lock(&port.clients);
        clients.stopped.retain(|stopped| stopped.mac() != mac);
        clients.active.entry(mac).or_insert_with(new).kept_until = Some(now + GRACE);
        port.wake.notify_one();
    }

    /// Stops a client that got no lease. The server's range may be exhausted, so the oldest lease of a stopped container is released.
    async fn give_up(&self, port: &Arc<Port>, mac: MacAddr, is_silent: bool) {
        let port = Arc::clone(port);
        let give_up = move |daemon: &Daemon| {
            let mut clients = lock(&port.clients);
            clients.active.remove(&mac);
            clients.failed_at = is_silent.then(Instant::now);
            let oldest = clients.stopped.pop_front();
            drop(clients);
            release(daemon, &port, oldest);
        };
        self.daemon.blocking(give_up).await;
    }

    /// Returns whether a client has this address, or had it last.
    pub fn holds(&self, vni: Vni, mac: MacAddr, address: Ipv4Addr) -> bool {
        let holds = |port: &Arc<Port>| {
            lock(&port.clients).active.get(&mac).is_some_and(|held| held.client.address() == Some(address))
        };
        lock(&self.ports).get(&vni).is_some_and(holds)
    }

    /// Returns whether an address belongs to the router, a node or another container.
    pub fn is_taken(&self, vni: Vni, mac: MacAddr, address: Ipv4Addr) -> bool {
        port::is_taken(&self.daemon, vni, mac, address)
    }

    /// Asks the server to confirm all leases of a network.
    pub(super) fn confirm(&self, vni: Vni) {
        if let Some(port) = lock(&self.ports).get(&vni) {
            lock(&port.clients).active.values_mut().for_each(|held| held.client.confirm(Instant::now()));
            port.wake.notify_one();
        }
    }

    /// Releases the leases of removed networks. This blocks briefly, and must happen before their LAN ports are removed.
    pub(super) fn remove_networks(&self, view: View<'_>) {
        let is_gone = |vni: &Vni, _: &mut _| {
            !view.networks().any(|network| network.vni == *vni && network.options.dhcp)
        };
        let gone: Vec<_> = lock(&self.ports).extract_if(is_gone).collect();

        for (_, port) in gone {
            let mut clients = lock(&port.clients);
            clients.is_removed = true;
            // Compose removes the network of a project that it stops, so the leases of an engine's containers are left alone.
            let own = std::mem::take(&mut clients.active)
                .into_values()
                .filter(|held| held.release == Release::AtOnce);
            drop(clients);

            port.wake.notify_one();
            release(&self.daemon, &port, own.map(|held| held.client));
        }
    }

    /// Starts, updates and stops the clients of a network, so that they match its attachments. This blocks briefly.
    pub(super) fn follow(&self, view: View<'_>, network: &Network) {
        let port = self.port(network.vni);
        let users = users(view, network);
        let now = Instant::now();
        let unnamed = self.interface(network);
        let mut clients = lock(&port.clients);

        for (mac, user) in &users {
            clients.stopped.retain(|stopped| stopped.mac() != *mac);
            let held = clients.active.entry(*mac).or_insert_with(|| {
                let client = Client::new(*mac, Some(user.address), rand::random(), now);
                Holder { client, kept_until: None, release: Release::Never }
            });
            held.release = user.release(&self.daemon, network, *mac);
            held.kept_until.take_if(|_| held.client.address() == Some(user.address));
            held.client.set_interface(user.interface(&self.daemon, &unnamed), now);

            // An engine's container takes a changed address at its next start.
            let is_next = |lease: &&Lease| lease.address == user.address || belongs_to_engine(user.container);
            match held.client.lease().filter(is_next) {
                Some(lease) => {
                    self.daemon.remember_lease(parent(network), *mac, lease.address, Some(lease));
                }
                None if self.daemon.dhcp_leases.address(network, *mac).is_none() => {
                    self.daemon.remember_lease(parent(network), *mac, user.address, None);
                }
                None => {}
            }
        }

        let is_unused = |mac: &MacAddr, held: &mut Holder| {
            !users.contains_key(mac) && held.kept_until.is_none_or(|until| until <= now)
        };
        let mut released = Vec::new();
        for (_, held) in clients.active.extract_if(is_unused).collect::<Vec<_>>() {
            match held.release {
                Release::AtOnce => released.push(held.client),
                Release::Later => clients.stopped.push_back(held.client),
                Release::Never => {}
            }
        }

        let surplus = clients.stopped.len().saturating_sub(STOPPED_MAX);
        released.extend(clients.stopped.drain(..surplus));

        if clients.active.values().any(|held| held.client.deadline() <= now) {
            port.wake.notify_one();
        }

        drop(clients);
        release(&self.daemon, &port, released);
    }

    /// Returns the containers that the caller must reconnect with a new address. An engine's containers cannot be reconnected.
    pub fn take_moved(&self, view: View<'_>) -> Vec<Moved> {
        let mut moved = Vec::new();
        let now = Instant::now();
        for network in view.networks() {
            let Some(port) = lock(&self.ports).get(&network.vni).cloned() else { continue };
            let mut clients = lock(&port.clients);

            for (mac, User { container, address: from, .. }) in users(view, network) {
                let Some(held) = clients.active.get_mut(&mac).filter(|_| !belongs_to_engine(container))
                else {
                    continue;
                };

                let lease = held.client.lease().filter(|lease| lease.address != from);
                if let Some(lease) = lease.filter(|_| held.kept_until.is_none_or(|until| until <= now)) {
                    moved.push(Moved {
                        container: container.id,
                        network: network.id,
                        from,
                        to: lease.address,
                    });
                    held.kept_until = Some(now + GRACE);
                }
            }
        }

        moved
    }
}

/// Gives the leases of these clients back, except those that are still in use in the cluster or on the LAN. A lease whose release is
/// lost expires. This blocks while the addresses are probed.
fn release(daemon: &Daemon, port: &Port, clients: impl IntoIterator<Item = Client>) {
    let clients: Vec<Client> = clients.into_iter().filter(|client| client.lease().is_some()).collect();
    if clients.is_empty() {
        return;
    }

    let Some(socket) = LanSocket::at_port(daemon, port.vni) else { return };
    // A probe from the client's own MAC address would make the LAN's switch divert the traffic of a container that has moved.
    let clients = socket.unclaimed(for_probes(daemon), clients).unwrap_or_default();

    let seen = daemon.snapshot();
    let is_unused = |client: &Client| {
        let networks = seen.shared.networks().filter(|network| network.vni == port.vni);
        let mut leases = networks.flat_map(|network| seen.shared.leases_in(&network.id));
        !leases.any(|lease| lease.addresses.mac == client.mac() && Some(lease.node) != seen.node)
            && !lock(&port.clients).active.contains_key(&client.mac())
    };

    let frames: Vec<Vec<u8>> = clients.into_iter().filter(is_unused).filter_map(Client::release).collect();
    port::send(daemon, port.vni, &socket, &frames);
}
