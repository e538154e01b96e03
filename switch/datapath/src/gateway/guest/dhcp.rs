//! The gateway's DHCP server (RFC 2131, with the options of RFC 2132).
//!
//! DHCPDISCOVER gets an offer of the port's address. DHCPREQUEST is acknowledged for that address and refused for any other.
//! DHCPINFORM gets the settings without a lease. DHCPRELEASE and DHCPDECLINE are ignored, because the address stays with the port.

use std::iter::Peekable;
use std::net::{IpAddr, Ipv4Addr};

use ipnet::{IpNet, Ipv4Net};

use super::{Client, LEASE_S, MESSAGE_BYTES_MAX, Message};
use crate::frame::dhcp::*;
use crate::frame::headers::{IPV4_HEADER_BYTES_MIN, UDP_HEADER_BYTES};
use crate::gateway::udp::Ports;

/// The UDP ports of a reply.
pub(super) const PORTS: Ports = Ports { source: SERVER_PORT, destination: CLIENT_PORT };

/// Length of the largest IP packet that every client accepts (RFC 2131 section 2).
const PACKET_BYTES_DEFAULT: usize = 576;

/// Writes the reply to a DHCP message, and returns its length. Returns `None` if there is no reply.
pub(super) fn answer(client: &Client<'_>, request: &[u8], reply: &mut [u8]) -> Option<usize> {
    let address = client.port.ipv4?;
    let server = client.gateway.ipv4?;
    let (header, options) = request.split_first_chunk::<HEADER_BYTES>()?;
    let transaction = &header[4..8];
    let flags = &header[10..12];
    let relay = &header[24..28];
    let mac = &header[28..34];

    let is_valid = header.starts_with(&BOOT_REQUEST) && header.ends_with(&MAGIC_COOKIE);
    let is_for_other_server = find(options, SERVER_ID).is_some_and(|id| id != server.octets());
    if !is_valid || is_for_other_server || relay != [0; 4] || mac != client.port.mac.0 {
        return None;
    }

    let none = Ipv4Addr::UNSPECIFIED;
    let current = Ipv4Addr::from(*header[12..].first_chunk::<4>()?);
    // A client that renews its lease has no option for the requested address (RFC 2131 section 4.3.2).
    let requested = find(options, REQUESTED_ADDRESS).unwrap_or(&header[12..16]);
    let (kind, echoed, leased) = match *find(options, MESSAGE_TYPE)? {
        [DISCOVER] => (OFFER, none, address),
        [REQUEST] if requested == address.octets() => (ACK, current, address),
        [REQUEST] => (NAK, none, none),
        [INFORM] => (ACK, current, none),
        _ => return None,
    };

    let mut writer = Writer { message: Message::new(), bytes_max: bytes_max(client, options) };
    writer.message.put(&[&BOOT_REPLY, &[0], transaction, &[0; 2], flags])?;
    writer.message.put(&[&echoed.octets(), &leased.octets(), &[0; 8], mac, &[0; 202], &MAGIC_COOKIE])?;
    writer.option(MESSAGE_TYPE, &[kind]);
    writer.option(SERVER_ID, &server.octets());
    if leased != none {
        writer.option(LEASE_TIME, &LEASE_S.to_be_bytes());
    }
    // RFC 6842.
    writer.option(CLIENT_ID, find(options, CLIENT_ID).unwrap_or_default());
    if kind != NAK {
        writer.settings(client, address, server)?;
    }

    let mut message = writer.message;
    message.put(&[&[END]])?;
    message.length = message.length.max(MESSAGE_BYTES_MIN);

    // RFC 2131 section 4.1.
    let to = match (echoed == none, leased == none || flags[0] & FLAG_BROADCAST != 0) {
        (false, _) => echoed,
        (true, true) => Ipv4Addr::BROADCAST,
        (true, false) => leased,
    };
    client.send(server.into(), to.into(), PORTS, &message, reply)
}

/// Returns the maximum length of a reply that the client accepts.
fn bytes_max(client: &Client<'_>, options: &[u8]) -> usize {
    let accepted = find(options, MAXIMUM_SIZE).and_then(|value| value.try_into().ok());
    let packet_bytes = u32::from(accepted.map_or(0, u16::from_be_bytes)).min(client.port.mtu) as usize;
    (packet_bytes.max(PACKET_BYTES_DEFAULT) - IPV4_HEADER_BYTES_MIN - UDP_HEADER_BYTES).min(MESSAGE_BYTES_MAX)
}

