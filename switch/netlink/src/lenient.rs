//! A socket wrapper that removes the attributes that `netlink-packet-route` cannot decode.
//!
//! rtnetlink rejects a whole message if one attribute fails to decode, such as an alias that is not UTF-8. A request or a dump would
//! then fail, and a notification would be lost. A message that cannot be repaired becomes a netlink error.
//!
//! It also removes the [attributes of interfaces](crate::link_attributes) that this crate does not read.

use std::io;
use std::panic::catch_unwind;
use std::task::{Context, Poll, ready};

use netlink_packet_route::RouteNetlinkMessage;
use rtnetlink::packet_core::{NLM_F_DUMP_INTR, NetlinkMessage};
use rtnetlink::sys::{AsyncSocket, Socket, SocketAddr};
use vswitch_sys::netlink::{attribute, attributes, encode};

use crate::link_attributes::{LINK_HEADER_BYTES, without_unread};

/// Size of `struct nlmsghdr`.
const HEADER_BYTES: usize = 16;
/// Size of `struct rtnexthop`.
const NEXT_HOP_BYTES: usize = 8;
const DATAGRAM_BYTES_MAX: usize = 64 << 10;
const NLMSG_DONE: u16 = libc::NLMSG_DONE as u16;
const NLMSG_ERROR: u16 = libc::NLMSG_ERROR as u16;

pub struct Lenient<S>(S);

impl<S: AsyncSocket> AsyncSocket for Lenient<S> {
    fn from_socket(socket: Socket) -> io::Result<Lenient<S>> {
        S::from_socket(socket).map(Lenient)
    }

    fn socket_ref(&self) -> &Socket {
        self.0.socket_ref()
    }

    fn poll_send(&self, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.0.poll_send(context, bytes)
    }

    fn poll_send_to(
        &self,
        context: &mut Context<'_>,
        bytes: &[u8],
        to: &SocketAddr,
    ) -> Poll<io::Result<usize>> {
        self.0.poll_send_to(context, bytes, to)
    }

    fn poll_recv(&self, context: &mut Context<'_>, buffer: &mut [u8]) -> Poll<io::Result<usize>> {
        self.poll_recv_from(context, buffer).map_ok(|(length, _)| length)
    }

    fn poll_recv_from(
        &self,
        context: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<(usize, SocketAddr)>> {
        let (datagram, from) = ready!(self.poll_recv_from_full(context))?;
        let length = datagram.len().min(buffer.len());
        buffer[..length].copy_from_slice(&datagram[..length]);
        Poll::Ready(Ok((length, from)))
    }

    fn poll_recv_from_full(&self, context: &mut Context<'_>) -> Poll<io::Result<(Vec<u8>, SocketAddr)>> {
        let mut datagram = vec![0; DATAGRAM_BYTES_MAX];
        let (length, from) = ready!(self.0.poll_recv_from(context, &mut datagram))?;
        Poll::Ready(Ok((repair_datagram(&datagram[..length]), from)))
    }
}

/// Returns one decodable message for each message in a datagram.
fn repair_datagram(mut rest: &[u8]) -> Vec<u8> {
    let mut repaired = Vec::with_capacity(rest.len());
    while let Some(header @ &[a, b, c, d, e, f, ..]) = rest.first_chunk::<HEADER_BYTES>() {
        let length = u32::from_ne_bytes([a, b, c, d]) as usize;
        let kind = u16::from_ne_bytes([e, f]);
        let Some(body) = rest.get(HEADER_BYTES..length) else {
            repaired.extend(error(header, -libc::EMSGSIZE));
            break;
        };

        match body.first_chunk().map(|code| i32::from_ne_bytes(*code)) {
            // rtnetlink would take a failed dump for a complete one.
            Some(code @ ..0) if kind == NLMSG_DONE => repaired.extend(error(header, code)),
            _ if group_of(kind) == libc::RTM_NEWLINK => {
                repaired.extend(decodable(header, kind, &without_unread(body)));
            }
            _ => repaired.extend(decodable(header, kind, body)),
        }

        rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
    }

    repaired
}

/// Builds a message that can be decoded: the original one if possible, and otherwise a repaired one or an error.
fn decodable(header: &[u8], kind: u16, body: &[u8]) -> Vec<u8> {
    let original = message(header, kind, body);
    if decodes(&original) {
        return original;
    }
    repair(header, kind, body).unwrap_or_else(|| error(header, -libc::EBADMSG))
}

/// Message types come in groups of four. Returns the first type of a group, which is `RTM_NEW*`.
fn group_of(kind: u16) -> u16 {
    kind & !3
}

/// Rebuilds a message from the attributes, or the parts of them, that can be decoded.
fn repair(header: &[u8], kind: u16, body: &[u8]) -> Option<Vec<u8>> {
    let group = group_of(kind);
    let (fixed, rest) = body.split_at_checked(match group {
        libc::RTM_NEWNSID => 4,
        libc::RTM_NEWADDR => 8,
        libc::RTM_NEWROUTE | libc::RTM_NEWNEIGH | libc::RTM_NEWRULE => 12,
        libc::RTM_NEWLINK => LINK_HEADER_BYTES,
        libc::RTM_NEWQDISC => 20,
        _ => return None,
    })?;

    let build = |kept: &[u8]| message(header, kind, &[fixed, kept].concat());
    let mut kept = Vec::new();
    for (number, value) in attributes(rest) {
        let fits = |value: &[u8]| decodes(&build(&[&kept[..], &encode(number, value)].concat()));
        let value = match (group, number) {
            _ if fits(value) => value.to_vec(),
            (libc::RTM_NEWLINK, libc::IFLA_IFNAME | libc::IFLA_IFALIAS) => {
                value.iter().map(|&byte| if byte.is_ascii() { byte } else { b'?' }).collect()
            }
            (libc::RTM_NEWLINK, libc::IFLA_LINKINFO) | (libc::RTM_NEWROUTE, libc::RTA_METRICS) => {
                attributes(value).fold(Vec::new(), |nested, (number, value)| {
                    let longer = [&nested[..], &encode(number, value)].concat();
                    if fits(&longer) { longer } else { nested }
                })
            }
            (libc::RTM_NEWROUTE, libc::RTA_MULTIPATH) => plain_next_hops(value)?,
            _ => continue,
        };

        if fits(&value) {
            kept.extend(encode(number, &value));
        }
    }

    Some(build(&kept)).filter(|message| decodes(message))
}

/// Reduces each next hop of a multipath route to its interface and gateway.
fn plain_next_hops(mut rest: &[u8]) -> Option<Vec<u8>> {
    let mut plain = Vec::new();
    while let Some(&[a, b, ref fields @ ..]) = rest.first_chunk::<NEXT_HOP_BYTES>() {
        let (hop, others) = rest.split_at_checked(u16::from_ne_bytes([a, b]).into())?;
        let gateway = attribute(hop.get(NEXT_HOP_BYTES..)?, libc::RTA_GATEWAY);
        let gateway = gateway.map(|address| encode(libc::RTA_GATEWAY, address)).unwrap_or_default();
        plain.extend(
            [&((NEXT_HOP_BYTES + gateway.len()) as u16).to_ne_bytes()[..], fields, &gateway].concat(),
        );
        rest = others;
    }
    Some(plain)
}

fn decodes(message: &[u8]) -> bool {
    // A panic in the connection's task would end a dump as if it were complete.
    catch_unwind(|| NetlinkMessage::<RouteNetlinkMessage>::deserialize(message).is_ok()).unwrap_or(false)
}

/// Builds a message with the flags, sequence number and port of `header`.
///
/// It omits the flag that says that entries have changed during a dump. rtnetlink would fail the dump, and on a host that keeps starting
/// containers, every repetition could fail too.
fn message(header: &[u8], kind: u16, body: &[u8]) -> Vec<u8> {
    let length = (HEADER_BYTES + body.len()) as u32;
    let flags = u16::from_ne_bytes([header[6], header[7]]) & !NLM_F_DUMP_INTR;
    [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), &flags.to_ne_bytes(), &header[8..], body].concat()
}

