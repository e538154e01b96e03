//! The *host link*, which lets the host's firewall decide about containers' flows to the host itself.
//!
//! A socket of the host reaches the host's own addresses through the loopback interface, which firewalls trust. The sockets of such
//! flows are therefore opened in a separate network namespace, whose only way out is a veth pair to the host. The daemon sets up that
//! pair (`docs/adr/0061-host-link.md`).
//!
//! These destinations stay on the loopback interface:
//!
//! - The ports that this daemon publishes, which containers reach on Docker's bridges too.
//! - The host's own DNS server, which containers can query through their gateway anyway.
//! - The loopback address, which only `vswitch.egress.loopback=on` leads to.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::{Duration, Instant};

use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::Ipv6V6Only;
use vswitch_datapath::frame::headers::{PROTOCOL_TCP, PROTOCOL_UDP};
use vswitch_datapath::gateway::dns;
use vswitch_datapath::gateway::egress::ANY_LISTENER;
use vswitch_datapath::tables::{Map, Outside};
use vswitch_proto::address::{HOST_LINKS_IPV4, HOST_LINKS_IPV6};
use vswitch_proto::id::PortId;
use vswitch_sys::lock;
use vswitch_sys::netns::NetNs;

use crate::{Listener, NameServers, Publication};

/// Time without a reply after which the log says that the firewall may be blocking a flow. It covers one retransmitted SYN.
pub(crate) const SILENCE: Duration = Duration::from_secs(2);

/// Maximum number of ports that the log names within [`REPORT_INTERVAL`].
const REPORTS_MAX: usize = 64;

/// Time after which the log names a port again.
const REPORT_INTERVAL: Duration = Duration::from_secs(3600);

/// Distinguishes the host links of the daemons on one host, and determines their names and addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LinkNumber(u8);

impl LinkNumber {
    /// Length of the IPv4 prefix that contains both ends of a link.
    pub const PREFIX_LEN: u8 = 30;

    /// Returns all numbers, in the order in which daemons take them.
    pub fn all() -> impl Iterator<Item = LinkNumber> {
        (0..16).map(LinkNumber)
    }

    /// Returns the name of the host's interface.
    pub fn interface(self) -> String {
        if self.0 == 0 { "vsw-host".into() } else { format!("vsw-host-{}", self.0 + 1) }
    }

    /// Returns the address of the host's interface.
    pub fn host_address(self) -> Ipv4Addr {
        Ipv4Addr::from_bits(HOST_LINKS_IPV4.addr().to_bits() + u32::from(4 * self.0 + 1))
    }

    /// Returns the IPv4 and the IPv6 address from which the host's services see the containers' flows.
    pub fn sources(self) -> [IpAddr; 2] {
        let offset = 4 * self.0 + 2;
        let ipv4 = Ipv4Addr::from_bits(HOST_LINKS_IPV4.addr().to_bits() + u32::from(offset));
        let ipv6 = Ipv6Addr::from_bits(HOST_LINKS_IPV6.addr().to_bits() + u128::from(offset));
        [ipv4.into(), ipv6.into()]
    }

    /// Returns the source address of flows to `to`.
    pub(crate) fn source_for(self, to: IpAddr) -> IpAddr {
        self.sources()[usize::from(to.is_ipv6())]
    }

    /// Returns the address at which a socket behind the link reaches one of the host's addresses.
    pub(crate) fn translate(self, ip: IpAddr) -> IpAddr {
        if ip == ANY_LISTENER { self.host_address().into() } else { ip }
    }
}

/// An IP protocol number, and an address of the host with a port.
type Service = (u8, SocketAddr);

/// The namespace behind the host link, and what the gateways of all workers know about the host's ports.
#[derive(Debug)]
pub struct HostLink {
    pub number: LinkNumber,
    /// The namespace in which the sockets are opened.
    pub namespace: NetNs,
    /// The namespace of the daemon's threads.
    pub host: NetNs,
    /// The addresses of the published sockets, each with the number of its sockets.
    published: RwLock<Map<Service, usize>>,
    /// The services that the log has named, each with the time.
    reported: Mutex<Map<Service, Instant>>,
}

impl HostLink {
    pub fn new(number: LinkNumber, namespace: NetNs, host: NetNs) -> HostLink {
        HostLink { number, namespace, host, published: RwLock::default(), reported: Mutex::default() }
    }
}

