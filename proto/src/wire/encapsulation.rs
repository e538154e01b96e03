//! The ways in which frames travel between hosts.

use core::net::IpAddr;

use super::vxlan;

/// The format in which a network's frames travel between hosts. Every path into and out of a tunnel depends on it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub enum Encapsulation {
    /// Unencrypted VXLAN (RFC 7348).
    #[default]
    Vxlan,
}

impl Encapsulation {
    /// Returns the number of bytes that a tunnel to `vtep` adds to an inner IP packet. A container's MTU is the underlay MTU
    /// minus this overhead.
    pub const fn overhead_bytes(self, vtep: IpAddr) -> u32 {
        match self {
            Encapsulation::Vxlan => vxlan::overhead_bytes(vtep),
        }
    }

    /// Returns whether the kernel's VXLAN device and the eBPF programs may send and receive such frames.
    pub const fn may_use_kernel(self) -> bool {
        match self {
            Encapsulation::Vxlan => true,
        }
    }
}
