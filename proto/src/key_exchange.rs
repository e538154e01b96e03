//! The messages with which two nodes agree on keys for encrypted networks. They travel over the TLS connection between the
//! nodes, which authenticates them. They contain no secret.

use alloc::vec::Vec;
use core::net::{IpAddr, SocketAddr};

use crate::wire::encrypted::KeyIndex;

/// First protocol level that supports encrypted networks.
pub const LEVEL: u8 = 12;

/// One node's half of a key exchange. The request and the answer each consist of one offer, and every offer has new values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyOffer {
    /// Ephemeral X25519 public key.
    pub public_key: [u8; 32],
    /// The index that the other node must put into its packets.
    pub index: KeyIndex,
    /// The UDP address to which the other node must send its packets.
    pub address: SocketAddr,
    /// Whether the node's CPU has AES instructions.
    pub has_aes: bool,
}

crate::record!(unleveled KeyOffer { public_key, index, address, has_aes });

impl KeyOffer {
    /// Returns all fields in a fixed-length encoding, as input for the key derivation.
    pub fn transcript(&self) -> Vec<u8> {
        let KeyOffer { public_key, index, address, has_aes } = *self;
        let ip = match address.ip() {
            IpAddr::V4(ip) => ip.to_ipv6_mapped(),
            IpAddr::V6(ip) => ip,
        };
        [
            &public_key[..],
            &index.0.to_be_bytes(),
            &ip.octets(),
            &address.port().to_be_bytes(),
            &[has_aes.into()],
        ]
        .concat()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_offer_keeps_its_encoding() {
        let address = "10.0.0.1:7946".parse().unwrap();
        let offer = KeyOffer { public_key: [7; 32], index: KeyIndex(5), address, has_aes: true };
        let bytes = [&[0][..], &[7; 32], &[5, 0, 10, 0, 0, 1, 0x8a, 0x3e, 1]].concat();
        assert_eq!(postcard::to_vec(&offer).unwrap(), bytes);
        assert_eq!(postcard::from_bytes(&bytes), Ok(offer));
    }
}
