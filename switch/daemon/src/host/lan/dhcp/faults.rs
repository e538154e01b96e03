//! Describes what is wrong with the DHCP leases, for `doctor` and `info`.

use std::time::{Duration, Instant};

use vswitch_proto::api::Severity;
use vswitch_proto::id::MacAddr;
use vswitch_state::{Network, View};
use vswitch_sys::lock;

use super::port::Clients;
use super::{Dhcp, DhcpError, User, belongs_to_engine, users};
use crate::host::lan::mac::is_interchangeable;

/// Time for which a failed request or a declined address is reported.
const REPORTED: Duration = Duration::from_secs(600);

/// Returns the error for a network whose own server does not answer.
pub(super) fn unanswered(network: &Network, clients: &Clients) -> DhcpError {
    let Some(offer) = &clients.foreign_offer else { return DhcpError::Silent };
    let subnet = network.pool(false).map(|pool| pool.subnet.to_string()).unwrap_or_default();
    let name = &network.name;
    DhcpError::OtherSubnet(format!(
        "only the DHCP server {} answered, and its offer {} is outside the subnet {subnet} of network {name}; check the LAN's own \
         server, or if the LAN has moved to another subnet, disconnect the containers, remove the network, create it again without \
         --subnet and connect them (with Compose, run `down` and `up`)",
        offer.server, offer.address
    ))
}

impl Dhcp {
    pub(in crate::host::lan) fn faults(&self, view: View<'_>, network: &Network) -> Vec<(Severity, String)> {
        let Some(port) = lock(&self.ports).get(&network.vni).cloned() else { return Vec::new() };
        let users = users(view, network);
        let clients = lock(&port.clients);
        let name = &network.name;

        let mut errors = Vec::new();
        let is_silent = clients.active.values().any(|held| held.client.is_server_silent(Instant::now()));
        if is_silent || clients.failed_at.is_some_and(|at| at.elapsed() < REPORTED) {
            errors.push(format!("network {name}: {}", unanswered(network, &clients)));
        }

        let leases =
            users.iter().filter_map(|(mac, user)| Some((user, clients.active.get(mac)?.client.lease()?)));
        for (User { container, address, .. }, lease) in
            leases.filter(|(user, lease)| user.address != lease.address)
        {
            let remedy = if belongs_to_engine(container) {
                "restart it"
            } else {
                "vswitchd is changing the address, and logs any failure"
            };
            errors.push(format!(
                "the DHCP server now assigns {} to {} instead of {address}: {remedy}",
                lease.address, container.name
            ));
        }

        let mut warnings = Vec::new();
        if let Some((address, _)) = clients.declined.filter(|(_, at)| at.elapsed() < REPORTED) {
            warnings.push(format!(
                "network {name}: the DHCP server assigned {address}, which is already in use; exclude that address from the \
                 server's range"
            ));
        }

        let docker: Vec<(&MacAddr, &User<'_>)> =
            users.iter().filter(|(_, user)| user.container.owner().is_some()).collect();
        if let Some([(_, one), (_, other)]) =
            docker.windows(2).find(|pair| is_interchangeable(*pair[0].0, *pair[1].0))
        {
            warnings.push(format!(
                "network {name}: {} and {} may swap their addresses when they restart; give each a MAC address (--mac-address, or \
                 mac_address in Compose)",
                one.container.name, other.container.name
            ));
        }

        let errors = errors.into_iter().map(|message| (Severity::Error, message));
        errors.chain(warnings.into_iter().map(|message| (Severity::Warning, message))).collect()
    }
}
