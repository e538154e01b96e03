//! Runs the DHCP clients of one network at its LAN port.
//!
//! The socket is open only during exchanges, because the kernel clones every frame of an interface that has a packet socket.

use std::collections::{HashMap, VecDeque};
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::{Notify, watch};
use tokio::time::sleep_until;
use vswitch_datapath::dhcp_client::{Client, Lease, Received, Reply, probed_guest};
use vswitch_datapath::tables::Network;
use vswitch_proto::id::{MacAddr, Vni};
use vswitch_proto::security::PortSecurity;
use vswitch_sys::{lock, task};

use crate::host::lan::socket::LanSocket;
use crate::shared::{Daemon, blocking};

/// Maximum interval between polls of the clients.
const IDLE: Duration = Duration::from_secs(3600);

pub(super) struct Port {
    pub vni: Vni,
    pub clients: Mutex<Clients>,
    /// Wakes the port's task after a change to the clients.
    pub wake: Notify,
    /// Signals that a client may have changed its state.
    pub progress: watch::Sender<()>,
}

#[derive(Default)]
pub(super) struct Clients {
    pub active: HashMap<MacAddr, Holder>,
    /// The clients that wait for [`Release::Later`], oldest first. Their leases are not renewed.
    pub stopped: VecDeque<Client>,
    /// Time of the last request for an address that failed, unless a server has replied since.
    pub failed_at: Option<Instant>,
    /// The last offer for another subnet, unless the network's own server has replied since.
    pub foreign_offer: Option<Lease>,
    /// The last address that was declined, and when.
    pub declined: Option<(Ipv4Addr, Instant)>,
    pub is_removed: bool,
}

pub(super) struct Holder {
    pub client: Client,
    /// Time until which the client is kept without an attachment that has its address.
    pub kept_until: Option<Instant>,
    pub release: Release,
}

/// When a lease is released after its attachment is gone.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Release {
    /// The user has removed or disconnected the container, or no container ever had the lease.
    AtOnce,
    /// A container engine has removed the endpoint, and may create it again. The lease is kept until there are too many like it.
    Later,
    /// The container may have moved to another host with its MAC address, so the lease is left to expire.
    Never,
}

/// Returns whether a container in the network may be the DHCP server of its neighbors.
pub(super) fn may_have_local_server(network: &Network) -> bool {
    (network.servers.dhcp || network.security == PortSecurity::Off) && !network.is_isolated
}

impl Port {
    /// Creates the port and starts its task, which ends when the port is marked as removed.
    pub fn start(daemon: &Arc<Daemon>, vni: Vni) -> Arc<Port> {
        let progress = watch::Sender::new(());
        let port = Arc::new(Port { vni, clients: Mutex::default(), wake: Notify::new(), progress });
        task::spawn(Arc::clone(&port).run(Arc::clone(daemon)));
        port
    }

    async fn run(self: Arc<Self>, daemon: Arc<Daemon>) {
        let mut socket = None;
        while !lock(&self.clients).is_removed {
            let (frames, deadline, is_listening) = self.poll();
            self.progress.send_replace(());

            if socket.is_none() && !frames.is_empty() {
                let vni = self.vni;
                socket = daemon
                    .blocking(move |daemon| LanSocket::at_port(daemon, vni))
                    .await
                    .and_then(watch_socket);
            }

            // A frame that cannot be sent counts as lost. The port may have been recreated, so the socket is opened again.
            let is_working =
                socket.as_ref().is_some_and(|open| send(&daemon, self.vni, open.get_ref(), &frames));
            if let Some(unused) = socket.take_if(|_| !is_listening || !is_working) {
                task::spawn(blocking(move || drop(unused)));
            }

            // Most frames concern no client, and the LAN may be full of them.
            let relevant = async {
                let socket = socket.as_ref()?;
                loop {
                    let received = socket.async_io(Interest::READABLE, LanSocket::receive).await;
                    if received.ok().flatten().is_some_and(|received| self.receive(&daemon, &received)) {
                        return Some(());
                    }
                }
            };
            tokio::select! {
                Some(()) = relevant => {}
                () = self.wake.notified() => {}
                () = sleep_until(deadline.into()) => {}
            }
        }

        blocking(move || drop(socket)).await;
    }

