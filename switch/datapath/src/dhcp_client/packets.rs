//! Builds the frames that the DHCP client sends, and parses the frames that it receives. The only text that is kept
//! from a server is valid domain names.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use ipnet::Ipv4Net;
use vswitch_proto::id::MacAddr;
use vswitch_proto::wire::ethernet::ETHERTYPE_ARP;
use vswitch_proto::wire::vnet_hdr;

use crate::frame::Frame;
use crate::frame::dhcp::*;
use crate::frame::headers::PROTOCOL_UDP;
use crate::frame::packet::{Envelope, HOPS, Packet};
use crate::gateway::udp::{Datagram, Ports};

/// Start of an ARP request for an IPv4 address on Ethernet (RFC 826).
const ARP_REQUEST: [u8; 8] = [0, 1, 8, 0, 6, 4, 0, 1];
/// Minimum length of an Ethernet frame without its checksum.
const FRAME_BYTES_MIN: usize = 60;
/// Maximum length of a host name, in bytes (RFC 1035 section 2.3.4).
const LABEL_BYTES_MAX: usize = 63;
/// Number of DNS servers that the C library uses.
const DNS_SERVERS_MAX: usize = 3;
/// Smallest MTU that is accepted from a server. Some servers announce 576 by mistake, which would disable IPv6.
const MTU_MIN: u16 = 1280;
/// Lease time that is assumed if a server gives none, in seconds.
const LEASE_DEFAULT_S: u32 = 3600;
/// Minimum time between renewals, in seconds, so that a server cannot keep the client busy.
const RENEWAL_MIN_S: u32 = 2;

/// Maximum length of a domain name, in bytes.
const NAME_BYTES_MAX: usize = 253;

/// The requested options. The classless routes must precede the router (RFC 3442).
const PARAMETERS: [u8; 10] = [
    SUBNET_MASK,
    CLASSLESS_ROUTES,
    ROUTER,
    DNS_SERVER,
    DOMAIN_NAME,
    DOMAIN_SEARCH,
    INTERFACE_MTU,
    LEASE_TIME,
    RENEWAL_TIME,
    REBINDING_TIME,
];

/// An address with its settings, as a server has offered or granted it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lease {
    pub address: Ipv4Addr,
    pub subnet: Option<Ipv4Net>,
    pub router: Option<Ipv4Addr>,
    /// Destinations with their next hops. The next hop of an on-link route is 0.0.0.0.
    pub classless_routes: Vec<(Ipv4Net, Ipv4Addr)>,
    pub dns_servers: Vec<Ipv4Addr>,
    /// The DNS search list.
    pub domains: Vec<String>,
    pub mtu: Option<u16>,
    pub server: Ipv4Addr,
    /// MAC address of the server, or of the relay agent that leads to it.
    pub server_mac: MacAddr,
    /// The times T1 and T2 of RFC 2131 section 4.4.5.
    pub renew_after: Duration,
    pub rebind_after: Duration,
    pub expires_after: Duration,
}

impl Lease {
    /// Returns all routes, including the default route. Classless routes replace the router option (RFC 3442).
    pub fn routes(&self) -> Vec<(Ipv4Net, Ipv4Addr)> {
        let router = self.router.filter(|_| self.classless_routes.is_empty());
        router.map_or_else(|| self.classless_routes.clone(), |router| vec![(Ipv4Net::default(), router)])
    }
}

/// A frame that may concern a DHCP client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Received {
    Reply {
        client: MacAddr,
        transaction: u32,
        reply: Reply,
    },
    /// An ARP packet, whose sender claims to have an address.
    Claim {
        address: Ipv4Addr,
        owner: MacAddr,
    },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    Offer(Lease),
    Ack(Lease),
    /// A refusal. `source` is the address of the server, or of the relay agent that leads to it.
    Nak {
        server: Option<Ipv4Addr>,
        source: IpAddr,
    },
}

