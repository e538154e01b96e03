//! Obtains, renews and releases the containers' addresses at the DHCP server of a LAN, using the `mozim` client.
//!
//! An address belongs to the container's attachment, which is part of the state. A container therefore starts without the server,
//! and keeps its address while it is stopped. The leases themselves are only in memory. A new daemon requests each address again
//! (INIT-REBOOT, RFC 2131 section 3.2), and renewals do the same, because they are sent from outside the container.

use std::collections::HashMap;
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use mozim::{DhcpV4Client, DhcpV4Config, DhcpV4Lease, DhcpV4State};
use tokio::time::timeout;
use vswitch_proto::id::{ContainerId, MacAddr, Name, NetworkId, Vni};
use vswitch_state::View;
use vswitch_sys::lock;

use crate::shared::Daemon;

/// Time after which an exchange with the server is given up.
pub const TIMEOUT: Duration = Duration::from_secs(20);
/// Time to wait for the server to confirm an address, before asking for any address. A server that has lost its leases is silent.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause before a renewal is tried again. It is also the minimum time between renewals.
const RETRY: Duration = Duration::from_secs(10);
/// Time for which a new lease is kept although no container has its address yet.
const GRACE: Duration = Duration::from_secs(60);
/// Time for which a silent server is reported after the last attempt.
const REPORTED: Duration = Duration::from_secs(600);
/// Maximum number of concurrent renewals. Each occupies a thread.
const RENEWALS_MAX: usize = 8;
/// Maximum length of a host name, in bytes (RFC 1035 section 2.3.4).
const LABEL_BYTES_MAX: usize = 63;

/// Identifies a DHCP client: an interface in a network.
pub type ClientId = (Vni, MacAddr);

/// An attachment whose address is leased from a DHCP server.
#[derive(Debug, Clone)]
pub struct Client {
    pub id: ClientId,
    pub container: ContainerId,
    pub name: Name,
    pub network: NetworkId,
    pub address: Ipv4Addr,
}

