//! Moves frames between TAP devices and tunnels. The forwarding decisions come from `vswitch-datapath`.
//!
//! 1. [`worker`]: the forwarding loop, with one thread per worker, and the NAT gateway.
//! 2. [`tap`] and [`underlay`]: the devices and sockets that carry frames. [`netlink`] configures interfaces, addresses and
//!    routes.
//! 3. [`publish`]: shares the forwarding tables between one writer and many readers.
//! 4. [`counters`]: per-worker counters, summed when read. [`drop_notes`] and [`probe_notes`] record individual frames.
//! 5. [`host_policy`]: decides whether flows may bypass the host's firewall and routing.
#![forbid(unsafe_code)]

pub mod counters;
pub mod drop_notes;
pub mod host_policy;
pub use vswitch_netlink as netlink; // TEMPORARY
pub mod probe_notes;
pub mod publish;
pub mod tap;
pub mod underlay;
pub mod worker;