impl Received {
    /// Parses an untagged frame. Returns `None` if it is neither an ARP packet nor a valid reply from a DHCP server.
    pub fn parse(frame: &Frame<'_>) -> Option<Received> {
        let ethernet = frame.ethernet();
        if ethernet.ethertype() == ETHERTYPE_ARP {
            let address = ipv4(ethernet.payload().get(14..)?)?;
            return Some(Received::Claim { address, owner: ethernet.source() });
        }

        let packet = Packet::parse(frame)?;
        let is_udp = packet.protocol == PROTOCOL_UDP && packet.source.is_ipv4() && packet.fragment.is_none();
        let datagram = Datagram::parse(&packet).filter(|udp| is_udp && udp.destination == CLIENT_PORT)?;
        let (header, rest) = datagram.payload.split_first_chunk::<HEADER_BYTES>()?;
        if !header.starts_with(&BOOT_REPLY) || !header.ends_with(&MAGIC_COOKIE) {
            return None;
        }

        // Options may continue in the fields `file` and `sname`, and their values may be split (RFC 3396).
        let overload = find(rest, OVERLOAD).and_then(<[u8]>::first).copied().unwrap_or(0);
        let [file, sname] =
            OVERLOAD_FIELDS.map(|(bit, field)| if overload & bit == 0 { &[][..] } else { &header[field] });
        let areas = [rest, file, sname];
        let option = |wanted: u8| -> Vec<u8> {
            let parts = areas.into_iter().flat_map(options).filter(|(code, _)| *code == wanted);
            parts.flat_map(|(_, value)| value).copied().collect()
        };

        let lease = || parse_lease(ipv4(&header[16..])?, ethernet.source(), option);
        let reply = match *option(MESSAGE_TYPE).first()? {
            OFFER => Reply::Offer(lease()?),
            ACK => Reply::Ack(lease()?),
            NAK => Reply::Nak { server: ipv4(&option(SERVER_ID)), source: packet.source },
            _ => return None,
        };

        let client = MacAddr(*header[28..].first_chunk()?);
        Some(Received::Reply { client, transaction: u32::from_be_bytes(*header[4..].first_chunk()?), reply })
    }
}

fn ipv4(bytes: &[u8]) -> Option<Ipv4Addr> {
    bytes.first_chunk::<4>().map(|octets| Ipv4Addr::from(*octets))
}

fn is_unicast(ip: &Ipv4Addr) -> bool {
    !matches!(ip.octets()[0], 0 | 127 | 224..)
}

fn parse_lease(address: Ipv4Addr, server_mac: MacAddr, option: impl Fn(u8) -> Vec<u8>) -> Option<Lease> {
    let list = |code| option(code).chunks(4).filter_map(ipv4).filter(is_unicast).collect::<Vec<_>>();
    let subnet = ipv4(&option(SUBNET_MASK)).and_then(|mask| Ipv4Net::with_netmask(address, mask).ok());
    let subnet = subnet.filter(|subnet| (1..=30).contains(&subnet.prefix_len())).map(|subnet| subnet.trunc());
    let is_host = |ip: &Ipv4Addr| subnet.is_none_or(|net| net.network() < *ip && *ip < net.broadcast());

    let seconds = |code| option(code).first_chunk().map(|bytes| u32::from_be_bytes(*bytes));
    let expiry = seconds(LEASE_TIME).unwrap_or(LEASE_DEFAULT_S).max(2 * RENEWAL_MIN_S);
    let rebind = seconds(REBINDING_TIME).filter(|time| (RENEWAL_MIN_S..expiry).contains(time));
    let rebind = rebind.unwrap_or(expiry - expiry / 8);
    let renew = seconds(RENEWAL_TIME).filter(|time| (RENEWAL_MIN_S..=rebind).contains(time));

    let mtu = option(INTERFACE_MTU).first_chunk().map(|bytes| u16::from_be_bytes(*bytes));
    Some(Lease {
        address: Some(address).filter(is_unicast).filter(is_host)?,
        subnet,
        router: list(ROUTER).into_iter().find(|router| is_host(router) && *router != address),
        dns_servers: list(DNS_SERVER).into_iter().take(DNS_SERVERS_MAX).collect(),
        classless_routes: parse_routes(&option(CLASSLESS_ROUTES)).unwrap_or_default(),
        domains: parse_domains(&option(DOMAIN_NAME), &option(DOMAIN_SEARCH)),
        mtu: mtu.filter(|mtu| *mtu >= MTU_MIN),
        server: ipv4(&option(SERVER_ID))?,
        server_mac,
        renew_after: Duration::from_secs(renew.unwrap_or(rebind.min(expiry / 2)).into()),
        rebind_after: Duration::from_secs(rebind.into()),
        expires_after: Duration::from_secs(expiry.into()),
    })
}