#[derive(Debug, thiserror::Error)]
pub enum DhcpError {
    #[error(
        "no DHCP server answered; check the server, and that the LAN's switch accepts several MAC addresses on the host's port"
    )]
    Silent,
    #[error("the network has no connection to its LAN; see vswitchctl doctor")]
    NoPort,
    #[error("the DHCP client failed: {0}")]
    Client(#[from] mozim::DhcpError),
    #[error("cannot start the DHCP client: {0}")]
    Io(#[from] std::io::Error),
}

/// The DHCP leases of this host's containers.
pub struct Dhcp {
    daemon: Arc<Daemon>,
    leases: Mutex<HashMap<ClientId, Lease>>,
    /// Time of the last exchange that failed, for each network whose server has not answered since.
    silent: Mutex<HashMap<Vni, Instant>>,
}

#[derive(Default)]
struct Lease {
    /// The server's last acknowledgment, and the host name that was sent with the request.
    granted: Option<(DhcpV4Lease, Name)>,
    /// Time of the next renewal, or `None` if it is due.
    renew_at: Option<Instant>,
    /// Time until which the lease is kept without an attachment. `None` once an attachment has had it.
    kept_until: Option<Instant>,
    is_renewing: bool,
}

/// Returns all attachments on this node whose addresses are leased, including those of stopped containers.
fn clients(view: View<'_>) -> impl Iterator<Item = Client> {
    view.local.containers().flat_map(move |container| {
        container.attachments.iter().filter(|attachment| attachment.uses_dhcp).filter_map(move |attachment| {
            Some(Client {
                id: (view.network(&attachment.network)?.vni, attachment.mac?),
                container: container.id,
                name: container.name.clone(),
                network: attachment.network,
                address: attachment.ipv4?,
            })
        })
    })
}

impl Dhcp {
    pub(super) fn new(daemon: Arc<Daemon>) -> Dhcp {
        Dhcp { daemon, leases: Mutex::default(), silent: Mutex::default() }
    }

    /// Obtains an address for a new attachment. It is released again if no attachment takes it.
    pub async fn acquire(&self, id: ClientId, name: &Name, limit: Duration) -> Result<Ipv4Addr, DhcpError> {
        self.keep(id);
        self.exchange(id, name, None, limit).await
    }

    /// Keeps a client's lease for a short time, or until an attachment has its address.
    pub fn keep(&self, id: ClientId) {
        lock(&self.leases).entry(id).or_default().kept_until = Some(Instant::now() + GRACE);
    }

    /// Returns whether this address is leased to the client.
    pub fn holds(&self, id: ClientId, address: Ipv4Addr) -> bool {
        self.address_of(id) == Some(address)
    }

    fn address_of(&self, id: ClientId) -> Option<Ipv4Addr> {
        Some(lock(&self.leases).get(&id)?.granted.as_ref()?.0.yiaddr)
    }

    /// Returns the clients whose leases must be renewed now, or whose names the server does not know yet. The caller must
    /// [renew](Dhcp::renew) each of them.
    pub fn take_due(&self, view: View<'_>) -> Vec<Client> {
        let mut leases = lock(&self.leases);
        let room = RENEWALS_MAX.saturating_sub(leases.values().filter(|lease| lease.is_renewing).count());
        let now = Instant::now();
        let take = |client: &Client| {
            let lease = leases.entry(client.id).or_default();
            if let Some((_, name)) = lease.granted.as_mut().filter(|(_, name)| *name != client.name) {
                (*name, lease.renew_at) = (client.name.clone(), None);
            }
            let is_due = !lease.is_renewing && lease.renew_at.is_none_or(|at| at <= now);
            lease.is_renewing |= is_due;
            is_due
        };
        clients(view).filter(take).take(room).collect()
    }

    /// Asks the server for a client's address again. Returns the address that the server granted, which may be another one.
    pub async fn renew(&self, client: &Client) -> Result<Ipv4Addr, DhcpError> {
        let renewed = self.exchange(client.id, &client.name, Some(client.address), TIMEOUT).await;
        if let Some(lease) = lock(&self.leases).get_mut(&client.id) {
            lease.is_renewing = false;
            if renewed.is_err() {
                lease.renew_at = Some(Instant::now() + RETRY);
            }
        }
        renewed
    }

    async fn exchange(
        &self,
        id: ClientId,
        name: &Name,
        held: Option<Ipv4Addr>,
        limit: Duration,
    ) -> Result<Ipv4Addr, DhcpError> {
        let host_name = name.as_str().split('.').next().unwrap_or_default();
        let host_name: String = host_name.chars().take(LABEL_BYTES_MAX).collect();
        let ask = move |daemon: &Daemon| {
            on_lan(daemon, id, async |mut config| {
                config.set_host_name(&host_name);
                timeout(limit, request(config, held)).await.map_err(|_| DhcpError::Silent)?
            })
        };
        let granted = self.daemon.blocking(ask).await;
        match &granted {
            Err(DhcpError::Silent) => lock(&self.silent).insert(id.0, Instant::now()),
            _ => lock(&self.silent).remove(&id.0),
        };
        let granted = granted?;
        let address = granted.yiaddr;
        let mut leases = lock(&self.leases);
        let lease = leases.entry(id).or_default();
        lease.renew_at =
            Some(Instant::now() + RETRY.max(Duration::from_secs((granted.lease_time_sec / 2).into())));
        lease.granted = Some((granted, name.clone()));
        Ok(address)
    }

    /// Releases the leases of attachments that no longer exist. This blocks briefly.
    pub(super) fn release_unused(&self, view: View<'_>) {
        let mut leases = lock(&self.leases);
        if leases.is_empty() {
            return;
        }
        let used: HashMap<ClientId, Ipv4Addr> =
            clients(view).map(|client| (client.id, client.address)).collect();
        let now = Instant::now();
        let unused = leases.extract_if(|id, lease| {
            let has_network = view.networks().any(|network| network.vni == id.0);
            let is_taken =
                lease.granted.as_ref().is_some_and(|(granted, _)| used.get(id) == Some(&granted.yiaddr));
            lease.kept_until.take_if(|until| is_taken || *until <= now || !has_network);
            !used.contains_key(id) && lease.kept_until.is_none()
        });
        let unused: Vec<_> = unused.filter_map(|(id, lease)| Some((id, lease.granted?.0))).collect();
        drop(leases);
        for (id, mut granted) in unused {
            // The client sends the release to `siaddr`, which is really the address of a boot server and may be zero.
            granted.siaddr = granted.srv_id;
            let release =
                async |config| Ok(DhcpV4Client::init(config, None).await?.release(&granted).await?);
            if let Err(error) = on_lan(&self.daemon, id, release) {
                tracing::warn!(%error, address = %granted.yiaddr, "cannot release a DHCP lease; it will expire");
            }
        }
    }

    /// Describes the servers that do not answer, and the containers that do not have the address of their lease.
    pub(super) fn faults(&self, view: View<'_>) -> Vec<String> {
        let mut silent = lock(&self.silent);
        silent
            .retain(|vni, at| at.elapsed() < REPORTED && view.networks().any(|network| network.vni == *vni));
        let networks = view.networks().filter(|network| silent.contains_key(&network.vni));
        let mut faults: Vec<String> =
            networks.map(|network| format!("network {}: {}", network.name, DhcpError::Silent)).collect();
        drop(silent);
        faults.extend(clients(view).filter_map(|Client { id, name, address, .. }| {
            let granted = self.address_of(id).filter(|granted| *granted != address)?;
            Some(format!("the DHCP server now assigns {granted} to {name} instead of {address}: disconnect it and connect it again"))
        }));
        faults
    }
}

/// Requests the address `held`, or any address if the server does not confirm that one.
async fn request(config: DhcpV4Config, held: Option<Ipv4Addr>) -> Result<DhcpV4Lease, DhcpError> {
    if let Some(address) = held {
        let mut lease = DhcpV4Lease::default();
        lease.yiaddr = address;
        if let Ok(confirmed) = timeout(CONFIRM_TIMEOUT, run(config.clone(), Some(lease))).await {
            return confirmed;
        }
    }
    run(config, None).await
}

async fn run(config: DhcpV4Config, lease: Option<DhcpV4Lease>) -> Result<DhcpV4Lease, DhcpError> {
    let mut client = DhcpV4Client::init(config, lease).await?;
    loop {
        if let DhcpV4State::Done(lease) = client.run().await? {
            return Ok(*lease);
        }
    }
}

/// Runs a DHCP client for `id` at the network's LAN port, on a thread in the fabric's namespace.
fn on_lan<T: Send>(
    daemon: &Daemon,
    (network, mac): ClientId,
    client: impl AsyncFnOnce(DhcpV4Config) -> Result<T, DhcpError> + Send,
) -> Result<T, DhcpError> {
    let port = daemon.fabric.as_ref().ok().and_then(|fabric| fabric.lan_interface(network));
    let (namespace, interface) = port.ok_or(DhcpError::NoPort)?;
    let mut config = DhcpV4Config::new_proxy("the LAN port", &mac.to_string())?;
    config.set_iface_index(interface).use_mac_as_client_id();
    namespace.run(|| {
        tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(client(config))
    })?
}