/// Appends options to a reply, and omits those that the client has no room for.
struct Writer {
    message: Message,
    bytes_max: usize,
}

impl Writer {
    /// Returns the maximum length of the next option's value. This leaves room for its code and length, and for the end option.
    fn room(&self) -> usize {
        self.bytes_max.saturating_sub(self.message.length + 3).min(u8::MAX.into())
    }

    fn option(&mut self, code: u8, value: &[u8]) {
        if (1..=self.room()).contains(&value.len()) {
            self.message.put(&[&[code, value.len() as u8], value]);
        }
    }

    fn settings(&mut self, client: &Client<'_>, address: Ipv4Addr, gateway: Ipv4Addr) -> Option<()> {
        let IpNet::V4(subnet) = client.subnet(address.into())? else { return None };
        let default_route = client.guest.has_default_ipv4.then_some((Ipv4Net::default(), gateway));

        self.option(SUBNET_MASK, &subnet.netmask().octets());
        if default_route.is_some() {
            self.option(ROUTER, &gateway.octets());
        }
        self.option(DNS_SERVER, &gateway.octets());
        self.option(INTERFACE_MTU, &u16::try_from(client.port.mtu).unwrap_or(u16::MAX).to_be_bytes());
        self.option(HOST_NAME, client.guest.host_name.as_bytes());
        self.option(DOMAIN_NAME, client.network.names.network.as_bytes());

        let routes = client.network.routes.iter().filter_map(|route| match *route {
            (IpNet::V4(prefix), IpAddr::V4(router)) if router != address => Some((prefix, router)),
            _ => None,
        });
        let dummies = client.guest.dummy_routes.iter().filter_map(|dummy| match *dummy {
            IpAddr::V4(dummy) => Some((Ipv4Net::from(dummy), gateway)),
            IpAddr::V6(_) => None,
        });
        let routes = dummies.chain(routes);
        if routes.clone().next().is_some() {
            // A client that gets classless routes ignores the router option, so the default route must be among them.
            self.routes(default_route.into_iter().chain(routes));
        }
        Some(())
    }

    /// Appends as many classless static routes (RFC 3442) as fit. A long list takes several options (RFC 3396), and continues in
    /// the unused fields of the header.
    fn routes(&mut self, routes: impl Iterator<Item = Route> + Clone) {
        const OVERLOAD_BYTES: usize = 3;
        let start = self.message.length;
        let area = &mut self.message.bytes[start..self.bytes_max - 1];
        let mut left = routes.clone().peekable();
        self.message.length += write_routes(area, &mut left);
        let Some(room) = area.len().checked_sub(OVERLOAD_BYTES).filter(|_| left.peek().is_some()) else {
            return;
        };

        // Start over, to leave room for the option that announces the fields.
        let mut left = routes.peekable();
        let mut overload = 0;
        self.message.length = start + write_routes(&mut area[..room], &mut left);
        for (bit, field) in OVERLOAD_FIELDS {
            let length = write_routes(&mut self.message.bytes[field.start..field.end - 1], &mut left);
            if length > 0 {
                self.message.bytes[field.start + length] = END;
                overload |= bit;
            }
        }
        self.option(OVERLOAD, &[overload]);
    }
}

/// A destination and its next hop.
type Route = (Ipv4Net, Ipv4Addr);

/// Overwrites `area` with options for the routes that fit, and returns their length. Each option holds only whole routes, for
/// clients that parse the options separately.
fn write_routes(area: &mut [u8], routes: &mut Peekable<impl Iterator<Item = Route>>) -> usize {
    let significant = |prefix: &Ipv4Net| usize::from(prefix.prefix_len().div_ceil(8));

    area.fill(0);
    let mut length = 0;
    while let [code, size, rest @ ..] = &mut area[length..] {
        let mut value = Message::new();
        let room = rest.len().min(u8::MAX.into());
        while let Some((prefix, router)) =
            routes.next_if(|(prefix, _)| value.length + 5 + significant(prefix) <= room)
        {
            value.put(&[
                &[prefix.prefix_len()],
                &prefix.network().octets()[..significant(&prefix)],
                &router.octets(),
            ]);
        }
        if value.length == 0 {
            break;
        }

        (*code, *size) = (CLASSLESS_ROUTES, value.length as u8);
        rest[..value.length].copy_from_slice(&value.bytes[..value.length]);
        length += 2 + value.length;
    }
    length
}
