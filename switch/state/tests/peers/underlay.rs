//! The simulated network between the hosts: blocked ports, firewalls with connection tracking, and NAT routers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::time::{Duration, Instant};

pub const ENCRYPTED_PORT: u16 = 7946;
pub const VXLAN_PORT: u16 = 4789;
/// A source port on which nothing is received.
pub const SENDING_PORT: u16 = 50_000;
/// The number that a router adds to a source port.
const PORT_OFFSET: u16 = 1000;
/// Time after which a firewall or a router forgets a UDP flow that its host does not use.
const FLOW_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Port {
    Tcp,
    Encrypted,
    Vxlan,
}

pub const ALL_PORTS: &[Port] = &[Port::Tcp, Port::Encrypted, Port::Vxlan];
pub const UDP_PORTS: &[Port] = &[Port::Encrypted, Port::Vxlan];

#[derive(Debug, Clone)]
pub struct Host {
    pub ip: IpAddr,
    /// The public address of the host's router, if it has one.
    pub router: Option<IpAddr>,
    /// The ports on which the host's firewall accepts only replies.
    pub closed: &'static [Port],
    pub is_up: bool,
    /// Whether the host's TCP connections come from a temporary IPv6 address (RFC 8981) instead of `ip`.
    pub has_privacy_address: bool,
}

impl Host {
    /// Returns the source address of the host's TCP connections, as other hosts see it.
    pub fn connection_source(&self) -> IpAddr {
        match (self.router, self.ip) {
            (Some(public), _) => public,
            (None, IpAddr::V6(ip)) if self.has_privacy_address => {
                Ipv6Addr::from_bits(ip.to_bits() ^ 0x8d3a_51c4_97e2_0000).into()
            }
            (None, ip) => ip,
        }
    }
}

#[derive(Default)]
pub struct Underlay {
    pub hosts: Vec<Host>,
    /// The senders, receivers and ports for which all packets are dropped.
    pub blocked: BTreeSet<(usize, usize, Port)>,
    /// When each host last sent from a source to a destination, as seen from outside.
    flows: BTreeMap<(SocketAddr, SocketAddr), Instant>,
}

impl Underlay {
    /// Whether the packets of an established flow pass.
    pub fn passes(&self, from: usize, to: usize, port: Port) -> bool {
        self.hosts[from].is_up && self.hosts[to].is_up && !self.blocked.contains(&(from, to, port))
    }

    /// Whether the first packet of a flow passes.
    pub fn admits(&self, from: usize, to: usize, port: Port) -> bool {
        self.passes(from, to, port)
            && self.hosts[to].router.is_none()
            && !self.hosts[to].closed.contains(&port)
    }

    /// Carries a UDP packet. Returns its receiver and its source address on arrival, unless it is dropped.
    pub fn carry(
        &mut self,
        now: Instant,
        from: usize,
        source_port: u16,
        to: SocketAddr,
    ) -> Option<(usize, SocketAddr)> {
        let sender = Some(&self.hosts[from]).filter(|sender| sender.is_up)?;
        let source = match sender.router {
            Some(public) => SocketAddr::new(public, source_port + PORT_OFFSET),
            None => SocketAddr::new(sender.ip, source_port),
        };
        self.flows.insert((source, to), now);

        let receiver = self.hosts.iter().position(|host| host.router.unwrap_or(host.ip) == to.ip())?;
        let offset = if self.hosts[receiver].router.is_some() { PORT_OFFSET } else { 0 };
        let port = match to.port() - offset {
            ENCRYPTED_PORT => Port::Encrypted,
            VXLAN_PORT => Port::Vxlan,
            _ => return None,
        };

        if self.admits(from, receiver, port) {
            return Some((receiver, source));
        }
        let is_reply = self.flows.get(&(to, source)).is_some_and(|at| now < *at + FLOW_TIMEOUT);
        if is_reply && self.passes(from, receiver, port) { Some((receiver, source)) } else { None }
    }
}
