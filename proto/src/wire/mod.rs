//! Protocol headers that vswitch reads and writes. Each header is a validated view over bytes, tested against literal packets.

pub mod checksum;
pub mod encapsulation;
pub mod encrypted;
pub mod ethernet;
pub mod neighbor;
pub mod pcapng;
pub mod vhost_user;
pub mod vnet_hdr;
pub mod vxlan;
