//! Explicit Congestion Notification (ECN) for tunnels (RFC 6040). Routers mark the outer header, so the mark must be copied to
//! the inner header, which the receiver sees.

use vswitch_proto::wire::checksum::Sum;
use vswitch_proto::wire::ethernet::{ETHERTYPE_IPV4, ETHERTYPE_IPV6};

use crate::frame::headers::network_header;

/// ECN field of an IP header (RFC 3168 section 5).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Ecn {
    /// The endpoints do not support ECN, so congested routers drop the packet instead of marking it.
    #[default]
    NotEct = 0,
    Ect1 = 1,
    Ect0 = 2,
    /// Congestion experienced.
    Ce = 3,
}

impl Ecn {
    /// Extracts the ECN field from a type-of-service or traffic class byte.
    pub fn of(byte: u8) -> Ecn {
        match byte & 3 {
            0 => Ecn::NotEct,
            1 => Ecn::Ect1,
            2 => Ecn::Ect0,
            _ => Ecn::Ce,
        }
    }

    /// Returns the ECN field of the IP packet in a frame.
    #[inline]
    pub fn inside(frame: &[u8]) -> Ecn {
        let field = || {
            let (ethertype, at) = ip_header(frame)?;
            let byte = *frame.get(at + 1)?;
            // The traffic class begins in the middle of IPv6's first byte.
            Some(Ecn::of(if ethertype == ETHERTYPE_IPV4 { byte } else { byte >> 4 }))
        };
        field().unwrap_or_default()
    }

    /// Returns whether a packet that arrived with this outer ECN field must be dropped. That is the case if the outer header is
    /// marked CE and the inner packet does not support ECN.
    #[inline]
    pub fn refuses(self, frame: &[u8]) -> bool {
        self == Ecn::Ce && ip_header(frame).is_some() && Ecn::inside(frame) == Ecn::NotEct
    }

    /// Merges this outer ECN field into the IP header of a decapsulated frame (RFC 6040 section 4.2).
    #[inline]
    pub fn leave_tunnel(self, frame: &mut [u8]) {
        let field = match (self, Ecn::inside(frame)) {
            (_, Ecn::NotEct | Ecn::Ce) | (Ecn::NotEct | Ecn::Ect0, _) | (Ecn::Ect1, Ecn::Ect1) => return,
            (marked @ (Ecn::Ce | Ecn::Ect1), _) => marked as u8,
        };

        let Some((ethertype, at)) = ip_header(frame) else { return };
        if ethertype != ETHERTYPE_IPV4 {
            frame[at + 1] = frame[at + 1] & !0x30 | field << 4;
            return;
        }

        let word = |frame: &[u8], at: usize| u16::from_be_bytes([frame[at], frame[at + 1]]);
        let checksum_at = at + 10;
        if frame.len() < checksum_at + 2 {
            return;
        }

        let before = word(frame, at);
        let checksum = word(frame, checksum_at);
        frame[at + 1] = frame[at + 1] & !3 | field;
        // Update the checksum incrementally (RFC 1624 section 3), so that a wrong checksum stays wrong.
        let sum = Sum::default().number(!checksum).number(!before).number(word(frame, at));
        frame[checksum_at..checksum_at + 2].copy_from_slice(&sum.checksum().to_be_bytes());
    }
}

/// Marks the IP packet in a frame as having experienced congestion. Returns false if the packet does not support ECN.
pub fn mark(frame: &mut [u8]) -> bool {
    Ecn::Ce.leave_tunnel(frame);
    Ecn::inside(frame) == Ecn::Ce
}

/// Returns the EtherType and the offset of the IP header, if the frame has one.
fn ip_header(frame: &[u8]) -> Option<(u16, usize)> {
    network_header(frame).filter(|(ethertype, _)| matches!(*ethertype, ETHERTYPE_IPV4 | ETHERTYPE_IPV6))
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL: [Ecn; 4] = [Ecn::NotEct, Ecn::Ect0, Ecn::Ect1, Ecn::Ce];

    /// Builds a VLAN-tagged IP packet with the given ECN field.
    fn frame(is_ipv6: bool, ecn: Ecn) -> Vec<u8> {
        let tagged = [&[2; 12][..], &[0x81, 0, 0, 7]].concat();
        if is_ipv6 {
            let header = [0x6a, 0xb5 & !0x30 | (ecn as u8) << 4, 0xcd, 0xef, 0, 0, 59, 64];
            return [&tagged[..], &[0x86, 0xdd], &header, &[0xfd; 32]].concat();
        }
        let mut header = [0x45, 0xb8 | ecn as u8, 0, 20, 1, 2, 0, 0, 64, 17, 0, 0, 10, 0, 0, 1, 10, 0, 0, 2];
        let checksum = Sum::default().bytes(&header).checksum();
        header[10..12].copy_from_slice(&checksum.to_be_bytes());
        [&tagged[..], &[8, 0], &header].concat()
    }

    /// Checks every case in figure 4 of RFC 6040.
    #[test]
    fn outer_congestion_mark_moves_to_the_inner_header() {
        use Ecn::{Ce, Ect0, Ect1, NotEct};
        for is_ipv6 in [false, true] {
            for (inner, expected) in [
                (NotEct, [Some(NotEct), Some(NotEct), Some(NotEct), None]),
                (Ect0, [Some(Ect0), Some(Ect0), Some(Ect1), Some(Ce)]),
                (Ect1, [Some(Ect1), Some(Ect1), Some(Ect1), Some(Ce)]),
                (Ce, [Some(Ce); 4]),
            ] {
                for (outer, expected) in ALL.into_iter().zip(expected) {
                    let mut bytes = frame(is_ipv6, inner);
                    assert_eq!(outer.refuses(&bytes), expected.is_none(), "{inner:?} in {outer:?}");
                    outer.leave_tunnel(&mut bytes);
                    // All other fields are unchanged, and the checksum is valid.
                    assert_eq!(bytes, frame(is_ipv6, expected.unwrap_or(NotEct)), "{inner:?} in {outer:?}");
                }
            }
        }
    }

    #[test]
    fn frame_without_an_ip_packet_is_unchanged() {
        for bytes in [
            &b"short"[..],
            &[0xff; 60],
            &[&[2; 12][..], &[8, 6], &[1; 28]].concat(),
            // The bits of this MPLS label are where IPv6 has its ECN field.
            &[&[2; 12][..], &[0x88, 0x47], &[0x20; 28]].concat(),
            &frame(false, Ecn::Ect0)[..24],
        ] {
            for outer in ALL {
                let mut after = bytes.to_vec();
                outer.leave_tunnel(&mut after);
                assert!(after == bytes);
            }
        }
        assert!(!Ecn::Ce.refuses(&[0xff; 60]));
    }
}