fn error(header: &[u8], code: i32) -> Vec<u8> {
    message(header, NLMSG_ERROR, &[&code.to_ne_bytes(), header].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEADER: [u8; HEADER_BYTES] = [7; HEADER_BYTES];

    #[test]
    fn no_attribute_makes_an_entry_disappear() {
        use libc::{RTM_DELROUTE, RTM_NEWADDR, RTM_NEWLINK, RTM_NEWNEIGH, RTM_NEWQDISC, RTM_NEWRULE};
        let kinds = [RTM_NEWLINK, RTM_NEWADDR, RTM_DELROUTE, RTM_NEWNEIGH, RTM_NEWRULE, RTM_NEWQDISC];
        for (kind, fixed_bytes) in kinds.into_iter().zip([16, 8, 12, 12, 12, 20]) {
            for (number, length) in (0..80).flat_map(|number| [0, 1, 4, 7].map(|length| (number, length))) {
                let body = [vec![2; fixed_bytes], encode(number, &vec![0xff; length])].concat();
                let repaired = repair_datagram(&message(&HEADER, kind, &body));
                assert!(
                    decodes(&repaired) && repaired[4..6] == kind.to_ne_bytes(),
                    "{kind} {number} {length}"
                );
            }
        }
    }

    #[test]
    fn a_change_during_a_dump_does_not_fail_it() {
        let mut reply = message(&HEADER, libc::RTM_NEWROUTE, &[0; 12]);
        let unchanged = reply.clone();
        reply[6..8].copy_from_slice(&(0x0707 | NLM_F_DUMP_INTR).to_ne_bytes());
        assert_eq!(repair_datagram(&reply), unchanged);
    }

    #[test]
    fn unusable_reply_becomes_an_error() {
        for (reply, code) in [
            (message(&HEADER, libc::RTM_NEWROUTE, &[0; 8]), libc::EBADMSG),
            (message(&HEADER, libc::RTM_NEWROUTE, &[0; 12])[..20].to_vec(), libc::EMSGSIZE),
            (message(&HEADER, NLMSG_DONE, &(-libc::ENOMEM).to_ne_bytes()), libc::ENOMEM),
        ] {
            let repaired = repair_datagram(&reply);
            assert!(decodes(&repaired));
            assert_eq!(repaired, error(&reply[..HEADER_BYTES], -code));
        }
    }
}