/// Parses classless static routes (RFC 3442). Returns `None` if the option is malformed.
fn parse_routes(mut bytes: &[u8]) -> Option<Vec<(Ipv4Net, Ipv4Addr)>> {
    let mut routes = Vec::new();
    while let Some((&length, rest)) = bytes.split_first() {
        let next_hop = rest.get(length.div_ceil(8).into()..)?;
        // Truncation discards the bytes of the next hop that follow a short destination.
        routes.push((Ipv4Net::new(ipv4(rest)?, length).ok()?.trunc(), ipv4(next_hop)?));
        bytes = &next_hop[4..];
    }
    routes.retain(|(_, next_hop)| next_hop.is_unspecified() || is_unicast(next_hop));
    Some(routes)
}

/// Returns the search list (RFC 3397), preceded by the domain name unless that is in the list. Invalid names are dropped.
fn parse_domains(name: &[u8], search: &[u8]) -> Vec<String> {
    let mut domains = Vec::new();
    let mut at = 0;
    while let Some((domain, end)) = read_name(search, at) {
        domains.push(domain);
        at = end;
    }

    // Some servers put several names into the option, or end it with a null byte.
    let names = String::from_utf8_lossy(name);
    let names = names.trim_end_matches('\0').split(' ').map(|name| name.trim_end_matches('.').to_owned());

    let is_label = |label: &str| {
        (1..=LABEL_BYTES_MAX).contains(&label.len())
            && label.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c))
    };
    let all = names.filter(|name| !domains.contains(name)).chain(domains.iter().cloned());
    all.filter(|name| name.len() <= NAME_BYTES_MAX && name.split('.').all(is_label)).collect()
}

/// Reads the compressed name at an offset (RFC 1035 section 4.1.4). Returns it with the offset of the next name.
fn read_name(bytes: &[u8], mut at: usize) -> Option<(String, usize)> {
    let mut labels = Vec::new();
    let mut end = None;
    // Pointers may form a loop.
    for _ in 0..NAME_BYTES_MAX {
        match *bytes.get(at..)? {
            [0, ..] => return Some((labels.join("."), end.unwrap_or(at + 1))),
            [high @ 0xc0..=0xff, low, ..] => {
                end.get_or_insert(at + 2);
                at = u16::from_be_bytes([high & 0x3f, low]).into();
            }
            [length @ 1..0x40, ref rest @ ..] => {
                labels.push(String::from_utf8_lossy(rest.get(..length.into())?));
                at += 1 + usize::from(length);
            }
            _ => return None,
        }
    }
    None
}

/// A message to a server. RFC 2131 table 5 says which fields each kind of message has.
#[derive(Debug, Default)]
pub(super) struct Request<'a> {
    pub kind: u8,
    pub transaction: u32,
    pub elapsed: Duration,
    pub needs_broadcast: bool,
    /// The field `ciaddr`.
    pub current: Option<Ipv4Addr>,
    pub requested: Option<Ipv4Addr>,
    pub server: Option<Ipv4Addr>,
    pub host_name: &'a str,
    /// The lease whose server gets the message as a unicast. Without one, the message is a broadcast.
    pub unicast: Option<&'a Lease>,
}