/// One worker's handle to the host link.
pub(crate) struct HostAccess {
    link: Arc<HostLink>,
    name_servers: NameServers,
    /// The entries that this worker has added to [`HostLink::published`], by switch port.
    published: Map<PortId, Vec<Service>>,
}

impl HostAccess {
    pub fn new(link: Arc<HostLink>, name_servers: NameServers) -> HostAccess {
        HostAccess { link, name_servers, published: Map::default() }
    }

    pub fn number(&self) -> LinkNumber {
        self.link.number
    }

    /// Calls `open` in the namespace behind the link. A socket stays in the namespace in which it was opened.
    pub fn open<T>(&self, open: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        self.link.namespace.visit_from(&self.link.host, open)?
    }

    /// Whether a flow to `to` must use the link. `to` is the destination that the egress rules have returned.
    pub fn carries(&self, outside: &Outside, protocol: u8, to: SocketAddr) -> bool {
        let is_loopback = to.ip().is_loopback() && to.ip() != ANY_LISTENER;
        if is_loopback || !outside.is_host(to.ip()) {
            return false;
        }
        !self.is_published(protocol, to) && !self.is_name_server(to)
    }

    fn is_published(&self, protocol: u8, to: SocketAddr) -> bool {
        let any: IpAddr =
            if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        let published = self.link.published.read().unwrap_or_else(PoisonError::into_inner);
        [any, to.ip()]
            .into_iter()
            .any(|ip| published.contains_key(&(protocol, SocketAddr::new(ip, to.port()))))
    }

    /// A server that the host queries on loopback may listen on all addresses, or be a stub that forwards to another of them.
    fn is_name_server(&self, to: SocketAddr) -> bool {
        let may_be_it = |server: &SocketAddr| server.ip() == to.ip() || server.ip().is_loopback();
        to.port() == dns::PORT && self.name_servers.load().addresses.iter().any(may_be_it)
    }

    /// Replaces the published sockets of a switch port.
    pub fn set_published(&mut self, port: PortId, publications: &[Publication]) {
        let new: Vec<Service> = publications.iter().flat_map(|port| services(&port.listener)).collect();
        let old = self.published.remove(&port).unwrap_or_default();

        let mut counts = self.link.published.write().unwrap_or_else(PoisonError::into_inner);
        for service in &new {
            *counts.entry(*service).or_default() += 1;
        }
        for service in old {
            let Some(count) = counts.get_mut(&service) else { continue };
            *count -= 1;
            if *count == 0 {
                counts.remove(&service);
            }
        }

        if !new.is_empty() {
            self.published.insert(port, new);
        }
    }

    /// Returns the log line for a flow that has not reached a service, unless the log has recently named that service or too many
    /// others.
    pub fn advice(&self, protocol: u8, to: SocketAddr, now: Instant) -> Option<String> {
        let mut reported = lock(&self.link.reported);
        reported.retain(|_, at| now < *at + REPORT_INTERVAL);
        if reported.len() >= REPORTS_MAX || reported.contains_key(&(protocol, to)) {
            return None;
        }
        reported.insert((protocol, to), now);

        let interface = self.number().interface();
        let source = self.number().source_for(to.ip());
        let family = if to.is_ipv4() { "ipv4" } else { "ipv6" };
        let protocol = if protocol == PROTOCOL_TCP { "tcp" } else { "udp" };
        let port = to.port();
        Some(format!(
            "a container got no reply from port {port}/{protocol} of this host; if the host's firewall blocks it, allow it with \
             `ufw allow in on {interface} to any port {port} proto {protocol}`, or with `firewall-cmd --permanent \
             --add-rich-rule='rule family={family} source address={source} port port={port} protocol={protocol} accept' && \
             firewall-cmd --reload`"
        ))
    }
}

/// Returns what a published socket serves. A dual-stack socket serves both IP versions.
fn services(listener: &Listener) -> Vec<Service> {
    let (protocol, address) = match listener {
        Listener::Tcp(socket) => (PROTOCOL_TCP, socket.local_addr()),
        Listener::Udp(socket) => (PROTOCOL_UDP, socket.local_addr()),
    };
    let Ok(address) = address else { return Vec::new() };

    let mut ips = vec![address.ip().to_canonical()];
    if address.ip() == Ipv6Addr::UNSPECIFIED && getsockopt(listener, Ipv6V6Only) == Ok(false) {
        ips.push(Ipv4Addr::UNSPECIFIED.into());
    }
    ips.into_iter().map(|ip| (protocol, SocketAddr::new(ip, address.port()))).collect()
}
