//! Proxy ARP and neighbor discovery: answers requests from the tables, on behalf of the owner of the address.
//!
//! In an overlay network, every host knows all registered addresses, so it answers its own containers' requests for them. These
//! requests are neither flooded nor sent through a tunnel.
//!
//! An endpoint's request for its own address is an announcement or a duplicate address probe (RFC 5227, RFC 4862 section 5.4). It
//! is flooded instead of answered, so that peers outside the cluster receive it. If a different endpoint probes for the address,
//! the switch defends it by replying on behalf of the owner, even in a single-host network. If a different endpoint announces the
//! address, the frame is dropped (`guard`).

use std::net::IpAddr;

use vswitch_proto::id::MacAddr;
use vswitch_proto::wire::neighbor::{self, ANSWER_BYTES_MAX, ICMPV6_CHECKSUM_AT};
use vswitch_proto::wire::vnet_hdr::{self, VnetHdr};

use crate::frame::Frame;
use crate::tables::Network;

/// Maximum length of a reply, including its virtio-net header.
pub const REPLY_BYTES_MAX: usize = vnet_hdr::HEADER_BYTES + ANSWER_BYTES_MAX;

/// Returns the MAC address of the endpoint that owns `target`. Returns `None` if there is no owner, or if the owner itself is
/// asking.
pub(super) fn owner(network: &Network, target: IpAddr, asker: MacAddr) -> Option<MacAddr> {
    network.neighbors.get(&target).copied().filter(|&mac| mac != asker)
}

/// Writes a reply to the request in `frame`, stating that `mac` owns the requested address. The reply starts with an empty
/// virtio-net header. Returns its length, or `None` if the request is invalid.
pub fn answer(frame: &Frame<'_>, mac: MacAddr, reply: &mut [u8; REPLY_BYTES_MAX]) -> Option<usize> {
    let (header, bytes) = reply.split_first_chunk_mut::<{ vnet_hdr::HEADER_BYTES }>()?;
    *header = VnetHdr::default().to_bytes();

    let is_partial = frame.vnet().needs_csum();
    if is_partial && usize::from(frame.vnet().csum_offset) != ICMPV6_CHECKSUM_AT {
        return None;
    }

    let length = neighbor::answer(frame.ethernet(), mac, !is_partial, bytes.first_chunk_mut()?)?;
    Some(vnet_hdr::HEADER_BYTES + length)
}

/// Writes a gratuitous ARP or an unsolicited neighbor advertisement, stating that `mac` owns `ip`. It starts with an empty
/// virtio-net header. Returns its length.
pub fn announcement(ip: IpAddr, mac: MacAddr, raw: &mut [u8; REPLY_BYTES_MAX]) -> usize {
    let (header, bytes) = raw.split_at_mut(vnet_hdr::HEADER_BYTES);
    header.copy_from_slice(&VnetHdr::default().to_bytes());
    let bytes = bytes.first_chunk_mut().expect("the longest answer fits");
    vnet_hdr::HEADER_BYTES + neighbor::announcement(ip, mac, bytes)
}

#[cfg(test)]
mod tests {
    use std::net::Ipv6Addr;

    use super::*;

    const MAC: MacAddr = MacAddr([2, 0, 0, 0, 0, 9]);
    const REQUEST: [u8; 42] = [
        0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 2, 0, 0, 0, 0, 1, 8, 6, 0, 1, 8, 0, 6, 4, 0, 1, // request
        2, 0, 0, 0, 0, 1, 10, 0, 0, 1, 0, 0, 0, 0, 0, 0, 10, 0, 0, 9,
    ];

    #[test]
    fn an_answer_is_a_complete_frame() {
        let mut reply = [0xee; REPLY_BYTES_MAX];
        let length = answer(&Frame::complete(&REQUEST).unwrap(), MAC, &mut reply).unwrap();
        let frame = Frame::parse(&reply[..length]).unwrap();
        assert_eq!(*frame.vnet(), VnetHdr::default());
        assert_eq!((frame.ethernet().source(), frame.bytes().len()), (MAC, 42));
    }

    #[test]
    fn solicitation_with_a_foreign_partial_checksum_is_ignored() {
        let ethernet = [0x33, 0x33, 0xff, 0, 0, 9, 2, 0, 0, 0, 0, 1, 0x86, 0xdd];
        let ipv6 = [0x60, 0, 0, 0, 0, 24, 58, 255];
        let source = Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, 1).octets();
        let group = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00, 9).octets();
        let solicitation = [135, 0, 0, 0, 0, 0, 0, 0];
        let target = Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, 9).octets();
        let packet = [&ethernet[..], &ipv6, &source, &group, &solicitation, &target].concat();

        // ICMPv6 has its checksum at offset 2, and TCP at offset 16.
        for (csum_offset, expected) in [(2, Some(REPLY_BYTES_MAX)), (16, None)] {
            let header =
                VnetHdr { flags: vnet_hdr::F_NEEDS_CSUM, csum_start: 54, csum_offset, ..VnetHdr::default() };
            let raw = [&header.to_bytes()[..], &packet].concat();
            let frame = Frame::parse(&raw).unwrap();
            assert_eq!(answer(&frame, MAC, &mut [0; REPLY_BYTES_MAX]), expected);
        }
    }
}