impl Request<'_> {
    pub fn frame(&self, mac: MacAddr) -> Vec<u8> {
        let current = self.current.unwrap_or(Ipv4Addr::UNSPECIFIED);
        let seconds = u16::try_from(self.elapsed.as_secs()).unwrap_or(u16::MAX).to_be_bytes();
        let flags = [if self.needs_broadcast { FLAG_BROADCAST } else { 0 }, 0];
        let transaction = self.transaction.to_be_bytes();
        let mut message =
            [&BOOT_REQUEST[..], &[0], &transaction, &seconds, &flags, &current.octets()].concat();
        message.extend([&[0; 12][..], &mac.0, &[0; 202], &MAGIC_COOKIE].concat());

        let mut option = |code: u8, value: &[u8]| {
            if !value.is_empty() {
                message.extend([&[code, value.len() as u8], value].concat());
            }
        };

        option(MESSAGE_TYPE, &[self.kind]);
        option(CLIENT_ID, &[&[1][..], &mac.0].concat());
        self.requested.iter().for_each(|address| option(REQUESTED_ADDRESS, &address.octets()));
        self.server.iter().for_each(|server| option(SERVER_ID, &server.octets()));
        if matches!(self.kind, DISCOVER | REQUEST) {
            let label = self.host_name.bytes().take_while(|byte| *byte != b'.').take(LABEL_BYTES_MAX);
            option(HOST_NAME, &label.collect::<Vec<u8>>());
            option(PARAMETER_LIST, &PARAMETERS);
            option(MAXIMUM_SIZE, &MTU_MIN.to_be_bytes());
        }

        message.push(END);
        message.resize(message.len().max(MESSAGE_BYTES_MIN), 0);

        let everyone = (MacAddr::BROADCAST, Ipv4Addr::BROADCAST);
        let (to_mac, to) = self.unicast.map_or(everyone, |lease| (lease.server_mac, lease.server));
        let ends =
            Envelope { gateway: mac, container: to_mac, source: current.into(), destination: to.into() };
        let udp = Ports { source: CLIENT_PORT, destination: SERVER_PORT }.header(&ends, &message);
        let mut headers = vec![0; ends.transport_at()];
        ends.write(&mut headers, PROTOCOL_UDP, HOPS, udp.len() + message.len());
        [&headers[vnet_hdr::HEADER_BYTES..], &udp, &message].concat()
    }
}

/// Builds an ARP probe, which asks whether a machine has `address` without claiming it (RFC 5227 section 2.1).
pub fn probe(mac: MacAddr, address: Ipv4Addr) -> Vec<u8> {
    arp_request(mac, Ipv4Addr::UNSPECIFIED, address)
}

/// Builds an ARP probe that is addressed only to a guest.
pub(super) fn guest_probe(prober: MacAddr, guest: MacAddr, address: Ipv4Addr) -> Vec<u8> {
    let mut frame = probe(prober, address);
    frame[..6].copy_from_slice(&guest.0);
    frame
}

/// Returns the MAC address of the guest, if one of the client's frames is a probe for a guest.
pub fn probed_guest(frame: &[u8]) -> Option<MacAddr> {
    let destination = MacAddr(*frame.first_chunk()?);
    let is_arp = frame.get(12..14)? == ETHERTYPE_ARP.to_be_bytes();
    (is_arp && destination.is_unicast()).then_some(destination)
}

pub(super) fn arp_request(mac: MacAddr, sender: Ipv4Addr, target: Ipv4Addr) -> Vec<u8> {
    let ethernet = [&MacAddr::BROADCAST.0[..], &mac.0, &ETHERTYPE_ARP.to_be_bytes()].concat();
    let mut frame =
        [&ethernet[..], &ARP_REQUEST, &mac.0, &sender.octets(), &[0; 6], &target.octets()].concat();
    frame.resize(FRAME_BYTES_MIN, 0);
    frame
}
