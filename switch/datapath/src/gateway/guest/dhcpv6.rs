//! The gateway's DHCPv6 server (RFC 8415).
//!
//! The client's first identity association for addresses (IA_NA) gets the port's address. Further associations, and requests for
//! delegated prefixes, are refused. Release and Decline are acknowledged, but the address stays with the port.

use std::net::{IpAddr, Ipv6Addr};

use super::{Client, LEASE_S, Message};
use crate::gateway::udp::Ports;

/// The UDP ports of a reply.
pub(super) const PORTS: Ports = Ports { source: 547, destination: 546 };
/// The multicast address that clients send all messages to.
pub(super) const ALL_SERVERS: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 1, 2);

const SOLICIT: u8 = 1;
const ADVERTISE: u8 = 2;
const REQUEST: u8 = 3;
const CONFIRM: u8 = 4;
const RENEW: u8 = 5;
const REBIND: u8 = 6;
const REPLY: u8 = 7;
const RELEASE: u8 = 8;
const DECLINE: u8 = 9;
const INFORMATION_REQUEST: u8 = 11;

const CLIENT_ID: u16 = 1;
const SERVER_ID: u16 = 2;
const IA_NA: u16 = 3;
const IA_ADDRESS: u16 = 5;
const PREFERENCE: u16 = 7;
const STATUS_CODE: u16 = 13;
const RAPID_COMMIT: u16 = 14;
const DNS_SERVERS: u16 = 23;
const DOMAIN_LIST: u16 = 24;
const IA_PD: u16 = 25;
const CLIENT_FQDN: u16 = 39;

const SUCCESS: u16 = 0;
const NO_ADDRESSES: u16 = 2;
const NOT_ON_LINK: u16 = 4;
const NO_PREFIXES: u16 = 6;

/// Length of an identity association's ID and its two timers, which precede its options.
const IA_HEADER_BYTES: usize = 12;
/// The flags of the FQDN option which state that the server maintains the DNS records, and that it does so against the client's
/// wish (RFC 4704 section 4.1).
const FQDN_SERVER: u8 = 1;
const FQDN_OVERRIDE: u8 = 2;
const LABEL_BYTES_MAX: usize = 63;

/// Writes the reply to a DHCPv6 message from the address `from`, and returns its length. Returns `None` if there is no reply.
pub(super) fn answer(client: &Client<'_>, from: IpAddr, request: &[u8], reply: &mut [u8]) -> Option<usize> {
    let address = client.port.ipv6?;
    let (&[kind, ref transaction @ ..], options) = request.split_first_chunk::<4>()?;
    let find = |wanted| Options(options).find(|(code, _)| *code == wanted).map(|(_, value)| value);
    let [a, b, c, d, e, f] = client.gateway.mac.0;
    // A DUID that consists of an Ethernet address (RFC 8415 section 11.4).
    let server_id = [0, 3, 0, 1, a, b, c, d, e, f];

    // RFC 8415 section 16.
    let is_valid = match kind {
        SOLICIT | CONFIRM | REBIND => find(CLIENT_ID).is_some() && find(SERVER_ID).is_none(),
        REQUEST | RENEW | RELEASE | DECLINE => find(CLIENT_ID).is_some() && find(SERVER_ID)? == server_id,
        INFORMATION_REQUEST => find(SERVER_ID).is_none_or(|id| id == server_id) && find(IA_NA).is_none(),
        _ => false,
    };
    if !is_valid || from.is_unspecified() || from.is_multicast() {
        return None;
    }

    let is_offer = kind == SOLICIT && find(RAPID_COMMIT).is_none();
    let mut message = Message::new();
    message.put(&[&[if is_offer { ADVERTISE } else { REPLY }], transaction])?;
    option(&mut message, SERVER_ID, &[&server_id])?;
    if let Some(id) = find(CLIENT_ID) {
        option(&mut message, CLIENT_ID, &[id])?;
    }

    if is_offer {
        // The highest preference makes the client accept at once, instead of waiting for other servers.
        option(&mut message, PREFERENCE, &[&[u8::MAX]])?;
    } else if kind == SOLICIT {
        option(&mut message, RAPID_COMMIT, &[])?;
    }

    match kind {
        RELEASE | DECLINE => status(&mut message, SUCCESS)?,
        CONFIRM => {
            let associations = Options(options).filter(|(code, _)| *code == IA_NA);
            let held = associations.flat_map(|(_, association)| addresses(association));
            let is_current = held.map(|held| held == address).reduce(|all, one| all && one)?;
            status(&mut message, if is_current { SUCCESS } else { NOT_ON_LINK })?;
        }
        INFORMATION_REQUEST => names(&mut message, client, None)?,
        _ => {
            associations(&mut message, options, address, matches!(kind, RENEW | REBIND))?;
            names(&mut message, client, find(CLIENT_FQDN).and_then(|value| value.first().copied()))?;
        }
    }

    client.send(client.link_local().into(), from, PORTS, &message, reply)
}

