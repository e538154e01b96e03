//! The switch's packet processing logic, as a pure library without sockets, clocks or files.
//!
//! Each module imports only those above it in this list.
//!
//! 1. [`budget`] and [`cells`]: the accounting of a worker's time, and its counters.
//! 2. [`frame`]: a parsed frame with its offload metadata, and the IP packet inside it.
//! 3. [`drops`]: the reasons for dropping a frame.
//! 4. [`tables`]: the networks and ports that the control plane publishes.
//! 5. [`link`]: rate limits and impairments on the link between a container and the switch.
//! 6. [`gateway`]: the layer 3 side of a network: ARP, neighbor discovery, ping, DNS, DHCP and userspace NAT.
//! 7. [`forward`]: port security, MAC learning and forwarding decisions, plus segmentation, coalescing and VXLAN.
//! 8. [`encryption`]: key exchange, encryption and replay protection for tunnels between nodes.
//! 9. [`vhost_user`]: the state of a connection to a virtual machine.
//! 10. [`dhcp_client`]: the client that obtains the addresses of containers on a LAN.
//! 11. [`held_acks`]: the pacing of TCP that keeps the queue of a busy port short.
#![forbid(unsafe_code)]
#![deny(clippy::disallowed_methods)]
// These macros panic if the write fails, as it does on a full disk.
#![cfg_attr(not(test), deny(clippy::print_stderr, clippy::print_stdout))]

pub mod budget;
pub mod cells;
pub mod dhcp_client;
pub mod drops;
pub mod encryption;
pub mod forward;
pub mod frame;
pub mod gateway;
pub mod held_acks;
pub mod link;
mod recent;
pub mod tables;
pub mod vhost_user;
