//! The ways in which frames travel between hosts.

use core::net::IpAddr;

use super::{encrypted, vxlan};

/// The format in which a network's frames travel between hosts. Every path into and out of a tunnel depends on it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Encapsulation {
    /// Unencrypted VXLAN (RFC 7348).
    #[default]
    Vxlan,
    /// VXLAN packets inside [`encrypted`] packets.
    Encrypted,
}

impl Encapsulation {
    /// All encapsulations, in the order of their discriminants.
    pub const ALL: [Encapsulation; 2] = [Encapsulation::Vxlan, Encapsulation::Encrypted];

    /// Returns the number of bytes that a tunnel to `vtep` adds to an inner IP packet. A container's MTU is the underlay MTU
    /// minus this overhead.
    pub const fn overhead_bytes(self, vtep: IpAddr) -> u32 {
        vxlan::overhead_bytes(vtep) + self.added_bytes()
    }

    /// Returns the number of bytes by which a UDP payload is longer than the VXLAN packet in it.
    pub const fn added_bytes(self) -> u32 {
        match self {
            Encapsulation::Vxlan => 0,
            Encapsulation::Encrypted => encrypted::OVERHEAD_BYTES as u32,
        }
    }

    /// Returns whether the kernel's VXLAN device and the eBPF programs may send and receive such frames.
    pub const fn may_use_kernel(self) -> bool {
        match self {
            Encapsulation::Vxlan => true,
            Encapsulation::Encrypted => false,
        }
    }
}
