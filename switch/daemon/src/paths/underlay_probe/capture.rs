//! Captures packets on the interface that carries the tunnels, before they reach the host's firewall. One check shows whether
//! probes from other nodes arrive there. Another shows whether a second machine uses this host's IP address. Both need
//! `CAP_NET_RAW`, and find nothing without it.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use vswitch_datapath::frame::headers::{Headers, PROTOCOL_UDP, UDP_HEADER_BYTES};
use vswitch_datapath::frame::probe::Probe;
use vswitch_netlink::{self as netlink, Present};
use vswitch_proto::id::{MacAddr, NodeId};
use vswitch_proto::wire::ethernet::{ETHERTYPE_ARP, ETHERTYPE_IPV4, ETHERTYPE_IPV6, HEADER_BYTES};
use vswitch_proto::wire::vxlan;
use vswitch_sys::netns::NetNs;
use vswitch_sys::packet::{PacketSocket, VNET_BYTES};

/// Interval between ARP probes.
const ARP_PAUSE: Duration = Duration::from_millis(200);

/// Size of the socket receive buffer, in bytes.
const BUFFER_BYTES: usize = 1 << 20;

/// Number of bytes read from each frame.
const FRAME_BYTES: usize = 256;

/// Captures packets on the interface with the address `vtep` for the duration `limit`. Returns the nodes whose probes of the run
/// `run_id` were seen.
pub fn senders(vtep: IpAddr, run_id: u64, limit: Duration) -> io::Result<BTreeSet<NodeId>> {
    let ethertype = if vtep.is_ipv6() { ETHERTYPE_IPV6 } else { ETHERTYPE_IPV4 };
    let (socket, ..) = open(vtep, ethertype)?;
    let mut found = BTreeSet::new();
    let deadline = Instant::now() + limit;
    while let Some(frame) = next(&socket, deadline)? {
        let probe = probe_in(&frame).filter(|probe| probe.run_id == run_id);
        found.extend(probe.map(|probe| probe.sender));
    }
    Ok(found)
}

/// Extracts the probe from a frame, if the frame is a VXLAN packet that contains one.
fn probe_in(frame: &[u8]) -> Option<Probe> {
    let headers = Headers::parse(frame).filter(|headers| headers.protocol == PROTOCOL_UDP)?;
    Probe::read(frame.get(headers.transport_at + UDP_HEADER_BYTES + vxlan::HEADER_BYTES..)?)
}

/// Returns the MAC address of another machine that uses this host's address `own` (RFC 5227).
pub fn rival(own: Ipv4Addr, limit: Duration) -> io::Result<Option<MacAddr>> {
    let (socket, mac, present) = open(own.into(), ETHERTYPE_ARP)?;
    // Ignore replies from this host's other interfaces.
    let is_here = |other: MacAddr| present.iter().any(|found| found.link.mac == Some(other));

    let end = Instant::now() + limit;
    while Instant::now() < end {
        socket.send(&question(own, mac))?;
        let deadline = (Instant::now() + ARP_PAUSE).min(end);
        while let Some(frame) = next(&socket, deadline)? {
            let claimed = claim(&frame).filter(|(ip, other)| *ip == own && !is_here(*other));
            if let Some((_, other)) = claimed {
                return Ok(Some(other));
            }
        }
    }

    Ok(None)
}

/// Builds an ARP probe, preceded by an empty virtio-net header. It has no sender IP address, so neighbors learn nothing from it.
fn question(ip: Ipv4Addr, asker: MacAddr) -> Vec<u8> {
    let arp = [0, 1, 8, 0, 6, 4, 0, 1];
    let to_all = [&[0; VNET_BYTES][..], &[0xff; 6], &asker.0, &ETHERTYPE_ARP.to_be_bytes()].concat();
    [&to_all[..], &arp, &asker.0, &[0; 4], &[0; 6], &ip.octets()].concat()
}

/// Returns the sender's IP and MAC addresses from an ARP packet.
fn claim(frame: &[u8]) -> Option<(Ipv4Addr, MacAddr)> {
    let sender = frame.get(HEADER_BYTES + 8..)?;
    let (mac, rest) = sender.split_first_chunk()?;
    Some((Ipv4Addr::from(*rest.first_chunk::<4>()?), MacAddr(*mac)))
}

/// Opens a packet socket on the interface that has `address`. Also returns that interface's MAC address and all interfaces of
/// this host.
fn open(address: IpAddr, ethertype: u16) -> io::Result<(PacketSocket, MacAddr, Vec<Present>)> {
    let here = NetNs::current().map_err(io::Error::other)?;
    let present = netlink::present(&here).map_err(io::Error::other)?;
    let has_it = |found: &&Present| found.addresses.iter().any(|own| own.addr() == address);
    let link = present.iter().find(has_it).map(|found| &found.link);
    let (link, mac) = link.and_then(|link| Some((link, link.mac?))).ok_or(io::ErrorKind::NotFound)?;
    let socket = PacketSocket::open_for(&here, link.index, ethertype, BUFFER_BYTES)?;
    Ok((socket, mac, present))
}

/// Returns the first bytes of the next frame, or `None` once the deadline has passed.
fn next(socket: &PacketSocket, deadline: Instant) -> io::Result<Option<Vec<u8>>> {
    let mut raw = [0; FRAME_BYTES];
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Ok(None);
        }

        match socket.receive(&mut raw) {
            Ok(received) => {
                let frame = raw[..received.bytes.min(FRAME_BYTES)].get(VNET_BYTES..).unwrap_or_default();
                return Ok(Some(frame.to_vec()));
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                let timeout = PollTimeout::try_from(left).unwrap_or(PollTimeout::ZERO);
                poll(&mut [PollFd::new(socket.as_fd(), PollFlags::POLLIN)], timeout)?;
            }
            Err(error) => return Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_that_is_asked_for_is_claimed_by_its_owner_only() {
        let (ip, asker) = (Ipv4Addr::new(10, 8, 0, 1), MacAddr([2, 0, 0, 0, 0, 1]));
        let question = question(ip, asker);
        assert_eq!(question.len(), VNET_BYTES + 42);
        assert_eq!(claim(&question[VNET_BYTES..]), Some((Ipv4Addr::UNSPECIFIED, asker)));
        assert_eq!(claim(&question[VNET_BYTES..][..30]), None);
    }

    #[test]
    fn a_probe_is_found_in_its_packet() {
        let probe = Probe { run_id: 9, sender: NodeId(2), is_by_device: false };
        let datagram = probe.to_datagram(100);
        let ip = [&[0x45, 0, 0, 128, 0, 0, 0x40, 0, 64, 17, 0, 0][..], &[10, 8, 0, 1, 10, 8, 0, 2]].concat();
        let udp = [&[0xfc, 0, 0x12, 0xb5][..], &108u16.to_be_bytes(), &[0; 2]].concat();
        let packet = [&[2; 12][..], &[8, 0], &ip, &udp, &datagram].concat();
        assert_eq!(probe_in(&packet), Some(probe));
        // The rest of the packet is not needed.
        assert_eq!(probe_in(&packet[..90]), Some(probe));
        assert_eq!(probe_in(&packet[..60]), None);
    }
}
