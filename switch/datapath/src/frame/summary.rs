//! One-line, human-readable summaries of frames. A summary shows addresses and protocols, but no payload.

use std::fmt::{self, Display, Formatter};
use std::net::{IpAddr, Ipv4Addr};

use vswitch_proto::id::MacAddr;
use vswitch_proto::wire::ethernet::{ETHERTYPE_ARP, Ethernet};

use super::headers::{Headers, PROTOCOL_TCP, PROTOCOL_UDP, network_header};

const PROTOCOL_ICMP: u8 = 1;
const PROTOCOL_ICMPV6: u8 = 58;

/// Wraps a frame, which may be truncated, so that [`Display`] prints its summary.
#[derive(Debug, Clone, Copy)]
pub struct Summary<'a>(pub &'a [u8]);

impl Display for Summary<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let Some(ethernet) = Ethernet::new(self.0) else {
            return write!(f, "{} bytes, less than an Ethernet header", self.0.len());
        };
        match (network_header(self.0), Headers::parse(self.0)) {
            (_, Some(headers)) => packet(f, self.0, &headers),
            (Some((ETHERTYPE_ARP, at)), None) if self.0.len() >= at + 28 => arp(f, &self.0[at..at + 28]),
            (found, None) => {
                let ethertype = found.map_or(ethernet.ethertype(), |(ethertype, _)| ethertype);
                let from = ethernet.source();
                let to = ethernet.destination();
                write!(f, "EtherType {ethertype:#06x} from {from} to {to}")
            }
        }
    }
}

fn packet(f: &mut Formatter<'_>, frame: &[u8], headers: &Headers) -> fmt::Result {
    let [from, to] = headers.ends(frame);
    let message = frame.get(headers.transport_at..).unwrap_or_default();
    let port = |at: usize| Some(u16::from_be_bytes([*message.get(at)?, *message.get(at + 1)?]));

    let name = match headers.protocol {
        _ if headers.is_fragment(frame) => return write!(f, "fragment from {from} to {to}"),
        PROTOCOL_TCP => "TCP",
        PROTOCOL_UDP => "UDP",
        PROTOCOL_ICMP | PROTOCOL_ICMPV6 => return icmp(f, message, from, to),
        other => return write!(f, "IP protocol {other} from {from} to {to}"),
    };

    let (Some(source), Some(destination)) = (port(0), port(2)) else {
        return write!(f, "{name} from {from} to {to}");
    };
    let from = at(from, source);
    let to = at(to, destination);
    write!(f, "{name} from {from} to {to}")?;

    match message.get(13).filter(|_| headers.protocol == PROTOCOL_TCP) {
        Some(flags) => write!(f, "{}", Flags(*flags)),
        None => Ok(()),
    }
}

fn at(ip: IpAddr, port: u16) -> std::net::SocketAddr {
    std::net::SocketAddr::new(ip, port)
}

/// Formats the TCP flags SYN, FIN, RST and ACK.
struct Flags(u8);

impl Display for Flags {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let names = [(2, "SYN"), (1, "FIN"), (4, "RST"), (16, "ACK")];
        for (_, name) in names.into_iter().filter(|(bit, _)| self.0 & bit != 0) {
            write!(f, " {name}")?;
        }
        Ok(())
    }
}

fn icmp(f: &mut Formatter<'_>, message: &[u8], from: IpAddr, to: IpAddr) -> fmt::Result {
    let kind = message.first().copied();
    let name = match (from.is_ipv4(), kind) {
        (true, Some(8)) | (false, Some(128)) => "ping",
        (true, Some(0)) | (false, Some(129)) => "ping reply",
        (true, Some(3 | 11 | 12)) | (false, Some(1..=4)) => "ICMP error",
        (false, Some(133..=137)) => "neighbor discovery",
        _ => "ICMP",
    };
    write!(f, "{name} from {from} to {to}")
}

fn arp(f: &mut Formatter<'_>, packet: &[u8]) -> fmt::Result {
    let ip = |at: usize| Ipv4Addr::new(packet[at], packet[at + 1], packet[at + 2], packet[at + 3]);
    let sender = ip(14);
    let target = ip(24);
    match u16::from_be_bytes([packet[6], packet[7]]) {
        1 => write!(f, "ARP: {sender} asks for {target}"),
        _ => {
            let mac = packet[8..14].first_chunk().map_or(MacAddr::ZERO, |bytes| MacAddr(*bytes));
            write!(f, "ARP: {sender} is at {mac}")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ADDRESSES: [u8; 12] = [2, 0, 0, 0, 0, 2, 2, 0, 0, 0, 0, 1];

    fn summary(parts: &[&[u8]]) -> String {
        let frame = [&[&ADDRESSES[..]], parts].concat().concat();
        // Every truncated frame still produces a summary.
        (0..frame.len()).for_each(|end| assert!(!Summary(&frame[..end]).to_string().is_empty()));
        Summary(&frame).to_string()
    }

    #[test]
    fn frames_are_told_by_their_ends() {
        let ipv4 = |protocol| [0x45, 0, 0, 40, 0, 0, 0, 0, 64, protocol, 0, 0, 10, 0, 0, 1, 10, 0, 0, 2];
        let tcp = [0x9c, 0x40, 0, 80, 0, 0, 0, 0, 0, 0, 0, 0, 0x50, 2, 0, 0, 0, 0, 0, 0];
        assert_eq!(summary(&[&[8, 0], &ipv4(6), &tcp]), "TCP from 10.0.0.1:40000 to 10.0.0.2:80 SYN");
        assert_eq!(
            summary(&[&[8, 0], &ipv4(17), &[0, 53, 0, 54, 0, 8, 0, 0], b"secret"]),
            "UDP from 10.0.0.1:53 to 10.0.0.2:54"
        );
        assert_eq!(summary(&[&[8, 0], &ipv4(1), &[8; 8]]), "ping from 10.0.0.1 to 10.0.0.2");
        assert_eq!(summary(&[&[8, 0], &ipv4(47)]), "IP protocol 47 from 10.0.0.1 to 10.0.0.2");
        let arp = [0, 1, 8, 0, 6, 4, 0, 1, 2, 0, 0, 0, 0, 1, 10, 0, 0, 1, 0, 0, 0, 0, 0, 0, 10, 0, 0, 2];
        assert_eq!(summary(&[&[8, 6], &arp]), "ARP: 10.0.0.1 asks for 10.0.0.2");
        assert_eq!(
            summary(&[&[0x88, 0xb5], b"secret"]),
            "EtherType 0x88b5 from 02:00:00:00:00:01 to 02:00:00:00:00:02"
        );
    }
}
