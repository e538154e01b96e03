//! The switch's packet processing logic, as a pure library without sockets, clocks or files.
//!
//! 1. [`frame`]: a parsed frame with its offload metadata.
//! 2. [`forward`]: port security, MAC learning and forwarding decisions, plus segmentation, coalescing and VXLAN.
//! 3. [`link`]: rate limits and impairments on the link between a container and the switch.
//! 4. [`gateway`]: the layer 3 side of a network: ARP, neighbor discovery, ping, DNS and userspace NAT.
//! 5. [`budget`] and [`cells`]: the accounting of a worker's time, and its counters.
#![forbid(unsafe_code)]
#![deny(clippy::disallowed_methods)]

pub mod budget;
pub mod cells;
pub mod forward;
pub mod frame;
pub mod gateway;
pub mod link;
mod recent;