/// Appends the reply to each identity association among the request's options.
fn associations(message: &mut Message, options: &[u8], address: Ipv6Addr, is_renewal: bool) -> Option<()> {
    let mut unassigned = Some(address);
    for (code, association) in Options(options).filter(|(code, _)| matches!(*code, IA_NA | IA_PD)) {
        let id = association.first_chunk::<4>()?;
        nested(message, code, |message| {
            let Some(address) = unassigned.take_if(|_| code == IA_NA) else {
                message.put(&[id, &[0; 8]])?;
                return status(message, if code == IA_NA { NO_ADDRESSES } else { NO_PREFIXES });
            };

            let [renew, rebind, lifetime] = [LEASE_S / 2, LEASE_S * 4 / 5, LEASE_S].map(u32::to_be_bytes);
            message.put(&[id, &renew, &rebind])?;
            option(message, IA_ADDRESS, &[&address.octets(), &lifetime, &lifetime])?;
            // Lifetimes of zero withdraw an address (RFC 8415 section 18.3.4).
            let mut stale = addresses(association).filter(|held| is_renewal && *held != address);
            stale.try_for_each(|held| option(message, IA_ADDRESS, &[&held.octets(), &[0; 8]]))
        })?;
    }
    Some(())
}

/// Appends the DNS server and the search domain (RFC 3646). If the client sent an FQDN option with `fqdn_flags`, also appends the
/// guest's name (RFC 4704).
fn names(message: &mut Message, client: &Client<'_>, fqdn_flags: Option<u8>) -> Option<()> {
    option(message, DNS_SERVERS, &[&client.gateway.ipv6?.octets()])?;

    let host = &*client.guest.host_name;
    let domain = &*client.network.names.network;
    let is_dns_name = |name: &str| name.split('.').all(|label| (1..=LABEL_BYTES_MAX).contains(&label.len()));
    let put_name = |message: &mut Message, parts: &[&str]| {
        let mut labels = parts.iter().flat_map(|part| part.split('.')).chain([""]);
        labels.try_for_each(|label| message.put(&[&[label.len() as u8], label.as_bytes()]))
    };

    if is_dns_name(domain) {
        nested(message, DOMAIN_LIST, |message| put_name(message, &[domain]))?;
    }
    if let Some(flags) = fqdn_flags.filter(|_| is_dns_name(host) && is_dns_name(domain)) {
        nested(message, CLIENT_FQDN, |message| {
            message.put(&[&[FQDN_SERVER | if flags & FQDN_SERVER == 0 { FQDN_OVERRIDE } else { 0 }]])?;
            put_name(message, &[host, domain])
        })?;
    }
    Some(())
}

fn status(message: &mut Message, status: u16) -> Option<()> {
    option(message, STATUS_CODE, &[&status.to_be_bytes()])
}

fn option(message: &mut Message, code: u16, value: &[&[u8]]) -> Option<()> {
    nested(message, code, |message| message.put(value))
}

/// Appends an option whose value `write` appends.
fn nested(message: &mut Message, code: u16, write: impl FnOnce(&mut Message) -> Option<()>) -> Option<()> {
    message.put(&[&code.to_be_bytes(), &[0; 2]])?;
    let value_at = message.length;
    write(message)?;
    let length = (message.length - value_at) as u16;
    message.bytes[value_at - 2..value_at].copy_from_slice(&length.to_be_bytes());
    Some(())
}

/// Returns the addresses in the value of an IA_NA option.
fn addresses(association: &[u8]) -> impl Iterator<Item = Ipv6Addr> {
    let options = Options(association.get(IA_HEADER_BYTES..).unwrap_or_default());
    let values = options.filter(|(code, _)| *code == IA_ADDRESS);
    values.filter_map(|(_, value)| value.first_chunk::<16>().copied().map(Ipv6Addr::from))
}

/// Iterator over the codes and values of a list of options. It ends at a truncated option.
struct Options<'a>(&'a [u8]);

impl<'a> Iterator for Options<'a> {
    type Item = (u16, &'a [u8]);

    fn next(&mut self) -> Option<(u16, &'a [u8])> {
        let (&[a, b, c, d], rest) = self.0.split_first_chunk()?;
        let (value, rest) = rest.split_at_checked(u16::from_be_bytes([c, d]).into())?;
        self.0 = rest;
        Some((u16::from_be_bytes([a, b]), value))
    }
}