    /// Returns the frames to send, the time of the next call, and whether any client awaits a frame.
    fn poll(&self) -> (Vec<Vec<u8>>, Instant, bool) {
        let now = Instant::now();
        let mut clients = lock(&self.clients);
        let frames = clients.active.values_mut().flat_map(|holder| holder.client.poll(now)).collect();
        let mut all = clients.active.values().map(|holder| &holder.client);
        (
            frames,
            all.clone().map(Client::deadline).fold(now + IDLE, Instant::min),
            all.any(Client::is_listening),
        )
    }

    /// Passes a frame to the client that it concerns. Returns `false` if there is none.
    fn receive(&self, daemon: &Daemon, received: &Received) -> bool {
        let now = Instant::now();
        let clients = &mut *lock(&self.clients);

        let found = match *received {
            Received::Reply { client, .. } => clients.active.get_mut(&client).map(|holder| (client, holder)),
            Received::Claim { address, owner } => {
                let mut all = clients.active.iter_mut().map(|(mac, holder)| (*mac, holder));
                all.find(|(_, holder)| holder.client.awaits_claim(address, owner))
            }
        };
        let Some((mac, Holder { client, .. })) = found else { return false };

        if let Received::Reply { reply, .. } = received
            && client.is_foreign(reply)
        {
            if let Reply::Offer(offer) = reply {
                clients.foreign_offer = Some(offer.clone());
            }
            return false;
        }

        let declined = match *received {
            // A guest's reply says nothing about the server.
            Received::Claim { owner, .. } if owner == mac => {
                client.receive(received, now);
                return true;
            }
            Received::Claim { address, .. } => Some(address),
            Received::Reply { .. } => None,
        };

        client.receive(received, now);
        let taken = client.probed_address().filter(|address| is_taken(daemon, self.vni, mac, *address));
        if let Some(address) = taken.or(declined) {
            client.decline(now);
            clients.declined = Some((address, now));
        }

        (clients.failed_at, clients.foreign_offer) = (None, None);
        true
    }
}

/// Returns whether an address belongs to the router, a node or another container, which need not answer ARP probes.
pub(super) fn is_taken(daemon: &Daemon, vni: Vni, mac: MacAddr, address: Ipv4Addr) -> bool {
    let seen = daemon.snapshot();
    let tables = daemon.dataplane.tables();
    let is_used = |network: &Network| {
        network.neighbors.get(&address.into()).is_some_and(|owner| *owner != mac)
            || network.lan.as_ref().is_some_and(|lan| lan.reserves(&tables.outside, address.into()))
    };
    // The tables lack stopped containers, which keep their addresses.
    let mut attachments = seen.local.containers().flat_map(|container| &container.attachments);
    tables.networks.get(&vni).is_some_and(|network| is_used(network))
        || attachments.any(|other| {
            let is_here = || seen.view().network(&other.network).is_some_and(|network| network.vni == vni);
            other.ipv4 == Some(address) && other.mac != Some(mac) && is_here()
        })
}

#[expect(deprecated, reason = "the replacement is unsafe, and `LanSocket` owns its descriptor")]
fn watch_socket(socket: LanSocket) -> Option<AsyncFd<LanSocket>> {
    AsyncFd::with_interest(socket, Interest::READABLE).ok()
}

/// Sends frames to the LAN, and to the containers on this host that may be DHCP servers. A probe for a guest goes only to that guest,
/// whose reply the switch then forwards to the LAN port. Returns `false` if the socket fails.
pub(super) fn send(daemon: &Daemon, vni: Vni, socket: &LanSocket, frames: &[Vec<u8>]) -> bool {
    let tables = daemon.dataplane.tables();
    let network = tables.networks.get(&vni);

    let mut for_lan = Vec::new();
    for frame in frames {
        let Some(guest) = probed_guest(frame) else {
            for_lan.push(frame);
            continue;
        };
        if let Some(port) = network.and_then(|network| network.endpoints.get(&guest)) {
            drop(daemon.dataplane.write_uncounted(*port, frame));
        }
    }

    let servers = network.filter(|network| may_have_local_server(network));
    for (mac, port) in
        servers.iter().flat_map(|network| &network.endpoints).filter(|(_, port)| port.lan().is_none())
    {
        let is_for_port = |frame: &&Vec<u8>| {
            (frame.starts_with(&mac.0) || frame.starts_with(&MacAddr::BROADCAST.0)) && frame[6..12] != mac.0
        };
        for_lan
            .iter()
            .copied()
            .filter(is_for_port)
            .for_each(|frame| drop(daemon.dataplane.write_uncounted(*port, frame)));
    }
    for_lan.iter().all(|frame| socket.send(frame).is_ok())
}
